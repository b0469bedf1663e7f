//! Tests of holding and deleting ranges, on a cell with several cohorts. See `docs/http/ranges.md`.

use crate::support::locked::{Locked, bearer};
use crate::support::shared::{problem, problem_saying, written};
use crate::support::wire::{Reply, ask};
use crate::support::{Server, run, said, within};
use serde_json::{Value, json};

/// A server with two tables that have the index `n`: `plain`, and `parted`, which is partitioned.
pub(super) struct Tenants {
    pub server: Server,
    _dir: tempfile::TempDir,
}

pub(super) const TABLES: [&str; 2] = ["plain", "parted"];

impl Tenants {
    pub fn start(cohorts: usize) -> Tenants {
        let dir = tempfile::tempdir().unwrap();
        let flags = ["--init", "--host", "0x1", "--sparse-log", "--request-timeout", "50s"];
        let cell = Tenants { server: Server::start(&flags, dir.path()), _dir: dir };
        let atlas = json!(vec![json!({"hosts": ["0x1"]}); cohorts]).to_string();
        assert_eq!(cell.ask("PUT", "/atlas", &[], &atlas).status, 200);
        within(|| (cell.get("/table/1?count").status == 200).then_some(()));
        cell.succeed(&["table", "create", "plain", "--index", "n"]);
        cell.succeed(&["table", "create", "parted", "--index", "n", "--partition", "/"]);
        for table in TABLES {
            within(|| (cell.get(&format!("/{table}?by=n")).status == 200).then_some(()));
        }
        cell
    }

    pub fn command(&self, words: &[&str]) -> (bool, String) {
        let output = run(&[words, &["--url", &self.server.url()]].concat());
        (output.status.success(), said(&output))
    }

    #[track_caller]
    pub fn succeed(&self, words: &[&str]) -> String {
        let (has_succeeded, text) = self.command(words);
        assert!(has_succeeded, "{words:?}: {text}");
        text
    }

    pub fn ask(&self, method: &str, target: &str, headers: &[(&str, &str)], body: &str) -> Reply {
        ask(&self.server.http, method, target, headers, body.as_bytes())
    }

    pub fn get(&self, target: &str) -> Reply {
        self.ask("GET", target, &[], "")
    }

    pub fn batch(&self, headers: &[(&str, &str)], ops: Value) -> Reply {
        self.ask("POST", "/batch-write", headers, &ops.to_string())
    }

    /// Writes rows with the value `{"n": N}`.
    #[track_caller]
    pub fn put(&self, table: &str, rows: &[(&str, u32)]) -> u64 {
        let put =
            |(key, n): &(&str, u32)| json!({"table": table, "op": "put", "key": key, "value": {"n": n}});
        written(&self.batch(&[], rows.iter().map(put).collect()))
    }

    #[track_caller]
    pub fn keys(&self, target: &str) -> Vec<String> {
        let reply = self.get(target);
        assert_eq!(reply.status, 200, "{reply:?}");
        reply.json().as_array().unwrap().iter().map(|row| row["key"].as_str().unwrap().to_owned()).collect()
    }

    /// Whether a hold with these fields succeeds.
    #[track_caller]
    fn holds(&self, table: &str, mut fields: Value, since: u64) -> bool {
        (fields["table"], fields["op"], fields["conditionTxClock"]) =
            (json!(table), json!("hold"), json!(since));
        let reply = self.batch(&[], json!([fields, {"table": "0x1", "op": "put", "key": "log", "value": 1}]));
        if reply.status != 200 {
            problem_saying(&reply, 412, "stale", &format!("rows of table {table} from"));
        }
        reply.status == 200
    }
}

#[test]
fn of_concurrent_bookings_of_one_room_exactly_one_commits() {
    let cell = Tenants::start(4);
    for table in TABLES {
        let free = cell.get(&format!("/{table}?prefix=room/1"));
        let book = |guest: u32| {
            let ops = json!([
                {"table": table, "op": "hold", "prefix": "room/1"},
                {"table": table, "op": "create", "key": format!("room/1{guest}"), "value": guest},
            ]);
            cell.batch(&[("Condition-TxClock", free.said("read-txclock"))], ops).status
        };
        let mut statuses: Vec<u16> = std::thread::scope(|scope| {
            let guests = Vec::from_iter((0..4).map(|guest| scope.spawn(move || book(guest))));
            guests.into_iter().map(|guest| guest.join().unwrap()).collect()
        });
        statuses.sort_unstable();
        assert_eq!((statuses, cell.keys(&format!("/{table}")).len()), (vec![200, 412, 412, 412], 1));
    }
}

