//! Operator views across all cells of a replication group: the plan for a configuration document,
//! and the routes.

use serde::{Deserialize, Serialize};
use skein_model::{CellId, HostId, TableId};
use std::collections::{BTreeMap, BTreeSet};

/// The effect that applying a document would have on one cell.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GeoPlan {
    /// The name that the document gives this cell.
    pub cell: String,
    /// The document version: the number of documents applied to the group in this cell.
    pub version: u64,
    /// Whether the document differs from the current one.
    pub changes: bool,
    /// The ranges in the document.
    pub ranges: Vec<RangePlan>,
    /// The other cells in the document, by name.
    pub others: BTreeMap<String, MemberPlan>,
}

/// A range in a proposed document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RangePlan {
    /// The table and, for a partial range, its key bounds.
    pub range: String,
    /// The table's name.
    pub table: String,
    /// The table's ID in this cell.
    pub id: TableId,
    /// Whether the range is new in this cell.
    pub is_new: bool,
    /// Whether this cell joins as a read-only replica, so that the writer's rows replace its own.
    #[serde(default)]
    pub is_replaced: bool,
    /// The range's row count in this cell. `None` if counting timed out.
    pub rows: Option<u64>,
    /// The total size of the keys and values, extrapolated from the first rows.
    pub bytes: Option<u64>,
}

/// A remote cell in a proposed document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberPlan {
    /// Whether the cell is absent from the current document.
    pub is_new: bool,
    /// Whether the cell responded, and its configuration lists the same cells and tables as the
    /// proposed document.
    pub agrees: bool,
    /// A problem that would prevent replication from the remote cell even after the document is
    /// applied there.
    pub trouble: Option<String>,
}

/// The placement of rows in one cell of a replication group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CellRoutes {
    /// The cell's name within the group.
    pub name: String,
    /// The cell ID.
    pub cell: CellId,
    /// The cell's cohorts, in atlas order.
    pub cohorts: Vec<CohortRoute>,
    /// How far this cell lags behind each of the other cells. `None` until the initial copy is
    /// complete.
    pub lag_millis: BTreeMap<String, Option<u64>>,
    /// The error that prevented the cell's routes from being fetched.
    pub trouble: Option<String>,
}

/// The routing information for one cohort.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CohortRoute {
    /// The cohort's hosts.
    pub hosts: BTreeSet<HostId>,
    /// The cohort's leader.
    pub leader: Option<HostId>,
    /// The address of the leader's data port.
    pub addr: Option<String>,
}
