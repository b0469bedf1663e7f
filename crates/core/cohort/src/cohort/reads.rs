//! Point reads, and the timestamps at which a cohort may be read.

use super::{At, Cohort, read_reply};
use crate::cohort::participant::LOOK;
use crate::leader::proposer::{Rise, reads_alone};
use crate::replica::shared::Leadership;
use crate::rules::clock::{ReadAt, Wait};
use crate::rules::error::RequestError;
use skein_model::planted::{self, Bug};
use skein_model::{ReadReply, TableId, TxClock, row_hash};
use skein_raft::GroupError;
use skein_storage::rows::{Rows, RowsError, Version};
use std::time::Duration;
use tokio::time::Instant;

/// How long a replica with an expired lease tries to confirm its leadership before redirecting
/// readers to another replica.
const CONFIRM_WITHIN: Duration = Duration::from_secs(1);
/// The delay before retrying a current read whose timestamp has fallen outside the retained
/// history.
const GONE_PAUSE: Duration = Duration::from_millis(5);
/// The interval between checks for a renewed lease.
const CONFIRM_PAUSE: Duration = Duration::from_millis(5);

impl Cohort {
    /// Reads a row at timestamp `at`, or at the current time.
    ///
    /// The cohort advances its clock to any timestamp passed to a read, a scan or a write
    /// condition, so the caller must not pass future timestamps.
    pub async fn read(
        &self,
        table: TableId,
        key: &[u8],
        at: Option<TxClock>,
        deadline: Instant,
    ) -> Result<ReadReply, RequestError> {
        let began = Instant::now();
        loop {
            self.check_opened(|owned| owned.has(row_hash(table, key)))?;
            let (read_time, rows) = self.row_time(table, key, at, deadline).await?;
            let found = rows.read(table, key, read_time);
            let is_pending = |found: &Result<Option<Version>, RowsError>| {
                matches!(found, Err(RowsError::RangePending { .. }))
            };
            if is_pending(&found) {
                let is_delayed = |rows: &Rows| is_pending(&rows.read(table, key, read_time));
                if Box::pin(self.await_ranges(is_delayed, began + (deadline - began) / 2)).await? {
                    continue;
                }
            }
            let found = found.map_err(|e| self.rows_error(e));
            // Check ownership after the read. While this replica is the leader, another cohort can
            // own the row only after this replica has recorded the loss of ownership.
            self.check_owned(|owned| owned.has(row_hash(table, key)))?;
            return match found {
                Ok(version) => Ok(read_reply(read_time, version)),
                // The read timestamp has fallen outside the retained history, so retry with a new
                // one. The timestamp was either current when the read began, or the latest one
                // available while the cohort cannot write.
                Err(RequestError::Gone { .. }) if at.is_none() && Instant::now() < deadline => {
                    tokio::time::sleep(GONE_PAUSE).await;
                    continue;
                }
                Err(RequestError::Gone { .. }) if at.is_none() => {
                    Err(RequestError::TimedOut { waited: began.elapsed() })
                }
                Err(error) => Err(error),
            };
        }
    }

