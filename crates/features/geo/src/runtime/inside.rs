//! Replica consistency check: computes checksums of a group's rows in this peer's replicas, so that
//! an operator can compare replicas within a cell. Replicas hold identical rows at any timestamp
//! that they have all closed.

use super::source::CHUNK_BYTES;
use super::{Geo, GeoError};
use crate::rules::compare::RowHashing;
use futures_util::future::BoxFuture;
use skein_api::geo::checks::{PeerSums, ReplicaSum};
use skein_api::geo::document::Share;
use skein_cell::step_deadline;
use skein_cohort::Cohort;
use skein_model::{Order, Pick, Slice, TxClock, Window};
use skein_storage::rows::{ChunkBudget, ScanPosition, ScanSpec};
use std::collections::BTreeMap;

impl Geo {
    /// Checksums all of a group's rows in this peer's replicas, as of a timestamp. Without a
    /// timestamp, reads no rows and returns only the current timestamp and the cohorts.
    pub fn sum_replicas<'a>(
        &'a self,
        name: &'a str,
        at: Option<TxClock>,
    ) -> BoxFuture<'a, Result<PeerSums, GeoError>> {
        Box::pin(async move {
            self.refresh(step_deadline()).await?;
            let (group, state) = (self.group(name)?, self.state());
            let (slices, replicas) = (self.slices(step_deadline()).await?, self.monitor().replicas());
            if state.resharding.is_some() {
                return Err(GeoError::Refused("The cell is being resharded. Try again afterwards".into()));
            }
            let time = match at {
                Some(at) => self.await_timestamp(at, step_deadline()).await.map(|_| at)?,
                None => self.present_cut().await?,
            };
            let (cell, host) = (self.cell(), self.host());
            let mut sums = PeerSums { cell, host, at: time.0, cohorts: Vec::new(), replicas: Vec::new() };
            for (position, slice) in slices.into_iter().enumerate() {
                let id = state.cohorts.get(position).ok_or(GeoError::Changed)?.group;
                sums.cohorts.push((id, state.wanted_replicas(position).iter().map(|it| it.host).collect()));
                let Some(local @ (_, replica)) = replicas.iter().find(|it| it.0 == id && at.is_some()) else {
                    continue;
                };
                if !self.monitor().await_closed(local, time, step_deadline()).await {
                    return Err(GeoError::Unfinished(format!(
                        "This peer's replica of cohort {id} has not reached timestamp {time}; see `skein \
                         status`"
                    )));
                }
                let mut ranges = BTreeMap::new();
                for share in group.ranges.iter().map(|range| &range.share) {
                    ranges.insert(share.to_string(), self.sum_share(replica, slice, share, time).await?);
                }
                sums.replicas.push((id, ranges));
            }
            Ok(sums)
        })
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
                if let Some(hash) = hashing.see(&row.key, origin, row.value.as_ref(), row.info.ttl).hash {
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
