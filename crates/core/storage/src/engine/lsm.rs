//! The on-disk storage engine: four log-structured merge (LSM) trees that share a sequence counter.
//! The trees come from the `lsm-tree` crate, on which fjall 3 is built.
//!
//! A batch is added to the keyspaces' [`buffer`]s with a single sequence number. Advancing
//! [`LsmShared::visible`] then publishes the batch, because views read only lower sequence numbers.
//! A checkpoint freezes all four buffers together between two writes, and flushes them in the order
//! of [`Keyspace::ALL`]. The engine needs no journal, because the write-ahead log provides
//! durability. The trees' built-in memtables are not used. Large values are kept outside the trees,
//! in [`blobs`].
//!
//! Every block of a table (data, index, filter, meta) carries a 128-bit xxh3 hash of its bytes and
//! a checksum of its header, which `lsm-tree` verifies on each read from disk. That crate verifies
//! neither the version file that lists the tables nor the footers of table files, so [`check`]
//! verifies them before the trees are opened.

mod background;
mod ballast;
mod blob_file;
mod blob_gc;
mod blobs;
mod buffer;
mod check;
mod checkpoint;
mod compaction_pause;
mod dead_files;
mod filter;
mod image;
mod load;
mod lookup_memo;
mod merge;
mod newest;
mod pool;
mod prefix_sizes;
mod stored_value;
mod sweep;
mod version_file;
mod view;
mod write_stall;
mod writeback;

use super::{
    DropFilter, DropRule, Engine, EngineError, EngineStats, FileSpan, Keyspace, Load, Peeked, VerifyReport,
    View, Wait, WriteBatch,
};
use crate::disk::shown;
pub use blobs::BlobRef;
use bytes::Bytes;
use filter::RuleSlot;
use image::Image;
use lsm_tree::config::{BlockSizePolicy, FilterPolicy, PinningPolicy, RestartIntervalPolicy};
use lsm_tree::{AbstractTree, AnyTree, Config, SeqNo, SequenceNumberCounter, Tree};
use pool::Core;
pub use pool::EnginePool;
pub(crate) use pool::StoreRef;
use skein_model::{locked, read_locked};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock, RwLockReadGuard};
use stored_value::BlobPointer;
use view::LsmView;

/// The number of pointers to deleted blobs that a range read can skip in a few milliseconds.
const DEAD_POINTERS_QUICK_MAX: u64 = 4 << 10;

/// A buffer that consists mostly of large values is flushed at this size, in bytes. Buffering more
/// would save no work, because compactions do not copy these values.
const LARGE_BYTES_BUFFERED: u64 = 8 << 20;

/// Key of the position in [`Keyspace::Meta`]; starts with [`super::ENGINE_KEY`].
const POSITION_KEY: &[u8] = b"\0position";

/// Resource limits for the engines of an [`EnginePool`], or for a standalone [`LsmEngine`].
#[derive(Debug, Clone)]
pub struct EngineOptions {
    /// The total cache size in bytes: a quarter for recently written rows, the rest for blocks of
    /// all keyspaces. [`EnginePool::set_memory`] cannot exceed it.
    pub cache_bytes: u64,
    /// The total size of all write buffers, in bytes. A checkpoint starts when the buffers are half
    /// full, and writes wait when they are full.
    pub write_buffer_bytes: u64,
    /// The number of compaction threads. If zero, compaction runs only through [`Engine::compact`].
    /// Checkpoints use separate threads.
    pub compaction_threads: usize,
    /// The maximum number of open table files.
    pub open_files_max: usize,
}

impl Default for EngineOptions {
    fn default() -> Self {
        EngineOptions {
            cache_bytes: 64 << 20,
            write_buffer_bytes: 64 << 20,
            compaction_threads: 1,
            open_files_max: 256,
        }
    }
}

/// An on-disk [`Engine`]. Dropping it discards all writes since the last checkpoint. Any remaining
/// views continue to use its directory.
pub struct LsmEngine {
    shared: Arc<LsmShared>,
    pool: EnginePool,
}

