//! MVCC garbage statistics. Tracks how many bytes become reclaimable as the horizon (the oldest
//! readable timestamp) advances, so that garbage collection (`reclaim`) runs only when it is
//! worthwhile.
//!
//! The counts are incremented as changes are applied, and recomputed by each full compaction of a
//! keyspace, so errors cannot accumulate. They are kept only in memory, and the first full
//! compaction after a restart rebuilds them. Sizes are measured after a table's own compression,
//! but before the compression of files.

use super::Rows;
use super::codec::{decode_stamp, split_head_key};
use super::outcomes::Lifetime;
use super::retention::Horizons;
use crate::engine::{Keyspace, ValuePrefix};
use hashbrown::HashMap;
use skein_model::locked;
use skein_model::system_tables::REPLICATED_TOMBSTONES;
use skein_model::{TableId, TxClock};
use std::sync::{Mutex, MutexGuard};

/// The width of a time bucket (span). The bytes in a span count as reclaimable once its newest
/// entry is reclaimable.
const SPAN_MICROS: u64 = 10_000_000;
/// The maximum number of spans per table and keyspace. Above this limit, adjacent spans with little
/// garbage are merged.
const SPANS_MAX: usize = 256;
/// The ledger of the `Tx` entries with [`Lifetime::ClientId`]. The others are counted under zero.
pub(super) const CLIENT_OUTCOMES: TableId = TableId(1);

/// The number of bytes, for one table in one keyspace, that become garbage when the horizon reaches
/// a given timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Superseded {
    pub(super) keyspace: Keyspace,
    /// The table ID, or the ledger of transaction outcomes.
    pub(super) table: TableId,
    /// The horizon at which the bytes become garbage.
    pub(super) at: TxClock,
    pub(super) bytes: u64,
    /// The timestamp of the next truncation of the table, or zero if none is known.
    truncated_at: TxClock,
}

impl Superseded {
    fn new(keyspace: Keyspace, table: TableId, at: TxClock, bytes: u64) -> Superseded {
        Superseded { keyspace, table, at, bytes, truncated_at: TxClock::ZERO }
    }

    /// Accounts for versions that a truncation deletes.
    pub(super) fn truncation(keyspace: Keyspace, table: TableId, at: TxClock, bytes: u64) -> Superseded {
        Superseded { keyspace, table, at, bytes, truncated_at: at }
    }

    /// The size of an entry that will be freed when the horizon advances. `None` for a row's
    /// current value and for undecodable entries, which compactions never drop.
    fn of(keyspace: Keyspace, key: &[u8], value: ValuePrefix<'_>, horizons: &Horizons) -> Option<Superseded> {
        let own = Superseded::ignoring_truncations(keyspace, key, value);
        match horizons.emptied(keyspace, key, value.bytes) {
            Some((table, time)) if keyspace != Keyspace::Tx => {
                let truncated = Superseded::truncation(keyspace, table, time, (key.len() + value.len) as u64);
                Some(Superseded { at: own.map_or(time, |it| it.at.min(time)), ..truncated })
            }
            _ => own,
        }
    }

    fn ignoring_truncations(keyspace: Keyspace, key: &[u8], value: ValuePrefix<'_>) -> Option<Superseded> {
        let (bytes, value) = ((key.len() + value.len) as u64, value.bytes);
        let (table, at) = match keyspace {
            Keyspace::Head => {
                let (time, live) = decode_stamp(value).ok()?;
                (!live).then_some((split_head_key(key)?.0, time))?
            }
            Keyspace::Past => (split_head_key(key)?.0, decode_stamp(value).ok()?.0),
            Keyspace::Tx => match super::codec::made_at(key, value)? {
                (time, Lifetime::Default) => (TableId(0), time),
                (time, Lifetime::ClientId) => (CLIENT_OUTCOMES, time),
            },
            Keyspace::Meta => return None,
        };
        Some(Superseded::new(keyspace, table, at, bytes))
    }

    /// Accounts for blobs that nothing refers to, which can be freed at once.
    pub(super) fn blobs(table: TableId, bytes: u64) -> Superseded {
        Superseded::new(Keyspace::Head, table, TxClock::ZERO, bytes)
    }

    /// Accounts for a transaction record or an origin index entry.
    pub(super) fn outcome(key: &[u8], value: &[u8], made_at: TxClock, lifetime: Lifetime) -> Superseded {
        let ledger = if lifetime == Lifetime::ClientId { CLIENT_OUTCOMES } else { TableId(0) };
        Superseded::new(Keyspace::Tx, ledger, made_at, (key.len() + value.len()) as u64)
    }

