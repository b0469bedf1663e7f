//! The peer's clocks: reads the wall clock and the elapsed time, and derives the cell time from
//! them by the rules in [`crate::rules::cell_time`].

use crate::rules::cell_time::{CellTime, OFFSET_MAX, Reading};
use skein_cohort::WallClock;
use skein_model::locked;
use skein_model::planted::{self, Bug};
use skein_model::{HostId, TxClock};
use skein_raft::SuspendClock;
use skein_transport::ClockReading;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The wall clock is used unchanged while it is within this many microseconds of the cell time.
const FOLLOWED_WITHIN: i64 = 50_000;

/// The known clocks.
pub(crate) struct Clocks {
    wall: WallClock,
    suspended: Option<SuspendClock>,
    suspended_before: Duration,
    began: Instant,
    time: Mutex<CellTime>,
    /// A copy of [`CellTime::origin`].
    origin: AtomicI64,
    /// `origin` plus the time spent suspended until the last update, which saves two clock readings
    /// while the wall clock is right.
    awake_origin: AtomicI64,
    off: AtomicBool,
    outvoted: AtomicBool,
    debounce: Mutex<Debounce>,
    compared: Notify,
}

impl Clocks {
    /// Creates a clock set that initially contains only this machine's clock. `settled_after` is
    /// how long the cell's time must be stable before it is used for retention decisions.
    pub(crate) fn new(
        wall: WallClock,
        suspended: Option<SuspendClock>,
        settled_after: Duration,
    ) -> Arc<Clocks> {
        let suspended_before = suspended.as_ref().map_or(Duration::ZERO, |clock| clock());
        let (origin, began) = (signed(wall()), Instant::now());
        Arc::new(Clocks {
            wall,
            suspended,
            suspended_before,
            began,
            time: Mutex::new(CellTime::new(origin)),
            origin: AtomicI64::new(origin),
            awake_origin: AtomicI64::new(origin),
            off: AtomicBool::new(false),
            outvoted: AtomicBool::new(false),
            debounce: Mutex::new(Debounce::new(settled_after)),
            compared: Notify::new(),
        })
    }

    /// Waits up to `within` for a reading of another peer's clock.
    pub(crate) async fn compared(&self, within: Duration) {
        // If no other peer is connected, fall back to this machine's clock.
        let _ = tokio::time::timeout(within, self.compared.notified()).await;
    }

    /// The uncorrected wall clock reading.
    pub(crate) fn shown(&self) -> u64 {
        (self.wall)()
    }

    /// The reading of this peer's steady clock, which other peers compare with theirs.
    pub(crate) fn steady(&self) -> u64 {
        unsigned(locked(&self.time).steady() + self.passed(Instant::now()))
    }

    /// The cell time. Cheap to call.
    pub(crate) fn now(&self) -> u64 {
        let (shown, now) = (self.shown(), Instant::now());
        let expected = self.awake_origin.load(Ordering::Relaxed) + micros(now - self.began);
        if (signed(shown) - expected).abs() <= FOLLOWED_WITHIN || planted::is(Bug::TrustedClock) {
            return shown;
        }
        unsigned(self.origin.load(Ordering::Relaxed) + self.passed(now))
    }

    /// Returns a closure that calls [`Clocks::now`].
    pub(crate) fn reader(self: &Arc<Clocks>) -> WallClock {
        let clocks = self.clone();
        Arc::new(move || clocks.now())
    }

    /// Whether the wall clock differed from the cell time at the last check.
    pub(crate) fn is_off(&self) -> bool {
        self.off.load(Ordering::Relaxed)
    }

    /// Whether the wall clock is known to be wrong, because those of the other peers agree with the
    /// cell time.
    pub(crate) fn is_outvoted(&self) -> bool {
        self.outvoted.load(Ordering::Relaxed)
    }

    pub(crate) fn set_outvoted(&self, is_outvoted: bool) {
        self.outvoted.store(is_outvoted, Ordering::Relaxed);
    }

    /// The time used for retention. `None` until the clocks have agreed for long enough.
    pub(crate) fn settled(&self) -> Option<TxClock> {
        if planted::is(Bug::TrustedClock) {
            return Some(TxClock(self.shown()));
        }
        let now = Instant::now();
        let origin = locked(&self.debounce).settled(now)?;
        u64::try_from(origin + self.passed(now)).ok().map(TxClock)
    }

