//! Runs each seed in a process of its own, so that global state, such as tokio's count of runtimes,
//! cannot affect the next run.

use super::trace::Trace;
use super::world::{Failure, Outcome};
use super::{
    Plan, apps, cohorts, contention, data, etcd, geo, partitions, ranges, rollbacks, upgrades, whole,
};
use crate::say;
use serde::{Deserialize, Serialize};
use skein_model::planted::{self, Bug};
use skein_model::probe;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// If simulated time does not advance for this long, the run is considered hung.
const STUCK: Duration = Duration::from_secs(60);
/// Precedes the report, on the last line that the process prints.
const CAME_TO: &str = "=> ";

/// The system to simulate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum What {
    /// The whole cell.
    Cell,
    /// Replicated cohorts only, with a catalog that never fails.
    Cohorts,
    /// Two or three cells in a replication group.
    Groups,
    /// A scripted scenario: a region is destroyed just after a write has reached a second cell.
    Loss,
    /// The other scripted scenarios for replication groups, in turn.
    Drills,
    /// A group under a random sequence of failovers, restores, rollbacks and other procedures.
    Procedures,
    /// The whole cell with an app.
    Apps,
    /// The whole cell with indexes and large values.
    Data,
    /// The whole cell with partitioned tables, range holds and range deletions.
    Ranges,
    /// The whole cell with the etcd API.
    Etcd,
    /// The whole cell with contended rows and reused transaction IDs.
    Contention,
    /// The whole cell with restored snapshots, long outages and forced recoveries.
    Rollbacks,
    /// The whole cell during a rolling upgrade.
    Upgrades,
    /// The whole cell during a lasting partial partition.
    Partitions,
}

impl What {
    /// The name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            What::Cell => "cell",
            What::Cohorts => "cohorts",
            What::Groups => "groups",
            What::Loss => "loss",
            What::Drills => "drills",
            What::Procedures => "procedures",
            What::Apps => "apps",
            What::Data => "data",
            What::Ranges => "ranges",
            What::Etcd => "etcd",
            What::Contention => "contention",
            What::Rollbacks => "rollbacks",
            What::Upgrades => "upgrades",
            What::Partitions => "partitions",
        }
    }

    /// A one-line summary of the plan of a seed.
    pub fn plan(self, seed: u64) -> String {
        match self {
            What::Cell | What::Cohorts => Plan::draw(seed).brief(),
            What::Groups | What::Loss | What::Drills | What::Procedures => geo::brief(self, seed),
            What::Apps => apps::plan(seed).brief(),
            What::Data => data::plan(seed).brief(),
            What::Ranges => ranges::plan(seed).brief(),
            What::Etcd => etcd::plan(seed).brief(),
            What::Contention => contention::plan(seed).brief(),
            What::Rollbacks => rollbacks::plan(seed).brief(),
            What::Upgrades => upgrades::plan(seed).brief(),
            What::Partitions => partitions::plan(seed).brief(),
        }
    }
}

/// What to print during a run.
#[derive(Debug, Clone, Copy, Default)]
pub struct Print {
    /// A description of each event.
    pub trace: bool,
    /// All bytes that the network delivers.
    pub bytes: bool,
}

/// The result of a run.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Report {
    /// The reason for the failure, if the run failed.
    pub why: Option<String>,
    /// How often each event happened.
    pub tally: BTreeMap<String, u64>,
    /// The hash of all events, which is the same for two runs of one seed.
    pub trace: u64,
    /// The simulated time in ms.
    pub simulated_millis: u64,
    /// The CPU time of the run.
    pub worked: Duration,
}

impl Report {
    fn failed(why: String) -> Report {
        Report { why: Some(why), ..Report::default() }
    }

    /// How often an event happened.
    pub fn count(&self, what: &str) -> u64 {
        self.tally.get(what).copied().unwrap_or(0)
    }
}

