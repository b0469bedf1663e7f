//! Incremental Raft membership changes towards a target set, using learners and joint consensus.
//! Every step can be retried: a new leader resumes the change, and the target may be updated at any
//! time.
//!
//! New members start as learners and become voters once they have nearly caught up, so the group
//! never depends on a lagging replica. The voters then change together through a joint
//! configuration (Ongaro, "Consensus: Bridging Theory and Practice", 2014, 4.3).
//!
//! The target is a set of stores. Each store reports the ID of its current replica
//! ([`super::replica_ids`]), which replaces any member whose replica no longer exists in that
//! store. A leader that is not in the target promotes all target replicas to voters, transfers
//! leadership, and lets its successor complete the change.

use super::transfer::LAG_MAX;
use super::{Group, GroupError, MemberStatus, RaftGroupStatus};
use crate::core::NotTaken;
use crate::machine::Machine;
use crate::membership::Change;
use crate::peers::ReplicaAddr;
use crate::types::LogId;
use skein_model::failpoint::{self, Step};
use skein_model::probe::{self, Probe};
use std::collections::BTreeSet;

/// The maximum number of voters. More would slow down every write and make the membership record
/// long.
const VOTERS_MAX: usize = 64;

/// The state of a membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reconcile {
    /// The committed membership matches the target.
    Done,
    /// These replicas were added as learners.
    Added(Vec<ReplicaAddr>),
    /// These learners have not yet caught up.
    CatchingUp(Vec<MemberStatus>),
    /// A voter change is in progress or not yet committed.
    Changing {
        /// Old or new voters that have not responded for a while.
        silent: Vec<ReplicaAddr>,
    },
    /// Leadership was transferred to a remaining member, which continues the change.
    HandedOver(ReplicaAddr),
    /// No target replica can take over yet. Contains the reason.
    Waiting(String),
}

impl<M: Machine> Group<M> {
    /// Performs one step of a membership change towards exactly these voters and no other members,
    /// and returns the state of the change. Repeat the call, about once a second, until it returns
    /// [`Reconcile::Done`].
    ///
    /// # Errors
    ///
    /// Returns [`GroupError::NotLeader`] if this replica is not the leader, or
    /// [`GroupError::Membership`] if the set is empty, is too large or lists a host twice. Dropping
    /// the future does not stop a step that has begun.
    pub async fn reconcile(&self, wanted: &BTreeSet<ReplicaAddr>) -> Result<Reconcile, GroupError> {
        check_wanted(wanted)?;
        let status = self.status();
        if !status.leading {
            return Err(GroupError::NotLeader { leader: status.leader });
        }
        if status.changing {
            // Wait for the change in progress. It completes automatically, even if an earlier
            // leader started it.
            return Ok(self.changing(&status));
        }
        let (at, voters) = self.inner.engine.look(|core| {
            let members = core.effective();
            (members.at, members.membership.voters().collect::<BTreeSet<u64>>())
        });
        let chosen = self.choose(wanted, &status).await;
        if self.inner.role.borrow().term != status.term {
            // The term changed while the replica IDs were being queried, so the responses are no
            // longer valid.
            return Err(GroupError::NotLeader { leader: self.inner.role.borrow().leader });
        }
        let ids: BTreeSet<u64> = chosen.replica_ids.keys().copied().collect();
        let nodes: BTreeSet<u64> = status.members.iter().map(|member| member.replica_id.0).collect();
        let mut missing = chosen.replica_ids.clone();
        missing.retain(|replica_id, _| !nodes.contains(replica_id));
        if !missing.is_empty() {
            let added = missing.values().copied().collect();
            self.change(Change::Learn(missing), &status, at)?;
            // From this point, the pending membership change prevents replica deletion.
            drop(chosen);
            self.settle(&status).await;
            return Ok(Reconcile::Added(added));
        }
        if !chosen.unknown.is_empty() {
            let why: Vec<String> = chosen.unknown.iter().map(|(_, why)| why.clone()).collect();
            return Ok(Reconcile::Waiting(why.join("; ")));
        }
        drop(chosen);
        let behind = self.lagging(&(&ids - &voters), &status).await;
        if !behind.is_empty() {
            return Ok(Reconcile::CatchingUp(behind));
        }
        let me = self.inner.replica_id.0;
        if !ids.contains(&me) {
            return self.leave(wanted, ids, voters, at, &status).await;
        }
        if voters != ids {
            if let Some(waiting) = self.missing_quorum(&ids) {
                return Ok(waiting);
            }
            self.change(Change::Vote(ids), &status, at)?;
            failpoint::pass(self.inner.me.host, Step::VotersChanging).await;
            return Ok(self.settle(&status).await);
        }
        let learners: BTreeSet<u64> = nodes.difference(&ids).copied().collect();
        if !learners.is_empty() {
            self.change(Change::Leave(learners), &status, at)?;
            return Ok(self.settle(&status).await);
        }
        Ok(Reconcile::Done)
    }

