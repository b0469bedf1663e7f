//! Tests of values that expire.

use crate::support::clock::Clock;
use crate::support::shared::{Table, problem, problem_saying, written};
use crate::support::wire::ask;
use crate::support::{Server, run, said, within};
use serde_json::json;
use std::assert_matches;
use std::thread::sleep;
use std::time::{Duration, Instant};

#[test]
fn an_expired_row_is_gone_for_reads_scans_and_conditions_alike() {
    let table = Table::new();
    table.put("b", "1");
    let time = written(&table.ask("PUT", "a", &[("Expires-In", "2")], "1"));
    let fresh = table.get("a");
    assert_matches!(fresh.number("expires-in"), 1 | 2, "{fresh:?}");
    assert_eq!(table.ask("POST", "a", &[], "2").status, 409);
    assert_eq!(table.scan("").json().as_array().unwrap().len(), 2);

    let began = Instant::now();
    let gone = loop {
        let read = table.get("a");
        if read.status == 404 {
            break read;
        }
        assert!(read.number("read-txclock") < time + 2_000_000, "{read:?}");
        assert!(began.elapsed() < Duration::from_secs(60), "the row never expires");
        sleep(Duration::from_millis(5));
    };
    problem(&gone, 404, "row-not-found");
    assert_eq!(table.scan("").json().as_array().unwrap().len(), 1);
    assert_eq!(table.scan("count").json()["count"], 1);
    // Reads at earlier timestamps are unaffected.
    let past = table.ask("GET", "a", &[("Read-TxClock", &(time + 1).to_string())], "");
    assert_eq!((past.status, past.text()), (200, "1"));
    assert_eq!(table.ask("PUT", "a", &[("If-Match", "*")], "2").status, 412);
    assert_eq!(table.ask("POST", "a", &[], "2").status, 200, "the key is free again");
    assert_eq!(table.get("a").header("expires-in"), None);
}

#[test]
fn a_span_that_nobody_can_mean_is_refused() {
    let table = Table::new();
    for span in ["", "soon", "-1", "0", "1.5", "30m often", "9999999999999"] {
        problem_saying(
            &table.ask("PUT", "a", &[("Expires-In", span)], "1"),
            400,
            "bad-request",
            "Expires-In",
        );
    }
    for span in ["1800", "30m", "30m idle", "1h", "never"] {
        written(&table.ask("PUT", "a", &[("Expires-In", span)], "1"));
    }
}

#[test]
fn a_session_lasts_while_it_is_used_and_watchers_see_its_end() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(&["--solo", "--init"], dir.path());
    let schema = b"table sessions { id: 0x1000; expire: 2s idle; };";
    assert_eq!(ask(&server.admin, "PUT", "/admin/schema", &[], schema).status, 200);
    let send = |method: &str, target: &str, body: &[u8]| ask(&server.http, method, target, &[], body);
    let time = written(&send("PUT", "/sessions/used", b"{\"user\": \"ann\"}"));
    written(&send("PUT", "/sessions/left", b"{\"user\": \"bob\"}"));
    let until = Instant::now() + Duration::from_secs(5);
    while Instant::now() < until {
        assert_eq!(send("GET", "/sessions/used", b"").status, 200);
        sleep(Duration::from_millis(200));
    }
    assert_eq!(send("GET", "/sessions/left", b"").status, 404);
    // Like a deletion, an expiry creates a version, so it is visible to watchers.
    let changes = send("GET", &format!("/sessions?since={time}&pick=between"), b"");
    let ends = |key: &str| {
        let list = changes.json();
        list.as_array().unwrap().iter().filter(|it| it["key"] == key && it["value"].is_null()).count()
    };
    assert_eq!((ends("left"), ends("used")), (1, 0), "{changes:?}");
}

#[test]
fn a_rejected_write_to_a_row_with_a_ttl_does_not_stop_the_clock() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::solo(dir.path());
    let send = |method| ask(&server.http, method, "/table/0x1?key=lock", &[("Expires-In", "1h")], b"1");
    assert_eq!([send("POST").status, send("POST").status], [200, 409]);
    let read = || ask(&server.http, "GET", "/table/0x1?key=lock", &[], b"").number("read-txclock");
    let first = read();
    within(|| (first + 100_000 < read()).then_some(()));
}

