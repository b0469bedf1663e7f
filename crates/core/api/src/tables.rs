//! The JSON bodies of the `/admin/tables` endpoints. Timestamps are microseconds since 1970.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The progress of a reclaim, summed over all peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReclaimBody {
    /// The table's ID.
    pub table: String,
    /// Whether it is still running.
    pub running: bool,
    /// Bytes freed on disk so far.
    pub freed_bytes: u64,
    /// Bytes that can be freed now, before compression.
    pub left_bytes: u64,
    /// Bytes of deleted and replaced values that can still be read, before compression.
    pub readable_bytes: u64,
    /// The time when the last of these can be freed, in microseconds since 1970. Absent if that
    /// never happens, or if there are none.
    pub readable_until: Option<u64>,
    /// The progress on each peer that has rows.
    pub peers: Vec<PeerReclaimBody>,
}

/// The progress on one peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PeerReclaimBody {
    /// Its host ID.
    pub host: String,
    /// Whether it is still running there.
    pub running: bool,
    /// Bytes freed on its disk so far.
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
    /// Its name, if it has or had one.
    pub name: Option<String>,
    /// When it happened, in microseconds since 1970.
    pub time: u64,
    /// Until when a dropped table can be restored, unless it is kept forever.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restorable_until: Option<u64>,
}

/// The response to rewinding rows to an earlier state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RewindBody {
    /// The number of rows that were created, changed or deleted, or that would be in a dry run.
    pub rows: u64,
    /// How many of them had no value before.
    pub created: u64,
    /// How many of them were deleted.
    pub deleted: u64,
    /// The triggers that fire for each of them, as `app@handler`.
    pub triggers: Vec<String>,
    /// A timestamp earlier than all of these writes, in microseconds since 1970.
    pub before: u64,
    /// If the request ended early, the percent-encoded `key` parameter for the next request.
    pub next: Option<String>,
    /// With `expired`, the percent-encoded keys of the rows that cannot be restored because another
    /// row now has their value in a unique index.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub duplicates: Vec<String>,
}

/// A table in the list.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TableLine {
    /// Its ID.
    pub id: String,
    /// Its name. `None` if the schema has none for it.
    pub name: Option<String>,
    /// The oldest readable timestamp, in microseconds since 1970.
    pub oldest: u64,
    /// The estimated size of the table's rows and their history on this peer's disk, in bytes.
    pub disk_bytes: u64,
    /// The replaced and deleted values on this peer that can still be read, in bytes before
    /// compression, estimated.
    pub history_bytes: u64,
    /// When it was dropped, if it was.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dropped: Option<u64>,
    /// Until when a dropped table can be restored, unless it is kept forever.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restorable_until: Option<u64>,
    /// Its settings in the schema.
    pub settings: BTreeMap<String, String>,
    /// Its indexes by name, each with `ready` or with the reason why it is not.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub indexes: BTreeMap<String, String>,
    /// The number of rows, if it was counted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rows: Option<u64>,
}
