//! Watches (change feeds): an unbounded stream of the writes to a table or a key range, in
//! timestamp order, from a given timestamp on.
//!
//! A watcher first receives the versions in the stored history after its start timestamp, in one
//! pass over the rows (`catch_up`), with the oldest version of each row first. It then follows new
//! writes (`live`) by reading recent changes from each cohort and merging them by timestamp. A
//! replica buffers recent changes while there are watchers (`cohort/src/replica/recent.rs`). If a
//! cohort's buffer does not reach back far enough, the watch makes another pass over the history.
//!
//! **No gaps and no duplicates.** The watcher periodically receives a *closed* timestamp. By then
//! it has received every version at or before that timestamp and none after it, and no more will be
//! written at or before it. A client that resumes from a closed timestamp, through any peer, misses
//! nothing and receives nothing twice. Only whole transactions appear between two closed
//! timestamps.
//!
//! **Memory.** Nothing more is fetched while the client is not reading. The watch buffers one chunk
//! per cohort, totalling [`HELD_BYTES`], plus the rows in `catch_up` during a pass. Larger values
//! are charged to the watch's meter, or are read only when they are next.

use crate::cell::Cell;
use crate::cell::scans::cohort_rows::CohortRows;
use crate::cell::scans::meter::MemoryMeter;
use crate::peer::follower_reads::FollowerReadDemand;
use crate::peer::routing::router::{Router, unexpected};
use crate::peer::routing::routes::Place;
use crate::peer::state::PeerState;
use crate::rules::wire::{RowRequest, RowResponse};
use bytes::Bytes;
use catch_up::CatchUp;
use futures_util::future::{BoxFuture, join_all};
use live::{Live, Moved, Pull};
use skein_cohort::{Changes, ChangesAt, RequestError, Watched};
use skein_model::probe::{self, Probe};
use skein_model::{KeyRange, Order, Pick, Slice, TableId, TxClock, Window};
use skein_storage::rows::{ScanRow, ScanSpec};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

mod catch_up;
mod live;

/// The total chunk memory across all cohorts while a watcher is following new writes.
pub(crate) const HELD_BYTES: usize = 128 << 10;
/// The maximum interval between closed timestamp events, provided that the timestamp has advanced.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// The timeout for choosing the end timestamp of a pass over the history.
const SETTLE_WITHIN: Duration = Duration::from_secs(10);
/// The interval at which to check whether a timestamp is closed.
const LOOK_AGAIN: Duration = Duration::from_millis(10);
/// The delay before another pass, if the previous pass did not catch up with the buffered changes.
const PASS_PAUSE: Duration = Duration::from_millis(500);

/// The rows and versions to watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchRequest {
    /// The table.
    pub table: TableId,
    /// Watch versions after this timestamp; `None` means now. With timestamp zero, the watch starts
    /// with all versions that the table still has, for example to make a copy.
    pub since: Option<TxClock>,
    /// First key, inclusive; empty for the start of the table.
    pub key: Bytes,
    /// The end key (exclusive).
    pub end: Option<Bytes>,
    /// The slice of the table.
    pub slice: Slice,
}

/// An event delivered by a watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchEvent {
    /// A batch of versions. The versions of each row are in timestamp order.
    Rows(Vec<ScanRow>),
    /// All versions at or before this timestamp have been returned, and none after it.
    Closed(TxClock),
}

/// A running watch. Dropping it ends the watch.
pub struct Watch {
    source: WatchSource,
    /// The peer that records the timestamps of the returned versions.
    peer: Weak<PeerState>,
    /// The last returned closed timestamp.
    closed: Option<TxClock>,
    /// When `closed` was returned.
    said: Instant,
    /// Whether any versions have been returned since `closed`.
    rows_since: bool,
    stage: Stage,
    /// Whether the last pass failed to catch up with the buffered changes.
    pass_again: bool,
    /// Set by [`Watch::end_at_erasures`].
    erasures_of: Option<Cell>,
    /// The timestamp after which the current pass must report all deletions.
    passing_since: TxClock,
    _count: Counted,
}

enum Stage {
    Passing(Box<CatchUp>),
    Following(Box<Live>),
}

