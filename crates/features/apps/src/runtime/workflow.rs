//! Durable execution of workflows, by checkpointing and replay. Each finished step is committed to
//! the event's row. A workflow that must wait releases its worker, and is later replayed from the
//! beginning, skipping the finished steps.

use super::Apps;
use super::attempt::{Attempt, Stop, failed};
use super::draft::Emitted;
use super::events::{EventOutcome, Owner, StoredEvent, time_allowed};
use crate::rules::error::AppError;
use crate::rules::protocol::{
    Call, Fetch, FetchError, Fetched, FlowQuestion, Item, Object, array, clipped, parse_delay,
};
use crate::rules::queue::Handled;
use crate::rules::retry::RetryPolicy;
use crate::rules::rows::{Event, PendingCall, Sender, Step, between, encode, endpoint, number_of};
use crate::workers::Lease;
use bytes::Bytes;
use skein_model::apps::AppVersion;
use skein_model::limits::VALUE_BYTES_MAX;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of steps in a workflow. The limit is needed because each step rewrites the
/// row that stores the results of all earlier steps.
const STEPS_MAX: usize = 1000;
/// The maximum number of HTTP requests per step.
const FETCHES_MAX: usize = 32;
/// The minimum and maximum interval at which a workflow polls a run.
const LOOK: std::ops::Range<Duration> = Duration::from_secs(1)..Duration::from_secs(60);
const NOTHING: Bytes = Bytes::from_static(b"{}");

/// The responses that a workflow's current step has received so far.
#[derive(Default)]
pub(super) struct Fetches {
    step: usize,
    /// The digest of each request, and its response.
    responses: Vec<(u128, Bytes)>,
    has_news: bool,
}

impl Fetches {
    /// Whether a response has arrived since this method was last called.
    pub(super) fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.has_news)
    }
}

/// An attempt's position in the sequence of steps.
#[derive(Default)]
pub(super) struct Position {
    /// The number of steps that this attempt has completed or skipped.
    passed: usize,
    pub(super) open: Option<OpenStep>,
}

/// A step that is running.
pub(super) struct OpenStep {
    pub(super) name: String,
    pub(super) retry: RetryPolicy,
    /// The version that the workflow keeps once the step's outcome is recorded.
    pub(super) version: Arc<AppVersion>,
    /// The [`endpoint`] of each HTTP request that the step has made.
    endpoints: Vec<u128>,
}

/// The action to take after a workflow's request.
enum Next {
    Response(Bytes),
    /// The workflow has released its worker.
    Wait(Handled),
}

impl Apps {
    /// Runs a workflow until it finishes or must wait. Returns `None` if it has finished, in which
    /// case the caller commits the result.
    pub(super) async fn run_workflow(
        &self,
        owner: &Owner,
        attempt: &mut Attempt<'_>,
        (lease, call): (Lease, Call),
        position: &mut Position,
        stored: &mut StoredEvent,
        fetches: &mut Fetches,
    ) -> Result<Option<Handled>, Stop> {
        let mut question = attempt.begin(lease, call).await?;
        while let Some(asked) = question {
            match self.execute(owner, attempt, asked, position, stored, fetches).await {
                Ok(Next::Response(json)) => question = attempt.answer(json).await?,
                Ok(Next::Wait(handled)) => return Ok(Some(handled)),
                Err(stop) => {
                    attempt.dismiss().await;
                    return Err(stop);
                }
            }
        }
        if position.open.is_some() || attempt.draft.has_effects() {
            return Err(failed("the workflow ended in the middle of a step"));
        }
        match stored.event.flow.steps.get(position.passed) {
            Some(done) => Err(diverged("its end", &done.name).into()),
            None => Ok(None),
        }
    }

