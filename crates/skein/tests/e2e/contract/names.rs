//! Tests that an operation started on one table never continues on a different table with the same
//! name.

use crate::support::Server;
use crate::support::shared::{etag, problem, written};
use crate::support::wire::{Connection, ask, head};
use serde_json::json;

#[test]
fn nothing_continues_on_the_table_that_has_taken_a_name_over() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::solo(dir.path());
    let schema =
        |text: &str| assert_eq!(ask(&server.admin, "PUT", "/admin/schema", &[], text.as_bytes()).status, 200);
    let send = |method, target: &str, headers: &[(&str, &str)], body: &str| {
        ask(&server.http, method, target, headers, body.as_bytes())
    };
    schema("table live { id: 1; }; table next { id: 2; };");
    let own = written(&send("PUT", "/next/a", &[], "2"));
    let deleted = written(&send("DELETE", "/next/b", &[], ""));
    let times = ["a", "b"].map(|key| written(&send("PUT", &format!("/live/{key}"), &[], "1")));
    let page = send("GET", "/live?limit=1", &[], "");
    let (link, seen) = (page.said("link")[1..].split('>').next().unwrap(), page.said("read-txclock"));
    let mut watch = Connection::open(&server.http);
    watch.send(&head("GET", "/live?watch", &[], b"")).unwrap();
    watch.wait_for_bytes();

    schema("table old { id: 1; }; table live { id: 2; };");
    let watched = watch.reply_to("GET").unwrap();
    assert!(watched.text().contains(r#"{"cut":"gone""#), "{watched:?}");
    let now = send("GET", "/live", &[], "").number("read-txclock");
    for reply in [
        send("GET", &format!("/{link}"), &[], ""),
        send("GET", &format!("/live?watch&since={seen}"), &[], ""),
        send("GET", "/live?watch", &[("Last-Event-ID", seen)], ""),
        send("GET", &format!("/live?watch&since={now}&tableId={}", watched.said("table-id")), &[], ""),
        send("GET", &format!("/live?pick=between&since={seen}"), &[], ""),
        ask(&server.admin, "POST", &format!("/admin/tables/live/rewind?to={seen}"), &[], b""),
        send("GET", "/table/live?key=a", &[("Read-TxClock", seen)], ""),
        send("POST", "/batch-read", &[("Read-TxClock", seen)], r#"[{"table": "live", "key": "a"}]"#),
    ] {
        problem(&reply, 410, "history-gone");
    }
    assert_eq!(send("GET", &format!("/table/0x2?key=a&at={seen}"), &[], "").text(), "2");
    assert_eq!(send("GET", &format!("/old/a?at={seen}"), &[], "").text(), "1");

    let version = times[0].to_string();
    for condition in [("Condition-TxClock", seen), ("Condition-TxClock", &version)] {
        assert_eq!(send("GET", "/live/a", &[condition], "").text(), "2");
        for row in ["/live/a", "/live/b", "/live/never"] {
            problem(&send("PUT", row, &[condition], "3"), 412, "stale");
        }
        problem(&send("POST", "/live/never", &[condition], "3"), 412, "stale");
    }
    problem(&send("PUT", "/live/a", &[("If-Match", &etag(times[0]))], "3"), 412, "stale");
    // A client that has read the new table can write to it, no matter how old the table's rows are.
    written(&send("PUT", "/live/a", &[("Condition-TxClock", &own.to_string())], "3"));
    written(&send("PUT", "/live/b", &[("Condition-TxClock", &deleted.to_string())], "3"));
    written(&send("PUT", "/live/never", &[("Condition-TxClock", &now.to_string())], "3"));
}

#[test]
fn one_batch_does_not_give_the_same_etag_to_the_tables_of_a_swap() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::solo(dir.path());
    let schema =
        |text: &str| assert_eq!(ask(&server.admin, "PUT", "/admin/schema", &[], text.as_bytes()).status, 200);
    let send = |method, headers: &[(&str, &str)]| {
        ask(&server.http, method, "/live/a", headers, if method == "PUT" { b"3" } else { b"" })
    };
    let batch =
        |ops: serde_json::Value| ask(&server.http, "POST", "/batch-write", &[], ops.to_string().as_bytes());
    schema("table live { id: 1; }; table next { id: 2; };");
    let put = |table, value| json!({"table": table, "key": "a", "op": "put", "value": value});
    let time = batch(json!([put("live", 11), put("next", 22)])).number("value-txclock");
    schema("table next { id: 1; }; table live { id: 2; };");

    let (old, new) = (etag(time), send("GET", &[]).said("etag").to_owned());
    for (tag, statuses) in [(&old, [200, 200, 412]), (&new, [304, 206, 200])] {
        let replies = [
            send("GET", &[("If-None-Match", tag)]),
            send("GET", &[("Range", "bytes=1-"), ("If-Range", tag)]),
            batch(json!([{"table": "live", "key": "a", "op": "hold", "ifMatch": tag}, put("next", 0)])),
        ];
        assert_eq!(replies.map(|reply| reply.status), statuses, "{tag}");
    }
    let rejected = send("PUT", &[("If-Match", &old)]);
    assert_eq!((rejected.status, rejected.said("etag")), (412, &*new));
    problem(&ask(&server.http, "GET", "/next/a", &[("If-Match", &new)], b""), 412, "stale");
    written(&send("PUT", &[("If-Match", &new)]));
}
