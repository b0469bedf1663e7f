//! A peer's connection table. A peer has few connections, so a plain list is fastest. The peer
//! numbers are packed at the front and the first six connections are stored inline, all within two
//! cache lines.

use super::Node;

const INLINE: usize = 6;

/// Marks a free slot.
const NO_PEER: u32 = u32::MAX;

/// One end of a connection.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Connection {
    /// The earliest arrival time for new messages from this end, which keeps messages in order.
    pub free_at: u64,
    /// The connection ID, which is the same at both ends and is never reused.
    pub id: u32,
    /// The time of last use, in milliseconds. The lowest bit is set if the connection is broken but
    /// not yet reported as broken.
    state: u32,
}

/// Converts microseconds to the unit of [`Connection::used`].
fn millis(micros: u64) -> u32 {
    u32::try_from(micros / 1_000).unwrap_or(u32::MAX).min(u32::MAX >> 1)
}

impl Connection {
    /// A connection that was used at `now`, in microseconds, and has no messages in flight.
    pub fn new(id: u32, now: u64, doomed: bool) -> Self {
        Self { free_at: 0, id, state: millis(now) << 1 | u32::from(doomed) }
    }

    /// Records a use at `now`, in microseconds.
    #[inline]
    pub fn note_used(&mut self, now: u64) {
        self.state = millis(now) << 1 | self.state & 1;
    }

    /// Whether the connection is broken but not yet reported as such; nothing sent on it arrives.
    #[inline]
    pub fn is_doomed(&self) -> bool {
        self.state & 1 == 1
    }

    /// Marks the connection as broken.
    pub fn doom(&mut self) {
        self.state |= 1;
    }

    fn used(&self) -> u32 {
        self.state >> 1
    }
}

#[derive(Debug)]
#[repr(C, align(64))]
pub(super) struct Connections {
    /// Used slots come first, and the remaining slots hold [`NO_PEER`].
    peers: [u32; INLINE],
    /// Additional connections when the inline slots are full.
    #[expect(clippy::box_collection, reason = "every peer has one, and hardly any needs it")]
    more: Option<Box<Vec<(Node, Connection)>>>,
    first: [Connection; INLINE],
}

const _: () = assert!(size_of::<Connections>() == 128, "two cache lines are what a message waits for");

impl Default for Connections {
    fn default() -> Self {
        Self { peers: [NO_PEER; INLINE], more: None, first: [Connection::default(); INLINE] }
    }
}

impl Connections {
    #[inline]
    pub fn find(&mut self, peer: Node) -> Option<&mut Connection> {
        if let Some(at) = self.peers.iter().position(|one| *one == peer.0) {
            return Some(&mut self.first[at]);
        }
        self.more.as_mut()?.iter_mut().find(|one| one.0 == peer).map(|one| &mut one.1)
    }

    /// The number of connections stored inline.
    fn count(&self) -> usize {
        self.peers.iter().position(|one| *one == NO_PEER).unwrap_or(INLINE)
    }

    /// Adds a connection to `peer`, which must not already be connected.
    pub fn add(&mut self, peer: Node, connection: Connection) {
        let at = self.count();
        if at < INLINE {
            self.peers[at] = peer.0;
            self.first[at] = connection;
        } else {
            self.more.get_or_insert_default().push((peer, connection));
        }
    }

    /// Removes a connection. Returns `false` if it did not exist.
    pub fn remove(&mut self, peer: Node, id: u32) -> bool {
        if let Some(more) = &mut self.more
            && let Some(at) = more.iter().position(|one| one.0 == peer && one.1.id == id)
        {
            more.swap_remove(at);
            self.tidy();
            return true;
        }
        let count = self.count();
        let Some(at) = (0..count).find(|at| self.peers[*at] == peer.0 && self.first[*at].id == id) else {
            return false;
        };
        // Move the last connection into the vacated slot.
        if let Some((last_peer, last)) = self.more.as_mut().and_then(|more| more.pop()) {
            (self.peers[at], self.first[at]) = (last_peer.0, last);
            self.tidy();
        } else {
            (self.peers[at], self.first[at]) = (self.peers[count - 1], self.first[count - 1]);
            self.peers[count - 1] = NO_PEER;
        }
        true
    }

    /// Frees the overflow list if it is empty.
    fn tidy(&mut self) {
        if self.more.as_ref().is_some_and(|more| more.is_empty()) {
            self.more = None;
        }
    }

    /// Finds a working connection that has been idle since `before`, in microseconds.
    pub fn idle(&self, before: u64) -> Option<(Node, u32)> {
        let idle = |one: &Connection| one.used() < millis(before) && one.free_at < before && !one.is_doomed();
        self.iter().find(|(_, one)| idle(one)).map(|(peer, one)| (peer, one.id))
    }

    /// Prefetches the two cache lines that the table occupies.
    #[inline]
    pub fn touch(&self) -> u64 {
        u64::from(self.peers[0]) ^ self.first[INLINE - 1].free_at
    }

    pub fn iter(&self) -> impl Iterator<Item = (Node, &Connection)> {
        let inline = self.peers.iter().zip(&self.first).take(self.count());
        let inline = inline.map(|(peer, one)| (Node(*peer), one));
        inline.chain(self.more.iter().flat_map(|more| more.iter()).map(|(peer, one)| (*peer, one)))
    }

    /// Heap usage, in bytes.
    pub fn heap_bytes(&self) -> usize {
        self.more.as_ref().map_or(0, |more| {
            size_of::<Vec<(Node, Connection)>>() + more.capacity() * size_of::<(Node, Connection)>()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn a_list_of_connections_is_a_map_by_peer(steps in proptest::collection::vec((0_u32..14, any::<bool>()), 0..80)) {
            let mut list = Connections::default();
            let mut model = BTreeMap::new();
            for (id, (peer, add)) in (0..).zip(steps) {
                if add && !model.contains_key(&peer) {
                    list.add(Node(peer), Connection { id, ..Connection::default() });
                    model.insert(peer, id);
                } else if !add {
                    let known = model.remove(&peer);
                    prop_assert!(!list.remove(Node(peer), u32::MAX));
                    prop_assert_eq!(list.remove(Node(peer), known.unwrap_or(0)), known.is_some());
                }
                let mut all: Vec<(u32, u32)> = list.iter().map(|(peer, one)| (peer.0, one.id)).collect();
                all.sort_unstable();
                prop_assert_eq!(all, model.clone().into_iter().collect::<Vec<_>>());
                prop_assert_eq!(list.find(Node(peer)).map(|one| one.id), model.get(&peer).copied());
            }
        }
    }
}
