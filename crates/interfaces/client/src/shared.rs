//! Request multiplexing: a connection to a peer that carries many concurrent requests, in frames
//! ([`skein_model::frames`]).
//!
//! Concurrent requests are batched into one socket write, as are their responses, which removes
//! most of the per-request overhead on both sides. A single task performs all I/O. Callers enqueue
//! a message and wait for the response with the matching number.

use crate::config::Token;
use crate::socket::{Connector, Socket, http1};
use bytes::{Buf, Bytes, BytesMut};
use futures_util::FutureExt;
use futures_util::task::AtomicWaker;
use http::header::{AUTHORIZATION, CONNECTION, HOST, HeaderName, HeaderValue, UPGRADE};
use http::{Method, Request, StatusCode};
use http_body_util::Full;
use hyper::client::conn::http1::SendRequest;
use hyper_util::rt::TokioIo;
use skein_model::frames::{self, PROTOCOL};
use skein_model::limits::VALUE_BYTES_MAX;
use skein_model::locked;
use std::collections::HashMap;
use std::future::{Future as _, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use tokio::io::{AsyncReadExt as _, AsyncWrite as _};
use tokio::sync::oneshot;

/// The maximum response size in bytes: enough for a full page that ends with the largest value.
pub(crate) const RESPONSE_BYTES_MAX: usize = 3 * VALUE_BYTES_MAX;
/// The amount of space to reserve in the receive buffer before each read, in bytes.
const READ_BYTES: usize = 16 << 10;

/// A connection that many requests share. Clones use the same connection, and it closes when the
/// last one is dropped.
///
/// Requests and responses are complete HTTP/1.1 messages, as described in
/// `docs/http/index.md`. [`crate::Client`] builds them from rows and batches; this type is
/// for callers that build their own.
#[derive(Clone)]
pub struct SharedConnection {
    open: Arc<Open>,
}

impl std::fmt::Debug for SharedConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedConnection").field("under_way", &self.under_way()).finish()
    }
}

/// The connection was closed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct Gone {
    /// Whether the peer may have received the request.
    pub sent: bool,
    /// The reason that the connection was closed.
    pub why: String,
}

/// Closes the connection when the last handle is dropped.
struct Open {
    state: Arc<ConnectionState>,
}

impl Drop for Open {
    fn drop(&mut self) {
        self.state.in_flight().left = true;
        self.state.waker.wake();
    }
}

/// The state that callers share with the connection's task.
struct ConnectionState {
    in_flight: Mutex<InFlight>,
    waker: AtomicWaker,
}

#[derive(Default)]
struct InFlight {
    /// Requests waiting to be written to the socket.
    out: BytesMut,
    waiting: HashMap<u32, oneshot::Sender<Bytes>>,
    next: u32,
    /// Whether all handles have been dropped.
    left: bool,
    /// The reason that the peer has stopped accepting requests, if it has.
    closed: Option<String>,
}

impl ConnectionState {
    fn in_flight(&self) -> MutexGuard<'_, InFlight> {
        // Ignore lock poisoning. At worst, a panic between two updates leaves a request without a
        // response, and that request times out.
        locked(&self.in_flight)
    }
}

impl SharedConnection {
    /// Opens a shared connection to the peer at `host:port`. All requests are authenticated with
    /// `token`.
    ///
    /// # Errors
    ///
    /// Fails if the peer is unreachable or does not support shared connections.
    pub async fn open(
        connector: &Connector,
        address: &str,
        token: Option<&Token>,
    ) -> io::Result<SharedConnection> {
        let mut sender = connect(connector, address).await?;
        let mut request = Request::builder().method(Method::GET).uri("/flock").header(HOST, address);
        if let Some(token) = token {
            request = request.header(AUTHORIZATION, token.header());
        }
        let mut request = request.body(Full::default()).map_err(io::Error::other)?;
        request.headers_mut().extend(asking());
        let response = sender.send_request(request).await.map_err(io::Error::other)?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(io::Error::other(format!(
                "it returned {} instead of opening a shared connection",
                response.status()
            )));
        }
        let (connection, first) = SharedConnection::begin(response).await?;
        first.await.map_err(|_| io::Error::from(io::ErrorKind::UnexpectedEof))?;
        Ok(connection)
    }

    /// Takes over a connection that the peer has upgraded to multiplexing. Also returns the
    /// response to the upgrade request.
    pub(crate) async fn begin(
        response: http::Response<hyper::body::Incoming>,
    ) -> io::Result<(SharedConnection, oneshot::Receiver<Bytes>)> {
        let upgraded = hyper::upgrade::on(response).await.map_err(io::Error::other)?;
        let parts = upgraded
            .downcast::<TokioIo<Box<dyn Socket>>>()
            .map_err(|_| io::Error::other("the response arrived on an unexpected type of socket"))?;
        let (sender, first) = oneshot::channel();
        let in_flight = InFlight { waiting: HashMap::from([(0, sender)]), next: 1, ..InFlight::default() };
        let state = Arc::new(ConnectionState { in_flight: Mutex::new(in_flight), waker: AtomicWaker::new() });
        let line = SharedLine {
            state: state.clone(),
            socket: parts.io.into_inner(),
            inbox: BytesMut::from(&parts.read_buf[..]),
            writing: Bytes::new(),
            gathered: false,
            ended: None,
        };
        tokio::spawn(line.run().boxed());
        Ok((SharedConnection { open: Arc::new(Open { state }) }, first))
    }

    /// Whether the connection still appears to be accepting requests.
    pub fn is_open(&self) -> bool {
        self.open.state.in_flight().closed.is_none()
    }

    /// The number of requests in progress.
    pub fn under_way(&self) -> usize {
        self.open.state.in_flight().waiting.len()
    }

    /// Sends a request and returns the complete response. `write` must append the request to the
    /// buffer as an HTTP/1.1 message of at most [`REQUEST_BYTES_MAX`](frames::REQUEST_BYTES_MAX)
    /// bytes. Everything after the headers is the body.
    pub async fn ask(&self, write: impl FnOnce(&mut BytesMut)) -> Result<Bytes, Gone> {
        let state = &self.open.state;
        let response = {
            let mut in_flight = state.in_flight();
            if let Some(why) = &in_flight.closed {
                return Err(Gone { sent: false, why: why.clone() });
            }
            let number = in_flight.number();
            let InFlight { out, waiting, .. } = &mut *in_flight;
            let begun = out.len();
            let frame = frames::begin(out, number);
            write(out);
            if let Err(error) = frames::end(out, frame, 0) {
                out.truncate(begun);
                return Err(Gone { sent: false, why: error.to_string() });
            }
            let (sender, response) = oneshot::channel();
            waiting.insert(number, sender);
            response
        };
        state.waker.wake();
        response.await.map_err(|_| {
            let why = state.in_flight().closed.clone();
            Gone { sent: true, why: why.unwrap_or_else(|| "the connection ended".to_owned()) }
        })
    }
}

