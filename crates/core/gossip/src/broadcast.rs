//! Epidemic broadcast trees (Plumtree), with one tree per origin.
//!
//! A peer belongs to the tree of every origin from which it has recently received a broadcast. In
//! each tree, it receives the origin's messages on a parent link and forwards them on child links.
//! All other links carry short announcements, batched for a few milliseconds. A peer uses
//! announcements in three ways. If its parent fails to deliver, the peer grafts itself to an
//! announcer. If another link is clearly faster, the peer makes that link its parent. When a link
//! comes up, the two sides exchange what each missed. A link that delivers a duplicate payload is
//! pruned.
//!
//! An origin has no tree if it is new or has restarted, or if its tree was evicted to make room for
//! more recent origins. Instead of flooding the network, its next broadcast is preceded by short
//! announcements (*scouts*) that build the tree; see [`BroadcastConfig::eager_hops`]. Trees are
//! directed and never shared, so a slow peer that is a leaf in one tree does not have to relay
//! broadcasts in all the others.
//!
//! Push, lazy push, graft and prune follow Leitão, Pereira and Rodrigues, "Epidemic Broadcast
//! Trees" (SRDS 2007), sections 3.3 to 3.8. This implementation adds per-origin trees, scouts,
//! parent selection by latency instead of hop count, sliding windows for duplicate detection, and
//! ranges of broadcast IDs (*spans*) that let a new neighbour catch up.

mod cache;
mod config;
mod index;
mod mark;
mod message;
mod receive;
mod seen;
mod trees;
mod wanted;

pub use config::BroadcastConfig;
pub use mark::Mark;
pub use message::{BroadcastMessage, Gossip, Have, KINDS, Short, Span};
pub use seen::{LEAP_MAX, WINDOW};

use crate::io::{Cx, Outbox, Refused};
use crate::links::{Link, LinkSet};
use crate::time::Time;
use crate::wire::{Frame, Reader};
use bytes::Bytes;
use cache::Cache;
use seen::{Seen, Sight};
use skein_model::HostId;
use skein_model::splitmix::mix;
use std::sync::Arc;
use trees::Trees;
use wanted::{Want, Wanted};

/// The maximum payload of a broadcast, in bytes. Gossip never carries rows, and its messages should
/// fit into a few packets.
pub const PAYLOAD_BYTES_MAX: usize = 64 << 10;

/// The amount by which this peer increases its incarnation after an attacker has forged broadcasts
/// using sequence numbers that this peer has not yet reached. To other peers, the increase looks
/// like a restart. Incarnations derived from microsecond timestamps stay below this value until the
/// year 2112.
const NEXT_RUN: u64 = 1 << 52;

/// Once this many announcements are queued, they are flushed without waiting for
/// [`BroadcastConfig::announce_after`].
const ANNOUNCE_COUNT_MAX: usize = 256;

/// The destination component of a broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Channel {
    /// The application that embeds the node.
    App = 0,
    /// [`crate::facts`].
    Facts = 1,
    /// [`crate::query`].
    Query = 2,
    /// [`crate::health`].
    Health = 3,
}

impl Channel {
    /// The channel with this number.
    pub fn from_u8(number: u8) -> Option<Self> {
        Some(match number {
            0 => Self::App,
            1 => Self::Facts,
            2 => Self::Query,
            3 => Self::Health,
            _ => return None,
        })
    }
}

/// The unique ID of a broadcast. A restarted origin starts a new sequence in a greater incarnation.
/// The ID includes a hash of the content, so two broadcasts that claim the same number have
/// different IDs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageId {
    /// The peer that sent the broadcast.
    pub origin: HostId,
    /// The origin's incarnation, which increases with each restart.
    pub incarnation: u64,
    /// The sequence number within the incarnation, starting at 1.
    pub seq: u32,
    /// The hash of the content.
    pub mark: Mark,
}

impl MessageId {
    /// A hash of the origin and incarnation, used in their place in announcements.
    pub fn tag(self) -> u32 {
        Self::tag_of(self.origin, self.incarnation)
    }

    /// The [tag](Self::tag) shared by all broadcasts from one incarnation of an origin.
    pub fn tag_of(origin: HostId, incarnation: u64) -> u32 {
        let mixed = mix(origin.0 ^ mix(incarnation));
        (mixed >> 32) as u32
    }

    /// The short form of the ID that announcements use.
    pub fn short(self) -> Short {
        Short { tag: self.tag(), seq: self.seq, mark: self.mark }
    }
}

