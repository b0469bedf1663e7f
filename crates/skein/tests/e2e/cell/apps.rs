//! Apps on real servers with real workers.

mod deployments;
mod erasure;
mod examples;
mod faults;
mod hostile;
mod once;
mod queries;
mod ranges;
mod rights;
mod secrets;
mod waiting;
mod workflows;

use super::backups;
use crate::support::peers::{Ground, Peer};
use crate::support::shared::{problem, problem_saying, written};
use crate::support::wire::{Connection, Reply, ask, head};
use crate::support::within;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::time::Duration;

/// The handlers that most tests use.
const LAB: &str = include_str!("apps/lab.js");
const ASYNC: &[(&str, &str)] = &[("Prefer", "respond-async")];

fn solo(ground: &Ground, tables: &[&str]) -> Peer {
    let server = crate::support::Server::solo(&ground.path("solo"));
    let peer = Peer { host: "0x1", server };
    create(&peer, tables);
    peer
}

/// Starts a server for handlers that loop. Workers have a low priority, so on a busy machine the
/// default request timeout may expire before a handler has used its CPU time.
fn solo_with_long_timeout(ground: &Ground) -> Peer {
    backups::solo(&backups::path(ground, "solo"), &["--request-timeout", "50s"])
}

fn create(peer: &Peer, tables: &[&str]) {
    for table in tables {
        assert!(admin(peer, "PUT", &format!("/admin/tables/{table}"), "{}").status < 300);
    }
}

fn admin(peer: &Peer, method: &str, target: &str, body: &str) -> Reply {
    ask(&peer.server.admin, method, target, &[], body.as_bytes())
}

fn upload(peer: &Peer, app: &str, code: &str) -> Value {
    ok(admin(peer, "PUT", &format!("/admin/apps/{app}"), code))
}

fn ok(reply: Reply) -> Value {
    assert_eq!(reply.status, 200, "{reply:?}");
    reply.json()
}

fn post(peer: &Peer, target: &str, data: Value) -> Reply {
    peer.ask("POST", target, &[], &data.to_string())
}

/// Waits until a row has the given value.
#[track_caller]
fn becomes(peer: &Peer, row: &str, value: Value) {
    within(|| Some(peer.get(row)).filter(|reply| reply.status == 200 && reply.json() == value));
}

/// An external worker's attempt, which a test drives one report at a time.
fn take_call(peer: &Peer) -> impl Fn(Value) -> Reply + use<> {
    let call = admin(peer, "POST", "/admin/work/w", "").said("call").to_owned();
    let addr = peer.server.admin.clone();
    move |report| ask(&addr, "POST", "/admin/work/w", &[("Call", &call)], report.to_string().as_bytes())
}

fn workers(peer: &Peer) -> Vec<Pid> {
    let threads = std::fs::read_dir(format!("/proc/{}/task", peer.server.pid())).unwrap();
    let children =
        threads.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("children")).ok());
    children
        .collect::<String>()
        .split_whitespace()
        .filter_map(|pid| Pid::from_raw(pid.parse().ok()?))
        .collect()
}

fn kill_workers(peer: &Peer, signal: Signal) {
    for pid in workers(peer) {
        let _ = kill_process(pid, signal);
    }
}

fn lab(ground: &Ground) -> Peer {
    with_lab(solo(ground, &[]))
}

/// Deploys [`LAB`] with its tables.
fn with_lab(peer: Peer) -> Peer {
    create(&peer, &["t", "seen", "watched"]);
    upload(&peer, "lab", LAB);
    peer
}

