//! The network interface between the replicas of a group. The cell implements it with the
//! transport.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use serde::{Deserialize, Serialize};
use skein_model::{HostId, RaftGroupId, StoreId};
use tokio::time::Instant;

/// The address of a replica. A store may hold several replicas of a group over its lifetime, but
/// only one at a time. [`ReplicaId`](skein_model::ReplicaId) distinguishes them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaAddr {
    /// The store, which is a peer's directory.
    pub store: StoreId,
    /// The host of that store.
    pub host: HostId,
}

/// Why a request to a peer failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// The peer cannot be reached. Nothing was sent.
    #[error("cannot be reached: {0}")]
    Unreachable(String),
    /// The request was sent, and no response arrived.
    #[error("did not respond: {0}")]
    NoResponse(String),
    /// The peer rejected the request: it has no such replica, or is shutting down.
    #[error("rejected: {0}")]
    Refused(String),
}

/// The ordering guarantee for a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageOrder {
    /// The message may overtake any earlier message.
    Any,
    /// The message never overtakes an earlier `InOrder` message for the same group on the same
    /// connection.
    InOrder,
}

/// Sends messages to the group's replica on another host, where they are passed to
/// `handle_message`, `handle_request` or `handle_fetch`.
pub trait Peers: Send + Sync + 'static {
    /// Sends a message to the replica of `group` at `to`. Both the host and the store must match.
    /// The message may be lost; the sender retransmits as necessary. This method must neither block
    /// nor call back into the group, because the caller holds locks.
    fn send(&self, to: ReplicaAddr, group: RaftGroupId, body: Bytes, order: MessageOrder);

    /// Like [`Peers::send`], for an ordered message that consists of `head` followed by `tail`. The
    /// tail is large, and is sent to several replicas, so it should not be copied.
    fn send_large(&self, to: ReplicaAddr, group: RaftGroupId, head: Bytes, tail: Bytes) {
        self.send(to, group, [head, tail].concat().into(), MessageOrder::InOrder);
    }

    /// Sends a request to the replica of `group` at `to`. Both the host and the store must match.
    fn call(
        &self,
        to: ReplicaAddr,
        group: RaftGroupId,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>>;

    /// Requests a stream. The sender produces data no faster than the receiver reads it.
    fn fetch(
        &self,
        from: ReplicaAddr,
        group: RaftGroupId,
        body: Bytes,
    ) -> BoxStream<'static, Result<Bytes, PeerError>>;
}

/// A stub implementation for single-replica groups.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoPeers;

impl Peers for NoPeers {
    fn send(&self, _to: ReplicaAddr, _group: RaftGroupId, _body: Bytes, _order: MessageOrder) {}

    fn call(
        &self,
        to: ReplicaAddr,
        _group: RaftGroupId,
        _body: Bytes,
        _deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        Box::pin(async move { Err(no_peer(to)) })
    }

    fn fetch(
        &self,
        from: ReplicaAddr,
        _group: RaftGroupId,
        _body: Bytes,
    ) -> BoxStream<'static, Result<Bytes, PeerError>> {
        Box::pin(futures_util::stream::iter([Err(no_peer(from))]))
    }
}

fn no_peer(replica: ReplicaAddr) -> PeerError {
    PeerError::Unreachable(format!("{} is unknown", replica.host))
}
