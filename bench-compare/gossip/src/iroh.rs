//! Adapts iroh-gossip's sans-I/O protocol to the simulator, as a state machine like Skein's.
//!
//! The protocol is unmodified. The adapter mimics iroh's network layer: there is one topic, a
//! failed dial and a lost connection are both reported as a disconnected peer, timers are kept in
//! iroh's own map, and wire messages omit the topic ID (which iroh's streams send only once).

use bytes::Bytes;
use iroh_gossip::proto::state::{InEvent, Message, OutEvent, State, Timer};
use iroh_gossip::proto::topic::{Command, Config, Event};
use iroh_gossip::proto::util::TimerMap;
use iroh_gossip::proto::{DeliveryScope, PeerData, PeerIdentity, Scope};
use n0_future::time::Instant;
use postcard::ser_flavors::Flavor;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use serde::{Deserialize, Serialize};
use skein_gossip::Time;
use skein_gossip_sim::engine::{self as sim, Io, Node, Protocol};
use skein_gossip_sim::subject::{Class, Report, Subject, number};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

/// The only topic in the simulation.
const TOPIC: [u8; 32] = [7; 32];

/// A peer identifier. iroh identifies peers by their 32-byte public keys.
pub trait Name: PeerIdentity + 'static {
    /// Returns the identifier for the peer with this index.
    fn of(index: u32) -> Self;
    /// Returns the peer index from which this identifier was derived.
    fn index(self) -> u32;
}

/// An identifier the size of a public key. The bytes after the index are random, so no encoding can
/// shorten it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key32([u8; 32]);

impl Name for Key32 {
    fn of(index: u32) -> Self {
        let mut key = [0xA5; 32];
        key[..4].copy_from_slice(&index.to_be_bytes());
        Self(key)
    }

    fn index(self) -> u32 {
        u32::from_be_bytes([self.0[0], self.0[1], self.0[2], self.0[3]])
    }
}

/// An identifier the size of a Skein host ID, for measuring iroh-gossip's traffic with equally
/// short IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key8([u8; 8]);

impl Name for Key8 {
    fn of(index: u32) -> Self {
        Self((u64::from(index) << 32).to_be_bytes())
    }

    fn index(self) -> u32 {
        u32::from_be_bytes([self.0[0], self.0[1], self.0[2], self.0[3]])
    }
}

/// The address that iroh's network layer advertises for a peer. Mirrors iroh's `AddrInfo`.
#[derive(Serialize)]
struct AddrInfo {
    relay_url: Option<String>,
    direct_addresses: BTreeSet<SocketAddr>,
}

/// State shared by all peers.
#[derive(Debug)]
pub struct Shared {
    /// The `Instant` that corresponds to time zero in the simulator. Its value is arbitrary,
    /// because the protocol uses only elapsed times.
    zero: Instant,
    /// The protocol configuration, which is the same for all peers.
    config: Config,
    /// A reusable buffer that collects the recipients of outgoing messages.
    sent: Vec<Node>,
}

impl Default for Shared {
    /// Uses the protocol's defaults, which match Skein's: an active view of 5 and a passive view of
    /// 30.
    fn default() -> Self {
        Self { zero: Instant::now(), config: Config::default(), sent: Vec::new() }
    }
}

/// A simulated peer that runs iroh-gossip.
pub struct Iroh<N> {
    /// The protocol state, or `None` until the peer starts.
    state: Option<State<N, Xoshiro256PlusPlus>>,
    timers: TimerMap<Timer<N>>,
    next: Option<Time>,
    neighbours: Vec<Node>,
    /// Peers whose connection this end has not closed. Mirrors `peers` in iroh's network layer.
    connected: Vec<Node>,
    /// The seed peers used for joining.
    contacts: Vec<Node>,
}

impl<N: Name> Iroh<N> {
    fn start(&mut self, io: &mut Io<'_, Self>) {
        let info = AddrInfo { relay_url: None, direct_addresses: BTreeSet::from([addr(io.me)]) };
        let data = postcard::to_vec(&info).expect("an address can be encoded");
        let rng = Xoshiro256PlusPlus::from_rng(&mut *io.rng);
        let config = io.shared.config.clone();
        self.state = Some(State::new(N::of(io.me.0), PeerData::new(data), config, rng));
        let join = Command::Join(self.contacts.drain(..).map(|node| N::of(node.0)).collect());
        self.tell(InEvent::Command(TOPIC.into(), join), io);
    }

    fn timers(&mut self, io: &mut Io<'_, Self>) {
        let now = io.shared.zero + Duration::from_micros(io.now.0);
        while let Some((_, timer)) = self.timers.pop_before(now) {
            self.tell(InEvent::TimerExpired(timer), io);
        }
    }

    fn connected(&mut self, node: Node) {
        if !self.connected.contains(&node) {
            self.connected.push(node);
        }
    }

