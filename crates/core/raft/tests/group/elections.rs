//! Elections, leases and leadership transfers.

use crate::cluster::{Cluster, seeds, story};
use skein_model::HostId;
use skein_raft::{CommitWait, GroupError};
use std::assert_matches;
use std::time::Duration;

#[test]
fn a_killed_leader_is_replaced_within_two_seconds_and_nothing_is_lost() {
    for seed in seeds(4) {
        story(|| async {
            let mut cluster = Cluster::founded(3, seed).await;
            cluster.write(20).await;
            let first = cluster.leader().await;
            cluster.kill(first).await;
            let waited = cluster
                .until("another leads", |c| c.up().iter().any(|h| c.group(*h).role().borrow().leading))
                .await;
            assert!(waited < Duration::from_millis(2500), "seed {seed}: {waited:?}");
            cluster.write(20).await;
            cluster.start(first).await;
            cluster.converge(&[HostId(1), HostId(2), HostId(3)]).await;
            cluster.stop().await;
        });
    }
}

#[test]
fn a_leader_cut_off_has_lost_its_lease_before_another_leads() {
    for seed in seeds(4) {
        story(|| async {
            let mut cluster = Cluster::founded(3, seed).await;
            cluster.write(5).await;
            let old = cluster.leader().await;
            let term = cluster.group(old).role().borrow().term;
            let others: Vec<HostId> = cluster.up().into_iter().filter(|host| *host != old).collect();
            cluster.net.part(&[old], &others);
            // The old leader can no longer commit the proposals that it accepts.
            let orphan = cluster.propose_to(old).await;
            // `step` continuously checks that at most one replica holds a lease.
            cluster
                .until("another leads", |c| others.iter().any(|h| c.group(*h).role().borrow().leading))
                .await;
            assert!(!cluster.group(old).lease_valid(term));
            let group = cluster.group(old).clone();
            let read = cluster.while_stepping(async move { group.read_barrier().await }).await;
            assert_matches!(read, Err(GroupError::NoQuorum(_) | GroupError::NotLeader { .. }));
            cluster.write(5).await;
            cluster.net.heal();
            cluster.until("the old one has heard", |c| c.group(old).role().borrow().term != term).await;
            cluster.converge(&[HostId(1), HostId(2), HostId(3)]).await;
            assert!(!cluster.fates.lock().unwrap().applied.contains(&orphan));
            cluster.stop().await;
        });
    }
}

#[test]
fn a_follower_that_starts_again_helps_nobody_to_power_while_its_leader_counts_on_it() {
    for seed in seeds(4) {
        story(|| async {
            let mut cluster = Cluster::founded(3, seed).await;
            cluster.write(5).await;
            let leader = cluster.leader().await;
            let others: Vec<HostId> = cluster.up().into_iter().filter(|host| *host != leader).collect();
            // One follower is cut off from the leader and tries to start an election. The other
            // restarts, and so forgets the lease that it granted.
            cluster.net.cut(leader, others[0]);
            cluster.run(Duration::from_millis(850)).await;
            cluster.kill(others[1]).await;
            cluster.start(others[1]).await;
            cluster.net.cut(leader, others[1]);
            cluster.run(Duration::from_secs(3)).await;
            cluster.net.heal();
            cluster.converge(&[HostId(1), HostId(2), HostId(3)]).await;
            cluster.stop().await;
        });
    }
}

#[test]
fn all_replicas_start_again_with_everything_acknowledged() {
    for seed in seeds(4) {
        story(|| async {
            let mut cluster = Cluster::founded(3, seed).await;
            cluster.write(30).await;
            for _ in 0..10 {
                let host = cluster.leader().await;
                cluster.propose_to(host).await;
            }
            for host in cluster.up() {
                cluster.kill(host).await;
            }
            for host in 1..=3 {
                cluster.start(HostId(host)).await;
            }
            cluster.converge(&[HostId(1), HostId(2), HostId(3)]).await;
            cluster.stop().await;
        });
    }
}

