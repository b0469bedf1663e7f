//! A test harness with several peers' catalogs and a simulated network.

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use skein_catalog::{Catalog, CatalogLink, CatalogOptions, CatalogState, LinkError};
use skein_model::splitmix::mix;
use skein_model::{Cohort, ContentType, HostId, RaftGroupId, StoreId, Value};
use skein_raft::{GroupOptions, MessageOrder, PeerError, Peers, ReplicaAddr, Timing};
use skein_storage::disk::MemDisk;
use skein_storage::log::{Log, LogOptions};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// The message latency.
const DELAY: Duration = Duration::from_millis(1);

#[derive(Default)]
pub struct Net {
    up: Mutex<BTreeMap<HostId, (StoreId, Catalog)>>,
    /// The sender and receiver pairs for which messages are dropped.
    cut: Mutex<BTreeSet<(HostId, HostId)>>,
    /// Hosts that a bootstrapped cell does not admit.
    turned_away: Mutex<BTreeSet<HostId>>,
}

impl Net {
    fn up(&self) -> MutexGuard<'_, BTreeMap<HostId, (StoreId, Catalog)>> {
        self.up.lock().unwrap()
    }

    fn is_cut(&self, from: HostId, to: HostId) -> bool {
        self.cut.lock().unwrap().contains(&(from, to))
    }

    /// Delivers a message after the delay. `None` if it is lost.
    async fn carry(&self, from: HostId, to: HostId) -> Option<(StoreId, Catalog)> {
        tokio::time::sleep(DELAY).await;
        if self.is_cut(from, to) { None } else { self.up().get(&to).cloned() }
    }

    pub fn turn_away(&self, host: u64) {
        self.turned_away.lock().unwrap().insert(HostId(host));
    }

    pub fn cut_one_way(&self, from: u64, to: u64) {
        self.cut.lock().unwrap().insert((HostId(from), HostId(to)));
    }

    pub fn cut(&self, one: u64, others: &[u64]) {
        for other in others {
            self.cut_one_way(one, *other);
            self.cut_one_way(*other, one);
        }
    }

    pub fn heal(&self) {
        self.cut.lock().unwrap().clear();
    }
}

/// The network as one peer sees it.
struct Wire {
    me: ReplicaAddr,
    net: Arc<Net>,
}

impl CatalogLink for Wire {
    fn ask(
        &self,
        to: HostId,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, LinkError>> {
        let (net, from) = (self.net.clone(), self.me.host);
        Box::pin(async move {
            let Some((_, catalog)) = net.carry(from, to).await else {
                return Err(LinkError::NotSent("the test cut it off".into()));
            };
            let response = tokio::time::timeout_at(deadline, catalog.answer(from, body, deadline)).await;
            let response = response.map_err(|_| LinkError::NoResponse("too late".into()))?;
            match net.carry(to, from).await {
                Some(_) => Ok(response),
                None => Err(LinkError::NoResponse("the test lost the response".into())),
            }
        })
    }

    fn reachable(&self) -> Vec<HostId> {
        let up: Vec<HostId> = self.net.up().keys().copied().collect();
        up.into_iter().filter(|host| !self.net.is_cut(self.me.host, *host)).collect()
    }

    fn turned_away(&self) -> Option<String> {
        let away = self.net.turned_away.lock().unwrap().contains(&self.me.host);
        away.then(|| "the test turned it away".to_owned())
    }
}

impl Peers for Wire {
    fn send(&self, to: ReplicaAddr, _group: RaftGroupId, body: Bytes, _order: MessageOrder) {
        let (net, me) = (self.net.clone(), self.me);
        tokio::spawn(async move {
            if let Some((store, catalog)) = net.carry(me.host, to.host).await
                && store == to.store
            {
                catalog.group().handle_message(me, body);
            }
        });
    }

    fn call(
        &self,
        to: ReplicaAddr,
        _group: RaftGroupId,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let (net, me) = (self.net.clone(), self.me);
        Box::pin(async move {
            let catalog = match net.carry(me.host, to.host).await {
                Some((store, catalog)) if store == to.store => catalog,
                Some(_) => return Err(PeerError::Refused("another directory".into())),
                None => return Err(PeerError::Unreachable("the test cut it off".into())),
            };
            let response = tokio::time::timeout_at(deadline, catalog.handle_request(me, body)).await;
            let response = response.map_err(|_| PeerError::NoResponse("too late".into()))?;
            let response = response.map_err(|error| PeerError::Refused(error.to_string()))?;
            match net.carry(to.host, me.host).await {
                Some(_) => Ok(response),
                None => Err(PeerError::NoResponse("the test lost the response".into())),
            }
        })
    }

    fn fetch(
        &self,
        from: ReplicaAddr,
        _group: RaftGroupId,
        body: Bytes,
    ) -> BoxStream<'static, Result<Bytes, PeerError>> {
        let (net, me) = (self.net.clone(), self.me);
        let stream = async move {
            match net.carry(me.host, from.host).await {
                Some((_, catalog)) => catalog.handle_fetch(me, body),
                None => {
                    let error = PeerError::Unreachable("the test cut it off".into());
                    futures_util::stream::iter([Err(error)]).boxed()
                }
            }
        };
        futures_util::stream::once(stream).flatten().boxed()
    }
}

/// The persistent state of a stopped peer.
#[derive(Clone)]
pub struct Disks {
    pub files: MemDisk,
    pub log: MemDisk,
    pub store: StoreId,
}

struct Running {
    catalog: Catalog,
    disks: Disks,
    driver: JoinHandle<()>,
    gossip: JoinHandle<()>,
}

#[derive(Default)]
pub struct World {
    pub net: Arc<Net>,
    running: BTreeMap<u64, Running>,
    /// Counts peer starts, so that each gets a different random seed and does not reuse earlier
    /// request IDs.
    starts: u64,
}

