//! The HTTP routes for apps: `/APP@HANDLER`, `/admin/apps` and `/admin/work`.

mod admin;
mod calls;
mod forwarding;
mod inspection;
mod permissions;
mod problems;
mod work;

use crate::machine::Machine;
use crate::runtime::Apps;
use admin::Operation;
use skein_cell::Cell;
use skein_model::access::Action::{Access, Observe};
use skein_server::Extensions;
use skein_server::http::problem::HttpResult;
use skein_server::route::Verb::{Delete, Post, Put};
use skein_server::route::{
    ADMIN, DATA, FROM_PAGE, IDEMPOTENCY_KEY, IF_ABSENT, IF_MATCH, Needs, PREFER, Parameter, READ,
    READ_TXCLOCK, Request, Route, SINCE, TRANSACTION_ID, app_and_handler,
};

const ANY: &str = "*/*";
const CALLED: &[(u16, &str)] = &[
    (200, "Done."),
    (202, "The run is stored durably, but has not finished yet."),
    (204, "The run finished without a reply."),
];
const SEE: Needs = Needs::OneOf(&[Observe]);
/// Requires the `access` permission, because an app runs as a user, and its code, log and events
/// may expose any row that this user can read.
const ACCESS: Needs = Needs::OneOf(&[Access]);
/// The permission is app-specific, so the handler checks it.
const OF_APP: Needs = Needs::User;

const APP: Parameter = Parameter::path("app", "The app's name.");
const GROUP: Parameter = Parameter::path("group", "The group's name.");
const HANDLER: Parameter =
    Parameter::path("handler", "The name of a handler, or of an event that handlers subscribe to.");
const KEY: Parameter = Parameter::path("key", "The row's key, percent-encoded once; encode a slash as %2F.");
const DELAY: Parameter = Parameter::query("in", "Run the handler after this delay, such as 10m.");
const DUE: Parameter = Parameter::query("at", "Run the handler at this timestamp.");
const RUN: Parameter = Parameter::query("run", "The run ID, from the Location header.");
const RUN_WAIT: Parameter = Parameter::query("wait", "How many seconds to wait for the run to finish.");
const CALL: Parameter =
    Parameter::header("Call", "The attempt whose result is reported in the request body.");
const LOG_AFTER: Parameter = Parameter::query("after", "Return only lines logged after this timestamp.");
const TO_VERSION: Parameter = Parameter::query("to", "The app version. Defaults to the previous version.");
const EVENT_ID: Parameter = Parameter::query("id", "Restrict the operation to the event with this ID.");
const OF_HANDLER: Parameter = Parameter::query("handler", "Restrict the operation to this handler's events.");
const EVENT_FILTER: &[Parameter] = &[APP, OF_HANDLER, EVENT_ID, RUN, FROM_PAGE];
const RUNS_SINCE: Parameter =
    Parameter::query("since", "Return only runs that were due after this timestamp.");
const SECRET: Parameter = Parameter::query("name", "The secret's name.").required();
const TRIGGER: Parameter = Parameter::query("handler", "The handler's name.").required();
const TRIGGER_TABLE: Parameter =
    Parameter::query("table", "The table, if the handler subscribes to several tables.");

