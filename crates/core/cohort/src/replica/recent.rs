//! The change feed's in-memory buffer: the names (table and key) of recently written rows, in
//! timestamp order. Watchers read changes from this buffer instead of scanning the table.
//!
//! The buffer holds only names and timestamps; the values are in the store. It records names only
//! while there are watchers, and is limited to [`BYTES_MAX`] bytes, or less on a peer with many
//! cohorts. Older changes must be read from the history.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skein_model::{Slice, TableId, TxClock};
use skein_storage::rows::ScanRow;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum size of one cohort's buffer, in bytes.
const BYTES_MAX: usize = 4 << 20;
/// The memory overhead of a buffered row name in addition to its key, in bytes.
const OVERHEAD_BYTES: usize = 96;
/// Recording stops after this long without a watcher.
const FORGET_AFTER: Duration = Duration::from_secs(30);
/// The number of names checked before the lock is released.
const LOOKED_AT_MAX: usize = 16 << 10;

/// The position up to which a watcher has received all changes. It covers everything before `time`,
/// plus the rows up to `key` that were written at `time`. If there is no key, it covers all rows
/// written at `time`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangesAt {
    /// The timestamp.
    pub time: TxClock,
    /// The last key delivered at `time`, if the position is in the middle of a transaction.
    pub key: Option<Bytes>,
}

impl ChangesAt {
    /// The position after all changes at or before a timestamp.
    pub fn after(time: TxClock) -> ChangesAt {
        ChangesAt { time, key: None }
    }

    /// The latest timestamp up to which no change is missing.
    pub fn whole(&self) -> TxClock {
        if self.key.is_some() { self.time.prev() } else { self.time }
    }
}

/// The watched rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watched {
    /// The table.
    pub table: TableId,
    /// The first key.
    pub key: Bytes,
    /// The end key (exclusive).
    pub end: Option<Bytes>,
    /// The slice of the table.
    pub slice: Slice,
}

impl Watched {
    fn has(&self, table: TableId, key: &[u8]) -> bool {
        self.table == table
            && *self.key <= *key
            && self.end.as_deref().is_none_or(|end| key < end)
            && self.slice.contains(table, key)
    }
}

/// The changes since a watcher's last request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Changes {
    /// The written versions, ordered by timestamp and then by key.
    Written {
        /// The versions.
        rows: Vec<ScanRow>,
        /// The position to resume from. All earlier changes have been returned.
        upto: ChangesAt,
    },
    /// The requested changes are no longer buffered. The watcher must read them from the history,
    /// at least up to `floor`.
    Forgotten {
        /// Writes after this timestamp are still buffered.
        floor: TxClock,
    },
}

/// The names (table and key) of recently written rows. Does no I/O.
#[derive(Debug)]
pub(crate) struct Recent {
    on: bool,
    /// All applied writes after this timestamp are recorded.
    floor: TxClock,
    names: BTreeSet<(TxClock, TableId, Bytes)>,
    bytes: usize,
    wanted: Option<Instant>,
    bytes_max: usize,
}

impl Default for Recent {
    fn default() -> Recent {
        Recent {
            on: false,
            floor: TxClock::ZERO,
            names: BTreeSet::new(),
            bytes: 0,
            wanted: None,
            bytes_max: BYTES_MAX,
        }
    }
}

impl Recent {
    /// Records that there is a watcher, and starts recording if necessary. `latest` is at or after
    /// every write applied so far.
    pub(crate) fn want(&mut self, latest: TxClock, now: Instant) {
        self.wanted = Some(now);
        if !self.on {
            self.on = true;
            self.floor = latest;
        }
    }

    /// Limits the buffer to this cohort's share of the peer's memory, from the next write on.
    pub(crate) fn set_share(&mut self, bytes: usize) {
        self.bytes_max = bytes.min(BYTES_MAX);
    }

