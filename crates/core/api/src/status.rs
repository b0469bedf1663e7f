//! The status of the cell as one peer sees it, for `skein status`, `GET /flock` and the health
//! pages.
//!
//! The server writes these types as JSON, and the commands of `skein` read them back. Some of them
//! also travel between peers, in a binary form.

use crate::alerts::Alert;
use serde::{Deserialize, Serialize};
use skein_model::{CellId, Cohort, HostId, RaftGroupId, StoreId, TxClock};
use std::collections::{BTreeMap, BTreeSet};

/// The whole cell, as one peer sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CellStatus {
    /// The cell.
    pub cell: CellId,
    /// The peer that created this status.
    pub host: HostId,
    /// All alerts known to this peer and to the leaders that it can reach, each with the reporting
    /// peer. Empty if the cell is healthy.
    pub alerts: Vec<ReportedAlert>,
    /// The version of the current atlas; 0 if there is none.
    pub atlas_version: u64,
    /// All known peers, including this one, by ascending host.
    pub peers: Vec<PeerStatus>,
    /// The cohorts in atlas order. During a resharding, its parts instead.
    pub cohorts: Vec<CohortStatus>,
    /// The resharding in progress, if any.
    pub resharding: Option<ReshardStatus>,
    /// The number of cohorts in the target that follows the current change, if there is one.
    pub cohorts_next: Option<u32>,
    /// The catalog's own group.
    pub catalog: CatalogStatus,
}

/// An alert, and the peer that reported it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReportedAlert {
    /// The alert.
    #[serde(flatten)]
    pub alert: Alert,
    /// The peer.
    pub reported_by: HostId,
}

/// A peer's health according to gossip.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// No peer reports a problem.
    Healthy,
    /// The peer that created this status cannot reach it.
    Down,
    /// Several peers could not reach the peer, and it has not refuted the suspicion yet.
    Suspected,
    /// Other peers do not contact it for a while.
    Avoided,
    /// It was avoided, and is now being tried again.
    Tried,
    /// The peer is in the catalog, but has left or has not been heard from since this peer started.
    Missing,
}

impl Health {
    /// A lower-case, one-word name for display.
    pub fn name(self) -> &'static str {
        match self {
            Health::Healthy => "healthy",
            Health::Down => "down",
            Health::Suspected => "suspected",
            Health::Avoided => "avoided",
            Health::Tried => "tried",
            Health::Missing => "missing",
        }
    }
}

/// One peer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PeerStatus {
    /// The peer.
    pub host: HostId,
    /// The directory that the catalog knows; `None` before the peer has joined.
    pub store: Option<StoreId>,
    /// Whether it is the peer that created this status.
    pub is_me: bool,
    /// The peer's health according to gossip.
    pub health: Health,
    /// Whether there is a connection to it now; true for this peer itself.
    pub connected: bool,
    /// The address on which it accepts peer connections.
    pub peer_addr: Option<String>,
    /// The address on which it serves HTTP.
    pub http_addr: Option<String>,
    /// Its release.
    pub build: Option<String>,
    /// Whether the peer is draining: it transfers leadership away and does not accept it again.
    pub draining: bool,
    /// Whether it leads only what no other peer can lead.
    #[serde(default)]
    pub leads_last: bool,
    /// The catalog version that it uses.
    pub seen: Option<u64>,
    /// Free bytes on its drive.
    pub disk_free_bytes: Option<u64>,
    /// The number of the atlas's cohorts that the peer hosts.
    pub cohorts: u32,
    /// The number of cohorts that the peer is known to lead.
    pub leads: u32,
    /// The node attributes that other programs have published on the peer.
    #[serde(default)]
    pub facts: BTreeMap<String, FactValue>,
}

/// A change of the number of cohorts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReshardStatus {
    /// The hosts of each old cohort.
    pub from: Vec<BTreeSet<HostId>>,
    /// The hosts of each new cohort.
    pub to: Vec<BTreeSet<HostId>>,
    /// The number of slices in which the rows move.
    pub slices: u32,
    /// The number of slices that have moved. After the first one the resharding cannot be
    /// cancelled.
    pub moved: u32,
    /// Whether it was cancelled.
    pub cancelled: bool,
}

/// The state of a cohort in the atlas; see [`Cohort`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CohortState {
    /// It has no hosts.
    Empty,
    /// Its hosts have the rows.
    Settled,
    /// The rows are about to move to other hosts.
    Issuing,
    /// The rows are moving to other hosts.
    Moving,
    /// A move was cancelled, and its new hosts may still have votes.
    Returning,
}

impl CohortState {
    /// A lower-case, one-word name for display.
    pub fn name(self) -> &'static str {
        match self {
            CohortState::Empty => "empty",
            CohortState::Settled => "settled",
            CohortState::Issuing => "issuing",
            CohortState::Moving => "moving",
            CohortState::Returning => "returning",
        }
    }
}

impl From<&Cohort> for CohortState {
    fn from(cohort: &Cohort) -> CohortState {
        match cohort {
            Cohort::Empty => CohortState::Empty,
            Cohort::Settled { .. } => CohortState::Settled,
            Cohort::Issuing { .. } => CohortState::Issuing,
            Cohort::Moving { .. } => CohortState::Moving,
            Cohort::Returning { .. } => CohortState::Returning,
        }
    }
}

