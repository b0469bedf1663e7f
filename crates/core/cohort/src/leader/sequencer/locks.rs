//! The sequencer's role in two-phase commit, for multi-cohort transactions. It carries out the
//! decisions of [`rule`] in the entry being built.
//!
//! A lock is held from the time that it is proposed until its release is proposed. Releasing it
//! this early is safe, because any request validated afterwards is in the same or a later entry,
//! which takes effect only if the release does.

use super::{Latest, Observed, Plan, ProposedState, ProposedTx, Sequencer, Stop, Verdict, has_changes};
use crate::rules::entry::{Intent, Step, Write};
use crate::rules::lock_table::{Lock, PreparedTx};
use crate::rules::two_phase::{Begin, TxDecision, TxKnowledge, TxQuery, TxRequest, TxState, rule};
use skein_model::planted::{self, Bug};
use skein_model::{Transaction, TxClock, TxId, TxOutcome, WriteOp, row_hash};
use std::sync::Arc;

/// The maximum number of undecided multi-cohort transactions in one cohort.
pub const INTENTS_MAX: usize = 16 << 10;
/// The maximum total size of undecided transactions in the store, in bytes.
pub const INTENTS_BYTES_MAX: usize = 128 << 20;

impl Sequencer {
    /// Initialises the sequencer with the intents in the store at the start of this leadership
    /// period.
    pub fn holding(mut self, locks: impl Iterator<Item = Arc<PreparedTx>>) -> Sequencer {
        locks.for_each(|intent| self.locks.insert(intent));
        self
    }

    /// Whether there are no locks.
    pub fn holds_nothing(&self) -> bool {
        self.locks.is_empty()
    }

    /// Whether another transaction has locked any of this transaction's rows.
    pub fn is_blocked(&self, tx: &Transaction) -> bool {
        if self.locks.is_empty() {
            return false;
        }
        let blocked = |op: &skein_model::RowOp| {
            self.locks.blocks(&(op.table, op.key.clone()), op.op != WriteOp::Hold, &tx.id)
        };
        tx.ops.iter().any(blocked)
    }

    /// The earliest prepare timestamp of any undecided attempt. History from this timestamp onwards
    /// must be retained.
    pub fn earliest_undecided(&self) -> Option<TxClock> {
        self.locks.earliest()
    }

    /// Whether rows were unlocked since the last call.
    pub fn take_unlocked(&mut self) -> bool {
        std::mem::take(&mut self.unlocked)
    }

    /// Registers a request for this transaction as it enters the lock queue. The transaction's
    /// proposals stay cached until every registered request [has left the
    /// queue](Sequencer::awaited_no_more). Requests may be duplicated.
    pub fn await_turn(&mut self, id: &TxId) {
        *self.waiting.entry(id.clone()).or_default() += 1;
    }

    /// Refreshes the lookup results for a request in the lock queue.
    pub fn keep_current(&self, tx: &Transaction, observed: &mut Observed) {
        // Skip the refresh if any version written since the lookup may have been evicted from the
        // cache, because the result would be incomplete.
        if observed.sequence < self.forgotten.max(self.table_event)
            || self.applied <= observed.sequence
            || has_changes(tx)
            || !observed.indexed.is_empty()
            || !observed.ranges.is_empty()
        {
            return;
        }
        for (position, (op, seen)) in tx.ops.iter().zip(&mut observed.rows).enumerate() {
            let Some(row) = self.rows.get(&(op.table, op.key.clone())) else { continue };
            if observed.sequence < row.sequence && row.sequence <= self.applied {
                *seen = row.latest.following(*seen);
            }
            if row.has_received(op) {
                observed.repeated.insert(position);
            }
        }
        observed.sequence = self.applied;
    }

    /// Unregisters a request that has been validated or is no longer waiting.
    pub fn awaited_no_more(&mut self, id: &TxId) {
        let Some(waiting) = self.waiting.get_mut(id) else { return };
        *waiting -= 1;
        if 0 < *waiting {
            return;
        }
        self.waiting.remove(id);
        if self.transactions.get(id).is_some_and(|tx| tx.sequence <= self.forgotten) {
            self.transactions.remove(id);
        }
    }

