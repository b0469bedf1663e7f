//! Tests of erasures in backups.

use super::ranges::copying_app;
use super::rewinds::{contents, fill};
use crate::cell::backup_watch::await_archive;
use crate::cell::backups::{back_up, ends, files, path, restored, solo};
use crate::support::peers::{Ground, Peer};
use crate::support::shared::written;
use crate::support::wire::ask;
use crate::support::within;
use serde_json::json;
use std::path::Path;

/// Text that compression leaves as it is.
const SECRET: &str = "QX7K2M9W4ZHq83nVt5Lp0R";

fn erase(peer: &Peer, flags: &[&str]) -> String {
    peer.command(&[&["erase", "t", "--prefix", "acme/", "--yes"], flags].concat())
}

fn has_secret(dir: &str) -> bool {
    let contains = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).contains(SECRET);
    files(Path::new(dir)).iter().any(|file| std::fs::read(file).is_ok_and(contains))
}

#[test]
fn no_restore_returns_erased_rows_or_their_events_and_other_rows_keep_their_history() {
    let ground = Ground::new();
    let (old, target) = (solo(&path(&ground, "old"), &[]), path(&ground, "backups"));
    old.command(&["table", "create", "t", "--retain", "forever", "--index", "name"]);
    old.command(&["table", "create", "seen"]);
    old.command(&["app", "deploy", &copying_app(&ground)]);
    old.command(&["app", "pause", "shop"]);
    let both = |pad: usize| {
        let row = |(key, name): (&str, &str)| (key.into(), json!({"name": name, "pad": "x".repeat(pad)}));
        fill(&old, [("acme/1", SECRET), ("other/1", "bob")].map(row))
    };
    let first = both(0);
    back_up(&old, &[&target]);
    // Values of this size are copied beside their events.
    let at = both(20_000);
    back_up(&old, &[&target]);
    let control = path(&ground, "control");
    ends(0, &["restore", &target, &control]);
    assert!(has_secret(&control));

    assert_eq!(ask(&old.server.admin, "POST", "/admin/erasures?tables=t&prefix=acme/", &[], b"").status, 202);
    // The cell omits the rows even before the target has recorded the erasure.
    let output = old.command(&["restore", &target, "--table", "t", "--as", "copy"]);
    assert!(output.contains("restored 1 row "), "{output}");
    assert_eq!(contents(&old, "/copy?keys"), json!({"other/1": null}));
    let again = written(&old.put("/t/acme%2F1", "2"));
    back_up(&old, &[&target, "--full"]);
    assert!(ends(0, &["backup", "verify", &target, "--read"]).contains("0 damaged"));
    assert!(ends(0, &["backup", "list", &target]).contains("erased from t at"));

    let new = restored(&ground, &target, at, &["--history"]);
    assert_eq!(contents(&new, "/t?keys"), json!({"other/1": null}));
    assert_eq!(contents(&new, &format!("/t?at={first}")), json!({"other/1": {"name": "bob", "pad": ""}}));
    new.command(&["app", "resume", "shop"]);
    within(|| (contents(&new, "/seen") == json!({"other/1": 1})).then_some(()));
    assert!(!has_secret(&path(&ground, &at.to_string())));
    new.command(&["restore", &target, "--table", "t", "--as", "later", "--at", &again.to_string()]);
    assert_eq!(new.get("/later/acme%2F1").json(), 2);
}

#[test]
fn the_chunks_of_an_erased_large_value_are_not_restored() {
    let ground = Ground::new();
    let (old, target) = (solo(&path(&ground, "old"), &[]), path(&ground, "backups"));
    old.command(&["table", "create", "t"]);
    for (row, text) in [("/t/acme%2F1", SECRET), ("/t/other%2F1", "public")] {
        let headers = [
            ("Content-Type", "a/b"),
            ("Upload-Complete", "?0"),
            ("Transaction-ID", &format!("{:x}", text.len())),
        ];
        assert!(old.ask("PUT", row, &headers, &text.repeat(1 + (1 << 20) / text.len())).status < 300);
    }
    let at = back_up(&old, &[&target]).1.to_string();
    let restore = |name| {
        ends(0, &["restore", &target, &path(&ground, name), "--at", &at]);
        has_secret(&path(&ground, name))
    };
    assert!(restore("control"));
    erase(&old, &[]);
    back_up(&old, &[&target]);
    assert!(!restore("new"));
}

