//! Request multiplexing: a connection that many concurrent requests share.
//!
//! A client that sends [`PROTOCOL`] in the `Upgrade` header switches to the framed protocol
//! ([`skein_model::frames`]), provided that the request succeeds and its response is not streamed.
//! Frame 0 carries that response. Requests behave as usual, except that watches and unlimited scans
//! are rejected because they may never end. Responses are sent as they become ready, and all ready
//! responses are batched into one write.
//!
//! Frames inherit the token and the forwarding headers of the upgrade request ([`UpgradeHeaders`]).

use crate::connection::credentials::UpgradeHeaders;
use crate::connection::limits::{Connection, Order};
use crate::connection::watched::Watched;
use crate::connection::{ByteStream, Handler};
use crate::http::body::Body;
use crate::http::problem::Problem;
use crate::http::reply::empty;
use crate::http::request_body::RequestBody;
use crate::http::route::Port;
use bytes::{Buf, Bytes, BytesMut};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::header::{
    CONNECTION, CONTENT_LENGTH, HeaderMap, HeaderName, HeaderValue, TRANSFER_ENCODING, UPGRADE,
};
use http::{Method, Request, Response, StatusCode, Uri};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use skein_cell::Permit;
use skein_model::frames::{self, PROTOCOL, REQUEST_BYTES_MAX};
use std::collections::VecDeque;
use std::future::{Future as _, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWrite as _};

/// The maximum number of requests in flight on one connection. At this limit, reading pauses until
/// some of them complete.
const REQUESTS_MAX: usize = 1024;
/// The memory charged for each request, in addition to its body.
const REQUEST_BYTES: usize = 8 << 10;
/// The connection queues no more responses while this many bytes are unsent.
const RESPONSES_BYTES_MAX: usize = 256 << 10;
/// Bodies of at least this size are sent without copying.
const BODY_BYTES_COPIED: usize = 16 << 10;
/// The amount of space to reserve in the read buffer before each read.
const READ_BYTES: usize = 16 << 10;
/// The maximum number of headers per request.
const HEADERS_MAX: usize = 100;

/// A pending upgrade from HTTP/1.1 to a shared connection.
pub(crate) struct Upgrade {
    request: UpgradeRequest,
    first: Response<Body>,
}

/// A request to upgrade to a shared connection.
pub(crate) struct UpgradeRequest {
    socket: OnUpgrade,
    headers: UpgradeHeaders,
}

/// Extracts the pending upgrade from a request, if the client asked for a shared connection.
pub(crate) fn requested<B>(request: &mut Request<B>) -> Option<UpgradeRequest> {
    let named = request.headers().get(UPGRADE)?;
    // Exclude HEAD, because the first response is always sent with its body.
    if !named.as_bytes().eq_ignore_ascii_case(PROTOCOL.as_bytes()) || request.method() == Method::HEAD {
        return None;
    }
    let socket = request.extensions_mut().remove::<OnUpgrade>()?;
    Some(UpgradeRequest { socket, headers: UpgradeHeaders::of(request.headers()) })
}

/// Responds to an upgrade request. If `first` is successful and not streamed, the connection
/// becomes shared, and `first` is stored in `upgrade`.
pub(crate) fn accept(
    request: UpgradeRequest,
    first: Response<Body>,
    upgrade: &mut Option<Upgrade>,
) -> Response<Body> {
    if !first.status().is_success() || !matches!(first.body(), Body::Bytes(_)) {
        return first;
    }
    *upgrade = Some(Upgrade { request, first });
    let mut response = empty(StatusCode::SWITCHING_PROTOCOLS);
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("upgrade"));
    response.headers_mut().insert(UPGRADE, HeaderValue::from_static(PROTOCOL));
    response
}

