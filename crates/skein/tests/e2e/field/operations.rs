//! Tests of typical administrative tasks after the initial setup.

use crate::support::peers::{CELL, FIRST, Ground, Peer, SECOND, THIRD};
use crate::support::start::{Process, Starting, own_loopback};
use crate::support::wire::{Connection, ask, head};
use crate::support::{Server, get, http, run, said, skein, within};
use serde_json::{Value, json};
use skein_testkit::assert_latency;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const FOURTH: &str = "0xFFFFFFFFFFFFFF04";
const FIFTH: &str = "0xFFFFFFFFFFFFFF05";

/// Runs a command against a peer, without `--yes` and without a terminal. Returns the exit code and
/// output.
fn command(peer: &Peer, words: &[&str]) -> (Option<i32>, String) {
    let output = run(&[words, &["--url", &peer.server.admin]].concat());
    (output.status.code(), said(&output))
}

fn until_known(peer: &Peer, count: usize) {
    let healthy = |peer: &&Value| peer["health"] == "healthy" && peer["httpAddr"].is_string();
    within(|| (peer.status()["peers"].as_array()?.iter().filter(healthy).count() == count).then_some(()));
}

#[test]
fn growing_from_three_peers_to_five_explains_itself_and_keeps_the_copies() {
    let ground = Ground::new();
    let first = ground.start(FIRST, None);
    let _two = [SECOND, THIRD].map(|host| ground.start(host, Some(&first)));
    until_known(&first, 3);
    // The initial atlas moves no data, so it needs no confirmation.
    let hosts = [FIRST, SECOND, THIRD].join(",");
    let (code, text) = within(|| {
        // The other peers may not have joined yet.
        let ran = command(&first, &["atlas", "apply", "--hosts", &hosts]);
        (!ran.1.contains("atlas-unsupported")).then_some(ran)
    });
    assert!(code == Some(0) && text.contains("settled: 1 cohort"), "{code:?}: {text}");
    // Once the atlas has settled, the cell must tolerate the loss of any of the three peers, so the
    // catalog must also be replicated.
    let catalog = first.status()["catalog"].clone();
    let votes = catalog["members"].as_array().unwrap().iter().filter(|member| member["votes"] == true);
    assert_eq!(votes.count(), 3, "{catalog}");

    let _more = [FOURTH, FIFTH].map(|host| ground.start(host, Some(&first)));
    until_known(&first, 5);
    let (code, text) = command(&first, &["atlas", "apply", "--spread", "all"]);
    assert_eq!(code, Some(0), "{text}");
    let advice = format!("{FOURTH} and {FIFTH} hold nothing: use --replicas 5 or --cohorts 8");
    assert!(text.contains("nothing to change") && text.contains(&advice), "{text}");
    let more = ["atlas", "apply", "--spread", "all", "--replicas", "5"];
    let (code, text) = command(&first, &more);
    assert!(code == Some(2) && text.contains("--yes"), "{code:?}: {text}");
    let (code, text) = command(&first, &[&more[..], &["--yes"]].concat());
    assert!(code == Some(0) && text.contains("settled: 1 cohort"), "{code:?}: {text}");
    let (_, text) = command(&first, &["atlas", "plan", "--spread", "all", "--cohorts", "4", "--json"]);
    let atlas: Value = serde_json::from_str(&text).unwrap();
    assert!(atlas.as_array().unwrap().iter().all(|it| it["hosts"].as_array().unwrap().len() == 5), "{text}");
    let (_, text) = command(&first, &["atlas", "plan", "--spread", "all", "--replicas", "3"]);
    assert!(text.contains("warning: 3 copies of each row instead of 5"), "{text}");
}

