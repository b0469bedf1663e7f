//! Tests of the command-line behaviour that scripts rely on: scans, conditional creation, exit
//! codes, JSON output, and the absence of escape sequences outside a terminal.

use crate::support::{Server, get, run, run_with_input, said, skein, without_settings};
use serde_json::{Value, json};
use skein_testkit::has_programs;
use std::io::Read as _;
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// A server with the table `t`.
struct Fixture {
    server: Server,
    dir: TempDir,
}

impl Fixture {
    fn start() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let fixture = Fixture { server: Server::solo(dir.path()), dir };
        fixture.exits(0, "table create t --id 0x100");
        fixture
    }

    fn command(&self, line: &str) -> Command {
        let mut command = skein();
        command.env("SKEIN_URL", self.server.url()).env("SKEIN_ADMIN_URL", self.server.admin_url());
        command.env("SKEIN_DIR", self.dir.path()).args(line.split(' '));
        command
    }

    /// Runs a command, checks its exit code, and returns its standard output.
    fn exits(&self, code: i32, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {}", said(&output));
        assert!(!said(&output).contains('\x1b'), "{line}");
        String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
    }

    fn json(&self, line: &str) -> Vec<Value> {
        let text = self.exits(0, &format!("{line} --json"));
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Writes and indexes 1,200 rows, which is more than two pages of an index query.
    fn fill(&self) {
        let row = |n: u64| json!({"id": format!("{n:04}"), "n": n, "pad": "x".repeat(500)}).to_string();
        let rows = (0..1200).map(row).collect::<Vec<_>>().join("\n");
        let url = self.server.url();
        let import = ["import", "t", "--key", "id", "--format", "jsonl", "--url", &url, "-"];
        let output = run_with_input(&import, rows.as_bytes());
        assert!(output.status.success(), "{}", said(&output));
        assert!(self.exits(0, "table set t --index n --wait").contains("is ready"));
    }
}

#[test]
fn a_scan_selects_rows_by_prefix_index_and_timestamp() {
    let cell = Fixture::start();
    cell.fill();
    let scan = |flags: &str| -> Vec<u64> {
        cell.json(&format!("scan t {flags}")).iter().map(|row| row["value"]["n"].as_u64().unwrap()).collect()
    };
    assert_eq!(scan("--limit 9999"), Vec::from_iter(0..1200_u64));
    assert_eq!(scan("--prefix 001"), Vec::from_iter(10..20_u64));
    assert_eq!(scan("--prefix 001 --reverse --limit 2"), [19, 18]);
    assert_eq!(scan("--index n --from 5 --to 1100"), Vec::from_iter(5..1100_u64));
    assert_eq!(scan("--index n --from -1 --limit 501").len(), 501);
    let before = cell.exits(0, "put t z 1");
    cell.exits(0, "delete t 0007");
    for filter in ["--prefix 0007", "--index n --is 7"] {
        assert!(scan(filter).is_empty());
        assert_eq!(scan(&format!("{filter} --at {before}")), [7]);
    }
    assert_eq!(cell.exits(0, "scan t --prefix z"), "z\t1");
    cell.exits(1, "scan missing");
    cell.exits(2, "scan t --is 7");
}

#[test]
fn a_scan_that_fails_partway_reports_incomplete_output() {
    let cell = Fixture::start();
    cell.fill();
    let mut command = cell.command("scan t --index n");
    let mut scan = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The first page does not fit into the pipe, so the second page has not been requested yet.
    scan.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    cell.exits(0, "table drop t --now --yes");
    let output = scan.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(said(&output).contains("the output is incomplete"));
}

#[test]
fn if_not_exists_leaves_existing_rows_tables_and_users_unchanged() {
    let cell = Fixture::start();
    assert_eq!(cell.json("put t a 1 --if-not-exists")[0]["written"], true);
    assert_eq!(cell.json("put t a 2 --if-not-exists")[0]["written"], false);
    assert_eq!(cell.json("table create t --if-not-exists --writes no")[0]["created"], false);
    assert_eq!(cell.exits(0, "get t a"), "1");
    cell.exits(0, "put t b 1");
    cell.exits(1, "table create t");
    cell.exits(1, "table create other --id 0x100 --if-not-exists");
    assert_eq!(cell.json("table create other --if-not-exists")[0]["created"], true);
    assert!(cell.json("user add ann --grant all --if-not-exists")[0]["token"].is_string());
    assert!(cell.json("user add ann --grant all --if-not-exists")[0]["token"].is_null());
    cell.exits(1, "user add ann --grant garbage --if-not-exists");
    assert_eq!(cell.json("user list")[0][0]["tokens"].as_array().unwrap().len(), 1);
}