    async fn execute(
        &self,
        owner: &Owner,
        attempt: &mut Attempt<'_>,
        question: FlowQuestion,
        position: &mut Position,
        stored: &mut StoredEvent,
        fetches: &mut Fetches,
    ) -> Result<Next, Stop> {
        let name = match (&question, &position.open) {
            (FlowQuestion::Done(_) | FlowQuestion::Fetch(_), Some(OpenStep { name, .. })) => name.clone(),
            (FlowQuestion::Done(_) | FlowQuestion::Fetch(_), None) => {
                return Err(failed("fetch can be used only within a step"));
            }
            (_, Some(OpenStep { name, .. })) => {
                return Err(failed(format!("{name} has not finished, and steps cannot be nested")));
            }
            _ if attempt.draft.has_effects() => {
                return Err(failed("a workflow can write only within a step"));
            }
            (FlowQuestion::Step(name, _), None) => format!("step {name:?}"),
            (FlowQuestion::Sleep(_), None) => "a sleep".to_owned(),
            (FlowQuestion::Call(item), None) => format!("a call of {:?}", item.name),
            (FlowQuestion::Finish, None) => "its finish".to_owned(),
        };
        if let Some(Step { name: done, response, .. }) = stored.event.flow.steps.get(position.passed) {
            if *done != name {
                return Err(diverged(&name, done).into());
            }
            position.passed += 1;
            attempt.replies.clear();
            return Ok(Next::Response(response.clone()));
        }
        if STEPS_MAX <= position.passed {
            return Err(AppError::TooLarge(format!(
                "a workflow can have at most {STEPS_MAX} steps; emit an event to continue in a new \
                 workflow"
            ))
            .into());
        }
        if stored.event.flow.may_repeat_last && matches!(question, FlowQuestion::Step(..)) {
            // This step may compensate outside the cell, and then fail or be interrupted.
            stored.event.flow.may_repeat_last = false;
            self.commit_event(owner, stored, None, EventOutcome::Requeue).await?;
        }
        let mut next = stored.clone();
        let (event, mut ops, mut event_outcome) = (&mut next.event, Vec::new(), EventOutcome::Requeue);
        event.flow.replies.append(&mut attempt.replies);
        let finished = |name, response| Step { name, time: self.now(), response, has_failed: false };
        let version = event.flow.version.get_or_insert_with(|| {
            let mut version = AppVersion::clone(&attempt.scope.version);
            version.manifest.handlers.retain(|name, _| *name == owner.name);
            version.into()
        });
        match question {
            FlowQuestion::Step(_, retry) => {
                attempt.check_storable(name.as_bytes())?;
                let retry = RetryPolicy::new(&retry).map_err(failed)?;
                position.open =
                    Some(OpenStep { name, retry, version: version.clone(), endpoints: Vec::new() });
                attempt.replies = event.flow.replies.split_off(stored.event.flow.replies.len());
                // Keys generated in different steps are distinct, even after a replay.
                attempt.drawn = (position.passed as u64) << 32;
                return Ok(Next::Response(NOTHING));
            }
            FlowQuestion::Fetch(item) => {
                attempt.replies = event.flow.replies.split_off(stored.event.flow.replies.len());
                // The request has effects outside the cell, so pin the code version first.
                if stored.event.flow.version.is_none() {
                    check_size(event)?;
                    attempt.dismiss().await;
                    self.commit_event(owner, &mut next, None, EventOutcome::Requeue).await?;
                    return Err(Stop::Again);
                }
                return self.fetch(attempt, *item, position, event, fetches).await;
            }
            FlowQuestion::Done(mut item) => {
                attempt.check_scans().await?;
                let value = item.value()?;
                value.iter().try_for_each(|value| attempt.check_storable(&value.bytes))?;
                let response = Object::new().with("done", &true).value(value.as_ref()).end();
                event.flow.steps.push(finished(name, response));
            }
            FlowQuestion::Sleep(delay) => {
                event_outcome = EventOutcome::Delay(parse_delay(&delay).map_err(failed)?);
                event.flow.steps.push(finished(name, NOTHING));
            }
            FlowQuestion::Call(mut item) => {
                let (key, data) = (item.key()?, item.data()?);
                let emits = attempt.scope.recipients(&item.name)?.into_iter();
                let is_synchronous = event.is_synchronous() && emits.len() == 1;
                let emits: Vec<_> = emits
                    .map(|to| Emitted {
                        to,
                        key: key.clone(),
                        due: None,
                        data: data.clone(),
                        sender: Sender { is_synchronous, ..attempt.scope.sender_of(&item.name) },
                    })
                    .collect();
                self.0.stats.emitted(&owner.app, &owner.name, &emits);
                let calls_workflow = emits.iter().any(|it| it.to.is_workflow());
                let (run, begin) = self.begin_run(&owner.app, (event.first.hash, event.depth), emits, true);
                event.flow.awaits = Some(PendingCall { run, step: name, since: self.now(), calls_workflow });
                ops = begin;
            }
            FlowQuestion::Finish => {
                let replies = std::mem::take(&mut event.flow.replies);
                (ops, event.place) = (event.end((&owner.app.name, &owner.name), &Ok(replies)), None);
                event.flow.steps.push(finished(name, NOTHING));
            }
        }
        event.advance();
        let has_fetched = fetches.step == position.passed && !fetches.responses.is_empty();
        event.flow.has_effects |= has_fetched || event.flow.awaits.is_some() || attempt.draft.has_effects();
        check_size(event)?;
        if let Some(place) = &stored.event.place
            && self.head(place.run).await?.is_some_and(|head| head.stopped.is_some())
        {
            return Err(Stop::Again);
        }
        let (sleeps, awaits) = (matches!(event_outcome, EventOutcome::Delay(_)), event.flow.awaits.is_some());
        if sleeps || awaits {
            attempt.dismiss().await;
        }
        let effects = (std::mem::take(&mut attempt.draft), &attempt.scope);
        self.commit_event_with(owner, &mut next, Some(effects), event_outcome, ops).await?;
        stored.event.place.iter().for_each(|place| self.0.watchers.notify(place.run));
        (*stored, *position) = (next, Position { passed: position.passed + 1, open: None });
        (attempt.scope.deadline, attempt.scope.snapshot) =
            (Instant::now() + time_allowed(&attempt.scope), None);
        Ok(match (sleeps, awaits) {
            (true, _) => Next::Wait(Handled::Gone),
            (_, true) => Next::Wait(Handled::Later(self.now())),
            _ => Next::Response(NOTHING),
        })
    }

