//! In-memory tables with LRU eviction. Their rows are held by the leader of their cohort.
//!
//! This module does no I/O. Each peer has one [`MemoryTables`] for all cohorts that it leads, so
//! that a table's size limit applies to the whole peer.

use crate::leader::sequencer::Latest;
use crate::rules::error::RequestError;
use bytes::Bytes;
use lru::LruCache;
use serde::{Deserialize, Serialize};
use skein_model::access::UserNumber;
use skein_model::{
    Patch, PatchFault, RaftGroupId, Refusal, RowOp, TableId, TxClock, TxId, TxOutcome, Value, VersionInfo,
    WriteOp,
};
use skein_storage::rows::Version;
use std::collections::BTreeMap;

/// The memory overhead of a row in addition to its key and value: its node, its map slot, and
/// rounding.
const ROW_BYTES: u64 = 256;
/// Outcomes recorded for retries may use at most `1 / RECORDED_SHARE` of the row memory limit.
const RECORDED_SHARE: u64 = 8;

/// A write to one row of an in-memory table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryWrite {
    /// The row and the operation to apply.
    pub op: RowOp,
    /// The row must not have changed after this timestamp.
    pub condition: Option<TxClock>,
    /// The user performing the write.
    pub author: Option<UserNumber>,
    /// The table's size limit from the schema, in bytes.
    pub size: u64,
    /// The client's transaction ID, and the fingerprint of its request.
    pub id: Option<(TxId, u64)>,
}

/// The outcome of a write, and the result of its patch.
type Written = (TxOutcome, Option<Value>);

/// A committed write that its client may retry.
struct Recorded {
    epoch: Epoch,
    fingerprint: u64,
    written: Written,
}

impl Recorded {
    fn bytes(&self) -> u64 {
        ROW_BYTES + self.written.1.as_ref().map_or(0, |value| value.bytes.len() as u64)
    }
}

/// The period in which rows are valid. It ends when the leader changes or the table is emptied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Epoch {
    pub(crate) group: RaftGroupId,
    pub(crate) term: u64,
    pub(crate) emptied: TxClock,
}

/// All in-memory tables on a peer.
pub struct MemoryTables {
    tables: BTreeMap<TableId, MemoryTable>,
    /// The size limit for all tables combined, in bytes.
    bytes_max: u64,
    evicted: u64,
    recorded: LruCache<TxId, Recorded>,
    recorded_bytes: u64,
}

struct MemoryTable {
    /// Rows from earlier epochs are never accessed again, so they are evicted first.
    rows: LruCache<Box<[u8]>, (Epoch, Version)>,
    bytes: u64,
    /// For each cohort: its epoch, and the latest timestamp at which a missing row may have been
    /// written.
    floors: BTreeMap<RaftGroupId, (Epoch, TxClock)>,
}

impl MemoryTables {
    /// Creates an empty set of tables. Together they use at most `bytes_max` bytes, regardless of
    /// their configured sizes.
    pub fn new(bytes_max: u64) -> MemoryTables {
        MemoryTables {
            tables: BTreeMap::new(),
            bytes_max,
            evicted: 0,
            recorded: LruCache::unbounded(),
            recorded_bytes: 0,
        }
    }

    /// The memory used by the rows, in bytes.
    pub fn bytes(&self) -> u64 {
        self.tables.values().map(|table| table.bytes).sum()
    }

    /// The number of rows evicted.
    pub fn evicted(&self) -> u64 {
        self.evicted
    }

    /// Shrinks each table to its currently configured size limit, and drops tables for which `size`
    /// returns `None`.
    pub fn resize(&mut self, size: impl Fn(TableId) -> Option<u64>) {
        self.tables.retain(|id, table| size(*id).map(|size| self.evicted += table.shrink_to(size)).is_some());
    }

    fn table(&mut self, table: TableId) -> &mut MemoryTable {
        let empty = || MemoryTable { rows: LruCache::unbounded(), bytes: 0, floors: BTreeMap::new() };
        self.tables.entry(table).or_insert_with(empty)
    }

