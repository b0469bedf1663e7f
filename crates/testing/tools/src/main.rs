//! The `skein-tools` binary: the load generator, and the gossip simulator's web page. A server
//! needs neither, so they are not part of `skein`.
#![forbid(unsafe_code)]

mod gossip_lab;

use clap::{Args, Parser};
use skein_allocator as _;
use skein_cli::error::{CliError, Exit};
use std::process::ExitCode;

/// Tools for measuring and studying Skein
#[derive(Debug, Parser)]
#[command(name = "skein-tools", version, propagate_version = true)]
enum Command {
    /// Measure the throughput and latency of a running server, and the limits of this machine
    #[command(
        after_help = "Examples:\n  skein-tools bench --workload put --clients 1,64 --duration 10s\n  skein-tools bench --direct --url http://db1:7070,http://db2:7070"
    )]
    Bench(Box<skein_bench::BenchArgs>),
    /// Simulate the gossip between peers on a web page, step by step
    #[command(after_help = GOSSIP_LAB_HELP)]
    GossipLab(GossipLabArgs),
}

const GOSSIP_LAB_HELP: &str = "\
Examples:
  skein-tools gossip-lab                           then open http://127.0.0.1:7080/
  skein-tools gossip-lab --addr 127.0.0.1:0        use any free port

The page simulates the gossip of up to 1000 peers, with the same code that a server runs. You can
add, kill, restart and slow down peers, broadcast, and step forwards or backwards. The page's address
contains the seed and all actions, so you can share a simulation as a link. The page stores nothing
and loads nothing from other sites.";

/// Arguments of `skein-tools gossip-lab`.
#[derive(Debug, Args)]
struct GossipLabArgs {
    /// Address of the web page; port 0 picks a free port
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7080", env = "SKEIN_GOSSIP_LAB_ADDR")]
    addr: std::net::SocketAddr,
}

fn main() -> ExitCode {
    let command = Command::parse();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| CliError::new(Exit::Failed, "cannot start").because_of(&error));
    let outcome = runtime.and_then(|runtime| {
        let outcome = match command {
            Command::Bench(args) => runtime
                .block_on(skein_bench::run(*args))
                .map(|()| Exit::Done)
                .map_err(|error| CliError::new(Exit::Failed, "the benchmark failed").because_of(&error)),
            Command::GossipLab(args) => runtime.block_on(gossip_lab::run(args)),
        };
        // Do not wait for a simulation that is still running: its result is no longer needed.
        runtime.shutdown_background();
        outcome
    });
    outcome.map(ExitCode::from).unwrap_or_else(|error| {
        skein_cli::output::err(error.render().trim_end());
        error.exit().into()
    })
}
