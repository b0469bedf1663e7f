//! HTTP handlers for a replication group's anti-entropy checks and repairs, and for listing its
//! conflicts and divergent writes.

use super::geo;
use serde::de::DeserializeOwned;
use skein_model::TxClock;
use skein_server::View;
use skein_server::http::headers::RequestHeaders;
use skein_server::http::params::{parameters, text};
use skein_server::http::problem::{HttpResult, Problem, json_response};
use skein_server::http::request_body::{BodyLimit, RequestBody, read_body};

/// The maximum request body size, which is enough for a few thousand row identifiers.
const BODY_BYTES_MAX: usize = 4 << 20;

async fn request<T: DeserializeOwned>(
    view: &View<'_>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult<T> {
    let limit = BodyLimit { what: "A group request", bytes_max: BODY_BYTES_MAX };
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    serde_json::from_slice(&body).map_err(|why| {
        Problem::bad_request(format!("The body is not valid for this endpoint: {why}. Nothing changed."))
    })
}

/// Logs the user's access to keys or values in a group's audited tables.
fn audit(view: &View<'_>, name: &str) -> HttpResult<()> {
    for range in &geo(view)?.group(name)?.ranges {
        view.audit_read(range.share.table, &range.share.keys.start, Some(range.share.keys.end.as_deref()));
    }
    Ok(())
}

/// Runs one step of a check or a repair.
pub(super) async fn step(
    view: &View<'_>,
    repairs: bool,
    name: &str,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    let request = request(view, headers, body).await?;
    audit(view, name)?;
    json_response(&match repairs {
        true => geo(view)?.repair_group(name, request).await?,
        false => geo(view)?.check_group(name, request).await?,
    })
}

/// Returns the checksums of this peer's replicas.
pub(super) async fn sums(view: &View<'_>, name: &str, query: Option<&str>) -> HttpResult {
    let [at] = parameters(query, ["at"]);
    let at = at.map(str::parse).transpose().map_err(|_| {
        Problem::bad_request("The `at` parameter must be a timestamp in microseconds since 1970.")
    })?;
    json_response(&geo(view)?.sum_replicas(name, at.map(TxClock)).await?)
}

/// Returns a page of conflicts or of divergent writes.
pub(super) async fn list(view: &View<'_>, of_conflicts: bool, name: &str, query: Option<&str>) -> HttpResult {
    let [from] = parameters(query, ["from"]);
    let from = from.map(|raw| text("from", raw)).transpose()?;
    audit(view, name)?;
    match of_conflicts {
        true => json_response(&geo(view)?.group_conflicts(name, from.as_deref()).await?),
        false => json_response(&geo(view)?.group_divergent_writes(name, from.as_deref()).await?),
    }
}

pub(super) async fn decide(
    view: &View<'_>,
    name: &str,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    let decision = request(view, headers, body).await?;
    audit(view, name)?;
    json_response(&geo(view)?.decide_divergent_writes(name, decision).await?)
}
