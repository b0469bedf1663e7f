//! Runs the full sync of a range, page by page. See `rules/full_sync.rs` for the merge rules.

use super::link::{GeoLink, TURN};
use super::progress::{GeoProgress, ProgressKey, ProgressRow};
use super::source::CHUNK_BYTES;
use super::{GeoError, copied_scan, history_gaps};
use crate::rules::coverage::Coverage;
use crate::rules::full_sync::{
    DivergentWriteRecord, RangeSync, RowHead, StaleRows, SyncAction, TombstonesAfter, has_first_copy,
};
use crate::rules::intervals::{BYTES_MAX, ROWS_MAX};
use crate::rules::messages::{Copied, LinkResponse, Question, SourceState};
use crate::rules::replicas::{self, ForeignRows, reached_writer};
use bytes::Bytes;
use futures_util::future::{OptionFuture, join};
use skein_catalog::Command;
use skein_catalog::geo::group::{GeoGroup, GeoRange};
use skein_catalog::geo::state::GeoChange;
use skein_catalog::geo::watermarks::Watermarks;
use skein_cell::codec::to_value;
use skein_cell::step_deadline;
use skein_model::planted::{self, Bug};
use skein_model::system_tables::{DIVERGENT_WRITES, REPLICATED_TOMBSTONES};
use skein_model::{CellVersion, Expect, KeyRange, Origin, RowOp, Ttl, TxClock, Value, WriteOp};
use skein_storage::rows::ScanRow;
use std::collections::VecDeque;
use tokio::time::Instant;

/// How long a divergent write is kept.
pub(super) const DIVERGENT_WRITES_KEPT: Ttl = Ttl::fixed(90 * 86_400);
/// How many withheld values are requested at once.
const FETCHED_MAX: usize = 256;

/// See [`LinkResponse::Rows`].
struct TheirPage {
    rows: Vec<Copied>,
    next: Option<Bytes>,
    tombstones_after: TxClock,
}

/// The in-memory state of a full sync that a link is running.
struct FullSync<'a> {
    link: &'a GeoLink<'a>,
    group: &'a GeoGroup,
    range: &'a GeoRange,
    position: usize,
    /// The source's state at the start of the turn.
    state: &'a SourceState,
    /// Whether this sync replaces the rows that the cell had before it joined.
    is_joining: bool,
    /// Whether the cell had a copy before, so that it misses the versions in between.
    had_copy: bool,
    /// Whether the sync [is ahead](RangeSync::is_ahead) of the watermarks.
    is_ahead: bool,
    /// Whether the turn has found a row whose history gets a gap.
    has_skipped: bool,
    foreign: ForeignRows,
    /// The writes that this cell has already applied to the range.
    have: Coverage,
    /// The writes that this writer had before it [rejoined](super::rejoining).
    had: Vec<(KeyRange, Coverage)>,
    own_stale: StaleRows,
    source_stale: StaleRows,
    /// The operations buffered for the next transaction, and their total size.
    ops: Vec<RowOp>,
    bytes: usize,
    /// Rows whose values were withheld, each paired with the local version if it is divergent.
    lacking: Vec<(Bytes, Option<ScanRow>)>,
}

