//! Parses the PATCH of a row: JSON Merge Patch (RFC 7396), JSON Patch (RFC 6902), an atomic
//! increment, or an append.

use crate::http::headers::{RequestHeaders, clip};
use crate::http::json::check_json;
use crate::http::params::{pairs, text, unknown_parameter};
use crate::http::problem::{Answer, Problem};
use crate::http::request_body::{BodyLimit, RequestBody, read_body};
use crate::http::value::content_type;
use crate::state::view::View;
use bytes::Bytes;
use skein_cell::blocking_if_large;
use skein_model::limits::VALUE_BYTES_MAX;
use skein_model::patch::{check_json_patch, is_pointer};
use skein_model::{ContentType, Patch};
use std::sync::Arc;

const JSON_PATCH: &str = "application/json-patch+json";
const MERGE_PATCH: &str = "application/merge-patch+json";
const PARAMETERS: [&str; 6] = ["key", "add", "min", "max", "at", "append"];

/// What a PATCH asks for.
pub(crate) enum Requested {
    Change(Patch),
    /// The body, which is still unread, is appended. A missing row gets this media type.
    Append(Arc<str>),
}

/// Reads the change from the parameters or, without `add`, from the body.
pub(crate) async fn requested(
    view: &View<'_>,
    query: Option<&str>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> Answer<Requested> {
    let mut values = [None; PARAMETERS.len()];
    for (name, value) in pairs(query).filter(|(name, _)| !name.is_empty()) {
        match PARAMETERS.iter().position(|known| *known == name) {
            Some(place) => _ = values[place].get_or_insert(value),
            None => return Err(unknown_parameter(name, &PARAMETERS)),
        }
    }
    let [_, by, min, max, at, append] = values;
    if by.is_some() && append.is_some() {
        return Err(Problem::bad_request("The parameters add and append exclude each other."));
    }
    if let Some(by) = by {
        let number = |name, raw| whole_number(name, &text(name, raw)?);
        let at = at.map_or(Ok(String::new()), |at| text("at", at).map(|at| at.into_owned()))?;
        return add(
            number("add", by)?,
            min.map(|min| number("min", min)).transpose()?,
            max.map(|max| number("max", max)).transpose()?,
            at,
        )
        .map(Requested::Change);
    }
    if let Some((name, _)) =
        [("min", min), ("max", max), ("at", at)].iter().find(|(_, value)| value.is_some())
    {
        return Err(Problem::bad_request(format!(
            "The parameter {name} belongs to add, as in ?add=-1&min=0."
        )));
    }
    let limit = BodyLimit { what: "A change", bytes_max: VALUE_BYTES_MAX };
    let kind = content_type(headers.content_type)?;
    if append.is_some() {
        return bytes_type(kind, "appended to").map(Requested::Append);
    }
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    match &kind {
        ContentType::Json => merge(body),
        ContentType::Other(name) if name.eq_ignore_ascii_case(MERGE_PATCH) => merge(body),
        ContentType::Other(name) if name.eq_ignore_ascii_case(JSON_PATCH) => json_patch(body),
        other => Err(Problem::bad_request(format!(
            "A PATCH takes {MERGE_PATCH}, {JSON_PATCH}, ?add=N or ?append, and not {}.",
            clip(other.name())
        ))),
    }
    .map(Requested::Change)
}

/// The media type of bytes that are `done` with a value, as in "appended to".
pub(crate) fn bytes_type(content_type: ContentType, done: &str) -> Answer<Arc<str>> {
    let ContentType::Other(name) = content_type else {
        return Err(Problem::bad_request(format!(
            "Bytes are {done} values that are not JSON. Name their type in Content-Type, such as text/plain."
        )));
    };
    Ok(name)
}

pub(crate) fn add(by: i64, min: Option<i64>, max: Option<i64>, at: String) -> Answer<Patch> {
    if !is_pointer(&at) {
        return Err(Problem::bad_request(format!(
            "The member {} is no JSON Pointer, such as /left.",
            clip(&at)
        )));
    }
    if let (Some(min), Some(max)) = (min, max)
        && max < min
    {
        return Err(Problem::bad_request(format!("min is {min}, and max is only {max}.")));
    }
    Ok(Patch::Add { by, min, max, at })
}

pub(crate) fn merge(patch: Bytes) -> Answer<Patch> {
    check_json(&patch).map_err(|why| Problem::bad_request(format!("The merge patch is not JSON: {why}.")))?;
    Ok(Patch::Merge(patch))
}

pub(crate) fn json_patch(patch: Bytes) -> Answer<Patch> {
    let checked = check_json(&patch).map_err(|why| why.to_string());
    let text = checked.map(|()| std::str::from_utf8(&patch).unwrap_or_default());
    let checked = text.and_then(|text| blocking_if_large(text.len(), || check_json_patch(text)));
    checked.map_err(|why| Problem::bad_request(format!("Bad JSON Patch: {why}.")))?;
    Ok(Patch::Json(patch))
}

/// A whole number with an optional sign. A `+` arrives as a blank.
pub(crate) fn whole_number(name: &str, text: &str) -> Answer<i64> {
    text.trim_start().parse().map_err(|_| {
        Problem::bad_request(format!("Bad number for {name}: {}. It is whole, and has 64 bits.", clip(text)))
    })
}
