//! Exchanges erasures with the other cells, and removes this crate's copies of erased rows. See
//! `rules/erasures.rs` for the protocol.

use super::progress::{ProgressKey, ProgressRow};
use super::source::CHUNK_BYTES;
use super::{Geo, GeoError};
use crate::rules::erasures::{ErasureList, SharedErasure};
use crate::rules::full_sync::{DivergentWriteRecord, RangeSync};
use crate::rules::messages::{LinkResponse, Question, SourceState};
use bytes::Bytes;
use futures_util::future::join_all;
use skein_catalog::geo::group::{GeoGroup, GeoRange};
use skein_cell::{
    Cell, EraserResult, ErasureStage, ErasureStep, ScanRequest, ScanWindow, codec, step_deadline,
};
use skein_cohort::RequestError;
use skein_model::erasure::{Erasure, ErasureId, ErasureStatus, erase_row};
use skein_model::system_tables::{CONFLICTS, DIVERGENT_WRITES, ERASURE_PROGRESS};
use skein_model::{
    CellVersion, Conflict, Expect, KeyRange, Origin, Pick, RowOp, TableId, TxClock, Value, WriteOp, locked,
};
use skein_values::Values;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// The timeout for the question whether another cell has completed an erasure.
const STATUS_WITHIN: Duration = Duration::from_secs(3);
/// The number of conflicts or divergent writes that one transaction erases.
const RECORDS_AT_ONCE: usize = 32;
/// The number of erasures that one response makes this cell commit.
const ERASURES_AT_ONCE: usize = 16;

/// This cell's erasures for one group.
pub(super) struct OwnErasures {
    /// The version of the row that every erasure rewrites.
    latest: Option<TxClock>,
    indexed_after: Vec<Option<TxClock>>,
    pub(super) list: ErasureList,
    pub(super) digest: u64,
}

/// The digests of this cell's list and of another cell's, and the erasures that the other lacks.
type Comparison = ([u64; 2], Arc<[SharedErasure]>);

/// The lists by group ID, and the comparisons by group ID and cell name.
#[derive(Default)]
pub(super) struct ErasureCache {
    own: Mutex<BTreeMap<u64, Arc<OwnErasures>>>,
    comparisons: Mutex<BTreeMap<(u64, String), Comparison>>,
}

impl Geo {
    pub(super) fn add_erasers(&self) {
        self.add_eraser("conflicts and divergent writes", ErasureStage::Rows, |cell, erasure| {
            Box::pin(erase_records(cell, erasure))
        });
        let Geo { links, receipts, history, caches, values: _ } = self.clone();
        self.add_eraser("replication groups", ErasureStage::Copies, move |cell, erasure| {
            let (links, receipts, history, caches) =
                (links.clone(), receipts.clone(), history.clone(), caches.clone());
            let geo = Geo { values: Values::new(cell), links, receipts, history, caches };
            Box::pin(async move { geo.await_other_cells(&erasure).await })
        });
    }

    /// This cell's erasures as of a timestamp, or now.
    pub(super) async fn own_erasures(
        &self,
        group: &GeoGroup,
        at: Option<TxClock>,
    ) -> Result<Arc<OwnErasures>, RequestError> {
        let read =
            self.read_boxed(ERASURE_PROGRESS, ErasureStatus::latest_key(), at, step_deadline()).await?;
        let latest = read.value.map(|_| read.time);
        let indexed_after = Vec::from_iter(group.ranges.iter().map(|it| it.indexed_after));
        let cached = locked(&self.caches.erasures.own).get(&group.id).cloned();
        if let Some(own) = cached.filter(|it| it.latest == latest && it.indexed_after == indexed_after) {
            return Ok(own);
        }
        let mut erasures = self.erasures(step_deadline()).await?;
        erasures.retain(|erasure| erasure.time <= read.read_time);
        let list = ErasureList::of(group, self.home(), &erasures);
        let own = Arc::new(OwnErasures { latest, indexed_after, digest: list.digest(), list });
        locked(&self.caches.erasures.own).insert(group.id, own.clone());
        Ok(own)
    }

