//! Tests of backups to a directory. Each backup is restored and compared with the original data.

use crate::cell::tables::take_leader;
use crate::support::peers::{Ground, Peer, replicate};
use crate::support::shared::{etag, written};
use crate::support::wire::ask;
use crate::support::{Server, remove_in_use, run, said, skein, within, without_settings};
use serde_json::{Value, json};
use skein_testkit::has_programs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

pub fn path(ground: &Ground, name: &str) -> String {
    ground.path(name).display().to_string()
}

pub fn solo(dir: &str, flags: &[&str]) -> Peer {
    Peer { host: "", server: Server::start(&[&["--solo", "--init"], flags].concat(), Path::new(dir)) }
}

/// Runs a command that must exit with this code, and returns its output.
pub fn ends(code: i32, words: &[&str]) -> String {
    let output = run(words);
    assert_eq!(output.status.code(), Some(code), "{words:?}: {}", said(&output));
    said(&output)
}

/// The rows of table 2, with their timestamps.
pub fn rows(peer: &Peer, until: Option<u64>) -> Value {
    let until = until.map_or_else(String::new, |until| format!("?until={until}"));
    within(|| {
        Some(peer.get(&format!("/table/0x2{until}"))).filter(|reply| reply.status == 200 && reply.whole)
    })
    .json()
}

fn values(peer: &Peer, table: &str) -> Vec<(Value, Value)> {
    let rows = peer.get(table).json();
    rows.as_array().unwrap().iter().map(|row| (row["key"].clone(), row["value"].clone())).collect()
}

/// Returns the kinds of the backups that were written, and their timestamp.
pub fn back_up(peer: &Peer, words: &[&str]) -> (String, u64) {
    let made: Vec<Value> =
        serde_json::from_str(&peer.command(&[&["backup", "--json", "create"], words].concat())).unwrap();
    (
        made.iter().map(|it| it["kind"].as_str().unwrap()).collect::<Vec<_>>().join(" "),
        made[0]["time"].as_u64().unwrap(),
    )
}

pub fn restored(ground: &Ground, target: &str, at: u64, flags: &[&str]) -> Peer {
    let dir = path(ground, &at.to_string());
    ends(0, &[&["restore", target, &dir, "--at", &at.to_string()], flags].concat());
    solo(&dir, &[])
}

pub fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

pub fn status(peer: &Peer) -> Value {
    ask(&peer.server.admin, "GET", "/admin/backups", &[], b"").json()[0].clone()
}

#[test]
fn backups_under_load_across_a_resharding_and_a_death_restore_any_moment() {
    let ground = Ground::new();
    let (mut peers, target) = (Vec::from(ground.cell_of_three(&[])), path(&ground, "backups"));
    peers[0].load(2000);
    let (stop, mut times) = (AtomicBool::new(false), Vec::new());
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for n in (0..20_000).take_while(|_| !stop.load(Ordering::Relaxed)) {
                let key = |step: usize| format!("{:08}", n * step % 300 * 2 + step % 2);
                let batch = json!([
                    {"table": "0x2", "op": "update", "key": key(7), "value": n},
                    {"table": "0x2", "op": "delete", "key": key(14)},
                ]);
                peers[n % 3].ask("POST", "/batch-write", &[], &batch.to_string());
            }
        });
        times.push(back_up(&peers[1], &[&target]).1);
        peers[0].put_atlas(&[&[peers[0].host, peers[1].host, peers[2].host][..]; 4]);
        times.push(back_up(&peers[2], &[&target]).1);
        replicate(&peers, 4);
        stop.store(true, Ordering::Relaxed);
    });
    take_leader(&mut peers).server.kill();
    let (kinds, last) = back_up(&peers[0], &[&target, "--full"]);
    assert_eq!(kinds, "increment full");
    assert!(ends(0, &["backup", "verify", &target, "--read"]).contains("0 damaged"));
    for (at, cohorts) in [(times[0], "1"), (times[0].midpoint(times[1]), "2"), (last - 1, "16")] {
        assert_eq!(
            rows(&restored(&ground, &target, at, &["--cohorts", cohorts]), None),
            rows(&peers[0], Some(at))
        );
    }
}

