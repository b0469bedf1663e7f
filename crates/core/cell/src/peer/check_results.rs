//! The hosts and leaders that this peer reached in the last check; see `tasks/checks.rs`.

use skein_model::HostId;
use skein_model::locked;
use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard};
use tokio::time::Instant;

/// The results of the last check, for the health check and the status.
#[derive(Default)]
pub(crate) struct CheckResults(Mutex<Reached>);

#[derive(Default)]
struct Reached {
    /// The hosts that could not be reached.
    unreachable: BTreeSet<HostId>,
    /// Another host that leads a cohort, and the time of its last report.
    leader: Option<(HostId, Instant)>,
}

impl CheckResults {
    fn reached(&self) -> MutexGuard<'_, Reached> {
        locked(&self.0)
    }

    /// The hosts that could not be reached.
    pub(crate) fn unreachable(&self) -> BTreeSet<HostId> {
        self.reached().unreachable.clone()
    }

    /// Another host that leads a cohort, and the time of its last report.
    pub(crate) fn leader(&self) -> Option<(HostId, Instant)> {
        self.reached().leader
    }

    /// Replaces the results.
    pub(crate) fn set(&self, unreachable: BTreeSet<HostId>, leader: Option<(HostId, Instant)>) {
        *self.reached() = Reached { unreachable, leader };
    }
}