    /// The garbage created by a new head: the number of bytes by which the value shrank, plus the
    /// entry itself if it is a tombstone. The old head stays in the tree until it is compacted.
    /// Automatic compactions run only in proportion to the bytes written, so freeing the difference
    /// requires a reclaim.
    pub(super) fn head(table: TableId, at: TxClock, key: &[u8], before: usize, now: &[u8]) -> Superseded {
        let deletes = decode_stamp(now).is_ok_and(|(_, live)| !live);
        let entry = if deletes { key.len() + now.len() } else { 0 };
        let bytes = (before.saturating_sub(now.len()) + entry) as u64;
        Superseded::new(Keyspace::Head, table, at, bytes)
    }
}

/// The garbage created by one batch of changes. It is counted once the batch is written.
#[derive(Debug, Default)]
pub(super) struct Additions(Vec<Superseded>);

impl Additions {
    /// Accounts for a stored entry.
    pub(super) fn add_entry(
        &mut self,
        keyspace: Keyspace,
        key: &[u8],
        value: ValuePrefix<'_>,
        horizons: &Horizons,
    ) {
        if let Some(new) = Superseded::of(keyspace, key, value, horizons) {
            self.add(new);
        }
    }

    /// Most batches touch few tables, so a short backward search finds the matching total.
    pub(super) fn add(&mut self, new: Superseded) {
        const LOOK_BACK: usize = 4;
        let joins = |it: &&mut Superseded| {
            it.keyspace == new.keyspace
                && it.table == new.table
                && span(it.at) == span(new.at)
                && it.truncated_at == new.truncated_at
        };
        match self.0.iter_mut().rev().take(LOOK_BACK).find(joins) {
            Some(sum) => {
                sum.bytes += new.bytes;
                sum.at = sum.at.max(new.at);
            }
            None if new.bytes != 0 => self.0.push(new),
            None => {}
        }
    }
}

fn span(time: TxClock) -> u64 {
    time.0 / SPAN_MICROS
}

/// Byte counts for one table in one keyspace, in ascending order of the horizon that frees them.
#[derive(Debug, Default)]
struct Ledger {
    spans: Vec<Span>,
    /// A timestamp that new spans do not cross; see [`Garbage::split_at`].
    boundary: TxClock,
    /// The spans up to this timestamp may include bytes that a truncation frees earlier.
    uncertain_until: TxClock,
}

#[derive(Debug, Clone, Copy)]
struct Span {
    /// The latest timestamp in the span.
    until: TxClock,
    bytes: u64,
}

impl Ledger {
    fn count(&mut self, new: Superseded) {
        self.boundary = self.boundary.max(new.truncated_at);
        self.add(new.at, new.bytes);
    }

    /// The latest timestamp in the ledger.
    fn latest(&self) -> TxClock {
        self.spans.last().map_or(TxClock::ZERO, |last| last.until)
    }

    fn add(&mut self, at: TxClock, bytes: u64) {
        let boundary = self.boundary;
        let span = |time| (span(time), boundary < time);
        let place = match self.spans.last() {
            Some(last) if span(last.until) < span(at) => self.spans.len(),
            _ => self.spans.partition_point(|it| span(it.until) < span(at)),
        };
        match self.spans.get_mut(place) {
            Some(same) if span(same.until) == span(at) => {
                same.until = same.until.max(at);
                same.bytes += bytes;
            }
            _ => {
                self.spans.insert(place, Span { until: at, bytes });
                self.thin_out();
            }
        }
    }

    /// Merges the two adjacent spans with the least garbage. The bytes in the earlier span are then
    /// reported as reclaimable slightly later.
    fn thin_out(&mut self) {
        if self.spans.len() <= SPANS_MAX {
            return;
        }
        let least =
            (1..self.spans.len() - 1).min_by_key(|at| self.spans[at - 1].bytes + self.spans[*at].bytes);
        if let Some(at) = least {
            self.spans[at].bytes += self.spans[at - 1].bytes;
            self.spans.remove(at - 1);
        }
    }

    fn bytes(&self, is_freed: impl Fn(TxClock) -> bool) -> u64 {
        self.spans.iter().take_while(|span| is_freed(span.until)).map(|span| span.bytes).sum()
    }
}

