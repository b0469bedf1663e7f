//! The types and the [`Handler`] trait that the transport shares with its owner.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use skein_model::{CellId, HostId, PeerKey, StoreId};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A peer's identity. Both ends of a connection exchange and verify identities.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Identity {
    /// The peer's cell.
    pub cell: CellId,
    /// The server within the cell.
    pub host: HostId,
    /// The server's data directory.
    pub store: StoreId,
}

/// A random marker that a peer periodically writes to its disk and that other peers record. A stale
/// copy of the disk can be detected because it lacks the newer marks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Mark {
    /// The data directory that contains the mark.
    pub store: StoreId,
    /// The mark's sequence number within its data directory, starting at 1.
    pub number: u64,
    /// A random ID. Copies of a directory that have diverged have different mark IDs.
    pub id: u64,
}

/// Information that the remote peer provided in the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerInfo {
    /// The peer's identity.
    pub identity: Identity,
    /// The address on which the peer accepts peer connections.
    pub addr: SocketAddr,
    /// The negotiated wire protocol version.
    pub version: u16,
    /// The peer's latest catalog version when it connected; see [`Handler::catalog`].
    pub catalog: u64,
    /// The peer's build identifier, for logs and status pages.
    pub build: Arc<str>,
    /// The newest mark on the peer's disk when it connected, if any.
    pub mark: Option<Mark>,
    /// The key in the peer's certificate, or `None` without TLS.
    pub key: Option<PeerKey>,
    /// The peer that relays the connection, or `None` for a direct connection.
    pub via: Option<HostId>,
}

/// The reason why there is no connection to an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unreachable {
    /// The connection was rejected immediately: no process is listening, the remote end is not the
    /// expected host, or it does not admit this peer.
    Refused,
    /// The other end did not respond in time.
    TimedOut,
    /// An existing connection broke, or the other end closed it.
    Lost,
}

/// A reading of a peer's wall clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockReading {
    /// Microseconds since the Unix epoch.
    pub wall: u64,
    /// The local instant at which the peer's clock read `wall`, with an error of at most `within`.
    pub at: Instant,
    /// Half of the round-trip time.
    pub within: Duration,
}

impl ClockReading {
    /// Computes a reading from a pong received at `now`, whose ping was sent `sent` microseconds
    /// after `since`. Returns `None` if that send time is impossible.
    pub(crate) fn of(since: Instant, sent: u64, wall: u64, now: Instant) -> Option<ClockReading> {
        let asked = since.checked_add(Duration::from_micros(sent))?;
        let within = now.checked_duration_since(asked)? / 2;
        Some(ClockReading { wall, at: asked + within, within })
    }
}

/// The reason why a one-way message was not sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SendError {
    /// There is no connection yet; the transport is opening one.
    Connecting,
    /// There is no connection, and the last attempt to open one failed.
    Unreachable,
    /// The send queue is full, or the message is too large.
    QueueFull,
}

/// An error returned by the remote request handler.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Failure {
    /// A service-defined error code.
    pub code: u16,
    /// A human-readable message.
    pub text: String,
    /// Machine-readable details; may be empty.
    pub detail: Bytes,
}

/// The reason why a request did not succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The request is guaranteed not to have reached the peer's handler.
    #[error("{peer} cannot be reached: {why}")]
    NotSent {
        /// The destination peer.
        peer: HostId,
        /// The reason that the request was not sent.
        why: String,
    },
    /// The request was sent, but no response was received. The peer may have executed it, or may
    /// still do so.
    #[error("{peer} did not respond: {why}")]
    NoResponse {
        /// The destination peer.
        peer: HostId,
        /// The reason that no response was received.
        why: String,
    },
    /// The peer responded with a failure.
    #[error(transparent)]
    Failed(#[from] Failure),
}

/// The chunks of a streamed response. Flow control slows the callee down to the speed of the
/// reader.
pub type Chunks<E> = BoxStream<'static, Result<Bytes, E>>;

