//! Truncates, drops, restores and purges tables.
//!
//! The rows and the schema are changed in separate steps, ordered so that an interrupted command
//! can be retried.

use super::Tables;
use crate::ddl::TableError;
use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use skein_cell::{Cell, DroppedTable, PutSchemaError, RequestError, ScanRequest, TxOutcome};
use skein_model::erasure::Erasure;
use skein_model::system_tables::DROPPED_TABLES;
use skein_model::{
    BulkDeletion, CellVersion, KeyRange, RowOp, Slice, TableEvent, TableId, Transaction, TxClock, TxId,
    WriteOp, is_table_name,
};
use skein_values::Values;
use tokio::time::Instant;

impl Tables {
    /// Deletes all rows of a table atomically, and returns the commit timestamp. With `purge`, also
    /// deletes their history, which frees the disk space within seconds.
    pub fn empty_table(
        &self,
        table: TableId,
        purge: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<TxClock, TableError>> {
        Box::pin(async move {
            let event = if purge { TableEvent::Purged } else { TableEvent::Emptied };
            let emptied = self.commit_event(&self.record_of(table), event, deadline).await?;
            emptied.ok_or(RequestError::TableDropped { table }.into())
        })
    }

    /// Closes a table to reads and writes, and removes its name from the schema.
    pub fn drop_table(
        &self,
        table: TableId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<DroppedTable, TableError>> {
        Box::pin(async move {
            // Refresh the catalog, so that the saved name and settings are current.
            self.refresh(deadline).await?;
            let kept = self.record_of(table);
            let dropped = match self.commit_event(&kept, TableEvent::Dropped, deadline).await? {
                Some(time) => DroppedTable { time, ..kept },
                None => {
                    self.dropped_table(table, deadline).await?.ok_or(TableError::Overtaken { id: table })?
                }
            };
            loop {
                // Read the schema before checking that the table is still dropped. If a restore
                // commits after the check, it changes the schema version, so the conditional update
                // below cannot leave the restored table without a name.
                let state = self.catalog().read_linearizable(deadline).await?;
                let is_dropped = self.dropped_table(table, deadline).await?.is_some();
                let Some(name) = state.schema.name_of(table).filter(|_| is_dropped) else {
                    return Ok(dropped);
                };
                let without = state.schema.without_table(name).map_err(PutSchemaError::from)?;
                if self.replace_schema(&without, state.schema_version, deadline).await? {
                    return Ok(dropped);
                }
            }
        })
    }

    /// Restores a dropped table, as `name` if given and otherwise under its old name.
    pub fn restore_table<'a>(
        &'a self,
        table: &'a DroppedTable,
        name: Option<&'a str>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<TxClock, TableError>> {
        Box::pin(async move {
            let name = name.or(table.name.as_deref());
            self.return_name(table, name, deadline).await?;
            let time = self.commit_event(table, TableEvent::Restored, deadline).await?;
            let time = time.ok_or(TableError::Overtaken { id: table.id })?;
            // Add the name again, because the drop command may still be running and about to remove
            // it from the schema.
            self.return_name(table, name, deadline).await.map(|()| time)
        })
    }

    /// Adds a dropped table to the schema if it is missing. Always creates a new schema version.
    ///
    /// Also activates the table's indexes, so that they check its very first write.
    async fn return_name(
        &self,
        table: &DroppedTable,
        name: Option<&str>,
        deadline: Instant,
    ) -> Result<(), TableError> {
        let Some(name) = name else { return Ok(()) };
        if !is_table_name(name) {
            return Err(TableError::Name { name: name.to_owned() });
        }
        let settings =
            table.settings.iter().map(|(field, value)| (field.clone(), Some(value.clone()))).collect();
        loop {
            let state = self.catalog().read_linearizable(deadline).await?;
            let schema = match (state.schema.name_of(table.id), state.schema.table(name)) {
                (Some(_), _) => (*state.schema).clone(),
                (None, Some(other)) => {
                    return Err(TableError::Exists { name: name.to_owned(), id: other.id });
                }
                (None, None) => {
                    state.schema.with_table(name, table.id, &settings).map_err(PutSchemaError::from)?
                }
            };
            if self.replace_schema(&schema, state.schema_version, deadline).await? {
                if schema.configs().contains_key(&table.id) {
                    Values::new(Cell::clone(self)).settle_indexes(Instant::now()).await?;
                }
                return Ok(());
            }
        }
    }

    /// Permanently deletes the rows of a dropped table.
    pub fn purge_table<'a>(
        &'a self,
        table: &'a DroppedTable,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<TxClock, TableError>> {
        Box::pin(async move {
            self.commit_event(table, TableEvent::Purged, deadline)
                .await?
                .ok_or(TableError::Overtaken { id: table.id })
        })
    }

