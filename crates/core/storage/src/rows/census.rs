//! Row counting. A full count runs in the background and is then maintained incrementally on each
//! insertion and deletion. A recount is needed after startup, a table event or a slice import.

use super::garbage::lock;
use super::{Rows, RowsError, ScanPosition, ScanSpec};
use crate::engine::Keyspace;
use skein_model::{Order, Pick, Slice, TableId, TxClock, Window};

pub(super) struct Census {
    /// Insertions minus deletions since the store was opened.
    growth: i64,
    /// The number of rows minus `growth`, according to the last count.
    base: Option<i64>,
    /// Whether a recount is needed because of a change that occurred after the last count began and
    /// is not tracked by `growth`.
    is_stale: bool,
    counting: Option<Count>,
}

/// A count in progress.
struct Count {
    at: TxClock,
    /// The tables that remain to be counted. Counting resumes at `position` within the last table
    /// in the list.
    tables: Vec<TableId>,
    position: ScanPosition,
    /// The rows counted so far, minus the value of `growth` when the count started.
    base: i64,
}

impl Census {
    pub(super) fn new(is_empty: bool) -> Census {
        Census { growth: 0, base: is_empty.then_some(0), is_stale: !is_empty, counting: None }
    }

    /// Records the effect of a batch.
    pub(super) fn add(&mut self, growth: i64, needs_count: bool) {
        self.growth += growth;
        self.is_stale |= needs_count;
    }
}

impl Rows {
    /// The approximate number of live rows in user tables. Until the first count is complete, the
    /// estimate also includes deleted rows and index rows.
    pub fn row_estimate(&self) -> u64 {
        let counted = {
            let census = lock(&self.inner.census);
            census.base.map(|base| (base + census.growth).max(0) as u64)
        };
        counted.unwrap_or_else(|| self.stats().entries_of(Keyspace::Head))
    }

    /// Whether [`Rows::count_some`] has work to do.
    pub fn needs_count(&self) -> bool {
        // The rows of a pending deletion would be subtracted twice.
        let is_settled = self.pending_ranges().is_empty();
        let census = lock(&self.inner.census);
        is_settled && (census.is_stale || census.counting.is_some())
    }

    /// Advances the count, stopping at the first table that cannot be finished in one chunk.
    /// Blocks, and must not be called concurrently.
    pub fn count_some(&self) -> Result<(), RowsError> {
        let (counting, growth) = {
            let mut census = lock(&self.inner.census);
            census.is_stale &= census.counting.is_some();
            (census.counting.take(), census.growth)
        };
        let counted = self.continue_count(counting, growth);
        let mut census = lock(&self.inner.census);
        match counted {
            Ok(count) if count.tables.is_empty() => census.base = Some(count.base),
            Ok(count) => census.counting = Some(count),
            Err(RowsError::Gone { .. } | RowsError::RangePending { .. }) => census.is_stale = true,
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn continue_count(&self, count: Option<Count>, growth: i64) -> Result<Count, RowsError> {
        let mut count = match count {
            Some(count) => count,
            None => Count {
                at: self.meta_read().ceiling,
                tables: self.table_ids()?,
                position: ScanPosition::START,
                base: -growth,
            },
        };
        while let Some(table) = count.tables.last().copied() {
            let window = Window { pick: Pick::Latest, since: TxClock::ZERO, until: count.at };
            let spec = ScanSpec {
                table,
                window,
                slice: Slice::ALL,
                order: Order::Ascending,
                end: None,
                keys_only: true,
            };
            let (rows, next) = match self.count_chunk(&spec, &count.position) {
                Err(RowsError::Dropped { .. }) => (0, None),
                counted => counted?,
            };
            count.base += rows as i64;
            count.position = next.clone().unwrap_or(ScanPosition::START);
            if next.is_some() {
                break;
            }
            count.tables.pop();
        }
        Ok(count)
    }
}
