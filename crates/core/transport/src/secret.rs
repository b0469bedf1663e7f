//! HMAC-SHA256 authentication with an optional pre-shared key (the secret) that is common to all
//! peers in a cell.

use aws_lc_rs::hmac;
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use std::{fmt, io};

/// A random number that is used once.
pub type Nonce = [u8; 16];
/// An HMAC-SHA256 tag computed with the secret.
pub type Proof = [u8; 32];

/// The minimum secret length, in bytes. A connecting peer sends its HMAC tag to any listener, which
/// could brute-force a short secret.
const BYTES_MIN: usize = 16;

/// A secret that all peers of a cell share. It never leaves the process.
#[derive(Clone)]
pub struct Secret(hmac::Key);

/// Provides domain separation: a proof created for one purpose is invalid for any other.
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
                Err(format!("the secret is {} bytes long, but must be at least {BYTES_MIN}", short.len()))
            }
            secret => Ok(Secret(hmac::Key::new(hmac::HMAC_SHA256, secret))),
        }
    }

    /// Computes the proof for a message. The message parts must have fixed lengths.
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
    SystemRandom::new()
        .fill(&mut nonce)
        .map_err(|_| io::Error::other("the system's random number generator failed"))?;
    Ok(nonce)
}
