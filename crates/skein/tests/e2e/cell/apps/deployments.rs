//! Tests of app behaviour across deployments, pauses, restores and rewinds.

use super::*;
use crate::cell::backups::{self, back_up, ends, path};

/// A workflow that writes the row `first`, and ends once the row `go` exists.
fn order(first: &str, end: &str) -> String {
    format!(
        "export async function order(_, flow) {{
           await flow.transaction(db => db.put('t', '{first}', 1))
           while (!await flow.transaction('go', db => db.get('t', 'go'))) await flow.sleep('300ms')
           {end}
         }}"
    )
}

fn logs(peer: &Peer, text: &str) -> usize {
    admin(peer, "GET", "/admin/apps/shop/log", "").text().matches(text).count()
}

#[test]
fn a_workflow_keeps_its_code_after_the_catalog_has_dropped_the_version() {
    let ground = Ground::new();
    let peer = solo(&ground, &["t"]);
    upload(&peer, "shop", &order("reserved", "return 'old'"));
    let run = peer.ask("POST", "/shop@order", ASYNC, "").said("location").to_owned();
    becomes(&peer, "/t/reserved", json!(1));
    (0..11).for_each(|number| _ = upload(&peer, "shop", &order("charged", &format!("return {number}"))));
    let warnings = upload(&peer, "shop", "export function other() {}")["warnings"].to_string();
    assert!(warnings.contains("order has 1 waiting event"), "{warnings}");
    peer.server.kill();
    let peer = solo(&ground, &[]);
    peer.put("/t/go", "1");
    becomes(&peer, &run, json!("old"));
}

#[test]
fn a_deployment_during_the_first_request_of_a_workflow_does_not_change_its_code() {
    let (ground, bank) = (Ground::new(), std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let (peer, addr) = (solo(&ground, &[]), bank.local_addr().unwrap());
    let code = |result: &str| {
        format!(
            "export const allow = {{ fetch: ['{addr}'] }}
             export async function pay(_, flow) {{
               await flow.step('pay', () => flow.fetch('https://{addr}/').catch(() => 0))
               return '{result}'
             }}"
        )
    };
    upload(&peer, "shop", &code("old"));
    let run = peer.ask("POST", "/shop@pay", ASYNC, "").said("location").to_owned();
    bank.set_nonblocking(true).unwrap();
    let request = within(|| bank.accept().ok());
    upload(&peer, "shop", &code("new"));
    drop((request, bank));
    becomes(&peer, &run, json!("old"));
}

#[test]
fn a_workflow_that_is_retried_on_code_with_other_steps_fails_loudly() {
    let ground = Ground::new();
    let peer = solo(&ground, &["t"]);
    let ship = "await flow.transaction(db => db.put('t', 'shipped', 1))";
    upload(&peer, "shop", &order("reserved", "refuse(409, 'a bug')"));
    peer.put("/t/go", "1");
    peer.ask("POST", "/shop@order", &[("Prefer", "respond-async, return=minimal")], "");
    within(|| (0 < logs(&peer, "an event became a dead letter")).then_some(()));
    upload(&peer, "shop", &order("charged", ship));
    ok(admin(&peer, "POST", "/admin/apps/shop/dead", ""));
    within(|| (0 < logs(&peer, "its code has changed")).then_some(()));
    assert_eq!(peer.get("/t/shipped").status, 404);
    upload(&peer, "shop", "export async function order() {}");
    within(|| (0 < logs(&peer, "reached its end")).then_some(()));
    upload(&peer, "shop", &order("reserved", ship));
    becomes(&peer, "/t/shipped", json!(1));
}

#[test]
fn a_deployment_retries_failed_events_at_once() {
    let ground = Ground::new();
    let peer = solo(&ground, &["t"]);
    upload(&peer, "shop", "export function ship() { throw 'bug' }");
    peer.ask("POST", "/shop@ship", ASYNC, "");
    // Make the event fail six times. Its retry delay then exceeds the test's timeout, so only a
    // deployment can trigger a retry in time.
    for number in 0..6 {
        if logs(&peer, "bug") < 6 {
            upload(&peer, "shop", &format!("export function ship() {{ throw 'bug {number}' }}"));
            within(|| (0 < logs(&peer, &format!("bug {number}"))).then_some(()));
        }
    }
    upload(&peer, "shop", "export function ship(_, db) { db.put('t', 'shipped', 1) }");
    becomes(&peer, "/t/shipped", json!(1));
}

const SHIPS: &str = "export const on = { ship: 'table orders' }
    export function ship(change, db) { db.put('t', change.key, [...db.get('t', change.key) ?? [], change.value ?? null]) }";

#[test]
fn a_restored_app_is_paused_until_it_is_resumed() {
    let ground = Ground::new();
    let (old, target, dir) =
        (solo(&ground, &["t", "orders"]), path(&ground, "backups"), path(&ground, "new"));
    upload(&old, "shop", SHIPS);
    back_up(&old, &[&target]);
    assert!(ends(0, &["restore", &target, &dir]).contains("skein app resume shop"));
    let new = backups::solo(&dir, &[]);
    new.put("/orders/a", "1");
    problem(&post(&new, "/shop@ship", json!({})), 503, "app-paused");
    new.server.raises("app-stalled");
    within(|| (1.0 < ok(new.get("/shop@"))["handlers"]["ship"]["oldestSeconds"].as_f64()?).then_some(()));
    assert_eq!(new.get("/t/a").status, 404);
    new.command(&["app", "resume", "shop"]);
    becomes(&new, "/t/a", json!([1]));
    new.server.clears("app-stalled");
}

#[test]
fn rewind_and_replace_show_their_changes_and_fire_triggers_only_when_told_to() {
    for is_rewind in [true, false] {
        let ground = Ground::new();
        let (peer, target) = (solo(&ground, &["t", "orders"]), path(&ground, "backups"));
        ["/orders/a", "/orders/b", "/orders/c"].iter().for_each(|row| _ = peer.put(row, "1"));
        let at = back_up(&peer, &[&target]).1.to_string();
        peer.ask("DELETE", "/orders/b", &[], "");
        ["/orders/a", "/orders/d", "/orders/e"].iter().for_each(|row| _ = peer.put(row, "2"));
        upload(&peer, "shop", SHIPS);
        let command: &[&str] = if is_rewind {
            &["rewind", "orders", "--at", &at]
        } else {
            &["restore", &target, "--replace", "--table", "orders"]
        };
        let undo =
            |code, flags: &[&str]| ends(code, &[command, flags, &["--url", &peer.server.admin]].concat());
        let plan = "1 created, 1 changed, 2 deleted; triggers that fire for each row: shop@ship";
        assert!(undo(0, &["--dry-run"]).contains(plan) && undo(2, &[]).contains(plan));
        assert_eq!(peer.get("/orders/a").text(), "2");
        undo(0, &["--skip-triggers"]);
        assert_eq!(peer.get("/orders/a").text(), "1");
        peer.put("/orders/a", "3");
        undo(0, &["--yes"]);
        becomes(&peer, "/t/a", json!([3, 1]));
    }
}

#[test]
fn an_app_cannot_import_the_prelude() {
    let ground = Ground::new();
    let peer = solo(&ground, &[]);
    for name in ["<skein>", "./<skein>", "././<skein>", ".//<skein>", "../<skein>"] {
        let code = format!("import * as own from '{name}'; export function f() {{}}");
        assert_eq!(admin(&peer, "PUT", "/admin/apps/a", &code).status, 400, "{name}");
    }
}