#[test]
fn a_restored_cell_distrusts_the_lost_future_and_can_move_to_other_hosts() {
    let ground = Ground::new();
    let (old, target, dir) =
        (solo(&path(&ground, "old"), &[]), path(&ground, "backups"), path(&ground, "new"));
    old.command(&["table", "create", "t", "--id", "2"]);
    old.command(&["table", "create", "cache", "--backup", "no"]);
    old.load(100);
    old.put("/cache/a", "1");
    let expiring = old.ask("PUT", "/t/binary%00", &[("Content-Type", "a/b"), ("Expires-In", "1h")], "\0");
    let key_version = old.put("/catalog/k", "7").said("etag").to_owned();
    let at = back_up(&old, &[&target]).1;
    let lost = written(&old.put("/t/00000001", "1"));
    let made: Value = serde_json::from_str(&ends(0, &["restore", &target, &dir, "--json"])).unwrap();
    assert!(ends(7, &["restore", &target, &dir]).contains("never overwrites"));
    ends(0, &["doctor", &dir]);

    let new = Peer { host: "", server: Server::start(&[], Path::new(&dir)) };
    assert_eq!((rows(&new, None), new.get("/cache").json()), (rows(&old, Some(at)), json!([])));
    let key = new.get("/catalog/k");
    assert!(key.text() == "7" && key.said("etag") != key_version, "{key:?}");
    // A restore does not restart a TTL.
    assert_eq!(new.get("/t?prefix=binary").json()[0]["expires"], written(&expiring) + 3_600_000_000);
    let status = |method, header, value: &str| {
        new.ask(method, "/t/00000001", &[(header, value)], if method == "PUT" { "2" } else { "" }).status
    };
    let (tag, lost) = (etag(lost), lost.to_string());
    assert_eq!([status("GET", "If-None-Match", &tag), status("GET", "Condition-TxClock", &lost)], [200; 2]);
    assert_eq!([status("PUT", "If-Match", &tag), status("PUT", "Condition-TxClock", &lost)], [412; 2]);
    assert_eq!(
        [status("GET", "Read-TxClock", &lost), new.get(&format!("/t?watch&since={lost}")).status],
        [410; 2]
    );

    let (host, hail) =
        ("0x0000000000000002", format!("{}={}", made["host"].as_str().unwrap(), new.server.peer));
    let flags = ["--init", "--cell", made["cell"].as_str().unwrap(), "--host", host, "--hail", &hail];
    let other = Peer { host, server: Server::start(&flags, &ground.path("other")) };
    new.put_atlas(&[&[host]]);
    crate::support::peers::wait_for_atlas(&[&new, &other], &crate::support::peers::settled(&[&[host]]));
    assert_eq!(rows(&other, None), rows(&old, Some(at)));
}

#[test]
fn damage_and_wrong_keys_are_named_and_never_restored() {
    let ground = Ground::new();
    let [target, key, other, dir] = ["backups", "key", "other", "new"].map(|name| path(&ground, name));
    let cell = solo(&path(&ground, "cell"), &[]);
    let fingerprint = ends(0, &["backup", "key", &key]).split(' ').nth(3).unwrap().to_owned();
    ends(1, &["backup", "key", &key]);
    ends(0, &["backup", "key", &other]);
    cell.load(300);
    back_up(&cell, &[&target, "--key-file", &key]);
    cell.put("/table/0x2?key=pineapple", "1");
    assert_eq!(back_up(&cell, &[&target, "--key-file", &key]).0, "increment");
    assert!(ends(3, &["restore", &target, &dir]).contains(&fingerprint));
    assert!(ends(3, &["backup", "verify", &target, "--key-file", &other]).contains(&fingerprint));

    let (verify, restore) = (
        ["backup", "verify", &target, "--read", "--key-file", &key],
        ["restore", &target, &dir, "--key-file", &key],
    );
    // The file that identifies the target is empty, and no restore needs it.
    for file in files(Path::new(&target)).into_iter().filter(|file| !file.parent().unwrap().ends_with("ids"))
    {
        let (bytes, name) = (std::fs::read(&file).unwrap(), file.file_name().unwrap().to_str().unwrap());
        assert!(!bytes.windows(9).any(|it| it == b"pineapple"));
        for position in [0, 2, 13, 20, bytes.len() / 2, bytes.len() - 1] {
            let mut flipped = bytes.clone();
            flipped[position] ^= 2;
            std::fs::write(&file, flipped).unwrap();
            assert!(ends(5, &verify).contains(name));
        }
        // With the damage record removed, the restore must detect the corruption itself.
        std::fs::remove_dir_all(file.parent().unwrap().with_file_name("damaged")).unwrap();
        assert!(ends(5, &restore).contains(name));
        std::fs::remove_file(&file).unwrap();
        if !name.contains("increment") {
            assert!(ends(5, &verify).contains("missing"));
        }
        std::fs::write(&file, bytes).unwrap();
        ends(0, &verify);
    }
    assert!(ends(7, &["serve", "--solo", "--init", &dir]).contains("unfinished restore"));
    let new = solo(&dir, &["--restore-from", &target, "--backup-key-file", &key]);
    assert_eq!(rows(&new, None), rows(&cell, None));
    // A broken backup is not used as the base for the next backup.
    std::fs::remove_file(
        files(Path::new(&target)).iter().find(|file| file.to_string_lossy().contains("/runs/")).unwrap(),
    )
    .unwrap();
    assert_eq!(back_up(&cell, &[&target, "--key-file", &key]).0, "full");
}

