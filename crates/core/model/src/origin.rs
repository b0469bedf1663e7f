//! Last-writer-wins conflict resolution between cells, by a version's origin: the timestamp and the
//! site at which a client wrote it.
//!
//! A replicated version gets a new timestamp in each cell but keeps its *origin*. When two versions
//! of a row conflict, the greater origin wins in every cell. See `crates/features/geo/README.md`
//! for the design.

use crate::anchor::place;
use crate::system_tables::{CONFLICTS, LOSING_WRITES};
use crate::{ContentType, SiteId, TableId, Ttl, TxClock, Value, row_hash};
use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The timestamp and the cell of a client's write. Conflicts are resolved by the ordering of
/// origins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Origin {
    /// The timestamp of the version in the cell that accepted the write.
    pub time: TxClock,
    /// The cell that accepted the write.
    pub site: SiteId,
}

impl Origin {
    /// The origin to store for a version that a client of this cell writes. The timestamp is not
    /// known yet, so zero is used as a placeholder.
    pub fn here(site: SiteId) -> Origin {
        Origin { time: TxClock::ZERO, site }
    }

    /// Returns a version's full origin, given its timestamp and its stored origin. A version
    /// written before its table joined a replication group has no stored site, so `home` supplies
    /// the cell's site ID as of that timestamp.
    pub fn of(stored: Option<Origin>, time: TxClock, home: impl FnOnce(TxClock) -> SiteId) -> Origin {
        let time = stored.map(|it| it.time).filter(|it| *it != TxClock::ZERO).unwrap_or(time);
        let site = stored.map(|it| it.site).filter(|it| *it != SiteId::UNKNOWN);
        Origin { time, site: site.unwrap_or_else(|| home(time)) }
    }

    /// Whether a version with this stored origin was written by a client of this cell.
    pub fn is_local(stored: Option<Origin>) -> bool {
        stored.is_none_or(|it| it.time == TxClock::ZERO)
    }
}

/// Formats the origin as `TIME@SITE`.
impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.time, self.site)
    }
}

/// An error from parsing an [`Origin`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an origin timestamp must have the form TIME@SITE, as in the Origin-TxClock header")]
pub struct OriginError;

impl FromStr for Origin {
    type Err = OriginError;
    fn from_str(text: &str) -> Result<Origin, OriginError> {
        let (time, site) = text.split_once('@').ok_or(OriginError)?;
        time.parse().and_then(|time| Ok(Origin { time, site: site.parse()? })).map_err(|_| OriginError)
    }
}

/// The precondition for a replicated write: the origin of the current version must be lower than
/// the origin of the write. On a tie, a deletion wins over a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Precedes {
    /// The site to use as a tie-breaker when the current version has the same timestamp as the
    /// write but no recorded site.
    pub home: SiteId,
    /// Whether to record a [`Conflict`] if the write loses to a local one.
    pub lists_conflict: bool,
    /// Whether to fail if the row may have had a later deletion whose tombstone has since been
    /// removed.
    pub needs_history: bool,
}

/// Identifies the row of a replicated write that arrived after a later version of that row.
///
/// No reader sees such a write. The cell keeps it nevertheless, because its watermark promises all
/// of a site's writes to the cells that it relays them to.
///
/// ```text
/// key: | table u64 be | key length u16 be | row's key | placement |
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LosingWrite<'a> {
    /// The row's table.
    pub table: TableId,
    /// The row's key.
    pub key: &'a [u8],
}

impl<'a> LosingWrite<'a> {
    /// The maximum number of bytes that [`LosingWrite::encode`] adds to the row's key.
    pub const OVERHEAD_BYTES_MAX: usize = 8 + 2 + 3 + 4;

    /// Encodes the key in [`LOSING_WRITES`], which has the same hash as the row.
    pub fn encode(self) -> Bytes {
        let key =
            [&self.table.0.to_be_bytes()[..], &(self.key.len() as u16).to_be_bytes(), self.key].concat();
        place(LOSING_WRITES, key, row_hash(self.table, self.key))
    }

