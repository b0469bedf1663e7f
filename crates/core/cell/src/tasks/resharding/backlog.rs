//! Limits the rate at which an import reads a change log, giving writers priority while still
//! letting the import catch up.

use std::time::Duration;
use tokio::time::Instant;

/// The maximum pause between two steps.
const REST_MAX: Duration = Duration::from_millis(100);
/// After this long without progress, the import is considered unable to catch up until the write
/// rate drops.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The smallest backlog so far.
pub(super) struct Backlog {
    least: u64,
    since: Instant,
}

impl Backlog {
    pub(super) fn new(now: Instant) -> Backlog {
        Backlog { least: u64::MAX, since: now }
    }

    /// How long to pause after a step that took `worked` and left a backlog of `left`.
    ///
    /// The import pauses only when the backlog reaches a new minimum. If it paused after every
    /// step, or after every step that made progress, the backlog could grow even though the import
    /// is faster than the writers.
    pub(super) fn rest(&mut self, left: u64, worked: Duration, now: Instant) -> Duration {
        if self.least <= left {
            return Duration::ZERO;
        }
        *self = Backlog { least: left, since: now };
        (worked * 2).min(REST_MAX)
    }

    /// Whether writes arrive too fast for the import to catch up.
    pub(super) fn is_stuck(&self, now: Instant) -> bool {
        self.since + TIMEOUT <= now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates an import at 8 MB/s with an initial backlog of 16 MB, against writers that write
    /// at `written` times the import's rate. Returns the remaining backlog once it is small, or
    /// once the import gives up.
    fn follow(written: f64) -> (f64, bool) {
        let (step, worked) = (64e3, Duration::from_millis(8));
        let mut now = Instant::now();
        let (mut left, mut backlog) = (16e6, Backlog::new(now));
        while step < left && !backlog.is_stuck(now) {
            now += worked;
            left += step * written - step;
            let rest = backlog.rest(left as u64, worked, now);
            now += rest;
            left += step * written * rest.as_secs_f64() / worked.as_secs_f64();
        }
        (left, backlog.is_stuck(now))
    }

    #[test]
    fn whoever_is_faster_than_the_writers_catches_up_with_them() {
        for written in [0.0, 0.3, 0.6, 0.9] {
            let (left, stuck) = follow(written);
            assert!(left <= 64e3 && !stuck, "{left} left at {written}");
        }
    }

    #[test]
    fn whoever_is_slower_finds_out() {
        assert!(follow(1.1).1);
    }
}
