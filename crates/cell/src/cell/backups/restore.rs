//! Restores a backup as a new cell of one host.
//!
//! The cell is founded as usual, and stopped. Then a store with the restored rows takes the place
//! of each empty one. So the rows never pass through a log.

use crate::catalog::KeyExpect;
use crate::catalog::backups::{BackupChange, Restored};
use crate::cell::Cell;
use crate::peer::options::CellOptions;
use crate::rules::api::ScanRequest;
use bytes::Bytes;
use futures_util::future::{join, try_join_all};
use skein_backup::source::CATALOG_KEYS;
use skein_backup::{Progress, Snapshot};
use skein_cohort::clock::CEILING_LEAD_MICROS;
use skein_model::{Cohort, GroupId, KeyRange, TxClock, row_hash};
use skein_storage::blocking;
use skein_storage::rows::{Refill, Rows};
use std::time::Duration;
use tokio::time::Instant;

/// The timeout of one step.
const WITHIN: Duration = Duration::from_secs(60);

/// Why a restore failed. The directory is of no use then. If the backup or its target is the cause,
/// this is a [`skein_backup::BackupError`].
pub type RestoreError = Box<dyn std::error::Error + Send + Sync>;

/// Restores a snapshot into the new directory that `options` name. `cohorts` is a power of two.
pub async fn restore(
    options: CellOptions,
    snapshot: &Snapshot,
    cohorts: usize,
    progress: Progress<'_>,
) -> Result<(), RestoreError> {
    let cell = Cell::open(CellOptions { solo: false, peer_addr: None, ..options }).await?;
    // The old cell's times may have been this far ahead of the wall clock.
    let start = TxClock(cell.peer.wall().max(snapshot.newest.0) + CEILING_LEAD_MICROS);
    let founded = found(&cell, snapshot, cohorts, start).await;
    let drives = cell.peer.drives.clone();
    let closed = cell.shutdown(WITHIN).await;
    let empty = founded?;
    if !closed {
        return Err("the disk does not respond".into());
    }
    let mut stores = Vec::new();
    for (group, _) in &empty {
        stores.push(Refill::begin(drives.stage(*group)?, cohorts)?);
    }
    for table in snapshot.tables() {
        let mut reader = snapshot.read(table, KeyRange::ALL);
        let mut next = reader.next().await?;
        while let Some(rows) = next {
            progress(rows.len() as u64);
            let add = move || {
                rows.iter()
                    .try_for_each(|row| stores[row_hash(table, &row.key) as usize % cohorts].add(table, row))
                    .map(|()| stores)
            };
            let (added, more) = join(blocking(add), reader.next()).await;
            (stores, next) = (added??, more?);
        }
    }
    for (store, (group, replaced)) in stores.into_iter().zip(empty) {
        blocking(move || store.finish(&replaced, start)).await??;
        drives.promote(group)?;
    }
    Ok(())
}

/// Founds the cell and fills its catalog. Returns the stores of the cohorts, in their order.
async fn found(
    cell: &Cell,
    snapshot: &Snapshot,
    cohorts: usize,
    start: TxClock,
) -> Result<Vec<(GroupId, Rows)>, RestoreError> {
    let (cut, soon) = (snapshot.cut(), || Instant::now() + WITHIN);
    cell.put_atlas(vec![Cohort::Settled { hosts: [cell.host()].into() }; cohorts], None, soon()).await?;
    let restored = Restored { from: cut.cell.clone(), at: snapshot.at, start };
    cell.change_backups(BackupChange::Restored(restored, cut.authors.clone()), soon()).await?;
    cell.put_schema(snapshot.schema()?.text(), None, soon()).await?;
    let mut keys = snapshot.read(CATALOG_KEYS, KeyRange::ALL);
    while let Some(rows) = keys.next().await? {
        for rows in rows.chunks(32) {
            let keys =
                rows.iter().filter_map(|row| Some((std::str::from_utf8(&row.key).ok()?, row.value.clone()?)));
            try_join_all(
                keys.map(|(key, value)| cell.catalog().put_key(key, value, KeyExpect::Absent, soon())),
            )
            .await?;
        }
    }
    // Every cohort has to lead, and to apply an entry, before it can answer this.
    cell.scan(ScanRequest::keys(super::BACKUPS, Bytes::new(), None), soon()).await?;
    let mut stores = Vec::new();
    for group in cell.peer.catalog_state().cohorts.iter().map(|facts| facts.group) {
        let cohort = cell.peer.groups.get(group).ok_or("a cohort did not start")?;
        cohort.checkpoint().await?;
        // With a whole log, a replica that joins later would get that instead of the rows.
        cell.peer.log.group(group.0).state().purged.ok_or("the log of a cohort was not purged")?;
        stores.push((group, cohort.rows()));
    }
    Ok(stores)
}
