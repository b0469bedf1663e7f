//! The connection pool: the connected peers, the known addresses, and the connections being opened.
//! A single lock guards all this state, and is never held while the owner's code runs.

use crate::anonymous_tls::AnonymousTls;
use crate::api::{Handler, PeerInfo, Unreachable};
use crate::conn::{Conn, End};
use crate::dial::Dial;
use crate::options::Options;
use crate::refusal::{Reason, Refusals};
use crate::revocations::RevocationLists;
use crate::send_queues::Ended;
use bytes::Bytes;
use skein_model::HostId;
use skein_model::locked;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore, watch};

/// Handles to metrics, looked up once.
pub(crate) struct Metrics {
    pub(crate) bytes_in: metrics::Counter,
    pub(crate) bytes_out: metrics::Counter,
    pub(crate) served: metrics::Counter,
    connections: metrics::Gauge,
}

/// This process's connection pool, shared by all transport tasks.
pub(crate) struct Connections {
    pub(crate) options: Options,
    /// Encrypts the connections that the secret authenticates.
    pub(crate) anonymous_tls: Option<AnonymousTls>,
    /// The address that this peer advertises to others.
    advertised: Mutex<SocketAddr>,
    pub(crate) metrics: Metrics,
    pub(crate) refusals: Refusals,
    pub(crate) revocations: RevocationLists,
    /// Incremented whenever tasks that wait for a connection should check again.
    pub(crate) changed: watch::Sender<u64>,
    /// True once the transport is closing and accepts no new calls.
    pub(crate) closing: watch::Sender<bool>,
    /// True once all tasks must end.
    pub(crate) stopped: watch::Sender<bool>,
    /// The owner's handler. Cleared on shutdown to break a reference cycle, because the handler may
    /// own the transport.
    handler: Mutex<Option<Arc<dyn Handler>>>,
    /// Held while calling the handler's `up` or `down`, to keep the notifications in order.
    announce: Mutex<()>,
    state: Mutex<State>,
    unreached: Mutex<BTreeMap<SocketAddr, Unreachable>>,
    /// Signals that `unreached` is not empty.
    pub(crate) unreached_wake: Notify,
    ids: AtomicU64,
    /// One permit for each tunnel that this peer relays.
    pub(crate) tunnels: Semaphore,
    /// The runtime on which connections run.
    pub(crate) runtime: Handle,
}

/// The state protected by the lock.
#[derive(Default)]
pub(crate) struct State {
    /// The last known address of each host.
    pub(crate) book: BTreeMap<HostId, SocketAddr>,
    /// The host at each address, where known.
    pub(crate) hosts: BTreeMap<SocketAddr, HostId>,
    /// The connected peers.
    pub(crate) peers: BTreeMap<HostId, Peer>,
    /// The addresses of connected peers.
    pub(crate) addrs: BTreeMap<SocketAddr, HostId>,
    pub(crate) dials: BTreeMap<SocketAddr, Dial>,
    pub(crate) conns: usize,
    /// The state of the random number generator for jitter.
    pub(crate) rng_state: u64,
}

/// A peer with at least one connection.
pub(crate) struct Peer {
    /// The connections to the peer. New calls and ordered messages use the last connection in the
    /// list that still accepts them.
    conns: Vec<Arc<Conn>>,
    /// The addresses to report as unreachable when the last connection ends.
    wanted: BTreeSet<SocketAddr>,
    /// Ordered messages that are held back until the remote end has received all ordered messages
    /// sent on an older connection.
    held: Option<Held>,
}

struct Held {
    by: u64,
    ordered: VecDeque<Bytes>,
    bytes: usize,
}

/// The ordered messages that were queued while waiting for a new connection.
#[derive(Default)]
pub(crate) struct Waited {
    pub(crate) ordered: VecDeque<Bytes>,
    /// The destination address, if the owner still wants to be notified when it becomes
    /// unreachable.
    pub(crate) wanted: Option<SocketAddr>,
}

impl Peer {
    /// The connection for new calls and ordered messages.
    pub(crate) fn current(&self) -> Option<&Arc<Conn>> {
        self.conns.iter().rev().find(|conn| conn.takes())
    }

    /// Sends an ordered message, or holds it back if that is necessary to preserve ordering.
    /// Returns `Ok(false)` if the queue is full.
    fn send_ordered(&mut self, bytes: Bytes, bytes_max: usize) -> Result<bool, Ended> {
        if let Some(held) = &mut self.held {
            if bytes_max < held.bytes + bytes.len() {
                return Ok(false);
            }
            held.bytes += bytes.len();
            held.ordered.push_back(bytes);
            return Ok(true);
        }
        let conn = self.current().ok_or(Ended)?;
        conn.with(|queues| {
            if bytes_max < queues.ordered_bytes() + bytes.len() {
                return Ok(false);
            }
            queues.send_ordered(bytes).map(|()| true)
        })
    }

