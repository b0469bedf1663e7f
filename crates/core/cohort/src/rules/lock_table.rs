//! The lock table: an in-memory view of a cohort's intents, the rows that they lock, and the age of
//! each lock.
//!
//! The values to be written stay in the store. There are two lock tables. The sequencer's
//! [`LockTable`] reflects the proposed entries and determines which transactions must wait.
//! `AppliedLocks` in `shared` reflects the applied entries, and determines which reads must wait
//! and which transactions need recovery.

use crate::rules::entry::Intent;
use crate::rules::two_phase::{TxAttempt, TxKnowledge};
use bytes::Bytes;
use hashbrown::HashMap;
use skein_model::planted::{self, Bug};
use skein_model::system_tables::{ORIGINS, OUTCOMES, RANGES, STAGED_WRITES};
use skein_model::{Marker, RangeAction, RangeOp, TableId, TxClock, TxId, TxOutcome, VersionInfo};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use tokio::time::Instant;

/// A row, identified by its table and key.
pub type Row = (TableId, Bytes);

/// How an attempt locks one of its rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lock {
    /// The row must not change.
    Hold,
    /// The attempt writes a version.
    Write {
        /// Whether the version is a value, not a tombstone.
        live: bool,
        /// The version's metadata.
        info: VersionInfo,
    },
}

/// A transaction with an intent in this cohort.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreparedTx {
    /// The transaction ID.
    pub id: TxId,
    /// See [`Intent::fingerprint`].
    pub fingerprint: u64,
    /// The attempt, and whether it is prepared and staged here.
    pub attempt: TxAttempt,
    /// The commit timestamp, if the record remains only until all participants know the outcome.
    pub committed: Option<TxClock>,
    /// See [`Intent::participants`].
    pub participants: Vec<u32>,
    /// The transaction's rows in this cohort.
    pub rows: Vec<(Row, Lock)>,
    /// The intent's approximate size in the store, in bytes.
    pub bytes: usize,
}

impl PreparedTx {
    /// Extracts the parts of an intent that must stay in memory.
    pub fn of(held: &Intent, bytes: usize) -> PreparedTx {
        let holds = held.holds.iter().map(|row| (row.clone(), Lock::Hold));
        let writes = held.writes.iter().map(|write| {
            let lock = Lock::Write { live: write.value.is_some(), info: write.info };
            ((write.table, write.key.clone()), lock)
        });
        PreparedTx {
            id: held.id.clone(),
            fingerprint: held.fingerprint,
            attempt: TxAttempt {
                number: held.attempt,
                staged: held.staged,
                prepared: held.prepared,
                deadline: held.deadline,
                division: held.division,
            },
            committed: held.committed,
            participants: held.participants.clone(),
            // Copy the keys so that they do not keep the whole entry buffer alive.
            rows: holds
                .chain(writes)
                .map(|((table, key), lock)| ((table, Bytes::copy_from_slice(&key)), lock))
                .collect(),
            bytes,
        }
    }

    /// The tables on which the transaction holds a table-level lock.
    fn marked_tables(&self) -> impl Iterator<Item = TableId> {
        self.rows.iter().filter_map(|((table, key), _)| Some(Marker::of(*table, key)?.table))
    }

    /// The transaction's range operations.
    fn ranges(&self) -> impl Iterator<Item = RangeOp> {
        self.rows.iter().filter_map(|((table, key), _)| RangeOp::of(*table, key))
    }

    /// The record that remains at the anchor after the commit.
    pub fn as_committed(&self, time: TxClock) -> PreparedTx {
        let attempt = TxAttempt { prepared: None, deadline: None, ..self.attempt.clone() };
        PreparedTx { attempt, committed: Some(time), rows: Vec::new(), bytes: 64, ..self.clone() }
    }

    /// What can be inferred about the transaction from this record alone.
    pub fn known(&self) -> TxKnowledge {
        TxKnowledge {
            decided: self.committed.map(TxOutcome::Committed),
            given_up: 0,
            attempt: self.committed.is_none().then(|| self.attempt.clone()),
            fingerprint: self.fingerprint,
        }
    }
}

#[derive(Debug, Default)]
struct RowLocks {
    writer: Option<TxId>,
    holders: Vec<TxId>,
}

/// Whether a row is in an operation's range, or is one of the staged writes that it applies.
pub(crate) fn needs_row(range: &RangeOp, table: TableId, key: &[u8]) -> bool {
    match range.action {
        RangeAction::Apply { staging, .. } if table == STAGED_WRITES => staging.keys().contains(key),
        _ => range.contains(table, key),
    }
}

