//! A peer's additional drives, identified by path.

use super::{Drives, RealDrives};
use crate::disk::{Disk, HeldDir, RealDisk};
use crate::engine::EnginePool;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The small file that identifies the peer that owns an additional drive.
pub const LABEL_FILE: &str = "skein.drive";
/// The small file that identifies the peer that owns a data directory.
pub const IDENTITY_FILE: &str = "skein.id";
const FOLDERS: [&str; 2] = ["cohorts", "log"];

/// Access to a machine's drive directories. All methods may block.
pub trait Mounts: Send + Sync + 'static {
    /// Opens the small files in an existing directory without modifying it.
    fn files(&self, path: &Path) -> io::Result<Arc<dyn Disk>>;

    /// Checks that the directory is empty and writable, or can be created. Changes nothing.
    fn check_empty(&self, path: &Path) -> io::Result<()>;

    /// The total and free space, in bytes, on the file system that contains (or would contain) this
    /// directory.
    fn capacity(&self, path: &Path) -> io::Result<(u64, u64)>;

    /// Locks and opens a drive, creating its directory if necessary.
    fn mount(&self, path: &Path) -> io::Result<Arc<dyn Drives>>;

    /// Deletes a drive's stores, log and label, but not the directory itself.
    fn erase(&self, path: &Path) -> io::Result<()>;
}

/// Local directories whose stores share a memory and thread pool.
pub(super) struct RealMounts(pub(super) EnginePool);

/// The directory or, if it is missing, its parent.
fn existing(path: &Path) -> &Path {
    path.parent().filter(|_| !path.exists()).unwrap_or(path)
}

/// Normalises a drive path for storage and comparison. Does not follow symbolic links.
pub fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned()).components().collect()
}

impl Mounts for RealMounts {
    fn files(&self, path: &Path) -> io::Result<Arc<dyn Disk>> {
        Ok(Arc::new(RealDisk::of(Arc::new(HeldDir::open(path)?))))
    }

    fn check_empty(&self, path: &Path) -> io::Result<()> {
        rustix::fs::access(existing(path), rustix::fs::Access::WRITE_OK)?;
        // Reject a path inside a directory that a server is using, because the server may
        // recursively delete its subdirectories.
        let is_used = |dir: &&Path| [LABEL_FILE, IDENTITY_FILE].iter().any(|name| dir.join(name).exists());
        if let Some(dir) = existing(path).canonicalize()?.ancestors().find(is_used) {
            return Err(io::Error::other(format!(
                "it is part of {}, which is in use by a server",
                dir.display()
            )));
        }
        let entries = match fs::read_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries?,
        };
        for entry in entries {
            let name = entry?.file_name().to_string_lossy().into_owned();
            // Ignore files and empty directories left by an interrupted attempt to initialise the
            // drive.
            let is_left = name.strip_suffix(".new") == Some(LABEL_FILE)
                || FOLDERS.contains(&&*name) && fs::read_dir(path.join(&name))?.next().is_none();
            if !is_left && name != "lost+found" {
                // Do not name the file in the error, because the caller may not have permission to
                // list the directory.
                return Err(io::Error::other("the directory is not empty"));
            }
        }
        Ok(())
    }

    fn capacity(&self, path: &Path) -> io::Result<(u64, u64)> {
        let stat = rustix::fs::statvfs(existing(path))?;
        Ok((stat.f_blocks.saturating_mul(stat.f_frsize), stat.f_bavail.saturating_mul(stat.f_frsize)))
    }

    fn mount(&self, path: &Path) -> io::Result<Arc<dyn Drives>> {
        let parent = existing(path);
        if parent != path {
            DirBuilder::new().mode(0o700).create(path)?;
            File::open(parent)?.sync_all()?;
        }
        let held = HeldDir::open(path)?;
        if let Err(TryLockError::WouldBlock) = held.try_lock() {
            return Err(io::Error::other("the directory is in use"));
        }
        match RealDrives::open_with_pool(Arc::new(held), self.0.clone()) {
            Ok(drives) => Ok(Arc::new(drives)),
            Err(error) => Err(io::Error::other(match std::error::Error::source(&error) {
                Some(cause) => format!("{error}: {cause}"),
                None => error.to_string(),
            })),
        }
    }

    fn erase(&self, path: &Path) -> io::Result<()> {
        for folder in FOLDERS {
            // Retry once, because the removal can race with a discarded store that is deleting its
            // own files.
            fs::remove_dir_all(path.join(folder)).or_else(|_| fs::remove_dir_all(path.join(folder)))?;
        }
        self.files(path)?.remove(LABEL_FILE)
    }
}
