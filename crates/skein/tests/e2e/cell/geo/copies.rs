//! Tests of the HTTP headers for replicated rows, and of the requests that a read-only copy
//! rejects.

use super::world::{World, ended, eventually};
use crate::support::{HttpResponse, get, http, put, run};
use serde_json::Value;
use std::assert_matches;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

fn problem(response: &HttpResponse) -> (u16, String) {
    let body: Value = serde_json::from_str(&response.body).unwrap_or_default();
    (response.status, body["type"].as_str().unwrap_or_default().replace("urn:skein:problem:", ""))
}

fn is(status: u16, kind: &str) -> (u16, String) {
    (status, kind.to_owned())
}

#[test]
fn a_write_waits_for_its_copies_and_a_read_for_its_write() {
    let world = World::start(&["ams", "nyc", "osl"]);
    world.join();
    let [ams, nyc, osl] = ["ams", "nyc", "osl"].map(|name| world.server(name).http.clone());
    for (path, copies, refusal) in [
        ("/orders/no", "4", is(409, "in-group")),
        ("/orders/no", "rio", is(409, "in-group")),
        ("/orders/no", "all; within=soon", is(400, "bad-request")),
        ("/table/9?key=no", "2", is(409, "in-group")),
    ] {
        assert_eq!(problem(&http(&ams, "PUT", path, &[("Copies", copies)], "1")), refusal, "{copies}");
        assert_eq!(get(&ams, path).status, 404);
    }
    let outside = http(&ams, "PUT", "/notes/no", &[("Copies", "2")], "1").body;
    assert!(outside.contains(r#""The row \"no\" of table notes is not in a replication group"#), "{outside}");

    world.cut("osl");
    let batch = r#"[{"table":"orders","key":"a","op":"update","value":1},{"table":"carts","key":"a","op":"update","value":1}]"#;
    for (method, path, body, seen) in [
        ("POST", "/batch-write", batch, "1"),
        ("PATCH", "/orders/a?add=1", "", "2"),
        ("DELETE", "/orders/a", "", ""),
        ("POST", "/orders/a", "3", "3"),
    ] {
        let written = http(&ams, method, path, &[("Copies", "quorum; within=50s")], body);
        let copies = written.header("copies").unwrap_or_default();
        assert!(written.status == 200 && copies.starts_with("ams=written, nyc=written, osl="), "{written:?}");
        let read = get(&nyc, "/orders/a");
        assert_eq!(if read.status == 404 { "" } else { &read.body }, seen);
        assert_eq!(read.header("origin-txclock").unwrap(), written.header("origin-txclock").unwrap());
        assert_ne!(read.header("cell").unwrap(), written.header("cell").unwrap());
    }
    let write = |copies| http(&ams, "PUT", "/orders/b", &[("Copies", copies), ("Transaction-ID", "b1")], "4");
    let origin = write("nyc; within=50s").header("origin-txclock").unwrap();
    eventually("osl counts as unreachable", || {
        let again = write("all; within=300ms");
        assert_eq!((again.status, again.header("origin-txclock")), (202, Some(origin.clone())));
        again.header("copies").unwrap() == "ams=written, nyc=written, osl=unreachable"
    });

    // For a row outside any replication group, `After` can wait for a local write, but not for a
    // write from another cell.
    for path in ["/notes/b", "/notes"] {
        let after = |cell: &str| http(cell, "GET", path, &[("After", &origin)], "");
        assert_eq!(problem(&after(&nyc)), is(409, "in-group"));
        assert_matches!(after(&ams).status, 200 | 404);
    }

    let reads = [
        ("GET", "/orders/b", ""),
        ("GET", "/orders?prefix=b", ""),
        ("POST", "/batch-read", r#"[{"table":"orders","key":"b"}]"#),
    ];
    let read = |(method, path, body): (&str, &str, &str), within: &str| {
        let headers = [("After", &format!("{origin}; within={within}")[..]), ("Cache-Control", "max-age=60")];
        http(&osl, method, path, &headers, body)
    };
    for request in reads.into_iter().chain([("GET", "/orders?watch", "")]) {
        assert_eq!(problem(&read(request, "50ms")), is(504, "behind"), "{request:?}");
    }
    world.mend("osl");
    for request in reads {
        let response = read(request, "50s");
        assert!(response.body == "4" || response.body.contains("\"value\":4"), "{response:?}");
    }
    assert_eq!(write("all; within=50s").status, 200);
    let lag = http(&osl, "GET", "/orders/b", &[("Prefer", "lag")], "").header("cell-lag");
    assert!(lag.unwrap().ends_with("ms"));
}

#[test]
fn a_copy_serves_nothing_before_it_is_complete_and_takes_no_writes() {
    let world = World::start(&["ams", "osl"]);
    let [ams, osl] = ["ams", "osl"].map(|name| world.server(name).http.clone());
    let before = put(&ams, "/orders/a", "1");
    let idle = http(&ams, "PUT", "/orders/idle", &[("Expires-In", "1h idle")], "1");
    assert_eq!((idle.status, idle.header("cell")), (200, None));
    world.cut("osl");
    ended(0, &world.apply(&world.document()));
    for (method, path, body) in [
        ("GET", "/orders/a", ""),
        ("GET", "/orders", ""),
        ("GET", "/orders?count", ""),
        ("GET", "/orders?watch", ""),
        ("POST", "/batch-read", r#"[{"table":"carts","key":"a"},{"table":"orders","key":"a"}]"#),
    ] {
        let response = http(&osl, method, path, &[], body);
        assert_eq!(problem(&response), is(503, "filling"), "{path}");
        assert!(
            response.header("retry-after").is_some() && response.body.contains("\"rows\":0"),
            "{response:?}"
        );
    }
    assert_eq!(get(&osl, "/carts/a").status, 404);
    world.mend("osl");
    world.wait_until_linked();
    assert_eq!(get(&osl, "/orders/idle").body, "1");
    assert!(get(&osl, "/orders/a").header("origin-txclock").unwrap().starts_with(&format!("{before}@")));

    let refusal = http(&osl, "PUT", "/orders/a", &[], "2");
    assert_eq!(problem(&refusal), is(409, "written-elsewhere"));
    let refusal: Value = serde_json::from_str(&refusal.body).unwrap();
    assert!(refusal["writer"] == "ams" && refusal["at"][0].as_str().unwrap().starts_with("http://"));
    assert_eq!(problem(&http(&osl, "DELETE", "/orders?prefix=none", &[], "")), is(409, "written-elsewhere"));
    let rewind = http(
        &world.server("osl").admin,
        "POST",
        &format!("/admin/tables/orders/rewind?to={before}"),
        &[],
        "",
    );
    assert_eq!(problem(&rewind), is(409, "written-elsewhere"));
    let file = world.dir("rows.ndjson");
    std::fs::write(&file, "{\"id\":\"x\"}\n").unwrap();
    let url = world.server("osl").url();
    let import = run(&["import", "orders", file.to_str().unwrap(), "--key", "id", "--url", &url]);
    assert!(ended(1, &import).contains("written-elsewhere"));

    // Where all cells write, only unconditional writes and bulk deletions are accepted.
    put(&ams, "/carts/k", "1");
    eventually("it arrives", || get(&osl, "/carts/k").status == 200);
    let etag = get(&osl, "/carts/k").header("etag").unwrap();
    let written = http(&ams, "PUT", "/carts/k", &[("Copies", "all; within=50s")], "2");
    assert_eq!(problem(&http(&osl, "PUT", "/carts/k", &[("If-Match", &etag)], "3")), is(409, "in-group"));
    let [time, cell] = ["value-txclock", "cell"].map(|name| written.header(name).unwrap());
    let headers = [("Condition-TxClock", &time[..]), ("Cell", &cell)];
    assert_eq!(problem(&http(&osl, "PUT", "/carts/k", &headers, "3")), is(412, "other-cell"));
    assert_eq!(get(&osl, "/carts/k").body, "2");
    assert_eq!(problem(&http(&ams, "PUT", "/carts/k", &headers, "3")), is(409, "in-group"));
    assert_eq!(problem(&http(&ams, "PATCH", "/carts/k?add=1", &[], "")), is(409, "in-group"));
    assert_eq!(http(&ams, "DELETE", "/carts?prefix=k", &[], "").body, "{\"rows\":1,\"more\":false}\n");
}

#[test]
fn watches_and_history_in_a_replica_report_skipped_versions() {
    let world = World::start(&["ams", "osl"]);
    let (ams, osl) = (world.server("ams"), world.server("osl"));
    world.join();
    let since = get(&osl.http, "/orders").header("read-txclock").unwrap();
    let mut watch = TcpStream::connect(&osl.http).unwrap();
    watch.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    write!(watch, "GET /orders?watch&since={since} HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
    let mut lines = BufReader::new(watch).lines().map(Result::unwrap).take(1000);
    assert!(lines.next().unwrap().contains(" 200 "));
    // The writer does not index what it writes outside the group, so the replica needs a full sync.
    ended(0, &world.group("ams", &["remove", "shop", "--yes"]));
    for state in ["1", "2"] {
        put(&ams.http, "/orders/a", state);
    }
    world.join();
    let line = lines.find(|line| line.contains("\"cut\"") || line.contains("\"key\"")).unwrap();
    assert!(line.starts_with(r#"{"cut":"gone","detail":"Replication skipped"#), "{line}");
    world.become_equal();
    for query in [format!("watch&since={since}"), "pick=between".to_owned()] {
        assert_eq!(problem(&get(&osl.http, &format!("/orders?{query}"))), is(410, "history-gone"));
    }
    assert_eq!(get(&ams.http, "/orders?pick=between").status, 200);
}
