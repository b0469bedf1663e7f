//! End-to-end tests that call the load generator in the same way as the binary.

use clap::Parser;
use skein_bench::limits::hello::HelloServer;
use skein_bench::{BenchArgs, BenchError};
use std::assert_matches;

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    bench: BenchArgs,
}

fn args(args: &[&str]) -> BenchArgs {
    Cli::parse_from(std::iter::once(&"bench").chain(args)).bench
}

#[tokio::test]
async fn the_limits_of_the_machine_need_no_server_and_end_up_in_the_json() {
    let dir = tempfile::tempdir().unwrap();
    let json = dir.path().join("out.json");
    let mut args = args(&["--workload", "fsync,loopback,hello", "--ops", "20", "--warmup", "0s"]);
    args.load.clients = vec![1, 2];
    args.load.json = Some(json.clone());
    args.dir = dir.path().to_owned();
    skein_bench::run(args).await.unwrap();

    let results: serde_json::Value = serde_json::from_slice(&std::fs::read(&json).unwrap()).unwrap();
    let runs: Vec<_> = results["runs"]
        .as_array()
        .unwrap()
        .iter()
        .map(|run| {
            (
                run["workload"].as_str().unwrap(),
                run["clients"].as_u64().unwrap(),
                run["ops"].as_u64().unwrap(),
            )
        })
        .collect();
    assert_eq!(
        runs,
        [("fsync", 1, 20), ("loopback", 1, 20), ("loopback", 2, 20), ("hello", 1, 20), ("hello", 2, 20)]
    );
    assert!(results["machine"]["cores"].as_u64().unwrap() >= 1);
    assert!(results["runs"][0]["latency_us"]["p99.9"].as_f64().unwrap() > 0.0);
    let left: Vec<_> =
        std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left, ["out.json"], "the file that was synced is gone");
}

#[tokio::test]
async fn percentages_of_the_rate_reached_are_runs_of_their_own_on_schedule() {
    let dir = tempfile::tempdir().unwrap();
    let json = dir.path().join("out.json");
    let server = HelloServer::start("\"abc\"".into()).unwrap();
    let mut args =
        args(&["--direct", "--workload", "get", "--value-bytes", "5", "--ops", "50", "--warmup", "0s"]);
    args.urls = vec![format!("http://{}", server.address())];
    (args.load.clients, args.load.load_percent) = (vec![2], vec![50, 100]);
    args.load.json = Some(json.clone());
    skein_bench::run(args).await.unwrap();

    let results: serde_json::Value = serde_json::from_slice(&std::fs::read(&json).unwrap()).unwrap();
    let runs = results["runs"].as_array().unwrap();
    let percents: Vec<_> = runs.iter().map(|run| run["load_percent"].as_u64()).collect();
    assert_eq!(percents, [None, Some(50), Some(100)]);
    let reached = runs[0]["ops_per_second"].as_f64().unwrap();
    assert_eq!(runs[1]["rate"].as_f64().unwrap(), (reached * 0.5).ceil());
}

#[tokio::test]
async fn without_a_server_the_run_ends_with_its_address() {
    // No process listens on port 1 by default.
    let address = "127.0.0.1:1";
    let mut args = args(&["--workload", "put", "--ops", "20"]);
    args.urls = vec![format!("http://{address}")];
    let error = skein_bench::run(args).await.unwrap_err();
    assert_matches!(&error, BenchError::Connect { address: named, .. } if named == address, "{error}");
}

#[tokio::test]
async fn a_result_file_that_cannot_be_written_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let mut args = args(&["--workload", "loopback", "--ops", "2", "--warmup", "0s", "--clients", "1"]);
    args.load.json = Some(dir.path().join("no/such/dir.json"));
    let error = skein_bench::run(args).await.unwrap_err().to_string();
    assert!(error.contains("no/such/dir.json"), "{error}");
}

#[tokio::test]
async fn a_run_in_which_every_request_fails_is_an_error() {
    let server = HelloServer::start("\"abc\"".into()).unwrap();
    let mut args = args(&["--direct", "--workload", "get", "--ops", "5", "--warmup", "0s"]);
    args.urls = vec![format!("http://{}", server.address())];
    assert_matches!(skein_bench::run(args).await, Err(BenchError::AllFailed));
}
