//! Tests of replication groups whose cells are partitioned, killed, restored or out of disk space.

use super::commands::has;
use super::world::{SCHEMA, World, ended, eventually};
use crate::support::small_disk::{MIB, SmallDisk};
use crate::support::{Server, Stop, get, http, put, run};
use skein_testkit::or_skip;
use std::assert_matches;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

fn delete(server: &Server, path: &str) -> u64 {
    let deleted = http(&server.http, "DELETE", path, &[], "");
    assert_eq!(deleted.status, 200);
    deleted.header("value-txclock").unwrap().parse().unwrap()
}

fn keys(world: &World, cell: &str, table: &str) -> Vec<String> {
    world.rows(cell, table).into_keys().collect()
}

fn waits(world: &World, cell: &str, why: &str) {
    eventually(&format!("the link into {cell} waits with {why:?}"), || {
        world.status(cell)["links"][0]["waits"].as_str().is_some_and(|waits| waits.contains(why))
    });
}

#[test]
fn cells_that_were_cut_off_become_equal_and_a_rewind_reaches_both() {
    let world = World::start(&["ams", "osl"]);
    world.join();
    let (ams, osl) = (world.server("ams"), world.server("osl"));
    put(&ams.http, "/carts/old", "1");
    world.become_equal();

    world.cut("osl");
    let good = put(&ams.http, "/orders/a", "1");
    put(&ams.http, "/carts/ams", "2");
    put(&osl.http, "/carts/osl", "3");
    delete(osl, "/carts/old");
    waits(&world, "osl", "ams: ");
    has(&ended(0, &world.group("osl", &["routes", "shop"])), &["ams did not respond"]);
    assert_eq!(keys(&world, "osl", "carts"), ["osl"]);
    world.mend("osl");
    world.become_equal();
    assert_eq!(keys(&world, "ams", "carts"), ["ams", "osl"]);
    eventually("the lag is below a second", || {
        world.status("osl")["links"][0]["lagSeconds"].as_f64().is_some_and(|lag| lag < 1.0)
    });
    has(&ended(0, &world.group("osl", &["conflicts", "shop"])), &["no conflicts"]);

    let before = world.rows("osl", "orders");
    put(&ams.http, "/orders/a", "666");
    put(&ams.http, "/orders/b", "666");
    world.become_equal();
    let rewind = |at: &Server| run(&["rewind", "orders", "--at", &good.to_string(), "--url", &at.admin]);
    ended(0, &rewind(ams));
    world.become_equal();
    assert_eq!(world.rows("osl", "orders"), before);
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn a_restored_cell_gets_the_missing_writes_back_with_its_own() {
    let mut world = World::start(&["ams", "osl"]);
    world.join();
    let ams = world.server("ams");
    for path in ["/orders/kept", "/orders/changed", "/orders/deleted", "/carts/changed"] {
        put(&ams.http, path, "1");
    }
    world.become_equal();
    let backups = world.dir("backups").display().to_string();
    ended(0, &run(&["backup", "create", &backups, "--url", &ams.admin]));
    put(&ams.http, "/orders/changed", "2");
    put(&ams.http, "/orders/new", "2");
    delete(ams, "/orders/deleted");
    put(&world.server("osl").http, "/carts/changed", "3");
    world.become_equal();
    let rows = |world: &World| ["orders", "carts"].map(|table| world.rows("ams", table));
    let (before, old) = (rows(&world), world.document());

    world.kill("ams");
    std::fs::remove_dir_all(world.dir("ams")).unwrap();
    ended(0, &run(&["restore", &backups, &world.dir("ams").display().to_string()]));
    world.restart("ams");
    assert_eq!(keys(&world, "ams", "orders"), ["changed", "deleted", "kept"]);
    let refuses = |world: &World, path, says| {
        let response = http(&world.server("ams").http, "PUT", path, &[], "0");
        assert_eq!(response.status, 503, "{}", response.body);
        has(&response.body, &["filling", says]);
    };
    refuses(&world, "/orders/changed", "skein group remove shop");
    waits(&world, "osl", "its address leads to the cell");
    has(&ended(1, &world.apply(&old)), &["the group document does not list the cell"]);
    // Replication does not resume until both cells have the new group document.
    let document = world.document().to_string();
    assert!(http(&world.server("ams").admin, "PUT", "/admin/groups/shop", &[], &document).status < 300);
    for path in ["/orders/changed", "/carts/changed"] {
        refuses(&world, path, "skein group status shop");
    }
    world.join();
    world.become_equal();
    assert_eq!(rows(&world), before);
    put(&world.server("ams").http, "/orders/later", "4");
    eventually("the restored cell is the writer", || world.rows("osl", "orders").contains_key("later"));
    put(&world.server("ams").http, "/carts/later", "4");

    ended(0, &run(&["restore", &backups, &world.dir("alone").display().to_string()]));
    let alone = Server::solo(&world.dir("alone"));
    ended(0, &run(&["group", "remove", "shop", "--yes", "--url", &alone.admin]));
    put(&alone.http, "/orders/changed", "5");
}

#[test]
fn hand_overs_under_load_lose_no_write_and_let_one_cell_write_at_a_time() {
    let world = World::start(&["ams", "osl"]);
    world.join();
    let (names, stop, written) = (["ams", "osl"], AtomicBool::new(false), [0, 0].map(AtomicUsize::new));
    // Both clients increment the same counter. Two concurrent writers would produce a duplicate
    // value.
    let increment = |cell: usize| {
        let mut numbers = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            let response = http(&world.server(names[cell]).http, "PATCH", "/orders/n?add=1", &[], "");
            if response.status == 200 {
                numbers.push(response.body.trim().parse::<usize>().unwrap());
                written[cell].fetch_add(1, Ordering::Relaxed);
            } else {
                assert_matches!(response.status, 409 | 503, "{response:?}");
            }
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        numbers
    };
    let mut numbers: Vec<usize> = std::thread::scope(|scope| {
        let (clients, stop) = ([0, 1].map(|cell| scope.spawn(move || increment(cell))), Stop(&stop));
        for (from, to) in (0..10).map(|round| (round % 2, 1 - round % 2)) {
            let before = written[to].load(Ordering::Relaxed);
            let said = ended(0, &world.group(names[from], &["switchover", "shop", "--to", names[to]]));
            assert_eq!(said, format!("{} now accepts writes to orders. No write was lost.\n", names[to]));
            eventually("the new writer accepts writes", || before < written[to].load(Ordering::Relaxed));
        }
        drop(stop);
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(1..=numbers.len()));
    world.become_equal();
    assert_eq!(world.rows("osl", "orders"), BTreeMap::from([("n".to_owned(), numbers.len().to_string())]));
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn a_cell_short_of_space_drops_the_history_for_others_and_a_link_into_a_full_one_waits() {
    let Some(disk) = or_skip("mount", SmallDisk::mount()) else { return };
    let root = tempfile::tempdir().unwrap();
    std::fs::create_dir(disk.path("osl")).unwrap();
    std::os::unix::fs::symlink(disk.path("osl"), root.path().join("osl")).unwrap();
    // Make the disk reserve so large that compaction cannot free enough space to clear the
    // low-space condition.
    let flags = ["--log-segment", "256KiB", "--checkpoint-every", "1MiB", "--disk-reserve", "15MiB"];
    let world = World::start_in(root, &["ams", "osl"], &flags);
    let (ams, osl) = (world.server("ams"), world.server("osl"));
    let forgetful = SCHEMA.replace("id: 2;", "id: 2; retain: 1s;");
    assert_eq!(http(&osl.admin, "PUT", "/admin/schema", &[], &forgetful).status, 200);
    world.join();
    put(&osl.http, "/carts/deleted", "1");
    world.become_equal();

    world.cut("ams");
    // History is retained for cell `ams` only until that cell has received it, so delete the row
    // after cutting the link.
    let unseen = (delete(osl, "/carts/deleted") - 1).to_string();
    // Disk space is low when the free space above the reserve is less than a quarter of the stores'
    // size.
    for key in 0..60 {
        let noise = |at| format!("{:x}", BuildHasherDefault::<DefaultHasher>::new().hash_one((key, at)));
        put(
            &osl.http,
            &format!("/notes/{key}"),
            &format!("\"{}\"", (0..8_000).map(noise).collect::<String>()),
        );
    }
    let past = || http(&osl.http, "GET", "/carts/deleted", &[("Read-TxClock", &unseen)], "").status;
    let warns = || get(&osl.admin, "/admin/status").body.contains("no longer kept for other cells");
    assert_eq!((past(), warns()), (200, false));
    eventually("osl warns, and drops the history that it kept for ams", || {
        disk.leave(16 * MIB);
        warns() && past() == 410
    });
    // A flush or a compaction may use up the 1 MiB above the reserve at any time.
    eventually("osl accepts a write while space is low", || {
        disk.leave(16 * MIB);
        let response = http(&osl.http, "PUT", "/carts/before", &[], "1");
        assert_matches!(response.status, 200 | 507, "{response:?}");
        response.status == 200
    });

    disk.leave_until_rejected(3 * MIB, || http(&osl.http, "PUT", "/notes/probe", &[], "1").status);
    world.mend("ams");
    for key in 0..20 {
        put(&ams.http, &format!("/orders/{key}"), "1");
    }
    eventually("the full cell still sends", || keys(&world, "ams", "carts") == ["before"]);
    waits(&world, "osl", "cannot write");
    assert!(world.rows("osl", "orders").is_empty());
    disk.free();
    world.become_equal();
    assert_eq!(
        (keys(&world, "osl", "orders").len(), keys(&world, "osl", "carts")),
        (20, vec!["before".into()])
    );
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn a_cell_that_is_rolled_back_serves_nothing_until_it_has_the_writes_of_all_others() {
    let mut world = World::start(&["ams", "nyc", "osl"]);
    world.join();
    put(&world.server("ams").http, "/orders/stock", "10");
    put(&world.server("ams").http, "/orders/gone", "1");
    world.become_equal();
    world.kill("ams");
    let (dir, snapshot) = (world.dir("ams"), world.dir("snapshot"));
    skein_testkit::copy_dir(&dir, &snapshot);
    world.restart("ams");
    put(&world.server("ams").http, "/orders/stock", "5");
    delete(world.server("ams"), "/orders/gone");
    world.become_equal();
    world.kill("nyc");
    world.kill("ams");
    std::fs::remove_dir_all(&dir).and_then(|()| std::fs::rename(&snapshot, &dir)).unwrap();
    world.restart("ams");
    let take_one = |world: &World| http(&world.server("ams").http, "PATCH", "/orders/stock?add=-1", &[], "");
    assert_eq!((take_one(&world).status, get(&world.server("ams").http, "/orders/gone").status), (503, 503));
    world.server("ams").raises("cell-rolled-back");
    world.restart("nyc");
    world.server("ams").clears("cell-rolled-back");
    eventually("the writer opens", || take_one(&world).status == 200);
    world.become_equal();
    assert_eq!(world.rows("osl", "orders"), [("stock".to_owned(), "4".to_owned())].into());
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn divergent_writes_raise_an_alert_until_they_are_dropped() {
    let world = World::start(&["ams", "osl"]);
    world.join();
    world.cut("osl");
    waits(&world, "osl", "ams: ");
    put(&world.server("ams").http, "/orders/a", "1");
    ended(0, &world.group("osl", &["failover", "shop", "--to", "osl", "--lost", "ams", "--yes"]));
    world.mend("osl");
    world.server("osl").raises("divergent-writes");
    ended(0, &world.group("osl", &["divergent", "shop", "--drop", "all"]));
    world.server("osl").clears("divergent-writes");
}

#[test]
fn read_latest_finds_writes_that_the_link_has_not_brought_and_is_audited() {
    let mut world = World::start(&["ams", "osl"]);
    world.join();
    let (ams, osl) = (world.server("ams").http.clone(), world.server("osl").http.clone());
    put(&ams, "/orders/a", "1");
    put(&ams, "/orders/gone", "1");
    world.become_equal();
    // Throttle the link to one byte per second, so that it pauses for hours after the next row.
    let mut document = world.document();
    document["bytesPerSecond"] = 1.into();
    ended(0, &world.apply(&document));
    put(&ams, "/orders/brake", &format!("{:?}", "x".repeat(10_000)));
    eventually("the link pauses", || get(&osl, "/orders/brake").status == 200);
    assert!(
        http(&world.server("ams").admin, "PATCH", "/admin/tables/orders", &[], r#"{"audit":"reads"}"#).status
            < 300
    );
    put(&ams, "/orders/a", "2");
    delete(world.server("ams"), "/orders/gone");
    http(&ams, "PUT", "/orders/brief", &[("Expires-In", "1")], "1");
    let latest = |key: &str| get(&osl, &format!("/flock/latest/orders?key={key}"));
    assert_eq!([get(&osl, "/orders/a").body, latest("a").body], ["1", "2"]);
    assert_eq!(latest("a").header("copies").unwrap(), "ams=written, osl=behind");
    assert_eq!(
        [latest("gone").status, latest("never").status, get(&osl, "/flock/latest/notes?key=a").status],
        [404, 404, 409]
    );
    eventually("the value expires", || latest("brief").status == 404);
    eventually("ams logs the reads", || world.server("ams").complaints().contains("rows were read"));
    world.kill("ams");
    has(&ended(0, &run(&["get", "orders", "a", "--latest", "--url", &osl])), &["1\n", "ams is unreachable"]);
}

#[test]
fn a_new_table_neither_hides_a_rollback_nor_looks_like_one() {
    let mut world = World::start(&["ams", "osl"]);
    world.join();
    world.kill("ams");
    let (dir, snapshot) = (world.dir("ams"), world.dir("snapshot"));
    skein_testkit::copy_dir(&dir, &snapshot);
    world.restart("ams");
    let mut document = world.document();
    document["tables"].as_array_mut().unwrap().push(serde_json::json!({"table": "notes", "writer": "ams"}));
    put(&world.server("ams").http, "/notes/old", "1");
    ended(0, &world.apply(&document));
    eventually("the new table is copied", || get(&world.server("osl").http, "/notes/old").status == 200);
    put(&world.server("ams").http, "/orders/stock", "5");
    world.become_equal();
    assert!(!world.server("ams").complaints().contains("rolled back"));
    world.kill("osl");
    world.kill("ams");
    std::fs::remove_dir_all(&dir).and_then(|()| std::fs::rename(&snapshot, &dir)).unwrap();
    world.restart("ams");
    ended(0, &world.apply(&document));
    world.restart("osl");
    eventually("the write returns", || get(&world.server("ams").http, "/orders/stock").status == 200);
}
