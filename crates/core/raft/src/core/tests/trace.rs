//! Trace validation: the TLA+ model checker, TLC, checks that runs of the core conform to the
//! specification in `docs/raft`. See `docs/TESTING.md` for instructions.

use super::super::Core;
use super::super::heartbeats::Rng;
use super::cluster::Cluster;
use super::disk::Disk;
use super::seeds;
use crate::types::{LogEntry, Vote};
use skein_model::planted::{self, Bug};
use skein_testkit::skip;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};
use std::fs;
use std::panic::catch_unwind;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// A vote, and the terms of a log's entries.
#[derive(Clone, PartialEq, Eq)]
struct State {
    vote: Vote,
    log: Vec<u64>,
}

/// The state of a replica after an event.
#[derive(Clone, PartialEq, Eq)]
pub struct Step {
    by: u64,
    restarted: bool,
    leads: bool,
    commit: u64,
    now: State,
    disk: State,
}

impl State {
    /// The first entry is on all disks from the beginning, and the specification omits it.
    fn of(vote: Vote, log: &[LogEntry]) -> State {
        State { vote, log: log.iter().skip(1).map(|entry| entry.id.leader.term).collect() }
    }
}

impl Step {
    pub fn of(node: u64, core: &Core, log: &[LogEntry], disk: &Disk, restarted: bool) -> Step {
        Step {
            by: node,
            restarted,
            leads: core.first_of_term().is_some(),
            commit: core.committed() - 1,
            now: State::of(core.vote, log),
            disk: State::of(disk.vote, &disk.log),
        }
    }
}

impl Display for State {
    fn fmt(&self, f: &mut Formatter) -> fmt::Result {
        let Vote { term, node } = self.vote;
        let log: Vec<_> = self.log.iter().map(u64::to_string).collect();
        write!(f, "[term |-> {term}, vote |-> {node}, log |-> <<{}>>]", log.join(", "))
    }
}

impl Display for Step {
    fn fmt(&self, f: &mut Formatter) -> fmt::Result {
        let flag = |flag| if flag { "TRUE" } else { "FALSE" };
        let Step { by, commit, now, disk, .. } = self;
        let (restarted, leads) = (flag(self.restarted), flag(self.leads));
        write!(f, "[by |-> {by}, restarted |-> {restarted}, leads |-> {leads}, commit |-> {commit}, ")?;
        write!(f, "now |-> {now}, disk |-> {disk}]")
    }
}

/// Runs three voters with occasional crashes and cut links. Returns the steps that changed
/// something.
fn run(seed: u64) -> Vec<Step> {
    let mut cluster = Cluster::new(3, &[&[1, 2, 3]]);
    (cluster.rng, cluster.latency) = (Rng::new(seed), Duration::from_millis(3));
    // Restart the replicas so that the seed determines their election timeouts.
    (1..=3).for_each(|node| cluster.start(node));
    cluster.steps = Some(Vec::new());
    for _ in 0..10_000 {
        cluster.step(0);
        let node = 1 + cluster.rng.below(3);
        match cluster.rng.below(2000) {
            0..3 if cluster.cores.len() == 3 => {
                cluster.cores.remove(&node);
                // The disk has carried out some of the pending writes.
                for _ in 0..cluster.rng.below(3) {
                    cluster.sync_one(node);
                }
                cluster.kill(node);
            }
            3..8 if !cluster.cores.contains_key(&node) => cluster.start(node),
            8..10 => {
                let leader = cluster.leader().unwrap_or(node);
                (1..=3).for_each(|other| cluster.cut(leader, other));
                let _ = cluster.propose(leader);
            }
            10 => cluster.cut.clear(),
            11..15 => {
                let _ = cluster.propose(node);
            }
            _ => {}
        }
    }
    let mut last = BTreeMap::new();
    let steps = cluster.steps.unwrap().into_iter();
    steps.filter(|step| last.insert(step.by, step.clone()).as_ref() != Some(step)).collect()
}

