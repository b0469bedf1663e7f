//! Reads and writes of rows that are replicated between cells.

use super::View;
use crate::http::body::Body;
use crate::http::headers::{RequestHeaders, clip};
use crate::http::problem::{HttpResult, Kind, Problem};
use crate::http::rows::{CELL, GeoHeaders, ORIGIN_TX_CLOCK, add_headers, header};
use crate::state::extensions::{AwaitCopies, Replication};
use bytes::Bytes;
use http::Response;
use http::header::{HeaderValue, VARY};
use skein_catalog::geo::group::GeoGroup;
use skein_cell::{RequestError, WatchEvent};
use skein_model::access::{Action, TableRef};
use skein_model::{CellId, KeyRange, RowOp, TableId, TxClock};
use std::collections::BTreeSet;

/// A write to replicated rows, and the acknowledgements that it waits for.
pub struct GeoWrite(Option<AwaitCopies>);

/// Ends a watch before it delivers anything beyond versions that replication has skipped.
pub(crate) struct GapDetector {
    replication: Option<Box<dyn Replication>>,
    table: TableId,
    keys: KeyRange,
    /// The timestamp after which the client expects every version; zero until the first checkpoint
    /// of a watch that has no start.
    since: TxClock,
}

impl GapDetector {
    /// Describes the gap, if the client would miss versions by receiving this event.
    pub(crate) async fn check(&mut self, event: &WatchEvent) -> Result<Option<String>, RequestError> {
        let until = match event {
            WatchEvent::Closed(time) if self.since == TxClock::ZERO => {
                self.since = *time;
                return Ok(None);
            }
            WatchEvent::Closed(time) => *time,
            WatchEvent::Rows(rows) => rows.iter().map(|row| row.time).max().unwrap_or_default(),
        };
        let Some(replication) = self.replication.as_ref().filter(|_| self.since != TxClock::ZERO) else {
            return Ok(None);
        };
        let gap = replication.last_gap(self.table, &self.keys, Some(until)).await?;
        Ok((self.since < gap).then(|| describe_gap(gap)))
    }
}

fn describe_gap(gap: TxClock) -> String {
    format!(
        "Replication skipped versions of this table up to {gap}, so this cell's history is complete only \
         after that timestamp. The cell that accepted the writes may still have them."
    )
}

