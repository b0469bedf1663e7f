//! Converts MongoDB Extended JSON (version 2, canonical or relaxed) to plain JSON.
//!
//! Object IDs and UUIDs become text, dates sortable text, and numbers JSON numbers with the same
//! digits. A value that plain JSON cannot express, such as `$binary` or NaN, keeps its annotation.

use crate::json_text::{self, Text, is_number};
use serde::Deserialize;
use serde_json::value::RawValue;

#[derive(Deserialize)]
enum Annotated<'a> {
    #[serde(rename = "$oid", alias = "$uuid", borrow)]
    Text(Text<'a>),
    #[serde(
        rename = "$numberInt",
        alias = "$numberLong",
        alias = "$numberDouble",
        alias = "$numberDecimal",
        borrow
    )]
    Number(Text<'a>),
    #[serde(rename = "$date", borrow)]
    Date(&'a RawValue),
}

/// Returns the converted document, or `None` if it has no annotation to convert.
pub fn to_plain(json: &str) -> Option<Vec<u8>> {
    let (mut out, mut copied) = (Vec::new(), 0);
    for dollar in memchr::memchr_iter(b'$', json.as_bytes()) {
        // Within a string, the quote would follow a backslash, so this is the start of an object.
        let before = json[..dollar].strip_suffix('"').and_then(|it| it.trim_ascii_end().strip_suffix('{'));
        let Some(start) = before.map(str::len).filter(|start| copied <= *start) else { continue };
        let mut values = serde_json::Deserializer::from_str(&json[start..]).into_iter::<Annotated<'_>>();
        let Some(Ok(annotated)) = values.next() else { continue };
        out.reserve(json.len() - copied);
        out.extend_from_slice(&json.as_bytes()[copied..start]);
        copied = start + push_plain(&mut out, &annotated).map_or(0, |()| values.byte_offset());
    }
    if copied == 0 {
        return None;
    }
    out.extend_from_slice(&json.as_bytes()[copied..]);
    Some(out)
}

/// Appends the plain value, if there is one.
fn push_plain(out: &mut Vec<u8>, annotated: &Annotated<'_>) -> Option<()> {
    match annotated {
        Annotated::Text(Text(text)) => json_text::push(out, text),
        Annotated::Number(Text(digits)) if is_number(digits) => out.extend_from_slice(digits.as_bytes()),
        Annotated::Number(_) => return None,
        Annotated::Date(date) => json_text::push_time(out, nanos(date.get())?, true).ok()?,
    }
    Some(())
}

/// Parses a date, which is text or a number of milliseconds.
fn nanos(date: &str) -> Option<i128> {
    if let Some(text) = json_text::string(date) {
        return json_text::parse_time(&text);
    }
    let millis: i64 = match serde_json::from_str(date) {
        Ok(Annotated::Number(Text(digits))) => digits.parse().ok()?,
        _ => date.parse().ok()?,
    };
    Some(i128::from(millis) * 1_000_000)
}
