//! Checksummed and optionally encrypted frames: pieces of a file that are verified and decrypted
//! independently.
//!
//! ```text
//! | length u32 le | xxh3-64 of the payload, seeded by the file's name and the offset | payload |
//! ```
//!
//! If a key is configured, the payload is encrypted with AES-256-GCM. Each file has its own key,
//! derived from the file name with HKDF, and the frame offset is the nonce. File names must
//! therefore never be reused.

use crate::BackupError;
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::{Buf, BufMut, Bytes};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

const HEADER_BYTES: usize = 12;
const KEY_PREFIX: &str = "skein-backup-key ";

/// The backup encryption key: 32 random bytes.
#[derive(Clone)]
pub struct Key(pub [u8; 32]);

impl Key {
    /// Parses the text of a key file.
    pub fn parse(text: &str) -> Option<Key> {
        Some(Key(BASE64_STANDARD.decode(text.trim().strip_prefix(KEY_PREFIX)?).ok()?.try_into().ok()?))
    }

    /// Formats the key as the contents of a key file.
    pub fn text(&self) -> String {
        format!("{KEY_PREFIX}{}\n", BASE64_STANDARD.encode(self.0))
    }

    /// Identifies the key without revealing it.
    pub fn fingerprint(&self) -> String {
        format!("{:016x}", aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &self.0).as_ref().get_u64())
    }
}

/// Writes and reads the frames of one file.
pub(crate) struct Framing {
    pub(crate) file: String,
    cipher: Option<LessSafeKey>,
}

impl Framing {
    pub(crate) fn new(file: String, key: Option<&Key>) -> Framing {
        let cipher = key.map(|key| {
            let secret = Salt::new(HKDF_SHA256, file.as_bytes()).extract(&key.0);
            let derived = secret.expand(&[b"skein-backup"], &AES_256_GCM).expect("HKDF can give 32 bytes");
            LessSafeKey::new(UnboundKey::from(derived))
        });
        Framing { file, cipher }
    }

    /// Appends a frame to `out`, which holds the file contents so far.
    pub(crate) fn put(&self, out: &mut Vec<u8>, payload: &[u8]) {
        let start = out.len();
        out.reserve(HEADER_BYTES + payload.len() + AES_256_GCM.tag_len());
        out.put_bytes(0, HEADER_BYTES);
        out.put_slice(payload);
        if let Some(cipher) = &self.cipher {
            let tag = cipher
                .seal_in_place_separate_tag(
                    nonce(start as u64),
                    Aad::empty(),
                    &mut out[start + HEADER_BYTES..],
                )
                .expect("a frame is far below 64 GiB");
            out.put_slice(tag.as_ref());
        }
        let (mut header, payload) = out[start..].split_at_mut(HEADER_BYTES);
        header.put_u32_le(payload.len() as u32);
        header.put_u64_le(self.checksum(start as u64, payload));
    }

    /// The number of bytes needed to proceed: the length of the whole frame at the start of
    /// `bytes`, or of its header.
    pub(crate) fn length(mut bytes: &[u8]) -> usize {
        HEADER_BYTES + bytes.try_get_u32_le().unwrap_or(0) as usize
    }

    /// Verifies the frame at `offset` and returns its payload.
    pub(crate) fn open(&self, offset: u64, mut frame: Bytes) -> Result<Bytes, BackupError> {
        let damaged = |why| BackupError::damaged(&self.file, format!("the frame at byte {offset} {why}"));
        if frame.len() != Framing::length(&frame) {
            return Err(damaged("has the wrong length"));
        }
        frame.advance(4);
        if frame.get_u64_le() != self.checksum(offset, &frame) {
            return Err(damaged("has the wrong checksum"));
        }
        let Some(cipher) = &self.cipher else { return Ok(frame) };
        let mut payload = frame.to_vec();
        let plain = cipher.open_in_place(nonce(offset), Aad::empty(), &mut payload);
        let length = plain.map_err(|_| damaged("was not written with this key"))?.len();
        payload.truncate(length);
        Ok(payload.into())
    }

    fn checksum(&self, offset: u64, payload: &[u8]) -> u64 {
        xxh3_64_with_seed(payload, xxh3_64(self.file.as_bytes()) ^ offset)
    }
}

fn nonce(offset: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&offset.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected value comes from the HKDF and AES-GCM of Node.js.
    #[test]
    fn the_ciphertext_matches_an_independent_implementation() {
        let mut file = Vec::new();
        Framing::new("a".into(), Some(&Key([7; 32]))).put(&mut file, b"secret");
        assert_eq!(BASE64_STANDARD.encode(&file[HEADER_BYTES..]), "ZWP7+KoDLFviUiZOOnc8BECAY63OLQ==");
    }

    #[test]
    fn a_frame_opens_only_unchanged_and_in_its_place() {
        for key in [None, Key::parse(&Key([7; 32]).text())] {
            let (framing, mut file) = (Framing::new("a".into(), key.as_ref()), Vec::new());
            framing.put(&mut file, b"secret");
            assert_eq!(file.ends_with(b"secret"), key.is_none());
            assert_eq!(framing.open(0, file.clone().into()).unwrap(), "secret");
            assert!(framing.open(1, file.clone().into()).is_err());
            assert!(Framing::new("b".into(), key.as_ref()).open(0, file.clone().into()).is_err());
            assert!(Framing::new("a".into(), Some(&Key([8; 32]))).open(0, file.clone().into()).is_err());
            for bit in 0..8 * file.len() {
                let mut flipped = file.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                assert!(framing.open(0, flipped.into()).is_err());
            }
        }
    }
}
