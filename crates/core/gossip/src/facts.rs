//! Small versioned node attributes (*facts*) and settings, replicated to all peers by broadcast and
//! anti-entropy.
//!
//! A peer publishes facts about itself as key-value pairs. Together they form one [`Record`] with a
//! single [`Version`], which increases with each change. Changes are broadcast immediately, as a
//! delta from the previously broadcast version. A given version of a record is identical on all
//! peers: if a delta's base version is missing, the delta is not applied and the full record is
//! requested instead.
//!
//! Anti-entropy repairs what broadcasts miss. From time to time a peer sends a neighbour the sum of
//! the fingerprints of all its records. If the sums differ, the two compare sums of ever narrower
//! ranges and finally exchange the records that differ. Settings are replicated by the same
//! mechanisms.
//!
//! A peer's facts can be changed only by that peer, their owner. A broadcast about another peer's
//! facts is rejected. If an owner receives its own facts at a version that it never issued, it
//! republishes the correct facts with a higher version. Facts relayed by anti-entropy cannot be
//! verified, so higher layers must treat all facts as hints.
//!
//! Suggested reading order for the submodules: `version`, `record` (one peer's facts), `own` (this
//! peer's facts), `forest` (the index of all records, with range sums), `item` and `message` (the
//! wire format), `receive` and `exchange` (message handling), `pace` (anti-entropy scheduling),
//! `apply` (applying changes), `spread` (the broadcast queue), `departed` (departed peers),
//! `settings`, `services`.

mod apply;
mod config;
mod departed;
mod exchange;
mod forest;
mod item;
mod message;
mod own;
mod pace;
mod receive;
mod record;
mod services;
mod settings;
mod spread;
mod version;

pub use config::{FactsConfig, FactsCounters};
pub use forest::{DEPTH_MAX, Prefix};
pub use item::{Item, SETTING_KEY_BYTES_MAX, decode_items, encode_items};
pub use message::{FactsMessage, List, Range, Set, tag};
pub use record::{Entry, KEY_BYTES_MAX, Record};
pub use services::{Offer, SERVICE_PREFIX, Standing};
pub use settings::{Setting, Settings};
pub use version::{COUNTER_MAX, INCARNATION_MAX, Version};

use crate::addr::Addr;
use crate::io::{Cx, Refused, Unreachable};
use crate::links::{Link, Neighbour};
use crate::rare::Rare;
use crate::time::Time;
use bytes::Bytes;
use departed::{Departed, Due};
use forest::{Forest, place_of};
use pace::Pace;
use rand::RngExt;
use settings::Bounds;
use skein_model::HostId;
use spread::Spread;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// A node attribute or setting event, reported to the application.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FactsEvent {
    /// Another peer added, changed or retracted a fact.
    Changed {
        /// The peer.
        host: HostId,
        /// The fact's key.
        key: String,
    },
    /// Another peer added, changed or deleted a setting.
    SettingChanged {
        /// The setting's key.
        key: String,
    },
    /// A peer left or cannot be reached; its facts are dropped.
    Gone {
        /// The peer.
        host: HostId,
    },
    /// Other peers hold facts about this peer at a version that it never issued. One or two
    /// occurrences may be left over from the previous run. Repeated occurrences mean that another
    /// process is using the same ID.
    Quoted {
        /// The conflicting facts that were received.
        facts: BTreeMap<String, Bytes>,
    },
}

/// This peer's copy of the node attributes (facts) of all peers; see the module documentation.
#[derive(Debug)]
pub struct Facts {
    config: Arc<FactsConfig>,
    me: HostId,
    /// The latest version that this peer issued.
    own: Version,
    records: Forest<Record>,
    /// The total size of all record bodies, in bytes.
    record_bytes: usize,
    settings: Settings,
    departed: Departed,
    /// The hash position of the most recently probed peer. Peers are probed in hash order, so that
    /// none is skipped.
    asked_last: Option<u64>,
    pace: Pace,
    spread: Rare<Spread>,
    events: VecDeque<FactsEvent>,
    counters: FactsCounters,
}

impl Facts {
    /// Creates an empty set of facts. `incarnation` must be greater than in any earlier run of this
    /// peer, and at most [`INCARNATION_MAX`].
    pub fn new(config: Arc<FactsConfig>, me: HostId, incarnation: u64) -> Self {
        Self {
            config,
            me,
            own: Version { incarnation: incarnation.min(INCARNATION_MAX), counter: 0 },
            records: Forest::default(),
            record_bytes: 0,
            settings: Settings::default(),
            departed: Departed::default(),
            asked_last: None,
            pace: Pace::default(),
            spread: Rare::default(),
            events: VecDeque::new(),
            counters: FactsCounters::default(),
        }
    }

