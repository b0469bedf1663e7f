//! Tests backup and restore under fault injection. Any peer may start a backup at any time, and may
//! crash partway through. At the end, each point-in-time restore and its history are recorded as
//! scans, so that the checkers compare them with the clients' history.

use super::plan::Fault;
use super::shared::Shared;
use super::system::Peer;
use super::tables::SHELF;
use super::workload::{Client, TABLE};
use skein_backup::{BackupError, Coverage, Depth, Job, Kind, Snapshot};
use skein_check::{Asked, CallResult, When};
use skein_model::schedule::Keep;
use skein_model::system_tables::OUTCOMES;
use skein_model::{CellVersion, KeyRange, Slice, TableId, TxClock, TxId, locked};
use skein_storage::rows::ScanRow;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

/// The client number under which restores are recorded in the history.
const RESTORER: u64 = u64::MAX - 1;
/// The maximum number of backups started per run.
const BACKUPS_MAX: u64 = 25;

impl<P: Peer> Client<P> {
    /// Writes a backup or extends the archive, and sometimes prunes the backup target.
    pub(super) async fn back_up(&mut self) {
        let (choice, number) = (self.rng.below(8), self.rng.draw());
        let is_due = self.shared.tally.borrow().get("backups") < BACKUPS_MAX.min(self.shared.millis() / 2000);
        let Some(source) = self.peer.source().filter(|_| is_due) else { return };
        let (target, rng) = (&self.shared.backups, Mutex::new(self.rng.fork("backup", number)));
        let job = Job {
            source,
            target,
            random: &|| locked(&rng).draw(),
            patience: Duration::from_secs(2),
            progress: &|_| (),
        };
        let done = Box::pin(async {
            // Pin the history in only a minority of runs, so that it can expire in the remaining
            // runs.
            if choice == 0 && self.shared.plan.seed.is_multiple_of(3) {
                return job.run(true).await.map(drop);
            }
            let keys = job.catalog_keys().await?;
            let cut = job.cut().await?;
            match job.resume(&cut.cell).await?.filter(|_| 4 < choice) {
                Some(newest) => job.archive(&newest, &cut, &keys, None, true).await.map(drop)?,
                None => job.back_up(&cut, &keys, false).await.map(drop)?,
            }
            target.of(&cut.cell).prune(Keep::default(), TxClock(self.shared.invoked()), false).await.map(drop)
        });
        match done.await {
            Ok(()) => self.shared.count("backups"),
            Err(BackupError::Source(_)) => {}
            Err(error) => self.shared.break_with(format!("a backup failed: {error}")),
        }
    }
}

/// Verifies all backups, and restores each to the end and to the midpoint of the period that it
/// covers.
pub async fn check_backups(shared: &Shared) -> Result<(), BackupError> {
    let Ok(repository) = shared.backups.find("").await else { return Ok(()) };
    let verified = repository.verify(Depth::Read, &|_| ()).await?;
    verified.faults.into_values().try_for_each(Err)?;
    let shortens_history = shared.plan.faults.iter().any(|it| matches!(it, Fault::Schema | Fault::FullDisk));
    for id in verified.sound.all() {
        if id.kind != Kind::Full
            && id.coverage == Coverage::End
            && !shortens_history
            && CellVersion::V0_10 <= repository.manifest(*id).await?.cut.cell_version
        {
            shared.break_with(format!("the backup {id} has a gap, although no history has expired"));
        }
        let middle = (id.coverage != Coverage::End).then(|| TxClock(id.since.0.midpoint(id.until.0)));
        for until in middle.into_iter().chain([id.until]) {
            let snapshot = repository.snapshot(Some(until)).await?;
            record(shared, TABLE, until, restored(&snapshot, TABLE).await?);
            if snapshot.tables().contains(&SHELF) {
                record(shared, SHELF, until, restored(&snapshot, SHELF).await?);
            }
            if snapshot.omitted_tables()?.iter().any(|table| *table != SHELF) {
                shared.break_with(format!("a restore to {until} omits a table that was never purged"));
            }
            record_history(shared, &snapshot).await?;
            check_outcomes(shared, &snapshot).await?;
            shared.count("restores");
        }
    }
    Ok(())
}

/// Records a table's rows at a timestamp for the checkers.
fn record(shared: &Shared, table: TableId, until: TxClock, rows: Vec<ScanRow>) {
    if table == SHELF {
        let rows = rows.into_iter().map(|row| (row.key, row.time));
        return shared.tables.borrow_mut().seen.push((until, rows.collect()));
    }
    let call = shared.begin(RESTORER, Asked::Scan { table, slice: Slice::ALL, at: When::At(until) });
    let rows = rows.into_iter().filter_map(|row| Some((row.key, row.time, row.value?.bytes))).collect();
    shared.end(RESTORER, call, CallResult::Scanned { until, rows, complete: true });
}

/// Records the rows at the start and in the middle of the history that a restore provides.
async fn record_history(shared: &Shared, snapshot: &Snapshot) -> Result<(), BackupError> {
    for table in snapshot.tables().into_iter().filter(|table| [TABLE, SHELF].contains(table)) {
        let (mut reader, mut versions) = (snapshot.read_history(table, KeyRange::ALL), Vec::new());
        while let Some(more) = reader.next_versions().await? {
            versions.extend(more);
        }
        let Some(oldest) = versions.iter().map(|(row, _)| row.time).min() else { continue };
        let since = snapshot.history_since(table).max(oldest);
        for at in [since, TxClock(since.0.midpoint(snapshot.at.0))] {
            let visible = versions.iter().filter(|(row, successor)| {
                row.time <= at && successor.is_none_or(|it| at < it) && row.is_live_at(at)
            });
            record(shared, table, at, visible.map(|(row, _)| row.clone()).collect());
        }
        if since < snapshot.chain_since() {
            shared.count("histories from before a full backup");
        }
    }
    Ok(())
}

/// Checks that a restore contains the outcome of every commit up to the restore timestamp, and of
/// no other commit.
async fn check_outcomes(shared: &Shared, snapshot: &Snapshot) -> Result<(), BackupError> {
    let rows = restored(snapshot, OUTCOMES).await?.into_iter();
    let outcomes: BTreeMap<_, _> = rows.map(|row| (TxId::from_be_bytes(&row.key), row.time)).collect();
    for (id, time) in shared.commits.borrow().iter() {
        let (at, found) = (snapshot.at, outcomes.get(id));
        if found != (*time <= at).then_some(time) {
            shared.break_with(format!("{id} committed at {time}, but a restore to {at} has {found:?}"));
        }
    }
    Ok(())
}

async fn restored(snapshot: &Snapshot, table: TableId) -> Result<Vec<ScanRow>, BackupError> {
    let (mut reader, mut rows) = (snapshot.read(table, KeyRange::ALL), Vec::new());
    while let Some(more) = reader.next().await? {
        rows.extend(more);
    }
    Ok(rows)
}
