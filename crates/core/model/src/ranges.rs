//! Operations on key ranges: conflict ranges and range tombstones, as in FoundationDB.
//!
//! A transaction carries a [`RangeOp`] as an operation on a row of the virtual table [`RANGES`], so
//! it is logged, locked and recovered like any other. The coordinator gives each cohort that has
//! rows in the range a copy for its own slice.
//!
//! A committed write stays in each store as a [`PendingRange`], which readers consult, until the
//! cohort's leader has written its effect row by row, with the original timestamp.
//! `docs/internals/ranges.md` describes the design. All of this requires cell version 0.10.

mod pending;
mod staging;

pub use pending::{PendingRange, PendingRanges};
pub use staging::{StagedWrite, StagingId};

use crate::anchor::place;
use crate::key_range::after_prefix;
use crate::system_tables::RANGES;
use crate::{KeyRange, RowOp, Slice, TableId, TxClock, WriteOp};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The maximum length of each bound of a range that is written, in bytes.
pub const BOUND_BYTES_MAX: usize = 8000;
/// The longer bounds of a hold are shortened to this length, which widens the range.
const HELD_BOUND_BYTES_MAX: usize = 4000;

/// What a transaction does with a range. A hold needs a condition timestamp: the transaction's, or
/// [`Expect::NotAfter`](crate::Expect::NotAfter). With one, a write also holds its range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RangeAction {
    /// Requires that a scan would return the same rows as at the condition timestamp.
    Hold,
    /// Requires that no row has been written since the condition timestamp, and ignores expiry.
    HoldWrites,
    /// Requires that an index query would return the same rows as at the condition timestamp.
    HoldIndex {
        /// The [hidden table](crate::index::Index::rows) of the index.
        index: TableId,
        /// The index entries that the query has read.
        entries: KeyRange,
    },
    /// Deletes all rows, except those that the same transaction writes.
    Delete,
    /// Removes all versions of the rows, even those that the same transaction writes, and fires no
    /// triggers. The slice must contain all rows in the key range. See [`crate::erasure`].
    Erase,
    /// Makes other writes to the range wait, so that a hold can succeed. Replaces an earlier pause
    /// for the same staging.
    Pause {
        /// The staging whose [`RangeAction::Apply`] ends the pause.
        staging: StagingId,
        /// When the pause ends by itself.
        until: TxClock,
    },
    /// Performs any number of [staged writes](StagedWrite), which must be inside the range. They
    /// cannot fail, so unique indexes are not checked. The range is unavailable until they are
    /// done.
    Apply {
        /// Identifies the writes.
        staging: StagingId,
        /// Whether the writes fire triggers.
        fires_triggers: bool,
    },
    /// Removes the pending operation with this timestamp and the same rows. Only cohorts use it.
    Finish(TxClock),
}

impl RangeAction {
    /// Whether the action is not a hold.
    pub fn writes(&self) -> bool {
        !matches!(self, RangeAction::Hold | RangeAction::HoldWrites | RangeAction::HoldIndex { .. })
    }

    /// Whether the action deletes all rows in its range.
    pub fn deletes(&self) -> bool {
        matches!(self, RangeAction::Delete | RangeAction::Erase)
    }

    /// Whether the action changes rows.
    pub fn changes_rows(&self) -> bool {
        self.deletes() || matches!(self, RangeAction::Apply { .. })
    }
}

/// An operation on the rows of a table that are in a key range and in a slice.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeOp {
    /// The table.
    pub table: TableId,
    /// The keys.
    pub keys: KeyRange,
    /// A cohort accepts the operation only if it owns this whole slice.
    pub slice: Slice,
    /// The action.
    pub action: RangeAction,
}

impl RangeOp {
    /// An operation on all rows in a key range. Within a partition, it involves one cohort.
    pub fn new(table: TableId, mut keys: KeyRange, mut action: RangeAction) -> RangeOp {
        let slice = Slice::of_range(table, &keys.start, keys.end.as_deref());
        if !action.writes() {
            widen(&mut keys);
        }
        if let RangeAction::HoldIndex { entries, .. } = &mut action {
            widen(entries);
        }
        RangeOp { table, keys, slice, action }
    }

    /// The operation's key in [`RANGES`], which hashes into its slice: the postcard encoding,
    /// followed by a placement suffix.
    pub fn key(&self) -> Bytes {
        // Writing to memory cannot fail.
        place(RANGES, postcard::to_vec(self).unwrap_or_default(), self.slice.slice())
    }

