//! In-memory time series of the main metrics over the last hour and the last day, for charts
//! without Prometheus.

use super::samples::{Sample, Samples, quantile};
use serde::{Deserialize, Serialize};
use skein_api::load::Load;
use std::collections::{BTreeMap, VecDeque};

/// The resolution of the one-hour series, in seconds.
pub(crate) const STEP_SECONDS: u64 = 10;
/// The number of steps covered by one point of the 24-hour series.
const STEPS_PER_COARSE: u64 = 12;
const HOUR_POINTS: usize = 360;
const DAY_POINTS: usize = 720;
/// Per-cohort series are kept only for cohorts with an index below this limit.
const COHORTS_MAX: usize = 32;
/// The prefix of a cohort's series name, which is followed by a dot and the cohort's index.
pub(crate) const COHORT: &str = "cohort";

type Selects = fn(&Sample) -> bool;

/// How a point is derived from a metric.
enum Source {
    /// The sum of a gauge's samples.
    Level(&'static str),
    /// A counter's per-second rate of increase.
    Rate(&'static str, Selects),
    /// A quantile of the values that a histogram recorded during the window.
    Quantile(&'static str, Selects, f64),
}
use Source::{Level, Quantile, Rate};

/// How data points are aggregated across peers and over time.
#[derive(Debug, Clone, Copy)]
enum Combine {
    /// Summed across peers and averaged over time.
    Sum,
    Max,
    Min,
}
use Combine::{Max, Min, Sum};

impl Combine {
    /// Returns `None` if there are no values.
    fn of(self, values: impl Iterator<Item = f32>) -> Option<f32> {
        values.reduce(|a, b| match self {
            Sum => a + b,
            Max => a.max(b),
            Min => a.min(b),
        })
    }
}

const REQUESTS: &str = "http_requests_total";

fn any(_: &Sample) -> bool {
    true
}

fn of_rows(sample: &Sample) -> bool {
    matches!(sample.label("route"), "row" | "scan" | "batch-write" | "batch-read")
}

fn of_one_row(sample: &Sample) -> bool {
    sample.label("route") == "row"
}

fn reads(sample: &Sample) -> bool {
    matches!(sample.label("method"), "GET" | "HEAD")
}

/// The name, title, unit, source and aggregation method of each series.
#[rustfmt::skip]
const SERIES: [(&str, &str, &str, Source, Combine); 27] = [
    ("requests", "Row requests", "/s", Rate(REQUESTS, of_rows), Sum),
    ("reads", "Single-row reads", "/s", Rate(REQUESTS, |it| of_one_row(it) && reads(it)), Sum),
    ("writes", "Single-row writes", "/s", Rate(REQUESTS, |it| of_one_row(it) && !reads(it)), Sum),
    ("scans", "Scans", "/s", Rate(REQUESTS, |it| it.label("route") == "scan"), Sum),
    ("batches", "Batches", "/s", Rate(REQUESTS, |it| it.label("route").starts_with("batch-")), Sum),
    ("errors", "Failed row requests", "/s", Rate(REQUESTS, |it| of_rows(it) && it.label("status").starts_with('5')), Sum),
    ("latency.p50", "Single-row latency, median", "s", Quantile("http_request_seconds", of_one_row, 0.5), Max),
    ("latency.p99", "Single-row latency, 99th percentile", "s", Quantile("http_request_seconds", of_one_row, 0.99), Max),
    ("sync.p99", "Log sync latency, 99th percentile", "s", Quantile("log_sync_seconds", any, 0.99), Max),
    ("forwards", "Requests forwarded to a leader", "/s", Rate("forwards_total", any), Sum),
    ("inflight", "Requests in progress", "", Level("http_inflight"), Sum),
    ("connections", "HTTP connections", "", Level("http_connections"), Sum),
    ("watchers", "Open watches", "", Level("watchers"), Sum),
    ("disk.free", "Free space on the fullest drive", "B", Level("disk_free_bytes"), Min),
    ("disk.rows", "Rows on disk", "B", Level("store_bytes"), Sum),
    ("disk.log", "Log on disk", "B", Level("log_bytes"), Sum),
    ("disk.written", "Log writes", "B/s", Rate("log_bytes_total", any), Sum),
    ("memory.resident", "Resident memory", "B", Level("process_resident_bytes"), Sum),
    ("memory.cache", "Caches", "B", Level("cache_bytes"), Sum),
    ("memory.requests", "Request memory", "B", Level("request_memory_bytes"), Sum),
    ("network.sent", "Sent to other peers", "B/s", Rate("peer_sent_bytes_total", any), Sum),
    ("network.received", "Received from other peers", "B/s", Rate("peer_received_bytes_total", any), Sum),
    ("lag", "Lag of the slowest replica, in log entries", "", Level("replica_lag_entries"), Max),
    ("leads", "Cohorts led", "", Level("replicas_led"), Sum),
    ("copies", "Transfers to new replicas", "B/s", Rate("copy_sent_bytes_total", any), Sum),
    ("alerts", "Alerts", "", Level("alerts"), Max),
    ("backup.lag", "Age of the latest restore point", "s", Level("backup_restorable_lag_seconds"), Max),
];

/// The names of all series except the per-cohort series.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    SERIES.iter().map(|series| series.0)
}

/// The title and the unit of a series.
pub(crate) fn title_and_unit(name: &str) -> (String, &'static str) {
    match SERIES.iter().find(|series| series.0 == name) {
        Some(series) => (series.1.to_owned(), series.2),
        None => (format!("Rows read and written in {}", name.replace('.', " ")), "/s"),
    }
}

fn combination(name: &str) -> Combine {
    SERIES.iter().find(|series| series.0 == name).map_or(Sum, |series| series.4)
}

/// Computes one data point per series for the interval between two metric snapshots.
pub(crate) fn points(before: &Samples, now: &Samples, seconds: f64) -> BTreeMap<String, f32> {
    let sum = |samples: &Samples, name: &str, selects: Selects| {
        samples.of(name).iter().filter(|it| selects(it)).fold(0.0, |sum, it| sum + it.value)
    };
    let point = |source: &Source| match *source {
        Level(name) => (!now.of(name).is_empty()).then(|| sum(now, name, any)),
        Rate(name, selects) => Some((sum(now, name, selects) - sum(before, name, selects)) / seconds),
        Quantile(name, selects, share) => {
            let mut buckets = now.buckets(name, selects);
            buckets.iter_mut().zip(before.buckets(name, selects)).for_each(|(now, before)| now.1 -= before.1);
            quantile(&buckets, share)
        }
    };
    SERIES.iter().filter_map(|series| Some((series.0.to_owned(), point(&series.3)? as f32))).collect()
}

/// Computes the data points for the per-cohort series.
pub(crate) fn cohort_points(load: &Load, cohorts: usize) -> impl Iterator<Item = (String, f32)> {
    (0..cohorts.min(COHORTS_MAX)).map(|cohort| {
        (format!("{COHORT}.{cohort}"), load.cohorts.get(&cohort).map_or(0.0, |rates| rates.total() as f32))
    })
}

/// Series that share a time axis. Point `i` belongs to slot `end - len + i`, where a slot number is
/// the slot's start time in steps since the Unix epoch. NaN marks a gap.
#[derive(Debug, Default)]
struct Rings {
    end: u64,
    len: usize,
    series: BTreeMap<String, VecDeque<f32>>,
}

impl Rings {
    /// Appends the data points for `slot`. If the clock was set back, the points in later slots are
    /// discarded.
    fn push(&mut self, slot: u64, points: &BTreeMap<String, f32>, len_max: usize) {
        for name in points.keys() {
            self.series.entry(name.clone()).or_insert_with(|| vec![f32::NAN; self.len].into());
        }
        let start = self.end - self.len as u64;
        let before =
            if self.len == 0 { 0 } else { slot.saturating_sub(start).min(2 * len_max as u64) as usize };
        self.len = len_max.min(before + 1);
        self.end = slot + 1;
        let len = self.len;
        self.series.retain(|name, values| {
            values.resize(before, f32::NAN);
            values.drain(..before + 1 - len);
            values.shrink_to(len_max);
            values.reserve_exact(1);
            values.push_back(points.get(name).copied().unwrap_or(f32::NAN));
            values.iter().any(|value| !value.is_nan())
        });
    }
}

/// One server's time series.
#[derive(Debug, Default)]
pub(crate) struct History {
    hour: Rings,
    day: Rings,
}

impl History {
    /// Adds the data points for one [`STEP_SECONDS`] slot.
    pub(crate) fn push(&mut self, slot: u64, points: BTreeMap<String, f32>) {
        self.hour.push(slot, &points, HOUR_POINTS);
        let steps = (slot % STEPS_PER_COARSE + 1) as usize;
        let coarse = self.hour.series.iter().filter_map(|(name, values)| {
            let values = || values.iter().rev().take(steps).copied().filter(|value| !value.is_nan());
            let combine = combination(name);
            let parts = if matches!(combine, Sum) { values().count() } else { 1 };
            Some((name.clone(), combine.of(values())? / parts as f32))
        });
        self.day.push(slot / STEPS_PER_COARSE, &coarse.collect(), DAY_POINTS);
    }

    /// Returns the selected series for the last hour or day.
    pub(crate) fn chart(&self, of_day: bool, selects: impl Fn(&str) -> bool) -> Chart {
        let rings = if of_day { &self.day } else { &self.hour };
        let series = rings.series.iter().filter(|(name, _)| selects(name)).map(|(name, values)| {
            (name.clone(), values.iter().map(|value| value.is_finite().then_some(*value)).collect())
        });
        Chart { start: rings.end - rings.len as u64, end: rings.end, series: series.collect() }
    }
}

/// The interval between data points, in seconds.
pub(crate) fn step_seconds(of_day: bool) -> u64 {
    STEP_SECONDS * if of_day { STEPS_PER_COARSE } else { 1 }
}

/// A set of series with one data point for each slot in `start..end`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Chart {
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) series: BTreeMap<String, Vec<Option<f32>>>,
}

