//! Reads and atomically replaces small files in a peer's data directory. Uses the disk abstraction,
//! so that tests can keep the files in memory. See [`skein_files`] for the format.

use crate::disk::Disk;
use std::io;

pub use skein_files::{FileError, Kind};

/// Reads and verifies a file's body. Returns `None` if the file does not exist. Blocks.
pub fn read(disk: &dyn Disk, name: &str, kind: Kind) -> Result<Option<Vec<u8>>, FileError> {
    let load = || -> io::Result<Vec<u8>> {
        let file = disk.open(name)?;
        // Reads one byte beyond the maximum size, to detect a file that is too long.
        let mut bytes = vec![0; file.len()?.min(kind.file_bytes_max() + 1) as usize];
        let read = file.read_at(&mut bytes, 0)?;
        bytes.truncate(read);
        Ok(bytes)
    };
    match load() {
        Ok(bytes) => kind.body(&bytes, &disk.describe(name)).map(|body| Some(body.to_vec())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(FileError::Io { verb: "read", file: disk.describe(name), source }),
    }
}

/// Replaces a file durably; see [`Disk::replace`]. Blocks.
pub fn replace(disk: &dyn Disk, name: &str, kind: Kind, body: &[u8]) -> Result<(), FileError> {
    let failed = |source| FileError::Io { verb: "write", file: disk.describe(name), source };
    disk.replace(name, &kind.file(body)).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{MemDisk, RealDisk};

    const HERD: Kind = Kind { name: "herd", format: 2, bytes_max: 100 };

    #[test]
    fn a_disk_in_memory_and_a_real_one_keep_the_last_file_and_nothing_beside_it() {
        let dir = tempfile::tempdir().unwrap();
        let disks: [&dyn Disk; 2] = [&MemDisk::new(), &RealDisk::open(dir.path()).unwrap()];
        for disk in disks {
            assert!(read(disk, "herd", HERD).unwrap().is_none());
            for text in ["one", "", "three"] {
                replace(disk, "herd", HERD, text.as_bytes()).unwrap();
                assert_eq!(read(disk, "herd", HERD).unwrap(), Some(text.as_bytes().to_vec()));
            }
            assert_eq!(disk.list().unwrap(), ["herd"]);
            disk.replace("herd", &[b'x'; 1000]).unwrap();
            assert!(matches!(read(disk, "herd", HERD), Err(FileError::Damaged { .. })));
        }
    }

    #[test]
    fn a_crash_before_the_new_file_is_durable_leaves_the_old_one() {
        let disk = MemDisk::new();
        replace(&disk, "herd", HERD, b"old").unwrap();
        let images = std::sync::Arc::new(std::sync::Mutex::new(Vec::new()));
        let taken = images.clone();
        disk.on_sync(move |disk| taken.lock().unwrap().push(disk.crash_losing_all()));
        replace(&disk, "herd", HERD, b"new").unwrap();
        let images = images.lock().unwrap();
        assert_eq!(images.len(), 1);
        assert_eq!(read(&images[0], "herd", HERD).unwrap(), Some(b"old".to_vec()));
        // Files left by the crash do not block the next attempt.
        replace(&images[0], "herd", HERD, b"newer").unwrap();
        assert_eq!(read(&images[0], "herd", HERD).unwrap(), Some(b"newer".to_vec()));
        assert_eq!(read(&disk.crash_losing_all(), "herd", HERD).unwrap(), Some(b"new".to_vec()));
    }
}
