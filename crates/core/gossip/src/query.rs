//! Distributed queries over the node attributes of all peers, with in-network aggregation up the
//! initiator's broadcast tree.
//!
//! The query is sent as a broadcast ([`Channel::Query`](crate::broadcast::Channel)). A peer's
//! parent is the neighbour from which it received the query. Its children are the neighbours to
//! which it forwards the query, except those that decline it as a duplicate. A neighbour that
//! requests the query later also becomes a child. Each peer merges its children's partial results
//! with its own, and sends a single result to its parent. It does so when all children have
//! responded, declined or disconnected, or when its time budget expires. Deeper peers have smaller
//! budgets, as in TAG (Madden et al., OSDI 2002). In a stable tree, each peer receives one query
//! message and sends one result.
//!
//! **No peer is counted twice.** A partial result lists the IDs of the peers that it counts, so
//! overlaps are detected. This makes recovery simple when the path to the root breaks: a peer whose
//! parent has disconnected or has already responded sends its partial result directly to the
//! initiator (a *direct response*). The initiator sets direct responses aside until the tree has
//! responded. It then merges them, largest first, skipping any that include a peer already counted.
//! The ID sets that honest peers report are nested or disjoint (a peer's set fully contains those
//! of its children), so this counts as many peers as possible. The IDs cost about 8 bytes per peer
//! per hop, and also allow a result to name the missing peers.
//!
//! **No peer is omitted silently.** A partial result also lists the peers that were queried but did
//! not respond. The initiator expects results from those peers and from every peer whose node
//! attributes it holds. Any that remain uncounted are reported as missing; see [`Coverage`].
//!
//! Limitations: a peer can lie about its node attributes and about which peers its result covers,
//! as long as the numbers are plausible. If it falsely claims to cover a peer, that peer's own
//! response is not counted.

pub mod aggregate;
pub mod answer;
mod asking;
mod config;
pub mod exact;
pub mod filter;
pub mod labels;
pub mod message;
mod parse;
pub mod peers;
mod running;
pub mod tally;
#[cfg(test)]
mod tests;
pub mod value;

pub use aggregate::{Aggregate, End};
pub use answer::{Answer, Coverage};
pub use config::{QueryConfig, QueryCounters};
pub use filter::{Compare, Filter};
pub use message::{Asked, Partial, QueryId, QueryMessage, Question};
pub use parse::ParseError;
pub use peers::{PEERS_MAX, PeerSet};
pub use tally::{Found, Tally};
pub use value::{Number, Value};

use crate::addr::Peer;
use crate::io::{Cx, Refused};
use crate::links::{LINKS_MAX, Link, LinkSet};
use crate::rare::Rare;
use crate::time::Time;
use crate::wire::Reader;
use asking::Asking;
use bytes::Bytes;
use running::{Child, ChildState, Running, Up};
use skein_model::HostId;
use std::sync::Arc;

/// The local data that a query reads.
pub trait Local {
    /// The value that this peer publishes under a key.
    fn value(&self, key: &str) -> Option<Value>;

    /// Calls `each`, in any order, for every peer whose node attributes are stored locally. The
    /// local peer may or may not be included.
    fn known(&self, each: &mut dyn FnMut(HostId));
}

/// An event for the application that embeds the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A query that this peer started has finished.
    Answered(Box<Answer>),
}

/// The queries that a peer has started or is participating in.
#[derive(Debug)]
pub struct Queries {
    config: Arc<QueryConfig>,
    running: Vec<Running>,
    asking: Vec<Asking>,
    events: Vec<Event>,
    counters: Rare<QueryCounters>,
}

impl Queries {
    /// Creates an instance with no running queries.
    pub fn new(config: Arc<QueryConfig>) -> Self {
        let counters = Rare::default();
        Self { config, running: Vec::new(), asking: Vec::new(), events: Vec::new(), counters }
    }

    /// Returns the query counters.
    pub fn counters(&self) -> &QueryCounters {
        &self.counters
    }

