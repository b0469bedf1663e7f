//! Updates intents from the two-phase commit steps and decisions in log entries.

use super::{commit_of, machine_error};
use crate::rules::entry::{Intent, Step, WriteEntry};
use crate::rules::lock_table::PreparedTx;
use bytes::Bytes;
use skein_model::planted::{self, Bug};
use skein_model::{TxClock, TxId};
use skein_raft::MachineError;
use skein_storage::rows::{Changes, Rows, StoredOutcome, TxRecord};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The changes made by one entry or by a batch of entries.
#[derive(Default)]
pub(super) struct Steps {
    /// The resulting intent for each affected transaction; `None` if the intent was removed.
    held: BTreeMap<TxId, Option<Intent>>,
    committed: Vec<(Intent, TxClock)>,
    given_up: BTreeMap<TxId, TxRecord>,
}

/// The combined result of all steps, without intermediate states.
pub(super) struct EndedSteps {
    /// The resulting locks; `None` for released locks.
    pub(super) locks: Vec<(TxId, Option<Arc<PreparedTx>>)>,
    /// The committed transactions with their timestamps.
    pub(super) committed: Vec<(Intent, TxClock)>,
    /// Transactions with abandoned attempts and no outcome.
    pub(super) given_up: BTreeMap<TxId, TxRecord>,
}

impl Steps {
    /// Adds the next entry. `rows` is the state before the first entry in the batch.
    pub(super) fn add(&mut self, entry: &WriteEntry, rows: &Rows) -> Result<(), MachineError> {
        for step in &entry.steps {
            match step {
                Step::Intent(held) => {
                    self.held.insert(held.id.clone(), Some(held.clone()));
                }
                Step::GivenUp { id, fingerprint, attempt } => {
                    self.held.insert(id.clone(), None);
                    let outcome = StoredOutcome::GivenUp { attempt: *attempt };
                    let record = TxRecord { outcome, fingerprint: *fingerprint, decided_at: entry.ceiling };
                    self.given_up.insert(id.clone(), record);
                }
                Step::Committed { id, fingerprint, attempt, time } => {
                    let held = match self.held.remove(id) {
                        Some(held) => held,
                        None => held_in(rows, id)?,
                    };
                    let held =
                        held.filter(|held| held.attempt == *attempt && held.fingerprint == *fingerprint);
                    let Some(mut held) = held else {
                        return Err(MachineError::Damaged(format!(
                            "transaction {id} is committed, but its intent is missing"
                        )));
                    };
                    let writes = std::mem::take(&mut held.writes);
                    let stays = held.staged.is_some().then(|| Intent {
                        prepared: None,
                        deadline: None,
                        committed: Some(*time),
                        holds: Vec::new(),
                        writes: Vec::new(),
                        ..held.clone()
                    });
                    self.held.insert(id.clone(), stays);
                    self.given_up.remove(id);
                    let time = match held.prepared {
                        Some(prepared) if planted::is(Bug::WrongTime) => prepared,
                        _ => *time,
                    };
                    self.committed.push((Intent { writes, ..held }, time));
                }
                Step::Forgotten { id } => {
                    self.held.insert(id.clone(), None);
                }
            }
        }
        // A decision comes after all of its transaction's steps, and replaces any record that they
        // wrote.
        for decision in &entry.decisions {
            self.given_up.remove(&decision.id);
        }
        Ok(())
    }

    /// Whether the steps change an intent of this transaction.
    pub(super) fn are_about(&self, id: &TxId) -> bool {
        self.held.contains_key(id)
    }

    /// Combines the steps. Returns the result and the intents to store. `was_held` indicates which
    /// transactions had an intent before.
    pub(super) fn ended(
        self,
        was_held: impl Fn(&TxId) -> bool,
    ) -> (EndedSteps, BTreeMap<TxId, Option<Bytes>>) {
        let Steps { held, committed, given_up } = self;
        let (mut locks, mut undecided) = (Vec::new(), BTreeMap::new());
        for (id, held) in held {
            if held.is_none() && !was_held(&id) {
                continue;
            }
            let kept = held.as_ref().map(Intent::encode);
            let held_intent =
                held.zip(kept.as_ref()).map(|(held, kept)| Arc::new(PreparedTx::of(&held, kept.len())));
            locks.push((id.clone(), held_intent));
            undecided.insert(id, kept);
        }
        (EndedSteps { locks, committed, given_up }, undecided)
    }
}

fn held_in(rows: &Rows, id: &TxId) -> Result<Option<Intent>, MachineError> {
    let kept = rows.undecided(id).map_err(machine_error)?;
    let held = kept.map(Intent::decode).transpose();
    held.map_err(|error| MachineError::Damaged(format!("the intent of transaction {id} is invalid: {error}")))
}

impl EndedSteps {
    /// The prepare timestamps of the resulting intents.
    pub(super) fn prepared(&self) -> impl Iterator<Item = TxClock> {
        self.locks.iter().filter_map(|(_, held_intent)| held_intent.as_ref()?.attempt.prepared)
    }

    pub(super) fn put<'a>(&'a self, changes: &mut Changes<'a>) {
        for (held, time) in &self.committed {
            changes.commits.push(commit_of(&held.id, held.fingerprint, *time, &held.writes));
        }
        changes.records.extend(self.given_up.iter().map(|(id, record)| (id, *record)));
    }
}
