//! The server's recent monitoring data: hot rows and slow requests. All of it is bounded, and in
//! memory only.

pub mod hot;
pub mod slow;

use skein_model::TableId;
use std::time::{SystemTime, UNIX_EPOCH};

/// The recent past of one server.
pub struct Monitor {
    /// The rows that are used most.
    pub hot: hot::HotRows,
    /// The latest slow requests.
    pub slow: slow::SlowRequests,
}

impl Monitor {
    pub(crate) fn new() -> Monitor {
        Monitor { hot: hot::HotRows::new(), slow: slow::SlowRequests::default() }
    }
}

/// This machine's clock, in microseconds since 1970.
pub fn wall_micros() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64)
}

/// The name of a row, as far as it is remembered.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct SeenRow {
    /// The table.
    pub table: TableId,
    /// The start of the key.
    pub key: Vec<u8>,
    /// The hash of the row, if the key is longer.
    pub clipped: Option<u32>,
}

impl SeenRow {
    const KEY_BYTES_MAX: usize = 256;

    pub(crate) fn new(table: TableId, key: &[u8]) -> SeenRow {
        let clipped = (Self::KEY_BYTES_MAX < key.len()).then(|| skein_model::row_hash(table, key));
        SeenRow { table, key: key[..key.len().min(Self::KEY_BYTES_MAX)].to_vec(), clipped }
    }
}
