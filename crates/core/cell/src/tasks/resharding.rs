//! Online resharding by bulk copy, change-log catch-up and cutover: imports rows into a new cohort.
//! This task runs on the new cohort's leader.
//!
//! The slices are imported one at a time. For each slice, this leader first copies the stored rows
//! from the old cohort, and then the writes made in the meantime (the change log), in chunks that
//! its own group replicates. The old cohort then freezes the slice, and the new cohort takes it
//! over. [`skein_cohort::ownership`] explains why this is safe despite a failure at any point.
//! Progress is part of the replicated state, so the next leader can resume the import. The leader
//! also keeps reporting its progress until the catalog is up to date.
//!
//! Copying stored rows is throttled in favour of client writes in both cohorts, as it is for new
//! replicas ([`skein_raft::CopyThrottle`]). Copying the change log is not throttled in this way,
//! because it must outpace the writes.
//!
//! Memory use is one chunk per importing cohort. A peer imports only a few slices at a time,
//! because the old cohort keeps a change log for each. Copying the stored rows may take hours and
//! the change log has a small capacity, so the log is drained throughout the copy, even for rows
//! that have not arrived yet. This is safe because a row's versions can be applied in any order.

use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::peer::routing::router::unexpected;
use crate::peer::routing::routes::Place;
use crate::peer::state::PeerState;
use crate::rules::wire::{HandoffRequest, HandoffResponse, RowRequest, RowResponse};
use crate::tasks::runner::{Job, JobResult, Next};
use backlog::Backlog;
use pace::{Pace, Urgency};
use skein_catalog::CatalogState;
use skein_catalog::state::resharding::{ReshardPhase, Resharding, SliceMove};
use skein_catalog::supervisor::Report;
use skein_cohort::change_log::{ChangeLogChunk, ChangeLogScope};
use skein_cohort::{Attempt, Cohort, ExportStart, RequestError, last_epoch};
use skein_model::failpoint::{self, Step};
use skein_model::probe::{self, Probe};
use skein_model::{HostId, RaftGroupId, Slice, TxClock};
use skein_raft::{Load, Throttle};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinSet;
use tokio::time::Instant;

mod backlog;
mod pace;

/// The interval between rounds.
const PERIOD: Duration = Duration::from_millis(200);
/// The timeout for one step.
const WITHIN: Duration = Duration::from_secs(5);
/// The old cohort freezes the slice once the change log backlog is at most this many bytes.
const NEARLY: u64 = 64 << 10;
/// The maximum number of cohorts for which a peer runs imports concurrently.
const SIDE_BY_SIDE: usize = 4;
/// The maximum time for which a chunk is throttled in favour of client writes. After a longer
/// delay, the old cohort might drop the change log.
const HELD_BACK_MAX: Duration = Duration::from_secs(10);
/// What an import is waiting for while a fixed copy rate keeps it from outpacing the writers.
const COPY_RATE_TOO_LOW: &str = "the --copy-rate limit, which should be at least twice the write rate";
/// The delay before retrying a request that is blocked by pending transactions.
const HELD_PAUSE: Duration = Duration::from_millis(3);
/// How long a slice stays frozen while the new cohort waits for undecided transactions before
/// cutover. Transactions that need the frozen rows cannot finish until a cohort serves those rows
/// again.
const FROZEN_FOR: Duration = Duration::from_millis(500);
/// How long a cohort waits for the cutover permit before reading the change log again.
const TURN_WITHIN: Duration = Duration::from_secs(1);
/// How long the change log may be drained before the next chunk of stored rows is copied.
const DRAIN_FOR: Duration = Duration::from_secs(1);
/// The largest change log backlog that counts as drained.
const LEFT_MAX: u64 = Pace::NORMAL.deferred_bytes;
/// How long the freeze may take to appear in the change log. No cohort serves the rows meanwhile.
const FREEZE_WITHIN: Duration = Duration::from_secs(1);
/// If the cutover has blocked new transactions for too long, they are admitted for this long before
/// the next attempt.
const LET_IN_FOR: Duration = Duration::from_secs(1);

