//! The RPC server, which receives messages from other peers and dispatches each to its service.

use crate::peer::clocks::Clocks;
use crate::peer::gossip::{Gossip, saved_addrs};
use crate::peer::marks::Marks;
use crate::peer::registry::{PeerRequest, PeerResponse};
use crate::peer::services::{refused, stopping};
use crate::peer::state::PeerState;
use crate::rules::wire::{self, Envelope, Service};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use skein_catalog::CATALOG_HOSTS_MAX;
use skein_gossip::Peer;
use skein_model::{CellVersion, HostId, RaftGroupId, StoreId};
use skein_raft::ReplicaAddr;
use skein_transport::{Chunks, ClockReading, Failure, Handler, Mark, PeerInfo, Revocation, Unreachable};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use tokio::time::Instant;

/// The maximum number of addresses to query for revocations. The limit applies separately to seed
/// addresses and saved addresses.
const SOURCES_MAX: usize = 32;

/// Receives messages from the transport.
pub(crate) struct PeerServer {
    peer: Weak<PeerState>,
    me: StoreId,
    gossip: Gossip,
    clocks: Arc<Clocks>,
    marks: Arc<Marks>,
}

fn no_replica(group: RaftGroupId) -> Failure {
    refused(format!("this host has no replica of group {group}"))
}

/// Rejects a peer that cannot read the formats in use.
fn check_release(peer: &PeerState, other: &PeerInfo) -> Result<(), String> {
    let active = peer.catalog_state().cell_version.active;
    if active <= CellVersion(other.version) {
        return Ok(());
    }
    let (host, build) = (other.identity.host, &other.build);
    Err(format!(
        "host {host} runs Skein {build}, but the cell requires Skein {active} or later; upgrade that host"
    ))
}

impl PeerServer {
    pub(crate) fn new(peer: &PeerState) -> Arc<PeerServer> {
        let (gossip, clocks, marks) = (peer.gossip.clone(), peer.clocks.clone(), peer.marks.clone());
        Arc::new(PeerServer { peer: peer.weak(), me: peer.me().store, gossip, clocks, marks })
    }

    fn peer(&self) -> Result<Arc<PeerState>, Failure> {
        self.peer.upgrade().ok_or_else(stopping)
    }

    /// Checks that a message is for a replica on this peer, and that the sender is who it claims to
    /// be.
    fn envelope(&self, from: &PeerInfo, body: Bytes) -> Result<(RaftGroupId, ReplicaAddr, Bytes), Failure> {
        let (envelope, body) = Envelope::open(body).map_err(refused)?;
        let sender = from.identity;
        if envelope.to != self.me {
            let text = format!("this host has the directory {}, not {}", self.me, envelope.to);
            return Err(refused(text));
        }
        if envelope.from != sender.store {
            let text = format!(
                "{} sent a mark for directory {}, but has directory {}",
                sender.host, envelope.from, sender.store
            );
            return Err(refused(text));
        }
        Ok((envelope.group, ReplicaAddr { store: sender.store, host: sender.host }, body))
    }
}

impl Handler for PeerServer {
    fn admit(&self, other: &PeerInfo) -> Result<(), String> {
        let peer = self.peer.upgrade().ok_or("the peer is stopping")?;
        check_release(&peer, other)?;
        peer.catalog.admit(other.identity.host, other.identity.store, other.key, other.catalog)
    }

    fn is_revoked(&self, other: &PeerInfo) -> bool {
        self.peer().is_ok_and(|peer| peer.catalog_state().peer_keys.rejects(other.identity.host, other.key))
    }

    fn is_outdated(&self, other: &PeerInfo) -> bool {
        self.peer().is_ok_and(|peer| check_release(&peer, other).is_err())
    }

    fn revocations(&self) -> Vec<Revocation> {
        let Ok(state) = self.peer().map(|peer| peer.catalog_state()) else { return Vec::new() };
        let (hosts, keys) = state.peer_keys.revocations();
        hosts.iter().copied().map(Revocation::Host).chain(keys.iter().copied().map(Revocation::Key)).collect()
    }

