//! Parses a file into rows: JSON Lines, CSV, and the output of `skein export`.

use crate::complaints::{BadLine, Complaints};
use crate::counted::Counted;
use crate::quotes::Quotes;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::{Deserializer as _, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;
use skein_model::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use skein_model::{ContentType, Ttl, TxClock, Value};
use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io::{self, BufRead, BufReader, Read};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Format of a file to import.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, serde::Serialize, Deserialize)]
pub enum Format {
    /// One JSON object per line; the line is stored as it is, byte for byte
    Jsonl,
    /// Comma-separated values with a header; each row becomes a JSON object of strings
    Csv,
    /// Lines written by `skein export`, each with key and value
    Rows,
}

/// Longest line that is read, in bytes: the largest value, and as much again for key and escapes.
const LINE_BYTES_MAX: usize = 2 * VALUE_BYTES_MAX;
/// Number of lines that are checked before the import starts. If all of them are bad, the command
/// is wrong, not the lines.
const AHEAD_MAX: usize = 100;
/// Limit for the values buffered during that check, in bytes. The last one may exceed it.
const AHEAD_BYTES_MAX: usize = 1 << 20;
/// Number of members or columns that an error message lists.
const NAMES_MAX: usize = 12;

/// A row of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Row {
    /// Line number, from 1. For CSV, the line on which the record starts.
    pub line: u64,
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Value,
    /// The TTL of an exported row. `None` for other rows, which get the table's.
    pub ttl: Option<Option<Ttl>>,
}

/// Rows and bad lines in the order of the file.
pub trait Source: Send {
    /// Returns the next row or bad line, or `None` at the end. An error concerns the whole file,
    /// not a line.
    fn next(&mut self) -> io::Result<Option<Result<Row, BadLine>>>;

    /// The format of the file. Final once the first line has been read.
    fn format(&self) -> Format;
}

/// Reads rows from `input`, with `field` as the key, and adds the bytes that it reads to
/// `read_bytes`. Without a format, the first line shows whether `skein export` wrote the file.
pub fn open(
    input: Box<dyn Read + Send>,
    read_bytes: Arc<AtomicU64>,
    format: Option<Format>,
    field: Option<&str>,
    numbers: bool,
) -> io::Result<Box<dyn Source>> {
    let input = BufReader::with_capacity(1 << 16, Counted { inner: input, bytes: read_bytes });
    let field = field.map(str::to_owned);
    Ok(match format {
        Some(Format::Csv) => Box::new(Csv::open(input, field.as_deref(), numbers)?),
        _ => Box::new(Lines { input, line: 0, format, field }),
    })
}

/// A source whose first rows have been read and buffered.
pub struct Ahead {
    read: VecDeque<Result<Row, BadLine>>,
    rest: Box<dyn Source>,
}

/// Reads the first lines. Stops at the first row or, with `further`, continues to find errors that
/// would end the import. If there is no valid row, returns the bad lines, and nothing should be
/// imported.
pub fn look_ahead(mut source: Box<dyn Source>, further: bool) -> io::Result<Result<Ahead, Complaints>> {
    let (mut read, mut bad) = (VecDeque::new(), Complaints::default());
    let (mut rows, mut bytes) = (0, 0);
    while let Some(next) = source.next()? {
        match &next {
            Ok(row) => (rows, bytes) = (rows + 1, bytes + row.value.bytes.len()),
            Err(line) => bad.add(line.clone()),
        }
        read.push_back(next);
        let is_enough = rows != 0 && !further;
        if is_enough || AHEAD_MAX <= read.len() || AHEAD_BYTES_MAX <= bytes {
            break;
        }
    }
    Ok(if rows == 0 && !read.is_empty() { Err(bad) } else { Ok(Ahead { read, rest: source }) })
}

impl Source for Ahead {
    fn next(&mut self) -> io::Result<Option<Result<Row, BadLine>>> {
        match self.read.pop_front() {
            Some(next) => Ok(Some(next)),
            None => self.rest.next(),
        }
    }

    fn format(&self) -> Format {
        self.rest.format()
    }
}

struct Lines<R> {
    input: R,
    line: u64,
    /// `None` until the first line has been read.
    format: Option<Format>,
    field: Option<String>,
}

impl<R> Lines<R> {
    fn row(&mut self, line: Vec<u8>) -> io::Result<Result<Row, String>> {
        let is_exported = match self.format {
            Some(format) => format == Format::Rows,
            None => is_exported(&line),
        };
        if is_exported {
            self.format = Some(Format::Rows);
            return Ok(exported_row(self.line, line));
        }
        let Some(field) = &self.field else { return Err(no_key("field", "line", &members(&line))) };
        self.format = Some(Format::Jsonl);
        Ok(object_row(self.line, line, field))
    }
}