/// Why an import was interrupted. It is retried, and continues from where it stopped.
#[derive(Debug, thiserror::Error)]
enum Interrupted {
    /// The target or the leader has changed.
    #[error("a new leader or a new target atlas")]
    Overtaken,
    /// The old cohort has a new leader, or has dropped the change log.
    #[error("the exporting cohort has no stable leader, or has ended the export")]
    Anew,
    #[error(transparent)]
    Failed(#[from] RequestError),
}

/// The job `reshard`.
pub(crate) struct Reshard {
    permits: Arc<Semaphore>,
    /// Each cohort has its own task. An import that was interrupted between freeze and cutover must
    /// not wait for other imports to copy their rows.
    imports: JoinSet<RaftGroupId>,
    busy: BTreeSet<RaftGroupId>,
}

impl Default for Reshard {
    fn default() -> Reshard {
        Reshard {
            permits: Arc::new(Semaphore::new(SIDE_BY_SIDE)),
            imports: JoinSet::new(),
            busy: BTreeSet::new(),
        }
    }
}

impl Job for Reshard {
    const NAME: &str = "reshard";

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let peer = &cell.peer;
        while let Some(ended) = self.imports.try_join_next() {
            self.busy.remove(&ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic())));
        }
        let state = peer.catalog_state();
        let Some(change) = &state.resharding else {
            report.progress("no resharding in progress");
            return Ok(Next::Every(PERIOD));
        };
        report.progress(format_args!(
            "{} of {} slices moved",
            change.opened.len(),
            state.slice_moves().len()
        ));
        for new in &change.cohorts {
            let group = new.group;
            // If a new cohort is lost, the leader of the old cohort that held its first slice is
            // responsible for unfreezing its slices.
            let first = || {
                state
                    .slice_moves()
                    .into_iter()
                    .find(|slice_move| slice_move.to == group)
                    .map(|slice_move| slice_move.from)
            };
            let speaker = if new.is_lost() { first() } else { Some(group) };
            let Some(cohort) = speaker.and_then(|speaker| peer.groups.get(speaker)) else { continue };
            if cohort.leader().borrow().leading && self.busy.insert(group) {
                let (peer, state, permits) = (peer.clone(), state.clone(), self.permits.clone());
                let report = report.clone();
                let is_lost = new.is_lost();
                self.imports.spawn(async move {
                    let _permit = match has_stored_rows(&cohort) {
                        true => None,
                        false => permits.acquire().await.ok(),
                    };
                    let done = match is_lost {
                        true => peer.return_lost_slices(&state, group).await,
                        false => peer.advance_import(&state, group, &cohort).await,
                    };
                    if let Err(error) = &done {
                        report.error(format!("cannot import rows into group {group}: {error}"));
                    }
                    peer.waits(group, done.err().map(|error| format!("a retry: {error}")));
                    if is_lost || cohort.ownership().import.is_none() {
                        peer.speeds().remove(&group);
                    }
                    group
                });
            }
        }
        Ok(Next::Every(PERIOD))
    }

    async fn stand_down(&mut self, _: &Cell) {
        self.imports.shutdown().await;
    }
}

/// Whether a cohort has received all stored rows of a slice, in which case the old cohort may have
/// frozen the slice.
fn has_stored_rows(cohort: &Cohort) -> bool {
    cohort.ownership().import.as_ref().is_some_and(|it| it.at.is_empty() && it.since != TxClock::ZERO)
}

fn step_deadline() -> Instant {
    Instant::now() + WITHIN
}

impl PeerState {
    async fn advance_import(
        &self,
        state: &CatalogState,
        group: RaftGroupId,
        cohort: &Cohort,
    ) -> Result<(), Interrupted> {
        let Some(change) = &state.resharding else { return Ok(()) };
        let slice_moves: Vec<SliceMove> =
            state.slice_moves().into_iter().filter(|slice_move| slice_move.to == group).collect();
        match change.phase {
            ReshardPhase::Issuing => {}
            ReshardPhase::Moving => {
                self.report_opened(state, group, cohort, &slice_moves, None).await;
                for slice_move in slice_moves.iter().filter(|slice_move| !has(cohort, slice_move)) {
                    self.import_slice(change, slice_move, cohort).await?;
                    self.report_opened(state, group, cohort, &slice_moves, None).await;
                }
                return Ok(());
            }
            ReshardPhase::Cancelled if cohort.owned().imported.is_empty() => {
                let epoch = cohort.cancel_import(change.since, step_deadline()).await?;
                // Check again, because the cohort may have taken over a slice just before the
                // import was cancelled.
                if cohort.owned().imported.is_empty() {
                    self.return_slices(&slice_moves, epoch).await?;
                    self.report_opened(state, group, cohort, &slice_moves, Some(change.since)).await;
                    return Ok(());
                }
            }
            ReshardPhase::Cancelled => probe::reached(Probe::OpenedAfterAll),
        }
        self.report_opened(state, group, cohort, &slice_moves, None).await;
        Ok(())
    }

