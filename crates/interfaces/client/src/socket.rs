//! The HTTP connector: TCP, optional TLS, and the HTTP/1.1 handshake. It is used by the client, the
//! CLI, replication links, backups and outbound requests from apps.

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use http_body_util::Full;
use hyper::client::conn::http1::SendRequest;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinHandle;
use tokio_rustls::TlsConnector;

/// How long to wait for one address before also trying the next.
const HEAD_START: Duration = Duration::from_millis(250);
/// The maximum address length, in bytes.
const ADDRESS_BYTES_MAX: usize = 256;

/// The address of a server: `http://host:port` or `https://host:port`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// The `host:port` part.
    pub host_port: String,
    /// Whether the connection uses TLS.
    pub is_tls: bool,
}

impl Address {
    /// Parses `host:port`, `:port` (the local machine), `http://host:port` or `https://host:port`.
    /// The port defaults to 80, or 443 for `https`. Returns `None` if the address is invalid.
    pub fn parse(text: &str) -> Option<Address> {
        let (is_tls, text) = match text.strip_prefix("https://") {
            Some(rest) => (true, rest),
            None => (false, text.trim_prefix("http://")),
        };
        let text = text.trim_suffix('/');
        let text = if text.starts_with(':') { format!("localhost{text}") } else { text.to_owned() };
        if ADDRESS_BYTES_MAX < text.len() || text.contains('@') {
            return None;
        }
        let authority: http::uri::Authority = text.parse().ok()?;
        if authority.host().is_empty() {
            return None;
        }
        let port = match authority.port() {
            Some(port) => port.as_u16(),
            None if authority.as_str() != authority.host() => return None,
            None if is_tls => 443,
            None => 80,
        };
        (port != 0).then(|| Address { host_port: format!("{}:{port}", authority.host()), is_tls })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", if self.is_tls { "https" } else { "http" }, self.host_port)
    }
}

/// Opens connections, by default without TLS. Cheap to clone.
#[derive(Clone, Default)]
pub struct Connector {
    tls: Option<TlsConnector>,
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").field("tls", &self.tls.is_some()).finish()
    }
}

impl Connector {
    /// Creates a connector, which uses TLS if `is_tls` is set. It trusts the CA in the PEM file
    /// `ca`, or else the system's root certificates.
    pub fn new(is_tls: bool, ca: Option<&Path>) -> io::Result<Connector> {
        if !is_tls {
            return Ok(Connector { tls: None });
        }
        let mut roots = RootCertStore::empty();
        match ca {
            Some(file) => {
                let named = |why: &dyn fmt::Display| io::Error::other(format!("{}: {why}", file.display()));
                let pem = skein_files::read_text(file).map_err(|why| named(&why))?;
                for root in CertificateDer::pem_slice_iter(pem.as_bytes()) {
                    let root = root.map_err(|why| named(&why))?;
                    roots.add(root).map_err(|why| named(&why))?;
                }
                if roots.is_empty() {
                    return Err(named(&"the file contains no certificate"));
                }
            }
            None => roots = system_roots(),
        }
        Ok(Connector::with_tls(roots, &[&rustls::version::TLS13]))
    }

    /// A connector for HTTPS servers other than Skein. It trusts the system's certificates, and
    /// also accepts TLS 1.2.
    pub fn public() -> Connector {
        Connector::with_tls(system_roots(), rustls::DEFAULT_VERSIONS)
    }

