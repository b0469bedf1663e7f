//! The storage format of events and runs. `docs/format/` describes the layout of their rows.

use super::error::AppError;
use super::forwarding::GroupState;
use super::idempotency::{derive, of_transaction, placed};
use super::protocol::{clipped_to, json};
use super::retry::RetryPolicy;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use skein_api::apps::{StepInfo, WorkflowInfo};
use skein_cell::{RequestError, ScanRow};
use skein_model::access::Caller;
use skein_model::anchor::place;
use skein_model::apps::{AppVersion, EventKey, Provenance, RowChange};
use skein_model::system_tables::{APP_EVENTS, APP_RUN_EXPIRY, APP_RUNS};
use skein_model::{ContentType, Expect, Patch, RowOp, TableId, TxClock, Value, WriteOp, binary};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The leading format byte of a postcard-encoded value. Zero, one and six denote a [`RowChange`].
const FORMAT: u8 = 4;
/// Replaces [`FORMAT`] for an event that is followed by its provenance and its [`GroupState`].
/// Requires cell version 0.10.
const EVENT_WITH_PROVENANCE: u8 = 5;

pub(crate) fn encode(value: &impl Serialize) -> Value {
    // Writing to memory cannot fail.
    let bytes = binary::encode_tagged(FORMAT, value).into();
    Value { content_type: ContentType::binary(), bytes }
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, AppError> {
    bytes.strip_prefix(&[FORMAT]).and_then(|it| postcard::from_bytes(it).ok()).ok_or_else(unreadable)
}

pub(crate) fn unreadable() -> AppError {
    AppError::Rows(RequestError::Damaged { detail: "a stored app record has an unknown format".to_owned() })
}

pub(crate) fn later(time: TxClock, by: Duration) -> TxClock {
    TxClock(time.0.saturating_add(by.as_micros() as u64))
}

/// The time from `start` to `end`, or zero if `end` is earlier.
pub(crate) fn between(start: TxClock, end: TxClock) -> Duration {
    Duration::from_micros(end.0.saturating_sub(start.0))
}

/// When an event should run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Due {
    /// At the given time on the cell's wall clock.
    At(TxClock),
    /// After this delay.
    After(Duration),
}

impl Due {
    /// Derives the due time from the `in` and `at` options, which are mutually exclusive. A
    /// timestamp before September 2001 is rejected, because it is probably in the wrong unit and
    /// the event would run immediately.
    pub(crate) fn requested(delay: Option<Duration>, at: Option<TxClock>) -> Result<Option<Due>, String> {
        match (delay, at) {
            (Some(_), Some(_)) => Err("specify either `in` or `at`, not both".to_owned()),
            (_, Some(at)) if at.0 < 1_000_000_000_000_000 => {
                Err(format!("`at` must be in microseconds since 1970, but {at} is before September 2001"))
            }
            _ => Ok(at.map(Due::At).or(delay.map(Due::After))),
        }
    }

    /// The due time of an event sent at `now`. Never earlier than `now`.
    pub(crate) fn time(self, now: TxClock) -> TxClock {
        match self {
            Due::At(time) => time.max(now),
            Due::After(delay) => later(now, delay),
        }
    }
}

/// The SHA-256 hash of a list of byte strings. Splitting the same bytes differently gives a
/// different hash.
pub(crate) fn digest(parts: &[&[u8]]) -> [u8; 32] {
    let mut digest = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
    for part in parts {
        digest.update(&(part.len() as u64).to_le_bytes());
        digest.update(part);
    }
    digest.finish().as_ref().try_into().unwrap_or_default()
}

/// The first half of a [`digest`].
pub(crate) fn number_of(parts: &[&[u8]]) -> u128 {
    digest(parts)[..16].iter().fold(0, |number, byte| number << 8 | u128::from(*byte))
}

