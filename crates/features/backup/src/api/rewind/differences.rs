//! A merge join of the rows of a key range with their wanted versions, and the writes that turn the
//! former into the latter.

use bytes::Bytes;
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};
use skein_cell::{Scan, ScanRequest, ScanRow, ScanWindow};
use skein_model::ranges::StagedWrite;
use skein_model::{KeyRange, Pick, TableId, Ttl, TxClock};
use skein_server::View;
use skein_server::http::problem::HttpResult;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// The size limits for each transaction and each scan chunk.
pub(super) const ROWS_AT_ONCE: usize = 1000;
pub(super) const BYTES_AT_ONCE: usize = 256 << 10;
/// The time budget for a request that another request can continue.
pub(super) const STEP: Duration = Duration::from_secs(2);
/// The number of old values read concurrently.
const READS_AT_ONCE: usize = 16;
/// The cell's clock is considered correct if it is less than this far ahead of the wall clock.
const LEAD_MICROS_MAX: u64 = 2_000_000;

/// A row's wanted version, and its newest version if it has one.
pub(super) type RowPair = (ScanRow, Option<ScanRow>);

/// The rows that may differ from their wanted versions, in key order.
pub(super) struct RowPairs<'a> {
    view: &'a View<'a>,
    table: TableId,
    scan: Scan,
    wanted: Wanted,
    /// The newest versions that have been scanned, but not paired.
    present: VecDeque<ScanRow>,
    last_scanned: Option<Bytes>,
    is_scanned: bool,
    paired: VecDeque<RowPair>,
    has_progressed: bool,
}

enum Wanted {
    /// The versions at a timestamp.
    At(TxClock),
    /// Like `At`, but only for rows that are deleted or have a TTL. The others get a tombstone.
    ExpiringAt(TxClock),
    /// These rows, and no others.
    Rows(VecDeque<ScanRow>),
}

impl<'a> RowPairs<'a> {
    /// The rows that have changed after `to`, up to `until` or else up to the present.
    pub(super) async fn since(
        view: &'a View<'a>,
        table: TableId,
        keys: KeyRange,
        to: TxClock,
        until: Option<TxClock>,
    ) -> HttpResult<RowPairs<'a>> {
        let window = ScanWindow { pick: Pick::Between, since: to, until };
        RowPairs::open(view, table, keys, window, Wanted::At(to)).await
    }

    /// All rows, because even an unchanged one may have a TTL that needs repair.
    pub(super) async fn expiring(
        view: &'a View<'a>,
        table: TableId,
        keys: KeyRange,
        to: TxClock,
    ) -> HttpResult<RowPairs<'a>> {
        let window = ScanWindow { pick: Pick::Through, since: to, until: None };
        RowPairs::open(view, table, keys, window, Wanted::ExpiringAt(to)).await
    }

    /// The rows that exist at `until`, or that are among the wanted `rows`.
    pub(super) async fn replaced(
        view: &'a View<'a>,
        table: TableId,
        keys: KeyRange,
        rows: Vec<ScanRow>,
        until: Option<TxClock>,
    ) -> HttpResult<RowPairs<'a>> {
        let window = ScanWindow { pick: Pick::Latest, since: TxClock::ZERO, until };
        let wanted = Wanted::Rows(rows.into_iter().filter(|row| keys.contains(&row.key)).collect());
        RowPairs::open(view, table, keys, window, wanted).await
    }

    async fn open(
        view: &'a View<'a>,
        table: TableId,
        KeyRange { start, end }: KeyRange,
        window: ScanWindow,
        wanted: Wanted,
    ) -> HttpResult<RowPairs<'a>> {
        let request = ScanRequest { window, keys_only: false, ..ScanRequest::keys(table, start, end) };
        let scan = view.scan(request).await?;
        let (present, last_scanned, is_scanned, paired, has_progressed) = Default::default();
        Ok(RowPairs { view, table, scan, wanted, present, last_scanned, is_scanned, paired, has_progressed })
    }

    /// The timestamp of the newest versions.
    pub(super) fn until(&self) -> TxClock {
        self.scan.until()
    }

    /// The next pair. `None` at the end, and after the deadline `until` unless it is the first.
    pub(super) async fn next(&mut self, until: Option<Instant>) -> HttpResult<Option<RowPair>> {
        if self.paired.is_empty() {
            self.pair_more().await?;
        }
        let is_late = self.has_progressed && until.is_some_and(|until| until <= Instant::now());
        self.has_progressed = true;
        Ok(self.paired.pop_front_if(|_| !is_late))
    }

    /// After the last pair, the key at which to continue if time has run out.
    pub(super) fn rest(&self) -> Option<Bytes> {
        self.paired.front().map(|(old, _)| old.key.clone())
    }

    async fn pair_more(&mut self) -> HttpResult<()> {
        while self.present.is_empty() && !self.is_scanned {
            let mut rows = self.scan.next(ROWS_AT_ONCE, BYTES_AT_ONCE).await?;
            self.is_scanned = rows.is_empty();
            // The first version of each row is its newest.
            rows.retain(|row| self.last_scanned.replace(row.key.clone()).as_ref() != Some(&row.key));
            self.present = rows.into();
        }
        let deleted = |row: &ScanRow| ScanRow { value: None, info: Default::default(), ..row.clone() };
        let (to, only_expiring) = match &mut self.wanted {
            Wanted::At(to) => (*to, false),
            Wanted::ExpiringAt(to) => (*to, true),
            Wanted::Rows(rows) => {
                let old = rows.pop_front_if(|old| self.present.front().is_none_or(|it| old.key <= it.key));
                let present =
                    self.present.pop_front_if(|it| old.as_ref().is_none_or(|old| old.key == it.key));
                self.paired.extend(old.or_else(|| present.as_ref().map(deleted)).map(|old| (old, present)));
                return Ok(());
            }
        };
        let (view, table) = (self.view, self.table);
        let pair = |present: ScanRow| async move {
            if only_expiring && present.value.is_some() && present.info.ends(present.time).is_none() {
                return HttpResult::Ok((deleted(&present), Some(present)));
            }
            let old = view.read_row(table, present.key.clone(), Some(to), false).await?;
            let old = ScanRow { key: present.key.clone(), time: old.time, value: old.value, info: old.info };
            Ok((old, Some(present)))
        };
        let reads = Vec::from_iter(self.present.drain(..READS_AT_ONCE.min(self.present.len())).map(pair));
        self.paired = try_join_all(reads).await?.into();
        Ok(())
    }
}

