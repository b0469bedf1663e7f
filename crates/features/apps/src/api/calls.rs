//! The HTTP endpoints for calling handlers, sending events, and fetching replies from the resulting
//! runs.

use super::permissions;
use crate::runtime::charge_replies;
use crate::{Apps, CallMode, CallRequest, Called, Due, RunId, parse_delay};
use base64::Engine as _;
use bytes::Bytes;
use http::header::{CACHE_CONTROL, LOCATION};
use http::{HeaderValue, StatusCode};
use skein_model::access::{Action, Caller};
use skein_model::limits::VALUE_BYTES_MAX;
use skein_model::memory::holding;
use skein_model::{ContentType, Value};
use skein_server::View;
use skein_server::http::headers::{RequestHeaders, clip};
use skein_server::http::params::{Place, key_bytes, pairs, parameters, text, time};
use skein_server::http::problem::{HttpResult, Kind, Problem, json_response};
use skein_server::http::reply::{empty, text_value, whole};
use skein_server::http::request_body::{BodyLimit, RequestBody, read_body};
use skein_server::http::value::{checked_value, content_type, counted, put_value};
use skein_server::route::Verb;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum time that a client may ask to wait for a run, in seconds.
const WAIT_SECONDS_MAX: u64 = 300;
const NDJSON: &str = "application/x-ndjson";

pub(super) async fn call(
    view: &View<'_>,
    verb: Verb,
    (app, name, key): (&str, &str, &str),
    query: Option<&str>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    view.check(&Action::Call(app))?;
    let key = Some(key)
        .filter(|key| !key.is_empty())
        .map(|key| key_bytes("the path", key, Place::Path))
        .transpose()?;
    let (mode, data, id) = match verb {
        Verb::Post => {
            (mode_of(query, headers)?, data_of(view, headers, body).await?, headers.transaction_id()?)
        }
        _ => (CallMode::Read(headers.read_clock()?), parameters_as_data(query)?, None),
    };
    let (name, user, deadline) =
        (text("the handler", name)?.into_owned(), view.user().name().to_owned(), view.deadline());
    let wait = preferred_wait(headers)?;
    // Read the access list version before checking permissions, so that it is never newer than the
    // list used for the check.
    let access_version = view.catalog().access.version();
    let present = view.present_user()?;
    let (is_admin, caller) = (present.allows(&Action::Access), Caller::of(&present, app));
    let request = CallRequest {
        app: app.to_owned(),
        name,
        key,
        data,
        user,
        caller,
        access_version,
        is_admin,
        id,
        mode,
    };
    let run = match permissions::call_app(view, request, deadline).await? {
        Called::Replied(replies) => return gathered(view, replies, headers),
        Called::Queued => return Ok(empty(StatusCode::ACCEPTED)),
        Called::Began(run) => run,
    };
    let is_queued = matches!(mode, CallMode::Queued { .. });
    let Some(until) = wait.map(|wait| Instant::now() + wait).or((!is_queued).then_some(deadline)) else {
        return Ok(accepted(app, run));
    };
    let is_result = |kind| {
        matches!(
            kind,
            Kind::AppRefused | Kind::AppFailed | Kind::RunFailed | Kind::TooLarge | Kind::BadRequest
        )
    };
    let problem = match replies_of(view, app, run, until).await {
        Ok(Some(replies)) => return gathered(view, replies, headers),
        Err(problem) if is_result(problem.kind) => problem,
        // The request is already durably queued, so report it as accepted even if waiting for its
        // result failed.
        _ if is_queued => return Ok(accepted(app, run)),
        waited => {
            let mut detail = format!(
                "The run is still in progress. Use GET /{app}@?run={run}&wait=30 to wait for its replies."
            );
            if waited.is_ok()
                && let Some(error) = view.shared::<Apps>()?.last_error(run).await
            {
                detail += &format!(" Most recently, {error}");
            }
            Problem::new(Kind::OutcomeUnknown, detail)
        }
    };
    Err(problem.header(LOCATION, location(app, run)))
}

/// Waits for the stored replies of a run, and charges them to the user.
async fn replies_of(
    view: &View<'_>,
    app: &str,
    run: RunId,
    until: Instant,
) -> HttpResult<Option<Vec<Value>>> {
    let replies = permissions::replies(view, app, run, until).await?;
    let charged = replies.map(|replies| charge_replies(view.config().memory, replies)).transpose();
    charged.map_err(|_| Problem::no_memory_for_answer())
}

fn mode_of(query: Option<&str>, headers: &RequestHeaders<'_>) -> HttpResult<CallMode> {
    let [delay, at] = parameters(query, ["in", "at"]);
    let delay = delay.map(|it| parse_delay(&text("in", it)?).map_err(Problem::bad_request)).transpose()?;
    let due = Due::requested(delay, at.map(|it| time("at", it)).transpose()?)
        .map_err(|why| Problem::bad_request(format!("Invalid due time: {why}. Nothing changed.")))?;
    Ok(match due.is_some() || headers.prefers("respond-async") {
        true => CallMode::Queued { due, has_record: !headers.prefers("return=minimal") },
        false => CallMode::Now,
    })
}

/// Parses the duration in `Prefer: wait=5`.
fn preferred_wait(headers: &RequestHeaders<'_>) -> HttpResult<Option<Duration>> {
    let mut all = headers.prefer.iter().filter_map(|it| it.to_str().ok()).flat_map(|it| it.split(','));
    all.find_map(|it| it.trim().strip_prefix("wait=")).map(wait_of).transpose()
}

