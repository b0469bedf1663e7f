//! Splits text into records and cells with `csv-core`, and keeps what a CSV parser discards: which
//! cells were quoted, and the line that an editor shows.
//!
//! The parser accepts text after a closing quote, which could silently merge rows. Such a record is
//! marked as faulty.

use crate::source::{LINE_BYTES_MAX, UTF8_BOM, malformed};
use csv_core::{ReadFieldResult, Reader, ReaderBuilder};
use std::io::{self, Read};
use std::ops::Range;

/// Room for the largest value with all its quotes doubled, and for its key.
const RECORD_BYTES_MAX: usize = LINE_BYTES_MAX + (1 << 20);
const READ_BYTES_MIN: usize = 64 << 10;
/// The remedy for a misplaced quote in a file with tabs.
pub const NAME_POSTGRES: &str = "; if psql wrote the file, add --format postgres";

/// How cells are separated.
#[derive(Debug, Clone, Copy)]
pub struct Dialect {
    pub delimiter: u8,
    /// Whether this is PostgreSQL's text format, which has backslash escapes instead of quotes.
    pub is_postgres: bool,
}

impl Dialect {
    /// What to add to an error about quotes.
    pub fn quote_remedy(self) -> &'static str {
        if self.delimiter == b'\t' { NAME_POSTGRES } else { "" }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Cell<'a> {
    /// The content, without quotes but with backslash escapes.
    pub bytes: &'a [u8],
    pub is_quoted: bool,
}

impl Cell<'_> {
    /// Whether the cell is not quoted, and begins or ends with white space.
    pub fn is_padded(&self) -> bool {
        !self.is_quoted && self.bytes.trim_ascii().len() != self.bytes.len()
    }
}

#[derive(Debug, Default)]
pub struct Record {
    /// The line on which the record starts.
    pub line: u64,
    /// Whether text follows the closing quote of a cell.
    pub has_stray_quote: bool,
    /// Whether there are spaces outside the quotes of a cell.
    pub is_padded: bool,
    bytes: Vec<u8>,
    cells: Vec<(Range<usize>, bool)>,
}

impl Record {
    pub fn cells(&self) -> impl ExactSizeIterator<Item = Cell<'_>> + Clone {
        self.cells
            .iter()
            .map(|(range, is_quoted)| Cell { bytes: &self.bytes[range.clone()], is_quoted: *is_quoted })
    }

    /// The cells as text, without the spaces around those that are not quoted.
    pub fn names(&self) -> Vec<String> {
        let bytes =
            self.cells().map(|cell| if cell.is_quoted { cell.bytes } else { cell.bytes.trim_ascii() });
        bytes.map(|bytes| String::from_utf8_lossy(bytes).into_owned()).collect()
    }
}

pub struct Records<R> {
    input: R,
    dialect: Dialect,
    parser: Reader,
    /// Input, of which the bytes from `at` on have not been parsed.
    window: Vec<u8>,
    at: usize,
    is_ended: bool,
    line: u64,
    is_after_cr: bool,
    pub record: Record,
}

impl<R: Read> Records<R> {
    pub fn new(input: R, dialect: Dialect) -> Records<R> {
        Records {
            input,
            dialect,
            parser: ReaderBuilder::new().delimiter(dialect.delimiter).quoting(!dialect.is_postgres).build(),
            window: Vec::new(),
            at: 0,
            is_ended: false,
            line: 1,
            is_after_cr: false,
            record: Record::default(),
        }
    }

    /// Reads the next record that has any content. Returns `false` at the end of the input.
    pub fn advance(&mut self) -> io::Result<bool> {
        loop {
            let breaks =
                self.window[self.at..].iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count();
            self.consume(breaks);
            // Each of several concatenated files may have a byte order mark.
            if !self.dialect.is_postgres && self.window[self.at..].starts_with(UTF8_BOM) {
                self.consume(UTF8_BOM.len());
                continue;
            }
            self.record.line = self.line;
            if let Some(bytes) = self.parse() {
                self.consume(bytes);
                if self.record.cells().any(|cell| !cell.bytes.trim_ascii().is_empty()) {
                    return Ok(true);
                }
            } else if !self.is_ended && self.window.len() - self.at <= RECORD_BYTES_MAX {
                self.parser.reset();
                self.refill()?;
            } else if self.at == self.window.len() {
                return Ok(false);
            } else {
                let limit =
                    if self.is_ended { String::new() } else { format!(" within {RECORD_BYTES_MAX} bytes") };
                let (line, remedy) = (self.line, self.dialect.quote_remedy());
                return Err(malformed(format!(
                    "a field in the row on line {line} has no closing quote{limit}{remedy}"
                )));
            }
        }
    }

    /// Parses a record, and returns its length. `None` if the window does not have all of it.
    fn parse(&mut self) -> Option<usize> {
        let (input, record) = (&self.window[self.at..], &mut self.record);
        record.cells.clear();
        (record.has_stray_quote, record.is_padded) = (false, false);
        let (mut read, mut written) = (0, 0);
        let is_padding = |byte: &&u8| **byte == b' ' && self.dialect.delimiter != b' ';
        loop {
            let spaces = input[read..].iter().take_while(is_padding).count();
            let is_quoted = *input.get(read + spaces)? == b'"' && !self.dialect.is_postgres;
            if is_quoted {
                read += spaces;
            }
            let (result, length, content) =
                self.parser.read_field(&input[read..], &mut record.bytes[written..]);
            let ReadFieldResult::Field { record_end } = result else { return None };
            let mut end = written + content;
            if is_quoted {
                let raw = &input[read..read + length - 1];
                let trailing = raw.iter().rev().take_while(is_padding).count();
                let raw = &raw[..raw.len() - trailing];
                end -= trailing;
                let doubled = memchr::memchr_iter(b'"', &record.bytes[written..end]).count();
                record.has_stray_quote |= !raw.ends_with(b"\"") || raw.len() != end - written + doubled + 2;
                record.is_padded |= 0 < spaces + trailing;
            }
            record.cells.push((written..end, is_quoted));
            (read, written) = (read + length, end);
            if record_end {
                return Some(read);
            }
        }
    }

    /// Skips bytes, and counts LF, CR LF and CR as one line break each.
    fn consume(&mut self, bytes: usize) {
        let skipped = &self.window[self.at..self.at + bytes];
        for at in memchr::memchr2_iter(b'\r', b'\n', skipped) {
            let is_after_cr = at.checked_sub(1).map_or(self.is_after_cr, |before| skipped[before] == b'\r');
            self.line += u64::from(skipped[at] == b'\r' || !is_after_cr);
        }
        self.is_after_cr = skipped.last().map_or(self.is_after_cr, |last| *last == b'\r');
        self.at += bytes;
    }

    /// Reads more input. A long record doubles the window, so that it is parsed only a few times.
    fn refill(&mut self) -> io::Result<()> {
        self.window.drain(..self.at);
        self.at = 0;
        let wanted = self.window.len().max(READ_BYTES_MIN);
        if self.input.by_ref().take(wanted as u64).read_to_end(&mut self.window)? < wanted {
            self.is_ended = true;
            self.window.push(b'\n');
        }
        self.record.bytes.resize(self.window.len() + 1, 0);
        Ok(())
    }
}