/// The cohorts from which a watch reads its rows.
#[derive(Clone)]
pub(crate) struct WatchSource {
    router: Router,
    read_demand: FollowerReadDemand,
    /// The cohorts, each with its watched rows.
    at: Vec<Place>,
    watched: Watched,
    /// A watch from timestamp zero omits the versions that were no longer current at this time.
    floor: TxClock,
    meter: MemoryMeter,
}

impl WatchSource {
    /// Reads each cohort's history: for rows before `end`, the versions after `since` and up to
    /// `until`. If `all` is set, fails when any of these versions may have been removed.
    fn history(
        &self,
        end: Option<Bytes>,
        since: TxClock,
        until: TxClock,
        all: bool,
    ) -> Result<Vec<CohortRows>, RequestError> {
        let spec = ScanSpec {
            table: self.watched.table,
            window: Window { pick: Pick::Between, since, until },
            slice: self.watched.slice,
            end,
            order: Order::Ascending,
            keys_only: false,
        };
        let places = self.places()?;
        let rows = |place| {
            CohortRows::history(self.router.clone(), self.read_demand.clone(), place, spec.clone(), all)
        };
        Ok(places.into_iter().map(rows).collect())
    }

    fn places(&self) -> Result<Vec<Place>, RequestError> {
        self.at.iter().map(|place| self.router.place_again(place)).collect()
    }

    /// Asks all leaders to promise that every subsequent write in their cohorts will get a
    /// timestamp later than a single, common timestamp close to the current time.
    async fn settle(&self, deadline: Instant) -> Result<TxClock, RequestError> {
        let places = self.places()?;
        let promise = |place, at| async move {
            match self.router.ask(place, RowRequest::Promise(at, place.slice), None, deadline, None).await? {
                RowResponse::Promised(time) => Ok(time),
                other => Err(unexpected(&other)),
            }
        };
        let promised = join_all(places.iter().map(|place| promise(place, None))).await;
        let promised: Vec<TxClock> = promised.into_iter().collect::<Result<_, _>>()?;
        let until = promised.iter().copied().max().unwrap_or_default();
        let behind = places.iter().zip(promised).filter(|(_, promised)| *promised < until);
        for promised in join_all(behind.map(|(place, _)| promise(place, Some(until)))).await {
            promised?;
        }
        Ok(until)
    }

    /// Waits until no undecided write can get a timestamp at or before `at`. A multi-cohort
    /// transaction gets its timestamp before it is decided.
    async fn reach(&self, at: TxClock, deadline: Instant) -> Result<(), RequestError> {
        let from = ChangesAt::after(at);
        let reached = self.places()?.into_iter().map(|place| {
            let (pulls, from) = (self.pulls(), from.clone());
            async move {
                let began = Instant::now();
                let late = || RequestError::TimedOut { waited: began.elapsed() };
                loop {
                    let pull = pulls.clone().once(place.clone(), from.clone(), 1, Duration::ZERO);
                    match tokio::time::timeout_at(deadline, pull).await.map_err(|_| late())?? {
                        // The closed timestamp has not advanced yet, so keep waiting.
                        Changes::Written { upto, .. } if upto == from => {}
                        Changes::Written { .. } | Changes::Forgotten { .. } => return Ok(()),
                    }
                    if deadline <= Instant::now() {
                        return Err(late());
                    }
                    tokio::time::sleep(LOOK_AGAIN).await;
                }
            }
        });
        join_all(reached).await.into_iter().collect()
    }

    fn pulls(&self) -> Pull {
        Pull {
            router: self.router.clone(),
            read_demand: self.read_demand.clone(),
            watched: self.watched.clone(),
            meter: self.meter.clone(),
        }
    }

    /// Restricts the change reader to rows before `end`.
    fn pulls_before(&self, end: Bytes) -> Pull {
        let pulls = self.pulls();
        Pull { watched: Watched { end: Some(end), ..pulls.watched }, ..pulls }
    }

    async fn pass(&self, since: TxClock, deadline: Instant) -> Result<Box<CatchUp>, RequestError> {
        metrics::counter!("skein_watch_passes_total").increment(1);
        let mut pass = Box::new(CatchUp::new(self.clone(), since));
        pass.settle(deadline).await?;
        Ok(pass)
    }

    fn follow(&self, from: TxClock) -> Box<Live> {
        Box::new(Live::new(self.pulls(), &self.at, ChangesAt::after(from)))
    }
}

