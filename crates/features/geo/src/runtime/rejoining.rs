//! Remembers which writes a writer had when it left its group. If it rejoins and lacks one of them,
//! it has deleted the row meanwhile, and must not fetch it from a replica.

use super::progress::{ProgressKey, ProgressRow};
use super::{Geo, GeoError};
use crate::rules::coverage::Coverage;
use crate::rules::full_sync::has_first_copy;
use skein_catalog::geo::group::{GeoGroup, GeoRange};
use skein_cohort::RequestError;
use skein_model::{KeyRange, TableId, TxClock};

/// The ranges of a table that this cell wrote, with the writes that it had.
type FormerRanges = Vec<(KeyRange, Coverage)>;

/// Whether a range's rows in this cell are those of its only writer.
fn is_written_here(group: &GeoGroup, range: &GeoRange) -> bool {
    range.epochs.as_ref().is_some_and(|it| it.is_open() && it.writer() == group.me)
}

impl Geo {
    /// Records what this cell has, before a change that may take ranges out of a group. The change
    /// must be possible on a failing cell, so an error is only logged.
    pub(super) async fn prepare_to_leave(&self, name: &str) {
        let Ok(group) = self.group(name) else { return };
        if let Err(error) = self.record_former_ranges(&group).await {
            tracing::warn!(group = name, %error, "cannot record which writes this cell has");
        }
    }

    async fn record_former_ranges(&self, group: &GeoGroup) -> Result<(), GeoError> {
        let (progress, site) = (self.progress(group, None).await?, self.home().site);
        let mut ops = Vec::new();
        for table in group.tables() {
            let ranges = group.ranges.iter().filter(|it| it.share.table == table);
            let copied = Vec::from_iter(ranges.filter(|it| has_first_copy(site, &progress.marks(it.id))));
            let is_complete =
                |it: &&&GeoRange| it.filled && it.cleaning.is_none() && is_written_here(group, it);
            let former: FormerRanges = (copied.iter().filter(is_complete))
                .map(|range| {
                    let Coverage { marks, gaps } = progress.coverage(range.id);
                    (range.share.keys.clone(), Coverage { marks: marks.with(site, TxClock::MAX), gaps })
                })
                .collect();
            // Until the first sync after a return, the earlier record is still needed.
            if !copied.is_empty() || group.rollback.is_some() {
                ops.push(ProgressKey::Left(table).put(group, Some(&former)));
            }
        }
        if ops.is_empty() { Ok(()) } else { self.commit(ops).await.map(drop) }
    }

    /// What this cell had in a table when it last left the group. `None` if it was never a member.
    pub(super) async fn former_ranges(
        &self,
        group: &GeoGroup,
        table: TableId,
    ) -> Result<Option<FormerRanges>, RequestError> {
        let row: ProgressRow<FormerRanges> = self.progress_row(group, ProgressKey::Left(table), None).await?;
        Ok(row.value)
    }

    /// The writes that this cell has had before, if it writes the range and has lost nothing.
    pub(super) async fn formerly_held(
        &self,
        group: &GeoGroup,
        range: &GeoRange,
    ) -> Result<FormerRanges, RequestError> {
        if group.rollback.is_some() || !is_written_here(group, range) {
            return Ok(Vec::new());
        }
        Ok(self.former_ranges(group, range.share.table).await?.unwrap_or_default())
    }
}
