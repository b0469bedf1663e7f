//! Tests backup and restore under fault injection. Any peer may start a backup at any time, and may
//! crash partway through. At the end, each point-in-time restore is recorded as a scan, so that the
//! checkers compare it with the clients' history.

use super::shared::Shared;
use super::system::Peer;
use super::tables::SHELF;
use super::workload::{Client, TABLE};
use skein_backup::{BackupError, Coverage, Depth, Job, Snapshot};
use skein_check::{Asked, CallResult, When};
use skein_model::schedule::Keep;
use skein_model::system_tables::OUTCOMES;
use skein_model::{KeyRange, Slice, TableId, TxClock, TxId, locked};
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
                Some(newest) => job.archive(&newest, &cut, Some(&keys), true).await.map(drop)?,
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
    for id in verified.sound.all() {
        let middle = (id.coverage != Coverage::End).then(|| TxClock(id.since.0.midpoint(id.until.0)));
        for until in middle.into_iter().chain([id.until]) {
            let snapshot = repository.snapshot(Some(until)).await?;
            let call =
                shared.begin(RESTORER, Asked::Scan { table: TABLE, slice: Slice::ALL, at: When::At(until) });
            let rows = restored(&snapshot, TABLE).await?.into_iter();
            let rows = rows.filter_map(|row| Some((row.key, row.time, row.value?.bytes))).collect();
            shared.end(RESTORER, call, CallResult::Scanned { until, rows, complete: true });
            if snapshot.tables().contains(&SHELF) {
                let rows = restored(&snapshot, SHELF).await?.into_iter().map(|row| (row.key, row.time));
                shared.tables.borrow_mut().seen.push((until, rows.collect()));
            }
            check_outcomes(shared, &snapshot).await?;
            shared.count("restores");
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
