//! Tracks the age of timestamps on a monotonic clock, to determine how much history must remain
//! readable.
//!
//! An incorrect wall clock must not cause history to be deleted, so retention measures time in two
//! ways:
//! * *Age*, for writes made since this process started: the process uptime that has elapsed since
//!   the write. This does not depend on the wall clock.
//! * *Wall-clock time*, for older writes. It is trusted only after the peers' clocks have agreed
//!   for an hour (`cell/src/peer/clocks.rs`). By this measure, even the last write before startup
//!   may be outside the table's retention period, either because the server was down for a long
//!   time or because the clock is ahead. The two cases are indistinguishable, so in both the
//!   interval between the last write and startup does not count towards retention.
//!
//! After a cohort's clock has run ahead, its timestamps remain in the future for a long time. Its
//! history still expires on schedule, because age does not depend on the wall clock.

use crate::{Retain, TxClock};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::time::Duration;

const DAY: Duration = Duration::from_secs(86_400);
/// Ages have a relative precision of `1 / PRECISION` and a resolution of one second.
const PRECISION: u32 = 16;

/// A series of samples, each recording when a cohort's clock passed a timestamp. A write with that
/// timestamp or an earlier one is at least as old as the sample.
///
/// All `now` arguments must come from the same monotonic clock, whose origin is arbitrary.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Ages {
    passed: VecDeque<(Duration, TxClock)>,
}

impl Ages {
    /// Records that every future write gets a timestamp after `time`. Zero is ignored.
    pub fn pass(&mut self, time: TxClock, now: Duration) {
        if time == TxClock::ZERO {
            return;
        }
        self.passed.push_back((now, time));
        // Thin out the samples: the older they are, the further apart they may be.
        let mut at = 1;
        while at + 1 < self.passed.len() {
            let gap = self.passed[at + 1].0 - self.passed[at - 1].0;
            let age = now - self.passed[at - 1].0;
            if gap <= Duration::from_secs(1).max(age / PRECISION) {
                self.passed.remove(at);
            } else {
                at += 1;
            }
        }
    }

    /// Returns the latest timestamp that is known to be at least `age` old, or zero if there is
    /// none.
    pub fn before(&self, age: Duration, now: Duration) -> TxClock {
        let older = self.passed.partition_point(|(at, _)| *at + age <= now);
        older.checked_sub(1).map_or(TxClock::ZERO, |last| self.passed[last].1)
    }

