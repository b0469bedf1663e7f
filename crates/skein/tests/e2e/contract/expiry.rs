//! Tests of values that expire.

use crate::support::Server;
use crate::support::shared::{Table, problem, problem_saying, written};
use crate::support::wire::ask;
use std::thread::sleep;
use std::time::{Duration, Instant};

#[test]
fn an_expired_row_is_gone_for_reads_scans_and_conditions_alike() {
    let table = Table::new();
    table.put("b", "1");
    let time = written(&table.ask("PUT", "a", &[("Expires-In", "2")], "1"));
    let fresh = table.get("a");
    assert!(matches!(fresh.number("expires-in"), 1 | 2), "{fresh:?}");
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
    // The past does not change.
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
    // The end is a version like a deletion, so a watcher sees it.
    let changes = send("GET", &format!("/sessions?since={time}&pick=between"), b"");
    let ends = |key: &str| {
        let list = changes.json();
        list.as_array().unwrap().iter().filter(|it| it["key"] == key && it["value"].is_null()).count()
    };
    assert_eq!((ends("left"), ends("used")), (1, 0), "{changes:?}");
}