#[test]
fn a_hold_fails_only_for_changes_within_its_bounds() {
    let cell = Tenants::start(4);
    for table in TABLES {
        let since = cell.put(table, &[("a/1", 1), ("a/3", 3)]);
        cell.put(table, &[("a/2", 2), ("b/1", 1)]);
        for (fields, holds) in [
            (json!({"prefix": "a/"}), false),
            (json!({"prefixBase64": "YS8="}), false),
            (json!({"prefix": "a/", "end": "a/2"}), true),
            (json!({"prefix": "a/", "end": "a/2\0"}), false),
            (json!({"prefix": "a/", "key": "a/3"}), true),
            (json!({"prefix": "", "key": "a/3"}), false),
            (json!({"key": "z", "end": "a"}), true),
            (json!({"by": "n", "is": 1}), false),
            (json!({"by": "n", "is": [1, 7]}), false),
            (json!({"by": "n", "is": "1"}), true),
            (json!({"by": "n", "is": 1, "prefix": "a/"}), true),
            (json!({"by": "n", "to": 2, "prefix": "a/"}), true),
            (json!({"by": "n", "from": 2}), false),
            (json!({"by": "n", "from": 3}), true),
        ] {
            assert_eq!(cell.holds(table, fields.clone(), since), holds, "{table} {fields}");
        }
    }
}

#[test]
fn a_page_of_a_query_holds_only_the_rows_up_to_its_end() {
    let cell = Tenants::start(2);
    for table in TABLES {
        cell.put(table, &[("a/2", 20), ("a/4", 40), ("a/6", 60)]);
        let [forward, reverse] =
            ["", "&reverse"].map(|order| cell.get(&format!("/{table}?by=n&prefix=a/&limit=1{order}")));
        let holds = |page: &Reply| {
            let fields = json!({"by": "n", "prefix": "a/", "through": page.said("page-end")});
            cell.holds(table, fields, page.number("read-txclock"))
        };
        cell.put(table, &[("a/3", 20), ("a/5", 60), ("b/1", 10)]);
        assert_eq!((holds(&forward), holds(&reverse)), (true, true));
        cell.put(table, &[("a/1", 20)]);
        assert_eq!((holds(&forward), holds(&reverse)), (false, true));
        cell.put(table, &[("a/6", 0)]);
        assert!(!holds(&reverse));
        assert_eq!(cell.get(&format!("/{table}?by=n&limit=9")).header("page-end"), None);
    }
}

#[test]
fn a_batch_replaces_a_range_at_one_timestamp_and_only_once() {
    let cell = Tenants::start(4);
    for table in TABLES {
        let before = cell.put(table, &[("a/1", 1), ("a/2", 2), ("a/3", 3), ("b/1", 1)]);
        let delete = json!({"table": table, "op": "delete", "prefix": "a/"});
        let ops = json!([delete, delete, {"table": table, "op": "create", "key": "a/2", "value": {"n": 9}}]);
        let time = written(&cell.batch(&[("Idempotency-Key", table)], ops.clone()));
        assert_eq!(cell.keys(&format!("/{table}?by=n")), ["b/1", "a/2"]);
        let history = cell.get(&format!("/{table}?pick=between&since={before}")).json();
        let version = |key, value| json!({"key": key, "time": time, "value": value});
        assert_eq!(
            history,
            json!([
                version("a/1", Value::Null),
                version("a/2", json!({"n": 9})),
                version("a/3", Value::Null)
            ])
        );
        cell.put(table, &[("a/4", 4)]);
        assert_eq!(written(&cell.batch(&[("Idempotency-Key", table)], ops)), time);
        assert_eq!(cell.keys(&format!("/{table}")), ["a/2", "a/4", "b/1"]);
    }
}

