//! Validates quoting in a CSV file before it reaches the CSV parser. The parser reads an unclosed
//! quote as a field that extends to the end of the file, and treats an extra quote as text. Without
//! this check, rows could be silently lost or merged.

use std::io::{self, Read};

/// A reader that validates CSV quoting while passing its input through unchanged.
///
/// # Errors
///
/// [`io::ErrorKind::InvalidData`] with the line number, if quotes violate RFC 4180 or a field is
/// too long.
pub struct Quotes<R> {
    input: R,
    /// Maximum number of bytes in a quoted field.
    field_bytes_max: usize,
    /// Number of bytes read.
    at: u64,
    line: u64,
    place: QuotePlace,
}

enum QuotePlace {
    /// At the start of a field.
    Begin,
    Plain,
    /// Inside a quoted field. Tracks the line on which the field started and its length so far.
    Quoted {
        line: u64,
        bytes: usize,
    },
    /// Just after a quote within a quoted field. That quote either ends the field or is the first
    /// half of an escaped quote.
    Behind {
        line: u64,
        bytes: usize,
    },
}

impl<R: Read> Quotes<R> {
    pub fn new(input: R, field_bytes_max: usize) -> Quotes<R> {
        Quotes { input, field_bytes_max, at: 0, line: 1, place: QuotePlace::Begin }
    }

    fn step(&mut self, byte: u8) -> Result<(), String> {
        // A byte order mark is not part of a field.
        let is_mark = self.at < 3 && 0x80 <= byte;
        self.at += 1;
        self.line += u64::from(byte == b'\n');
        let ends = matches!(byte, b',' | b'\r' | b'\n');
        self.place = match self.place {
            QuotePlace::Begin if byte == b'"' => QuotePlace::Quoted { line: self.line, bytes: 0 },
            QuotePlace::Begin if is_mark => QuotePlace::Begin,
            QuotePlace::Begin | QuotePlace::Plain if ends => QuotePlace::Begin,
            QuotePlace::Begin | QuotePlace::Plain => QuotePlace::Plain,
            QuotePlace::Quoted { line, bytes } if byte == b'"' => QuotePlace::Behind { line, bytes },
            QuotePlace::Quoted { line, bytes } if bytes < self.field_bytes_max => {
                QuotePlace::Quoted { line, bytes: bytes + 1 }
            }
            QuotePlace::Quoted { line, .. } => {
                let most = self.field_bytes_max;
                return Err(format!(
                    "the quoted field that begins on line {line} is longer than {most} bytes; check for an \
                     unmatched quote"
                ));
            }
            QuotePlace::Behind { line, bytes } if byte == b'"' => {
                QuotePlace::Quoted { line, bytes: bytes + 1 }
            }
            QuotePlace::Behind { .. } if ends => QuotePlace::Begin,
            QuotePlace::Behind { line, .. } => {
                let at = self.line;
                return Err(format!(
                    "line {at}: there is text after the closing quote of a field that begins on line \
                     {line}; escape quotes within a field by doubling them"
                ));
            }
        };
        Ok(())
    }
}

impl<R: Read> Read for Quotes<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let wrong = |text| io::Error::new(io::ErrorKind::InvalidData, text);
        let count = self.input.read(out)?;
        if let (0, false, QuotePlace::Quoted { line, .. }) = (count, out.is_empty(), &self.place) {
            return Err(wrong(format!("the quoted field that begins on line {line} has no closing quote")));
        }
        out[..count].iter().try_for_each(|byte| self.step(*byte)).map_err(wrong)?;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<String, String> {
        let mut out = String::new();
        let read = Quotes::new(text.as_bytes(), 20).read_to_string(&mut out);
        read.map(|_| out).map_err(|error| error.to_string())
    }

    #[test]
    fn quotes_as_they_should_be_pass_unchanged() {
        for text in [
            "",
            "a,b\n1,2",
            "\"a\",\"b\"\r\n\"1\n,\",\"say \"\"so\"\"\"\n",
            "\u{feff}\"a,\"\"x\",b\n",
            "5\" pipe,6\"\n",
            "\"\",\"\"",
        ] {
            assert_eq!(read(text).as_deref(), Ok(text));
        }
    }

    #[test]
    fn a_quote_that_would_swallow_rows_is_named_with_its_line() {
        for (text, said) in [
            ("id,size\n1,\"5 in\n2,7 in\n", "on line 2 has no closing quote"),
            ("id,size\n1,\"5 in\n2,\"7 in\n", "line 3: there is text after"),
            ("a\n\"123456789012345678901\"\n", "longer than 20 bytes"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(said), "{error}");
        }
    }
}
