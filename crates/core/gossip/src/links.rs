//! HyParView's active view. A peer's links are identified by small integers, so that link sets are
//! compact.

use crate::addr::{Addr, Peer};
use crate::time::Time;
use skein_model::HostId;

/// The maximum number of links per peer. Each takes one bit in a [`LinkSet`].
pub const LINKS_MAX: usize = 16;

/// An index into [`Links`]. It identifies the same neighbour until that link goes down. After that
/// it may be reused for another neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Link(u8);

impl Link {
    /// Returns the link's index, which is below [`LINKS_MAX`].
    pub fn index(self) -> usize {
        usize::from(self.0)
    }

    /// The link with this index; `None` if the index is [`LINKS_MAX`] or more.
    pub fn from_index(index: usize) -> Option<Self> {
        (index < LINKS_MAX).then_some(Self(index as u8))
    }
}

/// A set of links, stored as a 16-bit mask.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Hash)]
pub struct LinkSet(pub u16);

impl LinkSet {
    /// Whether the link is in the set.
    pub fn has(self, link: Link) -> bool {
        self.0 & (1 << link.0) != 0
    }

    /// Adds the link.
    pub fn insert(&mut self, link: Link) {
        self.0 |= 1 << link.0;
    }

    /// Removes the link.
    pub fn remove(&mut self, link: Link) {
        self.0 &= !(1 << link.0);
    }

    /// The number of links.
    pub fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Whether the set is empty.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The intersection.
    pub fn and(self, other: LinkSet) -> LinkSet {
        LinkSet(self.0 & other.0)
    }

    /// The links of this set that are not in the other.
    pub fn without(self, other: LinkSet) -> LinkSet {
        LinkSet(self.0 & !other.0)
    }

    /// Iterates over the links in ascending order.
    pub fn iter(self) -> impl Iterator<Item = Link> {
        let mut left = self.0;
        std::iter::from_fn(move || {
            let link = (left != 0).then(|| Link(left.trailing_zeros() as u8));
            left &= left.wrapping_sub(1);
            link
        })
    }
}

/// The neighbour at the other end of a link.
#[derive(Clone, Copy, Debug)]
pub struct Neighbour {
    /// The neighbour's ID and address.
    pub peer: Peer,
    /// When the link came up.
    pub since: Time,
}

/// The times of the latest messages from and to a neighbour. They are in milliseconds and wrap
/// around every 49 days, which is harmless when measuring intervals of a few seconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Clock {
    heard: u32,
    sent: u32,
}

fn millis(now: Time) -> u32 {
    (now.0 / 1000) as u32
}

impl Clock {
    /// The time since the last message from the neighbour, in microseconds.
    #[inline]
    pub(crate) fn silence(self, now: Time) -> u64 {
        u64::from(millis(now).wrapping_sub(self.heard)) * 1000
    }

    /// The time since the last message to the neighbour, in microseconds.
    #[inline]
    pub(crate) fn neglect(self, now: Time) -> u64 {
        u64::from(millis(now).wrapping_sub(self.sent)) * 1000
    }

    #[inline]
    pub(crate) fn note_heard(&mut self, now: Time) {
        self.heard = millis(now);
    }

    #[inline]
    pub(crate) fn note_sent(&mut self, now: Time) {
        self.sent = millis(now);
    }
}

/// The number of neighbours stored inline in [`Links`]. A peer rarely has more.
const INLINE: usize = 6;

/// The active view, updated by the membership protocol and read by all components. Lower indexes
/// are allocated first, so the heap-allocated part is rarely needed.
#[derive(Clone, Debug)]
#[repr(C)]
pub struct Links {
    /// A hash of the address in each slot, so that a lookup need not read every neighbour.
    tags: [u8; LINKS_MAX],
    up: LinkSet,
    /// The neighbours that are stored inline. An entry is valid only while its link is up.
    first: [Neighbour; INLINE],
    /// The last send and receive times for the inline links. They are stored contiguously because
    /// the heartbeat timer reads all of them.
    clocks: [Clock; INLINE],
    more: Vec<(Neighbour, Clock)>,
}

impl Default for Links {
    fn default() -> Self {
        let nobody = Peer { id: HostId(0), addr: Addr::NOWHERE };
        let free = Neighbour { peer: nobody, since: Time(0) };
        Self {
            tags: [0; LINKS_MAX],
            up: LinkSet::default(),
            first: [free; INLINE],
            clocks: [Clock::default(); INLINE],
            more: Vec::new(),
        }
    }
}

/// A one-byte hash that tells most addresses apart.
#[inline]
fn tag(addr: Addr) -> u8 {
    let octets = addr.octets();
    octets[14] ^ octets[15].rotate_left(3) ^ octets[17].rotate_left(5)
}

/// The indexes of the bytes equal to `byte`, found in parallel within one 128-bit word.
#[inline]
fn places_of(byte: u8, bytes: &[u8; LINKS_MAX]) -> LinkSet {
    const LOW: u128 = u128::from_le_bytes([0x7F; 16]);
    let apart = u128::from_le_bytes(*bytes) ^ u128::from_le_bytes([byte; 16]);
    // Sets the highest bit of each byte that is zero.
    let mut same = !(((apart & LOW) + LOW) | apart | LOW);
    let mut places = LinkSet::default();
    while same != 0 {
        places.0 |= 1 << (same.trailing_zeros() / 8);
        same &= same - 1;
    }
    places
}

