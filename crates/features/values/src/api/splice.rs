//! Copy-on-write updates to a value: appends and range overwrites.
//!
//! Only the new bytes and any small adjacent extents are stored as new chunks. The new manifest
//! also refers to the old chunks, so the write is conditional on the row being unchanged since it
//! was read.

use super::download::manifest_of;
use super::ranges;
use super::{
    Received, StoredBytes, check_early, check_indexable, permissions, receive_large, receive_small, repeated,
    standing_for, store, too_large,
};
use crate::Upload;
use bytes::Bytes;
use skein_cell::ReadReply;
use skein_model::access::{Action, TableRef};
use skein_model::large::{CHUNK_BYTES, Extent, LARGE_BYTES_MAX, LargeManifest};
use skein_model::limits::VALUE_BYTES_MAX;
use skein_model::{ContentType, Expect, Patch, PatchFault, Value};
use skein_server::View;
use skein_server::handlers::row;
use skein_server::http::headers::RequestHeaders;
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::request_body::{Pieces, RequestBody};
use skein_server::http::rows::{RowName, WriteOptions};
use std::ops::Range;
use std::sync::Arc;

/// The maximum number of attempts when a write conflicts with concurrent writes.
const TRIES: u32 = 16;

/// A piece of the new value.
enum Piece {
    Bytes(Bytes),
    Stored(Extent),
}

/// Writes the body at the `Content-Range`, or appends it if there is no range. `media_type` is used
/// if the row is new.
pub(crate) async fn splice(
    view: &View<'_>,
    row: RowName,
    media_type: Arc<str>,
    options: WriteOptions,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    let range = headers.content_range.map(ranges::written).transpose()?;
    // Also require read permission, because the response reveals information about the value.
    view.check(&Action::Get(TableRef::Table(row.table), &row.key))?;
    let (total, range) = (range.as_ref().and_then(|it| it.total), range.map(|it| it.bytes));
    let mut pieces = Pieces::new(view.config(), body);
    let (received, content) = match receive_small(&mut pieces).await? {
        Ok(bytes) => (Received::Whole(bytes.clone()), StoredBytes::default().with(&bytes)),
        Err(first) => {
            let (upload, stored) = receive_large(view, &row, first, &mut pieces).await?;
            (Received::Stored(Box::new(upload), stored), stored)
        }
    };
    let size = content.size;
    if let Some(range) = range.as_ref().filter(|range| range.end - range.start != size) {
        let named = range.end - range.start;
        return Err(Problem::bad_request(format!(
            "Content-Range specifies {named} bytes, but the body has {size}. Nothing changed."
        )));
    }
    let options = if options.id.is_some() {
        standing_for(options, &row, (&range, total, content, &*media_type))
    } else {
        options
    };
    let mut tries = 1;
    loop {
        let old = permissions::read_for_write(view, row.table, &row.key).await?;
        let old_size = old.value.as_ref().map_or(0, |it| it.large_size().unwrap_or(it.bytes.len() as u64));
        if let (None, Received::Whole(bytes)) = (&range, &received)
            && old_size + size <= VALUE_BYTES_MAX as u64
        {
            // The leader performs the append, so concurrent clients do not need to retry.
            let added = Value { content_type: ContentType::Other(media_type.clone()), bytes: bytes.clone() };
            match Box::pin(row::change(view, row.clone(), Patch::Append(added), options.clone(), headers))
                .await
            {
                // A concurrent write has turned the value into a large value.
                Err(problem)
                    if problem.kind == Kind::ChangeRefused
                        && options.id.is_none()
                        && tries < TRIES
                        && !is_json(&old) =>
                {
                    tries += 1;
                    continue;
                }
                outcome => return outcome,
            }
        }
        if let Some(response) = repeated(&options, view, headers, &row).await? {
            return Ok(response);
        }
        if is_json(&old) {
            return Err(row::unchanged(view, &row, PatchFault::IsJson));
        }
        check_early(&options, view, &row).await?;
        let range = range.clone().unwrap_or(old_size..old_size + size);
        if old_size < range.start {
            return Err(ranges::beyond(old_size));
        } else if LARGE_BYTES_MAX < range.end {
            return Err(too_large());
        }
        let new_size = old_size.max(range.end);
        if let Some(total) = total.filter(|total| *total != new_size) {
            let detail = format!(
                "Content-Range gives a total of {total} bytes, but the value would have {new_size}. Nothing changed. \
                 Omit the header to replace the value, or write * as the total to change only these bytes."
            );
            return Err(Problem::new(Kind::ChangeRefused, detail));
        }
        // `curl -C -` sends a whole value in this form.
        let is_whole = total == Some(size) && headers.content_type.is_some();
        let media_type = old
            .value
            .as_ref()
            .filter(|_| !is_whole)
            .map_or(media_type.clone(), |it| it.content_type.name().into());
        let pieces = pieces_of(view, &row, &old, range, &received).await?;
        let (value, uploads) = assemble(view, &row, pieces, media_type).await?;
        check_indexable(view, &row, &value).await?;
        let own = if let Received::Stored(upload, _) = &received { Some(&**upload) } else { None };
        let closings = uploads.iter().chain(own).map(Upload::closing).collect();
        let mut guarded = options.clone();
        guarded.expect.push(Expect::unchanged(old.value.as_ref().map(|_| old.time)));
        match guarded.commit(view, headers, &row, value, closings).await {
            // Retry after a conflict, unless the client supplied a transaction ID, in which case
            // the rejection is final.
            Err(problem) if problem.kind == Kind::Stale && options.id.is_none() && tries < TRIES => {
                tries += 1
            }
            outcome => return outcome,
        }
    }
}

