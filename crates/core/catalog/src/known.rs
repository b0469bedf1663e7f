//! A persistent cache of the newest catalog state that this peer has learned from any source.
//!
//! A peer that is not a member of the catalog's group learns states from other peers. A member's
//! own replica may be behind what the peer learned before a restart. In both cases the newest state
//! wins, and an older one never replaces it. A state with a different bootstrap ID belongs to
//! another database. It is rejected, and the conflict is recorded so that it can be reported.

use crate::file::version::{self, DirectoryVersion};
use crate::file::{self, FileError, LEARNED};
use crate::state::{BootstrapId, CatalogState};
use skein_model::planted::{self, Bug};
use skein_model::{CellVersion, VersionGate, locked};
use skein_storage::disk::Disk;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

/// This peer and another one belong to different databases with the same cell ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "two cells have the same cell ID: this peer's cell has bootstrap ID {ours}, and another peer's has {theirs}; keep the cell that has your rows, and start the other cell's peers in new directories (`skein init`)"
)]
pub struct TwoBootstraps {
    /// The bootstrap ID of this peer's cell.
    pub ours: BootstrapId,
    /// The bootstrap ID of the other cell.
    pub theirs: BootstrapId,
}

type FileWrite = Box<dyn FnOnce(&dyn Disk) -> Result<(), FileError> + Send>;

pub(crate) struct Known {
    disk: Arc<dyn Disk>,
    newest: watch::Sender<Arc<CatalogState>>,
    /// The catalog version that was last saved to disk.
    kept: tokio::sync::Mutex<u64>,
    /// Held while a file is written, so that older content never replaces newer content.
    writing: Arc<tokio::sync::Mutex<()>>,
    conflict: watch::Sender<Option<TwoBootstraps>>,
    versions: VersionGate,
    /// The content of the `version` file, which is written only while `kept` is locked.
    directory: Mutex<Option<DirectoryVersion>>,
}

impl Known {
    /// Loads the saved state, or starts with no state if the file is missing. Performs blocking
    /// I/O.
    pub(crate) fn open(disk: Arc<dyn Disk>, versions: VersionGate) -> Result<Known, FileError> {
        let directory = Mutex::new(DirectoryVersion::read(&*disk, versions.supported())?);
        let state = file::read_supported(&*disk, LEARNED, versions.supported())?.content.state;
        versions.activate(state.cell_version.active);
        Ok(Known {
            disk,
            versions,
            directory,
            kept: tokio::sync::Mutex::new(state.version),
            writing: Arc::default(),
            newest: watch::Sender::new(state),
            conflict: watch::Sender::new(None),
        })
    }

    /// The newest cell version that this process supports.
    pub(crate) fn supported(&self) -> CellVersion {
        self.versions.supported()
    }

    /// The cell version that the directory durably requires.
    pub(crate) fn required(&self) -> CellVersion {
        locked(&self.directory).as_ref().map_or(CellVersion::FIRST, |it| it.required)
    }

