//! Schedules anti-entropy exchanges, and limits each neighbour's bandwidth with a token bucket.

use super::config::FactsConfig;
use crate::links::{Link, Links};
use crate::time::Time;
use rand::{Rng, RngExt};
use skein_model::HostId;
use std::time::Duration;

#[derive(Clone, Copy, Debug, Default)]
struct Place {
    /// When to start the next exchange outside the periodic schedule.
    due: Option<Time>,
    /// The delay before the next exchange if the last one found differences; zero if there are no
    /// known differences.
    wait: Duration,
    /// When the neighbour's budget was last replenished.
    filled: Time,
    /// The neighbour's remaining budget, in bytes.
    left: u32,
}

/// The exchange schedule, which uses 48 bytes per link.
#[derive(Debug, Default)]
pub struct Pace {
    places: Vec<Place>,
    /// When to start the next periodic exchange.
    turn: Option<Time>,
    /// The newest neighbour, which is preferred for the periodic exchange.
    newest: Option<Link>,
    /// When an exchange was last started.
    last: Option<Time>,
    /// The neighbour in the current exchange, and the time of the latest message.
    talk: Option<(Link, Time)>,
    /// Whether this peer started the current exchange and has not yet received a response.
    unanswered: bool,
    /// The peer whose link went down during an exchange, and when.
    cut_off: Option<(HostId, Time)>,
    /// When changes were last forwarded to all neighbours.
    passed_on: Option<Time>,
    /// When a neighbour last sent a message about facts.
    pub heard: Option<Time>,
}

impl Pace {
    fn place(&mut self, link: Link) -> &mut Place {
        if self.places.len() <= link.index() {
            self.places.reserve_exact(link.index() + 1 - self.places.len());
            self.places.resize(link.index() + 1, Place::default());
        }
        &mut self.places[link.index()]
    }

    /// Heap usage, in bytes.
    pub fn heap_bytes(&self) -> usize {
        self.places.capacity() * size_of::<Place>()
    }

    /// Records a new neighbour. `first` is set if this peer had no neighbours, in which case an
    /// exchange starts immediately. Otherwise an exchange may follow soon, but not for every new
    /// link: when many peers join at once or a partition heals, the first exchange is enough.
    pub fn begin(&mut self, link: Link, first: bool, now: Time, config: &FactsConfig, rng: &mut dyn Rng) {
        let due = first.then(|| now + rng.random_range(Duration::ZERO..=Duration::from_secs(1)));
        let left = config.link_bytes_per_second.saturating_mul(4);
        *self.place(link) = Place { due, wait: Duration::ZERO, filled: now, left };
        if first || self.turn.is_none() {
            self.turn = Some(now + turn(config, rng));
        } else if self.last.is_none_or(|last| now.since(last) > config.exchange_every / 2) {
            let soon = now + rng.random_range(Duration::ZERO..=config.exchange_every / 6);
            if self.turn.is_some_and(|turn| soon < turn) {
                (self.turn, self.newest) = (Some(soon), Some(link));
            }
        }
    }

    /// Records the loss of a neighbour. `last` is set if no neighbours remain.
    pub fn end(&mut self, link: Link, who: HostId, last: bool, now: Time, config: &FactsConfig) {
        if self.talk.is_some_and(|(with, at)| with == link && now.since(at) < config.retry / 2) {
            self.cut_off = Some((who, now));
        }
        *self.place(link) = Place::default();
        self.newest = self.newest.filter(|newest| *newest != link);
        self.talk = self.talk.filter(|(with, _)| *with != link);
        if last {
            self.turn = None;
        }
    }

    /// Whether a message from `who` may belong to an exchange that was interrupted by a link
    /// failure. Returns `true` at most once.
    pub fn take_cut_off(&mut self, who: HostId, now: Time, config: &FactsConfig) -> bool {
        let cut_off = self.cut_off.take_if(|(whose, _)| *whose == who);
        cut_off.is_some_and(|(_, at)| now.since(at) < config.retry)
    }

    /// Records that an exchange message was sent to or received from the neighbour.
    pub fn talks(&mut self, link: Link, now: Time) {
        (self.talk, self.unanswered) = (Some((link, now)), false);
    }

    /// Whether this peer has just started an exchange with the neighbour and has no response yet.
    pub fn is_asking(&self, link: Link, now: Time, config: &FactsConfig) -> bool {
        self.unanswered
            && self.talk.is_some_and(|(with, at)| with == link && now.since(at) < config.retry / 2)
    }

