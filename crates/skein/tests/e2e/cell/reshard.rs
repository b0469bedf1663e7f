//! Tests of resharding while applications read and write through all peers.

use crate::cell::operations::three;
use crate::support::peers::{FIRST, Ground, Peer, SECOND, THIRD, settled, wait_for_atlas};
use crate::support::wire::{Reply, ask};
use crate::support::{run, said, within};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The number of accounts in the transfer workload, and their total balance.
const ACCOUNTS: usize = 12;
const SUM: u64 = 100 * ACCOUNTS as u64;
/// Number of rows that exist from the start and never change.
const ROWS: usize = 5000;

/// The HTTP addresses of all peers, used in turn.
struct Doors {
    addrs: Vec<String>,
    turn: AtomicUsize,
}

impl Doors {
    fn ask(&self, method: &str, target: &str, headers: &[(&str, &str)], body: &str) -> Reply {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        ask(&self.addrs[turn % self.addrs.len()], method, target, headers, body.as_bytes())
    }

    /// Retries a request on another peer after 503 or 504. The caller handles other errors.
    fn persist(&self, method: &str, target: &str, headers: &[(&str, &str)], body: &str) -> Reply {
        within(|| {
            let reply = self.ask(method, target, headers, body);
            (!matches!(reply.status, 503 | 504)).then_some(reply)
        })
    }

    fn get(&self, target: &str, headers: &[(&str, &str)]) -> Reply {
        let reply = self.persist("GET", target, headers, "");
        assert!(reply.status == 200 && reply.whole, "{target}: {reply:?}");
        reply
    }
}

fn account(number: usize) -> String {
    format!("/table/0x3?key=account-{number}")
}

/// Transfers amounts between accounts until stopped. Returns the number of transfers.
fn watcher(doors: &Doors, name: usize, stop: &AtomicBool) -> usize {
    let (mut moved, mut round) = (0, name);
    while !stop.load(Ordering::Relaxed) {
        round += 1;
        let (from, to) = (round % ACCOUNTS, (round * 5 + 1) % ACCOUNTS);
        if from == to {
            continue;
        }
        // Read both accounts at the same timestamp, then make the write conditional on that
        // timestamp.
        let first = doors.get(&account(from), &[]);
        let at = first.number("read-txclock").to_string();
        let second = doors.get(&account(to), &[("Read-TxClock", &at)]);
        let [from_has, to_has] = [&first, &second].map(|reply| reply.json().as_u64().unwrap());
        if from_has == 0 {
            continue;
        }
        let op = |number: usize, value: u64| json!({"table": "0x3", "key": format!("account-{number}"), "op": "update", "value": value});
        let batch = json!([op(from, from_has - 1), op(to, to_has + 1)]).to_string();
        let id = format!("{:x}", (name + 1) << 32 | round);
        let headers = [("Condition-TxClock", at.as_str()), ("Transaction-ID", id.as_str())];
        let written = doors.persist("POST", "/batch-write", &headers, &batch);
        match written.status {
            200 => moved += 1,
            // Another client wrote first, or a retry found that the first attempt had been aborted.
            // Either way, this transfer wrote nothing.
            412 | 409 => {}
            _ => panic!("{written:?}"),
        }
    }
    moved
}

/// The versions of each row that were acknowledged to a writer.
type Versions = BTreeMap<String, BTreeMap<u64, u64>>;

/// Increments this client's own rows until stopped.
fn counter(doors: &Doors, name: usize, stop: &AtomicBool) -> Versions {
    let mut versions = Versions::new();
    let mut count = 0u64;
    while !stop.load(Ordering::Relaxed) {
        count += 1;
        let key = format!("counter-{name}-{}", count % 7);
        let target = format!("/table/0x4?key={key}");
        let id = format!("c{name}{count:08x}");
        let written = doors.persist("PUT", &target, &[("Transaction-ID", &id)], &count.to_string());
        assert_eq!(written.status, 200, "{written:?}");
        let versions = versions.entry(key).or_default();
        let time = written.number("value-txclock");
        assert!(versions.keys().next_back().is_none_or(|latest| *latest < time), "{written:?}");
        versions.insert(time, count);
        let read = doors.get(&target, &[]);
        assert_eq!(read.text(), count.to_string(), "{read:?}");
    }
    versions
}

/// Scans the accounts, both as a whole and in slices at one timestamp. Returns the number of scans.
fn auditor(doors: &Doors, stop: &AtomicBool) -> usize {
    let mut looked = 0;
    while !stop.load(Ordering::Relaxed) {
        let whole = doors.get("/table/0x3", &[]);
        let until = whole.number("read-txclock");
        let mut whole: Vec<Value> = whole.json().as_array().unwrap().clone();
        let sum: u64 = whole.iter().map(|row| row["value"].as_u64().unwrap()).sum();
        assert_eq!((whole.len(), sum), (ACCOUNTS, SUM), "{whole:?}");
        let mut slices = Vec::new();
        for slice in 0..4 {
            let part = doors.get(&format!("/table/0x3?until={until}&slice={slice}&nslices=4"), &[]);
            slices.extend(part.json().as_array().unwrap().clone());
        }
        let key = |row: &Value| row["key"].as_str().unwrap().to_owned();
        slices.sort_by_key(key);
        whole.sort_by_key(key);
        assert_eq!(slices, whole);
        looked += 1;
    }
    looked
}

