//! Overlay membership with HyParView (Leitão, Pereira, Rodrigues, DSN 2007), with newcomers
//! inserted into existing links.
//!
//! As in the paper, each peer keeps a small symmetric active view ([`Links`]) and a larger passive
//! view that is refreshed by shuffles. This implementation differs as follows:
//!
//! * **A newcomer gets two links by splitting an existing link** (Law and Siu, "Distributed
//!   construction of random expander networks", INFOCOM 2003). A random walk that looks for two
//!   links ends at some peer. That peer drops a random neighbour, refers it to the newcomer, and
//!   also links to the newcomer. Every existing peer keeps the same number of links, so none needs
//!   to find a replacement. The result is a random regular graph, regardless of which peer the
//!   newcomer contacted first.
//! * **A single link** is found by a walk that stops at the first peer that either has too few
//!   links or has a surplus link to hand over. If the walk finds neither, its final peer accepts a
//!   surplus link. The number of peers with a surplus link therefore stabilises at the point where
//!   about half of these walks succeed, and no peer stays below its target.
//! * **Two surplus links** are removed by introducing two neighbours to each other. A peer *moves*
//!   within the overlay by inserting itself into a link elsewhere and then dropping its surplus
//!   links. Moves merge the two sides of a healed partition. They also randomise the overlay when
//!   many peers have started simultaneously and linked only to nearby peers.
//! * **The passive view is the front of an address book** of a few hundred contacts; see [`book`].
#![allow(clippy::module_name_repetitions)]

use crate::addr::{Addr, Peer};
use crate::io::{Down, Effect, GossipEvent, Outbox, Refused, Unreachable};
use crate::links::{LINKS_MAX, Link, LinkSet, Links, Neighbour};
use crate::time::Time;
use crate::wire::{Frame, Reader};
use book::Book;
pub use config::MembershipConfig;
pub use message::{ADDRS_MAX, HOPS_MAX, MembershipMessage, WalkGoal};
use rand::{Rng, RngExt};
use std::sync::Arc;

mod book;
mod config;
mod liveness;
mod message;
mod refill;
mod shuffle;
mod walks;
mod word;

#[cfg(test)]
mod tests;

/// The number of recent former neighbours that are remembered.
const PAST: usize = 6;

/// Membership counters since the process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MembershipCounters {
    /// Links that came up.
    pub links_up: u32,
    /// Links that went down, for any reason.
    pub links_down: u32,
    /// Neighbours declared dead because they fell silent.
    pub silent: u32,
    /// Neighbours whose connection broke.
    pub lost: u32,
    /// Link requests sent to contacts.
    pub dials: u32,
    /// Links dropped so that another peer could be inserted between their ends.
    pub entered: u32,
    /// Pairs of neighbours introduced to each other to remove surplus links.
    pub introduced: u32,
    /// Messages dropped because of the rate limit.
    pub floods: u32,
    /// Neighbour-only messages from peers that are not neighbours.
    pub strangers: u32,
    /// Messages that were late or unsolicited.
    pub stale: u32,
    /// Messages that were internally inconsistent.
    pub implausible: u32,
    /// Messages that could not be decoded.
    pub malformed: u32,
    /// Referred peers that were offered a link instead of being linked immediately.
    pub offered: u32,
    /// Contacts ignored because their sender had used up its quota of new contacts.
    pub names: u32,
}

/// The context of one step.
pub(crate) struct Step<'a> {
    pub(crate) now: Time,
    pub(crate) rng: &'a mut dyn Rng,
    pub(crate) me: Peer,
    pub(crate) out: &'a mut Outbox,
}

/// A link came up or went down; the node passes these on after each step.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Change {
    Up(Link),
    Down(Link, Neighbour),
}

