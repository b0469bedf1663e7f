//! Clock skew detection: compares this machine's wall clock with the clocks of the connected peers.
//!
//! Each clock is represented by its *origin*: the time that it showed, or would have shown, when
//! this process started. An origin changes only when the clock is adjusted, so every local reading
//! can be checked without contacting other peers. If the local clock jumps, the next reading
//! detects the jump before an incorrect time is used.
//!
//! **The cell's time** is the median of all known clocks. With an even number of clocks, the lower
//! median is used, because a clock that is ahead does irreversible harm, whereas one that is behind
//! does not. If two peers disagree, the one with the later clock is therefore considered wrong.

use skein_cohort::WallClock;
use skein_model::locked;
use skein_model::planted::{self, Bug};
use skein_model::{HostId, TxClock};
use skein_raft::SuspendClock;
use skein_transport::ClockReading;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The maximum tolerated offset from the cell's time.
const OFF_MICROS: i64 = 1_000_000;
/// A reading that took longer than this is used only if no better reading is available.
const WITHIN_MAX: Duration = Duration::from_millis(250);
/// How long a more precise reading is preferred over a newer one.
const RENEW_AFTER: Duration = Duration::from_secs(30);
/// How long a reading of a peer's clock remains valid. This can be long, because machines measure
/// elapsed time accurately.
const KNOWN_FOR: Duration = Duration::from_secs(600);

/// The clock of one peer.
#[derive(Debug, Clone, Copy)]
struct PeerClock {
    /// The time that the peer's clock showed when this process started, in microseconds since the
    /// Unix epoch.
    origin: i64,
    within: Duration,
    at: Instant,
}

/// The known clocks.
pub(crate) struct Clocks {
    wall: WallClock,
    suspended: Option<SuspendClock>,
    suspended_before: Duration,
    began: Instant,
    peers: Mutex<BTreeMap<HostId, PeerClock>>,
    /// `from` and `to` bound the median clock origin, based on the other peers' clocks. If the
    /// local clock's origin lies between them, the local clock is the median.
    from: AtomicI64,
    to: AtomicI64,
    off: AtomicBool,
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
        Arc::new(Clocks {
            wall,
            suspended,
            suspended_before,
            began: Instant::now(),
            peers: Mutex::default(),
            from: AtomicI64::new(i64::MIN),
            to: AtomicI64::new(i64::MAX),
            off: AtomicBool::new(false),
            debounce: Mutex::new(Debounce::new(settled_after)),
            compared: Notify::new(),
        })
    }

    /// Waits up to `within` for a reading of another peer's clock.
    pub(crate) async fn compared(&self, within: Duration) {
        // If no other peer is connected, fall back to this machine's clock.
        let _ = tokio::time::timeout(within, self.compared.notified()).await;
    }

    /// The uncorrected local clock reading.
    pub(crate) fn shown(&self) -> u64 {
        (self.wall)()
    }

    /// The local clock reading, or the cell's time if the local clock is skewed. Cheap to call.
    pub(crate) fn now(&self) -> u64 {
        let shown = self.shown();
        let (from, to) = self.bounds();
        if (from, to) == (i64::MIN, i64::MAX) || planted::is(Bug::TrustedClock) {
            return shown;
        }
        let passed = self.passed(Instant::now());
        let own = signed(shown) - passed;
        let cells = own.max(from).min(to);
        if (own - cells).abs() <= OFF_MICROS { shown } else { u64::try_from(cells + passed).unwrap_or(0) }
    }

    /// Returns a closure that calls [`Clocks::now`].
    pub(crate) fn reader(self: &Arc<Clocks>) -> WallClock {
        let clocks = self.clone();
        Arc::new(move || clocks.now())
    }

    /// Whether this machine's clock was wrong at the last check.
    pub(crate) fn is_off(&self) -> bool {
        self.off.load(Ordering::Relaxed)
    }

    /// The time used for retention. `None` until the clocks have agreed for long enough.
    pub(crate) fn settled(&self) -> Option<TxClock> {
        if planted::is(Bug::TrustedClock) {
            return Some(TxClock(self.shown()));
        }
        let now = Instant::now();
        let origin = self.lock(&self.debounce).settled(now)?;
        u64::try_from(origin + self.passed(now)).ok().map(TxClock)
    }

    /// Records a reading of a peer's clock.
    pub(crate) fn learn(&self, host: HostId, reading: ClockReading) {
        let origin = signed(reading.wall) - self.passed(reading.at);
        let new = PeerClock { origin, within: reading.within, at: reading.at };
        let mut peers = self.lock(&self.peers);
        peers.retain(|_, known| reading.at <= known.at + KNOWN_FOR);
        let keep = peers.get(&host).is_some_and(|known| {
            reading.at < known.at + RENEW_AFTER && known.within.max(WITHIN_MAX) < new.within
        });
        if !keep {
            peers.insert(host, new);
        }
        let mut origins: Vec<i64> = peers.values().map(|known| known.origin).collect();
        origins.sort_unstable();
        let (from, to) = between(&origins);
        self.from.store(from, Ordering::Relaxed);
        self.to.store(to, Ordering::Relaxed);
        self.compared.notify_one();
    }

    /// Checks the local clock. Returns how far it is ahead of the cell's time in microseconds, and
    /// the number of clocks compared.
    pub(crate) fn look(&self) -> (i64, usize) {
        let now = Instant::now();
        let own = signed(self.shown()) - self.passed(now);
        let (from, to) = self.bounds();
        let cells = own.max(from).min(to);
        self.lock(&self.debounce).see(now, cells);
        let offset = own - cells;
        // Hysteresis: a skewed clock must return to within half the limit before it is considered
        // correct again.
        let limit = if self.is_off() { OFF_MICROS / 2 } else { OFF_MICROS };
        self.off.store(limit < offset.abs(), Ordering::Relaxed);
        (offset, 1 + self.lock(&self.peers).len())
    }

    fn bounds(&self) -> (i64, i64) {
        (self.from.load(Ordering::Relaxed), self.to.load(Ordering::Relaxed))
    }

    /// Microseconds from the start of this process to `at`, including time in which the machine was
    /// suspended.
    fn passed(&self, at: Instant) -> i64 {
        let slept = self
            .suspended
            .as_ref()
            .map_or(Duration::ZERO, |clock| clock().saturating_sub(self.suspended_before));
        let passed = at.saturating_duration_since(self.began) + slept;
        i64::try_from(passed.as_micros()).unwrap_or(i64::MAX)
    }

    fn lock<'a, T>(&self, mutex: &'a Mutex<T>) -> MutexGuard<'a, T> {
        locked(mutex)
    }
}

