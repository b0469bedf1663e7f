//! A row cache: the newest values of recently written rows that are already flushed, in a sharded
//! hash table.
//!
//! Writing a new version of a row requires reading the version that it supersedes, and recently
//! written rows are read often. An SSTable lookup searches filters, indexes and blocks, whereas
//! this cache needs a single hash probe.
//!
//! Entries are added only during a flush, before they leave the buffers. The flush replaces or
//! removes any existing cache entry for the key. Every lookup searches the buffers first, so a
//! cache hit always returns the newest value.
//!
//! Lookups never wait. A flush may run at a low priority and be preempted while it holds a lock; if
//! a shard is locked, the lookup goes to the tables.

use super::lookup_memo::LookupMemo;
use bytes::Bytes;
use quick_cache::unsync::{Cache, DefaultLifecycle};
use quick_cache::{Equivalent, OptionsBuilder, Weighter};
use skein_model::{read_locked, write_locked};
use std::sync::RwLock;
use std::sync::atomic::{AtomicU64, Ordering};
use xxhash_rust::xxh3::{Xxh3DefaultBuilder, xxh3_64};

/// The maximum size of a cached value. A larger value would evict many others, and looking it up in
/// the tables is cheap compared with sending it to the client.
const VALUE_BYTES_MAX: usize = 16 << 10;

/// The number of shards. Each shard has its own lock.
const SHARDS: u64 = 16;

/// Per-entry overhead in bytes: two reference-counted allocations and a hash table slot.
const ENTRY_BYTES: u64 = 168;

/// The part of a capacity that is set aside for the [`LookupMemo`].
fn memo_bytes(bytes: u64) -> u64 {
    (bytes / 8).min(2 << 20)
}

fn shard_bytes(bytes: u64) -> u64 {
    (bytes - memo_bytes(bytes)) / SHARDS
}

/// A cache key, qualified by the engine that it belongs to.
#[derive(PartialEq, Eq, Hash)]
struct CachedPlace {
    engine: u64,
    key: Bytes,
}

/// A borrowed [`CachedPlace`] for lookups.
#[derive(Hash)]
struct Probe<'a> {
    engine: u64,
    key: &'a [u8],
}

impl Equivalent<CachedPlace> for Probe<'_> {
    fn equivalent(&self, place: &CachedPlace) -> bool {
        self.engine == place.engine && self.key == place.key
    }
}

#[derive(Clone)]
struct Weight;

impl Weighter<CachedPlace, Bytes> for Weight {
    fn weight(&self, place: &CachedPlace, value: &Bytes) -> u64 {
        place.key.len() as u64 + value.len() as u64 + ENTRY_BYTES
    }
}

type Shard = Cache<CachedPlace, Bytes, Weight, Xxh3DefaultBuilder>;

/// A bounded map from keys to their newest values, shared by several engines. Each engine has a
/// number that is never reused, so the entries of a closed engine are harmless until they are
/// evicted.
pub(super) struct Newest {
    shards: Vec<RwLock<Shard>>,
    /// Shares this cache's capacity.
    pub(super) memo: LookupMemo,
    /// The initial capacity in bytes.
    full: u64,
    /// The current capacity in bytes, before the cache rounds it up.
    now: AtomicU64,
}

impl Newest {
    /// Creates a cache with the given capacity in bytes.
    pub(super) fn with_bytes(bytes: u64) -> Newest {
        let typical = ENTRY_BYTES + 140;
        let shard = || {
            let options = OptionsBuilder::new()
                .weight_capacity(shard_bytes(bytes))
                .estimated_items_capacity((shard_bytes(bytes) / typical) as usize)
                .build();
            let hasher = Xxh3DefaultBuilder::new();
            match options {
                Ok(options) => Cache::with_options(options, Weight, hasher, DefaultLifecycle::default()),
                Err(_) => unreachable!("both capacities are given"),
            }
        };
        let shards = (0..SHARDS).map(|_| RwLock::new(shard())).collect();
        Newest {
            shards,
            memo: LookupMemo::with_bytes(memo_bytes(bytes)),
            full: bytes,
            now: AtomicU64::new(bytes),
        }
    }

    fn shard(&self, key: &[u8]) -> &RwLock<Shard> {
        &self.shards[(xxh3_64(key) % SHARDS) as usize]
    }

    /// The newest value of the key, if it is cached and its shard is not locked.
    pub(super) fn get(&self, engine: u64, key: &[u8]) -> Option<Bytes> {
        self.shard(key).try_read().ok()?.get(&Probe { engine, key }).cloned()
    }

