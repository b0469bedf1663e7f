//! The header that precedes the value of a row version, in the store as well as in log entries.
//!
//! ```text
//! | flags u8 | flag 2: length u16, media type | flag 4: author u32 | flag 8: TTL u32 |
//! | flag 16: origin's time u64, site u64 | flag 128: the TTL's deadline u64 |
//! ```
//!
//! Flag 32 indicates that the value is compressed, and is never set in log entries. Flag 64
//! indicates that the value is the manifest of a large value.
//!
//! The fields appear in the order of their flags. A tombstone has neither media type nor TTL.

use super::codec::DecodeError;
use bytes::{Buf as _, BufMut, BytesMut};
use skein_model::access::UserNumber;
use skein_model::{ContentType, Origin, SiteId, Ttl, TxClock, Value, VersionInfo};

/// The version has a value; otherwise it is a tombstone.
pub(super) const LIVE: u8 = 1;
/// The value has a media type; otherwise it is JSON.
pub(super) const MEDIA_TYPE: u8 = 2;
/// The header contains the ID of the user that wrote the version.
const AUTHOR: u8 = 4;
/// The value expires; see [`Ttl::to_bits`].
pub(super) const TTL: u8 = 8;
/// The row is in a replication group; see [`Origin`].
pub(super) const ORIGIN: u8 = 16;
/// The value is compressed; see [`super::compression`].
pub(super) const COMPRESSED: u8 = 32;
/// The value is the manifest of a large value; see [`ContentType::Large`].
const LARGE: u8 = 64;
/// The header contains an explicit expiry time; see [`Ttl::deadline`].
pub(super) const DEADLINE: u8 = 128;

/// A decoded header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionHeader {
    /// The type of the value; `None` for a tombstone.
    pub content_type: Option<ContentType>,
    /// The remaining version metadata.
    pub info: VersionInfo,
}

impl VersionHeader {
    /// Decodes the header at the start of `encoded`, and returns it with its length in bytes.
    pub fn decode(encoded: &[u8]) -> Result<(VersionHeader, usize), DecodeError> {
        if encoded.first().is_some_and(|flags| flags & COMPRESSED != 0) {
            return Err(DecodeError::Unknown);
        }
        VersionHeader::decode_stored(encoded)
    }

    /// Like [`VersionHeader::decode`], for a version whose value may be compressed.
    pub(super) fn decode_stored(encoded: &[u8]) -> Result<(VersionHeader, usize), DecodeError> {
        let mut rest = encoded;
        let flags = rest.try_get_u8()?;
        let is_live = is_live(flags)?;
        let content_type = if flags & MEDIA_TYPE != 0 {
            let length = usize::from(rest.try_get_u16_le()?);
            let media_type = rest.split_off(..length).ok_or(DecodeError::Short)?;
            let media_type = std::str::from_utf8(media_type).map_err(|_| DecodeError::MediaType)?;
            Some(if flags & LARGE == 0 { ContentType::Other } else { ContentType::Large }(media_type.into()))
        } else {
            is_live.then_some(ContentType::Json)
        };
        let author = match flags & AUTHOR {
            0 => None,
            _ => Some(UserNumber(rest.try_get_u32_le()?)),
        };
        let mut ttl = match flags & TTL {
            0 => None,
            _ => Some(Ttl::of_bits(rest.try_get_u32_le()?)),
        };
        let origin = match flags & ORIGIN {
            0 => None,
            _ => Some(Origin { time: TxClock(rest.try_get_u64_le()?), site: SiteId(rest.try_get_u64_le()?) }),
        };
        if let Some(ttl) = ttl.as_mut().filter(|_| flags & DEADLINE != 0) {
            ttl.deadline = TxClock(rest.try_get_u64_le()?);
        }
        let header = VersionHeader { content_type, info: VersionInfo { author, ttl, origin } };
        Ok((header, encoded.len() - rest.len()))
    }
}

/// Whether a version with these flags has a value. Rejects unknown flags.
pub(super) fn is_live(flags: u8) -> Result<bool, DecodeError> {
    let is_live = flags & LIVE != 0;
    let large = if flags & MEDIA_TYPE != 0 { LARGE } else { 0 };
    let deadline = if flags & TTL != 0 { DEADLINE } else { 0 };
    let of_value = LIVE | MEDIA_TYPE | TTL | COMPRESSED | large | deadline;
    let known = AUTHOR | ORIGIN | if is_live { of_value } else { 0 };
    if flags & !known == 0 { Ok(is_live) } else { Err(DecodeError::Unknown) }
}

/// The number of bytes that [`put_header`] writes.
pub fn header_bytes(value: Option<&Value>, info: &VersionInfo) -> usize {
    let media_type = value.and_then(|value| other_type(&value.content_type));
    let ttl = value.and(info.ttl);
    1 + media_type.map_or(0, |media_type| 2 + media_type.len())
        + info.author.map_or(0, |_| 4)
        + ttl.map_or(0, |ttl| if ttl.deadline == TxClock::ZERO { 4 } else { 12 })
        + info.origin.map_or(0, |_| 16)
}

/// Writes the header of a version. A media type has at most 65,535 bytes; requests are limited to
/// far less.
pub fn put_header(out: &mut BytesMut, value: Option<&Value>, info: &VersionInfo) {
    let media_type = value.and_then(|value| other_type(&value.content_type));
    // A tombstone has no TTL.
    let ttl = value.and(info.ttl);
    let deadline = ttl.map(|ttl| ttl.deadline).filter(|deadline| *deadline != TxClock::ZERO);
    let flag = |flag, is_set| if is_set { flag } else { 0 };
    out.put_u8(
        flag(LIVE, value.is_some())
            | flag(MEDIA_TYPE, media_type.is_some())
            | flag(AUTHOR, info.author.is_some())
            | flag(TTL, ttl.is_some())
            | flag(DEADLINE, deadline.is_some())
            | flag(ORIGIN, info.origin.is_some())
            | flag(LARGE, value.is_some_and(|value| matches!(value.content_type, ContentType::Large(_)))),
    );
    if let Some(media_type) = media_type {
        let length = u16::try_from(media_type.len());
        assert!(length.is_ok(), "a media type of {} bytes got past the limits", media_type.len());
        out.put_u16_le(length.unwrap_or(u16::MAX));
        out.put_slice(media_type.as_bytes());
    }
    if let Some(author) = info.author {
        out.put_u32_le(author.0);
    }
    if let Some(ttl) = ttl {
        out.put_u32_le(ttl.to_bits());
    }
    if let Some(origin) = info.origin {
        out.put_u64_le(origin.time.0);
        out.put_u64_le(origin.site.0);
    }
    if let Some(deadline) = deadline {
        out.put_u64_le(deadline.0);
    }
}

fn other_type(content_type: &ContentType) -> Option<&str> {
    match content_type {
        ContentType::Json => None,
        ContentType::Other(media_type) | ContentType::Large(media_type) => Some(media_type),
    }
}
