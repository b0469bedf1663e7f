//! Indexes and large values, as a request may use them.

use super::{View, stored_id};
use crate::http::problem::{Answer, Kind, Problem};
use bytes::Bytes;
use skein_cell::{IndexQuery, IndexScan, ReadReply, RequestError, TxOutcome};
use skein_model::access::{Action, TableRef};
use skein_model::index::Index;
use skein_model::large::{LargeManifest, SavedChunk, UploadId};
use skein_model::{KeyRange, RowOp, TableId, Transaction, TxClock, TxId, Value};
use skein_values::{Download, IndexState, Upload, UploadError};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long a change of the schema waits for new indexes, so that those of small tables are ready.
const BUILT_WITHIN: Duration = Duration::from_secs(1);

/// Indexes.
impl View<'_> {
    /// Refuses a user who may not read the whole table.
    pub(crate) fn check_may_read_all(&self, table: TableId) -> Answer<()> {
        self.check(&Action::Read { table: TableRef::Table(table), start: b"", end: None })
    }

    /// Starts a query by the index with this name. It needs the right to read the whole table.
    pub(crate) async fn query_index(&self, name: &str, query: IndexQuery) -> Answer<IndexScan> {
        self.check_range(query.table, b"", None).await?;
        self.check_not_undone([query.at])?;
        skein_values::Values::new(self.state.cell.clone()).query_index(query, self.deadline()).await?.map_err(
            |state| {
                let state =
                    state.map_or_else(|| "is about to be built".to_owned(), |state| state.describe(true));
                Problem::new(Kind::IndexBuilding, format!("The index {name} {state}. Try again later."))
                    .retry_after(Duration::from_secs(1))
            },
        )
    }

    /// How far the indexes of a table are.
    pub(crate) async fn index_states(
        &self,
        table: TableId,
        deadline: Instant,
    ) -> Result<BTreeMap<Index, IndexState>, RequestError> {
        skein_values::Values::new(self.state.cell.clone()).index_states(table, deadline).await
    }

    /// Changes the schema, and then puts its indexes in force.
    pub(super) async fn changing_schema<T, E>(
        &self,
        change: impl Future<Output = Result<T, E>>,
    ) -> Answer<Result<T, E>> {
        let (before, changed) = (self.schema(), change.await);
        if changed.is_ok() && !(before.configs().is_empty() && self.schema().configs().is_empty()) {
            skein_values::Values::new(self.state.cell.clone()).settle_indexes(Instant::now() + BUILT_WITHIN).await.map_err(|error| {
                let detail = format!(
                    "The schema has changed, but its indexes are not in force yet: {error}. The cell keeps trying, and \
                     `skein table list` shows them."
                );
                Problem::new(Kind::IndexBuilding, detail)
            })?;
        }
        Ok(changed)
    }
}

/// Many rows.
impl View<'_> {
    /// Writes operations that need not be atomic together. Indexes and triggers add to them, so
    /// they may take several transactions. Stops at one that is not committed, and returns its
    /// outcome and its operations.
    pub(crate) async fn commit_apart<'a>(
        &self,
        mut rest: &'a [RowOp],
    ) -> Answer<Option<(TxOutcome, &'a [RowOp])>> {
        let mut at_once = rest.len();
        while !rest.is_empty() {
            let ops = &rest[..at_once.min(rest.len())];
            let (id, hidden) = (self.draw_tx_id(ops), self.recover_chunks(ops).await?);
            let transaction =
                Transaction { id, id_from_client: false, condition: None, author: None, ops: ops.to_vec() };
            match Box::pin(self.commit(transaction, hidden)).await {
                Ok((TxOutcome::Committed(_), _)) => rest = &rest[ops.len()..],
                Ok((outcome, _)) => return Ok(Some((outcome, ops))),
                Err(problem) if problem.kind == Kind::TooLarge && 1 < ops.len() => at_once = ops.len() / 2,
                Err(problem) => return Err(problem),
            }
        }
        Ok(None)
    }
}

