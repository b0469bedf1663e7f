//! TLS for the HTTP server: a certificate that can be replaced at run time, and optional client
//! certificates.

use crate::tls::{TlsError, certificates, check_date, first_to_expire, private_key, roots, valid};
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use skein_model::{read_locked, write_locked};
use std::sync::{Arc, OnceLock, RwLock};
use std::time::{Duration, SystemTime};
use std::{fmt, io};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use x509_parser::extensions::GeneralName;

/// The first byte that a TLS client sends: the handshake record type. Neither HTTP nor the
/// plaintext peer protocol starts with this byte.
pub const HANDSHAKE_BYTE: u8 = 0x16;

/// TLS 1.3 for HTTP. Clones share one certificate, which can be replaced while a server uses it.
#[derive(Clone)]
pub struct Https(Arc<RwLock<Shown>>);

#[derive(Clone)]
struct Shown {
    acceptor: TlsAcceptor,
    own: CertificateDer<'static>,
    validity: (SystemTime, SystemTime),
    clients: Clients,
}

/// The CA for client certificates.
#[derive(Clone)]
struct Clients {
    pem: Option<Arc<str>>,
    /// When this CA was replaced.
    replaced: Arc<OnceLock<SystemTime>>,
}

/// A certificate that a client has presented.
#[derive(Debug, Clone)]
pub struct ClientCertificate {
    /// The certificate's only DNS name or URI or, if it has none, its common name.
    pub name: String,
    ends: SystemTime,
    ca_replaced: Arc<OnceLock<SystemTime>>,
}

impl ClientCertificate {
    /// Whether the certificate's validity period has ended.
    pub fn has_expired(&self, now: SystemTime) -> bool {
        self.ends < now
    }

    /// How long the certificate has been invalid, because it expired or the server's client CA was
    /// replaced. `None` while it is valid.
    pub fn invalid_for(&self, now: SystemTime) -> Option<Duration> {
        let ends = self.ca_replaced.get().map_or(self.ends, |replaced| self.ends.min(*replaced));
        now.duration_since(ends).ok()
    }
}

impl fmt::Debug for Https {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Https")
    }
}

impl Https {
    /// Parses the server's certificate chain (leaf first) and private key from PEM. If `client_ca`
    /// is given, clients may present a certificate signed by that CA.
    pub fn from_pem(chain: &str, key: &str, client_ca: Option<&str>) -> Result<Https, TlsError> {
        let chain = certificates("the certificate", chain)?;
        let own = chain[0].clone();
        let validity = first_to_expire(&chain)?;
        let unusable = |error: rustls::Error| TlsError::Unusable(error.to_string());
        let provider = crate::tls::crypto_provider();
        let clients = match client_ca {
            None => WebPkiClientVerifier::no_client_auth(),
            Some(pem) => {
                let verifier =
                    WebPkiClientVerifier::builder_with_provider(Arc::new(roots(pem)?), provider.clone());
                let verifier = verifier.allow_unauthenticated().build();
                verifier.map_err(|error| TlsError::Unusable(error.to_string()))?
            }
        };
        // Each configuration has its own session cache, so sessions do not outlive the certificate.
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(unusable)?
            .with_client_cert_verifier(clients)
            .with_single_cert(chain, private_key(key)?)
            .map_err(unusable)?;
        if client_ca.is_some() {
            // Session resumption would bypass client certificate verification, even for an expired
            // certificate.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
        }
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let clients = Clients { pem: client_ca.map(Arc::from), replaced: Arc::default() };
        let acceptor = TlsAcceptor::from(Arc::new(config));
        Ok(Https(Arc::new(RwLock::new(Shown { acceptor, own, validity, clients }))))
    }

    /// Replaces the server's certificate. Rejects the new certificate if it is outside its validity
    /// period, or if the current certificate covers `host` and the new one does not.
    pub fn replace(&self, other: Https, host: &str, now: SystemTime) -> Result<(), TlsError> {
        other.check_date(now)?;
        if self.names(host) && !other.names(host) {
            return Err(TlsError::OtherName { name: host.to_owned() });
        }
        let mut new = read_locked(&other.0).clone();
        let mut shown = write_locked(&self.0);
        if new.clients.pem == shown.clients.pem {
            new.clients = shown.clients.clone();
        } else {
            let _ = shown.clients.replaced.set(now);
        }
        *shown = new;
        Ok(())
    }

