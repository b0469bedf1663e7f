//! Opens connections, with exponential backoff and jitter after failures, and at most one attempt
//! per address at a time.

use crate::api::{SendError, Unreachable};
use crate::conn::{Conn, End, Origin};
use crate::connections::{Connections, State, Waited};
use crate::greet::{self, Greeted, Refused};
use crate::hello::Route;
use crate::options::Timeouts;
use crate::refusal::{By, Reason};
use crate::relay::RelayAttempts;
use bytes::Bytes;
use futures_util::FutureExt;
use skein_model::{Backoff, HostId, splitmix};
use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// The maximum number of addresses for which failures are tracked.
const DIALS_MAX: usize = 1024;

/// A connection that ends sooner than this counts as a failure.
const SHORT_CONNECTION: Duration = Duration::from_secs(5);

/// The state of connection attempts to one address.
#[derive(Default)]
pub(crate) struct Dial {
    pub(crate) running: bool,
    /// The owner called `hang_up`: waiting ordered messages are still sent, but failures are not
    /// reported.
    pub(crate) hung_up: bool,
    ordered: VecDeque<Bytes>,
    ordered_bytes: usize,
    /// Whether any ordered messages were queued for this address.
    has_ordered: bool,
    failed: Option<Failed>,
    /// Whether the last attempt got no response from a peer, not even a rejection, and there has
    /// been no direct connection since. A relay may then help.
    pub(crate) has_network_failure: bool,
    pub(crate) relay: RelayAttempts,
}

/// The last failure.
#[derive(Clone)]
struct Failed {
    times: u32,
    until: Instant,
    why: Unreachable,
    text: String,
    /// Whether the address turned out to belong to this process.
    is_oneself: bool,
}

/// The reason why an attempt failed.
struct DialFailure {
    why: Unreachable,
    text: String,
    /// The reason for the rejection, if either end rejected the handshake.
    rejection: Option<Reason>,
}

impl DialFailure {
    fn new(why: Unreachable, text: String) -> DialFailure {
        DialFailure { why, text, rejection: None }
    }
}

impl Dial {
    /// Takes the waiting ordered messages for a new connection.
    pub(crate) fn take_waiting(&mut self, addr: SocketAddr) -> Waited {
        self.ordered_bytes = 0;
        let wanted = (self.has_ordered && !self.hung_up).then_some(addr);
        self.has_ordered = false;
        Waited { ordered: std::mem::take(&mut self.ordered), wanted }
    }
}

/// Unregisters the connection when dropped, even if its task is cancelled or the handler panics.
struct Running<'a> {
    board: &'a Arc<Connections>,
    conn: &'a Arc<Conn>,
    end: Option<End>,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        let end = self.end.take().unwrap_or(End::Closed);
        self.conn.queues().end(&end.to_string());
        self.board.unregister(self.conn, &end);
    }
}

/// The delay after `times` consecutive failures: doubles from `min` to `max`, plus up to 50%
/// jitter, but never more than `max`.
pub(crate) fn backoff(times: u32, min: Duration, max: Duration, rng_state: &mut u64) -> Duration {
    let base = Backoff::new(min, max).after(times);
    let jitter = base.mul_f64(splitmix::next(rng_state) as f64 / u64::MAX as f64 / 2.0);
    (base + jitter).min(max)
}

impl Connections {
    /// See `Transport::send_ordered`.
    pub(crate) fn send_ordered(self: &Arc<Connections>, to: SocketAddr, bytes: Bytes) {
        let limits = &self.options.limits;
        if limits.ordered_message_bytes_max < bytes.len() || self.closing() {
            return self.unreached(to, Unreachable::Refused);
        }
        let mut state = self.state();
        let Err(bytes) = self.send_ordered_now(&mut state, to, bytes) else { return };
        let expected = state.hosts.get(&to).copied();
        let dial = state.dial(to);
        if let Some(failed) = &dial.failed
            && !dial.running
            && Instant::now() < failed.until
        {
            let why = failed.why;
            drop(state);
            return self.unreached(to, why);
        }
        if limits.ordered_queue_bytes_max < dial.ordered_bytes + bytes.len() {
            drop(state);
            return self.unreached(to, Unreachable::TimedOut);
        }
        dial.ordered_bytes += bytes.len();
        dial.ordered.push_back(bytes);
        dial.has_ordered = true;
        dial.hung_up = false;
        self.start(dial, to, expected);
    }

