//! Store metadata in the `Meta` keyspace. The opaque values are defined by the log's owner.
//!
//! ```text
//! format       | u32 le |
//! applied      opaque: the position that came with the last batch
//! ceiling      | time: u64 le |
//! horizon      | time: u64 le |
//! horizon/     | table: u64 be | in the key; | time: u64 le |
//! range/       | time: u64 be | `RangeOp::key` | in the key; the header of a tombstone
//! share        opaque: which rows this cohort owns; absent if it owns all of them
//! table/       | table: u64 be | in the key; see `TableState::encode`
//! undecided/   | transaction: ID, big-endian | in the key; opaque: the transaction's record
//! ```
//!
//! Undecided transactions are stored in `Meta` because it is flushed last, atomically with the log
//! position. A replayed log entry therefore sees exactly the same transaction record as when the
//! entry was first applied.

use super::codec::ROWS_FORMAT;
use super::retention::{Horizons, Raise};
use super::{MetaState, RowsError, VersionHeader, put_header};
use crate::engine::{ENGINE_KEY, EngineError, Keyspace, View, WriteBatch};
use bytes::{BufMut, Bytes, BytesMut};
use skein_model::ranges::{PendingRange, PendingRanges};
use skein_model::system_tables::RANGES;
use skein_model::{RangeOp, TableId, TableState, TxClock, TxId};
use std::ops::Bound;

const FORMAT: &[u8] = b"format";
const APPLIED: &[u8] = b"applied";
const CEILING: &[u8] = b"ceiling";
const DEFAULT_HORIZON: &[u8] = b"horizon";
const HORIZON: &[u8] = b"horizon/";
const OWNERSHIP: &[u8] = b"share";
const RANGE: &[u8] = b"range/";
const TABLE: &[u8] = b"table/";
const UNDECIDED: &[u8] = b"undecided/";

/// Reads all state in `Meta`. Also returns whether the next batch must write the format version,
/// because the store is empty.
pub(super) fn load(view: &dyn View) -> Result<(MetaState, bool), RowsError> {
    let mut meta = MetaState {
        applied: None,
        ceiling: TxClock::ZERO,
        horizons: Horizons::default(),
        ownership: None,
        ranges: PendingRanges::default(),
    };
    let mut ranges = Vec::new();
    let mut fresh = true;
    let mut entries = Vec::new();
    for entry in view.range(Keyspace::Meta, Bound::Included(&[ENGINE_KEY + 1]), Bound::Excluded(UNDECIDED)) {
        entries.push(entry?);
    }
    // The format is checked first, so that a newer one is not reported as corruption.
    if let Some((_, value)) = entries.iter().find(|(key, _)| key == FORMAT) {
        let found = u32::from_le_bytes(value[..].try_into().map_err(|_| damaged(FORMAT))?);
        if found != ROWS_FORMAT {
            return Err(EngineError::UnsupportedFormat {
                what: "the store".to_owned(),
                found,
                supported: ROWS_FORMAT,
            }
            .into());
        }
        fresh = false;
    }
    for (key, value) in entries {
        match &key[..] {
            FORMAT => {}
            APPLIED => meta.applied = Some(value),
            CEILING => meta.ceiling = time(&key, &value)?,
            OWNERSHIP => meta.ownership = Some(value),
            DEFAULT_HORIZON => meta.horizons.default = time(&key, &value)?,
            other if other.starts_with(RANGE) => {
                ranges.push(decode_range(other, &value).ok_or_else(|| damaged(other))?)
            }
            other if other.starts_with(TABLE) => {
                let state = TableState::decode(&value).ok_or_else(|| damaged(other))?;
                meta.horizons.states.insert(table_in(other, TABLE)?, state.into());
            }
            other => {
                let table = table_in(other, HORIZON)?;
                meta.horizons.tables.insert(table, time(other, &value)?);
            }
        }
    }
    meta.ranges = ranges.into_iter().collect();
    Ok((meta, fresh))
}

/// Marks the store as having the current format.
pub(super) fn put_format(batch: &mut WriteBatch) {
    let format = Bytes::copy_from_slice(&ROWS_FORMAT.to_le_bytes());
    batch.push(Keyspace::Meta, Bytes::from_static(FORMAT), format);
}

