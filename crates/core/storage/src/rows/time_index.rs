//! A sparse index that maps a timestamp to the lowest engine sequence number that any later version
//! can have. It makes the cost of scanning recent changes proportional to the number of changes
//! rather than to the table size.
//!
//! The index is kept only in memory. If a scan for changes starts at a timestamp from before the
//! store was opened, it must read everything.

use skein_model::TxClock;
use skein_model::planted::{self, Bug};

/// The minimum interval between newly added index points, in microseconds.
const STEP_MICROS: u64 = 100_000;
/// The maximum number of index points before older points are thinned out.
const POINTS_MAX: usize = 4096;

pub(super) struct TimeIndex {
    /// Pairs of a timestamp and a sequence number, ascending in both. All entries below a pair's
    /// sequence number belong to versions at or before its timestamp.
    points: Vec<(TxClock, u64)>,
    /// An upper bound on all version timestamps in the store.
    latest: TxClock,
    /// A version at or after this timestamp adds a new point.
    due: TxClock,
}

impl TimeIndex {
    /// Creates an index for a store that has no versions after `latest`.
    pub(super) fn new(latest: TxClock) -> TimeIndex {
        TimeIndex { points: Vec::new(), latest, due: TxClock::ZERO }
    }

    /// Records that versions with timestamps up to `time` are about to be written, starting at
    /// sequence number `sequence`. Must be called before the write.
    pub(super) fn add(&mut self, time: TxClock, sequence: impl FnOnce() -> u64) {
        if self.due <= time {
            self.points.push((self.latest, sequence()));
            self.due = TxClock(time.0.saturating_add(STEP_MICROS));
        }
        self.latest = self.latest.max(time);
        if POINTS_MAX < self.points.len() {
            // Thin out the points so that their spacing is about 1% of their age.
            self.points.dedup_by(|next, kept| next.0.0 - kept.0.0 <= (self.latest.0 - next.0.0) / 100);
        }
    }

    /// Resets the index. Call this when versions with timestamps up to `time` may have any sequence
    /// number.
    pub(super) fn reset(&mut self, time: TxClock) {
        *self = TimeIndex::new(self.latest.max(time));
    }

    /// Returns a lower bound on the sequence numbers of versions after `since`.
    pub(super) fn first_after(&self, since: TxClock) -> u64 {
        if self.latest <= since {
            return u64::MAX;
        }
        let older = self.points.partition_point(|(time, _)| *time <= since)
            + usize::from(planted::is(Bug::SkippedChanges));
        self.points.iter().take(older).next_back().map_or(0, |(_, sequence)| *sequence)
    }
}