/// The active and passive views of one peer.
///
/// Fields are ordered so that the data read for every message is in adjacent cache lines, because
/// memory latency dominates the cost of simulating thousands of peers.
#[derive(Debug)]
#[repr(C)]
pub struct Membership {
    config: Arc<MembershipConfig>,
    phase: Phase,
    /// Neighbours that were probed and have not responded yet.
    probed: LinkSet,
    /// Neighbours that were referred by other peers and have not yet sent a message.
    unproven: LinkSet,
    links: Links,
    /// A lower bound on the next heartbeat, probe or link timeout.
    beat_due: Time,
    /// This peer.
    pub(crate) me: Peer,
    refill: refill::Refill,
    shuffle: shuffle::Shuffling,
    changes: Vec<Change>,
    word: word::Word,
    book: Book,
    /// The number of requested links that are not yet up, and how long to wait for them.
    expected: u8,
    expected_until: Time,
    /// Recent former neighbours. They may send neighbour-only messages until they learn that the
    /// link is down. Each entry holds the low bits of the ID and its expiry in milliseconds.
    past: [(u32, u32); PAST],
    /// The start of the current one-second rate-limit window, in milliseconds, and the number of
    /// messages served in that window.
    served_since: u32,
    served: u32,
    /// The majority vote counter for `busiest`; see `serve`.
    surplus: u32,
    /// The link that sent the majority of messages in this window, if any. [`LINKS_MAX`] represents
    /// all non-neighbours.
    busiest: u8,
    /// The number of contacts learnt since the application was last asked to save them.
    news: u16,
    counters: MembershipCounters,
}

/// Whether this tag belongs to a membership message.
pub(crate) fn is_tag(tag: u8) -> bool {
    tag < 0x20
}

/// Builds a `Membership::past` entry from a peer and an expiry time.
fn past(peer: Peer, at: Time) -> (u32, u32) {
    (peer.id.0 as u32, (at.0 / 1000) as u32)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    New,
    /// The peer has had no link since it started.
    Outside,
    /// The peer has links, but has never reached the target number.
    Inside,
    Settled,
    Left,
}

impl Membership {
    /// Creates the state for a peer that has not started yet. `remembered` holds addresses from the
    /// configuration and the previous run.
    pub fn new(config: Arc<MembershipConfig>, me: Peer, remembered: &[Addr]) -> Self {
        let config = config.within_bounds();
        let mut book = Book::new(me.addr.port());
        let limits = config.limits();
        remembered.iter().filter(|addr| **addr != me.addr).for_each(|addr| book.recall(*addr, limits));
        Self {
            config,
            me,
            links: Links::default(),
            book,
            changes: Vec::new(),
            phase: Phase::New,
            probed: LinkSet::default(),
            unproven: LinkSet::default(),
            beat_due: Time(u64::MAX),
            refill: refill::Refill::default(),
            shuffle: shuffle::Shuffling::default(),
            expected: 0,
            expected_until: Time::default(),
            past: [(0, 0); PAST],
            served: 0,
            served_since: 0,
            surplus: 0,
            busiest: 0,
            word: word::Word::default(),
            news: 0,
            counters: MembershipCounters::default(),
        }
    }

    /// The active view.
    pub fn links(&self) -> &Links {
        &self.links
    }

    /// The passive view.
    pub fn passive(&self) -> impl Iterator<Item = Addr> {
        self.book.passive()
    }

    /// All contacts, starting with the passive view and ending with the doubtful contacts.
    pub fn contacts(&self) -> impl Iterator<Item = Addr> {
        self.book.iter()
    }

    /// The addresses to save for the next startup: neighbours first, then contacts in
    /// [`Self::contacts`] order.
    pub fn remember(&self) -> Vec<Addr> {
        let neighbours = self.links.iter().map(|(_, neighbour)| neighbour.peer.addr);
        let others = self.book.iter().filter(|addr| self.links.find_addr(*addr).is_none());
        neighbours.chain(others).collect()
    }

    /// The counters.
    pub fn counters(&self) -> &MembershipCounters {
        &self.counters
    }

    /// Inline and heap memory usage in bytes, excluding the shared configuration.
    pub fn state_bytes(&self) -> usize {
        let inline = size_of::<Self>() - size_of::<Links>() - size_of::<Book>();
        inline
            + self.links.state_bytes()
            + self.book.state_bytes()
            + self.changes.capacity() * size_of::<Change>()
    }

