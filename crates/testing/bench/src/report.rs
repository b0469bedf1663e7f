//! Formats results as a human-readable table or as JSON.

use crate::drive::{Length, Plan};
use crate::tally::Tally;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt::Write as _;

/// Latency statistics for a run's successful operations, in microseconds.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Latency {
    /// Minimum.
    pub min: f64,
    /// Mean.
    pub mean: f64,
    /// Median.
    pub p50: f64,
    /// 90th percentile.
    pub p90: f64,
    /// 99th percentile.
    pub p99: f64,
    /// 99.9th percentile.
    #[serde(rename = "p99.9")]
    pub p999: f64,
    /// Maximum.
    pub max: f64,
}

/// The successful operations that completed within one second of a run.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Second {
    /// Number of operations.
    pub ops: u64,
    /// Median latency in microseconds. `None` if no operation completed.
    pub p50_us: Option<u64>,
    /// 99th percentile in microseconds. `None` if no operation completed.
    pub p99_us: Option<u64>,
}

fn series(length: Length, tally: &Tally) -> Vec<Second> {
    let whole_seconds = match length {
        Length::For(time) => time.as_secs() as usize,
        Length::Ops(_) => tally.by_second.len().saturating_sub(1),
    };
    let summarise = |second: usize| {
        let latency = tally.by_second.get(second).filter(|latency| !latency.is_empty());
        Second {
            ops: latency.map_or(0, |latency| latency.len()),
            p50_us: latency.map(|latency| latency.value_at_quantile(0.5)),
            p99_us: latency.map(|latency| latency.value_at_quantile(0.99)),
        }
    };
    (0..whole_seconds).map(summarise).collect()
}

/// The parameters and results of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// Name of the system under test.
    pub system: String,
    /// Name of the workload.
    pub workload: &'static str,
    /// Number of clients.
    pub clients: u64,
    /// Number of threads.
    pub threads: u64,
    /// Size of each value in bytes.
    pub value_bytes: usize,
    /// Number of rows over which the operations are spread.
    pub keys: u64,
    /// The random seed.
    pub seed: u64,
    /// Scheduled arrivals per second. `None` for a closed loop.
    pub rate: Option<u64>,
    /// `rate` as a percentage of the throughput that the same clients reached in the previous run.
    /// `None` if the user set the rate explicitly, or if the run is closed-loop.
    pub load_percent: Option<u64>,
    /// Seconds from the start of the first counted operation to the end of the last one.
    pub seconds: f64,
    /// Number of successful operations.
    pub ops: u64,
    /// Successful operations per second.
    pub ops_per_second: f64,
    /// Number of failed operations by HTTP status or kind.
    pub errors: BTreeMap<String, u64>,
    /// Scheduled arrivals that were never sent, because all clients were busy.
    pub unsent: u64,
    /// Latencies. `None` if no operation succeeded.
    pub latency_us: Option<Latency>,
    /// Rows read per second. Scans only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rows_per_second: Option<f64>,
    /// Bytes of response bodies read per second. Scans only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<f64>,
    /// The time series: one entry for each whole second after the warm-up.
    pub series: Vec<Second>,
}

impl Report {
    /// Summarises the results of a run of `plan` against `system`.
    pub fn new(system: &str, plan: &Plan, tally: &Tally) -> Self {
        let seconds = tally.seconds();
        let per_second = |count: u64| if seconds > 0.0 { count as f64 / seconds } else { 0.0 };
        let us = |nanos: u64| nanos as f64 / 1000.0;
        let latency = &tally.latency;
        let scan = tally.rows > 0;
        Report {
            system: system.to_owned(),
            workload: plan.workload.name(),
            clients: plan.clients,
            threads: plan.threads,
            value_bytes: plan.value_bytes,
            keys: plan.keys,
            seed: plan.seed,
            rate: plan.rate,
            load_percent: None,
            seconds,
            ops: tally.done(),
            ops_per_second: per_second(tally.done()),
            errors: tally.failures.iter().map(|(failure, count)| (failure.to_string(), *count)).collect(),
            unsent: tally.unsent,
            latency_us: (tally.done() > 0).then(|| Latency {
                min: us(latency.min()),
                mean: latency.mean() / 1000.0,
                p50: us(latency.value_at_quantile(0.5)),
                p90: us(latency.value_at_quantile(0.9)),
                p99: us(latency.value_at_quantile(0.99)),
                p999: us(latency.value_at_quantile(0.999)),
                max: us(latency.max()),
            }),
            rows_per_second: scan.then(|| per_second(tally.rows)),
            bytes_per_second: scan.then(|| per_second(tally.bytes)),
            series: series(plan.length, tally),
        }
    }

