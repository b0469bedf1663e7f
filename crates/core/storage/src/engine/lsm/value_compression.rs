//! Compresses large values before they are written to table files.
//!
//! During an `lsm-tree` compaction, each key in the new table's index pins a decompressed block in
//! memory, but the table size limit counts compressed bytes. Highly compressible values could
//! therefore use hundreds of times that limit in memory. Compressing the values beforehand prevents
//! this.

use bytes::Bytes;
use lsm_tree::Slice;

/// The minimum value size for compression, in bytes. For smaller values, index partitioning already
/// bounds memory usage.
const COMPRESSED_FROM: usize = 16 << 10;
/// The suffix that marks a compressed value. To avoid ambiguity, a value that happens to end with
/// these bytes is always compressed.
const SUFFIX: &[u8; 16] = b"\xF5\x9E\xC1\x07skein-zst\xB3\xFA\xC0";

/// Encodes a value for storage in a table.
pub(super) fn encode(value: Bytes) -> Slice {
    let is_ambiguous = value.ends_with(SUFFIX);
    if is_ambiguous || COMPRESSED_FROM <= value.len() {
        // A negative level trades compression ratio for speed.
        let Ok(compressed) = zstd::bulk::compress(&value, -1) else {
            unreachable!("the level is valid, and the output buffer fits any input")
        };
        if is_ambiguous || compressed.len() <= value.len() / 2 {
            return [&compressed[..], SUFFIX].concat().into();
        }
    }
    value.into()
}

/// The inverse of [`encode`].
#[inline]
pub(super) fn decode(stored: Slice) -> lsm_tree::Result<Bytes> {
    let Some(compressed) = stored.strip_suffix(SUFFIX) else { return Ok(stored.into()) };
    let size = zstd::zstd_safe::get_frame_content_size(compressed).ok().flatten();
    let size = size.ok_or_else(|| std::io::Error::from(std::io::ErrorKind::InvalidData))?;
    Ok(zstd::bulk::decompress(compressed, size as usize)?.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip_even_if_they_look_compressed() {
        let zeros = Bytes::from(vec![0; 1 << 20]);
        let stored = Bytes::from(encode(zeros.clone()));
        assert!(stored.len() < zeros.len() / 100);
        for value in [Bytes::new(), Bytes::from_static(SUFFIX), zeros, stored] {
            assert_eq!(decode(encode(value.clone())).unwrap(), value);
        }
        assert!(decode(Slice::from(&SUFFIX[..])).is_err());
    }
}
