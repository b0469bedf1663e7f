//! The HTTP API for large values and partial reads and writes: streamed PUTs, range requests,
//! appends, and resumable uploads.

mod download;
mod erasure;
mod permissions;
mod query;
mod ranges;
mod resume;
mod splice;

pub use permissions::restore_chunk;

use crate::{Upload, Values};
use bytes::Bytes;
use futures_util::future::{BoxFuture, join};
use http::Response;
use serde::{Deserialize, Serialize};
use skein_cell::{Cell, Permit, codec};
use skein_model::large::{CHUNK_BYTES, Extent, LARGE_BYTES_MAX, LargeManifest};
use skein_model::limits::VALUE_BYTES_MAX;
use skein_model::{ContentType, Expect, RowOp, Value};
use skein_server::handlers::row;
use skein_server::http::body::Body;
use skein_server::http::headers::RequestHeaders;
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::request_body::{Pieces, RequestBody};
use skein_server::http::rows::{RowName, WriteOptions};
use skein_server::route::Verb;
use skein_server::{Extensions, ValueRequest, ValueRequests, View};
use std::sync::Arc;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The first byte of an encoded session.
const FORMAT: u8 = 2;
/// The number of bytes charged to the memory budget for a chunk transfer.
const TRANSFER_BYTES: usize = 4 * CHUNK_BYTES;

/// Starts the jobs, and registers the request handlers for large values and indexes with a server.
pub fn install(cell: &Cell, server: &mut Extensions) {
    crate::start(cell);
    cell.add_eraser("large values and indexes", skein_cell::ErasureStage::Rows, |cell, erasure| {
        Box::pin(erasure::erase(cell, erasure))
    });
    cell.add_eraser("index builds", skein_cell::ErasureStage::Rows, |cell, erasure| {
        Box::pin(crate::indexes::erasure::erase(cell, erasure))
    });
    // By then, all features have added their erasers.
    let erasing = cell.clone();
    server.on_start.push(Box::new(move |_| erasing.start_erasing()));
    server.values = Some(Box::new(Handlers));
}

struct Handlers;

impl ValueRequests for Handlers {
    fn answer<'a>(
        &self,
        view: &'a View<'a>,
        headers: &'a RequestHeaders<'a>,
        request: ValueRequest<'a>,
    ) -> BoxFuture<'a, HttpResult> {
        match request {
            ValueRequest::Put(row, options, media_type, body) => {
                Box::pin(put(view, row, media_type, options, headers, body))
            }
            ValueRequest::BeginUpload(row, options, (path, content_type), body) => {
                Box::pin(resume::begin(view, (row, path), content_type, options, headers, body))
            }
            ValueRequest::Upload(row, verb, id, body) => {
                Box::pin(resume::answer(view, verb, (row, id), headers, body))
            }
            ValueRequest::Splice(row, options, media_type, body) => {
                Box::pin(splice::splice(view, row, media_type, options, headers, body))
            }
            ValueRequest::Download(row, verb, found, head) => {
                Box::pin(
                    async move { download::send(view, &row, found, headers, verb == Verb::Get, head).await },
                )
            }
            ValueRequest::Query(table, path, query) => {
                Box::pin(query::query(view, table, path, query, headers))
            }
        }
    }

    fn recover_chunks<'a>(
        &self,
        view: &'a View<'a>,
        ops: Vec<RowOp>,
    ) -> BoxFuture<'a, HttpResult<Vec<RowOp>>> {
        Box::pin(permissions::recover_chunks(view, ops))
    }
}

/// A body that has been received.
enum Received {
    /// The body fits in a row.
    Whole(Bytes),
    /// The body was stored as chunks.
    Stored(Box<Upload>, StoredBytes),
}

/// The portion of an upload that has been stored so far.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct StoredBytes {
    size: u64,
    /// The XOR of the chunk hashes.
    digest: u64,
}

impl StoredBytes {
    /// The index of the chunk that will hold the next byte.
    fn next_number(self) -> u32 {
        (self.size / CHUNK_BYTES as u64) as u32
    }