    pub(crate) fn start(&mut self, step: &mut Step<'_>) {
        self.phase = Phase::Outside;
        self.start_shuffling(step);
        self.tend(step);
    }

    /// Adds contacts supplied by the application.
    pub(crate) fn hail(&mut self, addrs: &[Addr], step: &mut Step<'_>) {
        for addr in addrs {
            self.hear_of(*addr, step);
            self.book.trust(*addr);
        }
        self.refill.hurry();
        self.tend(step);
    }

    /// Leaves the overlay. Neighbours are introduced to each other in pairs, so that they need not
    /// look for replacement links.
    pub(crate) fn leave(&mut self, step: &mut Step<'_>) {
        let mut link = self.links.iter().map(|(link, _)| link).collect::<Vec<_>>().into_iter();
        while let Some(one) = link.next() {
            let other = link.next().and_then(|other| self.take_down(other, Down::Dropped, step));
            if let Some(one) = self.take_down(one, Down::Dropped, step) {
                self.say_goodbye(one.peer, other.map(|it| it.peer), step);
            }
            if let Some(other) = other {
                self.say_goodbye(other.peer, None, step);
            }
        }
        self.phase = Phase::Left;
    }

    fn say_goodbye(&mut self, peer: Peer, instead: Option<Peer>, step: &mut Step<'_>) {
        self.send(peer.addr, &MembershipMessage::Leave { instead }, step);
        step.out.effects.push(Effect::Close { to: peer.addr });
    }

    /// Whether [`Self::leave`] was called.
    pub(crate) fn has_left(&self) -> bool {
        self.phase == Phase::Left
    }

    /// When to call [`Self::deadline`].
    pub fn next_deadline(&self) -> Option<Time> {
        match self.phase {
            Phase::New | Phase::Left => None,
            Phase::Outside | Phase::Inside | Phase::Settled => {
                let refill = self.refill.due().unwrap_or(Time(u64::MAX));
                Some(self.beat_due.min(refill).min(self.shuffle.due()))
            }
        }
    }

    /// Processes expired timers. Returns a count `n`: the first `n` messages queued by this call
    /// already have their send times recorded, so the caller can skip [`Self::sent`] for them.
    pub(crate) fn deadline(&mut self, step: &mut Step<'_>) -> usize {
        let emitted = if self.beat_due <= step.now { self.look_at_links(step) } else { 0 };
        if self.shuffle.due() <= step.now {
            self.shuffle_if_due(step);
            self.mend_if_due(step);
        }
        self.tend(step);
        emitted
    }

    /// Handles a message with a tag from `0x00` to `0x1F`.
    pub(crate) fn handle(
        &mut self,
        from: Peer,
        tag: u8,
        reader: Reader,
        step: &mut Step<'_>,
    ) -> Result<(), Refused> {
        let message = MembershipMessage::decode(tag, reader)?;
        let link = self.links.find(from);
        let result = match message {
            MembershipMessage::Beat | MembershipMessage::Probe if link.is_none() => self.adopt(from, step),
            MembershipMessage::Beat => Ok(()),
            MembershipMessage::Probe => {
                self.send(from.addr, &MembershipMessage::Beat, step);
                Ok(())
            }
            MembershipMessage::Join => self.handle_join(from, step),
            MembershipMessage::Spread { hops, joiner } => self.handle_spread(from, link, hops, joiner, step),
            MembershipMessage::Walk { want, hops, joiner } => {
                self.handle_walk(from, link, want, hops, joiner, step)
            }
            MembershipMessage::Neighbour { want } => self.handle_neighbour(from, want, step),
            MembershipMessage::Link { known } => self.handle_link(from, link, &known, step),
            MembershipMessage::Unlink { instead } => self.handle_unlink(from, link, instead, false, step),
            MembershipMessage::Leave { instead } => self.handle_unlink(from, link, instead, true, step),
            MembershipMessage::Shuffle { hops, count, origin } => {
                self.handle_shuffle(from, link, hops, count, origin, step)
            }
            MembershipMessage::Offer { known } => self.handle_offer(from, &known, step),
            MembershipMessage::Return { known } => self.handle_return(from, link, &known, step),
        };
        self.tend(step);
        result
    }

