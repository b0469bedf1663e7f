//! HMAC-SHA256 authentication with a pre-shared key: the secret that the peers of a cell may share,
//! and the proofs that are made with it.

use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use std::{fmt, io};

/// A random number that is used once.
pub type Nonce = [u8; 16];
/// An HMAC-SHA256 with the secret.
pub type Proof = [u8; 32];

/// Proofs travel in clear text, so an eavesdropper can try to guess a short secret.
const BYTES_MIN: usize = 16;

/// A secret that all peers of a cell share. It never leaves the process.
#[derive(Clone)]
pub struct Secret(hmac::Key);

/// What a proof is for. A proof for one purpose is useless for another.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    Request = 1,
    Answer = 2,
    Connector = 3,
    Listener = 4,
}

impl Secret {
    /// Reads a secret from the contents of a file, ignoring surrounding white space. The error
    /// describes why the secret is unsuitable.
    pub fn new(contents: &[u8]) -> Result<Secret, String> {
        match contents.trim_ascii() {
            short if short.len() < BYTES_MIN => {
                Err(format!("the secret has {} bytes, and needs at least {BYTES_MIN}", short.len()))
            }
            secret => Ok(Secret(hmac::Key::new(hmac::HMAC_SHA256, secret))),
        }
    }

    /// The proof for a message. Its parts must have fixed lengths.
    pub(crate) fn prove(&self, purpose: Purpose, parts: &[&[u8]]) -> Proof {
        let mut proof = Proof::default();
        proof.copy_from_slice(hmac::sign(&self.0, &message(purpose, parts)).as_ref());
        proof
    }

    /// Checks a proof in constant time.
    pub(crate) fn confirms(&self, purpose: Purpose, parts: &[&[u8]], proof: &Proof) -> bool {
        hmac::verify(&self.0, &message(purpose, parts), proof).is_ok()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

fn message(purpose: Purpose, parts: &[&[u8]]) -> Vec<u8> {
    [&[purpose as u8][..], &parts.concat()].concat()
}

/// Generates a nonce with the system's random number generator.
pub(crate) fn nonce() -> io::Result<Nonce> {
    let mut nonce = Nonce::default();
    SystemRandom::new().fill(&mut nonce).map_err(|_| io::Error::other("the system has no random numbers"))?;
    Ok(nonce)
}
