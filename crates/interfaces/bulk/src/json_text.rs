//! Reads and writes JSON as text, without building a tree, so that numbers keep their digits.

use jiff::SignedDuration;
use jiff::civil::{DateTime, datetime};
use jiff::fmt::temporal::Pieces;
use serde::Deserialize;
use serde::de::{Deserializer as _, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::fmt;
use std::io::Write as _;

const EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);

/// A JSON string, borrowed unless it has escapes.
#[derive(Deserialize)]
pub struct Text<'a>(#[serde(borrow)] pub Cow<'a, str>);

/// The contents of a JSON string. `None` for other values, and for an unpaired surrogate.
pub fn string(json: &str) -> Option<Cow<'_, str>> {
    let inner = json.strip_circumfix('"', '"')?;
    match inner.contains('\\') {
        true => serde_json::from_str::<String>(json).ok().map(Cow::Owned),
        false => Some(Cow::Borrowed(inner)),
    }
}

/// Validates a JSON object, and passes the name and the JSON text of each member to `visit`.
pub fn for_each_member<'a>(
    json: &'a str,
    visit: impl FnMut(Cow<'a, str>, &'a str),
) -> serde_json::Result<()> {
    struct Members<F>(F);

    impl<'a, F: FnMut(Cow<'a, str>, &'a str)> Visitor<'a> for Members<F> {
        type Value = ();

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a JSON object")
        }

        fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<(), A::Error> {
            while let Some((Text(name), value)) = map.next_entry::<Text<'a>, &'a RawValue>()? {
                (self.0)(name, value.get());
            }
            Ok(())
        }
    }

    let mut parser = serde_json::Deserializer::from_str(json);
    parser.deserialize_map(Members(visit))?;
    parser.end()
}

/// The member names of an object. `None` for other values and invalid JSON.
pub fn member_names(json: &str) -> Option<Vec<String>> {
    let mut names = Vec::new();
    for_each_member(json, |name, _| names.push(name.into_owned())).ok()?;
    Some(names)
}

/// Whether the text is one JSON value.
pub fn is_valid(json: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(json).is_ok()
}

/// Whether the text is a JSON number. `007` and `1e` are not.
pub fn is_number(text: &str) -> bool {
    matches!(text.as_bytes(), [b'-' | b'0'..=b'9', .., b'0'..=b'9'] | [b'0'..=b'9']) && is_valid(text)
}

/// The message of an error without its position.
pub fn message(error: &serde_json::Error) -> String {
    let text = error.to_string();
    text.rsplit_once(" at line ").map_or(&text[..], |(message, _)| message).to_owned()
}

/// The message of an error in JSON that is on one line.
pub fn describe(error: &serde_json::Error) -> String {
    format!("{} at column {}", message(error), error.column())
}

/// The bytes of JSON, apart from the white space between its tokens.
pub fn without_white_space(json: &[u8]) -> impl Iterator<Item = u8> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    json.iter().copied().filter(move |byte| {
        is_quoted ^= *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        is_quoted || !byte.is_ascii_whitespace()
    })
}

/// Appends a string or a number.
pub fn push(out: &mut Vec<u8>, value: &(impl serde::Serialize + ?Sized)) {
    serde_json::to_writer(out, value).expect("a scalar can be written to memory");
}

/// The date and time that is `nanos` nanoseconds after the start of 1970.
pub fn date_time(nanos: i128) -> Result<DateTime, &'static str> {
    SignedDuration::try_from_nanos_i128(nanos)
        .and_then(|since| EPOCH.checked_add(since).ok())
        .filter(|time| 1 <= time.year())
        .ok_or("a time outside the years 1 to 9999")
}

/// Parses a date and time with an offset, as nanoseconds after the start of 1970. The offset, or
/// `UTC`, may follow a space. Unlike `jiff::Timestamp`, this covers the last day of 9999.
pub fn parse_time(text: &str) -> Option<i128> {
    let text: Cow<'_, str> = match text.rsplit_once(' ') {
        Some((local, "UTC")) => [local, "Z"].concat().into(),
        Some((local, offset)) if offset.starts_with(['+', '-']) => [local, offset].concat().into(),
        _ => text.into(),
    };
    let pieces = Pieces::parse(text.as_bytes()).ok()?;
    let local = pieces.date().to_datetime(pieces.time()?).duration_since(EPOCH);
    Some(local.as_nanos() - i128::from(pieces.to_numeric_offset()?.seconds()) * 1_000_000_000)
}

/// Appends a time as the client libraries write it: with six fractional digits, so that indexes
/// sort it correctly. A time that needs nine digits keeps them.
pub fn push_time(out: &mut Vec<u8>, nanos: i128, is_utc: bool) -> Result<(), &'static str> {
    let (time, zone) = (date_time(nanos)?, if is_utc { "Z" } else { "" });
    let digits = if nanos % 1000 == 0 { 6 } else { 9 };
    write!(out, "\"{time:.digits$}{zone}\"").map_err(|_| "a time that cannot be written")
}

/// Finds the end of an object or array in a stream that is split at arbitrary points.
#[derive(Debug, Default)]
pub struct Brackets {
    depth: usize,
    is_quoted: bool,
    is_escaped: bool,
}

impl Brackets {
    /// Returns the length of the value's last part, or `None` if the value continues after `data`.
    /// The first part must begin with the opening bracket.
    pub fn end(&mut self, data: &[u8]) -> Option<usize> {
        for (at, byte) in data.iter().enumerate() {
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'"' => self.is_quoted ^= true,
                b'\\' => self.is_escaped = self.is_quoted,
                _ if self.is_quoted => {}
                b'{' | b'[' => self.depth += 1,
                b'}' | b']' => {
                    self.depth -= 1;
                    if self.depth == 0 {
                        return Some(at + 1);
                    }
                }
                _ => {}
            }
        }
        None
    }
}
