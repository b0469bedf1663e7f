//! Keeps a redundant copy of the data directory's metadata files on each additional drive. If the
//! data directory's disk fails, the directory is recreated from these copies.
//!
//! The copies are updated before a replica opens, so they always record the drive on which each
//! replica last ran. The other metadata may be up to a second out of date. Rollback detection makes
//! this safe: if another peer knows a later mark, this peer rebuilds all its replicas.

use super::files::{RECOVERY_CATALOG, RECOVERY_FILE};
use super::{Drive, in_words};
use crate::peer::marks::SavedMarks;
use crate::peer::state::PeerState;
use crate::rules::drives::{DriveLabel, DriveTable, PRIMARY};
use serde::{Deserialize, Serialize};
use skein_catalog::file::{self, FileError, Saved, version::DirectoryVersion};
use skein_model::{CellId, CellVersion, HostId, RaftGroupId, ReplicaId, StoreId};
use skein_storage::blocking;
use skein_storage::disk::Disk;
use skein_storage::drives::{Drives, ReplicaRecord};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The maximum time that a replica waits for the recovery copy to be written to a hung drive.
const WRITTEN_WITHIN: Duration = Duration::from_secs(2);

/// The contents of the `recovery` file on an additional drive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RecoveryCopy {
    host: HostId,
    cell: CellId,
    table: DriveTable,
    marks: SavedMarks,
    catalog_replica: ReplicaId,
    /// The version of the catalog copy stored next to this file, and the number of log entries that
    /// the catalog copy includes.
    catalog_at: (u64, u64),
    /// When the copy was written, in microseconds since the Unix epoch.
    time: u64,
}

impl PeerState {
    /// Brings the copies on all working drives up to date.
    pub(crate) async fn update_recovery_copies(&self) {
        let drives = self.drive_set.working().into_iter().skip(1);
        let updates = drives.map(|it| tokio::time::timeout(WRITTEN_WITHIN, self.update_recovery_copy(it)));
        futures_util::future::join_all(updates).await;
    }

    /// Whether the recovery copies record the correct drive for the group's replica. If they did
    /// not, a data directory recovered from them would delete the replica as a leftover from a
    /// move.
    pub(super) async fn recovery_copies_place(&self, group: RaftGroupId) -> bool {
        let read = |drive: Arc<Drive>| {
            let read = blocking(move || RecoveryCopy::read(&*drive.stores.small_files()));
            async { tokio::time::timeout(WRITTEN_WITHIN, read).await.ok()?.ok()?.ok()? }
        };
        let copies = futures_util::future::join_all(self.drive_set.working().into_iter().skip(1).map(read));
        let newest = copies.await.into_iter().flatten().max_by_key(|copy| copy.table.generation);
        newest.is_none_or(|copy| copy.table.drive_of(group) == self.drive_set.table().drive_of(group))
    }

    /// Brings the copy on one drive up to date. A full drive keeps its older copy.
    pub(crate) async fn update_recovery_copy(&self, drive: Arc<Drive>) {
        let mut written = drive.recovery_copy.clone().lock_owned().await;
        let set = self.drive_set.clone();
        let Some(catalog_at) = self.catalog.copy_position() else { return };
        let mut copy = RecoveryCopy {
            host: self.options.host,
            cell: self.options.cell,
            table: DriveTable::clone(&set.table()),
            marks: self.marks.copy(),
            catalog_replica: self.catalog.group().replica_id(),
            catalog_at,
            time: written.as_ref().map_or(0, |it| it.time),
        };
        if written.as_ref() == Some(&copy) || !copy.table.drives.contains_key(&drive.id) {
            return;
        }
        copy.time = self.wall();
        let is_new = written.as_ref().is_none_or(|it| it.catalog_at != catalog_at);
        let catalog = is_new.then(|| self.catalog.copy());
        let supported = self.options.supported_version;
        let write = move || {
            let disk = drive.stores.small_files();
            let catalog =
                catalog.map_or(Ok(()), |it| write_catalog(&*disk, RECOVERY_CATALOG, &it, supported));
            match catalog.and_then(|()| copy.write(&*disk)) {
                Ok(()) => *written = Some(copy),
                // The cause is reported by the alert for a failed or full drive.
                Err(error) => set.fail_unless_it_passes(&drive, &error),
            }
        };
        // The task is cancelled only when the process exits.
        let _ = blocking(write).await;
    }
}

