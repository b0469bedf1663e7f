//! The address book, which extends HyParView's passive view. It holds a few hundred contacts, which
//! take two bytes each if they share a network and port.
//!
//! The book is one list with three sections, `| passive | idle | doubtful |`. The first is
//! HyParView's passive view, which holds recently learnt contacts. Contacts displaced from it move
//! to the idle section, which is a sample of all contacts ever learnt. A dialled contact is
//! doubtful until a message is received from it, so no separate list of pending dials is needed and
//! no contact is dialled twice. Doubtful contacts are retained because they include peers on the
//! other side of a partition.

use crate::addr::Addr;
use halves::Halves;
use rand::{Rng, RngExt};
use std::net::{Ipv6Addr, SocketAddr};

mod halves;

/// Entries with an upper half of at least this value are not IPv4 addresses (240.0.0.0/4 is
/// reserved, RFC 1112). The rest of that half is an index into `networks`.
const ODD: u32 = 0xF000;

/// The number of possible network indexes, which exceeds the number of contacts in a book.
const NETWORKS_MAX: usize = 0x1000;

/// The address prefix and port shared by a group of contacts that use IPv6, or a port other than
/// this peer's. Each contact's entry supplies the last two bytes of its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Network {
    ip: [u8; 14],
    port: u16,
}

/// A compact list of contacts and their state.
#[derive(Clone, Debug)]
pub(crate) struct Book {
    entries: Halves,
    /// Networks of the contacts that use IPv6 or a different port; free slots hold `None`.
    networks: Vec<Option<Network>>,
    passive: u16,
    /// The index of the first doubtful entry.
    doubtful: u16,
    port: u16,
}

impl Book {
    /// Creates an empty book. `port` is this peer's port, which most other peers are expected to
    /// use too.
    pub(crate) fn new(port: u16) -> Self {
        Self { entries: Halves::default(), networks: Vec::new(), passive: 0, doubtful: 0, port }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether one more contact would displace another.
    pub(crate) fn is_full(&self, limits: Limits) -> bool {
        self.room(limits) == 0
    }

    /// The number of contacts that still fit. The capacity is `limits.contacts`, but is reduced
    /// when the contacts span so many networks that each entry takes more than three bytes.
    fn room(&self, limits: Limits) -> usize {
        let most = limits.contacts.max(1);
        (most * 24 / self.entries.bits_each()).min(most).saturating_sub(self.entries.len())
    }

    /// Whether the contact is known.
    pub(crate) fn has(&self, addr: Addr) -> bool {
        self.find(addr).is_some()
    }

    /// The number of contacts that are not doubtful.
    pub(crate) fn trusted(&self) -> usize {
        usize::from(self.doubtful)
    }

    /// The number of contacts that were dialled and have not responded.
    pub(crate) fn doubted(&self) -> usize {
        self.entries.len() - self.trusted()
    }

    /// The passive view.
    pub(crate) fn passive(&self) -> impl Iterator<Item = Addr> {
        self.entries.iter().take(usize::from(self.passive)).filter_map(|entry| self.decode(entry))
    }

    /// All contacts: passive, idle, then doubtful.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Addr> {
        self.entries.iter().filter_map(|entry| self.decode(entry))
    }

    /// Adds a contact from the configuration or an earlier run; ignored if the book is full.
    pub(crate) fn recall(&mut self, addr: Addr, limits: Limits) {
        if !self.is_full(limits) && self.find(addr).is_none() && self.push(addr, limits) {
            self.doubtful += 1;
            self.passive = self.passive.max(self.entries.len().min(limits.passive) as u16);
        }
    }

    /// Adds a contact referred by another peer to the passive view. A known contact keeps its
    /// state. If the book is full, a random contact is evicted.
    pub(crate) fn hear_of(&mut self, addr: Addr, limits: Limits, rng: &mut dyn Rng) -> bool {
        !self.has(addr) && self.take_in(addr, limits, rng)
    }

