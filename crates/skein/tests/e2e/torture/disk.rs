//! A simulated in-memory disk that loses unsynced data on power failure. It is deterministic,
//! because the caller supplies the random number generator.
//!
//! It models the worst behaviour allowed for a file system that preserves the order of directory
//! changes. A prefix of these changes survives, including at least all changes before the last sync
//! of any directory. All synced bytes of a file survive, along with an arbitrary subset of its
//! other sectors. The file has either its old or its new length.

use crate::torture::rng::Rng;
use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};

/// The inode number of a file or directory.
pub type Ino = u64;

/// The root directory.
pub const ROOT: Ino = 1;

const SECTOR: usize = 512;

/// The directory entries, by directory.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Names(BTreeMap<Ino, BTreeMap<OsString, Ino>>);

#[derive(Debug)]
enum Change {
    Link { dir: Ino, name: OsString, ino: Ino, is_dir: bool },
    Unlink { dir: Ino, name: OsString },
    Rename { from: (Ino, OsString), to: (Ino, OsString) },
}

impl Names {
    fn apply(&mut self, change: &Change) {
        match change {
            Change::Link { dir, name, ino, is_dir } => {
                self.0.entry(*dir).or_default().insert(name.clone(), *ino);
                if *is_dir {
                    self.0.entry(*ino).or_default();
                }
            }
            Change::Unlink { dir, name } => {
                let gone = self.0.get_mut(dir).and_then(|names| names.remove(name));
                gone.map(|ino| self.0.remove(&ino));
            }
            Change::Rename { from: (from, name), to: (to, new_name) } => {
                let moved = self.0.get_mut(from).and_then(|names| names.remove(name));
                if let Some(ino) = moved {
                    self.0.entry(*to).or_default().insert(new_name.clone(), ino);
                }
            }
        }
    }
}

#[derive(Debug, Default)]
struct File {
    bytes: Vec<u8>,
    synced: Vec<u8>,
    /// The indices of the sectors written since the last sync.
    unsynced: BTreeSet<usize>,
}

impl File {
    fn touch(&mut self, from: usize, to: usize) {
        if from < to {
            self.unsynced.extend(from / SECTOR..to.div_ceil(SECTOR));
        }
    }

    fn resize(&mut self, len: usize) {
        let before = self.bytes.len();
        self.bytes.resize(len, 0);
        self.touch(before, len);
    }

    /// Persists a sector, up to the file's durable length.
    fn keep(&mut self, sector: usize) {
        let from = sector * SECTOR;
        let to = (from + SECTOR).min(self.bytes.len()).min(self.synced.len());
        if from < to {
            self.synced[from..to].copy_from_slice(&self.bytes[from..to]);
        }
    }

    fn sync(&mut self) {
        self.synced.resize(self.bytes.len(), 0);
        for sector in std::mem::take(&mut self.unsynced) {
            self.keep(sector);
        }
    }

    /// Returns the number of sectors that revert to their old contents.
    fn lose_power(&mut self, rng: &mut Rng) -> u64 {
        if rng.percent(50) {
            self.synced.resize(self.bytes.len(), 0);
        }
        // Choose how much of the disk's cache was written: nothing, half, or nearly everything.
        let share = [0, 50, 95][rng.below(3) as usize];
        let mut lost = 0;
        for sector in std::mem::take(&mut self.unsynced) {
            match rng.percent(share) {
                true => self.keep(sector),
                false => lost += 1,
            }
        }
        self.bytes.clone_from(&self.synced);
        lost
    }
}

/// A simulated disk; see the module documentation.
#[derive(Debug)]
pub struct Disk {
    names: Names,
    durable: Names,
    /// Directory entry changes since the last directory sync.
    journal: Vec<Change>,
    files: BTreeMap<Ino, File>,
    last: Ino,
}

impl Disk {
    /// Creates an empty disk.
    pub fn new() -> Disk {
        let names = Names(BTreeMap::from([(ROOT, BTreeMap::new())]));
        Disk { durable: names.clone(), names, journal: Vec::new(), files: BTreeMap::new(), last: ROOT }
    }

    /// The entries of a directory. `None` for a file.
    pub fn names(&self, dir: Ino) -> Option<&BTreeMap<OsString, Ino>> {
        self.names.0.get(&dir)
    }

    /// Looks up a directory entry.
    pub fn find(&self, dir: Ino, name: &OsStr) -> Option<Ino> {
        self.names(dir)?.get(name).copied()
    }

