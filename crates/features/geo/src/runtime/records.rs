//! Replicates the [idempotency records](skein_model::apps::RecordKey) of apps.
//!
//! A record belongs to a range, so links deliver it atomically with the rows that it describes. A
//! full sync copies the range's records after its rows. Records are never changed or deleted: they
//! expire in every cell, and their readers ignore divergent ones. Release 0.9 knows no records, so
//! a cell receives them only if it asks for them.

use super::link::{GeoLink, TURN};
use super::progress::{ProgressKey, ProgressRow};
use super::source::{CHUNK_BYTES, GeoCut};
use super::{Geo, GeoError};
use crate::rules::full_sync::RangeSync;
use crate::rules::intervals::BYTES_MAX;
use crate::rules::messages::{ChangesWanted, Copied, LinkResponse, Question, SiteChanges, SourceState};
use bytes::Bytes;
use skein_catalog::geo::group::GeoGroup;
use skein_cell::{ScanRequest, step_deadline};
use skein_model::system_tables::IDEMPOTENCY_RECORDS;
use skein_model::{CellVersion, Expect, RowOp, SiteId, TxClock};
use tokio::time::Instant;

/// The site and the timestamp of a full sync, and the next record that it copies.
type RecordCursor = ((SiteId, TxClock), Bytes);

/// Prepares a response for a cell that has not asked for records.
pub(super) fn without_records(mut changes: SiteChanges) -> SiteChanges {
    changes.intervals.iter_mut().for_each(|it| it.rows.retain(|row| row.table != IDEMPOTENCY_RECORDS));
    changes
}

impl Geo {
    /// Responds to [`Question::Records`].
    pub(super) async fn page_of_records(
        &self,
        now: &GeoCut,
        range: usize,
        from: &Bytes,
    ) -> Result<LinkResponse, GeoError> {
        let request =
            ScanRequest { keys_only: false, ..ScanRequest::keys(IDEMPOTENCY_RECORDS, from.clone(), None) };
        let mut scan = self.scan(request, step_deadline()).await?;
        let (mut rows, mut bytes, home) = (Vec::new(), 0, self.home());
        let page = |rows, next| LinkResponse::Rows { rows, next, tombstones_after: TxClock::MAX };
        while let chunk = scan.next(usize::MAX, CHUNK_BYTES).await?
            && !chunk.is_empty()
        {
            for row in chunk {
                if BYTES_MAX <= bytes {
                    return Ok(page(rows, Some(row.key)));
                }
                let row = Copied::of(home, IDEMPOTENCY_RECORDS, row);
                bytes += row.bytes();
                rows.extend((now.group.position(row.table, &row.key) == Some(range)).then_some(row));
            }
        }
        Ok(page(rows, None))
    }
}

impl GeoLink<'_> {
    /// Asks for changes, including records if both cells know them.
    pub(super) async fn ask_for_changes(
        &self,
        group: &GeoGroup,
        wanted: ChangesWanted,
    ) -> Result<(SourceState, LinkResponse), GeoError> {
        let has_records = self.cell.state().has(CellVersion::V0_10);
        self.ask(
            group,
            if has_records { Question::ChangesAndRecords(wanted) } else { Question::Changes(wanted) },
        )
        .await
    }

    /// Copies the records of a full sync's range for one turn. Returns whether all have arrived.
    pub(super) async fn copy_records(
        &self,
        group: &GeoGroup,
        position: usize,
        full_sync: &RangeSync,
        state: &SourceState,
    ) -> Result<bool, GeoError> {
        let has_records = self.cell.state().has(CellVersion::V0_10) && !state.is_previous_release();
        if !has_records || full_sync.is_anti_entropy && !full_sync.recovers {
            return Ok(true);
        }
        let (key, id) = (ProgressKey::Records(group.ranges[position].id), (full_sync.site, full_sync.at));
        let saved: ProgressRow<RecordCursor> = self.cell.progress_row(group, key, None).await?;
        let resumed = saved.value.filter(|(of, _)| *of == id).map(|(_, from)| from);
        let (mut next, turn_ends) = (Some(resumed.unwrap_or_default()), Instant::now() + TURN);
        while let Some(from) = next.take_if(|_| Instant::now() < turn_ends) {
            let question = Question::Records { range: position, from: from.clone() };
            let (_, response) = self.ask(group, question).await?;
            let is_in_range = |row: &Copied| {
                row.table == IDEMPOTENCY_RECORDS && group.position(row.table, &row.key) == Some(position)
            };
            let rows = match response {
                LinkResponse::Rows { rows, next: following, .. }
                    if rows.iter().all(is_in_range) && following.as_ref().is_none_or(|key| from < *key) =>
                {
                    next = following;
                    rows
                }
                _ => return Err(GeoError::wrong_response(self.source)),
            };
            let (count, bytes) = (rows.len(), rows.iter().map(Copied::bytes).sum());
            let mut ops = Vec::new();
            // Later records arrive over the link, together with their rows.
            for row in rows.into_iter().filter(|row| row.origin.time <= full_sync.at) {
                let op =
                    row.into_op(group.fence, full_sync.at).map_err(|why| GeoError::link(self.source, why))?;
                ops.push(RowOp { expect: vec![Expect::Absent], ..op });
            }
            if !ops.is_empty() {
                self.cell.commit_separate_copies(group, (self.source, state), ops, None).await?;
                self.pace(group, count, bytes, true).await;
            }
        }
        let cursor: Option<RecordCursor> = next.map(|from| (id, from));
        if cursor.is_some() || saved.time.is_some() {
            self.cell.put_progress(group, key, cursor.as_ref()).await?;
        }
        Ok(cursor.is_none())
    }
}
