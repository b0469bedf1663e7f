//! Requests of commands that address one particular server, usually its admin port. A request is
//! retried only on demand. Row requests use `skein-client`, which finds the leader of each row.

mod discovery;

use crate::local_key;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper_util::client::legacy;
use skein_client::{Address, Connector, HttpPool, Token, UnknownCa, host_of};
use skein_model::TxClock;
use std::error::Error;
use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;
use std::{fmt, io};
use tokio::time::{Instant, sleep, timeout};

/// How long to wait for a connection, including the TLS handshake.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a response. This exceeds a server's usual `request_timeout`, so that the
/// server's 504 arrives before this client gives up.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The maximum size of a buffered response. Buffered responses are schemas and problem documents,
/// never table contents.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// A server address and its access token.
#[derive(Debug, Clone)]
pub struct Target {
    address: Address,
    /// See [`token_for`].
    pub token: Option<Token>,
    /// Whether the admin port still has to be discovered.
    needs_admin_port: bool,
}

/// Looks up a server's token in the environment: `SKEIN_TOKEN` or, for a local server, the local
/// key in the `SKEIN_DIR` directory.
fn token_for(address: &str) -> Option<Token> {
    if let Some(token) = Token::from_env() {
        return Some(token);
    }
    let dir = std::env::var_os("SKEIN_DIR").filter(|_| is_this_machine(address))?;
    local_key::read(Path::new(&dir)).map(|key| Token::from(key.as_str()))
}

/// An invalid server address. The error message includes a valid example.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not a valid server address; expected an address such as localhost:7070")]
pub struct TargetError {
    text: String,
}

impl FromStr for Target {
    type Err = TargetError;
    fn from_str(text: &str) -> Result<Target, TargetError> {
        let address = Address::parse(text).ok_or_else(|| TargetError { text: text.to_owned() })?;
        Ok(Target { token: token_for(&address.host_port), address, needs_admin_port: false })
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address.fmt(f)
    }
}

/// The request got no usable response. Except for `Connect` and `WrongPort`, it is unknown whether
/// the server processed the request.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The connection could not be opened, so the server has not received the request.
    #[error("cannot connect to {target}")]
    Connect {
        /// The server.
        target: Target,
        /// The cause, such as [`UnknownCa`].
        source: Box<dyn Error + Send + Sync>,
    },
    /// The request was not sent, because it needs the server's other port, which is unreachable.
    #[error(
        "this command needs the server's {wanted} port, which is unreachable ({detail}); if the server is \
         behind a proxy, a load balancer or a port mapping, set --url to the address of the {wanted} port"
    )]
    WrongPort {
        /// The role of the required port: `data` or `admin`.
        wanted: &'static str,
        /// The addresses that were tried, and why each one failed.
        detail: String,
    },
    /// The connection was lost before the response was complete.
    #[error("the connection to {target} failed")]
    Broken {
        /// The server.
        target: Target,
        /// The cause.
        source: Box<dyn Error + Send + Sync>,
    },
    /// The response did not arrive in time.
    #[error("{target} did not respond within {waited:?}")]
    TimedOut {
        /// The server.
        target: Target,
        /// How long the client waited.
        waited: Duration,
    },
    /// The response is not in the expected format.
    #[error("the response from {target} is invalid: {detail}")]
    Unusable {
        /// The server.
        target: Target,
        /// What is wrong with the response.
        detail: String,
    },
}

/// A failure of the pool, without its outermost message, which names only an internal step.
#[derive(Debug)]
struct PoolError(legacy::Error);

impl fmt::Display for PoolError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self.0.source().unwrap_or(&self.0), f)
    }
}

impl Error for PoolError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.0.source()?.source()
    }
}

/// The remedy for a 401 response.
pub(crate) const SET_TOKEN: &str =
    "set SKEIN_TOKEN to a valid token or, on the server's machine, set SKEIN_DIR to the data directory";

