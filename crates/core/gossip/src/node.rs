//! The state machine that combines the components.

use crate::addr::{Addr, Peer};
use crate::broadcast::{self, Broadcast, BroadcastEvent, Channel};
use crate::facts::{self, Facts};
use crate::health::{self, Health};
use crate::io::{Cx, Effect, GossipEvent, Input, Outbox, Refused};
use crate::links::Links;
use crate::membership::{self, Change, Membership, Step};
use crate::query::{self, Queries, QueryId};
use crate::time::Time;
use crate::wire::{Frame, Reader};
use rand::{Rng, RngExt};
use skein_model::HostId;
use std::sync::Arc;

/// How many addresses are taken from the facts and passed to the membership protocol whenever it
/// runs out of contacts.
const ADDRESSES_OFFERED: usize = 64;

/// The complete node configuration. See each component for details.
#[derive(Clone, Debug, Default)]
pub struct GossipConfig {
    /// Settings for views, heartbeats and the address book.
    pub membership: Arc<membership::MembershipConfig>,
    /// Settings for trees, announcements and payload retention.
    pub broadcast: Arc<broadcast::BroadcastConfig>,
    /// Size limits and anti-entropy parameters for facts and settings.
    pub facts: Arc<facts::FactsConfig>,
    /// Limits and timeouts for distributed queries.
    pub query: Arc<query::QueryConfig>,
    /// Failure detector thresholds and timeouts.
    pub health: Arc<health::HealthConfig>,
}

/// The saved state that a peer starts with.
#[derive(Clone, Debug, Default)]
pub struct Remembered {
    /// Addresses to try: from the configuration, and from the previous run.
    pub addrs: Vec<Addr>,
    /// Orders this peer's facts and broadcasts across restarts. Must be greater than in any earlier
    /// run.
    pub incarnation: u64,
}

/// The gossip state of one peer.
#[derive(Debug)]
#[repr(C, align(64))]
pub struct GossipNode {
    /// The earliest deadline across all components.
    due: Option<Time>,
    /// The next broadcast deadline, and the earliest deadline of the facts, query and health
    /// components; [`NEVER`] if there is none. These are cached so that a heartbeat, the most
    /// frequent message, touches only membership state, and a broadcast touches only membership
    /// state and the trees.
    broadcast_due: Time,
    others_due: Time,
    membership: Membership,
    broadcast: Broadcast,
    facts: Facts,
    queries: Queries,
    health: Health,
    incarnation: u64,
}

/// A sentinel meaning that there is no deadline.
const NEVER: Time = Time(u64::MAX);

/// Which components an input can affect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
    /// Only the membership component.
    Membership,
    /// The membership and broadcast components.
    Broadcast,
    /// All components.
    All,
}

impl GossipNode {
    /// Creates a peer that has not started; its first input must be [`Input::Start`].
    pub fn new(config: Arc<GossipConfig>, me: Peer, remembered: Remembered) -> Self {
        let mut node = Self {
            incarnation: remembered.incarnation,
            membership: Membership::new(config.membership.clone(), me, &remembered.addrs),
            broadcast: Broadcast::new(config.broadcast.clone(), me.id, remembered.incarnation),
            facts: Facts::new(config.facts.clone(), me.id, remembered.incarnation),
            queries: Queries::new(config.query.clone()),
            health: Health::new(config.health.clone(), me.id, remembered.incarnation),
            due: None,
            broadcast_due: NEVER,
            others_due: NEVER,
        };
        node.others_due = node.next_of_the_others();
        node.due = node.next_of_all();
        node
    }

    /// Handles one input and appends its effects to `out`, to be carried out in order.
    /// * `now`: must not be earlier than in any previous call.
    ///
    /// # Errors
    ///
    /// [`Refused`] describes why the input was dropped. The state is then unchanged, except that
    /// the sender counts as alive if it is a neighbour.
    #[inline]
    pub fn handle(
        &mut self,
        input: Input,
        now: Time,
        rng: &mut dyn Rng,
        out: &mut Outbox,
    ) -> Result<(), Refused> {
        match &input {
            Input::Received { from, bytes } if self.membership.take_beat(*from, bytes, now) => Ok(()),
            _ if self.membership.has_left() => Ok(()),
            _ => self.take(input, now, rng, out),
        }
    }

