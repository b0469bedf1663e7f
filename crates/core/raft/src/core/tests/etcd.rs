//! Scenarios from etcd's Raft interaction tests (etcd-io/raft, `testdata/`), reproduced with this
//! core. Each test cites its source file.

use super::cluster::{Cluster, Content, member, replicas};
use crate::core::Message;
use crate::membership::Change;
use crate::types::{LeaderId, LogEntry, LogId, Payload, Vote};
use bytes::Bytes;
use std::time::Duration;

/// Creates replicas with identical logs, with the first as the leader.
pub fn led(voters: u64) -> Cluster {
    let all: Vec<u64> = (1..=voters).collect();
    let mut cluster = Cluster::new(voters, &[&all]);
    cluster.campaign(1);
    cluster.settle();
    cluster.run(500);
    assert!(cluster.leads(1));
    cluster
}

/// The number of `Append` messages in flight to a replica.
fn appends_to(cluster: &Cluster, node: u64) -> usize {
    let is_append = |content: &Content| matches!(content, Content::Message(Message::Append { .. }));
    cluster.mail_to(node).filter(|mail| is_append(&mail.content)).count()
}

/// Checks that both replicas have committed the same number of entries.
fn assert_caught_up(cluster: &Cluster, node: u64, with: u64) {
    let ends = (cluster.core(node).committed(), cluster.core(with).committed());
    assert_eq!(ends.0, ends.1, "{}", cluster.status());
}

#[test]
fn a_candidate_is_elected_and_its_first_entry_commits() {
    // Based on etcd's `campaign.txt` and `single_node.txt`.
    let mut cluster = Cluster::new(3, &[&[1, 2, 3]]);
    cluster.campaign(1);
    cluster.settle();
    cluster.update(1, |core, now| core.send_commit(now));
    cluster.settle();
    for node in 1..=3 {
        assert_eq!((cluster.core(node).term(), cluster.core(node).committed()), (1, 2), "{node}");
    }
    let mut alone = Cluster::new(1, &[&[1]]);
    alone.run(20);
    assert!(alone.leads(1) && alone.core(1).committed() == 2);
}

#[test]
fn a_replica_that_does_not_know_of_its_vote_yet_gives_it() {
    // Based on etcd's `campaign_learner_must_vote.txt`.
    let mut cluster = Cluster::new(3, &[&[1, 2]]);
    cluster.campaign(1);
    cluster.settle();
    cluster.change(1, Change::Vote([1, 2, 3].into())).unwrap();
    cluster.settle_among(&[1, 2]);
    assert!(!cluster.core(1).membership().is_joint() && cluster.core(1).membership().is_voter(3));
    cluster.lose_mail_to(&[3]);
    cluster.kill(1);
    assert!(!cluster.core(3).membership().is_voter(3));
    cluster.run(5_000);
    assert!(cluster.leads(2), "{}", cluster.status());
    assert!(cluster.core(3).membership().is_voter(3));
}

#[test]
fn a_leader_without_a_majority_steps_down() {
    // Based on etcd's `checkquorum.txt`.
    let mut cluster = led(3);
    cluster.cut(1, 2);
    cluster.cut(1, 3);
    cluster.run(2_500);
    assert!(!cluster.leads(1), "{}", cluster.status());
    cluster.run(2_500);
    assert!(cluster.leads(2) || cluster.leads(3), "{}", cluster.status());
    cluster.cut.clear();
    cluster.run(2_000);
    assert!(cluster.commits_within(1_000));
}

#[test]
fn a_pre_vote_disturbs_no_leader() {
    // Based on etcd's `prevote.txt`.
    let mut cluster = led(3);
    cluster.propose(1).unwrap();
    cluster.settle_among(&[1, 2]);
    cluster.lose_mail_to(&[3]);
    cluster.now += Duration::from_secs(2);
    // Replica 3 lacks an entry.
    cluster.update(3, |core, now| core.campaign(true, false, now));
    cluster.settle_among(&[1, 2, 3]);
    assert!(!cluster.leads(3) && cluster.core(1).term() == 1, "{}", cluster.status());
    cluster.update(2, |core, now| core.campaign(true, false, now));
    cluster.settle();
    assert!(cluster.leads(2) && cluster.core(2).term() == 2, "{}", cluster.status());
}

#[test]
fn followers_that_hear_their_leader_give_no_votes() {
    // Based on etcd's `prevote_checkquorum.txt`.
    let mut cluster = led(3);
    for pre in [true, false] {
        cluster.update(2, |core, now| core.campaign(pre, false, now));
        cluster.settle_among(&[2, 3]);
        assert!(!cluster.leads(2));
    }
    assert_eq!(cluster.core(3).term(), 1);
}

