//! Background jobs run by the thread pool: checkpoints (memtable flushes) and compactions.

use super::pool::Core;
use super::write_stall::SLOWDOWN_RUNS;
use super::{LsmShared, checkpoint, lock};
use crate::blocking::{Urgency, at_low_priority};
use crate::disk::shown;
use crate::engine::{EngineStats, Keyspace};
use lsm_tree::AbstractTree;
use lsm_tree::compaction::Leveled;
use skein_model::Backoff;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// Largest target size of table files.
const TABLE_BYTES_MAX: u64 = 64 << 20;

/// The minimum target size for table files. With smaller tables, a large store would have too many
/// files.
const TABLE_BYTES_MIN: u64 = 4 << 20;

/// The number of runs in level 0 that triggers a merge into the next level. History has its own
/// threshold.
const L0_RUNS: u8 = 4;
const PAST_RUNS: u8 = 48;

/// The target table file size. While a compaction writes a table, the index holds one key per
/// block, and each key pins its source block in memory. The pinned blocks can be as large as the
/// whole table, so tables must be small relative to the memory budget.
pub(super) fn table_bytes(write_buffer_bytes: u64) -> u64 {
    (write_buffer_bytes / 4).clamp(TABLE_BYTES_MIN, TABLE_BYTES_MAX)
}

/// The backoff after a failed checkpoint or compaction. It doubles with each failure, up to the
/// maximum.
const RETRY_MAX: Duration = Duration::from_secs(10);
const RETRY_FIRST: Duration = Duration::from_millis(500);

/// The retry delay, given the number of earlier consecutive failures.
fn pause_after(failures: u32) -> Duration {
    Backoff::new(RETRY_FIRST, RETRY_MAX).after(failures.min(8) + 1)
}

/// Main function of the checkpoint threads.
pub(super) fn checkpoints(core: &Core) {
    while let Some(shared) = core.next_checkpoint() {
        let mut retry = None;
        // Skip the checkpoint if another caller has flushed everything in the meantime.
        if 0 < shared.unflushed.load(Ordering::Acquire) {
            match shared.run_checkpoint() {
                Ok(_) => shared.failures[0].store(0, Ordering::Relaxed),
                Err(e) => {
                    let pause = pause_after(shared.failures[0].fetch_add(1, Ordering::Relaxed));
                    tracing::error!(store = shown(&shared.dir_guard.dir), error = checkpoint::describe(&e), retry_in = ?pause, "checkpoint failed");
                    retry = Some(pause);
                }
            }
        }
        core.finish_checkpoint(shared, retry);
    }
}

/// The main loop of the threads that compact all keyspaces except history (`Past`).
pub(super) fn compactions(core: &Core) {
    compact(core, |keyspace| keyspace != Keyspace::Past);
}

/// The main loop of the threads that compact history (`Past`). History makes up most of the data,
/// so it has dedicated threads to avoid delaying the compactions that writers depend on.
pub(super) fn compactions_of_history(core: &Core) {
    compact(core, |keyspace| keyspace == Keyspace::Past);
}

/// Runs one merge at a time for each tree in turn. Under write load, a large tree always has
/// another merge due, and would otherwise starve the other trees until writes stall.
fn compact(core: &Core, of_these: impl Fn(Keyspace) -> bool) {
    while let Some((shared, keyspace)) = core.next_compaction(&of_these) {
        let mut retry = None;
        match compact_once(&shared, keyspace) {
            Ok(has_changed) => {
                retry = has_changed.then_some(Duration::ZERO);
                shared.failures[1 + keyspace.slot()].store(0, Ordering::Relaxed);
                lock(&shared.unmerged)[keyspace.slot()] = None;
            }
            Err(_) if shared.is_closing() => {}
            Err(e) => {
                let e = shared.compaction_error(keyspace, e);
                let pause = pause_after(shared.failures[1 + keyspace.slot()].fetch_add(1, Ordering::Relaxed));
                tracing::error!(store = shown(&shared.dir_guard.dir), keyspace = keyspace.name(), error = checkpoint::describe(&e), retry_in = ?pause, "compaction failed");
                lock(&shared.unmerged)[keyspace.slot()] = Some(checkpoint::describe(&e));
                shared.sweep();
                retry = Some(pause);
            }
        }
        core.finish_compaction(shared, keyspace, retry);
    }
}

