//! Tests of server support for the console: static files, row access on the admin port, and `clip`.
//! The UI tests are in `crates/interfaces/console`.

use crate::support::Server;
use crate::support::locked::Locked;
use crate::support::shared::{Table, problem, problem_saying, solo, written};
use crate::support::wire::ask;
use serde_json::json;

#[test]
fn browsers_are_led_to_the_console_which_needs_no_token() {
    let cell = Locked::new();
    let get = |path, headers: &[(&str, &str)]| ask(&cell.server.admin, "GET", path, headers, b"");
    for reply in [get("/", &[("Accept", "text/html")]), get("/console", &[])] {
        assert_eq!((reply.status, reply.said("location")), (307, "console/"));
    }
    for (path, media) in [("/console/", "text/html"), ("/console/main.js", "text/javascript")] {
        let file = get(path, &[]);
        assert!(file.status == 200 && file.said("content-type").starts_with(media), "{file:?}");
        for rule in ["default-src 'none';", "script-src 'self';", "frame-ancestors 'none'"] {
            assert!(file.said("content-security-policy").contains(rule), "{rule}");
        }
        assert_eq!(get(path, &[("If-None-Match", file.said("etag"))]).status, 304);
        assert_eq!(get(path, &[("If-None-Match", "\"1\"")]).status, 200);
    }
    for path in ["/console/nothing.js", "/console/../Cargo.toml", "/consolemain.js"] {
        problem(&get(path, &[]), 404, "not-found");
    }
    problem(&ask(&cell.server.http, "GET", "/console/", &[], b""), 404, "not-found");
    problem(&get("/table/orders?key=a", &[]), 401, "unauthenticated");
}

#[test]
fn the_admin_port_serves_rows_to_scripts_but_never_as_pages_or_scripts() {
    let table = Table::new();
    let (solo, row) = (&table.solo, table.row("a"));
    written(&solo.admin("PUT", &row, &[("Content-Type", "text/javascript")], "alert(1)"));
    assert_eq!(table.get("a").text(), "alert(1)");
    assert_eq!(solo.admin("GET", &row, &[("Sec-Fetch-Dest", "empty")], "").text(), "alert(1)");
    for destination in ["document", "script", "iframe", "worker", "serviceworker", "style"] {
        let headers = [("Sec-Fetch-Dest", destination), ("Sec-Fetch-Site", "same-origin")];
        for target in [row.as_str(), &table.path(), "/catalog/a", "/catalog"] {
            problem_saying(&solo.admin("GET", target, &headers, ""), 403, "cross-site", "console");
        }
        assert_eq!(solo.ask("GET", &row, &headers, "").status, 200, "the data port serves it");
        assert_eq!(solo.admin("GET", "/admin/status", &headers, "").status, 200);
    }
    problem(&solo.admin("GET", &table.named_row("a"), &[], ""), 404, "not-found");
}

#[test]
fn each_port_takes_changes_from_pages_of_its_own_name() {
    let dir = tempfile::tempdir().unwrap();
    let names = ["--advertise-http-addr", "rows.example:80", "--advertise-admin-addr", "admin.example:80"];
    let server = Server::start(&[&["--solo", "--init"][..], &names].concat(), dir.path());
    let put = |port: &str, name: &str| {
        let origin = format!("http://{name}");
        ask(port, "PUT", "/table/0x1?key=a", &[("Host", name), ("Origin", &origin)], b"1").status
    };
    assert_eq!((put(&server.http, "rows.example"), put(&server.http, "admin.example")), (200, 421));
    assert_eq!((put(&server.admin, "admin.example"), put(&server.admin, "rows.example")), (200, 421));
    let foreign = [("Origin", "http://evil.example")];
    problem(&solo().admin("PUT", "/table/0x1?key=a", &foreign, "1"), 403, "cross-site");
}

#[test]
fn clip_shortens_long_values_on_every_page_and_tells_their_size() {
    let table = Table::new();
    let times = [table.put("a", "123"), table.put("b", "12345"), table.put("c", "\"abcdef\"")];
    let page = table.scan("clip=3&limit=2");
    let beginning = json!({ "contentType": "application/json", "base64": "MTIz" });
    let wanted = json!([
        { "key": "a", "time": times[0], "value": 123 },
        { "key": "b", "time": times[1], "clipped": 5, "value": beginning, "encoded": true },
    ]);
    assert_eq!(page.json(), wanted);
    assert!(page.said("link").contains("&clip=3"), "{page:?}");
    assert_eq!(table.scan("clip=0").json()[2]["clipped"], 8);
    problem_saying(&table.scan("clip=0&keys"), 400, "bad-request", "clip");
    problem_saying(&table.scan("clip=-1"), 400, "bad-request", "clip");
}
