//! Reads and writes the drive table and the drive labels. All functions block.

use super::recovery::RecoveryCopy;
use crate::rules::drives::{DriveLabel, DriveTable, PRIMARY};
use crate::rules::wire;
use serde::Serialize;
use serde::de::DeserializeOwned;
use skein_model::StoreId;
use skein_storage::disk::Disk;
use skein_storage::drives::LABEL_FILE;
use skein_storage::small_file::{self, FileError, Kind};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const TABLE_FILE: &str = "drives";
const TABLE: Kind = Kind { name: "skein-drives", format: 2, bytes_max: 4 << 20 };
const LABEL: Kind = Kind { name: "skein-drive", format: 1, bytes_max: 8192 };
/// A marker file that exists while the drive table lists additional drives, so that a missing table
/// can be detected.
const WITNESS_FILE: &str = "has-drives";
const WITNESS: Kind = Kind { name: "skein-has-drives", format: 1, bytes_max: 0 };
pub(super) const RECOVERY_FILE: &str = "recovery";
pub(crate) const RECOVERY_CATALOG: &str = "recovery.catalog";
const RECOVERY: Kind = Kind { name: "skein-recovery", format: 2, bytes_max: 8 << 20 };
/// The names and kinds of these files, except for the catalog.
pub(crate) const FILES: [(&str, Kind); 4] =
    [(TABLE_FILE, TABLE), (LABEL_FILE, LABEL), (WITNESS_FILE, WITNESS), (RECOVERY_FILE, RECOVERY)];

fn read<T: DeserializeOwned>(disk: &dyn Disk, name: &str, kind: Kind) -> Result<Option<T>, FileError> {
    let decoded = small_file::read(disk, name, kind)?.map(|body| wire::decode(kind.name, &body));
    decoded.transpose().map_err(|e| FileError::Damaged { file: disk.describe(name), detail: e.to_string() })
}

fn write(disk: &dyn Disk, name: &str, kind: Kind, value: &impl Serialize) -> Result<(), FileError> {
    let failed = |source| FileError::Io { verb: "write", file: disk.describe(name), source };
    let body = wire::encode(value).map_err(|error| failed(io::Error::other(error.to_string())))?;
    small_file::replace(disk, name, kind, &body)?;
    // Verify that the directory has not been replaced. If it had been, the file would be missing at
    // the next startup.
    match disk.open(name).and_then(|file| file.is_in_place()).map_err(failed)? {
        true => Ok(()),
        false => Err(failed(io::Error::other("the directory was replaced"))),
    }
}

impl DriveLabel {
    /// Reads a directory's label, if the directory is an additional drive.
    pub fn read(disk: &dyn Disk) -> Result<Option<DriveLabel>, FileError> {
        read(disk, LABEL_FILE, LABEL)
    }

    pub(crate) fn write(&self, disk: &dyn Disk) -> Result<(), FileError> {
        write(disk, LABEL_FILE, LABEL, self)
    }
}

impl RecoveryCopy {
    pub(super) fn read(disk: &dyn Disk) -> Result<Option<RecoveryCopy>, FileError> {
        read(disk, RECOVERY_FILE, RECOVERY)
    }

    pub(super) fn write(&self, disk: &dyn Disk) -> Result<(), FileError> {
        write(disk, RECOVERY_FILE, RECOVERY, self)
    }
}

impl DriveTable {
    /// Reads the drive table from a data directory. Returns `None` if the peer has never had an
    /// additional drive.
    pub fn read(disk: &dyn Disk) -> Result<Option<DriveTable>, FileError> {
        match read(disk, TABLE_FILE, TABLE)? {
            None => match disk.open(WITNESS_FILE) {
                Ok(_) => {
                    let detail = "the file is missing, but this server has additional drives".to_owned();
                    Err(FileError::Damaged { file: disk.describe(TABLE_FILE), detail })
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                Err(source) => Err(FileError::Io { verb: "open", file: disk.describe(WITNESS_FILE), source }),
            },
            table => Ok(table),
        }
    }

    pub(super) fn write(&self, disk: &dyn Disk) -> Result<(), FileError> {
        write(disk, TABLE_FILE, TABLE, self)?;
        // The new table is in effect from here on. If one of the following steps fails, each later
        // write retries it.
        match (1 < self.drives.len(), disk.open(WITNESS_FILE).is_ok()) {
            (true, false) => _ = small_file::replace(disk, WITNESS_FILE, WITNESS, &[]),
            (false, true) => _ = disk.remove(WITNESS_FILE),
            _ => {}
        }
        Ok(())
    }

    /// The ID and the last known path of each additional drive.
    pub fn additional(&self) -> Vec<(u64, PathBuf)> {
        self.drives.iter().filter(|(id, _)| **id != PRIMARY).map(|(id, it)| (*id, it.path.clone())).collect()
    }

    /// The path of the data directory at the last start.
    pub fn last_directory(&self) -> Option<&Path> {
        self.drives.get(&PRIMARY).map(|it| it.path.as_path())
    }

    /// Finds a drive by its label, without modifying anything. Other drives' paths are also
    /// searched, because mount points can be swapped. The error explains why the drive must not be
    /// used.
    pub fn locate(
        &self,
        store: StoreId,
        drive: u64,
        files: impl Fn(&Path) -> io::Result<Arc<dyn Disk>>,
    ) -> Result<PathBuf, String> {
        let entry = self.drives.get(&drive).ok_or("the drive is not attached")?;
        let at = |path: &PathBuf| -> Result<PathBuf, String> {
            let disk = files(path).map_err(|error| format!("it is missing: {error}"))?;
            match DriveLabel::read(&*disk).map_err(|error| super::in_words(&error))? {
                None => Err(format!("it is missing: the directory has no {LABEL_FILE}")),
                Some(label) if label.store != store => {
                    Err("the path now contains another peer's drive".into())
                }
                Some(label) if label.drive != drive => Err("the path now contains another drive".into()),
                Some(label) => label.check_mark(entry.mark).map(|()| path.clone()),
            }
        };
        at(&entry.path).or_else(|why| self.drives.values().find_map(|it| at(&it.path).ok()).ok_or(why))
    }
}

#[cfg(test)]
skein_testkit::golden_layout!(golden_drives_file, TABLE.format, DriveTable);

#[cfg(test)]
skein_testkit::golden_layout!(golden_drive_label, LABEL.format, DriveLabel);

#[cfg(test)]
skein_testkit::golden_layout!(golden_recovery_file, RECOVERY.format, RecoveryCopy);