impl GeoLink<'_> {
    /// Starts or resumes the full sync of a range, and runs it for one turn. Returns whether a
    /// required sync has completed, or `None` if it is another link's turn. If the link does not
    /// require a full sync, a newly started sync is an anti-entropy pass.
    pub(super) async fn full_sync(
        &self,
        group: &GeoGroup,
        position: usize,
        state: &SourceState,
        is_needed: bool,
    ) -> Result<Option<bool>, GeoError> {
        let range = group.ranges.get(position).ok_or(GeoError::Changed)?;
        let mut progress_row: ProgressRow<RangeSync> =
            self.cell.progress_row(group, ProgressKey::Merge(range.id), None).await?;
        let progress = self.cell.progress(group, None).await?;
        let have = progress.marks(range.id);
        let recovers = group.recovers_from(range, self.source);
        let is_cleaner = !recovers && range.is_cleaned_from(self.source, &group.me);
        // A writer rewrites its divergent writes as valid writes only once it has its initial copy,
        // which may require a full sync. If the writer was restored, that sync replaces the
        // divergent writes that came from its backup.
        let fills_writer = !range.filled && range.adopts_divergent_writes(&group.me);
        let cleans = range.cleaning.filter(|_| is_cleaner || fills_writer && !recovers && !have.has_any());
        let is_other_turn = group.rollback.is_some()
            || state.is_rolled_back
            || range.cleaning.is_some() && !is_cleaner && !fills_writer;
        let has_copy = has_first_copy(self.run.home.site, &have);
        let is_joining = !recovers && replicas::is_joining(group, range, self.run.home.site, &have);
        let lacks_writers_rows = reached_writer(group, range, &state.marks[position]) == TxClock::ZERO;
        if is_other_turn && !recovers || is_joining && lacks_writers_rows {
            self.run.end_full_sync(self.source, position);
            return Ok(None);
        }
        if !recovers && cleans.is_none() && replicas::is_rejoining(range, position, self.source, &have, state)
        {
            let why = format!("waiting for the writer of {} to compare its rows with a replica", range.share);
            return Err(GeoError::link(self.source, why));
        }
        if !has_copy && !recovers {
            self.cell.check_erasures_are_known(group, position, (self.source, state)).await?;
        }
        let is_anti_entropy_due = (progress.0.get(&state.site))
            .is_some_and(|it| it.of(range.id).is_anti_entropy_due(&state.marks[position]));
        // The first full sync also fetches rows that originated here, because this cell may be
        // rejoining the group.
        let (own, mut gaps) = (self.run.home.site, progress.gaps(range.id));
        if !have.has_any() {
            gaps.entry(own).or_default().add(TxClock::ZERO, TxClock::MAX);
        }
        let own_mark = if have.has_any() || recovers { TxClock::MAX } else { TxClock::ZERO };
        let have = Coverage { marks: have.with(own, own_mark), gaps };
        let earlier = progress_row.value.clone();
        // If the source of an unfinished full sync has left the group, a new full sync is needed to
        // replace it.
        let is_needed = is_needed || earlier.as_ref().is_some_and(|it| it.is_orphaned(group));
        let is_current = |it: &RangeSync| {
            (it.cleans, it.recovers) == (cleans, recovers)
                && (it.site != state.site || it.can_continue(state, position))
        };
        // Allow only one full sync per range at a time. With two, each could scan past a key before
        // the other writes that row.
        let mut full_sync = match progress_row.value.take().filter(is_current) {
            Some(full_sync) if full_sync.site == state.site => full_sync,
            _ if !(is_needed || is_anti_entropy_due) => {
                // No other link would replace a sync that this link can no longer resume.
                if let Some(obsolete) = earlier.filter(|it| it.source == self.source) {
                    self.run.discard(group, range, &obsolete, progress_row).await?;
                }
                self.run.end_full_sync(self.source, position);
                return Ok(None);
            }
            // A link that removes divergent writes does not wait for the existing sync, because a
            // sync from a former writer would never resume.
            Some(other) if !is_cleaner && !self.run.is_silent(other.site) => {
                self.run.end_full_sync(self.source, position);
                return Ok(None);
            }
            _ => RangeSync {
                source: self.source.to_owned(),
                site: state.site,
                at: state.cut,
                // If a cell has divergent writes, a missing row does not imply a deletion.
                coverage: if recovers && state.is_cleaning {
                    Coverage::default()
                } else if has_copy && !recovers && cleans.is_none() {
                    self.coverage_to_adopt(group, position, &have.marks, state)
                } else {
                    state.coverage(position)
                },
                cleans,
                is_anti_entropy: !is_needed || recovers,
                recovers,
                own_marks: have.marks.clone(),
                next: Some(range.share.keys.start.clone()),
                ..RangeSync::default()
            },
        };
        self.run.begin_full_sync(self.source, position);
        if full_sync.needs_consent() && !range.may_delete {
            let (name, rows) = (&group.name, full_sync.deletions);
            return Err(GeoError::link(
                self.source,
                format!(
                    "the remote cell has deleted {rows} rows of {} that this cell still has; review them \
                     with `skein group status {name} --json`, then run `skein group repair {name} \
                     --yes-delete`",
                    range.share
                ),
            ));
        }
        if full_sync.next.is_none() && !full_sync.deletes {
            (full_sync.next, full_sync.deletes) = (full_sync.listed.first().cloned(), true);
        }
        match earlier.filter(|it| (it.site, it.at) != (full_sync.site, full_sync.at)) {
            Some(replaced) => {
                progress_row.value = Some(full_sync.clone());
                progress_row.time = self.run.abandon(group, range, &replaced, progress_row.op()).await?;
            }
            None => self.store(&mut progress_row, &full_sync).await?,
        }
        let mut work = FullSync {
            link: self,
            group,
            range,
            position,
            state,
            is_joining,
            had_copy: has_copy || range.is_restored(),
            is_ahead: full_sync.is_ahead(group, range, &have.marks),
            has_skipped: false,
            // A first sync may bring back rows that the writer once got from the source. Only a
            // cell of the previous release offers others.
            foreign: match !recovers && (has_copy || range.filled && state.is_previous_release()) {
                true => ForeignRows::of(range, position, self.source, state),
                false => ForeignRows::default(),
            },
            own_stale: self.own_stale(group, position, &have.marks, state),
            source_stale: self.source_stale(group, position, &full_sync, state).await?,
            have,
            had: self.cell.formerly_held(group, range).await?,
            ops: Vec::new(),
            bytes: 0,
            lacking: Vec::new(),
        };
        let (begun, have, turn_ends) = (full_sync.clone(), work.have.marks.clone(), Instant::now() + TURN);
        let fetch = |from| self.page(group, position, &begun, from, &have);
        let mut page = OptionFuture::from(full_sync.next.clone().map(fetch)).await.transpose()?;
        while let Some(fetched) = page {
            let Some(fetched) = fetched else {
                // The other cell no longer has the history at that timestamp, so the full sync
                // restarts.
                self.run.abandon(group, range, &full_sync, progress_row.without_value().op()).await?;
                return Err(GeoError::Changed);
            };
            self.record_seen(group, position, state, &fetched.rows).await?;
            let following = fetched.next.clone().filter(|_| Instant::now() < turn_ends).map(fetch);
            let (applied, following) =
                join(work.page(&mut full_sync, fetched), OptionFuture::from(following)).await;
            applied?;
            self.store(&mut progress_row, &full_sync).await?;
            page = following.transpose()?;
        }
        if full_sync.next.is_some() || (!full_sync.deletes && 0 < full_sync.deletions) {
            return Ok(Some(false));
        }
        if !self.copy_records(group, position, &full_sync, state).await? {
            return Ok(Some(false));
        }
        self.finish(group, range, &full_sync, progress_row).await?;
        self.run.end_full_sync(self.source, position);
        Ok(Some(!full_sync.is_anti_entropy))
    }

    /// The source's coverage, for a cell that already has a copy with the watermarks `own`.
    fn coverage_to_adopt(
        &self,
        group: &GeoGroup,
        position: usize,
        own: &Watermarks,
        state: &SourceState,
    ) -> Coverage {
        let (range, mut coverage) = (&group.ranges[position], state.coverage(position));
        if range.is_only_read_by(self.source) && own.of(state.site) == TxClock::ZERO {
            let is_delivering = |site| !self.run.is_silent(site);
            let marks =
                replicas::marks_without_newer_writes(group, range, (own, &coverage.marks), is_delivering);
            coverage.marks = marks.unwrap_or(coverage.marks);
        }
        coverage
    }

    /// The local rows that the source may have deleted before it was restored.
    fn own_stale(
        &self,
        group: &GeoGroup,
        position: usize,
        marks: &Watermarks,
        state: &SourceState,
    ) -> StaleRows {
        let (home, discarded) =
            (self.run.home, state.discarded_until.get(position).copied().unwrap_or_default());
        StaleRows::new(home.site, group.reached(marks, self.source), home.former.map(|(_, at)| at), discarded)
    }

    /// The source's rows that this cell may have deleted before it was restored, or before it began
    /// a recovery in which it cannot trust its watermarks.
    async fn source_stale(
        &self,
        group: &GeoGroup,
        position: usize,
        full_sync: &RangeSync,
        state: &SourceState,
    ) -> Result<StaleRows, GeoError> {
        let (range, home) = (&group.ranges[position], self.run.home);
        // Prefer the watermarks at the sync's timestamp, but a recovery does not always save them.
        let marks =
            Some(&full_sync.coverage.marks).filter(|it| it.has_any()).unwrap_or(&state.marks[position]);
        let (site, discarded) = if group.rollback.as_ref().is_some_and(|it| it.is_partial) {
            if marks.of(home.site) == TxClock::ZERO && state.restored_at.is_none() {
                // The source is a new member that has not finished its initial copy.
                return Ok(StaleRows::default());
            }
            let horizon = |table| self.cell.oldest_readable(table, TxClock(1), step_deadline());
            (home.site, horizon(REPLICATED_TOMBSTONES).await?.min(horizon(range.share.table).await?))
        } else {
            (home.former.map_or(home.site, |(site, _)| site), range.discarded_until)
        };
        Ok(StaleRows::new(state.site, marks.of(site), state.restored_at, discarded))
    }

    /// Records the other cell's view of each site's history, and that cell's newest write in the
    /// page.
    async fn record_seen(
        &self,
        group: &GeoGroup,
        position: usize,
        state: &SourceState,
        rows: &[Copied],
    ) -> Result<(), GeoError> {
        let record = |progress: GeoProgress| {
            let mut ops = Vec::new();
            for (site, mut progress) in progress.0 {
                if site == self.run.home.site {
                    continue;
                }
                let mut seen = self.seen_with(group, site, &progress, state, state.seen_of(site))?;
                let indexed = state.indexed_after[position].next()..=self.cell.latest_origin();
                let own =
                    rows.iter().map(|row| row.origin).filter(|it| it.site == site && site == state.site);
                seen.last_write = own
                    .map(|it| it.time)
                    .filter(|it| indexed.contains(it))
                    .fold(seen.last_write, TxClock::max);
                ops.extend(progress.edit(group, &|_, it| it.seen = seen));
            }
            Ok(ops)
        };
        self.run.commit_progress(group, &record).await.map(drop)
    }

    /// Saves the full sync's progress row.
    async fn store(
        &self,
        progress_row: &mut ProgressRow<RangeSync>,
        full_sync: &RangeSync,
    ) -> Result<(), GeoError> {
        progress_row.value = Some(full_sync.clone());
        progress_row.time = Some(self.cell.commit(vec![progress_row.op()]).await?);
        Ok(())
    }

    /// Returns `None` if the other cell no longer has history at the sync's timestamp.
    async fn page(
        &self,
        group: &GeoGroup,
        range: usize,
        full_sync: &RangeSync,
        from: Bytes,
        have: &Watermarks,
    ) -> Result<Option<TheirPage>, GeoError> {
        let share = &group.ranges[range].share;
        let question = Question::Rows {
            range,
            at: Some(full_sync.at),
            from: from.clone(),
            have: have.clone(),
            recovers: group.rollback.is_some(),
        };
        let (state, response) = self.ask(group, question).await?;
        match response {
            _ if !full_sync.can_continue(&state, range) => Ok(None),
            LinkResponse::Gone => Ok(None),
            LinkResponse::Rows { rows, next, tombstones_after } => {
                // Validate the key order, because the merge would mistake an out-of-order row for a
                // deleted row.
                let keys = || rows.iter().map(|row| &row.key).chain(&next);
                let is_sound = keys().is_sorted_by(|a, b| a < b)
                    && keys().all(|key| from <= *key && share.keys.contains(key))
                    && next.as_ref() != Some(&from)
                    && rows.iter().all(|row| row.table == share.table);
                is_sound
                    .then_some(Some(TheirPage { rows, next, tombstones_after }))
                    .ok_or_else(|| GeoError::wrong_response(self.source))
            }
            _ => Err(GeoError::wrong_response(self.source)),
        }
    }

    /// Advances the watermarks to match the other cell's, and ends the full sync.
    async fn finish(
        &self,
        group: &GeoGroup,
        range: &GeoRange,
        full_sync: &RangeSync,
        progress_row: ProgressRow<RangeSync>,
    ) -> Result<(), GeoError> {
        let home = self.run.home;
        // A restored cell extends its watermarks to cover the rows from its backup only at the end
        // of the full sync, because some of those rows may have been deleted since the backup was
        // taken.
        let former =
            home.former.into_iter().filter(|(site, _)| full_sync.coverage.marks.of(*site) != TxClock::ZERO);
        let marks =
            former.fold(full_sync.coverage.marks.clone(), |marks, (site, time)| marks.with(site, time));
        let (deletion, now) = (progress_row.without_value().op(), self.cell.present_cut().await?);
        let advance = |progress: GeoProgress| {
            let mut ops = vec![deletion.clone()];
            let is_beyond_retention = !full_sync.is_anti_entropy
                && full_sync.cleans.is_none()
                && progress.marks(range.id).of(full_sync.site) != TxClock::ZERO;
            let (own, table) = (progress.marks(range.id), range.share.table);
            if !full_sync.recovers && replicas::is_joining(group, range, home.site, &own) {
                ops.push(ProgressKey::Joined(table).put(group, Some(&())));
            }
            // Versions were skipped even if no row differs: a row may have come and gone.
            let has_lapsed =
                is_beyond_retention && (range.epochs.is_none() || full_sync.is_ahead(group, range, &own));
            if has_lapsed || full_sync.cleans.is_some() && own.has_any() {
                ops.push(history_gaps::record(group, table));
            }
            let anti_entropy =
                [Origin { time: full_sync.at, site: full_sync.site }, Origin { time: now, site: home.site }];
            for (site, mut progress) in progress.0 {
                if site == home.site && !full_sync.recovers && !planted::is(Bug::OwnWritesAgain) {
                    continue;
                }
                let mut arrived = progress.of(range.id);
                let (before, theirs) = (arrived.gaps.clone(), full_sync.coverage.gaps_of(site));
                let taken =
                    if full_sync.is_anti_entropy { full_sync.own_marks.of(site) } else { TxClock::MAX };
                arrived.gaps.fill(marks.of(site).min(taken), theirs);
                if arrived.gaps != before {
                    arrived.synced = arrived.synced.max(before.end().min(marks.of(site)));
                }
                if !full_sync.is_anti_entropy && arrived.watermark < marks.of(site) {
                    arrived.gaps.add_within(theirs, arrived.watermark, marks.of(site));
                    (arrived.watermark, arrived.synced) = (marks.of(site), marks.of(site));
                }
                if full_sync.cleans.is_some() {
                    // Clear the record of the abandoned sync, because this sync has removed the
                    // rows that the watermarks did not cover. If the site's cell is lost, its
                    // watermark would never reach the recorded timestamp.
                    arrived.abandoned = TxClock::ZERO;
                }
                if is_beyond_retention {
                    arrived.anti_entropy = Some(anti_entropy);
                } else if site == full_sync.site && arrived.is_anti_entropy_due(&full_sync.coverage.marks) {
                    arrived.anti_entropy = None;
                }
                progress.set(group, range.id, arrived);
                ops.push(progress.op());
            }
            Ok(ops)
        };
        self.run.commit_progress(group, &advance).await?;
        let RangeSync { their_rows: rows, deletions, .. } = full_sync;
        tracing::info!(
            group = group.name,
            from = self.source,
            rows,
            deletions,
            "completed a full sync \
             of {}",
            range.share
        );
        if full_sync.cleans.is_some() || range.may_delete {
            let change = GeoChange::Synced { range: range.id, cleaned: full_sync.cleans };
            self.cell.change_group(&group.name, change, step_deadline()).await?;
        }
        if full_sync.recovers {
            let change = GeoChange::RecoveredFrom(range.id, self.source.to_owned());
            self.cell.change_group(&group.name, change, step_deadline()).await?;
        }
        self.run.changed.notify_one();
        Ok(())
    }
}

