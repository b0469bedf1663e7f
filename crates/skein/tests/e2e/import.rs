//! Tests of import and export, using real files and processes as well as a mock server with
//! scripted failures.

mod formats;

use crate::support::locked::Locked;
use crate::support::{Server, get, put, run, run_with_input, said, skein};
use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn rows(server: &Server, table: &str) -> BTreeMap<String, serde_json::Value> {
    let all: Vec<serde_json::Value> =
        serde_json::from_str(&get(&server.http, &format!("/table/{table}")).body).unwrap();
    all.into_iter().map(|row| (row["key"].as_str().unwrap().to_owned(), row["value"].clone())).collect()
}

fn file(dir: &Path, name: &str, content: &str) -> PathBuf {
    let path = dir.join(name);
    fs::write(&path, content).unwrap();
    path
}

#[test]
fn good_lines_go_in_and_bad_ones_are_told_by_number() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::solo(&root.path().join("data"));
    let input = file(root.path(), "in.jsonl", "{\"id\":1}\noops\n{\"id\":\"two\",\"x\": 1.0}\n{\"x\":3}\n");
    let done = run(&["import", "0x1", "--key", "id", "--url", &server.url(), text(&input)]);
    assert_eq!(done.status.code(), Some(6), "{}", said(&done));
    let output = said(&done);
    assert!(output.contains("imported 2 rows") && output.contains("skipped 2 invalid lines"), "{output}");
    assert!(output.contains("line 2: ") && output.contains("line 4: missing field \"id\""), "{output}");
    assert_eq!(rows(&server, "0x1").into_keys().collect::<Vec<_>>(), ["1", "two"]);
    assert_eq!(get(&server.http, "/table/0x1?key=two").body, "{\"id\":\"two\",\"x\": 1.0}");
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 2, "a finished import leaves no notes behind");
    server.stop();
}

#[test]
fn a_row_that_only_the_server_refuses_is_a_bad_line_and_its_neighbours_go_in() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::solo(&root.path().join("data"));
    let deep = format!("{{\"id\":2,\"x\":{}{}}}", "[".repeat(500), "]".repeat(500));
    let input = file(root.path(), "in.jsonl", &format!("{{\"id\":1}}\n{deep}\n{{\"id\":3}}\n"));
    let done =
        run(&["import", "0x1", "--key", "id", "--parallel", "1", "--url", &server.url(), text(&input)]);
    assert_eq!(done.status.code(), Some(6), "{}", said(&done));
    assert!(said(&done).contains("line 2: the server rejected the row: 400"), "{}", said(&done));
    assert_eq!(rows(&server, "0x1").into_keys().collect::<Vec<_>>(), ["1", "3"]);
    server.stop();
}

#[test]
fn the_last_line_of_a_key_wins_however_many_connections_there_are() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::solo(&root.path().join("data"));
    let lines: String = (0..400).map(|n| format!("{{\"id\":{},\"n\":{n}}}\n", n % 7)).collect();
    let input = file(root.path(), "in.jsonl", &lines);
    let done = run(&["import", "0x1", "--key", "id", "--url", &server.url(), text(&input)]);
    assert_eq!(done.status.code(), Some(6), "{}", said(&done));
    assert!(said(&done).contains("393 rows replaced earlier rows"), "{}", said(&done));
    for (key, value) in rows(&server, "0x1") {
        let key: u64 = key.parse().unwrap();
        let last = (0..400).filter(|n| n % 7 == key).max().unwrap();
        assert_eq!(value["n"], last);
    }
    server.stop();
}

#[test]
fn csv_goes_in_as_objects() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::solo(&root.path().join("data"));
    let input = file(root.path(), "in.csv", "id,name,n,m\na,\"x, y\",1,3\nb,z,02,4\n");
    let done = run(&["import", "0x1", "--key", "id", "--numbers", "--url", &server.url(), text(&input)]);
    assert_eq!(done.status.code(), Some(0), "{}", said(&done));
    assert_eq!(get(&server.http, "/table/0x1?key=a").body, r#"{"id":"a","name":"x, y","n":"1","m":3}"#);
    assert_eq!(get(&server.http, "/table/0x1?key=b").body, r#"{"id":"b","name":"z","n":"02","m":4}"#);
    server.stop();
}

#[test]
fn a_table_that_is_missing_is_said_before_anything_is_sent_and_can_be_created() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::solo(&root.path().join("data"));
    let input = file(root.path(), "in.jsonl", "{\"id\":1}\n");
    let url = server.url();
    let import = ["import", "fruit", "--key", "id", "--url", &url, text(&input)];
    let missing = run(&import);
    assert_eq!(missing.status.code(), Some(1));
    assert!(said(&missing).contains("--create-table"), "{}", said(&missing));
    let created = run(&[&import[..], &["--create-table=0x77"]].concat());
    assert_eq!(created.status.code(), Some(0), "{}", said(&created));
    assert_eq!(get(&server.http, "/fruit/1").body, "{\"id\":1}");
    assert_eq!(get(&server.http, "/table/0x77?key=1").status, 200);
    server.stop();
}