#[test]
fn an_erasure_waits_for_the_target_and_covers_the_backups_of_the_replaced_cell() {
    let ground = Ground::new();
    let (old, target) = (solo(&path(&ground, "old"), &[]), path(&ground, "backups"));
    old.command(&["table", "create", "t", "--id", "2"]);
    fill(&old, ["acme/1", "other/1"].map(|key| (key.into(), json!(1))));
    back_up(&old, &[&target]);
    let original = std::fs::read_dir(&target).unwrap().next().unwrap().unwrap().file_name();
    let new = solo(&path(&ground, "new"), &["--restore-from", &target, "--backup-to", &target]);
    await_archive(&new);
    let output = erase(&new, &["--wait"]);
    assert!(output.contains("the backups that contain them expire by"), "{output}");
    old.command(&[
        "restore",
        &target,
        "--from-cell",
        original.to_str().unwrap(),
        "--table",
        "t",
        "--as",
        "copy",
    ]);
    assert_eq!(contents(&old, "/copy"), json!({"other/1": 1}));
}

#[test]
fn a_purged_table_can_be_restored_to_an_earlier_timestamp() {
    let ground = Ground::new();
    let (cell, target) = (solo(&path(&ground, "cell"), &[]), path(&ground, "backups"));
    cell.command(&["table", "create", "t"]);
    cell.put("/t/a", "1");
    let at = back_up(&cell, &[&target]).1.to_string();
    cell.command(&["table", "drop", "t", "--now", "--yes"]);
    back_up(&cell, &[&target]);
    cell.command(&["restore", &target, "--table", "t", "--as", "t", "--at", &at]);
    assert_eq!(contents(&cell, "/t"), json!({"a": 1}));
}

#[test]
fn an_erasure_is_recorded_in_manual_targets_and_names_those_that_it_cannot_reach() {
    let ground = Ground::new();
    let [near, far, away, key] = ["near", "far", "away", "key"].map(|name| path(&ground, name));
    let cell = solo(&path(&ground, "cell"), &[]);
    cell.command(&["table", "create", "t"]);
    fill(&cell, [("acme/1", SECRET), ("other/1", "bob")].map(|(key, name)| (key.into(), json!(name))));
    ends(0, &["backup", "key", &key]);
    let at = back_up(&cell, &[&near, "--key-file", &key]).1;
    back_up(&cell, &[&far]);
    // Another disk is mounted at the same path.
    std::fs::rename(&far, &away).unwrap();
    back_up(&cell, &[&far, "--full"]);

    let admin = cell.server.admin_url();
    let output = ends(1, &["erase", "t", "--prefix", "acme/", "--wait", "--url", &admin]);
    assert!(
        output.contains("erased prefix \"acme/\" of t") && !output.contains("has left the disks"),
        "{output}"
    );
    assert!(output.contains(&format!("waits for the manual backup target {far} ")), "{output}");
    assert_eq!(
        contents(&restored(&ground, &near, at, &["--key-file", &key]), "/t"),
        json!({"other/1": "bob"})
    );

    std::fs::remove_dir_all(&far).unwrap();
    std::fs::rename(&away, &far).unwrap();
    assert!(cell.command(&["erase", "--list", "--wait"]).contains("has left the disks"));
    assert!(ends(0, &["restore", &far, &path(&ground, "new")]).contains("restored 1 row "));

    assert!(has_secret(&far));
    ends(1, &["backup", "prune", &far, "--erased"]);
    back_up(&cell, &[&far, "--full"]);
    ends(0, &["backup", "prune", &far, "--erased"]);
    assert!(!has_secret(&far));
    ends(0, &["backup", "verify", &far, "--read"]);

    std::fs::remove_dir_all(&far).unwrap();
    cell.command(&["backup", "forget", &far]);
    cell.command(&["erase", "t", "--key", "other/1", "--wait"]);
}