/// An event for the other components of the node; see [`next_event`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BroadcastEvent {
    /// A broadcast arrived, or this peer sent one. Reported once per broadcast.
    Delivered {
        /// The broadcast ID.
        id: MessageId,
        /// The destination component.
        channel: Channel,
        /// The broadcast payload.
        payload: Bytes,
        /// The hop count; 0 for a local broadcast.
        hops: u8,
        /// The link on which the broadcast arrived; `None` for a local broadcast.
        from: Option<Link>,
        /// The links on which the broadcast was forwarded.
        forwarded: LinkSet,
    },
    /// The broadcast was forwarded to a neighbour that already had it.
    Declined {
        /// The broadcast ID.
        id: MessageId,
        /// The neighbour's link.
        link: Link,
    },
    /// A duplicate arrived, but its sender was not pruned, because the sender had been asked for
    /// the payload or is the parent.
    Again {
        /// The broadcast ID.
        id: MessageId,
        /// The sender's link.
        link: Link,
    },
    /// A neighbour has requested a broadcast that this peer had not forwarded to it.
    Grafted {
        /// The broadcast ID.
        id: MessageId,
        /// The neighbour's link.
        link: Link,
    },
}

/// Broadcast counters since startup. A peer has a few dozen counters, so they are 32-bit to save
/// memory and wrap around after 2³² - 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BroadcastCounters {
    /// Messages sent, by [`BroadcastMessage::kind`].
    pub sent: [u32; KINDS],
    /// Valid messages received, by [`BroadcastMessage::kind`].
    pub received: [u32; KINDS],
    /// Duplicate payloads received.
    pub duplicates: u32,
    /// The number of times that a faster link replaced the parent.
    pub turned: u32,
    /// Announced messages that never arrived.
    pub given_up: u32,
    /// Requests for payloads that are no longer retained.
    pub unavailable: u32,
    /// Messages rejected because they could not be decoded.
    pub malformed: u32,
    /// Messages rejected as inconsistent, either internally or with known state.
    pub implausible: u32,
    /// Messages rejected because they were duplicates or arrived too late to be useful.
    pub stale: u32,
    /// Messages rejected because the sender exceeded its rate limit.
    pub flood: u32,
}

/// An announcement waiting to be batched.
#[derive(Clone, Copy, Debug)]
struct Announcement {
    short: Short,
    at: Time,
    links: LinkSet,
}

/// A peer's broadcast state. Fields are ordered so that frequently read data is in adjacent cache
/// lines.
#[derive(Debug)]
#[repr(C)]
pub struct Broadcast {
    config: Arc<BroadcastConfig>,
    seen: Seen,
    wanted: Wanted,
    announcements: Vec<Announcement>,
    cache: Cache,
    trees: Trees,
    counters: BroadcastCounters,
    me: HostId,
    incarnation: u64,
    /// The sequence number of this peer's latest broadcast.
    seq: u32,
    /// Whether another peer has forged broadcasts with sequence numbers that this peer has not yet
    /// reached.
    is_forged: bool,
}

/// Takes the next event; call it until it returns `None`.
pub fn next_event(out: &mut Outbox) -> Option<BroadcastEvent> {
    out.broadcast.pop_front()
}

impl Broadcast {
    /// Creates the state of a peer that has not received anything yet.
    /// * `incarnation`: must be greater than in any earlier run of this peer.
    pub fn new(config: Arc<BroadcastConfig>, me: HostId, incarnation: u64) -> Self {
        Self {
            config,
            me,
            incarnation,
            seq: 0,
            is_forged: false,
            seen: Seen::default(),
            trees: Trees::default(),
            cache: Cache::default(),
            wanted: Wanted::default(),
            announcements: Vec::new(),
            counters: BroadcastCounters::default(),
        }
    }

