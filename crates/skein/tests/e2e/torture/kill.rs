//! Torture test with `kill -9` under load, during startup and during shutdown. Acknowledged writes
//! must survive, and every other write must be applied either completely or not at all.

use crate::support::start::{Starting, try_start};
use crate::support::wire::Connection;
use crate::support::{Server, within};
use crate::torture::history::{self, version_at};
use crate::torture::ledger::{Ledger, WriteCertainty};
use crate::torture::load::{Client, Load, TABLES, assert_healthy, path, send, serve_new};
#[cfg(target_os = "linux")]
use crate::torture::mounted::Mounted;
use crate::torture::rng::{Rng, number_from_environment};
use skein_testkit::or_skip;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Small limits, to force frequent segment rollovers and checkpoints.
const FLAGS: [&str; 5] = ["--solo", "--log-segment", "64KiB", "--checkpoint-every", "96KiB"];
const CLIENTS: u64 = 8;
/// The maximum number of additional kills for a run that has not yet covered all cases.
const EXTRA_KILLS_MAX: u64 = 20;

#[test]
fn whatever_a_kill_meets_acknowledged_writes_stay_and_no_batch_is_half_there() {
    let mut rng = Rng::of_run(20_261_122);
    let root = tempfile::tempdir().unwrap();
    die_again_and_again(&root.path().join("data"), (&FLAGS, 2000), &mut rng, |_| true);
}

#[test]
#[cfg(target_os = "linux")]
fn whatever_a_power_failure_meets_acknowledged_writes_stay_though_all_that_was_not_synced_may_be_gone() {
    let Some(mut disk) = or_skip("fuse", Mounted::new()) else { return };
    let mut rng = Rng::of_run(20_261_223);
    let mut lost = 0;
    die_again_and_again(&disk.path().join("data"), (&FLAGS, 2000), &mut rng, |rng| {
        lost += disk.lose_power(rng);
        0 < lost
    });
    eprintln!("{lost} sectors and changes of names were lost");
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn values_in_blob_files_survive_power_failures() {
    let Some(mut disk) = or_skip("fuse", Mounted::new()) else { return };
    let (dir, mut rng) = (disk.path().join("data"), Rng::of_run(20_261_229));
    let flags = ["--solo", "--log-segment", "1MiB", "--checkpoint-every", "1MiB"];
    die_again_and_again(&dir, (&flags, 16_000), &mut rng, |rng| {
        disk.lose_power(rng);
        std::fs::read_dir(dir.join("cohorts/0000000000000001/1/blobs")).is_ok_and(|files| files.count() != 0)
    });
}

/// Repeatedly kills the server, under load and during startup. After each kill, calls `befalls`,
/// which may damage the disk, and then checks all stored data.
///
/// The amount of work between kills depends on timing. The test therefore continues until it has
/// recovered from a recycled log, and `befalls` returns true because its own case is covered.
fn die_again_and_again(
    dir: &Path,
    (flags, value_bytes_max): (&[&str], u64),
    rng: &mut Rng,
    mut befalls: impl FnMut(&mut Rng) -> bool,
) {
    let kills = number_from_environment("SKEIN_KILLS").unwrap_or(4);
    let mut server = serve_new(flags, dir);

    let mut load = Load { value_bytes_max, ..Load::default() };
    let mut ledger = Ledger::default();
    let (mut is_recycled, mut is_covered) = (false, false);
    for round in 0..kills + EXTRA_KILLS_MAX {
        if kills <= round && is_recycled && is_covered {
            break;
        }
        let acks = 30 + rng.below(400);
        // A periodic job recycles the log, and a short round may end before the job runs.
        let is_enough = |done| acks <= done && (round + 1 < kills || 1 < oldest_segment(dir));
        work_until_killed(server, &mut load, &mut ledger, is_enough, rng);
        is_covered = befalls(rng);
        is_recycled = 1 < oldest_segment(dir);
        let cut_starts = [0, 0, 1, 3][rng.below(4) as usize];
        for _ in 0..cut_starts {
            let starting = Starting::spawn(flags, dir);
            pass(Duration::from_micros(rng.below(60_000)));
            starting.kill();
            befalls(rng);
        }
        server = Server::start(flags, dir);
        settle(&server, &mut ledger, rng);
        let (committed, dead, _) = ledger.counts();
        eprintln!(
            "kill {}: {committed} transactions written, {dead} not, {cut_starts} starts cut",
            round + 1
        );
    }
    let mut connection = Connection::open(&server.http);
    let everything = history::versions(&mut connection, &TABLES).unwrap();
    ledger.check(&everything);
    ledger.check_settled(&everything);
    let complaints = server.complaints();
    assert!(!complaints.contains("panicked"), "{complaints}");
    server.stop();
    assert!(is_recycled, "the log was never recycled");
    assert!(is_covered, "no kill covered the case that this test is for");
    assert_healthy(dir);
}

/// Runs the client load until `is_enough` accepts the number of acknowledged writes. Then
/// terminates the server in one of several ways, and adds the results to the ledger.
fn work_until_killed(
    server: Server,
    load: &mut Load,
    ledger: &mut Ledger,
    is_enough: impl Fn(u64) -> bool,
    rng: &mut Rng,
) {
    load.may_remove.store(false, Ordering::SeqCst);
    let load = &*load;
    let before = load.acknowledged.load(Ordering::Relaxed);
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS)
            .map(|name| Client::new(load, rng.split(), name, &server.http))
            .collect::<Vec<_>>()
            .into_iter()
            .map(|client| scope.spawn(move || client.run()))
            .collect();
        within(|| is_enough(load.acknowledged.load(Ordering::Relaxed) - before).then_some(()));
        pass(Duration::from_micros(rng.below(4000)));
        load.may_remove.store(true, Ordering::SeqCst);
        match rng.below(10) {
            0..7 => server.kill(),
            7..9 => {
                // With luck, this interrupts the final checkpoint.
                server.terminate();
                pass(Duration::from_micros(rng.below(25_000)));
                server.kill();
            }
            _ => server.stop(),
        }
        for client in clients {
            let Ledger { attempts, seen, .. } = client.join().unwrap();
            ledger.attempts.extend(attempts);
            ledger.seen.extend(seen);
        }
    });
}