    fn take(&mut self, input: Input, now: Time, rng: &mut dyn Rng, out: &mut Outbox) -> Result<(), Refused> {
        let mut before = out.effects.len();
        let mut reach = self.reach_of(&input, now);
        let mut step = Step { now, rng, me: self.membership.me, out };
        let result = match input {
            Input::Received { from, bytes } => self.receive(from, bytes, &mut step),
            Input::Unreachable { addr, why } => {
                self.membership.unreachable(addr, why, &mut step);
                self.facts.unreachable(addr, why, &mut lend(&mut step, self.membership.links()));
                Ok(())
            }
            Input::Deadline => {
                before += self.membership.deadline(&mut step);
                if self.broadcast_due <= now {
                    self.broadcast.deadline(&mut lend(&mut step, self.membership.links()));
                }
                let due = self.others_due <= now;
                if due && self.facts.next_deadline().is_some_and(|due| due <= now) {
                    self.facts.deadline(&mut lend(&mut step, self.membership.links()));
                }
                if due && self.queries.next_deadline().is_some_and(|due| due <= now) {
                    let local = View {
                        facts: &self.facts,
                        me: self.membership.me.id,
                        links: self.membership.links(),
                    };
                    self.queries.deadline(&local, &mut lend(&mut step, self.membership.links()));
                }
                if due && self.health.next_deadline().is_some_and(|due| due <= now) {
                    self.health.deadline(now, step.rng);
                }
                Ok(())
            }
            Input::Start => {
                self.membership.start(&mut step);
                Ok(())
            }
            Input::Hail { addrs } => {
                self.membership.hail(&addrs, &mut step);
                Ok(())
            }
            Input::Leave => {
                if let Some(payload) = self.facts.leave() {
                    let mut cx = lend(&mut step, self.membership.links());
                    // If the broadcast layer rejects the payload, other peers learn of the
                    // departure through anti-entropy.
                    let _ = self.broadcast.publish(Channel::Facts, payload, &mut cx);
                }
                self.membership.leave(&mut step);
                Ok(())
            }
            Input::Broadcast { payload } => {
                let mut cx = lend(&mut step, self.membership.links());
                self.broadcast.publish(Channel::App, payload, &mut cx).map(drop)
            }
            Input::Ask { ticket, question } => self.ask(ticket, question, &mut step),
            Input::Report { host, reach } => {
                self.health.report(host, reach, self.facts.hosts_len(), now, step.rng)
            }
            Input::Publish { key, value } => {
                self.facts.publish(&key, &value, &mut lend(&mut step, self.membership.links()))
            }
            Input::Retract { key } => self.facts.retract(&key, &mut lend(&mut step, self.membership.links())),
            Input::Set { key, version, value } => {
                let mut cx = lend(&mut step, self.membership.links());
                self.facts.set(&key, version, value.as_deref(), &mut cx)
            }
        };
        if self.membership.is_at_a_loss() {
            self.offer_known_addresses(&mut step);
        }
        if self.membership.has_changes() {
            self.emit_events(&mut step);
            reach = Reach::All;
        }
        if reach > Reach::Membership {
            reach = self.route(reach, &mut step);
            self.broadcast_due = self.broadcast.next_deadline().unwrap_or(NEVER);
        }
        if reach == Reach::All {
            self.others_due = self.next_of_the_others();
        }
        self.due = self.next_of_all();
        if let Err(refused) = &result {
            self.membership.note(refused);
        }
        for effect in &out.effects[before..] {
            if let Effect::Send { to, .. } = effect {
                self.membership.sent(*to, now);
            }
        }
        result
    }

    /// When to call [`GossipNode::handle`] with [`Input::Deadline`]. Each call to `handle` may
    /// change the result.
    #[inline]
    pub fn next_deadline(&self) -> Option<Time> {
        self.due
    }

