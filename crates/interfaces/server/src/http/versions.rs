//! Versions of the atlas and the schema. They are consecutive numbers, sent as `ETag` and compared
//! with `If-Match` and `If-None-Match`.

use crate::http::body::Body;
use crate::http::conditions::{Conditions, Tags};
use crate::http::headers::RequestHeaders;
use crate::http::problem::{HttpResult, Problem};
use crate::http::reply::{empty, put_version_tag};
use http::{Response, StatusCode};
use skein_model::TxClock;

/// The maximum size of a schema or an atlas, in bytes.
pub const FACT_BYTES_MAX: usize = 1 << 20;

/// The version on which an atlas or schema update is conditional, or `None` if any version is
/// acceptable. `current` is the latest version known to this peer.
pub fn version_wanted(headers: &RequestHeaders<'_>, what: &str, current: u64) -> HttpResult<Option<u64>> {
    let conditions = Conditions::parse(headers)?;
    match (conditions.if_match, conditions.if_none_match) {
        (None | Some(Tags::Any), None) => Ok(None),
        // This peer may be behind the client, so let the catalog evaluate the condition.
        (Some(Tags::Listed(versions)), None) if versions.len() == 1 => Ok(Some(versions[0].0)),
        (Some(tags), None) if tags.contain(TxClock(current)) => Ok(Some(current)),
        (Some(_), None) => Err(stale(what, current)),
        (None, Some(Tags::Any)) => Ok(Some(0)),
        _ => Err(Problem::bad_request(format!(
            "A change to {what} accepts only one condition: If-Match with versions, or If-None-Match: * to \
             require that it does not exist yet. Nothing changed."
        ))),
    }
}

/// Returns the response with its version as `ETag`, or a 304 if the client has that version.
pub fn unless_known(
    headers: &RequestHeaders<'_>,
    version: u64,
    answer: impl FnOnce() -> Response<Body>,
) -> HttpResult {
    let conditions = Conditions::parse(headers)?;
    let known = conditions.if_none_match.is_some_and(|tags| tags.contain(TxClock(version)));
    let mut response = if known { empty(StatusCode::NOT_MODIFIED) } else { answer() };
    put_version_tag(&mut response, version);
    Ok(response)
}

/// The error for a request whose `If-Match` does not include `current`, the current version of
/// `what`.
pub fn stale(what: &str, current: u64) -> Box<Problem> {
    let detail =
        format!("The precondition failed: {what} is at version {current}. Nothing changed; GET it again.");
    Problem::stale(detail, current)
}