/// Runs a seed in a separate process, which executes the current program with these arguments. The
/// program must then call [`be_the_one`]. `planted` is a bug to plant in it, and `guide` is the
/// bug for which its faults and requests are chosen.
pub fn run_apart(arguments: &[String], print: Print, planted: Option<Bug>, guide: Option<Bug>) -> Report {
    let run = || -> std::io::Result<Report> {
        let mut command = Command::new(std::env::current_exe()?);
        for (variable, bug) in [(planted::VARIABLE, planted), (planted::GUIDE_VARIABLE, guide)] {
            command.env(variable, bug.map_or("", Bug::name));
        }
        let mut child = command.args(arguments).stdout(Stdio::piped()).spawn()?;
        let mut report = None;
        if let Some(stdout) = child.stdout.take() {
            for line in BufReader::new(stdout).lines() {
                let line = line?;
                match line.strip_prefix(CAME_TO) {
                    Some(text) => report = serde_json::from_str(text).ok(),
                    None if print.trace || print.bytes => say!("{line}"),
                    None => {}
                }
            }
        }
        let status = child.wait()?;
        Ok(report.unwrap_or_else(|| Report::failed(format!("its process ended early: {status}"))))
    };
    run().unwrap_or_else(|error| Report::failed(format!("its process could not be run: {error}")))
}

/// Runs a seed in this process, which must not have run another one, and prints the report for
/// [`run_apart`].
pub fn be_the_one(what: What, seed: u64, print: Print) {
    let moved = Arc::new(AtomicU64::new(0));
    let progress = moved.clone();
    let run = std::thread::spawn(move || here(what, seed, print, progress));
    let (mut last, mut since) = (0, Instant::now());
    while !run.is_finished() {
        std::thread::sleep(Duration::from_millis(5));
        let now = moved.load(Ordering::Relaxed);
        if now != last {
            (last, since) = (now, Instant::now());
        } else if STUCK < since.elapsed() {
            // The hung thread cannot be stopped. Return after the report, which ends the process.
            return print_report(&Report::failed(format!("simulated time has stood still for {STUCK:?}")));
        }
    }
    print_report(&run.join().unwrap_or_else(|_| Report::failed("the simulator itself panicked".into())));
}

fn print_report(report: &Report) {
    if let Ok(text) = serde_json::to_string(report) {
        say!("{CAME_TO}{text}");
    }
}

fn here(what: What, seed: u64, print: Print, moved: Arc<AtomicU64>) -> Report {
    let begun = Instant::now();
    let trace = Trace::printing(print.trace, print.bytes);
    trace.on_tick(move || {
        moved.fetch_add(1, Ordering::Relaxed);
    });
    let plan = Plan::draw(seed);
    let result = match what {
        What::Cell => whole::simulate(plan, trace),
        What::Cohorts => cohorts::simulate(plan, trace),
        What::Groups | What::Loss | What::Drills | What::Procedures => geo::simulate(what, seed, trace),
        What::Apps => apps::simulate(seed, trace),
        What::Data => data::simulate(seed, trace),
        What::Ranges => ranges::simulate(seed, trace),
        What::Etcd => etcd::simulate(seed, trace),
        What::Contention => whole::simulate(contention::plan(seed), trace),
        What::Rollbacks => whole::simulate(rollbacks::plan(seed), trace),
        What::Upgrades => upgrades::simulate(seed, trace),
        What::Partitions => partitions::simulate(seed, trace),
    };
    let (outcome, why) = match result {
        Ok(outcome) => (outcome, None),
        Err(failure) => {
            let Failure { why, outcome } = *failure;
            (outcome, Some(why))
        }
    };
    let Outcome { tally, trace, simulated_millis } = outcome;
    let taken = probe::counts().map(|(probe, n)| (probe.name(), n));
    let tally = tally.iter().chain(taken).map(|(what, n)| (what.to_owned(), n)).collect();
    Report { why, tally, trace, simulated_millis, worked: worked().unwrap_or_else(|| begun.elapsed()) }
}

/// The CPU time of this thread, which does not depend on the load of the machine. `None` if
/// the system does not report it.
fn worked() -> Option<Duration> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    text.split(' ').next()?.parse().ok().map(Duration::from_nanos)
}
