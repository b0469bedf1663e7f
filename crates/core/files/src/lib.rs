//! Small checksummed files that are replaced atomically: a crash leaves either the old file or the
//! new one.
//!
//! ```text
//! KIND FORMAT CRC32C BYTES\n
//! body
//! ```
//!
//! The checksum is in hexadecimal and covers `KIND FORMAT` and the body. BYTES is the body length.
//!
//! This is a separate crate because the client library also keeps such a file, and applications
//! should not have to compile a storage engine just for that. `skein_storage::small_file` reads and
//! replaces the same files through an abstraction that lets tests keep them in memory.
//!
//! Files that people edit have no header, and are read with [`read_text`].
#![forbid(unsafe_code)]

mod draft;
mod text;

pub use draft::{Draft, create, put};
pub use text::{read_text, read_text_from};

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// A generous upper bound on the length of the header line.
const HEADER_BYTES_MAX: u64 = 128;

/// Why a small file could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// An I/O error. If the file was being written, the old file is still in place.
    #[error("{verb} {file}: {source}")]
    Io {
        /// The operation that failed.
        verb: &'static str,
        /// The affected file.
        file: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file is corrupt.
    #[error("{file} is damaged: {detail}")]
    Damaged {
        /// The affected file.
        file: String,
        /// What was expected and found.
        detail: String,
    },
    /// The file is intact, but its format is too old or too new.
    #[error("{file} {}", describe_format(*found, *known))]
    UnsupportedFormat {
        /// The affected file.
        file: String,
        /// The file's format version.
        found: u32,
        /// The format that this release reads.
        known: u32,
    },
    /// The data directory belongs to a cell that has been upgraded beyond this release.
    #[error("the directory was written by Skein {writer}, and this is Skein {}", env!("CARGO_PKG_VERSION"))]
    NeedsRelease {
        /// The release that last wrote to the directory.
        writer: String,
        /// The oldest release that can open the directory.
        required: String,
    },
}

/// Explains an unsupported format, in words that follow the name of a file.
pub fn describe_format(found: u32, known: u32) -> String {
    let writer = if found < known { "an earlier" } else { "a later" };
    let this = env!("CARGO_PKG_VERSION");
    format!(
        "was written by {writer} version of Skein: it has format {found}, and Skein {this} uses format {known}"
    )
}

impl FileError {
    /// Whether the file is intact, but needs another release.
    pub fn is_of_other_release(&self) -> bool {
        matches!(self, FileError::UnsupportedFormat { .. } | FileError::NeedsRelease { .. })
    }

    /// Whether freeing space on the drive would help.
    pub fn is_full(&self) -> bool {
        match self {
            FileError::Io { source, .. } => {
                matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            }
            _ => false,
        }
    }
}

/// The type of a file: its name, format version and size limit.
#[derive(Debug, Clone, Copy)]
pub struct Kind {
    /// The file type name, which is the first word of the header line.
    pub name: &'static str,
    /// The format version that this release writes, and the only version that it reads.
    pub format: u32,
    /// The maximum body size, in bytes.
    pub bytes_max: u64,
}

impl Kind {
    fn first_line(self, format: u32, body: &[u8]) -> String {
        let known = format!("{} {format}", self.name);
        let checksum = crc32c::crc32c_append(crc32c::crc32c(known.as_bytes()), body);
        format!("{known} {checksum:08x} {}\n", body.len())
    }

    /// Encodes a complete file with this body.
    pub fn file(self, body: &[u8]) -> Vec<u8> {
        [self.first_line(self.format, body).as_bytes(), body].concat()
    }

    /// The maximum file size, in bytes.
    pub fn file_bytes_max(self) -> u64 {
        HEADER_BYTES_MAX + self.bytes_max
    }

    /// Parses the format version from the header line, if present. The value may be corrupt.
    fn named_format(self, line: &[u8]) -> Option<u32> {
        let mut words = std::str::from_utf8(line).ok()?.split(' ');
        if words.next()? != self.name {
            return None;
        }
        words.next()?.parse().ok()
    }

