//! Rows that a group copies between cells, as one request may read and write them.

use super::View;
use crate::http::body::Body;
use crate::http::copies::{CELL, CELL_LAG, COPIES, ORIGIN_TX_CLOCK, copies_text, parse_after, parse_copies};
use crate::http::headers::{RequestHeaders, clip};
use crate::http::problem::{Answer, Kind, Problem};
use bytes::Bytes;
use http::header::{HeaderName, HeaderValue, VARY};
use http::{Response, StatusCode};
use skein_catalog::geo::group::GeoGroup;
use skein_cell::{ReadReply, RequestError};
use skein_geo::{Arrival, CopiesPlan};
use skein_model::access::{Action, TableRef};
use skein_model::{CellId, KeyRange, Origin, RowOp, TableId, TxClock};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// How long a refused read waits for the progress of the first copy.
const PROGRESS_WITHIN: Duration = Duration::from_millis(500);

/// The headers that an answer about rows in groups has in addition.
pub(crate) type GroupHeaders = Vec<(HeaderName, HeaderValue)>;

/// A write that concerns groups, and the copies that it waits for.
pub(crate) struct GeoWrite(Option<(CopiesPlan, Duration)>);

fn header(name: HeaderName, value: impl ToString) -> Option<(HeaderName, HeaderValue)> {
    Some((name, HeaderValue::try_from(value.to_string()).ok()?))
}

/// Adds headers to an answer.
pub(crate) fn add_headers(response: &mut Response<Body>, headers: GroupHeaders) {
    for (name, value) in headers {
        response.headers_mut().append(name, value);
    }
}

