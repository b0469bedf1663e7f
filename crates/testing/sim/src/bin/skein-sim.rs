//! `skein-sim`, the command for deterministic simulation testing: runs a cell from seeds, with
//! fault injection, and checks that clients saw what the cell guarantees.
//!
//! ```sh
//! cargo run -p skein-sim -- --seeds 100
//! ```
#![forbid(unsafe_code)]

use clap::Parser;
use skein_allocator as _;
use skein_model::locked;
use skein_model::planted::Bug;
use skein_model::probe::Probe;
use skein_sim::process::{Print, Report, What, be_the_one, run_apart};
use skein_sim::say;
use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

/// This many whole-cell simulations are expected to reach every rare code path.
const CAMPAIGN: u64 = 20_000;

/// Simulates a cell once per seed, each time in a separate process, and prints the results.
#[derive(Debug, Parser)]
#[command(name = "skein-sim", version)]
struct Args {
    /// The number of seeds.
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Skip these seeds.
    #[arg(long, value_delimiter = ',')]
    except: Vec<u64>,
    /// The number of concurrent runs; 0 for one per CPU.
    #[arg(long, default_value_t = 0)]
    jobs: u64,
    /// Run each seed twice, and fail if the two runs differ.
    #[arg(long)]
    twice: bool,
    /// Print events as they happen. RUST_LOG adds the log of the servers, as in
    /// `RUST_LOG=skein_cohort=debug`.
    #[arg(long)]
    trace: bool,
    /// Print all bytes that the network delivers. The first difference between two runs of a seed
    /// shows why they differ.
    #[arg(long)]
    bytes: bool,
    /// The system to simulate.
    #[arg(long, value_enum, default_value_t = What::Cell)]
    what: What,
    /// Plant a bug that must be found: the command stops at the first seed that fails, and fails if
    /// there is none. The search is unguided, and the seed must pass without the bug.
    #[arg(long, value_parser = bug)]
    planted: Option<Bug>,
    /// Choose faults and requests that provoke the planted bug. This tests only the checkers.
    #[arg(long, requires = "planted")]
    guided: bool,
    /// Run the first seed in this process.
    #[arg(long, hide = true)]
    apart: bool,
}

fn bug(name: &str) -> Result<Bug, String> {
    let names = || Bug::ALL.iter().map(|bug| bug.name()).collect::<Vec<_>>().join(", ");
    Bug::by_name(name).ok_or_else(|| format!("expected one of: {}", names()))
}

/// The results of all seeds.
#[derive(Default)]
struct Sum {
    failed: Vec<u64>,
    /// Whether a seed has failed without the planted bug, too.
    has_real_failure: bool,
    ran: u64,
    tally: BTreeMap<String, u64>,
    simulated: Duration,
    worked: Duration,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let print = Print { trace: args.trace, bytes: args.bytes };
    if args.apart {
        if args.trace
            && let Some(filter) = std::env::var("RUST_LOG").ok().and_then(|it| it.parse::<Targets>().ok())
        {
            let lines = tracing_subscriber::fmt::layer().without_time().with_ansi(false);
            tracing_subscriber::registry().with(lines).with(filter).init();
        }
        be_the_one(args.what, args.first, print);
        return ExitCode::SUCCESS;
    }
    let jobs = match args.jobs {
        0 => std::thread::available_parallelism().map_or(1, |n| n.get() as u64),
        n => n,
    };
    let begun = Instant::now();
    let next = AtomicU64::new(args.first);
    let end = args.first.saturating_add(args.seeds);
    let sum = Mutex::new(Sum::default());
    std::thread::scope(|scope| {
        for _ in 0..jobs.min(args.seeds) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if end <= seed
                        || (args.planted.is_some() && sum.lock().is_ok_and(|sum| !sum.failed.is_empty()))
                    {
                        return;
                    }
                    if !args.except.contains(&seed) {
                        one(&args, seed, print, &sum);
                    }
                }
            });
        }
    });
    let sum = sum.into_inner().unwrap_or_else(PoisonError::into_inner);
    match args.planted {
        Some(bug) if sum.has_real_failure => {
            say!("a seed fails without {}, too: {:?}", bug.name(), sum.failed);
            ExitCode::FAILURE
        }
        Some(bug) if sum.failed.is_empty() => {
            say!("{} was not caught by {} seeds", bug.name(), sum.ran);
            ExitCode::FAILURE
        }
        Some(bug) => {
            say!("{} was caught after {} seeds", bug.name(), sum.ran);
            ExitCode::SUCCESS
        }
        None => report(args.what, &sum, begun.elapsed()),
    }
}