fn signed(micros: u64) -> i64 {
    // Clamp to half the range, so that differences cannot overflow.
    i64::try_from(micros).unwrap_or(i64::MAX).min(i64::MAX / 2)
}

/// The two origins between which the median lies after this machine's clock is added. `others` is
/// in ascending order.
fn between(others: &[i64]) -> (i64, i64) {
    let middle = others.len() / 2;
    let below = middle.checked_sub(1).and_then(|at| others.get(at));
    (below.copied().unwrap_or(i64::MIN), others.get(middle).copied().unwrap_or(i64::MAX))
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

    #[test]
    fn the_median_counts_and_of_an_even_number_the_earlier_half() {
        let with = |own: i64, others: &[i64]| {
            let (from, to) = between(others);
            own.max(from).min(to)
        };
        assert_eq!(with(7, &[]), 7);
        assert_eq!((with(7, &[5]), with(3, &[5])), (5, 3));
        assert_eq!((with(7, &[1, 5]), with(3, &[1, 5]), with(0, &[1, 5])), (5, 3, 1));
        assert_eq!((with(9, &[1, 5, 8]), with(4, &[1, 5, 8]), with(0, &[1, 5, 8])), (5, 4, 1));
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
            assert_eq!(clocks.look().0.signum(), wrong.signum());
            assert!(clocks.is_off());
        }
        own.store(SECOND / 3, Ordering::Relaxed);
        clocks.look();
        assert!(!clocks.is_off());
        assert_eq!(
            clocks.now(),
            truth() + SECOND as u64 / 3,
            "small differences are left to the hybrid clock"
        );
        // One skewed clock out of three has no effect either.
        hears(&clocks, 2, began, 365 * DAY);
        assert_eq!(clocks.now(), truth() + SECOND as u64 / 3);
    }

    #[tokio::test(start_paused = true)]
    async fn retention_goes_by_a_time_that_has_lasted_for_an_hour_and_at_once_by_one_that_was_set_back() {
        let (clocks, own, _) = clocks();
        let step = async |rounds: u32| {
            for _ in 0..rounds {
                clocks.look();
                tokio::time::advance(seconds(10)).await;
            }
            clocks.settled().map(|time| time.0 as i64 - START as i64)
        };
        assert_eq!(step(359).await, None);
        assert_eq!(step(2).await, Some(3610 * SECOND));
        own.store(2 * DAY, Ordering::Relaxed);
        assert_eq!(step(350).await, Some(7110 * SECOND), "not yet");
        own.store(0, Ordering::Relaxed);
        assert_eq!(step(360).await, Some(10_710 * SECOND), "it was wrong");
        own.store(30 * DAY, Ordering::Relaxed);
        let after = step(380).await;
        assert_eq!(after, Some(30 * DAY + 14_510 * SECOND), "it has lasted");
        own.store(0, Ordering::Relaxed);
        assert_eq!(step(1).await, Some(14_520 * SECOND));
    }
}