    /// Accounts for one more chunk. All earlier chunks must be full.
    fn with(self, chunk: &[u8]) -> StoredBytes {
        let digest = self.digest ^ xxh3_64_with_seed(chunk, self.next_number().into());
        StoredBytes { size: self.size + chunk.len() as u64, digest }
    }

    /// Excludes the last chunk, which is partial.
    fn without(self, chunk: &[u8]) -> StoredBytes {
        let size = self.size - chunk.len() as u64;
        StoredBytes { size, ..StoredBytes { size, ..self }.with(chunk) }
    }

    fn extent(self, upload: &Upload) -> Extent {
        Extent { upload: upload.id(), bytes: 0..self.size }
    }
}

/// Writes a non-JSON value, which may be too large to store inline in its row.
pub(crate) async fn put(
    view: &View<'_>,
    row: RowName,
    media_type: Arc<str>,
    options: WriteOptions,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    let mut pieces = Pieces::new(view.config(), body);
    let first = match receive_small(&mut pieces).await? {
        Ok(bytes) => {
            let value = Value { content_type: ContentType::Other(media_type), bytes };
            return options.commit(view, headers, &row, value, Vec::new()).await;
        }
        Err(first) => first,
    };
    check_early(&options, view, &row).await?;
    let (upload, stored) = receive_large(view, &row, first, &mut pieces).await?;
    let options = standing_for(options, &row, (stored, &*media_type));
    let value = LargeManifest(vec![stored.extent(&upload)]).into_value(media_type);
    check_indexable(view, &row, &value).await?;
    options.commit(view, headers, &row, value, vec![upload.closing()]).await
}

/// Rejects a large value that the table's indexes would miss.
async fn check_indexable(view: &View<'_>, row: &RowName, value: &Value) -> HttpResult<()> {
    if view.schema().configs().get(&row.table).is_none_or(|config| config.indexes.is_empty()) {
        return Ok(());
    }
    let values = Values::new(view.cell()?);
    if !Box::pin(values.is_large_json((row.table, &row.key), value, values.current_time())).await? {
        return Ok(());
    }
    let detail = format!(
        "The value for the row {} is JSON, which a table with indexes limits to {VALUE_BYTES_MAX} bytes, \
         whatever its media type. Nothing was written. Split the value, or store it in a table without \
         indexes.",
        row.display(view)
    );
    Err(Problem::new(Kind::TooLarge, detail).member("limit", VALUE_BYTES_MAX as u64))
}

/// Returns the whole body if it fits in a row. Otherwise, the error holds the bytes read so far.
async fn receive_small(pieces: &mut Pieces<'_>) -> HttpResult<Result<Bytes, Bytes>> {
    match pieces.declared() {
        Some(size) if LARGE_BYTES_MAX < size => Err(too_large()),
        Some(size) if (VALUE_BYTES_MAX as u64) < size => Ok(Err(Bytes::new())),
        _ => {
            let first = pieces.next(Bytes::new(), VALUE_BYTES_MAX + 1).await?;
            Ok(if first.len() <= VALUE_BYTES_MAX { Ok(first) } else { Err(first) })
        }
    }
}

/// Stores `first` and the rest of a body as a new upload.
async fn receive_large(
    view: &View<'_>,
    row: &RowName,
    first: Bytes,
    pieces: &mut Pieces<'_>,
) -> HttpResult<(Upload, StoredBytes)> {
    let mut upload = permissions::begin_upload(view, row.table, &row.key, false).await?;
    let stored = store(view, &mut upload, StoredBytes::default(), first, Some(pieces), |_| Ok(None)).await?;
    Ok((upload, stored))
}

