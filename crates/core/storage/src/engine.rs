//! The interface to the underlying key-value storage engine: four ordered keyspaces, written in
//! atomic batches.
//!
//! An [`Engine`] never syncs on the write path, because its contents are derived from the durable
//! log. After a crash it reverts to some [`Engine::durable_position`], and the owner of the log
//! replays the rest. [`LsmEngine`] keeps the keyspaces in LSM trees on disk. [`MemEngine`] keeps
//! them in memory and can simulate crashes, a full drive and other failures.

mod lsm;
mod mem;

pub(crate) use lsm::StoreRef;
pub use lsm::{BlobRef, EngineOptions, EnginePool, LsmEngine};
pub use mem::{Fault, MemEngine};

use bytes::Bytes;
use skein_model::Order;
use std::fmt;
use std::ops::Bound;
use std::pin::Pin;
use std::sync::Arc;

/// The maximum target block size. A key or value returned by an engine pins its whole block in
/// memory. A value of at least this size always ends its block, but a shorter value may share a
/// block with a much longer value.
pub(crate) const BLOCK_BYTES_MAX: usize = 16 << 10;

/// Returns an equal value that pins at most [`BLOCK_BYTES_MAX`] additional bytes in memory.
pub(crate) fn detached(value: Bytes) -> Bytes {
    if value.len() < BLOCK_BYTES_MAX { Bytes::copy_from_slice(&value) } else { value }
}

/// One of the four ordered maps of an engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Keyspace {
    /// The newest version of every row.
    Head,
    /// Superseded versions.
    Past,
    /// Transaction outcomes.
    Tx,
    /// The store's own state: the position in the log, the timestamp ceiling, the horizons.
    Meta,
}

impl Keyspace {
    /// All keyspaces, in the order used for batch inserts and checkpoint flushes.
    ///
    /// `Past` precedes `Head` so that a superseded version is written to history before it is
    /// replaced. A crash in between can duplicate the version but never lose it. `Meta` comes last
    /// so that it is never ahead of the other keyspaces.
    pub const ALL: [Keyspace; 4] = [Keyspace::Past, Keyspace::Tx, Keyspace::Head, Keyspace::Meta];

    /// The lower-case name, used as the directory name and metrics label.
    pub fn name(self) -> &'static str {
        match self {
            Keyspace::Head => "head",
            Keyspace::Past => "past",
            Keyspace::Tx => "tx",
            Keyspace::Meta => "meta",
        }
    }

    /// Position in [`Keyspace::ALL`].
    pub(crate) fn slot(self) -> usize {
        match self {
            Keyspace::Past => 0,
            Keyspace::Tx => 1,
            Keyspace::Head => 2,
            Keyspace::Meta => 3,
        }
    }
}

impl fmt::Display for Keyspace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The prefix of the keys in [`Keyspace::Meta`] that are reserved for the engine's internal use.
/// Exports omit these keys, and imports reject them.
pub const ENGINE_KEY: u8 = 0;

/// Puts and deletes that become visible together.
#[derive(Debug, Default, Clone)]
pub struct WriteBatch {
    /// Indexed by [`Keyspace::slot`]. `None` is a deletion. The last entry for a key wins.
    entries: [Vec<(Bytes, Option<Bytes>)>; 4],
    /// The values of the `Past` entries at these positions.
    blobs: Vec<(usize, BlobRef)>,
    bytes: u64,
}

impl WriteBatch {
    /// Creates an empty batch.
    pub fn new() -> WriteBatch {
        WriteBatch::default()
    }

    /// Stores `value` under `key`. The key must be between 1 and 65,535 bytes long.
    pub fn push(&mut self, keyspace: Keyspace, key: Bytes, value: Bytes) {
        self.bytes += (key.len() + value.len()) as u64;
        self.entries[keyspace.slot()].push((key, Some(value)));
    }

    /// Stores a value from [`Engine::peek`] under `key` in [`Keyspace::Past`]. The batch must be
    /// the next one that is written to the same engine.
    pub fn push_blob(&mut self, key: Bytes, value: BlobRef) {
        self.blobs.push((self.entries[Keyspace::Past.slot()].len(), value));
        self.push(Keyspace::Past, key, Bytes::new());
    }

    /// Deletes `key`.
    pub fn delete(&mut self, keyspace: Keyspace, key: Bytes) {
        self.bytes += key.len() as u64;
        self.entries[keyspace.slot()].push((key, None));
    }

