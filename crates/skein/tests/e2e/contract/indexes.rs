//! Tests of indexes on a single server.

use crate::support::shared::{problem, problem_saying, written};
use crate::support::wire::{Connection, Reply, ask, head};
use crate::support::{Server, run, said, within};
use serde_json::{Value, json};

struct Shop {
    server: Server,
    _dir: tempfile::TempDir,
}

impl Shop {
    /// Starts a server with the table `t` and a 1 MiB limit on log entries.
    fn new(settings: &[&str]) -> Shop {
        let dir = tempfile::tempdir().unwrap();
        let shop = Shop {
            server: Server::start(&["--solo", "--init", "--log-segment", "1MiB"], dir.path()),
            _dir: dir,
        };
        shop.table(&[&["create", "t"], settings].concat());
        shop
    }

    fn table(&self, words: &[&str]) -> String {
        let output = run(&[&["table"], words, &["--url", &self.server.admin_url()]].concat());
        assert!(output.status.success(), "{}", said(&output));
        said(&output)
    }

    fn ask(&self, method: &str, target: &str, body: Value) -> Reply {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        ask(&self.server.http, method, target, &[], body.as_bytes())
    }

    fn put(&self, key: &str, value: Value) -> Reply {
        self.ask("PUT", &format!("/t/{key}"), value)
    }

    fn get(&self, query: &str) -> Reply {
        self.ask("GET", &format!("/t?{query}"), Value::Null)
    }

    /// The keys that a query finds, across all pages.
    fn keys(&self, query: &str) -> String {
        let page = self.get(query);
        assert_eq!(page.status, 200, "{query}: {page:?}");
        let rows = page.json();
        let keys: String = rows.as_array().unwrap().iter().map(|row| row["key"].as_str().unwrap()).collect();
        let next = page.header("link").map(|link| self.keys(link.split(['?', '>']).nth(1).unwrap()));
        keys + &next.unwrap_or_default()
    }
}

#[test]
fn a_query_finds_rows_by_value_by_range_and_by_elements() {
    let shop = Shop::new(&["--index", "n", "--index", "tag=/more/tags"]);
    let members =
        [json!(10), json!(9.5), json!("10"), json!(-1), json!(true), json!(10.0), json!("a b"), json!(null)];
    for (key, n) in ('a'..).zip(members) {
        written(&shop.put(&key.to_string(), json!({"n": n})));
    }
    written(&shop.put("x", json!({"more": {"tags": ["red", "big", "red"]}})));
    written(&shop.put("y", json!({"more": {"tags": "red"}})));
    written(&ask(&shop.server.http, "PUT", "/t/z", &[("Content-Type", "text/plain")], b"n = 10"));
    for (query, keys) in [
        ("by=n", "edbafcg"),
        ("by=n&is=1e1", "af"),
        ("by=n&is=%2210%22", "c"),
        ("by=n&is=a+b", "g"),
        ("by=n&from=0", "baf"),
        ("by=n&from=-1&to=10", "db"),
        ("by=n&from=10&to=0", ""),
        ("by=n&to=b&reverse", "gc"),
        ("by=n&reverse&keys", "gcfabde"),
        ("by=tag&is=red", "xy"),
        ("by=tag&is=red&is=big", "x"),
        ("by=tag", "xxy"),
    ] {
        for paging in ["", "&limit=1", "&limit=3"] {
            assert_eq!(shop.keys(&format!("{query}{paging}")), keys, "{query}{paging}");
        }
        assert_eq!(shop.get(&format!("{query}&count")).json()["count"], keys.len(), "{query}");
    }
    assert_eq!(shop.get("by=n&is=9.5").json()[0]["value"], json!({"n": 9.5}));
    problem_saying(&shop.get("by=m"), 404, "index-not-found", "it has n, tag");
    for bad in ["by=n&is=null", "by=n&is=1&to=2", "by=n&end=a", "is=1", "by=n&watch", "by=n&from=1&to=b"] {
        problem(&shop.get(bad), 400, "bad-request");
    }
}

