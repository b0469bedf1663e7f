//! The inputs and the effects of a [`GossipNode`](crate::GossipNode).
//!
//! The node relies on the transport for the following. Messages between two peers arrive whole, in
//! order and at most once while their connection lasts. A connection is opened when there is
//! something to send. The handshake supplies the ID and the address of the other end and the
//! version of the wire format, but proves none of them. A loss is reported as
//! [`Input::Unreachable`], or not at all.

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
    /// The connection was refused because no process listens at the address.
    Refused,
    /// It did not reply in time.
    TimedOut,
    /// The existing connection broke, or the other side closed it.
    Lost,
}

/// One message to send. `bytes` begins with the tag; see [`crate::wire`].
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
    /// Send what is queued for the address, then close the connection; no [`Input::Unreachable`]
    /// follows.
    Close {
        /// The other end of the connection.
        to: Addr,
    },
    /// A broadcast arrived. Each is delivered once.
    Deliver {
        /// The peer that sent the broadcast.
        origin: HostId,
        /// Its content.
        payload: Bytes,
        /// The hop count.
        hops: u8,
    },
    /// The address book or the passive view changed enough to be saved; see `GossipNode::remember`.
    Remember,
    /// An event that the owner may want to act on.
    Event(GossipEvent),
}

/// An event for the owner of the node.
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
    /// The facts of a peer or a setting changed, or a peer left.
    Facts(crate::facts::FactsEvent),
}

/// The reason why a link went down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Down {
    /// No message came from the neighbour for too long.
    Silent,
    /// The transport reported that the connection broke.
    Lost,
    /// One of the two ends closed the link, in favour of another or because it leaves.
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
    /// The time that `GossipNode::next_deadline` returned has come.
    Deadline,
    /// Send the payload to all peers. At most `broadcast::PAYLOAD_BYTES_MAX` bytes.
    Broadcast {
        /// The content.
        payload: Bytes,
    },
    /// Publish a fact about this peer; see [`Facts::publish`](crate::facts::Facts::publish).
    Publish {
        /// The name of the fact.
        key: String,
        /// Its value.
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
        /// The higher version wins.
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
    /// The owner failed to reach a host, or reached it (again); see [`crate::health`].
    Report {
        /// The host.
        host: HostId,
        /// Whether it was reached.
        reach: crate::health::Reach,
    },
    /// Look for peers at these addresses as well, from now on.
    Hail {
        /// The addresses.
        addrs: Vec<Addr>,
    },
    /// Notify the neighbours and stop. All later inputs are ignored.
    Leave,
}

/// The reason why an input was rejected. The state is then unchanged, except for the counter of the
/// reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refused {
    /// The bytes are not a message of this version.
    #[error("not a message: {0}")]
    Malformed(#[from] DecodeError),
    /// Only neighbours may send this message.
    #[error("{0} is not a neighbour")]
    Stranger(Peer),
    /// The message contradicts itself or what is known; the text names the field.
    #[error("{0}")]
    Implausible(&'static str),
    /// A duplicate, or too late to matter.
    #[error("said before")]
    Stale,
    /// The sender exceeds its rate limit.
    #[error("more than its share")]
    Flood,
    /// The owner's payload is too large; nothing was sent.
    #[error("{what} has {bytes} bytes, and at most {max} fit")]
    TooLarge {
        /// What was too large.
        what: &'static str,
        /// Its size in bytes.
        bytes: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// A limit on the number of items was reached; nothing was sent.
    #[error("there are {max} {what} already, and no more fit")]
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
    /// The effects that the owner must carry out, in this order.
    pub effects: Vec<Effect>,
    /// Events that the broadcast passes to the other components within a step. The queue is stored
    /// here and is lent to each node, so that the peers of one process share its memory.
    pub(crate) broadcast: VecDeque<crate::broadcast::BroadcastEvent>,
}

impl Outbox {
    /// Sends a message.
    pub fn send(&mut self, to: Addr, bytes: impl Into<Frame>) {
        self.effects.push(Effect::Send { to, bytes: bytes.into() });
    }
}

/// The context that each component of the node is lent for one step.
pub struct Cx<'a> {
    /// The time of the step.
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
