//! Iterates over the newest versions (*heads*) of a key range, without reading their values.

use super::{RowsError, codec};
use crate::engine::{Keyspace, PartialEntry, View};
use bytes::{Buf, Bytes};
use skein_model::{KeyRange, Order, TableId, TxClock};
use std::ops::Bound;

/// A row's newest version.
pub(super) struct Head {
    pub(super) key: Bytes,
    pub(super) time: TxClock,
    /// False for a tombstone.
    pub(super) live: bool,
    /// The size of the encoded version.
    pub(super) bytes: usize,
}

/// The keys in `Head` of a table's rows from `start` to before `end`.
pub(super) fn head_bounds(table: TableId, start: &[u8], end: Option<&[u8]>) -> (Bytes, Option<Bytes>) {
    let end = match (end, table.0.checked_add(1)) {
        (Some(end), _) => Some(codec::head_key(table, end)),
        (None, Some(next)) => Some(codec::head_key(TableId(next), &[])),
        (None, None) => None,
    };
    (codec::head_key(table, start), end)
}

/// The heads of the rows in a key range.
pub(super) fn heads<'a>(
    view: &'a dyn View,
    table: TableId,
    keys: &KeyRange,
    order: Order,
) -> impl Iterator<Item = Result<Head, RowsError>> + use<'a> {
    let (first, end) = head_bounds(table, &keys.start, keys.end.as_deref());
    let bounds = (Bound::Included(&first[..]), end.as_deref().map_or(Bound::Unbounded, Bound::Excluded));
    view.range_partially(order, Keyspace::Head, bounds, Box::new(|_, _| false)).map(|entry| {
        let PartialEntry { mut key, value, len } = entry?;
        let (time, live) =
            codec::decode_stamp(&value).map_err(|e| RowsError::undecodable(Keyspace::Head, &key, e))?;
        key.advance(size_of::<TableId>());
        Ok(Head { key, time, live, bytes: len })
    })
}