/// Pairs each step with the same replica's previous step.
fn pairs(steps: &[Step]) -> impl Iterator<Item = (usize, &Step, &Step)> {
    (0..steps.len()).filter_map(|at| {
        let before = steps[..at].iter().rfind(|step| step.by == steps[at].by)?;
        Some((at, before, &steps[at]))
    })
}

/// Whether the run has several leaders, a crash, and entries that a follower had to remove.
fn is_eventful(steps: &[Step]) -> bool {
    let terms: BTreeSet<_> = steps.iter().filter(|step| step.leads).map(|step| step.now.vote.term).collect();
    let mut pairs = pairs(steps);
    // Skip the first three steps when looking for a crash, because they are the replicas' initial
    // starts.
    1 < terms.len()
        && steps[3..].iter().any(|step| step.restarted)
        && pairs.any(|(_, before, step)| !step.restarted && !step.now.log.starts_with(&before.now.log))
}

/// A mutation of a trace step. It takes the replica's previous step and the step to modify, and
/// returns whether the mutation was applicable.
type Change = fn(&Step, &mut Step) -> bool;

/// Returns a prefix of the run whose last step is mutated to violate Raft.
fn spoil(steps: &[Step], change: Change) -> Vec<Step> {
    let changed = pairs(steps).find_map(|(at, before, step)| {
        let mut step = step.clone();
        change(before, &mut step).then(|| [&steps[..at], &[step]].concat())
    });
    changed.expect("a step that can be changed like this")
}

/// Steps that Raft forbids.
const FORBIDDEN: [(&str, Change); 5] = [
    ("commits an entry that only the leader has", |before, step| {
        step.commit = step.now.log.len() as u64;
        step.leads && before.now.log.len() < step.now.log.len()
    }),
    ("votes twice in a term", |before, step| {
        let vote = before.now.vote;
        step.now.vote.node = 1 + vote.node % 3;
        vote.node != 0 && vote.term == step.now.vote.term
    }),
    ("forgets a durable entry", |_, step| {
        (step.now.log.pop(), step.disk.log.pop()).0.is_some() && step.restarted
    }),
    ("leads without a majority", |before, step| {
        let campaigns = before.now.vote.term < step.now.vote.term && step.now.vote.node == step.by;
        step.leads = true;
        campaigns
    }),
    ("removes a committed entry", |before, step| {
        step.now.log.truncate(step.commit.saturating_sub(1) as usize);
        !step.leads && 0 < step.commit && before.disk == step.disk
    }),
];