    /// The oldest timestamp at which a table must be readable. `clock` is the trusted wall-clock
    /// time, or `None` if the peers' clocks have not agreed for long enough.
    pub fn oldest_readable(&self, retain: Retain, clock: Option<TxClock>, now: Duration) -> TxClock {
        let by_clock = clock.map_or(TxClock::ZERO, |clock| retain.oldest_readable(clock));
        let length = match (retain, clock) {
            (Retain::Forever, _) => return TxClock::ZERO,
            (Retain::Micros(micros), _) => Duration::from_micros(micros),
            (Retain::SinceYesterday, Some(clock)) => Duration::from_micros(clock.0 - by_clock.0),
            (Retain::SinceYesterday, None) => 2 * DAY,
        };
        let by_age = self.before(length, now);
        let Some((began, first)) = self.passed.front().copied() else { return TxClock::ZERO };
        // Shorten the retention period slightly for this comparison, because sampled ages are
        // approximate.
        let nearly = length - length / (PRECISION / 2) - Duration::from_secs(2).min(length / 2);
        if by_clock <= first || by_clock <= self.before(nearly, now) {
            return by_clock.max(by_age);
        }
        let ran = u64::try_from((now - began).as_micros()).unwrap_or(u64::MAX);
        let without_gap = retain.oldest_readable(TxClock(first.0.saturating_add(ran)));
        without_gap.min(first).max(by_age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);
    /// The start time for the tests: midnight on an arbitrary day.
    const EPOCH: u64 = 1_767_225_600_000_000;

    fn micros(length: Duration) -> u64 {
        length.as_micros() as u64
    }

    /// A simulated cohort: how long it has been observed, and how many microseconds its clock is
    /// ahead.
    struct World {
        ages: Ages,
        now: Duration,
        truth: u64,
        ahead: u64,
    }

    impl World {
        fn new() -> World {
            World { ages: Ages::default(), now: Duration::ZERO, truth: EPOCH, ahead: 0 }
        }

        fn run(&mut self, length: Duration, step: Duration) {
            for _ in 0..length.as_secs() / step.as_secs() {
                self.ages.pass(TxClock(self.truth + self.ahead), self.now);
                self.now += step;
                self.truth += micros(step);
            }
        }

        fn oldest(&self, retain: Retain, clock: Option<u64>) -> u64 {
            self.ages.oldest_readable(retain, clock.map(TxClock), self.now).0
        }
    }

    #[test]
    fn where_the_clock_is_right_retention_is_what_the_schema_says() {
        let mut world = World::new();
        for _ in 0..100 {
            world.run(HOUR, Duration::from_secs(60));
            let now = TxClock(world.truth);
            for retain in [Retain::default(), Retain::Micros(micros(HOUR)), Retain::Micros(micros(30 * DAY))]
            {
                let (wanted, oldest) = (retain.oldest_readable(now).0, world.oldest(retain, Some(now.0)));
                assert_eq!(oldest, wanted, "{retain:?}");
            }
        }
        assert_eq!(world.oldest(Retain::Forever, Some(world.truth)), 0);
        assert!(world.ages.passed.len() < 400, "{}", world.ages.passed.len());
    }

    #[test]
    fn before_the_clock_is_sure_only_what_is_surely_old_goes() {
        let mut world = World::new();
        world.run(Duration::from_secs(60), Duration::from_secs(1));
        let short = Retain::Micros(20_000_000);
        let age = (world.truth - world.oldest(short, None)) / 1_000_000;
        assert!((20..25).contains(&age), "{age}");
        assert_eq!(world.oldest(Retain::default(), None), 0);
    }

    #[test]
    fn a_cohort_whose_clock_was_a_year_ahead_forgets_after_as_long_as_others() {
        let mut world = World::new();
        world.run(HOUR, Duration::from_secs(60));
        world.ahead = micros(365 * DAY);
        let jumped = world.truth;
        let retain = Retain::Micros(micros(10 * HOUR));
        world.run(9 * HOUR, Duration::from_secs(60));
        assert!(world.oldest(retain, Some(world.truth)) <= jumped);
        world.run(3 * HOUR, Duration::from_secs(60));
        assert!(jumped + world.ahead < world.oldest(retain, Some(world.truth)));
    }

    #[test]
    fn a_start_with_a_clock_that_is_ahead_costs_no_history_however_long_it_stays_so() {
        let mut world = World::new();
        // Record one final timestamp before the clock jumps ten days ahead.
        world.run(Duration::from_secs(60), Duration::from_secs(60));
        world.ahead = micros(10 * DAY);
        world.run(20 * HOUR, Duration::from_secs(60));
        assert!(world.oldest(Retain::default(), Some(world.truth + world.ahead)) < EPOCH);
        // Once the process has run for the whole retention period, the history from before the jump
        // expires, as it would after ten days of real downtime.
        world.run(30 * HOUR, Duration::from_secs(60));
        assert!(EPOCH < world.oldest(Retain::default(), Some(world.truth + world.ahead)));
    }

    #[test]
    fn what_was_written_by_a_clock_that_was_behind_is_not_taken_for_old_when_it_is_set_right() {
        let mut world = World::new();
        let behind = micros(30 * DAY);
        world.run(2 * HOUR, Duration::from_secs(60));
        let written = world.truth;
        // Correct the slow clock by setting it forward, then run for an hour.
        world.ahead = behind;
        world.run(HOUR, Duration::from_secs(60));
        let oldest = world.oldest(Retain::default(), Some(world.truth + behind));
        assert!(oldest < written, "{oldest}");
    }
}
