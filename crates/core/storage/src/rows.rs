//! Multi-version (MVCC) row storage: rows and their history, built on an [`Engine`].
//!
//! The `Head` keyspace holds the newest version of every row, so reading the latest version never
//! encounters dead versions. `Past` holds the superseded versions. Each is stored with its
//! successor's timestamp, so compaction can determine whether it is still readable without looking
//! at other entries. See `rows/codec.rs` and `docs/format/index.md` for the layout of keys and
//! values.
//!
//! A row's versions form a set, so applying them is idempotent and order-independent. The log can
//! therefore be replayed onto a store that has already applied part of it.

mod apply;
mod census;
mod chunk;
mod codec;
mod compression;
mod digest;
mod erasure;
mod extract;
mod gaps;
mod garbage;
mod header;
mod heads;
mod meta;
mod origins;
mod outcomes;
mod past_cursor;
mod pending_ranges;
mod range_holds;
mod refill;
mod removals;
mod retention;
mod scan;
mod table_states;
mod time_index;
mod transfer;

pub use apply::{Changes, Commit, TtlExtension, Write};
pub use chunk::ChunkError;
pub use codec::{DecodeError, Entry, ROWS_FORMAT, StoredOutcome, TxRecord, decode_head, decode_past};
pub use digest::{Digest, Misdated};
pub use extract::{Extract, ExtractPosition, Extracted, RawEntry, raw_entries};
pub use garbage::{Reclaimable, TableHistory};
pub use header::{VersionHeader, header_bytes, put_header};
pub use origins::IndexEntry;
pub use outcomes::Lifetime;
pub use pending_ranges::LiveHeads;
pub use range_holds::{HeldRange, HoldError};
pub use refill::Refill;
pub use retention::Horizons;
pub use scan::{ChunkBudget, ScanPosition, ScanRow, ScanSpec};
pub use transfer::{Export, ExportChunk, ExportPosition, Import, ImportError, Imported};

use crate::engine::{
    BlobRef, Engine, EngineError, EngineStats, Keyspace, PartialEntry, Peeked, VerifyReport, View,
};
use bytes::Bytes;
use garbage::{Garbage, lock};
use retention::{Retention, is_forgotten_tombstone};
use skein_model::large::TABLE_IDS_END;
use skein_model::planted::{self, Bug};
use skein_model::ranges::PendingRanges;
use skein_model::system_tables::{FIRST_CHUNKS, FIRST_PARTITIONED_CHUNKS};
use skein_model::{Order, Origin, TableId, Ttl, TxClock, TxId, Value, VersionInfo, read_locked};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, RangeInclusive};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock, RwLockReadGuard};

/// An error from the row store.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RowsError {
    /// The requested timestamp is outside the retention window. Read at `oldest` or later.
    #[error("the history of table {table} begins at {oldest}, after the requested timestamp {asked}")]
    Gone {
        /// The table.
        table: TableId,
        /// The requested timestamp.
        asked: TxClock,
        /// The oldest readable timestamp.
        oldest: TxClock,
    },
    /// The table has been dropped.
    #[error("table {table} has been dropped")]
    Dropped {
        /// The table.
        table: TableId,
    },
    /// The rows cannot be read until a [range operation](skein_model::ranges) has been finished.
    #[error("a rewind, a restore or a range deletion is still writing rows of table {table}")]
    RangePending {
        /// The table that is being written.
        table: TableId,
    },
    /// The engine failed; its error describes what state the store is in.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

impl RowsError {
    /// Whether freeing space on the drive would help.
    pub fn is_full(&self) -> bool {
        match self {
            RowsError::Engine(e) => e.is_full(),
            RowsError::Gone { .. } | RowsError::Dropped { .. } | RowsError::RangePending { .. } => false,
        }
    }

    fn undecodable(keyspace: Keyspace, key: &[u8], error: DecodeError) -> RowsError {
        EngineError::Damaged {
            what: format!("the keyspace {keyspace}"),
            detail: format!("the entry for key {} is invalid: {error}", key.escape_ascii()),
        }
        .into()
    }
}

