//! The interface to the database under test.

use super::machine::Machine;
use super::net::SimNetwork;
use super::shared::{Phase, Shared};
use bytes::Bytes;
use skein_check::{CallResult, Row, When};
use skein_model::{
    Atlas, HostId, RaftGroupId, Slice, StoreId, TableEvent, TableId, Transaction, TxClock, TxId,
};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use tokio::time::Instant;

/// The environment of a peer's process.
#[derive(Clone)]
pub struct Place {
    /// The machine that the process runs on.
    pub machine: Machine,
    /// The listen address for peer connections.
    pub addr: SocketAddr,
    /// The addresses of all peers, including this peer.
    pub peers: Vec<(HostId, SocketAddr)>,
    /// The peer's view of the network.
    pub network: SimNetwork,
    /// The random seed for this run of the process.
    pub seed: u64,
    /// Whether history may be discarded during the run.
    pub forgets: bool,
    /// The maximum number of cohorts that the cell may grow to.
    pub cohorts_max: usize,
}

/// The reason why a peer did not start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NoStart {
    /// The error message.
    pub why: String,
    /// Whether startup failed because the machine's data is corrupt. If not, a retry may succeed.
    pub damaged: bool,
}

impl From<String> for NoStart {
    fn from(why: String) -> NoStart {
        NoStart { why, damaged: false }
    }
}

/// The reason why a call has no response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Trouble {
    /// The call definitely had no effect, and a retry may succeed.
    Nothing(String),
    /// The requested history is beyond the retention period and has been discarded.
    Gone(String),
    /// The call may have had an effect, or may still have one.
    Unknown(String),
    /// An error that no injected fault can explain, which fails the run.
    Broken(String),
}

/// A scanned row: key, timestamp and value.
pub type Found = (Bytes, TxClock, Option<Bytes>);

/// A summary of what one replica of a group stores, for comparison with the others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Digest {
    /// The group.
    pub group: RaftGroupId,
    /// The replica's store.
    pub store: StoreId,
    /// The last applied entry.
    pub applied: u64,
    /// A hash of all the replica's data.
    pub digest: u64,
}

/// A database under test. All of its peers run on one thread, each in a runtime of its own.
pub trait System: 'static {
    /// The type of a running peer.
    type Peer: Peer;

    /// Whether the number of cohorts can change.
    const RENUMBERS: bool = false;

    /// Whether the system has a schema and discards history according to it.
    const FORGETS: bool = false;
    /// Whether the system rebuilds replicas that have lost data.
    const REBUILDS: bool = false;

    /// The maximum number of cohorts that an administrator asks for. A power of two.
    const COHORTS_MAX: usize = 8;
    /// The minimum event counts for a run to be valid.
    const ENOUGH: &[(&str, u64)] = &[
        ("commits", 20),
        ("reads", 20),
        ("conditional puts", 1),
        ("creations", 1),
        ("deletions", 1),
        ("scans", 1),
        ("reads back in time", 1),
    ];

    /// Starts a peer with the data on its machine.
    fn open(&self, place: Place) -> impl Future<Output = Result<Rc<Self::Peer>, NoStart>>;

    /// Called when a machine loses power, its process dies, or its disk is lost.
    fn crashed(&self, machine: &Machine);

    /// Starts the clients for the peer on machine `index`.
    fn start_clients(&self, shared: &Rc<Shared>, peer: &Rc<Self::Peer>, index: usize) {
        super::world::start_clients(shared, peer, index);
    }

    /// Describes any client work that must finish before the phase can end.
    fn unfinished(&self, _: Phase) -> Option<String> {
        None
    }
}