    /// Updates the entry for a key that is being flushed; `value` is `None` for a deletion. The key
    /// and value are copied to avoid pinning the larger allocations that contain them.
    pub(super) fn flushed(&self, engine: u64, key: &[u8], value: Option<&Bytes>) {
        match value {
            Some(value) if value.len() <= VALUE_BYTES_MAX => {
                let place = CachedPlace { engine, key: Bytes::copy_from_slice(key) };
                let value = Bytes::copy_from_slice(value);
                write_locked(self.shard(key)).insert(place, value);
            }
            _ => {
                write_locked(self.shard(key)).remove(&Probe { engine, key });
            }
        }
    }

    /// Sets the capacity in bytes, up to the initial capacity. Shrinking evicts entries
    /// immediately. The cache grows only in large steps, because each step discards part of its
    /// eviction history.
    pub(super) fn set_bytes_max(&self, bytes: u64) {
        let (now, full) = (self.bytes_max(), self.full);
        let bytes = bytes.min(full);
        if bytes < now || now < bytes && (bytes == full || now + full / 4 <= bytes) {
            self.shards.iter().for_each(|shard| write_locked(shard).set_capacity(shard_bytes(bytes)));
            self.memo.reset(memo_bytes(bytes));
            self.now.store(bytes, Ordering::Relaxed);
        }
    }

    /// The original capacity in bytes.
    pub(super) fn full(&self) -> u64 {
        self.full
    }

    /// The current capacity in bytes.
    pub(super) fn bytes_max(&self) -> u64 {
        self.now.load(Ordering::Relaxed)
    }

    /// Bytes in use.
    pub(super) fn bytes(&self) -> u64 {
        let bytes_of = |shard: &RwLock<Shard>| read_locked(shard).weight();
        self.shards.iter().map(bytes_of).sum::<u64>() + self.memo.bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_too_large_to_keep_takes_the_older_one_away() {
        let newest = Newest::with_bytes(1 << 20);
        let key = Bytes::from_static(b"key");
        newest.flushed(1, &key, Some(&Bytes::from_static(b"old")));
        assert_eq!(newest.get(1, b"key").as_deref(), Some(b"old".as_slice()));
        assert_eq!(newest.get(2, b"key"), None, "another engine has keys of its own");
        newest.flushed(1, &key, Some(&Bytes::from(vec![0; VALUE_BYTES_MAX + 1])));
        assert_eq!(newest.get(1, b"key"), None);
    }

    #[test]
    fn a_deletion_takes_the_value_away() {
        let newest = Newest::with_bytes(1 << 20);
        let key = Bytes::from_static(b"key");
        newest.flushed(1, &key, Some(&Bytes::from_static(b"old")));
        newest.flushed(1, &key, None);
        assert_eq!(newest.get(1, b"key"), None);
    }

    #[test]
    fn it_shrinks_at_once_and_gets_all_of_its_size_back_in_large_steps() {
        // This size is deliberately not a multiple of the shard count, to exercise rounding.
        const FULL: u64 = 27_962_026;
        let newest = Newest::with_bytes(FULL);
        let set = |bytes: u64| {
            newest.set_bytes_max(bytes);
            newest.bytes_max()
        };
        assert_eq!(set(FULL / 8), FULL / 8);
        assert_eq!(set(FULL / 4), FULL / 8);
        assert_eq!(set(FULL / 2), FULL / 2);
        assert_eq!(set(FULL - 1), FULL - 1);
        assert_eq!(set(FULL - 2), FULL - 2);
        assert_eq!(set(FULL), FULL);
        assert_eq!(set(2 * FULL), FULL);
    }

    #[test]
    fn whatever_is_evicted_no_key_ever_shows_an_older_value() {
        let newest = Newest::with_bytes(64 << 10);
        let mut last = std::collections::HashMap::new();
        let mut seed = 7_u64;
        for round in 0..20_000_u64 {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let key = Bytes::from(format!("key {}", (seed >> 40) % 500));
            let value = Bytes::from(vec![(round % 251) as u8; (seed >> 50) as usize % 6_000]);
            newest.flushed(1, &key, Some(&value));
            last.insert(key, value);
            let probe = Bytes::from(format!("key {}", (seed >> 30) % 500));
            if let Some(found) = newest.get(1, &probe) {
                assert_eq!(Some(&found), last.get(&probe));
            }
        }
        assert!(newest.bytes() <= 64 << 10);
    }
}
