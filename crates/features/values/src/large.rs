//! Chunked storage for large values. See `crates/features/values/README.md`.
//!
//! A transaction that writes a manifest must either be conditional on a row version that references
//! the same chunks, or include the [closing](Upload::closing) operation for the uploads that own
//! the chunks.

pub(crate) mod records;
pub(crate) mod sweep;

use crate::handle::Values;
use crate::large::records::{LargeRow, UploadRecord};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use skein_cell::{Scan, ScanRequest, ScanWindow, TxOutcome, codec, step_deadline};
use skein_cohort::RequestError;
use skein_model::access::{Action, TableRef};
use skein_model::large::{CHUNK_BYTES, Extent, LargeManifest, SavedChunk, UploadId};
use skein_model::{
    Attachment, CellVersion, ContentType, Expect, KeyRange, Pick, RowOp, TableId, Ttl, TxClock, Value,
    WriteOp,
};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a resumable upload is retained after its last chunk.
const RESUMABLE_SECONDS: u32 = 86_400;
/// How long a non-resumable upload is retained, in case its peer fails to cancel it.
const PLAIN_SECONDS: u32 = 600;
/// How long to retry a chunk write when the cohort is overloaded, and the delay between retries.
const BUSY_MAX: Duration = Duration::from_secs(60);
const BUSY_PAUSE: Duration = Duration::from_millis(200);
/// The number of chunks fetched concurrently when copying a value.
pub const FETCHED_AT_ONCE: usize = 4;

/// A chunked upload for one row. An update fails if another handle has modified the upload.
pub struct Upload {
    cell: Values,
    row: LargeRow,
    id: UploadId,
    record: UploadRecord,
    /// The version of the upload record, or `None` if the record does not exist.
    version: Option<TxClock>,
    /// Whether the chunks are retained for a day after this handle is dropped.
    is_resumable: bool,
}

/// Why an update to an upload failed.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    /// The upload's chunks have changed since this handle last saw them.
    #[error("the upload has expired, or another request has continued or cancelled it")]
    Overtaken,
    /// A request to the upload's cohort failed.
    #[error(transparent)]
    Rows(#[from] RequestError),
}

impl Values {
    /// Begins an upload without writing anything yet.
    pub fn begin_upload(
        &self,
        table: TableId,
        key: Bytes,
        is_resumable: bool,
    ) -> Result<Upload, RequestError> {
        let id = u128::from(self.wall().0) << 64 | u128::from(self.random_u64());
        let (record, row) = (UploadRecord::new(key.clone()), LargeRow::new(table, key)?);
        Ok(Upload { cell: self.clone(), row, id, record, version: None, is_resumable })
    }

    /// Returns the named session, along with its upload if the upload is still open. `upload_of`
    /// extracts the upload ID from the session.
    pub async fn resume_upload(
        &self,
        (table, key): (TableId, Bytes),
        name: &[u8],
        upload_of: fn(&Value) -> Option<UploadId>,
        deadline: Instant,
    ) -> Result<Option<(Value, Option<Upload>)>, RequestError> {
        let row = LargeRow::new(table, key)?;
        loop {
            let session = self.read_boxed(row.chunks, row.session_key(name), None, deadline).await?;
            let Some(value) = session.value else { return Ok(None) };
            let Some(id) = upload_of(&value) else { return Ok(Some((value, None))) };
            let upload = self.find_upload(row.clone(), id).await?;
            // While the upload is open, the session and the upload record are updated together, so
            // differing versions mean that an update happened between the two reads.
            if upload.record.open_seconds == 0 {
                let again = self.read_boxed(row.chunks, row.session_key(name), None, deadline).await?;
                if again.time == session.time {
                    return Ok(Some((value, None)));
                }
            } else if upload.version == Some(session.time) {
                return Ok(Some((value, Some(upload))));
            }
            if deadline <= Instant::now() {
                return Err(RequestError::overloaded(
                    "another request is still writing to the upload".to_owned(),
                ));
            }
        }
    }

