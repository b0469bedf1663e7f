//! Write pauses: short intervals in which the leader issues no timestamps, so that scans can begin.

use std::time::Duration;
use tokio::time::Instant;

/// The maximum write pause, which bounds how long starting a scan can delay writers.
pub const WRITE_PAUSE_MAX: Duration = Duration::from_millis(200);

/// The minimum time between two pauses, as a multiple of the last pause.
const BETWEEN_LULLS: u32 = 4;

/// The current write pause, and when the next one may begin.
#[derive(Debug, Default)]
pub(crate) struct WritePause {
    until: Option<Instant>,
    next: Option<Instant>,
}

impl WritePause {
    /// Starts a pause, unless the previous pause was too recent.
    pub(crate) fn begin(&mut self, now: Instant, length: Duration) {
        if length.is_zero() || self.next.is_some_and(|next| now < next) {
            return;
        }
        let length = length.min(WRITE_PAUSE_MAX);
        metrics::counter!("skein_scan_write_pauses_total").increment(1);
        self.until = Some(now + length);
        self.next = Some(now + length * (1 + BETWEEN_LULLS));
    }

    /// The end of the current pause, if there is one.
    pub(crate) fn until(&self, now: Instant) -> Option<Instant> {
        self.until.filter(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lulls_are_short_and_take_a_fifth_of_the_time_at_most() {
        let mut write_pause = WritePause::default();
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        write_pause.begin(at(0), Duration::ZERO);
        assert_eq!(write_pause.until(at(0)), None);
        write_pause.begin(at(0), Duration::from_secs(3_600));
        assert_eq!(write_pause.until(at(0)), Some(at(200)));
        assert_eq!(write_pause.until(at(200)), None);
        // Pauses are rate-limited, because writers would starve if every scan could start one.
        write_pause.begin(at(999), Duration::from_millis(10));
        assert_eq!(write_pause.until(at(999)), None);
        write_pause.begin(at(1_000), Duration::from_millis(10));
        assert_eq!(write_pause.until(at(1_000)), Some(at(1_010)));
    }
}
