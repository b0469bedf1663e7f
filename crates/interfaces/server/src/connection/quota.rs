//! Admission control: charges request memory and connections against per-user quotas.
//!
//! Each user has a quota: a share of the request memory and of each port's connections. A
//! connection is charged to the user who made the latest request on it, because a proxy reuses
//! connections for different users. A connection that has no user, or whose user's quota is
//! exhausted, is still served, but is placed in the [`EvictablePool`]. Quotas never cover all of a
//! port's connections, so there is always room for a new connection.
//!
//! A cell without users has no quotas, but the memory for grown buffers is limited there too.
//! Nothing in this module grants a permission.

use crate::config::ServerConfig;
use crate::connection::evictable::{Class, EvictablePool, PoolKey, PoolSource};
use crate::connection::limits::Connection;
use crate::http::route::Port;
use metrics::{Counter, counter};
use skein_cell::{MemoryBudget, Permit, ShareKind};
use skein_model::access::{Action, Principal};
use skein_model::locked;
use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};

/// The memory used by a connection with minimum-size buffers.
pub(crate) const CONNECTION_BYTES: usize = 16 << 10;
/// The additional charge for a connection whose I/O buffers have grown. They never shrink.
const GROWTH_BYTES: usize = 128 << 10;

/// The identity to which a request is charged.
#[derive(Clone, Copy)]
pub(crate) enum Requester<'a> {
    /// Any client of a cell without users.
    OpenCell,
    /// An unauthenticated client in a cell that requires authentication.
    Unauthenticated,
    User(&'a Principal),
}

impl<'a> Requester<'a> {
    /// The requester for an authenticated request.
    pub(crate) fn of(user: &'a Principal) -> Self {
        if user.is_anonymous() && !user.is_internal() { Requester::OpenCell } else { Requester::User(user) }
    }

    /// The requester for a request that has not been authenticated.
    pub(crate) fn unknown(requires_users: bool) -> Self {
        if requires_users { Requester::Unauthenticated } else { Requester::OpenCell }
    }
}

/// A connection buffer that is charged against the request memory.
#[derive(Clone, Copy)]
pub(super) enum Buffer {
    /// TLS keys and buffers.
    Tls,
    /// A large, partially received request head or frame.
    Head,
    /// The protocol state and receive window of an HTTP/2 connection.
    Http2,
}

/// One user's resource quota.
struct Quota {
    memory: MemoryBudget,
    /// Indexed by [`Port`].
    connections: [MemoryBudget; 2],
    growth: MemoryBudget,
}

/// The quotas of all users, and the connections that no quota covers.
pub(super) struct Quotas {
    memory: MemoryBudget,
    unauthenticated_memory: MemoryBudget,
    /// The budget for connections covered by quotas, each of which costs [`CONNECTION_BYTES`].
    /// Indexed by [`Port`].
    connections: [MemoryBudget; 2],
    /// The budget for enlarged I/O buffers. It is separate from the request memory, because idle
    /// connections keep these buffers.
    growth: MemoryBudget,
    /// The quotas of ordinary users and of administrators, keyed by name.
    users: [Mutex<HashMap<String, Arc<Quota>>>; 2],
    pool: Mutex<EvictablePool<Arc<Connection>>>,
    evicted: Counter,
}

impl Quotas {
    pub(super) fn new(config: &ServerConfig) -> Quotas {
        let memory = &config.memory;
        let connections = [config.connections_max, config.admin_connections_max]
            .map(|max| MemoryBudget::new((max.saturating_mul(CONNECTION_BYTES) / 8 * 7).min(memory.limit())));
        Quotas {
            memory: memory.clone(),
            unauthenticated_memory: memory.share(ShareKind::Unauthenticated),
            connections,
            growth: MemoryBudget::new(memory.limit()),
            users: Default::default(),
            // The evictable pool is not charged to the memory budget, so that an exhausted budget
            // cannot block a health check.
            pool: Mutex::new(EvictablePool::new([4, 4, 8].map(|part| memory.limit() / part))),
            evicted: counter!("skein_http_connections_evicted_total"),
        }
    }

    fn payer(&self, requester: Requester<'_>) -> Payer {
        match requester {
            Requester::OpenCell => Payer::OpenCell,
            Requester::Unauthenticated => Payer::Unauthenticated,
            Requester::User(user) => Payer::User(user.clone(), self.quota(user)),
        }
    }