fn no_key(what: &str, place: &str, names: &[String]) -> io::Error {
    let has =
        if names.is_empty() { String::new() } else { format!("; the first {place} has {}", some(names)) };
    let text = format!("use --key to name the {what} that contains the row's key{has}");
    io::Error::new(io::ErrorKind::InvalidInput, text)
}

/// Lists the first names.
fn some(names: &[String]) -> String {
    let mut text = names.iter().take(NAMES_MAX).map(|name| clip(name)).collect::<Vec<_>>().join(", ");
    if NAMES_MAX < names.len() {
        text.push_str(" and others");
    }
    text
}

/// Shortens a text for an error message.
pub fn clip(text: &str) -> String {
    let mut short: String = text.chars().take(40).collect();
    if short.len() < text.len() {
        short.push('…');
    }
    short
}

/// The member names of a JSON object. Empty for other values.
fn members(line: &[u8]) -> Vec<String> {
    let object: Result<BTreeMap<String, IgnoredAny>, _> = serde_json::from_slice(line);
    object.map(|members| members.into_keys().collect()).unwrap_or_default()
}

impl<R: BufRead + Send> Source for Lines<R> {
    fn next(&mut self) -> io::Result<Option<Result<Row, BadLine>>> {
        loop {
            let read = read_line(&mut self.input, LINE_BYTES_MAX)?;
            self.line += 1;
            let row = match read {
                LineRead::End => return Ok(None),
                LineRead::TooLong(bytes) => {
                    Err(format!("the line is {bytes} bytes long; the limit is {LINE_BYTES_MAX}"))
                }
                LineRead::Line(mut bytes) => {
                    if self.line == 1 && bytes.starts_with(b"\xef\xbb\xbf") {
                        bytes.drain(..3);
                    }
                    if bytes.iter().all(u8::is_ascii_whitespace) {
                        continue;
                    }
                    self.row(bytes)?
                }
            };
            let line = self.line;
            return Ok(Some(row.map_err(|reason| BadLine { line, reason })));
        }
    }

    fn format(&self) -> Format {
        self.format.unwrap_or(Format::Jsonl)
    }
}

enum LineRead {
    Line(Vec<u8>),
    TooLong(u64),
    End,
}

/// Reads a line without its line break (`\n` or `\r\n`). A line longer than `max` bytes is skipped.
fn read_line(input: &mut impl BufRead, max: usize) -> io::Result<LineRead> {
    let mut line = Vec::new();
    let mut bytes = 0u64;
    let mut ended = false;
    while !ended {
        let chunk = input.fill_buf()?;
        if chunk.is_empty() {
            if bytes == 0 {
                return Ok(LineRead::End);
            }
            break;
        }
        let (part, used) = match chunk.iter().position(|b| *b == b'\n') {
            Some(end) => {
                ended = true;
                (&chunk[..end], end + 1)
            }
            None => (chunk, chunk.len()),
        };
        bytes += part.len() as u64 + u64::from(ended);
        if line.len() + part.len() <= max {
            line.extend_from_slice(part);
        } else {
            // The line is too long: free the memory, and only count the rest.
            line = Vec::new();
        }
        input.consume(used);
    }
    let length = bytes - u64::from(ended);
    if length > max as u64 {
        return Ok(LineRead::TooLong(length));
    }
    if line.last() == Some(&b'\r') {
        line.pop();
    }
    Ok(LineRead::Line(line))
}

/// Parses a JSON object into a row. The value is the line itself, byte for byte.
fn object_row(number: u64, line: Vec<u8>, field: &str) -> Result<Row, String> {
    let line = Bytes::from(line);
    let text = std::str::from_utf8(&line)
        .map_err(|e| format!("the line is not valid UTF-8 after byte {}", e.valid_up_to()))?;
    let mut json = serde_json::Deserializer::from_str(text);
    let found = json.deserialize_any(FieldOf { field }).and_then(|found| json.end().map(|()| found));
    let raw = match found.map_err(|e| describe(&e))? {
        FoundRow::Once(raw) => raw,
        FoundRow::Missing => {
            let names = members(&line);
            let has = if names.is_empty() { "no fields".to_owned() } else { some(&names) };
            return Err(format!("missing field {field:?}; the object has {has}"));
        }
        FoundRow::Twice => return Err(format!("duplicate field {field:?}")),
        FoundRow::NotAnObject => return Err("the line is not a JSON object".to_owned()),
    };
    let key = key_text(raw.get()).ok_or_else(|| format!("{field:?} is neither a string nor a number"))?;
    if key.is_empty() {
        return Err(format!("{field:?} is empty"));
    }
    row(number, key, line.slice_ref(text.trim().as_bytes()))
}

