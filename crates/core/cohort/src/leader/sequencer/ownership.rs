//! The sequencer's role in resharding (moving rows between cohorts); see
//! [`crate::rules::ownership`].
//!
//! An import or export is in force from its proposal. Every request validated after a freeze is in
//! the same entry or a later one, and that entry takes effect only if the freeze does. Imported
//! slices work the other way round: no request uses their rows or transactions before the entry
//! that opens them is applied. So the sequencer need not remember imported versions. It does
//! remember imported transaction records, because these may concern rows that were already here.

use super::{ProposedState, ProposedTx, Sequencer, Verdict};
use crate::rules::entry::Outcome;
use crate::rules::lock_table::PreparedTx;
use crate::rules::ownership::{ExportState, Ownership, OwnershipStep};
use skein_model::{Marker, Refusal, Slice, TableId, Transaction, TxClock, TxId, row_hash};
use skein_storage::rows::{TxOutcome, TxRecord};

/// A requested ownership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OwnershipCommand {
    /// Any step that need not wait, with the transaction records that it contains.
    Step {
        /// The step.
        step: OwnershipStep,
        /// The transactions and their records.
        records: Vec<(TxId, TxRecord)>,
    },
    /// Freeze a slice once no local intent touches it. Until then, no new multi-cohort transactions
    /// start on its rows.
    Freeze(OwnershipStep),
    /// Open an imported slice once there are no intents here at all.
    Open {
        /// The step.
        step: OwnershipStep,
        /// The exporter's ceiling.
        ceiling: TxClock,
        /// The exporter's oldest readable timestamps.
        horizons: Vec<(Option<TableId>, TxClock)>,
    },
    /// Temporarily pause new multi-cohort transactions on the rows of a slice.
    PauseTransactions(Slice),
}

/// Whether writing this row changes rows of a slice.
fn concerns(slice: Slice, table: TableId, key: &[u8]) -> bool {
    Marker::of(table, key)
        .map_or_else(|| slice.contains(table, key), |marker| slice.both(marker.slice).is_some())
}

impl Sequencer {
    /// Initialises the sequencer with the ownership in the store at the start of this leadership
    /// period.
    pub fn with_ownership(mut self, ownership: Ownership) -> Sequencer {
        self.ownership = ownership;
        self
    }

    /// Whether another cohort owns rows of the transaction, or its outcome if this cohort is to be
    /// the anchor (`is_anchor`).
    pub(super) fn is_elsewhere(&self, tx: &Transaction, is_anchor: bool) -> bool {
        let owned = &self.ownership.owned;
        if owned.is_whole() {
            return false;
        }
        (is_anchor && !owned.has(tx.id.anchor()))
            || tx.ops.iter().any(|op| match Marker::of(op.table, &op.key) {
                Some(marker) => !owned.covers(marker.slice),
                None => !owned.has(row_hash(op.table, &op.key)),
            })
    }

    /// Whether the transaction must wait because a slice containing its rows or its outcome is
    /// about to be frozen or opened.
    pub(super) fn is_paused(&self, tx: &Transaction, is_anchor: bool) -> bool {
        let Some(slice) = self.paused else { return false };
        (is_anchor && slice.has(tx.id.anchor())) || tx.ops.iter().any(|op| concerns(slice, op.table, &op.key))
    }

    /// Resumes the transactions that were paused for a slice freeze or opening.
    pub fn reopen(&mut self) {
        self.paused = None;
    }

    /// The ownership as of the latest proposed entry.
    pub fn proposed_ownership(&self) -> &Ownership {
        &self.ownership
    }

    /// Changes the ownership, if possible. `pass` is called with a timestamp that every later
    /// timestamp must exceed.
    pub fn change_ownership(&mut self, pass: impl FnOnce(TxClock), command: &OwnershipCommand) -> Verdict {
        let waits = !matches!(command, OwnershipCommand::Step { .. });
        if waits && !self.settled.is_empty() {
            // Force an entry to remove these records, because there may be no other reason to
            // propose one.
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
                // `apply_step` handles the case of a second step in one entry.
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
                    // The response to an earlier request was lost.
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
        // state, not with each other, and the ceiling of a freeze is determined only when it is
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

    /// Transactions with an intent here ignore the record; see `rows_machine`.
    fn remember_records(&mut self, records: &[(TxId, TxRecord)], sequence: u64) {
        for (id, record) in records {
            if self.locks.get(id).is_some() {
                continue;
            }
            let fate = match record.outcome {
                TxOutcome::Committed(time) => ProposedState::Decided(Outcome::Committed(time)),
                TxOutcome::Collision { op } => {
                    ProposedState::Decided(Outcome::Refused(Refusal::Collision { op }))
                }
                TxOutcome::Stale { op, latest } => {
                    ProposedState::Decided(Outcome::Refused(Refusal::Stale { op, latest }))
                }
                TxOutcome::Unchanged { op, why } => {
                    ProposedState::Decided(Outcome::Refused(Refusal::Change { op, why }))
                }
                TxOutcome::Aborted => ProposedState::Decided(Outcome::Aborted),
                TxOutcome::GivenUp { attempt } => ProposedState::GivenUp(attempt),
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

    /// Counts the transactions that have definitively failed elsewhere while they still have an
    /// intent here. Their record would be ignored because of the intent, and the intent may end
    /// without leaving one. Then the outcome would be lost. A committed transaction leaves its own
    /// record.
    fn held_against(&self, records: &[(TxId, TxRecord)]) -> usize {
        let wrote = |record: &TxRecord| matches!(record.outcome, TxOutcome::Committed(_));
        // An intent that ends in this same entry exists until the entry is applied.
        let is_held = |id: &TxId| {
            let proposed = self.transactions.get(id);
            self.locks.get(id).is_some() || proposed.is_some_and(|it| it.sequence == self.sequence)
        };
        records.iter().filter(|(id, record)| !wrote(record) && is_held(id)).count()
    }

    /// The number of transactions with an intent that touches the slice.
    fn held_about(&self, slice: Slice) -> usize {
        let touches = |intent: &PreparedTx| {
            let is_anchor = intent.attempt.staged.is_some() || intent.committed.is_some();
            (is_anchor && slice.has(intent.id.anchor()))
                || intent.rows.iter().any(|((table, key), _)| concerns(slice, *table, key))
        };
        self.locks.iter().filter(|intent| touches(intent)).count()
    }
}

#[cfg(test)]
mod tests;