pub fn soon() -> Instant {
    within(20)
}

pub fn within(seconds: u64) -> Instant {
    Instant::now() + Duration::from_secs(seconds)
}

pub fn settled(hosts: &[u64]) -> Cohort {
    Cohort::Settled { hosts: hosts.iter().copied().map(HostId).collect() }
}

impl World {
    /// Creates peers with the given IDs. Peer N has directory ID 100 + N.
    pub async fn of(hosts: &[u64]) -> World {
        let mut world = World::default();
        for host in hosts {
            world.start(*host, World::fresh(100 + host)).await;
        }
        world
    }

    /// Starts the given peers and bootstraps a cell with a single cohort that includes all of them.
    pub async fn bootstrapped(hosts: &[u64]) -> World {
        let world = World::of(hosts).await;
        world.at(hosts[0]).put_atlas(None, vec![settled(hosts)], None, soon()).await.unwrap();
        world
    }

    pub fn fresh(store: u64) -> Disks {
        Disks { files: MemDisk::new(), log: MemDisk::new(), store: StoreId(store) }
    }

    pub async fn start(&mut self, host: u64, disks: Disks) {
        let options = LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() };
        let (log, driver) = Log::open_with_manual_driver(Arc::new(disks.log.clone()), options).unwrap();
        let work = Arc::new(Notify::new());
        let wake = work.clone();
        driver.on_work(move || wake.notify_one());
        let driver = tokio::spawn(async move {
            while !driver.has_ended() {
                work.notified().await;
                while driver.round() {}
            }
        });
        let me = ReplicaAddr { store: disks.store, host: HostId(host) };
        let wire = Arc::new(Wire { me, net: self.net.clone() });
        self.starts += 1;
        let draws = AtomicU64::new(mix(self.starts));
        let options = CatalogOptions {
            versions: Default::default(),
            files: Arc::new(disks.files.clone()),
            log: log.group(RaftGroupId::CATALOG.0),
            group: group_options(me, wire.clone()),
            link: wire,
            random: Arc::new(move || mix(draws.fetch_add(0x9E37_79B9_7F4A_7C15, Ordering::Relaxed))),
        };
        let catalog = Catalog::open(options).await.unwrap();
        self.net.up().insert(HostId(host), (disks.store, catalog.clone()));
        let gossip = tokio::spawn(gossip(self.net.clone(), HostId(host), catalog.clone()));
        self.running.insert(host, Running { catalog, disks, driver, gossip });
    }

    pub fn at(&self, host: u64) -> &Catalog {
        &self.running[&host].catalog
    }

    pub fn is_up(&self, host: u64) -> bool {
        self.running.contains_key(&host)
    }

    pub fn state(&self, host: u64) -> Arc<CatalogState> {
        self.at(host).state().borrow().clone()
    }

    /// Stops a peer abruptly. `keep` decides what is left on its disks.
    async fn end(&mut self, host: u64, keep: impl FnOnce(&Disks) -> Disks) -> Disks {
        let running = self.running.remove(&host).unwrap();
        self.net.up().remove(&HostId(host));
        let disks = keep(&running.disks);
        running.gossip.abort();
        // Closing may still write to the original disks, which is harmless because they are not
        // used again.
        running.catalog.close().await;
        running.driver.abort();
        disks
    }

    /// Simulates a power failure, in which unsynced data may be lost.
    pub async fn crash(&mut self, host: u64, seed: u64) -> Disks {
        let crashed = |disks: &Disks| Disks {
            files: disks.files.crash(seed),
            log: disks.log.crash(!seed),
            store: disks.store,
        };
        self.end(host, crashed).await
    }

    pub async fn restart(&mut self, host: u64, seed: u64) {
        let disks = self.crash(host, seed).await;
        self.start(host, disks).await;
    }

    /// Waits until a peer's state satisfies a condition.
    pub async fn until(&self, host: u64, what: impl FnMut(&Arc<CatalogState>) -> bool) -> Arc<CatalogState> {
        let mut state = self.at(host).state();
        let seen = tokio::time::timeout(Duration::from_secs(30), state.wait_for(what)).await;
        seen.expect("in time").unwrap().clone()
    }
}

fn group_options(me: ReplicaAddr, peers: Arc<dyn Peers>) -> GroupOptions {
    GroupOptions {
        me,
        replica_id: skein_model::ReplicaId::of_store(me.store),
        group: RaftGroupId::CATALOG,
        peers,
        timing: Timing::default(),
        seed: me.store.0,
        checkpoint_log_bytes: 1 << 20,
        throttle: None,
        heartbeats_from: Instant::now(),
        suspend_clock: None,
        confirm_reads: false,
        on_failure: Arc::new(|_| {}),
    }
}

/// Simulates gossip: notifies all peers of newer versions, and of the version that each host uses.
async fn gossip(net: Arc<Net>, me: HostId, catalog: Catalog) {
    loop {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let others: Vec<(HostId, Catalog)> = {
            let up = net.up();
            let near = |host: &HostId| !net.is_cut(*host, me);
            up.iter().filter(|(host, _)| near(host)).map(|(host, (_, c))| (*host, c.clone())).collect()
        };
        for (host, other) in others {
            let summary = other.summary();
            catalog.saw(host, summary.version);
            if catalog.summary().version < summary.version {
                // Errors are retried shortly. A persistent failure is caught by the test's catalog
                // assertions.
                let _ = catalog.catch_up(&summary, &[host], within(1)).await;
            }
        }
    }
}

/// A JSON value.
pub fn value(text: &str) -> Value {
    Value { content_type: ContentType::Json, bytes: Bytes::copy_from_slice(text.as_bytes()) }
}
