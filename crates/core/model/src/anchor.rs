//! Chooses the anchor of a transaction: the cohort that stores its transaction record. A hash of
//! the transaction's ID picks the cohort in the same way as a row's hash does.
//!
//! The hash is MurmurHash3_x86_32 (A. Appleby, public domain). Its input is the ID as big-endian
//! 32-bit words, with leading zero words removed but at least one word kept. Each step of the hash
//! is invertible, so the server can generate an ID that has the same hash as a given row. The
//! transaction and the row then belong to the same cohort, regardless of the number of cohorts.

use crate::{TableId, TxId};
use bytes::Bytes;

const C1: u32 = 0xcc9e_2d51;
const C2: u32 = 0x1b87_3593;
const STEP: u32 = 5;
const ADD: u32 = 0xe654_6b64;
const F1: u32 = 0x85eb_ca6b;
const F2: u32 = 0xc2b2_ae35;

/// The multiplicative inverse of an odd number modulo 2³², by Newton's iteration.
const fn undo(odd: u32) -> u32 {
    let mut inverse = odd;
    let mut round = 0;
    while round < 5 {
        inverse = inverse.wrapping_mul(2u32.wrapping_sub(odd.wrapping_mul(inverse)));
        round += 1;
    }
    inverse
}

fn mix(h: u32, word: u32) -> u32 {
    let word = word.wrapping_mul(C1).rotate_left(15).wrapping_mul(C2);
    (h ^ word).rotate_left(13).wrapping_mul(STEP).wrapping_add(ADD)
}

/// The word that [`mix`] needs to turn the hash `before` into `after`.
fn unmix(before: u32, after: u32) -> u32 {
    let word = before ^ after.wrapping_sub(ADD).wrapping_mul(const { undo(STEP) }).rotate_right(13);
    word.wrapping_mul(const { undo(C2) }).rotate_right(15).wrapping_mul(const { undo(C1) })
}

fn finish(mut h: u32, bytes: u32) -> u32 {
    h ^= bytes;
    h ^= h >> 16;
    h = h.wrapping_mul(F1);
    h ^= h >> 13;
    h = h.wrapping_mul(F2);
    h ^ h >> 16
}

fn unfinish(mut h: u32, bytes: u32) -> u32 {
    h ^= h >> 16;
    h = h.wrapping_mul(const { undo(F2) });
    h ^= h >> 13 ^ h >> 26;
    h = h.wrapping_mul(const { undo(F1) });
    h ^= h >> 16;
    h ^ bytes
}

/// Splits an ID into 32-bit words. Returns the hash of all words except the last, the last word
/// itself, and the total length in bytes.
fn split(id: &TxId) -> (u32, u32, u32) {
    let bytes = id.as_be_bytes();
    let words = bytes.len().div_ceil(4).max(1);
    let word = |at: usize| {
        let mut word = [0; 4];
        // Words are aligned to the end of the ID, so the first word may have fewer than four bytes.
        let end = bytes.len().saturating_sub(4 * (words - 1 - at));
        let start = end.saturating_sub(4);
        word[4 - (end - start)..].copy_from_slice(&bytes[start..end]);
        u32::from_be_bytes(word)
    };
    let before = (0..words - 1).fold(0, |h, at| mix(h, word(at)));
    (before, word(words - 1), 4 * words as u32)
}

/// Pads a key with zeros to a multiple of four bytes, and appends four more bytes that give the row
/// this [`row_hash`](crate::row_hash).
pub fn place(table: TableId, mut key: Vec<u8>, hash: u32) -> Bytes {
    key.resize(key.len().next_multiple_of(4), 0);
    let length = key.len() as u32 + 4;
    let words = key.as_chunks().0.iter().map(|word| u32::from_le_bytes(*word));
    let before = [table.0 as u32, (table.0 >> 32) as u32, length].into_iter().chain(words).fold(0, mix);
    key.extend(unmix(before, unfinish(hash, 12 + length)).to_le_bytes());
    key.into()
}

impl TxId {
    /// The hash that picks the transaction's anchor.
    pub fn anchor(&self) -> u32 {
        let (before, last, bytes) = split(self);
        finish(mix(before, last), bytes)
    }

    /// Like [`TxId::draw`], but overrides the last four random bytes so that [`TxId::anchor`]
    /// returns `anchor`.
    pub fn draw_at(wall: u64, random: [u8; Self::RANDOM_BYTES], anchor: u32) -> TxId {
        TxId::draw(wall, random).with_anchor(anchor)
    }

    /// The same ID with its last four bytes replaced, so that its [`TxId::anchor`] is `anchor`.
    pub fn with_anchor(&self, anchor: u32) -> TxId {
        let (before, _, bytes) = split(self);
        let last = unmix(before, unfinish(anchor, bytes)).to_be_bytes();
        let mut id = self.as_be_bytes().to_vec();
        let keep = id.len().saturating_sub(4);
        id.truncate(keep);
        id.extend_from_slice(&last);
        TxId::from_be_bytes(&id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn an_id_is_drawn_into_any_home(wall: u64, random: [u8; TxId::RANDOM_BYTES], anchor: u32) {
            let id = TxId::draw_at(wall, random, anchor);
            prop_assert_eq!(id.anchor(), anchor);
            prop_assert_eq!(id.to_string().parse::<TxId>().map(|id| id.anchor()), Ok(anchor));
        }

        #[test]
        fn drawn_ids_keep_the_random_bytes_that_are_not_used_up(random: [u8; TxId::RANDOM_BYTES], anchor: u32) {
            let wall = 1_764_000_000_000_000;
            let (drawn, at) = (TxId::draw(wall, random), TxId::draw_at(wall, random, anchor));
            prop_assert_eq!(&drawn.as_be_bytes()[..16], &at.as_be_bytes()[..16]);
        }

        #[test]
        fn what_is_mixed_in_is_found_again(before: u32, word: u32, bytes: u32) {
            prop_assert_eq!(unmix(before, mix(before, word)), word);
            prop_assert_eq!(unfinish(finish(before, bytes), bytes), before);
        }
    }

    #[test]
    fn ids_that_count_up_are_spread_over_all_cohorts() {
        let mut counts = [0u32; 16];
        for n in 0..1600u32 {
            counts[TxId::from_be_bytes(&n.to_be_bytes()).anchor() as usize & 15] += 1;
        }
        assert!(counts.iter().all(|count| (50..200).contains(count)), "{counts:?}");
    }

    /// The hash is stored with each undecided transaction and exchanged with other releases, so it
    /// must never change.
    #[test]
    fn the_home_of_an_id_is_the_same_in_every_release() {
        let anchor = |text: &str| text.parse::<TxId>().unwrap().anchor();
        let known =
            ["0", "1", "ffffffff", "100000000", "0123456789abcdef0123456789abcdef01234567"].map(anchor);
        assert_eq!(known, KNOWN);
    }

    const KNOWN: [u32; 5] = [593_689_054, 4_226_891_818, 1_982_413_648, 1_392_991_556, 1_642_973_203];
}
