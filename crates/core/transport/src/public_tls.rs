//! TLS for connections to servers outside the cell, such as S3.

use std::sync::Arc;

/// TLS for servers outside of the cell. It trusts the system's certificates, or those in
/// `SSL_CERT_FILE`.
pub fn public_tls() -> Result<rustls::ClientConfig, rustls::Error> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    let tls = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(tls)
}
