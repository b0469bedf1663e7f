//! Encodes rows, versions and outcomes as engine keys and values. The diagrams also appear in
//! `docs/format/index.md`.

use super::header::{self, VersionHeader, header_bytes, put_header};
use super::origins::IndexEntry;
use super::outcomes::Lifetime;
use super::{Version, compression};
use bytes::{Buf as _, BufMut, Bytes, BytesMut, TryGetError};
use skein_model::{Origin, PatchFault, TableId, Ttl, TxClock, TxId, Value, VersionInfo};

/// The format version of the key and value encodings, stored in `Meta`.
pub const ROWS_FORMAT: u32 = 8;

const STAMP_BYTES: usize = 8;
/// The first byte of an [`end_key`].
pub(super) const ENDS: u8 = 2;

/// The data is malformed even though its checksums are valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input is truncated.
    #[error("it is truncated")]
    Short,
    /// The input has trailing bytes.
    #[error("it has trailing bytes")]
    Long,
    /// A flag or kind that this release does not recognise.
    #[error("it has an unknown flag or type")]
    Unknown,
    /// A media type that is not UTF-8.
    #[error("its media type is not UTF-8")]
    MediaType,
    /// The value cannot be decompressed.
    #[error("its value cannot be decompressed")]
    Compressed,
}

impl From<TryGetError> for DecodeError {
    fn from(_: TryGetError) -> DecodeError {
        DecodeError::Short
    }
}

/// A decoded `Head` or `Past` value. Does not retain the encoded bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// In `Head`, the version's own timestamp. In `Past`, the timestamp of the version that
    /// superseded it.
    pub stamp: TxClock,
    header: VersionHeader,
    /// The byte offset of the value.
    value_at: usize,
    /// The decompressed value, if the stored value is compressed.
    decompressed: Option<Bytes>,
}

impl Entry {
    /// Whether the entry holds a value rather than a tombstone.
    pub fn is_live(&self) -> bool {
        self.header.content_type.is_some()
    }

    /// The version that was written at `time`. Its value shares the memory of `encoded`, which must
    /// be the bytes that this entry was decoded from.
    pub fn into_version(self, time: TxClock, encoded: &Bytes) -> Version {
        let VersionHeader { content_type, info } = self.header;
        let bytes = || self.decompressed.unwrap_or_else(|| encoded.slice(self.value_at..));
        let value = content_type.map(|content_type| Value { content_type, bytes: bytes() });
        Version { time, value, info }
    }
}

/// Decodes a `Head` value, which holds the newest version of a row.
pub fn decode_head(encoded: &[u8]) -> Result<Entry, DecodeError> {
    let (stamp, rest) = split_stamp(encoded)?;
    let (header, bytes) = VersionHeader::decode_stored(rest)?;
    let value_at = STAMP_BYTES + bytes;
    if header.content_type.is_none() && value_at != encoded.len() {
        return Err(DecodeError::Long);
    }
    let frame = is_compressed(encoded).then(|| &encoded[value_at..]);
    Ok(Entry { stamp, header, value_at, decompressed: frame.map(compression::decompress).transpose()? })
}

fn is_compressed(encoded: &[u8]) -> bool {
    encoded.get(STAMP_BYTES).is_some_and(|flags| flags & header::COMPRESSED != 0)
}

/// Compresses the value within an encoded version, if doing so saves enough space. `value_bytes` is
/// the size of the uncompressed value.
pub(super) fn compressed(encoded: Bytes, value_bytes: usize) -> Bytes {
    let (head, value) = encoded.split_at(encoded.len() - value_bytes);
    let Some(frame) = compression::compress(value) else { return encoded };
    let mut out = [head, &frame].concat();
    out[STAMP_BYTES] |= header::COMPRESSED;
    out.into()
}

/// The inverse of [`compressed`].
pub(super) fn plain(encoded: Bytes) -> Result<Bytes, DecodeError> {
    if !is_compressed(&encoded) {
        return Ok(encoded);
    }
    let Entry { value_at, decompressed, .. } = decode_head(&encoded)?;
    let mut out = [&encoded[..value_at], &decompressed.unwrap_or_default()].concat();
    out[STAMP_BYTES] &= !header::COMPRESSED;
    Ok(out.into())
}

