//! Reads, scans, index queries and watches. All of them record their results in the ledger.

use super::{COLOURS, RangeSite, index_of};
use crate::progress::soon;
use crate::rng::Rng;
use bytes::Bytes;
use skein_cell::{IndexQuery, RequestError, ScanRequest, ScanRow, WatchEvent, WatchRequest};
use skein_check::ranges::{LiveRow, Selection, Snapshot};
use skein_check::{Moment, Watched, When};
use skein_model::index::IndexKey;
use skein_model::{KeyRange, Order, RangeAction, RangeOp, Slice, TxClock};
use skein_values::Values;
use std::time::Duration;

/// The result of a read, and the operation that holds it.
pub(super) struct Reading {
    pub(super) snapshot: Snapshot,
    pub(super) hold: RangeOp,
}

/// The order of a read, and its maximum number of rows.
pub(super) type Limit = Option<(Order, usize)>;

/// The number of rows that are fetched at a time. It is small, so that chunks end inside ranges.
const CHUNK_ROWS: usize = 4;

pub(super) fn colour_of(value: &[u8]) -> Option<u8> {
    serde_json::from_slice::<serde_json::Value>(value).ok()?["colour"].as_u64()?.try_into().ok()
}

fn live_row(row: ScanRow) -> LiveRow {
    (row.key, row.time, row.value.map(|value| value.bytes).unwrap_or_default())
}

/// The part of a range that a read has covered when it stops at `last`.
pub(super) fn up_to(range: KeyRange, order: Order, last: &Bytes) -> KeyRange {
    match order {
        Order::Ascending => KeyRange { end: Some([&last[..], &[0]].concat().into()), ..range },
        Order::Descending => KeyRange { start: last.clone(), ..range },
    }
}

impl RangeSite {
    /// A timestamp at or just before a recent commit.
    pub(super) fn draw_time(&self, rng: &mut Rng) -> Option<TxClock> {
        let (times, among) = (self.shared.times.borrow(), if rng.one_in(2) { 4 } else { 100 });
        let time = *times.iter().nth_back(rng.below(times.len().min(among) as u64) as usize)?;
        Some(if rng.one_in(3) { time.prev() } else { time })
    }

    pub(super) async fn read_at_any_time(
        &self,
        rng: &mut Rng,
        selection: Selection,
    ) -> Result<(), RequestError> {
        let when = match rng.below(4) {
            0 => When::Present,
            1 => When::Within(2_000_000),
            _ => self.draw_time(rng).map_or(When::Present, When::At),
        };
        self.read(rng, selection, when).await.map(drop)
    }

    /// Reads some or all of a selection: one row, by key or by index, with or without a limit.
    pub(super) async fn read(
        &self,
        rng: &mut Rng,
        selection: Selection,
        when: When,
    ) -> Result<Reading, RequestError> {
        let order = if rng.one_in(3) { Order::Descending } else { Order::Ascending };
        let limit = Some((order, if rng.one_in(3) { rng.between(1, 3) as usize } else { usize::MAX }));
        match rng.below(8) {
            0 => Box::pin(self.read_row(rng, selection, when)).await,
            1..4 if self.ledger.indexed.contains(&selection.table) => {
                Box::pin(self.query(rng, selection, when, limit)).await
            }
            _ => Box::pin(self.scan(selection, when, limit)).await,
        }
    }

    async fn read_row(
        &self,
        rng: &mut Rng,
        selection: Selection,
        when: When,
    ) -> Result<Reading, RequestError> {
        let (row, fresh_from) = (super::writes::draw_row(rng, &selection), self.fresh_from(when));
        let (table, key) = (row.table, row.key.clone());
        let read = match when {
            When::Within(age) => {
                Box::pin(self.cell.read_recent(table, key, Duration::from_micros(age), soon())).await?
            }
            _ => Box::pin(self.cell.read(table, key, when.time(), soon())).await?,
        };
        let rows = Vec::from_iter(read.value.map(|value| (row.key.clone(), read.time, value.bytes)));
        let snapshot =
            Snapshot { selection: super::writes::only(&row), at: read.read_time, rows, fresh_from };
        Ok(self.record("reads", snapshot, Order::Ascending, RangeAction::Hold))
    }

    pub(super) async fn scan(
        &self,
        mut selection: Selection,
        when: When,
        limit: Limit,
    ) -> Result<Reading, RequestError> {
        let ((order, rows_max), fresh_from) =
            (limit.unwrap_or((Order::Ascending, usize::MAX)), self.fresh_from(when));
        let KeyRange { start, end } = selection.keys.clone();
        let mut request =
            ScanRequest { order, keys_only: false, ..ScanRequest::keys(selection.table, start, end) };
        request.window.until = when.time();
        let mut scan = match when {
            When::Within(age) => {
                Box::pin(self.cell.scan_recent(request, Duration::from_micros(age), soon())).await?
            }
            _ => self.cell.scan(request, soon()).await?,
        };
        let mut rows = Vec::new();
        while rows.len() < rows_max
            && let chunk @ [_, ..] = &Box::pin(scan.next(CHUNK_ROWS, 1 << 20)).await?[..]
        {
            rows.extend(chunk.iter().cloned().map(live_row));
        }
        rows.truncate(rows_max);
        if let Some((last, ..)) = rows.get(rows_max - 1) {
            selection.keys = up_to(selection.keys, order, last);
        }
        let snapshot = Snapshot { selection, at: scan.until(), rows, fresh_from };
        Ok(self.record("scans", snapshot, order, RangeAction::Hold))
    }

