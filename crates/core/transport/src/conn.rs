//! One connection after the handshake: a task that reads, writes and sends keepalive pings until
//! the connection closes, fails or times out.

use crate::api::{Handler, PeerInfo};
use crate::arrivals::Arrivals;
use crate::connections::Connections;
use crate::network::Io;
use crate::options::{Limits, Timeouts};
use crate::refusal::Reason;
use crate::revocations::RevocationCheck;
use crate::send_queues::{Control, SendQueues};
use crate::wire::{FRAME_BYTES_MAX, Frame, FrameError, HEAD_BYTES};
use bytes::{Buf, Bytes, BytesMut};
use rustls::pki_types::CertificateDer;
use skein_model::HostId;
use skein_model::locked;
use skein_model::planted::{self, Bug};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, MissedTickBehavior};

/// How a connection was opened. Both ends have this information, so they agree on which of two
/// duplicate connections to keep.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Origin {
    /// The host that initiated the connection.
    pub(crate) opener: HostId,
    /// The connection's sequence number in the initiating process.
    pub(crate) number: u64,
    /// The dialled address, if this host initiated the connection and it is direct.
    pub(crate) dialled: Option<SocketAddr>,
}

/// A shared handle to a connection.
pub(crate) struct Conn {
    /// The connection ID, unique within this process.
    pub(crate) id: u64,
    pub(crate) peer: PeerInfo,
    /// Identifies the incarnation of the peer's process.
    pub(crate) incarnation: u64,
    pub(crate) origin: Origin,
    /// The number of consecutive failed attempts before this connection.
    pub(crate) failures: u32,
    pub(crate) limits: Limits,
    pub(crate) timeouts: Timeouts,
    /// Whether frames carry checksums, as they do unless the peers have certificates.
    pub(crate) checksummed: bool,
    /// The peer's certificates, if it has any.
    chain: Vec<CertificateDer<'static>>,
    pub(crate) since: Instant,
    /// One permit for each outgoing call.
    pub(crate) permits: Arc<Semaphore>,
    /// Whether the connection is used for ordered messages in either direction.
    pub(crate) reports_loss: AtomicBool,
    queues: Mutex<SendQueues>,
    /// Wakes the writer.
    pub(crate) wake: Notify,
    /// Signals that there is room for responses again.
    drained: Notify,
    /// The number of successful reads.
    heard: AtomicU64,
    /// Set when another process claims the peer's host ID, to shorten this connection's keepalive
    /// timeout.
    hurry: AtomicBool,
    kill: Notify,
}

