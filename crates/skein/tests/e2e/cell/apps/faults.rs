//! Tests of apps under process kills, cohort splits and restores from backup.

use super::*;
use crate::cell::backups::{back_up, path, restored};
use crate::cell::tables::take_leader;
use crate::support::peers::replicate;
use skein_testkit::assert_latency;
use std::sync::RwLock;
use std::time::Instant;

/// The number of events that
/// [`each_event_counts_once_while_workers_leaders_and_all_peers_are_killed`] has in flight, in runs
/// of at most 10,000. Override with `SKEIN_TEST_EVENTS`.
const EVENTS: u64 = 600;

/// Retries a call with the same ID, on any peer, until its outcome is known.
fn insist(addrs: &RwLock<Vec<String>>, target: &str, id: u64, data: &str) -> Reply {
    let mut turn = id as usize;
    within(|| {
        turn += 1;
        let addr = addrs.read().map(|addrs| addrs[turn % addrs.len()].clone()).unwrap();
        let mut connection = Connection::try_open(&addr, Duration::from_secs(30)).ok()?;
        let head = head("POST", target, &[("Transaction-ID", &format!("{id:x}"))], data.as_bytes());
        connection.send(&[&head, data.as_bytes()].concat()).ok()?;
        connection.reply_to("POST").filter(|reply| reply.whole && !matches!(reply.status, 503 | 504))
    })
}

#[test]
#[ignore = "uses much CPU time; .ci/long includes it"]
fn each_event_counts_once_while_workers_leaders_and_all_peers_are_killed() {
    let events = std::env::var("SKEIN_TEST_EVENTS").map_or(EVENTS, |it| it.parse().unwrap());
    let ground = Ground::new();
    let mut peers = Vec::from(ground.cell_of_three(&[]));
    create(&peers[0], &["t", "seen", "watched"]);
    let code = LAB.replace(
        "db.create(\"seen\", at, 1)",
        "db.put(\"seen\", at, (db.get(\"seen\", at) ?? 0) + 1); return db.get(\"seen\", at)",
    );
    upload(&peers[1], "lab", &code.replace("db.emit(\"note\", at)", "db.emit(\"note\", `${db.key}-${at}`)"));
    // A follower's clock runs seconds ahead of the wall clock, which must not delay its events.
    for peer in &peers {
        let took = |began: Instant| (ok(post(peer, "/lab@fan", json!(1))), began.elapsed()).1;
        assert_latency((0..5).map(|_| took(Instant::now())).min().unwrap(), Duration::from_millis(1500));
    }
    let addrs = RwLock::new(peers.iter().map(|peer| peer.server.http.clone()).collect());
    let get = |peer: &Peer, target: &str| {
        within(|| Some(peer.get(target)).filter(|reply| !matches!(reply.status, 202 | 503 | 504)))
    };
    let begin = |target: &str, id, data: &str| {
        insist(&addrs, &format!("{target}?in=0s"), id, data).said("location").to_owned()
    };
    let floods: Vec<_> = (0..events.div_ceil(10_000))
        .map(|n| begin(&format!("/lab@flood/{n}"), 9000 + n, &events.min(10_000).to_string()))
        .collect();
    let (steps, fan) = (begin("/lab@steps/s", 8001, "30"), begin("/lab@fan", 8002, "100"));
    let mut sums: Vec<u64> = std::thread::scope(|scope| {
        // Each call is sent by two clients, each to a different peer.
        let addrs = &addrs;
        let client = move |client: u64| {
            (0..40).map(move |n| {
                ok(insist(addrs, "/lab@add/a", client / 2 * 100 + n + 1, "1")).as_u64().unwrap()
            })
        };
        let clients: Vec<_> =
            (0..6).map(|number| scope.spawn(move || client(number).collect::<Vec<_>>())).collect();
        let mut version = 0;
        let mut write = |peers: &[Peer]| {
            *addrs.write().unwrap() = peers.iter().map(|peer| peer.server.http.clone()).collect();
            version += 1;
            let put = || {
                peers[0].ask(
                    "PUT",
                    "/watched/w",
                    &[("Transaction-ID", &version.to_string())],
                    &version.to_string(),
                )
            };
            within(|| (put().status == 200).then_some(()));
        };
        write(&peers);
        peers.iter().for_each(|peer| kill_workers(peer, Signal::KILL));
        let leader = take_leader(&mut peers);
        leader.server.kill();
        write(&peers);
        peers.push(ground.start(leader.host, Some(&peers[0])));
        write(&peers);
        replicate(&peers, 4);
        write(&peers);
        let hosts: Vec<_> = peers.drain(..).map(|peer| (peer.host, peer.server.kill()).0).collect();
        for host in hosts {
            peers.push(ground.start(host, peers.first()));
        }
        write(&peers);
        let answers: Vec<_> = clients.into_iter().map(|client| client.join().unwrap()).collect();
        assert!(answers.chunks(2).all(|both| both[0] == both[1]));
        answers.into_iter().step_by(2).flatten().collect()
    });
    sums.sort();
    assert_eq!(sums, Vec::from_iter(1..=120));
    for run in floods {
        assert_eq!(
            ok(get(&peers[0], &format!("{run}&wait=50"))),
            Value::from(vec![1; events.min(10_000) as usize])
        );
    }
    assert_eq!(ok(get(&peers[1], "/seen?prefix=0-&count"))["count"], events.min(10_000));
    assert_eq!([ok(get(&peers[2], &steps)), ok(get(&peers[2], &fan))], [json!(30), Value::from_iter(0..100)]);
    becomes(&peers[0], "/seen/w", json!([1, 2, 3, 4, 5]));
}

#[test]
fn a_restored_cell_has_the_apps_their_triggers_and_their_waiting_events() {
    let ground = Ground::new();
    let (peer, target) = (lab(&ground), path(&ground, "backups"));
    upload(&peer, "q", r#"{"on":{"job":[]}}"#);
    back_up(&peer, &[&target]);
    assert_eq!(peer.ask("POST", "/q@job", ASYNC, "42").status, 202);
    let at = back_up(&peer, &[&target]).1;
    let new = restored(&ground, &target, at, &["--cohorts", "2"]);
    for app in ["lab", "q"] {
        ok(admin(&new, "POST", &format!("/admin/apps/{app}/resume"), ""));
    }
    assert_eq!(
        (ok(post(&new, "/lab@add/a", json!(1))), ok(admin(&new, "POST", "/admin/work/q", ""))),
        (json!(1), json!(42))
    );
    new.put("/watched/w", "1");
    becomes(&new, "/seen/w", json!([1]));
}
