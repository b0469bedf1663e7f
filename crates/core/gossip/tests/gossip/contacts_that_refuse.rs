//! Tests a peer whose contacts are mostly dead. A naive implementation of the published protocols
//! can leave such a peer isolated forever: refused dials end the search for neighbours, unanswered
//! requests occupy slots in the active view, and an empty view stops the shuffles.

use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use skein_gossip::node::{GossipConfig, Remembered};
use skein_gossip::{Addr, Effect, GossipNode, Input, Outbox, Peer, Time, Unreachable};
use skein_model::HostId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

const TRIP: Duration = Duration::from_millis(50);
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);

fn addr(at: u16) -> Addr {
    let [high, low] = at.to_be_bytes();
    SocketAddr::from((Ipv4Addr::new(10, 0, high, low), 7_400)).into()
}

/// The outcome of dialling a dead contact.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Gone {
    /// The connection is refused immediately.
    Refuses,
    /// There is no response.
    IsSilent,
}

/// A peer that knows 200 dead addresses, and one more at which a second peer may be running.
struct World {
    now: Time,
    rng: Xoshiro256PlusPlus,
    peers: Vec<(Peer, GossipNode)>,
    up: bool,
    gone: Gone,
    /// In-flight inputs, with their delivery time and recipient.
    due: BTreeMap<(Time, u64), (usize, Input)>,
    tick: u64,
    /// The addresses dialled by the first peer, and the time of its last dial.
    tried: BTreeSet<Addr>,
    last_try: Time,
}

const FRIEND: u16 = 201;

impl World {
    fn new(gone: Gone, friend_up: bool) -> Self {
        let mut addrs: Vec<Addr> = (1..=200).map(addr).collect();
        addrs.push(addr(FRIEND));
        let config = std::sync::Arc::new(GossipConfig::default());
        let loner = Peer { id: HostId(1), addr: addr(1_000) };
        let friend = Peer { id: HostId(2), addr: addr(FRIEND) };
        let remembered = Remembered { addrs, incarnation: 1 };
        let nothing = Remembered { addrs: Vec::new(), incarnation: 1 };
        let mut world = Self {
            now: Time(1_000_000),
            rng: Xoshiro256PlusPlus::seed_from_u64(11),
            peers: vec![
                (loner, GossipNode::new(config.clone(), loner, remembered)),
                (friend, GossipNode::new(config, friend, nothing)),
            ],
            up: friend_up,
            gone,
            due: BTreeMap::new(),
            tick: 0,
            tried: BTreeSet::new(),
            last_try: Time(0),
        };
        world.handle(0, Input::Start);
        world.handle(1, Input::Start);
        world
    }

    fn after(&mut self, wait: Duration, to: usize, input: Input) {
        self.tick += 1;
        self.due.insert((self.now + wait, self.tick), (to, input));
    }

    fn handle(&mut self, to: usize, input: Input) {
        let mut out = Outbox::default();
        let (me, node) = &mut self.peers[to];
        let me = *me;
        // Rejected inputs do not matter here, because all peers are honest.
        let _ = node.handle(input, self.now, &mut self.rng, &mut out);
        let mut dialled = BTreeSet::new();
        for effect in out.effects {
            let Effect::Send { to: addr, bytes } = effect else { continue };
            if to == 0 {
                self.tried.insert(addr);
                self.last_try = self.now;
            }
            let other = 1 - to;
            if self.peers[other].0.addr == addr && self.up {
                self.after(TRIP, other, Input::Received { from: me, bytes });
            } else if dialled.insert(addr) {
                let (wait, why) = match self.gone {
                    Gone::Refuses => (TRIP * 2, Unreachable::Refused),
                    Gone::IsSilent => (DIAL_TIMEOUT, Unreachable::TimedOut),
                };
                self.after(wait, to, Input::Unreachable { addr, why });
            }
        }
    }

    fn run(&mut self, wait: Duration) {
        let until = self.now + wait;
        loop {
            let arrival = self.due.first_key_value().map(|((at, _), _)| *at);
            let woken = (0..if self.up { 2 } else { 1 })
                .filter_map(|at| Some((self.peers[at].1.next_deadline()?, at)))
                .min();
            match (arrival, woken) {
                (Some(at), _) if at <= until && woken.is_none_or(|(deadline, _)| at <= deadline) => {
                    self.now = self.now.max(at);
                    if let Some((_, (to, input))) = self.due.pop_first() {
                        self.handle(to, input);
                    }
                }
                (_, Some((deadline, to))) if deadline <= until => {
                    self.now = self.now.max(deadline);
                    self.handle(to, Input::Deadline);
                }
                _ => break,
            }
        }
        self.now = until;
    }

    fn linked(&self) -> bool {
        self.peers.iter().all(|(_, node)| node.links().len() == 1)
    }
}

#[test]
fn two_hundred_refused_dials_do_not_keep_a_peer_from_the_one_contact_that_lives() {
    let mut world = World::new(Gone::Refuses, true);
    world.run(Duration::from_secs(5));
    assert!(world.linked(), "tried {} contacts", world.tried.len());
}

// Unresponsive contacts delay every round. A joining peer tries only a few at a time, about three
// per second, because several successful joins would give it too many links.
#[test]
fn two_hundred_silent_contacts_do_not_keep_a_peer_from_the_one_that_lives() {
    let mut world = World::new(Gone::IsSilent, true);
    world.run(Duration::from_secs(80));
    assert!(world.linked(), "tried {} contacts", world.tried.len());
}

#[test]
fn a_peer_alone_tries_every_contact_and_goes_on_trying() {
    for gone in [Gone::Refuses, Gone::IsSilent] {
        let mut world = World::new(gone, false);
        world.run(Duration::from_secs(80));
        assert_eq!(world.tried.len(), 201, "{gone:?}");
        for minute in 0..10 {
            let before = world.now;
            world.run(Duration::from_secs(60));
            assert!(world.last_try > before, "{gone:?}: nothing tried in minute {minute}");
        }
        assert!(world.peers[0].1.links().is_empty());
    }
}

#[test]
fn a_peer_alone_for_an_hour_is_in_soon_after_somebody_comes_back() {
    for (gone, soon) in [(Gone::Refuses, 45), (Gone::IsSilent, 180)] {
        let mut world = World::new(gone, false);
        world.run(Duration::from_secs(3_600));
        world.up = true;
        world.run(Duration::from_secs(soon));
        assert!(world.linked(), "{gone:?}");
    }
}

#[test]
fn an_hour_alone_adds_nothing_to_what_a_peer_holds() {
    let mut world = World::new(Gone::Refuses, false);
    world.run(Duration::from_secs(120));
    let before = world.peers[0].1.state_bytes();
    world.run(Duration::from_secs(3_600));
    assert_eq!(world.peers[0].1.state_bytes(), before);
}
