//! Table-wide events: truncate, drop, restore, purge, fence, and trigger or configuration changes.
//!
//! An event is an ordinary transaction that writes one *marker* to each cohort, so it has a single
//! commit timestamp. A marker locks the whole table in its cohort. Instead of keeping the marker as
//! a row, the store adds the event to the table's [`TableState`]. `docs/internals/transactions.md`
//! describes the design.

use crate::apps::{QueueId, Trigger};
use crate::erasure::ErasedHistory;
use crate::index::Index;
use crate::system_tables::MARKERS;
use crate::{ContentType, KeyRange, Slice, TableId, TxClock, Value};
use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

named! {
    /// The kind of table event. The variant order is part of the marker format.
    TableEvent {
        /// All rows are deleted. Their history stays readable.
        Emptied = "emptied",
        /// The table rejects reads and writes, but its rows are retained.
        Dropped = "dropped",
        /// A dropped table accepts requests again.
        Restored = "restored",
        /// All rows are deleted together with their history. The table ID can then be reused.
        Purged = "purged",
        /// The table rejects writes authorised by an earlier version of the cell's replication
        /// group configuration.
        Fenced = "fenced",
        /// A trigger on the table is added or removed.
        Triggered = "triggered",
        /// The table's configuration is replaced with the [`TableConfig`] stored in the marker's
        /// value.
        Configured = "configured",
        /// The versions that the [`ErasedHistory`] in the marker's value describes are erased.
        /// Requires cell version 0.10.
        Erased = "erased",
    }
}

/// The table settings that cohorts need.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableConfig {
    /// The indexes that writes maintain, in ascending order.
    pub indexes: Vec<Index>,
    /// Whether stores compress new values.
    pub compresses: bool,
}

impl TableConfig {
    /// Encodes the value for a [`TableEvent::Configured`] marker.
    pub fn value(&self) -> Value {
        crate::binary::to_value(self)
    }
}

/// A write that delivers a table event to the cohort that owns a slice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Marker {
    /// The affected table.
    pub table: TableId,
    /// The event.
    pub event: TableEvent,
    /// A cohort accepts the marker only if it owns this whole slice.
    pub slice: Slice,
    /// The event's argument. For [`TableEvent::Fenced`], this is the new
    /// [fence](TableState::fence). For [`TableEvent::Triggered`], it packs `| queue u32 | version
    /// u31 | on u1 |`. For other events, it is zero.
    pub fence: u64,
}

impl Marker {
    /// Creates a marker with `fence` set to zero.
    pub fn new(table: TableId, event: TableEvent, slice: Slice) -> Marker {
        Marker { table, event, slice, fence: 0 }
    }

    /// The marker that adds or removes a trigger.
    pub fn of_trigger(trigger: &Trigger, slice: Slice) -> Marker {
        let fence =
            u64::from(trigger.queue.0) << 32 | u64::from(trigger.since << 1 | u32::from(trigger.is_on));
        Marker { table: trigger.table, event: TableEvent::Triggered, slice, fence }
    }

    /// The marker's row key in [`MARKERS`]. The placement suffix is chosen so that the key hashes
    /// into the marker's slice.
    ///
    /// `| table u64 be | event u8 | slice u32 be | slices u32 be | fence u64 be | placement |`
    pub fn key(self) -> Bytes {
        let mut key = Vec::new();
        key.put_u64(self.table.0);
        key.put_u8(self.event as u8);
        key.put_u32(self.slice.slice());
        key.put_u32(self.slice.nslices());
        key.put_u64(self.fence);
        crate::anchor::place(MARKERS, key, self.slice.slice())
    }

    /// The value of a marker without a payload.
    pub fn value() -> Value {
        Value { content_type: ContentType::Json, bytes: Bytes::from_static(b"null") }
    }

    /// Decodes a row as a marker. Returns `None` for an ordinary row.
    #[inline]
    pub fn of(table: TableId, mut key: &[u8]) -> Option<Marker> {
        if table != MARKERS {
            return None;
        }
        let table = TableId(key.try_get_u64().ok()?);
        let event = *TableEvent::ALL.get(usize::from(key.try_get_u8().ok()?))?;
        let slice = Slice::try_from((key.try_get_u32().ok()?, key.try_get_u32().ok()?)).ok()?;
        Some(Marker { table, event, slice, fence: key.try_get_u64().ok()? })
    }
}

