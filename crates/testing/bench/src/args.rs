//! The options of `skein-tools bench`. [`LoadArgs`] has those that the comparison benchmarks share.

use crate::drive::Length;
use crate::error::BenchError;
use crate::http::Protocol;
use crate::workload::{Values, Workload};
use std::path::PathBuf;
use std::time::Duration;

/// Options of `skein-tools bench`.
///
/// Example: `skein-tools bench --workload put,get --clients 1,64 --prefill --json bench.json`
#[derive(Clone, Debug, clap::Args)]
pub struct BenchArgs {
    /// URL of a peer, or several, separated by commas. In a cell of several peers, requests go
    /// through the Rust client, which finds the leader of each row. With a single server,
    /// requests are sent directly
    #[arg(long = "url", env = "SKEIN_URL", default_value = "http://127.0.0.1:7070", value_delimiter = ',')]
    pub urls: Vec<String>,

    /// Send requests only to the servers at --url, without routing to leaders. The clients are
    /// distributed evenly over these servers
    #[arg(long)]
    pub direct: bool,

    /// With --direct: the protocol
    #[arg(long, value_enum, default_value_t = Protocol::Http1, requires = "direct")]
    pub protocol: Protocol,

    /// With a multiplexed --protocol: number of connections per server that the clients of a thread
    /// share
    #[arg(long, default_value_t = 4, requires = "protocol", value_parser = clap::value_parser!(u64).range(1..=256))]
    pub connections: u64,

    /// Table to write and read: an ID, or a name from the schema. Its rows are overwritten
    #[arg(long, default_value = "0xBE7C")]
    pub table: String,

    /// Directory for the temporary file of the `fsync` workload
    #[arg(long, default_value = ".")]
    pub dir: PathBuf,

    #[command(flatten)]
    #[allow(missing_docs, reason = "clap would print a comment here as the command's description")]
    pub load: LoadArgs,
}

/// The workload, the number of clients, the length of a run, and the output.
#[derive(Clone, Debug, clap::Args)]
pub struct LoadArgs {
    /// Workloads to run, one after the other
    #[arg(long = "workload", value_enum, value_delimiter = ',', default_values_t = [Workload::Put, Workload::Get])]
    pub workloads: Vec<Workload>,

    /// Numbers of concurrent clients, each with one request at a time. Several numbers mean several
    /// runs, one after the other
    #[arg(long, value_delimiter = ',', default_values_t = [64], value_parser = clap::value_parser!(u64).range(1..=4096))]
    pub clients: Vec<u64>,

    /// Size of each value in bytes: a JSON string, including its quotes
    #[arg(long, default_value_t = 100)]
    pub value_bytes: usize,

    /// Number of rows over which the operations are spread
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=99_999_999_999))]
    pub keys: u64,

    /// Length of a measurement, after the warm-up
    #[arg(long, default_value = "10s", value_parser = skein_model::duration::parse, conflicts_with = "ops")]
    pub duration: Duration,

    /// Number of operations to measure, instead of a duration
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub ops: Option<u64>,

    /// Duration of the warm-up, during which requests are sent but not measured
    #[arg(long, default_value = "2s", value_parser = skein_model::duration::parse)]
    pub warmup: Duration,

    /// Send this many requests per second, on a fixed schedule. Latency then counts from the
    /// scheduled time. By default, each client sends its next request as soon as it has a response
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub rate: Option<u64>,

    /// After each run, repeat it at these percentages of the rate that it reached, on a fixed
    /// schedule. This shows latencies at a load that the server can sustain. Does not apply to
    /// scans or machine baselines
    #[arg(long, value_delimiter = ',', conflicts_with = "rate", value_parser = clap::value_parser!(u64).range(1..=100))]
    pub load_percent: Vec<u64>,

    /// Time after which a request is abandoned and counted as failed
    #[arg(long, default_value = "30s", value_parser = skein_model::duration::parse)]
    pub timeout: Duration,

    /// Seed of all random numbers; the same seed produces the same requests
    #[arg(long, default_value_t = 1)]
    pub seed: u64,

    /// Number of threads that send requests
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=64))]
    pub threads: u64,

    /// Write all rows first, so that there is something to read
    #[arg(long)]
    pub prefill: bool,

    /// Also write the results to this file, as JSON
    #[arg(long)]
    pub json: Option<PathBuf>,
}