    /// Sends a broadcast to all peers. The local copy is reported as [`BroadcastEvent::Delivered`]
    /// with a hop count of 0.
    ///
    /// # Errors
    ///
    /// Returns [`Refused::TooLarge`] if the payload exceeds [`PAYLOAD_BYTES_MAX`], or
    /// [`Refused::Flood`] if this incarnation has exhausted its 2³² sequence numbers. Nothing is
    /// sent in either case.
    pub fn publish(
        &mut self,
        channel: Channel,
        payload: Bytes,
        cx: &mut Cx<'_>,
    ) -> Result<MessageId, Refused> {
        if payload.len() > PAYLOAD_BYTES_MAX {
            let (bytes, max) = (payload.len(), PAYLOAD_BYTES_MAX);
            return Err(Refused::TooLarge { what: "a broadcast", bytes, max });
        }
        self.seq = self.seq.checked_add(1).ok_or(Refused::Flood)?;
        if std::mem::take(&mut self.is_forged) {
            // Switch to a new incarnation, because peers that accepted the forged sequence numbers
            // would treat this peer's next broadcasts as duplicates. The sequence number is not
            // reset, so IDs stay unique even if the incarnation wraps around.
            self.incarnation = self.incarnation.wrapping_add(NEXT_RUN);
        }
        let (origin, incarnation, seq) = (self.me, self.incarnation, self.seq);
        let gossip =
            Gossip::new(MessageId { origin, incarnation, seq, ..MessageId::default() }, channel, &payload);
        let id = gossip.id;
        self.take(gossip, None, None, false, cx);
        Ok(id)
    }

    /// Handles a broadcast message (tags 0x20 to 0x2F) from a neighbour.
    ///
    /// # Errors
    ///
    /// Returns the reason if the message was dropped. In that case only the counters have changed.
    pub fn handle(&mut self, from: Link, tag: u8, reader: Reader, cx: &mut Cx<'_>) -> Result<(), Refused> {
        let done = BroadcastMessage::decode(tag, reader).map_err(Refused::from).and_then(|message| {
            bump(&mut self.counters.received[message.kind()]);
            self.receive(from, message, cx)
        });
        match &done {
            Err(Refused::Malformed(_)) => bump(&mut self.counters.malformed),
            Err(Refused::Stale) => bump(&mut self.counters.stale),
            Err(Refused::Flood) => bump(&mut self.counters.flood),
            Err(_) => bump(&mut self.counters.implausible),
            Ok(()) => {}
        }
        done
    }

    /// Handles a new link by sending a list of the retained broadcasts, so that the neighbour can
    /// request any that it missed.
    pub fn link_up(&mut self, link: Link, cx: &mut Cx<'_>) {
        if !self.cache.is_empty() {
            self.send(link, &BroadcastMessage::Recent(self.cache.spans()), cx);
        }
    }

    /// Handles the loss of a link: requests that were sent over it move to other links.
    pub fn link_down(&mut self, link: Link, cx: &mut Cx<'_>) {
        self.trees.cut(link);
        self.cache.cut(link);
        self.wanted.cut(link, cx.now);
        self.announcements.iter_mut().for_each(|announcement| announcement.links.remove(link));
    }

    /// When to call [`Broadcast::deadline`]. Calling any other method may change the result.
    pub fn next_deadline(&self) -> Option<Time> {
        let announce = self.announcements.first().map(|first| first.at + self.config.announce_after);
        let expire = self.cache.due(self.config.keep_for);
        [announce, self.wanted.due(), expire].into_iter().flatten().min()
    }

    /// Processes expired timers.
    pub fn deadline(&mut self, cx: &mut Cx<'_>) {
        if self.announcements.first().is_some_and(|first| first.at + self.config.announce_after <= cx.now) {
            self.announce(cx);
        }
        if self.wanted.due().is_some_and(|due| due <= cx.now) {
            self.ask_again(cx);
        }
        if self.cache.due(self.config.keep_for).is_some_and(|due| due <= cx.now) {
            self.cache.expire(cx.now, self.config.keep_for);
        }
    }

    /// The links on which this peer forwards broadcasts from the origin's latest known incarnation.
    pub fn eager(&self, origin: HostId) -> LinkSet {
        let incarnation = if origin == self.me { Some(self.incarnation) } else { self.seen.latest(origin) };
        let key = incarnation.map(|incarnation| MessageId::tag_of(origin, incarnation));
        key.and_then(|key| self.trees.get(key)).map_or(LinkSet::default(), |tree| tree.children)
    }

    /// Returns the broadcast counters.
    pub fn counters(&self) -> &BroadcastCounters {
        &self.counters
    }

    /// The number of origins for which this peer has a tree.
    pub fn trees(&self) -> usize {
        self.trees.len()
    }

    /// Inline and heap memory usage in bytes, excluding retained payloads; see
    /// [`Broadcast::kept_bytes`].
    pub fn state_bytes(&self) -> usize {
        size_of::<Self>()
            + self.seen.heap_bytes()
            + self.trees.heap_bytes()
            + self.wanted.heap_bytes()
            + self.announcements.capacity() * size_of::<Announcement>()
    }

