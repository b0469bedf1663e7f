//! A malicious neighbour that advertises nonexistent peers can do only limited damage.

use crate::peers::peer;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use skein_gossip::membership::{MembershipMessage, WalkGoal};
use skein_gossip::node::{GossipConfig, Remembered};
use skein_gossip::{Addr, Effect, GossipNode, Input, Outbox, Peer, Refused, Time, Unreachable};
use skein_model::HostId;
use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const LIAR: u32 = 2;
const HONEST: [u32; 4] = [3, 4, 5, 6];
/// Peers with this number or higher do not exist.
const NOBODY: u32 = 1_000_000;

/// The peer under attack (peer 1) and the messages that it has sent. It has one malicious neighbour
/// and four honest neighbours.
struct Victim {
    node: GossipNode,
    now: Time,
    rng: Xoshiro256PlusPlus,
    sent: Vec<(Addr, u8)>,
    lies: u32,
}

impl Victim {
    fn new() -> Self {
        let node = GossipNode::new(Arc::new(GossipConfig::default()), peer(1), Remembered::default());
        let rng = Xoshiro256PlusPlus::seed_from_u64(11);
        let mut victim = Self { node, now: Time(1_000_000), rng, sent: Vec::new(), lies: 0 };
        victim.handle(Input::Start).unwrap();
        for number in [LIAR].into_iter().chain(HONEST) {
            victim.hears(number, &MembershipMessage::Join).unwrap();
        }
        victim
    }

    fn handle(&mut self, input: Input) -> Result<(), Refused> {
        let mut out = Outbox::default();
        let result = self.node.handle(input, self.now, &mut self.rng, &mut out);
        self.sent.extend(out.effects.iter().filter_map(|effect| match effect {
            Effect::Send { to, bytes } => Some((*to, bytes.get(0).unwrap())),
            _ => None,
        }));
        result
    }

    fn hears(&mut self, from: u32, message: &MembershipMessage) -> Result<(), Refused> {
        self.handle(Input::Received { from: peer(from), bytes: message.encode() })
    }

    fn fill_the_book(&mut self) {
        // New contacts do not evict existing contacts while there is spare capacity.
        let known = |at: u32| (10_000 + at * 50..10_050 + at * 50).map(|number| peer(number).addr).collect();
        (0..12).for_each(|at| self.hears(HONEST[0], &MembershipMessage::Link { known: known(at) }).unwrap());
        assert_eq!(self.node.membership().contacts().count(), 600);
    }

    /// Restores the malicious neighbour's link after it was dropped.
    fn let_the_liar_back(&mut self) {
        if !self.neighbours().contains(&LIAR) {
            self.hears(LIAR, &MembershipMessage::Neighbour { want: WalkGoal::Two }).unwrap();
        }
    }

    /// The malicious neighbour advertises a nonexistent peer.
    fn lie(&mut self, want: WalkGoal) -> Result<(), Refused> {
        self.lies += 1;
        self.let_the_liar_back();
        let joiner = peer(NOBODY + self.lies);
        self.hears(LIAR, &MembershipMessage::Walk { want, hops: 0, joiner })
    }

    /// Advances the clock. The simulated peers (those numbered below `NOBODY`) send a heartbeat
    /// twice a second, and accept both new and re-established links.
    fn wait(&mut self, wait: Duration) {
        let (end, mut beat) = (self.now + wait, self.now);
        while self.now < end {
            let due = self.node.next_deadline().map_or(end, |due| due.max(self.now));
            self.now = due.min(beat).min(end);
            if self.now == due {
                self.handle(Input::Deadline).unwrap();
            }
            if self.now == beat {
                beat = beat + Duration::from_millis(500);
                for number in self.neighbours().into_iter().filter(|number| *number < NOBODY) {
                    self.hears(number, &MembershipMessage::Beat).unwrap();
                }
            }
            self.answer();
        }
    }

    /// Responds to the victim's dials: honest peers become neighbours, and dials to other addresses
    /// are refused.
    fn answer(&mut self) {
        for _ in 0..64 {
            for (to, tag) in std::mem::take(&mut self.sent) {
                if let Some(number) = (2..10_500).find(|number| peer(*number).addr == to) {
                    if (0x14..=0x15).contains(&tag) {
                        self.hears(number, &MembershipMessage::Link { known: Vec::new() }).ok();
                    }
                } else if self.neighbours().iter().all(|number| peer(*number).addr != to) {
                    self.handle(Input::Unreachable { addr: to, why: Unreachable::Refused }).unwrap();
                }
            }
        }
    }

    fn neighbours(&self) -> Vec<u32> {
        self.node.links().iter().map(|(_, neighbour)| neighbour.peer.id.0 as u32).collect()
    }

    fn true_links(&self) -> usize {
        self.neighbours().into_iter().filter(|number| *number < NOBODY).count()
    }
}

#[test]
fn a_thousand_lies_in_a_row_cost_two_true_links() {
    let mut victim = Victim::new();
    for _ in 0..1_000 {
        victim.lie(WalkGoal::Two).unwrap();
        assert!(victim.true_links() >= 3, "{:?}", victim.neighbours());
    }
    assert_eq!(victim.neighbours().len(), 5);
}

