//! A discrete-event simulation of peers, connections and in-flight messages, for any [`Protocol`].
//! The same seed always produces a byte-identical history.
//!
//! In the transport model, messages between two peers arrive intact and in order for as long as
//! their connection lasts. Sending to a peer with no open connection triggers a dial, which delays
//! the message by one round trip. A dial to a dead peer is either refused after that round trip or
//! gets no response, depending on how the peer was killed ([`Death`]). An existing connection to a
//! dead peer is either reset immediately or goes silent until the transport times out. The
//! simulator checks whether the remote peer is dead when the dial starts, not when it arrives,
//! which introduces a timing error of at most the one-way latency.

use crate::network::{Delays, Network, micros};
use connections::Connections;
pub use counters::{Counters, Tally};
use protocol::Post;
pub use protocol::{Event, Io, Node, Protocol};
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use skein_gossip::{Time, Unreachable};
use std::time::Duration;
use traffic::{Condition, Kind, Pending, Traffic};

mod connections;
mod counters;
mod protocol;
#[cfg(test)]
mod tests;
mod traffic;

/// How a peer dies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Death {
    /// The process exits but the host stays up. Connections are reset and dials are refused
    /// immediately.
    Refusing,
    /// The process ends and its connections are reset, but dials get no response.
    Reset,
    /// The host fails: connections become silent and dials get no response.
    Silent,
}

/// The event that [`Sim::step`] processed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stepped {
    /// A message arrived.
    Message {
        /// The sender.
        from: Node,
        /// The receiver.
        to: Node,
        /// The message kind.
        kind: u8,
    },
    /// A peer was notified that another peer is unreachable.
    Unreachable {
        /// The notified peer.
        node: Node,
        /// The unreachable peer.
        of: Node,
    },
    /// A peer's deadline fired.
    Deadline {
        /// The peer.
        node: Node,
    },
    /// An event that affected no peer, such as a message to a dead peer.
    Unseen,
}

/// A message in flight; see [`Sim::in_flight`].
#[derive(Clone, Copy, Debug)]
pub struct InFlight<'a, M> {
    /// The sender.
    pub from: Node,
    /// The receiver.
    pub to: Node,
    /// The time of arrival.
    pub at: Time,
    /// The message.
    pub message: &'a M,
}

/// A simulation of peers that run `P`.
pub struct Sim<P: Protocol> {
    /// Peer states, indexed by node. Data that the engine reads on every event is stored separately
    /// from these large states, because memory access dominates the run time.
    peers: Vec<Option<P>>,
    /// The time of each peer's currently scheduled wake-up. Wake-up events with any other time are
    /// stale and are ignored.
    armed: Vec<u64>,
    traffic: Traffic<P>,
    rng: Xoshiro256PlusPlus,
    shared: P::Shared,
    reports: Vec<(Time, Node, P::Report)>,
    trace: u64,
    seed: u64,
    /// How many of the next events have been prefetched; see [`Sim::look_ahead`].
    looked: usize,
}

/// The number of events prefetched together. It should be small enough for the state of all the
/// peers that handle these events to fit in the CPU's L1 and L2 caches.
const AHEAD: usize = 32;

impl<P: Protocol> Sim<P> {
    /// Creates a simulation without peers, at time 0.
    pub fn new(network: Network, shared: P::Shared, seed: u64) -> Self {
        Self {
            peers: Vec::new(),
            armed: Vec::new(),
            traffic: Traffic::new(network, seed),
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            shared,
            reports: Vec::new(),
            trace: seed,
            seed,
            looked: 0,
        }
    }

    /// Reserves memory for this many additional peers, so that adding them does not reallocate the
    /// existing peer states.
    pub fn reserve(&mut self, peers: usize) {
        self.peers.reserve_exact(peers);
        self.traffic.conditions.reserve_exact(peers);
        self.traffic.connections.reserve_exact(peers);
        self.armed.reserve_exact(peers);
    }

