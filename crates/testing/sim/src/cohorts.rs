//! Deterministic simulation of replicated cohorts in isolation. Each peer runs the production log,
//! Raft, row storage and transport code. The catalog is a fake: a simple map that is unaffected by
//! faults.
//!
//! This simulation finds bugs below the cell layer, and does not depend on the cell's routing or
//! catalog.

mod board;
mod requests;
mod supervise;

use super::machine::Machine;
use super::plan::Plan;
use super::system::{Digest, KeyResponse, NoStart, Peer, Place, ScanRows, System, Trouble};
use super::trace::Trace;
use super::world::{Failure, Outcome, run};
use board::Board;
use bytes::Bytes;
use requests::{Ask, CohortResponse, Link};
use skein_check::{CallResult, Row, When};
use skein_cohort::Cohort;
use skein_model::locked;
use skein_model::{Atlas, CellId, HostId, RaftGroupId, Slice, TableId, Transaction, TxId, row_hash};
use skein_storage::log::{Log, LogError, LogOptions, ManualDriver};
use skein_transport::{Identity, Options, Transport};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The ID of the cell.
const CELL: CellId = CellId(0x5e11);

/// Small segments, so that logs are truncated and segments recycled during a run.
const SEGMENT_BYTES: u64 = 256 << 10;
const CHECKPOINT_BYTES: u64 = 400 << 10;

/// The cohorts in a run. Clones share the same state.
#[derive(Clone, Default)]
pub struct Cohorts {
    board: Arc<Mutex<Board>>,
}

/// A peer: its replicas and its connections to the others.
pub struct CohortsPeer {
    inner: Arc<Inner>,
}

/// The state that the peer's tasks share.
struct Inner {
    place: Place,
    board: Arc<Mutex<Board>>,
    log: Log,
    transport: Mutex<Option<Transport>>,
    cohorts: Mutex<BTreeMap<RaftGroupId, Cohort>>,
    /// The last known leader of each cohort.
    hints: Mutex<BTreeMap<usize, HostId>>,
    draining: AtomicBool,
    /// The number of replicas opened so far, used to give each replica its own random stream.
    opened: AtomicU64,
    failure: Mutex<Option<String>>,
}

/// Executes a plan on cohorts only.
///
/// This function is not generic, so that the code of all peers is compiled once, in this crate,
/// however many programs use it.
pub fn simulate(plan: Plan, trace: Trace) -> Result<Outcome, Box<Failure>> {
    run(Cohorts::default(), plan, trace)
}

impl System for Cohorts {
    type Peer = CohortsPeer;

    async fn open(&self, place: Place) -> Result<Rc<CohortsPeer>, NoStart> {
        let machine = place.machine.clone();
        locked(&self.board).join(machine.host, machine.store)?;
        let options = LogOptions {
            segment_bytes: SEGMENT_BYTES,
            cache_bytes: 1 << 20,
            idle_mark: Duration::from_secs(600),
            ..LogOptions::default()
        };
        let disk = skein_storage::drives::Drives::log_disk(&machine.drives);
        let (log, driver) = Log::open_with_manual_driver(disk, options).map_err(no_start)?;
        tokio::spawn(run_log(driver, machine.clone()));
        let identity = Identity { cell: CELL, host: machine.host, store: machine.store };
        let any = SocketAddr::new([0, 0, 0, 0].into(), place.addr.port());
        let mut options = Options::new(identity, any, place.seed);
        options.advertised = Some(place.addr);
        options.network = Arc::new(place.network.clone());
        let inner = Arc::new(Inner {
            board: self.board.clone(),
            log,
            transport: Mutex::default(),
            cohorts: Mutex::default(),
            hints: Mutex::default(),
            draining: AtomicBool::new(false),
            opened: AtomicU64::new(0),
            failure: Mutex::default(),
            place: place.clone(),
        });
        let link = Arc::new(Link::new(&inner));
        let transport = Transport::start(options, link).await.map_err(|error| error.to_string())?;
        for (host, addr) in &place.peers {
            transport.learn(*host, *addr);
        }
        *locked(&inner.transport) = Some(transport);
        tokio::spawn(supervise::run(inner.clone()));
        Ok(Rc::new(CohortsPeer { inner }))
    }

    fn crashed(&self, _: &Machine) {}
}

/// Converts an error from opening the log.
pub fn no_start(error: LogError) -> NoStart {
    NoStart { damaged: error.is_damage(), why: error.to_string() }
}

/// The interval at which a slow disk is checked for recovery.
const LOOK: Duration = Duration::from_millis(20);

/// Drives the log at the speed of the simulated disk.
pub async fn run_log(driver: ManualDriver, machine: Machine) {
    let work = Arc::new(Notify::new());
    let wake = work.clone();
    driver.on_work(move || wake.notify_one());
    while !driver.has_ended() {
        work.notified().await;
        while driver.write() {
            let began = Instant::now();
            while let Some(left) = Duration::from_micros(machine.sync.get()).checked_sub(began.elapsed())
                && !left.is_zero()
            {
                // A hung disk may recover before the delay has elapsed.
                tokio::time::sleep(left.min(LOOK)).await;
            }
            driver.sync();
        }
    }
}

