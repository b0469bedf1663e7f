//! Client errors, and whether a failed write may still have been applied.

use skein_model::{CellId, TxClock, TxId};
use std::time::Duration;

/// The main fields of the problem document returned for a rejected request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refused {
    /// The HTTP status.
    pub status: u16,
    /// The last part of the problem's type, such as `many-cohorts`. Empty if the response was not a
    /// problem document.
    pub kind: String,
    /// A human-readable description of what is wrong and what to do.
    pub detail: String,
    /// The ID of the request in the peer's log.
    pub request_id: String,
    /// For `written-elsewhere`, the name of the cell that accepts the write.
    pub writer: Option<String>,
}

impl Refused {
    /// A rejection that the client has determined without a request.
    pub(crate) fn local(status: u16, kind: &str, detail: String) -> Refused {
        Refused { status, kind: kind.to_owned(), detail, request_id: String::new(), writer: None }
    }
}

impl std::fmt::Display for Refused {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let space = if self.kind.is_empty() { "" } else { " " };
        write!(f, "{}{space}{}: {}", self.status, self.kind, self.detail)
    }
}

/// Whether a failed write may have been applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteCertainty {
    /// The write was not applied and never will be.
    NotDone,
    /// The write may have been applied, or may be applied later.
    Unknown,
}

