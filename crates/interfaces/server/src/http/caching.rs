//! HTTP caching (RFC 9111): adds the `Cache-Control` and `Vary` headers required on every GET or
//! HEAD response, regardless of the handler.

use crate::http::body::Body;
use http::Response;
use http::header::{CACHE_CONTROL, HeaderValue, VARY};

/// Caches may store the response, but must revalidate it. Without this directive, they would reuse
/// it for a tenth of its age (section 4.2.2), or for their configured default lifetime.
pub(crate) const REVALIDATE: HeaderValue = HeaderValue::from_static("no-cache");

/// Adds caching headers to a response.
///
/// Adds the caching headers to a response. Unless the handler has set another policy, caches must
/// revalidate. The exception is a row at an explicit timestamp, which never changes. In a cell with
/// users, only a private cache may store such a row, because nginx ignores `Authorization` and no
/// cache sees the client certificate.
pub(crate) fn complete(response: &mut Response<Body>, is_row: bool, has_users: impl FnOnce() -> bool) {
    let is_value = is_row && response.status().as_u16() < 400;
    let headers = response.headers_mut();
    if !is_value {
        headers.entry(CACHE_CONTROL).or_insert(REVALIDATE);
    } else if !headers.contains_key(CACHE_CONTROL) && has_users() {
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("private, no-cache"));
    }
    // Combine multiple `Vary` headers, because nginx before 1.23 reads only the last one.
    if headers.keys_len() < headers.len() && headers.get_all(VARY).iter().nth(1).is_some() {
        let lines: Vec<_> = headers.get_all(VARY).iter().map(HeaderValue::as_bytes).collect();
        if let Ok(joined) = HeaderValue::from_bytes(&lines.join(&b", "[..])) {
            headers.insert(VARY, joined);
        }
    }
}
