//! The catch-up scan of a watch: a pass over the stored history. It returns the versions of each
//! row after a given timestamp, oldest first, until all rows are complete up to one timestamp.
//!
//! Reading a large table takes a long time, during which the table changes, so the pass proceeds in
//! steps of about a second. Each step chooses a timestamp and reads the next rows up to it. It then
//! brings the earlier rows up to the same timestamp, using the cohorts' buffers of recent changes
//! (`cohort/src/replica/recent.rs`). The cohorts therefore need to buffer changes for one step
//! only, however long the pass takes.
//!
//! If a cohort's buffer does not cover even one step, for example after a leader change, the pass
//! restarts from the first key and skips the versions that it has already returned.
//!
//! Scans return the newest version of a row first, so the versions of one row are kept until the
//! last one has arrived. If they exceed [`ROW_BYTES`], only the oldest are kept. The others are
//! read again later.

use super::{LOOK_AGAIN, SETTLE_WITHIN, WatchSource};
use crate::cell::scans::grant_filter::GrantFilter;
use crate::cell::scans::merge::{Merge, RowSource};
use crate::peer::routing::routes::Place;
use bytes::Bytes;
use skein_cohort::{Changes, ChangesAt, RequestError};
use skein_model::Order;
use skein_model::probe::{self, Probe};
use skein_model::{Slice, TableId, TxClock};
use skein_storage::rows::{ChunkBudget, ScanPosition, ScanRow};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// The memory limit for buffering one row's versions.
const ROW_BYTES: usize = 256 << 10;
/// The normal duration of a step. Steps shrink towards `STEP_MIN` if the cohorts' change buffers
/// cover less time.
const STEP: Duration = Duration::from_secs(1);
const STEP_MIN: Duration = Duration::from_millis(100);
/// The maximum number of key ranges whose progress is tracked separately. Each restart of the pass
/// adds at most two.
const AHEAD_MAX: usize = 256;
/// How long to wait for a cohort without a leader.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The delay before retrying an unresponsive cohort.
const RETRY: Duration = Duration::from_millis(200);

/// The delivery progress for a set of rows, per cohort slice.
#[derive(Debug, Clone)]
struct Delivered(Vec<(Slice, ChangesAt)>);

impl Delivered {
    /// The latest timestamp up to which every version of these rows has been returned.
    fn whole(&self) -> TxClock {
        self.0.iter().map(|(_, at)| at.whole()).min().unwrap_or_default()
    }

    fn has(&self, table: TableId, row: &ScanRow) -> bool {
        let version = ChangesAt { time: row.time, key: Some(row.key.clone()) };
        self.0.iter().any(|(slice, at)| version <= *at && slice.contains(table, &row.key))
    }
}

/// A key range that the catch-up scan has yet to read, with a record of which of its versions have
/// already been delivered.
struct Ahead {
    end: Option<Bytes>,
    delivered: Delivered,
}

/// The state of a catch-up scan.
pub(super) struct CatchUp {
    source: WatchSource,
    /// The ranges still to be read, in key order.
    ahead: VecDeque<Ahead>,
    /// The first key that is yet to be read.
    next: Bytes,
    /// For all rows before `next`, the versions up to this timestamp have been returned.
    until: TxClock,
    step: CatchUpStep,
    length: Duration,
    /// Rows that can be returned.
    ready: VecDeque<ScanRow>,
}

enum CatchUpStep {
    Settle,
    /// Reads the next rows of the history.
    Read(Box<HistoryRead>),
    /// Reads buffered changes to bring the rows from earlier steps up to this step's timestamp.
    Follow(Following),
}

struct Following {
    until: TxClock,
    /// Where the next step starts; `None` after the last row.
    next: Option<Bytes>,
    /// The cohorts, each with the current position in its buffer of recent changes.
    places: Vec<(Place, ChangesAt)>,
    /// When one of the cohorts stopped responding.
    silent: Option<Instant>,
}

impl CatchUp {
    /// Starts a pass over all watched rows, after `since`.
    pub(super) fn new(source: WatchSource, since: TxClock) -> CatchUp {
        let delivered =
            Delivered(source.at.iter().map(|place| (place.slice, ChangesAt::after(since))).collect());
        CatchUp {
            ahead: VecDeque::from([Ahead { end: source.watched.end.clone(), delivered }]),
            next: source.watched.key.clone(),
            source,
            until: since,
            step: CatchUpStep::Settle,
            length: STEP,
            ready: VecDeque::new(),
        }
    }

    /// Once the catch-up scan is complete, the timestamp up to which all versions have been
    /// returned.
    pub(super) fn until(&self) -> TxClock {
        self.until
    }

