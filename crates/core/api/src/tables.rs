//! The JSON bodies of the `/admin/tables` endpoints. Timestamps are microseconds since 1970.

use serde::{Deserialize, Serialize};
use skein_model::KeyRange;
use std::collections::BTreeMap;

/// The progress of a reclaim, summed over all peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReclaimBody {
    /// The table's ID.
    pub table: String,
    /// Whether the reclaim is still running.
    pub running: bool,
    /// Bytes freed on disk so far.
    pub freed_bytes: u64,
    /// Bytes that can be freed now, before compression.
    pub left_bytes: u64,
    /// Bytes of deleted and replaced values that can still be read, before compression, if known.
    pub readable_bytes: Option<u64>,
    /// When all of `readable_bytes` becomes reclaimable, in microseconds since 1970. Absent if the
    /// values are retained forever, or if there are none.
    pub readable_until: Option<u64>,
    /// The progress on each peer that has rows.
    pub peers: Vec<PeerReclaimBody>,
}

/// The progress on one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PeerReclaimBody {
    /// The host ID.
    pub host: String,
    /// Whether the reclaim is still running on the peer.
    pub running: bool,
    /// Disk space freed on the peer so far.
    pub freed_bytes: u64,
    /// Why some space could not be freed.
    pub trouble: Option<String>,
}

/// The response to emptying, dropping, restoring or purging a table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TableEventBody {
    /// The table's ID.
    pub id: String,
    /// The table's current or former name, if any.
    pub name: Option<String>,
    /// The timestamp of the operation, in microseconds since 1970.
    pub time: u64,
    /// The deadline for restoring a dropped table, unless it is retained forever.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restorable_until: Option<u64>,
}

/// The response to rewinding rows to an earlier state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RewindBody {
    /// The number of rows created, changed or deleted. In a dry run, the number that would have
    /// been affected.
    pub rows: u64,
    /// The number of affected rows that previously had no value.
    pub created: u64,
    /// The number of rows deleted.
    pub deleted: u64,
    /// The triggers that fire for each affected row, as `app@handler`.
    pub triggers: Vec<String>,
    /// A timestamp that precedes all writes made by the rewind, in microseconds since 1970.
    pub before: u64,
    /// If the request ended early, the percent-encoded `from` parameter for the next request.
    pub next: Option<String>,
    /// The number of rows that an unfinished rewind has prepared to write. Only its last response
    /// counts them in `rows`.
    #[serde(default)]
    pub staged: u64,
    /// The number of rows in the request that a restore has left out, because they are erased.
    #[serde(default)]
    pub erased: u64,
    /// If the request specified `expired`, the percent-encoded keys of the rows that cannot be
    /// restored because they would now violate a unique index.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub duplicates: Vec<String>,
}

/// An entry in the table listing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TableLine {
    /// The table ID.
    pub id: String,
    /// The table name. `None` if the table is not named in the schema.
    pub name: Option<String>,
    /// The oldest readable timestamp, in microseconds since 1970.
    pub oldest: u64,
    /// The estimated size of the table's rows and their history on this peer's disk, in bytes.
    pub disk_bytes: u64,
    /// The estimated size of the overwritten and deleted values that are still readable on this
    /// peer, after the table's compression. `None` if it is unknown.
    pub history_bytes: Option<u64>,
    /// When the table was dropped, if applicable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dropped: Option<u64>,
    /// The deadline for restoring a dropped table, unless it is retained forever.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restorable_until: Option<u64>,
    /// The table's schema settings.
    pub settings: BTreeMap<String, String>,
    /// Maps each index name to `ready`, or to the reason that the index is not ready.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub indexes: BTreeMap<String, String>,
    /// The number of rows, if it was counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rows: Option<u64>,
}

/// An erasure and its progress, from `/admin/erasures`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ErasureBody {
    /// The ID, in hexadecimal.
    pub id: String,
    /// The versions up to this timestamp are erased.
    pub time: u64,
    /// The user who requested the erasure, if known.
    pub user: Option<String>,
    /// The erased rows. Empty if only a secret or an etcd space's history was erased.
    pub ranges: Vec<ErasedRangeBody>,
    /// Whether the data has left all disks, other cells and backups.
    pub done: bool,
    /// What remains to be done.
    pub waiting_for: Vec<String>,
    /// Descriptions of the copies that could not be removed.
    pub notes: Vec<String>,
    /// The other cells that may still have the rows. If there are any, the erasure has ended, and
    /// will never be `done`.
    pub unconfirmed: Vec<String>,
}

/// The keys that were erased in one table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasedRangeBody {
    /// The table's name, or its ID if it has none.
    pub table: String,
    /// The first key, percent-encoded.
    pub key: String,
    /// The exclusive upper bound, percent-encoded, or `None` at the end of the table.
    pub end: Option<String>,
    /// The keys in words, such as `prefix "acme/"`.
    pub description: String,
}

impl ErasedRangeBody {
    /// The [description](ErasedRangeBody::description) of a range.
    pub fn describe(keys: &KeyRange) -> String {
        let quoted = |key: &[u8]| match str::from_utf8(key) {
            Ok(text) => format!("{text:?}"),
            Err(_) => format!("\"{}\"", key.escape_ascii()),
        };
        let start = quoted(&keys.start);
        match &keys.end {
            _ if *keys == KeyRange::ALL => "all rows".to_owned(),
            _ if *keys == KeyRange::of_key(&keys.start) => format!("key {start}"),
            _ if *keys == KeyRange::of_prefix(&keys.start) => format!("prefix {start}"),
            Some(end) => format!("keys from {start} to before {}", quoted(end)),
            None => format!("keys from {start}"),
        }
    }
}

impl ErasureBody {
    /// Whether any work remains.
    pub fn is_running(&self) -> bool {
        !self.done && self.unconfirmed.is_empty()
    }

    /// Describes what was erased.
    pub fn subject(&self) -> String {
        let describe = |range: &ErasedRangeBody| format!("{} of {}", range.description, range.table);
        match self.ranges.is_empty() {
            true => "former secrets or history".to_owned(),
            false => Vec::from_iter(self.ranges.iter().map(describe)).join(", "),
        }
    }
}