pub(super) fn put_applied(batch: &mut WriteBatch, applied: Bytes) {
    batch.push(Keyspace::Meta, Bytes::from_static(APPLIED), applied);
}

/// Whether this is the key of the `applied` bytes.
pub(super) fn is_applied(key: &[u8]) -> bool {
    key == APPLIED
}

pub(super) fn put_ceiling(batch: &mut WriteBatch, ceiling: TxClock) {
    batch.push(Keyspace::Meta, Bytes::from_static(CEILING), encode_time(ceiling));
}

pub(super) fn put_ownership(batch: &mut WriteBatch, ownership: Bytes) {
    batch.push(Keyspace::Meta, Bytes::from_static(OWNERSHIP), ownership);
}

pub(super) fn put_horizon(batch: &mut WriteBatch, (table, time): Raise) {
    let key = match table {
        None => Bytes::from_static(DEFAULT_HORIZON),
        Some(table) => table_key(HORIZON, table),
    };
    batch.push(Keyspace::Meta, key, encode_time(time));
}

pub(super) fn put_table_state(batch: &mut WriteBatch, table: TableId, state: &TableState) {
    batch.push(Keyspace::Meta, table_key(TABLE, table), state.encode());
}

/// The key and the value of a pending range operation.
pub(super) fn encode_range(range: &PendingRange) -> (Bytes, Bytes) {
    let key = [RANGE, &range.time.0.to_be_bytes(), &range.op.key()].concat();
    let mut header = BytesMut::new();
    put_header(&mut header, None, &range.info);
    (key.into(), header.freeze())
}

fn decode_range(key: &[u8], value: &[u8]) -> Option<PendingRange> {
    let (time, op) = key.strip_prefix(RANGE)?.split_first_chunk()?;
    let (VersionHeader { info, .. }, _) = VersionHeader::decode(value).ok()?;
    Some(PendingRange { op: RangeOp::of(RANGES, op)?, time: TxClock(u64::from_be_bytes(*time)), info })
}

fn table_key(prefix: &[u8], table: TableId) -> Bytes {
    [prefix, &table.0.to_be_bytes()].concat().into()
}

fn table_in(key: &[u8], prefix: &[u8]) -> Result<TableId, RowsError> {
    let table = key.strip_prefix(prefix).and_then(|table| table.try_into().ok());
    Ok(TableId(u64::from_be_bytes(table.ok_or_else(|| damaged(key))?)))
}

/// The key of an undecided transaction.
pub(super) fn undecided_key(id: &TxId) -> Bytes {
    let mut key = BytesMut::from(UNDECIDED);
    key.put_slice(id.as_be_bytes());
    key.freeze()
}

/// All undecided transactions.
pub(super) fn undecided(view: &dyn View) -> Result<Vec<(TxId, Bytes)>, RowsError> {
    // The range ends at the prefix with its last byte incremented.
    let mut end = UNDECIDED.to_vec();
    end.iter_mut().next_back().into_iter().for_each(|last| *last += 1);
    let mut found = Vec::new();
    for entry in view.range(Keyspace::Meta, Bound::Included(UNDECIDED), Bound::Excluded(&end)) {
        let (key, value) = entry?;
        found.push((TxId::from_be_bytes(key.strip_prefix(UNDECIDED).unwrap_or_default()), value));
    }
    Ok(found)
}

/// Whether the entry with this key is identical on all replicas that have applied the same log
/// entries.
pub(super) fn is_replicated(key: &[u8]) -> bool {
    key == CEILING
        || key == OWNERSHIP
        || [DEFAULT_HORIZON, RANGE, TABLE, UNDECIDED].iter().any(|prefix| key.starts_with(prefix))
}

pub(super) fn encode_time(time: TxClock) -> Bytes {
    Bytes::copy_from_slice(&time.0.to_le_bytes())
}

fn time(key: &[u8], value: &[u8]) -> Result<TxClock, RowsError> {
    Ok(TxClock(u64::from_le_bytes(value.try_into().map_err(|_| damaged(key))?)))
}

fn damaged(key: &[u8]) -> RowsError {
    EngineError::Damaged {
        what: "the keyspace meta".to_owned(),
        detail: format!("the entry {:?} is invalid", String::from_utf8_lossy(key)),
    }
    .into()
}
