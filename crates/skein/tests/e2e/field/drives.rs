//! Tests of several drives in one server: the commands under "Replace a disk" in
//! `docs/operations/disks.md`, disk failures, and the responses of `/admin/drives`.

use crate::field::disks::{Cell, ready, while_writing};
use crate::support::peers::{FIRST, Ground, Peer};
use crate::support::start::try_start;
use crate::support::wire::ask;
use crate::support::{Server, get, run, said, within};
use serde_json::{Value, json};
use skein_testkit::assert_latency;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

/// Syncs fail with EROFS, as on a file system that has turned read-only.
const READ_ONLY: i64 = -30;

fn drives(peer: &Peer) -> Value {
    serde_json::from_str(&peer.command(&["drive", "list", "--json"])).unwrap()
}

/// Runs the first command block under the given heading in the guide.
fn follow_the_guide(heading: &str, peer: &Peer, ground: &Ground) -> String {
    let section = include_str!("../../../../../docs/operations/disks.md").split_once(heading).unwrap().1;
    let block = section.split("```").nth(1).unwrap().replace("/mnt/", ground.path("").to_str().unwrap());
    let commands = block.lines().skip(1).map(|line| line.strip_prefix("skein ").unwrap());
    commands.map(|line| peer.command(&line.split_whitespace().collect::<Vec<_>>())).collect()
}