/// An entry in a cell's revocation list. Entries are permanent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Revocation {
    /// A host ID, regardless of the certificate.
    Host(HostId),
    /// Revokes a certificate's key, whichever host ID it is used with.
    Key(PeerKey),
}

/// Handles events and requests from peers. Methods that do not return a future must not block.
pub trait Handler: Send + Sync + 'static {
    /// Decides whether to admit a peer. Called on both sides at the end of each handshake. The
    /// error message is sent to the remote end and logged by both sides.
    fn admit(&self, peer: &PeerInfo) -> Result<(), String>;

    /// Whether a connected peer has lost its access. The transport calls this every second, and
    /// closes the connection if access was revoked.
    fn is_revoked(&self, _peer: &PeerInfo) -> bool {
        false
    }

    /// Whether a connected peer's release has become too old. This also closes the connection, but
    /// the peer's revocation list remains valid.
    fn is_outdated(&self, _peer: &PeerInfo) -> bool {
        false
    }

    /// The revocation list that this peer serves to other peers, in case they have missed a
    /// revocation.
    fn revocations(&self) -> Vec<Revocation> {
        Vec::new()
    }

    /// The peers to ask for their [revocation lists](Handler::revocations), each as `host:port` or
    /// as an SRV name. With TLS, the transport queries them before admitting its first peer, and
    /// again after losing all connections or being suspended.
    fn revocation_sources(&self) -> BoxFuture<'static, Vec<String>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// The hosts that decide on revocations, so that every majority of them knows each one. While
    /// their membership changes, there are several alternative sets. Empty if they are unknown.
    fn revocation_voters(&self) -> Vec<BTreeSet<HostId>> {
        Vec::new()
    }

    /// The version of this peer's newest catalog, for the other end's [`Handler::admit`]. If two
    /// peers disagree about a host's directory, the one with the older catalog is out of date. The
    /// default is 0.
    fn catalog(&self) -> u64 {
        0
    }

    /// The newest mark on this peer's disk. The remote peer records it, so that a stale copy of the
    /// disk can be detected later.
    fn mark(&self) -> Option<Mark> {
        None
    }

    /// The latest disk mark that this peer has recorded for the given host.
    fn known_mark(&self, _of: HostId) -> Option<Mark> {
        None
    }

    /// Validates the mark that another peer has recorded for this peer. Called at the end of each
    /// handshake, before any other traffic is accepted. An error rejects the connection, and both
    /// ends see the message.
    fn check_mark(&self, _by: &PeerInfo, _mark: Mark) -> Result<(), String> {
        Ok(())
    }

    /// Called when the first connection to a peer is established.
    fn up(&self, peer: &PeerInfo);

    /// Called when the last connection to a peer closes.
    fn down(&self, peer: &PeerInfo);

    /// Returns the local wall-clock time to report to other peers, in microseconds since the Unix
    /// epoch. Return 0 to report no reading.
    fn wall(&self) -> u64 {
        0
    }

    /// Called with a reading of a peer's wall clock when a connection opens, and every few seconds
    /// afterwards.
    fn clock(&self, _from: &PeerInfo, _reading: ClockReading) {}

    /// Receives an ordered message; see `Transport::send_ordered`.
    fn received_ordered(&self, from: &PeerInfo, bytes: Bytes);

    /// Receives a one-way message to a service; see `Transport::send`. The default drops it.
    fn received(&self, _from: &PeerInfo, _service: u8, _body: Bytes) {}

    /// Called when a message to the address could not be delivered, or when the connection to the
    /// address is lost.
    fn unreachable(&self, addr: SocketAddr, why: Unreachable);

    /// Handles a request. The transport drops the future if the caller cancels the request or
    /// disconnects.
    fn request(
        &self,
        from: PeerInfo,
        service: u8,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Failure>>;

    /// Handles a streaming request. The transport drops the stream if the caller cancels it.
    fn stream(&self, from: PeerInfo, service: u8, body: Bytes) -> Chunks<Failure>;
}
