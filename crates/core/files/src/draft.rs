//! Atomic file replacement: writes a temporary file beside the target, syncs it, and renames it
//! over the target.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// A temporary file that, once complete, replaces the file at `path`. Until then, the old file
/// stays in place. An unfinished draft is removed when dropped, and one left behind by a crash is
/// removed by the next draft.
#[derive(Debug)]
pub struct Draft {
    file: File,
    beside: PathBuf,
    path: PathBuf,
    is_in_place: bool,
}

impl Draft {
    /// Creates an empty draft. Only one process may replace the file at a time.
    pub fn begin(path: &Path) -> io::Result<Draft> {
        let mut beside = path.as_os_str().to_owned();
        beside.push(".new");
        Draft::begin_as(path, beside.into())
    }

    /// Like [`Draft::begin`], for a file that several processes or threads may replace at once.
    /// Each crash may leave a hidden file behind.
    pub fn begin_shared(path: &Path) -> io::Result<Draft> {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Draft::begin_as(path, path.with_file_name(format!(".{name}.{}-{number}", std::process::id())))
    }

    fn begin_as(path: &Path, beside: PathBuf) -> io::Result<Draft> {
        let file = match File::create_new(&beside) {
            // Do not reuse a leftover draft, which may have a hard link in a copy of the directory.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                fs::remove_file(&beside)?;
                File::create_new(&beside)?
            }
            created => created?,
        };
        Ok(Draft { file, beside, path: path.to_owned(), is_in_place: false })
    }

    /// Durably replaces the target file with the draft.
    pub fn finish(mut self) -> io::Result<()> {
        self.file.sync_all()?;
        fs::rename(&self.beside, &self.path)?;
        self.is_in_place = true;
        sync_folder_of(&self.path)
    }
}

impl Write for Draft {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if !self.is_in_place {
            // Best effort: a leftover draft is never read.
            let _ = fs::remove_file(&self.beside);
        }
    }
}

/// Durably replaces the file at `path` with these bytes. This is for files with an externally
/// defined format; all others have a [`Kind`](crate::Kind).
pub fn put(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut draft = Draft::begin(path)?;
    draft.write_all(bytes)?;
    draft.finish()
}

/// Durably creates a file, which must not exist yet. `mode` sets the permissions on Unix.
pub fn create(path: &Path, mode: u32, bytes: &[u8]) -> io::Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
    let mut file = options.open(path)?;
    if let Err(error) = file.write_all(bytes).and_then(|()| file.sync_all()) {
        // Remove the partial file, which would otherwise cause the next attempt to fail.
        let _ = fs::remove_file(path);
        return Err(error);
    }
    sync_folder_of(path)
}

/// Syncs the parent directory to make a file's name durable. This is possible, and necessary, only
/// on Unix.
fn sync_folder_of(path: &Path) -> io::Result<()> {
    if !cfg!(unix) {
        return Ok(());
    }
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    match File::open(folder.unwrap_or(Path::new(".")))?.sync_all() {
        // Some virtual machine shared folders do not support syncing a directory.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        done => done,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_old_file_stays_until_the_new_one_is_complete_also_after_a_crash() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        put(&path, b"old").unwrap();
        for begin in [Draft::begin, Draft::begin_shared] {
            let mut draft = begin(&path).unwrap();
            draft.write_all(b"half").unwrap();
            assert_eq!(fs::read(&path).unwrap(), b"old");
            drop(draft);
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "a draft given up is removed");
        }
        // Simulate a killed process, which does not clean up.
        let mut draft = Draft::begin(&path).unwrap();
        draft.write_all(b"half of a longer one").unwrap();
        std::mem::forget(draft);
        assert_eq!(fs::read(&path).unwrap(), b"old");
        put(&path, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_hard_link_to_a_leftover_draft_is_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let [path, leftover, link] = ["f", "f.new", "link"].map(|name| dir.path().join(name));
        fs::write(&link, "other").unwrap();
        fs::hard_link(&link, leftover).unwrap();
        put(&path, b"new").unwrap();
        assert_eq!([path, link].map(|it| fs::read_to_string(it).unwrap()), ["new", "other"]);
    }

    #[test]
    fn a_file_that_must_not_exist_is_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        create(&path, 0o600, b"first").unwrap();
        assert_eq!(create(&path, 0o600, b"second").unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"first");
    }
}