    /// The newest version of a row. A missing row counts as deleted at the latest timestamp at
    /// which it may have been written. `now` is at or after all timestamps of earlier epochs.
    pub(crate) fn read(&mut self, epoch: Epoch, table: TableId, key: &[u8], now: TxClock) -> Version {
        let table = self.table(table);
        let floor = table.floors.entry(epoch.group).or_insert((epoch, now));
        if floor.0 != epoch {
            *floor = (epoch, now);
        }
        match table.rows.get(key) {
            Some((of, version)) if *of == epoch => version.clone().seen_at(now),
            _ => Version::deletion(floor.1),
        }
    }

    /// Extends the sliding TTL of a row, if a read at `now` requires it.
    pub(crate) fn extend_ttl(&mut self, table: TableId, key: &[u8], now: TxClock) {
        if let Some((_, Version { time, info: VersionInfo { ttl: Some(ttl), .. }, .. })) =
            self.table(table).rows.peek_mut(key)
            && ttl.needs_extension(*time, now)
        {
            *ttl = ttl.extended(now);
        }
    }

    /// Writes a row at `time` if the write's conditions hold. For a patch, also returns the result
    /// computed by `apply`. Retrying a recent write returns the original outcome. In a later epoch
    /// the retry is executed again, because the original write has been lost.
    pub(crate) fn write(
        &mut self,
        epoch: Epoch,
        write: &MemoryWrite,
        time: TxClock,
        apply: impl FnOnce(&Patch, Option<Value>) -> Result<Value, PatchFault>,
    ) -> Result<Written, RequestError> {
        let Some((id, fingerprint)) = write.id.clone() else {
            return self.write_row(epoch, write, time, apply);
        };
        match self.recorded.peek(&id) {
            Some(first) if first.fingerprint != fingerprint => return Err(RequestError::IdReused { id }),
            Some(first) if first.epoch == epoch => return Ok(first.written.clone()),
            _ => {}
        }
        let written = self.write_row(epoch, write, time, apply)?;
        // Record the outcome only if the row was written. A rejected or skipped write has no
        // effect, so it can safely run again.
        if self.table(write.op.table).rows.peek(&write.op.key[..]).is_some_and(|(_, it)| it.time == time) {
            let record = Recorded { epoch, fingerprint, written: written.clone() };
            self.recorded_bytes += record.bytes();
            self.recorded_bytes -= self.recorded.put(id, record).map_or(0, |old| old.bytes());
            while self.bytes_max / RECORDED_SHARE < self.recorded_bytes
                && let Some((_, oldest)) = self.recorded.pop_lru()
            {
                self.recorded_bytes -= oldest.bytes();
            }
        }
        Ok(written)
    }

    fn write_row(
        &mut self,
        epoch: Epoch,
        write: &MemoryWrite,
        time: TxClock,
        apply: impl FnOnce(&Patch, Option<Value>) -> Result<Value, PatchFault>,
    ) -> Result<Written, RequestError> {
        let MemoryWrite { op, condition, author, size, .. } = write;
        let refused = |refusal| {
            Ok((if op.or_skip { TxOutcome::Committed(time) } else { TxOutcome::Refused(refusal) }, None))
        };
        let before = self.read(epoch, op.table, &op.key, time.prev());
        let latest = Latest { time: before.time, live: before.value.is_some(), ..Latest::default() };
        // A condition timestamp of zero means "never written", which any missing row satisfies.
        match latest.refuses(op, condition.filter(|it| latest.live || *it != TxClock::ZERO), time) {
            (true, _) => return refused(Refusal::Collision { op: 0 }),
            (_, true) => return refused(Refusal::Stale { op: 0, latest: latest.time }),
            _ => {}
        }
        let ttl = Latest { ttl: before.info.absolute_ttl(before.time), ..latest }.next_ttl(op, time);
        let (value, changed) = match &op.op {
            WriteOp::Hold => return Ok((TxOutcome::Committed(time), None)),
            WriteOp::Delete => (None, None),
            WriteOp::Create(value) | WriteOp::Update(value) => (Some(value.clone()), None),
            WriteOp::Change(patch) => match apply(patch, before.value) {
                Ok(value) => (Some(value.clone()), Some(value)),
                Err(why) => return refused(Refusal::Change { op: 0, why }),
            },
        };
        // Copy the value so that it does not keep the whole request buffer alive.
        let value = value.map(|value| Value { bytes: Bytes::copy_from_slice(&value.bytes), ..value });
        let info = VersionInfo { author: *author, ttl: ttl.filter(|_| value.is_some()), origin: None };
        let version = Version { time, value, info };
        let (bytes, max) = (row_bytes(&op.key, &version), self.bytes_max.min(*size));
        if max < bytes {
            return Err(RequestError::LargerThanTable { bytes, max });
        }
        let table = self.table(op.table);
        if let Some((_, old)) = table.rows.pop(&op.key[..]) {
            table.bytes -= row_bytes(&op.key, &old);
        }
        let evicted = table.shrink_to(max - bytes);
        self.evicted += evicted;
        while self.bytes_max < self.bytes() + bytes
            && let Some(largest) = self.tables.values_mut().max_by_key(|table| table.bytes)
        {
            self.evicted += largest.shrink_to(largest.bytes - 1);
        }
        let table = self.table(op.table);
        table.rows.put(op.key[..].into(), (epoch, version));
        table.bytes += bytes;
        Ok((TxOutcome::Committed(time), changed))
    }
}