/// A digest of a request's method and URL. It omits the query, which may hold a short-lived token.
pub(crate) fn endpoint(method: &str, url: &str) -> u128 {
    number_of(&[method.as_bytes(), url.split_once('?').map_or(url, |(path, _)| path).as_bytes()])
}

/// The input to a handler.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Input {
    Data(Value),
    Change(RowChange),
    /// A schedule tick. Holds the schedule's [version](skein_model::apps::App::schedules) until the
    /// next tick has been created.
    Tick(Option<u32>),
}

/// The value of an event's row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Event {
    pub(crate) input: Input,
    pub(crate) key: Option<Bytes>,
    /// The event's original key, which is its permanent identity.
    pub(crate) first: EventKey,
    pub(crate) time: TxClock,
    pub(crate) place: Option<RunPlace>,
    /// For a retried dead letter, the run that it has left.
    pub(crate) former_run: Option<RunId>,
    /// The length of the event chain that led to this event.
    pub(crate) depth: u8,
    /// The number of failed attempts since the event last made progress.
    pub(crate) attempts: u8,
    /// When the event may run according to the peer that stored it, or zero if it need not wait.
    /// For a delayed event, this is the due time in its key; after a failed attempt, it is the end
    /// of the backoff. See [`remaining`](super::timers::remaining) for the actual time.
    pub(crate) not_before: TxClock,
    /// The error from the last attempt.
    pub(crate) error: String,
    /// The app's version at the last failure. A new deployment cancels the retry delay.
    pub(crate) failed_version: u64,
    /// The retry policy of the step that last failed, until the workflow makes progress.
    pub(crate) retry: Option<RetryPolicy>,
    pub(crate) sender: Sender,
    pub(crate) flow: FlowState,
    /// Set if another cell, or this cell after a restore, may create the same event under another
    /// key.
    #[serde(skip)]
    pub(crate) provenance: Option<Provenance>,
    #[serde(skip)]
    pub(crate) group: GroupState,
}

/// The origin of an event. The default describes a trigger or a schedule.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sender {
    /// The name of the user or app, if the cell has users.
    pub(crate) name: Option<String>,
    /// The client or other app whose permission must be checked again before the event starts.
    pub(crate) caller: Option<Caller>,
    /// Whether a client called the handler and waits for its result, possibly through workflows.
    pub(crate) is_synchronous: bool,
}

/// A finished operation of a workflow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Step {
    pub(crate) name: String,
    pub(crate) time: TxClock,
    /// The JSON response that a replay gives to the worker.
    pub(crate) response: Bytes,
    /// Whether the response is an error.
    pub(crate) has_failed: bool,
}

impl Step {
    fn info(&self) -> StepInfo {
        #[derive(Default, Deserialize)]
        struct Response<'a> {
            #[serde(borrow, alias = "replies", alias = "base64")]
            value: Option<&'a RawValue>,
            #[serde(alias = "cause")]
            error: Option<String>,
        }
        let Response { value, error } = serde_json::from_slice(&self.response).unwrap_or_default();
        let excerpt = |text: &str| clipped_to(200, text.chars().take(201).collect());
        StepInfo {
            name: excerpt(&self.name),
            time: self.time.0,
            result: value.map(RawValue::get).map(excerpt),
            error: error.as_deref().map(excerpt),
        }
    }
}

/// The progress of a workflow.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FlowState {
    /// The app version that the workflow started with, stripped of all other handlers. The catalog
    /// may no longer contain this version.
    pub(crate) version: Option<Arc<AppVersion>>,
    pub(crate) steps: Vec<Step>,
    /// Whether the last step failed without writing anything, and no other step has started since.
    /// Nothing can have compensated for that failure, so the step may run again.
    pub(crate) may_repeat_last: bool,
    /// The number of events that the workflow has emitted.
    pub(crate) emitted: u32,
    /// Whether any step has written a row, emitted an event, made a call or sent an HTTP request.
    pub(crate) has_effects: bool,
    pub(crate) replies: Vec<Value>,
    pub(crate) awaits: Option<PendingCall>,
}