    /// Holds new ordered messages until the other end has received every ordered message that was
    /// sent on this connection.
    fn hold_for(&mut self, conn: &Conn) {
        let queues = conn.queues();
        if self.held.is_none() && queues.sent_ordered && !queues.retiring().confirmed {
            self.held = Some(Held { by: conn.id, ordered: VecDeque::new(), bytes: 0 });
        }
    }

    fn want(&mut self, addr: SocketAddr) {
        self.wanted.insert(addr);
        for conn in &self.conns {
            conn.reports_loss.store(true, Ordering::Relaxed);
        }
    }

    fn unwant(&mut self) {
        self.wanted.clear();
        for conn in &self.conns {
            conn.reports_loss.store(false, Ordering::Relaxed);
        }
    }
}

impl Connections {
    pub(crate) fn new(
        options: Options,
        anonymous_tls: Option<AnonymousTls>,
        advertised: SocketAddr,
        handler: Arc<dyn Handler>,
    ) -> Connections {
        Connections {
            anonymous_tls,
            advertised: Mutex::new(advertised),
            metrics: Metrics {
                bytes_in: metrics::counter!("skein_peer_received_bytes_total"),
                bytes_out: metrics::counter!("skein_peer_sent_bytes_total"),
                served: metrics::counter!("skein_peer_requests_served_total"),
                connections: metrics::gauge!("skein_peer_connections"),
            },
            refusals: Refusals::default(),
            revocations: RevocationLists::default(),
            changed: watch::Sender::new(0),
            closing: watch::Sender::new(false),
            stopped: watch::Sender::new(false),
            handler: Mutex::new(Some(handler)),
            announce: Mutex::new(()),
            state: Mutex::new(State { rng_state: options.seed, ..State::default() }),
            unreached: Mutex::default(),
            unreached_wake: Notify::new(),
            ids: AtomicU64::new(1),
            tunnels: Semaphore::new(options.limits.tunnels_max),
            runtime: Handle::current(),
            options,
        }
    }

    /// The address that this peer advertises to others.
    pub(crate) fn advertised(&self) -> SocketAddr {
        *locked(&self.advertised)
    }

    /// Changes the advertised address. Because the address is sent in the handshake, all
    /// connections are reopened.
    pub(crate) fn set_advertised(&self, addr: SocketAddr) {
        *locked(&self.advertised) = addr;
        self.conns().iter().for_each(|conn| self.retire(conn));
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        locked(&self.state)
    }

    /// The owner's handler, or `None` once the transport has stopped.
    pub(crate) fn handler(&self) -> Option<Arc<dyn Handler>> {
        locked(&self.handler).clone()
    }

