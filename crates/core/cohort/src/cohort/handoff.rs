//! The cohort's interface for resharding (moving rows between cohorts). An import makes these calls
//! on the leaders of the destination cohort (the importer) and the source cohort (the exporter).
//! [`crate::rules::ownership`] explains why the calls can safely be reordered and retried.

use crate::cohort::Submitted;
use crate::cohort::{At, Cohort};
use crate::leader::proposer::Command;
use crate::leader::sequencer::OwnershipCommand;
use crate::replica::change_log::{ChangeLogChunk, ChangeLogScope, Item, decode_items, with_table_events};
use crate::replica::shared::Reply;
use crate::rules::error::RequestError;
use crate::rules::ownership::{EPOCHS_PER_TARGET, ExportState, OwnedSlices, Ownership, OwnershipStep};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skein_model::planted::{self, Bug};
use skein_model::{RaftGroupId, Slice, TableId, TxClock};
use skein_raft::{Load, Throttle};
use skein_storage::blocking;
use skein_storage::rows::{Extract, ExtractPosition, Horizons, Rows, raw_entries};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The exporter's response at the start of an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportStart {
    /// Identifies the change log that this replica keeps for the importer. Chunk requests must also
    /// include this number.
    pub change_log: u64,
    /// The exported chunks include every write at or before this timestamp.
    pub settled: TxClock,
    /// The oldest readable timestamp for each table; the `None` entry applies to all unlisted
    /// tables. These timestamps do not advance during the export.
    pub horizons: Vec<(Option<TableId>, TxClock)>,
    /// The approximate total number of rows in the exporter, including those outside the slice.
    pub rows: u64,
}

/// A chunk of exported rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedRows {
    /// The rows, for [`Cohort::import_rows`].
    pub chunk: Bytes,
    /// The number of rows in the chunk.
    pub rows: u64,
    /// The position to resume from; `None` at the end.
    pub next: Option<Bytes>,
    /// How long to wait before the next request, to limit the impact on the exporter's writers.
    pub wait: Duration,
    /// Whether the import must speed up to outpace the writes to the slice.
    pub urgent: bool,
}

/// An attempt to import a slice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attempt {
    /// The attempt's epoch.
    pub epoch: u64,
    /// Whether the attempt's first pass over the exporter's rows starts from the beginning. If not,
    /// it resumes an earlier pass, whose rows may have been modified since they were read. Another
    /// pass must then copy everything written since either pass started.
    pub whole: bool,
}

impl Cohort {
    /// The slices that the cohort owns, imports and exports, as far as this replica knows.
    pub fn ownership(&self) -> Arc<Ownership> {
        self.inner.shared.ownership()
    }

    /// The slices that the cohort owns, as far as this replica knows.
    pub fn owned(&self) -> Arc<OwnedSlices> {
        self.inner.shared.owned()
    }

    /// Checks that the cohort owns every row of a slice, as far as this replica knows.
    ///
    /// # Errors
    ///
    /// Returns [`RequestError::Moved`] if the cohort does not own the whole slice.
    pub fn answers_for(&self, slice: Slice) -> Result<(), RequestError> {
        self.check_owned(|owned| owned.covers(slice))
    }

    /// Starts importing a slice under a new epoch. `command` is the number of the target atlas
    /// (shard map). Rows copied by earlier attempts are kept, and the import resumes after them.
    ///
    /// # Errors
    ///
    /// Returns [`RequestError::StaleHandoff`] if another import or any export is in progress, if
    /// the cohort already owns the slice, or if it knows of a later target atlas.
    pub async fn start_import(
        &self,
        slice: Slice,
        from: RaftGroupId,
        command: u64,
        deadline: Instant,
    ) -> Result<Attempt, RequestError> {
        self.observe()?;
        let epoch = epoch_of(command, self.ownership().epoch).ok_or(RequestError::StaleHandoff)?;
        self.put_step(OwnershipStep::StartImport { slice, from, epoch }, deadline).await?;
        // Read the import position only after the new epoch has taken effect. Until then, an
        // in-flight chunk from the previous epoch could still advance it.
        let ownership = self.ownership();
        let import =
            ownership.import.as_ref().filter(|it| it.epoch == epoch).ok_or(RequestError::StaleHandoff)?;
        Ok(Attempt { epoch, whole: import.at.is_empty() })
    }

