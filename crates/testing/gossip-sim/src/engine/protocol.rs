//! The trait that simulated peers implement, and the context passed to them.

use super::traffic::Traffic;
use rand::rngs::Xoshiro256PlusPlus;
use skein_gossip::{Time, Unreachable};

/// A peer's zero-based index in the simulation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Node(pub u32);

impl Node {
    /// Returns the number as an index.
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// An event delivered to a peer.
#[derive(Clone, Debug)]
pub enum Event<M> {
    /// The peer starts. Delivered exactly once, before any other event.
    Start,
    /// A message arrived.
    Received {
        /// The sender.
        from: Node,
        /// The message.
        message: M,
    },
    /// The destination of a message is unreachable, or the connection was lost.
    Unreachable {
        /// The unreachable peer.
        node: Node,
        /// The reason.
        why: Unreachable,
    },
    /// The deadline returned by [`Protocol::next_deadline`] has been reached.
    Deadline,
}

/// One peer's state machine.
pub trait Protocol: Sized {
    /// The type of message that peers exchange.
    type Message;
    /// The events that a peer reports to the simulation's owner, such as deliveries.
    type Report;
    /// The data that all peers share: configuration, scratch space, counters.
    type Shared;

    /// Handles one event; sends and reports through `io`.
    fn handle(&mut self, event: Event<Self::Message>, io: &mut Io<'_, Self>);
    /// When to deliver [`Event::Deadline`]. Called after every event, so it must be cheap.
    fn next_deadline(&self) -> Option<Time>;
    /// Prefetches state into the CPU caches by reading parts of it. The return value is
    /// meaningless. Called four times, with `step` 0 to 3, so that each step can follow the
    /// pointers loaded by the previous step.
    /// * `message`: the message about to arrive; `None` for other events.
    fn touch(&self, _message: Option<&Self::Message>, _step: u8) -> u64 {
        0
    }
    /// The size of a message on the wire in bytes, including framing.
    fn size(message: &Self::Message) -> usize;
    /// The kind of a message, for counting.
    fn kind(message: &Self::Message) -> u8;
    /// A hash of the whole message, for [`Sim::trace`](super::Sim::trace).
    fn digest(message: &Self::Message) -> u64;
}

/// The context available to a peer while it handles an event.
pub struct Io<'a, P: Protocol> {
    /// The current time.
    pub now: Time,
    /// The peer itself.
    pub me: Node,
    /// The peer's only source of randomness.
    pub rng: &'a mut Xoshiro256PlusPlus,
    /// The data that all peers share.
    pub shared: &'a mut P::Shared,
    /// Accepts messages and reports. It is a separate field so that it can be used while `shared`
    /// is borrowed.
    pub(crate) post: Post<'a, P>,
}

impl<P: Protocol> Io<'_, P> {
    /// Sends a message; dials if there is no connection.
    pub fn send(&mut self, to: Node, message: P::Message) {
        self.post.send(to, message);
    }

    /// Closes the connection after any messages already sent. Only the remote end is notified.
    pub fn close(&mut self, to: Node) {
        self.post.close(to);
    }

    /// Reports to the owner of the simulation.
    pub fn report(&mut self, report: P::Report) {
        self.post.report(report);
    }
}

/// Collects a peer's outgoing messages and reports.
pub(crate) struct Post<'a, P: Protocol> {
    pub(super) from: Node,
    pub(super) traffic: &'a mut Traffic<P>,
    pub(super) reports: &'a mut Vec<(Time, Node, P::Report)>,
}

impl<P: Protocol> Post<'_, P> {
    /// See [`Io::send`].
    #[inline]
    pub(crate) fn send(&mut self, to: Node, message: P::Message) {
        self.traffic.send(self.from, to, message);
    }

    /// See [`Io::close`].
    pub(crate) fn close(&mut self, to: Node) {
        self.traffic.close(self.from, to);
    }

    /// See [`Io::report`].
    pub(crate) fn report(&mut self, report: P::Report) {
        self.reports.push((self.traffic.now, self.from, report));
    }
}
