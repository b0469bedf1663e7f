//! Reads the lines of `skein export`, which have a row's key, value and TTL.

use super::{Part, Row, check_sizes};
use crate::json_text::{describe, for_each_member, without_white_space};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use skein_model::{ContentType, Ttl, TxClock, Value};
use std::borrow::Cow;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Matches a line of `skein export`, and no object with additional or missing members.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportedForm {
    key: Option<String>,
    #[serde(rename = "keyBase64")]
    key_base64: Option<String>,
    time: u64,
    #[serde(rename = "author")]
    _author: Option<IgnoredAny>,
    #[serde(rename = "expires")]
    _expires: Option<u64>,
    #[serde(rename = "idle")]
    _idle: Option<u32>,
    #[serde(rename = "exists")]
    _exists: Option<bool>,
    #[serde(rename = "value")]
    _value: IgnoredAny,
    #[serde(rename = "encoded")]
    _encoded: Option<bool>,
    #[serde(rename = "valueBase64")]
    _value_base64: Option<IgnoredAny>,
    #[serde(rename = "large")]
    _large: Option<bool>,
    #[serde(rename = "clipped")]
    _clipped: Option<u64>,
    #[serde(rename = "offset")]
    _offset: Option<u64>,
}

/// Whether `skein export` wrote the line. Its times are in microseconds, in a range that no other
/// common unit reaches.
pub fn is_exported(line: &str) -> bool {
    const YEAR_2001: u64 = 1_000_000_000_000_000;
    const YEAR_2286: u64 = 10_000_000_000_000_000;
    let form: Result<ExportedForm, _> = serde_json::from_str(line);
    form.is_ok_and(|it| {
        it.key.is_some() != it.key_base64.is_some() && (YEAR_2001..YEAR_2286).contains(&it.time)
    })
}

/// A line of `skein export`.
#[derive(Deserialize)]
struct Exported<'a> {
    key: Option<String>,
    #[serde(rename = "keyBase64")]
    key_base64: Option<String>,
    /// Not an `Option`, which would turn the value `null` into `None`.
    #[serde(borrow)]
    value: &'a RawValue,
    /// Whether the value is not JSON, but has the form of [`Encoded`].
    #[serde(default)]
    encoded: bool,
    /// When the row was written.
    time: Option<TxClock>,
    /// A field of batches, which an import would otherwise ignore.
    #[serde(rename = "expiresIn")]
    expires_in: Option<IgnoredAny>,
    /// The expiry time.
    expires: Option<TxClock>,
    /// The seconds of a sliding TTL.
    idle: Option<u32>,
    /// The size of a value that the line does not have whole.
    clipped: Option<u64>,
    /// The position of the line's part within such a value.
    offset: Option<u64>,
    /// The exact bytes of a JSON value whose white space does not fit on a line.
    #[serde(rename = "valueBase64")]
    value_base64: Option<String>,
}

/// A value that is not JSON, as a scan represents it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Encoded<'a> {
    #[serde(rename = "contentType", borrow)]
    content_type: Cow<'a, str>,
    #[serde(borrow)]
    base64: Cow<'a, str>,
}

/// Parses `text`, which must be a part of `bytes`.
pub fn row(line: u64, bytes: &Bytes, text: &str) -> Result<Row, String> {
    let parsed: Exported<'_> = serde_json::from_str(text).map_err(|error| explain(text, &error))?;
    let decode = |name: &str, text: &str| {
        STANDARD.decode(text).map(Bytes::from).map_err(|e| format!("field {name:?} is not valid base64: {e}"))
    };
    let part = match (parsed.clipped, parsed.offset) {
        (Some(size), Some(offset)) if parsed.encoded => Some(Part { offset, size }),
        (Some(size), _) => {
            return Err(format!(
                "the line does not include the row's value ({size} bytes); write this row with `skein put`"
            ));
        }
        (None, _) => None,
    };
    if parsed.expires_in.is_some() {
        return Err("\"expiresIn\" is not supported; specify the expiry timestamp in \"expires\"".to_owned());
    }
    let json = parsed.value.get();
    let key = match (parsed.key, parsed.key_base64) {
        (Some(key), None) => Bytes::from(key),
        (None, Some(key)) => decode("keyBase64", &key)?,
        _ => return Err("the line must have exactly one of the fields \"key\" and \"keyBase64\"".to_owned()),
    };
    let value = if parsed.encoded {
        let encoded: Encoded<'_> = serde_json::from_str(json).map_err(|e| {
            format!("the value is marked as encoded, but cannot be decoded: {}", describe(&e))
        })?;
        Value {
            content_type: ContentType::Other(encoded.content_type.as_ref().into()),
            bytes: decode("base64", &encoded.base64)?,
        }
    } else {
        let value = match parsed.value_base64 {
            Some(exact) => Some(decode("valueBase64", &exact)?)
                .filter(|exact| without_white_space(exact).eq(without_white_space(json.as_bytes())))
                .ok_or(
                    "\"value\" differs from \"valueBase64\"; if you edited the line, remove \"valueBase64\"",
                )?,
            None => bytes.slice_ref(json.as_bytes()),
        };
        Value { content_type: ContentType::Json, bytes: value }
    };
    check_sizes(key.len(), value.bytes.len())?;
    let ttl = match (parsed.expires, parsed.idle) {
        (Some(TxClock::ZERO), _) => return Err("\"expires\" must not be zero".to_owned()),
        (deadline, Some(seconds)) => {
            Some(Ttl { deadline: deadline.unwrap_or_default(), ..Ttl::sliding(seconds) })
        }
        (deadline, None) => deadline.map(Ttl::until),
    };
    Ok(Row { line, key, value, ttl: Some(ttl.map(|ttl| in_real_time(ttl, parsed.time))), part })
}

/// Says why a line is not an exported row.
fn explain(line: &str, error: &serde_json::Error) -> String {
    let mut has_wrong_key = false;
    let visited =
        for_each_member(line, |name, json| has_wrong_key |= name == "key" && !json.starts_with(['"', 'n']));
    if visited.is_ok() && has_wrong_key { "\"key\" must be a string".to_owned() } else { describe(error) }
}

/// Restarts a TTL that was set in the future, which means that the clock of the exporting cell was
/// ahead. Its deadline would be late by as much.
fn in_real_time(ttl: Ttl, written: Option<TxClock>) -> Ttl {
    const TOLERANCE: Duration = Duration::from_secs(60);
    let set = written.unwrap_or_default().max(ttl.extended_at());
    if UNIX_EPOCH + Duration::from_micros(set.0) <= SystemTime::now() + TOLERANCE {
        return ttl;
    }
    let seconds = ttl.deadline.0.saturating_sub(set.0).div_ceil(1_000_000).clamp(1, Ttl::SECONDS_MAX.into());
    if ttl.sliding { ttl.restarted() } else { Ttl::fixed(seconds as u32) }
}
