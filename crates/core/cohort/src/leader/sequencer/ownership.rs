//! The sequencer's role in resharding (moving rows between cohorts); see
//! [`crate::rules::ownership`].
//!
//! An import or export takes effect in the sequencer as soon as it is proposed. Every request
//! validated after a freeze is in the same entry or a later one, which takes effect only if the
//! freeze does. In contrast, requests cannot use an imported slice until the entry that opens it is
//! applied, so the sequencer need not cache imported versions. It does cache imported transaction
//! records, because they may concern rows that the cohort already owned.

use super::{ProposedState, ProposedTx, Sequencer, Verdict};
use crate::rules::lock_table::PreparedTx;
use crate::rules::ownership::{ExportState, Ownership, OwnershipStep, slice_of};
use skein_model::ranges::PendingRanges;
use skein_model::{Refusal, Slice, TableId, Transaction, TxClock, TxId, TxOutcome};
use skein_storage::rows::{StoredOutcome, TxRecord};

/// A requested ownership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OwnershipCommand {
    /// An ownership step that need not wait, together with the transaction records that it imports.
    Step {
        /// The step.
        step: OwnershipStep,
        /// The transactions and their records.
        records: Vec<(TxId, TxRecord)>,
    },
    /// Give up ownership of (freeze) a slice once no transaction has an intent on it. Until then,
    /// no new multi-cohort transactions start on its rows.
    Freeze(OwnershipStep),
    /// Take ownership of (open) an imported slice once no transaction has an intent in this cohort.
    Open {
        /// The step.
        step: OwnershipStep,
        /// The exporter's clock ceiling, an upper bound on the timestamps that it has promised.
        ceiling: TxClock,
        /// The exporter's oldest readable timestamps.
        horizons: Vec<(Option<TableId>, TxClock)>,
    },
    /// Temporarily pause new multi-cohort transactions on the rows of a slice.
    PauseTransactions(Slice),
}

/// Whether a write to this key affects any row in `slice`.
fn concerns(slice: Slice, table: TableId, key: &[u8]) -> bool {
    slice_of(table, key).map_or_else(|| slice.contains(table, key), |affected| slice.both(affected).is_some())
}

impl Sequencer {
    /// Initialises the sequencer with the ownership in the store at the start of this leadership
    /// period.
    pub fn with_ownership(mut self, ownership: Ownership) -> Sequencer {
        self.ownership = ownership;
        self
    }

    /// Whether another cohort owns any of the transaction's rows or, if `is_anchor` is set, the
    /// record of its outcome.
    pub(super) fn is_elsewhere(&self, tx: &Transaction, is_anchor: bool) -> bool {
        let owned = &self.ownership.owned;
        if owned.is_whole() {
            return false;
        }
        (is_anchor && !owned.has(tx.id.anchor())) || !tx.ops.iter().all(|op| owned.has_rows_of(op))
    }

    /// Whether the transaction must wait because a slice containing its rows or its outcome is
    /// about to be frozen or opened.
    pub(super) fn is_paused(&self, tx: &Transaction, is_anchor: bool) -> bool {
        let Some(slice) = self.paused else { return false };
        (is_anchor && slice.has(tx.id.anchor())) || tx.ops.iter().any(|op| concerns(slice, op.table, &op.key))
    }

    /// Resumes the transactions that were paused so that a slice could change owner.
    pub fn reopen(&mut self) {
        self.paused = None;
    }

    /// The ownership as of the latest proposed entry.
    pub fn proposed_ownership(&self) -> &Ownership {
        &self.ownership
    }

    /// Makes a freeze wait for the range operations on its slice. `pending` are those in the store,
    /// which lacks any that have only been proposed.
    pub fn delay_for_ranges(&self, command: &OwnershipCommand, pending: &PendingRanges) -> Option<Verdict> {
        let OwnershipCommand::Freeze(OwnershipStep::Freeze { slice, .. }) = command else { return None };
        let stored = pending.iter().filter(|range| range.op.slice.both(*slice).is_some()).count();
        let held = stored + usize::from(self.applied < self.range_write);
        (held != 0).then_some(Verdict::TransactionsPending { held })
    }

