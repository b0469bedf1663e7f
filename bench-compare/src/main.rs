//! Skein and other databases side by side: one load generator, one histogram, each system's own
//! protocol and client.
//!
//! `skein-bench-compare ask SYSTEM …` and `… skein …` each ask one of them and write JSON; `…
//! summary …` reads what rounds of all have left and prints ratios. The script `run` beside this
//! package does all of it.
#![forbid(unsafe_code)]

mod etcd;
mod fjall;
mod garage;
mod nats;
mod postgres;
mod summary;
mod valkey;

use clap::{Parser, Subcommand, ValueEnum};
use skein_bench::{BenchArgs, BenchError, LoadArgs, Target, Workload};
use std::error::Error;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

#[derive(Parser)]
#[command(version, about = "Skein and other databases side by side")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Asks another system, each through its own client.
    Ask(AskArgs),
    /// Asks Skein over HTTP, as `skein-tools bench` does.
    Skein(BenchArgs),
    /// Reads the rounds of all and prints tables with their ratios.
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
    /// Which.
    #[arg(value_enum)]
    system: System,

    /// Where its servers listen for clients, separated by commas; of fjall, which has none, the
    /// directory.
    #[arg(long = "url", required = true, value_delimiter = ',')]
    urls: Vec<String>,

    /// Connections to each server that the clients of a thread share, of etcd, NATS and Valkey.
    /// Their connections carry many requests at once, so fewer than clients cost both sides less.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=256))]
    connections: u64,

    #[command(flatten)]
    load: LoadArgs,
}

#[derive(clap::Args)]
struct SummaryArgs {
    /// Directory with `skein-N.json` and `SYSTEM-N.json` for N = 1, 2, …, and `fjall-N.json` and
    /// `limits-N.json` where measured.
    dir: PathBuf,

    /// The systems that Skein is held against, separated by commas.
    #[arg(long = "systems", value_delimiter = ',')]
    systems: Vec<String>,

    /// A fact to be recorded with the numbers, as NAME=VALUE; any number of them.
    #[arg(long = "fact", value_parser = parse_fact)]
    facts: Vec<(String, String)>,

    /// Also write the table's numbers to this file, as JSON.
    #[arg(long)]
    json: Option<PathBuf>,
}

fn parse_fact(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("it should look like NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

fn main() -> ExitCode {
    let done = match Cli::parse().command {
        Command::Ask(args) => on_runtime(ask(args)),
        Command::Skein(args) => on_runtime(skein_bench::run(args)),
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

fn on_runtime(work: impl Future<Output = Result<(), BenchError>>) -> Result<(), Box<dyn Error>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(runtime.block_on(work)?)
}

async fn ask(args: AskArgs) -> Result<(), BenchError> {
    let AskArgs { system, urls, connections, load } = args;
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
                postgres::PostgresTarget::open(&urls).await?,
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

/// Asks `target` for what it can be asked; the others of the workloads are left out, and that is
/// said.
async fn run(
    name: &str,
    asked: &[Workload],
    mut load: LoadArgs,
    target: impl Target,
) -> Result<(), BenchError> {
    load.workloads.retain(|workload| {
        let can = asked.contains(workload);
        if !can {
            eprintln!("{name} is not asked for {}: it has nothing like it", workload.name());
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
