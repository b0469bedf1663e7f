//! Tests of strict request validation: every option in a request takes effect, or the request is
//! rejected.

use crate::support::Server;
use crate::support::shared::{Table, problem, problem_saying, written};
use crate::support::wire::ask;
use serde_json::json;

/// The routes come from the OpenAPI document, so a new route is covered without a change here.
#[test]
fn every_route_rejects_the_parameters_and_headers_that_it_does_not_list() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::solo(dir.path());
    assert_eq!(ask(&server.admin, "PUT", "/admin/tables/x", &[], b"").status, 201);
    let time = written(&ask(&server.http, "PUT", "/x/x", &[], b"{}"));
    let headers = [
        ("Read-TxClock", "1"),
        ("Condition-TxClock", "1"),
        ("Transaction-ID", "1"),
        ("Expires-In", "1"),
        ("Expire-In", "1"),
        ("Copies", "all"),
        ("Table-ID", "1"),
        ("Value-TxClock", "1"),
        ("Content-Range", "bytes 0-1/*"),
        ("Upload-Complete", "?0"),
        ("If-Match", "*"),
    ];
    let mut operations = 0;
    for addr in [&server.http, &server.admin] {
        let document = ask(addr, "GET", "/openapi.json", &[], b"").json();
        for (path, item) in document["paths"].as_object().unwrap() {
            let named = path.split(['{', '}']).step_by(2).collect::<Vec<_>>().join("x");
            let row = if path.starts_with("/table/") { "key=x&" } else { "" };
            for method in ["get", "put", "post", "patch", "delete"] {
                let Some(operation) = item.get(method) else { continue };
                operations += 1;
                let rejects = |query: &str, headers: &[(&str, &str)], name: &str| {
                    let target = format!("{named}?{row}{query}");
                    let reply = ask(addr, &method.to_uppercase(), &target, headers, b"");
                    let names_it = reply.text().to_lowercase().contains(&name.to_lowercase());
                    assert!(reply.status == 400 && names_it, "{method} {target} {headers:?}: {reply:?}");
                };
                // For app calls, the query string is passed to the handler as input.
                if !path.contains("{handler}") {
                    rejects("nonsense=1", &[], "nonsense");
                }
                let listed = operation["parameters"].as_array().map_or(&[][..], Vec::as_slice);
                for header in headers.iter().filter(|it| listed.iter().all(|known| known["name"] != it.0)) {
                    rejects("", &[*header], header.0);
                }
            }
        }
    }
    assert!(100 < operations, "{operations}");
    assert_eq!(ask(&server.http, "GET", "/x/x", &[], b"").number("value-txclock"), time);
}

#[test]
fn a_request_that_reads_no_body_rejects_one() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::solo(dir.path());
    let send = |method, target: &str, body: &str| ask(&server.admin, method, target, &[], body.as_bytes());
    assert_eq!(send("PUT", "/admin/tables/t", "").status, 201);
    let [first, _] = ["1", "2"].map(|value| written(&send("PUT", "/table/t?key=a", value)));
    for (method, rest) in [("DELETE", "/rows"), ("DELETE", ""), ("POST", &format!("/rewind?to={first}"))] {
        let response = send(method, &format!("/admin/tables/t{rest}"), r#"{"prefix":"b"}"#);
        problem_saying(&response, 400, "bad-request", "does not accept a body");
    }
    problem_saying(
        &send("GET", "/table/t", r#"{"prefix":"b"}"#),
        400,
        "bad-request",
        "does not accept a body",
    );
    assert_eq!(send("GET", "/table/t?key=a", "").text(), "2");
}

#[test]
fn a_repeated_setting_of_a_table_is_rejected() {
    let table = Table::new();
    for body in [r#"{"retain":"1d","retain":"2d"}"#, r#"{"index":{"a":"/a","a":"/b"}}"#] {
        let reply = table.solo.admin("PUT", &format!("/admin/tables/{}", table.name()), &[], body);
        problem_saying(&reply, 400, "bad-request", "repeated");
    }
}

#[test]
fn a_retry_is_idempotent_in_a_memory_table() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::solo(dir.path());
    let settings = br#"{"keep":"memory","size":"1MiB"}"#;
    assert_eq!(ask(&server.admin, "PUT", "/admin/tables/m", &[], settings).status, 201);
    let add =
        |by, key| ask(&server.http, "PATCH", &format!("/m/n?add={by}"), &[("Idempotency-Key", key)], b"");
    assert_eq!(["a", "b", "a", "c"].map(|key| add(1, key).json()), [1, 2, 1, 3]);
    problem(&add(2, "a"), 422, "transaction-id-reused");
}

