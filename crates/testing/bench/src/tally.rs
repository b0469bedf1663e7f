//! Request statistics: an HDR latency histogram for successful requests, and failure counts.

use hdrhistogram::Histogram;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Instant;

/// The reason why a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Failure {
    /// The server responded with this HTTP status.
    Status(u16),
    /// Any other failure, with a short description.
    Named(&'static str),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(status) => status.fmt(f),
            Self::Named(name) => f.write_str(name),
        }
    }
}

/// The result of a successful operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Done {
    /// Rows read by a range or a scan; 0 for other operations.
    pub rows: u64,
    /// Size of the response bodies in bytes.
    pub bytes: u64,
}

impl Done {
    /// Returns this result if it has exactly `rows` rows, or a failure otherwise.
    pub fn counting(self, rows: u64) -> Outcome {
        if self.rows == rows { Ok(self) } else { Err(Failure::Named("wrong number of rows")) }
    }
}

/// The result of an operation, or the reason for its failure.
pub type Outcome = Result<Done, Failure>;

/// Longest latency in the histogram: ten minutes, in nanoseconds. Longer latencies are clamped to
/// this value.
const LATENCY_NANOS_MAX: u64 = 600_000_000_000;

/// The results of a run, or of one of its threads.
#[derive(Clone, Debug)]
pub struct Tally {
    /// Latencies of successful operations in nanoseconds, with three significant digits.
    pub latency: Histogram<u64>,
    /// Failed operations by kind. Their latencies are not recorded, because quick rejections would
    /// make the percentiles look better than they are.
    pub failures: BTreeMap<Failure, u64>,
    /// Rows read by ranges and scans.
    pub rows: u64,
    /// Total body size of successful responses, in bytes.
    pub bytes: u64,
    /// Open loop only: arrivals that were due but never sent, because all clients were busy.
    pub unsent: u64,
    /// Latencies in microseconds with two significant digits, by the second of completion.
    pub(crate) by_second: Vec<Histogram<u32>>,
    /// The start of second 0. By default, the time at which the first success was due.
    origin: Option<Instant>,
    first_start: Option<Instant>,
    last_end: Option<Instant>,
}

impl Default for Tally {
    fn default() -> Self {
        Self::new()
    }
}

impl Tally {
    /// Creates an empty tally.
    pub fn new() -> Self {
        Tally {
            latency: Histogram::new_with_bounds(1, LATENCY_NANOS_MAX, 3)
                .expect("the bounds are constants that the histogram accepts"),
            failures: BTreeMap::new(),
            rows: 0,
            bytes: 0,
            unsent: 0,
            by_second: Vec::new(),
            origin: None,
            first_start: None,
            last_end: None,
        }
    }

    /// Creates an empty tally whose time series starts at `origin`.
    pub(crate) fn starting_at(origin: Instant) -> Self {
        Tally { origin: Some(origin), ..Self::new() }
    }

    fn second_mut(&mut self, second: usize) -> &mut Histogram<u32> {
        while self.by_second.len() <= second {
            self.by_second.push(Histogram::new(2).expect("two digits are a valid precision"));
        }
        &mut self.by_second[second]
    }

    /// Records an operation that was due at `due`, was sent at `start` (not before `due`) and ended
    /// at `end`. Its latency is measured from `due`.
    pub fn record(&mut self, due: Instant, start: Instant, end: Instant, outcome: Outcome) {
        self.first_start = Some(self.first_start.map_or(start, |first| first.min(start)));
        match outcome {
            Ok(done) => {
                self.last_end = Some(self.last_end.map_or(end, |last| last.max(end)));
                let nanos = end.saturating_duration_since(due).as_nanos();
                self.latency.saturating_record(u64::try_from(nanos).unwrap_or(u64::MAX).max(1));
                let second = end.saturating_duration_since(*self.origin.get_or_insert(due)).as_secs();
                let micros = nanos.min(u128::from(LATENCY_NANOS_MAX)) as u64 / 1000;
                self.second_mut(second as usize).record(micros).expect("the histogram grows as needed");
                self.rows += done.rows;
                self.bytes += done.bytes;
            }
            Err(failure) => *self.failures.entry(failure).or_default() += 1,
        }
    }

    /// Adds the results of another thread of the same run.
    pub fn merge(&mut self, other: &Tally) {
        // Both histograms were created by `new` with the same bounds, so adding them cannot fail.
        self.latency.add(&other.latency).expect("both histograms have the same bounds");
        for (failure, count) in &other.failures {
            *self.failures.entry(*failure).or_default() += count;
        }
        for (second, latency) in other.by_second.iter().enumerate() {
            self.second_mut(second).add(latency).expect("the histogram grows as needed");
        }
        self.rows += other.rows;
        self.bytes += other.bytes;
        self.unsent += other.unsent;
        self.first_start = [self.first_start, other.first_start].into_iter().flatten().min();
        self.last_end = self.last_end.max(other.last_end);
    }

    /// Number of successful operations.
    pub fn done(&self) -> u64 {
        self.latency.len()
    }

    /// Number of failed operations of all kinds.
    pub fn failed(&self) -> u64 {
        self.failures.values().sum()
    }

    /// Seconds from the start of the first counted operation to the end of the last successful one;
    /// 0 if none succeeded. A timeout long after all other operations would distort the rate, so
    /// failures do not count.
    pub fn seconds(&self) -> f64 {
        match (self.first_start, self.last_end) {
            (Some(first), Some(last)) => last.saturating_duration_since(first).as_secs_f64(),
            _ => 0.0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn latency_runs_from_the_scheduled_moment_and_time_from_the_first_start() {
        let t = Instant::now();
        let mut tally = Tally::new();
        tally.record(t, t + 9 * MS, t + 10 * MS, Ok(Done { rows: 2, bytes: 5 }));
        assert_eq!(tally.latency.max() / 1_000_000, 10);
        assert!((tally.seconds() - 0.001).abs() < 1e-9);
        assert_eq!((tally.done(), tally.rows, tally.bytes), (1, 2, 5));
    }

    #[test]
    fn failures_are_counted_by_kind_and_stay_out_of_the_latencies() {
        let t = Instant::now();
        let mut tally = Tally::new();
        for failure in [Failure::Status(412), Failure::Named("timed out"), Failure::Status(412)] {
            tally.record(t, t, t + MS, Err(failure));
        }
        assert_eq!((tally.done(), tally.failed()), (0, 3));
        assert_eq!(tally.failures[&Failure::Status(412)], 2);
    }

    #[test]
    fn merged_tallies_count_what_both_counted() {
        let t = Instant::now();
        let (mut a, mut b) = (Tally::new(), Tally::new());
        a.record(t, t, t + MS, Ok(Done::default()));
        b.record(t, t + MS, t + 4 * MS, Ok(Done::default()));
        b.record(t, t + MS, t + 3 * MS, Err(Failure::Status(503)));
        b.unsent = 7;
        a.merge(&b);
        assert_eq!((a.done(), a.failed(), a.unsent), (2, 1, 7));
        assert!((a.seconds() - 0.004).abs() < 1e-9);
    }

    #[test]
    fn a_latency_beyond_the_bound_counts_as_the_bound() {
        let t = Instant::now();
        let mut tally = Tally::new();
        tally.record(t, t, t + Duration::from_secs(5000), Ok(Done::default()));
        assert_eq!(tally.done(), 1);
        assert!(tally.latency.max() >= LATENCY_NANOS_MAX);
    }
}
