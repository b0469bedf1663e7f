//! Exchanges erasures with the other cells, and removes this crate's copies of erased rows. See
//! `rules/erasures.rs` for the protocol.

use super::progress::{ProgressKey, ProgressRow};
use super::source::CHUNK_BYTES;
use super::{Geo, GeoError};
use crate::rules::erasures::{ErasureList, SharedErasure, shared_id};
use crate::rules::full_sync::{DivergentWriteRecord, RangeSync, has_first_copy};
use crate::rules::messages::{LinkResponse, Question, SourceState};
use bytes::Bytes;
use futures_util::future::join_all;
use skein_catalog::geo::group::{GeoGroup, GeoRange};
use skein_cell::{
    Cell, EraserResult, ErasureStage, ErasureStep, ScanRequest, ScanWindow, codec, step_deadline,
};
use skein_cohort::RequestError;
use skein_model::erasure::{Erasure, ErasureId, ErasureStatus, Holder, erase_row};
use skein_model::system_tables::{CONFLICTS, DIVERGENT_WRITES, ERASURE_PROGRESS, GEO_PROGRESS};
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
        let kept = self.kept_erasures(group).await?.value.unwrap_or_default();
        let list = ErasureList::of(group, self.home(), &erasures, &kept);
        let own = Arc::new(OwnErasures { latest, indexed_after, digest: list.digest(), list });
        locked(&self.caches.erasures.own).insert(group.id, own.clone());
        Ok(own)
    }

    async fn kept_erasures(&self, group: &GeoGroup) -> Result<ProgressRow<Vec<SharedErasure>>, RequestError> {
        self.progress_row(group, ProgressKey::Erasures, None).await
    }

    /// Saves the erasures that this cell offers, before a recovery moves `indexed_after` past them.
    pub(super) async fn keep_erasures(&self, group: &GeoGroup) -> Result<(), GeoError> {
        let mut kept = self.kept_erasures(group).await?;
        let shared = self.own_erasures(group, None).await?.list.shared.clone();
        if !shared.is_empty() {
            kept.value = Some(shared);
            self.commit(vec![kept.op()]).await?;
        }
        Ok(())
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
        let (since, mut ranges, mut spared) = (self.present_cut().await?, Vec::new(), BTreeSet::new());
        for (table, keys) in &shared.ranges {
            let range = group.position(*table, &keys.start).map(|position| &group.ranges[position]);
            let range = range.filter(|it| it.share.table == *table && it.share.keys.covers(keys));
            let range = range.ok_or_else(|| GeoError::wrong_response(cell))?;
            match self.has_unrelated_rows(group, range, keys, shared.origin).await? {
                true => _ = spared.insert(range.id),
                false => ranges.push((*table, keys.clone())),
            }
        }
        let erasure =
            Erasure { id: ErasureId(shared.id), origin: Some(shared.origin), ..self.new_erasure(ranges) };
        // Only the presence of an origin matters, so a wrong clock need not spread.
        let origin = Some(Origin { time: TxClock(1), ..shared.origin });
        let ops = erasure.range_ops().into_iter().map(|op| RowOp { origin, fence: group.fence, ..op });
        let mut ops = Vec::from_iter(ops.chain(erasure.record_ops()));
        if !spared.is_empty() {
            let mut kept = self.kept_erasures(group).await?;
            kept.value.get_or_insert_default().push(shared.clone());
            ops.push(kept.op());
        }
        // Another link may begin to copy a spared range.
        ops.extend(spared.into_iter().map(|range| RowOp {
            expect: vec![Expect::NotAfter(since)],
            ..RowOp::new(GEO_PROGRESS, ProgressKey::Merge(range).of(group), WriteOp::Hold)
        }));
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
        if range.indexed_after <= Some(erased.time) || self.has_begun_to_copy(group, range).await? {
            return Ok(false);
        }
        let request = ScanRequest::keys(range.share.table, keys.start.clone(), keys.end.clone());
        Ok(!self.scan(request, step_deadline()).await?.next(1, 1).await?.is_empty())
    }

    /// Whether this cell may have had another cell's rows in a range.
    async fn has_begun_to_copy(&self, group: &GeoGroup, range: &GeoRange) -> Result<bool, RequestError> {
        // Read the full sync first, because completing it advances the watermarks.
        let full_sync: ProgressRow<RangeSync> =
            self.progress_row(group, ProgressKey::Merge(range.id), None).await?;
        let progress = self.progress(group, None).await?;
        Ok(full_sync.value.is_some()
            || progress.marks(range.id).has_any()
            || progress.has_uncovered_rows(range.id)
            || range.is_restored()
            || self.former_ranges(group, range.share.table).await?.is_some())
    }

    /// Whether this cell could exchange a range's rows with one cell, and then hear of an older
    /// erasure from a third. With one writer, rows flow only from cells that have the writer's.
    pub(super) async fn may_yet_spare(
        &self,
        group: &GeoGroup,
        range: &GeoRange,
    ) -> Result<bool, RequestError> {
        Ok(range.epochs.is_none()
            && 2 < group.document.cells.len()
            && !self.has_begun_to_copy(group, range).await?)
    }

    /// Delays this cell's first full sync of a range until it knows all completed erasures: either
    /// the source, with this `state`, has had the group's rows, or every cell has responded.
    pub(super) async fn check_erasures_are_known(
        &self,
        group: &GeoGroup,
        position: usize,
        (source, state): (&str, &SourceState),
    ) -> Result<(), GeoError> {
        let range = &group.ranges[position];
        let is_restored = state.discarded_until.get(position).is_some_and(|it| *it != TxClock::ZERO);
        let is_unheard = |cell: &&String| {
            !locked(&self.caches.erasures.comparisons).contains_key(&(group.id, cell.to_string()))
        };
        let Some(unheard) = group.others().find(is_unheard) else { return Ok(()) };
        if is_restored
            || has_first_copy(state.site, &state.marks[position])
            || !self.may_yet_spare(group, range).await?
        {
            return Ok(());
        }
        Err(GeoError::link(
            source,
            format!("the first merge of {} needs a response from {unheard}", range.share),
        ))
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
        let state = self.state();
        let mut reached = Vec::new();
        for group in state.geo.groups.values().filter(|_| erasure.origin.is_none()) {
            let id = shared_id(group, erasure);
            let own = self.own_erasures(group, None).await?;
            let Some(shared) = own.list.shared.iter().find(|it| it.id == id) else { continue };
            reached.extend(state.geo.holders_of(&shared.ranges));
            let deadline = Instant::now() + STATUS_WITHIN;
            let ask = |cell| self.ask_cell(group, cell, Question::ErasureStatus(id), 0, deadline);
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
        let is_missed = |holder: &&Holder| !reached.iter().any(|it| it.continues(holder));
        let holders = Vec::from_iter(erasure.holders.iter().filter(is_missed).map(|it| it.name.clone()));
        Ok(match (waiting.is_empty(), notes.is_empty()) {
            (false, _) => ErasureStep::Waiting(waiting.join(", ")),
            _ if !holders.is_empty() => ErasureStep::Unconfirmed { holders, notes },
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
