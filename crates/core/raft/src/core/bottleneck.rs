//! Slow-disk detection: whether a leader's own disk delays commits, and whether the other replicas
//! form a quorum without this one.

use super::{Core, Role};
use std::time::Duration;
use tokio::time::Instant;

/// What the uncommitted entries of a leader wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitWait {
    /// All of them are committed, or this replica does not lead.
    Nothing,
    /// A quorum of the other replicas has some of them durably; only this replica's disk is
    /// missing.
    OwnDisk,
    /// The other replicas, or all replicas.
    Others,
}

impl Core {
    /// What this leader's uncommitted entries wait for.
    pub(crate) fn commit_wait(&self) -> CommitWait {
        let Role::Leader(leading) = &self.role else { return CommitWait::Nothing };
        if self.ids.end() <= self.committed {
            return CommitWait::Nothing;
        }
        let matched = |node: u64| leading.followers.get(&node).map_or(0, |progress| progress.matched());
        // This replica has no progress record of its own, so it counts as having nothing.
        if self.durable < self.membership().reached(matched) {
            CommitWait::OwnDisk
        } else {
            CommitWait::Others
        }
    }

    /// Whether the group has committed entries that are not yet durable on this replica, or would
    /// have committed them but for this replica's disk.
    pub(crate) fn is_left_behind(&self) -> bool {
        match &self.role {
            Role::Leader(_) => self.commit_wait() == CommitWait::OwnDisk,
            _ => self.durable < self.leader_committed,
        }
    }

    /// Whether this replica leads and a quorum of the others has answered within a lease. They can
    /// then elect another leader and commit without this replica.
    pub(crate) fn others_suffice(&self, now: Instant) -> bool {
        let Role::Leader(leading) = &self.role else { return false };
        let answers = |node: u64| {
            leading.followers.get(&node).is_some_and(|progress| {
                let sent = self.origin + Duration::from_micros(progress.acked());
                progress.acked() != 0 && now < sent + self.timing.lease
            })
        };
        self.membership().is_quorum(answers)
    }

    /// Whether a follower has durably written an entry of this leader's term. Its disk then works,
    /// and it can be elected.
    pub(crate) fn has_written(&self, node: u64) -> bool {
        matches!(&self.role, Role::Leader(leading)
            if leading.followers.get(&node).is_some_and(|progress| leading.first < progress.matched()))
    }
}