#[test]
fn a_restarted_peer_goes_by_the_tables_as_they_are_now() {
    let ground = Ground::new();
    let first = ground.start(FIRST, None);
    let [second, mut third] = [SECOND, THIRD].map(|host| ground.start(host, Some(&first)));
    until_known(&first, 3);
    first.put_atlas(&[&[FIRST, SECOND, THIRD]]);
    let name = |x: u8, y: u8| {
        let schema = format!("table x {{ id: {x}; }}; table y {{ id: {y}; }};");
        let put = ask(&first.server.admin, "PUT", "/admin/schema", &[("if-match", "*")], schema.as_bytes());
        assert_eq!(put.status, 200, "{put:?}");
    };
    name(1, 2);
    first.put("/table/1?key=k", "1");
    second.put("/table/2?key=k", "2");
    for (x, y) in [(2, 1), (1, 2), (2, 1)] {
        third.server.stop();
        name(x, y);
        third = ground.start(THIRD, Some(&first));
        let found = within(|| Some(third.get("/x/k")).filter(|reply| reply.status == 200));
        assert_eq!(found.text(), x.to_string());
    }
}

#[test]
fn a_host_id_that_is_used_twice_begins_no_second_database() {
    let ground = Ground::new();
    let first = ground.start(FIRST, None);
    first.put_atlas(&[&[FIRST]]);
    first.put("/table/1?key=a", "1");
    let hail = format!("{FIRST}={}", first.server.peer);
    let flags = ["--init", "--cell", CELL, "--host", FIRST, "--hail", &hail];
    let isolated = Server::start(&flags, &ground.dir("isolated"));
    let status = within(|| {
        let output = run(&["status", "--url", &isolated.admin]);
        said(&output).contains("another process uses this peer's host ID").then(|| said(&output))
    });
    assert!(!status.contains("atlas apply"), "{status}");
    let output = run(&["atlas", "apply", "--hosts", FIRST, "--url", &isolated.admin]);
    assert!(!output.status.success() && said(&output).contains("host ID"), "{}", said(&output));
    assert_eq!(first.get("/table/1?key=a").status, 200);
}

#[test]
fn the_last_peer_answers_for_a_moment_ago_whoever_led() {
    let ground = Ground::new();
    let first = ground.start(FIRST, None);
    let [second, third] = [SECOND, THIRD].map(|host| ground.start(host, Some(&first)));
    until_known(&first, 3);
    first.put_atlas(&[&[FIRST, SECOND, THIRD][..]; 8]);
    let keys: Vec<String> = (0..24).map(|key| format!("/table/1?key={key}")).collect();
    keys.iter().for_each(|key| drop(first.put(key, "1")));
    let recent = |key: &String| third.ask("GET", key, &[("cache-control", "max-age=60")], "").status;
    // Keep reading from the third peer, so that it learns closed timestamps from all cohort
    // leaders, including itself.
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(3) {
        keys.iter().for_each(|key| assert_eq!(recent(key), 200));
        std::thread::sleep(Duration::from_millis(100));
    }
    first.server.kill();
    second.server.kill();
    let refused: Vec<&String> = keys.iter().filter(|key| recent(key) != 200).collect();
    assert!(refused.is_empty(), "{refused:?}");
}

#[test]
fn peers_that_are_stopped_one_after_the_other_end_soon() {
    let ground = Ground::new();
    let first = ground.start(FIRST, None);
    let [second, third] = [SECOND, THIRD].map(|host| ground.start(host, Some(&first)));
    until_known(&first, 3);
    first.put_atlas(&[&[FIRST, SECOND, THIRD][..]; 4]);
    first.put("/table/0x1?key=a", "1");
    let led = |status: Value| status["cohorts"].as_array().unwrap().iter().all(|it| it["leader"].is_string());
    within(|| led(first.status()).then_some(()));
    let (peers, done) = ([first, second, third], AtomicBool::new(false));
    let addresses: Vec<String> = peers.iter().map(|peer| peer.server.http.clone()).collect();
    let took = std::thread::scope(|scope| {
        for (row, address) in addresses.iter().cycle().take(12).enumerate() {
            let done = &done;
            scope.spawn(move || {
                while !done.load(Ordering::Relaxed) {
                    write_if_possible(address, row);
                    std::thread::sleep(Duration::from_millis(10));
                }
            });
        }
        within(|| {
            (50.0 < peers.iter().map(|peer| peer.server.metric("skein_entries_total")).sum()).then_some(())
        });
        let took = peers.map(|mut peer| {
            let began = Instant::now();
            peer.server.terminate();
            (peer.server.wait().code(), began.elapsed())
        });
        done.store(true, Ordering::Relaxed);
        took
    });
    // Requests that are waiting for a leader do not delay the shutdown of the last peers.
    assert_eq!(took.map(|(code, _)| code), [Some(0); 3]);
    took.into_iter().for_each(|(_, took)| assert_latency(took, Duration::from_secs(4)));
}

