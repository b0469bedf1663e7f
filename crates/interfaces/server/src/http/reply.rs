//! Helpers for building responses: header values, dates, and non-streaming responses.

use crate::http::body::Body;
use crate::http::headers::VALUE_TX_CLOCK;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, ETAG, HeaderMap, HeaderValue, LAST_MODIFIED};
use http::{Response, StatusCode};
use httpdate::HttpDate;
use percent_encoding::{CONTROLS, utf8_percent_encode};
use skein_model::TxClock;
use std::borrow::Cow;
use std::cell::RefCell;
use std::io::Write;
use std::time::{Duration, UNIX_EPOCH};

/// The media type for plain text.
pub const TEXT: &str = "text/plain; charset=utf-8";
/// The media type for JSON.
pub const JSON: &str = "application/json";
/// The first second of the year 10000, which an HTTP date cannot express.
const DATE_SECONDS_END: u64 = 253_402_300_800;
/// The length of every HTTP date.
const DATE_BYTES: usize = 29;

/// A number as a header value.
pub fn number_value(number: u64) -> HeaderValue {
    // Formatting on the stack needs one allocation, whereas `HeaderValue::from(u64)` needs two.
    HeaderValue::from_bytes(itoa::Buffer::new().format(number).as_bytes()).unwrap_or_else(|_| number.into())
}

/// Text as a header value. Control characters and characters outside ASCII are percent-encoded, so
/// the conversion cannot fail. `%` is unchanged, because the text may be a URL.
pub fn text_value(text: &str) -> HeaderValue {
    let escaped = Cow::from(utf8_percent_encode(text, CONTROLS));
    HeaderValue::from_str(&escaped).expect("the text is printable ASCII")
}

/// Seconds since the Unix epoch as an HTTP date. `None` after the year 9999.
pub(crate) fn date_value(seconds: u64) -> Option<HeaderValue> {
    thread_local! {
        // Cache two formatted dates, so that formatting a row's date does not evict the current
        // date, which will be needed again soon.
        static KNOWN: RefCell<[Option<(u64, HeaderValue)>; 2]> = const { RefCell::new([None, None]) };
    }
    if DATE_SECONDS_END <= seconds {
        return None;
    }
    KNOWN.with_borrow_mut(|known| {
        if let Some((_, value)) = known.iter().flatten().find(|(second, _)| *second == seconds) {
            return Some(value.clone());
        }
        let mut text = [0; DATE_BYTES];
        write!(&mut text[..], "{}", HttpDate::from(UNIX_EPOCH + Duration::from_secs(seconds))).ok()?;
        let value = HeaderValue::from_bytes(&text).ok()?;
        let earlier = known.iter_mut().min_by_key(|it| it.as_ref().map(|(second, _)| *second))?;
        *earlier = Some((seconds, value.clone()));
        Some(value)
    })
}

/// The ETag of a version as a header value.
pub(crate) fn etag_value(time: TxClock) -> Option<HeaderValue> {
    HeaderValue::from_bytes(write_etag(&mut [0; ETAG_BYTES_MAX], time)).ok()
}

/// The ETag of the atlas, the schema or a key: a decimal version number, quoted.
pub(crate) fn version_tag(version: u64) -> HeaderValue {
    text_value(&format!("\"{version}\""))
}

/// Adds the version of the atlas, the schema or a key.
pub fn put_version_tag(response: &mut Response<Body>, version: u64) {
    response.headers_mut().insert(ETAG, version_tag(version));
}

/// Adds the version of a row as `Value-TxClock`, `ETag` and `Last-Modified`.
///
/// The date is rounded up to a whole second if the version was still the newest at that second,
/// according to `read_time`. A condition on the date then holds for exactly this version. Otherwise
/// the date is rounded down, and such a condition treats the row as modified.
pub(crate) fn put_version(headers: &mut HeaderMap, time: TxClock, read_time: TxClock) {
    headers.insert(&VALUE_TX_CLOCK, number_value(time.0));
    if let Some(value) = etag_value(time) {
        headers.insert(ETAG, value);
    }
    if let Some(value) = date_value(time.0.div_ceil(1_000_000).min(read_time.max(time).seconds())) {
        headers.insert(LAST_MODIFIED, value);
    }
}

/// A response without a body.
pub fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

/// Builds a 200 response with the given body.
pub fn whole(content_type: &'static str, bytes: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::full(bytes));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// The maximum ETag length in bytes: `"0x`, sixteen digits, and `"`.
pub(crate) const ETAG_BYTES_MAX: usize = 20;

/// Writes the ETag of a version: its timestamp in upper-case hexadecimal, quoted.
pub(crate) fn write_etag(buffer: &mut [u8; ETAG_BYTES_MAX], time: TxClock) -> &[u8] {
    let digits = (time.0.bit_width() as usize).div_ceil(4).max(1);
    buffer[..3].copy_from_slice(b"\"0x");
    for (i, byte) in buffer[3..3 + digits].iter_mut().rev().enumerate() {
        *byte = b"0123456789ABCDEF"[(time.0 >> (4 * i) & 15) as usize];
    }
    buffer[3 + digits] = b'"';
    &buffer[..digits + 4]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_said_in_three_ways() {
        let mut headers = HeaderMap::new();
        let time = TxClock(0x4_FC23_BE9A_3251);
        put_version(&mut headers, time, time);
        assert_eq!(headers["value-txclock"], "1403130358674001");
        assert_eq!(headers["etag"], "\"0x4FC23BE9A3251\"");
        assert_eq!(headers["last-modified"], "Wed, 18 Jun 2014 22:25:58 GMT");
        put_version(&mut headers, time, TxClock::MAX);
        assert_eq!(headers["last-modified"], "Wed, 18 Jun 2014 22:25:59 GMT");
    }

    #[test]
    fn a_time_past_all_dates_has_no_date_and_does_no_harm() {
        assert!(date_value(DATE_SECONDS_END - 1).is_some());
        assert!(date_value(DATE_SECONDS_END).is_none());
        let mut headers = HeaderMap::new();
        put_version(&mut headers, TxClock::MAX, TxClock::MAX);
        assert!(!headers.contains_key("last-modified"));
    }

    #[test]
    fn the_remembered_date_is_not_given_for_another_second() {
        assert_ne!(date_value(1), date_value(2));
        assert_eq!(date_value(1), date_value(1));
    }

    #[test]
    fn the_dates_of_old_rows_do_not_displace_the_present() {
        let now = date_value(DATE_SECONDS_END - 1).unwrap();
        let _rows = [1, 2, 3].map(date_value);
        assert_eq!(date_value(DATE_SECONDS_END - 1).unwrap().as_bytes().as_ptr(), now.as_bytes().as_ptr());
    }
}