    fn next_of_all(&self) -> Option<Time> {
        let own = self.membership.next_deadline().unwrap_or(NEVER);
        Some(own.min(self.broadcast_due).min(self.others_due)).filter(|due| *due != NEVER)
    }

    fn reach_of(&self, input: &Input, now: Time) -> Reach {
        match input {
            Input::Received { bytes, .. } => match bytes.get(0) {
                Some(tag) if membership::is_tag(tag) => Reach::Membership,
                Some(tag) if tag >> 4 == 2 => Reach::Broadcast,
                _ => Reach::All,
            },
            Input::Deadline if self.others_due <= now => Reach::All,
            Input::Deadline if self.broadcast_due <= now => Reach::Broadcast,
            Input::Deadline => Reach::Membership,
            _ => Reach::All,
        }
    }

    fn next_of_the_others(&self) -> Time {
        let parts = [self.facts.next_deadline(), self.queries.next_deadline(), self.health.next_deadline()];
        parts.into_iter().flatten().min().unwrap_or(NEVER)
    }

    /// Prefetches state into the CPU caches by reading parts of it. The return value is
    /// meaningless. Intended for large simulations, which know which peer will run next.
    /// Prefetching takes four steps, each following the pointers read by the previous step,
    /// starting with the node itself.
    /// * `message`: the message about to arrive; `None` for a deadline.
    /// * `step`: 0 to 3.
    #[inline(always)]
    pub fn touch(&self, message: Option<&Frame>, step: u8) -> u64 {
        let tag = message.and_then(|bytes| bytes.head().first().copied());
        let of_broadcast = tag.is_some_and(|tag| tag >> 4 == 2);
        // For a timer event, prefetch the broadcast state if the broadcast timer is the earliest.
        // Evaluate this lazily, because `due` is not in the CPU cache until after the first step.
        let broadcast_due = || tag.is_none() && self.due == Some(self.broadcast_due);
        match step {
            0 => self.membership.touch(),
            _ if tag == Some(0) => 0,
            1 if of_broadcast => self.membership.touch_rest() ^ self.broadcast.touch(),
            1 if broadcast_due() => self.membership.touch_rest() ^ self.broadcast.touch(),
            1 => self.membership.touch_rest() ^ self.membership.touch_behind(tag),
            2 if of_broadcast => self.broadcast.touch_behind(message.and_then(broadcast::Short::peek)),
            2 if broadcast_due() => self.broadcast.touch_behind(None),
            _ if of_broadcast => self.broadcast.touch_farther(),
            _ => 0,
        }
    }

    /// The active view.
    pub fn links(&self) -> &Links {
        self.membership.links()
    }

    /// The active and passive views, and their counters.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// The broadcast trees, and their counters.
    pub fn broadcast(&self) -> &Broadcast {
        &self.broadcast
    }

    /// The facts of all peers, and the settings.
    pub fn facts(&self) -> &Facts {
        &self.facts
    }

    /// The queries in progress.
    pub fn queries(&self) -> &Queries {
        &self.queries
    }

    /// Which peers are suspected, avoided or on probation.
    pub fn health(&self) -> &Health {
        &self.health
    }

    /// This peer's ID and address.
    pub fn me(&self) -> Peer {
        self.membership.me
    }

    /// The state to save for the next startup: the neighbours' addresses followed by the address
    /// book, and the current incarnation plus one.
    pub fn remember(&self) -> Remembered {
        Remembered { addrs: self.membership.remember(), incarnation: self.incarnation + 1 }
    }

    /// Inline and heap memory usage, in bytes. Excludes data shared by all peers in a process and
    /// payloads retained for grafts ([`Broadcast::kept_bytes`]). Also excludes
    /// [`Facts::state_bytes`], [`Queries::state_bytes`] and [`Health::state_bytes`], which are
    /// small while there are no queries and all peers are healthy.
    pub fn state_bytes(&self) -> usize {
        size_of::<Self>()
            - size_of::<Membership>()
            - size_of::<Broadcast>()
            - size_of::<Facts>()
            - size_of::<Queries>()
            - size_of::<Health>()
            + self.membership.state_bytes()
            + self.broadcast.state_bytes()
    }

