//! Refills HyParView's active view when it has too few links, using random walks in normal
//! operation and dialling progressively more contacts after failures.
//!
//! Each round keeps a fixed number of dials in flight. A refused dial is replaced immediately.
//! Dials that get no response are abandoned at the end of the round, and the next round dials twice
//! as many contacts. Once all contacts have been tried, they become eligible again after an
//! increasing backoff.

use super::{Membership, MembershipMessage, Phase, Step, WalkGoal};
use crate::addr::Addr;
use crate::io::Unreachable;
use crate::time::Time;
use rand::RngExt;
use std::time::Duration;

/// The maximum number of refused dials that are replaced in one round.
const MADE_UP_MAX: u16 = 64;

/// The maximum number of concurrent join requests.
const JOINS_MAX: usize = 4;

/// Neighbours that die within this time of each other count as one mass failure (*disaster*).
const DISASTER: Duration = Duration::from_secs(2);

/// The number of neighbour failures that counts as a mass failure.
const DISASTER_DEATHS: u8 = 3;

/// The state of the search for links.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Refill {
    at: Option<Time>,
    died_at: Time,
    /// Dials in flight in this round.
    under_way: u16,
    /// The number of refused dials replaced in this round.
    made_up: u16,
    round: u8,
    /// How many times all contacts were tried without success.
    sweeps: u8,
    /// The number of neighbours that failed in quick succession.
    deaths: u8,
    /// All contacts were tried; the next round starts over.
    exhausted: bool,
    by: By,
    /// Set when the contacts have just been exhausted. The node should then supply more addresses.
    at_a_loss: bool,
}

/// How a round looks for links.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum By {
    #[default]
    Walking,
    Joining,
    Dialling,
}

impl Refill {
    pub(super) fn due(&self) -> Option<Time> {
        self.at
    }

    /// Whether so many neighbours died together that it cannot be a coincidence.
    pub(super) fn disaster(&self) -> bool {
        self.deaths >= DISASTER_DEATHS
    }

    /// Whether a join request, or any of its walks, may still be in flight.
    pub(super) fn joins(&self) -> bool {
        self.by == By::Joining && self.under_way > 0
    }

    /// Resets all backoff timers, so that the search starts immediately.
    pub(super) fn hurry(&mut self) {
        *self = Self { died_at: self.died_at, ..Self::default() };
    }

    /// Ends the search: the peer has enough links.
    #[inline]
    pub(super) fn rest(&mut self) {
        // If there is no deadline, no search is in progress and there is nothing to reset.
        if self.at.is_none() {
            return;
        }
        let Self { died_at, deaths, .. } = *self;
        *self = Self { died_at, deaths, ..Self::default() };
    }

    /// Records a neighbour failure.
    pub(super) fn died(&mut self, now: Time) {
        if now.since(self.died_at) > DISASTER {
            self.deaths = 0;
        }
        self.died_at = now;
        self.deaths = self.deaths.saturating_add(1);
    }
}

impl Membership {
    /// Starts, continues or ends the search for links. Called after any event that may have changed
    /// the link count.
    pub(super) fn tend(&mut self, step: &mut Step<'_>) {
        if matches!(self.phase, Phase::New | Phase::Left) {
            return;
        }
        let (links, active) = (self.links.len(), self.config.active);
        if links >= active {
            return self.refill.rest();
        }
        if self.refill.deaths > 0 && step.now.since(self.refill.died_at) > DISASTER {
            self.refill.deaths = 0;
        }
        // Delay the search if only one link was lost, because another peer often supplies a
        // replacement shortly afterwards.
        let urgent = links * 2 <= active || self.refill.deaths > 1;
        let wait = if urgent { Duration::ZERO } else { self.config.dial_wait };
        let at = self.refill.at.unwrap_or(step.now + wait);
        let at = if urgent && self.refill.round == 0 && !self.refill.exhausted { step.now } else { at };
        // If a neighbour has failed and more than one link is missing, start the next round without
        // waiting for the walks to time out. If no neighbour has failed, keep waiting: the overlay
        // is still settling after startup, and dialling would disrupt it.
        let walking = self.refill.round > 0 && self.refill.by == By::Walking;
        let overtaken = walking && self.refill.deaths > 0 && links + 1 < active;
        let at = if overtaken && !self.refill.exhausted { step.now } else { at };
        self.refill.at = Some(at);
        if at <= step.now {
            self.begin_round(step);
        } else if self.refill.round > 0 {
            self.dial_more(step);
        }
    }

