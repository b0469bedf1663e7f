//! Partial network partitions. As long as a majority of voters is connected, writes must resume
//! within seconds, regardless of the other links.

use super::cluster::{Cluster, member, replicas};
use super::etcd::led;
use super::seeds;
use crate::core::Core;
use crate::membership::Change;
use crate::types::LogEntry;
use std::collections::BTreeSet;
use std::time::Duration;

/// The time limit for writes to resume. It allows two lease periods for the old leader to step
/// down, another for its last follower to become free to vote, and time for a few failed elections.
const MOST: Duration = Duration::from_secs(8);

impl Cluster {
    /// Randomly chooses replicas that form a majority in every voter set known to any replica. Half
    /// of the time, excludes the leader if the other replicas are sufficient.
    fn draw_majority(&mut self) -> BTreeSet<u64> {
        let members = self.cores.values().flat_map(|core| &core.members);
        let configs: BTreeSet<BTreeSet<u64>> =
            members.flat_map(|stored| stored.membership.configs()).cloned().collect();
        let leader = self.leader().filter(|_| self.rng.below(2) == 0);
        let mut nodes: Vec<(bool, u64, u64)> = self
            .nodes()
            .into_iter()
            .map(|node| (Some(node) == leader, self.rng.below(1 << 32), node))
            .collect();
        nodes.sort_unstable();
        let mut majority = BTreeSet::new();
        for (_, _, node) in nodes {
            let is_majority =
                |config: &BTreeSet<u64>| config.len() < 2 * config.intersection(&majority).count();
            if configs.iter().all(is_majority) {
                break;
            }
            majority.insert(node);
        }
        majority
    }

    /// Cuts some links, in one or both directions, but none between the replicas in `connected`.
    fn cut_links_beside(&mut self, connected: &BTreeSet<u64>) {
        let before = std::mem::take(&mut self.cut);
        let nodes = self.nodes();
        for (at, a) in nodes.iter().enumerate() {
            for b in nodes[at + 1..].iter().filter(|b| !connected.contains(a) || !connected.contains(b)) {
                match self.rng.below(6) {
                    0..3 => self.cut(*a, *b),
                    3 => drop(self.cut.insert((*a, *b))),
                    4 => drop(self.cut.insert((*b, *a))),
                    _ => {}
                }
            }
        }
        // Re-establish broken connections. Other connections are unaffected.
        for (from, to) in before.difference(&self.cut.clone()) {
            if self.rng.below(2) == 0 {
                self.update(*from, |core, now| core.reconnected(member(*to).replica.host, now));
            }
        }
    }

    /// Proposes writes until one commits; `None` if that takes longer than [`MOST`]. Calls
    /// `meanwhile` with the elapsed time.
    fn time_to_commit(&mut self, mut meanwhile: impl FnMut(&mut Cluster, Duration)) -> Option<Duration> {
        let began = self.now;
        let mut proposed: Vec<LogEntry> = Vec::new();
        let mut next = began;
        while self.now < began + MOST {
            if next <= self.now {
                next = self.now + Duration::from_millis(50);
                for node in self.nodes() {
                    if self.propose(node).is_ok() {
                        proposed.extend(self.logs[&node].last().cloned());
                    }
                }
            }
            self.step(0);
            let passed = self.now - began;
            meanwhile(self, passed);
            if proposed.iter().any(|entry| self.committed.get(&entry.id.index) == Some(entry)) {
                return Some(passed);
            }
        }
        None
    }

    /// Makes the leader start a voter change.
    fn begin_change(&mut self) {
        let Some(leader) = self.leader() else { return };
        let nodes = self.nodes();
        let _ = self.change(leader, Change::Learn(replicas(nodes.clone())));
        (0..100).for_each(|_| self.step(0));
        let few = 3.min(nodes.len());
        let mut voters: BTreeSet<u64> = nodes.into_iter().filter(|_| self.rng.below(2) == 0).collect();
        voters.extend((1..=few as u64).filter(|_| self.rng.below(2) == 0));
        if !voters.is_empty() {
            let _ = self.change(leader, Change::Vote(voters));
        }
        (0..self.rng.below(8)).for_each(|_| self.step(0));
    }
}