/// A call whose result a workflow is waiting for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingCall {
    pub(crate) run: RunId,
    /// The name of the waiting step.
    pub(crate) step: String,
    /// When the wait began.
    pub(crate) since: TxClock,
    /// Whether a called handler is a workflow, which may send a request and then reject the call.
    pub(crate) calls_workflow: bool,
}

impl PendingCall {
    /// Whether the call may be made again after it has ended in this way. A second call is a new
    /// event, so its requests would have different idempotency keys.
    pub(crate) fn may_repeat_after(&self, ending: &Ending) -> bool {
        match ending {
            // A workflow that has sent a request fails with `RunFailed` instead.
            Err(AppError::Failed(_)) => true,
            Err(AppError::Refused { .. }) => !self.calls_workflow,
            _ => false,
        }
    }
}

impl Event {
    pub(crate) fn new(first: EventKey, input: Input, key: Option<Bytes>) -> Event {
        let (not_before, error, flow) = Default::default();
        Event {
            input,
            key,
            first,
            time: first.due,
            place: None,
            former_run: None,
            depth: 0,
            attempts: 0,
            not_before,
            error,
            failed_version: 0,
            retry: None,
            sender: Sender::default(),
            flow,
            provenance: None,
            group: GroupState::default(),
        }
    }

    /// The event for a write committed at `time`.
    pub(crate) fn of_change(first: EventKey, change: RowChange, time: TxClock) -> Event {
        let key = Some(change.key.clone());
        Event { time, ..Event::new(first, Input::Change(change), key) }
    }

    /// Decodes an event from the row version written at `time`.
    pub(crate) fn decode(key: EventKey, time: TxClock, value: &Value) -> Result<Event, AppError> {
        if let Some((change, cause)) = RowChange::of_event_value(&value.bytes) {
            let provenance = cause.map(|cause| {
                let write = derive(cause, &[&change.table.0.to_le_bytes(), &change.key]);
                Provenance { id: placed(write.id, key.hash), ..write }
            });
            let time = RowChange::backdated_time(&value.bytes).unwrap_or(time);
            return Ok(Event { provenance, ..Event::of_change(key, change, time) });
        }
        let Some(bytes) = value.bytes.strip_prefix(&[EVENT_WITH_PROVENANCE]) else {
            return decode(&value.bytes);
        };
        let (event, provenance, group): (Event, _, _) = binary::decode(bytes).map_err(|_| unreadable())?;
        Ok(Event { provenance, group, ..event })
    }

    /// The value of the event's row, or of its dead letter.
    pub(crate) fn value(&self) -> Value {
        if self.provenance.is_none() && self.group == GroupState::default() {
            return encode(self);
        }
        let bytes =
            binary::encode_tagged(EVENT_WITH_PROVENANCE, &(self, self.provenance, &self.group)).into();
        Value { content_type: ContentType::binary(), bytes }
    }

    /// The operation that stores the event.
    pub(crate) fn op(&self, key: EventKey) -> RowOp {
        RowOp::new(APP_EVENTS, key.in_table(APP_EVENTS), WriteOp::Update(self.value()))
    }

    /// The provenance of the transaction that handles the event, or of a workflow's step. `step` is
    /// the step's name, with the number of earlier steps of that name.
    pub(crate) fn transaction(&self, handler: (&str, &str), step: (&str, usize)) -> Provenance {
        let own = self.provenance.unwrap_or_else(|| {
            let (seed, is_tick) = (self.seed(), matches!(self.input, Input::Tick(_)));
            let id = if is_tick {
                number_of(&[&self.time.0.to_le_bytes()])
            } else {
                placed(seed, self.first.hash)
            };
            Provenance { id, seed, began: self.first.due, is_in_every_cell: is_tick, ancestry: None }
        });
        of_transaction(own, handler, step)
    }

