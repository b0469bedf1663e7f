//! The live phase of a watch: long-polls each cohort for recent changes, and merges them by
//! timestamp.

use super::HELD_BYTES;
use super::catch_up::bytes_of;
use crate::peer::follower_reads::{FollowerReadDemand, shows};
use crate::peer::routing::router::{HOLD_MAX, Router, unexpected};
use crate::peer::routing::routes::Place;
use crate::rules::wire::{RowRequest, RowResponse};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use skein_cohort::{Changes, ChangesAt, RequestError, Watched};
use skein_model::TxClock;
use skein_model::planted::{self, Bug};
use skein_storage::rows::{ChunkBudget, ScanRow};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of rows in a chunk.
const CHUNK_ROWS: usize = 512;
/// The minimum and maximum chunk sizes.
const CHUNK_BYTES: std::ops::RangeInclusive<usize> = 4 << 10..=64 << 10;
/// How long an idle cohort may delay rows from other cohorts.
const HOLD: Duration = Duration::from_millis(100);
/// The time allowed for a leader's response, in addition to the long-poll duration.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before retrying an unresponsive cohort.
const RETRY: Duration = Duration::from_millis(200);
/// A follower that is staler than this is skipped, because its leader may have newer changes.
const FRESH: Duration = Duration::from_secs(3);

/// Why the watch cannot continue following changes.
#[derive(Debug)]
pub(super) enum Moved {
    /// The next changes are no longer in a cohort's buffer.
    Forgotten,
    /// The changes cannot be read.
    Failed(RequestError),
}

/// Reads recent changes from cohorts.
#[derive(Clone)]
pub(super) struct Pull {
    pub(super) router: Router,
    pub(super) read_demand: FollowerReadDemand,
    pub(super) watched: Watched,
}

impl Pull {
    /// Reads changes from this peer's replica if it is up to date, and otherwise from the leader.
    /// Waits up to `hold` for a change.
    pub(super) async fn once(
        self,
        place: Place,
        at: ChangesAt,
        streams: usize,
        hold: Duration,
    ) -> Result<Changes, RequestError> {
        let bytes = (HELD_BYTES / streams.max(1)).clamp(*CHUNK_BYTES.start(), *CHUNK_BYTES.end());
        let budget = ChunkBudget { rows: CHUNK_ROWS, bytes };
        let watched = Watched { slice: place.slice, ..self.watched };
        if let Some(replica) = self.router.replica(place.group) {
            let leading = replica.leader().borrow().leading;
            if !leading {
                self.read_demand.note(place.group);
            }
            let closed = replica.closed();
            if leading || (at.whole() <= closed && shows(&replica, closed, FRESH)) {
                match replica.changes(&watched, at.clone(), budget, Instant::now() + hold).await {
                    Ok(changes) => return Ok(changes),
                    Err(error @ (RequestError::Gone { .. } | RequestError::TableDropped { .. })) => {
                        return Err(error);
                    }
                    // Ignore the local error, and fall back to the leader.
                    Err(_) => {}
                }
            }
        }
        let place = self.router.place_again(&place)?;
        let request = RowRequest::Changes {
            watched,
            at,
            rows: CHUNK_ROWS as u32,
            bytes: u32::try_from(bytes).unwrap_or(u32::MAX),
            hold: hold.min(HOLD_MAX),
        };
        match self.router.ask(&place, request, None, Instant::now() + hold + TIMEOUT, None).await? {
            RowResponse::Changed { rows, upto } => {
                Ok(Changes::Written { rows: rows.into_iter().map(Into::into).collect(), upto })
            }
            RowResponse::Forgotten { floor } => Ok(Changes::Forgotten { floor }),
            other => Err(unexpected(&other)),
        }
    }
}

/// The stream of changes from one cohort.
struct CohortStream {
    place: Place,
    /// Rows that can be returned. They are complete up to `upto`.
    rows: VecDeque<ScanRow>,
    upto: ChangesAt,
    pulling: bool,
}

impl CohortStream {
    /// The timestamp up to which all changes have been returned.
    fn closed(&self) -> TxClock {
        self.rows.front().map_or(self.upto.whole(), |row| row.time.prev())
    }
}

type Pulled = (usize, Result<Changes, RequestError>);

/// Merges changes from several cohorts in timestamp order.
pub(super) struct Live {
    pull: Pull,
    streams: Vec<CohortStream>,
    pulls: FuturesUnordered<BoxFuture<'static, Pulled>>,
}

impl Live {
    pub(super) fn new(pull: Pull, places: &[Place], at: ChangesAt) -> Live {
        let stream = |place: &Place| CohortStream {
            place: place.clone(),
            rows: VecDeque::new(),
            upto: at.clone(),
            pulling: false,
        };
        Live { pull, streams: places.iter().map(stream).collect(), pulls: FuturesUnordered::new() }
    }

    /// Removes and returns buffered rows in timestamp order, up to the given limits. A row is
    /// returned only when no cohort can still deliver an earlier change.
    pub(super) fn take(&mut self, rows_max: usize, bytes_max: usize) -> Vec<ScanRow> {
        take_merged(&mut self.streams, ChunkBudget { rows: rows_max.max(1), bytes: bytes_max.max(1) })
    }

    /// Returns a timestamp such that all changes up to it, and no later changes, have been
    /// delivered. Call this once `Live::take` returns no more rows. Returns `None` if a transaction
    /// may have been only partly delivered.
    pub(super) fn closed(&self) -> Option<TxClock> {
        closed(&self.streams)
    }

