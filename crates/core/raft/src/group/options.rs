//! Raft group options.

use crate::peers::{Peers, ReplicaAddr};
use crate::shell::health::OnFailure;
use crate::shell::outbound::Throttle;
use crate::timing::Timing;
use skein_model::{RaftGroupId, ReplicaId};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Options for opening a replica.
#[derive(Clone)]
pub struct GroupOptions {
    /// The address of this replica.
    pub me: ReplicaAddr,
    /// The ID of this replica. It is created together with the replica's log and state machine, and
    /// is unique within the group.
    pub replica_id: ReplicaId,
    /// The ID of the group.
    pub group: RaftGroupId,
    /// The connections to the other replicas.
    pub peers: Arc<dyn Peers>,
    /// The timing of heartbeats and elections.
    pub timing: Timing,
    /// The origin of the heartbeat schedule, which repeats every [`Timing::heartbeat`]. All groups
    /// in a process should use the same origin, so that their heartbeats are coalesced, which is
    /// far cheaper.
    pub heartbeats_from: Instant,
    /// The random seed, which determines the order in which replicas start elections. It must
    /// differ between replicas and across process restarts.
    pub seed: u64,
    /// The state machine is checkpointed, and the log purged, when the log holds this many bytes
    /// since the last checkpoint.
    pub checkpoint_log_bytes: u64,
    /// Throttles the snapshots that this replica sends; `None` for no limit.
    pub throttle: Option<Arc<dyn Throttle>>,
    /// Reports how long the machine has been suspended; `None` if the machine cannot be suspended.
    pub suspend_clock: Option<SuspendClock>,
    /// Whether each read of the present is confirmed with a quorum (ReadIndex). Otherwise the
    /// leader relies on its lease, which is wrong after a pause that no clock has noticed.
    pub confirm_reads: bool,
    /// Called once when the replica stops permanently, including when it is closed.
    pub on_failure: OnFailure,
}

impl fmt::Debug for GroupOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupOptions")
            .field("me", &self.me)
            .field("group", &self.group)
            .finish_non_exhaustive()
    }
}

/// Returns the total time for which the machine has been suspended. A suspended leader's clock
/// stops while the other replicas elect a new leader.
pub type SuspendClock = Arc<dyn Fn() -> Duration + Send + Sync>;
