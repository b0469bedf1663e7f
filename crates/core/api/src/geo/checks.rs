//! The requests and results of anti-entropy checks and repairs between cells. Timestamps are
//! microseconds since 1970.

use serde::{Deserialize, Serialize};
use skein_model::{CellId, HostId, RaftGroupId};
use std::collections::{BTreeMap, BTreeSet};

/// The way in which a row differs between two cells.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DifferenceKind {
    /// The row is missing from this cell.
    MissingHere,
    /// This cell has an older version.
    OlderHere,
    /// The row is missing from the other cell.
    MissingThere,
    /// The other cell has an older version.
    OlderThere,
    /// The cells store different values for the same write, which indicates corruption.
    Damaged,
}

impl DifferenceKind {
    /// Whether a repair in this cell removes the difference.
    pub fn is_repaired_here(self) -> bool {
        matches!(self, DifferenceKind::MissingHere | DifferenceKind::OlderHere)
    }
}

/// A request for the next step of a check or repair.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct CheckRequest {
    /// The other cell.
    pub with: String,
    /// Whether to compare values, too.
    pub deep: bool,
    /// The progress returned by the previous step; `None` for the first step.
    pub progress: Option<CheckProgress>,
    /// The approximate maximum number of rows to process in this step.
    pub limit: Option<usize>,
    /// Restricts the comparison to these rows, given as `TABLE/KEY`. Their values are also
    /// compared.
    pub rows: Option<Vec<String>>,
}

/// The running totals of a check or a repair, and the position at which it resumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CheckProgress {
    /// The row at which the next step begins; `None` when no rows remain.
    pub next: Option<String>,
    /// The number of rows compared.
    pub rows: u64,
    /// The number of rows that differ and were not repaired.
    pub differing: u64,
    /// The number of differing rows that only a deep check detects.
    pub damaged: u64,
    /// The number of rows repaired.
    pub repaired: u64,
    /// The number of rows skipped because replication has yet to deliver their changes.
    pub in_transit: u64,
    /// The total size of all requests and responses exchanged with the other cell.
    pub bytes: u64,
    /// The ranges that cannot be compared yet, each with the reason.
    pub postponed: Vec<String>,
}

/// The result of one step.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CheckStep {
    /// The totals, including this step.
    pub progress: CheckProgress,
    /// The row at which this step resumed an interrupted repair.
    pub resumed_at: Option<String>,
    /// The differences found in this step.
    pub differences: Vec<RowDifference>,
    /// The [named rows](CheckRequest::rows) that are not in the group, or have no value in either
    /// cell.
    pub unknown: Vec<String>,
    /// The requested rows that this step did not compare. They must be sent in another request.
    pub remaining: Vec<String>,
}

/// A row that differs between two cells.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowDifference {
    /// The row, as `TABLE/KEY`.
    pub row: String,
    /// The kind of difference.
    pub kind: DifferenceKind,
    /// The origin of this cell's version of the row.
    pub here: Option<String>,
    /// The origin of the other cell's version of the row.
    pub there: Option<String>,
    /// Whether this cell adopted the other cell's version.
    pub repaired: bool,
}

/// The result of the last completed check or repair against another cell.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResult {
    /// The other cell.
    pub with: String,
    /// The completion time.
    pub ended: u64,
    /// The number of rows compared.
    pub rows: u64,
    /// The number of rows that differ.
    pub differing: u64,
    /// The number of differing rows that only a deep check detects.
    pub damaged: u64,
}

/// Findings in a replication group that need an operator's attention. The counts are a few seconds
/// old, and omit cells that do not respond.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GeoFindings {
    /// The number of conflicts across all cells since midnight UTC.
    pub conflicts_today: u64,
    /// The number of divergent writes that have been neither reapplied nor dropped.
    #[serde(rename = "openStrays")]
    pub open_divergent_writes: u64,
    /// The most recent check results.
    pub checks: Vec<CheckResult>,
}

/// Checksums of a replication group's rows in one peer's replicas, at one timestamp.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerSums {
    /// The peer's cell.
    pub cell: CellId,
    /// The peer.
    pub host: HostId,
    /// The read timestamp, in microseconds since 1970.
    pub at: u64,
    /// The hosts of each cohort of the cell.
    pub cohorts: Vec<(RaftGroupId, BTreeSet<HostId>)>,
    /// The checksums for each replica on this peer, keyed by range name.
    pub replicas: Vec<(RaftGroupId, BTreeMap<String, ReplicaSum>)>,
}

/// The row count and checksum for one range in one replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaSum {
    /// The number of rows that have a value.
    pub rows: u64,
    /// The sum of the hashes of the rows' keys, timestamps and values.
    pub sum: u64,
}
