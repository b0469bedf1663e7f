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
use std::borrow::Borrow;
use std::io;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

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
        let (mut digest, mut head) = (Digest::default(), BytesMut::new());
        rows.iter().for_each(|row| digest += digest_of(row, &mut head));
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

fn value_of(row: &ScanRow) -> &[u8] {
    row.value.as_ref().map_or(&[], |value| &value.bytes)
}

/// The size of a version before compression, in bytes, without its header.
pub(crate) fn size_of_row(row: &ScanRow) -> usize {
    size_of::<u16>() + size_of::<u32>() + size_of::<u64>() + row.key.len() + value_of(row).len()
}

/// Encodes everything that precedes the value.
fn put_head(out: &mut BytesMut, row: &ScanRow, info: &VersionInfo) {
    out.put_u16_le(row.key.len() as u16);
    out.put_u32_le(value_of(row).len() as u32);
    out.put_u64_le(row.time.0);
    put_header(out, row.value.as_ref(), info);
    out.put_slice(&row.key);
}

fn digest_of(row: &ScanRow, scratch: &mut BytesMut) -> Digest {
    // Exclude the deadline of a sliding TTL. Reads advance it, so it may differ between two backups
    // of the same version.
    let ttl = row.info.ttl.map(|ttl| if ttl.sliding { ttl.restarted() } else { ttl });
    scratch.clear();
    put_head(scratch, row, &VersionInfo { ttl, ..row.info });
    let value = value_of(row);
    let bytes = (scratch.len() + value.len()) as u64;
    let hash = if value.len() < BLOCK_BYTES {
        scratch.put_slice(value);
        xxh3_64(scratch)
    } else {
        let mut hasher = Xxh3Default::new();
        hasher.update(scratch);
        hasher.update(value);
        hasher.digest()
    };
    Digest { versions: 1, bytes, hash }
}

/// Encodes versions as blocks. Fails only if memory allocation fails. Owned versions are freed
/// before their block is compressed.
pub fn encode(rows: impl IntoIterator<Item: Borrow<ScanRow>>) -> io::Result<(Vec<Bytes>, Digest)> {
    let (mut blocks, mut digest, mut rows) = (Vec::new(), Digest::default(), rows.into_iter().peekable());
    let (mut out, mut scratch) = (BytesMut::new(), BytesMut::new());
    let mut compressor = zstd::bulk::Compressor::new(1)?;
    while let Some(version) = rows.next() {
        let row = version.borrow();
        digest += digest_of(row, &mut scratch);
        put_head(&mut out, row, &row.info);
        out.put_slice(value_of(row));
        drop(version);
        if BLOCK_BYTES <= out.len() || rows.peek().is_none() {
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
