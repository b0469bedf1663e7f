//! Runs [`GossipNode`] in the simulator, as a [`Protocol`] and a [`Subject`].

use crate::engine::{Event, Io, Node, Protocol};
use crate::subject::{Class, Report, Subject, number, payload};
use bytes::Bytes;
use skein_gossip::io::{Down, GossipEvent};
use skein_gossip::node::{GossipConfig, Remembered};
use skein_gossip::query::{Aggregate, Filter, Question};
use skein_gossip::{Addr, Effect, Frame, GossipNode, Input, Outbox, Peer, Refused, Time};
use skein_model::HostId;
use skein_model::splitmix::mix;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// The length prefix that the transport adds to each message, in bytes.
const FRAME_BYTES: usize = 2;
/// The message kinds used to count the node's internal broadcasts separately from user broadcasts.
const OWN_PAYLOADS: u8 = 0xF0;
const PORT: u16 = 7_400;
/// Simulated peers have addresses in 10.0.0.0/8.
const NET: u32 = 10 << 24;
const NODE_BITS: u32 = 24;
const NODE_MASK: u64 = (1 << NODE_BITS) - 1;

/// A peer's ID and address. The upper bits of the ID are pseudorandom, and the lower bits hold the
/// node number.
pub fn peer_of(node: Node) -> Peer {
    let id = mix(u64::from(node.0)) & !NODE_MASK | u64::from(node.0);
    Peer { id: HostId(id), addr: addr_of(node) }
}

/// A peer's address.
pub fn addr_of(node: Node) -> Addr {
    // Starts at 10.0.0.1.
    let ip = IpAddr::V4(Ipv4Addr::from(NET + 1 + node.0));
    SocketAddr::new(ip, PORT).into()
}

/// The node at an address; `None` for an address outside the simulation.
pub fn node_at(addr: Addr) -> Option<Node> {
    addr.v4()?.checked_sub(NET + 1).filter(|number| u64::from(*number) <= NODE_MASK).map(Node)
}

/// The node with an ID from [`peer_of`].
pub fn node_of(id: HostId) -> Node {
    Node((id.0 & NODE_MASK) as u32)
}

/// The data that all peers of a simulation share.
#[derive(Debug, Default)]
pub struct World {
    /// The configuration of all peers.
    pub config: Arc<GossipConfig>,
    /// Inputs rejected, by reason.
    pub refused: BTreeMap<String, u64>,
    /// Messages to addresses outside the simulation.
    pub astray: u64,
    out: Outbox,
}

impl World {
    /// A world in which all peers have this configuration.
    pub fn new(config: GossipConfig) -> Self {
        Self { config: Arc::new(config), ..Self::default() }
    }
}

/// A peer that runs [`GossipNode`].
#[derive(Debug)]
pub struct GossipPeer {
    /// The state machine.
    pub node: GossipNode,
}

impl GossipPeer {
    /// Passes an input to the node and carries out its effects.
    pub fn input(&mut self, input: Input, io: &mut Io<'_, Self>) -> Result<(), Refused> {
        let (world, post) = (&mut *io.shared, &mut io.post);
        let result = self.node.handle(input, io.now, io.rng, &mut world.out);
        if world.out.effects.is_empty() && result.is_ok() {
            return result;
        }
        for effect in world.out.effects.drain(..) {
            match effect {
                Effect::Send { to, bytes } => match node_at(to) {
                    Some(node) => post.send(node, bytes),
                    None => world.astray += 1,
                },
                Effect::Close { to } => {
                    if let Some(node) = node_at(to) {
                        post.close(node);
                    }
                }
                Effect::Deliver { payload, hops, .. } => {
                    if let Some(number) = number(&payload) {
                        post.report(Report::Delivered { number, hops });
                    }
                }
                Effect::Event(GossipEvent::LinkUp(peer)) => post.report(Report::LinkUp(node_of(peer.id))),
                // A link that was closed on purpose does not indicate a dead peer.
                Effect::Event(GossipEvent::LinkDown { peer, why: Down::Silent | Down::Lost }) => {
                    post.report(Report::LinkDown(node_of(peer.id)));
                }
                Effect::Event(GossipEvent::Answered(response)) => post.report(Report::Answer {
                    counted: response.coverage.counted,
                    known: response.coverage.known,
                    value: response.sum().unwrap_or_default(),
                }),
                Effect::Remember | Effect::Event(_) => {}
            }
        }
        if let Err(refused) = &result {
            // Keep only the name of the rejection reason, without its details.
            let reason = format!("{refused:?}");
            let reason = reason.split([' ', '{']).next().unwrap_or_default().to_owned();
            *world.refused.entry(reason).or_default() += 1;
        }
        result
    }
}

impl Protocol for GossipPeer {
    type Message = Frame;
    type Report = Report;
    type Shared = World;

