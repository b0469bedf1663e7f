//! Detects metadata files that were written by another release, before anything is modified.

use super::drives::files::{FILES, RECOVERY_CATALOG};
use super::gossip::memory;
use super::marks;
use skein_catalog::file::{self, version::DirectoryVersion};
use skein_model::CellVersion;
use skein_storage::disk::Disk;
use skein_storage::small_file::{self, FileError};

/// Checks the formats of the metadata files in a data directory or on an additional drive. Performs
/// blocking I/O.
///
/// # Errors
///
/// [`FileError::NeedsRelease`] or [`FileError::UnsupportedFormat`]. Other problems are left for
/// [`Cell::open`](crate::Cell::open) to report.
pub fn check_file_formats(disk: &dyn Disk) -> Result<(), FileError> {
    let supported = CellVersion::supported();
    // The version file comes first, because it names the release to use.
    let mut errors = Vec::from_iter(DirectoryVersion::read(disk, supported).err());
    for name in [file::REPLICA, file::LEARNED, RECOVERY_CATALOG] {
        errors.extend(file::read_supported(disk, name, supported).err());
    }
    let gossip = [memory::KIND, memory::PEER_NAMES].map(|kind| (kind.name, kind));
    for (name, kind) in [&FILES[..], &gossip, &[(marks::NAME, marks::KIND)]].concat() {
        errors.extend(small_file::read(disk, name, kind).err());
    }
    errors.into_iter().find(FileError::is_of_other_release).map_or(Ok(()), Err)
}
