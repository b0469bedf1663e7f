//! Hides the versions that were replaced, deleted or expired before a reader's permission was
//! granted. See [`GrantTimes`](skein_model::access::GrantTimes).

use bytes::Bytes;
use skein_model::TxClock;
use skein_storage::rows::{ScanPosition, ScanRow};

/// Filters versions that arrive in key order, and newest first within a row.
pub(crate) struct GrantFilter {
    floor: TxClock,
    /// The last row whose version at the floor has been seen.
    settled: Option<Bytes>,
    /// Where the reader asked to start. A scan that starts within a row's history must begin at the
    /// floor instead, to learn which version was current then.
    start: Option<ScanPosition>,
}

impl GrantFilter {
    pub(crate) fn new(floor: TxClock, start: Option<ScanPosition>) -> GrantFilter {
        GrantFilter { floor, settled: None, start }
    }

    /// Whether the reader may see the next version.
    pub(crate) fn shows(&mut self, row: &ScanRow) -> bool {
        if row.time <= self.floor {
            let is_replaced = self.settled.replace(row.key.clone()).is_some_and(|key| key == row.key);
            if is_replaced || !row.is_live_at(self.floor) {
                return false;
            }
        }
        self.start.as_ref().is_none_or(|start| start.key != row.key || row.time <= start.time)
    }
}