    /// Increments the counter for a rejection reason.
    pub(crate) fn note(&mut self, refused: &Refused) {
        let counters = &mut self.counters;
        match refused {
            Refused::Malformed(_) => counters.malformed += 1,
            Refused::UnknownSender(_) => counters.strangers += 1,
            Refused::Implausible(_) => counters.implausible += 1,
            Refused::Stale => counters.stale += 1,
            Refused::Flood => counters.floods += 1,
            Refused::TooLarge { .. } | Refused::TooMany { .. } => {}
        }
    }

    /// Handles an unreachable peer or a lost connection.
    pub(crate) fn unreachable(&mut self, addr: Addr, why: Unreachable, step: &mut Step<'_>) {
        match self.links.find_addr(addr) {
            Some(link) => {
                self.counters.lost += 1;
                self.mourn(link, Down::Lost, step);
            }
            // Ignore a closed connection to a non-neighbour. Such connections are routinely closed
            // once their exchange is complete.
            None if why == Unreachable::Lost => {}
            None => self.dial_failed(addr, why),
        }
        self.tend(step);
    }

    /// Handles a neighbour-only message from a non-neighbour. Replies that there is no link, so
    /// that the sender does not keep a half-open link forever.
    pub(crate) fn disown(&mut self, from: Peer, step: &mut Step<'_>) -> Refused {
        if self.is_past(from, step.now) {
            return Refused::Stale;
        }
        if self.serve(None, step.now).is_ok() {
            self.send(from.addr, &MembershipMessage::Unlink { instead: None }, step);
        }
        Refused::UnknownSender(from)
    }

