//! This peer's eventually consistent view of the other peers, from gossip. Any of it may be out of
//! date, so correctness must not depend on it.

use crate::rules::facts::{decode_fact, fact};
use bytes::Bytes;
use skein_api::status::{FactValue, Health};
use skein_gossip::GossipNode;
use skein_gossip::health::State;
use skein_model::HostId;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The setting with the summary of the newest catalog.
pub(crate) const CATALOG_SETTING: &str = "catalog";

/// The node attributes of a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PeerFacts {
    /// Its address for peers.
    pub(crate) addr: SocketAddr,
    /// The address of its HTTP server.
    pub(crate) http: Option<String>,
    /// Its release.
    pub(crate) build: Option<String>,
    /// Whether it drains or is about to stop.
    pub(crate) draining: bool,
    /// Whether it leads only what no other peer can lead.
    pub(crate) leads_last: bool,
    /// The catalog version that it uses.
    pub(crate) seen: Option<u64>,
    /// Free bytes on its drive.
    pub(crate) disk_free: Option<u64>,
    /// Whether it should lead nothing because of its disk.
    pub(crate) bad_disk: bool,
    /// Whether its wall clock is wrong.
    pub(crate) clock_off: bool,
    /// The encoded node attributes that other programs have published there. Copies of the view
    /// share them.
    published: Arc<BTreeMap<String, Bytes>>,
}

impl PeerFacts {
    /// A peer of which only the address is known.
    pub(super) fn at(addr: SocketAddr) -> PeerFacts {
        PeerFacts {
            addr,
            http: None,
            build: None,
            draining: false,
            leads_last: false,
            seen: None,
            disk_free: None,
            bad_disk: false,
            clock_off: false,
            published: Arc::default(),
        }
    }

    /// The node attributes that other programs have published there.
    pub(crate) fn published(&self) -> BTreeMap<String, FactValue> {
        self.published.iter().filter_map(|(name, value)| Some((name.clone(), decode_fact(value)?))).collect()
    }
}

/// All known peers except this one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct View {
    /// Their node attributes.
    pub(crate) peers: BTreeMap<HostId, PeerFacts>,
    /// Those that are not healthy.
    pub(crate) unwell: BTreeMap<HostId, Health>,
    /// The newest summary of the catalog, with its version.
    pub(crate) catalog: Option<(u64, Bytes)>,
    /// The hailed hosts whose names cannot be looked up, and why.
    pub(crate) unresolved: BTreeMap<HostId, String>,
    /// Another process with this host's ID, if there is one.
    pub(crate) duplicate: Option<DuplicateHost>,
}

/// Another process with this host's ID. It is visible in gossip, because the two processes
/// contradict each other's node attributes again and again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DuplicateHost {
    /// When the current run of sightings began.
    since: Instant,
    last: Instant,
    times: u32,
    /// Whether it started before this process.
    pub(crate) is_older: bool,
}

impl DuplicateHost {
    /// The maximum gap between sightings. Peers compare their attributes more often than this.
    const SILENCE_MAX: Duration = Duration::from_secs(120);
    /// Node attributes of this host's last run may still circulate for this long.
    const CERTAIN_AFTER: Duration = Duration::from_secs(30);
    const TIMES_MIN: u32 = 4;

    /// Records one more sign of the other process.
    pub(super) fn heard(known: Option<&DuplicateHost>, is_older: bool, now: Instant) -> DuplicateHost {
        match known.filter(|duplicate| now <= duplicate.last + DuplicateHost::SILENCE_MAX) {
            Some(duplicate) => {
                DuplicateHost { since: duplicate.since, last: now, times: duplicate.times + 1, is_older }
            }
            None => DuplicateHost { since: now, last: now, times: 1, is_older },
        }
    }

    /// Whether there is certainly a second live process.
    pub(crate) fn is_certain(&self, now: Instant) -> bool {
        DuplicateHost::TIMES_MIN <= self.times
            && self.since + DuplicateHost::CERTAIN_AFTER <= self.last
            && now <= self.last + DuplicateHost::SILENCE_MAX
    }
}

impl View {
    /// The health of a peer.
    pub(crate) fn health(&self, host: HostId) -> Health {
        match self.unwell.get(&host) {
            Some(health) => *health,
            None if self.peers.contains_key(&host) => Health::Healthy,
            None => Health::Missing,
        }
    }

    /// Updates the node attributes of a host.
    pub(super) fn look_at(&mut self, node: &GossipNode, host: HostId) {
        let Some(record) = node.facts().record(host).filter(|_| host != node.me().id) else {
            self.peers.remove(&host);
            return;
        };
        let text = |key| record.get(key).and_then(|value| std::str::from_utf8(value).ok());
        let published = record.facts().filter(|(key, _)| !fact::is_reserved(key));
        let published = published.map(|(key, value)| (key.to_owned(), Bytes::copy_from_slice(value)));
        let facts = PeerFacts {
            addr: record.addr.into(),
            http: text(fact::HTTP).map(str::to_owned),
            build: text(fact::BUILD).map(str::to_owned),
            draining: text(fact::DRAIN) == Some("1"),
            leads_last: text(fact::LEADS_LAST) == Some("1"),
            seen: text(fact::SEEN).and_then(|text| text.parse().ok()),
            disk_free: match record.get(fact::DISK_FREE).and_then(decode_fact) {
                Some(FactValue::Int(bytes)) => bytes.try_into().ok(),
                _ => None,
            },
            bad_disk: text(fact::BAD_DISK) == Some("1"),
            clock_off: text(fact::CLOCK_OFF) == Some("1"),
            published: Arc::new(published.collect()),
        };
        self.peers.insert(host, facts);
    }

    /// Updates the summary of the catalog.
    pub(super) fn look_at_catalog(&mut self, node: &GossipNode) {
        if let Some((version, value)) = node.facts().settings().get(CATALOG_SETTING) {
            self.catalog = Some((version, Bytes::copy_from_slice(value)));
        }
    }

    /// Updates the health of all peers.
    pub(super) fn look_at_health(&mut self, node: &GossipNode) {
        self.unwell = node
            .health()
            .unwell()
            .map(|(host, state)| {
                let health = match state {
                    State::Healthy => Health::Healthy,
                    State::Suspected => Health::Suspected,
                    State::Avoided { .. } => Health::Avoided,
                    State::Trying => Health::Tried,
                };
                (host, health)
            })
            .collect();
    }
}
