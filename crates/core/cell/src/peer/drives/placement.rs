//! Chooses a drive for each new replica, and locates existing replicas.
//!
//! While a replica runs on an additional drive, it is recorded as removed in the data directory.
//! This ensures that no replica with the same ID is ever started in the data directory, even if the
//! drive or the drive table is lost.

use super::{DEAD_AFTER, Drive, DriveSet, in_words};
use crate::peer::state::PeerState;
use crate::rules::drives::{DriveShare, PRIMARY};
use skein_cohort::{Cohort, RequestError, record_replica, remove_replica};
use skein_model::{RaftGroupId, ReplicaId, locked};
use skein_storage::drives::ReplicaRecord;
use std::sync::Arc;

fn disk_failed(detail: String) -> RequestError {
    RequestError::DiskFailed { detail }
}

impl Drive {
    /// Deletes a group's data from this drive.
    pub(crate) async fn clear(&self, group: RaftGroupId) -> Result<(), RequestError> {
        remove_replica(self.stores.clone(), group, &self.log.group(group.0)).await
    }
}

impl DriveSet {
    /// Durably records that a replica is on the given drive. Performs blocking I/O.
    pub(crate) fn place(&self, group: RaftGroupId, drive: u64, replica_id: ReplicaId) -> Result<(), String> {
        self.change(|table| {
            match drive {
                PRIMARY => table.placed.remove(&group),
                _ if table.drives.contains_key(&drive) => table.placed.insert(group, (drive, replica_id)),
                _ => return Err("the drive is detached".to_owned()),
            };
            Ok(())
        })?
    }
}

impl PeerState {
    /// The open replicas on a drive.
    pub(crate) fn replicas_on(&self, drive: u64) -> Vec<(RaftGroupId, Cohort)> {
        let (table, mut replicas) = (self.drive_set.table(), self.groups.all());
        replicas.retain(|(group, _)| table.drive_of(*group) == drive);
        replicas
    }

    /// The on-disk size of the rows in the given replicas. Performs blocking I/O.
    pub(crate) fn rows_bytes(replicas: &[(RaftGroupId, Cohort)]) -> u64 {
        replicas.iter().map(|(_, cohort)| cohort.rows().stats().total_disk_bytes()).sum()
    }

    pub(crate) fn share_of(&self, drive: u64) -> DriveShare {
        let disk_bytes = self.drive_set.geometry(drive).disk_bytes;
        DriveShare { replicas: self.replicas_on(drive).len(), disk_bytes }
    }

    /// The best drive for one more replica of this size.
    pub(crate) fn drive_for(&self, bytes: u64) -> Option<Arc<Drive>> {
        let table = self.drive_set.table();
        let takes = |drive: &Arc<Drive>| {
            !table.is_draining(drive.id)
                && drive.log.health().is_ok()
                && drive.space.has_room_for(bytes.max(1))
        };
        self.drive_set.working().into_iter().filter(takes).min_by_key(|it| self.share_of(it.id).density(1))
    }

    /// Whether this peer is the group's only host and has lost its replica. A replacement replica
    /// would wait forever, because there is no leader to copy from.
    pub(crate) async fn has_lost_the_only_copy(&self, group: RaftGroupId) -> bool {
        let (state, me) = (self.catalog_state(), self.me().host);
        if !state.known_groups().any(|it| it.group == group && it.hosts.iter().eq([&me])) {
            return false;
        }
        let record = self.drive_set.run(move |set| set.replica_record(group).map_err(|e| in_words(&e)));
        record.await == Ok(Some(ReplicaRecord::Removed))
    }

    /// Returns the drive on which to open the group's replica, placing the replica first if it is
    /// new. `None` if the caller must retry shortly.
    pub(crate) async fn prepare_drive(
        &self,
        group: RaftGroupId,
        founder: bool,
    ) -> Result<Option<Arc<Drive>>, RequestError> {
        let set = &self.drive_set;
        set.settle().await.map_err(disk_failed)?;
        if self.has_lost_the_only_copy(group).await {
            let name = self.catalog_state().group_name(group);
            let detail = format!("the only replica of {name} was on a lost drive; restore a backup");
            return Err(RequestError::Damaged { detail });
        }
        let table = set.table();
        if 1 < table.drives.len()
            && !table.placed.contains_key(&group)
            && !self.place_new(group, founder).await?
        {
            return Ok(None);
        }
        // Do not wait for the recovery copies if the replica cannot be opened anyway.
        set.of(group).map_err(disk_failed)?;
        self.update_recovery_copies().await;
        if !self.recovery_copies_place(group).await {
            return Ok(None);
        }
        let drive = set.of(group).map_err(disk_failed)?;
        let Some((_, replica_id)) = set.table().placed.get(&group).copied() else { return Ok(Some(drive)) };
        let stores = drive.stores.clone();
        let found = set.run(move |set| {
            set.primary
                .stores
                .record_removal(group)
                .and_then(|()| stores.replica_record(group))
                .map_err(|e| in_words(&e))
        });
        if found.await.map_err(disk_failed)? != Some(ReplicaRecord::Exists(replica_id)) {
            let detail =
                format!("the replica of group {group} is missing from drive {}", drive.path.display());
            return Err(RequestError::Damaged { detail });
        }
        Ok(Some(drive))
    }

    /// Assigns the group's replica to a drive, unless the replica already exists in the data
    /// directory. Returns `false` if placement must wait.
    async fn place_new(&self, group: RaftGroupId, founder: bool) -> Result<bool, RequestError> {
        let set = &self.drive_set;
        let found = set.run(move |set| {
            let Drive { stores, log, .. } = &*set.primary;
            let has_store = stores.groups().map_err(|e| in_words(&e))?.contains(&group);
            Ok((
                stores.replica_record(group).map_err(|e| in_words(&e))?,
                has_store || log.groups().contains(&group.0),
            ))
        });
        let replica_id = match found.await.map_err(disk_failed)? {
            (Some(ReplicaRecord::Exists(_)), _) | (None, true) => return Ok(true),
            _ if *locked(&set.guarded) == Some(group) => return Ok(false),
            (None, false) if founder => ReplicaId::of_store(self.options.store),
            _ => ReplicaId(self.random_u64()),
        };
        if let Some(drive) = self.drive_for(0).filter(|drive| drive.id != PRIMARY) {
            let record = async {
                drive.clear(group).await?;
                record_replica(drive.stores.clone(), group, replica_id).await
            };
            // Use a timeout, because an idle drive may have hung undetected, and waiting for it
            // would block all replica changes on this peer.
            let Ok(recorded) = tokio::time::timeout(DEAD_AFTER, record).await else {
                set.fail_hung(drive);
                return Ok(false);
            };
            recorded?;
            let placed = set
                .run(move |set| set.mark(&drive, true).and_then(|()| set.place(group, drive.id, replica_id)));
            placed.await.map_err(disk_failed)?;
        }
        Ok(true)
    }

    /// Removes a replica that is not running, even from a failed drive. The caller must have
    /// ensured that the group does not depend on the replica. If the replica's files are on an
    /// additional drive, `tasks/drive_moves.rs` deletes them.
    pub(crate) async fn delete_replica(&self, group: RaftGroupId) -> Result<(), RequestError> {
        let set = &self.drive_set;
        set.primary.clear(group).await?;
        if set.table().placed.contains_key(&group) {
            set.run(move |set| set.change(|table| _ = table.placed.remove(&group)))
                .await
                .map_err(disk_failed)?;
            self.groups.failed().remove(&group);
        }
        Ok(())
    }
}
