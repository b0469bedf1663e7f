//! The cells in the `shop` group. Only the first cell writes to `orders`; all cells write to
//! `carts`.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use skein_api::geo::document::{GeoDocument, GeoMember, SharedTable};
use skein_backup::{CellSource, Depth, Job, RestoreOptions, Snapshot, Target};
use skein_cell::{Cell, CellOptions, RequestError, ScanRequest, TxOutcome};
use skein_geo::{Geo, Links};
use skein_model::system_tables::REPLICATED_TOMBSTONES;
use skein_model::{
    CellId, Cohort, ContentType, HostId, Retain, RowOp, TableId, Transaction, TxClock, Value, WriteOp,
};
use skein_storage::rows::Rows;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub const ORDERS: TableId = TableId(1);
pub const CARTS: TableId = TableId(2);
const NAMES: [&str; 4] = ["ams", "nyc", "osl", "syd"];
pub const LOG_SEGMENT_BYTES: u64 = 8 << 20;
const LARGE_BYTES: usize = 4096;

#[derive(Default)]
struct Network {
    cells: BTreeMap<CellId, Geo>,
    cuts: BTreeSet<(CellId, CellId)>,
    drops_large_responses_to: Option<CellId>,
    /// The cell that speaks only the protocol of Skein 0.9 as a source.
    previous_release: Option<CellId>,
    interval_rows_max: Option<usize>,
}

struct TestLinks(CellId, Arc<Mutex<Network>>);

impl Links for TestLinks {
    fn ask<'a>(
        &'a self,
        group: &'a str,
        _: &'a str,
        member: &'a GeoMember,
        request: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, String>> {
        let reach = || {
            let network = self.1.lock().unwrap();
            let cell =
                network.cells.get(&member.cell).filter(|_| !network.cuts.contains(&(self.0, member.cell)));
            cell.cloned().ok_or("the link is cut")
        };
        Box::pin(async move {
            // A request that ends after its version is rejected in that version.
            let is_unknown = self.1.lock().unwrap().previous_release == Some(member.cell) && request[0] != 5;
            let request = if is_unknown { Bytes::from_static(&[5]) } else { request };
            let response = reach()?.answer_link(group, request).await;
            if LARGE_BYTES < response.len() && self.1.lock().unwrap().drops_large_responses_to == Some(self.0)
            {
                return Err("the response was lost".to_owned());
            }
            Ok(reach().map(|_| response)?)
        })
    }

    fn interval_rows_max(&self) -> usize {
        self.1.lock().unwrap().interval_rows_max.unwrap_or(usize::MAX)
    }
}

pub struct World {
    pub cells: Vec<Geo>,
    network: Arc<Mutex<Network>>,
    dirs: Vec<tempfile::TempDir>,
}

impl World {
    /// Opens one cell for each entry in `cohorts`, with that number of cohorts.
    pub async fn open(cohorts: &[usize]) -> World {
        let mut world = World { cells: Vec::new(), network: Arc::default(), dirs: Vec::new() };
        for (id, cohorts) in (0..).map(CellId).zip(cohorts) {
            let dir = tempfile::tempdir().unwrap();
            let cell = world.start(id, dir.path()).await;
            let atlas = vec![Cohort::Settled { hosts: [HostId(1)].into() }; *cohorts];
            cell.admin().put_atlas(atlas, None, soon()).await.unwrap();
            let schema = "table orders { id: 1; }; table carts { id: 2; retain: 1s; };";
            cell.admin().put_schema(schema, None, soon()).await.unwrap();
            world.cells.push(cell);
            world.dirs.push(dir);
        }
        world
    }

    fn options(id: CellId, dir: &Path) -> CellOptions {
        CellOptions {
            disk_reserve_bytes: 0,
            log_segment_bytes: LOG_SEGMENT_BYTES,
            scans_kept_for: Duration::from_millis(500),
            ..CellOptions::new(dir.to_owned(), HostId(1), id)
        }
    }

    async fn start(&self, id: CellId, dir: &Path) -> Geo {
        let options = World::options(id, dir);
        let cell =
            Geo::start(Cell::open(options).await.unwrap(), Arc::new(TestLinks(id, self.network.clone())));
        self.network.lock().unwrap().cells.insert(id, cell.clone());
        // Act as a user, like every HTTP request. A change without a user is taken to come from a
        // link, and returns before it applies to writes.
        cell.with(cell.on_behalf_of("operator"))
    }

    /// Restarts a cell on a fresh copy of its original directory. In effect, the first call takes a
    /// snapshot and later calls roll back to it.
    pub async fn restart_from_snapshot(&mut self, at: usize) {
        let (id, copy) = (self.cells[at].cell(), tempfile::tempdir().unwrap());
        self.network.lock().unwrap().cells.remove(&id);
        self.cells.remove(at).shutdown(Duration::from_secs(60)).await;
        // Background threads may still be deleting files.
        eventually("the directory is copied", async || {
            std::fs::remove_dir_all(&copy).unwrap();
            Command::new("cp").arg("-R").args([self.dirs[at].path(), copy.path()]).status().unwrap().success()
        })
        .await;
        let cell = self.start(id, copy.path()).await;
        self.cells.insert(at, cell);
        self.dirs.push(copy);
    }

