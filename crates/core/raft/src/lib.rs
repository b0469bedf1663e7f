//! Multi-Raft: the Raft consensus algorithm for many groups in one process.
//!
//! A [`Group`] is one replica: it keeps a log, applies committed entries to a [`Machine`], and
//! exchanges messages with the other replicas through [`Peers`]. The crate has three layers, from
//! the bottom up:
//!
//! * `core`: the Raft protocol logic. It takes events and returns effects, without reading the
//!   clock or performing I/O, so tests can explore every event ordering.
//! * `shell`: carries out the effects. The task or thread that delivers an event also appends,
//!   sends and applies the entries, so an entry costs few wake-ups.
//! * `group`: the public interface: proposals, members, leases, snapshots, status.
//!
//! See `examples/counter.rs` for a replicated counter.
#![forbid(unsafe_code)]

mod codec;
mod core;
#[doc(hidden)]
pub mod fuzzing;
mod group;
mod lineage;
mod machine;
mod membership;
mod peers;
mod role;
mod shell;
mod timing;
mod types;

pub use codec::{as_received, place_after, place_rests_on, place_skipping_to, position_at};
pub use core::CommitWait;
pub use group::{
    CopyRate, CopyThrottle, Group, GroupError, GroupOptions, MemberStatus, RaftGroupStatus, RebuildAdvice,
    Reconcile, Relocation, RelocationError, ReplicaSummary, SuspendClock, ask_to_rebuild, may_remove,
};
pub use lineage::Lineage;
pub use machine::{Chunk, CommittedEntry, Machine, MachineError, RestsOn, Staging, View};
pub use peers::{MessageOrder, NoPeers, PeerError, Peers, ReplicaAddr};
pub use role::{ProposalResult, Role};
pub use shell::health::{Failure, OnFailure};
pub use shell::inbound::FailedCopies;
pub use shell::outbound::{Load, SnapshotProgress, Throttle};
pub use shell::speed::Speed;
pub use timing::Timing;
