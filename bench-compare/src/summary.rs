//! Summarises benchmark rounds as medians and ratios. Ratios are computed within each round,
//! because all systems in a round ran on the same machine within minutes of each other.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io;
use std::path::{Path, PathBuf};

/// An error that occurred while summarising the rounds. No output was written.
#[derive(Debug, thiserror::Error)]
pub enum SummaryError {
    /// A round's file could not be read.
    #[error("read {path}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// A round's file is not valid load generator output.
    #[error("parse {path}")]
    Json {
        /// The file.
        path: PathBuf,
        /// The parse error and its position.
        #[source]
        source: serde_json::Error,
    },
    /// No results were found for the first round.
    #[error("{dir} holds no skein-1.json: nothing to sum up")]
    Empty {
        /// The directory.
        dir: PathBuf,
    },
}

/// The parts of a round's file that the summary uses.
#[derive(Debug, Deserialize)]
struct Round {
    machine: Value,
    runs: Vec<Run>,
}

#[derive(Debug, Deserialize)]
struct Run {
    workload: String,
    clients: u64,
    load_percent: Option<u64>,
    ops_per_second: f64,
    errors: BTreeMap<String, u64>,
    latency_us: Option<Latency>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
struct Latency {
    p50: f64,
    p99: f64,
}

/// One system's results for a line of the table, in round order.
#[derive(Debug, Default, Serialize)]
pub struct Side {
    /// Operations per second.
    pub ops_per_second: Vec<f64>,
    /// Median latency in microseconds.
    pub p50_us: Vec<f64>,
    /// 99th percentile in microseconds.
    pub p99_us: Vec<f64>,
    /// The number of failed operations across all rounds.
    pub errors: u64,
}

impl Side {
    fn add(&mut self, run: &Run) {
        self.ops_per_second.push(run.ops_per_second);
        if let Some(latency) = run.latency_us {
            self.p50_us.push(latency.p50);
            self.p99_us.push(latency.p99);
        }
        self.errors += run.errors.values().sum::<u64>();
    }

    /// Formats the results as a table cell: `ops/s (p50 / p99 ms)`.
    fn cell(&self) -> String {
        let rate = median(&self.ops_per_second).unwrap_or(0.0);
        format!("{rate:.0} ({} / {})", ms(&self.p50_us), ms(&self.p99_us))
    }
}

/// The results for one workload at one client count.
#[derive(Debug, Serialize)]
pub struct Line {
    /// The name of the workload.
    pub workload: String,
    /// The number of clients.
    pub clients: u64,
    /// The fixed request rate, as a percentage of each system's capacity. `None` for a closed-loop
    /// run at full speed.
    pub load_percent: Option<u64>,
    /// The results, keyed by system name.
    pub sides: BTreeMap<String, Side>,
    /// Skein's throughput in each round relative to another system or to a baseline (`Limit`),
    /// keyed by the name of that system or baseline.
    pub ratios: BTreeMap<String, Vec<f64>>,
}

impl Line {
    /// The name of the baseline for this workload. Single-row reads are compared with a bare HTTP
    /// server, because HTTP dominates their cost. Other workloads are compared with fjall, because
    /// the store and the disk dominate.
    fn limit(&self) -> String {
        match self.workload.as_str() {
            "get" => "hello".to_owned(),
            other => format!("fjall {other}"),
        }
    }

    /// Records Skein's throughput relative to `name` in one round, unless the request rate was
    /// fixed.
    fn compare(&mut self, ours: &Run, name: &str, theirs: &Run) {
        if ours.load_percent.is_none() && theirs.ops_per_second > 0.0 {
            let ratios = self.ratios.entry(name.to_owned()).or_default();
            ratios.push(ours.ops_per_second / theirs.ops_per_second);
        }
    }

