//! Slow-disk detection: whether a leader's own disk delays commits, and whether the other replicas
//! form a quorum without this one.

use super::{Core, Role};
use std::time::Duration;
use tokio::time::Instant;

/// What is delaying a leader's uncommitted entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitWait {
    /// All entries are committed, or this replica is not the leader.
    Nothing,
    /// A quorum of the other replicas has persisted all entries; only this replica's disk write is
    /// outstanding.
    OwnDisk,
    /// Waiting for the other replicas, and possibly for the local disk as well.
    Others,
}

impl Core {
    /// Returns what is delaying this leader's uncommitted entries.
    ///
    /// Only the newest entry is considered. Equally fast disks sync at different moments, so with
    /// several entries in flight, the other replicas may almost always have persisted some older
    /// entry before the leader.
    pub(crate) fn commit_wait(&self) -> CommitWait {
        match self.durable_on_others() {
            Some(end) if self.committed < self.ids.end() => {
                if self.ids.end() <= end {
                    CommitWait::OwnDisk
                } else {
                    CommitWait::Others
                }
            }
            _ => CommitWait::Nothing,
        }
    }

    /// Whether some entries are not yet durable on this replica and are either already committed or
    /// waiting only for this replica's disk.
    pub(crate) fn is_left_behind(&self) -> bool {
        self.durable < self.durable_on_others().unwrap_or(self.leader_committed)
    }

    /// The log position persisted by a quorum that excludes this replica, or `None` if this replica
    /// is not the leader.
    fn durable_on_others(&self) -> Option<u64> {
        let Role::Leader(leading) = &self.role else { return None };
        // The leader has no progress record for itself, so its position counts as 0, which excludes
        // it from the quorum.
        let matched = |node: u64| leading.followers.get(&node).map_or(0, |progress| progress.matched());
        Some(self.membership().reached(matched))
    }

    /// Whether this replica is the leader and a quorum of the others has responded within one lease
    /// period. They can then elect another leader and commit without this replica.
    pub(crate) fn others_suffice(&self, now: Instant) -> bool {
        let Role::Leader(leading) = &self.role else { return false };
        let is_responsive = |node: u64| {
            leading.followers.get(&node).is_some_and(|progress| {
                let sent = self.origin + Duration::from_micros(progress.acked());
                progress.acked() != 0 && now < sent + self.timing.lease
            })
        };
        self.membership().is_quorum(is_responsive)
    }

    /// Whether a follower has persisted the first `end` entries of this leader's log.
    pub(crate) fn has_written(&self, node: u64, end: u64) -> bool {
        matches!(&self.role, Role::Leader(leading)
            if leading.followers.get(&node).is_some_and(|progress| end <= progress.matched()))
    }
}
