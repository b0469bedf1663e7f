//! Limits on trust in unverified referrals: how much this peer does because another peer named a
//! third one.
//!
//! Walks name a joiner, unlinks name a substitute, and shuffles name dozens of contacts. An honest
//! joiner waits for a link from the peer where its walk ended, and asking it first would add two
//! round trips to every join. A named peer therefore becomes a neighbour at once, but only while
//! few neighbours are unproven, that is, have not sent a message yet. After some unproven links
//! turned out to lead to no live peer, named peers get an offer of a link instead, and no existing
//! link is dropped for them until they accept it. When the address book is full, each new contact
//! displaces another, so each neighbour has a quota of new contacts.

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

/// New contacts that a neighbour can bring in a burst while the address book is full. They displace
/// at most a third of the book.
const NAMES_MAX: u8 = 160;

/// The interval at which the quota grows by one; about as often as honest exchanges bring a new
/// contact.
const NAME_EVERY: Duration = Duration::from_secs(4);

/// The maximum number of messages per second to named peers that are not neighbours.
const ADDRESSED_MAX: u16 = 256;

/// The index of the quota that all peers without a link share.
const STRANGERS: usize = LINKS_MAX;

/// The state of these limits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Word {
    /// Contacts charged to each neighbour, by its link, and to all other peers. Each count falls by
    /// one per [`NAME_EVERY`].
    names: [u8; LINKS_MAX + 1],
    /// Unproven links that failed, the last of them at `broken_at`.
    broken: u8,
    /// Messages to named peers in this second.
    pub(super) addressed: u16,
    /// When the quotas last grew, and when an unproven link last failed, in milliseconds.
    names_at: u32,
    broken_at: u32,
}

impl Default for Word {
    fn default() -> Self {
        Self { names: [0; LINKS_MAX + 1], broken: 0, addressed: 0, names_at: 0, broken_at: 0 }
    }
}

/// Milliseconds, which wrap around every 49 days.
fn clock(now: Time) -> u32 {
    (now.0 / 1000) as u32
}

impl Word {
    /// Charges a new contact to the neighbour at `link`, or to all other peers; `false` if the
    /// quota is used up.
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
    /// Records the end of a link, for any reason.
    pub(super) fn link_ended(&mut self, link: Link, why: Down, now: Time) {
        if self.unproven.has(link) && why != Down::Dropped {
            self.word.broken = self.word.broken.saturating_add(1);
            self.word.broken_at = clock(now);
        }
        self.unproven.remove(link);
    }

    /// Whether a link may be made to a peer only because another peer named it.
    fn takes_word(&mut self, now: Time) -> bool {
        let word = &mut self.word;
        if word.broken > 0 && clock(now).wrapping_sub(word.broken_at) > CAUTION.as_millis() as u32 {
            word.broken = 0;
        }
        // While this peer lacks links, a false referral costs it no existing link.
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

    /// Offers a link by a heartbeat: an unknown peer that lacks links accepts it, others decline.
    fn offer(&mut self, peer: Peer, step: &mut Step<'_>) {
        if self.may_address(step.now) {
            self.expect(1, step.now);
            self.counters.offered += 1;
            self.send(peer.addr, &MembershipMessage::Beat, step);
        }
    }

    /// Counts a message to a named peer that is not a neighbour. The limit keeps a malicious peer
    /// from using this one to flood others.
    pub(super) fn may_address(&mut self, now: Time) -> bool {
        self.count_by_the_second(now);
        let may = self.word.addressed < ADDRESSED_MAX;
        self.word.addressed += u16::from(may);
        self.counters.floods += u32::from(!may);
        may
    }

    /// Whether the peer has the ID of a neighbour or of this peer with another address, or the
    /// address with another ID.
    pub(super) fn contradicts(&self, peer: Peer, me: Peer) -> bool {
        let half = |known: Peer| (known.id == peer.id) != (known.addr == peer.addr);
        half(me) || self.links.iter().any(|(_, neighbour)| half(neighbour.peer))
    }

    /// Adds a contact named by the neighbour at `link`, or by another peer (`None`), within the
    /// sender's quota.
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