    /// The total size of all keys and values, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the batch has an entry in `keyspace` whose key starts with the byte `first`.
    pub(crate) fn has(&self, keyspace: Keyspace, first: u8) -> bool {
        self.entries[keyspace.slot()].iter().any(|(key, _)| key.first() == Some(&first))
    }

    /// The keys and values that the batch stores in [`Keyspace::Past`].
    pub(crate) fn past_entries(&self) -> impl Iterator<Item = (&[u8], ValuePrefix<'_>)> {
        let mut blobs = self.blobs.iter().peekable();
        let entries = self.entries[Keyspace::Past.slot()].iter().enumerate();
        entries.filter_map(move |(position, (key, value))| match blobs.next_if(|it| it.0 == position) {
            Some((_, blob)) => Some((&key[..], blob.prefix())),
            None => Some((&key[..], ValuePrefix::whole(value.as_ref()?))),
        })
    }

    /// The entries of one keyspace, in the order they were added.
    pub(crate) fn take(&mut self, keyspace: Keyspace) -> Vec<(Bytes, Option<Bytes>)> {
        std::mem::take(&mut self.entries[keyspace.slot()])
    }
}

/// The number of bytes at the start of a value that are available without reading a blob file.
pub const VALUE_PREFIX_BYTES: usize = 9;

/// The start of a value, and its length.
#[derive(Debug, Clone, Copy)]
pub struct ValuePrefix<'a> {
    /// The whole value or, in `Head` and `Past`, at least its first [`VALUE_PREFIX_BYTES`] bytes.
    pub bytes: &'a [u8],
    /// The length of the whole value, in bytes.
    pub len: usize,
}

impl ValuePrefix<'_> {
    /// The prefix that consists of a whole value.
    pub fn whole(bytes: &[u8]) -> ValuePrefix<'_> {
        ValuePrefix { bytes, len: bytes.len() }
    }
}

/// The result of [`Engine::peek`].
#[derive(Debug)]
pub enum Peeked {
    /// The whole value.
    Value(Bytes),
    /// A large value that has not been read.
    Blob(BlobRef),
}

/// The purpose of a [`DropFilter`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FilterUse {
    /// The filter is called once for each entry of a compaction.
    Compaction,
    /// The filter is called for arbitrary entries, and must have no side effects.
    Query,
}

