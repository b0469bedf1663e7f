//! The Raft state machine for a cohort's rows.

use crate::replica::recent::Recent;
use crate::replica::shared::Shared;
use crate::rules::entry::{self, Decision, EntryError, Intent, Predecessor, WriteEntry};
use crate::rules::error::RequestError;
use crate::rules::lock_table::PreparedTx;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use skein_model::system_tables::RANGES;
use skein_model::version::next;
use skein_model::{RaftGroupId, Refusal, TxClock, TxId, TxOutcome, VersionGate, locked};
use skein_raft::{Machine, MachineError, RestsOn, position_at};
use skein_storage::drives::Drives;
use skein_storage::engine::Engine;
use skein_storage::rows::{
    Changes, Commit, Export, ExportPosition, Import, ImportError, Rows, RowsError, StoredOutcome, TxRecord,
    Write,
};
use skein_storage::{Urgency, blocking, blocking_here, in_background};
use std::sync::{Arc, Mutex};
use tokio::time::Instant;

mod ownership;
mod shortage;
mod steps;
#[cfg(test)]
mod tests;

use ownership::{OwnershipChange, ownership_in};
use shortage::{Begun, Shortage};
use steps::{EndedSteps, Steps};

/// The maximum size of a batch of entries that are applied together, in bytes. Such a batch
/// occupies a thread for a few milliseconds at most.
const JOINED_BYTES_MAX: usize = 32 << 10;

/// Applies entries to the rows and informs [`Shared`].
///
/// The store keeps the group's applied state (its *place*) after a header, which identifies the
/// last entry that took effect:
///
/// ```text
/// | 128 u8 | proposer u64 | sequence u64 | the group's place |
/// ```
///
/// Integers are little-endian; see `docs/format/index.md`.
pub(crate) struct RowsMachine {
    /// Identifies the entries proposed by this process run.
    run: u64,
    group: RaftGroupId,
    drives: Arc<dyn Drives>,
    shared: Arc<Shared>,
    progress: Mutex<Progress>,
    shortage: Arc<Shortage>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Progress {
    /// The last entry that took effect.
    counted: Predecessor,
    /// The highest term of any entry applied since startup.
    term: u64,
}

/// The first byte of an applied state.
const HEAD: u8 = 128;
const HEAD_BYTES: usize = 17;

fn with_head(counted: Predecessor, place: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(HEAD_BYTES + place.len());
    out.put_u8(HEAD);
    out.put_u64_le(counted.proposer);
    out.put_u64_le(counted.sequence);
    out.put_slice(place);
    out.freeze()
}

/// Splits a stored applied state into the last entry that took effect and the group's own state.
fn split_head(mut stored: Bytes) -> Result<(Predecessor, Bytes), MachineError> {
    if stored.len() < HEAD_BYTES || stored[0] != HEAD {
        return Err(MachineError::Damaged("the store's position in the log has no valid header".into()));
    }
    stored.advance(1);
    let (proposer, sequence) = (stored.get_u64_le(), stored.get_u64_le());
    Ok((Predecessor { proposer, sequence }, stored))
}

impl RowsMachine {
    pub(crate) fn open(
        group: RaftGroupId,
        run: u64,
        drives: Arc<dyn Drives>,
        shared: Arc<Shared>,
    ) -> Result<RowsMachine, MachineError> {
        let counted = counted_in(&shared.rows())?;
        shared.intents_replaced(intents_in(&shared.rows())?);
        let ownership = ownership_in(&shared.rows())?;
        let owned = ownership.owned.clone();
        shared.ownership_changed(Arc::new(ownership), owned);
        let progress = Mutex::new(Progress { counted, term: 0 });
        shared.reset_applied(position_of(&shared.rows())?);
        Ok(RowsMachine { run, group, drives, shared, progress, shortage: Arc::default() })
    }