    /// The number of entries with this name before a position in the history.
    pub(crate) fn steps_named(&self, name: &str, before: usize) -> usize {
        self.flow.steps.iter().take(before).filter(|it| it.name == name).count()
    }

    /// The delay that follows the last failed attempt.
    pub(crate) fn backoff(&self) -> Duration {
        self.retry.unwrap_or(RetryPolicy::DEFAULT).delay_after(self.attempts)
    }

    /// Records that a workflow has made progress. From now on, it runs to completion even if its
    /// caller is revoked.
    pub(crate) fn advance(&mut self) {
        (self.attempts, self.retry, self.sender.caller) = (0, None, None);
        self.flow.may_repeat_last = false;
    }

    /// Whether a client is waiting for this event's result, possibly through workflows.
    pub(crate) fn is_synchronous(&self) -> bool {
        self.sender.is_synchronous && self.place.is_some()
    }

    /// Whether a workflow receives this event's failure.
    pub(crate) fn is_called_by_workflow(&self) -> bool {
        self.place.as_ref().is_some_and(|place| place.is_called_by_workflow)
    }

    /// The key, with non-text bytes escaped.
    pub(crate) fn key_text(&self) -> Option<String> {
        let key = self.key.as_ref()?;
        Some(String::from_utf8(key.to_vec()).unwrap_or_else(|_| key.escape_ascii().to_string()))
    }

    pub(crate) fn run(&self) -> Option<RunId> {
        self.place.as_ref().map(|place| place.run).or(self.former_run)
    }

    pub(crate) fn step_infos(&self) -> Vec<StepInfo> {
        self.flow.steps.iter().map(Step::info).collect()
    }

    /// The operations that record the outcome and any steps in the event's run, if it has one.
    pub(crate) fn end(&self, (app, handler): (&str, &str), ending: &Ending) -> Vec<RowOp> {
        let Some(place) = &self.place else { return Vec::new() };
        let mut ops = vec![place.end(ending)];
        if !self.flow.steps.is_empty() {
            let info = WorkflowInfo { handler: format!("{app}@{handler}"), steps: self.step_infos() };
            let key = place.run.key(&[&[RunId::WORKFLOWS], &place.path[..]].concat());
            ops.push(RowOp::new(APP_RUNS, key, WriteOp::Update(encode(&info))));
        }
        ops
    }

    /// The `Idempotency-Key` for a request of the running step. It depends on the step's name, not
    /// its position, because a dead letter may be retried with code that has additional steps.
    ///
    /// `endpoints` has the [`endpoint`] of each request in this attempt, ending with this request.
    /// Requests are numbered per endpoint, because a retry may skip some of them.
    pub(crate) fn idempotency_key(
        &self,
        handler: (&str, &str),
        (step, earlier): (&str, usize),
        endpoints: &[u128],
    ) -> String {
        let event = self.provenance.map_or_else(|| self.seed(), |it| of_transaction(it, handler, ("", 0)).id);
        let endpoint = endpoints.last().copied().unwrap_or_default();
        let request = endpoints.iter().filter(|it| **it == endpoint).count();
        let id = number_of(&[&event.to_le_bytes(), step.as_bytes(), &endpoint.to_le_bytes()]);
        format!("{id:032x}-{earlier}-{request}")
    }

    pub(crate) fn seed(&self) -> u128 {
        match self.provenance {
            Some(provenance) => {
                number_of(&[&provenance.seed.to_le_bytes(), &self.first.queue.0.to_le_bytes()])
            }
            None => number_of(&[&self.first.prefix(), &self.first.hash.to_le_bytes()]),
        }
    }
}

