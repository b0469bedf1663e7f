//! The RPC client, which sends requests and one-way messages to other peers.

use crate::peer::gossip::Gossip;
use crate::rules::wire::{Envelope, Service, failure};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use skein_api::alerts::{Alert, AlertKind};
use skein_catalog::{CatalogLink, LinkError};
use skein_model::{HostId, RaftGroupId, VersionGate, locked};
use skein_raft::{MessageOrder, PeerError, Peers, ReplicaAddr};
use skein_transport::{CallError, PeerInfo, SendError, Transport};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use tokio::time::Instant;

/// Sends requests and messages to other peers. Clones share the transport. A standalone peer has no
/// transport, and cannot reach other peers.
#[derive(Clone)]
pub(crate) struct PeerClient {
    me: ReplicaAddr,
    hails: Arc<Mutex<HailResults>>,
    transport: Arc<OnceLock<Transport>>,
    /// Determines the formats that this peer sends and accepts.
    pub(crate) versions: VersionGate,
    gossip: Gossip,
}

/// The results of contacting the seed peers that an operator specified.
pub(crate) struct HailResults {
    /// The other hosts that were specified by ID or discovered through DNS.
    pub(crate) hosts: BTreeSet<HostId>,
    /// The alert message for each name with an unresponsive address, and for the seed file if it
    /// has a problem. `None` before the first attempt.
    pub(crate) unanswered: Option<BTreeMap<String, String>>,
    /// Why multicast discovery has found no peers. Set only while this peer still needs to find
    /// one.
    pub(crate) unfound: Option<String>,
}

impl PeerClient {
    /// Creates a client without a transport.
    pub(crate) fn new(
        me: ReplicaAddr,
        hails: HailResults,
        gossip: Gossip,
        versions: VersionGate,
    ) -> PeerClient {
        PeerClient { me, hails: Arc::new(Mutex::new(hails)), transport: Arc::default(), versions, gossip }
    }

    /// The results of contacting the seed peers.
    pub(crate) fn hails(&self) -> MutexGuard<'_, HailResults> {
        locked(&self.hails)
    }

    /// Sets the transport.
    pub(crate) fn connect(&self, transport: Transport) {
        // There is only one transport, so this is never called twice.
        let _ = self.transport.set(transport);
    }

    /// The transport, if there is one.
    pub(crate) fn transport(&self) -> Option<&Transport> {
        self.transport.get()
    }

    /// Sends a request to a host, and reports to gossip whether the host responded.
    pub(crate) async fn request(
        &self,
        to: HostId,
        service: Service,
        body: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, CallError> {
        let Some(transport) = self.transport.get() else {
            return Err(CallError::NotSent {
                peer: to,
                why: "this peer was started without --peer-addr".into(),
            });
        };
        let response = transport.request(to, service as u8, body, deadline).await;
        self.gossip
            .reached(to, !matches!(response, Err(CallError::NotSent { .. } | CallError::NoResponse { .. })));
        response
    }

    /// The hosts that are connected now.
    pub(crate) fn connected(&self) -> Vec<PeerInfo> {
        self.transport.get().map(Transport::connected).unwrap_or_default()
    }

    /// An alert for each host whose connection is relayed by a third peer.
    pub(crate) fn relay_alerts(&self) -> Vec<Alert> {
        let alert = |peer: PeerInfo| {
            let (host, relay) = (peer.identity.host, peer.via?);
            let why = self.transport()?.failure(host).map(|why| format!(" ({why})")).unwrap_or_default();
            let detail = format!(
                "cannot be reached directly from {}{why}, so {relay} relays the connection; next: repair \
                 the network between the two peers, and keep the relay running until then",
                self.me.host
            );
            Some(Alert { kind: AlertKind::PeerRelayed, subject: host.to_string(), detail })
        };
        self.connected().into_iter().filter_map(alert).collect()
    }

    fn send_to_replica(
        &self,
        to: ReplicaAddr,
        group: RaftGroupId,
        [head, tail]: [Bytes; 2],
        order: MessageOrder,
    ) {
        let Some(transport) = self.transport.get() else { return };
        let envelope = Envelope { group, from: self.me.store, to: to.store };
        let line = (order == MessageOrder::InOrder).then_some(group.0);
        if transport.send_parts(to.host, Service::Group as u8, [envelope.seal(&head), tail], line)
            == Err(SendError::Unreachable)
        {
            self.gossip.reached(to.host, false);
        }
    }
}

impl Peers for PeerClient {
    fn send(&self, to: ReplicaAddr, group: RaftGroupId, body: Bytes, order: MessageOrder) {
        self.send_to_replica(to, group, [body, Bytes::new()], order);
    }

    fn send_large(&self, to: ReplicaAddr, group: RaftGroupId, head: Bytes, tail: Bytes) {
        self.send_to_replica(to, group, [head, tail], MessageOrder::InOrder);
    }

    fn call(
        &self,
        to: ReplicaAddr,
        group: RaftGroupId,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let client = self.clone();
        Box::pin(async move {
            let envelope = Envelope { group, from: client.me.store, to: to.store };
            let response = client.request(to.host, Service::Group, envelope.seal(&body), deadline).await;
            response.map_err(peer_error)
        })
    }

    fn fetch(
        &self,
        from: ReplicaAddr,
        group: RaftGroupId,
        body: Bytes,
    ) -> BoxStream<'static, Result<Bytes, PeerError>> {
        let Some(transport) = self.transport.get() else {
            let error = PeerError::Unreachable("this peer was started without --peer-addr".into());
            return futures_util::stream::iter([Err(error)]).boxed();
        };
        let envelope = Envelope { group, from: self.me.store, to: from.store };
        let chunks = transport.stream(from.host, Service::Group as u8, envelope.seal(&body));
        chunks.map(|chunk| chunk.map_err(peer_error)).boxed()
    }
}

fn peer_error(error: CallError) -> PeerError {
    match error {
        CallError::NotSent { why, .. } => PeerError::Unreachable(why),
        CallError::NoResponse { why, .. } => PeerError::NoResponse(why),
        CallError::Failed(failure) => PeerError::Refused(failure.text),
    }
}

impl CatalogLink for PeerClient {
    fn ask(
        &self,
        to: HostId,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, LinkError>> {
        let client = self.clone();
        Box::pin(async move {
            client.request(to, Service::Catalog, body, deadline).await.map_err(|error| match error {
                CallError::NotSent { why, .. } => LinkError::NotSent(why),
                CallError::NoResponse { why, .. } => LinkError::NoResponse(why),
                // The peer rejected the request without acting on it.
                CallError::Failed(failure)
                    if matches!(failure.code, failure::REFUSED | failure::NOT_READY) =>
                {
                    LinkError::NotSent(failure.text)
                }
                CallError::Failed(failure) => LinkError::NoResponse(failure.text),
            })
        })
    }

    fn reachable(&self) -> Vec<HostId> {
        self.connected().into_iter().map(|peer| peer.identity.host).collect()
    }

    fn turned_away(&self) -> Option<String> {
        let transport = self.transport.get()?;
        let unwanted = transport.unwanted();
        let why = unwanted.or_else(|| transport.duplicate_host().map(|duplicate| duplicate.why));
        why.map(|why| format!("another peer is rejecting connections from this peer, because {why}"))
    }

    fn hailed(&self) -> BTreeSet<HostId> {
        self.hails().hosts.clone()
    }

    fn hails_unknown_hosts(&self) -> bool {
        let hails = self.hails();
        hails.unfound.is_some() || hails.unanswered.as_ref().is_none_or(|names| !names.is_empty())
    }
}
