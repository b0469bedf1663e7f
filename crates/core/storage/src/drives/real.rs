//! The on-disk layout of a peer's data directory, and the drives that are backed by it.
//!
//! ```text
//! DIR/log/                               the log
//! DIR/*                                  small files
//! DIR/cohorts/GROUP/GENERATION/          a store; GENERATION counts from 1
//! DIR/cohorts/GROUP/GENERATION.incoming  an empty file: that store is staged
//! DIR/cohorts/GROUP/GENERATION.removed   an empty file: that store is to be deleted
//! DIR/cohorts/GROUP/life.ID              an empty file: the replica has this ID
//! DIR/cohorts/GROUP/ended.ID             an empty file: the replica that had this ID was removed
//! ```
//!
//! GROUP and ID have 16 hexadecimal digits.
//!
//! The group's current store is the newest generation with neither marker file; promoting a staged
//! store removes its marker. Renaming the directory instead would not work, because an open store
//! reaches its files by their paths. A marker is made durable before its directory is created, and
//! deleted only after its directory is durably gone. Markers therefore identify everything that a
//! crash leaves unfinished, and the next start deletes it.
//!
//! When a replica is removed, `life.ID` is renamed to `ended.ID` before any data is deleted. The
//! `ended` file is kept, so that a later replica of the group on this peer can detect that it had a
//! predecessor. If both files exist, the `life` file belongs to the newer replica.

use super::mounts::{Mounts, RealMounts};
use super::{Drives, DrivesError, ReplicaRecord};
use crate::disk::{Disk, HeldDir, RealDisk, shown};
use crate::engine::{Engine, EngineOptions, EnginePool, EngineStats, StoreRef};
use skein_model::locked;
use skein_model::{RaftGroupId, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

const INCOMING: &str = "incoming";
const REMOVED: &str = "removed";
const EXISTS: &str = "life";
const ENDED: &str = "ended";

/// Drives backed by a local directory that the caller has locked. All their stores share one pool
/// of memory and threads.
///
/// All files are accessed through open directory handles, so another server's directory is never
/// modified, even if it is moved to the same path.
pub struct RealDrives {
    cohorts: Arc<HeldDir>,
    log: Arc<RealDisk>,
    files: Arc<RealDisk>,
    pool: EnginePool,
    /// Each group has its own lock so that stores can be created in parallel. Creating a store
    /// requires many syncs, and creating several concurrently takes only slightly longer than
    /// creating one.
    stores: Mutex<BTreeMap<RaftGroupId, Arc<Mutex<Stores>>>>,
}

/// The stores of one group.
#[derive(Default)]
struct Stores {
    current: Option<Store>,
    /// The store that was staged last. Until its promotion begins, it deletes itself when its last
    /// handle is dropped. Nothing else may delete it then: of two concurrent deletions, one could
    /// remove the marker before the other has removed the files.
    staged: Option<Store>,
    /// Whether the promotion of `staged` has begun but not succeeded. The store no longer deletes
    /// itself, and may have lost its marker.
    is_promoting: bool,
    /// The highest generation found at startup or created since.
    newest: u64,
    replica_record: Option<ReplicaRecord>,
}

struct Store {
    generation: u64,
    /// The directory of a current store that has been opened since startup.
    dir: Option<HeldDir>,
    /// A weak reference to the engine, if it is still open.
    open: StoreRef,
}

fn io_error(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> DrivesError {
    let path = shown(path);
    move |source| DrivesError::Io { doing, path, source }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Every update to the guarded state is a single step, so the state remains valid after a panic.
    locked(mutex)
}

fn sync_dir(dir: &Path) -> Result<(), DrivesError> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(io_error("sync", dir))
}

/// Creates a directory and its missing parents, durably.
fn make_dir(dir: &Path) -> Result<(), DrivesError> {
    if dir.is_dir() {
        return Ok(());
    }
    let parent = dir.parent().unwrap_or(Path::new("."));
    make_dir(parent)?;
    match fs::create_dir(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            return Err(io_error("make", dir)(error));
        }
        _ => {}
    }
    sync_dir(parent)
}

fn group_dir(cohorts: &Path, group: RaftGroupId) -> PathBuf {
    cohorts.join(format!("{:016x}", group.0))
}