/// State shared by callers and background threads.
struct LsmShared {
    /// Identifies the engine within its pool.
    number: u64,
    /// Identifies the engine's entries in the row cache.
    cache_number: AtomicU64,
    core: Arc<Core>,
    /// The number of [`LsmEngine`] handles. The pool's threads serve this store while the count is
    /// non-zero.
    handles: AtomicUsize,
    /// Set at shutdown or when the last handle is dropped, to stop background work on this store.
    closed: AtomicBool,
    /// The LSM tree for each keyspace, indexed by [`Keyspace::slot`].
    trees: [Tree; 4],
    /// The buffers and tables that readers search in each keyspace, indexed by [`Keyspace::slot`].
    images: [Image; 4],
    /// Changes only under the `views` lock.
    blobs: RwLock<Arc<blobs::BlobFiles>>,
    /// Locked during garbage collection of blob files.
    collecting: Mutex<()>,
    /// The number of entries whose blobs the last collection found dead. Range reads skip them.
    dead_pointers: AtomicU64,
    /// Assigns sequence numbers to batches and to the trees' own version changes.
    sequence: SequenceNumberCounter,
    /// Writes with a sequence number below this value are visible to views.
    ///
    /// This is separate from the trees' own counter, which advances whenever a flush or compaction
    /// completes, possibly in the middle of a batch.
    visible: AtomicU64,
    /// The number of views. Locked while buffers are being frozen, so that a view sees all
    /// keyspaces either before or after the freeze.
    views: Mutex<usize>,
    /// Locked while a batch is written and while buffers are frozen.
    writer: Mutex<LsmWriter>,
    /// Locked during a checkpoint.
    checkpoint: Mutex<()>,
    /// Read-locked by each running compaction.
    compacting: RwLock<()>,
    seen: sweep::SeenTables,
    /// The number of full compactions in progress, indexed by [`Keyspace::slot`].
    rewritten: [AtomicUsize; 4],
    durable: AtomicU64,
    /// Bytes written since the buffers were last frozen. Changes only under the `writer` lock, or
    /// when frozen buffers could not be flushed.
    active: AtomicU64,
    /// The bytes of large values in the active buffers. Changes only under the `writer` lock.
    active_large: AtomicU64,
    /// Bytes in active and in frozen buffers.
    unflushed: AtomicU64,
    /// The highest number of sorted runs in level 0 of any tree.
    l0_runs: AtomicU64,
    rule: Arc<RuleSlot>,
    stalled: AtomicBool,
    /// Set when an async task has already waited out a write stall, so that its next write does not
    /// stall again.
    waited: AtomicBool,
    checkpoints: AtomicU64,
    /// Why the last checkpoint failed, and whether the reason was a full drive.
    trouble: Mutex<Option<(String, bool)>>,
    /// Why the last compaction of a keyspace failed, by [`Keyspace::slot`].
    unmerged: Mutex<[Option<String>; 4]>,
    /// Cached per-prefix sizes for the files examined so far, by [`Keyspace::slot`] and file ID.
    prefix_sizes: Mutex<[std::collections::BTreeMap<u64, prefix_sizes::PrefixSizes>; 4]>,
    /// The first corruption found by a compaction.
    damage: OnceLock<String>,
    /// Consecutive background failure counts: checkpoints first, then compactions by
    /// [`Keyspace::slot`].
    failures: [AtomicU32; 5],
    /// This field must be last, so that the trees are dropped before the guard deletes their
    /// directory.
    dir_guard: DirGuard,
}

struct LsmWriter {
    /// The last position written; initially 0.
    position: u64,
}

/// Deletes a directory.
type Delete = Box<dyn FnOnce() + Send + Sync>;

/// Deletes the directory of a discarded engine once it is no longer in use.
struct DirGuard {
    dir: PathBuf,
    delete: Option<Delete>,
    is_discarded: AtomicBool,
}

impl DirGuard {
    /// Creates a guard that never deletes the directory.
    fn keeping(dir: &Path) -> DirGuard {
        DirGuard { dir: dir.to_owned(), delete: None, is_discarded: AtomicBool::new(false) }
    }

    /// Creates a guard that calls `delete` if the engine is discarded.
    fn deleting(dir: &Path, delete: Delete) -> DirGuard {
        DirGuard { dir: dir.to_owned(), delete: Some(delete), is_discarded: AtomicBool::new(false) }
    }

    /// Sets whether the directory is deleted when the guard is dropped.
    fn set_discarded(&self, is_discarded: bool) {
        self.is_discarded.store(is_discarded, Ordering::Release);
    }
}

impl std::ops::Drop for DirGuard {
    fn drop(&mut self) {
        if self.is_discarded.load(Ordering::Acquire)
            && let Some(delete) = self.delete.take()
        {
            delete();
        }
    }
}

