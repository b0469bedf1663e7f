//! The interface through which a backup job reads the cell. A server calls its cell directly, and
//! `skein backup` sends the same requests to the admin port.

use crate::block::Digest;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skein_catalog::backups::BackupSchedule;
use skein_model::large::SavedChunk;
use skein_model::{TableId, TxClock, Window};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A cell that can be backed up.
pub trait Source: Sync {
    /// Handles a request. Every request is safe to retry.
    fn request(&self, request: Request) -> BoxFuture<'_, Result<Response, SourceError>>;
}

/// A request to a cell.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Finds a consistent cut of the current state.
    Cut,
    /// Reads the next versions of a table.
    Rows {
        /// The table.
        table: TableId,
        /// The versions.
        window: Window,
        /// The first key, and the latest timestamp of its versions.
        from: (Bytes, TxClock),
        /// Whether to read at full speed, even if that slows writers down.
        urgent: bool,
    },
    /// Keeps history readable. Replaces the holder's earlier pin.
    Pin {
        /// Who needs the history.
        holder: u64,
        /// The oldest timestamp to keep readable.
        time: TxClock,
        /// The TTL of the pin. Zero removes the pin.
        lasting: Duration,
    },
    /// Records that this cell writes the backup with this number, or with `false` forgets it.
    Remember(u64, bool),
    /// Asks whether this cell wrote the backup with this number.
    Remembers(u64),
}

/// The response to a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The response to [`Request::Cut`].
    Cut(Cut),
    /// The response to [`Request::Rows`].
    Rows(Page),
    /// The response to any other request: whether it succeeded, or the result of the query.
    Yes(bool),
}

/// A cell's metadata at one timestamp.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    /// The name of the cell's folder in a target.
    pub cell: String,
    /// The timestamp. Every write acknowledged before the request is at or before it.
    pub time: TxClock,
    /// The text of the schema.
    pub schema: String,
    /// The number of schema changes.
    pub schema_version: u64,
    /// The tables to back up, in ascending order.
    pub tables: Vec<TableId>,
    /// The names of all users that may be authors of versions, in the order of their numbers.
    pub authors: Vec<String>,
    /// The number of cohorts.
    pub cohorts: usize,
    /// The cell from which this one was restored, and when.
    pub restored: Option<(String, TxClock)>,
    /// The names of its groups, with their tables.
    #[serde(default)]
    pub groups: BTreeMap<String, BTreeSet<TableId>>,
    /// Its users and its backup settings.
    #[serde(default)]
    pub settings: Settings,
}

/// What a restore takes from the newest backup, whichever timestamp it restores.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The access list and the hashes of the tokens, as the catalog encodes them, in base64.
    /// `None` if the cell has no users.
    pub users: Option<String>,
    /// The schedule of backups.
    pub schedule: BackupSchedule,
    /// The addresses of the targets that are expected to get backups.
    pub targets: BTreeSet<String>,
}

/// A page of a few megabytes of versions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The versions; see [`crate::block`].
    pub blocks: Vec<Bytes>,
    /// Their digest.
    pub digest: Digest,
    /// The key of the last one.
    pub last_key: Bytes,
    /// Where the next page begins; `None` at the end.
    pub next: Option<(Bytes, TxClock)>,
}

/// The desired rows of a key range, for a restore into a running cell.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    /// The first key.
    pub start: Bytes,
    /// The key after the range, if it has an end.
    pub end: Option<Bytes>,
    /// The rows; see [`crate::block`].
    pub blocks: Vec<Bytes>,
    /// A chunk that the large value of a later request needs.
    pub chunk: Option<SavedChunk>,
}

/// Why a request to a cell failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum SourceError {
    /// The table no longer has that history.
    #[error("a table was purged, or lost its history, while the backup ran; run it again")]
    Gone,
    /// The table was dropped at this timestamp. Its earlier history can be read.
    #[error("a table is dropped")]
    Dropped(TxClock),
    /// The request may succeed soon.
    #[error("{0}")]
    Unavailable(String),
    /// Retrying the request would not help.
    #[error("{0}")]
    Refused(String),
}

/// The first byte of each message. It changes with their layout.
const VERSION: u8 = 3;

/// Encodes a message between `skein` and a server.
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    // These types have nothing that postcard cannot encode.
    postcard::to_extend(message, vec![VERSION]).unwrap_or_default()
}

/// Decodes such a message; `None` if it is malformed, or from another release.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    postcard::from_bytes(bytes.strip_prefix(&[VERSION])?).ok()
}