/// Attempts to write a row, and waits until the server responds or closes the connection.
fn write_if_possible(address: &str, row: usize) {
    if let Ok(mut connection) = Connection::try_open(address, Duration::from_secs(10)) {
        let request = [&head("PUT", &format!("/table/0x1?key={row}"), &[], b"1"), &b"1"[..]].concat();
        // The result does not matter.
        let _ = connection.send(&request);
        let _ = connection.reply_to("PUT");
    }
}

#[test]
fn addresses_need_no_http_and_the_wrong_port_names_the_right_one() {
    let scratch = tempfile::tempdir().unwrap();
    let server = Server::solo(&scratch.path().join("db"));
    let port = |addr: &str| addr.rsplit(':').next().unwrap().to_owned();
    let admin = port(&server.admin);
    let right: [&[&str]; 5] = [
        // The admin port also serves rows, for use by the console.
        &["export", "0x1", "--url", &server.admin],
        &["status", "--url", &server.admin],
        &["status", "--url", &format!(":{admin}")],
        &["export", "0x1", "--url", &server.http],
        &["bench", "--clients", "1", "--ops", "1", "--warmup", "0s", "--url", &server.http],
    ];
    for words in right {
        let output = if words[0] == "bench" {
            crate::support::tools().args(words).output().unwrap()
        } else {
            run(words)
        };
        assert_eq!(output.status.code(), Some(0), "{words:?}: {}", said(&output));
    }
    let misdirected = crate::support::get(&server.http, "/admin/status");
    assert!(misdirected.body.contains(&format!("port {admin}")), "{misdirected:?}");
}

#[test]
fn a_start_that_fails_leaves_no_directory_behind() {
    let scratch = tempfile::tempdir().unwrap();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap().to_string();
    let (new, old) = (scratch.path().join("new"), scratch.path().join("old"));
    std::fs::create_dir(&old).unwrap();
    std::fs::write(old.join("skein.toml"), "log_level = \"warn\"\n").unwrap();
    let missing = scratch.path().join("missing.pem").display().to_string();
    let tls = ["--peer-tls-ca", &missing, "--peer-tls-cert", &missing, "--peer-tls-key", &missing];
    let failing: [&[&str]; 3] = [&["--http-addr", &taken], &["--admin-addr", &taken], &tls];
    for flags in failing {
        for dir in [&new, &old] {
            let flags = [&["--init", "--host", "1"], flags].concat();
            assert!(Starting::spawn(&flags, dir).ready().is_err(), "{flags:?}");
        }
        assert!(!new.exists(), "{flags:?}");
        let left: Vec<_> = std::fs::read_dir(&old).unwrap().map(|it| it.unwrap().file_name()).collect();
        assert_eq!(left, ["skein.toml"], "{flags:?}");
    }
    // After a failed startup, the directories can still be initialised with different host and cell
    // IDs.
    Server::start(&["--solo", "--init", "--host", "2", "--cell", CELL], &new).stop();
    Server::start(&["--solo", "--init", "--host", "2", "--cell", CELL], &old).stop();
}

/// Starts a server on `dir` with the given flags, ignoring settings from the environment. Returns
/// the process and its addresses.
fn serve(flags: &[&str], dir: &Path) -> (Process, Value) {
    let ready = dir.with_extension("ready");
    let mut serve = skein();
    serve.args(["serve", "--memory", "128MiB", "--ready-file"]).arg(&ready).args(flags).arg(dir);
    let mut process = Process(serve.stdout(Stdio::null()).spawn().unwrap());
    let text = within(|| {
        assert!(process.0.try_wait().unwrap().is_none(), "it ended");
        std::fs::read_to_string(&ready).ok()
    });
    std::fs::remove_file(ready).unwrap();
    (process, serde_json::from_str(&text).unwrap())
}

