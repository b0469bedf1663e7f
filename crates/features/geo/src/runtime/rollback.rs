//! Detects that this cell was rolled back, using a check similar to Raft's log matching (section
//! 5.3).
//!
//! Each cell tracks the newest write that it has received from every other cell, and reports it in
//! requests and responses. A cell that is missing one of its own writes has lost part of its
//! history. It fences its ranges and recovers them with a full sync from each of the other cells.
//!
//! Until it has heard from all other cells, a cell treats each downtime as a possible rollback,
//! and reports it as a gap. `rules/coverage.rs` explains gaps.

use super::progress::{Arrived, ProgressKey, ProgressRow, SiteProgress};
use super::runner::GeoRun;
use super::source::CHUNK_BYTES;
use super::{Geo, GeoError};
use crate::rules::coverage::{Gaps, SeenHistory};
use crate::rules::messages::Question;
use futures_util::future::{BoxFuture, join_all};
use skein_catalog::geo::group::GeoGroup;
use skein_catalog::geo::state::GeoChange;
use skein_cell::{RequestError, Scan, ScanRequest, ScanWindow, step_deadline};
use skein_model::planted::{self, Bug};
use skein_model::system_tables::ORIGINS;
use skein_model::{Pick, RowOp, TxClock, locked};
use skein_storage::rows::IndexEntry;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long the server waits for the other cells at startup.
const STARTUP_WITHIN: Duration = Duration::from_secs(3);
const REMEMBERED: usize = 256;
/// A gap between heartbeats that exceeds this many microseconds may include downtime.
const HEARTBEAT_LATE: u64 = 3_000_000;
/// The minimum period without writes that counts as downtime, in microseconds. A shorter period
/// counts only if this process started during it.
const DOWNTIME_MIN: u64 = 1_000_000;

/// This process's view of the cell's history.
pub(super) struct ProcessHistory {
    started: TxClock,
    /// A cache of timestamps of writes that this process has seen, which avoids lookups.
    writes: Mutex<VecDeque<TxClock>>,
}

impl ProcessHistory {
    pub(super) fn new(started: TxClock) -> ProcessHistory {
        ProcessHistory { started, writes: Mutex::default() }
    }

    pub(super) fn add(&self, time: TxClock) {
        let mut times = locked(&self.writes);
        times.push_front(time);
        times.truncate(REMEMBERED);
    }
}