    /// Takes a full backup of a cell, and replaces the cell with a new one restored from it.
    pub async fn replace_with_backup(&mut self, at: usize) {
        let backup = self.back_up(at).await;
        self.restore(at, backup).await;
    }

    pub async fn back_up(&self, at: usize) -> Snapshot {
        let target = Target::in_memory();
        let (source, patience) = (CellSource::new(Cell::clone(&self.cells[at])), Duration::from_secs(60));
        let random = || RandomState::new().hash_one(());
        let job = Job { source: &source, target: &target, random: &random, patience, progress: &|_| () };
        // The second run also writes an increment, which is verified against its full backup.
        for _ in 0..2 {
            Box::pin(job.run(true)).await.unwrap();
        }
        let repository = target.find("").await.unwrap();
        let verified = repository.verify(Depth::Read, &|_| ()).await.unwrap();
        assert_eq!((verified.backups, verified.faults), (3, BTreeMap::new()));
        repository.snapshot(None).await.unwrap()
    }

    /// Replaces a cell with a new one that is restored from a backup.
    pub async fn restore(&mut self, at: usize, snapshot: Snapshot) {
        let (old, dir) = (self.cells.remove(at), tempfile::tempdir().unwrap());
        self.network.lock().unwrap().cells.remove(&old.cell());
        old.shutdown(Duration::from_secs(60)).await;
        let id = CellId(self.dirs.len() as u64);
        let shape = RestoreOptions { cohorts: 2, history: false, users: true, schedule: true };
        skein_backup::restore(World::options(id, dir.path()), &snapshot, shape, &|_| ()).await.unwrap();
        let cell = self.start(id, dir.path()).await;
        self.cells.insert(at, cell);
        self.dirs.push(dir);
    }

    /// Applies the document in all cells, and waits for the initial copies.
    pub async fn join(&self, keep: &str) {
        self.apply(keep).await;
        self.await_first_copies().await;
    }

    /// Applies the document in all cells.
    pub async fn apply(&self, keep: &str) {
        self.apply_document(self.document(keep)).await;
    }

    pub async fn apply_document(&self, document: GeoDocument) {
        for cell in &self.cells {
            cell.put_group("shop", document.clone(), None, soon()).await.unwrap();
        }
    }

    pub fn document(&self, keep: &str) -> GeoDocument {
        let member = |(name, cell): (&str, &Geo)| {
            (name.into(), GeoMember { cell: cell.cell(), at: vec![name.into()] })
        };
        let table = |table: &str, writer: &str| SharedTable {
            table: table.into(),
            key: None,
            end: None,
            writer: writer.into(),
        };
        GeoDocument {
            cells: NAMES.into_iter().zip(&self.cells).map(member).collect(),
            tables: vec![table("orders", "ams"), table("carts", "all")],
            keep: Some(keep.into()),
            check: None,
            bytes_per_second: None,
        }
    }

    async fn await_first_copies(&self) {
        for cell in &self.cells {
            eventually("the first copy is complete", async || {
                let status = cell.group_status("shop", soon()).await.unwrap();
                status.links.iter().all(|link| link.consistent)
                    && status.ranges.iter().all(|range| !range.filling)
            })
            .await;
        }
        // A cell cannot relay the writes that precede its own first copy. If a test cut the links
        // now, a cell whose first copy was earlier would need another full sync.
        let copied = self.cells.iter().map(|cell| cell.now().0).max();
        for cell in &self.cells {
            eventually("the links have passed all first copies", async || {
                let status = cell.group_status("shop", soon()).await.unwrap();
                status.links.iter().all(|link| copied <= link.complete_until)
            })
            .await;
        }
    }

    /// Cuts or restores the links between two cells.
    pub fn cut(&self, one: usize, other: usize, is_cut: bool) {
        let (one, other) = (self.cells[one].cell(), self.cells[other].cell());
        let cuts = &mut self.network.lock().unwrap().cuts;
        for link in [(one, other), (other, one)] {
            _ = if is_cut { cuts.insert(link) } else { cuts.remove(&link) };
        }
    }

    /// Cuts all links.
    pub fn isolate_all(&self) {
        for one in 0..self.cells.len() {
            (0..one).for_each(|other| self.cut(one, other, true));
        }
    }

    /// Restores the link between two cells in one direction.
    pub fn mend_one_way(&self, asks: usize, answers: usize) {
        self.network.lock().unwrap().cuts.remove(&(self.cells[asks].cell(), self.cells[answers].cell()));
    }

