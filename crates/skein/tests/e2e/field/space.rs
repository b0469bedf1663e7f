//! Tests that deleting rows frees their disk space, and of what continues on a full disk.

use crate::support::peers::Peer;
use crate::support::small_disk::{SmallDisk, disk_use};
use crate::support::start::free_addr;
use crate::support::wire::{Reply, ask};
use crate::support::{Server, run, said, until_history_is_gone, within};
use serde_json::{Value, json};
use skein_testkit::or_skip;
use std::path::Path;
use std::time::{Duration, Instant};

/// The time allowed for reclaiming space after the retention period ends.
const FREED_WITHIN: Duration = Duration::from_secs(120);

fn put_schema(server: &Server, text: &str) {
    let reply = ask(&server.admin, "PUT", "/admin/schema", &[], text.as_bytes());
    assert_eq!(reply.status, 200, "{reply:?}");
}

/// Text that does not compress well.
fn noise(seed: u64, bytes: usize) -> String {
    let mut state = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
    let mut digit = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        char::from(b'!' + (state >> 32) as u8 % 90).to_string().replace(['"', '\\'], "_")
    };
    (0..bytes).map(|_| digit()).collect()
}

/// Deletes rows, or writes values that are large enough for blob files.
fn batch(server: &Server, rows: std::ops::Range<usize>, op: &str) {
    batch_of(1000, server, rows, op);
}

fn batch_of(bytes: usize, server: &Server, rows: std::ops::Range<usize>, op: &str) {
    let op = |row: usize| match op {
        "delete" => json!({"table": "t", "key": format!("{row}"), "op": op}),
        _ => json!({"table": "t", "key": format!("{row}"), "op": op, "value": noise(row as u64, bytes)}),
    };
    let ops = json!(rows.map(op).collect::<Vec<Value>>()).to_string();
    let reply = ask(&server.http, "POST", "/batch-write", &[], ops.as_bytes());
    assert_eq!(reply.status, 200, "{reply:?}");
}

fn put(server: &Server, path: &str) {
    let reply = ask(&server.http, "PUT", path, &[], b"1");
    assert_eq!(reply.status, 200, "{reply:?}");
}

fn wait_until_below(dir: &Path, bytes: u64) {
    let deadline = Instant::now() + FREED_WITHIN;
    while bytes <= disk_use(dir) {
        assert!(Instant::now() < deadline, "{} bytes are still taken", disk_use(dir));
        std::thread::sleep(Duration::from_millis(200));
    }
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn the_space_of_deleted_rows_is_freed_though_something_else_was_reclaimed_meanwhile() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::solo(dir.path());
    put_schema(&server, "table t { id: 3; retain: 10s; };");
    // Update another row a little earlier, so that its history is reclaimed while the rows deleted
    // below are still within retention.
    (0..20).for_each(|_| put(&server, "/t/counter"));
    std::thread::sleep(Duration::from_secs(5));
    for first in (0..20_000).step_by(500) {
        batch(&server, first..first + 500, "update");
    }
    for first in (0..20_000).step_by(500) {
        batch(&server, first..first + 500, "delete");
    }
    until_history_is_gone(&server.http, "/t/counter");
    wait_until_below(&dir.path().join("cohorts"), 1 << 20);
    assert_eq!(ask(&server.http, "GET", "/t/counter", &[], b"").text(), "1");
    server.stop();
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_small_deletion_does_not_keep_its_space_for_ever_either() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::solo(dir.path());
    put_schema(&server, "table t { id: 3; retain: 1s; };\ntable kept { id: 4; retain: forever; };");
    put(&server, "/kept/row");
    batch(&server, 0..500, "update");
    batch(&server, 0..500, "delete");
    until_history_is_gone(&server.http, "/t/0");
    let deadline = Instant::now() + FREED_WITHIN;
    loop {
        let left = ask(&server.admin, "GET", "/admin/tables/t/reclaim", &[], b"").json();
        if (&left["leftBytes"], &left["readableBytes"]) == (&0.into(), &0.into()) {
            break;
        }
        assert!(Instant::now() < deadline, "{left}");
        std::thread::sleep(Duration::from_millis(200));
    }
    wait_until_below(&dir.path().join("cohorts"), 100 << 10);
    server.stop();
}

