//! The cohort replicas running on this peer.

use skein_cohort::{Cohort, RequestError};
use skein_model::RaftGroupId;
use skein_model::locked;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use tokio::time::Instant;

/// The cohort replicas running on this peer.
#[derive(Default)]
pub(crate) struct Groups {
    open: Mutex<BTreeMap<RaftGroupId, Cohort>>,
    /// Why a replica failed to open, and when the next attempt is due.
    failed: Mutex<BTreeMap<RaftGroupId, (RequestError, Instant)>>,
}

impl Groups {
    pub(crate) fn open(&self) -> MutexGuard<'_, BTreeMap<RaftGroupId, Cohort>> {
        locked(&self.open)
    }

    pub(crate) fn failed(&self) -> MutexGuard<'_, BTreeMap<RaftGroupId, (RequestError, Instant)>> {
        locked(&self.failed)
    }

    /// The replica of a group.
    pub(crate) fn get(&self, group: RaftGroupId) -> Option<Cohort> {
        self.open().get(&group).cloned()
    }

    /// All replicas, by group.
    pub(crate) fn all(&self) -> Vec<(RaftGroupId, Cohort)> {
        self.open().iter().map(|(group, cohort)| (*group, cohort.clone())).collect()
    }

    /// Removes a replica from the list. The caller closes it.
    pub(crate) fn close(&self, group: RaftGroupId) {
        self.open().remove(&group);
        self.failed().remove(&group);
    }

    /// The replicas that failed to open because of corruption, with error details.
    pub(crate) fn damaged(&self) -> Vec<(RaftGroupId, String)> {
        let failed = self.failed();
        let damaged = failed.iter().filter_map(|(group, (why, _))| match why {
            RequestError::Damaged { detail } => Some((*group, detail.clone())),
            _ => None,
        });
        damaged.collect()
    }

    /// The reason that a replica stopped or failed to open.
    pub(crate) fn failure(&self, group: RaftGroupId) -> Option<String> {
        let stopped = self
            .get(group)
            .filter(|cohort| !cohort.is_relocating())
            .and_then(|cohort| cohort.failure())
            .map(|error| error.to_string());
        stopped.or_else(|| self.failed().get(&group).map(|(why, _)| why.to_string()))
    }
}