/// Decodes a row of [`APP_EVENTS`] or of the dead letters, if a trigger has created it. Returns the
/// change, the timestamp of its write, and the event's first key.
pub fn trigger_event(table: TableId, row: &ScanRow) -> Option<(RowChange, TxClock, EventKey)> {
    match Event::decode(EventKey::of_row(table, &row.key)?, row.time, row.value.as_ref()?).ok()? {
        Event { input: Input::Change(change), time, first, .. } => Some((change, time, first)),
        _ => None,
    }
}

/// Makes a transaction's [placeholders](EventKey::placeholder) unique. The first placeholder in
/// each lane keeps its key, which acts as the lock that orders transactions.
pub(crate) fn number_placeholders(ops: &mut [RowOp]) {
    let mut counts = BTreeMap::new();
    for op in ops {
        let Some((placeholder, _)) = EventKey::placeholder_of(op) else { continue };
        let id = *counts.entry(placeholder).and_modify(|count| *count += 1).or_insert(0);
        op.key = EventKey { id, ..placeholder }.in_table(APP_EVENTS);
    }
}

/// Identifies a run: a call or event together with all the events that it causes. The last four
/// bytes are the hash that determines which cohort stores the run's rows. The text form has 32
/// hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RunId(pub(crate) u128);

impl RunId {
    /// The first position in the keys of the rows that hold the steps of finished workflows. These
    /// rows sort after the outcomes.
    const WORKFLOWS: u32 = u32::MAX;

    /// The key at which the outcomes end and the steps of workflows begin.
    pub(crate) fn workflows_key(self) -> Bytes {
        [&self.0.to_be_bytes()[..], &RunId::WORKFLOWS.to_be_bytes()].concat().into()
    }

    pub(crate) fn at(number: u128, hash: u32) -> RunId {
        RunId(placed(number, hash))
    }

    pub(crate) fn hash(self) -> u32 {
        self.0 as u32
    }

    /// `| run u128 be | { position u32 be } … | 0 u32 | placement |`. The head row has no
    /// positions. A run's keys sort in depth-first order of event emission.
    pub(crate) fn key(self, path: &[u32]) -> Bytes {
        let path = path.iter().chain(&[0]).flat_map(|position| position.to_be_bytes());
        place(APP_RUNS, self.0.to_be_bytes().into_iter().chain(path).collect(), self.hash())
    }

    /// Returns an operation that marks the run as stopped, so that its remaining events are
    /// dropped. The head row is kept, because those events may not be due for years.
    pub(crate) fn stop(self, why: &str) -> RowOp {
        self.change_head(serde_json::json!({ "stopped": why }))
    }

    /// Returns an operation that records a failed attempt, for callers who stop waiting.
    pub(crate) fn note_error(self, error: &str) -> RowOp {
        self.change_head(serde_json::json!({ "error": error }))
    }

    /// Detaches the remaining events, so that they no longer write to the run's rows.
    pub(crate) fn detach(self) -> RowOp {
        self.change_head(serde_json::json!({ "ends": 0 }))
    }

    fn change_head(self, fields: serde_json::Value) -> RowOp {
        RowOp { or_skip: true, ..self.patch_head(Patch::Merge(fields.to_string().into())) }
    }

    /// Patches the head row. The patch is rejected if the row has been deleted.
    fn patch_head(self, patch: Patch) -> RowOp {
        RowOp { expect: vec![Expect::Live], ..RowOp::new(APP_RUNS, self.key(&[]), WriteOp::Change(patch)) }
    }

    /// Schedules the run's rows for deletion once `kept` has elapsed since this write.
    ///
    /// `| now + kept u64 be | run u128 be | placement |` -> `kept`
    pub(crate) fn expire(self, now: TxClock, kept: Duration) -> RowOp {
        let key = [&later(now, kept).0.to_be_bytes()[..], &self.0.to_be_bytes()].concat();
        RowOp::new(APP_RUN_EXPIRY, place(APP_RUN_EXPIRY, key, self.hash()), WriteOp::Update(encode(&kept)))
    }