#[test]
fn add_accepts_every_spelling_of_a_stored_integer() {
    let table = Table::new();
    for (stored, sum) in
        [("1.0", Some(2)), ("-12e2", Some(-1199)), ("0.0", Some(1)), ("1.5", None), ("1e19", None)]
    {
        table.put("n", stored);
        assert_eq!(table.ask("PATCH", "n&add=1", &[], "").json().as_i64(), sum, "{stored}");
    }
}

#[test]
fn a_parameter_of_another_operation_on_rows_is_rejected() {
    let table = Table::new();
    let time = table.put("a", "{}");
    let (row, scan) = (table.named_row("a"), format!("/{}", table.name()));
    let listed = table.solo.ask("DELETE", &format!("{scan}?prefix="), &[], r#"["b"]"#);
    assert!(listed.status == 400 && listed.text().contains("does not accept a body"), "{listed:?}");
    for (method, path, query, says) in [
        ("PUT", &row, "append", "append"),
        ("PUT", &row, "add=1", "add"),
        ("PUT", &row, "at=1", "at"),
        ("PUT", &row, "key=b", "key"),
        ("DELETE", &row, "min=0", "min"),
        ("GET", &row, "create", "create"),
        ("GET", &row, "Read-TxClock=1", "Read-TxClock"),
        ("PATCH", &row, "ad=1", "Did you mean add?"),
        ("PATCH", &row, "add=1&add=2", "repeated"),
        ("PUT", &table.path(), "key=a&key=b", "repeated"),
        ("GET", &scan, "limit=1&limit=2", "repeated"),
        ("GET", &scan, "limt=1", "Did you mean limit?"),
        ("GET", &scan, "is=1", "is"),
        ("GET", &scan, "keys&clip=1", "clip"),
        ("GET", &scan, "watch&reverse", "reverse"),
        ("DELETE", &scan, "prefix=&limit=1", "limit"),
    ] {
        let reply = table.solo.ask(method, &format!("{path}?{query}"), &[], "");
        problem_saying(&reply, 400, "bad-request", says);
    }
    for (method, header) in [
        ("DELETE", ("Expires-In", "60")),
        ("PUT", ("If-Modified-Since", "Thu, 01 Jan 1970 00:00:01 GMT")),
        ("GET", ("Expires-In", "60")),
        ("PUT", ("Read-TxClock", "1")),
        ("PUT", ("TTL", "60")),
    ] {
        problem(&table.ask(method, "a", &[header], "1"), 400, "bad-request");
    }
    assert_eq!(table.scan("keys").json(), json!([{"key": "a", "time": time}]));
    assert_eq!(table.solo.get(&format!("{row}?_=1700000000")).status, 200, "a cache buster is allowed");
}

#[test]
fn a_field_that_an_operation_of_a_batch_does_not_use_is_rejected() {
    let table = Table::new();
    let batch = |headers: &[(&str, &str)], rest: &str| {
        table.solo.batch(headers, &format!(r#"[{{"table":"{}","key":"a",{rest}}}]"#, table.name()))
    };
    for (rest, says) in [
        (r#""op":"put","value":1,"expireIn":5"#, "Did you mean expiresIn?"),
        (r#""op":"put","value":1,"ifmatch":"*""#, "Did you mean ifMatch?"),
        (r#""op":"put","value":1,"value":2"#, "repeated"),
        (r#""op":"put","value":1,"min":0"#, "min"),
        (r#""op":"add","by":1,"value":1"#, "value"),
        (r#""op":"delete","value":1"#, "value"),
        (r#""op":"delete","expiresIn":5"#, "expiresIn"),
    ] {
        problem_saying(&batch(&[], rest), 400, "bad-request", says);
    }
    let put = r#""op":"put","value":1"#;
    problem_saying(&batch(&[("If-None-Match", "*")], put), 400, "bad-request", "If-None-Match");
    problem_saying(&batch(&[("Expires-In", "junk")], put), 400, "bad-request", "Expires-In");
    problem_saying(&batch(&[("Expires-In", "1h")], r#""op":"delete""#), 400, "bad-request", "Expires-In");
    assert_eq!(table.get("a").status, 404);

    written(&batch(&[("Expires-In", "1h")], put));
    assert!((3000..=3600).contains(&table.get("a").number("expires-in")));
    written(&batch(&[("Expires-In", "1h")], &format!(r#"{put},"expiresIn":"never""#)));
    assert_eq!(table.get("a").header("expires-in"), None);
}

#[test]
fn the_parameter_at_reads_the_past_as_a_number_or_as_a_date() {
    let table = Table::new();
    let first = table.put("a", "1");
    table.put("b", "1");
    let second = table.put("a", "2");
    let since_epoch = std::time::Duration::from_micros(first);
    let date = humantime::format_rfc3339_micros(std::time::UNIX_EPOCH + since_epoch).to_string();
    let read = format!(r#"[{{"table":"{}","key":"a"}}]"#, table.name());
    for at in [first.to_string(), date.replace('Z', "+00:00"), date.replace('Z', ""), date] {
        let row = table.solo.get(&format!("{}?at={at}", table.named_row("a")));
        assert_eq!((row.text(), row.number("read-txclock")), ("1", first), "{at}");
        assert_eq!(table.ask("GET", "a", &[("Read-TxClock", &at)], "").text(), "1");
        assert_eq!(table.scan(&format!("at={at}")).json(), json!([{"key": "a", "time": first, "value": 1}]));
        assert_eq!(table.solo.ask("POST", &format!("/batch-read?at={at}"), &[], &read).json()[0]["value"], 1);
    }
    let link = table.scan(&format!("at={second}&limit=1")).said("link").to_owned();
    assert_eq!(table.scan(link.split(['?', '>']).nth(1).unwrap()).json()[0]["key"], "b", "{link}");
    let other = second.to_string();
    problem(&table.ask("GET", &format!("a&at={first}"), &[("Read-TxClock", &other)], ""), 400, "bad-request");
    problem(&table.scan(&format!("at={first}&until={second}")), 400, "bad-request");
}

#[test]
fn an_idempotency_key_may_be_any_text() {
    let table = Table::new();
    let add = |query: &str, key: &str| table.ask("PATCH", query, &[("Idempotency-Key", key)], "");
    let key = format!("order #17 of {}", table.name());
    let first = add("a&add=1", &key);
    assert_eq!([first.text(), add("a&add=1", &format!("\"{key}\"")).text()], ["1", "1"]);
    assert_eq!(add("a&add=1", &key.to_uppercase()).text(), "2");
    problem(&add("a&add=5", &key), 422, "transaction-id-reused");
    let status = table.solo.ask("GET", "/tx-status", &[("Idempotency-Key", &key)], "");
    assert_eq!(status.number("value-txclock"), first.number("value-txclock"));
    let both = [("Idempotency-Key", "k"), ("Transaction-ID", "1")];
    problem(&table.ask("PUT", "a", &both, "1"), 400, "bad-request");
}

#[test]
fn a_range_deletion_counts_only_the_rows_that_it_has_deleted() {
    let table = Table::new();
    let rows: Vec<_> = (0..3000)
        .map(|n| json!({"table": table.name(), "key": format!("{n:04}"), "op": "put", "value": 1}))
        .collect();
    let filled = written(&table.solo.batch(&[], &json!(rows).to_string()));
    let deletion = std::thread::scope(|scope| {
        let deletion =
            scope.spawn(|| table.solo.ask("DELETE", &format!("/{}?prefix=&count", table.name()), &[], ""));
        // These writes never create a row, so the deletion finds exactly the first 3,000.
        for n in (2000..3000).rev().take_while(|_| !deletion.is_finished()) {
            table.ask("PUT", &format!("{n:04}"), &[("If-Match", "*")], "2");
        }
        deletion.join().unwrap().json()
    });
    let history = table.scan(&format!("since={filled}&pick=between")).json();
    let deleted = history.as_array().unwrap().iter().filter(|it| it["value"].is_null()).count();
    assert_eq!(deletion["rows"], deleted);
}
