//! A cache of key ranges without live rows (*gaps*), which scans seek past, like the range
//! tombstones that RocksDB's iterators skip.
//!
//! Tombstones stay until the horizon passes them, so the head of a queue may follow millions. A
//! scan that meets a long run of them records the run, and a range deletion records its range. A
//! write of a value splits its gap. Each tombstone is therefore visited about once per process.

use super::heads::{Head, heads};
use super::removals::Removals;
use super::{Changes, Rows, RowsError, ScanSpec, lock};
use bytes::Bytes;
use skein_model::index::split_key;
use skein_model::{KeyRange, Order, RangeOp, Slice, TableId, TxClock};
use std::collections::BTreeMap;

/// The number of consecutive deleted rows that are worth a seek.
pub(super) const RUN_MIN: usize = 64;
/// The maximum number of gaps per table.
const GAPS_MAX: usize = 1024;

/// A key range in which no row of a slice has a value, at any timestamp from `since` onwards.
#[derive(Debug, Clone)]
struct Gap {
    keys: KeyRange,
    slice: Slice,
    since: TxClock,
    /// When a scan last used the gap, according to [`Gaps::clock`].
    used: u64,
}

/// The gaps of one store.
#[derive(Default)]
pub(super) struct Gaps {
    /// Each table's gaps, which are disjoint and in key order.
    tables: BTreeMap<TableId, Vec<Gap>>,
    /// The ranges that scans are exploring. A concurrent write shortens its range, or empties it.
    explored: BTreeMap<u64, (TableId, Order, Option<KeyRange>)>,
    clock: u64,
}

fn non_empty(start: Bytes, end: Option<Bytes>) -> Option<KeyRange> {
    Some(KeyRange { start, end }).filter(|keys| keys.contains(&keys.start))
}

/// The parts of `keys` that a scan visits before and after `middle`, which must overlap `keys`.
fn around(keys: &KeyRange, middle: &KeyRange, order: Order) -> [Option<KeyRange>; 2] {
    let below = non_empty(keys.start.clone(), Some(middle.start.clone()));
    let above = middle.end.clone().and_then(|end| non_empty(end, keys.end.clone()));
    match order {
        Order::Ascending => [below, above],
        Order::Descending => [above, below],
    }
}

/// The part of `keys` that a scan visits from one of its rows onwards.
fn onwards(keys: &KeyRange, row: &[u8], order: Order) -> KeyRange {
    let KeyRange { start, end } = KeyRange::of_key(row);
    match order {
        Order::Ascending => KeyRange { start, end: keys.end.clone() },
        Order::Descending => KeyRange { start: keys.start.clone(), end },
    }
}

impl Gaps {
    /// The gap that a scan can skip at the beginning of these keys.
    fn find(&mut self, table: TableId, keys: &KeyRange, order: Order, spec: &ScanSpec) -> Option<Gap> {
        let gaps = self.tables.get_mut(&table)?;
        let after = gaps.partition_point(|gap| match order {
            Order::Ascending => gap.keys.start <= keys.start,
            Order::Descending => keys.end.as_ref().is_none_or(|end| gap.keys.start < *end),
        });
        let gap = gaps.get_mut(after.checked_sub(1)?)?;
        let is_first = gap.keys.overlaps(keys) && around(keys, &gap.keys, order)[0].is_none();
        if !is_first || spec.window.until < gap.since || !gap.slice.covers(spec.slice) {
            return None;
        }
        self.clock += 1;
        gap.used = self.clock;
        Some(gap.clone())
    }

