//! Groups whose cells are cut off, killed, restored or full.

use super::commands::has;
use super::world::{World, ended, eventually};
use crate::support::{Server, get, http, put, run};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

fn delete(server: &Server, path: &str) {
    assert_eq!(http(&server.http, "DELETE", path, &[], "").status, 200);
}

fn keys(world: &World, cell: &str, table: &str) -> Vec<String> {
    world.rows(cell, table).into_keys().collect()
}

fn waits(world: &World, cell: &str, why: &str) {
    eventually(&format!("the link into {cell} waits with {why:?}"), || {
        world.status(cell)["links"][0]["waits"].as_str().is_some_and(|waits| waits.contains(why))
    });
}

/// Stops a loop on another thread, also if the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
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
    has(&ended(0, &world.group("osl", &["routes", "shop"])), &["ams did not answer"]);
    assert_eq!(keys(&world, "osl", "carts"), ["osl"]);
    world.mend("osl");
    world.become_equal();
    assert_eq!(keys(&world, "ams", "carts"), ["ams", "osl"]);

    let before = world.rows("osl", "orders");
    put(&ams.http, "/orders/a", "666");
    put(&ams.http, "/orders/b", "666");
    world.become_equal();
    let rewind =
        |at: &Server| run(&["rewind", "--table", "orders", "--to", &good.to_string(), "--url", &at.admin]);
    ended(0, &rewind(ams));
    world.become_equal();
    assert_eq!(world.rows("osl", "orders"), before);
}

/// `GROUP_KILLS=100` makes it longer.
#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_cell_that_is_killed_while_it_catches_up_gets_each_version_once() {
    let kills = std::env::var("GROUP_KILLS").map_or(10, |kills| kills.parse().unwrap());
    let mut world = World::start(&["ams", "osl"]);
    world.join();
    let (ams, stop) = (world.server("ams").http.clone(), AtomicBool::new(false));
    let count = |world: &World| {
        let answer = get(&world.server("osl").http, "/orders?count");
        serde_json::from_str::<Value>(&answer.body).unwrap()["count"].as_u64()
    };
    let batches = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let write = |batch: usize| {
                let op =
                    |n| json!({"table": "orders", "op": "create", "key": format!("{batch}-{n}"), "value": n});
                let ops = json!((0..10).map(op).collect::<Vec<_>>()).to_string();
                assert_eq!(http(&ams, "POST", "/batch-write", &[], &ops).status, 200);
                std::thread::sleep(std::time::Duration::from_millis(30));
            };
            (0..).take_while(|_| !stop.load(Ordering::Relaxed)).map(write).count()
        });
        let (stop, mut seen) = (Stop(&stop), 0);
        for _ in 0..kills {
            let mut first = None;
            eventually("the link brings rows", || {
                let Some(rows) = count(&world) else { return false };
                assert!(seen <= rows && rows % 10 == 0, "{rows} rows after {seen}");
                seen = rows;
                *first.get_or_insert(rows) < rows
            });
            world.restart("osl");
        }
        drop(stop);
        writer.join().unwrap()
    });
    world.become_equal();
    let history = get(&world.server("osl").http, "/orders?pick=between&keys").body;
    assert_eq!(serde_json::from_str::<Vec<Value>>(&history).unwrap().len(), batches * 10);
}

#[test]
fn a_restored_cell_gets_the_missing_writes_back_with_its_own() {
    let mut world = World::start(&["ams", "osl"]);
    world.join();
    let ams = world.server("ams");
    for path in ["/orders/kept", "/orders/changed", "/orders/deleted", "/carts/changed"] {
        put(&ams.http, path, "1");
    }
    world.become_equal();
    let backups = world.dir("backups").display().to_string();
    ended(0, &run(&["backup", "create", &backups, "--admin-url", &ams.admin]));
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
    waits(&world, "osl", "its address leads to the cell");
    has(&ended(1, &world.apply(&old)), &["the document does not name the cell"]);
    world.join();
    world.become_equal();
    assert_eq!(rows(&world), before);
    put(&world.server("ams").http, "/orders/later", "4");
    eventually("the restored cell is the writer", || world.rows("osl", "orders").contains_key("later"));
}

#[test]
fn hand_overs_under_load_lose_no_write_and_let_one_cell_write_at_a_time() {
    let world = World::start(&["ams", "osl"]);
    world.join();
    let (names, stop, written) = (["ams", "osl"], AtomicBool::new(false), [0, 0].map(AtomicUsize::new));
    // Both clients increment one counter. Two writers at once would repeat a number.
    let increment = |cell: usize| {
        let mut numbers = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            let answer = http(&world.server(names[cell]).http, "PATCH", "/orders/n?add=1", &[], "");
            if answer.status == 200 {
                numbers.push(answer.body.trim().parse::<usize>().unwrap());
                written[cell].fetch_add(1, Ordering::Relaxed);
            } else {
                assert!(matches!(answer.status, 409 | 503), "{answer:?}");
            }
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        numbers
    };
    let mut numbers: Vec<usize> = std::thread::scope(|scope| {
        let (clients, stop) = ([0, 1].map(|cell| scope.spawn(move || increment(cell))), Stop(&stop));
        for (from, to) in (0..10).map(|round| (round % 2, 1 - round % 2)) {
            let before = written[to].load(Ordering::Relaxed);
            let said = ended(0, &world.group(names[from], &["hand-over", "shop", "--to", names[to]]));
            assert_eq!(said, format!("{} accepts writes of orders. No write was lost.\n", names[to]));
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
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_link_into_a_full_disk_waits_and_one_out_of_it_goes_on() {
    let mut world = World::start(&["ams", "osl"]);
    world.join();
    world.cut("osl");
    put(&world.server("osl").http, "/carts/before", "1");
    world.restart_with("osl", &["--disk-reserve", "100000TiB"]);
    world.mend("osl");
    for key in 0..20 {
        put(&world.server("ams").http, &format!("/orders/{key}"), "1");
    }
    eventually("the full cell still sends", || world.rows("ams", "carts").contains_key("before"));
    waits(&world, "osl", "");
    eventually("it warns that it keeps no history for other cells", || {
        let status: Value =
            serde_json::from_str(&get(&world.server("osl").admin, "/admin/status").body).unwrap();
        let alerts: BTreeSet<_> =
            status["alerts"].as_array().unwrap().iter().map(|it| it["name"].as_str()).collect();
        alerts.contains(&Some("cell-lapsed"))
    });
    assert!(world.rows("osl", "orders").is_empty());
    world.restart("osl");
    world.become_equal();
    assert_eq!(world.rows("osl", "orders").len(), 20);
}
