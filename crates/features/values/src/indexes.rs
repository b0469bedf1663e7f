//! Queries by secondary index, and the state of each index.

pub(crate) mod build;
pub(crate) mod erasure;
mod large_json;
pub(crate) mod state;

use crate::handle::Values;
use futures_util::future::BoxFuture;
use skein_cell::{Cell, IndexCoverage, IndexQuery, IndexScan, RequestError};
use skein_model::index::Index;
use skein_model::system_tables::INDEX_STATES;
use skein_model::{KeyRange, TableId, TxClock};
use state::{IndexState, TableIndexes};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// See [`skein_cell::CoverageReader`].
pub(crate) fn read_coverage(
    cell: Cell,
    table: TableId,
    index: Index,
    deadline: Instant,
) -> BoxFuture<'static, Result<(IndexCoverage, TxClock), RequestError>> {
    Box::pin(async move {
        let read = cell.read_boxed(INDEX_STATES, TableIndexes::key(table), None, deadline).await?;
        let coverage = match TableIndexes::decode(read.value.as_ref())?.states.get(&index) {
            Some(state @ IndexState::Building(_)) if state.is_stuck() => IndexCoverage::Stalled,
            Some(IndexState::Building(_)) => IndexCoverage::Growing,
            // An index without a state has been removed, so no write depends on its entries.
            Some(IndexState::Checking(_) | IndexState::Ready) | None => IndexCoverage::Complete,
        };
        Ok((coverage, read.read_time))
    })
}

impl Values {
    /// Starts a query. The inner error is the state of an index that is not ready, or `None` if its
    /// build has not begun. Fails with [`RequestError::Gone`] for a timestamp before the index was
    /// ready.
    pub fn query_index(
        &self,
        query: IndexQuery,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Result<IndexScan, Option<IndexState>>, RequestError>> {
        self.query_index_within(query, KeyRange::ALL, deadline)
    }

    /// Like [`Values::query_index`], for the rows in a key range.
    pub fn query_index_within(
        &self,
        query: IndexQuery,
        rows: KeyRange,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Result<IndexScan, Option<IndexState>>, RequestError>> {
        Box::pin(async move {
            loop {
                let scan = self.search_index_within(query.clone(), rows.clone(), deadline).await?;
                let (version, mut then) =
                    self.table_indexes(query.table, Some(scan.until()), deadline).await?;
                if then.states.remove(&query.index) == Some(IndexState::Ready)
                    || version.is_none() && self.was_ready(query.table, &query.index, scan.until()).await?
                {
                    return Ok(Ok(scan));
                }
                let (time, mut now) = self.table_indexes(query.table, None, deadline).await?;
                match now.states.remove(&query.index) {
                    Some(IndexState::Ready) if query.at.is_some() => {
                        return Err(RequestError::Gone { oldest: time.unwrap_or_default() });
                    }
                    Some(IndexState::Ready) if Instant::now() < deadline => {}
                    state => return Ok(Err(state)),
                }
            }
        })
    }

    /// The current states of a table's indexes, omitting any index whose build has not begun.
    pub async fn index_states(
        &self,
        table: TableId,
        deadline: Instant,
    ) -> Result<BTreeMap<Index, IndexState>, RequestError> {
        Ok(self.table_indexes(table, None, deadline).await?.1.states)
    }

    /// A table's row in [`INDEX_STATES`], and its version if it exists.
    async fn table_indexes(
        &self,
        table: TableId,
        at: Option<TxClock>,
        deadline: Instant,
    ) -> Result<(Option<TxClock>, TableIndexes), RequestError> {
        let read = self.read_boxed(INDEX_STATES, TableIndexes::key(table), at, deadline).await?;
        Ok((read.value.is_some().then_some(read.time), TableIndexes::decode(read.value.as_ref())?))
    }
}
