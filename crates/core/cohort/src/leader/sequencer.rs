//! Optimistic concurrency control for a cohort: orders writes, checks their conditions, assigns
//! timestamps, and adds decided transactions to log entries.
//!
//! This module does no I/O. The caller supplies requests and their lookup results, wall clock
//! readings, and notifications of applied entries.
//!
//! A condition must be checked against the row's latest version, whether committed or only
//! proposed. The store holds the applied versions, and `rows` caches the versions proposed since.
//! Each request records the last entry that was applied *before* its lookup, and a cached version
//! from a later entry overrides the lookup result. Versions are evicted [`MEMORY`] entries after
//! they are applied, so a request with an older lookup must repeat the lookup. Large entries are
//! evicted as soon as no request needs them.

use crate::rules::entry::{EntryBuilder, EntryLeadership, Write};
use crate::rules::lock_table::{LockTable, shrink_if_sparse};
use crate::rules::ownership::Ownership;
use crate::rules::two_phase::TxState;
use bytes::Bytes;
use hashbrown::HashMap;
use indexes::IndexKeys;
use latest::ProposedRow;
use skein_model::index::Unreserved;
use skein_model::planted::{self, Bug};
use skein_model::system_tables::MARKERS;
use skein_model::{
    Budget, OverBudget, Patch, PatchFault, RangeAction, RangeOp, Refusal, RowOp, Slice, TableId, Transaction,
    Ttl, TxClock, TxId, TxOutcome, Value, VersionInfo, WriteOp,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

mod indexes;
mod latest;
mod locks;
mod observed;
mod ownership;
mod ranges;
mod triggers;
mod ttl;

pub use indexes::Indexed;
pub use latest::Latest;
pub use locks::{INTENTS_BYTES_MAX, INTENTS_MAX};
pub use observed::{Changed, Observed};
pub use ownership::OwnershipCommand;
pub use ranges::ObservedRange;
pub use triggers::Fired;

/// The number of applied entries whose writes the sequencer remembers.
pub const MEMORY: u64 = 64;
/// The size above which the cache keeps only the entries that a request needs, in bytes.
const CACHED_BYTES_MAX: usize = 128 << 10;
/// The size of a cached version, excluding its key and value, in bytes.
const CACHED_ROW_BYTES: usize = 256;

/// The sequencer's response to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// The transaction is decided. The outcome is valid once entry `sequence` is applied.
    Decided {
        /// The outcome to return.
        outcome: TxOutcome,
        /// The entry that contains the decision.
        sequence: u64,
    },
    /// The lookup is too old. Repeat it and submit the request again.
    Reread,
    /// A required row value will not be in the store until entry `sequence` is applied. Wait for
    /// that entry, and then repeat the lookup.
    RereadAfter {
        /// The entry that contains the value.
        sequence: u64,
    },
    /// The transaction must reserve these index keys first. Nothing was done.
    Unreserved(Vec<Unreserved>),
    /// The ID belongs to a transaction with different operations.
    IdReused {
        /// The entry that contains the other transaction, which must be applied first.
        sequence: u64,
    },
    /// An undecided multi-cohort transaction has locked some of the rows. Submit the request again
    /// after that transaction ends.
    Blocked,
    /// A multi-cohort transaction with the same ID is in progress.
    Undecided,
    /// The state of a multi-cohort transaction, valid once entry `sequence` is applied.
    TxState {
        /// The state to return.
        standing: TxState,
        /// The entry that establishes the state.
        sequence: u64,
    },
    /// The limit on undecided transactions has been reached. Nothing was done.
    TooMany,
    /// Another cohort owns the rows or the transaction. Nothing was done.
    Moved,
    /// Ownership has changed, effective once entry `sequence` is applied.
    OwnershipChanged {
        /// The entry that contains the ownership change.
        sequence: u64,
    },
    /// Undecided multi-cohort transactions are blocking the ownership change. Until they finish, no
    /// new multi-cohort transactions start on the same rows.
    TransactionsPending {
        /// The number of blocking transactions.
        held: usize,
    },
    /// The change is inconsistent with the current ownership. Nothing was done.
    StaleHandoff,
}

