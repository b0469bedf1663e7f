//! Read-your-writes consistency across cells: tracks a client's latest writes, so that reads in
//! other cells can wait for them.
//!
//! Writes are tracked per row, so if a cell fails before replicating a write, only reads of that
//! row are blocked.

use skein_model::Origin;
use std::collections::{BTreeMap, HashMap};
use std::hash::BuildHasher as _;

/// At least this many rows are tracked individually.
const ROWS_MIN: usize = 10_000;

/// A write and the cell that accepted it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PastWrite {
    pub(super) origin: Origin,
    /// The cell's index in the configuration.
    pub(super) cell: usize,
    /// The number of cell failures before this write.
    pub(super) failures: u64,
}

#[derive(Default)]
pub(super) struct RecentWrites {
    hasher: std::hash::RandomState,
    /// Keyed by the hashes of the table and the key.
    newer: HashMap<(u64, u64), PastWrite>,
    older: HashMap<(u64, u64), PastWrite>,
    /// For each table and cell, the newest write that is no longer tracked individually.
    rest: BTreeMap<(u64, usize), PastWrite>,
}

impl RecentWrites {
    fn name(&self, table: &str, key: &[u8]) -> (u64, u64) {
        (self.hasher.hash_one(table), self.hasher.hash_one(key))
    }

    pub(super) fn add(&mut self, table: &str, key: &[u8], write: PastWrite) {
        if ROWS_MIN <= self.newer.len() {
            for ((table, _), old) in std::mem::replace(&mut self.older, std::mem::take(&mut self.newer)) {
                keep_later(self.rest.entry((table, old.cell)).or_insert(old), old);
            }
        }
        let name = self.name(table, key);
        let known = self.older.remove(&name).unwrap_or(write);
        keep_later(self.newer.entry(name).or_insert(known), write);
    }

    /// The write that must reach the given cell before this row is read there. A cell always has
    /// its own writes, unless a failover excluded them.
    pub(super) fn awaited(&self, table: &str, key: &[u8], cell: usize, failures: u64) -> Option<Origin> {
        let name = self.name(table, key);
        let is_open = |write: &&PastWrite| write.cell != cell || write.failures != failures;
        match self.newer.get(&name).or_else(|| self.older.get(&name)) {
            Some(write) => Some(write).filter(is_open).map(|write| write.origin),
            None => {
                let writes = self.rest.range((name.0, 0)..=(name.0, usize::MAX)).map(|(_, write)| write);
                writes.filter(|write| write.cell != cell).map(|write| write.origin).max()
            }
        }
    }
}

/// Keeps the later of two writes, whose responses may have arrived out of order. A write made after
/// a cell failure counts as later, regardless of timestamps.
fn keep_later(known: &mut PastWrite, write: PastWrite) {
    if known.cell != write.cell || known.origin < write.origin {
        *known = write;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_model::{SiteId, TxClock};

    #[test]
    fn a_row_waits_for_its_own_write_or_for_one_that_was_forgotten_after_it() {
        let origin = |time: usize| Origin { time: TxClock(time as u64), site: SiteId(1) };
        let mut recent = RecentWrites::default();
        for n in 0..3 * ROWS_MIN {
            recent.add("t", &n.to_be_bytes(), PastWrite { origin: origin(n), cell: 0, failures: 0 });
        }
        assert_eq!(recent.newer.len() + recent.older.len(), 2 * ROWS_MIN);
        let awaited =
            |table, n: usize, cell, failures| recent.awaited(table, &n.to_be_bytes(), cell, failures);
        assert_eq!(awaited("t", ROWS_MIN + 5, 1, 0), Some(origin(ROWS_MIN + 5)));
        assert_eq!(awaited("t", ROWS_MIN + 5, 0, 0), None);
        assert_eq!(awaited("t", ROWS_MIN + 5, 0, 1), Some(origin(ROWS_MIN + 5)));
        assert_eq!(awaited("t", 5, 1, 0), Some(origin(ROWS_MIN - 1)));
        assert_eq!(awaited("other", 5, 1, 0), None);
    }
}
