//! Consistency guarantees for requests on replicated rows: waits for the initial sync, for `After`
//! (read-your-writes) and for `Copies` (write concern).

use super::headers::{CELL_LAG, COPIES, copies_text, parse_after, parse_copies};
use crate::rules::copies::Arrival;
use crate::runtime::Geo;
use futures_util::future::BoxFuture;
use http::{HeaderValue, StatusCode};
use skein_cell::{ReadReply, RequestError};
use skein_model::{KeyRange, Origin, RowOp, TableId, TxClock};
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::rows::{GeoHeaders, ORIGIN_TX_CLOCK, RowName, header};
use skein_server::{AwaitCopies, Replication, View};
use std::time::Duration;
use tokio::time::Instant;

/// The timeout for fetching the initial sync progress when a read is rejected.
const PROGRESS_WITHIN: Duration = Duration::from_millis(500);

impl Replication for Geo {
    fn await_readable<'a>(
        &'a self,
        view: &'a View<'a>,
        ranges: &'a [(TableId, KeyRange)],
        after: Option<&'a HeaderValue>,
    ) -> BoxFuture<'a, HttpResult<()>> {
        Box::pin(async move {
            let after = after.map(parse_after).transpose()?;
            for (table, keys) in ranges {
                self.check_filled(*table, keys).await?;
            }
            let Some((write, within)) = after else { return Ok(()) };
            self.await_arrival(view, ranges, write, within).await
        })
    }

    fn describe_version<'a>(
        &'a self,
        RowName { table, key }: &'a RowName,
        reply: &'a ReadReply,
        with_lag: bool,
    ) -> BoxFuture<'a, HttpResult<GeoHeaders>> {
        Box::pin(async move {
            let origin = self.origin_of(*table, key, reply).await?.map(|it| header(ORIGIN_TX_CLOCK, it));
            let lag = if with_lag { self.lag_of(*table, key).await? } else { None };
            let lag = lag.map(|lag| header(CELL_LAG, format!("{}ms", lag.as_millis())));
            Ok(origin.into_iter().chain(lag).collect())
        })
    }

    fn last_gap<'a>(
        &'a self,
        table: TableId,
        keys: &'a KeyRange,
        until: Option<TxClock>,
    ) -> BoxFuture<'a, Result<TxClock, RequestError>> {
        Box::pin(self.last_history_gap(table, keys, until))
    }

    fn boxed(&self) -> Box<dyn Replication> {
        Box::new(self.clone())
    }

    fn plan_copies(&self, ops: &[RowOp], copies: &HeaderValue) -> HttpResult<AwaitCopies> {
        let (wanted, within) = parse_copies(copies)?;
        let (geo, plan) = (self.clone(), Geo::plan_copies(self, ops, wanted)?);
        Ok(Box::new(move |view, time, response| {
            Box::pin(async move {
                let report = tokio::select! {
                    report = geo.await_copies(&plan, time, Instant::now() + within) => report,
                    () = view.stopped() => geo.await_copies(&plan, time, Instant::now()).await,
                };
                if !report.reached {
                    *response.status_mut() = StatusCode::ACCEPTED;
                }
                response.headers_mut().extend([header(COPIES, copies_text(&report))]);
            })
        }))
    }
}

impl Geo {
    async fn check_filled(&self, table: TableId, keys: &KeyRange) -> HttpResult<()> {
        let filling = || {
            let catalog = self.state();
            let (group, range) = catalog.geo.filling(table, keys)?;
            Some((group.name.clone(), range.share.to_string()))
        };
        let Some((group, _)) = filling() else { return Ok(()) };
        let status = self.group_status(&group, Instant::now() + PROGRESS_WITHIN).await;
        // Check again, because fetching the status has refreshed the catalog.
        let Some((group, range)) = filling() else { return Ok(()) };
        let full_syncs = status.iter().flat_map(|status| &status.links).flat_map(|link| &link.full_syncs);
        let rows =
            full_syncs.filter(|full_sync| full_sync.range == range).map(|full_sync| full_sync.rows).sum();
        let what = if self.group(&group)?.rollback.is_some() { "its lost writes" } else { "a complete copy" };
        let detail = format!(
            "This cell is still fetching {what} of {range}, and has processed {rows} rows so far. Read \
             from another cell, or try again later; see `skein group status {group}`."
        );
        let problem = Problem::new(Kind::Filling, detail).text("group", &group).member("rows", rows);
        Err(problem.retry_after(Duration::from_secs(1)))
    }

    pub(super) async fn await_arrival(
        &self,
        view: &View<'_>,
        keys: &[(TableId, KeyRange)],
        write: Origin,
        within: Duration,
    ) -> HttpResult<()> {
        let cell = self;
        if keys.is_empty() && write.site != cell.home().site {
            let detail = format!(
                "The write {write} will not arrive, because these rows are not in any of this cell's \
                 replication groups. Read without the After header."
            );
            return Err(Problem::new(Kind::InGroup, detail));
        }
        if write.site == cell.home().site {
            view.await_timestamp(write.time).await?;
        }
        let arrival = tokio::select! {
            arrival = cell.await_write(keys, write, Instant::now() + within) => arrival?,
            () = view.stopped() => return Err(RequestError::Closing.into()),
        };
        let why = match arrival {
            Arrival::Here => return Ok(()),
            Arrival::Behind => {
                "did not arrive in time. Try again, or read without the After header to see an older \
                 state"
            }
            Arrival::Divergent => {
                "will not arrive, because it was not replicated before a failover. See `skein group \
                 divergent`, and read without the After header"
            }
        };
        Err(Problem::new(Kind::Behind, format!("The write {write} {why}.")))
    }
}
