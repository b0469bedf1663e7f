//! Joining the overlay by random walks: a newcomer's request spreads over the network, the walks
//! look for insertion points, and an existing link is split to insert the newcomer.

use super::{Membership, MembershipMessage, Phase, Step, WalkGoal};
use crate::addr::Peer;
use crate::io::{Down, Effect, Refused};
use crate::links::{Link, LinkSet};
use rand::RngExt;
use std::time::Duration;

/// A random walk may end when it has this many hops left. A walk cannot end at one of the joining
/// peer's existing neighbours, so the spare hops let it continue to another peer.
const SPARE_HOPS: u8 = 2;

/// Links younger than this are chosen last when a peer drops surplus links.
const YOUNG: Duration = Duration::from_secs(2);

impl Membership {
    /// Handles a join request from a newcomer that uses this peer as its contact. Adds the newcomer
    /// as a neighbour if there is room, and starts its walks.
    pub(super) fn handle_join(&mut self, from: Peer, step: &mut Step<'_>) -> Result<(), Refused> {
        self.serve(self.links.find(from), step.now)?;
        self.forget_past_links(from, step);
        if self.links.len() < self.config.active {
            if self.phase != Phase::Settled && self.refill.joins() {
                self.begin_to_move();
            }
            self.make_link(from, step);
        } else {
            self.hear_from(None, from.addr, step);
        }
        self.spread(None, self.config.spread_hops, from, step);
        Ok(())
    }

    /// Relays a newcomer's request to the peer where it splits into walks.
    pub(super) fn handle_spread(
        &mut self,
        from: Peer,
        link: Option<Link>,
        hops: u8,
        joiner: Peer,
        step: &mut Step<'_>,
    ) -> Result<(), Refused> {
        self.relay_for(from, link, joiner, step)?;
        if joiner == step.me {
            return Ok(());
        }
        self.hear_from(link, joiner.addr, step);
        self.spread(link, hops, joiner, step);
        Ok(())
    }

    /// Checks a relayed request: it must come from a current or recent neighbour, within the rate
    /// limit, and must name a plausible joiner.
    fn relay_for(
        &mut self,
        from: Peer,
        link: Option<Link>,
        joiner: Peer,
        step: &mut Step<'_>,
    ) -> Result<(), Refused> {
        if link.is_none() && !self.is_past(from, step.now) {
            return Err(self.disown(from, step));
        }
        self.serve(link, step.now)?;
        if self.contradicts(joiner, step.me) {
            return Err(Refused::Implausible("the joining peer uses another peer's ID or address"));
        }
        Ok(())
    }

    fn spread(&mut self, from: Option<Link>, hops: u8, joiner: Peer, step: &mut Step<'_>) {
        let mut back = LinkSet::default();
        from.into_iter().chain(self.links.find(joiner)).for_each(|link| back.insert(link));
        if hops > 0
            && let Some(next) = self.any_link(back, step)
        {
            return self.pass(next, &MembershipMessage::Spread { hops: hops - 1, joiner }, step);
        }
        let twos = self.config.active / 2;
        let mut used = back;
        for at in 0..twos + self.config.active % 2 {
            let want = if at < twos { WalkGoal::Two } else { WalkGoal::One };
            let next = self.any_link(used, step).or_else(|| {
                let mut joiners = LinkSet::default();
                self.links.find(joiner).into_iter().for_each(|link| joiners.insert(link));
                self.any_link(joiners, step)
            });
            match next {
                Some(next) => {
                    used.insert(next);
                    let hops = self.config.walk_hops;
                    self.pass(
                        next,
                        &MembershipMessage::Walk { want, hops: hops.saturating_sub(1), joiner },
                        step,
                    );
                }
                None if self.links.find(joiner).is_none() => self.settle_named(want, joiner, step),
                None => {}
            }
        }
    }

