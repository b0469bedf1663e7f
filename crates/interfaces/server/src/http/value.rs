//! Media type handling for row and catalog values: validates values and sends them in responses.

use crate::http::body::Body;
use crate::http::headers::clip;
use crate::http::json::{JsonError, check_json};
use crate::http::problem::{HttpResult, Problem};
use bytes::Bytes;
use http::Response;
use http::header::{
    ACCEPT_RANGES, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS,
};
use skein_cell::MemoryBudget;
use skein_model::limits::CONTENT_TYPE_BYTES_MAX;
use skein_model::{ContentType, Value};
use std::time::Duration;

/// The term used in error messages for a value that must be stored inline in its row.
pub const JSON_VALUE: &str =
    "A JSON value (any value without a Content-Type such as application/octet-stream)";
/// The number of bytes of an invalid value to quote in an error message.
const EXCERPT_BYTES: usize = 40;
/// Values up to this length do not count against the memory budget.
const SMALL_VALUE_BYTES: usize = 4 << 10;

/// Determines a value's type from its `Content-Type`. A missing header means JSON, as does
/// `application/x-www-form-urlencoded`, which curl sends by default.
pub fn content_type(header: Option<&HeaderValue>) -> HttpResult<ContentType> {
    let Some(header) = header else { return Ok(ContentType::Json) };
    let text = header.to_str().map_err(|_| {
        Problem::bad_request("The Content-Type contains non-ASCII characters; nothing was written.")
    })?;
    content_type_of(text)
}

/// Like [`content_type`], but takes a string.
pub fn content_type_of(text: &str) -> HttpResult<ContentType> {
    let text = text.trim();
    let essence = text.split(';').next().unwrap_or_default().trim();
    let is = |name| essence.eq_ignore_ascii_case(name);
    if text.is_empty() || is("application/json") || is("application/x-www-form-urlencoded") {
        return Ok(ContentType::Json);
    }
    if CONTENT_TYPE_BYTES_MAX < text.len() {
        return Err(Problem::too_large("A Content-Type", CONTENT_TYPE_BYTES_MAX, "bytes"));
    }
    let named = essence.split_once('/').is_some_and(|(a, b)| !a.is_empty() && !b.is_empty());
    if !named || !text.bytes().all(|b| b == b' ' || b == b'\t' || b.is_ascii_graphic()) {
        return Err(Problem::bad_request(format!(
            "Bad Content-Type: {:?}. Use the form type/subtype, or omit the header to store JSON.",
            clip(text)
        )));
    }
    Ok(ContentType::Other(text.into()))
}

/// Explains why a value is not valid JSON, and what to do about it.
fn not_json(why: &JsonError, bytes: &[u8]) -> String {
    if bytes.is_empty() {
        return "The value is not JSON: the body is empty. Send the value as the body, as in `curl -X PUT \
            -d '{\"n\":1}'`; DELETE removes a row. Nothing was written."
            .to_owned();
    }
    let text = String::from_utf8_lossy(&bytes[..bytes.len().min(EXCERPT_BYTES)]);
    let more = if EXCERPT_BYTES < bytes.len() { "…" } else { "" };
    format!(
        "The value is not JSON: {why}. It begins with {text:?}{more}. Nothing was written. JSON strings \
         must be quoted, as in \"hello\"; a non-JSON value needs a Content-Type such as text/plain."
    )
}

/// Checks that the bytes match their type.
pub fn checked_value(content_type: ContentType, bytes: Bytes) -> HttpResult<Value> {
    if content_type == ContentType::Json {
        check_json(&bytes).map_err(|why| Problem::bad_request(not_json(&why, &bytes)))?;
    }
    Ok(Value { content_type, bytes })
}

/// Charges a value to the memory budget until the value has been sent, because a slow client can
/// cause it to stay in memory for some time. Small values are exempt.
pub fn counted(memory: &MemoryBudget, value: Value) -> HttpResult<Value> {
    let len = value.bytes.len();
    if len <= SMALL_VALUE_BYTES {
        return Ok(value);
    }
    let permit = memory.try_reserve_for_answer(len).ok_or_else(|| {
        Problem::overloaded(
            "The server has reached its memory limit for requests. Try the read again later.",
            Duration::from_secs(1),
        )
    })?;
    Ok(Value { bytes: permit.hold(value.bytes), ..value })
}

/// Sets a response's body and media type from a value.
pub fn put_value(response: &mut Response<Body>, value: Value) {
    let headers = response.headers_mut();
    match &value.content_type {
        ContentType::Json => {
            headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        ContentType::Other(name) | ContentType::Large(name) => {
            headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
            if let Ok(name) = HeaderValue::from_bytes(name.as_bytes()) {
                headers.insert(CONTENT_TYPE, name);
            }
            // A browser must not sniff a stored value as a more dangerous type, and scripts in the
            // value must not run with the viewer's privileges.
            headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
            // The browser's built-in media player requests the URL again, so it must keep the
            // server's origin.
            let is = |kind| name.get(..6).is_some_and(|start| start.eq_ignore_ascii_case(kind));
            let policy = if is("audio/") || is("video/") { "sandbox allow-same-origin" } else { "sandbox" };
            headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(policy));
        }
    }
    *response.body_mut() = Body::full(value.bytes);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::problem::Kind;

    fn typed(text: &'static str) -> HttpResult<ContentType> {
        content_type(Some(&HeaderValue::from_static(text)))
    }

    #[test]
    fn json_is_what_says_so_what_says_nothing_and_what_curl_says() {
        for json in
            ["", "application/json", "Application/JSON; charset=utf-8", "application/x-www-form-urlencoded"]
        {
            assert_eq!(typed(json).unwrap(), ContentType::Json, "{json}");
        }
        assert_eq!(content_type(None).unwrap(), ContentType::Json);
        for other in ["text/plain; charset=utf-8", "application/ld+json", "application/jsonx", "image/png"] {
            assert_eq!(typed(other).unwrap(), ContentType::Other(other.into()), "{other}");
        }
    }

    #[test]
    fn what_is_no_media_type_is_not_stored_as_one() {
        for bad in ["json", "/", "text/", "a\tb"] {
            assert_eq!(typed(bad).unwrap_err().kind, Kind::BadRequest, "{bad}");
        }
        let long = HeaderValue::try_from(format!("text/{}", "x".repeat(300))).unwrap();
        assert_eq!(content_type(Some(&long)).unwrap_err().kind, Kind::TooLarge);
    }

    #[test]
    fn a_json_value_is_kept_as_sent_and_anything_else_unseen() {
        let bytes = Bytes::from_static(b" { \"b\": 1.00, \"a\": 2 }\n");
        assert_eq!(checked_value(ContentType::Json, bytes.clone()).unwrap().bytes, bytes);
        let problem = checked_value(ContentType::Json, Bytes::new()).unwrap_err();
        assert!(problem.detail.starts_with("The value is not JSON"));
        assert!(checked_value(ContentType::Other("a/b".into()), Bytes::from_static(b"\xff{")).is_ok());
    }
}
