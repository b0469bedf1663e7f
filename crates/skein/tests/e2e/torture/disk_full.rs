//! Torture test of a full or failing disk: writes are rejected atomically, reads continue, and
//! writes resume when there is space again.

use crate::support::small_disk::{DISK_BYTES, MIB, SmallDisk, disk_use};
use crate::support::start::try_start;
use crate::support::wire::{Connection, ask};
use crate::support::{Server, within};
use crate::torture::history;
use crate::torture::kill::settle;
use crate::torture::ledger::Ledger;
use crate::torture::load::{Client, Load, TABLES, assert_healthy, serve_new};
#[cfg(target_os = "linux")]
use crate::torture::mounted::Mounted;
use crate::torture::rng::Rng;
use skein_testkit::or_skip;
use std::assert_matches;
use std::sync::atomic::Ordering;
use std::time::Duration;

const FLAGS: [&str; 9] = [
    "--solo",
    "--log-segment",
    "256KiB",
    "--checkpoint-every",
    "1MiB",
    "--disk-reserve",
    "6MiB",
    "--log-level",
    "error",
];

#[test]
fn a_full_disk_refuses_writes_whole_goes_on_reading_and_recovers() {
    let Some(disk) = or_skip("mount", SmallDisk::mount()) else { return };
    let mut rng = Rng::of_run(5);
    let dir = disk.path("data");
    let server = serve_new(&FLAGS, &dir);
    // The ledger needs every version, and the default retention yields on a full disk.
    let schema = b"table fruit { id: 0x1001; retain: 1d; }; table other { id: 0x2; retain: 1d; };";
    assert_eq!(ask(&server.admin, "PUT", "/admin/schema", &[], schema).status, 200);
    let mut load = Load { value_bytes_max: 30_000, disk_may_fill: true, ..Load::default() };
    let mut ledger = Ledger::default();

    // Write rows until only the reserved space is left.
    disk.fill(22 * MIB);
    work(&server, &mut load, &mut ledger, &mut rng, |load| 60 <= load.full.load(Ordering::Relaxed), || {});
    assert!(0 < load.acknowledged.load(Ordering::Relaxed));
    check_beside_writes(&server, &ledger);

    // Free some space. Writes resume automatically.
    disk.free();
    wait_until_writable(&server);
    let acknowledged = load.acknowledged.load(Ordering::Relaxed);
    let enough = |load: &Load| acknowledged + 50 <= load.acknowledged.load(Ordering::Relaxed);
    work(&server, &mut load, &mut ledger, &mut rng, enough, || {});

    // During writes, another process fills the disk completely, including the reserve.
    load.full.store(0, Ordering::Relaxed);
    let full = |load: &Load| 60 <= load.full.load(Ordering::Relaxed);
    work(&server, &mut load, &mut ledger, &mut rng, full, || disk.fill(DISK_BYTES));
    check_beside_writes(&server, &ledger);
    disk.fill(DISK_BYTES);
    server.kill();

    let server = Server::start(&FLAGS, &dir);
    let everything = history::versions(&mut Connection::open(&server.http), &TABLES).unwrap();
    ledger.check(&everything);
    let write = ask(&server.http, "PUT", "/table/0x2?key=probe", &[], b"{\"n\":0,}");
    assert_eq!(write.status, 400, "{write:?}");
    // The restarted server may free more than the reserve by reclaiming its log.
    disk.leave_until_rejected(0, || {
        let write = ask(&server.http, "PUT", "/table/0x3?key=probe", &[], b"1");
        assert!(write.status == 200 || write.text().contains("urn:skein:problem:disk-full\""), "{write:?}");
        write.status
    });

    disk.free();
    wait_until_writable(&server);
    settle(&server, &mut ledger, &mut rng);
    let (committed, dead, unknown) = ledger.counts();
    eprintln!("{committed} transactions written, {dead} not, {unknown} unknown");
    assert!(!server.complaints().contains("panicked"), "{}", server.complaints());
    server.stop();
    assert_healthy(&dir);
}

#[test]
#[cfg(target_os = "linux")]
fn a_disk_that_turns_read_only_under_writes_has_all_that_was_acknowledged_and_serves_reads() {
    let Some(mut disk) = or_skip("fuse", Mounted::new()) else { return };
    let mut rng = Rng::of_run(6);
    let dir = disk.path().join("data");
    let mut server = serve_new(&FLAGS, &dir);
    let mut load = Load { value_bytes_max: 2000, disk_may_fill: true, ..Load::default() };
    let mut ledger = Ledger::default();
    for _ in 0..2 {
        let acknowledged = load.acknowledged.load(Ordering::Relaxed);
        let enough = |load: &Load| acknowledged + 200 <= load.acknowledged.load(Ordering::Relaxed);
        work(&server, &mut load, &mut ledger, &mut rng, enough, || {});
        load.full.store(0, Ordering::Relaxed);
        let refused = |load: &Load| 60 <= load.full.load(Ordering::Relaxed);
        work(&server, &mut load, &mut ledger, &mut rng, refused, || disk.set_read_only(true));
        check_beside_writes(&server, &ledger);
        let write = ask(&server.http, "PUT", "/table/0x3?key=probe", &[], b"1");
        assert!(write.text().contains("urn:skein:problem:disk-failed\""), "{write:?}");
        assert!(!server.complaints().contains("panicked"), "{}", server.complaints());
        server.kill();

        let refused = try_start(&FLAGS, &dir).map(|_| ()).unwrap_err();
        assert!(refused.said.contains("ead-only file system"), "{refused:?}");
        disk.set_read_only(false);
        disk.lose_power(&mut rng);
        server = Server::start(&FLAGS, &dir);
        settle(&server, &mut ledger, &mut rng);
    }
    server.stop();
    assert_healthy(&dir);
}