    /// Relays another peer's search for links, or ends it here.
    pub(super) fn handle_walk(
        &mut self,
        from: Peer,
        link: Option<Link>,
        want: WalkGoal,
        hops: u8,
        joiner: Peer,
        step: &mut Step<'_>,
    ) -> Result<(), Refused> {
        self.relay_for(from, link, joiner, step)?;
        if joiner == step.me {
            return Ok(());
        }
        self.hear_from(link, joiner.addr, step);
        let known = self.links.find(joiner);
        let suits = want == WalkGoal::One && self.links.len() != self.config.active;
        if known.is_none() && (suits || hops <= SPARE_HOPS) {
            self.settle_named(want, joiner, step);
            return Ok(());
        }
        let mut back = LinkSet::default();
        link.into_iter().chain(known).for_each(|link| back.insert(link));
        match self.any_link(back, step) {
            Some(next) if hops > 0 => {
                self.pass(next, &MembershipMessage::Walk { want, hops: hops - 1, joiner }, step)
            }
            _ if known.is_none() => self.settle_named(want, joiner, step),
            _ => {}
        }
        Ok(())
    }

    /// Handles a direct link request, as if the sender's walk had ended at this peer.
    pub(super) fn handle_neighbour(
        &mut self,
        from: Peer,
        want: WalkGoal,
        step: &mut Step<'_>,
    ) -> Result<(), Refused> {
        self.serve(self.links.find(from), step.now)?;
        self.forget_past_links(from, step);
        self.hear_from(None, from.addr, step);
        self.book.trust(from.addr);
        self.settle(want, from, step);
        Ok(())
    }

    /// Handles the notification that the sender has made this peer its neighbour.
    pub(super) fn handle_link(
        &mut self,
        from: Peer,
        link: Option<Link>,
        known: &[crate::Addr],
        step: &mut Step<'_>,
    ) -> Result<(), Refused> {
        self.serve(link, step.now)?;
        let asked = self.expected > 0 && step.now < self.expected_until;
        if link.is_none() && self.links.len() > self.config.active && !asked {
            return Err(self.disown(from, step));
        }
        let link = link.or_else(|| self.bring_up(from, step));
        known.iter().for_each(|addr| self.hear_from(link, *addr, step));
        self.introduce_surplus(step);
        Ok(())
    }

    /// Handles the removal of a link. The neighbour may have named a substitute, which now expects
    /// a link from this peer.
    pub(super) fn handle_unlink(
        &mut self,
        from: Peer,
        link: Option<Link>,
        instead: Option<Peer>,
        leaves: bool,
        step: &mut Step<'_>,
    ) -> Result<(), Refused> {
        let Some(neighbour) = link.and_then(|link| self.take_down(link, Down::Dropped, step)) else {
            // The sender declines a link that this peer offered, which shows that it is alive.
            self.book.trust(from.addr);
            return Err(Refused::Stale);
        };
        step.out.effects.push(Effect::Close { to: from.addr });
        if leaves {
            self.book.forget(neighbour.peer.addr);
        } else {
            self.book.make_passive(neighbour.peer.addr, self.config.limits(), step.rng);
        }
        if let Some(instead) = instead.filter(|it| *it != step.me && !self.contradicts(*it, step.me))
            && self.links.find(instead).is_none()
        {
            self.take_word_of(instead, step, |this, step| this.make_link(instead, step));
        }
        Ok(())
    }

    /// Makes the peer a neighbour and informs it.
    pub(super) fn make_link(&mut self, peer: Peer, step: &mut Step<'_>) {
        if self.bring_up(peer, step).is_some() {
            let known = self.book.sample(self.config.link_known, step.rng);
            self.send(peer.addr, &MembershipMessage::Link { known }, step);
            self.introduce_surplus(step);
        }
    }