    /// Changes the ownership, if possible. `pass` must advance the clock past the timestamp that it
    /// is called with.
    pub fn change_ownership(&mut self, pass: impl FnOnce(TxClock), command: &OwnershipCommand) -> Verdict {
        if !self.settled.is_empty() {
            // Remove the records of settled transactions now. This forces an entry, because there
            // may be no other reason to propose one.
            self.open();
            self.say_settled();
        }
        match command {
            OwnershipCommand::PauseTransactions(slice) => {
                self.paused = Some(*slice);
                match self.held_about(*slice) {
                    0 => Verdict::OwnershipChanged { sequence: 0 },
                    held => Verdict::TransactionsPending { held },
                }
            }
            OwnershipCommand::Step { step, records } => {
                // Skip this check if the entry already has an ownership step, because `apply_step`
                // then defers the request.
                if self.changed_at != self.sequence
                    && let held @ 1.. = self.held_against(records)
                {
                    return Verdict::TransactionsPending { held };
                }
                let verdict = self.apply_step(step);
                if let Verdict::OwnershipChanged { sequence } = verdict {
                    self.remember_records(records, sequence);
                }
                verdict
            }
            OwnershipCommand::Freeze(step) => {
                let OwnershipStep::Freeze { slice, to, epoch } = step else { return Verdict::StaleHandoff };
                let exports = self.ownership.exports(*slice, *to).filter(|it| it.epoch == *epoch);
                match exports.map(|it| it.state) {
                    // The slice is already frozen, so this is a retry after a lost response.
                    Some(ExportState::Frozen(_)) => Verdict::OwnershipChanged { sequence: self.changed_at },
                    Some(ExportState::Copying) => match self.held_about(*slice) {
                        0 => {
                            self.paused = None;
                            self.apply_step(step)
                        }
                        held => {
                            self.paused = Some(*slice);
                            Verdict::TransactionsPending { held }
                        }
                    },
                    Some(ExportState::Kept) | None => Verdict::StaleHandoff,
                }
            }
            OwnershipCommand::Open { step, ceiling, horizons } => {
                if !self.locks.is_empty() {
                    self.paused = Some(Slice::ALL);
                    return Verdict::TransactionsPending { held: self.locks.len() };
                }
                let verdict = self.apply_step(step);
                if let Verdict::OwnershipChanged { .. } = verdict {
                    self.paused = None;
                    let horizon = horizons.iter().map(|(_, time)| *time).max().unwrap_or(TxClock::ZERO);
                    pass((*ceiling).max(horizon));
                    self.open().0.horizons(horizons);
                }
                verdict
            }
        }
    }

    fn apply_step(&mut self, step: &OwnershipStep) -> Verdict {
        // An entry has at most one ownership step. Imported chunks are merged with the applied
        // state, not with each other, and a freeze's ceiling is not determined until the freeze is
        // applied.
        if self.changed_at == self.sequence {
            return Verdict::Reread;
        }
        if !self.ownership.apply(step, TxClock::ZERO) {
            return Verdict::StaleHandoff;
        }
        self.changed_at = self.sequence;
        self.open().0.ownership_step(step);
        Verdict::OwnershipChanged { sequence: self.sequence }
    }

    /// Caches imported transaction records. A record is ignored if its transaction has an intent in
    /// this cohort; see `rows_machine`.
    fn remember_records(&mut self, records: &[(TxId, TxRecord)], sequence: u64) {
        for (id, record) in records {
            if self.locks.get(id).is_some() {
                continue;
            }
            let fate = match record.outcome {
                StoredOutcome::Committed(time) => ProposedState::Decided(TxOutcome::Committed(time)),
                StoredOutcome::Collision { op } => {
                    ProposedState::Decided(TxOutcome::Refused(Refusal::Collision { op }))
                }
                StoredOutcome::Stale { op, latest } => {
                    ProposedState::Decided(TxOutcome::Refused(Refusal::Stale { op, latest }))
                }
                StoredOutcome::Unchanged { op, why } => {
                    ProposedState::Decided(TxOutcome::Refused(Refusal::Change { op, why }))
                }
                StoredOutcome::Aborted => ProposedState::Decided(TxOutcome::Aborted),
                StoredOutcome::GivenUp { attempt } => ProposedState::GivenUp(attempt),
            };
            let known = self.transactions.get(id).map(|known| &known.fate);
            let news = match (&fate, known) {
                (_, None) => true,
                (ProposedState::GivenUp(new), Some(ProposedState::GivenUp(old))) => old < new,
                (ProposedState::Decided(_), Some(ProposedState::GivenUp(_))) => true,
                _ => false,
            };
            if news {
                let fingerprint = record.fingerprint;
                self.transactions.insert(id.clone(), ProposedTx { fate, fingerprint, sequence });
                self.open().1.transactions.push(id.clone());
            }
        }
    }

    /// Counts the imported records whose transaction ID still has an undecided intent in this
    /// cohort. Importing such a record now could lose the outcome: the record would be ignored
    /// because of the intent, which may later be removed without leaving a record of its own.
    fn held_against(&self, records: &[(TxId, TxRecord)]) -> usize {
        // An intent that the current entry removes still exists until the entry is applied.
        let is_held = |id: &TxId| {
            let proposed = self.transactions.get(id);
            self.locks.get(id).is_some_and(|it| it.committed.is_none())
                || proposed.is_some_and(|it| it.sequence == self.sequence)
        };
        records.iter().filter(|(id, _)| is_held(id)).count()
    }

    /// The number of transactions with an intent that touches the slice.
    fn held_about(&self, slice: Slice) -> usize {
        let touches = |intent: &PreparedTx| {
            slice.has(intent.id.anchor())
                || intent.rows.iter().any(|((table, key), _)| concerns(slice, *table, key))
        };
        self.locks.iter().filter(|intent| touches(intent)).count()
    }
}

#[cfg(test)]
mod tests;