    /// A handle on an upload, which may have no chunks in this cell.
    async fn find_upload(&self, row: LargeRow, id: UploadId) -> Result<Upload, RequestError> {
        let read = self.read_boxed(row.chunks, row.record_key(id), None, step_deadline()).await?;
        let record = read
            .value
            .as_ref()
            .map(|value| codec::from_value::<UploadRecord>("upload", value))
            .transpose()?;
        if record.as_ref().is_some_and(|record| record.key != row.key) {
            return Err(RequestError::Damaged { detail: format!("upload {id:x} belongs to another row") });
        }
        let (version, record) =
            (record.as_ref().map(|_| read.time), record.unwrap_or(UploadRecord::new(row.key.clone())));
        Ok(Upload { cell: self.clone(), row, id, record, version, is_resumable: true })
    }

    /// Like [`Values::find_upload`], but also stops garbage collection of the upload's chunks,
    /// which would otherwise invalidate the handle.
    async fn reopen_upload(&self, row: LargeRow, id: UploadId) -> Result<Upload, UploadError> {
        let gives_up = Instant::now() + BUSY_MAX;
        loop {
            let mut upload = self.find_upload(row.clone(), id).await?;
            if upload.version.is_none() || upload.record.open_seconds != 0 {
                return Ok(upload);
            }
            match upload.put(None, None).await {
                Err(UploadError::Overtaken) if Instant::now() < gives_up => {}
                reopened => return reopened.map(|()| upload),
            }
        }
    }

    /// Reads the bytes described by the manifest that the row had at the given timestamp.
    pub fn download(
        &self,
        table: TableId,
        key: Bytes,
        manifest: LargeManifest,
        at: TxClock,
    ) -> Result<Download, RequestError> {
        Ok(Download {
            cell: self.clone(),
            row: LargeRow::new(table, key)?,
            at,
            extents: manifest.0.into(),
            scan: None,
        })
    }

    /// Reads a chunk of a row's value. A deleted chunk can be read as long as it remains in the
    /// history.
    pub async fn stored_chunk(
        &self,
        row: &LargeRow,
        upload: UploadId,
        number: u32,
    ) -> Result<Bytes, RequestError> {
        let key = row.chunk_key(upload, number);
        let mut read = self.read_boxed(row.chunks, key.clone(), None, step_deadline()).await?;
        if read.value.is_none() && read.time != TxClock::ZERO {
            read = self.read_boxed(row.chunks, key, Some(read.time.prev()), step_deadline()).await?;
        }
        read.value.map(|value| value.bytes).ok_or(RequestError::Gone { oldest: read.read_time })
    }

    /// Ensures that the chunks exist for all large values that `ops` write, and adds the operations
    /// that retain them. Fails with [`RequestError::Gone`] if a chunk is missing even from the
    /// history.
    pub fn recover_chunks<'a>(&'a self, ops: &'a mut Vec<RowOp>) -> BoxFuture<'a, Result<(), UploadError>> {
        Box::pin(async move {
            for op in ops.iter() {
                let WriteOp::Update(value) = &op.op else { continue };
                for id in LargeManifest::of(value).unwrap_or_default().chunks().into_keys() {
                    self.reopen_upload(LargeRow::new(op.table, op.key.clone())?, id).await?;
                }
            }
            self.gather_chunks(ops, move |row, upload, number| {
                Box::pin(async move { Ok(self.stored_chunk(&row, upload, number).await?) })
            })
            .await
        })
    }