#[test]
fn every_read_by_key_extends_a_sliding_ttl_without_a_new_version() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::solo(dir.path());
    let schema = "table s { id: 1; expire: 1h idle; }; table m { id: 2; keep: memory; size: 1MiB; };";
    assert_eq!(ask(&server.admin, "PUT", "/admin/schema", &[], schema.as_bytes()).status, 200);
    let app = b"export function look(key, db) { return db.get('s', key) }";
    assert!(ask(&server.admin, "PUT", "/admin/apps/a", &[], app).status < 300);
    let send = |method, target: &str, headers: &[(&str, &str)], body: &str| {
        ask(&server.http, method, target, headers, body.as_bytes())
    };
    // Write rows with only ten minutes left of a one-hour sliding TTL, so that the next read must
    // extend it.
    let end = send("GET", "/s/none", &[], "").number("read-txclock") + 600_000_000;
    let put = |row: &str| written(&send("PUT", row, &[("Expires-In", &format!("1h idle until {end}"))], "1"));
    let keys = ["app", "batch", "get", "head", "recent", "snapshot", "unused"];
    let times = keys.map(|key| put(&format!("/s/{key}")));
    let now = send("GET", "/s", &[], "").number("read-txclock");
    for reply in [
        send("POST", "/a@look", &[], r#""app""#),
        send("POST", "/batch-read", &[], r#"[{"table": "s", "key": "batch"}]"#),
        send("GET", "/s/get", &[], ""),
        send("HEAD", "/s/head", &[], ""),
        send("GET", "/s/recent", &[("Cache-Control", "max-age=1")], ""),
        send("GET", &format!("/s/snapshot?at={now}"), &[], ""),
    ] {
        assert_eq!(reply.status, 200, "{reply:?}");
    }
    let versions = send("GET", "/s?pick=between", &[], "").json();
    assert_eq!(versions.as_array().unwrap().len(), keys.len(), "{versions}");
    for ((key, time), row) in keys.iter().zip(times).zip(versions.as_array().unwrap()) {
        assert_eq!((&row["time"], &row["idle"]), (&json!(time), &json!(3600)));
        assert_eq!(now + 5_400_000_000 <= row["expires"].as_u64().unwrap(), *key != "unused", "{row}");
    }
    // A transaction that began before the TTL extensions does not conflict with them.
    written(&send("PUT", "/s/get", &[("Condition-TxClock", &now.to_string())], "2"));
    let time = put("/m/a");
    let read = send("GET", "/m/a", &[], "");
    assert!(read.number("value-txclock") == time && 5400 <= read.number("expires-in"), "{read:?}");
}

#[test]
fn a_counter_keeps_the_ttl_of_its_creation() {
    let table = Table::new();
    let add = || {
        table.solo.ask(
            "PATCH",
            &format!("{}&add=1&max=2", table.row("n")),
            &[("Expires-In", "1h if-new")],
            "",
        )
    };
    let created = add().number("value-txclock");
    assert_eq!([add().status, add().status], [200, 409]);
    assert_eq!(table.scan("").json()[0]["expires"], created + 3_600_000_000);
}

#[test]
fn a_read_only_table_does_not_stop_the_repair_of_the_others() {
    let (Some(clock), dir) = (Clock::new("+0"), tempfile::tempdir().unwrap()) else { return };
    let server = clock.start(&["--solo", "--init"], dir.path());
    let command = |words: &[&str]| run(&[words, &["--url", &server.admin_url()]].concat());
    for table in ["a", "b"] {
        assert!(command(&["table", "create", table, "--ttl", "30d"]).status.success());
        written(&ask(&server.http, "PUT", &format!("/{table}/k"), &[], b"1"));
    }
    assert!(command(&["table", "set", "a", "--writes", "no"]).status.success());
    let get = |target| ask(&server.http, "GET", target, &[], b"");
    clock.step("+60d", &server);
    within(|| (get("/b?pick=between&count").json()["count"] == 2).then_some(()));
    clock.step("+0", &server);
    let output = within(|| Some(command(&["rewind", "--expired"])).filter(|it| !it.status.success()));
    assert!(said(&output).contains("cannot rewind table a"), "{}", said(&output));
    assert_eq!([get("/a/k").status, get("/b/k").status], [404, 200]);
}

#[test]
fn rows_that_a_bulk_deletion_would_have_deleted_are_not_restored() {
    let (Some(clock), dir) = (Clock::new("+0"), tempfile::tempdir().unwrap()) else { return };
    let server = clock.start(&["--solo", "--init"], dir.path());
    let send = |method, target: &str, body: &str| {
        let reply = ask(&server.admin, method, target, &[], body.as_bytes());
        assert!(reply.status < 300, "{reply:?}");
        reply
    };
    let tables = ["emptied", "range", "rewound", "untouched"];
    let first_writes = tables.map(|table| {
        send("PUT", &format!("/admin/tables/{table}"), r#"{"expire":"30d"}"#);
        send("DELETE", &format!("/table/{table}?prefix="), "");
        ["a", "b"].map(|key| written(&send("PUT", &format!("/table/{table}?key={key}"), "1")))[0]
    });
    clock.step("+60d", &server);
    let versions = |table| send("GET", &format!("/table/{table}?pick=between&count"), "").json();
    within(|| tables.iter().all(|table| versions(table)["count"] == 4).then_some(()));
    send("DELETE", "/admin/tables/emptied/rows", "");
    send("DELETE", "/table/range?prefix=a", "");
    send("POST", &format!("/admin/tables/rewound/rewind?to={}", first_writes[2]), "");
    clock.step("+0", &server);
    within(|| send("GET", "/admin/status", "").text().contains("rewind --expired").then_some(()));
    assert!(run(&["rewind", "--expired", "--url", &server.admin_url()]).status.success());
    let keys = tables.map(|table| {
        let rows = send("GET", &format!("/table/{table}?keys"), "").json();
        rows.as_array().unwrap().iter().map(|row| row["key"].as_str().unwrap()).collect::<String>()
    });
    assert_eq!(keys, ["", "b", "a", "ab"]);
}

#[test]
fn one_command_restores_the_rows_that_a_wrong_clock_has_expired() {
    let (Some(clock), dir) = (Clock::new("+0"), tempfile::tempdir().unwrap()) else { return };
    let server = clock.start(&["--solo", "--init"], dir.path());
    let send = |method, key: &str, ttl: &str| {
        let headers = [("Expires-In", ttl)];
        ask(
            &server.http,
            method,
            &format!("/table/0x1?key={key}"),
            &headers[..usize::from(!ttl.is_empty())],
            b"1",
        )
    };
    for (key, ttl) in
        [("cart", "30d"), ("session", "1h idle"), ("due", "1"), ("deleted", "30d"), ("rewritten", "30d")]
    {
        written(&send("PUT", key, ttl));
    }
    written(&send("PUT", "patched", "61d"));
    written(&send("PUT", "survivor", "63d"));
    let unique =
        |key: &str| ask(&server.http, "PUT", &format!("/u/{key}"), &[("Expires-In", "1d")], br#"{"e":1}"#);
    let schema = b"table u { id: 2; unique: e; }; table t { id: 1; };";
    assert_eq!(ask(&server.admin, "PUT", "/admin/schema", &[], schema).status, 200);
    within(|| (unique("old").status == 200).then_some(()));
    within(|| (send("GET", "due", "").status == 404).then_some(()));
    clock.step("+60d", &server);
    let get = |target| ask(&server.http, "GET", target, &[], b"").json();
    within(|| (get("/table/0x1?pick=between&count")["count"] == 12).then_some(()));
    assert_eq!(ask(&server.http, "PATCH", "/t/patched?add=1", &[], b"").text(), "2");
    clock.step("+62d", &server);
    within(|| (get("/table/0x1?pick=between&count")["count"] == 14).then_some(()));
    clock.step("+0", &server);
    within(|| (unique("new").status == 200).then_some(()));
    written(&send("DELETE", "deleted", ""));
    let rewritten = written(&send("PUT", "rewritten", "never"));
    within(|| {
        ask(&server.admin, "GET", "/admin/status", &[], b"")
            .text()
            .contains("skein rewind --expired")
            .then_some(())
    });
    let rewind = || run(&["rewind", "--expired", "--url", &server.admin_url()]);
    let output = rewind();
    let names_the_duplicate =
        said(&output).contains("4 rows") && said(&output).contains("cannot restore u/old");
    assert!(!output.status.success() && names_the_duplicate, "{}", said(&output));
    written(&ask(&server.http, "DELETE", "/u/new", &[], b""));
    for rows in ["1 row", "0 rows"] {
        let output = rewind();
        assert!(output.status.success() && said(&output).contains(rows), "{}", said(&output));
    }
    let rows = get("/table/0x1");
    assert_eq!(
        rows.as_array().unwrap().iter().map(|row| &row["key"]).collect::<Vec<_>>(),
        ["cart", "patched", "rewritten", "session", "survivor"]
    );
    assert_eq!(
        (&rows[1]["value"], &rows[2]["time"], &rows[3]["idle"]),
        (&json!(2), &json!(rewritten), &json!(3600))
    );
    for (key, days) in [("cart", 30), ("patched", 61), ("survivor", 63)] {
        let left = send("GET", key, "").number("expires-in");
        assert!((days * 86_400 - 600..=days * 86_400).contains(&left), "{key}: {left}");
    }
}
