//! The public interface: one [`Transport`] per process.

use crate::accept;
use crate::anonymous_tls::AnonymousTls;
use crate::api::{CallError, Chunks, Handler, PeerInfo, SendError};
use crate::call;
use crate::connections::Connections;
use crate::options::Options;
use crate::refusal::DuplicateHost;
use crate::tls::TlsError;
use bytes::Bytes;
use futures_util::FutureExt;
use skein_model::{CellVersion, HostId, PeerKey};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// The reason why a transport did not start. No task is left running.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// An option is invalid. The message identifies the option.
    #[error("the transport's options are invalid: {0}")]
    Options(String),
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The multicast socket cannot be opened.
    #[error("cannot listen for multicast on UDP port {0}: {1}")]
    Multicast(u16, std::io::Error),
    /// The address is in use, or does not belong to this machine.
    #[error("cannot listen for peers on {addr}: {source}")]
    Listen {
        /// The requested address.
        addr: SocketAddr,
        /// The underlying network error.
        source: std::io::Error,
    },
}

/// Manages the connections to a cell's peers. Clones are handles to the same transport, which shuts
/// down when the last handle is dropped or [`Transport::close`] is called.
///
/// If the handler holds a handle, the transport must be shut down explicitly with `close`.
#[derive(Clone)]
pub struct Transport {
    shared: Arc<Shared>,
}

struct Shared {
    local: SocketAddr,
    board: Arc<Connections>,
    /// Closed once the listener is gone.
    listening: watch::Receiver<()>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.board.stop();
    }
}

impl Transport {
    /// Starts listening and dispatching events to the handler. Must be called within a tokio
    /// runtime, which runs all transport tasks.
    pub async fn start(options: Options, handler: Arc<dyn Handler>) -> Result<Transport, StartError> {
        options.check().map_err(StartError::Options)?;
        if let Some(tls) = &options.tls {
            tls.check_own(options.identity.host)?;
        }
        let offers_tls = options.secret.is_some() && CellVersion::V0_10.0 <= *options.versions.end();
        let anonymous_tls = offers_tls.then(AnonymousTls::generate).transpose()?;
        let failed = |source| StartError::Listen { addr: options.listen, source };
        let listener = options.network.listen(options.listen).await.map_err(failed)?;
        let local = listener.local_addr().map_err(failed)?;
        let advertised = match options.advertised {
            Some(advertised) if advertised.port() == 0 => SocketAddr::new(advertised.ip(), local.port()),
            Some(advertised) => advertised,
            None => local,
        };
        let board = Arc::new(Connections::new(options, anonymous_tls, advertised, handler));
        let (ended, listening) = watch::channel(());
        tokio::spawn(accept::listen(board.clone(), ended, listener).boxed());
        tokio::spawn(accept::announce(board.clone()).boxed());
        if board.options.tls.is_some() {
            tokio::spawn(crate::revocations::watch_for_pauses(board.clone()).boxed());
        }
        Ok(Transport { shared: Arc::new(Shared { local, board, listening }) })
    }

    /// The local address of the listener.
    pub fn local_addr(&self) -> SocketAddr {
        self.shared.local
    }

    /// The key in this peer's certificate; `None` without TLS.
    pub fn own_key(&self) -> Option<PeerKey> {
        self.shared.board.options.tls.as_ref()?.own_key()
    }

    /// The address that this peer advertises to others.
    pub fn advertised_addr(&self) -> SocketAddr {
        self.shared.board.advertised()
    }

    /// Changes the advertised address. Calls in progress finish on the existing connections, which
    /// are then replaced.
    pub fn set_advertised_addr(&self, addr: SocketAddr) {
        self.shared.board.set_advertised(addr);
    }

    /// Sets a host's address, replacing any previous address. A new address is tried immediately,
    /// ignoring any backoff from earlier failures. Addresses that peers advertise when they connect
    /// are recorded automatically.
    pub fn learn(&self, host: HostId, addr: SocketAddr) {
        if host != self.shared.board.options.identity.host {
            self.shared.board.learn(host, addr);
        }
    }

    /// Identifies the host at an address, which may be this host. Opens a connection if there is
    /// none.
    ///
    /// # Errors
    ///
    /// Fails with an explanation if no peer from this cell responds at the address.
    pub async fn identify(&self, addr: SocketAddr, deadline: Instant) -> Result<HostId, String> {
        self.shared.board.identify(addr, deadline).await
    }

