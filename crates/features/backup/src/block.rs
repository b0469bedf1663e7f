//! Blocks: zstd-compressed row versions from one table, sorted by key and then newest first.
//!
//! ```text
//! | { key length u16 | value length u32 | time u64 | header | key | value } … |
//! ```
//!
//! Integers are little-endian. The header uses the same format as a stored row version.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use skein_model::limits::VALUE_BYTES_MAX;
use skein_model::{TxClock, Value, VersionInfo};
use skein_storage::rows::{ScanRow, VersionHeader, put_header};
use std::io;
use xxhash_rust::xxh3::xxh3_64;

/// The target block size in bytes, before compression.
const BLOCK_BYTES: usize = 128 << 10;
/// The maximum block size in bytes: a full block that ends with a maximum-size value.
pub const BLOCK_BYTES_MAX: usize = VALUE_BYTES_MAX + 4 * BLOCK_BYTES;

/// An order-independent fingerprint of a set of versions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digest {
    /// The number of versions.
    pub versions: u64,
    /// The total uncompressed size in bytes.
    pub bytes: u64,
    /// The sum of the version hashes.
    pub hash: u64,
}

impl Digest {
    /// The digest of these versions.
    pub fn of(rows: &[ScanRow]) -> Digest {
        let (mut digest, mut out) = (Digest::default(), BytesMut::new());
        for row in rows {
            out.clear();
            digest += put(&mut out, row);
        }
        digest
    }
}

impl std::ops::AddAssign for Digest {
    fn add_assign(&mut self, other: Digest) {
        self.versions += other.versions;
        self.bytes += other.bytes;
        self.hash = self.hash.wrapping_add(other.hash);
    }
}

fn put(out: &mut BytesMut, row: &ScanRow) -> Digest {
    let (start, value) = (out.len(), row.value.as_ref().map_or(&[][..], |value| &value.bytes));
    out.put_u16_le(row.key.len() as u16);
    out.put_u32_le(value.len() as u32);
    out.put_u64_le(row.time.0);
    put_header(out, row.value.as_ref(), &row.info);
    out.put_slice(&row.key);
    out.put_slice(value);
    if let Some(ttl) = row.info.ttl.filter(|ttl| ttl.sliding && *ttl != ttl.restarted()) {
        // Exclude the deadline of a sliding TTL. Reads advance it, so it may differ between two
        // backups of the same version.
        let info = VersionInfo { ttl: Some(ttl.restarted()), ..row.info };
        return put(&mut BytesMut::new(), &ScanRow { info, ..row.clone() });
    }
    Digest { versions: 1, bytes: (out.len() - start) as u64, hash: xxh3_64(&out[start..]) }
}

/// Encodes versions as blocks. Fails only if memory allocation fails.
pub fn encode(rows: &[ScanRow]) -> io::Result<(Vec<Bytes>, Digest)> {
    let (mut blocks, mut digest, mut out) = (Vec::new(), Digest::default(), BytesMut::new());
    let mut compressor = zstd::bulk::Compressor::new(1)?;
    for (position, row) in rows.iter().enumerate() {
        digest += put(&mut out, row);
        if BLOCK_BYTES <= out.len() || position + 1 == rows.len() {
            blocks.push(compressor.compress(&out)?.into());
            out.clear();
        }
    }
    Ok((blocks, digest))
}

/// Decodes a block; `None` if it is malformed. The versions share one allocation.
pub fn decode(block: &[u8]) -> Option<Vec<ScanRow>> {
    let mut rest = decompress(block, BLOCK_BYTES_MAX)?;
    let mut rows = Vec::new();
    while !rest.is_empty() {
        let (key, value) = (usize::from(rest.try_get_u16_le().ok()?), rest.try_get_u32_le().ok()? as usize);
        let time = TxClock(rest.try_get_u64_le().ok()?);
        let (VersionHeader { content_type, info }, header) = VersionHeader::decode(&rest).ok()?;
        rest.advance(header);
        if rest.len().checked_sub(key)? < value {
            return None;
        }
        let (key, bytes) = (rest.split_to(key), rest.split_to(value));
        rows.push(ScanRow {
            key,
            time,
            value: content_type.map(|content_type| Value { content_type, bytes }),
            info,
        });
    }
    Some(rows)
}

pub(crate) fn decompress(compressed: &[u8], bytes_max: usize) -> Option<Bytes> {
    let bytes = usize::try_from(zstd::zstd_safe::get_frame_content_size(compressed).ok()??).ok()?;
    (bytes <= bytes_max).then(|| zstd::bulk::decompress(compressed, bytes).ok())?.map(Bytes::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use skein_model::ContentType;

    proptest! {
        #[test]
        fn versions_come_back_and_no_bytes_cause_a_panic(versions: Vec<(Vec<u8>, u64, Option<Vec<u8>>)>, noise: Vec<u8>) {
            let value = |bytes: Vec<u8>| Value { content_type: ContentType::Other("a/b".into()), bytes: bytes.into() };
            let row = |(key, time, bytes): (Vec<u8>, u64, Option<Vec<u8>>)| {
                ScanRow { key: key.into(), time: TxClock(time), value: bytes.map(value), info: Default::default() }
            };
            let rows: Vec<ScanRow> = versions.into_iter().map(row).collect();
            let (blocks, digest) = encode(&rows).unwrap();
            prop_assert_eq!(digest, Digest::of(&rows));
            prop_assert_eq!(blocks.iter().flat_map(|block| decode(block).unwrap()).collect::<Vec<_>>(), rows);
            decode(&zstd::bulk::compress(&noise, 1).unwrap());
        }
    }
}
