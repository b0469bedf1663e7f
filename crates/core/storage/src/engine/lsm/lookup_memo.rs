//! Memoises the SSTable lookups of a transaction's read phase until the transaction is applied,
//! which needs the same rows again.
//!
//! Each result belongs to one immutable set of tables, so none needs invalidation. Newer writes
//! are found in the buffers, which are searched first, or in another set of tables. Lookups never
//! wait: if the memo is locked, they search the tables.

use crate::engine::BLOCK_BYTES_MAX;
use bytes::Bytes;
use skein_model::locked;
use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use xxhash_rust::xxh3::Xxh3DefaultBuilder;

/// Per-entry overhead in bytes: allocations and a slot in a half-empty hash table.
const ENTRY_BYTES: usize = 168;

/// Identifies a set of tables by the engine's number and the tree's version number.
pub(super) type TablesId = (u64, u64);

type Entries = HashMap<Box<[u8]>, (TablesId, Bytes), Xxh3DefaultBuilder>;

/// A bounded map of lookup results, each of which is used at most once.
pub(super) struct LookupMemo {
    entries: Mutex<Entries>,
    /// Changes only while `entries` is locked.
    bytes: AtomicU64,
    bytes_max: AtomicU64,
}

fn no_entries() -> Entries {
    HashMap::with_hasher(Xxh3DefaultBuilder::new())
}

fn weight(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len() + ENTRY_BYTES) as u64
}

impl LookupMemo {
    /// Creates a memo with the given capacity in bytes.
    pub(super) fn with_bytes(bytes_max: u64) -> LookupMemo {
        LookupMemo {
            entries: Mutex::new(no_entries()),
            bytes: AtomicU64::new(0),
            bytes_max: AtomicU64::new(bytes_max),
        }
    }

    /// Records a result, unless it is large enough to pin a block. A full memo is emptied first,
    /// because the entries of rejected writes are never taken.
    pub(super) fn put(&self, tables: TablesId, key: &[u8], value: &Bytes) {
        let Ok(mut entries) = self.entries.try_lock() else { return };
        let (added, bytes_max) = (weight(key, value), self.bytes_max.load(Ordering::Relaxed));
        if BLOCK_BYTES_MAX <= value.len() || bytes_max < added {
            return;
        }
        let mut bytes = self.bytes() + added;
        if bytes_max < bytes {
            *entries = no_entries();
            bytes = added;
        }
        if let Some((_, old)) = entries.insert(Box::from(key), (tables, value.clone())) {
            bytes -= weight(key, &old);
        }
        self.bytes.store(bytes, Ordering::Relaxed);
    }

    /// Removes a key's result, and returns it if it came from these tables.
    pub(super) fn take(&self, tables: TablesId, key: &[u8]) -> Option<Bytes> {
        if self.bytes() == 0 {
            return None;
        }
        let mut entries = self.entries.try_lock().ok()?;
        let (found_in, value) = entries.remove(key)?;
        self.bytes.store(self.bytes() - weight(key, &value), Ordering::Relaxed);
        (found_in == tables).then_some(value)
    }

    /// Empties the memo, and sets its capacity in bytes.
    pub(super) fn reset(&self, bytes_max: u64) {
        let mut entries = locked(&self.entries);
        *entries = no_entries();
        self.bytes.store(0, Ordering::Relaxed);
        self.bytes_max.store(bytes_max, Ordering::Relaxed);
    }

    /// Bytes in use.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_is_used_once_and_only_for_the_same_tables() {
        let (memo, value) = (LookupMemo::with_bytes(4096), Bytes::from_static(b"value"));
        for tables in [(1, 1), (1, 2), (2, 1)] {
            memo.put((1, 0), b"key", &Bytes::from_static(b"replaced"));
            memo.put((1, 1), b"key", &value);
            assert_eq!(memo.take(tables, b"key").as_ref(), (tables == (1, 1)).then_some(&value));
            assert_eq!(memo.take(tables, b"key"), None);
            assert_eq!(memo.bytes(), 0);
        }
    }

    #[test]
    fn unused_results_neither_exceed_the_capacity_nor_block_new_results() {
        let (memo, value) = (LookupMemo::with_bytes(4096), Bytes::from_static(b"value"));
        for key in 0..=200_u8 {
            memo.put((1, 1), &[key], &value);
            assert!(memo.bytes() <= 4096);
        }
        assert_eq!(memo.take((1, 1), &[200]).as_ref(), Some(&value));
        memo.reset(0);
        memo.put((1, 1), b"key", &value);
        assert_eq!(memo.bytes(), 0);
    }
}
