//! Copies old live entries to the end of the log, so that their segments can be reused.
//!
//! Segments are reused oldest first, and a Raft group can purge only the entries that it has
//! applied. A replica that has stopped, was removed, or has no quorum would therefore make the log
//! grow without limit. An entry keeps its old location until its copy is durable.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use skein_model::probe::{self, Probe};

use super::group::Group;
use super::record::entry_record_bytes;
use super::shared::Work;
use super::{Done, GroupLog, Log, LogError, lock};

/// Each copied byte must free at least this many bytes. This limits both the additional writes and
/// the size of the log relative to its live entries.
const GAIN_MIN: u64 = 4;
/// The size at which a batch ends, in bytes. Appends that share its sync have to wait for it.
const BATCH_BYTES: u64 = 1 << 20;

/// The copy of an entry.
pub(super) struct EntryCopy {
    pub index: u64,
    /// The ID of the append that wrote the entry, which distinguishes it from a replacement.
    pub op: u64,
    pub payload: Bytes,
}

impl Log {
    /// Copies a batch of the oldest live entries to the end of the log, if they pin segments that
    /// are mostly unused. Blocks while it reads them. The contents of the groups do not change.
    ///
    /// Returns whether there was a batch. If so, `done` is called when it is durable, and the
    /// caller should then try again.
    ///
    /// # Errors
    ///
    /// Those of [`GroupLog::read`] and [`GroupLog::append`].
    pub fn rewrite_old_entries(&self, done: Done) -> Result<bool, LogError> {
        let Some((group, generation)) = self.choose_rewrite() else { return Ok(false) };
        group.rewrite(group.copy_batch(generation)?, done)?;
        probe::reached(Probe::EntriesRewritten);
        Ok(true)
    }

    /// A group with entries in the oldest pinned segment, and that segment's generation.
    pub(super) fn choose_rewrite(&self) -> Option<(GroupLog, u64)> {
        let shared = &self.handle.shared;
        let groups: Vec<Arc<Group>> = lock(&shared.groups).values().cloned().collect();
        let (oldest, id) =
            groups.iter().filter_map(|it| Some((it.lock().oldest_generation()?, it.id))).min()?;
        let mut live_bytes = BTreeMap::<u64, u64>::new();
        for group in groups {
            for (_, generation, slot) in group.lock().written() {
                *live_bytes.entry(generation).or_default() += u64::from(slot.length);
            }
        }
        let is_worthwhile = {
            let queue = lock(&shared.queue);
            // Entries in the two newest segments are likely to be purged soon.
            let mut old = queue.kept.range(oldest..).take_while(|(it, _)| **it + 1 < queue.generation);
            let (mut copied, mut freed) = (0, 0);
            old.any(|(generation, kept)| {
                copied += live_bytes.get(generation).unwrap_or(&0);
                freed += kept.segment.bytes;
                GAIN_MIN * copied <= freed
            })
        };
        is_worthwhile.then(|| (self.group(id), oldest))
    }
}

impl GroupLog {
    /// Reads the group's first consecutive entries in the segment `generation`.
    pub(super) fn copy_batch(&self, generation: u64) -> Result<Vec<EntryCopy>, LogError> {
        let bytes_max = BATCH_BYTES.min(self.handle.shared.options.segment_bytes / 4);
        let (mut first, mut ops, mut bytes) = (None, Vec::new(), 0);
        for (index, found, slot) in self.group.lock().written().skip_while(|(_, it, _)| *it != generation) {
            if found != generation || bytes_max <= bytes {
                break;
            }
            first.get_or_insert(index);
            ops.push(slot.op);
            bytes += u64::from(slot.length);
        }
        let Some(first) = first else { return Ok(Vec::new()) };
        let copy = |(index, payload)| EntryCopy { index, op: ops[(index - first) as usize], payload };
        Ok(self.read(first, first + ops.len() as u64, usize::MAX)?.into_iter().map(copy).collect())
    }

    /// Queues the copies of those entries that still exist.
    pub(super) fn rewrite(&self, copies: Vec<EntryCopy>, done: Done) -> Result<(), LogError> {
        // An entry may have been written with a larger segment size.
        copies.iter().try_for_each(|copy| self.check_entry(&copy.payload))?;
        // Do not take space that was promised to appends.
        let _reservation = self.hold(copies.iter().map(|copy| entry_record_bytes(&copy.payload)).sum())?;
        self.submit(Work::Rewrite(copies), done)
    }
}
