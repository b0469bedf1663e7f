//! The server's recent monitoring data: hot rows and slow requests. All of it is bounded, and in
//! memory only.

pub mod hot;
pub mod slow;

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