/// Serves requests until the client stops sending or the connection is closed. `S` is the type of
/// the accepted stream.
pub(crate) async fn serve<H: Handler, S: ByteStream>(
    handler: &H,
    conn: &Arc<Connection>,
    upgrade: Upgrade,
) -> io::Result<()> {
    let upgraded = upgrade.request.socket.await.map_err(io::Error::other)?;
    let parts = upgraded
        .downcast::<TokioIo<Watched<S>>>()
        .map_err(|_| io::Error::other("the socket is not the one that was accepted"))?;
    conn.credentials.upgraded(upgrade.request.headers);
    let mut line = Line {
        socket: parts.io.into_inner(),
        inbox: BytesMut::from(&parts.read_buf[..]),
        outbox: Outbox::default(),
        ended: false,
        closing: false,
    };
    line.outbox.put(0, upgrade.first, false)?;
    let mut in_flight = FuturesUnordered::new();
    // Whether ready requests have had a chance to run since the last write.
    let mut gathered = false;
    poll_fn(move |cx| {
        loop {
            match conn.poll_order(cx) {
                Order::Run => {}
                Order::Cut => return Poll::Ready(Ok(())),
                Order::Drain => line.announce_closing()?,
            }
            let room = REQUESTS_MAX - in_flight.len();
            let open = 0 < room && !line.outbox.is_full();
            if open {
                line.poll_requests(cx, conn, room, |number, message, permit| {
                    in_flight.push(answer(handler, conn, number, message, permit));
                })?;
            }
            while !line.outbox.is_full()
                && let Poll::Ready(Some(Completed { number, response, bare })) = in_flight.poll_next_unpin(cx)
            {
                line.outbox.put(number, response, bare)?;
            }
            if line.outbox.is_empty() {
                ready!(Pin::new(&mut line.socket).poll_flush(cx))?;
                if line.ended && in_flight.is_empty() {
                    return Poll::Ready(Ok(()));
                }
                return Poll::Pending;
            }
            // Yield once before writing, so that more responses can share the write. Requests that
            // arrive together usually complete together.
            if !gathered && !in_flight.is_empty() && !line.outbox.is_full() {
                gathered = true;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            let full = line.outbox.is_full();
            ready!(line.outbox.poll_write(&mut line.socket, cx))?;
            gathered = false;
            if open && !full && !(line.ended && in_flight.is_empty()) {
                // It is safe to return `Pending`, because every source of further work has
                // registered this task's waker.
                return Poll::Pending;
            }
        }
    })
    .await
}

/// The read and write state of a shared connection.
struct Line<S> {
    socket: Watched<S>,
    inbox: BytesMut,
    outbox: Outbox,
    /// The client has closed its side.
    ended: bool,
    /// The client has been told to send new requests elsewhere.
    closing: bool,
}

impl<S: ByteStream> Line<S> {
    /// Reads available data, and passes up to `room` requests to `begin`, each with its memory
    /// reservation. Rejects any request for which memory cannot be reserved.
    fn poll_requests(
        &mut self,
        cx: &mut Context<'_>,
        conn: &Connection,
        mut room: usize,
        mut begin: impl FnMut(u32, Bytes, Permit),
    ) -> io::Result<()> {
        let mut memory = None;
        while !self.ended {
            while let Some((number, message)) =
                frames::take(&mut self.inbox, REQUEST_BYTES_MAX).map_err(io::Error::other)?
            {
                let memory = memory.get_or_insert_with(|| conn.frame_memory());
                match memory.try_reserve(REQUEST_BYTES.max(message.len())) {
                    Some(permit) => {
                        begin(number, message, permit);
                        room -= 1;
                    }
                    None => self.outbox.put(number, overloaded(), false)?,
                }
                if room == 0 || self.outbox.is_full() {
                    // Reschedule this task explicitly: more frames may be waiting, and the socket
                    // has not registered the waker.
                    cx.waker().wake_by_ref();
                    return Ok(());
                }
            }
            self.socket.unfinished(self.inbox.len())?;
            self.inbox.reserve(READ_BYTES);
            let read = pin!(self.socket.read_buf(&mut self.inbox)).poll(cx);
            match read {
                Poll::Pending => break,
                Poll::Ready(bytes) => self.ended = bytes? == 0,
            }
        }
        Ok(())
    }

    fn announce_closing(&mut self) -> io::Result<()> {
        if !self.closing {
            self.closing = true;
            let at = frames::begin(&mut self.outbox.tail, frames::CLOSING);
            frames::end(&mut self.outbox.tail, at, 0).map_err(io::Error::other)?;
        }
        Ok(())
    }
}

/// A request and its response.
struct Completed {
    number: u32,
    response: Response<Body>,
    /// The request was a HEAD, so the body is not sent.
    bare: bool,
}

async fn answer<H: Handler>(
    handler: &H,
    conn: &Arc<Connection>,
    number: u32,
    message: Bytes,
    _permit: Permit,
) -> Completed {
    let _busy = conn.busy();
    match parse(&message) {
        Ok(request) => {
            let bare = request.method() == Method::HEAD;
            Completed { number, response: handler.handle(Port::Data, conn, request).await, bare }
        }
        Err(why) => {
            let problem =
                Problem::bad_request(format!("The request cannot be read: {why}. Nothing changed."));
            Completed { number, response: problem.into_response(""), bare: false }
        }
    }
}

fn overloaded() -> Response<Body> {
    let detail = "The server has reached its memory limit for requests. Try again later.";
    Problem::overloaded(detail, Duration::from_secs(1)).into_response("")
}

fn endless() -> Response<Body> {
    Problem::bad_request(
        "Watches, large values and scans without a limit need a dedicated connection, but this connection \
         is shared by many requests.",
    )
    .header(http::HeaderName::from_static(frames::OWN_CONNECTION), http::HeaderValue::from_static("?1"))
    .into_response("")
}

/// The reason that a message is not a valid request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Malformed {
    #[error("its headers are malformed ({0})")]
    Head(httparse::Error),
    #[error("its headers are incomplete")]
    CutShort,
    #[error("its method, its path or a header contains a forbidden character")]
    Part,
    #[error("its URL contains an unescaped #; encode # in a key as %23")]
    Fragment,
    #[error("Transfer-Encoding is not allowed, because a frame states the length of its message")]
    Coding,
}