fn is_json(read: &ReadReply) -> bool {
    read.value.as_ref().is_some_and(|value| value.content_type == ContentType::Json)
}

/// Returns the pieces of the new value. Small extents adjacent to the new bytes are read and merged
/// with them, to keep the manifest short.
async fn pieces_of(
    view: &View<'_>,
    row: &RowName,
    old: &ReadReply,
    range: Range<u64>,
    new: &Received,
) -> HttpResult<Vec<Piece>> {
    let new = match new {
        Received::Whole(bytes) => Piece::Bytes(bytes.clone()),
        Received::Stored(upload, stored) => Piece::Stored(stored.extent(upload)),
    };
    let Some(large) = old.value.as_ref().filter(|value| value.large_size().is_some()) else {
        let bytes = old.value.as_ref().map(|value| value.bytes.clone()).unwrap_or_default();
        let (before, after) =
            (bytes.slice(..range.start as usize), bytes.slice(bytes.len().min(range.end as usize)..));
        return Ok(vec![Piece::Bytes(before), new, Piece::Bytes(after)]);
    };
    let manifest = manifest_of(large)?;
    let (before, after) = (manifest.slice(0..range.start).0, manifest.slice(range.end..u64::MAX).0);
    let middle = before.len();
    let stored = |extents: Vec<Extent>| extents.into_iter().map(Piece::Stored);
    let mut pieces: Vec<_> = stored(before).chain([new]).chain(stored(after)).collect();
    for neighbour in [middle.wrapping_sub(1), middle + 1] {
        if let Some(Piece::Stored(extent)) = pieces.get(neighbour)
            && extent.size() < CHUNK_BYTES as u64
        {
            let mut download = permissions::download(
                view,
                row.table,
                &row.key,
                LargeManifest(vec![extent.clone()]),
                old.read_time,
            )?;
            let mut bytes = Vec::new();
            while let Some(chunk) = Box::pin(download.next()).await? {
                bytes.extend_from_slice(&chunk);
            }
            pieces[neighbour] = Piece::Bytes(bytes.into());
        }
    }
    Ok(pieces)
}

/// Assembles a value from pieces. Returns the value and any uploads created for it.
async fn assemble(
    view: &View<'_>,
    row: &RowName,
    pieces: Vec<Piece>,
    media_type: Arc<str>,
) -> HttpResult<(Value, Vec<Upload>)> {
    let in_memory = |piece: &Piece| if let Piece::Bytes(bytes) = piece { Some(bytes.clone()) } else { None };
    let (mut extents, mut uploads) = (Vec::new(), Vec::new());
    for run in pieces.chunk_by(|a, b| matches!((a, b), (Piece::Bytes(_), Piece::Bytes(_)))) {
        if let [Piece::Stored(extent)] = run {
            extents.push(extent.clone());
            continue;
        }
        let bytes: Vec<Bytes> = run.iter().filter_map(in_memory).collect();
        let size = bytes.iter().map(Bytes::len).sum();
        let permit = view.config().memory.try_reserve(size).ok_or_else(Problem::no_memory_for_request)?;
        let bytes = permit.hold(bytes.concat().into());
        if run.len() == pieces.len() && size <= VALUE_BYTES_MAX {
            return Ok((Value { content_type: ContentType::Other(media_type), bytes }, uploads));
        } else if size != 0 {
            let mut upload = permissions::begin_upload(view, row.table, &row.key, false).await?;
            let stored = store(view, &mut upload, StoredBytes::default(), bytes, None, |_| Ok(None)).await?;
            extents.push(stored.extent(&upload));
            uploads.push(upload);
        }
    }
    Ok((LargeManifest(extents).into_value(media_type), uploads))
}
