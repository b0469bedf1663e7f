//! Tests that app transactions write to a replication group once, across a failover and a restore.

use super::world::{World, ended, eventually};
use crate::support::{HttpResponse, http, put, run};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Each handler adds one to its own row in `orders`, which is replicated. `notes` is not.
const BANK: &str = r#"
const add = (db, table, key) => { const sum = (db.get(table, key) ?? 0) + 1; db.put(table, key, sum); return sum }
export const on = { hear: "table notes", hearAll: "table notes batch 9" }
export function credit(key, db) { return add(db, "orders", key) }
export function parent(key, db) { db.emit("credit", key) }
export function mixed(_, db) { add(db, "notes", "mixed"); add(db, "orders", "mixed"); db.emit("credit", "sibling") }
export function picky(_, db) {
  add(db, "orders", "picky")
  db.create("notes", "picky", 1)
}
export function receipt(_, db) { db.put("notes", "receipt", add(db, "orders", "receipt")) }
export function lottery(_, db) { db.emit("parent", crypto.randomUUID()) }
export function hear({ key }, db) { if (key != "picky") add(db, "orders", `heard ${key}`) }
export function hearAll(changes, db) { changes.forEach(({ key }) => key == "picky" || add(db, "orders", `listed ${key}`)) }
export async function saga(_, flow) {
  const first = await flow.transaction("add", db => add(db, "orders", "steps"))
  await flow.sleep("1ms")
  const second = await flow.transaction("add", db => (add(db, "notes", "step"), add(db, "orders", "steps")))
  return [first, second, await flow.call("credit", "callee")]
}
"#;

fn admin(world: &World, cell: &str, method: &str, path: &str, body: &str) -> Value {
    let response = http(&world.server(cell).admin, method, path, &[], body);
    assert_eq!(response.status, 200, "{response:?}");
    serde_json::from_str(&response.body).unwrap()
}

fn call(world: &World, cell: &str, target: &str, headers: &[(&str, &str)], data: Value) -> HttpResponse {
    http(&world.server(cell).http, "POST", &format!("/bank@{target}"), headers, &data.to_string())
}

/// Waits until all events have been handled, and returns the dead letters.
fn drain(world: &World, cell: &str) -> Vec<Value> {
    let list = |what: &str| {
        let words = ["app", what, "bank", "--json", "--url", &world.server(cell).admin];
        serde_json::from_slice::<Value>(&run(&words).stdout).unwrap()
    };
    eventually("the events have been handled", || list("events") == json!([]));
    list("dead-letters").as_array().unwrap().clone()
}

#[test]
fn events_steps_and_calls_take_effect_once_after_a_failover_and_a_restore() {
    let mut world = World::start(&["ams", "osl"]);
    world.join();
    // Without a worker, the events wait.
    let manifest = json!({"workflows": ["saga"], "on": {
        "credit": [], "parent": [], "mixed": [], "picky": [], "saga": [], "receipt": [], "lottery": [],
        "hear": "table notes", "hearAll": "table notes batch 9",
    }});
    admin(&world, "ams", "PUT", "/admin/apps/bank", &manifest.to_string());
    let queue = |target, data| {
        let accepted = call(&world, "ams", target, &[("Prefer", "respond-async")], json!(data));
        assert_eq!(accepted.status, 202, "{accepted:?}");
        accepted.header("location").unwrap()
    };
    for (target, data) in [("credit", "event"), ("credit?in=1ms", "delayed"), ("parent", "child")] {
        queue(target, data);
    }
    let [.., saga] = ["mixed", "picky", "receipt", "lottery", "saga"].map(|target| queue(target, ""));
    for key in ["a", "b"] {
        put(&world.server("ams").http, &format!("/notes/{key}"), "1");
    }
    let backups = world.dir("backups").display().to_string();
    ended(0, &run(&["backup", "create", &backups, "--url", &world.server("ams").admin]));

    for cell in ["ams", "osl"] {
        admin(&world, cell, "PUT", "/admin/apps/bank", BANK);
    }
    let retry = |world: &World, cell| {
        let [own, child] = [("credit/k", "1"), ("parent", "2")].map(|(target, id)| {
            call(world, cell, target, &[("Transaction-ID", id)], json!(format!("call {id}")))
        });
        assert_eq!([&own.body[..], &child.body[..]], ["1", "1"], "in {cell}");
    };
    retry(&world, "ams");
    assert_eq!(drain(&world, "ams").len(), 0);
    world.become_equal();
    let expected: BTreeMap<String, String> = world.rows("osl", "orders");
    assert!(expected.iter().all(|(key, sum)| sum == if key == "steps" { "2" } else { "1" }), "{expected:?}");
    assert_eq!(expected.len(), 22, "{expected:?}");

    world.kill("ams");
    ended(0, &world.group("osl", &["failover", "shop", "--to", "osl", "--lost", "ams", "--yes"]));
    retry(&world, "osl");

    std::fs::remove_dir_all(world.dir("ams")).unwrap();
    ended(0, &run(&["restore", &backups, &world.dir("ams").display().to_string()]));
    world.restart("ams");
    world.join();
    ended(0, &world.group("osl", &["switchover", "shop", "--to", "ams"]));
    admin(&world, "ams", "PUT", "/admin/apps/bank", BANK);
    put(&world.server("ams").http, "/notes/picky", "7");
    admin(&world, "ams", "POST", "/admin/apps/bank/resume", "");
    retry(&world, "ams");
    let [second_winner] = &drain(&world, "ams")[..] else { panic!("only the lottery has another result") };
    assert!(second_winner["error"].as_str().unwrap().contains("other events"), "{second_winner}");
    assert_eq!(world.rows("ams", "orders"), expected);
    assert_eq!(http(&world.server("ams").http, "GET", &saga, &[], "").body, "[1,2,1]");
    let notes =
        Vec::from_iter(world.rows("ams", "notes").into_iter().map(|(key, sum)| format!("{key} {sum}")));
    assert_eq!(
        notes,
        ["a 1", "b 1", "mixed 1", "picky 7", "receipt 1", "step 1"],
        "the writes that the restore has undone"
    );

    let id = second_winner["id"].as_str().unwrap();
    ended(0, &run(&["app", "dead-letters", "bank", "--retry", id, "--url", &world.server("ams").admin]));
    assert_eq!((drain(&world, "ams").len(), world.rows("ams", "orders").len()), (0, 23));
}

#[test]
fn a_tick_that_both_cells_run_is_applied_once_across_a_switchover() {
    let world = World::start(&["ams", "osl"]);
    world.join();
    let code = r#"export const on = { tick: "every 1s" }
        export function tick({ time }, db) { db.put("orders", `${time}`, (db.get("orders", `${time}`) ?? 0) + 1) }"#;
    let deploy = |cell, code: &str| admin(&world, cell, "PUT", "/admin/apps/bank", code);
    // The second cell's first tick waits, because that cell has no worker yet.
    deploy("ams", code);
    deploy("osl", r#"{"on":{"tick":"every 1s"}}"#);
    let ticks = world.rows("ams", "orders").len();
    eventually("the writer has run a tick of both cells", || ticks + 2 <= world.rows("osl", "orders").len());
    ended(0, &world.group("ams", &["switchover", "shop", "--to", "osl"]));
    let ticks = world.rows("osl", "orders").len();
    deploy("osl", code);
    eventually("the new writer runs the schedule", || ticks < world.rows("osl", "orders").len());
    let orders = world.rows("osl", "orders");
    assert!(orders.values().all(|count| count == "1"), "{orders:?}");
}