    fn apply_now(&self, entries: &[skein_raft::CommittedEntry]) -> Result<usize, MachineError> {
        let rows = self.shared.rows();
        let before = *locked(&self.progress);
        let joined = Joined::from_first(entries, before.counted, &self.shared.versions)?;
        let Some(last) = entries[..joined.count].last() else { return Ok(0) };
        let (position, counted) = (last.position(), joined.counted);
        let mut steps = Steps::default();
        for entry in joined.counting() {
            steps.add(entry, &rows)?;
        }
        // An entry with ownership steps is applied alone.
        let change = match joined.counting().find(|entry| !entry.ownership_steps.is_empty()) {
            Some(entry) => Some(OwnershipChange::of(entry, &self.shared.ownership(), &rows, &steps)?),
            None => None,
        };
        let (steps, undecided) = steps.ended(|id| self.shared.locks().get(id).is_some());
        let mut changes = Changes::at(position, with_head(counted, &last.place));
        if let Some(change) = &change {
            change.put(&mut changes);
        }
        changes.undecided = undecided;
        steps.put(&mut changes);
        for entry in joined.counting() {
            changes.ceiling = Some(entry.ceiling);
            changes.horizons.extend_from_slice(&entry.horizons);
            changes.extensions.extend_from_slice(&entry.extensions);
            for decision in &entry.decisions {
                decide(&mut changes, decision, entry.ceiling);
            }
        }
        // Sort by timestamp, to match the order in which the entries would be applied individually.
        // The store treats an out-of-order version as a log replay over newer data, and must then
        // search the row's history.
        changes.commits.sort_by_key(|commit| commit.time);
        if let Some(latest) = changes.commits.iter().map(|commit| commit.time).chain(steps.prepared()).max() {
            self.shared.raise_exposed(latest);
        }
        if change.as_ref().is_some_and(OwnershipChange::opens) {
            // This replica has no record of recent writes to the imported rows, so use the entry's
            // ceiling as an upper bound on their timestamps. That ceiling is at least the
            // exporter's ceiling, and is not ahead of the clock.
            self.shared.raise_exposed(changes.ceiling.unwrap_or_default());
            locked(&self.shared.recent).forget();
        }
        let ranges_before = rows.pending_ranges();
        rows.apply(changes).map_err(machine_error)?;
        // Publish a freeze before notifying any component, so that a change log created
        // concurrently sees either the published freeze or the notification. A newly opened slice
        // is published later, once the clock has passed all timestamps previously promised for it.
        let opened = change.as_ref().map(|change| change.publish(&self.shared));
        if self.shared.change_logs.any() {
            record_changes(&self.shared, &joined, &steps, change.as_ref());
        }
        let commits = || {
            let decided =
                joined.counting().flat_map(|entry| &entry.decisions).filter_map(|it| match it.outcome {
                    TxOutcome::Committed(time) => Some((time, &it.writes[..])),
                    _ => None,
                });
            steps.committed.iter().map(|(held, time)| (*time, &held.writes[..])).chain(decided)
        };
        // Events are announced before any scan can find them.
        self.shared.arrivals.announce(commits());
        // Record the applied position before the clock counts the entry as applied, so that any
        // timestamp closed afterwards refers to this position.
        let names = |recent: &mut Recent| {
            for (time, writes) in commits() {
                writes.iter().for_each(|write| recent.add(time, write.table, &write.key));
            }
        };
        // Publish new locks before the clock permits reads at their prepare timestamps, so that
        // those reads wait.
        let (prepared, ended) = steps.locks.into_iter().partition::<Vec<_>, _>(|(_, intent)| {
            intent.as_ref().is_some_and(|intent| intent.attempt.prepared.is_some())
        });
        self.shared.intents_changed(prepared);
        self.shared.record_applied(position, names);
        *locked(&self.progress) = Progress { counted, term: last.term };
        if before.term < last.term {
            self.shared.term_applied(last.term);
        }
        for (entry, counts) in &joined.entries {
            match (entry.proposer == self.run, counts) {
                (true, true) => self.shared.entry_applied(entry.sequence, entry.ceiling),
                (true, false) => self.shared.not_written(entry.sequence),
                (false, true) => self.shared.foreign_entry_applied(entry.ceiling),
                (false, false) => {}
            }
        }
        if let Some(opened) = opened {
            opened.publish(&self.shared);
        }
        // Unblock readers of the written rows now that new reads are ordered after the write.
        self.shared.intents_changed(ended);
        self.shared.notify_closed();
        if rows.pending_ranges() != ranges_before {
            self.shared.range_applied.notify_one();
        }
        Ok(joined.count)
    }
}

/// A batch of entries that are applied together.
struct Joined {
    /// The number of entries, including Raft's internal entries.
    count: usize,
    /// The last entry that took effect.
    counted: Predecessor,
    /// The cohort's own entries, each with a validity flag. An invalid entry has no effect, like
    /// Raft's internal entries.
    entries: Vec<(WriteEntry, bool)>,
}

impl Joined {
    /// Takes as many entries as can be applied in one batch after `counted`.
    fn from_first(
        entries: &[skein_raft::CommittedEntry],
        counted: Predecessor,
        versions: &VersionGate,
    ) -> Result<Joined, MachineError> {
        let mut joined = Joined { count: 0, counted, entries: Vec::new() };
        let mut bytes = 0;
        for at in entries {
            if let Some(command) = &at.command {
                bytes += command.len();
                if joined.count != 0 && JOINED_BYTES_MAX < bytes {
                    break;
                }
                let entry = WriteEntry::decode(next::unwrap(versions, command.clone())).map_err(|error| {
                    let detail = format!("log entry {}: {error}", at.index);
                    match error {
                        EntryError::OtherVersion { .. } => MachineError::UnsupportedFormat(detail),
                        EntryError::Malformed { .. } => MachineError::Damaged(detail),
                    }
                })?;
                // Apply an entry with ownership steps in its own batch, because imported rows are
                // merged with the stored state after the previous entry. The end of a range
                // operation must also follow its rows, which watchers have to find first.
                let alone = !entry.ownership_steps.is_empty() || entry.decisions.iter().any(writes_range);
                if joined.count != 0 && alone {
                    break;
                }
                let counts = entry.counts(at.term, joined.counted);
                if counts {
                    joined.counted = entry.as_predecessor();
                }
                joined.entries.push((entry, counts));
                if alone {
                    joined.count = 1;
                    break;
                }
            }
            joined.count += 1;
        }
        Ok(joined)
    }

