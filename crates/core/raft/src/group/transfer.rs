//! Raft leadership transfer to another replica.

use super::{Group, GroupError, MemberStatus, RaftGroupStatus};
use crate::core::CommitWait;
use crate::core::{Core, NotTaken};
use crate::machine::Machine;
use crate::peers::ReplicaAddr;
use futures_util::FutureExt;
use skein_model::{ReplicaId, StoreId};
use std::time::Duration;
use tokio::time::Instant;

/// The maximum lag, in entries, at which it is worth waiting for a member to catch up, so that it
/// can become a voter or the leader.
pub(super) const LAG_MAX: u64 = 256;

impl<M: Machine> Group<M> {
    /// Transfers leadership to the given replica and waits until it becomes the leader. The group
    /// rejects proposals during the transfer, which takes a few round trips. This replica gives up
    /// its lease for the rest of the term as soon as the transfer starts.
    ///
    /// # Errors
    ///
    /// Returns [`GroupError::NotLeader`] if this replica is not the leader;
    /// [`GroupError::Membership`] if the target is not a voter, is too far behind or does not
    /// respond; or [`GroupError::NoQuorum`] if the target does not take over in time. In the last
    /// case another election follows soon. Dropping the future does not stop a transfer that has
    /// begun.
    pub async fn transfer(&self, to: StoreId) -> Result<(), GroupError> {
        let group = self.clone();
        let done = tokio::spawn(async move { group.hand_over(to).await }.boxed());
        match done.await {
            Ok(done) => done,
            Err(error) => {
                Err(GroupError::NoQuorum(format!("the leadership transfer was interrupted: {error}")))
            }
        }
    }

    async fn hand_over(&self, to: StoreId) -> Result<(), GroupError> {
        let inner = &*self.inner;
        let mut role = inner.role.clone();
        let ReplicaAddr { store: me, .. } = inner.me;
        let term = {
            let role = role.borrow_and_update();
            if !role.leading {
                return Err(GroupError::NotLeader { leader: role.leader });
            }
            role.term
        };
        if to == me {
            return Ok(());
        }
        let transferee = self.transferee(to)?;
        // Probe the target first, because a process that has just exited still appears alive for
        // one lease period. Transferring leadership to it would block writes until the next
        // election.
        if !self.confirms_readiness(transferee, term).await {
            return Err(GroupError::Membership(format!("{to} is not responding, or is catching up")));
        }
        inner.machine.prepare_transfer().await;
        match inner.engine.update(|core, _| core.hand_over(term, transferee.0)) {
            Ok(()) => {}
            Err(NotTaken::NotLeader) => return Err(GroupError::NotLeader { leader: role.borrow().leader }),
            Err(NotTaken::Changing) => {
                return Err(GroupError::Membership("a leadership transfer is already in progress".into()));
            }
        }
        // Wait for the term to change. The target's vote request carries the new term, and should
        // arrive well within one lease period.
        let election_timeout = inner.timing.lease;
        let changed = {
            let changed = tokio::time::timeout(election_timeout, role.wait_for(|role| role.term != term));
            changed.await.is_ok_and(|waited| waited.is_ok())
        };
        if changed {
            let takes_over = role.wait_for(|role| role.leader.is_some_and(|leader| leader.store == to));
            let led =
                tokio::time::timeout(election_timeout, takes_over).await.is_ok_and(|waited| waited.is_ok());
            let missed = || GroupError::NoQuorum("another replica may have been elected instead".into());
            return if led { Ok(()) } else { Err(missed()) };
        }
        // The transfer failed, and proposals are rejected for the rest of this term, so force an
        // election.
        inner.engine.update(|core, now| core.end_term(term, now));
        Err(GroupError::NoQuorum(format!("{to} did not become the leader within {election_timeout:?}")))
    }

    /// Returns what is delaying this leader's uncommitted entries.
    pub fn commit_wait(&self) -> CommitWait {
        self.inner.engine.look(Core::commit_wait)
    }

    /// Whether this replica has yet to persist entries that the group has committed, or could have
    /// committed without it.
    pub fn is_left_behind(&self) -> bool {
        self.inner.engine.look(Core::is_left_behind)
    }

    /// Whether this replica is the leader and the other replicas could elect a new leader and
    /// commit without it.
    pub fn others_suffice(&self) -> bool {
        self.inner.engine.look(|core| core.others_suffice(Instant::now()))
    }

    /// Whether this replica is the leader and a quorum, including itself, has responded within one
    /// lease period.
    pub fn has_quorum(&self) -> bool {
        self.inner.engine.look(|core| core.has_quorum(Instant::now()))
    }

    /// Probes a member, and waits up to one lease period until it has responded and has persisted
    /// the entries committed so far. A slower member could not take over in time.
    async fn confirms_readiness(&self, member: ReplicaId, term: u64) -> bool {
        let engine = &self.inner.engine;
        let Ok((stamp, _)) = engine.update(|core, now| core.confirm(now)) else { return false };
        let committed = engine.look(Core::committed);
        let is_ready = || {
            engine.look(|core| core.has_responded(member.0, stamp) && core.has_written(member.0, committed))
        };
        let heard = self.until(|| is_ready() || !engine.look(|core| core.is_leader(term)));
        tokio::time::timeout(self.inner.timing.lease, heard).await.is_ok() && is_ready()
    }

    /// Returns the ID of the replica at store `to` if it can take over, or an error explaining why
    /// it cannot.
    pub(super) fn transferee(&self, to: StoreId) -> Result<ReplicaId, GroupError> {
        let status = self.status();
        let mut why = GroupError::Membership(format!("{to} is not a member"));
        for member in status.members.iter().filter(|member| member.replica.store == to) {
            match self.check_can_lead(&status, member) {
                Ok(()) => return Ok(member.replica_id),
                Err(error) => why = error,
            }
        }
        Err(why)
    }

    /// Checks that a member is a voter and is nearly caught up.
    fn check_can_lead(&self, status: &RaftGroupStatus, member: &MemberStatus) -> Result<(), GroupError> {
        let refused = |why: String| Err(GroupError::Membership(format!("{} {why}", member.replica_id)));
        if !status.leading {
            return Err(GroupError::NotLeader { leader: status.leader });
        }
        if !member.voter {
            return refused("is not a voter".to_owned());
        }
        // Reject a member that needs a snapshot even if it lags by only a few entries, because the
        // snapshot may contain many rows.
        let log_start = self.inner.engine.look(|core| core.ids().start());
        if member.snapshot.is_some()
            || status.log_end.saturating_sub(status.lag(member).unwrap_or(u64::MAX)) < log_start
        {
            return refused("must receive a snapshot first".to_owned());
        }
        match status.lag(member) {
            Some(behind) if behind <= LAG_MAX => {}
            behind => return refused(format!("is {} entries behind", behind.unwrap_or(status.log_end))),
        }
        if member.silent.is_none_or(|silent| self.inner.timing.lease < silent) {
            return refused("has not responded recently".to_owned());
        }
        Ok(())
    }

    /// How long an election may take.
    pub(super) fn election_patience(&self) -> Duration {
        self.inner.timing.lease + self.inner.timing.campaign_spread
    }
}