    fn tell(&mut self, event: InEvent<N>, io: &mut Io<'_, Self>) {
        let now = io.shared.zero + Duration::from_micros(io.now.0);
        let Some(state) = &mut self.state else { return };
        let mut sent = std::mem::take(&mut io.shared.sent);
        for event in state.handle(event, now, None) {
            match event {
                OutEvent::SendMessage(to, message) => {
                    sent.push(Node(to.index()));
                    io.send(Node(to.index()), Wire::new(message));
                }
                // iroh's network layer stops sending, but keeps receiving until the other end also
                // stops. The other end is not notified.
                OutEvent::DisconnectPeer(peer) => self.connected.retain(|node| node.0 != peer.index()),
                OutEvent::ScheduleTimer(wait, timer) => self.timers.insert(now + wait, timer),
                OutEvent::EmitEvent(_, Event::NeighborUp(peer)) => {
                    let peer = Node(peer.index());
                    self.neighbours.push(peer);
                    io.report(Report::LinkUp(peer));
                }
                OutEvent::EmitEvent(_, Event::NeighborDown(peer)) => {
                    let peer = Node(peer.index());
                    self.neighbours.retain(|node| *node != peer);
                    io.report(Report::LinkDown(peer));
                }
                OutEvent::EmitEvent(_, Event::Received(event)) => {
                    if let Some(number) = number(&event.content) {
                        io.report(Report::Delivered { number, hops: hops(event.scope) });
                    }
                }
                OutEvent::PeerData(..) => {}
            }
        }
        sent.drain(..).for_each(|node| self.connected(node));
        io.shared.sent = sent;
        let first = self.timers.first();
        self.next = first.map(|at| Time(at.duration_since(io.shared.zero).as_micros() as u64));
    }
}

impl<N: Name> Protocol for Iroh<N> {
    type Message = Wire<N>;
    type Report = Report;
    type Shared = Shared;

    fn handle(&mut self, event: sim::Event<Self::Message>, io: &mut Io<'_, Self>) {
        match event {
            sim::Event::Start => self.start(io),
            sim::Event::Received { from, message } => {
                self.connected(from);
                self.tell(InEvent::RecvMessage(N::of(from.0), message.message), io);
            }
            sim::Event::Unreachable { node, .. } => {
                if self.connected.contains(&node) {
                    self.connected.retain(|it| *it != node);
                    self.tell(InEvent::PeerDisconnected(N::of(node.0)), io);
                }
            }
            sim::Event::Deadline => self.timers(io),
        }
    }

    fn next_deadline(&self) -> Option<Time> {
        self.next
    }

    /// The encoded size plus two bytes of framing, the same overhead that is counted for Skein.
    /// iroh's own framing takes four bytes.
    fn size(wire: &Self::Message) -> usize {
        wire.encoded.length - TOPIC.len() + 2
    }

    fn kind(wire: &Self::Message) -> u8 {
        wire.encoded.kind
    }

    fn digest(wire: &Self::Message) -> u64 {
        wire.encoded.hash
    }
}

/// A message in flight, with a summary of its encoding.
#[derive(Debug)]
pub struct Wire<N> {
    message: Message<N>,
    encoded: Encoded,
}

impl<N: Name> Wire<N> {
    fn new(message: Message<N>) -> Self {
        let encoded = postcard::serialize_with_flavor(&message, Encoded::default());
        Self { encoded: encoded.expect("a message can be encoded"), message }
    }
}

/// Inspects the codec's output without storing it.
#[derive(Clone, Copy, Debug, Default)]
struct Encoded {
    /// The encoded length in bytes, including the topic.
    length: usize,
    /// The layer (0 membership, 1 tree) and the message type within it, four bits each. In the
    /// encoding, they directly follow the topic.
    kind: u8,
    hash: u64,
}

/// The message kind that carries a broadcast payload.
const KIND_PAYLOAD: u8 = 0x10;

impl Flavor for Encoded {
    type Output = Self;
    type PushError = !;
    type FinalizeError = !;

    fn try_push(&mut self, byte: u8) -> Result<(), !> {
        if (TOPIC.len()..TOPIC.len() + 2).contains(&self.length) {
            self.kind = self.kind << 4 | byte & 0xF;
        }
        self.length += 1;
        self.hash = (self.hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01B3).rotate_left(7);
        Ok(())
    }

    fn finalize(self) -> Result<Self, !> {
        Ok(self)
    }
}

/// The address that a peer advertises.
fn addr(node: Node) -> SocketAddr {
    let [_, a, b, c] = node.0.to_be_bytes();
    SocketAddr::from(([10, a, b, c], 7400))
}

/// Returns the hop count of a delivery. iroh stores it in a private round number, which can be read
/// only by serialising it.
fn hops(scope: DeliveryScope) -> u8 {
    let DeliveryScope::Swarm(round) = scope else { return 0 };
    let round: Option<u16> = postcard::to_vec(&round).ok().and_then(|it| postcard::from_bytes(&it).ok());
    round.map_or(0, |round| round.try_into().unwrap_or(u8::MAX))
}

impl<N: Name> Subject for Iroh<N> {
    fn create(_: &mut Shared, _: Node, _: u32, contacts: &[Node]) -> Self {
        Self {
            state: None,
            timers: TimerMap::new(),
            next: None,
            neighbours: Vec::new(),
            connected: Vec::new(),
            contacts: contacts.to_vec(),
        }
    }

    fn broadcast(&mut self, payload: Bytes, io: &mut Io<'_, Self>) {
        let command = Command::Broadcast(payload, Scope::Swarm);
        self.tell(InEvent::Command(TOPIC.into(), command), io);
    }

    fn leave(&mut self, io: &mut Io<'_, Self>) {
        self.tell(InEvent::Command(TOPIC.into(), Command::Quit), io);
    }

    fn neighbours(&self, out: &mut Vec<Node>) {
        out.extend_from_slice(&self.neighbours);
    }

    /// Returns no peers, because iroh's network layer persists nothing across restarts.
    fn remembered(&self) -> Vec<Node> {
        Vec::new()
    }

    /// Returns 0, because iroh's state is private and its size cannot be computed here. A separate
    /// scenario measures it at the allocator.
    fn state_bytes(&self) -> usize {
        0
    }

    fn class(kind: u8) -> Class {
        match kind {
            KIND_PAYLOAD => Class::Payload,
            0x11..=0x1F => Class::Control,
            _ => Class::Membership,
        }
    }
}