impl LoadArgs {
    /// Rejects contradictory options, with an error that suggests a fix.
    pub fn check(&self) -> Result<(), BenchError> {
        let wrong = |text: String| Err(BenchError::Options(text));
        if self.value_bytes < Values::BYTES_MIN {
            return wrong(format!(
                "--value-bytes {} is too small for a JSON string with its quotes; use at least {}",
                self.value_bytes,
                Values::BYTES_MIN
            ));
        }
        if self.value_bytes > skein_model::limits::VALUE_BYTES_MAX {
            return wrong(format!(
                "--value-bytes {} exceeds the maximum value size; use at most {}",
                self.value_bytes,
                skein_model::limits::VALUE_BYTES_MAX
            ));
        }
        if self.workloads.contains(&Workload::Batch2) && self.keys < 2 {
            return wrong("workload batch2 writes two different rows; use --keys 2 or more".to_owned());
        }
        if self.rate.is_some() && self.workloads.contains(&Workload::Fsync) {
            return wrong("workload fsync does not support --rate; remove it".to_owned());
        }
        Ok(())
    }

    /// Whether all workloads are machine baselines, which need no database.
    pub(crate) fn only_limits(&self) -> bool {
        self.workloads.iter().all(|workload| workload.is_limit())
    }

    /// The length of a measurement.
    pub fn length(&self) -> Length {
        self.ops.map_or(Length::For(self.duration), Length::Ops)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Debug, Parser)]
    struct Cli {
        #[command(flatten)]
        bench: BenchArgs,
    }

    fn parse(args: &[&str]) -> Result<BenchArgs, clap::Error> {
        Cli::try_parse_from(std::iter::once(&"bench").chain(args)).map(|cli| cli.bench)
    }

    #[test]
    fn without_options_it_puts_and_gets_with_64_clients() {
        let args = parse(&[]).unwrap();
        assert_eq!(args.load.workloads, [Workload::Put, Workload::Get]);
        assert_eq!(args.load.clients, [64]);
        assert_eq!(args.load.length(), Length::For(Duration::from_secs(10)));
        args.load.check().unwrap();
    }

    #[test]
    fn workloads_and_clients_are_lists_in_either_spelling() {
        let args =
            parse(&["--workload", "put,scan", "--workload", "hot", "--clients", "1,16", "--clients", "128"])
                .unwrap();
        assert_eq!(args.load.workloads, [Workload::Put, Workload::Scan, Workload::Hot]);
        assert_eq!(args.load.clients, [1, 16, 128]);
    }

    #[test]
    fn operations_and_a_duration_exclude_each_other() {
        assert_eq!(parse(&["--ops", "500"]).unwrap().load.length(), Length::Ops(500));
        assert!(parse(&["--ops", "500", "--duration", "1s"]).is_err());
    }

    #[test]
    fn a_rate_and_percentages_of_the_rate_reached_exclude_each_other() {
        assert_eq!(parse(&["--load-percent", "50,80"]).unwrap().load.load_percent, [50, 80]);
        assert!(parse(&["--load-percent", "50", "--rate", "100"]).is_err());
        assert!(parse(&["--load-percent", "101"]).is_err());
    }

    #[test]
    fn connections_are_shared_only_where_the_servers_are_asked_directly() {
        let args = parse(&["--direct", "--protocol", "http2", "--connections", "2"]).unwrap();
        assert_eq!((args.protocol, args.connections), (Protocol::Http2, 2));
        assert!(parse(&["--protocol", "shared"]).is_err());
        assert!(parse(&["--direct", "--connections", "2"]).is_err());
        assert_eq!(parse(&["--direct"]).unwrap().protocol, Protocol::Http1);
    }

    #[test]
    fn client_counts_outside_1_to_4096_are_refused() {
        assert!(parse(&["--clients", "0"]).is_err());
        assert!(parse(&["--clients", "64,4097"]).is_err());
    }

    #[test]
    fn contradictions_are_refused_with_advice() {
        for (args, advice) in [
            (&["--value-bytes", "1"][..], "at least 2"),
            (&["--value-bytes", "99999999"], "at most"),
            (&["--workload", "batch2", "--keys", "1"], "--keys 2"),
            (&["--workload", "fsync", "--rate", "10"], "does not support --rate"),
        ] {
            let error = parse(args).unwrap().load.check().unwrap_err().to_string();
            assert!(error.contains(advice), "{error}");
        }
    }
}