/// The path of a generation's marker file.
fn mark(dir: &Path, generation: u64, kind: &str) -> PathBuf {
    dir.join(format!("{generation}.{kind}"))
}

fn put_mark(dir: &Path, generation: u64, kind: &str) -> Result<(), DrivesError> {
    let path = mark(dir, generation, kind);
    File::create(&path).and_then(|file| file.sync_all()).map_err(io_error("make", &path))?;
    sync_dir(dir)
}

/// Deletes a generation, then its marker files. Durable on return.
fn delete(dir: &Path, generation: u64) -> Result<(), DrivesError> {
    let path = dir.join(generation.to_string());
    match fs::remove_dir_all(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(io_error("delete", &path)(error));
        }
        _ => sync_dir(dir)?,
    }
    for kind in [INCOMING, REMOVED] {
        let path = mark(dir, generation, kind);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(io_error("delete", &path)(error));
            }
            _ => {}
        }
    }
    sync_dir(dir)
}

fn record_file(dir: &Path, kind: &str, replica_id: ReplicaId) -> PathBuf {
    dir.join(format!("{kind}.{:016x}", replica_id.0))
}

fn put_record(dir: &Path, kind: &str, replica_id: ReplicaId) -> Result<(), DrivesError> {
    let path = record_file(dir, kind, replica_id);
    File::create(&path).and_then(|file| file.sync_all()).map_err(io_error("make", &path))?;
    sync_dir(dir)
}

/// The contents of a group's directory.
#[derive(Debug, Default)]
struct StoreFiles {
    replica_ids: BTreeSet<ReplicaId>,
    has_ended: bool,
    generations: BTreeSet<u64>,
    marked: BTreeSet<u64>,
}

impl StoreFiles {
    fn in_dir(dir: &Path) -> Result<StoreFiles, DrivesError> {
        let mut found = StoreFiles::default();
        for entry in fs::read_dir(dir).map_err(io_error("list", dir))? {
            let name = entry.map_err(io_error("list", dir))?.file_name();
            // Ignore files that Skein did not create.
            let Some(name) = name.to_str() else { continue };
            let (number, kind) = name.split_once('.').map_or((name, None), |(n, kind)| (n, Some(kind)));
            if let (EXISTS | ENDED, Some(replica_id)) = (number, kind) {
                let replica_id = u64::from_str_radix(replica_id, 16).ok().map(ReplicaId);
                match replica_id.filter(|replica_id| record_file(dir, number, *replica_id) == dir.join(name))
                {
                    Some(replica_id) if number == EXISTS => _ = found.replica_ids.insert(replica_id),
                    Some(_) => found.has_ended = true,
                    None => {}
                }
                continue;
            }
            let Some(generation) = number.parse::<u64>().ok().filter(|n| n.to_string() == number) else {
                continue;
            };
            match kind {
                None => found.generations.insert(generation),
                Some(INCOMING | REMOVED) => found.marked.insert(generation),
                Some(_) => continue,
            };
        }
        Ok(found)
    }

    fn replica_record(&self, dir: &Path) -> Result<Option<ReplicaRecord>, DrivesError> {
        let mut replica_ids = self.replica_ids.iter();
        match (replica_ids.next(), replica_ids.next()) {
            (None, _) => Ok(self.has_ended.then_some(ReplicaRecord::Removed)),
            (Some(replica_id), None) => Ok(Some(ReplicaRecord::Exists(*replica_id))),
            (Some(_), Some(_)) => {
                let source =
                    io::Error::other("there are two files with the replica's ID; there must be only one");
                Err(io_error("open", dir)(source))
            }
        }
    }

    fn current(&self) -> Option<u64> {
        self.generations.difference(&self.marked).max().copied()
    }
}

impl RealDrives {
    /// Opens or creates the drives in `dir`, and cleans up after any crash. Stores are opened
    /// lazily.
    pub fn open(dir: &Path, options: EngineOptions) -> Result<RealDrives, DrivesError> {
        make_dir(dir)?;
        let held = HeldDir::open(dir).map_err(io_error("open", dir))?;
        RealDrives::open_in(Arc::new(held), options)
    }

    /// Like [`RealDrives::open`], in a directory that is already open.
    pub fn open_in(dir: Arc<HeldDir>, options: EngineOptions) -> Result<RealDrives, DrivesError> {
        RealDrives::open_with_pool(dir, EnginePool::new(options)?)
    }