impl LsmEngine {
    /// Opens the store in `dir`, or creates one, with its own memory and threads.
    ///
    /// Verifies the checksums of the table manifests. The tables themselves are verified whenever
    /// they are read, and completely by [`Engine::verify`]. The caller must ensure that no other
    /// process has the store open.
    pub fn open(dir: &Path, options: EngineOptions) -> Result<LsmEngine, EngineError> {
        EnginePool::new(options)?.open(dir)
    }

    /// Whether `dir` contains a fully created store. Does not modify the directory. A partially
    /// created store is empty and is recreated when opened.
    ///
    /// # Errors
    ///
    /// Fails like [`LsmEngine::open`] if the table manifests are corrupt.
    pub fn is_there(dir: &Path) -> Result<bool, EngineError> {
        check::before_open(dir)
    }

    /// Checks only the format version of the store in `dir`, without modifying the directory.
    ///
    /// # Errors
    ///
    /// [`EngineError::UnsupportedFormat`], or another error if the version cannot be read.
    pub fn check_format(dir: &Path) -> Result<(), EngineError> {
        check::read_marker(dir).map(drop)
    }

    /// Decodes the result of [`LsmShared::stored`].
    #[inline]
    fn decode(&self, keyspace: Keyspace, key: &[u8], stored: Bytes) -> Result<Option<Bytes>, EngineError> {
        let Some(pointer) = BlobPointer::decode(&stored) else {
            return stored_value::decode(stored).map(Some).map_err(|e| self.shared.read_error(keyspace, e));
        };
        match self.shared.blob_file(pointer.file).map_or(Ok(None), |file| file.read(&pointer))? {
            // The blob may have been collected since the lookup. A view does not have this race.
            None => self.view()?.get(keyspace, key),
            value => Ok(value),
        }
    }

    /// A weak reference to this engine.
    pub(crate) fn store_ref(&self) -> StoreRef {
        StoreRef::to(&self.shared)
    }
}

impl LsmShared {
    fn open(core: Arc<Core>, dir_guard: DirGuard) -> Result<Arc<LsmShared>, EngineError> {
        let dir = &dir_guard.dir;
        std::fs::create_dir_all(dir).map_err(|e| EngineError::io(format!("create {}", shown(dir)), e))?;
        check::before_open(dir)?;
        let sequence = SequenceNumberCounter::new(1);
        let rule = Arc::new(RuleSlot::default());
        let mut trees = Vec::with_capacity(4);
        for keyspace in Keyspace::ALL {
            let path = dir.join(keyspace.name());
            let config = Config::new(&path, sequence.clone(), SequenceNumberCounter::default())
                .use_cache(core.cache.clone())
                .use_descriptor_table(Some(core.files.clone()))
                .data_block_size_policy(BlockSizePolicy::all(block_bytes(keyspace)))
                // Turns off prefix compression, so that iteration returns keys as slices of the
                // block instead of copies.
                .data_block_restart_interval_policy(RestartIntervalPolicy::all(1))
                // Partition the index, so that a compaction pins only one partition's blocks in
                // memory.
                .index_block_partitioning_policy(PinningPolicy::new([false, true]))
                .with_compaction_filter_factory(filter::factory(keyspace, rule.clone()));
            // Disable Bloom filters for history, because they do not help range reads.
            let config = match keyspace {
                Keyspace::Past => config.filter_policy(FilterPolicy::disabled()),
                Keyspace::Head | Keyspace::Tx | Keyspace::Meta => config,
            };
            trees.push(open_tree(config, &path)?);
        }
        let trees: [Tree; 4] = match trees.try_into() {
            Ok(trees) => trees,
            Err(_) => unreachable!("one tree was opened for each of the four keyspaces"),
        };
        check::mark_complete(dir)?;
        // A killed process may have left directory entries that are not durable yet. Later writes
        // depend on them, so they are synced first.
        for keyspace in Keyspace::ALL {
            let path = dir.join(keyspace.name());
            let synced = std::fs::File::open(&path).and_then(|directory| directory.sync_all());
            synced.map_err(|e| EngineError::io(format!("sync {}", shown(&path)), e))?;
        }
        let next =
            trees.iter().filter_map(AbstractTree::get_highest_seqno).max().map_or(1, |highest| highest + 1);
        sequence.fetch_max(next);
        let position = read_position(&trees[Keyspace::Meta.slot()], dir)?;
        let shared = Arc::new(LsmShared {
            number: core.number_engine(),
            cache_number: AtomicU64::new(core.number_engine()),
            blobs: RwLock::new(Arc::new(blobs::open(dir, &core.files)?)),
            collecting: Mutex::default(),
            dead_pointers: AtomicU64::new(0),
            core,
            handles: AtomicUsize::new(0),
            closed: AtomicBool::new(true),
            images: Keyspace::ALL.map(|keyspace| Image::of(&trees[keyspace.slot()], is_indexed(keyspace))),
            trees,
            sequence,
            visible: AtomicU64::new(next),
            views: Mutex::default(),
            writer: Mutex::new(LsmWriter { position }),
            checkpoint: Mutex::default(),
            compacting: RwLock::default(),
            seen: sweep::SeenTables::default(),
            rewritten: Default::default(),
            durable: AtomicU64::new(position),
            active: AtomicU64::new(0),
            active_large: AtomicU64::new(0),
            unflushed: AtomicU64::new(0),
            l0_runs: AtomicU64::new(0),
            rule,
            stalled: AtomicBool::new(false),
            waited: AtomicBool::new(false),
            checkpoints: AtomicU64::new(0),
            trouble: Mutex::default(),
            unmerged: Mutex::default(),
            prefix_sizes: Mutex::default(),
            damage: OnceLock::new(),
            failures: Default::default(),
            dir_guard,
        });
        shared.rule.follow(&shared);
        Keyspace::ALL.into_iter().for_each(|keyspace| shared.see_tables(keyspace));
        Ok(shared)
    }