#[test]
fn leadership_is_handed_over_in_a_moment() {
    for seed in seeds(4) {
        story(|| async {
            let mut cluster = Cluster::founded(3, seed).await;
            cluster.write(10).await;
            let old = cluster.leader().await;
            let term = cluster.group(old).role().borrow().term;
            let next = cluster.up().into_iter().find(|host| *host != old).unwrap();
            cluster.run(Duration::from_millis(300)).await;
            let (group, to) = (cluster.group(old).clone(), cluster.replica(next.0).store);
            let handover = tokio::spawn(async move { group.transfer(to).await });
            let waited = cluster.until("the other leads", |c| c.group(next).role().borrow().leading).await;
            // Without the transfer, there would be no leader until the lease expired. (The log has
            // its own threads, which may run late on a busy machine.)
            assert!(waited < Duration::from_millis(500), "seed {seed}: {waited:?}");
            assert!(!cluster.group(old).lease_valid(term));
            cluster.while_stepping(handover).await.unwrap().unwrap();
            cluster.converge(&[HostId(1), HostId(2), HostId(3)]).await;
            cluster.stop().await;
        });
    }
}

#[test]
fn a_transfer_to_an_unresponsive_replica_is_rejected_and_the_leader_continues() {
    story(|| async {
        let mut cluster = Cluster::founded(3, 5).await;
        cluster.write(10).await;
        let old = cluster.leader().await;
        let next = cluster.up().into_iter().find(|host| *host != old).unwrap();
        cluster.run(Duration::from_millis(300)).await;
        // Isolate the transfer target completely. If only its link to the leader were cut, the
        // other replicas could still elect it after the lease expired.
        for host in cluster.up().into_iter().filter(|host| *host != next) {
            cluster.net.cut(host, next);
        }
        let (group, to) = (cluster.group(old).clone(), cluster.replica(next.0).store);
        let outcome = cluster.while_stepping(async move { group.transfer(to).await }).await;
        assert_matches!(outcome, Err(GroupError::Membership(_)));
        assert_eq!(cluster.leader().await, old);
        cluster.write(10).await;
        cluster.net.heal();
        cluster.converge(&[HostId(1), HostId(2), HostId(3)]).await;
        cluster.stop().await;
    });
}

#[test]
fn a_leader_does_not_blame_its_disk_while_the_others_are_still_writing() {
    story(|| async {
        let mut cluster = Cluster::founded(3, 11).await;
        cluster.write(5).await;
        let (leader, hosts) = (cluster.leader().await, cluster.up());
        cluster.hang(leader, true);
        cluster.propose_to(leader).await;
        cluster.run(Duration::from_millis(100)).await;
        hosts.iter().for_each(|host| cluster.hang(*host, true));
        cluster.propose_to(leader).await;
        cluster.run(Duration::from_millis(100)).await;
        assert_eq!(cluster.group(leader).commit_wait(), CommitWait::Others);
        assert!(cluster.group(leader).is_left_behind());
        hosts.iter().for_each(|host| cluster.hang(*host, false));
        cluster.converge(&hosts).await;
        cluster.stop().await;
    });
}

#[test]
fn a_leader_whose_disk_hangs_is_not_needed_by_the_others_and_does_not_get_leadership_back_meanwhile() {
    story(|| async {
        let mut cluster = Cluster::founded(3, 11).await;
        cluster.write(5).await;
        let old = cluster.leader().await;
        assert_eq!(cluster.group(old).commit_wait(), CommitWait::Nothing);
        cluster.hang(old, true);
        cluster.propose_to(old).await;
        cluster.run(Duration::from_millis(100)).await;
        let group = cluster.group(old).clone();
        assert!(
            group.commit_wait() == CommitWait::OwnDisk && group.is_left_behind() && group.others_suffice()
        );

        let transferee = cluster.up().into_iter().find(|host| *host != old).unwrap();
        let store = cluster.replica(transferee.0).store;
        cluster.while_stepping(async move { group.transfer(store).await }).await.unwrap();
        cluster.write(5).await;
        assert_eq!(cluster.leader().await, transferee);
        let (group, store) = (cluster.group(transferee).clone(), cluster.replica(old.0).store);
        let back = cluster.while_stepping(async move { group.transfer(store).await }).await;
        assert_matches!(back, Err(GroupError::Membership(_)));
        cluster.write(5).await;
        assert_eq!(cluster.leader().await, transferee);

        // Two of three votes are needed now, and one voter hangs.
        let third = cluster.up().into_iter().find(|host| ![old, transferee].contains(host)).unwrap();
        cluster.kill(third).await;
        cluster.run(Duration::from_secs(1)).await;
        assert!(!cluster.group(transferee).others_suffice());
        cluster.hang(old, false);
        cluster.start(third).await;
        cluster.converge(&[old, transferee, third]).await;
        cluster.stop().await;
    });
}
