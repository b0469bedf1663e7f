//! A disk that a test can fill.

use super::{said, within};
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

pub const MIB: u64 = 1 << 20;
pub const DISK_BYTES: u64 = 40 * MIB;

/// The total size of the files below `dir`, in bytes.
pub fn disk_use(dir: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(dir) else { return 0 };
    let size = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(it) if it.is_dir() => disk_use(&entry.path()),
        // Table files may disappear at any moment.
        found => found.map_or(0, |it| it.len()),
    };
    entries.map_while(Result::ok).map(size).sum()
}

/// A small file system in memory, unmounted at the end of the test.
pub struct SmallDisk {
    root: tempfile::TempDir,
}

impl SmallDisk {
    /// Mounts the file system, or returns an error explaining why it cannot be mounted.
    pub fn mount() -> Result<SmallDisk, String> {
        let root = tempfile::tempdir().unwrap();
        let size = format!("size={DISK_BYTES}");
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &size, "skein-test"]).arg(root.path());
        let mounted = mount.output().map_err(|e| e.to_string())?;
        if mounted.status.success() { Ok(SmallDisk { root }) } else { Err(said(&mounted)) }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    /// Consumes `bytes` of space, or fills the disk if less than that is free.
    pub fn fill(&self, bytes: u64) {
        let mut file = File::options().append(true).create(true).open(self.path("filler")).unwrap();
        let piece = [7u8; 64 << 10];
        for _ in 0..bytes.div_ceil(piece.len() as u64) {
            match file.write_all(&piece) {
                Ok(()) => {}
                Err(e) if e.kind() == ErrorKind::StorageFull => return,
                Err(e) => panic!("{e}"),
            }
        }
    }

    /// The free space, in bytes.
    pub fn left(&self) -> u64 {
        rustix::fs::statvfs(self.root.path()).map(|it| it.f_bavail * it.f_frsize).unwrap()
    }

    /// Consumes or releases space until roughly `bytes` are free.
    pub fn leave(&self, bytes: u64) {
        let left = self.left();
        self.fill(left.saturating_sub(bytes));
        let filler = File::options().write(true).open(self.path("filler")).unwrap();
        filler.set_len(filler.metadata().unwrap().len().saturating_sub(bytes.saturating_sub(left))).unwrap();
    }

    /// Keeps roughly `bytes` free until `write` returns status 507. Filling the disk once is not
    /// enough, because the server may delete a file at any time.
    pub fn leave_until_rejected(&self, bytes: u64, mut write: impl FnMut() -> u16) {
        within(|| {
            self.leave(bytes);
            (write() == 507).then_some(())
        });
    }

    pub fn grow(&self, bytes: u64) {
        let mut mount = Command::new("mount");
        let done =
            mount.args(["-o", &format!("remount,size={bytes}")]).arg(self.root.path()).output().unwrap();
        assert!(done.status.success(), "{}", said(&done));
    }

    pub fn free(&self) {
        fs::remove_file(self.path("filler")).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Use a lazy unmount, because a server from a failed test may still be using the disk.
        let unmounted = Command::new("umount").arg("-l").arg(self.root.path()).output();
        if !unmounted.as_ref().is_ok_and(|output| output.status.success()) {
            eprintln!("{} stays mounted: {unmounted:?}", self.root.path().display());
        }
    }
}
