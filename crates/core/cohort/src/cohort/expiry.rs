//! TTL expiry: deletes rows whose values have expired, and extends the sliding TTLs of rows that
//! are read. Readers do not see an expired value. Deleting the value frees its space and notifies
//! watchers.

use super::Cohort;
use crate::leader::proposer::Command;
use crate::replica::shared::Reply;
use crate::rules::error::RequestError;
use bytes::Bytes;
use skein_model::{Expect, Origin, RowOp, SiteId, TableId, Transaction, TxClock, TxId, WriteOp, row_hash};
use skein_storage::rows::ExpiredRow;
use tokio::time::Instant;

/// The maximum number of rows that one transaction deletes.
const ROWS_MAX: usize = 1000;

/// A cursor that tracks the deletion of expired rows. The default cursor starts at the beginning.
#[derive(Debug, Clone, Default)]
pub struct ExpiryCursor {
    /// The last row examined.
    after: Option<ExpiredRow>,
    /// When the cohort last took ownership of an imported slice. Tracked because the imported rows
    /// may sort before the cursor.
    opened: Option<Instant>,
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

    /// Deletes all expired rows after the cursor, in order of expiry. A row that has been rewritten
    /// in the meantime is kept. Adds the number of deleted rows to `deleted`.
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
        let opened = self.inner.shared.opened();
        if opened != cursor.opened {
            *cursor = ExpiryCursor { after: None, opened };
        }
        let shared = &self.inner.shared;
        // Stop just before the first unapplied write instead of at the current time, because that
        // write may add a row that has already expired.
        let until = shared.leader_state().clock.applied_time(shared.wall());
        // A prepared transaction may write a row that expires before `until`, so the cursor must
        // not pass the transaction's prepare timestamp. Because the transaction can stay undecided
        // for a long time, rows that it has not locked are deleted without waiting for it.
        let mut settled = shared.locks().earliest().map_or(until, |prepared| until.min(prepared.prev()));
        let mut after = cursor.after.clone();
        loop {
            let mut ended =
                self.rows().expired(after.as_ref(), until, ROWS_MAX).map_err(|e| self.rows_error(e))?;
            let Some(last) = ended.last() else { return Ok(()) };
            after = Some(last.clone());
            ended.retain(|row| {
                let is_locked = shared.locks().writer(row.table, &row.key).is_some();
                if is_locked {
                    settled = settled.min(row.end.prev());
                }
                !is_locked
            });
            *deleted += self.delete_if_expired(&ended, &mut draw, deadline()).await? as u64;
            if let Some(done) = ended.into_iter().rfind(|row| row.end <= settled) {
                cursor.after = Some(done);
            }
            tokio::task::yield_now().await;
        }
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
