//! One invocation of the load generator: runs each workload with each number of clients, in order.

use crate::args::{BenchArgs, LoadArgs};
use crate::cell::CellTarget;
use crate::drive::{Plan, Target, drive, prefill};
use crate::error::BenchError;
use crate::http::{HttpTarget, Protocol};
use crate::limits::echo::EchoServer;
use crate::limits::fsync;
use crate::limits::hello::HelloServer;
use crate::report::{Report, Results};
use crate::tally::Tally;
use crate::workload::{Values, Workload};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use std::io::Write;
use std::path::Path;

/// Runs the workloads in `args` against a Skein server or cell. Prints a table row after each run.
/// With `--json`, also writes a file at the end.
///
/// Failed requests are counted in the results, and cause an error only if no request succeeded.
/// After any other error, the rows already printed remain valid, but no JSON is written.
pub fn run(args: BenchArgs) -> LocalBoxFuture<'static, Result<(), BenchError>> {
    Box::pin(run_all(args))
}

async fn run_all(args: BenchArgs) -> Result<(), BenchError> {
    args.load.check()?;
    if args.protocol == Protocol::Http2 && args.urls.iter().any(|url| url.starts_with("https://")) {
        return Err(BenchError::Options("--protocol http2 does not support TLS; use http://".to_owned()));
    }
    // Resolve the URLs even if only hardware baselines are measured, so that an invalid URL is
    // reported.
    let mut servers = HttpTarget::resolve(&args.urls, &args.table).await?;
    if !args.load.only_limits() {
        // Check reachability first in order to fail fast, because the Rust client would keep
        // retrying for a while.
        servers.reach().await?;
        // With `--direct`, the number of cohorts matters only for filling the table.
        if !args.direct || args.load.prefill {
            let mut cell = CellTarget::new(&args.urls, &args.table);
            let (peers, cohorts) = cell.look().await?;
            if 1 < peers && !args.direct {
                return check_measured(&run_load(&args.load, &cell, "cell", &args.dir).await?);
            }
            servers = servers.of_cohorts(cohorts);
        }
    }
    let servers = servers.with_protocol(args.protocol, args.connections);
    check_measured(&run_load(&args.load, &servers, "skein", &args.dir).await?)
}

fn check_measured(reports: &[Report]) -> Result<(), BenchError> {
    match reports.iter().all(|report| report.ops == 0 && !report.errors.is_empty()) {
        true => Err(BenchError::AllFailed),
        false => Ok(()),
    }
}

/// Runs `load` against `target`, labelled `system` in the output. The `fsync` workload creates its
/// file in `dir`. Prints results and writes JSON as [`run`] does, and returns the reports.
pub async fn run_load<T: Target>(
    load: &LoadArgs,
    target: &T,
    system: &str,
    dir: &Path,
) -> Result<Vec<Report>, BenchError> {
    load.check()?;
    if !load.only_limits() {
        // Report an unreachable server before printing the table header.
        target.connect(0).await?;
    }
    if load.prefill {
        prefill(target, load.keys, load.value_bytes, load.seed).await?;
    }
    print(&Report::table_head());
    let mut reports = Vec::new();
    for workload in &load.workloads {
        for clients in &load.clients {
            let mut plan = plan(load, *workload, *clients);
            if *workload == Workload::Fsync {
                if Some(clients) != load.clients.first() {
                    // There is one disk and one appender, so more clients would repeat the same
                    // measurement.
                    continue;
                }
                (plan.clients, plan.threads) = (1, 1);
            }
            let system = if workload.is_limit() { "limit" } else { system };
            let report = Report::new(system, &plan, &measure(&plan, target, dir).await?);
            print(&report.table_row());
            let reached = report.ops_per_second;
            reports.push(report);
            if workload.is_limit() || *workload == Workload::Scan || reached < 1.0 {
                continue;
            }
            for percent in &load.load_percent {
                plan.rate = Some((reached * *percent as f64 / 100.0).ceil() as u64);
                let mut report = Report::new(system, &plan, &measure(&plan, target, dir).await?);
                report.load_percent = Some(*percent);
                print(&report.table_row());
                reports.push(report);
            }
        }
    }
    let missing = reports.iter().any(|report| report.workload != "put" && report.errors.contains_key("404"));
    if missing && !load.prefill {
        print("404 means that the rows to read do not exist; run again with --prefill");
    }
    if let Some(path) = &load.json {
        let results = Results::new(load.warmup, load.length(), reports.clone());
        let mut json = serde_json::to_vec_pretty(&results)?;
        json.push(b'\n');
        std::fs::write(path, json).map_err(|source| BenchError::File {
            action: "write",
            path: path.clone(),
            source,
        })?;
    }
    Ok(reports)
}

fn plan(load: &LoadArgs, workload: Workload, clients: u64) -> Plan {
    Plan {
        workload,
        clients,
        threads: load.threads.min(clients),
        keys: load.keys,
        value_bytes: load.value_bytes,
        seed: load.seed,
        warmup: load.warmup,
        length: load.length(),
        rate: load.rate,
        timeout: load.timeout,
    }
}

async fn measure<T: Target>(plan: &Plan, target: &T, dir: &Path) -> Result<Tally, BenchError> {
    match plan.workload {
        Workload::Fsync => {
            let (plan, dir) = (plan.clone(), dir.to_owned());
            tokio::task::spawn_blocking(move || fsync::measure(&plan, &dir))
                .await
                .map_err(|_| BenchError::LostThread)?
        }
        Workload::Loopback => drive(plan, &EchoServer::start()?.target()).await,
        Workload::Hello => {
            let body = Bytes::copy_from_slice(Values::new(plan.value_bytes, plan.seed, 0).next_value());
            let server = HelloServer::start(body)?;
            drive(plan, &HttpTarget::at(server.address(), "localhost", "0xBE7C")).await
        }
        _ => drive(plan, target).await,
    }
}

/// Prints a line and flushes it.
fn print(line: &str) {
    let mut out = std::io::stdout().lock();
    // Ignore a closed pipe: the user may only want the JSON file.
    let _ = writeln!(out, "{line}").and_then(|()| out.flush());
}
