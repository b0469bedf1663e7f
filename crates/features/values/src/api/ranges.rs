//! HTTP range requests: the headers `Range`, `If-Range` and `Content-Range` (RFC 9110 §14).

use http::header::{CONTENT_RANGE, HeaderValue};
use skein_server::http::headers::{RequestHeaders, clip};
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::reply::text_value;
use std::ops::Range;

/// The requested byte range of a version with this ETag and size. `None` means the whole value, and
/// is also returned if the request specifies several ranges, a malformed range or another version.
pub(super) fn requested(
    headers: &RequestHeaders<'_>,
    etag: Option<&HeaderValue>,
    size: u64,
) -> HttpResult<Option<Range<u64>>> {
    let Some(range) = headers.range.and_then(|range| parse(range.to_str().ok()?, size)) else {
        return Ok(None);
    };
    // A date never matches, because a row may have several versions within one second.
    if headers.if_range.is_some_and(|known| etag != Some(known)) {
        return Ok(None);
    }
    if range.is_empty() { Err(beyond(size)) } else { Ok(Some(range)) }
}

fn number(text: &str) -> Option<u64> {
    let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| text.parse().unwrap_or(u64::MAX))
}

/// Returns an empty range if the requested range lies entirely outside the value.
fn parse(header: &str, size: u64) -> Option<Range<u64>> {
    let (_, range) = header.split_once('=').filter(|(unit, _)| unit.eq_ignore_ascii_case("bytes"))?;
    match range.trim().split_once('-')? {
        ("", count) => Some(size.saturating_sub(number(count)?)..size),
        (first, "") => Some(number(first)?..size),
        (first, last) => {
            let (first, last) = (number(first)?, number(last)?);
            (first <= last).then(|| first..size.min(last.saturating_add(1)))
        }
    }
}

/// The error for a range that starts past the end of the value.
pub(super) fn beyond(size: u64) -> Box<Problem> {
    Problem::new(
        Kind::BadRange,
        format!("The range is beyond the end of the value, which is {size} bytes long. Nothing changed."),
    )
    .header(CONTENT_RANGE, text_value(&format!("bytes */{size}")))
}

/// The `Content-Range` header of a response.
pub(super) fn content_range(range: &Range<u64>, size: u64) -> HeaderValue {
    text_value(&format!("bytes {}-{}/{size}", range.start, range.end - 1))
}

/// The `Content-Range` header of a PUT.
#[derive(Debug, Clone)]
pub(super) struct WrittenRange {
    /// The bytes to overwrite.
    pub bytes: Range<u64>,
    /// The required size of the value after the write, or `None` if the header specifies `*`.
    pub total: Option<u64>,
}

/// Parses the `Content-Range` of a PUT.
pub(super) fn written(header: &HeaderValue) -> HttpResult<WrittenRange> {
    let text = String::from_utf8_lossy(header.as_bytes());
    let range = text.strip_prefix("bytes ").and_then(|rest| {
        let (range, total) = rest.split_once('/')?;
        let (first, last) = range.split_once('-')?;
        let bytes = number(first)?..number(last)?.checked_add(1)?;
        let total = if total == "*" { None } else { Some(number(total).filter(|it| bytes.end <= *it)?) };
        Some(WrittenRange { bytes, total })
    });
    range.filter(|range| !range.bytes.is_empty()).ok_or_else(|| {
        Problem::bad_request(format!(
            "Bad Content-Range: {}. Use the form bytes 100-199/*. Nothing changed.",
            clip(&text)
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_range_is_cut_to_the_value_and_anything_else_is_ignored() {
        for (header, range) in
            [("2-4", 2..5), ("2-", 2..10), ("-3", 7..10), ("-30", 0..10), ("9-99999999999999999999", 9..10)]
        {
            assert_eq!(parse(&format!("bytes={header}"), 10), Some(range));
        }
        for beyond in ["bytes=10-", "bytes=10-12", "bytes=-0"] {
            assert!(parse(beyond, 10).unwrap().is_empty(), "{beyond}");
        }
        for ignored in ["bytes=0-1,4-5", "bytes=4-2", "bytes=-", "bytes=+1-2", "lines=1-2", ""] {
            assert_eq!(parse(ignored, 10), None, "{ignored}");
        }
    }
}
