//! Tests of rewinds and restores into a table, which change all of their rows or none.

use crate::cell::backups::{back_up, ends, path, solo};
use crate::support::locked::Locked;
use crate::support::peers::{Ground, Peer};
use crate::support::shared::{problem, problem_saying, written};
use crate::support::wire::{Reply, ask};
use crate::support::within;
use serde_json::{Value, json};

/// Writes rows to table `t` in one batch.
pub fn fill(peer: &Peer, rows: impl IntoIterator<Item = (String, Value)>) -> u64 {
    let op = |(key, value)| json!({"table": "t", "op": "update", "key": key, "value": value});
    let ops = Value::from_iter(rows.into_iter().map(op)).to_string();
    written(&within(|| Some(peer.ask("POST", "/batch-write", &[], &ops)).filter(|it| it.status != 503)))
}

/// The keys and values that a scan returns.
pub fn contents(peer: &Peer, target: &str) -> Value {
    let rows = within(|| Some(peer.get(target)).filter(|reply| reply.status == 200 && reply.whole)).json();
    rows.as_array().unwrap().iter().map(|row| (row["key"].as_str().unwrap(), row["value"].clone())).collect()
}

fn rewind(peer: &Peer, method: &str, query: &str) -> Reply {
    ask(&peer.server.admin, method, &format!("/admin/tables/t/rewind?{query}"), &[], b"")
}

/// Begins a rewind that works in steps, and returns the query that continues it.
fn begin(peer: &Peer, query: &str) -> String {
    format!("from={}", rewind(peer, "POST", &format!("{query}&from=")).json()["next"].as_str().unwrap())
}

/// Continues a rewind until it ends or fails.
fn finish(peer: &Peer, query: &str) -> Reply {
    let is_last = |reply: &Reply| reply.status < 500 && reply.json()["next"].is_null();
    within(|| Some(rewind(peer, "POST", query)).filter(is_last))
}

fn with_table(ground: &Ground, flags: &[&str]) -> Peer {
    let peer = solo(&path(ground, "cell"), &[]);
    peer.command(&[&["table", "create", "t"], flags].concat());
    peer
}

