//! Read-only inspection of the cells in a group, for operators: dry runs of changes, and each
//! cell's routes.

use super::source::{CHUNK_BYTES, LEADS_ELSEWHERE};
use super::{Geo, GeoError};
use crate::rules::messages::{LinkReply, LinkResponse, Question};
use crate::rules::replicas::is_joining;
use futures_util::future::{BoxFuture, join, join_all};
use skein_api::geo::document::{GeoDocument, GeoMember, Share};
use skein_api::geo::survey::{CellRoutes, CohortRoute, GeoPlan, MemberPlan, RangePlan};
use skein_catalog::geo::group::GeoGroup;
use skein_catalog::geo::state::GeoChange;
use skein_catalog::geo::watermarks::Watermarks;
use skein_catalog::{CatalogError, Refusal};
use skein_cell::ScanRequest;
use skein_cohort::RequestError;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// The timeout for another cell's response.
const RESPONSE_WITHIN: Duration = Duration::from_secs(5);
/// The timeout for reports from this cell's leaders.
const REPORTS_WITHIN: Duration = Duration::from_secs(1);
/// The number of rows sampled to estimate the size of a range.
const SAMPLE_ROWS: usize = 1000;

fn invalid(detail: String) -> GeoError {
    CatalogError::Refused(Refusal::BadGroup { detail }).into()
}

impl Geo {
    /// Rejects a document that contains an address that links cannot use.
    pub(super) fn check_addresses(&self, document: &GeoDocument) -> Result<(), GeoError> {
        for (name, member) in &document.cells {
            let checked = member.at.iter().try_for_each(|url| self.links.check(url));
            checked.map_err(|why| invalid(format!("the \"at\" field of {name}: {why}")))?;
        }
        Ok(())
    }

    /// A dry run of [`Geo::put_group`], which fails in the same cases. Counts rows until the
    /// deadline.
    pub fn plan_group<'a>(
        &'a self,
        name: &'a str,
        document: GeoDocument,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<GeoPlan, GeoError>> {
        Box::pin(async move {
            self.check_addresses(&document)?;
            self.refresh(deadline).await?;
            let state = self.state();
            let (mut geo, before) = (state.geo.clone(), state.geo.groups.get(name));
            let put = GeoChange::Put { document, cell: self.cell(), if_number: None };
            geo.change(name, &put, state.home(), &state.schema).map_err(invalid)?;
            geo.check_unique_indexes(&state.schema, (&state.geo, &state.schema)).map_err(invalid)?;
            let group = geo.groups.get(name).ok_or_else(|| GeoError::NoGroup(name.to_owned()))?;
            let ranges = async {
                let mut ranges = Vec::new();
                for range in &group.ranges {
                    let size = timeout_at(deadline, self.measure(&range.share, deadline)).await;
                    let (rows, bytes) = size.ok().and_then(Result::ok).unzip();
                    let is_new = before.is_none_or(|it| it.ranges.iter().all(|old| old.id != range.id));
                    let is_replica = is_joining(group, range, state.home().site, &Watermarks::default());
                    ranges.push(RangePlan {
                        range: range.share.to_string(),
                        table: range.share.name.clone(),
                        id: range.share.table,
                        is_new,
                        is_replaced: is_new && is_replica && range.piece_of.is_none(),
                        rows,
                        bytes,
                    });
                }
                ranges
            };
            let others = group.document.cells.iter().filter(|(cell, _)| **cell != group.me);
            let others = others.map(|(cell, member)| async move {
                let probed = self.probe_member(group, cell, member).await;
                let is_new = before.is_none_or(|it| it.document.name_of(member.cell).is_err());
                (cell.clone(), MemberPlan { is_new, agrees: probed == Ok(true), trouble: probed.err() })
            });
            let (ranges, others) = join(ranges, join_all(others)).await;
            Ok(GeoPlan {
                cell: group.me.clone(),
                version: before.map_or(0, |it| it.number),
                changes: before != Some(group),
                ranges,
                others: others.into_iter().collect(),
            })
        })
    }