    /// See `Transport::send`.
    pub(crate) fn send(
        self: &Arc<Connections>,
        host: HostId,
        service: u8,
        body: [Bytes; 2],
        line: Option<u64>,
    ) -> Result<(), SendError> {
        let limits = &self.options.limits;
        if limits.body_bytes_max < body[0].len() + body[1].len() || self.closing() {
            return Err(SendError::QueueFull);
        }
        let mut state = self.state();
        if let Some(conn) = state.peers.get(&host).and_then(|peer| peer.current()).cloned() {
            drop(state);
            let sent = conn.with(|queues| queues.send(service, body, line, limits.one_way_queue_bytes_max));
            return if sent { Ok(()) } else { Err(SendError::QueueFull) };
        }
        let Some(addr) = state.book.get(&host).copied() else { return Err(SendError::Unreachable) };
        self.try_relays(&mut state, host, addr);
        let dial = state.dial(addr);
        let waits = dial.failed.as_ref().is_some_and(|failed| Instant::now() < failed.until);
        if dial.running || !waits {
            self.start(dial, addr, Some(host));
        }
        Err(if dial.failed.is_some() { SendError::Unreachable } else { SendError::Connecting })
    }

    /// Returns the connection to a host, opening one if necessary. The error explains why the host
    /// is unreachable.
    pub(crate) async fn reach(
        self: &Arc<Connections>,
        host: HostId,
        deadline: Instant,
    ) -> Result<Arc<Conn>, String> {
        let mut changed = self.changed.subscribe();
        loop {
            changed.mark_unchanged();
            let addr = {
                let mut state = self.state();
                if self.closing() {
                    return Err("the transport is shutting down".into());
                }
                if let Some(conn) = state.peers.get(&host).and_then(|peer| peer.current()) {
                    return Ok(conn.clone());
                }
                let Some(addr) = state.book.get(&host).copied() else {
                    return Err("its address is unknown".into());
                };
                self.try_relays(&mut state, host, addr);
                let dial = state.dial(addr);
                if let Some(failed) = &dial.failed
                    && !dial.running
                {
                    let wait = failed.until.saturating_duration_since(Instant::now());
                    if !wait.is_zero() {
                        return Err(format!(
                            "{addr}: {}; next attempt in {} ms",
                            failed.text,
                            wait.as_millis()
                        ));
                    }
                }
                self.start(dial, addr, Some(host));
                addr
            };
            match timeout_at(deadline, changed.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err("the transport is shutting down".into()),
                Err(_) => return Err(format!("could not connect to {addr} in time")),
            }
        }
    }

    /// See `Transport::identify`.
    pub(crate) async fn identify(
        self: &Arc<Connections>,
        addr: SocketAddr,
        deadline: Instant,
    ) -> Result<HostId, String> {
        let me = self.options.identity.host;
        if addr == self.advertised() {
            return Ok(me);
        }
        let mut changed = self.changed.subscribe();
        loop {
            changed.mark_unchanged();
            {
                let mut state = self.state();
                if self.closing() {
                    return Err("the transport is shutting down".into());
                }
                if let Some(host) = state.addrs.get(&addr) {
                    return Ok(*host);
                }
                let dial = state.dial(addr);
                match &dial.failed {
                    Some(failed) if failed.is_oneself => return Ok(me),
                    Some(failed) if !dial.running && Instant::now() < failed.until => {
                        return Err(failed.text.clone());
                    }
                    _ => self.start(dial, addr, None),
                }
            }
            if !matches!(timeout_at(deadline, changed.changed()).await, Ok(Ok(()))) {
                return Err("no connection was established in time".into());
            }
        }
    }

