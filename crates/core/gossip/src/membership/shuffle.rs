//! HyParView's shuffle: exchanges contacts with random peers, and retries doubtful contacts.

use super::{ADDRS_MAX, Membership, MembershipMessage, Step, WalkGoal};
use crate::addr::{Addr, Peer};
use crate::io::{Effect, Refused};
use crate::links::{Link, LinkSet};
use crate::time::Time;
use rand::RngExt;

/// Each time a doubtful contact is retried and does not respond, it is removed with probability
/// 1/`TRIES`.
const TRIES: u32 = 8;

/// The maximum number of outstanding responses to offers. Some responses never arrive.
const RETURNS_MAX: u8 = 8;

/// The number of contacts to notify in one step after a mass failure.
const CALLED: u16 = 8;

/// The number of shuffles run at the short interval after a neighbour fails.
const HURRIED: u8 = 3;

/// After this many consecutive exchanges yield almost no new contacts, the overlay is assumed to be
/// smaller than the address book.
const BARREN: u8 = 3;

/// The schedule and state of contact exchanges.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Shuffling {
    at: Time,
    mend_at: Time,
    /// The number of short-interval shuffles remaining after a neighbour failure.
    hurry: u8,
    /// The number of consecutive exchanges that yielded almost no new contacts.
    barren: u8,
    /// The number of contacts requested by this peer's in-flight shuffle; 0 if there is none.
    asked: u8,
    /// Responses expected from peers whose shuffles ended here.
    returns: u8,
    /// The number of contacts still to be notified after a mass failure.
    calls: u16,
    /// Remaining moves within the overlay; see `begin_to_move`.
    moves: u8,
}

impl Shuffling {
    pub(super) fn due(&self) -> Time {
        self.at.min(self.mend_at)
    }
}

impl Membership {
    pub(super) fn start_shuffling(&mut self, step: &mut Step<'_>) {
        let config = &self.config;
        self.shuffle.at = step.now + config.shuffle_young_wait.mul_f64(step.rng.random_range(0.5..1.5));
        self.shuffle.mend_at = step.now + config.mend_wait.mul_f64(step.rng.random_range(0.5..1.5));
    }

    /// Schedules a shuffle soon: contacts become stale quickly when peers die.
    pub(super) fn shuffle_sooner(&mut self, step: &mut Step<'_>) {
        let soon = self.config.shuffle_young_wait;
        self.shuffle.hurry = HURRIED;
        self.shuffle.at = self.shuffle.at.min(step.now + soon.mul_f64(step.rng.random_range(0.5..1.5)));
    }

    /// Schedules several moves within the overlay. Called when a newcomer links to a peer that is
    /// itself still joining, which indicates that many peers have just started and are linking to
    /// their nearest peers. The resulting graph is not random. Peers correct this by moving later,
    /// when they have learnt of distant peers.
    pub(super) fn begin_to_move(&mut self) {
        self.shuffle.moves = self.config.moves;
    }

    pub(super) fn shuffle_if_due(&mut self, step: &mut Step<'_>) {
        if self.shuffle.at > step.now {
            return;
        }
        let young = !self.book.is_full(self.config.limits()) && self.shuffle.barren < BARREN;
        let quick = young || self.shuffle.hurry > 0;
        self.shuffle.hurry = self.shuffle.hurry.saturating_sub(1);
        let wait = if quick { self.config.shuffle_young_wait } else { self.config.shuffle_wait };
        self.shuffle.at = step.now + wait.mul_f64(step.rng.random_range(0.75..1.25));
        let count = if young { self.config.shuffle_young } else { self.config.shuffle_count };
        self.shuffle.asked = count.clamp(1, ADDRS_MAX as u8);
        if let Some(next) = self.any_link(LinkSet::default(), step).and_then(|link| self.links.get(link)) {
            let hops = if young { self.config.shuffle_young_hops } else { self.config.shuffle_hops };
            let (to, hops) = (next.peer.addr, hops.saturating_sub(1));
            let count = self.shuffle.asked;
            self.send(to, &MembershipMessage::Shuffle { hops, count, origin: step.me.addr }, step);
        }
        if usize::from(self.news) * 4 >= self.config.contacts.min(self.book.len() * 4) {
            self.news = 0;
            step.out.effects.push(Effect::Remember);
        }
    }

    /// Relays another peer's shuffle, or responds if the shuffle ends here.
    pub(super) fn handle_shuffle(
        &mut self,
        from: Peer,
        link: Option<Link>,
        hops: u8,
        count: u8,
        origin: Addr,
        step: &mut Step<'_>,
    ) -> Result<(), Refused> {
        let Some(link) = link else { return Err(self.disown(from, step)) };
        self.serve(Some(link), step.now)?;
        if origin == step.me.addr {
            return Ok(());
        }
        // Every peer on the path learns the origin's address. A random walk visits all peers
        // equally often, so all peers eventually become equally well known, regardless of when and
        // through which contact they joined.
        self.hear_from(Some(link), origin, step);
        let mut back = LinkSet::default();
        back.insert(link);
        self.links.find_addr(origin).into_iter().for_each(|link| back.insert(link));
        let next = self.any_link(back, step).and_then(|link| self.links.get(link)).map(|next| next.peer.addr);
        if let Some(to) = next.filter(|_| hops > 0) {
            self.send(to, &MembershipMessage::Shuffle { hops: hops - 1, count, origin }, step);
            return Ok(());
        }
        if !self.may_address(step.now) {
            return Ok(());
        }
        let known = self.book.sample(usize::from(count), step.rng);
        self.shuffle.returns = self.shuffle.returns.saturating_add(1).min(RETURNS_MAX);
        self.send(origin, &MembershipMessage::Offer { known }, step);
        Ok(())
    }