    /// Imports rows that [`Cohort::extract`] returned. `settled` comes from the corresponding
    /// [`ExportStart`].
    ///
    /// # Errors
    ///
    /// [`RequestError::StaleHandoff`] if the epoch has ended or the chunk is invalid.
    pub async fn import_rows(
        &self,
        epoch: u64,
        settled: TxClock,
        piece: ExportedRows,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let ExportedRows { chunk, rows, next, .. } = piece;
        let entries = raw_entries(&chunk).map_err(|error| {
            tracing::warn!(%error, "rejected a chunk of rows from another cohort; fetching it again");
            RequestError::StaleHandoff
        })?;
        let records = entries.iter().filter_map(|entry| entry.record()).collect();
        let step = OwnershipStep::ImportRows { epoch, settled, next, rows, chunk };
        self.change_ownership(OwnershipCommand::Step { step, records }, deadline).await
    }

    /// Imports changes from a change log.
    ///
    /// # Errors
    ///
    /// As for [`Cohort::import_rows`].
    pub async fn import_changes(
        &self,
        epoch: u64,
        items: Bytes,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let decoded = decode_items(items.clone()).map_err(|_| RequestError::StaleHandoff)?;
        let record = |item| match item {
            Item::Record { id, record } => Some((id, record)),
            Item::Versions { .. } | Item::Extension(_) => None,
        };
        let records = decoded.into_iter().filter_map(record).collect();
        let step = OwnershipStep::ImportChanges { epoch, items };
        self.change_ownership(OwnershipCommand::Step { step, records }, deadline).await
    }

    /// Takes ownership of (opens) the imported slice. The caller must have imported all changes up
    /// to the exporter's freeze, and passes the clock ceiling that the freeze recorded.
    ///
    /// # Errors
    ///
    /// [`RequestError::TransactionsPending`] while this cohort has undecided multi-cohort
    /// transactions; [`RequestError::StaleHandoff`] if the epoch has ended.
    pub async fn open_import(
        &self,
        epoch: u64,
        ceiling: TxClock,
        horizons: &[(Option<TableId>, TxClock)],
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let horizons = joined(&self.rows().meta().horizons, horizons);
        let step = OwnershipStep::Open { epoch };
        self.change_ownership(OwnershipCommand::Open { step, ceiling, horizons }, deadline).await
    }

    /// Cancels the import, and returns the epoch of the cancellation. Further imports are rejected
    /// unless they are for a later target atlas. Rows that were already copied stay in the store,
    /// but the cohort does not own them.
    ///
    /// # Errors
    ///
    /// Returns [`RequestError::StaleHandoff`] if the cohort knows of a later target atlas.
    pub async fn cancel_import(&self, command: u64, deadline: Instant) -> Result<u64, RequestError> {
        self.observe()?;
        let epoch = epoch_of(command, self.ownership().epoch).ok_or(RequestError::StaleHandoff)?;
        self.put_step(OwnershipStep::CancelImport { epoch }, deadline).await?;
        Ok(epoch)
    }

    /// Briefly pauses new multi-cohort transactions on the rows of a slice.
    ///
    /// # Errors
    ///
    /// [`RequestError::TransactionsPending`] while multi-cohort transactions are in progress on the
    /// slice. Running transactions continue, but no new ones start.
    pub async fn pause_transactions(&self, slice: Slice, deadline: Instant) -> Result<(), RequestError> {
        self.change_ownership(OwnershipCommand::PauseTransactions(slice), deadline).await
    }

    /// Starts or restarts the export of a slice. Restarting undoes any freeze from an earlier epoch
    /// of this importer. Returns the parameters needed to fetch the slice from this replica.
    ///
    /// # Errors
    ///
    /// [`RequestError::StaleHandoff`] if the cohort knows of a later epoch or does not own the
    /// slice.
    pub async fn start_export(
        &self,
        of: ChangeLogScope,
        deadline: Instant,
    ) -> Result<ExportStart, RequestError> {
        let ChangeLogScope { slice, to, epoch, .. } = of;
        self.observe()?;
        let noted = |ownership: &Ownership| {
            let exports = ownership.exports(slice, to);
            exports.is_some_and(|it| it.epoch == epoch && it.is_on())
        };
        if !noted(&self.ownership())
            && let Err(error) = self.put_step(OwnershipStep::StartExport { slice, to, epoch }, deadline).await
        {
            // Ignore `StaleHandoff` if the export is now recorded: an earlier request succeeded,
            // but its response was lost.
            if error != RequestError::StaleHandoff || !noted(&self.ownership()) {
                return Err(error);
            }
        }
        let shared = &self.inner.shared;
        // Start the change log. It captures every write applied from now on; earlier writes are
        // already in the row store.
        let change_log = shared.change_logs.begin(of, frozen(&self.ownership(), &of), Instant::now());
        // Check again, because a freeze applied during the creation of the change log would be
        // missing from the log.
        if let Some(ceiling) = frozen(&self.ownership(), &of) {
            shared.change_logs.frozen(slice, to, epoch, ceiling);
        }
        let (now, rows) = self.read_time(At::Present, deadline).await?;
        // Keep `settled` below the earliest prepare timestamp, because an undecided transaction may
        // still commit at or after that timestamp. A pending range operation also writes in the
        // past.
        let undecided = shared.locks().earliest();
        let pending = rows.pending_ranges().iter().next().map(|range| range.time);
        let settled = undecided.into_iter().chain(pending).map(TxClock::prev).fold(now, TxClock::min);
        let meta = rows.meta();
        let own = meta.horizons.tables.iter().map(|(table, time)| (Some(*table), *time));
        let mut horizons: Vec<_> = own.collect();
        horizons.sort_unstable();
        // The default horizon must be listed after the per-table horizons.
        horizons.push((None, meta.horizons.default));
        let rows = rows.stats().entries_of(skein_storage::engine::Keyspace::Head);
        Ok(ExportStart { change_log, settled, horizons, rows })
    }

