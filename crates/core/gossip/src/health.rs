//! Quorum-based failure detection, with suspicion and refutation as in SWIM.
//!
//! The application reports which peers it failed to reach and which are reachable again
//! ([`Health::report`]). Each peer broadcasts an *accusation* against any peer that it cannot
//! reach. When [`HealthConfig::quorum`] distinct peers accuse the same peer within
//! [`HealthConfig::window`], all peers *suspect* it. Shortly afterwards it is *avoided* for a
//! period, and then *tried* again. If it is accused again, it is avoided for twice as long. A
//! single slow link or malicious peer therefore cannot cause a suspicion, however many accusations
//! it produces.
//!
//! A peer that is accused by a quorum sends a refutation with a higher number than any it has used
//! before. This invalidates all accusations with lower numbers. The numbers correspond to SWIM's
//! incarnation numbers (Das, Gupta, Motivala, DSN 2002, section 4.2).
//! [`HealthConfig::refutations_max`] ensures that a peer that can send but cannot be reached does
//! not keep refuting accusations indefinitely.
//!
//! When a widely used peer fails, thousands of other peers could accuse it at once. To prevent
//! this, each peer waits for a random delay, biased towards long delays, and sends nothing if a
//! quorum has accused the peer in the meantime. The delays follow the exponential timers of
//! Nonnenmacher and Biersack, "Scalable Feedback for Large Groups" (ToN 1999), in steps of powers
//! of two. As a result, the number of broadcasts only slightly exceeds the quorum, however many
//! peers detect the failure.
//!
//! Each peer judges the health of the others from the accusations that it has received. Peers agree
//! to the extent that they received the same broadcasts.

mod case;
mod config;
mod message;
mod reporting;
#[cfg(test)]
mod tests;

pub use config::{HealthConfig, HealthCounters};
pub use message::{HealthItem, ITEMS_MAX, Notice, RefutationNumber, decode_items, encode_items};

use crate::io::Refused;
use crate::time::Time;
use bytes::Bytes;
use case::{Accusation, Case};
use config::bump;
use rand::Rng;
use reporting::Pending;
use skein_model::HostId;
use std::sync::Arc;
use std::time::Duration;

/// The result of the application's attempt to reach a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reach {
    /// The peer responded.
    Reached,
    /// The peer was unreachable or did not respond in time.
    Failed,
}

/// The health of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Hash)]
pub enum State {
    /// The peer has not been accused by a quorum.
    #[default]
    Healthy,
    /// A quorum of peers cannot reach the peer, which has [`HealthConfig::suspected_for`] to refute
    /// the suspicion.
    Suspected,
    /// Requests should temporarily not be sent to the peer.
    Avoided {
        /// The end of the avoidance period.
        until: Time,
    },
    /// The avoidance period has ended. The application should send the peer a trial request and
    /// report the result.
    Trying,
}

/// A change in a peer's health, reported to the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Changed {
    /// The peer.
    pub host: HostId,
    /// The peer's new state.
    pub state: State,
}

/// One peer's view of the health of the others.
#[derive(Debug)]
pub struct Health {
    config: Arc<HealthConfig>,
    me: HostId,
    /// The accused hosts, sorted by host ID.
    cases: Vec<Case>,
    pending: Vec<Pending>,
    /// The accusations against this peer.
    against_us: Vec<Accusation>,
    number: RefutationNumber,
    last_refuted: Option<Time>,
    last_published: Option<Time>,
    /// The number of health broadcasts received since the given time; it shows how busy the channel
    /// is.
    heard: (u32, Time),
    payload: Option<Bytes>,
    changes: Vec<Changed>,
    counters: HealthCounters,
}

impl Health {
    /// Creates a failure detector that initially considers all peers healthy.
    /// * `incarnation`: must be greater than in any earlier run of this peer.
    pub fn new(config: Arc<HealthConfig>, me: HostId, incarnation: u64) -> Self {
        Self {
            config,
            me,
            cases: Vec::new(),
            pending: Vec::new(),
            against_us: Vec::new(),
            number: RefutationNumber { incarnation, counter: 0 },
            last_refuted: None,
            last_published: None,
            heard: (0, Time(0)),
            payload: None,
            changes: Vec::new(),
            counters: HealthCounters::default(),
        }
    }

