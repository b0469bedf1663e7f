//! Streaming downloads of large values, and HTTP range requests for any value.

use super::ranges;
use super::{TRANSFER_BYTES, permissions};
use crate::Download;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{CONTENT_LENGTH, CONTENT_RANGE};
use http::{Response, StatusCode};
use http_body::{Frame, SizeHint};
use skein_cell::{Permit, RequestError};
use skein_model::Value;
use skein_model::large::LargeManifest;
use skein_server::http::body::{Body, BrokenOff};
use skein_server::http::headers::RequestHeaders;
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::reply::number_value;
use skein_server::http::rows::RowName;
use skein_server::http::value::{counted, put_value};
use skein_server::{FoundValue, LongRead, View};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// Completes the response to a GET or, if `has_body` is false, to a HEAD.
pub(crate) async fn send(
    view: &View<'_>,
    row: &RowName,
    FoundValue { mut value, read_time }: FoundValue,
    headers: &RequestHeaders<'_>,
    has_body: bool,
    mut response: Response<Body>,
) -> HttpResult {
    let size = value.large_size().unwrap_or(value.bytes.len() as u64);
    let range = if has_body {
        ranges::requested(headers, response.headers().get(http::header::ETAG), size)?
    } else {
        None
    };
    if let Some(range) = &range {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        response.headers_mut().insert(CONTENT_RANGE, ranges::content_range(range, size));
    }
    let range = range.unwrap_or(0..size);
    if value.large_size().is_none() {
        value = counted(view.config().memory, value)?;
        value.bytes = value.bytes.slice(range.start as usize..range.end as usize);
        put_value(&mut response, value);
        return Ok(response);
    }
    let manifest = manifest_of(&value)?.slice(range.clone());
    put_value(&mut response, Value { bytes: Bytes::new(), ..value });
    response.headers_mut().insert(CONTENT_LENGTH, number_value(range.end - range.start));
    if has_body {
        let permit = view
            .config()
            .memory
            .try_reserve_for_answer(TRANSFER_BYTES)
            .ok_or_else(Problem::no_memory_for_answer)?;
        // Read the first chunk before starting the response, so that an early error can still be
        // reported in the HTTP status code.
        let (download, first) =
            read_next(Box::new(permissions::download(view, row.table, &row.key, manifest, read_time)?)).await;
        let ready = first?;
        let body = DownloadBody {
            ready,
            reading: Some(read_next(download)),
            read: None,
            left: range.end - range.start,
            permission: view.long_read(row.table, row.key.clone(), None),
            _permit: permit,
        };
        *response.body_mut() = Body::stream(body);
    }
    Ok(response)
}

pub(super) fn manifest_of(value: &Value) -> HttpResult<LargeManifest> {
    LargeManifest::of(value)
        .ok_or_else(|| Problem::new(Kind::Damaged, "The manifest of a large value is malformed."))
}

type ChunkRead = (Box<Download>, Result<Option<Bytes>, RequestError>);

fn read_next(mut download: Box<Download>) -> BoxFuture<'static, ChunkRead> {
    Box::pin(async move {
        let chunk = download.next().await;
        (download, chunk)
    })
}

/// A response body that prefetches at most one chunk.
struct DownloadBody {
    /// The chunk to send next.
    ready: Option<Bytes>,
    reading: Option<BoxFuture<'static, ChunkRead>>,
    /// The result of `reading`, if it completed while the previous chunk was being sent.
    read: Option<ChunkRead>,
    left: u64,
    permission: LongRead,
    _permit: Permit,
}

impl http_body::Body for DownloadBody {
    type Data = Bytes;
    type Error = BrokenOff;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BrokenOff>>> {
        let this = self.get_mut();
        loop {
            if let Some(reading) = &mut this.reading
                && let Poll::Ready(read) = reading.as_mut().poll(cx)
            {
                (this.reading, this.read) = (None, Some(read));
            }
            if let Some(chunk) = this.ready.take() {
                if !this.permission.may_get() {
                    return Poll::Ready(Some(Err(BrokenOff(
                        "the user has lost access to the row".to_owned(),
                    ))));
                }
                this.left -= chunk.len() as u64;
                return Poll::Ready(Some(Ok(Frame::data(chunk))));
            }
            match ready!(this.read.take().map_or(Poll::Pending, Poll::Ready)) {
                (download, Ok(Some(chunk))) => {
                    (this.ready, this.reading) = (Some(chunk), Some(read_next(download)))
                }
                (_, Ok(None)) => return Poll::Ready(None),
                (_, Err(error)) => {
                    tracing::warn!(%error, "a download was interrupted");
                    return Poll::Ready(Some(Err(BrokenOff(error.to_string()))));
                }
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left)
    }
}
