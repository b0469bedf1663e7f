//! Failures that the Raft paper describes or that users of other systems reported. Each test names
//! its source.

use super::cluster::{Cluster, member, replicas};
use super::etcd::led;
use crate::core::Effect;
use crate::membership::{Change, Membership};
use crate::types::{LeaderId, LogEntry, LogId, Payload, Vote};
use bytes::Bytes;
use std::assert_matches;
use std::time::Duration;

#[test]
pub fn an_entry_of_an_earlier_term_is_not_committed_by_counting_replicas() {
    // Figure 8 (c) of the Raft paper: replica 1 is the leader in term 4 and replicates its term-2
    // entry to a majority.
    let mut cluster = Cluster::new(5, &[&[1, 2, 3, 4, 5]]);
    let entry = |term: u64, node: u64| {
        let id = LogId { leader: LeaderId { term, node }, index: 1 };
        LogEntry::new(id, Payload::Command(Bytes::from(format!("{term}"))))
    };
    for node in 1..=5u64 {
        let disk = cluster.disks.get_mut(&node).unwrap();
        match node {
            1 | 2 => disk.log.push(entry(2, 1)),
            5 => disk.log.push(entry(3, 5)),
            _ => {}
        }
        disk.vote = Vote { term: 3, node: 0 };
        cluster.start(node);
    }
    cluster.now += Duration::from_secs(2);
    cluster.campaign(1);
    cluster.sync(1);
    cluster.deliver_to(&[2, 3]);
    [2, 3].into_iter().for_each(|node| cluster.sync(node));
    cluster.batch = 1;
    cluster.deliver_to(&[1]);
    assert!(cluster.leads(1) && cluster.core(1).term() == 4, "{}", cluster.status());
    let have = |cluster: &Cluster, end: u64| {
        [1, 2, 3].iter().filter(|node| end <= cluster.disks[*node].end()).count()
    };
    while have(&cluster, 2) < 3 {
        cluster.deliver_to(&[2, 3]);
        [1, 2, 3].into_iter().for_each(|node| cluster.sync(node));
        cluster.deliver_to(&[1]);
    }
    assert!(have(&cluster, 3) < 3, "the entry of term 4 is not on a majority yet");
    // Figure 8 (d): replica 1 crashes. Replica 5, which has a term-3 entry in place of the term-2
    // entry, is elected.
    cluster.kill(1);
    cluster.mail.clear();
    cluster.now += Duration::from_secs(2);
    // At first, replica 5 only learns of term 4.
    cluster.campaign(5);
    cluster.settle_among(&[3, 4, 5]);
    cluster.elect(5, &[3, 4, 5]);
    assert!(cluster.commits_within(3_000), "{}", cluster.status());
}

#[test]
pub fn a_follower_acknowledges_only_what_its_leader_has_sent() {
    // The "Inaccurate-ACK" bug in CCF (Howard et al., "Smart Casual Verification", 2025).
    let mut cluster = led(3);
    // Replicas 2 and 3 store two entries, but replica 1 never receives their acknowledgements.
    // Replica 1 then writes more entries, which they never receive.
    (0..2).for_each(|_| assert!(cluster.propose(1).is_ok()));
    cluster.settle_among(&[2, 3]);
    cluster.deliver_to(&[2, 3]);
    cluster.settle_among(&[2, 3]);
    (0..3).for_each(|_| assert!(cluster.propose(1).is_ok()));
    cluster.sync(1);
    cluster.mail.clear();
    cluster.cut(1, 2);
    cluster.cut(1, 3);
    cluster.elect(2, &[2, 3]);
    cluster.elect(3, &[2, 3]);
    // The leader goes back to the last common entry and continues from there in small steps.
    cluster.cut.clear();
    cluster.batch = 1;
    cluster.run(2_000);
    assert!(cluster.stopped.is_empty(), "{}", cluster.status());
    assert_eq!(cluster.logs[&1], cluster.logs[&3], "{}", cluster.status());
}

#[test]
pub fn a_candidate_with_a_shorter_log_gets_no_vote() {
    // See section 5.4.1 of the Raft paper.
    let mut cluster = led(3);
    cluster.propose(1).unwrap();
    cluster.settle_among(&[1, 2]);
    cluster.lose_mail_to(&[3]);
    cluster.kill(1);
    cluster.now += Duration::from_secs(2);
    cluster.campaign(3);
    cluster.settle();
    assert!(!cluster.leads(3), "{}", cluster.status());
    assert!(cluster.commits_within(5_000) && cluster.leads(2), "{}", cluster.status());
}

