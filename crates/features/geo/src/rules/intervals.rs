//! Batches the replicated writes of a site into intervals, each of which the target applies as one
//! transaction.

use super::messages::{Copied, Interval, PAGE_BYTES};
use bytes::Bytes;
use skein_model::{TableId, TxClock};
use std::collections::HashMap;

/// An interval ends at the first transaction boundary after this many rows.
pub(crate) const ROWS_MAX: usize = 4_000;
/// An interval also ends at the first transaction boundary after this many bytes.
pub(crate) const BYTES_MAX: usize = 1 << 20;
/// The limit on the number of versions examined for one response.
const EXAMINED_MAX: usize = 64 << 10;

/// Builds intervals from versions supplied in origin timestamp order.
#[derive(Default)]
pub(crate) struct IntervalBuilder {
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
            if ROWS_MAX <= self.rows.len() || BYTES_MAX <= self.bytes || is_long {
                self.close(last_origin);
                if PAGE_BYTES <= self.done_bytes || is_long {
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