    /// Chooses the timestamp of the next step.
    pub(super) async fn settle(&mut self, deadline: Instant) -> Result<(), RequestError> {
        let until = self.source.settle(deadline).await?;
        if let Some(ahead) = self.ahead.front() {
            let until = until.max(self.until).max(ahead.delivered.whole());
            let end = Instant::now() + self.length;
            let reading = HistoryRead::new(&self.source, self.next.clone(), ahead, until, end)?;
            self.step = CatchUpStep::Read(Box::new(reading));
        }
        Ok(())
    }

    /// Returns the next row versions that fit in the budget. An empty result means that the
    /// catch-up scan is complete. This method is cancel safe, and may be retried after an error.
    pub(super) async fn next(&mut self, rows: usize, bytes: usize) -> Result<Vec<ScanRow>, RequestError> {
        let budget = ChunkBudget { rows: rows.max(1), bytes: bytes.max(1) };
        loop {
            if !self.ready.is_empty() {
                return Ok(take(&mut self.ready, budget));
            }
            match &mut self.step {
                CatchUpStep::Settle if self.ahead.is_empty() => return Ok(Vec::new()),
                CatchUpStep::Settle => self.settle(Instant::now() + SETTLE_WITHIN).await?,
                CatchUpStep::Read(reading) => match reading.next(&self.source, budget).await? {
                    Read::Rows(rows) => self.ready = rows,
                    Read::Upto(key) => {
                        let is_first = self.next == self.source.watched.key;
                        let from = ChangesAt::after(if is_first { reading.until } else { self.until });
                        let places = self.source.places()?.into_iter().map(|place| (place, from.clone()));
                        self.step = CatchUpStep::Follow(Following {
                            until: reading.until,
                            next: key,
                            places: places.collect(),
                            silent: None,
                        });
                    }
                },
                CatchUpStep::Follow(following) => match following.next(&self.source, &self.next).await? {
                    Followed::Rows(rows) => self.ready = rows,
                    Followed::All => {
                        self.until = following.until;
                        let next = following.next.take();
                        self.step = CatchUpStep::Settle;
                        self.pass_over(next);
                    }
                    Followed::Forgotten => {
                        probe::reached(Probe::WatcherBehind);
                        let delivered = Delivered(
                            following.places.iter().map(|(it, at)| (it.slice, at.clone())).collect(),
                        );
                        let (until, next) = (following.until, following.next.take());
                        self.step = CatchUpStep::Settle;
                        self.begin_again(delivered, until, next);
                        if AHEAD_MAX < self.ahead.len() {
                            return Err(RequestError::Overloaded {
                                detail: "rows are changing faster than the watch can send them".into(),
                                retry_after: TIMEOUT,
                            });
                        }
                    }
                },
            }
        }
    }

    /// Sets the start of the next step. `None` stands for the end of the current range.
    fn pass_over(&mut self, key: Option<Bytes>) {
        match key {
            Some(key) => self.next = key,
            None => {
                let done = self.ahead.pop_front();
                // If no range remains, the scan is complete and this key is unused.
                self.next = done.and_then(|it| it.end).unwrap_or_default();
            }
        }
    }

    /// Restarts the scan from the first key. `delivered` records what has been returned for the
    /// rows before the current step. The current step's rows are complete up to `until`, and `next`
    /// is the key at which the following step would have started.
    fn begin_again(&mut self, delivered: Delivered, until: TxClock, next: Option<Bytes>) {
        let begun = self.next.clone();
        self.pass_over(next);
        let end =
            (!self.ahead.is_empty()).then(|| self.next.clone()).or_else(|| self.source.watched.end.clone());
        let of_step =
            Delivered(delivered.0.iter().map(|(slice, _)| (*slice, ChangesAt::after(until))).collect());
        self.ahead.push_front(Ahead { end, delivered: of_step });
        self.ahead.push_front(Ahead { end: Some(begun), delivered });
        self.next = self.source.watched.key.clone();
        self.length = (self.length / 2).max(STEP_MIN);
    }
}

enum Followed {
    Rows(VecDeque<ScanRow>),
    All,
    Forgotten,
}

