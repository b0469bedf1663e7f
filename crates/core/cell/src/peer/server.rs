//! Receives the messages of other peers, and passes each one to its service.

use crate::peer::clocks::Clocks;
use crate::peer::gossip::Gossip;
use crate::peer::marks::Marks;
use crate::rules::wire::{self, Envelope, fail, failure, service};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use skein_gossip::Peer;
use skein_model::{HostId, RaftGroupId, StoreId};
use skein_raft::ReplicaAddr;
use skein_transport::{Chunks, ClockReading, Failure, Handler, Mark, PeerInfo, Unreachable};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use tokio::time::Instant;

/// The services that a peer offers to others.
pub(crate) trait Services: Send + Sync + 'static {
    /// Whether to accept a peer. The error is for that peer's operator.
    fn admit(&self, peer: &PeerInfo) -> Result<(), String>;
    /// The newest catalog version known here.
    fn catalog_version(&self) -> u64;
    /// Reports that another peer knows a mark that this directory lacks.
    fn lacks(&self, by: HostId, mark: Mark);
    /// Reports that a peer can be reached again.
    fn up(&self, host: HostId);
    /// Handles a one-way message for a replica on this peer. Does not block.
    fn group_message(&self, group: RaftGroupId, from: ReplicaAddr, body: Bytes);
    /// Handles a request for a replica on this peer.
    fn group(
        &self,
        group: RaftGroupId,
        from: ReplicaAddr,
        body: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, Failure>>;
    /// Opens a stream from a replica on this peer.
    fn group_stream(&self, group: RaftGroupId, from: ReplicaAddr, body: Bytes) -> Chunks<Failure>;
    /// Handles a request about rows.
    fn rows(&self, body: Bytes, deadline: Instant) -> BoxFuture<'static, Result<Bytes, Failure>>;
    /// Handles a request about the catalog.
    fn catalog(
        &self,
        from: HostId,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Failure>>;
    /// Returns the closed times of cohorts that this peer leads.
    fn closed(&self, body: Bytes) -> BoxFuture<'static, Result<Bytes, Failure>>;
    /// Handles a request about a table's deleted data.
    fn reclaim(&self, body: Bytes) -> BoxFuture<'static, Result<Bytes, Failure>>;
    /// Handles a request for this peer's HTTP server.
    fn server(&self, body: Bytes) -> BoxFuture<'static, Result<Bytes, Failure>>;
    /// Handles a request for this peer's runtime of apps.
    fn apps(&self, body: Bytes) -> BoxFuture<'static, Result<Bytes, Failure>>;
    /// Handles a step of a forced recovery.
    fn recovery(&self, body: Bytes) -> BoxFuture<'static, Result<Bytes, Failure>>;
    /// Returns the state of this peer.
    fn status(&self) -> BoxFuture<'static, Result<Bytes, Failure>>;
}

/// Receives messages from the transport.
pub(crate) struct PeerServer {
    me: StoreId,
    gossip: Gossip,
    clocks: Arc<Clocks>,
    marks: Arc<Marks>,
    services: OnceLock<Arc<dyn Services>>,
}

impl PeerServer {
    /// Creates a server that only handles gossip at first.
    pub(crate) fn new(
        me: StoreId,
        gossip: Gossip,
        clocks: Arc<Clocks>,
        marks: Arc<Marks>,
    ) -> Arc<PeerServer> {
        Arc::new(PeerServer { me, gossip, clocks, marks, services: OnceLock::new() })
    }

    /// Starts the other services.
    pub(crate) fn open(&self, services: Arc<dyn Services>) {
        // There is only one set of services, so a second call does not happen.
        let _ = self.services.set(services);
    }

    fn services(&self) -> Result<&Arc<dyn Services>, Failure> {
        self.services.get().ok_or_else(|| fail(failure::NOT_READY, "the peer is starting"))
    }

    /// Checks that a message is for a replica on this peer, and that the sender is who it claims to
    /// be.
    fn envelope(&self, from: &PeerInfo, body: Bytes) -> Result<(RaftGroupId, ReplicaAddr, Bytes), Failure> {
        let (envelope, body) = Envelope::open(body).map_err(|error| fail(failure::REFUSED, error))?;
        let sender = from.identity;
        if envelope.to != self.me {
            let text = format!("this host has the directory {}, not {}", self.me, envelope.to);
            return Err(fail(failure::REFUSED, text));
        }
        if envelope.from != sender.store {
            let text = format!(
                "{} sent a mark for directory {}, but has directory {}",
                sender.host, envelope.from, sender.store
            );
            return Err(fail(failure::REFUSED, text));
        }
        Ok((envelope.group, ReplicaAddr { store: sender.store, host: sender.host }, body))
    }
}

impl Handler for PeerServer {
    fn admit(&self, peer: &PeerInfo) -> Result<(), String> {
        match self.services.get() {
            Some(services) => services.admit(peer),
            None => Ok(()),
        }
    }

    fn catalog(&self) -> u64 {
        self.services.get().map_or(0, |services| services.catalog_version())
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
        if let Some(services) = self.services.get() {
            services.lacks(by.identity.host, mark);
        }
        Err(format!("directory {} is an older copy; its peer must record that before it connects", self.me))
    }

    fn up(&self, peer: &PeerInfo) {
        tracing::info!(host = %peer.identity.host, addr = %peer.addr, build = %peer.build, "connected to a peer");
        self.gossip.reached(peer.identity.host, true);
        if let Some(services) = self.services.get() {
            services.up(peer.identity.host);
        }
    }

    fn down(&self, peer: &PeerInfo) {
        tracing::info!(host = %peer.identity.host, addr = %peer.addr, "no longer connected to a peer");
    }

    fn wall(&self) -> u64 {
        self.clocks.shown()
    }

    fn clock(&self, from: &PeerInfo, reading: ClockReading) {
        self.clocks.learn(from.identity.host, reading);
        // The peer has answered, so it has not refused the connection because of an earlier mark.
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
        let Ok(services) = self.services() else { return };
        if service == service::MARK {
            if let Ok((number, id)) = wire::decode("mark", &body) {
                self.marks.learn(from.identity.host, Mark { store: from.identity.store, number, id }, false);
            }
            return;
        }
        match self.envelope(from, body) {
            Ok((group, from, body)) if service == service::GROUP => services.group_message(group, from, body),
            Ok(_) => {
                tracing::debug!(service, host = %from.identity.host, "no service that accepts one-way messages")
            }
            Err(failure) => tracing::debug!(host = %from.identity.host, %failure, "a message"),
        }
    }

    fn request(
        &self,
        from: PeerInfo,
        service: u8,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Failure>> {
        let services = match self.services() {
            Ok(services) => services,
            Err(failure) => return Box::pin(std::future::ready(Err(failure))),
        };
        match service {
            service::GROUP => match self.envelope(&from, body) {
                Ok((group, from, body)) => services.group(group, from, body),
                Err(failure) => Box::pin(std::future::ready(Err(failure))),
            },
            service::ROWS => services.rows(body, deadline),
            service::CATALOG => services.catalog(from.identity.host, body, deadline),
            service::STATUS => services.status(),
            service::CLOSED => services.closed(body),
            service::RECLAIM => services.reclaim(body),
            service::SERVER => services.server(body),
            service::RECOVERY => services.recovery(body),
            service::APPS => services.apps(body),
            other => {
                let failure = fail(failure::REFUSED, format!("this release has no service {other}"));
                Box::pin(std::future::ready(Err(failure)))
            }
        }
    }

    fn stream(&self, from: PeerInfo, service: u8, body: Bytes) -> Chunks<Failure> {
        let stream = self.services().and_then(|services| {
            if service != service::GROUP {
                return Err(fail(failure::REFUSED, format!("service {service} has no streams")));
            }
            let (group, from, body) = self.envelope(&from, body)?;
            Ok(services.group_stream(group, from, body))
        });
        stream.unwrap_or_else(|failure| futures_util::stream::iter([Err(failure)]).boxed())
    }
}