    /// Whether background work on this engine should end.
    fn is_closing(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }
}

impl std::ops::Drop for LsmEngine {
    fn drop(&mut self) {
        self.pool.core().retire(&self.shared);
    }
}

impl std::ops::Drop for LsmShared {
    fn drop(&mut self) {
        // The pool's descriptor cache outlives the store. An open file would keep its disk space
        // allocated and its drive mounted.
        for tree in &self.trees {
            for table in tree.current_version().iter_tables() {
                self.core.files.remove_for_table(&(tree.id, table.id()).into());
            }
        }
        self.core.forget(self.active.load(Ordering::Acquire), self.unflushed.load(Ordering::Acquire));
    }
}

/// The uncompressed block size in bytes: small for point lookups, larger for range reads.
fn block_bytes(keyspace: Keyspace) -> u32 {
    match keyspace {
        Keyspace::Head | Keyspace::Tx | Keyspace::Meta => 4 << 10,
        Keyspace::Past => super::BLOCK_BYTES_MAX as u32,
    }
}

/// Whether the buffers need an index for point lookups.
fn is_indexed(keyspace: Keyspace) -> bool {
    match keyspace {
        Keyspace::Head | Keyspace::Tx | Keyspace::Meta => true,
        Keyspace::Past => false,
    }
}

fn open_tree(config: Config, path: &Path) -> Result<Tree, EngineError> {
    // The table manifests were already verified, but undetected corruption could still make the
    // `lsm-tree` parser panic. Report such a panic as corruption.
    let opened = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| config.open()));
    match opened {
        Ok(Ok(AnyTree::Standard(tree))) => Ok(tree),
        Ok(Ok(AnyTree::Blob(_))) => Err(EngineError::Damaged {
            what: shown(path),
            detail: "the LSM tree has a type that Skein never creates".to_owned(),
        }),
        Ok(Err(e)) => Err(check::tree_error(path, e)),
        Err(_) => {
            Err(EngineError::Damaged { what: shown(path), detail: "its tables cannot be parsed".to_owned() })
        }
    }
}

fn read_position(meta: &Tree, dir: &Path) -> Result<u64, EngineError> {
    let path = dir.join(Keyspace::Meta.name());
    let value = meta.get(POSITION_KEY, SeqNo::MAX).map_err(|e| check::tree_error(&path, e))?;
    match value {
        None => Ok(0),
        Some(value) => match <[u8; 8]>::try_from(&value[..]) {
            Ok(bytes) => Ok(u64::from_le_bytes(bytes)),
            Err(_) => Err(EngineError::Damaged {
                what: shown(&path),
                detail: format!("the position is {} bytes instead of 8", value.len()),
            }),
        },
    }
}

/// Locks a mutex, ignoring poisoning, because the guarded state remains valid after a panic.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    locked(mutex)
}