    /// Durably makes the directory require a cell version.
    pub(crate) async fn require(&self, version: CellVersion) -> Result<(), FileError> {
        let _one_at_a_time = self.kept.lock().await;
        self.write_version(version).await
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Arc<CatalogState>> {
        self.newest.subscribe()
    }

    pub(crate) fn state(&self) -> Arc<CatalogState> {
        self.newest.borrow().clone()
    }

    pub(crate) fn conflict(&self) -> watch::Receiver<Option<TwoBootstraps>> {
        self.conflict.subscribe()
    }

    /// Checks that `theirs` matches this peer's bootstrap ID, if both are known, and records any
    /// conflict.
    pub(crate) fn check(&self, theirs: Option<BootstrapId>) -> Result<(), TwoBootstraps> {
        let ours = self.newest.borrow().bootstrap_id;
        match (ours, theirs) {
            (Some(ours), Some(theirs)) if ours != theirs => {
                let conflict = TwoBootstraps { ours, theirs };
                if self.conflict.send_if_modified(|known| known.replace(conflict) != Some(conflict)) {
                    tracing::error!(%conflict, "two cells have the same ID");
                }
                Err(conflict)
            }
            _ => Ok(()),
        }
    }

    /// Adopts a state if it is newer, and returns whether it was adopted.
    ///
    /// The state is persisted before use, so that a peer with cohort replicas always has a catalog
    /// at startup. If the write fails, the state is used anyway, because a peer with a full disk
    /// must still learn where its rows can move. [`Known::keep`] retries the write.
    pub(crate) async fn learn(&self, state: Arc<CatalogState>) -> Result<bool, TwoBootstraps> {
        self.check(state.bootstrap_id)?;
        if state.version <= self.state().version {
            return Ok(false);
        }
        if self.supported() < state.cell_version.active {
            tracing::error!(
                "this peer cannot use the cell's catalog; install Skein {}",
                state.cell_version.active
            );
            return Ok(false);
        }
        let mut kept = self.kept.lock().await;
        // A state that arrived concurrently may have been learned by now, and must not be
        // overwritten.
        self.check(state.bootstrap_id)?;
        if let Err(error) = self.write(&mut kept, &state).await {
            tracing::warn!(%error, "cannot save the catalog received from other peers; retrying");
        }
        Ok(self.newest.send_if_modified(|newest| {
            // Compare the versions again under the lock, because a newer state may have arrived
            // while this one was being saved.
            let newer = newest.version < state.version
                && newest.bootstrap_id.is_none_or(|ours| state.bootstrap_id == Some(ours));
            if newer {
                self.versions.activate(state.cell_version.active);
                *newest = state;
            }
            newer
        }))
    }

    /// Saves the newest state if it is not yet on disk.
    pub(crate) async fn keep(&self) -> Result<(), FileError> {
        let mut kept = self.kept.lock().await;
        let state = self.state();
        self.write(&mut kept, &state).await
    }

    async fn write(&self, kept: &mut u64, state: &Arc<CatalogState>) -> Result<(), FileError> {
        self.write_version(state.cell_version.required).await?;
        if state.version <= *kept {
            return Ok(());
        }
        let version = state.version;
        let saved = file::learned(state);
        self.write_file(LEARNED, Box::new(move |disk| file::write(disk, LEARNED, &saved))).await?;
        *kept = version;
        Ok(())
    }

    async fn write_version(&self, version: CellVersion) -> Result<(), FileError> {
        // A peer that was rolled back as finalisation began keeps running, but cannot confirm.
        let required = version.min(self.supported()).max(self.required());
        let wanted = DirectoryVersion { required, writer: self.supported().release() };
        if locked(&self.directory).as_ref() != Some(&wanted) && !planted::is(Bug::UnsavedVersion) {
            let wanted = wanted.clone();
            self.write_file(version::NAME, Box::new(move |disk| wanted.write(disk))).await?;
        }
        *locked(&self.directory) = Some(wanted);
        Ok(())
    }

    async fn write_file(&self, name: &str, write: FileWrite) -> Result<(), FileError> {
        // The blocking write outlives a cancelled caller, so it holds the lock itself.
        let (disk, writing) = (self.disk.clone(), self.writing.clone().lock_owned().await);
        let write = move || {
            let _writing = writing;
            write(&*disk)
        };
        skein_storage::blocking(write).await.map_err(|unfinished| FileError::Io {
            verb: "write",
            file: self.disk.describe(name),
            source: unfinished.into(),
        })?
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_storage::disk::MemDisk;

    fn state(bootstrap_id: u64, version: u64) -> Arc<CatalogState> {
        let content = crate::content::tests::bootstrapped(bootstrap_id);
        Arc::new(CatalogState { version, ..CatalogState::clone(&content.state) })
    }

    #[tokio::test]
    async fn the_newest_state_counts_and_survives_a_restart() {
        let disk = MemDisk::new();
        let known = Known::open(Arc::new(disk.clone()), VersionGate::default()).unwrap();
        assert!(known.learn(state(1, 5)).await.unwrap());
        assert!(!known.learn(state(1, 4)).await.unwrap());
        assert!(!known.learn(Arc::default()).await.unwrap(), "a peer that knows nothing says nothing");
        let again = Known::open(Arc::new(disk.crash_losing_all()), VersionGate::default()).unwrap();
        assert_eq!(again.state(), state(1, 5));
        assert!(!again.learn(state(1, 3)).await.unwrap());
    }

    #[tokio::test]
    async fn a_full_disk_does_not_keep_a_peer_from_learning_and_it_is_kept_once_there_is_room() {
        let disk = MemDisk::new();
        let known = Known::open(Arc::new(disk.clone()), VersionGate::default()).unwrap();
        disk.set_capacity(8);
        assert!(known.learn(state(1, 5)).await.unwrap());
        assert_eq!(known.state(), state(1, 5));
        assert!(known.keep().await.unwrap_err().is_full());
        disk.set_capacity(1 << 20);
        known.keep().await.unwrap();
        assert_eq!(
            Known::open(Arc::new(disk.crash_losing_all()), VersionGate::default()).unwrap().state(),
            state(1, 5)
        );
    }

    #[tokio::test]
    async fn a_state_of_another_bootstrap_is_refused_whatever_its_version() {
        let known = Known::open(Arc::new(MemDisk::new()), VersionGate::default()).unwrap();
        known.learn(state(1, 5)).await.unwrap();
        let conflict = TwoBootstraps { ours: BootstrapId(1), theirs: BootstrapId(2) };
        assert_eq!(known.learn(state(2, 9)).await, Err(conflict));
        assert_eq!(*known.conflict().borrow(), Some(conflict));
        assert_eq!(known.state(), state(1, 5));
        assert!(conflict.to_string().contains("skein init"));
    }

    #[tokio::test]
    async fn a_directory_requires_a_version_only_once_a_release_that_supports_it_has_saved_it() {
        let (disk, new) = (MemDisk::new(), skein_model::version::next::VERSION);
        let open = |version| Known::open(Arc::new(disk.clone()), VersionGate::new(version));
        open(new).unwrap().learn(state(1, 5)).await.unwrap();
        let mut finalizing = state(1, 6);
        Arc::make_mut(&mut finalizing).cell_version.required = new;
        open(CellVersion::CURRENT).unwrap().learn(finalizing).await.unwrap();
        assert_eq!(open(CellVersion::CURRENT).unwrap().required(), CellVersion::CURRENT);

        let known = open(new).unwrap();
        disk.set_capacity(8);
        assert!(known.keep().await.is_err() && known.required() < new);
        disk.set_capacity(1 << 20);
        known.keep().await.unwrap();
        assert_eq!(known.required(), new);
        let old = Known::open(Arc::new(disk.crash_losing_all()), VersionGate::default());
        assert!(matches!(old, Err(FileError::NeedsRelease { .. })));
    }

    #[test]
    fn damage_of_the_learned_file_is_told() {
        let disk = MemDisk::new();
        file::write(&disk, LEARNED, &file::learned(&state(1, 5))).unwrap();
        disk.flip_bit(LEARNED, 400).unwrap();
        assert!(matches!(
            Known::open(Arc::new(disk), VersionGate::default()),
            Err(FileError::Damaged { .. })
        ));
    }
}
