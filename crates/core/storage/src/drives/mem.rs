//! In-memory drives with fault injection, which simulate crashes and failures.

use super::{Drives, DrivesError, Mounts, ReplicaRecord};
use crate::disk::{Disk, MemDisk};
use crate::engine::{Engine, EngineStats, Keyspace, MemEngine};
use skein_model::locked;
use skein_model::{RaftGroupId, ReplicaId};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

/// In-memory drives. Clones share the same state.
///
/// Faults are injected through the individual components: [`MemDrives::log`] and
/// [`MemDrives::files`] for slow or failing syncs, and [`MemDrives::engine`] for store failures.
#[derive(Clone, Default)]
pub struct MemDrives {
    log: MemDisk,
    files: MemDisk,
    stores: Arc<Mutex<BTreeMap<RaftGroupId, MemStores>>>,
    /// Whether the drive is simulated as full, so that the stores reject all writes.
    full: Arc<AtomicBool>,
    /// Additional drives on the same machine. A crash affects all the drives together.
    additional: Arc<Mutex<BTreeMap<PathBuf, MemDrives>>>,
}

#[derive(Default)]
struct MemStores {
    current: Option<Arc<MemEngine>>,
    staged: Weak<MemEngine>,
    replica_record: Option<ReplicaRecord>,
}

impl MemDrives {
    /// Creates empty drives.
    pub fn new() -> MemDrives {
        MemDrives::default()
    }

    /// The disk that holds the log.
    pub fn log(&self) -> &MemDisk {
        &self.log
    }

    /// The disk that holds small files.
    pub fn files(&self) -> &MemDisk {
        &self.files
    }

    /// The current store of a group, if it has one.
    pub fn engine(&self, group: RaftGroupId) -> Option<Arc<MemEngine>> {
        self.lock().get(&group)?.current.clone()
    }

    /// The staged store of a group, if there is one.
    pub fn staged(&self, group: RaftGroupId) -> Option<Arc<MemEngine>> {
        self.lock().get(&group)?.staged.upgrade()
    }

    /// Sets whether the drives are full. While they are full, all stores (including those created
    /// later) reject writes, and the log cannot add segments.
    pub fn set_full(&self, full: bool) {
        self.full.store(full, Ordering::Relaxed);
        self.log.set_capacity(if full { 0 } else { u64::MAX });
        let stores = self.lock();
        let engines = stores.values().flat_map(|stores| [stores.current.clone(), stores.staged.upgrade()]);
        engines.flatten().for_each(|engine| engine.set_full(full));
    }

    fn new_engine(&self) -> Arc<MemEngine> {
        let engine = MemEngine::new();
        engine.set_full(self.full.load(Ordering::Relaxed));
        Arc::new(engine)
    }

    /// Returns a copy of the drives as they would be after a power loss. `seed` determines which
    /// unsynced sectors survive, and how many keyspaces an in-progress checkpoint had flushed.
    /// Staged stores are discarded. The original is unchanged, and tasks that still use it cannot
    /// affect the copy.
    pub fn crash(&self, seed: u64) -> MemDrives {
        let flushed = (seed >> 32) as usize % (Keyspace::ALL.len() + 1);
        // Two different seeds, so that the disks do not lose the same sectors.
        self.image(flushed, || (self.log.crash(seed), self.files.crash(!seed)))
            .with_further(self, |it| it.crash(seed.rotate_left(7)))
    }

    /// Returns the drives as they would be after the process is killed. All disk writes survive,
    /// stores revert to their last checkpoint, and staged stores are discarded.
    pub fn killed(&self) -> MemDrives {
        self.image(0, || (self.log.killed(), self.files.killed())).with_further(self, MemDrives::killed)
    }

    /// The additional drives by path. Tests remove, swap and replace them.
    pub fn additional(&self) -> MutexGuard<'_, BTreeMap<PathBuf, MemDrives>> {
        locked(&self.additional)
    }

    fn with_further(self, of: &MemDrives, image: impl Fn(&MemDrives) -> MemDrives) -> MemDrives {
        *self.additional() =
            of.additional().iter().map(|(path, drives)| (path.clone(), image(drives))).collect();
        self
    }

    fn image(&self, flushed: usize, disks: impl Fn() -> (MemDisk, MemDisk)) -> MemDrives {
        loop {
            let before = self.durable();
            let survives = |(group, stores): (&RaftGroupId, &MemStores)| {
                let current =
                    stores.current.as_ref().map(|engine| Arc::new(engine.crash_in_checkpoint(flushed)));
                (*group, MemStores { current, staged: Weak::new(), replica_record: stores.replica_record })
            };
            // Stores are copied before the disks, because a store must never be ahead of the
            // log.
            let stores = self.lock().iter().map(survives).collect();
            let (log, files) = disks();
            // Retry if a checkpoint completed in the meantime, because the log may have discarded
            // entries that the copied store lacks.
            if self.durable() == before {
                let image =
                    MemDrives { log, files, stores: Arc::new(Mutex::new(stores)), ..MemDrives::default() };
                if self.full.load(Ordering::Relaxed) {
                    image.set_full(true);
                }
                return image;
            }
        }
    }

    /// The durable position of each current store.
    fn durable(&self) -> Vec<(RaftGroupId, u64)> {
        let stores = self.lock();
        let current = stores.iter().filter_map(|(group, stores)| Some((*group, stores.current.as_ref()?)));
        current.map(|(group, engine)| (group, engine.durable_position())).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<RaftGroupId, MemStores>> {
        locked(&self.stores)
    }
}

