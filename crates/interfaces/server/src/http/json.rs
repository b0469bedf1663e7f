//! Reading and writing JSON. Row values are validated but never rewritten.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{BufMut, BytesMut};
use serde::de::IgnoredAny;
use skein_cell::{ScanRow, blocking_if_large};
use skein_model::patch::{JSON_DEPTH_MAX, too_deep_at};
use skein_model::{ContentType, Value};

/// The reason that a JSON value was rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JsonError {
    /// JSON must be UTF-8.
    #[error("the text is not UTF-8: invalid sequence at byte {offset}")]
    NotUtf8 { offset: usize },
    /// The bytes are not exactly one JSON value.
    #[error("{0}")]
    Malformed(serde_json::Error),
    /// The value nests more deeply than [`JSON_DEPTH_MAX`].
    #[error("arrays and objects are nested more than {JSON_DEPTH_MAX} levels deep at byte {offset}")]
    TooDeep { offset: usize },
}

/// Checks that `bytes` contains exactly one JSON value, in linear time and constant stack space.
pub(crate) fn check_json(bytes: &[u8]) -> Result<(), JsonError> {
    blocking_if_large(bytes.len(), || {
        let text = std::str::from_utf8(bytes).map_err(|e| JsonError::NotUtf8 { offset: e.valid_up_to() })?;
        serde_json::from_str::<IgnoredAny>(text).map_err(JsonError::Malformed)?;
        check_depth(bytes)
    })
}