    fn quota(&self, user: &Principal) -> Arc<Quota> {
        let is_administrator = user.allows(&Action::Access);
        let mut users = locked(&self.users[usize::from(is_administrator)]);
        if let Some(quota) = users.get(user.name()) {
            return quota.clone();
        }
        let kind = if is_administrator { ShareKind::Administrator } else { ShareKind::User };
        let connections = self.connections.each_ref().map(|budget| budget.share(kind));
        let (memory, growth) = (self.memory.share(kind), self.growth.share(kind));
        let quota = Arc::new(Quota { memory, connections, growth });
        users.insert(user.name().to_owned(), quota.clone());
        quota
    }

    fn memory<'a>(&'a self, payer: &'a Payer) -> &'a MemoryBudget {
        match payer {
            Payer::OpenCell => &self.memory,
            Payer::Unauthenticated => &self.unauthenticated_memory,
            Payer::User(_, quota) => &quota.memory,
        }
    }

    /// Removes the quotas of users that hold no resources. A user without connections may still
    /// hold resources, because a write can outlive its connection.
    pub(super) fn prune(&self) {
        for users in &self.users {
            locked(users).retain(|_, quota| 1 < Arc::strong_count(quota) || 0 < quota.memory.used());
        }
    }

    /// Closes a connection on this port that is not covered by a quota. Returns `false` if there is
    /// none.
    pub(super) fn evict_from(&self, port: Port) -> bool {
        let conn = locked(&self.pool).evict(|source| source.port == port);
        conn.map(|conn| self.evict(&conn)).is_some()
    }

    fn evict(&self, conn: &Connection) {
        conn.cut();
        self.evicted.increment(1);
    }
}

/// The party to which a connection is charged.
#[derive(Default)]
enum Payer {
    #[default]
    OpenCell,
    Unauthenticated,
    /// An authenticated user. The principal is kept only to detect when its credentials become
    /// invalid.
    User(Principal, Arc<Quota>),
}

impl Payer {
    fn is(&self, requester: Requester<'_>) -> bool {
        match (self, requester) {
            (Payer::OpenCell, Requester::OpenCell) | (Payer::Unauthenticated, Requester::Unauthenticated) => {
                true
            }
            (Payer::User(a, _), Requester::User(b)) => {
                (a.version(), a.token(), a.ends()) == (b.version(), b.token(), b.ends())
                    && a.name() == b.name()
            }
            _ => false,
        }
    }
}

/// The resources that a connection holds, and the party charged for them.
#[derive(Default)]
pub(super) struct Account {
    payer: Payer,
    /// A slot in the payer's connection quota.
    slot: Option<Permit>,
    /// The size of each [`Buffer`], and its reservation if the payer had room for it.
    buffers: [(usize, Option<Permit>); 3],
    /// The connection's key in the evictable pool, with its class and charged size.
    pooled: Option<(PoolKey, (Class, usize))>,
    /// See [`Class::Established`].
    is_established: bool,
    /// Whether [`GROWTH_BYTES`] applies, and its reservation.
    has_grown: bool,
    growth: Option<Permit>,
}

impl Account {
    /// Acquires any missing reservations. Returns `false` if the payer cannot cover them all.
    fn reserve(&mut self, quotas: &Quotas, port: Port) -> bool {
        match &self.payer {
            Payer::OpenCell if self.has_grown && self.growth.is_none() => {
                self.growth = quotas.growth.try_reserve(GROWTH_BYTES);
            }
            Payer::OpenCell => {}
            Payer::Unauthenticated => return false,
            Payer::User(_, quota) => {
                if self.slot.is_none() {
                    self.slot = quota.connections[port as usize].try_reserve(CONNECTION_BYTES);
                }
                if self.has_grown && self.growth.is_none() {
                    self.growth = quota.growth.try_reserve(GROWTH_BYTES);
                }
                if self.slot.is_none() || (self.has_grown && self.growth.is_none()) {
                    return false;
                }
            }
        }
        let memory = quotas.memory(&self.payer);
        self.buffers.iter_mut().filter(|(bytes, permit)| 0 < *bytes && permit.is_none()).all(
            |(bytes, permit)| {
                *permit = memory.try_reserve(*bytes);
                permit.is_some()
            },
        )
    }

    fn set_payer(&mut self, payer: Payer) {
        if !matches!((&self.payer, &payer), (Payer::User(_, a), Payer::User(_, b)) if Arc::ptr_eq(a, b)) {
            (self.slot, self.growth) = (None, None);
            self.buffers.iter_mut().for_each(|(_, permit)| *permit = None);
        }
        self.payer = payer;
    }
}