    /// Updates a setting, or deletes it if the value is `None`. The cell's catalog assigns the
    /// version.
    ///
    /// # Errors
    ///
    /// Returns [`Refused::Stale`] if the same or a higher version is already known, and
    /// [`Refused::TooLarge`] or [`Refused::TooMany`] if the setting does not fit. Nothing is
    /// changed on error.
    pub fn set(
        &mut self,
        key: &str,
        version: u64,
        value: Option<&[u8]>,
        cx: &mut Cx<'_>,
    ) -> Result<(), Refused> {
        let place = self.settings.put(key, version, value, self.bounds())?;
        // All replicas of the catalog publish the setting at about the same time. The random delay
        // lets most of them receive it from another replica first and skip their broadcast.
        let spare = self.config.broadcast_interval.saturating_sub(self.config.coalesce);
        let wait = self.config.coalesce + cx.rng.random_range(Duration::ZERO..=spare);
        self.spread.setting(place, cx.now + wait);
        Ok(())
    }

    // Queries.

    /// The value of a peer's fact.
    pub fn get(&self, host: HostId, key: &str) -> Option<&[u8]> {
        self.record(host)?.get(key)
    }

    /// All facts published by a peer.
    pub fn record(&self, host: HostId) -> Option<&Record> {
        self.records.get(place_of(host))
    }

    /// Every peer that has published facts, including this one. The order is the same on all peers.
    pub fn hosts(&self) -> impl Iterator<Item = HostId> {
        self.records.iter().map(|(_, record)| record.host)
    }

    /// The number of peers with facts.
    pub fn hosts_len(&self) -> usize {
        self.records.len()
    }

    /// The settings.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The counters.
    pub fn counters(&self) -> &FactsCounters {
        &self.counters
    }

    /// The fingerprint sums for records and for settings. Equal sums indicate equal content.
    pub fn sums(&self) -> (u64, u64) {
        (self.records.sum(), self.settings.forest.sum())
    }

    /// Approximate memory in use, in bytes, including the facts of all peers.
    pub fn state_bytes(&self) -> usize {
        let events = self.events.capacity() * size_of::<FactsEvent>();
        size_of::<Self>()
            + self.records.heap_bytes()
            + self.settings.forest.heap_bytes()
            + self.departed.heap_bytes()
            + self.spread.heap_bytes()
            + self.pace.heap_bytes()
            + events
    }

    /// Takes the next event.
    pub fn take_event(&mut self) -> Option<FactsEvent> {
        self.events.pop_front()
    }

    /// Takes the next payload to broadcast on [`Channel::Facts`](crate::broadcast::Channel::Facts).
    pub fn take_broadcast(&mut self) -> Option<Bytes> {
        self.spread.get_mut()?.take()
    }

    // Inputs.

    /// Handles a new link to a neighbour.
    pub fn link_up(&mut self, link: Link, cx: &mut Cx<'_>) {
        if self.pace.heard.is_some_and(|heard| cx.now.since(heard) > self.config.horizon) {
            self.forget_others();
        }
        self.pace.begin(link, cx.links.len() <= 1, cx.now, &self.config, cx.rng);
        self.departed.take_turn(cx.now, &self.config, cx.rng);
    }

    /// Handles the loss of a link, which has already been removed from `links`.
    pub fn link_down(&mut self, link: Link, neighbour: &Neighbour, cx: &mut Cx<'_>) {
        self.pace.end(link, neighbour.peer.id, cx.links.is_empty(), cx.now, &self.config);
        if cx.links.is_empty() {
            self.departed.rest();
        }
        if let Some(record) = self.records.get(place_of(neighbour.peer.id)) {
            let wait = self.config.probe_timeout;
            let due = cx.now + cx.rng.random_range(wait / 2..=wait * 2);
            self.departed.probe(record.host, record.addr, record.version, due);
        }
    }

    /// Handles an unreachable address or a lost connection.
    pub fn unreachable(&mut self, addr: Addr, _: Unreachable, cx: &mut Cx<'_>) {
        self.departed.unreachable(addr, cx.now);
    }

    /// Handles a broadcast payload from `origin` that arrived on link `from` (`None` for a local
    /// broadcast).
    ///
    /// # Errors
    ///
    /// [`Refused`] describes why the payload was dropped.
    pub fn delivered(
        &mut self,
        payload: &Bytes,
        origin: HostId,
        from: Option<Link>,
        cx: &mut Cx<'_>,
    ) -> Result<(), Refused> {
        let Some(link) = from else { return Ok(()) };
        let taken = decode_items(payload)
            .map_err(Refused::from)
            .and_then(|items| self.take_items(items, Some(origin), Some(link), cx).map(drop));
        if let Err(refused) = &taken {
            self.count(refused);
        }
        taken
    }

    /// When to call [`Facts::deadline`].
    pub fn next_deadline(&self) -> Option<Time> {
        [self.spread.due(), self.pace.next(), self.departed.next()].into_iter().flatten().min()
    }

    /// Processes the timers that are due at the time that [`Facts::next_deadline`] returned.
    pub fn deadline(&mut self, cx: &mut Cx<'_>) {
        self.flush(cx.now);
        while let Some(link) = self.pace.take_due(cx.now) {
            self.open_unless_busy(link, cx);
        }
        if let Some(link) = self.pace.take_turn(cx.links, cx.now, &self.config, cx.rng) {
            self.departed.forget(cx.now, &self.config);
            self.open_unless_busy(link, cx);
        }
        self.look_after_departed(cx);
    }

