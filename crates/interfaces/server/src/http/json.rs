//! Reading and writing JSON. Row values are validated but never rewritten.

use bytes::BytesMut;
use serde::de::IgnoredAny;
use skein_api::row_json::{self, RowFields};
use skein_cell::{ScanRow, blocking_if_large};
use skein_model::Value;
use skein_model::patch::{JSON_DEPTH_MAX, too_deep_at};

pub use skein_api::row_json::{Format, push_entry, push_string};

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

/// Appends a stored row with [`row_json::push_row`].
pub(crate) fn push_row(
    out: &mut BytesMut,
    row: &ScanRow,
    author: Option<&str>,
    format: Option<Format>,
    clip: Option<usize>,
) {
    let ttl = row.info.absolute_ttl(row.time).filter(|_| format.is_some());
    let fields = RowFields {
        key: &row.key,
        time: row.time,
        author,
        expires: ttl.map(|ttl| ttl.deadline),
        idle_seconds: ttl.filter(|ttl| ttl.sliding).map(|ttl| ttl.seconds),
        value: row.value.as_ref(),
        large_size: row.value.as_ref().and_then(Value::large_size),
    };
    row_json::push_row(out, &fields, format, clip);
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use bytes::Bytes;
    use proptest::prelude::*;
    use skein_model::{ContentType, TxClock, VersionInfo};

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
