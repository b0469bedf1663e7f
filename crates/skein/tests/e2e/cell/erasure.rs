//! Tests that erased rows become unreadable at once, and then leave the files of every peer.

use crate::support::peers::{Ground, HOSTS, Peer, replicate, start_all};
use crate::support::start::free_addr;
use crate::support::wire::ask;
use crate::support::{noise, within};
use base64::Engine as _;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::Path;

/// Small segments keep the search quick.
pub(super) const FLAGS: [&str; 2] = ["--log-segment", "4MiB"];

/// A text that occurs nowhere else. It is random, so LZ4 stores its first copy in a block as it is.
pub(super) fn token(seed: u64) -> String {
    noise(seed, 12).iter().map(|byte| char::from(b'a' + byte % 26)).collect()
}

/// The positions of the needles that occur in any file below a directory.
pub(super) fn search(dir: &Path, needles: &[&[u8]]) -> BTreeSet<usize> {
    let mut found = BTreeSet::new();
    // A running server may delete files during the search.
    for path in std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        found.extend(search(&path, needles));
        let bytes = if path.is_file() { std::fs::read(&path).unwrap_or_default() } else { Vec::new() };
        let written = Vec::from_iter(bytes.chunks(4096).filter(|block| **block != [0; 4096])).concat();
        let mut begins_needle = [false; 256];
        needles.iter().for_each(|needle| begins_needle[usize::from(needle[0])] = true);
        for (at, byte) in written.iter().enumerate() {
            if begins_needle[usize::from(*byte)] {
                found.extend(needles.iter().position(|needle| written[at..].starts_with(needle)));
            }
        }
    }
    found
}

fn admin(peer: &Peer, method: &str, path: &str) -> (u16, Value) {
    let reply = ask(&peer.server.admin, method, path, &[], b"");
    (reply.status, reply.json())
}

