//! Reads and writes of tables that are kept in memory only. They need the leader's lease and its
//! clock, but no log entry.

use super::{Cohort, Read};
use crate::leader::memory_tables::{Epoch, MemoryTables, MemoryWrite};
use crate::leader::proposer::Rise;
use crate::replica::shared::Leadership;
use crate::rules::entry::Outcome;
use crate::rules::error::RequestError;
use skein_model::{TableId, TxClock, Value, locked, row_hash};
use std::sync::Mutex;
use tokio::time::Instant;

impl Cohort {
    /// Reads the present value of a row in memory.
    pub async fn read_in_memory(
        &self,
        tables: &Mutex<MemoryTables>,
        table: TableId,
        key: &[u8],
        deadline: Instant,
    ) -> Result<Read, RequestError> {
        let now = self.lead_row(table, key, deadline).await?;
        let mut tables = locked(tables);
        let (_, epoch) = self.epoch(table)?;
        let version = tables.read(epoch, table, key, now);
        Ok(Read::found(now.max(version.time), Some(version)))
    }

    /// Writes a row in memory. Also returns the result of a change. No outcome is recorded, so a
    /// repeated write is carried out again.
    pub async fn write_in_memory(
        &self,
        tables: &Mutex<MemoryTables>,
        write: &MemoryWrite,
        deadline: Instant,
    ) -> Result<(Outcome, Option<Value>), RequestError> {
        let shared = &self.inner.shared;
        let after = write.condition.unwrap_or_default();
        loop {
            self.lead_row(write.op.table, &write.op.key, deadline).await?;
            let (leadership, floor) = {
                // The lock keeps the writes of a row in the order of their times.
                let mut tables = locked(tables);
                let (leadership, epoch) = self.epoch(write.op.table)?;
                let wall = shared.wall();
                let issued = {
                    let clock = &mut shared.leader_state().clock;
                    clock.check_asked(wall, after)?;
                    clock.issue_unlogged(wall, after)
                };
                match issued {
                    Ok(time) => return tables.write(epoch, write, time),
                    Err(floor) => (leadership, floor),
                }
            };
            self.raise(&leadership, Rise { floor, ..Rise::default() }, deadline).await?;
        }
    }

    /// Confirms that this replica leads the row's cohort, and returns the present.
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