/// Writes a copy of the catalog, after the `version` file that tells other releases whether they
/// may use it.
fn write_catalog(
    disk: &dyn Disk,
    name: &str,
    catalog: &Saved,
    supported: CellVersion,
) -> Result<(), FileError> {
    DirectoryVersion::require(disk, catalog.content.state.cell_version.required, supported)?;
    file::write(disk, name, catalog)
}

/// An additional drive that was found.
struct FoundDrive {
    path: PathBuf,
    disk: Arc<dyn Disk>,
    label: DriveLabel,
    /// The recovery copy and its catalog, or `None` if either file is missing or corrupt. The rows
    /// on the drive may be intact regardless.
    copy: Option<(RecoveryCopy, Saved)>,
}

impl FoundDrive {
    fn at(path: &Path, files: &impl Fn(&Path) -> io::Result<Arc<dyn Disk>>) -> Result<FoundDrive, String> {
        let disk = files(path).map_err(|error| error.to_string())?;
        let label = DriveLabel::read(&*disk).map_err(|error| in_words(&error))?;
        let label = label.ok_or("the directory is not one of a server's additional drives")?;
        let copy =
            RecoveryCopy::read(&*disk).and_then(|copy| Ok(copy.zip(file::read(&*disk, RECOVERY_CATALOG)?)));
        // Skip only a damaged file. Any other may be the newest recovery copy.
        if let Err(error) = &copy
            && !matches!(error, FileError::Damaged { .. })
        {
            return Err(in_words(error));
        }
        let copy = copy.ok().flatten();
        let required = copy.as_ref().map(|(_, saved)| saved.content.state.cell_version.required);
        if let Some(required) = required.filter(|it| CellVersion::supported() < *it) {
            return Err(format!("its cell has been upgraded; use Skein {required} or later"));
        }
        Ok(FoundDrive { path: path.to_owned(), disk, label, copy })
    }
}

/// The data directory's metadata, as recovered from the drives of a stopped peer. All methods
/// block.
pub struct DirectoryRecovery {
    store: StoreId,
    copy: RecoveryCopy,
    catalog: Saved,
    drives: Vec<FoundDrive>,
}

impl DirectoryRecovery {
    /// Finds all drives, starting from `path`, and selects the newest recovery copy. The drives in
    /// `dead` are treated as lost. Does not modify anything.
    ///
    /// # Errors
    ///
    /// Fails if a drive cannot be used, because it may hold the newest copy, or the only copy of
    /// some rows.
    pub fn find(
        path: &Path,
        dead: &[PathBuf],
        files: impl Fn(&Path) -> io::Result<Arc<dyn Disk>>,
    ) -> Result<DirectoryRecovery, String> {
        let first = FoundDrive::at(path, &files).map_err(|why| format!("{}: {why}", path.display()))?;
        let (store, own) = (first.label.store, first.label.drive);
        let mut found = BTreeMap::from([(first.path.clone(), Ok(first))]);
        let (mut copy, catalog) = loop {
            let copies = found.values().flatten().filter_map(|it| it.copy.as_ref());
            let newest = copies.max_by_key(|(copy, _)| (copy.table.generation, copy.catalog_at));
            let none =
                || format!("{} has no readable {RECOVERY_FILE} file; specify another drive", path.display());
            let newest = newest.ok_or_else(none)?;
            // Try all paths, because a working drive may now be mounted at a failed drive's path.
            let mut paths = newest.0.table.additional().into_iter().map(|(_, path)| path);
            let Some(next) = paths.find(|it| !found.contains_key(it)) else { break newest.clone() };
            let drive = FoundDrive::at(&next, &files).and_then(|it| match it.label.store == store {
                true => Ok(it),
                false => Err("the path now contains another peer's drive".to_owned()),
            });
            found.insert(next, drive);
        };
        if !copy.table.drives.contains_key(&own) {
            return Err(format!("{} is a former drive, which is no longer attached", path.display()));
        }
        let (mut drives, mut dead) = (Vec::new(), dead.to_vec());
        for (id, listed) in copy.table.additional() {
            let at = found.values().flatten().find(|it| it.label.drive == id).map(|it| it.path.clone());
            let entry = copy.table.drives.entry(id).or_default();
            let why = match at.and_then(|it| found.remove(&it)?.ok()) {
                Some(drive) if entry.mark <= drive.label.mark => {
                    entry.path.clone_from(&drive.path);
                    entry.mark = drive.label.mark;
                    drives.push(drive);
                    continue;
                }
                _ if dead.contains(&listed) => {
                    dead.retain(|it| *it != listed);
                    copy.table.drives.remove(&id);
                    copy.table.placed.retain(|_, (drive, _)| *drive != id);
                    continue;
                }
                Some(_) => "it is an older copy".to_owned(),
                None => found.remove(&listed).and_then(Result::err).unwrap_or("it is missing".to_owned()),
            };
            let listed = listed.display();
            return Err(format!(
                "{listed}: {why}; reconnect the drive, or abandon it with --without {listed}"
            ));
        }
        if let Some(path) = dead.first() {
            return Err(format!(
                "{} is not one of this server's lost drives; omit --without",
                path.display()
            ));
        }
        Ok(DirectoryRecovery { store, copy, catalog, drives })
    }

