//! The landing page at `/` on the data port, which shows the server's health, its tables and how to
//! get started. Non-browser clients receive a 404, as for any unknown path.

use http::Response;
use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, HeaderMap, HeaderValue, VARY, X_CONTENT_TYPE_OPTIONS,
};
use skein_cell::Readiness;
use skein_model::access::{Action, TableRef};
use skein_server::View;
use skein_server::http::body::Body;
use skein_server::http::headers::{RequestHeaders, clip};
use skein_server::http::reply::whole;
use std::fmt::Write as _;

/// The maximum number of tables listed.
const TABLES_MAX: usize = 100;

const STYLE: &str = "body{font:16px/1.5 system-ui,sans-serif;max-width:46em;margin:2em auto;padding:0 1em}\
     pre{background:#8882;padding:1em;overflow-x:auto}:root{color-scheme:light dark}";

/// Whether the client is a browser requesting an HTML page.
pub(crate) fn is_wanted(headers: &HeaderMap) -> bool {
    RequestHeaders::pick(headers).wants_pages()
}

/// Renders the page. `host` is the address that the browser used to reach this port.
pub(crate) fn page(view: &View<'_>, host: Option<&HeaderValue>) -> Response<Body> {
    let (data, admin) = (view.server_config().http_addr.port(), view.server_config().admin_addr.port());
    let host = host.and_then(|host| host.to_str().ok()).unwrap_or("localhost");
    // Strip the port, allowing for the colons in an IPv6 address.
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let (rows_at, name) = (escaped(clip(host)), escaped(clip(name)));
    let schema = view.schema();
    let user = view.user();
    let known = schema.tables().filter(|(_, table)| user.knows(TableRef::Table(table.id)));
    let tables: Vec<&str> = known.map(|(name, _)| name).collect();
    let status = match view.readiness() {
        Readiness::Ready => "This server is serving rows.".to_owned(),
        Readiness::NotReady(_) if !user.allows(&Action::Observe) => {
            "This server is not serving rows.".to_owned()
        }
        Readiness::NotReady(why) => format!("This server is not serving rows: {}.", escaped(&why)),
    };
    let mut list = String::new();
    for table in tables.iter().take(TABLES_MAX) {
        // Table names need no escaping, because they contain only letters, digits, _ and $. Writing
        // to a string cannot fail.
        let _ = write!(list, "<li><a href=\"//{rows_at}/{table}?limit=20\">{table}</a></li>");
    }
    match tables.len().checked_sub(TABLES_MAX) {
        None | Some(0) if list.is_empty() => {
            list.push_str("<li>There are no named tables yet, but you can use any table ID.</li>")
        }
        None | Some(0) => {}
        Some(more) => list.push_str(&format!("<li>and {more} more</li>")),
    }
    let row = match tables.first() {
        Some(table) => format!("{rows_at}/{table}/hello"),
        None => format!("{rows_at}/table/0x1?key=hello"),
    };
    let scan = tables.first().map_or("table/0x1", |table| table);
    let body = format!(
        "<!DOCTYPE html><html lang=\"en\"><meta charset=\"utf-8\"><meta name=\"viewport\" \
         content=\"width=device-width\"><title>Skein</title><style>{STYLE}</style><h1>Skein</h1><p>{status}</p><h2>Tables</h2><ul>{list}</ul><h2>Try \
         it</h2><pre>curl -X PUT -d '\"world\"' '{row}'\ncurl '{row}'\ncurl \
         '{rows_at}/{scan}?limit=20'</pre><p>Rows are on port {data}; administration and the <a \
         href=\"//{name}:{admin}/console/\">console</a> are on port {admin}. <a \
         href=\"openapi.json\">openapi.json</a> lists what this port serves; <code>skein status</code> \
         shows the cell's status.</p></html>\n"
    );
    let mut response = whole("text/html; charset=utf-8", body);
    let headers = response.headers_mut();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(VARY, HeaderValue::from_static("Accept"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    let policy = "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'";
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(policy));
    response
}

/// Escapes HTML special characters, which include shell quote characters.
fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\'' => out.push_str("&#39;"),
            c => out.push(c),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_that_a_request_says_becomes_part_of_the_page() {
        assert_eq!(escaped("<a href='x\">&"), "&lt;a href=&#39;x&quot;&gt;&amp;");
    }

    #[test]
    fn browsers_get_a_page_and_programs_do_not() {
        let wanted = |accept: &'static str| {
            is_wanted(&HeaderMap::from_iter([(http::header::ACCEPT, HeaderValue::from_static(accept))]))
        };
        assert!(wanted("text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"));
        assert!(!wanted("*/*") && !wanted("application/json"));
        assert!(!is_wanted(&HeaderMap::new()));
    }
}
