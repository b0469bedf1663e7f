//! The live phase of a watch: long-polls each cohort for recent changes, and merges them by
//! timestamp.
//!
//! Each cohort's chunk may end with a value of any size. If the watch already holds a large value,
//! it *defers* the next: it drops the value, and reads it again when the row is next in order.

use super::HELD_BYTES;
use super::catch_up::bytes_of;
use crate::cell::scans::meter::MemoryMeter;
use crate::peer::follower_reads::{FollowerReadDemand, shows};
use crate::peer::routing::router::{HOLD_MAX, Router, unexpected};
use crate::peer::routing::routes::Place;
use crate::rules::wire::{RowRequest, RowResponse};
use skein_cohort::{Changes, ChangesAt, RequestError, Watched};
use skein_model::TxClock;
use skein_model::planted::{self, Bug};
use skein_storage::rows::{ChunkBudget, ScanRow};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The maximum number of rows in a chunk.
const CHUNK_ROWS: usize = 512;
/// The minimum and maximum chunk sizes.
const CHUNK_BYTES: std::ops::RangeInclusive<usize> = 4 << 10..=64 << 10;
/// The total size of the values beyond the chunk size that a watch holds, unless there is only one.
const LARGE_BYTES_MAX: usize = 1 << 20;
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
    pub(super) meter: MemoryMeter,
}

/// The chunk size of a watch that reads from this many cohorts.
fn chunk_bytes(streams: usize) -> usize {
    (HELD_BYTES / streams.max(1)).clamp(*CHUNK_BYTES.start(), *CHUNK_BYTES.end())
}

/// Charges the value of a chunk's last row to the meter if it is large, or else drops it. Returns
/// whether the value was dropped.
fn charge_or_defer(meter: &MemoryMeter, rows: &mut [ScanRow], chunk_bytes: usize) -> bool {
    let Some(row) = rows.last_mut() else { return false };
    let Some(mut value) = row.value.take_if(|value| chunk_bytes < value.bytes.len()) else { return false };
    if let Some(bytes) = meter.count_within(value.bytes, LARGE_BYTES_MAX) {
        value.bytes = bytes;
        row.value = Some(value);
    }
    row.value.is_none()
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
        let bytes = chunk_bytes(streams);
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

    /// Reads the value that was dropped from a row.
    async fn read_deferred(&self, place: &Place, row: &mut ScanRow) -> Result<(), RequestError> {
        let place = self.router.place_again(place)?;
        let request =
            RowRequest::Read { table: self.watched.table, key: row.key.clone(), at: Some(row.time) };
        match self.router.ask(&place, request, None, Instant::now() + TIMEOUT, None).await? {
            RowResponse::Read { time, value: Some(value), .. } if time == row.time => {
                row.value = Some(value);
                Ok(())
            }
            RowResponse::Read { .. } => Err(RequestError::Gone { oldest: row.time }),
            other => Err(unexpected(&other)),
        }
    }

    /// Ends the watch, unless reading from `place` may succeed after this error.
    fn check_transient(&self, place: &Place, error: RequestError) -> Result<(), Moved> {
        if let RequestError::Gone { .. } | RequestError::TableDropped { .. } = error {
            return Err(Moved::Failed(error));
        }
        self.router.place_again(place).map_err(Moved::Failed)?;
        tracing::debug!(group = %place.group, %error, "cannot fetch changes; retrying");
        Ok(())
    }
}

/// The stream of changes from one cohort.
struct CohortStream {
    place: Place,
    /// Rows that can be returned. They are complete up to `upto`.
    rows: VecDeque<ScanRow>,
    upto: ChangesAt,
    pulling: bool,
    /// Whether the value of the last row was dropped.
    ends_deferred: bool,
}

impl CohortStream {
    /// Whether the first row's value must be read before the row can be returned.
    fn begins_deferred(&self) -> bool {
        self.ends_deferred && self.rows.len() == 1
    }

    /// The timestamp up to which all changes have been returned.
    fn closed(&self) -> TxClock {
        self.rows.front().map_or(self.upto.whole(), |row| row.time.prev())
    }
}

/// The response of one cohort.
struct Pulled {
    stream: usize,
    changes: Result<Changes, RequestError>,
    ends_deferred: bool,
}

/// Merges changes from several cohorts in timestamp order.
pub(super) struct Live {
    pull: Pull,
    streams: Vec<CohortStream>,
    /// The polls run as tasks, so that they drop large values even while the client is not reading.
    pulls: JoinSet<Pulled>,
}