    fn with_tls(roots: RootCertStore, versions: &[&'static SupportedProtocolVersion]) -> Connector {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let mut config = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .expect("the default provider supports TLS 1.2 and 1.3")
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Connector { tls: Some(TlsConnector::from(Arc::new(config))) }
    }

    /// Like [`Connector::new`], but takes the CA file path from `SKEIN_CA`, if set.
    pub fn from_env(is_tls: bool) -> io::Result<Connector> {
        Connector::new(is_tls, ca_from_env().as_deref())
    }

    /// Whether connections use TLS.
    pub fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Connects to a Skein server at `host:port`.
    pub async fn connect(&self, host_port: &str) -> io::Result<Box<dyn Socket>> {
        let addrs: Vec<SocketAddr> = lookup_host(host_port).await?.collect();
        let socket = self.connect_to(host_of(host_port), &addrs).await;
        socket
            .map_err(|error| if UnknownCa::is_cause_of(&error) { io::Error::other(UnknownCa) } else { error })
    }

    /// Connects to one of the given addresses for `host`. The server's certificate must match
    /// `host`. If an address is slow to respond, the next one is tried in parallel (Happy Eyeballs,
    /// RFC 8305).
    pub async fn connect_to(&self, host: &str, addrs: &[SocketAddr]) -> io::Result<Box<dyn Socket>> {
        let stream = first_to_connect(addrs, TcpStream::connect).await?;
        // Disable Nagle's algorithm, which can delay a request until an ACK arrives. A failure here
        // is harmless.
        let _ = stream.set_nodelay(true);
        let Some(tls) = &self.tls else { return Ok(Box::new(stream)) };
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        Ok(Box::new(tls.connect(name, stream).await?))
    }
}

/// Loads the system's root certificates, skipping any that cannot be read.
fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

/// Tries each address in turn, starting the next attempt once the previous one has failed or its
/// head start has elapsed. Returns the first successful connection, or the last error.
async fn first_to_connect<S, F: Future<Output = io::Result<S>>>(
    addrs: &[SocketAddr],
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<S> {
    let (mut left, mut attempts) = (addrs.iter(), FuturesUnordered::new());
    let mut error =
        io::Error::new(io::ErrorKind::InvalidInput, "the host name does not resolve to an address");
    loop {
        attempts.extend(left.next().copied().map(&connect));
        tokio::select! {
            biased;
            ended = attempts.next() => match ended {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(why)) => error = why,
                None => return Err(error),
            },
            () = tokio::time::sleep(HEAD_START), if left.len() != 0 => {}
        }
    }
}

/// Starts HTTP/1.1 on a socket. The returned task ends when the server closes the connection, or
/// when the sender and all its responses are dropped. Errors are propagated to pending requests.
pub async fn http1(socket: Box<dyn Socket>) -> io::Result<(SendRequest<Full<Bytes>>, JoinHandle<()>)> {
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(socket));
    let (sender, connection) = handshake.await.map_err(io::Error::other)?;
    Ok((sender, tokio::spawn(connection.with_upgrades().map(drop).boxed())))
}

/// Extracts the hostname or IP address from `host:port`, stripping any IPv6 brackets.
pub fn host_of(host_port: &str) -> &str {
    let host = host_port.rsplit_once(':').map_or(host_port, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// The most common handshake error, with advice.
#[derive(Debug, thiserror::Error)]
#[error(
    "its certificate is from a CA that this client does not trust; set SKEIN_CA to the path of the cell's \
     ca.pem"
)]
pub struct UnknownCa;

impl UnknownCa {
    /// Whether this is why [`Connector::connect_to`] failed.
    pub fn is_cause_of(error: &io::Error) -> bool {
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
        matches!(cause, Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)))
    }
}

/// The CA file path from the `SKEIN_CA` environment variable.
pub(crate) fn ca_from_env() -> Option<PathBuf> {
    std::env::var_os("SKEIN_CA").filter(|file| !file.is_empty()).map(PathBuf::from)
}

/// A connection to a server, with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send + fmt::Debug {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + fmt::Debug> Socket for S {}

/// Lets the connection pool of `hyper-util` use these sockets.
impl Connection for Box<dyn Socket> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_host_and_a_port() {
        for (text, wanted) in [
            ("localhost:7070", Some("http://localhost:7070")),
            (":7070", Some("http://localhost:7070")),
            (":", None),
            ("http://a.example:7070/", Some("http://a.example:7070")),
            ("http://[::1]:7070", Some("http://[::1]:7070")),
            ("a.example", Some("http://a.example:80")),
            ("https://a.example", Some("https://a.example:443")),
            ("https://:7070", Some("https://localhost:7070")),
            ("", None),
            ("a:0", None),
            ("a:99999", None),
            ("user@host:1", None),
            ("a b:1", None),
            ("http://a:1/path", None),
            ("ftp://a:1", None),
            ("https://http://a:1", None),
        ] {
            let address = Address::parse(text).map(|address| address.to_string());
            assert_eq!(address.as_deref(), wanted, "{text:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_that_is_silent_or_refuses_does_not_hide_the_next_one() {
        let addrs = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let connect = |addr: SocketAddr| async move {
            match addr.port() {
                1 => std::future::pending().await,
                2 => Err(io::ErrorKind::ConnectionRefused.into()),
                port => Ok(port),
            }
        };
        let began = tokio::time::Instant::now();
        assert_eq!(first_to_connect(&addrs, connect).await.unwrap(), 3);
        assert_eq!(began.elapsed(), HEAD_START);
        let refused = first_to_connect(&addrs[1..2], connect).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[test]
    fn a_wrong_ca_file_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ca.pem");
        for text in [None, Some("nonsense")] {
            if let Some(text) = text {
                std::fs::write(&file, text).unwrap();
            }
            let error = Connector::new(true, Some(&file)).unwrap_err().to_string();
            assert!(error.contains("ca.pem"), "{error}");
        }
        Connector::new(false, Some(&file)).unwrap();
    }
}