#[test]
fn an_index_follows_every_kind_of_write_and_has_a_past() {
    let shop = Shop::new(&["--index", "n"]);
    let times = ["a", "b", "c", "d"].map(|key| written(&shop.put(key, json!({"n": 1}))));
    shop.ask("PATCH", "/t/a?add=1&at=/n", Value::Null);
    shop.ask("PATCH", "/t/b", json!({"other": 1}));
    shop.ask("DELETE", "/t/c", Value::Null);
    written(&shop.ask(
        "POST",
        "/batch-write",
        json!([{"table": "t", "key": "d", "op": "merge", "value": {"n": [1, 2]}}]),
    ));
    assert_eq!([shop.keys("by=n&is=1"), shop.keys("by=n&is=2")], ["bd", "ad"]);
    assert_eq!(shop.keys(&format!("by=n&is=1&until={}", times[2])), "abc");
    let target = format!("/t?by=n&until={}", times[2]);
    let twice = ask(&shop.server.http, "GET", &target, &[("Read-TxClock", &times[1].to_string())], b"");
    problem_saying(&twice, 400, "bad-request", "different timestamps");
    problem(&shop.put("e", json!({"n": Vec::from_iter(0..1001)})), 413, "too-large");
    written(&ask(&shop.server.http, "PUT", "/t/e", &[("Expires-In", "1")], b"{\"n\":3}"));
    within(|| shop.keys("by=n&is=3").is_empty().then_some(()));

    shop.table(&["drop", "t", "--yes"]);
    shop.table(&["restore", "t"]);
    within(|| (shop.get("by=n").status == 200).then_some(()));
    assert_eq!(shop.keys("by=n"), "bdad");
    shop.table(&["empty", "t", "--yes"]);
    written(&shop.put("a", json!({"n": 2})));
    assert_eq!(shop.keys("by=n"), "a");
}

#[test]
fn a_new_index_gets_the_old_rows_but_not_their_past() {
    let shop = Shop::new(&[]);
    let row = |n| json!({"table": "t", "key": format!("{n:04}"), "op": "update", "value": {"n": n % 1000}});
    let before = written(&shop.ask("POST", "/batch-write", (0..3000).map(row).collect()));
    written(&shop.put("many", json!({"n": Vec::from_iter(0..1001)})));
    shop.table(&["set", "t", "--index", "n"]);
    within(|| shop.table(&["list"]).contains("too many elements is changed: \"many\"").then_some(()));
    problem(&shop.get("by=n&is=7"), 503, "index-building");
    written(&shop.put("many", json!({"n": 7})));
    within(|| (shop.get("by=n&is=7").status == 200).then_some(()));
    assert_eq!(shop.keys("by=n&is=7"), "000710072007many");
    problem(&shop.get(&format!("by=n&is=7&until={before}")), 410, "history-gone");

    shop.table(&["set", "t", "--index", "n=default"]);
    problem(&shop.get("by=n"), 404, "index-not-found");
    written(&shop.put("0007", json!({"n": 8})));
    written(&shop.put("0008", json!({"n": 7})));
    shop.table(&["set", "t", "--index", "n"]);
    within(|| (shop.get("by=n&is=7").status == 200).then_some(()));
    assert_eq!(shop.keys("by=n&is=7"), "000810072007many");
}