impl Connection {
    /// Starts accounting for a newly accepted connection.
    pub(super) fn open_account(self: &Arc<Self>, requires_users: bool) {
        let mut account = locked(&self.account);
        account.payer = self.quotas.payer(Requester::unknown(requires_users));
        self.settle(&mut account);
    }

    /// Records that the TLS handshake has completed.
    pub(super) fn note_handshake(self: &Arc<Self>) {
        let mut account = locked(&self.account);
        account.is_established = true;
        self.settle(&mut account);
    }

    /// Charges the connection to the requester, and returns the budget for the request. A shared or
    /// HTTP/2 connection carries concurrent requests, so it remains charged to the same user for as
    /// long as that user's credentials are valid.
    pub(crate) fn charge(self: &Arc<Self>, requester: Requester<'_>) -> MemoryBudget {
        let mut account = locked(&self.account);
        if !account.payer.is(requester) || !account.is_established {
            account.is_established = true;
            let payer = self.quotas.payer(requester);
            let is_http2 = 0 < account.buffers[Buffer::Http2 as usize].0;
            if (is_http2 || self.credentials.is_upgraded()) && matches!(account.payer, Payer::User(..)) {
                return self.quotas.memory(&payer).clone();
            }
            account.set_payer(payer);
            self.settle(&mut account);
        }
        self.quotas.memory(&account.payer).clone()
    }

    /// The budget for requests on a shared or HTTP/2 connection before they are authenticated.
    pub(super) fn frame_memory(&self) -> MemoryBudget {
        self.quotas.memory(&locked(&self.account).payer).clone()
    }

    /// Sets the size of a buffer. Fails only in a cell without users, if the budget is exhausted.
    pub(super) fn hold(self: &Arc<Self>, buffer: Buffer, bytes: usize) -> io::Result<()> {
        let mut account = locked(&self.account);
        account.buffers[buffer as usize] = (bytes, None);
        match self.settle(&mut account) {
            true => Ok(()),
            false => Err(io::Error::new(io::ErrorKind::OutOfMemory, "the memory for requests is exhausted")),
        }
    }

    /// Records that the connection's I/O buffers have grown.
    pub(super) fn note_growth(self: &Arc<Self>) {
        let mut account = locked(&self.account);
        account.has_grown = true;
        self.settle(&mut account);
    }

    /// Stops charging the connection to a user whose credentials are no longer valid, and removes
    /// it from the pool if its user has spare quota again. `renew` returns a user with current
    /// permissions.
    pub(super) fn review(
        self: &Arc<Self>,
        requires_users: bool,
        renew: impl Fn(&Principal) -> Option<Principal>,
    ) {
        let mut account = locked(&self.account);
        let user = match &account.payer {
            Payer::User(user, _) => renew(user),
            Payer::OpenCell | Payer::Unauthenticated => None,
        };
        let requester = user.as_ref().map_or(Requester::unknown(requires_users), Requester::User);
        if !account.payer.is(requester) {
            account.set_payer(self.quotas.payer(requester));
        }
        self.settle(&mut account);
    }

    /// Releases everything when the connection has closed.
    pub(super) fn close_account(&self) {
        if let Some((key, _)) = std::mem::take(&mut *locked(&self.account)).pooled {
            locked(&self.quotas.pool).remove(key);
        }
    }