    /// The validity period of the earliest-expiring certificate in the chain.
    pub fn valid(&self) -> (SystemTime, SystemTime) {
        read_locked(&self.0).validity
    }

    /// Checks that the certificate is valid now.
    pub fn check_date(&self, now: SystemTime) -> Result<(), TlsError> {
        check_date(&read_locked(&self.0).own, now)
    }

    /// Whether the certificate is for this host name or IP address.
    pub fn names(&self, host: &str) -> bool {
        let Ok(name) = rustls::pki_types::ServerName::try_from(host) else { return false };
        ParsedCertificate::try_from(&read_locked(&self.0).own)
            .and_then(|parsed| rustls::client::verify_server_name(&parsed, &name))
            .is_ok()
    }

    /// Performs the handshake with a client. Also returns the client's certificate, if it presented
    /// one with an unambiguous name.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<(TlsStream<S>, Option<ClientCertificate>)> {
        let Shown { acceptor, clients, .. } = read_locked(&self.0).clone();
        let stream = acceptor.accept(stream).await?;
        let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let certificate = shown.and_then(|shown| {
            let (_, ends) = valid(shown).ok()?;
            Some(ClientCertificate { name: only_name(shown)?, ends, ca_replaced: clients.replaced })
        });
        Ok((stream, certificate))
    }
}

