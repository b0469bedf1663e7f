//! The whole cell as the system under test: every peer runs the server's own `Cell` on the
//! simulated network, drives and clock.

use super::machine::{EPOCH_MICROS, Machine};
use super::plan::Plan;
use super::system::{
    Changes, Digest, Found, KeyResponse, News, NoStart, Peer, Place, ScanRows, System, Trouble,
};
use super::tables::SHELF;
use super::trace::Trace;
use super::workload::{TABLE, has_its_author};
use super::world::{Failure, Outcome, run};
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use skein_admin::Tables;
use skein_api::alerts::AlertKind;
use skein_backup::CellSource;
use skein_catalog::{CatalogError, Command, Freshness, KeyExpect, Refusal as CatalogRefusal};
use skein_cell::{
    Cell, CellOptions, PutAtlasError, PutSchemaError, RequestError, Scan, ScanRequest, ScanWindow, TxOutcome,
    TxStatus, Watch, WatchEvent, WatchRequest,
};
use skein_check::{CallResult, Row, When};
use skein_model::{
    Atlas, CellId, CellVersion, Cohort, ContentType, HostId, Order, Pick, RaftGroupId, Refusal, Slice,
    TableEvent, TableId, Transaction, TxClock, TxId, Value, VersionInfo,
};
use skein_storage::drives::Drives;
use skein_storage::log::{Log, LogOptions};
use skein_storage::rows::ScanRow;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

/// The ID of the cell.
const CELL: CellId = CellId(0x5e11);
/// The log segment size, which is halved for some seeds. It is small, so that logs are truncated
/// and segments recycled during a run.
const SEGMENT_BYTES: u64 = 256 << 10;
/// The base checkpoint interval, in log bytes. Some runs use 8 or 64 times this value.
const CHECKPOINT_BYTES_MIN: u64 = 4 << 10;
/// The possible size limits for the change log that an old cohort keeps for a new cohort during
/// resharding. The first limit is deliberately too small.
const CHANGE_LOGS_BYTES: [usize; 4] = [4 << 10, 1 << 20, 1 << 20, 1 << 20];
/// The timeout for a catalog change.
const CHANGE_WITHIN: Duration = Duration::from_secs(20);

/// The whole cell as a [`System`].
#[derive(Debug, Clone, Copy, Default)]
pub struct Whole;

/// A peer of the cell.
pub struct WholePeer {
    backups: CellSource,
    pub(super) cell: Cell,
    log: Log,
    machine: Machine,
    forgets: bool,
}

/// Executes a plan on the whole cell.
///
/// This function is not generic, so that the code of all peers is compiled once, in this crate,
/// however many programs use it.
pub fn simulate(plan: Plan, trace: Trace) -> Result<Outcome, Box<Failure>> {
    run(Whole, plan, trace)
}

impl System for Whole {
    type Peer = WholePeer;

    const RENUMBERS: bool = true;
    const FORGETS: bool = true;
    const REBUILDS: bool = true;

    async fn open(&self, place: Place) -> Result<Rc<WholePeer>, NoStart> {
        open_release(place, CellVersion::CURRENT).await
    }

    fn crashed(&self, _: &Machine) {}
}

/// Starts a peer whose release supports the given cell version.
pub(super) async fn open_release(
    place: Place,
    supported_version: CellVersion,
) -> Result<Rc<WholePeer>, NoStart> {
    let machine = place.machine.clone();
    let (options, log) = options(&place, CELL)?;
    let opened = Cell::open(CellOptions { supported_version, ..options }).await;
    let cell = opened.map_err(|error| NoStart { damaged: error.is_damage(), why: error.to_string() })?;
    skein_values::start(&cell);
    if machine.changes_drives() {
        tokio::spawn(super::drives::shuffle(cell.clone(), machine.clone(), place.seed));
    }
    Ok(Rc::new(WholePeer {
        backups: CellSource::new(cell.clone()),
        cell,
        log,
        machine,
        forgets: place.forgets,
    }))
}