/// A complete response.
#[derive(Debug)]
pub struct HttpResponse {
    /// The HTTP status.
    pub status: StatusCode,
    /// The `ETag` header: the version of the resource.
    pub etag: Option<String>,
    /// The `Read-TxClock` header: the read timestamp. Zero if the header is missing.
    pub read_time: TxClock,
    /// The body.
    pub body: Bytes,
}

impl HttpResponse {
    /// The server's error message: the detail of a problem document, or the plain text.
    pub fn explanation(&self) -> String {
        #[derive(serde::Deserialize)]
        struct Problem {
            title: Option<String>,
            detail: Option<String>,
            /// For a 401, the detail without the advice for HTTP clients.
            reason: Option<String>,
        }
        let text = match serde_json::from_slice::<Problem>(&self.body) {
            Ok(Problem { title, detail, reason }) => reason
                .filter(|_| self.status == StatusCode::UNAUTHORIZED)
                .or(detail)
                .or(title)
                .unwrap_or_default(),
            Err(_) => String::from_utf8_lossy(&self.body).trim().chars().take(500).collect(),
        };
        if self.status == StatusCode::UNAUTHORIZED {
            return format!("{text} To authenticate, {SET_TOKEN}.");
        }
        let colon = if text.is_empty() { "" } else { ": " };
        format!("{}{colon}{text}", self.status)
    }

    /// The `type` of the problem document, if there is one.
    pub fn problem_type(&self) -> Option<String> {
        #[derive(serde::Deserialize)]
        struct Typed {
            r#type: String,
        }
        serde_json::from_slice::<Typed>(&self.body).ok().map(|t| t.r#type)
    }
}

/// An HTTP request that is not yet bound to a server address.
#[derive(Debug, Clone)]
pub struct Call {
    method: Method,
    path: String,
    headers: Vec<(&'static str, String)>,
    body: Bytes,
    timeout: Duration,
}

impl Call {
    /// A request without a body. `path` must be percent-encoded.
    pub fn new(method: Method, path: impl Into<String>) -> Call {
        Call { method, path: path.into(), headers: Vec::new(), body: Bytes::new(), timeout: RESPONSE_TIMEOUT }
    }

    /// Uses a longer timeout, because the server may need to scan a whole table before it responds.
    pub fn slow(self) -> Call {
        Call { timeout: Duration::from_secs(3600), ..self }
    }

    /// Adds a header. `name` must be lower-case.
    pub fn header(mut self, name: &'static str, value: impl Into<String>) -> Call {
        self.headers.push((name, value.into()));
        self
    }

    /// Sets the body.
    pub fn body(mut self, body: impl Into<Bytes>) -> Call {
        self.body = body.into();
        self
    }
}

/// A pool of connections to one server, which are opened as needed.
#[derive(Debug, Clone)]
pub struct Connection {
    target: Target,
    /// If `None`, the first request creates a pool that trusts the CA in the environment. Clones
    /// share an existing pool.
    pool: Option<HttpPool<Full<Bytes>>>,
    response_bytes_max: usize,
}

impl Connection {
    /// Creates the connection without opening it.
    pub fn new(target: Target) -> Connection {
        Connection { target, pool: None, response_bytes_max: RESPONSE_BYTES_MAX }
    }

    /// Creates a connection to another cell, ignoring any settings in the environment.
    pub fn for_link(
        address: Address,
        token: Option<Token>,
        pool: HttpPool<Full<Bytes>>,
        response_bytes_max: usize,
    ) -> Connection {
        let target = Target { address, token, needs_admin_port: false };
        Connection { target, pool: Some(pool), response_bytes_max }
    }

    /// Sets the token for subsequent requests.
    pub fn use_token(&mut self, token: Option<Token>) {
        self.target.token = token;
    }

    /// Returns the target, after discovering its admin port if necessary.
    pub async fn into_target(mut self) -> Result<Target, ClientError> {
        self.target.discover().await?;
        Ok(self.target)
    }

