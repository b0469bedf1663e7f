//! Tests of the catalog's state after a restore to a point in time.

use crate::cell::backups::{back_up, ends, path, restored, solo};
use crate::support::peers::{Ground, HOSTS, replicate, settled, start_all, wait_for_atlas};
use crate::support::shared::written;
use crate::support::{run, within};

#[test]
fn the_schema_and_the_keys_are_those_of_the_restored_timestamp() {
    let ground = Ground::new();
    let (old, target) = (solo(&path(&ground, "old"), &[]), path(&ground, "backups"));
    old.command(&["table", "create", "first", "--id", "2"]);
    for key in ["changed", "deleted", "kept"] {
        old.put(&format!("/catalog/{key}"), "1");
    }
    back_up(&old, &[&target]);
    old.command(&["table", "rename", "first", "second"]);
    old.command(&["table", "set", "second", "--index", "n"]);
    old.put("/catalog/changed", "2");
    old.ask("DELETE", "/catalog/deleted", &[], "");
    let (at, schema) = (written(&old.put("/second/a", "1")), old.command(&["schema", "show"]));
    old.command(&["table", "rename", "second", "third"]);
    old.command(&["table", "create", "later"]);
    old.put("/catalog/changed", "3");
    old.put("/catalog/later", "3");
    back_up(&old, &[&target]);

    let dir = path(&ground, "new");
    assert!(!ends(0, &["restore", &target, &dir, "--at", &at.to_string()]).contains("warning"));
    let new = solo(&dir, &[]);
    assert_eq!(new.command(&["schema", "show"]), schema);
    let get = |key| new.get(&format!("/catalog/{key}"));
    assert_eq!(["changed", "kept"].map(|key| get(key).json()), [2, 1]);
    assert_eq!(["deleted", "later"].map(|key| get(key).status), [404; 2]);
    old.command(&["restore", &target, "--table", "second", "--as", "copy", "--at", &at.to_string()]);
    assert_eq!(old.get("/copy/a").json(), 1);
}

#[test]
fn an_undone_interval_stays_unreadable_after_another_restore() {
    let ground = Ground::new();
    let [first, second] = ["first", "second"].map(|name| path(&ground, name));
    let old = solo(&path(&ground, "old"), &[]);
    old.command(&["table", "create", "t", "--retain", "forever"]);
    back_up(&old, &[&first]);
    let [kept, undone] = ["1", "2"].map(|value| written(&old.put("/t/a", value)));
    back_up(&old, &[&first]);
    let new = restored(&ground, &first, kept, &[]);
    let newer = restored(&ground, &second, back_up(&new, &[&second]).1, &[]);
    assert_eq!([kept, undone].map(|at| newer.get(&format!("/t/a?at={at}")).status), [200, 410]);
    assert_eq!(newer.ask("PUT", "/t/a", &[("Condition-TxClock", &undone.to_string())], "3").status, 412);
}

#[test]
fn a_change_to_the_catalog_has_its_timestamp_even_if_no_row_can_be_written() {
    let ground = Ground::new();
    let mut peers = start_all(&HOSTS[..2], |host, hail| ground.start(host, hail));
    let target = path(&ground, "backups");
    // The second host has most of the rows, and the first has the catalog.
    let atlas: [&[&str]; 4] = [&HOSTS[..1], &HOSTS[1..2], &HOSTS[1..2], &HOSTS[1..2]];
    peers[0].put_atlas(&atlas);
    wait_for_atlas(&[&peers[0], &peers[1]], &settled(&atlas));
    let keys = ["a", "b", "c", "d"].map(|key| format!("/catalog/{key}"));
    peers[0].command(&["table", "create", "t"]);
    back_up(&peers[0], &[&target]);
    peers.pop().unwrap().server.stop();
    keys.iter().for_each(|key| _ = peers[0].put(key, "1"));
    peers.push(ground.start(HOSTS[1], peers.first()));
    let at = written(&peers[0].put("/t/a", "1"));
    keys.iter().for_each(|key| _ = peers[0].ask("DELETE", key, &[], ""));
    back_up(&peers[0], &[&target]);
    let new = restored(&ground, &target, at, &[]);
    assert_eq!(keys.map(|key| new.get(&key).status), [200; 4]);
}

#[test]
fn a_restore_fails_if_the_catalog_has_forgotten_later_changes() {
    let ground = Ground::new();
    let (old, target) = (solo(&path(&ground, "old"), &[]), path(&ground, "backups"));
    old.command(&["table", "create", "t"]);
    back_up(&old, &[&target]);
    let early = written(&old.put("/t/a", "1")).to_string();
    for n in 0..40 {
        old.put("/catalog/large", &format!("[{n}{}]", " ".repeat(60_000)));
    }
    let late = written(&old.put("/t/a", "2"));
    old.ask("DELETE", "/catalog/large", &[], "");
    back_up(&old, &[&target]);
    let dir = path(&ground, "new");
    assert!(ends(3, &["restore", &target, &dir, "--at", &early]).contains("--outdated-catalog"));
    ends(0, &["restore", &target, &dir, "--at", &early, "--outdated-catalog"]);
    assert_eq!(restored(&ground, &target, late, &[]).get("/catalog/large").json(), serde_json::json!([39]));
}

#[test]
fn the_first_backup_after_a_forced_recovery_does_not_build_on_earlier_ones() {
    let ground = Ground::new();
    let mut peers = start_all(&HOSTS, |host, hail| ground.start(host, hail));
    let target = path(&ground, "backups");
    replicate(&peers, 1);
    peers[0].load(100);
    back_up(&peers[0], &[&target]);
    peers.drain(1..).for_each(|peer| peer.server.kill());
    let recover = ["recover", "--yes", "--url", &peers[0].server.admin_url()];
    within(|| {
        (run(&recover).status.success() && peers[0].ask("PUT", "/table/2?key=a", &[], "1").status == 200)
            .then_some(())
    });
    assert_eq!(back_up(&peers[0], &[&target]).0, "full");
    assert!(back_up(&peers[0], &[&target]).0.starts_with("increment"));
}
