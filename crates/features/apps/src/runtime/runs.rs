//! Detects the completion of a run, and collects its replies.

use super::{Apps, value_bytes, with_prefix};
use crate::rules::error::AppError;
use crate::rules::rows::{Ending, RunHead, RunId, RunPlace, decode, later};
use futures_util::future::BoxFuture;
use skein_cell::ScanRequest;
use skein_model::apps::AppChange;
use skein_model::limits::BATCH_BYTES_MAX;
use skein_model::system_tables::APP_RUNS;
use skein_model::{Backoff, Slice, Value, locked};
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

/// The minimum and maximum polling interval for a run whose events finish on other peers.
const LOOK: std::ops::Range<Duration> = Duration::from_millis(2)..Duration::from_millis(250);
/// For runs with more events than this, the rows are counted before they are read.
const FEW_EVENTS: u64 = 32;
/// How long before a run is due its caller must cancel it. This covers the commit and clock skew.
const CANCEL_BEFORE: Duration = Duration::from_secs(10);
/// The reason that is recorded when a client stops a run.
pub(super) const CANCELLED: &str = "the run was cancelled";

/// The runs that have waiters on this peer.
#[derive(Default)]
pub(super) struct RunWatchers(Mutex<BTreeMap<RunId, watch::Sender<()>>>);

impl RunWatchers {
    /// Notifies a run's watchers that one of its events has finished.
    pub(super) fn notify(&self, run: RunId) {
        if let Some(watchers) = locked(&self.0).get(&run) {
            watchers.send_replace(());
        }
    }

    /// Removes the entries for runs that have no watchers.
    pub(super) fn tidy(&self) {
        locked(&self.0).retain(|_, watchers| !watchers.is_closed());
    }
}