    /// The health of a host.
    pub fn state(&self, host: HostId) -> State {
        self.find(host).map_or(State::Healthy, |at| self.cases[at].state)
    }

    /// All unhealthy hosts, in ascending ID order.
    pub fn unwell(&self) -> impl Iterator<Item = (HostId, State)> {
        let unwell = self.cases.iter().filter(|case| case.state != State::Healthy);
        unwell.map(|case| (case.host, case.state))
    }

    /// The counters.
    pub fn counters(&self) -> &HealthCounters {
        &self.counters
    }

    /// Takes the state changes since the last call, in order.
    pub fn take_changes(&mut self) -> Vec<Changed> {
        std::mem::take(&mut self.changes)
    }

    /// Takes the next payload to broadcast on the health channel.
    pub fn take_payload(&mut self) -> Option<Bytes> {
        self.payload.take()
    }

    /// Inline and heap memory usage, in bytes. No heap memory is used while all peers are healthy.
    pub fn state_bytes(&self) -> usize {
        let words: usize = self.cases.iter().map(|case| case.accusations.capacity()).sum();
        size_of::<Self>()
            + self.cases.capacity() * size_of::<Case>()
            + (words + self.against_us.capacity()) * size_of::<Accusation>()
            + self.pending.capacity() * size_of::<Pending>()
    }

    /// Records whether the application could reach a host.
    /// * `peers`: the approximate number of peers. In a larger cell, each peer waits longer for
    ///   others to accuse first.
    ///
    /// # Errors
    ///
    /// Returns [`Refused::Flood`] when there is no room to track another host.
    pub fn report(
        &mut self,
        host: HostId,
        reach: Reach,
        peers: usize,
        now: Time,
        rng: &mut dyn Rng,
    ) -> Result<(), Refused> {
        if host == self.me {
            return Ok(());
        }
        match reach {
            Reach::Failed => self.failed(host, peers, now, rng),
            Reach::Reached => {
                self.reached(host, now);
                Ok(())
            }
        }
    }

    fn failed(&mut self, host: HostId, peers: usize, now: Time, rng: &mut dyn Rng) -> Result<(), Refused> {
        let at = self.open(host, now)?;
        let (me, window) = (self.me, self.config.window);
        let case = &mut self.cases[at];
        case.accuse(me, now, self.config.accusers_max);
        // Rebroadcast the accusation before it expires. This also helps peers that disagree about
        // the host's health to converge.
        let known = case.reported.is_some_and(|at| now.since(at) < window / 2);
        let waits = self.pending.iter().any(|it| it.item.host == host && it.item.notice == Notice::Accused);
        if !known && !waits && self.pending.len() < ITEMS_MAX {
            let item = HealthItem {
                host,
                notice: Notice::Accused,
                number: self.cases[at].number,
                age: Duration::ZERO,
            };
            let due = now + self.patience(peers, rng);
            self.pending.retain(|it| it.item.host != host);
            self.pending.push(Pending { item, since: now, due });
        }
        self.judge(at, now);
        Ok(())
    }

    fn reached(&mut self, host: HostId, now: Time) {
        self.pending.retain(|it| it.item.host != host);
        let Some(at) = self.find(host) else { return };
        let case = &mut self.cases[at];
        case.touched = now;
        if case.is_out_of_use() || case.state == State::Trying {
            // This peer can reach the host, so it disregards other peers' accusations.
            case.accusations.clear();
        } else {
            case.accusations.retain(|accusation| accusation.by != self.me);
        }
        if case.reported.take().is_some() && self.pending.len() < ITEMS_MAX {
            let (number, notice) = (case.number, Notice::Withdrawn);
            let item = HealthItem { host, notice, number, age: Duration::ZERO };
            self.pending.push(Pending { item, since: now, due: now + self.config.slot });
        }
        if case.is_out_of_use() || case.state == State::Trying {
            self.enter(at, State::Healthy, now);
        } else {
            self.judge(at, now);
        }
    }

