//! Reads request bodies, subject to size, memory and time limits.

use crate::config::RequestConfig;
use crate::http::encoding::Decoder;
use crate::http::problem::{HttpResult, Kind, Problem};
use bytes::Bytes;
use http::header::HeaderValue;
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
use skein_model::large::CHUNK_BYTES;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

/// The minimum transfer rate for a body, in bytes per second, after a grace period of
/// `body_timeout`.
const BODY_BYTES_PER_SECOND_MIN: usize = 64 << 10;
/// The maximum number of body bytes to reserve in advance. The limit is needed because the declared
/// length cannot be trusted.
const BODY_BYTES_TRUSTED: usize = 256 << 10;

/// Like `BODY_BYTES_TRUSTED`, for one piece of a long body.
const PIECE_BYTES_TRUSTED: usize = CHUNK_BYTES;

/// The maximum number of bytes of a rejected body that the server reads and discards, so that the
/// client receives the error.
const DISCARD_BYTES_MAX: usize = 128 << 20;
/// The time limit for discarding a body.
const DISCARD_TIME_MAX: Duration = Duration::from_secs(5);
/// The limits for discarding an HTTP/2 body after its response, also for unauthenticated clients.
const LINGER_BYTES_MAX: usize = 1 << 20;
const LINGER_TIME_MAX: Duration = Duration::from_secs(1);

/// The body of a request.
pub enum RequestBody {
    /// The body is still arriving over a dedicated connection.
    Arriving(Incoming),
    /// The body is still arriving on an HTTP/2 stream.
    Http2(Incoming, ReadProgress),
    /// The body arrived with its request, over a shared connection.
    Whole(Bytes),
    /// The body is decompressed as it arrives. The decoder is dropped at the end.
    Compressed(Box<(RequestBody, Option<Decoder>)>),
}

/// Tracks how many read buffers of an HTTP/2 connection a body's unread frames may keep allocated.
#[derive(Clone)]
pub struct ReadProgress {
    /// The number of buffers in which the connection has received small frames.
    buffers: Arc<AtomicUsize>,
    /// That number at the last moment when the body had no unread frames.
    drained_at: Arc<AtomicUsize>,
}

impl ReadProgress {
    pub(crate) fn new(buffers: Arc<AtomicUsize>) -> ReadProgress {
        ReadProgress { drained_at: Arc::new(buffers.load(Relaxed).into()), buffers }
    }

    /// An upper bound on the number of buffers that the body holds.
    pub(crate) fn pinned_buffers(&self) -> usize {
        self.buffers.load(Relaxed).saturating_sub(self.drained_at.load(Relaxed))
    }

    fn poll_frame(
        &self,
        body: &mut Incoming,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let frame = http_body::Body::poll_frame(Pin::new(body), cx);
        match frame {
            Poll::Ready(Some(_)) => _ = self.drained_at.fetch_min(self.buffers.load(Relaxed), Relaxed),
            // A waiting handler reads the next frame as soon as it arrives.
            Poll::Pending | Poll::Ready(None) => self.drained_at.store(usize::MAX, Relaxed),
        }
        frame
    }
}

type BodyError = Box<dyn std::error::Error + Send + Sync>;

impl RequestBody {
    /// Starts decoding the body according to its `Content-Encoding`. Limits then apply to the
    /// decompressed size.
    pub(crate) fn decode(&mut self, coding: &HeaderValue, config: RequestConfig<'_>) -> HttpResult<()> {
        if let Some(decoder) = Decoder::new(coding, config.memory)? {
            let compressed = std::mem::replace(self, RequestBody::Whole(Bytes::new()));
            *self = RequestBody::Compressed(Box::new((compressed, Some(decoder))));
        }
        Ok(())
    }

    /// Frees the decoder. The rest of the body is then read without decoding.
    pub(crate) fn stop_decoding(&mut self) {
        if let RequestBody::Compressed(body) = self {
            *self = std::mem::replace(&mut body.0, RequestBody::Whole(Bytes::new()));
        }
    }
}

