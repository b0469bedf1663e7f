//! Tests for the Raft core. This module tests individual rules, and its submodules test whole
//! groups. See `docs/TESTING.md` for longer runs.

mod cluster;
mod disk;
mod elections;
mod etcd;
mod planted;
mod random;
mod reported;
mod script;
mod search;
mod trace;

use super::*;
use crate::types::{LeaderId, Payload};
use cluster::{Cluster, member, replicas};
use std::assert_matches;

/// The seeds to run: `SKEIN_SEEDS` of them (a few by default), starting at `SKEIN_SEED`.
fn seeds(few: u64) -> std::ops::Range<u64> {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse().ok());
    let first = number("SKEIN_SEED").unwrap_or(0);
    first..first + number("SKEIN_SEEDS").unwrap_or(few)
}

#[test]
fn a_leader_without_a_majority_and_a_follower_without_a_leader_know_it_within_seconds() {
    let mut cluster = Cluster::new(3, &[&[1, 2, 3]]);
    let led = |cluster: &Cluster, nodes: &[u64]| -> Vec<bool> {
        nodes.iter().map(|node| cluster.core(*node).is_led(cluster.now)).collect()
    };
    cluster.run(4000);
    assert_eq!(led(&cluster, &[1, 2, 3]), [true; 3]);
    let leader = cluster.leader().unwrap();
    let others: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
    // The group holds an election without this replica.
    cluster.kill(leader);
    for _ in 0..400 {
        cluster.run(10);
        assert_eq!(led(&cluster, &others), [true; 2]);
    }
    let leader = cluster.leader().unwrap();
    let follower = others.into_iter().find(|node| *node != leader).unwrap();
    cluster.kill(follower);
    cluster.run(4000);
    assert!(!cluster.leads(leader), "it leads without a majority");
    assert_eq!(led(&cluster, &[leader]), [false]);
    cluster.kill(leader);
    cluster.start(follower);
    cluster.run(4000);
    assert_eq!(led(&cluster, &[follower]), [false]);
    cluster.start(leader);
    cluster.run(4000);
    assert_eq!(led(&cluster, &[leader, follower]), [true; 2]);
}

#[test]
fn a_vote_is_given_away_once_and_only_when_it_is_saved() {
    let now = Instant::now();
    let later = now + Duration::from_secs(5);
    let rules = Rules { me: member(1), timing: Timing::default(), heartbeats_from: now, seed: 1 };
    let mut core = Core::new(rules, Recovered::default(), now);
    let ask = |term| Message::RequestVote { pre: false, term, last: None, transfer: false };
    core.receive(member(2), ask(3), later);
    let vote = Vote { term: 3, node: 2 };
    assert_eq!(core.next_effect(), Some(Effect::SaveVote(vote)));
    assert_eq!(core.next_effect(), None, "it is not saved yet");
    core.receive(member(3), ask(3), later);
    let no = Message::VoteResponse { pre: false, term: 3, asked: 3, granted: false };
    assert_eq!(core.next_effect(), Some(Effect::Send { to: member(3), message: no }));
    core.vote_saved(vote, later);
    let yes = Message::VoteResponse { pre: false, term: 3, asked: 3, granted: true };
    assert_eq!(core.next_effect(), Some(Effect::Send { to: member(2), message: yes }));
}

#[test]
fn a_group_that_found_no_room_when_it_was_founded_can_be_founded_again() {
    let now = Instant::now();
    let rules = Rules { me: member(1), timing: Timing::default(), heartbeats_from: now, seed: 1 };
    let mut core = Core::new(rules, Recovered::default(), now);
    let first = Membership::of(replicas(1..=3));
    core.bootstrap(first.clone(), now);
    while core.next_effect().is_some() {}
    // Simulate a full log: the first entry is rejected, but the replica's vote for itself is saved
    // later.
    core.not_written(0);
    while core.next_effect().is_some() {}
    assert_eq!(core.ids().end(), 0);
    core.bootstrap(first.clone(), now);
    assert_eq!(core.membership(), &first);
}