#[test]
fn a_single_server_replaces_a_disk_and_no_request_fails() {
    let ground = Ground::new();
    let peer = ground.start_with(FIRST, None, &["--solo", "--log-segment", "16MiB"]);
    let [a, b, c] = [ground.dir(FIRST), ground.path("b"), ground.path("c")];
    peer.load(10_000);
    let (rows, longest) = thread::scope(|scope| {
        let operator = scope.spawn(|| {
            follow_the_guide("## Drives\n", &peer, &ground);
            assert!(peer.command(&["drive", "drain", a.to_str().unwrap(), "--wait"]).contains("keep it"));
            assert!(follow_the_guide("### Replace a disk\n", &peer, &ground).contains("can be removed"));
        });
        let (mut rows, mut longest) = (0, Duration::ZERO);
        while !operator.is_finished() {
            let (row, began) = (format!("/table/0x1?key={rows}"), Instant::now());
            for reply in [peer.ask("PUT", &row, &[], "1"), peer.get(&row), peer.get("/table/0x2?limit=1")] {
                assert_eq!(reply.status, 200, "{reply:?}");
            }
            (rows, longest) = (rows + 1, longest.max(began.elapsed()));
        }
        (rows, longest)
    });
    assert_latency(longest, Duration::from_secs(3));
    assert_eq!(b.read_dir().unwrap().count(), 0);
    assert_eq!(peer.server.metric("skein_drive_moves_total"), 2.0);
    peer.server.kill();

    // Move the data directory to another disk. The server can then be started from any of its
    // paths.
    let new = ground.path("new");
    std::fs::rename(&a, &new).unwrap();
    assert!(said(&run(&["doctor", c.to_str().unwrap()])).contains("is no longer at"));
    Server::solo(&new).stop();
    let server = Server::solo(&c);
    for (table, rows) in [("0x1", rows), ("0x2", 10_000)] {
        let scan = ask(&server.http, "GET", &format!("/table/{table}"), &[], b"").json();
        assert_eq!(scan.as_array().unwrap().len(), rows);
    }
    std::fs::rename(&c, &b).unwrap();
    within(|| get(&server.admin, "/health/ready").body.contains("has failed").then_some(()));
    server.stop();
    let doctor = || run(&["doctor", new.to_str().unwrap()]);
    assert_eq!(doctor().status.code(), Some(5));
    std::fs::rename(&b, &c).unwrap();
    assert!(doctor().status.success(), "{}", said(&doctor()));
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_dead_disk_costs_only_its_own_replicas_and_the_other_peers_refill_them() {
    let cell = Cell::start(4);
    let (peer, other) = (&cell.peers[0], &cell.peers[1]);
    let longest = while_writing(other, || {
        follow_the_guide("## Drives\n", peer, &cell.ground);
        within(|| (drives(peer)[1]["replicas"] == 2).then_some(()));
        cell.spoil_below(peer, 3_600_000, &cell.ground.path("b"));
        within(|| ready(peer).1.contains("/b/log/ has been running").then_some(()));
        cell.spoil_below(peer, READ_ONLY, &cell.ground.path("b"));
        within(|| (peer.server.metric("skein_replicas") == 2.0).then_some(()));
        peer.server.raises("drive-failed");
        assert_eq!((peer.server.metric("skein_drives_failed"), ready(peer).0), (1.0, 503));
        follow_the_guide("### Replace a disk\n", peer, &cell.ground);
        peer.server.clears("drive-failed");
        within(|| run(&["status", "--check", "--url", &peer.server.admin]).status.success().then_some(()));
    });
    assert_latency(longest, Duration::from_secs(5));
    assert_eq!((&drives(peer)[1]["replicas"], ready(peer).0), (&json!(2), 200));
}

#[test]
fn a_wrong_request_gets_all_its_errors_and_changes_nothing() {
    let ground = Ground::new();
    let peer = ground.start_with(FIRST, None, &["--solo"]);
    let [a, b, full] = [ground.dir(FIRST), ground.path("b"), ground.path("full")];
    std::fs::create_dir_all(full.join("photos")).unwrap();
    let send = |path, body: &str| ask(&peer.server.admin, "POST", path, &[], body.as_bytes());
    let refused = |body: Value, status, messages: &[&str]| {
        let errors: Value = messages.iter().map(|it| json!({ "message": it })).collect();
        let [bare, problem] =
            ["/admin/treode/drives", "/admin/drives"].map(|path| send(path, &body.to_string()));
        assert_eq!((bare.status, &bare.json()), (status, &errors));
        assert_eq!((problem.status, &problem.json()["errors"]), (status, &errors));
    };
    let with = |segment: u64, block: u64, disk: u64| json!({"attach": [{"path": b, "geometry": {"segmentBits": segment, "blockBits": block, "diskBytes": disk}}]});
    refused(json!([]), 400, &["Expected JSON object at "]);
    refused(
        json!({"attach": 1, "drain": [1, "x"]}),
        400,
        &["Expected JSON array at attach", "Expected drain/0 be a file path.", "Not attached: \"x\""],
    );
    refused(
        with(0, 1, 1),
        400,
        &["Expected attach/0/geometry/segmentBits be a number between 1 and 2147483647"],
    );
    refused(
        with(99, 98, 1),
        400,
        &[
            "A segment must have at least 16 blocks at attach/0/geometry",
            "A drive must have at least 16 segments at attach/0/geometry",
        ],
    );
    refused(
        json!({"attach": [{"path": a}, {"path": b}, {"path": b}, {"path": full}], "drain": [a, a]}),
        400,
        &[
            &format!("Already attached: {a:?}"),
            &format!("Already attaching: {b:?}"),
            &format!("Cannot open: {full:?}: the directory is not empty"),
            &format!("Already draining: {a:?}"),
        ],
    );
    refused(json!({"drain": [a]}), 409, &["No working drive would be left; attach another drive first"]);
    assert_eq!((send("/admin/drives", "{").status, send("/admin/drives", "{}").status), (400, 200));
    assert!(!b.exists() && !a.join("drives").exists());

    let attach = with(20, 13, 1 << 30);
    let reply = send("/admin/treode/drives", &attach.to_string());
    assert_eq!((reply.status, reply.text()), (200, ""));
    let drive = &drives(&peer)[1];
    assert_eq!((&drive["path"], &drive["geometry"]), (&json!(b), &attach["attach"][0]["geometry"]));
    assert_eq!((&drive["allocated"], &drive["draining"]), (&json!(2), &json!(false)));
    assert!(drive["freeBytes"].as_u64().unwrap() <= 1 << 30);
    let unrelated = Server::solo(&ground.path("unrelated"));
    let output = run(&["drive", "attach", b.to_str().unwrap(), "--url", &unrelated.admin]);
    assert!(said(&output).contains("belongs to another peer"), "{}", said(&output));
}

#[test]
fn copies_and_nested_directories_are_refused() {
    let ground = Ground::new();
    let [a, b, old, copy, link] = ["a", "b", "old", "copy", "link"].map(|name| ground.path(name));
    let attach = |server: &Server, path: &Path| {
        run(&["drive", "attach", path.to_str().unwrap(), "--url", &server.admin])
    };
    let refusal = |dir| try_start(&["--solo"], dir).map(drop).unwrap_err().said;
    let server = Server::solo(&a);
    assert!(attach(&server, &b).status.success());
    std::os::unix::fs::symlink(&b, &link).unwrap();
    assert!(said(&attach(&server, &link.join("cohorts/inner"))).contains("in use by a server"));
    server.stop();

    for (from, to) in [(&a, &old), (&b, &copy)] {
        skein_testkit::copy_dir(from, to);
        assert!(refusal(to).contains("the directory is a copy"));
    }
    // Each startup increments a counter (the mark) on the drive. Start twice, because a difference
    // of one could be explained by a crash.
    (0..2).for_each(|_| Server::solo(&a).kill());
    std::fs::remove_dir_all(&a).unwrap();
    assert!(refusal(&old).contains("an older copy than its drive"));
}

#[test]
fn a_peer_whose_data_directory_has_died_keeps_the_replicas_on_its_other_drives() {
    let Cell { ground, mut peers } = Cell::start(2);
    follow_the_guide("## Drives\n", &peers[0], &ground);
    within(|| (drives(&peers[0])[1]["replicas"] == 1).then_some(()));
    peers[1].load(100);
    let ids = |dir: &Path| -> Vec<_> {
        let groups = dir.join("cohorts").read_dir().unwrap().map(|it| it.unwrap().path());
        let files = groups.flat_map(|it| it.read_dir().unwrap()).map(|it| it.unwrap().path());
        files.filter(|it| it.file_stem().is_some_and(|it| it == "life")).collect()
    };
    let kept = ids(&ground.path("b"));
    // Restart the peer, so that the others record its directory's mark now. They do this at
    // startup, and then only every ten seconds.
    peers.remove(0).server.kill();
    let restarted = ground.start(FIRST, peers.first());
    within(|| (ready(&restarted).0 == 200).then_some(()));
    restarted.server.kill();
    std::fs::remove_dir_all(ground.dir(FIRST)).unwrap();

    let block = include_str!("../../../../../docs/operations/disks.md")
        .split_once("### If the data directory dies\n");
    let line = block.unwrap().1.lines().find_map(|it| it.strip_prefix("skein ")).unwrap();
    let line = line.replace("/mnt/new", ground.dir(FIRST).to_str().unwrap());
    let line = line.replace("/mnt/", ground.path("").to_str().unwrap());
    let output = run(&line.split_whitespace().collect::<Vec<_>>());
    assert!(said(&output).contains("will be rebuilt from other peers"), "{}", said(&output));
    let peer = ground.start(FIRST, peers.first());
    within(|| run(&["status", "--check", "--url", &peer.server.admin]).status.success().then_some(()));
    within(|| (peer.server.metric("skein_replicas") == 2.0).then_some(()));
    assert!(ids(&ground.path("b")).contains(&kept[0]));
    assert_eq!(peer.get("/table/0x2").json().as_array().unwrap().len(), 100);
}

#[test]
fn a_single_server_reports_a_lost_table_or_data_directory_and_recovers_it_from_a_drive() {
    let ground = Ground::new();
    let [a, b, new] = [ground.dir(FIRST), ground.path("b"), ground.path("new")];
    let peer = ground.start_with(FIRST, None, &["--solo"]);
    peer.command(&["table", "create", "kept"]);
    peer.load(100);
    follow_the_guide("## Drives\n", &peer, &ground);
    peer.command(&["drive", "drain", a.to_str().unwrap(), "--wait"]);
    let recover = |dir: &Path| run(&["drive", "recover", b.to_str().unwrap(), dir.to_str().unwrap()]);
    let has_all = |dir| {
        let server = Server::solo(dir);
        assert_eq!(ask(&server.http, "GET", "/table/0x2", &[], b"").json().as_array().unwrap().len(), 100);
        assert_eq!(ask(&server.http, "PUT", "/kept/a", &[], b"1").status, 200);
        assert_eq!(ask(&server.http, "PUT", "/last/a", &[], b"1").status, 200);
        server.stop();
        assert!(run(&["doctor", dir.to_str().unwrap()]).status.success());
    };
    assert!(said(&recover(&new)).contains("in use"));
    peer.command(&["table", "create", "last"]);
    peer.server.kill();
    assert!(said(&recover(&new)).contains("still exists") && !new.exists());

    std::fs::remove_file(a.join("drives")).unwrap();
    assert!(try_start(&["--solo"], &b).map(drop).unwrap_err().said.contains("skein drive recover"));
    assert_eq!(run(&["doctor", a.to_str().unwrap()]).status.code(), Some(5));
    std::fs::remove_file(a.join("has-drives")).unwrap();
    assert!(said(&run(&["doctor", a.to_str().unwrap()])).contains("a drive that is missing"));
    // A copy that cannot be read may be the newest one, so it does not count as missing.
    let [copy, moved] = [b.join("recovery"), ground.path("copy")];
    std::fs::rename(&copy, &moved).unwrap();
    std::os::unix::fs::symlink(&copy, &copy).unwrap();
    assert!(said(&recover(&a)).contains("symbolic links"), "{}", said(&recover(&a)));
    std::fs::rename(&moved, &copy).unwrap();
    assert!(recover(&a).status.success());
    has_all(&a);

    let old = ground.path("old");
    std::fs::rename(&a, &old).unwrap();
    assert!(said(&recover(&b.join("inner"))).contains("inside the drive"));
    assert!(recover(&new).status.success());
    has_all(&new);
    assert!(try_start(&["--solo"], &old).map(drop).unwrap_err().said.contains("an older copy"));
    std::fs::remove_dir_all(&new).unwrap();
    std::fs::remove_file(old.join("drives")).unwrap();
    assert!(said(&recover(&old)).contains("older than its drives"));
}

#[test]
fn a_recovery_gives_up_rows_only_with_consent() {
    let ground = Ground::new();
    let [a, b, old] = [ground.dir(FIRST), ground.path("b"), ground.path("old")];
    let peer = ground.start_with(FIRST, None, &["--solo"]);
    peer.load(100);
    peer.command(&["drive", "attach", b.to_str().unwrap()]);
    peer.server.stop();
    std::fs::rename(&a, &old).unwrap();
    let output = run(&["drive", "recover", b.to_str().unwrap(), a.to_str().unwrap()]);
    assert!(said(&output).contains("the only replica of cohort 0") && !a.exists(), "{}", said(&output));
    let server = Server::solo(&old);
    assert_eq!(ask(&server.http, "GET", "/table/0x2", &[], b"").json().as_array().unwrap().len(), 100);
}