    /// Records a reading of a peer's clock.
    pub(crate) fn learn(&self, host: HostId, ClockReading { wall, at, within }: ClockReading) {
        let elapsed = self.passed(at);
        let reading = Reading { origin: signed(wall) - elapsed, error: micros(within), elapsed };
        self.update(|time| time.learn(host, reading));
        self.compared.notify_one();
    }

    /// How far the wall clock is ahead of the cell time, in microseconds.
    pub(crate) fn offset(&self) -> i64 {
        signed(self.shown()) - self.passed(Instant::now()) - self.origin.load(Ordering::Relaxed)
    }

    /// Adjusts the steady clock, and checks the wall clock. `members` is the number of peers in the
    /// cell. Returns the [offset](Clocks::offset), and the number of clocks compared.
    pub(crate) fn look(&self, members: usize) -> (i64, usize) {
        let now = Instant::now();
        let elapsed = self.passed(now);
        self.update(|time| time.adjust(elapsed, signed(self.shown()) - elapsed, members));
        locked(&self.debounce).see(now, self.origin.load(Ordering::Relaxed));
        let offset = self.offset();
        // Hysteresis: a skewed clock must return to within half the limit before it is considered
        // correct again.
        let limit = if self.is_off() { OFFSET_MAX / 2 } else { OFFSET_MAX };
        self.off.store(limit < offset.abs(), Ordering::Relaxed);
        (offset, locked(&self.time).clocks())
    }

    /// Steps the cell time on this peer.
    pub(crate) fn accept(&self, now: TxClock) {
        let elapsed = self.passed(Instant::now());
        self.update(|time| time.accept(elapsed, signed(now.0) - elapsed, signed(self.shown()) - elapsed));
    }

    fn update(&self, change: impl FnOnce(&mut CellTime)) {
        let mut time = locked(&self.time);
        change(&mut time);
        let origin = time.origin();
        self.origin.store(origin, Ordering::Relaxed);
        self.awake_origin.store(origin + micros(self.slept()), Ordering::Relaxed);
    }

    /// How long the machine has been suspended since this process started.
    fn slept(&self) -> Duration {
        self.suspended.as_ref().map_or(Duration::ZERO, |clock| clock().saturating_sub(self.suspended_before))
    }

    /// Microseconds from the start of this process to `at`, including time in which the machine was
    /// suspended.
    fn passed(&self, at: Instant) -> i64 {
        micros(at.saturating_duration_since(self.began) + self.slept())
    }
}

fn signed(micros: u64) -> i64 {
    // Clamp to half the range, so that differences cannot overflow.
    i64::try_from(micros).unwrap_or(i64::MAX).min(i64::MAX / 2)
}

fn unsigned(micros: i64) -> u64 {
    u64::try_from(micros).unwrap_or(0)
}

fn micros(length: Duration) -> i64 {
    signed(length.as_secs().saturating_mul(1_000_000).saturating_add(length.subsec_micros().into()))
}

/// Tracks the earliest recent origin of the cell's time, so that a forward jump takes effect only
/// after it has lasted for a while. Performs no I/O.
#[derive(Debug)]
struct Debounce {
    settled_after: Duration,
    since: Option<Instant>,
    /// Ascending origins, each with the time when it was last seen.
    lowest: VecDeque<(Instant, i64)>,
}

impl Debounce {
    /// The number of remembered origins.
    const STEPS: u32 = 64;

    fn new(settled_after: Duration) -> Debounce {
        Debounce { settled_after, since: None, lowest: VecDeque::new() }
    }

    fn see(&mut self, now: Instant, origin: i64) {
        self.since.get_or_insert(now);
        while self.lowest.back().is_some_and(|(_, lowest)| origin <= *lowest) {
            self.lowest.pop_back();
        }
        let step = self.settled_after / Debounce::STEPS;
        if self.lowest.back().is_none_or(|(at, _)| *at + step <= now) {
            self.lowest.push_back((now, origin));
        }
        while 1 < self.lowest.len() && self.lowest[0].0 + self.settled_after < now {
            self.lowest.pop_front();
        }
    }

