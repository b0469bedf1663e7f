//! TTL expiry: deletes rows whose values have expired, and extends the sliding TTLs of rows that
//! are read. Readers do not see an expired value. Deleting the value frees its space and notifies
//! watchers.

use super::Cohort;
use super::ranges::delays;
use crate::leader::proposer::Command;
use crate::replica::shared::Reply;
use crate::rules::error::RequestError;
use bytes::Bytes;
use skein_model::ranges::PendingRange;
use skein_model::system_tables::STAGED_WRITES;
use skein_model::{
    Expect, Origin, RangeAction, RowOp, SiteId, TableId, Transaction, TxClock, TxId, WriteOp, row_hash,
};
use skein_storage::rows::ExpiredRow;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// The maximum number of rows that one transaction deletes.
const ROWS_MAX: usize = 1000;

/// A cursor that tracks the deletion of expired rows. The default cursor starts at the beginning.
///
/// The cursor passes each entry of the expiry index once. A table in which many rows have expired
/// gets a cursor of its own, so that it does not delay the other tables.
#[derive(Debug, Clone, Default)]
pub struct ExpiryCursor {
    /// The last row examined.
    after: Option<ExpiredRow>,
    /// The last row examined for each table that `after` skips.
    backlogs: BTreeMap<TableId, ExpiredRow>,
    /// The earliest expiry time of a row that had to wait, or that may not have been written yet.
    revisit: Option<TxClock>,
    /// When the cohort last took ownership of an imported slice. Tracked because the imported rows
    /// may sort before the cursor.
    opened: Option<Instant>,
    examined: u64,
}

impl ExpiryCursor {
    /// Whether expired rows are waiting for the next call of [`Cohort::delete_expired`].
    pub fn is_behind(&self) -> bool {
        !self.backlogs.is_empty()
    }

    /// The number of entries that the cursor has read from the expiry index.
    pub fn examined(&self) -> u64 {
        self.examined
    }

    fn revisit(&mut self, time: TxClock) {
        self.revisit = Some(self.revisit.map_or(time, |earlier| earlier.min(time)));
    }
}

/// A position in the expiry index that precedes all rows that expire at or after `time`.
fn before(time: TxClock) -> ExpiredRow {
    ExpiredRow { end: time.prev(), table: TableId(u64::MAX), key: Bytes::new() }
}

impl Cohort {
    /// Extends the sliding TTL of a row version, unless the version has been superseded or has
    /// expired. Returns once the result is visible to readers.
    pub async fn extend_ttl(
        &self,
        table: TableId,
        key: Bytes,
        version: TxClock,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let op = RowOp::new(table, key, WriteOp::Hold);
        loop {
            let (leadership, rows, mut observed) =
                self.observe_of(|owned| owned.has(row_hash(table, &op.key)))?;
            let found = rows.latest(table, &op.key).map_err(|e| self.rows_error(e))?;
            let is_due = found.ttl.is_some_and(|ttl| ttl.needs_extension(version, self.now()));
            if !is_due || found.time != version {
                return Ok(());
            }
            observed.rows.push(found.into());
            let command = Command::ExtendTtl { op: Box::new(op.clone()), version, observed };
            let submitted = self.submit(&leadership, command, deadline)?;
            match self.answer(submitted, deadline, &TxId::from_be_bytes(&[])).await? {
                Reply::Reread => {}
                Reply::Failed(error) => return Err(error),
                _ => return Ok(()),
            }
        }
    }

    /// Deletes the expired rows after the cursor, in order of expiry, but only a few thousand per
    /// table; see [`ExpiryCursor::is_behind`]. A row that has been rewritten in the meantime is
    /// kept. Adds the number of deleted rows to `deleted`.
    ///
    /// `draw` generates a transaction ID that routes to the cohort that owns the given hash.
    /// `deadline` returns the deadline for each transaction.
    pub async fn delete_expired(
        &self,
        cursor: &mut ExpiryCursor,
        mut draw: impl FnMut(u32) -> TxId,
        deadline: impl Fn() -> Instant,
        deleted: &mut u64,
    ) -> Result<(), RequestError> {
        let shared = &self.inner.shared;
        if shared.opened() != cursor.opened {
            *cursor = ExpiryCursor { opened: shared.opened(), ..ExpiryCursor::default() };
        }
        if !cursor.is_behind()
            && let Some(time) = cursor.revisit.take()
        {
            cursor.after =
                cursor.after.take().map(|after| if time <= after.end { before(time) } else { after });
        }
        // Stop just before the first unapplied write instead of at the current time, because that
        // write may add a row that has already expired.
        let until = shared.leader_state().clock.applied_time(shared.wall());
        // So may a prepared transaction and a pending range operation. They can last for a long
        // time, so other rows are deleted without waiting for them.
        let prepared = shared.locks().earliest();
        let pending = self.rows().pending_ranges();
        let applying = pending.iter().filter(|range| matches!(range.op.action, RangeAction::Apply { .. }));
        applying.map(|range| range.time).chain(prepared).for_each(|time| cursor.revisit(time));

        let mut counts = BTreeMap::<TableId, usize>::new();
        while let Some((mut ended, last)) = self.next_expired(cursor.after.clone(), until, cursor)? {
            ended.retain(|row| !cursor.backlogs.contains_key(&row.table));
            self.retain_deletable(&mut ended, cursor);
            *deleted += self.delete_if_expired(&ended, &mut draw, deadline()).await? as u64;
            for row in &ended {
                let count = counts.entry(row.table).or_default();
                *count += 1;
                if *count == ROWS_MAX / 2 {
                    cursor.backlogs.insert(row.table, last.clone());
                }
            }
            cursor.after = Some(last);
            tokio::task::yield_now().await;
        }
        // Otherwise every round would pass the index entries that were deleted before they expired.
        if cursor.after.as_ref().is_none_or(|after| after.end < until) {
            cursor.after = Some(before(until));
        }
        for (table, after) in cursor.backlogs.clone() {
            let Some((mut ended, last)) = self.next_expired(Some(after), until, cursor)? else {
                cursor.backlogs.remove(&table);
                continue;
            };
            let is_last = ended.len() < ROWS_MAX;
            ended.retain(|row| row.table == table);
            self.retain_deletable(&mut ended, cursor);
            *deleted += self.delete_if_expired(&ended, &mut draw, deadline()).await? as u64;
            if is_last {
                cursor.backlogs.remove(&table);
            } else {
                cursor.backlogs.insert(table, last);
            }
        }
        Ok(())
    }

