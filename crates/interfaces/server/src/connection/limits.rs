//! Connection limits and timeouts, which defend against Slowloris and slow-read attacks.
//!
//! There are no per-request timers. Each connection records what it is waiting for and when the
//! wait began, in units of [`TICK`]. A single server-wide sweeper closes connections that have
//! timed out.

use crate::config::ServerConfig;
use crate::connection::credentials::Credentials;
use crate::connection::quota::{Account, Quotas};
use crate::http::route::Port;
use futures_util::task::AtomicWaker;
use metrics::{Counter, counter};
use skein_model::access::Principal;
use skein_model::locked;
use skein_transport::ClientCertificate;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Context;
use std::time::{Duration, SystemTime};
use tokio::sync::Notify;

/// The resolution of connection timeouts, and the interval between sweeps.
pub(crate) const TICK: Duration = Duration::from_millis(250);
/// The minimum average rate at which a client must read while the server waits for it: 16 KiB per
/// second. An unread response holds memory.
pub(super) const RESPONSE_BYTES_PER_TICK_MIN: usize = 4 << 10;
/// When the connection limit is reached, a connection that has been idle for this long is closed to
/// make room for a new one.
const REPLACED_AFTER: Duration = Duration::from_secs(5);

/// How long requests may continue after the client's certificate has expired.
const CERTIFICATE_GRACE: Duration = Duration::from_secs(10);

const RUN: u8 = Order::Run as u8;
const DRAIN: u8 = Order::Drain as u8;
const CUT: u8 = Order::Cut as u8;

/// What a connection is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Waiting for the first byte of a request.
    Idle,
    /// Waiting for the rest of the request head.
    Head,
    /// Waiting for the server to handle a request.
    Busy,
}

/// Connection state shared by the connection's task, its requests and the sweeper.
pub(crate) struct Connection {
    /// The low two bits hold the phase; the remaining bits hold the tick at which it began.
    phase: AtomicU64,
    /// Requests being handled. Only HTTP/2 and shared connections have more than one.
    requests: AtomicU32,
    /// The tick at which a write became blocked on the client, plus one. Zero if no write is
    /// blocked.
    blocked: AtomicU32,
    /// The number of ticks in which the sweeper saw a blocked write, since the last slow-reader
    /// check.
    lag: AtomicU32,
    /// The number of bytes that the client has read since the last slow-reader check.
    taken: AtomicUsize,
    order: AtomicU8,
    waker: AtomicWaker,
    clock: Arc<AtomicU32>,
    /// See [`Connection::note_fragment`].
    fragment: AtomicBool,
    /// The address of the client, or of the proxy in front of it.
    pub(crate) from: IpAddr,
    is_encrypted: AtomicBool,
    pub(crate) credentials: Credentials,
    pub(super) port: Port,
    pub(super) quotas: Arc<Quotas>,
    pub(super) account: Mutex<Account>,
}

/// An instruction to a connection. Later variants take precedence over earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    Run,
    /// Finish the requests in flight, then close.
    Drain,
    /// Close now.
    Cut,
}

impl Connection {
    fn new(connections: &Connections, port: Port, from: IpAddr) -> Self {
        let conn = Self {
            phase: AtomicU64::new(0),
            requests: AtomicU32::new(0),
            blocked: AtomicU32::new(0),
            lag: AtomicU32::new(0),
            taken: AtomicUsize::new(0),
            order: AtomicU8::new(RUN),
            waker: AtomicWaker::new(),
            clock: connections.clock.clone(),
            fragment: AtomicBool::new(false),
            from: from.to_canonical(),
            is_encrypted: AtomicBool::new(false),
            credentials: Credentials::default(),
            port,
            quotas: connections.quotas.clone(),
            account: Mutex::default(),
        };
        conn.enter(Phase::Idle);
        conn
    }

    fn tick(&self) -> u32 {
        self.clock.load(Ordering::Relaxed)
    }

