//! The requested reclaims of deleted data, and their results; see `tasks/reclaim.rs`.

use skein_model::RaftGroupId;
use skein_model::locked;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::Instant;

/// Reclaim requests from administrators, by Raft group.
#[derive(Default)]
pub(crate) struct Reclaims(Mutex<BTreeMap<RaftGroupId, Progress>>);

#[derive(Debug, Default, Clone)]
pub(crate) struct Progress {
    pub(crate) asked: Option<Instant>,
    pub(crate) running: bool,
    /// Bytes on disk that were freed since the request.
    pub(crate) freed: u64,
    pub(crate) trouble: Option<String>,
}

impl Reclaims {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<RaftGroupId, Progress>> {
        locked(&self.0)
    }

    pub(crate) fn change(&self, group: RaftGroupId, change: impl FnOnce(&mut Progress)) {
        change(self.lock().entry(group).or_default());
    }

    /// Requests a reclaim, or joins one in progress.
    pub(crate) fn ask(&self, group: RaftGroupId) {
        self.change(group, |it| {
            let freed = if it.running || it.asked.is_some() { it.freed } else { 0 };
            *it = Progress { asked: Some(Instant::now()), running: it.running, freed, trouble: None };
        });
    }

    /// Whether a reclaim was requested at least this long ago.
    pub(crate) fn asked(&self, group: RaftGroupId, ago: Duration) -> bool {
        let asked = self.lock().get(&group).and_then(|it| it.asked);
        asked.is_some_and(|asked| ago <= asked.elapsed())
    }

    pub(crate) fn progress(&self, group: RaftGroupId) -> Progress {
        self.lock().get(&group).cloned().unwrap_or_default()
    }
}
