//! The connection pool for peers. Small requests share a few connections ([`crate::shared`]) if the
//! peer supports multiplexing. Scans and all other requests use persistent HTTP/1.1 connections,
//! each of which carries one request at a time.
//!
//! A connection is used only by the Tokio runtime that opened it, because its task stalls whenever
//! that runtime is not running.
//!
//! Each new connection first requests the peer's cell ID. The address may have been reassigned to
//! another cell, and rows must not be written to the wrong database.

mod affinity;

use crate::config::Token;
use crate::error::Refused;
use crate::response::HttpResponse;
use crate::shared::{RESPONSE_BYTES_MAX, SharedConnection, asking, connect};
use crate::socket::Connector;
use crate::topology::Topology;
use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use http::header::{AUTHORIZATION, HOST, HeaderName, HeaderValue, USER_AGENT};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use skein_model::frames::{OWN_CONNECTION, REQUEST_BYTES_MAX};
use skein_model::limits::VALUE_BYTES_MAX;
use skein_model::ports::{self, Ports};
use skein_model::{Backoff, CellId, locked};
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::runtime::{self, Handle};
use tokio::time::{Instant, timeout, timeout_at};

/// The maximum number of shared connections per address.
const SHARED_MAX: usize = 4;
/// If every shared connection has this many requests in progress, another one is opened.
const BUSY_FROM: usize = 24;
/// The initial backoff for a failed address, during which other addresses are preferred. It doubles
/// with each subsequent failure.
const REST_MIN: Duration = Duration::from_millis(100);
/// The maximum backoff for a failed address.
const REST_MAX: Duration = Duration::from_secs(10);
/// The backoff for an address that belongs to a different cell.
const FOREIGN_REST: Duration = Duration::from_secs(60);
/// The maximum number of addresses for which state is kept.
const DOORS_MAX: usize = 32 << 10;

/// An HTTP request that is not yet bound to a peer address.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    pub(crate) method: Method,
    pub(crate) path: String,
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
    pub(crate) body: Bytes,
}

impl Call {
    /// Creates a request without a body.
    pub(crate) fn new(method: Method, path: impl Into<String>) -> Call {
        Call { method, path: path.into(), headers: Vec::new(), body: Bytes::new() }
    }

    /// Adds a header. The value must consist of printable characters.
    pub(crate) fn header(mut self, name: &'static str, value: impl ToString) -> Call {
        if let Ok(value) = HeaderValue::try_from(value.to_string()) {
            self.headers.push((HeaderName::from_static(name), value));
        }
        self
    }

    /// Appends the request to a buffer as an HTTP/1.1 message.
    fn write(&self, out: &mut BytesMut, request_id: &str) {
        let parts =
            [self.method.as_str(), " ", &self.path, " HTTP/1.1\r\nx-request-id: ", request_id, "\r\n"];
        parts.iter().for_each(|part| out.extend_from_slice(part.as_bytes()));
        for (name, value) in &self.headers {
            for part in [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"] {
                out.extend_from_slice(part);
            }
        }
        out.extend_from_slice(b"\r\n");
        out.extend_from_slice(&self.body);
    }

    /// Whether the request fits in one frame on a shared connection, allowing for the standard
    /// headers.
    fn is_small(&self) -> bool {
        let headers = self.headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 4);
        self.path.len() + self.body.len() + headers.sum::<usize>() <= REQUEST_BYTES_MAX / 2
    }
}

/// The reason why a request got no response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The peer did not receive the request.
    NotSent(String),
    /// The peer rejected the credentials while the connection was being opened, and did not receive
    /// the request.
    Unauthenticated(String, Box<Refused>),
    /// The peer belongs to a different cell, with the given ID, and has changed nothing.
    Foreign(CellId),
    /// The peer may have received the request.
    Ambiguous(String),
}

/// A client's connection pool.
pub(crate) struct Pool {
    connector: Connector,
    connect: Duration,
    idle_max: usize,
    token: Option<Token>,
    endpoints: Mutex<BTreeMap<Arc<str>, EndpointPool>>,
    /// Set when the first peer responds.
    cell: Mutex<Option<CellId>>,
    /// The latest timestamp in a response about replicated rows; zero before the first one.
    latest_replicated: AtomicU64,
}