impl Apps {
    /// The replies of a run, in the order in which its events were emitted. Returns `None` if the
    /// run has not finished by `until`. With a `user`, only that user's runs are visible.
    pub fn replies<'a>(
        &'a self,
        app: &'a str,
        run: RunId,
        user: Option<&'a str>,
        until: Instant,
    ) -> BoxFuture<'a, Result<Option<Vec<Value>>, AppError>> {
        Box::pin(async move {
            self.check_owner(app, run, user).await?;
            self.await_run(run, until).await?.transpose()
        })
    }

    /// Cancels a run's remaining events. Returns `false` if the run has already finished.
    ///
    /// With a `user`, the run must not be due yet. Otherwise a caller could choose which of an
    /// app's steps take effect.
    pub fn cancel<'a>(
        &'a self,
        app: &'a str,
        run: RunId,
        user: Option<&'a str>,
    ) -> BoxFuture<'a, Result<bool, AppError>> {
        Box::pin(async move {
            let head = self.check_owner(app, run, user).await?;
            if self.ending_of(run).await?.is_some() {
                return Ok(false);
            }
            if user.is_some() && head.ends < later(self.now(), RunPlace::KEPT + CANCEL_BEFORE).0 {
                let why = "the run has started or is about to start, so cancelling it requires the `access` permission";
                return Err(AppError::refused(403, why.to_owned()));
            }
            self.stop_run(run, CANCELLED).await?;
            // An event that waits for a retry would block its lane until the delay ends.
            if head.error.is_some()
                && let Err(error) =
                    self.change(&self.0.cell, app, AppChange::EventsChanged(app.to_owned())).await
            {
                tracing::warn!(%run, %error, "a cancelled run's events remain until their next retry");
            }
            Ok(true)
        })
    }

    pub(super) async fn stop_run(&self, run: RunId, why: &str) -> Result<(), AppError> {
        let stopped = self.commit(vec![run.stop(why)], None, super::step_deadline()).await?;
        self.0.watchers.notify(run);
        stopped
            .map(drop)
            .map_err(|_| AppError::TimedOut("the run could not be stopped; try again".to_owned()))
    }

    /// The latest failed attempt in a run, if that can be read promptly.
    pub(crate) async fn last_error(&self, run: RunId) -> Option<String> {
        timeout_at(Instant::now() + LOOK.end, self.head(run)).await.ok()?.ok()??.error
    }

    /// Reads a run's head row.
    pub(super) async fn head(&self, run: RunId) -> Result<Option<RunHead>, AppError> {
        let read = self.read(APP_RUNS, run.key(&[]), None, super::step_deadline()).await?;
        read.value.as_ref().map(RunHead::decode).transpose()
    }

    /// Checks that the run exists and belongs to the given app and user.
    async fn check_owner(&self, app: &str, run: RunId, user: Option<&str>) -> Result<RunHead, AppError> {
        match self.head(run).await? {
            Some(head) if head.app == app && user.is_none_or(|user| head.user == user) => Ok(head),
            _ => Err(unknown(run)),
        }
    }

    /// The outcome of a run, or `None` if it has not finished by `until`.
    pub(super) async fn await_run(&self, run: RunId, until: Instant) -> Result<Option<Ending>, AppError> {
        let mut news = locked(&self.0.watchers.0).entry(run).or_default().subscribe();
        let mut backoff = Backoff::new(LOOK.start, LOOK.end);
        loop {
            let began = Instant::now();
            if let Some(ending) = self.ending_of(run).await? {
                return Ok(Some(ending));
            }
            let now = Instant::now();
            if until <= now {
                return Ok(None);
            }
            // Polling a large run is expensive, so sleep three times as long as the poll took, to
            // leave capacity for processing the run's events.
            if LOOK.start < now - began {
                sleep_until(until.min(now + (now - began) * 3)).await;
            }
            let _ = timeout_at(until.min(now + backoff.pause()), news.changed()).await;
        }
    }

    pub(super) async fn ending_of(&self, run: RunId) -> Result<Option<Ending>, AppError> {
        let Some(head) = self.head(run).await? else { return Ok(Some(Err(unknown(run)))) };
        if let Some(why) = head.stopped {
            return Ok(Some(Err(AppError::RunFailed(why))));
        }
        let request = outcomes_of(run);
        if FEW_EVENTS < head.events
            && self.count(request.clone(), super::step_deadline()).await? <= head.events
        {
            return Ok(None);
        }
        let (rows, _) = self.scan(request, (usize::MAX, BATCH_BYTES_MAX), super::step_deadline()).await?;
        if BATCH_BYTES_MAX < value_bytes(&rows) {
            let why = format!("the replies exceed {BATCH_BYTES_MAX} bytes; write large results to rows");
            return Ok(Some(Err(AppError::RunFailed(why))));
        }
        let mut values = rows.iter().filter_map(|row| row.value.as_ref());
        let Some(head) = values.next().filter(|_| rows[0].key == run.key(&[])) else {
            return Ok(Some(Err(unknown(run))));
        };
        if rows.len() as u64 <= RunHead::decode(head)?.events {
            return Ok(None);
        }
        let endings = values.map(|value| decode::<Ending>(&value.bytes)).collect::<Result<Vec<_>, _>>()?;
        let has_others = 1 < endings.len();
        Ok(Some(match endings.into_iter().collect::<Result<Vec<_>, _>>() {
            // Report a failed run instead of a rejection. A rejection would imply that nothing was
            // written, but the run's other events may have committed.
            Err(AppError::Refused { status, detail, .. }) if has_others => Err(AppError::RunFailed(format!(
                "a handler in the run rejected its event with status {status}: {detail}"
            ))),
            Err(AppError::Failed(why)) if has_others => Err(AppError::RunFailed(why)),
            ending => ending.map(|replies| replies.concat()),
        }))
    }
}

/// The smallest slice that contains a hash. A scan of this slice queries only one cohort.
pub(super) fn slice_of(hash: u32) -> Slice {
    const SLICES: u32 = 1 << 31;
    Slice::try_from((hash % SLICES, SLICES)).unwrap_or(Slice::ALL)
}

/// A scan of all of a run's rows.
pub(super) fn rows_of(run: RunId) -> ScanRequest {
    ScanRequest { slice: slice_of(run.hash()), ..with_prefix(APP_RUNS, &run.0.to_be_bytes()) }
}

/// A scan of a run's head and the outcomes of its events.
pub(super) fn outcomes_of(run: RunId) -> ScanRequest {
    ScanRequest { end: Some(run.workflows_key()), ..rows_of(run) }
}

pub(super) fn unknown(run: RunId) -> AppError {
    AppError::NotFound(format!(
        "run {run} was not found; runs are kept for nine days, and are visible to the user who started \
         them"
    ))
}
