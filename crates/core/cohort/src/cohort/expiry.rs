//! TTL expiry: deletes rows whose values have expired. Readers no longer see them. The deletion
//! frees their space, and tells watchers.

use super::Cohort;
use crate::rules::error::RequestError;
use skein_model::{Expect, Origin, RowOp, SiteId, Transaction, TxClock, TxId, WriteOp, row_hash};
use skein_storage::rows::ExpiredRow;
use tokio::time::Instant;

/// The most rows that one transaction deletes.
const ROWS_MAX: usize = 1000;

/// How far the deletion of expired rows is.
#[derive(Debug, Default)]
pub struct Expired {
    /// The last row that was looked at. `None` if there was none.
    pub last: Option<ExpiredRow>,
    /// The number of rows that were looked at.
    pub rows: usize,
    /// The number of rows to delete.
    pub deleted: usize,
}

impl Cohort {
    /// Deletes some rows whose values have expired, the earliest first, from the first one after
    /// `from` on. A row that was written again in the meantime stays.
    ///
    /// `draw` gives an ID for a transaction whose anchor has this hash.
    pub async fn delete_expired(
        &self,
        from: Option<&ExpiredRow>,
        mut draw: impl FnMut(u32) -> TxId,
        deadline: Instant,
    ) -> Result<Expired, RequestError> {
        let rows = self.rows();
        let ended = rows.expired(from, self.now(), ROWS_MAX).map_err(|e| self.rows_error(e))?;
        let mut ops = Vec::new();
        for row in &ended {
            // Rows that have moved to another cohort expire there.
            if self.check_owned(|owned| owned.has(row_hash(row.table, &row.key))).is_err() {
                continue;
            }
            // The rows of a dropped table stay as they are.
            let Ok(state) = rows.usable_table(row.table, TxClock::MAX) else { continue };
            let latest = rows.latest(row.table, &row.key).map_err(|e| self.rows_error(e))?;
            if latest.ends == Some(row.end) {
                // Each cell of a group deletes the row by itself. The deletion takes the origin of
                // the value, so it wins over that value and over no later one.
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
        let done = Expired { rows: ended.len(), deleted: ops.len(), last: ended.last().cloned() };
        let (mut rest, mut at_once) = (&ops[..], ops.len());
        while let Some(first) = rest.first() {
            let (id, ops) = (draw(row_hash(first.table, &first.key)), &rest[..at_once.min(rest.len())]);
            let tx =
                Transaction { id, id_from_client: false, condition: None, author: None, ops: ops.to_vec() };
            match self.write(tx, false, deadline).await {
                // Indexes and triggers add to a deletion.
                Err(RequestError::TooLarge { .. }) if 1 < ops.len() => at_once = ops.len() / 2,
                // Nothing can be refused, because every operation may be skipped.
                written => rest = written.map(|_| &rest[ops.len()..])?,
            }
        }
        Ok(done)
    }
}