    /// Allocates an ID that is unique within this process.
    pub(crate) fn next_id(&self) -> u64 {
        self.ids.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn closing(&self) -> bool {
        *self.closing.borrow()
    }

    pub(crate) fn changed(&self) {
        self.changed.send_modify(|version| *version += 1);
    }

    /// Stops all tasks and closes all connections at once.
    pub(crate) fn stop(&self) {
        self.closing.send_replace(true);
        self.stopped.send_replace(true);
        let conns: Vec<_> = self.conns();
        for conn in conns {
            conn.kill();
        }
        self.changed();
        // Do not drop the handler under the lock: it may hold the last handle to the transport,
        // whose drop calls this function again.
        let handler = locked(&self.handler).take();
        drop(handler);
    }

    /// All connections, by host.
    pub(crate) fn conns(&self) -> Vec<Arc<Conn>> {
        self.state().peers.values().flat_map(|peer| peer.conns.iter().cloned()).collect()
    }

    pub(crate) fn connected(&self) -> Vec<PeerInfo> {
        let state = self.state();
        let conns = state.peers.values().filter_map(|peer| peer.current().or(peer.conns.last()));
        conns.map(|conn| conn.peer.clone()).collect()
    }

    pub(crate) fn learn(&self, host: HostId, addr: SocketAddr) {
        let mut state = self.state();
        state.learn(host, addr);
        drop(state);
        self.changed();
    }

    /// Checks whether to accept a connection from the given incarnation of a host. The connection
    /// is rejected if another process with the same host ID is connected. That process is then
    /// pinged, so that it is disconnected quickly if it is dead.
    pub(crate) fn room_for(&self, host: HostId, incarnation: u64) -> Result<(), (Reason, String)> {
        let state = self.state();
        if self.closing() {
            return Err((Reason::Closing, "this peer is shutting down".into()));
        }
        let max = self.options.limits.connections_max;
        if max <= state.conns {
            return Err((Reason::Full, format!("there are {} connections; the limit is {max}", state.conns)));
        }
        let Some(peer) = state.peers.get(&host) else { return Ok(()) };
        let Some(other) = peer.conns.iter().find(|conn| conn.incarnation != incarnation) else {
            return Ok(());
        };
        let text = format!(
            "another running process, at {}, uses the host ID {host}: if this server is running on a \
             copied directory, create a new directory with `skein init`; if it has just restarted, this \
             error will clear automatically",
            other.peer.addr
        );
        for conn in &peer.conns {
            conn.hurry();
        }
        Err((Reason::Duplicate, text))
    }

    /// Registers a connection after its handshake. If there are now two connections to the same
    /// peer, one of them is retired. The handler is notified if the peer is new.
    pub(crate) fn register(&self, conn: &Arc<Conn>) -> Result<(), (Reason, String)> {
        let _announce = locked(&self.announce);
        self.room_for(conn.peer.identity.host, conn.incarnation)?;
        let new = self.state().register(conn, self.options.limits.ordered_queue_bytes_max);
        self.refusals.admitted();
        self.metrics.connections.increment(1);
        if new && let Some(handler) = self.handler() {
            handler.up(&conn.peer);
        }
        self.changed();
        if self.closing() {
            // Close the connection here, because it may have been registered after shutdown closed
            // the others.
            conn.with(|queues| queues.retire());
            if *self.stopped.borrow() {
                conn.kill();
            }
        }
        Ok(())
    }

    /// Removes a connection that has ended.
    pub(crate) fn unregister(&self, conn: &Arc<Conn>, end: &End) {
        let announce = locked(&self.announce);
        let gone = self.state().unregister(conn);
        self.release(conn);
        self.metrics.connections.decrement(1);
        let handler = self.handler();
        if gone.is_some()
            && let Some(handler) = &handler
        {
            handler.down(&conn.peer);
        }
        drop(announce);
        if let End::Refused { reason, text } = end {
            self.refusals.note(crate::refusal::By::Them, *reason, conn.peer.addr, text);
        }
        for addr in gone.unwrap_or_default() {
            self.unreached(addr, Unreachable::Lost);
        }
        self.changed();
    }

    /// Queues a notification that an address is unreachable. The handler is not called directly,
    /// because the caller may hold locks that the handler needs.
    pub(crate) fn unreached(&self, addr: SocketAddr, why: Unreachable) {
        if *self.stopped.borrow() {
            return;
        }
        locked(&self.unreached).insert(addr, why);
        self.unreached_wake.notify_one();
    }

    pub(crate) fn take_unreached(&self) -> BTreeMap<SocketAddr, Unreachable> {
        std::mem::take(&mut locked(&self.unreached))
    }

    /// Sends an ordered message over an existing connection. If there is no connection, returns the
    /// message to the caller.
    pub(crate) fn send_ordered_now(
        &self,
        state: &mut State,
        to: SocketAddr,
        bytes: Bytes,
    ) -> Result<(), Bytes> {
        let Some(peer) = state.addrs.get(&to).copied().and_then(|host| state.peers.get_mut(&host)) else {
            return Err(bytes);
        };
        match peer.send_ordered(bytes.clone(), self.options.limits.ordered_queue_bytes_max) {
            Ok(true) => peer.want(to),
            Ok(false) => self.unreached(to, Unreachable::TimedOut),
            Err(Ended) => return Err(bytes),
        }
        Ok(())
    }

    /// Marks the address as in use for ordered messages, in either direction.
    pub(crate) fn reports_loss(&self, conn: &Arc<Conn>, addr: SocketAddr) {
        if let Some(peer) = self.state().peers.get_mut(&conn.peer.identity.host) {
            peer.want(addr);
        }
    }

    /// Records that the owner has nothing more to send to the address.
    pub(crate) fn hang_up(&self, addr: SocketAddr) {
        let mut state = self.state();
        if let Some(dial) = state.dials.get_mut(&addr) {
            dial.hung_up = true;
        }
        if let Some(peer) = state.addrs.get(&addr).copied().and_then(|host| state.peers.get_mut(&host)) {
            peer.unwant();
        }
        drop(state);
        locked(&self.unreached).remove(&addr);
    }

    /// Stops using the connection for new calls and ordered messages.
    pub(crate) fn retire(&self, conn: &Conn) {
        conn.with(|queues| queues.retire());
    }

    /// Called when the other end will start no new calls or messages on the connection. Later
    /// ordered messages switch to another connection, if there is one, without being reordered.
    pub(crate) fn stepped_back(&self, conn: &Arc<Conn>) {
        if let Some(peer) = self.state().peers.get_mut(&conn.peer.identity.host)
            && peer.current().is_some()
        {
            peer.hold_for(conn);
        }
    }

    /// Sends the ordered messages that were held back. Called once the remote end has received all
    /// ordered messages sent on `conn`.
    pub(crate) fn release(&self, conn: &Arc<Conn>) {
        let mut state = self.state();
        let Some(peer) = state.peers.get_mut(&conn.peer.identity.host) else { return };
        let Some(held) = peer.held.take_if(|held| held.by == conn.id) else { return };
        for message in held.ordered {
            // Without a connection, the message is dropped. The loss is reported when the
            // connection is torn down.
            let _ = peer.send_ordered(message, usize::MAX);
        }
    }
}

impl State {
    pub(crate) fn learn(&mut self, host: HostId, addr: SocketAddr) {
        if self.book.insert(host, addr) == Some(addr) {
            self.hosts.insert(addr, host);
            return;
        }
        self.hosts.retain(|_, known| *known != host);
        self.hosts.insert(addr, host);
        // Reset the backoff, because failures at the old address must not delay connecting to the
        // new address.
        if self.dials.get(&addr).is_some_and(|dial| !dial.running) {
            self.dials.remove(&addr);
        }
    }

