//! Compaction throttling: compactions pause at intervals while there are writes.
//!
//! Writers wait for one another and leave the CPUs partly idle. Yet a compaction that fills the
//! gaps, at whatever priority, costs them up to two fifths of their throughput. All compactions
//! together need less than a tenth of the time. They therefore use about that share continuously,
//! rather than half of the time in bursts, and use more the further they fall behind.

use super::LsmShared;
use crate::engine::Keyspace;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Length of a pause relative to the work before it, while no runs wait to be merged. It falls in
/// proportion to the number of waiting runs.
const REST: f64 = 16.0;

/// The longest pause.
const REST_MAX: Duration = Duration::from_millis(50);

/// If any store has this many runs, as counted by [`LsmShared::note_runs`], no compaction pauses:
/// one thread serves all stores.
const RUNS_BEHIND: u64 = 19;

/// The pauses of one compaction.
#[derive(Default)]
pub(super) struct CompactionPause {
    /// When the last pause ended, and the sequence number that writes had reached by then.
    last: Option<(Instant, u64)>,
}

impl CompactionPause {
    /// Called after each millisecond or so of merging. Pauses if there were writes meanwhile and no
    /// merge is urgent. A compaction of a whole keyspace never pauses, because its duration decides
    /// when the next one may begin.
    pub(super) fn look(&mut self, shared: &LsmShared, keyspace: Keyspace) {
        let written = shared.visible.load(Ordering::Relaxed);
        let (runs, max) = (shared.images[keyspace.slot()].sizes().l0_runs, runs_max(keyspace));
        if let Some((since, before)) = self.last
            && before != written
            && runs < max
            && shared.rewritten[keyspace.slot()].load(Ordering::Relaxed) == 0
            && shared.core.most_runs() < RUNS_BEHIND
        {
            let rest = REST * (max - runs) as f64 / max as f64;
            std::thread::sleep(since.elapsed().mul_f64(rest).min(REST_MAX));
        }
        self.last = Some((Instant::now(), shared.visible.load(Ordering::Relaxed)));
    }
}

/// With more runs than this, a merge is overdue; see `L0_RUNS` and `PAST_RUNS`.
fn runs_max(keyspace: Keyspace) -> usize {
    match keyspace {
        Keyspace::Past => 110,
        Keyspace::Head | Keyspace::Tx | Keyspace::Meta => 10,
    }
}