/// Whether a transaction's outcome depends on the state of its rows, in which case they must be
/// looked up first.
pub fn depends_on_rows(tx: &Transaction) -> bool {
    tx.condition.is_some()
        || tx.ops.iter().any(|op| {
            matches!(op.op, WriteOp::Create(_) | WriteOp::Change(_))
                || !op.expect.is_empty()
                || op.keeps_ttl
                || op.backdated().is_some()
        })
}

/// Whether the transaction patches existing values.
pub fn has_changes(tx: &Transaction) -> bool {
    tx.ops.iter().any(|op| matches!(op.op, WriteOp::Change(_)))
}

/// The latest proposed state of a transaction.
#[derive(Debug, Clone)]
enum ProposedState {
    Decided(TxOutcome),
    /// The attempts up to this number have been abandoned.
    GivenUp(u32),
    /// The transaction is in [`Sequencer::locks`].
    Intent,
}

#[derive(Debug, Clone)]
struct ProposedTx {
    fate: ProposedState,
    fingerprint: u64,
    sequence: u64,
}

/// The rows and transactions that one entry added to the sequencer's cache.
#[derive(Debug, Default)]
struct Proposed {
    sequence: u64,
    rows: Vec<(TableId, Bytes)>,
    /// The index entries that single-cohort transactions add, with their timestamps.
    index_entries: Vec<(TableId, Bytes, TxClock)>,
    transactions: Vec<TxId>,
    /// The approximate size of the cached state.
    bytes: usize,
}

/// The state of a cohort's sequencer, owned by its leader.
#[derive(Debug)]
pub struct Sequencer {
    leadership: EntryLeadership,
    proposer: u64,
    /// The sequence number of the entry being built.
    sequence: u64,
    applied: u64,
    /// Cached state up to and including this entry has been evicted.
    forgotten: u64,
    /// The last entry that contains a table event or writes a range. Lookups made before that entry
    /// was applied must be repeated.
    table_event: u64,
    /// The last entry that writes a range.
    range_write: u64,
    rows: HashMap<(TableId, Bytes), ProposedRow>,
    /// The results of recent patches, so that the next patch to the same row need not wait for the
    /// store.
    values: ProposedValues,
    /// The index keys of the versions in `rows`, where known.
    index_keys: HashMap<(TableId, Bytes), IndexKeys>,
    transactions: HashMap<TxId, ProposedTx>,
    memory: VecDeque<Proposed>,
    /// The total size of the entries in `memory`.
    cached_bytes: usize,
    /// The intents as of the latest proposed entry.
    locks: LockTable,
    /// Committed transactions whose records can be removed. The next entry records the removal.
    settled: BTreeSet<TxId>,
    /// The number of requests in the lock queue for each transaction. Proposals for these
    /// transactions are not evicted.
    waiting: BTreeMap<TxId, usize>,
    /// Whether any rows have been unlocked since the last call to `take_unlocked`.
    unlocked: bool,
    /// The slices that the cohort owns, according to the proposed entries.
    ownership: Ownership,
    /// The last entry that changed the ownership.
    changed_at: u64,
    /// New multi-cohort transactions on these rows are paused.
    paused: Option<Slice>,
    building: Option<(EntryBuilder, Proposed)>,
}

impl Sequencer {
    /// Creates a sequencer for a new leadership period.
    ///
    /// `proposer` must be unique to this process run. The period's first sequence number must
    /// exceed every number used in this run by at least two, so that lookups from earlier periods
    /// are recognised as stale.
    pub fn new(leadership: EntryLeadership, proposer: u64) -> Sequencer {
        let before = leadership.first.saturating_sub(1);
        Sequencer {
            leadership,
            proposer,
            sequence: leadership.first,
            applied: before,
            forgotten: before,
            table_event: 0,
            range_write: 0,
            rows: HashMap::new(),
            values: ProposedValues::default(),
            index_keys: HashMap::new(),
            transactions: HashMap::new(),
            memory: VecDeque::new(),
            cached_bytes: 0,
            locks: LockTable::default(),
            settled: BTreeSet::new(),
            waiting: BTreeMap::new(),
            unlocked: false,
            ownership: Ownership::default(),
            changed_at: before,
            paused: None,
            building: None,
        }
    }

    /// Records that entries up to `sequence` are applied, and forgets old writes.
    pub fn applied(&mut self, sequence: u64) {
        self.applied = self.applied.max(sequence);
        while let Some(old) = self.memory.pop_front_if(|old| old.sequence + MEMORY <= self.applied) {
            self.evict(old);
        }
    }

