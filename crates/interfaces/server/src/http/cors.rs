//! Cross-origin resource sharing (CORS) on the data port, as defined in the Fetch standard.
//!
//! Credentials mode is never enabled, so a page must send its token in `Authorization`. This also
//! allows the wildcards in the response headers.

use crate::http::body::Body;
use crate::http::reply::empty;
use crate::http::route::Port;
use http::header::{self, HeaderMap, HeaderValue};
use http::{Response, StatusCode, Uri};

const ANY: HeaderValue = HeaderValue::from_static("*");

/// The origins of the web pages that may use the data port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AllowedOrigins(Vec<String>);

impl AllowedOrigins {
    /// Parses origins such as `https://shop.example` or `http://localhost:5173`.
    ///
    /// # Errors
    ///
    /// Returns the first entry that is not an origin.
    pub fn parse(origins: &[String]) -> Result<AllowedOrigins, &str> {
        origins
            .iter()
            .map(|text| serialise(text).ok_or(&text[..]))
            .collect::<Result<_, _>>()
            .map(AllowedOrigins)
    }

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

/// Returns an origin in the form in which browsers send it (RFC 6454, section 6.2).
fn serialise(text: &str) -> Option<String> {
    let text = text.strip_suffix('/').unwrap_or(text).to_ascii_lowercase();
    let uri: Uri = text.parse().ok()?;
    let (scheme, host) = (uri.scheme_str()?, uri.host().filter(|it| !it.is_empty() && !it.contains('*'))?);
    let port = uri.port_u16().map(|port| format!(":{port}")).unwrap_or_default();
    let is_default = matches!((scheme, &port[..]), ("http", ":80") | ("https", ":443"));
    let without_port = format!("{scheme}://{host}");
    (text == format!("{without_port}{port}")).then_some(if is_default { without_port } else { text })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_has_only_a_scheme_a_host_and_a_port() {
        for (text, origin) in
            [("HTTPS://Shop.example:443/", "https://shop.example"), ("http://[::1]:443", "http://[::1]:443")]
        {
            assert_eq!(serialise(text).as_deref(), Some(origin));
        }
        for text in [
            "",
            "*",
            "null",
            "a:80",
            "http://*.a",
            "http://a/b",
            "http://u@a",
            "http://a:99999",
            "http://a#b",
        ] {
            assert_eq!(serialise(text), None, "{text}");
        }
    }
}
