//! Last-writer-wins conflict resolution between cells, by a version's origin: the timestamp and the
//! site at which a client wrote it.
//!
//! A copy gets a new time in each cell, and keeps its *origin*. Of two versions of a row, the one
//! with the greater origin wins everywhere. `docs/internals/groups.md` has the whole picture.

use crate::anchor::place;
use crate::system_tables::CONFLICTS;
use crate::{ContentType, SiteId, TableId, Ttl, TxClock, Value, row_hash};
use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The time and the cell of a client's write. The order decides conflicts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Origin {
    /// The time of the version in the cell that accepted the write.
    pub time: TxClock,
    /// That cell.
    pub site: SiteId,
}

impl Origin {
    /// What is stored for a version that a client of this cell writes. Its time is not known yet,
    /// so zero stands for it.
    pub fn here(site: SiteId) -> Origin {
        Origin { time: TxClock::ZERO, site }
    }

    /// The origin of a version of this time, given what is stored with it. A version from before
    /// its table joined a group names no site; `home` tells the site that the cell had at a time.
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

/// `TIME@SITE`
impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.time, self.site)
    }
}

/// A text is not an [`Origin`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an origin timestamp is TIME@SITE, as in the header Origin-TxClock")]
pub struct OriginError;

impl FromStr for Origin {
    type Err = OriginError;
    fn from_str(text: &str) -> Result<Origin, OriginError> {
        let (time, site) = text.split_once('@').ok_or(OriginError)?;
        time.parse().and_then(|time| Ok(Origin { time, site: site.parse()? })).map_err(|_| OriginError)
    }
}

/// The condition of a copied write: the row's version has a lesser origin than the write. At equal
/// origins a deletion wins over a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Precedes {
    /// The site of a version that names none, if it has the same time as the write.
    pub home: SiteId,
    /// Whether to record a [`Conflict`] if the write loses to a local one.
    pub lists_conflict: bool,
    /// Whether to fail if the row may have had a later deletion that is forgotten by now.
    pub needs_history: bool,
}

/// Two cells wrote a row before either had heard of the other's write.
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
    /// The write that counts.
    pub winner: Origin,
    /// The other write. Its value can be read at its time in the cell that accepted it.
    pub loser: Origin,
}

impl Conflict {
    /// For how long a conflict is listed.
    pub const LISTED: Ttl = Ttl::fixed(7 * 86_400);
    /// The most bytes that its row takes in a log entry, besides the key of the row in conflict.
    pub const BYTES_MAX: usize = 128;

    /// Its row in [`CONFLICTS`], which lies in the cohort of the row in conflict.
    pub fn encode(&self) -> (Bytes, Value) {
        let hash = row_hash(self.table, &self.key);
        let mut key = [self.winner.time.0, self.table.0, self.loser.site.0].map(u64::to_be_bytes).concat();
        key.put_u32(hash);
        let mut value = [self.winner.site.0, self.loser.time.0].map(u64::to_be_bytes).concat();
        value.put_slice(&self.key);
        (place(CONFLICTS, key, hash), Value { content_type: ContentType::binary(), bytes: value.into() })
    }

    /// Decodes such a row; `None` if it is malformed.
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
    }
}