    pub(super) fn open_with_pool(dir: Arc<HeldDir>, pool: EnginePool) -> Result<RealDrives, DrivesError> {
        let enter = |name: &str| {
            let entered = dir.enter(name).map_err(io_error("open", &dir.path().join(name)));
            entered.map(Arc::new)
        };
        let held = enter("cohorts")?;
        let cohorts = held.path();
        let log = RealDisk::of(enter("log")?);
        let mut stores = BTreeMap::new();
        for entry in fs::read_dir(cohorts).map_err(io_error("list", cohorts))? {
            let name = entry.map_err(io_error("list", cohorts))?.file_name();
            let group = name.to_str().and_then(|name| u64::from_str_radix(name, 16).ok()).map(RaftGroupId);
            // Ignore directories with names that this version would not generate.
            let Some(group) = group.filter(|group| group_dir(cohorts, *group) == cohorts.join(&name)) else {
                continue;
            };
            let found = Stores::clear(&group_dir(cohorts, group))?;
            stores.insert(group, Arc::new(Mutex::new(found)));
        }
        Ok(RealDrives {
            cohorts: held,
            log: Arc::new(log),
            files: Arc::new(RealDisk::of(dir)),
            pool,
            stores: Mutex::new(stores),
        })
    }

    /// Lists each group's current store directory in a stopped peer's data directory, without
    /// modifying it.
    pub fn store_dirs(dir: &Path) -> Result<Vec<(RaftGroupId, PathBuf)>, DrivesError> {
        let mut dirs = Vec::new();
        let cohorts = dir.join("cohorts");
        if !cohorts.is_dir() {
            return Ok(dirs);
        }
        for entry in fs::read_dir(&cohorts).map_err(io_error("list", &cohorts))? {
            let name = entry.map_err(io_error("list", &cohorts))?.file_name();
            let Some(group) = name.to_str().and_then(|name| u64::from_str_radix(name, 16).ok()) else {
                continue;
            };
            let group_dir = cohorts.join(&name);
            if let Some(generation) = StoreFiles::in_dir(&group_dir)?.current() {
                dirs.push((RaftGroupId(group), group_dir.join(generation.to_string())));
            }
        }
        dirs.sort();
        Ok(dirs)
    }

    /// The memory, threads and statistics that all stores share.
    pub fn pool(&self) -> &EnginePool {
        &self.pool
    }

    fn stores(&self, group: RaftGroupId) -> Arc<Mutex<Stores>> {
        lock(&self.stores).entry(group).or_default().clone()
    }

    /// Opens the store of a generation. If it is discarded later, its directory and marker files
    /// are deleted once it is no longer in use.
    fn open_store(&self, dir: &Path, generation: u64) -> Result<(Arc<dyn Engine>, Store), DrivesError> {
        let group = dir.to_owned();
        // The engine's paths resolve through the directory handle, which must therefore outlive the
        // engine.
        let held = self.cohorts.clone();
        let delete = Box::new(move || {
            let _held = held;
            // Do not warn if the directory is already gone: a drained drive may be erased before
            // its last reader has finished.
            if let Err(error) = delete(&group, generation)
                && group.exists()
            {
                let cause = std::error::Error::source(&error).map(ToString::to_string);
                tracing::warn!(%error, cause, "cannot delete an old store; it will be deleted at the \
                     next startup");
            }
        });
        let engine = self.pool.open_deletable(&dir.join(generation.to_string()), delete)?;
        let open = engine.store_ref();
        let path = dir.join(generation.to_string());
        let dir = HeldDir::open(&path).map_err(io_error("open", &path))?;
        Ok((Arc::new(engine), Store { generation, dir: Some(dir), open }))
    }
}

impl Stores {
    /// Deletes all generations in the group's directory but the current one.
    fn clear(dir: &Path) -> Result<Stores, DrivesError> {
        let found = StoreFiles::in_dir(dir)?;
        let current = found.current();
        for generation in found.generations.union(&found.marked).filter(|n| Some(**n) != current) {
            delete(dir, *generation)?;
        }
        let newest = found.generations.union(&found.marked).max().copied().unwrap_or(0);
        let current = current.map(|generation| Store { generation, dir: None, open: StoreRef::default() });
        Ok(Stores { current, newest, replica_record: found.replica_record(dir)?, ..Stores::default() })
    }

