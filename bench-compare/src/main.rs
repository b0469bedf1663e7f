//! Compares Skein with other databases, using the same load generator and histogram but each
//! system's own protocol and client.
//!
//! `skein-bench-compare ask SYSTEM …` and `… skein …` each benchmark one system and write JSON.
//! `… summary …` reads the results of all rounds and prints ratios. The `run` script in this
//! package performs all of these steps.
#![forbid(unsafe_code)]

mod etcd;
mod fjall;
mod garage;
mod heartbeats;
mod nats;
mod postgres;
mod summary;
mod valkey;

use clap::{Parser, Subcommand, ValueEnum};
use skein_allocator as _;
use skein_bench::{BenchArgs, BenchError, LoadArgs, Target, Workload};
use std::error::Error;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

#[derive(Parser)]
#[command(version, about = "Compare the performance of Skein and other databases")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Benchmarks another system through its own client.
    Ask(AskArgs),
    /// Benchmarks Skein over HTTP, as `skein-tools bench` does.
    Skein(BenchArgs),
    /// Sends the heartbeats of a large Kubernetes cluster to an etcd address.
    Heartbeats(heartbeats::HeartbeatArgs),
    /// Reads the results of all rounds and prints tables that compare the systems.
    Summary(SummaryArgs),
}

#[derive(Clone, Copy, ValueEnum)]
enum System {
    Etcd,
    Nats,
    Valkey,
    Postgres,
    Garage,
    Fjall,
}

#[derive(clap::Args)]
struct AskArgs {
    /// The system to benchmark.
    #[arg(value_enum)]
    system: System,

    /// Client addresses of the servers, separated by commas. For fjall, which is embedded, the data
    /// directory.
    #[arg(long = "url", required = true, value_delimiter = ',')]
    urls: Vec<String>,

    /// For etcd, NATS, Valkey and PostgreSQL: connections per server, on which the clients of a
    /// thread multiplex or pipeline their requests. By default, each client has its own connection.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=256))]
    connections: Option<u64>,

    #[command(flatten)]
    load: LoadArgs,
}

#[derive(clap::Args)]
struct SummaryArgs {
    /// Directory with `skein-N.json` and `SYSTEM-N.json` for N = 1, 2, …, and `fjall-N.json` and
    /// `limits-N.json` where measured.
    dir: PathBuf,

    /// The systems to compare Skein with, separated by commas.
    #[arg(long = "systems", value_delimiter = ',')]
    systems: Vec<String>,

    /// Metadata to record with the results, as NAME=VALUE. May be repeated.
    #[arg(long = "fact", value_parser = parse_fact)]
    facts: Vec<(String, String)>,

    /// Also write the table's numbers to this file, as JSON.
    #[arg(long)]
    json: Option<PathBuf>,
}

fn parse_fact(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

fn main() -> ExitCode {
    let done = match Cli::parse().command {
        Command::Ask(args) => on_runtime(ask(args)),
        Command::Skein(args) => on_runtime(skein_bench::run(args)),
        Command::Heartbeats(args) => on_runtime(heartbeats::run(args)),
        Command::Summary(args) => summarise(args),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("skein-bench-compare: {error}");
            let mut cause = error.source();
            while let Some(error) = cause {
                eprintln!("  because: {error}");
                cause = error.source();
            }
            ExitCode::FAILURE
        }
    }
}

fn on_runtime(
    work: impl Future<Output = Result<(), impl Into<Box<dyn Error>>>>,
) -> Result<(), Box<dyn Error>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(work).map_err(Into::into)
}

async fn ask(args: AskArgs) -> Result<(), BenchError> {
    let AskArgs { system, urls, connections, load } = args;
    let connections = connections.unwrap_or(u64::MAX);
    match system {
        System::Etcd => {
            run("etcd", etcd::EtcdTarget::ASKED, load, etcd::EtcdTarget::new(&urls, connections)).await
        }
        System::Nats => {
            run("nats", nats::NatsTarget::ASKED, load, nats::NatsTarget::open(&urls, connections).await?)
                .await
        }
        System::Valkey => {
            run("valkey", valkey::ValkeyTarget::ASKED, load, valkey::ValkeyTarget::new(&urls, connections))
                .await
        }
        System::Postgres => {
            run(
                "postgres",
                postgres::PostgresTarget::ASKED,
                load,
                postgres::PostgresTarget::open(&urls, connections).await?,
            )
            .await
        }
        System::Garage => {
            run("garage", garage::GarageTarget::ASKED, load, garage::GarageTarget::new(&urls)).await
        }
        System::Fjall => {
            run("fjall", fjall::FjallTarget::ASKED, load, fjall::FjallTarget::open(Path::new(&urls[0]))?)
                .await
        }
    }
}

/// Runs the workloads that `target` supports, and reports those that are skipped.
async fn run(
    name: &str,
    asked: &[Workload],
    mut load: LoadArgs,
    target: impl Target,
) -> Result<(), BenchError> {
    load.workloads.retain(|workload| {
        let can = asked.contains(workload);
        if !can {
            eprintln!("skipping {} for {name}, which has no equivalent operation", workload.name());
        }
        can
    });
    skein_bench::run_load(&load, &target, name, ".".as_ref()).await?;
    Ok(())
}

fn summarise(args: SummaryArgs) -> Result<(), Box<dyn Error>> {
    let summary = summary::Summary::read(&args.dir, &args.systems, args.facts.into_iter().collect())?;
    if let Some(path) = &args.json {
        std::fs::write(path, serde_json::to_vec_pretty(&summary)?).map_err(|source| BenchError::File {
            action: "write",
            path: path.clone(),
            source,
        })?;
    }
    std::io::stdout().write_all(summary.markdown().as_bytes())?;
    Ok(())
}