    /// Returns the slices of a lost cohort to the old cohorts.
    async fn return_lost_slices(&self, state: &CatalogState, group: RaftGroupId) -> Result<(), Interrupted> {
        let Some(change) = &state.resharding else { return Ok(()) };
        let slice_moves: Vec<SliceMove> =
            state.slice_moves().into_iter().filter(|slice_move| slice_move.to == group).collect();
        if change.phase == ReshardPhase::Cancelled && !change.dropped.contains(&group) {
            self.return_slices(&slice_moves, last_epoch(change.since)).await?;
            // Use the maximum term, so that this report overrides all reports from the lost group's
            // leaders.
            let report = Report::of(group, u64::MAX, state.version, None);
            self.report_cohort(Report { dropped: Some(change.since), ..report }).await;
        }
        Ok(())
    }

    /// Makes the old cohorts serve these slices again.
    async fn return_slices(&self, slice_moves: &[SliceMove], epoch: u64) -> Result<(), Interrupted> {
        for slice_move in slice_moves {
            self.ask_exporter(
                slice_move,
                HandoffRequest::CancelExport { slice: slice_move.slice, to: slice_move.to, epoch },
            )
            .await?;
        }
        Ok(())
    }

    /// Reports to the catalog which slices the cohort has taken over, or that it has stopped
    /// importing.
    async fn report_opened(
        &self,
        state: &CatalogState,
        group: RaftGroupId,
        cohort: &Cohort,
        slice_moves: &[SliceMove],
        dropped: Option<u64>,
    ) {
        let opened = slice_moves
            .iter()
            .filter(|slice_move| has(cohort, slice_move))
            .map(|slice_move| slice_move.number)
            .collect();
        let term = cohort.leader().borrow().term;
        let report = Report { opened, dropped, ..Report::of(group, term, state.version, None) };
        self.report_cohort(report).await;
    }

    /// Sends a request to the leader of the cohort that holds a slice.
    async fn ask_exporter(
        &self,
        slice_move: &SliceMove,
        request: HandoffRequest,
    ) -> Result<HandoffResponse, Interrupted> {
        let place = self.router.place_again(&Place {
            group: slice_move.from,
            hosts: Vec::new(),
            slice: slice_move.slice,
            ahead: false,
        })?;
        match self.router.ask(&place, RowRequest::Handoff(request), None, step_deadline(), None).await {
            Err(RequestError::StaleHandoff) => Err(Interrupted::Anew),
            answer => handoff_response(answer?),
        }
    }

    /// Sends a request to the replica that exports the rows, whether or not it leads.
    async fn ask_exporting_replica(
        &self,
        host: HostId,
        slice_move: &SliceMove,
        request: HandoffRequest,
    ) -> Result<HandoffResponse, Interrupted> {
        let place =
            Place { group: slice_move.from, hosts: vec![host], slice: slice_move.slice, ahead: false };
        let response =
            self.router.ask_host(host, &place, RowRequest::Handoff(request), step_deadline()).await;
        handoff_response(response.ok_or(Interrupted::Anew)?)
    }

    /// Checks that the resharding should continue and that this peer is still the leader.
    fn check_wanted(&self, change: &Resharding, cohort: &Cohort) -> Result<(), Interrupted> {
        let state = self.catalog_state();
        let wanted = state.resharding.as_ref().is_some_and(|now| now.since == change.since);
        let stopping = *self.stopping.borrow();
        let goes_on = wanted && !stopping && cohort.leader().borrow().leading;
        if goes_on { Ok(()) } else { Err(Interrupted::Overtaken) }
    }

