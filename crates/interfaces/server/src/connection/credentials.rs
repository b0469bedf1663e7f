//! Per-connection authentication state.
//!
//! A proxy sends requests from many clients over one connection, so authenticating one request
//! implies nothing about the next. This module therefore returns a user only when given that user's
//! token. The connection itself contributes two things: the TLS client certificate and, for a
//! shared connection, the headers of the upgrade request.

use crate::http::headers::RequestHeaders;
use http::header::{HeaderMap, HeaderValue};
use skein_model::access::Principal;
use skein_model::locked;
use skein_transport::ClientCertificate;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, OnceLock};
use subtle::ConstantTimeEq as _;

/// The credentials that belong to a connection, and a cache of its last token lookup.
#[derive(Default)]
pub(crate) struct Credentials {
    /// The most recent valid `Authorization` value, and the user it authenticated.
    cache: Mutex<Option<(Box<[u8]>, Principal)>>,
    /// The number of requests with an invalid token.
    refused: AtomicU32,
    certificate: OnceLock<ClientCertificate>,
    upgrade: OnceLock<UpgradeHeaders>,
}

/// The upgrade request headers that apply to all subsequent frames. After the upgrade, a proxy
/// relays raw bytes from a single client and adds no headers.
pub(crate) struct UpgradeHeaders {
    authorization: Option<HeaderValue>,
    /// The cached lookup of `authorization`, which most frames use.
    user: Mutex<Option<Principal>>,
    forwarded_for: Vec<HeaderValue>,
}

impl UpgradeHeaders {
    pub(crate) fn of(request: &HeaderMap) -> UpgradeHeaders {
        let headers = RequestHeaders::pick(request);
        UpgradeHeaders {
            authorization: headers.authorization.cloned(),
            user: Mutex::default(),
            forwarded_for: headers.forwarded_for.into_iter().cloned().collect(),
        }
    }
}

impl Credentials {
    /// The cached user for this `Authorization` value, if any. The caller must still check
    /// everything that depends on the request or on the current time.
    pub(crate) fn cached(&self, authorization: &HeaderValue) -> Option<Principal> {
        if let Some(upgrade) = self.inherited_from(authorization) {
            return locked(&upgrade.user).clone();
        }
        let cache = locked(&self.cache);
        let (value, user) = cache.as_ref()?;
        // The cached token may belong to another client, so timing must not reveal how much of it
        // matches.
        constant_time_eq(value, authorization.as_bytes()).then(|| user.clone())
    }

    /// Caches the result of a lookup.
    pub(crate) fn cache(&self, authorization: &HeaderValue, user: &Principal) {
        match self.inherited_from(authorization) {
            Some(upgrade) => *locked(&upgrade.user) = Some(user.clone()),
            None => *locked(&self.cache) = Some((authorization.as_bytes().into(), user.clone())),
        }
    }

    /// Returns the upgrade headers if `authorization` was inherited from them, in which case no
    /// byte comparison is needed.
    fn inherited_from(&self, authorization: &HeaderValue) -> Option<&UpgradeHeaders> {
        let upgrade = self.upgrade.get()?;
        std::ptr::eq(upgrade.authorization.as_ref()?, authorization).then_some(upgrade)
    }

    /// Records that the connection has been upgraded to a shared connection.
    pub(crate) fn upgraded(&self, headers: UpgradeHeaders) {
        // A connection is upgraded at most once.
        let _ = self.upgrade.set(headers);
    }

    /// Whether the connection is shared.
    pub(crate) fn is_upgraded(&self) -> bool {
        self.upgrade.get().is_some()
    }

    /// Adds the upgrade request's headers to a frame's headers. A frame may supply its own token,
    /// but cannot hide that it came through a proxy.
    pub(crate) fn inherit<'a>(&'a self, headers: &mut RequestHeaders<'a>) {
        if let Some(upgrade) = self.upgrade.get() {
            headers.authorization = headers.authorization.or(upgrade.authorization.as_ref());
            headers.forwarded_for.extend(&upgrade.forwarded_for);
        }
    }

    /// Records the certificate that the client presented.
    pub(crate) fn certified(&self, certificate: ClientCertificate) {
        // A connection performs only one handshake.
        let _ = self.certificate.set(certificate);
    }

    /// The client's certificate.
    pub(crate) fn certificate(&self) -> Option<&ClientCertificate> {
        self.certificate.get()
    }

    /// Records an invalid token, and returns the total count for this connection.
    pub(crate) fn refuse(&self) -> u32 {
        self.refused.fetch_add(1, Ordering::Relaxed) + 1
    }
}

/// Compares two byte strings in constant time. Processes eight bytes per step, because this
/// function runs for every authenticated request.
fn constant_time_eq(a: &[u8], b: &[u8]) -> bool {
    let ((a_words, a_rest), (b_words, b_rest)) = (a.as_chunks::<8>(), b.as_chunks::<8>());
    let words = a_words.iter().zip(b_words).map(|(a, b)| u64::from_ne_bytes(*a) ^ u64::from_ne_bytes(*b));
    let rest = a_rest.iter().zip(b_rest).map(|(a, b)| u64::from(a ^ b));
    a.len() == b.len() && words.chain(rest).fold(0, |all, bits| all | bits).ct_eq(&0).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_that_differ_in_any_byte_or_in_length_are_not_equal() {
        let token = b"Bearer 0123456789abcdef";
        assert!(constant_time_eq(token, token));
        for at in 0..token.len() {
            let mut other = *token;
            other[at] ^= 1;
            assert!(!constant_time_eq(token, &other) && !constant_time_eq(token, &token[..at]), "{at}");
        }
    }
}
