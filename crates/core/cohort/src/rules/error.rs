//! The error type for all row requests.

use serde::{Deserialize, Serialize};
use skein_model::{FutureTime, TableId, TxClock, TxId};
use skein_raft::MachineError;
use skein_raft::ReplicaAddr;
use skein_raft::{Failure, GroupError};
use skein_storage::drives::DrivesError;
use skein_storage::engine::EngineError;
use skein_storage::log::LogError;
use skein_storage::rows::RowsError;
use std::time::Duration;

/// The reason that a row request failed. Each variant describes what state the request left behind.
///
/// The error is propagated unchanged from the cohort, through other peers, to the client. Unless
/// stated otherwise, the request wrote nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RequestError {
    /// The request timed out before it could change anything.
    #[error("no quorum responded within {waited:?}")]
    TimedOut {
        /// How long the request waited.
        waited: Duration,
    },
    /// The transaction was proposed, but its outcome is unknown and it may still commit. Query its
    /// status to find out.
    #[error("the outcome of transaction {id} is unknown: {why}")]
    Unknown {
        /// The transaction's ID.
        id: TxId,
        /// The reason that the request stopped waiting.
        why: String,
    },
    /// The requested timestamp is before the table's retained history.
    #[error("history before {oldest} is no longer kept")]
    Gone {
        /// The oldest readable timestamp.
        oldest: TxClock,
    },
    /// The requested timestamp is too far in the future.
    #[error(transparent)]
    FutureTime(#[from] FutureTime),
    /// The disk has no space for writes. Reads still work.
    #[error("the disk is full: {detail}")]
    Full {
        /// The space needed and the space available.
        detail: String,
    },
    /// The peer is overloaded.
    #[error("the server is overloaded: {detail}")]
    Overloaded {
        /// The limit that was reached.
        detail: String,
        /// How long to wait before retrying.
        retry_after: Duration,
    },
    /// The request timed out while queued or while waiting for row locks.
    #[error(
        "the request waited {waited:.1?} for {}",
        if *locked { "rows locked by other transactions" } else { "its turn in the queue" }
    )]
    Waited {
        /// The time spent waiting.
        waited: Duration,
        /// Whether the request waited for locked rows.
        locked: bool,
    },
    /// Undecided transactions kept the rows locked until the lock wait timed out.
    #[error("rows needed by this transaction are locked by other transactions that are still undecided")]
    RowsLocked,
    /// The ID belongs to a transaction with different operations. This request wrote nothing.
    #[error("transaction ID {id} was already used with different operations")]
    IdReused {
        /// The transaction's ID.
        id: TxId,
    },
    /// Stored data failed an integrity check. The replica no longer serves requests.
    #[error("stored data is damaged: {detail}")]
    Damaged {
        /// The file or keyspace, and the problem.
        detail: String,
    },
    /// The disk failed, and the result of its last writes is unknown. The replica writes nothing
    /// until the server is restarted.
    #[error("the disk failed: {detail}")]
    DiskFailed {
        /// The failed operation.
        detail: String,
    },
    /// The replica has stopped, because it has data that a later release wrote.
    #[error("unsupported format: {detail}")]
    UnsupportedFormat {
        /// The data, and the release that is needed.
        detail: String,
    },
    /// This replica is not the cohort's leader, or no longer exists. Retry the request on the
    /// leader.
    #[error(
        "this replica is not the cohort's leader{}",
        leader.map(|l| format!("; the leader is {}", l.host)).unwrap_or_default()
    )]
    NotLeader {
        /// The leader, as far as this replica knows.
        leader: Option<ReplicaAddr>,
    },
    /// The rows or the transaction belong to another cohort, or are being moved to one.
    #[error("the rows are moving to another cohort")]
    Moved {
        /// Set, with the reason, if an earlier attempt at the same request may have taken effect.
        ambiguous: Option<String>,
    },
    /// The requested membership change is invalid or not currently possible.
    #[error("{detail}")]
    Members {
        /// The reason.
        detail: String,
    },
    /// Undecided multi-cohort transactions prevent the request. Nothing was done.
    #[error("{held} multi-cohort transactions are still undecided")]
    TransactionsPending {
        /// The number of blocking transactions.
        held: usize,
    },
    /// The request is inconsistent with the cohort's current imports and exports. Nothing was done.
    #[error("the request does not match the cohort's current imports and exports")]
    StaleHandoff,
    /// The cohort or the whole server is shutting down.
    #[error("the server is shutting down")]
    Closing,
    /// No peer that could serve the request was reachable.
    #[error("{detail}")]
    Unreachable {
        /// The peer, and the reason.
        detail: String,
    },
    /// The cell has no atlas, so no cohort serves any row.
    #[error("this cell has no atlas, so it cannot serve rows")]
    NoAtlas,
    /// This peer has not been admitted to the cell, so it has no atlas or table definitions.
    #[error("this peer is not part of the cell: {why}")]
    NotAdmitted {
        /// The reason that the other peers gave.
        why: String,
    },
    /// A catalog read or update failed, or its outcome is unknown. The message states which.
    #[error("{detail}")]
    Catalog {
        /// The reason.
        detail: String,
    },
    /// The peer that checked the user's permissions has an older access list or older table names
    /// than the leader.
    #[error("permissions or table names have changed, and this peer has not received the change yet")]
    StaleAccess,
    /// The table has been dropped, and has not yet been restored or purged.
    #[error("table {table} has been dropped")]
    TableDropped {
        /// The table.
        table: TableId,
    },
    /// The table is an in-memory table, and the request needs more than the current value of a
    /// single row.
    #[error(
        "table {table} is kept in memory only, so it does not support scans, history, watches or \
         batches"
    )]
    MemoryTable {
        /// The table.
        table: TableId,
    },
    /// A row exceeds its table's entire memory limit.
    #[error("the row is {bytes} bytes, but its table's memory limit is {max}")]
    LargerThanTable {
        /// The size of the row in memory, in bytes.
        bytes: u64,
        /// The limit, in bytes.
        max: u64,
    },
    /// The write must be rechecked against a newer version of the cell's replication group
    /// configuration.
    #[error("the table's replication group is changing")]
    Fenced,
    /// The row must be written through another cell in the table's replication group.
    #[error("writes to this row must be sent to cell {writer} of group {group}")]
    WrittenElsewhere {
        /// The replication group name.
        group: String,
        /// The name of the cell that accepts the write.
        writer: String,
    },
    /// The request is not supported for a table in a replication group.
    #[error("{detail}")]
    InGroup {
        /// The reason, and how to resolve it.
        detail: String,
    },
    /// A key, a value or the whole transaction does not fit into a log entry.
    #[error("{detail}")]
    TooLarge {
        /// The size and the limit.
        detail: String,
    },
    /// The transaction adds index keys to unique indexes, and must reserve them first.
    #[error(
        "timed out while checking unique indexes: an index is still being built, concurrent writes use the \
         same values, or the batch is large"
    )]
    Unreserved {
        /// The index keys.
        index_keys: Vec<skein_model::index::Unreserved>,
    },
    /// This cell has not yet received the rows from the other cells of a replication group.
    #[error("{detail}")]
    Filling {
        /// What the cell is waiting for, and how to resolve the problem.
        detail: String,
    },
    /// The request needs a later cell version. Nothing was done.
    #[error("{feature} cannot be used until all peers are upgraded and `skein upgrade finalize` has run")]
    NotFinalized {
        /// The feature, as a noun.
        feature: String,
    },
}