    /// Whether the cache is so large that it should be [trimmed](Sequencer::trim).
    pub fn is_oversized(&self) -> bool {
        CACHED_BYTES_MAX < self.cached_bytes
    }

    /// Evicts applied entries while the cache is oversized. `oldest_lookup` is the lowest
    /// [`Observed::sequence`] among the requests to come, which then need not repeat their lookups.
    pub fn trim(&mut self, oldest_lookup: u64) {
        let unneeded = oldest_lookup.min(self.applied);
        while self.is_oversized()
            && let Some(old) = self.memory.pop_front_if(|old| old.sequence <= unneeded)
        {
            self.evict(old);
        }
        shrink_if_sparse(&mut self.rows);
        shrink_if_sparse(&mut self.index_keys);
        shrink_if_sparse(&mut self.values.values);
    }

    fn evict(&mut self, old: Proposed) {
        for row in old.rows {
            if self.rows.get(&row).is_some_and(|r| r.sequence == old.sequence) {
                self.rows.remove(&row);
                self.forget_results(&row);
            }
        }
        for id in old.transactions {
            let last = self.transactions.get(&id).is_some_and(|tx| tx.sequence == old.sequence);
            if last && !self.waiting.contains_key(&id) {
                self.transactions.remove(&id);
            }
        }
        self.cached_bytes -= old.bytes;
        self.forgotten = old.sequence;
    }

    /// The sequence number of the first entry in this leadership period.
    pub fn first(&self) -> u64 {
        self.leadership.first
    }

    /// The sequence number of the entry being built, or of the next one.
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// The size of the entry being built, in bytes.
    pub fn bytes(&self) -> usize {
        self.building.as_ref().map_or(0, |(builder, _)| builder.bytes())
    }

    /// Validates a transaction and, unless the lookup must be repeated, adds it to the entry being
    /// built.
    ///
    /// `issue` takes an entry's sequence number and a lower bound, and returns a write timestamp
    /// later than that bound; see [`CohortClock::issue`](crate::rules::clock::CohortClock::issue).
    /// It is called if the transaction commits, or if any of its rows has a TTL.
    ///
    /// `again` indicates that the transaction may have been submitted before, or may be submitted
    /// again. Its outcome is then always recorded, as it is for client-chosen IDs. Without the
    /// record, a delayed duplicate could commit after the client had received a rejection.
    pub fn write(
        &mut self,
        mut issue: impl FnMut(u64, TxClock) -> TxClock,
        tx: &Transaction,
        again: bool,
        fingerprint: u64,
        observed: &Observed,
    ) -> Verdict {
        if self.is_elsewhere(tx, true) {
            return Verdict::Moved;
        }
        if let Some(verdict) = self.known(&tx.id, fingerprint, tx.id_from_client) {
            return verdict;
        }
        // Do not report a reused ID yet, even if the intent belongs to a different transaction. If
        // that transaction is abandoned, a delayed copy of this request can still commit.
        if self.locks.get(&tx.id).is_some() {
            return Verdict::Undecided;
        }
        if self.is_blocked(tx) {
            return Verdict::Blocked;
        }
        if observed.sequence < self.table_event {
            return Verdict::RereadAfter { sequence: self.table_event };
        }
        let depends = depends_on_rows(tx) || !observed.indexed.is_empty() || observed.over_budget.is_some();
        let recorded = again || tx.id_from_client;
        if (depends || recorded) && observed.sequence < self.forgotten {
            return Verdict::Reread;
        }
        let sequence = self.sequence;
        let mut issue = |after| issue(sequence, after);
        let backdated = tx.ops.first().and_then(RowOp::backdated);
        let mut timestamp = |after| backdated.unwrap_or_else(|| issue(after));
        let planned =
            if depends { self.plan(&mut timestamp, tx, observed, true) } else { Ok(Plan::default()) };
        let mut plan = match planned {
            Ok(plan) => plan,
            Err(Stop::Look(verdict)) => return verdict,
            Err(Stop::Refused { refusal, newest_entry }) => {
                let outcome = TxOutcome::Refused(refusal);
                if !recorded {
                    // The rejection is not logged, but the response must wait until the versions
                    // that caused it are applied.
                    return Verdict::Decided { outcome, sequence: newest_entry };
                }
                return self.record(&tx.id, fingerprint, outcome);
            }
        };
        let time = plan.time.unwrap_or_else(|| timestamp(plan.after.max(tx.timestamp_floor())));
        if backdated.is_none() {
            plan.add_events(tx, observed, time);
        } else if !observed.fired.is_empty() {
            self.decide_late_events(tx, observed, &plan, issue(time));
        }
        plan.stamp_events(tx, time);
        let Plan { skipped, values, added, mut index_keys, kept_ttls, .. } = plan;
        let outcome = TxOutcome::Committed(time);
        let written = || {
            let (ops, skipped) = (tx.ops.iter().enumerate(), &skipped);
            ops.filter(move |(position, op)| op.op.writes() && !skipped.contains(position))
        };
        let writes = written().count();
        let (builder, proposed) = self.open();
        builder.decision(&tx.id, fingerprint, &outcome, writes + added.len());
        for Write { table, key, value, info } in &added {
            builder.write(*table, key, value.as_ref(), info);
            if table.is_index() && value.is_some() {
                proposed.index_entries.push((*table, key.clone(), time));
            }
        }
        let mut rows = Vec::with_capacity(writes);
        for (position, op) in written() {
            let info = kept_ttls.info(position, op, tx);
            let value = match &op.op {
                WriteOp::Create(value) | WriteOp::Update(value) => Some(value),
                WriteOp::Change(_) => values.get(&position),
                WriteOp::Delete | WriteOp::Hold => None,
            };
            builder.write(op.table, &op.key, value, &info);
            // Copy the key so that it does not keep the whole request buffer alive.
            rows.push((op.table, Bytes::copy_from_slice(&op.key)));
        }
        proposed.rows.extend_from_slice(&rows);
        if !observed.indexed.is_empty() {
            proposed.bytes += observed.indexed.iter().map(|indexed| indexed.bytes).sum::<usize>();
        }
        proposed.transactions.push(tx.id.clone());
        for (row, (position, op)) in rows.into_iter().zip(written()) {
            let latest = Latest::written(time, op.op != WriteOp::Delete, &kept_ttls.info(position, op, tx));
            let indexed = index_keys.remove(&position).map(|index_keys| (row.clone(), index_keys));
            self.remember(row, latest, values.get(&position));
            self.index_keys.extend(indexed);
        }
        let fate = ProposedState::Decided(outcome.clone());
        self.transactions.insert(tx.id.clone(), ProposedTx { fate, fingerprint, sequence });
        Verdict::Decided { outcome, sequence }
    }