#[test]
fn an_export_is_the_table_as_it_was_and_comes_back_in() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::solo(&root.path().join("data"));
    let url = server.url();
    let lines: String = (0..1000).map(|n| format!("{{\"id\":\"k{n:04}\",\"n\":{n}}}\n")).collect();
    let input = file(root.path(), "in.jsonl", &lines);
    let done = run(&["import", "0x1", "--key", "id", "--url", &url, text(&input)]);
    assert_eq!(done.status.code(), Some(0), "{}", said(&done));
    // A value with line breaks, and one that is not JSON.
    put(&server.http, "/table/0x1?key=z1", "{\n  \"a\": 1\n}");
    let plain = crate::support::http(
        &server.http,
        "PUT",
        "/table/0x1?key=z2",
        &[("Content-Type", "text/plain")],
        "hi\n",
    );
    let then: u64 = plain.header("value-txclock").unwrap().parse().unwrap();
    put(&server.http, "/table/0x1?key=k0000", "\"changed\"");

    let out = root.path().join("out.jsonl");
    let exported = run(&["export", "0x1", "--at", &then.to_string(), "--url", &url, "--out", text(&out)]);
    assert_eq!(exported.status.code(), Some(0), "{}", said(&exported));
    assert!(said(&exported).contains("exported 1002 rows"), "{}", said(&exported));
    let copied = run(&["import", "0x2", "--format", "rows", "--url", &url, text(&out)]);
    assert_eq!(copied.status.code(), Some(0), "{}", said(&copied));
    let (mut now, copy) = (rows(&server, "0x1"), rows(&server, "0x2"));
    now.insert("k0000".into(), serde_json::json!({"id": "k0000", "n": 0}));
    assert_eq!(copy, now);
    let plain = get(&server.http, "/table/0x2?key=z2");
    assert_eq!((plain.header("content-type").as_deref(), plain.body.as_str()), (Some("text/plain"), "hi\n"));

    let values = run(&["export", "0x2", "--values-only", "--url", &url]);
    let values = String::from_utf8(values.stdout).unwrap();
    assert_eq!(values.lines().count(), 1002);
    assert!(values.starts_with("{\"id\":\"k0000\",\"n\":0}\n"), "{}", &values[..100]);
    server.stop();
}

/// An export must write to a special file directly. If it ran as root and renamed a temporary file
/// to `/dev/null`, it would replace the device with a regular file for all other programs.
#[test]
fn an_export_writes_into_a_pipe_and_through_a_link_and_replaces_neither() {
    use std::os::unix::fs::FileTypeExt as _;
    let root = tempfile::tempdir().unwrap();
    let server = Server::solo(&root.path().join("data"));
    put(&server.http, "/table/0x1?key=a", "1");
    let (pipe, plain, link) = (root.path().join("pipe"), root.path().join("plain"), root.path().join("link"));
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let reader = std::thread::spawn({
        let pipe = pipe.clone();
        move || std::fs::read_to_string(pipe).unwrap()
    });
    let url = server.url();
    let done = run(&["export", "0x1", "--url", &url, "--out", text(&pipe)]);
    assert_eq!(done.status.code(), Some(0), "{}", said(&done));
    assert!(std::fs::metadata(&pipe).unwrap().file_type().is_fifo());
    let piped = reader.join().unwrap();
    assert_eq!(piped.lines().count(), 1);

    std::fs::write(&plain, "old").unwrap();
    std::os::unix::fs::symlink(&plain, &link).unwrap();
    let done = run(&["export", "0x1", "--url", &url, "--out", text(&link)]);
    assert_eq!(done.status.code(), Some(0), "{}", said(&done));
    assert!(std::fs::symlink_metadata(&link).unwrap().is_symlink());
    assert_eq!(std::fs::read_to_string(&plain).unwrap(), piped);
    server.stop();
}

