//! TTL expiry: deletes expired rows from the cohorts that this peer leads.

use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::peer::state::PeerState;
use crate::tasks::runner::{Job, JobResult, Next};
use futures_util::future::join_all;
use skein_cohort::{ExpiryCursor, RequestError};
use skein_model::{RaftGroupId, TxId, locked};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between rounds.
const PERIOD: Duration = Duration::from_millis(250);
/// The timeout for one transaction.
const WITHIN: Duration = Duration::from_secs(5);
/// The interval after which the expiry scan restarts from the beginning, to find expired rows in
/// tables that have since been restored.
const START_AGAIN: Duration = Duration::from_secs(30);

/// The job `expire-rows`.
#[derive(Default)]
pub(crate) struct ExpireRows {
    reached: BTreeMap<RaftGroupId, ExpiryCursor>,
    start_again: Option<Instant>,
}

impl Job for ExpireRows {
    const NAME: &str = "expire-rows";

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let peer = &cell.peer;
        let began = Instant::now();
        let starts_again = *self.start_again.get_or_insert(began + START_AGAIN) <= began
            && !self.reached.values().any(ExpiryCursor::is_behind);
        if starts_again {
            self.reached.clear();
        }
        peer.resize_memory_tables();
        let led = peer.groups.all().into_iter().filter(|(_, cohort)| cohort.leader().borrow().leading);
        let rounds = led.map(|(group, cohort)| {
            let mut cursor = self.reached.remove(&group).unwrap_or_default();
            async move {
                let draw = |anchor| TxId::draw_at(peer.wall(), peer.random.random_bytes(), anchor);
                let mut deleted = 0;
                let done =
                    cohort.delete_expired(&mut cursor, draw, || Instant::now() + WITHIN, &mut deleted).await;
                let is_behind = done.is_ok() && cursor.is_behind();
                match done {
                    // The cohort has changed or is overloaded. The next round resumes the work.
                    Ok(())
                    | Err(RequestError::NotLeader { .. } | RequestError::Moved { .. })
                    | Err(RequestError::Closing | RequestError::Overloaded { .. }) => {}
                    Err(error) => report.error(format!("group {group}: {error}")),
                }
                metrics::counter!("skein_rows_expired_total").increment(deleted);
                (group, cursor, is_behind)
            }
        });
        // One slow cohort must not delay the others.
        let rounds = join_all(rounds.collect::<Vec<_>>()).await;
        let is_behind = rounds.iter().any(|(.., is_behind)| *is_behind);
        self.reached = rounds.into_iter().map(|(group, cursor, _)| (group, cursor)).collect();
        if starts_again {
            // Scale the rescan interval with its cost. Rows of emptied and dropped tables stay in
            // the expiry list for a long time, so there may be many to scan.
            self.start_again = Some(began + START_AGAIN.max(100 * began.elapsed()));
        }
        Ok(if is_behind { Next::Again } else { Next::Every(PERIOD) })
    }
}

impl PeerState {
    /// Updates the in-memory tables to match the schema.
    fn resize_memory_tables(&self) {
        let state = self.catalog_state();
        let mut tables = locked(self.router.memory_tables());
        tables.resize(|table| state.schema.memory(table));
        metrics::gauge!("skein_memory_tables_bytes").set(tables.bytes() as f64);
        metrics::counter!("skein_rows_evicted_total").absolute(tables.evicted());
    }
}
