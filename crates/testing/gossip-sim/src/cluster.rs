//! A whole overlay under test, with operations such as join, broadcast and kill.
//!
//! ```
//! use skein_gossip_sim::Cluster;
//! let mut cluster: Cluster = Cluster::new(20, 7);
//! cluster.join_all().settle(30);
//! assert_eq!(cluster.len(), 20);
//! ```

use crate::engine::{Death, Node, Sim};
use crate::gossip_peer::{GossipPeer, World};
use crate::graph::Graph;
use crate::network::Network;
use crate::subject::{Report, Subject, payload};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use skein_gossip::Time;
use skein_model::splitmix::mix;
use std::time::Duration;

/// The interval at which reports are collected, so that they do not accumulate.
const SLICE: Duration = Duration::from_millis(25);

/// Delivery statistics for one broadcast.
#[derive(Clone, Debug)]
pub struct Broadcast {
    /// The sender.
    pub origin: Node,
    /// When the broadcast was sent.
    pub at: Time,
    /// The time of the last delivery.
    pub last: Time,
    /// The maximum hop count to any peer.
    pub hops: u8,
    /// The number of peers reached.
    pub count: usize,
    /// Duplicate deliveries, excluding those where the peer restarted between the two deliveries.
    pub again: usize,
    reached: Vec<u64>,
}

impl Broadcast {
    /// Whether the peer received the broadcast. Always true for the origin.
    pub fn reached(&self, node: Node) -> bool {
        self.reached.get(node.index() / 64).is_some_and(|word| word & 1 << (node.index() % 64) != 0)
    }

    fn mark(&mut self, node: Node) -> bool {
        if self.reached.len() <= node.index() / 64 {
            self.reached.resize(node.index() / 64 + 1, 0);
        }
        let word = &mut self.reached[node.index() / 64];
        let bit = 1 << (node.index() % 64);
        let new = *word & bit == 0;
        *word |= bit;
        new
    }
}

/// A link that one end closed because the neighbour seemed dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dropped {
    /// When the link was closed.
    pub at: Time,
    /// The peer that closed the link.
    pub node: Node,
    /// The other end.
    pub neighbour: Node,
}

/// The result of a query; see [`Report::Answer`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Answer {
    /// When the result arrived.
    pub at: Time,
    /// The initiator.
    pub asker: Node,
    /// The number of peers counted.
    pub counted: usize,
    /// The number of peers known.
    pub known: usize,
    /// The result.
    pub value: f64,
}

/// A set of simulated peers and their statistics. By default, the peers run Skein's gossip
/// protocol.
pub struct Cluster<P: Subject = GossipPeer> {
    /// The underlying simulation, for operations that `Cluster` does not expose.
    pub sim: Sim<P>,
    /// Links closed because of failures; recorded after [`Cluster::watch_drops`].
    pub drops: Vec<Dropped>,
    /// Query results, in arrival order.
    pub answers: Vec<Answer>,
    size: usize,
    runs: Vec<u32>,
    remembered: Vec<Vec<Node>>,
    up_since: Vec<Time>,
    broadcasts: Vec<Broadcast>,
    payload_bytes: usize,
    watch_drops: bool,
    rng: Xoshiro256PlusPlus,
}

impl Cluster {
    /// An overlay of `size` peers with default configuration and network, none of which has joined
    /// yet.
    pub fn new(size: usize, seed: u64) -> Self {
        Self::with(size, seed, Network::default(), World::default())
    }
}

impl<P: Subject> Cluster<P> {
    /// Like [`Cluster::new`], with a given network and shared data.
    pub fn with(size: usize, seed: u64, network: Network, shared: P::Shared) -> Self {
        let mut sim = Sim::new(network, shared, seed);
        sim.reserve(size);
        Self {
            sim,
            drops: Vec::new(),
            answers: Vec::new(),
            size,
            runs: Vec::with_capacity(size),
            remembered: Vec::new(),
            up_since: Vec::with_capacity(size),
            broadcasts: Vec::new(),
            payload_bytes: 64,
            watch_drops: false,
            rng: Xoshiro256PlusPlus::seed_from_u64(mix(seed ^ 0x636C_7573_7465_7200)),
        }
    }