    /// Handles a broadcast on the health channel.
    ///
    /// # Errors
    ///
    /// Returns [`Refused::Malformed`] for an undecodable payload, [`Refused::Implausible`] for a
    /// refutation on behalf of another peer, and [`Refused::Flood`] or [`Refused::Stale`] if an
    /// item was ignored. The other items still take effect.
    pub fn delivered(&mut self, origin: HostId, payload: &Bytes, now: Time) -> Result<(), Refused> {
        if origin == self.me {
            return Ok(());
        }
        let items = decode_items(payload).inspect_err(|_| bump(&mut self.counters.malformed))?;
        if now.since(self.heard.1) > self.config.window {
            self.heard = (0, now);
        }
        self.heard.0 = self.heard.0.saturating_add(1);
        let mut result = Ok(());
        for item in items {
            let checked = match item.notice {
                Notice::Accused => self.accused(origin, item, now),
                Notice::Withdrawn => {
                    self.withdrawn(origin, item, now);
                    Ok(())
                }
                Notice::Refuted => self.refuted(origin, item, now),
            };
            match &checked {
                Ok(()) => {}
                Err(Refused::Stale) => bump(&mut self.counters.stale),
                Err(Refused::Flood) => bump(&mut self.counters.flooded),
                Err(_) => bump(&mut self.counters.implausible),
            }
            result = result.and(checked);
        }
        result
    }

    fn accused(&mut self, by: HostId, item: HealthItem, now: Time) -> Result<(), Refused> {
        if item.host == by {
            return Err(Refused::Implausible("a peer reported itself as suspect"));
        }
        if item.age > self.config.window {
            return Err(Refused::Stale);
        }
        let said = now - item.age;
        if item.host == self.me {
            return self.accused_ourselves(by, item.number, said, now);
        }
        let number = self.find(item.host).map(|at| self.cases[at].number);
        if number.is_some_and(|number| item.number < number) {
            return Err(Refused::Stale);
        }
        let by_it = |case: &&Case| case.host != item.host && case.accusations.iter().any(|it| it.by == by);
        if self.cases.iter().filter(by_it).count() >= self.config.each_max {
            return Err(Refused::Flood);
        }
        let at = self.open(item.host, now)?;
        bump(&mut self.counters.accused);
        self.cases[at].accuse(by, said, self.config.accusers_max);
        self.judge(at, now);
        Ok(())
    }

    fn accused_ourselves(
        &mut self,
        by: HostId,
        number: RefutationNumber,
        said: Time,
        now: Time,
    ) -> Result<(), Refused> {
        // Reject accusations with an outdated number only after this incarnation's first
        // refutation. Until then, other peers cannot know the current number.
        if self.number.counter > 0 && number < self.number {
            return Err(Refused::Stale);
        }
        bump(&mut self.counters.accused);
        let window = self.config.window;
        self.against_us.retain(|it| it.by != by && now.since(it.at) < window);
        if self.against_us.len() < self.config.accusers_max {
            self.against_us.push(Accusation { by, at: said });
        }
        let waits = self.last_refuted.is_some_and(|last| now.since(last) < self.config.refute_every);
        if self.against_us.len() >= self.config.quorum && !waits {
            self.number.counter += 1;
            self.against_us.clear();
            self.last_refuted = Some(now);
            bump(&mut self.counters.refuted);
            let (host, number, notice) = (self.me, self.number, Notice::Refuted);
            let item = HealthItem { host, notice, number, age: Duration::ZERO };
            self.pending.retain(|it| it.item.notice != Notice::Refuted);
            self.pending.insert(0, Pending { item, since: now, due: now });
        }
        Ok(())
    }

    fn withdrawn(&mut self, by: HostId, item: HealthItem, now: Time) {
        if item.host == self.me {
            self.against_us.retain(|it| it.by != by);
        } else if let Some(at) = self.find(item.host) {
            self.cases[at].accusations.retain(|it| it.by != by);
            self.judge(at, now);
        }
    }