    /// Returns about `bytes_max` bytes of rows newer than `since`, starting at the given position.
    /// An empty position means the beginning. `rounds` is the number of imports that run one after
    /// another; the more there are, the sooner the export becomes urgent.
    ///
    /// # Errors
    ///
    /// [`RequestError::StaleHandoff`] if this replica no longer has the change log, or if the
    /// position is invalid.
    pub async fn extract(
        &self,
        given: ChangeLogScope,
        change_log: u64,
        since: TxClock,
        from: Bytes,
        bytes_max: usize,
        rounds: u32,
    ) -> Result<ExportedRows, RequestError> {
        self.check_change_log(given, change_log)?;
        let from = ExtractPosition::decode(&from).ok_or(RequestError::StaleHandoff)?;
        let rows: Rows = self.rows();
        let extract = Extract { slice: given.slice, of: given.of, since };
        // Record the change log's length first, so that the rows read below reflect every item up
        // to that point.
        let logged = self.inner.shared.change_logs.items(change_log);
        let (began, start) = (Instant::now(), from.clone());
        let read = blocking(move || rows.extract(&extract, &from, bytes_max)).await;
        let worked = began.elapsed();
        let read = read.map_err(|e| RequestError::DiskFailed { detail: e.to_string() })?;
        let read = read.map_err(|e| self.rows_error(e))?;
        // Check the change log again. If a snapshot replaced the rows during the read, the change
        // log has been dropped and this check fails.
        self.check_change_log(given, change_log)?;
        self.inner.shared.change_logs.read(change_log, &start, read.next.as_ref(), since, logged);
        let urgent = self.inner.shared.change_logs.exported(change_log, read.bytes.len(), rounds);
        let load = Load { bytes: read.bytes.len(), logged: read.rows, worked, urgent };
        let charge = |throttle: &Arc<dyn Throttle>| throttle.charge(load);
        let wait = self.inner.throttle.as_ref().map_or(Duration::ZERO, charge);
        Ok(ExportedRows {
            chunk: read.bytes,
            rows: read.rows,
            next: read.next.map(|next| next.encode()),
            wait,
            urgent,
        })
    }

    /// Returns about `bytes_max` bytes of the change log, starting at item `from`. Earlier items
    /// are removed.
    ///
    /// # Errors
    ///
    /// [`RequestError::StaleHandoff`] if the change log is lost.
    pub fn change_log(
        &self,
        given: ChangeLogScope,
        change_log: u64,
        from: u64,
        bytes_max: usize,
    ) -> Result<ChangeLogChunk, RequestError> {
        self.check_change_log(given, change_log)?;
        let chunk = self.inner.shared.change_logs.fetch(change_log, from, bytes_max, Instant::now());
        let mut chunk = chunk.ok_or(RequestError::StaleHandoff)?;
        if chunk.frozen.is_some() && !planted::is(Bug::LostTableEvent) {
            // Send the table events with the final chunk. The list is complete, because no table
            // event can commit while the slice is frozen and has no owner.
            chunk.items = with_table_events(&chunk.items, &self.rows());
        }
        Ok(chunk)
    }

    /// Checks that the given change log exists and has the expected scope. Change log numbers are
    /// reset on restart.
    fn check_change_log(&self, given: ChangeLogScope, change_log: u64) -> Result<(), RequestError> {
        let of = self.inner.shared.change_logs.of(change_log, Instant::now());
        if of == Some(given) { Ok(()) } else { Err(RequestError::StaleHandoff) }
    }

