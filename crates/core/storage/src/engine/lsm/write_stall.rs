//! Write stalls, as in RocksDB: backpressure on writers while flushes or compactions are behind.

use super::{LsmShared, lock};
use crate::blocking::blocking_here;
use crate::disk::shown;
use crate::engine::EngineError;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The maximum number of wait intervals (`ROUND`) in a write stall. An interval ends early when a
/// flush or compaction completes.
const ROUNDS_MAX: u32 = 25;
const ROUND: Duration = Duration::from_millis(200);

/// The number of runs from which writes are delayed, as counted by [`LsmShared::note_runs`].
pub(super) const SLOWDOWN_RUNS: u64 = 24;
/// The delay of each write batch at [`SLOWDOWN_RUNS`].
const DELAY_MIN: Duration = Duration::from_millis(4);
/// The delay doubles with this number of additional runs.
const DOUBLING_RUNS: u64 = 8;

impl LsmShared {
    /// Whether flushes or compactions are so far behind that writes must wait.
    pub(super) fn is_behind(&self) -> bool {
        self.is_buffer_full() || SLOWDOWN_RUNS <= self.l0_runs.load(Ordering::Relaxed)
    }

    fn is_buffer_full(&self) -> bool {
        // Compare against the full buffer size. Under memory pressure, the write buffer shrinks and
        // is flushed sooner, but the write stall threshold is unchanged.
        self.core.write_buffer_full() <= self.core.unflushed()
    }

    /// The next wait interval of a write that has no room, or `None` if it has waited long enough.
    ///
    /// A full buffer stops writes, because memory is limited and a flush is short. A compaction
    /// backlog only slows them down, because a merge can take much longer than a request's timeout.
    fn next_wait(&self, waited: Duration) -> Option<Duration> {
        if self.is_buffer_full() {
            return Some(ROUND);
        }
        let excess = self.l0_runs.load(Ordering::Relaxed).saturating_sub(SLOWDOWN_RUNS);
        let delay = DELAY_MIN * 2u32.saturating_pow((excess / DOUBLING_RUNS) as u32);
        (waited < delay).then(|| (delay - waited).min(ROUND))
    }

    /// Whether a write may proceed. If not, flushes or compactions must catch up first.
    ///
    /// # Errors
    ///
    /// Fails if there is no room and waiting would not free any.
    fn has_room(&self) -> Result<bool, EngineError> {
        let is_behind = self.is_behind();
        self.stalled.store(is_behind, Ordering::Relaxed);
        if !is_behind {
            return Ok(true);
        }
        let (buffer, unflushed) = (self.core.write_buffer_full(), self.core.unflushed());
        let trouble = lock(&self.trouble).clone();
        match trouble {
            // The flush failed and will be retried. Until then, keep accepting writes in memory, up
            // to twice the write buffer size. This limit does not shrink when the write buffer is
            // temporarily reduced.
            Some(_) if unflushed < buffer.saturating_mul(2) => Ok(true),
            Some((_, true)) => Err(EngineError::Full { what: shown(&self.dir_guard.dir) }),
            Some((why, false)) => Err(EngineError::Io {
                what: format!("flush {}", shown(&self.dir_guard.dir)),
                source: std::io::Error::other(why),
            }),
            // Allow the write if this store uses little of the shared buffer, so that it is not
            // blocked by other stores whose flushes are failing.
            None if self.core.is_troubled() && self.unflushed.load(Ordering::Acquire) < buffer / 2 => {
                Ok(true)
            }
            // If compactions are failing, allow the write as long as the buffer has room, because
            // waiting would not reduce the number of runs.
            None => Ok(unflushed < buffer && lock(&self.unmerged).iter().any(Option::is_some)),
        }
    }

    /// Blocks the thread until there is space or the maximum write stall time has elapsed.
    pub(super) fn wait_for_room(&self) -> Result<(), EngineError> {
        let has_waited = self.waited.swap(false, Ordering::Relaxed);
        if self.has_room()? || has_waited {
            return Ok(());
        }
        blocking_here(|| {
            let started = std::time::Instant::now();
            for _ in 0..ROUNDS_MAX {
                let Some(wait) = self.next_wait(started.elapsed()) else { break };
                self.core.request_flush();
                self.core.wait_for_progress(wait);
                if self.has_room()? {
                    break;
                }
            }
            Ok(())
        })
    }

    /// Like [`LsmShared::wait_for_room`], but for async tasks. The next write does not stall again.
    /// Any error is returned by that write rather than by this method.
    pub(super) async fn room(self: Arc<Self>) {
        let started = tokio::time::Instant::now();
        for _ in 0..ROUNDS_MAX {
            // Register for the notification before checking, to avoid a lost wakeup.
            let progress = self.core.progressed();
            if self.has_room().unwrap_or(true) {
                return;
            }
            let Some(wait) = self.next_wait(started.elapsed()) else { break };
            self.core.request_flush();
            // Ignore the result, because the loop rechecks after both progress and a timeout.
            let _ = tokio::time::timeout(wait, progress).await;
        }
        self.waited.store(true, Ordering::Relaxed);
    }
}
