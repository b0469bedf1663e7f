//! Ranges and partitions in handlers and triggers.

use super::*;
use crate::support::peers::{HOSTS, replicate};

/// A server with four cohorts, and a partitioned table `t` with an index and a unique index.
fn tenants(ground: &Ground) -> Peer {
    let peer = ground.start(HOSTS[0], None);
    replicate(std::slice::from_ref(&peer), 4);
    create(&peer, &["seen"]);
    peer.command(&["table", "create", "t", "--partition", "/", "--index", "n", "--unique", "mail"]);
    within(|| (["/t?by=n", "/t?by=mail"].map(|it| peer.get(it).status) == [200; 2]).then_some(()));
    for (key, n) in [("a/2", 2), ("a/4", 4), ("a/6", 6), ("b/1", 9)] {
        peer.put(&format!("/table/t?key={key}"), &json!({"n": n}).to_string());
    }
    peer
}

#[test]
fn a_write_conflicts_only_with_the_part_of_a_range_that_was_returned() {
    let ground = Ground::new();
    let peer = tenants(&ground);
    upload(&peer, "w", r#"{"on":{"f":[]},"workflows":["f"]}"#);
    let scan = json!({"scan": {"table": "t", "prefix": "a/", "limit": 2}});
    let query = json!({"query": {"table": "t", "index": "n", "to": 9, "reverse": true, "limit": 2}});
    let last = json!({"scan": {"table": "t", "prefix": "a/", "reverse": true, "limit": 2}});
    let tenant = json!({"query": {"table": "t", "index": "n", "prefix": "a/", "is": 7}});
    for (read, (key, value), conflicts) in [
        (last.clone(), ("a/5", json!({})), true),
        (last, ("a/3", json!({})), false),
        (tenant.clone(), ("a/7", json!({"n": 7})), true),
        (tenant, ("b/7", json!({"n": 7})), false),
        (scan.clone(), ("a/3", json!({})), true),
        (scan, ("a/5", json!({})), false),
        (json!({"scan": {"table": "t", "from": "a/7"}}), ("c/1", json!({})), true),
        (json!({"scan": {"table": "t", "phantoms": "allowed"}}), ("a/3", json!({})), false),
        (json!({"count": {"table": "t", "prefix": "a/"}}), ("a/9", json!({})), true),
        (json!({"count": {"table": "t", "prefix": "a/"}}), ("b/9", json!({})), false),
        (query.clone(), ("c/1", json!({"n": 5})), true),
        (query, ("c/1", json!({"n": 3})), false),
        (json!({"query": {"table": "t", "index": "mail", "is": "x"}}), ("c/1", json!({"mail": "x"})), true),
    ] {
        peer.ask("POST", "/w@f", ASYNC, "");
        let report = take_call(&peer);
        ok(report(json!({"step": "book"})));
        assert!(ok(report(read.clone()))["error"].is_null());
        peer.put(&format!("/table/t?key={key}"), &value.to_string());
        let write = json!([{"op": "put", "table": "seen", "key": "k", "value": 1}]);
        let response = ok(report(json!({"write": write, "done": {}})));
        assert_eq!(response["stop"] == true, conflicts, "{read} and {key}");
        // Put the workflow to sleep, because a final report would wait for the next call.
        let report = if conflicts { take_call(&peer) } else { report };
        ok(report(json!({"sleep": "1d"})));
        assert_eq!(peer.ask("DELETE", &format!("/table/t?key={key}"), &[], "").status, 200);
    }
}

#[test]
fn a_reverse_scan_and_a_query_with_a_prefix_see_the_handlers_own_writes() {
    let ground = Ground::new();
    let peer = tenants(&ground);
    let code = "export function f(_, db) {
        db.deleteRange('t', { from: 'a/4', to: 'a/5' })
        for (const key of ['a/5', 'b/5']) db.put('t', key, { n: 2 })
        const prefix = 'a/', keys = rows => rows.map(it => it.key).join(' ')
        const scans = [2, 9].map(limit => db.scan('t', { prefix, reverse: true, limit }))
        return [...scans, db.query('t', 'n', { prefix, is: 2 }), db.query('t', 'n', { prefix, from: 3 })].map(keys)
    }";
    upload(&peer, "a", code);
    assert_eq!(ok(post(&peer, "/a@f", json!(0))), json!(["a/6 a/5", "a/6 a/5 a/2", "a/2 a/5", "a/6"]));
}