/// Runs TLC on one module of the specification, using the given configuration. Returns TLC's
/// output, or `None` if TLC is not installed.
fn tlc(module: &str, configuration: &str, mistake: &str, runs: &[&[Step]]) -> Option<String> {
    let Ok(class_path) = std::env::var("SKEIN_TLC") else {
        skip("tlc", "SKEIN_TLC does not name tla2tools.jar");
        return None;
    };
    let directory = tempfile::tempdir().unwrap();
    let specification = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/raft");
    let read = |name: &str| fs::read_to_string(specification.join(name)).unwrap();
    let write = |name: &str, text: &str| fs::write(directory.path().join(name), text).unwrap();
    write("Raft.tla", &read("Raft.tla"));
    write(&format!("{module}.tla"), &read(&format!("{module}.tla")));
    let configuration = read(&format!("{configuration}.cfg")).replace("\"none\"", &format!("{mistake:?}"));
    write(&format!("{module}.cfg"), &configuration);
    let list = |items: Vec<String>| format!("<<{}>>", items.join(",\n"));
    let runs = list(runs.iter().map(|steps| list(steps.iter().map(Step::to_string).collect())).collect());
    write("Steps.tla", &format!("---- MODULE Steps ----\nRuns == {runs}\n====\n"));
    let mut java = Command::new("java");
    java.args(["-XX:+UseParallelGC", "-cp", &class_path, "tlc2.TLC", "-workers", "auto", module]);
    let output = java.current_dir(directory.path()).output().expect("java runs");
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns the number of steps that TLC accepts in each run, or `None` if TLC is not installed.
fn follow(runs: &[&[Step]]) -> Option<Vec<usize>> {
    let output = tlc("Trace", "Trace", "none", runs)?;
    assert!(output.contains("No error has been found"), "{output}");
    let mut followed = vec![0; runs.len()];
    for line in output.lines() {
        let numbers = line.strip_prefix("<<").and_then(|line| line.strip_suffix(">>")?.split_once(", "));
        if let Some((run, step)) = numbers {
            let (run, step): (usize, usize) = (run.parse().unwrap(), step.parse().unwrap());
            followed[run - 1] = step.max(followed[run - 1]);
        }
    }
    Some(followed)
}

#[test]
fn replicas_follow_the_specification() {
    let wanted = seeds(12);
    let eventful = (wanted.start..).map(|seed| (seed, run(seed))).filter(|(_, steps)| is_eventful(steps));
    let runs: Vec<_> = eventful.take(wanted.count()).collect();
    let Some(followed) = follow(&runs.iter().map(|(_, steps)| steps.as_slice()).collect::<Vec<_>>()) else {
        return;
    };
    for ((seed, steps), followed) in runs.iter().zip(followed) {
        println!("seed {seed}: {followed} of {} steps follow the specification", steps.len());
        let refused = steps.get(followed).map(Step::to_string);
        assert_eq!(refused, None, "step {} of seed {seed} does not follow the specification", followed + 1);
    }
}

#[test]
fn replicas_that_break_a_rule_do_not_follow_the_specification() {
    let steps = (0..).map(run).find(|steps| is_eventful(steps)).unwrap();
    let spoilt = FORBIDDEN.map(|(_, change)| spoil(&steps, change));
    let Some(followed) = follow(&spoilt.each_ref().map(Vec::as_slice)) else { return };
    for (((what, _), steps), followed) in FORBIDDEN.iter().zip(&spoilt).zip(followed) {
        assert_eq!(followed, steps.len() - 1, "a replica that {what} should be the first to be refused");
    }
}

#[test]
fn replicas_with_planted_bugs_do_not_follow_the_specification() {
    for bug in [Bug::UnsavedVote, Bug::AckUnsynced, Bug::ShorterLog, Bug::CountedReplicas] {
        // In some runs, other checks catch the bug before the trace reaches TLC.
        let runs = (0..15).filter_map(|seed| planted::with(bug, || catch_unwind(|| run(seed)).ok()));
        let runs: Vec<_> = runs.collect();
        let Some(followed) = follow(&runs.iter().map(Vec::as_slice).collect::<Vec<_>>()) else { return };
        let refused = runs.iter().zip(followed).filter(|(steps, followed)| *followed < steps.len()).count();
        println!("{}: {refused} of {} runs do not follow the specification", bug.name(), runs.len());
        assert!(0 < refused, "{}: all runs follow the specification", bug.name());
    }
}

/// Checks that TLC accepts the specification, and rejects it once a bug is planted.
fn search(configuration: &str, mistake: &str) {
    for (mistake, outcome) in
        [("none", "No error has been found"), (mistake, "Invariant Completeness is violated")]
    {
        let Some(output) = tlc("Search", configuration, mistake, &[]) else { return };
        assert!(output.contains(outcome), "{configuration} with the mistake {mistake:?}:\n{output}");
    }
}

#[test]
fn the_specification_is_safe_with_a_slow_disk() {
    search("Search", "asks too early");
}

/// The planted bug is the one shown in figure 8 of the Raft paper.
#[test]
#[ignore = "takes several minutes"]
fn the_specification_is_safe_in_four_terms() {
    search("FourTerms", "commits old entries");
}