    /// Returns the operations that reserve this ID for a run under another hash, so that a peer
    /// with another version of the app cannot execute the call a second time.
    pub(crate) fn redirect(self, to: RunId, fingerprint: u64, now: TxClock) -> [RowOp; 2] {
        [self.create(&Redirect { fingerprint, moved_to: to.hash() }), self.expire(now, RunPlace::KEPT)]
    }

    /// The run that this ID's head row stands for. See [`RunId::redirect`].
    pub(crate) fn follow(self, head: &Value) -> RunId {
        serde_json::from_slice(&head.bytes).map_or(self, |it: Redirect| RunId::at(self.0, it.moved_to))
    }

    fn create(self, head: &impl Serialize) -> RowOp {
        let head = json(serde_json::to_vec(head).unwrap_or_default().into());
        RowOp::new(APP_RUNS, self.key(&[]), WriteOp::Update(head))
    }

    /// Extracts the run ID from a key written by [`RunId::expire`].
    pub(crate) fn of_expiry(key: &[u8]) -> Result<RunId, AppError> {
        let run = key.get(8..).and_then(<[u8]>::first_chunk).ok_or_else(unreadable)?;
        Ok(RunId(u128::from_be_bytes(*run)))
    }

    /// Parses the text form of an ID.
    pub fn parse(text: &str) -> Option<RunId> {
        u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32).map(RunId)
    }
}

impl std::fmt::Display for RunId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// The outcome of an event or a call.
pub(crate) type Ending = Result<Vec<Value>, AppError>;

/// The position of an event in its run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RunPlace {
    pub(crate) run: RunId,
    /// The run's expiry time. The event belongs to the run only while this value equals
    /// [`RunHead::ends`].
    pub(crate) ends: TxClock,
    /// The maximum number of events in the run.
    pub(crate) limit: u32,
    /// The position of each of the event's ancestors among its siblings, followed by the event's
    /// own position. Positions start at 1.
    pub(crate) path: Vec<u32>,
    /// Whether a client or workflow can query the run's outcome.
    pub(crate) has_caller: bool,
    /// Whether that caller is a workflow, which may compensate for a failure.
    pub(crate) is_called_by_workflow: bool,
}

/// The head (first) row of a run. It is stored as JSON, so that the leader can increment `events`
/// without causing a conflict. The run is complete when the number of its outcomes equals
/// `events`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RunHead {
    pub(crate) events: u64,
    pub(crate) app: String,
    /// The name of the first handler or event.
    pub(crate) handler: String,
    /// When the run was created, in microseconds since 1970.
    pub(crate) time: u64,
    /// The latest failed attempt that was followed by a retry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
    /// The caller's user name. Empty if the run was started by an event.
    pub(crate) user: String,
    /// Distinguishes a retry from a different call with the same transaction ID.
    pub(crate) fingerprint: u64,
    /// The run's expiry time, according to the clock of the peer that started it. Distinguishes the
    /// run from a later run with the same ID. Zero once the run has expired.
    pub(crate) ends: u64,
    /// The reason that the run was stopped. If set, the remaining events are dropped.
    pub(crate) stopped: Option<String>,
}

/// A [`RunHead`] without events, which points to the same call's run under another hash.
#[derive(Serialize, Deserialize)]
struct Redirect {
    fingerprint: u64,
    moved_to: u32,
}

impl RunHead {
    pub(crate) fn decode(value: &Value) -> Result<RunHead, AppError> {
        serde_json::from_slice(&value.bytes).map_err(|_| unreadable())
    }
}

impl RunPlace {
    /// How long a run's rows are retained after its first events are due.
    pub(crate) const KEPT: Duration = Duration::from_secs(9 * 86_400);

    /// The root position, which is the parent of a run's first events.
    pub(crate) fn root(run: RunId, ends: TxClock, limit: u32) -> RunPlace {
        RunPlace { run, ends, limit, path: Vec::new(), has_caller: true, is_called_by_workflow: false }
    }