#[test]
fn a_duplicate_names_its_index_and_the_past_of_a_swapped_name_is_gone() {
    let ground = Ground::new();
    let peer = solo(&ground, &[]);
    let schema = |text: &str| assert_eq!(admin(&peer, "PUT", "/admin/schema", text).status, 200);
    schema("table live { id: 1; }; table next { id: 2; };");
    let code = "export function join(key, db) { db.put('next', key, {name: 'ann'}) }
                export function look(_, db) { return db.get('live', 'a') ?? null }";
    upload(&peer, "club", code);
    ok(admin(&peer, "PUT", "/admin/tables/next", r#"{"unique":{"login":"/name"}}"#));
    within(|| (post(&peer, "/club@join", json!("a")).status < 300).then_some(()));
    assert_eq!(problem(&post(&peer, "/club@join", json!("b")), 409, "app-refused")["index"], "login");

    let before = peer.get("/live").number("read-txclock").to_string();
    let look = || peer.ask("GET", "/club@look", &[("Read-TxClock", &before)], "");
    assert!(look().status < 300);
    let text = admin(&peer, "GET", "/admin/schema", "").text().to_owned();
    schema(&text.replace("live", "old").replace("next", "live"));
    problem_saying(&look(), 410, "app-refused", "another table");
}

#[test]
fn calls_take_turns_repeat_safely_and_read_the_past() {
    let ground = Ground::new();
    let peer = lab(&ground);
    let add = |headers: &[(&str, &str)], n: &str| peer.ask("POST", "/lab@add/a", headers, n);
    let mut replies: Vec<u64> = std::thread::scope(|scope| {
        let client = || (0..10).map(|_| ok(add(&[], "1")).as_u64().unwrap()).collect::<Vec<_>>();
        let clients: Vec<_> = (0..16).map(|_| scope.spawn(client)).collect();
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    replies.sort();
    assert_eq!(replies, Vec::from_iter(1..=160));
    let before = peer.get("/t/a").number("value-txclock").to_string();
    let id = [("Transaction-ID", "17")];
    assert_eq!([ok(add(&id, "5")), ok(add(&id, "5")), ok(peer.get("/t/a"))], [165; 3]);
    problem(&add(&id, "6"), 422, "transaction-id-reused");
    problem_saying(&add(&[], "-999"), 402, "app-refused", "too little");
    assert_eq!(ok(peer.ask("GET", "/lab%40look/a?times=2", &[("Read-TxClock", &before)], "")), 320);
    problem_saying(&peer.get("/lab@add/a"), 400, "bad-request", "use POST");
    problem_saying(&post(&peer, "/lab@nosuch", json!(1)), 404, "app-not-found", "available handlers: add");
    problem(&post(&peer, "/nosuch@add", json!(1)), 404, "app-not-found");

    assert_eq!(ok(post(&peer, "/lab@list", json!({"phantoms": "allowed"}))), json!(["a", "own"]));
    assert_eq!(ok(post(&peer, "/lab@list", json!({}))), json!(["a", "own"]));
    problem_saying(&post(&peer, "/lab@twice", json!(1)), 409, "app-refused", "already exists");
}

/// The peer learns from a handler's first call what to prefetch for later calls.
#[test]
fn answers_that_come_with_a_call_are_those_that_its_questions_would_get() {
    let ground = Ground::new();
    let peer = solo(&ground, &["t", "u"]);
    let code = "export const table = 't'
        export function look(first, db) {
            if (first === 'put') db.put('t', db.key, 'own')
            if (first === 'delete') db.delete('t', db.key)
            const others = [db.get('u', db.key), db.get('t', 'other')]
            const ids = [db.id('u'), db.id('u')]
            return { others, own: db.get('t', db.key), ids }
        }";
    upload(&peer, "a", code);
    let mut ids = std::collections::BTreeSet::new();
    for (first, own) in [("", json!(0)), ("", json!(1)), ("put", json!("own")), ("delete", Value::Null)] {
        peer.put("/t/k", &(ids.len() / 2).to_string());
        let reply = ok(post(&peer, "/a@look/k", json!(first)));
        assert_eq!((&reply["own"], &reply["others"]), (&own, &json!([null, null])));
        ids.extend(reply["ids"].as_array().unwrap().iter().map(Value::to_string));
    }
    assert_eq!(ids.len(), 8);
    assert_eq!(ok(post(&peer, "/a@look/k", json!("")))["own"], Value::Null);
}

#[test]
fn an_upload_replaces_the_code_between_calls_or_changes_nothing() {
    let ground = Ground::new();
    let peer = solo(&ground, &["t"]);
    let code =
        |n: u32| format!("const n = {n}; export function v(_, db) {{ db.get('t', 'x'); return [n, {n}] }}");
    upload(&peer, "v", &code(1));
    std::thread::scope(|scope| {
        let client = || within(|| Some(ok(post(&peer, "/v@v", json!(0)))).filter(|it| *it != json!([1, 1])));
        let clients: Vec<_> = (0..4).map(|_| scope.spawn(client)).collect();
        assert_eq!(
            [upload(&peer, "v", &code(2))["version"].take(), upload(&peer, "v", &code(2))["version"].take()],
            [2; 2]
        );
        clients.into_iter().for_each(|client| assert_eq!(client.join().unwrap(), json!([2, 2])));
    });
    for (code, says) in [
        ("export function v( {", "v.js:1:"),
        ("export const on = {v: 'table no'}; export function v() {}", "no table no"),
    ] {
        problem_saying(&admin(&peer, "PUT", "/admin/apps/v", code), 400, "invalid-app", says);
    }
    assert_eq!(ok(post(&peer, "/v@v", json!(0))), json!([2, 2]));
    assert_eq!(ok(admin(&peer, "POST", "/admin/apps/v/rollback", ""))["version"], 3);
    assert_eq!(ok(post(&peer, "/v@v", json!(0))), json!([1, 1]));
    ok(admin(&peer, "DELETE", "/admin/apps/v", ""));
    problem(&post(&peer, "/v@v", json!(0)), 404, "app-not-found");
}

#[test]
fn events_wait_for_their_time_and_runs_gather_or_drop_them() {
    let ground = Ground::new();
    let peer = lab(&ground);
    let location = |reply: Reply| {
        assert_eq!(reply.status, 202, "{reply:?}");
        reply.said("location").to_owned()
    };
    let soon = location(post(&peer, "/lab@add/soon?in=5s", json!(7)));
    let never = location(post(&peer, "/lab@add/never?in=5s", json!(7)));
    assert_eq!(
        [peer.get(&soon).status, peer.get("/t/soon").status, peer.ask("DELETE", &never, &[], "").status],
        [202, 404, 204]
    );
    assert_eq!(ok(peer.get(&format!("{soon}&wait=30"))), 7);
    problem_saying(&peer.get(&never), 500, "run-failed", "cancelled");
    assert_eq!(ok(peer.ask("POST", "/lab@add/b", &[("Prefer", "respond-async, wait=30")], "2")), 2);
    assert_eq!(ok(post(&peer, "/lab@fan", json!(40))), Value::from_iter(0..40));
    assert_eq!(peer.ask("POST", "/lab@fan", &[("Accept", "application/x-ndjson")], "2").text(), "0\n1\n");
    assert_eq!(ok(post(&peer, "/lab@chain", json!(5))), 5);
    assert_eq!(ok(post(&peer, "/lab@steps/s", json!(10))), 10);
    assert_eq!(ok(post(&peer, "/lab@early/e", json!(0))), "soon");
    becomes(&peer, "/t/e", json!("late"));
    assert_eq!(peer.get("/t/never").status, 404);

    upload(&peer, "q", r#"{"on":{"job":[]},"limits":{"waitingEvents":3}}"#);
    let full = within(|| Some(peer.ask("POST", "/q@job", ASYNC, "1")).filter(|reply| reply.status != 202));
    problem(&full, 503, "queue-full");
    assert!(3 <= ok(peer.get("/q@"))["handlers"]["job"]["waiting"].as_u64().unwrap());
}

#[test]
fn triggers_hear_each_version_in_order_and_schedules_tick() {
    let ground = Ground::new();
    let peer = solo(&ground, &["t", "seen", "watched"]);
    peer.put("/watched/old", "0");
    upload(&peer, "lab", LAB);
    let lists = "export const on = { all: 'table watched batch 50', tick: 'every 1s' }
        export function all(changes, db) { db.put('t', 'n', (db.get('t', 'n') ?? 0) + changes.length) }
        export function tick(tick, db) { db.create('t', `tick ${tick.time}`, 1) }";
    upload(&peer, "lists", lists);
    (1..=30).for_each(|n| drop(peer.put("/watched/a", &n.to_string())));
    written(&peer.ask("DELETE", "/watched/a", &[], ""));
    written(&peer.ask("PUT", "/watched/brief", &[("Expires-In", "1")], "1"));
    peer.put("/watched/large", &json!("x".repeat(100_000)).to_string());
    becomes(&peer, "/seen/a", Value::from_iter((1..=30).map(Value::from).chain([json!("deleted")])));
    becomes(&peer, "/seen/brief", json!([1, "expired"]));
    becomes(&peer, "/seen/large", json!([100_000]));
    becomes(&peer, "/t/n", json!(34));
    assert_eq!(peer.get("/seen/old").status, 404);
    ok(admin(&peer, "POST", "/admin/apps/lab/replay?handler=hear", ""));
    becomes(&peer, "/seen/old", json!([0]));
    within(|| (2 <= peer.get("/t?prefix=tick&count").json()["count"].as_u64()?).then_some(()));
}

#[test]
fn a_unique_index_refuses_only_the_calls_and_events_that_break_it() {
    let ground = Ground::new();
    let peer = solo(&ground, &["wishes"]);
    peer.command(&["table", "create", "users", "--unique", "mail"]);
    let code = "export const on = { hear: 'table wishes' }
        export function add({ id, mail }, db) { db.put('users', id, { mail }); return id }
        export function hear(change, db) { db.put('users', 'wish', { mail: change.value }) }";
    upload(&peer, "u", code);
    let add = |id: usize| post(&peer, "/u@add/same", json!({"id": id.to_string(), "mail": id % 8})).status;
    let mut statuses = std::thread::scope(|scope| {
        std::array::from_fn::<_, 16, _>(|id| scope.spawn(move || add(id)))
            .map(|client| client.join().unwrap())
    });
    statuses.sort();
    assert_eq!(statuses[..], [[200; 8], [409; 8]].concat());
    let later = peer.ask("POST", "/u@add", &[("Prefer", "respond-async, wait=30")], r#"{"id":"x","mail":1}"#);
    problem_saying(&later, 409, "app-refused", "unique");
    peer.put("/wishes/a", "1");
    peer.put("/wishes/a", "9");
    becomes(&peer, "/users/wish", json!({"mail": 9}));
    assert!(admin(&peer, "GET", "/admin/apps/u/dead", "").text().contains("unique"));
}

#[test]
fn a_later_call_does_not_hide_a_duplicate_and_the_refusal_is_repeated() {
    let ground = Ground::new();
    let peer = solo(&ground, &[]);
    peer.command(&["table", "create", "users", "--unique", "mail"]);
    upload(&peer, "u", "export function set(mail, db) { db.put('users', db.key, { mail }) }");
    peer.put("/users/alice", r#"{"mail":0}"#);
    let client = |number: u32| {
        for mail in (1..30).map(|round| if (round + number).is_multiple_of(2) { 0 } else { round }) {
            assert_eq!(post(&peer, "/u@set/bob", json!(mail)).status == 409, mail == 0);
        }
    };
    std::thread::scope(|scope| (0..6).for_each(|number| drop(scope.spawn(move || client(number)))));
    let take = |id| peer.ask("POST", "/u@set/carl", &[("Transaction-ID", id)], "0");
    problem_saying(&take("1"), 409, "app-refused", "unique");
    written(&peer.ask("DELETE", "/users/alice", &[], ""));
    problem_saying(&take("1"), 409, "app-refused", "unique");
    assert!(take("2").status < 300);
}

#[test]
fn a_trigger_hears_the_size_of_a_large_value_and_a_handler_cannot_read_it() {
    let ground = Ground::new();
    let peer = solo(&ground, &["films", "sizes"]);
    let code = "export const on = { hear: 'table films' }
        export function hear({ key, size }, db) { db.put('sizes', key, size) }
        export function read(_, db) { db.get('films', db.key) }";
    upload(&peer, "f", code);
    let (film, headers) = (vec![0; 17 << 20], [("Content-Type", "video/mp4")]);
    written(&within(|| {
        Some(ask(&peer.server.http, "PUT", "/films/dune", &headers, &film)).filter(|it| it.status != 503)
    }));
    becomes(&peer, "/sizes/dune", json!(film.len()));
    problem_saying(&post(&peer, "/f@read/dune", json!(0)), 413, "too-large", "handlers can read at most");
}

/// There are far fewer workers than workflows, so a waiting workflow must not occupy a worker.
#[test]
fn two_hundred_workflows_wait_for_others_without_a_worker() {
    let ground = Ground::new();
    let peer = lab(&ground);
    let run = peer.ask("POST", "/lab@crowd", ASYNC, "200");
    let ended = || Some(peer.get(&format!("{}&wait=20", run.said("location")))).filter(|it| it.status != 202);
    assert_eq!(ok(within(ended)), json!(vec![1; 200]));
}

#[test]
fn a_retry_neither_runs_again_after_a_rename_nor_ignores_a_new_delay() {
    let ground = Ground::new();
    let peer = solo(&ground, &["t", "old"]);
    let code = "export const table = 'old'
        export function count(_, db) { db.put('t', 'n', (db.get('t', 'n') ?? 0) + 1) }";
    upload(&peer, "a", code);
    let call = |id, query| peer.ask("POST", &format!("/a@count/k{query}"), &[("Transaction-ID", id)], "");
    assert_eq!(call("1", "").status, 204);
    peer.command(&["table", "rename", "old", "new"]);
    assert_eq!(call("1", "").status, 204);
    peer.command(&["table", "create", "old"]);
    upload(&peer, "a", code);
    assert_eq!(call("1", "").status, 204);
    upload(&peer, "a", &code.replace("old", "new"));
    assert_eq!((call("1", "").status, ok(peer.get("/t/n"))), (204, json!(1)));
    assert_eq!(["?in=1d", "?in=24h", "?in=1s"].map(|query| call("2", query).status), [202, 202, 422]);
}

#[test]
fn events_with_one_key_keep_their_order_when_the_table_is_renamed() {
    let ground = Ground::new();
    let peer = solo(&ground, &["t", "old"]);
    let code = "export const table = 'old'
        export function send(n, db) { db.emit('append', n, { key: 'k' }); db.put('t', 'sent', n) }
        export function append(n, db) {
            if (n === 1 && !db.get('t', 'open')) throw new Error('not yet')
            db.put('t', 'all', [...db.get('t', 'all') ?? [], n])
        }";
    upload(&peer, "a", code);
    let send = |n: u8| {
        assert_eq!(peer.ask("POST", "/a@send", &[("Prefer", "respond-async")], &n.to_string()).status, 202);
        becomes(&peer, "/t/sent", json!(n));
    };
    send(1);
    send(2);
    peer.command(&["table", "rename", "old", "new"]);
    send(3);
    peer.put("/t/open", "true");
    becomes(&peer, "/t/all", json!([1, 2, 3]));
}

#[test]
fn a_handler_cannot_store_a_value_that_json_would_change() {
    let ground = Ground::new();
    let peer = solo(&ground, &["t"]);
    peer.put("/t/big", r#"{"id":9007199254740993}"#);
    let put = |arguments| {
        upload(&peer, "a", &format!("export function put(_, db) {{ db.put('t', 'k', {arguments}) }}"));
        post(&peer, "/a@put", json!(0))
    };
    for (arguments, error) in [
        ("5 - undefined", "NaN has no JSON form"),
        ("{ tags: new Set([1]) }", "a Set in the field"),
        ("[Promise.resolve(1)]", "a Promise"),
        ("Number(db.get('t', 'big').id)", "may have been rounded"),
        ("2 ** 60, { contentType: 'application/json' }", "may have been rounded"),
        ("1, new Date()", "unknown option"),
    ] {
        problem_saying(&put(arguments), 500, "app-failed", error);
    }
    assert_eq!(peer.get("/t/k").status, 404);
    assert_eq!(put("[null, {}, 2 ** 53 - 1, 1e300, ':12345678901234567890']").status, 204);
    assert_eq!(put("db.get('t', 'big')").status, 204);
    assert_eq!(ok(peer.get("/t/k")), json!({"id": 9_007_199_254_740_993_u64}));
    let generator = admin(&peer, "PUT", "/admin/apps/a", "export function* f() {}");
    problem_saying(&generator, 400, "invalid-app", "generator");
}

#[test]
fn a_run_ends_after_its_client_has_left() {
    let ground = Ground::new();
    let peer = lab(&ground);
    let id = [("Transaction-ID", "24")];
    let mut client = Connection::try_open(&peer.server.http, Duration::from_secs(30)).unwrap();
    client.send(&[&head("POST", "/lab@steps/k", &id, b"9")[..], b"9"].concat()).unwrap();
    within(|| (peer.get("/t/k").status == 200).then_some(()));
    drop(client);
    becomes(&peer, "/t/k", json!(9));
    assert_eq!(ok(peer.ask("POST", "/lab@steps/k", &id, "9")), 9);
}
