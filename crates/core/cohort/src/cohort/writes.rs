//! Writes, and other requests to the proposer.

use super::look_up::{Allowance, LookUpRequest};
use super::{Cohort, Submitted, has_all};
use crate::leader::proposer::{CancelState, Command, Request, Rise, WaitedFor};
use crate::replica::shared::{Leadership, Reply};
use crate::rules::error::RequestError;
use crate::rules::ownership::OwnedSlices;
use crate::rules::recorded::{fingerprint, recorded};
use skein_model::memory::LARGE_WRITE_BYTES;
use skein_model::planted::{self, Bug};
use skein_model::{Expect, Precedes, Refusal, Retain, RowOp, TableId, Transaction, TxClock, TxId, TxOutcome};
use skein_storage::rows::Rows;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

impl Cohort {
    /// Runs a transaction and returns when its outcome is durable.
    ///
    /// `again` indicates that the transaction may have been submitted before, to any replica, or
    /// may be submitted again. The call is then idempotent: it returns the recorded outcome if
    /// there is one, and records any new outcome. Without `again`, the call is idempotent only if a
    /// client chose the transaction ID.
    pub async fn write(
        &self,
        tx: Transaction,
        again: bool,
        deadline: Instant,
    ) -> Result<TxOutcome, RequestError> {
        let fingerprint = if tx.id_from_client { fingerprint(&tx) } else { 0 };
        // A transaction that holds a unique-key reservation for too long is aborted. Treat it as a
        // retry, so that it checks for a recorded abort.
        let reserves = |op: &RowOp| op.reservations().next().is_some();
        let mut again = again || tx.ops.iter().any(reserves);
        let (mut first, mut allowance) = (None, Allowance::default());
        let (bytes, mut copies) = (tx.value_bytes(), None);
        let tx = Arc::new(tx);
        loop {
            let about = |owned: &OwnedSlices| has_all(owned, &tx, true);
            let (leadership, rows, mut observed) = self.observe_of(about)?;
            if *first.get_or_insert(leadership.first) != leadership.first {
                // Leadership was interrupted, so another leader may have received the same request
                // in the meantime.
                return Err(RequestError::NotLeader { leader: self.inner.shared.leader_state().leader });
            }
            let recorded_always = (again || tx.id_from_client) && !planted::is(Bug::ForgottenOutcome);
            if recorded_always
                && let Some(record) = rows.tx(&tx.id).map_err(|e| self.rows_error(e))?
                && let Some(outcome) = recorded(&tx.id, record, tx.id_from_client.then_some(fingerprint))?
            {
                self.wait_visible(&leadership, &outcome, &tx.id, deadline).await?;
                return Ok(outcome);
            }
            if LARGE_WRITE_BYTES < bytes && copies.is_none() {
                copies = Some(Box::pin(self.inner.look_ups.reserve_copies(bytes, deadline)).await?);
                continue;
            }
            let request = LookUpRequest { rows: &rows, tx: &tx, attempt: None };
            if !self.look_up(&leadership, request, &mut allowance, &mut observed, deadline).await? {
                continue;
            }
            let command = Command::Write { tx: tx.clone(), again, fingerprint, observed };
            let submitted = self.submit(&leadership, command, deadline)?;
            let since = submitted.since;
            match self.answer(submitted, deadline, &tx.id).await? {
                // The rejection was not written to the log, so confirm leadership to prove that the
                // decision was based on the latest row versions.
                Reply::Done(outcome @ TxOutcome::Refused(_)) if !recorded_always => {
                    self.confirm(&leadership, deadline).await?;
                    return Ok(outcome);
                }
                Reply::Done(outcome) => return Ok(outcome),
                // The lookup is stale. Repeat it as a retry, because a duplicate request may have
                // completed in the meantime.
                Reply::Reread => again = true,
                Reply::IdReused => return Err(self.id_reused(&leadership, &tx.id, deadline).await),
                Reply::Stands(_) | Reply::OwnershipChanged => return Err(RequestError::Closing),
                // The request timed out while waiting for row locks.
                Reply::Failed(RequestError::RowsLocked) => {
                    return Err(RequestError::Waited { waited: since.elapsed(), locked: true });
                }
                Reply::Failed(error) => return Err(error),
            }
        }
    }

    /// The largest entry that this replica's log accepts, in bytes.
    pub fn entry_bytes_max(&self) -> usize {
        self.inner.log.entry_bytes_max()
    }