    /// Remembers a version in the entry being built, with its value if a patch computed it.
    fn remember(&mut self, row: (TableId, Bytes), latest: Latest, computed: Option<&Value>) {
        if row.0 == MARKERS {
            self.table_event = self.sequence;
        } else if let Some(range) = RangeOp::of(row.0, &row.1) {
            if !matches!(range.action, RangeAction::Finish(_)) {
                (self.table_event, self.range_write) = (self.sequence, self.sequence);
            }
            return;
        }
        // Discard the row's cached value and index keys, even if they were computed for the same
        // entry.
        self.forget_results(&row);
        if let Some(value) = computed {
            self.open().1.bytes += value.bytes.len();
            self.values.insert(row.clone(), value.clone(), self.sequence, self.applied);
        }
        self.rows.entry(row).or_default().replace(latest, self.sequence, self.forgotten);
    }

    /// Forgets the value and the index keys of a row's proposed version.
    fn forget_results(&mut self, row: &(TableId, Bytes)) {
        self.values.remove(row);
        if !self.index_keys.is_empty() {
            self.index_keys.remove(row);
        }
    }

    /// Makes a request repeat its lookup once this entry is applied.
    fn look_after(&self, entry: u64) -> Stop {
        Stop::Look(if entry <= self.applied {
            Verdict::Reread
        } else {
            Verdict::RereadAfter { sequence: entry }
        })
    }

    /// Adds new horizons to the entry being built, and returns the entry's sequence number. With no
    /// horizons, this only ensures that an entry is proposed, which replicates the clock ceiling.
    pub fn touch(&mut self, horizons: &[(Option<TableId>, TxClock)]) -> u64 {
        self.open().0.horizons(horizons);
        self.sequence
    }

