//! Test helpers for starting, stopping and querying peers.

use bytes::Bytes;
use skein_api::status::Health;
use skein_cell::{
    Cell, CellOptions, CopyRate, MemoryBudget, RequestError, ScanRequest, ScanWindow, TxOutcome,
};
use skein_model::{
    CellId, Cohort, ContentType, HostId, Order, Pick, RowOp, Slice, StoreId, TableId, Transaction, TxClock,
    Value, WriteOp,
};
use skein_storage::drives::{Drives, MemDrives};
use skein_transport::memory::MemoryNetwork;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::Instant;

pub const TABLE: TableId = TableId(1);
/// The timeout for test operations, which is longer than any successful operation takes.
const PATIENCE: Duration = Duration::from_secs(60);

/// A scan of the latest version of every row, as of the given timestamp or the current time.
pub fn whole_table(until: Option<TxClock>) -> ScanRequest {
    ScanRequest {
        table: TABLE,
        window: ScanWindow { pick: Pick::Latest, since: TxClock::ZERO, until },
        key: Bytes::new(),
        time: TxClock::MAX,
        end: None,
        slice: Slice::ALL,
        order: Order::Ascending,
        keys_only: false,
    }
}

pub fn soon() -> Instant {
    Instant::now() + PATIENCE
}

pub fn key(n: usize) -> String {
    format!("key {n:05}")
}

/// Builds cohorts from lists of hosts.
pub fn hosts(cohorts: &[&[u64]]) -> Vec<Cohort> {
    cohorts
        .iter()
        .map(|hosts| Cohort::Settled { hosts: hosts.iter().copied().map(HostId).collect() })
        .collect()
}

/// The true time, in microseconds since the Unix epoch.
pub fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros() as u64
}

fn addr(host: u64) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host as u8], 6278))
}

pub struct Peers {
    network: MemoryNetwork,
    drives: BTreeMap<u64, (StoreId, MemDrives)>,
    cells: BTreeMap<u64, Cell>,
    /// The network handle for each running host.
    plugs: BTreeMap<u64, MemoryNetwork>,
    /// How far ahead each host's clock is, in microseconds.
    clocks: BTreeMap<u64, Arc<AtomicI64>>,
    /// The copy rate for newly started peers.
    pub copy_rate: CopyRate,
    /// See [`CellOptions::change_logs_bytes_max`].
    pub change_logs_bytes_max: usize,
    pub log_segment_bytes: u64,
    pub checkpoint_log_bytes: u64,
    /// The memory budget for newly started peers.
    pub memory: MemoryBudget,
}

impl Peers {
    pub fn new() -> Peers {
        Peers {
            network: MemoryNetwork::new(),
            drives: BTreeMap::new(),
            cells: BTreeMap::new(),
            plugs: BTreeMap::new(),
            clocks: BTreeMap::new(),
            copy_rate: CopyRate::default(),
            change_logs_bytes_max: 64 << 20,
            log_segment_bytes: 4 << 20,
            checkpoint_log_bytes: 96 << 20,
            memory: MemoryBudget::new(64 << 20),
        }
    }

    pub fn cell(&self, host: u64) -> &Cell {
        &self.cells[&host]
    }

    async fn open(&mut self, host: u64, solo: bool) {
        // The first host is the seed for all other hosts. It initially has no seed addresses of its
        // own, but uses the second host after a restart.
        let others: &[u64] = if self.drives.is_empty() { &[] } else { &[1, 2] };
        let (store, drives) =
            self.drives.entry(host).or_insert_with(|| (StoreId(100 + host), MemDrives::new())).clone();
        let plug = self.network.plug();
        self.plugs.insert(host, plug.clone());
        let clock = self.clocks.entry(host).or_default().clone();
        let options = CellOptions {
            solo,
            wall: Arc::new(move || now().saturating_add_signed(clock.load(Ordering::Relaxed))),
            store,
            peer_addr: Some(addr(host)),
            hail: others.iter().map(|other| (HostId(*other), addr(*other).to_string())).collect(),
            network: Arc::new(plug),
            drives: Some(Arc::new(drives)),
            log_segment_bytes: self.log_segment_bytes,
            checkpoint_log_bytes: self.checkpoint_log_bytes,
            memory: self.memory.clone(),
            disk_reserve_bytes: 0,
            copy_rate: self.copy_rate,
            change_logs_bytes_max: self.change_logs_bytes_max,
            share_http_addr: format!("host-{host}:7070"),
            ..CellOptions::new(PathBuf::from("nowhere"), HostId(host), CellId(77))
        };
        let cell = Cell::open(options).await.unwrap();
        self.cells.insert(host, cell);
    }

    /// Sets a host's clock ahead by this many microseconds.
    pub fn set_clock(&mut self, host: u64, ahead: i64) {
        self.clocks.entry(host).or_default().store(ahead, Ordering::Relaxed);
    }