/// Repeatedly cuts links, and returns the time taken to commit a write after each cut. If `flaps`
/// is set, the unreliable links flap continuously.
fn run(seed: u64, replicas: u64, voters: &[&[u64]], flaps: bool) -> Vec<Duration> {
    let mut cluster = Cluster::new(replicas, voters);
    cluster.latency = Duration::from_millis(3);
    cluster.rng = super::Rng::new(seed);
    // Each replica draws its own election timeout.
    cluster.nodes().into_iter().for_each(|node| cluster.start(node));
    let mut times = Vec::new();
    for _ in 0..8 {
        let majority = cluster.draw_majority();
        cluster.cut_links_beside(&majority);
        for node in cluster.nodes() {
            if !majority.contains(&node) && cluster.rng.below(4) == 0 {
                cluster.kill(node);
            }
        }
        let mut next = Duration::from_millis(100);
        let time = cluster.time_to_commit(|cluster, passed| {
            if flaps && next <= passed {
                next = passed + Duration::from_millis(100 + cluster.rng.below(900));
                cluster.cut_links_beside(&majority);
            }
        });
        let Some(time) = time else {
            let cut = &cluster.cut;
            panic!(
                "seed {seed}: {majority:?} are connected, and commit nothing; cut: {cut:?}\n{}",
                cluster.status()
            );
        };
        times.push(time);
        for _ in 0..cluster.rng.below(1000) {
            cluster.step(0);
        }
        for node in cluster.nodes() {
            if !cluster.cores.contains_key(&node) {
                cluster.start(node);
            }
        }
        if cluster.rng.below(2) == 0 {
            cluster.begin_change();
        }
    }
    times
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn a_connected_majority_commits_writes_whatever_other_links_do() {
    let groups: [(u64, &[&[u64]]); 6] = [
        (3, &[&[1, 2, 3]]),
        (4, &[&[1, 2, 3, 4]]),
        (5, &[&[1, 2, 3, 4, 5]]),
        (4, &[&[1, 2, 3], &[2, 3, 4]]),
        (5, &[&[1, 2, 3], &[3, 4, 5]]),
        (6, &[&[1, 2, 3], &[2, 3, 4, 5, 6]]),
    ];
    for (count, voters) in groups {
        for flaps in [false, true] {
            let mut times: Vec<Duration> =
                seeds(15).flat_map(|seed| run(seed, count, voters, flaps)).collect();
            times.sort_unstable();
            let (median, longest) = (times[times.len() / 2], times[times.len() - 1]);
            println!("{voters:?}, links flap: {flaps}: writes go on after {median:?}, at most {longest:?}");
        }
    }
}

#[test]
fn an_old_leader_that_is_heard_now_and_then_stops_no_majority() {
    // Replica 1 is the leader and can reach only one follower at a time. The followers can reach
    // each other.
    for slot in [150, 300, 450, 900, 1300] {
        let mut cluster = led(5);
        cluster.latency = Duration::from_millis(3);
        cluster.kill(5);
        let began = cluster.now;
        let mut heard = 0;
        let mut times = Vec::new();
        for _ in 0..10 {
            let time = cluster.time_to_commit(|cluster, _| {
                let turn = 2 + (cluster.now - began).as_millis() as u64 / slot % 3;
                if turn != heard {
                    heard = turn;
                    cluster.cut.clear();
                    (2..=4).filter(|node| *node != turn).for_each(|node| cluster.cut(1, node));
                }
            });
            let time = time.unwrap_or_else(|| panic!("heard for {slot} ms at a time:\n{}", cluster.status()));
            times.push(time);
        }
        println!("1 is heard for {slot} ms at a time: writes take {times:?}");
    }
}

#[test]
fn a_removed_leader_is_elected_if_only_it_knows_of_its_removal() {
    // The voters change from 1, 2, 3 to 3, 4, 5, and only replica 1 has the entry that completes
    // the change (thesis, 4.2.2).
    let mut cluster = led(3);
    cluster.add_empty(4);
    cluster.add_empty(5);
    cluster.change(1, Change::Learn(replicas(4..=5))).unwrap();
    cluster.settle();
    cluster.change(1, Change::Vote([3, 4, 5].into())).unwrap();
    cluster.sync(1);
    let is_joint = |cluster: &Cluster| cluster.core(1).membership().is_joint();
    while is_joint(&cluster) {
        cluster.deliver_to(&[2, 3, 4, 5]);
        (2..=5).for_each(|node| cluster.sync(node));
        cluster.deliver_to(&[1]);
    }
    cluster.sync(1);
    cluster.mail.clear();
    // Replicas 1, 3 and 4 are a majority of both sets.
    [1, 2, 5].into_iter().for_each(|node| cluster.kill(node));
    cluster.start(1);
    assert!(!cluster.core(1).membership().is_voter(1) && cluster.core(3).membership().is_joint());
    assert!(cluster.commits_within(10_000), "{}", cluster.status());
    assert_eq!(cluster.cores.values().map(Core::term).collect::<BTreeSet<_>>().len(), 1);
}
