//! `/flock/groups/GROUP/events`: the cells of a replication group forward events after a
//! switchover.

use super::permissions;
use crate::rules::forwarding::REQUEST_BYTES_MAX;
use skein_model::access::Action;
use skein_server::http::problem::{HttpResult, Problem};
use skein_server::http::reply::whole;
use skein_server::http::request_body::{BodyLimit, read_body};
use skein_server::route::Request;

pub(super) const BINARY: &str = "application/octet-stream";

pub(super) async fn respond(request: Request<'_>) -> HttpResult {
    let (view, group) = (request.view, request.name);
    let apps = permissions::apps(view, &Action::Copy(group))?;
    let limit = BodyLimit { what: "A request from another cell", bytes_max: REQUEST_BYTES_MAX };
    let body = read_body(view.config(), request.body, limit, request.headers.expects_continue).await?;
    if body.is_empty() {
        return Err(Problem::bad_request(
            "The request must have a body. This endpoint is intended for other cells.",
        ));
    }
    let response = apps.respond_to_cell(group, body).await;
    // The permission may have been revoked during the wait.
    view.check(&Action::Copy(group))?;
    let memory = view.config().memory;
    let permit = memory.try_reserve_for_answer(response.len().min(memory.limit() / 4));
    Ok(whole(BINARY, permit.ok_or_else(Problem::no_memory_for_answer)?.hold(response)))
}