    async fn query(
        &self,
        rng: &mut Rng,
        mut selection: Selection,
        when: When,
        limit: Limit,
    ) -> Result<Reading, RequestError> {
        let ((order, rows_max), fresh_from) =
            (limit.unwrap_or((Order::Ascending, usize::MAX)), self.fresh_from(when));
        let from = rng.below(COLOURS) as u8;
        let (to, index) = (from + rng.between(1, 2) as u8, index_of(selection.table));
        let [first, end] = [from, to].map(|colour| IndexKey::of(&colour.to_string()));
        let mut entries = IndexKey::keys_between(first.as_ref(), end.as_ref());
        let mut of_model = KeyRange { start: vec![from].into(), end: Some(vec![to].into()) };
        let (table, keys, at) = (selection.table, entries.clone(), when.time());
        let query = IndexQuery { table, index: index.clone(), keys, also: Vec::new(), order, at };
        let Ok(mut scan) = Values::new(self.cell.clone()).query_index(query, soon()).await? else {
            return Err(RequestError::Damaged { detail: format!("the index of {table} is no longer ready") });
        };
        let mut found = Vec::new();
        while found.len() < rows_max
            && let chunk @ [_, ..] = &Box::pin(scan.next(CHUNK_ROWS, 1 << 20)).await?[..]
        {
            let selected = chunk.iter().filter(|(_, row)| selection.keys.contains(&row.key));
            found.extend(selected.map(|(entry, row)| (entry.clone(), live_row(row.clone()))));
        }
        found.truncate(rows_max);
        if let Some((entry, (key, _, value))) = found.get(rows_max - 1) {
            entries = up_to(entries, order, entry);
            of_model = up_to(of_model, order, &Selection::entry(colour_of(value).unwrap_or_default(), key));
        }
        selection.entries = Some(of_model);
        let rows = found.into_iter().map(|(_, row)| row).collect();
        let snapshot = Snapshot { selection, at: scan.until(), rows, fresh_from };
        Ok(self.record("queries", snapshot, order, RangeAction::HoldIndex { index: index.rows, entries }))
    }

    /// See [`Snapshot::fresh_from`].
    fn fresh_from(&self, when: When) -> Moment {
        if when == When::Present { self.shared.invoked() } else { 0 }
    }

    fn record(&self, what: &'static str, mut snapshot: Snapshot, order: Order, hold: RangeAction) -> Reading {
        if order == Order::Descending {
            snapshot.rows.reverse();
        }
        self.shared.count(what);
        self.shared.trace.say(|| format!("client: {snapshot:?}"));
        self.ledger.history.borrow_mut().snapshots.push(snapshot.clone());
        let hold = RangeOp::new(snapshot.selection.table, snapshot.selection.keys.clone(), hold);
        Reading { snapshot, hold }
    }

    /// Watches a range until a closed timestamp satisfies `is_enough`.
    pub(super) async fn watch(
        &self,
        Selection { table, keys, .. }: &Selection,
        mut since: Option<TxClock>,
        mut is_enough: impl FnMut(TxClock) -> bool,
    ) -> Result<(), RequestError> {
        let (table, KeyRange { start: key, end }) = (*table, keys.clone());
        let request = WatchRequest { table, since, key, end, slice: Slice::ALL };
        let (mut watch, mut versions) = (self.cell.watch(request, soon()).await?, Vec::new());
        loop {
            let event = watch.next(CHUNK_ROWS, 1 << 20).await;
            self.shared.trace.say(|| format!("watcher of {table} {keys} since {since:?}: {event:?}"));
            let closed = match event {
                Ok(WatchEvent::Rows(rows)) => {
                    self.shared.tally.borrow_mut().add("versions watched", rows.len() as u64);
                    versions.extend(
                        rows.into_iter().map(|row| (row.key, row.time, row.value.map(|it| it.bytes))),
                    );
                    continue;
                }
                Ok(WatchEvent::Closed(time)) => Ok(time),
                Err(error) => Err(error),
            };
            if let Some(from) = since {
                let (versions, to) = (std::mem::take(&mut versions), closed.as_ref().ok().copied());
                let watched = Watched { table, from, versions, to };
                self.ledger.history.borrow_mut().watched.push((keys.clone(), watched));
            }
            if is_enough(*since.insert(closed?)) {
                return Ok(());
            }
        }
    }
}
