//! A test cluster that starts, kills and waits for replicas while continuously checking invariants.
//!
//! Time is virtual: it is paused while any task or disk has work to do, and then jumps to the next
//! timer. Results are therefore independent of system load.

use crate::machine::{ListMachine, Store};
use crate::net::Net;
use bytes::Bytes;
use skein_model::{HostId, RaftGroupId, ReplicaId, StoreId};
use skein_raft::ReplicaAddr;
use skein_raft::{Group, GroupOptions, ProposalResult, Throttle, Timing};
use skein_storage::disk::MemDisk;
use skein_storage::log::{Log, LogOptions};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

pub const GROUP: RaftGroupId = RaftGroupId(1);
const STEP: Duration = Duration::from_millis(5);

/// A seeded pseudorandom number generator (SplitMix64).
#[derive(Default, Clone)]
pub struct Rng(u64);

impl Rng {
    pub fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    pub fn next(&mut self) -> u64 {
        skein_model::splitmix::next(&mut self.0)
    }

    pub fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }
}

/// The host state that survives a process restart.
struct Host {
    replica: ReplicaAddr,
    replica_id: ReplicaId,
    disk: MemDisk,
    store: Store,
    /// While this is set, syncs do not return.
    hangs: Arc<AtomicBool>,
    running: Option<Running>,
}

/// A running replica process.
struct Running {
    group: Group<ListMachine>,
    /// Writes and syncs the log.
    driver: JoinHandle<()>,
}

/// The results of proposals.
#[derive(Default)]
pub struct Fates {
    pub applied: BTreeSet<u64>,
    pub refused: BTreeSet<u64>,
    pub unknown: BTreeSet<u64>,
}

pub struct Cluster {
    pub net: Net,
    pub rng: Rng,
    hosts: BTreeMap<HostId, Host>,
    pub fates: Arc<Mutex<Fates>>,
    next_command: u64,
    stores: u64,
    pub checkpoint_log_bytes: u64,
    pub throttle: Option<Arc<dyn Throttle>>,
    /// Whether followers batch entries before applying them. Derived from the seed, so that both
    /// modes are tested.
    lagging: bool,
    /// The observed leader of each term.
    led: BTreeMap<u64, StoreId>,
}

/// Runs a scenario in virtual time on one thread.
pub fn story<F: Future<Output = ()>>(tell: impl FnOnce() -> F) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(tell());
}

/// The number of seeds for a seeded scenario.
pub fn seeds(few: u64) -> std::ops::Range<u64> {
    let count = std::env::var("SKEIN_SEEDS").ok().and_then(|text| text.parse().ok()).unwrap_or(few);
    0..count
}

impl Cluster {
    /// Starts these hosts without bootstrapping the group.
    pub async fn of(hosts: u64, seed: u64) -> Cluster {
        let mut cluster = Cluster {
            net: Net::new(seed),
            rng: Rng::new(seed ^ 0xC0FFEE),
            hosts: BTreeMap::new(),
            fates: Arc::default(),
            next_command: 0,
            stores: 100,
            checkpoint_log_bytes: 64 << 20,
            throttle: None,
            lagging: seed % 2 == 1,
            led: BTreeMap::new(),
        };
        for host in 1..=hosts {
            cluster.add(HostId(host)).await;
        }
        cluster
    }

    /// Starts these hosts as voters, and waits for a leader.
    pub async fn founded(hosts: u64, seed: u64) -> Cluster {
        let mut cluster = Cluster::of(hosts, seed).await;
        let all = cluster.replicas(1..=hosts);
        for replica in &all {
            cluster.group(replica.host).initialise(&all).await.unwrap();
        }
        cluster.leader().await;
        cluster
    }

    /// Adds a host with an empty disk.
    pub async fn add(&mut self, host: HostId) {
        self.stores += 1;
        let replica = ReplicaAddr { store: StoreId(self.stores), host };
        let (disk, store) = (MemDisk::new(), self.empty_store());
        let replica_id = ReplicaId::of_store(replica.store);
        self.hosts
            .insert(host, Host { replica, replica_id, disk, store, hangs: Arc::default(), running: None });
        self.start(host).await;
    }

    fn empty_store(&self) -> Store {
        let store = Store::default();
        store.may_lag.store(self.lagging, Ordering::SeqCst);
        store
    }

