//! A secondary index of row versions by their origin, exposed as a virtual table that only scans
//! can read.
//!
//! Each version that has an [`Origin`] gets an entry in the `Tx` keyspace. Like a transaction
//! outcome, the entry is retained until it is older than the default horizon (garbage collection
//! threshold).
//!
//! A [losing write](skein_model::LosingWrite) gets an entry too. It never becomes a version of its
//! row, so it is stored under a second key, until the horizon of its table passes it.
//!
//! ```text
//! | 03 | site u64 be | origin's time u64 be | version's time u64 be | table u64 be | key | -> | 00 |
//! | 04 | the same fields |                              -> a losing write, encoded like a head
//! ```

use super::{Rows, RowsError};
use crate::engine::Keyspace;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use skein_model::{Origin, SiteId, TableId, TxClock};
use std::ops::Bound;

/// The first byte of the stored keys.
pub(super) const INDEX: u8 = 3;
/// Replaces [`INDEX`] in the key of a losing write.
pub(super) const LOSER: u8 = 4;
/// The value stored in every entry. An empty value would represent a deletion.
pub(super) const PRESENT: Bytes = Bytes::from_static(&[0]);

/// A row key in [`ORIGINS`](skein_model::system_tables::ORIGINS). The rest of the row comes from
/// the referenced version. If that version has been garbage-collected, the row's timestamp is zero.
///
/// Scans are ascending and use [`Between`](skein_model::Pick::Between). A scan fails if entries
/// after the start of its window may have been garbage-collected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexEntry<'a> {
    /// The version's origin.
    pub origin: Origin,
    /// The version's timestamp in this cell.
    pub time: TxClock,
    /// The row's table.
    pub table: TableId,
    /// The row's key.
    pub key: &'a [u8],
}

impl Rows {
    /// The timestamp at which a write to the row first arrived, whether it won or lost, within the
    /// period that the index covers. It equals the origin's timestamp if a client of this cell made
    /// the write.
    pub fn first_received_at(
        &self,
        table: TableId,
        key: &[u8],
        origin: Origin,
    ) -> Result<Option<TxClock>, RowsError> {
        let (view, mut out) = (self.engine().view()?, BytesMut::new());
        let mut stored = |time, table, key| IndexEntry { origin, time, table, key }.put(INDEX, &mut out);
        let (mut time, end) = (TxClock::ZERO, stored(TxClock::MAX, table, key));
        // Check every local timestamp for this origin, because rows with the same origin may have
        // been replicated at different times.
        loop {
            let wanted = stored(time, table, key);
            let mut entries = view.range(Keyspace::Tx, Bound::Included(&wanted), Bound::Excluded(&end));
            let Some((found, _)) = entries.next().transpose()? else { return Ok(None) };
            if found == wanted {
                return Ok(Some(time));
            }
            time = IndexEntry::of_stored(&found).map_or(TxClock::MAX, |it| it.time.max(time.next()));
        }
    }
}

impl<'a> IndexEntry<'a> {
    /// The start key for scanning a site's versions after the given timestamp.
    pub fn first_after(site: SiteId, time: TxClock) -> Bytes {
        [site.0, time.next().0].map(u64::to_be_bytes).concat().into()
    }

    /// Decodes a key; `None` if it is too short.
    pub fn decode(mut key: &'a [u8]) -> Option<IndexEntry<'a>> {
        let mut number = || key.try_get_u64().ok();
        let origin = Origin { site: SiteId(number()?), time: TxClock(number()?) };
        Some(IndexEntry { origin, time: TxClock(number()?), table: TableId(number()?), key })
    }

    /// Decodes the key of an entry or of a losing write in the `Tx` keyspace. Returns `None` for
    /// other keys.
    pub(super) fn of_stored(key: &'a [u8]) -> Option<IndexEntry<'a>> {
        let [INDEX | LOSER, key @ ..] = key else { return None };
        IndexEntry::decode(key)
    }

    /// The key in the keyspace `Tx`, allocated from `out`. `kind` is [`INDEX`] or [`LOSER`].
    pub(super) fn put(&self, kind: u8, out: &mut BytesMut) -> Bytes {
        out.reserve(33 + self.key.len());
        out.put_u8(kind);
        for number in [self.origin.site.0, self.origin.time.0, self.time.0, self.table.0] {
            out.put_u64(number);
        }
        out.put_slice(self.key);
        super::codec::take(out)
    }
}
