//! Tests that events, dead letters and former secrets keep nothing that has been erased.

use super::*;
use crate::cell::erasure::{FLAGS, search, token};
use std::collections::BTreeSet;

const CODE: &str = "export const on = { hear: 'table t', hearAll: 'table t batch 9' }
    export function hear({ key, value }, db) {
      if (key === 'acme/dead') throw refuse(400, 'no')
      db.put('seen', key, value.length)
    }
    export function hearAll(changes, db) { changes.forEach(it => db.put('seen', `all ${it.key}`, 0)) }";

fn server(ground: &Ground) -> Peer {
    let peer = backups::solo(&backups::path(ground, "solo"), &FLAGS);
    create(&peer, &["t", "seen"]);
    upload(&peer, "a", CODE);
    peer
}

fn listed(peer: &Peer, what: &str) -> usize {
    serde_json::from_str::<Vec<Value>>(&peer.command(&["app", what, "a", "--json"])).unwrap().len()
}

#[test]
fn an_erased_value_is_neither_delivered_nor_kept() {
    let ground = Ground::new();
    let peer = server(&ground);
    let [handled, dead, waiting, large, kept] = [1, 2, 3, 4, 5].map(token);
    let put = |key: &str, text: &str| peer.put(&format!("/table/t?key={key}"), &json!(text).to_string());
    put("acme/handled", &handled);
    put("acme/dead", &dead);
    within(|| (listed(&peer, "dead-letters") == 1 && listed(&peer, "events") == 0).then_some(()));
    ok(admin(&peer, "POST", "/admin/apps/a/pause", ""));
    put("acme/waiting", &waiting);
    put("acme/large", &format!("{large}{}", "x".repeat(20_000)));
    put("other", &kept);

    assert_eq!(admin(&peer, "POST", "/admin/erasures?tables=t&prefix=acme/", "").status, 202);
    ok(admin(&peer, "POST", "/admin/apps/a/resume", ""));
    peer.command(&["erase", "--list", "--wait"]);
    within(|| (listed(&peer, "events") == 0).then_some(()));
    assert_eq!(listed(&peer, "dead-letters"), 0);
    let rows = ["other", "all%20other", "acme/waiting", "all%20acme/waiting", "acme/large"];
    assert_eq!(rows.map(|key| peer.get(&format!("/table/seen?key={key}")).status), [200, 200, 404, 404, 404]);
    let needles = [&handled, &dead, &waiting, &large, &kept].map(|it| it.as_bytes());
    assert_eq!(search(&ground.path("solo"), &needles), BTreeSet::from([4]));
}

#[test]
fn a_former_secret_leaves_the_disk() {
    let ground = Ground::new();
    let peer = server(&ground);
    let [replaced, removed, kept] = [1, 2, 3].map(token);
    for (name, value) in [("A", &replaced), ("B", &removed), ("A", &kept)] {
        ok(admin(&peer, "PUT", &format!("/admin/apps/a/secrets?name={name}"), value));
    }
    ok(admin(&peer, "DELETE", "/admin/apps/a/secrets?name=B", ""));
    let found = || {
        peer.command(&["erase", "--list", "--wait"]);
        search(&ground.path("solo"), &[&replaced, &removed, &kept].map(|it| it.as_bytes()))
    };
    assert_eq!(found(), BTreeSet::from([2]));
    ok(admin(&peer, "DELETE", "/admin/apps/a", ""));
    assert_eq!(found(), BTreeSet::new());
}