#[test]
fn a_replica_that_has_something_else_where_all_is_committed_stops() {
    let now = Instant::now();
    let rules = Rules { me: member(1), timing: Timing::default(), heartbeats_from: now, seed: 1 };
    let entry =
        |term, index| LogEntry::new(LogId { leader: LeaderId { term, node: 2 }, index }, Payload::Blank);
    let mut ids = LogIds::default();
    (0..4).for_each(|index| ids.append(entry(1, index).id));
    let mut core = Core::new(rules, Recovered { ids, committed: 3, ..Recovered::default() }, now);
    let entries = vec![entry(2, 1), entry(2, 2)];
    let previous = Some(entry(1, 0).id);
    core.receive(member(2), Message::Append { term: 2, stamp: 1, committed: 0, previous, entries }, now);
    assert_matches!(core.next_effect(), Some(Effect::SaveVote(_)));
    assert_matches!(core.next_effect(), Some(Effect::Diverged(_)));
}

#[test]
fn an_idle_leader_tells_its_last_commit_with_a_blank_entry_only_while_a_voter_is_silent() {
    let mut cluster = etcd::led(3);
    let appended = |cluster: &mut Cluster| {
        let end = cluster.core(1).ids().end();
        cluster.update(1, |core, now| core.write_if_degraded(now));
        cluster.core(1).ids().end() - end
    };
    assert_eq!(appended(&mut cluster), 0);
    cluster.kill(3);
    cluster.run(4000);
    assert_eq!(appended(&mut cluster), 1);
    assert_eq!(appended(&mut cluster), 0, "the first one is not committed yet");
    cluster.start(3);
    cluster.run(4000);
    assert!(cluster.leads(1));
    assert_eq!(appended(&mut cluster), 0);
}

/// A follower that has committed and purged ten entries from term 1 and five from term 2.
fn purged_follower(now: Instant) -> Core {
    let rules = Rules { me: member(1), timing: Timing::default(), heartbeats_from: now, seed: 1 };
    let mut ids = LogIds::default();
    (0..15).for_each(|index| ids.append(LogId { leader: LeaderId { term: 1 + index / 10, node: 1 }, index }));
    ids.purge(ids.last().unwrap());
    let vote = Vote { term: 3, node: 2 };
    Core::new(rules, Recovered { vote, ids, committed: 15, ..Recovered::default() }, now)
}

#[test]
fn entries_that_contradict_purged_ones_stop_the_replica() {
    let now = Instant::now();
    let mut core = purged_follower(now);
    let previous = Some(LogId { leader: LeaderId { term: 1, node: 1 }, index: 9 });
    let entries =
        vec![LogEntry::new(LogId { leader: LeaderId { term: 3, node: 2 }, index: 10 }, Payload::Blank)];
    core.receive(member(2), Message::Append { term: 3, stamp: 1, committed: 0, previous, entries }, now);
    assert_matches!(core.next_effect(), Some(Effect::Diverged(_)));
    assert_eq!(core.next_effect(), None, "nothing is acknowledged");
}

#[test]
fn a_snapshot_that_lacks_committed_entries_stops_the_replica() {
    let mut core = purged_follower(Instant::now());
    core.check_snapshot(&Lineage::of_terms(&[(1, 10), (2, 7), (3, 1000)]));
    assert_eq!(core.next_effect(), None);
    core.check_snapshot(&Lineage::of_terms(&[(1, 10), (2, 4), (3, 1000)]));
    assert_matches!(core.next_effect(), Some(Effect::Diverged(_)));
}

#[test]
fn a_snapshot_is_acknowledged_when_the_log_that_begins_after_it_is_durable() {
    let now = Instant::now();
    let rules = Rules { me: member(1), timing: Timing::default(), heartbeats_from: now, seed: 1 };
    let vote = Vote { term: 1, node: 2 };
    let mut core = Core::new(rules, Recovered { vote, ..Recovered::default() }, now);
    core.receive(member(2), Message::Heartbeat { term: 1, stamp: 7, committed: 0 }, now);
    let acknowledged = |core: &mut Core| {
        let mut last = None;
        while let Some(effect) = core.next_effect() {
            if let Effect::Send { message: Message::AppendAccepted { end, .. }, .. } = effect {
                last = Some(end);
            }
        }
        last
    };
    assert_eq!(acknowledged(&mut core), Some(0));
    let last = LogId { leader: LeaderId { term: 1, node: 2 }, index: 9 };
    let installed = core.installed(last, StoredMembership::default());
    // The snapshot must not be acknowledged before the log write completes. If the data directory
    // had been replaced, the snapshot would be missing after a restart.
    assert_eq!(acknowledged(&mut core), Some(0));
    core.written(installed.epoch, 10);
    assert_eq!(acknowledged(&mut core), Some(10));
}
