//! Range tombstones for TTL repair.
//!
//! A bulk deletion writes no tombstone for a row that has already expired. TTL repair restores rows
//! that expired only because a clock was ahead, so it needs a record of bulk deletions to avoid
//! resurrecting deleted rows. Each table has one row in [`BULK_DELETIONS`], with one version for
//! each record. A range deletion instead has a row in its transaction's cohort, whose key begins
//! with that of the table's row.

use crate::anchor::place;
use crate::system_tables::BULK_DELETIONS;
use crate::{ContentType, KeyRange, RowOp, TableId, Transaction, Ttl, TxClock, Value, WriteOp};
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
        // Encoding into a vector cannot fail.
        let bytes = postcard::to_vec(self).unwrap_or_default().into();
        let value = Value { content_type: ContentType::binary(), bytes };
        RowOp::new(BULK_DELETIONS, BulkDeletion::key(table), WriteOp::Update(value))
    }

    /// Like [`BulkDeletion::record`], in the cohort of this hash. The row expires, so that such
    /// rows do not accumulate, but the record stays in its history.
    pub fn record_at(&self, table: TableId, hash: u32) -> RowOp {
        let key = place(BULK_DELETIONS, BulkDeletion::key(table).to_vec(), hash);
        RowOp { key, ttl: Some(Ttl::fixed(3600)), ..self.record(table) }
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
