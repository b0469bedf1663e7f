//! Random runs from one seed: messages are lost, reordered and duplicated, disks are slow or full,
//! crashes lose unsynced data, and members change.

use super::cluster::{Cluster, member, replicas};
use super::seeds;
use crate::core::Core;
use crate::membership::{Change, Membership};
use std::collections::BTreeSet;
use std::time::Duration;

const REPLICAS: u64 = 5;

impl Cluster {
    /// Advances the time by up to 2 ms. Each disk makes progress in a third of the steps, except
    /// that of replica `slow`, which rarely makes any.
    pub fn step(&mut self, slow: u64) {
        self.now += Duration::from_micros(200 + self.rng.below(2000));
        let now = self.now;
        let due: Vec<_> = self.mail.extract_if(.., |mail| mail.arrives <= now).collect();
        due.into_iter().for_each(|mail| self.deliver(mail));
        for node in self.nodes() {
            if self.rng.below(if node == slow { 200 } else { 3 }) == 0 {
                self.sync_one(node);
            }
            self.tick(node);
        }
        let has_lease = |core: &&Core| core.lease(core.term(), now).is_some();
        let leases: Vec<_> = self.cores.values().filter(has_lease).map(|core| core.me.replica_id).collect();
        assert!(leases.len() <= 1, "leases at the same time: {leases:?}");
    }

    /// Crashes a replica after its disk has carried out some of its pending writes.
    fn crash(&mut self, node: u64) {
        self.cores.remove(&node);
        for _ in 0..self.rng.below(4) {
            self.disks.get_mut(&node).unwrap().sync_one();
        }
        self.kill(node);
    }

    /// Starts a replica. The others notice that it can be reached again.
    fn restart(&mut self, node: u64) {
        self.start(node);
        for other in self.nodes() {
            self.update(other, |core, now| core.reconnected(member(node).replica.host, now));
        }
    }

    fn propose_everywhere(&mut self) {
        // Every replica that believes it is the leader accepts the proposal.
        for node in self.nodes() {
            let _ = self.propose(node);
        }
    }

    fn change_at_random(&mut self) {
        let Some(leader) = self.leader() else { return };
        let some: BTreeSet<u64> = (1..=REPLICAS).filter(|_| self.rng.below(2) == 0).chain([leader]).collect();
        let change = match self.rng.below(3) {
            0 => Change::Learn(replicas(1..=REPLICAS)),
            1 => Change::Vote(some),
            _ => Change::Leave(some),
        };
        // The change is rejected if it is invalid or another one is in progress.
        let _ = self.change(leader, change);
    }

    /// Ends a leader's term if its leadership transfer does not complete, as the production code
    /// does.
    fn end_handovers(&mut self) {
        for node in self.nodes() {
            self.update(node, |core, now| {
                if core.is_handing_over() {
                    core.end_term(core.term(), now);
                }
            });
        }
    }

    /// Occasionally injects a random fault. May also repeat the bootstrap call for `founders`.
    fn trouble(&mut self, slow: &mut u64, founders: &Membership) {
        let node = 1 + self.rng.below(REPLICAS);
        let other = 1 + self.rng.below(REPLICAS);
        match self.rng.below(600) {
            0 if 3 < self.cores.len() => self.crash(node),
            1..4 if !self.cores.contains_key(&node) => self.restart(node),
            4 => drop(self.cut.insert((node, other))),
            5 | 6 => self.cut.clear(),
            7 => self.loss = 50 * self.rng.below(8),
            8..12 => self.change_at_random(),
            12..18 if self.disks[&node].queue.is_empty() => self.compact(node),
            18 => drop(self.update(node, |core, _| core.hand_over(core.term(), other))),
            19 => self.end_handovers(),
            20 => drop(self.update(node, |core, now| core.reconnected(member(other).replica.host, now))),
            22..100 => self.propose_everywhere(),
            100..130 => *slow = self.rng.below(REPLICAS + 3),
            130..160 if founders.is_voter(node) => {
                self.update(node, |core, now| core.bootstrap(founders.clone(), now));
            }
            400 => self.full = [0, 0, 30][self.rng.below(3) as usize],
            _ => {}
        }
    }

    /// Clears all faults, then checks that a leader is elected and that all member logs converge.
    fn heal(&mut self) {
        (self.loss, self.full) = (0, 0);
        self.cut.clear();
        self.end_handovers();
        for node in self.nodes() {
            if !self.cores.contains_key(&node) {
                self.restart(node);
            }
        }
        for turn in 0..30_000 {
            self.step(0);
            assert!(self.stopped.is_empty(), "{}", self.status());
            if turn % 500 == 0 {
                self.propose_everywhere();
            }
            let Some(leader) = self.leader().filter(|_| 3_000 < turn && turn % 50 == 0) else { continue };
            let core = self.core(leader);
            let (term, end) = (core.term(), core.ids().end());
            let is_equal = |node: &u64| {
                let core = self.core(*node);
                (core.term(), core.committed(), core.ids().end()) == (term, end, end)
            };
            if !core.membership().is_joint() && core.membership().nodes().keys().all(is_equal) {
                return;
            }
        }
        panic!("the logs do not become equal:\n{}", self.status());
    }
}

/// Runs one seed. Returns the number of committed entries and the number of terms with a leader.
pub fn run(seed: u64) -> (usize, usize) {
    let mut cluster = Cluster::empty(REPLICAS, seed);
    (cluster.latency, cluster.batch) = (Duration::from_millis(3), 1 + seed as usize % 3);
    // Many groups start with one member and grow.
    let founders = Membership::of(replicas(1..=[3, 1][(seed % 2) as usize]));
    for node in founders.voters() {
        cluster.update(node, |core, now| core.bootstrap(founders.clone(), now));
    }
    let mut slow = 0;
    for _ in 0..6000 {
        cluster.step(slow);
        cluster.trouble(&mut slow, &founders);
    }
    cluster.heal();
    (cluster.committed.len(), cluster.leaders.len())
}

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn committed_entries_stay_whatever_happens_to_replicas_disks_and_messages() {
    let runs = seeds(60);
    let (mut entries, mut terms) = (0, 0);
    for seed in runs.clone() {
        println!("seed {seed}");
        let (more_entries, more_terms) = run(seed);
        (entries, terms) = (entries + more_entries, terms + more_terms);
    }
    let count = (runs.end - runs.start) as usize;
    assert!(
        20 * count < entries && 2 * count < terms,
        "too little happened: {entries} entries, {terms} terms"
    );
}