/// A row's newest version, without its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Latest {
    /// The version's timestamp. Zero if the row was never written, or if its tombstone has been
    /// garbage-collected.
    pub time: TxClock,
    /// Whether the version has a value.
    pub live: bool,
    /// The version's [absolute TTL](VersionInfo::absolute_ttl).
    pub ttl: Option<Ttl>,
    /// The version's stored [origin](VersionInfo::origin).
    pub origin: Option<Origin>,
}

/// One version of a row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// The version's timestamp.
    pub time: TxClock,
    /// The value, or `None` for a tombstone.
    pub value: Option<Value>,
    /// The version's metadata.
    pub info: VersionInfo,
}

impl Version {
    /// Creates a synthetic tombstone, which does not come from a client write.
    pub fn deletion(time: TxClock) -> Version {
        Version { time, value: None, info: VersionInfo::default() }
    }

    /// Returns the version as seen by a reader at the given timestamp. An expired value appears as
    /// a deletion.
    pub fn seen_at(self, at: TxClock) -> Version {
        let early = if planted::is(Bug::EarlyExpiry) { 500_000 } else { 0 };
        match self.info.ends(self.time).map(|end| TxClock(end.0.saturating_sub(early))) {
            Some(end) if end <= at && !planted::is(Bug::ExpiredShown) => Version::deletion(end),
            _ => self,
        }
    }
}

/// A row whose value has expired.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpiredRow {
    /// When the value expired.
    pub end: TxClock,
    /// The row's table.
    pub table: TableId,
    /// The row's key.
    pub key: Bytes,
}

/// The store's metadata, as of the last [`Rows::apply`].
#[derive(Debug, Clone)]
pub struct MetaState {
    /// The log position that the log's owner supplied with the last batch, or `None` for an empty
    /// store.
    pub applied: Option<Bytes>,
    /// The replicated timestamp ceiling.
    pub ceiling: TxClock,
    /// Oldest readable timestamps.
    pub horizons: Horizons,
    /// The rows that this cohort owns, encoded by the log's owner. `None` if never set.
    pub ownership: Option<Bytes>,
    /// The range operations that have not been finished.
    pub ranges: PendingRanges,
}

/// Information about a non-empty table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TableFacts {
    /// The table ID.
    pub id: TableId,
    /// The table's oldest readable timestamp.
    pub horizon: TxClock,
    /// The size of the table's rows, indexes and chunks in bytes, including history, on disk and in
    /// write buffers.
    pub disk_bytes: u64,
}

/// One cohort's row store. Clones share the same state.
#[derive(Clone)]
pub struct Rows {
    inner: Arc<Inner>,
}

struct Inner {
    engine: Arc<dyn Engine>,
    meta: RwLock<MetaState>,
    retention: Arc<Retention>,
    /// Whether the next batch must write the store's format version.
    fresh: AtomicBool,
    /// Zero if no value expires. Each write of such a value increases it.
    ends: AtomicU64,
    /// Whether any range operation is pending.
    has_ranges: AtomicBool,
    /// Whether any table event has been recorded.
    has_states: AtomicBool,
    /// The tables whose state is newer in `meta` than in the engine.
    unwritten_states: Mutex<BTreeSet<TableId>>,
    /// Each table's floor at the time that [`Rows::delete_dead_files`] last examined the table. The
    /// floor is the latest truncation that the horizon has passed.
    examined_floors: Mutex<BTreeMap<TableId, TxClock>>,
    /// The hidden tables that have had chunks since the store was opened.
    chunks_tables: Mutex<BTreeSet<TableId>>,
    garbage: Mutex<Garbage>,
    census: Mutex<census::Census>,
    time_index: Mutex<time_index::TimeIndex>,
    gaps: Mutex<gaps::Gaps>,
    /// The timestamp up to which [`Rows::scrub`] has removed the erased versions.
    scrubbed: AtomicU64,
    /// Held while [`Rows::reclaim`] runs.
    reclaiming: Mutex<()>,
}

impl Rows {
    /// The keyspaces that [`Rows::reclaim`] can free space in, in descending order of benefit.
    pub const RECLAIMED: [Keyspace; 3] = [Keyspace::Past, Keyspace::Tx, Keyspace::Head];