/// The connections and failure history for one address.
#[derive(Default)]
struct EndpointPool {
    idle: Vec<(runtime::Id, Sender)>,
    /// The connections that small requests share.
    shared: Vec<(runtime::Id, SharedConnection)>,
    /// Set if the peer does not support shared connections.
    plain: bool,
    /// Held by the task that opens a shared connection.
    opening: Arc<tokio::sync::Mutex<()>>,
    failures: u32,
    rest_until: Option<Instant>,
}

type Sender = SendRequest<Full<Bytes>>;

/// A new connection to a peer in the client's cell.
enum Opened {
    Plain(Sender),
    Shared(SharedConnection),
}

/// How to send small requests to an address.
enum SendMode {
    Shared(SharedConnection),
    Plain,
    /// There is no connection yet. The task that opens one holds this lock.
    Unopened(Arc<tokio::sync::Mutex<()>>),
    /// The connection is busy. The holder of the guard may open another one.
    Busy(SharedConnection, tokio::sync::OwnedMutexGuard<()>),
}

impl EndpointPool {
    fn take_idle(&mut self) -> Option<Sender> {
        let current = Handle::current().id();
        let at = self.idle.iter().rposition(|(owner, _)| *owner == current)?;
        Some(self.idle.remove(at).1)
    }

    fn keep_idle(&mut self, sender: Sender) {
        self.idle.push((Handle::current().id(), sender));
    }

    fn send_mode(&mut self) -> SendMode {
        self.shared.retain(|(_, connection)| connection.is_open());
        let current = Handle::current().id();
        let own =
            || self.shared.iter().filter(|(owner, _)| *owner == current).map(|(_, connection)| connection);
        let Some(idlest) = own().min_by_key(|connection| connection.under_way()) else {
            return if self.plain { SendMode::Plain } else { SendMode::Unopened(self.opening.clone()) };
        };
        // Using fewer connections batches more requests into each socket write. However, each
        // connection is served by a single task at each end, so a busy connection limits
        // throughput.
        if let Some(first) = own().find(|connection| connection.under_way() < BUSY_FROM) {
            return SendMode::Shared(first.clone());
        }
        match self.opening.clone().try_lock_owned() {
            Ok(turn) if own().count() < SHARED_MAX => SendMode::Busy(idlest.clone(), turn),
            _ => SendMode::Shared(idlest.clone()),
        }
    }
}

impl Pool {
    pub(crate) fn new(
        connector: Connector,
        connect: Duration,
        idle_max: usize,
        cell: Option<CellId>,
        token: Option<Token>,
    ) -> Pool {
        Pool {
            connector,
            connect,
            idle_max,
            token,
            endpoints: Mutex::new(BTreeMap::new()),
            cell: Mutex::new(cell),
            latest_replicated: AtomicU64::new(0),
        }
    }