#[test]
fn who_goes_on_lying_is_believed_twice_in_half_a_minute() {
    let mut victim = Victim::new();
    victim.fill_the_book();
    let mut true_links = Vec::new();
    // Two minutes with eight forged walks a second.
    for second in 0..120 {
        for _ in 0..8 {
            victim.lie(WalkGoal::Two).unwrap();
            victim.wait(Duration::from_millis(125));
            true_links.push(victim.true_links().min(5));
        }
        assert!(victim.true_links() >= 3, "second {second}: {:?}", victim.neighbours());
    }
    let mean = true_links.iter().sum::<usize>() as f64 / true_links.len() as f64;
    assert!(mean > 4.5, "{mean} true links on the mean");
    assert!(victim.node.membership().counters().offered > 500, "the others were asked first");
}

#[test]
fn an_honest_joiner_gets_its_link_also_where_somebody_lied_lately() {
    let mut victim = Victim::new();
    victim.lie(WalkGoal::Two).unwrap();
    victim.lie(WalkGoal::Two).unwrap();
    victim.wait(Duration::from_secs(4));
    victim.sent.clear();
    let before: BTreeSet<u32> = victim.neighbours().into_iter().collect();
    let joiner = peer(50);
    victim
        .hears(HONEST[0], &MembershipMessage::Walk { want: WalkGoal::Two, hops: 0, joiner })
        .unwrap_or_else(|_| {
            // A forged walk caused the first honest neighbour to be dropped, so use a different
            // neighbour.
            let another = *before.iter().find(|number| **number < NOBODY).unwrap();
            victim.hears(another, &MembershipMessage::Walk { want: WalkGoal::Two, hops: 0, joiner }).unwrap();
        });
    assert!(!victim.neighbours().contains(&50), "nothing is given up for it yet");
    assert!(victim.sent.contains(&(joiner.addr, 0x00)), "but it is offered a link: {:?}", victim.sent);
    victim.hears(50, &MembershipMessage::Link { known: Vec::new() }).unwrap();
    assert!(victim.neighbours().contains(&50));
    // After 30 seconds, advertised peers are trusted again.
    victim.wait(Duration::from_secs(40));
    let neighbour = victim.neighbours()[0];
    victim
        .hears(neighbour, &MembershipMessage::Walk { want: WalkGoal::Two, hops: 0, joiner: peer(51) })
        .unwrap();
    assert!(victim.neighbours().contains(&51));
}

#[test]
fn a_joiner_under_a_neighbours_name_or_address_is_refused_and_costs_no_link() {
    let mut victim = Victim::new();
    let before = victim.neighbours();
    let false_names = [
        Peer { id: HostId(99), ..peer(HONEST[0]) },
        Peer { addr: peer(99).addr, ..peer(HONEST[0]) },
        Peer { id: HostId(99), ..peer(1) },
    ];
    for joiner in false_names {
        for message in [
            MembershipMessage::Walk { want: WalkGoal::Two, hops: 0, joiner },
            MembershipMessage::Spread { hops: 0, joiner },
        ] {
            assert_matches!(victim.hears(LIAR, &message), Err(Refused::Implausible(_)), "{message:?}");
        }
    }
    assert_eq!(victim.neighbours(), before);
    assert_eq!(victim.node.membership().counters().implausible, 6);
}

#[test]
fn a_neighbour_that_names_thousands_fills_a_part_of_the_address_book() {
    let says: [fn(u32) -> MembershipMessage; 4] = [
        |number| MembershipMessage::Walk { want: WalkGoal::Two, hops: 9, joiner: peer(number) },
        |number| MembershipMessage::Spread { hops: 9, joiner: peer(number) },
        |number| MembershipMessage::Shuffle { hops: 9, count: 8, origin: peer(number).addr },
        |number| MembershipMessage::Link { known: vec![peer(number).addr] },
    ];
    for say in says {
        let mut victim = Victim::new();
        victim.fill_the_book();
        let bytes = victim.node.membership().state_bytes();
        (0..10_000).for_each(|at| victim.hears(LIAR, &say(NOBODY + at)).unwrap());
        let nobody = (0..10_000).map(|at| peer(NOBODY + at).addr).collect::<BTreeSet<Addr>>();
        let believed = victim.node.membership().contacts().filter(|addr| nobody.contains(addr)).count();
        assert!(
            (1..=160).contains(&believed),
            "{believed} lies of {}",
            victim.node.membership().contacts().count()
        );
        assert!(victim.node.membership().counters().names >= 9_000);
        // Allow some growth, because addresses in a different network need a few more bits each.
        assert!(victim.node.membership().state_bytes() <= bytes + 600);
    }
}

#[test]
fn a_neighbour_cannot_have_us_call_thousands_whom_it_names() {
    let mut victim = Victim::new();
    victim.fill_the_book();
    victim.sent.clear();
    for at in 0..9_000 {
        victim.lie(WalkGoal::Two).unwrap();
        victim.let_the_liar_back();
        victim
            .hears(LIAR, &MembershipMessage::Shuffle { hops: 0, count: 64, origin: peer(NOBODY + at).addr })
            .unwrap();
    }
    let called = victim.sent.iter().filter(|(to, _)| (2..7).all(|number| peer(number).addr != *to)).count();
    assert!(called <= 300, "{called} messages to peers that it named, in one second");
    assert!(victim.node.membership().counters().floods > 15_000);
}