    fn counting(&self) -> impl Iterator<Item = &WriteEntry> {
        self.entries.iter().filter(|(_, counts)| *counts).map(|(entry, _)| entry)
    }
}

fn writes_range(decision: &Decision) -> bool {
    decision.writes.first().is_some_and(|write| write.table == RANGES)
}

/// The log position up to which entries have been applied to these rows.
fn position_of(rows: &Rows) -> Result<u64, MachineError> {
    let Some(stored) = rows.meta().applied else { return Ok(0) };
    position_at(split_head(stored)?.1)
}

/// The last entry applied to these rows. The group's log must extend at least this far. Returns
/// `None` if the rows are empty or were received as a snapshot. Used to inspect a replica that is
/// not running.
///
/// # Errors
///
/// [`MachineError::Damaged`] if the rows' applied state is invalid.
pub fn rows_rest_on(rows: &Rows) -> Result<Option<RestsOn>, MachineError> {
    rows.meta().applied.map_or(Ok(None), |stored| skein_raft::place_rests_on(split_head(stored)?.1))
}

/// The last entry that took effect, according to these rows.
fn counted_in(rows: &Rows) -> Result<Predecessor, MachineError> {
    Ok(match rows.meta().applied {
        Some(stored) => split_head(stored)?.0,
        None => Predecessor::default(),
    })
}

fn machine_error(error: RowsError) -> MachineError {
    machine_error_of(error.into())
}

fn machine_error_of(error: RequestError) -> MachineError {
    match error {
        RequestError::Full { detail } => MachineError::Full(detail),
        RequestError::DiskFailed { detail } => MachineError::Failed(detail),
        RequestError::UnsupportedFormat { detail } => MachineError::UnsupportedFormat(detail),
        RequestError::Damaged { detail } => MachineError::Damaged(detail),
        other => MachineError::Damaged(other.to_string()),
    }
}

/// Records applied entries in the change logs, with versions in timestamp order.
fn record_changes(shared: &Shared, joined: &Joined, steps: &EndedSteps, change: Option<&OwnershipChange>) {
    let change_logs = &shared.change_logs;
    let of_steps = steps.committed.iter().map(|(held, time)| {
        let record = TxRecord {
            outcome: StoredOutcome::Committed(*time),
            fingerprint: held.fingerprint,
            decided_at: *time,
        };
        (&held.id, record, &held.writes[..])
    });
    let decisions = joined.counting().flat_map(|entry| entry.decisions.iter().map(|it| (it, entry.ceiling)));
    let decided = decisions
        .map(|(decision, ceiling)| (&decision.id, record_of(decision, ceiling), &decision.writes[..]));
    let mut ended: Vec<_> = of_steps.chain(decided).collect();
    ended.sort_by_key(|(_, record, _)| record.decided_at);
    steps.given_up.iter().for_each(|(id, record)| change_logs.recorded(id, record));
    for (id, record, writes) in ended {
        match record.outcome {
            StoredOutcome::Committed(time) => change_logs.committed(id, &record, time, writes),
            _ => change_logs.recorded(id, &record),
        }
    }
    joined.counting().flat_map(|entry| &entry.extensions).for_each(|it| change_logs.extended(it));
    change.into_iter().for_each(|change| change.record_in(change_logs));
    change_logs.tidy(Instant::now());
}

/// The transactions with an intent in these rows.
fn intents_in(rows: &Rows) -> Result<Vec<PreparedTx>, MachineError> {
    let mut locks = Vec::new();
    for (id, kept) in rows.all_undecided().map_err(machine_error)? {
        let bytes = kept.len();
        let held = Intent::decode(kept)
            .map_err(|e| MachineError::Damaged(format!("the intent of transaction {id} is invalid: {e}")))?;
        locks.push(PreparedTx::of(&held, bytes));
    }
    Ok(locks)
}

/// Converts a committed transaction's writes to the store's representation.
fn commit_of<'a>(id: &'a TxId, fingerprint: u64, time: TxClock, writes: &'a [entry::Write]) -> Commit<'a> {
    Commit { id, time, fingerprint, writes: writes.iter().map(written).collect() }
}

/// Converts a write to the store's representation.
fn written(write: &entry::Write) -> Write<'_> {
    Write { table: write.table, key: &write.key, value: write.value.as_ref(), info: write.info }
}

