//! An undo log of the latest changes to the schema and to the user keys, for point-in-time
//! recovery. A change and its record are one log entry, so neither exists without the other. The
//! log is empty until cell version 0.10.

use serde::{Deserialize, Serialize};
use skein_model::{TxClock, Value};
use std::collections::VecDeque;
use std::sync::Arc;

/// The size beyond which the oldest changes are forgotten, in bytes.
const BYTES_KEPT: usize = 4 << 20;
/// The bytes that a change counts in addition to its texts and values.
const OVERHEAD_BYTES: usize = 128;

/// What a command has changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogChange {
    /// The schema was replaced.
    Schema {
        /// The text of the previous schema.
        before: String,
    },
    /// A key was written or deleted.
    Key {
        /// The key.
        key: String,
        /// The previous value.
        before: Option<Value>,
        /// The new value.
        after: Option<Value>,
    },
}

impl CatalogChange {
    fn bytes(&self) -> usize {
        OVERHEAD_BYTES
            + match self {
                CatalogChange::Schema { before } => before.len(),
                CatalogChange::Key { key, before, after } => {
                    before.iter().chain(after).map(|value| super::keys::weight(key, value)).sum()
                }
            }
    }
}

/// The latest changes. Clones share the changes themselves.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogHistory {
    /// The changes in log order. Each has a timestamp from the time of its request.
    pub changes: VecDeque<(TxClock, Arc<CatalogChange>)>,
    /// Changes up to this timestamp may be missing.
    pub forgotten_until: TxClock,
    /// The size of the changes.
    bytes: usize,
}

impl CatalogHistory {
    /// Records a change that was requested when the cell's latest timestamp was `now`.
    pub(crate) fn add(&mut self, now: TxClock, change: CatalogChange) {
        self.bytes += change.bytes();
        self.changes.push_back((now.next(), Arc::new(change)));
        while BYTES_KEPT < self.bytes
            && let Some((time, change)) = self.changes.pop_front()
        {
            self.bytes = self.bytes.saturating_sub(change.bytes());
            self.forgotten_until = self.forgotten_until.max(time);
        }
    }

    /// The changes after a timestamp.
    pub(crate) fn since(&self, since: TxClock) -> CatalogHistory {
        let changes = VecDeque::from_iter(self.changes.iter().filter(|(time, _)| since < *time).cloned());
        let bytes = changes.iter().map(|(_, change)| change.bytes()).sum();
        CatalogHistory { changes, forgotten_until: self.forgotten_until, bytes }
    }
}