/// Opens a peer's log, and returns it with the peer's options.
pub(super) fn options(place: &Place, cell: CellId) -> Result<(CellOptions, Log), NoStart> {
    let machine = &place.machine;
    // Halve the segment size only in runs with at most 8 cohorts. A half-size segment holds the
    // state of 20 replicas, which is not enough when resharding to 16 cohorts.
    let segment_bytes = SEGMENT_BYTES >> ((place.seed >> 17) & u64::from(place.cohorts_max <= 8));
    let options = LogOptions {
        segment_bytes,
        cache_bytes: 1 << 20,
        idle_mark: Duration::from_secs(600),
        ..LogOptions::default()
    };
    let (log, driver) =
        Log::open_with_manual_driver(machine.drives.log_disk(), options).map_err(super::cohorts::no_start)?;
    tokio::spawn(super::cohorts::run_log(driver, machine.clone()));
    let owner = machine.clone();
    let (clock, suspended) = (machine.clock.clone(), machine.clock.clone());
    let others = place.peers.iter().filter(|(host, _)| *host != machine.host);
    let options = CellOptions {
        store: machine.store,
        peer_addr: Some(SocketAddr::new([0, 0, 0, 0].into(), place.addr.port())),
        share_peer_addr: Some(place.addr.to_string()),
        // Only one of these peers needs to be up, because gossip discovers the rest.
        hail: others.take(3).map(|(host, addr)| (*host, addr.to_string())).collect(),
        share_http_addr: format!("{}:7070", Machine::name(machine.index)),
        log_segment_bytes: segment_bytes,
        log_cache_bytes: 1 << 20,
        checkpoint_log_bytes: CHECKPOINT_BYTES_MIN << (3 * (place.seed % 3)),
        change_logs_bytes_max: CHANGE_LOGS_BYTES[(place.seed >> 8) as usize % CHANGE_LOGS_BYTES.len()],
        // Depending on the seed, Raft proposals are pipelined either always or only when there are
        // many clients.
        overlap_from: if (place.seed >> 16) & 1 == 0 { 0 } else { 32 },
        disk_reserve_bytes: 1,
        horizon_interval: Duration::from_millis(500),
        scans_kept_for: Duration::from_secs(3),
        reclaim_pause: Duration::from_secs(1),
        reclaim_bytes_min: 256,
        waiting_max: 1000,
        network: Arc::new(place.network.clone()),
        drives: Some(Arc::new(machine.drives.clone())),
        log: Some(log.clone()),
        open_log: Arc::new(move |disk, options| {
            let options = LogOptions { idle_mark: Duration::from_secs(600), ..options };
            let (log, driver) = Log::open_with_manual_driver(disk, options)?;
            tokio::spawn(super::cohorts::run_log(driver, owner.clone()));
            Ok(log)
        }),
        seed: Some(place.seed),
        // Half of the processes use leases, unless machines are paused.
        confirm_reads: machine.may_pause || place.seed.is_multiple_of(2),
        shortened_history_bytes_min: if place.forgets { 256 } else { 16 << 20 },
        suspend_clock: Some(Arc::new(move || suspended.suspended())),
        wall: Arc::new(move || clock.read()),
        ..CellOptions::new(PathBuf::from(super::drives::DATA_DIRECTORY), machine.host, cell)
    };
    Ok((options, log))
}

pub(super) fn trouble(error: RequestError, forgets: bool) -> Trouble {
    let why = error.to_string();
    match error {
        RequestError::Unknown { .. } | RequestError::DiskFailed { .. } => Trouble::Unknown(why),
        RequestError::Gone { .. } if forgets => Trouble::Gone(why),
        RequestError::Damaged { .. } | RequestError::IdReused { .. } | RequestError::Gone { .. } => {
            Trouble::Broken(why)
        }
        _ => Trouble::Nothing(why),
    }
}

fn catalog_trouble(error: CatalogError) -> Trouble {
    let why = error.to_string();
    match error {
        CatalogError::Unknown { .. } | CatalogError::Disk { .. } => Trouble::Unknown(why),
        CatalogError::TwoBootstraps(_) => Trouble::Broken(why),
        _ => Trouble::Nothing(why),
    }
}

impl WholePeer {
    fn trouble(&self, error: RequestError) -> Trouble {
        trouble(error, self.forgets)
    }
}

impl Peer for WholePeer {
    const OVER_COHORTS: bool = true;
    const WATCHES: bool = true;

    async fn read(&self, row: &Row, at: When, deadline: Instant) -> Result<CallResult, Trouble> {
        let (table, key) = (row.table, row.key.clone());
        let read = match at {
            When::Within(age) => {
                Box::pin(self.cell.read_recent(table, key, Duration::from_micros(age), deadline)).await
            }
            _ => Box::pin(self.cell.read(table, key, at.time(), deadline)).await,
        };
        let read = read.map_err(|error| self.trouble(error))?;
        let value = match row.table {
            TABLE => checked(read.value, &read.info)?,
            _ => read.value.map(|value| value.bytes),
        };
        Ok(CallResult::Found { read_time: read.read_time, time: read.time, value })
    }

