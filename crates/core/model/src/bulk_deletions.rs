//! Range tombstones for TTL repair.
//!
//! A bulk deletion writes no tombstone for a row that has already expired. TTL repair restores rows
//! that expired only because a clock was ahead, so it needs a record of bulk deletions to avoid
//! resurrecting deleted rows. Each table has one row in [`BULK_DELETIONS`], with one version for
//! each record. A range deletion instead has a row in its transaction's cohort, whose key begins
//! with that of the table's row. An erasure replaces the records by copies without its keys.

use crate::anchor::place;
use crate::system_tables::BULK_DELETIONS;
use crate::{KeyRange, RowOp, TableId, Transaction, Ttl, TxClock, WriteOp, binary, row_hash};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The record of a truncation, a range deletion, a rewind or an in-place restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BulkDeletion {
    /// The key ranges to which the deletion applied.
    pub ranges: Vec<KeyRange>,
    /// For a rewind, the timestamp up to which versions were kept. Zero for other deletions.
    pub kept_until: TxClock,
}

impl BulkDeletion {
    /// A deletion of all rows in these ranges.
    pub fn of(ranges: Vec<KeyRange>) -> BulkDeletion {
        BulkDeletion { ranges, kept_until: TxClock::ZERO }
    }

    /// The key of a table's row in [`BULK_DELETIONS`].
    pub fn key(table: TableId) -> Bytes {
        Bytes::copy_from_slice(&table.0.to_be_bytes())
    }

    /// The operation that records the deletion.
    pub fn record(&self, table: TableId) -> RowOp {
        RowOp::new(BULK_DELETIONS, BulkDeletion::key(table), WriteOp::Update(binary::to_value(self)))
    }

    /// Like [`BulkDeletion::record`], in the cohort of this hash. The row expires, so that such
    /// rows do not accumulate, but the record stays in its history.
    pub fn record_at(&self, table: TableId, hash: u32) -> RowOp {
        let key = place(BULK_DELETIONS, BulkDeletion::key(table).to_vec(), hash);
        RowOp { key, ttl: Some(Ttl::fixed(3600)), ..self.record(table) }
    }

    /// The operation that stores this record as a copy of the one with this key and timestamp.
    ///
    /// `| table u64 be | time of the deletion u64 be | placement |`
    pub fn record_copy(&self, table: TableId, key: &[u8], version: TxClock) -> RowOp {
        let (time, hash) = (BulkDeletion::time_of(key, version), row_hash(BULK_DELETIONS, key));
        let key = place(BULK_DELETIONS, [table.0, time.0].map(u64::to_be_bytes).concat(), hash);
        RowOp { key, ..self.record_at(table, hash) }
    }

    /// When the deletion happened, given the key and the timestamp of its record.
    pub fn time_of(key: &[u8], version: TxClock) -> TxClock {
        key.get(8..).and_then(<[u8]>::first_chunk).map_or(version, |time| TxClock(u64::from_be_bytes(*time)))
    }

    /// The same deletion, with no bound inside a range that was erased later. It covers the same
    /// keys outside that range.
    pub fn without_bounds_in(&self, erased: &KeyRange) -> BulkDeletion {
        let is_inside = |bound: &Bytes| erased.contains(bound) && *bound != erased.start;
        let clip = |KeyRange { start, end }: &KeyRange| {
            let start = if is_inside(start) { erased.end.clone()? } else { start.clone() };
            let end = end.as_ref().map(|end| if is_inside(end) { &erased.start } else { end }).cloned();
            Some(KeyRange { start, end }).filter(|range| range.contains(&range.start))
        };
        BulkDeletion { ranges: self.ranges.iter().filter_map(clip).collect(), kept_until: self.kept_until }
    }

    /// The records of a transaction's range deletions. They are in the transaction's own cohort, so
    /// they add no participant.
    pub fn records_of(transaction: &Transaction) -> Vec<RowOp> {
        let mut deleted = BTreeMap::<TableId, Vec<KeyRange>>::new();
        for range in transaction.ops.iter().filter_map(RowOp::range).filter(|range| range.action.deletes()) {
            deleted.entry(range.table).or_default().push(range.keys);
        }
        let record = |(table, ranges)| BulkDeletion::of(ranges).record_at(table, transaction.id.anchor());
        deleted.into_iter().map(record).collect()
    }

    /// Whether the deletion would have removed the version with this key and timestamp.
    pub fn covers(&self, key: &[u8], version: TxClock) -> bool {
        self.kept_until < version && self.ranges.iter().any(|range| range.contains(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn an_erasure_removes_the_bounds_in_its_range_and_changes_no_other_key(
            bounds in prop::array::uniform2((0..8u8, prop::option::of(0..8u8))),
        ) {
            let [deleted, erased] =
                bounds.map(|(start, end)| KeyRange { start: vec![start].into(), end: end.map(|end| vec![end].into()) });
            let before = BulkDeletion::of(vec![deleted]);
            let after = before.without_bounds_in(&erased);
            for bound in after.ranges.iter().flat_map(|range| range.end.iter().chain([&range.start])) {
                prop_assert!(!erased.contains(bound) || *bound == erased.start);
            }
            for key in (0..9u8).filter(|key| !erased.contains(&[*key])) {
                prop_assert_eq!(after.covers(&[key], TxClock(1)), before.covers(&[key], TxClock(1)));
            }
        }
    }

    #[test]
    fn a_copy_of_a_record_keeps_the_time_of_the_deletion() {
        let (deletion, table) = (BulkDeletion::of(vec![KeyRange::ALL]), TableId(3));
        for record in [deletion.record(table), deletion.record_at(table, 77)] {
            let copy = deletion.record_copy(table, &record.key, TxClock(5));
            assert_eq!(BulkDeletion::time_of(&copy.key, TxClock(9)), TxClock(5));
            assert_eq!(deletion.record_copy(table, &copy.key, TxClock(9)), copy);
        }
    }
}