/// Copies a small HTTP/2 frame, which would otherwise keep a whole read buffer allocated.
fn detach(data: Bytes) -> Bytes {
    const COPIED_BYTES_MAX: usize = 8 << 10;
    if data.len() <= COPIED_BYTES_MAX { Bytes::copy_from_slice(&data) } else { data }
}

fn poll_decoded(
    (compressed, slot): &mut (RequestBody, Option<Decoder>),
    cx: &mut Context<'_>,
) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
    let undecodable = |error| format!("it does not match its Content-Encoding: {error}");
    while let Some(decoder) = slot {
        // Yield cooperatively, because a single frame may decompress to gigabytes.
        ready!(tokio::task::coop::poll_proceed(cx)).made_progress();
        let mut plain = decoder.next().map_err(undecodable)?;
        if plain.is_empty() && decoder.unread.is_empty() {
            match ready!(http_body::Body::poll_frame(Pin::new(&mut *compressed), cx)) {
                Some(frame) => decoder.unread = frame?.into_data().unwrap_or_default(),
                None => plain = slot.take().map_or(Ok(plain), Decoder::finish).map_err(undecodable)?,
            }
        }
        if !plain.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(plain.into()))));
        }
    }
    Poll::Ready(None)
}

impl http_body::Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        match this {
            RequestBody::Arriving(body) => {
                let frame = ready!(Pin::new(body).poll_frame(cx));
                if frame.is_none() {
                    // hyper does not record that a chunked body has ended, so replace it with an
                    // empty body.
                    *this = RequestBody::Whole(Bytes::new());
                }
                Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
            }
            RequestBody::Http2(body, progress) => Poll::Ready(match ready!(progress.poll_frame(body, cx)) {
                // hyper reports a reset with `NO_ERROR` as the end, although the body is truncated.
                None if !body.is_end_stream() => Some(Err(BodyError::from("the stream was reset"))),
                Some(Ok(frame)) => Some(Ok(frame.map_data(detach))),
                frame => frame.map(|frame| frame.map_err(BodyError::from)),
            }),
            RequestBody::Compressed(body) => poll_decoded(body, cx),
            RequestBody::Whole(bytes) if bytes.is_empty() => Poll::Ready(None),
            RequestBody::Whole(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            RequestBody::Arriving(body) | RequestBody::Http2(body, _) => body.is_end_stream(),
            RequestBody::Whole(bytes) => bytes.is_empty(),
            RequestBody::Compressed(body) => body.1.is_none(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            RequestBody::Arriving(body) | RequestBody::Http2(body, _) => body.size_hint(),
            RequestBody::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            RequestBody::Compressed(_) => SizeHint::default(),
        }
    }
}

/// A body size limit, with a label for error messages.
#[derive(Debug, Clone, Copy)]
pub struct BodyLimit {
    /// The label used in error messages, such as "A value".
    pub what: &'static str,
    /// The maximum body size.
    pub bytes_max: usize,
}

impl BodyLimit {
    fn exceeded(self) -> Box<Problem> {
        Problem::too_large(self.what, self.bytes_max, "bytes").closing()
    }
}

