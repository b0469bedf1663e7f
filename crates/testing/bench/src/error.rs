//! Errors that prevent a result. A failed request is not among them: it is counted.

use std::io;
use std::path::PathBuf;

/// The reason why a benchmark could not run, or its results could not be saved. Rows written so far
/// remain.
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
        /// What is wrong with it.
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
    /// The server did not describe its cell. Nothing was measured.
    #[error("cannot find the peers of the cell; use --direct to send requests only to the servers at --url")]
    Cell(#[source] Box<skein_client::Error>),
    /// The rows for a reading workload could not be written. Some of them may exist.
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
    /// A thread or socket of the load generator could not be started. Nothing was measured.
    #[error("cannot start {what}")]
    Start {
        /// What could not be started.
        what: &'static str,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// A thread of the load generator ended early. Its results are missing, so the run is void.
    #[error("a load thread ended early, so its results are missing")]
    LostThread,
    /// A file could not be written or synced: the one being measured, or the one for the results.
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
    /// The results could not be converted to JSON. They were printed nevertheless.
    #[error("cannot convert the results to JSON")]
    Json(#[from] serde_json::Error),
}