/// Appends `first` and then the rest of the body to the full chunks already stored. `session`
/// returns the session to store with each chunk, or rejects the chunk.
async fn store<'a>(
    view: &View<'_>,
    upload: &mut Upload,
    mut stored: StoredBytes,
    mut first: Bytes,
    mut pieces: Option<&mut Pieces<'_>>,
    session: impl Fn(StoredBytes) -> HttpResult<Option<(&'a [u8], Value)>>,
) -> HttpResult<StoredBytes> {
    let _memory = transfer_memory(view)?;
    let mut chunk = next_chunk(&mut first, pieces.as_deref_mut()).await?;
    while !chunk.is_empty() {
        // The user's access may have been revoked while the chunk was being received.
        view.check(&upload.permission())?;
        let number = stored.next_number();
        stored = stored.with(&chunk);
        if LARGE_BYTES_MAX < stored.size {
            return Err(too_large());
        }
        // Receive the next chunk while this one is being written.
        let writing = upload.put(Some((number, chunk)), session(stored)?);
        let (written, next) = join(writing, next_chunk(&mut first, pieces.as_deref_mut())).await;
        written?;
        chunk = next?;
    }
    Ok(stored)
}

/// Returns a full chunk, or the remaining bytes at the end of the body.
async fn next_chunk(first: &mut Bytes, pieces: Option<&mut Pieces<'_>>) -> HttpResult<Bytes> {
    let start = if first.len() <= CHUNK_BYTES { std::mem::take(first) } else { first.split_to(CHUNK_BYTES) };
    match pieces {
        Some(pieces) if start.len() < CHUNK_BYTES => pieces.next(start, CHUNK_BYTES).await,
        _ => Ok(start),
    }
}

/// Encodes a session for storage, or a request for hashing.
fn encode(value: &impl Serialize) -> Vec<u8> {
    [&[FORMAT][..], &codec::encode(value).unwrap_or_default()].concat()
}

fn transfer_memory(view: &View<'_>) -> HttpResult<Permit> {
    view.config().memory.try_reserve(TRANSFER_BYTES).ok_or_else(Problem::no_memory_for_request)
}

fn too_large() -> Box<Problem> {
    Problem::new(
        Kind::TooLarge,
        format!("A value is limited to {LARGE_BYTES_MAX} bytes; nothing was written."),
    )
    .member("limit", LARGE_BYTES_MAX)
    .closing()
}

/// Configures the write so that a retry is recognised by the request's content and options. The
/// transaction's operations cannot be used for this, because each request stores its own chunks.
fn standing_for(mut options: WriteOptions, row: &RowName, content: impl Serialize) -> WriteOptions {
    let request =
        (row.table, &row.key, options.condition, &options.expect, options.ttl, options.creates, content);
    options.stands_for = Some(xxh3_64(&encode(&request)));
    options
}

/// The recorded response, if the request's ID already has an outcome. The options must identify the
/// request (see `standing_for`).
async fn repeated(
    options: &WriteOptions,
    view: &View<'_>,
    headers: &RequestHeaders<'_>,
    row: &RowName,
) -> HttpResult<Option<Response<Body>>> {
    let Some(id) = &options.id else { return Ok(None) };
    if Box::pin(view.transaction_status(id)).await??.is_none() {
        return Ok(None);
    }
    // Submit a dummy write whose condition can never hold, to make the cohort return the outcome
    // recorded for this ID.
    let (mut options, nothing) =
        (options.clone(), Value { content_type: ContentType::binary(), bytes: Bytes::new() });
    options.expect.push(Expect::VersionIn(Vec::new()));
    options.commit(view, headers, row, nothing, Vec::new()).await.map(Some)
}

/// Rejects a write whose conditions do not hold, before the client sends its body. The commit
/// checks the conditions again. A write with a client-supplied transaction ID is never rejected
/// here, because its outcome must be recorded by the commit.
async fn check_early(options: &WriteOptions, view: &View<'_>, row: &RowName) -> HttpResult<()> {
    if options.id.is_some() || (options.expect.is_empty() && options.condition.is_none() && !options.creates)
    {
        return Ok(());
    }
    let read = permissions::read_for_write(view, row.table, &row.key).await?;
    let (time, is_live) = (read.time, read.value.is_some());
    let has_changed = !options.creates && options.condition.is_some_and(|condition| condition < time);
    if options.creates && is_live {
        Err(row::collision(&row.display(view)))
    } else if has_changed || !options.expect.iter().all(|expect| expect.holds(time, is_live)) {
        Err(row::stale(view, row, &options.expect, options.condition, time))
    } else {
        Ok(())
    }
}