    /// Returns a read timestamp and the rows. Everything at or before that timestamp is applied,
    /// and every later write gets a later timestamp, under any leader.
    pub(crate) async fn read_time(&self, at: At, deadline: Instant) -> Result<(TxClock, Rows), RequestError> {
        let shared = &self.inner.shared;
        let mut wait = Wait::ForAll;
        let settle = || match (shared.failure(), self.status().members.len()) {
            (Some(_), 1) => Wait::ForNothing,
            _ => Wait::ForScans,
        };
        loop {
            // A failed log prevents only writes. Acknowledged data is in the store and can still be
            // read.
            if let Some(failure @ RequestError::Damaged { .. }) = shared.failure() {
                return Err(self.elsewhere(failure));
            }
            let (step, leadership, rows) = {
                let mut leader_state = shared.leader_state();
                let leadership = leader_state.leadership()?;
                leader_state.reads = leader_state.reads.saturating_add(1);
                let step = match at {
                    At::Present => leader_state.clock.read_present(shared.wall(), wait),
                    At::Promised(time) => leader_state.clock.read_at(time),
                };
                (step, leadership, leader_state.rows.clone())
            };
            match step {
                ReadAt::Now(time) => {
                    if at == At::Present {
                        self.confirm(&leadership, deadline).await?;
                    }
                    return Ok((time, rows));
                }
                ReadAt::AfterEntry { time, sequence } if at == At::Present => {
                    if let Some(failure) = shared.failure() {
                        // Keep serving reads even when writes are unavailable.
                        if std::mem::replace(&mut wait, settle()) == wait {
                            return Err(self.elsewhere(failure));
                        }
                        continue;
                    }
                    let until = deadline.min(Instant::now() + LOOK);
                    let waited = self.wait_applied(&leadership, sequence, until).await;
                    // If the wait failed because the quorum was lost, confirming leadership reports
                    // that error.
                    self.confirm(&leadership, deadline).await?;
                    match waited {
                        Ok(()) => return Ok((time, rows)),
                        Err(_) if shared.failure().is_some() => {}
                        Err(RequestError::TimedOut { .. }) if Instant::now() < deadline => {}
                        Err(error) => return Err(error),
                    }
                }
                ReadAt::AfterEntry { time, sequence } => {
                    self.wait_applied(&leadership, sequence, deadline).await?;
                    return Ok((time, rows));
                }
                ReadAt::RaiseCeiling { time } => {
                    if at == At::Present {
                        self.confirm(&leadership, deadline).await?;
                    }
                    // No read can be served without a ceiling, so the first one may use the
                    // reserve.
                    let may_use_reserve = shared.leader_state().clock.ceiling() == TxClock::ZERO;
                    let rise = Rise { floor: time, may_use_reserve, ..Rise::default() };
                    match (self.raise(&leadership, rise, deadline).await, at) {
                        // The clock ceiling now covers the request's arrival time, so it need not
                        // be raised again.
                        (Ok(()), _) => wait = Wait::ForScans,
                        (Err(error @ RequestError::NotLeader { .. }), _) => return Err(error),
                        // The clock ceiling has never been raised. Fail instead of falling back to
                        // timestamp zero, which a follow-up read could not use.
                        (Err(error), _) if shared.leader_state().clock.ceiling() == TxClock::ZERO => {
                            return Err(error);
                        }
                        // A current read can fall back to a slightly older timestamp, so reads
                        // still work when writes are unavailable.
                        (Err(_), At::Present) => wait = settle(),
                        (Err(error), At::Promised(_)) => return Err(error),
                    }
                }
            }
        }
    }

    /// Confirms that, at some point after the caller chose its read timestamp, no other replica had
    /// yet become leader in a later term.
    pub(crate) async fn confirm(
        &self,
        leadership: &Leadership,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        if self.inner.group.lease_valid(leadership.term) || planted::is(Bug::SkippedLease) {
            return Ok(());
        }
        self.confirm_by_asking(leadership, deadline).await
    }

    /// Like [`Cohort::confirm`], but for use without a valid lease. Contacts the other members,
    /// which also renews the lease.
    pub(super) async fn confirm_by_asking(
        &self,
        leadership: &Leadership,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let (shared, group) = (&self.inner.shared, &self.inner.group);
        let deadline = deadline.min(Instant::now() + CONFIRM_WITHIN);
        while shared.leaderships(leadership) {
            if reads_alone(shared, group) {
                return Ok(());
            }
            match tokio::time::timeout_at(deadline, group.shared_read_barrier()).await {
                Ok(Ok(())) if group.lease_valid(leadership.term) || !group.has_leases() => return Ok(()),
                // The leadership is being transferred, or the lease has expired again.
                Ok(Ok(())) if Instant::now() < deadline => tokio::time::sleep(CONFIRM_PAUSE).await,
                Ok(Err(GroupError::NotLeader { leader })) => return Err(RequestError::NotLeader { leader }),
                Ok(Err(GroupError::Stopped(_))) if reads_alone(shared, group) => return Ok(()),
                // Leadership could not be confirmed, so have the caller try another replica. The
                // others may have elected a leader that this replica cannot reach.
                Ok(_) | Err(_) => return Err(RequestError::NotLeader { leader: None }),
            }
        }
        Err(RequestError::NotLeader { leader: shared.leader_state().leader })
    }

    pub(super) async fn wait_applied(
        &self,
        leadership: &Leadership,
        sequence: u64,
        deadline: Instant,
    ) -> Result<(), RequestError> {
        let started = Instant::now();
        let shared = &self.inner.shared;
        let mut applied = shared.watch_applied();
        let wait = applied
            .wait_for(|at| sequence <= *at || shared.failure().is_some() || !shared.leaderships(leadership));
        match tokio::time::timeout_at(deadline, wait).await {
            Ok(Ok(at)) if sequence <= *at => Ok(()),
            Ok(Ok(_) | Err(_)) => {
                let leader = shared.leader_state().leader;
                Err(shared.failure().map_or(RequestError::NotLeader { leader }, |e| self.elsewhere(e)))
            }
            Err(_) => Err(RequestError::TimedOut { waited: started.elapsed() }),
        }
    }
}