    /// Returns the learners that are not ready to vote.
    ///
    /// A small lag is not enough, because a few entries or the snapshot that replaces them may hold
    /// gigabytes. A learner must also persist, within one lease period, every entry that `status`
    /// reports as committed (Ongaro, 4.2.1).
    async fn lagging(&self, learners: &BTreeSet<u64>, status: &RaftGroupStatus) -> Vec<MemberStatus> {
        let mut lagging = status.members.clone();
        lagging.retain(|it| learners.contains(&it.replica_id.0) && it.replica_id != status.replica_id);
        let is_near = |it: &MemberStatus| status.lag(it).is_some_and(|lag| lag <= LAG_MAX);
        let is_ready = |it: &MemberStatus| {
            self.inner.engine.look(|core| core.has_written(it.replica_id.0, status.committed_end))
        };
        if lagging.iter().all(is_near) {
            let ready = self.until(|| lagging.iter().all(is_ready));
            // After a timeout, the result lists the learners that were too slow.
            let _ = tokio::time::timeout(self.inner.timing.lease, ready).await;
        }
        lagging.retain(|it| !is_near(it) || !is_ready(it));
        lagging
    }

    /// Removes this leader, which is not in the target.
    async fn leave(
        &self,
        wanted: &BTreeSet<ReplicaAddr>,
        mut ids: BTreeSet<u64>,
        voters: BTreeSet<u64>,
        at: Option<LogId>,
        status: &RaftGroupStatus,
    ) -> Result<Reconcile, GroupError> {
        // A leader elected during a voter change may have completed a change that removed its own
        // vote. It then has no influence on the choice of the next leader.
        let is_member = status.members.iter().any(|member| member.replica_id == self.inner.replica_id);
        if is_member && !ids.is_subset(&voters) {
            ids.insert(self.inner.replica_id.0);
            if let Some(waiting) = self.missing_quorum(&ids) {
                return Ok(waiting);
            }
            self.change(Change::Vote(ids), status, at)?;
            return Ok(self.settle(status).await);
        }
        let mut why = String::new();
        let others = status.members.iter().filter(|member| !is_member && member.voter);
        for replica in wanted.iter().copied().chain(others.map(|member| member.replica)) {
            if let Err(error) = self.transferee(replica.store) {
                why = error.to_string();
                continue;
            }
            return match self.transfer(replica.store).await {
                Ok(()) => {
                    if !voters.contains(&self.inner.replica_id.0) {
                        probe::reached(Probe::LeaderWithoutVote);
                    }
                    Ok(Reconcile::HandedOver(replica))
                }
                Err(error @ (GroupError::NotLeader { .. } | GroupError::Stopped(_))) => Err(error),
                Err(error) => Ok(Reconcile::Waiting(error.to_string())),
            };
        }
        Ok(Reconcile::Waiting(why))
    }

    /// Returns a reason to wait unless a majority of these replicas is responding. Without that
    /// majority, making them the voters would block all commits, including an entry that reverts
    /// the change.
    fn missing_quorum(&self, ids: &BTreeSet<u64>) -> Option<Reconcile> {
        let status = self.status();
        let election_timeout = self.inner.timing.lease;
        let is_responsive =
            |member: &&MemberStatus| member.silent.is_some_and(|silent| silent <= election_timeout);
        let wanted = || status.members.iter().filter(|member| ids.contains(&member.replica_id.0));
        if ids.len() < 2 * wanted().filter(is_responsive).count() {
            return None;
        }
        let silent =
            wanted().filter(|member| !is_responsive(member)).map(|member| member.replica.host.to_string());
        let silent: Vec<String> = silent.collect();
        Some(Reconcile::Waiting(format!("a majority to respond; no response from {}", silent.join(", "))))
    }

    /// Starts a change to the membership recorded in entry `at`, provided that the term still
    /// matches `status`.
    fn change(&self, change: Change, status: &RaftGroupStatus, at: Option<LogId>) -> Result<(), GroupError> {
        match self.inner.engine.update(|core, _| core.change(status.term, at, &change)) {
            Ok(()) => Ok(()),
            Err(NotTaken::NotLeader) => {
                Err(GroupError::NotLeader { leader: self.inner.role.borrow().leader })
            }
            Err(NotTaken::Changing) => {
                Err(GroupError::Membership("the members have changed in the meantime".into()))
            }
        }
    }

    /// Waits briefly for a change to complete.
    async fn settle(&self, status: &RaftGroupStatus) -> Reconcile {
        let done = self.until(|| !self.status().changing);
        // An unfinished change continues after the timeout.
        let _ = tokio::time::timeout(self.election_patience(), done).await;
        self.changing(status)
    }

    fn changing(&self, status: &RaftGroupStatus) -> Reconcile {
        let election_timeout = self.inner.timing.lease;
        let silent = status
            .members
            .iter()
            .filter(|member| member.voter && member.silent.is_none_or(|silent| election_timeout < silent));
        Reconcile::Changing { silent: silent.map(|member| member.replica).collect() }
    }
}

fn check_wanted(wanted: &BTreeSet<ReplicaAddr>) -> Result<(), GroupError> {
    let hosts: BTreeSet<_> = wanted.iter().map(|replica| replica.host).collect();
    let stores: BTreeSet<_> = wanted.iter().map(|replica| replica.store).collect();
    if wanted.is_empty() || VOTERS_MAX < wanted.len() {
        let text = format!("a group must have 1 to {VOTERS_MAX} members, not {}", wanted.len());
        return Err(GroupError::Membership(text));
    }
    if hosts.len() < wanted.len() || stores.len() < wanted.len() {
        return Err(GroupError::Membership("a host or a store is listed twice".into()));
    }
    Ok(())
}
