//! `skein app runs` and `skein app events`.

use super::{AppAdmin, call, dead_entry, harmless};
use crate::args::{EventsArgs, RunsArgs};
use crate::client::path_segment;
use crate::error::{CliError, Exit};
use crate::output::{self, columns, count};
use crate::units::date_and_time;
use http::Method;
use serde::de::DeserializeOwned;
use serde_json::json;
use skein_api::apps::{DeadEvent, Page, RunInfo, StepInfo, WaitingEvent};

const ALL: usize = usize::MAX;

/// Requests pages until there are more than `limit` items. `path` must include its `?`.
async fn pages<T: DeserializeOwned>(
    admin: &mut AppAdmin,
    what: &str,
    (method, app, path): (Method, &str, &str),
    limit: usize,
) -> Result<Vec<T>, CliError> {
    let (mut items, mut from) = (Vec::new(), String::new());
    loop {
        let page: Page<T> = admin.ask(what, call(method.clone(), app, &format!("{path}{from}"))).await?;
        items.extend(page.items);
        if limit < items.len() {
            output::err(format_args!("showing only the first {limit}; use --limit to see more"));
            items.truncate(limit);
            return Ok(items);
        }
        let Some(next) = page.next else { return Ok(items) };
        from = format!("&from={next}");
    }
}

fn first_line(text: &str) -> &str {
    text.lines().next().unwrap_or_default()
}

/// One line for each step, each preceded by a line break.
pub(super) fn step_lines(steps: &[StepInfo]) -> String {
    let line = |StepInfo { name, time, result, error }: &StepInfo| {
        let error = error.as_deref().map(|error| format!(" failed: {}", first_line(error)));
        let outcome = error.or(result.as_ref().map(|result| format!(" returned {result}")));
        format!("\n{}  {name}{}", date_and_time(*time), outcome.unwrap_or_default())
    };
    steps.iter().map(line).collect()
}

fn event_entry(event: &WaitingEvent) -> String {
    let mut text = format!("{}  due {}", event.handler, date_and_time(event.due));
    text.extend(event.key.as_ref().map(|key| format!("  key {key:?}")));
    text.extend(event.caller.as_ref().map(|caller| format!("  from {caller}")));
    text += &format!("\nID {}", event.id);
    text.extend(event.run.as_ref().map(|run| format!("  run {run}")));
    text += &step_lines(&event.steps);
    text.extend(event.waits_for.as_ref().map(|run| format!("\nwaiting for run {run}")));
    text.extend(event.error.as_ref().map(|error| format!("\nattempt {} failed: {error}", event.attempts)));
    harmless(&text, "    ")
}

pub(super) async fn events(admin: &mut AppAdmin, args: &EventsArgs) -> Result<Exit, CliError> {
    let app = &args.app[..];
    let (method, verb, done, id) = match (&args.retry, &args.cancel) {
        (Some(id), _) => (Method::POST, "retry", Some("retried"), Some(id).filter(|id| *id != "all")),
        (_, Some(id)) => (Method::DELETE, "cancel", Some("cancelled"), Some(id)),
        _ => (Method::GET, "list", None, None),
    };
    let mut path = "/events?".to_owned();
    path.extend(id.map(|id| format!("&id={}", path_segment(id))));
    path.extend(args.handler.as_ref().map(|name| format!("&handler={}", path_segment(name))));
    let (what, limit) = (format!("cannot {verb} events of app {app}"), done.map_or(args.limit, |_| ALL));
    let events: Vec<WaitingEvent> = pages(admin, &what, (method, app, &path), limit).await?;
    if id.is_some() && events.is_empty() {
        let state = if args.retry.is_some() { "waiting for a retry" } else { "waiting" };
        return Err(CliError::new(Exit::Failed, what)
            .because(format!("no event with this ID is {state}"))
            .next(format!("see `skein app events {app}` and `skein app dead-letters {app}`")));
    }
    match done {
        _ if args.json => output::out(json!(events)),
        Some(done) => output::out(format_args!("{app}: {} {done}", count(events.len(), "event"))),
        None if events.is_empty() => output::out(format_args!("{app}: no events are waiting")),
        None => events.iter().map(event_entry).for_each(output::out),
    }
    Ok(Exit::Done)
}