/// Large values.
impl View<'_> {
    /// Refuses early what the write of a row would refuse in the end.
    async fn check_upload(&self, table: TableId, key: &Bytes) -> Answer<()> {
        self.check(&Action::Write(TableRef::Table(table), key))?;
        self.check_writable(table)?;
        if self.schema().memory(table).is_some() {
            return Err(Problem::new(
                Kind::TooLarge,
                "A table in memory has neither large values nor uploads. Nothing changed.",
            ));
        }
        self.check_written_here(
            table,
            KeyRange { start: key.clone(), end: Some([key, &[0][..]].concat().into()) },
        )
        .await
    }

    pub(crate) async fn begin_upload(
        &self,
        table: TableId,
        key: &Bytes,
        is_resumable: bool,
    ) -> Answer<Upload> {
        self.check_upload(table, key).await?;
        Ok(skein_values::Values::new(self.state.cell.clone()).begin_upload(
            table,
            key.clone(),
            is_resumable,
        )?)
    }

    /// The name of the session that this user calls `id`. No other user can name it.
    pub(crate) async fn session_name(&self, id: &TxId) -> Answer<Bytes> {
        Ok(stored_id(&*self.numbered(self.state.present(self.user)?).await?, id)?.into())
    }

    /// A session, and its upload while that is open.
    pub(crate) async fn resume_upload(
        &self,
        (table, key): (TableId, &Bytes),
        name: &[u8],
        upload_of: fn(&Value) -> Option<UploadId>,
    ) -> Answer<Option<(Value, Option<Upload>)>> {
        self.check_upload(table, key).await?;
        Ok(Box::pin(skein_values::Values::new(self.state.cell.clone()).resume_upload(
            (table, key.clone()),
            name,
            upload_of,
            self.deadline(),
        ))
        .await?)
    }

    /// Reads bytes of a large value that [`View::read_row`] has returned.
    pub(crate) fn download(
        &self,
        table: TableId,
        key: &Bytes,
        manifest: LargeManifest,
        at: TxClock,
    ) -> Answer<Download> {
        Ok(skein_values::Values::new(self.state.cell.clone()).download(table, key.clone(), manifest, at)?)
    }

    /// The present version of a row, for a user who may write it. This does not count as its use.
    pub(crate) async fn read_for_write(&self, table: TableId, key: &Bytes) -> Answer<ReadReply> {
        self.check(&Action::Write(TableRef::Table(table), key))?;
        Ok(Box::pin(self.state.cell.read(table, key.clone(), None, self.deadline())).await?)
    }

    /// Stores a chunk from a backup.
    pub(crate) async fn restore_chunk(&self, table: TableId, chunk: SavedChunk) -> Answer<()> {
        self.check_upload(table, &chunk.key).await?;
        Ok(Box::pin(skein_values::Values::new(self.state.cell.clone()).restore_chunk(table, chunk)).await?)
    }

    /// The operations that keep the chunks of old large values, so that `ops` may write them again.
    async fn recover_chunks(&self, ops: &[RowOp]) -> Answer<Vec<RowOp>> {
        let is_large = |op: &&RowOp| matches!(&op.op, skein_model::WriteOp::Update(value) if value.large_size().is_some());
        let mut ops: Vec<_> = ops.iter().filter(is_large).cloned().collect();
        let count = ops.len();
        for op in &ops {
            self.check_upload(op.table, &op.key).await?;
        }
        match skein_values::Values::new(self.state.cell.clone()).recover_chunks(&mut ops).await {
            Err(UploadError::Rows(RequestError::Gone { .. })) => Err(Problem::new(
                Kind::HistoryGone,
                "The cell no longer has the parts of a large value. Restore the table from a backup.",
            )),
            recovered => Ok(recovered.map(|()| ops.split_off(count))?),
        }
    }
}

impl From<UploadError> for Box<Problem> {
    fn from(error: UploadError) -> Box<Problem> {
        match error {
            UploadError::Overtaken => Problem::new(
                Kind::UploadOffset,
                format!("This request has stopped, because {error}. The row is unchanged."),
            ),
            // The ID is that of a chunk, and the row is not in doubt.
            UploadError::Rows(RequestError::Unknown { why, .. }) => Problem::new(
                Kind::TimedOut,
                format!("A part may not have been stored: {why}. The row is unchanged. Try again."),
            ),
            UploadError::Rows(error) => error.into(),
        }
    }
}
