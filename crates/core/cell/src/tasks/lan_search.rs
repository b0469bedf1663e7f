//! Peer discovery by multicast (`--find lan`): searches for other peers when necessary, and
//! responds to their searches.

use crate::peer::gossip::HAIL_ADDRS_MAX;
use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::peer::state::PeerState;
use crate::tasks::runner::{Job, JobResult, Next};
use futures_util::future::join_all;
use skein_model::HostId;
use skein_transport::Transport;
use skein_transport::lan::Lan;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between requests while this peer is alone.
const PERIOD: Duration = Duration::from_secs(1);
/// The search interval while this peer has neighbours but no cell yet, in case none of them has
/// discovered the remaining peers.
const RELAXED: Duration = Duration::from_secs(10);

/// The job `search-lan`.
pub(crate) struct SearchLan {
    lan: Arc<Lan>,
    has_found: bool,
    due: Instant,
}

impl Job for SearchLan {
    const NAME: &str = "search-lan";

    async fn step(&mut self, cell: &Cell, _: &JobReport) -> JobResult {
        let peer = &cell.peer;
        let Some(transport) = peer.client.transport() else { return Ok(Next::Done) };
        self.search(peer, transport).await;
        Ok(Next::Every(PERIOD))
    }
}

/// The job `answer-lan`, which responds to the searches of other peers.
pub(crate) struct AnswerLan(pub(crate) Arc<Lan>);

impl Job for AnswerLan {
    const NAME: &str = "answer-lan";

    async fn step(&mut self, cell: &Cell, _: &JobReport) -> JobResult {
        let Some(transport) = cell.peer.client.transport().cloned() else { return Ok(Next::Done) };
        let (lan, is_fixed) = (self.0.clone(), cell.peer.options.share_peer_addr.is_some());
        // This future never completes, so it must not keep the peer alive.
        Ok(Next::When(Box::pin(async move { lan.answer(|| transport.advertised_addr(), is_fixed).await })))
    }
}

impl SearchLan {
    pub(crate) fn new(lan: Arc<Lan>) -> SearchLan {
        SearchLan { lan, has_found: false, due: Instant::now() }
    }

    async fn search(&mut self, peer: &PeerState, transport: &Transport) {
        // Until the peer belongs to a cell, it must search for one. It consults the discovered
        // peers before creating a new cell.
        let is_in_cell = peer.catalog_state().is_bootstrapped();
        let is_content = is_in_cell || self.has_found && Instant::now() < self.due;
        if is_content && !transport.connected().is_empty() {
            peer.client.hails().unfound = None;
            return;
        }
        self.due = Instant::now() + RELAXED;
        let unfound = match self.lan.ask().await {
            // Finding no peers is not an error if this peer is already in a cell or has found peers
            // before. Unreachable members have their own alerts.
            Ok(found) if found.is_empty() && (is_in_cell || self.has_found) => None,
            Ok(found) => {
                let hailed = hail(peer, found).await;
                self.has_found |= hailed.is_ok();
                hailed.err()
            }
            Err(why) => Some(why),
        };
        peer.client.hails().unfound = unfound;
    }
}

/// Contacts some of the discovered hosts. The error explains why none could be reached.
async fn hail(peer: &PeerState, found: impl IntoIterator<Item = (HostId, SocketAddr)>) -> Result<(), String> {
    let mut hosts: BTreeMap<HostId, Vec<SocketAddr>> = BTreeMap::new();
    for (host, addr) in found {
        hosts.entry(host).or_default().push(addr);
    }
    let mut hosts = Vec::from_iter(hosts);
    // Try hosts that are unknown to gossip first, because they may be connected to the rest of the
    // cell.
    hosts.sort_by_cached_key(|(host, _)| peer.gossip.look().peers.contains_key(host));
    hosts.truncate(HAIL_ADDRS_MAX);
    let hailed: Vec<_> = hosts.into_iter().map(|(host, addrs)| hail_host(peer, host, addrs)).collect();
    let none = "no peer with the same cell ID and secret responded; check that the network allows multicast";
    join_all(hailed).await.into_iter().fold(Err(none.to_owned()), Result::or)
}

/// Tries each of a host's addresses until one reaches the host.
async fn hail_host(peer: &PeerState, host: HostId, mut addrs: Vec<SocketAddr>) -> Result<(), String> {
    addrs.sort_by_key(|addr| addr.ip().is_loopback());
    let mut failures = Vec::new();
    for addr in addrs {
        match peer.hail_addr(addr).await {
            Ok(()) if peer.client.hails().hosts.contains(&host) => return Ok(()),
            Ok(()) => failures.push(format!("{addr} belongs to another host")),
            Err(why) => failures.push(format!("{addr}: {why}")),
        }
    }
    Err(format!("{host} was discovered, but cannot be reached: {}", failures.join("; ")))
}