impl MemoryTable {
    /// Evicts the least recently used rows until the rest fit. Returns the number evicted.
    fn shrink_to(&mut self, bytes: u64) -> u64 {
        let mut evicted = 0;
        while bytes < self.bytes
            && let Some((key, (epoch, version))) = self.rows.pop_lru()
        {
            self.bytes -= row_bytes(&key, &version);
            self.floors.entry(epoch.group).and_modify(|(_, floor)| *floor = version.time.max(*floor));
            evicted += 1;
        }
        evicted
    }
}

fn row_bytes(key: &[u8], version: &Version) -> u64 {
    ROW_BYTES + (key.len() + version.value.as_ref().map_or(0, |value| value.bytes.len())) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_model::ContentType;

    const EPOCH: Epoch = Epoch { group: RaftGroupId::FIRST, term: 1, emptied: TxClock::ZERO };
    const ROW: u64 = ROW_BYTES + 2;

    fn put(table: u64, key: &'static str) -> MemoryWrite {
        let value = Value { content_type: ContentType::Json, bytes: "1".into() };
        let op = RowOp::new(TableId(table), key.into(), WriteOp::Update(value));
        MemoryWrite { op, condition: None, author: None, size: 3 * ROW, id: None }
    }

    fn no_change(_: &Patch, _: Option<Value>) -> Result<Value, PatchFault> {
        unreachable!("these tests write whole values")
    }

    fn has(tables: &mut MemoryTables, epoch: Epoch, key: &str) -> bool {
        tables.read(epoch, TableId(1), key.as_bytes(), TxClock(100)).value.is_some()
    }

    #[test]
    fn the_rows_used_last_stay_and_an_evicted_write_still_fails_a_condition() {
        let mut tables = MemoryTables::new(4 * ROW);
        for (time, key) in (10..).zip(["a", "b", "c", "d"]) {
            tables.write(EPOCH, &put(1, key), TxClock(time), no_change).unwrap();
            assert!(has(&mut tables, EPOCH, "a"));
        }
        assert_eq!(["a", "b", "c", "d"].map(|key| has(&mut tables, EPOCH, key)), [true, false, true, true]);
        let late = MemoryWrite { condition: Some(TxClock(10)), ..put(1, "b") };
        let stale = TxOutcome::Refused(Refusal::Stale { op: 0, latest: TxClock(11) });
        assert_eq!(tables.write(EPOCH, &late, TxClock(20), no_change), Ok((stale, None)));
        // Rows are evicted from the largest table when the combined limit is reached.
        tables.write(EPOCH, &put(2, "x"), TxClock(21), no_change).unwrap();
        tables.write(EPOCH, &put(2, "y"), TxClock(22), no_change).unwrap();
        assert_eq!((tables.bytes(), has(&mut tables, EPOCH, "a")), (4 * ROW, false));
        assert!(!has(&mut tables, Epoch { term: 2, ..EPOCH }, "d"));
        tables.resize(|table| (table == TableId(2)).then_some(ROW));
        assert_eq!(tables.bytes(), ROW);
    }
}