/// Runs the client load until `enough` returns true. Calls `meanwhile` once the clients have
/// started.
fn work(
    server: &Server,
    load: &mut Load,
    ledger: &mut Ledger,
    rng: &mut Rng,
    enough: impl Fn(&Load) -> bool,
    meanwhile: impl FnOnce(),
) {
    load.stop.store(false, Ordering::Relaxed);
    let load = &*load;
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..4)
            .map(|name| {
                let client = Client::new(load, rng.split(), name, &server.http);
                scope.spawn(move || client.run())
            })
            .collect();
        let begun = load.acknowledged.load(Ordering::Relaxed);
        within(|| (begun != load.acknowledged.load(Ordering::Relaxed)).then_some(()));
        meanwhile();
        within(|| (enough(load) || clients.iter().any(|client| client.is_finished())).then_some(()));
        load.stop.store(true, Ordering::Relaxed);
        for client in clients {
            let Ledger { attempts, seen, .. } = client.join().unwrap();
            ledger.attempts.extend(attempts);
            ledger.seen.extend(seen);
        }
    });
}

/// Checks the server's contents against the ledger. A missing write is not marked as failed,
/// because it may still be waiting for disk space.
fn check_beside_writes(server: &Server, ledger: &Ledger) {
    let mut connection = Connection::open(&server.http);
    let everything = history::versions(&mut connection, &TABLES).unwrap();
    Ledger::check_latest(&everything, &history::latest(&mut connection, &TABLES).unwrap());
    ledger.clone().check(&everything);
}

fn wait_until_writable(server: &Server) {
    within(|| {
        let write = ask(&server.http, "PUT", "/table/0x3?key=probe", &[], b"1");
        assert_matches!(write.status, 200 | 507, "{write:?}");
        (write.status == 200).then_some(())
    });
}

#[test]
fn below_the_reserve_nothing_is_written_and_reads_go_on() {
    let root = tempfile::tempdir().unwrap();
    let server = Server::solo(root.path());
    crate::support::put(&server.http, "/table/0x1?key=old", "1");
    server.stop();

    let server =
        Server::start(&["--solo", "--disk-reserve", "100000TiB", "--log-level", "error"], root.path());
    let batch =
        br#"[{"table":"0x1","key":"a","op":"update","value":1},{"table":"0x1","key":"old","op":"delete"}]"#;
    for refused in [
        ask(&server.http, "PUT", "/table/0x1?key=new", &[], b"2"),
        ask(&server.http, "DELETE", "/table/0x1?key=old", &[], b""),
        ask(&server.http, "POST", "/batch-write", &[], batch),
    ] {
        assert_eq!(refused.status, 507, "{refused:?}");
        assert!(refused.text().contains("urn:skein:problem:disk-full\""), "{refused:?}");
    }
    let rows = |server: &Server| crate::support::get(&server.http, "/table/0x1").body;
    let before = rows(&server);
    assert!(
        before.contains("\"old\"") && !before.contains("\"new\"") && !before.contains("\"a\""),
        "{before}"
    );
    server.kill();

    let server = Server::start(&["--solo"], root.path());
    assert_eq!(rows(&server), before);
    crate::support::put(&server.http, "/table/0x1?key=new", "2");
}

#[test]
fn a_start_below_the_reserve_in_a_new_directory_serves_reads() {
    let root = tempfile::tempdir().unwrap();
    let flags = ["--solo", "--init", "--disk-reserve", "100000TiB", "--log-level", "error"];
    let server = Server::start(&flags, root.path());
    assert_eq!(crate::support::get(&server.http, "/table/0x1?key=a").status, 404);
    assert_eq!(ask(&server.http, "PUT", "/table/0x1?key=a", &[], b"1").status, 507);
}

#[test]
fn dropping_a_table_frees_a_full_disk() {
    use crate::support::wire::ask;
    let Some(disk) = or_skip("mount", SmallDisk::mount()) else { return };
    let server = serve_new(&FLAGS, &disk.path("data"));
    assert_eq!(ask(&server.admin, "PUT", "/admin/tables/large", &[], b"").status, 201);
    let mut rng = Rng::of_run(6);
    let mut put = |path: &str| {
        let value: Vec<u8> = (0..50_000).map(|_| rng.below(256) as u8).collect();
        ask(&server.http, "PUT", path, &[("Content-Type", "application/octet-stream")], &value).status
    };
    (0..200).for_each(|row| assert_eq!(put(&format!("/large/{row:04}")), 200));
    // A purge needs a checkpoint, so the unflushed rows must fit into the space that is left.
    within(|| (8 * MIB < disk_use(&disk.path("data/cohorts"))).then_some(()));
    disk.leave_until_rejected(4 * MIB, || put("/large/more"));
    // Sleep until the clock has passed the leader's timestamp ceiling.
    std::thread::sleep(Duration::from_secs(4));
    for (method, path) in [("DELETE", "/admin/tables/large"), ("POST", "/admin/tables/large/purge")] {
        let reply = ask(&server.admin, method, path, &[], b"");
        assert_eq!(reply.status, 200, "{reply:?}");
    }
    within(|| (12 * MIB < disk.left() && put("/table/0x1?key=a") == 200).then_some(()));
    server.stop();
}
