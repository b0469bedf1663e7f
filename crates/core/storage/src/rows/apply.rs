//! Applies log entries to the row store. Each new version becomes its row's *head* (newest
//! version), and the previous head moves to the `Past` keyspace.

use super::codec::{self, StoredOutcome, TxRecord};
use super::extract::RawEntry;
use super::garbage::{Additions, Superseded, lock};
use super::origins::{INDEX, IndexEntry, LOSER, PRESENT};
use super::outcomes::Lifetime;
use super::retention::Raise;
use super::{Rows, RowsError, compression, meta};
use crate::engine::{BlobRef, Keyspace, VALUE_PREFIX_BYTES, ValuePrefix, View, Wait, WriteBatch};
use bytes::{Bytes, BytesMut};
use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use skein_model::probe::{self, Probe};
use skein_model::ranges::PendingRange;
use skein_model::{
    LosingWrite, Marker, Origin, RangeOp, SiteId, TableId, TxClock, TxId, Value, VersionInfo, write_locked,
};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::Ordering;
use xxhash_rust::xxh3::xxh3_64;

/// The maximum size of an allocation shared by several keys and values, in bytes. A reference to
/// any one of them pins the whole allocation.
const SHARED_BYTES_MAX: usize = 16 << 10;

/// A version to write. A version without a value is a tombstone.
#[derive(Debug, Clone, Copy)]
pub struct Write<'a> {
    /// The row's table.
    pub table: TableId,
    /// The row's key.
    pub key: &'a [u8],
    /// The new value, or `None` for a tombstone.
    pub value: Option<&'a Value>,
    /// The version's metadata.
    pub info: VersionInfo,
}

/// One committed transaction.
#[derive(Debug, Clone)]
pub struct Commit<'a> {
    /// The transaction ID.
    pub id: &'a TxId,
    /// The commit timestamp, shared by all versions that the transaction writes.
    pub time: TxClock,
    /// The request fingerprint, stored in the [`TxRecord`].
    pub fingerprint: u64,
    /// The transaction's versions, at most one per row.
    pub writes: Vec<Write<'a>>,
}

/// A sliding TTL extension. It updates a stored version in place instead of adding a version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TtlExtension {
    /// The row's table.
    pub table: TableId,
    /// The row's key.
    pub key: Bytes,
    /// The timestamp of the version.
    pub version: TxClock,
    /// The timestamp from which the TTL is now measured. If there are several extensions, the
    /// latest wins.
    pub time: TxClock,
}

/// The changes from one or more consecutive log entries, applied together.
#[derive(Debug, Clone)]
pub struct Changes<'a> {
    /// The log index of the last entry. Must be higher than in all previous calls.
    pub position: u64,
    /// The new value of [`super::MetaState::applied`].
    pub applied: Bytes,
    /// Committed transactions, in ascending timestamp order.
    pub commits: Vec<Commit<'a>>,
    /// The outcomes of transactions that wrote nothing.
    pub records: Vec<(&'a TxId, TxRecord)>,
    /// Updated records for undecided transactions; `None` deletes a record.
    pub undecided: BTreeMap<TxId, Option<Bytes>>,
    /// The new timestamp ceiling, which is an upper bound on the timestamps of all readable
    /// versions. It may be lower than the current ceiling.
    pub ceiling: Option<TxClock>,
    /// New horizons (oldest readable timestamps) by table. `None` selects the default horizon,
    /// which applies to transaction outcomes and to tables without their own horizon. Values below
    /// the current horizon are ignored. Once a horizon has advanced, versions at or before it may
    /// be applied only during replay.
    pub horizons: Vec<(Option<TableId>, TxClock)>,
    /// Versions from transactions whose outcomes are recorded separately, if at all. Applied after
    /// `commits`.
    pub versions: Vec<(TxClock, Write<'a>)>,
    /// TTL extensions, applied after all versions.
    pub extensions: Vec<TtlExtension>,
    /// Entries from another store, as returned by [`super::raw_entries`]; see [`Rows::apply`].
    pub raw: Vec<RawEntry>,
    /// The new value of [`super::MetaState::ownership`], if it changes.
    pub ownership: Option<Bytes>,
}

impl Changes<'_> {
    /// Creates an empty change set that only advances the position.
    pub fn at(position: u64, applied: Bytes) -> Changes<'static> {
        Changes {
            position,
            applied,
            commits: Vec::new(),
            records: Vec::new(),
            undecided: BTreeMap::new(),
            ceiling: None,
            horizons: Vec::new(),
            versions: Vec::new(),
            extensions: Vec::new(),
            raw: Vec::new(),
            ownership: None,
        }
    }
}

