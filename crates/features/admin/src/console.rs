//! Serves the web console's files under `/console/` on the admin port. They are the same for every
//! cell, so they require no authentication. The page sends its token with each API request.

use crate::welcome;
use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, ETAG, HOST, HeaderMap, HeaderValue, IF_NONE_MATCH, LOCATION,
    REFERRER_POLICY, VARY, X_CONTENT_TYPE_OPTIONS,
};
use http::{Response, StatusCode};
use skein_server::http::body::Body;
use skein_server::http::reply::{TEXT, empty, whole};
use skein_server::route::Port;
use skein_server::{ServerConfig, View};

/// The Content Security Policy: the page loads nothing from other hosts, runs no inline scripts,
/// and cannot be embedded in a frame. Previews of stored images and video use `blob:` URLs.
const POLICY: &str = "default-src 'none'; script-src 'self'; connect-src 'self'; style-src 'self'; \
     img-src 'self' blob:; media-src blob:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Serves browser pages: the console on the admin port, and the landing page on the data port.
pub(crate) fn page(view: &View<'_>, port: Port, path: &str, headers: &HeaderMap) -> Option<Response<Body>> {
    let is_start = path == "/" && welcome::is_wanted(headers);
    match port {
        Port::Admin if is_start => Some(redirect()),
        Port::Admin => get(view.server_config(), path, &Vec::from_iter(headers.get_all(IF_NONE_MATCH))),
        Port::Data => is_start.then(|| welcome::page(view, headers.get(HOST))),
    }
}

/// Handles a GET request if the path belongs to the console. `known` holds the `If-None-Match`
/// values.
fn get(config: &ServerConfig, path: &str, known: &[&HeaderValue]) -> Option<Response<Body>> {
    let name = match path.strip_prefix("/console")? {
        "" => return Some(redirect()),
        "/" => "index.html",
        rest => rest.strip_prefix('/')?,
    };
    let (_, bytes) = config.console.iter().find(|(it, _)| *it == name)?;
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    let tag = format!("\"{:x}\"", u64::from_be_bytes(*digest.as_ref().first_chunk()?));
    let is_known = known.iter().any(|list| list.to_str().is_ok_and(|list| list.contains(&tag)));
    let mut response =
        if is_known { empty(StatusCode::NOT_MODIFIED) } else { whole(media_type(name), *bytes) };
    let headers = response.headers_mut();
    headers.insert(ETAG, HeaderValue::try_from(tag).ok()?);
    // Require revalidation, so that the browser does not mix JavaScript modules from different
    // releases after an upgrade.
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    Some(response)
}

/// Redirects `/` or `/console` to the console. The location is relative, so it also works behind a
/// proxy with a path prefix.
fn redirect() -> Response<Body> {
    let mut response = empty(StatusCode::TEMPORARY_REDIRECT);
    response.headers_mut().insert(LOCATION, HeaderValue::from_static("console/"));
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
    response
}

fn media_type(name: &str) -> &'static str {
    match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => TEXT,
    }
}