/// A predicate that receives an entry's key and value, and returns whether compaction may drop the
/// entry permanently.
pub type DropFilter = Arc<dyn Fn(&[u8], ValuePrefix<'_>) -> bool + Send + Sync>;

/// Creates the [`DropFilter`] for one compaction, given the keyspace and the engine's durable
/// position when the compaction starts.
///
/// The filter may depend only on state written at or below that position. Dropping an entry is
/// permanent, so a crash must not be able to roll back the horizon (garbage collection threshold)
/// that allowed the entry to be dropped. An entry that matches one filter must match all later
/// filters, because its blob may be deleted before the entry is.
pub type DropRule = Arc<dyn Fn(Keyspace, u64, FilterUse) -> DropFilter + Send + Sync>;

/// A future that delays a writer while flushes catch up; see [`Engine::room`].
pub type Wait = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Four ordered maps with atomic batches, consistent views and checkpoints.
pub trait Engine: Send + Sync + 'static {
    /// Applies the batch atomically: a view sees all or none of it.
    ///
    /// Calls must not be concurrent. `position` must strictly increase from write to write, and is
    /// the value that [`Engine::durable_position`] reports once the write is durable. This method
    /// never syncs, but may block for a bounded time until flushes catch up. To avoid blocking a
    /// thread, an async task should await [`Engine::room`] first.
    fn write(&self, batch: WriteBatch, position: u64) -> Result<(), EngineError>;

    /// A future to await before the next write, if flushes are far behind.
    fn room(&self) -> Option<Wait> {
        None
    }

    /// Returns the newest value of a key, which may not be visible to views yet. A value that
    /// matches the drop rule may still be returned, even after a compaction has dropped it.
    fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// Like [`Engine::get`] for [`Keyspace::Head`], but avoids reading a large value.
    fn peek(&self, key: &[u8]) -> Result<Option<Peeked>, EngineError> {
        Ok(self.get(Keyspace::Head, key)?.map(Peeked::Value))
    }

    /// Like [`Engine::peek`], with a hint that a write is about to look up the same key again.
    fn peek_before_write(&self, key: &[u8]) -> Result<Option<Peeked>, EngineError> {
        self.peek(key)
    }

    /// Whether a short range read through a view currently costs about as much as a few point
    /// lookups. This is true if the read would not wait for a lock held across a disk sync, and
    /// would have few entries to sort or skip.
    fn ranges_are_quick(&self) -> bool {
        true
    }

    /// Returns a consistent view of all keyspaces. The view pins its files and memory until it is
    /// dropped.
    fn view(&self) -> Result<Box<dyn View>, EngineError> {
        self.view_from(0)
    }

    /// Returns a sequence number that separates past and future writes: all earlier writes have
    /// lower numbers, and later writes have this number or higher. It is valid until the engine is
    /// closed.
    fn sequence(&self) -> u64;

    /// A view whose ranges contain the entries written at or after this [`Engine::sequence`].
    /// Earlier entries may be missing or outdated. This avoids reading unchanged data.
    fn view_from(&self, sequence: u64) -> Result<Box<dyn View>, EngineError>;

    /// Makes everything written so far durable, and returns the position reached. Blocks.
    ///
    /// After an error everything written is still readable, and the call may be retried.
    fn checkpoint(&self) -> Result<u64, EngineError>;

    /// The position to which the store would revert if it crashed now, or 0 for an empty store.
    fn durable_position(&self) -> u64;

    /// Sets the rule that compactions use to drop entries. By default, no entries are dropped.
    fn set_drop_rule(&self, rule: DropRule);

    /// Compacts a whole keyspace, so that the drop rule sees every flushed entry. Calls the rule
    /// on this thread. Blocks, possibly for a long time.
    fn compact(&self, keyspace: Keyspace) -> Result<(), EngineError>;

    /// Frees the space of large values that were overwritten or that match the drop rule, which
    /// compactions do not. Returns the bytes of garbage that are left for a later call. Blocks,
    /// possibly for a long time. Covers the files that contain a selected eight-byte key prefix.
    fn collect_blobs(&self, _selects: &dyn Fn(u64) -> bool) -> Result<u64, EngineError> {
        Ok(0)
    }

    /// Deletes the files in which all keys have this prefix and all entries are `dead`. Unlike a
    /// compaction it needs no space for copies. Blocks while it reads these files.
    ///
    /// Deleting a file may expose older values for its keys, so those values must also be dead.
    fn delete_dead_files(&self, _: Keyspace, _prefix: &[u8], _dead: DropFilter) -> Result<(), EngineError> {
        Ok(())
    }

    /// Makes [`Engine::get`] stop returning the values that compactions have dropped.
    fn clear_row_cache(&self) {}

    /// Whether any file that has been replaced is still on disk, for example because a view holds
    /// it. May be true while a checkpoint or compaction completes. Blocks briefly.
    fn has_obsolete_files(&self) -> Result<bool, EngineError> {
        Ok(false)
    }

    /// Begins a bulk load, which bypasses the write buffers. The engine must be empty.
    ///
    /// # Errors
    ///
    /// Returns [`EngineError::NotEmpty`] if the engine has entries, or an operating system error.
    fn load(&self) -> Result<Box<dyn Load>, EngineError>;

    /// Like [`Engine::load`], but for a non-empty engine whose entries are all durable. The engine
    /// must be reopened before it is read. Any subset of an unfinished load may survive a crash.
    fn load_more(&self) -> Result<Box<dyn Load>, EngineError>;

    /// Returns the engine's size statistics and counters.
    fn stats(&self) -> EngineStats;

    /// The files of a keyspace. Empty if there are none yet, or if the engine has no files. `Head`
    /// includes the blob files, with one span for each eight-byte key prefix in a file.
    fn files(&self, _: Keyspace) -> Vec<FileSpan> {
        Vec::new()
    }

    /// The size of a keyspace in bytes, including write buffers, grouped by eight-byte key prefix
    /// (as a big-endian number). Empty for an engine without files. Blocks while reading new files.
    /// `Head` includes the blob files.
    fn bytes_by_prefix(&self, _: Keyspace) -> Result<std::collections::BTreeMap<u64, u64>, EngineError> {
        Ok(Default::default())
    }

    /// Corruption found by a background task, such as a compaction. Reported until the engine is
    /// reopened.
    fn damage(&self) -> Option<String> {
        None
    }

    /// Reads every file in full and verifies its checksums. Blocks until finished.
    fn verify(&self) -> Result<VerifyReport, EngineError>;
}

/// The key range and size of a file in a keyspace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileSpan {
    /// The first key.
    pub first: Bytes,
    /// The last key.
    pub last: Bytes,
    /// The file's size in bytes.
    pub bytes: u64,
}

