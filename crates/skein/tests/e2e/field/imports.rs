//! Tests that an import verifies its target and reports every row that it did not keep, and that a
//! new table is empty.

use crate::support::peers::{FIRST, Ground, SECOND};
use crate::support::start::own_loopback;
use crate::support::wire::ask;
use crate::support::{Server, get, http, put, run, run_with_input, said, skein, within};
use skein_testkit::assert_latency;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

const ROWS: usize = 1500;

/// A server with a fixed address, and a file to import.
struct Place {
    root: tempfile::TempDir,
    addr: String,
}

impl Place {
    fn new() -> Place {
        let (root, host) = (tempfile::tempdir().unwrap(), own_loopback());
        let lines: String = (0..ROWS).map(|n| format!("{{\"id\":{n}}}\n")).collect();
        fs::write(root.path().join("people.jsonl"), lines).unwrap();
        Place { root, addr: format!("{host}:7070") }
    }

    fn dir(&self) -> PathBuf {
        self.root.path().join("db")
    }

    fn start(&self) -> Server {
        let admin = self.addr.replace(":7070", ":0");
        Server::start(&["--solo", "--init", "--http-addr", &self.addr, "--admin-addr", &admin], &self.dir())
    }

    fn import(&self) -> std::process::Command {
        let mut command = skein();
        command.args(["import", "0x1", "--key", "id", "--batch", "1", "--parallel", "1", "--url"]);
        command.arg(format!("http://{}", self.addr)).arg(self.root.path().join("people.jsonl"));
        command
    }

    /// Imports until the table has at least `rows` rows, then interrupts the import.
    fn import_some(&self, rows: usize) {
        let mut child = self.import().stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        within(|| (rows <= self.rows()).then_some(()));
        let pid = rustix::process::Pid::from_child(&child);
        rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
        assert_eq!(within(|| child.try_wait().unwrap()).code(), Some(130));
        // This write commits after the batch that the import has abandoned.
        put(&self.addr, "/table/0x2?key=barrier", "1");
        assert!(self.rows() < ROWS);
    }

    fn rows(&self) -> usize {
        rows(&self.addr, "0x1").len()
    }
}

/// Keys and values of a table.
fn rows(addr: &str, table: &str) -> BTreeMap<String, serde_json::Value> {
    let all: Vec<serde_json::Value> =
        serde_json::from_str(&get(addr, &format!("/table/{table}")).body).unwrap();
    all.into_iter().map(|row| (row["key"].as_str().unwrap().to_owned(), row["value"].clone())).collect()
}

fn code(output: &Output) -> i32 {
    output.status.code().unwrap()
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        match entry.file_type().unwrap().is_dir() {
            true => copy(&entry.path(), &to.join(entry.file_name())),
            false => _ = fs::copy(entry.path(), to.join(entry.file_name())).unwrap(),
        }
    }
}