    /// Waits for more changes from any cohort. Cancel safe.
    pub(super) async fn more(&mut self) -> Result<(), Moved> {
        let count = self.streams.len();
        // Use the maximum long-poll duration if there is only one cohort, because the wait cannot
        // then delay rows from other cohorts.
        let hold = if count == 1 { HOLD_MAX } else { HOLD };
        for (at, stream) in self.streams.iter_mut().enumerate() {
            if stream.rows.is_empty() && !stream.pulling {
                stream.pulling = true;
                let pull = self.pull.clone().once(stream.place.clone(), stream.upto.clone(), count, hold);
                self.pulls.push(Box::pin(async move { (at, pull.await) }));
            }
        }
        let Some((at, pulled)) = self.pulls.next().await else { return Ok(()) };
        let Some(stream) = self.streams.get_mut(at) else { return Ok(()) };
        stream.pulling = false;
        match pulled {
            Ok(Changes::Written { rows, upto }) => {
                stream.rows = rows.into();
                stream.upto = stream.upto.clone().max(upto);
                Ok(())
            }
            Ok(Changes::Forgotten { .. }) => Err(Moved::Forgotten),
            Err(error @ (RequestError::Gone { .. } | RequestError::TableDropped { .. })) => {
                Err(Moved::Failed(error))
            }
            Err(error) => {
                if let Err(error) = self.pull.router.place_again(&stream.place) {
                    return Err(Moved::Failed(error));
                }
                tracing::debug!(group = %stream.place.group, %error, "cannot fetch changes; retrying");
                stream.pulling = true;
                let pull = self.pull.clone().once(stream.place.clone(), stream.upto.clone(), count, hold);
                self.pulls.push(Box::pin(async move {
                    tokio::time::sleep(RETRY).await;
                    (at, pull.await)
                }));
                Ok(())
            }
        }
    }
}

fn closed(streams: &[CohortStream]) -> Option<TxClock> {
    if streams.iter().any(|stream| stream.rows.is_empty() && stream.upto.key.is_some()) {
        return None;
    }
    let closed = streams.iter().map(CohortStream::closed);
    if planted::is(Bug::HastyClose) { closed.max() } else { closed.min() }
}

fn take_merged(streams: &mut [CohortStream], budget: ChunkBudget) -> Vec<ScanRow> {
    let (mut out, mut bytes) = (Vec::new(), 0);
    while out.len() < budget.rows && bytes < budget.bytes {
        let bound = streams.iter().filter(|it| it.rows.is_empty()).map(|it| it.upto.time).min();
        let first = streams
            .iter_mut()
            .filter(|it| !it.rows.is_empty())
            .min_by(|a, b| a.rows.front().map(order).cmp(&b.rows.front().map(order)));
        let Some(first) = first else { break };
        let next = first.rows.pop_front_if(|row| bound.is_none_or(|bound| row.time <= bound));
        let Some(row) = next else { break };
        bytes += bytes_of(&row);
        out.push(row);
    }
    out
}

fn order(row: &ScanRow) -> (TxClock, &[u8]) {
    (row.time, &row.key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use skein_model::{RaftGroupId, Slice};

    fn stream(times: &[u64], upto: ChangesAt) -> CohortStream {
        let row = |time: &u64| ScanRow {
            key: Bytes::from(format!("{time}")),
            time: TxClock(*time),
            value: None,
            info: skein_model::VersionInfo::default(),
        };
        CohortStream { place: place(), rows: times.iter().map(row).collect(), upto, pulling: false }
    }

    fn place() -> Place {
        Place { group: RaftGroupId::FIRST, hosts: Vec::new(), slice: Slice::ALL, ahead: false }
    }

    fn taken(streams: &mut [CohortStream], rows: usize) -> Vec<u64> {
        let budget = ChunkBudget { rows, bytes: 1 << 20 };
        take_merged(streams, budget).into_iter().map(|row| row.time.0).collect()
    }

    fn after(time: u64) -> ChangesAt {
        ChangesAt::after(TxClock(time))
    }

    #[test]
    fn rows_come_in_the_order_of_time_and_none_before_all_earlier_ones_are_known() {
        let mut streams = [stream(&[3, 8, 12], after(12)), stream(&[5, 7], after(9)), stream(&[], after(10))];
        assert_eq!(taken(&mut streams, 3), [3, 5, 7]);
        // The second stream may have more rows after timestamp 9.
        assert_eq!(taken(&mut streams, 9), [8]);
        assert!(taken(&mut streams, 9).is_empty());
        assert_eq!(closed(&streams), Some(TxClock(9)));
        streams[1].upto = after(30);
        streams[2].upto = after(12);
        assert_eq!(taken(&mut streams, 9), [12]);
    }

    #[test]
    fn no_time_is_closed_in_the_midst_of_a_transaction() {
        let middle = ChangesAt { time: TxClock(7), key: Some(Bytes::from_static(b"7")) };
        let mut streams = [stream(&[5, 7], middle), stream(&[6, 9], after(9))];
        assert_eq!(taken(&mut streams, 9), [5, 6, 7]);
        assert_eq!(
            closed(&streams),
            None,
            "a row of 7 was taken, so 6 is not the end; there may be more of 7"
        );
        streams[0].upto = after(7);
        assert_eq!(closed(&streams), Some(TxClock(7)));
    }
}