pub(super) async fn runs(admin: &mut AppAdmin, args: &RunsArgs) -> Result<Exit, CliError> {
    match &args.run {
        Some(run) => one_run(admin, args, run).await?,
        None => list_runs(admin, args).await?,
    }
    Ok(Exit::Done)
}

async fn list_runs(
    admin: &mut AppAdmin,
    RunsArgs { app, since, limit, json, .. }: &RunsArgs,
) -> Result<(), CliError> {
    let (what, path) = (format!("cannot list the runs of app {app}"), format!("/runs?since={}", since.0));
    let runs: Vec<RunInfo> = pages(admin, &what, (Method::GET, app, &path), *limit).await?;
    let line = |run: &RunInfo| {
        let error = harmless(first_line(run.error.as_deref().unwrap_or_default()), "");
        [run.id.clone(), date_and_time(run.time), run.handler.clone(), run.state.clone(), error]
    };
    let head = ["RUN", "CREATED", "HANDLER", "STATE", "ERROR"].map(str::to_owned);
    let lines: Vec<_> = [head].into_iter().chain(runs.iter().map(line)).collect();
    match json {
        true => output::out(json!(runs)),
        false if runs.is_empty() => {
            output::out(format_args!("{app}: no runs since {}", date_and_time(since.0)))
        }
        false => output::out(columns(&lines).trim_end()),
    }
    Ok(())
}

async fn one_run(admin: &mut AppAdmin, args: &RunsArgs, id: &str) -> Result<(), CliError> {
    let (method, verb, limit) = match (args.retry, args.cancel) {
        (true, _) => (Method::POST, "retry", ALL),
        (_, true) => (Method::DELETE, "cancel", ALL),
        _ => (Method::GET, "show", args.limit),
    };
    let (app, what) = (&args.app[..], format!("cannot {verb} run {id}"));
    let [run_path, events_path] = ["runs", "events"].map(|it| format!("/{it}?run={}", path_segment(id)));
    let run: RunInfo = admin.ask(&what, call(Method::GET, app, &run_path)).await?;
    if args.cancel && run.state != "cancelled" {
        admin.request(&what, call(Method::DELETE, app, &run_path)).await?;
    }
    let mut dead: Vec<DeadEvent> = admin.ask(&what, call(Method::GET, app, "/dead")).await?;
    dead.retain(|it| it.run.as_ref() == Some(&run.id));
    let events: Vec<WaitingEvent> = pages(admin, &what, (method, app, &events_path), limit).await?;
    if args.cancel {
        output::out(format_args!("{app}: run {id} cancelled"));
    } else if args.retry {
        if events.is_empty() && dead.is_empty() {
            let why = "found no failing event or dead letter of this run";
            return Err(CliError::new(Exit::Failed, what)
                .because(why)
                .next(format!("an earlier retry may have succeeded; see `skein app log {app}`")));
        }
        for event in &dead {
            admin.request(&what, call(Method::POST, app, &format!("/dead?id={}", event.id))).await?;
        }
        output::out(format_args!("{app}: {} retried", count(events.len() + dead.len(), "event")));
    } else if args.json {
        let mut json = json!(run);
        (json["waiting"], json["deadLetters"]) = (json!(events), json!(dead));
        output::out(json);
    } else {
        let RunInfo { handler, state, time, error, workflows, .. } = run;
        let error = error.unwrap_or_default();
        output::out(harmless(
            &format!("{handler}  {state}  created {}\n{error}", date_and_time(time)),
            "    ",
        ));
        for it in workflows {
            output::out(harmless(&format!("ended: {}{}", it.handler, step_lines(&it.steps)), "    "));
        }
        events.iter().for_each(|it| output::out(format_args!("waiting: {}", event_entry(it))));
        dead.iter().for_each(|it| output::out(format_args!("dead letter: {}", dead_entry(it))));
    }
    Ok(())
}