    /// Opens the row store on a newly opened engine. All data in the engine must be durable,
    /// because compactions drop entries based on the horizons loaded here. A newer format is
    /// rejected with an error that reports both format versions.
    pub fn open(engine: Arc<dyn Engine>) -> Result<Rows, RowsError> {
        let view = engine.view()?;
        let (meta, fresh) = meta::load(&*view)?;
        let chunks_tables =
            table_ids(&*view, FIRST_PARTITIONED_CHUNKS.0..=FIRST_CHUNKS.0 + TABLE_IDS_END - 1)?;
        drop(view);
        // A missing `applied` does not prove that the store is empty: a crash may have interrupted
        // the first checkpoint before `Meta` was flushed.
        let empty = meta.applied.is_none() && engine.stats().entries.iter().all(|entries| *entries == 0);
        let retention = Arc::new(Retention::new(meta.horizons.clone()));
        let rule = retention.clone();
        engine.set_drop_rule(Arc::new(move |keyspace, position, used_for| {
            rule.rule(keyspace, position, used_for)
        }));
        // Use the ceiling as the upper bound on stored timestamps. Any later versions belong to log
        // entries that are about to be replayed.
        let latest = if empty || meta.ceiling != TxClock::ZERO { meta.ceiling } else { TxClock::MAX };
        let inner = Inner {
            time_index: Mutex::new(time_index::TimeIndex::new(latest)),
            engine,
            has_states: AtomicBool::new(!meta.horizons.states.is_empty()),
            has_ranges: AtomicBool::new(!meta.ranges.is_empty()),
            unwritten_states: Mutex::default(),
            examined_floors: Mutex::default(),
            chunks_tables: Mutex::new(chunks_tables.into_iter().collect()),
            meta: RwLock::new(meta),
            retention,
            fresh: AtomicBool::new(fresh),
            ends: AtomicU64::new(1),
            garbage: Mutex::new(Garbage::new(empty)),
            census: Mutex::new(census::Census::new(empty)),
            gaps: Mutex::default(),
            scrubbed: AtomicU64::new(0),
            reclaiming: Mutex::default(),
        };
        Ok(Rows { inner: Arc::new(inner) })
    }

    /// The newest version of a row, without copying its value.
    ///
    /// A tombstone is reported until compaction drops it, which may be long after the horizon has
    /// passed it.
    pub fn latest(&self, table: TableId, key: &[u8]) -> Result<Latest, RowsError> {
        self.latest_with_size(table, key, TxClock::MAX, false).map(|(latest, _)| latest)
    }

    /// Like [`Rows::latest`]. Also returns the number of bytes that the engine had to read.
    /// Truncations and range deletions after `at` are ignored. `before_write` is a hint; see
    /// [`Engine::peek_before_write`].
    pub fn latest_with_size(
        &self,
        table: TableId,
        key: &[u8],
        at: TxClock,
        before_write: bool,
    ) -> Result<(Latest, usize), RowsError> {
        let removals = self.removals(table);
        let head_key = codec::head_key(table, key);
        let Some((head, _)) = self.head_metadata(&head_key, before_write)? else {
            return Ok((Latest::default(), 0));
        };
        let damaged = |e| RowsError::undecodable(Keyspace::Head, &head_key, e);
        let (time, live) = codec::decode_stamp(&head).map_err(damaged)?;
        if removals.was_erased_by(key, time, at) {
            return Ok((Latest::default(), head.len()));
        }
        if live && let Some(Version { time, info, .. }) = removals.deletion(key, time, at) {
            return Ok((Latest { time, origin: info.origin, ..Latest::default() }, head.len()));
        }
        let origin = codec::decode_origin(&head).map_err(damaged)?;
        Ok((
            Latest { time, live, ttl: codec::decode_absolute_ttl(&head).map_err(damaged)?, origin },
            head.len(),
        ))
    }

    /// Looks up a head. If it is in a blob file, also returns a reference to it, and truncates it
    /// unless it [has a TTL or an origin](codec::has_ttl_or_origin).
    #[inline]
    fn head_metadata(
        &self,
        head_key: &[u8],
        before_write: bool,
    ) -> Result<Option<(Bytes, Option<BlobRef>)>, RowsError> {
        let engine = self.engine();
        let peeked = if before_write { engine.peek_before_write(head_key) } else { engine.peek(head_key) };
        Ok(match peeked? {
            None => None,
            Some(Peeked::Value(head)) => Some((head, None)),
            Some(Peeked::Blob(blob)) if codec::has_ttl_or_origin(blob.prefix().bytes) => {
                self.engine().get(Keyspace::Head, head_key)?.map(|head| (head, Some(blob)))
            }
            Some(Peeked::Blob(blob)) => Some((Bytes::copy_from_slice(blob.prefix().bytes), Some(blob))),
        })
    }

