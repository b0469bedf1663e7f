//! The status of the cell as one peer sees it, for `skein status`, `GET /flock` and the health
//! pages.
//!
//! The server serialises these types as JSON, and the CLI parses them. Some are also sent between
//! peers in a binary encoding.

use crate::alerts::Alert;
use serde::{Deserialize, Serialize};
use skein_model::{CellId, CellVersion, Cohort, HostId, RaftGroupId, StoreId, TxClock};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a peer may be silent before a status reports it as [unresponsive].
///
/// A status can therefore miss a more recent fault. Before approving the stop or removal of a
/// voter, use a status that was requested at least this long after the operation began.
///
/// [unresponsive]: PeerStatus::unresponsive
pub const UNRESPONSIVE_AFTER: Duration = Duration::from_millis(1500);

/// The whole cell, as one peer sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CellStatus {
    /// The cell ID.
    pub cell: CellId,
    /// The peer that created this status.
    pub host: HostId,
    /// All alerts known to this peer and to the leaders that it can reach, each with the reporting
    /// peer. Empty if the cell is healthy.
    pub alerts: Vec<ReportedAlert>,
    /// The version of the current atlas; 0 if there is none.
    pub atlas_version: u64,
    /// All known peers, including this one, sorted by host ID.
    pub peers: Vec<PeerStatus>,
    /// The cohorts in atlas order. During resharding, this lists the slices instead.
    pub cohorts: Vec<CohortStatus>,
    /// The resharding in progress, if any.
    pub resharding: Option<ReshardStatus>,
    /// The number of cohorts in the target atlas that will be applied after the current change, if
    /// one is queued.
    pub cohorts_next: Option<u32>,
    /// The status of the catalog's Raft group.
    pub catalog: CatalogStatus,
}

/// The response to `POST /admin/upgrade/finalize`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finalization {
    /// The cell version before the request.
    pub from: CellVersion,
    /// The cell version once finalisation completes. It equals `from` if there is nothing to do.
    pub to: CellVersion,
}

/// An alert, and the peer that reported it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReportedAlert {
    /// The alert.
    #[serde(flatten)]
    pub alert: Alert,
    /// The reporting peer.
    pub reported_by: HostId,
}

/// A peer's health according to gossip.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// No peer reports a problem.
    Healthy,
    /// The peer is unreachable from the reporting peer.
    Down,
    /// The peer is suspected of having failed: several other peers could not reach it, and it has
    /// not yet refuted the suspicion.
    Suspected,
    /// Other peers have temporarily stopped contacting the peer.
    Avoided,
    /// The peer was previously avoided, and is now being tried again.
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

/// The status of one peer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PeerStatus {
    /// The peer's host ID.
    pub host: HostId,
    /// The peer's last known display name, if it has one. Names are not necessarily unique.
    pub name: Option<String>,
    /// The data directory ID registered in the catalog; `None` until the peer joins.
    pub store: Option<StoreId>,
    /// Whether this is the reporting peer.
    pub is_me: bool,
    /// The peer's health according to gossip.
    pub health: Health,
    /// Whether the peer is currently connected. Always true for the reporting peer.
    pub connected: bool,
    /// Whether the peer has failed to respond in time, either to the request for its part of this
    /// status, or to the leader of a group in which it votes.
    #[serde(default)]
    pub unresponsive: bool,
    /// The address for peer connections.
    pub peer_addr: Option<String>,
    /// The HTTP address.
    pub http_addr: Option<String>,
    /// The release that the peer is running.
    pub build: Option<String>,
    /// The newest cell version that the peer supports.
    pub supported_version: Option<CellVersion>,
    /// Whether the peer is draining: it transfers leadership away and does not accept it again.
    pub draining: bool,
    /// Whether the peer leads a cohort only when no other peer can.
    #[serde(default)]
    pub leads_last: bool,
    /// The peer's failure domains from largest to smallest, such as its zone and rack.
    #[serde(default)]
    pub domains: Vec<String>,
    /// The capacity by which the peer's share of the data is planned.
    #[serde(default)]
    pub capacity_bytes: Option<u64>,
    /// The catalog version that the peer is using.
    pub seen: Option<u64>,
    /// The free space on the peer's drive.
    pub disk_free_bytes: Option<u64>,
    /// The number of the atlas's cohorts that the peer hosts.
    pub cohorts: u32,
    /// The number of cohorts that the peer is known to lead.
    pub leads: u32,
    /// The node attributes that other programs have published on the peer.
    #[serde(default)]
    pub facts: BTreeMap<String, FactValue>,
}

/// The status of a resharding, which changes the number of cohorts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReshardStatus {
    /// The hosts of each old cohort.
    pub from: Vec<BTreeSet<HostId>>,
    /// The hosts of each new cohort.
    pub to: Vec<BTreeSet<HostId>>,
    /// The total number of slices to move.
    pub slices: u32,
    /// The number of slices that have moved. Once any slice has moved, the resharding can no longer
    /// be cancelled.
    pub moved: u32,
    /// Whether the resharding was cancelled.
    pub cancelled: bool,
}

