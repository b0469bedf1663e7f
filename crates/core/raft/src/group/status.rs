//! The status of a group.

use super::Group;
use crate::machine::Machine;
use crate::peers::ReplicaAddr;
use crate::shell::health::Failure;
use crate::shell::inbound::FailedCopies;
use crate::shell::outbound::SnapshotProgress;
use skein_model::ReplicaId;
use std::time::Duration;
use tokio::time::Instant;

/// One replica's view of its group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftGroupStatus {
    /// The address of this replica.
    pub me: ReplicaAddr,
    /// The ID of this replica.
    pub replica_id: ReplicaId,
    /// The latest known term.
    pub term: u64,
    /// The leader of that term, if known.
    pub leader: Option<ReplicaAddr>,
    /// Whether this replica is the leader and has applied all entries from earlier terms.
    pub leading: bool,
    /// Whether the group has a leader that a majority follows; see [`Group::is_led`].
    pub led: bool,
    /// The index of the next entry, which equals the log length including purged entries.
    pub log_end: u64,
    /// The number of entries known to be committed.
    pub committed_end: u64,
    /// The number of entries applied on this replica.
    pub applied_end: u64,
    /// The size of this group's entries in the log, in bytes.
    pub log_bytes: u64,
    /// The latest proposed members.
    pub members: Vec<MemberStatus>,
    /// The latest committed voters.
    pub committed_voters: Vec<ReplicaAddr>,
    /// Whether a membership change is in progress: there are two sets of voters, or the latest
    /// membership is not committed yet.
    pub changing: bool,
    /// The snapshots that this replica has failed to receive since the last success.
    pub failed_copies: Option<FailedCopies>,
    /// Why this replica has stopped, if it has.
    pub failure: Option<Failure>,
}

/// One member of a group. Only the leader knows a member's progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    /// The address of the replica.
    pub replica: ReplicaAddr,
    /// The ID of the replica.
    pub replica_id: ReplicaId,
    /// Whether the member is a voter, not a learner.
    pub voter: bool,
    /// The number of entries that the member has; `None` if unknown.
    pub log_end: Option<u64>,
    /// The time since the leader sent the last message that the member has acknowledged. `None` if
    /// it has never responded, or if this replica is not the leader.
    pub silent: Option<Duration>,
    /// The progress of the snapshot that is being sent to the member.
    pub snapshot: Option<SnapshotProgress>,
}

impl RaftGroupStatus {
    /// The number of entries by which a member lags, as far as the leader knows.
    pub fn lag(&self, member: &MemberStatus) -> Option<u64> {
        member.log_end.map(|end| self.log_end.saturating_sub(end))
    }
}

impl<M: Machine> Group<M> {
    /// Whether the group has a leader that a majority follows, as far as this replica knows.
    /// Becomes false within three seconds of a leader losing its majority or a follower losing its
    /// leader. That limit is longer than an election takes.
    pub fn is_led(&self) -> bool {
        self.inner.engine.look(|core| core.is_led(Instant::now()))
    }

    /// The current status.
    pub fn status(&self) -> RaftGroupStatus {
        let inner = &*self.inner;
        let role = *inner.role.borrow();
        let applied_end = inner.engine.applied();
        inner.engine.look(|core| {
            let (effective, committed, now) = (core.effective(), core.committed_members(), Instant::now());
            let log_end = core.ids().end();
            let members = effective.membership.nodes().iter().map(|(node, replica)| {
                let me = *node == inner.replica_id.0;
                let known = core.member_progress(*node, now);
                MemberStatus {
                    replica: *replica,
                    replica_id: ReplicaId(*node),
                    voter: effective.membership.is_voter(*node),
                    log_end: if me { Some(log_end) } else { known.map(|known| known.end) },
                    silent: if me { Some(Duration::ZERO) } else { known.and_then(|known| known.silent) },
                    snapshot: inner.outbound.progress(*node),
                }
            });
            let voters = committed.membership.nodes().iter();
            let voters = voters.filter(|(node, _)| committed.membership.is_voter(**node));
            RaftGroupStatus {
                me: inner.me,
                replica_id: inner.replica_id,
                term: role.term,
                leader: role.leader,
                leading: role.leading,
                led: core.is_led(now),
                log_end,
                committed_end: core.committed(),
                applied_end,
                log_bytes: inner.engine.log.bytes_live(),
                members: members.collect(),
                committed_voters: voters.map(|(_, replica)| *replica).collect(),
                changing: effective.at != committed.at || effective.membership.is_joint(),
                failed_copies: inner.inbound.failed(log_end),
                failure: inner.engine.health.failure(),
            }
        })
    }
}