/// Adds a decision's writes and transaction record. `ceiling` is the ceiling of the containing
/// entry, and is not earlier than the decision.
fn decide<'a>(changes: &mut Changes<'a>, decision: &'a Decision, ceiling: TxClock) {
    let record = record_of(decision, ceiling);
    match record.outcome {
        StoredOutcome::Committed(time) => {
            changes.commits.push(commit_of(&decision.id, decision.fingerprint, time, &decision.writes));
        }
        _ => changes.records.push((&decision.id, record)),
    }
}

/// Builds the transaction record for a decision. `ceiling` is the ceiling of the containing entry.
fn record_of(decision: &Decision, ceiling: TxClock) -> TxRecord {
    let (outcome, decided_at) = match decision.outcome {
        TxOutcome::Committed(time) => (StoredOutcome::Committed(time), time),
        TxOutcome::Refused(Refusal::Collision { op }) => (StoredOutcome::Collision { op }, ceiling),
        TxOutcome::Refused(Refusal::Stale { op, latest }) => (StoredOutcome::Stale { op, latest }, ceiling),
        TxOutcome::Refused(Refusal::Change { op, why }) => (StoredOutcome::Unchanged { op, why }, ceiling),
        TxOutcome::Aborted => (StoredOutcome::Aborted, ceiling),
    };
    TxRecord { outcome, fingerprint: decision.fingerprint, decided_at }
}