    /// Starts a direct connection to a host even if a relayed one exists, ignoring the backoff.
    pub(crate) fn dial_directly(self: &Arc<Connections>, host: HostId) {
        let mut state = self.state();
        if let Some(addr) = state.book.get(&host).copied() {
            self.start(state.dial(addr), addr, Some(host));
        }
    }

    fn start(self: &Arc<Connections>, dial: &mut Dial, to: SocketAddr, expected: Option<HostId>) {
        if !std::mem::replace(&mut dial.running, true) {
            let board = self.clone();
            // Spawn through the stored handle, because the calling thread may not belong to the
            // runtime.
            self.runtime.spawn(async move { board.dial(to, expected).await }.boxed());
        }
    }

    /// Makes one attempt, and runs the connection if it succeeds.
    async fn dial(self: Arc<Connections>, to: SocketAddr, expected: Option<HostId>) {
        let mut stopped = self.stopped.subscribe();
        let opened = tokio::select! {
            biased;
            _ = stopped.wait_for(|stopped| *stopped) => return,
            opened = self.open(to, expected) => opened,
        };
        let (conn, greeted) = match opened {
            Ok(opened) => opened,
            Err(failure) => return self.failed(to, failure),
        };
        let (since, before) = (conn.since, conn.failures);
        let in_order = self.run(&conn, greeted).await;
        // Treat a connection that is accepted and then quickly dropped as a failed attempt.
        if !in_order && since.elapsed() < SHORT_CONNECTION {
            let text = "the connection was lost soon after it was opened".into();
            self.state().blame(to, before, text, &self.options.timeouts);
        }
    }

    /// Runs a connection until it ends. Returns whether it closed gracefully.
    pub(crate) async fn run(self: &Arc<Connections>, conn: &Arc<Conn>, greeted: Greeted) -> bool {
        let mut running = Running { board: self, conn, end: None };
        let end = match self.handler() {
            Some(handler) => conn.run(greeted.io, greeted.first, &handler, self).await,
            None => End::Closed,
        };
        let end = running.end.insert(end);
        tracing::debug!(peer = %conn.peer.identity.host, addr = %conn.peer.addr, "connection ended: {end}");
        matches!(end, End::Retired | End::Closed)
    }

    async fn open(
        self: &Arc<Connections>,
        to: SocketAddr,
        expected: Option<HostId>,
    ) -> Result<(Arc<Conn>, Greeted), DialFailure> {
        let timeouts = &self.options.timeouts;
        let io = match timeout(timeouts.connect, self.options.network.connect(to)).await {
            Ok(Ok(io)) => io,
            Ok(Err(error)) if error.kind() == io::ErrorKind::TimedOut => {
                return Err(DialFailure::new(Unreachable::TimedOut, error.to_string()));
            }
            Ok(Err(error)) => return Err(DialFailure::new(Unreachable::Refused, error.to_string())),
            Err(_) => {
                return Err(DialFailure::new(
                    Unreachable::TimedOut,
                    "no response to the connection attempt".into(),
                ));
            }
        };
        let number = self.next_id();
        let handshake = greet::connect(self, io, number, expected, Route::Direct);
        let refused = match timeout(timeouts.handshake, handshake).await {
            Ok(Ok(mut greeted)) => {
                let opener = self.options.identity.host;
                let origin = Origin { opener, number, dialled: Some(to) };
                let failures = self.state().failures(to);
                let conn = greeted.conn(self, origin, failures);
                match self.register(&conn) {
                    Ok(()) => return Ok((conn, greeted)),
                    Err((reason, text)) => {
                        greet::refuse(&mut greeted.io, reason, &text, timeouts.handshake).await;
                        Refused { by: By::Us, reason, text }
                    }
                }
            }
            Ok(Err(refused)) => refused,
            Err(_) => {
                let text = "the remote peer did not complete the handshake in time; it may be paused or \
                            overloaded, or the network may be dropping large packets";
                self.refusals.note(By::Us, Reason::Slow, to, text);
                return Err(DialFailure::new(Unreachable::TimedOut, text.into()));
            }
        };
        let Refused { by, reason, text } = refused;
        self.refusals.note(by, reason, to, &text);
        let is_lost = (by, reason) == (By::Us, Reason::Other);
        Err(DialFailure { why: Unreachable::Refused, text, rejection: (!is_lost).then_some(reason) })
    }

