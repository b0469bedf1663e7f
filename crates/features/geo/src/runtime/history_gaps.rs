//! Records where replication has skipped versions, so that watches and history scans can say so.
//!
//! Each transaction that applies a version without its predecessors also rewrites one progress row
//! for the table. The timestamp of that row is the table's last gap.

use super::Geo;
use super::progress::ProgressKey;
use skein_catalog::geo::group::{GeoGroup, GeoRange};
use skein_cell::step_deadline;
use skein_cohort::RequestError;
use skein_model::system_tables::GEO_PROGRESS;
use skein_model::{KeyRange, RowOp, TableId, TxClock, locked};
use std::collections::BTreeMap;
use std::sync::Mutex;

/// For each group ID and table, the timestamp of the newest read, and the gap that it found. The
/// watches of a table share that read.
#[derive(Default)]
pub(super) struct GapCache(Mutex<BTreeMap<(u64, TableId), (TxClock, TxClock)>>);

/// The operation that records a gap at the timestamp of its transaction.
pub(super) fn record(group: &GeoGroup, table: TableId) -> RowOp {
    ProgressKey::Gap(table).put(group, Some(&()))
}

impl Geo {
    /// The last timestamp at which replication skipped versions of these rows, or zero. The result
    /// includes every gap up to `until`, or up to now if that is `None`.
    pub async fn last_history_gap(
        &self,
        table: TableId,
        keys: &KeyRange,
        until: Option<TxClock>,
    ) -> Result<TxClock, RequestError> {
        let mut last = TxClock::ZERO;
        for group in self.groups() {
            let is_received = |it: &GeoRange| {
                it.share.table == table && it.share.keys.overlaps(keys) && it.has_had_other_writer(&group.me)
            };
            if group.ranges.iter().any(is_received) {
                last = last.max(self.gap_in(&group, table, until).await?);
            }
        }
        Ok(last)
    }

    /// Like [`Geo::last_history_gap`], for a table's rows in one group.
    pub(super) async fn gap_in(
        &self,
        group: &GeoGroup,
        table: TableId,
        until: Option<TxClock>,
    ) -> Result<TxClock, RequestError> {
        let cache = &self.caches.gaps.0;
        let known = locked(cache).get(&(group.id, table)).copied();
        if let Some((_, gap)) = known.filter(|(read_time, _)| until.is_some_and(|it| it <= *read_time)) {
            return Ok(gap);
        }
        let key = ProgressKey::Gap(table).of(group);
        let mut read = self.read_boxed(GEO_PROGRESS, key.clone(), None, step_deadline()).await?;
        if Some(read.read_time) < until {
            read = self.read_boxed(GEO_PROGRESS, key, until, step_deadline()).await?;
        }
        let gap = if read.value.is_some() { read.time } else { TxClock::ZERO };
        locked(cache).insert((group.id, table), (read.read_time, gap));
        Ok(gap)
    }
}
