//! The chunk format for transferring entries between stores. Snapshots and resharding use the same
//! format, which is also suitable for files.
//!
//! Entries are sent as they are stored, in ascending key order. A chunk contains entries from a
//! single keyspace. Its layout is as follows, with little-endian integers:
//!
//! ```text
//! at   0 | crc32c of bytes 4..length: u32
//!      4 | length: u32              of the whole chunk
//!      8 | "SkRw": 4 bytes
//!     12 | version: u16 = 1
//!     14 | keyspace: u8             0 head, 1 past, 2 tx, 3 meta
//!     15 | last: u8                 1 in the last chunk of a series, else 0
//!     16 | series: u64              the same in all chunks that belong together
//!     24 | number: u64              counts the chunks of a series, from 0
//!     32 | entries: u32
//!     36 | zero: u32
//!     40 | { key length: u16 | value length: u32 | key | value } ...
//! ```

use super::codec::{self, TxRecord};
use crate::engine::{ENGINE_KEY, Keyspace};
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// The chunk format version that this release writes, and the newest that it can read.
const VERSION: u16 = 1;
const MAGIC: [u8; 4] = *b"SkRw";
pub(super) const HEADER: usize = 40;
/// The per-entry overhead in bytes.
pub(super) const ENTRY_PREFIX: usize = 6;

/// The keyspaces, indexed by their number in the chunk format. They are also sent in this order.
pub(super) const KEYSPACES: [Keyspace; 4] = [Keyspace::Head, Keyspace::Past, Keyspace::Tx, Keyspace::Meta];

/// The bytes are not a valid chunk of rows. None of the entries was used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChunkError {
    /// The chunk is corrupt; fetch it again.
    #[error("it is damaged at byte {at}: {detail}")]
    Damaged {
        /// The byte offset from the start of the chunk. If its checksum is wrong, the corruption is
        /// at or after this offset.
        at: usize,
        /// What was expected and found.
        detail: String,
    },
    /// The chunk was created by a newer release; upgrade this peer first.
    #[error("it has format {found}; this release supports formats up to {supported}")]
    NewerFormat {
        /// The chunk's format version.
        found: u16,
        /// The newest format that this release reads.
        supported: u16,
    },
}

impl ChunkError {
    pub(super) fn damaged(at: usize, detail: impl Into<String>) -> ChunkError {
        ChunkError::Damaged { at, detail: detail.into() }
    }
}

/// The header of a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ChunkHeader {
    pub(super) keyspace: Keyspace,
    pub(super) last: bool,
    /// The ID of the transfer that the chunk belongs to, or 0 if the chunk order is guaranteed by
    /// other means.
    pub(super) series: u64,
    pub(super) number: u64,
}

/// Writes one chunk.
pub(super) struct ChunkWriter {
    out: BytesMut,
    entries: u32,
}

impl ChunkWriter {
    /// An empty chunk with space for this many bytes of entries.
    pub(super) fn new(bytes: usize) -> ChunkWriter {
        let mut out = BytesMut::with_capacity(HEADER + bytes);
        out.put_bytes(0, HEADER);
        ChunkWriter { out, entries: 0 }
    }

    /// The total size of the entries in bytes.
    pub(super) fn len(&self) -> usize {
        self.out.len() - HEADER
    }

    /// Adds an entry. Its key must be greater than the previous key.
    pub(super) fn push(&mut self, key: &[u8], value: &[u8]) {
        // The casts cannot overflow, because engine keys are at most 65,535 bytes and values are
        // limited to far less than 4 GiB.
        self.out.put_u16_le(key.len() as u16);
        self.out.put_u32_le(value.len() as u32);
        self.out.put_slice(key);
        self.out.put_slice(value);
        self.entries += 1;
    }

    pub(super) fn finish(mut self, header: ChunkHeader) -> Bytes {
        let ChunkHeader { keyspace, last, series, number } = header;
        let length = self.out.len() as u32;
        let mut head = &mut self.out[4..HEADER];
        head.put_u32_le(length);
        head.put_slice(&MAGIC);
        head.put_u16_le(VERSION);
        head.put_u8(KEYSPACES.iter().position(|it| *it == keyspace).unwrap_or_default() as u8);
        head.put_u8(u8::from(last));
        head.put_u64_le(series);
        head.put_u64_le(number);
        head.put_u32_le(self.entries);
        let checksum = crc32c::crc32c(&self.out[4..]);
        self.out[..4].copy_from_slice(&checksum.to_le_bytes());
        self.out.freeze()
    }
}

