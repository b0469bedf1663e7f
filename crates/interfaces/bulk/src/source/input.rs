//! Turns a file into UTF-8: `niffler` decompresses its bytes, and `encoding_rs` decodes them.

use super::{Observations, malformed};
use crate::options::ReadOptions;
use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytesBuilder;
use niffler::send::compression::Format as Compression;
use std::fs::File;
use std::io::{self, Read, Seek as _};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// How far to look for the end of the first line, in bytes.
const FIRST_LINE_BYTES_MAX: usize = 64 << 10;

/// A zstd frame without content (RFC 8878, section 3.1.1).
const EMPTY_ZSTD_FRAME: &[u8] = b"\x28\xb5\x2f\xfd\x20\x00\x01\x00\x00";
/// The position of `ustar` in a tar header.
const TAR_MAGIC_AT: usize = 257;

/// The bytes to import.
pub enum Input {
    /// A regular file, positioned at its start.
    File(File),
    /// An input that can be read only once. If its format needs more, it is copied to a temporary
    /// file.
    Stream(Box<dyn Read + Send>),
}

impl Input {
    /// Another handle for a regular file, which shares its position.
    pub(super) fn file(&self) -> io::Result<Option<File>> {
        match self {
            Input::File(file) => file.try_clone().map(Some),
            Input::Stream(_) => Ok(None),
        }
    }

    pub(super) fn decompress(self, observed: &Arc<Observations>) -> io::Result<Peekable> {
        let input: Box<dyn Read + Send> = match self {
            Input::File(file) => Box::new(file),
            Input::Stream(stream) => stream,
        };
        let mut bytes = Peekable::new(Counted { input, observed: observed.clone() });
        // `niffler` does not recognise zstd that begins with a skippable frame, as pzstd writes it.
        if matches!(bytes.peek(4)?, [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..]) {
            bytes = Peekable::new(EMPTY_ZSTD_FRAME.chain(bytes));
        }
        let head = bytes.peek(5)?;
        let compression = niffler::send::sniff(Box::new(head)).map_or(Compression::No, |(_, found)| found);
        let unsupported = match compression {
            Compression::Gzip | Compression::Zstd => {
                observed.is_compressed.store(true, Relaxed);
                let (reader, _) = niffler::send::get_reader(Box::new(bytes)).map_err(io::Error::other)?;
                return Peekable::new(reader).unless_tar();
            }
            Compression::Lzma => "compressed with xz; pipe it through xzcat",
            Compression::Bzip if head.starts_with(b"BZh") => "compressed with bzip2; pipe it through bzcat",
            _ if head.starts_with(b"PK\x03\x04") => {
                "a ZIP archive or a workbook; unpack it, or save it as CSV"
            }
            _ => return bytes.unless_tar(),
        };
        Err(malformed(format!("the file is {unsupported}")))
    }
}

/// Counts the bytes read from the file, for the progress bar.
struct Counted {
    input: Box<dyn Read + Send>,
    observed: Arc<Observations>,
}

impl Read for Counted {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.input.read(buffer)?;
        self.observed.read_bytes.fetch_add(bytes as u64, Relaxed);
        Ok(bytes)
    }
}

/// A reader whose first bytes can be examined before they are read.
pub struct Peekable {
    head: Vec<u8>,
    /// The number of bytes of `head` that have been read.
    at: usize,
    rest: Box<dyn Read + Send>,
}

impl Peekable {
    pub fn new(rest: impl Read + Send + 'static) -> Peekable {
        Peekable { head: Vec::new(), at: 0, rest: Box::new(rest) }
    }

    /// The first bytes: at least `bytes`, unless the input is shorter.
    pub fn peek(&mut self, bytes: usize) -> io::Result<&[u8]> {
        let missing = bytes.saturating_sub(self.head.len());
        self.rest.by_ref().take(missing as u64).read_to_end(&mut self.head)?;
        Ok(&self.head)
    }

    /// The beginning of the first line that is not blank. Waits for no more input than that line.
    pub fn first_line(&mut self) -> io::Result<&[u8]> {
        let mut buffer = [0; 4096];
        while !self.head.trim_ascii_start().contains(&b'\n') && self.head.len() < FIRST_LINE_BYTES_MAX {
            match self.rest.read(&mut buffer)? {
                0 => break,
                bytes => self.head.extend_from_slice(&buffer[..bytes]),
            }
        }
        Ok(self.head.trim_ascii_start().split(|byte| *byte == b'\n').next().unwrap_or_default())
    }

    /// Rejects a tar archive, whose header would become a part of the first line.
    fn unless_tar(mut self) -> io::Result<Peekable> {
        let magic = self.first_line()?.get(TAR_MAGIC_AT..).unwrap_or_default();
        if magic.starts_with(b"ustar\0") || magic.starts_with(b"ustar  \0") {
            return Err(malformed("the file is a tar archive; unpack it, and import each file".to_owned()));
        }
        Ok(self)
    }

    /// Converts text to UTF-8, and removes its byte order mark. UTF-8 is not validated here, so
    /// that an error can name its line.
    pub fn decode(self, options: &ReadOptions) -> Peekable {
        let encoding = options.encoding.as_ref().and_then(|name| Encoding::for_label(name.as_bytes()));
        let mut builder = DecodeReaderBytesBuilder::new();
        builder.encoding(encoding.filter(|encoding| *encoding != UTF_8));
        Peekable::new(builder.bom_override(true).utf8_passthru(true).strip_bom(true).build(self))
    }

    /// Copies the input to a temporary file.
    pub fn spool(mut self) -> io::Result<File> {
        let copy = tempfile::tempfile().and_then(|mut file| {
            io::copy(&mut self, &mut file)?;
            file.rewind()?;
            Ok(file)
        });
        copy.map_err(|error| io::Error::other(format!("cannot copy the input to a file in TMPDIR: {error}")))
    }
}

impl Read for Peekable {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.at == self.head.len() {
            return self.rest.read(buffer);
        }
        let bytes = (&self.head[self.at..]).read(buffer)?;
        self.at += bytes;
        Ok(bytes)
    }
}
