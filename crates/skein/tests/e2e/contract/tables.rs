//! Tests of table-wide operations: settings, counts, snapshot reads of several rows, and range
//! deletion.

use crate::support::shared::{Table, problem_saying, written};
use crate::support::wire::ask;
use crate::support::{Server, said, skein};
use serde_json::{Value, json};

#[test]
fn a_scan_can_answer_keys_alone_or_their_number() {
    let table = Table::new();
    for key in ["a1", "a2", "a3", "b1"] {
        table.put(key, "{\"long\": \"value\"}");
    }
    let time = table.delete("a2");
    let keys = table.scan("keys&prefix=a").json();
    assert_eq!(keys[0]["key"], "a1");
    assert_eq!((keys[0].get("value"), keys.as_array().unwrap().len()), (None, 2));
    assert_eq!(table.scan("count").text(), "{\"count\":3}\n");
    assert_eq!(table.scan("count&prefix=a").json()["count"], 2);
    assert_eq!(table.scan(&format!("count&until={}", time - 1)).json()["count"], 4);
    assert_eq!(table.scan("count&pick=between").json()["count"], 5);
    // A keys-only scan still marks deletions with a `null` value.
    let versions = table.scan("keys&pick=between&prefix=a2").json();
    assert_eq!((&versions[0]["value"], versions[1].get("value")), (&Value::Null, None));
    let page = table.scan("keys&limit=1");
    let next = page.said("link").trim_start_matches('<').split('>').next().unwrap().to_owned();
    let next = table.solo.get(&format!("/table/{next}")).json();
    assert_eq!((&next[0]["key"], next[0].get("value")), (&json!("a3"), None));
    problem_saying(&table.scan("count&limit=5"), 400, "bad-request", "limit");
}

#[test]
fn several_rows_are_read_at_one_time_in_the_order_of_the_request() {
    let table = Table::new();
    table.put("a", "1");
    let time = table.put("b", "2");
    table.put("b", "3");
    let body = |keys: &[&str]| {
        let row = |key: &&str| json!({"table": table.name(), "key": key});
        Value::from(keys.iter().map(row).collect::<Vec<_>>()).to_string()
    };
    let read = |headers: &[(&str, &str)], keys: &[&str]| {
        let reply = table.solo.ask("POST", "/batch-read", headers, &body(keys));
        assert_eq!(reply.status, 200, "{reply:?}");
        (reply.number("read-txclock"), reply.json())
    };
    let (now, rows) = read(&[], &["b", "none", "a"]);
    assert!(time < now);
    assert_eq!((&rows[0]["value"], &rows[1], &rows[2]["value"]), (&json!(3), &Value::Null, &json!(1)));
    assert_eq!(rows[0]["key"], "b");
    let (then, rows) = read(&[("Read-TxClock", &time.to_string())], &["b"]);
    assert_eq!((then, &rows[0]["value"], &rows[0]["time"]), (time, &json!(2), &json!(time)));
    assert_eq!(read(&[], &[]).1, json!([]));
    for bad in ["", "{}", "[{\"table\": \"t1\"}]", "[{\"table\": \"nowhere\", \"key\": \"a\"}]", "[7]"] {
        assert_eq!(table.solo.ask("POST", "/batch-read", &[], bad).status, 400, "{bad}");
    }
}

#[test]
fn a_range_is_deleted_by_one_request() {
    let table = Table::new();
    let rows: Vec<Value> = (0..2500)
        .map(|n| json!({"table": table.name(), "key": format!("a{n}"), "op": "update", "value": n}))
        .collect();
    written(&table.solo.batch(&[], &Value::from(rows).to_string()));
    table.put("b", "1");
    let delete = |query: &str| table.solo.ask("DELETE", &format!("/{}{query}", table.name()), &[], "");
    problem_saying(&delete(""), 400, "bad-request", "skein table empty");
    problem_saying(&delete("?prefix=a&limit=5"), 400, "bad-request", "prefix");
    problem_saying(&delete("?prefx=a"), 400, "bad-request", "prefix");
    let path = format!("/{}?prefix=a", table.name());
    for header in [("If-Match", "*"), ("If-None-Match", "*")] {
        problem_saying(&table.solo.ask("DELETE", &path, &[header], ""), 400, "bad-request", header.0);
    }
    assert_eq!(delete("?prefix=a&count").json(), json!({"rows": 2500, "more": false}));
    assert_eq!(table.scan("").json().as_array().unwrap().len(), 1);
    assert_eq!(delete("?prefix=").json()["rows"], 1);
    assert_eq!(table.scan("count").json()["count"], 0);
}