#[test]
fn an_export_of_nothing_there_leaves_no_file() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::solo(&root.path().join("data"));
    let out = root.path().join("out.jsonl");
    let refused = run(&["export", "fruit", "--url", &server.url(), "--out", text(&out)]);
    assert_eq!(refused.status.code(), Some(1), "{}", said(&refused));
    assert!(said(&refused).contains("fruit"), "{}", said(&refused));
    assert!(!out.exists());
    server.stop();
}

#[test]
fn a_server_that_is_away_is_named() {
    let root = tempfile::tempdir().unwrap();
    let input = file(root.path(), "in.jsonl", "{\"id\":1}\n");
    // No process listens on port 1 by default.
    let url = "http://127.0.0.1:1";
    for args in
        [&["import", "0x1", "--key", "id", "--url", url, text(&input)][..], &["export", "0x1", "--url", url]]
    {
        let refused = run(args);
        assert_eq!(refused.status.code(), Some(1));
        let output = said(&refused);
        assert!(output.contains(url) && output.contains("check that the server is running"), "{output}");
    }
}

#[test]
fn serve_loads_a_file_once() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("data");
    let input = file(root.path(), "in.jsonl", "{\"id\":1}\n{\"id\":2}\n");
    let load = format!("fruit:id={}", input.display());
    let server = Server::start(&["--solo", "--init", "--import", &load], &dir);
    server.wait_for_line("imported 2 rows into fruit");
    put(&server.http, "/fruit/1", "\"mine\"");
    server.stop();
    fs::remove_file(&input).unwrap();
    let server = Server::start(&["--solo", "--import", &load], &dir);
    server.wait_for_line(&format!("{} was already imported into fruit", input.display()));
    assert_eq!(get(&server.http, "/fruit/1").body, "\"mine\"");
    server.stop();
}

#[test]
fn serve_creates_nothing_if_the_file_to_import_is_missing() {
    let root = tempfile::tempdir().unwrap();
    let mut serve = skein();
    serve.args(["serve", "--solo", "--init", "--import", "fruit:id=missing.jsonl", "data"]);
    // Without the check, the busy port would end the server with another error.
    let busy = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = busy.local_addr().unwrap().to_string();
    let output = serve.args(["--http-addr", &addr]).current_dir(root.path()).output().unwrap();
    assert!(said(&output).contains("cannot import missing.jsonl"), "{}", said(&output));
    assert_eq!((output.status.success(), root.path().join("data").exists()), (false, false));
}

/// What the mock server does with a request to write a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteCertainty {
    Written,
    /// Accepts the request, and closes the connection without a response.
    HangUp,
    /// Responds with 503 and asks for an immediate retry.
    Overloaded,
    /// Responds with a non-retryable error.
    Refused,
    /// Responds that the transaction was permanently aborted.
    Aborted,
}

const ABORTED: &str = "HTTP/1.1 409 Conflict\r\nContent-Length: 49\r\n\r\n\
    {\"type\":\"urn:skein:problem:transaction-aborted\"}\n";

/// A batch as the mock server received it: the transaction ID, the keys, and what the server did.
type Received = (String, Vec<String>, WriteCertainty);

/// A mock single-peer cell that accepts any table. It handles batches as listed in `fates`,
/// repeating the last entry once the list is exhausted.
struct MadeUp {
    url: String,
    fates: Arc<Mutex<Vec<WriteCertainty>>>,
    received: Arc<Mutex<Vec<Received>>>,
}

impl MadeUp {
    fn new(fates: &[WriteCertainty]) -> MadeUp {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let received: Arc<Mutex<Vec<Received>>> = Arc::default();
        let fates = Arc::new(Mutex::new(fates.to_vec()));
        let (log, output) = (received.clone(), fates.clone());
        // These threads run until the process exits.
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let (stream, log, fates) = (stream.unwrap(), log.clone(), output.clone());
                std::thread::spawn(move || while serve_one(&stream, &fates, &log) {});
            }
        });
        MadeUp { url, fates, received }
    }

    /// Sets how all subsequent batches are handled.
    fn fate(&self, fate: WriteCertainty) {
        *self.fates.lock().unwrap() = vec![fate];
    }

    fn take(&self) -> Vec<Received> {
        std::mem::take(&mut self.received.lock().unwrap())
    }
}