#[test]
fn a_restart_keeps_the_addresses_given_with_init() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path().join("db");
    let ip = own_loopback();
    let [http, admin, peer] = [7071, 9991, 6279].map(|port| format!("{ip}:{port}"));
    let flags = ["--init", "--http-addr", &http, "--admin-addr", &admin, "--peer-addr", &peer];
    let (process, given) = serve(&flags, &dir);
    drop(process);
    let (process, kept) = serve(&[], &dir);
    drop(process);
    let addresses = |ready: &Value| ["http", "admin", "peer"].map(|name| ready[name].clone());
    assert_eq!(addresses(&given), [http, admin, peer].map(Value::from));
    assert_eq!(addresses(&kept), addresses(&given));
}

#[test]
fn only_an_open_server_is_on_the_network_also_after_a_restart() {
    let scratch = tempfile::tempdir().unwrap();
    let any = ["--solo", "--init", "--http-addr", ":0", "--admin-addr", ":0", "--peer-addr", ":0"];
    let listens_on = |ready: &Value| {
        let addr: SocketAddr = ready["http"].as_str().unwrap().parse().unwrap();
        (addr.ip(), addr.port())
    };
    let (_process, ready) = serve(&any, &scratch.path().join("own"));
    let (ip, port) = listens_on(&ready);
    assert!(ip.is_loopback(), "{ready}");
    if std::net::TcpListener::bind("[::1]:0").is_ok() {
        // Programs may resolve localhost to either address.
        assert_eq!(get(&format!("[::1]:{port}"), "/health/live").status, 200);
    }
    let dir = scratch.path().join("open");
    let (process, ready) = serve(&[&["--open"], &any[..]].concat(), &dir);
    assert!(listens_on(&ready).0.is_unspecified(), "{ready}");
    drop(process);
    let (_process, ready) = serve(&[], &dir);
    assert!(listens_on(&ready).0.is_unspecified(), "{ready}");
}

#[test]
fn the_startup_message_shows_which_ports_are_on_the_network() {
    let scratch = tempfile::tempdir().unwrap();
    let server =
        Server::start(&["--solo", "--init", "--open", "--http-addr", ":0"], &scratch.path().join("db"));
    let (rows, admin) = (server.wait_for_line("  rows"), server.wait_for_line("  admin"));
    assert!(rows.contains("and all other addresses"), "{rows}");
    assert!(admin.ends_with(&server.admin), "{admin}");
}

#[test]
fn exports_as_of_one_time_fit_together_and_can_be_restored() {
    let scratch = tempfile::tempdir().unwrap();
    let server = Server::solo(&scratch.path().join("db"));
    let write = |value: u32| {
        let op = |table| json!({"table": table, "key": "total", "op": "update", "value": value});
        let ops = json!([op("0x1"), op("0x2")]).to_string();
        assert_eq!(http(&server.http, "POST", "/batch-write", &[], &ops).status, 200);
    };
    (0..50).for_each(write);
    let time = get(&server.http, "/table/0x1?key=any").header("read-txclock").unwrap();
    // The cell receives writes during the backup.
    let export = |table: &str| {
        let file = scratch.path().join(table).display().to_string();
        let words = ["export", "--url", &server.http, table, "--at", &time, "--out", &file];
        let output = run(&words);
        assert_eq!(output.status.code(), Some(0), "{}", said(&output));
        file
    };
    let first = export("0x1");
    (50..100).for_each(write);
    let files = [first, export("0x2")];
    let restored = Server::solo(&scratch.path().join("restored"));
    for (table, file) in ["0x1", "0x2"].iter().zip(&files) {
        let urls = ["--url", &restored.http];
        let output = run(&[&["import", "--format", "rows", table, file], &urls[..]].concat());
        assert_eq!(output.status.code(), Some(0), "{}", said(&output));
        assert_eq!(get(&restored.http, &format!("/table/{table}?key=total")).body, "49");
    }
}