    /// The newest version of a row as it is stored, even if its value has expired. `None` if the
    /// row was never written.
    pub fn newest(&self, table: TableId, key: &[u8]) -> Result<Option<Version>, RowsError> {
        self.newest_as_of(table, key, TxClock::MAX)
    }

    /// Like [`Rows::newest`], but ignores truncations and range deletions after `at`.
    pub fn newest_as_of(
        &self,
        table: TableId,
        key: &[u8],
        at: TxClock,
    ) -> Result<Option<Version>, RowsError> {
        let removals = self.removals(table);
        let head_key = codec::head_key(table, key);
        let Some(head) = self.engine().get(Keyspace::Head, &head_key)? else { return Ok(None) };
        let entry = decode_head(&head).map_err(|e| RowsError::undecodable(Keyspace::Head, &head_key, e))?;
        let time = entry.stamp;
        if removals.was_erased_by(key, time, at) {
            return Ok(None);
        }
        Ok(Some(removals.apply(key, entry.into_version(time, &head), at)))
    }

    /// Returns rows whose values expired at or before `until`, in expiry order, starting after
    /// `from`. Some of the rows may have been deleted in the meantime.
    pub fn expired(
        &self,
        from: Option<&ExpiredRow>,
        until: TxClock,
        max: usize,
    ) -> Result<Vec<ExpiredRow>, RowsError> {
        // Return early if the store has no expiring values, as is usually the case. This avoids a
        // range read, which would sort the write buffer.
        let writes = self.inner.ends.load(Ordering::Acquire);
        if writes == 0 {
            return Ok(Vec::new());
        }
        let view = self.engine().view()?;
        let (first, last) = ([codec::ENDS], [codec::ENDS + 1]);
        // This search passes the entries of all recently expired rows, so a cursor avoids it.
        if from.is_none()
            && view.range(Keyspace::Tx, Bound::Included(&first), Bound::Excluded(&last)).next().is_none()
        {
            // The exchange fails if an expiring value has been written meanwhile.
            let _ = self.inner.ends.compare_exchange(writes, 0, Ordering::AcqRel, Ordering::Acquire);
            return Ok(Vec::new());
        }
        let from = from.map_or(Bytes::from_static(&[codec::ENDS]), |it| {
            codec::end_key(it.end, &codec::head_key(it.table, &it.key))
        });
        let to = codec::end_key(until.next(), &[]);
        let mut found = Vec::new();
        for entry in view.range(Keyspace::Tx, Bound::Excluded(&from), Bound::Excluded(&to)).take(max) {
            let (encoded, _) = entry?;
            let Some((end, table, key)) = codec::split_end_key(&encoded) else {
                return Err(RowsError::undecodable(Keyspace::Tx, &encoded, DecodeError::Short));
            };
            found.push(ExpiredRow { end, table, key: Bytes::copy_from_slice(key) });
        }
        Ok(found)
    }

    /// The newest version at or before `at`, if there is one; its value shares the engine's memory.
    ///
    /// If the row was erased, or was deleted at or before the horizon (the oldest readable
    /// timestamp), it appears never to have been written. Fails with [`RowsError::Gone`] if `at` is
    /// outside the retention window.
    pub fn read(&self, table: TableId, key: &[u8], at: TxClock) -> Result<Option<Version>, RowsError> {
        let removals = self.readable(table, at, |range| range.contains(table, key))?;
        let found = self.look_up(table, key, at)?.filter(|version| !removals.is_erased(key, version.time));
        let found = found.map(|version| removals.apply(key, version, at).seen_at(at));
        // Check after the lookup, in case the horizon advanced concurrently and the version was
        // dropped.
        let oldest = self.check_horizon(table, at)?;
        Ok(found.filter(|version| !is_forgotten_tombstone(version.time, version.value.is_some(), oldest)))
    }

