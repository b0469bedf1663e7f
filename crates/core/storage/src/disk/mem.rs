//! An in-memory disk with fault injection: it can fail in the ways that real disks do.

use skein_model::{locked, splitmix};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use std::{fmt, io};

use super::{Disk, DiskFile};

/// The atomic write unit, in bytes.
const SECTOR: usize = 512;

type SyncHook = Arc<dyn Fn(&MemDisk) + Send + Sync>;

/// An in-memory directory. Clones share the same state.
///
/// Creating, renaming and removing a file are durable immediately, as [`Disk`] requires. Written
/// data is durable only after a sync. [`MemDisk::crash`] returns the state that the disk would have
/// after a power loss.
#[derive(Clone, Default)]
pub struct MemDisk {
    state: Arc<Mutex<DiskState>>,
}

#[derive(Default)]
struct DiskState {
    files: BTreeMap<String, Arc<Mutex<Contents>>>,
    capacity: Option<u64>,
    syncs: u64,
    syncs_until_failure: Option<u64>,
    sync_delay: Duration,
    on_sync: Option<SyncHook>,
    is_displaced: bool,
}

/// One file: the bytes that readers see, the durable bytes, and the sectors in which the two may
/// differ.
#[derive(Clone, Default)]
struct Contents {
    seen: Vec<u8>,
    durable: Vec<u8>,
    unsynced: BTreeSet<usize>,
}

impl Contents {
    fn settle(&mut self, sector: usize) {
        let from = sector * SECTOR;
        let to = (from + SECTOR).min(self.seen.len());
        if self.durable.len() < to {
            self.durable.resize(to, 0);
        }
        self.durable[from..to].copy_from_slice(&self.seen[from..to]);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    locked(mutex)
}

fn missing(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("no file {name} on the in-memory disk"))
}

impl MemDisk {
    /// Creates an empty disk with unlimited capacity.
    pub fn new() -> MemDisk {
        MemDisk::default()
    }

    /// Returns the disk as it would be after a power loss. `seed` determines which of the unsynced
    /// 512-byte sectors survive. The original disk is not affected.
    pub fn crash(&self, seed: u64) -> MemDisk {
        let mut random = seed;
        self.image(|| splitmix::next(&mut random) & 1 == 0)
    }

    /// Returns the disk as it would be after a power loss that destroys all unsynced data.
    pub fn crash_losing_all(&self) -> MemDisk {
        self.image(|| false)
    }

    /// Returns the disk as it would be after the process is killed. All writes survive.
    pub fn killed(&self) -> MemDisk {
        self.image(|| true)
    }

    fn image(&self, mut survives: impl FnMut() -> bool) -> MemDisk {
        let state = lock(&self.state);
        let mut files = BTreeMap::new();
        for (name, file) in &state.files {
            let mut contents = lock(file).clone();
            for sector in std::mem::take(&mut contents.unsynced) {
                if survives() {
                    contents.settle(sector);
                }
            }
            contents.seen = contents.durable.clone();
            files.insert(name.clone(), Arc::new(Mutex::new(contents)));
        }
        MemDisk {
            state: Arc::new(Mutex::new(DiskState {
                files,
                capacity: state.capacity,
                ..DiskState::default()
            })),
        }
    }

    /// Lets the next `n` syncs succeed and makes all later syncs fail. The data covered by a failed
    /// sync remains readable, but is lost in the next crash.
    pub fn fail_sync_after(&self, n: u64) {
        lock(&self.state).syncs_until_failure = Some(n);
    }

    /// Makes each sync take this long.
    pub fn sync_delay(&self, delay: Duration) {
        lock(&self.state).sync_delay = delay;
    }

    /// Calls `hook` before each sync takes effect, for example to capture a crash image at that
    /// point.
    pub fn on_sync(&self, hook: impl Fn(&MemDisk) + Send + Sync + 'static) {
        lock(&self.state).on_sync = Some(Arc::new(hook));
    }

    /// The number of syncs so far, including failures.
    pub fn sync_count(&self) -> u64 {
        lock(&self.state).syncs
    }

    /// Limits the total size of all files, in bytes. Creating a file that would exceed the limit
    /// fails with `StorageFull`.
    pub fn set_capacity(&self, bytes: u64) {
        lock(&self.state).capacity = Some(bytes);
    }

