//! Splits a stream of JSON into the texts of its objects: by lines, or by matching brackets.

use crate::complaints::BadLine;
use crate::json_text::Brackets;
use crate::source::{LINE_BYTES_MAX, UTF8_BOM, malformed};
use std::io::{self, BufRead};

/// Where one object ends and the next begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Framing {
    Lines,
    /// Objects follow each other, in arrays or outside them.
    Brackets,
}

/// The text of an object, and the line on which it starts.
pub type ObjectText = (u64, Vec<u8>);

pub struct Splitter<R> {
    input: R,
    pub framing: Framing,
    /// The number of line breaks read.
    breaks: u64,
    is_in_array: bool,
    /// Whether a line began with a byte order mark, as in concatenated files.
    pub has_marked_line: bool,
}

impl<R: BufRead> Splitter<R> {
    pub fn new(input: R, framing: Framing) -> Splitter<R> {
        Splitter { input, framing, breaks: 0, is_in_array: false, has_marked_line: false }
    }

    /// Returns the next text, which has not been validated.
    pub fn next(&mut self) -> io::Result<Option<Result<ObjectText, BadLine>>> {
        if self.framing == Framing::Brackets {
            return Ok(self.object()?.map(Ok));
        }
        loop {
            self.breaks += 1;
            let line = self.breaks;
            let mut read = read_line(&mut self.input, LINE_BYTES_MAX)?;
            if let LineRead::Line(bytes) = &mut read
                && bytes.starts_with(UTF8_BOM)
            {
                bytes.drain(..UTF8_BOM.len());
                self.has_marked_line = true;
            }
            return Ok(match read {
                LineRead::End => None,
                LineRead::Line(bytes) if bytes.iter().all(u8::is_ascii_whitespace) => continue,
                LineRead::Line(bytes) => Some(Ok((line, bytes))),
                LineRead::TooLong(bytes) => {
                    let reason = format!("the line is {bytes} bytes long; the limit is {LINE_BYTES_MAX}");
                    Some(Err(BadLine { line, reason }))
                }
            });
        }
    }

    fn object(&mut self) -> io::Result<Option<ObjectText>> {
        loop {
            match (self.input.fill_buf()?.first(), self.is_in_array) {
                (None, false) => return Ok(None),
                (None, true) => {
                    return Err(malformed(
                        "the JSON array has no closing bracket; the file is incomplete".into(),
                    ));
                }
                (Some(b'{'), _) => break,
                (Some(b'\n'), _) => self.breaks += 1,
                (Some(b' ' | b'\t' | b'\r' | b','), _) => {}
                (Some(b'['), false) | (Some(b']'), true) => self.is_in_array ^= true,
                (Some(_), _) => {
                    let mut mark = [0; UTF8_BOM.len()];
                    if self.input.read_exact(&mut mark).is_ok() && mark == UTF8_BOM {
                        continue;
                    }
                    return Err(malformed(format!("line {}: expected a JSON object", self.breaks + 1)));
                }
            }
            self.input.consume(1);
        }
        let (line, mut text, mut brackets) = (self.breaks + 1, Vec::new(), Brackets::default());
        loop {
            let chunk = self.input.fill_buf()?;
            if chunk.is_empty() || LINE_BYTES_MAX < text.len() {
                return Err(malformed(format!(
                    "the object that begins on line {line} does not end within the file, or within \
                     {LINE_BYTES_MAX} bytes; check its quotes and brackets"
                )));
            }
            let end = brackets.end(chunk);
            let used = end.unwrap_or(chunk.len());
            text.extend_from_slice(&chunk[..used]);
            self.input.consume(used);
            if end.is_some() {
                self.breaks += memchr::memchr_iter(b'\n', &text).count() as u64;
                return Ok(Some((line, text)));
            }
        }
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
        let (part, used) = match memchr::memchr(b'\n', chunk) {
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Cursor;

    #[test]
    fn a_line_past_the_limit_is_skipped_whole() {
        let mut input = Cursor::new(b"aaaaaaaaaa\nbb\r\ncccc".to_vec());
        let mut small = io::BufReader::with_capacity(3, &mut input);
        assert!(matches!(read_line(&mut small, 4).unwrap(), LineRead::TooLong(10)));
        assert!(matches!(read_line(&mut small, 4).unwrap(), LineRead::Line(l) if l == b"bb"));
        assert!(matches!(read_line(&mut small, 4).unwrap(), LineRead::Line(l) if l == b"cccc"));
        assert!(matches!(read_line(&mut small, 4).unwrap(), LineRead::End));
    }
}
