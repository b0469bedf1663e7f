//! The catalog's file format: a human-readable first line, then the content in binary.
//!
//! ```text
//! skein-catalog FORMAT CRC32C BYTES\n     see [`small_file`]
//! | body: Saved, in postcard's encoding |
//! ```

pub mod version;

use crate::command::Bootstrap;
use crate::content::Content;
use serde::{Deserialize, Serialize};
use skein_model::CellVersion;
use skein_model::binary;
use skein_model::version::next;
use skein_storage::disk::Disk;
use skein_storage::small_file::{self, Kind};
use std::io;
use std::sync::Arc;

pub use skein_storage::small_file::FileError;

/// The format of a catalog at the current cell version.
pub const CATALOG_FORMAT: u32 = 19;
/// The maximum file size accepted. The largest allowed atlas, schema, membership and keys together
/// use less than half of this.
pub const FILE_BYTES_MAX: u64 = 64 << 20;

/// The name of the file that holds a checkpoint of this peer's catalog replica.
pub const REPLICA: &str = "catalog";
/// The name of the file that holds the newest state learned from other peers.
pub const LEARNED: &str = "catalog.learned";
/// The name of the file that records a bootstrap in progress.
pub const INTENT: &str = "catalog.founding";

const KIND: Kind = Kind { name: "skein-catalog", format: CATALOG_FORMAT, bytes_max: FILE_BYTES_MAX };
/// The file at cell version 0.9. A bootstrap's record has this format at every version.
const FIRST_KIND: Kind = Kind { format: 18, ..KIND };
/// The file in the [next] release.
const NEXT_KIND: Kind = Kind { format: CATALOG_FORMAT + 1, ..KIND };

fn kind_at(version: CellVersion) -> Kind {
    match version {
        CellVersion::FIRST => FIRST_KIND,
        _ if next::is(version) => NEXT_KIND,
        _ => KIND,
    }
}

/// Calls `read` with each supported format until one matches the file's.
fn in_any_format<T>(read: impl Fn(Kind) -> Result<T, FileError>) -> Result<T, FileError> {
    let mut result = read(FIRST_KIND);
    for kind in [KIND, kind_at(CellVersion::supported())] {
        if matches!(result, Err(FileError::UnsupportedFormat { .. })) {
            result = read(kind);
        }
    }
    result
}

/// The content of a file, and its position in the log of the catalog's group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Saved {
    /// The log position, as encoded by the Raft group; `None` for a state learned from another
    /// peer.
    pub place: Option<bytes::Bytes>,
    /// The number of log entries that the content includes.
    pub position: u64,
    /// The catalog content. A state learned from another peer does not include user keys.
    pub content: Content,
}

/// Reads a catalog file, or returns `None` if it does not exist. Performs blocking I/O.
pub fn read(disk: &dyn Disk, name: &str) -> Result<Option<Saved>, FileError> {
    let body = in_any_format(|kind| small_file::read(disk, name, kind))?;
    body.map(|body| decode(&body, &disk.describe(name))).transpose()
}

/// Like [`read`], but rejects the catalog of a cell whose version is later than `supported`. This
/// protects a directory that has lost its `version` file.
pub fn read_supported(disk: &dyn Disk, name: &str, supported: CellVersion) -> Result<Saved, FileError> {
    let saved = read(disk, name)?.unwrap_or_default();
    let required = saved.content.state.cell_version.active;
    version::DirectoryVersion { required, writer: format!("{required} or later") }.check(supported)?;
    Ok(saved)
}

/// Decodes a catalog file, returning an error for malformed input. `file` is the name used in error
/// messages.
pub fn parse(bytes: &[u8], file: &str) -> Result<Saved, FileError> {
    decode(in_any_format(|kind| kind.body(bytes, file))?, file)
}

/// Replaces a file durably. On error, the old file is left in place. Performs blocking I/O.
pub fn write(disk: &dyn Disk, name: &str, saved: &Saved) -> Result<(), FileError> {
    small_file::replace(disk, name, kind_at(saved.content.state.cell_version.active), &encode(saved))
}

/// Whether any catalog file exists. A peer that stores rows always has one, unless its files were
/// lost. Performs blocking I/O.
pub fn is_there(disk: &dyn Disk) -> Result<bool, FileError> {
    let list = |source| FileError::Io { verb: "look for", file: disk.describe(REPLICA), source };
    let names = disk.list().map_err(list)?;
    Ok([REPLICA, LEARNED, INTENT].iter().any(|name| names.iter().any(|found| found == name)))
}

/// Reads the record of this peer's in-progress bootstrap, if any. Performs blocking I/O.
pub(crate) fn read_intent(disk: &dyn Disk) -> Result<Option<Bootstrap>, FileError> {
    let body = small_file::read(disk, INTENT, FIRST_KIND)?;
    body.map(|body| decode(&body, &disk.describe(INTENT))).transpose()
}

/// Durably records the intent to bootstrap. Performs blocking I/O.
pub(crate) fn write_intent(disk: &dyn Disk, bootstrap: &Bootstrap) -> Result<(), FileError> {
    small_file::replace(disk, INTENT, FIRST_KIND, &encode(bootstrap))
}

/// Removes the record of the in-progress bootstrap. Performs blocking I/O.
pub(crate) fn remove_intent(disk: &dyn Disk) -> Result<(), FileError> {
    match disk.remove(INTENT) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(FileError::Io { verb: "remove", file: disk.describe(INTENT), source: error })
        }
        _ => Ok(()),
    }
}

pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    // Encoding cannot fail, because postcard can compute the length of every type used here.
    postcard::to_vec(value).unwrap_or_default()
}

fn decode<T: for<'a> Deserialize<'a>>(body: &[u8], file: &str) -> Result<T, FileError> {
    binary::decode(body).map_err(|why| FileError::Damaged {
        file: file.to_owned(),
        detail: format!("invalid content: {why}"),
    })
}

/// Builds a complete file with the given body, for decoder tests.
pub fn with_body(body: &[u8]) -> Vec<u8> {
    KIND.file(body)
}

/// Prepares a state learned from another peer for saving. The result has no user keys and no log
/// position.
pub(crate) fn learned(state: &Arc<crate::CatalogState>) -> Saved {
    Saved { place: None, position: 0, content: Content::of_state(state.clone()) }
}

#[cfg(test)]
skein_testkit::golden_layout!(golden_catalog_files, FIRST_KIND.format, Saved, Bootstrap);

#[cfg(test)]
mod tests;
