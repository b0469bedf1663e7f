//! The value of `--allow-origin`.

use http::Uri;

/// The origins of the web pages that may use the data port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AllowedOrigins(pub(crate) Vec<String>);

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
}

/// Returns an origin in the form in which browsers send it (RFC 6454, section 6.2).
fn serialise(text: &str) -> Option<String> {
    let text = text.trim_suffix('/').to_ascii_lowercase();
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
