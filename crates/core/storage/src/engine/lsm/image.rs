//! The copy-on-write set of memtables (buffers) and SSTables that readers of a keyspace search,
//! like RocksDB's `SuperVersion`.
//!
//! An image holds its own references to the tables, because a tree holds its lock while syncing a
//! new manifest. When the drive is busy writing back compaction output, that sync often takes a
//! second, and would block all readers. Only our flushes and compactions modify a tree, and each
//! updates the image afterwards. A reader that still holds the old image merely keeps its files
//! alive. All values are in their [stored form](super::stored_value).

use super::buffer::{Buffer, BufferEntry};
use super::lock;
use super::merge::Source;
use crate::engine::FileSpan;
use bytes::Bytes;
use lsm_tree::table::filter::standard_bloom;
use lsm_tree::{AbstractTree, InternalValue, SeqNo, Table, Tree};
use skein_model::{Order, read_locked, write_locked};
use std::ops::Bound;
use std::sync::{Arc, Mutex, RwLock};

/// Looks up the newest entry for a key in the tables, including tombstones.
type LookUp = Box<dyn Fn(&[u8]) -> lsm_tree::Result<Option<InternalValue>> + Send + Sync>;

/// Iterates over the newest entries between two bounds, skipping deleted keys.
type Walk = Box<dyn Fn(Order, Bound<&[u8]>, Bound<&[u8]>) -> Source<'static> + Send + Sync>;

struct Parts {
    active: Arc<Buffer>,
    /// Buffers to flush, newest first.
    frozen: Vec<Arc<Buffer>>,
    tables: Arc<Tables>,
}

/// Table size statistics for one keyspace.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sizes {
    pub(super) disk_bytes: u64,
    /// The number of entries, including overwritten values and tombstones.
    pub(super) entries: u64,
    pub(super) tables: usize,
    /// Sorted runs in level 0.
    pub(super) l0_runs: usize,
}

/// An immutable snapshot of one keyspace's tables.
pub(super) struct Tables {
    /// The tree's version number, which increases with every change.
    pub(super) version: u64,
    sizes: Sizes,
    files: Vec<FileSpan>,
    /// The number of tombstones, which range reads must skip.
    markers: u64,
    look_up: LookUp,
    walk: Walk,
    /// The sorted runs, newest first.
    pub(super) runs: Vec<Vec<Table>>,
}

impl Tables {
    /// The newest value of a key.
    pub(super) fn get(&self, key: &[u8]) -> lsm_tree::Result<Option<Bytes>> {
        let found = (self.look_up)(key)?;
        Ok(found
            .filter(|entry| !entry.is_tombstone())
            .map(|entry| crate::engine::detached(entry.value.into())))
    }

    /// Like [`Tables::range`], but includes deletions, and returns only entries with a sequence
    /// number of `first` or higher. An earlier entry could be outdated, and its blob deleted.
    pub(super) fn recent(&self, first: SeqNo, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Source<'static> {
        let of_run = |run: &Vec<Table>| -> Source<'static> {
            let is_wanted = |table: &&Table| {
                first <= table.get_highest_seqno()
                    && table.metadata.key_range.overlaps_with_bounds(&(from, to))
            };
            let tables: Vec<Table> = run.iter().filter(is_wanted).cloned().collect();
            let bounds = (from.map(lsm_tree::Slice::from), to.map(lsm_tree::Slice::from));
            let entries = tables
                .into_iter()
                .flat_map(move |table| table.range(bounds.clone()))
                .filter(move |entry| entry.as_ref().map_or(true, |it| first <= it.key.seqno))
                .map(|entry| entry.map(of_table));
            // A table may contain several entries for a key, newest first.
            let mut last = None;
            Box::new(entries.filter(move |entry| {
                entry.as_ref().map_or(true, |it| last.replace(it.key.clone()).as_ref() != Some(&it.key))
            }))
        };
        Box::new(super::merge::Merge::new(Order::Ascending, self.runs.iter().map(of_run)))
    }

    /// The newest values between two bounds. The lower bound must not be above the upper one.
    pub(super) fn range(&self, order: Order, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Source<'static> {
        (self.walk)(order, from, to)
    }
}

/// The maximum number of tombstones for which range reads are considered fast. Even if all are
/// adjacent, skipping them takes only a few milliseconds.
const MARKERS_QUICK_MAX: u64 = 64 << 10;

/// The current buffers and tables of one keyspace.
pub(super) struct Image {
    parts: RwLock<Arc<Parts>>,
    /// Held while `parts` is replaced.
    change: Mutex<()>,
}

impl Image {
    /// The image of a newly opened tree.
    pub(super) fn of(tree: &Tree, is_indexed: bool) -> Image {
        let active = Arc::new(Buffer::new(is_indexed));
        let parts = Parts { active, frozen: Vec::new(), tables: Arc::new(tables(tree)) };
        Image { parts: RwLock::new(Arc::new(parts)), change: Mutex::default() }
    }

    /// The buffer to write to. It remains active while the caller holds the `writer` lock.
    pub(super) fn active(&self) -> Arc<Buffer> {
        self.parts().active.clone()
    }

    /// All buffers, newest first.
    pub(super) fn buffers(&self) -> Vec<Arc<Buffer>> {
        self.all().0
    }

    /// Returns all buffers, newest first, and the tables, which contain everything flushed so far.
    pub(super) fn all(&self) -> (Vec<Arc<Buffer>>, Arc<Tables>) {
        let parts = self.parts();
        let buffers = std::iter::once(&parts.active).chain(&parts.frozen).cloned();
        (buffers.collect(), parts.tables.clone())
    }