    /// Handles the contacts from the peer where this peer's shuffle ended.
    pub(super) fn handle_offer(
        &mut self,
        from: Peer,
        known: &[Addr],
        step: &mut Step<'_>,
    ) -> Result<(), Refused> {
        match usize::from(self.shuffle.asked) {
            0 => return Err(Refused::Stale),
            asked if known.len() > asked => {
                return Err(Refused::Implausible("the response has more contacts than were requested"));
            }
            _ => self.shuffle.asked = 0,
        }
        let mine = self.book.sample(known.len().max(usize::from(self.config.shuffle_count)), step.rng);
        self.send(from.addr, &MembershipMessage::Return { known: mine }, step);
        self.learn(from, known, step, Self::hear_of);
        Ok(())
    }

    /// Handles the contacts from a peer whose shuffle ended here.
    pub(super) fn handle_return(
        &mut self,
        from: Peer,
        link: Option<Link>,
        known: &[Addr],
        step: &mut Step<'_>,
    ) -> Result<(), Refused> {
        self.shuffle.returns = self.shuffle.returns.checked_sub(1).ok_or(Refused::Stale)?;
        // Charge these contacts to the sender's quota, because this peer cannot control how often
        // other peers' shuffles end here. Contacts that this peer requested are exempt from the
        // quota.
        self.learn(from, known, step, |this, addr, step| this.hear_from(link, addr, step));
        if link.is_none() {
            step.out.effects.push(Effect::Close { to: from.addr });
        }
        Ok(())
    }

    fn learn(
        &mut self,
        from: Peer,
        known: &[Addr],
        step: &mut Step<'_>,
        hear: impl Fn(&mut Self, Addr, &mut Step<'_>),
    ) {
        let before = self.book.len();
        hear(self, from.addr, step);
        self.book.trust(from.addr);
        known.iter().for_each(|addr| hear(self, *addr, step));
        let fruitful = self.book.len().saturating_sub(before) * 4 > known.len();
        self.shuffle.barren = if fruitful { 0 } else { self.shuffle.barren.saturating_add(1) };
    }

    /// After several neighbours die at once, a large share of the peers may be dead, and some
    /// survivors may know no live peer. This peer therefore notifies all its contacts as soon as it
    /// has links again.
    pub(super) fn call_after_disaster(&mut self, step: &mut Step<'_>) {
        if self.shuffle.calls == 0 {
            self.shuffle.calls = self.book.trusted() as u16;
            let soon = self.config.dial_wait * 4;
            self.shuffle.mend_at = self.shuffle.mend_at.min(step.now + soon);
        }
    }

    /// Sends heartbeats to several contacts. A peer that needs links treats a heartbeat from an
    /// unknown peer as a link offer; other peers decline.
    fn call_survivors(&mut self, step: &mut Step<'_>) {
        self.shuffle.mend_at = step.now + self.config.dial_wait.mul_f64(step.rng.random_range(0.75..1.25));
        if self.links.len() < self.config.active {
            return;
        }
        for _ in 0..CALLED.min(self.shuffle.calls) {
            self.shuffle.calls -= 1;
            let Some(addr) = self.book.draw(step.rng) else {
                self.shuffle.calls = 0;
                return;
            };
            if self.links.find_addr(addr).is_some() {
                self.book.trust(addr);
            } else {
                self.send(addr, &MembershipMessage::Beat, step);
            }
        }
        self.expect(1, step.now);
    }

    /// Retries a random doubtful contact, and moves next to it in the overlay if it responds. The
    /// more doubtful contacts there are, the more often a trusted contact is tried instead, because
    /// that contact may also be on the other side of a partition. Scheduled moves choose a random
    /// trusted contact.
    pub(super) fn mend_if_due(&mut self, step: &mut Step<'_>) {
        if self.shuffle.mend_at > step.now {
            return;
        }
        if self.shuffle.calls > 0 {
            return self.call_survivors(step);
        }
        self.shuffle.mend_at = step.now + self.config.mend_wait.mul_f64(step.rng.random_range(0.75..1.25));
        // Skip scheduled moves if all contacts fit in the passive view, because moving has no
        // benefit in such a small overlay.
        let moves = self.shuffle.moves > 0 && self.book.len() > self.config.passive;
        let doubted = self.book.doubted();
        if doubted == 0 && !moves || self.links.len() < self.config.active {
            return;
        }
        self.shuffle.moves -= u8::from(moves);
        let addr = if moves || step.rng.random_range(0..self.book.len()) < doubted {
            self.book.draw(step.rng)
        } else {
            self.book.any_doubtful(step.rng)
        };
        let Some(addr) = addr else { return };
        if self.links.find_addr(addr).is_some() {
            return self.book.trust(addr);
        }
        if self.once_in(TRIES, step) {
            self.book.forget(addr);
        }
        self.expect(2, step.now);
        self.send(addr, &MembershipMessage::Neighbour { want: WalkGoal::Two }, step);
    }
}