    /// Imports one slice completely.
    async fn import_slice(
        &self,
        change: &Resharding,
        slice_move: &SliceMove,
        cohort: &Cohort,
    ) -> Result<(), Interrupted> {
        let SliceMove { slice, of, from, to, .. } = *slice_move;
        self.check_wanted(change, cohort)?;
        let Attempt { epoch, whole } =
            cohort.start_import(slice, from, change.since, step_deadline()).await?;
        if !whole {
            probe::reached(Probe::ImportResumed);
        }
        let of = ChangeLogScope { slice, of, to, epoch };
        let HandoffResponse::Exporting(host, export) =
            self.ask_exporter(slice_move, HandoffRequest::Export(of)).await?
        else {
            return Err(Interrupted::Anew);
        };
        tracing::debug!(group = %to, slice = slice_move.number, epoch, settled = %export.settled, whole, "the export has started");
        let mut from =
            ExportSource { slice_move, of, host, export: &export, position: 0, pace: Pace::NORMAL };
        // If the first pass resumes an interrupted copy, a second pass is needed for the versions
        // written after either attempt began.
        for pass in [!whole, true] {
            if pass {
                self.copy_rows(change, cohort, &mut from).await?;
            }
        }
        let (ceiling, frozen, _turn) = self.catch_up(change, cohort, &mut from).await?;
        failpoint::pass(self.me().host, Step::Frozen).await;
        let until = Instant::now() + FROZEN_FOR;
        loop {
            match cohort.open_import(epoch, ceiling, &export.horizons, step_deadline()).await {
                // Restart the import. This begins a new epoch, in which the old cohort serves the
                // rows again.
                Err(RequestError::TransactionsPending { .. }) if until <= Instant::now() => {
                    probe::reached(Probe::FreezeUndone);
                    return Err(Interrupted::Anew);
                }
                Err(RequestError::TransactionsPending { .. }) => tokio::time::sleep(HELD_PAUSE).await,
                opened => {
                    opened?;
                    failpoint::pass(self.me().host, Step::Opened).await;
                    // How long the rows were unavailable.
                    let pause_ms = frozen.elapsed().as_millis() as u64;
                    let number = slice_move.number;
                    tracing::info!(slice = number, group = %to, pause_ms, "the moved rows are now served \
                         by their new cohort");
                    return Ok(());
                }
            }
            self.check_wanted(change, cohort)?;
        }
    }

    /// How many imports run one after another on this peer. A merge imports several slices into
    /// each cohort, and only [`SIDE_BY_SIDE`] cohorts import at a time.
    fn import_rounds(&self, change: &Resharding, group: RaftGroupId) -> u32 {
        let slices = self.catalog_state().slice_moves().iter().filter(|it| it.to == group).count();
        let replicas = change.cohorts.iter().filter_map(|it| self.groups.get(it.group));
        let led = replicas.filter(|it| it.leader().borrow().leading).count();
        (slices * led.div_ceil(SIDE_BY_SIDE)).max(1) as u32
    }