    /// The configured number of peers.
    pub fn len(&self) -> usize {
        self.size
    }

    /// Whether the configured number of peers is zero.
    pub fn is_empty(&self) -> bool {
        self.size == 0
    }

    /// Sets the payload size for subsequent broadcasts, in bytes. The minimum is 4 and the default
    /// is 64.
    pub fn payload_bytes(&mut self, bytes: usize) -> &mut Self {
        self.payload_bytes = bytes;
        self
    }

    /// Starts recording [`Cluster::drops`].
    pub fn watch_drops(&mut self) -> &mut Self {
        self.watch_drops = true;
        self
    }

    /// Joins all peers through the first peer, at 1,000 peers per second.
    pub fn join_all(&mut self) -> &mut Self {
        let over = Duration::from_millis(self.size as u64);
        self.join_over(over)
    }

    /// Joins all remaining peers through the first peer, evenly spaced across the duration `over`.
    pub fn join_over(&mut self, over: Duration) -> &mut Self {
        self.join_missing(over, |_| Node(0))
    }

    /// Joins all remaining peers, each through a random earlier peer, evenly spaced across the
    /// duration `over`.
    pub fn join_through_earlier(&mut self, over: Duration) -> &mut Self {
        self.join_missing(over, |cluster| match cluster.sim.len() {
            0 => Node(0),
            earlier => Node(cluster.rng.random_range(0..earlier as u32)),
        })
    }

    fn join_missing(&mut self, over: Duration, contact: impl Fn(&mut Self) -> Node) -> &mut Self {
        let begin = self.now();
        let missing = self.size - self.sim.len().min(self.size);
        for at in 0..missing {
            self.run_until(begin + over.mul_f64(at as f64 / missing as f64));
            let contact = contact(self);
            self.join(contact);
        }
        self.run_until(begin + over);
        self
    }

    /// Adds a peer that joins through a contact.
    pub fn join(&mut self, contact: Node) -> Node {
        let node = Node(self.sim.len() as u32);
        self.runs.push(0);
        self.up_since.push(self.now());
        let contacts = if contact == node { Vec::new() } else { vec![contact] };
        let peer = P::create(self.sim.shared_mut(), node, 0, &contacts);
        self.sim.add(peer)
    }

    /// Advances time by this many seconds.
    pub fn settle(&mut self, seconds: u64) -> &mut Self {
        self.run(Duration::from_secs(seconds))
    }

    /// Advances time.
    pub fn run(&mut self, wait: Duration) -> &mut Self {
        self.run_until(self.now() + wait)
    }

    /// Advances time to `until`.
    pub fn run_until(&mut self, until: Time) -> &mut Self {
        while self.now() < until {
            let slice = (self.now() + SLICE).min(until);
            self.sim.run_until(slice);
            self.absorb();
        }
        self
    }

    /// Advances time until `done` returns true, polling at the interval `every`. Returns the
    /// elapsed time, or `None` if it exceeds `most`.
    pub fn run_while_not(
        &mut self,
        every: Duration,
        most: Duration,
        mut done: impl FnMut(&Self) -> bool,
    ) -> Option<Duration> {
        let begin = self.now();
        loop {
            if done(self) {
                return Some(self.now().since(begin));
            }
            if self.now().since(begin) >= most {
                return None;
            }
            self.run(every);
        }
    }

    /// The current time.
    pub fn now(&self) -> Time {
        self.sim.now()
    }

    /// Sends a broadcast from a peer and returns its number for [`Cluster::sent`]. A dead peer
    /// sends nothing.
    pub fn broadcast(&mut self, from: Node) -> usize {
        let number = self.broadcasts.len();
        let now = self.now();
        let mut broadcast =
            Broadcast { origin: from, at: now, last: now, hops: 0, count: 0, again: 0, reached: Vec::new() };
        broadcast.mark(from);
        self.broadcasts.push(broadcast);
        let payload = payload(number as u32, self.payload_bytes);
        self.sim.act(from, |peer, io| peer.broadcast(payload, io));
        self.absorb();
        number
    }

