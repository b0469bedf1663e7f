//! Large values, and chunks of values: streamed PUTs, ranges, appending, and uploads that resume.

pub(crate) mod download;
pub(crate) mod resume;
pub(crate) mod splice;

use crate::handlers::row::{self, RowName, WriteOptions};
use crate::http::body::Body;
use crate::http::headers::RequestHeaders;
use crate::http::problem::{Answer, Kind, Problem};
use crate::http::request_body::{Pieces, RequestBody};
use crate::state::view::View;
use bytes::Bytes;
use futures_util::future::join;
use http::Response;
use serde::{Deserialize, Serialize};
use skein_cell::Permit;
use skein_model::large::{CHUNK_BYTES, Extent, LARGE_BYTES_MAX, LargeManifest};
use skein_model::limits::VALUE_BYTES_MAX;
use skein_model::{ContentType, Expect, Value};
use skein_values::Upload;
use std::sync::Arc;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// What a transfer of chunks counts for in the memory budget.
const TRANSFER_BYTES: usize = 4 * CHUNK_BYTES;

/// A body that has been received.
enum Received {
    /// It fits into a row.
    Whole(Bytes),
    /// Its chunks are stored.
    Stored(Box<Upload>, StoredBytes),
}

/// How much of an upload is stored.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct StoredBytes {
    size: u64,
    /// The hashes of its chunks, combined by exclusive or.
    digest: u64,
}

impl StoredBytes {
    /// The number of the chunk with the next byte.
    fn next_number(self) -> u32 {
        (self.size / CHUNK_BYTES as u64) as u32
    }

    /// With a further chunk. All earlier ones have to be whole.
    fn with(self, chunk: &[u8]) -> StoredBytes {
        let digest = self.digest ^ xxh3_64_with_seed(chunk, self.next_number().into());
        StoredBytes { size: self.size + chunk.len() as u64, digest }
    }

    /// Without its last chunk, which is not whole.
    fn without(self, chunk: &[u8]) -> StoredBytes {
        let size = self.size - chunk.len() as u64;
        StoredBytes { size, ..StoredBytes { size, ..self }.with(chunk) }
    }

    fn extent(self, upload: &Upload) -> Extent {
        Extent { upload: upload.id(), bytes: 0..self.size }
    }
}

/// Writes a value that is not JSON, and may be too long for its row.
pub(crate) async fn put(
    view: &View<'_>,
    row: RowName,
    media_type: Arc<str>,
    options: WriteOptions,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> Answer {
    let mut pieces = Pieces::new(view.config(), body);
    let first = match receive_small(&mut pieces).await? {
        Ok(bytes) => {
            let value = Value { content_type: ContentType::Other(media_type), bytes };
            return options.commit(view, headers, &row, value, Vec::new()).await;
        }
        Err(first) => first,
    };
    options.check_early(view, &row).await?;
    let (upload, stored) = receive_large(view, &row, first, &mut pieces).await?;
    let options = options.standing_for(&row, (stored, &*media_type));
    let value = LargeManifest(vec![stored.extent(&upload)]).into_value(media_type);
    options.commit(view, headers, &row, value, vec![upload.closing()]).await
}

/// The whole body if it fits into a row. Otherwise the error has what was read to find that out.
async fn receive_small(pieces: &mut Pieces<'_>) -> Answer<Result<Bytes, Bytes>> {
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
) -> Answer<(Upload, StoredBytes)> {
    let mut upload = view.begin_upload(row.table, &row.key, false).await?;
    let stored = store(view, &mut upload, StoredBytes::default(), first, Some(pieces), |_| Ok(None)).await?;
    Ok((upload, stored))
}

/// Adds `first` and then the rest of a body to the whole chunks that are stored. `session` gives
/// the session to store together with each chunk, or refuses the chunk.
async fn store<'a>(
    view: &View<'_>,
    upload: &mut Upload,
    mut stored: StoredBytes,
    mut first: Bytes,
    mut pieces: Option<&mut Pieces<'_>>,
    session: impl Fn(StoredBytes) -> Answer<Option<(&'a [u8], Value)>>,
) -> Answer<StoredBytes> {
    let _memory = transfer_memory(view)?;
    let mut chunk = next_chunk(&mut first, pieces.as_deref_mut()).await?;
    while !chunk.is_empty() {
        let number = stored.next_number();
        stored = stored.with(&chunk);
        if LARGE_BYTES_MAX < stored.size {
            return Err(too_large());
        }
        // The next chunk arrives while this one is written.
        let writing = upload.put(Some((number, chunk)), session(stored)?);
        let (written, next) = join(writing, next_chunk(&mut first, pieces.as_deref_mut())).await;
        written?;
        chunk = next?;
    }
    Ok(stored)
}

/// A whole chunk, or the last bytes.
async fn next_chunk(first: &mut Bytes, pieces: Option<&mut Pieces<'_>>) -> Answer<Bytes> {
    let start = if first.len() <= CHUNK_BYTES { std::mem::take(first) } else { first.split_to(CHUNK_BYTES) };
    match pieces {
        Some(pieces) if start.len() < CHUNK_BYTES => pieces.next(start, CHUNK_BYTES).await,
        _ => Ok(start),
    }
}

fn transfer_memory(view: &View<'_>) -> Answer<Permit> {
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

impl WriteOptions {
    /// Makes the write stand for its request, which has this content besides these options. Each
    /// request stores chunks of its own, so its operations would not show a repetition.
    fn standing_for(mut self, row: &RowName, content: impl Serialize) -> WriteOptions {
        let request =
            (row.table, &row.key, self.condition, &self.expect, self.lifetime, self.creates, content);
        self.expect.push(Expect::StandsFor(xxh3_64(&skein_backup::source::encode(&request))));
        self
    }

    /// The recorded answer, if the request's ID is decided. The options have to stand for it.
    async fn repeated(
        &self,
        view: &View<'_>,
        headers: &RequestHeaders<'_>,
        row: &RowName,
    ) -> Answer<Option<Response<Body>>> {
        let Some(id) = &self.id else { return Ok(None) };
        if Box::pin(view.transaction_status(id)).await??.is_none() {
            return Ok(None);
        }
        // This write cannot happen. The cohort answers with its record.
        let (mut options, nothing) =
            (self.clone(), Value { content_type: ContentType::binary(), bytes: Bytes::new() });
        options.expect.push(Expect::VersionIn(Vec::new()));
        options.commit(view, headers, row, nothing, Vec::new()).await.map(Some)
    }

    /// Refuses a write whose conditions do not hold, before its body is sent. The commit checks
    /// them again. The outcome for a client's ID has to be recorded, so only the commit gives it.
    async fn check_early(&self, view: &View<'_>, row: &RowName) -> Answer<()> {
        if self.id.is_some() || (self.expect.is_empty() && self.condition.is_none() && !self.creates) {
            return Ok(());
        }
        let read = view.read_for_write(row.table, &row.key).await?;
        let (time, is_live) = (read.time, read.value.is_some());
        let has_changed = !self.creates && self.condition.is_some_and(|condition| condition < time);
        if self.creates && is_live {
            Err(row::collision(&row.display(view)))
        } else if has_changed || !self.expect.iter().all(|expect| expect.holds(time, is_live)) {
            Err(row::stale(&row.display(view), &self.expect, self.condition, time))
        } else {
            Ok(())
        }
    }
}