impl Drives for MemDrives {
    fn log_disk(&self) -> Arc<dyn Disk> {
        Arc::new(self.log.clone())
    }

    fn small_files(&self) -> Arc<dyn Disk> {
        Arc::new(self.files.clone())
    }

    fn groups(&self) -> Result<Vec<RaftGroupId>, DrivesError> {
        let stores = self.lock();
        Ok(stores.iter().filter(|(_, stores)| stores.current.is_some()).map(|(group, _)| *group).collect())
    }

    fn open(&self, group: RaftGroupId) -> Result<Arc<dyn Engine>, DrivesError> {
        Ok(self.lock().entry(group).or_default().current.get_or_insert_with(|| self.new_engine()).clone())
    }

    fn stage(&self, group: RaftGroupId) -> Result<Arc<dyn Engine>, DrivesError> {
        let engine = self.new_engine();
        self.lock().entry(group).or_default().staged = Arc::downgrade(&engine);
        Ok(engine)
    }

    fn promote(&self, group: RaftGroupId) -> Result<(), DrivesError> {
        let mut all = self.lock();
        let stores = all.get_mut(&group).ok_or(DrivesError::NotStaged { group })?;
        let staged = std::mem::take(&mut stores.staged).upgrade();
        stores.current = Some(staged.ok_or(DrivesError::NotStaged { group })?);
        Ok(())
    }

    fn replica_record(&self, group: RaftGroupId) -> Result<Option<ReplicaRecord>, DrivesError> {
        Ok(self.lock().get(&group).and_then(|stores| stores.replica_record))
    }

    fn record_replica(&self, group: RaftGroupId, replica_id: ReplicaId) -> Result<(), DrivesError> {
        self.lock().entry(group).or_default().replica_record = Some(ReplicaRecord::Exists(replica_id));
        Ok(())
    }

    fn record_removal(&self, group: RaftGroupId) -> Result<(), DrivesError> {
        self.lock().entry(group).or_default().replica_record = Some(ReplicaRecord::Removed);
        Ok(())
    }

    fn remove(&self, group: RaftGroupId) -> Result<(), DrivesError> {
        if let Some(stores) = self.lock().get_mut(&group) {
            (stores.current, stores.staged) = (None, Weak::new());
        }
        Ok(())
    }

    fn stats(&self) -> EngineStats {
        let mut sum = EngineStats::default();
        for engine in self.lock().values().filter_map(|stores| stores.current.as_ref()) {
            sum.add(&engine.stats());
        }
        sum
    }

    fn set_memory(&self, _cache_bytes: u64, _write_buffer_bytes: u64) {}

    fn check_place(&self) -> Result<(), String> {
        Ok(())
    }

    fn mounts(&self) -> Option<Arc<dyn Mounts>> {
        Some(Arc::new(self.clone()))
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.log.free_bytes()
    }
}

impl Mounts for MemDrives {
    fn files(&self, path: &Path) -> io::Result<Arc<dyn Disk>> {
        Ok(self.additional().get(path).ok_or(io::ErrorKind::NotFound)?.small_files())
    }

    fn check_empty(&self, path: &Path) -> io::Result<()> {
        match self.additional().get(path) {
            Some(drives) if !drives.log.list()?.is_empty() => Err(io::ErrorKind::DirectoryNotEmpty.into()),
            _ => Ok(()),
        }
    }

    fn capacity(&self, _: &Path) -> io::Result<(u64, u64)> {
        Ok((1 << 40, 1 << 40))
    }

    fn mount(&self, path: &Path) -> io::Result<Arc<dyn Drives>> {
        Ok(Arc::new(self.additional().entry(path.to_owned()).or_default().clone()))
    }

    fn erase(&self, path: &Path) -> io::Result<()> {
        self.additional().remove(path);
        Ok(())
    }
}