    /// Drains the pending events, in order.
    pub fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// Memory usage in bytes, including the heap. No heap memory is used when no query is running.
    pub fn state_bytes(&self) -> usize {
        let running: usize = self
            .running
            .iter()
            .map(|run| {
                let sets = run.partial.peers.heap_bytes() + run.partial.lost.heap_bytes();
                sets + run.partial.tally.heap_bytes() + run.children.capacity() * size_of::<Child>()
            })
            .sum();
        size_of::<Self>()
            + size_of::<QueryCounters>()
            + running
            + self.running.capacity() * size_of::<Running>()
            + self.asking.iter().map(Asking::heap_bytes).sum::<usize>()
            + self.asking.capacity() * size_of::<Asking>()
    }

    /// When to call [`Queries::deadline`].
    pub fn next_deadline(&self) -> Option<Time> {
        self.running.iter().map(Running::next).min()
    }

    /// Returns the broadcast payload for a query. The caller must then call [`Queries::begin`].
    ///
    /// # Errors
    ///
    /// Returns [`Refused::Implausible`] if the query exceeds the limits, or [`Refused::Flood`] if
    /// this peer has too many open queries.
    pub fn ask(&mut self, question: &Question, me: Peer) -> Result<Bytes, Refused> {
        let fault = question.filter.fault().or_else(|| question.aggregate.fault());
        let within = self.config.within_min..=self.config.within_max;
        let fault = fault.or((!within.contains(&question.within)).then_some("the timeout is out of range"));
        if let Some(fault) = fault {
            self.counters.implausible += 1;
            return Err(Refused::Implausible(fault));
        }
        if self.asking.len() >= self.config.asking_max {
            self.counters.flooded += 1;
            return Err(Refused::Flood);
        }
        Ok(Asked { asker: me, depth: self.config.depth, question: question.clone() }.encode())
    }

    /// Starts a locally initiated query that was published as broadcast `id`. The caller must then
    /// deliver the broadcast locally with [`Queries::delivered`].
    pub fn begin(&mut self, id: QueryId, ticket: u64, question: Question, local: &dyn Local, cx: &Cx) {
        let deadline = cx.now + question.within;
        let asked = Arc::new(Asked { asker: cx.me, depth: self.config.depth, question });
        self.asking.push(Asking::new(id, ticket, cx.now));
        self.running.push(Running {
            id,
            partial: own(&asked.question, cx.me.id, local),
            asked,
            up: Up::Asker,
            children: Vec::new(),
            answered: false,
            due: deadline,
            forget: deadline,
        });
    }

    /// Handles a query received by broadcast. `from` is the incoming link (`None` for a locally
    /// initiated query), and `forwarded` lists the links on which the query was forwarded.
    ///
    /// # Errors
    ///
    /// Returns [`Refused::Malformed`]; [`Refused::Implausible`] when the initiator is not the
    /// origin of the broadcast or the time is out of range; [`Refused::Stale`] when the query is
    /// already running. When too many queries are running, this peer responds at once with an empty
    /// result.
    #[expect(clippy::too_many_arguments, reason = "it is what the broadcast tells of a delivery")]
    pub fn delivered(
        &mut self,
        id: QueryId,
        payload: &Bytes,
        hops: u8,
        from: Option<Link>,
        forwarded: LinkSet,
        local: &dyn Local,
        cx: &mut Cx,
    ) -> Result<(), Refused> {
        let children = forwarded.iter().filter_map(|link| {
            let host = cx.links.get(link)?.peer.id;
            Some(Child { host, link, standing: ChildState::Waiting })
        });
        let children: Vec<Child> = children.collect();
        if let Some(at) = self.find(id) {
            let run = &mut self.running[at];
            if run.up != Up::Asker || from.is_some() || !run.children.is_empty() {
                self.counters.stale += 1;
                return Err(Refused::Stale);
            }
            run.children = children;
            self.proceed(at, local, cx);
            return Ok(());
        }
        let asked = Asked::decode(payload).inspect_err(|_| self.counters.malformed += 1)?;
        let within = asked.question.within;
        if asked.asker.id != id.origin || id.origin == cx.me.id || within > self.config.within_max {
            self.counters.implausible += 1;
            return Err(Refused::Implausible("the query cannot have come from its stated origin"));
        }
        let parent = from.and_then(|link| cx.links.get(link)).map(|neighbour| neighbour.peer);
        let up = parent.map_or(Up::Orphan, Up::Parent);
        let mut run = Running {
            id,
            partial: Partial::empty(&asked.question.aggregate),
            up,
            children,
            answered: false,
            due: cx.now + asked.share(hops),
            forget: cx.now + within,
            asked: Arc::new(asked),
        };
        let of_origin = self.running.iter().filter(|other| other.id.origin == id.origin).count();
        // Limit queries per neighbour, so that forged queries cannot starve the other links.
        let by_parent = self.running.iter().filter(|other| other.up == up).count();
        if self.running.len() >= self.config.running_max
            || of_origin >= self.config.asking_max
            || by_parent >= self.config.running_max.div_ceil(2)
        {
            self.counters.busy += 1;
            run.partial.lost = run.children.iter().map(|child| child.host).chain([cx.me.id]).collect();
            run.send_up(&mut self.counters, cx);
            return Ok(());
        }
        self.counters.questions += 1;
        run.partial = own(&run.asked.question, cx.me.id, local);
        self.running.push(run);
        self.proceed(self.running.len() - 1, local, cx);
        Ok(())
    }

