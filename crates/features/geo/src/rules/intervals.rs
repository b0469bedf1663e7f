//! Batches the replicated writes of a site into intervals, each of which the target applies as one
//! transaction.

use super::messages::{Copied, Interval, PAGE_BYTES};
use bytes::Bytes;
use skein_model::{TableId, TxClock};
use std::collections::HashMap;

/// An interval ends at the first transaction boundary after this many rows, unless the target asks
/// for fewer.
pub(crate) const ROWS_MAX: usize = 4_000;
/// An interval also ends at the first transaction boundary after this many bytes.
pub(crate) const BYTES_MAX: usize = 1 << 20;
/// The limit on the number of versions examined for one response.
const EXAMINED_MAX: usize = 64 << 10;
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

/// Builds intervals from versions supplied in origin timestamp order.
pub(crate) struct IntervalBuilder {
    rows_max: usize,
    done: Vec<Interval>,
    done_bytes: usize,
    rows: Vec<Copied>,
    positions: HashMap<(TableId, Bytes), usize>,
    bytes: usize,
    examined: usize,
    /// The origin timestamp and the local timestamp of the last version.
    last: (TxClock, TxClock),
}

impl IntervalBuilder {
    /// Ends each interval at the first transaction boundary after `rows_max` rows.
    pub(crate) fn new(rows_max: usize) -> IntervalBuilder {
        IntervalBuilder {
            rows_max: rows_max.clamp(1, ROWS_MAX),
            done: Vec::new(),
            done_bytes: 0,
            rows: Vec::new(),
            positions: HashMap::new(),
            bytes: 0,
            examined: 0,
            last: (TxClock::ZERO, TxClock::ZERO),
        }
    }

    /// Advances to the next version. Returns `false` if the response is full and cannot include
    /// that version.
    ///
    /// The versions of a transaction share an origin timestamp. Versions that another link
    /// delivered to this cell in one interval share a local timestamp, and that interval omits any
    /// versions that were overwritten within it. An interval therefore ends only where both
    /// timestamps change.
    pub(crate) fn advance(&mut self, origin: TxClock, local: TxClock) -> bool {
        let (last_origin, last_local) = self.last;
        if origin != last_origin && local != last_local {
            let is_long = EXAMINED_MAX <= self.examined;
            if self.rows_max <= self.rows.len() || BYTES_MAX <= self.bytes || is_long {
                self.close(last_origin);
                if PAGE_BYTES <= self.done_bytes || INTERVALS_MAX <= self.done.len() || is_long {
                    return false;
                }
            }
        }
        self.last = (origin, local);
        self.examined += 1;
        true
    }

    /// Adds the version last passed to `advance`, replacing any earlier version of the same row.
    pub(crate) fn add(&mut self, row: Copied) {
        self.bytes += row.bytes();
        let position = *self.positions.entry((row.table, row.key.clone())).or_insert(self.rows.len());
        match self.rows.get_mut(position) {
            Some(earlier) => self.bytes -= std::mem::replace(earlier, row).bytes(),
            None => self.rows.push(row),
        }
    }

    /// Returns the intervals. Unless the response is full, `end` is the timestamp up to which all
    /// versions were added.
    pub(crate) fn finish(mut self, end: Option<TxClock>) -> Vec<Interval> {
        if let Some(end) = end {
            self.close(end);
        }
        self.done
    }

    fn close(&mut self, end: TxClock) {
        self.done.push(Interval { rows: std::mem::take(&mut self.rows), end });
        self.done_bytes += std::mem::take(&mut self.bytes);
        self.positions.clear();
    }
}
