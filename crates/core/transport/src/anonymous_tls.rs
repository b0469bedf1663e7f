//! TLS 1.3 for peers that have a shared secret instead of certificates.
//!
//! The listener presents a certificate that it has generated, and the connector accepts any. That
//! authenticates nobody, so both ends then prove the secret over the connection's channel binding
//! (`tls-exporter`, RFC 9266). A man in the middle has two connections with different bindings, and
//! cannot pass a proof from one to the other.

use crate::network::Io;
use crate::tls::{TlsError, any_host, crypto_provider};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::version::TLS13;
use rustls::{ClientConfig, ConnectionCommon, DigitallySignedStruct, ServerConfig, SignatureScheme};
use std::error::Error;
use std::io;
use std::sync::Arc;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// A value that only the two ends of one TLS connection know.
pub(crate) type ChannelBinding = [u8; 32];

/// Encrypts connections, without authenticating either end.
pub(crate) struct AnonymousTls {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

impl AnonymousTls {
    /// Generates a key and a certificate, which are never stored.
    pub(crate) fn generate() -> Result<AnonymousTls, TlsError> {
        AnonymousTls::configure().map_err(|error| TlsError::Unusable(error.to_string()))
    }

    fn configure() -> Result<AnonymousTls, Box<dyn Error>> {
        let provider = crypto_provider();
        let generated = rcgen::generate_simple_self_signed([any_host().to_str().into_owned()])?;
        let key = PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_no_client_auth()
            .with_single_cert(vec![generated.cert.der().clone()], key.into())?;
        server.send_tls13_tickets = 0;
        let verifier = Arc::new(AnyCertificate(provider.signature_verification_algorithms));
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_no_client_auth();
        Ok(AnonymousTls { acceptor: Arc::new(server).into(), connector: Arc::new(client).into() })
    }

    /// Runs the connector's side of the TLS handshake.
    pub(crate) async fn connect(&self, io: Box<dyn Io>) -> io::Result<(Box<dyn Io>, ChannelBinding)> {
        let stream = self.connector.connect(any_host(), io).await?;
        let binding = channel_binding(stream.get_ref().1)?;
        Ok((Box::new(stream), binding))
    }

    /// Runs the listener's side of the TLS handshake.
    pub(crate) async fn accept(&self, io: Box<dyn Io>) -> io::Result<(Box<dyn Io>, ChannelBinding)> {
        let stream = self.acceptor.accept(io).await?;
        let binding = channel_binding(stream.get_ref().1)?;
        Ok((Box::new(stream), binding))
    }
}

fn channel_binding<Side>(connection: &ConnectionCommon<Side>) -> io::Result<ChannelBinding> {
    connection.export_keying_material([0; 32], b"EXPORTER-Channel-Binding", None).map_err(io::Error::other)
}

/// Accepts every certificate whose key has signed the handshake.
#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
