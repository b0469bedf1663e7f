//! Multi-drive storage (JBOD): the set of this peer's drives. Each drive has its own log and
//! stores. `docs/internals/storage.md` describes the rules.

pub(super) mod files;
mod placement;
mod recovery;

pub use recovery::DirectoryRecovery;

use crate::peer::disk_space::DiskSpace;
use crate::peer::options::{CellOptions, LogOpener, OpenError};
use crate::rules::drives::{DriveLabel, DriveTable, Geometry, OLDER_DIRECTORY, PRIMARY};
use skein_catalog::file::version;
use skein_model::{RaftGroupId, StoreId, locked};
use skein_storage::blocking;
use skein_storage::drives::{Drives, DrivesError, Mounts, ReplicaRecord};
use skein_storage::log::{Log, LogError, LogOptions};
use skein_storage::small_file::FileError;
use std::collections::BTreeMap;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// An additional drive is considered failed after being unresponsive for this long.
pub(crate) const DEAD_AFTER: Duration = Duration::from_secs(120);

/// Formats an error together with its cause.
pub(crate) fn in_words(error: &dyn Error) -> String {
    let text = error.to_string();
    match error.source().map(ToString::to_string) {
        Some(cause) if !text.contains(&cause) => format!("{text}: {cause}"),
        _ => text,
    }
}

/// An open drive.
pub(crate) struct Drive {
    pub(crate) id: u64,
    pub(crate) path: PathBuf,
    pub(crate) stores: Arc<dyn Drives>,
    pub(crate) log: Log,
    pub(crate) space: Arc<DiskSpace>,
    /// The size of the drive's file system.
    total_bytes: u64,
    /// The log's append count when the last rollback detection mark was written. Locked while the
    /// drive label is being written.
    marked: Mutex<Option<u64>>,
    /// The contents of the drive's `recovery` file. Locked while the file is being written.
    recovery_copy: Arc<tokio::sync::Mutex<Option<recovery::RecoveryCopy>>>,
}

/// The set of a peer's drives.
pub(crate) struct DriveSet {
    pub(crate) primary: Arc<Drive>,
    mounts: Option<Arc<dyn Mounts>>,
    store: StoreId,
    log_options: LogOptions,
    open_log: LogOpener,
    reserve_bytes: u64,
    table: Mutex<Arc<DriveTable>>,
    /// Locked while the table is written.
    writing: Mutex<()>,
    /// Set after writing the drive table fails, because the file may then disagree with `table`
    /// about replica placement.
    in_doubt: AtomicBool,
    /// Each additional drive, or the reason that it failed.
    additional: Mutex<BTreeMap<u64, Result<Arc<Drive>, String>>>,
    /// Held while replicas are opened, removed, or switched to another drive.
    pub(crate) replica_changes: tokio::sync::Mutex<()>,
    /// Held while drives are attached, set to drain, or detached.
    pub(crate) drive_changes: tokio::sync::Mutex<()>,
    /// The group whose copy is being created or deleted. No new replica is created for it in the
    /// meantime.
    pub(crate) guarded: Mutex<Option<RaftGroupId>>,
}

