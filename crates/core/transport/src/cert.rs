//! Generates X.509 certificates for cells without a CA of their own: a self-signed CA for the cell,
//! and a certificate for each peer.

use crate::tls::host_name;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use skein_model::HostId;

/// A certificate and its private key, both as PEM.
#[derive(Clone)]
pub struct Pem {
    /// The public certificate.
    pub certificate: String,
    /// The private key. Anyone who has it can impersonate the owner.
    pub key: String,
}

/// The reason why a certificate could not be created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CertError {
    /// The given CA cannot sign.
    #[error("the CA's certificate and key are invalid: {0}")]
    Ca(rcgen::Error),
    /// A name is invalid.
    #[error("{name:?} is neither a DNS name nor an IP address: {source}")]
    Name {
        /// The invalid name.
        name: String,
        /// The underlying error.
        source: rcgen::Error,
    },
    /// A name is reserved for the hosts of a cell.
    #[error("{name:?} cannot be added: names ending in .skein are reserved for identifying hosts")]
    Reserved {
        /// The reserved name.
        name: String,
    },
    /// Key generation or signing failed.
    #[error("cannot create a certificate: {0}")]
    Make(rcgen::Error),
}

/// Creates a CA for all peers in a cell to trust. The CA key is needed only to issue certificates.
/// The CA is valid from 1975 to 4096, so that its expiry cannot cause an outage. To revoke trust,
/// create a new CA.
pub fn make_ca() -> Result<Pem, CertError> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate().map_err(CertError::Make)?;
    // Give each CA a distinct name. Clients trust two CAs during a rotation, and OpenSSL
    // distinguishes them by name.
    let suffix: String =
        key.public_key_raw().iter().rev().take(4).map(|byte| format!("{byte:02x}")).collect();
    params.distinguished_name.push(DnType::CommonName, format!("Skein peers {suffix}"));
    let certificate = params.self_signed(&key).map_err(CertError::Make)?;
    Ok(Pem { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// Creates a certificate for a host, signed by the CA. `names` are additional DNS names and IP
/// addresses to include, for uses outside Skein.
pub fn make_peer(ca: &Pem, host: HostId, names: &[String]) -> Result<Pem, CertError> {
    let ca_key = KeyPair::from_pem(&ca.key).map_err(CertError::Ca)?;
    let issuer = Issuer::from_ca_cert_pem(&ca.certificate, ca_key).map_err(CertError::Ca)?;
    let own = host_name(host);
    // Reject names reserved for cell hosts, which would let this host impersonate another.
    if let Some(name) = names.iter().find(|name| is_reserved(name)) {
        return Err(CertError::Reserved { name: name.clone() });
    }
    let mut params = CertificateParams::new(vec![own.clone()]).map_err(CertError::Make)?;
    for name in names {
        let further = CertificateParams::new(vec![name.clone()])
            .map_err(|source| CertError::Name { name: name.clone(), source })?;
        params.subject_alt_names.extend(further.subject_alt_names);
    }
    params.distinguished_name.push(DnType::CommonName, own);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate().map_err(CertError::Make)?;
    let certificate = params.signed_by(&key, &issuer).map_err(CertError::Make)?;
    Ok(Pem { certificate: certificate.pem(), key: key.serialize_pem() })
}

fn is_reserved(name: &str) -> bool {
    let last = name.trim_end_matches('.').rsplit('.').next();
    last.is_some_and(|label| label.eq_ignore_ascii_case("skein"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::{Tls, TlsError};

    #[test]
    fn no_certificate_names_a_second_host() {
        let ca = make_ca().unwrap();
        for name in ["host-0000000000000f01.skein", "HOST-0000000000000F01.Skein.", "*.skein"] {
            let made = make_peer(&ca, HostId(0xF00), &[name.into()]);
            assert!(matches!(made, Err(CertError::Reserved { .. })), "{name}");
        }
        make_peer(&ca, HostId(0xF00), &["skein.example".into()]).unwrap();
    }

    #[test]
    fn a_certificate_of_ours_names_its_host_and_no_other() {
        let ca = make_ca().unwrap();
        let pem = make_peer(&ca, HostId(0xF00), &["db1.example".into(), "10.0.0.1".into()]).unwrap();
        let tls = Tls::from_pem(&ca.certificate, &pem.certificate, &pem.key).unwrap();
        assert!(tls.check_own(HostId(0xF00)).is_ok());
        let error = tls.check_own(HostId(0xF01)).unwrap_err();
        assert!(error.to_string().contains("host-0000000000000f01.skein"), "{error}");
    }

    #[test]
    fn pieces_that_do_not_fit_are_refused_with_words() {
        let (ca, other) = (make_ca().unwrap(), make_ca().unwrap());
        let pem = make_peer(&ca, HostId(1), &[]).unwrap();
        let twin = make_peer(&ca, HostId(1), &[]).unwrap();
        assert!(matches!(Tls::from_pem("", &pem.certificate, &pem.key), Err(TlsError::Empty { .. })));
        assert!(matches!(
            Tls::from_pem(&ca.certificate, &pem.certificate, "nonsense"),
            Err(TlsError::Unreadable { what: "the private key", .. })
        ));
        assert!(matches!(
            Tls::from_pem(&ca.certificate, &pem.certificate, &twin.key),
            Err(TlsError::Unusable(_))
        ));
        let mixed = Pem { certificate: ca.certificate.clone(), key: "nonsense".into() };
        assert!(matches!(make_peer(&mixed, HostId(1), &[]), Err(CertError::Ca(_))));
        let bad = make_peer(&other, HostId(1), &["nö".into()]);
        assert!(matches!(bad, Err(CertError::Name { .. })));
    }

    #[test]
    fn only_the_cas_that_a_certificate_depends_on_limit_its_validity() {
        let params = |name: &str, year: i32| {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.distinguished_name.push(DnType::CommonName, name);
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            params
        };
        let [root_key, other_key, middle_key] = [(); 3].map(|()| KeyPair::generate().unwrap());
        let root = params("root", 2001).self_signed(&root_key).unwrap().pem();
        let renewed = params("root", 2030).self_signed(&root_key).unwrap().pem();
        let unrelated = params("root", 2000).self_signed(&other_key).unwrap().pem();
        let issuer = Issuer::from_ca_cert_pem(&root, root_key).unwrap();
        let middle = params("middle", 2040).signed_by(&middle_key, &issuer).unwrap().pem();
        let ca = Pem { certificate: middle.clone(), key: middle_key.serialize_pem() };
        let own = make_peer(&ca, HostId(1), &[]).unwrap();
        let chain = format!("{}{middle}", own.certificate);
        for (cas, chain, year) in [
            (root.clone(), &chain, Some(2001)),
            (format!("{unrelated}{root}"), &chain, Some(2001)),
            (format!("{root}{renewed}"), &chain, Some(2030)),
            (format!("{middle}{root}"), &own.certificate, Some(2001)),
            (unrelated, &chain, None),
        ] {
            let found = Tls::from_pem(&cas, chain, &own.key).unwrap().ca_valid();
            let expiry = year.map(|year| std::time::SystemTime::from(rcgen::date_time_ymd(year, 1, 1)));
            assert_eq!(found.map(|(_, until)| until), expiry);
        }
    }
}
