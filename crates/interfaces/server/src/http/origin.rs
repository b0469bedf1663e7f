//! Protection against cross-site request forgery (CSRF) and DNS rebinding.
//!
//! Any web page can make a visitor's browser send a request to `localhost` or a private network.
//! Forms, images and plain-text requests need no CORS preflight. Browsers report a request's source
//! in `Sec-Fetch-Site` and `Origin`, while other clients send neither header. State-changing
//! browser requests are therefore accepted only from this server's own site, and from the origins
//! that [`cors`](super::cors) allows.
//!
//! A server that listens only on loopback has no users and no TLS, so it is stricter. It also
//! rejects cross-site reads, requests for a hostname that an attacker could control (DNS
//! rebinding), and requests that a proxy forwards from another machine.

use crate::config::{Access, ServerConfig};
use crate::http::headers::{RequestHeaders, clip};
use crate::http::problem::{HttpResult, Kind, Problem};
use crate::http::route::Port;
use http::header::HeaderValue;
use std::net::{IpAddr, SocketAddr};

/// Rejects a request from an unexpected origin. `changes` indicates whether the request may modify
/// state, and `checks_tokens` whether the server requires authentication.
pub(crate) fn check(
    headers: &RequestHeaders<'_>,
    changes: bool,
    port: Port,
    config: &ServerConfig,
    checks_tokens: impl FnOnce() -> bool,
) -> HttpResult<()> {
    let shared = match (port, &config.share_admin_addr) {
        (Port::Admin, Some(admin)) => admin,
        _ => &config.share_http_addr,
    };
    // A page can send an arbitrary `Authorization` header, so the header is meaningful only if the
    // server verifies it.
    let is_private =
        config.access == Access::ThisMachine && (headers.authorization.is_none() || !checks_tokens());
    if is_private {
        check_host(headers.host, shared)?;
        check_proxy(headers)?;
    }
    if config.allowed_origins.allow(port, headers.origin) {
        return Ok(());
    }
    // Allow links from other sites: following a link shows the value to the visitor, but reveals
    // nothing to that site. Frames and `<object>` elements also count as navigation, but are
    // excluded because the embedding page can observe whether they loaded.
    let is_link = headers.fetch_mode.is_some_and(|mode| mode == "navigate")
        && headers.fetch_dest.is_some_and(|destination| destination == "document");
    if changes || (is_private && !is_link) { check_site(headers, shared) } else { Ok(()) }
}

/// Prevents a browser from loading stored values as a page, script or style sheet. On the admin
/// port they would share the console's origin, and could use its token.
pub(crate) fn check_destination(headers: &RequestHeaders<'_>) -> HttpResult<()> {
    if headers.fetch_dest.is_none_or(|destination| destination == "empty") {
        return Ok(());
    }
    Err(Problem::new(
        Kind::CrossSite,
        "A browser cannot open or embed stored values from the admin port. Open the row in the console at /console/, or use \
         the data port. Nothing changed.",
    ))
}

/// Rejects cross-site requests.
fn check_site(headers: &RequestHeaders<'_>, shared: &str) -> HttpResult<()> {
    let own = match (headers.fetch_site.map(HeaderValue::as_bytes), headers.origin) {
        // Prefer `Sec-Fetch-Site`, because the browser knows the original address even if a proxy
        // has rewritten `Host`.
        (Some(site), _) => matches!(site, b"same-origin" | b"none"),
        (None, Some(origin)) => is_of(origin, headers.host) && is_ours(origin, shared),
        (None, None) => true,
    };
    if own {
        return Ok(());
    }
    let origin =
        headers.origin.map_or("another site".into(), |origin| String::from_utf8_lossy(origin.as_bytes()));
    Err(Problem::new(
        Kind::CrossSite,
        format!(
            "Cross-origin requests are not allowed, and this request came from {}. Send it through your \
             backend, or start the server with --allow-origin to open its data port to that origin. \
             Nothing changed.",
            clip(&origin)
        ),
    ))
}