    fn enter(&self, phase: Phase) {
        self.phase.store(u64::from(self.tick()) << 2 | phase as u64, Ordering::Relaxed);
    }

    fn phase(&self) -> (Phase, u32) {
        let packed = self.phase.load(Ordering::Relaxed);
        let phase = match packed & 3 {
            0 => Phase::Idle,
            1 => Phase::Head,
            _ => Phase::Busy,
        };
        (phase, (packed >> 2) as u32)
    }

    /// Marks a request as being handled until the guard is dropped.
    pub(crate) fn busy(self: &Arc<Self>) -> Busy {
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.enter(Phase::Busy);
        Busy(self.clone())
    }

    /// Records that bytes arrived, and returns the phase to which they belong.
    pub(crate) fn bytes_arrived(&self) -> Phase {
        let phase = self.phase().0;
        if phase == Phase::Idle {
            self.enter(Phase::Head);
        }
        phase
    }

    /// Records that the TLS handshake has completed. The next byte begins a request.
    pub(crate) fn encrypted(&self, client: Option<ClientCertificate>) {
        if let Some(certificate) = client {
            self.credentials.certified(certificate);
        }
        self.is_encrypted.store(true, Ordering::Relaxed);
        self.enter(Phase::Idle);
    }

    /// Whether the client is on this machine.
    pub(crate) fn is_local(&self) -> bool {
        self.from.is_loopback()
    }

    /// Whether the client uses TLS.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.is_encrypted.load(Ordering::Relaxed)
    }

    /// Records that a write is blocked on the client.
    pub(crate) fn write_waits(&self) {
        let since = self.tick() + 1;
        // Keep the earliest start time. It is cleared when the write makes progress.
        let _ = self.blocked.compare_exchange(0, since, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Records that the client has read some bytes.
    pub(crate) fn write_moved(&self, bytes: usize) {
        // Only the connection's own task increments this counter. If the sweeper resets it between
        // the load and the store, the reset is lost, which at worst gives a slow reader one extra
        // period.
        self.taken.store(self.taken.load(Ordering::Relaxed).saturating_add(bytes), Ordering::Relaxed);
        if self.blocked.load(Ordering::Relaxed) != 0 {
            self.blocked.store(0, Ordering::Relaxed);
        }
    }

    fn give(&self, order: u8) {
        self.order.fetch_max(order, Ordering::Release);
        self.waker.wake();
    }

    /// Closes the connection once its in-flight requests have completed.
    pub(crate) fn drain(&self) {
        if self.order.load(Ordering::Relaxed) == RUN {
            self.give(DRAIN);
        }
    }

    /// Closes the connection without waiting for its requests.
    pub(super) fn cut(&self) {
        self.give(CUT);
    }

    /// Whether the connection is about to close.
    pub(super) fn is_cut(&self) -> bool {
        self.order.load(Ordering::Relaxed) == CUT
    }

    /// Returns the current instruction for this connection, and registers the task to be woken when
    /// it changes.
    pub(crate) fn poll_order(&self, cx: &Context<'_>) -> Order {
        self.waker.register(cx.waker());
        match self.order.load(Ordering::Acquire) {
            RUN => Order::Run,
            CUT => Order::Cut,
            _ => Order::Drain,
        }
    }

    /// Records that the incoming request line contains a `#`.
    pub(crate) fn note_fragment(&self) {
        self.fragment.store(true, Ordering::Relaxed);
    }

    /// Whether the current request had a `#` in its first line. Clears the flag.
    pub(crate) fn take_fragment(&self) -> bool {
        self.fragment.load(Ordering::Relaxed) && self.fragment.swap(false, Ordering::Relaxed)
    }

    /// The reason why the sweeper must close this connection, if any. Called once per tick.
    fn overdue(&self, now: u32, limits: &Limits) -> Option<&'static str> {
        let blocked = self.blocked.load(Ordering::Relaxed);
        if blocked != 0 && limits.write < now.saturating_sub(blocked - 1) {
            return Some("the client stopped reading");
        }
        if blocked != 0 && limits.write <= self.lag.fetch_add(1, Ordering::Relaxed) {
            // The cumulative wait for this client has reached the write timeout.
            let taken = self.taken.swap(0, Ordering::Relaxed);
            self.lag.store(0, Ordering::Relaxed);
            if taken < RESPONSE_BYTES_PER_TICK_MIN * limits.write as usize {
                return Some("the client is reading too slowly");
            }
        }
        let (phase, since) = self.phase();
        let waited = now.saturating_sub(since);
        match phase {
            Phase::Idle if limits.idle < waited => Some("idle for too long"),
            Phase::Head if limits.head < waited => Some("the headers took too long to arrive"),
            _ => None,
        }
    }
}

