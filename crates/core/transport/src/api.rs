//! The types and the [`Handler`] trait that the transport shares with its owner.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use skein_model::{CellId, HostId, PeerKey, StoreId};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The identity of a peer. Both ends of a connection send theirs, and both check the other's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Identity {
    /// The peer's cell.
    pub cell: CellId,
    /// The server within the cell.
    pub host: HostId,
    /// The server's data directory.
    pub store: StoreId,
}

/// A random marker that a peer writes to its disk from time to time, and that other peers remember.
/// An older copy of the disk lacks the newer marks, which reveals it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Mark {
    /// The data directory that contains the mark.
    pub store: StoreId,
    /// The sequence number of the mark in its directory, from 1.
    pub number: u64,
    /// A random number. A copy of the directory that is written independently has different ones.
    pub id: u64,
}

/// The other end of a connection, as it introduced itself in the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerInfo {
    /// The peer's identity.
    pub identity: Identity,
    /// The address on which it accepts connections from peers.
    pub addr: SocketAddr,
    /// The wire version of the connection.
    pub version: u16,
    /// The version of the newest catalog that it had when it connected; see [`Handler::catalog`].
    pub catalog: u64,
    /// Its build, for logs and status pages.
    pub build: Arc<str>,
    /// The newest mark on its disk when it connected; `None` from a release without marks.
    pub mark: Option<Mark>,
    /// The key in its certificate; `None` without TLS.
    pub key: Option<PeerKey>,
}

/// The reason why there is no connection to an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unreachable {
    /// The other end refused at once: no process listens there, it is not the expected host, or it
    /// does not admit this peer.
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
    /// When the clock showed `wall`, with an error of at most `within`.
    pub at: Instant,
    /// Half of the round-trip time.
    pub within: Duration,
}

impl ClockReading {
    /// The reading from a pong that arrives at `now`. Its ping left `sent` microseconds after
    /// `since`. `None` if no ping can have been sent at that time.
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

/// The failure that the handler of the other end returned for a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Failure {
    /// The kind of failure, as the service defines it.
    pub code: u16,
    /// A human-readable message.
    pub text: String,
    /// Machine-readable details; may be empty.
    pub detail: Bytes,
}

/// The reason why a request did not succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The request certainly never reached the peer's handler.
    #[error("{peer} cannot be reached: {why}")]
    NotSent {
        /// The intended peer.
        peer: HostId,
        /// The reason.
        why: String,
    },
    /// The request was sent, and no response came. The peer may have executed it, or may still do
    /// so.
    #[error("{peer} did not respond: {why}")]
    NoAnswer {
        /// The intended peer.
        peer: HostId,
        /// The reason.
        why: String,
    },
    /// The peer responded with a failure.
    #[error(transparent)]
    Failed(#[from] Failure),
}

/// The chunks of a streamed response. Flow control slows the callee down to the speed of the
/// reader.
pub type Chunks<E> = BoxStream<'static, Result<Bytes, E>>;

/// Handles events and requests from peers. Methods that do not return a future must not block.
pub trait Handler: Send + Sync + 'static {
    /// Whether to accept this peer. Both sides call this at the end of each handshake. The error
    /// text goes to the other end, and into the logs of both.
    fn admit(&self, peer: &PeerInfo) -> Result<(), String>;

    /// Whether a connected peer has lost its access. The transport calls this every second, and
    /// closes the connection if access was revoked.
    fn is_revoked(&self, _peer: &PeerInfo) -> bool {
        false
    }

    /// The version of this peer's newest catalog, for the other end's [`Handler::admit`]. If two
    /// peers disagree about a host's directory, the one with the older catalog is out of date. The
    /// default is 0.
    fn catalog(&self) -> u64 {
        0
    }

    /// The newest mark on this peer's disk, for the other end to remember.
    fn mark(&self) -> Option<Mark> {
        None
    }

    /// The last mark that this peer remembers for another peer.
    fn known_mark(&self, _of: HostId) -> Option<Mark> {
        None
    }

    /// Checks a mark of this peer that another peer remembers. The transport calls it at the end of
    /// each handshake, before it accepts anything else. An error rejects the connection; both ends
    /// see the text.
    fn check_mark(&self, _by: &PeerInfo, _mark: Mark) -> Result<(), String> {
        Ok(())
    }

    /// The first connection to the peer is up.
    fn up(&self, peer: &PeerInfo);

    /// The last connection to the peer is down.
    fn down(&self, peer: &PeerInfo);

    /// This machine's wall clock in microseconds since the Unix epoch, for the other peers. 0 sends
    /// them no reading.
    fn wall(&self) -> u64 {
        0
    }

    /// Receives a reading of a peer's wall clock: one when a connection begins, and one every few
    /// seconds after that.
    fn clock(&self, _from: &PeerInfo, _reading: ClockReading) {}

    /// Receives an ordered message; see `Transport::send_ordered`.
    fn received_ordered(&self, from: &PeerInfo, bytes: Bytes);

    /// Receives a one-way message to a service; see `Transport::send`. The default drops it.
    fn received(&self, _from: &PeerInfo, _service: u8, _body: Bytes) {}

    /// A message sent to the address was not delivered, or the connection to it broke.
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

    /// Handles a request for a stream. The transport drops the stream if the caller cancels it.
    fn stream(&self, from: PeerInfo, service: u8, body: Bytes) -> Chunks<Failure>;
}