impl Links {
    #[inline]
    fn place(&self, link: Link) -> Option<&Neighbour> {
        let at = link.index();
        if at < INLINE { Some(&self.first[at]) } else { self.more.get(at - INLINE).map(|one| &one.0) }
    }

    /// Returns the neighbour on a link.
    #[inline]
    pub fn get(&self, link: Link) -> Option<&Neighbour> {
        self.place(link).filter(|_| self.up.has(link))
    }

    /// The last receive and send times for a link, which must be up.
    #[inline]
    pub(crate) fn clock(&mut self, link: Link) -> &mut Clock {
        let at = link.index();
        if at < INLINE { &mut self.clocks[at] } else { &mut self.more[at - INLINE].1 }
    }

    /// The link to the peer, if it is a neighbour.
    #[inline]
    pub fn find(&self, peer: Peer) -> Option<Link> {
        self.at_address(peer.addr).find(|(_, neighbour)| neighbour.peer == peer).map(|(link, _)| link)
    }

    /// The link to the neighbour at this address.
    #[inline]
    pub fn find_addr(&self, addr: Addr) -> Option<Link> {
        self.at_address(addr).find(|(_, neighbour)| neighbour.peer.addr == addr).map(|(link, _)| link)
    }

    /// The neighbours whose address has the same tag as `addr`. Different addresses can share a
    /// tag, so callers must also compare the full address.
    #[inline]
    fn at_address(&self, addr: Addr) -> impl Iterator<Item = (Link, &Neighbour)> {
        let same = places_of(tag(addr), &self.tags).and(self.up);
        same.iter().filter_map(|link| self.place(link).map(|place| (link, place)))
    }

    /// All links that are up.
    pub fn set(&self) -> LinkSet {
        self.up
    }

    /// The number of links that are up.
    pub fn len(&self) -> usize {
        self.up.len()
    }

    /// Whether the peer has no neighbours.
    pub fn is_empty(&self) -> bool {
        self.up.is_empty()
    }

    /// The neighbours, in link order.
    pub fn iter(&self) -> impl Iterator<Item = (Link, &Neighbour)> {
        self.up.iter().filter_map(|link| self.place(link).map(|place| (link, place)))
    }

    /// Adds a neighbour; `None` when all slots are taken.
    pub fn insert(&mut self, peer: Peer, now: Time) -> Option<Link> {
        let link = Link::from_index((!self.up.0).trailing_zeros() as usize)?;
        let neighbour = Neighbour { peer, since: now };
        let clock = Clock { heard: millis(now), sent: millis(now) };
        match link.index() {
            at @ ..INLINE => (self.first[at], self.clocks[at]) = (neighbour, clock),
            at if at - INLINE < self.more.len() => self.more[at - INLINE] = (neighbour, clock),
            _ => {
                self.more.reserve_exact(1);
                self.more.push((neighbour, clock));
            }
        }
        self.tags[link.index()] = tag(peer.addr);
        self.up.insert(link);
        Some(link)
    }

    /// Removes a link and returns its neighbour.
    pub fn remove(&mut self, link: Link) -> Option<Neighbour> {
        let neighbour = self.get(link).copied();
        self.up.remove(link);
        neighbour
    }

    /// See [`GossipNode::touch`](crate::GossipNode::touch).
    #[inline]
    pub(crate) fn touch(&self) -> u64 {
        // Read one word from each cache line.
        let [one, _, two, three, _, four] = &self.first;
        let neighbours = one.since.0 ^ two.since.0 ^ three.since.0 ^ four.since.0;
        neighbours ^ u64::from(self.clocks[INLINE - 1].sent)
    }

    /// Inline and heap memory usage, in bytes.
    pub fn state_bytes(&self) -> usize {
        size_of::<Self>() + self.more.capacity() * size_of::<(Neighbour, Clock)>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_byte_is_found_wherever_it_is(byte in 0_u8..4, low: u8, bytes in prop::array::uniform16(0_u8..4)) {
            // Generate similar bytes, including pairs that differ only in the highest or lowest
            // bit.
            let spread = |byte: u8| low ^ [0, 1, 0x80, 0xFF][usize::from(byte)];
            let found = places_of(spread(byte), &bytes.map(spread));
            let places = (0..LINKS_MAX).filter(|at| bytes[*at] == byte);
            prop_assert_eq!(found.iter().map(Link::index).collect::<Vec<_>>(), places.collect::<Vec<_>>());
        }
    }

    #[test]
    fn there_is_room_for_as_many_neighbours_as_there_may_be() {
        let peer = |number: u8| {
            let addr = std::net::SocketAddr::from(([10, 0, 0, number], 7400)).into();
            Peer { id: HostId(number.into()), addr }
        };
        let mut links = Links::default();
        let all: Vec<Link> = (0..LINKS_MAX as u8).filter_map(|at| links.insert(peer(at), Time(0))).collect();
        assert_eq!((all.len(), links.insert(peer(99), Time(0))), (LINKS_MAX, None));
        for (link, number) in all.iter().zip(0..) {
            assert_eq!(
                (links.find(peer(number)), links.find_addr(peer(number).addr)),
                (Some(*link), Some(*link))
            );
            assert_eq!(links.remove(*link).map(|it| it.peer), Some(peer(number)));
            assert!(links.get(*link).is_none() && links.find(peer(number)).is_none());
        }
        assert!(links.is_empty());
    }
}