    fn look_up(&self, table: TableId, key: &[u8], at: TxClock) -> Result<Option<Version>, RowsError> {
        let head_key = codec::head_key(table, key);
        let Some(head) = self.engine().get(Keyspace::Head, &head_key)? else { return Ok(None) };
        if let Some(version) = head_at(&head_key, &head, at)? {
            return Ok(Some(version));
        }
        // This head may come from a batch that is not yet visible, so its predecessor may still be
        // missing from `Past`. A view provides a consistent snapshot of both keyspaces.
        version_at(&*self.engine().view()?, table, key, at)
    }

    /// The recorded outcome of a transaction.
    pub fn tx(&self, id: &TxId) -> Result<Option<TxRecord>, RowsError> {
        let key = codec::tx_key(id);
        match self.engine().get(Keyspace::Tx, &key)? {
            None => Ok(None),
            Some(value) => {
                TxRecord::decode(&value).map(Some).map_err(|e| RowsError::undecodable(Keyspace::Tx, &key, e))
            }
        }
    }

    /// The record of an undecided transaction. It reflects exactly the state after the last
    /// [`Rows::apply`], even during log replay.
    pub fn undecided(&self, id: &TxId) -> Result<Option<Bytes>, RowsError> {
        Ok(self.engine().get(Keyspace::Meta, &meta::undecided_key(id))?)
    }

    /// All undecided transactions with their records.
    pub fn all_undecided(&self) -> Result<Vec<(TxId, Bytes)>, RowsError> {
        meta::undecided(&*self.engine().view()?)
    }

    /// The store's metadata.
    pub fn meta(&self) -> MetaState {
        self.meta_read().clone()
    }

    /// The oldest readable timestamp of a table.
    pub fn horizon(&self, table: TableId) -> TxClock {
        self.meta_read().horizons.of(table)
    }

    /// The timestamp after which a table's tombstones are retained for other cells. It is at or
    /// before the table's [horizon](Rows::horizon).
    pub fn tombstone_horizon(&self, table: TableId) -> TxClock {
        let horizons = &self.meta_read().horizons;
        horizons.of_replicated_tombstones(table).max(horizons.floor(table))
    }

    /// The oldest readable timestamp for tables that do not have their own horizon.
    pub fn default_horizon(&self) -> TxClock {
        self.meta_read().horizons.default
    }

    /// Whether a table has a horizon of its own.
    pub fn has_own_horizon(&self, table: TableId) -> bool {
        self.meta_read().horizons.tables.contains_key(&table)
    }

    /// Makes everything applied so far durable in the store; returns the position reached. Blocks.
    pub fn checkpoint(&self) -> Result<u64, RowsError> {
        Ok(self.engine().checkpoint()?)
    }

    /// The position below which the log is no longer needed.
    pub fn durable_position(&self) -> u64 {
        self.engine().durable_position()
    }

    /// The engine's size statistics and counters.
    pub fn stats(&self) -> EngineStats {
        self.engine().stats()
    }

    /// Reads every file and compares checksums. Blocks, possibly for a long time.
    pub fn verify(&self) -> Result<VerifyReport, RowsError> {
        Ok(self.engine().verify()?)
    }

    /// The user tables that have rows, in ascending order. Includes deleted tables whose space is
    /// not reclaimed yet. Costs one lookup per table.
    pub fn table_ids(&self) -> Result<Vec<TableId>, RowsError> {
        let mut ids = table_ids(&*self.engine().view()?, 0..=u64::MAX)?;
        ids.retain(|id| !id.is_reserved());
        Ok(ids)
    }

    /// Like `table_ids`, but includes table sizes. Blocks while reading files whose sizes are not
    /// yet cached.
    pub fn tables(&self) -> Result<Vec<TableFacts>, RowsError> {
        let sizes =
            [self.engine().bytes_by_prefix(Keyspace::Head)?, self.engine().bytes_by_prefix(Keyspace::Past)?];
        let facts = |id| TableFacts { id, horizon: self.horizon(id), disk_bytes: 0 };
        let mut tables: Vec<_> = self.table_ids()?.into_iter().map(facts).collect();
        for table in &mut tables {
            table.disk_bytes = self
                .with_hidden_tables(table.id)
                .into_iter()
                .flat_map(|id| sizes.iter().filter_map(move |it| it.get(&id.0)))
                .sum();
        }
        Ok(tables)
    }