/// Decodes a `Past` value, which holds a superseded version. The version's own timestamp is in the
/// key.
pub fn decode_past(encoded: &[u8]) -> Result<Entry, DecodeError> {
    decode_head(encoded)
}

/// Decodes only the timestamp and whether there is a value.
pub(super) fn decode_stamp(encoded: &[u8]) -> Result<(TxClock, bool), DecodeError> {
    let (stamp, rest) = split_stamp(encoded)?;
    Ok((stamp, header::is_live(*rest.first().ok_or(DecodeError::Short)?)?))
}

/// Whether the version has a TTL or an origin. If not, its first
/// [`VALUE_PREFIX_BYTES`](crate::engine::VALUE_PREFIX_BYTES) bytes suffice to decode its timestamp,
/// liveness, expiry time and origin.
pub(super) fn has_ttl_or_origin(prefix: &[u8]) -> bool {
    const _: () = assert!(STAMP_BYTES < crate::engine::VALUE_PREFIX_BYTES);
    prefix.get(STAMP_BYTES).is_some_and(|flags| flags & (header::TTL | header::ORIGIN) != 0)
}

/// Whether the version was written to a row in a replication group.
pub(super) fn has_origin(prefix: &[u8]) -> bool {
    prefix.get(STAMP_BYTES).is_some_and(|flags| flags & header::ORIGIN != 0)
}

/// When the value of this head expires, if ever.
pub(super) fn decode_end(head: &[u8]) -> Result<Option<TxClock>, DecodeError> {
    Ok(decode_info_if(header::TTL, head)?.and_then(|(time, info)| info.ends(time)))
}

/// The TTL of this head, with its deadline filled in.
pub(super) fn decode_absolute_ttl(head: &[u8]) -> Result<Option<Ttl>, DecodeError> {
    Ok(decode_info_if(header::TTL, head)?.and_then(|(time, info)| info.absolute_ttl(time)))
}

/// The timestamp at which a read last extended the version's TTL, or zero if the TTL was never
/// extended.
pub(super) fn decode_extended_at(encoded: &[u8]) -> Result<TxClock, DecodeError> {
    let ttl = decode_info_if(header::DEADLINE, encoded)?.and_then(|(_, info)| info.ttl);
    Ok(ttl.map_or(TxClock::ZERO, Ttl::extended_at))
}

/// The same version with its sliding TTL extended at `time`, allocated from `out`. `None` if that
/// changes nothing.
pub(super) fn extended(
    encoded: &[u8],
    time: TxClock,
    out: &mut BytesMut,
) -> Result<Option<Bytes>, DecodeError> {
    if !has_ttl_or_origin(encoded) {
        return Ok(None);
    }
    let (header, bytes) = VersionHeader::decode_stored(split_stamp(encoded)?.1)?;
    let Some(ttl) = header.info.ttl.filter(|ttl| ttl.sliding && ttl.extended_at() < time) else {
        return Ok(None);
    };
    // The deadline is the last field of the header.
    let (head, value) = encoded.split_at(STAMP_BYTES + bytes);
    let old_deadline = if head[STAMP_BYTES] & header::DEADLINE == 0 { 0 } else { 8 };
    out.reserve(encoded.len() + 8);
    out.put_slice(&head[..head.len() - old_deadline]);
    out[STAMP_BYTES] |= header::DEADLINE;
    out.put_u64_le(ttl.extended(time).deadline.0);
    out.put_slice(value);
    Ok(Some(take(out)))
}

/// The stored origin of a version.
pub(super) fn decode_origin(head: &[u8]) -> Result<Option<Origin>, DecodeError> {
    Ok(decode_info_if(header::ORIGIN, head)?.and_then(|(_, info)| info.origin))
}

/// Decodes a header only if the given flag is set. Few tables use these flags, so this usually
/// avoids decoding.
fn decode_info_if(flag: u8, head: &[u8]) -> Result<Option<(TxClock, VersionInfo)>, DecodeError> {
    if head.get(STAMP_BYTES).is_none_or(|flags| flags & flag == 0) {
        return Ok(None);
    }
    let (time, rest) = split_stamp(head)?;
    Ok(Some((time, VersionHeader::decode_stored(rest)?.0.info)))
}