    /// Like [`Values::recover_chunks`], but with a different source for the missing chunks. Written
    /// chunks are retained for a day, so a retry resumes where this call stopped.
    pub async fn gather_chunks<'a, E: From<UploadError> + From<RequestError>>(
        &self,
        ops: &mut Vec<RowOp>,
        fetch: impl Fn(LargeRow, UploadId, u32) -> BoxFuture<'a, Result<Bytes, E>>,
    ) -> Result<(), E> {
        let mut added = Vec::new();
        for op in ops.iter().filter(|op| !op.table.is_reserved()) {
            let WriteOp::Update(value) = &op.op else { continue };
            let Some(manifest) = LargeManifest::of(value) else { continue };
            let row = LargeRow::new(op.table, op.key.clone())?;
            for (id, numbers) in manifest.chunks() {
                let mut upload = self.find_upload(row.clone(), id).await?;
                let ends = manifest.0.iter().filter(|it| it.upload == id).map(|it| it.bytes.end);
                let end = ends.max().unwrap_or_default();
                let missing: Vec<u32> =
                    numbers.into_iter().filter(|number| !upload.record.has_up_to(*number, end)).collect();
                let fetches: Vec<_> = missing.iter().map(|number| fetch(row.clone(), id, *number)).collect();
                let mut chunks = stream::iter(fetches).buffered(FETCHED_AT_ONCE);
                for number in missing {
                    let Some(chunk) = chunks.next().await else { break };
                    upload.put(Some((number, chunk?)), None).await?;
                }
                added.push(upload.closing());
            }
        }
        ops.append(&mut added);
        Ok(())
    }

    /// Stores a chunk from a backup, unless the cell already has it. The chunk remains available to
    /// [`Values::recover_chunks`] for a day.
    pub async fn restore_chunk(&self, table: TableId, chunk: SavedChunk) -> Result<(), UploadError> {
        let SavedChunk { key, upload, number, bytes } = chunk;
        let row = LargeRow::new(table, key)?;
        let end = u64::from(number) * CHUNK_BYTES as u64 + bytes.len() as u64;
        if self.find_upload(row.clone(), upload).await?.record.has_up_to(number, end) {
            Ok(())
        } else {
            self.reopen_upload(row, upload).await?.put(Some((number, bytes)), None).await
        }
    }

    /// Like [`Values::recover_chunks`], for a value that is written within the given number of
    /// seconds, and without an operation that closes its uploads.
    pub async fn retain_old_chunks(
        &self,
        table: TableId,
        key: &Bytes,
        value: &Value,
        seconds: u32,
    ) -> Result<(), UploadError> {
        let gives_up = Instant::now() + BUSY_MAX;
        // Stop garbage collection first, so that the chunks that are then found stay.
        while let Err(error) = self.keep_chunks(table, key, value, seconds).await {
            if !matches!(error, UploadError::Overtaken) || gives_up <= Instant::now() {
                return Err(error);
            }
        }
        self.recover_chunks(&mut vec![RowOp::new(table, key.clone(), WriteOp::Update(value.clone()))]).await
    }

    /// Retains the chunks of a row's current value for the given number of seconds, regardless of
    /// later changes to the row.
    pub async fn keep_chunks(
        &self,
        table: TableId,
        key: &Bytes,
        value: &Value,
        seconds: u32,
    ) -> Result<(), UploadError> {
        let kept_until = Ttl::fixed(seconds).end(self.wall());
        for id in LargeManifest::of(value).unwrap_or_default().chunks().into_keys() {
            let mut upload = self.find_upload(LargeRow::new(table, key.clone())?, id).await?;
            let record = UploadRecord { kept_until, ..upload.record.clone() };
            upload.commit(record, Vec::new()).await?;
        }
        Ok(())
    }
}