    /// Handles a neighbour that declined a forwarded query because it had already received it.
    pub fn declined(&mut self, id: QueryId, link: Link, local: &dyn Local, cx: &mut Cx) {
        let Some(at) = self.find(id) else { return };
        let waits = |child: &&mut Child| child.link == link && child.standing == ChildState::Waiting;
        if let Some(child) = self.running[at].children.iter_mut().find(waits) {
            child.standing = ChildState::Declined;
            self.proceed(at, local, cx);
        }
    }

    /// Handles a duplicate of the query. The sender believes that it is this peer's parent and
    /// would wait for a result, so this peer replies that it has a different parent.
    pub fn again(&mut self, id: QueryId, link: Link, cx: &mut Cx) {
        let (Some(at), Some(neighbour)) = (self.find(id), cx.links.get(link)) else { return };
        if self.running[at].up != Up::Parent(neighbour.peer) {
            let bytes = QueryMessage::Elsewhere { id }.encode();
            self.counters.bytes_out += bytes.len() as u64;
            cx.out.send(neighbour.peer.addr, bytes);
        }
    }

    /// Adds a neighbour as a child after it requests a query that was not forwarded to it.
    pub fn grafted(&mut self, id: QueryId, link: Link, cx: &Cx) {
        let (Some(at), Some(neighbour)) = (self.find(id), cx.links.get(link)) else { return };
        let (host, children) = (neighbour.peer.id, &mut self.running[at].children);
        match children.iter().position(|child| child.host == host) {
            Some(at) if children[at].standing == ChildState::Answered => {}
            Some(at) => children[at] = Child { host, link, standing: ChildState::Waiting },
            // Ignore additional children. Links can change during a query, but this many changes
            // indicate an attack.
            None if children.len() >= 4 * LINKS_MAX => {}
            None => children.push(Child { host, link, standing: ChildState::Waiting }),
        }
    }

    /// Handles the loss of a link to a neighbour.
    pub fn link_down(&mut self, link: Link, neighbour: Peer, local: &dyn Local, cx: &mut Cx) {
        for at in (0..self.running.len()).rev() {
            let run = &mut self.running[at];
            if run.up == Up::Parent(neighbour) {
                run.up = Up::Orphan;
                if run.answered {
                    // Resend the result directly to the initiator, because the parent may not have
                    // forwarded it. The initiator discards duplicates.
                    run.send_up(&mut self.counters, cx);
                    continue;
                }
            }
            let waits = |child: &&mut Child| child.link == link && child.standing == ChildState::Waiting;
            if let Some(child) = run.children.iter_mut().find(waits) {
                child.standing = ChildState::Gone;
                run.partial.lost.merge(&PeerSet::of(child.host));
                self.proceed(at, local, cx);
            }
        }
    }