/// The creation timestamp of a `Tx` entry, and how long the entry is retained after that. `None`
/// for entries that are retained indefinitely.
pub(super) fn made_at(key: &[u8], value: &[u8]) -> Option<(TxClock, Lifetime)> {
    match IndexEntry::of_stored(key) {
        Some(entry) => Some((entry.time, Lifetime::Default)),
        None => TxRecord::decode(value).ok().map(|record| (record.decided_at, record.lifetime())),
    }
}

/// The timestamp at the start of a head, or of the value of an [`end_key`].
pub(super) fn decode_time(encoded: &[u8]) -> Option<TxClock> {
    split_stamp(encoded).ok().map(|(time, _)| time)
}

fn split_stamp(encoded: &[u8]) -> Result<(TxClock, &[u8]), DecodeError> {
    let (stamp, rest) = encoded.split_first_chunk::<STAMP_BYTES>().ok_or(DecodeError::Short)?;
    Ok((TxClock(u64::from_le_bytes(*stamp)), rest))
}

/// Splits off what was just written to `out`, so that the keys and values of a batch share a few
/// allocations instead of having one or two each.
pub(super) fn take(out: &mut BytesMut) -> Bytes {
    out.split().freeze()
}

/// Encodes a version with its timestamp, allocating from `out`, which is empty before and after the
/// call.
pub(super) fn encode_version(
    stamp: TxClock,
    value: Option<&Value>,
    info: &VersionInfo,
    out: &mut BytesMut,
) -> Bytes {
    out.reserve(STAMP_BYTES + header_bytes(value, info) + value.map_or(0, |value| value.bytes.len()));
    out.put_u64_le(stamp.0);
    put_header(out, value, info);
    if let Some(value) = value {
        out.put_slice(&value.bytes);
    }
    take(out)
}

/// Copies a version with a different timestamp, allocating from `out`.
pub(super) fn restamp(encoded: &[u8], stamp: TxClock, out: &mut BytesMut) -> Bytes {
    out.reserve(encoded.len());
    out.put_u64_le(stamp.0);
    out.put_slice(encoded.get(STAMP_BYTES..).unwrap_or_default());
    take(out)
}

/// Encodes a `Head` key: `| table: u64 be | key |`.
pub(super) fn head_key(table: TableId, key: &[u8]) -> Bytes {
    put_head_key(table, key, &mut BytesMut::new())
}

/// Like [`head_key`], allocated from `out`.
pub(super) fn put_head_key(table: TableId, key: &[u8], out: &mut BytesMut) -> Bytes {
    out.reserve(8 + key.len());
    out.put_u64(table.0);
    out.put_slice(key);
    take(out)
}

/// Splits a head key into the table ID and row key. Returns `None` if it is too short.
pub(super) fn split_head_key(encoded: &[u8]) -> Option<(TableId, &[u8])> {
    let (table, key) = encoded.split_first_chunk::<8>()?;
    Some((TableId(u64::from_be_bytes(*table)), key))
}

/// Encodes the part of a `Past` key that precedes the timestamp. All versions of a row share this
/// prefix, and no other row's keys start with it.
pub(super) fn past_prefix(table: TableId, key: &[u8], out: &mut Vec<u8>) {
    out.clear();
    out.reserve(8 + key.len() + 2 + 8);
    out.extend_from_slice(&table.0.to_be_bytes());
    escape(key, out);
}

/// Appends `key` in an order-preserving, prefix-free encoding: 00 becomes 00 FF, and 00 00 is the
/// terminator.
pub(super) fn escape(key: &[u8], out: &mut Vec<u8>) {
    for part in key.split_inclusive(|byte| *byte == 0) {
        out.extend_from_slice(part);
        if part.last() == Some(&0) {
            out.push(0xFF);
        }
    }
    out.extend_from_slice(&[0, 0]);
}

/// The `Past` key for a row version, given the row's [`past_prefix`]. Newer versions sort first.
pub(super) fn past_key(prefix: &[u8], time: TxClock) -> Bytes {
    put_past_key(prefix, time, &mut BytesMut::new())
}

