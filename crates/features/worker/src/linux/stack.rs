//! Formats stack traces, and translates their locations through an inline source map (ECMA-426).
//!
//! The map is decoded at the first error. A map that is malformed or too large is ignored.

use std::cell::OnceCell;

use base64::prelude::{BASE64_STANDARD, Engine};
use sourcemap::SourceMap;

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
        let map = self.map.get_or_init(|| decode_map(&self.code)).as_ref()?;
        // QuickJS counts bytes from 1, whereas source maps count UTF-16 code units from 0.
        let line = line.checked_sub(1)?;
        let text = self.code.lines().nth(line as usize)?;
        let before = &text[..text.floor_char_boundary(column.saturating_sub(1) as usize)];
        let column = if before.is_ascii() { before.len() } else { before.encode_utf16().count() };
        let token = map.lookup_token(line, column as u32).filter(|token| token.get_dst_line() == line);
        // A column within the indentation belongs to the line's first token.
        let token = token.or_else(|| map.tokens().find(|token| token.get_dst_line() == line))?;
        let name = token.get_source()?;
        let printable = name.len() <= NAME_BYTES_MAX && !name.contains(char::is_control);
        // In a malformed map, negative positions wrap around.
        let [line, column] = [token.get_src_line(), token.get_src_col()].map(i32::try_from);
        let (line, column) = (i64::from(line.ok()?) + 1, i64::from(column.ok()?) + 1);
        printable.then(|| format!("{name}:{line}:{column}"))
    }
}

/// Returns the base64 text of the source map in the last line of `code`.
fn inline_map(code: &str) -> Option<&str> {
    let last = code.trim_ascii_end().rsplit('\n').next()?;
    let url = last.strip_prefix("//# sourceMappingURL=data:application/json;")?;
    let base64 = url.trim_start_matches("charset=utf-8;").strip_prefix("base64,")?;
    (base64.len() <= MAP_BYTES_MAX).then_some(base64)
}

fn decode_map(code: &str) -> Option<SourceMap> {
    SourceMap::from_slice(&BASE64_STANDARD.decode(inline_map(code)?).ok()?).ok()
}