    /// Must precede the use of any rows in a response with this `state`. Returns the erasures that
    /// the other cell lacks. If this cell lacked any, commits them, and fails with
    /// [`GeoError::Changed`].
    pub(super) async fn compare_erasures(
        &self,
        group: &GeoGroup,
        cell: &str,
        state: &mut SourceState,
    ) -> Result<Arc<[SharedErasure]>, GeoError> {
        let own = self.own_erasures(group, None).await?;
        state.compared_with = own.latest;
        let (key, digests) = ((group.id, cell.to_owned()), [own.digest, state.erasures]);
        let cached = locked(&self.caches.erasures.comparisons).get(&key).cloned();
        if let Some((_, lacking)) = cached.filter(|(compared, _)| *compared == digests) {
            return Ok(lacking);
        }
        let theirs = match state.erasures {
            0 => ErasureList::default(),
            digest => {
                let reply =
                    self.ask_cell(group, cell, Question::Erasures, state.lineage, step_deadline()).await?;
                match reply.answer {
                    LinkResponse::Erasures(list) if reply.state.erasures == digest => list,
                    LinkResponse::Erasures(_) => return Err(GeoError::Changed),
                    _ => return Err(GeoError::wrong_response(cell)),
                }
            }
        };
        let missing = theirs.lacking_in(&own.list);
        for erasure in missing.iter().take(ERASURES_AT_ONCE) {
            self.commit_shared_erasure(group, cell, erasure).await?;
        }
        if !missing.is_empty() {
            return Err(GeoError::Changed);
        }
        let lacking: Arc<[SharedErasure]> = own.list.lacking_in(&theirs).into();
        locked(&self.caches.erasures.comparisons).insert(key, (digests, lacking.clone()));
        Ok(lacking)
    }

    /// The condition that this cell has erased nothing since it compared its erasures with `state`.
    pub(super) fn no_erasure_since(&self, state: &SourceState) -> Option<RowOp> {
        let hold = RowOp::new(ERASURE_PROGRESS, ErasureStatus::latest_key(), WriteOp::Hold);
        let expect = vec![Expect::unchanged(state.compared_with)];
        self.state().has(CellVersion::V0_10).then_some(RowOp { expect, ..hold })
    }

    async fn commit_shared_erasure(
        &self,
        group: &GeoGroup,
        cell: &str,
        shared: &SharedErasure,
    ) -> Result<(), GeoError> {
        if !self.state().has(CellVersion::V0_10) {
            return Err(RequestError::NotFinalized { feature: "erasures".to_owned() }.into());
        }
        let mut ranges = Vec::new();
        for (table, keys) in &shared.ranges {
            let range = group.position(*table, &keys.start).map(|position| &group.ranges[position]);
            let range = range.filter(|it| it.share.table == *table && it.share.keys.covers(keys));
            let range = range.ok_or_else(|| GeoError::wrong_response(cell))?;
            if !self.has_unrelated_rows(group, range, keys, shared.origin).await? {
                ranges.push((*table, keys.clone()));
            }
        }
        let erasure =
            Erasure { id: ErasureId(shared.id), origin: Some(shared.origin), ..self.new_erasure(ranges) };
        // Only the presence of an origin matters, so a wrong clock need not spread.
        let origin = Some(Origin { time: TxClock(1), ..shared.origin });
        let ops = erasure.range_ops().into_iter().map(|op| RowOp { origin, fence: group.fence, ..op });
        let ops = ops.chain(erasure.record_ops()).collect();
        self.commit(ops).await.map(drop)
    }

    /// Whether this cell has joined after an erasure, with rows of its own under the erased keys,
    /// and has never had any of the group's rows.
    async fn has_unrelated_rows(
        &self,
        group: &GeoGroup,
        range: &GeoRange,
        keys: &KeyRange,
        erased: Origin,
    ) -> Result<bool, RequestError> {
        // Read the full sync first, because completing it advances the watermarks.
        let full_sync: ProgressRow<RangeSync> =
            self.progress_row(group, ProgressKey::Merge(range.id), None).await?;
        let (progress, table) = (self.progress(group, None).await?, range.share.table);
        let has_copied = full_sync.value.is_some()
            || progress.marks(range.id).has_any()
            || progress.has_uncovered_rows(range.id);
        let is_new = Some(erased.time) < range.indexed_after && !has_copied && !range.is_restored();
        if !is_new || self.former_ranges(group, table).await?.is_some() {
            return Ok(false);
        }
        let request = ScanRequest::keys(table, keys.start.clone(), keys.end.clone());
        Ok(!self.scan(request, step_deadline()).await?.next(1, 1).await?.is_empty())
    }

