//! Handles the requests that establish a consistent cut across cohorts; see `rules/cut.rs`.

use super::Cohort;
use crate::leader::proposer::Rise;
use crate::rules::clock::ReadAt;
use crate::rules::cut::{CutRequest, CutResponse, wait_before_raise};
use crate::rules::error::RequestError;
use crate::rules::lock_table::AppliedLocks;
use skein_model::{Slice, TxClock, TxId};
use skein_storage::rows::StoredOutcome;
use std::time::Duration;
use tokio::time::Instant;

impl Cohort {
    /// Handles one request of the consistent cut protocol.
    ///
    /// # Errors
    ///
    /// Any error from [`Cohort::present`], [`Cohort::raise_to`] or
    /// [`Cohort::has_shown_nothing_after`].
    pub async fn cut(&self, ask: CutRequest, deadline: Instant) -> Result<CutResponse, RequestError> {
        Ok(match ask {
            CutRequest::Present => CutResponse::Present(self.present()?),
            CutRequest::Raise { at, write_pause } => {
                CutResponse::Raised(self.raise_to(at, write_pause, deadline).await?)
            }
            CutRequest::Unshown { at, term, beyond, about } => {
                CutResponse::Unshown(self.has_shown_nothing_after(at, term, beyond, about, deadline).await?)
            }
        })
    }

    /// This leader's current timestamp. It is at or after every timestamp that the leader has
    /// issued to a write or promised to a reader.
    ///
    /// # Errors
    ///
    /// Returns [`RequestError::NotLeader`] if this replica is not the leader.
    pub fn present(&self) -> Result<TxClock, RequestError> {
        let shared = &self.inner.shared;
        let leader_state = shared.leader_state();
        leader_state.leadership()?;
        Ok(leader_state.clock.now(shared.wall()))
    }

    /// Advances the clock to `at`. From then on every write gets a later timestamp, under any
    /// leader, and current reads see everything up to `at`. Returns this leader's term without
    /// waiting for writes in progress. If `write_pause` is set, the leader may also stop issuing
    /// timestamps for that long, limited to [`WRITE_PAUSE_MAX`](crate::WRITE_PAUSE_MAX).
    ///
    /// `at` is another leader's current timestamp, so it may be arbitrarily far ahead of this
    /// machine's clock. If it is at most 100 ms ahead, this method first waits until that time.
    ///
    /// # Errors
    ///
    /// Returns [`RequestError::NotLeader`] if this replica is not the leader, or any error that
    /// prevents raising the clock ceiling.
    pub async fn raise_to(
        &self,
        at: TxClock,
        write_pause: Duration,
        deadline: Instant,
    ) -> Result<u64, RequestError> {
        let shared = &self.inner.shared;
        if self.present()? < at
            && let Some(wait) = wait_before_raise(at, shared.wall())
        {
            tokio::time::sleep(wait).await;
        }
        loop {
            let leadership = {
                let mut leader_state = shared.leader_state();
                let leadership = leader_state.leadership()?;
                match leader_state.clock.cut_at(at) {
                    ReadAt::Now(_) | ReadAt::AfterEntry { .. } => {
                        drop(leader_state);
                        shared.begin_write_pause(write_pause);
                        return Ok(leadership.term);
                    }
                    ReadAt::RaiseCeiling { .. } => leadership,
                }
            };
            self.raise(&leadership, Rise { floor: at, ..Rise::default() }, deadline).await?;
        }
    }

    /// Returns whether this cohort owns the rows in `about` and has exposed no timestamp later than
    /// `at` since the leader of `term` advanced its clock to `at`. The result reflects the state at
    /// some instant after the call began. Returns false if the leader cannot determine the result
    /// or is in a different term.
    ///
    /// A multi-cohort transaction may be acknowledged, with a timestamp from another cohort, before
    /// this cohort learns of the commit. If the caller queries every cohort that could have
    /// assigned the timestamp, one of them reports it. `beyond` indicates that some cohorts are not
    /// queried. In that case this method waits for all transactions that may have received their
    /// timestamp from an unqueried cohort.
    ///
    /// # Errors
    ///
    /// [`RequestError::NotLeader`], [`RequestError::TimedOut`], or any error from
    /// [`Cohort::answers_for`].
    pub async fn has_shown_nothing_after(
        &self,
        at: TxClock,
        term: u64,
        beyond: bool,
        about: Slice,
        deadline: Instant,
    ) -> Result<bool, RequestError> {
        let shared = &self.inner.shared;
        let leadership = shared.leader_state().leadership()?;
        if leadership.term != term || at < shared.max_exposed_time() {
            return Ok(false);
        }
        let open: Vec<TxId> = if beyond && shared.has_locks() {
            let locks = shared.locks();
            let open = locks
                .iter()
                .filter(|held_intent| held_intent.attempt.prepared.is_some_and(|time| time <= at));
            open.map(|held_intent| held_intent.id.clone()).collect()
        } else {
            Vec::new()
        };
        // Confirm leadership, to prove that no newer leader existed when the state above was read.
        self.confirm(&leadership, deadline).await?;
        let is_open = |locks: &AppliedLocks, id: &TxId| {
            locks.get(id).is_some_and(|held_intent| held_intent.attempt.prepared.is_some())
        };
        for id in open {
            self.wait_for_locks(|locks| is_open(locks, &id), deadline).await?;
            let record = shared.rows().tx(&id).map_err(|error| self.rows_error(error))?;
            let ended = record.map(|record| record.outcome);
            if matches!(ended, Some(StoredOutcome::Committed(time)) if at < time) {
                return Ok(false);
            }
        }
        // As with a single-row read, check ownership last, because the rows may have moved in the
        // meantime.
        self.answers_for(about)?;
        Ok(true)
    }
}
