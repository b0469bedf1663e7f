//! The row format for queued events, limited to the parts that cohorts use.

use super::{Provenance, QueueId};
use crate::anchor::place;
use crate::binary;
use crate::system_tables::{APP_CHANGED_VALUES, APP_EVENTS};
use crate::{ContentType, RowOp, TableId, TxClock, Value, WriteOp, row_hash};
use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};

/// The hash of the calls and events that refer to a row. It selects the row's cohort. The rows of a
/// partition differ in its upper half, which selects no cohort, so that they have separate lanes.
pub fn lane_hash(table: TableId, key: &[u8]) -> u32 {
    let hash = row_hash(table, key);
    if table.separator().is_some() { row_hash(TableId(0), key) & !0xffff | hash & 0xffff } else { hash }
}

/// Identifies an event. Keys sort in the order in which a queue delivers its events.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EventKey {
    /// The queue.
    pub queue: QueueId,
    /// The event does not run before this time.
    pub due: TxClock,
    /// Distinguishes events with the same due time.
    pub id: u64,
    /// The event's [`row_hash`], which is the [`lane_hash`] of the associated row.
    pub hash: u32,
    /// The wall-clock time from which `due` was computed, or zero if `due` was given as an absolute
    /// time. If the clock is set back, this field identifies the events that were written before
    /// the adjustment.
    #[serde(skip)]
    pub since: TxClock,
}

impl EventKey {
    /// The smallest possible key in a queue.
    pub fn first_of(queue: QueueId) -> EventKey {
        EventKey { queue, ..EventKey::default() }
    }

    /// Returns the placeholder key for adding an event with no delay to this event's lane (the
    /// events with the same queue and hash). The cohort fills in the transaction's timestamp as the
    /// due time, so events in a lane are in commit order regardless of the wall clocks.
    pub fn placeholder(&self) -> EventKey {
        EventKey { queue: self.queue, hash: self.hash, ..EventKey::default() }
    }

    /// If `op` adds an event under a [placeholder](EventKey::placeholder) key, returns that key and
    /// the event value.
    pub fn placeholder_of(op: &RowOp) -> Option<(EventKey, &Value)> {
        let (APP_EVENTS, WriteOp::Update(value)) = (op.table, &op.op) else { return None };
        EventKey::of_row(APP_EVENTS, &op.key).filter(|key| key.due == TxClock::ZERO).map(|key| (key, value))
    }

    /// The row key prefix at which a scan must start to find this event and all later events.
    pub fn prefix(&self) -> Vec<u8> {
        let mut key = Vec::with_capacity(24);
        key.put_u32(self.queue.0);
        key.put_u64(self.due.0);
        key.put_u64(self.id);
        key
    }

    /// Encodes the row key:
    ///
    /// `| queue u32 be | due u64 be | id u64 be | since u64 be, unless it is zero | placement |`
    pub fn in_table(&self, table: TableId) -> Bytes {
        let mut key = self.prefix();
        if self.since != TxClock::ZERO {
            key.put_u64(self.since.0);
        }
        place(table, key, self.hash)
    }

    /// The key in [`APP_CHANGED_VALUES`] of a [large](ChangedValue::Large) value, given the first
    /// key of its event. All triggers that one write fires share the row.
    pub fn of_changed_value(&self) -> Bytes {
        EventKey { queue: QueueId(0), since: TxClock::ZERO, ..*self }.in_table(APP_CHANGED_VALUES)
    }

    /// The inverse of [`EventKey::in_table`].
    pub fn of_row(table: TableId, key: &[u8]) -> Option<EventKey> {
        let mut rest = key;
        let (queue, due) = (QueueId(rest.try_get_u32().ok()?), TxClock(rest.try_get_u64().ok()?));
        // If `since` was omitted, only the four-byte placement suffix remains, so reading a `u64`
        // fails and `since` defaults to zero.
        let (id, since) = (rest.try_get_u64().ok()?, TxClock(rest.try_get_u64().unwrap_or(0)));
        Some(EventKey { queue, due, id, hash: row_hash(table, key), since })
    }
}

/// A write that fired a trigger. Unless it is [backdated](RowChange::backdated_event_value), the
/// write has the same timestamp as the first version of the event row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowChange {
    /// The row's table.
    pub table: TableId,
    /// The row's key.
    pub key: Bytes,
    /// The state of the row after the write.
    pub value: ChangedValue,
}

