use super::*;

const CHUNK: usize = 1 << 20;

/// Copies at the permitted rate for `span`. `entry` returns the entry latency at a given rate.
/// Returns the number of bytes copied.
async fn copy(pace: &CopyThrottle, span: Duration, mut entry: impl FnMut(f64) -> Option<Duration>) -> usize {
    let end = Instant::now() + span;
    let mut sent = 0;
    let mut since = (Instant::now(), 0);
    while Instant::now() < end {
        tokio::time::sleep(pace.charge(Load { bytes: CHUNK, ..Load::default() })).await;
        sent += CHUNK;
        // The receiver reads a gigabyte per second.
        tokio::time::sleep(Duration::from_micros(1000)).await;
        let elapsed = since.0.elapsed();
        if Duration::from_millis(50) <= elapsed {
            let rate = (sent - since.1) as f64 / elapsed.as_secs_f64();
            since = (Instant::now(), sent);
            if let Some(took) = entry(rate) {
                (0..20).for_each(|_| pace.wrote(took));
            }
        }
    }
    sent
}

async fn write_alone(pace: &CopyThrottle, took: Duration) {
    for _ in 0..300 {
        tokio::time::sleep(Duration::from_millis(10)).await;
        pace.wrote(took);
    }
}

const USUAL: Duration = Duration::from_millis(2);

#[tokio::test(start_paused = true)]
async fn while_nobody_writes_nothing_waits() {
    let pace = CopyThrottle::new(CopyRate::Adaptive);
    write_alone(&pace, USUAL).await;
    let sent = copy(&pace, Duration::from_secs(5), |_| None).await;
    assert!(400 * CHUNK < sent / 5, "{} MiB a second", sent / 5 / CHUNK);
}

#[tokio::test(start_paused = true)]
async fn writers_that_do_not_suffer_do_not_hold_a_copy_back_for_long() {
    let pace = CopyThrottle::new(CopyRate::Adaptive);
    write_alone(&pace, USUAL).await;
    copy(&pace, Duration::from_secs(3), |_| Some(USUAL)).await;
    let sent = copy(&pace, Duration::from_secs(5), |_| Some(USUAL)).await;
    assert!(300 * CHUNK < sent / 5, "{} MiB a second", sent / 5 / CHUNK);
}

#[tokio::test(start_paused = true)]
async fn writers_that_suffer_slow_a_copy_down_to_what_they_bear() {
    let pace = CopyThrottle::new(CopyRate::Adaptive);
    write_alone(&pace, USUAL).await;
    // Above 20 MB/s, entries take three times as long.
    let suffers = |rate: f64| Some(if 20e6 < rate { 3 * USUAL } else { USUAL });
    copy(&pace, Duration::from_secs(3), suffers).await;
    let sent = copy(&pace, Duration::from_secs(20), suffers).await;
    let rate = sent as f64 / 20.0;
    assert!((8e6..32e6).contains(&rate), "{rate} bytes a second");
}

#[tokio::test(start_paused = true)]
async fn a_copy_ends_some_day_however_much_writers_suffer() {
    let pace = CopyThrottle::new(CopyRate::Adaptive);
    write_alone(&pace, USUAL).await;
    let sent = copy(&pace, Duration::from_secs(20), |_| Some(50 * USUAL)).await;
    assert!(RATE_MIN * 0.9 < sent as f64 / 20.0, "{} bytes a second", sent / 20);
}

#[tokio::test(start_paused = true)]
async fn an_urgent_copy_overrides_only_the_adaptive_rate() {
    for (rate, waits) in [(CopyRate::Adaptive, false), (CopyRate::Bytes(10_000_000), true)] {
        let pace = CopyThrottle::new(rate);
        write_alone(&pace, USUAL).await;
        let load = Load { bytes: CHUNK, ..Load::default() };
        pace.charge(load);
        assert_eq!(!pace.charge(Load { urgent: true, ..load }).is_zero(), waits);
        assert!(!pace.charge(load).is_zero());
    }
}

#[tokio::test(start_paused = true)]
async fn a_fixed_rate_is_kept_to() {
    let pace = CopyThrottle::new(CopyRate::Bytes(10_000_000));
    let sent = copy(&pace, Duration::from_secs(10), |_| None).await;
    assert!((9e6..12e6).contains(&(sent as f64 / 10.0)), "{} bytes a second", sent / 10);
}

#[tokio::test(start_paused = true)]
async fn a_fixed_rate_counts_only_bytes() {
    let throttle = CopyThrottle::new(CopyRate::Bytes(CHUNK as u64));
    write_alone(&throttle, USUAL).await;
    throttle.charge(Load { bytes: CHUNK, logged: 10_000, worked: Duration::from_millis(20), urgent: false });
    assert_eq!(throttle.charge(Load::default()), Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn without_a_limit_nobody_waits_for_writers() {
    let pace = CopyThrottle::new(CopyRate::Unlimited);
    write_alone(&pace, USUAL).await;
    let sent = copy(&pace, Duration::from_secs(5), |_| Some(50 * USUAL)).await;
    assert!(400 * CHUNK < sent / 5, "{} MiB a second", sent / 5 / CHUNK);
}

#[tokio::test(start_paused = true)]
async fn no_chunk_is_so_late_that_its_receiver_gives_it_up_however_many_copies_are_wanted() {
    use crate::shell::{inbound::PIECE_PATIENCE, outbound::CHUNK_BYTES};
    // The lowest rate that can be configured.
    let pace = CopyThrottle::new(CopyRate::Bytes(1 << 20));
    let turns = pace.turns().unwrap();
    let mut latest = Duration::ZERO;
    let mut copies = Vec::new();
    while let Ok(turn) = turns.clone().try_acquire_owned() {
        copies.push(turn);
        latest = latest.max(pace.charge(Load { bytes: CHUNK_BYTES, ..Load::default() }));
    }
    // Each receiver requests the next chunk as soon as it has one.
    assert!(!copies.is_empty() && 2 * latest < PIECE_PATIENCE, "{latest:?}");
}

#[tokio::test(start_paused = true)]
async fn while_somebody_writes_what_is_hard_to_find_or_goes_through_a_log_waits_longer() {
    let pace = CopyThrottle::new(CopyRate::Adaptive);
    write_alone(&pace, USUAL).await;
    let rests = |load: Load| {
        let before = pace.charge(Load::default());
        pace.charge(load);
        pace.charge(Load::default()) - before
    };
    let plain = rests(Load { bytes: CHUNK, ..Load::default() });
    assert!(2 * plain < rests(Load { bytes: CHUNK, logged: 10_000, ..Load::default() }));
    let worked = Duration::from_millis(20);
    assert!(2 * worked <= rests(Load { worked, ..Load::default() }));
    // The machine was suspended for an hour.
    let slept = Duration::from_secs(3600);
    assert!(rests(Load { worked: slept, ..Load::default() }) < Duration::from_secs(10));
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(
        pace.charge(Load { bytes: CHUNK, logged: 10_000, worked, urgent: false }),
        Duration::ZERO,
        "no writes"
    );
    assert_eq!(pace.charge(Load::default()), Duration::ZERO);
}