/// This crate's entries in the route table.
fn routes() -> Vec<Route> {
    vec![
        Route::new(DATA, READ, &["/{app}@{handler}", "/{app}@{handler}/{key}"], OF_APP, |r| {
            Box::pin(call(r))
        })
        .summary("Run a read-only handler, with the query parameters as its input.")
        .parameters(&[APP, HANDLER, KEY, READ_TXCLOCK])
        .takes_any_query()
        .responses(CALLED)
        .returns(ANY, "Value")
        .label("call")
        .takes_timestamps(),
        Route::new(DATA, &[Post], &["/{app}@{handler}", "/{app}@{handler}/{key}"], OF_APP, |r| {
            Box::pin(call(r))
        })
        .summary("Run a handler, or send an event.")
        .parameters(&[APP, HANDLER, KEY, TRANSACTION_ID, IDEMPOTENCY_KEY, PREFER, DELAY, DUE])
        .body(ANY, "Value")
        .responses(CALLED)
        .returns(ANY, "Value")
        .label("call")
        .takes_timestamps(),
        Route::new(DATA, READ, &["/{app}@"], OF_APP, |r| Box::pin(run(r)))
            .summary("Get a run's replies, or the app's status.")
            .parameters(&[APP, RUN, RUN_WAIT])
            .responses(CALLED)
            .returns(ANY, "Value")
            .label("run")
            .may_wait(),
        Route::new(DATA, &[Delete], &["/{app}@"], OF_APP, |r| Box::pin(run(r)))
            .summary("Cancel a run and discard its remaining events.")
            .parameters(&[APP, RUN])
            .responses(CALLED)
            .returns(ANY, "Value")
            .label("run")
            .may_wait(),
        Route::new(DATA, &[Post], &["/flock/groups/{group}/events"], Needs::User, |r| {
            Box::pin(forwarding::respond(r))
        })
        .summary("Forward an event after a switchover (used by the other cells in the group).")
        .parameters(&[GROUP])
        .body(forwarding::BINARY, "Value")
        .returns(forwarding::BINARY, "Value")
        .label("groups")
        .between_cells(),
        Route::new(ADMIN, &[Post], &["/admin/work/{app}"], OF_APP, |r| {
            Box::pin(work::work(r.view, r.name, r.headers, r.body))
        })
        .summary("Report the result of a call and receive the next call (for external workers).")
        .parameters(&[APP, CALL])
        .body(ANY, "Value")
        .responses(&[(200, "Done."), (204, "No call is available.")])
        .returns(ANY, "Value")
        .may_wait(),
        Route::new(ADMIN, READ, &["/admin/apps"], SEE, |r| Box::pin(admin::respond(Operation::List, r)))
            .summary("List the apps.")
            .refreshes_catalog(),
        Route::new(ADMIN, READ, &["/admin/apps/{app}"], SEE, |r| {
            Box::pin(admin::respond(Operation::Document, r))
        })
        .summary("Get an app's manifest and versions.")
        .parameters(&[APP])
        .refreshes_catalog(),
        Route::new(ADMIN, &[Put], &["/admin/apps/{app}"], OF_APP, |r| {
            Box::pin(admin::respond(Operation::Document, r))
        })
        .summary("Deploy an app from JavaScript, WebAssembly or a manifest.")
        .parameters(&[APP, IF_MATCH, IF_ABSENT])
        .body(ANY, "Value")
        .refreshes_catalog(),
        Route::new(ADMIN, &[Delete], &["/admin/apps/{app}"], ACCESS, |r| {
            Box::pin(admin::respond(Operation::Document, r))
        })
        .summary("Remove an app and discard its events.")
        .parameters(&[APP])
        .refreshes_catalog(),
        Route::new(ADMIN, READ, &["/admin/apps/{app}/code"], ACCESS, |r| {
            Box::pin(admin::respond(Operation::Code, r))
        })
        .summary("Download an app's code.")
        .parameters(&[APP])
        .returns("application/octet-stream", "Value")
        .label("apps")
        .shows_values()
        .refreshes_catalog(),
        Route::new(ADMIN, READ, &["/admin/apps/{app}/status"], SEE, |r| {
            Box::pin(admin::respond(Operation::Status, r))
        })
        .summary("Get the queue lengths, rates and durations of an app's handlers.")
        .parameters(&[APP])
        .label("apps"),
        Route::new(ADMIN, READ, &["/admin/apps/{app}/log"], ACCESS, |r| {
            Box::pin(admin::respond(Operation::Log, r))
        })
        .summary("Get the most recent lines of an app's log.")
        .parameters(&[APP, LOG_AFTER])
        .label("apps"),
        Route::new(ADMIN, &[Post], &["/admin/apps/{app}/rollback"], ACCESS, |r| {
            Box::pin(admin::respond(Operation::Rollback, r))
        })
        .summary("Roll back an app to an earlier version.")
        .parameters(&[APP, TO_VERSION])
        .label("apps"),
        Route::new(ADMIN, &[Post], &["/admin/apps/{app}/pause"], ACCESS, |r| {
            Box::pin(admin::respond(Operation::Pause(true), r))
        })
        .summary("Pause an app: reject its calls and keep its events queued.")
        .parameters(&[APP])
        .label("apps"),
        Route::new(ADMIN, &[Post], &["/admin/apps/{app}/resume"], ACCESS, |r| {
            Box::pin(admin::respond(Operation::Pause(false), r))
        })
        .summary("Resume a paused app.")
        .parameters(&[APP])
        .label("apps"),
        Route::new(ADMIN, READ, &["/admin/apps/{app}/dead"], ACCESS, |r| {
            Box::pin(admin::respond(Operation::Dead, r))
        })
        .summary("List dead letters (events that have failed permanently).")
        .parameters(&[APP])
        .label("apps"),
        Route::new(ADMIN, &[Post], &["/admin/apps/{app}/dead"], ACCESS, |r| {
            Box::pin(admin::respond(Operation::Dead, r))
        })
        .summary("Retry dead letters.")
        .parameters(&[APP, EVENT_ID])
        .label("apps"),
        Route::new(ADMIN, &[Delete], &["/admin/apps/{app}/dead"], ACCESS, |r| {
            Box::pin(admin::respond(Operation::Dead, r))
        })
        .summary("Discard dead letters.")
        .parameters(&[APP, EVENT_ID])
        .label("apps"),
        Route::new(ADMIN, &[Post], &["/admin/apps/{app}/replay"], ACCESS, |r| {
            Box::pin(admin::respond(Operation::Replay, r))
        })
        .summary("Replay the next page of existing rows through a trigger.")
        .parameters(&[APP, TRIGGER, TRIGGER_TABLE, SINCE, FROM_PAGE])
        .label("apps")
        .refreshes_catalog(),
        Route::new(ADMIN, READ, &["/admin/apps/{app}/events"], ACCESS, |r| Box::pin(inspection::events(r)))
            .summary("List the next page of waiting events.")
            .parameters(EVENT_FILTER)
            .label("apps")
            .refreshes_catalog(),
        Route::new(ADMIN, &[Post], &["/admin/apps/{app}/events"], ACCESS, |r| {
            Box::pin(inspection::events(r))
        })
        .summary("Retry the next page of failing events now.")
        .parameters(EVENT_FILTER)
        .label("apps")
        .refreshes_catalog(),
        Route::new(ADMIN, &[Delete], &["/admin/apps/{app}/events"], ACCESS, |r| {
            Box::pin(inspection::events(r))
        })
        .summary("Cancel a waiting event, or the next page of the events in a run.")
        .parameters(EVENT_FILTER)
        .label("apps")
        .refreshes_catalog(),
        Route::new(ADMIN, READ, &["/admin/apps/{app}/runs"], ACCESS, |r| Box::pin(inspection::runs(r)))
            .summary("List the next page of runs, or get one run with its steps.")
            .parameters(&[APP, RUN, RUNS_SINCE, FROM_PAGE])
            .label("apps")
            .refreshes_catalog(),
        Route::new(ADMIN, &[Delete], &["/admin/apps/{app}/runs"], ACCESS, |r| Box::pin(inspection::runs(r)))
            .summary("Cancel a run.")
            .parameters(&[APP, RUN])
            .responses(&[(204, "The run is cancelled.")])
            .label("apps")
            .refreshes_catalog(),
        Route::new(ADMIN, &[Put], &["/admin/apps/{app}/secrets"], ACCESS, |r| {
            Box::pin(admin::respond(Operation::Secret, r))
        })
        .summary("Set a secret to the text in the body.")
        .parameters(&[APP, SECRET])
        .body(ANY, "Value")
        .label("apps")
        .refreshes_catalog(),
        Route::new(ADMIN, &[Delete], &["/admin/apps/{app}/secrets"], ACCESS, |r| {
            Box::pin(admin::respond(Operation::Secret, r))
        })
        .summary("Remove a secret.")
        .parameters(&[APP, SECRET])
        .label("apps")
        .refreshes_catalog(),
    ]
}

/// Starts the app runtime and adds its routes to a server.
///
/// Built-in workers run this executable with the `work` argument. An app gets additional workers
/// only while the sum of all workers' memory limits stays below `worker_bytes`.
pub fn install(cell: &Cell, server: &mut Extensions, worker_bytes: u64) -> Apps {
    let apps = Apps::start(cell.clone(), Box::new(Machine::new("/proc/self/exe".into(), worker_bytes)));
    server.routes.extend(routes());
    server.shared.insert(apps.clone());
    let stopped = apps.clone();
    server.on_stop.push(Box::new(move || stopped.stop()));
    apps
}

async fn call(r: Request<'_>) -> HttpResult {
    let (app, handler) = app_and_handler(r.name).unwrap_or_default();
    calls::call(r.view, r.verb, (app, handler, r.key), r.query, r.headers, r.body).await
}

async fn run(r: Request<'_>) -> HttpResult {
    let (app, _) = app_and_handler(r.name).unwrap_or_default();
    calls::run(r.view, r.verb, app, r.query, r.headers).await
}
