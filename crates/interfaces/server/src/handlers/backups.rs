//! `/admin/backups` and `/admin/backup-schedule`.

use crate::handlers::tables::answer;
use crate::http::headers::RequestHeaders;
use crate::http::problem::{Answer, Problem};
use crate::http::reply::whole;
use crate::http::request_body::{BodyLimit, RequestBody, read_body};
use crate::state::view::View;
use serde::de::DeserializeOwned;
use skein_backup::source;
use skein_model::limits::BATCH_BYTES_MAX;

/// What a page of a backup counts for in the memory budget.
const PAGE_RESERVED_BYTES: usize = 8 << 20;

pub(crate) async fn status(view: &View<'_>) -> Answer {
    answer(&view.backup_status().await?)
}

/// Answers one request of `skein backup create`.
pub(crate) async fn source(view: &View<'_>, headers: &RequestHeaders<'_>, body: &mut RequestBody) -> Answer {
    let request = message(view, headers, body).await?;
    let permit = view
        .config()
        .memory
        .try_reserve_for_answer(PAGE_RESERVED_BYTES)
        .ok_or_else(Problem::no_memory_for_answer)?;
    let response = source::encode(&view.ask_for_backup(request).await?);
    Ok(whole("application/octet-stream", permit.hold(response.into())))
}

/// Reads a body that only `skein` writes.
pub(crate) async fn message<T: DeserializeOwned>(
    view: &View<'_>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> Answer<T> {
    let limit = BodyLimit { what: "The body", bytes_max: BATCH_BYTES_MAX };
    source::decode(&read_body(view.config(), body, limit, headers.expects_continue).await?)
        .ok_or_else(not_from_skein)
}

pub(crate) fn not_from_skein() -> Box<Problem> {
    Problem::bad_request(
        "This request is for `skein backup` and `skein restore` of the same release as the server. Nothing changed.",
    )
}

pub(crate) fn schedule(view: &View<'_>) -> Answer {
    answer(&view.backup_schedule())
}

pub(crate) async fn put_schedule(
    view: &View<'_>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> Answer {
    let limit = BodyLimit { what: "A schedule", bytes_max: 4 << 10 };
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    let schedule = serde_json::from_slice(&body).map_err(|why| {
        Problem::bad_request(format!(
            "The body is not a schedule, as a GET shows it: {why}. Nothing changed."
        ))
    })?;
    view.put_backup_schedule(schedule).await?;
    answer(&schedule)
}
