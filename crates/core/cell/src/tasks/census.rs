//! Row counting for the status: counts the rows of the cohorts that this peer leads, where needed.

use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::tasks::runner::{Job, JobResult, Next};
use std::time::Duration;
use tokio::time::Instant;

/// The job `count-rows`.
pub(crate) struct CountRows;

impl Job for CountRows {
    const NAME: &str = "count-rows";

    async fn step(&mut self, cell: &Cell, _: &JobReport) -> JobResult {
        let began = Instant::now();
        for (_, cohort) in cell.peer.groups.all() {
            let (leads, rows) = (cohort.leader().borrow().leading, cohort.rows());
            if leads && rows.needs_count() {
                skein_storage::blocking(move || rows.count_some()).await??;
            }
        }
        // Pause for long enough that counting uses at most 5 % of one CPU core.
        Ok(Next::After(Duration::from_millis(500).max(20 * began.elapsed())))
    }
}