#[test]
fn a_table_returns_from_a_backup_or_from_its_own_history() {
    let ground = Ground::new();
    let (cell, target) = (solo(&path(&ground, "cell"), &[]), path(&ground, "backups"));
    cell.command(&["table", "create", "t", "--id", "2"]);
    cell.load(3000);
    cell.put("/t/null", "null");
    let (good, at) = (values(&cell, "/t"), back_up(&cell, &[&target]).1.to_string());
    cell.ask("DELETE", "/t?prefix=000001", &[], "");
    for key in ["%20", "00002000", "null", "z"] {
        written(&cell.put(&format!("/t/{key}"), "1"));
    }
    let bad = values(&cell, "/t");
    cell.command(&["restore", &target, "--table", "t", "--as", "whole"]);
    cell.command(&[
        "restore", &target, "--table", "t", "--as", "part", "--key", "00000150", "--end", "00002500",
    ]);
    assert!(values(&cell, "/whole") == good && values(&cell, "/part") == good[150..2500]);
    for command in [&["rewind", "t", "--at", &at][..], &["restore", &target, "--table", "t", "--replace"]] {
        let output = cell.command(command);
        assert!(output.contains("changed 104 rows") && values(&cell, "/t") == good, "{output}");
        let undo = output.split_once("skein ").unwrap().1.lines().next().unwrap();
        cell.command(&undo.split_whitespace().collect::<Vec<_>>());
        assert!(values(&cell, "/t") == bad);
    }
    cell.command(&["table", "empty", "t", "--yes"]);
    cell.command(&["rewind", "t", "--at", &at]);
    assert!(values(&cell, "/t") == good);
}

#[test]
fn without_history_no_deleted_row_returns_and_a_copy_of_the_cell_is_refused() {
    let ground = Ground::new();
    let [target, dir, copy] = ["backups", "cell", "copy"].map(|name| path(&ground, name));
    let cell = solo(&dir, &[]);
    cell.command(&["table", "create", "t", "--id", "2", "--retain", "1s"]);
    cell.put("/table/0x1?key=a", "1");
    cell.load(10);
    let first = back_up(&cell, &[&target]).1;
    let deleted = written(&cell.ask("DELETE", "/t/00000003", &[], ""));
    within(|| {
        (cell.ask("GET", "/t/a", &[("Read-TxClock", &deleted.to_string())], "").status == 410).then_some(())
    });
    cell.server.stop();
    skein_testkit::copy_dir(&dir, &copy);
    let cell = solo(&dir, &[]);
    let second = back_up(&cell, &[&target]).1;
    assert_eq!(rows(&restored(&ground, &target, second, &[]), None), rows(&cell, None));
    assert!(
        ends(1, &["restore", &target, &path(&ground, "gap"), "--at", &(first + 1).to_string()])
            .contains("nearest")
    );
    let copy = solo(&copy, &[]);
    assert!(
        ends(3, &["backup", "create", &target, "--url", &copy.server.admin_url()]).contains("did not write")
    );
}

