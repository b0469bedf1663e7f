//! Open directory handles, and file identity by device and inode rather than by name.

use std::fs::{self, File, Metadata, TryLockError};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The directory that lists this process's open file descriptors.
const OPEN_FILES: &str = "/proc/self/fd";

/// Identifies a local file or directory independently of its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    pub(super) fn of(found: &Metadata) -> FileId {
        FileId { device: found.dev(), inode: found.ino() }
    }

    /// Whether `path` resolves to this file. Returns an error if this cannot be determined.
    pub(super) fn is_at(self, path: &Path) -> io::Result<bool> {
        use io::ErrorKind::{NotADirectory, NotFound, StaleNetworkFileHandle};
        match fs::metadata(path) {
            Ok(found) => Ok(FileId::of(&found) == self),
            Err(e) if matches!(e.kind(), NotFound | NotADirectory | StaleNetworkFileHandle) => Ok(false),
            Err(e) => Err(e),
        }
    }
}

/// A directory that this process has open.
///
/// [`HeldDir::path`] resolves to the open directory, even after the directory is moved. It no
/// longer resolves once the directory is removed, and it never resolves to another directory that
/// took the old name.
#[derive(Debug)]
pub struct HeldDir {
    name: PathBuf,
    path: PathBuf,
    id: FileId,
    handle: File,
}

impl HeldDir {
    /// Opens a directory.
    pub fn open(name: &Path) -> io::Result<HeldDir> {
        HeldDir::open_as(name.to_owned(), name)
    }

    /// Opens a subdirectory, creating it if necessary.
    pub fn enter(&self, name: &str) -> io::Result<HeldDir> {
        let path = self.path.join(name);
        match fs::create_dir(&path) {
            Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
            Err(_) => {}
            Ok(()) => self.sync()?,
        }
        HeldDir::open_as(self.name.join(name), &path)
    }

    fn open_as(name: PathBuf, path: &Path) -> io::Result<HeldDir> {
        let handle = File::open(path)?;
        let found = handle.metadata()?;
        if !found.is_dir() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        let id = FileId::of(&found);
        let by_handle = Path::new(OPEN_FILES).join(handle.as_raw_fd().to_string());
        // If `/proc` is unavailable, fall back to the directory's ordinary path. Only `is_in_place`
        // can then detect that the directory was replaced.
        let path = if id.is_at(&by_handle.join(".")).unwrap_or(false) {
            by_handle
        } else {
            std::path::absolute(&name)?
        };
        Ok(HeldDir { name, path, id, handle })
    }

    /// The path used to open the directory, for display.
    pub fn name(&self) -> &Path {
        &self.name
    }

    /// The path for accessing files in the directory. Valid for the lifetime of this handle.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the original path still resolves to this directory. Returns an error if this cannot
    /// be determined.
    pub fn is_in_place(&self) -> io::Result<bool> {
        self.id.is_at(&self.name)
    }

    /// Makes the directory entries durable.
    pub fn sync(&self) -> io::Result<()> {
        self.handle.sync_all()
    }

    /// Locks the directory itself, until this value is dropped. Some network file systems cannot
    /// lock directories.
    pub fn try_lock(&self) -> Result<(), TryLockError> {
        self.handle.try_lock()
    }

    pub(super) fn handle(&self) -> &File {
        &self.handle
    }
}

/// Formats a path for messages. A path inside a held directory is shown with that directory's
/// current location.
pub fn shown(path: &Path) -> String {
    let through_held = || {
        let mut parts = path.strip_prefix(OPEN_FILES).ok()?.components();
        let dir = fs::read_link(Path::new(OPEN_FILES).join(parts.next()?)).ok()?;
        Some(dir.join(parts.as_path()))
    };
    through_held().as_deref().unwrap_or(path).display().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_made_in_the_directory_that_was_opened_and_never_in_one_that_took_its_name() {
        let root = tempfile::tempdir().unwrap();
        let (name, old) = (root.path().join("db"), root.path().join("old"));
        fs::create_dir(&name).unwrap();
        let held = HeldDir::open(&name).unwrap();
        let inner = held.enter("log").unwrap();
        assert!(held.is_in_place().unwrap() && inner.is_in_place().unwrap());
        assert_eq!(shown(&inner.path().join("a")), name.join("log/a").display().to_string());

        fs::rename(&name, &old).unwrap();
        assert!(!held.is_in_place().unwrap() && !inner.is_in_place().unwrap());
        fs::create_dir_all(name.join("log")).unwrap();
        assert!(!held.is_in_place().unwrap() && !inner.is_in_place().unwrap());
        fs::write(inner.path().join("a"), "mine").unwrap();
        assert!(old.join("log/a").exists() && !name.join("log/a").exists());

        fs::remove_dir_all(&old).unwrap();
        assert!(
            fs::write(inner.path().join("b"), "").is_err(),
            "nothing is made in a directory that is gone"
        );
        assert!(!name.join("log/b").exists());
    }

    #[test]
    fn a_directory_is_locked_once() {
        let root = tempfile::tempdir().unwrap();
        let first = HeldDir::open(root.path()).unwrap();
        first.try_lock().unwrap();
        let second = HeldDir::open(root.path()).unwrap();
        assert!(matches!(second.try_lock(), Err(TryLockError::WouldBlock)));
        drop(first);
        second.try_lock().unwrap();
    }
}
