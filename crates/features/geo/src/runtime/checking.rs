//! Runs anti-entropy: compares this cell with another cell, and repairs this one.
//! `crates/features/geo/README.md` describes the protocol.

use super::link::AHEAD_MAX;
use super::progress::ProgressKey;
use super::source::{CHUNK_BYTES, GeoCut, malformed};
use super::{Geo, GeoError, copied_scan};
use crate::rules::compare::{
    BUCKETS_MAX, BothMarks, CheckQuestion, CheckResponse, KeySpan, RowHashing, RowVerdict, SPAN_ROWS,
    SeenVersion, SpanExtent, SpanWanted, SuspectRow, unsent_after,
};
use crate::rules::findings::{named_row, row_name};
use crate::rules::intervals::BYTES_MAX;
use crate::rules::messages::{Copied, LinkResponse, Question, SourceState};
use crate::rules::replicas::ForeignRows;
use bytes::Bytes;
use futures_util::future::{BoxFuture, OptionFuture, join, try_join_all};
use skein_api::geo::checks::{
    CheckProgress, CheckRequest, CheckResult, CheckStep, DifferenceKind, RowDifference,
};
use skein_api::geo::document::Share;
use skein_catalog::geo::group::GeoGroup;
use skein_cell::step_deadline;
use skein_cohort::RequestError;
use skein_model::{Expect, KeyRange, Precedes, RowOp, TxClock};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The time budget for a step. No new work is started once it is used up.
const STEP: Duration = Duration::from_secs(3);
/// A step starts no more work once it has found this many differences.
const DIFFERENCES_MAX: usize = 50_000;
/// The limits on a span's total key size and read time. The other cell uses higher limits.
const SPAN_BYTES: usize = 4 << 20;
const SPAN_TIME: Duration = Duration::from_secs(1);
/// The number of extra versions that the other cell reads before cutting a span short.
const SPAN_SLACK: usize = 25_000;
/// The batch size for looking up and repairing suspect rows.
const BATCH_ROWS: usize = 1_000;
/// The number of explicitly requested rows that are read concurrently.
const KEYS_AT_ONCE: usize = 8;
/// The maximum number of attempts per step, and the pause between attempts. Each attempt uses new
/// cuts.
const ATTEMPTS: u32 = 4;
const PAUSE: Duration = Duration::from_millis(100);
/// The timeout for a request to the other cell.
const RESPONSE_WITHIN: Duration = Duration::from_secs(20);
/// An interrupted repair that is older than this restarts from the beginning.
const RESUMED_WITHIN: Duration = Duration::from_secs(86_400);

/// A repair's checkpoint: when it was stored, whether the repair is deep, and its progress.
type StoredRepair = (u64, bool, CheckProgress);

/// A comparison of one range, using one consistent cut in each cell.
struct Comparison<'a> {
    cell: &'a Geo,
    group: Arc<GeoGroup>,
    position: usize,
    with: &'a str,
    repairs: bool,
    own_cut: TxClock,
    their_state: SourceState,
    marks: BothMarks,
    /// The other cell's rows that a repair must not take.
    foreign: ForeignRows,
    hashing: RowHashing,
    /// The instant after which no more work is started.
    ends: Instant,
    step: &'a mut CheckStep,
}