    /// Adds a gap, and merges it with those that it overlaps or adjoins.
    fn insert(&mut self, table: TableId, keys: KeyRange, slice: Slice, since: TxClock) {
        self.clock += 1;
        let gaps = self.tables.entry(table).or_default();
        let first = gaps.partition_point(|gap| gap.keys.end.as_ref().is_some_and(|end| *end < keys.start));
        let end = gaps.partition_point(|gap| keys.end.as_ref().is_none_or(|end| gap.keys.start <= *end));
        let mut new = Gap { keys, slice, since, used: self.clock };
        for old in gaps.drain(first..end) {
            let Some(slice) = new.slice.both(old.slice) else { continue };
            let end = new.keys.end.zip(old.keys.end).map(|(new, old)| new.max(old));
            let keys = KeyRange { start: new.keys.start.min(old.keys.start), end };
            new = Gap { keys, slice, since: new.since.max(old.since), used: new.used };
        }
        gaps.insert(first, new);
        evict(gaps);
    }

    /// Records that a row has received a value.
    fn split(&mut self, table: TableId, key: &[u8]) {
        for (_, order, explored) in self.explored.values_mut().filter(|(of, ..)| *of == table) {
            if let Some(keys) = explored.take_if(|keys| keys.contains(key)) {
                [*explored, _] = around(&keys, &KeyRange::of_key(key), *order);
            }
        }
        let Some(gaps) = self.tables.get_mut(&table) else { return };
        let Some(at) = gaps.partition_point(|gap| gap.keys.start <= key).checked_sub(1) else { return };
        if gaps[at].keys.contains(key) {
            let gap = gaps[at].clone();
            let [below, above] = around(&gap.keys, &KeyRange::of_key(key), Order::Ascending);
            // Only one part inherits the rank, so that the fragments are evicted first.
            let parts = below.into_iter().chain(above).zip([gap.used, 0]);
            gaps.splice(at..=at, parts.map(|(keys, used)| Gap { keys, used, ..gap }));
            evict(gaps);
        }
    }

    /// Follows a batch of changes. Must be called after the engine has written the batch, and
    /// before any scan may read at the batch's timestamps.
    pub(super) fn follow(&mut self, changes: &Changes<'_>, deletions: Vec<(RangeOp, TxClock)>) {
        if !changes.raw.is_empty() {
            self.tables.clear();
            self.explored.clear();
        }
        for (RangeOp { table, keys, slice, .. }, time) in deletions {
            let has_all = slice.covers(Slice::of_range(table, &keys.start, keys.end.as_deref()));
            if keys.contains(&keys.start) {
                self.insert(table, keys, if has_all { Slice::ALL } else { slice }, time);
            }
        }
        if self.tables.is_empty() && self.explored.is_empty() {
            return;
        }
        let of_commits = changes.commits.iter().flat_map(|commit| &commit.writes);
        let writes = of_commits.chain(changes.versions.iter().map(|(_, write)| write));
        writes.filter(|write| write.value.is_some()).for_each(|write| self.split(write.table, write.key));
    }
}

/// If there are too many gaps, removes the half that has been unused for longest.
fn evict(gaps: &mut Vec<Gap>) {
    if GAPS_MAX < gaps.len() {
        let mut ranks = Vec::from_iter(gaps.iter().map(|gap| gap.used));
        let median = *ranks.select_nth_unstable(GAPS_MAX / 2).1;
        gaps.retain(|gap| median < gap.used);
    }
}

/// The deleted rows that a scan has passed so far.
struct Run {
    /// The keys that follow the run.
    rest: Option<KeyRange>,
    slice: Slice,
    since: TxClock,
    /// Whether the run is long enough to be recorded.
    is_long: bool,
}

impl Run {
    fn rely_on(&mut self, gap: &Gap) {
        self.slice = self.slice.both(gap.slice).unwrap_or(gap.slice);
        (self.since, self.is_long) = (self.since.max(gap.since), true);
    }
}

impl Rows {
    /// Whether any gaps are known in a table.
    pub(super) fn has_gaps(&self, table: TableId) -> bool {
        lock(&self.inner.gaps).tables.contains_key(&table)
    }

    /// Removes a known gap from the beginning of a scan's remaining keys.
    pub(super) fn after_gap(&self, spec: &ScanSpec, keys: KeyRange) -> Option<KeyRange> {
        let Some(gap) = lock(&self.inner.gaps).find(spec.table, &keys, spec.order, spec) else {
            return Some(keys);
        };
        let [_, rest] = around(&keys, &gap.keys, spec.order);
        rest
    }

