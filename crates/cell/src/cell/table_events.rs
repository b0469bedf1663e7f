//! Empties, drops, restores and purges tables.
//!
//! The rows and the schema change one after the other. The order is chosen so that a command that
//! was interrupted can be repeated.

use crate::cell::Cell;
use crate::cell::tables::{TableError, TableWish};
use crate::rules::api::{ScanRequest, TxOutcome};
use crate::rules::table_events::DroppedTable;
use bytes::Bytes;
use futures_util::future::try_join_all;
use skein_cohort::RequestError;
use skein_model::table_events::DROPPED;
use skein_model::{RowOp, Slice, TableEvent, TableId, Transaction, TxClock, TxId, WriteOp};
use tokio::time::Instant;

impl Cell {
    /// Deletes all rows of a table at one time, and returns that time. With `purge`, their history
    /// goes, too, and their disk space is free within seconds.
    pub async fn empty_table(
        &self,
        table: TableId,
        purge: bool,
        deadline: Instant,
    ) -> Result<TxClock, TableError> {
        let event = if purge { TableEvent::Purged } else { TableEvent::Emptied };
        let emptied = self.commit_event(&self.in_use(table), event, deadline).await?;
        emptied.ok_or(RequestError::TableDropped { table }.into())
    }

    /// Closes a table for reads and writes, and removes its name from the schema.
    pub async fn drop_table(&self, table: TableId, deadline: Instant) -> Result<DroppedTable, TableError> {
        // The name and the settings to keep must be the newest ones.
        self.refresh(deadline).await?;
        let kept = self.in_use(table);
        let dropped = match self.commit_event(&kept, TableEvent::Dropped, deadline).await? {
            Some(time) => DroppedTable { time, ..kept },
            None => self.dropped_table(table, deadline).await?.ok_or(TableError::Overtaken { id: table })?,
        };
        self.remove_name(table, deadline).await?;
        Ok(dropped)
    }

    /// Returns a dropped table to use, under its old name unless there is a `name`.
    pub async fn restore_table(
        &self,
        table: &DroppedTable,
        name: Option<&str>,
        deadline: Instant,
    ) -> Result<TxClock, TableError> {
        self.refresh(deadline).await?;
        let old_name = table.name.as_deref().filter(|_| self.schema().name_of(table.id).is_none());
        if let Some(name) = name.or(old_name) {
            let settings = table.settings.iter().map(|(field, value)| (field.clone(), Some(value.clone())));
            let wish = TableWish { id: Some(table.id), settings: settings.collect(), ..TableWish::default() };
            self.put_table(name, &wish, deadline).await?;
        }
        self.commit_event(table, TableEvent::Restored, deadline)
            .await?
            .ok_or(TableError::Overtaken { id: table.id })
    }

    /// Deletes the rows of a dropped table for good.
    pub async fn purge_table(&self, table: &DroppedTable, deadline: Instant) -> Result<TxClock, TableError> {
        self.commit_event(table, TableEvent::Purged, deadline)
            .await?
            .ok_or(TableError::Overtaken { id: table.id })
    }

    /// The tables that can be restored, in the order in which they were dropped.
    pub async fn dropped_tables(&self, deadline: Instant) -> Result<Vec<DroppedTable>, RequestError> {
        let slices = self.peer.router.routes(deadline).await?.len() as i64;
        // Each cohort is read by itself, because a common time needs room on the disk.
        let read = |slice| async move {
            let request =
                ScanRequest { slice, keys_only: false, ..ScanRequest::keys(DROPPED, Bytes::new(), None) };
            let mut scan = self.scan(request, deadline).await?;
            let mut rows = Vec::new();
            loop {
                match scan.next(1000, usize::MAX).await? {
                    more if more.is_empty() => return Ok::<_, RequestError>(rows),
                    more => rows.extend(more),
                }
            }
        };
        let mut rows =
            try_join_all((0..).map_while(|slice| Slice::new(slice, slices).ok()).map(read)).await?.concat();
        rows.sort_by_key(|row| row.time);
        rows.iter().filter_map(|row| Some(DroppedTable::decode(row.time, row.value.as_ref()?))).collect()
    }

    /// The transaction for an event that fits the table's present state, for callers that have to
    /// know its ID. It leaves the schema alone. `None` if the event does not fit.
    pub async fn table_event(
        &self,
        id: TxId,
        table: TableId,
        event: TableEvent,
        deadline: Instant,
    ) -> Result<Option<Transaction>, RequestError> {
        let dropped = self.dropped_table(table, deadline).await?;
        let fits = event == TableEvent::Purged || dropped.is_some() == (event == TableEvent::Restored);
        let slices = self.peer.router.routes(deadline).await?.len();
        Ok(fits.then(|| dropped.unwrap_or_else(|| self.in_use(table)).transaction(id, event, slices)))
    }

    async fn dropped_table(
        &self,
        table: TableId,
        deadline: Instant,
    ) -> Result<Option<DroppedTable>, RequestError> {
        let read = self.read(DROPPED, DroppedTable::key(table), None, deadline).await?;
        read.value.map(|value| DroppedTable::decode(read.time, &value)).transpose()
    }

    /// What would be kept of a table that is not dropped.
    fn in_use(&self, table: TableId) -> DroppedTable {
        DroppedTable::of(&self.schema(), table, self.peer.options.dropped_kept_for)
    }

    /// Returns the time of the event; `None` if the table is not in the expected state.
    async fn commit_event(
        &self,
        table: &DroppedTable,
        event: TableEvent,
        deadline: Instant,
    ) -> Result<Option<TxClock>, RequestError> {
        let slices = self.peer.router.routes(deadline).await?.len();
        let id = self.draw_tx_id(&[RowOp::new(DROPPED, DroppedTable::key(table.id), WriteOp::Hold)]);
        match self.write(table.transaction(id, event, slices), deadline).await? {
            TxOutcome::Committed(time) => {
                tracing::info!(target: "audit", user = self.user.as_deref(), table = %table.id, %time, "a table was {}", event.name());
                Ok(Some(time))
            }
            TxOutcome::Refused(_) => Ok(None),
            TxOutcome::Aborted => {
                Err(RequestError::Unreachable { detail: "not all cohorts took part in time".into() })
            }
        }
    }
}
