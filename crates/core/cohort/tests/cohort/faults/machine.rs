//! An in-memory machine for running a cohort, with a log disk, a storage engine and a wall clock.

use crate::faults::journal::Journal;
use bytes::Bytes;
use skein_cohort::{Cohort, CohortOptions, RequestError};
use skein_model::{
    ContentType, HostId, RaftGroupId, ReplicaId, RowOp, StoreId, TableId, Transaction, TxId, Value, WriteOp,
};
use skein_raft::{NoPeers, ReplicaAddr};
use skein_raft::{Throttle, Timing};
use skein_storage::disk::{Disk, MemDisk};
use skein_storage::drives::{Drives, DrivesError, ReplicaRecord};
use skein_storage::engine::{Engine, EngineStats, MemEngine};
use skein_storage::log::{Log, LogOptions};
use std::collections::BTreeSet;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// 2026-01-01, in microseconds.
pub const EPOCH: u64 = 1_767_225_600_000_000;
pub const SECOND: u64 = 1_000_000;
pub const HOUR: u64 = 3_600 * SECOND;
pub const DAY: u64 = 24 * HOUR;

/// The only member.
const ME: ReplicaAddr = ReplicaAddr { store: StoreId(1), host: HostId(1) };

/// The table that all scenarios use.
pub const TABLE: TableId = TableId(7);

/// SplitMix64, so that a failing seed is reproducible.
#[derive(Clone)]
pub struct Random(pub u64);

impl Random {
    pub fn next(&mut self) -> u64 {
        skein_model::splitmix::next(&mut self.0)
    }

    pub fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }

    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }
}

/// The seeds for a scenario. `SKEIN_SEEDS` overrides the `default` count.
pub fn seeds(default: u64) -> std::ops::Range<u64> {
    let count = std::env::var("SKEIN_SEEDS").ok().and_then(|n| n.parse().ok()).unwrap_or(default);
    1..count + 1
}

/// Runs a scenario on one thread. When this returns, all its tasks are gone, as if the process had
/// been killed.
pub fn on_runtime<T>(story: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(story)
}

/// Runs independent checks on several threads, because each restart mostly waits for the clock.
pub fn concurrently<T: Send>(cases: impl Iterator<Item = T> + Send, check: impl Fn(T) + Sync) {
    let cases = Mutex::new(cases);
    let next = || cases.lock().unwrap().next();
    std::thread::scope(|scope| {
        for _ in 0..12 {
            scope.spawn(|| std::iter::from_fn(next).for_each(&check));
        }
    });
}

/// A deadline that is never reached.
pub fn soon() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

