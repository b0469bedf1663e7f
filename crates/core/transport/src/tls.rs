//! Mutual TLS between peers: each end presents a certificate that is signed by the cell's CA and
//! identifies its host.
//!
//! The TLS handshake checks only the chain. It cannot check the name, because the connector often
//! does not know yet which host is at an address. The peer's host ID is in the greeting that
//! follows, and the certificate must name that host ([`Tls::names`]).

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme};
use skein_model::{HostId, PeerKey, read_locked, write_locked};
use std::fmt;
use std::net::Ipv6Addr;
use std::sync::{Arc, RwLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// The cryptography for all TLS connections of a server.
pub(crate) fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// This peer's certificate and trusted CAs. Both are shared between clones and can be replaced
/// while peers are connected.
#[derive(Clone)]
pub struct Tls(Arc<RwLock<Parts>>);

#[derive(Clone)]
struct Parts {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    own: CertificateDer<'static>,
    /// The validity period of the earliest-expiring certificate in this peer's chain.
    valid: (SystemTime, SystemTime),
    ca_valid: Option<(SystemTime, SystemTime)>,
    verifier: Arc<Chain>,
}

/// The reason why the given files cannot be used for TLS.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// The text is not valid PEM.
    #[error("{what} is not valid PEM: {why}")]
    Unreadable {
        /// The role of the file, for the error message.
        what: &'static str,
        /// The parser's message.
        why: String,
    },
    /// The text contains no PEM block.
    #[error("{what} contains no PEM block")]
    Empty {
        /// The role of the file, for the error message.
        what: &'static str,
    },
    /// The certificates do not match each other, or are of an unsupported kind.
    #[error("the certificates are invalid: {0}")]
    Unusable(String),
    /// This peer's certificate names another host.
    #[error("the certificate does not belong to this host: it must have the DNS name {}", host_name(*.host))]
    OtherHost {
        /// This peer's host ID.
        host: HostId,
    },
    /// The certificate is not yet valid, or has expired.
    #[error("the certificate has expired or is not yet valid, or this machine's clock is wrong")]
    OutOfDate,
    /// The new certificate does not cover the same hostname as the certificate that it would
    /// replace.
    #[error("the certificate is not valid for {name}")]
    OtherName {
        /// The hostname that clients use to reach the server.
        name: String,
    },
}

/// The DNS name that a host's certificate must list as a subject alternative name.
pub fn host_name(host: HostId) -> String {
    format!("host-{:016x}.skein", host.0)
}

impl Tls {
    /// Parses the CA certificates, this peer's certificate chain (leaf first) and its private key
    /// from PEM.
    pub fn from_pem(ca: &str, chain: &str, key: &str) -> Result<Tls, TlsError> {
        let provider = crypto_provider();
        let roots = Arc::new(roots(ca)?);
        let chain = certificates("the certificate", chain)?;
        let own = chain[0].clone();
        let valid = first_to_expire(&chain)?;
        let cas = certificates("the CA's certificate", ca)?;
        let ca_valid = ca_validity(&cas, &chain, valid.1, provider.signature_verification_algorithms);
        let key = private_key(key)?;
        let unusable = |error: &dyn fmt::Display| TlsError::Unusable(error.to_string());
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(|error| unusable(&error))?;
        // Both ends are Skein, so nothing older than TLS 1.3 is needed.
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| unusable(&error))?
            .with_client_cert_verifier(clients)
            .with_single_cert(chain.clone(), key.clone_key())
            .map_err(|error| unusable(&error))?;
        let verifier = Arc::new(Chain { roots, algorithms: provider.signature_verification_algorithms });
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| unusable(&error))?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_auth_cert(chain, key)
            .map_err(|error| unusable(&error))?;
        // Session resumption would bypass certificate verification.
        client.resumption = rustls::client::Resumption::disabled();
        server.send_tls13_tickets = 0;
        Ok(Tls(Arc::new(RwLock::new(Parts {
            acceptor: TlsAcceptor::from(Arc::new(server)),
            connector: TlsConnector::from(Arc::new(client)),
            own,
            valid,
            ca_valid,
            verifier,
        }))))
    }

    /// Replaces the certificates for all connections from now on. Rejects a certificate that is
    /// outside its validity period or belongs to another host.
    pub fn replace(&self, other: Tls, host: HostId, now: SystemTime) -> Result<(), TlsError> {
        check_date(&read_locked(&other.0).own, now)?;
        other.check_own(host)?;
        let parts = read_locked(&other.0).clone();
        *write_locked(&self.0) = parts;
        Ok(())
    }

    /// The validity period of the earliest-expiring certificate in this peer's chain.
    pub fn valid(&self) -> (SystemTime, SystemTime) {
        read_locked(&self.0).valid
    }

    /// The validity period of the earliest-expiring trusted CA that this peer's chain depends on.
    /// `None` if no trusted CA has signed the chain.
    pub fn ca_valid(&self) -> Option<(SystemTime, SystemTime)> {
        read_locked(&self.0).ca_valid
    }

    /// Verifies a connected peer's certificate chain again, against the current CAs and time.
    pub(crate) fn verify(&self, chain: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
        let (own, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let verifier = read_locked(&self.0).verifier.clone();
        verifier.verify_server_cert(own, intermediates, &any_host(), &[], UnixTime::now()).map(drop)
    }

    /// The key in this peer's certificate.
    pub fn own_key(&self) -> Option<PeerKey> {
        key_in(&read_locked(&self.0).own)
    }

    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        read_locked(&self.0).acceptor.clone()
    }

    pub(crate) fn connector(&self) -> TlsConnector {
        read_locked(&self.0).connector.clone()
    }

    /// Checks that this peer's certificate names the host.
    pub(crate) fn check_own(&self, host: HostId) -> Result<(), TlsError> {
        if Tls::names(&read_locked(&self.0).own, host) { Ok(()) } else { Err(TlsError::OtherHost { host }) }
    }

    /// Whether a certificate names the host. The caller has checked its chain.
    pub(crate) fn names(certificate: &CertificateDer<'_>, host: HostId) -> bool {
        let Ok(name) = ServerName::try_from(host_name(host)) else { return false };
        ParsedCertificate::try_from(certificate)
            .and_then(|parsed| rustls::client::verify_server_name(&parsed, &name))
            .is_ok()
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tls")
    }
}