#[test]
fn the_moment_before_a_drop_or_a_renaming_has_the_tables_of_that_moment() {
    let ground = Ground::new();
    let (cell, target) = (solo(&path(&ground, "cell"), &[]), path(&ground, "backups"));
    let create = |name: &str, id| {
        cell.command(&["table", "create", name, "--id", id]);
        written(&cell.put(&format!("/{name}/a"), id))
    };
    create("p", "3");
    create("q", "4");
    back_up(&cell, &[&target]);
    let at = create("brief", "2");
    for words in [["drop", "brief", "--yes"], ["drop", "p", "--yes"], ["rename", "q", "p"]] {
        cell.command(&[&["table"], &words[..]].concat());
    }
    let end = back_up(&cell, &[&target]).1;
    let (before, after) = (restored(&ground, &target, at, &[]), restored(&ground, &target, end, &[]));
    assert_eq!(["/table/0x2?key=a", "/p/a", "/q/a"].map(|row| before.get(row).json()), [2, 3, 4]);
    assert_eq!((after.get("/p/a").json(), rows(&after, None)), (json!(4), json!([])));
    cell.command(&["restore", &target, "--table", "p", "--as", "z", "--at", &at.to_string()]);
    assert_eq!(cell.get("/z/a").json(), 3);
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn a_server_replaces_a_damaged_chain_and_notices_its_copy_and_a_vanished_target() {
    let ground = Ground::new();
    let [target, dir, copy] = ["backups", "cell", "copy"].map(|name| path(&ground, name));
    let cell = solo(&dir, &[]);
    cell.load(10);
    back_up(&cell, &[&target]);
    cell.server.stop();
    let run =
        files(Path::new(&target)).into_iter().find(|file| file.to_string_lossy().contains("/runs/")).unwrap();
    std::fs::write(&run, vec![0; run.metadata().unwrap().len() as usize]).unwrap();
    let cell = solo(&dir, &["--backup-to", &target]);
    within(|| status(&cell)["verified"].as_u64());
    assert_eq!(rows(&solo(&path(&ground, "new"), &["--restore-from", &target]), None), rows(&cell, None));
    cell.server.stop();

    skein_testkit::copy_dir(&dir, &copy);
    let [cell, copy] = [dir, copy].map(|dir| solo(&dir, &["--backup-to", &target]));
    let time = written(&cell.put("/table/0x2?key=a", "1"));
    within(|| (Some(time) <= status(&cell)["restorable"].as_u64()).then_some(()));
    copy.put("/table/0x2?key=a", "2");
    within(|| copy.command(&["status"]).contains("did not write").then_some(()));
    within(|| {
        // Removing the target directory races with the server, which can recreate the directory
        // while it writes a file.
        remove_in_use(Path::new(&target));
        cell.put("/table/0x2?key=a", "3");
        // Either archiving or the inspection of the damage records notices it first.
        let status = cell.command(&["status"]);
        (status.contains("the directory is missing") || status.contains("is empty now")).then_some(())
    });
}

#[test]
fn a_backup_has_no_secret_and_a_restore_without_users_keeps_the_authors() {
    let ground = Ground::new();
    let (cell, target) = (solo(&path(&ground, "cell"), &[]), path(&ground, "backups"));
    let command = |peer: &Peer, token: &str, words: &[&str]| {
        let token = (!token.is_empty()).then_some(("SKEIN_TOKEN", token));
        let output =
            skein().envs(token).args(words).args(["--url", &peer.server.admin_url()]).output().unwrap();
        (output.status.success(), String::from_utf8(output.stdout).unwrap().trim().to_owned())
    };
    let ann = command(&cell, "", &["user", "add", "ann", "--grant", "all"]).1;
    let [bob, eve] = [("bob", "backup"), ("eve", "schema")]
        .map(|(name, right)| command(&cell, &ann, &["user", "add", name, "--grant", right]).1);
    let bearer = [("Authorization", &*format!("Bearer {ann}"))];
    let time = written(&cell.ask("PUT", "/table/0x2?key=a", &bearer, "1"));
    assert!(!command(&cell, &eve, &["backup", "create", &target]).0);
    assert!(command(&cell, &bob, &["backup", "create", &target]).0);
    for token in [&bob, &eve] {
        assert!(!command(&cell, token, &["restore", &target, "--table", "0x2", "--as", "mine"]).0);
        assert!(!command(&cell, token, &["rewind", "0x2", "--at", &(time - 1).to_string()]).0);
    }
    assert!(!ends(0, &["backup", "show", &target, "--json"]).contains(&ann[ann.len() - 20..]));
    ends(0, &["restore", &target, &path(&ground, "new"), "--without", "users"]);
    let new = solo(&path(&ground, "new"), &[]);
    assert_eq!(rows(&new, None)[0]["author"], "ann");
    // Check that the token was not leaked. Backup files are compressed, so also search the restored
    // log, which is uncompressed.
    for file in [Path::new(&target), &ground.path("new")].into_iter().flat_map(files) {
        let bytes = std::fs::read(&file).unwrap_or_default();
        assert!(!String::from_utf8_lossy(&bytes).contains(&ann[ann.len() - 20..]), "{file:?}");
    }
    assert!(command(&new, "", &["user", "add", "ann", "--grant", "all"]).0);
    assert_eq!(new.ask("GET", "/table/0x2?key=a", &bearer, "").status, 401);
}

#[test]
fn the_commands_of_the_operators_page_work() {
    if !has_programs(&["bash"]) {
        return;
    }
    let page = include_str!("../../../../../docs/operations/backups.md");
    let blocks = page.split("```sh\n").skip(1).map(|it| it.split_once("```").unwrap().0);
    let script: String = blocks.collect();
    assert!(script.contains("skein rewind") && script.contains("skein backup create"));
    let ground = Ground::new();
    let cell = solo(&path(&ground, "cell"), &[]);
    cell.command(&["table", "create", "orders", "--id", "2"]);
    cell.load(10);
    let binary = Path::new(env!("CARGO_BIN_EXE_skein")).parent().unwrap().display();
    let mut shell = without_settings(Command::new("bash"));
    shell.current_dir(ground.path("")).env("SKEIN_ADMIN_URL", cell.server.admin_url());
    let output = shell.args(["-ec", &format!("PATH='{binary}':$PATH\n{script}")]).output().unwrap();
    assert!(output.status.success(), "{}", said(&output));
    assert_eq!(rows(&solo(&path(&ground, "practice"), &[]), None), rows(&cell, None));
}