/// Reads an entire body. Its memory stays reserved until the last reference to the bytes is
/// dropped, because a write may continue after the client has timed out. `expects_continue`
/// indicates that the client waits for `100 Continue` before sending the body.
pub async fn read_body<B>(
    config: RequestConfig<'_>,
    body: B,
    limit: BodyLimit,
    expects_continue: bool,
) -> HttpResult<Bytes>
where
    B: http_body::Body<Data = Bytes>,
    B::Error: std::fmt::Display,
{
    let mut body = pin!(body);
    let declared = body.size_hint().exact();
    if declared.is_some_and(|length| (limit.bytes_max as u64) < length) {
        if !expects_continue {
            discard(body).await;
        }
        return Err(limit.exceeded());
    }
    let Some(mut permit) = config.memory.try_reserve(0) else {
        return Err(Problem::no_memory_for_request());
    };
    let mut first = Bytes::new();
    let mut gathered: Vec<u8> = Vec::new();
    let mut received = 0usize;
    let started = Instant::now();
    loop {
        let Some(data) = next_data(config, body.as_mut(), received as u64).await? else { break };
        let too_long = limit.bytes_max - received < data.len();
        if too_long || !permit.try_grow_body(data.len()) {
            let refused = if too_long { limit.exceeded() } else { Problem::no_memory_for_request() };
            // Release the partial body now, because other requests may need the memory.
            drop((data, first, gathered, permit));
            discard(body).await;
            return Err(refused);
        }
        received += data.len();
        if first.is_empty() && gathered.is_empty() {
            first = data; // A small body is this one piece, and is not copied.
            continue;
        }
        if gathered.is_empty() {
            let expected = declared.map_or(0, |n| (n as usize).min(BODY_BYTES_TRUSTED));
            gathered.reserve(expected.max(first.len() + data.len()));
            gathered.extend_from_slice(&first);
            first = Bytes::new();
        } else if gathered.capacity() - gathered.len() < data.len()
            && let Some(length) = declared
        {
            // The client has sent enough data for its declared length to be trusted. Reserved pages
            // cost nothing until they are touched, whereas growing by doubling would briefly use
            // three times the received size.
            gathered.reserve_exact((length as usize).saturating_sub(gathered.len()));
        }
        gathered.extend_from_slice(&data);
        let earned = Duration::from_secs((received / BODY_BYTES_PER_SECOND_MIN) as u64);
        if config.body_timeout + earned < started.elapsed() {
            return Err(slow(received as u64));
        }
    }
    let bytes = if gathered.is_empty() { first } else { Bytes::from(gathered) };
    Ok(permit.hold(bytes))
}

/// Reads the next bytes of a body, or returns `None` at the end. `received` is the number of bytes
/// read so far.
async fn next_data<B>(
    config: RequestConfig<'_>,
    mut body: Pin<&mut B>,
    received: u64,
) -> HttpResult<Option<Bytes>>
where
    B: http_body::Body<Data = Bytes>,
    B::Error: std::fmt::Display,
{
    // `timeout` sets a timer only if the frame has not arrived.
    match tokio::time::timeout(config.body_timeout, next_frame(body.as_mut())).await {
        // Trailers are ignored.
        Ok(Some(Ok(frame))) => Ok(Some(frame.into_data().unwrap_or_default())),
        Ok(None) => Ok(None),
        Ok(Some(Err(why))) => Err(Problem::bad_request(format!(
            "Reading the request body failed after {received} bytes: {why}. Nothing was written."
        ))
        .closing()),
        Err(_) => Err(slow(received)),
    }
}

/// Reads a body of any length, in pieces of a chosen size.
pub struct Pieces<'a> {
    config: RequestConfig<'a>,
    body: &'a mut RequestBody,
    declared: Option<u64>,
    /// Bytes received but not yet returned in a piece.
    unread: Bytes,
    received: u64,
    has_ended: bool,
}