    /// Like [`Self::hear_of`], for a contact that is known to be new.
    pub(crate) fn take_in(&mut self, addr: Addr, limits: Limits, rng: &mut dyn Rng) -> bool {
        let before = self.entries.len();
        while self.is_full(limits) {
            self.forget_one(limits, rng);
        }
        if self.entries.len() + 1 < before {
            // Entries have become wider, so fewer fit.
            self.entries.shrink();
        }
        if !self.push(addr, limits) {
            return false;
        }
        let mut at = self.entries.len() - 1;
        at = self.swap_into(at, Section::Idle);
        if usize::from(self.passive) < limits.passive {
            self.entries.swap(at, usize::from(self.passive));
            self.passive += 1;
        } else if self.passive > 0 {
            self.entries.swap(at, rng.random_range(0..usize::from(self.passive)));
        }
        true
    }

    /// Clears a contact's doubtful status after a message is received from it.
    pub(crate) fn trust(&mut self, addr: Addr) {
        if let Some(at) = self.find(addr).filter(|at| *at >= self.trusted()) {
            self.swap_into(at, Section::Idle);
        }
    }

    /// Marks the contact as doubtful: it was dialled, or does not respond.
    pub(crate) fn doubt(&mut self, addr: Addr) {
        if let Some(at) = self.find(addr) {
            self.doubt_at(at);
        }
    }

    /// Removes the contact from the passive view, which must not contain neighbours.
    pub(crate) fn not_passive(&mut self, addr: Addr) {
        if let Some(at) = self.find(addr).filter(|at| *at < usize::from(self.passive)) {
            self.passive -= 1;
            self.entries.swap(at, usize::from(self.passive));
        }
    }

    /// Moves a live contact to the passive view, adding it to the book if necessary.
    pub(crate) fn make_passive(&mut self, addr: Addr, limits: Limits, rng: &mut dyn Rng) {
        self.trust(addr);
        if self.hear_of(addr, limits, rng) {
            return;
        }
        let Some(at) = self.find(addr).filter(|at| *at >= usize::from(self.passive)) else { return };
        if usize::from(self.passive) < limits.passive {
            self.entries.swap(at, usize::from(self.passive));
            self.passive += 1;
        } else if self.passive > 0 {
            self.entries.swap(at, rng.random_range(0..usize::from(self.passive)));
        }
    }

    /// Removes a contact that has left.
    pub(crate) fn forget(&mut self, addr: Addr) {
        if let Some(at) = self.find(addr) {
            self.remove(at);
        }
    }

    /// Picks a random contact to dial, half of the time from the passive view, and marks it as
    /// doubtful.
    pub(crate) fn draw(&mut self, rng: &mut dyn Rng) -> Option<Addr> {
        let passive = usize::from(self.passive);
        let until = if passive > 0 && rng.random_bool(0.5) { passive } else { self.trusted() };
        if until == 0 {
            return None;
        }
        let at = rng.random_range(0..until);
        let addr = self.decode(self.entries.get(at));
        self.doubt_at(at);
        addr
    }

    /// A random doubtful contact.
    pub(crate) fn any_doubtful(&self, rng: &mut dyn Rng) -> Option<Addr> {
        let from = self.trusted();
        if from == self.entries.len() {
            return None;
        }
        self.decode(self.entries.get(rng.random_range(from..self.entries.len())))
    }

    /// Makes all contacts eligible for dialling again.
    pub(crate) fn trust_all(&mut self) {
        self.doubtful = self.entries.len() as u16;
    }

    /// Up to `count` distinct random contacts that are not doubtful, to send to other peers.
    pub(crate) fn sample(&self, count: usize, rng: &mut dyn Rng) -> Vec<Addr> {
        let (trusted, count) = (self.trusted(), count.min(self.trusted()));
        // Floyd's algorithm for sampling without replacement.
        let (mut drawn, mut sample) = ([0_u64; NETWORKS_MAX / 64], Vec::with_capacity(count));
        for last in trusted - count..trusted {
            let at = rng.random_range(0..=last);
            let at = if drawn[at / 64] & 1 << (at % 64) == 0 { at } else { last };
            drawn[at / 64] |= 1 << (at % 64);
            sample.extend(self.decode(self.entries.get(at)));
        }
        sample
    }

    /// Inline and heap memory usage, in bytes.
    pub(crate) fn state_bytes(&self) -> usize {
        size_of::<Self>()
            + self.entries.heap_bytes()
            + self.networks.capacity() * size_of::<Option<Network>>()
    }

    /// See [`GossipNode::touch`](crate::GossipNode::touch).
    pub(crate) fn touch(&self) -> u64 {
        self.entries.touch()
    }