impl Machine for RowsMachine {
    type View = RowsView;
    type Staging = RowsStaging;

    fn place(&self) -> Option<Bytes> {
        // Ignore a parse error here, because [`RowsMachine::open`] reports it.
        self.shared.rows().meta().applied.and_then(|stored| Some(split_head(stored).ok()?.1))
    }

    async fn apply(&self, entries: &[skein_raft::CommittedEntry]) -> Result<usize, MachineError> {
        self.ready().await;
        self.apply_now(entries)
    }

    async fn ready(&self) {
        let room = self.shared.rows().room();
        if let Some(room) = room {
            room.await;
        }
    }

    /// Applying entries may be delayed unless a change log is active or clients are waiting for
    /// entries that this replica proposed. Reads are unaffected, because they request the log
    /// position that they need.
    fn may_lag(&self) -> bool {
        !self.shared.change_logs.any() && !self.shared.awaits_entries()
    }

    async fn prepare_transfer(&self) {
        self.shared.release_ceiling().await;
    }

    fn durable_position(&self) -> u64 {
        self.shared.rows().durable_position()
    }

    fn damage(&self) -> Option<String> {
        self.shared.rows().damage()
    }

    async fn checkpoint(&self) -> Result<(), MachineError> {
        let rows = self.shared.rows();
        let checkpoint = move || rows.checkpoint().map(|_| ()).map_err(machine_error);
        let done = in_background(Urgency::Soon, checkpoint).await;
        done.map_err(|error| MachineError::Failed(format!("checkpoint: {error}")))?
    }

    async fn view(&self) -> Result<RowsView, MachineError> {
        let rows = self.shared.rows();
        let export = off_thread("read the rows", move || rows.export().map_err(machine_error)).await?;
        let place = match &export.meta().applied {
            Some(stored) => Some(split_head(stored.clone())?.1),
            None => None,
        };
        Ok(RowsView { export, place })
    }

    async fn stage(&self) -> Result<RowsStaging, MachineError> {
        let (drives, group, shortage) = (self.drives.clone(), self.group, self.shortage.clone());
        off_thread("stage a store", move || {
            let begun = shortage.begin(drives.free_bytes().unwrap_or(u64::MAX))?;
            let engine = shortage.note(begun, drives.stage(group).map_err(|e| machine_error_of(e.into())))?;
            let import = Import::begin(engine.clone()).map_err(import_error)?;
            Ok(RowsStaging { engine: Some(engine), import: Some(import), begun, shortage })
        })
        .await
    }

    async fn promote(&self, staged: RowsStaging, place: Bytes) -> Result<(), MachineError> {
        let (drives, group) = (self.drives.clone(), self.group);
        let (begun, shortage) = (staged.begun, staged.shortage.clone());
        let done = off_thread("promote a store", move || finish(staged, place, &*drives, group)).await;
        let (rows, counted) = shortage.note(begun, done)?;
        locked(&self.progress).counted = counted;
        let (locks, position) = (intents_in(&rows)?, position_of(&rows)?);
        let ownership = ownership_in(&rows)?;
        let old = self.shared.rows_replaced(rows);
        let owned = ownership.owned.clone();
        self.shared.ownership_changed(Arc::new(ownership), owned);
        self.shared.intents_replaced(locks);
        self.shared.reset_applied(position);
        off_thread("release the old rows", move || {
            drop(old);
            Ok(())
        })
        .await
    }
}