    fn receive(&mut self, from: Peer, bytes: Frame, step: &mut Step<'_>) -> Result<(), Refused> {
        if from.id == self.membership.me.id || from.addr == self.membership.me.addr {
            return Err(Refused::Implausible("the message claims to come from this peer"));
        }
        let (tag, reader) = Reader::new(bytes)?;
        let link = self.membership.heard(from, step.now);
        if membership::is_tag(tag) {
            return self.membership.handle(from, tag, reader, step);
        }
        if matches!(tag, facts::tag::PROBE | facts::tag::ANSWER) {
            return self.facts.handle(from, link, tag, reader, &mut lend(step, self.membership.links()));
        }
        if tag >> 4 == 4 {
            // Accept query messages from non-neighbours too, because a peer that has lost its
            // parent responds directly to the query's initiator.
            let local =
                View { facts: &self.facts, me: self.membership.me.id, links: self.membership.links() };
            let mut cx = lend(step, self.membership.links());
            return self.queries.handle(from, tag, reader, &local, &mut cx);
        }
        // All other messages are accepted only from neighbours.
        let Some(link) = link else { return Err(self.membership.disown(from, step)) };
        let mut cx = lend(step, self.membership.links());
        match tag >> 4 {
            2 => self.broadcast.handle(link, tag, reader, &mut cx),
            3 => self.facts.handle(from, Some(link), tag, reader, &mut cx),
            _ => Err(crate::wire::DecodeError::Tag(tag).into()),
        }
    }

    /// Once the membership protocol has exhausted its contacts, supplies it with addresses from the
    /// facts, since those peers may still be reachable.
    fn offer_known_addresses(&mut self, step: &mut Step<'_>) {
        let known = self.facts.hosts_len();
        let every = known.div_ceil(ADDRESSES_OFFERED).max(1);
        let first = step.rng.random_range(0..every);
        let hosts = self.facts.hosts().skip(first).step_by(every);
        let addrs: Vec<Addr> = hosts.filter_map(|host| Some(self.facts.record(host)?.addr)).collect();
        self.membership.take_help(&addrs, step);
    }

    /// Informs the other components of the links that came up and went down.
    fn emit_events(&mut self, step: &mut Step<'_>) {
        for change in self.membership.take_changes() {
            let mut cx = lend(step, self.membership.links());
            match change {
                Change::Up(link) => {
                    self.broadcast.link_up(link, &mut cx);
                    self.facts.link_up(link, &mut cx);
                }
                Change::Down(link, neighbour) => {
                    self.broadcast.link_down(link, &mut cx);
                    self.facts.link_down(link, &neighbour, &mut cx);
                    let local = View {
                        facts: &self.facts,
                        me: self.membership.me.id,
                        links: self.membership.links(),
                    };
                    self.queries.link_down(link, neighbour.peer, &local, &mut cx);
                }
            }
        }
    }

    /// Dispatches delivered broadcasts to their destination components, and publishes those
    /// components' outgoing payloads. Returns which components were affected.
    fn route(&mut self, mut reach: Reach, step: &mut Step<'_>) -> Reach {
        loop {
            while let Some(event) = broadcast::next_event(step.out) {
                if !matches!(event, BroadcastEvent::Delivered { channel: Channel::App, .. }) {
                    reach = Reach::All;
                }
                self.routed(event, step);
            }
            if reach < Reach::All {
                return reach;
            }
            let facts = self.facts.take_broadcast().map(|payload| (Channel::Facts, payload));
            let Some((channel, payload)) =
                facts.or_else(|| self.health.take_payload().map(|payload| (Channel::Health, payload)))
            else {
                break;
            };
            let mut cx = lend(step, self.membership.links());
            // If the broadcast layer rejects the payload, the next anti-entropy exchange repairs
            // the facts, and the next failure report repeats the health update.
            let _ = self.broadcast.publish(channel, payload, &mut cx);
        }
        while let Some(event) = self.facts.take_event() {
            step.out.effects.push(Effect::Event(GossipEvent::Facts(event)));
        }
        for query::Event::Answered(response) in self.queries.take_events() {
            step.out.effects.push(Effect::Event(GossipEvent::Answered(response)));
        }
        for changed in self.health.take_changes() {
            // An avoided peer is dialled last and is not recommended to other peers. An existing
            // working link to it stays up.
            if let health::State::Avoided { .. } = changed.state
                && let Some(record) = self.facts.record(changed.host)
            {
                self.membership.avoid(record.addr);
            }
            step.out.effects.push(Effect::Event(GossipEvent::Health(changed)));
        }
        reach
    }

