//! The pure rules for a peer's drives: the drive table, the changes that an operator may request,
//! and the placement of replicas on drives.

use serde::{Deserialize, Serialize};
use skein_model::{RaftGroupId, ReplicaId, StoreId};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The drive ID of the data directory.
pub(crate) const PRIMARY: u64 = 0;

/// The sizes that an operator specifies for a drive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Geometry {
    /// The base-2 logarithm of the segment size, which is the unit of [`DriveStatus::allocated`].
    pub segment_bits: u32,
    /// The base-2 logarithm of the block size. This value is stored and reported, but has no
    /// effect.
    pub block_bits: u32,
    /// The capacity that the peer assumes for the drive.
    pub disk_bytes: u64,
}

impl Geometry {
    /// The default geometry for a disk of the given size.
    pub(crate) fn of(disk_bytes: u64) -> Geometry {
        let segment_bits = disk_bytes.max(1).ilog2().saturating_sub(4).clamp(17, 30);
        Geometry { segment_bits, block_bits: 13, disk_bytes }
    }

    /// The number of segments needed for `bytes`, with a minimum of one.
    pub(crate) fn segments(self, bytes: u64) -> u64 {
        bytes.div_ceil(1 << self.segment_bits.min(63)).max(1)
    }
}

/// The contents of the `drives` file in the data directory, which is the sole authority on replica
/// placement.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveTable {
    /// The drives by ID, including the data directory.
    pub(crate) drives: BTreeMap<u64, DriveEntry>,
    /// The drive and the ID of each replica that is outside the data directory.
    pub(crate) placed: BTreeMap<RaftGroupId, (u64, ReplicaId)>,
    /// Whether replicas are being rebalanced across the drives.
    pub(crate) rebalancing: bool,
    /// Increases with each change, to identify the newest copy of the table.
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

/// The contents of the `skein.drive` file on an additional drive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriveLabel {
    /// The ID of the peer's data directory.
    pub store: StoreId,
    /// The last known path of the data directory.
    pub primary: PathBuf,
    pub(crate) drive: u64,
    /// A rollback detection counter, which increases as the drive is written to. It is updated in
    /// the label first, and then in the drive table.
    pub(crate) mark: u64,
}

impl DriveLabel {
    /// Checks that neither the drive nor the drive table has been rolled back relative to the
    /// other.
    pub(crate) fn check_mark(&self, in_table: u64) -> Result<(), String> {
        match self.mark.checked_sub(in_table) {
            Some(0 | 1) => Ok(()),
            None => Err("it is an older copy: the data directory has a record of later writes to this drive"
                .to_owned()),
            Some(_) => Err(OLDER_DIRECTORY.to_owned()),
        }
    }
}

/// The reason for rejecting a drive whose mark is ahead of the table.
pub(crate) const OLDER_DIRECTORY: &str = "the data directory is an older copy than this drive";

/// A change to a peer's drives, which is applied atomically.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DriveChange {
    /// Empty directories to attach as drives, or draining drives to keep in use.
    pub attach: Vec<(PathBuf, Option<Geometry>)>,
    /// Drives to drain by moving their replicas to other drives.
    pub drain: Vec<PathBuf>,
    /// Whether to rebalance replicas across the drives.
    pub rebalance: bool,
}

/// An error changing the drive configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DriveChangeError {
    /// The request failed validation with these errors.
    #[error("{}", .0.join("; "))]
    Invalid(Vec<String>),
    /// Some replicas would have no drive to go to.
    #[error("{0}")]
    NoPlace(String),
    /// The drive table could not be written. The change may still take effect at the next startup.
    #[error("{0}")]
    Disk(String),
}

/// The state of a drive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DriveState {
    /// The drive accepts writes and new replicas.
    Ready,
    /// The drive is full, and its replicas reject writes.
    Full,
    /// The drive's replicas are being moved to other drives.
    Draining,
    /// The data directory holds no rows, and accepts no new replicas.
    Drained,
    /// The drive is missing, out of date or broken, and its replicas are not running.
    Failed,
}

/// A drive as `/admin/drives` shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DriveStatus {
    /// The absolute path.
    pub path: String,
    /// The configured or default geometry.
    pub geometry: Geometry,
    /// The number of segments used by the log and the rows.
    pub allocated: u64,
    /// Whether an operator has requested that the drive be drained.
    pub draining: bool,
    /// Whether the drive is the data directory.
    pub primary: bool,
    /// The drive's state.
    pub state: DriveState,
    /// The space used by the log and the rows.
    pub used_bytes: u64,
    /// The remaining free space.
    pub free_bytes: u64,
    /// The number of replicas on the drive.
    pub replicas: usize,
    /// The number of leader replicas on the drive.
    pub leads: usize,
    /// The reason that the drive failed, or that its replicas cannot be moved.
    pub trouble: Option<String>,
}

/// A drive's replica count relative to its capacity. The count is a fair measure of usage, because
/// rows are partitioned by hash and all replicas grow to about the same size.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DriveShare {
    pub(crate) replicas: usize,
    pub(crate) disk_bytes: u64,
}

impl DriveShare {
    /// Replicas per byte, on an arbitrary scale, after adding `more` replicas.
    pub(crate) fn density(self, more: usize) -> u128 {
        (((self.replicas + more) as u128) << 90) / u128::from(self.disk_bytes.max(1))
    }
}