#[test]
fn a_range_deletion_honours_conditions_and_retries_and_counts_few_rows() {
    let cell = Tenants::start(4);
    for table in TABLES {
        let delete = |prefix, headers: &[(&str, &str)]| {
            cell.ask("DELETE", &format!("/{table}?prefix={prefix}"), headers, "")
        };
        let first = cell.put(table, &[("a/1", 1), ("b/1", 1)]).to_string();
        cell.put(table, &[("a/2", 2)]);
        problem(&delete("a/", &[("Condition-TxClock", &first)]), 412, "stale");
        let deleted = delete("a/", &[("Idempotency-Key", table)]);
        assert_eq!(deleted.json(), json!({"rows": 2, "more": false}));
        assert_eq!(
            cell.keys(&format!("/{table}?at={}", deleted.said("read-txclock"))),
            ["a/1", "a/2", "b/1"]
        );
        assert_eq!(cell.keys(&format!("/{table}?at={}", deleted.said("value-txclock"))), ["b/1"]);
        cell.put(table, &[("a/3", 3)]);
        assert_eq!(delete("a/", &[("Idempotency-Key", table)]).json(), deleted.json());
        problem(&delete("b/", &[("Idempotency-Key", table)]), 422, "transaction-id-reused");
        assert_eq!(delete("b/", &[("Condition-TxClock", &first)]).json()["rows"], 1);
        assert_eq!(cell.keys(&format!("/{table}")), ["a/3"]);
    }
    for (rows, counted) in [(1000, json!(1000)), (1001, Value::Null)] {
        let put = |n| json!({"table": "0x2", "op": "put", "key": format!("{rows}/{n}"), "value": n});
        written(&cell.batch(&[], (0..rows).map(put).collect()));
        assert_eq!(cell.ask("DELETE", "/table/2?prefix=", &[], "").json()["rows"], counted);
        assert_eq!(cell.get("/table/2?count").json()["count"], 0);
    }
}