/// Checks all stored data, then determines the outcome of every write attempt that received no
/// response.
pub fn settle(server: &Server, ledger: &mut Ledger, rng: &mut Rng) {
    let mut connection = Connection::open(&server.http);
    // A late request may take effect between the scans. The ledger rejects any other difference.
    let (before, latest) = within(|| {
        let before = history::versions(&mut connection, &TABLES).unwrap();
        let latest = history::latest(&mut connection, &TABLES).unwrap();
        ledger.check(&before);
        let has_changed = latest != history::newest(&before)
            && history::versions(&mut connection, &TABLES).unwrap() != before;
        (!has_changed).then_some((before, latest))
    });
    Ledger::check_latest(&before, &latest);
    for _ in 0..50 {
        let (row, versions) = before.iter().nth(rng.below(before.len() as u64) as usize).unwrap();
        let time = *versions.keys().nth(rng.below(versions.len() as u64) as usize).unwrap();
        for at in [time - 1, time] {
            let at_text = at.to_string();
            let reply = connection.ask("GET", &path(row), &[("Read-TxClock", &at_text)], b"");
            let (time, value) = version_at(&before, row, at);
            assert_eq!(reply.number("value-txclock"), time, "{row:?} at {at}: {reply:?}");
            assert_eq!(reply.status, if value.is_some() { 200 } else { 404 }, "{row:?} at {at}: {reply:?}");
            assert!(value.is_none_or(|value| value == reply.text()), "{row:?} at {at} has another value");
        }
    }

    let newest =
        before.values().filter_map(|versions| versions.keys().next_back()).max().copied().unwrap_or(0);
    let clocks_of_their_own = ledger.times_may_meet;
    for attempt in ledger.attempts.values_mut() {
        let Some(id) = attempt.id.clone() else { continue };
        // Occasionally recheck a known outcome, which must never change.
        if attempt.fate != WriteCertainty::Unknown && !rng.percent(2) {
            continue;
        }
        let fate = match rng.below(2) {
            0 => {
                let mut status =
                    |target: &str| connection.ask("GET", target, &[("Transaction-ID", &id)], b"");
                let mut reply = status("/tx-status");
                if reply.status == 410 {
                    // An upgraded cell needs the write's age, but 0.9.0 rejects the parameter.
                    let an_hour_ago = reply.number("server-txclock") - 3_600_000_000;
                    reply = status(&format!("/tx-status?sent={an_hour_ago}"));
                }
                match reply.status {
                    200 => WriteCertainty::Committed(reply.number("value-txclock")),
                    409 => WriteCertainty::Dead,
                    _ => panic!("{reply:?}"),
                }
            }
            _ => {
                let first = send(&mut connection, attempt).unwrap();
                let again = send(&mut connection, attempt).unwrap();
                assert_eq!(first.status, again.status, "{attempt:?}: {first:?}, then {again:?}");
                match first.status {
                    200 => {
                        let time = first.number("value-txclock");
                        assert_eq!(time, again.number("value-txclock"), "{attempt:?}");
                        WriteCertainty::Committed(time)
                    }
                    409 | 412 => WriteCertainty::Dead,
                    _ => panic!("{attempt:?}: {first:?}"),
                }
            }
        };
        let is_open = matches!(attempt.fate, WriteCertainty::Unknown | WriteCertainty::Undecided);
        assert!(is_open || attempt.fate == fate, "now {fate:?}: {attempt:?}");
        attempt.fate = fate;
        if let WriteCertainty::Committed(time) = fate {
            let was_there = attempt.changes.iter().all(|change| {
                before.get(&change.row).and_then(|versions| versions.get(&time)) == Some(&change.value)
            });
            assert!(
                was_there || newest < time || clocks_of_their_own,
                "told {time}, when others were done: {attempt:?}"
            );
        }
    }
    let after = history::versions(&mut connection, &TABLES).unwrap();
    ledger.check(&after);
    ledger.check_settled(&after);
}