    pub async fn start(&mut self, host: HostId) {
        let seed = self.rng.next();
        let it = self.hosts.get_mut(&host).unwrap();
        let options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
        let (log, driver) = Log::open_with_manual_driver(Arc::new(it.disk.clone()), options).unwrap();
        let work = Arc::new(Notify::new());
        let bell = work.clone();
        driver.on_work(move || bell.notify_one());
        let (mut rng, hangs) = (Rng::new(seed), it.hangs.clone());
        let driver = tokio::spawn(async move {
            loop {
                work.notified().await;
                while driver.write() {
                    tokio::time::sleep(Duration::from_micros(200 + rng.below(2000))).await;
                    while hangs.load(Ordering::SeqCst) {
                        tokio::time::sleep(STEP).await;
                    }
                    driver.sync();
                }
            }
        });
        let machine = Arc::new(ListMachine::open(it.store.clone()));
        let options = GroupOptions {
            me: it.replica,
            replica_id: it.replica_id,
            group: GROUP,
            peers: self.net.end_of(it.replica),
            timing: Timing::default(),
            seed,
            checkpoint_log_bytes: self.checkpoint_log_bytes,
            throttle: self.throttle.clone(),
            heartbeats_from: tokio::time::Instant::now(),
            suspend_clock: None,
            confirm_reads: false,
            on_failure: Arc::new(|_| {}),
        };
        let group = Group::open(log.group(GROUP.0), machine, options).await.unwrap();
        self.net.plug_in(it.replica, group.clone());
        it.running = Some(Running { group, driver });
    }

    /// Kills the process. Unsynced data is lost.
    pub async fn kill(&mut self, host: HostId) {
        let seed = self.rng.next();
        let it = self.hosts.get_mut(&host).unwrap();
        let Running { group, driver } = it.running.take().unwrap();
        self.net.unplug(it.replica);
        it.disk = it.disk.crash(seed);
        // Later writes go to a disk that is no longer used.
        group.close().await;
        driver.abort();
    }

    /// Blocks or unblocks syncs on a host's disk.
    pub fn hang(&self, host: HostId, on: bool) {
        self.hosts[&host].hangs.store(on, Ordering::SeqCst);
    }

    /// Kills the process and deletes its disk. The host returns with a new replica.
    pub async fn wipe(&mut self, host: HostId) {
        self.kill(host).await;
        self.add(host).await;
    }

    /// Deletes the replica, and starts a new one in its directory.
    pub async fn begin_again(&mut self, host: HostId) {
        self.kill(host).await;
        let (replica_id, store) = (ReplicaId(self.rng.next()), self.empty_store());
        let it = self.hosts.get_mut(&host).unwrap();
        (it.replica_id, it.disk, it.store) = (replica_id, MemDisk::new(), store);
        self.start(host).await;
    }

    pub fn store(&self, host: HostId) -> &Store {
        &self.hosts[&host].store
    }

    pub fn replica(&self, host: u64) -> ReplicaAddr {
        self.hosts[&HostId(host)].replica
    }

    pub fn replicas(&self, hosts: impl IntoIterator<Item = u64>) -> BTreeSet<ReplicaAddr> {
        hosts.into_iter().map(|host| self.replica(host)).collect()
    }

    pub fn group(&self, host: HostId) -> &Group<ListMachine> {
        &self.hosts[&host].running.as_ref().unwrap().group
    }

    pub fn is_up(&self, host: HostId) -> bool {
        self.hosts[&host].running.is_some()
    }

    pub fn up(&self) -> Vec<HostId> {
        self.hosts.keys().copied().filter(|host| self.is_up(*host)).collect()
    }

    /// Advances virtual time by one step.
    pub async fn step(&mut self) {
        tokio::time::sleep(STEP).await;
        self.check();
    }

    /// Checks that at most one replica may serve reads locally, and that each term has one leader.
    fn check(&mut self) {
        let mut holders = Vec::new();
        for host in self.up() {
            let group = self.group(host).clone();
            let role = *group.role().borrow();
            if role.leading {
                let leader = self.led.entry(role.term).or_insert(group.me().store);
                assert_eq!(*leader, group.me().store, "term {} has two leaders", role.term);
                if group.lease_valid(role.term) {
                    holders.push(host);
                }
            }
        }
        assert!(holders.len() <= 1, "two leases at once: {holders:?}");
    }

    pub async fn run(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / STEP.as_millis() {
            self.step().await;
        }
    }

