//! Followers that batch entries before applying them.

use crate::cluster::{Cluster, story};
use skein_model::HostId;
use std::time::Duration;

/// A seed that enables follower batching.
const SEED: u64 = 1;
const FEW: Duration = Duration::from_millis(40);

/// Returns a fully caught-up cluster, its leader and its followers.
async fn settled() -> (Cluster, HostId, Vec<HostId>) {
    let mut cluster = Cluster::founded(3, SEED).await;
    cluster.converge(&[HostId(1), HostId(2), HostId(3)]).await;
    let leader = cluster.leader().await;
    let others = cluster.up().into_iter().filter(|host| *host != leader).collect();
    (cluster, leader, others)
}

fn position(cluster: &Cluster, host: HostId) -> u64 {
    cluster.group(host).machine().position()
}

#[test]
fn a_follower_applies_what_is_committed_a_moment_later_or_when_it_is_wanted() {
    story(|| async {
        let (mut cluster, leader, others) = settled().await;
        let before = position(&cluster, leader);
        cluster.write(3).await;
        let after = position(&cluster, leader);
        assert_eq!(after, before + 3);
        // By now the followers know that the entry is committed.
        cluster.run(FEW).await;
        assert!(others.iter().all(|host| position(&cluster, *host) == before));
        cluster.group(others[0]).want(after);
        cluster.run(Duration::from_millis(5)).await;
        let reached: Vec<u64> = others.iter().map(|host| position(&cluster, *host)).collect();
        assert_eq!(reached, [after, before]);
        cluster.run(Duration::from_millis(100)).await;
        assert_eq!(position(&cluster, others[1]), after);
        cluster.stop().await;
    });
}

#[test]
fn a_follower_does_not_let_hundreds_of_entries_wait() {
    story(|| async {
        let (mut cluster, leader, others) = settled().await;
        let before = position(&cluster, leader);
        for _ in 0..300 {
            cluster.propose_to(leader).await;
        }
        cluster.run(FEW).await;
        assert!(others.iter().all(|host| before + 256 <= position(&cluster, *host)));
        cluster.stop().await;
    });
}