    /// See [`GossipNode::touch`](crate::GossipNode::touch).
    #[inline]
    pub(crate) fn touch(&self) -> u64 {
        // Read one word from each cache line.
        let counters = &self.counters;
        let counts = counters.sent[0] ^ counters.received[KINDS - 1] ^ counters.flood ^ self.seq;
        let lengths = self.seen.len() ^ self.trees.len() ^ self.announcements.len();
        u64::from(counts) ^ lengths as u64 ^ u64::from(self.cache.is_empty())
    }

    /// Prefetches heap data. Reads only the tree for the origin with this tag.
    #[inline]
    pub(crate) fn touch_behind(&self, tag: Option<u32>) -> u64 {
        let announced = self.announcements.first().map_or(0, |first| first.at.0);
        let origin = tag.map_or(0, |tag| self.seen.touch(tag) ^ self.trees.touch(tag));
        self.cache.touch() ^ announced ^ origin
    }

    /// Prefetches the data referenced by the pointers that [`Self::touch_behind`] has loaded.
    #[inline]
    pub(crate) fn touch_farther(&self) -> u64 {
        self.cache.touch_newest()
    }

    /// The memory used by payloads retained for grafts, including their index, in bytes.
    pub fn kept_bytes(&self) -> usize {
        self.cache.heap_bytes()
    }

    fn send(&mut self, link: Link, message: &BroadcastMessage, cx: &mut Cx<'_>) {
        self.send_bytes(link, message.kind(), message.encode(), cx);
    }

    fn send_bytes(&mut self, link: Link, kind: usize, bytes: Frame, cx: &mut Cx<'_>) {
        if let Some(neighbour) = cx.links.get(link) {
            bump(&mut self.counters.sent[kind]);
            cx.out.send(neighbour.peer.addr, bytes);
        }
    }

    /// Looks up the status of a broadcast by its short ID. The broadcast counts as new if a
    /// retained broadcast has the same sequence number but a different hash.
    fn sight(&self, short: Short) -> Sight {
        match self.seen.sight(short.tag, short.seq) {
            Sight::Seen if self.cache.has_only_others(short) => Sight::New,
            sight => sight,
        }
    }

    /// Sends all waiting announcements, one message per link.
    fn announce(&mut self, cx: &mut Cx<'_>) {
        let waiting = std::mem::take(&mut self.announcements);
        for link in cx.links.set().iter() {
            let haves = waiting.iter().filter(|it| it.links.has(link)).map(|it| {
                let held = cx.now.since(it.at).as_millis();
                Have { short: it.short, held: held.min(255) as u8 }
            });
            if let Some(bytes) = Have::encode(haves) {
                self.send_bytes(link, Have::KIND, bytes, cx);
            }
        }
    }

    /// Retries requests for announced broadcasts that did not arrive in time.
    fn ask_again(&mut self, cx: &mut Cx<'_>) {
        let (config, trees, given_up) = (&self.config, &self.trees, &mut self.counters.given_up);
        let mut asks: Vec<(Link, bool, Short)> = Vec::new();
        self.wanted.each_due(cx.now, |want| {
            let late = cx.now.since(want.since) > config.give_up_after;
            let Some(link) = (!late).then(|| want.next()).flatten() else {
                bump(given_up);
                return false;
            };
            want.due = cx.now + want.patience(config.graft_again);
            // If the tree still has a parent for future broadcasts, pull the payload from another
            // link without changing the tree.
            let parent = trees.get(want.short.tag).and_then(|tree| tree.parent);
            asks.push((link, want.pull && parent.is_some_and(|parent| parent != link), want.short));
            true
        });
        self.ask(asks, cx);
    }

    /// Sends the requests in `asks`. A request whose flag is `true` is sent as a pull, which leaves
    /// the tree unchanged. The others are sent as grafts.
    fn ask(&mut self, mut asks: Vec<(Link, bool, Short)>, cx: &mut Cx<'_>) {
        asks.sort_unstable();
        for group in asks.chunk_by(|one, next| (one.0, one.1) == (next.0, next.1)) {
            let shorts = group.iter().map(|(_, _, short)| *short).collect();
            let (link, pull, _) = group[0];
            self.send(
                link,
                &if pull { BroadcastMessage::Pull(shorts) } else { BroadcastMessage::Graft(shorts) },
                cx,
            );
        }
    }
}

fn bump(counter: &mut u32) {
    *counter = counter.wrapping_add(1);
}

/// Reserves room for a few more elements when the list is full. The usual doubling would leave
/// long-lived lists half empty.
fn grow<T>(list: &mut Vec<T>) {
    if list.len() == list.capacity() {
        list.reserve_exact(4 + list.len() / 64);
    }
}
