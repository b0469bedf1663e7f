//! Parses a PATCH request for a row: JSON Merge Patch (RFC 7396), JSON Patch (RFC 6902), an atomic
//! increment, or an append.

use crate::http::headers::{RequestHeaders, clip};
use crate::http::json::check_json;
use crate::http::params::{flag, parameters, text};
use crate::http::problem::{HttpResult, Problem};
use crate::http::request_body::{BodyLimit, RequestBody, read_body};
use crate::http::value::content_type;
use crate::state::view::View;
use bytes::Bytes;
use http_body::Body as _;
use skein_cell::blocking_if_large;
use skein_model::limits::VALUE_BYTES_MAX;
use skein_model::patch::{check_json_patch, is_doubtful_merge_patch, is_pointer};
use skein_model::{ContentType, Patch};
use std::sync::Arc;

const JSON_PATCH: &str = "application/json-patch+json";
const MERGE_PATCH: &str = "application/merge-patch+json";

/// The operation requested by a PATCH.
pub(crate) enum Requested {
    Change(Patch),
    /// Append the body, which has not been read yet. The media type is used if the row does not
    /// exist.
    Append(Arc<str>),
}

/// Reads the update from the query parameters if `add` is present, or else from the body.
pub(crate) async fn requested(
    view: &View<'_>,
    query: Option<&str>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult<Requested> {
    let [by, min, max, at, append, create] =
        parameters(query, ["add", "min", "max", "at", "append", "create"]);
    let (append, create) = (flag("append", append)?, flag("create", create)?);
    if by.is_some() && append {
        return Err(Problem::bad_request("The parameters `add` and `append` cannot be combined."));
    }
    let limit = BodyLimit { what: "A patch", bytes_max: VALUE_BYTES_MAX };
    if let Some(by) = by {
        if !body.is_end_stream()
            && !read_body(view.config(), body, limit, headers.expects_continue).await?.is_empty()
        {
            return Err(Problem::bad_request("A PATCH with `add` does not accept a body. Nothing changed."));
        }
        let number = |name, raw| whole_number(name, &text(name, raw)?);
        let at = at.map_or(Ok(String::new()), |at| text("at", at).map(|at| at.into_owned()))?;
        return add(
            number("add", by)?,
            min.map(|min| number("min", min)).transpose()?,
            max.map(|max| number("max", max)).transpose()?,
            at,
            create,
        )
        .map(Requested::Change);
    }
    if let Some((name, _)) =
        [("min", min), ("max", max), ("at", at)].iter().find(|(_, value)| value.is_some())
    {
        return Err(Problem::bad_request(format!(
            "The parameter `{name}` requires `add`, as in ?add=-1&min=0."
        )));
    }
    let kind = content_type(headers.content_type)?;
    if append {
        return bytes_type(kind, "appended to").map(Requested::Append);
    }
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    let is = |name| kind.name().split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case(name);
    match &kind {
        ContentType::Json => {
            let patch = merge(body.clone(), create)?;
            let text = std::str::from_utf8(&body).unwrap_or_default();
            match blocking_if_large(text.len(), || is_doubtful_merge_patch(text)) {
                false => Ok(patch),
                true => Err(Problem::bad_request(format!(
                    "The body is not a plain object, so its meaning depends on its Content-Type. Send a JSON Patch \
                     as {JSON_PATCH} and a merge patch as {MERGE_PATCH}, or replace the value with PUT. Nothing changed."
                ))),
            }
        }
        _ if is(MERGE_PATCH) => merge(body, create),
        _ if is(JSON_PATCH) && create => Err(Problem::bad_request(
            "A JSON Patch cannot create a row, so the parameter `create` is not allowed. Nothing changed.",
        )),
        _ if is(JSON_PATCH) => json_patch(body),
        other => Err(Problem::bad_request(format!(
            "A PATCH request accepts {MERGE_PATCH}, {JSON_PATCH}, ?add=N or ?append, but not {}.",
            clip(other.name())
        ))),
    }
    .map(Requested::Change)
}

/// The media type of the bytes in a partial write. `done` describes the operation for error
/// messages, as in "appended to".
pub(crate) fn bytes_type(content_type: ContentType, done: &str) -> HttpResult<Arc<str>> {
    let ContentType::Other(name) = content_type else {
        return Err(Problem::bad_request(format!(
            "Bytes can only be {done} values that are not JSON. Set Content-Type to the value's media \
             type, such as text/plain."
        )));
    };
    Ok(name)
}

pub(crate) fn add(
    by: i64,
    min: Option<i64>,
    max: Option<i64>,
    at: String,
    create: bool,
) -> HttpResult<Patch> {
    if !is_pointer(&at) {
        return Err(Problem::bad_request(format!(
            "The field path {} must be a JSON Pointer, such as /left.",
            clip(&at)
        )));
    }
    if let (Some(min), Some(max)) = (min, max)
        && max < min
    {
        return Err(Problem::bad_request(format!("`min` ({min}) must not be greater than `max` ({max}).")));
    }
    Ok(Patch::Add { by, min, max, at, create })
}

pub(crate) fn merge(patch: Bytes, create: bool) -> HttpResult<Patch> {
    check_json(&patch).map_err(|why| Problem::bad_request(format!("The merge patch is not JSON: {why}.")))?;
    Ok(if create { Patch::MergeOrCreate(patch) } else { Patch::Merge(patch) })
}

pub(crate) fn json_patch(patch: Bytes) -> HttpResult<Patch> {
    let checked = check_json(&patch).map_err(|why| why.to_string());
    let text = checked.map(|()| std::str::from_utf8(&patch).unwrap_or_default());
    let checked = text.and_then(|text| blocking_if_large(text.len(), || check_json_patch(text)));
    checked.map_err(|why| Problem::bad_request(format!("Bad JSON Patch: {why}.")))?;
    Ok(Patch::Json(patch))
}

/// Parses an integer with an optional sign. URL decoding turns a leading `+` into a space.
pub(crate) fn whole_number(name: &str, text: &str) -> HttpResult<i64> {
    text.trim_start().parse().map_err(|_| {
        Problem::bad_request(format!("`{name}` must be a 64-bit integer, but got {}.", clip(text)))
    })
}
