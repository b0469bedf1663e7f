//! A single peer with scripted inputs.

use crate::peers::peer;
use rand::SeedableRng;
use rand::rngs::Xoshiro256PlusPlus;
use skein_gossip::membership::MembershipMessage;
use skein_gossip::node::{GossipConfig, Remembered};
use skein_gossip::wire::Reader;
use skein_gossip::{Addr, Effect, GossipNode, Input, Outbox, Refused, Time};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub const ACTIVE: usize = 5;

/// A peer with its clock and random number generator.
pub struct One {
    pub node: GossipNode,
    pub now: Time,
    pub rng: Xoshiro256PlusPlus,
}

impl One {
    /// Creates peer 1 with `contacts`, and starts it at t = 1 s.
    pub fn knowing(contacts: impl IntoIterator<Item = u32>) -> (Self, Vec<(Addr, MembershipMessage)>) {
        let addrs = contacts.into_iter().map(|number| peer(number).addr).collect();
        let node =
            GossipNode::new(Arc::new(GossipConfig::default()), peer(1), Remembered { addrs, incarnation: 1 });
        let mut one = Self { node, now: Time(1_000_000), rng: Xoshiro256PlusPlus::seed_from_u64(3) };
        let sent = one.handle(Input::Start).1;
        (one, sent)
    }

    /// Peer 1 with its target number of neighbours, peers 2 to 6.
    pub fn settled() -> Self {
        let (mut one, _) = Self::knowing([]);
        (2..2 + ACTIVE as u32).for_each(|number| one.hears(number, &MembershipMessage::Join).0.unwrap());
        assert_eq!(one.node.links().len(), ACTIVE);
        one
    }

    pub fn handle(&mut self, input: Input) -> (Result<(), Refused>, Vec<(Addr, MembershipMessage)>) {
        let mut out = Outbox::default();
        let result = self.node.handle(input, self.now, &mut self.rng, &mut out);
        let sent = out.effects.into_iter().filter_map(|effect| match effect {
            Effect::Send { to, bytes } if bytes.get(0).is_some_and(|tag| tag < 0x20) => {
                let (tag, reader) = Reader::new(&bytes).unwrap();
                Some((to, MembershipMessage::decode(tag, reader).unwrap()))
            }
            _ => None,
        });
        (result, sent.collect())
    }

    pub fn hears(
        &mut self,
        from: u32,
        message: &MembershipMessage,
    ) -> (Result<(), Refused>, Vec<(Addr, MembershipMessage)>) {
        self.handle(Input::Received { from: peer(from), bytes: message.encode() })
    }

    /// Advances the clock, fires timers and returns the messages with their send times. Neighbours
    /// for which `lively` is true send heartbeats twice a second.
    pub fn wait(
        &mut self,
        wait: Duration,
        lively: impl Fn(u32) -> bool,
    ) -> Vec<(Time, Addr, MembershipMessage)> {
        let (end, mut sent) = (self.now + wait, Vec::new());
        let mut beat = self.now;
        while self.now < end {
            let due = self.node.next_deadline().map_or(end, |due| due.max(self.now));
            self.now = due.min(beat).min(end);
            let now = self.now;
            if now == due {
                sent.extend(self.handle(Input::Deadline).1.into_iter().map(|(to, it)| (now, to, it)));
            }
            if now == beat {
                beat = now + Duration::from_millis(500);
                for number in self.neighbours().into_iter().filter(|number| lively(*number)) {
                    sent.extend(
                        self.hears(number, &MembershipMessage::Beat)
                            .1
                            .into_iter()
                            .map(|(to, it)| (now, to, it)),
                    );
                }
            }
        }
        sent
    }

    pub fn neighbours(&self) -> Vec<u32> {
        self.node.links().iter().map(|(_, neighbour)| neighbour.peer.id.0 as u32).collect()
    }

    pub fn contacts(&self) -> BTreeSet<Addr> {
        self.node.membership().contacts().collect()
    }

    /// The state that a rejected message must not change.
    pub fn views(&self) -> (Vec<u32>, BTreeSet<Addr>, usize) {
        (self.neighbours(), self.contacts(), self.node.membership().state_bytes())
    }
}

pub fn known(from: u32, count: usize) -> Vec<Addr> {
    (from..).take(count).map(|number| peer(number).addr).collect()
}