    /// Adds a peer and delivers [`Event::Start`].
    pub fn add(&mut self, protocol: P) -> Node {
        let node = Node(u32::try_from(self.peers.len()).unwrap_or(u32::MAX));
        self.peers.push(Some(protocol));
        self.traffic.conditions.push(Condition::default());
        self.traffic.connections.push(Connections::default());
        self.armed.push(u64::MAX);
        self.dispatch(node, Event::Start);
        node
    }

    /// Restarts a dead peer with the given state. Has no effect on a live one.
    pub fn restart(&mut self, node: Node, protocol: P) {
        if self.peers[node.index()].is_none() {
            self.peers[node.index()] = Some(protocol);
            self.armed[node.index()] = u64::MAX;
            self.traffic.conditions[node.index()].death = None;
            self.dispatch(node, Event::Start);
        }
    }

    /// Kills a peer without notice and returns its state; `None` if it is dead already.
    pub fn kill(&mut self, node: Node, death: Death) -> Option<P> {
        let protocol = self.peers[node.index()].take()?;
        self.traffic.all_well = false;
        self.traffic.conditions[node.index()].death = Some(death);
        let connections = std::mem::take(&mut self.traffic.connections[node.index()]);
        if death != Death::Silent {
            for (peer, connection) in connections.iter() {
                // The reset arrives after everything that the peer sent earlier.
                let at = (self.traffic.now.0 + self.traffic.delay(node, peer)).max(connection.free_at);
                self.traffic.push(at, peer, node, connection.id, Kind::Lost, None);
            }
        }
        Some(protocol)
    }

    /// Runs a user command on a peer between simulation events. Returns `None` if the peer is dead.
    pub fn act<R>(&mut self, node: Node, act: impl FnOnce(&mut P, &mut Io<'_, P>) -> R) -> Option<R> {
        let protocol = self.peers[node.index()].as_mut()?;
        let result = act(
            protocol,
            &mut Io {
                now: self.traffic.now,
                me: node,
                rng: &mut self.rng,
                shared: &mut self.shared,
                post: Post { from: node, traffic: &mut self.traffic, reports: &mut self.reports },
            },
        );
        self.arm(node);
        Some(result)
    }

    /// Processes all events up to and including `until`, then advances the clock to `until`.
    pub fn run_until(&mut self, until: Time) {
        while let Some((at, pending)) = self.traffic.wheel.pop(until.0) {
            self.traffic.now = Time(at);
            self.bring(pending);
            match self.looked.checked_sub(1) {
                Some(left) => self.looked = left,
                None => self.look_ahead(),
            }
        }
        self.traffic.now = self.traffic.now.max(until);
    }

    /// Runs for this long; see [`Sim::run_until`].
    pub fn run_for(&mut self, wait: Duration) {
        self.run_until(self.traffic.now + wait);
    }

    /// Processes the next event, if it is not after `until`. Otherwise returns `None` and advances
    /// the time to `until`.
    pub fn step(&mut self, until: Time) -> Option<Stepped> {
        let Some((at, pending)) = self.traffic.wheel.pop(until.0) else {
            self.traffic.now = self.traffic.now.max(until);
            return None;
        };
        self.traffic.now = Time(at);
        Some(self.bring(pending))
    }

    /// The current time.
    pub fn now(&self) -> Time {
        self.traffic.now
    }

    /// The number of peers, dead or alive.
    pub fn len(&self) -> usize {
        self.peers.len()
    }

    /// Whether there are no peers yet.
    pub fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }

    /// The state of a live peer.
    pub fn get(&self, node: Node) -> Option<&P> {
        self.peers.get(node.index())?.as_ref()
    }

    /// All live peers in ascending order.
    pub fn live(&self) -> impl Iterator<Item = (Node, &P)> {
        let numbered = self.peers.iter().enumerate();
        numbered.filter_map(|(at, place)| place.as_ref().map(|live| (Node(at as u32), live)))
    }

