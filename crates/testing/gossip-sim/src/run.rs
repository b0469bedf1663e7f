//! Runs a scenario's phases in order and collects the measurements.

use crate::cluster::Cluster;
use crate::engine::{Counters, Node, Protocol, Tally};
use crate::graph::Graph;
use crate::measure::Measure;
use crate::scenario::{Broadcasts, Facts, Join, Joins, Look, Phase, Query, Scenario, Slow, Target, Through};
use crate::subject::{Class, Subject};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use skein_gossip::Time;
use std::time::Duration;

mod failures;

/// The interval at which the overlay is checked while the run waits for a single component.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The result of one run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The seed used for the run.
    pub seed: u64,
    /// Values in the order of measurement. If several phases measure the same quantity, the worst
    /// value counts.
    pub values: Vec<(Measure, f64)>,
    /// A hash of the history; see [`Sim::trace`](crate::Sim::trace).
    pub trace: u64,
    /// The number of events delivered to peers.
    pub events: u64,
    /// The simulated time.
    pub simulated: Duration,
}

impl Outcome {
    /// The value of a measure.
    pub fn value(&self, measure: Measure) -> Option<f64> {
        self.values.iter().find(|(name, _)| *name == measure).map(|(_, value)| *value)
    }
}

/// Executes a scenario with one seed.
/// * `shared`: the data that all peers share; see [`Protocol::Shared`].
/// * `peers`: overrides the scenario's number of peers.
pub fn run<P: Subject>(
    scenario: &Scenario,
    seed: u64,
    peers: Option<usize>,
    shared: <P as Protocol>::Shared,
) -> (Outcome, Cluster<P>) {
    let size = peers.unwrap_or(scenario.peers.0);
    let mut run = Run {
        cluster: Cluster::with(size, seed, scenario.network.network(), shared),
        values: Vec::new(),
        scenario,
        origins: Vec::new(),
        used: 0,
    };
    scenario.phase.iter().for_each(|phase| run.phase(phase));
    let outcome = Outcome {
        seed,
        values: run.values,
        trace: run.cluster.sim.trace(),
        events: run.cluster.sim.counters().events,
        simulated: run.cluster.now().since(Time(0)),
    };
    (outcome, run.cluster)
}

struct Run<'a, P: Subject> {
    cluster: Cluster<P>,
    values: Vec<(Measure, f64)>,
    scenario: &'a Scenario,
    /// The peers in the order in which they become origins.
    origins: Vec<Node>,
    /// The number of entries in `origins` used so far.
    used: usize,
}