#[test]
fn put_sets_the_ttl_of_small_and_large_values() {
    let cell = Fixture::start();
    cell.exits(2, "put t a 1 --ttl soon");
    cell.exits(0, "put t a 1 --ttl 1h");
    let url = cell.server.url();
    let put = ["put", "t", "b", "--type", "video/mp4", "--ttl", "1h", "--url", &url];
    let output = run_with_input(&put, &vec![7; 17 << 20]);
    assert!(output.status.success(), "{}", said(&output));
    let ttl = |row: &Value| row["expires"].as_u64().unwrap() - row["time"].as_u64().unwrap();
    assert_eq!(cell.json("scan t").iter().map(ttl).collect::<Vec<_>>(), [3_600_000_000; 2]);
    assert_eq!(cell.json("get t b")[0]["clipped"], 17 << 20);
}

#[test]
fn json_output_and_exit_codes_describe_the_result() {
    let cell = Fixture::start();
    for line in ["put t a [1,\n2]", "put t b null", "put t c hello --type image/png"] {
        cell.exits(0, line);
    }
    let rows: Vec<Value> = serde_json::from_str(&get(&cell.server.http, "/t").body).unwrap();
    assert_eq!(cell.json("scan t"), rows);
    assert_eq!(cell.json("get t a")[0], rows[0]);
    let deleted = cell.json("delete t a");
    assert_eq!(cell.json("history t a")[0], json!({"key": "a", "time": deleted[0]["time"], "value": null}));
    assert_eq!(cell.exits(8, "get t a --json"), "");
    cell.exits(1, "get missing a");
    cell.exits(2, "table drop t");
    for line in ["atlas show", "atlas balance --show", "recover --dry-run", "user rules"] {
        assert!(cell.json(line)[0].is_object(), "{line}");
    }
    let dir = tempfile::tempdir().unwrap();
    for (command, field) in [("init", "host"), ("doctor", "part")] {
        let text = said(&run(&[command, "--json", dir.path().to_str().unwrap()]));
        let first: Value = serde_json::from_str(text.lines().next().unwrap()).unwrap();
        assert!(first[field].is_string(), "{text}");
    }
}

#[test]
fn a_terminal_gets_colour_unless_no_color_is_set() {
    if !has_programs(&["script"]) {
        return;
    }
    let cell = Fixture::start();
    for (line, url) in [("get t a", cell.server.url()), ("status", cell.server.admin_url())] {
        for no_color in ["", "1"] {
            let line = format!("'{}' {line} --url {url}", env!("CARGO_BIN_EXE_skein"));
            let mut script = without_settings(Command::new("script"));
            script.args(["-qc", &line, "/dev/null"]).env("TERM", "xterm").env("NO_COLOR", no_color);
            let text = said(&script.output().unwrap());
            assert_eq!(text.contains('\x1b'), no_color.is_empty(), "{text}");
        }
    }
}

#[test]
fn restore_and_rewind_print_the_absolute_timestamp() {
    let cell = Fixture::start();
    cell.exits(0, "put t a 1");
    let relative = |line: &str| said(&cell.command(line).args(["--at", "1ms ago"]).output().unwrap());
    let text = relative("rewind t --dry-run");
    let at = text.split_once("using --at ").unwrap().1.trim();
    assert!(text.contains(&format!("as of {at}")), "{text}");
    assert!(relative("restore /dev/null/missing --table t --replace").contains("using --at 2"));
}

