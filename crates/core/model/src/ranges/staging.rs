//! Writes that wait in [`STAGED_WRITES`] for a [`RangeAction::Apply`](super::RangeAction::Apply).
//! Together they form a transaction of any size.

use crate::anchor::place;
use crate::system_tables::STAGED_WRITES;
use crate::{KeyRange, Marker, Origin, RowOp, TableId, Ttl, Value, WriteOp, row_hash};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Identifies a set of staged writes. It is random, and is never used again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct StagingId(pub u128);

impl StagingId {
    /// The TTL of a staged write, which removes it if its writer has crashed. The writes must be
    /// applied within half of this time.
    pub const KEPT: Ttl = Ttl::fixed(2 * 86_400);

    /// The keys of the writes in [`STAGED_WRITES`].
    pub fn keys(self) -> KeyRange {
        KeyRange::of_prefix(&self.0.to_be_bytes())
    }

    /// The keys that the staged write for one row can have.
    pub fn keys_of_row(self, key: &Bytes) -> KeyRange {
        let mut prefix = self.0.to_be_bytes().to_vec();
        // Writing to memory cannot fail.
        let _ = postcard::to_extend(key, &mut prefix);
        KeyRange::of_prefix(&prefix)
    }
}

/// A version that a row is going to get. A staging has at most one for each row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StagedWrite {
    /// The row's key.
    pub key: Bytes,
    /// The value, or `None` to delete the row.
    pub value: Option<Value>,
    /// The value's TTL.
    pub ttl: Option<Ttl>,
    /// The version's origin. The default is that of the range operation.
    pub origin: Option<Origin>,
}

impl StagedWrite {
    /// The operation that stages the write, in the cohort of its row.
    ///
    /// `| staging u128 be | postcard: key, table, deletes, TTL, origin | placement |`
    pub fn stage(self, staging: StagingId, table: TableId) -> RowOp {
        let mut key = staging.0.to_be_bytes().to_vec();
        // Writing to memory cannot fail.
        let _ =
            postcard::to_extend(&(&self.key, table, self.value.is_none(), self.ttl, self.origin), &mut key);
        let key = place(STAGED_WRITES, key, row_hash(table, &self.key));
        let value = self.value.unwrap_or_else(Marker::value);
        RowOp { ttl: Some(StagingId::KEPT), ..RowOp::new(STAGED_WRITES, key, WriteOp::Update(value)) }
    }

    /// The table and the key of the row that a row of [`STAGED_WRITES`] is for.
    pub fn row_of(staged_key: &[u8]) -> Option<(TableId, Bytes)> {
        let ((key, table), _) = postcard::take_from_bytes::<(Bytes, TableId)>(staged_key.get(16..)?).ok()?;
        Some((table, key))
    }

    /// Decodes a row of [`STAGED_WRITES`].
    pub fn decode(key: &[u8], value: Value) -> Option<StagedWrite> {
        let ((key, _, deletes, ttl, origin), _placement) =
            postcard::take_from_bytes::<(Bytes, TableId, bool, Option<Ttl>, Option<Origin>)>(key.get(16..)?)
                .ok()?;
        Some(StagedWrite { key, value: (!deletes).then_some(value), ttl, origin })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_staged_write_lies_beside_its_row_and_decodes_again() {
        for value in [None, Some(Marker::value())] {
            let write = StagedWrite { key: "k".into(), value, ttl: Some(Ttl::fixed(5)), origin: None };
            let RowOp { table, key, op: WriteOp::Update(value), .. } =
                write.clone().stage(StagingId(3), TableId(1))
            else {
                panic!("a staged write is an update")
            };
            assert!(
                StagingId(3).keys().contains(&key) && row_hash(table, &key) == row_hash(TableId(1), b"k")
            );
            assert_eq!(
                ["k", "kk", ""].map(|row| StagingId(3).keys_of_row(&row.into()).contains(&key)),
                [true, false, false]
            );
            assert_eq!(StagedWrite::decode(&key, value), Some(write));
        }
    }
}