/// The status of one cohort, as reported by its leader if the leader was reachable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CohortStatus {
    /// Its position in the atlas.
    pub index: usize,
    /// Its group, whose ID is never used again.
    pub group: RaftGroupId,
    /// The state of its entry in the atlas.
    pub state: CohortState,
    /// The hosts that have the rows.
    pub origin: BTreeSet<HostId>,
    /// The hosts that will have the rows. The same as `origin` if it is settled.
    pub target: BTreeSet<HostId>,
    /// Its leader, if known.
    pub leader: Option<HostId>,
    /// The host that should lead it when all hosts are healthy.
    pub preferred: Option<HostId>,
    /// The Raft term; 0 if not known.
    pub term: u64,
    /// The number of committed entries; 0 if not known.
    pub committed: u64,
    /// Its replicas, by ascending host.
    pub replicas: Vec<ReplicaStatus>,
    /// Whether its voters are changing. Until that is committed, the former voters are needed, too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub voters_changing: bool,
    /// The size of the rows on the leader's disk, including history.
    pub bytes: Option<u64>,
    /// The approximate number of rows in the tables of clients.
    pub rows: Option<u64>,
    /// The progress of its move; `None` if it is settled.
    pub moving: Option<MoveStatus>,
    /// Why the replica on the peer that created this status has stopped, if it has.
    pub failure: Option<String>,
}

/// One replica of a cohort, as its leader sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaStatus {
    /// The host.
    pub host: HostId,
    /// The directory.
    pub store: StoreId,
    /// Whether it votes. A replica that is catching up does not.
    pub votes: bool,
    /// The number of entries that it lacks; `None` if the leader does not know.
    pub lag: Option<u64>,
    /// The copy of the rows that it is receiving, if there is one.
    pub copy: Option<CopyStatus>,
}

/// A copy of a cohort's rows that a replica is receiving.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CopyStatus {
    /// Bytes that have arrived.
    pub bytes: u64,
    /// The approximate total.
    pub bytes_total: u64,
    /// Rows that have arrived.
    pub rows: u64,
    /// The approximate total.
    pub rows_total: u64,
    /// Bytes per second during the last ten seconds, if known.
    pub bytes_per_second: Option<u64>,
}

/// The progress of copying for a move, for all new replicas together.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MoveStatus {
    /// Bytes that have arrived.
    pub bytes: u64,
    /// The approximate total; `None` if the leader did not report.
    pub bytes_total: Option<u64>,
    /// Rows that have arrived.
    pub rows: u64,
    /// The approximate total; `None` if the leader did not report.
    pub rows_total: Option<u64>,
    /// The current rate in bytes per second. `None` if nothing is being copied or the rate is not
    /// known yet.
    pub bytes_per_second: Option<u64>,
    /// The estimated remaining time in seconds, if known.
    pub seconds_left: Option<u64>,
    /// What the move waits for.
    pub waits_for: Option<String>,
}

/// The status of the catalog's Raft group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CatalogStatus {
    /// The newest catalog version known here; 0 before the bootstrap.
    pub version: u64,
    /// The version of the schema in it.
    pub schema_version: u64,
    /// The Raft term. 0 if this peer is not a member and could not query the leader.
    pub term: u64,
    /// The index of the last committed entry. `None` if this peer is not a member and could not
    /// query the leader.
    pub commit_index: Option<u64>,
    /// The leader, if known.
    pub leader: Option<HostId>,
    /// Its members, by ascending host.
    pub members: Vec<CatalogMember>,
    /// Whether its voters are changing. Until that is committed, the former voters are needed, too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub voters_changing: bool,
}

/// One member of the catalog's group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CatalogMember {
    /// The peer.
    pub host: HostId,
    /// Whether the member is a voter yet. `None` if this peer is not a member and could not query
    /// the leader.
    pub votes: Option<bool>,
    /// The address on which it accepts peer connections.
    pub peer_addr: Option<String>,
    /// The address on which it serves HTTP.
    pub http_addr: Option<String>,
}

/// The deleted data of a table on one peer. Sizes are before compression, except for `freed_bytes`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerReclaim {
    /// Whether a requested reclaim is still in progress.
    pub running: bool,
    /// Bytes on disk that were freed since the request. They include deleted data of other tables
    /// in the same stores.
    pub freed_bytes: u64,
    /// Bytes that can be freed now.
    pub left_bytes: u64,
    /// Bytes that are deleted or replaced, but still readable.
    pub readable_bytes: u64,
    /// When the last of these was deleted or replaced.
    pub superseded_until: TxClock,
    /// Why some data could not be freed.
    pub trouble: Option<String>,
}

impl PeerReclaim {
    /// The report for a peer that did not respond.
    pub fn silent(why: impl std::fmt::Display) -> PeerReclaim {
        let trouble =
            format!("it does not respond, and will free the space by itself when it is back ({why})");
        PeerReclaim { trouble: Some(trouble), ..PeerReclaim::default() }
    }
}

/// The value of a node attribute.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum FactValue {
    /// An integer.
    Int(i64),
    /// Any other finite number.
    Float(f64),
    /// One line of text.
    Text(String),
    /// A count for each label.
    Counters(BTreeMap<String, u64>),
}