/// Parses a request from a frame. Everything after the head is the body.
pub(crate) fn parse(message: &Bytes) -> Result<Request<RequestBody>, Malformed> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut parsed = httparse::Request::new(&mut headers);
    let httparse::Status::Complete(end) = parsed.parse(message).map_err(Malformed::Head)? else {
        return Err(Malformed::CutShort);
    };
    let (Some(method), Some(path)) = (parsed.method, parsed.path) else { return Err(Malformed::CutShort) };
    if path.contains('#') {
        return Err(Malformed::Fragment);
    }
    let mut request = Request::new(RequestBody::Whole(message.slice(end..)));
    *request.method_mut() = Method::from_bytes(method.as_bytes()).map_err(|_| Malformed::Part)?;
    *request.uri_mut() =
        Uri::from_maybe_shared(message.slice_ref(path.as_bytes())).map_err(|_| Malformed::Part)?;
    let map: &mut HeaderMap = request.headers_mut();
    map.reserve(parsed.headers.len());
    for header in parsed.headers.iter() {
        let name = HeaderName::from_bytes(header.name.as_bytes()).map_err(|_| Malformed::Part)?;
        if name == TRANSFER_ENCODING {
            return Err(Malformed::Coding);
        }
        let value = HeaderValue::from_maybe_shared(message.slice_ref(header.value));
        map.append(name, value.map_err(|_| Malformed::Part)?);
    }
    Ok(request)
}

/// Responses waiting to be sent.
#[derive(Default)]
struct Outbox {
    /// Completed output buffers, which are sent before `tail`.
    whole: VecDeque<Bytes>,
    whole_bytes: usize,
    tail: BytesMut,
}

impl Outbox {
    fn is_empty(&self) -> bool {
        self.whole.is_empty() && self.tail.is_empty()
    }

    fn is_full(&self) -> bool {
        RESPONSES_BYTES_MAX <= self.whole_bytes + self.tail.len()
    }

    /// Adds a response, omitting the body if `bare` is set. A streaming body may never end, so it
    /// is replaced by an error.
    fn put(&mut self, number: u32, response: Response<Body>, bare: bool) -> io::Result<()> {
        let (head, body) = response.into_parts();
        let Body::Bytes(body) = body else { return self.put(number, endless(), bare) };
        let out = &mut self.tail;
        let frame = frames::begin(out, number);
        out.extend_from_slice(b"HTTP/1.1 ");
        out.extend_from_slice(head.status.as_str().as_bytes());
        out.extend_from_slice(b" ");
        out.extend_from_slice(head.status.canonical_reason().unwrap_or_default().as_bytes());
        out.extend_from_slice(b"\r\n");
        // Omit the `Connection` header, because the shared connection stays open.
        for (name, value) in head.headers.iter().filter(|(name, _)| *name != CONNECTION) {
            put_header(out, name.as_str(), value.as_bytes());
        }
        let has_no_body = matches!(head.status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
        if !has_no_body && !head.headers.contains_key(CONTENT_LENGTH) {
            put_header(out, "content-length", itoa::Buffer::new().format(body.len()).as_bytes());
        }
        out.extend_from_slice(b"\r\n");
        let body = if bare || has_no_body { Bytes::new() } else { body };
        if body.len() < BODY_BYTES_COPIED {
            out.extend_from_slice(&body);
            return frames::end(out, frame, 0).map_err(io::Error::other);
        }
        frames::end(out, frame, body.len()).map_err(io::Error::other)?;
        let before = out.split().freeze();
        self.whole_bytes += before.len() + body.len();
        self.whole.extend([before, body]);
        Ok(())
    }

    /// Writes and flushes everything.
    fn poll_write<S: ByteStream>(
        &mut self,
        socket: &mut Watched<S>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            if self.whole.is_empty() {
                if self.tail.is_empty() {
                    return Pin::new(&mut *socket).poll_flush(cx);
                }
                if 2 * READ_BYTES < self.tail.len() {
                    socket.note_growth();
                }
                let tail = self.tail.split().freeze();
                self.whole_bytes += tail.len();
                self.whole.push_back(tail);
            }
            let Some(first) = self.whole.front_mut() else { continue };
            let written = ready!(Pin::new(&mut *socket).poll_write(cx, first))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            first.advance(written);
            self.whole_bytes -= written;
            if first.is_empty() {
                self.whole.pop_front();
            }
        }
    }
}

