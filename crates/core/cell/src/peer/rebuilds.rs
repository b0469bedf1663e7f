//! The status of the replica rebuilds on this peer; see `tasks/rebuild.rs`.

use skein_model::RaftGroupId;
use skein_model::locked;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use tokio::time::Instant;

/// The replicas that are being rebuilt.
#[derive(Default)]
pub(crate) struct Rebuilds(Mutex<RebuildState>);

#[derive(Default)]
pub(crate) struct RebuildState {
    pub(crate) cases: BTreeMap<RaftGroupId, RebuildCase>,
    /// Replicas that are not yet voters and have no known leader, with the time at which each
    /// entered that state.
    pub(crate) unled: BTreeMap<RaftGroupId, Instant>,
    /// When replicas were last replaced by new ones.
    pub(crate) renewed: BTreeMap<RaftGroupId, Instant>,
}

pub(crate) struct RebuildCase {
    pub(crate) why: String,
    pub(crate) since: Instant,
    /// What must happen before the replica can be replaced. `None` once it has been replaced.
    pub(crate) waits_for: Option<RebuildWait>,
}

/// Why a replica cannot be replaced yet.
pub(crate) enum RebuildWait {
    /// The replica will be replaced once this condition is met.
    For(String),
    /// The replica cannot be replaced without `skein recover`, for this reason.
    Operator(&'static str),
}

impl Rebuilds {
    pub(crate) fn state(&self) -> MutexGuard<'_, RebuildState> {
        locked(&self.0)
    }
}