impl Chart {
    /// Merges charts from several peers.
    pub(crate) fn merged(mut charts: Vec<Chart>) -> Chart {
        charts.retain(|chart| chart.start < chart.end);
        let Some(latest) = charts.iter().map(|chart| chart.end).max() else { return Chart::default() };
        // Omit the latest slot if a peer has not recorded it yet, because the missing point would
        // appear as a dip in the sum.
        let end = latest - u64::from(charts.iter().any(|chart| chart.end + 1 == latest));
        let start = charts.iter().map(|chart| chart.start).min().unwrap_or(end);
        let start = start.max(end.saturating_sub(DAY_POINTS as u64));
        let mut series = BTreeMap::new();
        for name in charts.iter().flat_map(|chart| chart.series.keys()) {
            series.entry(name.clone()).or_insert_with(|| {
                let all: Vec<_> =
                    charts.iter().filter_map(|it| Some((it.start, it.series.get(name)?))).collect();
                let combine = combination(name);
                let point = |slot: u64| {
                    combine.of(all
                        .iter()
                        .filter_map(|(start, values)| *values.get(slot.checked_sub(*start)? as usize)?))
                };
                (start..end).map(point).collect()
            });
        }
        Chart { start, end, series }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(points: impl IntoIterator<Item = (u64, f32)>) -> History {
        let mut history = History::default();
        for (slot, value) in points {
            history.push(slot, BTreeMap::from([("reads".into(), value), ("lag".into(), value)]));
        }
        history
    }

    #[test]
    fn points_keep_their_times_over_gaps_and_a_clock_that_is_set_back() {
        let chart = |points: &[(u64, f32)]| history(points.iter().copied()).chart(false, |_| true);
        let gap = chart(&[(1200, 1.0), (1202, 2.0)]);
        assert_eq!((gap.start, &gap.series["reads"][..]), (1200, &[Some(1.0), None, Some(2.0)][..]));
        let back = chart(&[(1200, 1.0), (1201, 2.0), (1202, 3.0), (1201, 4.0)]);
        assert_eq!((back.start, &back.series["reads"][..]), (1200, &[Some(1.0), Some(4.0)][..]));
        assert_eq!(chart(&[(1200, 1.0), (7, 2.0)]).start, 7);
        let ahead = chart(&[(1200, 1.0), (1 << 40, 2.0)]);
        assert_eq!(ahead.series["reads"].iter().flatten().collect::<Vec<_>>(), [&2.0]);
        assert_eq!((ahead.end, ahead.series["reads"].len()), ((1 << 40) + 1, HOUR_POINTS));
    }

    #[test]
    fn a_day_has_means_of_rates_and_maxima_of_delays() {
        let history = history((0..9000).map(|slot| (slot, (slot % 12) as f32)));
        let day = history.chart(true, |_| true);
        assert_eq!(day.series["reads"], [Some(5.5); DAY_POINTS]);
        assert_eq!(day.series["lag"], [Some(11.0); DAY_POINTS]);
        assert_eq!(history.chart(false, |name| name == "lag").series.len(), 1);
    }

    #[test]
    fn peers_are_added_slot_by_slot() {
        let charts = [history([(5, 1.0), (6, 2.0), (7, 9.0)]), history([(6, 3.0)]), History::default()];
        let all = Chart::merged(charts.iter().map(|it| it.chart(false, |_| true)).collect());
        assert_eq!((all.start, &all.series["reads"][..]), (5, &[Some(1.0), Some(5.0)][..]));
        assert_eq!(all.series["lag"], [Some(1.0), Some(3.0)]);
    }
}