/// The space that a reclaim would free in a keyspace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reclaimable {
    /// The size, in bytes, of the keys and values that can no longer be read.
    pub freed: u64,
    /// Bytes that are superseded but can still be read. Newest versions do not count.
    pub kept: u64,
    /// Whether the counts are complete. After a restart, they are incomplete until a reclaim has
    /// run.
    pub counted: bool,
}

/// The space used by a table's history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TableHistory {
    /// The size, in bytes, of the data that the next reclaim will free.
    pub freed: u64,
    /// Bytes that are deleted or replaced, but can still be read. The size is unknown from a
    /// restart until the next reclaim, and while the rows of an emptied table are readable. It may
    /// also be unknown after a table that was once emptied has moved to another cohort.
    pub kept: Option<u64>,
    /// The part of `kept` that is known in any case.
    pub kept_at_least: u64,
    /// The latest known timestamp at which readable data was deleted or replaced.
    pub kept_until: TxClock,
}

/// Locks the counts, ignoring poisoning because they remain valid after a panic.
pub(super) fn lock<T>(counts: &Mutex<T>) -> MutexGuard<'_, T> {
    locked(counts)
}

/// The garbage statistics for one store.
#[derive(Debug)]
pub(super) struct Garbage {
    ledgers: HashMap<(Keyspace, TableId), Ledger>,
    /// The counts from before the running recount, which remain valid until it succeeds.
    before_recount: HashMap<(Keyspace, TableId), Ledger>,
    /// Whether the counts for each keyspace are complete, indexed by [`Keyspace::slot`].
    counted: [bool; 4],
    /// The latest timestamp counted so far.
    latest: TxClock,
}

impl Garbage {
    /// Creates the statistics for a newly opened store.
    pub(super) fn new(empty: bool) -> Garbage {
        Garbage {
            ledgers: HashMap::new(),
            before_recount: HashMap::new(),
            counted: [empty; 4],
            latest: TxClock::ZERO,
        }
    }

    pub(super) fn add(&mut self, Additions(new): Additions) {
        for it in new {
            self.latest = self.latest.max(it.at);
            self.ledgers.entry((it.keyspace, it.table)).or_default().count(it);
        }
    }

    /// Keeps a table's garbage up to a truncation apart from later garbage, whose retention period
    /// would otherwise apply to both.
    pub(super) fn split_at(&mut self, table: TableId, time: TxClock) {
        for keyspace in [Keyspace::Past, Keyspace::Head] {
            // A moved slice receives its rows first, so later garbage may have been counted.
            let latest = self.ledgers_of(keyspace, table).map(Ledger::latest).max();
            let ledger = self.ledgers.entry((keyspace, table)).or_default();
            ledger.boundary = time;
            ledger.uncertain_until = latest.unwrap_or_default();
        }
    }

    fn ledgers_of(&self, keyspace: Keyspace, table: TableId) -> impl Iterator<Item = &Ledger> {
        [&self.before_recount, &self.ledgers].into_iter().filter_map(move |it| it.get(&(keyspace, table)))
    }

    pub(super) fn reclaimable(&self, keyspace: Keyspace, horizons: &Horizons) -> Reclaimable {
        let mut sum = Reclaimable { counted: self.counted[keyspace.slot()], ..Reclaimable::default() };
        for ((_, table), ledger) in
            self.ledgers.iter().chain(&self.before_recount).filter(|((it, _), _)| *it == keyspace)
        {
            let freed = ledger.bytes(|at| horizons.frees(keyspace, *table, at));
            sum.freed += freed;
            sum.kept += ledger.bytes(|_| true) - freed;
        }
        sum
    }

    pub(super) fn of_tables(&self, tables: &[TableId], horizons: &Horizons) -> TableHistory {
        let mut sum = TableHistory { kept: Some(0), ..TableHistory::default() };
        for (keyspace, table) in tables.iter().flat_map(|it| [(Keyspace::Past, *it), (Keyspace::Head, *it)]) {
            if !self.counted[keyspace.slot()] {
                sum.kept = None;
            }

            for ledger in self.ledgers_of(keyspace, table) {
                let freed = ledger.bytes(|at| horizons.frees(keyspace, table, at));
                let kept = ledger.bytes(|_| true) - freed;
                sum.freed += freed;
                if keyspace == Keyspace::Past && horizons.of(table) < ledger.uncertain_until {
                    sum.kept = None;
                }
                // Count only `Past`, to avoid double counting: until the next reclaim, overwritten
                // `Head` entries hold copies of the same values.
                if keyspace == Keyspace::Past && kept != 0 {
                    sum.kept = sum.kept.map(|sum| sum + kept);
                    sum.kept_at_least += kept;
                    sum.kept_until = sum.kept_until.max(ledger.latest());
                }
            }
        }
        sum
    }