    fn refuted(&mut self, by: HostId, item: HealthItem, now: Time) -> Result<(), Refused> {
        if by != item.host {
            return Err(Refused::Implausible("a peer sent a refutation on behalf of another peer"));
        }
        let at = self.open(item.host, now)?;
        let case = &mut self.cases[at];
        if item.number <= case.number {
            return Err(Refused::Stale);
        }
        // Always adopt the refutation number. Otherwise peers would disagree about which
        // accusations are still valid.
        case.number = item.number;
        case.touched = now;
        if case.state != State::Healthy {
            if case.refuted >= self.config.refutations_max {
                return Ok(());
            }
            case.refuted += 1;
        }
        case.accusations.retain(|it| it.by == self.me);
        case.reported = None;
        match case.state {
            State::Suspected => self.enter(at, State::Healthy, now),
            State::Avoided { .. } => self.enter(at, State::Trying, now),
            State::Healthy | State::Trying => {}
        }
        Ok(())
    }

    /// When to call [`Health::deadline`].
    pub fn next_deadline(&self) -> Option<Time> {
        let pending = self.pending.iter().map(|it| it.due.max(self.may_publish()));
        pending.chain(self.cases.iter().map(|case| case.next(&self.config))).min()
    }

    /// Processes expired timers. Call this at the time returned by [`Health::next_deadline`].
    pub fn deadline(&mut self, now: Time, rng: &mut dyn Rng) {
        for at in (0..self.cases.len()).rev() {
            if self.cases[at].next(&self.config) <= now {
                self.judge(at, now);
            }
        }
        if self.may_publish() <= now && self.pending.iter().any(|it| it.due <= now) {
            self.publish(now, rng);
        }
    }

    /// Updates a host's state based on its accusations and the current time.
    fn judge(&mut self, at: usize, now: Time) {
        let config = self.config.clone();
        let case = &mut self.cases[at];
        case.accusations.retain(|it| now.since(it.at) < config.window);
        let enough = case.accusations.len() >= config.quorum;
        match case.state {
            State::Healthy if enough => {
                bump(&mut self.counters.suspected);
                self.enter(at, State::Suspected, now);
            }
            State::Suspected if !enough => self.enter(at, State::Healthy, now),
            State::Suspected if now.since(case.since) >= config.suspected_for => self.avoid(at, now),
            // The host was on probation and is accused again.
            State::Trying if enough => self.avoid(at, now),
            State::Trying if now.since(case.since) >= config.try_for => self.enter(at, State::Healthy, now),
            State::Avoided { until } if until <= now => {
                case.accusations.clear();
                case.reported = None;
                self.enter(at, State::Trying, now);
            }
            State::Healthy if case.next(&config) <= now => {
                self.cases.remove(at);
            }
            State::Healthy | State::Suspected | State::Avoided { .. } | State::Trying => {}
        }
    }

    fn avoid(&mut self, at: usize, now: Time) {
        let case = &mut self.cases[at];
        let doubled = self.config.avoid_first.saturating_mul(1 << case.avoided.min(30));
        case.avoided = case.avoided.saturating_add(1);
        let until = now + doubled.min(self.config.avoid_max);
        self.enter(at, State::Avoided { until }, now);
    }

    fn enter(&mut self, at: usize, state: State, now: Time) {
        let case = &mut self.cases[at];
        if case.state != state {
            (case.state, case.since, case.touched) = (state, now, now);
            self.changes.push(Changed { host: case.host, state });
        }
    }

    fn find(&self, host: HostId) -> Option<usize> {
        self.cases.binary_search_by_key(&host, |case| case.host).ok()
    }

    /// Finds or creates the record for a host. If the table is full, evicts the least recently
    /// updated healthy host with at most one accuser.
    fn open(&mut self, host: HostId, now: Time) -> Result<usize, Refused> {
        if let Some(at) = self.find(host) {
            return Ok(at);
        }
        if self.cases.len() >= self.config.hosts_max {
            let minor = |case: &&Case| {
                case.state == State::Healthy && case.accusations.len() < 2 && case.reported.is_none()
            };
            let least = self.cases.iter().filter(minor).min_by_key(|case| (case.touched, case.host));
            let least = least.map(|case| case.host).ok_or(Refused::Flood)?;
            self.cases.retain(|case| case.host != least);
        }
        let at = self.cases.partition_point(|case| case.host < host);
        let case = Case {
            host,
            number: RefutationNumber::default(),
            accusations: Vec::new(),
            state: State::Healthy,
            since: now,
            touched: now,
            avoided: 0,
            refuted: 0,
            reported: None,
        };
        self.cases.insert(at, case);
        Ok(at)
    }
}