/// Extracts the key from a certificate. Returns `None` if the certificate cannot be parsed, in
/// which case TLS rejects it.
pub(crate) fn key_in(certificate: &CertificateDer<'_>) -> Option<PeerKey> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, parsed.public_key().raw);
    Some(PeerKey(*digest.as_ref().first_chunk()?))
}

/// Parses PEM-encoded CA certificates.
pub(crate) fn roots(pem: &str) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for root in certificates("the CA's certificate", pem)? {
        roots.add(root).map_err(|error| TlsError::Unusable(format!("the CA's certificate: {error}")))?;
    }
    Ok(roots)
}

/// Parses PEM-encoded certificates. The result is never empty.
pub(crate) fn certificates(what: &'static str, pem: &str) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|error| TlsError::Unreadable { what, why: error.to_string() })?;
    if found.is_empty() { Err(TlsError::Empty { what }) } else { Ok(found) }
}

pub(crate) fn private_key(pem: &str) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes())
        .map_err(|error| TlsError::Unreadable { what: "the private key", why: error.to_string() })
}

/// Checks everything about the other end's certificate except its name.
#[derive(Debug)]
struct Chain {
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Chain {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        let algorithms = self.algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, algorithms)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// The server name for connections to a host whose ID is not known yet.
pub(crate) fn any_host() -> ServerName<'static> {
    ServerName::try_from("peer.skein").unwrap_or_else(|_| ServerName::IpAddress(Ipv6Addr::LOCALHOST.into()))
}

/// Checks that a certificate is valid now.
pub(crate) fn check_date(certificate: &CertificateDer<'_>, now: SystemTime) -> Result<(), TlsError> {
    let (from, until) = valid(certificate)?;
    if (from..until).contains(&now) { Ok(()) } else { Err(TlsError::OutOfDate) }
}

/// The validity period of the earliest-expiring certificate in a non-empty chain.
pub(crate) fn first_to_expire(chain: &[CertificateDer<'_>]) -> Result<(SystemTime, SystemTime), TlsError> {
    let issuers = chain[1..].iter().filter_map(|it| valid(it).ok());
    Ok(issuers.fold(valid(&chain[0])?, |a, b| if b.1 < a.1 { b } else { a }))
}

/// Implements [`Tls::ca_valid`]. `at` is a time at which the non-empty `chain` is valid. If several
/// CAs are alternatives, as after a renewal with the same key, the last to expire counts.
fn ca_validity(
    cas: &[CertificateDer<'static>],
    chain: &[CertificateDer<'static>],
    at: SystemTime,
    algorithms: WebPkiSupportedAlgorithms,
) -> Option<(SystemTime, SystemTime)> {
    let own = ParsedCertificate::try_from(&chain[0]).ok()?;
    let at = UnixTime::since_unix_epoch(at.duration_since(UNIX_EPOCH).ok()?);
    let expiry = |ca: &CertificateDer<'static>| valid(ca).ok().map(|(_, until)| until);
    let anchors = cas.iter().filter(|&ca| {
        let mut root = RootCertStore::empty();
        root.add(ca.clone()).is_ok()
            && verify_server_cert_signed_by_trust_anchor(&own, &root, &chain[1..], at, algorithms.all).is_ok()
    });
    // The trust anchor may be an intermediate CA whose own issuers are listed too.
    let path = std::iter::successors(anchors.max_by_key(|&ca| expiry(ca)), |&child| {
        cas.iter().filter(|&ca| is_named_issuer(ca, child)).max_by_key(|&ca| expiry(ca))
    });
    path.take(cas.len()).filter_map(|ca| valid(ca).ok()).min_by_key(|(_, until)| *until)
}

/// Whether `child` names `ca` as its issuer, and is not self-issued.
fn is_named_issuer(ca: &CertificateDer<'_>, child: &CertificateDer<'_>) -> bool {
    let Ok((_, ca)) = x509_parser::parse_x509_certificate(ca) else { return false };
    let Ok((_, child)) = x509_parser::parse_x509_certificate(child) else { return false };
    let issuer = child.issuer().as_raw();
    issuer == ca.subject().as_raw() && issuer != child.subject().as_raw()
}

/// The validity period of a certificate.
pub(crate) fn valid(certificate: &CertificateDer<'_>) -> Result<(SystemTime, SystemTime), TlsError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate)
        .map_err(|error| TlsError::Unusable(error.to_string()))?;
    let time = |at: x509_parser::time::ASN1Time| match u64::try_from(at.timestamp()) {
        Ok(seconds) => UNIX_EPOCH + Duration::from_secs(seconds),
        Err(_) => UNIX_EPOCH,
    };
    Ok((time(parsed.validity.not_before), time(parsed.validity.not_after)))
}
