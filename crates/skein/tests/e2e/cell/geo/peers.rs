//! Tests of a three-peer cell in a replication group.

use super::commands::has;
use super::damage::lose_row_of_replica;
use super::world::{SCHEMA, ended, eventually};
use crate::support::peers::{CELL, Ground, HOSTS, Peer, THIRD, replicate, start_all};
use crate::support::start::own_loopback;
use crate::support::{Server, Stop, get, http, run, within};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Starts a peer with the given data, admin and peer addresses.
fn start(ground: &Ground, host: &'static str, hail: Option<&Peer>, [data, admin, peer]: [&str; 3]) -> Peer {
    ground.start_with(host, hail, &["--http-addr", data, "--admin-addr", admin, "--peer-addr", peer])
}

/// Stops a peer using the given method, and restarts it at the same addresses.
fn restart(ground: &Ground, peers: &mut Vec<Peer>, position: usize, end: impl FnOnce(Server)) {
    let Peer { host, server } = peers.remove(position);
    let addrs = [&server.http, &server.admin, &server.peer].map(String::clone);
    end(server);
    peers.insert(position, start(ground, host, peers.first(), addrs.each_ref().map(String::as_str)));
}

/// The number of rows that replication links have applied on this peer since the peer started.
fn applied(peer: &Peer) -> u64 {
    let metrics = get(&peer.server.admin, "/metrics").body;
    let line = metrics.lines().find(|line| line.starts_with("skein_group_rows_applied_total"));
    line.map_or(0, |line| line.rsplit(' ').next().unwrap().parse().unwrap())
}

/// Scans the orders table and returns its keys and values.
fn scan(server: &Server, query: &str) -> Vec<(Value, Value)> {
    let response =
        within(|| Some(get(&server.http, &format!("/orders{query}"))).filter(|it| it.status == 200));
    let rows: Vec<Value> = serde_json::from_str(&response.body).unwrap();
    rows.into_iter().map(|mut row| (row["key"].take(), row["value"].take())).collect()
}

/// Set `GROUP_KILLS=100` for a longer run.
#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn kills_of_the_peer_that_runs_the_link_repeat_no_version_and_a_check_finds_a_damaged_replica() {
    let kills = std::env::var("GROUP_KILLS").map_or(5, |kills| kills.parse().unwrap());
    let (ground, any) = (Ground::new(), format!("{}:0", own_loopback()));
    let ams = Server::start(&["--solo", "--init", "--cell", "0xA1"], &ground.path("ams"));
    let mut peers = start_all(&HOSTS, |host, hail| start(&ground, host, hail, [&any; 3]));
    replicate(&peers, 2);
    let at: Vec<String> = peers.iter().map(|peer| peer.server.url()).collect();
    let document = json!({
        "cells": {"ams": {"cell": "0xA1", "at": [ams.url()]}, "osl": {"cell": CELL, "at": at}},
        "tables": [{"table": "orders", "writer": "ams"}],
    });
    for server in [&ams, &peers[0].server] {
        for (path, body) in [("/admin/schema", SCHEMA), ("/admin/groups/shop", &document.to_string())] {
            within(|| (http(&server.admin, "PUT", path, &[], body).status == 200).then_some(()));
        }
    }
    assert_eq!(scan(&peers[0].server, ""), []);

    let stop = AtomicBool::new(false);
    let write = |batch: usize| {
        let op = |n| json!({"table": "orders", "op": "create", "key": format!("{batch}-{n}"), "value": n});
        let ops = json!((0..10).map(op).collect::<Vec<_>>()).to_string();
        assert_eq!(http(&ams.http, "POST", "/batch-write", &[], &ops).status, 200);
        std::thread::sleep(Duration::from_millis(50));
    };
    let rows = std::thread::scope(|scope| {
        let writer = scope.spawn(|| (0..).take_while(|_| !stop.load(Ordering::Relaxed)).map(write).count());
        let (stop, mut seen) = (Stop(&stop), 0);
        for _ in 0..kills {
            // The link has just started applying the backlog that built up while it was down.
            let before: Vec<u64> = peers.iter().map(applied).collect();
            let runner = within(|| (0..3).find(|at| before[*at] < applied(&peers[*at])));
            restart(&ground, &mut peers, runner, Server::kill);
            let response = get(&peers[(runner + 1) % 3].server.http, "/orders?count");
            if let Some(rows) = serde_json::from_str::<Value>(&response.body).unwrap()["count"].as_u64() {
                assert!(seen <= rows && rows % 10 == 0, "{rows} rows after {seen}");
                seen = rows;
            }
        }
        drop(stop);
        10 * writer.join().unwrap()
    });
    let written = scan(&ams, "");
    eventually("the cells are equal", || scan(&peers[0].server, "") == written);
    assert_eq!((written.len(), scan(&peers[0].server, "?pick=between").len()), (rows, rows));

    let check = |peers: &[Peer]| {
        let urls: Vec<String> = peers.iter().map(|peer| peer.server.admin_url()).collect();
        run(&["group", "check", "shop", "--inside", "--url", &urls.join(",")])
    };
    has(&ended(0, &check(&peers)), &["equal: ", " rows in 6 replicas"]);
    has(&ended(1, &check(&peers[..2])), &["incomplete", &format!("the replicas on {THIRD} were not read;")]);
    restart(&ground, &mut peers, 2, |server| {
        server.stop();
        lose_row_of_replica(&ground.dir(THIRD), "0-0");
    });
    let report = ended(1, &check(&peers));
    has(&report, &["orders  differs in cohort ", &format!(" rows on {THIRD}; "), "different: "]);
    assert_eq!(report.lines().count(), 2, "{report}");
}