    /// Simulates another directory taking the place of this one. Open files stay usable.
    pub fn displace(&self) {
        lock(&self.state).is_displaced = true;
    }

    /// Flips the bit at offset `bit` in both the visible and the durable file contents.
    pub fn flip_bit(&self, name: &str, bit: u64) -> io::Result<()> {
        let file = self.file(name)?;
        let mut contents = lock(&file);
        let byte = usize::try_from(bit / 8).unwrap_or(usize::MAX);
        let mask = 1 << (bit % 8);
        match contents.seen.get_mut(byte) {
            Some(seen) => *seen ^= mask,
            None => return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "bit past the end of the file")),
        }
        if let Some(durable) = contents.durable.get_mut(byte) {
            *durable ^= mask;
        }
        Ok(())
    }

    /// Truncates both the visible and the durable file contents to `len` bytes.
    pub fn truncate(&self, name: &str, len: u64) -> io::Result<()> {
        let file = self.file(name)?;
        let mut contents = lock(&file);
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        contents.seen.truncate(len);
        contents.durable.truncate(len);
        contents.unsynced.retain(|sector| sector * SECTOR < len);
        Ok(())
    }

    /// The whole file as readers see it.
    pub fn contents(&self, name: &str) -> io::Result<Vec<u8>> {
        let file = self.file(name)?;
        let seen = lock(&file).seen.clone();
        Ok(seen)
    }

    fn file(&self, name: &str) -> io::Result<Arc<Mutex<Contents>>> {
        lock(&self.state).files.get(name).cloned().ok_or_else(|| missing(name))
    }

    fn handle(&self, contents: Arc<Mutex<Contents>>) -> Box<dyn DiskFile> {
        Box::new(MemFile { disk: self.clone(), contents })
    }
}

impl DiskState {
    fn free(&self) -> u64 {
        let used: u64 = self.files.values().map(|file| lock(file).seen.len() as u64).sum();
        self.capacity.unwrap_or(1 << 50).saturating_sub(used)
    }
}

impl fmt::Debug for MemDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = lock(&self.state);
        f.debug_struct("MemDisk").field("files", &state.files.keys()).field("syncs", &state.syncs).finish()
    }
}

impl Disk for MemDisk {
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        Ok(self.handle(self.file(name)?))
    }

    fn create(&self, name: &str, bytes: u64) -> io::Result<Box<dyn DiskFile>> {
        let mut state = lock(&self.state);
        if state.files.contains_key(name) {
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, format!("{name} already exists")));
        }
        if bytes > state.free() {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "no space left on the in-memory disk"));
        }
        let zeros = vec![0; usize::try_from(bytes).map_err(io::Error::other)?];
        let contents = Contents { seen: zeros.clone(), durable: zeros, unsynced: BTreeSet::new() };
        let contents = Arc::new(Mutex::new(contents));
        state.files.insert(name.to_owned(), contents.clone());
        drop(state);
        Ok(self.handle(contents))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        lock(&self.state).files.remove(name).map(|_| ()).ok_or_else(|| missing(name))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = lock(&self.state);
        let file = state.files.remove(from).ok_or_else(|| missing(from))?;
        state.files.insert(to.to_owned(), file);
        Ok(())
    }

    /// Uses the same steps as a real disk, so that tests can simulate a crash between them.
    fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let beside = format!("{name}.new");
        lock(&self.state).files.remove(&beside);
        let write = || {
            let file = self.create(&beside, bytes.len() as u64)?;
            file.write_at(bytes, 0)?;
            file.sync_data()
        };
        if let Err(error) = write() {
            lock(&self.state).files.remove(&beside);
            return Err(error);
        }
        self.rename(&beside, name)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(lock(&self.state).files.keys().cloned().collect())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(lock(&self.state).free())
    }

    fn describe(&self, name: &str) -> String {
        format!("memory/{name}")
    }
}

struct MemFile {
    disk: MemDisk,
    contents: Arc<Mutex<Contents>>,
}

impl DiskFile for MemFile {
    fn len(&self) -> io::Result<u64> {
        Ok(lock(&self.contents).seen.len() as u64)
    }

