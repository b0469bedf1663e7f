//! The request and response types of a cell.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skein_model::{HostId, Order, Pick, Slice, TableId, TxClock, Window};

/// The status of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxStatus {
    /// The transaction committed at this timestamp.
    Committed(TxClock),
    /// The transaction did not commit, and never will.
    Aborted,
}

/// The rows and versions that a scan returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanRequest {
    /// The table.
    pub table: TableId,
    /// The version window. An open upper bound means the current time.
    pub window: ScanWindow,
    /// First key, inclusive; empty for the start of the table.
    pub key: Bytes,
    /// On the first key, start with the newest version at or before this timestamp.
    pub time: TxClock,
    /// The end key (exclusive).
    pub end: Option<Bytes>,
    /// The slice of the table.
    pub slice: Slice,
    /// The key order, which does not affect the range. [`Order::Descending`] is supported only with
    /// [`Pick::Latest`], and ignores `time`.
    pub order: Order,
    /// Whether to return only keys and timestamps, with empty values.
    pub keys_only: bool,
}

impl ScanRequest {
    /// Limits the request to one cohort if its keys are in one partition.
    pub(crate) fn narrow(&mut self) {
        self.slice = self.slice.within(self.table, &self.key, self.end.as_deref());
    }

    /// A request for the current keys in a range of a table.
    pub fn keys(table: TableId, key: Bytes, end: Option<Bytes>) -> ScanRequest {
        let window = ScanWindow { pick: Pick::Latest, since: TxClock::ZERO, until: None };
        ScanRequest {
            table,
            window,
            key,
            time: TxClock::MAX,
            end,
            slice: Slice::ALL,
            order: Order::Ascending,
            keys_only: true,
        }
    }
}

/// A [`Window`] whose upper bound may be left to the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScanWindow {
    /// Which versions of a row to return.
    pub pick: Pick,
    /// Exclusive lower bound.
    pub since: TxClock,
    /// Inclusive upper bound. `None` means the current time, which includes all previously
    /// acknowledged writes.
    pub until: Option<TxClock>,
}

impl ScanWindow {
    /// The window with this upper bound.
    pub fn until(self, until: TxClock) -> Window {
        Window { pick: self.pick, since: self.since, until }
    }
}

/// A peer that stores part of a slice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostWeight {
    /// The number of the slice's cohorts that the peer hosts.
    pub weight: u32,
    /// The peer.
    pub host: HostId,
    /// The HTTP address, if known.
    pub addr: Option<String>,
    /// The HTTPS address, if known.
    pub ssl_addr: Option<String>,
}

/// Whether this peer can serve rows, for the health pages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readiness {
    /// The peer is ready.
    Ready,
    /// The peer is not ready. The text gives the reason and the remedy.
    NotReady(String),
}

/// A table with rows on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableInfo {
    /// The table.
    pub id: TableId,
    /// The table name, if the schema defines one.
    pub name: Option<String>,
    /// The oldest readable timestamp.
    pub oldest: TxClock,
    /// The estimated size of the table's rows and their history on this host's disk.
    pub disk_bytes: u64,
    /// The size of the overwritten and deleted values that are still readable on this host, after
    /// the table's compression, if it is known.
    pub history_bytes: Option<u64>,
    /// Whether the table has ever been purged.
    pub was_purged: bool,
}
