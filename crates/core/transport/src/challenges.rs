//! Challenge-response authentication with the shared secret, and the switch to TLS.
//!
//! A peer offers TLS by ending its nonce with [`OFFERS_TLS`]. If both nonces do, the ends start
//! [anonymous TLS](crate::anonymous_tls) before they send anything else. Only release 0.9 makes no
//! offer. The proofs cover the nonces, so removing an offer in transit fails the handshake, as with
//! the downgrade protection of TLS 1.3 (RFC 8446, section 4.1.3).

use crate::anonymous_tls::{AnonymousTls, ChannelBinding};
use crate::api::Identity;
use crate::hello::Hello;
use crate::network::Io;
use crate::secret::{Nonce, Proof, Purpose, Secret, nonce};
use std::io;

/// The last bytes of the nonce of a peer that offers TLS.
const OFFERS_TLS: [u8; 4] = *b"TLS1";

/// Draws this end's nonce. `tls` is `None` if this end does not offer TLS.
pub(crate) fn draw_challenge(tls: Option<&AnonymousTls>) -> io::Result<Nonce> {
    let mut challenge = nonce()?;
    if tls.is_some() {
        challenge[size_of::<Nonce>() - OFFERS_TLS.len()..].copy_from_slice(&OFFERS_TLS);
    }
    Ok(challenge)
}

/// The values that tie a proof to one connection.
pub(crate) struct Challenges<'a> {
    secret: &'a Secret,
    /// The connector's nonce, and the listener's.
    nonces: [Nonce; 2],
    /// `None` if the connection is not encrypted.
    binding: Option<ChannelBinding>,
}

impl<'a> Challenges<'a> {
    /// Starts TLS if both ends have offered it. `nonces` begins with the connector's.
    pub(crate) async fn secure(
        io: Box<dyn Io>,
        us: Purpose,
        nonces: [Nonce; 2],
        secret: &'a Secret,
        tls: Option<&AnonymousTls>,
    ) -> io::Result<(Box<dyn Io>, Challenges<'a>)> {
        let Some(tls) = tls.filter(|_| nonces.iter().all(|nonce| nonce.ends_with(&OFFERS_TLS))) else {
            return Ok((io, Challenges { secret, nonces, binding: None }));
        };
        let (io, binding) = match us {
            Purpose::Connector => tls.connect(io).await?,
            _ => tls.accept(io).await?,
        };
        Ok((io, Challenges { secret, nonces, binding: Some(binding) }))
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.binding.is_some()
    }

    /// The proof that precedes this end's hello.
    pub(crate) fn prove(&self, us: Purpose, hello: &Hello) -> Proof {
        self.secret.prove(us, &[&self.covered(hello)])
    }

    /// Checks the proof of the other end's hello.
    pub(crate) fn confirms(&self, them: Purpose, hello: &Hello, proof: &Proof) -> bool {
        self.secret.confirms(them, &[&self.covered(hello)], proof)
    }

    /// The bytes that a hello's proof authenticates.
    fn covered(&self, hello: &Hello) -> Vec<u8> {
        let Identity { cell, host, store } = hello.identity;
        let numbers = [cell.0, host.0, store.0, hello.incarnation, hello.expected.map_or(0, |host| host.0)];
        let numbers = numbers.map(u64::to_le_bytes);
        [self.nonces.as_flattened(), numbers.as_flattened(), self.binding.as_slice().as_flattened()].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hello::tests::hello;
    use tokio::io::DuplexStream;

    #[tokio::test]
    async fn a_proof_is_valid_only_on_its_own_tls_connection() {
        let (secret, tls) = (Secret::new(&[1; 16]).unwrap(), AnonymousTls::generate().unwrap());
        let nonces = [(); 2].map(|()| draw_challenge(Some(&tls)).unwrap());
        let connect = async || {
            let (near, far) = tokio::io::duplex(1 << 16);
            let end =
                |io: DuplexStream, us| Challenges::secure(Box::new(io), us, nonces, &secret, Some(&tls));
            let ends = tokio::try_join!(end(near, Purpose::Connector), end(far, Purpose::Listener));
            ends.map(|((_, connector), (_, listener))| (connector, listener)).unwrap()
        };
        // A man in the middle passes the nonces on, and terminates TLS on both sides.
        let ((connector, listener), (_, other_listener)) = (connect().await, connect().await);
        let proof = connector.prove(Purpose::Connector, &hello());
        assert!(listener.confirms(Purpose::Connector, &hello(), &proof));
        assert!(!other_listener.confirms(Purpose::Connector, &hello(), &proof));
    }
}
