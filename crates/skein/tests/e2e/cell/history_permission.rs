//! Tests that a grant does not reach back to versions that were replaced before it.

use super::backups::{ends, path};
use crate::support::locked::{Locked, bearer};
use crate::support::peers::Ground;
use crate::support::shared::{problem_saying, written};
use crate::support::start::free_addr;
use crate::support::wire::{Connection, Reply, ask, head};
use crate::support::{Server, within};
use serde_json::{Value, json};

/// Sends a request, and returns the streamed response up to the first occurrence of `end`.
fn stream_until(addr: &str, request: &[u8], end: &str) -> String {
    let mut connection = Connection::open(addr);
    connection.send(request).unwrap();
    connection.wait_for_text(end)
}

fn values(reply: &Reply) -> Vec<Value> {
    assert_eq!(reply.status, 200, "{reply:?}");
    reply.json().as_array().unwrap().iter().map(|row| row["value"].clone()).collect()
}

/// Replaces `a`, deletes `b` and keeps `c`. Returns a timestamp from before those changes.
fn remove_secrets(cell: &Locked) -> u64 {
    let put = |row, value| written(&cell.data(&cell.root, "PUT", row, value));
    put("/orders/c", "3");
    put("/orders/a", r#""secret""#);
    let before = put("/orders/b", r#""secret""#);
    put("/orders/a", "1");
    cell.data(&cell.root, "DELETE", "/orders/b", "");
    before
}

#[test]
fn no_route_shows_a_version_that_was_replaced_before_the_grant() {
    let cell = Locked::new();
    let index = cell.admin(&cell.root, "PATCH", "/admin/tables/orders", r#"{"index":{"n":"/n"}}"#);
    assert!(index.status < 300, "{index:?}");
    let then = remove_secrets(&cell);
    let late = cell.user("late", "read orders; write orders; schema; call late");
    let after = written(&cell.data(&late, "PUT", "/orders/a", "2"));
    let get = |target: &str| cell.data(&late, "GET", target, "");
    for target in [
        format!("/orders/a?at={then}"),
        format!("/orders/b?at={then}"),
        format!("/orders?at={then}"),
        format!("/orders?pick=between&since={then}"),
        format!("/orders?pick=through&since={then}"),
        format!("/orders?watch&since={then}"),
        format!("/orders?by=n&until={then}"),
    ] {
        problem_saying(&get(&target), 403, "forbidden", "\"history\"");
    }
    let rewind = cell.admin(&late, "POST", &format!("/admin/tables/orders/rewind?to={then}"), "");
    problem_saying(&rewind, 403, "forbidden", "\"history\"");
    let app = "export const allow = { history: true }; export const peek = (_, db) => db.get('orders', 'a')";
    assert_eq!(cell.admin(&cell.root, "PUT", "/admin/apps/late", app).status, 200);
    let (token, clock) = (bearer(&late), then.to_string());
    let headers = [("Authorization", &token[..]), ("Read-TxClock", &clock)];
    let batch = br#"[{"table":"orders","key":"a"}]"#;
    assert_eq!(ask(&cell.server.http, "POST", "/batch-read", &headers, batch).status, 403);
    problem_saying(
        &ask(&cell.server.http, "GET", "/late@peek", &headers, b""),
        403,
        "app-refused",
        "history",
    );

    // What was current at the grant, or later, is visible.
    assert_eq!(get(&format!("/orders/c?at={then}")).text(), "3");
    assert_eq!(values(&get(&format!("/orders?at={}", after - 1))), [1, 3]);
    assert_eq!(values(&get("/orders?pick=between&since=0")), [2, 1, 3]);
    assert_eq!(get("/orders?pick=between&count").json()["count"], 3);
    for pick in ["latest", "between"] {
        assert_eq!(values(&get(&format!("/orders?key=a&time={then}&pick={pick}"))), [3]);
    }
    assert_eq!(values(&get(&format!("/orders?key=a&time={}&pick=between", after - 1))), [1, 3]);
    let copy =
        stream_until(&cell.server.http, &head("GET", "/orders?watch&since=0", &headers[..1], b""), "closed");
    assert_eq!((copy.matches("\"key\"").count(), copy.contains("secret")), (3, false), "{copy}");

    let auditor = cell.user("auditor", "read orders; history orders");
    assert_eq!(cell.data(&auditor, "GET", &format!("/orders/b?at={then}"), "").json(), "secret");
}

#[test]
fn a_restored_grant_does_not_reach_back() {
    let (cell, ground) = (Locked::new(), Ground::new());
    let retained = cell.admin(&cell.root, "PATCH", "/admin/tables/orders", r#"{"retain":"forever"}"#);
    assert!(retained.status < 300, "{retained:?}");
    let early = cell.user("early", "read orders");
    remove_secrets(&cell);
    let late = cell.user("late", "read orders");
    let target = path(&ground, "backups");
    let mut backup = crate::support::skein();
    backup.args(["backup", "create", &target, "--url", &cell.server.admin]).env("SKEIN_TOKEN", &cell.root);
    assert!(backup.output().unwrap().status.success());
    ends(0, &["restore", &target, &path(&ground, "new")]);
    let restored = Server::start(&["--solo"], &ground.path("new"));
    let sees_secrets = |token: &str| {
        let history =
            ask(&restored.http, "GET", "/orders?pick=between", &[("Authorization", &bearer(token))], b"");
        values(&history).contains(&json!("secret"))
    };
    assert_eq!([sees_secrets(&early), sees_secrets(&late)], [true, false]);
}

#[test]
fn the_etcd_api_reports_revisions_from_before_the_grant_as_compacted() {
    let address = free_addr().to_string();
    let cell = Locked::with(&["--etcd-addr", &address]);
    within(|| (ask(&address, "GET", "/readyz", &[], b"").status == 200).then_some(()));
    let call = |token: &str, call: &str, body: Value| {
        ask(
            &address,
            "POST",
            &format!("/v3/kv/{call}"),
            &[("Authorization", token)],
            body.to_string().as_bytes(),
        )
    };
    let put =
        |value: &str| assert_eq!(call(&cell.root, "put", json!({"key": "keys", "value": value})).status, 200);
    put("old1");
    put("new1");
    let late = cell.user("late", "read etcd");
    put("new2");
    let range = |revision: u64| json!({"key": "keys", "revision": revision});
    assert_eq!(call(&cell.root, "range", range(2)).json()["kvs"][0]["value"], "old1");
    assert_eq!(call(&late, "range", range(3)).json()["kvs"][0]["value"], "new1");
    assert!(call(&late, "range", range(2)).text().contains("compacted"));
    assert!(
        call(&late, "txn", json!({"success": [{"request_range": range(2)}]})).text().contains("compacted")
    );
    let watch = |start: u64, end| {
        let body =
            json!({"create_request": {"key": "keys", "start_revision": start, "prev_kv": true}}).to_string();
        let request = head("POST", "/v3/watch", &[("Authorization", &late)], body.as_bytes());
        stream_until(&address, &[&request, body.as_bytes()].concat(), end)
    };
    assert!(!watch(3, "compact_revision").contains("old1"));
    assert!(watch(4, "new2").contains("new1"));
}

#[test]
fn the_access_list_points_out_permissions_on_a_renamed_table() {
    let cell = Locked::new();
    cell.user("web", "read orders");
    let has_note = || cell.admin(&cell.root, "GET", "/admin/access", "").text().contains("on orders apply");
    assert!(!has_note());
    assert!(cell.admin(&cell.root, "PATCH", "/admin/tables/orders", r#"{"name":"sales"}"#).status < 300);
    assert!(has_note());
}