impl Upload {
    /// The permission that the user must hold throughout the upload.
    pub(crate) fn permission(&self) -> Action<'_> {
        Action::Write(TableRef::Table(self.row.table), &self.row.key)
    }

    /// The upload ID.
    pub fn id(&self) -> UploadId {
        self.id
    }

    /// Writes a numbered chunk (replacing any earlier version) together with the named session.
    /// Then throttles as needed to leave capacity for other writers.
    pub fn put(
        &mut self,
        chunk: Option<(u32, Bytes)>,
        session: Option<(&[u8], Value)>,
    ) -> BoxFuture<'_, Result<(), UploadError>> {
        let open_seconds = if self.is_resumable { RESUMABLE_SECONDS } else { PLAIN_SECONDS };
        let mut record = UploadRecord { open_seconds, ..self.record.clone() };
        let mut ops = Vec::from_iter(session.map(|(name, value)| self.session(name, Some(value))));
        let size = chunk.as_ref().map_or(0, |(_, bytes)| bytes.len());
        if let Some((number, bytes)) = chunk {
            record.add(number, size);
            let value = Value { content_type: ContentType::binary(), bytes };
            ops.push(RowOp::new(
                self.row.chunks,
                self.row.chunk_key(self.id, number),
                WriteOp::Update(value),
            ));
        }
        Box::pin(async move {
            self.commit(record, ops).await?;
            self.cell.throttle(size, 0).await;
            Ok(())
        })
    }

    /// Reads a chunk of this upload.
    pub async fn chunk(&self, number: u32) -> Result<Bytes, RequestError> {
        self.cell.stored_chunk(&self.row, self.id, number).await
    }

    /// The operation that closes the upload, to be included in the transaction that writes the row.
    /// Afterwards, only the chunks that the row refers to are retained.
    pub fn closing(&self) -> RowOp {
        match self.record.open_seconds {
            0 if self.version.is_some() => self.guarded(WriteOp::Hold),
            _ => self.record_op(&UploadRecord { open_seconds: 0, ..self.record.clone() }),
        }
    }

    /// The operation that writes or deletes the session with this name.
    pub fn session(&self, name: &[u8], value: Option<Value>) -> RowOp {
        let op = RowOp::new(
            self.row.chunks,
            self.row.session_key(name),
            value.map_or(WriteOp::Delete, WriteOp::Update),
        );
        RowOp { ttl: Some(Ttl::fixed(RESUMABLE_SECONDS)), ..op }
    }

    /// Cancels the upload without writing a value, and deletes the session with the given name.
    pub async fn cancel(mut self, session: &[u8]) -> Result<(), UploadError> {
        let ops = vec![self.session(session, None)];
        self.commit(UploadRecord { open_seconds: 0, ..self.record.clone() }, ops).await
    }

    fn guarded(&self, op: WriteOp) -> RowOp {
        RowOp {
            expect: vec![Expect::unchanged(self.version)],
            ..RowOp::new(self.row.chunks, self.row.record_key(self.id), op)
        }
    }

    fn record_op(&self, record: &UploadRecord) -> RowOp {
        let is_over = record.open_seconds == 0 && record.chunks().next().is_none();
        self.guarded(if is_over { WriteOp::Delete } else { WriteOp::Update(codec::to_value(record)) })
    }

    /// Replaces the upload record in the same transaction as `ops`. Adds a hold on the row unless
    /// `ops` already includes one.
    async fn commit(&mut self, record: UploadRecord, mut ops: Vec<RowOp>) -> Result<(), UploadError> {
        let mut record_op = self.record_op(&record);
        let frees_space =
            !ops.is_empty() && ops.iter().all(|op| matches!(op.op, WriteOp::Delete | WriteOp::Hold));
        if frees_space && self.cell.state().has(CellVersion::V0_10) {
            record_op.attached.push(Attachment::Upkeep);
        }
        ops.insert(0, record_op);
        if ops.iter().all(|op| op.table != self.row.table) {
            ops.push(self.row.hold());
        }
        let gives_up = Instant::now() + BUSY_MAX;
        let written = loop {
            match self.cell.write_ops(ops.clone(), step_deadline()).await.map(TxOutcome::committed) {
                // Nothing was written, so retry. Failing here would force the client to resend all
                // earlier chunks.
                Err(RequestError::Overloaded { .. } | RequestError::Waited { .. })
                    if Instant::now() < gives_up =>
                {
                    sleep(BUSY_PAUSE).await;
                }
                written => break written?,
            }
        };
        self.version = Some(written.ok_or(UploadError::Overtaken)?);
        self.record = record;
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let Some(runtime) = tokio::runtime::Handle::try_current().ok().filter(|_| !self.is_resumable) else {
            return;
        };
        let (cell, row, id) = (self.cell.clone(), self.row.clone(), self.id);
        // Close the upload on a best-effort basis. If this fails, the upload expires later.
        let close: BoxFuture<'static, Result<(), UploadError>> = Box::pin(async move {
            let mut upload = cell.find_upload(row, id).await?;
            if upload.record.open_seconds != 0 {
                upload.commit(UploadRecord { open_seconds: 0, ..upload.record.clone() }, Vec::new()).await?;
            }
            Ok(())
        });
        runtime.spawn(close);
    }
}