    async fn write(&self, tx: Transaction, deadline: Instant) -> Result<CallResult, Trouble> {
        let may_reuse_id = tx.ops.first().is_some_and(|op| op.table == super::contention::CONTENDED);
        let trouble = |error| match error {
            RequestError::IdReused { .. } if may_reuse_id => Trouble::Nothing(error.to_string()),
            error => self.trouble(error),
        };
        Ok(match Box::pin(self.cell.write(tx, deadline)).await.map_err(trouble)? {
            TxOutcome::Committed(time) => CallResult::Committed(time),
            TxOutcome::Refused(Refusal::Collision { .. }) => CallResult::Collision,
            TxOutcome::Refused(Refusal::Stale { latest, .. }) => CallResult::Stale(latest),
            TxOutcome::Refused(Refusal::Change { why, .. }) => {
                return Err(Trouble::Broken(format!("a counter cannot be changed: {why}")));
            }
            TxOutcome::Aborted => CallResult::Aborted,
        })
    }

    async fn status(&self, id: TxId, deadline: Instant) -> Result<CallResult, Trouble> {
        const DAY_MICROS: u64 = 86_400_000_000;
        let status = self.cell.tx_status(id, deadline).await;
        // If most clocks are days ahead, an ID looks too old for a missing record to mean an abort.
        let forgets = self.forgets || EPOCH_MICROS + DAY_MICROS < self.cell.wall().0;
        Ok(match status.map_err(|error| trouble(error, forgets))? {
            TxStatus::Committed(time) => CallResult::Committed(time),
            TxStatus::Aborted => CallResult::Aborted,
        })
    }

    async fn scan(
        &self,
        table: TableId,
        slice: Slice,
        at: When,
        history: bool,
        deadline: Instant,
    ) -> Result<Box<dyn ScanRows>, Trouble> {
        let pick = if history { Pick::Between } else { Pick::Latest };
        let request = ScanRequest {
            table,
            window: ScanWindow { pick, since: TxClock::ZERO, until: at.time() },
            key: Bytes::new(),
            time: TxClock::MAX,
            end: None,
            slice,
            order: if table == SHELF { Order::Descending } else { Order::Ascending },
            keys_only: false,
        };
        let scan = match at {
            When::Within(age) => {
                Box::pin(self.cell.scan_recent(request, Duration::from_micros(age), deadline)).await
            }
            _ => Box::pin(self.cell.scan(request, deadline)).await,
        };
        // History for the `SHELF` table may be missing in any run, because purging the table
        // discards its history.
        let forgets = self.forgets || table == SHELF;
        Ok(Box::new(Rows(scan.map_err(|error| trouble(error, forgets))?, forgets)))
    }

    async fn watch(
        &self,
        table: TableId,
        since: Option<TxClock>,
        deadline: Instant,
    ) -> Result<Box<dyn Changes>, Trouble> {
        let request = WatchRequest { table, since, key: Bytes::new(), end: None, slice: Slice::ALL };
        let watch = self.cell.watch(request, deadline).await.map_err(|error| self.trouble(error))?;
        Ok(Box::new(Watched(watch, self.forgets)))
    }

    async fn table_event(
        &self,
        id: TxId,
        table: TableId,
        event: TableEvent,
        deadline: Instant,
    ) -> Option<Transaction> {
        Box::pin(Tables(self.cell.admin()).table_event(id, table, event, deadline)).await.ok()?
    }

    async fn add_in_memory(&self, tx: Transaction, deadline: Instant) -> Option<(TxClock, u64)> {
        match Box::pin(self.cell.write_in_memory(tx, 1 << 20, deadline)).await.ok()? {
            (TxOutcome::Committed(time), Some(sum)) => {
                Some((time, std::str::from_utf8(&sum.bytes).ok()?.parse().ok()?))
            }
            _ => None,
        }
    }

    fn cell(&self) -> Option<&Cell> {
        Some(&self.cell)
    }

    fn source(&self) -> Option<&dyn skein_backup::source::Source> {
        Some(&self.backups)
    }