    /// Whether an exchange with another neighbour appears to be in progress. Concurrent exchanges
    /// would find the same differences and transfer them twice.
    pub fn is_busy(&self, link: Link, now: Time, config: &FactsConfig) -> bool {
        self.talk.is_some_and(|(with, at)| with != link && now.since(at) < config.retry / 2)
    }

    /// Records the start of an exchange, and schedules a follow-up in case this exchange finds
    /// differences.
    pub fn opened(&mut self, link: Link, now: Time, config: &FactsConfig) {
        self.last = Some(now);
        (self.talk, self.unanswered) = (Some((link, now)), true);
        let place = self.place(link);
        place.wait = (place.wait * 2).max(config.retry);
        place.due = (place.wait < config.exchange_every).then_some(now + place.wait);
    }

    /// Records that an exchange found no differences.
    pub fn same(&mut self, link: Link) {
        let place = self.place(link);
        (place.due, place.wait) = (None, Duration::ZERO);
        self.talk = self.talk.filter(|(with, _)| *with != link);
    }

    /// Schedules an exchange with the neighbour, unless one is scheduled.
    pub fn again(&mut self, link: Link, now: Time, config: &FactsConfig) {
        self.place(link).due.get_or_insert(now + config.retry);
    }

    /// Records that the neighbour has more items, and schedules the next chunk.
    pub fn more(&mut self, link: Link, now: Time, config: &FactsConfig) {
        let place = self.place(link);
        let due = now + config.next_chunk;
        place.due = Some(place.due.map_or(due, |it| it.min(due)));
        place.wait = Duration::ZERO;
    }

    /// Records that an exchange found changes that broadcasts had missed. Other neighbours may also
    /// lack them, for example after a partition, so exchanges with those neighbours are scheduled.
    /// This happens at most once per `exchange_every`; otherwise two peers receiving a steady
    /// stream of changes would compare continuously.
    pub fn pass_on(
        &mut self,
        link: Option<Link>,
        links: &Links,
        now: Time,
        config: &FactsConfig,
        rng: &mut dyn Rng,
    ) {
        if self.passed_on.is_some_and(|last| now.since(last) < config.exchange_every) {
            return;
        }
        self.passed_on = Some(now);
        for (other, _) in links.iter().filter(|(other, _)| Some(*other) != link) {
            let due = now + rng.random_range(config.retry / 2..=config.retry * 3 / 2);
            let place = self.place(other);
            place.due = Some(place.due.map_or(due, |it| it.min(due)));
        }
    }

    /// Returns a link on which an exchange is due, and removes that exchange from the schedule.
    pub fn take_due(&mut self, now: Time) -> Option<Link> {
        let at = self.places.iter().position(|place| place.due.is_some_and(|due| due <= now))?;
        self.places[at].due = None;
        Link::from_index(at)
    }

    /// Picks the neighbour for the periodic exchange, if one is due: the newest neighbour, or
    /// otherwise a random one.
    pub fn take_turn(
        &mut self,
        links: &Links,
        now: Time,
        config: &FactsConfig,
        rng: &mut dyn Rng,
    ) -> Option<Link> {
        self.turn.filter(|turn| *turn <= now)?;
        self.turn = Some(now + turn(config, rng));
        let count = links.len();
        let any = (count > 0).then(|| rng.random_range(0..count))?;
        self.newest.take().or_else(|| links.iter().nth(any).map(|(link, _)| link))
    }

    /// The earliest deadline.
    pub fn next(&self) -> Option<Time> {
        self.places.iter().filter_map(|place| place.due).chain(self.turn).min()
    }

    /// Whether the neighbour has any budget left.
    pub fn affords(&mut self, link: Link, now: Time, config: &FactsConfig) -> bool {
        let place = self.place(link);
        let most = u64::from(config.link_bytes_per_second) * 4;
        let micros = u64::try_from(now.since(place.filled).as_micros()).unwrap_or(u64::MAX);
        let more = micros.saturating_mul(u64::from(config.link_bytes_per_second)) / 1_000_000;
        if more > 0 {
            place.left = u32::try_from((u64::from(place.left) + more).min(most)).unwrap_or(u32::MAX);
            place.filled = now;
        }
        place.left > 0
    }

    /// Charges the neighbour's budget.
    pub fn charge(&mut self, link: Link, bytes: usize) {
        let place = self.place(link);
        place.left = place.left.saturating_sub(u32::try_from(bytes).unwrap_or(u32::MAX));
    }
}

/// The interval with 25% jitter, so that peers do not synchronise.
fn turn(config: &FactsConfig, rng: &mut dyn Rng) -> Duration {
    let every = config.exchange_every;
    rng.random_range(every * 3 / 4..=every * 5 / 4)
}