/// A bulk load in progress. No other writes are allowed during the load. If the load fails or is
/// dropped before it finishes, the engine is unusable and must be deleted.
pub trait Load: Send {
    /// Adds entries. Their keys must strictly increase, even across consecutive calls for one
    /// keyspace. May block while earlier entries are being written.
    fn add(&mut self, keyspace: Keyspace, entries: Vec<(Bytes, Bytes)>) -> Result<(), EngineError>;

    /// Makes all entries visible. They are durable after the next [`Engine::checkpoint`].
    fn finish(self: Box<Self>) -> Result<(), EngineError>;
}

/// The iterator returned by [`View::range`]. Yields key-value pairs in key order until an error
/// occurs.
pub type Range<'a> = Box<dyn Iterator<Item = Result<(Bytes, Bytes), EngineError>> + Send + 'a>;

/// Decides from a key and the start of its value whether the whole value is needed.
pub type NeedsValue<'a> = Box<dyn Fn(&[u8], ValuePrefix<'_>) -> bool + Send + 'a>;

/// The iterator returned by [`View::range_partially`].
pub type PartialRange<'a> = Box<dyn Iterator<Item = Result<PartialEntry, EngineError>> + Send + 'a>;

/// An entry whose value may be truncated.
#[derive(Debug)]
pub struct PartialEntry {
    /// The key.
    pub key: Bytes,
    /// The value, or its first [`VALUE_PREFIX_BYTES`] bytes.
    pub value: Bytes,
    /// The length of the whole value, in bytes.
    pub len: usize,
}

/// A point-in-time snapshot of all keyspaces.
pub trait View: Send {
    /// The value of a key.
    fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError>;

    /// The entries between two bounds; none if the lower bound is above the upper one.
    fn range<'a>(&'a self, keyspace: Keyspace, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Range<'a> {
        self.range_in(Order::Ascending, keyspace, from, to)
    }

    /// Like [`View::range`], but in the given order. `from` is always the lower bound.
    fn range_in<'a>(
        &'a self,
        order: Order,
        keyspace: Keyspace,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
    ) -> Range<'a> {
        let entries = self.range_partially(order, keyspace, (from, to), Box::new(|_, _| true));
        Box::new(entries.map(|entry| entry.map(|entry| (entry.key, entry.value))))
    }

    /// Like [`View::range_in`], but may truncate a value of `Head` or `Past` to its first
    /// [`VALUE_PREFIX_BYTES`] bytes if it is not needed.
    fn range_partially<'a>(
        &'a self,
        order: Order,
        keyspace: Keyspace,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
        needs_value: NeedsValue<'a>,
    ) -> PartialRange<'a>;
}

/// Sizes and counters of an engine.
#[derive(Debug, Clone, Default)]
pub struct EngineStats {
    /// Bytes in table files, by keyspace in the order of [`Keyspace::ALL`].
    pub disk_bytes: [u64; 4],
    /// Bytes in blob files, which hold the large values of `Head` and `Past`.
    pub blob_bytes: u64,
    /// The entry count per keyspace. Overwritten entries are counted until a compaction drops them.
    pub entries: [u64; 4],
    /// The table file count per keyspace.
    pub tables: [usize; 4],
    /// The number of level-0 sorted runs per keyspace. Every read checks each run. Aggregated
    /// across stores by taking the maximum.
    pub l0_runs: [usize; 4],
    /// Bytes written but not yet in durable tables.
    pub memtable_bytes: u64,
    /// The size of the cached blocks and rows, in bytes.
    pub cache_bytes: u64,
    /// The capacity of the caches, in bytes.
    pub cache_bytes_max: u64,
    /// Size of the write buffers, in bytes, at which checkpoints start automatically.
    pub write_buffer_bytes: u64,
    /// Entries dropped permanently by compactions since the engine was opened.
    pub versions_reclaimed: u64,
    /// Checkpoints completed since the engine was opened.
    pub checkpoints: u64,
    /// The number of open views.
    pub views: usize,
    /// Whether writes are stalled, waiting for flushes or compactions.
    pub stalled: bool,
    /// Why the last checkpoint or compaction failed; cleared by the next success.
    pub trouble: Option<String>,
}

impl EngineStats {
    /// The size of all table files and blob files, in bytes.
    pub fn total_disk_bytes(&self) -> u64 {
        self.disk_bytes.iter().sum::<u64>() + self.blob_bytes
    }

    /// The size of a keyspace's table files, in bytes.
    pub fn disk_bytes_of(&self, keyspace: Keyspace) -> u64 {
        self.disk_bytes[keyspace.slot()]
    }

