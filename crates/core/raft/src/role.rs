//! A replica's role, and the result of a proposal.

use crate::peers::ReplicaAddr;

/// A replica's role in its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Role {
    /// The latest term that the replica has seen.
    pub term: u64,
    /// The leader of that term, if known.
    pub leader: Option<ReplicaAddr>,
    /// Whether this replica is the leader for `term` and has applied all entries from earlier
    /// terms.
    pub leading: bool,
}

/// The result of a proposed command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProposalResult {
    /// The command is committed, and applied on this replica.
    Applied {
        /// The command's log index.
        index: u64,
    },
    /// The command is not committed and never will be.
    NotWritten {
        /// The current leader, as far as this replica knows.
        leader: Option<ReplicaAddr>,
    },
    /// The outcome is unknown: the command may be committed, now or later.
    Unknown {
        /// The reason why the outcome is unknown.
        why: String,
    },
}
