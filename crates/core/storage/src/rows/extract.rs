//! Extracts a slice's rows for another cohort, including their history and transaction records.
//!
//! Each chunk reads the current state of the store, so unlike an [`Export`](super::Export), a long
//! copy keeps no view open. A chunk may or may not include concurrent changes. The importing cohort
//! therefore also receives all changes since the copy began, and applies them afterwards in order.
//! Heads are read before superseded versions, so a version that moves to `Past` during the copy is
//! included at least once. See `rows/chunk.rs` for the chunk format.
//!
//! With [`Extract::since`], an extract is incremental, and is intended for a cohort that already
//! has the older data. It contains only versions that were written, superseded or given a TTL
//! extension after that timestamp. Transaction records are never filtered by time, because they are
//! not written in timestamp order: another cohort may have chosen the timestamp.

use super::chunk::{self, ChunkError, ChunkHeader, ChunkWriter, ENTRY_PREFIX};
use super::codec::{self, DecodeError, StoredOutcome, TxRecord};
use super::retention::Horizons;
use super::{IndexEntry, Rows, RowsError, meta};
use crate::blocking::Pauses;
use crate::engine::{Keyspace, PartialEntry, ValuePrefix};
use bytes::{BufMut, Bytes, BytesMut};
use skein_model::{Slice, TableId, TxClock};
use std::ops::Bound;

/// The keyspaces in the order in which they are read.
const STEPS: [Keyspace; 3] = [Keyspace::Head, Keyspace::Past, Keyspace::Tx];
/// The maximum number of entries examined per chunk, regardless of how many are selected.
const EXAMINED_MAX: usize = 32 << 10;

/// Which rows of a store to extract.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extract {
    /// The slice to extract.
    pub slice: Slice,
    /// The slice that the whole store covers. If a transaction is anchored in another cohort, its
    /// record does not identify the local rows that it wrote, so the record is included in every
    /// slice.
    pub of: Slice,
    /// Restricts the extract to versions that were written or superseded after this timestamp.
    pub since: TxClock,
}

/// The position at which an extract resumes. Defaults to the beginning.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExtractPosition {
    /// The current keyspace, as an index into [`STEPS`].
    step: u8,
    /// The last key examined in the current keyspace, or empty if there is none.
    after: Bytes,
}

impl ExtractPosition {
    /// Encodes the position: `| step: u8 | key |`
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(1 + self.after.len());
        out.put_u8(self.step);
        out.put_slice(&self.after);
        out.freeze()
    }

    /// Whether the extract has already read the newest version of a row.
    pub fn is_past(&self, table: TableId, key: &[u8]) -> bool {
        self.step != 0 || codec::split_head_key(&self.after).is_some_and(|after| (table, key) <= after)
    }

    /// Decodes a position; empty input denotes the start. `None` if the input is malformed.
    pub fn decode(encoded: &[u8]) -> Option<ExtractPosition> {
        let Some((step, after)) = encoded.split_first() else { return Some(ExtractPosition::default()) };
        let step = *step;
        (usize::from(step) < STEPS.len())
            .then(|| ExtractPosition { step, after: Bytes::copy_from_slice(after) })
    }
}

/// One chunk of an extract.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Extracted {
    /// The entries, to be decoded with [`raw_entries`].
    pub bytes: Bytes,
    /// The number of rows (`Head` entries) in the chunk.
    pub rows: u64,
    /// Where the next chunk begins; `None` after the last one.
    pub next: Option<ExtractPosition>,
}

/// An entry in its stored encoding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawEntry {
    pub(super) keyspace: Keyspace,
    pub(super) key: Bytes,
    pub(super) value: Bytes,
}

impl RawEntry {
    /// Encodes a transaction record.
    pub fn of_record(id: &skein_model::TxId, record: &TxRecord) -> RawEntry {
        RawEntry { keyspace: Keyspace::Tx, key: codec::tx_key(id), value: record.encode() }
    }

    /// Returns the transaction ID and record, or `None` if this entry is a row version.
    pub fn record(&self) -> Option<(skein_model::TxId, TxRecord)> {
        if self.keyspace != Keyspace::Tx {
            return None;
        }
        Some((codec::split_tx_key(&self.key)?, TxRecord::decode(&self.value).ok()?))
    }
}

/// Decodes a chunk, and checks that each entry is valid for a store. The entries share the chunk's
/// memory.
pub fn raw_entries(chunk: &Bytes) -> Result<Vec<RawEntry>, ChunkError> {
    let (ChunkHeader { keyspace, .. }, entries) = chunk::decode(chunk)?;
    if !STEPS.contains(&keyspace) {
        return Err(ChunkError::damaged(14, format!("an extract cannot contain entries from {keyspace}")));
    }
    Ok(entries.into_iter().map(|(key, value)| RawEntry { keyspace, key, value }).collect())
}