    /// Validates a complete file, and returns its body. `path` is used in error messages.
    pub fn body<'a>(self, file: &'a [u8], path: &str) -> Result<&'a [u8], FileError> {
        let damaged = |detail: String| FileError::Damaged { file: path.to_owned(), detail };
        if self.file_bytes_max() < file.len() as u64 {
            return Err(damaged(format!("it has more than {} bytes", self.file_bytes_max())));
        }
        let end = file.iter().take(HEADER_BYTES_MAX as usize).position(|b| *b == b'\n');
        let Some((end, format)) = end.and_then(|end| Some((end, self.named_format(&file[..end])?))) else {
            return Err(damaged(format!("its first line is not a valid header for {}", self.name)));
        };
        let (line, body) = file.split_at(end + 1);
        // Verify the checksum before trusting the format number, so that a flipped bit is not
        // reported as a newer release.
        if line != self.first_line(format, body).as_bytes() {
            return Err(damaged("its length or checksum does not match its first line".to_owned()));
        }
        if format != self.format {
            return Err(FileError::UnsupportedFormat {
                file: path.to_owned(),
                found: format,
                known: self.format,
            });
        }

        Ok(body)
    }
}

/// Reads and validates a file, and returns its body, or `None` if the file does not exist. Performs
/// blocking I/O.
pub fn read(path: &Path, kind: Kind) -> Result<Option<Vec<u8>>, FileError> {
    let name = path.display().to_string();
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| {
        // Read one byte more than the maximum, to detect a file that is too long.
        file.take(kind.file_bytes_max() + 1).read_to_end(&mut bytes)
    });
    match read {
        Ok(_) => kind.body(&bytes, &name).map(|body| Some(body.to_vec())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(FileError::Io { verb: "read", file: name, source }),
    }
}

/// Durably replaces the file at `path`, using blocking I/O. On error the old file remains in place,
/// unless the directory sync failed, in which case either file may be present.
pub fn replace(path: &Path, kind: Kind, body: &[u8]) -> Result<(), FileError> {
    put(path, &kind.file(body)).map_err(|source| FileError::Io {
        verb: "write",
        file: path.display().to_string(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HERD: Kind = Kind { name: "herd", format: 2, bytes_max: 100 };

    #[test]
    fn a_file_is_the_last_one_put_there() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("herd");
        assert!(read(&path, HERD).unwrap().is_none());
        for text in ["one", "", "three"] {
            replace(&path, HERD, text.as_bytes()).unwrap();
            assert_eq!(read(&path, HERD).unwrap(), Some(text.as_bytes().to_vec()));
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "nothing is left beside it");
    }

    #[test]
    fn a_newer_format_another_kind_and_an_endless_file_are_refused() {
        let newer = Kind { format: 3, ..HERD }.file(b"x");
        assert!(matches!(
            HERD.body(&newer, "herd"),
            Err(FileError::UnsupportedFormat { found: 3, known: 2, .. })
        ));
        let other = Kind { name: "flock", ..HERD }.file(b"x");
        assert!(matches!(HERD.body(&other, "herd"), Err(FileError::Damaged { .. })));
        let endless = read(Path::new("/dev/zero"), HERD).unwrap_err().to_string();
        assert!(endless.contains("/dev/zero") && endless.contains("more than 228 bytes"), "{endless}");
    }

    #[test]
    fn a_flipped_bit_and_a_cut_anywhere_are_damage_and_never_a_newer_format() {
        let good = HERD.file(b"some words");
        assert_eq!(HERD.body(&good, "herd").unwrap(), b"some words");
        for at in 0..good.len() {
            assert!(matches!(HERD.body(&good[..at], "herd"), Err(FileError::Damaged { .. })), "cut at {at}");
        }
        for bit in 0..8 * good.len() {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let found = HERD.body(&bad, "herd");
            assert!(matches!(found, Err(FileError::Damaged { .. })), "bit {bit}: {found:?}");
        }
    }
}
