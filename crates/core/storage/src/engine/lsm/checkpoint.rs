//! Checkpoints. All four memtables (buffers) are frozen together and then flushed, with `Meta`
//! last.

use super::blobs::{self, Separator};
use super::buffer::Buffer;
use super::merge::{Merge, of_buffers};
use super::stored_value::{decode, for_table};
use super::writeback::Writeback;
use super::{LsmShared, check, lock, version_file};
use crate::blocking::Pauses;
use crate::disk::shown;
use crate::engine::{EngineError, Keyspace};
use lsm_tree::{AbstractTree, InternalValue, Slice, ValueType};
use skein_model::Order;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Once level 0 has this many sorted runs, checkpoints fail instead of adding another run.
const RUNS_MAX: usize = 200;

impl LsmShared {
    /// Makes all previous writes durable. A failure is recorded until the next successful
    /// checkpoint.
    pub(super) fn run_checkpoint(&self) -> Result<u64, EngineError> {
        let started = Instant::now();
        let result = self.flush_all();
        match &result {
            Ok(_) => {
                *lock(&self.trouble) = None;
                self.checkpoints.fetch_add(1, Ordering::Relaxed);
                metrics::histogram!("skein_checkpoint_seconds").record(started.elapsed().as_secs_f64());
            }
            Err(e) => {
                *lock(&self.trouble) = Some((describe(e), e.is_full()));
                self.sweep();
            }
        }
        self.note_runs();
        self.core.progress();
        result
    }

    fn flush_all(&self) -> Result<u64, EngineError> {
        let _one_at_a_time = lock(&self.checkpoint);
        let (position, sealed_bytes) = {
            let writer = lock(&self.writer);
            self.active_large.store(0, Ordering::Relaxed);
            // Prevents a view from being created while only some keyspaces are frozen.
            let _views = lock(&self.views);
            self.images.iter().for_each(|image| image.freeze());
            (writer.position, self.active.swap(0, Ordering::AcqRel))
        };
        self.core.sealed(sealed_bytes);
        let mut sealed = SealedBytes { shared: self, bytes: sealed_bytes, flushed: false };
        for keyspace in Keyspace::ALL {
            let tree = self.tree(keyspace);
            // Limit the number of runs, because the manifest stores each level's run count in a
            // single byte.
            if RUNS_MAX <= tree.l0_run_count() {
                return Err(EngineError::Io {
                    what: format!("flush {}", shown(&self.path(keyspace))),
                    source: std::io::Error::other("compaction is too far behind"),
                });
            }
            self.flush(keyspace).map_err(|e| self.read_error(keyspace, e))?;
        }
        sealed.flushed = true;
        drop(sealed);
        self.durable.fetch_max(position, Ordering::AcqRel);
        self.release_tables();
        self.core.request_compaction(self);
        Ok(position)
    }

    /// Writes the frozen buffers of a keyspace to tables.
    ///
    /// Only the newest entry for each key is written. Views that need older entries keep the
    /// buffers alive.
    fn flush(&self, keyspace: Keyspace) -> lsm_tree::Result<()> {
        let (tree, image) = (self.tree(keyspace), &self.images[keyspace.slot()]);
        let frozen = image.frozen();
        if frozen.is_empty() {
            return Ok(());
        }
        let flush_lock = tree.get_flush_lock();
        let mut separator = Separator::new(self);
        let flushed = tree.flush_to_tables(self.newest_of(keyspace, &frozen, &mut separator))?;
        if let Some((tables, _)) = flushed {
            let blob_files = separator.publish().map_err(check::in_callback)?;
            tree.register_tables(&tables, None, None, &[], self.watermark()).inspect_err(|_| {
                // Free the space for the retry, unless the new manifest has reached the disk.
                let listed = version_file::read_current(&self.path(keyspace));
                if listed.is_ok_and(|list| tables.iter().all(|table| !list.ids.contains(&table.id()))) {
                    blob_files.iter().for_each(|id| self.set_blob_file(*id, None));
                }
            })?;
        }
        drop(flush_lock);
        image.follow(tree, &frozen);
        self.see_tables(keyspace);
        Ok(())
    }