    fn doubt_at(&mut self, at: usize) {
        self.swap_into(at, Section::Doubtful);
    }

    /// Moves the entry across the section boundary and returns its new position.
    fn swap_into(&mut self, mut at: usize, part: Section) -> usize {
        match part {
            Section::Idle => {
                if at >= self.trusted() {
                    self.entries.swap(at, usize::from(self.doubtful));
                    at = usize::from(self.doubtful);
                    self.doubtful += 1;
                }
            }
            Section::Doubtful => {
                if at < usize::from(self.passive) {
                    self.passive -= 1;
                    self.entries.swap(at, usize::from(self.passive));
                    at = usize::from(self.passive);
                }
                if at < self.trusted() {
                    self.doubtful -= 1;
                    self.entries.swap(at, usize::from(self.doubtful));
                    at = usize::from(self.doubtful);
                }
            }
        }
        at
    }

    /// Evicts a random contact: a doubtful contact if that section is over its limit, or otherwise
    /// any contact outside the passive view.
    fn forget_one(&mut self, limits: Limits, rng: &mut dyn Rng) {
        let from = if self.doubted() > limits.doubtful { self.trusted() } else { usize::from(self.passive) };
        let from = from.min(self.entries.len() - 1);
        self.remove(rng.random_range(from..self.entries.len()));
    }

    fn remove(&mut self, at: usize) {
        let at = self.swap_into(at, Section::Doubtful);
        let upper = self.entries.swap_remove(at) >> 16;
        if upper >= ODD && self.entries.iter().all(|entry| entry >> 16 != upper) {
            self.networks[(upper - ODD) as usize] = None;
        }
    }

    fn find(&self, addr: Addr) -> Option<usize> {
        let far = || {
            let network = Network::of(addr);
            Self::entry(self.networks.iter().position(|it| *it == Some(network))?, addr)
        };
        self.entries.position(self.near(addr).or_else(far)?)
    }

    /// Appends the contact; fails if there are too many networks.
    fn push(&mut self, addr: Addr, limits: Limits) -> bool {
        let Some(entry) = self.near(addr).or_else(|| self.far(addr)) else { return false };
        self.entries.push(entry, 16.min(self.room(limits)));
        true
    }

    /// Encodes an IPv4 address that uses this peer's port.
    #[inline]
    fn near(&self, addr: Addr) -> Option<u32> {
        addr.v4().filter(|ip| addr.port() == self.port && ip >> 16 < ODD)
    }

    /// Encodes an address that `near` cannot represent, adding its network if necessary.
    fn far(&mut self, addr: Addr) -> Option<u32> {
        let network = Network::of(addr);
        let known = self.networks.iter().position(|it| *it == Some(network));
        let free = || self.networks.iter().position(Option::is_none);
        let place = known.or_else(free).unwrap_or(self.networks.len());
        if place == self.networks.len() && place < NETWORKS_MAX {
            self.networks.reserve_exact(1);
            self.networks.push(None);
        }
        *self.networks.get_mut(place)? = Some(network);
        Self::entry(place, addr)
    }

    /// Encodes an address whose network is at index `place`.
    fn entry(place: usize, addr: Addr) -> Option<u32> {
        let [.., a, b, _, _] = addr.octets();
        Some((ODD + place as u32) << 16 | u32::from(u16::from_be_bytes([a, b])))
    }

    fn decode(&self, entry: u32) -> Option<Addr> {
        let upper = entry >> 16;
        if upper < ODD {
            return Some(Addr::of_v4(entry, self.port));
        }
        let network = self.networks.get((upper - ODD) as usize).copied().flatten()?;
        let mut ip = [0; 16];
        ip[..14].copy_from_slice(&network.ip);
        ip[14..].copy_from_slice(&(entry as u16).to_be_bytes());
        Some(SocketAddr::from((Ipv6Addr::from(ip), network.port)).into())
    }
}

impl Network {
    fn of(addr: Addr) -> Self {
        let [ip @ .., _, _, _, _] = addr.octets();
        Self { ip, port: addr.port() }
    }
}

/// Size limits for a [`Book`] and its sections.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) contacts: usize,
    pub(crate) passive: usize,
    pub(crate) doubtful: usize,
}

enum Section {
    Idle,
    Doubtful,
}

#[cfg(test)]
mod tests;
