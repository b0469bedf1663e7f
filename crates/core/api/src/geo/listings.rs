//! Lists of conflicts and of divergent writes, and the decisions of operators about them.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A page of a list that all cells of a group contribute to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GeoListing<T> {
    /// The entries. A page may be empty although more follow.
    pub entries: Vec<T>,
    /// The cursor for the next page.
    pub next: Option<String>,
    /// The cells that did not respond, with the reasons.
    pub missing: BTreeMap<String, String>,
}

/// A client's write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedWrite {
    /// The cell that accepted it.
    pub cell: String,
    /// The write's timestamp in that cell. Pass it as `Read-TxClock` to read the value.
    pub time: u64,
    /// Its origin, `TIME@SITE`.
    pub origin: String,
}

/// Two concurrent writes to a row: neither client saw the other's write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedConflict {
    /// `TABLE/KEY`.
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
    /// `TABLE/KEY`.
    pub row: String,
    /// Where and when it was written.
    pub written: ListedWrite,
    /// The type of its value; `None` for a deletion.
    pub content_type: Option<String>,
    /// Its value, if that is UTF-8.
    pub value: Option<String>,
    /// The percent-encoded value, if it is not UTF-8.
    pub escaped_value: Option<String>,
}

/// What to do with divergent writes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DivergentWriteDecision {
    /// Whether to write them again. Otherwise they are dropped.
    pub take: bool,
    /// Restricts the decision to one row, `TABLE/KEY`.
    pub row: Option<String>,
    /// The [next page](GeoListing::next).
    pub from: Option<String>,
}

/// The outcome of resolving a row's divergent writes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DecidedDivergentWrite {
    /// `TABLE/KEY`.
    pub row: String,
    /// The reason why the writes remain unresolved.
    pub refused: Option<String>,
}