/// A row's working state while a batch is being built. Keys and versions are encoded.
struct Row {
    key: Bytes,
    /// The size of the row's head before the batch, in bytes, unless it is in a blob file.
    bytes: usize,
    /// The expiry time of the row's value before the batch.
    end: Option<TxClock>,
    /// The timestamp of the row's value before the batch, if any.
    live_since: Option<TxClock>,
    head: Option<(TxClock, Bytes)>,
    head_changed: bool,
    /// The timestamp and location of the stored head, if it is in a blob file. The bytes of that
    /// version in `head` or `past` may be truncated; see [`Rows::head_metadata`].
    blob: Option<(TxClock, BlobRef)>,
    /// Superseded versions to write, by timestamp. If two have the same timestamp, the last one
    /// wins.
    past: Vec<(TxClock, Bytes)>,
}

impl Rows {
    /// Applies changes as a single engine batch. Must not be called concurrently.
    ///
    /// Applying versions is idempotent and order-independent, so a log can be replayed onto a store
    /// that already contains some of its entries. On error, nothing is applied.
    ///
    /// Raw entries are merged into the store in order, before the commits. A head is skipped if it
    /// is older than the stored head. A transaction record is skipped unless it is new or
    /// supersedes the stored record, as an outcome supersedes an abandoned attempt. Superseded
    /// versions overwrite the stored copies, whose successor timestamps may not be correct yet.
    /// Within one call, raw entries and commits must affect different rows.
    pub fn apply(&self, changes: Changes<'_>) -> Result<(), RowsError> {
        let inner = &*self.inner;
        let mut batch = WriteBatch::new();
        let fresh = inner.fresh.load(Ordering::Acquire);
        if fresh {
            meta::put_format(&mut batch);
        }
        let writes =
            changes.commits.iter().map(|commit| commit.writes.len()).sum::<usize>() + changes.versions.len();
        let is_compressed =
            |write: &Write<'_>| compression::BYTES_MIN <= value_bytes(write) && self.compresses(write.table);
        let mut out = BytesMut::with_capacity(bytes_of(&changes, is_compressed).min(SHARED_BYTES_MAX));
        let mut rows: Vec<Row> = Vec::with_capacity(writes);
        let mut by_key: HashTable<usize> = HashTable::with_capacity(writes);
        let mut past = PastLookup { rows: self, view: None };
        let mut garbage = Additions::default();
        self.put_raw(&changes.raw, &mut batch, &mut garbage)?;
        let of_commits =
            changes.commits.iter().flat_map(|commit| commit.writes.iter().map(|w| (commit.time, w)));
        let others = changes.versions.iter().map(|(time, write)| (*time, write));
        let (mut events, mut ranges) = (Vec::new(), Vec::new());
        // The time index must also cover commits that wrote no rows, because backups scan for their
        // transaction records.
        let mut latest = changes.commits.last().map(|commit| commit.time);
        let mut replays = false;
        for (time, write) in of_commits.chain(others) {
            if let Some(marker) = Marker::of(write.table, write.key) {
                events.push((marker, write.value, time));
                continue;
            }
            if let Some(op) = RangeOp::of(write.table, write.key) {
                ranges.push(PendingRange { op, time, info: write.info });
                continue;
            }
            if write.info.origin.is_some() {
                let origin = Origin::of(write.info.origin, time, |_| SiteId::UNKNOWN);
                let loser = LosingWrite::of(write.table, write.key);
                let (table, key) = loser.map_or((write.table, write.key), |it| (it.table, it.key));
                let mut put = |kind, value: Bytes| {
                    let key = IndexEntry { origin, time, table, key }.put(kind, &mut out);
                    garbage.add(Superseded::outcome(&key, &value, time, Lifetime::Default));
                    batch.push(Keyspace::Tx, key, value);
                };
                put(INDEX, PRESENT);
                if loser.is_some() {
                    put(LOSER, codec::encode_version(time, write.value, &write.info, &mut BytesMut::new()));
                    latest = latest.max(Some(time));
                    continue;
                }
            }
            let row =
                self.row_of(codec::put_head_key(write.table, write.key, &mut out), &mut rows, &mut by_key)?;
            let version = if is_compressed(write) {
                // In `out`, the uncompressed bytes would stay allocated without being accounted.
                let plain = codec::encode_version(time, write.value, &write.info, &mut BytesMut::new());
                codec::compressed(plain, value_bytes(write))
            } else {
                codec::encode_version(time, write.value, &write.info, &mut out)
            };
            self.note_table(write.table);
            latest = latest.max(Some(time));
            replays |= rows[row].head.as_ref().is_some_and(|(head, _)| time <= *head);
            if let Row { key, head: Some((_, head)), head_changed: true, .. } = &rows[row]
                && let Ok(Some(end)) = codec::decode_end(head)
            {
                // Delete the expiry index entry for this intermediate version. The entry may exist
                // in `Tx` if the version was stored as the head before a crash.
                batch.delete(Keyspace::Tx, codec::end_key(end, key));
            }
            rows[row].place(time, version, write, &mut past, &mut out)?;
        }
        for extension in &changes.extensions {
            let key = codec::put_head_key(extension.table, &extension.key, &mut out);
            let row = self.row_of(key, &mut rows, &mut by_key)?;
            if rows[row].extend(extension, &mut batch, &mut past, &mut out)?
                && let Some((_, blob)) = rows[row].blob.take_if(|(time, _)| *time == extension.version)
            {
                // The header has changed, so the whole version is written again.
                garbage.add(Superseded::blobs(extension.table, blob.prefix().len as u64));
            }
            latest = latest.max(Some(extension.time));
        }
        for commit in &changes.commits {
            let record = TxRecord {
                outcome: StoredOutcome::Committed(commit.time),
                fingerprint: commit.fingerprint,
                decided_at: commit.time,
            };
            let (key, value) = (codec::put_tx_key(commit.id, &mut out), record.put(&mut out));
            garbage.add(Superseded::outcome(&key, &value, record.decided_at, record.lifetime()));
            batch.push(Keyspace::Tx, key, value);
        }
        for (id, record) in &changes.records {
            let (key, value) = (codec::put_tx_key(id, &mut out), record.put(&mut out));
            garbage.add(Superseded::outcome(&key, &value, record.decided_at, record.lifetime()));
            batch.push(Keyspace::Tx, key, value);
        }
        let (mut prefix, mut growth) = (Vec::new(), 0);
        for row in rows {
            let (table, row_key) = codec::split_head_key(&row.key).unwrap_or((TableId(0), &[]));
            if !row.past.is_empty() {
                codec::past_prefix(table, row_key, &mut prefix);
                for (time, version) in row.past {
                    let key = codec::put_past_key(&prefix, time, &mut out);
                    if let Some((_, mut blob)) = row.blob.clone().filter(|(stored, _)| *stored == time) {
                        blob.prefix_mut().copy_from_slice(&version[..VALUE_PREFIX_BYTES]);
                        batch.push_blob(key, blob);
                    } else {
                        batch.push(Keyspace::Past, key, version);
                    }
                }
            }
            if let (true, Some((time, mut version))) = (row.head_changed, row.head) {
                // Extending the TTL of an older version also rewrites an unchanged head.
                if row.blob.is_some_and(|(stored, _)| stored == time) {
                    let Some(whole) = self.engine().get(Keyspace::Head, &row.key)? else { continue };
                    version = whole;
                }
                if !table.is_reserved() {
                    let emptied_after = |time| self.table_state(table)?.emptied_after(time);
                    growth += i64::from(codec::decode_stamp(&version).is_ok_and(|(_, live)| live));
                    growth -= i64::from(row.live_since.is_some_and(|time| emptied_after(time).is_none()));
                }
                garbage.add(Superseded::head(table, time, &row.key, row.bytes, &version));
                put_end(&mut batch, &row.key, row.end, &version)?;
                batch.push(Keyspace::Head, row.key, version);
            }
        }
        for (id, kept) in &changes.undecided {
            match kept {
                Some(kept) => batch.push(Keyspace::Meta, meta::undecided_key(id), kept.clone()),
                None => batch.delete(Keyspace::Meta, meta::undecided_key(id)),
            }
        }
        let deletions = ranges.iter().filter(|range| range.op.action.deletes());
        let deletions = Vec::from_iter(deletions.map(|range| (range.op.clone(), range.time)));
        let ranges = self.put_pending_ranges(ranges, &events, &mut batch);
        let erasures = ranges.as_ref().map_or(Vec::new(), |after| self.finished_erasures(after));
        meta::put_applied(&mut batch, changes.applied.clone());
        if let Some(ownership) = &changes.ownership {
            meta::put_ownership(&mut batch, ownership.clone());
        }

        let mut raises: Vec<Raise> = Vec::new();
        let ceiling = {
            let mut meta = write_locked(&inner.meta);
            // Advance the horizons before the write. Compactions use them as soon as the write is
            // durable, so readers must already see them by then.
            for (table, to) in &changes.horizons {
                meta.horizons.raise(*table, *to);
                raises.push((
                    *table,
                    table.map_or(meta.horizons.default, |table| meta.horizons.tables[&table]),
                ));
            }
            changes.ceiling.filter(|ceiling| meta.ceiling != *ceiling)
        };
        let concerns_tables = !events.is_empty() || !raises.is_empty() || !erasures.is_empty();
        if concerns_tables {
            self.put_table_states(&events, &erasures, changes.position, &mut batch, &mut garbage);
        }
        // This follows the table events, which may have deleted versions that the batch overwrites.
        for (key, value) in batch.past_entries() {
            garbage.add_entry(Keyspace::Past, key, value, &self.meta_read().horizons);
        }
        for raise in &raises {
            meta::put_horizon(&mut batch, *raise);
        }
        if let Some(ceiling) = ceiling {
            meta::put_ceiling(&mut batch, ceiling);
        }
        inner.retention.note(changes.position, &raises);
        if replays || changes.ownership.is_some() || !changes.raw.is_empty() {
            // Replayed and imported versions arrive out of timestamp order, so reset the time
            // index. By the time the cohort starts serving an imported slice, the ceiling is an
            // upper bound on that slice's timestamps.
            let ceiling = ceiling.unwrap_or_else(|| self.meta_read().ceiling);
            let heads = changes.raw.iter().filter(|entry| entry.keyspace == Keyspace::Head);
            let times = heads.filter_map(|head| codec::decode_time(&head.value)).chain(latest);
            lock(&inner.time_index).reset(times.fold(ceiling, TxClock::max));
        } else if let Some(latest) = latest {
            lock(&inner.time_index).add(latest, || inner.engine.sequence());
        }
        let ends = batch.has(Keyspace::Tx, codec::ENDS);
        inner.engine.write(batch, changes.position)?;
        lock(&inner.gaps).follow(&changes, deletions);
        if !changes.raw.is_empty() {
            inner.scrubbed.store(0, Ordering::Release);
        }
        if let Some(ranges) = ranges {
            self.publish_pending_ranges(ranges);
        }
        if concerns_tables {
            lock(&inner.unwritten_states).clear();
        }
        if ends {
            inner.ends.fetch_add(1, Ordering::AcqRel);
        }
        lock(&inner.garbage).add(garbage);
        let needs_count = !events.is_empty() || changes.ownership.is_some();

        inner.fresh.store(false, Ordering::Release);
        let mut meta = write_locked(&inner.meta);
        meta.applied = Some(changes.applied);
        if changes.ownership.is_some() {
            meta.ownership = changes.ownership;
        }
        if let Some(ceiling) = ceiling {
            meta.ceiling = ceiling;
        }
        drop(meta);
        if growth != 0 || needs_count {
            lock(&inner.census).add(growth, needs_count);
        }
        Ok(())
    }