    /// A table and its hidden tables.
    pub fn with_hidden_tables(&self, table: TableId) -> Vec<TableId> {
        let state = self.table_state(table).unwrap_or_default();
        table_states::hidden_tables(table, &state).chain([table]).collect()
    }

    /// The hidden tables that may contain large-value chunks.
    pub fn chunks_tables(&self) -> BTreeSet<TableId> {
        lock(&self.inner.chunks_tables).clone()
    }

    /// Records that a row is being written to a table.
    fn note_table(&self, table: TableId) {
        if table.owner_of_chunks().is_some() {
            lock(&self.inner.chunks_tables).insert(table);
        }
    }

    /// The space that [`Rows::reclaim`] would free in a keyspace.
    pub fn reclaimable(&self, keyspace: Keyspace) -> Reclaimable {
        let meta = self.meta_read();
        lock(&self.inner.garbage).reclaimable(keyspace, &meta.horizons)
    }

    /// The space used by a table's history, including that of its indexes and large values.
    pub fn history(&self, table: TableId) -> TableHistory {
        let tables = self.with_hidden_tables(table);
        let meta = self.meta_read();
        let mut history = lock(&self.inner.garbage).of_tables(&tables, &meta.horizons);
        // Emptying a table does not visit its rows, so their size is unknown.
        let emptied = meta.horizons.states.get(&table).map(|state| state.emptied_by(TxClock::MAX));
        if let Some(emptied) = emptied.filter(|it| meta.horizons.of(table) < *it) {
            (history.kept, history.kept_until) = (None, history.kept_until.max(emptied));
        }
        history
    }

    /// Whether advancing the table's horizon to `horizon` would make more space reclaimable.
    pub fn would_free(&self, table: TableId, horizon: TxClock) -> bool {
        // `meta` is always locked before `garbage`.
        let current = self.horizon(table);
        lock(&self.inner.garbage).frees_between(table, current, horizon)
    }

    /// Compacts entire keyspaces to drop all data that is not visible at any readable timestamp.
    /// May block for a long time, but reads and writes continue. Each compaction temporarily needs
    /// enough additional disk space for the data that it retains.
    ///
    /// Unless only `Tx` is given, this also frees large values, which needs no compaction.
    pub fn reclaim(&self, keyspaces: &[Keyspace]) -> Result<(), RowsError> {
        let _one_at_a_time = lock(&self.inner.reclaiming);
        let compacted = self.compact(keyspaces);
        compacted.and(if keyspaces == [Keyspace::Tx] { Ok(()) } else { self.collect_blobs(&|_| true) })
    }

    fn compact(&self, keyspaces: &[Keyspace]) -> Result<(), RowsError> {
        let inner = &*self.inner;
        for keyspace in keyspaces {
            // Start the garbage recount before the checkpoint, so that every entry to be recounted
            // is flushed and visible to the compaction.
            let recount = Arc::new(Mutex::new(lock(&inner.garbage).begin(*keyspace)));
            inner.retention.count_with(Some(recount.clone()));
            let done = inner.engine.checkpoint().and_then(|_| inner.engine.compact(*keyspace));
            inner.retention.count_with(None);
            let recount = std::mem::take(&mut *lock(&recount));
            lock(&inner.garbage).end(*keyspace, recount, done.is_ok());
            done?;
        }
        Ok(())
    }

    /// Frees the space of unreadable large values. Whatever may be left is counted as garbage, so
    /// that a later reclaim retries.
    fn collect_blobs(&self, of_tables: &dyn Fn(u64) -> bool) -> Result<(), RowsError> {
        let left = self.engine().collect_blobs(of_tables);
        let bytes = left.as_ref().map_or_else(|_| self.stats().blob_bytes / 20, |left| *left);
        let mut garbage = garbage::Additions::default();
        garbage.add(garbage::Superseded::blobs(TableId(0), bytes));
        lock(&self.inner.garbage).add(garbage);
        Ok(left.map(drop)?)
    }

    /// See [`Engine::damage`].
    pub fn damage(&self) -> Option<String> {
        self.engine().damage()
    }