/// Decodes a chunk, and checks that each entry is valid for a store. The entries share the chunk's
/// memory. Extra bytes are an error.
pub(super) fn decode(chunk: &Bytes) -> Result<(ChunkHeader, Vec<(Bytes, Bytes)>), ChunkError> {
    let damaged = |at, detail: String| ChunkError::damaged(at, detail);
    if chunk.len() < HEADER {
        return Err(damaged(chunk.len(), format!("the chunk is shorter than its {HEADER}-byte header")));
    }
    let mut head = &chunk[..HEADER];
    let checksum = head.get_u32_le();
    let length = head.get_u32_le() as usize;
    if length != chunk.len() {
        return Err(damaged(4, format!("expected {length} bytes, but found {}", chunk.len())));
    }
    let found = crc32c::crc32c(&chunk[4..]);
    if checksum != found {
        return Err(damaged(0, format!("its checksum is {found:08x}, expected {checksum:08x}")));
    }
    if head[..4] != MAGIC {
        return Err(damaged(8, "the data does not begin with a chunk header".to_owned()));
    }
    head.advance(4);
    let version = head.get_u16_le();
    if VERSION < version {
        return Err(ChunkError::NewerFormat { found: version, supported: VERSION });
    }
    let (keyspace, last) = (head.get_u8(), head.get_u8());
    let Some(keyspace) = KEYSPACES.get(usize::from(keyspace)).copied().filter(|_| last <= 1) else {
        return Err(damaged(14, format!("invalid keyspace {keyspace} or flag {last}")));
    };
    let (series, number, count) = (head.get_u64_le(), head.get_u64_le(), head.get_u32_le());
    let mut rest = chunk.slice(HEADER..);
    // The count is not yet verified, so limit the allocation to what the input could contain.
    let mut entries: Vec<(Bytes, Bytes)> =
        Vec::with_capacity((count as usize).min(rest.len() / ENTRY_PREFIX));
    while !rest.is_empty() {
        let at = chunk.len() - rest.len();
        let short = || damaged(at, format!("entry {} is truncated", entries.len()));
        let key_bytes = usize::from(rest.try_get_u16_le().map_err(|_| short())?);
        let value_bytes = rest.try_get_u32_le().map_err(|_| short())? as usize;
        if rest.len() < key_bytes.saturating_add(value_bytes) {
            return Err(short());
        }
        let (key, value) = (rest.split_to(key_bytes), rest.split_to(value_bytes));
        let is_above = entries.last().is_none_or(|(last, _)| *last < key);
        if !is_above || !is_entry(keyspace, &key, &value) {
            let key = key.escape_ascii();
            return Err(damaged(at, format!("the entry {key} of {keyspace} is invalid or out of order")));
        }
        entries.push((key, value));
    }
    if entries.len() != count as usize {
        return Err(damaged(32, format!("expected {count} entries, but found {}", entries.len())));
    }
    Ok((ChunkHeader { keyspace, last: last == 1, series, number }, entries))
}

/// Whether the entry is valid in this keyspace.
fn is_entry(keyspace: Keyspace, key: &[u8], value: &[u8]) -> bool {
    match keyspace {
        Keyspace::Head => codec::split_head_key(key).is_some() && codec::decode_head(value).is_ok(),
        Keyspace::Past => {
            codec::split_past_key(key).is_some_and(|(prefix, _)| codec::is_past_prefix(prefix))
                && codec::decode_past(value).is_ok()
        }
        Keyspace::Tx if key.first() == Some(&codec::ENDS) => {
            codec::split_end_key(key).is_some() && matches!(value.len(), 0 | 8)
        }
        Keyspace::Tx if super::IndexEntry::of_stored(key).is_some() => match key[0] {
            super::origins::LOSER => codec::decode_head(value).is_ok(),
            _ => value.len() == 1,
        },
        Keyspace::Tx => key.first() == Some(&1) && TxRecord::decode(value).is_ok(),
        Keyspace::Meta => key.first().is_some_and(|first| *first != ENGINE_KEY),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use skein_model::TableId;

    const HEADER_OF_HEADS: ChunkHeader =
        ChunkHeader { keyspace: Keyspace::Head, last: true, series: 7, number: 3 };

    /// A chunk with a tombstone at each of these keys.
    fn chunk(keys: &[&[u8]]) -> Bytes {
        let mut chunk = ChunkWriter::new(0);
        let tombstone =
            codec::encode_version(skein_model::TxClock(5), None, &Default::default(), &mut BytesMut::new());
        keys.iter().for_each(|key| chunk.push(&codec::head_key(TableId(1), key), &tombstone));
        chunk.finish(HEADER_OF_HEADS)
    }

    #[test]
    fn a_chunk_reads_back_and_an_entry_out_of_order_is_named_with_its_place() {
        let (header, entries) = decode(&chunk(&[b"a", b"b"])).unwrap();
        assert_eq!((header, entries.len()), (HEADER_OF_HEADS, 2));
        assert_eq!(decode(&chunk(&[])).unwrap().1, []);
        // Each entry has a 6-byte prefix, a 9-byte key and a 9-byte value.
        let refused = decode(&chunk(&[b"a", b"c", b"b"])).unwrap_err().to_string();
        assert!(refused.contains("at byte 88") && refused.contains("of head"), "{refused}");
    }

    proptest! {
        #[test]
        fn any_bytes_behind_a_right_checksum_are_refused_or_read(
            keyspace in 0u8..5, count in 0u8..4, rest in prop::collection::vec(any::<u8>(), 0..80),
        ) {
            let mut bytes = chunk(&[]).to_vec();
            bytes.extend(rest);
            (bytes[14], bytes[32]) = (keyspace, count);
            let length = bytes.len() as u32;
            bytes[4..8].copy_from_slice(&length.to_le_bytes());
            let checksum = crc32c::crc32c(&bytes[4..]);
            bytes[..4].copy_from_slice(&checksum.to_le_bytes());
            if let Ok((_, entries)) = decode(&bytes.into()) {
                prop_assert_eq!(entries.len(), usize::from(count));
            }
        }
    }
}