/// Runs one seed and prints a one-line summary.
fn one(args: &Args, seed: u64, print: Print, sum: &Mutex<Sum>) {
    let mut arguments =
        vec!["--apart".into(), format!("--first={seed}"), format!("--what={}", args.what.name())];
    arguments.extend(print.trace.then(|| "--trace".into()));
    arguments.extend(print.bytes.then(|| "--bytes".into()));
    let guide = args.planted.filter(|_| args.guided);
    let mut report = run_apart(&arguments, print, args.planted, guide);
    if args.twice {
        let again = run_apart(&arguments, print, args.planted, guide);
        if (report.trace, report.simulated_millis) != (again.trace, again.simulated_millis) {
            report.why.get_or_insert(format!(
                "the run is not deterministic: trace {:016x}, then {:016x}",
                report.trace, again.trace
            ));
        }
    }
    let needs_control = args.planted.is_some() && !args.guided && report.why.is_some();
    let fails_anyway = needs_control && run_apart(&arguments, print, None, None).why.is_some();
    let mut sum = locked(sum);
    sum.has_real_failure |= fails_anyway;
    say!("seed {seed}: {} {}", if report.why.is_none() { "ok" } else { "FAILED" }, line(&report));
    if let Some(why) = &report.why {
        say!("  because: {why}");
        say!("  plan:    {}", args.what.plan(seed));
        say!(
            "  again:   cargo run -p skein-sim -- --what {} --first {seed} --seeds 1 --trace",
            args.what.name()
        );
        sum.failed.push(seed);
    }
    sum.ran += 1;
    for (what, n) in report.tally {
        *sum.tally.entry(what).or_default() += n;
    }
    sum.simulated += Duration::from_millis(report.simulated_millis);
    sum.worked += report.worked;
}

fn line(report: &Report) -> String {
    let simulated = report.simulated_millis as f64 / 1000.0;
    let worked = report.worked.as_secs_f64();
    format!(
        "{simulated:.1} s in {worked:.2} s ({:.0} x), {} commits, {} reads, {} scans, {} leaders, {} atlases, {} starts, trace {:016x}",
        simulated / worked.max(1e-9),
        report.count("commits"),
        report.count("reads"),
        report.count("scans"),
        report.count("leaders seen to change"),
        report.count("atlas versions"),
        report.count("starts"),
        report.trace,
    )
}

fn report(what: What, sum: &Sum, took: Duration) -> ExitCode {
    say!("");
    for (what, n) in sum.tally.iter().filter(|(_, n)| **n != 0) {
        say!("{n:>10} {what}");
    }
    let missed = Probe::ALL.iter().map(|probe| probe.name()).filter(|path| sum.tally.get(*path) == Some(&0));
    let missed: Vec<&str> = missed.collect();
    if !missed.is_empty() && what == What::Cell {
        say!("never reached: {}", missed.join("; "));
    }
    let complete = missed.is_empty() || what != What::Cell || sum.ran < CAMPAIGN;
    let simulated = sum.simulated.as_secs_f64();
    say!(
        "{} of {} seeds failed; {simulated:.0} s simulated in {:.1} s, {:.0} s per CPU-second",
        sum.failed.len(),
        sum.ran,
        took.as_secs_f64(),
        simulated / sum.worked.as_secs_f64().max(1e-9),
    );
    if !complete {
        say!("a campaign of {CAMPAIGN} seeds or more fails unless it reaches every rare code path");
    }
    if !sum.failed.is_empty() {
        say!("failed: {:?}", sum.failed);
    }
    if sum.failed.is_empty() && complete { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
