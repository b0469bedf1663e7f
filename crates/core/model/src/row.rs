//! Hash partitioning: maps a row to its slice and its cohort by MurmurHash3.

use crate::TableId;
use crate::partition::partition_key;
use serde::{Deserialize, Serialize};

/// Hashes a row with MurmurHash3_x86_32 and seed 0. The input is the table ID (8 bytes,
/// little-endian), the key length (4 bytes, little-endian) and the key. For a row of a
/// [partitioned](crate::partition) table, the ID counts as zero, and the key is the partition key.
///
/// The low bits of the hash select the row's cohort and slice. The algorithm is A. Appleby's
/// public-domain MurmurHash3, and the tests contain reference vectors. This implementation hashes
/// the three parts without first copying them into one buffer.
pub fn row_hash(table: TableId, key: &[u8]) -> u32 {
    match table.separator() {
        None => key_hash(table.0, key),
        Some(separator) => key_hash(0, partition_key(separator, key)),
    }
}

/// Like [`row_hash`], but depends on the table and the whole key even if the table is partitioned.
pub(crate) fn key_hash(table: u64, key: &[u8]) -> u32 {
    let mut h = 0u32;
    h = mix(h, table as u32);
    h = mix(h, (table >> 32) as u32);
    h = mix(h, key.len() as u32);
    let (words, rest) = key.as_chunks();
    for word in words {
        h = mix(h, u32::from_le_bytes(*word));
    }
    let mut tail = 0u32;
    for (i, byte) in rest.iter().enumerate() {
        tail |= u32::from(*byte) << (8 * i);
    }
    h ^= scramble(tail);
    h ^= 12u32.wrapping_add(key.len() as u32);
    h ^= h >> 16;
    h = h.wrapping_mul(0x85eb_ca6b);
    h ^= h >> 13;
    h = h.wrapping_mul(0xc2b2_ae35);
    h ^ (h >> 16)
}

fn scramble(word: u32) -> u32 {
    word.wrapping_mul(0xcc9e_2d51).rotate_left(15).wrapping_mul(0x1b87_3593)
}

fn mix(h: u32, word: u32) -> u32 {
    (h ^ scramble(word)).rotate_left(13).wrapping_mul(5).wrapping_add(0xe654_6b64)
}

/// An error from constructing a [`Slice`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SliceError {
    /// The number of slices is zero, negative or not a power of two.
    #[error("Number of slices must be a power of two and at least one.")]
    Count,
    /// The slice number is not below the number of slices.
    #[error("The slice must be between 0 (inclusive) and the number of slices (exclusive).")]
    Range,
}

/// A hash partition of a table: the rows with `hash & (nslices - 1) == slice`, where `nslices` is a
/// power of two.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "(u32, u32)", into = "(u32, u32)")]
pub struct Slice {
    slice: u32,
    nslices: u32,
}

impl Slice {
    /// The whole table.
    pub const ALL: Slice = Slice { slice: 0, nslices: 1 };

    /// Slice number `slice` of `nslices`.
    pub fn new(slice: i64, nslices: i64) -> Result<Slice, SliceError> {
        let count = u32::try_from(nslices).ok().filter(|n| n.is_power_of_two()).ok_or(SliceError::Count)?;
        let number = u32::try_from(slice).ok().filter(|s| *s < count).ok_or(SliceError::Range)?;
        Ok(Slice { slice: number, nslices: count })
    }

    /// The smallest slice that contains the rows with this [`row_hash`].
    pub fn around(hash: u32) -> Slice {
        const SLICES: u32 = 1 << 31;
        Slice { slice: hash % SLICES, nslices: SLICES }
    }

    /// The slice's number, below [`Slice::nslices`].
    pub fn slice(self) -> u32 {
        self.slice
    }

    /// The total number of slices, which is a power of two.
    pub fn nslices(self) -> u32 {
        self.nslices
    }

    /// Whether a row belongs to this slice.
    pub fn contains(self, table: TableId, key: &[u8]) -> bool {
        self.nslices == 1 || self.has(row_hash(table, key))
    }

    /// Whether rows with this [`row_hash`] belong to this slice.
    pub fn has(self, hash: u32) -> bool {
        hash & (self.nslices - 1) == self.slice
    }

    /// Whether every row of `other` also belongs to this slice.
    pub fn covers(self, other: Slice) -> bool {
        self.nslices <= other.nslices && self.has(other.slice)
    }

    /// The rows that belong to both slices; `None` if there are none. If two slices share rows, one
    /// covers the other.
    pub fn both(self, other: Slice) -> Option<Slice> {
        if self.covers(other) {
            Some(other)
        } else if other.covers(self) {
            Some(self)
        } else {
            None
        }
    }
}

impl TryFrom<(u32, u32)> for Slice {
    type Error = SliceError;
    /// Creates a slice from its number and the total number of slices.
    fn try_from((slice, nslices): (u32, u32)) -> Result<Slice, SliceError> {
        Slice::new(slice.into(), nslices.into())
    }
}