    /// Formats the table header.
    pub fn table_head() -> String {
        format!(
            "{:<10} {:<10} {:>7} {:>10} {:>9} {:>9} {:>9} {:>9} {:>9}  {}",
            "system",
            "workload",
            "clients",
            "ops/s",
            "p50 us",
            "p90 us",
            "p99 us",
            "p99.9 us",
            "max us",
            "errors"
        )
    }

    /// Formats this run as a table row.
    pub fn table_row(&self) -> String {
        let workload = match self.load_percent {
            Some(percent) => format!("{}@{percent}%", self.workload),
            None => self.workload.to_owned(),
        };
        let mut row = format!(
            "{:<10} {:<10} {:>7} {:>10}",
            self.system,
            workload,
            self.clients,
            rounded(self.ops_per_second)
        );
        // Writing to a string cannot fail.
        match &self.latency_us {
            Some(l) => {
                for value in [l.p50, l.p90, l.p99, l.p999, l.max] {
                    let _ = write!(row, " {:>9}", rounded(value));
                }
            }
            None => row.extend(std::iter::repeat_n(format!(" {:>9}", "-"), 5)),
        }
        row.push_str("  ");
        row.push_str(&self.remarks());
        row.trim_end().to_owned()
    }

    /// Errors, unsent arrivals, and the throughput of a scan; `-` if there are none.
    fn remarks(&self) -> String {
        let mut remarks = Vec::new();
        for (kind, count) in &self.errors {
            remarks.push(format!("{count} x {kind}"));
        }
        if self.unsent > 0 {
            remarks.push(format!("{} scheduled but not sent", self.unsent));
        }
        if let (Some(rows), Some(bytes)) = (self.rows_per_second, self.bytes_per_second) {
            remarks.push(format!("{} rows/s, {} MB/s", rounded(rows), rounded(bytes / 1e6)));
        }
        if remarks.is_empty() { "-".to_owned() } else { remarks.join(", ") }
    }
}

/// Formats a number to three significant digits, or as an integer if its integer part has more than
/// three digits.
fn rounded(value: f64) -> String {
    let digits = match value {
        v if v >= 100.0 => 0,
        v if v >= 10.0 => 1,
        _ => 2,
    };
    format!("{value:.digits$}")
}

/// The machine on which the benchmark ran.
#[derive(Clone, Debug, Serialize)]
pub struct Machine {
    /// Kernel name and release.
    pub kernel: String,
    /// The CPU model, or an empty string if unknown.
    pub cpu: String,
    /// Number of cores available to this process.
    pub cores: usize,
    /// RAM in bytes; 0 if unknown.
    pub memory_bytes: u64,
}

impl Machine {
    /// Describes this machine.
    pub fn here() -> Self {
        let uname = rustix::system::uname();
        let cpu_info = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let memory_info = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        Machine {
            kernel: format!("{} {}", uname.sysname().to_string_lossy(), uname.release().to_string_lossy()),
            cpu: field(&cpu_info, "model name").unwrap_or_default().to_owned(),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            memory_bytes: field(&memory_info, "MemTotal")
                .and_then(|text| text.strip_suffix(" kB")?.parse::<u64>().ok())
                .map_or(0, |kib| kib * 1024),
        }
    }
}

/// Returns the value from the first line of the form `name : value`.
fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| {
        let (key, value) = line.split_once(':')?;
        (key.trim() == name).then(|| value.trim())
    })
}

/// The results of one invocation of the load generator.
#[derive(Clone, Debug, Serialize)]
pub struct Results {
    /// Version of the load generator.
    pub version: &'static str,
    /// The command line.
    pub command: Vec<String>,
    /// The machine.
    pub machine: Machine,
    /// Warm-up before each run, in seconds.
    pub warmup_seconds: f64,
    /// The duration of each run in seconds, or `None` if runs were limited by operation count.
    pub duration_seconds: Option<f64>,
    /// The runs, in order.
    pub runs: Vec<Report>,
}

