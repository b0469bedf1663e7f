//! Finishes committed [range operations](skein_model::ranges) by writing their rows, and delays the
//! requests that cannot run before that.
//!
//! The writes are *backdated*: they get the operation's timestamp. That changes the result of no
//! read, because readers apply a pending deletion themselves, and wait for staged writes.

use super::Cohort;
use super::look_up::{LookUpRequest, unfinished};
use super::participant::LOOK;
use crate::rules::error::RequestError;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use skein_model::access::UserNumber;
use skein_model::ranges::{PendingRange, PendingRanges, StagedWrite};
use skein_model::system_tables::STAGED_WRITES;
use skein_model::{
    Attachment, Expect, KeyRange, Precedes, RangeAction, RangeOp, RowOp, SiteId, TableId, Transaction,
    TxClock, TxId, TxOutcome, WriteOp, row_hash,
};
use skein_storage::blocking;
use skein_storage::rows::{LiveHeads, Rows, RowsError};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::Notify;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_128;

/// The key at which each pending operation continues. The default starts all from the beginning.
#[derive(Debug, Default)]
pub struct RangeCursors(BTreeMap<(TxClock, Bytes), Bytes>);

/// The operations that one row needs. They must be in the same transaction.
type RowOps = Vec<RowOp>;

impl Cohort {
    /// A signal that is raised when this replica applies a range operation.
    pub fn range_signal(&self) -> Arc<Notify> {
        self.inner.shared.range_applied.clone()
    }

    /// Writes the next rows of each pending operation that does not have to wait for an earlier
    /// one. Returns whether it made progress, and should therefore be called again at once.
    pub async fn finish_ranges(
        &self,
        cursors: &mut RangeCursors,
        deadline: Instant,
    ) -> Result<bool, RequestError> {
        let rows = self.rows();
        let pending = rows.pending_ranges();
        let (mut earlier, mut next_cursors) = (Vec::<&RangeOp>::new(), BTreeMap::new());
        let (mut has_progressed, mut failure) = (false, None);
        for range in pending.iter() {
            let is_next = !earlier.iter().any(|op| op.overlaps(&range.op));
            earlier.extend(range.op.action.changes_rows().then_some(&range.op));
            if !is_next || matches!(range.op.action, RangeAction::Pause { until, .. } if self.now() < until) {
                continue;
            }
            let name = (range.time, range.op.key());
            let from = cursors.0.remove(&name);
            // An operation that cannot continue must not delay those on other rows.
            let next = match self.continue_range(&rows, range, from.clone(), deadline).await {
                Ok(next) => {
                    has_progressed = true;
                    next
                }
                Err(error) => {
                    failure = Some(error);
                    from
                }
            };
            next_cursors.extend(next.map(|key| (name, key)));
        }
        cursors.0 = next_cursors;
        failure.filter(|_| !has_progressed).map_or(Ok(has_progressed), Err)
    }

    /// Writes one batch of an operation's rows. Returns the key at which to continue, or ends the
    /// operation.
    async fn continue_range(
        &self,
        rows: &Rows,
        range: &PendingRange,
        from: Option<Bytes>,
        deadline: Instant,
    ) -> Result<Option<Bytes>, RequestError> {
        if range.op.action.changes_rows() {
            let (rows, pending) = (rows.clone(), range.clone());
            let batch = blocking(move || next_batch(&rows, &pending, from)).await.map_err(unfinished)?;
            let (batch, next) = batch.inspect_err(|error| self.fail_if_fatal(error))?;
            self.write_backdated(&batch, deadline).await?;
            if next.is_some() {
                return Ok(next);
            }
        }
        let finish = RangeOp { action: RangeAction::Finish(range.time), ..range.op.clone() };
        self.write_own(vec![finish.row_op()], None, deadline).await.map(|_| None)
    }

    fn fail_if_fatal(&self, error: &RequestError) {
        if error.is_fatal() {
            self.inner.shared.fail(error.clone());
        }
    }