    /// Freezes the exported slice. The cohort stops owning it, and regains it only if the importer
    /// cancels its attempt.
    ///
    /// # Errors
    ///
    /// [`RequestError::TransactionsPending`] while multi-cohort transactions on the slice's rows
    /// are undecided. Retry immediately, because new transactions are blocked in the meantime.
    /// [`RequestError::StaleHandoff`] if the given epoch is not the current one.
    pub async fn freeze(&self, of: ChangeLogScope, deadline: Instant) -> Result<(), RequestError> {
        let ChangeLogScope { slice, to, epoch, .. } = of;
        self.change_ownership(OwnershipCommand::Freeze(OwnershipStep::Freeze { slice, to, epoch }), deadline)
            .await
    }

    /// Cancels an export, even after a freeze. The importer must already have recorded the
    /// cancellation under this epoch. Does nothing if the export is already cancelled.
    pub async fn cancel_export(
        &self,
        slice: Slice,
        to: RaftGroupId,
        epoch: u64,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        self.observe()?;
        let known = |ownership: &Ownership| ownership.exports(slice, to).is_some_and(|it| epoch <= it.epoch);
        if known(&self.ownership()) {
            return Ok(());
        }
        match self.put_step(OwnershipStep::CancelExport { slice, to, epoch }, deadline).await {
            Err(RequestError::StaleHandoff) if known(&self.ownership()) => Ok(()),
            other => other,
        }
    }

    async fn put_step(&self, step: OwnershipStep, deadline: Instant) -> Result<(), RequestError> {
        self.change_ownership(OwnershipCommand::Step { step, records: Vec::new() }, deadline).await
    }

    /// Changes ownership and waits until the change is durable. The change may still take effect
    /// after an error, unless the error came from the sequencer.
    async fn change_ownership(
        &self,
        command: OwnershipCommand,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let started = Instant::now();
        loop {
            let (leadership, ..) = self.observe()?;
            let Submitted { answer, .. } =
                self.submit(&leadership, Command::Ownership(command.clone()), deadline)?;
            let leader = || self.inner.shared.leader_state().leader;
            return match tokio::time::timeout_at(deadline, answer).await {
                Ok(Ok(Reply::OwnershipChanged)) => Ok(()),
                Ok(Ok(Reply::Reread)) => continue,
                // An ownership change is not a transaction, so its status cannot be queried. The
                // caller must reread the ownership to learn the outcome.
                Ok(Ok(Reply::Failed(RequestError::Unknown { .. }))) => {
                    Err(self.failure().unwrap_or(RequestError::NotLeader { leader: leader() }))
                }
                Ok(Ok(Reply::Failed(error))) => Err(error),
                Ok(Ok(Reply::Done(_) | Reply::Stands(_) | Reply::IdReused) | Err(_)) => {
                    Err(RequestError::Closing)
                }
                Err(_) => Err(self.failure().unwrap_or(RequestError::TimedOut { waited: started.elapsed() })),
            };
        }
    }
}

/// The next epoch for the target atlas with this number. Each target has its own range of epochs,
/// so requests for an earlier target are rejected.
fn epoch_of(command: u64, last: u64) -> Option<u64> {
    let first = command.checked_mul(EPOCHS_PER_TARGET)?;
    let epoch = first.max(last.checked_add(1)?);
    (epoch < first.saturating_add(EPOCHS_PER_TARGET)).then_some(epoch)
}

/// The last epoch in a target atlas's range. Used to cancel an import on behalf of an importer that
/// is permanently gone.
pub fn last_epoch(command: u64) -> u64 {
    command.saturating_add(1).saturating_mul(EPOCHS_PER_TARGET).saturating_sub(1)
}

/// Returns the clock ceiling recorded by the freeze, if the slice is frozen for exactly this
/// importer and epoch.
fn frozen(ownership: &Ownership, of: &ChangeLogScope) -> Option<TxClock> {
    let exports = ownership.exports(of.slice, of.to).filter(|it| it.epoch == of.epoch)?;
    match exports.state {
        ExportState::Frozen(ceiling) => Some(ceiling),
        ExportState::Copying | ExportState::Kept => None,
    }
}

/// Merges the importer's and the exporter's horizons (oldest readable timestamps). Applying them in
/// the returned order never permits a read before either cohort's horizon.
fn joined(here: &Horizons, given: &[(Option<TableId>, TxClock)]) -> Vec<(Option<TableId>, TxClock)> {
    let of = |table: Option<TableId>| given.iter().find(|(it, _)| *it == table).map(|(_, time)| *time);
    let default = of(None).unwrap_or(TxClock::ZERO);
    let tables: BTreeSet<TableId> =
        here.tables.keys().copied().chain(given.iter().filter_map(|(table, _)| *table)).collect();
    let table = |table: TableId| (Some(table), of(Some(table)).unwrap_or(default).max(here.of(table)));
    tables.into_iter().map(table).chain([(None, default.max(here.default))]).collect()
}