impl<'a> Pieces<'a> {
    /// Starts reading a body.
    pub fn new(config: RequestConfig<'a>, body: &'a mut RequestBody) -> Pieces<'a> {
        let declared = http_body::Body::size_hint(&*body).exact();
        Pieces { config, body, declared, unread: Bytes::new(), received: 0, has_ended: false }
    }

    /// The total body length, if the request declared it.
    pub fn declared(&self) -> Option<u64> {
        self.declared
    }

    /// Returns `start` followed by the next bytes of the body, `size` bytes in total. The piece is
    /// shorter only at the end of the body. The piece's memory stays reserved as in [`read_body`].
    pub async fn next(&mut self, start: Bytes, size: usize) -> HttpResult<Bytes> {
        let mut permit =
            self.config.memory.try_reserve(start.len()).ok_or_else(Problem::no_memory_for_request)?;
        let expected =
            self.declared.map_or(0, |declared| (declared - self.received) as usize + self.unread.len());
        let (mut piece, started) =
            (Vec::with_capacity(size.min(PIECE_BYTES_TRUSTED).min(start.len() + expected)), Instant::now());
        piece.extend_from_slice(&start);
        while piece.len() < size && !self.has_ended {
            if self.unread.is_empty() {
                let data = next_data(self.config, Pin::new(&mut *self.body), self.received).await?;
                (self.has_ended, self.unread) = (data.is_none(), data.unwrap_or_default());
                self.received += self.unread.len() as u64;
            }
            let data = self.unread.split_to(self.unread.len().min(size - piece.len()));
            if !permit.try_grow_body(data.len()) {
                drop((piece, permit));
                discard(Pin::new(&mut *self.body)).await;
                return Err(Problem::no_memory_for_request());
            }
            if PIECE_BYTES_TRUSTED < piece.len() + data.len() {
                // As in `read_body`, this avoids the copies of growing by doubling.
                piece.reserve_exact(size - piece.len());
            }
            piece.extend_from_slice(&data);
            let earned = Duration::from_secs((piece.len() / BODY_BYTES_PER_SECOND_MIN) as u64);
            if self.config.body_timeout + earned < started.elapsed() {
                return Err(slow(self.received));
            }
        }
        Ok(permit.hold(piece.into()))
    }
}

async fn next_frame<B: http_body::Body>(mut body: Pin<&mut B>) -> Option<Result<Frame<B::Data>, B::Error>> {
    poll_fn(|cx| body.as_mut().poll_frame(cx)).await
}

/// Reads and discards the rest of a body, up to a limit. Most clients read the response only after
/// they have sent the whole request. If the server closed the connection before then, they would
/// see a connection error instead of the reason for the rejection.
pub(crate) async fn discard<B: http_body::Body<Data = Bytes>>(body: Pin<&mut B>) {
    discard_within(body, DISCARD_BYTES_MAX, DISCARD_TIME_MAX).await;
}

async fn discard_within<B: http_body::Body<Data = Bytes>>(
    mut body: Pin<&mut B>,
    bytes: usize,
    time: Duration,
) {
    let all = async {
        let mut left = bytes;
        while let Some(Ok(frame)) = next_frame(body.as_mut()).await {
            let len = frame.data_ref().map_or(0, Bytes::len);
            match left.checked_sub(len) {
                Some(less) => left = less,
                None => break,
            }
        }
    };
    // Ignore a timeout, because the connection is closed either way.
    let _ = tokio::time::timeout(time, all).await;
}

/// A response extension that holds the rest of a rejected HTTP/2 request. Dropping it resets the
/// stream, and curl discards a response that is immediately followed by a reset.
#[derive(Clone)]
pub(crate) struct UnreadBody(Arc<Mutex<RequestBody>>);

impl UnreadBody {
    pub(crate) fn take(body: &mut RequestBody) -> UnreadBody {
        UnreadBody(Arc::new(Mutex::new(std::mem::replace(body, RequestBody::Whole(Bytes::new())))))
    }

    /// Gives the client time to read the response. Frames are discarded meanwhile, because they
    /// would otherwise hold read buffers and the connection's receive window.
    pub(crate) async fn linger(self) {
        let Some(Ok(body)) = Arc::into_inner(self.0).map(Mutex::into_inner) else { return };
        discard_within(pin!(body), LINGER_BYTES_MAX, LINGER_TIME_MAX).await;
    }
}