    /// Joins an attempt, if possible, by staging it and by validating, locking and preparing its
    /// rows.
    ///
    /// `issue` is as in [`Sequencer::write`]. `given_up` comes from the store's record of earlier
    /// attempts. It must have been looked up together with all rows of the transaction.
    pub fn begin(
        &mut self,
        mut issue: impl FnMut(u64, TxClock) -> TxClock,
        begin: &Begin,
        given_up: u32,
        observed: &Observed,
    ) -> Verdict {
        let tx = &begin.tx;
        let is_anchor = begin.stage.is_some();
        if self.is_elsewhere(tx, is_anchor) || self.is_paused(tx, is_anchor) {
            return Verdict::Moved;
        }
        let decision = match self.consider(
            &tx.id,
            Some(begin.fingerprint),
            false,
            &begin.question(),
            given_up,
            observed,
        ) {
            Ok(decision) => decision,
            Err(verdict) => return verdict,
        };
        let TxDecision::Begin { stage, prepare } = decision else { return self.answer(&tx.id, decision) };
        let sequence = self.sequence;
        let mut issue = |after| issue(sequence, after);
        let mut plan = Plan::default();
        if prepare {
            if self.is_blocked(tx) {
                return Verdict::Blocked;
            }
            if observed.sequence < self.table_event {
                return Verdict::RereadAfter { sequence: self.table_event };
            }
            // Plan the writes as prepared, not committed, because the commit timestamp may be
            // slightly later than this cohort's prepare timestamp.
            plan = match self.plan(&mut issue, tx, observed, false) {
                Ok(plan) => plan,
                Err(Stop::Look(verdict)) => return verdict,
                Err(Stop::Refused { refusal, newest_entry }) => {
                    let standing = TxState::Refused(refusal);
                    return Verdict::TxState { standing, sequence: newest_entry };
                }
            };
        }
        if INTENTS_MAX <= self.locks.len() || INTENTS_BYTES_MAX <= self.locks.bytes() {
            return Verdict::TooMany;
        }
        let after = plan.after.max(tx.timestamp_floor());
        let prepared = prepare.then(|| plan.time.unwrap_or_else(|| issue(after)));
        if let Some(time) = prepared.filter(|_| !planted::is(Bug::LostTrigger)) {
            plan.add_events(tx, observed, time);
        }
        if let Some(time) = prepared {
            plan.stamp_events(tx, time);
        }
        let deadline = prepared
            .filter(|_| observed.allows_deadline)
            .and_then(|time| self.commit_deadline(tx, observed, time));
        let Plan { after: latest, skipped, mut values, added, kept_ttls, .. } = plan;
        // Any part of this attempt that is already prepared or staged is kept.
        let present = self.locks.get(&tx.id).filter(|intent| intent.attempt.number == begin.attempt);
        let (staged, participants) = match (&begin.stage, present) {
            (Some(new), _) if stage => (Some(new.owner), new.participants.clone()),
            (_, Some(intent)) => (intent.attempt.staged, intent.participants.clone()),
            (_, None) => (None, Vec::new()),
        };
        let (mut holds, mut writes) = (Vec::new(), added);
        for (position, op) in tx.ops.iter().enumerate().filter(|_| prepare) {
            if skipped.contains(&position) {
                // Every operation's row must be in the intent, because recovery identifies a
                // participant by its rows. Locking an event's placeholder key also makes later
                // events in the same lane wait for this one.
                holds.push((op.table, op.key.clone()));
                continue;
            }
            let value = match &op.op {
                WriteOp::Hold => {
                    holds.push((op.table, op.key.clone()));
                    continue;
                }
                WriteOp::Create(value) | WriteOp::Update(value) => Some(value.clone()),
                WriteOp::Change(_) => values.remove(&position),
                WriteOp::Delete => None,
            };
            let info = kept_ttls.info(position, op, tx);
            writes.push(Write { table: op.table, key: op.key.clone(), value, info });
        }
        let held = Intent {
            id: tx.id.clone(),
            fingerprint: begin.fingerprint,
            attempt: begin.attempt,
            division: begin.division,
            staged,
            prepared,
            deadline,
            committed: None,
            participants,
            holds,
            writes,
        };
        let before = self.bytes();
        self.step(&tx.id, begin.fingerprint, ProposedState::Intent, &Step::Intent(held.clone()));
        self.unlocked |= self.locks.get(&tx.id).is_some_and(|intent| !intent.rows.is_empty());
        self.locks.insert(Arc::new(PreparedTx::of(&held, self.bytes().saturating_sub(before))));
        let time = prepared.unwrap_or(TxClock::ZERO);
        Verdict::TxState { standing: TxState::prepared(time, latest, deadline), sequence }
    }

