//! The interface to the gossip protocol under test. [`GossipPeer`](crate::GossipPeer) implements
//! it, and other protocols can implement it for comparison.

use crate::engine::{Io, Node, Protocol};
use bytes::{BufMut, Bytes, BytesMut};
use std::time::Duration;

/// A broad category of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Class {
    /// Heartbeats.
    Liveness,
    /// Joins, views, shuffles.
    Membership,
    /// A broadcast's payload.
    Payload,
    /// Broadcast control messages: announcements, grafts and prunes.
    Control,
    /// Node attributes and settings.
    Facts,
    /// Queries.
    Query,
    /// Anything else.
    Other,
}

/// An event that a peer reports so that the simulator can collect metrics.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Report {
    /// A broadcast arrived at a peer other than its origin.
    Delivered {
        /// The broadcast number; see [`payload`].
        number: u32,
        /// The hop count.
        hops: u8,
    },
    /// A link came up.
    LinkUp(Node),
    /// A link was closed because the neighbour seems dead.
    LinkDown(Node),
    /// A query completed. Reported by the initiator.
    Answer {
        /// The number of peers counted.
        counted: usize,
        /// The number of peers known.
        known: usize,
        /// The result, if it is a number.
        value: f64,
    },
}

/// A peer running the protocol under test.
pub trait Subject: Protocol<Report = Report> {
    /// Creates a peer without starting it, given either the contacts saved by earlier runs or a
    /// single contact.
    /// * `run`: starts at 0 and increases by one with each restart.
    fn create(shared: &mut Self::Shared, me: Node, run: u32, contacts: &[Node]) -> Self;
    /// Sends a broadcast to all peers.
    fn broadcast(&mut self, payload: Bytes, io: &mut Io<'_, Self>);
    /// Leaves gracefully; the peer is killed right after.
    fn leave(&mut self, io: &mut Io<'_, Self>);
    /// Appends the active view.
    fn neighbours(&self, out: &mut Vec<Node>);
    /// The contacts to save for a restart; at most a few hundred.
    fn remembered(&self) -> Vec<Node>;
    /// Starts a query that sums the link counts of all peers. The result is a [`Report::Answer`].
    /// Returns `false` if the protocol does not support queries.
    fn ask_links(&mut self, within: Duration, io: &mut Io<'_, Self>) -> bool {
        let _ = (within, io);
        false
    }
    /// Publishes a node attribute of `bytes` bytes about this peer under the key `fact`; the value
    /// depends on `version`. `false` if the protocol has no node attributes.
    fn say(&mut self, version: u32, bytes: usize, io: &mut Io<'_, Self>) -> bool {
        let _ = (version, bytes, io);
        false
    }
    /// A checksum of all known node attributes. Peers that are in sync have the same checksum.
    fn facts_sum(&self) -> u64 {
        0
    }
    /// The inline and heap memory used by overlay and tree state, in bytes. Excludes node
    /// attributes and retained payloads.
    fn state_bytes(&self) -> usize;
    /// Returns the category of a message kind.
    fn class(kind: u8) -> Class;
}

/// Builds the payload of broadcast `number`, which is that number padded with zeros to a length of
/// `bytes`. The payload is always at least four bytes long.
pub fn payload(number: u32, bytes: usize) -> Bytes {
    let mut payload = BytesMut::with_capacity(bytes.max(4));
    payload.put_u32_le(number);
    payload.resize(bytes.max(4), 0);
    payload.freeze()
}

/// Extracts the broadcast number from a payload built by [`payload`]. Returns `None` if the payload
/// is too short.
pub fn number(payload: &[u8]) -> Option<u32> {
    payload.first_chunk().map(|bytes| u32::from_le_bytes(*bytes))
}
