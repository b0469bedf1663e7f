//! Removes the copies of [erased](skein_model::erasure) rows that the store cannot find by their
//! keys: the chunks of large values, and entries that an index build has written too late.

use crate::handle::Values;
use crate::indexes::state::{IndexState, TableIndexes};
use crate::large::records::{LargeRow, UploadRecord, record_keys, upload_of};
use bytes::Bytes;
use skein_cell::{Cell, EraserResult, ErasureStep, Scan, ScanRequest, ScanWindow, codec, step_deadline};
use skein_cohort::RequestError;
use skein_model::erasure::{ErasedHistory, Erasure};
use skein_model::index::split_key;
use skein_model::large::{LargeManifest, UploadId, upload_began};
use skein_model::system_tables::INDEX_STATES;
use skein_model::{Expect, KeyRange, Pick, RowOp, Slice, TableId, TxClock, WriteOp, row_hash};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of uploads or index entries that one transaction erases.
const AT_ONCE: usize = 256;
/// How long an index build may take to write the entries of rows that it has read, in microseconds.
const BUILD_STEP_MICROS: u64 = 30_000_000;

/// The eraser that [`crate::install`] registers.
pub(crate) async fn erase(cell: Cell, erasure: Erasure) -> EraserResult {
    let cell = Values::new(cell);
    for (table, keys) in &erasure.ranges {
        let Some(has_building_index) = cell.has_building_index(*table, erasure.time).await? else {
            return Ok(ErasureStep::Waiting(format!("an index build in table {table}")));
        };
        let rows = Slice::of_range(*table, &keys.start, keys.end.as_deref());
        for slice in cell.slices(step_deadline()).await?.into_iter().filter_map(|slice| slice.both(rows)) {
            let range = ErasedRange { cell: &cell, table: *table, keys, slice, time: erasure.time };
            let is_complete =
                range.erase_uploads().await? && (!has_building_index || range.erase_entries().await?);
            if !is_complete {
                return Ok(ErasureStep::Waiting(format!("concurrent writes to table {table}")));
            }
        }
    }
    Ok(ErasureStep::Done)
}

impl Values {
    /// Whether an index of the table may have been under construction at `time`. `None` while the
    /// build may still write entries for the rows that it read before then.
    async fn has_building_index(&self, table: TableId, time: TxClock) -> Result<Option<bool>, RequestError> {
        if self.schema().indexes(table).next().is_none() {
            return Ok(Some(false));
        }
        let states = self.index_states(table, step_deadline()).await?;
        if states.values().any(|state| matches!(state, IndexState::Building(_))) {
            return Ok((time.0 + BUILD_STEP_MICROS < self.wall().0).then_some(true));
        }
        let stored = self.read_boxed(INDEX_STATES, TableIndexes::key(table), None, step_deadline()).await?;
        Ok(Some(time < stored.time))
    }
}

/// The part of an erased range that one cohort owns.
struct ErasedRange<'a> {
    cell: &'a Values,
    table: TableId,
    keys: &'a KeyRange,
    slice: Slice,
    time: TxClock,
}

/// What a row has contained since the erasure.
#[derive(Default)]
struct LaterVersions {
    exist: bool,
    uploads: BTreeSet<UploadId>,
    /// Requires that the row has not changed again. A dropped table needs no such condition.
    hold: Option<RowOp>,
}

