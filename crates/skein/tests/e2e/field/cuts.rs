//! Tests of partial network partitions.

use crate::support::nets::Nets;
use crate::support::start::{Refused, Starting};
use crate::support::wire::{Connection, ask, head};
use crate::support::{Server, run, said, within, without_settings};
use serde_json::{Value, json};
use skein_testkit::or_skip;
use std::time::{Duration, Instant};

const PEERS: usize = 5;
/// The time allowed for a failover. An election takes up to 4 s, because two leases must expire
/// first. The rest is a margin for a busy machine.
const SOON: Duration = Duration::from_secs(20);

fn host(peer: usize) -> String {
    format!("0x{:016X}", 0xB0 + peer)
}

/// Starts a peer in its own network namespace, hailing the first peer.
fn start(nets: &Nets, peer: usize, root: &tempfile::TempDir) -> Server {
    let address = |peer: usize, port: u16| format!("{}:{port}", nets.address(peer));
    let (own, peer_address) = (host(peer), address(peer, 6278));
    let (http, admin) = (address(peer, 7070), address(peer, 9990));
    let hailed = format!("{}={}", host(0), address(0, 6278));
    let mut flags =
        vec!["--open", "--init", "--cell", "0xCE11", "--host", &own, "--peer-addr", &peer_address];
    flags.extend(["--http-addr", &http, "--admin-addr", &admin]);
    if peer != 0 {
        flags.extend(["--hail", &hailed]);
    }
    let mut command = nets.within(peer);
    command.arg(env!("CARGO_BIN_EXE_skein"));
    let started = Starting::spawn_as(without_settings(command), &flags, &root.path().join(&own)).ready();
    started.unwrap_or_else(|Refused { status, said }| panic!("{status}: {said}"))
}

/// Places a single cohort on the first `peers` peers.
fn apply_atlas(first: &Server, peers: usize) {
    let atlas = json!([{ "hosts": (0..peers).map(host).collect::<Vec<_>>() }]).to_string();
    within(|| (ask(&first.http, "PUT", "/atlas", &[], atlas.as_bytes()).status == 200).then_some(()));
}

/// Cuts or restores the links between a peer and the others, in both directions.
fn set_cut(nets: &Nets, peer: usize, others: &[usize], cut: bool) {
    for &other in others {
        nets.lose(peer, other, cut);
        nets.lose(other, peer, cut);
    }
}

/// Whether a write is acknowledged within a few seconds.
fn acknowledges(server: &Server, key: &str) -> bool {
    let Ok(mut connection) = Connection::try_open(&server.http, Duration::from_secs(3)) else { return false };
    let request = head("PUT", &format!("/table/1?key={key}"), &[], b"1");
    let sent = connection.send(&request).and_then(|()| connection.send(b"1"));
    sent.is_ok() && connection.reply_to("PUT").is_some_and(|reply| reply.status == 200)
}

/// The leader of the cohort, as seen by a peer.
fn leader(server: &Server) -> Value {
    server.status()["cohorts"][0]["leader"].clone()
}