    fn atlas(&self) -> Arc<Atlas> {
        self.cell.atlas()
    }

    async fn put_atlas(&self, cohorts: &[BTreeSet<HostId>]) -> Result<(), Trouble> {
        let targets: Vec<Cohort> =
            cohorts.iter().map(|hosts| Cohort::Settled { hosts: hosts.clone() }).collect();
        match self.cell.admin().put_atlas(targets, None, Instant::now() + CHANGE_WITHIN).await {
            Ok(_) => Ok(()),
            Err(PutAtlasError::Catalog(error)) => Err(catalog_trouble(error)),
            Err(error) => Err(Trouble::Nothing(error.to_string())),
        }
    }

    async fn put_schema(&self, text: &str) -> Result<(), Trouble> {
        match self.cell.admin().put_schema(text, None, Instant::now() + CHANGE_WITHIN).await {
            Ok(_) => Ok(()),
            Err(PutSchemaError::Catalog(error)) => Err(catalog_trouble(error)),
            Err(error) => Err(Trouble::Broken(error.to_string())),
        }
    }

    async fn drain(&self, on: bool) -> Result<(), Trouble> {
        self.cell.admin().drain(on);
        Ok(())
    }

    async fn forget(&self, host: HostId) -> Result<(), Trouble> {
        let deadline = Instant::now() + Duration::from_secs(5);
        self.cell.admin().forget(host, deadline).await.map(|_| ()).map_err(catalog_trouble)
    }

    async fn recover(
        &self,
        keep: HostId,
        excluded: &std::cell::RefCell<BTreeSet<HostId>>,
    ) -> Result<bool, Trouble> {
        let failed = |error: skein_cell::RecoveryError| Trouble::Unknown(error.to_string());
        let plan = self.cell.admin().plan_recovery(&[keep]).await.map_err(failed)?;
        excluded.borrow_mut().extend(&plan.excluded);
        Ok(!self.cell.admin().recover(&[keep], &plan.id).await.map_err(failed)?.groups.is_empty())
    }

    fn catalog_copies(&self) -> usize {
        self.cell.catalog().info().voters.len()
    }

    fn is_rebuilding(&self) -> bool {
        self.cell.alerts().list().iter().any(|it| it.kind == AlertKind::ReplicaRebuilding)
    }

    async fn leaders(&self) -> Vec<Option<HostId>> {
        let state = self.cell.catalog().state().borrow().clone();
        let groups = state.known_groups().map(|known| known.group);
        let led = |group| {
            let (_, cohort) = self.cell.monitor().replicas().into_iter().find(|(it, _)| *it == group)?;
            let leader = cohort.leader().borrow().leader;
            leader.map(|replica| replica.host)
        };
        groups.map(led).collect()
    }

    async fn put_key(
        &self,
        key: &str,
        expected: u64,
        value: Bytes,
        deadline: Instant,
    ) -> Result<KeyResponse, Trouble> {
        let expect = if expected == 0 { KeyExpect::Absent } else { KeyExpect::Version(expected) };
        let value = Value { content_type: ContentType::Other("text/plain".into()), bytes: value };
        let command = Command::PutKey { key: key.to_owned(), value, expect };
        match Box::pin(self.cell.catalog().change(command, deadline)).await {
            Ok(outcome) => Ok(KeyResponse::Written(outcome.version)),
            Err(CatalogError::Refused(CatalogRefusal::Stale { current, .. })) => Ok(KeyResponse::Is(current)),
            Err(CatalogError::Refused(CatalogRefusal::Exists { version, .. })) => {
                Ok(KeyResponse::Is(version))
            }
            Err(CatalogError::Refused(CatalogRefusal::Missing { .. })) => Ok(KeyResponse::Is(0)),
            Err(error) => Err(catalog_trouble(error)),
        }
    }

    async fn get_key(&self, key: &str, deadline: Instant) -> Result<(u64, Bytes), Trouble> {
        let found = Box::pin(self.cell.catalog().get_key(key, Freshness::Linearizable, deadline)).await;
        Ok(found
            .map_err(catalog_trouble)?
            .map_or((0, Bytes::new()), |entry| (entry.version, entry.value.bytes)))
    }

