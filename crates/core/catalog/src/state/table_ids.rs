//! Table ID allocation: the set of all IDs that the schema has ever used. A new table must not
//! reuse a dropped table's ID, because it would inherit that table's rows.

use serde::{Deserialize, Serialize};
use skein_model::TableId;
use skein_model::system_tables::{FIRST_PARTITIONED, FIRST_PARTITIONED_CHUNKS};
use std::collections::BTreeMap;
use std::ops::Range;

/// The lowest ID assigned automatically to a new table. Lower IDs are left for users who choose
/// their own IDs without a schema.
const FIRST: u64 = 0x1000;
/// IDs at or above this value are reserved for the server.
const RESERVED: u64 = 0xFFFF_FFFF_0000_0000;
/// The maximum number of ranges. Above this limit, the two closest ranges are merged, and the IDs
/// between them are treated as used.
const RANGES_MAX: usize = 1000;

/// A grow-only set of IDs, stored as non-adjacent ranges keyed by their first ID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableIds(BTreeMap<u64, u64>);

impl TableIds {
    /// Adds an ID.
    pub fn add(&mut self, TableId(id): TableId) {
        let (mut first, mut last) = (id, id);
        if let Some((&from, &to)) = self.0.range(..=id).next_back()
            && id <= to.saturating_add(1)
        {
            (first, last) = (from, to.max(id));
        }
        if let Some(next) = last.checked_add(1)
            && let Some(to) = self.0.remove(&next)
        {
            last = to;
        }
        self.0.insert(first, last);
        if RANGES_MAX < self.0.len() {
            self.close_a_gap();
        }
    }

    /// Marks all assignable IDs up to the highest ID of the same kind in `other` as used.
    pub(crate) fn skip_past(&mut self, other: &TableIds) {
        self.skip_within(other, FIRST..RESERVED);
        self.skip_within(other, FIRST_PARTITIONED.0..FIRST_PARTITIONED_CHUNKS.0);
    }

    fn skip_within(&mut self, other: &TableIds, ids: Range<u64>) {
        let Some((_, last)) = other.0.range(ids.clone()).next_back() else { return };
        // Merge any overlapping or adjacent ranges into the new range.
        let (mut first, mut last) = (ids.start, *last);
        for (from, to) in std::mem::take(&mut self.0) {
            if to.saturating_add(1) < first || last.saturating_add(1) < from {
                self.0.insert(from, to);
            } else {
                (first, last) = (first.min(from), last.max(to));
            }
        }
        self.0.insert(first, last);
    }

    fn close_a_gap(&mut self) {
        let gaps = self.0.iter().zip(self.0.iter().skip(1)).map(|((from, to), (next, end))| {
            // Use saturating subtraction. The ranges are normally disjoint and sorted, but an
            // invalid set from a peer must not cause a panic.
            (next.saturating_sub(*to), *from, *next, *end)
        });
        if let Some((_, from, next, end)) = gaps.min() {
            self.0.remove(&next);
            self.0.insert(from, end);
        }
    }

    /// Whether the ID counts as used.
    pub fn has(&self, TableId(id): TableId) -> bool {
        self.0.range(..=id).next_back().is_some_and(|(_, last)| id <= *last)
    }

    /// The lowest ID at or above `from` that is available for a new table, if any.
    pub fn unused_from(&self, TableId(from): TableId) -> Option<TableId> {
        let from = from.max(FIRST);
        let id = match self.0.range(..=from).next_back() {
            Some((_, &to)) if from <= to => to.checked_add(1)?,
            _ => from,
        };
        (id < RESERVED).then_some(TableId(id))
    }

    /// Like [`TableIds::unused_from`], for a partitioned table with this separator.
    pub fn unused_partitioned_from(&self, separator: u8, from: TableId) -> Option<TableId> {
        let ids = (0..).map_while(|number| TableId::partitioned(separator, number));
        ids.skip_while(|id| *id < from).find(|id| !self.has(*id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    fn ids(of: impl IntoIterator<Item = u64>) -> TableIds {
        let mut ids = TableIds::default();
        of.into_iter().for_each(|id| ids.add(TableId(id)));
        ids
    }

    #[test]
    fn ids_are_drawn_in_order_and_pass_over_those_that_were_used() {
        let next = |ids: &TableIds, from| ids.unused_from(TableId(from)).map(|id| id.0);
        assert_eq!(next(&ids([]), 0), Some(0x1000));
        assert_eq!(next(&ids([1, 0x1000, 0x1002, 0x1001]), 0), Some(0x1003));
        assert_eq!(next(&ids([0x1000, 0x1002]), 0x1001), Some(0x1001));
        assert_eq!(next(&ids([0x1000, u64::MAX]), 0), Some(0x1001), "an ID at the end blocks nothing");
        assert_eq!(next(&ids([]), RESERVED), None);
    }

    #[test]
    fn the_id_of_a_partitioned_table_is_not_reused_even_after_a_recovery() {
        let id = |number| TableId::partitioned(b'/', number).unwrap();
        let mut used = ids([0x1000, id(0).0]);
        assert_eq!(used.unused_partitioned_from(b'/', TableId(0)), Some(id(1)));
        used.skip_past(&ids([id(4).0]));
        assert_eq!(used.unused_partitioned_from(b'/', TableId(0)), Some(id(5)));
        assert_eq!(used.unused_from(TableId(0)), Some(TableId(0x1001)));
    }

    #[test]
    fn scattered_ids_take_bounded_room_and_are_never_forgotten() {
        let scattered = || (0..5000).map(|n| 0x1000 + n * n);
        let ids = ids(scattered());
        assert_eq!(ids.0.len(), RANGES_MAX);
        for id in scattered() {
            assert_ne!(ids.unused_from(TableId(id)), Some(TableId(id)));
        }
    }

    proptest! {
        #[test]
        fn the_next_id_is_the_lowest_that_was_never_added(used in prop::collection::vec(0x0FF0u64..0x1040, 0..60), from in 0x0FF0u64..0x1040) {
            let set: BTreeSet<u64> = used.iter().copied().collect();
            let expected = (from.max(FIRST)..).find(|id| !set.contains(id)).map(TableId);
            prop_assert_eq!(ids(used).unused_from(TableId(from)), expected);
        }
    }
}