/// Handles one request. Returns false when the connection has ended.
fn serve_one(stream: &TcpStream, fates: &Mutex<Vec<WriteCertainty>>, log: &Mutex<Vec<Received>>) -> bool {
    let mut reader = BufReader::new(stream);
    let (mut id, mut length, mut first) = (String::new(), 0, String::new());
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line).unwrap_or(0) == 0 {
            return false;
        }
        let line = line.trim_end();
        if line.is_empty() {
            break;
        }
        if first.is_empty() {
            first = line.to_owned();
        }
        if let Some((name, value)) = line.split_once(": ") {
            match name {
                "transaction-id" => id = value.to_owned(),
                "content-length" => length = value.parse().unwrap(),
                _ => {}
            }
        }
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).unwrap();
    let response = if first.starts_with("POST /batch-write") {
        let mut log = log.lock().unwrap();
        let fate = {
            let fates = fates.lock().unwrap();
            fates[log.len().min(fates.len() - 1)]
        };
        let ops: Vec<serde_json::Value> = serde_json::from_slice(&body).unwrap();
        log.push((id, ops.iter().map(|op| op["key"].as_str().unwrap().to_owned()).collect(), fate));
        match fate {
            WriteCertainty::Written => "HTTP/1.1 200 OK\r\nValue-TxClock: 7\r\nContent-Length: 0\r\n\r\n",
            WriteCertainty::HangUp => return false,
            WriteCertainty::Overloaded => {
                "HTTP/1.1 503 Service Unavailable\r\nRetry-After: 0\r\nContent-Length: 0\r\n\r\n"
            }
            WriteCertainty::Aborted => ABORTED,
            WriteCertainty::Refused => "HTTP/1.1 403 Forbidden\r\nContent-Length: 4\r\n\r\nsick",
        }
    } else if first.starts_with("PUT /admin/tables/busy") {
        static IS_BUSY: AtomicBool = AtomicBool::new(true);
        match IS_BUSY.swap(false, Relaxed) {
            true => "HTTP/1.1 504 Gateway Timeout\r\nContent-Length: 0\r\n\r\n",
            false => "HTTP/1.1 201 Created\r\nContent-Length: 27\r\n\r\n{\"id\":\"0x1\",\"created\":true}",
        }
    } else {
        return (&mut &*stream).write_all(respond(&first, stream).as_bytes()).is_ok();
    };
    (&mut &*stream).write_all(response.as_bytes()).is_ok()
}

