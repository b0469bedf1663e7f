//! Store integrity checks. Verifies the checksums that the trees write but never check. Also
//! verifies the `STORE` marker, a [small file](skein_files) that has no body and marks the store as
//! complete.

use super::version_file;
use crate::disk::shown;
use crate::engine::{Damage, EngineError, Keyspace, VerifyReport};
use lsm_tree::{AbstractTree, Tree};
use skein_files::{FileError, Kind};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use xxhash_rust::xxh3::Xxh3Default;

const MARKER: &str = "STORE";
/// The marker's file type. Its format version covers the store's directory layout and the format of
/// the trees. Format 2 added blob files.
const MARKER_KIND: Kind = Kind { name: "skein-store", format: 2, bytes_max: 0 };

/// Verifies the table manifests before the trees rely on them. Returns whether there is a complete
/// store; a missing store is not an error.
pub(super) fn before_open(dir: &Path) -> Result<bool, EngineError> {
    let complete = read_marker(dir)?;
    for keyspace in Keyspace::ALL {
        let path = dir.join(keyspace.name());
        let current = path.join("current");
        // The marker is written before any table, so tables without a marker indicate corruption.
        let has_tables = !version_file::table_files(&path)?.is_empty();
        if has_tables && !complete {
            return Err(damaged(&dir.join(MARKER), "the file is missing, although table files exist"));
        }
        match current.try_exists() {
            Ok(true) => {
                for id in version_file::read_current(&path)?.ids {
                    version_file::check_footer(&path.join("tables").join(id.to_string()))?;
                }
            }
            Ok(false) if complete => return Err(damaged(&current, "it is missing")),
            Ok(false) => {}
            Err(e) => return Err(io_error("look for", &current, e)),
        }
    }
    Ok(complete)
}

/// Durably writes the marker that identifies the store as complete.
pub(super) fn mark_complete(dir: &Path) -> Result<(), EngineError> {
    let path = dir.join(MARKER);
    if path.try_exists().map_err(|e| io_error("look for", &path, e))? {
        return Ok(());
    }
    write_marker(dir)
}

/// Durably writes the marker with the current format.
pub(super) fn write_marker(dir: &Path) -> Result<(), EngineError> {
    let path = dir.join(MARKER);
    skein_files::replace(&path, MARKER_KIND, b"").map_err(|e| file_error(&path, e))
}

/// Returns whether the marker exists, which means that the store is complete.
pub(super) fn read_marker(dir: &Path) -> Result<bool, EngineError> {
    let path = dir.join(MARKER);
    let found = skein_files::read(&path, MARKER_KIND).map_err(|e| file_error(&path, e))?;
    Ok(found.is_some())
}

/// Converts a file error. The message uses the file's current location, because `path` may go
/// through an open directory handle.
fn file_error(path: &Path, error: FileError) -> EngineError {
    match error {
        FileError::Io { verb, source, .. } => io_error(verb, path, source),
        FileError::Damaged { detail, .. } => damaged(path, &detail),
        FileError::NeedsRelease { .. } => io_error("open", path, std::io::Error::other(error)),
        FileError::UnsupportedFormat { found, known, .. } => {
            EngineError::UnsupportedFormat { what: shown(path), found, supported: known }
        }
    }
}

/// Verifies the marker for [`verify`](crate::engine::Engine::verify).
pub(super) fn verify_marker(dir: &Path, report: &mut VerifyReport) -> Result<(), EngineError> {
    report.files += 1;
    report.bytes += MARKER_KIND.file(b"").len() as u64;
    match read_marker(dir) {
        Ok(true) => Ok(()),
        Ok(false) => {
            report
                .damaged
                .push(Damage { what: shown(&dir.join(MARKER)), detail: "it is missing".to_owned() });
            Ok(())
        }
        Err(e) => note_damage(e, report),
    }
}

/// Reads a tree's manifest and all its tables, and adds any corrupt files to the report.
pub(super) fn verify_tree(path: &Path, tree: &Tree, report: &mut VerifyReport) -> Result<(), EngineError> {
    // Holding the version prevents its tables from being deleted, and the lock prevents the
    // manifest from being replaced.
    let version = tree.current_version();
    {
        let _steady = tree.get_version_history_lock();
        report.files += 2;
        match version_file::read_current(path) {
            Ok(list) => report.bytes += list.bytes,
            Err(e) => note_damage(e, report)?,
        }
    }
    let mut buffer = vec![0; 256 << 10];
    for table in version.iter_tables() {
        report.files += 1;
        let found = match checksum(&table.path, &mut buffer) {
            Ok((found, bytes)) => {
                report.bytes += bytes;
                found
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                let what = shown(&table.path);
                report.damaged.push(Damage { what, detail: "it is missing".to_owned() });
                continue;
            }
            Err(e) => return Err(io_error("read", &table.path, e)),
        };
        let expected = table.checksum().into_u128();
        if found != expected {
            let detail = format!("its checksum is {found:032x}, expected {expected:032x}");
            report.damaged.push(Damage { what: shown(&table.path), detail });
        }
    }
    Ok(())
}

pub(super) fn note_damage(error: EngineError, report: &mut VerifyReport) -> Result<(), EngineError> {
    match error {
        EngineError::Damaged { what, detail } => {
            report.damaged.push(Damage { what, detail });
            Ok(())
        }
        other => Err(other),
    }
}

fn checksum(path: &Path, buffer: &mut [u8]) -> io::Result<(u128, u64)> {
    let mut file = File::open(path)?;
    let mut hasher = Xxh3Default::new();
    let mut bytes = 0;
    loop {
        let n = match file.read(buffer) {
            Ok(0) => return Ok((hasher.digest128(), bytes)),
            Ok(n) => n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            Err(e) => return Err(e),
        };
        hasher.update(&buffer[..n]);
        bytes += n as u64;
    }
}

/// Converts an `lsm-tree` error. Files in the manifest must exist and have the expected length, so
/// a missing or truncated file indicates corruption.
pub(super) fn tree_error(path: &Path, error: lsm_tree::Error) -> EngineError {
    use lsm_tree::Error;
    let detail = match error {
        // An error from a callback of ours; see `in_callback`.
        Error::Io(e) if e.get_ref().is_some_and(|it| it.is::<EngineError>()) => {
            return e.downcast().unwrap_or_else(|e| io_error("read", path, e));
        }
        Error::Io(e) => match e.kind() {
            io::ErrorKind::NotFound => format!("a file is missing ({e})"),
            io::ErrorKind::UnexpectedEof => format!("a file is too short ({e})"),
            _ => return EngineError::io(format!("read or write in {}", shown(path)), e),
        },
        Error::ChecksumMismatch { got, expected } => {
            format!("a block has checksum {:032x}, expected {:032x}", got.into_u128(), expected.into_u128())
        }
        Error::InvalidVersion(found) => format!("a table has format {found}, which Skein never writes"),
        Error::Unrecoverable => "a table or part of one is missing".to_owned(),
        other => format!("a block cannot be parsed ({other})"),
    };
    EngineError::Damaged { what: shown(path), detail }
}

/// Wraps an error so that it can pass through `lsm-tree`. [`tree_error`] unwraps it.
pub(super) fn in_callback(error: EngineError) -> lsm_tree::Error {
    io::Error::other(error).into()
}

pub(super) fn damaged(path: &Path, detail: &str) -> EngineError {
    EngineError::Damaged { what: shown(path), detail: detail.to_owned() }
}

pub(super) fn io_error(verb: &str, path: &Path, error: io::Error) -> EngineError {
    EngineError::io(format!("{verb} {}", shown(path)), error)
}