    // Internals.

    fn bounds(&self) -> Bounds {
        Bounds { count: self.config.settings_max, bytes: self.config.settings_bytes_max }
    }

    fn put(&mut self, record: Record) -> Option<Record> {
        let bytes = record.body().len();
        let old = self.records.insert(place_of(record.host), record);
        self.record_bytes = self.record_bytes + bytes - old.as_ref().map_or(0, |it| it.body().len());
        old
    }

    fn drop_owner(&mut self, place: u64, host: HostId, version: Version, now: Time) {
        if let Some(old) = self.records.remove(place) {
            self.record_bytes -= old.body().len();
            self.departed.bury(place, host, version.max(old.version), now, &self.config);
            self.counters.gone += 1;
            self.events.push_back(FactsEvent::Gone { host });
        }
    }

    /// Drops all facts about other peers. After a long partition, some of these facts may describe
    /// departed peers whose tombstones have expired elsewhere, so spreading the facts would
    /// resurrect those peers.
    fn forget_others(&mut self) {
        let others: Vec<HostId> = self.hosts().filter(|host| *host != self.me).collect();
        for host in others {
            if let Some(old) = self.records.remove(place_of(host)) {
                self.record_bytes -= old.body().len();
                self.events.push_back(FactsEvent::Gone { host });
            }
        }
        self.departed = Departed::default();
    }

    fn count(&mut self, refused: &Refused) {
        match refused {
            Refused::Malformed(_) => self.counters.malformed += 1,
            Refused::UnknownSender(_) => self.counters.strangers += 1,
            Refused::Flood => self.counters.floods += 1,
            Refused::Stale => self.counters.stale += 1,
            _ => self.counters.implausible += 1,
        }
    }

    fn send(&mut self, to: Addr, message: &FactsMessage, cx: &mut Cx<'_>) -> usize {
        let bytes = message.encode();
        let length = bytes.len();
        self.counters.messages_out += 1;
        self.counters.bytes_out += length as u64;
        cx.out.send(to, bytes);
        length
    }

    /// Sends a message to a neighbour, and charges the bytes to that neighbour's budget.
    fn send_on(&mut self, link: Link, message: &FactsMessage, cx: &mut Cx<'_>) {
        let Some(to) = cx.links.get(link).map(|neighbour| neighbour.peer.addr) else { return };
        let bytes = self.send(to, message, cx);
        self.pace.charge(link, bytes);
        if matches!(message, FactsMessage::Items { .. }) {
            self.counters.item_bytes_out += bytes as u64;
        }
    }

    fn open_unless_busy(&mut self, link: Link, cx: &mut Cx<'_>) {
        if self.pace.is_busy(link, cx.now, &self.config) {
            return self.pace.again(link, cx.now, &self.config);
        }
        self.pace.opened(link, cx.now, &self.config);
        self.counters.opened += 1;
        let (records, settings) = self.sums();
        self.send_on(link, &FactsMessage::Digest { records, settings }, cx);
    }

    fn look_after_departed(&mut self, cx: &mut Cx<'_>) {
        while let Some((place, host, version)) = self.departed.take_ended(cx.now) {
            if self.records.get(place).is_some_and(|record| record.version <= version) {
                self.drop_owner(place, host, version, cx.now);
            }
        }
        if !cx.links.is_empty() && self.departed.take_turn(cx.now, &self.config, cx.rng) {
            let begin = self.asked_last.map_or_else(|| cx.rng.random(), |place| place.wrapping_add(1));
            if let Some(record) = self.records.from(begin) {
                self.asked_last = Some(place_of(record.host));
                if record.host != self.me {
                    self.departed.probe(record.host, record.addr, record.version, cx.now);
                }
            }
        }
        loop {
            // Do not probe neighbours, because the membership protocol already monitors them.
            let records = &self.records;
            let worth_asking = |host: HostId| {
                let neighbour = cx.links.iter().any(|(_, neighbour)| neighbour.peer.id == host);
                records.get(place_of(host)).filter(|_| !neighbour).map(|it| it.version)
            };
            match self.departed.take_probe(cx.now, &self.config, cx.rng, worth_asking) {
                None => break,
                Some(Due::Ask(_, addr)) => {
                    self.counters.probes += 1;
                    self.send(addr, &FactsMessage::Probe, cx);
                }
                // A peer with no links reports no departures, because the probe most likely failed
                // due to a local network outage.
                Some(Due::Gone(..)) if cx.links.is_empty() => {}
                Some(Due::Gone(host, version)) => {
                    let place = place_of(host);
                    if !self.departed.doubted(place)
                        && self.departed.doubt(place, host, version, cx.now, &self.config)
                    {
                        self.spread.gone(place, host, version, cx.now, &self.config);
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
