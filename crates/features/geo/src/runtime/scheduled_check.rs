//! Scheduled anti-entropy checks: the peer that runs a group compares this cell with the others on
//! the document's schedule, reports differences, and counts conflicts and divergent writes.

use super::progress::ProgressKey;
use super::{Geo, GeoError};
use futures_util::future::{join, join_all};
use metrics::gauge;
use skein_api::alerts::AlertKind;
use skein_api::format::count;
use skein_api::geo::checks::{CheckRequest, CheckResult, GeoFindings};
use skein_catalog::geo::group::GeoGroup;
use skein_cell::step_deadline;
use skein_cohort::RequestError;
use skein_model::schedule::DAY;
use skein_model::{Backoff, CellId, TxClock};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The minimum interval at which conflicts and divergent writes are counted, and at which the
/// schedule is polled.
const LOOK: Duration = Duration::from_secs(5);
/// The pause after counting, as a multiple of the time that counting took, capped at
/// [`COUNT_PAUSE_MAX`].
const REST: u32 = 10;
const COUNT_PAUSE_MAX: Duration = Duration::from_secs(60);
/// The maximum pause after a check that has failed or found a difference.
const AGAIN: Duration = Duration::from_secs(3600);

/// Runs the scheduled checks for one version of the document. See the [module](self).
pub(super) struct ScheduledCheck {
    pub(super) cell: Geo,
    pub(super) group: Arc<GeoGroup>,
}

impl ScheduledCheck {
    /// Runs the checks forever.
    pub(super) async fn run(self) {
        let checks = self.group.others().map(|with| self.check_on_schedule(with));
        join(join_all(checks), self.report_often()).await;
    }

    async fn check_on_schedule(&self, with: &str) {
        let (Ok(Some(time)), Some(other)) =
            (self.group.document.checked_at(), self.group.document.cells.get(with))
        else {
            return;
        };
        let mut backoff = Backoff::new(LOOK, AGAIN);
        loop {
            sleep(backoff.peek()).await;
            let Ok(last) = self.cell.last_check(&self.group, other.cell).await else { continue };
            let due = last.map_or(0, |last| match last.differing {
                0 => time.after(TxClock(last.ended)),
                // After finding a difference, repeat the check once `AGAIN` has elapsed instead of
                // following the schedule, because a repair in the other cell may have resolved the
                // difference.
                _ => last.ended.saturating_add(AGAIN.as_micros() as u64),
            });
            let outcome = if due <= self.cell.wall().0 { self.check(with).await } else { Ok(()) };
            if outcome.is_ok() {
                backoff.reset();
            }
            if let Err(error) = outcome {
                backoff.pause();
                let pause = backoff.peek();
                tracing::warn!(group = self.group.name, with, %error, "retrying the scheduled check in \
                     {pause:?}");
            }
        }
    }

    async fn check(&self, with: &str) -> Result<(), GeoError> {
        let (name, mut progress) = (&self.group.name, None);
        loop {
            let request = CheckRequest { with: with.to_owned(), progress, ..CheckRequest::default() };
            let reached = self.cell.check_group(name, request).await?.progress;
            if reached.next.is_none() {
                tracing::info!(group = name, with, reached.rows, reached.differing, "compared the cells");
                return reached
                    .postponed
                    .into_iter()
                    .next()
                    .map_or(Ok(()), |why| Err(GeoError::Unfinished(why)));
            }
            progress = Some(reached);
        }
    }

    async fn report_often(&self) {
        let mut pause = LOOK;
        loop {
            sleep(pause).await;
            let began = Instant::now();
            if let Err(error) = self.report().await {
                tracing::debug!(group = self.group.name, %error, "cannot count conflicts and divergent \
                     writes");
            }
            pause = (began.elapsed() * REST).clamp(LOOK, COUNT_PAUSE_MAX);
        }
    }

    async fn report(&self) -> Result<(), GeoError> {
        let (cell, name) = (&self.cell, &self.group.name);
        let group = cell.settled_group(name, step_deadline()).await?;
        let stored = cell.findings(&group).await?;
        for check in &stored.checks {
            self.show_differing(&check.with, check.differing, 0 < check.damaged);
            gauge!("skein_group_checked_timestamp_seconds", "group" => name.clone(), "with" => check.with.clone())
                .set(check.ended as f64 / 1e6);
        }
        let wall = cell.wall().0;
        let counts = cell.count_listed(&group, TxClock(wall - wall % DAY)).await?;
        self.show_counts(counts);
        if counts != (stored.conflicts_today, stored.open_divergent_writes) {
            cell.put_progress(&group, ProgressKey::Counts, Some(&counts)).await?;
        }
        Ok(())
    }

    fn show_differing(&self, with: &str, rows: u64, needs_deep: bool) {
        let (name, alerts) = (&self.group.name, self.cell.alerts());
        gauge!("skein_group_differing_rows", "group" => name.clone(), "with" => with.to_owned())
            .set(rows as f64);
        let (subject, deep) =
            (format!("group {name}, compared with {with}"), if needs_deep { " --deep" } else { "" });
        match rows {
            0 => alerts.clear(AlertKind::CellsDiffer, subject),
            _ => {
                let detail = format!(
                    "{rows} rows differ; run `skein group check {name}{deep}` to list \
                    them"
                );
                alerts.raise(AlertKind::CellsDiffer, subject, detail);
            }
        }
    }

    fn show_counts(&self, (conflicts, divergent_writes): (u64, u64)) {
        gauge!("skein_group_conflicts_today", "group" => self.group.name.clone()).set(conflicts as f64);
        gauge!("skein_group_open_strays", "group" => self.group.name.clone()).set(divergent_writes as f64);
        let (name, alerts) = (&self.group.name, self.cell.alerts());
        match divergent_writes {
            0 => alerts.clear(AlertKind::DivergentWrites, format!("group {name}")),
            writes => {
                let detail = format!(
                    "a failover or a new replica has set {} aside; see `skein group divergent {name}`",
                    count(writes as usize, "write")
                );
                alerts.raise(AlertKind::DivergentWrites, format!("group {name}"), detail);
            }
        }
    }
}

impl Drop for ScheduledCheck {
    /// Resets the reported differences and counts, because another peer takes over reporting them.
    fn drop(&mut self) {
        self.group.others().for_each(|with| self.show_differing(with, 0, false));
        self.show_counts((0, 0));
    }
}

impl Geo {
    async fn last_check(&self, group: &GeoGroup, with: CellId) -> Result<Option<CheckResult>, RequestError> {
        Ok(self.progress_row(group, ProgressKey::Check(with), None).await?.value)
    }

    /// Returns the stored counts and check results.
    pub(super) async fn findings(&self, group: &GeoGroup) -> Result<GeoFindings, RequestError> {
        let (conflicts_today, open_divergent_writes) =
            self.progress_row(group, ProgressKey::Counts, None).await?.value.unwrap_or_default();
        let mut checks = Vec::new();
        for (name, member) in group.document.cells.iter().filter(|(name, _)| **name != group.me) {
            let last = self.last_check(group, member.cell).await?;
            checks.extend(last.map(|last| CheckResult { with: name.clone(), ..last }));
        }
        Ok(GeoFindings { conflicts_today, open_divergent_writes, checks })
    }
}
