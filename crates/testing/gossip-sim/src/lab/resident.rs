//! A simulated peer in an interactive session.

use super::actions::PeerNo;
use super::ledger::{Arrived, Ledger, LedgerKind, number};
use crate::gossip_peer::{addr_of, node_at, peer_of};
use crate::{Event, Io, Node, Protocol};
use skein_gossip::broadcast::{BroadcastMessage, Channel};
use skein_gossip::node::{GossipConfig, Remembered};
use skein_gossip::wire::Reader;
use skein_gossip::{Addr, Effect, Frame, GossipNode, Input, Outbox, Time};
use skein_model::splitmix::mix;
use std::sync::Arc;

/// The length prefix that the transport adds to each message, in bytes.
const FRAME_BYTES: usize = 2;

/// A message with its send time.
#[derive(Clone, Debug)]
pub(super) struct Parcel {
    pub bytes: Frame,
    pub sent: Time,
}

impl Parcel {
    /// The message kind.
    pub fn kind(&self) -> LedgerKind {
        kind_of(&self.bytes)
    }

    /// The number of the user broadcast whose payload this message carries, if any.
    pub fn broadcast(&self) -> Option<u64> {
        match message_of(&self.bytes)? {
            BroadcastMessage::Gossip(gossip) | BroadcastMessage::Supply(gossip)
                if gossip.channel == Channel::App =>
            {
                number(&gossip.payload())
            }
            _ => None,
        }
    }
}

/// The message, if it is a broadcast message.
fn message_of(bytes: &Frame) -> Option<BroadcastMessage> {
    let (tag, reader) = Reader::new(bytes).ok()?;
    if !matches!(
        kind_of_tag(tag),
        LedgerKind::Payload | LedgerKind::Ihave | LedgerKind::Graft | LedgerKind::Prune
    ) {
        return None;
    }
    BroadcastMessage::decode(tag, reader).ok()
}

fn kind_of(bytes: &Frame) -> LedgerKind {
    kind_of_tag(bytes.get(0).unwrap_or(0))
}

/// Maps a message tag to its kind.
pub(super) fn kind_of_tag(tag: u8) -> LedgerKind {
    match tag {
        0x00..=0x0F => LedgerKind::Liveness,
        0x10..=0x1F => LedgerKind::Membership,
        0x20 | 0x21 => LedgerKind::Payload,
        // 0x29 lists the retained broadcasts for a new neighbour.
        0x22 | 0x23 | 0x29 => LedgerKind::Ihave,
        0x24 | 0x25 | 0x27 => LedgerKind::Graft,
        0x26 | 0x28 | 0x2A..=0x2F => LedgerKind::Prune,
        0x30..=0x3F => LedgerKind::Facts,
        0x40..=0x4F => LedgerKind::Query,
        _ => LedgerKind::Health,
    }
}

/// State shared by all peers in a session.
#[derive(Debug, Default)]
pub(super) struct Shared {
    pub ledger: Ledger,
    pub refused: u64,
    out: Outbox,
}

/// One peer.
#[derive(Debug)]
pub(super) struct Resident {
    node: GossipNode,
    /// The contacts most recently saved for use after a restart.
    pub written: Vec<Addr>,
}

impl Resident {
    /// Creates a peer with the contacts `addrs`, without starting it.
    pub fn new(config: &Arc<GossipConfig>, me: Node, addrs: Vec<Addr>, incarnation: u64) -> Self {
        let remembered = Remembered { addrs: addrs.clone(), incarnation };
        Self { node: GossipNode::new(config.clone(), peer_of(me), remembered), written: addrs }
    }

    /// The peer's neighbours.
    pub fn links(&self) -> impl Iterator<Item = Node> {
        self.node.links().iter().filter_map(|(_, neighbour)| node_at(neighbour.peer.addr))
    }

    /// The peer's neighbours, each with a flag indicating whether broadcasts from `origin` are
    /// forwarded to it. The flag is always set if `origin` is `None`.
    pub fn pushes(&self, origin: Option<PeerNo>) -> impl Iterator<Item = (Node, bool)> {
        let eager = match origin {
            Some(origin) => self.node.broadcast().eager(peer_of(Node(u32::from(origin.0))).id),
            None => self.node.links().set(),
        };
        let all = self.node.links().iter();
        all.filter_map(move |(link, neighbour)| Some((node_at(neighbour.peer.addr)?, eager.has(link))))
    }

    /// The peer's passive view.
    pub fn passive(&self) -> impl Iterator<Item = Node> {
        self.node.membership().passive().filter_map(node_at)
    }

    /// The memory used by the peer's state, in bytes.
    pub fn bytes(&self) -> usize {
        self.node.state_bytes()
    }

    /// Delivers an external input, such as a broadcast, to the peer.
    pub fn bring(&mut self, input: Input, io: &mut Io<'_, Self>) {
        self.take(input, None, io);
    }

    fn take(&mut self, input: Input, from: Option<Node>, io: &mut Io<'_, Self>) {
        let mut out = std::mem::take(&mut io.shared.out);
        if self.node.handle(input, io.now, io.rng, &mut out).is_err() {
            io.shared.refused += 1;
        }
        for effect in out.effects.drain(..) {
            match effect {
                Effect::Send { to, bytes } => {
                    if let Some(to) = node_at(to) {
                        self.send(to, bytes, io);
                    }
                }
                Effect::Close { to } => {
                    if let Some(to) = node_at(to) {
                        io.close(to);
                    }
                }
                Effect::Deliver { payload, hops, .. } => {
                    if let Some(from) = from {
                        io.shared.ledger.delivered(io.me, from, io.now, &payload, hops);
                    }
                }
                Effect::Remember => self.written = self.node.remember().addrs,
                Effect::Event(_) => {}
            }
        }
        io.shared.out = out;
    }

    fn send(&self, to: Node, bytes: Frame, io: &mut Io<'_, Self>) {
        if let Some(message) = message_of(&bytes) {
            io.shared.ledger.sent(&message);
        }
        io.send(to, Parcel { bytes, sent: io.now });
    }
}

impl Protocol for Resident {
    type Message = Parcel;
    type Report = ();
    type Shared = Shared;

    fn handle(&mut self, event: Event<Parcel>, io: &mut Io<'_, Self>) {
        match event {
            Event::Start => self.take(Input::Start, None, io),
            Event::Received { from, message } => {
                let (kind, sent) = (message.kind(), message.sent);
                io.shared.ledger.arrived(Arrived { from, to: io.me, kind, sent, at: io.now });
                self.take(Input::Received { from: peer_of(from), bytes: message.bytes }, Some(from), io);
            }
            Event::Unreachable { node, why } => {
                self.take(Input::Unreachable { addr: addr_of(node), why }, None, io);
            }
            Event::Deadline => self.take(Input::Deadline, None, io),
        }
    }

    fn next_deadline(&self) -> Option<Time> {
        self.node.next_deadline()
    }

    fn size(message: &Parcel) -> usize {
        FRAME_BYTES + message.bytes.len()
    }

    fn kind(message: &Parcel) -> u8 {
        message.bytes.get(0).unwrap_or(0)
    }

    fn digest(message: &Parcel) -> u64 {
        message.bytes.to_bytes().chunks(8).fold(message.bytes.len() as u64, |hash, chunk| {
            let word = chunk.iter().fold(0_u64, |word, byte| word << 8 | u64::from(*byte));
            mix(hash ^ word)
        })
    }
}
