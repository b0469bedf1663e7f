//! Connections to peers: TCP, with TLS on top of it for `https` addresses.

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Longest address that is accepted, in bytes.
const ADDRESS_BYTES_MAX: usize = 256;

/// The address of a server: `http://host:port` or `https://host:port`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// The part `host:port`.
    pub host_port: String,
    /// Whether the connection uses TLS.
    pub is_tls: bool,
}

impl Address {
    /// Parses `host:port`, `:port` for this machine, `http://host:port` or `https://host:port`. The
    /// default port is 80, and 443 for `https`. `None` if the text is not an address.
    pub fn parse(text: &str) -> Option<Address> {
        let (is_tls, text) = match text.strip_prefix("https://") {
            Some(rest) => (true, rest),
            None => (false, text.strip_prefix("http://").unwrap_or(text)),
        };
        let text = text.strip_suffix('/').unwrap_or(text);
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
    /// A connector for addresses with `is_tls` or without. With TLS, it trusts the certificates of
    /// the CA in the PEM file `ca`, or else those that the system trusts.
    pub fn new(is_tls: bool, ca: Option<&Path>) -> io::Result<Connector> {
        if !is_tls {
            return Ok(Connector { tls: None });
        }
        let mut roots = RootCertStore::empty();
        match ca {
            Some(file) => {
                let named = |why: &dyn fmt::Display| io::Error::other(format!("{}: {why}", file.display()));
                let pem = std::fs::read(file).map_err(|why| named(&why))?;
                for root in CertificateDer::pem_slice_iter(&pem) {
                    let root = root.map_err(|why| named(&why))?;
                    roots.add(root).map_err(|why| named(&why))?;
                }
                if roots.is_empty() {
                    return Err(named(&"it contains no certificate"));
                }
            }
            None => {
                // Certificates that cannot be read are not trusted.
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            }
        }
        let mut config =
            ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
                .with_protocol_versions(&[&rustls::version::TLS13])
                .map_err(io::Error::other)?
                .with_root_certificates(roots)
                .with_no_client_auth();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Connector { tls: Some(TlsConnector::from(Arc::new(config))) })
    }

    /// The same with the CA in the file that the variable `SKEIN_CA` names, if it is set.
    pub fn from_env(is_tls: bool) -> io::Result<Connector> {
        Connector::new(is_tls, ca_from_env().as_deref())
    }

    /// Whether connections use TLS.
    pub fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Connects to `host:port`.
    pub async fn connect(&self, host_port: &str) -> io::Result<Box<dyn Socket>> {
        let stream = TcpStream::connect(host_port).await?;
        // With Nagle's algorithm a request may wait for an acknowledgement. The connection also
        // works if this fails.
        let _ = stream.set_nodelay(true);
        let Some(tls) = &self.tls else { return Ok(Box::new(stream)) };
        let name = ServerName::try_from(host_of(host_port).to_owned()).map_err(io::Error::other)?;
        Ok(Box::new(tls.connect(name, stream).await.map_err(explained)?))
    }
}

/// The name or IP address in `host:port`, without the brackets of IPv6.
pub fn host_of(host_port: &str) -> &str {
    let host = host_port.rsplit_once(':').map_or(host_port, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

/// Says what to do about the most common error of a handshake.
fn explained(error: io::Error) -> io::Error {
    let unknown = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
    match error.get_ref().and_then(|why| why.downcast_ref::<rustls::Error>()) {
        Some(why) if *why == unknown => io::Error::other(
            "its certificate is from a CA that this client does not trust; name the cell's ca.pem in SKEIN_CA",
        ),
        _ => error,
    }
}

/// The file that the variable `SKEIN_CA` names.
pub(crate) fn ca_from_env() -> Option<PathBuf> {
    std::env::var_os("SKEIN_CA").filter(|file| !file.is_empty()).map(PathBuf::from)
}

/// A connection to a server, with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send + fmt::Debug {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + fmt::Debug> Socket for S {}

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