#[test]
fn a_leader_without_a_vote_leads_until_it_hands_over() {
    // Based on etcd's `confchange_v1_remove_leader.txt`.
    let mut cluster = led(3);
    cluster.change(1, Change::Vote([2, 3].into())).unwrap();
    cluster.settle();
    assert!(!cluster.core(1).membership().is_voter(1) && cluster.leads(1));
    let before = cluster.core(1).committed();
    cluster.propose(1).unwrap();
    cluster.settle_among(&[1, 2]);
    assert_eq!(cluster.core(1).committed(), before, "1 and 2 are no majority of 2 and 3");
    cluster.settle();
    assert!(before < cluster.core(1).committed());
    cluster.update(1, |core, _| core.hand_over(core.term(), 2)).unwrap().unwrap();
    cluster.run(1_000);
    assert!(cluster.leads(2) && !cluster.leads(1), "{}", cluster.status());
    cluster.run(10_000);
    assert!(cluster.leads(2) && !cluster.leads(1), "{}", cluster.status());
}

#[test]
fn a_joint_configuration_is_left_once_whatever_is_proposed_meanwhile() {
    // Based on etcd's `confchange_v2_add_double_auto.txt`.
    let mut cluster = Cluster::new(1, &[&[1]]);
    cluster.run(20);
    cluster.add_empty(2);
    cluster.add_empty(3);
    cluster.change(1, Change::Learn(replicas(2..=3))).unwrap();
    cluster.settle();
    cluster.change(1, Change::Vote([1, 2, 3].into())).unwrap();
    cluster.propose(1).unwrap();
    cluster.propose(1).unwrap();
    cluster.run(1_000);
    for node in 1..=3 {
        let membership = cluster.core(node).membership();
        assert!(!membership.is_joint() && membership.is_voter(3), "{}", cluster.status());
    }
    cluster.change(1, Change::Vote([1].into())).unwrap();
    cluster.propose(1).unwrap();
    cluster.settle();
    let is_membership = |entry: &&LogEntry| matches!(entry.payload, Payload::Membership(_));
    let memberships = cluster.logs[&1].iter().filter(is_membership).count();
    assert_eq!(memberships, 6, "the first, learners, joint, settled, joint, settled");
    assert!(cluster.core(1).membership().is_alone(1));
}

#[test]
fn a_leader_is_replaced_by_a_newcomer_within_a_joint_configuration() {
    // Based on etcd's `confchange_v2_replace_leader.txt`.
    let mut cluster = led(3);
    cluster.add_empty(4);
    cluster.change(1, Change::Learn(replicas([4]))).unwrap();
    cluster.settle();
    // The leader's disk hangs, so it cannot leave the joint configuration.
    cluster.change(1, Change::Vote([2, 3, 4].into())).unwrap();
    let all = cluster.nodes();
    cluster.settle_with(&all, &[1]);
    cluster.update(1, |core, _| core.hand_over(core.term(), 4)).unwrap().unwrap();
    cluster.run(2_000);
    assert!(cluster.leads(4), "{}", cluster.status());
    let membership = cluster.core(4).membership();
    assert!(!membership.is_joint() && !membership.is_voter(1));
    cluster.campaign(1);
    cluster.run(3_000);
    assert!(!cluster.leads(1), "{}", cluster.status());
    assert!(cluster.commits_within(3_000));
}

#[test]
fn a_heartbeat_ends_the_probing_of_a_follower() {
    // Based on etcd's `heartbeat_resp_recovers_from_probing.txt`.
    let mut cluster = led(3);
    cluster.update(1, |core, now| core.reconnected(member(2).replica.host, now));
    cluster.run(500);
    cluster.propose(1).unwrap();
    cluster.propose(1).unwrap();
    assert_eq!(appends_to(&cluster, 2), 2, "while it probes, the leader sends one at a time");
}

#[test]
fn a_follower_that_missed_a_commit_hears_of_it_with_a_heartbeat() {
    // Based on etcd's `lagging_commit.txt`.
    let mut cluster = led(3);
    cluster.propose(1).unwrap();
    cluster.propose(1).unwrap();
    cluster.deliver_to(&[2, 3]);
    cluster.sync(3);
    cluster.lose_mail_to(&[1]);
    cluster.settle_among(&[1, 2]);
    cluster.lose_mail_to(&[3]);
    assert_eq!(cluster.core(1).committed(), cluster.core(1).ids().end());
    assert!(cluster.core(3).committed() < cluster.core(1).committed());
    cluster.run(1_000);
    assert_caught_up(&cluster, 3, 1);
}

#[test]
fn the_logs_of_figure_7_become_equal() {
    // Based on etcd's `probe_and_replicate.txt`: figure 7 of the Raft paper, with one extra entry
    // at the start.
    let logs: [&[u64]; 7] = [
        &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6],
        &[1, 1, 1, 4, 4, 5, 5, 6, 6],
        &[1, 1, 1, 4],
        &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6],
        &[1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7],
        &[1, 1, 1, 4, 4, 4, 4],
        &[1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3],
    ];
    let mut cluster = Cluster::new(7, &[&[1, 2, 3, 4, 5, 6, 7]]);
    for (node, terms) in (1..).zip(logs) {
        let disk = cluster.disks.get_mut(&node).unwrap();
        for (index, term) in (1..).zip(terms) {
            let id = LogId { leader: LeaderId { term: *term, node: 10 + term }, index };
            disk.log.push(LogEntry::new(id, Payload::Command(Bytes::from(format!("{term}/{index}")))));
        }
        disk.vote = Vote { term: if node == 1 { 7 } else { terms[terms.len() - 1] }, node: 0 };
        cluster.start(node);
    }
    cluster.elect(1, &[1, 2, 3, 4, 5, 6, 7]);
    cluster.run(3_000);
    for node in 2..=7 {
        assert_eq!(cluster.logs[&node], cluster.logs[&1], "{node}");
        assert_caught_up(&cluster, node, 1);
    }
}

