//! The schedule of an open-loop run, which avoids coordinated omission: arrivals at a fixed rate,
//! independent of the server.

use std::time::Duration;

const NANOS: u128 = 1_000_000_000;

/// The arrivals of one thread: numbers `first`, `first + stride`, `first + 2 stride`, …
///
/// Arrival `k` of the run is due `k / rate` seconds after the start. Each time is computed directly
/// from `k` in integer arithmetic, rather than by adding up periods, so that long runs do not
/// drift.
#[derive(Clone, Copy, Debug)]
pub struct Arrivals {
    per_second: u64,
    first: u64,
    stride: u64,
}

impl Arrivals {
    /// Creates the schedule for thread `first` of `stride` threads, with a total rate of
    /// `per_second`. A zero rate or stride is treated as 1.
    pub fn new(per_second: u64, first: u64, stride: u64) -> Self {
        Arrivals { per_second: per_second.max(1), first, stride: stride.max(1) }
    }

    /// The time between the start and this thread's arrival number `own` (from 0).
    pub fn offset(&self, own: u64) -> Duration {
        let k = u128::from(self.first) + u128::from(own) * u128::from(self.stride);
        let nanos = k * NANOS / u128::from(self.per_second);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// The number of this thread's arrivals with an offset of at most `elapsed`.
    pub fn due(&self, elapsed: Duration) -> u64 {
        // Arrival k is due when floor(k * NANOS / rate) <= e, which means k < (e + 1) * rate /
        // NANOS.
        self.below((elapsed.as_nanos() + 1) * u128::from(self.per_second))
    }

    /// The number of this thread's arrivals with an offset below `elapsed`.
    pub fn before(&self, elapsed: Duration) -> u64 {
        self.below(elapsed.as_nanos() * u128::from(self.per_second))
    }

    /// The number of this thread's arrivals whose number is below `scaled / NANOS`.
    fn below(&self, scaled: u128) -> u64 {
        let all = u64::try_from(scaled.div_ceil(NANOS)).unwrap_or(u64::MAX);
        all.saturating_sub(self.first).div_ceil(self.stride)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arrivals_are_a_period_apart_and_never_drift() {
        let arrivals = Arrivals::new(1000, 0, 1);
        assert_eq!(arrivals.offset(0), Duration::ZERO);
        assert_eq!(arrivals.offset(1), Duration::from_millis(1));
        assert_eq!(arrivals.offset(86_400_000), Duration::from_secs(86_400));
        // A period of one third of a microsecond causes no drift, even after a billion periods.
        assert_eq!(Arrivals::new(3_000_000, 0, 1).offset(3_000_000_000), Duration::from_secs(1000));
    }

    #[test]
    fn threads_share_the_arrivals_without_overlap() {
        let mut all: Vec<_> =
            (0..4).flat_map(|t| (0..25).map(move |own| Arrivals::new(700, t, 4).offset(own))).collect();
        all.sort();
        let alone: Vec<_> = (0..100).map(|own| Arrivals::new(700, 0, 1).offset(own)).collect();
        assert_eq!(all, alone);
    }

    #[test]
    fn due_counts_exactly_the_arrivals_whose_moment_has_come() {
        for rate in [1, 3, 700, 999_999_937] {
            for (first, stride) in [(0, 1), (1, 3), (2, 3)] {
                let arrivals = Arrivals::new(rate, first, stride);
                for own in 0..50 {
                    let at = arrivals.offset(own);
                    let same_moment = (own..own + 4).take_while(|k| arrivals.offset(*k) == at).count() as u64;
                    assert_eq!(arrivals.due(at), own + same_moment, "rate {rate}, own {own}");
                    if own > 0 && arrivals.offset(own - 1) < at {
                        assert_eq!(arrivals.before(at), own, "rate {rate}, own {own}");
                    }
                }
            }
        }
    }

    #[test]
    fn nothing_is_before_the_start() {
        assert_eq!(Arrivals::new(10, 0, 1).before(Duration::ZERO), 0);
        assert_eq!(Arrivals::new(10, 0, 1).due(Duration::ZERO), 1);
        assert_eq!(Arrivals::new(10, 1, 2).due(Duration::ZERO), 0);
    }
}