    /// Starts a walk for this peer.
    pub(super) fn walk(&mut self, want: WalkGoal, step: &mut Step<'_>) {
        if let Some(next) = self.any_link(LinkSet::default(), step) {
            self.expect(if want == WalkGoal::Two { 2 } else { 1 }, step.now);
            let message = MembershipMessage::Walk { want, hops: self.config.walk_hops, joiner: step.me };
            self.pass(next, &message, step);
        }
    }

    /// Completes the search for links made by `joiner`, a non-neighbour that a neighbour referred
    /// to this peer.
    fn settle_named(&mut self, want: WalkGoal, joiner: Peer, step: &mut Step<'_>) {
        self.take_word_of(joiner, step, |this, step| this.settle(want, joiner, step))
    }

    /// Completes a non-neighbour's search by giving it the requested links.
    fn settle(&mut self, want: WalkGoal, joiner: Peer, step: &mut Step<'_>) {
        let (links, active) = (self.links.len(), self.config.active);
        match want {
            _ if links < active => self.make_link(joiner, step),
            WalkGoal::One if links == active => self.make_link(joiner, step),
            WalkGoal::One => self.hand_over(joiner, step),
            WalkGoal::Two => {
                self.hand_over(joiner, step);
                self.make_link(joiner, step);
            }
        }
    }

    /// Drops a random neighbour and redirects it to `to`.
    fn hand_over(&mut self, to: Peer, step: &mut Step<'_>) {
        if let Some(link) = self.any_link(LinkSet::default(), step)
            && let Some(neighbour) = self.take_down(link, Down::Dropped, step)
        {
            self.counters.entered += 1;
            self.unlink_from(neighbour.peer, Some(to), step);
        }
    }

    /// If this peer has two surplus links, introduces two neighbours to each other and drops both.
    fn introduce_surplus(&mut self, step: &mut Step<'_>) {
        while self.links.len() >= self.config.active + 2 {
            let mut young = LinkSet::default();
            let old_enough = |since: crate::Time| step.now.since(since) >= YOUNG;
            self.links
                .iter()
                .filter(|(_, it)| !old_enough(it.since))
                .for_each(|(link, _)| young.insert(link));
            if self.links.len() < young.len() + 2 {
                young = LinkSet::default();
            }
            let Some(one) = self.any_link(young, step) else { return };
            young.insert(one);
            let Some(other) = self.any_link(young, step) else { return };
            let (Some(one), Some(other)) =
                (self.take_down(one, Down::Dropped, step), self.take_down(other, Down::Dropped, step))
            else {
                return;
            };
            self.counters.introduced += 1;
            self.unlink_from(one.peer, Some(other.peer), step);
            self.unlink_from(other.peer, None, step);
        }
    }

    fn unlink_from(&mut self, peer: Peer, instead: Option<Peer>, step: &mut Step<'_>) {
        // Let the other end close the connection, so that its in-flight messages still arrive.
        self.send(peer.addr, &MembershipMessage::Unlink { instead }, step);
        self.book.make_passive(peer.addr, self.config.limits(), step.rng);
    }

    /// Removes any existing links to a peer that is requesting a link. Whatever the local state
    /// says, that peer has restarted or lost the link.
    fn forget_past_links(&mut self, from: Peer, step: &mut Step<'_>) {
        let past: Vec<Link> = self
            .links
            .iter()
            .filter(|(_, it)| it.peer.id == from.id || it.peer.addr == from.addr)
            .map(|(link, _)| link)
            .collect();
        for link in past {
            self.take_down(link, Down::Dropped, step);
        }
    }

    fn pass(&mut self, next: Link, message: &MembershipMessage, step: &mut Step<'_>) {
        if let Some(neighbour) = self.links.get(next) {
            let to = neighbour.peer.addr;
            self.send(to, message, step);
        }
    }

    /// Returns `true` with probability 1/`n`.
    pub(super) fn once_in(&self, n: u32, step: &mut Step<'_>) -> bool {
        step.rng.random_range(0..n.max(1)) == 0
    }
}
