//! The erased history of one table, as an interval map from row keys to timestamps.

use crate::index::row_key_of;
use crate::system_tables::MARKERS;
use crate::{KeyRange, Marker, RowOp, Slice, TableEvent, TableId, TxClock, Value, WriteOp};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Bound;

/// The versions of a table that have been erased. Merging is idempotent and commutative.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasedHistory {
    /// A step function: from each key up to the next, the versions up to the timestamp are erased.
    /// An index uses the keys of its table's rows.
    steps: BTreeMap<Bytes, TxClock>,
    /// The table's horizon is at least this timestamp, regardless of its retention.
    pub horizon: TxClock,
    /// For the table [`ERASURES`](crate::system_tables::ERASURES): everything that was erased up to
    /// this timestamp has left the disks of all peers.
    pub scrubbed: TxClock,
}

impl ErasedHistory {
    /// Erases all versions in these ranges, up to the timestamp of the marker that delivers them.
    pub fn of_ranges(ranges: impl IntoIterator<Item = KeyRange>) -> ErasedHistory {
        let mut erased = ErasedHistory::default();
        ranges.into_iter().for_each(|keys| erased.add(&keys, TxClock::MAX));
        erased
    }

    /// Erases the versions of all rows that were no longer current at this timestamp, or at that of
    /// the marker if it is earlier.
    pub fn before(horizon: TxClock) -> ErasedHistory {
        ErasedHistory { horizon, ..ErasedHistory::default() }
    }

    /// Reports that all erasures up to this timestamp have left the disks.
    pub fn scrubbed_until(scrubbed: TxClock) -> ErasedHistory {
        ErasedHistory { scrubbed, ..ErasedHistory::default() }
    }

    /// The operation that merges this into a table's state, in the cohort that owns a slice. It
    /// writes no tombstones, so it suits hidden tables, which nobody watches.
    pub fn marker(&self, table: TableId, slice: Slice) -> RowOp {
        RowOp::new(
            MARKERS,
            Marker::new(table, TableEvent::Erased, slice).key(),
            WriteOp::Update(self.value()),
        )
    }

    pub(crate) fn value(&self) -> Value {
        crate::binary::to_value(self)
    }

    /// The timestamp up to which the versions of a row or an index entry are erased, or zero.
    #[inline]
    pub fn until(&self, table: TableId, key: &[u8]) -> TxClock {
        match self.has_ranges() {
            false => TxClock::ZERO,
            true if table.is_index() => row_key_of(key).map_or(TxClock::ZERO, |key| self.at(key)),
            true => self.at(key),
        }
    }

    /// Whether any key range is erased.
    #[inline]
    pub fn has_ranges(&self) -> bool {
        !self.steps.is_empty()
    }

    fn at(&self, key: &[u8]) -> TxClock {
        let mut before = self.steps.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        before.next_back().map_or(TxClock::ZERO, |(_, time)| *time)
    }

    /// The timestamp of the latest erasure of any of these keys, or zero.
    pub fn latest_in(&self, keys: &KeyRange) -> TxClock {
        let within = self.steps.range::<Bytes, _>(&keys.start..).take_while(|(key, _)| keys.contains(key));
        within.map(|(_, time)| *time).fold(self.at(&keys.start), TxClock::max)
    }

    /// Erases the versions of a key range up to a timestamp.
    pub fn add(&mut self, keys: &KeyRange, time: TxClock) {
        if time == TxClock::ZERO || !keys.contains(&keys.start) {
            return;
        }
        for bound in keys.end.iter().chain([&keys.start]) {
            self.steps.insert(bound.clone(), self.at(bound));
        }
        let within =
            self.steps.range_mut::<Bytes, _>(&keys.start..).take_while(|(key, _)| keys.contains(key));
        within.for_each(|(_, until)| *until = time.max(*until));
    }

    /// Adds what a marker with the timestamp `time` has delivered.
    pub(crate) fn merge(&mut self, other: &ErasedHistory, time: TxClock) {
        let ends = other.steps.keys().skip(1).cloned().map(Some).chain([None]);
        for ((start, until), end) in other.steps.iter().zip(ends) {
            self.add(&KeyRange { start: start.clone(), end }, time.min(*until));
        }
        self.horizon = self.horizon.max(other.horizon.min(time));
        self.scrubbed = self.scrubbed.max(other.scrubbed);
    }

    /// The same without the ranges that were erased up to `time`, or `None` if there are none.
    pub(crate) fn without_ranges_until(&self, time: TxClock) -> Option<ErasedHistory> {
        self.steps.values().find(|until| **until != TxClock::ZERO && **until <= time)?;
        let (mut steps, mut last) = (BTreeMap::new(), TxClock::ZERO);
        for (key, until) in &self.steps {
            let until = if *until <= time { TxClock::ZERO } else { *until };
            if std::mem::replace(&mut last, until) != until {
                steps.insert(key.clone(), until);
            }
        }
        Some(ErasedHistory { steps, ..*self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_key_is_erased_until_the_latest_erasure_that_covers_it(
            erasures in prop::collection::vec((0..8u8, prop::option::of(0..8u8), 1..9u64), 0..6), forgotten in 0..9u64,
        ) {
            let range = |start: u8, end: Option<u8>| KeyRange { start: vec![start].into(), end: end.map(|end| vec![end].into()) };
            let (mut added, mut merged) = (ErasedHistory::default(), ErasedHistory::default());
            for (start, end, time) in &erasures {
                added.add(&range(*start, *end), TxClock(*time));
            }
            for (start, end, time) in erasures.iter().rev() {
                merged.merge(&ErasedHistory::of_ranges([range(*start, *end)]), TxClock(*time));
            }
            let rest = added.without_ranges_until(TxClock(forgotten)).unwrap_or(added.clone());
            for key in 0..9u8 {
                let covering = erasures.iter().filter(|(start, end, _)| range(*start, *end).contains(&[key]));
                let expected = covering.map(|(.., time)| *time).max().unwrap_or(0);
                prop_assert_eq!([added.at(&[key]).0, merged.at(&[key]).0], [expected; 2]);
                prop_assert_eq!(added.latest_in(&KeyRange::of_key(&[key])).0, expected);
                prop_assert_eq!(rest.at(&[key]).0, if forgotten < expected { expected } else { 0 });
            }
        }
    }
}