/// A guard that marks a connection as busy until the guard is dropped.
pub(crate) struct Busy(Arc<Connection>);

impl Drop for Busy {
    fn drop(&mut self) {
        if self.0.requests.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.0.enter(Phase::Idle);
        }
    }
}

/// Connection count limits, and timeouts in ticks.
struct Limits {
    data: usize,
    admin: usize,
    idle: u32,
    head: u32,
    write: u32,
}

fn ticks(limit: Duration) -> u32 {
    u32::try_from(limit.as_millis().div_ceil(TICK.as_millis())).unwrap_or(u32::MAX)
}

/// The set of a server's open connections.
pub(crate) struct Connections {
    quotas: Arc<Quotas>,
    clock: Arc<AtomicU32>,
    live: Mutex<HashMap<u64, Arc<Connection>>>,
    next_id: AtomicU64,
    data: AtomicUsize,
    admin: AtomicUsize,
    limits: Limits,
    one_closed: Notify,
    refused: Counter,
}

impl Connections {
    pub(crate) fn new(config: &ServerConfig) -> Self {
        Self {
            quotas: Arc::new(Quotas::new(config)),
            clock: Arc::new(AtomicU32::new(0)),
            live: Mutex::new(HashMap::new()),
            next_id: AtomicU64::new(0),
            data: AtomicUsize::new(0),
            admin: AtomicUsize::new(0),
            limits: Limits {
                data: config.connections_max,
                admin: config.admin_connections_max,
                idle: ticks(config.idle_timeout),
                head: ticks(config.header_timeout),
                write: ticks(config.write_timeout),
            },
            one_closed: Notify::new(),
            refused: counter!("skein_http_connections_refused_total"),
        }
    }

    fn counter(&self, port: Port) -> &AtomicUsize {
        match port {
            Port::Data => &self.data,
            Port::Admin => &self.admin,
        }
    }

    /// The number of open connections on a port.
    pub(crate) fn count(&self, port: Port) -> usize {
        self.counter(port).load(Ordering::Relaxed)
    }