    /// Returns the next entries of the expiry index, if there are any, and the last of them.
    fn next_expired(
        &self,
        after: Option<ExpiredRow>,
        until: TxClock,
        cursor: &mut ExpiryCursor,
    ) -> Result<Option<(Vec<ExpiredRow>, ExpiredRow)>, RequestError> {
        let ended = self.rows().expired(after.as_ref(), until, ROWS_MAX).map_err(|e| self.rows_error(e))?;
        cursor.examined += ended.len() as u64;
        Ok(ended.last().cloned().map(|last| (ended, last)))
    }

    /// Removes the rows that a transaction or a range operation is using. They are revisited later.
    fn retain_deletable(&self, ended: &mut Vec<ExpiredRow>, cursor: &mut ExpiryCursor) {
        let (pending, now) = (self.rows().pending_ranges(), self.now());
        let is_needed = |range: &PendingRange, row: &ExpiredRow| match range.op.action {
            RangeAction::Apply { staging, .. } if row.table == STAGED_WRITES => {
                staging.keys().contains(&row.key)
            }
            _ => delays(range, &RowOp::new(row.table, row.key.clone(), WriteOp::Delete), now),
        };
        ended.retain(|row| {
            let is_locked = self.inner.shared.locks().writer(row.table, &row.key).is_some();
            let is_in_use = is_locked || pending.iter().any(|range| is_needed(range, row));
            if is_in_use {
                cursor.revisit(row.end);
            }
            !is_in_use
        });
    }

    /// Deletes each of the given rows if it still holds its expired value, and returns the number
    /// deleted.
    async fn delete_if_expired(
        &self,
        ended: &[ExpiredRow],
        mut draw: impl FnMut(u32) -> TxId,
        deadline: Instant,
    ) -> Result<usize, RequestError> {
        let rows = self.rows();
        let mut ops = Vec::new();
        for row in ended {
            // Skip rows that have moved to another cohort. Their new owner deletes them.
            if self.check_owned(|owned| owned.has(row_hash(row.table, &row.key))).is_err() {
                continue;
            }
            // Rows in a dropped table are left unchanged.
            let Ok(state) = rows.usable_table(row.table, TxClock::MAX) else { continue };
            let latest = rows.latest(row.table, &row.key).map_err(|e| self.rows_error(e))?;
            if latest.ttl.is_some_and(|ttl| ttl.deadline == row.end) {
                // Each cell of a replication group deletes the row independently. The deletion
                // inherits the value's origin, so it supersedes that value but no later version.
                let is_copied = latest.origin.is_some() || state.is_some_and(|state| 0 < state.fence());
                let origin = is_copied.then(|| Origin::of(latest.origin, latest.time, |_| SiteId::UNKNOWN));
                let delete = RowOp {
                    origin,
                    fence: u64::MAX,
                    ..RowOp::new(row.table, row.key.clone(), WriteOp::Delete)
                };
                ops.push(RowOp { expect: vec![Expect::Expired(latest.time)], or_skip: true, ..delete });
            }
        }
        let (mut rest, mut at_once) = (&ops[..], ops.len());
        while let Some(first) = rest.first() {
            let (id, ops) = (draw(row_hash(first.table, &first.key)), &rest[..at_once.min(rest.len())]);
            let tx =
                Transaction { id, id_from_client: false, condition: None, author: None, ops: ops.to_vec() };
            match self.write(tx, false, deadline).await {
                // Index updates and trigger events can make the transaction too large. Retry with
                // fewer rows.
                Err(RequestError::TooLarge { .. }) if 1 < ops.len() => at_once = ops.len() / 2,
                // There is no need to check for a rejection, because an operation whose condition
                // fails is simply skipped.
                written => rest = written.map(|_| &rest[ops.len()..])?,
            }
        }
        Ok(ops.len())
    }
}