    /// Returns a range's row count and estimated size in bytes.
    async fn measure(&self, share: &Share, deadline: Instant) -> Result<(u64, u64), RequestError> {
        let keys = ScanRequest::keys(share.table, share.keys.start.clone(), share.keys.end.clone());
        let values = ScanRequest { keys_only: false, ..keys.clone() };
        let (mut scan, mut sampled, mut bytes) = (self.scan(values, deadline).await?, 0, 0);
        while sampled < SAMPLE_ROWS
            && bytes < CHUNK_BYTES
            && let rows @ [_, ..] = &scan.next(SAMPLE_ROWS, CHUNK_BYTES).await?[..]
        {
            sampled += rows.len();
            bytes += rows
                .iter()
                .map(|it| it.key.len() + it.value.as_ref().map_or(0, |it| it.bytes.len()))
                .sum::<usize>();
        }
        let mean = bytes / sampled.max(1);
        let rows = self.scan(keys, deadline).await?.count().await?;
        Ok((rows, rows.saturating_mul(mean as u64)))
    }

    /// Checks whether another cell's layout matches the planned group. Fails on problems that
    /// applying a document would not fix.
    async fn probe_member(&self, group: &GeoGroup, cell: &str, member: &GeoMember) -> Result<bool, String> {
        let reply = self.exchange_translated(group, (cell, member), Question::State, 0);
        let reply = timeout(RESPONSE_WITHIN, reply).await;
        match reply.map_err(|_| format!("no response within {RESPONSE_WITHIN:?}"))?? {
            Ok(LinkReply { answer: LinkResponse::OtherLayout(_), .. }) => Ok(false),
            Ok(_) => Ok(true),
            Err(why) if why.starts_with(LEADS_ELSEWHERE) => Err(why),
            Err(_) => Ok(false),
        }
    }

    /// The routes of all cells in a group. For a cell that does not respond, only the error is
    /// reported.
    pub fn group_routes<'a>(
        &'a self,
        name: &'a str,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Vec<CellRoutes>, GeoError>> {
        Box::pin(async move {
            self.refresh(deadline).await?;
            let group = self.group(name)?;
            let cells = group.document.cells.iter().map(|(cell, member)| async move {
                let routes = self.routes_of(name, cell, deadline.min(Instant::now() + RESPONSE_WITHIN)).await;
                routes.unwrap_or_else(|error| CellRoutes {
                    name: cell.clone(),
                    cell: member.cell,
                    cohorts: Vec::new(),
                    lag_millis: Default::default(),
                    trouble: Some(match error {
                        GeoError::Link { why, .. } => why,
                        error => error.to_string(),
                    }),
                })
            });
            Ok(join_all(cells).await)
        })
    }

    async fn routes_of(&self, name: &str, cell: &str, deadline: Instant) -> Result<CellRoutes, GeoError> {
        loop {
            let group = self.group(name)?;
            if cell == group.me {
                return self.own_routes(name, deadline).await;
            }
            match self.ask_cell(&group, cell, Question::Routes, 0, deadline).await {
                Err(GeoError::Changed) if Instant::now() < deadline => {}
                Err(error) => return Err(error),
                Ok(LinkReply { answer: LinkResponse::Routes(routes), .. }) => return Ok(routes),
                Ok(_) => return Err(GeoError::wrong_response(cell)),
            }
        }
    }

    pub(super) async fn own_routes(&self, name: &str, deadline: Instant) -> Result<CellRoutes, GeoError> {
        let group = self.group_status(name, deadline).await?;
        let status = self.monitor().status_lately(Instant::now() + REPORTS_WITHIN, REPORTS_WITHIN).await;
        let addr = |host| status.peers.iter().find(|peer| peer.host == host)?.http_addr.clone();
        let cohorts = status.cohorts.iter().map(|cohort| CohortRoute {
            hosts: cohort.target.clone(),
            leader: cohort.leader,
            addr: cohort.leader.and_then(addr),
        });
        let lags = group.links.into_iter().map(|it| (it.from, it.lag_seconds.map(|lag| (lag * 1e3) as u64)));
        Ok(CellRoutes {
            name: group.cell,
            cell: self.cell(),
            cohorts: cohorts.collect(),
            lag_millis: lags.collect(),
            trouble: None,
        })
    }
}
