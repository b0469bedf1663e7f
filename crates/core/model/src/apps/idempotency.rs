//! The parts of an app's deduplication that cohorts and replication groups use. See
//! `crates/features/apps/README.md` for the design.

use crate::anchor::place;
use crate::system_tables::IDEMPOTENCY_RECORDS;
use crate::{SiteId, TableId, TxClock};
use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};

/// Identifies a call, an event or one of their transactions in every cell of a replication group,
/// and after a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provenance {
    /// Derived from the ID of the cause. The last four bytes place its idempotency records.
    pub id: u128,
    /// The source of the handler's random numbers. Unlike `id`, no client can choose it.
    pub seed: u128,
    /// When the first cause was created. Distinguishes calls that reuse a transaction ID.
    pub began: TxClock,
    /// Whether each cell creates the first cause for itself, as it does for a tick or an expiry.
    pub is_in_every_cell: bool,
    /// Set if the direct cause has no idempotency record, and so may act differently next time.
    pub ancestry: Option<Ancestry>,
}

/// Summarises a chain of transactions without idempotency records, each caused by the one before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ancestry {
    /// The [`Provenance::id`] of the first transaction.
    pub root: u128,
    /// A digest of the identities of all events that the transactions have caused.
    pub digest: u64,
}

/// The key of an idempotency record, which states that a transaction has written to a replication
/// group. The record is replicated as part of the range that contains the row `table`, `key`.
///
/// ```text
/// | ID u128 be | site u64 be | table u64 be | key length u32 be | key | placement |
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordKey<'a> {
    /// The transaction's [`Provenance::id`].
    pub id: u128,
    /// The site that wrote the record. Two cells therefore never write the same row.
    pub site: SiteId,
    /// The range's table.
    pub table: TableId,
    /// The range's first key.
    pub key: &'a [u8],
}

impl<'a> RecordKey<'a> {
    /// The start of the keys whose values are copies of the rows that a transaction has read.
    pub const SEEN_ROWS_PREFIX: [u8; 4] = [0xff; 4];

    /// Encodes the key in [`IDEMPOTENCY_RECORDS`].
    pub fn encode(self) -> Bytes {
        let mut key = Vec::with_capacity(44 + self.key.len());
        key.put_u128(self.id);
        key.put_u64(self.site.0);
        key.put_u64(self.table.0);
        key.put_u32(self.key.len() as u32);
        key.put_slice(self.key);
        place(IDEMPOTENCY_RECORDS, key, self.id as u32)
    }

    /// Decodes a row's key. Returns `None` unless it is a valid key in [`IDEMPOTENCY_RECORDS`].
    pub fn of(table: TableId, mut key: &'a [u8]) -> Option<RecordKey<'a>> {
        if table != IDEMPOTENCY_RECORDS {
            return None;
        }
        let (id, site) = (key.try_get_u128().ok()?, SiteId(key.try_get_u64().ok()?));
        let (table, length) = (TableId(key.try_get_u64().ok()?), key.try_get_u32().ok()?);
        Some(RecordKey { id, site, table, key: key.get(..length as usize)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_placed_by_its_id_and_names_its_range() {
        let record = RecordKey { id: 5 << 32 | 77, site: SiteId(9), table: TableId(3), key: b"no/" };
        let key = record.encode();
        assert_eq!(crate::row_hash(IDEMPOTENCY_RECORDS, &key), 77);
        assert_eq!(RecordKey::of(IDEMPOTENCY_RECORDS, &key), Some(record));
        assert_eq!(
            [RecordKey::of(TableId(3), &key), RecordKey::of(IDEMPOTENCY_RECORDS, &key[..37])],
            [None; 2]
        );
    }
}