    fn routed(&mut self, event: BroadcastEvent, step: &mut Step<'_>) {
        let mut cx = lend(step, self.membership.links());
        let local = View { facts: &self.facts, me: self.membership.me.id, links: self.membership.links() };
        // Ignore payload errors here. Each component counts the payloads that it rejects, and the
        // broadcast that carried them was still valid.
        match event {
            BroadcastEvent::Delivered { id, channel: Channel::App, payload, hops, .. } => {
                if id.origin != self.membership.me.id {
                    cx.out.effects.push(Effect::Deliver { origin: id.origin, payload, hops });
                }
            }
            BroadcastEvent::Delivered { id, channel: Channel::Facts, payload, from, .. } => {
                let _ = self.facts.delivered(&payload, id.origin, from, &mut cx);
            }
            BroadcastEvent::Delivered { id, channel: Channel::Query, payload, hops, from, forwarded } => {
                let id = query_id(id);
                let _ = self.queries.delivered(id, &payload, hops, from, forwarded, &local, &mut cx);
            }
            BroadcastEvent::Delivered { id, channel: Channel::Health, payload, .. } => {
                let _ = self.health.delivered(id.origin, &payload, cx.now);
            }
            BroadcastEvent::Declined { id, link } => {
                self.queries.declined(query_id(id), link, &local, &mut cx)
            }
            BroadcastEvent::Again { id, link } => self.queries.again(query_id(id), link, &mut cx),
            BroadcastEvent::Grafted { id, link } => self.queries.grafted(query_id(id), link, &cx),
        }
    }

    /// Queries all peers; the result is reported as [`GossipEvent::Answered`].
    fn ask(&mut self, ticket: u64, question: query::Question, step: &mut Step<'_>) -> Result<(), Refused> {
        let payload = self.queries.ask(&question, self.membership.me)?;
        let mut cx = lend(step, self.membership.links());
        let id = self.broadcast.publish(Channel::Query, payload, &mut cx)?;
        let local = View { facts: &self.facts, me: self.membership.me.id, links: self.membership.links() };
        self.queries.begin(query_id(id), ticket, question, &local, &cx);
        Ok(())
    }
}

/// A query's ID is the ID of the broadcast that carried it.
fn query_id(id: broadcast::MessageId) -> QueryId {
    QueryId { origin: id.origin, incarnation: id.incarnation, seq: id.seq, mark: id.mark }
}

/// The data that queries can read at this peer: its own facts, and `node.links`, the number of its
/// active links.
struct View<'a> {
    facts: &'a Facts,
    me: HostId,
    links: &'a Links,
}

impl query::Local for View<'_> {
    fn value(&self, key: &str) -> Option<query::Value> {
        match key {
            "flock.links" => Some(query::Value::int(self.links.len() as i64)),
            _ => self.facts.get(self.me, key).map(query::Value::from_fact),
        }
    }

    fn known(&self, each: &mut dyn FnMut(HostId)) {
        self.facts.hosts().for_each(&mut *each);
        // Add the neighbours separately, because they may not have published any facts yet.
        self.links.iter().for_each(|(_, neighbour)| each(neighbour.peer.id));
    }
}

/// The context for components that may read the links but not change them.
fn lend<'a>(step: &'a mut Step<'_>, links: &'a Links) -> Cx<'a> {
    Cx { now: step.now, rng: step.rng, me: step.me, links, out: step.out }
}