/// Like [`past_key`], allocated from `out`.
pub(super) fn put_past_key(prefix: &[u8], time: TxClock, out: &mut BytesMut) -> Bytes {
    out.reserve(prefix.len() + 8);
    out.put_slice(prefix);
    out.put_u64(!time.0);
    take(out)
}

/// The row's prefix and the version's timestamp; `None` if the key is too short.
pub(super) fn split_past_key(encoded: &[u8]) -> Option<(&[u8], TxClock)> {
    let (prefix, time) = encoded.split_last_chunk::<8>()?;
    (8 + 2 <= prefix.len()).then(|| (prefix, TxClock(!u64::from_be_bytes(*time))))
}

/// Splits a [`past_prefix`] into the table ID and row key. Returns `None` if it is malformed.
pub(super) fn split_past_prefix(prefix: &[u8]) -> Option<(TableId, Vec<u8>)> {
    let (table, escaped) = prefix.split_first_chunk::<8>()?;
    let mut rest = escaped.strip_suffix(&[0, 0])?.iter();
    let mut key = Vec::with_capacity(escaped.len());
    while let Some(byte) = rest.next() {
        if *byte == 0 && rest.next() != Some(&0xFF) {
            return None;
        }
        key.push(*byte);
    }
    Some((TableId(u64::from_be_bytes(*table)), key))
}

/// Whether [`split_past_prefix`] can split these bytes. Allocates nothing.
pub(super) fn is_past_prefix(prefix: &[u8]) -> bool {
    let escaped = prefix.get(8..).and_then(|rest| rest.strip_suffix(&[0, 0]));
    let Some(mut rest) = escaped.map(|escaped| escaped.iter()) else { return false };
    while let Some(byte) = rest.next() {
        if *byte == 0 && rest.next() != Some(&0xFF) {
            return false;
        }
    }
    true
}

/// The ID in a [`tx_key`]; `None` if the key is malformed.
pub(super) fn split_tx_key(encoded: &[u8]) -> Option<TxId> {
    Some(TxId::from_be_bytes(encoded.strip_prefix(&[1])?))
}

/// Encodes the key of a transaction record: `| 01 | ID |`. The leading byte ensures that the key is
/// non-empty for ID zero.
pub(super) fn tx_key(id: &TxId) -> Bytes {
    put_tx_key(id, &mut BytesMut::new())
}

/// Like [`tx_key`], allocated from `out`.
pub(super) fn put_tx_key(id: &TxId, out: &mut BytesMut) -> Bytes {
    out.reserve(1 + id.as_be_bytes().len());
    out.put_u8(1);
    out.put_slice(id.as_be_bytes());
    take(out)
}

/// An expiry index key in the `Tx` keyspace: `| 02 | end: u64 be | table: u64 be | key |`. The
/// row's value expires at `end`. The entry's value is the timestamp of the expiring version.
pub(super) fn end_key(end: TxClock, head_key: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(9 + head_key.len());
    out.put_u8(ENDS);
    out.put_u64(end.0);
    out.put_slice(head_key);
    out.freeze()
}

/// The expiry time, table and key in an [`end_key`].
pub(super) fn split_end_key(encoded: &[u8]) -> Option<(TxClock, TableId, &[u8])> {
    let (end, head_key) = encoded.strip_prefix(&[ENDS])?.split_first_chunk::<8>()?;
    let (table, key) = split_head_key(head_key)?;
    Some((TxClock(u64::from_be_bytes(*end)), table, key))
}

/// How a transaction ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoredOutcome {
    /// Committed; all its versions have this timestamp.
    Committed(TxClock),
    /// Rejected: a row to be created already had a value.
    Collision {
        /// Position of the operation in the transaction.
        op: u32,
    },
    /// Rejected: a row had changed.
    Stale {
        /// Position of the operation in the transaction.
        op: u32,
        /// The latest version timestamp among all rows in the transaction.
        latest: TxClock,
    },
    /// Rejected: a patch could not be applied to a row's value.
    Unchanged {
        /// Position of the operation in the transaction.
        op: u32,
        /// The reason that the patch failed.
        why: PatchFault,
    },
    /// Aborted permanently, before it was decided.
    Aborted,
    /// The transaction is undecided. This cohort has abandoned all attempts up to and including
    /// `attempt`, but a later attempt may still succeed.
    GivenUp {
        /// The last attempt that was abandoned.
        attempt: u32,
    },
}

