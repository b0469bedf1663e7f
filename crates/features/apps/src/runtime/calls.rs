//! Executes calls, with per-key serialisation and group commit, and accepts the events that clients
//! send.
//!
//! Calls with the same key are serialised on the leader for that row. Calls that are queued
//! together run sequentially, each seeing the writes of earlier calls, and share one commit.

use super::Apps;
use super::attempt::{Attempt, Scope, Stop};
use super::draft::{Draft, Emitted};
use super::memory::charge_replies;
use crate::rules::error::AppError;
use crate::rules::idempotency::Output;
use crate::rules::manifest::{addressed, check_callable};
use crate::rules::protocol::{Call, check_data};
use crate::rules::rows::{Due, Ending, RunHead, RunId, RunPlace, Sender, encode, later, number_of};
use crate::workers::Waiter;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use skein_cell::RequestError;
use skein_model::access::{Caller, UserNumber};
use skein_model::apps::{App, Provenance};
use skein_model::planted::{self, Bug};
use skein_model::system_tables::APP_RUNS;
use skein_model::{Expect, RowOp, TxClock, TxId, Value, locked};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// The time, row and byte limits for a shared commit. No more calls are added once a limit is
/// reached.
const SHARED_WITHIN: Duration = Duration::from_millis(5);
const SHARED_ROWS_MAX: usize = 1000;
const SHARED_BYTES_MAX: usize = 1 << 20;
/// The minimum commit timeout.
const COMMIT_WITHIN: Duration = Duration::from_secs(1);
/// How long the reply to a forwarded call is kept, in case the forwarding peer retries.
const FORWARDED_KEPT: Duration = Duration::from_secs(600);

/// How a client wants a handler to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CallMode {
    /// Immediately and read-only, optionally at a past timestamp.
    Read(Option<TxClock>),
    /// Immediately if the handler is a single transaction, and otherwise as an event.
    Now,
    /// As an event.
    Queued {
        /// When the event is due, or `None` to run it as soon as possible.
        due: Option<Due>,
        /// Whether the handler's replies are stored for later retrieval.
        has_record: bool,
    },
}

/// A client's request to `app@name`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallRequest {
    /// The app name.
    pub app: String,
    /// The name of a handler, or of an event to which handlers subscribe.
    pub name: String,
    /// The key of a row in the app's table.
    pub key: Option<Bytes>,
    /// The handler's argument.
    pub data: Value,
    /// The calling user's name.
    pub user: String,
    /// The caller's identity, for permission checks on the leader and when a queued call runs.
    pub caller: Option<Caller>,
    /// The version of the access list that authorised the request.
    pub access_version: u64,
    /// Whether the user may run triggers and schedules manually, and make time-travel reads in any
    /// app.
    pub is_admin: bool,
    /// The idempotency key: a request that is retried with the same ID takes effect only once.
    pub id: Option<TxId>,
    /// How the handler runs.
    pub mode: CallMode,
}

/// The outcome of a [`CallRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Called {
    /// The call has completed with these replies.
    Replied(Vec<Value>),
    /// The call is durable, and [`Apps::replies`] returns its result.
    Began(RunId),
    /// The call is durable, but its replies are not recorded.
    Queued,
}

/// A request in flight.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct RoutedCall {
    request: CallRequest,
    run: RunId,
    time: TxClock,
    /// The seed for the handler's random numbers. It is separate from the run ID, which the client
    /// can choose.
    seed: u128,
    /// Whether another peer may also run the call. If so, a row in the run record ensures that only
    /// one peer commits.
    is_forwarded: bool,
    /// Whether another peer may already be running the call. If so, even a failure must be
    /// committed as the call's result, so that the other peer cannot commit a different result.
    is_ambiguous: bool,
}

impl RoutedCall {
    fn is_guarded(&self) -> bool {
        self.request.id.is_some() || self.is_forwarded
    }

    /// Whether a handler's failure is committed as the call's result, so that a concurrent attempt
    /// with the same ID cannot succeed after the failure has been reported.
    fn records(&self, error: &AppError) -> bool {
        self.request.id.is_some()
            && matches!(error, AppError::Failed(_) | AppError::TooLarge(_) | AppError::BadRequest(_))
    }

