//! A session's log of received messages and broadcast deliveries.

use crate::Node;
use crate::gossip_peer::peer_of;
use serde::Serialize;
use skein_gossip::Time;
use skein_gossip::broadcast::{BroadcastMessage, Channel, MessageId};
use std::collections::VecDeque;

/// The maximum number of received messages kept for display.
const ARRIVED_MAX: usize = 30_000;
/// The maximum number of broadcasts that are kept.
const BROADCASTS_MAX: usize = 50;

/// The purpose of a message, as shown to the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LedgerKind {
    /// A heartbeat or a probe.
    Liveness,
    /// Joins, shuffles, neighbour requests.
    Membership,
    /// A broadcast's payload.
    Payload,
    /// An announcement of broadcasts.
    Ihave,
    /// A request for a broadcast and for subsequent broadcasts.
    Graft,
    /// A request to stop pushing.
    Prune,
    /// Node attributes and their digests.
    Facts,
    /// Queries and their results.
    Query,
    /// Accusations and refutations.
    Health,
}

impl LedgerKind {
    /// All kinds, in the order that a view numbers them.
    pub const ALL: [LedgerKind; 9] = [
        LedgerKind::Liveness,
        LedgerKind::Membership,
        LedgerKind::Payload,
        LedgerKind::Ihave,
        LedgerKind::Graft,
        LedgerKind::Prune,
        LedgerKind::Facts,
        LedgerKind::Query,
        LedgerKind::Health,
    ];
}

/// A message that arrived.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrived {
    pub from: Node,
    pub to: Node,
    pub kind: LedgerKind,
    pub sent: Time,
    pub at: Time,
}

/// A delivery of a broadcast.
#[derive(Clone, Copy, Debug)]
pub(super) struct Got {
    pub from: Node,
    pub at: Time,
    pub hops: u8,
}

/// The number of the broadcast with this payload.
pub(super) fn number(payload: &[u8]) -> Option<u64> {
    payload.try_into().ok().map(u64::from_le_bytes)
}

/// A broadcast and its deliveries.
#[derive(Clone, Debug)]
pub(super) struct LedgerBroadcast {
    /// The zero-based broadcast number within the session, which is embedded in the payload.
    pub number: u64,
    pub origin: Node,
    pub at: Time,
    /// The number of other peers that were up when the broadcast was sent.
    pub expected: u32,
    /// The deliveries, by peer.
    pub got: Vec<Option<Got>>,
    /// The number of copies of the payload that were sent.
    pub payloads: u64,
    /// The number of announcements, grafts and prunes for this incarnation of the origin between
    /// this broadcast and the origin's next broadcast.
    pub control: u64,
    /// The tag that identifies the origin's incarnation in short IDs.
    tag: u32,
}

/// A session's message and broadcast log.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub arrived: VecDeque<Arrived>,
    /// In chronological order.
    pub broadcasts: VecDeque<LedgerBroadcast>,
    begun: u64,
}

impl Ledger {
    /// Records a received message.
    pub fn arrived(&mut self, message: Arrived) {
        if self.arrived.len() == ARRIVED_MAX {
            self.arrived.pop_front();
        }
        self.arrived.push_back(message);
    }

    /// Records a new broadcast from the given incarnation of `origin`, and returns its payload.
    pub fn begin(&mut self, origin: Node, incarnation: u64, at: Time, expected: u32) -> [u8; 8] {
        if self.broadcasts.len() == BROADCASTS_MAX {
            self.broadcasts.pop_front();
        }
        let number = self.begun;
        self.begun += 1;
        let tag = MessageId::tag_of(peer_of(origin).id, incarnation);
        self.broadcasts.push_back(LedgerBroadcast {
            number,
            origin,
            at,
            expected,
            got: Vec::new(),
            payloads: 0,
            control: 0,
            tag,
        });
        number.to_le_bytes()
    }

    /// The broadcast with this payload, if it is still kept.
    fn find(&mut self, payload: &[u8]) -> Option<&mut LedgerBroadcast> {
        let number = number(payload)?;
        let first = self.broadcasts.front()?.number;
        self.broadcasts.get_mut(usize::try_from(number.checked_sub(first)?).ok()?)
    }

    /// Records the first delivery of a broadcast to a peer incarnation.
    pub fn delivered(&mut self, to: Node, from: Node, at: Time, payload: &[u8], hops: u8) {
        let Some(broadcast) = self.find(payload) else { return };
        if broadcast.got.len() <= to.index() {
            broadcast.got.resize(to.index() + 1, None);
        }
        // A restarted peer may receive the broadcast again. Keep only the first delivery.
        broadcast.got[to.index()].get_or_insert(Got { from, at, hops });
    }

    /// Records a sent broadcast message.
    pub fn sent(&mut self, message: &BroadcastMessage) {
        let mut about: Vec<u32> = match message {
            BroadcastMessage::Gossip(gossip) | BroadcastMessage::Supply(gossip)
                if gossip.channel == Channel::App =>
            {
                if let Some(broadcast) = self.find(&gossip.payload()) {
                    broadcast.payloads += 1;
                }
                return;
            }
            BroadcastMessage::Gossip(_) | BroadcastMessage::Supply(_) => return,
            BroadcastMessage::Have(list) => list.iter().map(|have| have.short.tag).collect(),
            BroadcastMessage::Scout(list) | BroadcastMessage::Graft(list) | BroadcastMessage::Pull(list) => {
                list.iter().map(|short| short.tag).collect()
            }
            BroadcastMessage::Prune(short) => vec![short.tag],
            BroadcastMessage::Adopt(tag) | BroadcastMessage::Release(tag) => vec![*tag],
            BroadcastMessage::Recent(spans) => spans.iter().map(|span| span.first.tag).collect(),
        };
        about.sort_unstable();
        about.dedup();
        for tag in about {
            if let Some(latest) = self.broadcasts.iter_mut().rev().find(|one| one.tag == tag) {
                latest.control += 1;
            }
        }
    }
}