    /// A future to await before [`Rows::apply`]; see [`Engine::room`](crate::engine::Engine::room).
    pub fn room(&self) -> Option<Wait> {
        self.inner.engine.room()
    }

    /// Adds raw entries to the batch, skipping heads and transaction records that are superseded by
    /// stored entries. The caller counts the garbage in `Past`.
    fn put_raw(
        &self,
        raw: &[RawEntry],
        batch: &mut WriteBatch,
        garbage: &mut Additions,
    ) -> Result<(), RowsError> {
        // Records that are already in the batch, and not yet in the engine.
        let mut records: BTreeMap<&Bytes, &Bytes> = BTreeMap::new();
        let (mut prefix, mut out) = (Vec::new(), BytesMut::new());
        for RawEntry { keyspace, key, value } in raw {
            let news = match keyspace {
                Keyspace::Head => match self.engine().get(Keyspace::Head, key)? {
                    Some(here) => {
                        let time = |head: &[u8]| {
                            let stamp = codec::decode_stamp(head);
                            stamp
                                .map(|(time, _)| time)
                                .map_err(|e| RowsError::undecodable(Keyspace::Head, key, e))
                        };
                        let (before, now) = (time(&here)?, time(value)?);
                        let damaged = |e| RowsError::undecodable(Keyspace::Head, key, e);
                        let extended_at = |head| codec::decode_extended_at(head).map_err(damaged);
                        let is_newer = (before, extended_at(&here)?) < (now, extended_at(value)?);
                        if is_newer {
                            put_end(batch, key, codec::decode_end(&here).map_err(damaged)?, value)?;
                        }
                        if before < now {
                            // Move the old head to `Past`, with the new head as its provisional
                            // successor. An entry with the actual successor timestamp may arrive
                            // later.
                            let (table, row) = codec::split_head_key(key).unwrap_or((TableId(0), &[]));
                            codec::past_prefix(table, row, &mut prefix);
                            let superseded = codec::put_past_key(&prefix, before, &mut out);
                            let version = codec::restamp(&here, now, &mut out);
                            batch.push(Keyspace::Past, superseded, version);
                        }
                        is_newer
                    }
                    None => {
                        put_end(batch, key, None, value)?;
                        true
                    }
                },
                Keyspace::Past => true,
                Keyspace::Tx => {
                    let here = match records.get(key) {
                        Some(here) => Some((*here).clone()),
                        None => self.engine().get(Keyspace::Tx, key)?,
                    };
                    let news = here.is_none_or(|here| says_more(value, &here));
                    if news {
                        records.insert(key, value);
                    }
                    news
                }
                Keyspace::Meta => false,
            };
            if news {
                if let (Keyspace::Head, Some((table, _))) = (keyspace, codec::split_head_key(key)) {
                    self.note_table(table);
                }
                if *keyspace != Keyspace::Past {
                    garbage.add_entry(*keyspace, key, ValuePrefix::whole(value), &self.meta_read().horizons);
                }
                batch.push(*keyspace, key.clone(), value.clone());
            }
        }
        Ok(())
    }

