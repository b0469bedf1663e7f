//! Rows in the hidden chunk table. Each has the same hash as the row that owns it.
//!
//! ```text
//! record   | 00 | upload u128 be | placement |                 -> UploadRecord
//! session  | 01 | digest of its name | placement |             -> the state for resuming it
//! chunk    | 02 | upload u128 be | number u32 be | placement | -> its bytes
//! ```

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skein_cohort::RequestError;
use skein_model::anchor::place;
use skein_model::large::{CHUNK_BYTES, Extent, TABLE_IDS_END, UploadId};
use skein_model::{KeyRange, RowOp, Slice, TableId, TxClock, WriteOp, row_hash};
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_128;

const RECORD: u8 = 0;
const SESSION: u8 = 1;
const CHUNK: u8 = 2;

/// A row that holds, or is about to hold, a large value.
#[derive(Debug, Clone)]
pub struct LargeRow {
    /// The table.
    pub table: TableId,
    /// The key.
    pub key: Bytes,
    /// The hidden chunk table.
    pub(crate) chunks: TableId,
    hash: u32,
}

impl LargeRow {
    /// Fails if the table ID is too high to support large values.
    pub fn new(table: TableId, key: Bytes) -> Result<LargeRow, RequestError> {
        let chunks = table.chunks().ok_or_else(|| RequestError::TooLarge {
            detail: format!(
                "only tables with an ID below 0x{TABLE_IDS_END:X} can store large values, but this table's \
                 ID is {table}"
            ),
        })?;
        Ok(LargeRow { hash: row_hash(table, &key), table, key, chunks })
    }

    /// The smallest slice that contains the row, so that a scan queries only the row's cohort.
    pub(crate) fn slice(&self) -> Slice {
        Slice::around(self.hash)
    }

    fn hidden_key(&self, kind: u8, id: u128, rest: &[u8]) -> Bytes {
        place(self.chunks, [&[kind], &id.to_be_bytes()[..], rest].concat(), self.hash)
    }

    pub(crate) fn record_key(&self, upload: UploadId) -> Bytes {
        self.hidden_key(RECORD, upload, &[])
    }

    pub(crate) fn session_key(&self, name: &[u8]) -> Bytes {
        let named = [&(self.key.len() as u64).to_be_bytes()[..], &self.key, name].concat();
        self.hidden_key(SESSION, xxh3_128(&named), &[])
    }

    pub(crate) fn chunk_key(&self, upload: UploadId, number: u32) -> Bytes {
        self.hidden_key(CHUNK, upload, &number.to_be_bytes())
    }

    /// The key range that holds an extent's chunks.
    pub(crate) fn chunk_keys(&self, extent: &Extent) -> KeyRange {
        let Range { start, end } = extent.chunks();
        KeyRange {
            start: self.chunk_key(extent.upload, start),
            end: Some(self.chunk_key(extent.upload, end)),
        }
    }

    /// Returns a `Hold` operation for the row, which leaves the row unchanged. It also orders the
    /// transaction relative to table events, such as a drop.
    pub(crate) fn hold(&self) -> RowOp {
        RowOp::new(self.table, self.key.clone(), WriteOp::Hold)
    }
}

/// The key range that holds all upload records.
pub fn record_keys() -> KeyRange {
    KeyRange::of_prefix(&[RECORD])
}

/// Extracts the upload ID from a record key.
pub(crate) fn upload_of(record_key: &[u8]) -> Option<UploadId> {
    Some(u128::from_be_bytes(*record_key.strip_prefix(&[RECORD])?.first_chunk()?))
}

/// Extracts the upload ID from a chunk key.
pub(crate) fn upload_of_chunk(chunk_key: &[u8]) -> Option<UploadId> {
    Some(u128::from_be_bytes(*chunk_key.strip_prefix(&[CHUNK])?.first_chunk()?))
}