    /// Copies the stored rows, beginning where the last attempt stopped.
    async fn copy_rows(
        &self,
        change: &Resharding,
        cohort: &Cohort,
        source: &mut ExportSource<'_>,
    ) -> Result<(), Interrupted> {
        let ExportSource { slice_move, of, host, export, .. } = *source;
        let rounds = self.import_rounds(change, slice_move.to);
        let mut looked = Instant::now();
        loop {
            self.check_wanted(change, cohort)?;
            let import = cohort.ownership().import.clone().filter(|it| it.epoch == of.epoch);
            let import = import.ok_or(Interrupted::Anew)?;
            let (since, from, bytes) = (import.since, import.at, at_most(source.pace.chunk_bytes, cohort));
            tracing::trace!(slice = slice_move.number, epoch = of.epoch, %since, from = from.len(), floor = %import.floor,
                "a chunk of rows");
            let extract =
                HandoffRequest::Extract { of, change_log: export.change_log, since, from, bytes, rounds };
            let HandoffResponse::Rows(piece) = self.ask_exporting_replica(host, slice_move, extract).await?
            else {
                return Err(Interrupted::Anew);
            };
            // If this host exports the rows itself, `piece.wait` already includes the local
            // throttling delay.
            let here = match host == self.me().host {
                true => Duration::ZERO,
                false => {
                    let load = Load {
                        bytes: piece.chunk.len(),
                        logged: piece.rows,
                        urgent: piece.urgent,
                        ..Load::default()
                    };
                    self.copy_throttle.charge(load)
                }
            };
            let until = step_deadline();
            retry_while_pending(until, || cohort.import_rows(of.epoch, export.settled, piece.clone(), until))
                .await?;
            let pause = piece.wait.max(here).min(HELD_BACK_MAX);
            let urgency = Urgency::of_chunk(piece.urgent, pause);
            let is_limited = urgency == Urgency::RateLimited && piece.next.is_some();
            self.waits(slice_move.to, is_limited.then(|| COPY_RATE_TOO_LOW.to_owned()));
            if let Some(import) = &cohort.ownership().import {
                self.speeds().entry(slice_move.to).or_default().note(Instant::now(), import.bytes);
            }
            if piece.next.is_none() {
                return Ok(());
            }
            source.pace = source.pace.after_rows(urgency);
            let Pace { poll_interval, deferred_bytes, .. } = source.pace;
            let rested = Instant::now() + pause;
            loop {
                if looked + poll_interval <= Instant::now() {
                    // Keep copying stored rows even if the writers outpace this import.
                    let until = Instant::now() + DRAIN_FOR;
                    while LEFT_MAX < self.copy_changes(cohort, source, deferred_bytes).await?.behind
                        && Instant::now() < until
                    {
                        self.check_wanted(change, cohort)?;
                    }
                    looked = Instant::now();
                }
                if rested <= Instant::now() {
                    break;
                }
                tokio::time::sleep_until(rested.min(looked + poll_interval)).await;
            }
        }
    }

    /// Copies the next chunk of the change log, unless at most `enough` bytes are left in it.
    async fn copy_changes(
        &self,
        cohort: &Cohort,
        source: &mut ExportSource<'_>,
        enough: u64,
    ) -> Result<ChangeLogChunk, Interrupted> {
        let ExportSource { slice_move, of, host, export, position: from, pace } = *source;
        let change_log = HandoffRequest::ChangeLog {
            of,
            change_log: export.change_log,
            from,
            bytes: at_most(pace.chunk_bytes, cohort),
        };
        let HandoffResponse::ChangeLog(chunk) =
            self.ask_exporting_replica(host, slice_move, change_log).await?
        else {
            return Err(Interrupted::Anew);
        };
        if enough != 0 && chunk.behind <= enough {
            return Ok(chunk);
        }
        if !chunk.items.is_empty() {
            // Use a short deadline once the slice is frozen. A pending transaction's outcome may be
            // recorded in that slice, and cannot be looked up while no cohort serves it.
            let until = if chunk.frozen.is_some() { Instant::now() + FROZEN_FOR } else { step_deadline() };
            retry_while_pending(until, || {
                cohort.import_changes(of.epoch, chunk.items.clone(), step_deadline())
            })
            .await?;
        }
        source.position = chunk.next;
        Ok(chunk)
    }