    fn live(&self) -> MutexGuard<'_, HashMap<u64, Arc<Connection>>> {
        // Ignore lock poisoning: each map update is a single call, so a panic cannot leave the map
        // inconsistent.
        locked(&self.live)
    }

    /// Advances the clock by one tick, closes connections that have timed out, and re-evaluates
    /// quota charges for the rest. `renew` returns a user with up-to-date permissions if the user's
    /// credentials are still valid.
    pub(crate) fn sweep(&self, requires_users: bool, renew: impl Fn(&Principal) -> Option<Principal>) {
        let now = self.clock.fetch_add(1, Ordering::Relaxed) + 1;
        for conn in self.live().values() {
            conn.review(requires_users, &renew);
            let stranger_for =
                conn.credentials.certificate().and_then(|shown| shown.invalid_for(SystemTime::now()));
            if let Some(reason) = conn.overdue(now, &self.limits) {
                tracing::debug!(reason, "closing a connection");
                conn.give(CUT);
            } else if let Some(span) = stranger_for {
                // Allow a grace period for in-flight requests, then force a close, because a watch
                // never finishes.
                conn.give(if span < CERTIFICATE_GRACE { DRAIN } else { CUT });
            }
        }
        self.quotas.prune();
    }

    /// Whether a new connection on this port must evict another.
    pub(crate) fn is_full(&self, port: Port) -> bool {
        self.max(port) <= self.count(port)
    }

    fn max(&self, port: Port) -> usize {
        match port {
            Port::Data => self.limits.data,
            Port::Admin => self.limits.admin,
        }
    }

    /// Takes a slot on a port for a new connection. Returns `None` if the port is full and all its
    /// connections were used recently, which happens only in a cell without users.
    pub(crate) fn open(self: &Arc<Self>, port: Port, from: IpAddr, requires_users: bool) -> Option<Slot> {
        // Only the port's accept task adds connections, so the count cannot grow between the check
        // and the insert. An evicted connection may still be counted briefly.
        let has_room = || self.quotas.evict_from(port) || self.is_clearing(port) || self.make_room(port);
        if self.is_full(port) && !has_room() {
            self.refused.increment(1);
            return None;
        }
        let conn = Arc::new(Connection::new(self, port, from));
        conn.open_account(requires_users);
        self.counter(port).fetch_add(1, Ordering::Relaxed);
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.live().insert(id, conn.clone());
        Some(Slot { connections: self.clone(), id, conn })
    }

    /// Whether a port will have room once the connections that are already closing have ended. They
    /// will end shortly.
    fn is_clearing(&self, port: Port) -> bool {
        self.live().values().filter(|conn| conn.port == port && !conn.is_cut()).count() < self.max(port)
    }

    /// Closes the longest-idle connection on a port. A request that arrives on that connection just
    /// as it is being closed is still served. Returns false if all connections were used recently.
    fn make_room(&self, port: Port) -> bool {
        let now = self.clock.load(Ordering::Relaxed);
        let live = self.live();
        let idle =
            live.values().filter(|conn| conn.port == port && conn.order.load(Ordering::Relaxed) == RUN);
        let idle = idle.filter_map(|conn| match conn.phase() {
            (Phase::Idle, since) => Some((since, conn)),
            _ => None,
        });
        let longest = idle.min_by_key(|(since, _)| *since);
        let longest = longest.filter(|(since, _)| ticks(REPLACED_AFTER) <= now.saturating_sub(*since));
        longest.map(|(_, conn)| conn.give(DRAIN)).is_some()
    }

    fn give_all(&self, port: Port, order: u8) {
        self.live().values().filter(|conn| conn.port == port).for_each(|conn| conn.give(order));
    }

    /// Waits up to `grace` for a port's in-flight requests to finish, then closes the remaining
    /// connections. Call this after the port's accept task has ended.
    pub(crate) async fn drain(&self, port: Port, grace: Duration) {
        self.give_all(port, DRAIN);
        let all_closed = async {
            loop {
                let closed = self.one_closed.notified();
                if self.count(port) == 0 {
                    break;
                }
                closed.await;
            }
        };
        if tokio::time::timeout(grace, all_closed).await.is_err() {
            let connections = self.count(port);
            tracing::warn!(connections, "closing connections whose requests did not finish in time");
            self.give_all(port, CUT);
        }
    }
}

/// One open connection among the [`Connections`]. Frees its slot when dropped.
pub(crate) struct Slot {
    connections: Arc<Connections>,
    pub(crate) conn: Arc<Connection>,
    id: u64,
}

/// The header and write timeouts, in ticks.
#[derive(Clone, Copy)]
pub(super) struct Timeouts {
    pub(super) head: u32,
    pub(super) write: u32,
}