/// Removes serde_json's own line number, which is always 1.
fn describe(error: &serde_json::Error) -> String {
    let text = error.to_string();
    match text.rfind(" at line 1 column ") {
        Some(at) => format!("{} at column {}", &text[..at], error.column()),
        None => text,
    }
}

/// The contents of a JSON string, or a number as written.
fn key_text(raw: &str) -> Option<String> {
    match raw.as_bytes().first()? {
        b'"' => serde_json::from_str(raw).ok(),
        b'-' | b'0'..=b'9' => Some(raw.to_owned()),
        _ => None,
    }
}

fn row(line: u64, key: String, json: Bytes) -> Result<Row, String> {
    check_sizes(key.len(), json.len())?;
    Ok(Row {
        line,
        key: key.into(),
        value: Value { content_type: ContentType::Json, bytes: json },
        ttl: None,
    })
}

fn check_sizes(key: usize, value: usize) -> Result<(), String> {
    if KEY_BYTES_MAX < key {
        return Err(format!("the key is {key} bytes long; the limit is {KEY_BYTES_MAX}"));
    }
    if VALUE_BYTES_MAX < value {
        return Err(format!("the value is {value} bytes long; the limit is {VALUE_BYTES_MAX}"));
    }
    Ok(())
}

enum FoundRow {
    Once(Box<RawValue>),
    Missing,
    Twice,
    NotAnObject,
}

/// Extracts one member of an object, and validates the rest without storing it.
struct FieldOf<'a> {
    field: &'a str,
}

impl<'de> Visitor<'de> for FieldOf<'_> {
    type Value = FoundRow;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<FoundRow, A::Error> {
        let mut found = FoundRow::Missing;
        while let Some(name) = map.next_key::<std::borrow::Cow<'de, str>>()? {
            if name != self.field {
                map.next_value::<IgnoredAny>()?;
                continue;
            }
            let raw = map.next_value::<Box<RawValue>>()?;
            found = if matches!(found, FoundRow::Missing) { FoundRow::Once(raw) } else { FoundRow::Twice };
        }
        Ok(found)
    }

    fn visit_seq<A: serde::de::SeqAccess<'de>>(self, mut seq: A) -> Result<FoundRow, A::Error> {
        while seq.next_element::<IgnoredAny>()?.is_some() {}
        Ok(FoundRow::NotAnObject)
    }
    fn visit_bool<E>(self, _: bool) -> Result<FoundRow, E> {
        Ok(FoundRow::NotAnObject)
    }
    fn visit_i64<E>(self, _: i64) -> Result<FoundRow, E> {
        Ok(FoundRow::NotAnObject)
    }
    fn visit_u64<E>(self, _: u64) -> Result<FoundRow, E> {
        Ok(FoundRow::NotAnObject)
    }
    fn visit_f64<E>(self, _: f64) -> Result<FoundRow, E> {
        Ok(FoundRow::NotAnObject)
    }
    fn visit_str<E>(self, _: &str) -> Result<FoundRow, E> {
        Ok(FoundRow::NotAnObject)
    }
    fn visit_unit<E>(self) -> Result<FoundRow, E> {
        Ok(FoundRow::NotAnObject)
    }
}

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
}

