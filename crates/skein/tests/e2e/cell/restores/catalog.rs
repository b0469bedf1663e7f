//! Tests of the catalog's state after a restore to a point in time.

use crate::cell::backups::{back_up, ends, path, restored, solo};
use crate::support::peers::Ground;
use crate::support::shared::written;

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