    /// Returns the newest value for a key. If no buffer has the key, `flushed` must find a value
    /// that is at least as recent as the given tables.
    pub(super) fn get(
        &self,
        key: &[u8],
        flushed: impl FnOnce(&Tables) -> lsm_tree::Result<Option<Bytes>>,
    ) -> lsm_tree::Result<Option<Bytes>> {
        let parts = self.parts();
        let mut buffers = std::iter::once(&parts.active).chain(&parts.frozen);
        if let Some(value) = buffers.find_map(|buffer| buffer.get(key, SeqNo::MAX)) {
            return Ok(value);
        }
        flushed(&parts.tables)
    }

    /// The size of the tables.
    pub(super) fn sizes(&self) -> Sizes {
        self.parts().tables.sizes
    }

    pub(super) fn files(&self) -> Vec<FileSpan> {
        self.parts().tables.files.clone()
    }

    /// Whether a range read can return its first entry without much sorting or skipping.
    pub(super) fn ranges_are_quick(&self) -> bool {
        let parts = self.parts();
        let mut buffers = std::iter::once(&parts.active).chain(&parts.frozen);
        parts.tables.markers <= MARKERS_QUICK_MAX && buffers.all(|buffer| buffer.is_nearly_sorted())
    }

    /// Freezes the active buffer, unless it is empty. The caller holds the `writer` lock.
    pub(super) fn freeze(&self) {
        let _one_at_a_time = lock(&self.change);
        let old = self.parts();
        if old.active.is_empty() {
            return;
        }
        let frozen = std::iter::once(&old.active).chain(&old.frozen).cloned().collect();
        self.replace(Parts { active: Arc::new(old.active.new_like()), frozen, tables: old.tables.clone() });
    }

    /// The buffers that the next flush writes, newest first.
    pub(super) fn frozen(&self) -> Vec<Arc<Buffer>> {
        self.parts().frozen.clone()
    }

    /// Adopts the tree's tables after a change. `flushed` lists the buffers that a flush wrote to
    /// them; it is empty after a compaction.
    pub(super) fn follow(&self, tree: &Tree, flushed: &[Arc<Buffer>]) {
        let fresh = Arc::new(tables(tree));
        let one_at_a_time = lock(&self.change);
        let old = self.parts();
        // Keep the newer table list. If a later update finished first, its list already includes
        // the result of this flush or compaction.
        let tables = if old.tables.version < fresh.version { fresh } else { old.tables.clone() };
        let is_left = |buffer: &&Arc<Buffer>| !flushed.iter().any(|flushed| Arc::ptr_eq(flushed, buffer));
        let frozen = old.frozen.iter().filter(is_left).cloned().collect();
        self.replace(Parts { active: old.active.clone(), frozen, tables });
        // Release the lock first. Dropping the last reference to the old tables may delete files,
        // which must not block writers.
        drop(one_at_a_time);
    }

    fn parts(&self) -> Arc<Parts> {
        read_locked(&self.parts).clone()
    }

    fn replace(&self, parts: Parts) {
        *write_locked(&self.parts) = Arc::new(parts);
    }
}

fn of_table(entry: InternalValue) -> BufferEntry {
    let value = if entry.is_tombstone() { None } else { Some(entry.value.into()) };
    BufferEntry::of_table(Bytes::from(entry.key.user_key), value)
}

fn tables(tree: &Tree) -> Tables {
    // Lookups and range reads must see the same tables, or garbage collection could miss a pointer.
    let (version, whole) = loop {
        let (version, whole) = (tree.current_version(), tree.get_version_history_lock().latest_version());
        if tree.current_version().id() == version.id() {
            break (version, whole);
        }
    };
    let number = version.id();
    let markers = version.iter_tables().map(Table::tombstone_count).sum();
    let span = |table: &Table| FileSpan {
        first: Bytes::copy_from_slice(table.metadata.key_range.min()),
        last: Bytes::copy_from_slice(table.metadata.key_range.max()),
        bytes: table.metadata.file_size,
    };
    let files = version.iter_tables().map(span).collect();
    let runs = version.iter_levels().flat_map(|level| level.iter()).map(|run| run.to_vec()).collect();
    let sizes = Sizes {
        disk_bytes: tree.disk_space(),
        entries: tree.approximate_len() as u64,
        tables: tree.table_count(),
        l0_runs: tree.l0_run_count(),
    };
    let look_up = move |key: &[u8]| {
        let hash = standard_bloom::Builder::get_hash(key);
        // Levels and runs are ordered newest first, and at most one table per run can contain the
        // key.
        for table in
            version.iter_levels().flat_map(|level| level.iter()).filter_map(|run| run.get_for_key(key))
        {
            if let Some(entry) = table.get(key, SeqNo::MAX, hash)? {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    };
    let walk = move |order: Order, from: Bound<&[u8]>, to: Bound<&[u8]>| -> Source<'static> {
        let found = Tree::create_internal_range::<&[u8], _>(whole.clone(), &(from, to), SeqNo::MAX, None);
        let found = found.map(|entry| entry.map(of_table));
        match order {
            Order::Ascending => Box::new(found),
            Order::Descending => Box::new(found.rev()),
        }
    };
    Tables { version: number, sizes, files, markers, runs, look_up: Box::new(look_up), walk: Box::new(walk) }
}