    fn engine(&self) -> &dyn Engine {
        &*self.inner.engine
    }

    fn meta_read(&self) -> RwLockReadGuard<'_, MetaState> {
        read_locked(&self.inner.meta)
    }

    /// Returns the oldest readable timestamp, or an error if `asked` is earlier.
    fn check_horizon(&self, table: TableId, asked: TxClock) -> Result<TxClock, RowsError> {
        let oldest = self.horizon(table);
        if asked < oldest { Err(RowsError::Gone { table, asked, oldest }) } else { Ok(oldest) }
    }
}

/// The tables in an ID range that have `Head` entries. Costs one lookup per table.
fn table_ids(view: &dyn View, ids: RangeInclusive<u64>) -> Result<Vec<TableId>, RowsError> {
    let (mut tables, mut from) = (Vec::new(), Some(*ids.start()));
    while let Some(at_least) = from {
        let bound = at_least.to_be_bytes();
        let bounds = (Bound::Included(&bound[..]), Bound::Unbounded);
        let mut heads =
            view.range_partially(Order::Ascending, Keyspace::Head, bounds, Box::new(|_, _| false));
        let Some(entry) = heads.next() else {
            break;
        };
        let key = entry?.key;
        let Some((id, _)) = codec::split_head_key(&key) else {
            return Err(RowsError::undecodable(Keyspace::Head, &key, DecodeError::Short));
        };
        if !ids.contains(&id.0) {
            break;
        }
        tables.push(id);
        from = id.0.checked_add(1);
    }
    Ok(tables)
}

/// Decodes the version in a `Head` entry. Returns `None` if it is later than `at`.
fn head_at(head_key: &[u8], head: &Bytes, at: TxClock) -> Result<Option<Version>, RowsError> {
    let entry = decode_head(head).map_err(|e| RowsError::undecodable(Keyspace::Head, head_key, e))?;
    let time = entry.stamp;
    Ok((time <= at).then(|| entry.into_version(time, head)))
}

/// The newest stored version of a row at or before `at`.
fn version_at(
    view: &dyn View,
    table: TableId,
    key: &[u8],
    at: TxClock,
) -> Result<Option<Version>, RowsError> {
    let head_key = codec::head_key(table, key);
    let Some(head) = view.get(Keyspace::Head, &head_key)? else { return Ok(None) };
    if let Some(version) = head_at(&head_key, &head, at)? {
        return Ok(Some(version));
    }
    let mut prefix = Vec::new();
    codec::past_prefix(table, key, &mut prefix);
    let mut version = past_at(view, &prefix, at, usize::MAX)?.unwrap_or_default();
    if let Some(value) = version.as_mut().and_then(|version| version.value.as_mut()) {
        value.bytes = crate::engine::detached(std::mem::take(&mut value.bytes));
    }
    Ok(version)
}

/// The newest superseded version at or before `at`. Returns `None` if the version had already been
/// superseded by `at`, which means that its successor was a tombstone that has since been
/// garbage-collected. The inner error is the size of a version that exceeds `bytes_max`.
fn past_at(
    view: &dyn View,
    prefix: &[u8],
    at: TxClock,
    bytes_max: usize,
) -> Result<Result<Option<Version>, usize>, RowsError> {
    let (from, to) = (codec::past_key(prefix, at), codec::past_key(prefix, TxClock::ZERO));
    let bounds = (Bound::Included(&from[..]), Bound::Included(&to[..]));
    let mut found = view.range_partially(
        Order::Ascending,
        Keyspace::Past,
        bounds,
        Box::new(move |_, it| it.len <= bytes_max),
    );
    let Some(PartialEntry { key, value, len }) = found.next().transpose()? else { return Ok(Ok(None)) };
    if bytes_max < len {
        return Ok(Err(len));
    }
    let Some((_, time)) = codec::split_past_key(&key) else {
        return Err(RowsError::undecodable(Keyspace::Past, &key, DecodeError::Short));
    };
    let entry = decode_past(&value).map_err(|e| RowsError::undecodable(Keyspace::Past, &key, e))?;
    Ok(Ok((at < entry.stamp).then(|| entry.into_version(time, &value))))
}

#[cfg(test)]
mod tests;