    /// Completes the entry being built, if any, and returns its sequence number and encoded bytes.
    pub fn take(&mut self, ceiling: TxClock) -> Option<(u64, Bytes)> {
        self.say_settled();
        let (builder, mut proposed) = self.building.take()?;
        proposed.bytes += proposed.rows.iter().map(|(_, key)| CACHED_ROW_BYTES + key.len()).sum::<usize>();
        self.cached_bytes += proposed.bytes;
        let sequence = self.sequence;
        self.sequence += 1;
        self.memory.push_back(proposed);
        Some((sequence, builder.finish(ceiling)))
    }

    fn open(&mut self) -> (&mut EntryBuilder, &mut Proposed) {
        let (leadership, proposer, sequence) = (self.leadership, self.proposer, self.sequence);
        let (builder, proposed) = self.building.get_or_insert_with(|| {
            (EntryBuilder::new(leadership, proposer, sequence), Proposed { sequence, ..Proposed::default() })
        });
        (builder, proposed)
    }

    fn record(&mut self, id: &TxId, fingerprint: u64, outcome: TxOutcome) -> Verdict {
        let sequence = self.sequence;
        let (builder, proposed) = self.open();
        builder.decision(id, fingerprint, &outcome, 0);
        proposed.transactions.push(id.clone());
        let fate = ProposedState::Decided(outcome.clone());
        self.transactions.insert(id.clone(), ProposedTx { fate, fingerprint, sequence });
        Verdict::Decided { outcome, sequence }
    }

    /// The verdict on a recently proposed transaction.
    fn known(&self, id: &TxId, fingerprint: u64, same_content: bool) -> Option<Verdict> {
        let known = self.transactions.get(id)?;
        let ProposedState::Decided(outcome) = &known.fate else { return None };
        if same_content && *outcome != TxOutcome::Aborted && known.fingerprint != fingerprint {
            return Some(Verdict::IdReused { sequence: known.sequence });
        }
        Some(Verdict::Decided { outcome: outcome.clone(), sequence: known.sequence })
    }

    /// Returns the latest version of an operation's row, and the entry that proposed it (0 if the
    /// version came from the lookup).
    fn latest(&self, position: usize, op: &RowOp, observed: &Observed) -> (Latest, u64) {
        if let Some(range) = observed.ranges.get(&position) {
            return self.latest_in_range(range, observed.sequence);
        }
        let stored = observed.rows.get(position).copied().unwrap_or_default();
        match self.rows.get(&(op.table, op.key.clone())) {
            Some(row) if observed.sequence < row.sequence => (row.latest.following(stored), row.sequence),
            _ => (stored, 0),
        }
    }

    /// Checks the transaction's conditions, and computes the new values of rows that it changes.
    ///
    /// `issue` returns a write timestamp later than the given lower bound. It is called only if a
    /// value has a TTL, because expiry is evaluated at the write timestamp. If `commits` is false,
    /// the transaction is only prepared.
    fn plan(
        &self,
        issue: &mut impl FnMut(TxClock) -> TxClock,
        tx: &Transaction,
        observed: &Observed,
        commits: bool,
    ) -> Result<Plan, Stop> {
        if let Some(op) = observed.over_budget {
            let refusal = Refusal::Change { op, why: PatchFault::TooMuchWork };
            return Err(Stop::Refused { refusal, newest_entry: 0 });
        }
        let mut judged = self.judge(tx, observed, TxClock::ZERO);
        let mut time = None;
        let checked_until = observed.ranges.values().filter_map(|range| range.held.checked_until).min();
        if judged.ends || checked_until.is_some() {
            let at = issue(judged.latest.max(tx.timestamp_floor()));
            if checked_until.is_some_and(|until| until < at) {
                return Err(Stop::Look(Verdict::Reread));
            }
            judged = self.judge(tx, observed, at);
            time = Some(at);
        }
        let Judged { refusal, latest: after, newest_entry, mut skipped, losers, .. } = judged;
        let refused = |refusal| Stop::Refused { refusal, newest_entry };
        if let Some(refusal) = refusal {
            return Err(refused(refusal));
        }
        let (mut values, mut budget) = (BTreeMap::new(), observed.budget_for_repeats());
        let mut kept_ttls = KeptTtls::default();
        for (position, op) in tx.ops.iter().enumerate() {
            if op.keeps_ttl {
                let ttl = self.latest(position, op, observed).0.next_ttl(op, time.unwrap_or_default());
                kept_ttls.0.insert(position, ttl);
            }
            let WriteOp::Change(patch) = &op.op else { continue };
            if skipped.contains(&position) {
                continue;
            }
            match self.changed(position, op, patch, observed, time.unwrap_or_default(), &mut budget)? {
                Ok(value) => _ = values.insert(position, value),
                Err(_) if op.or_skip => _ = skipped.insert(position),
                Err(why) => return Err(refused(Refusal::Change { op: position as u32, why })),
            }
        }
        let mut plan =
            Plan { time, after, skipped, values, added: losers, index_keys: BTreeMap::new(), kept_ttls };
        self.add_index_rows(&mut plan, tx, observed, newest_entry, time.filter(|_| commits), &mut budget)
            .map(|()| plan)
    }