impl Geo {
    /// Asks the other cells whether this cell was rolled back or replaced as the writer. A server
    /// calls this before it accepts requests. Takes at most three seconds; the links later check
    /// any cell that does not respond in time.
    pub fn check_at_startup(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (groups, deadline) = (self.groups(), Instant::now() + STARTUP_WITHIN);
            let cells = groups.iter().flat_map(|group| group.others().map(move |cell| (group, cell)));
            let asked: Vec<_> =
                cells.map(|(group, cell)| self.ask_cell(group, cell, Question::State, 0, deadline)).collect();
            let _ = timeout_at(deadline, join_all(asked)).await;
        })
    }

    /// Checks that this cell still has the history that another cell has seen from it. If not,
    /// begins recovery and fails with [`GeoError::Changed`].
    pub(super) fn check_history<'a>(
        &'a self,
        group: &'a GeoGroup,
        seen: SeenHistory,
    ) -> BoxFuture<'a, Result<(), GeoError>> {
        Box::pin(async move {
            let time = if needs_check(group, seen.lost) {
                seen.lost
            } else if self.has_lost(group, seen.last_write).await? {
                seen.last_write
            } else {
                return Ok(());
            };
            tracing::error!(group = group.name, %time, "this cell was rolled back: it is missing a write \
                 that it previously replicated");
            // With several cohorts, the rollback may be partial, because their snapshots may have
            // been taken at different times.
            let is_partial = 1 < self.slices(step_deadline()).await?.len();
            self.change_group(&group.name, GeoChange::RolledBack { lost: time, is_partial }, step_deadline())
                .await?;
            Err(GeoError::Changed)
        })
    }

    /// Whether this cell is missing its own write at this timestamp and has not started recovery
    /// yet.
    pub(super) fn has_lost<'a>(
        &'a self,
        group: &'a GeoGroup,
        time: TxClock,
    ) -> BoxFuture<'a, Result<bool, RequestError>> {
        Box::pin(async move {
            if !needs_check(group, time) || locked(&self.history.writes).contains(&time) {
                return Ok(false);
            }
            match self.has_own_write(time).await {
                // A write that is too old to be in the origin index is assumed to exist. If it was
                // in fact lost, the other cell detects the loss, because the write's timestamp
                // falls within a gap that this cell reports.
                Ok(true) | Err(RequestError::Gone { .. }) => {
                    self.history.add(time);
                    Ok(false)
                }
                found => found.map(|_| true),
            }
        })
    }

    async fn has_own_write(&self, time: TxClock) -> Result<bool, RequestError> {
        let cut = self.present_cut().await?;
        if cut < time {
            return Ok(false);
        }
        if !self.own_writes(time.prev(), time, cut).await?.next(1, 1).await?.is_empty() {
            return Ok(true);
        }
        // An erased write leaves the index. As with an old write, a gap would reveal its loss.
        Ok(self.erasures_since(time, step_deadline()).await?.iter().any(|it| !it.ranges.is_empty()))
    }

    /// Scans the index for this cell's writes after `since` and up to `until`.
    async fn own_writes(&self, since: TxClock, until: TxClock, cut: TxClock) -> Result<Scan, RequestError> {
        let [first, end] = [since, until].map(|time| IndexEntry::first_after(self.home().site, time));
        let window = ScanWindow { pick: Pick::Between, since, until: Some(cut) };
        self.scan(ScanRequest { window, ..ScanRequest::keys(ORIGINS, first, Some(end)) }, step_deadline())
            .await
    }

    /// Adds the spans between a heartbeat and a cut in which this cell may have been down.
    async fn find_downtime(
        &self,
        heartbeat: TxClock,
        cut: TxClock,
        gaps: &mut Gaps,
    ) -> Result<(), RequestError> {
        let is_pause = |after: TxClock, until: TxClock, micros| {
            (after..until).contains(&self.history.started) || micros <= until.0.saturating_sub(after.0)
        };
        let mut last = heartbeat;
        if is_pause(heartbeat, cut, HEARTBEAT_LATE) {
            let mut was_up = |time: TxClock| {
                if is_pause(last, time, DOWNTIME_MIN) {
                    gaps.add(last, time.prev());
                }
                last = time;
            };
            let mut scan = self.own_writes(heartbeat, cut, cut).await?;
            while let rows = scan.next(usize::MAX, CHUNK_BYTES).await?
                && !rows.is_empty()
            {
                rows.iter()
                    .filter_map(|row| IndexEntry::decode(&row.key))
                    .for_each(|it| was_up(it.origin.time));
            }
            was_up(cut.next());
        }
        Ok(())
    }

    /// Adds the downtime since the last heartbeat to `own` (the local site's progress row as of the
    /// cut), and returns that heartbeat. Writes nothing, so that a cell with a full disk can still
    /// serve its links.
    pub(super) fn add_downtime<'a>(
        &'a self,
        group: &'a GeoGroup,
        cut: TxClock,
        own: &'a mut SiteProgress,
    ) -> BoxFuture<'a, Result<ProgressRow<TxClock>, RequestError>> {
        Box::pin(async move {
            let heartbeat = self.progress_row(group, ProgressKey::Heartbeat, Some(cut)).await?;
            let (examined, committed) = heartbeat.value.zip(heartbeat.time).unwrap_or_default();
            let mut downtime = Gaps::default();
            // Also examine the period during which the heartbeat was committing, because a machine
            // snapshot that includes memory may have been taken then.
            for (since, until) in [(examined, committed.prev()), (committed, cut)] {
                let mut since = group.indexed_after().max(since);
                while let Err(error) = self.find_downtime(since, until, &mut downtime).await {
                    match error {
                        RequestError::Gone { oldest } if since < oldest => since = oldest,
                        error => return Err(error),
                    }
                }
            }
            let indexed_after =
                |position: usize| group.ranges[position].indexed_after.unwrap_or(TxClock::MAX);
            own.edit(group, &|position, it| it.gaps.add_within(&downtime, indexed_after(position), cut));
            Ok(heartbeat)
        })
    }

    /// Commits a heartbeat and a record of any downtime before it, together with `ops`. Also closes
    /// the gaps up to `confirmed`, the timestamp up to which all other cells have replicated
    /// without finding a lost write.
    pub(super) fn heartbeat<'a>(
        &'a self,
        group: &'a GeoGroup,
        confirmed: TxClock,
        mut ops: Vec<RowOp>,
    ) -> BoxFuture<'a, Result<(), GeoError>> {
        Box::pin(async move {
            let cut = self.present_cut().await?;
            let mut own: SiteProgress =
                self.progress_row(group, ProgressKey::Site(self.home().site), Some(cut)).await?;
            let before = own.value.clone();
            let mut heartbeat = self.add_downtime(group, cut, &mut own).await?;
            if self.group(&group.name)?.rollback.is_none() {
                own.edit(group, &|_, it| it.gaps.close(confirmed));
            }
            heartbeat.value = Some(cut);
            ops.push(heartbeat.op());
            ops.extend((own.value != before).then(|| own.op()));
            self.commit(ops).await.map(drop)
        })
    }

    /// After a rollback, records what this cell may have lost, unless that is already recorded.
    pub(super) async fn begin_recovery(&self, run: &GeoRun, group: &GeoGroup) -> Result<(), GeoError> {
        let Some(rollback) = group.rollback.as_ref().filter(|it| !it.has_begun) else { return Ok(()) };
        self.heartbeat(group, TxClock::ZERO, Vec::new()).await?;
        let distrust = |is_own, it: &mut Arrived| {
            it.gaps.add(TxClock::ZERO, if is_own { TxClock::MAX } else { it.watermark })
        };
        if rollback.is_partial { run.edit_progress(group, &distrust).await } else { Ok(()) }
    }

    /// Closes the gaps left by the rollback, once the other cells have no more writes to supply for
    /// those gaps.
    pub(super) async fn end_recovery(&self, run: &GeoRun, group: &GeoGroup) -> Result<(), GeoError> {
        let is_partial = group.rollback.as_ref().is_some_and(|it| it.is_partial);
        let close = |is_own, it: &mut Arrived| {
            if is_own || is_partial {
                it.gaps = Gaps::default();
            }
        };
        run.edit_progress(group, &close).await
    }
}

