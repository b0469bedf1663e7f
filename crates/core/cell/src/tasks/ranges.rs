//! Finishes the committed range operations of the cohorts that this peer leads.

use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::tasks::runner::{Job, JobResult, Next};
use futures_util::future::{join_all, select_all};
use skein_cohort::{RangeCursors, RequestError};
use skein_model::RaftGroupId;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The longest interval between rounds, which applies after a failure or a leader change.
const PERIOD: Duration = Duration::from_millis(500);
/// The timeout for one round.
const WITHIN: Duration = Duration::from_secs(10);

/// The job `finish-ranges`.
#[derive(Default)]
pub(crate) struct FinishRanges {
    cursors: BTreeMap<RaftGroupId, RangeCursors>,
}

impl Job for FinishRanges {
    const NAME: &str = "finish-ranges";

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let mut led = cell.peer.groups.all();
        led.retain(|(_, cohort)| cohort.leader().borrow().leading);
        let busy = led.iter().filter(|(_, cohort)| !cohort.rows().pending_ranges().is_empty());
        let rounds =
            Vec::from_iter(
                busy.map(|(group, cohort)| {
                    let mut cursors = self.cursors.remove(group).unwrap_or_default();
                    async move {
                        (*group, cohort.finish_ranges(&mut cursors, Instant::now() + WITHIN).await, cursors)
                    }
                }),
            );
        report.progress(format_args!("{} cohorts have unfinished range operations", rounds.len()));
        self.cursors.clear();
        let mut has_progressed = false;
        for (group, result, cursors) in join_all(rounds).await {
            self.cursors.insert(group, cursors);
            match result {
                Ok(progress) => has_progressed |= progress,
                // The cohort has changed or is overloaded. The next round resumes the work.
                Err(
                    RequestError::NotLeader { .. } | RequestError::Closing | RequestError::Overloaded { .. },
                ) => {}
                Err(error) => report.error(format!("group {group}: {error}")),
            }
        }
        if has_progressed {
            return Ok(Next::Again);
        } else if led.is_empty() {
            return Ok(Next::After(PERIOD));
        }
        let signals = led.iter().map(|(_, cohort)| Box::pin(cohort.range_signal().notified_owned()));
        let signalled = timeout(PERIOD, select_all(signals));
        Ok(Next::When(Box::pin(async move { drop(signalled.await) })))
    }
}
