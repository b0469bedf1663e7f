//! Restores a backup as a new cell of one host.
//!
//! The cell is founded as usual, and stopped. Then a store with the restored rows takes the place
//! of each empty one. So the rows never pass through a log.

use crate::block::Digest;
use crate::{BackupError, Progress, Snapshot};
use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, join, try_join_all};
use skein_catalog::backups::{BackupChange, Restored};
use skein_catalog::geo::state::GeoChange;
use skein_catalog::{Command, KeyExpect};
use skein_cell::{Cell, CellOptions, ScanRequest, codec, step_deadline};
use skein_cohort::clock::CEILING_LEAD_MICROS;
use skein_model::apps::{AppChange, STATE_KEY};
use skein_model::system_tables::{APP_CODE, BACKUPS, CATALOG_KEYS, OUTCOMES};
use skein_model::{Cohort, KeyRange, RaftGroupId, TableId, TxClock, TxId, row_hash};
use skein_storage::blocking;
use skein_storage::rows::{Horizons, Refill, Rows, RowsError, ScanRow};
use skein_values::Values;
use std::time::Duration;
use tokio::time::Instant;

/// The timeout of one step.
const WITHIN: Duration = Duration::from_secs(60);

/// Why a restore failed. The directory is of no use then. If the backup or its target is the cause,
/// this is a [`BackupError`].
pub type RestoreError = Box<dyn std::error::Error + Send + Sync>;

/// The shape of a restored cell.
#[derive(Debug, Clone, Copy)]
pub struct RestoreOptions {
    /// The number of its cohorts, a power of two.
    pub cohorts: usize,
    /// Whether it gets the superseded versions, too.
    pub history: bool,
}

/// Restores a snapshot into the new directory that `options` name.
pub fn restore<'a>(
    options: CellOptions,
    snapshot: &'a Snapshot,
    shape: RestoreOptions,
    progress: Progress<'a>,
) -> LocalBoxFuture<'a, Result<(), RestoreError>> {
    Box::pin(fill(options, snapshot, shape, progress))
}

async fn fill(
    options: CellOptions,
    snapshot: &Snapshot,
    RestoreOptions { cohorts, history }: RestoreOptions,
    progress: Progress<'_>,
) -> Result<(), RestoreError> {
    let cell = open(options.clone()).await?;
    // The old cell's times may have been this far ahead of the wall clock.
    let start = TxClock(cell.wall().0.max(snapshot.newest.0) + CEILING_LEAD_MICROS);
    let founded = found(&cell, snapshot, cohorts, start).await;
    let drives = cell.admin().directory();
    let closed = cell.shutdown(WITHIN).await;
    let empty = founded?;
    if !closed {
        return Err("the disk does not respond".into());
    }
    let mut stores = Vec::new();
    for (group, _) in &empty {
        stores.push(Refill::begin(drives.stage(*group)?, start, cohorts)?);
    }
    // The engine loads one keyspace after the other, so the history takes a second pass.
    let tables = snapshot.tables();
    let heads =
        tables.iter().map(|table| (*table, if history { Pass::Heads } else { Pass::Rows(snapshot.at) }));
    let past = tables.iter().filter(|_| history).map(|table| (*table, Pass::Past));
    let passes: Vec<_> = [(OUTCOMES, Pass::Outcomes)].into_iter().chain(heads).chain(past).collect();
    for (table, pass) in passes {
        let mut reader = snapshot.read(table, KeyRange::ALL);
        let mut next = reader.next_versions().await?;
        while let Some(versions) = next {
            if matches!(pass, Pass::Rows(_) | Pass::Heads) && !table.is_reserved() {
                let is_row = |(row, successor): &&(ScanRow, Option<TxClock>)| {
                    successor.is_none() && row.is_live_at(snapshot.at)
                };
                progress(versions.iter().filter(is_row).count() as u64);
            }
            let add = move || {
                let added = versions
                    .iter()
                    .try_for_each(|(row, successor)| pass.add(&mut stores, table, row, *successor));
                added.map(|()| stores)
            };
            let (added, more) = join(blocking(add), reader.next_versions()).await;
            (stores, next) = (added??, more?);
        }
    }
    let horizons = horizons(snapshot, history, start)?;
    for (store, (group, replaced)) in stores.into_iter().zip(empty) {
        let horizons = horizons.clone();
        blocking(move || store.finish(&replaced, &horizons)).await??;
        drives.promote(group)?;
    }
    let has_unique = cell.schema().configs().values().flat_map(|it| &it.indexes).any(|index| index.is_unique);
    if cell.state().apps.triggers.is_empty() && !has_unique {
        return Ok(());
    }
    drop((cell, drives));
    // Triggers and unique indexes have to be in force before the first client writes.
    let cell = open(options).await?;
    let marked = async {
        if !cell.state().apps.triggers.is_empty() {
            let markers = cell.state().apps.markers(&cell.slices(step_deadline()).await?);
            cell.write_ops(markers, step_deadline()).await?.committed().ok_or("the triggers were not set")?;
        }
        if has_unique {
            Values::new(cell.clone()).build_indexes().await?;
        }
        Ok(())
    };
    let marked = marked.await;
    cell.shutdown(WITHIN).await;
    marked
}

/// Opens a restored directory, and compares the digest of each table, and that of the outcomes,
/// with the snapshot's.
pub fn compare_restored(
    options: CellOptions,
    snapshot: &Snapshot,
) -> LocalBoxFuture<'_, Result<(), RestoreError>> {
    Box::pin(compare(options, snapshot))
}

