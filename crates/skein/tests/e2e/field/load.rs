//! Tests that an overloaded or stuck server refuses requests early and with a definite outcome.

use crate::support::peers::{FIRST, Ground, Peer, SECOND, THIRD, settled, wait_for_atlas};
use crate::support::{Server, get, http, within};
use std::time::Duration;

/// A leader without followers cannot complete a write, and steps down. It proposes only the first
/// write, so only that one has an unknown outcome.
#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn writes_behind_one_that_hangs_are_refused_and_were_never_written() {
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
        let leader = status["cohorts"][0]["leader"].as_str()?;
        peers.iter().position(|peer| peer.host == leader)
    });
    let leader = peers.swap_remove(leads);
    let others = peers.iter().map(|peer| peer.host).collect::<Vec<_>>();
    peers.into_iter().for_each(|peer| peer.server.kill());

    let put = |key: &str| http(&leader.server.http, "PUT", &format!("/table/0x1?key={key}"), &[], "1");
    std::thread::scope(|scope| {
        let hangs = scope.spawn(|| put("hangs"));
        std::thread::sleep(Duration::from_millis(300));
        let waits = scope.spawn(|| put("waits"));
        std::thread::sleep(Duration::from_millis(2_200));
        let late = put("late");
        let (hangs, waits) = (hangs.join().unwrap(), waits.join().unwrap());
        assert!(hangs.status == 504 && hangs.body.contains("outcome-unknown"), "{hangs:?}");
        for refused in [waits, late] {
            assert!(
                matches!(refused.status, 503 | 504) && refused.body.contains("wrote nothing"),
                "{refused:?}"
            );
        }
    });

    // Once the cell works again, the refused writes are absent.
    let _back: Vec<Peer> = others.into_iter().map(|host| ground.start(host, Some(&leader))).collect();
    let read = |server: &Server, key| {
        within(|| {
            let answer = get(&server.http, &format!("/table/0x1?key={key}"));
            (answer.status < 500).then_some(answer.status)
        })
    };
    leader.put("/table/0x1?key=after", "1");
    assert_eq!(["before", "waits", "late"].map(|key| read(&leader.server, key)), [200, 404, 404]);
}