impl Geo {
    /// Runs one step of a check: spends a few seconds comparing the next rows against another cell.
    /// Does not modify the group's rows. The final step records the result for status reporting.
    pub fn check_group<'a>(
        &'a self,
        name: &'a str,
        request: CheckRequest,
    ) -> BoxFuture<'a, Result<CheckStep, GeoError>> {
        Box::pin(async move { self.step_of_check(name, request, false).await })
    }

    /// Like [`Geo::check_group`], but also fetches the rows that are missing or outdated in this
    /// cell. The first step resumes an interrupted repair.
    pub fn repair_group<'a>(
        &'a self,
        name: &'a str,
        request: CheckRequest,
    ) -> BoxFuture<'a, Result<CheckStep, GeoError>> {
        Box::pin(async move { self.step_of_check(name, request, true).await })
    }

    async fn step_of_check(
        &self,
        name: &str,
        request: CheckRequest,
        repairs: bool,
    ) -> Result<CheckStep, GeoError> {
        self.refresh(step_deadline()).await?;
        let (group, with) = (self.group(name)?, &request.with);
        let Some(other) = group.document.cells.get(with).filter(|_| *with != group.me) else {
            let others = group.others().cloned().collect::<Vec<_>>().join(", ");
            return Err(GeoError::Refused(format!(
                "{with:?} is not another cell in group {name}; specify one of {others}"
            )));
        };
        let mut step =
            CheckStep { progress: request.progress.clone().unwrap_or_default(), ..Default::default() };
        if let Some(rows) = &request.rows {
            self.compare_named(&group, with, rows, repairs, &mut step).await?;
            return Ok(step);
        }
        let (repair_key, wall) = (ProgressKey::Repair(other.cell), self.wall().0);
        if repairs
            && request.progress.is_none()
            && let Some((stored, deep, progress)) =
                self.progress_row::<StoredRepair>(&group, repair_key, None).await?.value
            && deep == request.deep
            && Duration::from_micros(wall.saturating_sub(stored)) < RESUMED_WITHIN
            && progress.next.as_ref().is_some_and(|row| named_row(&group, row).is_some())
        {
            (step.resumed_at, step.progress) = (progress.next.clone(), progress);
        }
        self.compare_next(&group, &request, repairs, &mut step).await?;
        let CheckProgress { next, rows, differing, damaged, postponed, .. } = step.progress.clone();
        if repairs {
            let stored: StoredRepair = (wall, request.deep, step.progress.clone());
            self.put_progress(&group, repair_key, next.as_ref().map(|_| &stored)).await?;
        }
        if next.is_none() && (postponed.is_empty() || 0 < differing) {
            let key = ProgressKey::Check(other.cell);
            let last: Option<CheckResult> = self.progress_row(&group, key, None).await?.value;
            // Only a deep check can confirm that corruption has been fixed.
            let damaged = last.filter(|_| !request.deep).map_or(damaged, |last| last.damaged.max(damaged));
            let (ended, differing) = (self.wall().0, differing.max(damaged));
            self.put_progress(
                &group,
                key,
                Some(&CheckResult { with: with.clone(), ended, rows, differing, damaged }),
            )
            .await?;
        }
        Ok(step)
    }

    /// Compares rows of one range, from the check's current position.
    async fn compare_next(
        &self,
        group: &GeoGroup,
        request: &CheckRequest,
        repairs: bool,
        step: &mut CheckStep,
    ) -> Result<(), GeoError> {
        let start_of =
            |at: usize| group.ranges.get(at).map(|it| row_name(group, it.share.table, &it.share.keys.start));
        let first = step.progress.next.clone().or_else(|| start_of(0)).unwrap_or_default();
        let (position, from) = named_row(group, &first).ok_or_else(|| {
            GeoError::Refused(format!(
                "{first} is not in group {}; start again from the beginning",
                group.name
            ))
        })?;
        let mut attempt = 0;
        loop {
            let mut reached = Some(from.clone());
            // Use a smaller span on a retry, so that the comparison finishes while the history at
            // its cuts is still retained.
            let span_rows = request.limit.unwrap_or(usize::MAX).clamp(1, SPAN_ROWS >> (2 * attempt));
            let outcome = async {
                let mut comparison =
                    self.begin(group, position, &request.with, request.deep, repairs, step).await?;
                comparison.spans(&mut reached, span_rows, request.limit).await
            };
            let outcome = outcome.await;
            attempt += 1;
            match outcome {
                // Keep the results so far. A persistent error will stop the next step.
                Err(_) if reached.as_ref() != Some(&from) => {}
                Err(error) if passes(&error) && attempt < ATTEMPTS => {
                    sleep(PAUSE).await;
                    continue;
                }
                Err(GeoError::Unfinished(why)) => {
                    step.progress.postponed.push(format!("{}: {why}", group.ranges[position].share));
                    reached = None;
                }
                outcome => outcome?,
            }
            let table = group.ranges[position].share.table;
            step.progress.next =
                reached.map(|key| row_name(group, table, &key)).or_else(|| start_of(position + 1));
            return Ok(());
        }
    }

    /// Compares the named rows until the step's time budget is used up.
    async fn compare_named(
        &self,
        group: &GeoGroup,
        with: &str,
        rows: &[String],
        repairs: bool,
        step: &mut CheckStep,
    ) -> Result<(), GeoError> {
        let mut ranges: BTreeMap<usize, Vec<Bytes>> = BTreeMap::new();
        for row in rows {
            match named_row(group, row) {
                Some((position, key)) => ranges.entry(position).or_default().push(key),
                None => step.unknown.push(row.clone()),
            }
        }
        let ends = Instant::now() + STEP;
        for (position, mut keys) in ranges {
            keys.sort();
            keys.dedup();
            let (share, mut attempt) = (&group.ranges[position].share, 0);
            while !keys.is_empty() && Instant::now() < ends {
                let outcome = async {
                    self.begin(group, position, with, true, repairs, step).await?.named(&keys).await
                };
                let outcome = outcome.await;
                attempt += u32::from(outcome.is_err());
                match outcome {
                    Ok(done) => drop(keys.drain(..done)),
                    Err(error) if passes(&error) && attempt < ATTEMPTS => sleep(PAUSE).await,
                    Err(GeoError::Unfinished(why)) => {
                        step.progress.postponed.push(format!("{share}: {why}"));
                        keys.clear();
                    }
                    Err(error) => return Err(error),
                }
            }
            step.remaining.extend(keys.iter().map(|key| row_name(group, share.table, key)));
        }
        Ok(())
    }

    /// Takes a cut in each cell. Fails with [`GeoError::Unfinished`] if it is too early to compare.
    async fn begin<'a>(
        &'a self,
        group: &GeoGroup,
        position: usize,
        with: &'a str,
        deep: bool,
        repairs: bool,
        step: &'a mut CheckStep,
    ) -> Result<Comparison<'a>, GeoError> {
        let now = self.group_cut(&group.name).await?;
        if (now.group.id, now.group.number) != (group.id, group.number) {
            return Err(GeoError::Refused(format!(
                "the document for group {} has changed; start again from the beginning",
                group.name
            )));
        }
        let question = Question::Check(CheckQuestion::Obstacle(position));
        let mut reply =
            self.ask_cell(&now.group, with, question, 0, Instant::now() + RESPONSE_WITHIN).await?;
        step.progress.bytes += reply.bytes;
        let LinkResponse::Check(CheckResponse::Obstacle(theirs)) = reply.answer else {
            return Err(GeoError::wrong_response(with));
        };
        if let Some(why) = self.obstacle(&now, position).await?.or(theirs) {
            return Err(GeoError::Unfinished(why));
        }
        if !self.compare_erasures(&now.group, with, &mut reply.state).await?.is_empty() {
            return Err(GeoError::Unfinished(format!("an erasure has not reached {with} yet")));
        }
        let marks =
            BothMarks { own: now.state.marks[position].clone(), theirs: reply.state.marks[position].clone() };
        if marks.own.of(reply.state.site).min(marks.theirs.of(now.state.site)) == TxClock::ZERO {
            return Err(GeoError::Unfinished("the initial copy is not complete".to_owned()));
        }
        if now.state.has_writes_skipped_by(&reply.state.coverage(position), position)
            || reply.state.has_writes_skipped_by(&now.state.coverage(position), position)
        {
            return Err(GeoError::Unfinished(
                "a cell is fetching writes that were lost in a rollback".to_owned(),
            ));
        }
        let (own_cut, their_cut) = (now.state.cut, reply.state.cut);
        // Do not compare if the clocks are far apart, because unexpired rows would be treated as
        // deleted.
        let earlier_wall = now.state.wall.min(reply.state.wall);
        if AHEAD_MAX < Duration::from_micros(own_cut.max(their_cut).0.saturating_sub(earlier_wall.0)) {
            return Err(GeoError::Unfinished(format!("the clocks of {} and {with} are far apart", group.me)));
        }
        let secret = [self.random_u64(), self.random_u64()];
        let hashing = RowHashing { secret, deep, live_at: own_cut.max(their_cut) };
        let foreign = ForeignRows::of(&now.group.ranges[position], position, with, &reply.state);
        let (group, ends) = (now.group, Instant::now() + STEP);
        Ok(Comparison {
            cell: self,
            group,
            position,
            with,
            repairs,
            own_cut,
            their_state: reply.state,
            marks,
            foreign,
            hashing,
            ends,
            step,
        })
    }

    /// Returns the reason, if any, that a range cannot be compared now. A comparison requires the
    /// watermarks to determine which rows this cell should have.
    async fn obstacle(&self, now: &GeoCut, position: usize) -> Result<Option<String>, GeoError> {
        let range = now.group.ranges.get(position).ok_or_else(malformed)?;
        let full_sync = self.full_syncs(&now.group, Some(now.state.cut)).await?.swap_remove(position);
        let what = match full_sync {
            _ if range.cleaning.is_some() => "is replacing divergent writes",
            _ if !range.filled => "is fetching its initial copy",
            Some(full_sync) if full_sync.needs_consent() && !range.may_delete => {
                "needs to delete many rows, and is waiting for confirmation with `skein group repair \
                 --yes-delete`"
            }
            Some(_) => "is running a full sync",
            None => return Ok(None),
        };
        Ok(Some(format!("{} {what}", now.group.me)))
    }

    /// Handles a check or listing request from another cell.
    pub(super) async fn answer_check(
        &self,
        now: &GeoCut,
        question: &CheckQuestion,
    ) -> Result<CheckResponse, GeoError> {
        let group = &now.group;
        Ok(match question {
            CheckQuestion::Obstacle(position) => {
                CheckResponse::Obstacle(self.obstacle(now, *position).await?)
            }
            CheckQuestion::Sums { span: wanted, sum } => {
                let span = self.wanted_span(now, wanted).await?;
                let extent = span.extent();
                let is_equal = extent == SpanExtent { stop: None, sum: *sum };
                CheckResponse::Sums {
                    extent,
                    sums: if is_equal { Vec::new() } else { span.sums(wanted.buckets) },
                }
            }
            CheckQuestion::Buckets { span: wanted, known } => {
                let span = self.wanted_span(now, wanted).await?;
                CheckResponse::Buckets {
                    extent: span.extent(),
                    difference: span.difference(wanted.buckets, known),
                }
            }
            CheckQuestion::Remembers { range, since } => {
                CheckResponse::Remembers(self.remembers(group, *range, now.state.cut.min(*since)).await?)
            }
            CheckQuestion::Conflicts(from) => {
                CheckResponse::Conflicts(self.own_conflicts(group, from).await?)
            }
            CheckQuestion::ConflictsSince(time) => {
                CheckResponse::ConflictsSince(self.count_conflicts(group, *time).await?)
            }
            CheckQuestion::DivergentWrites { keys, with_values } => {
                CheckResponse::DivergentWrites(self.own_divergent_writes(group, keys, *with_values).await?)
            }
        })
    }

    async fn wanted_span(&self, now: &GeoCut, wanted: &SpanWanted) -> Result<KeySpan, GeoError> {
        let is_sound =
            |share: &&Share| share.keys.covers(&wanted.keys) && (1..=BUCKETS_MAX).contains(&wanted.buckets);
        let share =
            now.group.ranges.get(wanted.range).map(|it| &it.share).filter(is_sound).ok_or_else(malformed)?;
        let rows_max = wanted.rows_max.clamp(1, SPAN_ROWS + SPAN_SLACK);
        let wanted = SpanWanted { at: wanted.at.min(now.state.cut), rows_max, ..wanted.clone() };
        Ok(self.read_span(share, wanted, 2).await?)
    }

    /// Reads and hashes rows. The span's size and time limits are multiplied by `allowance`.
    async fn read_span(
        &self,
        share: &Share,
        wanted: SpanWanted,
        allowance: u32,
    ) -> Result<KeySpan, RequestError> {
        let SpanWanted { keys, at, rows_max, hashing, .. } = wanted;
        let ends = Instant::now() + SPAN_TIME * allowance;
        let mut scan = self
            .scan(copied_scan(share.table, keys.clone(), Some(at), !hashing.deep), step_deadline())
            .await?;
        let (mut span, home) = (KeySpan::default(), self.home());
        while let chunk = scan.next(rows_max - span.size().0, CHUNK_BYTES).await?
            && let Some(last) = chunk.last()
        {
            let mut bytes = 0;
            for row in &chunk {
                let origin = home.origin(row.info.origin, row.time);
                span.push(&row.key, hashing.see(&row.key, origin, row.value.as_ref(), row.info.ttl));
                bytes += row.key.len() + row.value.as_ref().map_or(0, |value| value.bytes.len());
            }
            self.throttle(bytes, 0).await;
            let (rows, key_bytes) = span.size();
            if rows_max <= rows || SPAN_BYTES * allowance as usize <= key_bytes || ends <= Instant::now() {
                span.stop =
                    Some([&last.key[..], &[0]].concat().into()).filter(|key: &Bytes| keys.contains(key));
                break;
            }
        }
        Ok(span)
    }

    /// Whether all cohorts still retain the table's tombstones newer than this timestamp.
    pub(super) async fn remembers(
        &self,
        group: &GeoGroup,
        position: usize,
        since: TxClock,
    ) -> Result<bool, GeoError> {
        let range = group.ranges.get(position).ok_or_else(malformed)?;
        Ok(self.tombstones_after(group, range).await? <= since)
    }
}