#[test]
fn a_connected_majority_goes_on_though_the_old_leader_reaches_one_of_it() {
    let Some(nets) = or_skip("namespaces", Nets::new(PEERS)) else { return };
    let root = tempfile::tempdir().unwrap();
    let mut peers: Vec<Option<Server>> = (0..PEERS).map(|peer| Some(start(&nets, peer, &root))).collect();
    let first = peers[0].as_ref().unwrap();
    apply_atlas(first, PEERS);
    for server in peers.iter().flatten() {
        within(|| acknowledges(server, "before").then_some(()));
    }
    let old = within(|| (0..PEERS).find(|peer| leader(first) == json!(host(*peer))));
    let others: Vec<usize> = (0..PEERS).filter(|peer| *peer != old).collect();
    let [bridge, a, b, dead] = others[..] else { panic!("{others:?}") };
    // One of the five voters is dead. The leader can reach only one of the other three, but those
    // three can all reach each other.
    peers[dead].take().unwrap().kill();
    set_cut(&nets, old, &[a, b], true);
    let began = Instant::now();
    for peer in [bridge, a, b] {
        let server = peers[peer].as_ref().unwrap();
        while !acknowledges(server, &format!("cut{peer}")) {
            assert!(began.elapsed() < SOON, "no write through {}: {}", host(peer), leader(server));
        }
    }
    println!("writes went on after {:?}", began.elapsed());
    set_cut(&nets, old, &[a, b], false);
    // The old leader is now a follower, and has the writes that it missed.
    let old = peers[old].as_ref().unwrap();
    within(|| (ask(&old.http, "GET", &format!("/table/1?key=cut{a}"), &[], b"").status == 200).then_some(()));
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_partitioned_follower_serves_through_a_relay_but_is_not_relied_on() {
    let Some(nets) = or_skip("namespaces", Nets::new(4)) else { return };
    let root = tempfile::tempdir().unwrap();
    let [first, _second, follower, observer] = [0, 1, 2, 3].map(|peer| start(&nets, peer, &root));
    apply_atlas(&first, 3);
    within(|| (observer.status()["mayFail"] == 1).then_some(()));
    set_cut(&nets, 2, &[0, 1], true);
    // The leaders have not noticed the partition yet.
    let refused =
        ask(&observer.admin, "POST", &format!("/admin/forget?host={}&revoke=true", host(1)), &[], b"");
    assert_eq!(refused.status, 409, "{}", refused.text());
    // The observer still reaches all voters, and becomes the relay. Until then, the follower knows
    // no leader, but the observer does and must not repeat the follower's alert.
    within(|| {
        let problems = observer.status()["problems"].to_string();
        assert!(!problems.contains("no-majority"), "{problems}");
        problems.contains("peer-relayed").then_some(())
    });
    follower.raises("peer-relayed");
    within(|| acknowledges(&follower, "during").then_some(()));
    let status = within(|| {
        let status = follower.status();
        status["problems"].as_array()?.iter().all(|it| it["name"] == "peer-relayed").then_some(status)
    });
    assert!(status["problems"].to_string().contains(&format!("{} relays", host(3))), "{status}");
    assert_eq!((&status["well"], &status["mayFail"]), (&json!(false), &json!(0)));
    let drain = run(&["drain", "--wait", "--timeout", "2s", "--url", &observer.admin_url()]);
    assert!(!drain.status.success() && said(&drain).contains("depend on a relay"), "{drain:?}");
    set_cut(&nets, 2, &[0, 1], false);
    within(|| (observer.status()["mayFail"] == 1).then_some(()));
    follower.clears("peer-relayed");
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_drain_does_not_approve_stopping_the_only_peer_that_reaches_both_others() {
    let Some(nets) = or_skip("namespaces", Nets::new(3)) else { return };
    let root = tempfile::tempdir().unwrap();
    let [first, second, bridge] = [0, 1, 2].map(|peer| start(&nets, peer, &root));
    apply_atlas(&first, 3);
    within(|| (bridge.status()["mayFail"] == 1).then_some(()));
    let drain = |timeout: &str| run(&["drain", "--wait", "--timeout", timeout, "--url", &bridge.admin_url()]);
    let output = drain("1m");
    assert!(output.status.success(), "{output:?}");
    set_cut(&nets, 0, &[1], true);
    // The leaders have not noticed the partition yet.
    let output = drain("1s");
    assert!(!output.status.success() && said(&output).contains("loss of quorum"), "{output:?}");
    // No drain may succeed while the partition is being masked, or afterwards.
    within(|| {
        let is_relayed = second.metric("skein_alerts{name=\"peer-relayed\"}") == 1.0;
        let output = drain("1s");
        assert!(!output.status.success(), "{output:?}");
        (is_relayed && said(&output).contains("depend on a relay")).then_some(())
    });
}
