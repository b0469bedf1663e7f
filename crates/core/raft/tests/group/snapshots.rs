//! Replicas that lag, either slightly or by more than the log retains.

use crate::cluster::{Cluster, seeds, story};
use skein_model::HostId;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Writes enough that a stopped follower needs a snapshot afterwards, and purges the log.
async fn leave_behind(cluster: &mut Cluster, down: HostId) {
    cluster.kill(down).await;
    for _ in 0..6 {
        cluster.write(60).await;
        for host in cluster.up() {
            cluster.group(host).checkpoint().await.unwrap();
        }
        cluster.run(Duration::from_millis(100)).await;
    }
    let leader = cluster.leader().await;
    cluster.until("the log is cut", |c| c.group(leader).status().log_bytes < 4000).await;
}

#[test]
fn a_follower_a_little_behind_catches_up_from_the_log() {
    story(|| async {
        let mut cluster = Cluster::founded(3, 1).await;
        let leader = cluster.leader().await;
        let down = cluster.up().into_iter().find(|host| *host != leader).unwrap();
        cluster.kill(down).await;
        cluster.write(100).await;
        cluster.start(down).await;
        cluster.converge(&[HostId(1), HostId(2), HostId(3)]).await;
        assert_eq!(cluster.net.pieces_sent(), 0);
        cluster.stop().await;
    });
}

#[test]
fn a_follower_far_behind_takes_a_snapshot_and_goes_on_where_it_was_cut() {
    for seed in seeds(3) {
        story(|| async {
            let mut cluster = Cluster::founded(3, seed).await;
            let leader = cluster.leader().await;
            let down = cluster.up().into_iter().find(|host| *host != leader).unwrap();
            leave_behind(&mut cluster, down).await;
            cluster.net.break_streams_after(&[5, 1, 9]);
            cluster.start(down).await;
            // Writes continue meanwhile.
            cluster.write(20).await;
            cluster.converge(&[HostId(1), HostId(2), HostId(3)]).await;
            // At seven commands per chunk, 360 commands need 52 chunks. Restarting the transfer
            // after each interruption would have needed many more.
            let pieces = cluster.net.pieces_sent();
            assert!((52..80).contains(&pieces), "seed {seed}: {pieces} pieces");
            // The replica can restart from the installed snapshot, even if no other data has been
            // made durable yet.
            cluster.kill(down).await;
            cluster.start(down).await;
            cluster.converge(&[HostId(1), HostId(2), HostId(3)]).await;
            cluster.stop().await;
        });
    }
}

#[test]
fn a_follower_killed_while_it_takes_a_snapshot_takes_another() {
    for seed in seeds(6) {
        story(|| async {
            let mut cluster = Cluster::founded(3, seed).await;
            let leader = cluster.leader().await;
            let down = cluster.up().into_iter().find(|host| *host != leader).unwrap();
            leave_behind(&mut cluster, down).await;
            cluster.start(down).await;
            // The crash comes at a random moment: during the transfer, during the installation, or
            // just after.
            let moment = cluster.rng.below(400);
            cluster.run(Duration::from_millis(moment)).await;
            cluster.kill(down).await;
            cluster.start(down).await;
            cluster.converge(&[HostId(1), HostId(2), HostId(3)]).await;
            cluster.stop().await;
        });
    }
}

#[test]
fn a_follower_without_room_for_a_snapshot_takes_another_when_there_is_some() {
    story(|| async {
        let mut cluster = Cluster::founded(3, 4).await;
        let leader = cluster.leader().await;
        let down = cluster.up().into_iter().find(|host| *host != leader).unwrap();
        leave_behind(&mut cluster, down).await;
        cluster.store(down).no_room.store(3, Ordering::SeqCst);
        cluster.start(down).await;
        let failed = |cluster: &Cluster| cluster.group(down).status().failed_copies;
        cluster.until("it says that copies fail", |c| failed(c).is_some_and(|it| it.count == 2)).await;
        assert!(failed(&cluster).unwrap().why.contains("for the test"));
        cluster.converge(&[HostId(1), HostId(2), HostId(3)]).await;
        assert_eq!(cluster.store(down).no_room.load(Ordering::SeqCst), 0);
        assert_eq!(failed(&cluster), None);
        cluster.stop().await;
    });
}

#[test]
fn a_leader_killed_while_it_sends_a_snapshot_is_relieved() {
    for seed in seeds(3) {
        story(|| async {
            let mut cluster = Cluster::founded(3, seed).await;
            let leader = cluster.leader().await;
            let down = cluster.up().into_iter().find(|host| *host != leader).unwrap();
            leave_behind(&mut cluster, down).await;
            cluster.start(down).await;
            let before = cluster.net.pieces_sent();
            cluster.until("pieces travel", |c| before + 3 < c.net.pieces_sent()).await;
            let leader = cluster.leader().await;
            cluster.kill(leader).await;
            cluster.start(leader).await;
            cluster.converge(&[HostId(1), HostId(2), HostId(3)]).await;
            cluster.stop().await;
        });
    }
}