    /// Waits until current reads see the effect of an outcome found in the store. An entry reaches
    /// the store shortly before it becomes visible to readers.
    pub(crate) async fn wait_visible(
        &self,
        leadership: &Leadership,
        outcome: &TxOutcome,
        id: &TxId,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let outstanding = {
            let leader_state = self.inner.shared.leader_state();
            let time = match outcome {
                TxOutcome::Committed(time) | TxOutcome::Refused(Refusal::Stale { latest: time, .. }) => *time,
                // The rejection does not include the conflicting row's timestamp, so use the latest
                // exposed timestamp as an upper bound.
                TxOutcome::Refused(Refusal::Collision { .. } | Refusal::Change { .. }) => {
                    self.inner.shared.max_exposed_time()
                }
                TxOutcome::Aborted => return Ok(()),
            };
            leader_state.clock.outstanding_at(time)
        };
        let Some(sequence) = outstanding else { return Ok(()) };
        match self.wait_applied(leadership, sequence, deadline).await {
            Err(RequestError::TimedOut { .. }) => {
                let why = "the request timed out before the result was readable".to_owned();
                Err(RequestError::Unknown { id: id.clone(), why })
            }
            other => other,
        }
    }

    pub(crate) async fn raise(
        &self,
        leadership: &Leadership,
        rise: Rise,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let Submitted { since, answer, .. } = self.submit(leadership, Command::Raise(rise), deadline)?;
        match tokio::time::timeout_at(deadline, answer).await {
            // This request is not a transaction and has no status to query, so the error reports
            // the cause instead.
            Ok(Ok(Reply::Failed(RequestError::Unknown { .. }))) => {
                let leader = self.inner.shared.leader_state().leader;
                Err(self.failure().unwrap_or(RequestError::NotLeader { leader }))
            }
            Err(_) => Err(self.failure().unwrap_or(RequestError::TimedOut { waited: since.elapsed() })),
            Ok(Ok(Reply::Failed(error))) => Err(error),
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(RequestError::Closing),
        }
    }

    /// Advances each table's horizon (oldest readable timestamp) to the value that `oldest` returns
    /// for the table and its retention setting. A horizon advances in steps of
    /// [`Retain::step_micros`], or sooner if that frees space. Returns whether any horizon
    /// advanced. A cohort's first leader immediately advances the horizon to the cohort's creation
    /// time, which frees no space.
    ///
    /// `tables` lists the tables with their own retention setting; all others use the default. A
    /// horizon never decreases, and never passes the timestamp of a running scan. A new leader
    /// learns of its predecessor's scans only when they resume, so it does not advance any horizon
    /// until [`scans_kept_for`](crate::CohortOptions::scans_kept_for) has elapsed.
    ///
    /// The caller knows that all target atlases (see [`Cohort::start_import`]) up to and including
    /// `over` are complete. Horizons do not advance while this cohort is involved in a later
    /// target; see
    /// [`Ownership::keeps_horizons`](crate::rules::ownership::Ownership::keeps_horizons).
    pub async fn raise_horizons(
        &self,
        tables: &BTreeMap<TableId, Retain>,
        oldest: &(dyn Fn(Option<TableId>, Retain) -> TxClock + Send + Sync),
        over: u64,
        deadline: Instant,
    ) -> Result<bool, RequestError> {
        let (leadership, rows, _) = self.observe()?;
        if leadership.bootstrapped_at.is_none()
            && leadership.since.elapsed() < self.inner.shared.pins.kept_for()
        {
            return Ok(false);
        }
        // Do not advance horizons while rows are being moved, or shortly after an import, when
        // scans that started on the previous owner may still resume here.
        let shared = &self.inner.shared;
        if shared.ownership().keeps_horizons(over)
            || shared.opened().is_some_and(|at| at.elapsed() < shared.pins.kept_for())
        {
            return Ok(false);
        }
        let bootstrapped_at =
            leadership.bootstrapped_at.filter(|_| shared.opened().is_none()).unwrap_or_default();
        let oldest =
            |table, retain: Retain| oldest(table, retain).max(retain.oldest_readable(bootstrapped_at));
        let mut frees_space = false;
        let horizons = self.inner.shared.pins.intend(Instant::now(), |pinned| {
            let mut horizons = Vec::new();
            for (table, retain) in tables {
                let wanted = oldest(Some(*table), *retain).min(pinned);
                let present = rows.horizon(*table);
                let step = TxClock(present.0.saturating_add(retain.step_micros()));
                let frees = rows.would_free(*table, wanted);
                frees_space |= frees;
                if frees || step <= wanted || !rows.has_own_horizon(*table) {
                    horizons.push((Some(*table), wanted.max(present)));
                }
            }
            // Advance the default horizon last, because a table with a longer retention must get
            // its own horizon first.
            let default = oldest(None, Retain::default()).min(pinned);
            if rows.default_horizon() < default {
                horizons.push((None, default));
            }
            horizons
        });
        if horizons.is_empty() {
            return Ok(false);
        }
        self.raise(
            &leadership,
            Rise { horizons, over, may_use_reserve: frees_space, ..Rise::default() },
            deadline,
        )
        .await?;
        Ok(true)
    }

