//! The inputs and the effects of a [`GossipNode`](crate::GossipNode).
//!
//! The node requires the following from the transport. Messages between two peers arrive intact, in
//! order and at most once for the lifetime of their connection. Connections are opened on demand.
//! The handshake supplies the remote peer's ID, address and wire format version, but does not
//! authenticate them. Message loss may be reported as [`Input::Unreachable`], but may also be
//! silent.

use crate::addr::{Addr, Peer};
use crate::links::Links;
use crate::time::Time;
use crate::wire::{DecodeError, Frame};
use bytes::Bytes;
use rand::Rng;
use skein_model::HostId;
use std::collections::VecDeque;

/// The reason why a peer could not be reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Unreachable {
    /// The connection was refused because no process is listening at the address.
    Refused,
    /// The peer did not reply in time.
    TimedOut,
    /// The existing connection broke, or the other side closed it.
    Lost,
}

/// An action for the caller to perform. A message's `bytes` begin with its tag; see
/// [`crate::wire`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Send over the connection to `to`, and open one if there is none. A failure is reported as
    /// [`Input::Unreachable`].
    Send {
        /// The receiver's address.
        to: Addr,
        /// The message.
        bytes: Frame,
    },
    /// Flush queued messages to the address, and then close the connection. This does not produce
    /// an [`Input::Unreachable`].
    Close {
        /// The other end of the connection.
        to: Addr,
    },
    /// A broadcast arrived. Each broadcast is delivered once.
    Deliver {
        /// The peer that sent the broadcast.
        origin: HostId,
        /// The broadcast payload.
        payload: Bytes,
        /// The hop count.
        hops: u8,
    },
    /// The address book or the passive view has changed enough to be worth saving; see
    /// `GossipNode::remember`.
    Remember,
    /// An event that the application may want to act on.
    Event(GossipEvent),
}

/// An event for the application that embeds the node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GossipEvent {
    /// A link is up.
    LinkUp(Peer),
    /// A link is down.
    LinkDown {
        /// The neighbour.
        peer: Peer,
        /// The reason.
        why: Down,
    },
    /// A query that this peer started has a result, which may be partial.
    Answered(Box<crate::query::Answer>),
    /// The health of a peer changed.
    Health(crate::health::Changed),
    /// A setting or a peer's facts changed, or a peer left.
    Facts(crate::facts::FactsEvent),
}

/// The reason why a link went down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Down {
    /// The neighbour was silent for too long.
    Silent,
    /// The transport reported that the connection broke.
    Lost,
    /// One of the two peers closed the link, either to replace it or in order to leave.
    Dropped,
}

/// An input event for the state machine; see `GossipNode::handle`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Input {
    /// The peer starts and looks for others at the addresses in its
    /// [`Remembered`](crate::node::Remembered) state. Must be sent exactly once, before any other
    /// input.
    Start,
    /// A whole message arrived from a peer.
    Received {
        /// The sender according to the handshake.
        from: Peer,
        /// The message.
        bytes: Frame,
    },
    /// A peer cannot be reached, or its connection was lost.
    Unreachable {
        /// The peer's address.
        addr: Addr,
        /// The reason.
        why: Unreachable,
    },
    /// The deadline returned by `GossipNode::next_deadline` has been reached.
    Deadline,
    /// Send the payload to all peers. At most `broadcast::PAYLOAD_BYTES_MAX` bytes.
    Broadcast {
        /// The payload to broadcast.
        payload: Bytes,
    },
    /// Publish a fact about this peer; see [`Facts::publish`](crate::facts::Facts::publish).
    Publish {
        /// The name of the fact.
        key: String,
        /// The value of the fact.
        value: Bytes,
    },
    /// Withdraw a fact; see [`Facts::retract`](crate::facts::Facts::retract).
    Retract {
        /// The name of the fact.
        key: String,
    },
    /// A setting from the cell's catalog; see [`Facts::set`](crate::facts::Facts::set).
    Set {
        /// The name of the setting.
        key: String,
        /// The setting version. The higher version wins.
        version: u64,
        /// The value; `None` deletes the setting.
        value: Option<Bytes>,
    },
    /// Query all peers; the result is reported as [`GossipEvent::Answered`]. See
    /// [`Queries::ask`](crate::query::Queries::ask).
    Ask {
        /// An opaque value that is returned with the result.
        ticket: u64,
        /// The query.
        question: crate::query::Question,
    },
    /// Reports whether the application could reach a host; see [`crate::health`].
    Report {
        /// The host.
        host: HostId,
        /// Whether the host was reached.
        reach: crate::health::Reach,
    },
    /// Add seed addresses at which to look for peers.
    Hail {
        /// The addresses.
        addrs: Vec<Addr>,
    },
    /// Notify the neighbours and stop. All later inputs are ignored.
    Leave,
}

/// The reason that an input was rejected. A rejection changes no state except the corresponding
/// counter.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// The bytes are not a valid message in this protocol version.
    #[error("invalid message: {0}")]
    Malformed(#[from] DecodeError),
    /// Only neighbours may send this message.
    #[error("{0} is not a neighbour")]
    UnknownSender(Peer),
    /// The message is inconsistent, either internally or with known state. The string names the
    /// field.
    #[error("{0}")]
    Implausible(&'static str),
    /// The message is a duplicate, or arrived too late to be useful.
    #[error("duplicate or outdated message")]
    Stale,
    /// The sender exceeded its rate limit.
    #[error("the sender exceeded its rate limit")]
    Flood,
    /// The caller's payload is too large. Nothing was sent.
    #[error("{what} is {bytes} bytes, exceeding the limit of {max}")]
    TooLarge {
        /// A description of the oversized item.
        what: &'static str,
        /// The actual size, in bytes.
        bytes: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// A limit on the number of items was reached; nothing was sent.
    #[error("the limit of {max} {what} has been reached")]
    TooMany {
        /// The kind of item.
        what: &'static str,
        /// The limit.
        max: usize,
    },
}

/// The effects of one step, in order.
#[derive(Debug, Default)]
pub struct Outbox {
    /// The effects that the caller must perform, in order.
    pub effects: Vec<Effect>,
    /// Events passed from the broadcast layer to the other components within a step. Each node
    /// borrows this queue, so that all peers in a process share one allocation.
    pub(crate) broadcast: VecDeque<crate::broadcast::BroadcastEvent>,
}

impl Outbox {
    /// Sends a message.
    pub fn send(&mut self, to: Addr, bytes: impl Into<Frame>) {
        self.effects.push(Effect::Send { to, bytes: bytes.into() });
    }
}

/// The context passed to each component for one step.
pub struct Cx<'a> {
    /// The current time.
    pub now: Time,
    /// The only source of random numbers.
    pub rng: &'a mut dyn Rng,
    /// This peer.
    pub me: Peer,
    /// The active view.
    pub links: &'a Links,
    /// Collects the effects.
    pub out: &'a mut Outbox,
}
