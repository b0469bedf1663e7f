//! A bounded pool for connections that are not covered by a user's quota. Most such connections are
//! unauthenticated.
//!
//! The server cannot distinguish a health check or an administrator from an attacker until it has
//! read a request. A full pool therefore never rejects a new connection. Instead, it evicts the
//! oldest connection from the source with the most connections (longest queue drop, as in fair
//! queueing).

use crate::http::route::Port;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

/// A connection class. Each class has its own limit, so a flood in one class cannot evict
/// connections in another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Class {
    /// The connection has completed neither a TLS handshake nor a request head.
    Opening,
    /// The connection has completed a TLS handshake or a request head.
    Established,
    /// The connection's buffers have grown.
    Large,
}

/// Identifies a set of connections that are counted together for eviction purposes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct PoolSource {
    pub(super) port: Port,
    pub(super) address: IpAddr,
    pub(super) class: Class,
}

/// The position of a connection in an [`EvictablePool`].
#[derive(Debug, Clone, Copy)]
pub(super) struct PoolKey {
    source: PoolSource,
    sequence: u64,
}

/// A pool of connections, each with the number of bytes charged for it.
pub(super) struct EvictablePool<T> {
    sources: HashMap<PoolSource, BTreeMap<u64, (usize, T)>>,
    next_sequence: u64,
    /// Indexed by [`Class`].
    bytes: [usize; 3],
    bytes_max: [usize; 3],
}

impl<T> EvictablePool<T> {
    /// Creates a pool with a limit in bytes for each [`Class`].
    pub(super) fn new(bytes_max: [usize; 3]) -> Self {
        Self { sources: HashMap::new(), next_sequence: 0, bytes: [0; 3], bytes_max }
    }

    /// Adds a connection, or updates the entry at `previous`. An updated entry keeps its age if it
    /// stays in the same class. Calls `evicted` for each connection that is evicted to make room.
    pub(super) fn put(
        &mut self,
        previous: Option<PoolKey>,
        source: PoolSource,
        (bytes, conn): (usize, T),
        evicted: impl Fn(T),
    ) -> PoolKey {
        if let Some(key) = previous {
            self.remove(key);
        }
        let class = source.class as usize;
        while self.bytes_max[class] < self.bytes[class] + bytes
            && let Some(conn) = self.evict(|other| other.class == source.class)
        {
            evicted(conn);
        }
        self.next_sequence += 1;
        let sequence =
            previous.filter(|key| key.source == source).map_or(self.next_sequence, |key| key.sequence);
        self.bytes[class] += bytes;
        self.sources.entry(source).or_default().insert(sequence, (bytes, conn));
        PoolKey { source, sequence }
    }

    /// Removes a connection. Returns `None` if it was already evicted.
    pub(super) fn remove(&mut self, PoolKey { source, sequence }: PoolKey) -> Option<T> {
        let connections = self.sources.get_mut(&source)?;
        let (bytes, conn) = connections.remove(&sequence)?;
        if connections.is_empty() {
            self.sources.remove(&source);
        }
        self.bytes[source.class as usize] -= bytes;
        Some(conn)
    }

    /// Evicts the oldest connection from the largest matching source.
    pub(super) fn evict(&mut self, matches: impl Fn(&PoolSource) -> bool) -> Option<T> {
        let sources = self.sources.iter().filter(|(source, _)| matches(source));
        let oldest = sources.filter_map(|(source, connections)| {
            Some((connections.len(), PoolKey { source: *source, sequence: *connections.keys().next()? }))
        });
        let (_, key) = oldest.max_by_key(|(count, key)| (*count, Reverse(key.sequence)))?;
        self.remove(key)
    }
}

#[cfg(test)]
mod tests {
    use super::Class::{Established, Large, Opening};
    use super::*;
    use std::cell::RefCell;

    fn source(host: u8, class: Class) -> PoolSource {
        PoolSource { port: Port::Data, address: [10, 0, 0, host].into(), class }
    }

    /// Inserts connections that cost one byte each, and returns the indices of the evicted
    /// connections.
    fn evictions(sources: impl IntoIterator<Item = PoolSource>) -> Vec<usize> {
        let (mut pool, evicted) = (EvictablePool::new([3, 1, 1]), RefCell::new(Vec::new()));
        for (position, source) in sources.into_iter().enumerate() {
            pool.put(None, source, (1, position), |position| evicted.borrow_mut().push(position));
        }
        evicted.into_inner()
    }

    #[test]
    fn a_flood_from_one_address_evicts_only_its_own_connections() {
        assert_eq!(evictions([1, 2, 2, 2, 2, 2].map(|host| source(host, Opening))), [1, 2, 3]);
    }

    #[test]
    fn among_equal_sources_the_oldest_connection_is_evicted() {
        assert_eq!(evictions((0..5).map(|host| source(host, Opening))), [0, 1]);
    }

    #[test]
    fn connections_evict_only_others_of_their_class() {
        let classes = [Opening, Established, Large, Large, Opening, Opening, Opening];
        assert_eq!(evictions(classes.map(|class| source(1, class))), [2, 0]);
    }

    #[test]
    fn a_connection_is_released_once() {
        let mut pool = EvictablePool::new([3, 1, 1]);
        let key = pool.put(None, source(1, Opening), (2, "a"), drop);
        let key = pool.put(Some(key), source(1, Opening), (3, "a"), drop);
        assert_eq!((pool.evict(|_| true), pool.remove(key)), (Some("a"), None));
        assert!(pool.bytes == [0; 3] && pool.sources.is_empty());
    }
}