/// The time at which rows are compared.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Moment {
    pub(super) now: TxClock,
    /// The wall-clock time, which is earlier than `now` if the cell's clock has jumped ahead.
    pub(super) wall: TxClock,
}

/// The write that gives a row its wanted version.
pub(super) struct Difference {
    pub(super) write: StagedWrite,
    /// The live version that the write replaces.
    pub(super) present: Option<ScanRow>,
}

impl Moment {
    pub(super) fn new(view: &View<'_>, now: TxClock) -> HttpResult<Moment> {
        let wall = view.cell()?.wall();
        Ok(Moment { now, wall: if wall.0.saturating_add(LEAD_MICROS_MAX) < now.0 { wall } else { now } })
    }

    /// The TTL to give a restored version, or `None` if the version has already expired.
    pub(super) fn restored_ttl(self, old: &ScanRow, is_in_use: bool) -> Option<Option<Ttl>> {
        let Some(ttl) = old.info.absolute_ttl(old.time) else { return Some(None) };
        // A value written before the clock jumped ahead keeps its remaining wall-clock TTL.
        let lead = if old.time <= self.wall { self.now.0 - self.wall.0 } else { 0 };
        let deadline = TxClock(ttl.deadline.0.saturating_add(lead));
        match (ttl.sliding, self.now < deadline) {
            // Restart the sliding TTL of a row that is still in use. This version's deadline is
            // outdated, because reads have only extended later versions.
            (true, _) if is_in_use => Some(Some(ttl.restarted())),
            (true, true) => Some(Some(Ttl { deadline, ..ttl })),
            (false, true) => Some(Some(Ttl::until(deadline))),
            (_, false) => None,
        }
    }

    /// How to restore a row to an earlier version. `None` if it needs no write.
    pub(super) fn difference(self, old: ScanRow, present: Option<ScanRow>) -> Option<Difference> {
        let present = present.filter(|row| row.is_live_at(self.now));
        let (value, ttl) = old.value.clone().zip(self.restored_ttl(&old, present.is_some())).unzip();
        let write = StagedWrite { key: old.key, value, ttl: ttl.flatten(), origin: None };
        // Reads advance the deadline of a sliding TTL, so compare only its duration.
        let comparable = |ttl: Ttl| if ttl.sliding { ttl.restarted() } else { Ttl::until(ttl.deadline) };
        let is_same = match &present {
            Some(row) => {
                row.value == write.value
                    && row.info.absolute_ttl(row.time).map(comparable) == write.ttl.map(comparable)
            }
            None => write.value.is_none(),
        };
        (!is_same).then_some(Difference { write, present })
    }
}

/// The number of rows that are written, and how many of them are created and deleted.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Counts {
    pub(super) rows: u64,
    pub(super) created: u64,
    pub(super) deleted: u64,
}

impl Counts {
    pub(super) fn add(&mut self, difference: &Difference) {
        self.rows += 1;
        self.created += u64::from(difference.present.is_none());
        self.deleted += u64::from(difference.write.value.is_none());
    }
}