/// Whether losing the local write at this timestamp would require a new recovery.
fn needs_check(group: &GeoGroup, time: TxClock) -> bool {
    group.indexed_after() < time && group.rollback.is_none() && !planted::is(Bug::UnnoticedRollback)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::full_sync::RangeSync;
    use crate::rules::messages::{
        ChangesWanted, Copied, LinkReply, LinkRequest, LinkResponse, Links, SourceState, VERSION, is_refusal,
        pack_reply, pack_request,
    };
    use bytes::Bytes;
    use skein_api::geo::document::GeoMember;
    use skein_catalog::geo::group::digest;
    use skein_cell::{Cell, CellOptions};
    use skein_model::{CellId, Cohort, HostId, Origin, SiteId, TableId};
    use std::collections::BTreeMap;
    use std::sync::{Arc, Mutex};

    /// Fake remote cells. Each is unreachable until the test sets its canned response.
    #[derive(Default)]
    struct Forger(Mutex<BTreeMap<String, Bytes>>);

    impl Forger {
        fn set(&self, cell: &str, state: SourceState, response: LinkResponse) {
            let reply = LinkReply { state, lineage: None, answer: response, bytes: 0 };
            locked(&self.0).insert(cell.to_owned(), pack_reply(VERSION, Ok(reply)));
        }
    }

    impl Links for Forger {
        fn ask<'a>(
            &'a self,
            _: &'a str,
            cell: &'a str,
            _: &'a GeoMember,
            _: Bytes,
        ) -> BoxFuture<'a, Result<Bytes, String>> {
            Box::pin(async move { locked(&self.0).get(cell).cloned().ok_or_else(|| "it is down".to_owned()) })
        }
    }

    /// Starts cell `a` in group `g`. The group's other cells, `b` and `c`, are fake. Also returns a
    /// deadline.
    async fn among_fakes() -> (tempfile::TempDir, Geo, Arc<Forger>, Instant) {
        let (dir, forger) = (tempfile::tempdir().unwrap(), Arc::new(Forger::default()));
        let options = CellOptions::new(dir.path().to_owned(), HostId(1), CellId(1));
        let cell = Geo::start(Cell::open(options).await.unwrap(), forger.clone());
        let soon = Instant::now() + Duration::from_secs(60);
        cell.admin()
            .put_atlas(vec![Cohort::Settled { hosts: [HostId(1)].into() }], None, soon)
            .await
            .unwrap();
        cell.admin().put_schema("table t { id: 1; };", None, soon).await.unwrap();
        let document = r#"{"cells": {"a": {"cell": "0x1", "at": ["a"]}, "b": {"cell": "0x2", "at": ["b"]},
            "c": {"cell": "0x3", "at": ["c"]}},
            "tables": [{"table": "t", "writer": "a"}]}"#;
        cell.put_group("g", serde_json::from_str(document).unwrap(), None, soon).await.unwrap();
        cell.settled_group("g", soon).await.unwrap();
        (dir, cell, forger, soon)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_full_sync_that_cannot_resume_is_removed_while_its_source_is_down() {
        let (_dir, cell, _, soon) = among_fakes().await;
        let group = cell.group("g").unwrap();
        let (range, plain) = (group.ranges[0].id, RangeSync { source: "b".into(), ..RangeSync::default() });
        let is_stored = async || cell.full_syncs(&group, None).await.unwrap()[0].is_some();
        for obsolete in
            [RangeSync { cleans: Some(1), ..plain.clone() }, RangeSync { recovers: true, ..plain.clone() }]
        {
            cell.change_group("g", GeoChange::AllowDeletions(vec![range]), soon).await.unwrap();
            cell.put_progress(&group, ProgressKey::Merge(range), Some(&obsolete)).await.unwrap();
            while is_stored().await {
                assert!(Instant::now() < soon, "{obsolete:?} remains");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            assert!(!cell.group("g").unwrap().ranges[0].may_delete);
        }

        cell.put_progress(&group, ProgressKey::Merge(range), Some(&plain)).await.unwrap();
        let mut split = group.document.clone();
        let pieces =
            r#"[{"table": "t", "end": "m", "writer": "a"}, {"table": "t", "key": "m", "writer": "a"}]"#;
        split.tables = serde_json::from_str(pieces).unwrap();
        cell.put_group("g", split, None, soon).await.unwrap();
        cell.settled_group("g", soon).await.unwrap();
        assert!(!is_stored().await);
        cell.shutdown(Duration::from_secs(5)).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn read_latest_does_not_infer_a_deletion_from_a_failed_request() {
        let (_dir, cell, forger, soon) = among_fakes().await;
        let (table, key, origin) =
            (TableId(1), Bytes::from("k"), Origin { time: TxClock(5), site: SiteId(7) });
        let value =
            Some(skein_model::Value { content_type: skein_model::ContentType::Json, bytes: "1".into() });
        let version = Copied { table, key: key.clone(), origin, value, ttl: None, withheld: false };
        let mut state = cell.group_cut("g").await.unwrap().state;
        state.marks[0].0.insert(origin.site, origin.time);
        forger.set("b", state.clone(), LinkResponse::Keys(vec![Some(version.clone())]));
        // Cell `c` has applied the write and lacks the row, but never reports on its tombstones.
        forger.set("c", state, LinkResponse::Keys(vec![None]));
        let latest = cell.latest("g", (table, key), soon).await.unwrap();
        assert_eq!(latest.version, Some(version));
        assert_eq!(latest.cells["c"], crate::rules::copies::CopyState::Unreachable);
        cell.shutdown(Duration::from_secs(5)).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_forged_request_fences_nothing_and_a_malformed_state_is_rejected() {
        let (_dir, cell, forger, soon) = among_fakes().await;
        let (group, site) = (cell.group("g").unwrap(), cell.home().site);

        for (last_write, is_refused) in [(TxClock::MAX, true), (TxClock::ZERO, false)] {
            let (after, until) = (vec![TxClock::ZERO], TxClock::MAX);
            let wanted = ChangesWanted {
                site,
                after,
                until,
                divergent_writes: vec![],
                last_write,
                waits: false,
                interval_rows: 1,
                keeps_versions: true,
                paging: Default::default(),
            };
            let (layout, question) = (digest(&group.layout()), Question::Changes(wanted));
            let request = LinkRequest { from: CellId(2), to: CellId(1), layout, known: [0; 2], question };
            assert_eq!(is_refusal(&cell.answer_link("g", pack_request(VERSION, request)).await), is_refused);
            assert_eq!(cell.group("g").unwrap().rollback, None);
        }

        let mut state = cell.group_cut("g").await.unwrap().state;
        state.gaps.clear();
        forger.set("b", state, LinkResponse::State);
        let error = cell.ask_cell(&group, "b", Question::State, 0, soon).await.unwrap_err();
        assert!(error.to_string().contains("does not match"), "{error}");
        assert!(!cell.group_cut("g").await.unwrap().state.is_rolled_back);
        cell.shutdown(Duration::from_secs(5)).await;
    }
}
