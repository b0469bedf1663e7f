//! Fatal benchmark errors. Failed requests are counted in the results instead.

use std::io;
use std::path::PathBuf;

/// The reason why a benchmark could not run or its results could not be saved. Any rows already
/// written remain in the table.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BenchError {
    /// The options contradict each other. No request was sent.
    #[error("{0}")]
    Options(String),
    /// The URL is not usable. No request was sent.
    #[error("the URL {url} is invalid: {reason}")]
    Url {
        /// The URL as given.
        url: String,
        /// Why the URL is invalid.
        reason: String,
    },
    /// The connection to the target failed. Nothing was measured.
    #[error("cannot connect to {address}")]
    Connect {
        /// Host and port.
        address: String,
        /// The network error.
        #[source]
        source: io::Error,
    },
    /// The cell topology could not be fetched. Nothing was measured.
    #[error("cannot find the peers of the cell; use --direct to send requests only to the servers at --url")]
    Cell(#[source] Box<skein_client::Error>),
    /// Populating the table for a read workload failed. Some rows may have been written.
    #[error(
        "cannot write the {keys} rows of the table: {failed} requests failed, the first one with: {first}"
    )]
    Prefill {
        /// Number of rows to write.
        keys: u64,
        /// Number of failed requests.
        failed: u64,
        /// The first failure.
        first: String,
    },
    /// The load generator could not start a thread or open a socket. Nothing was measured.
    #[error("cannot start {what}")]
    Start {
        /// What could not be started.
        what: &'static str,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// No request of any run succeeded.
    #[error(
        "every request failed; check --table, that --value-bytes matches the stored values, and SKEIN_TOKEN"
    )]
    AllFailed,
    /// A load generator thread exited early. Its results are missing, so the run is invalid.
    #[error("a load thread ended early, so its results are missing")]
    LostThread,
    /// The benchmark's scratch file or the results file could not be written or synced.
    #[error("cannot {action} {path}")]
    File {
        /// The failed action, as a verb phrase.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The results were printed, but could not be serialised as JSON.
    #[error("cannot convert the results to JSON")]
    Json(#[from] serde_json::Error),
}