    /// Sends a request and reads the complete response. Never retries.
    pub async fn call(&mut self, call: Call) -> Result<HttpResponse, ClientError> {
        let limit = call.timeout;
        let response = self.start(call).await?;
        let status = response.status();
        let etag = response.headers().get(header::ETAG).and_then(|tag| tag.to_str().ok()).map(str::to_owned);
        let read_time =
            response.headers().get("read-txclock").and_then(|time| time.to_str().ok()?.parse().ok());
        let read_time = TxClock(read_time.unwrap_or_default());
        let body = Limited::new(response.into_body(), self.response_bytes_max).collect();
        let body = timeout(limit, body).await.map_err(|_| self.timed_out(limit))?.map_err(|source| {
            let target = self.target.clone();
            match source.is::<hyper::Error>() {
                true => ClientError::Broken { target, source },
                false => ClientError::Unusable { target, detail: source.to_string() },
            }
        })?;
        Ok(HttpResponse { status, etag, read_time, body: body.to_bytes() })
    }

    /// Sends an idempotent request, and repeats it for `patience` while the server is too busy.
    pub async fn call_patiently(
        &mut self,
        call: Call,
        patience: Duration,
    ) -> Result<HttpResponse, ClientError> {
        let began = Instant::now();
        loop {
            let outcome = self.call(call.clone()).await;
            let is_busy = match &outcome {
                Ok(response) => matches!(response.status.as_u16(), 502..=504),
                Err(error) => matches!(error, ClientError::TimedOut { .. }),
            };
            if !is_busy || patience <= began.elapsed() {
                return outcome;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Sends a request and returns as soon as the response headers arrive. The body is streamed.
    pub async fn start(&mut self, call: Call) -> Result<Response<Incoming>, ClientError> {
        // Boxed, so that discovery does not enlarge the future of every request.
        Box::pin(self.target.discover()).await?;
        self.send(call).await
    }

    async fn send(&mut self, call: Call) -> Result<Response<Incoming>, ClientError> {
        let limit = call.timeout;
        let request = self.request(call)?;
        let pool = match &mut self.pool {
            Some(pool) => pool,
            empty => {
                let connector = Connector::from_env(self.target.address.is_tls)
                    .map_err(|e| ClientError::Connect { target: self.target.clone(), source: e.into() })?;
                empty.insert(connector.into_pool(CONNECT_TIMEOUT))
            }
        };
        let response = timeout(limit, pool.request(request)).await;
        response.map_err(|_| self.timed_out(limit))?.map_err(|error| self.failed(error))
    }

    fn timed_out(&self, waited: Duration) -> ClientError {
        ClientError::TimedOut { target: self.target.clone(), waited }
    }

    fn failed(&self, error: legacy::Error) -> ClientError {
        let target = self.target.clone();
        let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
        if !error.is_connect() {
            ClientError::Broken { target, source: PoolError(error).into() }
        } else if cause.is_some_and(UnknownCa::is_cause_of) {
            ClientError::Connect { target, source: UnknownCa.into() }
        } else {
            ClientError::Connect { target, source: PoolError(error).into() }
        }
    }

    fn request(&self, call: Call) -> Result<Request<Full<Bytes>>, ClientError> {
        let mut builder = Request::builder()
            .method(call.method)
            .uri(format!("{}{}", self.target, call.path))
            .header(header::USER_AGENT, concat!("skein/", env!("CARGO_PKG_VERSION")));
        if let Some(token) = &self.target.token {
            builder = builder.header(header::AUTHORIZATION, token.header());
        }
        for (name, value) in call.headers {
            builder = builder.header(name, value);
        }
        let request = builder.body(Full::new(call.body));
        request.map_err(|e| ClientError::Unusable { target: self.target.clone(), detail: e.to_string() })
    }
}

/// Percent-encodes text or bytes for use as a single path segment or as a parameter's value.
pub fn path_segment(text: &(impl AsRef<[u8]> + ?Sized)) -> String {
    text.as_ref()
        .iter()
        .copied()
        .map(|byte| match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => {
                char::from(byte).to_string()
            }
            _ => format!("%{byte:02X}"),
        })
        .collect()
}

/// Whether `host:port` is known to refer to the local machine.
pub fn is_this_machine(addr: &str) -> bool {
    let host = host_of(addr);
    let ip = host.parse();
    host.eq_ignore_ascii_case("localhost") || ip.is_ok_and(|ip: IpAddr| ip.to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_an_address_with_or_without_http() {
        for text in ["http://127.0.0.1:7070/", "127.0.0.1:7070"] {
            assert_eq!(text.parse::<Target>().unwrap().to_string(), "http://127.0.0.1:7070");
        }
        assert_eq!(":9990".parse::<Target>().unwrap().to_string(), "http://localhost:9990");
        assert_eq!("https://db1:9990".parse::<Target>().unwrap().to_string(), "https://db1:9990");
        for text in ["", "http://db1/x", "ftp://db1", "http://"] {
            let text = text.parse::<Target>().unwrap_err().to_string();
            assert!(text.contains("localhost:7070"), "{text}");
        }
    }

    #[test]
    fn a_problem_is_explained_by_its_title_and_detail() {
        let response = |body: &'static str| HttpResponse {
            status: StatusCode::NOT_FOUND,
            etag: None,
            read_time: TxClock::ZERO,
            body: Bytes::from_static(body.as_bytes()),
        };
        let problem =
            response(r#"{"type":"urn:x:table-not-found","title":"No such table","detail":"add it"}"#);
        assert_eq!(problem.explanation(), "404 Not Found: add it");
        assert_eq!(problem.problem_type().as_deref(), Some("urn:x:table-not-found"));
        assert_eq!(response("plain\n").explanation(), "404 Not Found: plain");
        assert_eq!(response("").explanation(), "404 Not Found");
    }

    #[test]
    fn a_401_is_explained_without_the_advice_for_http_clients() {
        let body = Bytes::from_static(br#"{"detail":"No token. Send a header.","reason":"No token."}"#);
        let response =
            HttpResponse { status: StatusCode::UNAUTHORIZED, etag: None, read_time: TxClock::ZERO, body };
        assert_eq!(response.explanation(), format!("No token. To authenticate, {SET_TOKEN}."));
    }

    #[tokio::test]
    async fn a_request_that_was_not_sent_is_distinguished_from_one_with_an_unknown_outcome() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut connection = Connection::new(listener.local_addr().unwrap().to_string().parse().unwrap());
        // Responds to the first request, and closes the connection when the second has arrived.
        let server = async move {
            let (mut socket, _) = listener.accept().await.unwrap();
            for response in ["HTTP/1.1 204 No Content\r\n\r\n", ""] {
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    request.push(socket.read_u8().await.unwrap());
                }
                socket.write_all(response.as_bytes()).await.unwrap();
            }
        };
        let client = async {
            let call = Call::new(Method::POST, "/");
            assert_eq!(connection.call(call.clone()).await.unwrap().status, StatusCode::NO_CONTENT);
            let unknown = connection.call(call.clone()).await.unwrap_err();
            assert!(matches!(unknown, ClientError::Broken { .. }), "{unknown:?}");
            let unsent = connection.call(call).await.unwrap_err();
            assert!(matches!(unsent, ClientError::Connect { .. }), "{unsent:?}");
            assert!(unsent.source().unwrap().to_string().contains("refused"), "{unsent:?}");
        };
        tokio::join!(server, client);
    }

    #[test]
    fn a_path_segment_encodes_slashes() {
        assert_eq!(path_segment("a b/c%é"), "a%20b%2Fc%25%C3%A9");
    }
}