/// The error type for client calls. [`Error::certainty`] reports whether a failed write may have
/// been applied.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting or an argument is invalid. Nothing was sent.
    #[error("{what}: {why}")]
    Invalid {
        /// The setting or argument.
        what: &'static str,
        /// What is wrong, and what would be valid.
        why: String,
    },
    /// No peer was reachable and able to serve the request before the deadline. Nothing was
    /// written.
    #[error("no peer served the request within {waited:.1?}, in {tried} attempts; last error: {last}")]
    Unavailable {
        /// The number of attempts.
        tried: u32,
        /// The total time spent on all attempts.
        waited: Duration,
        /// The error from the last attempt.
        last: String,
    },
    /// The outcome of a write is unknown: it may have been applied, or may be applied later. To
    /// determine the outcome, call [`crate::Client::tx_status`] or retry the write with the same
    /// ID. For an app call, only a retry with [`crate::CallOptions::id`] determines the outcome.
    #[error("the outcome of transaction {id}{} is unknown after {waited:?}; last error: {last}", place(.cell))]
    Unknown {
        /// For a [`crate::GroupClient`], the name of the only cell that can determine the outcome.
        cell: Option<String>,
        /// The transaction's ID.
        id: TxId,
        /// The total time spent on all attempts.
        waited: Duration,
        /// The error from the last attempt.
        last: String,
    },
    /// A row changed after the write's condition timestamp. Nothing was written; read the rows
    /// again.
    #[error("a row changed at {latest}, after the timestamp in the write's condition")]
    Stale {
        /// The latest version timestamp among the rows in the write.
        latest: TxClock,
    },
    /// A row being created already has a value. Nothing was written.
    #[error("{}", .0.detail)]
    Collision(Refused),
    /// The update cannot be applied to the row's value because of a bound violation, a missing
    /// field, a failed test or a type mismatch. Nothing was written.
    #[error("the change cannot be applied to the value: {0}")]
    ChangeRefused(Refused),
    /// The transaction was aborted, either because its status was queried while it was undecided or
    /// because its cohorts abandoned it. Nothing was written; retry with a new ID.
    #[error("transaction {id} was aborted")]
    Aborted {
        /// The transaction's ID.
        id: TxId,
    },
    /// The requested timestamp is outside the table's retention period, or the table name now
    /// refers to a different table.
    #[error("{}", .0.detail)]
    HistoryGone(Refused),
    /// The cell rejected the request for another reason, and would reject a retry. Nothing was
    /// written.
    #[error("the request was rejected: {0}")]
    Refused(Refused),
    /// Every attempt to run the transaction conflicted with another write. Nothing was written.
    #[error("conflicting writes interrupted the transaction {tries} times")]
    Contention {
        /// The number of attempts.
        tries: u32,
    },
    /// An app's handler rejected the call, or violated a unique index. Nothing was written.
    #[error("the app rejected the call with status {status}: {detail}")]
    AppRefused {
        /// The status that the handler chose, from 400 to 499.
        status: u16,
        /// The handler's explanation.
        detail: String,
        /// The unique index that was violated, if any.
        index: Option<String>,
    },
    /// An app's handler failed. If the kind is `app-failed`, nothing was written. If it is
    /// `run-failed`, the run's earlier writes remain committed.
    #[error("the app failed: {}", .0.detail)]
    AppFailed(Refused),
    /// The table or index already exists with a different setting. Nothing was changed.
    #[error("table {table} was not changed: `{setting}` is {}, but {wanted} was requested", .found.as_deref().unwrap_or("not set"))]
    SchemaMismatch {
        /// The table's name.
        table: String,
        /// The first setting that differs, such as `expire`, `index city` or `unique email`.
        setting: String,
        /// The setting's current value.
        found: Option<String>,
        /// The requested value.
        wanted: String,
    },
    /// A schema change may have been applied, or may be applied later.
    #[error("the outcome of the schema change is unknown, so check `skein table list`; last error: {last}")]
    SchemaUnknown {
        /// The error from the last attempt.
        last: String,
    },
    /// The index exists, but cannot be queried yet. The cell keeps trying to build it.
    #[error("index {index} {state}; call `create_index` to wait again, or `drop_index`")]
    IndexNotReady {
        /// The index's name.
        index: String,
        /// A description of the build's state.
        state: String,
        /// Whether rows, such as duplicates, must be changed before the build can finish.
        blocked: bool,
    },
    /// The lock had another holder until the timeout.
    #[error("lock {key:?} has another holder; try again later")]
    LockTimeout {
        /// The lock's key.
        key: String,
    },
    /// The lock has expired, or another client has changed its row. Nothing was written.
    #[error("lock {key:?} is no longer held; stop the work that it protects")]
    LockLost {
        /// The lock's key.
        key: String,
    },
    /// All peers that responded belong to another cell. The client sent them only topology
    /// requests.
    #[error("{address} belongs to cell {found}, but this client belongs to cell {wanted}")]
    WrongCell {
        /// The peer's address.
        address: String,
        /// The peer's cell.
        found: CellId,
        /// The client's cell.
        wanted: CellId,
    },
    /// A peer sent an invalid response to a read. Nothing was written.
    #[error("a peer sent an invalid response: {detail}")]
    Unusable {
        /// What is wrong with the response.
        detail: String,
    },
    /// The value cannot be decoded as the requested type.
    #[error("cannot decode the value from JSON: {why}")]
    Decode {
        /// The parser's message.
        why: String,
    },
    /// An app's reply cannot be decoded as the requested type. The call has taken effect.
    #[error("the call has taken effect, but its reply cannot be decoded from JSON: {why}")]
    ReplyDecode {
        /// The parser's message.
        why: String,
    },
}

fn place(cell: &Option<String>) -> String {
    cell.as_ref().map(|cell| format!(" in {cell}")).unwrap_or_default()
}

impl Error {
    /// Whether a write that failed with this error may have been applied.
    pub fn certainty(&self) -> WriteCertainty {
        match self {
            Error::Unknown { .. }
            | Error::SchemaUnknown { .. }
            | Error::IndexNotReady { .. }
            | Error::ReplyDecode { .. } => WriteCertainty::Unknown,
            Error::AppFailed(failure) if failure.kind == "run-failed" => WriteCertainty::Unknown,
            Error::Invalid { .. }
            | Error::Unavailable { .. }
            | Error::Stale { .. }
            | Error::Collision(_)
            | Error::ChangeRefused(_)
            | Error::Aborted { .. }
            | Error::HistoryGone(_)
            | Error::Refused(_)
            | Error::Contention { .. }
            | Error::AppRefused { .. }
            | Error::AppFailed(_)
            | Error::SchemaMismatch { .. }
            | Error::LockTimeout { .. }
            | Error::LockLost { .. }
            | Error::WrongCell { .. }
            | Error::Unusable { .. }
            | Error::Decode { .. } => WriteCertainty::NotDone,
        }
    }
}