impl Following {
    /// Reads recent changes to the watched rows before `end`. Cancel safe.
    async fn next(&mut self, source: &WatchSource, end: &Bytes) -> Result<Followed, RequestError> {
        let goal = ChangesAt::after(self.until);
        let streams = self.places.len();
        while let Some((place, at)) = self.places.iter_mut().find(|(_, at)| *at < goal) {
            let pull = source.pulls_before(end.clone());
            match pull.once(place.clone(), at.clone(), streams, Duration::ZERO).await {
                Ok(Changes::Written { mut rows, upto }) => {
                    self.silent = None;
                    // Leave later versions for the next step.
                    rows.retain(|row| row.time <= self.until);
                    if upto == *at {
                        // The closed timestamp has not advanced yet, so wait before polling again.
                        tokio::time::sleep(LOOK_AGAIN).await;
                    }
                    *at = upto.min(goal.clone());
                    if !rows.is_empty() {
                        return Ok(Followed::Rows(rows.into()));
                    }
                }
                Ok(Changes::Forgotten { .. }) => return Ok(Followed::Forgotten),
                Err(error @ (RequestError::Gone { .. } | RequestError::TableDropped { .. })) => {
                    return Err(error);
                }
                Err(error) => {
                    *place = source.router.place_again(place)?;
                    if TIMEOUT < self.silent.get_or_insert_with(Instant::now).elapsed() {
                        return Err(error);
                    }
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
        Ok(Followed::All)
    }
}

/// Reads the history for one step.
struct HistoryRead {
    table: TableId,
    delivered: Delivered,
    end: Option<Bytes>,
    /// The first key.
    from: Bytes,
    until: TxClock,
    /// When the step should end.
    deadline: Instant,
    /// Whether every version in the window must still exist. A pass from timestamp zero returns
    /// whichever versions exist.
    all: bool,
    rows: Merge,
    filter: Option<GrantFilter>,
    /// Rows that have arrived and are not processed yet.
    come: VecDeque<ScanRow>,
    ended: bool,
    fold: Fold,
    /// A key whose versions did not all fit in the buffer, and the timestamp after which they must
    /// be reread before the scan continues.
    again: Option<(Bytes, TxClock)>,
}

enum Read {
    Rows(VecDeque<ScanRow>),
    /// The step has ended. All rows before this key are complete. `None` means that every row is
    /// complete.
    Upto(Option<Bytes>),
}

impl HistoryRead {
    fn new(
        source: &WatchSource,
        from: Bytes,
        ahead: &Ahead,
        until: TxClock,
        deadline: Instant,
    ) -> Result<HistoryRead, RequestError> {
        let since = ahead.delivered.whole();
        let all = since != TxClock::ZERO;
        let rows = merge(source, from.clone(), ahead.end.clone(), since, until, all)?;
        Ok(HistoryRead {
            table: source.watched.table,
            delivered: ahead.delivered.clone(),
            end: ahead.end.clone(),
            from,
            until,
            deadline,
            all,
            rows,
            filter: (since < source.floor).then(|| GrantFilter::new(source.floor, None)),
            come: VecDeque::new(),
            ended: false,
            fold: Fold::new(ROW_BYTES),
            again: None,
        })
    }

    /// Cancel safe.
    async fn next(&mut self, source: &WatchSource, budget: ChunkBudget) -> Result<Read, RequestError> {
        loop {
            if let Some((key, after)) = self.again.clone() {
                let fold = self.read_again(source, &key, after, budget).await?;
                self.again = None;
                return Ok(Read::Rows(self.deliver(fold)));
            }
            if let Some(fold) = self.look() {
                return Ok(Read::Rows(self.deliver(fold)));
            }
            if self.ended {
                return Ok(Read::Upto(None));
            }
            // End the step at its deadline, but only after at least one row is complete, so that
            // every step makes progress.
            let late = self.deadline <= Instant::now();
            let upto = self.upto().filter(|key| self.from < *key);
            if late && upto.is_some() {
                return Ok(Read::Upto(upto));
            }
            let wait = if late { Instant::now() + RETRY } else { self.deadline };
            let Ok(come) = tokio::time::timeout_at(wait, self.rows.next(budget)).await else { continue };
            let mut come = come?;
            self.ended = come.is_empty();
            if let Some(filter) = &mut self.filter {
                come.retain(|row| filter.shows(row));
            }
            let (delivered, table) = (&self.delivered, self.table);
            self.come.extend(come.into_iter().filter(|row| !delivered.has(table, row)));
        }
    }

    /// The first key whose versions have not all been read, if any.
    fn upto(&self) -> Option<Bytes> {
        let held = self.fold.versions.front().or(self.come.front()).map(|row| row.key.clone());
        held.or_else(|| self.rows.position()).filter(|key| self.end.as_ref().is_none_or(|end| key < end))
    }

    /// Processes the received versions until all versions of one row have been collected.
    fn look(&mut self) -> Option<Fold> {
        while let Some(row) = self.come.front() {
            if self.fold.is_of_another(&row.key) {
                return Some(std::mem::replace(&mut self.fold, Fold::new(ROW_BYTES)));
            }
            if let Some(row) = self.come.pop_front() {
                self.fold.push(row);
            }
        }
        let is_last = self.ended && !self.fold.versions.is_empty();
        is_last.then(|| std::mem::replace(&mut self.fold, Fold::new(ROW_BYTES)))
    }

    fn deliver(&mut self, fold: Fold) -> VecDeque<ScanRow> {
        let (rows, again) = fold.oldest_first();
        self.again = again.zip(rows.last().map(|row| row.key.clone())).map(|(after, key)| (key, after));
        rows.into()
    }

    async fn read_again(
        &self,
        source: &WatchSource,
        key: &Bytes,
        after: TxClock,
        budget: ChunkBudget,
    ) -> Result<Fold, RequestError> {
        let end = Bytes::from([key, &[0][..]].concat());
        let mut rows = merge(source, key.clone(), Some(end), after, self.until, self.all)?;
        let mut fold = Fold::new(ROW_BYTES);
        loop {
            let come = rows.next(budget).await?;
            if come.is_empty() {
                return Ok(fold);
            }
            come.into_iter().for_each(|row| fold.push(row));
        }
    }
}

fn merge(
    source: &WatchSource,
    key: Bytes,
    end: Option<Bytes>,
    since: TxClock,
    until: TxClock,
    all: bool,
) -> Result<Merge, RequestError> {
    let rows = source.history(end, since, until, all)?;
    let rows = rows.into_iter().map(|rows| Box::new(rows) as Box<dyn RowSource>).collect();
    Ok(Merge::new(rows, Order::Ascending, &ScanPosition { key, time: TxClock::MAX }, &source.meter))
}

/// Takes rows from the front, within the budget.
pub(super) fn take(rows: &mut VecDeque<ScanRow>, budget: ChunkBudget) -> Vec<ScanRow> {
    let (mut out, mut bytes) = (Vec::new(), 0);
    while out.len() < budget.rows
        && bytes < budget.bytes
        && let Some(row) = rows.pop_front()
    {
        bytes += bytes_of(&row);
        out.push(row);
    }
    out
}

/// The size of a row in a [`ChunkBudget`].
pub(super) fn bytes_of(row: &ScanRow) -> usize {
    row.key.len() + row.value.as_ref().map_or(0, |value| value.bytes.len()) + ScanRow::OVERHEAD_BYTES
}

/// The oldest versions of a row, collected from versions that arrive newest first.
struct Fold {
    versions: VecDeque<ScanRow>,
    bytes: usize,
    bytes_max: usize,
    /// Whether newer versions were dropped.
    cut: bool,
}

impl Fold {
    fn new(bytes_max: usize) -> Fold {
        Fold { versions: VecDeque::new(), bytes: 0, bytes_max, cut: false }
    }

    fn is_of_another(&self, key: &Bytes) -> bool {
        self.versions.front().is_some_and(|row| row.key != *key)
    }

    fn push(&mut self, row: ScanRow) {
        self.bytes += bytes_of(&row);
        self.versions.push_back(row);
        while self.bytes_max < self.bytes
            && 1 < self.versions.len()
            && let Some(newest) = self.versions.pop_front()
        {
            self.bytes -= bytes_of(&newest);
            self.cut = true;
        }
    }

    /// Returns the buffered versions, oldest first. If newer versions were dropped, also returns
    /// the timestamp after which the row must be read again.
    fn oldest_first(self) -> (Vec<ScanRow>, Option<TxClock>) {
        let again = self.versions.front().filter(|_| self.cut).map(|newest| newest.time);
        (self.versions.into_iter().rev().collect(), again)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(time: u64) -> ScanRow {
        ScanRow {
            key: Bytes::from_static(b"k"),
            time: TxClock(time),
            value: None,
            info: skein_model::VersionInfo::default(),
        }
    }

    #[test]
    fn however_many_versions_a_row_has_the_oldest_come_first_and_all_of_them_in_the_end() {
        let all: Vec<u64> = (1..=100).collect();
        for held in [1, 2, 7, 99, 100, 1000] {
            let (mut delivered, mut after) = (Vec::new(), Some(TxClock::ZERO));
            while let Some(since) = after {
                let mut fold = Fold::new(held * bytes_of(&row(1)));
                all.iter().rev().filter(|time| since.0 < **time).for_each(|time| fold.push(row(*time)));
                assert!(fold.versions.len() <= held);
                let (rows, again) = fold.oldest_first();
                delivered.extend(rows.iter().map(|row| row.time.0));
                after = again;
            }
            assert_eq!(delivered, all, "{held} held");
        }
    }

    #[test]
    fn a_version_larger_than_all_that_may_be_held_is_held_alone() {
        let mut fold = Fold::new(1);
        fold.push(row(9));
        fold.push(row(8));
        assert_eq!(fold.oldest_first(), (vec![row(8)], Some(TxClock(8))));
        assert!(!Fold::new(1).is_of_another(&Bytes::new()));
    }
}
