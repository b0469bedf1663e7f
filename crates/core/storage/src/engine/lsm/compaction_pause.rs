//! Compaction throttling: compactions pause periodically under write load.
//!
//! Under write load, the CPUs are partly idle because writers wait for one another. Even so, a
//! compaction that uses the idle time reduces write throughput by up to 40%, whatever priority it
//! runs at. Overall, compactions can keep up by running less than 10% of the time. They are
//! therefore paced at about that duty cycle, instead of running at 50% in bursts, and they speed up
//! if they fall behind.

use super::LsmShared;
use crate::engine::Keyspace;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The ratio of pause time to work time when there is no compaction backlog. The ratio decreases in
/// proportion to the number of runs waiting to be merged.
const REST: f64 = 16.0;

/// The longest pause.
const REST_MAX: Duration = Duration::from_millis(50);

/// The run count, as measured by [`LsmShared::note_runs`], at which throttling is disabled. A
/// backlog in any store disables throttling for all stores, because they share a compaction thread.
const RUNS_BEHIND: u64 = 19;

/// The throttling state for one compaction.
#[derive(Default)]
pub(super) struct CompactionPause {
    /// When the last pause ended, and the sequence number that writes had reached by then.
    last: Option<(Instant, u64)>,
}

impl CompactionPause {
    /// Throttles a compaction, which calls this about once per millisecond of work. Pauses if there
    /// have been writes since the last call and no merge is urgent. A full keyspace compaction
    /// never pauses, because the interval before the next full compaction is derived from its
    /// duration.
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

/// The number of runs above which a merge is overdue; see `L0_RUNS` and `PAST_RUNS`.
fn runs_max(keyspace: Keyspace) -> usize {
    match keyspace {
        Keyspace::Past => 110,
        Keyspace::Head | Keyspace::Tx | Keyspace::Meta => 10,
    }
}