#[test]
pub fn an_entry_is_acknowledged_when_it_is_on_disk() {
    // The Raft paper, figure 2: "Respond to RPCs after updating on stable storage."
    let mut cluster = led(3);
    let index = cluster.propose(1).unwrap();
    cluster.sync(1);
    // Only the leader's disk makes progress. The followers still respond to heartbeats.
    cluster.run_with(1_000, &[2, 3]);
    assert!(cluster.core(1).committed() <= index, "{}", cluster.status());
    cluster.run(500);
    assert!(index < cluster.core(1).committed(), "{}", cluster.status());
}

#[test]
fn a_snapshot_removes_memberships_that_were_never_committed() {
    // Reported in openraft #1808.
    let mut cluster = Cluster::new(5, &[&[1, 2, 3]]);
    cluster.campaign(1);
    cluster.settle();
    cluster.run(500);
    cluster.change(1, Change::Vote([1, 4, 5].into())).unwrap();
    cluster.sync(1);
    cluster.mail.clear();
    (2..=5).for_each(|other| cluster.cut(1, other));
    cluster.elect(2, &[2, 3]);
    (0..3).for_each(|_| assert!(cluster.propose(2).is_ok()));
    cluster.settle_among(&[2, 3]);
    cluster.compact(2);
    cluster.cut.clear();
    cluster.run(2_000);
    assert!(!cluster.core(1).membership().is_joint(), "{:?}", cluster.core(1).members);
    assert_eq!(cluster.core(1).committed(), cluster.core(2).committed());
}

#[test]
fn a_snapshot_replaces_a_log_that_took_another_course() {
    // Reported in hashicorp/raft #697.
    let mut cluster = led(3);
    (0..20).for_each(|_| assert!(cluster.propose(1).is_ok()));
    cluster.sync(1);
    cluster.mail.clear();
    cluster.cut(1, 2);
    cluster.cut(1, 3);
    cluster.elect(2, &[2, 3]);
    cluster.propose(2).unwrap();
    cluster.settle_among(&[2, 3]);
    cluster.compact(2);
    cluster.cut.clear();
    cluster.run(2_000);
    assert_eq!(cluster.core(1).ids().end(), cluster.core(2).ids().end(), "{}", cluster.status());
    assert!(cluster.commits_within(500));
}

#[test]
fn the_longest_log_wins_though_others_have_heard_of_later_terms() {
    // Reported in openraft #1796.
    let mut cluster = led(6);
    cluster.propose(1).unwrap();
    cluster.settle_among(&[1, 2, 3]);
    cluster.mail.clear();
    cluster.kill(1);
    for (a, b) in [(4, 2), (4, 3), (5, 2), (5, 3), (6, 2), (6, 3)] {
        cluster.cut(a, b);
    }
    for _ in 0..3 {
        cluster.now += Duration::from_secs(2);
        cluster.campaign(4);
        cluster.settle_among(&[4, 5, 6]);
    }
    assert!(cluster.core(2).term() < cluster.core(5).term());
    cluster.cut.clear();
    assert!(cluster.commits_within(10_000), "{}", cluster.status());
}

#[test]
fn an_old_leader_that_reaches_one_voter_of_a_majority_does_not_stop_it() {
    // Reported in openraft #2080; also the "quorum loss" scenario in OmniPaxos (Ng et al., 2023).
    for voters in [4, 5] {
        let mut cluster = led(voters);
        // Replica 1 reaches only replica 2, while 2, 3 and 4 reach each other. The fifth is down.
        (3..=voters).for_each(|other| cluster.cut(1, other));
        if voters == 5 {
            cluster.kill(5);
        }
        assert!(cluster.commits_within(6_000), "{}", cluster.status());
        assert!(!cluster.leads(1));
    }
}

#[test]
fn a_leader_whose_disk_hangs_can_hand_over() {
    // Reported in hashicorp/raft #503 and tarantool #9399.
    let mut cluster = led(3);
    assert!(!cluster.commits_with(3_000, &[1]), "its own copy counts though it is not durable");
    cluster.update(1, |core, _| core.hand_over(core.term(), 2)).unwrap().unwrap();
    assert!(cluster.commits_with(3_000, &[1]), "{}", cluster.status());
}