impl CohortsPeer {
    /// The index of the cohort that owns a row.
    fn owner(&self, table: TableId, key: &[u8]) -> Result<usize, Trouble> {
        let atlas = locked(&self.inner.board).atlas();
        match atlas.is_empty() {
            true => Err(Trouble::Nothing("there is no atlas".into())),
            false => Ok(atlas.cohort_for(row_hash(table, key))),
        }
    }
}

impl Peer for CohortsPeer {
    async fn read(&self, row: &Row, at: When, deadline: Instant) -> Result<CallResult, Trouble> {
        let cohort = self.owner(row.table, &row.key)?;
        let ask = Ask::Read { table: row.table, key: row.key.clone(), at: at.time() };
        Box::pin(self.inner.ask(cohort, ask, deadline)).await?.into_answer()
    }

    async fn write(&self, tx: Transaction, deadline: Instant) -> Result<CallResult, Trouble> {
        let first = tx.ops.first().ok_or_else(|| Trouble::Nothing("it does nothing".into()))?;
        let cohort = self.owner(first.table, &first.key)?;
        Box::pin(self.inner.ask(cohort, Ask::Write { tx, again: false }, deadline)).await?.into_answer()
    }

    async fn status(&self, id: TxId, deadline: Instant) -> Result<CallResult, Trouble> {
        // The transaction is committed if any cohort has recorded it as written. Otherwise it is
        // aborted, because a status query aborts an undecided transaction and every cohort is
        // queried.
        let cohorts = locked(&self.inner.board).atlas().cohorts.len();
        let mut response = CallResult::Aborted;
        for cohort in 0..cohorts {
            let ask = Ask::Status { id: id.clone() };
            let answer = Box::pin(self.inner.ask(cohort, ask, deadline)).await?.into_answer()?;
            if matches!(answer, CallResult::Committed(_)) {
                response = answer;
            }
        }
        Ok(response)
    }

    async fn scan(
        &self,
        table: TableId,
        slice: Slice,
        at: When,
        history: bool,
        deadline: Instant,
    ) -> Result<Box<dyn ScanRows>, Trouble> {
        Box::pin(requests::scan(self.inner.clone(), table, slice, at.time(), history, deadline)).await
    }

    fn atlas(&self) -> Arc<Atlas> {
        locked(&self.inner.board).atlas()
    }

    async fn put_atlas(&self, cohorts: &[BTreeSet<HostId>]) -> Result<(), Trouble> {
        locked(&self.inner.board).put(cohorts).map_err(Trouble::Nothing)
    }

    async fn drain(&self, on: bool) -> Result<(), Trouble> {
        self.inner.draining.store(on, std::sync::atomic::Ordering::Relaxed);
        Ok(())
    }

    async fn forget(&self, host: HostId) -> Result<(), Trouble> {
        locked(&self.inner.board).forget(host);
        Ok(())
    }

    async fn leaders(&self) -> Vec<Option<HostId>> {
        let count = locked(&self.inner.board).atlas().cohorts.len();
        let cohorts = locked(&self.inner.cohorts);
        let leader = |n: usize| {
            let role = *cohorts.get(&RaftGroupId(n as u64 + 1))?.leader().borrow();
            Some(role.leader?.host)
        };
        (0..count).map(leader).collect()
    }

    async fn put_key(&self, _: &str, _: u64, _: Bytes, _: Instant) -> Result<KeyResponse, Trouble> {
        Err(Trouble::Nothing("cohorts alone have no catalog".into()))
    }

    async fn get_key(&self, _: &str, _: Instant) -> Result<(u64, Bytes), Trouble> {
        Err(Trouble::Nothing("cohorts alone have no catalog".into()))
    }

    async fn digests(&self) -> Result<Vec<Digest>, Trouble> {
        let cohorts: Vec<(RaftGroupId, Cohort)> =
            locked(&self.inner.cohorts).iter().map(|(group, cohort)| (*group, cohort.clone())).collect();
        let store = self.inner.place.machine.store;
        let digest = |(group, cohort): (RaftGroupId, Cohort)| {
            let applied = cohort.status().applied_end;
            let digest = requests::digest(&cohort.rows()).map_err(Trouble::Broken)?;
            Ok(Digest { group, store, applied, digest })
        };
        cohorts.into_iter().map(digest).collect()
    }

    fn failure(&self) -> Option<String> {
        if let Some(failure) = locked(&self.inner.failure).clone() {
            return Some(failure);
        }
        if let Err(error) = self.inner.log.health() {
            return Some(error.to_string());
        }
        locked(&self.inner.cohorts).values().find_map(|cohort| Some(cohort.failure()?.to_string()))
    }
}

impl CohortResponse {
    fn into_answer(self) -> Result<CallResult, Trouble> {
        Ok(match self {
            CohortResponse::Found { read_time, time, value } => CallResult::Found { read_time, time, value },
            CohortResponse::Committed(time) => CallResult::Committed(time),
            CohortResponse::Collision => CallResult::Collision,
            CohortResponse::Stale(latest) => CallResult::Stale(latest),
            CohortResponse::Aborted => CallResult::Aborted,
            CohortResponse::Nothing(why) => return Err(Trouble::Nothing(why)),
            CohortResponse::Unknown(why) => return Err(Trouble::Unknown(why)),
            CohortResponse::Broken(why) => return Err(Trouble::Broken(why)),
            other => {
                return Err(Trouble::Broken(format!("the response does not match the request: {other:?}")));
            }
        })
    }
}