fn put_header(out: &mut BytesMut, name: &str, value: &[u8]) {
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b": ");
    out.extend_from_slice(value);
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<Request<RequestBody>, Malformed> {
        parse(&Bytes::copy_from_slice(text.as_bytes()))
    }

    #[test]
    fn the_body_is_all_that_follows_the_head() {
        let request =
            parsed("PUT /fruit/apple?x=1 HTTP/1.1\r\nContent-Length: 1\r\nA: b\r\n\r\n{\"n\":1}").unwrap();
        assert_eq!((request.method(), request.uri().path()), (&Method::PUT, "/fruit/apple"));
        assert_eq!(
            (request.uri().query(), &request.headers()["a"]),
            (Some("x=1"), &HeaderValue::from_static("b"))
        );
        assert!(matches!(request.body(), RequestBody::Whole(body) if body == "{\"n\":1}"));
    }

    #[test]
    fn what_is_no_request_is_told_by_what_is_wrong_with_it() {
        let fault = |text| parsed(text).err();
        assert_eq!(fault(""), Some(Malformed::CutShort));
        assert_eq!(fault("GET / HTTP/1.1\r\nA: b\r\n"), Some(Malformed::CutShort));
        assert!(matches!(fault("GET /\r\n\r\n"), Some(Malformed::Head(_))));
        assert_eq!(fault("PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0"), Some(Malformed::Coding));
        assert_eq!(fault("GET http://[ HTTP/1.1\r\n\r\n"), Some(Malformed::Part));
    }

    /// Drains an outbox and decodes its contents as a client would.
    fn drained(mut outbox: Outbox) -> Vec<(u32, String)> {
        let mut bytes: BytesMut = outbox.whole.drain(..).flatten().collect();
        bytes.extend_from_slice(&outbox.tail);
        let mut seen = Vec::new();
        while let Some((number, message)) = frames::take(&mut bytes, usize::MAX).unwrap() {
            seen.push((number, String::from_utf8(message.to_vec()).unwrap()));
        }
        assert!(bytes.is_empty());
        seen
    }

    #[test]
    fn small_and_large_answers_leave_in_their_order_and_each_says_how_long_it_is() {
        let mut outbox = Outbox::default();
        let large = "x".repeat(BODY_BYTES_COPIED);
        for (number, body) in [(3, "1"), (1, large.as_str()), (2, "22")] {
            let response = Response::builder().header("connection", "close").header("etag", "\"0x1\"");
            outbox.put(number, response.body(Body::full(body.to_owned())).unwrap(), false).unwrap();
        }
        outbox.put(4, Response::new(Body::full("1234")), true).unwrap();
        outbox.put(5, empty(StatusCode::NOT_MODIFIED), false).unwrap();
        assert!(!outbox.is_full());
        let head = |length| format!("HTTP/1.1 200 OK\r\netag: \"0x1\"\r\ncontent-length: {length}\r\n\r\n");
        let wanted = [
            (3, format!("{}1", head(1))),
            (1, format!("{}{large}", head(large.len()))),
            (2, format!("{}22", head(2))),
            (4, "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\n".to_owned()),
            (5, "HTTP/1.1 304 Not Modified\r\n\r\n".to_owned()),
        ];
        assert_eq!(drained(outbox), wanted);
    }
}
