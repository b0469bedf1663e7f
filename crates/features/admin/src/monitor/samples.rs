//! Parses the Prometheus text format of `/metrics` into numeric samples. The registry offers no
//! other way to read the values. Parsing the text also guarantees that statistics and series agree
//! with `/metrics`.

use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// One line of `/metrics`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Sample {
    labels: BTreeMap<String, String>,
    pub(crate) value: f64,
}

impl Sample {
    /// The value of a label, or an empty string.
    pub(crate) fn label(&self, name: &str) -> &str {
        self.labels.get(name).map_or("", String::as_str)
    }
}

/// All samples, keyed by metric name without the `skein_` prefix.
#[derive(Debug, Default)]
pub(crate) struct Samples(BTreeMap<String, Vec<Sample>>);

/// Histogram buckets, as pairs of upper bound and cumulative count.
pub(crate) type Buckets = Vec<(f64, f64)>;

impl Samples {
    pub(crate) fn parse(text: &str) -> Samples {
        let mut samples = Samples::default();
        for (series, value) in text.lines().filter_map(|line| line.strip_prefix("skein_")?.rsplit_once(' ')) {
            let Ok(value) = value.parse() else { continue };
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            // Splitting at quotes is safe, because the server's own label values never contain
            // them.
            let labels = labels.trim_end_matches("\"}").split("\",").filter_map(|it| it.split_once("=\""));
            let labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
            samples.0.entry(name.to_owned()).or_default().push(Sample { labels, value });
        }
        samples
    }

    pub(crate) fn of(&self, name: &str) -> &[Sample] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    /// The summed buckets of a histogram's selected samples, in ascending order.
    pub(crate) fn buckets(&self, name: &str, selects: impl Fn(&Sample) -> bool) -> Buckets {
        let mut sums: BTreeMap<&str, f64> = BTreeMap::new();
        for sample in self.of(&format!("{name}_bucket")).iter().filter(|it| selects(it)) {
            *sums.entry(sample.label("le")).or_default() += sample.value;
        }
        let mut buckets: Buckets =
            sums.into_iter().filter_map(|(le, sum)| Some((le.parse().ok()?, sum))).collect();
        buckets.sort_by(|a, b| a.0.total_cmp(&b.0));
        buckets
    }

    /// Converts a metric to JSON: either a single value or a list of labels and values. A histogram
    /// is represented by its count, sum, median and 99th percentile. Returns `None` if the metric
    /// has no samples.
    pub(crate) fn to_json(&self, name: &str) -> Option<Value> {
        let counts = self.of(&format!("{name}_count"));
        let is_histogram = !counts.is_empty();
        let item = |sample: &Sample| {
            let mut item: Map<String, Value> =
                sample.labels.iter().map(|(name, value)| (name.clone(), value.as_str().into())).collect();
            if !is_histogram && item.is_empty() {
                return number(sample.value);
            }
            item.insert(if is_histogram { "count" } else { "value" }.into(), number(sample.value));
            if is_histogram {
                let is_same = |other: &Sample| sample.labels.iter().all(|(name, it)| other.label(name) == it);
                let sum = self.of(&format!("{name}_sum")).iter().find(|it| is_same(it));
                item.insert("sum".into(), sum.map(|it| it.value).into());
                let buckets = self.buckets(name, is_same);
                item.insert("p50".into(), quantile(&buckets, 0.5).into());
                item.insert("p99".into(), quantile(&buckets, 0.99).into());
            }
            Value::Object(item)
        };
        match if is_histogram { counts } else { self.of(name) } {
            [] => None,
            [one] if one.labels.is_empty() => Some(item(one)),
            many => Some(many.iter().filter(|it| !is_histogram || 0.0 < it.value).map(item).collect()),
        }
    }
}

/// Converts to a JSON number, omitting the decimal point for integers.
pub(crate) fn number(value: f64) -> Value {
    if value.fract() == 0.0 && value.abs() < 9e15 { (value as i64).into() } else { value.into() }
}

/// Estimates a quantile by interpolating within its bucket. Returns `None` for an empty histogram.
pub(crate) fn quantile(buckets: &[(f64, f64)], share: f64) -> Option<f64> {
    let rank = buckets.last().filter(|(_, all)| 0.0 < *all)?.1 * share;
    let at = buckets.iter().position(|(_, count)| rank <= *count)?;
    let (low, below) = at.checked_sub(1).map_or((0.0, 0.0), |before| buckets[before]);
    let (high, up_to) = buckets[at];
    Some(if high.is_finite() { low + (high - low) * (rank - below) / (up_to - below) } else { low })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn gauges_labels_and_histograms_become_json() {
        let samples = Samples::parse(
            "# HELP skein_a x\nskein_a 2\nskein_b{version=\"0.1 (x)\",port=\"data\"} 0.5\n\
             skein_c_bucket{le=\"10\"} 4\nskein_c_bucket{le=\"2\"} 0\nskein_c_bucket{le=\"+Inf\"} 5\n\
             skein_c_sum 99\nskein_c_count 5\n",
        );
        assert_eq!(samples.to_json("a"), Some(json!(2)));
        assert_eq!(samples.to_json("b"), Some(json!([{"version": "0.1 (x)", "port": "data", "value": 0.5}])));
        assert_eq!(samples.to_json("c"), Some(json!({"count": 5, "sum": 99.0, "p50": 7.0, "p99": 10.0})));
        assert_eq!(samples.to_json("d"), None);
    }
}