    /// The first timestamp after `prepared` at which a value that the transaction has looked up
    /// expires, or at which a held range may lose a row in that way.
    fn commit_deadline(&self, tx: &Transaction, observed: &Observed, prepared: TxClock) -> Option<TxClock> {
        let ops = tx.ops.iter().enumerate();
        let ends = ops.filter_map(|(position, op)| self.latest(position, op, observed).0.ends());
        let unchecked = observed.ranges.values().filter_map(|range| Some(range.held.checked_until?.next()));
        ends.chain(unchecked).filter(|end| prepared < *end).min()
    }

    /// Handles all requests other than [`TxRequest::Begin`].
    ///
    /// If the transaction commits, `pass` is called with its timestamp and must advance the clock
    /// past it. `given_up` comes from the store's record of earlier attempts, as of the lookup
    /// described by `observed`. The rows in `observed` are not used.
    pub fn ask(
        &mut self,
        pass: impl FnOnce(TxClock),
        asked: &TxQuery,
        given_up: u32,
        observed: &Observed,
    ) -> Verdict {
        let TxQuery { id, fingerprint, question, outcome, about } = asked;
        let fingerprint = *fingerprint;
        if !self.ownership.owned.has(*about) {
            return Verdict::Moved;
        }
        // An intent does not show that the requested row is prepared if it lacks that row, which
        // another cohort may have prepared before the row moved here.
        let has_row = |intent: &Arc<PreparedTx>| {
            intent.rows.iter().any(|((table, key), _)| row_hash(*table, key) == *about)
        };
        let is_unprepared =
            matches!(question, TxRequest::Prepared { .. }) && !self.locks.get(id).is_some_and(has_row);
        let known = asked.known_fingerprint();
        let decision = match self.consider(id, known, is_unprepared, question, given_up, observed) {
            Ok(decision) => decision,
            Err(verdict) => return verdict,
        };
        match decision {
            TxDecision::Commit(time) => {
                pass(time);
                self.commit(id, time)
            }
            // Record the outcome again. The record that was imported with the moved rows was
            // ignored, because this intent still existed.
            TxDecision::Forget(time) => self.end_with(id, fingerprint, TxOutcome::Committed(time)),
            TxDecision::GiveUp(attempt) => {
                let removed = self.unlock(id);
                debug_assert!(
                    removed.is_none_or(|it| it.attempt.number <= attempt && it.committed.is_none()),
                    "abandoning attempt {attempt} of {id} removed a later or committed attempt"
                );
                let step = Step::GivenUp { id: id.clone(), fingerprint, attempt };
                let sequence = self.step(id, fingerprint, ProposedState::GivenUp(attempt), &step);
                Verdict::TxState { standing: TxState::GivenUp(attempt), sequence }
            }
            TxDecision::Record => self.end_with(id, fingerprint, outcome.clone()),
            decision => self.answer(id, decision),
        }
    }

    /// Removes the transaction's intent and records an outcome without writes.
    fn end_with(&mut self, id: &TxId, fingerprint: u64, outcome: TxOutcome) -> Verdict {
        if self.unlock(id).is_some() {
            self.open().0.step(&Step::Forgotten { id: id.clone() });
        }
        match self.record(id, fingerprint, outcome) {
            Verdict::Decided { outcome, sequence } => {
                Verdict::TxState { standing: TxState::Decided(outcome), sequence }
            }
            other => other,
        }
    }

    /// Marks a committed transaction as settled: all participants know the outcome, so the anchor
    /// can remove the transaction's record. The next entry records the removal.
    pub fn settled(&mut self, id: &TxId) {
        if self.locks.get(id).is_some_and(|intent| intent.committed.is_some()) {
            self.settled.insert(id.clone());
        }
    }

    /// Adds the pending removals of transaction records to the entry being built, if there is one.
    pub(super) fn say_settled(&mut self) {
        if self.building.is_none() {
            return;
        }
        for id in std::mem::take(&mut self.settled) {
            self.locks.remove(&id);
            self.open().0.step(&Step::Forgotten { id });
        }
    }