    /// The data that all peers share.
    pub fn shared(&self) -> &P::Shared {
        &self.shared
    }

    /// The data that all peers share.
    pub fn shared_mut(&mut self) -> &mut P::Shared {
        &mut self.shared
    }

    /// The counters.
    pub fn counters(&self) -> &Counters {
        &self.traffic.counters
    }

    /// Drains the reports that peers have made since the last call.
    pub fn take_reports(&mut self) -> Vec<(Time, Node, P::Report)> {
        std::mem::take(&mut self.reports)
    }

    /// A hash of the history: times, endpoints, kinds, lengths and contents of messages. Equal
    /// hashes mean identical runs.
    pub fn trace(&self) -> u64 {
        self.trace
    }

    /// The seed.
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// A random number generator for the caller, so that its choices are also reproducible.
    pub fn rng(&mut self) -> &mut Xoshiro256PlusPlus {
        &mut self.rng
    }

    /// The network's settings.
    pub fn network(&self) -> &Network {
        &self.traffic.network
    }

    /// Changes the network settings. Messages already in flight are not affected.
    pub fn set_network(&mut self, network: Network) {
        self.traffic.delays = Delays::new(network.latency.clone(), self.seed);
        self.traffic.network = network;
    }

    /// Adds `extra` latency to every message to or from a peer. Pass zero to reset.
    pub fn slow(&mut self, node: Node, extra: Duration) {
        self.traffic.all_well = false;
        self.traffic.conditions[node.index()].slow = u32::try_from(micros(extra)).unwrap_or(u32::MAX);
    }

    /// Puts a peer into a group; messages between groups are lost. All peers start in group 0.
    pub fn isolate(&mut self, node: Node, group: u8) {
        self.traffic.all_well = false;
        self.traffic.conditions[node.index()].group = group;
    }

    /// The current one-way latency in microseconds, excluding jitter, loss and queueing.
    pub fn delay(&self, from: Node, to: Node) -> u64 {
        self.traffic.delay(from, to)
    }