    /// Whether a horizon between `from` (exclusive) and `to` would free any of the table's data.
    pub(super) fn frees_between(&self, table: TableId, from: TxClock, to: TxClock) -> bool {
        [Keyspace::Past, Keyspace::Head].into_iter().any(|keyspace| {
            self.ledgers_of(keyspace, table)
                .any(|it| it.spans.iter().any(|span| from < span.until && span.until <= to))
        })
    }

    /// Begins to recount a keyspace during a compaction that sees everything applied so far.
    pub(super) fn begin(&mut self, keyspace: Keyspace) -> Recount {
        self.before_recount = self.ledgers.extract_if(|(it, _), _| *it == keyspace).collect();
        // If the keyspace has not been counted since the store was opened, its latest timestamp is
        // unknown, so recount all entries.
        let until = if self.counted[keyspace.slot()] { self.latest } else { TxClock::MAX };
        Recount { keyspace: Some(keyspace), until, kept: HashMap::new() }
    }

    /// Adopts the counts from a successful compaction, or restores the previous counts after a
    /// failure.
    pub(super) fn end(&mut self, keyspace: Keyspace, recount: Recount, done: bool) {
        self.counted[keyspace.slot()] |= done;
        let before = std::mem::take(&mut self.before_recount);
        let ledgers = if done { recount.kept } else { before };
        for (key, ledger) in ledgers {
            self.latest = self.latest.max(ledger.latest());
            let joined = self.ledgers.entry(key).or_default();
            let newer = std::mem::replace(joined, ledger);
            joined.boundary = joined.boundary.max(newer.boundary);
            joined.uncertain_until = joined.uncertain_until.max(newer.uncertain_until);
            newer.spans.iter().for_each(|span| joined.add(span.until, span.bytes));
        }
    }
}

impl Rows {
    /// The tables that have a horizon of their own, in no particular order.
    pub fn tables_with_own_horizon(&self) -> Vec<TableId> {
        self.meta_read().horizons.tables.keys().copied().collect()
    }

    /// The tables for which [`Rows::history`] may count versions, possibly with duplicates.
    pub fn tables_with_history(&self) -> Vec<TableId> {
        let garbage = lock(&self.inner.garbage);
        let ledgers = garbage.ledgers.keys().chain(garbage.before_recount.keys());
        ledgers.filter(|(keyspace, _)| *keyspace == Keyspace::Past).map(|(_, table)| *table).collect()
    }
}

/// Counts the entries retained by a full keyspace compaction.
#[derive(Debug, Default)]
pub(super) struct Recount {
    /// The keyspace being recounted, or `None` once the compaction has finished.
    keyspace: Option<Keyspace>,
    /// The latest timestamp that the recount covers. Later entries are counted when they are
    /// applied.
    until: TxClock,
    kept: HashMap<(Keyspace, TableId), Ledger>,
}

