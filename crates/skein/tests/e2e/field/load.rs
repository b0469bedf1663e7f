//! Tests that an overloaded or stuck server rejects requests early and with a definite outcome.

use crate::support::peers::{FIRST, Ground, Peer, SECOND, THIRD, settled, wait_for_atlas};
use crate::support::{get, http, within};

/// A leader without followers cannot complete a write, and steps down. It proposes only the first
/// write, so only that one has an unknown outcome.
#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn writes_behind_one_that_hangs_are_refused_and_were_never_written() {
    assert!((0..5).any(|_| write_without_followers()), "the leader never proposed the first write");
}

/// Returns false if the leader stepped down before the first write. All checks still apply in that
/// case.
fn write_without_followers() -> bool {
    let ground = Ground::new();
    let flags = ["--request-timeout", "3s"];
    let first = ground.start_with(FIRST, None, &flags);
    let second = ground.start_with(SECOND, Some(&first), &flags);
    let third = ground.start_with(THIRD, Some(&first), &flags);
    let hosts = [FIRST, SECOND, THIRD];
    first.put_atlas(&[&hosts]);
    let mut peers = vec![first, second, third];
    wait_for_atlas(&peers.iter().collect::<Vec<_>>(), &settled(&[&hosts]));
    peers[0].put("/table/0x1?key=before", "1");
    let leads = within(|| {
        let status = peers[0].status();
        let cohort = &status["cohorts"][0];
        // Wait for the preferred leader, because any other leader is about to transfer leadership.
        let leader = cohort["leader"].as_str().filter(|leader| cohort["preferred"] == *leader)?;
        peers.iter().position(|peer| peer.host == leader)
    });
    let leader = peers.swap_remove(leads);
    let others = peers.iter().map(|peer| peer.host).collect::<Vec<_>>();
    peers.into_iter().for_each(|peer| peer.server.kill());

    let put = |key: &str| http(&leader.server.http, "PUT", &format!("/table/0x1?key={key}"), &[], "1");
    let proposed = || leader.server.metric("skein_entries_total");
    let [hangs, waits, late] = std::thread::scope(|scope| {
        let before = proposed();
        let hangs = scope.spawn(|| put("hangs"));
        within(|| (before < proposed() || hangs.is_finished()).then_some(()));
        let waits = scope.spawn(|| put("waits"));
        within(|| (leader.status()["cohorts"][0]["leader"] != leader.host).then_some(()));
        let late = put("late");
        [hangs.join().unwrap(), waits.join().unwrap(), late]
    });
    let has_hung = hangs.status == 504 && hangs.body.contains("outcome-unknown");
    let refused = &[("hangs", hangs), ("waits", waits), ("late", late)][usize::from(has_hung)..];
    for (key, response) in refused {
        let is_refused = matches!(response.status, 503 | 504) && response.body.contains("wrote nothing");
        assert!(is_refused, "{key}: {response:?}");
    }

    // After the cell recovers, the rejected writes are absent.
    let _back: Vec<Peer> = others.into_iter().map(|host| ground.start(host, Some(&leader))).collect();
    let read = |key: &str| {
        within(|| {
            let response = get(&leader.server.http, &format!("/table/0x1?key={key}"));
            (response.status < 500).then_some(response.status)
        })
    };
    leader.put("/table/0x1?key=after", "1");
    assert_eq!(read("before"), 200);
    refused.iter().for_each(|(key, _)| assert_eq!(read(key), 404, "{key}"));
    has_hung
}