    /// Takes the link changes that the other components have not seen yet, in order.
    pub(crate) fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.changes)
    }

    /// Whether [`Self::take_changes`] would return any changes.
    pub(crate) fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    /// Fast path for a heartbeat, by far the most frequent message: records that the sender is
    /// alive and changes no deadline. Returns `false` if the message needs the full path; in that
    /// case nothing has changed.
    #[inline]
    pub(crate) fn take_beat(&mut self, from: Peer, bytes: &Frame, now: Time) -> bool {
        // The fast path is safe only if this peer has enough links and is not searching for more.
        let settled = self.phase == Phase::Settled && self.links.len() >= self.config.active;
        settled && MembershipMessage::is_beat(bytes) && self.heard(from, now).is_some()
    }

    /// Prefetches the state needed for a heartbeat; see
    /// [`GossipNode::touch`](crate::GossipNode::touch).
    #[inline]
    pub(crate) fn touch(&self) -> u64 {
        self.phase as u64 ^ self.links.touch()
    }

    /// Prefetches the additional state needed for other messages and for timers.
    #[inline]
    pub(crate) fn touch_rest(&self) -> u64 {
        self.beat_due.0 ^ self.me.id.0 ^ self.changes.len() as u64
    }

    /// Prefetches heap data.
    #[inline]
    pub(crate) fn touch_behind(&self, tag: Option<u8>) -> u64 {
        if tag.is_some_and(MembershipMessage::names_others) { self.book.touch() } else { 0 }
    }

    fn send(&mut self, to: Addr, message: &MembershipMessage, step: &mut Step<'_>) {
        step.out.send(to, message.encode());
    }

    /// Adds a contact, unless it is already known or is this peer's own address.
    fn hear_of(&mut self, addr: Addr, step: &mut Step<'_>) {
        if addr != step.me.addr && !self.book.has(addr) {
            self.take_in(addr, step);
        }
    }

    /// Adds a contact that is not known yet.
    fn take_in(&mut self, addr: Addr, step: &mut Step<'_>) {
        if self.book.take_in(addr, self.config.limits(), step.rng) {
            self.news = self.news.saturating_add(1);
            if self.links.find_addr(addr).is_some() {
                self.book.not_passive(addr);
            }
        }
    }

    /// Adds a neighbour and reports the new link.
    fn bring_up(&mut self, peer: Peer, step: &mut Step<'_>) -> Option<Link> {
        // Reject a link to this peer itself, or to an ID or address that already has a link. The
        // check is needed because a walk message can contain any ID and address.
        let same = |other: Peer| other.id == peer.id || other.addr == peer.addr;
        if same(step.me) || self.links.iter().any(|(_, neighbour)| same(neighbour.peer)) {
            return None;
        }
        let link = self.links.insert(peer, step.now)?;
        self.probed.remove(link);
        self.hear_of(peer.addr, step);
        self.book.trust(peer.addr);
        self.book.not_passive(peer.addr);
        self.expected = self.expected.saturating_sub(1);
        if self.phase == Phase::Outside {
            // The first link proves that the join succeeded, although the contact that handled it
            // may not have replied directly. Mark all contacts as trusted again.
            self.book.trust_all();
            self.phase = Phase::Inside;
        }
        if self.phase == Phase::Inside && self.links.len() >= self.config.active {
            self.phase = Phase::Settled;
        }
        self.beat_due = self.beat_due.min(step.now + self.config.beat);
        self.counters.links_up += 1;
        self.changes.push(Change::Up(link));
        step.out.effects.push(Effect::Event(GossipEvent::LinkUp(peer)));
        Some(link)
    }

    /// Removes a neighbour and reports it.
    fn take_down(&mut self, link: Link, why: Down, step: &mut Step<'_>) -> Option<Neighbour> {
        let neighbour = self.links.remove(link)?;
        self.link_ended(link, why, step.now);
        self.past.rotate_right(1);
        self.past[0] = past(neighbour.peer, step.now + self.config.walk_wait);
        self.counters.links_down += 1;
        self.changes.push(Change::Down(link, neighbour));
        step.out.effects.push(Effect::Event(GossipEvent::LinkDown { peer: neighbour.peer, why }));
        Some(neighbour)
    }

    /// Whether the peer was a neighbour until recently and may not know that the link is down.
    fn is_past(&self, peer: Peer, now: Time) -> bool {
        let (peer, now) = past(peer, now);
        // Times wrap around every 49 days, so compare the remaining duration, which is small.
        let most = self.config.walk_wait.as_millis() as u32;
        self.past.iter().any(|(id, until)| *id == peer && (1..=most).contains(&until.wrapping_sub(now)))
    }

    /// A random link that is not in `but`.
    fn any_link(&self, but: LinkSet, step: &mut Step<'_>) -> Option<Link> {
        let set = self.links.set().without(but);
        if set.is_empty() {
            return None;
        }
        set.iter().nth(step.rng.random_range(0..set.len()))
    }

    /// Temporarily allows `links` additional incoming links.
    fn expect(&mut self, links: u8, now: Time) {
        if self.expected_until <= now {
            self.expected = 0;
        }
        self.expected = self.expected.saturating_add(links);
        self.expected_until = now + self.config.walk_wait * 2;
    }

    /// Applies the rate limit to a request from the neighbour at `from`, or from a peer that is not
    /// a neighbour (`None`).
    ///
    /// A sender that accounts for more than half of the requests in the current second is rejected
    /// once the limit is reached. Other senders are served until the total reaches twice the limit.
    fn serve(&mut self, from: Option<Link>, now: Time) -> Result<(), Refused> {
        self.count_by_the_second(now);
        // The Boyer–Moore majority vote algorithm (1981) finds the majority sender with a single
        // counter.
        let from = from.map_or(LINKS_MAX, Link::index) as u8;
        match self.surplus.checked_sub(1) {
            _ if from == self.busiest => self.surplus = self.surplus.saturating_add(1),
            Some(less) => self.surplus = less,
            None => (self.busiest, self.surplus) = (from, 1),
        }
        let shares = if from == self.busiest { 1 } else { 2 };
        if self.served >= self.config.flood.saturating_mul(shares) {
            return Err(Refused::Flood);
        }
        self.served += 1;
        Ok(())
    }

    /// Resets the counts at the start of each second.
    fn count_by_the_second(&mut self, now: Time) {
        let now = (now.0 / 1_000) as u32;
        if now.wrapping_sub(self.served_since) >= 1_000 {
            (self.served, self.surplus, self.served_since, self.word.addressed) = (0, 0, now, 0);
        }
    }
}