impl Recount {
    /// Counts an entry that the compaction keeps.
    pub(super) fn keep(&mut self, key: &[u8], value: ValuePrefix<'_>, horizons: &Horizons) {
        if let Some(mut kept) =
            self.keyspace.and_then(|keyspace| Superseded::of(keyspace, key, value, horizons))
        {
            // A tombstone that has outlived its table's history is waiting for other cells. If it
            // still counted as reclaimable, the reclaim would be repeated indefinitely.
            if kept.keyspace == Keyspace::Head && horizons.frees(kept.keyspace, kept.table, kept.at) {
                kept.table = REPLICATED_TOMBSTONES;
            }
            if kept.at <= self.until {
                self.kept.entry((kept.keyspace, kept.table)).or_default().count(kept);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::FilterUse;
    use crate::rows::codec::{encode_version, past_key, past_prefix};
    use crate::rows::retention::Retention;
    use std::sync::Arc;

    const T: TableId = TableId(1);

    fn seconds(seconds: u64) -> TxClock {
        TxClock(seconds * 1_000_000)
    }

    fn counted(garbage: &[(u64, u64)]) -> Garbage {
        let mut counts = Garbage::new(true);
        for (at, bytes) in garbage {
            let mut new = Additions::default();
            new.add(Superseded::new(Keyspace::Past, T, seconds(*at), *bytes));
            counts.add(new);
        }
        counts
    }

    fn past_entry(superseded_at: u64) -> (Vec<u8>, Vec<u8>) {
        let mut prefix = Vec::new();
        past_prefix(T, b"key", &mut prefix);
        let value =
            encode_version(seconds(superseded_at), None, &Default::default(), &mut Default::default());
        (past_key(&prefix, seconds(1)).to_vec(), value.to_vec())
    }

    fn up_to(at: u64) -> Horizons {
        Horizons { tables: [(T, seconds(at))].into(), ..Horizons::default() }
    }

    #[test]
    fn a_horizon_frees_what_was_superseded_before_it() {
        let counts = counted(&[(100, 7), (101, 1), (200, 20), (150, 10)]);
        let at = |horizon| counts.reclaimable(Keyspace::Past, &up_to(horizon));
        assert_eq!(at(100).freed, 0, "the span goes on to 101");
        assert_eq!(at(101), Reclaimable { freed: 8, kept: 30, counted: true });
        assert_eq!(at(199).freed, 18);
        assert_eq!(at(200), Reclaimable { freed: 38, kept: 0, counted: true });
        assert_eq!(counts.reclaimable(Keyspace::Head, &up_to(200)).freed, 0);
        assert!(counts.frees_between(T, seconds(101), seconds(150)));
        assert!(!counts.frees_between(T, seconds(101), seconds(149)));
        let history = counts.of_tables(&[T], &up_to(150));
        assert_eq!((history.freed, history.kept, history.kept_until), (18, Some(20), seconds(200)));
    }

    #[test]
    fn however_long_history_is_kept_its_counts_stay_small_and_much_garbage_is_freed_in_time() {
        let mut plan: Vec<(u64, u64)> = (0..10_000).map(|at| (at * 60, 1)).collect();
        plan.push((300_001, 1_000_000));
        let counts = counted(&plan);
        assert!(counts.ledgers[&(Keyspace::Past, T)].spans.len() <= SPANS_MAX);
        let freed = |horizon| counts.reclaimable(Keyspace::Past, &up_to(horizon)).freed;
        assert!(freed(300_000 - 3600) < 10_000);
        assert!(1_000_000 <= freed(300_010));
        assert_eq!(freed(600_000), 1_010_000);
    }

    #[test]
    fn a_background_compaction_does_not_change_the_count_of_a_full_compaction() {
        let mut counts = Garbage::new(false);
        let (retention, recount) =
            (Retention::new(up_to(0)), Arc::new(Mutex::new(counts.begin(Keyspace::Past))));
        let (key, value) = past_entry(200);
        let compact = |entries| {
            let drops = retention.rule(Keyspace::Past, 0, FilterUse::Compaction);
            assert!((0..entries).all(|_| !drops(&key, ValuePrefix::whole(&value))));
        };
        retention.count_with(Some(recount.clone()));
        compact(5);
        std::thread::scope(|scope| scope.spawn(|| compact(1)).join().unwrap());
        counts.end(Keyspace::Past, std::mem::take(&mut *lock(&recount)), true);
        assert_eq!(
            counts.reclaimable(Keyspace::Past, &up_to(0)).kept as usize,
            5 * (key.len() + value.len())
        );
    }

    #[test]
    fn a_compaction_counts_anew_what_was_there_before_it_and_a_failed_one_changes_nothing() {
        for done in [true, false] {
            let mut counts = counted(&[(100, 7), (200, 20)]);
            let mut recount = counts.begin(Keyspace::Past);
            let mut meanwhile = Additions::default();
            meanwhile.add(Superseded::new(Keyspace::Past, T, seconds(300), 5));
            counts.add(meanwhile);
            assert_eq!(counts.of_tables(&[T], &up_to(0)).kept, Some(32), "during the recount");
            for (key, value) in [200, 300].map(past_entry) {
                recount.keep(&key, ValuePrefix::whole(&value), &Horizons::default());
            }
            counts.end(Keyspace::Past, recount, done);
            let entry = (8 + 3 + 2 + 8) + 9;
            let kept = counts.reclaimable(Keyspace::Past, &up_to(0)).kept;
            assert_eq!(kept, if done { entry + 5 } else { 32 });
        }
    }
}