/// The DNS name or URI in a certificate, if it has exactly one of them. If it has none, its only
/// common name is used.
fn only_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let names = parsed.subject_alternative_name().ok()?;
    let mut names = names.iter().flat_map(|it| &it.value.general_names).filter_map(|name| match name {
        GeneralName::DNSName(name) | GeneralName::URI(name) => Some(*name),
        _ => None,
    });
    if let Some(name) = names.next() {
        return names.next().is_none().then(|| name.to_owned());
    }
    let mut names = parsed.subject().iter_common_name();
    names.next().filter(|_| names.next().is_none())?.as_str().ok().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cert::{Pem, make_ca, make_peer};
    use skein_model::HostId;

    fn make(ca: &Pem, names: &str) -> Https {
        let names: Vec<String> = names.split(' ').map(str::to_owned).collect();
        let pem = make_peer(ca, HostId(1), &names).unwrap();
        Https::from_pem(&pem.certificate, &pem.key, None).unwrap()
    }

    #[test]
    fn a_certificate_is_replaced_only_by_one_that_serves_as_well() {
        let ca = make_ca().unwrap();
        let now = SystemTime::now();
        let https = make(&ca, "db1.example");
        assert!(https.names("db1.example") && https.names("DB1.example") && !https.names("db2.example"));
        let other = https.replace(make(&ca, "db2.example"), "db1.example", now);
        assert!(matches!(other, Err(TlsError::OtherName { .. })), "{other:?}");
        let (from, until) = https.valid();
        for wrong in [from - Duration::from_secs(1), until] {
            let late = https.replace(make(&ca, "db1.example"), "db1.example", wrong);
            assert!(matches!(late, Err(TlsError::OutOfDate)), "{late:?}");
        }
        let clone = https.clone();
        https.replace(make(&ca, "db1.example db2.example"), "db1.example", now).unwrap();
        assert!(clone.names("db2.example"), "clones share the certificate");
    }

    #[test]
    fn an_intermediate_certificate_limits_the_validity_of_its_chain() {
        let (mut params, key) = (rcgen::CertificateParams::default(), rcgen::KeyPair::generate().unwrap());
        params.not_after = rcgen::date_time_ymd(2001, 1, 1);
        let ca = make_ca().unwrap();
        let pem = make_peer(&ca, HostId(1), &[]).unwrap();
        let chain = pem.certificate.clone() + &params.self_signed(&key).unwrap().pem();
        let expiry = SystemTime::from(params.not_after);
        assert_eq!(Https::from_pem(&chain, &pem.key, None).unwrap().valid().1, expiry);
        assert_eq!(crate::Tls::from_pem(&ca.certificate, &chain, &pem.key).unwrap().valid().1, expiry);
    }

    #[tokio::test]
    async fn a_server_that_checks_client_certificates_resumes_no_session() {
        use rustls::HandshakeKind::{Full, Resumed};
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let ca = make_ca().unwrap();
        let pem = make_peer(&ca, HostId(1), &["db1.example".to_owned()]).unwrap();
        for (client_ca, second) in [(None, Resumed), (Some(ca.certificate.as_str()), Full)] {
            let https = Https::from_pem(&pem.certificate, &pem.key, client_ca).unwrap();
            let provider = crate::tls::crypto_provider();
            let config = rustls::ClientConfig::builder_with_provider(provider)
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_root_certificates(roots(&ca.certificate).unwrap())
                .with_no_client_auth();
            let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
            for expected in [Full, second] {
                let (near, far) = tokio::io::duplex(1 << 16);
                let connecting = connector.connect("db1.example".try_into().unwrap(), near);
                let (client, server) = tokio::join!(connecting, https.accept(far));
                let (mut client, (mut server, _)) = (client.unwrap(), server.unwrap());
                // Send one byte. Once the client has read it, the client has also received any
                // session tickets.
                server.write_u8(1).await.unwrap();
                server.flush().await.unwrap();
                client.read_u8().await.unwrap();
                assert_eq!(client.get_ref().1.handshake_kind(), Some(expected));
            }
        }
    }

    #[tokio::test]
    async fn the_key_exchange_is_post_quantum_unless_the_client_lacks_it() {
        use rustls::NamedGroup::{X25519, X25519MLKEM768};
        let ca = make_ca().unwrap();
        let https = make(&ca, "db1.example");
        let current = rustls::crypto::aws_lc_rs::default_provider();
        let mut classical = current.clone();
        classical.kx_groups.retain(|group| group.name() == X25519);
        for (provider, expected) in [(current, X25519MLKEM768), (classical, X25519)] {
            let config = rustls::ClientConfig::builder_with_provider(provider.into())
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_root_certificates(roots(&ca.certificate).unwrap())
                .with_no_client_auth();
            let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
            let (near, far) = tokio::io::duplex(1 << 16);
            let connecting = connector.connect("db1.example".try_into().unwrap(), near);
            let (client, _server) = tokio::join!(connecting, https.accept(far));
            assert_eq!(client.unwrap().get_ref().1.negotiated_key_exchange_group().unwrap().name(), expected);
        }
    }

    #[tokio::test]
    async fn alpn_prefers_http2() {
        let ca = make_ca().unwrap();
        let https = make(&ca, "db1.example");
        for (offered, chosen) in [("http/1.1 h2", "h2"), ("http/1.1", "http/1.1")] {
            let provider = crate::tls::crypto_provider();
            let mut config = rustls::ClientConfig::builder_with_provider(provider)
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_root_certificates(roots(&ca.certificate).unwrap())
                .with_no_client_auth();
            config.alpn_protocols = offered.split(' ').map(|name| name.as_bytes().to_vec()).collect();
            let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
            let (near, far) = tokio::io::duplex(1 << 16);
            let connecting = connector.connect("db1.example".try_into().unwrap(), near);
            let (client, _server) = tokio::join!(connecting, https.accept(far));
            assert_eq!(client.unwrap().get_ref().1.alpn_protocol(), Some(chosen.as_bytes()));
        }
    }

    #[test]
    fn a_key_that_does_not_fit_is_refused() {
        let ca = make_ca().unwrap();
        let (one, two) = (make_peer(&ca, HostId(1), &[]).unwrap(), make_peer(&ca, HostId(1), &[]).unwrap());
        assert!(matches!(Https::from_pem(&one.certificate, &two.key, None), Err(TlsError::Unusable(_))));
        assert!(matches!(Https::from_pem("", &two.key, None), Err(TlsError::Empty { .. })));
    }
}