/// Checks the nesting depth of well-formed JSON.
pub(crate) fn check_depth(json: &[u8]) -> Result<(), JsonError> {
    // Fast path: the value has too few opening brackets to exceed the depth limit, even counting
    // those inside strings.
    if memchr::memchr2_iter(b'[', b'{', json).nth(JSON_DEPTH_MAX).is_none() {
        return Ok(());
    }
    match too_deep_at(json) {
        None => Ok(()),
        Some(offset) => Err(JsonError::TooDeep { offset }),
    }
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
pub(crate) enum Format {
    /// One JSON array.
    Array,
    /// One JSON object per line.
    Lines,
}

impl Format {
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
pub(crate) fn push_row(
    out: &mut BytesMut,
    row: &ScanRow,
    author: Option<&str>,
    format: Option<Format>,
    clip: Option<usize>,
) {
    let large_size = row.value.as_ref().and_then(Value::large_size).map(|size| size as usize);
    let value_len = large_size.unwrap_or(row.value.as_ref().map_or(0, |v| v.bytes.len()));
    let shown = if large_size.is_some() { 0 } else { clip.map_or(value_len, |clip| clip.min(value_len)) };
    out.reserve(row.key.len() + shown + 68);
    match std::str::from_utf8(&row.key) {
        Ok(key) => {
            out.extend_from_slice(b"{\"key\":");
            push_string(out, key);
        }
        Err(_) => {
            out.extend_from_slice(b"{\"keyBase64\":\"");
            push_base64(out, &row.key);
            out.put_u8(b'"');
        }
    }
    push_number(out, b",\"time\":", row.time.0);
    if let Some(author) = author {
        out.extend_from_slice(b",\"author\":");
        push_string(out, author);
    }
    if let Some(ttl) = row.info.absolute_ttl(row.time).filter(|_| format.is_some()) {
        push_number(out, b",\"expires\":", ttl.deadline.0);
        if ttl.sliding {
            push_number(out, b",\"idle\":", ttl.seconds);
        }
    }
    if let Some(format) = format {
        if large_size.is_some() {
            out.extend_from_slice(b",\"large\":true");
        }
        if shown < value_len {
            push_number(out, b",\"clipped\":", value_len);
        }
        // Add `"exists":true` to a stored `null`, which would otherwise look like a deletion.
        let json = row.value.as_ref().filter(|it| it.content_type == ContentType::Json);
        if json.is_some_and(|it| it.bytes.trim_ascii() == b"null") {
            out.extend_from_slice(b",\"exists\":true");
        }
        // The value must come last: `skein export` relies on this to find its exact bytes.
        out.extend_from_slice(b",\"value\":");
        match &row.value {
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

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use proptest::prelude::*;
    use skein_model::{TxClock, VersionInfo};

    fn row(key: &[u8], value: Option<(&str, &[u8])>) -> ScanRow {
        let value = value.map(|(content_type, bytes)| Value {
            content_type: match content_type {
                "" => ContentType::Json,
                name => ContentType::Other(name.into()),
            },
            bytes: Bytes::copy_from_slice(bytes),
        });
        ScanRow { key: Bytes::copy_from_slice(key), time: TxClock(7), value, info: VersionInfo::default() }
    }

    fn encoded(row: &ScanRow, format: Format) -> String {
        let mut out = BytesMut::new();
        push_row(&mut out, row, None, Some(format), None);
        String::from_utf8(out.to_vec()).unwrap()
    }

    #[test]
    fn a_row_is_written_with_its_value_byte_for_byte() {
        let text = encoded(&row(b"apple", Some(("", b"{ \"v\" : 1.0e5,\n\"v\":2}"))), Format::Array);
        assert_eq!(text, "{\"key\":\"apple\",\"time\":7,\"value\":{ \"v\" : 1.0e5,\n\"v\":2}}");
    }

    #[test]
    fn the_author_precedes_the_value() {
        let mut out = BytesMut::new();
        push_row(&mut out, &row(b"a", Some(("", b"1"))), Some("o\"brien"), Some(Format::Array), None);
        assert_eq!(out, r#"{"key":"a","time":7,"author":"o\"brien","value":1}"#);
    }

    #[test]
    fn a_value_of_several_lines_stays_on_one_line_of_ndjson() {
        let text = encoded(&row(b"a", Some(("", b"{\r\n \"v\": \"x\\n\"\n}"))), Format::Lines);
        assert!(!text.contains('\n') && !text.contains('\r'));
        let json: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(json["value"]["v"], "x\n");
    }

    #[test]
    fn what_is_not_json_or_not_utf8_travels_as_base64() {
        let text = encoded(&row(b"\xff\x00", Some(("image/\"png", b"\x00\x01\x02\x03"))), Format::Array);
        let json: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(json["keyBase64"], "/wA=");
        assert_eq!(json["value"]["contentType"], "image/\"png");
        assert_eq!(json["value"]["base64"], "AAECAw==");
        assert_eq!(json["encoded"], true);
        assert!(json.get("key").is_none());
    }

    #[test]
    fn a_tombstone_is_null() {
        assert_eq!(encoded(&row(b"", None), Format::Lines), "{\"key\":\"\",\"time\":7,\"value\":null}");
    }

    #[test]
    fn only_one_whole_json_value_is_accepted() {
        for good in ["null", " 1 ", "\n[]\t", "{\"a\":[1,2,{}]}", "\"\\ud800\"", "12345678901234567890123"] {
            assert!(check_json(good.as_bytes()).is_ok(), "{good}");
        }
        for bad in ["", "  ", "1 2", "[}", "{\"a\":}", "nul", "[1,]", "\u{feff}1", "'a'"] {
            assert!(check_json(bad.as_bytes()).is_err(), "{bad}");
        }
        assert!(matches!(check_json(b"\"\xff\""), Err(JsonError::NotUtf8 { offset: 1 })));
    }

    #[test]
    fn deep_nesting_is_refused_without_using_up_the_stack() {
        let nested = |n: usize| [vec![b'['; n], vec![b']'; n]].concat();
        assert!(check_json(&nested(JSON_DEPTH_MAX)).is_ok());
        assert!(matches!(check_json(&nested(JSON_DEPTH_MAX + 1)), Err(JsonError::TooDeep { offset: 128 })));
        assert!(check_json(&nested(1_000_000)).is_err());
        assert!(check_json(&vec![b'['; 1_000_000]).is_err());
    }

    #[test]
    fn brackets_inside_strings_do_not_count_as_nesting() {
        let text = format!("\"{}\\\"{}\"", "[".repeat(500), "{".repeat(500));
        assert!(check_json(text.as_bytes()).is_ok());
    }

    proptest! {
        #[test]
        fn every_string_survives_a_json_parser(text in any::<String>()) {
            let mut out = BytesMut::new();
            push_string(&mut out, &text);
            prop_assert_eq!(serde_json::from_slice::<String>(&out).unwrap(), text);
        }

        #[test]
        fn every_row_is_one_json_object(key in any::<Vec<u8>>(), value in any::<Vec<u8>>(), lines in any::<bool>()) {
            let format = if lines { Format::Lines } else { Format::Array };
            let text = encoded(&row(&key, Some(("a/b", &value))), format);
            let json: serde_json::Value = serde_json::from_str(&text).unwrap();
            prop_assert_eq!(STANDARD.decode(json["value"]["base64"].as_str().unwrap()).unwrap(), value);
            let back = match json.get("key") {
                Some(key) => key.as_str().unwrap().as_bytes().to_vec(),
                None => STANDARD.decode(json["keyBase64"].as_str().unwrap()).unwrap(),
            };
            prop_assert_eq!(back, key);
        }

        #[test]
        fn the_check_agrees_with_a_full_parse(text in "([\\[\\]{}\",:0-9 ]|true|null|\\\\n){0,30}") {
            let full = serde_json::from_str::<serde_json::Value>(&text).is_ok();
            prop_assert_eq!(check_json(text.as_bytes()).is_ok(), full);
        }
    }
}
