//! Incremental writeback of table files, like RocksDB's `bytes_per_sync`.
//!
//! A sync of the log waits for everything that is queued at the device. If a file of 50 MB were
//! synced in one piece, commits would stall for that long. `lsm-tree` does not expose the files
//! that it writes, so they are opened a second time by name.

use super::LsmShared;
use crate::engine::Keyspace;
use lsm_tree::AbstractTree;
use std::fs::File;
use std::sync::atomic::Ordering;

/// The number of bytes that a background task writes between two syncs.
pub(super) const SYNC_BYTES: usize = 512 << 10;
pub(super) const SYNC_BYTES_MAX: usize = 8 << 20;

impl LsmShared {
    /// The current interval between syncs, in bytes. It is longer if writes are about to stall, so
    /// that a disk with slow syncs can reach its bandwidth.
    pub(super) fn sync_bytes(&self) -> usize {
        let is_urgent = self.core.write_buffer_full() / 8 * 7 <= self.core.unflushed() || self.is_behind();
        if is_urgent { SYNC_BYTES_MAX } else { SYNC_BYTES }
    }

    /// The interval for the blob files of a flush. It grows with the large values that have arrived
    /// since the flush began. The log writes at least one whole value per sync, so a flush with
    /// shorter intervals would fall behind.
    pub(super) fn blob_sync_bytes(&self) -> usize {
        let backlog = self.active_large.load(Ordering::Relaxed) as usize;
        backlog.saturating_mul(2).clamp(self.sync_bytes(), SYNC_BYTES_MAX)
    }
}

/// Syncs the output of one flush or compaction while it is being written.
pub(super) struct Writeback {
    keyspace: Keyspace,
    unsynced: usize,
    /// The lowest table ID that has not been opened.
    next_table: u64,
    /// The files that may still be growing, with their lengths at the last sync.
    files: Vec<(File, u64)>,
}

impl Writeback {
    /// Call this before the first table is created.
    pub(super) fn new(shared: &LsmShared, keyspace: Keyspace) -> Writeback {
        Writeback {
            keyspace,
            unsynced: 0,
            next_table: shared.tree(keyspace).next_table_id(),
            files: Vec::new(),
        }
    }

    /// Accounts for an entry of this size. Blocks if a sync is due.
    pub(super) fn add(&mut self, shared: &LsmShared, bytes: usize) -> std::io::Result<()> {
        self.unsynced += bytes;
        if self.unsynced < SYNC_BYTES || self.unsynced < shared.sync_bytes() {
            return Ok(());
        }
        self.unsynced = 0;
        let (dir, next) =
            (shared.path(self.keyspace).join("tables"), shared.tree(self.keyspace).next_table_id());
        // A file that cannot be opened is still synced by its writer.
        let new = (self.next_table..next).filter_map(|id| File::open(dir.join(id.to_string())).ok());
        self.files.extend(new.map(|file| (file, 0)));
        self.next_table = next;
        for (file, synced) in std::mem::take(&mut self.files) {
            let length = file.metadata()?.len();
            if synced < length {
                file.sync_data()?;
                self.files.push((file, length));
            }
        }
        Ok(())
    }
}
