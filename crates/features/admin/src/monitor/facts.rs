//! `/admin/facts/NAME`: node attributes (facts) that other programs publish about this host.

use http::StatusCode;
use skein_api::status::FactValue;
use skein_cell::FactError;
use skein_server::View;
use skein_server::http::headers::{RequestHeaders, clip};
use skein_server::http::params::{Place, decoded};
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::reply::empty;
use skein_server::http::request_body::{BodyLimit, RequestBody, read_body};
use std::time::Duration;

pub(crate) async fn put(
    view: &View<'_>,
    name: &str,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    let name = decoded("the path", name, Place::Path)?;
    let name = String::from_utf8_lossy(&name);
    let lasts = plain_ttl(headers, "a node attribute")?;
    let limit = BodyLimit { what: "A fact", bytes_max: 4 << 10 };
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    let value = parse(&body).ok_or_else(|| refused(&name, FactError::Value))?;
    view.cell()?.monitor().publish_fact(&name, value, lasts).map_err(|error| refused(&name, error))?;
    Ok(empty(StatusCode::NO_CONTENT))
}

/// Parses the duration in the `Expires-In` header.
pub(super) fn plain_ttl(headers: &RequestHeaders<'_>, what: &str) -> HttpResult<Option<Duration>> {
    let ttl = headers.ttl(None, false)?;
    if ttl.keeps || ttl.ttl.is_some_and(|ttl| ttl != skein_model::Ttl::fixed(ttl.seconds)) {
        return Err(Problem::bad_request(format!(
            "The TTL of {what} must be a plain duration, without `idle`, `until`, `keep` or `if-new`. \
             Nothing changed."
        )));
    }
    Ok(ttl.ttl.map(|ttl| Duration::from_secs(ttl.seconds.into())))
}

pub(crate) fn delete(view: &View<'_>, name: &str) -> HttpResult {
    let name = decoded("the path", name, Place::Path)?;
    let name = String::from_utf8_lossy(&name);
    view.cell()?.monitor().retract_fact(&name).map_err(|error| refused(&name, error))?;
    Ok(empty(StatusCode::NO_CONTENT))
}

/// Parses the body as JSON, falling back to plain text. Rejects an empty body, because it indicates
/// that the program that supplies the value has failed.
fn parse(body: &[u8]) -> Option<FactValue> {
    let text = std::str::from_utf8(body).ok()?.trim();
    if text.is_empty() || text.starts_with(['{', '[', '"']) {
        return serde_json::from_str(text).ok();
    }
    // Also accepts `+41.5` and `.5`, as printed by `sensors` and `bc`.
    let number = text.parse().map(FactValue::Int).or_else(|_| text.parse().map(FactValue::Float));
    Some(number.unwrap_or_else(|_| FactValue::Text(text.to_owned())))
}

fn refused(name: &str, error: FactError) -> Box<Problem> {
    let kind = match error {
        FactError::TooMany | FactError::TooLarge => Kind::TooLarge,
        FactError::Name | FactError::Reserved | FactError::Value => Kind::BadRequest,
    };
    Problem::new(
        kind,
        format!("Cannot change the node attribute {:?}: {error}. Nothing changed.", clip(name)),
    )
}
