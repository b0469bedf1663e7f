//! Cross-origin resource sharing (CORS) on the data port, as defined in the Fetch standard.
//!
//! Credentials mode is never enabled, so a page must send its token in `Authorization`. This also
//! allows the wildcards in the response headers.

use crate::config::AllowedOrigins;
use crate::http::body::Body;
use crate::http::reply::empty;
use crate::http::route::Port;
use http::header::{self, HeaderMap, HeaderValue};
use http::{Response, StatusCode};

const ANY: HeaderValue = HeaderValue::from_static("*");

impl AllowedOrigins {
    /// Whether a request with this `Origin` header is allowed on this port.
    pub(crate) fn allow(&self, port: Port, origin: Option<&HeaderValue>) -> bool {
        port == Port::Data && origin.is_some_and(|origin| self.0.iter().any(|allowed| origin == allowed))
    }

    /// Adds the headers that let an allowed page read a response.
    pub(crate) fn complete(&self, port: Port, request: &HeaderMap, response: &mut HeaderMap) {
        if self.0.is_empty() || port != Port::Data {
            return;
        }
        // A cache must not serve a response without these headers to a page that needs them.
        response.append(header::VARY, HeaderValue::from_static("Origin"));
        if let Some(origin) = request.get(header::ORIGIN).filter(|it| self.allow(port, Some(it))) {
            response.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone());
            response.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, ANY);
        }
    }
}

/// The response to a preflight request. It does not depend on the path, so that the page can read
/// the error that the actual request returns.
pub(crate) fn preflight() -> Response<Body> {
    let mut response = empty(StatusCode::NO_CONTENT);
    let headers = response.headers_mut();
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, ANY);
    // The wildcard does not cover `Authorization`.
    headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static("Authorization, *"));
    headers.insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("7200"));
    response
}
