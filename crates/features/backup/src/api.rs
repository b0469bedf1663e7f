//! The HTTP routes of backups: `/admin/backups`, `/admin/backup-schedule`, and the routes that
//! restore a table's earlier rows.

mod rewind;

use crate::cell_source::CellSource;
use crate::scheduler::BackUp;
use crate::source;
use crate::source::Source;
use crate::target::Target;
use serde::de::DeserializeOwned;
use skein_cell::Cell;
use skein_model::access::Action::{Backup, Observe, Schema};
use skein_model::limits::BATCH_BYTES_MAX;
use skein_server::handlers::table_names::newest_id;
use skein_server::http::headers::RequestHeaders;
use skein_server::http::problem::{Answer, Problem, json_answer};
use skein_server::http::reply::{JSON, whole};
use skein_server::http::request_body::{BodyLimit, RequestBody, read_body};
use skein_server::route::Verb::{Post, Put};
use skein_server::route::{ADMIN, Needs, Parameter, READ, Route, SCAN_KEY, TABLE};
use skein_server::{Extensions, View};

/// What a page of a backup counts for in the memory budget.
const PAGE_RESERVED_BYTES: usize = 8 << 20;

const SEE: Needs = Needs::OneOf(&[Observe, Backup]);
const TO: Parameter = Parameter::query("to", "A time in the past, in microseconds since 1970.");
const EXPIRED: Parameter = Parameter::query(
    "expired",
    "Instead of to: restore rows that a wrong clock has expired. Needs no value.",
);

/// This crate's rows of the route table.
fn routes() -> Vec<Route> {
    vec![
        Route::new(ADMIN, READ, &["/admin/backups"], SEE, |r| Box::pin(status(r.view)))
            .summary("The state of each target of scheduled backups."),
        Route::new(ADMIN, &[Post], &["/admin/backups"], Needs::OneOf(&[Backup]), |r| {
            Box::pin(source(r.view, r.headers, r.body))
        })
        .summary("For skein backup create: a part of a backup.")
        .body("application/octet-stream", "Value")
        .returns("application/octet-stream", "Value"),
        Route::new(ADMIN, READ, &["/admin/backup-schedule"], SEE, |r| {
            Box::pin(async move { schedule(r.view) })
        })
        .summary("The schedule of backups.")
        .label("backups"),
        Route::new(ADMIN, &[Put], &["/admin/backup-schedule"], Needs::OneOf(&[Backup]), |r| {
            Box::pin(put_schedule(r.view, r.headers, r.body))
        })
        .summary("Replace the schedule of backups.")
        .body(JSON, "Value")
        .label("backups"),
        Route::new(ADMIN, &[Post], &["/admin/tables/{table}/rewind"], Needs::OneOf(&[Schema]), |r| {
            Box::pin(rewind::rewind(r.view, r.name, r.query))
        })
        .summary("Give the rows the values that they had at a time.")
        .parameters(&[TABLE, TO, EXPIRED, SCAN_KEY])
        .label("table-rows"),
        Route::new(ADMIN, &[Put], &["/admin/tables/{table}/rows"], Needs::OneOf(&[Schema]), |r| {
            Box::pin(async move {
                rewind::replace(r.view, newest_id(r.view, r.name).await?, r.headers, r.body).await
            })
        })
        .summary("For skein restore: the rows of a range.")
        .body("application/octet-stream", "Value")
        .parameters(&[TABLE])
        .label("table-rows"),
    ]
}

/// Adds the routes to a server. With a target, also starts the job that backs the cell up to it.
pub fn install(cell: &Cell, server: &mut Extensions, target: Option<Target>) {
    server.routes.extend(routes());
    if let Some(target) = target {
        cell.start_job(BackUp(target));
    }
}

async fn status(view: &View<'_>) -> Answer {
    json_answer(&CellSource::new(view.cell()?).backup_status(view.deadline()).await?)
}

/// Answers one request of `skein backup create`.
async fn source(view: &View<'_>, headers: &RequestHeaders<'_>, body: &mut RequestBody) -> Answer {
    let request = message(view, headers, body).await?;
    let permit = view
        .config()
        .memory
        .try_reserve_for_answer(PAGE_RESERVED_BYTES)
        .ok_or_else(Problem::no_memory_for_answer)?;
    let cell = CellSource::new(view.cell()?);
    if let source::Request::Rows { table, from, .. } = &request {
        view.audit_read(*table, &from.0, Some(None));
    }
    let response = source::encode(&cell.request(request).await);
    Ok(whole("application/octet-stream", permit.hold(response.into())))
}

/// Reads a body that only `skein` writes.
async fn message<T: DeserializeOwned>(
    view: &View<'_>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> Answer<T> {
    let limit = BodyLimit { what: "The body", bytes_max: BATCH_BYTES_MAX };
    source::decode(&read_body(view.config(), body, limit, headers.expects_continue).await?)
        .ok_or_else(not_from_skein)
}

fn not_from_skein() -> Box<Problem> {
    Problem::bad_request(
        "This request is for `skein backup` and `skein restore` of the same release as the server. Nothing changed.",
    )
}

fn schedule(view: &View<'_>) -> Answer {
    json_answer(&view.catalog().backups.schedule)
}

async fn put_schedule(view: &View<'_>, headers: &RequestHeaders<'_>, body: &mut RequestBody) -> Answer {
    let limit = BodyLimit { what: "A schedule", bytes_max: 4 << 10 };
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    let schedule = serde_json::from_slice(&body).map_err(|why| {
        Problem::bad_request(format!(
            "The body is not a schedule, as a GET shows it: {why}. Nothing changed."
        ))
    })?;
    CellSource::new(view.cell()?).put_backup_schedule(schedule, view.deadline()).await?;
    json_answer(&schedule)
}
