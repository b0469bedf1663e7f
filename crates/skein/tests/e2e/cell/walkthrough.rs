//! Follows the published user guide on managing peers, command by command: starts one server, adds
//! two more that hail it, takes the atlas through its states, and creates two cohorts in a new
//! cell.

use crate::support::peers::{FIRST, Ground, Peer, SECOND, THIRD, settled, wait_for_atlas};
use crate::support::within;
use rustix::process::Signal;
use serde_json::{Value, json};

const ROW: &str = "/table/0x1?key=apple";

#[test]
fn from_one_server_to_three() {
    let ground = Ground::new();
    // "Just starting out": a server without --solo has no atlas.
    let first = ground.start_with(FIRST, None, &["--request-timeout", "200ms"]);
    let row = first.get("/table/0x1?key=123");
    assert_eq!((row.status, row.json()["type"].as_str()), (504, Some("urn:skein:problem:no-atlas")));

    // Restart with the default timeout, which is long enough for a busy machine.
    first.server.stop();
    let first = ground.start(FIRST, None);

    // "The cohorts getter and setter".
    let atlas = first.get("/atlas");
    assert_eq!((atlas.text(), atlas.said("content-type")), (r#"[{"state":"empty"}]"#, "application/json"));
    first.put_atlas(&[&[FIRST]]);
    assert_eq!(first.get("/table/0x1?key=123").status, 404);

    // "The hail method": the second server learns the atlas from the first.
    let second = ground.start(SECOND, Some(&first));
    wait_for_atlas(&[&second], &settled(&[&[FIRST]]));
    assert_eq!(second.get("/atlas").text(), format!(r#"[{{"state":"settled","hosts":["{FIRST}"]}}]"#));

    // "All servers are equally functional": write on one, read on the other.
    let written = second.put(ROW, r#"{"v":"antelope"}"#);
    let read = first.get(ROW);
    assert_eq!((read.status, read.text()), (200, r#"{"v":"antelope"}"#));
    assert_eq!(read.said("etag"), written.said("etag"));
    // Load enough rows that copying them takes a noticeable time.
    first.load(100_000);

    // The atlas passes through the settled, issuing and moving states.
    let third = ground.start(THIRD, Some(&first));
    wait_for_atlas(&[&third], &settled(&[&[FIRST]]));
    let all = [FIRST, SECOND, THIRD];
    let has_store = |peer: &&Value| peer["store"].is_string();
    within(|| (first.status()["peers"].as_array()?.iter().filter(has_store).count() == 3).then_some(()));
    // Pause the new servers, so that each state lasts until the test has seen it.
    second.server.signal(Signal::STOP);
    third.server.signal(Signal::STOP);
    first.put_atlas(&[&all]);
    let mut target = all;
    target.sort_unstable();
    let step = |state: &str| json!([{ "state": state, "origin": [FIRST], "target": target }]);
    assert_eq!(first.atlas(), step("issuing"));
    second.server.signal(Signal::CONT);
    wait_for_atlas(&[&first], &step("moving"));
    third.server.signal(Signal::CONT);
    wait_for_atlas(&[&first, &second, &third], &settled(&[&all]));
    for peer in [&first, &second, &third] {
        assert_eq!(peer.get(ROW).text(), r#"{"v":"antelope"}"#);
    }

    // The cell tolerates the failure of any one of the three servers.
    first.server.kill();
    let again = second.put(ROW, r#"{"v":"aardvark"}"#);
    let read = third.get(ROW);
    assert_eq!((read.text(), read.said("etag")), (r#"{"v":"aardvark"}"#, again.said("etag")));
}

#[test]
fn two_cohorts_are_scanned_in_parallel() {
    let ground = Ground::new();
    let first = ground.start(FIRST, None);
    let second = ground.start(SECOND, Some(&first));
    within(|| {
        let peers = first.status()["peers"].as_array().unwrap().len();
        (peers == 2).then_some(())
    });
    first.put_atlas(&[&[FIRST], &[SECOND]]);
    wait_for_atlas(&[&first, &second], &settled(&[&[FIRST], &[SECOND]]));

    second.put(ROW, r#"{"v":"antelope"}"#);
    for (key, value) in [
        ("banana", "baboon"),
        ("grape", "giraffe"),
        ("kiwi", "kangaroo"),
        ("orange", "orangutan"),
        ("kiwi", "kangaroo"),
        ("orange", "orangatan"),
    ] {
        first.put(&format!("/table/0x1?key={key}"), &format!(r#"{{"v":"{value}"}}"#));
    }
    let whole = [
        ("apple", "antelope"),
        ("banana", "baboon"),
        ("grape", "giraffe"),
        ("kiwi", "kangaroo"),
        ("orange", "orangatan"),
    ];
    assert_eq!(rows(&first, "/table/0x1"), named(&whole));
    assert_eq!(rows(&second, "/table/0x1"), named(&whole));

    let hosts = |slice: u32| first.get(&format!("/hosts?slice={slice}&nslices=2")).json();
    let at = |peer: &Peer| json!([{ "weight": 1, "addr": peer.server.http, "sslAddr": null }]);
    within(|| (hosts(1) == at(&second)).then_some(()));
    assert_eq!(hosts(0), at(&first));

    // Read each slice from the peer that holds it. Together, the slices make up the whole table.
    assert_eq!(
        rows(&first, "/table/0x1?slice=0&nslices=2"),
        named(&[("banana", "baboon"), ("grape", "giraffe"), ("kiwi", "kangaroo")])
    );
    assert_eq!(
        rows(&second, "/table/0x1?slice=1&nslices=2"),
        named(&[("apple", "antelope"), ("orange", "orangatan")])
    );
    // Any other peer returns the same rows.
    assert_eq!(
        rows(&first, "/table/0x1?slice=1&nslices=2"),
        named(&[("apple", "antelope"), ("orange", "orangatan")])
    );

    // A batch is atomic, whichever cohorts its rows are in and whichever peer receives it.
    let batch = json!([
        {"table": "0x1", "key": "banana", "op": "update", "value": {"v": "boa"}},
        {"table": "0x1", "key": "apple", "op": "update", "value": {"v": "ape"}}]);
    let written = first.ask("POST", "/batch-write", &[], &batch.to_string());
    assert_eq!(written.status, 200, "{written:?}");
    for peer in [&first, &second] {
        let rows = rows(peer, "/table/0x1");
        assert!(rows.contains(&("apple".into(), json!({"v": "ape"}))), "{rows:?}");
        assert!(rows.contains(&("banana".into(), json!({"v": "boa"}))), "{rows:?}");
    }
}

/// Returns the keys and values in scan order.
fn rows(peer: &Peer, target: &str) -> Vec<(String, Value)> {
    let reply = peer.get(target);
    assert_eq!(reply.status, 200, "{reply:?}");
    let rows = reply.json();
    let row = |row: &Value| (row["key"].as_str().unwrap().to_owned(), row["value"].clone());
    rows.as_array().unwrap().iter().map(row).collect()
}

fn named(rows: &[(&str, &str)]) -> Vec<(String, Value)> {
    rows.iter().map(|(key, value)| ((*key).to_owned(), json!({ "v": value }))).collect()
}