/// A running peer.
pub trait Peer: 'static {
    /// Whether multi-cohort transactions are supported.
    const OVER_COHORTS: bool = false;

    /// Whether table watches are supported.
    const WATCHES: bool = false;

    /// Reads a row.
    fn read(
        &self,
        row: &Row,
        at: When,
        deadline: Instant,
    ) -> impl Future<Output = Result<CallResult, Trouble>>;

    /// Executes a transaction. The response is committed, collision, stale or aborted.
    fn write(&self, tx: Transaction, deadline: Instant) -> impl Future<Output = Result<CallResult, Trouble>>;

    /// The outcome of a transaction: committed or aborted.
    fn status(&self, id: TxId, deadline: Instant) -> impl Future<Output = Result<CallResult, Trouble>>;

    /// Starts a scan of the newest values or, with `history`, of all versions.
    fn scan(
        &self,
        table: TableId,
        slice: Slice,
        at: When,
        history: bool,
        deadline: Instant,
    ) -> impl Future<Output = Result<Box<dyn ScanRows>, Trouble>>;

    /// Starts watching a table for versions after the given timestamp, or after the current time by
    /// default.
    fn watch(
        &self,
        table: TableId,
        since: Option<TxClock>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Box<dyn Changes>, Trouble>> {
        let _ = (table, since, deadline);
        std::future::ready(Err(Trouble::Nothing("this system does not support watches".into())))
    }

    /// Builds the transaction for a table lifecycle event, if the event is currently possible.
    fn table_event(
        &self,
        _: TxId,
        _: TableId,
        _: TableEvent,
        _: Instant,
    ) -> impl Future<Output = Option<Transaction>> {
        std::future::ready(None)
    }

    /// Increments an in-memory counter. On success, returns the timestamp and the new total.
    fn add_in_memory(&self, _: Transaction, _: Instant) -> impl Future<Output = Option<(TxClock, u64)>> {
        std::future::ready(None)
    }

    /// The peer's cell, if the system is the whole cell.
    fn cell(&self) -> Option<&skein_cell::Cell> {
        None
    }

    /// The peer as a backup source, if supported.
    fn source(&self) -> Option<&dyn skein_backup::source::Source> {
        None
    }

    /// The atlas that this peer uses.
    fn atlas(&self) -> Arc<Atlas>;

    /// Submits an atlas with these hosts, one set for each cohort.
    fn put_atlas(&self, cohorts: &[BTreeSet<HostId>]) -> impl Future<Output = Result<(), Trouble>>;

    /// Submits a schema.
    fn put_schema(&self, text: &str) -> impl Future<Output = Result<(), Trouble>> {
        let _ = text;
        std::future::ready(Err(Trouble::Nothing("there is no schema".into())))
    }

    /// Drains the peer, so that it leads no cohort, or ends the drain.
    fn drain(&self, on: bool) -> impl Future<Output = Result<(), Trouble>>;

    /// Allows a host's data directory to be replaced.
    fn forget(&self, host: HostId) -> impl Future<Output = Result<(), Trouble>>;

    /// Forces a recovery that keeps the given host's writes, and returns whether a recovery was
    /// needed. Excluded hosts are added to `_excluded` beforehand, so that they are recorded even
    /// if the recovery fails partway through.
    fn recover(
        &self,
        _keep: HostId,
        _excluded: &std::cell::RefCell<BTreeSet<HostId>>,
    ) -> impl Future<Output = Result<bool, Trouble>> {
        async { Err(Trouble::Broken("this system has no forced recovery".into())) }
    }

    /// The number of voting catalog replicas known to this peer. A new cell starts with one.
    fn catalog_copies(&self) -> usize {
        usize::MAX
    }

    /// Whether one of this peer's replicas has lost data, and does not vote again yet.
    fn is_rebuilding(&self) -> bool {
        false
    }

    /// The leader of each cohort, as far as this peer knows.
    fn leaders(&self) -> impl Future<Output = Vec<Option<HostId>>>;

    /// Writes a catalog key if it has the expected version, where 0 means absent. Returns the new
    /// version.
    fn put_key(
        &self,
        key: &str,
        expected: u64,
        value: Bytes,
        deadline: Instant,
    ) -> impl Future<Output = Result<KeyResponse, Trouble>>;

    /// Reads a catalog key's version (0 if absent) and value.
    fn get_key(&self, key: &str, deadline: Instant) -> impl Future<Output = Result<(u64, Bytes), Trouble>>;

    /// The digests of all replicas on this peer.
    fn digests(&self) -> impl Future<Output = Result<Vec<Digest>, Trouble>>;

    /// The peer's fatal error, if any. A real process would exit at this point.
    fn failure(&self) -> Option<String>;
}

/// The result of a conditional write to a catalog key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyResponse {
    /// The key was written and has this version.
    Written(u64),
    /// The key was not written because of a version mismatch. Holds the key's current version.
    Is(u64),
}

/// An event for a watcher.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum News {
    /// New versions.
    Versions(Vec<Found>),
    /// The watcher has received everything at or before this timestamp, and nothing after it.
    Closed(TxClock),
}

/// A stream of changes.
pub trait Changes {
    /// Waits for the next event.
    fn next(&mut self) -> futures_util::future::LocalBoxFuture<'_, Result<News, Trouble>>;
}

/// A running scan.
pub trait ScanRows {
    /// The timestamp of the snapshot.
    fn until(&self) -> TxClock;

    /// The next rows; empty only at the end.
    fn next(&mut self) -> futures_util::future::LocalBoxFuture<'_, Result<Vec<Found>, Trouble>>;
}