impl LsmShared {
    fn tree(&self, keyspace: Keyspace) -> &Tree {
        &self.trees[keyspace.slot()]
    }

    fn path(&self, keyspace: Keyspace) -> PathBuf {
        self.dir_guard.dir.join(keyspace.name())
    }

    fn begin_compaction(&self) -> RwLockReadGuard<'_, ()> {
        read_locked(&self.compacting)
    }

    /// Publishes the tables that remain after a compaction to readers, and releases the replaced
    /// tables.
    fn follow_compaction(&self, keyspace: Keyspace) {
        self.images[keyspace.slot()].follow(self.tree(keyspace), &[]);
        self.see_tables(keyspace);
        self.release_tables();
        self.note_runs();
    }

    /// The garbage collection watermark: below this sequence number, superseded entries and old
    /// manifests can be discarded. Views are unaffected, because they keep references to the tables
    /// that they need.
    fn watermark(&self) -> SeqNo {
        self.visible.load(Ordering::Acquire)
    }

    /// Statistics of this engine, without the shared caches.
    fn stats(&self) -> EngineStats {
        // Read the sizes from the images to avoid the trees' locks, which may be held during a disk
        // sync.
        let sizes = self.images.each_ref().map(Image::sizes);
        EngineStats {
            disk_bytes: sizes.map(|it| it.disk_bytes),
            blob_bytes: self.blob_files().values().map(|file| file.file_bytes).sum(),
            // Include buffered keys, because a small store may be entirely in memory.
            entries: std::array::from_fn(|slot| {
                let buffered = self.images[slot].buffers().iter().map(|buffer| buffer.keys()).sum::<usize>();
                sizes[slot].entries + buffered as u64
            }),
            tables: sizes.map(|it| it.tables),
            l0_runs: sizes.map(|it| it.l0_runs),
            memtable_bytes: self.unflushed.load(Ordering::Acquire),
            versions_reclaimed: self.rule.reclaimed(),
            checkpoints: self.checkpoints.load(Ordering::Relaxed),
            views: *lock(&self.views),
            stalled: self.stalled.load(Ordering::Relaxed),
            trouble: lock(&self.trouble)
                .as_ref()
                .map(|(why, _)| why.clone())
                .or_else(|| lock(&self.unmerged).iter().flatten().next().cloned()),
            ..EngineStats::default()
        }
    }

    /// The newest value of a key, in its stored form.
    #[inline]
    fn stored(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if keyspace == Keyspace::Head {
            return self.stored_head(key, false);
        }
        self.images[keyspace.slot()]
            .get(key, |tables| tables.get(key))
            .map_err(|e| self.read_error(keyspace, e))
    }

    /// Like [`LsmShared::stored`] for `Head`. If `memoises` is set, a value from the tables is kept
    /// for the next lookup.
    fn stored_head(&self, key: &[u8], memoises: bool) -> Result<Option<Bytes>, EngineError> {
        let found = self.images[Keyspace::Head.slot()].get(key, |tables| {
            let (newest, id) = (&self.core.newest, (self.number, tables.version));
            if let Some(value) = newest.get(self.cache_number.load(Ordering::Acquire), key) {
                return Ok(Some(value));
            }
            let value = match newest.memo.take(id, key) {
                None => tables.get(key)?,
                memoised => memoised,
            };
            if memoises && let Some(value) = &value {
                newest.memo.put(id, key, value);
            }
            Ok(value)
        });
        found.map_err(|e| self.read_error(Keyspace::Head, e))
    }

    fn read_error(&self, keyspace: Keyspace, error: lsm_tree::Error) -> EngineError {
        match check::tree_error(&self.path(keyspace), error) {
            EngineError::Damaged { what, detail } => self.blame(keyspace, what, detail),
            other => other,
        }
    }

    /// Like [`LsmShared::read_error`], but also records corruption, because a background task has
    /// no caller to report it to.
    fn compaction_error(&self, keyspace: Keyspace, error: lsm_tree::Error) -> EngineError {
        self.record_damage(self.read_error(keyspace, error))
    }

    fn record_damage(&self, error: EngineError) -> EngineError {
        if let EngineError::Damaged { .. } = error {
            self.damage.get_or_init(|| error.to_string());
        }
        error
    }

    /// Finds the corrupt file, if the keyspace is small enough to search quickly.
    fn blame(&self, keyspace: Keyspace, what: String, detail: String) -> EngineError {
        const SEARCH_BYTES_MAX: u64 = 256 << 20;
        let tree = self.tree(keyspace);
        if tree.disk_space() <= SEARCH_BYTES_MAX {
            let mut report = VerifyReport::default();
            if check::verify_tree(&self.path(keyspace), tree, &mut report).is_ok()
                && let Some(damage) = report.damaged.into_iter().next()
            {
                return EngineError::Damaged { what: damage.what, detail: damage.detail };
            }
        }
        EngineError::Damaged { what, detail }
    }
}

