//! Sweeps: deletions that take several commits, but only one revision.
//!
//! Each step but the last stores the sweep in the head, as an intent record. Readers that find it
//! read the keys as they were before the first step, and a new writer continues it. The last step
//! creates the revision. Its log row has the sweep instead of a list of events.

use super::draft::{Previous, head_op, log_op};
use super::messages::KeyValue;
use super::range::Keys;
use super::rows::{Head, KEY_BYTES_MAX, Layout, LogRecord};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skein_model::access::UserNumber;
use skein_model::{RowOp, TxClock, WriteOp};

/// The keys that a sweep deletes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SweptKeys {
    Lease(i64),
    /// A range of several keys, as in [`Keys`].
    Range {
        key: Bytes,
        end: Bytes,
    },
}

impl SweptKeys {
    pub(crate) fn range(keys: Keys<'_>) -> SweptKeys {
        // Further bytes do not change how a bound compares with stored keys.
        let bound = |key: &[u8]| Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_MAX + 1)]);
        SweptKeys::Range { key: bound(keys.key), end: bound(keys.end) }
    }

    pub(crate) fn contains(&self, kv: &KeyValue) -> bool {
        match self {
            SweptKeys::Lease(id) => kv.lease == *id,
            SweptKeys::Range { key, end } => Keys::new(key, end).contains(&kv.key),
        }
    }

    /// The part of a range that may contain swept keys.
    pub(crate) fn within<'a>(&'a self, keys: Keys<'a>) -> Keys<'a> {
        match self {
            SweptKeys::Range { key, end } if !keys.is_single() => {
                let own = Keys::new(key, end);
                let ends_first = keys.is_unbounded() || !own.is_unbounded() && own.end < keys.end;
                Keys::new(own.key.max(keys.key), if ends_first { own.end } else { keys.end })
            }
            _ => keys,
        }
    }
}

/// A sweep that has begun.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sweep {
    pub(crate) keys: SweptKeys,
    pub(crate) author: Option<UserNumber>,
    /// A timestamp at which the keys are at the preceding revision.
    pub(crate) before: TxClock,
}

impl Sweep {
    /// The operations of a step, provided that the head still has this version. The last step
    /// writes the head with the sweep's revision.
    pub(crate) fn ops(&self, layout: Layout, (head, version): (&Head, TxClock), step: &Step) -> Vec<RowOp> {
        let delete = |table, key| RowOp::new(table, key, WriteOp::Delete);
        let mut ops = vec![head_op(layout, head, step.has_more.then_some(self), Some(version))];
        for (key, previous) in &step.keys {
            ops.push(delete(layout.keys, layout.key_row(key)));
            if previous.lease != 0 {
                ops.push(delete(layout.log, layout.attachment_row(previous.lease, key)));
            }
        }
        if !step.has_more {
            ops.push(log_op(layout, &LogRecord::without_events(head.revision), Some(self)));
            if let SweptKeys::Lease(id) = self.keys {
                ops.push(delete(layout.log, layout.lease_row(id)));
            }
        }
        ops
    }
}

/// The keys that one commit deletes.
#[derive(Default)]
pub(crate) struct Step {
    pub(crate) keys: Vec<(Bytes, Previous)>,
    /// Whether further keys did not fit.
    pub(crate) has_more: bool,
}

/// The room that is left in a [`Step`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct StepRoom {
    pub(crate) keys: usize,
    key_bytes: usize,
    /// A deletion moves the old value into the history.
    value_bytes: usize,
}

impl StepRoom {
    /// The usual number of keys in a step. With their leases, they fit one request.
    pub(crate) const KEYS: usize = 5000;

    pub(crate) fn new(keys: usize) -> StepRoom {
        assert_ne!(keys, 0, "every step makes progress");
        StepRoom { keys, key_bytes: 2 << 20, value_bytes: 32 << 20 }
    }

    /// Takes the room for a key, or returns `false`. Any key fits an empty step.
    pub(crate) fn take(&mut self, kv: &KeyValue) -> bool {
        let fits = self.keys != 0 && kv.key.len() <= self.key_bytes && kv.value.len() <= self.value_bytes;
        if fits {
            self.keys -= 1;
            self.key_bytes -= kv.key.len();
            self.value_bytes -= kv.value.len();
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn key(len_min: usize) -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(0..3u8, len_min..3)
    }

    proptest! {
        #[test]
        fn narrowing_a_range_loses_no_swept_key_and_adds_no_other(
            swept in (key(1), key(1)),
            watched in (key(1), key(0)),
            key in key(1),
        ) {
            let (swept, watched) = (SweptKeys::range(Keys::new(&swept.0, &swept.1)), Keys::new(&watched.0, &watched.1));
            let is_swept = swept.contains(&KeyValue { key: key.clone().into(), ..KeyValue::default() });
            prop_assert_eq!(is_swept && swept.within(watched).contains(&key), is_swept && watched.contains(&key));
        }
    }
}