    fn revocation_sources(&self) -> BoxFuture<'static, Vec<String>> {
        let peer = self.peer();
        Box::pin(async move {
            let Ok(peer) = peer else { return Vec::new() };
            let mut sources = peer.options.seeds().await;
            sources.truncate(SOURCES_MAX);
            let saved = saved_addrs(peer.drives.small_files()).await;
            sources.extend(saved.iter().take(SOURCES_MAX).map(SocketAddr::to_string));
            sources.sort();
            sources.dedup();
            sources
        })
    }

    fn revocation_voters(&self) -> Vec<BTreeSet<HostId>> {
        let Ok(peer) = self.peer() else { return Vec::new() };
        let state = peer.catalog_state();
        // While the catalog moves, its voters may be the former hosts, the new ones, or a mixture.
        let former = state.atlas.cohorts.iter().take(1).flat_map(|it| it.origin()).take(CATALOG_HOSTS_MAX);
        let known = peer.catalog.info().voters.iter().map(|voter| voter.host).collect();
        let mut sets = vec![state.catalog_hosts(), former.copied().collect(), known];
        sets.iter_mut().for_each(|hosts| hosts.retain(|host| state.members.contains_key(host)));
        sets.retain(|hosts| !hosts.is_empty());
        sets
    }

    fn catalog(&self) -> u64 {
        self.peer().map_or(0, |peer| peer.catalog_state().version)
    }

    fn mark(&self) -> Option<Mark> {
        self.marks.newest()
    }

    fn known_mark(&self, of: HostId) -> Option<Mark> {
        self.marks.of(of)
    }

    fn check_mark(&self, by: &PeerInfo, mark: Mark) -> Result<(), String> {
        if self.marks.has(mark) {
            return Ok(());
        }
        if let Ok(peer) = self.peer() {
            peer.handle_missing_mark(by.identity.host, mark);
        }
        Err(format!(
            "directory {} is an older copy; its peer must record the rollback before connecting",
            self.me
        ))
    }

    fn up(&self, peer: &PeerInfo) {
        let (host, relay) = (peer.identity.host, peer.via.map(tracing::field::display));
        tracing::info!(%host, addr = %peer.addr, build = %peer.build, relay, "connected to a peer");
        self.gossip.reached(host, true);
        let Ok(peer) = self.peer() else { return };
        peer.groups.all().iter().for_each(|(_, cohort)| cohort.peer_up(host));
        peer.catalog.group().peer_up(host);
    }

    fn down(&self, peer: &PeerInfo) {
        tracing::info!(host = %peer.identity.host, addr = %peer.addr, "disconnected from a peer");
    }

    fn wall(&self) -> u64 {
        self.clocks.steady()
    }

    fn clock(&self, from: &PeerInfo, reading: ClockReading) {
        self.clocks.learn(from.identity.host, reading);
        // It is now safe to record the peer's mark: its response shows that it did not reject the
        // connection because of the previously recorded mark.
        if let Some(mark) = from.mark {
            self.marks.learn(from.identity.host, mark, true);
        }
    }

    fn received_ordered(&self, from: &PeerInfo, bytes: Bytes) {
        self.gossip.received(Peer { id: from.identity.host, addr: from.addr.into() }, bytes);
    }

    fn unreachable(&self, addr: SocketAddr, why: Unreachable) {
        self.gossip.unreachable(addr, why);
    }

    fn received(&self, from: &PeerInfo, service: u8, body: Bytes) {
        let Ok(peer) = self.peer() else { return };
        if service == Service::Mark as u8 {
            if let Ok((number, id)) = wire::decode("mark", &body) {
                self.marks.learn(from.identity.host, Mark { store: from.identity.store, number, id }, false);
            }
            return;
        }
        match self.envelope(from, body) {
            Ok((group, from, body)) if service == Service::Group as u8 => match peer.groups.get(group) {
                _ if group == RaftGroupId::CATALOG => peer.catalog.group().handle_message(from, body),
                Some(cohort) => cohort.handle_message(from, body),
                // The sender detects the missing response on its own.
                None => {}
            },
            Ok(_) => {
                tracing::debug!(service, host = %from.identity.host, "the service is unknown or does not \
                     accept one-way messages")
            }
            Err(failure) => tracing::debug!(host = %from.identity.host, %failure, "a message"),
        }
    }

    fn request(&self, from: PeerInfo, service: u8, body: Bytes, deadline: Instant) -> PeerResponse {
        let response = self.peer().and_then(|peer| {
            if service != Service::Group as u8 {
                return peer.services.call(service, PeerRequest { from: from.identity.host, body, deadline });
            }
            let (group, from, body) = self.envelope(&from, body)?;
            Ok(Box::pin(async move {
                match peer.groups.get(group) {
                    _ if group == RaftGroupId::CATALOG => peer.catalog.handle_request(from, body).await,
                    Some(cohort) => cohort.handle_request(from, body).await,
                    None => return Err(no_replica(group)),
                }
                .map_err(refused)
            }))
        });
        response.unwrap_or_else(|failure| Box::pin(std::future::ready(Err(failure))))
    }

    fn stream(&self, from: PeerInfo, service: u8, body: Bytes) -> Chunks<Failure> {
        let chunks = self.peer().and_then(|peer| {
            if service != Service::Group as u8 {
                return Err(refused(format!("service {service} does not support streams")));
            }
            let (group, from, body) = self.envelope(&from, body)?;
            match peer.groups.get(group) {
                _ if group == RaftGroupId::CATALOG => Ok(peer.catalog.handle_fetch(from, body)),
                Some(cohort) => Ok(cohort.handle_fetch(from, body)),
                None => Err(no_replica(group)),
            }
        });
        match chunks {
            Ok(chunks) => chunks.map(|chunk| chunk.map_err(refused)).boxed(),
            Err(failure) => futures_util::stream::iter([Err(failure)]).boxed(),
        }
    }
}