    /// The form in which a transaction carries the operation.
    pub fn row_op(&self) -> RowOp {
        RowOp::new(RANGES, self.key(), if self.action.writes() { WriteOp::Delete } else { WriteOp::Hold })
    }

    /// Decodes a row as a range operation. Returns `None` for an ordinary row.
    #[inline]
    pub fn of(table: TableId, key: &[u8]) -> Option<RangeOp> {
        if table == RANGES { RangeOp::decode(key) } else { None }
    }

    fn decode(key: &[u8]) -> Option<RangeOp> {
        postcard::take_from_bytes(key).ok().map(|(range, _placement)| range)
    }

    /// Whether the operation covers a row.
    pub fn contains(&self, table: TableId, key: &[u8]) -> bool {
        self.table == table && self.keys.contains(key) && self.slice.contains(table, key)
    }

    /// Whether the operation may cover any row of a table from `start` to before `end`.
    pub fn touches(&self, table: TableId, start: &[u8], end: Option<&[u8]>) -> bool {
        let first = start.max(&self.keys.start);
        self.table == table && self.keys.contains(first) && end.is_none_or(|end| first < end)
    }

    /// Whether the two operations may cover the same row.
    pub fn overlaps(&self, other: &RangeOp) -> bool {
        self.touches(other.table, &other.keys.start, other.keys.end.as_deref())
            && self.slice.both(other.slice).is_some()
    }
}

/// Shortens the bounds of a range so that an operation's key can contain them.
fn widen(range: &mut KeyRange) {
    range.start.truncate(HELD_BOUND_BYTES_MAX);
    if let Some(end) = range.end.as_ref().filter(|end| HELD_BOUND_BYTES_MAX < end.len()) {
        range.end = after_prefix(&end[..HELD_BOUND_BYTES_MAX]);
    }
}

impl RowOp {
    /// The range operation that this operation stands for, if any.
    #[inline]
    pub fn range(&self) -> Option<RangeOp> {
        RangeOp::of(self.table, &self.key)
    }

    /// The table of the operation's row or range.
    #[inline]
    pub fn target_table(&self) -> TableId {
        self.range().map_or(self.table, |range| range.table)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row_hash;

    fn keys(start: &[u8], end: &[u8]) -> KeyRange {
        KeyRange { start: Bytes::copy_from_slice(start), end: Some(Bytes::copy_from_slice(end)) }
    }

    #[test]
    fn an_operation_is_routed_to_its_partition_and_decodes_again() {
        let table = TableId::partitioned(b'/', 1).unwrap();
        let range = RangeOp::new(table, KeyRange::of_prefix(b"acme/"), RangeAction::Delete);
        let op = range.row_op();
        assert!(Slice::around(row_hash(table, b"acme/7")).has(row_hash(op.table, &op.key)));
        assert_eq!(op.range(), Some(range));
    }

    #[test]
    fn ranges_overlap_only_if_they_share_a_key() {
        let range = |start: &[u8], end: &[u8]| RangeOp::new(TableId(1), keys(start, end), RangeAction::Hold);
        let middle = range(b"c", b"e");
        assert!(middle.overlaps(&range(b"a", b"d")) && middle.overlaps(&range(b"d", b"z")));
        assert!(!middle.overlaps(&range(b"a", b"c")) && !middle.overlaps(&range(b"e", b"z")));
        assert!(!middle.overlaps(&range(b"d", b"d")) && !range(b"d", b"d").overlaps(&middle));
    }

    #[test]
    fn the_longest_bounds_fit_into_a_key() {
        let (start, end) = (vec![1; 16 << 10], vec![2; 16 << 10]);
        let action = RangeAction::HoldIndex { index: TableId(u64::MAX), entries: keys(&start, &end) };
        let hold = RangeOp::new(TableId(u64::MAX), keys(&start, &end), action);
        assert!(hold.keys.covers(&keys(&start, &end)));
        let longest = keys(&start[..BOUND_BYTES_MAX], &end[..BOUND_BYTES_MAX]);
        let pause = RangeAction::Pause { staging: StagingId(u128::MAX), until: TxClock::MAX };
        for range in [hold, RangeOp::new(TableId(u64::MAX), longest, pause)] {
            assert_eq!(range.row_op().check_size(), Ok(()));
        }
    }
}
