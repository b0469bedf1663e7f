//! Heartbeat timers that are aligned across all groups of a process (timer coalescing), and random
//! numbers for randomised timeouts.

use std::time::Duration;
use tokio::time::Instant;

/// The interval at which followers check for messages from the leader. The checks are aligned
/// across all groups.
pub(super) const LOOKS: Duration = Duration::from_millis(100);

/// A seeded pseudorandom number generator (SplitMix64, Steele et al. 2014).
#[cfg_attr(test, derive(Clone, Hash))]
pub(super) struct Rng(u64);

impl Rng {
    pub(super) fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    fn next(&mut self) -> u64 {
        skein_model::splitmix::next(&mut self.0)
    }

    /// A random number below `n`, which must not be 0.
    #[cfg(test)]
    pub(super) fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }

    /// A random duration below `spread`.
    pub(super) fn within(&mut self, spread: Duration) -> Duration {
        spread.mul_f64((self.next() >> 11) as f64 / (1u64 << 53) as f64)
    }
}

/// The first moment after `now` in the series that starts at `origin` and repeats every `period`.
pub(crate) fn heartbeat_after(origin: Instant, period: Duration, now: Instant) -> Instant {
    let since = now.saturating_duration_since(origin).as_nanos();
    let period = period.as_nanos().max(1);
    // The rest of the period fits into a `u64`, because the period does.
    now + Duration::from_nanos(u64::try_from(period - since % period).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_that_begin_at_different_moments_beat_together() {
        let (origin, period) = (Instant::now(), Duration::from_millis(300));
        let at = |millis| origin + Duration::from_millis(millis);
        for now in [0, 1, 150, 299] {
            assert_eq!(heartbeat_after(origin, period, at(now)), at(300), "after {now} ms");
        }
        assert_eq!(heartbeat_after(origin, period, at(300)), at(600));
        // If `now` is before the origin, the wait is still at most one period.
        assert_eq!(heartbeat_after(at(1000), period, at(10)), at(310));
    }
}