    /// Returns the position of a row in `rows`, loading the row first if necessary.
    #[inline]
    fn row_of(
        &self,
        key: Bytes,
        rows: &mut Vec<Row>,
        by_key: &mut HashTable<usize>,
    ) -> Result<usize, RowsError> {
        let is_it = |row: &usize| rows[*row].key == key;
        match by_key.entry(xxh3_64(&key), is_it, |row| xxh3_64(&rows[*row].key)) {
            Entry::Occupied(place) => Ok(*place.get()),
            Entry::Vacant(place) => {
                let row = self.load(key)?;
                place.insert(rows.len());
                rows.push(row);
                Ok(rows.len() - 1)
            }
        }
    }

    fn load(&self, key: Bytes) -> Result<Row, RowsError> {
        // An erased head must not move to `Past`, which a scrub may have rewritten already.
        let stored = self.head_metadata(&key, false)?.filter(|(head, _)| !self.is_erased_head(&key, head));
        let (head, live_since, blob) = match stored {
            None => (None, None, None),
            Some((head, blob)) => {
                let (time, live) = codec::decode_stamp(&head)
                    .map_err(|e| RowsError::undecodable(Keyspace::Head, &key, e))?;
                (Some((time, head)), live.then_some(time), blob.map(|blob| (time, blob)))
            }
        };
        let bytes = head.as_ref().filter(|_| blob.is_none()).map_or(0, |(_, head)| head.len());
        let end = head.as_ref().map_or(Ok(None), |(_, head)| codec::decode_end(head));
        let end = end.map_err(|e| RowsError::undecodable(Keyspace::Head, &key, e))?;
        Ok(Row { key, bytes, end, live_since, head, head_changed: false, blob, past: Vec::new() })
    }
}