    /// The current delivery statistics for a broadcast.
    pub fn sent(&self, number: usize) -> &Broadcast {
        &self.broadcasts[number]
    }

    /// All broadcasts so far, ordered by number.
    pub fn broadcasts(&self) -> &[Broadcast] {
        &self.broadcasts
    }

    /// Returns the number of peers that have been up continuously since `margin` before the
    /// broadcast, and how many of those peers did not receive the broadcast.
    pub fn missed(&self, number: usize, margin: Duration) -> (usize, usize) {
        let broadcast = &self.broadcasts[number];
        let stable = self.sim.live().filter(|(node, _)| self.up_since[node.index()] + margin <= broadcast.at);
        stable.fold((0, 0), |(all, missed), (node, _)| {
            (all + 1, missed + usize::from(!broadcast.reached(node)))
        })
    }

    /// Starts a query for the link count across all peers. The result is added to
    /// [`Cluster::answers`]. Returns `false` if the peer cannot start a query.
    pub fn ask_links(&mut self, from: Node, within: Duration) -> bool {
        let asked = self.sim.act(from, |peer, io| peer.ask_links(within, io)).unwrap_or(false);
        self.absorb();
        asked
    }

    /// Publishes a node attribute about a peer; see [`Subject::say`].
    pub fn say(&mut self, node: Node, version: u32, bytes: usize) -> bool {
        let said = self.sim.act(node, |peer, io| peer.say(version, bytes, io)).unwrap_or(false);
        self.absorb();
        said
    }

    /// Kills a peer.
    pub fn kill(&mut self, node: Node, death: Death) -> &mut Self {
        if let Some(peer) = self.sim.get(node) {
            let remembered = peer.remembered();
            if self.remembered.len() <= node.index() {
                self.remembered.resize(node.index() + 1, Vec::new());
            }
            self.remembered[node.index()] = remembered;
            self.sim.kill(node, death);
        }
        self
    }

    /// Kills a random fraction of the live peers at the same moment.
    pub fn kill_part(&mut self, part: f64, death: Death) -> &mut Self {
        let live = self.live();
        self.kill_some(live, part, death)
    }

    /// Like [`Cluster::kill_part`], but spares one peer.
    pub fn kill_part_but(&mut self, part: f64, death: Death, spared: Node) -> &mut Self {
        let mut live = self.live();
        live.retain(|node| *node != spared);
        self.kill_some(live, part, death)
    }

    fn kill_some(&mut self, mut live: Vec<Node>, part: f64, death: Death) -> &mut Self {
        let count = (live.len() as f64 * part).round() as usize;
        for _ in 0..count {
            let at = self.rng.random_range(0..live.len());
            let node = live.swap_remove(at);
            // These peers are not restarted, so their contacts need not be saved.
            self.sim.kill(node, death);
        }
        self
    }

    /// Makes a peer leave gracefully and stop.
    pub fn leave(&mut self, node: Node) -> &mut Self {
        self.sim.act(node, |peer, io| peer.leave(io));
        self.absorb();
        self.sim.kill(node, Death::Refusing);
        self
    }

    /// Restarts a dead peer with its saved contacts plus `contact`.
    pub fn restart(&mut self, node: Node, contact: Node) -> &mut Self {
        let at = node.index();
        let mut contacts = self.remembered.get_mut(at).map(std::mem::take).unwrap_or_default();
        if !contacts.contains(&contact) {
            contacts.push(contact);
        }
        self.runs[at] += 1;
        self.up_since[at] = self.now();
        let peer = P::create(self.sim.shared_mut(), node, self.runs[at], &contacts);
        self.sim.restart(node, peer);
        self
    }

    /// Adds `extra` latency to every message to or from a peer.
    pub fn slow(&mut self, node: Node, extra: Duration) -> &mut Self {
        self.sim.slow(node, extra);
        self
    }

    /// Partitions the network; `side` returns the group of a peer.
    pub fn partition(&mut self, side: impl Fn(Node) -> u8) -> &mut Self {
        (0..self.sim.len() as u32).for_each(|at| self.sim.isolate(Node(at), side(Node(at))));
        self
    }

