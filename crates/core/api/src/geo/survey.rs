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
    /// Its ranges.
    pub ranges: Vec<RangePlan>,
    /// Its other cells, by name.
    pub others: BTreeMap<String, MemberPlan>,
}

/// A range of a planned document.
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
    /// Its rows in this cell. `None` if they could not be counted in time.
    pub rows: Option<u64>,
    /// The size of their keys and values, estimated from the first rows.
    pub bytes: Option<u64>,
}

/// Another cell of a planned document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberPlan {
    /// Whether the cell is absent from the current document.
    pub is_new: bool,
    /// Whether the cell responded, and has the planned cells and tables.
    pub agrees: bool,
    /// Why the link from that cell would not work even if the cell had the document.
    pub trouble: Option<String>,
}

/// The placement of rows in one cell of a replication group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CellRoutes {
    /// Its name in the group.
    pub name: String,
    /// Its ID.
    pub cell: CellId,
    /// Its cohorts, in atlas order.
    pub cohorts: Vec<CohortRoute>,
    /// How far it is behind each other cell. `None` before the initial copy is complete.
    pub lag_millis: BTreeMap<String, Option<u64>>,
    /// The error that prevented fetching the cell's routes.
    pub trouble: Option<String>,
}

/// A cohort of some cell.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CohortRoute {
    /// Its hosts.
    pub hosts: BTreeSet<HostId>,
    /// Its leader.
    pub leader: Option<HostId>,
    /// The address of the leader's data port.
    pub addr: Option<String>,
}