/// Adds the expiry index entry for a new head, and removes the entry for the old head.
fn put_end(
    batch: &mut WriteBatch,
    key: &[u8],
    before: Option<TxClock>,
    head: &[u8],
) -> Result<(), RowsError> {
    let now = codec::decode_end(head).map_err(|e| RowsError::undecodable(Keyspace::Head, key, e))?;
    if let Some(end) = before {
        batch.delete(Keyspace::Tx, codec::end_key(end, key));
    }
    if let Some(end) = now {
        let time = codec::decode_time(head).unwrap_or_default();
        batch.push(Keyspace::Tx, codec::end_key(end, key), meta::encode_time(time));
    }
    Ok(())
}

/// Whether a new transaction record replaces the existing record. A record of abandoned attempts is
/// replaced by an outcome or by a record with more attempts. An outcome is never replaced.
fn says_more(new: &[u8], old: &[u8]) -> bool {
    match (TxRecord::decode(new).map(|it| it.outcome), TxRecord::decode(old).map(|it| it.outcome)) {
        (Ok(StoredOutcome::GivenUp { attempt: new }), Ok(StoredOutcome::GivenUp { attempt: old })) => {
            old < new
        }
        (Ok(StoredOutcome::GivenUp { .. }), _) => false,
        (_, Ok(StoredOutcome::GivenUp { .. })) => true,
        _ => false,
    }
}