#[test]
fn a_unique_index_lists_old_duplicates_and_refuses_new_ones() {
    let shop = Shop::new(&[]);
    for (key, mail) in [("a", "x"), ("b", "y"), ("c", "x")] {
        written(&shop.put(key, json!({"mail": mail})));
    }
    let lasting = || ask(&shop.server.http, "PUT", "/t/a", &[("Expires-In", "1h")], b"{\"mail\":\"x\"}");
    written(&lasting());
    assert!(shop.table(&["set", "t", "--unique", "mail"]).contains("the index mail "));
    written(&lasting());
    within(|| shop.get("by=mail").text().contains(r#"\"a\" and \"c\""#).then_some(()));
    problem(&shop.get("by=mail"), 503, "index-building");
    assert!(shop.table(&["list"]).contains("\"a\" and \"c\""));
    let status = || ask(&shop.server.admin, "GET", "/admin/status", &[], b"").text().to_owned();
    within(|| status().contains("index-stuck").then_some(()));
    written(&shop.put("c", json!({})));
    within(|| (shop.get("by=mail").status == 200 && !status().contains("index-stuck")).then_some(()));

    problem(&shop.put("c", json!({"mail": "x"})), 409, "duplicate");
    problem(&shop.ask("PATCH", "/t/b", json!({"mail": "x"})), 409, "duplicate");
    written(&shop.put("a", json!({"mail": "x", "again": true})));
    let batch = |rows: [(&str, &str); 2]| {
        let op = |(key, mail)| json!({"table": "t", "key": key, "op": "update", "value": {"mail": mail}});
        shop.ask("POST", "/batch-write", json!(rows.map(op)))
    };
    problem(&batch([("c", "z"), ("d", "z")]), 409, "duplicate");
    written(&batch([("a", "y"), ("b", "x")]));
    written(&shop.ask("DELETE", "/t/b", Value::Null));
    written(&shop.put("c", json!({"mail": "x"})));
    assert_eq!(shop.keys("by=mail"), "ca");
}

#[test]
fn rows_whose_index_rows_fill_several_log_entries_expire_and_are_deleted() {
    let shop = Shop::new(&["--index", "n"]);
    let time = |key: &str| {
        let many = json!({"n": Vec::from_iter(0..1000)}).to_string();
        let lifetime = if key.starts_with("brief") { "3" } else { "never" };
        written(&ask(
            &shop.server.http,
            "PUT",
            &format!("/t/{key}"),
            &[("Expires-In", lifetime)],
            many.as_bytes(),
        ))
    };
    let keys = |prefix| (0..8).map(move |n| format!("{prefix}{n}{}", "-".repeat(200)));
    let last = keys("kept").map(|key| time(&key)).max().unwrap();
    let all = keys("kept").map(|key| json!({"table": "t", "key": key, "op": "delete"}));
    problem_saying(&shop.ask("POST", "/batch-write", all.collect()), 413, "too-large", "fewer rows");
    assert_eq!(shop.ask("DELETE", "/t?prefix=kept", Value::Null).json()["rows"], 8);
    let rewind = format!("/admin/tables/t/rewind?to={last}");
    assert_eq!(ask(&shop.server.admin, "POST", &rewind, &[], b"").json()["rows"], 8);

    // All of these rows expire while the server is down, so that a single expiry pass finds them
    // all.
    keys("brief").for_each(|key| _ = time(&key));
    let Shop { server, _dir: dir } = shop;
    server.kill();
    std::thread::sleep(std::time::Duration::from_secs(3));
    let server = Server::start(&["--solo", "--log-segment", "1MiB"], dir.path());
    within(|| {
        let rows = ask(&server.http, "GET", "/t?prefix=brief&pick=between&keys", &[], b"").json();
        (rows.as_array()?.len() == 16).then_some(())
    });
}

#[test]
fn changes_of_other_members_need_little_room_and_long_values_little_memory() {
    let shop = Shop::new(&["--index", "n"]);
    let batch =
        |op: &dyn Fn(usize) -> Value| written(&shop.ask("POST", "/batch-write", (0..100).map(op).collect()));
    batch(
        &|n| json!({"table": "t", "key": n.to_string(), "op": "update", "value": {"n": n, "text": "x".repeat(2000)}}),
    );
    batch(&|n| json!({"table": "t", "key": n.to_string(), "op": "add", "at": "/count", "by": 1}));

    for n in 0..16 {
        written(&shop.put(&format!("long{n}"), json!({"n": "long", "text": "x".repeat(700_000)})));
    }
    let before = shop.server.peak_bytes();
    let stalled = [(); 20].map(|()| {
        let mut connection = Connection::open(&shop.server.http);
        connection.send(&head("GET", "/t?by=n&is=long", &[], b"")).unwrap();
        connection.wait_for_bytes();
        connection
    });
    assert!(shop.server.peak_bytes() < before + stalled.len() as u64 * (6 << 20));
}

#[test]
fn a_unique_index_names_itself_and_cannot_be_bypassed_with_a_media_type() {
    let shop = Shop::new(&["--unique", "email", "--unique", "login"]);
    written(&shop.put("a", json!({"email": "a@example.org", "login": "ann"})));
    written(&shop.put("b", json!({"email": "b@example.org", "login": "bob"})));
    let in_batch = json!([{"table": "t", "key": "c", "op": "put", "value": {"login": "ann"}}]);
    for (reply, index) in [
        (shop.put("c", json!({"email": "c@example.org", "login": "ann"})), "login"),
        (shop.ask("PATCH", "/t/b", json!({"email": "a@example.org"})), "email"),
        (shop.ask("POST", "/batch-write", in_batch), "login"),
    ] {
        assert_eq!(problem_saying(&reply, 409, "duplicate", index)["index"], index);
    }
    let send = |method, target, media_type, body: &str| {
        ask(&shop.server.http, method, target, &[("Content-Type", media_type)], body.as_bytes())
    };
    // The default content type of `fetch`, and a JSON media type that Skein stores as raw bytes.
    for media_type in ["text/plain;charset=UTF-8", "application/vnd.api+json"] {
        for (method, target) in [("PUT", "/t/c"), ("POST", "/t/c"), ("PATCH", "/t/c?append")] {
            let reply = send(method, target, media_type, r#" {"login":"ann"}"#);
            assert_eq!(problem(&reply, 415, "needs-json")["index"], "login", "{method} {media_type}");
        }
    }
    assert_eq!(shop.keys(""), "ab");
    written(&send("PUT", "/t/c", "text/plain", "no JSON"));
    written(&send("PUT", "/t/d", "text/plain", r#"{"name":"in no unique index"}"#));
}

#[test]
fn an_ordinary_index_includes_json_with_another_media_type() {
    let shop = Shop::new(&["--index", "user"]);
    for (target, media_type) in [("/t/a", "text/plain;charset=UTF-8"), ("/t/b", "application/vnd.api+json")] {
        written(&ask(
            &shop.server.http,
            "PUT",
            target,
            &[("Content-Type", media_type)],
            br#"{"user":"ann"}"#,
        ));
    }
    assert_eq!(shop.keys("by=user&is=ann"), "ab");
    written(&shop.put("a", json!({"user": "bob"})));
    assert_eq!(shop.keys("by=user"), "ba");
}

#[test]
fn json_that_is_too_large_to_index_blocks_a_build_and_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let shop = Shop { server: Server::solo(dir.path()), _dir: dir };
    shop.table(&["create", "t"]);
    let json = format!(r#"{{"user":"ann","text":"{}"}}"#, "x".repeat(16 << 20));
    let send = |method, target, body: &str| {
        ask(&shop.server.http, method, target, &[("Content-Type", "text/plain")], body.as_bytes())
    };
    written(&send("PUT", "/t/a", &json));
    shop.table(&["set", "t", "--index", "user"]);
    within(|| shop.table(&["list"]).contains("rewritten as application/json: \"a\"").then_some(()));
    problem(&shop.get("by=user"), 503, "index-building");
    problem(&send("PATCH", "/t/a?append", "\n"), 413, "too-large");
    problem(&send("PUT", "/t/b", &json), 413, "too-large");
    written(&send("PUT", "/t/a", &json[1..]));
    within(|| (shop.get("by=user").status == 200).then_some(()));
}

/// A table whose index takes longer to build than a schema change waits for it.
fn shop_with_many_rows() -> Shop {
    let shop = Shop::new(&[]);
    for first in (0..MANY_ROWS).step_by(2000) {
        let put = |n: usize| json!({"table": "t", "key": format!("{n:05}"), "op": "put", "value": {"n": n}});
        written(&shop.ask("POST", "/batch-write", (first..first + 2000).map(put).collect()));
    }
    shop
}

const MANY_ROWS: usize = 30_000;

/// Checks that the value of the row that a build reaches last is taken.
fn assert_last_value_is_taken(shop: &Shop) {
    let reply = within(|| Some(shop.put("new", json!({"n": MANY_ROWS - 1}))).filter(|it| it.status < 500));
    problem(&reply, 409, "duplicate");
    within(|| (shop.get("by=n&is=7").status == 200).then_some(()));
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_unique_index_accepts_no_duplicate_while_it_is_built_or_after_its_table_is_restored() {
    let shop = shop_with_many_rows();
    shop.table(&["set", "t", "--unique", "n"]);
    assert_last_value_is_taken(&shop);
    shop.table(&["drop", "t", "--yes"]);
    shop.table(&["restore", "t"]);
    assert_last_value_is_taken(&shop);
}

#[test]
fn a_new_unique_index_reports_old_json_that_has_another_media_type() {
    let shop = Shop::new(&[]);
    written(&shop.put("a", json!({"n": 1})));
    written(&shop.put("d", json!({"n": 3})));
    for (target, text) in [("/t/b", "no JSON"), ("/t/c", r#"{"n":1}"#)] {
        written(&ask(&shop.server.http, "PUT", target, &[("Content-Type", "text/plain")], text.as_bytes()));
    }
    shop.table(&["set", "t", "--unique", "n"]);
    within(|| shop.table(&["list"]).contains("rewritten as application/json: \"c\"").then_some(()));
    problem(&shop.get("by=n"), 503, "index-building");
    // The blocked build has not reached the last row.
    problem(&shop.put("c", json!({"n": 3})), 409, "duplicate");
    written(&shop.put("c", json!({"n": 2})));
    within(|| (shop.get("by=n").status == 200).then_some(()));
    assert_eq!(shop.keys("by=n"), "acd");
}

#[test]
fn a_rejected_line_of_an_import_does_not_replace_an_earlier_one() {
    let shop = Shop::new(&["--unique", "n"]);
    written(&shop.put("a", json!({"n": "taken"})));
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("rows.csv");
    std::fs::write(&path, "id,n\nb,free\nb,taken\n").unwrap();
    let output =
        said(&run(&["import", "t", "--key", "id", "--url", &shop.server.url(), path.to_str().unwrap()]));
    assert!(output.contains("line 3") && !output.contains("replaced"), "{output}");
    assert_eq!(shop.keys("by=n&is=free"), "b");
}

#[test]
fn an_import_reports_each_duplicate_and_continues() {
    let shop = Shop::new(&["--unique", "n"]);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("rows.csv");
    let import = |text: &str| {
        std::fs::write(&path, text).unwrap();
        let (url, path) = (shop.server.url(), path.to_str().unwrap());
        run(&["import", "t", "--key", "id", "--parallel", "1", "--url", &url, path])
    };
    let repeated_column = import("id,n,n\na,1,2\n");
    assert!(said(&repeated_column).contains("more than one column \"n\""), "{}", said(&repeated_column));
    assert_eq!((repeated_column.status.success(), &*shop.keys("")), (false, ""));

    let done = import("id,n\na,1\nb,1\nc,2\nd,2\ne,3\n");
    assert_eq!((done.status.code(), &*shop.keys("")), (Some(6), "ace"), "{}", said(&done));
    for line in ["line 3: the server rejected the row: 409", "line 5: the server rejected the row: 409"] {
        assert!(said(&done).contains(line), "{}", said(&done));
    }
}