    /// The tables that can be restored, in the order in which they were dropped.
    pub fn dropped_tables(
        &self,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<DroppedTable>, RequestError>> {
        Box::pin(async move {
            let slices = self.slices(deadline).await?.len() as i64;
            // Read each cohort separately, so that the listing works on a full disk. Establishing a
            // common read timestamp requires free disk space.
            let read = |slice| async move {
                let request = ScanRequest {
                    slice,
                    keys_only: false,
                    ..ScanRequest::keys(DROPPED_TABLES, Bytes::new(), None)
                };
                self.scan(request, deadline).await?.collect().await
            };
            let mut rows = try_join_all((0..).map_while(|slice| Slice::new(slice, slices).ok()).map(read))
                .await?
                .concat();
            rows.sort_by_key(|row| row.time);
            rows.iter().filter_map(|row| Some(DroppedTable::decode(row.time, row.value.as_ref()?))).collect()
        })
    }

    /// Builds the transaction for a table event, for callers that need its ID. Does not change the
    /// schema. Returns `None` if the event is invalid in the table's current state.
    pub async fn table_event(
        &self,
        id: TxId,
        table: TableId,
        event: TableEvent,
        deadline: Instant,
    ) -> Result<Option<Transaction>, RequestError> {
        let dropped = self.dropped_table(table, deadline).await?;
        let fits = event == TableEvent::Purged || dropped.is_some() == (event == TableEvent::Restored);
        let slices = self.slices(deadline).await?.len();
        Ok(fits.then(|| dropped.unwrap_or_else(|| self.record_of(table)).transaction(id, event, slices)))
    }

    /// Returns the event's timestamp, or `None` if the table is not in the expected state.
    async fn commit_event(
        &self,
        table: &DroppedTable,
        event: TableEvent,
        deadline: Instant,
    ) -> Result<Option<TxClock>, RequestError> {
        let slices = self.slices(deadline).await?.len();
        let id = self.draw_tx_id(&[RowOp::new(DROPPED_TABLES, DroppedTable::key(table.id), WriteOp::Hold)]);
        let mut transaction = table.transaction(id, event, slices);
        if event == TableEvent::Emptied {
            transaction.ops.push(BulkDeletion::of(vec![KeyRange::ALL]).record(table.id));
        }
        if event == TableEvent::Purged && self.state().has(CellVersion::V0_10) {
            let erasure = Erasure { is_purge: true, ..self.new_erasure(vec![(table.id, KeyRange::ALL)]) };
            // The markers stay last, which admits the transaction on a full disk.
            transaction.ops.splice(1..1, erasure.record_ops());
        }
        match self.write(transaction, deadline).await? {
            TxOutcome::Committed(time) => {
                tracing::info!(target: "audit", user = self.user(), table = %table.id, %time, "a table was {}", event.name());
                Ok(Some(time))
            }
            TxOutcome::Refused(_) => Ok(None),
            TxOutcome::Aborted => {
                Err(RequestError::Unreachable { detail: "not all cohorts responded in time".into() })
            }
        }
    }
}
