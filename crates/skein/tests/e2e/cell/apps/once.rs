//! Tests that calls and events keep their identity and their values across deployments and
//! restores. `geo/apps.rs` covers replication groups.

use super::*;
use crate::cell::backups::{back_up, path, restored};

#[test]
fn a_retry_has_no_second_effect_whatever_a_deployment_does_to_the_table() {
    let ground = Ground::new();
    let peer = solo(&ground, &["t", "u"]);
    let deploy = |table: &str| {
        let code = "export function add(n, db) { const sum = (db.get('t', 'sum') ?? 0) + n
                                                 db.put('t', 'sum', sum); return sum }";
        upload(&peer, "bank", &format!("{table}\n{code}"));
    };
    let add = |id: u64| {
        let call = |id: String, more: &[(&str, &str)]| {
            ok(peer.ask("POST", "/bank@add/k", &[&[("Transaction-ID", &id[..])], more].concat(), "1"))
        };
        [call(id.to_string(), &[]), call(format!("f{id}"), &[("Prefer", "respond-async, wait=30")])]
    };
    let changes: [&dyn Fn(); 5] = [
        &|| deploy(""),
        &|| deploy("export const table = 't'"),
        &|| deploy("export const table = 'u'"),
        &|| drop(peer.command(&["app", "rollback", "bank"])),
        &|| {
            assert!(admin(&peer, "DELETE", "/admin/apps/bank", "").status < 300);
            deploy("");
        },
    ];
    for (newest, change) in (1..).zip(changes) {
        change();
        for id in 1..=newest {
            assert_eq!(add(id), [json!(2 * id - 1), json!(2 * id)], "call {id} after change {newest}");
        }
    }
    assert_eq!(ok(peer.get("/t/sum")), 10);
}

#[test]
fn events_keep_their_order_across_a_change_of_the_table() {
    let ground = Ground::new();
    let peer = solo(&ground, &["t"]);
    let send = |n: &str| assert_eq!(peer.ask("POST", "/q@job/k", ASYNC, n).status, 202);
    upload(&peer, "q", r#"{"on":{"job":[]}}"#);
    ["1", "2", "3"].into_iter().for_each(send);
    upload(&peer, "q", r#"{"table":"t","on":{"job":[]}}"#);
    send("4");
    let code = "export const table = 't'
                export function job(n, db) { db.put('t', 'seen', [...db.get('t', 'seen') ?? [], n]) }";
    upload(&peer, "q", code);
    let seen =
        within(|| Some(peer.get("/t/seen")).filter(|it| it.status == 200 && it.json()[3] != Value::Null));
    assert_eq!(seen.json(), json!([1, 2, 3, 4]));
}

#[test]
fn a_waiting_trigger_keeps_large_values_that_its_table_has_lost() {
    let ground = Ground::new();
    let (peer, target) = (solo(&ground, &["orders", "seen"]), path(&ground, "backups"));
    let code = "export const on = { first: 'table orders', second: 'table orders batch 5' }
        const note = (key, change, db) =>
            db.put('seen', key, [...db.get('seen', key) ?? [], change.value?.state ?? change.deleted ?? change])
        export function first(change, db) { note('first', change, db) }
        export function second(changes, db) { changes.forEach(change => note('second', change, db)) }";
    upload(&peer, "shop", code);
    ok(admin(&peer, "POST", "/admin/apps/shop/pause", ""));
    peer.put("/orders/1", &json!({"state": "created", "lines": "x".repeat(20_000)}).to_string());
    let merge = [("Content-Type", "application/merge-patch+json")];
    assert_eq!(peer.ask("PATCH", "/orders/1", &merge, r#"{"state":"paid"}"#).status, 200);
    assert_eq!(peer.ask("DELETE", "/orders/1", &[], "").status, 200);
    let new = restored(&ground, &target, back_up(&peer, &[&target]).1, &["--cohorts", "2"]);
    ok(admin(&new, "POST", "/admin/apps/shop/resume", ""));
    for row in ["/seen/first", "/seen/second"] {
        let seen = within(|| Some(new.get(row)).filter(|it| it.status == 200 && it.json()[2] != Value::Null));
        assert_eq!(seen.json(), json!(["created", "paid", true]));
    }
}
