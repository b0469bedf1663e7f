//! Retracts published node attributes (facts) when their TTL expires.

use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::tasks::runner::{Job, JobResult, Next};
use std::time::Duration;

/// The job `expire-facts`.
pub(crate) struct ExpireFacts;

impl Job for ExpireFacts {
    const NAME: &str = "expire-facts";

    async fn step(&mut self, cell: &Cell, _: &JobReport) -> JobResult {
        let peer = &cell.peer;
        peer.expire_facts();
        Ok(Next::Every(Duration::from_secs(1)))
    }
}