impl DriveSet {
    /// Opens the drives listed in the data directory. A drive that cannot be opened is treated as
    /// failed.
    pub(crate) async fn open(
        options: &CellOptions,
        stores: Arc<dyn Drives>,
        log: Log,
        space: Arc<DiskSpace>,
    ) -> Result<Arc<DriveSet>, OpenError> {
        let path = std::path::absolute(&options.dir).unwrap_or_else(|_| options.dir.clone());
        let mounts = stores.mounts();
        let total_bytes =
            mounts.as_ref().and_then(|it| it.capacity(&path).ok()).map_or(0, |(total, _)| total);
        let found = DriveTable::read(&*stores.small_files()).map_err(OpenError::DriveTable)?;
        let mut table = found.clone().unwrap_or_default();
        table.drives.entry(PRIMARY).or_default().path.clone_from(&path);
        let (marked, recovery_copy) = Default::default();
        let primary = Drive { id: PRIMARY, path, stores, log, space, total_bytes, marked, recovery_copy };
        let set = Arc::new(DriveSet {
            primary: Arc::new(primary),
            mounts,
            store: options.store,
            log_options: options.log_options(),
            open_log: options.open_log.clone(),
            reserve_bytes: options.disk_reserve_bytes,
            table: Mutex::new(Arc::new(table.clone())),
            writing: Mutex::default(),
            in_doubt: AtomicBool::new(false),
            additional: Mutex::default(),
            replica_changes: tokio::sync::Mutex::default(),
            drive_changes: tokio::sync::Mutex::default(),
            guarded: Mutex::default(),
        });
        let Some(found) = found else { return Ok(set) };
        let opening = found.additional().into_iter().map(|(id, _)| {
            let found = found.clone();
            let opened = tokio::time::timeout(DEAD_AFTER, set.run(move |set| set.reopen(&found, id)));
            async move { (id, opened.await.unwrap_or_else(|_| Err("the drive is not responding".to_owned()))) }
        });
        for (id, opened) in futures_util::future::join_all(opening).await {
            // Fail startup if the data directory is older than a drive, because its replicas may
            // since have moved to that drive and been modified there.
            if opened.as_ref().is_err_and(|why| why == OLDER_DIRECTORY) {
                return Err(OpenError::OlderThanDrive(table.drives.entry(id).or_default().path.clone()));
            }
            if let Ok(drive) = &opened {
                // The drive may have been found at another drive's recorded path. Swap the two
                // paths so that they stay distinct, even if the other drive is missing.
                let old = std::mem::take(&mut table.drives.entry(id).or_default().path);
                table
                    .drives
                    .values_mut()
                    .filter(|it| it.path == drive.path)
                    .for_each(|it| it.path.clone_from(&old));
                table.drives.entry(id).or_default().path.clone_from(&drive.path);
            }
            locked(&set.additional).insert(id, opened);
        }
        // Always rewrite the drive table, because the previous process may have been killed before
        // its last write was durable.
        match table.write(&*set.primary.stores.small_files()) {
            Err(error) if !error.is_full() => return Err(OpenError::DriveTable(error)),
            _ => *locked(&set.table) = Arc::new(table),
        }
        // Advance the marks, so that any copy of a drive made while the peer was offline is
        // detected as stale.
        set.mark_all().await;
        Ok(set)
    }

