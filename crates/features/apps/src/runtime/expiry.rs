//! Age-based garbage collection of run records and dead letters.
//!
//! A TTL is unsuitable, because it follows the wall clock. If the clock jumped ahead, a call's
//! record would expire, and a retry would run the call again. The wall clock is therefore used only
//! to select candidates, and the [stopwatch](super::ages) determines whether they are old enough to
//! delete.

use super::runs::{outcomes_of, rows_of};
use super::{Apps, WeakApps, step_deadline};
use crate::rules::error::AppError;
use crate::rules::rows::{RunId, decode};
use skein_cell::{Cell, Job, JobReport, JobResult, LedSlice, Next, ScanRequest, ScanRow};
use skein_model::system_tables::{APP_RUN_EXPIRY, APP_RUNS, DEAD_LETTERS};
use skein_model::{Expect, RowOp, TableId, WriteOp};
use std::time::Duration;
use tokio::time::Instant;

/// The minimum interval between passes.
const PERIOD: Duration = Duration::from_secs(60);
const DEAD_LETTERS_KEPT: Duration = Duration::from_secs(14 * 86_400);
/// How long an unfinished run is retained after its events are detached. An attempt that started
/// earlier may still write to the run's rows, and a single attempt can cover a 1,000-step workflow.
const DETACHED_KEPT: Duration = Duration::from_secs(86_400);
/// The number of rows read or deleted per batch.
const PAGE: usize = 1000;

fn deletion(table: TableId, row: &ScanRow) -> RowOp {
    let op = RowOp::new(table, row.key.clone(), WriteOp::Delete);
    RowOp { expect: vec![Expect::VersionIn(vec![row.time])], ..op }
}

/// The `expire-runs` job.
pub(super) struct ExpireRuns(pub(super) WeakApps);

impl Job for ExpireRuns {
    const NAME: &str = "expire-runs";

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let apps = match self.0.active() {
            Ok(apps) => apps,
            Err(next) => return Ok(next),
        };
        let began = Instant::now();
        for led in cell.led_slices() {
            apps.delete_expired(led).await.unwrap_or_else(|error| report.error(error));
            apps.delete_changed_values(led.slice).await.unwrap_or_else(|error| report.error(error));
        }
        Ok(Next::After(PERIOD.max(began.elapsed())))
    }
}

impl Apps {
    /// Makes one pass over a slice. The next pass retries transactions that hit a conflict.
    async fn delete_expired(&self, led: LedSlice) -> Result<(), AppError> {
        let (stopwatch, _) = self.stopwatch().await?;
        let due = self.now().0.to_be_bytes().to_vec().into();
        let runs = ScanRequest {
            keys_only: false,
            ..ScanRequest::keys(APP_RUN_EXPIRY, Default::default(), Some(due))
        };
        for mut request in [runs, ScanRequest::keys(DEAD_LETTERS, Default::default(), None)] {
            request.slice = led.slice;
            loop {
                let (rows, _) = self.scan(request.clone(), (PAGE, usize::MAX), step_deadline()).await?;
                let mut ops = Vec::new();
                for row in &rows {
                    let is_older_than = |age| row.time <= stopwatch.older_than(age);
                    if request.table == DEAD_LETTERS {
                        ops.extend(is_older_than(DEAD_LETTERS_KEPT).then(|| deletion(DEAD_LETTERS, row)));
                    } else if let Some(kept) = &row.value
                        && is_older_than(decode(&kept.bytes)?)
                    {
                        ops.extend(self.expire_run(row).await?);
                    }
                    if PAGE <= ops.len() {
                        self.commit_throttled(std::mem::take(&mut ops)).await?;
                    }
                }
                self.commit_throttled(ops).await?;
                let Some(last) = rows.get(PAGE - 1) else { break };
                request.key = [&last.key[..], &[0]].concat().into();
            }
        }
        Ok(())
    }

    /// Returns the operations that expire a run whose row in [`APP_RUN_EXPIRY`] is old enough. They
    /// must be committed in one transaction.
    async fn expire_run(&self, expiry: &ScanRow) -> Result<Vec<RowOp>, AppError> {
        let (run, mut ops) = (RunId::of_expiry(&expiry.key)?, vec![deletion(APP_RUN_EXPIRY, expiry)]);
        let request = ScanRequest { keys_only: true, ..rows_of(run) };
        let Some(head) = self.head(run).await? else { return Ok(ops) };
        let outcomes = ScanRequest { keys_only: true, ..outcomes_of(run) };
        if head.ends != 0 && self.count(outcomes, step_deadline()).await? <= head.events {
            ops.extend([run.detach(), run.expire(self.now(), DETACHED_KEPT)]);
            return Ok(ops);
        }
        // Delete the head last, so that a new run with the same ID finds no old replies.
        loop {
            let (rows, _) = self.scan(request.clone(), (PAGE, usize::MAX), step_deadline()).await?;
            let deletions = |skipped| rows.iter().skip(skipped).map(|row| deletion(APP_RUNS, row));
            if rows.len() < PAGE {
                ops.extend(deletions(usize::from(head.stopped.is_some())));
                return Ok(ops);
            }
            // The condition fails if another peer has deleted the run meanwhile.
            let unchanged = RowOp { op: WriteOp::Hold, ..ops[0].clone() };
            if !self.commit_throttled(deletions(1).chain([unchanged]).collect()).await? {
                return Ok(Vec::new());
            }
        }
    }

    pub(super) async fn commit_throttled(&self, ops: Vec<RowOp>) -> Result<bool, AppError> {
        self.0.cell.throttle(0, ops.len()).await;
        Ok(ops.is_empty() || self.commit(ops, None, step_deadline()).await?.is_ok())
    }
}

#[cfg(test)]
mod tests;
