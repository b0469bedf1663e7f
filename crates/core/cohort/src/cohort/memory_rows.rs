//! Reads and writes on in-memory tables. These use the leader's lease and clock, but do not write
//! log entries.

use super::look_up::unfinished;
use super::{Cohort, read_reply};
use crate::leader::memory_tables::{Epoch, MemoryTables, MemoryWrite};
use crate::leader::proposer::Rise;
use crate::replica::shared::Leadership;
use crate::rules::error::RequestError;
use skein_model::{
    Budget, Cost, OverBudget, Patch, PatchFault, ReadReply, Refusal, TableId, TxClock, TxOutcome, Value,
    locked, row_hash,
};
use skein_storage::blocking;
use std::sync::Mutex;
use tokio::time::Instant;

impl Cohort {
    /// Reads the current value of an in-memory row, and extends its sliding TTL.
    pub async fn read_in_memory(
        &self,
        tables: &Mutex<MemoryTables>,
        table: TableId,
        key: &[u8],
        deadline: Instant,
    ) -> Result<ReadReply, RequestError> {
        let now = self.lead_row(table, key, deadline).await?;
        let mut tables = locked(tables);
        let (_, epoch) = self.epoch(table)?;
        let mut version = tables.read(epoch, table, key, now);
        if version.info.ttl.is_some_and(|ttl| ttl.needs_extension(version.time, now)) {
            // Use a fresh timestamp, because the previous lock holder may already have seen the row
            // as expired at a timestamp later than `now`.
            tables.extend_ttl(table, key, self.now());
            version = tables.read(epoch, table, key, now);
        }
        Ok(read_reply(now.max(version.time), Some(version)))
    }

    /// Writes an in-memory row. For a patch, also returns the resulting value.
    pub async fn write_in_memory(
        &self,
        tables: &Mutex<MemoryTables>,
        write: &MemoryWrite,
        deadline: Instant,
    ) -> Result<(TxOutcome, Option<Value>), RequestError> {
        let shared = &self.inner.shared;
        let after = write.condition.unwrap_or_default();
        // The input value and result of a patch that was too slow to compute under the lock.
        let mut computed: Option<(Option<Value>, Result<Value, PatchFault>)> = None;
        let mut _memory = None;
        loop {
            self.lead_row(write.op.table, &write.op.key, deadline).await?;
            let mut slow = None;
            let apply = |patch: &Patch, old: Option<Value>| {
                let place = |value: &Option<Value>| {
                    value.as_ref().map(|it| (it.content_type.clone(), it.bytes.as_ptr_range()))
                };
                match computed.as_ref().filter(|(from, _)| place(from) == place(&old)) {
                    Some((_, result)) => result.clone(),
                    None => {
                        patch.apply(old.as_ref(), &mut Budget::new(Cost::INLINE)).unwrap_or_else(|over| {
                            slow = Some((patch.clone(), old));
                            Err(over.into())
                        })
                    }
                }
            };
            let (leadership, written) = {
                // The lock keeps the writes to a row in timestamp order.
                let mut tables = locked(tables);
                let (leadership, epoch) = self.epoch(write.op.table)?;
                let issued = shared.leader_state().clock.issue_unlogged(shared.wall(), after);
                (leadership, issued.map(|time| tables.write(epoch, write, time, apply)))
            };
            match (written, slow) {
                (Ok(written), None) => return written,
                (Err(floor), _) => {
                    self.raise(&leadership, Rise { floor, ..Rise::default() }, deadline).await?
                }
                (Ok(_), Some((patch, old))) => {
                    drop((computed.take(), _memory.take()));
                    let memory = self.inner.look_ups.reserve(Cost::TRANSACTION, deadline).await?;
                    let applying = blocking(move || {
                        (patch.apply(old.as_ref(), &mut Budget::new(Cost::TRANSACTION)), old, memory)
                    });
                    match applying.await.map_err(unfinished)? {
                        (Ok(result), old, memory) => {
                            (computed, _memory) = (Some((old, result)), Some(memory))
                        }
                        (Err(OverBudget), ..) => {
                            let refusal = Refusal::Change { op: 0, why: PatchFault::TooMuchWork };
                            return Ok((TxOutcome::Refused(refusal), None));
                        }
                    }
                }
            }
        }
    }

    /// Confirms that this replica leads the row's cohort, and returns the current timestamp.
    async fn lead_row(&self, table: TableId, key: &[u8], deadline: Instant) -> Result<TxClock, RequestError> {
        self.check_opened(|owned| owned.has(row_hash(table, key)))?;
        let (now, _) = self.row_time(table, key, None, deadline).await?;
        self.check_owned(|owned| owned.has(row_hash(table, key)))?;
        Ok(now)
    }

    fn epoch(&self, table: TableId) -> Result<(Leadership, Epoch), RequestError> {
        let leader_state = self.inner.shared.leader_state();
        let leadership = leader_state.leadership()?;
        let state = leader_state.rows.usable_table(table, TxClock::MAX)?;
        let emptied = state.map_or(TxClock::ZERO, |state| state.emptied_by(TxClock::MAX));
        let epoch = Epoch { group: self.inner.id, term: leadership.term, emptied };
        Ok((leadership, epoch))
    }
}