#[test]
fn concurrent_calls_book_a_room_once() {
    let ground = Ground::new();
    let peer = tenants(&ground);
    let code = "export function book(prefix, db) {
        if (db.scan('t', { prefix, limit: 1 }).length > 0) throw refuse(409, 'taken')
        db.create('t', prefix + db.id('t'), {})
    }";
    upload(&peer, "hotel", code);
    let book = || {
        (0..8).filter(|room| post(&peer, "/hotel@book", json!(format!("room{room}/"))).status == 204).count()
    };
    let booked: usize = std::thread::scope(|scope| {
        [(); 4].map(|()| scope.spawn(book)).map(|it| it.join().unwrap()).iter().sum()
    });
    assert_eq!(booked, 8);
}

#[test]
fn a_handler_sees_its_deletion_of_a_range_and_a_trigger_hears_each_row_in_order() {
    let ground = Ground::new();
    let peer = tenants(&ground);
    let code = "export const table = 't', on = { hear: 'table t' }
        export function hear({ key, time, deleted }, db) {
          db.put('seen', key, [...db.get('seen', key) ?? [], [time, deleted ?? false]])
        }
        export function clear(range, db) {
          db.put('t', 'a/3', { n: 3 })
          db.deleteRange('t', range)
          db.create('t', 'a/4', { n: 1 })
          db.put('t', 'b/1', { n: 8 })
          const keys = rows => rows.map(it => it.key)
          return [db.get('t', 'a/2'), keys(db.scan('t')), keys(db.query('t', 'n')), db.count('t')]
        }";
    upload(&peer, "a", code);
    for (range, why) in [(json!({}), "whole table"), (json!({"prefix": null}), "must be a string")] {
        problem_saying(&post(&peer, "/a@clear", range), 500, "app-failed", why);
    }
    let left = json!(["a/4", "a/6", "b/1"]);
    let seen = ok(post(&peer, "/a@clear/a%2F2", json!({"prefix": "a/", "to": "a/5"})));
    assert_eq!(seen, json!([null, left, left, 3]));
    let deleted = peer.get("/table/t?key=a/4").number("value-txclock");
    let rewritten = peer.put("/table/t?key=a/2", "{}").number("value-txclock");
    becomes(&peer, "/table/seen?key=a/2", json!([[deleted, true], [rewritten, false]]));
    becomes(&peer, "/table/seen?key=a/4", json!([[deleted, false]]));
    assert_eq!(
        ["/table/t?key=a/3", "/table/seen?key=a/3", "/table/seen?key=a/6"].map(|it| peer.get(it).status),
        [404; 3]
    );

    let deleted = peer.ask("DELETE", "/t?prefix=a/6", &[], "").number("value-txclock");
    becomes(&peer, "/table/seen?key=a/6", json!([[deleted, true]]));
}

#[test]
fn a_failing_event_does_not_delay_the_other_rows_of_its_partition() {
    let ground = Ground::new();
    let peer = tenants(&ground);
    let code = "export const table = 't', on = { hear: 'table t' }
        export function hear({ key }, db) { if (key === 'a/2') throw Error('down'); db.put('seen', 'trigger', key) }
        export function job(_, db) { if (db.key === 'a/2') throw Error('down'); db.put('seen', 'job', db.key) }";
    upload(&peer, "a", code);
    for key in ["a%2F2", "a%2F4"] {
        peer.put(&format!("/table/t?key={key}"), "{}");
        assert_eq!(peer.ask("POST", &format!("/a@job/{key}"), ASYNC, "").status, 202);
    }
    ["/seen/trigger", "/seen/job"].into_iter().for_each(|row| becomes(&peer, row, json!("a/4")));
}