/// Busy-waits, because a sleep is not precise enough for such short durations.
fn pass(time: Duration) {
    let begun = Instant::now();
    while begun.elapsed() < time {
        std::thread::yield_now();
    }
}

/// The generation of the oldest log segment.
fn oldest_segment(dir: &Path) -> u64 {
    let names = std::fs::read_dir(dir.join("log")).unwrap().map(|e| e.unwrap().file_name());
    let generation =
        |name: std::ffi::OsString| name.to_str()?.strip_circumfix("log-", ".segment")?.parse::<u64>().ok();
    names.filter_map(generation).min().unwrap()
}

#[test]
fn a_start_that_is_killed_again_and_again_still_gets_there() {
    let root = tempfile::tempdir().unwrap();
    let mut rng = Rng::of(7);
    let mut flags = FLAGS.to_vec();
    flags.push("--init");
    // The initial startups create the directory, identity and log. Kill the server at arbitrary
    // points in that process.
    for _ in 0..12 {
        let starting = Starting::spawn(&flags, root.path());
        pass(Duration::from_micros(rng.below(50_000)));
        starting.kill();
    }
    let server = try_start(&flags, root.path()).unwrap_or_else(|refused| panic!("{refused:?}"));
    crate::support::put(&server.http, "/table/0x2?key=a", "1");
    server.kill();
    let server = Server::start(&FLAGS, root.path());
    assert_eq!(crate::support::get(&server.http, "/table/0x2?key=a").body, "1");
}