    /// The IDs of the lost directory.
    pub fn ids(&self) -> (HostId, CellId, StoreId) {
        (self.copy.host, self.copy.cell, self.store)
    }

    /// The last known path of the lost directory.
    pub fn last_directory(&self) -> Option<&Path> {
        self.copy.table.last_directory()
    }

    /// If the recovery copy holds the only catalog replica, returns when it was written (in
    /// microseconds since the Unix epoch) and whether it defines any users. Returns `None` if other
    /// peers also replicate the catalog.
    pub fn only_catalog(&self) -> Option<(u64, bool)> {
        self.catalog.place.as_ref().map(|_| (self.copy.time, self.catalog.content.state.access.has_users()))
    }

    /// Whether the drives have newer state than this data directory.
    pub fn is_ahead_of(&self, directory: &dyn Disk) -> bool {
        self.copy.marks.is_ahead_of(directory)
    }

    /// The names of the cohorts whose local replicas are lost, each with a flag indicating whether
    /// another host holds the cohort. `kept` lists the groups still in the data directory.
    pub fn lost(&self, kept: &[RaftGroupId]) -> Vec<(String, bool)> {
        let state = &self.catalog.content.state;
        let here = state.known_groups().filter(|it| it.hosts.contains(&self.copy.host));
        let lost =
            here.filter(|it| !self.copy.table.placed.contains_key(&it.group) && !kept.contains(&it.group));
        lost.map(|it| (state.group_name(it.group), 1 < it.hosts.len())).collect()
    }

    /// Writes the recovered metadata to an empty data directory, whose final location will be
    /// `path`.
    pub fn write(mut self, directory: &dyn Drives, path: &Path) -> Result<(), String> {
        let disk = directory.small_files();
        // Record the replicas as removed, so that a replica lost with the old directory cannot
        // restart empty under its old ID.
        for known in self.catalog.content.state.known_groups() {
            if known.hosts.contains(&self.copy.host) || known.founders.contains_key(&self.copy.host) {
                directory.record_removal(known.group).map_err(|error| in_words(&error))?;
            }
        }
        let (name, recorded) = match self.catalog.place.take() {
            Some(place) => {
                self.catalog.place = Some(skein_raft::as_received(place).map_err(|error| in_words(&error))?);
                (file::REPLICA, directory.record_replica(RaftGroupId::CATALOG, self.copy.catalog_replica))
            }
            None => (file::LEARNED, directory.record_removal(RaftGroupId::CATALOG)),
        };
        recorded.map_err(|error| in_words(&error))?;
        write_catalog(&*disk, name, &self.catalog, CellVersion::supported())
            .map_err(|error| in_words(&error))?;
        self.copy.marks.write(&*disk).map_err(|error| in_words(&error))?;
        self.write_table(directory, path)
    }

    /// Writes only the drive table. The data directory at `path` already contains the other files.
    pub fn write_table(mut self, directory: &dyn Drives, path: &Path) -> Result<(), String> {
        let table = &mut self.copy.table;
        for group in table.placed.keys() {
            // Fail if the data directory also has this replica. The next startup would delete that
            // copy, even though it may be the newer one.
            if let Some(ReplicaRecord::Exists(_)) =
                directory.replica_record(*group).map_err(|error| in_words(&error))?
            {
                let name = self.catalog.content.state.group_name(*group);
                return Err(format!(
                    "{name} was being moved between drives, and it is not possible to \
                     determine which copy is current"
                ));
            }
        }
        for FoundDrive { disk, mut label, .. } in self.drives {
            // Advance the mark, so that the old data directory is detected as stale if it
            // reappears.
            label.mark += 2;
            path.clone_into(&mut label.primary);
            label.write(&*disk).map_err(|error| in_words(&error))?;
            table.drives.entry(label.drive).or_default().mark = label.mark;
        }
        path.clone_into(&mut table.drives.entry(PRIMARY).or_default().path);
        table.write(&*directory.small_files()).map_err(|error| in_words(&error))
    }
}