#[test]
fn an_import_resumed_in_another_database_starts_over() {
    let place = Place::new();
    let server = place.start();
    place.import_some(50);
    server.stop();
    fs::remove_dir_all(place.dir()).unwrap();
    let server = place.start();
    let done = place.import().output().unwrap();
    assert_eq!((code(&done), place.rows()), (0, ROWS), "{}", said(&done));
    assert!(said(&done).contains("starting over"), "{}", said(&done));
    server.stop();
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn an_import_resumed_in_an_older_copy_starts_over_and_in_the_same_database_it_does_not() {
    let place = Place::new();
    let server = place.start();
    place.import_some(50);
    server.stop();
    let backup = place.root.path().join("backup");
    copy(&place.dir(), &backup);
    let server = place.start();
    place.import_some(200);
    server.stop();
    fs::remove_dir_all(place.dir()).unwrap();
    fs::rename(&backup, place.dir()).unwrap();
    let server = place.start();
    place.import_some(300);
    let done = place.import().output().unwrap();
    assert_eq!((code(&done), place.rows()), (0, ROWS), "{}", said(&done));
    assert!(!said(&done).contains("starting over"), "{}", said(&done));
    assert!(said(&done).contains("an earlier run had already imported"), "{}", said(&done));
    server.stop();
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn an_import_notices_that_the_database_was_put_back_meanwhile() {
    let place = Place::new();
    let server = place.start();
    place.import_some(20);
    server.stop();
    let backup = place.root.path().join("backup");
    copy(&place.dir(), &backup);
    let server = place.start();
    let child = place.import().stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    within(|| (200 <= place.rows()).then_some(()));
    server.kill();
    fs::remove_dir_all(place.dir()).unwrap();
    fs::rename(&backup, place.dir()).unwrap();
    let server = place.start();
    let noticed = child.wait_with_output().unwrap();
    assert_eq!(code(&noticed), 1, "{}", said(&noticed));
    assert!(said(&noticed).contains("was restored to an older state"), "{}", said(&noticed));
    let done = place.import().output().unwrap();
    assert_eq!((code(&done), place.rows()), (0, ROWS), "{}", said(&done));
    server.stop();
}

#[test]
fn a_resumed_import_reports_no_row_as_lost_that_it_wrote_itself() {
    let place = Place::new();
    let server = place.start();
    let file = place.root.path().join("many.jsonl");
    let pad = "x".repeat(60);
    fs::write(&file, (0..60_000).map(|n| format!("{{\"id\":{n},\"pad\":\"{pad}\"}}\n")).collect::<String>())
        .unwrap();
    let url = server.url();
    let import = || {
        let mut command = skein();
        command.args(["import", "0x4", "--key", "id", "--url", &url]).arg(&file);
        command
    };
    for rows in [5_000, 20_000, 35_000] {
        let mut child = import().stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let far = format!("/table/0x4?key={rows}");
        within(|| (get(&place.addr, &far).status == 200).then_some(()));
        child.kill().unwrap();
        child.wait().unwrap();
    }
    let done = import().output().unwrap();
    assert_eq!(code(&done), 0, "{}", said(&done));
    server.stop();
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn after_rows_were_deleted_the_user_says_whether_to_write_them_again() {
    let place = Place::new();
    let server = place.start();
    place.import_some(50);
    let written = rows(&place.addr, "0x1").into_keys();
    let ops: Vec<_> =
        written.map(|key| serde_json::json!({"table": "0x1", "key": key, "op": "delete"})).collect();
    let deleted = ops.len();
    let response = http(&place.addr, "POST", "/batch-write", &[], &serde_json::json!(ops).to_string());
    assert_eq!(response.status, 200, "{response:?}");

    let asked = place.import().output().unwrap();
    assert_eq!((code(&asked), place.rows()), (1, 0), "{}", said(&asked));
    for part in ["has since been deleted", "remove ", "people.jsonl.skein-progress", "--resume-late"] {
        assert!(said(&asked).contains(part), "{}", said(&asked));
    }
    let rest = place.import().arg("--resume-late").output().unwrap();
    assert_eq!(code(&rest), 0, "{}", said(&rest));
    assert!(said(&rest).contains("importing only the rest, although row"), "{}", said(&rest));
    // If the last batch was in flight, it is written a second time.
    assert!((ROWS - deleted..ROWS - deleted + 2).contains(&place.rows()));
    let all = place.import().output().unwrap();
    assert_eq!((code(&all), place.rows()), (0, ROWS), "{}", said(&all));
    server.stop();
}

#[test]
fn an_import_asks_also_when_retention_has_removed_the_deletions() {
    let place = Place::new();
    let server = place.start();
    let table = http(&server.admin, "PUT", "/admin/tables/people", &[], r#"{"id":"0x1","retain":"1s"}"#);
    assert_eq!(table.status, 201, "{table:?}");
    place.import_some(50);
    let keys: Vec<String> = rows(&place.addr, "0x1").into_keys().collect();
    let ops: Vec<_> =
        keys.iter().map(|key| serde_json::json!({"table": "0x1", "key": key, "op": "delete"})).collect();
    assert_eq!(
        http(&place.addr, "POST", "/batch-write", &[], &serde_json::json!(ops).to_string()).status,
        200
    );
    within(|| {
        // Write a row, because writes advance the retention horizon.
        put(&place.addr, "/table/0x2?key=clock", "1");
        let version = |key| ask(&place.addr, "GET", &format!("/table/0x1?key={key}"), &[], b"");
        keys.iter().all(|key| version(key).header("value-txclock") == Some("0")).then_some(())
    });

    let asked = place.import().output().unwrap();
    assert_eq!((code(&asked), place.rows()), (1, 0), "{}", said(&asked));
    assert!(said(&asked).contains("has since been deleted"), "{}", said(&asked));
    server.stop();
}

#[test]
fn an_import_asks_also_when_others_loaded_some_of_the_deleted_rows_again() {
    let place = Place::new();
    let server = place.start();
    place.import_some(50);
    let written = rows(&place.addr, "0x1");
    let write = |ops: Vec<serde_json::Value>| {
        let response = http(&place.addr, "POST", "/batch-write", &[], &serde_json::json!(ops).to_string());
        assert_eq!(response.status, 200, "{response:?}");
    };
    write(
        written.keys().map(|key| serde_json::json!({"table": "0x1", "key": key, "op": "delete"})).collect(),
    );
    // Rewrite the last rows, including the row that the import uses to verify its progress.
    let put = |(key, value)| serde_json::json!({"table": "0x1", "key": key, "op": "update", "value": value});
    let mut last: Vec<_> = written.iter().collect();
    last.sort_by_key(|(key, _)| key.parse::<usize>().unwrap());
    write(last.split_off(last.len() - 9).into_iter().map(put).collect());

    let asked = place.import().output().unwrap();
    assert_eq!((code(&asked), place.rows()), (1, 9), "{}", said(&asked));
    assert!(said(&asked).contains("has since been deleted"), "{}", said(&asked));
    fs::remove_file(place.root.path().join("people.jsonl.skein-progress")).unwrap();
    let all = place.import().output().unwrap();
    assert_eq!((code(&all), place.rows()), (0, ROWS), "{}", said(&all));
    server.stop();
}

#[test]
fn rows_that_were_written_without_a_note_and_deleted_are_not_taken_for_imported() {
    let place = Place::new();
    let server = place.start();
    let notes = place.root.path().join("people.jsonl.skein-progress");
    let mut child = place.import().stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let first = within(|| fs::read(&notes).ok());
    within(|| (20 <= place.rows()).then_some(()));
    // Simulate a crash before the progress was saved.
    child.kill().unwrap();
    child.wait().unwrap();
    fs::write(&notes, first).unwrap();
    let written = rows(&place.addr, "0x1");
    let ops: Vec<_> =
        written.keys().map(|key| serde_json::json!({"table": "0x1", "key": key, "op": "delete"})).collect();
    let response = http(&place.addr, "POST", "/batch-write", &[], &serde_json::json!(ops).to_string());
    assert_eq!(response.status, 200, "{response:?}");
    let asked = place.import().output().unwrap();
    assert_eq!(code(&asked), 1, "{}", said(&asked));
    assert!(said(&asked).contains("has since been deleted"), "{}", said(&asked));
    server.stop();
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn a_corrected_file_is_imported_at_the_second_try() {
    let place = Place::new();
    let server = place.start();
    let file = place.root.path().join("q.csv");
    let url = server.url();
    let import = ["import", "0x3", "--key", "id", "--parallel", "1", "--url", &url, file.to_str().unwrap()];
    fs::write(&file, "id,name\n1,Ann\n2,\"Bob\n").unwrap();
    let refused = run(&import);
    assert!(code(&refused) == 1 && said(&refused).contains("has no closing quote"), "{}", said(&refused));
    assert_eq!(fs::read_dir(place.root.path()).unwrap().count(), 3, "there are no notes");
    fs::write(&file, "id,name\n1,Ann\n2,Bob\n").unwrap();
    let done = run(&import);
    assert_eq!((code(&done), rows(&place.addr, "0x3").len()), (0, 2), "{}", said(&done));

    // The error is far enough into the file for the preceding rows to be imported. Fixing it leaves
    // the file's length, beginning and end unchanged.
    let lines = |quote: &str| {
        let row = |n: usize| format!("{n},{}Bob{}\n", if n == 100_000 { quote } else { "_" }, "x".repeat(20));
        format!("id,name\n{}", (0..200_000).map(row).collect::<String>())
    };
    fs::write(&file, lines("\"")).unwrap();
    let refused = run(&import);
    assert_eq!(code(&refused), 1, "{}", said(&refused));
    assert!(said(&refused).contains("correct the file and run the same command again"), "{}", said(&refused));
    fs::write(&file, lines("_")).unwrap();
    let done = run(&import);
    assert_eq!(code(&done), 0, "{}", said(&done));
    assert!(said(&done).contains("the file's content has changed"), "{}", said(&done));
    assert!(said(&done).contains("imported 200000 rows"), "{}", said(&done));
    server.stop();
}

#[test]
fn rows_without_a_key_of_their_own_are_reported() {
    let place = Place::new();
    let server = place.start();
    let url = server.url();
    let import = |table: &str, key: &str, name: &str, content: &str, more: &[&str]| {
        let file = place.root.path().join(name);
        fs::write(&file, content).unwrap();
        let args = ["import", table, "--key", key, "--url", &url, file.to_str().unwrap()];
        let done = run(&[&args[..], more].concat());
        assert_eq!(code(&done), 6, "{}", said(&done));
        said(&done)
    };
    let text = import("0x2", "iata", "a.csv", "ident,name,iata\nKAAA,A,\nKBBB,B,\nKOSL,Oslo,OSL\n", &[]);
    assert!(text.contains("lines 2 and 3: column \"iata\" is empty"), "{text}");
    assert_eq!(rows(&place.addr, "0x2").into_keys().collect::<Vec<_>>(), ["OSL"]);

    // 2,700 rows with the same key must not cost a round trip each.
    let lines: String = (0..3000).map(|n| format!("{{\"id\":{}}}\n", n.max(2699))).collect();
    let began = Instant::now();
    let text = import("0x3", "id", "b.jsonl", &lines, &[]);
    assert!(text.contains("2699 rows replaced earlier rows"), "{text}");
    assert!(
        text.contains("lines 2, 3, 4, 5, 6 and 2694 more: key \"2699\" also appears on an earlier line"),
        "{text}"
    );
    assert_latency(began.elapsed(), Duration::from_secs(8));
    assert_eq!(rows(&place.addr, "0x3").len(), 301);

    // A duplicate key is detected even if the first occurrence has been written by the time the
    // second is read. Rows that existed before the import do not count as duplicates.
    put(&place.addr, "/table/0x4?key=7", "1");
    let orders: String = (0..400).map(|n| format!("{{\"order\":{},\"n\":{n}}}\n", n % 100)).collect();
    let text = import("0x4", "order", "c.jsonl", &orders, &["--batch", "10"]);
    assert!(text.contains("300 rows replaced earlier rows"), "{text}");
    assert_eq!(rows(&place.addr, "0x4")["7"]["n"], 307);
    server.stop();
}

#[test]
fn an_export_is_imported_as_it_was_without_further_flags() {
    let place = Place::new();
    let server = place.start();
    let url = server.url();
    let json = "{\n  \"a\": 1.50,\r\n\t\"a\": \"é\\n\"}\n";
    put(&place.addr, "/table/0x2?key=json", json);
    put(&place.addr, "/table/0x2?key=blank", " 7");
    put(&place.addr, "/table/0x2?key=", "null");
    put(&place.addr, "/table/0x2?key=%FF%00%22", "{\"contentType\":\"text/plain\",\"base64\":\"aGk=\"}");
    let plain = [("Content-Type", "text/plain; charset=latin1")];
    http(&place.addr, "PUT", "/table/0x2?key=plain", &plain, "hi\n");
    let exported = run(&["export", "0x2", "--url", &url]);
    assert_eq!(code(&exported), 0, "{}", said(&exported));
    let file = place.root.path().join("out");
    fs::write(&file, &exported.stdout).unwrap();

    let flags = ["--url", &url, "--create-table"];
    let import = |table: &str, more: &[&str]| {
        let done = run_with_input(&[&["import", table], &flags[..], more].concat(), &exported.stdout);
        assert_eq!(code(&done), 0, "{}", said(&done));
    };
    import("piped", &["-"]);
    import("file", &[file.to_str().unwrap()]);
    // Explicitly selecting the `key` field with `--key` gives the same result.
    import("named", &["--key", "key", file.to_str().unwrap()]);
    let scan = |table: &str| get(&place.addr, &format!("/table/{table}")).body;
    let without_times = |text: String| {
        let parts = text.split("\"time\":").map(|part| part.trim_start_matches(|c: char| c.is_ascii_digit()));
        parts.collect::<String>()
    };
    let original = without_times(scan("0x2"));
    for table in ["piped", "file", "named"] {
        assert_eq!(without_times(scan(table)), original);
        let row = |key| get(&place.addr, &format!("/{table}/{key}"));
        assert_eq!((row("json").body.as_str(), row("blank").body.as_str()), (json, " 7"));
        assert_eq!(row("plain").header("content-type").as_deref(), Some("text/plain; charset=latin1"));
    }
    // An empty table results in an empty file.
    let nothing = run(&["export", "0x99", "--url", &url]);
    assert_eq!(nothing.stdout, b"");
    let done = run_with_input(&["import", "0x98", "--url", &url, "-"], b"");
    assert!(code(&done) == 0 && said(&done).contains("imported 0 rows"), "{}", said(&done));
    server.stop();
}

#[test]
fn a_command_that_cannot_be_meant_changes_nothing() {
    let place = Place::new();
    let server = place.start();
    let url = server.url();
    let file = place.root.path().join("airports.jsonl");
    fs::write(&file, "{\"iata\":\"OSL\",\"name\":\"Oslo\"}\n".repeat(500)).unwrap();
    let (file, missing) = (file.to_str().unwrap(), "nowhere.jsonl");
    for (args, said_then) in [
        (
            &["--key", "id", file][..],
            &["none of the first 100 lines is a valid row", "the object has iata, name", "95 more"][..],
        ),
        (&["--key", "id", missing], &["nowhere.jsonl"]),
        (&[file], &["--key", "iata, name"]),
        (&["--key", "id", "--format", "csv", file], &["cannot import"]),
    ] {
        let import = ["import", "--create-table", "nope", "--url", &url];
        let refused = run(&[&import[..], args].concat());
        assert_eq!(code(&refused), 1, "{}", said(&refused));
        for part in said_then {
            assert!(said(&refused).contains(part), "{}", said(&refused));
        }
        assert_eq!(ask(&server.admin, "GET", "/admin/schema", &[], b"").text(), "");
    }
    assert_eq!(fs::read_dir(place.root.path()).unwrap().count(), 3, "there are no notes");
    server.stop();
}

#[test]
fn a_new_table_never_gets_the_id_of_rows_or_of_an_earlier_table() {
    let place = Place::new();
    let server = place.start();
    let url = server.url();
    let create = |table: &str, row: &str| {
        let flags = ["import", "--create-table", table, "--key", "id", "--url", &url];
        let done = run_with_input(&[&flags[..], &["-"]].concat(), row.as_bytes());
        assert_eq!(code(&done), 0, "{}", said(&done));
        rows(&place.addr, table).into_keys().collect::<Vec<_>>()
    };
    // Write rows without a schema, then delete one of them.
    put(&place.addr, "/table/0x1000?key=old", "1");
    put(&place.addr, "/table/0x1001?key=old", "1");
    assert_eq!(http(&place.addr, "DELETE", "/table/0x1001?key=old", &[], "").status, 200);
    assert_eq!(create("people", "{\"id\":\"ann\",\"salary\":1}"), ["ann"]);
    let dropped = ask(&server.admin, "PUT", "/admin/schema", &[("if-match", "*")], b"");
    assert_eq!(dropped.status, 200, "{dropped:?}");
    assert_eq!(create("fruit", "{\"id\":\"apple\"}"), ["apple"]);
    // Creating a table with an explicit ID exposes the rows already stored under that ID.
    let named = ask(&server.admin, "PUT", "/admin/tables/old", &[], b"{\"id\":\"0x1000\"}");
    assert_eq!((named.status, &named.json()["id"]), (201, &"0x0000000000001000".into()), "{named:?}");
    assert_eq!(rows(&place.addr, "old").len(), 1);
    for (name, body, status) in [
        ("old", "", 200),
        ("old", "{\"id\":\"0x1\"}", 409),
        ("other", "{\"id\":\"0x1000\"}", 409),
        ("two%20words", "", 400),
        ("x%20%7B%20id%3A%209%3B%20%7D%3B%20table%20y", "", 400),
    ] {
        let response = ask(&server.admin, "PUT", &format!("/admin/tables/{name}"), &[], body.as_bytes());
        assert_eq!(response.status, status, "{response:?}");
    }
    server.stop();
}

#[test]
fn two_peers_that_are_started_with_the_same_file_load_it_once() {
    let ground = Ground::new();
    let file = ground.path("people.jsonl");
    let lines: String = (0..2000).map(|n| format!("{{\"id\":{n}}}\n")).collect();
    fs::write(&file, lines).unwrap();
    let flag = format!("people:id={}", file.display());
    let first = ground.start_with(FIRST, None, &["--import", &flag]);
    let second = ground.start_with(SECOND, Some(&first), &["--import", &flag]);
    within(|| (first.status()["peers"].as_array().unwrap().len() == 2).then_some(()));
    first.put_atlas(&[&[FIRST]]);
    let reports = [&first, &second].map(|peer| {
        within(|| {
            let line = peer.server.wait_for_line("");
            (line.contains("imported 2000 rows") || line.contains("was already imported into people"))
                .then_some(line)
        })
    });
    let imported = reports.iter().filter(|line| line.starts_with("imported")).count();
    assert_eq!(imported, 1, "{reports:?}");
    let versions = first.get("/people?pick=between").json();
    assert_eq!(versions.as_array().unwrap().len(), 2000, "each row was written once");
}
