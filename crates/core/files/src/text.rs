//! Reads the text files that people edit, such as schemas, access lists and `skein.toml`.
//!
//! The text is UTF-8, unless a byte order mark says that it is UTF-16 ("decode" in the WHATWG
//! Encoding Standard). Windows editors and PowerShell write such marks.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// A larger file was named by mistake.
const BYTES_MAX: u64 = 64 << 20;

/// Reads a text file, or standard input if the path is `-`.
///
/// # Errors
///
/// As for [`read_text_from`], with a limit of 64 MiB.
pub fn read_text(path: &Path) -> io::Result<String> {
    match path == Path::new("-") {
        true => read_text_from(io::stdin(), BYTES_MAX),
        false => read_text_from(File::open(path)?, BYTES_MAX),
    }
}

/// Reads all of `input` as text, without its byte order mark.
///
/// # Errors
///
/// [`io::ErrorKind::FileTooLarge`] if there are more than `bytes_max` bytes, and
/// [`io::ErrorKind::InvalidData`], with the line number, if they are not text.
pub fn read_text_from(input: impl Read, bytes_max: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    if bytes_max < input.take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)? as u64 {
        let why = format!("the file is larger than {bytes_max} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    if is_malformed {
        let line = text.split('\n').take_while(|line| !line.contains('\u{fffd}')).count() + 1;
        let why = format!("line {line} is not valid {}; save the file as UTF-8", encoding.name());
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    Ok(text.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_selects_the_encoding_and_is_removed() {
        let marked = "\u{feff}på\r\n";
        let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in ["på\r\n".as_bytes(), marked.as_bytes(), &little, &big] {
            assert_eq!(read_text_from(bytes, 100).unwrap(), "på\r\n");
        }
    }

    #[test]
    fn another_encoding_and_an_oversized_file_are_rejected() {
        let error = |bytes: &[u8]| read_text_from(bytes, 5).unwrap_err().to_string();
        assert_eq!(error(b"a\np\xe5\n"), "line 2 is not valid UTF-8; save the file as UTF-8");
        assert_eq!(error(b"123456"), "the file is larger than 5 bytes");
    }
}