    pub async fn start(&mut self, host: u64) {
        self.open(host, false).await;
    }

    pub async fn start_solo(&mut self, host: u64) {
        self.open(host, true).await;
    }

    /// Starts hosts 1 to `count` and waits until they have discovered each other.
    pub async fn start_all(&mut self, count: u64) {
        for host in 1..=count {
            self.start(host).await;
        }
        self.until_met(count as usize).await;
    }

    /// Kills the peer, discarding any unsynced data on its drives.
    pub async fn kill(&mut self, host: u64) {
        // Disconnect the peer first, because anything that it syncs after this point will be
        // missing when it restarts.
        self.plugs[&host].pull();
        let (_, drives) = self.drives.get_mut(&host).unwrap();
        let left = drives.crash(host);
        let cell = self.cells.remove(&host).unwrap();
        cell.shutdown(Duration::from_millis(1)).await;
        *drives = left;
    }

    pub async fn restart(&mut self, host: u64) {
        self.stop_one(host).await;
        self.start(host).await;
    }

    /// Shuts the peer down gracefully, as on SIGTERM.
    pub async fn stop_one(&mut self, host: u64) {
        let cell = self.cells.remove(&host).unwrap();
        cell.admin().step_down(Duration::from_secs(3)).await;
        cell.shutdown(Duration::from_secs(10)).await;
    }

    /// Each cohort's term, as seen by this peer's replicas.
    pub fn terms(&self, host: u64) -> Vec<u64> {
        let replicas = self.cell(host).monitor().replicas();
        replicas.iter().map(|(_, cohort)| cohort.leader().borrow().term).collect()
    }

    /// Waits until leadership has been stable for three seconds, which is longer than both a lease
    /// and the leader placement check interval. On a busy machine a leader may lose an occasional
    /// election, but with a recurring fault, leadership never stays stable for that long.
    pub async fn until_leaders_stay(&self, why: &str) {
        for _ in 0..10 {
            let terms = self.terms(1);
            tokio::time::sleep(Duration::from_secs(3)).await;
            if self.terms(1) == terms {
                return;
            }
        }
        panic!("leaders go on changing: {why}");
    }

    /// Wipes the host's disk, so that the host restarts with a new data directory.
    pub fn wipe(&mut self, host: u64) {
        self.drives.insert(host, (StoreId(1000 + host), MemDrives::new()));
    }

    pub async fn stop(self) {
        for cell in self.cells.values() {
            cell.shutdown(Duration::from_secs(2)).await;
        }
    }

    /// The number of files in the host's log.
    pub fn log_files(&self, host: u64) -> usize {
        self.drives[&host].1.log_disk().list().unwrap().len()
    }

    /// The number of stores on the host.
    pub fn stores(&self, host: u64) -> usize {
        self.drives[&host].1.groups().unwrap().len()
    }