impl Slot {
    pub(super) fn timeouts(&self) -> Timeouts {
        let limits = &self.connections.limits;
        Timeouts { head: limits.head, write: limits.write }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.connections.live().remove(&self.id);
        self.conn.close_account();
        self.connections.counter(self.conn.port).fetch_sub(1, Ordering::Relaxed);
        self.connections.one_closed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn limits() -> Limits {
        Limits { data: 1, admin: 1, idle: 10, head: 4, write: 6 }
    }

    fn conn() -> Arc<Connection> {
        let connections = Connections::new(&ServerConfig::default());
        connections.clock.store(100, Ordering::Relaxed);
        Arc::new(Connection::new(&connections, Port::Data, LOCAL))
    }

    #[test]
    fn an_idle_connection_goes_after_the_idle_time_and_a_started_head_sooner() {
        let conn = conn();
        assert_eq!(conn.overdue(110, &limits()), None);
        assert!(conn.overdue(111, &limits()).is_some());
        conn.bytes_arrived();
        assert_eq!(conn.overdue(104, &limits()), None);
        assert!(conn.overdue(105, &limits()).is_some());
    }

    #[test]
    fn trickling_more_header_bytes_in_buys_no_time() {
        let conn = conn();
        conn.bytes_arrived();
        conn.clock.store(104, Ordering::Relaxed);
        conn.bytes_arrived();
        assert!(conn.overdue(105, &limits()).is_some());
    }

    #[test]
    fn a_request_being_handled_is_never_idle() {
        let conn = conn();
        let busy = conn.busy();
        conn.bytes_arrived();
        assert_eq!(conn.overdue(1_000_000, &limits()), None);
        conn.clock.store(500, Ordering::Relaxed);
        drop(busy);
        assert_eq!(conn.overdue(510, &limits()), None);
        assert!(conn.overdue(511, &limits()).is_some());
    }

    #[test]
    fn a_reader_that_stops_is_cut_and_one_that_goes_on_is_not() {
        let conn = conn();
        let _busy = conn.busy();
        conn.write_waits();
        conn.clock.store(105, Ordering::Relaxed);
        conn.write_waits();
        assert!(conn.overdue(107, &limits()).is_some());
        conn.write_moved(1);
        conn.write_waits();
        assert_eq!(conn.overdue(107, &limits()), None);
    }

    #[test]
    fn a_reader_that_trickles_is_cut_and_one_that_is_merely_slow_is_not() {
        let cut_after = |bytes_per_tick: usize| {
            let conn = conn();
            let _busy = conn.busy();
            (101..200).find(|now| {
                conn.clock.store(*now, Ordering::Relaxed);
                conn.write_moved(bytes_per_tick);
                conn.write_waits();
                conn.overdue(*now, &limits()).is_some()
            })
        };
        assert_eq!(cut_after(100), Some(107));
        assert_eq!(cut_after(RESPONSE_BYTES_PER_TICK_MIN), None);
    }

    #[test]
    fn the_connection_that_was_idle_for_longest_makes_room() {
        let connections = Connections::new(&ServerConfig::default());
        let begin = |id: u64, port| {
            let conn = Arc::new(Connection::new(&connections, port, LOCAL));
            connections.live().insert(id, conn.clone());
            conn
        };
        let pass = |time| connections.clock.fetch_add(ticks(time), Ordering::Relaxed);
        let (busy, admin) = (begin(0, Port::Data), begin(1, Port::Admin));
        let _request = busy.busy();
        pass(TICK);
        let (first, second) = (begin(2, Port::Data), begin(3, Port::Data));
        first.enter(Phase::Idle);
        pass(TICK);
        second.enter(Phase::Idle);
        assert!(!connections.make_room(Port::Data), "both were in use a moment ago");
        pass(REPLACED_AFTER);
        let closing = || [&busy, &admin, &first, &second].map(|c| c.order.load(Ordering::Relaxed) == DRAIN);
        assert!(connections.make_room(Port::Data));
        assert_eq!(closing(), [false, false, true, false]);
        assert!(connections.make_room(Port::Data));
        assert_eq!(closing(), [false, false, true, true]);
        assert!(!connections.make_room(Port::Data), "no connection is closed twice");
    }

    #[test]
    fn a_cut_is_not_taken_back_by_a_drain() {
        let conn = conn();
        conn.give(CUT);
        conn.give(DRAIN);
        assert_eq!(conn.order.load(Ordering::Relaxed), CUT);
    }
}