    /// The contents of a file. `None` for a directory.
    pub fn read(&self, file: Ino) -> Option<&[u8]> {
        Some(&self.files.get(&file)?.bytes)
    }

    /// Creates a file or directory.
    pub fn create(&mut self, dir: Ino, name: &OsStr, is_dir: bool) -> Ino {
        self.last += 1;
        if !is_dir {
            self.files.insert(self.last, File::default());
        }
        self.change(Change::Link { dir, name: name.to_owned(), ino: self.last, is_dir });
        self.last
    }

    /// Removes a directory entry. A process that has the file open can still use it.
    pub fn remove(&mut self, dir: Ino, name: &OsStr) {
        self.change(Change::Unlink { dir, name: name.to_owned() });
    }

    /// Renames a file or directory, replacing any existing target.
    pub fn rename(&mut self, from: (Ino, &OsStr), to: (Ino, &OsStr)) {
        let owned = |(dir, name): (Ino, &OsStr)| (dir, name.to_owned());
        self.change(Change::Rename { from: owned(from), to: owned(to) });
    }

    fn change(&mut self, change: Change) {
        self.names.apply(&change);
        self.journal.push(change);
    }

    /// Writes bytes at an offset, zero-filling any gap past the end of the file.
    pub fn write(&mut self, file: Ino, at: usize, bytes: &[u8]) {
        let file = self.files.entry(file).or_default();
        let end = at + bytes.len();
        if file.bytes.len() < end {
            file.resize(end);
        }
        file.bytes[at..end].copy_from_slice(bytes);
        file.touch(at, end);
    }

    /// Sets the length of a file.
    pub fn resize(&mut self, file: Ino, len: usize) {
        self.files.entry(file).or_default().resize(len);
    }

    /// Makes the contents of a file durable, but not its directory entry.
    pub fn sync(&mut self, file: Ino) {
        self.files.entry(file).or_default().sync();
    }

    /// Makes all directory entries durable.
    pub fn sync_names(&mut self) {
        for change in self.journal.drain(..) {
            self.durable.apply(&change);
        }
    }

    /// Simulates a power failure. A random part of the unsynced data survives. Returns the number
    /// of lost directory changes and sectors.
    pub fn lose_power(&mut self, rng: &mut Rng) -> u64 {
        let kept = rng.below(self.journal.len() as u64 + 1) as usize;
        let mut lost = (self.journal.len() - kept) as u64;
        for change in self.journal.drain(..).take(kept) {
            self.durable.apply(&change);
        }
        self.names.clone_from(&self.durable);
        let named: BTreeSet<Ino> = self.names.0.values().flat_map(BTreeMap::values).copied().collect();
        self.files.retain(|ino, _| named.contains(ino));
        for file in self.files.values_mut() {
            lost += file.lose_power(rng);
        }
        lost
    }
}

#[test]
fn the_disk_of_these_tests_keeps_what_was_synced_and_of_the_rest_what_luck_has_it_keep() {
    let name = OsStr::new;
    let mut ends = BTreeSet::new();
    for seed in 0..200 {
        let mut disk = Disk::new();
        let dir = disk.create(ROOT, name("dir"), true);
        let old = disk.create(dir, name("old"), false);
        disk.write(old, 0, &[1; 1500]);
        disk.sync(old);
        disk.sync_names();
        disk.write(old, 1000, &[2; 1000]);
        let new = disk.create(dir, name("new"), false);
        disk.write(new, 0, b"3");
        disk.sync(new);
        disk.rename((dir, name("new")), (dir, name("newer")));
        disk.lose_power(&mut Rng::of(seed));

        let bytes = disk.read(old).unwrap();
        assert_eq!(bytes[..1000], [1; 1000], "what stands before the sector that was written again");
        assert_matches!(bytes.len(), 1500 | 2000);
        let names: Vec<_> = disk.names(dir).unwrap().keys().cloned().collect();
        assert!(disk.find(dir, name("newer")).is_none_or(|ino| disk.read(ino) == Some(b"3")));
        ends.insert((names, bytes.len(), bytes[1100], bytes.get(1999).copied()));
    }
    let names = |end: &(Vec<OsString>, usize, u8, Option<u8>)| end.0.len();
    assert!(ends.iter().any(|end| names(end) == 1) && ends.iter().any(|end| names(end) == 2));
    assert!(ends.iter().any(|end| end.2 == 1) && ends.iter().any(|end| end.2 == 2));
    assert!(ends.iter().any(|end| end.3 == Some(0)) && ends.iter().any(|end| end.3 == Some(2)));
}
