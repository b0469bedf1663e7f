//! Erasure: the removal of rows together with their history, first for readers and then from disk.
//!
//! An erasure is a transaction with a [`RangeAction::Erase`] for each range, and with a permanent
//! record. The record drives the remaining work, and tells backups and other cells what to remove.
//! `docs/internals/storage.md` describes the steps. All of this requires cell version 0.10.

mod erased;

pub use erased::ErasedHistory;

use crate::anchor::place;
use crate::binary::to_value;
use crate::system_tables::{ERASURE_PROGRESS, ERASURES};
use crate::{
    Attachment, CellId, KeyRange, Origin, RangeAction, RangeOp, RowOp, Slice, TableId, TxClock, Value,
    WriteOp, row_hash,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Identifies an erasure in all cells and backups. The high 64 bits are a timestamp.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ErasureId(pub u128);

impl std::fmt::Display for ErasureId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl std::str::FromStr for ErasureId {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<ErasureId, Self::Err> {
        u128::from_str_radix(text, 16).map(ErasureId)
    }
}

/// The hash of all rows in [`ERASURES`] and [`ERASURE_PROGRESS`], so that one cohort has them.
pub const ERASURES_HASH: u32 = 0;

/// The first byte of each kind of key in [`ERASURE_PROGRESS`].
const UNFINISHED: u8 = 0;
const FINISHED: u8 = 1;
const LATEST: u8 = 2;

/// The record of an erasure, which is a row in [`ERASURES`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Erasure {
    /// The ID.
    pub id: ErasureId,
    /// The erased rows. If there are none, only data that is already unreadable is removed from
    /// disk, such as a former secret.
    pub ranges: Vec<(TableId, KeyRange)>,
    /// The cell that began the erasure, and when, if that was another cell.
    pub origin: Option<Origin>,
    /// Whether it belongs to a purge of whole tables, which leaves their backups restorable.
    pub is_purge: bool,
    /// The other cells that replicated any of the rows when this cell began the erasure.
    pub holders: Vec<Holder>,
    /// The versions up to this timestamp are erased. It is the timestamp of the record's row.
    #[serde(skip)]
    pub time: TxClock,
}

/// Another cell that has copies of some rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The cell's name and its replication group, for messages.
    pub name: String,
    /// The cell's ID.
    pub cell: CellId,
    /// The IDs of the group's ranges that contain the rows. A range that leaves a group never gets
    /// the same ID again.
    pub ranges: Vec<u64>,
}

impl Holder {
    /// Whether this is the same cell as `earlier`, and has never stopped replicating its ranges.
    pub fn continues(&self, earlier: &Holder) -> bool {
        self.cell == earlier.cell && earlier.ranges.iter().all(|range| self.ranges.contains(range))
    }
}

/// The progress of an erasure, which is a row in [`ERASURE_PROGRESS`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureStatus {
    /// The user who requested the erasure, if the audit trail lists it.
    pub user: Option<String>,
    /// Whether the data has left the disks of this cell.
    pub is_scrubbed: bool,
    /// Whether all work has ended, including that on backups and other cells.
    pub is_done: bool,
    /// What remains to be done.
    pub waiting_for: Vec<String>,
    /// Descriptions of the copies that could not be removed.
    pub notes: Vec<String>,
    /// The [holders](Erasure::holders) that can no longer be asked, and may still have the rows.
    pub unconfirmed: Vec<String>,
}

/// Lets an operation use the disk space that is reserved for freeing space.
fn upkeep(op: RowOp) -> RowOp {
    RowOp { attached: vec![Attachment::Upkeep], ..op }
}

impl Erasure {
    /// The key of a record: `| ID u128 be | placement |`.
    pub fn key(id: ErasureId) -> Bytes {
        place(ERASURES, id.0.to_be_bytes().to_vec(), ERASURES_HASH)
    }

    /// Decodes a row of [`ERASURES`] that has this timestamp.
    pub fn decode(time: TxClock, value: &Value) -> Option<Erasure> {
        Some(Erasure { time, ..postcard::from_bytes(&value.bytes).ok()? })
    }

    /// Whether a row is in one of the ranges.
    pub fn covers(&self, table: TableId, key: &[u8]) -> bool {
        self.ranges.iter().any(|(erased, keys)| *erased == table && keys.contains(key))
    }

    /// The operations that erase the ranges.
    pub fn range_ops(&self) -> Vec<RowOp> {
        let erase = |(table, keys): &(TableId, KeyRange)| {
            upkeep(RangeOp::new(*table, keys.clone(), RangeAction::Erase).row_op())
        };
        self.ranges.iter().map(erase).collect()
    }

    /// The operations that record the erasure and start the remaining work. They belong in the
    /// transaction that removes the rows, and collide if the ID is already recorded.
    pub fn record_ops(&self) -> Vec<RowOp> {
        self.record_ops_by(None)
    }

    /// Like [`Erasure::record_ops`], but names the user for the audit trail.
    pub fn record_ops_by(&self, user: Option<&str>) -> Vec<RowOp> {
        let latest =
            RowOp::new(ERASURE_PROGRESS, ErasureStatus::latest_key(), WriteOp::Update(to_value(&self.id)));
        let record = RowOp::new(ERASURES, Erasure::key(self.id), WriteOp::Create(to_value(self)));
        let progress =
            ErasureStatus { user: user.map(str::to_owned), ..ErasureStatus::default() }.ops(self.id);
        [record, latest].into_iter().map(upkeep).chain(progress).collect()
    }
}

impl ErasureStatus {
    /// The key of a status: `| 00 if unfinished, else 01 | ID u128 be | placement |`.
    pub fn key(id: ErasureId, is_done: bool) -> Bytes {
        let kind = if is_done { FINISHED } else { UNFINISHED };
        place(ERASURE_PROGRESS, [&[kind], &id.0.to_be_bytes()[..]].concat(), ERASURES_HASH)
    }

    /// The keys of all unfinished erasures.
    pub fn unfinished_keys() -> KeyRange {
        KeyRange::of_prefix(&[UNFINISHED])
    }

    /// The key of the row that every new erasure rewrites.
    pub fn latest_key() -> Bytes {
        place(ERASURE_PROGRESS, vec![LATEST], ERASURES_HASH)
    }

    /// Decodes a row.
    pub fn decode(key: &[u8], value: &Value) -> Option<(ErasureId, ErasureStatus)> {
        let id = ErasureId(u128::from_be_bytes(*key.get(1..)?.first_chunk()?));
        Some((id, postcard::from_bytes(&value.bytes).ok()?))
    }

    /// The operations that store the status. The first one is on the key of the unfinished erasure.
    pub fn ops(&self, id: ErasureId) -> Vec<RowOp> {
        let write = |is_done, op| upkeep(RowOp::new(ERASURE_PROGRESS, ErasureStatus::key(id, is_done), op));
        let ended = self.is_done.then(|| write(false, WriteOp::Delete));
        ended.into_iter().chain([write(self.is_done, WriteOp::Update(to_value(self)))]).collect()
    }
}

/// The operation that erases one row of a system table, such as a copy of an erased row.
pub fn erase_row(table: TableId, key: &[u8]) -> RowOp {
    let slice = Slice::around(row_hash(table, key));
    upkeep(RangeOp { table, keys: KeyRange::of_key(key), slice, action: RangeAction::Erase }.row_op())
}
