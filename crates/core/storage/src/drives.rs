//! A peer's storage: the log, small files and one row store per Raft group.
//!
//! A snapshot replaces a group's whole store. It is received into a *staged* store alongside the
//! current one, and [`Drives::promote`] makes it the current store in a single durable step.
//! [`RealDrives`] is a local directory. [`MemDrives`] lives in memory and loses the same data in a
//! crash as a real drive.

mod mem;
mod mounts;
mod real;

pub use mem::MemDrives;
pub use mounts::{IDENTITY_FILE, LABEL_FILE, Mounts, absolute};
pub use real::RealDrives;

use crate::disk::Disk;
use crate::engine::{Engine, EngineError, EngineStats};
use skein_model::{RaftGroupId, ReplicaId};
use std::io;
use std::sync::Arc;

/// An error from a [`Drives`] operation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DrivesError {
    /// A store failed; its error describes what state it is in.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// A system call failed. Either nothing was changed, or the next start completes or undoes the
    /// change.
    #[error("cannot {doing} {path}")]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The file or directory.
        path: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// There is no staged store to promote: none has been created since startup, or it has already
    /// been promoted, removed or dropped.
    #[error("group {group} has no staged store to promote; stage one first")]
    NotStaged {
        /// The group.
        group: RaftGroupId,
    },
}

impl DrivesError {
    /// Whether freeing space on the drive would help.
    pub fn is_full(&self) -> bool {
        match self {
            DrivesError::Engine(error) => error.is_full(),
            DrivesError::Io { source, .. } => {
                matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
            }
            DrivesError::NotStaged { .. } => false,
        }
    }
}

/// The persistent record of a group's replica on this peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaRecord {
    /// The replica exists and has this ID.
    Exists(ReplicaId),
    /// The replica was removed, though some of its files may still be there. The next replica of
    /// the group on this peer needs a new ID.
    Removed,
}

/// The storage of a peer. All methods may block.
///
/// A group has at most one current and one staged store. Handles stay usable after their store has
/// been superseded or removed, so that readers can finish. The store's files are deleted once all
/// its handles and views have been dropped.
pub trait Drives: Send + Sync + 'static {
    /// The disk that holds the log.
    fn log_disk(&self) -> Arc<dyn Disk>;

    /// The disk that holds small files, such as the catalog and the gossip state. Other modules may
    /// keep their files there too.
    fn small_files(&self) -> Arc<dyn Disk>;

    /// The groups that have a current store, in ascending order.
    fn groups(&self) -> Result<Vec<RaftGroupId>, DrivesError>;

    /// Opens the group's current store, creating an empty store if necessary. Repeated calls share
    /// the same instance while any handle to it exists.
    fn open(&self, group: RaftGroupId) -> Result<Arc<dyn Engine>, DrivesError>;

    /// Creates an empty staged store. The current one stays in use until [`Drives::promote`]. A
    /// store staged earlier can no longer be promoted.
    ///
    /// Unless the store has been promoted, dropping its last handle or view deletes it, which
    /// blocks. A restart also deletes it, and a call that fails leaves nothing behind.
    fn stage(&self, group: RaftGroupId) -> Result<Arc<dyn Engine>, DrivesError>;

    /// Makes the staged store the group's current store, durably and atomically: after a crash at
    /// any point, either the old or the new store is current. Existing handles to the staged store
    /// remain valid.
    ///
    /// The caller first makes everything in the staged store durable with [`Engine::checkpoint`],
    /// and holds a handle to it during the call.
    fn promote(&self, group: RaftGroupId) -> Result<(), DrivesError>;

    /// The ID or removal record of the group's replica on this peer. Returns `None` if there has
    /// never been a replica, or if it was created by a version that did not record IDs.
    fn replica_record(&self, group: RaftGroupId) -> Result<Option<ReplicaRecord>, DrivesError>;

    /// Durably records the ID of a new replica. The group may already have a store.
    fn record_replica(&self, group: RaftGroupId, replica_id: ReplicaId) -> Result<(), DrivesError>;

    /// Records that the replica is removed; durable on return. The record is permanent and survives
    /// [`Drives::remove`].
    fn record_removal(&self, group: RaftGroupId) -> Result<(), DrivesError>;

    /// Removes the group's stores, current and staged; durable on return. Does nothing if there are
    /// none.
    fn remove(&self, group: RaftGroupId) -> Result<(), DrivesError>;

    /// The combined statistics of all open stores. Also updates the metrics.
    fn stats(&self) -> EngineStats;

    /// Sets the total cache size and write buffer size for all stores, in bytes. The caches cannot
    /// grow beyond their initial size. To keep them below that size, the caller must repeat this
    /// call ten times a second.
    fn set_memory(&self, cache_bytes: u64, write_buffer_bytes: u64);

    /// Ends the automatic flushes and compactions of all open stores, including those on additional
    /// drives, so that their directories can be reopened. Blocks until that work has stopped.
    fn quiesce(&self) {}

    /// Checks that the open stores would still be found after a restart. The error reports what is
    /// missing.
    fn check_place(&self) -> Result<(), String>;

    /// Gives access to additional drives, whose stores share memory with these drives. `None` if
    /// additional drives are not supported.
    fn mounts(&self) -> Option<Arc<dyn Mounts>> {
        None
    }

    /// Free space, in bytes.
    fn free_bytes(&self) -> io::Result<u64>;
}

#[cfg(test)]
mod tests;