fn apply(ground: &Ground, peer: &Peer, cohorts: usize) -> String {
    let file = ground.path("wanted.json");
    let atlas = vec![json!({ "hosts": [FIRST, SECOND, THIRD] }); cohorts];
    std::fs::write(&file, json!(atlas).to_string()).unwrap();
    peer.command(&["atlas", "apply", file.to_str().unwrap(), "--yes"])
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn one_cohort_becomes_two_then_four_then_one_under_load_and_nobody_notices() {
    let ground = Ground::new();
    let peers = three(&ground);
    peers[0].load(ROWS);
    let addrs = peers.iter().map(|peer| peer.server.http.clone()).collect();
    let doors = Doors { addrs, turn: AtomicUsize::new(0) };
    let open =
        |number| json!({"table": "0x3", "key": format!("account-{number}"), "op": "create", "value": 100});
    let opened = json!((0..ACCOUNTS).map(open).collect::<Vec<_>>()).to_string();
    let opened = doors.persist("POST", "/batch-write", &[("Transaction-ID", "f00d")], &opened);
    assert_eq!(opened.status, 200, "{opened:?}");
    // A status request permanently aborts an unknown transaction.
    assert_eq!(doors.persist("GET", "/tx-status", &[("Transaction-ID", "dead")], "").status, 409);
    let before = doors.get("/table/0x3", &[]);
    let then = before.number("read-txclock");

    let stop = AtomicBool::new(false);
    let (doors, stop) = (&doors, &stop);
    let (moved, versions) = std::thread::scope(|scope| {
        let watchers = [0, 1].map(|name| scope.spawn(move || watcher(doors, name, stop)));
        let counters = [0, 1].map(|name| scope.spawn(move || counter(doors, name, stop)));
        let auditor = scope.spawn(move || auditor(doors, stop));
        // If this thread fails, the others must stop, too.
        let changed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            for (step, cohorts) in [2, 4, 1].into_iter().enumerate() {
                let said = apply(&ground, &peers[step], cohorts);
                let number =
                    if cohorts == 1 { "1 cohort\n".to_owned() } else { format!("{cohorts} cohorts\n") };
                assert!(said.contains(&format!("settled: {number}")), "{said}");
                assert!(
                    said.contains(["1 cohort becomes 2", "2 cohorts become 4", "4 cohorts become 1"][step]),
                    "{said}"
                );
                let all: &[&str] = &[FIRST, SECOND, THIRD];
                wait_for_atlas(&[&peers[0], &peers[1], &peers[2]], &settled(&vec![all; cohorts]));
                for peer in &peers {
                    let status = |id| peer.ask("GET", "/tx-status", &[("Transaction-ID", id)], "");
                    let early = within(|| Some(status("f00d")).filter(|reply| reply.status != 504));
                    assert_eq!(
                        (early.status, early.said("value-txclock")),
                        (200, opened.said("value-txclock"))
                    );
                    assert_eq!(within(|| Some(status("dead")).filter(|it| it.status != 504)).status, 409);
                    let past = within(|| {
                        Some(peer.get(&format!("/table/0x3?until={then}"))).filter(|it| it.status == 200)
                    });
                    assert_eq!(past.text(), before.text());
                }
            }
        }));
        stop.store(true, Ordering::Relaxed);
        let looked = auditor.join().unwrap();
        let moved: usize = watchers.into_iter().map(|watcher| watcher.join().unwrap()).sum();
        let mut versions = Versions::new();
        counters.into_iter().for_each(|counter| versions.append(&mut counter.join().unwrap()));
        if let Err(panic) = changed {
            std::panic::resume_unwind(panic);
        }
        assert!(0 < looked, "no check was made");
        (moved, versions)
    });
    assert!(0 < moved, "nothing was moved");
    // All acknowledged writes exist, and no others.
    let mut found = Versions::new();
    for row in doors.get("/table/0x4?pick=between", &[]).json().as_array().unwrap() {
        let versions = found.entry(row["key"].as_str().unwrap().to_owned()).or_default();
        versions.insert(row["time"].as_u64().unwrap(), row["value"].as_u64().unwrap());
    }
    assert_eq!(found, versions);
    assert_eq!(doors.get("/table/0x2", &[]).json().as_array().unwrap().len(), ROWS);
}

#[test]
fn a_change_of_the_number_that_waits_for_a_dead_peer_says_so_and_can_be_cancelled() {
    let ground = Ground::new();
    let [first, second, third] = three(&ground);
    first.load(1000);
    third.server.kill();
    let file = ground.path("wanted.json");
    std::fs::write(&file, json!([{ "hosts": [FIRST] }, { "hosts": [THIRD] }]).to_string()).unwrap();
    let file = file.to_str().unwrap();
    first.command(&["atlas", "apply", file, "--yes", "--detach"]);
    let status = within(|| {
        let text = second.command(&["status"]);
        text.contains("1 cohort becomes 2: 0 of 2 slices moved").then_some(text)
    });
    let reason = "; waiting for all old and new cohorts to receive the new atlas";
    assert!(status.contains("slice 1 is moving: ") && status.contains(reason), "{status}");
    let planned = second.command(&["atlas", "plan", file]);
    assert!(planned.contains("nothing to change"), "{planned}");
    let cancelled = second.command(&["atlas", "cancel"]);
    assert!(cancelled.contains("cancelled: back to 1 cohort"), "{cancelled}");
    let watched = run(&["atlas", "watch", "--url", &first.server.admin_url()]);
    assert!(said(&watched).contains("settled: 1 cohort"), "{}", said(&watched));
    let rows = within(|| Some(second.get("/table/0x2")).filter(|reply| reply.status == 200));
    assert_eq!(rows.json().as_array().unwrap().len(), 1000);
}