/// The reason why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum End {
    /// Both ends agreed to close the connection.
    #[error("the connection was closed cleanly")]
    Retired,
    /// The transport is closing.
    #[error("the transport is shutting down")]
    Closed,
    #[error("the other end closed the connection")]
    Eof,
    #[error("timed out waiting for data from the other end")]
    Silent,
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Frame(#[from] FrameError),
    /// The other end violated the protocol.
    #[error("the other end {0}")]
    Broke(&'static str),
    #[error("the other end is no longer trusted")]
    Revoked,
    #[error("the other end refused the connection: {text}")]
    Refused { reason: Reason, text: String },
}

impl Conn {
    /// Whether a third peer relays the connection.
    pub(crate) fn is_relayed(&self) -> bool {
        self.peer.via.is_some()
    }

    /// Chooses between duplicate connections between the same two processes. A direct connection
    /// wins over a relayed one. Otherwise, the connection opened by the host with the larger ID
    /// wins. If one host opened both, the older connection wins.
    pub(crate) fn outlives(&self, other: &Conn) -> bool {
        let (ours, theirs) = (self.origin, other.origin);
        (self.is_relayed(), theirs.opener, ours.number) < (other.is_relayed(), ours.opener, theirs.number)
    }

    #[allow(clippy::too_many_arguments)] // there is one caller
    pub(crate) fn new(
        id: u64,
        peer: PeerInfo,
        incarnation: u64,
        origin: Origin,
        failures: u32,
        limits: Limits,
        timeouts: Timeouts,
        chain: Vec<CertificateDer<'static>>,
    ) -> Conn {
        Conn {
            id,
            peer,
            incarnation,
            origin,
            failures,
            checksummed: chain.is_empty(),
            chain,
            since: Instant::now(),
            permits: Arc::new(Semaphore::new(limits.calls_max)),
            limits,
            timeouts,
            reports_loss: AtomicBool::new(false),
            queues: Mutex::default(),
            wake: Notify::new(),
            drained: Notify::new(),
            heard: AtomicU64::new(0),
            hurry: AtomicBool::new(false),
            kill: Notify::new(),
        }
    }

    /// Locks the queues. Never hold the guard while taking another lock.
    pub(crate) fn queues(&self) -> MutexGuard<'_, SendQueues> {
        locked(&self.queues)
    }

    /// Updates the queues, and wakes the writer only if there is data to send. Most updates, such
    /// as handling an incoming response, produce no output.
    pub(crate) fn with<T>(&self, change: impl FnOnce(&mut SendQueues) -> T) -> T {
        let (result, write) = {
            let mut queues = self.queues();
            let result = change(&mut queues);
            (result, queues.wants_writing())
        };
        if write {
            self.wake.notify_one();
        }
        result
    }

    pub(crate) fn takes(&self) -> bool {
        self.queues().takes()
    }

    /// Closes the connection at once. Calls in progress fail.
    pub(crate) fn kill(&self) {
        self.kill.notify_one();
    }

    /// Pings the peer and shortens the keepalive timeout.
    pub(crate) fn hurry(&self) {
        self.hurry.store(true, Ordering::Relaxed);
        self.ping();
    }

    /// Sends a ping. The pong also contains a reading of the peer's wall clock.
    fn ping(&self) {
        let sent = u64::try_from(self.since.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.with(|queues| queues.control(Control::Ping(sent)));
    }

    /// Runs the connection until it ends. `first` is written before any frame.
    pub(crate) async fn run(
        self: &Arc<Conn>,
        io: Box<dyn Io>,
        first: Bytes,
        handler: &Arc<dyn Handler>,
        board: &Arc<Connections>,
    ) -> End {
        let (read, write) = tokio::io::split(io);
        // Ping first, so that the reading of the peer's clock arrives before anything else.
        self.ping();
        let end = tokio::select! {
            biased;
            () = self.kill.notified() => End::Closed,
            // Poll the revocation check before the reader, so that a flood of frames cannot starve
            // the check.
            end = self.guard(&**handler, board) => end,
            end = self.read(read, handler, board) => end,
            Err(error) = self.write(write, first, board) => End::Io(error),
            end = self.keep(board) => end,
            never = self.retry_direct(board), if self.is_relayed() => match never {},
        };
        self.queues().end(&end.to_string());
        self.permits.close();
        end
    }

    /// Keeps trying to replace a relayed connection with a direct one.
    async fn retry_direct(&self, board: &Arc<Connections>) -> ! {
        loop {
            if self.takes() && !planted::is(Bug::PermanentRelay) {
                board.dial_directly(self.peer.identity.host);
            }
            tokio::time::sleep(self.timeouts.backoff_max).await;
        }
    }

    /// Closes the connection if the peer is revoked or outdated, its certificate expires, or its CA
    /// is no longer trusted.
    pub(crate) async fn guard(&self, handler: &dyn Handler, board: &Connections) -> End {
        let mut round = 0u32;
        let why = loop {
            tokio::time::sleep(GUARD_PERIOD).await;
            round = round.wrapping_add(1);
            if handler.is_revoked(&self.peer) {
                break "the host was revoked".to_owned();
            } else if handler.is_outdated(&self.peer) {
                break "its release is too old".to_owned();
            }
            let tls = board.options.tls.as_ref().filter(|_| round.is_multiple_of(VERIFY_EVERY));
            if let Some(Err(error)) = tls.map(|tls| tls.verify(&self.chain)) {
                break error.to_string();
            }
        };
        tracing::warn!(host = %self.peer.identity.host, why, "closing the connection to a peer that is no longer trusted");
        End::Revoked
    }

    async fn read(
        self: &Arc<Conn>,
        mut io: ReadHalf<Box<dyn Io>>,
        handler: &Arc<dyn Handler>,
        board: &Arc<Connections>,
    ) -> End {
        let mut arrivals = Arrivals::new(self.clone(), handler.clone(), board.clone());
        let mut revocations = RevocationCheck::new(board, &self.peer);
        // The buffer grows with the frames, so that an idle connection needs little memory.
        let mut buffer = BytesMut::new();
        loop {
            if buffer.is_empty() && 4 * READ_BYTES < buffer.capacity() {
                buffer = BytesMut::new();
            }
            buffer.reserve(READ_BYTES);
            match io.read_buf(&mut buffer).await {
                Ok(0) => return if self.queues().retiring().heard { End::Retired } else { End::Eof },
                Ok(read) => board.metrics.bytes_in.increment(read as u64),
                // This is how TLS reports a connection that was closed without `close_notify`.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return End::Eof,
                Err(error) => return End::Io(error),
            }
            self.heard.fetch_add(1, Ordering::Relaxed);
            if let Some(source) = revocations.revoked_by().await {
                tracing::warn!(host = %self.peer.identity.host, %source, "closing the connection to a peer that was reported as revoked");
                return End::Revoked;
            }
            let mut taken = 0;
            loop {
                match Frame::decode(&buffer[taken..], self.checksummed) {
                    Ok(Some((frame, bytes))) => {
                        if let Err(end) = arrivals.take(frame) {
                            return end;
                        }
                        taken += bytes;
                    }
                    Ok(None) => break,
                    Err(error) => return End::Frame(error),
                }
            }
            buffer.advance(taken);
            // Responses accumulate if the remote end sends requests without reading the responses.
            // Apply backpressure by pausing reads.
            while self.queues().clogged(self.limits.calls_max) {
                self.drained.notified().await;
            }
        }
    }

    async fn write(
        &self,
        mut io: WriteHalf<Box<dyn Io>>,
        first: Bytes,
        board: &Connections,
    ) -> io::Result<!> {
        let mut out = BytesMut::from(&first[..]);
        loop {
            let finished = {
                let mut queues = self.queues();
                queues.gather(&mut out, self.checksummed, Instant::now());
                queues.finished()
            };
            if !out.is_empty() {
                io.write_all(&out).await?;
                io.flush().await?;
                board.metrics.bytes_out.increment(out.len() as u64);
                out.clear();
                self.drained.notify_one();
                continue;
            }
            if finished {
                io.shutdown().await?;
                // Wait for the reader to see the remote end close, or for `keep` to time out.
                return std::future::pending().await;
            }
            if KEEP_BYTES < out.capacity() {
                out = BytesMut::new();
            }
            self.wake.notified().await;
            // Wake-ups come in bursts: an applied entry completes dozens of requests, each in its
            // own task. Yielding lets the other ready tasks run first, so that their responses go
            // out in one write and wake the other end only once.
            tokio::task::yield_now().await;
        }
    }

    /// Ends the connection when the other end has been silent for too long. Counts ticks instead of
    /// reading a clock, so that a process that was suspended does not mistake its own pause for the
    /// other end's silence.
    async fn keep(&self, board: &Arc<Connections>) -> End {
        let tick = self.timeouts.ping / 2;
        let mut ticks = tokio::time::interval_at(Instant::now() + tick, tick);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut heard, mut silent, mut hurried) = (0, 0u32, 0u32);
        let (mut activity, mut idle) = (0, 0u32);
        let mut round = 0u32;
        loop {
            ticks.tick().await;
            round = round.wrapping_add(1);
            let now = self.heard.load(Ordering::Relaxed);
            if now == heard {
                silent += 1;
                hurried += u32::from(self.hurry.load(Ordering::Relaxed));
            } else {
                (silent, hurried) = (0, 0);
                self.hurry.store(false, Ordering::Relaxed);
            }
            heard = now;
            // Do not count the first tick after `hurry` towards the timeout, because it may have
            // occurred immediately after the ping was sent.
            if self.timeouts.dead <= tick * silent || self.timeouts.ping < tick * hurried {
                return End::Silent;
            }
            if self.timeouts.ping <= tick * silent || round.is_multiple_of(CLOCK_EVERY) {
                self.ping();
            }
            let queues = self.queues();
            let unused = queues.idle() && !self.reports_loss.load(Ordering::Relaxed);
            idle = if unused && queues.activity == activity { idle.saturating_add(1) } else { 0 };
            activity = queues.activity;
            drop(queues);
            if self.timeouts.linger <= tick.saturating_mul(idle) {
                board.retire(self);
            }
        }
    }
}

/// The interval between revocation checks.
const GUARD_PERIOD: Duration = Duration::from_secs(1);
/// The number of revocation checks between verifications of the peer's certificate signatures.
const VERIFY_EVERY: u32 = 4;
/// The number of ticks between readings of the peer's clock. Applies even while the connection is
/// busy.
const CLOCK_EVERY: u32 = 8;
/// The buffer space reserved before each read, in bytes.
const READ_BYTES: usize = 16 << 10;
/// A write buffer larger than this is released when there is nothing to write.
const KEEP_BYTES: usize = 32 << 10;
const _: () = assert!(READ_BYTES < FRAME_BYTES_MAX + HEAD_BYTES, "frames may take several reads");