/// Approximate size of the encoded changes, without the versions that they supersede.
fn bytes_of(changes: &Changes<'_>, is_compressed: impl Fn(&Write<'_>) -> bool) -> usize {
    const WRITE: usize = 24;
    const TX: usize = 48;
    let writes = changes.commits.iter().flat_map(|commit| &commit.writes);
    let writes = writes.chain(changes.versions.iter().map(|(_, write)| write));
    let bytes = writes.map(|w| WRITE + w.key.len() + if is_compressed(w) { 0 } else { value_bytes(w) });
    bytes.sum::<usize>() + (changes.commits.len() + changes.records.len()) * TX
}

fn value_bytes(write: &Write<'_>) -> usize {
    write.value.map_or(0, |value| value.bytes.len())
}

impl Row {
    /// Inserts a version into the row's history.
    fn place(
        &mut self,
        time: TxClock,
        version: Bytes,
        write: &Write<'_>,
        past: &mut PastLookup<'_>,
        out: &mut BytesMut,
    ) -> Result<(), RowsError> {
        match self.head.take() {
            None => {
                self.head = Some((time, version));
                self.head_changed = true;
            }
            Some((head_time, head)) if head_time < time => {
                self.past.push((head_time, codec::restamp(&head, time, out)));
                self.head = Some((time, version));
                self.head_changed = true;
            }
            Some((head_time, head)) => {
                self.head = Some((head_time, head));
                if time < head_time {
                    self.place_below(time, version, head_time, write, past, out)?;
                }
            }
        }
        Ok(())
    }