#[test]
fn an_invalid_range_operation_writes_nothing() {
    let cell = Tenants::start(1);
    cell.put("plain", &[("a/1", 1)]);
    let batch = |ops: &str| {
        cell.ask(
            "POST",
            "/batch-write",
            &[],
            &format!("[{}]", ops.replace("{\"op", "{\"table\":\"plain\",\"op")),
        )
    };
    let (delete, put) = (r#"{"op":"delete","prefix":"a/"}"#, r#"{"op":"put","key":"a/1","value":1}"#);
    for (ops, why) in [
        (r#"{"op":"delete","key":"a","end":null}"#, "'end' must be a string"),
        (r#"{"op":"delete","prefix":"","by":"n","is":7}"#, "no field by"),
        (r#"{"op":"delete","by":"n","is":7}"#, "no field by"),
        (r#"{"op":"delete","prefix":"","orSkip":true}"#, "no field orSkip"),
        (r#"{"op":"delete","prefix":"z","prefix":""}"#, "prefix"),
        (r#"{"op":"put","prefix":"a","value":1}"#, "Only `hold` and `delete`"),
        (r#"{"op":"hold","by":"n","end":"a"}"#, "no field end"),
        (r#"{"op":"hold","by":"n","is":[]}"#, "Bad value for is"),
        (r#"{"op":"hold","by":"n","is":1,"through":"aAAAA"}"#, "Page-End"),
        (&format!(r#"{{"op":"hold","prefix":"z"}},{put}"#), "Condition-TxClock"),
        (&format!("{put},{delete}"), "follows the deletion"),
        (&format!(r#"{delete},{{"op":"merge","key":"a/1","value":{{}}}}"#), "follows the deletion"),
        (r#"{"table":"0xFFFFFFFF00000018","op":"delete","prefix":""}"#, "reserved"),
    ] {
        problem_saying(&batch(ops), 400, "bad-request", why);
    }
    problem(&batch(&format!(r#"{{"op":"hold","by":"m"}},{delete}"#)), 404, "index-not-found");
    let many = Vec::from_iter((0..257).map(|n| format!(r#"{{"op":"delete","prefix":"a/{n}"}}"#)));
    assert_eq!(problem(&batch(&many.join(",")), 413, "too-large")["limit"], 256);
    problem(&cell.ask("DELETE", &format!("/plain?end={}", "z".repeat(8001)), &[], ""), 413, "too-large");

    // A client cannot send the server's own encoding of a range operation as a row.
    let table = cell.get("/flock").json()["tables"]["plain"].as_str().unwrap().parse().unwrap();
    let op = skein_model::RangeOp::new(table, skein_model::KeyRange::ALL, skein_model::RangeAction::Delete)
        .row_op();
    let key = base64::Engine::encode(&base64::engine::general_purpose::STANDARD, &op.key);
    let ops = json!([{"table": op.table.to_string(), "op": "delete", "keyBase64": key}]);
    problem_saying(&cell.batch(&[], ops), 400, "bad-request", "reserved");
    let key: String = op.key.iter().map(|byte| format!("%{byte:02X}")).collect();
    problem_saying(
        &cell.ask("DELETE", &format!("/table/{}?key={key}", op.table), &[], ""),
        400,
        "bad-request",
        "reserved",
    );
    assert_eq!(cell.keys("/plain"), ["a/1"]);
}

#[test]
fn a_range_needs_permission_for_all_of_its_keys() {
    let cell = Locked::new();
    assert!(cell.admin(&cell.root, "PATCH", "/admin/tables/orders", r#"{"index":{"n":"/n"}}"#).status < 300);
    within(|| (cell.data(&cell.root, "GET", "/orders?by=n", "").status == 200).then_some(()));
    let before = written(&cell.data(&cell.root, "PUT", "/orders/b1", r#"{"n":1}"#));
    let grants = r#"read orders/"a"; read orders/"c"; write orders/"a"; write orders/"b"; write orders/"c1""#;
    let ann = cell.user("ann", grants);
    let now = written(&cell.data(&ann, "PUT", "/orders/a1", r#"{"n":1}"#));
    assert_eq!(cell.data(&ann, "GET", "/orders?by=n&prefix=a&count", "").json()["count"], 1);
    problem(&cell.data(&ann, "GET", "/orders?by=n&count", ""), 403, "forbidden");
    let batch = |mut op: Value, since: u64| {
        op["table"] = json!("orders");
        let ops = json!([op, {"table": "orders", "op": "create", "key": "b", "value": 1, "orSkip": true}]);
        let (token, since) = (bearer(&ann), since.to_string());
        let headers = [("Authorization", &token[..]), ("Condition-TxClock", &since)];
        ask(&cell.server.http, "POST", "/batch-write", &headers, ops.to_string().as_bytes())
    };
    for (op, since, needs) in [
        (json!({"op": "hold", "prefix": "b"}), now, "\"read\""),
        (json!({"op": "hold", "key": "a", "end": "d"}), now, "\"read\""),
        (json!({"op": "hold", "by": "n", "is": 1}), now, "\"read\""),
        (json!({"op": "hold", "prefix": "a"}), before, "\"history\""),
        (json!({"op": "delete", "prefix": "b"}), now, "\"read\""),
        (json!({"op": "delete", "prefix": "c"}), now, "\"write\""),
        (json!({"op": "delete", "key": "c1", "end": "c3"}), now, "\"write\""),
    ] {
        problem_saying(&batch(op, since), 403, "forbidden", needs);
    }
    written(&batch(json!({"op": "hold", "prefix": "c"}), now));
    written(&batch(json!({"op": "hold", "prefix": "a", "by": "n", "is": 1}), now));
    written(&batch(json!({"op": "delete", "prefix": "a"}), now));
    assert_eq!(cell.data(&cell.root, "GET", "/orders?by=n&count", "").json()["count"], 1);
}

#[test]
fn a_hold_does_not_carry_over_to_a_table_that_takes_the_name() {
    let cell = Tenants::start(1);
    let since = cell.put("plain", &[("a/1", 1)]);
    cell.succeed(&["table", "rename", "plain", "old"]);
    cell.succeed(&["table", "rename", "parted", "plain"]);
    assert!(!cell.holds("plain", json!({"prefix": "a/"}), since));
}

#[test]
fn the_row_commands_take_a_prefix() {
    let cell = Tenants::start(2);
    cell.put("parted", &[("a/1", 1), ("a/2", 2), ("b/1", 1)]);
    assert_eq!(
        cell.succeed(&["scan", "parted", "--prefix", "b/", "--index", "n", "--is", "1"]),
        "b/1\t{\"n\":1}\n"
    );
    let (has_succeeded, text) = cell.command(&["delete", "parted", "--prefix", ""]);
    assert!(!has_succeeded && text.contains("skein table empty parted"), "{text}");
    assert!(!cell.command(&["delete", "parted", "--prefix", "a/", "--if-unchanged-since", "1h ago"]).0);
    assert!(cell.succeed(&["delete", "parted", "--prefix", "a/"]).starts_with("deleted 2 rows at "));
    assert_eq!(cell.keys("/parted"), ["b/1"]);
}