impl Cell {
    /// Starts a watch.
    ///
    /// # Errors
    ///
    /// [`RequestError::Gone`] if versions after `since` may already be gone, unless `since` is
    /// zero. Other errors if the cohorts' leaders cannot be reached.
    pub fn watch(
        &self,
        request: WatchRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Watch, RequestError>> {
        self.watch_as_granted(request, TxClock::ZERO, deadline)
    }

    /// Like [`Cell::watch`], but a watch from timestamp zero omits the versions that were no longer
    /// current at `floor`. Any other `since` must not precede `floor`.
    pub fn watch_as_granted(
        &self,
        request: WatchRequest,
        floor: TxClock,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Watch, RequestError>> {
        Box::pin(async move {
            let WatchRequest { table, since, key, end, slice } = request;
            let slice = slice.within(table, &key, end.as_deref());
            let deadline = self.await_timestamp(since.unwrap_or_default(), deadline).await?;
            let router = self.peer.router.clone();
            let routes = router.routes(deadline).await?;
            routes.check_on_disk(table)?;
            let at = router.places_of_slices(&routes, slice)?;
            let watched = Watched { table, key, end, slice };
            let source = WatchSource {
                router,
                read_demand: self.peer.read_demand.clone(),
                at,
                watched,
                floor,
                meter: MemoryMeter::default(),
            };
            let (since, stage, closed) = match since {
                None => {
                    let now = source.settle(deadline).await?;
                    source.reach(now, deadline).await?;
                    (now, Stage::Following(source.follow(now)), None)
                }
                Some(since) => (since, source.first(since, deadline).await?, Some(since)),
            };
            let said = Instant::now();
            let _count = Counted::new();
            // A watch from timestamp zero has seen no rows that were erased before it began.
            let passing_since = if since == TxClock::ZERO { self.current_time() } else { since };
            let mut watch = Watch {
                source,
                peer: Arc::downgrade(&self.peer),
                closed,
                said,
                rows_since: false,
                stage,
                pass_again: false,
                erasures_of: None,
                passing_since,
                _count,
            };
            if watch.closed.is_none() {
                // Emit the first closed timestamp immediately, so that the client knows from which
                // point it will receive every write.
                watch.closed = Some(since.prev());
                watch.rows_since = true;
            }
            Ok(watch)
        })
    }
}

impl WatchSource {
    /// Starts the watch after `since`, from the buffered changes if they reach back far enough, and
    /// otherwise with a pass over the history.
    async fn first(&self, since: TxClock, deadline: Instant) -> Result<Stage, RequestError> {
        let pulls = self.pulls();
        let first = self.at.iter().map(|place| {
            let at = ChangesAt::after(since);
            async {
                let pull = pulls.clone().once(place.clone(), at, 1, Duration::ZERO);
                // Drop the rows now, because each cohort may have returned a large value.
                let is_buffered = async { Ok(matches!(pull.await?, Changes::Written { .. })) };
                tokio::time::timeout_at(deadline, is_buffered).await
            }
        });
        // Only a pass can omit the versions before the floor.
        let (began, mut remembered) = (Instant::now(), self.floor <= since);
        for changes in join_all(first).await {
            match changes {
                // A watch from timestamp zero needs only the versions that still exist.
                Ok(Err(RequestError::Gone { .. })) if since == TxClock::ZERO => remembered = false,
                Ok(changes) => remembered &= changes?,
                Err(_) => return Err(RequestError::TimedOut { waited: began.elapsed() }),
            }
        }
        Ok(match remembered {
            true => Stage::Following(self.follow(since)),
            false => Stage::Passing(self.pass(since, deadline).await?),
        })
    }
}

impl Watch {
    /// The meter that accounts for the watch's large values. If the meter has a permit and the
    /// values exceed the budget, [`Watch::next`] returns [`RequestError::Overloaded`].
    pub fn meter(&self) -> &MemoryMeter {
        &self.source.meter
    }

    /// Makes the watch fail with [`RequestError::Gone`] instead of omitting the deletion of rows
    /// that were erased. Only a watch that is up to date receives those deletions.
    pub async fn end_at_erasures(mut self, cell: &Cell) -> Result<Watch, RequestError> {
        self.erasures_of = Some(cell.clone());
        if matches!(self.stage, Stage::Passing(_)) {
            self.check_erasures(TxClock::MAX).await?;
        }
        Ok(self)
    }

    /// Fails if the current pass, up to this timestamp, has omitted an erasure.
    async fn check_erasures(&mut self, until: TxClock) -> Result<(), RequestError> {
        let Some(cell) = &self.erasures_of else { return Ok(()) };
        let Watched { table, key, end, .. } = &self.source.watched;
        let watched = KeyRange { start: key.clone(), end: end.clone() };
        let erasures = cell.erasures_since(self.passing_since, Instant::now() + SETTLE_WITHIN).await?;
        let omitted = erasures.iter().rfind(|erasure| {
            erasure.time <= until
                && erasure.ranges.iter().any(|(of, keys)| of == table && keys.overlaps(&watched))
        });
        omitted.map_or(Ok(()), |erasure| Err(RequestError::Gone { oldest: erasure.time }))
    }

    /// Waits for the next event. Returns at most `rows_max` versions, and about `bytes_max` bytes.
    ///
    /// Cancel safe.
    ///
    /// # Errors
    ///
    /// [`RequestError::Gone`] if the client was so slow, or a pass took so long, that the required
    /// history is gone. Other errors if the cell's cohorts have changed or cannot be reached. The
    /// client can start a new watch from the last closed timestamp.
    pub fn next(
        &mut self,
        rows_max: usize,
        bytes_max: usize,
    ) -> BoxFuture<'_, Result<WatchEvent, RequestError>> {
        Box::pin(async move {
            let event = self.next_event(rows_max, bytes_max).await?;
            if let WatchEvent::Rows(rows) = &event
                && let Some(peer) = self.peer.upgrade()
            {
                peer.issued.note(rows.iter().map(|row| row.time).max().unwrap_or_default());
            }
            Ok(event)
        })
    }

    async fn next_event(&mut self, rows_max: usize, bytes_max: usize) -> Result<WatchEvent, RequestError> {
        loop {
            match &mut self.stage {
                Stage::Passing(pass) => {
                    let rows = pass.next(rows_max, bytes_max).await?;
                    if !rows.is_empty() {
                        self.rows_since = true;
                        return Ok(WatchEvent::Rows(rows));
                    }
                    let until = pass.until();
                    self.check_erasures(until).await?;
                    self.stage = Stage::Following(self.source.follow(until));
                    return Ok(self.close(until));
                }
                Stage::Following(live) => {
                    let rows = live.take(rows_max, bytes_max);
                    if !rows.is_empty() {
                        self.rows_since = true;
                        self.pass_again = false;
                        return Ok(WatchEvent::Rows(rows));
                    }
                    let closed = live.closed();
                    let due = self.rows_since || self.said + HEARTBEAT <= Instant::now();
                    if let Some(closed) = closed.filter(|closed| due && self.closed < Some(*closed)) {
                        return Ok(self.close(closed));
                    }
                    match live.more().await {
                        Ok(()) => {}
                        Err(Moved::Forgotten) => {
                            probe::reached(Probe::WatcherBehind);
                            let Some(from) = closed else {
                                // Part of a transaction has already been delivered. Fail, because a
                                // catch-up scan would deliver those rows again.
                                return Err(RequestError::Overloaded {
                                    detail: "the requested changes are no longer in memory".into(),
                                    retry_after: HEARTBEAT,
                                });
                            };
                            if std::mem::replace(&mut self.pass_again, true) {
                                tokio::time::sleep(PASS_PAUSE).await;
                            }
                            self.stage =
                                Stage::Passing(self.source.pass(from, Instant::now() + SETTLE_WITHIN).await?);
                            self.passing_since = from;
                            if self.closed < Some(from) {
                                return Ok(self.close(from));
                            }
                        }
                        Err(Moved::Failed(error)) => return Err(error),
                    }
                }
            }
        }
    }

    fn close(&mut self, time: TxClock) -> WatchEvent {
        self.closed = Some(time);
        self.said = Instant::now();
        self.rows_since = false;
        WatchEvent::Closed(time)
    }
}

/// Counts running watches in the metrics.
struct Counted;

impl Counted {
    fn new() -> Counted {
        metrics::gauge!("skein_watchers").increment(1.0);
        Counted
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        metrics::gauge!("skein_watchers").decrement(1.0);
    }
}
