//! Fuzzes a gossip overlay of three peers. The fuzzer controls the network: it cuts links, and
//! reorders, alters and forges messages.

use crate::bytes_of::Take;
use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use skein_gossip::links::LINKS_MAX;
use skein_gossip::node::{GossipConfig, Remembered};
use skein_gossip::wire::{MESSAGE_BYTES_MAX, Reader};
use skein_gossip::{Addr, Effect, Frame, GossipNode, Input, Outbox, Peer, Time, Unreachable};
use skein_model::HostId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// The number of simulated peers. One more peer ID is used in messages, but has no node behind it.
const PEERS: usize = 3;

/// The maximum number of timer wakeups at a single instant. Exceeding it indicates a busy loop.
const WAKES_AT_ONCE_MAX: usize = 64;

/// The maximum number of steps in a script, so that long inputs are not slow.
const STEPS_MAX: usize = 400;

fn peer(at: usize) -> Peer {
    let addr: Addr = SocketAddr::from((Ipv4Addr::new(10, 0, 0, at as u8 + 1), 7400)).into();
    Peer { id: HostId(at as u64 + 1), addr }
}

fn at(addr: Addr) -> Option<usize> {
    (0..PEERS).find(|at| peer(*at).addr == addr)
}

struct World {
    now: Time,
    config: Arc<GossipConfig>,
    rng: Xoshiro256PlusPlus,
    nodes: Vec<GossipNode>,
    gone: [bool; PEERS],
    /// The messages in flight, in order, by sender and receiver.
    wires: BTreeMap<(usize, usize), VecDeque<Frame>>,
    incarnation: u64,
    /// Whether no message has been forged or altered so far, and no peer has lost its state.
    honest: bool,
    sent: u64,
    delivered: BTreeSet<(usize, Bytes)>,
}

impl World {
    fn new(seed: u64) -> Self {
        let config = Arc::new(GossipConfig::default());
        let addrs: Vec<Addr> = (0..PEERS).map(|at| peer(at).addr).collect();
        let remembered = Remembered { addrs, incarnation: 1 };
        let mut world = Self {
            now: Time(1_000_000),
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            nodes: (0..PEERS)
                .map(|at| GossipNode::new(config.clone(), peer(at), remembered.clone()))
                .collect(),
            config,
            gone: [false; PEERS],
            wires: BTreeMap::new(),
            incarnation: 1,
            honest: true,
            sent: 0,
            delivered: BTreeSet::new(),
        };
        for at in 0..PEERS {
            world.tell(at, Input::Start);
        }
        world
    }

    fn tell(&mut self, to: usize, input: Input) {
        let mut out = Outbox::default();
        let node = &mut self.nodes[to];
        let before = node.links().set();
        let refused = node.handle(input, self.now, &mut self.rng, &mut out).is_err();
        if refused {
            // A rejected message must have no effect other than outgoing messages. The peer may
            // still notify the sender that they are not neighbours, and run any timers that are
            // due.
            let only_sends = out.effects.iter().all(|effect| matches!(effect, Effect::Send { .. }));
            assert!(only_sends, "who refuses takes nothing on: {:?}", out.effects);
            assert_eq!(node.links().set(), before, "who refuses keeps its links");
        }
        assert!(node.links().len() <= LINKS_MAX);
        let mut neighbours = BTreeSet::new();
        for (_, neighbour) in node.links().iter() {
            assert_ne!(neighbour.peer.id, peer(to).id, "nobody is its own neighbour");
            // A forged message can supply a false address for a neighbour. That neighbour is then
            // listed twice until the false address is found to be unresponsive.
            let Peer { id, addr } = neighbour.peer;
            let fresh = neighbours.insert(if self.honest { (Some(id), None) } else { (None, Some(addr)) });
            assert!(fresh, "{} is a neighbour of {} twice", neighbour.peer, peer(to));
        }
        for effect in out.effects {
            match effect {
                Effect::Send { to: addr, bytes } => {
                    assert!(bytes.len() <= MESSAGE_BYTES_MAX);
                    assert!(Reader::new(&bytes).is_ok(), "what is sent has a tag");
                    if !self.gone[to]
                        && let Some(other) = at(addr)
                    {
                        self.wires.entry((to, other)).or_default().push_back(bytes);
                    }
                }
                Effect::Deliver { payload, .. } => {
                    let fresh = self.delivered.insert((to, payload.clone()));
                    assert!(fresh || !self.honest, "{} got {payload:?} twice", peer(to));
                }
                Effect::Close { to: addr } => {
                    if let Some(other) = at(addr)
                        && !self.gone[other]
                    {
                        while self.arrive(to, other) {}
                        self.tell(other, Input::Unreachable { addr: peer(to).addr, why: Unreachable::Lost });
                    }
                }
                Effect::Remember | Effect::Event(_) => {}
            }
        }
    }

    /// Delivers the oldest message between two peers, if there is one.
    fn arrive(&mut self, from: usize, to: usize) -> bool {
        let Some(bytes) = self.wires.get_mut(&(from, to)).and_then(VecDeque::pop_front) else { return false };
        if self.gone[to] {
            let addr = peer(to).addr;
            self.tell(from, Input::Unreachable { addr, why: Unreachable::Refused });
        } else {
            self.tell(to, Input::Received { from: peer(from), bytes });
        }
        true
    }

