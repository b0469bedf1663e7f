//! This peer's eventually consistent view of the other peers, from gossip. Any of it may be out of
//! date, so correctness must not depend on it.

use crate::peer::gossip::memory::BOOK_MAX;
use crate::rules::facts::{decode_fact, fact};
use bytes::Bytes;
use skein_api::peer_names;
use skein_api::status::{FactValue, Health};
use skein_gossip::GossipNode;
use skein_gossip::health::State;
use skein_model::{CellVersion, HostId};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The gossip setting that holds the newest catalog summary.
pub(crate) const CATALOG_SETTING: &str = "catalog";

/// The node attributes of a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PeerFacts {
    /// The address for peer connections.
    pub(crate) addr: SocketAddr,
    /// The HTTP address.
    pub(crate) http: Option<String>,
    /// The failure domains that the peer was started with.
    pub(crate) domains: Vec<String>,
    /// The release that the peer is running.
    pub(crate) build: Option<String>,
    /// The newest cell version that the peer supports.
    pub(crate) supported_version: Option<CellVersion>,
    /// Whether the peer is draining or about to stop.
    pub(crate) draining: bool,
    /// Whether the peer leads a cohort only when no other peer can.
    pub(crate) leads_last: bool,
    /// The catalog version that the peer is using.
    pub(crate) seen: Option<u64>,
    /// The free space on the peer's drive, in bytes.
    pub(crate) disk_free: Option<u64>,
    /// Whether a disk problem makes the peer unfit to lead.
    pub(crate) bad_disk: bool,
    /// Whether history is filling one of the peer's drives.
    pub(crate) disk_tight: bool,
    /// Whether the peer's wall clock is skewed.
    pub(crate) clock_off: bool,
    /// The encoded node attributes that other programs have published on the peer. Shared between
    /// clones of the view.
    published: Arc<BTreeMap<String, Bytes>>,
}

impl PeerFacts {
    /// Creates an entry for a peer when only its address is known.
    pub(super) fn at(addr: SocketAddr) -> PeerFacts {
        PeerFacts {
            addr,
            http: None,
            domains: Vec::new(),
            build: None,
            supported_version: None,
            draining: false,
            leads_last: false,
            seen: None,
            disk_free: None,
            bad_disk: false,
            disk_tight: false,
            clock_off: false,
            published: Arc::default(),
        }
    }

    /// The node attributes that other programs have published on the peer.
    pub(crate) fn published(&self) -> BTreeMap<String, FactValue> {
        self.published.iter().filter_map(|(name, value)| Some((name.clone(), decode_fact(value)?))).collect()
    }
}

/// All known peers except this one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct View {
    /// Each peer's node attributes.
    pub(crate) peers: BTreeMap<HostId, PeerFacts>,
    /// The last known display names. Unlike other attributes, a name is kept after its peer leaves.
    pub(crate) names: BTreeMap<HostId, String>,
    /// The unhealthy peers.
    pub(crate) unwell: BTreeMap<HostId, Health>,
    /// The newest summary of the catalog, with its version.
    pub(crate) catalog: Option<(u64, Bytes)>,
    /// The seed hosts whose names could not be resolved, with the errors.
    pub(crate) unresolved: BTreeMap<HostId, String>,
    /// Another process with this host's ID, if there is one.
    pub(crate) duplicate: Option<DuplicateHost>,
}

/// Another process with this host's ID. Gossip detects it because the two processes repeatedly
/// contradict each other's node attributes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DuplicateHost {
    /// The start of the period during which the duplicate has been continuously observed.
    since: Instant,
    last: Instant,
    times: u32,
    /// Whether the other process started before this one.
    pub(crate) is_older: bool,
}

impl DuplicateHost {
    /// The maximum gap between observations of the duplicate for them to count as continuous. Peers
    /// compare their attributes more often than this.
    const SILENCE_MAX: Duration = Duration::from_secs(120);
    /// How long node attributes from this host's previous run may remain in circulation.
    const CERTAIN_AFTER: Duration = Duration::from_secs(30);
    const TIMES_MIN: u32 = 4;

    /// Records another sighting of the duplicate process.
    pub(super) fn heard(known: Option<&DuplicateHost>, is_older: bool, now: Instant) -> DuplicateHost {
        match known.filter(|duplicate| now <= duplicate.last + DuplicateHost::SILENCE_MAX) {
            Some(duplicate) => {
                DuplicateHost { since: duplicate.since, last: now, times: duplicate.times + 1, is_older }
            }
            None => DuplicateHost { since: now, last: now, times: 1, is_older },
        }
    }

    /// Whether a second live process is confirmed.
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
            domains: text(fact::DOMAINS)
                .and_then(|it| skein_api::operating::parse_domains(it).ok())
                .unwrap_or_default(),
            build: text(fact::BUILD).map(str::to_owned),
            supported_version: text(fact::VERSION).and_then(|it| it.parse().ok()),
            draining: text(fact::DRAIN) == Some("1"),
            leads_last: text(fact::LEADS_LAST) == Some("1"),
            seen: text(fact::SEEN).and_then(|text| text.parse().ok()),
            disk_free: match record.get(fact::DISK_FREE).and_then(decode_fact) {
                Some(FactValue::Int(bytes)) => bytes.try_into().ok(),
                _ => None,
            },
            bad_disk: text(fact::BAD_DISK) == Some("1"),
            disk_tight: text(fact::DISK_TIGHT) == Some("1"),
            clock_off: text(fact::CLOCK_OFF) == Some("1"),
            published: Arc::new(published.collect()),
        };
        self.peers.insert(host, facts);
        if let Some(name) = text(fact::NAME).filter(|name| peer_names::is_valid(name)) {
            self.names.insert(host, name.to_owned());
        } else {
            self.names.remove(&host);
        }
        // Limit the memory used for the names of departed peers.
        if self.peers.len() + BOOK_MAX < self.names.len() {
            self.names.retain(|host, _| self.peers.contains_key(host));
        }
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
