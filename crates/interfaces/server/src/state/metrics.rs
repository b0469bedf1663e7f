//! The metrics registry and request metrics. Metric handles are created once, so recording a
//! request costs two atomic additions and one histogram sample.

use crate::http::route::{Label, Verb};
use metrics::{Counter, Histogram, counter, histogram};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use skein_api::metrics::{BYTE_BUCKETS, COUNT_BUCKETS, METRICS, MetricKind, SECOND_BUCKETS};
use std::sync::OnceLock;
use std::time::Duration;

/// The status codes that have their own counters. All others are counted under the last entry.
const STATUSES: [&str; 27] = [
    "200", "204", "304", "400", "404", "405", "408", "409", "410", "412", "413", "422", "500", "503", "504",
    "507", "201", "206", "403", "411", "415", "416", "429", "501", "401", "421", "other",
];

/// A handle to the process-wide metrics registry. Clones share the same registry.
#[derive(Clone)]
pub struct MetricsHandle {
    prometheus: PrometheusHandle,
}

impl std::fmt::Debug for MetricsHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("MetricsHandle")
    }
}

impl MetricsHandle {
    /// Renders all metrics in the Prometheus text format.
    pub fn render(&self) -> String {
        self.prometheus.render()
    }

    /// Drains pending samples into their histogram buckets, so that they do not accumulate when
    /// `/metrics` is not being scraped. The server calls this every second.
    pub fn upkeep(&self) {
        self.prometheus.run_upkeep();
    }
}

/// Installs the process's metrics recorder and returns a handle for rendering the metrics. Call
/// this function before registering any metrics, because those registered earlier are lost. Later
/// calls return the same handle.
pub fn install_metrics() -> MetricsHandle {
    static INSTALLED: OnceLock<MetricsHandle> = OnceLock::new();
    INSTALLED
        .get_or_init(|| {
            let recorder = PrometheusBuilder::new()
                .set_buckets(&COUNT_BUCKETS)
                .and_then(|b| b.set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &SECOND_BUCKETS))
                .and_then(|b| b.set_buckets_for_metric(Matcher::Suffix("_bytes".into()), &BYTE_BUCKETS))
                // The only possible error is an empty list of buckets.
                .unwrap_or_default()
                .build_recorder();
            let handle = MetricsHandle { prometheus: recorder.handle() };
            if metrics::set_global_recorder(recorder).is_err() {
                tracing::warn!("another metrics recorder was installed before ours; /metrics will be empty");
            }
            describe();
            handle
        })
        .clone()
}

fn describe() {
    for (kind, name, help) in METRICS {
        match kind {
            MetricKind::Counter => metrics::describe_counter!(*name, *help),
            MetricKind::Gauge => metrics::describe_gauge!(*name, *help),
            MetricKind::Histogram => metrics::describe_histogram!(*name, *help),
        }
    }
}

/// Request metrics.
pub(crate) struct RequestMetrics {
    /// Response counters, indexed by label, method and status. They are registered on first use, so
    /// that `/metrics` omits unused combinations.
    answered: Box<[OnceLock<Counter>]>,
    seconds: Box<[Histogram]>,
}

impl RequestMetrics {
    pub(crate) fn new(labels: &[&'static str]) -> Self {
        let cells = labels.len() * Verb::COUNT * STATUSES.len();
        Self {
            answered: std::iter::repeat_with(OnceLock::new).take(cells).collect(),
            seconds: labels
                .iter()
                .map(|label| histogram!("skein_http_request_seconds", "route" => *label))
                .collect(),
        }
    }

    /// Counts a response, and records its latency if that reflects server performance.
    pub(crate) fn record(&self, label: Label, verb: Verb, status: http::StatusCode, took: Option<Duration>) {
        let status = status_index(status);
        let cell = (label.index * Verb::COUNT + verb as usize) * STATUSES.len() + status;
        self.answered[cell]
            .get_or_init(|| {
                counter!(
                    "skein_http_requests_total",
                    "route" => label.name, "method" => verb.name(), "status" => STATUSES[status]
                )
            })
            .increment(1);
        if let Some(took) = took {
            self.seconds[label.index].record(took.as_secs_f64());
        }
    }
}

fn status_index(status: http::StatusCode) -> usize {
    let text = status.as_str();
    STATUSES.iter().position(|s| *s == text).unwrap_or(STATUSES.len() - 1)
}

/// This process's resident memory in bytes, or `None` if `/proc` is unavailable.
pub(crate) fn resident_bytes() -> Option<u64> {
    let statm = std::fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = statm.split_ascii_whitespace().nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::StatusCode;

    #[test]
    fn an_answer_is_counted_once_under_its_route_method_and_status() {
        let handle = install_metrics();
        let requests = RequestMetrics::new(&["hosts"]);
        for _ in 0..3 {
            requests.record(
                Label { index: 0, name: "hosts" },
                Verb::Delete,
                StatusCode::METHOD_NOT_ALLOWED,
                Some(Duration::from_micros(70)),
            );
        }
        handle.upkeep();
        let text = handle.render();
        let counted = "skein_http_requests_total{route=\"hosts\",method=\"DELETE\",status=\"405\"} 3";
        assert!(text.contains(counted), "{text}");
        assert!(
            text.contains("skein_http_request_seconds_bucket{route=\"hosts\",le=\"0.00005\"} 0"),
            "{text}"
        );
        assert!(
            text.contains("skein_http_request_seconds_bucket{route=\"hosts\",le=\"0.0001\"} 3"),
            "{text}"
        );
    }

    #[test]
    fn every_status_of_a_problem_has_its_own_count() {
        for kind in crate::http::problem::Kind::ALL {
            assert!(status_index(kind.status()) < STATUSES.len() - 1, "{}", kind.name());
        }
        assert_eq!(STATUSES[status_index(StatusCode::IM_A_TEAPOT)], "other");
    }

    #[test]
    fn a_process_knows_how_much_memory_it_occupies() {
        if let Some(bytes) = resident_bytes() {
            assert!((1 << 20..1 << 40).contains(&bytes));
        }
    }
}
