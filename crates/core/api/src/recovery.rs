//! The plan of a forced recovery (loss-of-quorum recovery): the body of `/admin/recovery`.

use serde::{Deserialize, Serialize};
use skein_model::{HostId, RaftGroupId, TxClock};
use std::collections::BTreeSet;
use std::fmt::Write as _;

/// How far a forced recovery advances the Raft term beyond the highest term that any replica
/// reported. The gap allows for elections known only to unreachable replicas.
pub const TERM_GAP: u64 = 1000;

/// The condition of a replica. If two conditions apply, the variant declared later takes
/// precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReplicaCondition {
    /// The replica is running and has no known faults.
    Sound,
    /// The replica is missing entries that it had acknowledged, because it is an older copy or its
    /// log is torn.
    RolledBack,
    /// The replica's data failed a check, or its disk has failed.
    Damaged,
    /// The replica has committed entries that the leader lacks. Only an operator may discard it.
    Diverged,
    /// An operator has discarded the replica's data.
    Discarded,
}

impl ReplicaCondition {
    /// The name used in reports.
    pub fn name(self) -> &'static str {
        match self {
            ReplicaCondition::Sound => "sound",
            ReplicaCondition::RolledBack => "rolled back",
            ReplicaCondition::Damaged => "damaged",
            ReplicaCondition::Diverged => "diverged",
            ReplicaCondition::Discarded => "discarded",
        }
    }
}

/// What `skein recover` would do. It is the body of `/admin/recovery`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RecoveryPlan {
    /// Identifies this plan's decisions. A plan is executed only if its ID matches the confirmed
    /// ID.
    pub id: String,
    /// The Raft groups that need operator intervention. Empty if there is nothing to recover.
    pub groups: Vec<GroupRecovery>,
    /// The unreachable hosts whose directories can never rejoin the cell.
    pub excluded: BTreeSet<HostId>,
}

impl RecoveryPlan {
    /// If the plan cannot be executed, the reason and the remedy.
    pub fn obstacle(&self) -> Option<&'static str> {
        let has_no_copy = |it: &&GroupRecovery| it.action == RecoveryAction::NoCopy;
        let (without_copy, all) = (self.groups.iter().filter(has_no_copy), self.groups.len());
        if self.groups.iter().any(|it| it.action == RecoveryAction::Undecided) {
            Some(
                "replicas have conflicting writes; use --keep to specify the hosts whose data should \
                 be kept",
            )
        } else if self.groups.iter().any(|it| it.action == RecoveryAction::Replaced) {
            Some(
                "the conflicting writes cannot be kept, because resharding has replaced their cohort; \
                 copy the directory that contains them, and specify another host with --keep",
            )
        } else if without_copy.clone().any(|it| it.group == RaftGroupId::CATALOG) {
            Some("no reachable peer has a readable catalog; start a peer that has one, or restore a backup")
        } else if 0 < all && without_copy.count() == all {
            Some("no reachable peer has a readable replica; start a peer that has one, or restore a backup")
        } else {
            None
        }
    }

    /// Describes the plan for the audit trail. If `positions` is false, the replicas' log positions
    /// are omitted and only the decisions are included.
    pub fn describe(&self, positions: bool) -> String {
        let mut text = "forced recovery; acknowledged writes may be lost".to_owned();
        for group in &self.groups {
            let _ = match group.action {
                RecoveryAction::Force { source } => write!(text, "\n{} continues from {source}", group.name),
                RecoveryAction::Discard => write!(text, "\n{} is not forced", group.name),
                RecoveryAction::Undecided | RecoveryAction::Replaced => {
                    write!(text, "\n{} has conflicting writes", group.name)
                }
                RecoveryAction::NoCopy => write!(text, "\n{} has no replica", group.name),
            };
            for PlannedReplica { host, entries, ceiling, discard, .. } in &group.replicas {
                if let Some(entries) = entries.filter(|_| positions) {
                    let _ = write!(text, "; {host} had {entries} entries");
                    if let Some(ceiling) = ceiling {
                        let _ = write!(text, " and writes up to {}", crate::format::moment(*ceiling));
                    }
                }
                if *discard {
                    let _ = write!(text, "; {host} is discarded");
                }
            }
        }
        for host in &self.excluded {
            let _ = write!(text, "\nthe directory of {host} is excluded");
        }
        text
    }
}

/// The part of a [`RecoveryPlan`] for one cohort, or for the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupRecovery {
    /// The Raft group.
    pub group: RaftGroupId,
    /// The group name, such as `cohort 3` or `catalog`.
    pub name: String,
    /// The planned action.
    pub action: RecoveryAction,
    /// The group's reachable replicas.
    pub replicas: Vec<PlannedReplica>,
    /// The group's unreachable hosts, which may hold writes that no other host has.
    pub unreachable: BTreeSet<HostId>,
}

impl GroupRecovery {
    /// The Raft term in which the source replica becomes the group's only member.
    pub fn forced_term(&self) -> u64 {
        self.replicas.iter().filter_map(|it| it.term).max().unwrap_or(0).saturating_add(TERM_GAP)
    }

    /// The hosts whose replicas are discarded.
    pub fn discarded(&self) -> impl Iterator<Item = HostId> + '_ {
        self.replicas.iter().filter(|it| it.discard).map(|it| it.host)
    }
}

/// The recovery action for a Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum RecoveryAction {
    /// One replica becomes the only member, and the others are rebuilt from it.
    Force {
        /// The host of the source replica.
        source: HostId,
    },
    /// The group keeps its majority, and only diverged replicas are discarded.
    Discard,
    /// The replicas have conflicting writes, and the operator has not chosen which to keep. A plan
    /// with this action cannot be executed.
    Undecided,
    /// A resharding has replaced the cohort, so the only option is to discard its diverged
    /// replicas, but the operator has not agreed to this. A plan with this action cannot be
    /// executed.
    Replaced,
    /// No reachable peer has a readable replica. The group stays unavailable.
    NoCopy,
}

/// A reachable replica in a [`GroupRecovery`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PlannedReplica {
    /// The replica's host.
    pub host: HostId,
    /// The replica's condition.
    pub condition: ReplicaCondition,
    /// The replica's latest known term. This and the next two fields are `None` if the replica
    /// cannot be opened.
    pub term: Option<u64>,
    /// The total number of entries ever appended to the replica's log.
    pub entries: Option<u64>,
    /// An upper bound on the timestamps of the writes that the replica has applied. `None` for the
    /// catalog.
    pub ceiling: Option<TxClock>,
    /// Whether the replica will be deleted, even though it may hold acknowledged writes that the
    /// others lack.
    pub discard: bool,
}