impl LsmEngine {
    fn peek_head(&self, key: &[u8], memoises: bool) -> Result<Option<Peeked>, EngineError> {
        let Some(stored) = self.shared.stored_head(key, memoises)? else { return Ok(None) };
        if let Some(pointer) = BlobPointer::decode(&stored)
            && let Some(file) = self.shared.blob_file(pointer.file).filter(|file| !blobs::is_remnant(file))
        {
            return Ok(Some(Peeked::Blob(BlobRef { pointer, _file: file })));
        }
        Ok(self.decode(Keyspace::Head, key, stored)?.map(Peeked::Value))
    }
}

impl Engine for LsmEngine {
    fn write(&self, mut batch: WriteBatch, position: u64) -> Result<(), EngineError> {
        let shared = &*self.shared;
        shared.wait_for_room()?;
        let mut writer = lock(&shared.writer);
        if position <= writer.position {
            return Err(EngineError::OutOfOrder { given: position, last: writer.position });
        }
        batch.push(
            Keyspace::Meta,
            Bytes::from_static(POSITION_KEY),
            Bytes::copy_from_slice(&position.to_le_bytes()),
        );
        let seqno = shared.sequence.next();
        let (mut bytes, mut large_bytes) = (0, 0);
        for keyspace in Keyspace::ALL {
            let mut entries = batch.take(keyspace);
            for value in entries.iter_mut().filter_map(|(_, value)| value.as_mut()) {
                *value = stored_value::encode(std::mem::take(value));
                if blobs::FILE_BYTES_MIN <= value.len() {
                    large_bytes += value.len() as u64;
                }
            }
            if keyspace == Keyspace::Past {
                batch.blobs.iter().for_each(|(at, blob)| entries[*at].1 = Some(blob.pointer.encode()));
            }
            if entries.is_empty() {
                continue;
            }
            // The buffer cannot be frozen during the append, because freezing requires the `writer`
            // lock.
            bytes += shared.images[keyspace.slot()].active().append(entries, seqno);
        }
        shared.visible.fetch_max(seqno + 1, Ordering::AcqRel);
        writer.position = position;
        // Update the counters before a checkpoint can freeze the buffer. Otherwise they could
        // underflow when the checkpoint subtracts these bytes.
        shared.unflushed.fetch_add(bytes, Ordering::AcqRel);
        let active = shared.active.fetch_add(bytes, Ordering::AcqRel) + bytes;
        shared.core.written(bytes);
        if large_bytes != 0 {
            let active_large = shared.active_large.fetch_add(large_bytes, Ordering::Relaxed) + large_bytes;
            // Only the write that crosses the threshold requests a checkpoint.
            let is_due = |large, all: u64| LARGE_BYTES_BUFFERED.max(all / 2) <= large;
            if is_due(active_large, active) && !is_due(active_large - large_bytes, active - bytes) {
                shared.core.request_checkpoint(shared.number);
            }
        }
        drop(writer);
        Ok(())
    }

    fn room(&self) -> Option<Wait> {
        let must_wait = self.shared.is_behind() && !self.shared.waited.load(Ordering::Relaxed);
        must_wait.then(|| Box::pin(self.shared.clone().room()) as Wait)
    }

    fn get(&self, keyspace: Keyspace, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.shared.stored(keyspace, key)?.map_or(Ok(None), |stored| self.decode(keyspace, key, stored))
    }

    fn peek(&self, key: &[u8]) -> Result<Option<Peeked>, EngineError> {
        self.peek_head(key, false)
    }

    fn peek_before_write(&self, key: &[u8]) -> Result<Option<Peeked>, EngineError> {
        self.peek_head(key, true)
    }

