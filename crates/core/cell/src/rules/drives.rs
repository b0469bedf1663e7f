//! The pure rules for a peer's drives: the drive table, the changes that an operator may request,
//! and the placement of replicas on drives.

use serde::{Deserialize, Serialize};
use skein_model::{RaftGroupId, ReplicaId, StoreId};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The ID of the data directory among the drives.
pub(crate) const PRIMARY: u64 = 0;

/// The sizes that an operator specifies for a drive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Geometry {
    /// The unit of [`DriveStatus::allocated`] is two to this power.
    pub segment_bits: u32,
    /// Stored and returned, without effect.
    pub block_bits: u32,
    /// The peer treats the drive as a disk of this size.
    pub disk_bytes: u64,
}

impl Geometry {
    /// The default for a disk of this size.
    pub(crate) fn of(disk_bytes: u64) -> Geometry {
        let segment_bits = disk_bytes.max(1).ilog2().saturating_sub(4).clamp(17, 30);
        Geometry { segment_bits, block_bits: 13, disk_bytes }
    }

    /// The segments that these bytes take; at least one.
    pub(crate) fn segments(self, bytes: u64) -> u64 {
        bytes.div_ceil(1 << self.segment_bits.min(63)).max(1)
    }
}

/// The content of the file `drives` in the data directory, the sole authority on where each replica
/// is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveTable {
    /// The drives by ID, including the data directory.
    pub(crate) drives: BTreeMap<u64, DriveEntry>,
    /// The drive and the ID of each replica that is outside the data directory.
    pub(crate) placed: BTreeMap<RaftGroupId, (u64, ReplicaId)>,
    /// Whether replicas move until the drives hold equal shares.
    pub(crate) rebalancing: bool,
    /// Rises with each change, so that the newest copy of the table can be found.
    pub(crate) generation: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DriveEntry {
    pub(crate) path: PathBuf,
    pub(crate) geometry: Option<Geometry>,
    pub(crate) draining: bool,
    /// The mark that the drive's label had when the table was written.
    pub(crate) mark: u64,
}

impl DriveTable {
    /// The ID of the drive that has the group's replica; 0 for the data directory.
    pub fn drive_of(&self, group: RaftGroupId) -> u64 {
        self.placed.get(&group).map_or(PRIMARY, |(drive, _)| *drive)
    }

    /// The groups on an additional drive.
    pub fn groups_on(&self, drive: u64) -> Vec<RaftGroupId> {
        self.placed.iter().filter(|(_, (on, _))| *on == drive).map(|(group, _)| *group).collect()
    }

    pub(crate) fn is_draining(&self, drive: u64) -> bool {
        self.drives.get(&drive).is_some_and(|it| it.draining)
    }
}

/// The content of the file `skein.drive` on an additional drive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveLabel {
    /// The ID of the peer's data directory.
    pub store: StoreId,
    /// The last known path of that directory.
    pub primary: PathBuf,
    pub(crate) drive: u64,
    /// Rises while the drive is written to, first here and then in the table.
    pub(crate) mark: u64,
}

impl DriveLabel {
    /// Checks that the drive and the table are from the same time.
    pub(crate) fn check_mark(&self, in_table: u64) -> Result<(), String> {
        match self.mark.checked_sub(in_table) {
            Some(0 | 1) => Ok(()),
            None => Err("it is an older copy: the data directory remembers later writes to it".to_owned()),
            Some(_) => Err(OLDER_DIRECTORY.to_owned()),
        }
    }
}

/// The reason for rejecting a drive whose mark is ahead of the table.
pub(crate) const OLDER_DIRECTORY: &str = "the data directory is an older copy than this drive";

/// A change to a peer's drives, which is applied atomically.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DriveChange {
    /// Empty directories that become drives, or draining drives that are to stay.
    pub attach: Vec<(PathBuf, Option<Geometry>)>,
    /// Drives whose replicas move to the others.
    pub drain: Vec<PathBuf>,
    /// Whether replicas move until each drive has its share.
    pub rebalance: bool,
}

/// Why a change of drives was not made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DriveChangeError {
    /// The request has these errors.
    #[error("{}", .0.join("; "))]
    Invalid(Vec<String>),
    /// Some replicas would have no drive to go to.
    #[error("{0}")]
    NoPlace(String),
    /// The drive table could not be written. The next start may find the change made.
    #[error("{0}")]
    Disk(String),
}

/// The state of a drive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DriveState {
    /// It takes writes and new replicas.
    Ready,
    /// Its replicas reject writes.
    Full,
    /// Its replicas move to other drives.
    Draining,
    /// The data directory holds no rows, and takes no new replicas.
    Drained,
    /// It is missing, out of date or broken. Its replicas do not run.
    Failed,
}

/// A drive as `/admin/drives` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DriveStatus {
    /// The absolute path.
    pub path: String,
    /// The stated or the default sizes.
    pub geometry: Geometry,
    /// The segments that the log and the rows take.
    pub allocated: u64,
    /// Whether an operator has asked to drain it.
    pub draining: bool,
    /// Whether it is the data directory.
    pub primary: bool,
    /// The drive's state.
    pub state: DriveState,
    /// The bytes of the log and the rows.
    pub used_bytes: u64,
    /// The bytes that are left.
    pub free_bytes: u64,
    /// The number of its replicas.
    pub replicas: usize,
    /// How many of them lead.
    pub leads: usize,
    /// Why it has failed, or why its replicas do not move.
    pub trouble: Option<String>,
}

/// How many replicas a drive holds for its size. Cohorts divide the rows by hash, so their replicas
/// grow to about the same size.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DriveShare {
    pub(crate) replicas: usize,
    pub(crate) disk_bytes: u64,
}

impl DriveShare {
    /// Replicas per byte, on an arbitrary scale, with `more` further replicas.
    pub(crate) fn density(self, more: usize) -> u128 {
        (((self.replicas + more) as u128) << 90) / u128::from(self.disk_bytes.max(1))
    }
}
