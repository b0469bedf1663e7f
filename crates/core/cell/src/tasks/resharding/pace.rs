//! Adaptive chunk sizing for an import: small chunks protect the latency of writes, and large ones
//! let the import catch up after it has fallen behind.

use super::backlog::Backlog;
use std::time::Duration;
use tokio::time::Instant;

/// Whether the copy of the stored rows keeps ahead of the writers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Urgency {
    Ahead,
    Behind,
    /// The copy is behind, and a fixed copy rate prevents it from catching up.
    RateLimited,
}

impl Urgency {
    /// Classifies a chunk of stored rows, which the throttle has delayed by `pause`.
    pub(super) fn of_chunk(is_urgent: bool, pause: Duration) -> Urgency {
        match is_urgent {
            false => Urgency::Ahead,
            true if pause.is_zero() => Urgency::Behind,
            // Only a fixed copy rate delays an urgent chunk.
            true => Urgency::RateLimited,
        }
    }
}

/// How an import reads from the exporting replica.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Pace {
    /// The approximate size of one chunk of stored rows or changes.
    pub(super) chunk_bytes: u32,
    /// How often the change log is checked while stored rows are copied.
    pub(super) poll_interval: Duration,
    /// The change log backlog that may be deferred until all stored rows have been copied. Versions
    /// that arrive with the stored rows then need not be sent again.
    pub(super) deferred_bytes: u64,
}

impl Pace {
    /// Writes to slices that have already moved wait for the log entry that carries a chunk. Chunks
    /// four times as large quadrupled their 99th-percentile latency.
    pub(super) const NORMAL: Pace =
        Pace { chunk_bytes: 64 << 10, poll_interval: Duration::from_secs(1), deferred_bytes: 512 << 10 };

    /// An import commits one chunk at a time, so it cannot outpace writers whose batches are larger
    /// than its chunks. Such writers may fill the change log within a second.
    const URGENT: Pace =
        Pace { chunk_bytes: 1 << 20, poll_interval: Duration::from_millis(25), deferred_bytes: 0 };

    /// The pace after a chunk of stored rows.
    pub(super) fn after_rows(self, urgency: Urgency) -> Pace {
        match urgency {
            Urgency::Ahead => self,
            Urgency::Behind => Pace::URGENT,
            // Larger chunks would only lengthen the pauses.
            Urgency::RateLimited => Pace { chunk_bytes: Pace::NORMAL.chunk_bytes, ..self },
        }
    }

    /// Speeds up if the backlog has stopped shrinking, and restarts the measurement. A backlog
    /// therefore remains stuck only at the fastest pace.
    pub(super) fn speed_up_if_stuck(&mut self, backlog: &mut Backlog, now: Instant) {
        if backlog.is_stuck(now) && *self != Pace::URGENT {
            (*self, *backlog) = (Pace::URGENT, Backlog::new(now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_stay_large_unless_a_fixed_rate_limits_the_import() {
        let pause = Duration::from_millis(10);
        assert_eq!(Pace::NORMAL.after_rows(Urgency::of_chunk(false, Duration::ZERO)), Pace::NORMAL);
        assert_eq!(Pace::NORMAL.after_rows(Urgency::of_chunk(true, Duration::ZERO)), Pace::URGENT);
        assert_eq!(Pace::URGENT.after_rows(Urgency::of_chunk(false, pause)), Pace::URGENT);
        assert_eq!(Pace::NORMAL.after_rows(Urgency::of_chunk(true, pause)), Pace::NORMAL);
        let limited = Pace::URGENT.after_rows(Urgency::of_chunk(true, pause));
        assert_eq!(limited, Pace { chunk_bytes: Pace::NORMAL.chunk_bytes, ..Pace::URGENT });
    }

    #[test]
    fn an_import_tries_large_chunks_before_it_reports_that_it_is_stuck() {
        let start = Instant::now();
        let (mut pace, mut backlog) = (Pace::NORMAL, Backlog::new(start));
        let mut after = |seconds| {
            let now = start + Duration::from_secs(seconds);
            pace.speed_up_if_stuck(&mut backlog, now);
            (pace, backlog.is_stuck(now))
        };
        assert_eq!(after(1), (Pace::NORMAL, false));
        assert_eq!(after(60), (Pace::URGENT, false));
        assert_eq!(after(120), (Pace::URGENT, true));
    }
}