fn wait_of(seconds: &str) -> HttpResult<Duration> {
    let wait = seconds.parse().ok().filter(|seconds| *seconds <= WAIT_SECONDS_MAX).map(Duration::from_secs);
    wait.ok_or_else(|| {
        Problem::bad_request(format!(
            "`wait` must be 0 to {WAIT_SECONDS_MAX} seconds, but got {:?}.",
            clip(seconds)
        ))
    })
}

async fn data_of(view: &View<'_>, headers: &RequestHeaders<'_>, body: &mut RequestBody) -> HttpResult<Value> {
    // The limit is below the maximum value size, because the row that stores an event also holds
    // metadata.
    let limit = BodyLimit { what: "A call's data", bytes_max: VALUE_BYTES_MAX - (64 << 10) };
    let content_type = content_type(headers.content_type)?;
    let bytes = read_body(view.config(), body, limit, headers.expects_continue).await?;
    let is_absent = bytes.is_empty() && content_type == ContentType::Json;
    checked_value(content_type, if is_absent { Bytes::from_static(b"null") } else { bytes })
}

/// Converts query parameters to an object with string values.
fn parameters_as_data(query: Option<&str>) -> HttpResult<Value> {
    let mut decoded = BTreeMap::new();
    for (name, value) in pairs(query) {
        if decoded.insert(text("a name", name)?, text(name, value)?).is_some() {
            return Err(skein_server::http::strict::repeated("parameter", name));
        }
    }
    let bytes = serde_json::to_vec(&decoded).unwrap_or_default().into();
    Ok(Value { content_type: ContentType::Json, bytes })
}

fn location(app: &str, run: RunId) -> HeaderValue {
    text_value(&format!("/{app}@?run={run}"))
}

fn accepted(app: &str, run: RunId) -> http::Response<skein_server::http::body::Body> {
    let mut response = empty(StatusCode::ACCEPTED);
    response.headers_mut().insert(LOCATION, location(app, run));
    response
}

/// Returns 204 if there are no replies. A single reply is returned unchanged. Multiple replies are
/// concatenated if they are all bytes with the same content type; otherwise they are returned as a
/// JSON array. A client that accepts NDJSON always gets one line per reply.
fn gathered(view: &View<'_>, mut replies: Vec<Value>, headers: &RequestHeaders<'_>) -> HttpResult {
    let as_json = |reply: &Value| match &reply.content_type {
        ContentType::Json => reply.bytes.to_vec(),
        ContentType::Other(name) | ContentType::Large(name) => {
            let base64 = base64::engine::general_purpose::STANDARD.encode(&reply.bytes);
            serde_json::json!({ "base64": base64, "contentType": name }).to_string().into_bytes()
        }
    };
    let wants_lines = headers.accept.iter().any(|it| it.to_str().is_ok_and(|it| it.contains(NDJSON)));
    let value = match &replies[..] {
        _ if wants_lines => {
            // Replace line breaks with spaces, so that each reply occupies one line. In JSON they
            // are insignificant whitespace.
            let line = |reply| {
                as_json(reply)
                    .into_iter()
                    .map(|it| if b"\r\n".contains(&it) { b' ' } else { it })
                    .chain(*b"\n")
            };
            Value {
                content_type: ContentType::Other(NDJSON.into()),
                bytes: replies.iter().flat_map(line).collect(),
            }
        }
        [] => return Ok(empty(StatusCode::NO_CONTENT)),
        [_] => replies.remove(0),
        [first, ..]
            if first.content_type != ContentType::Json
                && replies.iter().all(|it| it.content_type == first.content_type) =>
        {
            let bytes = replies.iter().map(|it| &it.bytes[..]).collect::<Vec<_>>().concat().into();
            Value { content_type: first.content_type.clone(), bytes }
        }
        _ => {
            let items = replies.iter().map(as_json).collect::<Vec<_>>().join(&b',');
            Value { content_type: ContentType::Json, bytes: [&b"["[..], &items, b"]"].concat().into() }
        }
    };
    let mut response = whole("", "");
    // The call has already taken effect, so it is too late to reject it for lack of memory. Large
    // replies have a reservation, which covers a copy too.
    let value =
        if replies.is_empty() { value } else { Value { bytes: holding(value.bytes, replies), ..value } };
    put_value(&mut response, counted(view.config().memory, value.clone()).unwrap_or(value));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

/// Handles `/APP@`, which addresses either a run or the app's status.
pub(super) async fn run(
    view: &View<'_>,
    verb: Verb,
    app: &str,
    query: Option<&str>,
    headers: &RequestHeaders<'_>,
) -> HttpResult {
    let [run, wait] = parameters(query, ["run", "wait"]);
    if run.is_none() && verb != Verb::Delete {
        return json_response(&permissions::apps(view, &Action::Observe)?.status(app).await?);
    }
    let run = run.and_then(RunId::parse);
    let run = run.ok_or_else(|| {
        Problem::bad_request("The `run` parameter must be the 32-digit ID from the Location header.")
    })?;
    if verb == Verb::Delete {
        return cancel(view, permissions::apps(view, &Action::Call(app))?, app, run).await;
    }
    match replies_of(view, app, run, Instant::now() + wait.map(wait_of).transpose()?.unwrap_or_default())
        .await?
    {
        Some(replies) => gathered(view, replies, headers),
        None => Ok(accepted(app, run)),
    }
}

pub(super) async fn cancel(view: &View<'_>, apps: &Apps, app: &str, run: RunId) -> HttpResult {
    match apps.cancel(app, run, permissions::owner_of_runs(view)).await? {
        true => Ok(empty(StatusCode::NO_CONTENT)),
        false => Err(Problem::new(Kind::TooLate, "The run has already finished. Nothing changed.")),
    }
}