    /// Whether writes are recorded. Recording stops after a long time without watchers.
    pub(crate) fn is_on(&mut self, now: Instant) -> bool {
        if self.on && self.wanted.is_none_or(|wanted| wanted + FORGET_AFTER < now) {
            *self = Recent { bytes_max: self.bytes_max, ..Recent::default() };
        }
        self.on
    }

    /// Adds a written row.
    pub(crate) fn add(&mut self, time: TxClock, table: TableId, key: &[u8]) {
        if time <= self.floor {
            return;
        }
        let name = (time, table, Bytes::copy_from_slice(key));
        let bytes = name.2.len() + OVERHEAD_BYTES;
        if self.names.insert(name) {
            self.bytes += bytes;
        }
        while self.bytes_max < self.bytes
            && let Some((time, _, key)) = self.names.pop_first()
        {
            self.bytes -= key.len() + OVERHEAD_BYTES;
            self.floor = self.floor.max(time);
        }
    }

    /// Clears the buffer, which becomes invalid when the rows are replaced.
    pub(crate) fn forget(&mut self) {
        let wanted = self.wanted;
        *self = Recent { wanted, bytes_max: self.bytes_max, ..Recent::default() };
    }

    /// Returns up to `max` watched keys that were written after `at` and at or before `until`, and
    /// the position up to which the list is complete. If the buffer does not reach back to `at`,
    /// the error holds the timestamp after which writes are buffered.
    pub(crate) fn names(
        &self,
        watched: &Watched,
        at: &ChangesAt,
        until: TxClock,
        max: usize,
    ) -> Result<(Vec<(TxClock, Bytes)>, ChangesAt), TxClock> {
        if !self.on || at.whole() < self.floor {
            return Err(self.floor);
        }
        let mut names = Vec::new();
        let from = match &at.key {
            Some(key) => Bound::Excluded((at.time, watched.table, key.clone())),
            None => Bound::Included((at.time.next(), TableId(0), Bytes::new())),
        };
        for (looked_at, (time, table, key)) in self.names.range((from, Bound::Unbounded)).enumerate() {
            if until < *time {
                break;
            }
            // At the work limit, stop just before this timestamp. The current key cannot serve as
            // the resume position, because it may belong to another table.
            if LOOKED_AT_MAX <= looked_at && *at < ChangesAt::after(time.prev()) {
                names.retain(|(written, _)| written < time);
                return Ok((names, ChangesAt::after(time.prev())));
            }
            if max <= names.len()
                && let Some((time, key)) = names.last().cloned()
            {
                return Ok((names, ChangesAt { time, key: Some(key) }));
            }
            if watched.has(*table, key) {
                names.push((*time, key.clone()));
            }
        }
        Ok((names, ChangesAt::after(until.max(at.time))))
    }
}

