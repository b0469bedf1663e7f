//! The session state as sent to the web page. Peers are identified by number, and times are in
//! microseconds of simulated time.

use super::actions::PeerNo;
use super::ledger::{Got, LedgerBroadcast, LedgerKind};
use super::world::LabWorld;
use crate::Node;
use crate::graph::Graph;
use serde::Serialize;
use serde::ser::{SerializeTuple as _, Serializer};
use skein_gossip::Time;
use std::collections::BTreeMap;

/// The maximum number of messages in a view; the latest arrivals are kept.
const FLIGHTS_MAX: usize = 8_000;

/// The state after a list of actions.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct View {
    /// The seed.
    pub seed: u64,
    /// The actions in canonical form.
    pub actions: String,
    /// The current time.
    pub now: u64,
    /// The number of live peers.
    pub up: usize,
    /// The number of components of the live overlay; normally one.
    pub parts: usize,
    /// The peer whose tree the edges show.
    pub origin: Option<u16>,
    /// All peers, in the order they were added.
    pub peers: Vec<PeerView>,
    /// The links, each as the lower peer number, the higher peer number and a set of bit flags.
    /// Flag 1 means that the first peer forwards the origin's broadcasts to the second, flag 2
    /// means the reverse, and flag 4 means that one of the peers is dead.
    pub edges: Vec<(u16, u16, u8)>,
    /// The names of the message kinds, by number.
    pub kinds: [LedgerKind; LedgerKind::ALL.len()],
    /// Messages that were in flight at any time since the request's `since`.
    pub flights: Vec<Flight>,
    /// The latest broadcasts, newest first.
    pub broadcasts: Vec<BroadcastView>,
    /// The number of live peers with 0, 1, 2... links.
    pub degrees: Vec<usize>,
    /// The totals of sent messages, by kind.
    pub sent: Vec<Sent>,
}

/// One peer.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct PeerView {
    /// The peer name, such as `F`.
    pub name: String,
    /// Whether the peer is up.
    pub up: bool,
    /// The number of times the peer has been started.
    pub runs: u32,
    /// The peer's extra latency, in milliseconds.
    pub slow: u32,
    /// The peer's own view of its neighbours.
    pub links: Vec<u16>,
    /// The peer's passive view.
    pub passive: Vec<u16>,
    /// The memory used by the peer's state, in bytes.
    pub bytes: usize,
    /// The displayed broadcast's hop count at this peer. Absent if the broadcast has not arrived.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hops: Option<u8>,
    /// The peer that forwarded the displayed broadcast. Absent at the origin.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<u16>,
}

/// A message in flight; as JSON `[from, to, kind, sent, arrives]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flight {
    /// The sender.
    pub from: u16,
    /// The receiver.
    pub to: u16,
    /// The index of the message kind.
    pub kind: u8,
    /// The send time.
    pub sent: u64,
    /// The arrival time.
    pub arrives: u64,
}

impl Serialize for Flight {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut tuple = to.serialize_tuple(5)?;
        tuple.serialize_element(&self.from)?;
        tuple.serialize_element(&self.to)?;
        tuple.serialize_element(&self.kind)?;
        tuple.serialize_element(&self.sent)?;
        tuple.serialize_element(&self.arrives)?;
        tuple.end()
    }
}

/// A broadcast and its deliveries.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct BroadcastView {
    /// The name of the originating peer.
    pub from: String,
    /// When the broadcast was sent.
    pub at: u64,
    /// Whether this is the displayed origin's latest broadcast, which the peers' `hops` and `from`
    /// fields describe.
    pub shown: bool,
    /// The number of peers reached, excluding the origin.
    pub reached: usize,
    /// The number of peers that were up when the broadcast was sent, excluding the origin.
    pub expected: u32,
    /// The number of copies of the payload that have either arrived or been lost.
    pub payloads: u64,
    /// Relative message redundancy: payloads per peer reached, minus one; 0 until a peer is
    /// reached.
    /// * Source: Leitão et al., "Epidemic Broadcast Trees" (2007), section 4.
    pub rmr: f64,
    /// Last delivery hop: the maximum number of links to any peer.
    pub ldh: u8,
    /// Last delivery time: the time taken to reach the last peer.
    pub ldt: u64,
    /// The announcements, grafts and prunes for this broadcast, counted until the origin's next
    /// broadcast.
    pub control: u64,
}

/// Totals for one message kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Sent {
    /// The kind.
    pub kind: LedgerKind,
    /// The number of messages.
    pub messages: u64,
    /// The total wire size in bytes, including framing.
    pub bytes: u64,
}

fn number(node: Node) -> u16 {
    // The cast is lossless, because a session has at most a thousand peers.
    node.0 as u16
}

