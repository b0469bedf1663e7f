//! The results of reads and transactions.

use crate::{Refusal, TxClock, Value, VersionInfo};
use serde::{Deserialize, Serialize};

/// The result of reading one row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadReply {
    /// The read timestamp. Every subsequent write to the row gets a later timestamp.
    pub read_time: TxClock,
    /// The timestamp of the newest version at or before `read_time`, which may be a tombstone. Zero
    /// if there is none.
    pub time: TxClock,
    /// The value of that version. `None` for a tombstone and for a row that was never written.
    pub value: Option<Value>,
    /// The version's metadata.
    pub info: VersionInfo,
}

impl ReadReply {
    /// Whether the row's sliding TTL is due to be extended.
    pub fn needs_extension(&self) -> bool {
        self.info.ttl.is_some_and(|ttl| ttl.needs_extension(self.time, self.read_time))
    }
}

/// The outcome of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TxOutcome {
    /// The transaction committed at this timestamp, and is durable on a majority.
    Committed(TxClock),
    /// The transaction was permanently rejected because a condition failed. Nothing was written.
    Refused(Refusal),
    /// A client or a coordinator permanently aborted the transaction. Nothing was written.
    Aborted,
}

impl TxOutcome {
    /// The timestamp of the commit, or `None` if nothing was written.
    pub fn committed(self) -> Option<TxClock> {
        match self {
            TxOutcome::Committed(time) => Some(time),
            TxOutcome::Refused(_) | TxOutcome::Aborted => None,
        }
    }
}
