//! Heartbeats on idle links, and a failure detector with bounded delay: a silent neighbour is
//! probed, and declared dead if it stays silent.

use super::{Membership, MembershipMessage, Step};
use crate::addr::{Addr, Peer};
use crate::io::{Down, Effect, Refused};
use crate::links::Link;
use crate::time::Time;
use std::time::Duration;

/// A heartbeat may be sent up to 1/`EARLIER` of an interval early, so that one wake-up serves
/// several links. With a value of 2, the heartbeats on all links are aligned after two wake-ups,
/// regardless of their initial timing.
const EARLIER: u32 = 2;

impl Membership {
    /// Records a message from a peer; any message proves that it is alive. Returns the link if the
    /// sender is a neighbour.
    pub(crate) fn heard(&mut self, from: Peer, now: Time) -> Option<Link> {
        let link = self.links.find(from)?;
        self.links.clock(link).note_heard(now);
        self.probed.remove(link);
        self.unproven.remove(link);
        Some(link)
    }

    /// Records a message sent to a peer. Any message counts as a heartbeat.
    pub(crate) fn sent(&mut self, to: Addr, now: Time) {
        if let Some(link) = self.links.find_addr(to) {
            self.links.clock(link).note_sent(now);
        }
    }

    /// Sends due heartbeats, probes silent neighbours and drops dead neighbours. Returns a count
    /// `n`: the first `n` messages queued by this call already have their send times recorded, so
    /// the caller can skip [`Self::sent`] for them.
    pub(super) fn look_at_links(&mut self, step: &mut Step<'_>) -> usize {
        let before = step.out.effects.len();
        let now = step.now;
        // Use plain integers, because this is a peer's hottest path.
        let [beat, probe, dead_after] =
            [self.config.beat, self.config.probe, self.config.dead].map(|wait| wait.as_micros() as u64);
        let early = (self.config.beat - self.config.beat / EARLIER).as_micros() as u64;
        let mut wait = u64::MAX;
        let mut dead = crate::links::LinkSet::default();
        for link in self.links.set().iter() {
            let clock = *self.links.clock(link);
            let (silence, mut neglect) = (clock.silence(now), clock.neglect(now));
            if dead_after <= silence {
                dead.insert(link);
                continue;
            }
            let asks = probe <= silence && !self.probed.has(link);
            if (asks || early <= neglect)
                && let Some(neighbour) = self.links.get(link)
            {
                step.out.send(
                    neighbour.peer.addr,
                    if asks { MembershipMessage::PROBE } else { MembershipMessage::BEAT },
                );
                self.links.clock(link).note_sent(now);
                neglect = 0;
            }
            if asks {
                self.probed.insert(link);
            }
            let bound = if self.probed.has(link) { dead_after } else { probe };
            wait = wait.min(bound.saturating_sub(silence));
            wait = wait.min(beat.saturating_sub(neglect));
        }
        let emitted = step.out.effects.len() - before;
        let due = Time(now.0.saturating_add(wait));
        // Keeps a degenerate configuration from causing a busy loop.
        self.beat_due = due.max(now + Duration::from_millis(1));
        for link in dead.iter() {
            self.counters.silent += 1;
            if let Some(neighbour) = self.links.get(link) {
                step.out.effects.push(Effect::Close { to: neighbour.peer.addr });
            }
            self.mourn(link, Down::Silent, step);
        }
        emitted
    }

    /// Removes a neighbour that is dead or cannot be reached.
    pub(super) fn mourn(&mut self, link: Link, why: Down, step: &mut Step<'_>) {
        if let Some(neighbour) = self.take_down(link, why, step) {
            self.book.doubt(neighbour.peer.addr);
            self.refill.died(step.now);
            if self.refill.disaster() {
                self.call_after_disaster(step);
            }
            self.shuffle_sooner(step);
        }
    }

    /// Handles a heartbeat on a link that exists only on the sender's side. The link is accepted if
    /// this peer needs one, and rejected otherwise.
    pub(super) fn adopt(&mut self, from: Peer, step: &mut Step<'_>) -> Result<(), Refused> {
        self.serve(None, step.now)?;
        if self.links.len() < self.config.active && !self.is_past(from, step.now) {
            self.make_link(from, step);
            return Ok(());
        }
        Err(self.disown(from, step))
    }
}
