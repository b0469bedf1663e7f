//! A name is not an identity: nothing that began on one table continues on another of its name.

use crate::support::Server;
use crate::support::shared::{etag, problem, written};
use crate::support::wire::{Connection, ask, head};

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
    }
    problem(&send("PUT", "/live/a", &[("If-Match", &etag(times[0]))], "3"), 412, "stale");
    let resumed = send("GET", "/live/a", &[("Range", "bytes=0-0"), ("If-Range", &etag(own))], "");
    assert_eq!(resumed.status, 200);
    // A client that has read the new table can write to it, however old its rows are.
    written(&send("PUT", "/live/a", &[("Condition-TxClock", &own.to_string())], "3"));
    written(&send("PUT", "/live/b", &[("Condition-TxClock", &deleted.to_string())], "3"));
    written(&send("PUT", "/live/never", &[("Condition-TxClock", &now.to_string())], "3"));
}
