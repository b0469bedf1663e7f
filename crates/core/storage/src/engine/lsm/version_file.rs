//! The manifests (version files) that list the SSTables of a tree, parsed and verified here because
//! `lsm-tree` does not verify them.
//!
//! `current: | id: u64 | xxh3-128 of v<id>: u128 | 0: u8 |`, all integers little-endian
//!
//! Version files and tables are archives: sections, then a table of contents, then a trailer that
//! locates it:
//!
//! ```text
//! contents: | "TOC!" | sections: u32 | section ... |
//! section:  | position: u64 | length: u64 | name length: u16 | name |
//! trailer:  | "SFA!" | 1: u8 | 0: u8 | xxh3-128 of contents: u128 | position: u64 | length: u64 |
//! ```

use super::check::{damaged, io_error};
use crate::disk::shown;
use crate::engine::EngineError;
use bytes::Buf as _;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

const TRAILER_BYTES: usize = 38;
const CONTENTS_BYTES_MAX: u64 = 1 << 20;

/// The tables of a tree.
pub(super) struct TableList {
    /// The table IDs, which are also the file names.
    pub(super) ids: Vec<u64>,
    /// Total size of `current` and the version file.
    pub(super) bytes: u64,
}

/// Reads and verifies `current` and the version file that it names.
pub(super) fn read_current(tree: &Path) -> Result<TableList, EngineError> {
    let current = tree.join("current");
    let bytes = std::fs::read(&current).map_err(|e| io_error("read", &current, e))?;
    let mut reader = &bytes[..];
    let (Ok(id), Ok(expected), Ok(0), true) =
        (reader.try_get_u64_le(), reader.try_get_u128_le(), reader.try_get_u8(), reader.is_empty())
    else {
        return Err(damaged(&current, "expected 25 bytes ending in a zero byte"));
    };
    let version = tree.join(format!("v{id}"));
    let content = match std::fs::read(&version) {
        Ok(content) => content,
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            return Err(damaged(
                &current,
                &format!("it refers to {}, which does not exist", shown(&version)),
            ));
        }
        Err(e) => return Err(io_error("read", &version, e)),
    };
    let found = xxhash_rust::xxh3::xxh3_128(&content);
    if found != expected {
        let detail = format!("its checksum is {found:032x}, but {} expects {expected:032x}", shown(&current));
        return Err(damaged(&version, &detail));
    }
    let ids =
        listed_tables(&content).ok_or_else(|| damaged(&version, "its list of tables cannot be parsed"))?;
    Ok(TableList { ids, bytes: (bytes.len() + content.len()) as u64 })
}

/// The table IDs in a version file.
fn listed_tables(file: &[u8]) -> Option<Vec<u64>> {
    let (trailer_at, trailer) =
        (file.len().checked_sub(TRAILER_BYTES)?, file.get(file.len() - TRAILER_BYTES..)?);
    let (contents_at, _) = parse_trailer(trailer, trailer_at as u64).ok()?;
    let mut contents = file.get(usize::try_from(contents_at).ok()?..trailer_at)?.get(4..)?;
    let mut section = None;
    for _ in 0..contents.try_get_u32_le().ok()? {
        let (at, length, name_bytes) = (
            contents.try_get_u64_le().ok()?,
            contents.try_get_u64_le().ok()?,
            contents.try_get_u16_le().ok()?,
        );
        if contents.split_off(..usize::from(name_bytes))? == b"tables" {
            let at = usize::try_from(at).ok()?;
            section = file.get(at..at.checked_add(usize::try_from(length).ok()?)?);
        }
    }
    let mut section = section?;
    let mut ids = Vec::new();
    for _ in 0..section.try_get_u8().ok()? {
        for _ in 0..section.try_get_u8().ok()? {
            for _ in 0..section.try_get_u32_le().ok()? {
                ids.push(section.try_get_u64_le().ok()?);
                // Skip the checksum type, the checksum and the base sequence number.
                section.split_off(..1 + 16 + 8)?;
            }
        }
    }
    Some(ids)
}

/// Verifies a table's trailer and table of contents, without which it cannot be opened.
pub(super) fn check_footer(table: &Path) -> Result<(), EngineError> {
    let read = || -> io::Result<Result<(), &'static str>> {
        let mut file = File::open(table)?;
        let length = file.metadata()?.len();
        let Some(trailer_at) = length.checked_sub(TRAILER_BYTES as u64) else {
            return Ok(Err("it is too short to be a table file"));
        };
        let mut trailer = [0; TRAILER_BYTES];
        file.seek(SeekFrom::Start(trailer_at))?;
        file.read_exact(&mut trailer)?;
        let (at, sum) = match parse_trailer(&trailer, trailer_at) {
            Ok(parsed) => parsed,
            Err(why) => return Ok(Err(why)),
        };
        let mut contents = vec![0; (trailer_at - at) as usize];
        file.seek(SeekFrom::Start(at))?;
        file.read_exact(&mut contents)?;
        if xxhash_rust::xxh3::xxh3_128(&contents) != sum {
            return Ok(Err("the checksum of its table of contents is wrong"));
        }
        Ok(Ok(()))
    };
    match read() {
        Ok(Ok(())) => Ok(()),
        Ok(Err(why)) => Err(damaged(table, why)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Err(damaged(table, "it is missing")),
        Err(e) => Err(io_error("read", table, e)),
    }
}

/// Position and checksum of the table of contents, from the trailer at `trailer_at`.
fn parse_trailer(trailer: &[u8], trailer_at: u64) -> Result<(u64, u128), &'static str> {
    const NOT_ONE: &str = "its trailer is invalid";
    let mut fields = trailer.strip_prefix(b"SFA!\x01\x00").ok_or(NOT_ONE)?;
    let (Ok(sum), Ok(at), Ok(bytes)) =
        (fields.try_get_u128_le(), fields.try_get_u64_le(), fields.try_get_u64_le())
    else {
        return Err(NOT_ONE);
    };
    if at.checked_add(bytes) != Some(trailer_at) || CONTENTS_BYTES_MAX < bytes {
        return Err("its trailer refers to a position outside the file");
    }
    Ok((at, sum))
}

/// All files in a tree's table directory, whether or not they are in the manifest.
pub(super) fn table_files(tree: &Path) -> Result<Vec<PathBuf>, EngineError> {
    files_in(&tree.join("tables"))
}

/// All files in a directory, which need not exist.
pub(super) fn files_in(folder: &Path) -> Result<Vec<PathBuf>, EngineError> {
    let entries = match std::fs::read_dir(folder) {
        Ok(entries) => entries,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(io_error("list", folder, e)),
    };
    entries.map(|entry| entry.map(|entry| entry.path()).map_err(|e| io_error("list", folder, e))).collect()
}