    /// Records a failed attempt and reports the waiting ordered messages as undelivered.
    fn failed(&self, to: SocketAddr, DialFailure { why, text, rejection }: DialFailure) {
        let mut guard = self.state();
        let state = &mut *guard;
        let connected = state.addrs.contains_key(&to);
        let dial = state.dial(to);
        dial.running = false;
        dial.has_network_failure = rejection.is_none();
        let before = dial.failed.as_ref().map_or(0, |failed| failed.times);
        let waited = dial.take_waiting(to);
        dial.hung_up = false;
        state.blame(to, before, text, &self.options.timeouts);
        if let Some(failed) = &mut state.dial(to).failed {
            (failed.why, failed.is_oneself) = (why, rejection == Some(Reason::Oneself));
        }
        // Try to deliver the queued messages anyway, because the remote peer may have connected to
        // this peer in the meantime.
        let mut lost = !connected && waited.wanted.is_some();
        for message in waited.ordered {
            lost |= self.send_ordered_now(state, to, message).is_err() && waited.wanted.is_some();
        }
        drop(guard);
        if lost {
            self.unreached(to, why);
        }
        self.changed();
    }
}

impl State {
    /// Records a failed attempt or connection, and schedules the backoff. `before` is the number of
    /// earlier failures. Does nothing if another attempt is already in progress.
    fn blame(&mut self, to: SocketAddr, before: u32, text: String, timeouts: &Timeouts) {
        let times = before.saturating_add(1);
        let wait = backoff(times, timeouts.backoff_min, timeouts.backoff_max, &mut self.rng_state);
        let dial = self.dial(to);
        if !dial.running {
            tracing::debug!(addr = %to, times, ?wait, "cannot connect: {text}");
            let (until, why) = (Instant::now() + wait, Unreachable::Lost);
            dial.failed = Some(Failed { times, until, why, text, is_oneself: false });
        }
    }

    /// The number of consecutive failed attempts.
    pub(crate) fn failures(&self, to: SocketAddr) -> u32 {
        self.dials.get(&to).and_then(|dial| dial.failed.as_ref()).map_or(0, |failed| failed.times)
    }

    /// The last failure to connect to a host, with the address.
    pub(crate) fn failure(&self, host: HostId) -> Option<String> {
        let addr = self.book.get(&host)?;
        let failed = self.dials.get(addr)?.failed.as_ref()?;
        Some(format!("{addr}: {}", failed.text))
    }

    /// Returns the dial state for an address. Evicts old failure records if there are too many.
    fn dial(&mut self, to: SocketAddr) -> &mut Dial {
        if DIALS_MAX <= self.dials.len() && !self.dials.contains_key(&to) {
            let now = Instant::now();
            self.dials.retain(|_, dial| {
                dial.running || dial.failed.as_ref().is_some_and(|failed| now < failed.until)
            });
        }
        self.dials.entry(to).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_up_to_their_bound_and_vary() {
        let (min, max) = (Duration::from_millis(100), Duration::from_secs(5));
        let mut rng_state = 1;
        let mut waits = Vec::new();
        for times in 1..40 {
            let wait = backoff(times, min, max, &mut rng_state);
            let base = min * (1 << (times - 1).min(10));
            assert!(base.min(max) <= wait && wait <= (base + base / 2).min(max), "{times}: {wait:?}");
            waits.push(backoff(1, min, max, &mut rng_state));
        }
        waits.sort();
        waits.dedup();
        assert!(30 < waits.len());
    }
}