    fn ratio(&self, of: &str) -> String {
        let Some(ratios) = self.ratios.get(of).filter(|ratios| !ratios.is_empty()) else {
            return "-".to_owned();
        };
        let each: Vec<_> = ratios.iter().map(|ratio| format!("{ratio:.2}")).collect();
        format!("{:.2} ({})", median(ratios).unwrap_or(0.0), each.join(", "))
    }
}

/// A baseline measurement, which gives an upper bound on performance on this machine.
#[derive(Debug, Serialize)]
pub struct Limit {
    /// What was measured.
    pub name: String,
    /// The number of clients.
    pub clients: u64,
    /// The measurements.
    pub numbers: Side,
}

/// The combined results of all rounds.
#[derive(Debug, Serialize)]
pub struct Summary {
    /// The number of rounds.
    pub rounds: usize,
    /// The machine description recorded in the first round.
    pub machine: Value,
    /// Versions, commit and settings, as given on the command line.
    pub facts: BTreeMap<String, String>,
    /// The systems with which Skein is compared.
    pub systems: Vec<String>,
    /// Workloads in the order in which Skein ran them.
    pub lines: Vec<Line>,
    /// The baselines, in the order in which they were measured.
    pub limits: Vec<Limit>,
}

/// The system that is compared with all others.
const SKEIN: &str = "skein";

impl Summary {
    /// Reads rounds 1, 2, … from `dir`, stopping at the first round without results for Skein.
    pub fn read(
        dir: &Path,
        systems: &[String],
        facts: BTreeMap<String, String>,
    ) -> Result<Self, SummaryError> {
        let mut summary = Summary::new(systems, facts);
        while let Some(skein) = read(dir, SKEIN, summary.rounds + 1)? {
            let round = summary.rounds + 1;
            let mut others = BTreeMap::new();
            for system in systems {
                if let Some(theirs) = read(dir, system, round)? {
                    others.insert(system.clone(), theirs);
                }
            }
            let limits = [read(dir, "limits", round)?, read(dir, "fjall", round)?];
            summary.add(&skein, &others, limits);
        }
        if summary.rounds == 0 {
            return Err(SummaryError::Empty { dir: dir.to_owned() });
        }
        Ok(summary)
    }

    fn new(systems: &[String], facts: BTreeMap<String, String>) -> Self {
        let machine = Value::Null;
        Summary {
            rounds: 0,
            machine,
            facts,
            systems: systems.to_vec(),
            lines: Vec::new(),
            limits: Vec::new(),
        }
    }

    /// Adds one round of results for Skein, the other systems, and the machine and fjall baselines.
    fn add(&mut self, skein: &Round, others: &BTreeMap<String, Round>, limits: [Option<Round>; 2]) {
        if self.rounds == 0 {
            self.machine = skein.machine.clone();
        }
        self.rounds += 1;
        let [machine, fjall] = limits.map(|round| round.map_or(Vec::new(), |round| round.runs));
        let named = |run: &Run| format!("fjall {}", run.workload);
        let limits: Vec<_> = (machine.iter().map(|run| (run.workload.clone(), run)))
            .chain(fjall.iter().map(|run| (named(run), run)))
            .collect();
        for (name, run) in &limits {
            self.limit(name, run.clients).add(run);
        }
        for ours in &skein.runs {
            let line = self.line(ours);
            line.sides.entry(SKEIN.to_owned()).or_default().add(ours);
            for (name, round) in others {
                if let Some(theirs) = round.runs.iter().find(|run| same(ours, run)) {
                    line.sides.entry(name.clone()).or_default().add(theirs);
                    line.compare(ours, name, theirs);
                }
            }
            let limit = line.limit();
            if let Some((name, run)) =
                limits.iter().find(|(name, run)| *name == limit && run.clients == ours.clients)
            {
                line.compare(ours, name, run);
            }
        }
    }

    fn line(&mut self, run: &Run) -> &mut Line {
        let same = |line: &Line| {
            (&line.workload, line.clients, line.load_percent)
                == (&run.workload, run.clients, run.load_percent)
        };
        let place = self.lines.iter().position(same).unwrap_or_else(|| {
            self.lines.push(Line {
                workload: run.workload.clone(),
                clients: run.clients,
                load_percent: run.load_percent,
                sides: BTreeMap::new(),
                ratios: BTreeMap::new(),
            });
            self.lines.len() - 1
        });
        &mut self.lines[place]
    }