    /// Writes the rows of one operation, in as many transactions as they need.
    async fn write_backdated(&self, batch: &Batch, deadline: Instant) -> Result<(), RequestError> {
        let (mut rest, mut at_once) = (&batch.rows[..], batch.rows.len());
        while !rest.is_empty() {
            let (part, later) = rest.split_at(at_once.min(rest.len()));
            match self.write_own(part.concat(), batch.author, deadline).await {
                Ok(TxOutcome::Committed(_)) => rest = later,
                // Index entries and trigger events can make the transaction too large.
                Ok(_) | Err(RequestError::TooLarge { .. }) if 1 < part.len() => at_once = part.len() / 2,
                Ok(outcome) => {
                    let detail = format!("a row of a range operation was not written: {outcome:?}");
                    return Err(RequestError::overloaded(detail));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Runs a transaction of the cohort's own. It is boxed because a write may call this.
    fn write_own(
        &self,
        ops: Vec<RowOp>,
        author: Option<UserNumber>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<TxOutcome, RequestError>> {
        Box::pin(async move {
            let (leadership, ..) = self.observe()?;
            // A term has one leader, so these numbers are never used again.
            let serial = self.inner.own_transactions.fetch_add(1, Ordering::Relaxed);
            let unique = xxh3_128(&[self.inner.id.0, leadership.term, serial].map(u64::to_le_bytes).concat());
            let [_, _, random @ ..] = unique.to_le_bytes();
            let id = TxId::draw_at(self.inner.shared.wall(), random, row_hash(ops[0].table, &ops[0].key));
            self.write(
                Transaction { id, id_from_client: false, condition: None, author, ops },
                false,
                deadline,
            )
            .await
        })
    }

    /// Returns true if no pending operation is in the way of a transaction. Otherwise waits for the
    /// operation, or first deletes the rows that the transaction is going to write again, so that
    /// indexes, triggers and other cells see the two changes in order.
    pub(super) fn make_way<'a>(
        &'a self,
        LookUpRequest { rows, tx, attempt }: LookUpRequest<'a>,
        pending: PendingRanges,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<bool, RequestError>> {
        Box::pin(async move {
            if tx.ops.first().is_some_and(|op| op.backdated().is_some()) {
                return Ok(true);
            }
            let obstacle = |pending: &PendingRanges| {
                let now = self.now();
                // A hold that is locked while another cohort delays its transaction would block the
                // owner of the pause.
                let is_in_the_way = |range: &&PendingRange| {
                    tx.ops.iter().any(|op| conflicts(range, op, op.op.writes() || attempt.is_some(), now))
                        && !tx.ops.iter().any(|op| ends_pause(op, range))
                };
                pending.iter().find(is_in_the_way).map(|range| range.op.table)
            };
            if let Some(table) = obstacle(&pending) {
                let (now, rest) = (Instant::now(), deadline.saturating_duration_since(Instant::now()));
                let is_free = self
                    .await_ranges(|rows| obstacle(&rows.pending_ranges()).is_some(), now + rest / 2)
                    .await?;
                return if is_free { Ok(false) } else { Err(is_being_written(table)) };
            }
            for range in pending.iter().filter(|range| range.op.action.deletes()) {
                let mut keys = Vec::new();
                for op in tx.ops.iter().filter(|op| op.op.writes() && range.op.contains(op.table, &op.key)) {
                    let (stored, _) = rows
                        .latest_with_size(op.table, &op.key, range.time.prev(), false)
                        .map_err(|error| self.rows_error(error))?;
                    if stored.live && stored.time < range.time {
                        keys.push(op.key.clone());
                    }
                }
                if !keys.is_empty() {
                    // The outcome of this write says nothing about the client's transaction.
                    return match self.write_backdated(&deletions(range, keys), deadline).await {
                        Ok(()) => Ok(false),
                        Err(RequestError::Unknown { .. }) => Err(is_being_written(range.op.table)),
                        Err(error) => Err(error),
                    };
                }
            }
            Ok(true)
        })
    }

    /// Waits while `is_delayed` holds for the rows. Returns false at the deadline.
    pub(super) async fn await_ranges(
        &self,
        is_delayed: impl Fn(&Rows) -> bool,
        deadline: Instant,
    ) -> Result<bool, RequestError> {
        let shared = &self.inner.shared;
        let mut applied = shared.watch_applied();
        while is_delayed(&shared.rows()) {
            shared.leader_state().leadership()?;
            if deadline <= Instant::now() {
                return Ok(false);
            }
            // After a timeout, the next iteration checks again.
            let _ = tokio::time::timeout_at(deadline.min(Instant::now() + LOOK), applied.changed()).await;
        }
        Ok(true)
    }
}

fn is_being_written(table: TableId) -> RequestError {
    RowsError::RangePending { table }.into()
}

/// Whether an operation must wait for a pending operation, in a transaction within one cohort.
pub(super) fn delays(pending: &PendingRange, op: &RowOp, now: TxClock) -> bool {
    conflicts(pending, op, op.op.writes(), now)
}

/// Like [`delays`], for an operation that `writes_or_locks` its rows, or does neither.
fn conflicts(pending: &PendingRange, op: &RowOp, writes_or_locks: bool, now: TxClock) -> bool {
    let range = op.range();
    let conflicts = match (&pending.op.action, range.as_ref().map(|range| &range.action)) {
        (_, Some(RangeAction::Finish(_))) => false,
        (RangeAction::Apply { .. }, _) => true,
        (RangeAction::Pause { until, .. }, _) => writes_or_locks && now < *until,
        _ => false,
    };
    conflicts
        && range.map_or_else(|| pending.op.contains(op.table, &op.key), |range| range.overlaps(&pending.op))
}

/// Whether an operation replaces a pending pause, which then does not delay its transaction.
fn ends_pause(op: &RowOp, pending: &PendingRange) -> bool {
    matches!(
        (&pending.op.action, op.range().map(|range| range.action)),
        (
            RangeAction::Pause { staging: paused, .. },
            Some(RangeAction::Pause { staging, .. } | RangeAction::Apply { staging, .. }),
        ) if *paused == staging
    )
}

/// Some of the rows of a pending operation.
struct Batch {
    rows: Vec<RowOps>,
    author: Option<UserNumber>,
}

/// A write that belongs to a pending operation. No fence applies, because it has committed.
fn backdated(range: &PendingRange, op: RowOp) -> RowOp {
    RowOp { attached: vec![Attachment::Backdated(range.time), Attachment::Upkeep], fence: u64::MAX, ..op }
}

fn deletions(range: &PendingRange, keys: Vec<Bytes>) -> Batch {
    let delete = |key| {
        let op = RowOp { origin: range.info.origin, ..RowOp::new(range.op.table, key, WriteOp::Delete) };
        let mut op = backdated(range, op);
        // An event would be a copy of the erased key.
        op.attached.extend((range.op.action == RangeAction::Erase).then_some(Attachment::NoTriggers));
        vec![op]
    };
    Batch { rows: keys.into_iter().map(delete).collect(), author: range.info.author }
}

/// Reads the next rows that an operation has to write, and the key at which to continue. Blocks.
fn next_batch(
    rows: &Rows,
    range: &PendingRange,
    from: Option<Bytes>,
) -> Result<(Batch, Option<Bytes>), RequestError> {
    let RangeOp { table, keys, slice, action } = &range.op;
    let rest = |keys: KeyRange| KeyRange { start: from.unwrap_or(keys.start), end: keys.end };
    let RangeAction::Apply { staging, fires_triggers } = action else {
        let LiveHeads { keys, next } = rows.live_heads((*table, &rest(keys.clone()), *slice), range.time)?;
        return Ok((deletions(range, keys), next));
    };
    let staged = rows.live_heads((STAGED_WRITES, &rest(staging.keys()), *slice), range.time)?;
    let (mut batch, mut written) = (Batch { rows: Vec::new(), author: range.info.author }, BTreeSet::new());
    for staged_key in staged.keys {
        let Some(value) = rows.newest(STAGED_WRITES, &staged_key)?.and_then(|version| version.value) else {
            continue;
        };
        let StagedWrite { key, value, ttl, origin } =
            StagedWrite::decode(&staged_key, value).ok_or_else(|| RequestError::Damaged {
                detail: format!("a staged write to table {table} is malformed"),
            })?;
        // A write outside the range belongs to another operation with the same staging.
        if !range.op.contains(*table, &key) {
            continue;
        }
        let mut ops = vec![backdated(range, RowOp::new(STAGED_WRITES, staged_key, WriteOp::Delete))];
        if written.insert(key.clone()) {
            let op = RowOp::new(*table, key, value.map_or(WriteOp::Delete, WriteOp::Update));
            let mut op = backdated(range, RowOp { ttl, origin: origin.or(range.info.origin), ..op });
            // A replicated write is subject to last-writer-wins, like any other.
            if origin.is_some() {
                let rules = Precedes { home: SiteId::UNKNOWN, lists_conflict: true, needs_history: false };
                (op.expect, op.or_skip) = (vec![Expect::Precedes(rules)], true);
            }
            op.attached.extend((!fires_triggers).then_some(Attachment::NoTriggers));
            ops.push(op);
        }
        batch.rows.push(ops);
    }
    Ok((batch, staged.next))
}