#[test]
fn skein_table_creates_changes_empties_and_drops_tables() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(&["--solo", "--init"], dir.path());
    let run = |args: &[&str]| {
        let ran = skein()
            .args(["table", "--url", &format!("http://{}", server.admin)])
            .args(args)
            .output()
            .unwrap();
        (ran.status.success(), said(&ran))
    };
    let done = |args: &[&str]| {
        let (done, said) = run(args);
        assert!(done, "{args:?}: {said}");
        said
    };
    let failed = |args: &[&str], why: &str| {
        let (done, said) = run(args);
        assert!(!done && said.contains(why), "{args:?}: {said}");
    };
    assert!(done(&["list"]).contains("skein table create"));
    assert!(done(&["create", "sessions", "--ttl", "30m idle"]).contains("created sessions (0x"));
    done(&["create", "orders", "--id", "0x77"]);
    failed(&["create", "orders"], "already exists");
    failed(&["set", "nowhere", "--retain", "7d"], "nowhere");
    failed(&["set", "orders"], "--retain");
    failed(&["set", "orders", "--retain", "soon"], "retain");
    done(&["set", "orders", "--retain", "forever"]);
    for n in 0..3 {
        written(&ask(&server.http, "PUT", &format!("/orders/{n}"), &[], b"1"));
    }
    let listed = done(&["list", "--count"]);
    assert!(
        listed.contains("orders") && listed.contains(" 3 ") && listed.contains("retain forever"),
        "{listed}"
    );
    assert!(listed.contains("expire 30m idle"), "{listed}");
    failed(&["rename", "orders", "sessions"], "already exists");
    done(&["rename", "orders", "sales"]);
    assert_eq!(ask(&server.http, "GET", "/sales/1", &[], b"").status, 200);
    assert_eq!(ask(&server.http, "GET", "/orders/1", &[], b"").status, 404);
    let get = |path: &str| ask(&server.http, "GET", path, &[], b"");
    let put = |path: &str| ask(&server.http, "PUT", path, &[], b"1");
    let repeat = || written(&ask(&server.http, "PUT", "/sales/1", &[("Transaction-ID", "7")], b"1"));
    let first = repeat();
    done(&["set", "sales", "--writes", "no"]);
    assert_eq!(repeat(), first);
    problem_saying(&put("/sales/1"), 403, "read-only-table", "--writes yes");
    failed(&["empty", "sales", "--yes"], "is read-only");
    done(&["set", "sales", "--writes", "default"]);
    failed(&["set", "sales", "--keep", "memory", "--size", "1m"], "between memory and disk");
    failed(&["create", "cache", "--keep", "memory"], "size");

    let before = get("/sales/1").number("read-txclock");
    done(&["empty", "sales", "--yes"]);
    assert_eq!((get("/sales/1").status, get("/sales").json()), (404, json!([])));
    assert_eq!(get(&format!("/sales?count&until={before}")).json()["count"], 3);
    assert_eq!(
        ask(&server.http, "PUT", "/sales/1", &[("Condition-TxClock", &before.to_string())], b"1").status,
        412
    );
    written(&ask(&server.http, "POST", "/sales/1", &[], b"1"));

    let rows = get("/sales").json();
    assert!(done(&["drop", "sales", "--yes"]).contains("skein table restore sales"));
    assert_eq!(get("/sales/1").status, 404);
    problem_saying(&get("/table/0x77"), 404, "table-not-found", "has been dropped");
    problem_saying(&put("/table/0x77?key=a"), 404, "table-not-found", "has been dropped");
    assert!(done(&["list"]).contains("dropped, and kept until"));
    problem_saying(&get(&format!("/table/0x77?until={before}")), 404, "table-not-found", "has been dropped");
    failed(&["create", "other", "--id", "0x77"], "a dropped table");
    done(&["create", "sales"]);
    failed(&["restore", "sales"], "--as");
    done(&["restore", "sales", "--as", "old"]);
    assert_eq!(get("/old").json(), rows);
    let line = ask(&server.admin, "GET", "/admin/tables/old", &[], b"").json();
    assert_eq!((&line["rows"], &line["settings"]), (&json!(1), &json!({"retain": "forever"})));

    failed(&["purge", "old", "--yes"], "no dropped table");
    for _ in 0..10 {
        // Race a restore against the completion of the drop.
        std::thread::scope(|scope| {
            scope.spawn(|| ask(&server.admin, "DELETE", "/admin/tables/old", &[], b""));
            assert!(
                (0..10_000)
                    .any(|_| ask(&server.admin, "POST", "/admin/tables/old/restore", &[], b"").status == 200)
            );
        });
        assert_eq!(get("/old").json(), rows);
    }
    done(&["drop", "old", "--yes"]);
    done(&["drop", "old", "--yes", "--now"]);
    failed(&["restore", "old"], "no dropped table");
    assert_eq!(get(&format!("/table/0x77?until={before}")).status, 410);
    assert!(!done(&["list"]).contains("077"));
    done(&["create", "again", "--id", "0x77"]);
    assert_eq!(get("/again").json(), json!([]));
    written(&ask(&server.http, "PUT", "/again/1", &[("Condition-TxClock", "0")], b"1"));
    for path in ["/table/0xFFFFFFFF00000000?key=a", "/table/0xFFFFFFFF00000001?key=a"] {
        problem_saying(&put(path), 400, "bad-request", "reserved");
        problem_saying(&get(path), 400, "bad-request", "reserved");
    }
}

