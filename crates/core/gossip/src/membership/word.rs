//! Limits how far this peer acts on unverified referrals, in which one peer names another.
//!
//! Walk messages refer to a joining peer, unlink messages to a replacement neighbour, and shuffles
//! to dozens of contacts. Verifying a joining peer before linking to it would add two round trips
//! to every join. A referred peer therefore becomes a neighbour immediately, provided that only a
//! few neighbours are *unproven*, meaning that they have not yet sent a message. Once several
//! unproven links have failed, referred peers are only offered a link, and no existing link is
//! dropped until they accept. Each neighbour also has a quota of new contacts, because a new
//! contact evicts an existing contact when the address book is full.

use super::{Membership, MembershipMessage, Step};
use crate::addr::{Addr, Peer};
use crate::io::Down;
use crate::links::{LINKS_MAX, Link};
use crate::time::Time;
use std::time::Duration;

/// After this many unproven links have failed, a referred peer is offered a link instead of being
/// linked at once.
const BROKEN_MAX: u8 = 2;

/// How long referrals are distrusted after the last failure.
const CAUTION: Duration = Duration::from_secs(30);

/// The burst quota of new contacts per neighbour while the address book is full. One burst
/// displaces at most a third of the book.
const NAMES_MAX: u8 = 160;

/// The interval at which the quota is replenished by one, roughly matching the rate at which honest
/// exchanges yield new contacts.
const NAME_EVERY: Duration = Duration::from_secs(4);

/// The maximum number of messages per second to referred peers that are not neighbours.
const ADDRESSED_MAX: u16 = 256;

/// The index of the quota shared by all non-neighbours.
const STRANGERS: usize = LINKS_MAX;

/// The state used to enforce referral limits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Word {
    /// The number of contacts charged to each neighbour, indexed by link, and to all non-neighbours
    /// combined. Each count decreases by one every [`NAME_EVERY`].
    names: [u8; LINKS_MAX + 1],
    /// The number of unproven links that have failed, most recently at `broken_at`.
    broken: u8,
    /// The number of messages sent to referred peers in the current second.
    pub(super) addressed: u16,
    /// When the quotas were last replenished, and when an unproven link last failed, in
    /// milliseconds.
    names_at: u32,
    broken_at: u32,
}

impl Default for Word {
    fn default() -> Self {
        Self { names: [0; LINKS_MAX + 1], broken: 0, addressed: 0, names_at: 0, broken_at: 0 }
    }
}

/// Converts a time to milliseconds, wrapping around every 49 days.
fn clock(now: Time) -> u32 {
    (now.0 / 1000) as u32
}

impl Word {
    /// Charges a new contact to the quota of the neighbour at `link`, or to the quota shared by
    /// non-neighbours if `link` is `None`. Returns `false` if the quota is used up.
    fn takes_name(&mut self, link: Option<Link>, now: Time) -> bool {
        let every = NAME_EVERY.as_millis() as u32;
        let forgiven = clock(now).wrapping_sub(self.names_at) / every;
        if forgiven > 0 {
            let less = u8::try_from(forgiven).unwrap_or(u8::MAX);
            self.names.iter_mut().for_each(|names| *names = names.saturating_sub(less));
            self.names_at = self.names_at.wrapping_add(forgiven * every);
        }
        let names = &mut self.names[link.map_or(STRANGERS, Link::index)];
        let taken = *names < NAMES_MAX;
        *names += u8::from(taken);
        taken
    }
}

impl Membership {
    /// Records that a link went down, for any reason.
    pub(super) fn link_ended(&mut self, link: Link, why: Down, now: Time) {
        if self.unproven.has(link) && why != Down::Dropped {
            self.word.broken = self.word.broken.saturating_add(1);
            self.word.broken_at = clock(now);
        }
        self.unproven.remove(link);
    }

    /// Whether a referral alone is currently enough to create a link.
    fn takes_word(&mut self, now: Time) -> bool {
        let word = &mut self.word;
        if word.broken > 0 && clock(now).wrapping_sub(word.broken_at) > CAUTION.as_millis() as u32 {
            word.broken = 0;
        }
        // Waive the limit on unproven neighbours while this peer is short of links, because a false
        // referral then cannot displace an existing link.
        let lacking = self.links.len() < self.config.active;
        word.broken < BROKEN_MAX && (lacking || self.unproven.len() < (self.config.active / 2).max(1))
    }

    /// Links to a referred peer by calling `make`, or offers that peer a link.
    pub(super) fn take_word_of(
        &mut self,
        peer: Peer,
        step: &mut Step<'_>,
        make: impl FnOnce(&mut Self, &mut Step<'_>),
    ) {
        if !self.takes_word(step.now) {
            return self.offer(peer, step);
        }
        make(self, step);
        if let Some(link) = self.links.find(peer) {
            self.unproven.insert(link);
        }
    }

    /// Offers a link by sending a heartbeat. The recipient accepts if it needs links, and declines
    /// otherwise.
    fn offer(&mut self, peer: Peer, step: &mut Step<'_>) {
        if self.may_address(step.now) {
            self.expect(1, step.now);
            self.counters.offered += 1;
            self.send(peer.addr, &MembershipMessage::Beat, step);
        }
    }

    /// Counts a message to a referred non-neighbour. The limit prevents a malicious peer from using
    /// this peer to flood others.
    pub(super) fn may_address(&mut self, now: Time) -> bool {
        self.count_by_the_second(now);
        let may = self.word.addressed < ADDRESSED_MAX;
        self.word.addressed += u16::from(may);
        self.counters.floods += u32::from(!may);
        may
    }

    /// Whether `peer` conflicts with this peer or a neighbour: the same ID with a different
    /// address, or the same address with a different ID.
    pub(super) fn contradicts(&self, peer: Peer, me: Peer) -> bool {
        let half = |known: Peer| (known.id == peer.id) != (known.addr == peer.addr);
        half(me) || self.links.iter().any(|(_, neighbour)| half(neighbour.peer))
    }

    /// Adds a contact named by the neighbour at `link`, or by a non-neighbour (`None`), if the
    /// sender's quota allows it.
    pub(super) fn hear_from(&mut self, link: Option<Link>, addr: Addr, step: &mut Step<'_>) {
        if addr == step.me.addr || self.book.has(addr) {
            return;
        }
        if self.book.is_full(self.config.limits()) && !self.word.takes_name(link, step.now) {
            self.counters.names = self.counters.names.saturating_add(1);
        } else {
            self.take_in(addr, step);
        }
    }
}
