//! Feedback suppression with random timers: when a peer broadcasts its accusations, and when it
//! stays silent.

use super::Health;
use super::case::Case;
use super::config::bump;
use super::message::{HealthItem, ITEMS_MAX, Notice, encode_items};
use crate::time::Time;
use rand::Rng;
use std::time::Duration;

/// An item waiting to be broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pending {
    pub(super) item: HealthItem,
    pub(super) since: Time,
    pub(super) due: Time,
}

impl Health {
    pub(super) fn may_publish(&self) -> Time {
        self.last_published.map_or(Time(0), |last| last + self.config.every)
    }

    /// Builds one payload from the items that are due or nearly due.
    pub(super) fn publish(&mut self, now: Time, rng: &mut dyn Rng) {
        let busy = now.since(self.heard.1) <= self.config.window && self.heard.0 >= self.config.heard_max;
        let mut items = Vec::new();
        let mut at = 0;
        while at < self.pending.len() {
            let pending = self.pending[at];
            let case = self.find(pending.item.host);
            let spared = pending.item.notice == Notice::Accused
                && case.is_none_or(|case| !self.needs_our_word(&self.cases[case], now));
            if spared {
                bump(&mut self.counters.spared);
            } else if pending.due > now + self.config.slot || items.len() == ITEMS_MAX {
                at += 1;
                continue;
            } else if busy && pending.item.notice != Notice::Refuted {
                // The channel is busy, so add another random delay to limit the load on the
                // overlay.
                let wait = rng.next_u64() % (self.config.window.as_micros() as u64).max(1);
                self.pending[at].due = now + self.config.slot * 2 + Duration::from_micros(wait);
                at += 1;
                continue;
            } else {
                if let Some(case) = case.filter(|_| pending.item.notice == Notice::Accused) {
                    self.cases[case].reported = Some(now);
                }
                let number = case.map_or(pending.item.number, |case| self.cases[case].number);
                items.push(HealthItem { age: now.since(pending.since), number, ..pending.item });
            }
            self.pending.remove(at);
        }
        if !items.is_empty() {
            self.last_published = Some(now);
            bump(&mut self.counters.published);
            // Each call produces at most one payload, which is consumed before the next call.
            self.payload = Some(encode_items(&items));
        }
    }

    /// Whether this peer's accusation would still contribute to a quorum.
    fn needs_our_word(&self, case: &Case, now: Time) -> bool {
        let ours = case.accusations.iter().any(|it| it.by == self.me);
        let others = case.fresh(&self.config, now).filter(|it| it.by != self.me).count();
        ours && others < self.config.quorum
    }

    /// How long to wait for other peers to accuse first. The delay falls in the last slot with
    /// probability 1/2, in the preceding slot with probability 1/4, and so on. There are
    /// log2(peers) slots, so about one peer is expected in the first slot.
    pub(super) fn patience(&self, peers: usize, rng: &mut dyn Rng) -> Duration {
        let slots = (peers.max(1)).ilog2() + 1;
        let early = rng.next_u64().leading_zeros().min(slots - 1);
        let within = rng.next_u64() % (self.config.slot.as_micros() as u64).max(1);
        self.config.slot * (slots - 1 - early) + Duration::from_micros(within)
    }
}