#[test]
fn a_silent_follower_is_sent_no_more_than_a_window() {
    // Based on etcd's `replicate_pause.txt`.
    let mut cluster = led(3);
    cluster.batch = 1;
    (0..200).for_each(|_| assert!(cluster.propose(1).is_ok()));
    assert_eq!(appends_to(&cluster, 3), 64);
    cluster.settle_among(&[1, 2]);
    cluster.lose_mail_to(&[3]);
    cluster.propose(1).unwrap();
    assert_eq!(appends_to(&cluster, 3), 0, "the window is still full");
    cluster.run(3_000);
    assert_caught_up(&cluster, 3, 1);
}

#[test]
fn a_follower_gets_a_snapshot_when_the_log_no_longer_has_what_it_lacks() {
    // Based on etcd's `slow_follower_after_compaction.txt`.
    let mut cluster = led(3);
    (0..4).for_each(|_| assert!(cluster.propose(1).is_ok()));
    cluster.settle_among(&[1, 2]);
    cluster.lose_mail_to(&[3]);
    cluster.compact(1);
    cluster.run(3_000);
    assert_caught_up(&cluster, 3, 1);
    assert!(cluster.commits_within(500));
}

#[test]
fn entries_are_streamed_after_a_snapshot_that_ends_where_the_log_does() {
    // Based on etcd's `snapshot_succeed_via_app_resp.txt`.
    let mut cluster = Cluster::new(3, &[&[1, 2, 3]]);
    cluster.kill(3);
    cluster.campaign(1);
    cluster.settle();
    cluster.compact(1);
    cluster.add_empty(3);
    cluster.run(2_000);
    assert_caught_up(&cluster, 3, 1);
    cluster.propose(1).unwrap();
    cluster.propose(1).unwrap();
    assert_eq!(appends_to(&cluster, 3), 2);
}

#[test]
fn a_snapshot_may_be_older_than_the_log_by_the_time_it_arrives() {
    // Based on etcd's `snapshot_succeed_via_app_resp_behind.txt`.
    let mut cluster = Cluster::new(3, &[&[1, 2, 3]]);
    cluster.kill(3);
    cluster.campaign(1);
    cluster.settle();
    cluster.compact(1);
    cluster.add_empty(3);
    cluster.update(1, |core, now| core.reconnected(member(3).replica.host, now));
    let is_sent =
        |cluster: &Cluster| cluster.mail_to(3).any(|mail| matches!(mail.content, Content::Snapshot(..)));
    for _ in 0..10 {
        if is_sent(&cluster) {
            break;
        }
        cluster.deliver_to(&[3]);
        cluster.sync(3);
        cluster.deliver_to(&[1]);
    }
    assert!(is_sent(&cluster));
    cluster.propose(1).unwrap();
    cluster.settle_among(&[1, 2]);
    cluster.run(2_000);
    assert_caught_up(&cluster, 3, 1);
}

#[test]
fn a_slow_disk_acknowledges_no_entry_that_was_replaced_meanwhile() {
    // Based on etcd's `async_storage_writes_append_aba_race.txt`.
    let mut cluster = led(7);
    cluster.elect(2, &[1, 2, 3, 4, 5, 6, 7]);
    cluster.run(500);
    let end = cluster.core(1).ids().end();
    // Only replica 1 receives this entry, and its disk is slow.
    cluster.propose(2).unwrap();
    cluster.deliver_to(&[1]);
    cluster.lose_mail_to(&[3, 4, 5, 6, 7]);
    // Replica 3 is elected and overwrites the entry.
    cluster.elect(3, &[3, 4, 5, 6]);
    for _ in 0..4 {
        cluster.deliver_to(&[1]);
        cluster.deliver_to(&[3]);
    }
    cluster.mail.retain(|mail| mail.from != 1);
    cluster.kill(3);
    cluster.elect(4, &[4, 5, 6, 7]);
    for _ in 0..6 {
        cluster.deliver_to(&[1]);
        cluster.deliver_to(&[4]);
    }
    // The slow disk completes its writes one at a time.
    assert!(3 <= cluster.disks[&1].queue.len(), "the situation came about");
    while cluster.sync_one(1) {
        let core = cluster.core(1);
        for index in 0..core.durable {
            let saved = cluster.disks[&1].get(index).map(|entry| entry.id);
            assert_eq!(saved, core.ids().get(index), "entry {index} counts as durable");
        }
    }
    cluster.run(3_000);
    assert!(end < cluster.core(1).committed());
    assert_caught_up(&cluster, 1, 4);
}