impl PartialOrd for ChangesAt {
    fn partial_cmp(&self, other: &ChangesAt) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ChangesAt {
    /// Orders positions by how much they include: without a key, a position includes everything at
    /// its timestamp.
    fn cmp(&self, other: &ChangesAt) -> std::cmp::Ordering {
        let rank = |at: &ChangesAt| (at.time, at.key.is_none());
        rank(self).cmp(&rank(other)).then_with(|| self.key.cmp(&other.key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T: TableId = TableId(1);

    fn watched() -> Watched {
        Watched { table: T, key: Bytes::new(), end: None, slice: Slice::ALL }
    }

    fn recent(writes: &[(u64, &str)]) -> Recent {
        let mut recent = Recent::default();
        recent.want(TxClock(10), Instant::now());
        writes.iter().for_each(|(time, key)| recent.add(TxClock(*time), T, key.as_bytes()));
        recent
    }

    fn changes(recent: &Recent, at: &ChangesAt, until: u64, max: usize) -> (Vec<(u64, String)>, ChangesAt) {
        let (names, upto) = recent.names(&watched(), at, TxClock(until), max).unwrap();
        let text = |key: Bytes| String::from_utf8(key.to_vec()).unwrap();
        (names.into_iter().map(|(time, key)| (time.0, text(key))).collect(), upto)
    }

    #[test]
    fn changes_are_told_in_the_order_of_time_each_once_however_they_are_cut() {
        let mut recent = recent(&[(12, "b"), (12, "a"), (15, "a"), (20, "c")]);
        // This write is added out of timestamp order, because its transaction was decided late.
        recent.add(TxClock(14), T, b"late");
        recent.add(TxClock(14), TableId(2), b"elsewhere");
        let all: Vec<(u64, String)> =
            [(12, "a"), (12, "b"), (14, "late"), (15, "a")].map(|(time, key)| (time, key.into())).into();
        assert_eq!(
            changes(&recent, &ChangesAt::after(TxClock(10)), 19, 99),
            (all.clone(), ChangesAt::after(TxClock(19)))
        );
        for max in 1..5 {
            let (mut at, mut found) = (ChangesAt::after(TxClock(10)), Vec::new());
            while at != ChangesAt::after(TxClock(19)) {
                let (some, upto) = changes(&recent, &at, 19, max);
                assert!(at < upto);
                found.extend(some);
                at = upto;
            }
            assert_eq!(found, all, "{max} at a time");
        }
    }

    #[test]
    fn looking_that_ends_in_the_midst_of_a_transaction_tells_nothing_of_it_yet() {
        let mut recent = recent(&[(11, "a")]);
        for key in 0..LOOKED_AT_MAX + 10 {
            recent.add(TxClock(12), T, format!("{key:05}").as_bytes());
        }
        let range = Watched { end: Some(Bytes::from_static(b"00002")), ..watched() };
        let range = Watched { key: Bytes::from_static(b"0"), ..range };
        let (mut at, mut found) = (ChangesAt::after(TxClock(10)), Vec::new());
        while at < ChangesAt::after(TxClock(12)) {
            let (names, upto) = recent.names(&range, &at, TxClock(12), 99).unwrap();
            assert!(names.iter().all(|(time, _)| *time <= upto.time), "told beyond {upto:?}");
            found.extend(names.into_iter().map(|(_, key)| key));
            at = upto;
        }
        assert_eq!(found, ["00000", "00001"]);
    }

    #[test]
    fn what_did_not_fit_is_forgotten_from_the_oldest_on_and_said_to_be() {
        let mut recent = recent(&[]);
        recent.bytes_max = 3 * (OVERHEAD_BYTES + 1);
        for time in 11..20 {
            recent.add(TxClock(time), T, b"k");
        }
        let after = |time| ChangesAt::after(TxClock(time));
        assert_eq!(recent.names(&watched(), &after(15), TxClock(30), 9), Err(TxClock(16)));
        assert_eq!(changes(&recent, &after(16), 30, 9).0.len(), 3);
        let middle = ChangesAt { time: TxClock(16), key: Some(Bytes::from_static(b"a")) };
        assert_eq!(recent.names(&watched(), &middle, TxClock(30), 9), Err(TxClock(16)));
    }

    #[test]
    fn only_rows_that_are_watched_are_told() {
        let recent = recent(&[(11, "a"), (12, "b"), (13, "c")]);
        let range =
            Watched { key: Bytes::from_static(b"b"), end: Some(Bytes::from_static(b"c")), ..watched() };
        let found = recent.names(&range, &ChangesAt::after(TxClock(10)), TxClock(30), 9).unwrap();
        assert_eq!(found, (vec![(TxClock(12), Bytes::from_static(b"b"))], ChangesAt::after(TxClock(30))));
    }

    #[test]
    fn when_nobody_watches_any_more_nothing_is_remembered() {
        let (mut recent, now) = (recent(&[(11, "a")]), Instant::now());
        assert!(recent.is_on(now));
        assert!(!recent.is_on(now + FORGET_AFTER + Duration::from_secs(1)));
        assert!(recent.names.is_empty() && recent.bytes == 0);
        assert!(recent.names(&watched(), &ChangesAt::after(TxClock(99)), TxClock(100), 9).is_err());
    }
}