    /// Charges the connection to its payer or to the pool. Returns false if neither covers it.
    fn settle(self: &Arc<Self>, account: &mut Account) -> bool {
        let quotas = &*self.quotas;
        let is_covered = account.reserve(quotas, self.port);
        if is_covered || matches!(account.payer, Payer::OpenCell) {
            if let Some((key, _)) = account.pooled.take() {
                locked(&quotas.pool).remove(key);
            }
            if account.has_grown && account.growth.is_none() {
                // Only closing the connection frees its buffers.
                self.drain();
            }
            return is_covered;
        }
        let [(tls, _), (head, _), (http2, _)] = account.buffers;
        let bytes = CONNECTION_BYTES.max(tls) + http2;
        let (class, bytes) = match (account.has_grown || 0 < head, account.is_established) {
            (true, _) => (Class::Large, bytes + GROWTH_BYTES),
            (false, true) => (Class::Established, bytes),
            (false, false) => (Class::Opening, bytes),
        };
        if account.pooled.is_none_or(|(_, counted)| counted != (class, bytes)) && !self.is_cut() {
            let previous = account.pooled.map(|(key, _)| key);
            let source = PoolSource { port: self.port, address: self.from, class };
            let key =
                locked(&quotas.pool).put(previous, source, (bytes, self.clone()), |conn| quotas.evict(&conn));
            account.pooled = Some((key, (class, bytes)));
        }
        if class == Class::Large && matches!(account.payer, Payer::User(..)) {
            // Close the connection gracefully between requests. This frees its buffers and is less
            // disruptive than eviction.
            self.drain();
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::limits::{Connections, Order, Slot};
    use std::net::Ipv4Addr;
    use std::task::{Context, Waker};

    fn connections(connections_max: usize) -> Arc<Connections> {
        Arc::new(Connections::new(&ServerConfig { connections_max, ..ServerConfig::default() }))
    }

    fn open(connections: &Arc<Connections>, requester: Requester<'_>) -> Slot {
        let slot = connections.open(Port::Data, Ipv4Addr::LOCALHOST.into(), true).unwrap();
        slot.conn.charge(requester);
        slot
    }

    fn is_pooled(slot: &Slot) -> bool {
        locked(&slot.conn.account).pooled.is_some()
    }

    #[test]
    fn a_user_keeps_most_connections_during_a_flood_and_loses_them_with_its_credentials() {
        let (connections, user) = (connections(256), Principal::local_key());
        let held: Vec<Slot> = (0..256).map(|_| open(&connections, Requester::User(&user))).collect();
        let flood = || {
            let _flood: Vec<Slot> =
                (0..300).map(|_| open(&connections, Requester::Unauthenticated)).collect();
            held.iter().filter(|slot| !slot.conn.is_cut()).count()
        };
        connections.sweep(true, |user| Some(user.clone()));
        assert_eq!(flood(), 156);
        connections.sweep(true, |_| None);
        assert_eq!(flood(), 0);
    }

    #[test]
    fn a_connection_and_its_buffers_are_charged_to_its_latest_request() {
        let (connections, user) = (connections(256), Principal::local_key());
        let slot = open(&connections, Requester::Unauthenticated);
        slot.conn.hold(Buffer::Tls, 1000).unwrap();
        assert_eq!((is_pooled(&slot), slot.conn.quotas.memory.used()), (true, 0));
        let memory = slot.conn.charge(Requester::User(&user));
        assert_eq!((is_pooled(&slot), memory.used()), (false, 1000));
        slot.conn.charge(Requester::Unauthenticated);
        assert_eq!((is_pooled(&slot), memory.used()), (true, 0));
        let conn = Arc::downgrade(&slot.conn);
        drop(slot);
        assert!(conn.upgrade().is_none(), "the pool has released the connection");
    }

    #[test]
    fn the_grown_buffers_of_a_user_are_bounded() {
        let (connections, user) = (connections(4096), Principal::local_key());
        let held: Vec<Slot> = (0..1000).map(|_| open(&connections, Requester::User(&user))).collect();
        held.iter().for_each(|slot| slot.conn.note_growth());
        let open = held.iter().filter(|slot| !slot.conn.is_cut()).count();
        assert!((32 << 20..64 << 20).contains(&(open * GROWTH_BYTES)), "{open}");
        assert_eq!(held[0].conn.quotas.memory.used(), 0, "they take no memory from requests");
    }

    #[test]
    fn without_users_a_connection_that_grows_beyond_the_budget_closes_after_its_request() {
        let connections = connections(4096);
        let held: Vec<Slot> = (0..1000).map(|_| open(&connections, Requester::OpenCell)).collect();
        held.iter().for_each(|slot| slot.conn.note_growth());
        let context = Context::from_waker(Waker::noop());
        let count = |order| held.iter().filter(|slot| slot.conn.poll_order(&context) == order).count();
        assert_eq!([Order::Run, Order::Drain].map(count), [512, 488]);
    }

    #[test]
    fn reconnecting_does_not_reset_a_quota() {
        let (connections, user) = (connections(256), Principal::local_key());
        let memory = || {
            connections.sweep(true, |_| None);
            open(&connections, Requester::Unauthenticated).conn.charge(Requester::User(&user))
        };
        let _write = memory().try_reserve(1000).unwrap();
        assert_eq!(memory().used(), 1000);
    }
}