    /// All messages in flight, in no particular order.
    pub fn in_flight(&self) -> impl Iterator<Item = InFlight<'_, P::Message>> {
        self.traffic.wheel.iter().filter_map(|(at, pending)| {
            let (from, to) = (pending.from, pending.to);
            pending.message.as_ref().map(|message| InFlight { from, to, at: Time(at), message })
        })
    }

    /// The simulator's own memory usage in bytes, excluding peer states and message contents.
    pub fn bytes(&self) -> usize {
        let each =
            size_of::<Option<P>>() + size_of::<Condition>() + size_of::<Connections>() + size_of::<u64>();
        let connections = self.traffic.connections.iter().map(Connections::heap_bytes).sum::<usize>();
        self.peers.capacity() * each + connections + self.traffic.wheel.bytes()
    }

    /// Prefetches the memory that the next events need. The state of ten thousand peers does not
    /// fit in the CPU caches, and peers run in random order, so each event would otherwise stall on
    /// several consecutive cache misses. Loading the cache lines for [`AHEAD`] events at once lets
    /// the misses overlap.
    fn look_ahead(&mut self) {
        let (mut next, mut count) = ([None; AHEAD], 0);
        for (place, pending) in next.iter_mut().zip(self.traffic.wheel.upcoming()) {
            *place = Some(pending);
            count += 1;
        }
        // Keep the loop bodies short, so that as many loads as possible fit into the CPU's
        // out-of-order window of a few hundred instructions.
        let next = || next[..count].iter().flatten();
        let connections = next().fold(0, |sum, next| sum ^ self.traffic.connections[next.to.index()].touch());
        let states =
            self.touch(next(), 0) ^ self.touch(next(), 1) ^ self.touch(next(), 2) ^ self.touch(next(), 3);
        std::hint::black_box(connections ^ states);
        self.looked = count;
    }

    #[inline(always)]
    fn touch<'a>(&self, next: impl Iterator<Item = &'a &'a Pending<P::Message>>, step: u8) -> u64
    where
        P::Message: 'a,
    {
        next.fold(0, |sum, next| {
            let peer = self.peers[next.to.index()].as_ref();
            sum ^ peer.map_or(0, |peer| peer.touch(next.message.as_ref(), step))
        })
    }

    fn bring(&mut self, pending: Pending<P::Message>) -> Stepped {
        let Pending { to, from, connection, kind, message } = pending;
        match kind {
            Kind::Opens | Kind::Follows => {
                let Some(message) = message else { return Stepped::Unseen };
                self.arrive(from, to, connection, kind == Kind::Opens, message)
            }
            Kind::Closed | Kind::Lost => self.fail(to, from, connection, Unreachable::Lost),
            Kind::Refused => self.fail(to, from, connection, Unreachable::Refused),
            Kind::TimedOut => self.fail(to, from, connection, Unreachable::TimedOut),
            Kind::Wake => self.wake(to),
        }
    }

    fn arrive(&mut self, from: Node, to: Node, connection: u32, opens: bool, message: P::Message) -> Stepped {
        if !self.traffic.take(from, to, connection, opens) {
            return Stepped::Unseen;
        }
        let kind = P::kind(&message);
        self.note(u64::from(from.0) << 32 | u64::from(to.0), P::digest(&message));
        self.dispatch(to, Event::Received { from, message });
        Stepped::Message { from, to, kind }
    }

    fn fail(&mut self, node: Node, of: Node, connection: u32, why: Unreachable) -> Stepped {
        // Match on the connection ID, so that an old connection's failure does not close a newer
        // connection to the same peer.
        let connections = &mut self.traffic.connections[node.index()];
        if self.peers[node.index()].is_none() || !connections.remove(of, connection) {
            return Stepped::Unseen;
        }
        if why != Unreachable::Lost {
            self.traffic.counters.failed_dials += 1;
        }
        self.note(u64::from(of.0) << 32 | u64::from(node.0), why as u64);
        self.dispatch(node, Event::Unreachable { node: of, why });
        Stepped::Unreachable { node, of }
    }

    fn wake(&mut self, node: Node) -> Stepped {
        if self.armed[node.index()] != self.traffic.now.0 {
            return Stepped::Unseen;
        }
        self.armed[node.index()] = u64::MAX;
        let Some(protocol) = &self.peers[node.index()] else { return Stepped::Unseen };
        // Usually the peer has postponed its deadline since this wake-up was scheduled, so the
        // timer only needs to be rearmed.
        if protocol.next_deadline().is_none_or(|at| at > self.traffic.now) {
            self.arm(node);
            return Stepped::Unseen;
        }
        self.note(u64::from(node.0), 0);
        self.dispatch(node, Event::Deadline);
        Stepped::Deadline { node }
    }

    fn dispatch(&mut self, node: Node, event: Event<P::Message>) {
        self.traffic.counters.events += 1;
        self.act(node, |protocol, io| protocol.handle(event, io));
    }

    fn arm(&mut self, node: Node) {
        let Some(at) = self.peers[node.index()].as_ref().and_then(P::next_deadline) else { return };
        // A deadline in the past fires as soon as possible, but no earlier than one microsecond
        // from now, to prevent an infinite loop.
        let at = at.0.max(self.traffic.now.0 + 1);
        if at < self.armed[node.index()] {
            self.armed[node.index()] = at;
            self.traffic.push(at, node, node, 0, Kind::Wake, None);
        }
    }

    fn note(&mut self, who: u64, what: u64) {
        let turned = (self.trace ^ self.traffic.now.0).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(23);
        self.trace = (turned ^ who).wrapping_mul(0xD6E8_FEB8_6659_FD93).rotate_left(29) ^ what;
    }
}
