//! The `version` file, which tells any release whether it may open the directory.
//!
//! Its format never changes. Later releases may add lines, which earlier ones ignore.

use skein_model::CellVersion;
use skein_storage::disk::Disk;
use skein_storage::small_file::{self, FileError, Kind};

/// The name of the file.
pub const NAME: &str = "version";
const KIND: Kind = Kind { name: "skein-version", format: 1, bytes_max: 4096 };

/// The content of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectoryVersion {
    /// The version that a binary must support to open the directory.
    pub required: CellVersion,
    /// The number of the release that last opened the directory.
    pub writer: String,
}

impl DirectoryVersion {
    /// Reads the file, if it exists. Performs blocking I/O.
    ///
    /// # Errors
    ///
    /// [`FileError::NeedsRelease`] if the directory requires a later version than `supported`.
    pub fn read(disk: &dyn Disk, supported: CellVersion) -> Result<Option<DirectoryVersion>, FileError> {
        let Some(body) = small_file::read(disk, NAME, KIND)? else { return Ok(None) };
        let text = String::from_utf8_lossy(&body);
        let field = |name| text.lines().find_map(|line| line.strip_prefix(name));
        let (Some(Ok(required)), Some(writer)) = (field("requires ").map(str::parse), field("written-by "))
        else {
            let detail = "`requires` or `written-by` is missing or invalid".to_owned();
            return Err(FileError::Damaged { file: disk.describe(NAME), detail });
        };
        let found = DirectoryVersion { required, writer: writer.to_owned() };
        found.check(supported).map(|()| Some(found))
    }

    /// Makes a directory require `version`, or `supported` if that is earlier, before it receives a
    /// copy of the catalog. A missing or damaged file is replaced. Performs blocking I/O.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read or written, or if it requires a later release.
    pub fn require(disk: &dyn Disk, version: CellVersion, supported: CellVersion) -> Result<(), FileError> {
        let found = match DirectoryVersion::read(disk, supported) {
            Err(FileError::Damaged { .. }) => None,
            found => found?,
        };
        let before = found.as_ref().map_or(CellVersion::FIRST, |it| it.required);
        let wanted =
            DirectoryVersion { required: version.min(supported).max(before), writer: supported.release() };
        if found.as_ref() == Some(&wanted) { Ok(()) } else { wanted.write(disk) }
    }

    pub(crate) fn check(&self, supported: CellVersion) -> Result<(), FileError> {
        if self.required <= supported {
            return Ok(());
        }
        let (writer, required) = (self.writer.clone(), self.required.to_string());
        Err(FileError::NeedsRelease { writer, required })
    }

    /// Replaces the file durably. Performs blocking I/O.
    pub(crate) fn write(&self, disk: &dyn Disk) -> Result<(), FileError> {
        let text = format!("requires {}\nwritten-by {}\n", self.required, self.writer);
        small_file::replace(disk, NAME, KIND, text.as_bytes())
    }
}
