//! Batches the replicated writes of a site into intervals, each of which the target applies as one
//! transaction.

use super::messages::{Copied, Interval, PAGE_BYTES};
use bytes::Bytes;
use skein_api::geo::document::RANGES_MAX;
use skein_model::limits::{BATCH_BYTES_MAX, BATCH_OPS_MAX};
use skein_model::{TableId, TxClock};
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;
use tokio::time::Instant;

/// An interval ends at the first transaction boundary after this many rows, unless the target asks
/// for fewer.
pub(crate) const ROWS_MAX: usize = 4_000;
/// An interval also ends at the first transaction boundary after this many bytes.
pub(crate) const BYTES_MAX: usize = 1 << 20;
/// The limit on the number of versions examined for one response.
pub(crate) const EXAMINED_MAX: usize = 64 << 10;
/// A transaction with more rows or bytes is sent in pages. Both limits admit the largest batch,
/// with its idempotency records.
pub(crate) const TRANSACTION_ROWS_MAX: usize = BATCH_OPS_MAX + RANGES_MAX;
const TRANSACTION_BYTES_MAX: usize = BATCH_BYTES_MAX + PAGE_BYTES;
/// The limit on the number of intervals in one response, which only short intervals reach.
pub(crate) const INTERVALS_MAX: usize = 64;

/// The number of rows per interval that a link asks for. The source cannot know how many rows fit
/// in one of the target's log entries, because the target adds its own index rows and events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IntervalLength(pub(crate) usize);

impl Default for IntervalLength {
    fn default() -> IntervalLength {
        IntervalLength(ROWS_MAX)
    }
}

impl IntervalLength {
    /// Records that an interval of `rows` rows was too large. Returns `false` if it was already a
    /// single transaction, so that asking again does not help.
    pub(crate) fn shrink(&mut self, rows: usize) -> bool {
        let was_single = self.0 == 1;
        self.0 = (self.0.min(rows) / 2).max(1);
        !was_single
    }

    /// Records that a response was applied. Growing slowly keeps most attempts successful.
    pub(crate) fn grow(&mut self) {
        self.0 = ROWS_MAX.min(self.0 + self.0.div_ceil(8));
    }
}

/// Decides when a link gives up versions to keep up with its source. Each version of a row needs a
/// transaction of its own, so a row that is written often enough would delay the whole group
/// without limit.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ReplayBudget {
    /// How much lag the link has gained in a row of full responses.
    lost: Duration,
    skips_until: Option<Instant>,
}

impl ReplayBudget {
    const LOST_MAX: Duration = Duration::from_secs(2);
    const SKIPS_FOR: Duration = Duration::from_secs(10);

    /// Whether to ask for every version.
    pub(crate) fn keeps_versions(&self, now: Instant) -> bool {
        self.skips_until.is_none_or(|until| until <= now)
    }

    /// Records that applying intervals with these `ends` took `elapsed`.
    pub(crate) fn record(&mut self, ends: &[TxClock], elapsed: Duration, now: Instant) {
        self.lost = match ends {
            [first, .., last] if INTERVALS_MAX <= ends.len() => {
                (self.lost + elapsed).saturating_sub(Duration::from_micros(last.0.saturating_sub(first.0)))
            }
            _ => Duration::ZERO,
        };
        if Self::LOST_MAX < self.lost {
            *self = ReplayBudget { lost: Duration::ZERO, skips_until: Some(now + Self::SKIPS_FOR) };
        }
    }
}

/// Measures each transaction, given versions in origin timestamp order.
#[derive(Default)]
pub(crate) struct TransactionSize {
    /// The origin timestamp and the local timestamp.
    times: (TxClock, TxClock),
    rows: usize,
    bytes: usize,
}

impl TransactionSize {
    /// Adds a version, and returns whether its transaction must be sent in pages.
    pub(crate) fn exceeds(&mut self, row: &Copied, local: TxClock, rows_max: usize) -> bool {
        if self.times != (row.origin.time, local) {
            *self = TransactionSize { times: (row.origin.time, local), ..TransactionSize::default() };
        }
        (self.rows, self.bytes) = (self.rows + 1, self.bytes + row.bytes());
        rows_max.clamp(1, TRANSACTION_ROWS_MAX) < self.rows || TRANSACTION_BYTES_MAX < self.bytes
    }
}