    fn settled(&self, now: Instant) -> Option<i64> {
        let (_, lowest) = self.lowest.front()?;
        self.since.is_some_and(|since| since + self.settled_after <= now).then_some(*lowest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000;
    const DAY: i64 = 86_400 * SECOND;
    const START: u64 = 1_767_225_600_000_000;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// A clock whose offset from the true time is set by the test.
    fn clocks() -> (Arc<Clocks>, Arc<AtomicI64>, Instant) {
        let (offset, began) = (Arc::new(AtomicI64::new(0)), Instant::now());
        let set = offset.clone();
        let wall = move || {
            let now = START + began.elapsed().as_micros() as u64;
            now.saturating_add_signed(set.load(Ordering::Relaxed))
        };
        (Clocks::new(Arc::new(wall), None, seconds(3600)), offset, began)
    }

    fn hears(clocks: &Clocks, host: u64, began: Instant, offset: i64) {
        let wall = (START + began.elapsed().as_micros() as u64).saturating_add_signed(offset);
        let reading = ClockReading { wall, at: Instant::now(), within: Duration::from_millis(1) };
        clocks.learn(HostId(host), reading);
    }

    #[tokio::test(start_paused = true)]
    async fn a_clock_that_the_majority_contradicts_is_not_believed_from_its_first_wrong_reading_on() {
        let (clocks, own, began) = clocks();
        hears(&clocks, 2, began, 3);
        hears(&clocks, 3, began, -3);
        let truth = || START + began.elapsed().as_micros() as u64;
        for wrong in [DAY, -DAY, 365 * DAY] {
            own.store(wrong, Ordering::Relaxed);
            tokio::time::advance(seconds(60)).await;
            assert!(clocks.now().abs_diff(truth()) < 10, "{wrong}");
            assert_eq!(clocks.look(3).0.signum(), wrong.signum());
            assert!(clocks.is_off());
        }
        own.store(SECOND / 100, Ordering::Relaxed);
        clocks.look(3);
        assert!(!clocks.is_off());
        assert_eq!(clocks.now(), truth() + SECOND as u64 / 100);
        // One skewed clock out of three has no effect either.
        hears(&clocks, 2, began, 365 * DAY);
        assert_eq!(clocks.now(), truth() + SECOND as u64 / 100);
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_of_a_suspension_counts_at_once() {
        let slept = Arc::new(AtomicI64::new(0));
        let (for_wall, for_suspension) = (slept.clone(), slept.clone());
        let wall = move || START + for_wall.load(Ordering::Relaxed) as u64;
        let suspended = move || Duration::from_micros(for_suspension.load(Ordering::Relaxed) as u64);
        let clocks = Clocks::new(Arc::new(wall), Some(Arc::new(suspended)), seconds(3600));
        slept.store(3 * DAY, Ordering::Relaxed);
        assert_eq!((clocks.now(), clocks.look(1).0), (START + 3 * DAY as u64, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn retention_goes_by_a_time_that_has_lasted_for_an_hour_and_at_once_by_one_that_was_set_back() {
        let (clocks, own, _) = clocks();
        let step = async |rounds: u32| {
            for _ in 0..rounds {
                clocks.look(3);
                tokio::time::advance(seconds(10)).await;
            }
            clocks.settled().map(|time| time.0 as i64 - START as i64)
        };
        let accept = |offset: i64| {
            own.store(offset, Ordering::Relaxed);
            clocks.accept(TxClock(clocks.shown()));
        };
        assert_eq!(step(359).await, None);
        assert_eq!(step(2).await, Some(3610 * SECOND));
        accept(2 * DAY);
        assert_eq!(step(350).await, Some(7110 * SECOND), "not yet");
        accept(0);
        assert_eq!(step(360).await, Some(10_710 * SECOND), "it was wrong");
        accept(30 * DAY);
        let after = step(380).await;
        assert_eq!(after, Some(30 * DAY + 14_510 * SECOND), "it has lasted");
        accept(0);
        assert_eq!(step(1).await, Some(14_520 * SECOND));
    }
}
