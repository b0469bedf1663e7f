//! Writes that wait in [`STAGED_WRITES`] for a [`RangeAction::Apply`](super::RangeAction::Apply).
//! Together they form a transaction of any size.

use crate::anchor::place;
use crate::system_tables::STAGED_WRITES;
use crate::{KeyRange, Marker, Origin, RowOp, TableId, Ttl, Value, WriteOp, row_hash};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::iter::repeat;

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
        KeyRange::of_prefix(&self.prefix_of_row(key))
    }

    /// The keys of the staged writes for the rows from `start` on. They are in the rows' order.
    pub fn keys_from(self, start: &[u8]) -> KeyRange {
        KeyRange { start: self.prefix_of_row(start).into(), ..self.keys() }
    }

    /// The ID, and then the key in zero-padded groups, as in MyRocks's memcomparable format. Each
    /// group is followed by [`MORE`] or, if it is the last, by its length.
    fn prefix_of_row(self, mut key: &[u8]) -> Vec<u8> {
        let mut prefix = self.0.to_be_bytes().to_vec();
        for size in group_sizes() {
            let (group, rest) = key.split_at(size.min(key.len()));
            prefix.extend(group.iter().chain(repeat(&0)).take(size));
            prefix.push(if rest.is_empty() { group.len() as u8 } else { MORE });
            if rest.is_empty() {
                break;
            }
            key = rest;
        }
        prefix
    }
}

/// Marks a group that is not the last of its key.
const MORE: u8 = 0xff;

fn group_sizes() -> impl Iterator<Item = usize> {
    [16, 32].into_iter().chain(repeat(64))
}

/// Splits a key in [`STAGED_WRITES`] into the row's key and the bytes after it.
fn split_row_key(staged_key: &[u8]) -> Option<(Bytes, &[u8])> {
    let (mut key, mut rest) = (Vec::new(), staged_key.get(16..)?);
    for size in group_sizes() {
        let (group, marker) = (rest.split_off(..size)?, *rest.split_off_first()?);
        key.extend_from_slice(if marker == MORE { group } else { group.get(..usize::from(marker))? });
        if marker != MORE {
            break;
        }
    }
    Some((key.into(), rest))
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
    /// `| staging u128 be | key in groups | postcard: table, deletes, TTL, origin | placement |`
    pub fn stage(self, staging: StagingId, table: TableId) -> RowOp {
        let mut key = staging.prefix_of_row(&self.key);
        // Writing to memory cannot fail.
        let _ = postcard::to_extend(&(table, self.value.is_none(), self.ttl, self.origin), &mut key);
        let key = place(STAGED_WRITES, key, row_hash(table, &self.key));
        let value = self.value.unwrap_or_else(Marker::value);
        RowOp { ttl: Some(StagingId::KEPT), ..RowOp::new(STAGED_WRITES, key, WriteOp::Update(value)) }
    }

    /// The table and the key of the row that a row of [`STAGED_WRITES`] is for.
    pub fn row_of(staged_key: &[u8]) -> Option<(TableId, Bytes)> {
        let (key, rest) = split_row_key(staged_key)?;
        Some((postcard::take_from_bytes(rest).ok()?.0, key))
    }

    /// Decodes a row of [`STAGED_WRITES`].
    pub fn decode(key: &[u8], value: Value) -> Option<StagedWrite> {
        let (key, rest) = split_row_key(key)?;
        let ((_, deletes, ttl, origin), _placement) =
            postcard::take_from_bytes::<(TableId, bool, Option<Ttl>, Option<Origin>)>(rest).ok()?;
        Some(StagedWrite { key, value: (!deletes).then_some(value), ttl, origin })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn staged_writes_are_in_the_order_of_their_rows() {
        let lengths = [0, 1, 15, 16, 17, 48, 49, crate::limits::KEY_BYTES_MAX];
        let mut keys = Vec::from_iter(lengths.iter().flat_map(|n| [0, 7, 255].map(|byte| vec![byte; *n])));
        keys.sort();
        keys.dedup();
        let stage = |key: &Vec<u8>| {
            let ttl = Some(Ttl::until(crate::TxClock::MAX));
            let origin = Some(Origin { time: crate::TxClock::MAX, site: crate::SiteId(u64::MAX) });
            let op = StagedWrite { key: key.clone().into(), value: None, ttl, origin }
                .stage(StagingId(3), TableId(u64::MAX));
            assert_eq!(op.check_size(), Ok(()));
            assert_eq!(StagedWrite::row_of(&op.key), Some((TableId(u64::MAX), key.clone().into())));
            op.key
        };
        assert!(keys.iter().map(stage).is_sorted());
    }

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