    /// Runs blocking work on the drives.
    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&DriveSet) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let set = self.clone();
        blocking(move || work(&set)).await.map_err(|error| error.to_string())?
    }

    fn mounts(&self) -> Result<&dyn Mounts, String> {
        self.mounts
            .as_deref()
            .ok_or_else(|| "this peer's storage does not support additional drives".to_owned())
    }

    fn reopen(&self, table: &DriveTable, id: u64) -> Result<Arc<Drive>, String> {
        let mounts = self.mounts()?;
        let path = table.locate(self.store, id, |path| mounts.files(path))?;
        let stores = mounts.mount(&path).map_err(|error| error.to_string())?;
        // Do not create a new log, because the replicas would then start without their persisted
        // Raft votes.
        if stores.log_disk().list().map_err(|error| error.to_string())?.is_empty() {
            return Err("the drive's log is missing".to_owned());
        }
        self.with_log(id, path, stores)
    }

    fn with_log(&self, id: u64, path: PathBuf, stores: Arc<dyn Drives>) -> Result<Arc<Drive>, String> {
        let (total_bytes, _) = self.mounts()?.capacity(&path).map_err(|error| error.to_string())?;
        let options = LogOptions { store: id, ..self.log_options.clone() };
        let log = (self.open_log)(stores.log_disk(), options).map_err(|error| in_words(&error))?;
        let space = DiskSpace::new(stores.log_disk(), self.reserve_bytes);
        let (marked, recovery_copy) = Default::default();
        Ok(Arc::new(Drive { id, path, stores, log, space, total_bytes, marked, recovery_copy }))
    }

    fn label_at(&self, path: &Path) -> Option<DriveLabel> {
        DriveLabel::read(&*self.mounts().ok()?.files(path).ok()?).ok().flatten()
    }

    fn label(&self, drive: u64, mark: u64) -> DriveLabel {
        DriveLabel { store: self.store, primary: self.primary.path.clone(), drive, mark }
    }

    /// Checks that a directory can be used as a drive, and returns its free space in bytes.
    /// Performs blocking I/O.
    pub(crate) fn check_new(&self, path: &Path) -> Result<u64, String> {
        match self.label_at(path) {
            None => self.mounts()?.check_empty(path).map_err(|error| error.to_string())?,
            Some(label) if label.store != self.store => {
                return Err("the drive belongs to another peer".into());
            }
            Some(label) if self.table().drives.contains_key(&label.drive) => {
                return Err("the drive is already attached under another path".into());
            }
            // This label was left by an interrupted attempt to attach the drive. The drive holds no
            // replicas, because its mark is always advanced before it receives one.
            Some(label) if label.mark == 0 => {}
            Some(_) => return Err("the directory contains files from a former drive; empty it first".into()),
        }
        Ok(self.mounts()?.capacity(path).map_err(|error| error.to_string())?.1)
    }

    /// Initialises a validated directory as a drive, without attaching it. Performs blocking I/O.
    pub(crate) fn create(&self, path: &Path, drawn: u64) -> Result<Arc<Drive>, String> {
        let stores = self.mounts()?.mount(path).map_err(|error| error.to_string())?;
        let id = self.label_at(path).map_or(drawn.max(1), |label| label.drive);
        let labelled = self.label(id, 0).write(&*stores.small_files()).map_err(|error| in_words(&error));
        labelled
            .and_then(|()| self.with_log(id, path.to_owned(), stores))
            .inspect_err(|_| self.erase(path, id))
    }

    /// Activates a drive that is listed in the drive table.
    pub(crate) fn add(&self, drive: Arc<Drive>) {
        locked(&self.additional).insert(drive.id, Ok(drive));
    }

    /// Deletes a drive's files. The drive must not be in the drive table, and its log must be
    /// closed. Performs blocking I/O.
    pub(crate) fn erase(&self, path: &Path, id: u64) {
        if self.label_at(path).is_some_and(|label| label.drive == id)
            && let Ok(Err(error)) = self.mounts().map(|mounts| mounts.erase(path))
        {
            tracing::warn!(path = %path.display(), %error, "cannot delete the files of a former drive");
        }
    }

    /// Detaches an additional drive if it is draining and has no replicas.
    pub(crate) async fn detach(self: &Arc<Self>, id: u64) -> Result<(), String> {
        let copy = match self.get(id) {
            // Wait for any write of the recovery copy to finish. Otherwise, that write would leave
            // a file behind on the detached drive.
            Ok(drive) => {
                tokio::time::timeout(DEAD_AFTER, drive.recovery_copy.clone().lock_owned()).await.ok()
            }
            Err(_) => None,
        };
        self.run(move |set| set.remove(id).map(|()| drop(copy))).await
    }

    /// See [`DriveSet::detach`]. Performs blocking I/O.
    fn remove(&self, id: u64) -> Result<(), String> {
        let is_empty = |table: &DriveTable| table.is_draining(id) && table.groups_on(id).is_empty();
        let removed = self.change(|table| if is_empty(table) { table.drives.remove(&id) } else { None })?;
        let Some(entry) = removed else { return Ok(()) };
        if let Ok(drive) = self.get(id) {
            let _no_more_marks = locked(&drive.marked);
            drive.log.close();
            // Ignore errors, because the recovery copy exists only if the drive had room for it.
            for name in [files::RECOVERY_FILE, files::RECOVERY_CATALOG, version::NAME] {
                let _ = drive.stores.small_files().remove(name);
            }
            self.erase(&drive.path, id);
        }
        locked(&self.additional).remove(&id);
        tracing::info!(path = %entry.path.display(), "detached a drive");
        Ok(())
    }

    pub(crate) fn table(&self) -> Arc<DriveTable> {
        locked(&self.table).clone()
    }

    /// Whether the drive table is being written.
    pub(crate) fn is_writing(&self) -> bool {
        self.writing.try_lock().is_err()
    }

    /// Modifies the drive table, persisting the change before making it visible. Performs blocking
    /// I/O.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut DriveTable) -> T) -> Result<T, String> {
        let _one_at_a_time = locked(&self.writing);
        let old = self.table();
        let mut new = DriveTable::clone(&old);
        let result = change(&mut new);
        if new == *old && !self.in_doubt.load(Ordering::SeqCst) {
            return Ok(result);
        }
        new.generation += 1;
        if let Err(error) = new.write(&*self.primary.stores.small_files()) {
            self.in_doubt.fetch_or(new.placed != old.placed, Ordering::SeqCst);
            return Err(in_words(&error));
        }
        *locked(&self.table) = Arc::new(new);
        self.in_doubt.store(false, Ordering::SeqCst);
        Ok(result)
    }

    /// Ensures that replica placement at the next startup will match [`DriveSet::table`]. This must
    /// complete before any replica is opened or any copy is deleted.
    pub(crate) async fn settle(self: &Arc<Self>) -> Result<(), String> {
        match self.in_doubt.load(Ordering::SeqCst) {
            true => self.run(|set| set.change(|_| ())).await,
            false => Ok(()),
        }
    }

    /// Advances an additional drive's mark, so that older copies of the drive are rejected at the
    /// next startup. Skipped if the log has not grown, unless `always` is set. Performs blocking
    /// I/O.
    pub(crate) fn mark(&self, drive: &Drive, always: bool) -> Result<(), String> {
        let mut marked = locked(&drive.marked);
        let appends = Some(drive.log.stats().appends);
        if drive.id == PRIMARY || *marked == appends && !always {
            return Ok(());
        }
        let mark = self.table().drives.get(&drive.id).ok_or("the drive is detached")?.mark + 1;
        self.label(drive.id, mark).write(&*drive.stores.small_files()).map_err(|error| {
            self.fail_unless_it_passes(drive, &error);
            in_words(&error)
        })?;
        self.change(|table| _ = table.drives.entry(drive.id).and_modify(|it| it.mark = mark))?;
        *marked = appends;
        Ok(())
    }

    /// Advances the rollback detection mark on each additional drive whose log has grown.
    pub(crate) async fn mark_all(self: &Arc<Self>) {
        for drive in self.working().into_iter().skip(1) {
            if let Err(error) = self.run(move |set| set.mark(&drive, false)).await {
                tracing::warn!(error, "cannot write a rollback detection mark to a drive");
            }
        }
    }

    /// Takes an additional drive out of service until the next restart. Its log stops acknowledging
    /// writes.
    pub(crate) fn fail(&self, drive: &Drive, why: String) {
        if !self.table().drives.contains_key(&drive.id) {
            return;
        }
        let (file, source) = (drive.path.display().to_string(), Arc::new(std::io::Error::other(why.clone())));
        drive.log.stop(LogError::Failed { doing: "use", file, source });
        let mut additional = locked(&self.additional);
        if let Some(slot) = additional.get_mut(&drive.id).filter(|slot| slot.is_ok()) {
            *slot = Err(why);
        }
    }

    /// Calls [`DriveSet::fail`] after a metadata file could not be written, unless the error is
    /// transient, such as a full disk.
    fn fail_unless_it_passes(&self, drive: &Drive, error: &FileError) {
        // ENOMEM, ENFILE and EMFILE indicate resource exhaustion, not a drive fault.
        let code = if let FileError::Io { source, .. } = error { source.raw_os_error() } else { None };
        if !error.is_full() && !matches!(code, Some(12 | 23 | 24)) {
            self.fail(drive, in_words(error));
        }
    }

    /// Like [`DriveSet::fail`], for a drive that does not respond.
    pub(crate) fn fail_hung(&self, drive: Arc<Drive>) {
        self.fail(&drive, format!("the drive has not responded for {DEAD_AFTER:?}"));
        // Leak the drive, because dropping the last log handle would block on the hung disk.
        std::mem::forget(drive);
    }

    /// Returns a drive, or the reason that it failed.
    pub(crate) fn get(&self, id: u64) -> Result<Arc<Drive>, String> {
        match id {
            PRIMARY => Ok(self.primary.clone()),
            _ => locked(&self.additional)
                .get(&id)
                .cloned()
                .unwrap_or_else(|| Err("the drive is not open".to_owned())),
        }
    }

    /// Returns the drive that holds a group's replica. The error identifies the failed drive.
    pub(crate) fn of(&self, group: RaftGroupId) -> Result<Arc<Drive>, String> {
        let table = self.table();
        let id = table.drive_of(group);
        let path = || table.drives.get(&id).map(|it| it.path.clone()).unwrap_or_default();
        self.get(id).map_err(|why| format!("the drive {} has failed: {why}", path().display()))
    }

    /// The data directory, and then the additional drives that have not failed.
    pub(crate) fn working(&self) -> Vec<Arc<Drive>> {
        [self.primary.clone()]
            .into_iter()
            .chain(locked(&self.additional).values().flatten().cloned())
            .collect()
    }

    /// The additional drives that have failed, and why.
    pub(crate) fn failed(&self) -> BTreeMap<u64, String> {
        locked(&self.additional)
            .iter()
            .filter_map(|(id, it)| Some((*id, it.as_ref().err()?.clone())))
            .collect()
    }

    /// The data directory, and the working drives that hold replicas.
    pub(crate) fn in_use(&self) -> Vec<Arc<Drive>> {
        let (table, mut drives) = (self.table(), self.working());
        drives.retain(|drive| drive.id == PRIMARY || !table.groups_on(drive.id).is_empty());
        drives
    }

    /// The groups whose drives have failed.
    pub(crate) fn stranded(&self) -> Vec<RaftGroupId> {
        self.failed().into_keys().flat_map(|id| self.table().groups_on(id)).collect()
    }

    /// A drive's configured geometry, defaulting to that of its file system.
    pub(crate) fn geometry(&self, id: u64) -> Geometry {
        let stated = self.table().drives.get(&id).and_then(|it| it.geometry);
        stated.unwrap_or_else(|| Geometry::of(self.get(id).map_or(0, |drive| drive.total_bytes)))
    }

    /// The free space on the drives that accept replicas.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        let table = self.table();
        let taking = self.working().into_iter().filter(|drive| !table.is_draining(drive.id));
        taking.filter_map(|drive| drive.space.free_bytes()).reduce(u64::saturating_add)
    }

    /// Like [`Drives::groups`], for all drives, including failed ones.
    pub(crate) fn groups(&self) -> Result<Vec<RaftGroupId>, DrivesError> {
        // Read the drive table both before and after listing the data directory, so that a replica
        // that moves in between is not missed.
        let mut groups: Vec<RaftGroupId> = self.table().placed.keys().copied().collect();
        groups.extend(self.primary.stores.groups()?);
        groups.extend(self.table().placed.keys());
        groups.sort();
        groups.dedup();
        Ok(groups)
    }

    /// Like [`Drives::replica_record`], for all drives, including failed ones.
    pub(crate) fn replica_record(&self, group: RaftGroupId) -> Result<Option<ReplicaRecord>, DrivesError> {
        match self.table().placed.get(&group) {
            Some((_, replica_id)) => Ok(Some(ReplicaRecord::Exists(*replica_id))),
            None => self.primary.stores.replica_record(group),
        }
    }
}