    /// Responds to [`Question::ErasureStatus`].
    pub(super) async fn status_of_copied_erasure(&self, id: u128) -> Result<LinkResponse, RequestError> {
        let erasure = self.erasure(ErasureId(id), step_deadline()).await?;
        let status = match erasure.filter(|it| it.origin.is_some()) {
            Some(erasure) => self.erasure_status(erasure.id, step_deadline()).await?,
            None => None,
        };
        Ok(LinkResponse::ErasureStatus(status.filter(|it| it.is_done).map(|it| it.notes)))
    }

    /// Only the cell that began an erasure waits for the others.
    async fn await_other_cells(&self, erasure: &Erasure) -> EraserResult {
        self.refresh(step_deadline()).await?;
        let (mut waiting, mut notes) = (Vec::new(), Vec::new());
        for group in self.groups().iter().filter(|_| erasure.origin.is_none()) {
            let Some(shared) = SharedErasure::of(group, self.home(), erasure) else { continue };
            let deadline = Instant::now() + STATUS_WITHIN;
            let ask = |cell| self.ask_cell(group, cell, Question::ErasureStatus(shared.id), 0, deadline);
            let replies = join_all(Vec::from_iter(group.others().map(String::as_str).map(ask))).await;
            for (cell, reply) in group.others().zip(replies) {
                match reply.map(|it| it.answer) {
                    Ok(LinkResponse::ErasureStatus(Some(theirs))) => {
                        notes.extend(theirs.iter().map(|note| format!("in {cell}, {note}")))
                    }
                    Err(GeoError::Link { why, .. }) => {
                        waiting.push(format!("{cell} in group {} ({why})", group.name))
                    }
                    _ => waiting.push(format!("{cell} in group {}", group.name)),
                }
            }
        }
        Ok(match (waiting.is_empty(), notes.is_empty()) {
            (false, _) => ErasureStep::Waiting(waiting.join(", ")),
            (true, false) => ErasureStep::DoneWithNote(notes.join("; ")),
            (true, true) => ErasureStep::Done,
        })
    }
}

/// Erases the conflicts and the divergent writes of the erased rows, in all groups.
async fn erase_records(cell: Cell, erasure: Erasure) -> EraserResult {
    let mut is_done = true;
    for table in [CONFLICTS, DIVERGENT_WRITES] {
        let window = ScanWindow { pick: Pick::Between, since: TxClock::ZERO, until: None };
        let request =
            ScanRequest { window, keys_only: false, ..ScanRequest::keys(table, Bytes::new(), None) };
        let (mut scan, mut records) = (cell.scan(request, step_deadline()).await?, BTreeSet::new());
        while records.len() < RECORDS_AT_ONCE * RECORDS_AT_ONCE
            && let rows = scan.next(RECORDS_AT_ONCE * RECORDS_AT_ONCE, CHUNK_BYTES).await?
            && !rows.is_empty()
        {
            let earlier = rows.into_iter().filter(|row| row.time <= erasure.time);
            records.extend(earlier.filter_map(|row| erased_record(&erasure, table, row.key, row.value?)));
        }
        is_done &= records.is_empty();
        let suffixes: &[&[u8]] = match table {
            CONFLICTS => &[&[]],
            _ => &[&[], &[DivergentWriteRecord::VALUE], &[DivergentWriteRecord::NOTE]],
        };
        for keys in Vec::from_iter(records).chunks(RECORDS_AT_ONCE) {
            let mut ops = Vec::new();
            for key in keys {
                ops.extend(suffixes.iter().map(|suffix| erase_row(table, &[&key[..], *suffix].concat())));
            }
            cell.write_ops(ops, step_deadline()).await?;
        }
    }
    Ok(if is_done { ErasureStep::Done } else { ErasureStep::Waiting("more records remain".to_owned()) })
}

/// The key of the record to which a row of [`CONFLICTS`] or [`DIVERGENT_WRITES`] belongs, if it is
/// about an erased row.
fn erased_record(erasure: &Erasure, table: TableId, key: Bytes, value: Value) -> Option<Bytes> {
    if table == CONFLICTS {
        let conflict = Conflict::decode(&key, value.bytes)?;
        return erasure.covers(conflict.table, &conflict.key).then_some(key);
    }
    let length = key.iter().position(|byte| *byte == 0)? + 1 + DivergentWriteRecord::KEY_BYTES;
    key.get(length..).filter(|suffix| **suffix != [DivergentWriteRecord::VALUE])?;
    let record: DivergentWriteRecord = codec::decode("divergent write", &value.bytes).ok()?;
    erasure.covers(record.table, &record.key).then(|| key.slice(..length))
}