impl View<'_> {
    /// Rejects a request that is meant for another cell.
    pub(crate) fn check_cell(&self, value: &HeaderValue) -> HttpResult<()> {
        let (text, own) = (String::from_utf8_lossy(value.as_bytes()), self.state.cell.cell());
        match text.parse::<CellId>() {
            Ok(cell) if cell == own => Ok(()),
            Ok(cell) => {
                let mut problem = Problem::new(
                    Kind::OtherCell,
                    format!(
                        "This is cell {own}, not {cell}. Timestamps and transaction IDs are valid only in \
                         their own cell. Nothing changed. Send the request to that cell, or read the rows \
                         again here."
                    ),
                );
                problem.headers.push(header(CELL, own));
                Err(problem)
            }
            Err(why) => Err(Problem::bad_request(format!("Bad Cell: {} ({why})", clip(&text)))),
        }
    }

    /// Makes the request's writes to replicated rows follow this timestamp.
    pub(crate) async fn order_writes_after(&self, time: TxClock) -> HttpResult<()> {
        Ok(self.state.cell.order_writes_after(time, self.deadline()).await?)
    }

    /// Whether a read of this row needs [`View::prepare_rows`].
    #[inline]
    pub(crate) fn concerns_groups(&self, table: TableId, key: &[u8], headers: &RequestHeaders<'_>) -> bool {
        headers.after.is_some() || self.state.catalog.borrow().geo.range_of(table, key).is_some()
    }

    /// Rejects rows whose initial copy is incomplete, and waits for the write in `After`.
    pub(crate) async fn prepare_rows(
        &self,
        rows: &[(TableId, Bytes)],
        headers: &RequestHeaders<'_>,
    ) -> HttpResult<GeoHeaders> {
        let catalog = self.state.catalog.borrow().clone();
        let (mut ranges, mut are_all_copied) = (BTreeSet::new(), true);
        for (table, key) in rows {
            let range = catalog.geo.range_of(*table, key);
            if range.is_some() || headers.after.is_some() {
                self.check(&Action::Get(TableRef::Table(*table), key))?;
            }
            are_all_copied &= range.is_some();
            ranges.extend(range.map(|(_, range)| (*table, range.share.keys.clone())));
        }
        let found = self.prepare(&Vec::from_iter(ranges), headers).await?;
        Ok(if are_all_copied { found } else { Vec::new() })
    }

    /// Like `prepare_rows`, for a scan or a watch.
    pub async fn prepare_range(
        &self,
        table: TableId,
        keys: KeyRange,
        headers: &RequestHeaders<'_>,
    ) -> HttpResult<GeoHeaders> {
        let is_copied = |group: &GeoGroup| {
            group.ranges.iter().any(|it| it.share.table == table && it.share.keys.overlaps(&keys))
        };
        let is_copied = self.state.catalog.borrow().geo.groups.values().any(|group| is_copied(group));
        if is_copied || headers.after.is_some() {
            let (start, end) = (&keys.start[..], keys.end.as_deref());
            self.check(&Action::Read { table: TableRef::Table(table), start, end })?;
        }
        self.prepare(is_copied.then_some((table, keys)).as_slice(), headers).await
    }

    /// Prepares a read of replicated rows. Every entry in `keys` must overlap a replication group.
    async fn prepare(
        &self,
        keys: &[(TableId, KeyRange)],
        headers: &RequestHeaders<'_>,
    ) -> HttpResult<GeoHeaders> {
        if !keys.is_empty() || headers.after.is_some() {
            self.replication()?.await_readable(self, keys, headers.after).await?;
        }
        let vary = (VARY, HeaderValue::from_static("Cell, After"));
        let cell = (!keys.is_empty()).then(|| header(CELL, self.state.cell.cell()));
        Ok(cell.map_or_else(Vec::new, |cell| vec![cell, vary]))
    }

    /// Rejects a read of every version after `since` if replication has skipped some of them. Zero
    /// stands for the start of the retained history.
    pub(crate) async fn check_no_gap(
        &self,
        table: TableId,
        keys: &KeyRange,
        since: TxClock,
    ) -> HttpResult<()> {
        let Ok(replication) = self.replication() else { return Ok(()) };
        let since = match since {
            TxClock::ZERO => self.schema().retain(table).oldest_readable(self.state.cell.now()),
            since => since,
        };
        let gap = replication.last_gap(table, keys, None).await?;
        if gap <= since {
            return Ok(());
        }
        Err(Problem::new(Kind::HistoryGone, describe_gap(gap)).member("oldest", gap.0))
    }

    /// Like [`View::check_no_gap`], for the events of a watch that starts after `since`.
    pub(crate) fn gap_detector(&self, table: TableId, keys: KeyRange, since: Option<TxClock>) -> GapDetector {
        let replication = self.replication().ok().map(Replication::boxed);
        GapDetector { replication, table, keys, since: since.unwrap_or_default() }
    }

    /// Validates `Copies` before anything is written. Returns `None` if the write does not involve
    /// a replication group.
    #[inline]
    pub fn plan_write(
        &self,
        ops: &[RowOp],
        headers: &RequestHeaders<'_>,
    ) -> HttpResult<Option<Box<GeoWrite>>> {
        let Some(copies) = headers.copies else {
            let geo = &self.state.catalog.borrow().geo;
            let is_copied = |op: &RowOp| op.op.writes() && geo.ranges_touched_by(op).next().is_some();
            return Ok(
                (!geo.groups.is_empty() && ops.iter().any(is_copied)).then(|| Box::new(GeoWrite(None)))
            );
        };
        // Check permissions before validating `Copies`, because a validation error would reveal
        // information about the replication groups.
        for op in ops.iter().filter(|op| op.op.writes()) {
            let (table, key) = op.range().map_or((op.table, op.key.clone()), |it| (it.table, it.keys.start));
            self.check(&Action::Write(TableRef::Table(table), &key))?;
        }
        Ok(Some(Box::new(GeoWrite(Some(self.replication()?.plan_copies(ops, copies)?)))))
    }

    /// Waits for the write committed at `time` to be replicated as requested, and completes the
    /// response.
    pub(crate) async fn finish_write(&self, write: GeoWrite, time: TxClock, response: &mut Response<Body>) {
        add_headers(response, self.describe_write(time));
        if let Some(await_copies) = write.0 {
            await_copies(self, time, response).await;
        }
    }

    /// The cell and the origin of the write committed at `time`. Empty if the cell is not in a
    /// group.
    pub(crate) fn describe_write(&self, time: TxClock) -> GeoHeaders {
        let catalog = self.state.catalog.borrow();
        if catalog.geo.groups.is_empty() {
            return Vec::new();
        }
        let origin = catalog.home().origin(None, time);
        vec![header(CELL, self.state.cell.cell()), header(ORIGIN_TX_CLOCK, origin)]
    }

    /// The error for a failed write. If another cell is the writer, the error identifies that cell.
    #[cold]
    pub(super) fn write_problem(&self, error: RequestError) -> Box<Problem> {
        let RequestError::WrittenElsewhere { group, writer } = &error else { return error.into() };
        let member =
            self.catalog().geo.groups.get(group).and_then(|it| it.document.cells.get(writer).cloned());
        let mut problem = Box::<Problem>::from(error);
        if let Some(member) = member {
            problem.detail.push_str(&format!(" That cell is at {}.", member.at.join(", ")));
            problem.members.push(("at", serde_json::json!(member.at).to_string().into()));
        }
        problem
    }

    /// Checks that this cell accepts writes to a range. Used by requests that scan a range and then
    /// write the rows found, which would otherwise appear to succeed on a read-only copy if the
    /// scan is empty.
    pub async fn check_written_here(&self, table: TableId, keys: KeyRange) -> HttpResult<()> {
        let catalog = self.catalog();
        for group in catalog.geo.groups.values() {
            let range = group.ranges.iter().find(|it| it.share.table == table && it.share.keys.covers(&keys));
            if let Some(writer) = range.and_then(|range| range.writer()).filter(|writer| *writer != group.me)
            {
                let (group, writer) = (group.name.clone(), writer.to_owned());
                return Err(self.write_problem(RequestError::WrittenElsewhere { group, writer }));
            }
        }
        if catalog.geo.filling(table, &keys).is_none() {
            return Ok(());
        }
        self.replication()?.await_readable(self, &[(table, keys)], None).await
    }
}