    /// Selects a cell that receives no response that contains a [`large_value`].
    pub fn drop_large_responses_to(&self, cell: Option<usize>) {
        self.network.lock().unwrap().drops_large_responses_to = cell.map(|at| self.cells[at].cell());
    }

    /// Makes the links fetch a transaction with more rows in pages of this size.
    pub fn limit_intervals_to(&self, rows: usize) {
        self.network.lock().unwrap().interval_rows_max = Some(rows);
    }

    /// Makes a cell reject requests that Skein 0.9 does not know.
    pub fn act_as_previous_release(&self, at: usize) {
        self.network.lock().unwrap().previous_release = Some(self.cells[at].cell());
    }

    pub async fn become_equal(&self) {
        for (table, cell) in
            [ORDERS, CARTS].into_iter().flat_map(|table| self.cells.iter().map(move |it| (table, it)))
        {
            eventually("the cells are equal", async || {
                rows(cell, table).await == rows(&self.cells[0], table).await
            })
            .await;
        }
    }

    pub async fn close(self) {
        self.network.lock().unwrap().cells.clear();
        for cell in &self.cells {
            cell.shutdown(Duration::from_secs(5)).await;
        }
    }
}

pub fn soon() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

/// JSON that remains large when it is compressed.
pub fn large_value() -> String {
    format!("{:?}", Vec::from_iter((0..LARGE_BYTES / 4).map(|n| RandomState::new().hash_one(n))))
}

pub fn json(text: &str) -> Value {
    Value { content_type: ContentType::Json, bytes: Bytes::copy_from_slice(text.as_bytes()) }
}

pub async fn eventually(what: &str, holds: impl AsyncFn() -> bool) {
    let deadline = soon();
    while !holds().await {
        assert!(Instant::now() < deadline, "not within a minute: {what}");
        sleep(Duration::from_millis(100)).await;
    }
}

pub async fn write(cell: &Cell, ops: Vec<RowOp>) -> Result<TxClock, RequestError> {
    let tx =
        Transaction { id: cell.draw_tx_id(&ops), id_from_client: false, condition: None, author: None, ops };
    match cell.write(tx, soon()).await? {
        TxOutcome::Committed(time) => Ok(time),
        other => panic!("should have committed: {other:?}"),
    }
}

/// Writes or deletes a row.
pub async fn put(
    cell: &Cell,
    table: TableId,
    key: &str,
    value: Option<&str>,
) -> Result<TxClock, RequestError> {
    let op = value.map_or(WriteOp::Delete, |value| WriteOp::Update(json(value)));
    write(cell, vec![RowOp::new(table, key.to_owned().into(), op)]).await
}

/// The keys and values of a table.
pub async fn rows(cell: &Cell, table: TableId) -> Vec<(Bytes, Bytes)> {
    let request = ScanRequest { keys_only: false, ..ScanRequest::keys(table, Bytes::new(), None) };
    let (mut scan, mut rows) = (cell.scan(request, soon()).await.unwrap(), Vec::new());
    while let chunk = scan.next(usize::MAX, 1 << 20).await.unwrap()
        && !chunk.is_empty()
    {
        rows.extend(chunk.into_iter().map(|row| (row.key, row.value.unwrap().bytes)));
    }
    rows
}

/// Changes the number of cohorts, and waits for the resharding.
pub async fn reshard(cell: &Cell, cohorts: usize) {
    let atlas = vec![Cohort::Settled { hosts: [HostId(1)].into() }; cohorts];
    cell.admin().put_atlas(atlas, None, soon()).await.unwrap();
    eventually("the resharding is complete", async || {
        cell.state().resharding.is_none() && cell.monitor().replicas().len() == cohorts
    })
    .await;
}

/// Waits until a table's history up to a timestamp has expired, and reclaims the space.
pub async fn expire_history(cell: &Cell, table: TableId, until: TxClock) {
    for (_, cohort) in cell.monitor().replicas() {
        eventually("the history has expired", async || until < cohort.rows().horizon(table)).await;
        cohort.rows().reclaim(&Rows::RECLAIMED).unwrap();
    }
}

/// Like [`expire_history`], but also discards the tombstones that other cells lack. To those cells,
/// this looks as if they had been outside the group, or had lost the deletions in a rollback.
pub async fn discard_tombstones(cell: &Cell, table: TableId, until: TxClock) {
    let tables = [(REPLICATED_TOMBSTONES, Retain::Forever)].into();
    let oldest = |table: Option<TableId>, _| table.map_or(TxClock::ZERO, |_| until);
    for (_, cohort) in cell.monitor().replicas() {
        eventually("the tombstones are released", async || {
            cohort.raise_horizons(&tables, &oldest, cell.state().version, soon()).await.is_ok()
                && until <= cohort.rows().tombstone_horizon(table)
        })
        .await;
    }
    expire_history(cell, table, until).await;
}