    fn settle(&mut self) {
        for _ in 0..200 {
            let Some((&(from, to), _)) = self.wires.iter().find(|(_, queue)| !queue.is_empty()) else {
                return;
            };
            self.arrive(from, to);
        }
    }

    fn pass(&mut self, wait: Duration) {
        let until = self.now + wait;
        let (mut last, mut wakes) = (self.now, 0);
        for _ in 0..300 {
            let next = (0..PEERS)
                .filter(|at| !self.gone[*at])
                .filter_map(|at| Some((self.nodes[at].next_deadline()?, at)))
                .min();
            let Some((deadline, at)) = next.filter(|(deadline, _)| *deadline <= until) else {
                self.now = until;
                return;
            };
            self.now = self.now.max(deadline);
            wakes = if self.now == last { wakes + 1 } else { 0 };
            assert!(wakes < WAKES_AT_ONCE_MAX * PEERS, "{} never sleeps", peer(at));
            last = self.now;
            self.tell(at, Input::Deadline);
        }
    }

    fn cut(&mut self, one: usize, other: usize) {
        for (from, to) in [(one, other), (other, one)] {
            self.wires.remove(&(from, to));
            let addr = peer(to).addr;
            self.tell(from, Input::Unreachable { addr, why: Unreachable::Lost });
        }
    }

    fn step(&mut self, take: &mut Take<'_>) {
        let op = take.byte();
        let one = usize::from(op) % PEERS;
        let other = (one + 1 + usize::from(op / 3) % (PEERS - 1)) % PEERS;
        match op >> 4 {
            0..=2 => drop(self.arrive(one, other)),
            3 | 4 => self.settle(),
            5 | 6 => self.pass(Duration::from_millis(take.number().min(100_000))),
            7 => {
                // Alter the oldest message.
                let changed = self.wires.get_mut(&(one, other)).and_then(VecDeque::front_mut).map(|bytes| {
                    let mut copy = bytes.to_bytes().to_vec();
                    let place = usize::from(take.byte()) % copy.len().max(1);
                    match take.byte() {
                        0 => copy.truncate(place),
                        1 => copy.extend_from_slice(take.bytes(8)),
                        bits => copy[place] ^= bits,
                    }
                    *bytes = Bytes::from(copy).into();
                });
                self.honest &= changed.is_none();
                self.arrive(one, other);
            }
            8 | 9 => {
                // Forge a message from a known or an unknown peer.
                let from = if op & 8 == 0 { peer(other) } else { peer(PEERS) };
                let length = take.number().min(4096) as usize;
                self.honest = false;
                self.tell(
                    one,
                    Input::Received { from, bytes: Bytes::copy_from_slice(take.bytes(length)).into() },
                );
            }
            10 | 11 => {
                self.sent += 1;
                let mut payload = self.sent.to_be_bytes().to_vec();
                payload.resize(8 + usize::from(take.byte()), 0);
                self.tell(one, Input::Broadcast { payload: payload.into() });
            }
            12 => self.cut(one, other),
            13 => {
                // Move the oldest message to the end of its queue. Reordering violates the
                // transport's contract, but must still be harmless.
                if let Some(queue) = self.wires.get_mut(&(one, other)) {
                    queue.rotate_left(queue.len().min(1));
                }
            }
            14 => {
                self.honest = false;
                match op & 3 {
                    0 => self.tell(one, Input::Hail { addrs: vec![peer(other).addr, peer(PEERS).addr] }),
                    1 => {
                        self.tell(one, Input::Leave);
                        self.gone[one] = true;
                    }
                    _ => self.restart(one),
                }
            }
            _ => {
                let why =
                    [Unreachable::Refused, Unreachable::TimedOut, Unreachable::Lost][usize::from(op) % 3];
                let addr = if op & 8 == 0 { peer(other).addr } else { peer(PEERS).addr };
                self.tell(one, Input::Unreachable { addr, why });
            }
        }
    }

    fn restart(&mut self, who: usize) {
        self.wires.retain(|(from, to), _| *from != who && *to != who);
        self.incarnation += 1;
        let addrs = (0..PEERS).map(|at| peer(at).addr).collect();
        let remembered = Remembered { addrs, incarnation: self.incarnation };
        self.nodes[who] = GossipNode::new(self.config.clone(), peer(who), remembered);
        self.gone[who] = false;
        self.tell(who, Input::Start);
    }
}

/// Feeds three nodes genuine, forged and malformed messages in an order chosen by the input. No
/// node may panic, act on a message that it rejected, become its own neighbour, or busy-loop.
/// Unless a message was forged, no node may deliver a broadcast twice.
pub fn gossip_handle(data: &[u8]) {
    let mut take = Take(data);
    let mut world = World::new(u64::from(take.byte()));
    if take.byte() & 1 == 0 {
        // Usually, let the peers discover each other before injecting faults.
        world.settle();
        world.pass(Duration::from_secs(1));
        world.settle();
    }
    for _ in 0..STEPS_MAX {
        if take.0.is_empty() {
            break;
        }
        world.step(&mut take);
    }
    world.settle();
    world.pass(Duration::from_secs(5));
}
