//! Sums up the rows of a group in this peer's own replicas, so that an operator can compare the
//! replicas of one cell. They have the same rows at a time that is closed in all of them.

use super::source::CHUNK_BYTES;
use super::{GeoError, step_deadline};
use crate::cell::Cell;
use crate::rules::geo::compare::RowHashing;
use futures_util::future::BoxFuture;
use skein_api::geo::checks::{PeerSums, ReplicaSum};
use skein_api::geo::document::Share;
use skein_cohort::Cohort;
use skein_model::{Order, Pick, RaftGroupId, Slice, TxClock, Window};
use skein_storage::rows::{ChunkBudget, ScanPosition, ScanSpec};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause between two looks at the closed time of a replica.
const LOOK: Duration = Duration::from_millis(20);

impl Cell {
    /// Reads all rows of a group in this peer's replicas, as they were at a time. Without a time,
    /// it reads none, and only tells the present time and the cohorts.
    pub fn sum_replicas<'a>(
        &'a self,
        name: &'a str,
        at: Option<TxClock>,
    ) -> BoxFuture<'a, Result<PeerSums, GeoError>> {
        Box::pin(async move {
            self.refresh(step_deadline()).await?;
            let (group, state) = (self.group(name)?, self.peer.catalog_state());
            let routes = self.peer.router.routes(step_deadline()).await?;
            if state.resharding.is_some() {
                return Err(GeoError::Refused("The cell is being resharded. Try again afterwards".into()));
            }
            let time = match at {
                Some(at) => self.await_timestamp(at, step_deadline()).await.map(|_| at)?,
                None => self.present_cut().await?,
            };
            let (cell, host) = (self.cell(), self.peer.me().host);
            let mut sums = PeerSums { cell, host, at: time.0, cohorts: Vec::new(), replicas: Vec::new() };
            for part in 0..routes.len() {
                let slice = Slice::new(part as i64, routes.len() as i64).ok();
                let (id, slice) = routes.group(part).zip(slice).ok_or(GeoError::Changed)?;
                sums.cohorts.push((id, state.wanted_replicas(part).iter().map(|it| it.host).collect()));
                let Some(replica) = routes.local(part).filter(|_| at.is_some()) else { continue };
                self.await_closed(id, replica, time).await?;
                let mut ranges = BTreeMap::new();
                for share in group.ranges.iter().map(|range| &range.share) {
                    ranges.insert(share.to_string(), self.sum_share(replica, slice, share, time).await?);
                }
                sums.replicas.push((id, ranges));
            }
            Ok(sums)
        })
    }

    async fn await_closed(&self, id: RaftGroupId, replica: &Cohort, at: TxClock) -> Result<(), GeoError> {
        let deadline = step_deadline();
        while replica.closed() < at {
            if deadline <= Instant::now() {
                return Err(GeoError::Unfinished(format!(
                    "This peer's replica of cohort {id} has not reached the time {at}; see skein status"
                )));
            }
            // A follower gets closed times from its leader for as long as it wants them.
            if replica.close_time(deadline).await.is_err() {
                self.peer.read_demand.note(id);
            }
            sleep(LOOK).await;
        }
        Ok(())
    }

    async fn sum_share(
        &self,
        replica: &Cohort,
        slice: Slice,
        share: &Share,
        at: TxClock,
    ) -> Result<ReplicaSum, GeoError> {
        let spec = ScanSpec {
            table: share.table,
            window: Window { pick: Pick::Latest, since: TxClock::ZERO, until: at },
            slice,
            order: Order::Ascending,
            end: share.keys.end.clone(),
            keys_only: false,
        };
        let (hashing, home) = (RowHashing { secret: [at.0, 0], deep: true, live_at: at }, self.home());
        let budget = ChunkBudget { rows: usize::MAX, bytes: CHUNK_BYTES };
        let mut next = Some(ScanPosition { key: share.keys.start.clone(), ..ScanPosition::START });
        let mut total = ReplicaSum::default();
        while let Some(from) = next {
            let chunk = replica.scan_chunk_closed(spec.clone(), from, budget).await?;
            let (rows, rest) = chunk.ok_or(GeoError::Changed)?;
            let mut bytes = 0;
            for row in rows {
                let origin = home.origin(row.info.origin, row.time);
                if let Some(hash) = hashing.see(&row.key, origin, row.value.as_ref(), row.info.lifetime).hash
                {
                    total.rows += 1;
                    total.sum = total.sum.wrapping_add(hash ^ row.time.0);
                }
                bytes += row.key.len() + row.value.map_or(0, |value| value.bytes.len());
            }
            self.throttle(bytes, 0).await;
            next = rest;
        }
        Ok(total)
    }
}
