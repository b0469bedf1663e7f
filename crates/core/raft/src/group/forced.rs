//! Forced reconfiguration of a group that has lost its majority, like etcd's `--force-new-cluster`.
//!
//! This step can lose committed entries, so only an operator's command may trigger it.

use super::Group;
use crate::codec::decode_place;
use crate::lineage::Lineage;
use crate::machine::Machine;
use crate::membership::Membership;
use crate::shell::health::Failure;
use crate::shell::{durably, recover};
use crate::types::{LeaderId, LogEntry, LogId, Payload, Vote};
use serde::{Deserialize, Serialize};
use skein_model::{HostId, ReplicaId};
use std::collections::BTreeSet;

/// A summary of a replica's state, for comparison with other replicas of its group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaSummary {
    /// The ID of the replica.
    pub replica_id: ReplicaId,
    /// The latest term that the replica has seen.
    pub term: u64,
    /// The term of the last entry, and the log length including purged entries. Raft considers the
    /// log with the greatest pair the most up to date.
    pub last: (u64, u64),
    /// The lineage of the entries that are known to be committed.
    pub committed: Lineage,
    /// The sets of voters: none before the replica has members, two during a change.
    pub voters: Vec<BTreeSet<ReplicaId>>,
    /// The hosts of all members, learners included.
    pub hosts: BTreeSet<HostId>,
}

impl ReplicaSummary {
    /// Whether the votes of `replicas`, which include this replica, are enough to elect it.
    pub fn is_electable_by(&self, replicas: &[&ReplicaSummary]) -> bool {
        let votes = |id: &&ReplicaId| replicas.iter().any(|it| it.replica_id == **id && it.last <= self.last);
        let is_majority =
            |voters: &BTreeSet<ReplicaId>| voters.len() < 2 * voters.iter().filter(votes).count();
        !self.voters.is_empty() && self.voters.iter().all(is_majority)
    }
}

impl<M: Machine> Group<M> {
    /// Summarises this replica's state. Also works after it has stopped.
    pub fn summary(&self) -> ReplicaSummary {
        self.inner.engine.look(|core| {
            let ids = |voters: &BTreeSet<u64>| voters.iter().copied().map(ReplicaId).collect();
            ReplicaSummary {
                replica_id: self.inner.replica_id,
                term: core.term(),
                last: (core.ids().last().map_or(0, |last| last.leader.term), core.ids().end()),
                committed: core.lineage(),
                voters: core.membership().configs().iter().map(ids).collect(),
                hosts: core.membership().nodes().values().map(|replica| replica.host).collect(),
            }
        })
    }

    /// Closes the replica and durably appends an entry that makes it the sole member. When
    /// reopened, the replica becomes the leader, commits its entire log, and adds other members in
    /// the usual way.
    ///
    /// `term` must be higher than the term of every replica that may contact this one, and the
    /// caller must ensure that the former members can no longer form a majority.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be read or written. The call may be retried.
    pub async fn force_single_member(&self, term: u64) -> Result<(), Failure> {
        self.close().await;
        let (log, node) = (&self.inner.engine.log, self.inner.replica_id.0);
        let place = self.inner.machine.place().map(decode_place).transpose();
        let place = place.map_err(|error| Failure::Damaged(error.to_string()))?.unwrap_or_default();
        // Reload the state from the log, because a stopped replica may have entries in memory that
        // were never written.
        let stored = recover(log, &place)?;
        let term = term.max(stored.vote.term + 1);
        let id = LogId { leader: LeaderId { term, node }, index: stored.ids.end() };
        let entry = LogEntry::new(id, Payload::Membership(Membership::of([(node, self.inner.me)].into())));
        let failed = |error| Failure::from(&error);
        durably(|done| log.save_vote(&Vote { term, node }, done)).await.map_err(failed)?;
        durably(|done| log.write(&[entry], done)).await.map_err(failed)
    }
}
