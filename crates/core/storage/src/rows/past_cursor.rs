//! Reads the superseded versions of consecutive rows with one iterator.

use super::RowsError;
use super::codec::{self, DecodeError};
use crate::engine::{BLOCK_BYTES_MAX, Keyspace, PartialEntry, PartialRange, View};
use skein_model::{Order, TxClock};
use std::ops::Bound;

/// A cursor that reads superseded versions in order from a given position.
pub(super) struct PastCursor<'a> {
    view: &'a dyn View,
    entries: PartialRange<'a>,
    next: Option<PartialEntry>,
}

impl<'a> PastCursor<'a> {
    pub(super) fn start(view: &'a dyn View, from: &[u8]) -> PastCursor<'a> {
        PastCursor {
            view,
            entries: view.range_partially(
                Order::Ascending,
                Keyspace::Past,
                (Bound::Included(from), Bound::Unbounded),
                Box::new(|_, value| value.len <= BLOCK_BYTES_MAX),
            ),
            next: None,
        }
    }

    /// The next version of the row with this prefix. Skips the versions of earlier rows, and stops
    /// before those of later rows.
    pub(super) fn next_of(
        &mut self,
        prefix: &[u8],
        examined: &mut usize,
    ) -> Result<Option<(TxClock, PartialEntry)>, RowsError> {
        /// The number of entries to skip one by one before a new seek becomes cheaper.
        const SKIPPED_MAX: usize = 64;
        let mut skipped = 0;
        loop {
            let entry = match self.next.take() {
                Some(entry) => entry,
                None => match self.entries.next() {
                    Some(entry) => {
                        *examined += 1;
                        entry?
                    }
                    None => return Ok(None),
                },
            };
            let Some((found, time)) = codec::split_past_key(&entry.key) else {
                return Err(RowsError::undecodable(Keyspace::Past, &entry.key, DecodeError::Short));
            };
            match found.cmp(prefix) {
                std::cmp::Ordering::Less => skipped += 1,
                std::cmp::Ordering::Equal => return Ok(Some((time, entry))),
                std::cmp::Ordering::Greater => {
                    self.next = Some(entry);
                    return Ok(None);
                }
            }
            if skipped == SKIPPED_MAX {
                *self = PastCursor::start(self.view, prefix);
            }
        }
    }
}
