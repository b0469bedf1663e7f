//! The encoding of values in write buffers, the row cache and table files.
//!
//! ```text
//! plain:      | value |
//! compressed: | zstd frame | SUFFIX |
//! pointer:    | 00 | prefix: 9 bytes | file: u64 | number: u32 | length: u32 | SUFFIX |
//! ```
//!
//! Large values that stay in a table are compressed beforehand. During an `lsm-tree` compaction,
//! each key in the new table's index pins a decompressed block in memory, but the table size limit
//! counts compressed bytes. Highly compressible values could otherwise use hundreds of times that
//! limit in memory.

use crate::engine::{VALUE_PREFIX_BYTES, ValuePrefix};
use bytes::{Buf, BufMut, Bytes};

/// The minimum value size for compression, in bytes. For smaller values, index partitioning already
/// bounds memory usage.
const COMPRESSED_FROM: usize = 16 << 10;
/// The suffix that marks a compressed value or a pointer. A value that happens to end with these
/// bytes is always compressed, so a client cannot forge a pointer.
const SUFFIX: &[u8; 16] = b"\xF5\x9E\xC1\x07skein-zst\xB3\xFA\xC0";
const POINTER_BYTES: usize = 1 + VALUE_PREFIX_BYTES + 16 + SUFFIX.len();

/// The location of a value in a [blob file](super::blobs).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BlobPointer {
    /// The first bytes of the value. They take precedence over the bytes in the file.
    pub(super) prefix: [u8; VALUE_PREFIX_BYTES],
    pub(super) file: u64,
    /// The position in the file's index.
    pub(super) number: u32,
    /// The uncompressed length of the value, in bytes.
    pub(super) len: u32,
}

impl BlobPointer {
    /// Decodes a stored value, if it is a pointer.
    #[inline]
    pub(super) fn decode(stored: &[u8]) -> Option<BlobPointer> {
        let stored: &[u8; POINTER_BYTES] = stored.try_into().ok()?;
        let (prefix, mut rest) = stored.strip_suffix(SUFFIX)?.strip_prefix(&[0])?.split_first_chunk()?;
        let (file, number, len) = (rest.get_u64_le(), rest.get_u32_le(), rest.get_u32_le());
        Some(BlobPointer { prefix: *prefix, file, number, len })
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(POINTER_BYTES);
        out.put_u8(0);
        out.put_slice(&self.prefix);
        out.put_u64_le(self.file);
        out.put_u32_le(self.number);
        out.put_u32_le(self.len);
        out.put_slice(SUFFIX);
        out.into()
    }

    pub(super) fn value_prefix(&self) -> ValuePrefix<'_> {
        ValuePrefix { bytes: &self.prefix, len: self.len as usize }
    }
}

/// Whether a stored value is neither compressed nor a pointer.
#[inline]
fn is_plain(stored: &[u8]) -> bool {
    !stored.ends_with(SUFFIX)
}

/// Encodes a value that enters the engine.
#[inline]
pub(super) fn encode(value: Bytes) -> Bytes {
    if is_plain(&value) { value } else { compressed(&value) }
}

/// Compresses a stored value for a table, if it is large and that halves its size.
pub(super) fn for_table(stored: Bytes) -> Bytes {
    if stored.len() < COMPRESSED_FROM || !is_plain(&stored) {
        return stored;
    }
    Some(compressed(&stored)).filter(|it| it.len() <= stored.len() / 2).unwrap_or(stored)
}

fn compressed(value: &[u8]) -> Bytes {
    // A negative level trades compression ratio for speed.
    let Ok(frame) = zstd::bulk::compress(value, -1) else {
        unreachable!("the level is valid, and the output buffer fits any input")
    };
    [&frame[..], SUFFIX].concat().into()
}

/// Decodes a stored value that is not a pointer.
#[inline]
pub(super) fn decode(stored: Bytes) -> lsm_tree::Result<Bytes> {
    let Some(compressed) = stored.strip_suffix(SUFFIX) else { return Ok(stored) };
    let size = zstd::zstd_safe::get_frame_content_size(compressed).ok().flatten();
    let size = size.ok_or_else(|| std::io::Error::from(std::io::ErrorKind::InvalidData))?;
    Ok(zstd::bulk::decompress(compressed, size as usize)?.into())
}

/// Evaluates a drop filter for a stored entry, without reading a blob file.
pub(super) fn matches(
    filter: &crate::engine::DropFilter,
    key: &[u8],
    stored: Bytes,
) -> lsm_tree::Result<bool> {
    Ok(match BlobPointer::decode(&stored) {
        Some(pointer) => filter(key, pointer.value_prefix()),
        None => filter(key, ValuePrefix::whole(&decode(stored)?)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip_even_if_they_look_compressed_or_like_pointers() {
        let zeros = Bytes::from(vec![0; 1 << 20]);
        let stored = for_table(zeros.clone());
        assert!(stored.len() < zeros.len() / 100);
        let pointer = BlobPointer { prefix: *b"123456789", file: 1, number: 2, len: 3 };
        assert_eq!(BlobPointer::decode(&pointer.encode()), Some(pointer));
        for value in [Bytes::new(), Bytes::from_static(SUFFIX), zeros, stored, pointer.encode()] {
            let stored = for_table(encode(value.clone()));
            assert_eq!(BlobPointer::decode(&stored), None);
            assert_eq!(decode(stored).unwrap(), value);
        }
        assert!(decode(Bytes::from_static(SUFFIX)).is_err());
    }
}
