//! Tests of `skein atlas balance`.

use crate::support::peers::{FIRST, Ground, Peer, SECOND, THIRD};
use crate::support::wire::ask;
use crate::support::{run, said, within};
use serde_json::Value;
use std::time::{SystemTime, UNIX_EPOCH};

const LOGGED: &str = "scheduled balancing: ";

fn balancing(peer: &Peer) -> Option<Value> {
    let reply = ask(&peer.server.admin, "GET", "/admin/atlas/balance", &[], b"");
    (reply.status == 200).then(|| reply.json())
}

/// The number of cohorts on a host, after all moves have finished.
fn held(peer: &Peer, host: &str) -> usize {
    let atlas = within(|| {
        let cohorts = peer.atlas().as_array()?.clone();
        cohorts.iter().all(|cohort| cohort["state"] == "settled").then_some(cohorts)
    });
    atlas.iter().filter(|cohort| cohort["hosts"][0] == host).count()
}

/// Schedules an imminent rebalance through every peer, so that they all compete to run it. Returns
/// the outcome.
fn run_by_schedule(peers: &[&Peer]) -> String {
    let before = within(|| balancing(peers[0]))["last"].clone();
    // Retry with longer lead times, because on a slow machine the due time may pass before the
    // schedule is set.
    for ahead in [2, 8, 30] {
        let due = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + ahead;
        let at = format!("{:02}:{:02}:{:02}", due / 3600 % 24, due / 60 % 60, due % 60);
        for peer in peers {
            let shown = peer.command(&["atlas", "balance", "--daily-at", &at, "--move-max", "25%"]);
            assert!(shown.contains("copying at most 25%") && shown.contains("next run"), "{shown}");
        }
        let state = within(|| balancing(peers[0]));
        if state["next"] == due * 1_000_000 || state["last"] != before {
            break;
        }
    }
    within(|| {
        let last = Some(balancing(peers[0])?["last"].clone()).filter(|last| *last != before)?;
        Some(last["outcome"].as_str()?.to_owned()).filter(|outcome| !outcome.contains("no outcome"))
    })
}

#[test]
fn one_peer_balances_within_the_limit_and_not_while_a_peer_is_down() {
    let ground = Ground::new();
    let first = ground.start(FIRST, None);
    let (second, third) = (ground.start(SECOND, Some(&first)), ground.start(THIRD, Some(&first)));
    let one: &[&str] = &[FIRST];
    first.put_atlas(&[one; 4]);
    let peers = [&first, &second, &third];
    let balance = |peer: &Peer, flags: &[&str]| {
        said(&run(&[&["atlas", "balance", "--url", &peer.server.admin_url()], flags].concat()))
    };
    for key in 0..20 {
        first.put(&format!("/table/0x1?key={key}"), "1");
    }
    for peer in peers {
        within(|| balance(peer, &[]).contains("would copy 50.0%").then_some(()));
    }
    assert!(first.command(&["atlas", "balance", "--show"]).contains("balancing is off"));
    assert!(balance(&first, &["--daily-at", "03:00", "--spread", "1,2"]).contains("not a peer in this cell"));

    let outcome = run_by_schedule(&peers);
    assert_eq!(outcome, "moving 1 cohort copies 25.0% of the bytes; 25.0% is left for later runs");
    within(|| (held(&first, FIRST) == 3).then_some(()));
    let logged = || peers.iter().map(|peer| peer.server.complaints().matches(LOGGED).count()).sum::<usize>();
    assert_eq!(within(|| Some(logged()).filter(|lines| 0 < *lines)), 1);

    // Rebalance once, immediately. The peer without rows stays empty, so the cell does not depend
    // on it.
    let (holder, idle) = if held(&first, SECOND) == 1 { (&second, &third) } else { (&third, &second) };
    let spread = format!("{FIRST},{}", holder.host);
    within(|| {
        balance(&first, &["--yes", "--move-max", "50%", "--spread", &spread])
            .contains("settled: 4")
            .then_some(())
    });
    assert_eq!((held(&first, FIRST), held(&first, holder.host)), (2, 2));
    assert!((0..20).all(|key| first.get(&format!("/table/0x1?key={key}")).text() == "1"));

    // Wait until all peers have joined, because only a peer that has joined can be reported as
    // missing.
    within(|| first.status()["peers"].as_array()?.iter().all(|peer| !peer["store"].is_null()).then_some(()));
    idle.server.terminate();
    within(|| balance(&first, &[]).contains(&format!("{} is ", idle.host)).then_some(()));
    let outcome = run_by_schedule(&[&first]);
    assert!(outcome.starts_with(&format!("nothing was moved, because {} is ", idle.host)), "{outcome}");
    assert_eq!(held(&first, FIRST), 2);

    let shown = holder.command(&["atlas", "balance", "--off"]);
    assert!(shown.contains("balancing is off") && shown.contains(&outcome), "{shown}");
    assert_eq!(within(|| balancing(&first))["next"], Value::Null);
}