fn check_host(host: Option<&HeaderValue>, shared: &str) -> HttpResult<()> {
    let Some(host) = host.map(|host| String::from_utf8_lossy(host.as_bytes())) else { return Ok(()) };
    if is_own_name(&host, shared) {
        return Ok(());
    }
    Err(Problem::new(
        Kind::UnknownHost,
        format!(
            "This server only accepts local requests, and {} is not a local host name. Use localhost. To \
             serve other machines, start the server with --open. Nothing changed.",
            clip(&host)
        ),
    ))
}

fn check_proxy(headers: &RequestHeaders<'_>) -> HttpResult<()> {
    let clients = headers.forwarded_for.iter().filter_map(|list| list.to_str().ok());
    let Some(other) =
        clients.flat_map(|list| list.split([',', ';'])).map(str::trim).find(|it| !is_loopback(it))
    else {
        return Ok(());
    };
    Err(Problem::new(
        Kind::Forwarded,
        format!(
            "A proxy forwarded this request for {}, but this server only accepts local requests. To serve \
             other machines, start the server with --open. Nothing changed.",
            clip(other)
        ),
    ))
}

/// Whether a client address from `X-Forwarded-For` or `Forwarded` is a loopback address. Some
/// proxies include the port.
fn is_loopback(client: &str) -> bool {
    if let Some((name, value)) = client.split_once('=') {
        return !name.trim().eq_ignore_ascii_case("for") || is_loopback(value.trim().trim_matches('"'));
    }
    let ip = client.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    let ip = ip.or_else(|_| client.parse::<SocketAddr>().map(|addr| addr.ip()));
    ip.is_ok_and(|ip| ip.to_canonical().is_loopback())
}

/// Whether an origin such as `http://localhost:7070` matches the request's host. A page with an
/// opaque origin sends `null`, which never matches.
fn is_of(origin: &HeaderValue, host: Option<&HeaderValue>) -> bool {
    let name = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
    name.zip(host).is_some_and(|((_, name), host)| name.as_bytes().eq_ignore_ascii_case(host.as_bytes()))
}

/// Whether an origin's host is one of this server's names. For HTTPS origins and `localhost`,
/// browsers also send `Sec-Fetch-Site`, which [`check_site`] prefers.
fn is_ours(origin: &HeaderValue, shared: &str) -> bool {
    let host = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
    host.is_some_and(|(_, host)| is_own_name(host, shared))
}

/// Whether `host`, with or without a port, is a name that an attacker cannot point at this server:
/// an IP address, `localhost`, a name without a dot, or the advertised address.
fn is_own_name(host: &str, shared: &str) -> bool {
    let name = without_port(host);
    let number = name.trim_start_matches('[').trim_end_matches(']');
    number.parse::<IpAddr>().is_ok()
        || !name.contains('.')
        || name.to_ascii_lowercase().ends_with(".localhost")
        || name.eq_ignore_ascii_case(without_port(shared))
}

fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|digit| digit.is_ascii_digit()) => name,
        _ => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderMap;

    fn checked(open: bool, changes: bool, pairs: &[(&'static str, &'static str)]) -> Option<Kind> {
        let pair = |(name, value): &(&str, &'static str)| {
            (http::HeaderName::try_from(*name).unwrap(), HeaderValue::from_static(value))
        };
        let map: HeaderMap = pairs.iter().map(pair).collect();
        let access = if open { Access::Everybody } else { Access::ThisMachine };
        let config =
            ServerConfig { access, share_http_addr: "db.example:7070".to_owned(), ..ServerConfig::default() };
        check(&RequestHeaders::pick(&map), changes, Port::Data, &config, || false)
            .err()
            .map(|problem| problem.kind)
    }

    fn passes(pairs: &[(&'static str, &'static str)]) -> bool {
        let results = [false, true].map(|open| checked(open, true, pairs));
        assert_eq!(results[0], results[1], "{pairs:?}");
        results[0].is_none()
    }

    #[test]
    fn programs_and_pages_of_the_server_itself_may_change_things() {
        assert!(passes(&[("host", "localhost:7070")]));
        assert!(passes(&[("host", "Localhost:7070"), ("origin", "http://localhost:7070")]));
        assert!(passes(&[
            ("host", "upstream"),
            ("origin", "https://shop.example"),
            ("sec-fetch-site", "same-origin")
        ]));
        assert!(passes(&[("host", "localhost:7070"), ("sec-fetch-site", "none")]));
    }

    #[test]
    fn pages_of_other_sites_may_not() {
        for origin in ["http://evil.example", "http://localhost:8080", "null", "localhost:7070"] {
            assert!(!passes(&[("host", "localhost:7070"), ("origin", origin)]), "{origin}");
        }
        assert!(!passes(&[("host", "localhost:7070"), ("sec-fetch-site", "cross-site")]));
        assert!(!passes(&[("host", "localhost:7070"), ("sec-fetch-site", "same-site")]));
        assert!(!passes(&[("origin", "http://evil.example")]));
    }

    #[test]
    fn a_foreign_name_that_leads_here_is_another_site() {
        let evil = [("host", "evil.example:7070"), ("origin", "http://evil.example:7070")];
        assert_eq!(checked(true, true, &evil), Some(Kind::CrossSite));
        assert_eq!(checked(false, true, &evil), Some(Kind::UnknownHost));
        for own in ["DB.example:7070", "db.example", "127.0.0.1:7070", "[::1]:7070", "[::1]", "db1:7070"] {
            let (host, origin) = (own.to_owned().leak(), format!("http://{own}").leak());
            assert!(passes(&[("host", host), ("origin", origin)]), "{own}");
        }
    }

    #[test]
    fn a_server_for_this_machine_refuses_reads_from_elsewhere() {
        let rebound = [("host", "evil.example:7070"), ("sec-fetch-site", "same-origin")];
        assert_eq!(checked(false, false, &rebound), Some(Kind::UnknownHost));
        assert_eq!(checked(true, false, &rebound), None);
        let page = [("host", "localhost:7070"), ("sec-fetch-site", "same-site"), ("sec-fetch-mode", "cors")];
        assert_eq!(checked(false, false, &page), Some(Kind::CrossSite));
        assert_eq!(checked(true, false, &page), None);
        let object =
            [("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "navigate"), ("sec-fetch-dest", "object")];
        assert_eq!(checked(false, false, &object), Some(Kind::CrossSite));
        let link = [
            ("sec-fetch-site", "cross-site"),
            ("sec-fetch-mode", "navigate"),
            ("sec-fetch-dest", "document"),
        ];
        assert_eq!(checked(false, false, &link), None);
        assert_eq!(checked(false, true, &link), Some(Kind::CrossSite));
    }

    #[test]
    fn a_token_lifts_these_checks_only_if_the_server_checks_it() {
        let mut map = HeaderMap::new();
        map.insert("host", HeaderValue::from_static("evil.example"));
        map.insert("authorization", HeaderValue::from_static("Bearer x"));
        let (headers, config) = (RequestHeaders::pick(&map), ServerConfig::default());
        let passes = |has_users: bool| check(&headers, false, Port::Admin, &config, || has_users).is_ok();
        assert_eq!((passes(false), passes(true)), (false, true));
    }

    #[test]
    fn a_proxy_may_forward_only_for_clients_on_this_machine() {
        for local in ["127.0.0.1", "::1", "[::1]:5000", "127.0.0.1:4000, ::ffff:127.0.0.1"] {
            assert_eq!(checked(false, false, &[("x-forwarded-for", local)]), None, "{local}");
        }
        for other in ["10.0.0.7", "127.0.0.1, 10.0.0.7", "unknown", ""] {
            let pairs = [("x-forwarded-for", other)];
            assert_eq!(checked(false, false, &pairs), Some(Kind::Forwarded), "{other}");
            assert_eq!(checked(true, false, &pairs), None);
        }
        let forwarded = |value| checked(false, false, &[("forwarded", value)]);
        assert_eq!(forwarded("for=127.0.0.1;proto=https, for=\"[::1]:80\""), None);
        assert_eq!(forwarded("proto=https;For=\"[2001:db8::7]:80\""), Some(Kind::Forwarded));
    }
}