    /// Decides how to handle a request. Returns a verdict directly if there is nothing to decide.
    ///
    /// `is_unprepared` hides the intent's prepare timestamp from [`rule`]. The rule must always see
    /// the attempt number, or a delayed request about an earlier attempt could remove the intent.
    fn consider(
        &self,
        id: &TxId,
        fingerprint: Option<u64>,
        is_unprepared: bool,
        question: &TxRequest,
        given_up: u32,
        observed: &Observed,
    ) -> Result<TxDecision, Verdict> {
        let mut known = self.locks.get(id).map(|intent| intent.known()).unwrap_or_default();
        if is_unprepared && let Some(attempt) = &mut known.attempt {
            attempt.prepared = None;
        }
        if is_unprepared && planted::is(Bug::ErasedAttempt) {
            known.attempt = None;
        }
        known.given_up = given_up;
        match self.transactions.get(id).map(|tx| (&tx.fate, tx.fingerprint)) {
            Some((ProposedState::Decided(outcome), fingerprint)) => {
                known = TxKnowledge { decided: Some(outcome.clone()), fingerprint, ..TxKnowledge::default() };
            }
            Some((ProposedState::GivenUp(attempt), _)) => known.given_up = given_up.max(*attempt),
            Some((ProposedState::Intent, _)) | None => {}
        }
        if observed.sequence < self.forgotten && known.decided.is_none() {
            return Err(Verdict::Reread);
        }
        Ok(rule(&known, question, fingerprint))
    }

    /// The verdict for a decision that changes nothing.
    fn answer(&self, id: &TxId, decision: TxDecision) -> Verdict {
        let sequence = self.last_entry_about(id);
        let standing = match (decision, self.locks.get(id)) {
            (TxDecision::IdReused, _) => return Verdict::IdReused { sequence },
            (TxDecision::Answer(standing), _) => standing,
            (_, Some(intent)) => TxState::Staged {
                attempt: intent.attempt.number,
                fingerprint: intent.fingerprint,
                participants: intent.participants.clone(),
                division: intent.attempt.division,
            },
            (_, None) => TxState::Nothing { given_up: 0 },
        };
        Verdict::TxState { standing, sequence }
    }

    /// The entry that last changed the transaction's state; zero if it was applied long ago.
    fn last_entry_about(&self, id: &TxId) -> u64 {
        self.transactions.get(id).map_or(0, |tx| tx.sequence)
    }

    fn commit(&mut self, id: &TxId, time: TxClock) -> Verdict {
        let Some(intent) = self.unlock(id) else {
            return Verdict::TxState { standing: TxState::Nothing { given_up: 0 }, sequence: 0 };
        };
        let (fingerprint, attempt) = (intent.fingerprint, intent.attempt.number);
        let outcome = TxOutcome::Committed(time);
        let step = Step::Committed { id: id.clone(), fingerprint, attempt, time };
        let sequence = self.step(id, fingerprint, ProposedState::Decided(outcome.clone()), &step);
        for (row, lock) in &intent.rows {
            if let Lock::Write { live, info } = lock {
                self.remember(row.clone(), Latest::written(time, *live, info), None);
                self.open().1.rows.push(row.clone());
            }
        }
        if intent.attempt.staged.is_some() {
            // The anchor keeps the transaction's record, without any row locks, until all
            // participants know the outcome.
            self.locks.insert(Arc::new(intent.as_committed(time)));
        }
        Verdict::TxState { standing: TxState::Decided(outcome), sequence }
    }

    fn unlock(&mut self, id: &TxId) -> Option<Arc<PreparedTx>> {
        let intent = self.locks.remove(id)?;
        self.unlocked |= !intent.rows.is_empty();
        Some(intent)
    }

    /// Adds a step to the entry being built, and returns the entry's sequence number.
    fn step(&mut self, id: &TxId, fingerprint: u64, fate: ProposedState, step: &Step) -> u64 {
        let sequence = self.sequence;
        let (builder, proposed) = self.open();
        builder.step(step);
        proposed.transactions.push(id.clone());
        self.transactions.insert(id.clone(), ProposedTx { fate, fingerprint, sequence });
        sequence
    }

    /// Aborts the transaction if it is undecided.
    pub fn resolve(&mut self, id: &TxId, observed: &Observed) -> Verdict {
        let question = TxRequest::Decide { owner: None };
        let about = id.anchor();
        let asked = TxQuery { id: id.clone(), fingerprint: 0, question, outcome: TxOutcome::Aborted, about };
        match self.ask(|_| (), &asked, 0, observed) {
            Verdict::TxState { standing: TxState::Decided(outcome), sequence } => {
                Verdict::Decided { outcome, sequence }
            }
            other => other,
        }
    }
}

#[cfg(test)]
mod histories;
#[cfg(test)]
mod tests;