/// Builds intervals from versions supplied in origin timestamp order.
#[derive(Default)]
pub(crate) struct IntervalBuilder {
    rows_max: usize,
    keeps_versions: bool,
    done: Vec<Interval>,
    done_bytes: usize,
    rows: Vec<Copied>,
    positions: HashMap<(TableId, Bytes), usize>,
    bytes: usize,
    examined: usize,
    /// The origin timestamp and the local timestamp of the last version.
    last: (TxClock, TxClock),
    /// The last point at which the interval may end: its number of rows and its end timestamp.
    boundary: (usize, TxClock),
    skipped: BTreeSet<TableId>,
}

impl IntervalBuilder {
    /// Ends each interval at the first transaction boundary after `rows_max` rows. With
    /// `keeps_versions`, also ends it before a transaction that overwrites one of its rows.
    pub(crate) fn new(rows_max: usize, keeps_versions: bool) -> IntervalBuilder {
        IntervalBuilder {
            rows_max: rows_max.clamp(1, ROWS_MAX),
            keeps_versions,
            ..IntervalBuilder::default()
        }
    }

    /// Advances to the next version. Returns `false` if the response is full and cannot include
    /// that version.
    ///
    /// The versions of a transaction share an origin timestamp. Versions that another link
    /// delivered to this cell in one interval share a local timestamp, and that interval may omit
    /// versions that were overwritten within it. An interval therefore ends only where both
    /// timestamps change.
    pub(crate) fn advance(&mut self, origin: TxClock, local: TxClock) -> bool {
        let (last_origin, last_local) = self.last;
        if origin != last_origin && local != last_local {
            if self.rows_max <= self.rows.len() || BYTES_MAX <= self.bytes || self.is_full() {
                self.close(last_origin);
                if self.is_full() {
                    return false;
                }
            }
            self.boundary = (self.rows.len(), last_origin);
        }
        self.last = (origin, local);
        self.examined += 1;
        true
    }

    /// Adds the version last passed to `advance`. An interval has at most one version of a row.
    pub(crate) fn add(&mut self, row: Copied) {
        let Some(&position) = self.positions.get(&(row.table, row.key.clone())) else {
            return self.push(row);
        };
        let (earlier, (rows_before, end)) = (&self.rows[position], self.boundary);
        let has_expired = earlier.ttl.is_some_and(|ttl| ttl.end(earlier.origin.time) <= self.last.1);
        if self.keeps_versions && earlier.origin == row.origin && has_expired {
            // This is the tombstone of the expired value. The target expires the value itself.
        } else if self.keeps_versions && position < rows_before {
            let transaction = self.rows.split_off(rows_before);
            self.bytes -= transaction.iter().map(Copied::bytes).sum::<usize>();
            self.close(end);
            self.boundary.0 = 0;
            transaction.into_iter().chain([row]).for_each(|row| self.push(row));
        } else {
            self.skipped.insert(row.table);
            self.bytes += row.bytes();
            self.bytes -= std::mem::replace(&mut self.rows[position], row).bytes();
        }
    }

    /// Returns the intervals, and the tables of which they omit versions. Unless the response is
    /// full, `end` is the timestamp up to which all versions were added.
    pub(crate) fn finish(mut self, end: Option<TxClock>) -> (Vec<Interval>, BTreeSet<TableId>) {
        if let Some(end) = end {
            self.close(end);
        }
        assert!(self.rows.is_empty(), "a full response ends with a whole interval");
        (self.done, self.skipped)
    }

    fn is_full(&self) -> bool {
        PAGE_BYTES <= self.done_bytes || INTERVALS_MAX <= self.done.len() || EXAMINED_MAX <= self.examined
    }

    fn push(&mut self, row: Copied) {
        self.bytes += row.bytes();
        self.positions.insert((row.table, row.key.clone()), self.rows.len());
        self.rows.push(row);
    }

    fn close(&mut self, end: TxClock) {
        self.done.push(Interval { rows: std::mem::take(&mut self.rows), end });
        self.done_bytes += std::mem::take(&mut self.bytes);
        self.positions.clear();
    }
}