    fn head(&self, events: usize) -> RunHead {
        let CallRequest { app, name, data, user, id, mode, .. } = &self.request;
        let fingerprint = id.as_ref().map_or(0, |_| match mode {
            CallMode::Queued { due: Some(due), .. } => {
                number_of(&[name.as_bytes(), &data.bytes, &encode(due).bytes])
            }
            _ => number_of(&[name.as_bytes(), &data.bytes]),
        }) as u64;
        RunHead {
            events: events as u64,
            app: app.clone(),
            handler: name.clone(),
            user: user.clone(),
            fingerprint,
            ..RunHead::default()
        }
    }

    /// Returns the response for a call that already has a run, given that run's head row.
    fn repeats(&self, run: RunId, head: &Value) -> Result<Called, AppError> {
        let is_same = RunHead::decode(head)?.fingerprint == self.head(0).fingerprint;
        if is_same { Ok(Called::Began(run.follow(head))) } else { Err(AppError::IdReused) }
    }

    /// Identifies a call with a transaction ID in every cell, whatever the app's table is.
    fn provenance(&self) -> Option<Provenance> {
        self.request.id.as_ref()?;
        let (number, fingerprint) = (self.run.0 >> 32, self.head(0).fingerprint);
        let key = self.request.key.as_deref().unwrap_or_default();
        let id = number_of(&[&number.to_le_bytes(), key, &fingerprint.to_le_bytes()]);
        Some(Provenance { id, seed: self.seed, began: self.time, is_in_every_cell: false, ancestry: None })
    }

    /// The operations that point the other `runs` of [`Apps::possible_runs`] to this call's run.
    fn redirects(&self, runs: &[RunId], now: TxClock) -> impl Iterator<Item = [RowOp; 2]> {
        runs[1..].iter().map(move |other| other.redirect(self.run, self.head(0).fingerprint, now))
    }
}

struct PendingCall {
    call: RoutedCall,
    arrived: Instant,
    deadline: Instant,
    /// Whether a worker died while running this call.
    has_killed: bool,
    /// Whether the call needs its own commit, because a shared commit was rejected.
    runs_alone: bool,
    /// The index violation that prevented the commit. This result has not been recorded yet.
    refusal: Option<AppError>,
    /// The result of an attempt that was not committed.
    stale: Option<Result<Called, AppError>>,
    response: oneshot::Sender<Result<Called, AppError>>,
}

type LaneName = (String, u32);

/// The queued calls, keyed by app and hash. A lane has an entry while its task is running.
#[derive(Default)]
pub(super) struct Lanes(Mutex<BTreeMap<LaneName, VecDeque<PendingCall>>>);

/// A batch of calls that have been executed and will be committed in one transaction.
#[derive(Default)]
struct Turn {
    calls: Vec<(PendingCall, Result<Called, AppError>)>,
    draft: Draft,
    /// Operations on run and event rows.
    own_ops: Vec<RowOp>,
    author: Option<UserNumber>,
    /// Whether any handler has written a row or emitted an event.
    has_effects: bool,
}

