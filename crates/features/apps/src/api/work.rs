//! `/admin/work/APP`: external workers fetch calls by long polling, and report on them. See
//! `docs/WORKERS.md`.

use super::permissions;
use crate::{Call, CallId, REPORT_BYTES_MAX, Reported};
use http::StatusCode;
use skein_server::View;
use skein_server::http::headers::RequestHeaders;
use skein_server::http::params::encode;
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::reply::{JSON, empty, text_value, whole};
use skein_server::http::request_body::{BodyLimit, RequestBody, read_body};
use skein_server::http::value::put_value;
use std::time::Duration;

/// How long a worker's long-poll request waits for a call to arrive.
const WAIT: Duration = Duration::from_secs(30);

pub(super) async fn work(
    view: &View<'_>,
    app: &str,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    let apps = permissions::apps_for_worker(view, app)?;
    let limit = BodyLimit { what: "A worker's report", bytes_max: REPORT_BYTES_MAX };
    let report = read_body(view.config(), body, limit, headers.expects_continue).await?;
    // The user's access may have been revoked while the report was being received.
    permissions::apps_for_worker(view, app)?;
    match headers.call.map(|id| id.to_str().ok().and_then(|id| CallId::from_str_radix(id, 16).ok())) {
        None => drop(report),
        Some(id) => match apps.report(app, id.unwrap_or_default(), report).await {
            Reported::Ended => {}
            Reported::Response(json) => return Ok(whole(JSON, json)),
            Reported::Malformed(why) => {
                return Err(Problem::bad_request(format!("{why}. The attempt has failed.")));
            }
            Reported::Unknown => {
                let detail =
                    "This peer was not expecting this report and has ignored it. Request the next call.";
                return Err(Problem::new(Kind::CallGone, detail));
            }
        },
    }
    let taken = tokio::select! {
        biased;
        () = view.stopped() => None,
        taken = apps.take_call(app, WAIT) => taken?,
    };
    let Some((id, Call { handler, key, caller, time, seed, data, .. })) = taken else {
        return Ok(empty(StatusCode::NO_CONTENT));
    };
    // The user's access may have been revoked during the wait.
    permissions::apps_for_worker(view, app)?;
    let mut response = empty(StatusCode::OK);
    put_value(&mut response, data);
    let named = [
        ("call", format!("{id:032x}")),
        ("handler", handler),
        ("call-time", time.0.to_string()),
        ("call-seed", format!("{seed:032x}")),
    ];
    let key = key.map(|key| ("key", encode(&key).to_string()));
    let caller = caller.map(|name| ("caller", encode(name.as_bytes()).to_string()));
    for (name, text) in named.into_iter().chain(key).chain(caller) {
        response.headers_mut().insert(name, text_value(&text));
    }
    Ok(response)
}