    /// Returns the newest entry for each key in the given buffers, in ascending key order. `Head`
    /// entries are also inserted into the row cache, which needs them as soon as they leave the
    /// buffers. If they do not all fit, the most recent entries are cached. Separated values are
    /// left to the page cache.
    fn newest_of(
        &self,
        keyspace: Keyspace,
        buffers: &[Arc<Buffer>],
        separator: &mut Separator<'_>,
    ) -> impl Iterator<Item = lsm_tree::Result<InternalValue>> {
        buffers.iter().for_each(|buffer| buffer.sort());
        let (mut since, mut room) = (0, self.core.newest.bytes_max());
        for buffer in buffers.iter().filter(|_| keyspace == Keyspace::Head) {
            if room != 0 {
                (since, room) = buffer.latest(room);
            }
        }
        let (mut pauses, mut writeback) = (Pauses::default(), Writeback::new(self, keyspace));
        let separable =
            buffers.iter().map(|it| it.value_bytes(&|value| blobs::is_separable(keyspace, value)));
        let separates = blobs::FILE_BYTES_MIN <= separable.sum();
        let all = of_buffers(buffers, Order::Ascending, Bound::Unbounded, Bound::Unbounded, 0..u64::MAX);
        Merge::new(Order::Ascending, all).map(move |entry| {
            let mut entry = entry?;
            pauses.step();
            let mut is_cached = since <= entry.seqno;
            if let Some(value) =
                entry.value.as_mut().filter(|it| separates && blobs::is_separable(keyspace, it))
            {
                *value = separator.add(&entry.key, &decode(value.clone())?).map_err(check::in_callback)?;
                // The table's index retains some keys, which share their allocations with values.
                entry.key = bytes::Bytes::copy_from_slice(&entry.key);
                is_cached = false;
            }
            writeback.add(self, entry.key.len() + entry.value.as_ref().map_or(0, |value| value.len()))?;
            if keyspace == Keyspace::Head {
                let kept = entry.value.as_ref().filter(|_| is_cached);
                self.core.newest.flushed(self.cache_number.load(Ordering::Acquire), &entry.key, kept);
            }
            let key = Slice::from(entry.key);
            Ok(match entry.value {
                Some(value) => {
                    InternalValue::from_components(key, for_table(value), entry.seqno, ValueType::Value)
                }
                None => InternalValue::new_tombstone(key, entry.seqno),
            })
        })
    }

    /// Makes the trees delete the tables that were replaced.
    ///
    /// The trees version their table lists with the same sequence counter as write batches. Without
    /// this call, they would keep the replaced tables until the next write.
    pub(super) fn release_tables(&self) {
        {
            // No batch is partially written while this lock is held, so all sequence numbers
            // assigned so far can be made visible.
            let _writer = lock(&self.writer);
            self.visible.fetch_max(self.sequence.get(), Ordering::AcqRel);
        }
        let watermark = self.watermark();
        for keyspace in Keyspace::ALL {
            let mut history = self.tree(keyspace).get_version_history_lock();
            if let Err(e) = history.maintenance(&self.path(keyspace), watermark) {
                // Only warn: the failure merely wastes memory and leaves small files behind, and
                // the next checkpoint retries.
                tracing::warn!(keyspace = keyspace.name(), error = ?e, "cannot remove obsolete LSM \
                     version files");
            }
        }
    }
}

/// A guard that accounts for the buffer bytes frozen by a checkpoint. On drop, the bytes are
/// released if they were flushed. Otherwise they count as active again, so that the next checkpoint
/// includes them.
struct SealedBytes<'a> {
    shared: &'a LsmShared,
    bytes: u64,
    flushed: bool,
}

impl Drop for SealedBytes<'_> {
    fn drop(&mut self) {
        if self.flushed {
            self.shared.unflushed.fetch_sub(self.bytes, Ordering::AcqRel);
            self.shared.core.flushed(self.bytes);
        } else {
            self.shared.active.fetch_add(self.bytes, Ordering::AcqRel);
            self.shared.core.unsealed(self.bytes);
        }
    }
}

/// Formats an error and its causes on a single line.
pub(super) fn describe(error: &EngineError) -> String {
    match std::error::Error::source(error) {
        Some(source) => format!("{error}: {source}"),
        None => error.to_string(),
    }
}
