//! Applies an entry's ownership steps to the rows; see [`crate::rules::ownership`].

use super::{Steps, machine_error, written};
use crate::replica::change_log::{ChangeLogs, Item, decode_items};
use crate::replica::shared::Shared;
use crate::rules::entry::WriteEntry;
use crate::rules::ownership::{ExportState, OwnedSlices, Ownership, OwnershipStep};
use skein_model::{RaftGroupId, Slice, TxClock, TxId};
use skein_raft::MachineError;
use skein_storage::rows::{Changes, RawEntry, Rows, TtlExtension, raw_entries};
use std::sync::Arc;

/// The ownership stored with these rows.
pub(super) fn ownership_in(rows: &Rows) -> Result<Ownership, MachineError> {
    match rows.meta().ownership {
        None => Ok(Ownership::default()),
        Some(stored) => Ownership::decode(&stored)
            .ok_or_else(|| MachineError::Damaged("the store's record of its slices is invalid".into())),
    }
}

/// The effects of an entry's ownership steps.
pub(super) struct OwnershipChange {
    before: Arc<Ownership>,
    after: Ownership,
    /// Copied store entries.
    raw: Vec<RawEntry>,
    /// Versions to write with their original timestamps.
    versions: Vec<(TxClock, crate::rules::entry::Write)>,
    extensions: Vec<TtlExtension>,
}

impl OwnershipChange {
    /// Computes the effects of a valid entry. `rows` is the state before the entry.
    pub(super) fn of(
        entry: &WriteEntry,
        before: &Arc<Ownership>,
        rows: &Rows,
        steps: &Steps,
    ) -> Result<OwnershipChange, MachineError> {
        let damaged = |error: &dyn std::fmt::Display| {
            MachineError::Damaged(format!("a chunk of imported rows: {error}"))
        };
        let (raw, versions, extensions) = (Vec::new(), Vec::new(), Vec::new());
        let mut change = OwnershipChange {
            before: before.clone(),
            after: Ownership::clone(before),
            raw,
            versions,
            extensions,
        };
        for step in &entry.ownership_steps {
            // A step that is invalid in the current state has no effect on any replica.
            if !change.after.apply(step, entry.ceiling) {
                continue;
            }
            match step {
                OwnershipStep::ImportRows { chunk, .. } => {
                    for entry in raw_entries(chunk).map_err(|e| damaged(&e))? {
                        match entry.record() {
                            Some((id, _)) => change.put_record(&id, entry, rows, steps)?,
                            None => change.raw.push(entry),
                        }
                    }
                }
                OwnershipStep::ImportChanges { items, .. } => {
                    for item in decode_items(items.clone()).map_err(|e| damaged(&e))? {
                        match item {
                            Item::Versions { time, writes } => {
                                change.versions.extend(writes.into_iter().map(|write| (time, write)))
                            }
                            Item::Extension(extension) => change.extensions.push(extension),
                            Item::Record { id, record } => {
                                change.put_record(&id, RawEntry::of_record(&id, &record), rows, steps)?
                            }
                        }
                    }
                }
                OwnershipStep::StartImport { .. }
                | OwnershipStep::Open { .. }
                | OwnershipStep::CancelImport { .. }
                | OwnershipStep::StartExport { .. }
                | OwnershipStep::Freeze { .. }
                | OwnershipStep::CancelExport { .. } => {}
            }
        }
        Ok(change)
    }

    /// Adds a transaction record, unless the transaction has a local intent, in which case the
    /// record would make it appear finished while its rows are still locked. The sequencer delays
    /// the import of such a record until the intent has ended.
    fn put_record(
        &mut self,
        id: &TxId,
        entry: RawEntry,
        rows: &Rows,
        steps: &Steps,
    ) -> Result<(), MachineError> {
        if !steps.are_about(id) && rows.undecided(id).map_err(machine_error)?.is_none() {
            self.raw.push(entry);
        }
        Ok(())
    }

    pub(super) fn put<'a>(&'a self, changes: &mut Changes<'a>) {
        changes.ownership = Some(self.after.encode());
        changes.raw.clone_from(&self.raw);
        changes.extensions.clone_from(&self.extensions);
        changes.versions.extend(self.versions.iter().map(|(time, write)| (*time, written(write))));
    }

    /// Whether the cohort owns more slices than before.
    pub(super) fn opens(&self) -> bool {
        self.before.owned.imported.len() < self.after.owned.imported.len()
    }

    /// Informs the change logs of freezes and of epochs that have ended.
    pub(super) fn record_in(&self, change_logs: &ChangeLogs) {
        for exports in &self.after.exports {
            let (slice, to): (Slice, RaftGroupId) = (exports.slice, exports.to);
            if self.before.exports(slice, to) == Some(exports) {
                continue;
            }
            match exports.state {
                ExportState::Frozen(ceiling) => change_logs.frozen(slice, to, exports.epoch, ceiling),
                ExportState::Copying | ExportState::Kept => change_logs.over(slice, to, exports.epoch),
            }
        }
    }

    /// Publishes the ownership change to readers, except for a newly opened slice, which
    /// [`Opened::publish`] adds later.
    pub(super) fn publish(&self, shared: &Shared) -> Opened {
        let owned = self.after.owned.clone();
        let imported = self.before.owned.imported.clone();
        let opened = imported.len() < owned.imported.len();
        let ownership = Arc::new(self.after.clone());
        shared.ownership_changed(ownership.clone(), OwnedSlices { imported, ..owned });
        Opened { ownership, opened }
    }
}

/// Ownership state that may include a newly opened slice, which readers cannot see yet.
pub(super) struct Opened {
    ownership: Arc<Ownership>,
    opened: bool,
}

impl Opened {
    pub(super) fn publish(self, shared: &Shared) {
        if self.opened {
            shared.slice_opened();
            let owned = self.ownership.owned.clone();
            shared.ownership_changed(self.ownership, owned);
            // Call this again after publishing the ownership, because it restarts the TTL expiry
            // scan, which must see the slice as owned.
            shared.slice_opened();
        }
    }
}