/// The stored outcome of a transaction.
///
/// The encoding starts with `| kind: u8 | fingerprint: u64 le | decided at: u64 le |`. The
/// remaining fields depend on the kind:
///
/// * 1 (`Committed`): `| time: u64 le |`
///
/// * 2 (`Collision`): `| op: u32 le |`
///
/// * 3 (`Stale`): `| op: u32 le | latest: u64 le |`
///
/// * 4 (`Aborted`): no fields
///
/// * 5 (`GivenUp`): `| attempt: u32 le |`
///
/// * 6 (`Unchanged`): `| op: u32 le | why: u8 |`, followed by `| index: u32 le |` if an index
///   caused the rejection
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TxRecord {
    /// The transaction's outcome.
    pub outcome: StoredOutcome,
    /// A hash of the request, which distinguishes a retry from a different request that reuses the
    /// ID.
    pub fingerprint: u64,
    /// When the transaction was decided. The record's [`Lifetime`] counts from this timestamp.
    pub decided_at: TxClock,
}

impl TxRecord {
    /// Encodes the record for storage.
    pub fn encode(&self) -> Bytes {
        self.put(&mut BytesMut::new())
    }

    /// Like [`TxRecord::encode`], allocated from `out`.
    pub(super) fn put(&self, out: &mut BytesMut) -> Bytes {
        out.reserve(29);
        let kind = match self.outcome {
            StoredOutcome::Committed(_) => 1,
            StoredOutcome::Collision { .. } => 2,
            StoredOutcome::Stale { .. } => 3,
            StoredOutcome::Aborted => 4,
            StoredOutcome::GivenUp { .. } => 5,
            StoredOutcome::Unchanged { .. } => 6,
        };
        out.put_u8(kind);
        out.put_u64_le(self.fingerprint);
        out.put_u64_le(self.decided_at.0);
        match self.outcome {
            StoredOutcome::Committed(time) => out.put_u64_le(time.0),
            StoredOutcome::Collision { op } => out.put_u32_le(op),
            StoredOutcome::Stale { op, latest } => {
                out.put_u32_le(op);
                out.put_u64_le(latest.0);
            }
            StoredOutcome::Aborted => {}
            StoredOutcome::GivenUp { attempt } => out.put_u32_le(attempt),
            StoredOutcome::Unchanged { op, why } => {
                out.put_u32_le(op);
                out.put_u8(why.code() as u8);
                why.index().into_iter().for_each(|index| out.put_u32_le(index));
            }
        }
        take(out)
    }

    /// Decodes a stored record; extra bytes are an error.
    pub fn decode(encoded: &[u8]) -> Result<TxRecord, DecodeError> {
        let mut rest = encoded;
        let kind = rest.try_get_u8()?;
        let fingerprint = rest.try_get_u64_le()?;
        let decided_at = TxClock(rest.try_get_u64_le()?);
        let outcome = match kind {
            1 => StoredOutcome::Committed(TxClock(rest.try_get_u64_le()?)),
            2 => StoredOutcome::Collision { op: rest.try_get_u32_le()? },
            3 => StoredOutcome::Stale { op: rest.try_get_u32_le()?, latest: TxClock(rest.try_get_u64_le()?) },
            4 => StoredOutcome::Aborted,
            5 => StoredOutcome::GivenUp { attempt: rest.try_get_u32_le()? },
            6 => {
                let (op, code) = (rest.try_get_u32_le()?, u64::from(rest.try_get_u8()?));
                let has_index = PatchFault::of_code(code).and_then(PatchFault::index).is_some();
                let index = if has_index { rest.try_get_u32_le()? } else { 0 };
                let why = PatchFault::of_code(u64::from(index) << 8 | code).ok_or(DecodeError::Unknown)?;
                StoredOutcome::Unchanged { op, why }
            }
            _ => return Err(DecodeError::Unknown),
        };
        match rest.is_empty() {
            true => Ok(TxRecord { outcome, fingerprint, decided_at }),
            false => Err(DecodeError::Long),
        }
    }
}

#[cfg(test)]
mod tests;
