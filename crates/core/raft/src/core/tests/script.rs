//! Replicas that a test drives step by step. Messages arrive immediately and in order.

use super::cluster::{Cluster, Mail};
use crate::core::Core;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

impl Cluster {
    /// Delivers the pending messages addressed to these replicas, without delivering any resulting
    /// responses.
    pub fn deliver_to(&mut self, nodes: &[u64]) {
        let now = self.now;
        let due = self.mail.extract_if(.., |mail| nodes.contains(&mail.to) && mail.arrives <= now);
        due.collect::<Vec<_>>().into_iter().for_each(|mail| self.deliver(mail));
    }

    /// Drops the messages for these replicas.
    pub fn lose_mail_to(&mut self, nodes: &[u64]) {
        self.mail.retain(|mail| !nodes.contains(&mail.to));
    }

    pub fn mail_to(&self, node: u64) -> impl Iterator<Item = &Mail> {
        self.mail.iter().filter(move |mail| mail.to == node)
    }

    /// Completes all pending writes on a replica's disk.
    pub fn sync(&mut self, node: u64) {
        while self.sync_one(node) {}
    }

    /// Delivers messages and completes disk writes among `nodes` until they are quiescent.
    pub fn settle_among(&mut self, nodes: &[u64]) {
        self.settle_with(nodes, &[]);
    }

    /// Like `settle_among`, but the disks in `hung` make no progress.
    pub fn settle_with(&mut self, nodes: &[u64], hung: &[u64]) {
        let all: BTreeSet<u64> = nodes.iter().copied().collect();
        for _ in 0..100_000 {
            let mut busy = false;
            for node in nodes.iter().filter(|node| !hung.contains(node)) {
                while self.sync_one(*node) {
                    busy = true;
                }
            }
            let now = self.now;
            let is_next =
                |mail: &Mail| all.contains(&mail.from) && all.contains(&mail.to) && mail.arrives <= now;
            if let Some(at) = self.mail.iter().position(is_next) {
                let mail = self.mail.remove(at);
                self.deliver(mail);
                busy = true;
            }
            if !busy {
                return;
            }
        }
        panic!("they never come to rest:\n{}", self.status());
    }

    pub fn settle(&mut self) {
        self.settle_among(&self.nodes());
    }

    /// Advances the time. Timers expire, and all resulting work completes immediately.
    pub fn run(&mut self, millis: u64) {
        self.run_with(millis, &[]);
    }

    /// Like `run`, but the disks in `hung` make no progress.
    pub fn run_with(&mut self, millis: u64, hung: &[u64]) {
        let nodes = self.nodes();
        for _ in 0..millis / 10 {
            self.now += Duration::from_millis(10);
            nodes.iter().for_each(|node| self.tick(*node));
            self.settle_with(&nodes, hung);
        }
    }

    /// Makes a replica request votes. No voter is bound by a lease, because no leader has sent
    /// messages recently.
    pub fn elect(&mut self, node: u64, voters: &[u64]) {
        self.now += Duration::from_secs(2);
        self.campaign(node);
        self.settle_among(voters);
        assert!(self.leads(node), "{node} is not elected:\n{}", self.status());
    }

    pub fn campaign(&mut self, node: u64) {
        self.update(node, |core, now| core.campaign(false, false, now));
    }

    /// Whether a write commits within this time.
    pub fn commits_within(&mut self, millis: u64) -> bool {
        self.commits_with(millis, &[])
    }

    /// Like `commits_within`, but the disks in `hung` make no progress.
    pub fn commits_with(&mut self, millis: u64, hung: &[u64]) -> bool {
        let end: Instant = self.now + Duration::from_millis(millis);
        while self.now < end {
            let leader = self.leader();
            let proposed = leader.and_then(|leader| Some((leader, self.propose(leader).ok()?)));
            self.run_with(50, hung);
            let has = |(leader, index)| self.cores.get(&leader).map(Core::committed) > Some(index);
            if proposed.is_some_and(has) {
                return true;
            }
        }
        false
    }
}