/// Creates three replicas, with replica 1 as the leader. Replica 3 has lost an acknowledged entry
/// that replica 2 never received.
fn with_a_lost_entry() -> (Cluster, u64) {
    let mut cluster = led(3);
    let before = cluster.disks[&3].clone();
    let lost = cluster.propose(1).unwrap();
    cluster.lose_mail_to(&[2]);
    cluster.deliver_to(&[3]);
    cluster.sync(3);
    cluster.deliver_to(&[1]);
    cluster.kill(3);
    cluster.disks.insert(3, before);
    cluster.start(3);
    (cluster, lost)
}

#[test]
pub fn acknowledgements_from_before_a_restart_do_not_count() {
    let (mut cluster, lost) = with_a_lost_entry();
    cluster.update(1, |core, now| core.reconnected(member(3).replica.host, now));
    // Until now the leader's own copy was not durable, so the entry was not committed.
    cluster.sync(1);
    assert!(cluster.core(1).committed() <= lost, "no majority has the entry");
}

#[test]
fn the_log_is_kept_for_a_follower_that_was_just_reconnected() {
    let mut cluster = led(3);
    let before = cluster.core(1).followers();
    assert!(before.iter().all(|(_, end)| 0 < *end));
    cluster.update(1, |core, now| core.reconnected(member(3).replica.host, now));
    // Reconnecting must not reset the reported progress. Log purging assumes that a follower
    // without entries will get a snapshot, and would remove entries that this follower still needs.
    assert_eq!(cluster.core(1).followers(), before);
}

#[test]
fn a_replica_that_lost_what_it_acknowledged_stops() {
    let (mut cluster, _) = with_a_lost_entry();
    cluster.update(1, |core, now| core.reconnected(member(3).replica.host, now));
    cluster.run(1_000);
    assert_matches!(cluster.stopped.get(&3), Some(Effect::Forgot(_)), "{}", cluster.status());
    assert!(cluster.commits_within(500), "{}", cluster.status());
}

#[test]
pub fn a_replica_leads_a_term_once() {
    let mut cluster = Cluster::empty(3, 1);
    let founders = Membership::of(replicas(1..=3));
    // Replica 1's disk hangs while the replica requests votes. The replica crashes after receiving
    // the votes.
    for _ in 0..2 {
        cluster.update(1, |core, now| core.bootstrap(founders.clone(), now));
        cluster.settle_with(&[1, 2, 3], &[1]);
        // If replica 1 has become the leader, replica 2 receives an entry that replica 1 will lose.
        if cluster.propose(1).is_ok() {
            cluster.deliver_to(&[2]);
            cluster.sync(2);
        }
        cluster.mail.clear();
        cluster.kill(1);
        cluster.start(1);
        cluster.now += Duration::from_secs(2);
    }
    let terms: Vec<_> = cluster.leaders.keys().copied().collect();
    assert_eq!(terms, [0; 0], "1 led without having saved its vote");
    cluster.update(1, |core, now| core.bootstrap(founders, now));
    assert!(cluster.commits_within(5_000), "{}", cluster.status());
}

#[test]
pub fn a_vote_counts_for_no_shorter_log_after_a_restart() {
    let mut cluster = Cluster::new(3, &[&[1, 2, 3]]);
    cluster.elect(1, &[1, 2, 3]);
    let index = cluster.propose(1).unwrap();
    // Replica 3's disk hangs.
    cluster.settle_with(&[1, 2, 3], &[3]);
    assert!(index < cluster.core(1).committed(), "{}", cluster.status());
    let ask_for_vote = |cluster: &mut Cluster| {
        cluster.now += Duration::from_secs(2);
        cluster.campaign(3);
        cluster.deliver_to(&[2]);
    };
    ask_for_vote(&mut cluster);
    // Replica 3 has lost the entry and the term in which it requested votes. The disk of replica 2
    // is still writing its vote.
    cluster.kill(3);
    cluster.start(3);
    ask_for_vote(&mut cluster);
    cluster.sync(3);
    cluster.sync(2);
    cluster.deliver_to(&[3]);
    assert!(!cluster.leads(3), "{}", cluster.status());
}