    /// The approximate number of entries in a keyspace.
    pub fn entries_of(&self, keyspace: Keyspace) -> u64 {
        self.entries[keyspace.slot()]
    }

    /// Adds the statistics of an engine that has its own caches and write buffer.
    pub(crate) fn add(&mut self, other: &EngineStats) {
        self.cache_bytes += other.cache_bytes;
        self.cache_bytes_max += other.cache_bytes_max;
        self.write_buffer_bytes += other.write_buffer_bytes;
        self.add_store(other);
    }

    /// Adds the statistics of an engine that shares its caches and write buffer with this one.
    pub(crate) fn add_store(&mut self, other: &EngineStats) {
        for slot in 0..4 {
            self.disk_bytes[slot] += other.disk_bytes[slot];
            self.entries[slot] += other.entries[slot];
            self.tables[slot] += other.tables[slot];
            self.l0_runs[slot] = self.l0_runs[slot].max(other.l0_runs[slot]);
        }
        self.blob_bytes += other.blob_bytes;
        self.memtable_bytes += other.memtable_bytes;
        self.versions_reclaimed += other.versions_reclaimed;
        self.checkpoints += other.checkpoints;
        self.views += other.views;
        self.stalled |= other.stalled;
        self.trouble = self.trouble.take().or_else(|| other.trouble.clone());
    }
}

/// One corrupt file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The file, or the directory if the corruption cannot be attributed to a single file.
    pub what: String,
    /// A description of the corruption.
    pub detail: String,
}

/// The result of [`Engine::verify`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// The number of files read.
    pub files: usize,
    /// The number of bytes read.
    pub bytes: u64,
    /// Every corrupt file.
    pub damaged: Vec<Damage>,
}

/// A storage engine error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    /// The drive and the in-memory write buffer are both full. This call changed nothing. Existing
    /// data remains readable, and writes succeed again once space is freed.
    #[error("no space left for {what}")]
    Full {
        /// The directory or keyspace that needs space.
        what: String,
    },
    /// On-disk data is corrupt. The store must be repaired, and data read from it cannot be
    /// trusted.
    #[error("{what} is damaged: {detail}")]
    Damaged {
        /// The file, or the directory if the corruption cannot be attributed to a single file.
        what: String,
        /// A description of the corruption.
        detail: String,
    },
    /// A bulk load was attempted on a store that is not empty. Nothing was changed.
    #[error("{what} is not empty; bulk loads need an empty store")]
    NotEmpty {
        /// The directory.
        what: String,
    },
    /// A system call failed. A failed write changed nothing; a checkpoint may be retried.
    #[error("cannot {what}")]
    Io {
        /// The failed operation and its file.
        what: String,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The store's format is too old or too new. Nothing was changed.
    #[error("{what} {}", skein_files::describe_format(*found, *supported))]
    UnsupportedFormat {
        /// The file.
        what: String,
        /// The format found.
        found: u32,
        /// The newest format that this version reads.
        supported: u32,
    },
    /// The write's position is not greater than the previous position. Nothing was written.
    #[error("position {given} was written after position {last}")]
    OutOfOrder {
        /// The position given.
        given: u64,
        /// The last position written.
        last: u64,
    },
}

impl EngineError {
    /// Whether freeing space on the drive would help.
    pub fn is_full(&self) -> bool {
        match self {
            EngineError::Full { .. } => true,
            EngineError::Io { source, .. } => source.kind() == std::io::ErrorKind::StorageFull,
            EngineError::Damaged { .. }
            | EngineError::UnsupportedFormat { .. }
            | EngineError::NotEmpty { .. }
            | EngineError::OutOfOrder { .. } => false,
        }
    }

    /// Wraps an operating system error with the operation that failed. A full drive becomes
    /// [`EngineError::Full`].
    pub(crate) fn io(what: impl Into<String>, source: std::io::Error) -> EngineError {
        use std::io::ErrorKind::{QuotaExceeded, StorageFull};
        let what = what.into();
        match source.kind() {
            StorageFull | QuotaExceeded => EngineError::Full { what },
            _ => EngineError::Io { what, source },
        }
    }
}

/// Whether the bounds describe an empty range. The underlying maps panic on some empty ranges.
pub(crate) fn is_empty_range(from: Bound<&[u8]>, to: Bound<&[u8]>) -> bool {
    use Bound::{Excluded, Included, Unbounded};
    match (from, to) {
        (Unbounded, _) | (_, Unbounded) => false,
        (Included(a), Included(b)) => b < a,
        (Included(a) | Excluded(a), Included(b) | Excluded(b)) => b <= a,
    }
}