/// Whether retrying with new cuts may resolve this error.
fn passes(error: &GeoError) -> bool {
    matches!(error, GeoError::Changed | GeoError::Unfinished(_) | GeoError::Rows(RequestError::Gone { .. }))
}

impl Comparison<'_> {
    fn share(&self) -> &Share {
        &self.group.ranges[self.position].share
    }

    fn wrong_response(&self) -> GeoError {
        GeoError::wrong_response(self.with)
    }

    fn is_over(&self) -> bool {
        self.ends <= Instant::now() || DIFFERENCES_MAX <= self.step.differences.len()
    }

    async fn ask(&mut self, question: Question) -> Result<LinkResponse, GeoError> {
        let reply =
            self.cell.ask_cell(&self.group, self.with, question, 0, Instant::now() + RESPONSE_WITHIN).await?;
        self.step.progress.bytes += reply.bytes;
        match reply.answer {
            LinkResponse::Gone => Err(GeoError::Changed),
            answer => Ok(answer),
        }
    }

    /// Compares successive spans. `reached` tracks the first unprocessed key, and is `None` at the
    /// end of the range.
    async fn spans(
        &mut self,
        reached: &mut Option<Bytes>,
        span_rows: usize,
        limit: Option<usize>,
    ) -> Result<(), GeoError> {
        let (cell, share) = (self.cell, self.share().clone());
        let (range, at, hashing) = (self.position, self.own_cut, self.hashing);
        let wanted = |start| {
            let keys = KeyRange { start, end: share.keys.end.clone() };
            SpanWanted { range, keys, at, rows_max: span_rows, buckets: 1, hashing }
        };
        let (mut ahead, mut rows) = (None, 0);
        while let Some(from) = reached.clone() {
            let span: KeySpan = match ahead.take() {
                Some(span) => span,
                None => cell.read_span(&share, wanted(from.clone()), 1).await?,
            };
            rows += span.size().0;
            let is_last = self.is_over() || limit.is_some_and(|limit| limit <= rows);
            // Read the next local span while the other cell reads the current span.
            let stop = span.stop.clone();
            let next = stop.clone().filter(|_| !is_last).map(|key| cell.read_span(&share, wanted(key), 1));
            let (done, next) = join(self.span(span, wanted(from), reached), OptionFuture::from(next)).await;
            done?;
            ahead = next.transpose()?.filter(|_| *reached == stop);
            if is_last
                || (ahead.is_none() && self.is_over())
                || DIFFERENCES_MAX <= self.step.differences.len()
            {
                break;
            }
        }
        Ok(())
    }

    async fn span(
        &mut self,
        mut span: KeySpan,
        wanted: SpanWanted,
        reached: &mut Option<Bytes>,
    ) -> Result<(), GeoError> {
        let mut from = wanted.keys.start.clone();
        let suspects = self.suspects(&mut span, wanted).await?;
        let mut rest = &suspects[..];
        loop {
            rest = &rest[self.settle(&rest[..rest.len().min(BATCH_ROWS)]).await?..];
            *reached = rest.first().map(|row| row.key.clone()).or(span.stop.clone());
            self.step.progress.rows += span.count(&from, reached.as_ref());
            match rest.first() {
                Some(row) if !self.is_over() => from = row.key.clone(),
                _ => return Ok(()),
            }
        }
    }

    /// The rows of a span whose hashes differ. The other cell may shorten the span.
    async fn suspects(
        &mut self,
        span: &mut KeySpan,
        mut wanted: SpanWanted,
    ) -> Result<Vec<SuspectRow>, GeoError> {
        (wanted.at, wanted.rows_max, wanted.buckets) =
            (self.their_state.cut, span.size().0 + SPAN_SLACK, span.buckets());
        wanted.keys.end = span.stop.clone().or(wanted.keys.end);
        let is_within = |keys: &KeyRange, it: &SpanExtent| {
            it.stop.iter().all(|key| keys.start < *key && keys.contains(key))
        };
        let question = CheckQuestion::Sums { span: wanted.clone(), sum: span.extent().sum };
        let (extent, sums) = match self.ask(Question::Check(question)).await? {
            LinkResponse::Check(CheckResponse::Sums { extent, sums }) if is_within(&wanted.keys, &extent) => {
                (extent, sums)
            }
            _ => return Err(self.wrong_response()),
        };
        span.shorten(extent.stop);
        if span.extent().sum == extent.sum {
            return Ok(Vec::new());
        } else if sums.len() != wanted.buckets {
            return Err(self.wrong_response());
        }
        wanted.keys.end = span.stop.clone().or(wanted.keys.end);
        let question = CheckQuestion::Buckets { span: wanted.clone(), known: span.fingerprints(&sums) };
        let (extent, difference) = match self.ask(Question::Check(question)).await? {
            LinkResponse::Check(CheckResponse::Buckets { extent, difference })
                if is_within(&wanted.keys, &extent) =>
            {
                (extent, difference)
            }
            _ => return Err(self.wrong_response()),
        };
        span.shorten(extent.stop);
        wanted.keys.end = span.stop.clone().or(wanted.keys.end);
        // This fails on a fingerprint collision. The next attempt uses a different hash key.
        let suspects = span.suspects(wanted.buckets, difference, extent.sum).ok_or(GeoError::Changed)?;
        let is_sound = suspects.iter().all(|row| wanted.keys.contains(&row.key));
        is_sound.then_some(suspects).ok_or_else(|| self.wrong_response())
    }

    fn see(&self, row: &Copied) -> SeenVersion {
        self.hashing.see(&row.key, row.origin, row.value.as_ref(), row.ttl)
    }

    /// Compares one batch from the start of `keys`, and returns the number of rows compared.
    async fn named(&mut self, keys: &[Bytes]) -> Result<usize, GeoError> {
        let (table, mut suspects) = (self.share().table, Vec::new());
        let fetched = self.fetch(keys.iter().take(BATCH_ROWS)).await?;
        for keys in keys[..fetched.len()].chunks(KEYS_AT_ONCE) {
            let owns =
                try_join_all(keys.iter().map(|key| self.cell.copied_row(table, key, self.own_cut))).await?;
            for (key, own) in keys.iter().zip(owns) {
                suspects.push(SuspectRow {
                    key: key.clone(),
                    own: own.map(|row| self.see(&row)),
                    theirs: None,
                });
            }
        }
        let has_value = |row: &SuspectRow| row.own.is_some_and(|it| it.hash.is_some());
        let is_unknown = |row: &&SuspectRow| {
            !has_value(row) && fetched.get(&row.key).and_then(|it| self.see(it.as_ref()?).hash).is_none()
        };
        let unknown: Vec<_> =
            suspects.iter().filter(is_unknown).map(|row| row_name(&self.group, table, &row.key)).collect();
        self.decide(&suspects, fetched).await?;
        self.step.progress.rows += suspects.iter().filter(|row| has_value(row)).count() as u64;
        self.step.unknown.extend(unknown);
        Ok(suspects.len())
    }

    /// Fetches the other cell's versions for as many of these rows as fit in one response, in
    /// order. Returns at least one row unless the input is empty.
    async fn fetch(
        &mut self,
        keys: impl Iterator<Item = &Bytes>,
    ) -> Result<BTreeMap<Bytes, Option<Copied>>, GeoError> {
        let table = self.share().table;
        let rows: Vec<_> = keys.map(|key| (table, key.clone())).collect();
        if rows.is_empty() {
            return Ok(BTreeMap::new());
        }
        match self.ask(Question::Keys { at: Some(self.their_state.cut), rows: rows.clone() }).await? {
            LinkResponse::Keys(found)
                if (1..=rows.len()).contains(&found.len())
                    && found
                        .iter()
                        .zip(&rows)
                        .all(|(it, row)| it.iter().all(|it| it.table == row.0 && it.key == row.1)) =>
            {
                Ok(rows.into_iter().map(|(_, key)| key).zip(found).collect())
            }
            _ => Err(self.wrong_response()),
        }
    }

    /// Resolves one batch from the start of `suspects`, and returns the number of rows resolved.
    async fn settle(&mut self, suspects: &[SuspectRow]) -> Result<usize, GeoError> {
        let mut needed = Vec::new();
        for (at, row) in suspects.iter().enumerate() {
            // Fetch the remote version if a repair needs it, or if the row seems to be missing from
            // the other cell. That cell may have a tombstone, and the checksums do not cover
            // tombstones.
            if let RowVerdict::Differs(kind) = self.marks.judge(row.own, row.theirs)
                && (row.theirs.is_none() || (self.repairs && kind.is_repaired_here()))
            {
                needed.push((at, row.key.clone()));
            }
        }
        let keys: Vec<Bytes> = needed.iter().map(|(_, key)| key.clone()).collect();
        let fetched = self.fetch(keys.iter()).await?;
        let done = needed.get(fetched.len()).map_or(suspects.len(), |(at, _)| *at);
        self.decide(&suspects[..done], fetched).await?;
        Ok(done)
    }

    /// Classifies, repairs and records rows. After an error, nothing is recorded.
    async fn decide(
        &mut self,
        suspects: &[SuspectRow],
        mut fetched: BTreeMap<Bytes, Option<Copied>>,
    ) -> Result<(), GeoError> {
        let (divergent_writes, table) =
            (self.group.ranges[self.position].divergent_spans(), self.share().table);
        let (mut differences, mut copies, mut in_transit, mut only_there) = (Vec::new(), Vec::new(), 0, 0);
        for SuspectRow { key, own, theirs } in suspects {
            let copy = fetched.remove(key).flatten();
            let theirs = copy.as_ref().map(|row| self.see(row)).or(*theirs);
            if own.iter().chain(&theirs).any(|it| self.group.is_divergent(&divergent_writes, it.origin)) {
                return Err(GeoError::Unfinished("divergent writes have not been replaced yet".to_owned()));
            }
            let is_live = |it: Option<SeenVersion>| it.is_some_and(|it| it.hash.is_some());
            only_there += u64::from(is_live(theirs) && !is_live(*own));
            match self.marks.judge(*own, theirs) {
                RowVerdict::Same => {}
                RowVerdict::InTransit => in_transit += 1,
                RowVerdict::Differs(kind) => {
                    let is_taken = self.repairs && kind.is_repaired_here();
                    let copy = copy.filter(|it| is_taken && !self.foreign.contain(it.origin));
                    let [here, there] = [*own, theirs].map(|it| it.map(|it| it.origin.to_string()));
                    let row = row_name(&self.group, table, key);
                    differences.push(RowDifference { row, kind, here, there, repaired: copy.is_some() });
                    // An expired value is replicated as a deletion, since it is about to be
                    // deleted.
                    copies.extend(copy.map(|it| {
                        if is_live(theirs) { it } else { Copied { value: None, ttl: None, ..it } }
                    }));
                }
            }
        }
        self.rule_out_deletions(&differences).await?;
        self.write(copies).await?;
        let count =
            |is_it: fn(&RowDifference) -> bool| differences.iter().filter(|it| is_it(it)).count() as u64;
        let progress = &mut self.step.progress;
        progress.rows += only_there;
        progress.in_transit += in_transit;
        progress.repaired += count(|it| it.repaired);
        progress.differing += count(|it| !it.repaired);
        progress.damaged += count(|it| it.kind == DifferenceKind::Damaged);
        self.step.differences.extend(differences);
        Ok(())
    }

    /// Fails if a row's absence could be explained by one cell purging the row's tombstone before
    /// the other cell received it. That case is resolved by a full sync.
    async fn rule_out_deletions(&mut self, differences: &[RowDifference]) -> Result<(), GeoError> {
        let has = |kind| differences.iter().any(|it| it.kind == kind);
        let behind =
            |cell: &str| GeoError::Unfinished(format!("{cell} is so far behind that it needs a full sync"));
        let BothMarks { own, theirs } = self.marks.clone();
        if let Some(since) = unsent_after(&own, &theirs).filter(|_| has(DifferenceKind::MissingHere))
            && !self.cell.remembers(&self.group, self.position, since.min(self.own_cut)).await?
        {
            return Err(behind(self.with));
        }
        let Some(since) = unsent_after(&theirs, &own).filter(|_| has(DifferenceKind::MissingThere)) else {
            return Ok(());
        };
        match self.ask(Question::Check(CheckQuestion::Remembers { range: self.position, since })).await? {
            LinkResponse::Check(CheckResponse::Remembers(true)) => Ok(()),
            LinkResponse::Check(CheckResponse::Remembers(false)) => Err(behind(&self.group.me)),
            _ => Err(self.wrong_response()),
        }
    }

    /// Writes the other cell's versions, skipping rows that have changed since the cut.
    async fn write(&mut self, copies: Vec<Copied>) -> Result<(), GeoError> {
        let (mut ops, mut bytes, count) = (Vec::new(), 0, copies.len());
        for (at, row) in copies.into_iter().enumerate() {
            bytes += row.bytes();
            let home = self.cell.home().at(row.origin.time);
            let precedes = Precedes { home, lists_conflict: false, needs_history: false };
            let op = row.into_op(self.group.fence, self.cell.latest_origin());
            let op = op.map_err(|why| GeoError::link(self.with, why))?;
            ops.push(RowOp {
                expect: vec![Expect::NotAfter(self.own_cut), Expect::Precedes(precedes)],
                ..op
            });
            if BYTES_MAX <= bytes || at + 1 == count {
                let rows = ops.len();
                let (ops, skipped) = (std::mem::take(&mut ops), Some(self.share().table));
                self.cell
                    .commit_separate_copies(&self.group, (self.with, &self.their_state), ops, skipped)
                    .await?;
                self.cell.throttle(std::mem::take(&mut bytes), rows).await;
            }
        }
        // Fail if the history at the cut is no longer retained. In that case, the writes above
        // treated rows without a version as changed and skipped them.
        if 0 < count && !self.cell.remembers(&self.group, self.position, self.own_cut).await? {
            return Err(GeoError::Changed);
        }
        metrics::counter!("skein_group_rows_repaired_total", "group" => self.group.name.clone())
            .increment(count as u64);
        Ok(())
    }
}