/// Opens a connection that starts with HTTP/1.1. It closes when the sender and all pending
/// responses are dropped.
pub(crate) async fn connect(connector: &Connector, address: &str) -> io::Result<SendRequest<Full<Bytes>>> {
    Ok(http1(connector.connect(address).await?).await?.0)
}

/// The headers that request an upgrade to a shared connection.
pub(crate) fn asking() -> [(HeaderName, HeaderValue); 2] {
    [(CONNECTION, HeaderValue::from_static("upgrade")), (UPGRADE, HeaderValue::from_static(PROTOCOL))]
}

impl InFlight {
    /// Allocates a request number that is not currently in use.
    fn number(&mut self) -> u32 {
        loop {
            let number = self.next;
            self.next = if number + 1 == frames::CLOSING { 0 } else { number + 1 };
            if !self.waiting.contains_key(&number) {
                return number;
            }
        }
    }
}

/// The connection's task.
struct SharedLine {
    state: Arc<ConnectionState>,
    socket: Box<dyn Socket>,
    inbox: BytesMut,
    writing: Bytes,
    /// Whether runnable caller tasks have had a chance to add requests since the last socket write.
    gathered: bool,
    /// The error that ended the connection.
    ended: Option<io::Error>,
}

impl Drop for SharedLine {
    fn drop(&mut self) {
        let mut in_flight = self.state.in_flight();
        in_flight.closed = Some(match &self.ended {
            Some(error) => format!("the connection failed: {error}"),
            None => "the connection was closed".to_owned(),
        });
        // Dropping the senders notifies all waiting callers.
        in_flight.waiting.clear();
    }
}

impl SharedLine {
    async fn run(mut self) {
        self.ended = poll_fn(|cx| self.poll(cx)).await.err();
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.state.waker.register(cx.waker());
        let ended = self.poll_answers(cx)?;
        if ended {
            return Poll::Ready(Ok(()));
        }
        loop {
            if self.writing.is_empty() {
                let mut in_flight = self.state.in_flight();
                if in_flight.left
                    || in_flight.closed.is_some() && in_flight.waiting.is_empty() && in_flight.out.is_empty()
                {
                    return Poll::Ready(Ok(()));
                }
                if in_flight.out.is_empty() {
                    drop(in_flight);
                    // Flush the socket, because the TLS layer may still have buffered data from the
                    // last write.
                    let _ = Pin::new(&mut self.socket).poll_flush(cx)?;
                    return Poll::Pending;
                }
                // Callers that received their responses together usually send their next requests
                // together. Let them run first, so that these requests share one write.
                if !self.gathered {
                    self.gathered = true;
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                self.gathered = false;
                self.writing = in_flight.out.split().freeze();
            }
            match Pin::new(&mut self.socket).poll_write(cx, &self.writing)? {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Poll::Ready(written) => self.writing.advance(written),
            }
        }
    }

    /// Reads and delivers the responses that have arrived. Returns whether the peer has closed the
    /// connection.
    fn poll_answers(&mut self, cx: &mut Context<'_>) -> io::Result<bool> {
        loop {
            let mut in_flight = self.state.in_flight();
            while let Some((number, message)) =
                frames::take(&mut self.inbox, RESPONSE_BYTES_MAX).map_err(io::Error::other)?
            {
                if number == frames::CLOSING {
                    in_flight.closed =
                        Some("the peer no longer accepts requests on this connection".to_owned());
                } else if let Some(sender) = in_flight.waiting.remove(&number) {
                    // Ignore send errors, which mean that the caller is no longer waiting.
                    let _ = sender.send(message);
                }
            }
            drop(in_flight);
            self.inbox.reserve(READ_BYTES);
            match pin!(self.socket.read_buf(&mut self.inbox)).poll(cx) {
                Poll::Pending => return Ok(false),
                Poll::Ready(bytes) => {
                    if bytes? == 0 {
                        return Ok(true);
                    }
                }
            }
        }
    }
}