    /// Adds a request to the queue. Transactions are rejected while the queue is too long to serve
    /// them in time. Requests that end a transaction, and the cohort's internal requests, are
    /// always accepted.
    pub(crate) fn submit(
        &self,
        leadership: &Leadership,
        command: Command,
        until: Instant,
    ) -> Result<Submitted, RequestError> {
        let since = Instant::now();
        if let Command::Write { .. } | Command::Begin { .. } = command {
            let age = self.inner.shared.backlog.age(since);
            if self.inner.queue_max < age {
                let detail = format!(
                    "transactions have been waiting for {age:.1?} to be written, so a new transaction \
                     would time out"
                );
                return Err(RequestError::overloaded(detail));
            }
        }
        let (reply, answer) = oneshot::channel();
        let cancel_state = Arc::new(CancelState::default());
        let (first, arrived) = (leadership.first, since);
        let request = Request {
            first,
            command,
            admitted: false,
            until,
            arrived,
            cancel_state: cancel_state.clone(),
            reply,
        };
        self.inner.requests.try_send(request).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => RequestError::too_many(self.inner.waiting_max),
            mpsc::error::TrySendError::Closed(_) => RequestError::Closing,
        })?;
        Ok(Submitted { since, answer, cancel_state })
    }

    /// Waits for the reply to a request about a transaction. At the deadline, the request is
    /// withdrawn if that is still possible.
    pub(crate) async fn answer(
        &self,
        submitted: Submitted,
        deadline: Instant,
        id: &TxId,
    ) -> Result<Reply, RequestError> {
        let Submitted { since, answer, cancel_state } = submitted;
        let why = match tokio::time::timeout_at(deadline, answer).await {
            Ok(Ok(reply)) => return Ok(reply),
            Ok(Err(_)) => "the replica stopped",
            Err(_) => match cancel_state.cancel() {
                Some(waited_for) => {
                    let locked = waited_for == WaitedFor::Rows;
                    return Err(RequestError::Waited { waited: since.elapsed(), locked });
                }
                None => "the request timed out while the transaction was being written",
            },
        };
        Err(RequestError::Unknown { id: id.clone(), why: why.into() })
    }
}

/// Rejects a replicated write to a row that has no version, if a later tombstone for the row may
/// have been garbage-collected.
pub(super) fn check_not_forgotten(rows: &Rows, op: &RowOp) -> Result<(), RequestError> {
    if let [Expect::Precedes(Precedes { needs_history: true, .. })] = op.expect[..]
        && let oldest = rows.horizon(op.table)
        && op.origin.is_some_and(|origin| origin.time <= oldest)
    {
        return Err(RequestError::Gone { oldest });
    }
    Ok(())
}

/// The timestamp that a condition is checked against, normally that of the row's latest version. If
/// the row has no versions, it may have been erased, or a tombstone at or before the horizon may
/// have been garbage-collected. A client that read an older version (rather than a missing row, at
/// timestamp zero) must detect the deletion.
pub(super) fn latest_possible(
    rows: &Rows,
    found: TxClock,
    live: bool,
    op: &RowOp,
    condition: Option<TxClock>,
) -> TxClock {
    // Treat a tombstone at or before the horizon as missing, as readers do, whether or not
    // compaction has removed it.
    let found = if !live && found <= rows.horizon(op.table) { TxClock::ZERO } else { found };
    match condition.or_else(|| op.condition(None)) {
        Some(seen) if found == TxClock::ZERO && seen != TxClock::ZERO => {
            rows.horizon(op.table).max(rows.erased_until(op.table, &op.key))
        }
        _ => found,
    }
}