/// The state of a row after a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangedValue {
    /// The row was deleted.
    Deleted,
    /// The row was deleted because it had expired.
    Expired,
    /// The row has this value.
    Copied(Value),
    /// The value is too large for the event, and has [its own row](EventKey::of_changed_value).
    /// Cell version 0.9 wrote no such row, and left the value in the table's history.
    Large,
}

impl RowChange {
    /// The maximum size of a value that is copied into an event, in bytes.
    pub const COPIED_BYTES_MAX: usize = 16 << 10;
    /// The first byte of a trigger event, which a cohort writes. All other events start with a
    /// different byte.
    const TAG: u8 = 0;
    /// Replaces [`RowChange::TAG`] if the change is followed by the provenance of its write.
    const TAG_WITH_CAUSE: u8 = 1;
    /// Replaces [`RowChange::TAG`] if the change is preceded by the timestamp of its write.
    const TAG_WITH_TIME: u8 = 6;

    /// The key of the event. `position` is the index of the write within its transaction. `time` is
    /// later than that of all previous events of the row.
    pub fn event_key(&self, queue: QueueId, time: TxClock, position: usize) -> EventKey {
        let hash = lane_hash(self.table, &self.key);
        EventKey { queue, due: time, id: position as u64, hash, since: TxClock::ZERO }
    }

    /// The value of the event in [`APP_EVENTS`]. A `cause` requires cell version 0.10.
    pub fn event_value(&self, cause: Option<Provenance>) -> Value {
        let bytes = match cause {
            None => binary::encode_tagged(RowChange::TAG, self),
            Some(cause) => binary::encode_tagged(RowChange::TAG_WITH_CAUSE, &(self, cause)),
        };
        Value { content_type: ContentType::binary(), bytes: bytes.into() }
    }

    /// The value of an event that is written after the range operation that committed at `time`.
    pub fn backdated_event_value(&self, time: TxClock) -> Value {
        let bytes = binary::encode_tagged(RowChange::TAG_WITH_TIME, &(time, self));
        Value { content_type: ContentType::binary(), bytes: bytes.into() }
    }

    /// The timestamp in a [`RowChange::backdated_event_value`]. `None` for any other event.
    pub fn backdated_time(value: &[u8]) -> Option<TxClock> {
        let (time, _change) =
            postcard::take_from_bytes(value.strip_prefix(&[RowChange::TAG_WITH_TIME])?).ok()?;
        Some(time)
    }

    /// The inverse of [`RowChange::event_value`]. Returns `None` for any other event.
    pub fn of_event_value(value: &[u8]) -> Option<(RowChange, Option<Provenance>)> {
        match value.split_first()? {
            (&RowChange::TAG, rest) => Some((postcard::from_bytes(rest).ok()?, None)),
            (&RowChange::TAG_WITH_CAUSE, rest) => {
                postcard::from_bytes(rest).ok().map(|(change, cause)| (change, Some(cause)))
            }
            (&RowChange::TAG_WITH_TIME, rest) => {
                postcard::from_bytes::<(TxClock, _)>(rest).ok().map(|(_, change)| (change, None))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_event_of_a_write_lies_with_its_row() {
        let change = RowChange { table: TableId(7), key: "apples".into(), value: ChangedValue::Expired };
        let key = change.event_key(QueueId(3), TxClock(99), 2).in_table(APP_EVENTS);
        let hash = row_hash(TableId(7), b"apples");
        let expected = EventKey { queue: QueueId(3), due: TxClock(99), id: 2, hash, since: TxClock::ZERO };
        assert_eq!(EventKey::of_row(APP_EVENTS, &key), Some(expected));
        assert_eq!(row_hash(APP_CHANGED_VALUES, &expected.of_changed_value()), hash);
        let cause = Provenance { id: 1, seed: 2, began: TxClock(3), is_in_every_cell: true, ancestry: None };
        for cause in [None, Some(cause)] {
            let value = change.event_value(cause);
            assert_eq!(RowChange::of_event_value(&value.bytes), Some((change.clone(), cause)));
        }
        let delayed = EventKey { since: TxClock(90), ..expected };
        assert_eq!(EventKey::of_row(APP_EVENTS, &delayed.in_table(APP_EVENTS)), Some(delayed));
    }

    #[test]
    fn the_rows_of_a_partition_have_their_own_lanes_in_its_cohort() {
        let table = TableId::partitioned(b'/', 1).unwrap();
        let [one, other] = [b"acme/1", b"acme/2"].map(|key| lane_hash(table, key));
        assert_ne!(one, other);
        assert_eq!([one as u16, other as u16], [row_hash(table, b"acme/") as u16; 2]);
    }
}