/// Reads a large value chunk by chunk. Like a scan, it pins the history that it needs.
pub struct Download {
    cell: Values,
    row: LargeRow,
    at: TxClock,
    /// The extents that remain to be read.
    extents: VecDeque<Extent>,
    /// The scan over the first extent's chunks.
    scan: Option<Scan>,
}

impl Download {
    /// Returns up to [`CHUNK_BYTES`] more bytes, or `None` at the end of the value.
    pub async fn next(&mut self) -> Result<Option<Bytes>, RequestError> {
        let (row, at) = (&self.row, self.at);
        let Some(extent) = self.extents.front_mut() else { return Ok(None) };
        let (upload, chunks) = (extent.upload, extent.chunks());
        let scan = match &mut self.scan {
            Some(scan) => scan,
            none => {
                let KeyRange { start, end } = row.chunk_keys(extent);
                let keys = ScanRequest::keys(row.chunks, start, end);
                let window = ScanWindow { pick: Pick::Latest, since: TxClock::ZERO, until: Some(at) };
                let request = ScanRequest { window, slice: row.slice(), keys_only: false, ..keys };
                none.insert(self.cell.scan(request, step_deadline()).await?)
            }
        };
        let chunk =
            scan.next(1, CHUNK_BYTES).await?.pop().filter(|it| it.key == row.chunk_key(upload, chunks.start));
        let start = extent.bytes.start as usize % CHUNK_BYTES;
        let end = CHUNK_BYTES.min(start + extent.size() as usize);
        let Some(chunk) = chunk.and_then(|chunk| chunk.value).filter(|value| end <= value.bytes.len()) else {
            let detail = format!(
                "part {} of upload {upload:x} in table {} is missing at {at}",
                chunks.start, row.table
            );
            return Err(RequestError::Damaged { detail });
        };
        extent.bytes.start += (end - start) as u64;
        if extent.bytes.is_empty() {
            self.extents.pop_front();
            self.scan = None;
        }
        Ok(Some(chunk.bytes.slice(start..end)))
    }
}

/// The upload to which a row of a chunk table belongs. For the upload's record, also returns the
/// key of the row with the large value.
pub fn upload_of_row(key: &[u8], value: Option<&Value>) -> Option<(UploadId, Option<Bytes>)> {
    let Some(id) = records::upload_of(key) else { return Some((records::upload_of_chunk(key)?, None)) };
    let record = value.and_then(|value| codec::from_value::<UploadRecord>("upload", value).ok());
    Some((id, record.map(|record| record.key)))
}

/// Returns the hidden table and the key range that store an extent's chunks.
pub fn keys_of_chunks(
    table: TableId,
    key: Bytes,
    extent: &Extent,
) -> Result<(TableId, KeyRange), RequestError> {
    let row = LargeRow::new(table, key)?;
    Ok((row.chunks, row.chunk_keys(extent)))
}