    /// Adds the connection, and returns whether it is the peer's only connection.
    fn register(&mut self, conn: &Arc<Conn>, ordered_queue_bytes_max: usize) -> bool {
        let host = conn.peer.identity.host;
        let advertised = conn.peer.addr;
        self.conns += 1;
        // Use the address that the peer advertises, unless it is unspecified.
        if advertised.ip().is_unspecified() {
            if let Some(dialled) = conn.origin.dialled {
                self.learn(host, dialled);
            }
        } else {
            self.learn(host, advertised);
        }
        let mut waited = Vec::new();
        for addr in [conn.origin.dialled, Some(advertised)].into_iter().flatten() {
            self.addrs.insert(addr, host);
            if let Some(dial) = self.dials.get_mut(&addr) {
                dial.has_network_failure &= conn.is_relayed();
                waited.push(dial.take_waiting(addr));
            }
        }
        if let Some(dialled) = conn.origin.dialled {
            self.dials.remove(&dialled);
        }
        let mut new = false;
        let peer = self.peers.entry(host).or_insert_with(|| {
            new = true;
            Peer { conns: Vec::new(), wanted: BTreeSet::new(), held: None }
        });
        match peer.current().cloned() {
            Some(other) if other.outlives(conn) => {
                conn.with(|queues| queues.retire());
                // The remote end would not have opened a second connection if the first were
                // working, so check whether the first is still alive.
                other.hurry();
                peer.conns.insert(0, conn.clone());
            }
            other => {
                if let Some(other) = other.or_else(|| peer.conns.last().cloned()) {
                    other.with(|queues| queues.retire());
                    peer.hold_for(&other);
                }
                peer.conns.push(conn.clone());
            }
        }
        conn.reports_loss.store(!peer.wanted.is_empty(), Ordering::Relaxed);
        for waited in waited {
            if let Some(wanted) = waited.wanted {
                peer.want(wanted);
            }
            for message in waited.ordered {
                // The result can be ignored, because a connection is available and the queued
                // messages were within the size limit.
                let _ = peer.send_ordered(message, ordered_queue_bytes_max.saturating_mul(2));
            }
        }
        new
    }

    /// Removes the connection. If it was the peer's last connection, returns the addresses to
    /// report as unreachable.
    fn unregister(&mut self, conn: &Arc<Conn>) -> Option<BTreeSet<SocketAddr>> {
        let host = conn.peer.identity.host;
        self.conns -= 1;
        let peer = self.peers.get_mut(&host)?;
        peer.conns.retain(|other| other.id != conn.id);
        if !peer.conns.is_empty() {
            return None;
        }
        let wanted = std::mem::take(&mut peer.wanted);
        self.peers.remove(&host);
        self.addrs.retain(|_, known| *known != host);
        Some(wanted)
    }
}
