//! Abandons a full sync that cannot finish, and records which rows it may have left behind.

use super::GeoError;
use super::progress::{GeoProgress, ProgressKey, ProgressRow};
use super::runner::GeoRun;
use crate::rules::full_sync::RangeSync;
use skein_catalog::geo::group::{GeoGroup, GeoRange};
use skein_catalog::geo::state::GeoChange;
use skein_cell::step_deadline;
use skein_model::{RowOp, TxClock};

impl GeoRun {
    /// Gives up an unfinished full sync. `op` replaces or deletes its progress row.
    pub(super) async fn abandon(
        &self,
        group: &GeoGroup,
        range: &GeoRange,
        full_sync: &RangeSync,
        op: RowOp,
    ) -> Result<Option<TxClock>, GeoError> {
        tracing::debug!(
            group = group.name,
            from = full_sync.source,
            "abandoning a full sync of {}",
            range.share
        );
        let abandon = |progress: GeoProgress| {
            let mut ops = progress.abandon(group, range.id, self.home.site, full_sync);
            ops.push(op.clone());
            Ok(ops)
        };
        self.commit_progress(group, &abandon).await
    }

    /// Abandons a full sync that will not restart, and withdraws the approval of its deletions.
    pub(super) async fn discard(
        &self,
        group: &GeoGroup,
        range: &GeoRange,
        full_sync: &RangeSync,
        row: ProgressRow<RangeSync>,
    ) -> Result<(), GeoError> {
        if range.may_delete {
            let change = GeoChange::Synced { range: range.id, cleaned: None };
            self.cell.change_group(&group.name, change, step_deadline()).await?;
        }
        self.abandon(group, range, full_sync, row.without_value().op()).await.map(drop)
    }

    /// Removes a range's full sync if it is [obsolete](RangeSync::is_obsolete). A link with an old
    /// view of the group can store such a sync, and may never reach its source again.
    pub(super) async fn discard_if_obsolete(
        &self,
        group: &GeoGroup,
        range: &GeoRange,
    ) -> Result<(), GeoError> {
        let mut row: ProgressRow<RangeSync> =
            self.cell.progress_row(group, ProgressKey::Merge(range.id), None).await?;
        // The sync may have been started for a newer state of the group.
        let is_current = *self.cell.group(&group.name)? == *group;
        match row.value.take().filter(|it| is_current && it.is_obsolete(group, range)) {
            Some(full_sync) => self.discard(group, range, &full_sync, row).await,
            None => Ok(()),
        }
    }

    /// Abandons the full syncs of ranges that were split. Each piece may hold rows from the sync.
    pub(super) async fn abandon_split_syncs(&self, group: &GeoGroup) -> Result<(), GeoError> {
        for (position, piece) in group.ranges.iter().enumerate() {
            let Some(parent) = piece.piece_of else { continue };
            let row: ProgressRow<RangeSync> =
                self.cell.progress_row(group, ProgressKey::Merge(parent), None).await?;
            let Some(full_sync) = row.value.clone() else { continue };
            let is_last = group.ranges[position + 1..].iter().all(|it| it.piece_of != piece.piece_of);
            self.abandon(group, piece, &full_sync, if is_last { row.without_value() } else { row }.op())
                .await?;
        }
        Ok(())
    }
}
