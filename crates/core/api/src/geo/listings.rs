//! Listings of conflicts and divergent writes, and operator decisions on them.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// One page of a listing gathered from all cells in a replication group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GeoListing<T> {
    /// The entries. A page may be empty even if more pages follow.
    pub entries: Vec<T>,
    /// The cursor for the next page.
    pub next: Option<String>,
    /// The cells that did not respond, with the reasons.
    pub missing: BTreeMap<String, String>,
}

/// A client's write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedWrite {
    /// The cell that accepted the write.
    pub cell: String,
    /// The write's timestamp in that cell. Pass it as `Read-TxClock` to read the value.
    pub time: u64,
    /// The write's origin, as `TIME@SITE`.
    pub origin: String,
}

/// Two concurrent writes to a row: neither client saw the other's write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedConflict {
    /// The row, as `TABLE/KEY`.
    pub row: String,
    /// The winning write.
    pub winner: ListedWrite,
    /// The losing write.
    pub loser: ListedWrite,
}

/// A write that a cell accepted after a failover to another cell.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ListedDivergentWrite {
    /// The row, as `TABLE/KEY`.
    pub row: String,
    /// The cell and timestamp of the write.
    pub written: ListedWrite,
    /// The content type of the value; `None` for a deletion.
    pub content_type: Option<String>,
    /// The value, if it is valid UTF-8.
    pub value: Option<String>,
    /// The percent-encoded value, if it is not UTF-8.
    pub escaped_value: Option<String>,
}

/// What to do with divergent writes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DivergentWriteDecision {
    /// Whether to reapply the writes instead of dropping them.
    pub take: bool,
    /// Restricts the decision to one row, `TABLE/KEY`.
    pub row: Option<String>,
    /// The pagination cursor, taken from the [previous response](GeoListing::next).
    pub from: Option<String>,
}

/// The outcome of resolving a row's divergent writes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DecidedDivergentWrite {
    /// The row, as `TABLE/KEY`.
    pub row: String,
    /// The reason why the writes remain unresolved.
    pub refused: Option<String>,
}
