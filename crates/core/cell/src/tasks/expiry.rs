//! TTL expiry: deletes the expired rows of the cohorts that this peer leads.

use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::peer::state::PeerState;
use crate::tasks::runner::{Job, JobResult, Next};
use skein_cohort::{Cohort, RequestError};
use skein_model::{RaftGroupId, TxId, locked};
use skein_storage::rows::ExpiredRow;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between rounds.
const PERIOD: Duration = Duration::from_millis(250);
/// The timeout of one transaction.
const WITHIN: Duration = Duration::from_secs(5);
/// After this time, everything that has expired is looked at again: rows may have moved here.
const START_AGAIN: Duration = Duration::from_secs(30);

/// The job `expire-rows`.
#[derive(Default)]
pub(crate) struct ExpireRows {
    /// The last row that was looked at in each cohort.
    reached: BTreeMap<RaftGroupId, ExpiredRow>,
    start_again: Option<Instant>,
}

impl Job for ExpireRows {
    const NAME: &str = "expire-rows";

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let peer = &cell.peer;
        let began = Instant::now();
        let starts_again = *self.start_again.get_or_insert(began + START_AGAIN) <= began;
        if starts_again {
            self.reached.clear();
        }
        peer.resize_memory_tables();
        for (group, cohort) in peer.groups.all() {
            if !cohort.leader().borrow().leading {
                self.reached.remove(&group);
                continue;
            }
            match peer.delete_expired(&cohort, self.reached.get(&group).cloned()).await {
                Ok(Some(last)) => _ = self.reached.insert(group, last),
                // Another replica leads now, or there is too much to do. The next round continues.
                Ok(None) | Err(RequestError::NotLeader { .. } | RequestError::Overloaded { .. }) => {}
                Err(error @ RequestError::TooLarge { .. }) => {
                    tracing::warn!(%group, %error, "cannot delete expired rows; retrying");
                }
                Err(error) => report.error(format!("group {group}: {error}")),
            }
            if *peer.stopping.borrow() {
                return Ok(Next::Done);
            }
        }
        if starts_again {
            // The rows of emptied and dropped tables stay in the list for long, and may be many.
            self.start_again = Some(began + START_AGAIN.max(100 * began.elapsed()));
        }
        Ok(Next::Every(PERIOD))
    }
}

impl PeerState {
    /// Makes the tables in memory follow the schema.
    fn resize_memory_tables(&self) {
        let state = self.catalog_state();
        let mut tables = locked(self.router.memory_tables());
        tables.resize(|table| state.schema.memory(table));
        metrics::gauge!("skein_memory_tables_bytes").set(tables.bytes() as f64);
        metrics::counter!("skein_rows_evicted_total").absolute(tables.evicted());
    }

    /// Deletes everything that has expired after `from`. Returns the last row that was looked at.
    async fn delete_expired(
        &self,
        cohort: &Cohort,
        mut from: Option<ExpiredRow>,
    ) -> Result<Option<ExpiredRow>, RequestError> {
        loop {
            let draw = |anchor| TxId::draw_at(self.wall(), self.random.random_bytes(), anchor);
            let done = cohort.delete_expired(from.as_ref(), draw, Instant::now() + WITHIN).await?;
            metrics::counter!("skein_rows_expired_total").increment(done.deleted as u64);
            if done.rows == 0 {
                return Ok(from);
            }
            from = done.last;
            tokio::task::yield_now().await;
        }
    }
}
