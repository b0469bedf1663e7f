//! Tests that only an app's handlers see its secrets.

use super::*;
use crate::cell::backups::{self, back_up, ends, path};
use crate::support::{run_with_input, said};

const SECRET: &str = "sk_live_4eC39HqLyjWDarjt";
const CODE: &str = "
    export function size(_, db) { return db.secret('KEY').length }
    export function leak(_, db) { console.log({ key: db.secret('KEY') }); throw new Error(`bad ${db.secret('KEY')}`) }
    export async function quote(_, flow) { await flow.sleep(flow.secret('KEY')) }
    export async function long(_, flow) { await flow.sleep('x'.repeat(1985) + flow.secret('KEY')) }
    export async function echo(text, flow) { await flow.step('echo', () => text) }
    export async function keep(_, flow) { await flow.step('read', () => flow.secret('KEY')) }";

fn set(peer: &Peer, value: &str) {
    let words = ["app", "secret", "set", "shop", "KEY", "--url", &peer.server.admin];
    let output = run_with_input(&words, format!("{value}\n").as_bytes());
    assert!(output.status.success(), "{}", said(&output));
}

#[test]
fn a_secret_appears_in_no_log_error_step_or_backup() {
    let ground = Ground::new();
    let peer = solo(&ground, &[]);
    let is_missing =
        |peer, target| problem_saying(&post(peer, target, json!(0)), 500, "app-failed", "secret set");
    upload(&peer, "shop", CODE);
    upload(&peer, "other", CODE);
    problem(&admin(&peer, "PUT", "/admin/apps/shop/secrets?name=KEY", "short"), 400, "bad-request");
    let misplaced = run_with_input(&["app", "secret", "set", "shop", "KEY", SECRET], b"");
    assert!(said(&misplaced).contains("standard input") && !said(&misplaced).contains(SECRET));
    set(&peer, SECRET);
    upload(&peer, "shop", &format!("{CODE};"));
    assert_eq!(ok(post(&peer, "/shop@size", json!(0))), SECRET.len());
    is_missing(&peer, "/other@size");

    problem_saying(&post(&peer, "/shop@leak", json!(0)), 500, "app-failed", "bad [secret]");
    problem_saying(&post(&peer, "/shop@keep", json!(0)), 500, "run-failed", "contains a secret");
    problem_saying(&post(&peer, "/shop@echo", json!(SECRET)), 500, "run-failed", "contains a secret");
    problem_saying(&post(&peer, "/shop@quote", json!(0)), 500, "app-failed", "[secret]");
    // The error is truncated within the secret.
    problem_saying(&post(&peer, "/shop@long", json!(0)), 500, "app-failed", "x[secret]…");
    peer.ask("POST", "/shop@leak", ASYNC, "0");
    within(|| peer.command(&["app", "events", "shop"]).contains("bad [secret]").then_some(()));
    for route in ["", "/log", "/dead", "/events", "/runs"] {
        assert!(
            !ok(admin(&peer, "GET", &format!("/admin/apps/shop{route}"), "")).to_string().contains(SECRET)
        );
    }
    assert!(!peer.server.complaints().contains(SECRET));

    let (target, dir) = (path(&ground, "backups"), path(&ground, "new"));
    back_up(&peer, &[&target]);
    ends(0, &["restore", &target, &dir]);
    let new = backups::solo(&dir, &[]);
    assert!(new.command(&["app", "resume", "shop"]).contains("skein app secret set shop KEY"));
    is_missing(&new, "/shop@size");
    set(&new, "12345678");
    assert_eq!(ok(post(&new, "/shop@size", json!(0))), 8);
    new.command(&["app", "secret", "remove", "shop", "KEY"]);
    is_missing(&new, "/shop@size");
}