impl<P: Subject> Run<'_, P> {
    fn note(&mut self, measure: Measure, value: f64) {
        let worse = |old: f64| match self.scenario.targets.get(&measure) {
            Some(Target::AtMost(_)) => value > old,
            Some(Target::AtLeast(_)) => value < old,
            None => true,
        };
        match self.values.iter().position(|(name, _)| *name == measure) {
            Some(at) if worse(self.values[at].1) => self.values[at].1 = value,
            Some(_) => {}
            None => self.values.push((measure, value)),
        }
    }

    fn phase(&mut self, phase: &Phase) {
        match phase {
            Phase::Join(join) => self.join(join),
            Phase::Settle(wait) => {
                self.cluster.run(wait.0);
            }
            Phase::Broadcast(broadcasts) => self.broadcasts(broadcasts),
            Phase::Look(look) => self.look(look),
            Phase::Idle(wait) => self.idle(wait.0),
            Phase::Kill(kill) => self.kill(kill),
            Phase::Silence(silence) => self.silence(silence),
            Phase::Slow(slow) => self.slow(slow),
            Phase::Churn(churn) => self.churn(churn),
            Phase::Joins(joins) => self.joins(joins),
            Phase::Partition(partition) => self.partition(partition),
            Phase::Facts(facts) => self.facts(facts),
            Phase::Query(query) => self.query(query),
        }
    }

    fn join(&mut self, join: &Join) {
        match join.through {
            Through::First => self.cluster.join_over(join.over.0),
            Through::Earlier => self.cluster.join_through_earlier(join.over.0),
        };
        let whole = self.cluster.len();
        let took = self.cluster.run_while_not(LOOK_EVERY, Duration::from_secs(60), |cluster| {
            cluster.components().first() == Some(&whole)
        });
        self.note(Measure::LastIn, took.map_or(f64::INFINITY, |took| took.as_secs_f64()));
        let mut origins = self.cluster.live();
        for at in (1..origins.len()).rev() {
            let other = self.cluster.rng().random_range(0..=at);
            origins.swap(at, other);
        }
        self.origins = origins;
    }

    fn origins(&mut self, count: usize, fresh: bool) -> Vec<Node> {
        let from = if fresh { self.used } else { 0 };
        let to = (from + count).min(self.origins.len());
        self.used = self.used.max(to);
        self.origins[from.min(to)..to].to_vec()
    }

    fn broadcasts(&mut self, phase: &Broadcasts) {
        let origins = self.origins(phase.origins.0, phase.fresh);
        self.cluster.payload_bytes(phase.payload.0);
        let before = self.cluster.sim.counters().clone();
        let live = self.cluster.live().len();
        let mut broadcasts: Vec<(usize, u64)> = Vec::new();
        for _ in 0..phase.rounds.0 {
            for origin in &origins {
                let bound = if phase.measured { self.cluster.bound(*origin, |_| true) } else { 0 };
                broadcasts.push((self.cluster.broadcast(*origin), bound));
                if !phase.together {
                    self.cluster.run(phase.every.0);
                }
            }
            if phase.together {
                self.cluster.run(phase.every.0);
            }
        }
        if !phase.measured {
            return;
        }
        let sent = self.cluster.sim.counters().since(&before);
        let payload = sum::<P>(&sent, |class| class == Class::Payload);
        let control = sum::<P>(&sent, |class| class == Class::Control);
        let (mut delivered, mut again, mut ratios, mut worst, mut hops) = (0, 0, 0.0, 0.0_f64, 0);
        for (number, bound) in &broadcasts {
            let broadcast = self.cluster.sent(*number);
            delivered += broadcast.count;
            again += broadcast.again;
            hops += usize::from(broadcast.hops);
            let ratio = broadcast.last.since(broadcast.at).as_micros() as f64 / (*bound).max(1) as f64;
            ratios += ratio;
            worst = worst.max(ratio);
        }
        let (count, deliveries) = (broadcasts.len() as f64, delivered.max(1) as f64);
        self.note(Measure::Rmr, payload.messages as f64 / deliveries - 1.0);
        self.note(Measure::LdtOverBound, ratios / count);
        self.note(Measure::LdtOverBoundMax, worst);
        self.note(Measure::Hops, hops as f64 / count);
        self.note(Measure::Delivered, delivered as f64 / (count * (live - 1).max(1) as f64));
        self.note(Measure::Again, again as f64);
        let beyond = (payload.bytes + control.bytes) as f64 - deliveries * phase.payload.0 as f64;
        self.note(Measure::ControlBytes, beyond / deliveries);
    }

    fn look(&mut self, look: &Look) {
        let (graph, _) = self.cluster.graph();
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(self.cluster.sim.seed());
        let degrees: Vec<u32> = (0..graph.len() as u32).map(|at| graph.neighbours(at).len() as u32).collect();
        let random = Graph::random(&degrees, &mut rng);
        let ratio = graph.mean_path(look.samples.0, &mut rng) / random.mean_path(look.samples.0, &mut rng);
        self.note(Measure::MeanPathOverRandom, ratio);
        self.note(Measure::DegreeMin, degrees.iter().copied().min().unwrap_or_default().into());
        self.note(Measure::DegreeMax, degrees.iter().copied().max().unwrap_or_default().into());
        self.note(Measure::OneSided, graph.one_sided() as f64);
        self.note(Measure::Components, graph.components().len() as f64);
        let state = self.state_bytes();
        self.note(Measure::StateBytes, state);
    }

    fn state_bytes(&self) -> f64 {
        let sum: usize = self.cluster.sim.live().map(|(_, peer)| peer.state_bytes()).sum();
        sum as f64 / self.cluster.sim.live().count().max(1) as f64
    }

    fn idle(&mut self, wait: Duration) {
        let (before, state) = (self.cluster.sim.counters().clone(), self.state_bytes());
        self.cluster.run(wait);
        let sent = self.cluster.sim.counters().since(&before);
        let per = self.cluster.sim.live().count().max(1) as f64 * wait.as_secs_f64();
        let without = sum::<P>(&sent, |class| class != Class::Liveness);
        self.note(Measure::IdleBytes, without.bytes as f64 / per);
        self.note(Measure::IdleBytesWithHeartbeats, sum::<P>(&sent, |_| true).bytes as f64 / per);
        let after = self.state_bytes();
        self.note(Measure::StateBytes, after);
        self.note(Measure::StateGrowth, after - state);
    }

    fn slow(&mut self, slow: &Slow) {
        let origin = self.origins(1, false);
        let Some(origin) = origin.first().copied() else { return };
        let mut slowed = Vec::new();
        while slowed.len() < slow.peers.0.min(self.cluster.len() / 2) {
            let node = self.cluster.any();
            if node != origin && !slowed.contains(&node) {
                slowed.push(node);
                self.cluster.slow(node, slow.extra.0);
            }
        }
        slowed.sort_unstable();
        let quick = |node: Node| slowed.binary_search(&node).is_err();
        let mut last_late = 0;
        for round in 0..slow.rounds.0 {
            let bound = self.cluster.bound(origin, quick);
            let number = self.cluster.broadcast(origin);
            let sent = self.cluster.now();
            let slack = Duration::from_micros((bound as f64 * slow.within_bound) as u64);
            self.cluster.run_until(sent + slack);
            let broadcasts = self.cluster.sent(number);
            let late = self
                .cluster
                .live()
                .iter()
                .filter(|node| quick(**node) && !broadcasts.reached(**node))
                .count();
            if late > 0 {
                last_late = round + 1;
            }
            self.cluster.run_until(sent + slow.every.0);
        }
        self.note(Measure::RoutedAround, last_late as f64);
    }

    /// Measures the cost of joins, excluding routine view maintenance, which is estimated from
    /// periods of equal length before and after. Heartbeats are also excluded, because peers send
    /// them regardless of joins.
    fn joins(&mut self, joins: &Joins) {
        let length = joins.over.0 + Duration::from_secs(5);
        let mut windows = [Tally::default(); 3];
        let mut peers = [0.0; 3];
        for at in 0..3 {
            let begin = self.cluster.sim.counters().clone();
            let start = self.cluster.now();
            for number in 0..if at == 1 { joins.count.0 } else { 0 } {
                self.cluster.run_until(start + joins.over.0.mul_f64(number as f64 / joins.count.0 as f64));
                let contact = self.cluster.any();
                self.cluster.join(contact);
            }
            self.cluster.run_until(start + length);
            windows[at] =
                sum::<P>(&self.cluster.sim.counters().since(&begin), |class| class == Class::Membership);
            peers[at] = self.cluster.live().len() as f64;
        }
        let [before, busy, after] = windows;
        // On average the new peers were present for half of the join period, and for all of the
        // time after it.
        let present = (joins.over.0 / 2 + Duration::from_secs(5)).as_secs_f64() / length.as_secs_f64();
        let then = peers[0] + (peers[1] - peers[0]) * present;
        let upkeep =
            |before: u64, after: u64| (before as f64 / peers[0] + after as f64 / peers[2]) / 2.0 * then;
        let count = joins.count.0 as f64;
        let messages = busy.messages as f64 - upkeep(before.messages, after.messages);
        self.note(Measure::JoinMessages, messages / count);
        self.note(Measure::JoinBytes, (busy.bytes as f64 - upkeep(before.bytes, after.bytes)) / count);
    }

    fn facts(&mut self, facts: &Facts) {
        let live = self.cluster.live();
        let Some((away, others)) = live.split_last() else { return };
        let known = &others[..facts.known.0.min(others.len())];
        for (at, node) in known.iter().enumerate() {
            self.cluster.say(*node, at as u32, facts.bytes.0);
            self.cluster.run(Duration::from_millis(20));
        }
        self.cluster.settle(60);
        // Nothing changes for a minute, so each exchange is just a digest and a reply confirming
        // that it matches.
        let before = self.cluster.sim.counters().clone();
        self.cluster.settle(60);
        let quiet = self.cluster.sim.counters().since(&before);
        let spoken = sum::<P>(&quiet, |class| class == Class::Facts);
        self.note(Measure::ExchangeBytes, spoken.bytes as f64 / (spoken.messages as f64 / 2.0).max(1.0));
        self.cluster.sim.isolate(*away, 1);
        self.cluster.run(facts.away.0 / 2);
        let changed = &known[..facts.missed.0.min(known.len())];
        for (at, node) in changed.iter().enumerate() {
            self.cluster.say(*node, (facts.known.0 + at) as u32, facts.bytes.0);
            self.cluster.run(Duration::from_millis(20));
        }
        self.cluster.run(facts.away.0 / 2);
        self.cluster.sim.isolate(*away, 0);
        let before = self.cluster.sim.counters().clone();
        let (away, witness) = (*away, others[0]);
        let sum_at = |cluster: &Cluster<P>, node| cluster.sim.get(node).map(Subject::facts_sum);
        let took = self.cluster.run_while_not(LOOK_EVERY, Duration::from_secs(120), |cluster| {
            cluster.sim.get(away).is_some_and(|peer| !neighbours(peer).is_empty())
                && sum_at(cluster, away) == sum_at(cluster, witness)
        });
        let length = took.unwrap_or(Duration::from_secs(120)).as_secs_f64();
        let spent = sum::<P>(&self.cluster.sim.counters().since(&before), |class| class == Class::Facts);
        let spent = spent.bytes as f64 - spoken.bytes as f64 * length / 60.0;
        self.note(Measure::CatchUp, took.map_or(f64::INFINITY, |took| took.as_secs_f64()));
        self.note(Measure::CatchUpRatio, spent / (changed.len() * facts.bytes.0) as f64);
    }

    fn query(&mut self, query: &Query) {
        let origins = self.origins(1, false);
        let Some(first) = origins.first().copied() else { return };
        for _ in 0..query.warm {
            self.cluster.ask_links(first, query.within.0);
            self.cluster.run(query.within.0);
        }
        let (mut exact, mut slowest, mut costliest, mut counted, mut lies) =
            (0, 0.0_f64, 0.0_f64, 1.0_f64, 0);
        for _ in 0..query.rounds.0 {
            let live = self.cluster.live();
            let Some(asker) = live.contains(&first).then_some(first) else { return };
            let links = |cluster: &Cluster<P>| -> f64 {
                cluster.sim.live().map(|(_, peer)| neighbours(peer).len()).sum::<usize>() as f64
            };
            let (bound, truth) = (self.cluster.bound(asker, |_| true), links(&self.cluster));
            let (before, asked_at) = (self.cluster.sim.counters().clone(), self.cluster.now());
            self.cluster.answers.clear();
            self.cluster.ask_links(asker, query.within.0);
            if let Some(part) = query.killed {
                // At this point the query has propagated halfway.
                self.cluster.run(Duration::from_micros(bound / 2));
                self.cluster.kill_part_but(part.0, query.death.into(), asker);
            }
            let survivors = self.cluster.live().len();
            self.cluster.run(query.within.0 + Duration::from_secs(1));
            let sent = self.cluster.sim.counters().since(&before);
            let Some(response) =
                self.cluster.answers.iter().find(|response| response.asker == asker).copied()
            else {
                counted = 0.0;
                continue;
            };
            exact += usize::from(response.value == truth && response.counted == live.len());
            slowest = slowest.max(response.at.since(asked_at).as_micros() as f64 / bound.max(1) as f64);
            let messages = sum::<P>(&sent, |class| class == Class::Query).messages as f64;
            costliest = costliest.max(messages / live.len() as f64);
            counted = counted.min(response.counted.min(survivors) as f64 / survivors as f64);
            lies += usize::from(response.counted > live.len() || response.counted > response.known);
        }
        self.note(Measure::QueryExact, exact as f64 / query.rounds.0 as f64);
        self.note(Measure::QueryOverBound, slowest);
        self.note(Measure::QueryMessages, costliest);
        self.note(Measure::QueryCounted, counted);
        self.note(Measure::QueryFalse, f64::from(lies as u32));
    }
}

fn neighbours<P: Subject>(peer: &P) -> Vec<Node> {
    let mut all = Vec::new();
    peer.neighbours(&mut all);
    all
}

fn sum<P: Subject>(counters: &Counters, which: impl Fn(Class) -> bool) -> Tally {
    counters.sum(|kind| which(P::class(kind)))
}
