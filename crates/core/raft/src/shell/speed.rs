//! Estimates the rate of a growing counter over a sliding window.

use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// Readings older than this are ignored.
const WINDOW: Duration = Duration::from_secs(10);
/// The number of readings kept. The oldest are dropped first.
const READINGS_MAX: usize = 16;
/// Readings that span less than this are too noisy to give a rate.
const SPAN_MIN: Duration = Duration::from_millis(200);

/// Recent samples of a counter that is normally monotonic.
#[derive(Debug, Default)]
pub struct Speed {
    readings: VecDeque<(Instant, u64)>,
}

impl Speed {
    /// Adds a sample. A decrease indicates a counter reset and discards the earlier samples.
    pub fn note(&mut self, now: Instant, count: u64) {
        if self.readings.back().is_some_and(|(_, last)| count < *last) {
            self.readings.clear();
        }
        self.readings.push_back((now, count));
        // Keep the newest sample before the window, so that even one sample per minute yields a
        // rate.
        while READINGS_MAX < self.readings.len()
            || self.readings.get(1).is_some_and(|(at, _)| WINDOW < now.duration_since(*at))
        {
            self.readings.pop_front();
        }
    }

    /// The rate per second, or `None` if there are too few samples. The rate decays while no
    /// samples arrive.
    pub fn per_second(&self, now: Instant) -> Option<u64> {
        let (first, last) = (self.readings.front()?, self.readings.back()?);
        let over = now.saturating_duration_since(first.0);
        if self.readings.len() < 2 || last.0.duration_since(first.0) < SPAN_MIN {
            return None;
        }
        Some(((last.1 - first.1) as f64 / over.as_secs_f64()) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(start: Instant, seconds: u64) -> Instant {
        start + Duration::from_secs(seconds)
    }

    #[tokio::test(start_paused = true)]
    async fn the_speed_is_that_of_the_last_ten_seconds_and_falls_in_silence() {
        let start = Instant::now();
        let mut speed = Speed::default();
        assert_eq!(speed.per_second(start), None);
        speed.note(start, 0);
        assert_eq!(speed.per_second(after(start, 1)), None);
        for second in 1..=20 {
            speed.note(after(start, second), 100 * second);
        }
        assert_eq!(speed.per_second(after(start, 20)), Some(100));
        for second in 21..=40 {
            speed.note(after(start, second), 2000 + 7 * (second - 20));
        }
        assert_eq!(speed.per_second(after(start, 40)), Some(7));
        assert!(speed.per_second(after(start, 80)).unwrap() < 3);
    }

    #[tokio::test(start_paused = true)]
    async fn a_count_that_begins_anew_has_no_speed_yet_and_readings_stay_few() {
        let start = Instant::now();
        let mut speed = Speed::default();
        speed.note(start, 500);
        speed.note(after(start, 1), 900);
        speed.note(after(start, 2), 10);
        assert_eq!(speed.per_second(after(start, 2)), None);
        for millis in 0..1000u64 {
            speed.note(after(start, 2) + Duration::from_millis(millis), 10 + millis);
        }
        assert!(speed.readings.len() <= READINGS_MAX);
        // Sixteen samples taken one millisecond apart span too short an interval.
        assert_eq!(speed.per_second(after(start, 3)), None);
    }
}