/// Completes a staged store with the group's applied state and makes it the current store.
fn finish(
    mut staged: RowsStaging,
    place: Bytes,
    drives: &dyn Drives,
    group: RaftGroupId,
) -> Result<(Rows, Predecessor), MachineError> {
    let position = position_at(place.clone()).map_err(|e| MachineError::Refused(e.to_string()))?;
    let (engine, import) = staged.engine.take().zip(staged.import.take()).ok_or_else(cut_short)?;
    // Read the last entry that took effect from the source replica's applied state, which was
    // copied with the store.
    let counted = match import.applied() {
        Some(stored) => split_head(stored.clone())?.0,
        None => Predecessor::default(),
    };
    import.finish(position, Some(with_head(counted, &place))).map_err(import_error)?;
    let rows = Rows::open(engine).map_err(machine_error)?;
    drives.promote(group).map_err(|error| match machine_error_of(error.into()) {
        // It is unknown whether the staged store has replaced the old one, so treat the error as
        // fatal. A restart resolves the ambiguity.
        MachineError::Full(detail) => MachineError::Failed(detail),
        other => other,
    })?;
    Ok((rows, counted))
}

/// Runs blocking work on a blocking thread.
async fn off_thread<T: Send + 'static>(
    what: &'static str,
    work: impl FnOnce() -> Result<T, MachineError> + Send + 'static,
) -> Result<T, MachineError> {
    match blocking(work).await {
        Ok(done) => done,
        Err(error) => Err(MachineError::Failed(format!("{what}: {error}"))),
    }
}

fn import_error(error: ImportError) -> MachineError {
    match error {
        ImportError::Engine(error) => machine_error(error.into()),
        other => MachineError::Refused(other.to_string()),
    }
}

fn cut_short() -> MachineError {
    MachineError::Refused("writing a chunk of rows was interrupted".into())
}

/// A point-in-time view of the rows.
pub(crate) struct RowsView {
    export: Export,
    place: Option<Bytes>,
}

/// A sentinel position after the last chunk. It is too short to be a valid export position.
const END: &[u8] = &[0];

impl skein_raft::View for RowsView {
    fn place(&self) -> Option<Bytes> {
        self.place.clone()
    }

    fn bytes_estimate(&self) -> u64 {
        self.export.bytes_estimate()
    }

    fn rows_estimate(&self) -> u64 {
        self.export.rows_estimate()
    }

    fn chunk(&self, from: &[u8], bytes_max: usize) -> Result<Option<skein_raft::Chunk>, MachineError> {
        let at = match from {
            [] => ExportPosition::default(),
            END => return Ok(None),
            from => ExportPosition::decode(from).ok_or_else(|| {
                MachineError::Refused("no chunk of rows begins at the requested position".into())
            })?,
        };
        let chunk = self.export.chunk(&at, bytes_max).map_err(machine_error)?;
        let next = chunk.next.map_or(Bytes::from_static(END), |next| next.encode());
        Ok(Some(skein_raft::Chunk { bytes: chunk.bytes, next }))
    }
}

/// A store that is being filled. Dropping it deletes the store.
pub(crate) struct RowsStaging {
    /// `None` once the store is being promoted or deleted.
    engine: Option<Arc<dyn Engine>>,
    /// `None` while a chunk is being written. Remains `None` if the write was interrupted.
    import: Option<Import>,
    begun: Begun,
    shortage: Arc<Shortage>,
}

impl Drop for RowsStaging {
    fn drop(&mut self) {
        if let Some(engine) = self.engine.take() {
            // Delete the store before returning, so that the next attempt finds the space free. If
            // a chunk is still being written, the store is deleted when that write ends.
            let handles = (engine, self.import.take());
            blocking_here(|| drop(handles));
        }
    }
}

impl skein_raft::Staging for RowsStaging {
    async fn write(&mut self, chunk: Bytes) -> Result<(), MachineError> {
        let mut import = self.import.take().ok_or_else(cut_short)?;
        let (import, written) = off_thread("write a chunk of rows", move || {
            let written = import.chunk(&chunk).map_err(import_error);
            Ok((import, written))
        })
        .await?;
        self.import = Some(import);
        self.shortage.note(self.begun, written)
    }

    fn rows(&self) -> u64 {
        self.import.as_ref().map_or(0, |import| import.imported().rows)
    }
}