    fn limit(&mut self, name: &str, clients: u64) -> &mut Side {
        let same = |limit: &Limit| (limit.name.as_str(), limit.clients) == (name, clients);
        let place = self.limits.iter().position(same).unwrap_or_else(|| {
            self.limits.push(Limit { name: name.to_owned(), clients, numbers: Side::default() });
            self.limits.len() - 1
        });
        &mut self.limits[place].numbers
    }

    /// Renders the tables as Markdown.
    pub fn markdown(&self) -> String {
        let mut out = format!(
            "Skein's operations per second over the others', medians of {} rounds in turns, and each round. The limit is a bare HTTP \
             server for `get`, and fjall in one process with the same syncs for all else.\n\n",
            self.rounds
        );
        let head = ["workload", "clients", "skein ops/s", "of its limit"].map(str::to_owned);
        let against = self.systems.iter().map(|system| format!("× {system}"));
        row(&mut out, head.into_iter().chain(against));
        row(&mut out, ["---", "---:", "---:", "---:"].into_iter().chain(self.systems.iter().map(|_| "---:")));
        for line in self.lines.iter().filter(|line| line.load_percent.is_none()) {
            let ours = line.sides.get(SKEIN).and_then(|side| median(&side.ops_per_second)).unwrap_or(0.0);
            let head = [
                line.workload.clone(),
                line.clients.to_string(),
                format!("{ours:.0}"),
                line.ratio(&line.limit()),
            ];
            row(&mut out, head.into_iter().chain(self.systems.iter().map(|system| line.ratio(system))));
        }

        out.push_str(
            "\nOperations per second (p50 / p99 in ms). At a percentage, requests are due on schedule, at that share of what the same system \
             did just before.\n\n",
        );
        let systems = || std::iter::once(SKEIN).chain(self.systems.iter().map(String::as_str));
        row(&mut out, ["workload", "clients"].into_iter().chain(systems()));
        row(&mut out, ["---", "---:"].into_iter().chain(systems().map(|_| "---:")));
        for line in &self.lines {
            let at = line.load_percent.map_or(String::new(), |percent| format!(" at {percent} %"));
            let cell = |system| line.sides.get(system).map_or("unsupported".to_owned(), Side::cell);
            let head = [format!("{}{at}", line.workload), line.clients.to_string()];
            row(&mut out, head.into_iter().chain(systems().map(cell)));
        }
        if !self.limits.is_empty() {
            out.push_str("\n| limit | clients | per second (p50 / p99 in ms) |\n| --- | ---: | ---: |\n");
            for limit in &self.limits {
                row(&mut out, [limit.name.clone(), limit.clients.to_string(), limit.numbers.cell()]);
            }
        }
        out.push('\n');
        for line in &self.lines {
            for (system, side) in line.sides.iter().filter(|(_, side)| side.errors > 0) {
                let _ = writeln!(
                    out,
                    "- failed: {} of {system}'s `{}`, {} clients",
                    side.errors, line.workload, line.clients
                );
            }
        }
        if let Value::Object(machine) = &self.machine {
            for (name, value) in machine {
                let _ =
                    writeln!(out, "- {name}: {}", value.as_str().map_or(value.to_string(), str::to_owned));
            }
        }
        for (name, value) in &self.facts {
            let _ = writeln!(out, "- {name}: {value}");
        }
        out
    }
}

/// Whether two runs are comparable.
fn same(a: &Run, b: &Run) -> bool {
    (&a.workload, a.clients, a.load_percent) == (&b.workload, b.clients, b.load_percent)
}

/// Writes a row of a Markdown table.
fn row<T: AsRef<str>>(out: &mut String, cells: impl IntoIterator<Item = T>) {
    out.push('|');
    for cell in cells {
        // Writing to a string cannot fail.
        let _ = write!(out, " {} |", cell.as_ref());
    }
    out.push('\n');
}

/// Reads the results for `system` in `round`. Returns `None` if the system did not take part.
fn read(dir: &Path, system: &str, round: usize) -> Result<Option<Round>, SummaryError> {
    let path = dir.join(format!("{system}-{round}.json"));
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(SummaryError::Read { path, source }),
    };
    serde_json::from_slice(&bytes).map(Some).map_err(|source| SummaryError::Json { path, source })
}

