//! Fault injection: the phases of a scenario in which peers crash or lose contact.

use super::{LOOK_EVERY, Run};
use crate::cluster::{Cluster, Dropped};
use crate::engine::{Death, Node};
use crate::measure::Measure;
use crate::scenario::{Churn, Kill, Partition, Silence};
use crate::subject::Subject;
use rand::RngExt;
use skein_gossip::Time;
use std::time::Duration;

impl<P: Subject> Run<'_, P> {
    pub(super) fn kill(&mut self, kill: &Kill) {
        self.cluster.kill_part(kill.part.0, kill.death.into());
        let begin = self.cluster.now();
        let survivors = self.cluster.live();
        let acquainted = self.cluster.acquainted().first().copied().unwrap_or_default();
        self.note(Measure::Acquainted, acquainted as f64 / survivors.len().max(1) as f64);
        let mut broadcasts = Vec::new();
        let (mut one, mut connected) = (None, None);
        let steps = (kill.within.0.as_millis() / LOOK_EVERY.as_millis()) as u32;
        let last_sent = kill.every.0 * kill.broadcasts as u32;
        let steps = steps + (last_sent.as_millis() / LOOK_EVERY.as_millis()) as u32 + 1;
        for step in 0..=steps {
            let now = begin + LOOK_EVERY * step;
            // Send the broadcasts due before the next check, each at its scheduled time.
            while broadcasts.len() < kill.broadcasts && begin + kill.every.0 * broadcasts.len() as u32 <= now
            {
                self.cluster.run_until(begin + kill.every.0 * broadcasts.len() as u32);
                let at = self.cluster.rng().random_range(0..survivors.len());
                broadcasts.push(self.cluster.broadcast(survivors[at]));
            }
            self.cluster.run_until(now);
            let look = one.is_none() || now.since(begin) == kill.within.0;
            if look && now.since(begin) <= kill.within.0 {
                let largest = self.cluster.components().first().copied().unwrap_or_default();
                if largest == survivors.len() && one.is_none() {
                    one = Some(now.since(begin).as_secs_f64());
                }
                connected = Some(largest as f64 / survivors.len().max(1) as f64);
            }
        }
        self.note(Measure::OneComponent, one.unwrap_or(f64::INFINITY));
        self.note(Measure::Connected, connected.unwrap_or_default());
        if !broadcasts.is_empty() {
            let due = broadcasts.len() * (survivors.len().max(2) - 1);
            let delivered: usize = broadcasts
                .iter()
                .map(|number| {
                    survivors.iter().filter(|node| self.cluster.sent(*number).reached(**node)).count() - 1
                })
                .sum();
            self.note(Measure::Delivered, delivered as f64 / due as f64);
        }
    }

    pub(super) fn silence(&mut self, silence: &Silence) {
        let (graph, live) = self.cluster.graph();
        self.cluster.watch_drops();
        self.cluster.drops.clear();
        let begin = self.cluster.now();
        self.cluster.kill_part(silence.part.0, Death::Silent);
        let dead: Vec<bool> = live.iter().map(|node| self.cluster.sim.get(*node).is_none()).collect();
        let mut due = 0;
        for at in 0..live.len() {
            let theirs = graph.neighbours(at as u32).iter().filter(|to| dead[**to as usize]).count();
            due += if dead[at] { 0 } else { theirs };
        }
        self.cluster.run(silence.within.0);
        let (of_dead, of_live): (Vec<Dropped>, Vec<Dropped>) =
            self.cluster.drops.iter().partition(|drop| self.cluster.sim.get(drop.neighbour).is_none());
        let mut times: Vec<f64> = of_dead.iter().map(|drop| drop.at.since(begin).as_secs_f64()).collect();
        let alarms = of_live.len();
        times.sort_by(f64::total_cmp);
        // An undetected failure has an infinite detection time.
        times.resize(times.len().max(due), f64::INFINITY);
        let quantile =
            |part: f64| times.get(((times.len() as f64 * part) as usize).min(times.len().max(1) - 1));
        let (half, most) = (quantile(0.5).copied(), quantile(0.99).copied());
        self.note(Measure::NoticedP50, half.unwrap_or_default());
        self.note(Measure::NoticedP99, most.unwrap_or_default());
        self.note(Measure::FalseAlarms, alarms as f64);
    }

    pub(super) fn churn(&mut self, churn: &Churn) {
        let begin = self.cluster.now();
        let end = begin + churn.length.0;
        let per_second = churn.part_per_minute.0 * self.cluster.live().len() as f64 / 60.0;
        let between = Duration::from_secs_f64(1.0 / per_second.max(1e-6));
        let (mut next_kill, mut next_broadcast) = (begin + between, begin + churn.every.0);
        let mut back: std::collections::VecDeque<(Time, Node)> = Default::default();
        let mut waiting: std::collections::VecDeque<usize> = Default::default();
        let (mut all, mut whole, mut due, mut missed) = (0, 0, 0, 0);
        loop {
            let check = waiting.front().map(|number| self.cluster.sent(*number).at + churn.within.0);
            let back_at = back.front().map(|(at, _)| *at);
            let going = |at: Time| (at <= end).then_some(at);
            let times = [going(next_kill), going(next_broadcast), back_at, check];
            let Some(now) = times.iter().flatten().min().copied() else { break };
            self.cluster.run_until(now);
            if Some(now) == check
                && let Some(number) = waiting.pop_front()
            {
                let (stable, lacking) = self.cluster.missed(number, churn.margin.0);
                all += 1;
                whole += usize::from(lacking == 0);
                due += stable;
                missed += lacking;
            } else if Some(now) == back_at
                && let Some((_, node)) = back.pop_front()
            {
                let contact = self.cluster.any();
                self.cluster.restart(node, contact);
            } else if now == next_broadcast {
                next_broadcast = next_broadcast + churn.every.0;
                let stable = |cluster: &Cluster<P>, node| cluster.up_since(node) + churn.margin.0 <= now;
                let drawn: Vec<Node> = (0..100).map(|_| self.cluster.any()).collect();
                let origin = drawn.into_iter().find(|node| stable(&self.cluster, *node));
                if let Some(origin) = origin {
                    waiting.push_back(self.cluster.broadcast(origin));
                }
            } else {
                next_kill = next_kill + between;
                let node = self.cluster.any();
                self.cluster.kill(node, churn.death.into());
                back.push_back((now + churn.gone.0, node));
            }
        }
        self.note(Measure::StableReached, whole as f64 / all.max(1) as f64);
        self.note(Measure::StableDelivered, 1.0 - missed as f64 / due.max(1) as f64);
    }

    pub(super) fn partition(&mut self, partition: &Partition) {
        let border = (self.cluster.len() as f64 * partition.part.0) as u32;
        self.cluster.partition(|node| u8::from(node.0 < border));
        self.cluster.run(partition.length.0);
        self.cluster.heal();
        let whole = self.cluster.live().len();
        let took = self.cluster.run_while_not(LOOK_EVERY, partition.within.0, |cluster| {
            cluster.components().first() == Some(&whole)
        });
        self.note(Measure::Healed, took.map_or(f64::INFINITY, |took| took.as_secs_f64()));
    }
}
