//! Tests of whole-table operations against real server processes.

use crate::support::peers::{Ground, Peer, replicate};
use crate::support::shared::{etag, problem, written};
use crate::support::within;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Removes the peer that leads the first cohort.
pub fn take_leader(peers: &mut Vec<Peer>) -> Peer {
    let leader =
        within(|| peers[0].status()["cohorts"][0]["leader"].as_str()?.parse::<skein_model::HostId>().ok());
    peers.remove(peers.iter().position(|peer| peer.host.parse() == Ok(leader)).unwrap())
}

#[test]
fn emptied_and_dropped_tables_and_sessions_stay_so_from_one_cohort_to_sixteen_and_back() {
    let ground = Ground::new();
    let peers = Vec::from(ground.cell_of_three(&[]));
    let get = |path: &str| within(|| Some(peers[1].get(path)).filter(|reply| reply.status < 500));
    peers[0].command(&["table", "create", "t", "--id", "2"]);
    written(&peers[0].ask("PUT", "/table/0x9?key=s", &[("Expires-In", "1h idle")], "1"));
    peers[0].load(500);
    peers[2].command(&["table", "empty", "t", "--yes"]);
    peers[0].load(200);
    let rows = get("/t").json();
    peers[2].command(&["table", "drop", "t", "--yes"]);
    replicate(&peers, 16);
    problem(&get("/table/0x2?key=00000007"), 404, "table-not-found");
    peers[1].command(&["table", "restore", "t"]);
    assert_eq!((get("/t").json(), get("/t?count").json()["count"].as_u64()), (rows, Some(200)));
    assert_eq!(get("/t?reverse&limit=2").json()[1]["key"], "00000198");
    peers[2].command(&["table", "empty", "t", "--yes"]);
    peers[0].load(3);
    replicate(&peers, 1);
    assert_eq!(get("/t?count").json()["count"], 3);
    assert!((5000..=5400).contains(&get("/table/0x9?key=s").number("expires-in")));
}

#[test]
fn a_table_in_memory_keeps_the_rows_used_last_until_its_leader_changes() {
    let ground = Ground::new();
    let mut peers = Vec::from(ground.cell_of_three(&[]));
    peers[0].command(&["table", "create", "cache", "--keep", "memory", "--size", "8KiB"]);
    // Retry, because leadership may still move to the preferred peer, whose in-memory table starts
    // empty.
    within(|| {
        peers[0].put("/cache/hits", "0");
        let counts = |n: usize| {
            peers[n % 3].put(&format!("/cache/{n}"), "1");
            peers[n % 3].ask("PATCH", "/cache/hits?add=1", &[], "").text().trim() == n.to_string()
        };
        ((1..100).all(counts) && peers[1].get("/cache/99").status == 200).then_some(())
    });
    assert_eq!(peers[2].get("/cache/1").status, 404);
    problem(&peers[0].ask("PUT", "/cache/large", &[], &"1".repeat(9000)), 413, "too-large");
    let batch = r#"[{"op":"delete","table":"0x1","key":"a"},{"op":"delete","table":"cache","key":"a"}]"#;
    for refused in [
        peers[0].get("/cache"),
        peers[0].get("/cache?watch"),
        peers[0].ask("GET", "/cache/hits", &[("Read-TxClock", "7")], ""),
        peers[0].ask("POST", "/batch-write", &[], batch),
    ] {
        problem(&refused, 400, "memory-table");
    }
    written(&peers[0].ask("PUT", "/cache/short", &[("Expires-In", "1")], "1"));
    within(|| (peers[1].get("/cache/short").status == 404).then_some(()));
    peers[0].command(&["table", "empty", "cache", "--yes"]);
    let old = etag(written(&peers[1].ask("POST", "/cache/hits", &[], "1")));

    take_leader(&mut peers).server.kill();
    assert_eq!(within(|| Some(peers[0].get("/cache/hits").status).filter(|status| *status < 500)), 404);
    written(&peers[0].put("/cache/hits", "2"));
    problem(&peers[1].ask("PUT", "/cache/hits", &[("If-Match", &old)], "3"), 412, "stale");
}

#[test]
fn two_hundred_articles_are_sold_exactly_once_while_the_leader_dies() {
    let ground = Ground::new();
    let mut peers = Vec::from(ground.cell_of_three(&[]));
    written(&peers[0].put("/table/0x1?key=stock", "200"));
    let (leader, ids, sold) = (take_leader(&mut peers), AtomicUsize::new(1), AtomicUsize::new(0));
    let sell = || loop {
        let id = ids.fetch_add(1, Ordering::Relaxed).to_string();
        let ask = |peer: &Peer| {
            peer.ask("PATCH", "/table/0x1?key=stock&add=-1&min=0", &[("Transaction-ID", &id)], "")
        };
        // Simulate a lost response by ignoring it and retrying on another peer.
        ask(&peers[0]);
        if within(|| Some(ask(&peers[1]).status).filter(|status| *status < 500)) == 200 {
            sold.fetch_add(1, Ordering::Relaxed);
        } else if peers[0].get("/table/0x1?key=stock").text() == "0" {
            return;
        }
    };
    std::thread::scope(|scope| {
        (0..8).for_each(|_| drop(scope.spawn(sell)));
        within(|| (20 < sold.load(Ordering::Relaxed)).then_some(()));
        leader.server.kill();
    });
    assert_eq!(sold.into_inner(), 200);
}