impl View<'_> {
    /// Refuses a request that is meant for another cell.
    pub(crate) fn check_cell(&self, value: &HeaderValue) -> Answer<()> {
        let (text, own) = (String::from_utf8_lossy(value.as_bytes()), self.state.cell.cell());
        match text.parse::<CellId>() {
            Ok(cell) if cell == own => Ok(()),
            Ok(cell) => {
                let mut problem = Problem::new(
                    Kind::OtherCell,
                    format!(
                        "This is the cell {own}, not {cell}. Times and transaction IDs count only in their own cell. \
                         Nothing changed. Send the request there, or read the rows again here."
                    ),
                );
                problem.headers.extend(header(CELL, own));
                Err(problem)
            }
            Err(why) => Err(Problem::bad_request(format!("Bad Cell: {} ({why})", clip(&text)))),
        }
    }

    /// Whether a read of this row needs [`View::prepare_rows`].
    #[inline]
    pub(crate) fn concerns_groups(&self, table: TableId, key: &[u8], headers: &RequestHeaders<'_>) -> bool {
        headers.after.is_some() || self.state.catalog.borrow().geo.range_of(table, key).is_some()
    }

    /// Refuses rows whose first copy is not complete, and waits for the write in `After`.
    pub(crate) async fn prepare_rows(
        &self,
        rows: &[(TableId, Bytes)],
        headers: &RequestHeaders<'_>,
    ) -> Answer<GroupHeaders> {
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

    /// The same for a scan or a watch.
    pub(crate) async fn prepare_range(
        &self,
        table: TableId,
        keys: KeyRange,
        headers: &RequestHeaders<'_>,
    ) -> Answer<GroupHeaders> {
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

    /// Each of the `keys` has rows in a group.
    async fn prepare(
        &self,
        keys: &[(TableId, KeyRange)],
        headers: &RequestHeaders<'_>,
    ) -> Answer<GroupHeaders> {
        let after = headers.after.map(parse_after).transpose()?;
        for (table, keys) in keys {
            self.check_filled(*table, keys).await?;
        }
        if let Some((write, within)) = after {
            self.await_write(keys, write, within).await?;
        }
        let vary = (VARY, HeaderValue::from_static("Cell, After"));
        let cell = (!keys.is_empty()).then(|| header(CELL, self.state.cell.cell())).flatten();
        Ok(cell.map_or_else(Vec::new, |cell| vec![cell, vary]))
    }

    async fn check_filled(&self, table: TableId, keys: &KeyRange) -> Answer<()> {
        let filling = || {
            let catalog = self.state.catalog.borrow();
            let (group, range) = catalog.geo.filling(table, keys)?;
            Some((group.name.clone(), range.share.to_string()))
        };
        let Some((group, _)) = filling() else { return Ok(()) };
        let status = self.state.geo.group_status(&group, Instant::now() + PROGRESS_WITHIN).await;
        // The status has brought the newest catalog.
        let Some((group, range)) = filling() else { return Ok(()) };
        let full_syncs = status.iter().flat_map(|status| &status.links).flat_map(|link| &link.full_syncs);
        let rows =
            full_syncs.filter(|full_sync| full_sync.range == range).map(|full_sync| full_sync.rows).sum();
        let detail = format!(
            "This cell is getting its first copy of {range}, and has seen {rows} rows so far. Read in another cell, or \
             try again later; see skein group status {group}."
        );
        let problem = Problem::new(Kind::Filling, detail).text("group", &group).member("rows", rows);
        Err(problem.retry_after(Duration::from_secs(1)))
    }

    async fn await_write(&self, keys: &[(TableId, KeyRange)], write: Origin, within: Duration) -> Answer<()> {
        let cell = &self.state.geo;
        if keys.is_empty() && write.site != cell.home().site {
            let detail = format!(
                "The write {write} will not arrive, because these rows are in no group of this cell. Read without After."
            );
            return Err(Problem::new(Kind::InGroup, detail));
        }
        if write.site == cell.home().site {
            self.await_timestamp(write.time).await?;
        }
        let arrival = tokio::select! {
            arrival = cell.await_write(keys, write, Instant::now() + within) => arrival?,
            () = self.stopped() => return Err(RequestError::Closing.into()),
        };
        let why = match arrival {
            Arrival::Here => return Ok(()),
            Arrival::Behind => {
                "has not arrived in time. Try again, or read without After to see an older state"
            }
            Arrival::Divergent => {
                "will not arrive, because a take-over has left it out. See skein group strays, and read without After"
            }
        };
        Err(Problem::new(Kind::Behind, format!("The write {write} {why}.")))
    }

    /// The origin of a version that was read and, if the client asks for it, this cell's lag.
    pub(crate) async fn describe_version(
        &self,
        table: TableId,
        key: &Bytes,
        reply: &ReadReply,
        headers: &RequestHeaders<'_>,
    ) -> Answer<GroupHeaders> {
        let (cell, mut found) = (&self.state.geo, Vec::new());
        found.extend(cell.origin_of(table, key, reply).await?.and_then(|it| header(ORIGIN_TX_CLOCK, it)));
        if headers.prefers("lag") {
            let lag = cell.lag_of(table, key).await?;
            found.extend(lag.and_then(|lag| header(CELL_LAG, format!("{}ms", lag.as_millis()))));
        }
        Ok(found)
    }

    /// Checks `Copies` before anything is written. `None` if the write concerns no group.
    #[inline]
    pub(crate) fn plan_write(
        &self,
        ops: &[RowOp],
        headers: &RequestHeaders<'_>,
    ) -> Answer<Option<Box<GeoWrite>>> {
        let Some(copies) = headers.copies else {
            let geo = &self.state.catalog.borrow().geo;
            let is_copied = |op: &RowOp| op.op.writes() && geo.range_of(op.table, &op.key).is_some();
            return Ok(
                (!geo.groups.is_empty() && ops.iter().any(is_copied)).then(|| Box::new(GeoWrite(None)))
            );
        };
        let (wanted, within) = parse_copies(copies)?;
        // A refusal tells of the groups.
        for op in ops.iter().filter(|op| op.op.writes()) {
            self.check(&Action::Write(TableRef::Table(op.table), &op.key))?;
        }
        Ok(Some(Box::new(GeoWrite(Some((self.state.geo.plan_copies(ops, wanted)?, within))))))
    }

    /// Waits for the copies of a write that got this time, and completes its answer.
    pub(crate) async fn finish_write(&self, write: &GeoWrite, time: TxClock, response: &mut Response<Body>) {
        add_headers(response, self.describe_write(time));
        let Some((plan, within)) = &write.0 else { return };
        let cell = &self.state.geo;
        let report = tokio::select! {
            report = cell.await_copies(plan, time, Instant::now() + *within) => report,
            () = self.stopped() => cell.await_copies(plan, time, Instant::now()).await,
        };
        if !report.reached {
            *response.status_mut() = StatusCode::ACCEPTED;
        }
        response.headers_mut().extend(header(COPIES, copies_text(&report)));
    }

    /// The cell and the origin of a write that got this time. Empty if the cell is in no group.
    pub(crate) fn describe_write(&self, time: TxClock) -> GroupHeaders {
        let catalog = self.state.catalog.borrow();
        if catalog.geo.groups.is_empty() {
            return Vec::new();
        }
        let origin = catalog.home().origin(None, time);
        header(CELL, self.state.cell.cell()).into_iter().chain(header(ORIGIN_TX_CLOCK, origin)).collect()
    }

    /// The problem of a write that has failed. If another cell accepts it, the problem says where.
    #[cold]
    pub(super) fn write_problem(&self, error: RequestError) -> Box<Problem> {
        let RequestError::WrittenElsewhere { group, writer } = &error else { return error.into() };
        let member = self.state.geo.group(group).ok().and_then(|it| it.document.cells.get(writer).cloned());
        let mut problem = Box::<Problem>::from(error);
        if let Some(member) = member {
            problem.detail.push_str(&format!(" It is at {}.", member.at.join(", ")));
            problem.members.push(("at", serde_json::json!(member.at).to_string().into()));
        }
        problem
    }

    /// For requests that write what a scan finds. In a copy, a scan that finds nothing would look
    /// like a success.
    pub(crate) async fn check_written_here(&self, table: TableId, keys: KeyRange) -> Answer<()> {
        for group in self.state.geo.groups() {
            let range = group.ranges.iter().find(|it| it.share.table == table && it.share.keys.covers(&keys));
            if let Some(writer) = range.and_then(|range| range.writer()).filter(|writer| *writer != group.me)
            {
                let (group, writer) = (group.name.clone(), writer.to_owned());
                return Err(self.write_problem(RequestError::WrittenElsewhere { group, writer }));
            }
        }
        self.check_filled(table, &keys).await
    }
}