/// The median, or `None` for an empty slice.
fn median(values: &[f64]) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => None,
        odd if odd % 2 == 1 => Some(sorted[middle]),
        _ => Some((sorted[middle - 1] + sorted[middle]) / 2.0),
    }
}

/// The median in milliseconds.
fn ms(us: &[f64]) -> String {
    median(us).map_or("-".to_owned(), |us| format!("{:.2}", us / 1000.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(runs: &[(&str, Option<u64>, f64)]) -> Round {
        let runs: Vec<_> = runs
            .iter()
            .map(|(workload, load_percent, rate)| {
                serde_json::json!({
                    "workload": workload, "clients": 64, "load_percent": load_percent, "ops_per_second": rate,
                    "errors": {"503": 2}, "latency_us": {"p50": 1000.0, "p99": 2500.0},
                })
            })
            .collect();
        serde_json::from_value(serde_json::json!({"machine": {"cores": 2}, "runs": runs})).unwrap()
    }

    fn summary() -> Summary {
        let facts = BTreeMap::from([("commit".to_owned(), "abc".to_owned())]);
        Summary::new(&["etcd".to_owned(), "nats".to_owned()], facts)
    }

    fn etcd(runs: &[(&str, Option<u64>, f64)]) -> BTreeMap<String, Round> {
        BTreeMap::from([("etcd".to_owned(), round(runs))])
    }

    #[test]
    fn ratios_are_taken_within_rounds_and_only_of_what_both_were_asked() {
        let mut summary = summary();
        let limits = || [Some(round(&[("hello", None, 80.0)])), Some(round(&[("put", None, 50.0)]))];
        let ours = round(&[("put", None, 40.0), ("get", None, 20.0)]);
        summary.add(&ours, &etcd(&[("put", None, 10.0), ("hot", None, 1.0)]), limits());
        summary.add(&round(&[("put", None, 25.0)]), &etcd(&[("put", None, 5.0)]), limits());
        assert_eq!(summary.lines.len(), 2);
        assert_eq!(summary.lines[0].ratios["etcd"], [4.0, 5.0]);
        assert_eq!(summary.lines[0].ratios["fjall put"], [0.8, 0.5]);
        assert_eq!(summary.lines[0].sides["skein"].errors, 4);
        assert_eq!(summary.lines[1].ratios["hello"], [0.25]);
        assert!(!summary.lines[1].ratios.contains_key("etcd"));
    }

    #[test]
    fn the_tables_have_a_line_per_workload_and_the_facts_below() {
        let mut summary = summary();
        let ours = round(&[("put", None, 40.0), ("put", Some(50), 20.0)]);
        let theirs = etcd(&[("put", None, 10.0), ("put", Some(50), 5.0)]);
        summary.add(&ours, &theirs, [Some(round(&[("fsync", None, 3000.0)])), None]);
        let table = summary.markdown();
        for line in [
            "| put | 64 | 40 | - | 4.00 (4.00) | - |\n",
            "| put | 64 | 40 (1.00 / 2.50) | 10 (1.00 / 2.50) | unsupported |\n",
            "| put at 50 % | 64 | 20 (1.00 / 2.50) | 5 (1.00 / 2.50) | unsupported |\n",
            "| fsync | 64 | 3000 (1.00 / 2.50) |\n",
            "- failed: 2 of etcd's `put`, 64 clients\n",
            "- cores: 2\n- commit: abc\n",
        ] {
            assert!(table.contains(line), "{line} is not in\n{table}");
        }
    }

    #[test]
    fn a_median_is_the_middle() {
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(&[4.0, 1.0]), Some(2.5));
    }
}