    /// The position of a new child event, given the number of children emitted before it
    /// (`earlier`).
    pub(crate) fn child(&self, earlier: u32) -> RunPlace {
        RunPlace { path: [&self.path[..], &[earlier + 1]].concat(), ..*self }
    }

    /// Returns the operations that write the run's head row and schedule the run for deletion.
    pub(crate) fn begin(&self, head: RunHead, now: TxClock) -> [RowOp; 2] {
        let head = self.run.create(&RunHead { time: now.0, ends: self.ends.0, ..head });
        [head, self.run.expire(now, between(now, self.ends))]
    }

    /// Increases the event count. The operation is rejected if it would exceed the limit.
    pub(crate) fn grow(&self, events: usize) -> RowOp {
        let max = Some(self.limit.into());
        self.run.patch_head(Patch::Add {
            by: events as i64,
            min: None,
            max,
            at: "/events".into(),
            create: false,
        })
    }

    /// Writes the outcome of the event at this position.
    pub(crate) fn end(&self, ending: &Ending) -> RowOp {
        RowOp::new(APP_RUNS, self.run.key(&self.path), WriteOp::Update(encode(ending)))
    }
}

#[cfg(test)]
skein_testkit::golden_layout!(golden_app_rows, FORMAT, Event, RunHead, Ending, WorkflowInfo);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ambiguous_due_time_is_rejected() {
        let (delay, micros) = (Duration::from_secs(1), 1_893_456_000_000_000);
        assert_eq!(Due::requested(None, Some(TxClock(micros))), Ok(Some(Due::At(TxClock(micros)))));
        assert_eq!(Due::requested(Some(delay), None), Ok(Some(Due::After(delay))));
        assert!(Due::requested(Some(delay), Some(TxClock(micros))).is_err());
        assert!(Due::requested(None, Some(TxClock(micros / 1000))).is_err());
    }
    use skein_model::row_hash;

    #[test]
    fn the_rows_of_a_run_lie_together_in_the_order_of_its_tree() {
        let run = RunId::at(u128::MAX / 3, 77);
        let keys = [&[][..], &[1], &[1, 1], &[1, 1, 5], &[1, 2], &[1, 256], &[2]].map(|path| run.key(path));
        assert!(keys.is_sorted() && keys.iter().all(|key| row_hash(APP_RUNS, key) == 77));
        assert_eq!(RunId::parse(&run.to_string()), Some(run));
    }

    #[test]
    fn an_idempotency_key_survives_the_omission_of_requests_to_other_endpoints() {
        let event = Event::new(EventKey::default(), Input::Tick(None), None);
        let key = |urls: &[&str]| {
            event.idempotency_key(
                ("", ""),
                ("pay", 0),
                &Vec::from_iter(urls.iter().map(|url| endpoint("POST", url))),
            )
        };
        assert_eq!(key(&["/create", "/charge?token=1"]), key(&["/charge?token=2"]));
        assert_ne!(key(&["/create"]), key(&["/charge"]));
        assert_ne!(key(&["/charge"]), key(&["/charge", "/charge"]));
    }

    #[test]
    fn an_idempotency_key_survives_the_insertion_of_other_steps() {
        let key = |finished: &[&str], step| {
            let mut event = Event::new(EventKey::default(), Input::Tick(None), None);
            let (time, response, has_failed) = Default::default();
            let blank = Step { name: String::new(), time, response, has_failed };
            event.flow.steps.extend(finished.iter().map(|it| Step { name: it.to_string(), ..blank.clone() }));
            event.idempotency_key(("", ""), (step, event.steps_named(step, finished.len())), &[1])
        };
        assert_eq!(key(&[], "pay"), key(&["now"], "pay"));
        assert_ne!(key(&[], "pay"), key(&[], "now"));
        assert_ne!(key(&[], "pay"), key(&["pay"], "pay"));
    }
}
