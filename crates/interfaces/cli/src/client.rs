//! A small HTTP client for commands that address one particular server, usually its admin port. It
//! keeps one connection open and never retries. Row requests use `skein-client`, which finds the
//! leader of each row.

mod discovery;

use crate::local_key;
use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use skein_client::{Address, Connector, Token, host_of, http1};
use skein_model::TxClock;
use std::net::IpAddr;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;
use std::{fmt, io};
use tokio::time::timeout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for a response. This exceeds a server's usual `request_timeout`, so that the
/// server's 504 arrives before this client gives up.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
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
        /// The cause.
        source: io::Error,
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
        source: hyper::Error,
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

/// The remedy for a 401 response.
pub(crate) const SET_TOKEN: &str =
    "set SKEIN_TOKEN to a valid token or, on the server's machine, set SKEIN_DIR to the data directory";

/// Removes the advice aimed at HTTP clients from the `detail` field of a 401 response.
pub(crate) fn without_header_advice(detail: &str) -> &str {
    detail.split_once(" Send the header").map_or(detail, |(reason, _)| reason)
}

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
        }
        let text = match serde_json::from_slice::<Problem>(&self.body) {
            Ok(Problem { title, detail }) => detail.or(title).unwrap_or_default(),
            Err(_) => String::from_utf8_lossy(&self.body).trim().chars().take(500).collect(),
        };
        if self.status == StatusCode::UNAUTHORIZED {
            return format!("{} To authenticate, {SET_TOKEN}.", without_header_advice(&text));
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

/// A connection to one server. It is opened on first use and reopened after a failure.
#[derive(Debug)]
pub struct Connection {
    target: Target,
    sender: Option<SendRequest<Full<Bytes>>>,
    /// If `None`, the CA configured in the environment is trusted.
    connector: Option<Connector>,
    response_bytes_max: usize,
}

impl Connection {
    /// Creates the connection without opening it.
    pub fn new(target: Target) -> Connection {
        Connection { target, sender: None, connector: None, response_bytes_max: RESPONSE_BYTES_MAX }
    }

    /// Creates a connection to another cell, ignoring any settings in the environment.
    pub fn for_link(
        address: Address,
        token: Option<Token>,
        connector: Connector,
        response_bytes_max: usize,
    ) -> Connection {
        Connection {
            target: Target { address, token, needs_admin_port: false },
            sender: None,
            connector: Some(connector),
            response_bytes_max,
        }
    }

    /// Sets the token for subsequent requests.
    pub fn use_token(&mut self, token: Option<Token>) {
        self.target.token = token;
    }

    /// Opens the connection now.
    pub async fn open(&mut self) -> Result<(), ClientError> {
        self.target.discover().await?;
        self.sender = Some(self.connect().await?);
        Ok(())
    }

    /// Returns the target, for opening additional connections.
    pub fn into_target(self) -> Target {
        self.target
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
        match timeout(limit, body).await {
            Ok(Ok(body)) => Ok(HttpResponse { status, etag, read_time, body: body.to_bytes() }),
            Ok(Err(e)) => {
                self.sender = None;
                let target = self.target.clone();
                Err(match e.downcast::<hyper::Error>() {
                    Ok(source) => ClientError::Broken { target, source: *source },
                    Err(other) => ClientError::Unusable { target, detail: other.to_string() },
                })
            }
            Err(_) => Err(self.timed_out(limit)),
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
        let still_open = match &mut self.sender {
            Some(sender) => sender.ready().await.is_ok(),
            None => false,
        };
        if !still_open {
            self.sender = None;
        }
        let sender = match &mut self.sender {
            Some(sender) => sender,
            None => {
                let sender = self.connect().await?;
                self.sender.insert(sender)
            }
        };
        match timeout(limit, sender.send_request(request)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(source)) => {
                self.sender = None;
                Err(ClientError::Broken { target: self.target.clone(), source })
            }
            Err(_) => Err(self.timed_out(limit)),
        }
    }

    fn timed_out(&mut self, waited: Duration) -> ClientError {
        self.sender = None;
        ClientError::TimedOut { target: self.target.clone(), waited }
    }

    fn request(&self, call: Call) -> Result<Request<Full<Bytes>>, ClientError> {
        let unusable = |detail: String| ClientError::Unusable { target: self.target.clone(), detail };
        let mut builder = Request::builder()
            .method(call.method)
            .uri(call.path)
            .header(header::HOST, &self.target.address.host_port)
            .header(header::USER_AGENT, concat!("skein/", env!("CARGO_PKG_VERSION")));
        if let Some(token) = &self.target.token {
            builder = builder.header(header::AUTHORIZATION, token.header());
        }
        for (name, value) in &call.headers {
            let value = HeaderValue::from_str(value).map_err(|e| unusable(format!("header {name}: {e}")))?;
            builder = builder.header(*name, value);
        }
        builder.body(Full::new(call.body)).map_err(|e| unusable(e.to_string()))
    }

    async fn connect(&self) -> Result<SendRequest<Full<Bytes>>, ClientError> {
        let failed = |source| ClientError::Connect { target: self.target.clone(), source };
        let Address { host_port, is_tls } = &self.target.address;
        let connector =
            self.connector.clone().map_or_else(|| Connector::from_env(*is_tls), Ok).map_err(failed)?;
        let socket = timeout(CONNECT_TIMEOUT, connector.connect(host_port))
            .await
            .map_err(|_| failed(io::ErrorKind::TimedOut.into()))?
            .map_err(failed)?;
        Ok(http1(socket).await.map_err(failed)?.0)
    }
}

/// Percent-encodes a string for use as a single path segment.
pub fn path_segment(text: &str) -> String {
    text.bytes()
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
    fn a_path_segment_encodes_slashes() {
        assert_eq!(path_segment("a b/c%é"), "a%20b%2Fc%25%C3%A9");
    }
}
