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

/// The interval at which a leader closes timestamps while a watcher waits.
const CLOSE_EVERY: Duration = Duration::from_millis(100);

impl Cohort {
    /// Subscribes to a slice's events as this replica applies them, starting now.
    pub fn event_arrivals(&self, slice: Slice) -> EventArrivals {
        self.inner.shared.arrivals.listen(slice)
    }

    /// The writes to the watched rows after `at`, up to the latest closed timestamp. Returns as
    /// soon as there are any, or at `until`. Any replica can serve this request. The leader closes
    /// timestamps itself.
    ///
    /// # Errors
    ///
    /// [`RequestError::Gone`] if the history after `at` is incomplete; [`RequestError::Moved`] if
    /// another cohort owns the rows now; or a corruption error.
    pub async fn changes(
        &self,
        watched: &Watched,
        at: ChangesAt,
        budget: ChunkBudget,
        until: Instant,
    ) -> Result<Changes, RequestError> {
        let shared = &self.inner.shared;
        let mut news = self.watch_closed();
        let mut at = at;
        let mut closing = None;
        loop {
            news.borrow_and_update();
            if let Some(failure @ RequestError::Damaged { .. }) = shared.failure() {
                return Err(failure);
            }
            // Every write applied after this point is either recorded or has a timestamp at or
            // before `max_exposed_time`.
            locked(&shared.recent).want(shared.max_exposed_time(), Instant::now());
            if self.leader().borrow().leading {
                self.close_for_watchers(at.whole(), &mut closing, until).await;
            }
            // Check ownership both before and after reading the closed timestamp; see below.
            self.answers_for(watched.slice)?;
            let closed = self.closed();
            let rows = shared.rows();
            if closed < at.whole() {
                // This replica lags behind the others, so it returns no changes.
            } else {
                // A replica that knows of a timestamp closed after a freeze also knows of the
                // freeze.
                self.answers_for(watched.slice)?;
                let names = locked(&shared.recent).names(watched, &at, closed, budget.rows.max(1));
                let oldest = rows.horizon(watched.table);
                if at.whole() < oldest {
                    return Err(RequestError::Gone { oldest });
                }
                // Rows deleted by truncating the table appear only in the history.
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
                    // There are more keys to check.
                    tokio::task::yield_now().await;
                    continue;
                }
            }
            if until <= Instant::now() {
                return Ok(Changes::Written { rows: Vec::new(), upto: at });
            }
            let wait = until.min(Instant::now() + CLOSE_EVERY);
            // The loop checks for changes in either case.
            let _ = tokio::time::timeout_at(wait, news.changed()).await;
        }
    }

    /// Closes a timestamp for this leader's watchers. Any timestamp that requires no waiting is
    /// closed immediately. Periodically the current timestamp is closed too, which may raise the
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
            // A missing version is a tombstone that is about to be removed.
            let version = found.filter(|version| version.time == time);
            let (value, info) =
                version.map_or_else(Default::default, |version| (version.value, version.info));
            bytes += key.len() + value.as_ref().map_or(0, |it| it.bytes.len()) + ScanRow::OVERHEAD_BYTES;
            out.push(ScanRow { key, time, value, info });
        }
        Ok((out, None))
    }
}