impl ErasedRange<'_> {
    async fn history(&self, table: TableId, keys: KeyRange, slice: Slice) -> Result<Scan, RequestError> {
        let window = ScanWindow { pick: Pick::Between, since: TxClock::ZERO, until: None };
        let request =
            ScanRequest { window, slice, keys_only: false, ..ScanRequest::keys(table, keys.start, keys.end) };
        self.cell.scan(request, step_deadline()).await
    }

    async fn later_versions(&self, key: &Bytes) -> Result<LaterVersions, RequestError> {
        let read = async {
            let slice = Slice::around(row_hash(self.table, key));
            let mut scan = self.history(self.table, KeyRange::of_key(key), slice).await?;
            let expect = vec![Expect::NotAfter(scan.until())];
            let hold = Some(RowOp { expect, ..RowOp::new(self.table, key.clone(), WriteOp::Hold) });
            let mut later = LaterVersions { hold, ..LaterVersions::default() };
            while let versions @ [_, ..] = &scan.next(AT_ONCE, 1 << 20).await?[..] {
                let manifests =
                    versions.iter().filter_map(|version| LargeManifest::of(version.value.as_ref()?));
                later.uploads.extend(manifests.flat_map(|manifest| manifest.chunks().into_keys()));
                later.exist = true;
            }
            Ok(later)
        };
        match read.await {
            Err(RequestError::TableDropped { .. }) => Ok(LaterVersions::default()),
            later => later,
        }
    }

    /// Erases ranges of a hidden table, unless one of the held rows has changed.
    async fn commit(
        &self,
        hidden: TableId,
        ranges: Vec<KeyRange>,
        holds: BTreeMap<Bytes, RowOp>,
    ) -> Result<bool, RequestError> {
        if ranges.is_empty() {
            return Ok(true);
        }
        let ops = holds.into_values().chain([ErasedHistory::of_ranges(ranges).marker(hidden, self.slice)]);
        Ok(self.cell.write_ops(ops.collect(), step_deadline()).await?.committed().is_some())
    }

    /// Erases the uploads that began before the erasure, except those that were completed after it.
    async fn erase_uploads(&self) -> Result<bool, RequestError> {
        let Some(chunks) = self.table.chunks() else { return Ok(true) };
        let (mut scan, mut is_complete) = (self.history(chunks, record_keys(), self.slice).await?, true);
        while let versions @ [_, ..] = &scan.next(AT_ONCE, 1 << 20).await?[..] {
            let mut uploads = BTreeMap::new();
            for version in versions {
                let (Some(id), Some(value)) = (upload_of(&version.key), &version.value) else { continue };
                let UploadRecord { key, .. } = codec::from_value("upload", value)?;
                if self.keys.contains(&key) && upload_began(id, version.time) <= self.time {
                    uploads.insert(id, LargeRow::new(self.table, key)?);
                }
            }
            let (mut ranges, mut holds) = (Vec::new(), BTreeMap::new());
            for (id, row) in uploads {
                let later = self.later_versions(&row.key).await?;
                if !later.uploads.contains(&id) {
                    let chunks =
                        KeyRange { start: row.chunk_key(id, 0), end: Some(row.chunk_key(id, u32::MAX)) };
                    ranges.extend([KeyRange::of_key(&row.record_key(id)), chunks]);
                    holds.extend(later.hold.map(|hold| (row.key, hold)));
                }
            }
            is_complete &= self.commit(chunks, ranges, holds).await?;
        }
        Ok(is_complete)
    }

    /// Erases the index entries that were written after the erasure, for rows that do not exist.
    async fn erase_entries(&self) -> Result<bool, RequestError> {
        let indexes = Vec::from_iter(self.cell.schema().indexes(self.table).map(|(_, index)| index.rows));
        let mut is_complete = true;
        for index in indexes {
            let window = ScanWindow { pick: Pick::Latest, since: self.time, until: None };
            let request =
                ScanRequest { window, slice: self.slice, ..ScanRequest::keys(index, Bytes::new(), None) };
            let mut scan = self.cell.scan(request, step_deadline()).await?;
            while let entries @ [_, ..] = &scan.next(AT_ONCE, 1 << 20).await?[..] {
                let (mut ranges, mut holds) = (Vec::new(), BTreeMap::new());
                for entry in entries {
                    let Some((_, key)) = split_key(&entry.key).filter(|(_, key)| self.keys.contains(key))
                    else {
                        continue;
                    };
                    let later = self.later_versions(&key).await?;
                    if !later.exist {
                        ranges.push(KeyRange::of_key(&key));
                        holds.extend(later.hold.map(|hold| (key, hold)));
                    }
                }
                is_complete &= self.commit(index, ranges, holds).await?;
            }
        }
        Ok(is_complete)
    }
}