impl View {
    /// The view of a world, with the tree of `origin` and the messages in flight since `since`.
    pub(super) fn of(world: &LabWorld, actions: String, origin: Option<PeerNo>, since: u64) -> View {
        let shown = origin.and_then(|origin| {
            world.ledger().broadcasts.iter().rev().find(|one| one.origin.index() == origin.index())
        });
        let peers = peers(world, shown);
        let links = |at: u32| {
            let peer = &peers[at as usize];
            let live = peer.links.iter().filter(|to| peers[usize::from(**to)].up);
            live.map(|to| u32::from(*to)).collect::<Vec<u32>>()
        };
        let graph = Graph::new((0..peers.len() as u32).map(links));
        let down = peers.iter().filter(|peer| !peer.up).count();
        let mut degrees: Vec<usize> = Vec::new();
        for peer in peers.iter().filter(|peer| peer.up) {
            if degrees.len() <= peer.links.len() {
                degrees.resize(peer.links.len() + 1, 0);
            }
            degrees[peer.links.len()] += 1;
        }
        View {
            seed: world.seed(),
            actions,
            now: world.now().0,
            up: peers.len() - down,
            // Subtract the dead peers, each of which forms its own component.
            parts: graph.components().len() - down,
            origin: origin.map(|origin| origin.0),
            edges: edges(world, &peers, origin),
            peers,
            kinds: LedgerKind::ALL,
            flights: flights(world, since),
            broadcasts: broadcasts(world, shown),
            degrees,
            sent: world.sent(),
        }
    }
}

fn peers(world: &LabWorld, shown: Option<&LedgerBroadcast>) -> Vec<PeerView> {
    let all = world.peers().enumerate();
    all.map(|(at, peer)| {
        let got = shown.and_then(|one| one.got.get(at).copied().flatten());
        let is_origin = shown.is_some_and(|one| one.origin.index() == at);
        PeerView {
            name: PeerNo(at as u16).to_string(),
            up: peer.resident.is_some(),
            runs: peer.runs,
            slow: peer.slow_millis,
            links: peer.resident.map(|it| it.links().map(number).collect()).unwrap_or_default(),
            passive: peer.resident.map(|it| it.passive().map(number).collect()).unwrap_or_default(),
            bytes: peer.resident.map_or(0, |it| it.bytes()),
            hops: got.map(|Got { hops, .. }| hops).or(is_origin.then_some(0)),
            from: got.map(|Got { from, .. }| number(from)),
        }
    })
    .collect()
}

/// Lists each link once, along with the directions in which it forwards broadcasts.
fn edges(world: &LabWorld, peers: &[PeerView], origin: Option<PeerNo>) -> Vec<(u16, u16, u8)> {
    let mut ends: Vec<(u16, u16, u8)> = Vec::new();
    for (at, peer) in world.peers().enumerate() {
        let Some(resident) = peer.resident else { continue };
        let at = at as u16;
        for (to, eager) in resident.pushes(origin) {
            let to = number(to);
            let down = if peers[usize::from(to)].up { 0 } else { 4 };
            let pushes = u8::from(eager);
            ends.push(if at < to { (at, to, pushes | down) } else { (to, at, pushes << 1 | down) });
        }
    }
    ends.sort_unstable();
    ends.dedup_by(|next, kept| {
        let same = (next.0, next.1) == (kept.0, kept.1);
        if same {
            kept.2 |= next.2;
        }
        same
    });
    ends
}

fn flights(world: &LabWorld, since: u64) -> Vec<Flight> {
    let kind =
        |kind: LedgerKind| LedgerKind::ALL.iter().position(|one| *one == kind).unwrap_or_default() as u8;
    let arrived = world.ledger().arrived.iter().rev().take_while(|one| one.at >= Time(since));
    let mut flights: Vec<Flight> = arrived
        .map(|one| (one.from, one.to, one.kind, one.sent, one.at))
        .chain(world.in_flight())
        .map(|(from, to, what, sent, at)| Flight {
            from: number(from),
            to: number(to),
            kind: kind(what),
            sent: sent.0,
            arrives: at.0,
        })
        .collect();
    flights.sort_unstable_by_key(|one| (one.arrives, one.sent, one.from, one.to, one.kind));
    let surplus = flights.len().saturating_sub(FLIGHTS_MAX);
    flights.drain(..surplus);
    flights
}

fn broadcasts(world: &LabWorld, shown: Option<&LedgerBroadcast>) -> Vec<BroadcastView> {
    let mut on_their_way = BTreeMap::<u64, u64>::new();
    for number in world.payloads_in_flight() {
        *on_their_way.entry(number).or_default() += 1;
    }
    let all = world.ledger().broadcasts.iter().rev();
    all.map(|one| {
        let arrived = one.payloads - on_their_way.get(&one.number).copied().unwrap_or(0);
        broadcast(one, arrived, shown)
    })
    .collect()
}

fn broadcast(one: &LedgerBroadcast, payloads: u64, shown: Option<&LedgerBroadcast>) -> BroadcastView {
    let got = || one.got.iter().flatten();
    let reached = got().count();
    BroadcastView {
        from: PeerNo(number(one.origin)).to_string(),
        at: one.at.0,
        shown: shown.is_some_and(|shown| shown.number == one.number),
        reached,
        expected: one.expected,
        payloads,
        rmr: if reached == 0 { 0.0 } else { payloads as f64 / reached as f64 - 1.0 },
        ldh: got().map(|got| got.hops).max().unwrap_or(0),
        ldt: got().map(|got| got.at.0 - one.at.0).max().unwrap_or(0),
        control: one.control,
    }
}