/// A table's state, which consists of the table events that are still relevant. Recording events is
/// idempotent and order-independent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TableState {
    /// The timestamp of the latest event of each kind, or zero if there has been none.
    dropped: TxClock,
    restored: TxClock,
    purged: TxClock,
    /// The timestamps at which the table was emptied or purged, in ascending order.
    emptied: Vec<TxClock>,
    fence: u64,
    /// The latest trigger state (version and enabled bit) for each queue: the highest value seen in
    /// the low 32 bits of a trigger marker's `fence`.
    triggers: BTreeMap<u32, u32>,
    /// The latest configuration, and its timestamp.
    config: (TxClock, TableConfig),
    /// The erased versions, and the timestamp of the latest erasure.
    erased: (TxClock, Arc<ErasedHistory>),
}

impl TableState {
    /// Records the event for a marker committed at `time`.
    pub fn mark(&mut self, marker: &Marker, time: TxClock) {
        self.record(marker.event, marker.fence, time);
    }

    /// Applies the value of a [`TableEvent::Configured`] marker. Returns the remaining bytes, or
    /// `None` if the value is malformed.
    pub fn configure<'a>(&mut self, value: &'a [u8], time: TxClock) -> Option<&'a [u8]> {
        let (config, rest) = postcard::take_from_bytes(value).ok()?;
        if self.config.0 < time {
            self.config = (time, config);
        }
        Some(rest)
    }

    /// Applies the value of a [`TableEvent::Erased`] marker. Returns the remaining bytes, or `None`
    /// if the value is malformed.
    pub fn merge_erased<'a>(&mut self, value: &'a [u8], time: TxClock) -> Option<&'a [u8]> {
        let (erased, rest) = postcard::take_from_bytes(value).ok()?;
        Arc::make_mut(&mut self.erased.1).merge(&erased, time);
        self.erased.0 = self.erased.0.max(time);
        Some(rest)
    }

    /// Erases all versions of a key range up to this timestamp.
    pub fn erase(&mut self, keys: &KeyRange, time: TxClock) {
        Arc::make_mut(&mut self.erased.1).add(keys, time);
        self.erased.0 = self.erased.0.max(time);
    }

    /// The erased versions.
    #[inline]
    pub fn erased(&self) -> &ErasedHistory {
        &self.erased.1
    }

    /// When versions were last erased; zero if never.
    pub fn last_erased(&self) -> TxClock {
        self.erased.0
    }

    /// Discards the ranges that were erased up to this timestamp, whose versions must be gone.
    /// Returns whether there were any.
    pub fn forget_erased(&mut self, until: TxClock) -> bool {
        self.erased.1.without_ranges_until(until).map(|rest| self.erased.1 = Arc::new(rest)).is_some()
    }

    /// The configuration in effect.
    pub fn config(&self) -> &TableConfig {
        &self.config.1
    }

    /// When the table was last configured; zero if never.
    pub fn configured(&self) -> TxClock {
        self.config.0
    }

    /// The value for one of this state's [markers](TableState::markers).
    pub fn value_of(&self, marker: &Marker) -> Value {
        match marker.event {
            TableEvent::Configured => self.config().value(),
            TableEvent::Erased => self.erased().value(),
            _ => Marker::value(),
        }
    }

    /// The markers that reproduce this state, with their timestamps.
    pub fn markers(&self, table: TableId) -> impl Iterator<Item = (Marker, TxClock)> {
        let marker = move |event| Marker::new(table, event, Slice::ALL);
        let fenced = (Marker { fence: self.fence, ..marker(TableEvent::Fenced) }, TxClock::ZERO);
        let triggers = self.triggers.iter().map(move |(queue, state)| {
            let fence = u64::from(*queue) << 32 | u64::from(*state);
            (Marker { fence, ..marker(TableEvent::Triggered) }, TxClock::ZERO)
        });
        self.events()
            .map(move |(event, time)| (marker(event), time))
            .chain((0 < self.fence).then_some(fenced))
            .chain(triggers)
    }

    /// The queues that receive an event for each write to the table.
    pub fn triggers(&self) -> impl Iterator<Item = QueueId> {
        self.triggers.iter().filter(|(_, state)| *state & 1 == 1).map(|(queue, _)| QueueId(*queue))
    }

    /// The minimum [`RowOp::fence`](crate::RowOp::fence) that a write must carry. Zero unless the
    /// table has been in a replication group.
    pub fn fence(&self) -> u64 {
        self.fence
    }

    fn record(&mut self, event: TableEvent, fence: u64, time: TxClock) {
        match event {
            TableEvent::Fenced => self.fence = self.fence.max(fence),
            TableEvent::Triggered => {
                let state = self.triggers.entry((fence >> 32) as u32).or_default();
                *state = (fence as u32).max(*state);
            }
            TableEvent::Configured | TableEvent::Erased => {}
            TableEvent::Dropped => self.dropped = self.dropped.max(time),
            TableEvent::Restored => self.restored = self.restored.max(time),
            TableEvent::Purged => {
                self.purged = self.purged.max(time);
                self.record(TableEvent::Emptied, 0, time);
            }
            TableEvent::Emptied => {
                if let Err(position) = self.emptied.binary_search(&time) {
                    self.emptied.insert(position, time);
                }
            }
        }
    }

    fn events(&self) -> impl Iterator<Item = (TableEvent, TxClock)> {
        use TableEvent::*;
        let latest = [(Dropped, self.dropped), (Restored, self.restored), (Purged, self.purged)];
        let emptied = self.emptied.iter().map(|time| (Emptied, *time));
        latest
            .into_iter()
            .chain(emptied)
            .chain([(Configured, self.configured()), (Erased, self.last_erased())])
            .filter(|(_, time)| *time != TxClock::ZERO)
    }

    /// When the table was dropped; `None` if it was never dropped, or has since been restored or
    /// purged.
    pub fn dropped(&self) -> Option<TxClock> {
        (self.restored.max(self.purged) < self.dropped).then_some(self.dropped)
    }

    /// When the table was last purged; zero if never. No earlier timestamp is readable.
    pub fn purged(&self) -> TxClock {
        self.purged
    }

    /// The first timestamp after `time` at which the table was emptied.
    pub fn emptied_after(&self, time: TxClock) -> Option<TxClock> {
        self.emptied.get(self.emptied.partition_point(|it| *it <= time)).copied()
    }

    /// The last timestamp up to `time` at which the table was emptied; zero if there is none.
    pub fn emptied_by(&self, time: TxClock) -> TxClock {
        self.emptied[..self.emptied.partition_point(|it| *it <= time)].last().copied().unwrap_or_default()
    }

    /// Discards events that cannot affect reads at or after `horizon`. Returns whether any were
    /// discarded.
    pub fn forget_before(&mut self, horizon: TxClock) -> bool {
        let passed = self.emptied.partition_point(|it| *it <= horizon);
        self.emptied.drain(..passed.saturating_sub(1));
        1 < passed
    }

    /// Encodes the state as `| { event u8 | time or fence u64 le | value, if it has one } … |`.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        for (marker, time) in self.markers(MARKERS) {
            out.put_u8(marker.event as u8);
            out.put_u64_le(time.0.max(marker.fence));
            if matches!(marker.event, TableEvent::Configured | TableEvent::Erased) {
                out.put(self.value_of(&marker).bytes);
            }
        }
        out.into()
    }

    /// Decodes a state; `None` if it is malformed.
    pub fn decode(mut encoded: &[u8]) -> Option<TableState> {
        let mut state = TableState::default();
        while let Ok(event) = encoded.try_get_u8() {
            let number = encoded.try_get_u64_le().ok()?;
            match *TableEvent::ALL.get(usize::from(event))? {
                TableEvent::Configured => encoded = state.configure(encoded, TxClock(number))?,
                TableEvent::Erased => encoded = state.merge_erased(encoded, TxClock(number))?,
                event => state.record(event, number, TxClock(number)),
            }
        }
        Some(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_marker_falls_into_its_slice() {
        for number in 0..256 {
            let slice = Slice::new(number, 256).unwrap();
            let marker = Marker { table: TableId(7), event: TableEvent::Fenced, slice, fence: 3 };
            assert!(slice.contains(MARKERS, &marker.key()));
            assert_eq!(Marker::of(MARKERS, &marker.key()), Some(marker));
            assert_eq!(Marker::of(TableId(7), &marker.key()), None);
        }
    }

    proptest! {
            #[test]
            fn the_order_of_events_does_not_matter(events in prop::collection::vec((0..7usize, 1..30u64), 0..12)) {
                let (mut one, mut other) = (TableState::default(), TableState::default());
                let mark = |state: &mut TableState, (event, time): &(usize, u64)| {
                    let event = TableEvent::ALL[*event];
                    let fence = match event {
    TableEvent::Fenced => *time,
    TableEvent::Triggered => (*time % 3) << 32 | *time,
    _ => 0 };
                    state.mark(&Marker { table: TableId(1), event, slice: Slice::ALL, fence }, TxClock(*time));
                    if event == TableEvent::Configured {
                        let indexes = vec![Index::new(TableId(1), format!("/{time}"), false)];
                        state.configure(&TableConfig { indexes, compresses: true }.value().bytes, TxClock(*time));
                    }
                };
                events.iter().for_each(|event| mark(&mut one, event));
                events.iter().rev().chain(&events).for_each(|event| mark(&mut other, event));
                prop_assert_eq!(&one, &other);
                prop_assert_eq!(TableState::decode(&one.encode()), Some(other));
            }
        }
}