    /// Extends a version's TTL. The version may already be superseded, either by a later entry in
    /// the same batch or because the log is being replayed. Returns whether the version changed.
    fn extend(
        &mut self,
        extension: &TtlExtension,
        batch: &mut WriteBatch,
        past: &mut PastLookup<'_>,
        out: &mut BytesMut,
    ) -> Result<bool, RowsError> {
        let Some((head_time, head)) = &mut self.head else { return Ok(false) };
        let key = &self.key;
        let damaged = |e| RowsError::undecodable(Keyspace::Head, key, e);
        let version = match self.past.iter().rfind(|(time, _)| *time == extension.version) {
            _ if *head_time == extension.version => Some(head.clone()),
            Some((_, version)) => Some(version.clone()),
            None => past.of(extension.table, &extension.key)?.remove(&extension.version),
        };
        let Some(version) = version else { return Ok(false) };
        let Some(extended) = codec::extended(&version, extension.time, out).map_err(damaged)? else {
            return Ok(false);
        };
        // Delete the expiry index entries for both deadlines, because after a crash `Tx` may
        // contain any expiry time that the version has had. The head's expiry entry is rewritten
        // afterwards.
        for stored in [&version, &extended] {
            let as_head = codec::restamp(stored, extension.version, out);
            if let Some(end) = codec::decode_end(&as_head).map_err(damaged)? {
                batch.delete(Keyspace::Tx, codec::end_key(end, key));
            }
        }
        self.head_changed = true;
        if *head_time == extension.version {
            *head = extended;
        } else {
            self.past.push((extension.version, extended));
        }
        Ok(true)
    }

    /// Adds a version older than the head. This happens when the log is replayed onto a store that
    /// already contains later writes.
    fn place_below(
        &mut self,
        time: TxClock,
        version: Bytes,
        head_time: TxClock,
        write: &Write<'_>,
        past: &mut PastLookup<'_>,
        out: &mut BytesMut,
    ) -> Result<(), RowsError> {
        let mut versions = past.of(write.table, write.key)?;
        versions.extend(self.past.iter().map(|(time, version)| (*time, version.clone())));
        if versions.contains_key(&time) {
            probe::reached(Probe::Replayed);
            return Ok(());
        }
        let above = versions.range((Bound::Excluded(time), Bound::Excluded(head_time))).next();
        let successor = above.map_or(head_time, |(successor, _)| *successor);
        if let Some((predecessor, below)) = versions.range(..time).next_back() {
            self.past.push((*predecessor, codec::restamp(below, time, out)));
        }
        self.past.push((time, codec::restamp(&version, successor, out)));
        Ok(())
    }
}

/// Looks up superseded versions in the store. The view is opened lazily.
struct PastLookup<'a> {
    rows: &'a Rows,
    view: Option<Box<dyn View>>,
}

impl PastLookup<'_> {
    fn of(&mut self, table: TableId, key: &[u8]) -> Result<BTreeMap<TxClock, Bytes>, RowsError> {
        let view = match &mut self.view {
            Some(view) => view,
            empty => empty.insert(self.rows.engine().view()?),
        };
        let mut prefix = Vec::new();
        codec::past_prefix(table, key, &mut prefix);
        let (from, to) = (codec::past_key(&prefix, TxClock::MAX), codec::past_key(&prefix, TxClock::ZERO));
        let mut versions = BTreeMap::new();
        for entry in view.range(Keyspace::Past, Bound::Included(&from), Bound::Included(&to)) {
            let (key, version) = entry?;
            if let Some((_, time)) = codec::split_past_key(&key) {
                versions.insert(time, version);
            }
        }
        Ok(versions)
    }
}