    /// Handles a query message from any peer.
    ///
    /// # Errors
    ///
    /// Returns [`Refused::Malformed`]; [`Refused::Stale`] for a duplicate or a query that is over;
    /// [`Refused::UnknownSender`] when the sender is not a child; [`Refused::Implausible`];
    /// [`Refused::Flood`].
    pub fn handle(
        &mut self,
        from: Peer,
        tag: u8,
        reader: Reader,
        local: &dyn Local,
        cx: &mut Cx,
    ) -> Result<(), Refused> {
        let done =
            QueryMessage::decode(tag, reader).map_err(Refused::from).and_then(|message| match message {
                QueryMessage::Partial { id, body } => self.handle_partial(from, id, body, local, cx),
                QueryMessage::Stray { id, body } => self.handle_stray(from, id, body, local, cx),
                QueryMessage::Elsewhere { id } => {
                    let at = self.find(id).ok_or(Refused::Stale)?;
                    let child = self.running[at].children.iter_mut().find(|child| child.host == from.id);
                    let child = child.ok_or(Refused::UnknownSender(from))?;
                    if child.standing != ChildState::Waiting {
                        return Err(Refused::Stale);
                    }
                    child.standing = ChildState::Declined;
                    self.proceed(at, local, cx);
                    Ok(())
                }
            });
        match &done {
            Ok(()) => {}
            Err(Refused::Malformed(_)) => self.counters.malformed += 1,
            Err(Refused::UnknownSender(_)) => self.counters.strangers += 1,
            Err(Refused::Stale) => self.counters.stale += 1,
            Err(Refused::Flood) => self.counters.flooded += 1,
            Err(_) => self.counters.implausible += 1,
        }
        done
    }

    fn handle_partial(
        &mut self,
        from: Peer,
        id: QueryId,
        body: Bytes,
        local: &dyn Local,
        cx: &mut Cx,
    ) -> Result<(), Refused> {
        let at = self.find(id).ok_or(Refused::Stale)?;
        let run = &mut self.running[at];
        let child = run.children.iter_mut().find(|child| child.host == from.id);
        let child = child.ok_or(Refused::UnknownSender(from))?;
        if child.standing == ChildState::Answered {
            return Err(Refused::Stale);
        }
        let partial = sound(&body, &run.asked)?;
        if !partial.peers.has(from.id) && !partial.lost.has(from.id) {
            return Err(Refused::Implausible("the partial result does not include its sender"));
        }
        if !partial.peers.is_disjoint(&run.partial.peers) {
            return Err(Refused::Implausible("the partial result counts some peers twice"));
        }
        child.standing = ChildState::Answered;
        self.counters.partials_in += 1;
        let full = run.partial.peers.len() + partial.peers.len() > PEERS_MAX && run.up != Up::Asker;
        if run.answered || full {
            // The child's result is too late or too large to merge into this peer's result, so
            // forward it directly to the initiator.
            let bytes = QueryMessage::Stray { id, body }.encode();
            let asker = run.asked.asker;
            self.counters.sent(&bytes, true);
            cx.out.send(asker.addr, bytes);
        } else {
            run.partial.merge(partial, &run.asked.question.aggregate);
        }
        self.proceed(at, local, cx);
        Ok(())
    }