impl Live {
    pub(super) fn new(pull: Pull, places: &[Place], at: ChangesAt) -> Live {
        let stream = |place: &Place| CohortStream {
            place: place.clone(),
            rows: VecDeque::new(),
            upto: at.clone(),
            pulling: false,
            ends_deferred: false,
        };
        Live { pull, streams: places.iter().map(stream).collect(), pulls: JoinSet::new() }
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
        if let Some(at) = next_deferred(&self.streams) {
            let CohortStream { place, rows, ends_deferred, .. } = &mut self.streams[at];
            match self.pull.read_deferred(place, &mut rows[0]).await {
                Ok(()) => *ends_deferred = false,
                Err(error) => {
                    self.pull.check_transient(place, error)?;
                    tokio::time::sleep(RETRY).await;
                }
            }
            return Ok(());
        }
        for at in 0..self.streams.len() {
            if self.streams[at].rows.is_empty() && !self.streams[at].pulling {
                self.start_pull(at, None);
            }
        }
        let Pulled { stream: at, changes, ends_deferred } = match self.pulls.join_next().await {
            Some(Ok(pulled)) => pulled,
            Some(Err(error)) => {
                let detail = format!("read changes: {error}");
                return Err(Moved::Failed(RequestError::Unreachable { detail }));
            }
            None => return Ok(()),
        };
        let stream = &mut self.streams[at];
        stream.pulling = false;
        match changes {
            Ok(Changes::Written { rows, upto }) => {
                (stream.rows, stream.ends_deferred) = (rows.into(), ends_deferred);
                stream.upto = stream.upto.clone().max(upto);
            }
            Ok(Changes::Forgotten { .. }) => return Err(Moved::Forgotten),
            Err(error) => {
                self.pull.check_transient(&stream.place, error)?;
                self.start_pull(at, Some(RETRY));
            }
        }
        Ok(())
    }

    fn start_pull(&mut self, at: usize, delay: Option<Duration>) {
        let count = self.streams.len();
        // Use the maximum long-poll duration if there is only one cohort, because the wait cannot
        // then delay rows from other cohorts.
        let hold = if count == 1 { HOLD_MAX } else { HOLD };
        let (stream, meter) = (&mut self.streams[at], self.pull.meter.clone());
        stream.pulling = true;
        let pull = Box::pin(self.pull.clone().once(stream.place.clone(), stream.upto.clone(), count, hold));
        self.pulls.spawn(async move {
            if let Some(delay) = delay {
                tokio::time::sleep(delay).await;
            }
            let mut changes = pull.await;
            let ends_deferred = match &mut changes {
                Ok(Changes::Written { rows, .. }) => charge_or_defer(&meter, rows, chunk_bytes(count)),
                _ => false,
            };
            Pulled { stream: at, changes, ends_deferred }
        });
    }
}

/// The stream whose first row is next, if no cohort can still deliver an earlier change.
fn next_stream(streams: &[CohortStream]) -> Option<usize> {
    let bound = streams.iter().filter(|it| it.rows.is_empty()).map(|it| it.upto.time).min();
    let firsts = streams.iter().enumerate().filter_map(|(at, it)| Some((order(it.rows.front()?), at)));
    let ((time, _), at) = firsts.min()?;
    bound.is_none_or(|bound| time <= bound).then_some(at)
}

/// Like [`next_stream`], but only if that row's value must be read first.
fn next_deferred(streams: &[CohortStream]) -> Option<usize> {
    next_stream(streams).filter(|at| streams[*at].begins_deferred())
}

fn closed(streams: &[CohortStream]) -> Option<TxClock> {
    let is_within_transaction = |stream: &CohortStream| stream.rows.is_empty() && stream.upto.key.is_some();
    if streams.iter().any(is_within_transaction) || next_deferred(streams).is_some() {
        return None;
    }
    let closed = streams.iter().map(CohortStream::closed);
    if planted::is(Bug::HastyClose) { closed.max() } else { closed.min() }
}

fn take_merged(streams: &mut [CohortStream], budget: ChunkBudget) -> Vec<ScanRow> {
    let (mut out, mut bytes) = (Vec::new(), 0);
    while out.len() < budget.rows
        && bytes < budget.bytes
        && let Some(at) = next_stream(streams).filter(|at| !streams[*at].begins_deferred())
        && let Some(row) = streams[at].rows.pop_front()
    {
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
        let rows = times.iter().map(row).collect();
        CohortStream { place: place(), rows, upto, pulling: false, ends_deferred: false }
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
    fn a_deferred_value_holds_back_later_rows_and_the_closed_timestamp() {
        let deferred = CohortStream { ends_deferred: true, ..stream(&[4, 7], after(9)) };
        let mut streams = [stream(&[7, 8], after(9)), deferred];
        assert_eq!(taken(&mut streams, 9), [4, 7]);
        assert_eq!((next_deferred(&streams), closed(&streams)), (Some(1), None));
        streams[1].ends_deferred = false;
        assert_eq!(taken(&mut streams, 9), [7, 8]);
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