    /// Ensures that the staged store, if any, is deleted once it is no longer in use.
    fn discard_staged(&mut self, dir: &Path) -> Result<(), DrivesError> {
        if let Some(staged) = self.staged.as_ref().filter(|_| self.is_promoting) {
            put_mark(dir, staged.generation, INCOMING)?;
            Stores::give_up(dir, staged.generation, &staged.open);
        }
        (self.staged, self.is_promoting) = (None, false);
        Ok(())
    }

    /// Deletes a store once it is no longer in use. The store must have a marker or be older than
    /// the current store, so that it is cleaned up at the next startup if this deletion does not
    /// complete.
    fn give_up(dir: &Path, generation: u64, open: &StoreRef) {
        if open.delete_when_unused() {
            return;
        }
        if let Err(error) = delete(dir, generation) {
            let cause = std::error::Error::source(&error).map(ToString::to_string);
            tracing::warn!(%error, cause, "cannot delete an old store; it will be deleted at the next \
                 startup");
        }
    }
}

impl Drives for RealDrives {
    fn log_disk(&self) -> Arc<dyn Disk> {
        self.log.clone()
    }

    fn small_files(&self) -> Arc<dyn Disk> {
        self.files.clone()
    }

    fn groups(&self) -> Result<Vec<RaftGroupId>, DrivesError> {
        let all = lock(&self.stores).clone();
        Ok(all.iter().filter(|(_, stores)| lock(stores).current.is_some()).map(|(group, _)| *group).collect())
    }

    fn open(&self, group: RaftGroupId) -> Result<Arc<dyn Engine>, DrivesError> {
        let dir = group_dir(self.cohorts.path(), group);
        let stores = self.stores(group);
        let mut stores = lock(&stores);
        if let Some(current) = &stores.current {
            if let Some(engine) = current.open.handle(&self.pool)? {
                return Ok(Arc::new(engine));
            }
            let (engine, current) = self.open_store(&dir, current.generation)?;
            stores.current = Some(current);
            return Ok(engine);
        }
        make_dir(&dir)?;
        let generation = stores.newest + 1;
        let (engine, current) = self.open_store(&dir, generation)?;
        sync_dir(&dir)?;
        stores.newest = generation;
        stores.current = Some(current);
        Ok(engine)
    }

    fn stage(&self, group: RaftGroupId) -> Result<Arc<dyn Engine>, DrivesError> {
        let dir = group_dir(self.cohorts.path(), group);
        let stores = self.stores(group);
        let mut stores = lock(&stores);
        stores.discard_staged(&dir)?;
        make_dir(&dir)?;
        let generation = stores.newest + 1;
        stores.newest = generation;
        let (engine, staged) = put_mark(&dir, generation, INCOMING)
            .and_then(|()| self.open_store(&dir, generation))
            .inspect_err(|_| Stores::give_up(&dir, generation, &StoreRef::default()))?;
        staged.open.delete_when_unused();
        // Do not hold the directory open, because it may be deleted at any time.
        stores.staged = Some(Store { dir: None, ..staged });
        Ok(engine)
    }

