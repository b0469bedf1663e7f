//! The status of a replication group, as one cell reports it. Timestamps are microseconds since
//! 1970.

use crate::geo::checks::GeoFindings;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// One cell's view of a replication group.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GeoStatus {
    /// The group's name.
    pub name: String,
    /// This cell's name within the group.
    pub cell: String,
    /// The document version: the number of documents applied to the group in this cell.
    pub version: u64,
    /// The replicated ranges.
    pub ranges: Vec<RangeStatus>,
    /// The links from the other cells to this one.
    pub links: Vec<LinkStatus>,
    /// Conflicts, divergent writes and the results of checks.
    pub findings: GeoFindings,
}

/// The status of a replicated range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RangeStatus {
    /// The table's name.
    pub table: String,
    /// The start key of the range (inclusive).
    pub key: String,
    /// The end key of the range (exclusive).
    pub end: Option<String>,
    /// The cell that accepts writes, or `all`.
    pub writer: String,
    /// The number of times that the writer has changed.
    pub epoch: u64,
    /// Whether a writer change is in progress, during which there may be no cell that accepts
    /// writes.
    pub changing: bool,
    /// Whether the initial copy is in progress, during which this cell rejects reads.
    pub filling: bool,
    /// Whether this cell is replacing its divergent writes with the current writer's rows.
    pub cleaning: bool,
}

/// The link from another cell to this one.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LinkStatus {
    /// The other cell.
    pub from: String,
    /// This cell has all of the other cell's writes up to this timestamp. `None` until the initial
    /// copy is complete.
    pub complete_until: Option<u64>,
    /// The replication lag: the age of `complete_until`.
    pub lag_seconds: Option<f64>,
    /// The number of rows received in the last second.
    pub rows_per_second: f64,
    /// Whether the other cell's batches become visible here atomically and in order. False during a
    /// full sync.
    pub consistent: bool,
    /// Whether the other cell has been unreachable for so long that history is no longer retained
    /// for it.
    #[serde(rename = "lapsed")]
    pub beyond_retention: bool,
    /// The reason that the link is stalled.
    pub waits: Option<String>,
    /// When the link stalled.
    pub waits_since: Option<u64>,
    /// The running full syncs.
    #[serde(rename = "merges")]
    pub full_syncs: Vec<FullSyncStatus>,
}

/// A full sync of a range: either the initial copy, or a resync after a long outage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FullSyncStatus {
    /// The table and, for a partial range, its key bounds.
    pub range: String,
    /// The number of the other cell's rows processed so far.
    pub rows: u64,
    /// The number of local rows that the other cell has deleted.
    pub deletions: u64,
    /// The keys of the first few deleted rows.
    pub first_deletions: Vec<String>,
    /// Whether the deletions are awaiting operator approval.
    pub needs_consent: bool,
}

/// A range that has a new writer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NewWriter {
    /// The table and, for a partial range, its key bounds.
    pub range: String,
    /// The cell that now accepts writes to the range.
    pub writer: String,
    /// For each previous writer, the timestamp up to which its writes were replicated to the new
    /// writer.
    pub has_until: BTreeMap<String, u64>,
}

/// An entry in the list of replication groups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GeoLine {
    /// The group name.
    pub name: String,
    /// This cell's name within the group.
    pub cell: String,
    /// The names of the other cells.
    pub others: Vec<String>,
    /// The document version: the number of documents applied to the group in this cell.
    pub version: u64,
}