    async fn digests(&self) -> Result<Vec<Digest>, Trouble> {
        // All faults have healed, so no peer should have an alert. Clock alerts are exempt, because
        // the clocks may still be wrong.
        let of_clocks = [AlertKind::ClockOff, AlertKind::ClockStepped, AlertKind::TimesAhead];
        let mut alerts = self.cell.alerts().list().into_iter().filter(|it| !of_clocks.contains(&it.kind));
        if let Some(alert) = alerts.next() {
            return Err(Trouble::Nothing(format!(
                "{} {}: {}",
                alert.kind.name(),
                alert.subject,
                alert.detail
            )));
        }
        let store = self.machine.store;
        let digest = |(group, cohort): (RaftGroupId, skein_cohort::Cohort)| {
            // An intent that recovery cannot resolve would hold back the closed timestamp forever.
            let undecided = cohort.undecided(Duration::from_millis(300));
            if let Some(it) = undecided.iter().find(|it| it.intent.committed.is_none()) {
                return Err(Trouble::Nothing(format!("{group}: transaction {} is undecided", it.intent.id)));
            }
            let applied = cohort.status().applied_end;
            let broken = |error: &dyn std::fmt::Display| Trouble::Broken(format!("{group}: {error}"));
            let rows = cohort.rows();
            if let Some(range) = rows.pending_ranges().iter().next() {
                return Err(Trouble::Nothing(format!("{group}: {range:?} is not finished")));
            }
            if let Some(wrong) = rows.misdated().map_err(|error| broken(&error))? {
                return Err(broken(&wrong));
            }
            let digest = rows.digest().map_err(|error| broken(&error))?;
            Ok(Digest { group, store, applied, digest: digest.hash as u64 })
        };
        let catalog = self.cell.catalog();
        let catalog = catalog.held().map(|held| Digest {
            group: RaftGroupId::CATALOG,
            store,
            applied: catalog.info().applied,
            digest: xxh3_64(&held),
        });
        self.cell.monitor().replicas().into_iter().map(digest).chain(catalog.map(Ok)).collect()
    }

    fn failure(&self) -> Option<String> {
        if let Err(error) = self.log.health() {
            return Some(error.to_string());
        }
        // A replica that lacks data is rebuilt from the others, or waits for `skein recover`.
        let is_rebuilt = |cohort: &skein_cohort::Cohort, error: &RequestError| {
            // Damage is fatal if the replica is its cohort's only member. The member count may be
            // unreliable, however: a lost log has no membership, and an older copy may have a stale
            // membership.
            let status = cohort.status();
            let is_older_copy = matches!(status.failure, Some(skein_raft::Failure::Forgot(_)));
            matches!(error, RequestError::Damaged { .. }) && (status.members.len() != 1 || is_older_copy)
        };
        self.cell.monitor().replicas().into_iter().find_map(|(group, cohort)| {
            let error =
                cohort.failure().filter(|error| !cohort.is_relocating() && !is_rebuilt(&cohort, error))?;
            Some(format!("{group}: {error}"))
        })
    }
}

struct Watched(Watch, bool);

impl Changes for Watched {
    fn next(&mut self) -> LocalBoxFuture<'_, Result<News, Trouble>> {
        Box::pin(async move {
            Ok(match self.0.next(20, 100_000).await.map_err(|error| trouble(error, self.1))? {
                WatchEvent::Rows(rows) => {
                    News::Versions(rows.into_iter().map(found).collect::<Result<_, _>>()?)
                }
                WatchEvent::Closed(time) => News::Closed(time),
            })
        })
    }
}

fn found(row: ScanRow) -> Result<Found, Trouble> {
    let ScanRow { key, time, value, info } = row;
    Ok((key, time, checked(value, &info)?))
}

/// Returns the bytes of a value. Fails the run if the version's recorded author is not the user who
/// wrote it.
fn checked(value: Option<Value>, info: &VersionInfo) -> Result<Option<Bytes>, Trouble> {
    let Some(value) = value else { return Ok(None) };
    match has_its_author(&value, info) {
        true => Ok(Some(value.bytes)),
        false => Err(Trouble::Broken(format!("{:?} did not write {:?}", info.author, value.bytes))),
    }
}

struct Rows(Scan, bool);

impl ScanRows for Rows {
    fn until(&self) -> TxClock {
        self.0.until()
    }

    fn next(&mut self) -> LocalBoxFuture<'_, Result<Vec<Found>, Trouble>> {
        Box::pin(async move {
            let rows = self.0.next(20, 100_000).await.map_err(|error| trouble(error, self.1))?;
            rows.into_iter().map(found).collect()
        })
    }
}
