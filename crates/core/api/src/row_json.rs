//! The JSON form of rows, as the server and the CLI write it. Values are copied without parsing,
//! which preserves large numbers.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{BufMut, BytesMut};
use skein_model::{ContentType, TxClock, Value};

/// One version of a row.
#[derive(Debug, Default)]
pub struct RowFields<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The timestamp of the version.
    pub time: TxClock,
    /// The user that wrote the version.
    pub author: Option<&'a str>,
    /// When the value expires.
    pub expires: Option<TxClock>,
    /// The sliding TTL.
    pub idle_seconds: Option<u32>,
    /// The value, or `None` for a deletion.
    pub value: Option<&'a Value>,
    /// The size of a large value in bytes. Its data is not written.
    pub large_size: Option<u64>,
}

/// Appends `text` as a JSON string.
pub fn push_string(out: &mut BytesMut, text: &str) {
    out.reserve(text.len() + 2);
    out.put_u8(b'"');
    let bytes = text.as_bytes();
    let mut clean_from = 0;
    for (i, byte) in bytes.iter().enumerate() {
        if 0x20 <= *byte && *byte != b'"' && *byte != b'\\' {
            continue;
        }
        out.extend_from_slice(&bytes[clean_from..i]);
        clean_from = i + 1;
        match byte {
            b'"' => out.extend_from_slice(b"\\\""),
            b'\\' => out.extend_from_slice(b"\\\\"),
            b'\n' => out.extend_from_slice(b"\\n"),
            b'\r' => out.extend_from_slice(b"\\r"),
            b'\t' => out.extend_from_slice(b"\\t"),
            _ => {
                const HEX: &[u8; 16] = b"0123456789abcdef";
                out.extend_from_slice(b"\\u00");
                out.put_u8(HEX[usize::from(byte >> 4)]);
                out.put_u8(HEX[usize::from(byte & 15)]);
            }
        }
    }
    out.extend_from_slice(&bytes[clean_from..]);
    out.put_u8(b'"');
}

/// The output format for a multi-row response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// One JSON array.
    Array,
    /// One JSON object per line.
    Lines,
}

impl Format {
    /// The `Content-Type` of the response.
    pub fn media_type(self) -> &'static str {
        match self {
            Format::Array => "application/json",
            Format::Lines => "application/x-ndjson",
        }
    }
}

/// Appends `{"key":…,"time":…,"author":…,"expires":…,"idle":…,"value":…}`. Fields that a row does
/// not have are left out.
///
/// A key that is not UTF-8 becomes `keyBase64`. A value that is not JSON becomes an object with
/// `contentType` and `base64`. The sibling field `"encoded":true` distinguishes it from stored JSON
/// of the same form. [`Format::Lines`] replaces line breaks inside a value with spaces: in
/// well-formed JSON they can only be white space between tokens. Without a format, `value` is
/// omitted.
///
/// A value longer than `clip` is truncated to that many bytes, and `clipped` gives its full size.
/// Truncated JSON is not valid JSON, so it is always encoded.
pub fn push_row(out: &mut BytesMut, row: &RowFields<'_>, format: Option<Format>, clip: Option<usize>) {
    let large_size = row.large_size.map(|size| size as usize);
    let value_len = large_size.unwrap_or(row.value.map_or(0, |v| v.bytes.len()));
    let shown = if large_size.is_some() { 0 } else { clip.map_or(value_len, |clip| clip.min(value_len)) };
    out.reserve(row.key.len() + shown + 68);
    match std::str::from_utf8(row.key) {
        Ok(key) => {
            out.extend_from_slice(b"{\"key\":");
            push_string(out, key);
        }
        Err(_) => {
            out.extend_from_slice(b"{\"keyBase64\":\"");
            push_base64(out, row.key);
            out.put_u8(b'"');
        }
    }
    push_number(out, b",\"time\":", row.time.0);
    if let Some(author) = row.author {
        out.extend_from_slice(b",\"author\":");
        push_string(out, author);
    }
    if let Some(expires) = row.expires {
        push_number(out, b",\"expires\":", expires.0);
    }
    if let Some(seconds) = row.idle_seconds {
        push_number(out, b",\"idle\":", seconds);
    }
    if let Some(format) = format {
        if large_size.is_some() {
            out.extend_from_slice(b",\"large\":true");
        }
        if shown < value_len {
            push_number(out, b",\"clipped\":", value_len);
        }
        // Add `"exists":true` to a stored `null`, which would otherwise look like a deletion.
        let json = row.value.filter(|it| it.content_type == ContentType::Json);
        if json.is_some_and(|it| it.bytes.trim_ascii() == b"null") {
            out.extend_from_slice(b",\"exists\":true");
        }
        // The value must come last: `skein export` relies on this to find its exact bytes.
        out.extend_from_slice(b",\"value\":");
        match row.value {
            None => out.extend_from_slice(b"null"),
            Some(value) if shown < value_len => {
                push_encoded(out, value.content_type.name(), &value.bytes[..shown]);
            }
            Some(value) => push_value(out, value, format),
        }
    }
    out.put_u8(b'}');
}

/// Appends `{"key":…,"version":…,"value":…}`, with the value as in [`push_row`].
pub fn push_entry(out: &mut BytesMut, key: &str, version: u64, value: &Value) {
    out.reserve(key.len() + value.bytes.len() + 64);
    out.extend_from_slice(b"{\"key\":");
    push_string(out, key);
    push_number(out, b",\"version\":", version);
    out.extend_from_slice(b",\"value\":");
    push_value(out, value, Format::Array);
    out.put_u8(b'}');
}

fn push_number(out: &mut BytesMut, prefix: &[u8], number: impl itoa::Integer) {
    out.extend_from_slice(prefix);
    out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
}

fn push_value(out: &mut BytesMut, value: &Value, format: Format) {
    match &value.content_type {
        ContentType::Json => {
            let start = out.len();
            out.extend_from_slice(&value.bytes);
            if format == Format::Lines && memchr::memchr2(b'\n', b'\r', &value.bytes).is_some() {
                for byte in &mut out[start..] {
                    if matches!(byte, b'\n' | b'\r') {
                        *byte = b' ';
                    }
                }
            }
        }
        ContentType::Other(name) => push_encoded(out, name, &value.bytes),
        ContentType::Large(name) => push_encoded(out, name, &[]),
    }
}

fn push_encoded(out: &mut BytesMut, media_type: &str, bytes: &[u8]) {
    out.extend_from_slice(b"{\"contentType\":");
    push_string(out, media_type);
    out.extend_from_slice(b",\"base64\":\"");
    push_base64(out, bytes);
    out.extend_from_slice(b"\"},\"encoded\":true");
}

fn push_base64(out: &mut BytesMut, bytes: &[u8]) {
    let mut buffer = [0u8; 4096];
    // The piece size is a multiple of three bytes, so only the last piece can need base64 padding.
    for piece in bytes.chunks(3072) {
        // This cannot fail: 3072 bytes make exactly 4096 characters.
        if let Ok(len) = STANDARD.encode_slice(piece, &mut buffer) {
            out.extend_from_slice(&buffer[..len]);
        }
    }
}