/// The retry delay that an overloaded peer sends to clients.
const RETRY_AFTER: Duration = Duration::from_secs(1);

impl RequestError {
    /// Creates the error for an overloaded peer.
    pub fn overloaded(detail: String) -> RequestError {
        RequestError::Overloaded { detail, retry_after: RETRY_AFTER }
    }

    /// Rewrites the error to use the transaction ID that the client knows.
    pub fn about(self, tx: &TxId) -> RequestError {
        match self {
            RequestError::Unknown { why, .. } => RequestError::Unknown { id: tx.clone(), why },
            RequestError::IdReused { .. } => RequestError::IdReused { id: tx.clone() },
            other => other,
        }
    }

    /// Creates the error for a full transaction queue.
    pub(crate) fn too_many(waiting: usize) -> RequestError {
        RequestError::overloaded(format!("{waiting} transactions are already waiting"))
    }

    /// Whether the replica cannot continue after this error.
    pub fn is_fatal(&self) -> bool {
        matches!(
            self,
            RequestError::Damaged { .. }
                | RequestError::DiskFailed { .. }
                | RequestError::UnsupportedFormat { .. }
        )
    }

    /// Whether other transactions kept the rows locked.
    pub fn is_locked(&self) -> bool {
        matches!(self, RequestError::RowsLocked | RequestError::Waited { locked: true, .. })
    }
}