    fn handle(&mut self, event: Event<Frame>, io: &mut Io<'_, Self>) {
        let input = match event {
            Event::Start => Input::Start,
            Event::Received { from, message } => Input::Received { from: peer_of(from), bytes: message },
            Event::Unreachable { node, why } => Input::Unreachable { addr: addr_of(node), why },
            Event::Deadline => Input::Deadline,
        };
        // Rejections are counted. The sender gets no response.
        let _refused = self.input(input, io);
    }

    fn next_deadline(&self) -> Option<Time> {
        self.node.next_deadline()
    }

    #[inline(always)]
    fn touch(&self, message: Option<&Frame>, step: u8) -> u64 {
        self.node.touch(message, step)
    }

    fn size(message: &Frame) -> usize {
        message.len() + FRAME_BYTES
    }

    fn kind(message: &Frame) -> u8 {
        match (message.get(0).unwrap_or_default(), message.get(1).map(|channel| channel & 0x0F)) {
            // The node's internal payloads are counted separately from user payloads.
            (0x20 | 0x21, Some(channel)) if channel != 0 => OWN_PAYLOADS | channel,
            (tag, _) => tag,
        }
    }

    #[inline]
    fn digest(message: &Frame) -> u64 {
        let turned = |hash: u64, word: u64| (hash ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(31);
        if let ([tag], []) = (message.head(), message.body()) {
            return turned(1, u64::from(*tag));
        }
        let word = |bytes: &[u8]| {
            let mut word = [0; 8];
            word[..bytes.len()].copy_from_slice(bytes);
            u64::from_le_bytes(word)
        };
        // Hash eight-byte words, zero-padding the last. One word may straddle the head and the
        // body.
        let (head, mut body) = (message.head(), message.body());
        let mut hash = message.len() as u64;
        if body.is_empty() {
            let words = message.head_words();
            return words[..head.len().div_ceil(8)].iter().fold(hash, |hash, word| turned(hash, *word));
        }
        let (words, rest) = head.as_chunks::<8>();
        words.iter().for_each(|bytes| hash = turned(hash, u64::from_le_bytes(*bytes)));
        if !rest.is_empty() {
            let (across, behind) = body.split_at(body.len().min(8 - rest.len()));
            hash = turned(hash, word(rest) | word(across).wrapping_shl(8 * rest.len() as u32));
            body = behind;
        }
        let (words, rest) = body.as_chunks::<8>();
        words.iter().for_each(|bytes| hash = turned(hash, u64::from_le_bytes(*bytes)));
        if rest.is_empty() { hash } else { turned(hash, word(rest)) }
    }
}

impl Subject for GossipPeer {
    fn create(shared: &mut World, me: Node, run: u32, contacts: &[Node]) -> Self {
        let remembered = Remembered {
            addrs: contacts.iter().map(|node| addr_of(*node)).collect(),
            incarnation: u64::from(run) + 1,
        };
        Self { node: GossipNode::new(shared.config.clone(), peer_of(me), remembered) }
    }

    fn broadcast(&mut self, payload: Bytes, io: &mut Io<'_, Self>) {
        let _refused = self.input(Input::Broadcast { payload }, io);
    }

    fn leave(&mut self, io: &mut Io<'_, Self>) {
        let _refused = self.input(Input::Leave, io);
    }

    fn neighbours(&self, out: &mut Vec<Node>) {
        out.extend(self.node.links().iter().filter_map(|(_, neighbour)| node_at(neighbour.peer.addr)));
    }

    fn remembered(&self) -> Vec<Node> {
        self.node.remember().addrs.into_iter().filter_map(node_at).collect()
    }

    fn ask_links(&mut self, within: Duration, io: &mut Io<'_, Self>) -> bool {
        let (filter, aggregate) = (Filter::All, Aggregate::Sum { key: "flock.links".to_owned() });
        let question = Question { filter, aggregate, within };
        self.input(Input::Ask { ticket: 0, question }, io).is_ok()
    }

    fn say(&mut self, version: u32, bytes: usize, io: &mut Io<'_, Self>) -> bool {
        self.input(Input::Publish { key: "fact".to_owned(), value: payload(version, bytes) }, io).is_ok()
    }

    fn facts_sum(&self) -> u64 {
        self.node.facts().sums().0
    }

    fn state_bytes(&self) -> usize {
        self.node.state_bytes()
    }

    fn class(kind: u8) -> Class {
        match kind >> 4 {
            0 => Class::Liveness,
            1 => Class::Membership,
            2 if kind <= 0x21 => Class::Payload,
            2 => Class::Control,
            3 => Class::Facts,
            4 => Class::Query,
            15 if kind & 0x0F == 1 => Class::Facts,
            15 if kind & 0x0F == 2 => Class::Query,
            _ => Class::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_peer_is_found_by_its_address_and_its_id() {
        for number in [0, 1, 255, 9_999, 1 << 20] {
            let peer = peer_of(Node(number));
            assert_eq!(node_at(peer.addr), Some(Node(number)));
            assert_eq!(node_of(peer.id), Node(number));
        }
    }
}
