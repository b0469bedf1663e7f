//! Tests of the per-request limit on work and memory.

use crate::support::shared::{Table, problem, problem_saying, written};
use crate::support::wire::Reply;
use crate::support::{Server, wire, within};
use serde_json::{Value, json};

const JSON_PATCH: (&str, &str) = ("Content-Type", "application/json-patch+json");

/// A JSON Patch that doubles an object the given number of times.
fn doubling(times: usize) -> Value {
    (0..times).map(|n| json!({"op": "copy", "from": "", "path": format!("/c{n}")})).collect()
}

/// An object of about a kilobyte.
fn seed() -> Value {
    json!({"a": "x".repeat(1000)})
}

/// A batch that applies the same operation to the given number of rows.
fn batch(rows: usize, op: &str, value: &Value) -> Value {
    let op =
        |n: usize| json!({"table": "plain", "key": n.to_string(), "op": op, "value": value, "orSkip": true});
    (0..rows).map(op).collect()
}

/// A JSON Patch that shifts all elements of an array the given number of times.
fn shifts(times: usize) -> Value {
    json!(vec![json!({"op": "add", "path": "/0", "value": 1}); times])
}

/// A server whose requests do not time out on a busy machine.
struct Patient {
    server: Server,
    _dir: tempfile::TempDir,
}

impl Patient {
    fn start() -> Patient {
        let dir = tempfile::tempdir().unwrap();
        let server = Server::start(&["--solo", "--init", "--request-timeout", "50s"], dir.path());
        let schema = b"table plain { id: 1; }; table tagged { id: 2; index: tags; };
            table cache { id: 3; keep: memory; size: 8MiB; };";
        assert_eq!(wire::ask(&server.admin, "PUT", "/admin/schema", &[], schema).status, 200);
        Patient { server, _dir: dir }
    }

    fn ask(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &Value) -> Reply {
        wire::ask(&self.server.http, method, path, headers, body.to_string().as_bytes())
    }

    fn get(&self, path: &str) -> Reply {
        wire::ask(&self.server.http, "GET", path, &[], b"")
    }

    fn batch(&self, body: &Value) -> Reply {
        self.ask("POST", "/batch-write", &[], body)
    }
}

#[test]
fn the_output_of_all_patches_in_a_batch_has_one_limit() {
    let server = Patient::start();
    let time = written(&server.batch(&batch(60, "create", &seed())));
    // Each result is 1 MB.
    problem_saying(&server.batch(&batch(60, "patch", &doubling(10))), 413, "too-large", "48 MiB");
    assert_eq!(server.get(&format!("/plain?since={time}")).text(), "[]", "nothing was written");
    written(&server.batch(&batch(2, "patch", &doubling(10))));
    assert!(1_000_000 < server.get("/plain/1").body.len());
}

#[test]
fn a_single_patch_has_the_same_limit_on_disk_and_in_memory() {
    let server = Patient::start();
    for row in ["/plain/a", "/cache/a"] {
        written(&server.ask("PUT", row, &[], &seed()));
        for _ in 0..2 {
            let headers = [JSON_PATCH, ("Transaction-ID", "c057")];
            let headers = if row == "/plain/a" { &headers[..] } else { &headers[..1] };
            problem(&server.ask("PATCH", row, headers, &doubling(40)), 413, "too-large");
        }
        written(&server.ask("PATCH", row, &[JSON_PATCH], &doubling(10)));
        assert!(1_000_000 < server.get(row).body.len());
    }
}

#[test]
fn index_rows_count_against_the_limit() {
    // Every index entry contains a copy of the row key.
    let tagged = |key: usize| {
        let key = format!("{key}{}", "k".repeat(16_000));
        json!({"table": "tagged", "key": key, "op": "merge", "create": true, "value": {"tags": Vec::from_iter(0..850)}})
    };
    problem_saying(&Patient::start().batch(&(0..4).map(tagged).collect()), 413, "too-large", "48 MiB");
}

#[test]
fn the_work_of_a_batch_over_several_cohorts_has_one_limit() {
    let server = Patient::start();
    let cohort = json!({"hosts": server.get("/atlas").json()[0]["hosts"]});
    assert_eq!(server.ask("PUT", "/atlas", &[], &json!(vec![cohort; 4])).status, 200);
    within(|| {
        let atlas = server.get("/atlas").json();
        let cohorts = atlas.as_array().unwrap();
        (cohorts.len() == 4 && cohorts.iter().all(|it| it["state"] == "settled")).then_some(())
    });
    let time = written(&server.batch(&batch(16, "create", &json!(vec![0; 10_000]))));
    // Patching one row uses a tenth of the work limit, so 16 rows exceed it.
    problem(&server.batch(&batch(16, "patch", &shifts(300))), 413, "too-large");
    assert_eq!(server.get(&format!("/plain?since={time}")).text(), "[]", "nothing was written");
    written(&server.batch(&batch(4, "patch", &shifts(300))));
}

#[test]
fn a_batch_read_has_a_limit_on_its_values() {
    let table = Table::new();
    written(&table.ask("PUT", "a", &[("Content-Type", "text/plain")], &"x".repeat(3 << 20)));
    let rows = json!(vec![json!({"table": table.name(), "key": "a"}); 1000]).to_string();
    problem_saying(&table.solo.ask("POST", "/batch-read", &[], &rows), 413, "too-large", "bytes of values");
}

#[test]
fn a_condition_in_a_batch_has_a_limit_on_its_etags() {
    let table = Table::new();
    let op = json!([{"table": table.name(), "key": "a", "op": "delete", "ifMatch": (["1"; 101].join(","))}]);
    problem_saying(&table.solo.batch(&[], &op.to_string()), 413, "too-large", "ETags");
}
