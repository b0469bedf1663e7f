//! Removes [erased](skein_model::erasure) keys from the states of index builds, and from their
//! history. Time-travel queries need to know when each index was ready, so a second row keeps that
//! part of the erased history.

use super::state::{IndexState, TableIndexes};
use crate::handle::Values;
use bytes::Bytes;
use skein_cell::{
    Cell, EraserResult, ErasureStep, RequestError, ScanRequest, ScanWindow, codec, step_deadline,
};
use skein_model::erasure::{ErasedHistory, Erasure};
use skein_model::index::Index;
use skein_model::system_tables::INDEX_STATES;
use skein_model::{Attachment, Expect, KeyRange, Pick, RowOp, Slice, TableId, TxClock, WriteOp, row_hash};
use std::collections::BTreeMap;

/// The indexes that were ready from each timestamp on. It ends where the erased history does.
type ReadyIndexes = BTreeMap<TxClock, Vec<Index>>;

/// The key in [`INDEX_STATES`] of a table's [`ReadyIndexes`].
fn ready_key(table: TableId) -> Bytes {
    [&TableIndexes::key(table)[..], b"ready"].concat().into()
}

/// The eraser that [`crate::install`] registers.
pub(crate) async fn erase(cell: Cell, erasure: Erasure) -> EraserResult {
    let cell = Values::new(cell);
    for (table, keys) in &erasure.ranges {
        if !cell.erase_from_state(*table, keys).await? || !cell.erase_from_history(*table, keys).await? {
            return Ok(ErasureStep::Waiting(format!("an index build in table {table}")));
        }
    }
    Ok(ErasureStep::Done)
}

fn without_keys(mut indexes: TableIndexes, erased: &KeyRange) -> TableIndexes {
    indexes.states.values_mut().for_each(|state| state.forget_keys(erased));
    indexes
}

impl Values {
    /// Whether an index was ready at a timestamp whose state has been erased.
    pub(super) async fn was_ready(
        &self,
        table: TableId,
        index: &Index,
        at: TxClock,
    ) -> Result<bool, RequestError> {
        let (_, ready) = self.ready_indexes(table).await?;
        Ok(ready.range(..=at).next_back().is_some_and(|(_, indexes)| indexes.contains(index)))
    }

    async fn ready_indexes(&self, table: TableId) -> Result<(Option<TxClock>, ReadyIndexes), RequestError> {
        let read = self.read_boxed(INDEX_STATES, ready_key(table), None, step_deadline()).await?;
        let Some(value) = read.value else { return Ok(Default::default()) };
        Ok((Some(read.time), codec::from_value("ready indexes", &value)?))
    }

    /// Commits a write if its row still has this version, even on a full disk.
    async fn commit_if_unchanged(
        &self,
        version: Option<TxClock>,
        op: RowOp,
        more: Option<RowOp>,
    ) -> Result<bool, RequestError> {
        let op = RowOp { expect: vec![Expect::unchanged(version)], attached: vec![Attachment::Upkeep], ..op };
        Ok(self
            .write_ops([op].into_iter().chain(more).collect(), step_deadline())
            .await?
            .committed()
            .is_some())
    }

    /// Rewrites the state of a running build, even if it has no erased key yet. A step that has
    /// read such a key then fails to store it.
    async fn erase_from_state(&self, table: TableId, erased: &KeyRange) -> Result<bool, RequestError> {
        let (version, indexes) = self.table_indexes(table, None, step_deadline()).await?;
        if indexes.states.values().all(|state| *state == IndexState::Ready) {
            return Ok(true);
        }
        self.commit_if_unchanged(version, without_keys(indexes, erased).op(table), None).await
    }

    /// Erases the earlier states, up to the last one that has an erased key.
    async fn erase_from_history(&self, table: TableId, erased: &KeyRange) -> Result<bool, RequestError> {
        let keys = KeyRange::of_key(&TableIndexes::key(table));
        let slice = Slice::around(row_hash(INDEX_STATES, &keys.start));
        let window = ScanWindow { pick: Pick::Between, since: TxClock::ZERO, until: None };
        let row = ScanRequest::keys(INDEX_STATES, keys.start.clone(), keys.end.clone());
        let request = ScanRequest { window, slice, keys_only: false, ..row };
        let versions = self.scan(request, step_deadline()).await?.collect().await?;
        let (mut history, mut kept) = (ErasedHistory::default(), ReadyIndexes::new());
        // The versions are newest first.
        for [successor, version] in versions.array_windows() {
            let indexes = TableIndexes::decode(version.value.as_ref())?;
            if kept.is_empty() && without_keys(indexes.clone(), erased) != indexes {
                history.add(&keys, version.time);
                kept.insert(successor.time, Vec::new());
            }
            if !kept.is_empty() {
                let ready = indexes.states.into_iter().filter(|(_, state)| *state == IndexState::Ready);
                kept.insert(version.time, ready.map(|(index, _)| index).collect());
            }
        }
        if kept.is_empty() {
            return Ok(true);
        }
        let (version, mut ready) = self.ready_indexes(table).await?;
        ready.extend(kept);
        let mut previous = None;
        ready.retain(|_, indexes| previous.replace(indexes.clone()).as_ref() != Some(&*indexes));
        let update = RowOp::new(INDEX_STATES, ready_key(table), WriteOp::Update(codec::to_value(&ready)));
        self.commit_if_unchanged(version, update, Some(history.marker(INDEX_STATES, slice))).await
    }
}
