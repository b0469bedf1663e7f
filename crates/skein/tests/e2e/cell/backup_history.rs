//! Tests of the history in backups, and of tables whose history ends between two backups.

use super::backup_watch::await_archive;
use super::backups::{back_up, ends, path, restored, solo, status};
use super::large::deleted_chunks;
use crate::support::peers::{Ground, Peer};
use crate::support::shared::written;
use crate::support::wire::Reply;
use crate::support::within;
use serde_json::{Value, json};

fn read_at(peer: &Peer, row: &str, time: u64) -> Reply {
    peer.ask("GET", row, &[("Read-TxClock", &time.to_string())], "")
}

fn versions(peer: &Peer, table: &str, until: u64) -> Vec<Value> {
    let all = peer.get(&format!("/{table}?pick=between&since=0&until={until}")).json();
    all.as_array().unwrap().clone()
}

#[test]
fn explicitly_retained_history_survives_pruning_and_a_second_restore() {
    let ground = Ground::new();
    let (old, target) = (solo(&path(&ground, "old"), &[]), path(&ground, "backups"));
    old.command(&["table", "create", "ledger", "--retain", "forever", "--index", "n"]);
    old.command(&["table", "create", "plain"]);
    old.put("/plain/a", "1");
    let first = written(&old.put("/ledger/a", r#"{"n":1}"#));
    old.put("/ledger/a", r#"{"n":2}"#);
    old.ask("PUT", "/ledger/b", &[("Expires-In", "1h")], "3");
    old.command(&["table", "empty", "ledger", "--yes"]);
    old.put("/ledger/c", "4");
    old.ask("DELETE", "/ledger/c", &[], "");
    for round in 0..4 {
        old.put("/ledger/a", &round.to_string());
        back_up(&old, &[&target, "--full"]);
    }
    let pruned = ends(0, &["backup", "prune", &target, "--keep", "0d", "--now"]);
    let at = written(&old.put("/ledger/d", "5"));
    old.put("/ledger/d", "6");
    back_up(&old, &[&target]);
    assert!(ends(0, &["backup", "verify", &target, "--read"]).contains("0 damaged"), "{pruned}");

    let (expected, new) = (versions(&old, "ledger", at), restored(&ground, &target, at, &["--cohorts", "2"]));
    assert_eq!((expected.len(), versions(&new, "ledger", at)), (12, expected.clone()));
    assert_eq!(read_at(&new, "/ledger/a", first).json(), json!({"n": 1}));
    assert_eq!(read_at(&new, "/plain/a", first).status, 410);
    within(|| (new.get("/ledger?by=n&is=1").status == 200).then_some(()));
    assert_eq!(new.get(&format!("/ledger?by=n&is=1&until={first}")).status, 410);

    let second = path(&ground, "second");
    let newer = restored(&ground, &second, back_up(&new, &[&second]).1, &[]);
    assert_eq!(versions(&newer, "ledger", at), expected);
}

#[test]
fn a_longer_retention_adds_the_earlier_history_and_its_large_values_to_the_chain() {
    let ground = Ground::new();
    let (old, target) = (solo(&path(&ground, "old"), &[]), path(&ground, "backups"));
    old.command(&["table", "create", "t", "--id", "2"]);
    old.load(2000);
    let film = "a".repeat(17 << 20);
    let first = written(&old.ask("PUT", "/t/film", &[("Content-Type", "a/b")], &film));
    old.put("/t/film", "1");
    within(|| (deleted_chunks(&old.server) == 17).then_some(()));
    back_up(&old, &[&target]);
    old.command(&["table", "set", "t", "--retain", "forever"]);
    let at = written(&old.put("/t/film", "2"));
    assert_eq!(back_up(&old, &[&target]).0, "increment");
    assert!(ends(0, &["backup", "show", &target]).contains("t: history, 2 versions"));
    back_up(&old, &[&target]);

    let new = restored(&ground, &target, at, &[]);
    assert!(read_at(&new, "/t/film", first).text() == film);
    assert_eq!([read_at(&new, "/t/film", at - 1).json(), new.get("/t/film").json()], [1, 2]);
    assert!(new.command(&["table", "list"]).contains("forever"));
}

#[test]
fn purging_emptying_and_dropping_leave_other_tables_restorable_at_every_timestamp() {
    let ground = Ground::new();
    let (old, target) = (solo(&path(&ground, "old"), &[]), path(&ground, "backups"));
    for table in ["orders", "purged", "reused", "emptied", "dropped"] {
        old.command(&["table", "create", table]);
        old.put(&format!("/{table}/a"), "0");
    }
    back_up(&old, &[&target]);
    let before = written(&old.put("/orders/a", "1"));
    old.command(&["table", "drop", "purged", "--now", "--yes"]);
    old.command(&["table", "empty", "reused", "--now", "--yes"]);
    old.command(&["table", "empty", "emptied", "--yes"]);
    old.command(&["table", "drop", "dropped", "--yes"]);
    old.put("/reused/b", "2");
    let after = written(&old.put("/orders/a", "2"));
    old.put("/reused/b", "3");
    back_up(&old, &[&target]);
    old.server.kill();
    let old = solo(&path(&ground, "old"), &[]);
    back_up(&old, &[&target]);
    assert_eq!(ends(0, &["backup", "list", &target]).matches("restorable:").count(), 1);

    let (dir, at) = (path(&ground, "before"), before.to_string());
    let output = ends(0, &["restore", &target, &dir, "--at", &at]);
    assert!(output.contains("table purged is restored without") && output.contains("table reused is"));
    let new = solo(&dir, &[]);
    assert_eq!(["/orders/a", "/emptied/a", "/dropped/a"].map(|row| new.get(row).json()), [1, 0, 0]);
    assert_eq!(new.get("/reused").json(), json!([]));
    let refused = ends(1, &["restore", &target, "--table", "reused", "--as", "copy", "--at", &at]);
    assert!(refused.contains("was purged"), "{refused}");
    let new = restored(&ground, &target, after, &[]);
    assert_eq!(["/orders/a", "/reused/b"].map(|row| new.get(row).json()), [2, 2]);
    assert_eq!(["/reused/a", "/emptied/a"].map(|row| new.get(row).status), [404; 2]);
}

#[test]
fn expired_history_blocks_a_restore_of_the_cell_but_not_of_another_table() {
    let ground = Ground::new();
    let (cell, target) = (solo(&path(&ground, "cell"), &[]), path(&ground, "backups"));
    cell.command(&["table", "create", "orders", "--id", "2"]);
    cell.command(&["table", "create", "brief", "--retain", "1s"]);
    back_up(&cell, &[&target]);
    let at = written(&cell.put("/orders/a", "1"));
    cell.put("/orders/a", "2");
    let time = written(&cell.put("/brief/a", "1"));
    cell.put("/brief/a", "2");
    within(|| (read_at(&cell, "/brief/a", time).status == 410).then_some(()));
    back_up(&cell, &[&target]);
    let at = at.to_string();
    assert!(ends(1, &["restore", &target, &path(&ground, "new"), "--at", &at]).contains("nearest"));
    assert!(ends(1, &["restore", &target, "--table", "brief", "--as", "b", "--at", &at]).contains("nearest"));
    cell.command(&["restore", &target, "--table", "orders", "--as", "copy", "--at", &at]);
    assert_eq!(cell.get("/copy/a").json(), 1);
}

#[test]
fn a_server_backs_up_newly_retained_history_and_keeps_the_archived_catalog_keys() {
    let ground = Ground::new();
    let target = path(&ground, "backups");
    let old = solo(&path(&ground, "old"), &["--backup-to", &target]);
    old.command(&["table", "create", "t", "--id", "2"]);
    old.put("/catalog/deleted", "1");
    await_archive(&old);
    back_up(&old, &[&target]);
    let mut times = Vec::new();
    for value in ["1", "2"] {
        old.put("/catalog/k", value);
        await_archive(&old);
        times.push(written(&old.put("/t/a", value)));
        old.ask("DELETE", "/catalog/deleted", &[], "");
    }
    // This backup supersedes the archive parts.
    back_up(&old, &[&target]);
    for (at, value, deleted) in [(times[0], 1, 200), (times[1], 2, 404)] {
        let new = restored(&ground, &target, at, &[]);
        assert_eq!(
            (new.get("/catalog/k").json(), new.get("/catalog/deleted").status),
            (json!(value), deleted)
        );
    }
    let now = written(&old.put("/t/a", "3"));
    old.command(&["table", "set", "t", "--retain", "forever"]);
    within(|| (Some(now) < status(&old)["backedUp"].as_u64()).then_some(()));
}
