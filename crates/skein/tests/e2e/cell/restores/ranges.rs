//! Tests of range operations and partitioned tables in backups.

use super::rewinds::{contents, fill};
use crate::cell::backup_watch::await_archive;
use crate::cell::backups::{back_up, ends, path, restored, solo, status};
use crate::support::peers::Ground;
use crate::support::shared::written;
use crate::support::within;
use serde_json::json;

/// Writes the code of the app `shop`, which copies the keys written in `t` to `seen`.
pub fn copying_app(ground: &Ground) -> String {
    let code = "export const on = { copy: 'table t' }
        export function copy(change, db) { db.put('seen', change.key, 1) }";
    std::fs::write(ground.path("shop.js"), code).unwrap();
    path(ground, "shop.js")
}

#[test]
fn a_range_deletion_and_a_rewind_are_restored_whole_at_their_timestamps() {
    let ground = Ground::new();
    let (old, target) = (solo(&path(&ground, "old"), &[]), path(&ground, "backups"));
    old.command(&["table", "create", "t", "--partition", "/"]);
    let full = fill(&old, (0..1500).map(|n| (format!("{}/{n}", ["acme", "acme", "other"][n % 3]), json!(n))));
    let all = contents(&old, "/t");
    back_up(&old, &[&target]);
    // This backup may begin before the rows have their tombstones.
    let deleted = old.ask("DELETE", "/t?prefix=acme/", &[], "").number("value-txclock");
    back_up(&old, &[&target]);
    old.command(&["rewind", "t", "--at", &full.to_string()]);
    let rewound = old.get("/t/acme%2F0").number("value-txclock");
    back_up(&old, &[&target, "--full"]);
    assert!(ends(0, &["backup", "verify", &target, "--read"]).contains("0 damaged"));
    assert!(!ends(0, &["backup", "show", &target]).contains("0xFFFFFFFF00000018"), "staged writes");

    let new = restored(&ground, &target, rewound, &["--cohorts", "4", "--history"]);
    let count = |at: u64| new.get(&format!("/t?count&prefix=acme/&at={at}")).json()["count"].clone();
    assert_eq!([deleted - 1, deleted, rewound - 1, rewound].map(count), [1000, 0, 0, 1000]);
    assert!(contents(&new, "/t") == all);
    new.command(&["restore", &target, "--table", "t", "--as", "copy", "--at", &deleted.to_string()]);
    assert!(contents(&new, "/copy") == contents(&old, "/t?prefix=other/"));
    assert!(new.command(&["schema", "show"]).matches("partition").count() == 2);
}

#[test]
fn a_restore_has_the_trigger_events_of_exactly_the_range_deletions_that_it_contains() {
    let ground = Ground::new();
    let (old, target) = (solo(&path(&ground, "old"), &[]), path(&ground, "backups"));
    old.command(&["table", "create", "t"]);
    old.command(&["table", "create", "seen"]);
    fill(&old, ["a1", "a2", "b1"].map(|key| (key.into(), json!(1))));
    old.command(&["app", "deploy", &copying_app(&ground)]);
    old.command(&["app", "pause", "shop"]);
    back_up(&old, &[&target]);
    let [at, _] = ["a", "b"]
        .map(|prefix| old.ask("DELETE", &format!("/t?prefix={prefix}"), &[], "").number("value-txclock"));
    back_up(&old, &[&target, "--full"]);
    ends(0, &["backup", "verify", &target, "--restore"]);

    let new = restored(&ground, &target, at, &[]);
    new.put("/t/c1", "1");
    new.command(&["app", "resume", "shop"]);
    within(|| (contents(&new, "/seen") == json!({"a1": 1, "a2": 1, "c1": 1})).then_some(()));
}

#[test]
fn history_beyond_the_retention_goes_once_it_is_archived() {
    let ground = Ground::new();
    let target = path(&ground, "backups");
    let old = solo(&path(&ground, "old"), &["--backup-to", &target]);
    old.command(&["table", "create", "t", "--id", "2", "--retain", "1s"]);
    await_archive(&old);
    let first = back_up(&old, &[&target]).1;
    let time = written(&old.put("/t/a", "1"));
    old.ask("DELETE", "/t/a", &[], "");
    within(|| (old.get(&format!("/t/a?at={time}")).status == 410).then_some(()));
    old.command(&["backup", "schedule", "--every", "1s"]);
    within(|| (Some(time) < status(&old)["backedUp"].as_u64()).then_some(()));
    old.command(&["backup", "schedule", "--pause"]);

    let listed = ends(0, &["backup", "list", &target, "--json"]);
    let listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
    let next =
        listed["backups"].as_array().unwrap().iter().find(|it| Some(first) < it["time"].as_u64()).unwrap();
    assert!(Some(2) <= next["versions"].as_u64(), "the increment lacks the archived versions: {listed}");
    old.command(&["restore", &target, "--table", "t", "--as", "copy", "--at", &time.to_string()]);
    assert_eq!(old.get("/copy/a").json(), 1);
}