    fn read_at(&self, buf: &mut [u8], at: u64) -> io::Result<usize> {
        let contents = lock(&self.contents);
        let rest = usize::try_from(at).ok().and_then(|at| contents.seen.get(at..)).unwrap_or_default();
        let n = rest.len().min(buf.len());
        buf[..n].copy_from_slice(&rest[..n]);
        Ok(n)
    }

    fn write_at(&self, buf: &[u8], at: u64) -> io::Result<()> {
        if buf.is_empty() {
            return Ok(());
        }
        let _image_is_of_one_moment = lock(&self.disk.state);
        let mut contents = lock(&self.contents);
        let from = usize::try_from(at).map_err(io::Error::other)?;
        let to = from + buf.len();
        if contents.seen.len() < to {
            contents.seen.resize(to, 0);
        }
        contents.seen[from..to].copy_from_slice(buf);
        contents.unsynced.extend(from / SECTOR..=(to - 1) / SECTOR);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let (hook, delay, fails) = {
            let mut state = lock(&self.disk.state);
            state.syncs += 1;
            let fails = match &mut state.syncs_until_failure {
                Some(0) => true,
                Some(n) => {
                    *n -= 1;
                    false
                }
                None => false,
            };
            (state.on_sync.clone(), state.sync_delay, fails)
        };
        if let Some(hook) = hook {
            hook(&self.disk);
        }
        if !delay.is_zero() {
            std::thread::sleep(delay);
        }
        let _image_is_of_one_moment = lock(&self.disk.state);
        let mut contents = lock(&self.contents);
        let unsynced = std::mem::take(&mut contents.unsynced);
        if fails {
            // Forget which sectors were unsynced. This mimics Linux, which marks pages clean after
            // a failed sync even though they never reached the disk.
            return Err(io::Error::other("injected sync failure on the in-memory disk"));
        }
        for sector in unsynced {
            contents.settle(sector);
        }
        Ok(())
    }

    fn is_in_place(&self) -> io::Result<bool> {
        let state = lock(&self.disk.state);
        Ok(!state.is_displaced && state.files.values().any(|file| Arc::ptr_eq(file, &self.contents)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_keeps_what_was_synced_and_chooses_sectors_of_the_rest() {
        let disk = MemDisk::new();
        let file = disk.create("f", 64 * SECTOR as u64).unwrap();
        file.write_at(&[1; 10], 0).unwrap();
        file.sync_data().unwrap();
        file.write_at(&vec![2; 63 * SECTOR], SECTOR as u64).unwrap();
        let all_lost = disk.crash_losing_all().contents("f").unwrap();
        assert_eq!(&all_lost[..12], &[1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 0, 0]);
        assert!(all_lost[SECTOR..].iter().all(|byte| *byte == 0));
        let some = disk.crash(7).contents("f").unwrap();
        let kept = some[SECTOR..].chunks(SECTOR).filter(|sector| sector[0] == 2).count();
        assert!((1..63).contains(&kept), "{kept} of 63 unsynced sectors were kept");
        assert_eq!(some, disk.crash(7).contents("f").unwrap(), "the same seed gives the same image");
        assert_eq!(disk.killed().contents("f").unwrap(), disk.contents("f").unwrap());
    }

    #[test]
    fn a_failed_sync_reads_well_and_is_lost_in_the_next_crash() {
        let disk = MemDisk::new();
        let file = disk.create("f", 512).unwrap();
        disk.fail_sync_after(0);
        file.write_at(b"x", 0).unwrap();
        assert!(file.sync_data().is_err());
        assert_eq!(disk.contents("f").unwrap()[0], b'x');
        assert_eq!(disk.killed().contents("f").unwrap()[0], 0);
    }

    #[test]
    fn space_runs_out_at_the_capacity_and_returns_when_a_file_goes() {
        let disk = MemDisk::new();
        disk.set_capacity(1000);
        disk.create("a", 600).unwrap();
        assert_eq!(disk.create("b", 600).err().unwrap().kind(), io::ErrorKind::StorageFull);
        assert_eq!(disk.free_bytes().unwrap(), 400);
        disk.remove("a").unwrap();
        disk.create("b", 600).unwrap();
    }
}