    /// Passes the deleted rows at the beginning of `keys`, records them as a gap, and returns the
    /// remaining keys. Stops early once `budget` entries have been examined.
    pub(super) fn explore_gap(
        &self,
        spec: &ScanSpec,
        removals: &Removals,
        keys: KeyRange,
        budget: &mut usize,
    ) -> Result<Option<KeyRange>, RowsError> {
        // The range is registered before the view is opened, so that no write is missed.
        let id = {
            let gaps = &mut *lock(&self.inner.gaps);
            gaps.clock += 1;
            gaps.explored.insert(gaps.clock, (spec.table, spec.order, Some(keys.clone())));
            gaps.clock
        };
        let mut run =
            Run { rest: Some(keys.clone()), slice: Slice::ALL, since: TxClock::ZERO, is_long: false };
        let extended = self.extend_run(spec, removals, &mut run, budget);
        let mut gaps = lock(&self.inner.gaps);
        let unwritten = gaps.explored.remove(&id).and_then(|(.., unwritten)| unwritten);
        extended?;
        let [passed, _] =
            run.rest.as_ref().map_or([Some(keys.clone()), None], |rest| around(&keys, rest, spec.order));
        if run.is_long
            && let Some(keys) = passed.zip(unwritten).and_then(|(passed, it)| passed.intersection(&it))
        {
            gaps.insert(spec.table, keys, run.slice, run.since);
        }
        Ok(run.rest)
    }

    fn extend_run(
        &self,
        spec: &ScanSpec,
        removals: &Removals,
        run: &mut Run,
        budget: &mut usize,
    ) -> Result<(), RowsError> {
        let (table, order, view) = (spec.table, spec.order, self.engine().view()?);
        let find = |table, keys: &KeyRange, order| lock(&self.inner.gaps).find(table, keys, order, spec);
        let indexed = self.indexed_table_with_deletion(table);
        'seek: while let Some(keys) = run.rest.take() {
            if let Some(gap) = find(table, &keys, order) {
                run.rely_on(&gap);
                [_, run.rest] = around(&keys, &gap.keys, order);
                continue;
            }
            for (passed, head) in (1..).zip(heads(&*view, table, &keys, order)) {
                let Head { ref key, time, live, .. } = head?;
                run.is_long |= RUN_MIN / 2 < passed;
                if *budget == 0 || spec.window.until < time {
                    run.rest = Some(onwards(&keys, key, order));
                    return Ok(());
                }
                *budget -= 1;
                if passed % RUN_MIN == 0 && find(table, &onwards(&keys, key, order), order).is_some() {
                    run.rest = Some(onwards(&keys, key, order));
                    continue 'seek;
                }
                if !live || removals.is_erased(key, time) {
                    run.since = run.since.max(time);
                } else if let Some(deletion) = removals.deletion(key, time, spec.window.until) {
                    run.since = run.since.max(deletion.time);
                } else if let Some(indexed) = indexed
                    && let Some((index_key, row)) = split_key(key)
                    && let Some(gap) = find(indexed, &KeyRange::of_key(&row), Order::Ascending)
                {
                    // The entry outlives its row only until the deletion has been finished.
                    run.rely_on(&gap);
                    let end = index_key.end_of_rows(&row, &gap.keys).filter(|end| key < end);
                    if let (Some(end), Order::Ascending) = (end, order) {
                        run.rest = non_empty(end, keys.end.clone());
                        continue 'seek;
                    }
                } else {
                    run.rest = Some(onwards(&keys, key, order));
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// If `index` belongs to a table with a pending range deletion, returns that table.
    pub(super) fn indexed_table_with_deletion(&self, index: TableId) -> Option<TableId> {
        let pending = index.is_index().then(|| self.pending_ranges())?;
        let mut tables = pending.iter().filter(|range| range.op.action.deletes()).map(|range| range.op.table);
        tables.find(|table| *table != index && self.with_hidden_tables(*table).contains(&index))
    }
}