    /// Runs until the condition is true. Returns the elapsed virtual time.
    pub async fn until(&mut self, what: &str, mut so: impl FnMut(&Cluster) -> bool) -> Duration {
        let mut waited = Duration::ZERO;
        while !so(self) {
            self.step().await;
            waited += STEP;
            if Duration::from_secs(60) < waited {
                for host in self.up() {
                    eprintln!("{:?}", self.group(host).status());
                }
                panic!("waited a minute until {what}");
            }
        }
        waited
    }

    /// Runs a future while virtual time advances.
    pub async fn while_stepping<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                () = self.step() => {}
            }
        }
    }

    fn leader_now(&self) -> Option<HostId> {
        self.up().into_iter().find(|host| {
            let group = self.group(*host);
            let role = *group.role().borrow();
            role.leading && group.lease_valid(role.term)
        })
    }

    /// Waits for a leader with a lease.
    pub async fn leader(&mut self) -> HostId {
        self.until("there is a leader", |cluster| cluster.leader_now().is_some()).await;
        self.leader_now().unwrap()
    }

    /// Proposes a command to a replica, provided that the replica considers itself the leader. The
    /// result is recorded later.
    pub async fn propose_to(&mut self, host: HostId) -> u64 {
        let command = self.next_command;
        self.next_command += 1;
        let fates = self.fates.clone();
        let group = self.group(host).clone();
        let term = group.role().borrow().term;
        let bytes = Bytes::copy_from_slice(&command.to_be_bytes());
        group.propose(bytes, term, move |fate| {
            let mut fates = fates.lock().unwrap();
            match fate {
                ProposalResult::Applied { .. } => fates.applied.insert(command),
                ProposalResult::NotWritten { .. } => fates.refused.insert(command),
                ProposalResult::Unknown { .. } => fates.unknown.insert(command),
            };
        });
        command
    }

    /// Proposes to the current leader until this many commands are applied.
    pub async fn write(&mut self, commands: usize) {
        let host = self.leader().await;
        let mut wanted = BTreeSet::new();
        for _ in 0..commands {
            wanted.insert(self.propose_to(host).await);
        }
        let fates = self.fates.clone();
        self.until("the commands are applied", |_| wanted.is_subset(&fates.lock().unwrap().applied)).await;
    }

    /// Waits until these hosts have applied the same entries, and checks that those agree with the
    /// clients' results.
    pub async fn converge(&mut self, hosts: &[HostId]) {
        self.leader().await;
        self.write(1).await;
        self.until("all have applied the same", |cluster| {
            let mut ends = hosts.iter().map(|host| cluster.group(*host).machine().position());
            let first = ends.next().unwrap();
            ends.all(|end| end == first)
        })
        .await;
        let first = self.group(hosts[0]).machine().state().applied;
        for host in hosts {
            assert!(self.group(*host).machine().state().applied == first, "{host} differs");
        }
        let present: Vec<u64> =
            first.iter().map(|(_, _, c)| u64::from_be_bytes(c[..].try_into().unwrap())).collect();
        let set: BTreeSet<u64> = present.iter().copied().collect();
        assert_eq!(set.len(), present.len(), "a command was applied twice");
        let fates = self.fates.lock().unwrap();
        let lost: Vec<_> = fates.applied.difference(&set).collect();
        assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
        let ghosts: Vec<_> = fates.refused.intersection(&set).collect();
        assert!(ghosts.is_empty(), "said not to be written, and is there: {ghosts:?}");
    }

    /// Calls `reconcile` on the current leader until the membership equals `hosts`.
    pub async fn reconcile(&mut self, hosts: impl IntoIterator<Item = u64>) {
        let wanted = self.replicas(hosts);
        for _ in 0..200 {
            if self.reconcile_once(&wanted).await {
                return;
            }
            self.run(Duration::from_millis(100)).await;
        }
        panic!("the members were not brought to {wanted:?}");
    }

    /// Calls `reconcile` on the current leader once. Returns whether the membership equals
    /// `wanted`.
    pub async fn reconcile_once(&mut self, wanted: &BTreeSet<ReplicaAddr>) -> bool {
        let host = self.leader().await;
        let group = self.group(host).clone();
        let wanted = wanted.clone();
        let step = self.while_stepping(async move { group.reconcile(&wanted).await }).await;
        step == Ok(skein_raft::Reconcile::Done)
    }

    pub async fn stop(mut self) {
        for host in self.up() {
            self.kill(host).await;
        }
    }
}