fn reclaim(server: &Server, method: &str) -> Reply {
    ask(&server.admin, method, "/admin/tables/t/reclaim", &[], b"")
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn an_administrator_frees_the_space_at_once_on_all_peers_and_hears_what_stays() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let mut peers: Vec<Server> = Vec::new();
    for (n, dir) in dirs.iter().enumerate() {
        let host = format!("0x{}", n + 1);
        let hail = peers.first().map(|first| format!("0x1={}", first.peer));
        let mut flags = vec!["--init", "--cell", "0xC", "--host", &host];
        hail.iter().for_each(|hail| flags.extend(["--hail", hail]));
        peers.push(Server::start(&flags, dir.path()));
    }
    let admin = ["--url", &peers[0].admin_url()];
    // A peer that has just started may not have joined yet.
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let applied = run(&[&["atlas", "apply", "--yes", "--hosts", "0x1,0x2,0x3"], &admin[..]].concat());
        if applied.status.success() {
            break;
        }
        assert!(Instant::now() < deadline, "{}", said(&applied));
        std::thread::sleep(Duration::from_millis(200));
    }
    put_schema(&peers[0], "table t { id: 3; };");
    (0..6).for_each(|n| batch(&peers[0], n * 1000..(n + 1) * 1000, "update"));
    (0..6).for_each(|n| batch(&peers[0], n * 1000..(n + 1) * 1000, "delete"));
    // By default, history back to yesterday is retained, so the command frees nothing and explains
    // why.
    let output = run(&[&["table", "reclaim", "t"], &admin[..]].concat());
    assert_eq!(output.status.code(), Some(0), "{}", said(&output));
    assert!(
        said(&output).contains("can still be read; this space can be freed after 20"),
        "{}",
        said(&output)
    );
    let output = reclaim(&peers[1], "GET").json();
    assert!(5_000_000 < output["readableBytes"].as_u64().unwrap(), "{output}");
    // With a shorter retention, the space is freed at once on all peers, whichever peer gets the
    // request.
    put_schema(&peers[0], "table t { id: 3; retain: 1s; };");
    let deadline = Instant::now() + FREED_WITHIN;
    loop {
        let output = run(&["table", "reclaim", "t", "--json", "--url", &peers[2].admin_url()]);
        assert_eq!(output.status.code(), Some(0), "{}", said(&output));
        let output: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(output["peers"].as_array().unwrap().len(), 3, "{output}");
        assert_eq!(output["running"], false, "{output}");
        // Several attempts may be needed. A new leader waits a minute before advancing the
        // retention horizon, to protect scans that it is unaware of. A peer may also learn the new
        // horizon just after receiving the request.
        if output["readableBytes"] == 0 && output["leftBytes"] == 0 {
            break;
        }
        assert!(Instant::now() < deadline, "{output}");
        std::thread::sleep(Duration::from_secs(1));
    }
    for dir in &dirs {
        assert!(disk_use(&dir.path().join("cohorts")) < 1 << 20);
    }
    let unknown = run(&["table", "reclaim", "nope", "--url", &peers[2].admin_url()]);
    assert!(!unknown.status.success() && said(&unknown).contains("nope"), "{}", said(&unknown));
    peers.into_iter().for_each(Server::stop);
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_full_disk_and_the_space_that_cannot_be_freed_are_reported_until_there_is_room() {
    let Some(disk) = or_skip("mount", SmallDisk::mount()) else { return };
    let flags =
        ["--solo", "--init", "--log-segment", "1MiB", "--checkpoint-every", "2MiB", "--disk-reserve", "8MiB"];
    let server = Server::start(&flags, &disk.path("db"));
    put_schema(&server, "table t { id: 3; };");
    (0..12).for_each(|n| batch_of(500, &server, n * 500..(n + 1) * 500, "update"));
    batch(&server, 0..500, "delete");
    server.stop();
    let server = Server::start(&flags, &disk.path("db"));
    disk.leave(1 << 20);
    reports_lack_of_space_until_freed(&server, &disk);
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_blob_file_that_cannot_be_rewritten_is_reported_until_there_is_room() {
    let Some(disk) = or_skip("mount", SmallDisk::mount()) else { return };
    let flags =
        ["--solo", "--init", "--log-segment", "4MiB", "--checkpoint-every", "2MiB", "--disk-reserve", "8MiB"];
    let server = Server::start(&flags, &disk.path("db"));
    put_schema(&server, "table t { id: 3; };");
    // Delete only after the flush, so that live and deleted values share one blob file.
    batch_of(6000, &server, 0..500, "update");
    within(|| (disk_use(&disk.path("db/cohorts")) > 2_800_000).then_some(()));
    batch(&server, 0..50, "delete");
    // The retention horizon must advance although writes are rejected. There is enough space to
    // compact the trees, but not to copy the blob file.
    disk.leave(4 << 20);
    reports_lack_of_space_until_freed(&server, &disk);
}

#[test]
fn a_full_disk_stops_only_new_data() {
    let Some(disk) = or_skip("mount", SmallDisk::mount()) else { return };
    let flags = ["--solo", "--init", "--log-segment", "1MiB", "--disk-reserve", "16MiB"];
    let peer = Peer { host: "", server: Server::start(&flags, &disk.path("db")) };
    let atlas = json!(vec![peer.get("/atlas").json()[0].clone(); 4]).to_string();
    assert_eq!(peer.ask("PUT", "/atlas", &[], &atlas).status, 200);
    within(|| (peer.get("/atlas").text().matches("settled").count() == 4).then_some(()));
    put_schema(&peer.server, "table t { id: 3; index: n; };");
    (0..20).for_each(|n| _ = peer.put(&format!("/t/{n}"), r#"{"n":1}"#));
    assert_eq!(peer.ask("PUT", "/t/session", &[("Expires-In", "3")], r#"{"n":1}"#).status, 200);
    disk.leave_until_rejected(14 << 20, || peer.ask("PUT", "/t/0", &[], r#"{"n":1}"#).status);

    within(|| (peer.get("/t/session").status == 404).then_some(()));
    assert_eq!(peer.ask("DELETE", "/t/0", &[], "").status, 200);
    batch(&peer.server, 1..10, "delete");
    for target in ["/t", "/t?by=n"] {
        assert_eq!(peer.get(target).json().as_array().unwrap().len(), 10, "{target}");
    }
    assert_eq!(peer.ask("DELETE", "/t?prefix=15", &[], "").json()["rows"], 1);
    peer.command(&["table", "empty", "t", "--yes"]);
    assert_eq!(peer.get("/t").text(), "[]");
    assert_eq!(peer.ask("PUT", "/t/0", &[], "1").status, 507);
}

#[test]
fn the_etcd_api_has_the_nospace_alarm_while_the_disk_is_full() {
    let Some(disk) = or_skip("mount", SmallDisk::mount()) else { return };
    let etcd = free_addr().to_string();
    let flags =
        ["--solo", "--init", "--log-segment", "1MiB", "--disk-reserve", "16MiB", "--etcd-addr", &etcd];
    let server = Server::start(&flags, &disk.path("db"));
    let status = |target| ask(&etcd, "GET", target, &[], b"").status;
    let alarms = || ask(&etcd, "POST", "/v3/maintenance/alarm", &[], b"{}").json()["alarms"].clone();
    within(|| (status("/health") == 200).then_some(()));
    assert_eq!(alarms(), Value::Null);

    disk.leave(8 << 20);
    within(|| (alarms()[0]["alarm"] == "NOSPACE").then_some(()));
    assert_eq!(["/health", "/health?exclude=NOSPACE", "/readyz"].map(status), [503, 200, 200]);
    assert_eq!(ask(&etcd, "GET", "/health", &[], b"").json()["reason"], "ALARM NOSPACE");
    server.stop();
    disk.leave(8 << 20);
    let _server = Server::start(&flags, &disk.path("db"));
    within(|| (["/health", "/readyz"].map(status) == [503, 200]).then_some(()));
    disk.free();
    within(|| (status("/health") == 200).then_some(()));
    assert_eq!(alarms(), Value::Null);
}

fn reports_lack_of_space_until_freed(server: &Server, disk: &SmallDisk) {
    server.raises("disk-full");
    put_schema(server, "table t { id: 3; retain: 1s; };");
    within(|| (reclaim(server, "POST").status < 500 && server.has_alert("no-room-to-reclaim")).then_some(()));
    server.raises("no-room-to-reclaim");
    disk.free();
    server.clears("disk-full");
    server.clears("no-room-to-reclaim");
}