impl Results {
    /// Combines the reports of runs with the same `warmup` and `length`.
    pub fn new(warmup: std::time::Duration, length: Length, runs: Vec<Report>) -> Self {
        Results {
            version: env!("CARGO_PKG_VERSION"),
            command: std::env::args_os().map(|arg| arg.to_string_lossy().into_owned()).collect(),
            machine: Machine::here(),
            warmup_seconds: warmup.as_secs_f64(),
            duration_seconds: match length {
                Length::For(time) => Some(time.as_secs_f64()),
                Length::Ops(_) => None,
            },
            runs,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tally::{Done, Failure};
    use crate::workload::Workload;
    use std::time::{Duration, Instant};

    fn plan() -> Plan {
        Plan {
            workload: Workload::Put,
            clients: 64,
            threads: 1,
            keys: 10,
            value_bytes: 100,
            seed: 1,
            warmup: Duration::ZERO,
            length: Length::Ops(1),
            rate: None,
            timeout: Duration::from_secs(1),
        }
    }

    /// 1000 consecutive operations of 1 to 1000 µs, and one failure.
    fn tally() -> Tally {
        let mut tally = Tally::new();
        let mut t = Instant::now();
        for us in 1..=1000 {
            let end = t + Duration::from_micros(us);
            tally.record(t, t, end, Ok(Done::default()));
            t = end;
        }
        tally.record(t, t, t, Err(Failure::Status(503)));
        tally
    }

    #[test]
    fn percentiles_and_rate_are_those_of_the_operations() {
        let report = Report::new("skein", &plan(), &tally());
        let latency = report.latency_us.unwrap();
        for (value, about) in
            [(latency.p50, 500.0), (latency.p90, 900.0), (latency.p99, 990.0), (latency.p999, 999.0)]
        {
            assert!((value - about).abs() < about / 500.0, "{value} is not about {about}");
        }
        // 1000 operations in 1 + 2 + … + 1000 µs.
        assert!((report.ops_per_second - 1000.0 / 0.5005).abs() < 0.01, "{}", report.ops_per_second);
    }

    #[test]
    fn the_series_merges_threads_shows_stalls_and_omits_the_partial_second() {
        let origin = Instant::now();
        let mut total = Tally::new();
        for (millis, micros) in [(100, 50), (900, 200), (2500, 70), (3001, 10)] {
            let start = origin + Duration::from_millis(millis);
            let mut thread = Tally::starting_at(origin);
            thread.record(start, start, start + Duration::from_micros(micros), Ok(Done::default()));
            total.merge(&thread);
        }
        let seconds = series(Length::For(Duration::from_secs(3)), &total);
        let seconds: Vec<_> = seconds.iter().map(|it| (it.ops, it.p50_us, it.p99_us)).collect();
        assert_eq!(seconds, [(2, Some(50), Some(200)), (0, None, None), (1, Some(70), Some(70))]);
    }

    #[test]
    fn a_row_lines_up_with_its_head_and_names_its_errors() {
        let (head, row) = (Report::table_head(), Report::new("skein", &plan(), &tally()).table_row());
        assert_eq!(head.find("errors"), row.find("1 x 503"), "{head}\n{row}");
    }

    #[test]
    fn nothing_done_is_told_as_such() {
        let mut tally = Tally::new();
        let t = Instant::now();
        tally.record(t, t, t, Err(Failure::Named("timed out")));
        let report = Report::new("skein", &plan(), &tally);
        let (head, row) = (Report::table_head(), report.table_row());
        assert_eq!(head.find("errors"), row.find("1 x timed out"), "{head}\n{row}");
        assert!(serde_json::to_value(&report).unwrap()["latency_us"].is_null());
    }

    #[test]
    fn a_scan_tells_rows_and_bytes_and_other_workloads_do_not() {
        let mut tally = Tally::new();
        let t = Instant::now();
        tally.record(t, t, t + Duration::from_secs(2), Ok(Done { rows: 1000, bytes: 8_000_000 }));
        let report = Report::new("skein", &plan(), &tally);
        assert_eq!((report.rows_per_second, report.bytes_per_second), (Some(500.0), Some(4_000_000.0)));
        assert!(report.table_row().ends_with("500 rows/s, 4.00 MB/s"));
        let json = serde_json::to_value(Report::new("skein", &plan(), &Tally::new())).unwrap();
        assert!(json.get("rows_per_second").is_none());
    }

    #[test]
    fn a_field_of_the_kernels_files_is_found_by_its_whole_name() {
        let text = "model\t\t: 17\nmodel name\t: A CPU: fast\n";
        assert_eq!(field(text, "model name"), Some("A CPU: fast"));
        assert_eq!(field(text, "name"), None);
    }
}