/// Frees most of the capacity that a large transaction has left behind in a map.
pub(crate) fn shrink_if_sparse<V>(rows: &mut HashMap<Row, V>) {
    const CAPACITY_MIN: usize = 512;
    if CAPACITY_MIN.max(8 * rows.len()) < rows.capacity() {
        rows.shrink_to(2 * rows.len());
    }
}

/// Prepared transactions by ID, and their locked rows.
#[derive(Debug, Default)]
pub struct LockTable {
    locks: BTreeMap<TxId, Arc<PreparedTx>>,
    rows: HashMap<Row, RowLocks>,
    /// The table-level locks taken by a [`Marker`].
    tables: BTreeMap<TableId, TxId>,
    /// The locked ranges. A hold on an index query locks the range of rows that it may return.
    ranges: Vec<(RangeOp, TxId)>,
    bytes: usize,
}

impl LockTable {
    /// Whether there are no locks.
    pub fn is_empty(&self) -> bool {
        self.locks.is_empty()
    }

    /// The number of transactions.
    pub fn len(&self) -> usize {
        self.locks.len()
    }

    /// The approximate size of all intents in the store, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The record of a transaction.
    pub fn get(&self, id: &TxId) -> Option<&Arc<PreparedTx>> {
        self.locks.get(id)
    }

    /// All transactions, in ID order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<PreparedTx>> {
        self.locks.values()
    }

    /// Adds a transaction, replacing any earlier record for it.
    pub fn insert(&mut self, intent: Arc<PreparedTx>) {
        self.remove(&intent.id);
        for (row, lock) in &intent.rows {
            let locked = self.rows.entry(row.clone()).or_default();
            match lock {
                Lock::Hold => locked.holders.push(intent.id.clone()),
                Lock::Write { .. } => locked.writer = Some(intent.id.clone()),
            }
        }
        self.tables.extend(intent.marked_tables().map(|table| (table, intent.id.clone())));
        let ranges =
            intent.ranges().filter(|range| range.action.writes() || !planted::is(Bug::ReleasedRange));
        self.ranges.extend(ranges.map(|range| (range, intent.id.clone())));
        self.bytes += intent.bytes;
        self.locks.insert(intent.id.clone(), intent);
    }

    /// Removes a transaction and its locks.
    pub fn remove(&mut self, id: &TxId) -> Option<Arc<PreparedTx>> {
        let intent = self.locks.remove(id)?;
        for (row, lock) in &intent.rows {
            let Some(locked) = self.rows.get_mut(row) else { continue };
            match lock {
                Lock::Hold => locked.holders.retain(|holder| holder != id),
                // Release the write lock only if this transaction still owns it. The next writer
                // may already have locked the row.
                Lock::Write { .. } => locked.writer = locked.writer.take().filter(|writer| writer != id),
            }
            if locked.writer.is_none() && locked.holders.is_empty() {
                self.rows.remove(row);
            }
        }
        shrink_if_sparse(&mut self.rows);
        self.tables.retain(|_, holder| holder != id);
        self.ranges.retain(|(_, holder)| holder != id);
        self.bytes -= intent.bytes;
        Some(intent)
    }

    /// Whether another transaction's lock prevents transaction `id` from locking the row:
    /// exclusively if `writes` is set, and in shared mode otherwise.
    pub fn blocks(&self, row: &Row, writes: bool, id: &TxId) -> bool {
        if self.rows.is_empty() {
            return false;
        }
        let other = |holder: &TxId| holder != id;
        let blocks = |locked: &RowLocks| {
            locked.writer.as_ref().is_some_and(other) || (writes && locked.holders.iter().any(other))
        };
        let locks_table = |table| self.tables.get(&table).is_some_and(other);
        let mut ranges = self
            .ranges
            .iter()
            .filter(|(range, holder)| other(holder) && (writes || range.action.writes()))
            .map(|(range, _)| range);
        if let Some(Marker { table, .. }) = Marker::of(row.0, &row.1) {
            locks_table(table)
                || ranges.any(|range| range.table == table)
                || self.rows.iter().any(|(row, locked)| row.0 == table && blocks(locked))
        } else if let Some(wanted) = RangeOp::of(row.0, &row.1) {
            !matches!(wanted.action, RangeAction::Finish(_))
                && (locks_table(wanted.table)
                    || ranges.any(|range| range.overlaps(&wanted))
                    || self
                        .rows
                        .iter()
                        .any(|(row, locked)| needs_row(&wanted, row.0, &row.1) && blocks(locked)))
        } else {
            locks_table(row.0)
                || ranges.any(|range| needs_row(range, row.0, &row.1))
                || self.rows.get(row).is_some_and(blocks)
        }
    }

    /// The prepare timestamp of the attempt that is going to write the row.
    pub fn writer(&self, row: &Row) -> Option<TxClock> {
        if self.rows.is_empty() {
            return None;
        }
        self.locks.get(self.rows.get(row)?.writer.as_ref()?)?.attempt.prepared
    }

    /// The earliest prepare timestamp of an undecided attempt.
    pub fn earliest(&self) -> Option<TxClock> {
        earliest(self.locks.values())
    }
}