    /// The address of a host, if known.
    pub fn address(&self, host: HostId) -> Option<SocketAddr> {
        self.shared.board.state().book.get(&host).copied()
    }

    /// Sends a message to the peer at the address, at most once, and in order while the connection
    /// lasts. Opens a connection if there is none. If that fails or the connection breaks, the
    /// transport calls [`Handler::unreachable`], but never from within this call.
    pub fn send_ordered(&self, to: SocketAddr, bytes: Bytes) {
        self.shared.board.send_ordered(to, bytes);
    }

    /// Declares that the owner has nothing more to send to the address. Queued ordered messages are
    /// still sent. The connection closes after some time without use
    /// ([`Timeouts::linger`](crate::Timeouts)), and [`Handler::unreachable`] is not called.
    pub fn hang_up(&self, addr: SocketAddr) {
        self.shared.board.hang_up(addr);
    }

    /// Sends a one-way message to a host with at-most-once delivery; the remote end receives it in
    /// [`Handler::received`]. Messages with the same `line` arrive in order for as long as the
    /// connection stays open, and lines are served round-robin. Among messages without a line,
    /// small messages are sent first. `Ok` means only that the message was queued.
    pub fn send(&self, to: HostId, service: u8, body: Bytes, line: Option<u64>) -> Result<(), SendError> {
        self.send_parts(to, service, [body, Bytes::new()], line)
    }

    /// Like [`Transport::send`], for the concatenation of two parts. Neither part is copied.
    pub fn send_parts(
        &self,
        to: HostId,
        service: u8,
        body: [Bytes; 2],
        line: Option<u64>,
    ) -> Result<(), SendError> {
        self.shared.board.send(to, service, body, line)
    }

    /// Sends a request to a host, opening a connection if necessary. Dropping the future cancels
    /// the request. An unsent request is discarded; if the request has already been sent, the
    /// remote peer drops its handler's future.
    ///
    /// [`CallError::NotSent`] means that the peer's handler has not received the request and never
    /// will. After [`CallError::NoResponse`] it may have received it, or may still do so.
    pub fn request(
        &self,
        to: HostId,
        service: u8,
        body: Bytes,
        deadline: Instant,
    ) -> impl Future<Output = Result<Bytes, CallError>> + Send + 'static {
        call::request(self.shared.board.clone(), to, service, body, deadline)
    }

    /// Requests a stream from a host. Nothing happens before the first poll. The callee can run
    /// ahead of the reader by at most [`Limits::stream_window_bytes`](crate::Limits) plus one
    /// chunk. The stream ends after the first error, and is cancelled when dropped.
    pub fn stream(&self, from: HostId, service: u8, body: Bytes) -> Chunks<CallError> {
        call::stream(self.shared.board.clone(), from, service, body)
    }

    /// The connected peers, by host.
    pub fn connected(&self) -> Vec<PeerInfo> {
        self.shared.board.connected()
    }

    /// The address and error from the last attempt to reach a host. `None` if that attempt
    /// succeeded, or if no attempt has been made.
    pub fn failure(&self, host: HostId) -> Option<String> {
        self.shared.board.state().failure(host)
    }

    /// The most recent rejection message from another peer's [`Handler::admit`]. `None` once any
    /// peer has admitted this peer.
    pub fn unwanted(&self) -> Option<String> {
        self.shared.board.refusals.unwanted()
    }

    /// Another process with the same host ID, if other peers report one and this process has no
    /// connections.
    pub fn duplicate_host(&self) -> Option<DuplicateHost> {
        self.shared.board.refusals.duplicate_host().filter(|_| self.connected().is_empty())
    }

    /// Closes the transport. Both ends reject new requests, and in-flight requests are given
    /// `grace` to finish. All connections are then closed, and the handler and listen address are
    /// released. Closing is idempotent. If the future is dropped, the transport remains in the
    /// closing state.
    pub async fn close(&self, grace: Duration) {
        let board = &self.shared.board;
        board.closing.send_replace(true);
        board.changed();
        for conn in board.conns() {
            board.retire(&conn);
        }
        let mut changed = board.changed.subscribe();
        let emptied = async {
            while board.state().conns != 0 {
                if changed.changed().await.is_err() {
                    break;
                }
            }
        };
        // Calls that are still in progress after the grace period are aborted.
        let _ = timeout(grace, emptied).await;
        board.stop();
        // Wait for the address to be released, so that the owner can restart immediately. The
        // channel closes at that point, so the error from `changed` is expected.
        let _ = self.shared.listening.clone().changed().await;
    }
}