#[test]
fn a_reverse_scan_has_the_same_rows_in_the_opposite_order() {
    let table = Table::new();
    for key in ["a", "b", "b%00", "b1", "b2", "c"] {
        table.put(key, "1");
    }
    let rows = |reply: &crate::support::wire::Reply| reply.json().as_array().unwrap().clone();
    for range in ["scan", "prefix=b", "key=b&end=b2", "end=", "key=c&end=a"] {
        let mut page = table.scan(&format!("{range}&reverse&limit=1"));
        let mut found = rows(&page);
        while let Some(link) = page.header("link") {
            page = table.solo.get(&format!("/table/{}", link[1..].split('>').next().unwrap()));
            found.extend(rows(&page));
        }
        assert_eq!(found, rows(&table.scan(&format!("{range}&reverse"))), "{range}");
        found.reverse();
        assert_eq!(found, rows(&table.scan(range)), "{range}");
    }
    problem_saying(&table.scan("reverse&pick=between"), 400, "bad-request", "pick");
}

#[test]
fn sizes_and_the_row_estimate_are_within_a_fifth() {
    use crate::support::{Server, noise, wire::ask, within};
    let dir = tempfile::tempdir().unwrap();
    let mut server = Server::solo(dir.path());
    let schema = "table stock { id: 1; }; table files { id: 2; }; table places { id: 3; index: n; }; table old { id: 4; };";
    assert_eq!(ask(&server.admin, "PUT", "/admin/schema", &[], schema.as_bytes()).status, 200);
    let batch = |table: &str, keys: std::ops::Range<u32>, op: &str| {
        let value = |n: u32| (op == "put").then_some(serde_json::json!({"n": n}));
        let ops =
            Vec::from_iter(keys.map(
                |n| serde_json::json!({"table": table, "key": n.to_string(), "op": op, "value": value(n)}),
            ));
        assert_eq!(
            ask(&server.http, "POST", "/batch-write", &[], &serde_json::to_vec(&ops).unwrap()).status,
            200
        );
    };
    for (table, keys, op) in [
        ("stock", 0..1, "put"),
        ("places", 0..3000, "put"),
        ("places", 0..2000, "put"),
        ("places", 0..1000, "delete"),
        ("old", 0..2000, "put"),
    ] {
        batch(table, keys, op);
    }
    assert_eq!(ask(&server.admin, "DELETE", "/admin/tables/old/rows", &[], b"").status, 200);
    for (seed, mebibytes) in [(1, 18), (2, 2)] {
        let headers = [("Content-Type", "video/mp4")];
        assert_eq!(
            ask(&server.http, "PUT", &format!("/files/{seed}"), &headers, &noise(seed, mebibytes << 20))
                .status,
            200
        );
    }
    // On the second iteration, all data is in files shared by several tables.
    for _ in 0..2 {
        let tables = ask(&server.admin, "GET", "/admin/tables", &[], b"").json();
        let [stock, files, places] = [0, 1, 2].map(|at| tables[at]["diskBytes"].as_u64().unwrap());
        assert!(
            (1..200).contains(&stock)
                && (16 << 20..24 << 20).contains(&files)
                && (200_000..900_000).contains(&places),
            "{tables}"
        );
        within(|| (server.status()["cohorts"][0]["rows"] == 2003).then_some(()));
        server.stop();
        server = Server::solo(dir.path());
    }
}
