//! Replica IDs. An ID is valid for the lifetime of the replica's store.
//!
//! A replica persists its ID before sending any message. A deleted replica leaves a marker, so the
//! next replica in the same directory gets a new ID. Deletion writes the marker, discards the log
//! and deletes the store, in that order. If a crash interrupts it, the remaining steps run when the
//! next replica starts or when the peer cleans up its stores.

use crate::rules::error::RequestError;
use skein_model::{RaftGroupId, ReplicaId, StoreId};
use skein_storage::blocking;
use skein_storage::drives::{Drives, ReplicaRecord};
use skein_storage::log::{GroupLog, LogError};
use std::sync::Arc;
use tokio::sync::oneshot;

/// The parameters for creating a replica or reopening an existing replica.
pub(crate) struct Beginning<'a> {
    pub(crate) drives: &'a Arc<dyn Drives>,
    pub(crate) group: RaftGroupId,
    pub(crate) log: &'a GroupLog,
    pub(crate) store: StoreId,
    /// Whether the replica is an initial member of the group.
    pub(crate) founder: bool,
    /// The ID for a new replica. It must never have been used.
    pub(crate) drawn: ReplicaId,
}

impl Beginning<'_> {
    /// Returns the replica's ID, first recording it if the replica is new.
    pub(crate) async fn begin(self) -> Result<ReplicaId, RequestError> {
        let (drives, group) = (self.drives.clone(), self.group);
        let replica_id = match on_drives(move || drives.replica_record(group)).await? {
            Some(ReplicaRecord::Exists(replica_id)) => return Ok(replica_id),
            Some(ReplicaRecord::Removed) => {
                remove_replica(self.drives.clone(), group, self.log).await?;
                self.drawn
            }
            None if self.founder => ReplicaId::of_store(self.store),
            None => self.drawn,
        };
        record_replica(self.drives.clone(), group, replica_id).await?;
        Ok(replica_id)
    }
}

/// Deletes a replica that is not running: marks its ID as retired, discards its log and deletes its
/// store. The caller must ensure that the group does not depend on the replica.
///
/// # Errors
///
/// Fails if any step fails; retry the call. The ID is retired as soon as its marker is written.
pub async fn remove_replica(
    drives: Arc<dyn Drives>,
    group: RaftGroupId,
    log: &GroupLog,
) -> Result<(), RequestError> {
    let ended = drives.clone();
    on_drives(move || ended.record_removal(group)).await?;
    let (done, forgotten) = oneshot::channel();
    log.forget(Box::new(move |result| {
        // If the receiver is gone, no caller needs the result.
        let _ = done.send(result);
    }))?;
    forgotten.await.unwrap_or(Err(LogError::Closed))?;
    on_drives(move || drives.remove(group)).await
}

/// Durably records the ID of a group's replica.
pub async fn record_replica(
    drives: Arc<dyn Drives>,
    group: RaftGroupId,
    replica_id: ReplicaId,
) -> Result<(), RequestError> {
    on_drives(move || drives.record_replica(group, replica_id)).await
}

async fn on_drives<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, skein_storage::drives::DrivesError> + Send + 'static,
) -> Result<T, RequestError> {
    Ok(blocking(work).await.map_err(|error| RequestError::DiskFailed { detail: error.to_string() })??)
}

#[cfg(test)]
mod tests;
