//! Formats stack traces, and translates their locations through an inline source map (ECMA-426).
//!
//! The map is decoded at the first error. A map that is malformed or too large is ignored.

use std::cell::OnceCell;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Deserialize;

/// The maximum size of a source map in base64, which bounds the time and memory used to decode it.
const MAP_BYTES_MAX: usize = 8 << 20;
/// The maximum size of a file name in a source map.
const NAME_BYTES_MAX: usize = 512;
/// The maximum number of frames in an error report.
const FRAMES_MAX: usize = 10;

/// Describes errors in terms of an app's source files.
pub struct StackFormatter {
    /// The name of the app's module.
    pub file: String,
    /// The module's code, or an empty string if it has no source map.
    code: String,
    map: OnceCell<Option<SourceMap>>,
}

impl StackFormatter {
    /// Creates a formatter for the module called `file`.
    pub fn new(file: String, code: &str) -> Self {
        let code = if inline_map(code).is_some() { code.to_owned() } else { String::new() };
        Self { file, code, map: OnceCell::new() }
    }

    /// Prefixes `text` with the innermost location, and appends the app's frames from `stack`.
    pub fn format(&self, text: &str, stack: &str) -> String {
        let (mut innermost, mut frames) = (None, String::new());
        for (function, location) in stack.lines().filter_map(|it| self.frame(it)).take(FRAMES_MAX) {
            if !function.is_empty() {
                frames.extend(["\n    at ", function, " (", &location, ")"]);
            }
            innermost.get_or_insert(location);
        }
        format!("{}: {text}{frames}", innermost.as_ref().unwrap_or(&self.file))
    }

    /// Returns the function and location of a frame in the app. A syntax error has no function.
    fn frame<'a>(&self, frame: &'a str) -> Option<(&'a str, String)> {
        let frame = frame.strip_prefix("    at ")?.trim_end_matches(')');
        let (function, location) = frame.rsplit_once(" (").unwrap_or(("", frame));
        let (line, column) = location.strip_prefix(self.file.as_str())?.strip_prefix(':')?.split_once(':')?;
        let original = self.original(line.parse().ok()?, column.parse().ok()?);
        Some((function, original.unwrap_or_else(|| location.to_owned())))
    }

    fn original(&self, line: u32, column: u32) -> Option<String> {
        let map = self.map.get_or_init(|| SourceMap::decode(inline_map(&self.code)?)).as_ref()?;
        // QuickJS counts bytes from 1, whereas source maps count UTF-16 code units from 0.
        let line = line.checked_sub(1)?;
        let text = self.code.lines().nth(line as usize)?;
        let before = &text[..text.floor_char_boundary(column.saturating_sub(1) as usize)];
        let column = if before.is_ascii() { before.len() } else { before.encode_utf16().count() };
        let after = map.segments.partition_point(|it| it.generated <= (line, column as u32));
        // A column within the indentation belongs to the line's first segment.
        let mut nearest = map.segments[after.saturating_sub(1)..].iter().take(2);
        let [source, line, column] = nearest.find(|it| it.generated.0 == line)?.original?;
        let name = map.sources.get(source as usize)?;
        let printable = name.len() <= NAME_BYTES_MAX && !name.contains(char::is_control);
        printable.then(|| format!("{name}:{}:{}", u64::from(line) + 1, u64::from(column) + 1))
    }
}

/// Returns the base64 text of the source map in the last line of `code`.
fn inline_map(code: &str) -> Option<&str> {
    let last = code.trim_ascii_end().rsplit('\n').next()?;
    let url = last.strip_prefix("//# sourceMappingURL=data:application/json;")?;
    let base64 = url.trim_start_matches("charset=utf-8;").strip_prefix("base64,")?;
    (base64.len() <= MAP_BYTES_MAX).then_some(base64)
}

struct SourceMap {
    sources: Vec<String>,
    /// In the order of the generated code.
    segments: Vec<Segment>,
}

struct Segment {
    /// The line and column at which the segment starts.
    generated: (u32, u32),
    /// The source index, line and column. Code that the bundler added has none.
    original: Option<[u32; 3]>,
}

impl SourceMap {
    fn decode(base64: &str) -> Option<Self> {
        #[derive(Deserialize)]
        struct Fields {
            sources: Vec<String>,
            mappings: String,
        }
        let Fields { sources, mappings } =
            serde_json::from_slice(&BASE64_STANDARD.decode(base64).ok()?).ok()?;
        let (mut segments, mut original) = (Vec::new(), [0_u32; 3]);
        let (mut rest, mut generated) = (mappings.as_bytes(), (0_u32, 0_u32));
        let has_field = |rest: &[u8]| !matches!(rest, [] | [b',' | b';', ..]);
        loop {
            if has_field(rest) {
                generated.1 = generated.1.checked_add(take_number(&mut rest)?.try_into().ok()?)?;
                let mapped = has_field(rest);
                if mapped {
                    for field in &mut original {
                        *field = field.checked_add_signed(take_number(&mut rest)?)?;
                    }
                }
                if has_field(rest) {
                    // The index of an identifier's name, which is not needed.
                    take_number(&mut rest)?;
                }
                segments.push(Segment { generated, original: mapped.then_some(original) });
            }
            match rest.split_off_first() {
                None => return Some(Self { sources, segments }),
                Some(b';') => generated = (generated.0 + 1, 0),
                Some(b',') => {}
                Some(_) => return None,
            }
        }
    }
}

/// Consumes a base64 variable-length quantity (VLQ), whose lowest bit is the sign.
fn take_number(rest: &mut &[u8]) -> Option<i32> {
    let mut bits = 0_u64;
    for position in 0..7 {
        let digit = match *rest.split_off_first()? {
            it @ b'A'..=b'Z' => it - b'A',
            it @ b'a'..=b'z' => it - b'a' + 26,
            it @ b'0'..=b'9' => it - b'0' + 52,
            b'+' => 62,
            b'/' => 63,
            _ => return None,
        };
        bits |= u64::from(digit & 31) << (5 * position);
        if digit < 32 {
            let magnitude = i32::try_from(bits >> 1).ok()?;
            return Some(if bits & 1 == 0 { magnitude } else { -magnitude });
        }
    }
    None
}