    fn ranges_are_quick(&self) -> bool {
        let shared = &*self.shared;
        // Range reads may be slow during a checkpoint or compaction, because a tree holds its lock
        // across a disk sync while it replaces tables.
        let is_still = shared.checkpoint.try_lock().is_ok() && shared.compacting.try_write().is_ok();
        let keyspaces = [Keyspace::Head, Keyspace::Past];
        is_still
            && shared.dead_pointers.load(Ordering::Relaxed) <= DEAD_POINTERS_QUICK_MAX
            && keyspaces.iter().all(|keyspace| shared.images[keyspace.slot()].ranges_are_quick())
    }

    fn sequence(&self) -> u64 {
        self.shared.sequence.get()
    }

    fn view_from(&self, sequence: u64) -> Result<Box<dyn View>, EngineError> {
        Ok(Box::new(LsmView::of(&self.shared, sequence)))
    }

    fn checkpoint(&self) -> Result<u64, EngineError> {
        self.shared.run_checkpoint()
    }

    fn durable_position(&self) -> u64 {
        self.shared.durable.load(Ordering::Acquire)
    }

    fn set_drop_rule(&self, rule: DropRule) {
        self.shared.rule.set(rule);
    }

    fn compact(&self, keyspace: Keyspace) -> Result<(), EngineError> {
        let shared = &*self.shared;
        let tree = shared.tree(keyspace);
        if tree.table_count() == 0 {
            return Ok(());
        }
        let done = {
            let _under_way = shared.begin_compaction();
            let _rewriting = background::Rewriting::begin(&shared.rewritten[keyspace.slot()]);
            let table_bytes = background::table_bytes(shared.core.write_buffer_full());
            tree.major_compact(table_bytes, shared.watermark())
        };
        shared.core.request_compaction(shared);
        shared.follow_compaction(keyspace);
        if done.is_err() {
            shared.sweep();
        }
        done.map_err(|e| shared.compaction_error(keyspace, e))
    }

    fn collect_blobs(&self, selects: &dyn Fn(u64) -> bool) -> Result<u64, EngineError> {
        self.shared.collect_blobs(selects).map_err(|e| self.shared.record_damage(e))
    }

    fn delete_dead_files(
        &self,
        keyspace: Keyspace,
        prefix: &[u8],
        dead: DropFilter,
    ) -> Result<(), EngineError> {
        let done = self.shared.delete_dead_files(keyspace, prefix, &dead);
        done.map_err(|e| self.shared.compaction_error(keyspace, e))
    }

    fn clear_row_cache(&self) {
        self.shared.cache_number.store(self.shared.core.number_engine(), Ordering::Release);
    }

    fn has_obsolete_files(&self) -> Result<bool, EngineError> {
        Ok(self.shared.has_obsolete_tables()? || self.shared.has_obsolete_blob_files()?)
    }

    fn load(&self) -> Result<Box<dyn Load>, EngineError> {
        load::check_empty(&self.shared)?;
        self.load_more()
    }

    fn load_more(&self) -> Result<Box<dyn Load>, EngineError> {
        Ok(Box::new(load::LsmLoad::begin(&self.shared)?))
    }

    fn stats(&self) -> EngineStats {
        let mut stats = self.shared.core.stats();
        stats.add_store(&self.shared.stats());
        stats
    }

    fn files(&self, keyspace: Keyspace) -> Vec<FileSpan> {
        let mut files = self.shared.images[keyspace.slot()].files();
        if keyspace == Keyspace::Head {
            for run in self.shared.blob_files().values().flat_map(|file| &file.prefixes) {
                let key = Bytes::copy_from_slice(&run.prefix.to_be_bytes());
                files.push(FileSpan { first: key.clone(), last: key, bytes: run.bytes.into() });
            }
        }
        files
    }

    fn bytes_by_prefix(&self, keyspace: Keyspace) -> Result<prefix_sizes::PrefixSizes, EngineError> {
        self.shared.bytes_by_prefix(keyspace).map_err(|error| self.shared.read_error(keyspace, error))
    }

    fn damage(&self) -> Option<String> {
        self.shared.damage.get().cloned()
    }

    fn verify(&self) -> Result<VerifyReport, EngineError> {
        let mut report = VerifyReport::default();
        check::verify_marker(&self.shared.dir_guard.dir, &mut report)?;
        for keyspace in Keyspace::ALL {
            check::verify_tree(&self.shared.path(keyspace), self.shared.tree(keyspace), &mut report)?;
        }
        self.shared.verify_blobs(&mut report)?;
        Ok(report)
    }
}

#[cfg(test)]
mod tests;