/// Whether `skein export` wrote the line. Its times are in microseconds, in a range that no other
/// common unit reaches.
fn is_exported(line: &[u8]) -> bool {
    const YEAR_2001: u64 = 1_000_000_000_000_000;
    const YEAR_2286: u64 = 10_000_000_000_000_000;
    let form: Result<ExportedForm, _> = serde_json::from_slice(line);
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

/// The bytes of JSON, apart from the white space between its tokens.
fn without_white_space(json: &[u8]) -> impl Iterator<Item = u8> {
    let (mut is_quoted, mut is_escaped) = (false, false);
    json.iter().copied().filter(move |byte| {
        is_quoted ^= *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        is_quoted || !byte.is_ascii_whitespace()
    })
}

fn exported_row(line: u64, bytes: Vec<u8>) -> Result<Row, String> {
    let bytes = Bytes::from(bytes);
    let text = std::str::from_utf8(&bytes)
        .map_err(|e| format!("the line is not valid UTF-8 after byte {}", e.valid_up_to()))?;
    let parsed: Exported<'_> = serde_json::from_str(text).map_err(|e| describe(&e))?;
    let decode = |name: &str, text: &str| {
        STANDARD.decode(text).map(Bytes::from).map_err(|e| format!("field {name:?} is not valid base64: {e}"))
    };
    if let Some(size) = parsed.clipped {
        return Err(format!(
            "the line does not include the row's value ({size} bytes); write this row with `skein put`"
        ));
    }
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
    Ok(Row { line, key, value, ttl: Some(ttl.map(|ttl| in_real_time(ttl, parsed.time))) })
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

struct Csv<R> {
    reader: csv::Reader<Quotes<R>>,
    /// Column names as JSON strings.
    names: Vec<String>,
    key_column: usize,
    numbers: bool,
    record: csv::ByteRecord,
}

impl<R: BufRead + Send> Csv<R> {
    fn open(input: R, field: Option<&str>, numbers: bool) -> io::Result<Csv<R>> {
        let mut reader =
            csv::ReaderBuilder::new().flexible(false).from_reader(Quotes::new(input, LINE_BYTES_MAX));
        let header = reader.headers().map_err(io::Error::from)?.clone();
        let header: Vec<&str> = header
            .iter()
            .enumerate()
            .map(|(i, n)| if i == 0 { n.trim_start_matches('\u{feff}') } else { n })
            .collect();
        let wrong = |text: String| io::Error::new(io::ErrorKind::InvalidData, text);
        let Some(field) = field else {
            let names: Vec<String> = header.iter().map(|name| (*name).to_owned()).collect();
            return Err(no_key("column", "line", &names));
        };
        let columns: Vec<usize> = (0..header.len()).filter(|i| header[*i] == field).collect();
        let key_column = match columns[..] {
            [only] => only,
            [] => {
                return Err(wrong(format!(
                    "the CSV header has no column {field:?}; its columns are {}",
                    header.join(", ")
                )));
            }
            _ => return Err(wrong(format!("the CSV header has more than one column {field:?}"))),
        };
        let mut seen = std::collections::HashSet::new();
        if let Some(name) = header.iter().find(|name| !seen.insert(**name)) {
            return Err(wrong(format!(
                "the CSV header has more than one column {name:?}, but JSON field names must be unique; \
                 rename the columns"
            )));
        }
        let names = header.iter().map(serde_json::to_string).collect::<Result<_, _>>()?;
        Ok(Csv { reader, names, key_column, numbers, record: csv::ByteRecord::new() })
    }

    fn row(&self, line: u64) -> Result<Row, String> {
        let cell = |at: usize| {
            std::str::from_utf8(&self.record[at])
                .map_err(|_| format!("column {} is not valid UTF-8", self.names[at]))
        };
        let mut value = Vec::with_capacity(self.record.as_slice().len() * 2);
        for (at, name) in self.names.iter().enumerate() {
            value.push(if at == 0 { b'{' } else { b',' });
            value.extend_from_slice(name.as_bytes());
            value.push(b':');
            let text = cell(at)?;
            if self.numbers && is_json_number(text) {
                value.extend_from_slice(text.as_bytes());
            } else {
                serde_json::to_writer(&mut value, text).map_err(|e| e.to_string())?;
            }
        }
        value.push(b'}');
        match cell(self.key_column)? {
            "" => Err(format!("column {} is empty", self.names[self.key_column])),
            key => row(line, key.to_owned(), value.into()),
        }
    }
}

impl<R: BufRead + Send> Source for Csv<R> {
    fn next(&mut self) -> io::Result<Option<Result<Row, BadLine>>> {
        match self.reader.read_byte_record(&mut self.record) {
            Ok(false) => Ok(None),
            Ok(true) => {
                let line = self.record.position().map_or(0, csv::Position::line);
                Ok(Some(self.row(line).map_err(|reason| BadLine { line, reason })))
            }
            Err(e) => match e.kind() {
                csv::ErrorKind::UnequalLengths { pos, expected_len, len } => {
                    let reason = format!("the line has {len} columns, but the header has {expected_len}");
                    Ok(Some(Err(BadLine { line: pos.as_ref().map_or(0, csv::Position::line), reason })))
                }
                _ => Err(e.into()),
            },
        }
    }

    fn format(&self) -> Format {
        Format::Csv
    }
}

/// Whether a field is a valid JSON number. `007` and `1e` are not and remain strings.
fn is_json_number(text: &str) -> bool {
    text.starts_with(|c: char| c == '-' || c.is_ascii_digit())
        && text.ends_with(|c: char| c.is_ascii_digit())
        && serde_json::from_str::<IgnoredAny>(text).is_ok()
}

#[cfg(test)]
mod tests;