    fn promote(&self, group: RaftGroupId) -> Result<(), DrivesError> {
        let dir = group_dir(self.cohorts.path(), group);
        let stores = self.stores(group);
        let mut stores = lock(&stores);
        let stores = &mut *stores;
        let staged = stores.staged.as_mut().ok_or(DrivesError::NotStaged { group })?;
        // The directory entry must be durable before the marker is removed.
        sync_dir(&dir)?;
        // From here on the store may be current after a crash, even if this call fails.
        if !staged.open.keep() {
            return Err(DrivesError::NotStaged { group });
        }
        stores.is_promoting = true;
        let path = dir.join(staged.generation.to_string());
        staged.dir = Some(HeldDir::open(&path).map_err(io_error("open", &path))?);
        let mark = mark(&dir, staged.generation, INCOMING);
        match fs::remove_file(&mark) {
            // Ignore `NotFound`, which means that an earlier attempt already removed the marker.
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(io_error("delete", &mark)(error));
            }
            _ => sync_dir(&dir)?,
        }
        stores.is_promoting = false;
        let superseded = std::mem::replace(&mut stores.current, stores.staged.take());
        if let Some(Store { generation, open, .. }) = superseded {
            Stores::give_up(&dir, generation, &open);
        }
        Ok(())
    }

    fn replica_record(&self, group: RaftGroupId) -> Result<Option<ReplicaRecord>, DrivesError> {
        let stores = lock(&self.stores).get(&group).cloned();
        Ok(stores.and_then(|stores| lock(&stores).replica_record))
    }

    fn record_replica(&self, group: RaftGroupId, replica_id: ReplicaId) -> Result<(), DrivesError> {
        let dir = group_dir(self.cohorts.path(), group);
        let stores = self.stores(group);
        let mut stores = lock(&stores);
        make_dir(&dir)?;
        put_record(&dir, EXISTS, replica_id)?;
        stores.replica_record = Some(ReplicaRecord::Exists(replica_id));
        Ok(())
    }

    fn record_removal(&self, group: RaftGroupId) -> Result<(), DrivesError> {
        let dir = group_dir(self.cohorts.path(), group);
        let stores = self.stores(group);
        let mut stores = lock(&stores);
        match stores.replica_record {
            Some(ReplicaRecord::Removed) => return Ok(()),
            Some(ReplicaRecord::Exists(replica_id)) => {
                let from = record_file(&dir, EXISTS, replica_id);
                match fs::rename(&from, record_file(&dir, ENDED, replica_id)) {
                    // Ignore `NotFound`, which means that an earlier attempt already renamed the
                    // file.
                    Err(error) if error.kind() != io::ErrorKind::NotFound => {
                        return Err(io_error("rename", &from)(error));
                    }
                    _ => sync_dir(&dir)?,
                }
            }
            // The replica was created before replica IDs were recorded, so record only that it
            // existed.
            None => {
                make_dir(&dir)?;
                put_record(&dir, ENDED, ReplicaId(0))?;
            }
        }
        stores.replica_record = Some(ReplicaRecord::Removed);
        Ok(())
    }

    fn remove(&self, group: RaftGroupId) -> Result<(), DrivesError> {
        let dir = group_dir(self.cohorts.path(), group);
        let stores = self.stores(group);
        let mut stores = lock(&stores);
        if stores.current.is_none() && stores.staged.is_none() {
            return Ok(());
        }
        // Mark every generation as removed, including superseded stores that still have readers.
        // Start with the oldest, so that a crash partway through cannot make an older generation
        // current again.
        let found = StoreFiles::in_dir(&dir)?;
        for generation in found.generations.difference(&found.marked) {
            put_mark(&dir, *generation, REMOVED)?;
        }
        stores.discard_staged(&dir)?;
        if let Some(Store { generation, open, .. }) = stores.current.take() {
            Stores::give_up(&dir, generation, &open);
        }
        Ok(())
    }

    fn stats(&self) -> EngineStats {
        self.pool.stats()
    }

    fn set_memory(&self, cache_bytes: u64, write_buffer_bytes: u64) {
        self.pool.set_memory(cache_bytes, write_buffer_bytes);
    }

    fn quiesce(&self) {
        self.pool.quiesce();
    }

    fn check_place(&self) -> Result<(), String> {
        // Ignore errors from the check, because they do not prove that the directory was moved.
        let is_lost = |dir: &HeldDir| matches!(dir.is_in_place(), Ok(false));
        let lost = |dir: &HeldDir| Err(format!("{} is missing or was replaced", shown(dir.name())));
        if is_lost(&self.cohorts) {
            return lost(&self.cohorts);
        }
        let all = lock(&self.stores).clone();
        for stores in all.values() {
            // Skip a store that is locked because it is being replaced. The next call will check
            // it.
            let Ok(stores) = stores.try_lock() else { continue };
            let dir = stores.current.as_ref().and_then(|store| store.dir.as_ref());
            if let Some(dir) = dir.filter(|dir| is_lost(dir)) {
                return lost(dir);
            }
        }
        Ok(())
    }

    fn mounts(&self) -> Option<Arc<dyn Mounts>> {
        Some(Arc::new(RealMounts(self.pool.clone())))
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.files.free_bytes()
    }
}