    /// Checks the transaction's conditions against its rows as of the given timestamp.
    fn judge(&self, tx: &Transaction, observed: &Observed, at: TxClock) -> Judged {
        let mut judged = Judged::default();
        let mut collision = None;
        let mut stale = None;
        for (position, op) in tx.ops.iter().enumerate() {
            let (stored, entry) = self.latest(position, op, observed);
            judged.newest_entry = judged.newest_entry.max(entry);
            judged.ends |= stored.ttl.is_some();
            let latest = stored.at(at);
            judged.latest = judged.latest.max(latest.time);
            if let Some(range) = observed.ranges.get(&position) {
                // A later commit must not precede the state that this transaction has read.
                judged.latest = judged.latest.max(range.since);
            }
            if let Some(time) = op.backdated() {
                // The row already has this version, or one from the same transaction.
                if time <= stored.time {
                    judged.skipped.insert(position);
                    continue;
                }
            }
            // Commit after the replicated write's origin timestamp, so that a later client write to
            // the row supersedes the replicated write in every cell.
            if let Some(origin) = op.origin.filter(|_| !planted::is(Bug::ClockNotRaised)) {
                judged.latest = judged.latest.max(origin.time);
            }
            if planted::is(Bug::IgnoredCondition) || (planted::is(Bug::IgnoredHold) && op.op == WriteOp::Hold)
            {
                continue;
            }
            let (collides, is_stale) = stored.refuses(op, tx.condition, at);
            if op.or_skip && (collides || is_stale) {
                judged.skipped.insert(position);
                let is_repeated = || {
                    observed.repeated.contains(&position)
                        || self.rows.get(&(op.table, op.key.clone())).is_some_and(|row| row.has_received(op))
                };
                if op.origin.is_some() && !is_repeated() {
                    judged.losers.extend(stored.records_of_loser(op));
                }
                continue;
            }
            if collides {
                collision.get_or_insert(position as u32);
            }
            if is_stale {
                stale.get_or_insert(position as u32);
            }
        }
        // If a create collides with an existing row, report that in preference to a failed
        // condition.
        judged.refusal = collision
            .map(|op| Refusal::Collision { op })
            .or(stale.map(|op| Refusal::Stale { op, latest: judged.latest }));
        judged
    }

    /// The new value of a row that the transaction changes.
    fn changed(
        &self,
        position: usize,
        op: &RowOp,
        patch: &Patch,
        observed: &Observed,
        at: TxClock,
        budget: &mut Budget,
    ) -> Result<Result<Value, PatchFault>, Stop> {
        let (latest, entry) = self.latest(position, op, observed);
        let computed = observed.changes.get(&position);
        let of_missing = computed.and_then(|it| it.of_missing.as_ref());
        let (computed, old) = if !latest.at(at).live {
            (of_missing, None)
        } else if entry == 0 || planted::is(Bug::LostChange) {
            (computed.and_then(|it| it.of_stored.as_ref()).or(of_missing), None)
        } else {
            let proposed = self.values.get(&(op.table, op.key.clone()), entry);
            (None, Some(proposed.ok_or_else(|| self.look_after(entry))?))
        };
        match computed {
            Some(result) => Ok(result.clone()),
            // If the patch is too expensive for the sequencer, apply it during a new lookup
            // instead.
            None => patch.apply(old, budget).map_err(|OverBudget| self.look_after(entry)),
        }
    }
}