    /// Decodes the key of a write. Returns `None` unless it is a valid key in [`LOSING_WRITES`].
    pub fn of(table: TableId, mut key: &'a [u8]) -> Option<LosingWrite<'a>> {
        if table != LOSING_WRITES {
            return None;
        }
        let (table, length) = (TableId(key.try_get_u64().ok()?), key.try_get_u16().ok()?);
        Some(LosingWrite { table, key: key.get(..length.into())? })
    }
}

/// A write conflict: two cells wrote the same row before either had received the other's write.
///
/// ```text
/// key:   | winner's time u64 be | table u64 be | loser's site u64 be | row hash u32 be | placement |
/// value: | winner's site u64 be | loser's time u64 be | row's key |
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conflict {
    /// The row's table.
    pub table: TableId,
    /// The row's key.
    pub key: Bytes,
    /// The winning write.
    pub winner: Origin,
    /// The losing write. Its value can be read from the cell that accepted the write, as of the
    /// write's timestamp.
    pub loser: Origin,
}

impl Conflict {
    /// How long conflict records are retained.
    pub const LISTED: Ttl = Ttl::fixed(7 * 86_400);
    /// The maximum number of bytes that a conflict record takes in a log entry, excluding the key
    /// of the conflicting row.
    pub const BYTES_MAX: usize = 128;

    /// Encodes the conflict as a row of [`CONFLICTS`], which is stored in the cohort of the
    /// conflicting row.
    pub fn encode(&self) -> (Bytes, Value) {
        let hash = row_hash(self.table, &self.key);
        let mut key = [self.winner.time.0, self.table.0, self.loser.site.0].map(u64::to_be_bytes).concat();
        key.put_u32(hash);
        let mut value = [self.winner.site.0, self.loser.time.0].map(u64::to_be_bytes).concat();
        value.put_slice(&self.key);
        (place(CONFLICTS, key, hash), Value { content_type: ContentType::binary(), bytes: value.into() })
    }

    /// Decodes a conflict row. Returns `None` if it is malformed.
    pub fn decode(mut key: &[u8], mut value: Bytes) -> Option<Conflict> {
        let (time, table, site) = (key.try_get_u64().ok()?, key.try_get_u64().ok()?, key.try_get_u64().ok()?);
        let winner = Origin { time: TxClock(time), site: SiteId(value.try_get_u64().ok()?) };
        let loser = Origin { time: TxClock(value.try_get_u64().ok()?), site: SiteId(site) };
        Some(Conflict { table: TableId(table), key: value, winner, loser })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn origin(time: u64, site: u64) -> Origin {
        Origin { time: TxClock(time), site: SiteId(site) }
    }

    #[test]
    fn what_is_not_stored_of_an_origin_comes_from_the_version_and_its_cell() {
        let of = |stored| Origin::of(stored, TxClock(9), |time| SiteId(100 + time.0));
        assert_eq!(of(None), origin(9, 109));
        assert_eq!(of(Some(Origin::here(SiteId(2)))), origin(9, 2));
        assert_eq!(of(Some(origin(5, 3))), origin(5, 3));
        assert_eq!(of(Some(origin(5, 0))), origin(5, 105));
    }

    proptest! {
        #[test]
        fn a_conflict_lies_with_its_row_and_reads_back(numbers: [u64; 5], key: Vec<u8>) {
            let [table, a, b, c, d] = numbers;
            let conflict =
                Conflict { table: TableId(table), key: key.into(), winner: origin(a, b), loser: origin(c, d) };
            let (key, value) = conflict.encode();
            prop_assert_eq!(row_hash(CONFLICTS, &key), row_hash(conflict.table, &conflict.key));
            prop_assert_eq!(conflict.loser.to_string().parse(), Ok(conflict.loser));
            prop_assert_eq!(Conflict::decode(&key, value.bytes), Some(conflict));
        }

        #[test]
        fn a_losing_write_has_the_hash_of_its_row_and_reads_back(table: u64, key: Vec<u8>) {
            let loser = LosingWrite { table: TableId(table), key: &key };
            let encoded = loser.encode();
            prop_assert!(encoded.len() <= key.len() + LosingWrite::OVERHEAD_BYTES_MAX);
            prop_assert_eq!(row_hash(LOSING_WRITES, &encoded), row_hash(loser.table, &key));
            prop_assert_eq!(LosingWrite::of(LOSING_WRITES, &encoded), Some(loser));
            prop_assert_eq!(LosingWrite::of(CONFLICTS, &encoded), None);
        }
    }
}