#[test]
fn a_prompt_does_not_corrupt_json_output() {
    if !has_programs(&["script"]) {
        return;
    }
    let (cell, dir) = (Fixture::start(), tempfile::tempdir().unwrap());
    let (binary, url) = (env!("CARGO_BIN_EXE_skein"), cell.server.url());
    let line = format!("echo y | script -qc \"'{binary}' table drop t --json --url {url} >out\" /dev/null");
    let mut shell = without_settings(Command::new("sh"));
    let text = said(&shell.args(["-c", &line]).current_dir(dir.path()).output().unwrap());
    assert!(text.contains("continue?"), "{text}");
    serde_json::from_slice::<Value>(&std::fs::read(dir.path().join("out")).unwrap()).unwrap();
}

#[test]
#[cfg(target_os = "linux")]
fn a_full_output_device_is_an_error_but_a_closed_pipe_is_not() {
    let cell = Fixture::start();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    assert!(cell.command("table list").stdout(writer).status().unwrap().success());
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let output = cell.command("user add ann --grant all").stdout(full).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(said(&output).contains("cannot write to standard output"));
}

#[test]
fn import_deploy_and_rollback_print_json() {
    let (cell, dir) = (Fixture::start(), tempfile::tempdir().unwrap());
    let with_file = |line: &str, text: &str| {
        let file = dir.path().join("mail.json");
        std::fs::write(&file, text).unwrap();
        cell.json(&format!("{line} {}", file.display()))
    };
    let counts = json!({"rows": 1, "rowsBefore": 0, "invalid": 0, "duplicates": 0});
    assert_eq!(with_file("import t --key id", r#"{"id":"a"}"#), [counts]);
    assert_eq!(with_file("app deploy", r#"{"on":{"send":[]}}"#)[0]["version"], 1);
    assert_eq!(with_file("app deploy", r#"{"on":{"send":[],"sort":[]}}"#)[0]["version"], 2);
    assert_eq!(cell.json("app rollback mail")[0]["version"], 3);
    assert!(cell.json("group status").is_empty());
}

#[test]
fn ttl_flags_and_aliases_are_accepted() {
    let cell = Fixture::start();
    for line in ["table create u --ttl 1h", "table set u --ttl 2h", "put u a 1", "put t a 1 --expires 1h"] {
        cell.exits(0, line);
    }
    for line in ["query t", "query u"] {
        assert!(cell.json(line)[0]["expires"].is_u64(), "{line}");
    }
}

#[test]
fn the_usage_of_restore_lists_the_backup_first() {
    let help = said(&run(&["restore", "-h"]));
    assert!(help.contains("skein restore [OPTIONS] <BACKUP> <DIR|--as <NAME>|--replace>"), "{help}");
    assert!(!help.contains("<TARGET>"), "{help}");
}

#[test]
fn applying_a_schema_file_shows_a_plan_and_is_idempotent() {
    let (cell, file) = (Fixture::start(), tempfile::NamedTempFile::new().unwrap());
    let apply = |code, text: &str, flags: &str| {
        std::fs::write(&file, text).unwrap();
        cell.exits(code, &format!("schema apply {}{flags}", file.path().display()))
    };
    let (first, before) = ("table users { unique: email; retain: 7d; };", cell.exits(0, "schema show"));
    let plan =
        "create table users\n  + retain 7d\n  + unique email /email\nkeep table t, which is not in the file";
    assert_eq!(apply(0, first, " --dry-run"), format!("{plan}\nnothing was changed"));
    apply(3, &format!("{first} table t {{ id: 1; }};"), "");
    apply(3, &format!("{first} table u {{ retain: soon; }};"), "");
    assert_eq!(cell.exits(0, "schema show"), before);
    assert_eq!(apply(0, first, " --wait"), format!("{plan}\napplied"));
    assert!(apply(0, first, "").ends_with("up to date"));

    cell.exits(0, r#"put users ann {"email":"a"}"#);
    let (second, duplicate) =
        ("table users { index: email; }; table t {};", r#"put users bob {"email":"a"}"#);
    assert!(apply(2, second, "").contains("- retain 7d"));
    cell.exits(1, duplicate);
    apply(0, second, " --yes --wait");
    cell.exits(0, duplicate);
    assert_eq!(cell.json("scan users --index email --is a").len(), 2);
    assert_eq!(apply(0, &cell.exits(0, "schema show"), ""), "the schema is up to date");
}