    fn endpoints(&self) -> MutexGuard<'_, BTreeMap<Arc<str>, EndpointPool>> {
        locked(&self.endpoints)
    }

    /// Changes the state of an address.
    fn with<T>(&self, address: &str, change: impl FnOnce(&mut EndpointPool) -> T) -> T {
        let mut endpoints = self.endpoints();
        if !endpoints.contains_key(address) && DOORS_MAX <= endpoints.len() {
            // Evict an address to keep the pool bounded. No real cell reaches the limit, and a peer
            // that reports bogus addresses can at worst cause valid connections to be evicted.
            endpoints.pop_first();
        }
        change(endpoints.entry(address.into()).or_default())
    }

    /// Whether connections use TLS.
    pub(crate) fn is_tls(&self) -> bool {
        self.connector.is_tls()
    }

    /// The cell's ID, once it is known.
    pub(crate) fn cell(&self) -> Option<CellId> {
        *locked(&self.cell)
    }

    /// Tags the request with the cell ID, so that it is rejected if it reaches another cell, for
    /// example through a proxy.
    pub(crate) fn in_cell(&self, call: Call) -> Call {
        match self.cell() {
            Some(cell) => call.header("cell", cell),
            None => call,
        }
    }

    /// Whether `found` is the client's cell. If the client's cell is not yet known, sets it to
    /// `found`.
    fn belongs(&self, found: CellId) -> bool {
        let mut cell = locked(&self.cell);
        *cell.get_or_insert(found) == found
    }

    /// Whether the address failed recently, in which case other addresses are preferred.
    pub(crate) fn rests(&self, address: &str) -> bool {
        let now = Instant::now();
        self.endpoints()
            .get(address)
            .is_some_and(|endpoint| endpoint.rest_until.is_some_and(|until| now < until))
    }

    fn failed(&self, address: &str) {
        self.with(address, |endpoint| {
            endpoint.idle.clear();
            // Requests in progress keep their connection and continue to wait.
            endpoint.shared.clear();
            endpoint.plain = false;
            endpoint.failures = endpoint.failures.saturating_add(1);
            let rest = Backoff::new(REST_MIN, REST_MAX).after(endpoint.failures);
            endpoint.rest_until = Some(Instant::now() + rest);
        });
    }

    fn worked(&self, address: &str, idle: Option<Sender>) {
        self.with(address, |endpoint| {
            endpoint.failures = 0;
            endpoint.rest_until = None;
            let Some(sender) = idle else { return };
            endpoint.keep_idle(sender);
            if self.idle_max < endpoint.idle.len() {
                // The oldest connection may belong to a runtime that has ended.
                endpoint.idle.remove(0);
            }
        });
    }

    /// Sends a request to the peer at `address` and reads the whole response.
    pub(crate) async fn fetch(
        &self,
        address: &str,
        call: &Call,
        request_id: &str,
        until: Instant,
    ) -> Result<HttpResponse, Fault> {
        let call = &*self.with_affinity(call);
        // The peer may close a shared connection before it receives the request. If so, retry once.
        let mut tries = if call.is_small() { 2 } else { 0 };
        while 0 < tries
            && let Some(connection) = self.shared(address, until).await?
        {
            tries -= 1;
            match timeout_at(until, connection.ask(|out| call.write(out, request_id))).await {
                Ok(Ok(message)) => {
                    let response = HttpResponse::parse(message);
                    let response = response
                        .ok_or_else(|| Fault::Ambiguous(format!("{address} sent an invalid response")))?;
                    self.worked(address, None);
                    if response.status == 400 && response.header(OWN_CONNECTION).is_some() {
                        break;
                    }
                    self.check_affinity(call, response.status, &response.headers)?;
                    return Ok(response);
                }
                Ok(Err(gone)) if gone.sent => {
                    self.failed(address);
                    return Err(Fault::Ambiguous(format!("{address} did not respond: {gone}")));
                }
                Ok(Err(_)) => {}
                Err(_) => {
                    self.failed(address);
                    return Err(Fault::Ambiguous(format!("{address} did not respond in time")));
                }
            }
        }
        let (sender, response) = self.start(address, call, request_id, until).await?;
        let (head, body) = response.into_parts();
        // Do not buffer a large value. The `Accept-Ranges` header distinguishes a value from other
        // large responses.
        let size = hyper::body::Body::size_hint(&body).lower();
        if (VALUE_BYTES_MAX as u64) < size && head.headers.contains_key("accept-ranges") {
            return Ok(HttpResponse::too_large(size));
        }
        let ambiguous = |why: String| {
            self.failed(address);
            Fault::Ambiguous(format!("the response from {address} ended early: {why}"))
        };
        let body = match timeout_at(until, Limited::new(body, RESPONSE_BYTES_MAX).collect()).await {
            Ok(Ok(body)) => body.to_bytes(),
            Ok(Err(why)) => return Err(ambiguous(why.to_string())),
            Err(_) => return Err(ambiguous("it stalled".to_owned())),
        };
        self.worked(address, Some(sender));
        Ok(HttpResponse { status: head.status.as_u16(), headers: head.headers, body })
    }

    /// Returns a shared connection to the peer at `address`, or `None` if the peer does not support
    /// shared connections.
    async fn shared(&self, address: &str, until: Instant) -> Result<Option<SharedConnection>, Fault> {
        let not_sent = |why| Err(Fault::NotSent(format!("{address} cannot be reached: {why}")));
        let failures = |pool: &Pool| pool.with(address, |endpoint| endpoint.failures);
        let before = failures(self);
        let _turn = match self.with(address, EndpointPool::send_mode) {
            SendMode::Shared(connection) => return Ok(Some(connection)),
            SendMode::Plain => return Ok(None),
            SendMode::Busy(connection, turn) => {
                let another = self.open(address, true, until).await;
                drop(turn);
                return Ok(Some(match another {
                    Ok(Opened::Shared(another)) => self.keep(address, another),
                    // Fall back to the busy connection.
                    _ => connection,
                }));
            }
            SendMode::Unopened(opening) => match timeout_at(until, opening.lock_owned()).await {
                Ok(turn) => turn,
                Err(_) => return not_sent("no response"),
            },
        };
        match self.with(address, EndpointPool::send_mode) {
            SendMode::Shared(connection) | SendMode::Busy(connection, _) => return Ok(Some(connection)),
            SendMode::Plain => return Ok(None),
            // The connection failed while this task waited for the lock, so do not try again.
            SendMode::Unopened(_) if before < failures(self) => {
                return not_sent("the last attempt failed a moment ago");
            }
            SendMode::Unopened(_) => {}
        }
        match self.open(address, true, until).await? {
            Opened::Shared(connection) => Ok(Some(self.keep(address, connection))),
            Opened::Plain(sender) => {
                self.with(address, |endpoint| {
                    endpoint.plain = true;
                    endpoint.keep_idle(sender);
                });
                Ok(None)
            }
        }
    }

    fn keep(&self, address: &str, connection: SharedConnection) -> SharedConnection {
        self.with(address, |endpoint| endpoint.shared.push((Handle::current().id(), connection.clone())));
        connection
    }

    /// Sends a request to the peer at `address` and returns when the response headers arrive. The
    /// connection can be reused once the body has been read completely, and closes when the sender
    /// and the response are dropped.
    pub(crate) async fn start(
        &self,
        address: &str,
        call: &Call,
        request_id: &str,
        until: Instant,
    ) -> Result<(Sender, Response<Incoming>), Fault> {
        let mut request = self.request(address, &self.with_affinity(call), request_id)?;
        let checked = |sender, response: Response<Incoming>| {
            self.check_affinity(call, response.status().as_u16(), response.headers())?;
            Ok((sender, response))
        };
        // The peer may have closed an idle connection, in which case `send` hands the request back.
        while let Some(mut sender) = self.with(address, EndpointPool::take_idle) {
            if !matches!(timeout_at(until, sender.ready()).await, Ok(Ok(()))) {
                continue;
            }
            request = match self.send(address, &mut sender, request, until).await? {
                Ok(response) => return checked(sender, response),
                Err(unsent) => unsent,
            };
        }
        let Opened::Plain(mut sender) = self.open(address, false, until).await? else {
            return Err(Fault::NotSent(format!("{address} sent an unexpected response")));
        };
        match self.send(address, &mut sender, request, until).await? {
            Ok(response) => checked(sender, response),
            Err(_) => {
                self.failed(address);
                Err(Fault::NotSent(format!("{address} closed the connection")))
            }
        }
    }

    /// Sends a request. Hands the request back unsent if the connection was already closed.
    async fn send(
        &self,
        address: &str,
        sender: &mut Sender,
        request: Request<Full<Bytes>>,
        until: Instant,
    ) -> Result<Result<Response<Incoming>, Request<Full<Bytes>>>, Fault> {
        match timeout_at(until, sender.try_send_request(request)).await {
            Ok(Ok(response)) => Ok(Ok(response)),
            Ok(Err(mut error)) => match error.take_message() {
                Some(unsent) => Ok(Err(unsent)),
                None => {
                    self.failed(address);
                    Err(Fault::Ambiguous(format!("{address} did not respond: {}", error.into_error())))
                }
            },
            Err(_) => {
                self.failed(address);
                Err(Fault::Ambiguous(format!("{address} did not respond in time")))
            }
        }
    }

    /// Connects to the peer at `address` and checks that it belongs to the client's cell. If
    /// `share` is set, requests an upgrade to a shared connection.
    fn open<'a>(
        &'a self,
        address: &'a str,
        share: bool,
        until: Instant,
    ) -> BoxFuture<'a, Result<Opened, Fault>> {
        Box::pin(async move {
            let failed = |why: String| {
                self.failed(address);
                Fault::NotSent(format!("{address} cannot be reached: {why}"))
            };
            let connected = until.min(Instant::now() + self.connect);
            let sender = match timeout_at(connected, connect(&self.connector, address)).await {
                Ok(Ok(sender)) => sender,
                Ok(Err(why)) => return Err(failed(why.to_string())),
                Err(_) => return Err(failed("no response".to_owned())),
            };
            let not_sent = |why: String| {
                self.failed(address);
                Fault::NotSent(format!("{address} did not report its cell: {why}"))
            };
            let mut hello = self.request(address, &Call::new(Method::GET, "/flock"), "hello")?;
            if share {
                hello.headers_mut().extend(asking());
            }
            let (cell, mut opened) = match timeout_at(until, meet(sender, hello)).await {
                Ok(Ok(Ok(met))) => met,
                Ok(Ok(Err(refused))) if refused.status == 401 => {
                    self.failed(address);
                    return Err(Fault::Unauthenticated(
                        format!("{address} returned {refused}"),
                        Box::new(refused),
                    ));
                }
                Ok(Ok(Err(refused))) => return Err(not_sent(format!("it returned {refused}"))),
                Ok(Err(why)) => return Err(not_sent(why)),
                Err(_) => return Err(not_sent("no response".to_owned())),
            };
            if !self.belongs(cell) {
                self.failed(address);
                self.with(address, |endpoint| endpoint.rest_until = Some(Instant::now() + FOREIGN_REST));
                return Err(Fault::Foreign(cell));
            }
            if let Opened::Plain(sender) = &mut opened {
                // The connection accepts the next request once it has processed the end of this
                // response.
                match timeout(self.connect, sender.ready()).await {
                    Ok(Ok(())) => {}
                    _ => return Err(not_sent("it closed the connection".to_owned())),
                }
            }
            Ok(opened)
        })
    }

    /// Asks a server about its ports. The token is not sent, because the server may be unrelated.
    pub(crate) async fn ports(&self, address: &str, until: Instant) -> Result<Ports, String> {
        let ask = async {
            let request = Request::options(ports::PATH).header(HOST, address).body(Full::default())?;
            let mut sender = timeout(self.connect, connect(&self.connector, address)).await??;
            let response = sender.send_request(request).await?;
            let ports = response.headers().get(ports::HEADER).and_then(|it| Ports::parse(it.to_str().ok()?));
            Ok::<_, Box<dyn std::error::Error + Send + Sync>>(ports)
        };
        match timeout_at(until, ask).await {
            Ok(Ok(ports)) => ports.ok_or_else(|| format!("{address} does not report its ports")),
            Ok(Err(why)) => Err(format!("{address} cannot be reached: {why}")),
            Err(_) => Err(format!("{address} did not respond in time")),
        }
    }

    fn request(&self, address: &str, call: &Call, id: &str) -> Result<Request<Full<Bytes>>, Fault> {
        let mut request = Request::builder()
            .method(call.method.clone())
            .uri(&call.path)
            .header(HOST, address)
            .header(USER_AGENT, concat!("skein-client/", env!("CARGO_PKG_VERSION")))
            .header("x-request-id", id);
        // Multiplexed requests need no token, because they inherit it from the request that opened
        // the connection.
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, token.header());
        }
        for (name, value) in &call.headers {
            request = request.header(name, value);
        }
        request
            .body(Full::new(call.body.clone()))
            .map_err(|why| Fault::NotSent(format!("the request is invalid: {why}")))
    }
}

/// Requests the peer's cell ID. If the request asks for a shared connection, the peer may respond
/// over that connection. The inner error is a rejection by the peer.
async fn meet(
    mut sender: Sender,
    hello: Request<Full<Bytes>>,
) -> Result<Result<(CellId, Opened), Refused>, String> {
    let response = sender.send_request(hello).await.map_err(|why| why.to_string())?;
    let (status, body, opened) = if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let (connection, first) = SharedConnection::begin(response).await.map_err(|why| why.to_string())?;
        let message = first.await.map_err(|_| "it closed the connection".to_owned())?;
        let response = HttpResponse::parse(message).ok_or("its response is invalid")?;
        (response.status, response.body, Opened::Shared(connection))
    } else {
        let status = response.status().as_u16();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        (status, body.map_err(|why| why.to_string())?.to_bytes(), Opened::Plain(sender))
    };
    if status != 200 {
        return Ok(Err(HttpResponse { status, headers: Default::default(), body }.refused()));
    }
    let topology = Topology::parse(&body).map_err(|why| why.to_string())?;
    Ok(Ok((topology.cell, opened)))
}