impl From<LogError> for RequestError {
    fn from(error: LogError) -> RequestError {
        let detail = error.to_string();
        match error {
            LogError::Full { .. } => RequestError::Full { detail },
            LogError::Stalled { .. } => RequestError::overloaded(detail),
            LogError::Closed => RequestError::Closing,
            LogError::NewerFormat { .. } => RequestError::UnsupportedFormat { detail },
            LogError::Corrupt { .. } | LogError::Missing { .. } => RequestError::Damaged { detail },
            _ => RequestError::DiskFailed { detail: with_cause(detail, &error) },
        }
    }
}

impl From<Failure> for RequestError {
    fn from(failure: Failure) -> RequestError {
        match failure {
            Failure::Damaged(detail) | Failure::Forgot(detail) | Failure::Diverged(detail) => {
                RequestError::Damaged { detail }
            }
            Failure::DiskFailed(detail) => RequestError::DiskFailed { detail },
            Failure::UnsupportedFormat(detail) => RequestError::UnsupportedFormat { detail },
            Failure::Closed => RequestError::Closing,
        }
    }
}

impl From<GroupError> for RequestError {
    fn from(error: GroupError) -> RequestError {
        match error {
            GroupError::Stopped(failure) => failure.into(),
            other => RequestError::Damaged { detail: other.to_string() },
        }
    }
}

impl From<DrivesError> for RequestError {
    fn from(error: DrivesError) -> RequestError {
        let detail = with_cause(error.to_string(), &error);
        match error {
            error if error.is_full() => RequestError::Full { detail },
            DrivesError::Engine(EngineError::UnsupportedFormat { .. }) => {
                RequestError::UnsupportedFormat { detail }
            }
            DrivesError::Engine(EngineError::Io { .. }) | DrivesError::Io { .. } => {
                RequestError::DiskFailed { detail }
            }
            _ => RequestError::Damaged { detail },
        }
    }
}

impl From<MachineError> for RequestError {
    fn from(error: MachineError) -> RequestError {
        match error {
            MachineError::Full(detail) => RequestError::Full { detail },
            MachineError::Damaged(detail) | MachineError::Refused(detail) => RequestError::Damaged { detail },
            MachineError::Failed(detail) => RequestError::DiskFailed { detail },
            MachineError::UnsupportedFormat(detail) => RequestError::UnsupportedFormat { detail },
            MachineError::Closing => RequestError::Closing,
        }
    }
}

impl From<RowsError> for RequestError {
    fn from(error: RowsError) -> RequestError {
        let detail = error.to_string();
        match error {
            RowsError::Gone { oldest, .. } => RequestError::Gone { oldest },
            RowsError::Dropped { table } => RequestError::TableDropped { table },
            RowsError::RangePending { .. } => RequestError::overloaded(detail),
            RowsError::Engine(engine) if engine.is_full() => RequestError::Full { detail },
            RowsError::Engine(EngineError::UnsupportedFormat { .. }) => {
                RequestError::UnsupportedFormat { detail }
            }
            RowsError::Engine(engine @ EngineError::Io { .. }) => {
                RequestError::DiskFailed { detail: with_cause(detail, &engine) }
            }
            _ => RequestError::Damaged { detail },
        }
    }
}

/// Formats an error together with its chain of causes.
fn with_cause(mut text: String, error: &dyn std::error::Error) -> String {
    let mut cause = error.source();
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    text
}