/// The state of a cohort in the atlas; see [`Cohort`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CohortState {
    /// The cohort has no hosts.
    Empty,
    /// The rows are on the cohort's assigned hosts.
    Settled,
    /// The rows are about to move to other hosts.
    Issuing,
    /// The rows are moving to other hosts.
    Moving,
    /// A move was cancelled, and its new hosts may still be voters.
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
    /// The cohort's position in the atlas.
    pub index: usize,
    /// The Raft group ID, which is never reused.
    pub group: RaftGroupId,
    /// The cohort's state in the atlas.
    pub state: CohortState,
    /// The hosts that have the rows.
    pub origin: BTreeSet<HostId>,
    /// The hosts that will hold the rows. Equal to `origin` for a settled cohort.
    pub target: BTreeSet<HostId>,
    /// The current leader, if known.
    pub leader: Option<HostId>,
    /// The preferred leader when all hosts are healthy.
    pub preferred: Option<HostId>,
    /// The Raft term; 0 if not known.
    pub term: u64,
    /// The number of committed entries; 0 if not known.
    pub committed: u64,
    /// The replicas, sorted by host ID.
    pub replicas: Vec<ReplicaStatus>,
    /// Whether a voter change is in progress. The old voters are still required until it commits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub voters_changing: bool,
    /// The size of the rows on the leader's disk, including history.
    pub bytes: Option<u64>,
    /// The approximate number of rows in user tables.
    pub rows: Option<u64>,
    /// The progress of the current move; `None` if the cohort is settled.
    pub moving: Option<MoveStatus>,
    /// The error that stopped the reporting peer's replica, if any.
    pub failure: Option<String>,
}

/// One replica of a cohort, as its leader sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicaStatus {
    /// The host.
    pub host: HostId,
    /// The data directory ID.
    pub store: StoreId,
    /// Whether the replica is a voter. False while it is catching up.
    pub votes: bool,
    /// The replica's lag in log entries. `None` if the leader does not know it, or if the replica
    /// is a voter that has not responded to the leader for 1.5 seconds.
    pub lag: Option<u64>,
    /// The incoming snapshot transfer, if any.
    pub copy: Option<CopyStatus>,
}

/// The progress of a snapshot transfer to a replica.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CopyStatus {
    /// The number of bytes received.
    pub bytes: u64,
    /// The estimated total number of bytes to transfer.
    pub bytes_total: u64,
    /// The number of rows received.
    pub rows: u64,
    /// The estimated total number of rows to transfer.
    pub rows_total: u64,
    /// Bytes per second during the last ten seconds, if known.
    pub bytes_per_second: Option<u64>,
}

/// The copy progress of a move, summed over all new replicas.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MoveStatus {
    /// The number of bytes received.
    pub bytes: u64,
    /// The estimated total number of bytes to copy; `None` if the leader did not report it.
    pub bytes_total: Option<u64>,
    /// The number of rows received.
    pub rows: u64,
    /// The estimated total number of rows to copy; `None` if the leader did not report it.
    pub rows_total: Option<u64>,
    /// The current rate in bytes per second. `None` if nothing is being copied or the rate is not
    /// known yet.
    pub bytes_per_second: Option<u64>,
    /// The estimated remaining time in seconds, if known.
    pub seconds_left: Option<u64>,
    /// What the move is waiting for.
    pub waits_for: Option<String>,
}

/// The status of the catalog's Raft group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CatalogStatus {
    /// The cell version, which determines the formats in use; `None` before the bootstrap.
    pub cell_version: Option<CellVersion>,
    /// The cell version that is being finalised, if any.
    pub finalizing: Option<CellVersion>,
    /// The newest catalog version known to this peer; 0 until the cell is bootstrapped.
    pub version: u64,
    /// The schema version.
    pub schema_version: u64,
    /// The Raft term. 0 if this peer is not a member and could not query the leader.
    pub term: u64,
    /// The index of the last committed entry. `None` if this peer is not a member and could not
    /// query the leader.
    pub commit_index: Option<u64>,
    /// The leader, if known.
    pub leader: Option<HostId>,
    /// The members, sorted by host ID.
    pub members: Vec<CatalogMember>,
    /// Whether a voter change is in progress. The old voters are still required until it commits.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub voters_changing: bool,
}

/// One member of the catalog's group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CatalogMember {
    /// The member's host ID.
    pub host: HostId,
    /// Whether the member is a voter yet. `None` if this peer is not a member and could not query
    /// the leader.
    pub votes: Option<bool>,
    /// The address for peer connections.
    pub peer_addr: Option<String>,
    /// The HTTP address.
    pub http_addr: Option<String>,
}

/// Space reclamation status for a table on one peer. All sizes except `freed_bytes` are
/// uncompressed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerReclaim {
    /// Whether a requested reclaim is still in progress.
    pub running: bool,
    /// Disk space freed since the request, including deleted data from other tables in the same
    /// stores.
    pub freed_bytes: u64,
    /// Bytes that can be freed now.
    pub left_bytes: u64,
    /// The size of the values that have been deleted or replaced but are still readable, if known.
    pub readable_bytes: Option<u64>,
    /// The timestamp of the latest deletion or overwrite counted in `readable_bytes`.
    pub superseded_until: TxClock,
    /// Why some data could not be freed.
    pub trouble: Option<String>,
}

impl PeerReclaim {
    /// The report for a peer that did not respond.
    pub fn silent(why: impl std::fmt::Display) -> PeerReclaim {
        let trouble = format!(
            "the peer is not responding, and will free the space automatically when it is back ({why})"
        );
        PeerReclaim { trouble: Some(trouble), ..PeerReclaim::default() }
    }
}

/// The value of a node attribute.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum FactValue {
    /// An integer.
    Int(i64),
    /// A finite floating-point number.
    Float(f64),
    /// One line of text.
    Text(String),
    /// A count for each label.
    Counters(BTreeMap<String, u64>),
}

/// The cell time, compared with the peers' wall clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClockStatus {
    /// The cell time, in microseconds since the Unix epoch.
    pub time: u64,
    /// How far the median wall clock is ahead of the cell time. Zero if they agree.
    pub step_seconds: i64,
}