/// Waits for a condition that another thread or task establishes.
pub async fn until(what: &str, holds: impl Fn() -> bool) {
    let deadline = soon();
    while !holds() {
        assert!(Instant::now() < deadline, "timed out: {what}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

pub fn after_millis(millis: u64) -> Instant {
    Instant::now() + Duration::from_millis(millis)
}

/// The machine state that survives a process restart.
#[derive(Clone)]
pub struct Machine {
    pub disk: MemDisk,
    pub engine: Arc<MemEngine>,
    pub wall: Arc<AtomicU64>,
    /// Whether to report to the cohort that the drive is full.
    pub no_room: Arc<AtomicBool>,
    pub segment_bytes: u64,
    pub checkpoint_log_bytes: u64,
    /// See [`CohortOptions::queue_max`].
    pub queue_max: Duration,
    /// See [`CohortOptions::is_importer`].
    pub is_importer: bool,
    /// Slows down copies, if set.
    pub throttle: Option<Arc<dyn Throttle>>,
}

/// A unique number for each startup, standing in for the random number that a cell would choose.
static RUNS: AtomicU64 = AtomicU64::new(1);

impl Machine {
    pub fn new() -> Machine {
        Machine::of(MemDisk::new(), MemEngine::new(), EPOCH)
    }

    /// A machine with this disk, engine and wall clock.
    pub fn of(disk: MemDisk, engine: MemEngine, wall: u64) -> Machine {
        Machine {
            disk,
            engine: Arc::new(engine),
            wall: Arc::new(AtomicU64::new(wall)),
            no_room: Arc::default(),
            segment_bytes: 64 << 10,
            checkpoint_log_bytes: u64::MAX,
            queue_max: Duration::from_secs(60),
            is_importer: false,
            throttle: None,
        }
    }

    pub fn set_wall(&self, wall: u64) {
        self.wall.store(wall, Ordering::SeqCst);
    }

    pub fn advance(&self, micros: u64) {
        self.wall.fetch_add(micros, Ordering::SeqCst);
    }

    /// The same machine after a power failure at this moment. `seed` decides which unsynced sectors
    /// and unflushed rows survive.
    pub fn crashed(&self, seed: u64) -> Machine {
        let mut random = Random(seed);
        // Retry if a checkpoint completes between capturing the engine and the log disk. The log
        // could otherwise have purged entries that the engine image does not yet contain.
        let (engine, disk) = loop {
            let before = self.engine.durable_position();
            let flushed = if random.one_in(2) { 0 } else { random.below(5) as usize };
            let engine = self.engine.crash_in_checkpoint(flushed);
            let disk = match random.below(4) {
                0 => self.disk.crash_losing_all(),
                1 => self.disk.killed(),
                _ => self.disk.crash(random.next()),
            };
            if self.engine.durable_position() == before {
                break (engine, disk);
            }
        };
        Machine {
            disk,
            engine: Arc::new(engine),
            wall: Arc::new(AtomicU64::new(self.wall.load(Ordering::SeqCst))),
            no_room: Arc::default(),
            throttle: self.throttle.clone(),
            ..*self
        }
    }

    pub fn open_log(&self) -> Log {
        let options = LogOptions {
            segment_bytes: self.segment_bytes,
            cache_bytes: 4 << 10,
            idle_mark: Duration::from_secs(600),
            ..LogOptions::default()
        };
        Log::open(Arc::new(self.disk.clone()), options).unwrap()
    }

    /// Like [`Machine::crashed`], but no unsynced data survives.
    pub fn crashed_losing_all(&self) -> Machine {
        Machine {
            disk: self.disk.crash_losing_all(),
            engine: Arc::new(self.engine.crash()),
            ..self.crashed(0)
        }
    }

    /// Blocks subsequent syncs until they are released.
    pub fn hold_syncs(&self) -> HeldSyncs {
        let held = HeldSyncs::default();
        let gate = held.clone();
        self.disk.on_sync(move |_| {
            // The recycler prepares segments at any time. Only the syncs of entries count.
            if std::thread::current().name() != Some("log-recycler") {
                gate.reached.fetch_add(1, Ordering::SeqCst);
            }
            let (released, changed) = &*gate.gate;
            let guard = released.lock().unwrap();
            drop(changed.wait_while(guard, |released| !*released).unwrap());
        });
        held
    }

    /// Starts a cohort with this machine's data.
    pub async fn start(&self) -> Cohort {
        self.try_start_with(self.open_log()).await.unwrap()
    }

    pub async fn try_start_with(&self, log: Log) -> Result<Cohort, RequestError> {
        let (wall, no_room) = (self.wall.clone(), self.no_room.clone());
        let options = CohortOptions {
            versions: Default::default(),
            group: RaftGroupId::FIRST,
            me: ME,
            founder: true,
            is_importer: self.is_importer,
            log: log.group(1),
            drives: Arc::new(OneStore(self.clone())),
            peers: Arc::new(NoPeers),
            timing: Timing::default(),
            throttle: self.throttle.clone(),
            heartbeats_from: Instant::now(),
            suspend_clock: None,
            confirm_reads: false,
            run: RUNS.fetch_add(1, Ordering::Relaxed),
            wall: Arc::new(move || wall.load(Ordering::SeqCst)),
            room: Arc::new(move |_| match no_room.load(Ordering::SeqCst) {
                true => Err("the test says so".to_owned()),
                false => Ok(()),
            }),
            entries_in_flight_max: 2,
            overlap_from: 0,
            waiting_max: 1000,
            queue_max: self.queue_max,
            scans_at_once: Arc::new(tokio::sync::Semaphore::new(2)),
            look_ups: skein_cohort::LookUpPool::new(skein_model::memory::MemoryBudget::new(0)),
            change_logs_bytes_max: 1 << 20,
            scans_kept_for: skein_cohort::KEPT_FOR,
            checkpoint_log_bytes: self.checkpoint_log_bytes,
        };
        let cohort = Cohort::open(options).await?;
        cohort.initialise(&BTreeSet::from([ME])).await?;
        cohort.leads().await?;
        Ok(cohort)
    }

    /// Captures a crash image at every subsequent sync of the log disk, together with the number of
    /// events that the journal held just before the sync.
    pub fn keep_crashes(&self, seed: u64, journal: &Journal) -> Crashes {
        let crashes = Crashes::default();
        let (kept, machine, journal) = (crashes.clone(), self.clone(), journal.clone());
        let count = AtomicU64::new(0);
        self.disk.on_sync(move |_| {
            let number = count.fetch_add(1, Ordering::SeqCst);
            let seen = journal.len();
            let crashed = machine.crashed(seed.wrapping_mul(1_000_003).wrapping_add(number));
            kept.images.lock().unwrap().push((crashed, seen));
        });
        crashes
    }
}

/// The drives of a machine with a single store, which is never replaced.
struct OneStore(Machine);

impl Drives for OneStore {
    fn log_disk(&self) -> Arc<dyn Disk> {
        Arc::new(self.0.disk.clone())
    }

    fn small_files(&self) -> Arc<dyn Disk> {
        self.log_disk()
    }

    fn groups(&self) -> Result<Vec<RaftGroupId>, DrivesError> {
        Ok(vec![RaftGroupId::FIRST])
    }

    fn open(&self, _group: RaftGroupId) -> Result<Arc<dyn Engine>, DrivesError> {
        Ok(self.0.engine.clone())
    }

    fn stage(&self, group: RaftGroupId) -> Result<Arc<dyn Engine>, DrivesError> {
        Err(DrivesError::NotStaged { group })
    }

    fn promote(&self, group: RaftGroupId) -> Result<(), DrivesError> {
        Err(DrivesError::NotStaged { group })
    }

    fn replica_record(&self, _group: RaftGroupId) -> Result<Option<ReplicaRecord>, DrivesError> {
        Ok(Some(ReplicaRecord::Exists(ReplicaId::of_store(ME.store))))
    }

    fn record_replica(&self, group: RaftGroupId, _replica_id: ReplicaId) -> Result<(), DrivesError> {
        Err(DrivesError::NotStaged { group })
    }

    fn record_removal(&self, group: RaftGroupId) -> Result<(), DrivesError> {
        Err(DrivesError::NotStaged { group })
    }

    fn remove(&self, group: RaftGroupId) -> Result<(), DrivesError> {
        Err(DrivesError::NotStaged { group })
    }

    fn stats(&self) -> EngineStats {
        self.0.engine.stats()
    }

    fn set_memory(&self, _cache_bytes: u64, _write_buffer_bytes: u64) {}

    fn check_place(&self) -> Result<(), String> {
        Ok(())
    }

    fn free_bytes(&self) -> std::io::Result<u64> {
        Ok(u64::MAX)
    }
}

/// The crash images captured by [`Machine::keep_crashes`].
#[derive(Clone, Default)]
pub struct Crashes {
    images: Arc<Mutex<Vec<(Machine, usize)>>>,
}

impl Crashes {
    pub fn take(&self) -> Vec<(Machine, usize)> {
        std::mem::take(&mut *self.images.lock().unwrap())
    }
}

/// A handle to blocked syncs; see [`Machine::hold_syncs`].
#[derive(Clone, Default)]
pub struct HeldSyncs {
    reached: Arc<AtomicU64>,
    gate: Arc<(Mutex<bool>, Condvar)>,
}

impl HeldSyncs {
    /// Returns once a sync is waiting.
    pub async fn reached(&self) {
        until("a sync is blocked", || self.reached.load(Ordering::SeqCst) != 0).await;
    }

    /// Unblocks all current and future syncs.
    pub fn release(&self) {
        *self.gate.0.lock().unwrap() = true;
        self.gate.1.notify_all();
    }
}

pub fn json(text: &str) -> Value {
    Value { content_type: ContentType::Json, bytes: Bytes::from(format!("\"{text}\"")) }
}

pub fn id(number: u64) -> TxId {
    TxId::from_be_bytes(&number.to_be_bytes())
}

pub fn op(key: &str, op: WriteOp) -> RowOp {
    RowOp::new(TABLE, Bytes::copy_from_slice(key.as_bytes()), op)
}

/// An unconditional transaction with a client-chosen ID.
pub fn tx(number: u64, ops: Vec<RowOp>) -> Transaction {
    Transaction { id: id(number), id_from_client: true, condition: None, author: None, ops }
}

/// A transaction that writes one row.
pub fn put(number: u64, key: &str, value: &str) -> Transaction {
    tx(number, vec![op(key, WriteOp::Update(json(value)))])
}