/// Records which chunks of an upload exist. It is updated in the same transaction as the chunks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UploadRecord {
    /// The key of the row.
    pub(crate) key: Bytes,
    /// The chunk numbers, as non-adjacent ranges in ascending order.
    pub(crate) chunks: Vec<Range<u32>>,
    /// How many seconds the chunks are retained after this version of the record was written, even
    /// if the row does not refer to them.
    pub(crate) open_seconds: u32,
    /// The chunks are always retained until this timestamp, because a divergent write needs them.
    pub(crate) kept_until: TxClock,
    /// The size of the upload, if its last chunk is partial. That chunk may be rewritten with more
    /// bytes, and a backup may hold the earlier version.
    pub(crate) short_end: Option<u64>,
}

impl UploadRecord {
    pub(crate) fn new(key: Bytes) -> UploadRecord {
        UploadRecord { key, ..UploadRecord::default() }
    }

    pub(crate) fn chunks(&self) -> impl Iterator<Item = u32> {
        self.chunks.iter().cloned().flatten()
    }

    fn has(&self, number: u32) -> bool {
        self.chunks
            .get(self.chunks.partition_point(|range| range.end <= number))
            .is_some_and(|it| it.contains(&number))
    }

    /// Whether the chunk exists and extends to this byte offset in the upload.
    pub(crate) fn has_up_to(&self, number: u32, end: u64) -> bool {
        let is_short = |size: u64| size / CHUNK_BYTES as u64 == u64::from(number) && size < end;
        self.has(number) && !self.short_end.is_some_and(is_short)
    }

    /// Adds or replaces a chunk of the given size.
    pub(crate) fn add(&mut self, number: u32, size: usize) {
        let start = u64::from(number) * CHUNK_BYTES as u64;
        let other = self.short_end.filter(|end| end / CHUNK_BYTES as u64 != u64::from(number));
        self.short_end = (size < CHUNK_BYTES).then_some(start + size as u64).or(other);
        self.set(number, true);
    }

    /// Adds or removes a chunk.
    pub(crate) fn set(&mut self, number: u32, exists: bool) {
        let sides = |it: Range<u32>| [it.start..it.end.min(number), it.start.max(number + 1)..it.end];
        let mut ranges: Vec<_> = self.chunks.drain(..).flat_map(sides).filter(|it| !it.is_empty()).collect();
        ranges.extend(exists.then_some(number..number + 1));
        ranges.sort_by_key(|range| range.start);
        for range in ranges {
            match self.chunks.last_mut() {
                Some(last) if last.end == range.start => last.end = range.end,
                _ => self.chunks.push(range),
            }
        }
    }
}

#[cfg(test)]
skein_testkit::golden_layout!(golden_upload_record, skein_model::CellVersion::FIRST, UploadRecord);

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_short_chunk_counts_only_for_the_bytes_that_it_has() {
        let (mut record, whole) = (UploadRecord::default(), CHUNK_BYTES as u64);
        record.add(1, 5);
        record.add(0, CHUNK_BYTES);
        assert!(record.has_up_to(0, 9 * whole) && record.has_up_to(1, whole + 5));
        assert!(!record.has_up_to(1, whole + 6) && !record.has_up_to(2, 0));
        record.add(1, CHUNK_BYTES);
        assert!(record.has_up_to(1, 9 * whole));
    }

    proptest! {
        #[test]
        fn a_record_is_a_set_of_chunks_in_few_ranges(steps in prop::collection::vec((0..12u32, any::<bool>()), 0..40)) {
            let (mut record, mut set) = (UploadRecord::default(), BTreeSet::new());
            for (number, exists) in steps {
                record.set(number, exists);
                if exists { set.insert(number) } else { set.remove(&number) };
            }
            prop_assert!(record.chunks().eq(set.iter().copied()));
            prop_assert!((0..13).all(|number| record.has(number) == set.contains(&number)));
            prop_assert!(record.chunks.is_sorted_by(|a, b| a.end < b.start));
        }
    }
}