/// Builds the response to any other request: the cell topology, a transaction status (always
/// aborted), or an empty success with the fixed timestamp used for all batches.
fn respond(asked: &str, stream: &TcpStream) -> String {
    if asked.starts_with("GET /tx-status") {
        return ABORTED.to_owned();
    }
    let body = if asked.starts_with("GET /flock") {
        let (host, addr) = ("0x1", stream.local_addr().unwrap().to_string());
        let cohorts = serde_json::json!([{ "leader": host, "hosts": [host] }]);
        let peers = serde_json::json!([{ "host": host, "httpAddr": addr }]);
        serde_json::json!({ "cell": "0xC", "atlasVersion": 1, "alerts": [], "cohorts": cohorts, "peers": peers })
            .to_string()
    } else {
        "[]".to_owned()
    };
    let times = "Value-TxClock: 7\r\nRead-TxClock: 7";
    format!("HTTP/1.1 200 OK\r\n{times}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

#[test]
fn a_batch_whose_outcome_nobody_told_is_reported_and_sent_again_under_its_id_by_the_next_run() {
    let root = tempfile::tempdir().unwrap();
    let server = MadeUp::new(&[WriteCertainty::HangUp]);
    let input = file(root.path(), "in.jsonl", "\n{\"id\":1}\n{\"id\":2}\n");
    let import = |url: &str| {
        run(&[
            "import",
            "0x1",
            "--key",
            "id",
            "--parallel",
            "1",
            "--retry-for",
            "1s",
            "--url",
            url,
            text(&input),
        ])
    };
    let stopped = import(&server.url);
    assert_eq!(stopped.status.code(), Some(1), "{}", said(&stopped));
    let output = said(&stopped);
    assert!(
        output.contains("it is unknown whether a batch of 2 rows, starting at line 2, was written")
            && output.contains("is unknown after")
            && output.contains("run the same command"),
        "{output}"
    );
    server.fate(WriteCertainty::Written);
    let done = import(&server.url);
    assert_eq!(done.status.code(), Some(0), "{}", said(&done));
    let received = server.take();
    assert!(1 < received.len() && received.iter().all(|(id, ..)| *id == received[0].0));
}

#[test]
fn a_batch_that_somebody_aborted_goes_in_under_another_id() {
    let root = tempfile::tempdir().unwrap();
    let server = MadeUp::new(&[WriteCertainty::Aborted, WriteCertainty::Written]);
    let input = file(root.path(), "in.jsonl", "{\"id\":1}\n{\"id\":2}\n");
    let done = run(&["import", "0x1", "--key", "id", "--parallel", "1", "--url", &server.url, text(&input)]);
    assert_eq!(done.status.code(), Some(0), "{}", said(&done));
    assert!(said(&done).contains("imported 2 rows"), "{}", said(&done));
    let received = server.take();
    assert_eq!(received.len(), 2);
    assert_ne!(received[0].0, received[1].0);
    assert_eq!(received[0].1, received[1].1);
}

#[test]
fn a_batch_is_sent_again_under_the_same_id_until_it_is_in() {
    let root = tempfile::tempdir().unwrap();
    let server = MadeUp::new(&[WriteCertainty::Overloaded, WriteCertainty::HangUp, WriteCertainty::Written]);
    let input = file(root.path(), "in.jsonl", "{\"id\":1}\n{\"id\":2}\n");
    let done = run(&["import", "0x1", "--key", "id", "--parallel", "1", "--url", &server.url, text(&input)]);
    assert_eq!(done.status.code(), Some(0), "{}", said(&done));
    let received = server.take();
    assert_eq!(received.len(), 3);
    assert!(
        received.iter().all(|(id, keys, _)| *id == received[0].0 && *keys == ["1", "2"]),
        "{}",
        received.len()
    );
}

#[test]
fn an_interrupted_import_goes_on_where_it_stopped() {
    let root = tempfile::tempdir().unwrap();
    let server = MadeUp::new(&[
        WriteCertainty::Written,
        WriteCertainty::Written,
        WriteCertainty::Refused,
        WriteCertainty::Written,
    ]);
    let lines: String = (0..10).map(|n| format!("{{\"id\":{n}}}\n")).collect();
    let input = file(root.path(), "in.jsonl", &lines);
    let import = [
        "import",
        "0x1",
        "--key",
        "id",
        "--parallel",
        "1",
        "--batch",
        "2",
        "--url",
        &server.url,
        text(&input),
    ];
    let stopped = run(&import);
    assert_eq!(stopped.status.code(), Some(1), "{}", said(&stopped));
    let output = said(&stopped);
    assert!(
        output.contains("sick")
            && output.contains("4 rows were imported")
            && output.contains("run the same command"),
        "{output}"
    );
    assert!(root.path().join("in.jsonl.skein-progress").exists());

    let done = run(&import);
    assert_eq!(done.status.code(), Some(0), "{}", said(&done));
    assert!(
        said(&done).contains("imported 6 rows") && said(&done).contains("already imported 4 rows"),
        "{}",
        said(&done)
    );
    assert!(!root.path().join("in.jsonl.skein-progress").exists());
    let received = server.take();
    let written: Vec<&Received> =
        received.iter().filter(|(_, _, fate)| *fate == WriteCertainty::Written).collect();
    let keys: Vec<String> = written.iter().flat_map(|(_, keys, _)| keys.clone()).collect();
    assert_eq!(keys, (0..10).map(|n| n.to_string()).collect::<Vec<_>>());
    // The failed batch was sent again with the same transaction ID.
    assert_eq!(received[2].0, received[3].0);
}

#[test]
fn importing_a_file_a_second_time_on_purpose_writes_it_a_second_time() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::solo(&root.path().join("data"));
    let input = file(root.path(), "in.jsonl", "{\"id\":1}\n");
    let url = server.url();
    let import = ["import", "0x1", "--key", "id", "--url", &url, text(&input)];
    assert_eq!(run(&import).status.code(), Some(0));
    put(&server.http, "/table/0x1?key=1", "\"changed\"");
    assert_eq!(run(&import).status.code(), Some(0));
    assert_eq!(get(&server.http, "/table/0x1?key=1").body, "{\"id\":1}");
    server.stop();
}

#[test]
fn standard_input_can_be_imported() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::solo(&root.path().join("data"));
    let done =
        run_with_input(&["import", "0x1", "--key", "id", "--url", &server.url(), "-"], b"{\"id\":1}\n");
    assert_eq!(done.status.code(), Some(0), "{}", said(&done));
    assert_eq!(get(&server.http, "/table/0x1?key=1").status, 200);
    server.stop();
}