/// The result of evaluating a transaction's conditions.
#[derive(Debug, Default)]
struct Judged {
    refusal: Option<Refusal>,
    /// The latest timestamp among the rows.
    latest: TxClock,
    /// The latest entry that this result depends on.
    newest_entry: u64,
    /// Whether any of the rows has a TTL.
    ends: bool,
    /// The operations that are skipped.
    skipped: BTreeSet<usize>,
    /// The [records](Latest::records_of_loser) of replicated writes that lost to later versions.
    losers: Vec<Write>,
}

/// The writes of a transaction whose conditions hold.
#[derive(Debug, Default)]
struct Plan {
    /// The timestamp of the write, if its conditions depend on it.
    time: Option<TxClock>,
    /// If `time` is not set, the write timestamp must be later than this value.
    after: TxClock,
    /// The operations that are skipped.
    skipped: BTreeSet<usize>,
    /// The new values of patched rows, keyed by operation position.
    values: BTreeMap<usize, Value>,
    /// The rows that the cohort adds: records of replicated writes that have lost a conflict, index
    /// rows, and events.
    added: Vec<Write>,
    /// The index keys of the new versions, keyed by operation position.
    index_keys: BTreeMap<usize, IndexKeys>,
    kept_ttls: KeptTtls,
}

/// The TTLs for operations that [keep the existing TTL](RowOp::keeps_ttl), keyed by operation
/// position.
#[derive(Debug, Default)]
struct KeptTtls(BTreeMap<usize, Option<Ttl>>);

impl KeptTtls {
    /// The metadata of the version that an operation writes.
    fn info(&self, position: usize, op: &RowOp, tx: &Transaction) -> VersionInfo {
        VersionInfo { ttl: self.0.get(&position).copied().unwrap_or(op.ttl), ..op.info(tx.author) }
    }
}

impl Plan {
    /// Adds an event for each trigger that the transaction fires.
    fn add_events(&mut self, tx: &Transaction, observed: &Observed, time: TxClock) {
        if !observed.fired.is_empty() {
            let events = self.events(tx, observed, time);
            self.added.extend(events);
        }
    }

    /// The events of the triggers that the transaction fires, due at `time`.
    fn events(&self, tx: &Transaction, observed: &Observed, time: TxClock) -> Vec<Write> {
        let (skipped, values) = (&self.skipped, &self.values);
        let written = |position: usize| match &tx.ops[position].op {
            _ if skipped.contains(&position) => None,
            WriteOp::Create(value) | WriteOp::Update(value) => Some(Some(value)),
            _ => Some(values.get(&position)),
        };
        triggers::events(&observed.fired, &tx.ops, time, written).collect()
    }

    /// Replaces each operation that writes to a placeholder event key with an event that is due at
    /// `time`.
    fn stamp_events(&mut self, tx: &Transaction, time: TxClock) {
        for (position, op) in tx.ops.iter().enumerate() {
            if let Some(event) = triggers::stamped(position, op, time) {
                self.added.push(event);
                self.skipped.insert(position);
            }
        }
    }
}

/// The reason that no write plan was produced.
enum Stop {
    /// A condition failed. The rejection is final once entry `newest_entry` is applied.
    Refused {
        refusal: Refusal,
        newest_entry: u64,
    },
    Look(Verdict),
}

/// The results of recently proposed patches.
#[derive(Debug, Default)]
struct ProposedValues {
    values: HashMap<(TableId, Bytes), (u64, Value)>,
    bytes: usize,
}

impl ProposedValues {
    /// When the cache exceeds this size, values that have reached the store are evicted.
    const BYTES_MAX: usize = 16 << 20;

    /// The value that an entry proposed for a row.
    fn get(&self, row: &(TableId, Bytes), entry: u64) -> Option<&Value> {
        self.values.get(row).filter(|(sequence, _)| *sequence == entry).map(|(_, value)| value)
    }

    fn remove(&mut self, row: &(TableId, Bytes)) {
        if !self.values.is_empty()
            && let Some((_, value)) = self.values.remove(row)
        {
            self.bytes -= value.bytes.len();
        }
    }

    fn insert(&mut self, row: (TableId, Bytes), value: Value, sequence: u64, applied: u64) {
        self.bytes += value.bytes.len();
        self.values.insert(row, (sequence, value));
        if Self::BYTES_MAX < self.bytes {
            self.values.retain(|_, (sequence, _)| applied < *sequence);
            self.bytes = self.values.values().map(|(_, value)| value.bytes.len()).sum();
        }
    }
}

#[cfg(test)]
mod tests;