    /// Heals the partition.
    pub fn heal(&mut self) -> &mut Self {
        self.partition(|_| 0)
    }

    /// The live peers in ascending order.
    pub fn live(&self) -> Vec<Node> {
        self.sim.live().map(|(node, _)| node).collect()
    }

    /// A random live peer.
    ///
    /// # Panics
    ///
    /// Panics if all peers are dead.
    pub fn any(&mut self) -> Node {
        for _ in 0..100 {
            let node = Node(self.rng.random_range(0..self.sim.len() as u32));
            if self.sim.get(node).is_some() {
                return node;
            }
        }
        let live = self.live();
        live[self.rng.random_range(0..live.len())]
    }

    /// A random number generator for the test's own use.
    pub fn rng(&mut self) -> &mut Xoshiro256PlusPlus {
        &mut self.rng
    }

    /// When the peer last started.
    pub fn up_since(&self, node: Node) -> Time {
        self.up_since[node.index()]
    }

    /// Returns the overlay graph of the live peers, and the mapping from vertices to nodes. Links
    /// to dead peers are omitted.
    pub fn graph(&self) -> (Graph, Vec<Node>) {
        let live = self.live();
        let mut numbers = vec![u32::MAX; self.sim.len()];
        live.iter().enumerate().for_each(|(at, node)| numbers[node.index()] = at as u32);
        let mut neighbours = Vec::new();
        let graph = Graph::new(self.sim.live().map(|(_, peer)| {
            neighbours.clear();
            peer.neighbours(&mut neighbours);
            let known = neighbours.iter().filter_map(|node| numbers.get(node.index()).copied());
            known.filter(|number| *number != u32::MAX).collect::<Vec<_>>()
        }));
        (graph, live)
    }

    /// The component sizes of the graph in which two live peers are connected if one of them
    /// remembers the other, largest first.
    pub fn acquainted(&self) -> Vec<usize> {
        let live = self.live();
        let known = self.sim.live().map(|(_, peer)| {
            let known = peer.remembered().into_iter();
            known.filter_map(|node| live.binary_search(&node).ok().map(|at| at as u32)).collect::<Vec<_>>()
        });
        Graph::new(known).components()
    }

    /// Sizes of the components of the live overlay, largest first.
    pub fn components(&self) -> Vec<usize> {
        self.graph().0.components()
    }

    /// How long a flood from `origin` over the current links would take to reach the last peer, in
    /// microseconds. This is a lower bound for any broadcast. Only peers for which `counts` returns
    /// true are considered.
    pub fn bound(&self, origin: Node, counts: impl Fn(Node) -> bool) -> u64 {
        let (graph, live) = self.graph();
        let Some(source) = live.iter().position(|node| *node == origin) else { return 0 };
        let delay = |from: u32, to: u32| self.sim.delay(live[from as usize], live[to as usize]);
        let times = graph.flood(source as u32, delay);
        times
            .iter()
            .zip(&live)
            .filter(|(_, node)| counts(**node))
            .filter_map(|(time, _)| *time)
            .max()
            .unwrap_or(0)
    }

    fn absorb(&mut self) {
        for (at, node, report) in self.sim.take_reports() {
            match report {
                Report::Delivered { number, hops } => {
                    let Some(broadcast) = self.broadcasts.get_mut(number as usize) else { continue };
                    if broadcast.mark(node) {
                        broadcast.count += 1;
                        broadcast.last = at;
                        broadcast.hops = broadcast.hops.max(hops);
                    } else if self.up_since[node.index()] < broadcast.at {
                        broadcast.again += 1;
                    }
                }
                Report::LinkDown(neighbour) if self.watch_drops => {
                    self.drops.push(Dropped { at, node, neighbour });
                }
                Report::LinkUp(_) | Report::LinkDown(_) => {}
                Report::Answer { counted, known, value } => {
                    self.answers.push(Answer { at, asker: node, counted, known, value });
                }
            }
        }
    }
}