    fn handle_stray(
        &mut self,
        from: Peer,
        id: QueryId,
        body: Bytes,
        local: &dyn Local,
        cx: &mut Cx,
    ) -> Result<(), Refused> {
        let at = self.find(id).ok_or(Refused::Stale)?;
        let run = &self.running[at];
        if run.up != Up::Asker {
            return Err(Refused::Implausible(
                "a partial result was sent directly to a peer that did not start the query",
            ));
        }
        let partial = sound(&body, &run.asked)?;
        let own = partial.peers.has(from.id);
        let asking = self.asking.iter_mut().find(|asking| asking.id == id).ok_or(Refused::Stale)?;
        asking.keep(from.id, partial, &self.config)?;
        self.counters.strays_in += 1;
        // A child that sends a direct response has lost its link to this peer and will not respond
        // over it. Its partial result is set aside like any other direct response, because it may
        // also have reached another parent.
        let run = &mut self.running[at];
        let waits = |child: &&mut Child| child.host == from.id && child.standing == ChildState::Waiting;
        if let Some(child) = run.children.iter_mut().find(waits).filter(|_| own) {
            child.standing = ChildState::Gone;
            run.partial.lost.merge(&PeerSet::of(from.id));
        }
        self.proceed(at, local, cx);
        Ok(())
    }

    /// Processes expired timers. Call this at the time returned by [`Queries::next_deadline`].
    pub fn deadline(&mut self, local: &dyn Local, cx: &mut Cx) {
        for at in (0..self.running.len()).rev() {
            let run = &mut self.running[at];
            if run.next() > cx.now {
                continue;
            }
            let late = run.children.iter().filter(|child| child.standing == ChildState::Waiting);
            let late: PeerSet = late.map(|child| child.host).collect();
            if run.up == Up::Asker {
                run.partial.lost.merge(&late);
                self.finish(at, local, cx.now);
            } else if run.forget <= cx.now {
                self.running.swap_remove(at);
            } else {
                run.partial.lost.merge(&late);
                self.answer(at, cx);
            }
        }
    }

    /// Responds if no children are outstanding.
    fn proceed(&mut self, at: usize, local: &dyn Local, cx: &mut Cx) {
        let run = &self.running[at];
        if run.is_waiting() || run.answered {
            return;
        }
        if run.up != Up::Asker {
            return self.answer(at, cx);
        }
        let Some(asking) = self.asking.iter_mut().find(|asking| asking.id == run.id) else { return };
        match asking.wait(&run.partial, &self.config, local, cx.now) {
            Some(until) if until < run.forget => self.running[at].due = until,
            Some(_) => self.running[at].due = run.forget,
            None => self.finish(at, local, cx.now),
        }
    }

    fn answer(&mut self, at: usize, cx: &mut Cx) {
        let run = &mut self.running[at];
        run.answered = true;
        run.send_up(&mut self.counters, cx);
    }

    /// Completes a locally initiated query and reports the result.
    fn finish(&mut self, at: usize, local: &dyn Local, now: Time) {
        let run = self.running.swap_remove(at);
        let Some(place) = self.asking.iter().position(|asking| asking.id == run.id) else { return };
        let asking = self.asking.swap_remove(place);
        let cut_off = run.forget <= now;
        self.counters.asked += 1;
        let answer = asking.answer(run.partial, &run.asked.question, cut_off, local, now);
        self.events.push(Event::Answered(Box::new(answer)));
    }

    fn find(&self, id: QueryId) -> Option<usize> {
        self.running.iter().position(|run| run.id == id)
    }
}

/// Computes the partial result for the local peer only.
fn own(question: &Question, me: HostId, local: &dyn Local) -> Partial {
    let matches = question.filter.holds(&|key| local.value(key));
    let tally = if matches {
        let value = question.aggregate.key().and_then(|key| local.value(key));
        Tally::of(&question.aggregate, me, value)
    } else {
        Tally::empty(&question.aggregate)
    };
    Partial { peers: PeerSet::of(me), lost: PeerSet::default(), tally }
}

/// Decodes a partial result and checks that it is plausible.
fn sound(body: &Bytes, asked: &Asked) -> Result<Partial, Refused> {
    let aggregate = &asked.question.aggregate;
    let partial = Partial::decode(body, aggregate)?;
    match partial.tally.fault(&partial.peers, aggregate) {
        Some(fault) => Err(Refused::Implausible(fault)),
        None if partial.peers.has(asked.asker.id) => {
            Err(Refused::Implausible("the partial result includes the peer that started the query"))
        }
        None => Ok(partial),
    }
}
