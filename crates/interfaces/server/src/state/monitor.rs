//! The server's recent monitoring data: hot rows and slow requests. The data is bounded in size and
//! kept only in memory.

pub mod hot;
pub mod slow;

use std::time::{SystemTime, UNIX_EPOCH};

/// Recent monitoring data for one server.
pub struct Monitor {
    /// The most frequently accessed rows.
    pub hot: hot::HotRows,
    /// The most frequently accessed partitions, as if each were a row.
    pub partitions: hot::HotRows,
    /// The latest slow requests.
    pub slow: slow::SlowRequests,
}

impl Monitor {
    pub(crate) fn new() -> Monitor {
        Monitor {
            hot: hot::HotRows::new(),
            partitions: hot::HotRows::new(),
            slow: slow::SlowRequests::default(),
        }
    }
}

/// The local wall-clock time, in microseconds since the Unix epoch.
pub fn wall_micros() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64)
}