    pub async fn until(&self, what: &str, done: impl Fn(&Peers) -> bool) {
        let until = Instant::now() + PATIENCE;
        while !done(self) {
            assert!(Instant::now() < until, "not within {PATIENCE:?}: {what}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until every peer knows of `count` peers, including itself.
    pub async fn until_met(&self, count: usize) {
        self.until("the peers have met", |peers| {
            peers.cells.values().all(|cell| {
                let known = cell.monitor().peers();
                let up = |peer: &&skein_api::status::PeerStatus| {
                    peer.health == Health::Healthy && peer.http_addr.is_some() && peer.connected
                };
                count <= known.iter().filter(up).count()
            })
        })
        .await;
    }

    pub async fn until_settled(&self, host: u64) {
        self.until("the atlas is settled", |peers| peers.cell(host).atlas().is_settled()).await;
    }

    /// Waits until the per-host leader counts, in host order, satisfy a condition.
    pub async fn until_leads(&self, what: &str, done: impl Fn(&[u32]) -> bool) {
        let until = Instant::now() + PATIENCE;
        loop {
            let status = self.cell(1).monitor().status(soon()).await;
            let leads: Vec<u32> = status.peers.iter().map(|peer| peer.leads).collect();
            if done(&leads) {
                return;
            }
            assert!(Instant::now() < until, "not within {PATIENCE:?}: {what}; last {leads:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    pub async fn until_voters(&self, host: u64, count: usize) {
        let until = Instant::now() + PATIENCE;
        loop {
            let status = self.cell(host).monitor().status(soon()).await;
            if status.cohorts[0].replicas.iter().filter(|it| it.votes).count() == count {
                return;
            }
            assert!(Instant::now() < until, "not within {PATIENCE:?}: {count} voters; last {status:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until a wiped host's new data directory is a voter in both the first cohort and the
    /// catalog.
    pub async fn until_votes_again(&self, host: u64, other: u64) {
        let until = Instant::now() + PATIENCE;
        let store = self.drives[&host].0;
        loop {
            let status = self.cell(other).monitor().status(soon()).await;
            let rows = status.cohorts[0].replicas.iter().any(|it| it.votes && it.store == store);
            let voters = self.cell(other).catalog().info().voters;
            // During joint consensus, the lost directory still counts towards the quorum.
            let is_replaced = status.cohorts[0].replicas.len() == 3;
            if rows && is_replaced && voters.len() == 3 && voters.iter().any(|it| it.store == store) {
                return;
            }
            assert!(Instant::now() < until, "{host} has no vote; last {status:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until this member sees `count` voters in the catalog group.
    pub async fn until_catalog_voters(&self, member: u64, count: usize) {
        let until = Instant::now() + PATIENCE;
        // A joint configuration still needs a majority of the old voters.
        let catalog = self.cell(member).catalog();
        while catalog.info().voters.len() != count || catalog.group().status().changing {
            assert!(Instant::now() < until, "last {:?}", self.cell(member).catalog().info());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// The first cohort's leader, as seen by this peer.
    pub async fn leader(&self, host: u64) -> u64 {
        let until = Instant::now() + PATIENCE;
        loop {
            if let Some(leader) = self.cell(host).monitor().status(soon()).await.cohorts[0].leader {
                return leader.0;
            }
            assert!(Instant::now() < until, "there is no leader");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// The catalog leader as seen by this peer, ignoring the host given in `not`.
    pub async fn catalog_leader(&self, host: u64, not: Option<u64>) -> u64 {
        let until = Instant::now() + PATIENCE;
        loop {
            let leader = self.cell(host).monitor().status(soon()).await.catalog.leader.map(|leader| leader.0);
            if let Some(leader) = leader.filter(|leader| Some(*leader) != not) {
                return leader;
            }
            assert!(Instant::now() < until, "the catalog has no leader; last reported: {leader:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    pub async fn put_atlas(&self, host: u64, cohorts: &[&[u64]]) {
        let until = Instant::now() + PATIENCE;
        // Retry, because hosts that have discovered each other may not have joined the cell yet.
        while let Err(error) = self.cell(host).admin().put_atlas(hosts(cohorts), None, soon()).await {
            assert!(Instant::now() < until, "{error}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    pub fn update(cell: &Cell, keys: &[String], text: &str) -> Transaction {
        let value = Value { content_type: ContentType::Json, bytes: Bytes::copy_from_slice(text.as_bytes()) };
        let op = |key: &String| RowOp {
            table: TABLE,
            key: Bytes::copy_from_slice(key.as_bytes()),
            op: WriteOp::Update(value.clone()),
            expect: Vec::new(),
            or_skip: false,
            ttl: None,
            keeps_ttl: false,
            origin: None,
            fence: 0,
            attached: Vec::new(),
        };
        let ops: Vec<RowOp> = keys.iter().map(op).collect();
        Transaction { id: cell.draw_tx_id(&ops), id_from_client: false, condition: None, author: None, ops }
    }

    pub async fn put_many(&self, host: u64, keys: &[String]) -> Result<TxOutcome, RequestError> {
        let cell = self.cell(host);
        cell.write(Self::update(cell, keys, "1"), soon()).await
    }

    /// Writes a row through a peer.
    pub async fn put(&self, host: u64, key: &str, text: &str) -> TxClock {
        let cell = self.cell(host);
        let tx = Self::update(cell, &[key.to_owned()], text);
        match cell.write(tx, soon()).await {
            Ok(TxOutcome::Committed(time)) => time,
            other => panic!("{key} through {host}: {other:?}"),
        }
    }

    /// Reads a row through a peer.
    pub async fn get(&self, host: u64, key: &str) -> Option<(TxClock, Bytes)> {
        let key = Bytes::copy_from_slice(key.as_bytes());
        let read = self.cell(host).read(TABLE, key, None, Instant::now() + PATIENCE).await;
        let read = read.unwrap_or_else(|error| panic!("through {host}: {error:?}"));
        read.value.map(|value| (read.time, value.bytes))
    }

    /// Scans a slice through a peer with the given batch size, and returns the keys.
    pub async fn scan(&self, host: u64, nslices: u64, slice: u64, batch: usize) -> Vec<String> {
        let slice = Slice::new(slice as i64, nslices as i64).unwrap();
        let request = ScanRequest { slice, ..whole_table(None) };
        let mut scan = self.cell(host).scan(request, soon()).await.unwrap();
        let mut keys = Vec::new();
        loop {
            let rows = scan.next(batch, 1 << 20).await.unwrap();
            if rows.is_empty() {
                return keys;
            }
            keys.extend(rows.into_iter().map(|row| String::from_utf8(row.key.to_vec()).unwrap()));
        }
    }
}

/// A JSON value.
pub fn value(text: &str) -> Value {
    Value { content_type: ContentType::Json, bytes: Bytes::copy_from_slice(text.as_bytes()) }
}