impl Rows {
    /// Reads the chunk that starts at `from`. Its size is about `bytes_max` bytes, or more if a
    /// single entry is larger. A chunk may be empty even if more chunks follow. Blocks while
    /// reading.
    pub fn extract(
        &self,
        extract: &Extract,
        from: &ExtractPosition,
        bytes_max: usize,
    ) -> Result<Extracted, RowsError> {
        let view = self.engine().view()?;
        let (meta, _) = meta::load(&*view)?;
        let keyspace = STEPS[usize::from(from.step).min(STEPS.len() - 1)];
        let bound = match &from.after[..] {
            [] => Bound::Unbounded,
            key => Bound::Excluded(key),
        };
        let mut chunk = ChunkWriter::new(bytes_max.min(1 << 20));
        // The chunks need no series ID or number, because the importer's log preserves their order.
        let finish =
            |chunk: ChunkWriter, last| chunk.finish(ChunkHeader { keyspace, last, series: 0, number: 0 });
        let mut filter = SliceFilter { extract, horizons: &meta.horizons, row: Vec::new(), is_in: false };
        let (mut rows, mut examined, mut after) = (0, 0, Bytes::new());
        let mut pauses = Pauses::default();
        // If the start of a value is not enough to decide, the value is read.
        let horizons = &meta.horizons;
        let needs_value = Box::new(move |key: &[u8], prefix: ValuePrefix<'_>| {
            SliceFilter { extract, horizons, row: Vec::new(), is_in: false }
                .wants(keyspace, key, prefix.bytes)
                .unwrap_or(true)
        });
        for entry in view.range_partially(
            skein_model::Order::Ascending,
            keyspace,
            (bound, Bound::Unbounded),
            needs_value,
        ) {
            let PartialEntry { key, value, .. } = entry?;
            let bytes = ENTRY_PREFIX + key.len() + value.len();
            if EXAMINED_MAX <= examined || (0 < chunk.len() && bytes_max < chunk.len() + bytes) {
                // Copy the key, so that it does not pin a whole block in memory.
                let after = Bytes::copy_from_slice(&after);
                let next = Some(ExtractPosition { step: from.step, after });
                return Ok(Extracted { bytes: finish(chunk, false), rows, next });
            }
            examined += 1;
            pauses.step();
            if filter.wants(keyspace, &key, &value)? {
                rows += u64::from(keyspace == Keyspace::Head);
                chunk.push(&key, &value);
            }
            after = key;
        }
        let step = from.step + 1;
        let next = (usize::from(step) < STEPS.len()).then(|| ExtractPosition { step, after: Bytes::new() });
        Ok(Extracted { bytes: finish(chunk, next.is_none()), rows, next })
    }
}

/// Selects the entries to include in an extract.
struct SliceFilter<'a> {
    extract: &'a Extract,
    horizons: &'a Horizons,
    /// Caches the row of the last superseded version and whether it is in the slice. A row's
    /// versions are adjacent, so each row is hashed only once.
    row: Vec<u8>,
    is_in: bool,
}

impl SliceFilter<'_> {
    fn wants(&mut self, keyspace: Keyspace, key: &[u8], value: &[u8]) -> Result<bool, RowsError> {
        let damaged = |error| RowsError::undecodable(keyspace, key, error);
        let Extract { slice, of, since } = *self.extract;
        let is_in = match keyspace {
            Keyspace::Head => {
                let (table, key) = codec::split_head_key(key).ok_or_else(|| damaged(DecodeError::Short))?;
                let written = codec::decode_stamp(value).map_err(damaged)?.0;
                slice.contains(table, key)
                    && since < written.max(codec::decode_extended_at(value).map_err(damaged)?)
            }
            Keyspace::Past => {
                let (prefix, _) = codec::split_past_key(key).ok_or_else(|| damaged(DecodeError::Short))?;
                if self.row != prefix {
                    let (table, key) =
                        codec::split_past_prefix(prefix).ok_or_else(|| damaged(DecodeError::Unknown))?;
                    self.row = prefix.to_vec();
                    self.is_in = slice.contains(table, &key);
                }
                self.is_in && since < codec::decode_stamp(value).map_err(damaged)?.0
            }
            // Skip expiry index entries, which the receiver rebuilds from the `Head` entries.
            Keyspace::Tx if key.first() == Some(&codec::ENDS) => false,
            Keyspace::Tx if let Some(entry) = IndexEntry::of_stored(key) => {
                slice.contains(entry.table, entry.key) && since < entry.time
            }
            Keyspace::Tx => {
                let anchor = codec::split_tx_key(key).ok_or_else(|| damaged(DecodeError::Short))?.anchor();
                let record = TxRecord::decode(value).map_err(damaged)?;
                // Include records of abandoned attempts in every slice. They protect this cohort's
                // rows from those attempts, regardless of which cohort is the anchor.
                let for_rows = !of.has(anchor) || matches!(record.outcome, StoredOutcome::GivenUp { .. });
                for_rows || slice.has(anchor)
            }
            Keyspace::Meta => false,
        };
        Ok(is_in && !self.horizons.has_passed(keyspace, key, value))
    }
}