impl From<Slice> for (u32, u32) {
    fn from(slice: Slice) -> (u32, u32) {
        (slice.slice, slice.nslices)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_hash_agrees_with_the_published_vectors() {
        let vectors: [(u64, &str, u32); 9] = [
            (1, "apple", 0x8c08_3d39),
            (1, "banana", 0xc061_a04c),
            (1, "grape", 0x7aa7_479a),
            (1, "kiwi", 0x3b6c_b210),
            (1, "orange", 0x1921_67ad),
            (1, "a", 0x909e_13c8),
            (1, "c", 0xc627_589b),
            (0xBE, "apple", 0xa13d_d4e7),
            (0xBE, "grape", 0x098f_928d),
        ];
        for (table, key, hash) in vectors {
            assert_eq!(row_hash(TableId(table), key.as_bytes()), hash, "table {table} key {key}");
        }
    }

    #[test]
    fn rows_fall_into_the_published_slices() {
        // Each case has a table, a key, and the expected slice number when there are 2, 4, 8 and 16
        // slices.
        let rows: [(u64, &str, [i64; 4]); 9] = [
            (1, "apple", [1, 1, 1, 9]),
            (1, "banana", [0, 0, 4, 12]),
            (1, "grape", [0, 2, 2, 10]),
            (1, "kiwi", [0, 0, 0, 0]),
            (1, "orange", [1, 1, 5, 13]),
            (1, "a", [0, 0, 0, 8]),
            (1, "c", [1, 3, 3, 11]),
            (0xBE, "apple", [1, 3, 7, 7]),
            (0xBE, "grape", [1, 1, 5, 13]),
        ];
        for (table, key, slices) in rows {
            for (slice, nslices) in slices.into_iter().zip([2, 4, 8, 16]) {
                assert_eq!(
                    owners(TableId(table), key.as_bytes(), nslices),
                    [slice],
                    "{table} {key} {nslices}"
                );
            }
        }
    }

    #[test]
    fn a_slice_needs_a_power_of_two_and_a_number_below_it() {
        for nslices in [0, -1, -2, 3, 6, 7, i64::MIN, i64::MAX, 1 << 32, (1 << 32) + 1] {
            assert_eq!(Slice::new(0, nslices), Err(SliceError::Count), "{nslices}");
        }
        for (slice, nslices) in [(-1, 1), (1, 1), (4, 4), (i64::MIN, 8), (i64::MAX, 8), (1 << 32, 8)] {
            assert_eq!(Slice::new(slice, nslices), Err(SliceError::Range), "{slice} {nslices}");
        }
        let last = Slice::new((1 << 31) - 1, 1 << 31).unwrap();
        assert_eq!((last.slice(), last.nslices()), ((1 << 31) - 1, 1 << 31));
        assert_eq!(Slice::new(0, 1), Ok(Slice::ALL));
    }

    #[test]
    fn the_whole_table_holds_every_row() {
        assert!(Slice::ALL.contains(TableId(7), b""));
        assert!(Slice::ALL.contains(TableId(7), b"any"));
    }

    /// The slices, out of `nslices`, that contain the row.
    fn owners(table: TableId, key: &[u8], nslices: i64) -> Vec<i64> {
        (0..nslices).filter(|s| Slice::new(*s, nslices).unwrap().contains(table, key)).collect()
    }

    proptest! {
        #[test]
        fn every_row_is_in_exactly_one_slice(table: u64, key in prop::collection::vec(any::<u8>(), 0..40), log in 0..7u32) {
            prop_assert_eq!(owners(TableId(table), &key, 1 << log).len(), 1);
        }

        #[test]
        fn a_row_is_in_what_two_slices_share_if_it_is_in_both(hash: u32, a in 0..6u32, b in 0..6u32, i: u32, j: u32) {
            let slice = |log: u32, number: u32| Slice::new((number & ((1 << log) - 1)).into(), 1 << log).unwrap();
            let (a, b) = (slice(a, i), slice(b, j));
            prop_assert_eq!(a.both(b).is_some_and(|both| both.has(hash)), a.has(hash) && b.has(hash));
            prop_assert_eq!(a.both(b), b.both(a));
            prop_assert_eq!(a.covers(b), a.both(b) == Some(b));
        }

        #[test]
        fn a_slice_is_two_slices_of_twice_as_many(table: u64, key in prop::collection::vec(any::<u8>(), 0..40), log in 0..6u32) {
            let (table, n) = (TableId(table), 1i64 << log);
            for i in 0..n {
                let coarse = Slice::new(i, n).unwrap().contains(table, &key);
                let low = Slice::new(i, 2 * n).unwrap().contains(table, &key);
                let high = Slice::new(i + n, 2 * n).unwrap().contains(table, &key);
                prop_assert_eq!(coarse, low || high);
            }
        }

        #[test]
        fn the_hash_is_that_of_the_parts_written_one_after_another(table: u64, key in prop::collection::vec(any::<u8>(), 0..40)) {
            let mut bytes = table.to_le_bytes().to_vec();
            bytes.extend((key.len() as u32).to_le_bytes());
            bytes.extend(&key);
            prop_assert_eq!(row_hash(TableId(table), &key), murmur3_32(&bytes));
        }
    }

    /// A simple byte-by-byte reference implementation of MurmurHash3_x86_32 with seed 0.
    fn murmur3_32(bytes: &[u8]) -> u32 {
        let mut h = 0u32;
        for block in bytes.chunks(4) {
            let k = block.iter().rev().fold(0u32, |k, b| k << 8 | u32::from(*b));
            h ^= k.wrapping_mul(0xcc9e_2d51).rotate_left(15).wrapping_mul(0x1b87_3593);
            if block.len() == 4 {
                h = h.rotate_left(13).wrapping_mul(5).wrapping_add(0xe654_6b64);
            }
        }
        h ^= bytes.len() as u32;
        h = (h ^ h >> 16).wrapping_mul(0x85eb_ca6b);
        h = (h ^ h >> 13).wrapping_mul(0xc2b2_ae35);
        h ^ h >> 16
    }
}