    /// Returns the response from an earlier attempt, or sends the request and replays the workflow.
    async fn fetch(
        &self,
        attempt: &mut Attempt<'_>,
        mut item: Item,
        position: &mut Position,
        event: &Event,
        fetches: &mut Fetches,
    ) -> Result<Next, Stop> {
        if fetches.step != position.passed {
            *fetches = Fetches { step: position.passed, ..Fetches::default() };
        }
        let Some(OpenStep { name: step, endpoints, .. }) = &mut position.open else {
            return Err(Stop::Again);
        };
        let (body, mut headers, Item { url, method, .. }) = (item.value()?, item.headers()?, item);
        let method = method.unwrap_or_else(|| if body.is_some() { "POST" } else { "GET" }.to_owned());
        endpoints.push(endpoint(&method, &url));
        let request =
            number_of(&[method.as_bytes(), url.as_bytes(), body.as_ref().map_or(b"", |it| &it.bytes)]);
        if let Some((sent, reply)) = fetches.responses.get(endpoints.len() - 1) {
            if *sent != request {
                let why = "the step made a different request when it was replayed after a response; \
                     generate random numbers and timestamps in an earlier step";
                return Err(AppError::Invalid(why.to_owned()).into());
            }
            return Ok(Next::Response(reply.clone()));
        }
        if FETCHES_MAX < endpoints.len()
            || VALUE_BYTES_MAX < fetches.responses.iter().map(|it| it.1.len()).sum()
        {
            let why = format!(
                "a step can make at most {FETCHES_MAX} requests and receive at most {VALUE_BYTES_MAX} \
                 bytes of responses"
            );
            return Err(AppError::TooLarge(why).into());
        }
        attempt.dismiss().await;
        if !headers.keys().any(|name| name.eq_ignore_ascii_case("idempotency-key")) {
            headers.insert("idempotency-key".into(), event.idempotency_key(step, endpoints));
        }
        let allowed = attempt.scope.version.manifest.fetch.clone();
        let response = self.0.platform.fetch(Fetch { url, method, headers, body, allowed }).await;
        let reply = response.map_or_else(FetchError::into_json, Fetched::into_json);
        fetches.responses.push((request, reply));
        fetches.has_news = true;
        Err(Stop::Again)
    }

    /// Waits briefly for the run started by a workflow's call, and commits that run's replies. If
    /// the run is still in progress, the workflow sleeps for a quarter of the time that it has
    /// already waited.
    pub(super) async fn await_callee(&self, owner: &Owner, mut stored: StoredEvent) -> Result<Handled, Stop> {
        let Some(call) = stored.event.flow.awaits.clone() else { return Err(Stop::Again) };
        let waited = between(call.since, self.now());
        let Some(ending) =
            self.await_run(call.run, Instant::now() + LOOK.start.saturating_sub(waited)).await?
        else {
            let delay = (waited / 4).clamp(LOOK.start / 4, LOOK.end);
            return self
                .commit_event(owner, &mut stored, None, EventOutcome::Delay(delay))
                .await
                .map(|()| Handled::Gone);
        };
        let has_failed = ending.is_err();
        stored.event.flow.may_repeat_last = call.may_repeat_after(&ending);
        let failure = |error: AppError| {
            let response = Object::new().with("error", &error.to_string());
            match error {
                AppError::Refused { .. } => response.rejection(&error).end(),
                _ => response.with("status", &500).end(),
            }
        };
        let replies =
            ending.map(|replies| array(replies.iter().map(|it| Object::new().value(Some(it)).end())));
        let reply = replies.map_or_else(failure, |replies| Object::new().raw("replies", &replies).end());
        stored.event.flow.awaits = None;
        stored.event.flow.steps.push(Step { name: call.step, time: self.now(), response: reply, has_failed });
        if let (Err(error), Some(step)) = (check_size(&stored.event), stored.event.flow.steps.last_mut()) {
            step.response = failure(error);
        }
        self.commit_event(owner, &mut stored, None, EventOutcome::Requeue).await?;
        Err(Stop::Again)
    }
}

/// The error for a replay that does not match the recorded steps.
pub(super) fn diverged(found: &str, recorded: &str) -> AppError {
    AppError::Failed(clipped(format!(
        "the workflow reached {found} where its history records {recorded}; its code has changed, or is \
         not deterministic"
    )))
}

/// Rejects an event that is so large that its row would have no room left for an error message.
pub(super) fn check_size(event: &Event) -> Result<(), AppError> {
    const BYTES_MAX: usize = VALUE_BYTES_MAX - (16 << 10);
    if BYTES_MAX < encode(event).bytes.len() {
        let why = format!("a workflow's input and step results must total at most {BYTES_MAX} bytes");
        return Err(AppError::TooLarge(why));
    }
    Ok(())
}