impl FullSync<'_> {
    /// Merges the keys from the full sync's current position up to `next`.
    async fn page(
        &mut self,
        full_sync: &mut RangeSync,
        TheirPage { rows: theirs, next, tombstones_after }: TheirPage,
    ) -> Result<(), GeoError> {
        let (cell, share, home) = (self.link.cell, &self.range.share, self.link.run.home);
        let divergent_writes = self.range.divergent_spans();
        if !full_sync.recovers
            && theirs.iter().any(|row| self.group.is_divergent(&divergent_writes, row.origin))
        {
            return self.reject(format!("the remote cell still has divergent writes in {share}")).await;
        }
        // A writer's rollback can bring back divergent writes that it had already set aside. No
        // later sync would replace them, and the writer would adopt them.
        let replaces_divergent = full_sync.cleans.is_some()
            || full_sync.recovers && self.range.adopts_divergent_writes(&self.group.me);
        let obstacle = cell.obstacle_to_merge(self.group, self.range);
        let keys = KeyRange {
            start: full_sync.next.clone().unwrap_or_default(),
            end: next.clone().or(share.keys.end.clone()),
        };
        let mut scan = cell.scan(copied_scan(share.table, keys, None, true), step_deadline()).await?;
        let (mut owns, mut theirs, mut has_more) = (VecDeque::new(), VecDeque::from(theirs), true);
        let mut tombstones = TombstonesAfter { own: TxClock::MAX, theirs: tombstones_after };
        loop {
            if owns.is_empty() && has_more {
                owns = scan.next(usize::MAX, CHUNK_BYTES).await?.into();
                has_more = !owns.is_empty();
                tombstones.own = cell.tombstones_after(self.group, self.range).await?;
            }
            let firsts =
                owns.front().map(|row| &row.key).into_iter().chain(theirs.front().map(|row| &row.key));
            let Some(key) = firsts.min().cloned() else { break };
            let (own, their) =
                (owns.pop_front_if(|row| row.key == key), theirs.pop_front_if(|row| row.key == key));
            if !full_sync.deletes {
                full_sync.own_rows += u64::from(own.is_some());
                full_sync.their_rows += u64::from(their.is_some());
            }
            let own_head = own.as_ref().map(|row| RowHead {
                origin: home.origin(row.info.origin, row.time),
                is_deletion: !row.is_live_at(scan.until()),
            });
            let their_head =
                their.as_ref().map(|row| RowHead { origin: row.origin, is_deletion: row.value.is_none() });
            let is_divergent =
                own_head.is_some_and(|it| self.group.is_divergent(&divergent_writes, it.origin));
            let is_replaced = self.is_joining
                && own.as_ref().zip(own_head).is_some_and(|(row, head)| {
                    replicas::is_replaced(
                        self.group,
                        head,
                        their_head,
                        Some(row.time) <= self.range.indexed_after,
                    )
                });
            match (full_sync.compare(own_head, their_head, &self.have, tombstones), own, own_head) {
                _ if their_head.is_some_and(|it| self.group.is_divergent(&divergent_writes, it.origin)) => {}
                (_, own, _) if is_divergent && replaces_divergent || is_replaced => {
                    self.has_skipped |= self.had_copy;
                    self.take(full_sync, key, their, own).await?
                }
                (SyncAction::Take, ..) if their_head.is_some_and(|it| self.foreign.contain(it.origin)) => {}
                (SyncAction::Take, ..) if their_head.is_some_and(|it| self.has_had(&key, it.origin)) => {}
                (SyncAction::Take, None, _) if self.source_stale.contain(their_head) => {
                    return self.reject(self.describe_stale(self.link.source, &self.group.me)).await;
                }
                (SyncAction::Keep, ..) if their.is_none() && self.own_stale.contain(own_head) => {
                    return self.reject(self.describe_stale(&self.group.me, self.link.source)).await;
                }
                (SyncAction::Take, ..) => {
                    let adds_value = own_head < their_head && their_head.is_some_and(|it| !it.is_deletion);
                    if let Some(why) = obstacle.as_ref().filter(|_| adds_value) {
                        return self.reject(why.clone()).await;
                    }
                    self.has_skipped |=
                        own_head < their_head && their_head.is_some_and(|it| self.skips_to(it));
                    self.take(full_sync, key, their, None).await?
                }
                // Leave a divergent value in place. The sync that removes divergent writes will
                // save a copy of it.
                (SyncAction::Delete, ..) if is_divergent => {}
                (SyncAction::Delete, Some(own), Some(head)) if full_sync.deletes => {
                    self.has_skipped |= self.had_copy;
                    // Reuse the value's origin, so that the deletion supersedes only this value.
                    self.push(self.deletion(key, head.origin), &own);
                }
                (SyncAction::Delete, ..) => full_sync.count_deletion(&key),
                (SyncAction::Keep, ..) => {}
            }
            if FETCHED_MAX <= self.lacking.len() {
                self.fetch_lacking(full_sync).await?;
            }
            self.flush(false).await?;
        }
        self.fetch_lacking(full_sync).await?;
        self.flush(true).await?;
        full_sync.next = next;
        Ok(())
    }

    fn has_had(&self, key: &[u8], write: Origin) -> bool {
        self.had.iter().any(|(keys, coverage)| keys.contains(key) && coverage.covers(write))
    }

    /// Whether taking this version may leave out earlier ones. Where all cells write, the rows of a
    /// site that is new to this cell are an initial copy, which has no history.
    fn skips_to(&self, theirs: RowHead) -> bool {
        let is_known = self.have.marks.of(theirs.origin.site) != TxClock::ZERO;
        self.range.is_restored() || self.had_copy && (is_known || self.range.epochs.is_some())
    }

    fn describe_stale(&self, older: &str, newer: &str) -> String {
        let (group, table) = (&self.group.name, &self.range.share.name);
        format!(
            "{older} has old rows of {table} that {newer} may have deleted; to keep them, run `skein group \
             remove {group}` in {newer}; to discard all of {older}'s rows, run that command and `skein table \
             empty {table}` in {older}; then apply the document again"
        )
    }

    /// Fails because the rows cannot be merged. Also invalidates the sync, which reads at a
    /// fixed timestamp and so could never finish.
    async fn reject(&self, why: String) -> Result<(), GeoError> {
        let cell = self.link.cell;
        let mut row: ProgressRow<RangeSync> =
            cell.progress_row(self.group, ProgressKey::Merge(self.range.id), None).await?;
        row.value = row.value.map(|full_sync| RangeSync { site: Default::default(), ..full_sync });
        cell.commit(vec![row.op()]).await?;
        Err(GeoError::link(self.link.source, why))
    }

    /// Writes the other cell's version of a row. If `divergent_write` is given, that local version
    /// is replaced and recorded as a divergent write.
    async fn take(
        &mut self,
        full_sync: &RangeSync,
        key: Bytes,
        theirs: Option<Copied>,
        divergent_write: Option<ScanRow>,
    ) -> Result<(), GeoError> {
        if theirs.as_ref().is_some_and(|row| row.withheld) {
            self.lacking.push((key, divergent_write));
            return Ok(());
        }
        self.bytes += theirs.as_ref().map_or(0, Copied::bytes);
        let op = theirs
            .map(|row| self.link.copy_op(self.group, self.range, row, full_sync.at, false))
            .transpose()?;
        let Some(divergent_write) = divergent_write else {
            self.ops.extend(op);
            return Ok(());
        };
        let origin = self.link.run.home.origin(divergent_write.info.origin, divergent_write.time);
        // Give the deletion a minimal origin timestamp, so that any later change that the writer
        // makes to the row supersedes it.
        let op = op.unwrap_or_else(|| self.deletion(key, Origin { time: RowHead::UNDONE, ..origin }));
        let now = self.link.cell.read_boxed(op.table, op.key.clone(), None, step_deadline()).await?;
        let value = now.value.filter(|_| now.time == divergent_write.time);
        // A joining replica loses nothing if it has no value, or the same value as the writer.
        let is_kept = value.as_ref().is_none_or(|own| matches!(&op.op, WriteOp::Update(new) if new == own));
        if !is_kept || self.group.is_divergent(&self.range.divergent_spans(), origin) {
            self.set_aside(&divergent_write, origin, value).await?;
        }
        // If the row was modified concurrently, the record is stale and the page is retried.
        self.push(RowOp { or_skip: false, ..op }, &divergent_write);
        Ok(())
    }

    /// Adds the operations that record a local version as a divergent write.
    async fn set_aside(
        &mut self,
        row: &ScanRow,
        origin: Origin,
        value: Option<Value>,
    ) -> Result<(), GeoError> {
        let (table, key) = (self.range.share.table, &row.key);
        if let Some(value) = &value {
            self.link.cell.values.keep_chunks(table, key, value, DIVERGENT_WRITES_KEPT.seconds).await?;
        }
        tracing::warn!(group = self.group.name, %table, %origin, "replacing a divergent write; see `skein \
            group divergent`");
        metrics::counter!("skein_group_strays_total", "group" => self.group.name.clone()).increment(1);
        let record = DivergentWriteRecord {
            table,
            key: key.clone(),
            origin,
            is_deletion: value.is_none(),
            ttl: row.info.absolute_ttl(row.time).map(|ttl| Ttl::until(ttl.deadline)),
        };
        let record_key = record.row_key(&self.group.name);
        self.bytes += value.as_ref().map_or(0, |value| value.bytes.len()) + 2 * key.len();
        let value =
            value.map(|value| ([&record_key[..], &[DivergentWriteRecord::VALUE]].concat().into(), value));
        for (key, value) in value.into_iter().chain([(record_key, to_value(&record))]) {
            self.ops.push(RowOp {
                ttl: Some(DIVERGENT_WRITES_KEPT),
                ..RowOp::new(DIVERGENT_WRITES, key, WriteOp::Update(value))
            });
        }
        Ok(())
    }

    fn deletion(&self, key: Bytes, origin: Origin) -> RowOp {
        let op = RowOp::new(self.range.share.table, key, WriteOp::Delete);
        RowOp { origin: Some(origin), fence: self.group.fence, or_skip: true, ..op }
    }

    /// Adds an operation that replaces exactly this version.
    fn push(&mut self, op: RowOp, own: &ScanRow) {
        self.bytes += op.key.len();
        self.ops.push(RowOp { expect: vec![Expect::NotAfter(own.time)], ..op });
    }

    async fn fetch_lacking(&mut self, full_sync: &RangeSync) -> Result<(), GeoError> {
        let mut lacking = VecDeque::from(std::mem::take(&mut self.lacking));
        while !lacking.is_empty() {
            let rows = lacking.iter().map(|(key, _)| (self.range.share.table, key.clone())).collect();
            let (state, response) =
                self.link.ask(self.group, Question::Keys { at: Some(full_sync.at), rows }).await?;
            let found = match response {
                _ if !full_sync.can_continue(&state, self.position) => return Err(GeoError::Changed),
                LinkResponse::Keys(found) if (1..=lacking.len()).contains(&found.len()) => found,
                LinkResponse::Gone => return Err(GeoError::Changed),
                _ => return Err(GeoError::wrong_response(self.link.source)),
            };
            for (row, (key, divergent_write)) in
                found.into_iter().zip(std::iter::from_fn(|| lacking.pop_front()))
            {
                if row
                    .as_ref()
                    .is_some_and(|it| it.withheld || it.key != key || it.table != self.range.share.table)
                {
                    return Err(GeoError::wrong_response(self.link.source));
                }
                self.take(full_sync, key, row, divergent_write).await?;
                self.flush(false).await?;
            }
        }
        Ok(())
    }

    /// Commits the operations if enough have accumulated, or if `all` is set.
    async fn flush(&mut self, all: bool) -> Result<(), GeoError> {
        if !self.ops.is_empty() && (all || ROWS_MAX <= self.ops.len() || BYTES_MAX <= self.bytes) {
            let (rows, bytes) = (self.ops.len(), std::mem::take(&mut self.bytes));
            let (cell, source) = (self.link.cell, self.link.source);
            cell.check_uniqueness(self.group, self.range, source, self.state)?;
            self.stop_reads().await?;
            let skipped = self.has_skipped.then_some(self.range.share.table);
            cell.commit_separate_copies(
                self.group,
                (source, self.state),
                std::mem::take(&mut self.ops),
                skipped,
            )
            .await?;
            self.link.pace(self.group, rows, bytes, true).await;
        }
        Ok(())
    }

    /// Makes a replica reject reads of the range, if they could show only part of the sync.
    async fn stop_reads(&self) -> Result<(), GeoError> {
        let (cell, id) = (self.link.cell, self.range.id);
        let group = cell.group(&self.group.name)?;
        let is_read = |it: &GeoRange| it.id == id && it.filled && it.writer() != Some(&group.me);
        if self.is_ahead && group.ranges.iter().any(is_read) && cell.state().has(CellVersion::V0_10) {
            let command = Command::Geo { group: group.name.clone(), change: GeoChange::Refilling(id) };
            cell.change_catalog(command, step_deadline()).await?;
        }
        Ok(())
    }
}
