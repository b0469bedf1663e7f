//! Stores the [range operations](skein_model::ranges) that a cohort has yet to finish, and finds
//! their remaining rows.

use super::heads::{Head, heads};
use super::{Rows, RowsError, meta};
use crate::engine::{Keyspace, WriteBatch};
use bytes::Bytes;
use skein_model::ranges::{PendingRange, PendingRanges};
use skein_model::{
    KeyRange, Marker, Order, RangeAction, Slice, TableEvent, TableId, TxClock, Value, write_locked,
};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

/// The limits of one call to [`Rows::live_heads`].
const ROWS_MAX: usize = 1000;
const BYTES_MAX: usize = 1 << 20;
const EXAMINED_MAX: usize = 64 << 10;

/// The result of [`Rows::live_heads`].
#[derive(Debug, Default)]
pub struct LiveHeads {
    /// The keys of the rows, in ascending order.
    pub keys: Vec<Bytes>,
    /// The key at which to continue, or `None` at the end.
    pub next: Option<Bytes>,
}

impl Rows {
    /// The range operations that have not been finished.
    #[inline]
    pub fn pending_ranges(&self) -> PendingRanges {
        match self.inner.has_ranges.load(Ordering::Acquire) {
            true => self.meta_read().ranges.clone(),
            false => PendingRanges::default(),
        }
    }

    /// Adds newly committed range operations to a batch, and drops those of purged tables. Returns
    /// the new state, if it has changed.
    pub(super) fn put_pending_ranges(
        &self,
        committed: Vec<PendingRange>,
        events: &[(Marker, Option<&Value>, TxClock)],
        batch: &mut WriteBatch,
    ) -> Option<PendingRanges> {
        if committed.is_empty() && events.is_empty() {
            return None;
        }
        let is_purged = |range: &&PendingRange| {
            let mut purges = events.iter().filter(|(marker, ..)| marker.event == TableEvent::Purged);
            purges.any(|(marker, _, time)| marker.table == range.op.table && range.time <= *time)
        };
        let before = self.pending_ranges();
        let after = committed.into_iter().fold(before.clone(), |ranges, new| ranges.after(new));
        let after: PendingRanges = after.iter().filter(|range| !is_purged(range)).cloned().collect();
        let mut old: BTreeMap<Bytes, Bytes> = before.iter().map(meta::encode_range).collect();
        for (key, value) in after.iter().map(meta::encode_range) {
            if old.remove(&key).is_none() {
                batch.push(Keyspace::Meta, key, value);
            }
        }
        old.into_keys().for_each(|key| batch.delete(Keyspace::Meta, key));
        (after != before).then_some(after)
    }

    /// The erasures that end when the pending operations become `after`. A cohort that owns several
    /// slices has a part for each, and the erasure ends with the last one.
    pub(super) fn finished_erasures(&self, after: &PendingRanges) -> Vec<PendingRange> {
        let remains = |range: &PendingRange| {
            after
                .iter()
                .any(|it| (it.time, it.op.table, &it.op.keys) == (range.time, range.op.table, &range.op.keys))
        };
        let before = self.pending_ranges();
        before
            .iter()
            .filter(|range| range.op.action == RangeAction::Erase && !remains(range))
            .cloned()
            .collect()
    }

    /// Shows readers the state that [`Rows::put_pending_ranges`] has written.
    pub(super) fn publish_pending_ranges(&self, ranges: PendingRanges) {
        let mut meta = write_locked(&self.inner.meta);
        self.inner.has_ranges.store(!ranges.is_empty(), Ordering::Release);
        meta.ranges = ranges;
    }

    /// Lists some of the rows whose newest stored version is a value, even an expired one, that was
    /// current just before the timestamp `before`. Blocks.
    pub fn live_heads(
        &self,
        (table, keys, slice): (TableId, &KeyRange, Slice),
        before: TxClock,
    ) -> Result<LiveHeads, RowsError> {
        let removals = self.removals(table);
        let view = self.engine().view()?;
        let (mut found, mut bytes) = (LiveHeads::default(), 0);
        for (examined, head) in heads(&*view, table, keys, Order::Ascending).enumerate() {
            let Head { ref key, time, live, bytes: len } = head?;
            if ROWS_MAX <= found.keys.len() || BYTES_MAX <= bytes || EXAMINED_MAX <= examined {
                found.next = Some(Bytes::copy_from_slice(key));
                break;
            }
            if live
                && time < before
                && slice.contains(table, key)
                && removals.deletion(key, time, before.prev()).is_none()
                // A resharding may copy a value, and omit its tombstone once both are erased.
                && !removals.was_erased_by(key, time, before.prev())
            {
                bytes += key.len() + len;
                found.keys.push(Bytes::copy_from_slice(key));
            }
        }
        Ok(found)
    }
}