impl Apps {
    /// Runs a call, or stores an event. Dropping the future does not cancel the work.
    pub fn call(&self, request: CallRequest, deadline: Instant) -> BoxFuture<'_, Result<Called, AppError>> {
        Box::pin(async move {
            let app = self.app(&request.app, deadline).await?;
            let number = match &request.id {
                Some(id) => number_of(&[app.name.as_bytes(), request.user.as_bytes(), id.as_be_bytes()]),
                None => self.random_u128(),
            };
            let run = match &request.key {
                Some(key) => RunId::at(number, app.key_hash(key)),
                None => RunId::at(number, number as u32),
            };
            let stays_here = request.key.is_none() && !matches!(request.mode, CallMode::Queued { .. });
            let leader = self.0.cell.cohort_at(run.hash()).and_then(|(_, leader)| leader);
            let mut call = RoutedCall {
                request,
                run,
                time: self.now(),
                seed: self.random_u128(),
                is_forwarded: false,
                is_ambiguous: false,
            };
            if let Some(leader) = leader.filter(|leader| !stays_here && *leader != self.0.cell.host()) {
                call.is_forwarded = !matches!(call.request.mode, CallMode::Read(_));
                match self.forward(leader, call.clone(), deadline).await {
                    Ok(Err(AppError::Rows(RequestError::StaleAccess))) => {
                        self.refresh(deadline).await?;
                        return Err(RequestError::StaleAccess.into());
                    }
                    Ok(Ok(Called::Replied(replies))) => {
                        let charged = charge_replies(&self.0.memory, replies).map(Called::Replied);
                        // The leader may have committed writes.
                        let unknown =
                            |error: AppError| AppError::Unknown(format!("the reply was dropped: {error}"));
                        return if call.is_forwarded { charged.map_err(unknown) } else { charged };
                    }
                    Ok(answer) => return answer,
                    Err(may_have_arrived) => call.is_ambiguous = may_have_arrived && call.is_forwarded,
                }
            }
            let is_ambiguous = call.is_ambiguous;
            match self.call_here(call, deadline).await {
                Err(
                    error @ (AppError::Rows(_)
                    | AppError::TimedOut(_)
                    | AppError::QueueFull(_)
                    | AppError::Paused(_)
                    | AppError::Revoked(_)
                    | AppError::NotFound(_)),
                ) if is_ambiguous => Err(unknown_after(&error)),
                answer => answer,
            }
        })
    }

    /// Runs a call forwarded by another peer, unless that peer's access list is out of date.
    pub(super) async fn call_forwarded(
        &self,
        call: RoutedCall,
        deadline: Instant,
    ) -> Result<Called, AppError> {
        if call.request.access_version < self.state().access.version() {
            return Err(RequestError::StaleAccess.into());
        }
        self.call_here(call, deadline).await
    }

    async fn call_here(&self, call: RoutedCall, deadline: Instant) -> Result<Called, AppError> {
        let CallRequest { name, mode, .. } = &call.request;
        let mut app = self.app(&call.request.app, deadline).await?;
        if !app.version.manifest.handlers.contains_key(name)
            && addressed(&self.state().apps, &app, name).is_empty()
        {
            self.refresh(deadline).await?;
            app = self.known_app(&app.name)?;
        }
        if app.is_paused {
            return Err(AppError::Paused(app.name.clone()));
        }
        if !call.request.is_admin {
            check_callable(&app, name)?;
            // Time-travel reads are opt-in, because a caller could use them to pass the handler's
            // checks with rows that have since been deleted.
            if matches!(mode, CallMode::Read(Some(_))) && !app.version.manifest.history {
                let detail = format!(
                    "app {} does not allow time-travel reads; omit Read-TxClock, or set allow.history in \
                     the app",
                    app.name
                );
                return Err(AppError::refused(403, detail));
            }
        }
        match (app.version.manifest.handlers.get(name).map(|it| it.is_workflow), *mode) {
            (Some(false), CallMode::Now | CallMode::Read(_)) => {}
            (Some(true), CallMode::Read(_)) => {
                return Err(AppError::BadRequest(format!(
                    "{name} is a workflow, so it cannot run read-only; use POST"
                )));
            }
            (None, CallMode::Read(_)) => return Err(no_handler(&app, name)),
            (_, CallMode::Now) => return self.enqueue(&app, &call, None, true, deadline).await,
            (_, CallMode::Queued { due, has_record }) => {
                return self
                    .enqueue(&app, &call, due, has_record || call.request.id.is_some(), deadline)
                    .await;
            }
        }
        let takes_turns = call.request.key.is_some() && *mode == CallMode::Now;
        let lane = takes_turns.then(|| (app.name.clone(), call.run.hash()));
        let (response, responded) = oneshot::channel();
        let pending = PendingCall {
            call,
            arrived: Instant::now(),
            deadline,
            has_killed: false,
            runs_alone: false,
            refusal: None,
            stale: None,
            response,
        };
        let first = match lane.clone() {
            None => Some(pending),
            Some(lane) => match locked(&self.0.lanes.0).entry(lane) {
                Entry::Occupied(waiting) => {
                    waiting.into_mut().push_back(pending);
                    None
                }
                Entry::Vacant(free) => {
                    free.insert(VecDeque::new());
                    Some(pending)
                }
            },
        };
        if let Some(first) = first {
            self.spawn(Box::pin(self.clone().run_lane(lane, first)));
        }
        responded.await.unwrap_or_else(|_| Err(AppError::Unknown("the peer is stopping".to_owned())))
    }

    /// The ID of a call's run, followed by those that it has if an earlier attempt was made before
    /// or after the app's table changed.
    async fn possible_runs(&self, app: &App, call: &RoutedCall) -> Result<Vec<RunId>, AppError> {
        let mut runs = vec![call.run];
        if let CallRequest { id: Some(_), key: Some(key), .. } = &call.request {
            runs.extend(self.other_runs(app, call.run, key).await?);
        }
        Ok(runs)
    }

    async fn enqueue(
        &self,
        app: &Arc<App>,
        call: &RoutedCall,
        due: Option<Due>,
        has_record: bool,
        deadline: Instant,
    ) -> Result<Called, AppError> {
        let (CallRequest { name, key, data, caller, .. }, run) = (&call.request, call.run);
        if call.is_ambiguous && !has_record {
            return Err(AppError::Unknown("the leader did not respond".to_owned()));
        }
        check_data(data)?;
        let listeners = addressed(&self.state().apps, app, name);
        if listeners.is_empty() {
            return Err(no_handler(app, name));
        }
        let sender = Sender {
            name: caller.as_ref().map(|it| it.user.clone()),
            caller: caller.clone(),
            is_synchronous: call.request.mode == CallMode::Now && listeners.len() == 1,
        };
        let provenance = call.provenance().filter(|_| self.keeps_records());
        let mut emits = Vec::from_iter(listeners.into_iter().map(|to| Emitted {
            to,
            key: key.clone(),
            lane: None,
            due,
            data: data.clone(),
            sender: sender.clone(),
            provenance,
        }));
        self.assign_lanes(&mut emits).await?;
        let limit_reached = |Emitted { to, lane, .. }: &Emitted| {
            let limit = to.app.version.manifest.limits.waiting_events;
            let waiting = |hash| self.0.stats.waiting(hash, to.queue);
            (u64::from(limit) <= waiting(run.hash()).max(lane.map_or(0, waiting))).then_some(limit)
        };
        let full = emits.iter().find_map(limit_reached);
        let runs = self.possible_runs(app, call).await?;
        if full.is_none() {
            let now = self.now();
            let ends = later(due.map_or(now, |due| due.time(now)), RunPlace::KEPT);
            let root = has_record.then(|| RunPlace::root(run, ends, app.version.manifest.limits.run_events));
            let mut ops = Vec::new();
            let begin = root.as_ref().map(|it| it.begin(call.head(emits.len()), now));
            for [head, expiry] in begin.into_iter().chain(call.redirects(&runs, now)) {
                ops.extend([RowOp { expect: vec![Expect::Absent], ..head }, expiry]);
            }
            ops.extend(self.event_ops(emits, root.as_ref().map(|root| (root, 0)), 0, run.hash()));
            if self.commit(ops, None, deadline).await?.is_ok() {
                return Ok(if has_record { Called::Began(run) } else { Called::Queued });
            }
        }
        for run in runs {
            if let Some(head) = self.read(APP_RUNS, run.key(&[]), None, deadline).await?.value {
                return call.repeats(run, &head);
            }
        }
        match full {
            Some(limit) => Err(AppError::QueueFull(format!(
                "the app's limit of {limit} queued events for {}@{name} has been reached in this cohort",
                app.name
            ))),
            None => {
                Err(RequestError::Unreachable { detail: "not all cohorts responded in time".into() }.into())
            }
        }
    }

    /// Runs a call, followed by all calls that queue up behind it in the same lane.
    async fn run_lane(self, lane: Option<LaneName>, first: PendingCall) {
        let (mut waiting, mut conflicts, mut wants_snapshot) = (VecDeque::from([first]), 0, false);
        loop {
            if let Some(lane) = &lane {
                let mut lanes = locked(&self.0.lanes.0);
                waiting.extend(lanes.get_mut(lane).map(std::mem::take).unwrap_or_default());
                if waiting.is_empty() {
                    lanes.remove(lane);
                }
            }
            let Some(deadline) = waiting.front().map(|it| it.deadline) else { return };
            // Take the snapshot after the calls have arrived, so that it includes every write that
            // committed before the calls were made.
            let snapshot = if wants_snapshot { self.snapshot(deadline).await } else { None };
            let mut turn = self.take_turn(&mut waiting, snapshot).await;
            let calls = std::mem::take(&mut turn.calls);
            let is_past = |it: &PendingCall| matches!(it.call.request.mode, CallMode::Read(Some(_)));
            let has_snapshot = snapshot.is_some() || calls.iter().any(|(it, _)| is_past(it));
            let deadline =
                calls.iter().map(|(it, _)| it.deadline).fold(Instant::now() + COMMIT_WITHIN, Instant::max);
            wants_snapshot = !turn.has_effects && !calls.is_empty();
            match self.commit_turn(turn, has_snapshot, deadline).await {
                Ok(true) if !calls.is_empty() => {
                    (conflicts, wants_snapshot) = (0, false);
                    calls.into_iter().for_each(|(pending, result)| self.respond(pending, result));
                }
                Ok(_) => {
                    for (pending, answer) in calls.into_iter().rev() {
                        let stale = planted::is(Bug::StaleReply).then_some(answer);
                        waiting.push_front(PendingCall { stale, ..pending });
                    }
                    conflicts += 1;
                    self.back_off(conflicts).await;
                }
                Err(AppError::Refused { .. } | AppError::TooLarge(_)) if 1 < calls.len() => {
                    for (pending, _) in calls.into_iter().rev() {
                        waiting.push_front(PendingCall { runs_alone: true, ..pending });
                    }
                }
                Err(error @ AppError::Refused { .. }) => {
                    for (pending, _) in calls {
                        waiting.push_front(PendingCall {
                            runs_alone: true,
                            refusal: Some(error.clone()),
                            ..pending
                        });
                    }
                }
                Err(error) => {
                    for (pending, _) in calls {
                        let is_open = pending.call.is_ambiguous && !matches!(error, AppError::Unknown(_));
                        self.fail(pending, if is_open { unknown_after(&error) } else { error.clone() });
                    }
                }
            }
        }
    }

    /// Commits a batch of calls. Returns `false` if a conflict has invalidated their results.
    async fn commit_turn(&self, turn: Turn, has_snapshot: bool, deadline: Instant) -> Result<bool, AppError> {
        let Turn { draft, own_ops, author, has_effects, .. } = turn;
        if !has_effects && !has_snapshot && !self.is_consistent(&draft, deadline).await? {
            return Ok(false);
        }
        if draft.writes.is_empty() && own_ops.is_empty() {
            return Ok(true);
        }
        // If there are no effects, only the record of the result is written.
        let is_needed = |op: &RowOp| has_effects || op.table == APP_RUNS;
        let _memory = draft.memory.clone();
        let ops = draft.into_ops().into_iter().filter(is_needed).chain(own_ops).collect();
        Ok(self.commit(ops, author, deadline).await?.is_ok())
    }

    /// Sends a committed result. A recorded failure is returned through its run, which tells the
    /// client that the failure is final.
    fn respond(&self, pending: PendingCall, result: Result<Called, AppError>) {
        self.count_call(&pending, result.as_ref().err());
        let _ = pending.response.send(match result {
            Ok(_) => pending.stale.unwrap_or(result),
            Err(error) if pending.call.records(&error) => Ok(Called::Began(pending.call.run)),
            Err(error) => Err(error),
        });
    }

    /// Sends an error that concerns only this attempt.
    fn fail(&self, pending: PendingCall, error: AppError) {
        self.count_call(&pending, Some(&error));
        let _ = pending.response.send(Err(error));
    }

    fn count_call(&self, pending: &PendingCall, error: Option<&AppError>) {
        let CallRequest { app, name, .. } = &pending.call.request;
        if let Ok(app) = self.known_app(app) {
            self.0.stats.ended(self, &app, name, pending.arrived.elapsed(), error);
        }
    }

    /// Runs as many waiting calls as can share a commit.
    async fn take_turn(&self, waiting: &mut VecDeque<PendingCall>, snapshot: Option<TxClock>) -> Turn {
        let (mut turn, began) = (Turn::default(), Instant::now());
        while let Some(mut pending) = waiting.pop_front() {
            let runs_alone = pending.runs_alone;
            match self.add_to_turn(&mut turn, &pending, snapshot).await {
                Ok(answer) => turn.calls.push((pending, answer)),
                Err(Stop::Error(error)) if pending.call.is_ambiguous => {
                    self.fail(pending, unknown_after(&error))
                }
                Err(Stop::Error(error)) => self.fail(pending, error),
                Err(stop) => {
                    pending.has_killed |= matches!(stop, Stop::Died(_));
                    waiting.push_front(pending);
                    break;
                }
            }
            let rows = turn.draft.reads.len() + turn.draft.writes.len() + turn.own_ops.len();
            let is_large = SHARED_ROWS_MAX < rows || SHARED_BYTES_MAX < turn.draft.bytes;
            let has_ranges = turn.draft.scans != 0 || turn.draft.deleted_ranges().next().is_some();
            if runs_alone || is_large || has_ranges || SHARED_WITHIN < began.elapsed() {
                break;
            }
        }
        turn
    }

    /// Runs a call as part of a batch. The inner result is valid only once the batch has committed,
    /// whereas the outer error applies immediately.
    async fn add_to_turn(
        &self,
        turn: &mut Turn,
        pending: &PendingCall,
        snapshot: Option<TxClock>,
    ) -> Result<Result<Called, AppError>, Stop> {
        let (call, deadline) = (&pending.call, pending.deadline);
        let CallRequest { app, name, key, mode, .. } = &call.request;
        if deadline <= Instant::now() {
            return Err(AppError::TimedOut(
                "the call timed out while queued or while retrying after conflicts".into(),
            )
            .into());
        }
        self.check_caller(call.request.caller.as_ref()).await?;
        let mut scope = Scope::new(self.state(), self.known_app(app)?, deadline)?;
        if scope.version.manifest.handlers.get(name).is_none_or(|handler| handler.is_workflow) {
            return Err(no_handler(&scope.app, name).into());
        }
        (scope.home, scope.may_write) = (key.as_ref().map(|_| call.run.hash()), *mode == CallMode::Now);
        scope.snapshot = if let CallMode::Read(Some(time)) = mode { Some(*time) } else { snapshot };
        let mut attempt = Attempt::new(self, scope, &turn.draft);
        let runs = self.possible_runs(&attempt.scope.app, call).await?;
        if call.is_guarded()
            && let Some((run, head)) = attempt.find_run(&runs).await?
        {
            return Ok(call.repeats(run, &head));
        }
        let precedents = match call.provenance().filter(|_| self.keeps_records()) {
            Some(provenance) => Some(self.call_precedents(provenance, (app, name), deadline).await?),
            None => None,
        };
        let ran = match pending.refusal.clone() {
            _ if precedents.as_ref().is_some_and(|it| it.record().is_some()) => Ok(()),
            Some(refusal) => Err(refusal.into()),
            None => self.run_call(&mut attempt, call, deadline).await,
        };
        let mut ending: Ending = match ran {
            Ok(()) => Ok(std::mem::take(&mut attempt.replies)),
            Err(Stop::Died(why)) if pending.has_killed => Err(AppError::Failed(why)),
            Err(Stop::Error(error))
                if !matches!(
                    error,
                    AppError::Rows(_)
                        | AppError::TimedOut(_)
                        | AppError::Paused(_)
                        | AppError::IndexBuilding(_)
                ) =>
            {
                Err(error)
            }
            Err(stop) => return Err(stop),
        };
        let (mut draft, scope) = attempt.into_parts();
        // Keep the reads of the runs, which deduplication may discard.
        let heads = Vec::from_iter(draft.reads.extract_if(.., |(table, _), _| *table == APP_RUNS));
        match &mut ending {
            Ok(replies) => {
                let mut output = Output { replies: std::mem::take(replies), value: None };
                self.deduplicate(precedents.as_ref(), &[], (&mut draft, &mut output), deadline).await?;
                *replies = output.replies;
            }
            Err(_) => draft.discard_effects(),
        }
        draft.reads.extend(heads);
        self.assign_lanes(&mut draft.emits).await?;
        if !turn.calls.is_empty()
            && (SHARED_BYTES_MAX < draft.bytes || turn.draft.is_hidden_by(&draft, &scope.state))
        {
            return Err(Stop::Again);
        }
        (turn.has_effects, turn.author) = (turn.has_effects || draft.has_effects(), scope.user.author());
        let answer = self.record((call, &runs), ending, &scope, &mut draft, &mut turn.own_ops);
        turn.draft.absorb(draft);
        Ok(answer)
    }

    /// Waits for a worker, and runs the handler on it.
    async fn run_call(
        &self,
        attempt: &mut Attempt<'_>,
        call: &RoutedCall,
        deadline: Instant,
    ) -> Result<(), Stop> {
        let CallRequest { app, name, key, data, mode, .. } = &call.request;
        let pool = self.pool(app, Some(&attempt.scope.version));
        let no_worker = || {
            AppError::TimedOut(format!(
                "no worker for {app} became available in time; see `skein app top {app}`"
            ))
        };
        let lease = timeout_at(deadline, pool.take(Waiter::Call)).await.map_err(|_| no_worker())?;
        let time = if let CallMode::Read(Some(time)) = mode { *time } else { call.time };
        let message = Call {
            handler: name.clone(),
            key: key.clone(),
            caller: call.request.caller.as_ref().map(|it| it.user.clone()),
            time,
            seed: call.seed,
            data: data.clone(),
            ahead: None,
        };
        match lease {
            Ok(lease) => attempt.run(lease, message).await,
            // The handler has not run, so this must not become the call's recorded result.
            Err(why) => Err(AppError::TimedOut(why).into()),
        }
    }

    /// Adds a call's events to its transaction, along with the run's rows if needed.
    fn record(
        &self,
        (call, runs): (&RoutedCall, &[RunId]),
        ending: Ending,
        scope: &Scope,
        draft: &mut Draft,
        ops: &mut Vec<RowOp>,
    ) -> Result<Called, AppError> {
        let has_effects = draft.has_effects();
        self.0.stats.emitted(&scope.app, &call.request.name, &draft.emits);
        ops.extend(self.detach_delayed(&scope.app, &mut draft.emits, (call.run.hash(), 0)));
        let (has_id, has_events) = (call.request.id.is_some(), !draft.emits.is_empty());
        let is_final = match &ending {
            Ok(_) | Err(AppError::Refused { .. }) => has_id,
            Err(error) => call.records(error),
        };
        if has_events || call.is_ambiguous || is_final || (call.is_forwarded && has_effects) {
            let (now, kept) =
                (self.now(), if has_id || has_events { RunPlace::KEPT } else { FORWARDED_KEPT });
            let root = RunPlace::root(call.run, later(now, kept), scope.version.manifest.limits.run_events);
            let (place, emits) = (root.child(0), std::mem::take(&mut draft.emits));
            let begin = root.begin(call.head(1 + emits.len()), now);
            for [head, expiry] in [begin].into_iter().chain(call.redirects(runs, now)) {
                draft.write(head);
                ops.push(expiry);
            }
            ops.push(place.end(&ending));
            ops.extend(self.event_ops(emits, Some((&place, 0)), 1, call.run.hash()));
        }
        if has_events { Ok(Called::Began(call.run)) } else { ending.map(Called::Replied) }
    }
}

/// The error for a call that another peer may have committed.
fn unknown_after(error: &AppError) -> AppError {
    AppError::Unknown(format!("the leader did not respond, and the retry failed: {error}"))
}

fn no_handler(app: &App, name: &str) -> AppError {
    let handlers: Vec<&str> = app.version.manifest.handlers.keys().map(String::as_str).collect();
    AppError::NotFound(format!(
        "app {} has no handler {name:?}; available handlers: {}",
        app.name,
        handlers.join(", ")
    ))
}