#[test]
fn swapped_unique_values_return_at_one_timestamp() {
    let ground = Ground::new();
    let (peer, target) = (with_table(&ground, &["--unique", "n"]), path(&ground, "backups"));
    // The first and the last row are in different batches.
    let row =
        |key: usize, n: usize, pad: &str| (format!("{key:02}"), json!({"n": n, "pad": pad.repeat(30_000)}));
    let at = fill(&peer, (0..20).map(|key| row(key, key, "a"))).to_string();
    let good = contents(&peer, "/t");
    back_up(&peer, &[&target]);
    for command in [&["rewind", "t", "--at", &at][..], &["restore", &target, "--table", "t", "--replace"]] {
        fill(&peer, (0..20).map(|key| row(key, 19 - key, "b")));
        peer.command(command);
        assert!(contents(&peer, "/t") == good);
        let rows = peer.get("/t?keys").json();
        assert!(rows.as_array().unwrap().iter().all(|row| row["time"] == rows[0]["time"]), "{rows}");
        assert_eq!(peer.get("/t?by=n&is=3&keys").json()[0]["key"], "03");
        problem(&peer.ask("PUT", "/t/other", &[], r#"{"n":3}"#), 409, "duplicate");
    }
}

#[test]
fn a_rewind_that_would_duplicate_a_unique_value_changes_nothing() {
    let ground = Ground::new();
    let peer = with_table(&ground, &[]);
    let rows =
        |rows: &[(&str, u32)]| fill(&peer, rows.iter().map(|(key, n)| (key.to_string(), json!({"n": n}))));
    let twice = rows(&[("a/1", 1), ("a/2", 1)]);
    let distinct = rows(&[("a/1", 1), ("a/2", 2)]);
    rows(&[("a/1", 3), ("a/2", 4), ("b/1", 2)]);
    peer.command(&["table", "set", "t", "--unique", "n"]);
    let before = contents(&peer, "/t");
    for (to, row) in [(twice, "a/1"), (distinct, "a/2")] {
        problem_saying(&rewind(&peer, "POST", &format!("to={to}&prefix=a/")), 409, "duplicate", row);
        assert_eq!(contents(&peer, "/t"), before);
    }
    // The failed rewinds have released the range and the values.
    rows(&[("b/1", 1), ("a/1", 5)]);
    rows(&[("b/1", 6)]);
    assert_eq!(rewind(&peer, "POST", &format!("to={distinct}&prefix=a/")).json()["rows"], 2);
    assert_eq!(contents(&peer, "/t"), json!({"a/1": {"n": 1}, "a/2": {"n": 2}, "b/1": {"n": 6}}));
}

#[test]
fn a_rewind_continues_after_a_crash_and_repeats_its_last_response() {
    let ground = Ground::new();
    let peer = with_table(&ground, &[]);
    let to = fill(&peer, [("a".into(), json!(1)), ("b".into(), json!(1))]);
    fill(&peer, [("a".into(), json!(2)), ("c".into(), json!(2))]);
    let query = begin(&peer, &format!("to={to}"));
    peer.server.kill();
    let peer = solo(&path(&ground, "cell"), &[]);
    assert_eq!(contents(&peer, "/t"), json!({"a": 2, "b": 1, "c": 2}));
    let done = finish(&peer, &query).json();
    assert_eq!((&done["rows"], &done["deleted"]), (&json!(2), &json!(1)));
    assert_eq!(contents(&peer, "/t"), json!({"a": 1, "b": 1}));
    written(&peer.put("/t/a", "3"));
    assert_eq!((finish(&peer, &query).json(), peer.get("/t/a").json()), (done, json!(3)));
    problem(&rewind(&peer, "DELETE", &query), 409, "too-late");
}

#[test]
fn a_rewind_ends_without_effect_if_it_is_cancelled_or_its_table_changes() {
    let ground = Ground::new();
    let peer = with_table(&ground, &[]);
    let to = format!("to={}&prefix=a", written(&peer.put("/t/a", r#"{"n":1}"#)));
    peer.put("/t/a", r#"{"n":2}"#);

    let query = begin(&peer, &to);
    written(&peer.put("/t/b", r#"{"n":1}"#));
    assert_eq!(rewind(&peer, "DELETE", &query).status, 200);
    problem(&finish(&peer, &query), 404, "not-found");
    written(&peer.put("/t/a", r#"{"n":3}"#));

    let query = begin(&peer, &to);
    peer.command(&["table", "set", "t", "--unique", "n"]);
    problem_saying(&finish(&peer, &query), 409, "transaction-aborted", "Nothing changed");
    assert_eq!(contents(&peer, "/t"), json!({"a": {"n": 3}, "b": {"n": 1}}));

    let query = begin(&peer, &to);
    peer.command(&["table", "empty", "t", "--yes"]);
    problem(&finish(&peer, &query), 409, "transaction-aborted");
    assert_eq!(contents(&peer, "/t"), json!({}));
}

#[test]
fn a_restore_of_a_prefix_and_its_undo_leave_other_rows_alone() {
    let ground = Ground::new();
    let (peer, target) = (with_table(&ground, &["--partition", "/"]), path(&ground, "backups"));
    let all = |n: u32| fill(&peer, ["acme/1", "other/1"].map(|key| (key.into(), json!(n))));
    let at = all(1).to_string();
    back_up(&peer, &[&target]);
    let restore = ["restore", &target, "--table", "t", "--replace"];
    for (command, range) in [
        (&["rewind", "t", "--at", &at][..], &["--prefix", "acme/"][..]),
        (&restore, &["--prefix", "acme/"]),
        (&restore, &["--key", "acme/", "--end", "acme0"]),
    ] {
        all(2);
        let output = peer.command(&[command, range].concat());
        assert_eq!(contents(&peer, "/t"), json!({"acme/1": 1, "other/1": 2}));
        fill(&peer, [("other/1".into(), json!(3))]);
        let undo = output.split_once("skein ").unwrap().1.lines().next().unwrap();
        peer.command(&Vec::from_iter(undo.split_whitespace()));
        assert_eq!(contents(&peer, "/t"), json!({"acme/1": 2, "other/1": 3}));
    }
    let url = peer.server.admin_url();
    assert!(
        ends(1, &["rewind", "t", "--at", &at, "--prefix", "a", "--key", "b", "--url", &url])
            .contains("empty")
    );
}

#[test]
fn a_rewind_needs_permission_to_write_its_whole_range() {
    let cell = Locked::new();
    let to = written(&cell.data(&cell.root, "PUT", "/orders/a1", "1"));
    let user = cell.user("ann", r#"schema; read orders; write orders/"a""#);
    let to = to.max(written(&cell.data(&user, "PUT", "/orders/a1", "2")));
    cell.data(&cell.root, "PUT", "/orders/a1", "3");
    let rewind =
        |range| cell.admin(&user, "POST", &format!("/admin/tables/orders/rewind?to={to}{range}"), "");
    problem(&rewind(""), 403, "forbidden");
    assert_eq!(rewind("&prefix=a").json()["rows"], 1);
    let row = &cell.data(&user, "GET", "/orders", "").json()[0];
    assert_eq!((&row["value"], &row["author"]), (&json!(2), &json!("ann")));
}
