//! The requests and results of anti-entropy checks and repairs between cells. Timestamps are
//! microseconds since 1970.

use serde::{Deserialize, Serialize};
use skein_model::{CellId, HostId, RaftGroupId};
use std::collections::{BTreeMap, BTreeSet};

/// How a row differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DifferenceKind {
    /// This cell has no version of it.
    MissingHere,
    /// This cell has an older version.
    OlderHere,
    /// The other cell has no version of it.
    MissingThere,
    /// The other cell has an older version.
    OlderThere,
    /// The cells have different values from the same write.
    Damaged,
}

impl DifferenceKind {
    /// Whether a repair in this cell removes the difference.
    pub fn is_repaired_here(self) -> bool {
        matches!(self, DifferenceKind::MissingHere | DifferenceKind::OlderHere)
    }
}

/// Asks for the next step of a check or a repair.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub struct CheckRequest {
    /// The other cell.
    pub with: String,
    /// Whether to compare values, too.
    pub deep: bool,
    /// What the last step has returned; `None` for the first one.
    pub progress: Option<CheckProgress>,
    /// The step ends after about this many rows.
    pub limit: Option<usize>,
    /// Compares only these rows, each `TABLE/KEY`, with their values.
    pub rows: Option<Vec<String>>,
}

/// The totals of a check or a repair so far, and where it goes on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CheckProgress {
    /// The row at which the next step begins; `None` at the end.
    pub next: Option<String>,
    /// The rows that were compared.
    pub rows: u64,
    /// Those that differ and were not repaired.
    pub differing: u64,
    /// Those among them that only a deep check finds.
    pub damaged: u64,
    /// Those that were repaired.
    pub repaired: u64,
    /// Those that were left to replication.
    pub in_transit: u64,
    /// The bytes of all requests to the other cell, and of its answers.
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
    /// The row at which this step has taken up an interrupted repair.
    pub resumed_at: Option<String>,
    /// What this step has found.
    pub differences: Vec<RowDifference>,
    /// The [named rows](CheckRequest::rows) that are not in the group, or have no value in either
    /// cell.
    pub unknown: Vec<String>,
    /// The named rows that were left for another request.
    pub remaining: Vec<String>,
}

/// A row in which two cells differ.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowDifference {
    /// `TABLE/KEY`.
    pub row: String,
    /// How it differs.
    pub kind: DifferenceKind,
    /// The origin of its version in this cell.
    pub here: Option<String>,
    /// The origin of its version in the other cell.
    pub there: Option<String>,
    /// Whether this cell has taken the other one's version.
    pub repaired: bool,
}

/// The last check or repair with another cell that has come to a result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResult {
    /// The other cell.
    pub with: String,
    /// When it ended.
    pub ended: u64,
    /// The rows that were compared.
    pub rows: u64,
    /// Those that differ.
    pub differing: u64,
    /// Those among them that only a deep check finds.
    pub damaged: u64,
}

/// What needs an operator's attention in a group. The counts are some seconds old, and leave out
/// cells that do not answer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GeoFindings {
    /// The conflicts in all cells since midnight, UTC.
    pub conflicts_today: u64,
    /// The divergent writes that are neither taken nor dropped.
    #[serde(rename = "openStrays")]
    pub open_divergent_writes: u64,
    /// The last results of checks.
    pub checks: Vec<CheckResult>,
}

/// What the replicas on one peer have of a group at one time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerSums {
    /// The peer's cell.
    pub cell: CellId,
    /// The peer.
    pub host: HostId,
    /// The time.
    pub at: u64,
    /// The hosts of each cohort of the cell.
    pub cohorts: Vec<(RaftGroupId, BTreeSet<HostId>)>,
    /// For each replica on this peer, the sums by the name of the range.
    pub replicas: Vec<(RaftGroupId, BTreeMap<String, ReplicaSum>)>,
}

/// The rows of a range in one replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaSum {
    /// How many have a value.
    pub rows: u64,
    /// The sum of the hashes of their keys, times and values.
    pub sum: u64,
}