#[test]
fn an_import_that_waits_for_input_or_answers_ends_when_it_is_told_to() {
    let server = MadeUp::new(&[WriteCertainty::Overloaded]);
    let args = ["import", "0x1", "--key", "id", "--batch", "1", "--parallel", "1", "--url", &server.url, "-"];
    let mut child =
        crate::support::skein().args(args).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut input = child.stdin.take().unwrap();
    // The second line causes the first batch to be sent, and that batch is then retried forever.
    input.write_all(b"{\"id\":1}\n{\"id\":2}\n").unwrap();
    crate::support::within(|| (!server.received.lock().unwrap().is_empty()).then_some(()));
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    let status = crate::support::within(|| child.try_wait().unwrap());
    assert_eq!(status.code(), Some(130));
    drop(input);
}

#[test]
fn an_import_outlives_a_server_that_is_killed_and_started_again() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("data");
    // Use a dedicated loopback address, so that the port stays free while the server is down.
    let own = format!("{}:0", crate::support::start::own_loopback());
    let server = Server::start(&["--solo", "--init", "--http-addr", &own], &dir);
    let (url, addr) = (server.url(), server.http.clone());
    let lines: String = (0..2000).map(|n| format!("{{\"id\":{n},\"n\":{}}}\n", n * 7)).collect();
    let input = file(root.path(), "in.jsonl", &lines);
    let import = ["import", "0x1", "--key", "id", "--batch", "10", "--parallel", "4", "--url", &url];
    let child = crate::support::skein()
        .args(import)
        .arg(&input)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    crate::support::within(|| (50 < count(&addr)).then_some(()));
    server.kill();
    let server = Server::start(&["--solo", "--http-addr", &addr], &dir);
    let done = child.wait_with_output().unwrap();
    assert_eq!(done.status.code(), Some(0), "{}", said(&done));
    let rows = rows(&server, "0x1");
    assert_eq!(rows.len(), 2000);
    for (key, row) in rows {
        assert_eq!(row["n"], key.parse::<u64>().unwrap() * 7, "row {key}");
    }
    // Each row was written exactly once, no matter how many times its batch was sent.
    let versions = get(&addr, "/table/0x1?pick=between").body;
    let versions: Vec<serde_json::Value> = serde_json::from_str(&versions).unwrap();
    assert_eq!(versions.len(), 2000);
    server.stop();
}

fn count(addr: &str) -> usize {
    get(addr, "/table/0x1?pick=latest&limit=51").body.lines().filter(|line| line.contains("\"key\"")).count()
}

#[test]
fn creating_the_table_is_retried_while_the_server_is_busy() {
    let server = MadeUp::new(&[WriteCertainty::Written]);
    let args = ["import", "busy", "--create-table", "--key", "id", "--url", &server.url, "-"];
    let done = run_with_input(&args, b"{\"id\":1}\n");
    assert!(done.status.success() && said(&done).contains("added table busy"), "{}", said(&done));
    assert_eq!(server.take().len(), 1);
}

#[test]
fn a_user_who_is_limited_to_a_prefix_imports_rows_with_that_prefix() {
    let (cell, root) = (Locked::new(), tempfile::tempdir().unwrap());
    let token = cell.user("acme", r#"read orders/"acme/"; write orders/"acme/""#);
    let input = file(root.path(), "in.jsonl", "{\"id\":\"acme/1\"}\n");
    let args = ["import", "orders", "--key", "id", "--url", &cell.server.url(), text(&input)];
    let done = skein().args(args).env("SKEIN_TOKEN", token).output().unwrap();
    assert!(done.status.success() && said(&done).contains("imported 1 row"), "{}", said(&done));
}