fn slow(received: u64) -> Box<Problem> {
    Problem::new(
        Kind::SlowRequest,
        format!(
            "The request body stalled or arrived too slowly after {received} bytes; nothing was written. \
             Retry the request."
        ),
    )
    .closing()
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::{Full, StreamBody};
    use skein_cell::MemoryBudget;

    const LIMIT: BodyLimit = BodyLimit { what: "A value", bytes_max: 10 };

    fn config(memory: &MemoryBudget) -> RequestConfig<'_> {
        RequestConfig { memory, body_timeout: Duration::from_secs(15) }
    }

    #[test]
    fn a_small_frame_releases_its_read_buffer() {
        let buffer = Bytes::from(vec![b'1'; 16 << 10]);
        let data = detach(buffer.slice(..1));
        assert_ne!(data.as_ptr(), buffer.as_ptr());
        assert_eq!(data, "1");
    }

    /// A body in pieces, without a declared length.
    fn pieces(pieces: &[&'static [u8]]) -> impl http_body::Body<Data = Bytes, Error = !> + use<> {
        let frames: Vec<_> = pieces.iter().map(|p| Ok(Frame::data(Bytes::from_static(p)))).collect();
        StreamBody::new(futures_util::stream::iter(frames))
    }

    /// A body of 11 bytes that must not be polled, because hyper would then send `100 Continue`.
    struct Unasked;

    impl http_body::Body for Unasked {
        type Data = Bytes;
        type Error = !;

        fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, !>>> {
            panic!("the body was read")
        }

        fn size_hint(&self) -> SizeHint {
            SizeHint::with_exact(11)
        }
    }

    #[tokio::test]
    async fn a_body_in_pieces_is_put_together_and_counted() {
        let memory = MemoryBudget::new(100);
        let config = config(&memory);
        let body = read_body(config, pieces(&[b"ab", b"", b"cde", b"f"]), LIMIT, false).await.unwrap();
        let part = body.slice(1..3);
        drop(body);
        assert_eq!((&part[..], config.memory.used()), (&b"bc"[..], 6));
        drop(part);
        assert_eq!(config.memory.used(), 0);
    }

    #[tokio::test]
    async fn a_body_in_one_piece_is_not_copied() {
        let bytes = Bytes::from(vec![7; 10]);
        let body =
            read_body(config(&MemoryBudget::new(100)), Full::new(bytes.clone()), LIMIT, false).await.unwrap();
        assert_eq!(body.as_ptr(), bytes.as_ptr());
    }

    #[tokio::test]
    async fn a_body_past_the_limit_is_refused_whether_or_not_it_said_its_length() {
        let memory = MemoryBudget::new(100);
        let config = config(&memory);
        let declared = read_body(config, Full::new(Bytes::from(vec![7; 11])), LIMIT, false).await;
        assert_eq!(declared.unwrap_err().kind, Kind::TooLarge);
        let streamed = read_body(config, pieces(&[b"12345", b"678901"]), LIMIT, false).await;
        assert_eq!(streamed.unwrap_err().kind, Kind::TooLarge);
        assert_eq!(config.memory.used(), 0);
    }

    #[tokio::test]
    async fn a_client_that_waits_to_be_asked_is_refused_without_being_asked() {
        assert_eq!(
            read_body(config(&MemoryBudget::new(100)), Unasked, LIMIT, true).await.unwrap_err().kind,
            Kind::TooLarge
        );
    }

    #[tokio::test]
    async fn a_body_that_the_memory_cannot_hold_is_turned_away() {
        let memory = MemoryBudget::new(8);
        let config = config(&memory);
        let refused = read_body(config, pieces(&[b"12345", b"6789"]), LIMIT, false).await;
        assert_eq!(refused.unwrap_err().kind, Kind::Overloaded);
        assert_eq!(config.memory.used(), 0);
    }

    #[tokio::test]
    async fn a_body_that_stops_is_given_up() {
        let config =
            RequestConfig { memory: &MemoryBudget::new(100), body_timeout: Duration::from_millis(1) };
        let stopped = StreamBody::new(futures_util::stream::pending::<Result<Frame<Bytes>, !>>());
        assert_eq!(read_body(config, stopped, LIMIT, false).await.unwrap_err().kind, Kind::SlowRequest);
    }
}