fn keys(peer: &Peer, query: &str) -> Vec<String> {
    let reply = within(|| Some(peer.get(query)).filter(|reply| reply.status != 503));
    assert_eq!(reply.status, 200, "{reply:?}");
    reply.json().as_array().unwrap().iter().map(|row| row["key"].as_str().unwrap().to_owned()).collect()
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn erased_rows_leave_every_peer_including_one_that_was_down() {
    let ground = Ground::new();
    let mut peers = start_all(&HOSTS, |host, hail| ground.start_with(host, hail, &FLAGS));
    replicate(&peers, 2);
    let [key, old, new, kept] = [1, 2, 3, 4].map(token);
    let (blob, large) = (noise(5, 300 << 10), noise(6, 2 << 20));
    let peer = &peers[0];
    peer.command(&["table", "create", "users", "--unique", "email"]);
    peer.command(&["table", "create", "files"]);
    let email = |text: &str| json!({"email": text}).to_string();
    peer.put(&format!("/users/acme%2F{key}"), &email(&old));
    let expiring = || peer.ask("PUT", &format!("/users/acme%2F{key}"), &[("expires-in", "1d")], &email(&new));
    within(|| (expiring().status == 200).then_some(()));
    peer.put("/users/other", &email(&kept));
    peer.put("/users/other", &email("changed"));
    for (name, bytes) in [("blob", &blob), ("large", &large)] {
        let headers = [("content-type", "application/octet-stream")];
        within(|| {
            (ask(&peer.server.http, "PUT", &format!("/files/acme%2F{name}"), &headers, bytes).status == 200)
                .then_some(())
        });
    }
    let needles =
        [key.as_bytes(), old.as_bytes(), new.as_bytes(), &blob[500..516], &large[500..516], kept.as_bytes()];
    let down = peers.pop().unwrap();
    within(|| (search(&ground.dir(down.host), &needles).len() == needles.len()).then_some(()));
    down.server.stop();

    let peer = &peers[0];
    let (status, erasure) = within(|| {
        Some(admin(peer, "POST", "/admin/erasures?tables=users,files&prefix=acme/"))
            .filter(|(status, _)| *status < 500)
    });
    assert_eq!(status, 202, "{erasure}");
    let path = format!("/admin/erasures/{}", erasure["id"].as_str().unwrap());
    within(|| {
        let (_, erasure) = admin(peer, "GET", &path);
        assert_ne!(erasure["done"], true);
        let [only] = &erasure["waitingFor"].as_array()?[..] else { return None };
        only.as_str()?.contains(down.host).then_some(())
    });
    peers.push(ground.start_with(down.host, peers.first(), &FLAGS));
    peers[0].command(&["erase", "--list", "--wait"]);
    for host in HOSTS {
        assert_eq!(search(&ground.dir(host), &needles), BTreeSet::from([5]), "{host}");
    }
    assert_eq!(keys(&peers[2], "/users?pick=between&since=0"), ["other", "other"]);
}

#[test]
fn erased_rows_are_unreadable_at_once_and_other_rows_keep_their_history() {
    let ground = Ground::new();
    let peer = ground.start_with(HOSTS[0], None, &[&FLAGS[..], &["--solo"]].concat());
    peer.command(&["table", "create", "users", "--partition", "/", "--unique", "email"]);
    let put =
        |key: &str, email: &str| peer.put(&format!("/users/{key}"), &json!({"email": email}).to_string());
    let first = put("other%2F1", "other").number("value-txclock");
    put("acme%2F1", "old");
    let before = put("acme%2F1", "new").number("value-txclock");
    for bad in [
        "tables=users",
        "tables=users&prefix=",
        "tables=users&all&prefix=a",
        "prefix=a",
        "tables=users&key=b&end=a",
    ] {
        assert_eq!(admin(&peer, "POST", &format!("/admin/erasures?{bad}")).0, 400, "{bad}");
    }
    assert_eq!(admin(&peer, "POST", "/admin/erasures?tables=users,none&prefix=acme/").0, 404);
    assert_eq!(keys(&peer, "/users?prefix=acme/"), ["acme/1"]);

    peer.command(&["erase", "users", "--prefix", "acme/"]);
    let check = || {
        assert_eq!(peer.get(&format!("/users/acme%2F1?at={before}")).status, 404);
        assert_eq!(keys(&peer, "/users?pick=between&since=0"), ["other/1"]);
        assert_eq!(keys(&peer, &format!("/users?until={before}")), ["other/1"]);
        assert_eq!(keys(&peer, &format!("/users?by=email&from=a&until={before}")), ["other/1"]);
        let stale = peer.ask("PUT", "/users/acme%2F1", &[("condition-txclock", &before.to_string())], "1");
        assert_eq!(stale.status, 412);
    };
    check();
    assert!(peer.command(&["erase", "--list", "--wait"]).contains("the data has left the disks"));
    check();
    // This watch cannot report the deletions, so it must not look complete.
    assert_eq!(peer.get(&format!("/users?watch&since={first}")).status, 410);
    put("acme%2F2", "new");
    assert_eq!(keys(&peer, "/users?by=email&is=new"), ["acme/2"]);
    assert!(peer.command(&["audit"]).contains("prefix \"acme/\" of users"));
}

#[test]
fn a_purged_table_and_a_physical_etcd_compaction_leave_the_disk() {
    let (ground, address) = (Ground::new(), free_addr().to_string());
    let peer =
        ground.start_with(HOSTS[0], None, &[&FLAGS[..], &["--solo", "--etcd-addr", &address]].concat());
    let [row, old, new] = [1, 2, 3].map(token);
    peer.command(&["table", "create", "people"]);
    peer.put("/people/ann", &json!(row).to_string());
    within(|| (ask(&address, "GET", "/readyz", &[], b"").status == 200).then_some(()));
    let etcd = |call: &str, body: Value| {
        let reply = ask(&address, "POST", &format!("/v3/kv/{call}"), &[], body.to_string().as_bytes());
        assert_eq!(reply.status, 200, "{reply:?}");
        reply.json()
    };
    let base64 = |text: &str| base64::engine::general_purpose::STANDARD.encode(text);
    let [_, revision] = [&old, &new].map(|value| {
        etcd("put", json!({"key": "aw==", "value": base64(value)}))["header"]["revision"].take()
    });
    etcd("put", json!({"key": "bA==", "value": "bA=="}));
    let needles = [&row, &old, &new].map(String::as_bytes);
    assert_eq!(search(&ground.dir(peer.host), &needles).len(), 3);

    peer.command(&["table", "drop", "people", "--now", "--yes"]);
    etcd("compaction", json!({"revision": revision, "physical": true}));
    peer.command(&["erase", "--list", "--wait"]);
    assert_eq!(search(&ground.dir(peer.host), &needles), BTreeSet::from([2]));
    assert_eq!(etcd("range", json!({"key": "aw==", "revision": revision}))["kvs"][0]["value"], base64(&new));
}