    /// Records a failed dial. A refused dial may be replaced in the same round.
    pub(super) fn dial_failed(&mut self, addr: Addr, why: Unreachable) {
        self.book.doubt(addr);
        let refill = &mut self.refill;
        if why == Unreachable::Refused && refill.made_up < MADE_UP_MAX && refill.under_way > 0 {
            refill.under_way -= 1;
            refill.made_up += 1;
        }
    }

    /// Treats the address as if a dial had failed, because enough other peers cannot reach it.
    pub(crate) fn avoid(&mut self, addr: Addr) {
        if self.links.find_addr(addr).is_none() {
            self.book.doubt(addr);
        }
    }

    /// Whether all contacts were just tried without success; resets the flag.
    pub(crate) fn is_at_a_loss(&mut self) -> bool {
        std::mem::take(&mut self.refill.at_a_loss)
    }

    /// Adds addresses from the facts; if any are new, they are tried soon.
    pub(crate) fn take_help(&mut self, addrs: &[Addr], step: &mut Step<'_>) {
        let trusted = self.book.trusted();
        addrs.iter().for_each(|addr| self.hear_of(*addr, step));
        if trusted < self.book.trusted() && self.refill.exhausted {
            self.refill.exhausted = false;
            self.refill.at = Some(step.now + self.config.dial_wait);
        }
    }

    fn begin_round(&mut self, step: &mut Step<'_>) {
        if self.refill.exhausted {
            self.book.trust_all();
            self.refill.exhausted = false;
            self.refill.round = 0;
        }
        let refill = &mut self.refill;
        refill.round = refill.round.saturating_add(1);
        (refill.under_way, refill.made_up) = (0, 0);
        refill.by = match () {
            () if self.phase == Phase::Outside => By::Joining,
            () if self.links.len() + 1 == self.config.active && refill.round <= 2 => By::Walking,
            () => By::Dialling,
        };
        let by = refill.by;
        let wait = if by == By::Dialling { self.config.dial_wait } else { self.config.walk_wait };
        // Jitter prevents peers that were disconnected at the same time from retrying in lockstep.
        let jitter = wait.mul_f64(step.rng.random_range(0.0..0.2));
        self.refill.at = Some(step.now + wait + jitter);
        if by == By::Walking {
            self.walk(WalkGoal::One, step);
        } else {
            self.dial_more(step);
        }
    }

    /// Dials contacts until this round's target number of dials is in flight.
    fn dial_more(&mut self, step: &mut Step<'_>) {
        let short = self.config.active.saturating_sub(self.links.len());
        let (wanted, most) = match self.refill.by {
            _ if self.refill.exhausted => return,
            By::Walking => return,
            // This peer has a link, so the join succeeded and its walks are in flight.
            By::Joining if self.phase != Phase::Outside => return,
            By::Joining => (1, JOINS_MAX),
            By::Dialling => (short.div_ceil(2), self.config.dials),
        };
        let doublings = u32::from(self.refill.round.max(1) - 1) + u32::from(self.refill.deaths.max(1) - 1);
        let wanted = (wanted << doublings.min(6)).min(most);
        while usize::from(self.refill.under_way) < wanted {
            let Some(addr) = self.book.draw(step.rng) else { return self.exhausted(step) };
            if self.links.find_addr(addr).is_some() {
                // There is no need to dial a neighbour. `draw` has marked it as doubtful, so the
                // loop still terminates.
                continue;
            }
            self.refill.under_way += 1;
            self.counters.dials += 1;
            if self.refill.by == By::Joining {
                self.expect(self.config.active as u8, step.now);
                self.send(addr, &MembershipMessage::Join, step);
            } else {
                let (want, links) = if short > 1 { (WalkGoal::Two, 2) } else { (WalkGoal::One, 1) };
                self.expect(links, step.now);
                self.send(addr, &MembershipMessage::Neighbour { want }, step);
            }
        }
    }

    /// Called once all contacts have been tried. Asks the neighbours for links, and schedules
    /// another pass through the contacts.
    fn exhausted(&mut self, step: &mut Step<'_>) {
        let neighbours: Vec<Addr> = self.links.iter().map(|(_, it)| it.peer.addr).collect();
        neighbours.into_iter().for_each(|addr| self.book.trust(addr));
        if !self.links.is_empty() {
            let two = self.links.len() + 1 < self.config.active;
            self.walk(if two { WalkGoal::Two } else { WalkGoal::One }, step);
        }
        let wait = (self.config.retry_wait / 64) * (1 << self.refill.sweeps.min(6));
        let wait = wait.mul_f64(step.rng.random_range(0.75..1.25));
        self.refill.sweeps = self.refill.sweeps.saturating_add(1);
        self.refill.exhausted = true;
        self.refill.at_a_loss = true;
        self.refill.at = Some(step.now + wait);
    }
}