async fn compare(options: CellOptions, snapshot: &Snapshot) -> Result<(), RestoreError> {
    let cell = open(options).await?;
    let compared = async {
        for table in snapshot.tables().into_iter().chain([OUTCOMES]) {
            let request = ScanRequest { keys_only: false, ..ScanRequest::keys(table, Bytes::new(), None) };
            let mut scan = cell.scan(request, Instant::now() + WITHIN).await?;
            let (mut found, mut expected) = (Digest::default(), Digest::default());
            while let rows = scan.next(usize::MAX, crate::cell_source::CHUNK_BYTES).await?
                && !rows.is_empty()
            {
                found += Digest::of(&rows);
            }
            let mut reader = snapshot.read(table, KeyRange::ALL);
            while let Some(mut rows) = reader.next().await? {
                rows.retain(|row| row.is_live_at(scan.until()));
                expected += Digest::of(&rows);
            }
            if found != expected {
                let (found, expected) = (found.versions, expected.versions);
                let why = format!(
                    "the {found} restored rows of table {table} differ from the {expected} in the backup"
                );
                return Err(why.into());
            }
        }
        Ok::<(), RestoreError>(())
    };
    let compared = compared.await;
    cell.shutdown(WITHIN).await;
    compared
}

async fn open(options: CellOptions) -> Result<Cell, RestoreError> {
    Ok(Cell::open(CellOptions { solo: false, peer_addr: None, ..options }).await?)
}

/// Which versions a pass over a table loads.
#[derive(Clone, Copy)]
enum Pass {
    /// The outcomes of transactions, each into the store of its anchor.
    Outcomes,
    /// The rows that have a value at this time.
    Rows(TxClock),
    /// The newest version of each row, even if it is a deletion.
    Heads,
    /// The superseded versions.
    Past,
}

impl Pass {
    fn add(
        self,
        stores: &mut [Refill],
        table: TableId,
        row: &ScanRow,
        successor: Option<TxClock>,
    ) -> Result<(), RowsError> {
        let hash = match self {
            Pass::Outcomes => TxId::from_be_bytes(&row.key).anchor(),
            _ => row_hash(table, &row.key),
        };
        let store = &mut stores[hash as usize % stores.len()];
        match (self, successor) {
            (Pass::Outcomes, None) => store.add_outcome(row),
            (Pass::Rows(at), None) if row.is_live_at(at) => store.add_head(table, row),
            (Pass::Heads, None) => store.add_head(table, row),
            (Pass::Past, Some(successor)) => store.add_past(table, row, successor),
            _ => Ok(()),
        }
    }
}

/// The oldest readable times of a restored cell.
fn horizons(snapshot: &Snapshot, history: bool, start: TxClock) -> Result<Horizons, BackupError> {
    if !history {
        return Ok(Horizons { default: start, ..Horizons::default() });
    }
    let restored = snapshot.tables();
    let since = |id| if restored.contains(&id) { snapshot.history_since(Some(id)) } else { start };
    // Retention raises a table's own horizon only if the schema has the table.
    let tables = snapshot.schema()?.tables().map(|(_, table)| (table.id, since(table.id))).collect();
    Ok(Horizons { default: snapshot.history_since(None), tables, ..Horizons::default() })
}

/// Founds the cell and fills its catalog. Returns the stores of the cohorts, in their order.
async fn found(
    cell: &Cell,
    snapshot: &Snapshot,
    cohorts: usize,
    start: TxClock,
) -> Result<Vec<(RaftGroupId, Rows)>, RestoreError> {
    let (cut, step_deadline) = (snapshot.cut(), || Instant::now() + WITHIN);
    cell.admin()
        .put_atlas(vec![Cohort::Settled { hosts: [cell.host()].into() }; cohorts], None, step_deadline())
        .await?;
    let restored = Restored { from: cut.cell.clone(), at: snapshot.at, start };
    cell.change_catalog(
        Command::Backups(BackupChange::Restored(restored, cut.authors.clone())),
        step_deadline(),
    )
    .await?;
    cell.admin().put_schema(snapshot.schema()?.text(), None, step_deadline()).await?;
    for (name, tables) in &cut.groups {
        let change = GeoChange::Restored(tables.clone());
        cell.change_catalog(Command::Geo { group: name.clone(), change }, step_deadline()).await?;
    }
    let mut keys = snapshot.read(CATALOG_KEYS, KeyRange::ALL);
    while let Some(rows) = keys.next().await? {
        for rows in rows.chunks(32) {
            let keys =
                rows.iter().filter_map(|row| Some((std::str::from_utf8(&row.key).ok()?, row.value.clone()?)));
            try_join_all(
                keys.map(|(key, value)| {
                    cell.catalog().put_key(key, value, KeyExpect::Absent, step_deadline())
                }),
            )
            .await?;
        }
    }
    if snapshot.tables().contains(&APP_CODE) {
        let rows = snapshot.read(APP_CODE, KeyRange::of_prefix(STATE_KEY)).next().await?.unwrap_or_default();
        if let Some(value) = rows.first().and_then(|row| row.value.as_ref()) {
            cell.change_catalog(
                Command::Apps(AppChange::Restored(codec::decode("list of apps", &value.bytes)?)),
                step_deadline(),
            )
            .await?;
        }
    }
    // Every cohort has to lead, and to apply an entry, before it can answer this.
    cell.scan(ScanRequest::keys(BACKUPS, Bytes::new(), None), step_deadline()).await?;
    Ok(cell.admin().checkpoint_stores().await?)
}