fn earliest<'a>(locks: impl Iterator<Item = &'a Arc<PreparedTx>>) -> Option<TxClock> {
    locks.filter_map(|intent| intent.attempt.prepared).min()
}

/// The prepared transactions as of the last applied entry, used by readers and by the cell.
#[derive(Debug, Default)]
pub(crate) struct AppliedLocks {
    /// The transactions by ID, each with the time at which its attempt was first seen.
    locks: BTreeMap<TxId, (Arc<PreparedTx>, Instant)>,
    /// The rows to be written, in key order, with the prepare timestamp and the writer.
    writes: BTreeMap<TableId, BTreeMap<Bytes, (TxClock, TxId)>>,
    /// The prepare timestamp and writer for each table-level lock taken by a [`Marker`].
    tables: BTreeMap<TableId, (TxClock, TxId)>,
    /// The ranges whose rows are going to change, with the prepare timestamp and the writer.
    ranges: Vec<(RangeOp, (TxClock, TxId))>,
}

impl AppliedLocks {
    /// All transactions, in ID order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<PreparedTx>> {
        self.locks.values().map(|(intent, _)| intent)
    }

    /// All transactions, each with the moment at which its attempt was first seen.
    pub(crate) fn aged(&self) -> impl Iterator<Item = &(Arc<PreparedTx>, Instant)> {
        self.locks.values()
    }

    pub(crate) fn len(&self) -> usize {
        self.locks.len()
    }

    /// The record of a transaction.
    pub(crate) fn get(&self, id: &TxId) -> Option<&Arc<PreparedTx>> {
        self.locks.get(id).map(|(intent, _)| intent)
    }

    /// The earliest prepare timestamp of an undecided attempt.
    pub(crate) fn earliest(&self) -> Option<TxClock> {
        earliest(self.iter())
    }

    pub(crate) fn insert(&mut self, intent: Arc<PreparedTx>, now: Instant) {
        let before = self.remove(&intent.id);
        let since =
            before.filter(|(it, _)| it.attempt.number == intent.attempt.number).map(|(_, since)| since);
        if let Some(time) = intent.attempt.prepared {
            self.tables.extend(intent.marked_tables().map(|table| (table, (time, intent.id.clone()))));
            let ranges = intent.ranges().filter(|range| range.action.changes_rows());
            self.ranges.extend(ranges.map(|range| (range, (time, intent.id.clone()))));
            for ((table, key), lock) in &intent.rows {
                if let Lock::Write { .. } = lock {
                    self.writes.entry(*table).or_default().insert(key.clone(), (time, intent.id.clone()));
                }
            }
        }
        self.locks.insert(intent.id.clone(), (intent, since.unwrap_or(now)));
    }

    pub(crate) fn remove(&mut self, id: &TxId) -> Option<(Arc<PreparedTx>, Instant)> {
        let removed = self.locks.remove(id)?;
        self.tables.retain(|_, (_, holder)| holder != id);
        self.ranges.retain(|(_, (_, holder))| holder != id);
        for ((table, key), lock) in &removed.0.rows {
            if let (Lock::Write { .. }, Some(keys)) = (lock, self.writes.get_mut(table)) {
                // The next writer may have locked the row already, because one entry can unlock a
                // row and lock it again.
                if keys.get(key).is_some_and(|(_, writer)| writer == id) {
                    keys.remove(key);
                }
                if keys.is_empty() {
                    self.writes.remove(table);
                }
            }
        }
        Some(removed)
    }

    /// The transaction that is going to write the row, and its prepare timestamp.
    pub(crate) fn writer(&self, table: TableId, key: &[u8]) -> Option<&(TxClock, TxId)> {
        let of_row = self.writes.get(&table).and_then(|keys| keys.get(key));
        let of_ranges =
            self.ranges.iter().filter(|(range, _)| range.contains(table, key)).map(|(_, writer)| writer);
        // Use the latest lock. Several coexist only while the entry that releases the earlier ones
        // is being applied.
        of_row.into_iter().chain(self.tables.get(&table)).chain(of_ranges).max_by_key(|(time, _)| *time)
    }

    /// The tables with pending writes from prepared transactions.
    pub(crate) fn written_tables(&self) -> impl Iterator<Item = TableId> {
        self.writes.keys().copied().chain(self.ranges.iter().map(|(range, _)| range.table))
    }

    /// Whether a read of the row at this timestamp must wait.
    pub(crate) fn hinders(&self, table: TableId, key: &[u8], at: TxClock) -> bool {
        self.writer(table, key).is_some_and(|(time, _)| *time <= at)
    }

    /// Whether a scan of these rows at this timestamp must wait.
    pub(crate) fn hinders_scan(&self, table: TableId, from: &[u8], end: Option<&[u8]>, at: TxClock) -> bool {
        if [OUTCOMES, ORIGINS, RANGES].contains(&table) {
            return self.earliest().is_some_and(|time| time <= at);
        }
        if self.tables.get(&table).is_some_and(|(time, _)| *time <= at) {
            return true;
        }
        // A deletion leaves stale index entries, which are harmless, but staged writes add entries.
        let is_affected =
            |range: &RangeOp| range.touches(table, from, end) || table.is_index() && !range.action.deletes();
        if self.ranges.iter().any(|(range, (time, _))| *time <= at && is_affected(range)) {
            return true;
        }
        let Some(keys) = self.writes.get(&table) else { return false };
        if end.is_some_and(|end| end <= from) {
            return false;
        }
        let end = end.map_or(Bound::Unbounded, Bound::Excluded);
        keys.range::<[u8], _>((Bound::Included(from), end)).any(|(_, (time, _))| *time <= at)
    }

    /// The transactions that are prepared here.
    pub(crate) fn prepared(&self) -> Vec<TxId> {
        let prepared = |intent: &&Arc<PreparedTx>| intent.attempt.prepared.is_some();
        self.iter().filter(prepared).map(|intent| intent.id.clone()).collect()
    }

    /// Whether this transaction is prepared here.
    pub(crate) fn is_prepared(&self, id: &TxId) -> bool {
        self.get(id).is_some_and(|intent| intent.attempt.prepared.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T: TableId = TableId(1);

    fn row(key: &'static str) -> Row {
        (T, Bytes::from_static(key.as_bytes()))
    }

    fn intent(id: u8, time: u64, rows: &[(&'static str, Lock)]) -> Arc<PreparedTx> {
        Arc::new(PreparedTx {
            id: TxId::from_be_bytes(&[id]),
            fingerprint: 0,
            attempt: TxAttempt {
                number: 1,
                staged: None,
                prepared: Some(TxClock(time)),
                deadline: None,
                division: 0,
            },
            committed: None,
            participants: Vec::new(),
            rows: rows.iter().map(|(key, lock)| (row(key), *lock)).collect(),
            bytes: 10,
        })
    }

    const WRITE: Lock =
        Lock::Write { live: true, info: VersionInfo { author: None, ttl: None, origin: None } };

    #[test]
    fn a_write_blocks_all_others_and_a_hold_only_writes() {
        let (me, other) = (TxId::from_be_bytes(&[1]), TxId::from_be_bytes(&[2]));
        let mut locks = LockTable::default();
        locks.insert(intent(1, 5, &[("a", WRITE), ("b", Lock::Hold)]));
        assert!(locks.blocks(&row("a"), true, &other) && locks.blocks(&row("a"), false, &other));
        assert!(locks.blocks(&row("b"), true, &other) && !locks.blocks(&row("b"), false, &other));
        assert!(!locks.blocks(&row("a"), true, &me) && !locks.blocks(&row("b"), true, &me));
        assert!(!locks.blocks(&row("c"), true, &other));
        // A second shared lock on the row remains after the first is released.
        locks.insert(intent(2, 6, &[("b", Lock::Hold)]));
        locks.remove(&me);
        assert!(locks.blocks(&row("b"), true, &me) && !locks.blocks(&row("b"), true, &other));
        locks.remove(&other);
        assert!(locks.is_empty() && locks.bytes() == 0 && locks.rows.is_empty());
    }

    #[test]
    fn a_held_range_blocks_writes_inside_it_and_a_deleted_one_blocks_everything() {
        let other = TxId::from_be_bytes(&[2]);
        let range = |prefix: &str, action| {
            let op = RangeOp::new(T, skein_model::KeyRange::of_prefix(prefix.as_bytes()), action).row_op();
            (op.table, op.key)
        };
        let mut locks = LockTable::default();
        let rows = vec![
            (range("h", RangeAction::Hold), Lock::Hold),
            (range("d", RangeAction::Delete), WRITE),
            (row("w"), WRITE),
        ];
        let prepared = Arc::new(PreparedTx { rows, ..(*intent(1, 5, &[])).clone() });
        locks.insert(prepared.clone());
        let blocked = |key| [false, true].map(|writes| locks.blocks(&row(key), writes, &other));
        assert_eq!(["h1", "d1", "e"].map(blocked), [[false, true], [true, true], [false, false]]);
        let holds = |prefix| locks.blocks(&range(prefix, RangeAction::Hold), false, &other);
        assert_eq!(["h1", "d1", "w", "x"].map(holds), [false, true, true, false]);
        assert!(locks.blocks(&range("h1", RangeAction::Delete), true, &other));
        let mut applied = AppliedLocks::default();
        applied.insert(prepared, Instant::now());
        assert!(applied.hinders(T, b"d1", TxClock(5)) && !applied.hinders(T, b"h1", TxClock(5)));
        assert!(
            applied.hinders_scan(T, b"a", Some(b"d1"), TxClock(5))
                && !applied.hinders_scan(T, b"a", Some(b"d"), TxClock(5))
        );
    }

    #[test]
    fn staged_writes_are_applied_only_after_their_cohort_has_committed_them() {
        use skein_model::ranges::{StagedWrite, StagingId};
        let staged =
            StagedWrite { key: "a".into(), value: None, ttl: None, origin: None }.stage(StagingId(1), T);
        let mut locks = LockTable::default();
        let rows = vec![((staged.table, staged.key), WRITE)];
        locks.insert(Arc::new(PreparedTx { rows, ..(*intent(1, 5, &[])).clone() }));
        let must_wait = |staging| {
            let apply = RangeAction::Apply { staging: StagingId(staging), fires_triggers: true };
            let op = RangeOp::new(T, skein_model::KeyRange::ALL, apply).row_op();
            locks.blocks(&(op.table, op.key), true, &TxId::from_be_bytes(&[2]))
        };
        assert_eq!([1, 2].map(must_wait), [true, false]);
    }

    #[test]
    fn a_later_attempt_takes_the_place_of_the_earlier_one() {
        let mut locks = LockTable::default();
        locks.insert(intent(1, 5, &[("a", WRITE)]));
        locks.insert(intent(1, 9, &[("b", WRITE)]));
        assert_eq!((locks.writer(&row("a")), locks.writer(&row("b"))), (None, Some(TxClock(9))));
        assert_eq!((locks.len(), locks.bytes(), locks.earliest()), (1, 10, Some(TxClock(9))));
    }

    #[test]
    fn readers_wait_for_writes_at_or_before_their_time_and_for_no_holds() {
        let mut applied = AppliedLocks::default();
        applied.insert(intent(1, 5, &[("b", WRITE), ("h", Lock::Hold)]), Instant::now());
        assert!(applied.hinders(T, b"b", TxClock(5)) && !applied.hinders(T, b"b", TxClock(4)));
        assert!(!applied.hinders(T, b"h", TxClock(9)) && !applied.hinders(TableId(2), b"b", TxClock(9)));
        let scan = |from: &str, end: Option<&str>, at| {
            applied.hinders_scan(T, from.as_bytes(), end.map(str::as_bytes), TxClock(at))
        };
        assert!(scan("", None, 5) && scan("b", Some("c"), 9));
        assert!(
            !scan("", Some("b"), 9) && !scan("c", None, 9) && !scan("", None, 4) && !scan("c", Some("a"), 9)
        );
        // One entry may unlock a row and lock it again, and the new lock may be recorded first.
        applied.insert(intent(2, 7, &[("b", WRITE)]), Instant::now());
        applied.remove(&TxId::from_be_bytes(&[1]));
        assert!(applied.hinders(T, b"b", TxClock(7)) && !applied.hinders(T, b"b", TxClock(6)));
        applied.remove(&TxId::from_be_bytes(&[2]));
        assert!(!applied.hinders(T, b"b", TxClock(9)) && applied.writes.is_empty());
    }
}
