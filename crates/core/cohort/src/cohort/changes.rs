//! The change feed: serves recent writes to watchers by long polling.

use super::Cohort;
use crate::replica::arrivals::EventArrivals;
use crate::replica::recent::{Changes, ChangesAt, Watched};
use crate::rules::error::RequestError;
use bytes::Bytes;
use skein_model::{Slice, TableId, TxClock, locked};
use skein_storage::rows::{ChunkBudget, ScanRow};
use std::time::Duration;
use tokio::time::Instant;

/// How often a leader advances the closed timestamp while a watcher is waiting for changes.
const CLOSE_EVERY: Duration = Duration::from_millis(100);
/// How long a watcher waits for the tombstones of a range deletion before it reads the history.
const DELETION_AWAITED_MICROS: u64 = 1_000_000;

impl Cohort {
    /// Subscribes to a slice's events as this replica applies them, starting now. Also returns a
    /// timestamp that covers all earlier events.
    ///
    /// An event is announced just before it becomes visible to current reads, so a subscriber must
    /// not rely on a read with an earlier timestamp.
    pub fn event_arrivals(&self, slice: Slice) -> (EventArrivals, TxClock) {
        let arrivals = self.inner.shared.arrivals.listen(slice);
        (arrivals, self.inner.shared.max_applied_time())
    }

    /// Returns the writes to the watched rows after `at`, up to the latest closed timestamp. If
    /// there are none, waits until one arrives or until the deadline `until`. Any replica can serve
    /// this request. On the leader, the call also advances the closed timestamp.
    ///
    /// # Errors
    ///
    /// Returns [`RequestError::Gone`] if the history after `at` is incomplete,
    /// [`RequestError::Moved`] if another cohort now owns the rows, or an error if the replica is
    /// corrupt.
    pub async fn changes(
        &self,
        watched: &Watched,
        at: ChangesAt,
        budget: ChunkBudget,
        until: Instant,
    ) -> Result<Changes, RequestError> {
        let shared = &self.inner.shared;
        locked(&shared.recent).set_share(self.inner.look_ups.bytes_per_cohort() / 4);
        let mut news = self.watch_closed();
        let mut at = at;
        let mut closing = None;
        loop {
            news.borrow_and_update();
            if let Some(failure @ RequestError::Damaged { .. }) = shared.failure() {
                return Err(failure);
            }
            // Start buffering recent writes. Every write applied from now on is either buffered or
            // has a timestamp at or before `max_exposed_time`.
            locked(&shared.recent).want(shared.max_exposed_time(), Instant::now());
            if self.leader().borrow().leading {
                self.close_for_watchers(at.whole(), &mut closing, until).await;
            }
            // Check ownership both before and after reading the closed timestamp; see below.
            self.answers_for(watched.slice)?;
            let closed = self.closed();
            let rows = shared.rows();
            // The rows of a pending range operation are not in the buffer yet.
            let pending = rows.pending_ranges();
            let next_range = pending.iter().find(|range| {
                (at.whole().next()..=closed).contains(&range.time)
                    && range.op.action.changes_rows()
                    && range.op.touches(watched.table, &watched.key, watched.end.as_deref())
                    && range.op.slice.both(watched.slice).is_some()
            });
            if let Some(range) = next_range
                && range.op.action.deletes()
                && range.time.0 + DELETION_AWAITED_MICROS < closed.0
            {
                return Ok(Changes::Forgotten { floor: range.time });
            }
            let closed = next_range.map_or(closed, |range| range.time.prev());
            if closed < at.whole() {
                // This replica lags behind the others, so it returns no changes.
            } else {
                // Check ownership again. If the timestamp was closed after the slice was frozen for
                // export, this replica has also applied the freeze, so the check fails.
                self.answers_for(watched.slice)?;
                let names = locked(&shared.recent).names(watched, &at, closed, budget.rows.max(1));
                let oldest = rows.horizon(watched.table);
                if at.whole() < oldest {
                    return Err(RequestError::Gone { oldest });
                }
                // The recent-writes buffer does not list rows deleted by a table truncation, so the
                // watcher must read them from the history.
                let state = rows.usable_table(watched.table, at.whole())?;
                if let Some(floor) = state.map(|state| state.emptied_by(closed))
                    && at.whole() < floor
                {
                    return Ok(Changes::Forgotten { floor });
                }
                let (names, upto) = match names {
                    Ok(found) => found,
                    Err(floor) => return Ok(Changes::Forgotten { floor }),
                };
                if !names.is_empty() {
                    let (out, cut) = self.versions(watched.table, names, budget)?;
                    return Ok(Changes::Written { rows: out, upto: cut.unwrap_or(upto) });
                }
                at = upto;
                if at.time < closed && Instant::now() < until {
                    // The search stopped before the closed timestamp. Yield, then check the
                    // remaining keys.
                    tokio::task::yield_now().await;
                    continue;
                }
            }
            if until <= Instant::now() {
                return Ok(Changes::Written { rows: Vec::new(), upto: at });
            }
            let wait = until.min(Instant::now() + CLOSE_EVERY);
            // Ignore a timeout, because the next iteration checks for changes regardless.
            let _ = tokio::time::timeout_at(wait, news.changed()).await;
        }
    }

    /// Advances the closed timestamp for this leader's watchers, as far as is possible without
    /// waiting. Periodically also closes the current timestamp, which may require raising the clock
    /// ceiling.
    async fn close_for_watchers(&self, at: TxClock, last: &mut Option<Instant>, until: Instant) {
        if last.is_some_and(|last| last.elapsed() < CLOSE_EVERY) || self.closed() < at {
            self.close_at_once();
            return;
        }
        self.close_at_once();
        if at < self.closed() {
            return;
        }
        *last = Some(Instant::now());
        // Errors are ignored, because the next call retries.
        let _ = self.close_time(until.max(Instant::now() + CLOSE_EVERY)).await;
    }

    /// Reads the versions of these keys, up to the budget. If not all of them fit, also returns the
    /// position reached.
    fn versions(
        &self,
        table: TableId,
        names: Vec<(TxClock, Bytes)>,
        budget: ChunkBudget,
    ) -> Result<(Vec<ScanRow>, Option<ChangesAt>), RequestError> {
        let rows = self.inner.shared.rows();
        let (mut out, mut bytes) = (Vec::with_capacity(names.len()), 0);
        for (time, key) in names {
            if budget.bytes <= bytes
                && let Some(ScanRow { time, key, .. }) = out.last()
            {
                let cut = ChangesAt { time: *time, key: Some(key.clone()) };
                return Ok((out, Some(cut)));
            }
            let found = rows.read(table, &key, time).map_err(|e| self.rows_error(e))?;
            // Of an erased row, a watcher gets only the deletion that the erasure has written.
            if found.is_none() && time < rows.erased_until(table, &key) {
                continue;
            }
            // If the version is missing, it was a tombstone that is being garbage-collected, so
            // report a deletion.
            let version = found.filter(|version| version.time == time);
            let (value, info) =
                version.map_or_else(Default::default, |version| (version.value, version.info));
            bytes += key.len() + value.as_ref().map_or(0, |it| it.bytes.len()) + ScanRow::OVERHEAD_BYTES;
            out.push(ScanRow { key, time, value, info });
        }
        Ok((out, None))
    }
}