/// A guard that marks a full compaction as in progress. The tree does not allow concurrent
/// compactions during that time, so pool threads skip the keyspace instead of waiting.
pub(super) struct Rewriting<'a>(&'a AtomicUsize);

impl<'a> Rewriting<'a> {
    pub(super) fn begin(count: &'a AtomicUsize) -> Rewriting<'a> {
        count.fetch_add(1, Ordering::AcqRel);
        Rewriting(count)
    }
}

impl Drop for Rewriting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Runs the most urgent merge of a tree, if any. Returns whether the tree has changed.
fn compact_once(shared: &LsmShared, keyspace: Keyspace) -> lsm_tree::Result<bool> {
    let table_bytes = table_bytes(shared.core.write_buffer_full());
    let (l0_runs, table_bytes) = match keyspace {
        // New history overlaps the whole key range of existing history, so each merge into the next
        // level rewrites that whole level. History is therefore merged less often, which is
        // acceptable because it is seldom read. A smaller table size keeps the next level about as
        // large as in other keyspaces.
        Keyspace::Past => (PAST_RUNS, (table_bytes / 6).max(TABLE_BYTES_MIN)),
        Keyspace::Head | Keyspace::Tx | Keyspace::Meta => (L0_RUNS, table_bytes),
    };
    let tree = shared.tree(keyspace);

    // Do not wait for a full compaction, which reschedules this compaction when it finishes.
    if shared.is_closing() || shared.rewritten[keyspace.slot()].load(Ordering::Acquire) != 0 {
        return Ok(false);
    }
    let strategy = Leveled::default().with_l0_threshold(l0_runs).with_table_target_size(table_bytes);
    let before = tree.current_version().id();
    let compact = || {
        let _under_way = shared.begin_compaction();
        tree.compact(Arc::new(strategy), shared.watermark())
    };
    let done = at_low_priority(Urgency::Whenever, compact)?;
    shared.images[keyspace.slot()].follow(tree, &[]);
    shared.see_tables(keyspace);
    done?;
    if tree.current_version().id() == before {
        return Ok(false);
    }
    shared.release_tables();
    shared.note_runs();
    Ok(true)
}

impl LsmShared {
    /// Records the number of runs that a read must search, which is used to throttle writers.
    /// History is allowed more runs, because writes do not read it.
    pub(super) fn note_runs(&self) {
        let runs = Keyspace::ALL.map(|keyspace| match (keyspace, self.tree(keyspace).l0_run_count()) {
            // Once writes slow down, few runs remain before flushes would fail.
            (Keyspace::Past, runs) => runs / 6 + 2 * runs.saturating_sub(6 * SLOWDOWN_RUNS as usize),
            (Keyspace::Head | Keyspace::Tx | Keyspace::Meta, runs) => runs,
        });
        self.l0_runs.store(runs.into_iter().max().unwrap_or(0) as u64, Ordering::Relaxed);
    }
}

/// Updates the metrics.
pub(super) fn publish(stats: &EngineStats) {
    for keyspace in Keyspace::ALL {
        metrics::gauge!("skein_store_bytes", "keyspace" => keyspace.name())
            .set(stats.disk_bytes[keyspace.slot()] as f64);
    }
    metrics::gauge!("skein_store_bytes", "keyspace" => "blobs").set(stats.blob_bytes as f64);
    metrics::gauge!("skein_store_memtable_bytes").set(stats.memtable_bytes as f64);
    metrics::gauge!("skein_cache_bytes").set(stats.cache_bytes as f64);
    metrics::gauge!("skein_cache_bytes_max").set(stats.cache_bytes_max as f64);
}