    /// Copies the rest of the change log, and has the old cohort freeze the slice. Returns the old
    /// cohort's ceiling, the time of the freeze request, and the cutover permit.
    async fn catch_up(
        &self,
        change: &Resharding,
        cohort: &Cohort,
        source: &mut ExportSource<'_>,
    ) -> Result<(TxClock, Instant, Option<SemaphorePermit<'_>>), Interrupted> {
        let (slice_move, of) = (source.slice_move, source.of);
        let mut asked = Instant::now();
        let (mut turn, mut backlog) = (None, Backlog::new(asked));
        // The time at which new transactions on these rows, or on this cohort's rows, were first
        // blocked.
        let mut closed: Option<Instant> = None;
        let mut frozen: Option<Instant> = None;
        loop {
            self.check_wanted(change, cohort)?;
            if frozen.is_some_and(|since| FREEZE_WITHIN <= since.elapsed()) {
                probe::reached(Probe::FreezeUndone);
                // The exporting replica does not see the freeze. The next attempt undoes the freeze
                // and uses a different replica.
                return Err(Interrupted::Anew);
            }
            if closed.is_some_and(|since| FROZEN_FOR <= since.elapsed()) {
                // A pending transaction is stuck, perhaps waiting for a third cohort. Postpone the
                // cutover so that the paused transactions can run.
                self.waits(slice_move.to, Some("multi-cohort transactions to finish".to_owned()));
                turn = None;
                tokio::time::sleep(LET_IN_FOR).await;
                closed = None;
            }
            let began = Instant::now();
            let chunk = self.copy_changes(cohort, source, 0).await?;
            if let Some(ceiling) = chunk.frozen {
                return Ok((ceiling, asked, turn));
            }
            if turn.is_none() && chunk.behind <= LEFT_MAX {
                // Reset the backlog tracking after waiting for the permit. The change log grows
                // during the wait, but that does not mean that the import is stuck.
                turn = tokio::time::timeout(TURN_WITHIN, self.opening_slices.acquire())
                    .await
                    .ok()
                    .and_then(Result::ok);
                backlog = Backlog::new(Instant::now());
                continue;
            }
            if NEARLY < chunk.behind {
                let now = Instant::now();
                source.pace.speed_up_if_stuck(&mut backlog, now);
                if backlog.is_stuck(now) {
                    self.waits(
                        slice_move.to,
                        Some(
                            "the write rate to drop: writes are arriving faster than the import can \
                             copy them"
                                .to_owned(),
                        ),
                    );
                    turn = None;
                }
                tokio::time::sleep(backlog.rest(chunk.behind, began.elapsed(), Instant::now())).await;
                continue;
            }
            // Pause this cohort's transactions before requesting the freeze. The cutover must
            // follow the freeze immediately, without waiting for a pending transaction.
            closed.get_or_insert_with(Instant::now);
            match cohort.pause_transactions(Slice::ALL, step_deadline()).await {
                Ok(()) => {
                    asked = Instant::now();
                    match self.ask_exporter(slice_move, HandoffRequest::Freeze(of)).await {
                        Err(Interrupted::Failed(RequestError::TransactionsPending { .. })) => {
                            tokio::time::sleep(HELD_PAUSE).await
                        }
                        // On success the slice is frozen, and no cohort serves its rows, however
                        // long the request took.
                        answer => {
                            answer?;
                            probe::reached(Probe::SliceFrozen);
                            (closed, frozen) = (None, frozen.or(Some(Instant::now())));
                        }
                    }
                }
                Err(RequestError::TransactionsPending { .. }) => tokio::time::sleep(HELD_PAUSE).await,
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// The source of a slice in one attempt.
struct ExportSource<'a> {
    slice_move: &'a SliceMove,
    of: ChangeLogScope,
    /// The host of the replica that exports the rows.
    host: HostId,
    export: &'a ExportStart,
    /// The position in the change log.
    position: u64,
    pace: Pace,
}

/// Retries a step that must wait for pending transactions, until it succeeds or the deadline
/// passes.
async fn retry_while_pending<F>(until: Instant, step: impl Fn() -> F) -> Result<(), RequestError>
where
    F: Future<Output = Result<(), RequestError>>,
{
    loop {
        match step().await {
            Err(RequestError::TransactionsPending { .. }) if Instant::now() < until => {
                tokio::time::sleep(HELD_PAUSE).await
            }
            done => return done,
        }
    }
}

/// Limits the chunk size so that the chunk, including its last row, is guaranteed to fit in one log
/// entry.
fn at_most(bytes: u32, cohort: &Cohort) -> u32 {
    bytes.min(u32::try_from(cohort.entry_bytes_max() / 2).unwrap_or(bytes))
}

fn handoff_response(response: RowResponse) -> Result<HandoffResponse, Interrupted> {
    match response {
        RowResponse::Handoff(handed) => Ok(handed),
        other => Err(unexpected(&other).into()),
    }
}

/// Whether a cohort has taken over a slice.
fn has(cohort: &Cohort, slice_move: &SliceMove) -> bool {
    let owned = cohort.owned();
    owned.limited && owned.covers(slice_move.slice)
}
