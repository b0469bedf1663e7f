//! Bounded model checking of all event interleavings. Two coordinators run the same transaction, or
//! different transactions with the same ID, and either may stop at any point. Requests may be lost,
//! delayed or duplicated. Rows may be locked, fail a condition or be reported as moved, whether or
//! not they were prepared earlier. Participants may forget committed transactions. A recovery task
//! resolves undecided attempts. The invariants are that two clients never see different outcomes,
//! and that at most one transaction is applied, atomically and once. [`ranges`] adds range holds.

mod ranges;

use super::*;
use crate::two_phase::{TxAttempt, TxDecision, TxKnowledge, TxRequest, rule};
use ranges::HeldRange;
use std::collections::{BTreeSet, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

type Core = Coordinator<u8>;

const STALE: Refusal = Refusal::Stale { op: 0, latest: TxClock(1) };

/// The faults that may still be injected in one run.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Faults {
    /// Requests that are carried out twice.
    repeated: u8,
    /// Requests that are delayed or whose reply is lost.
    lost: u8,
    /// Attempts that encounter locked rows.
    blocked: u8,
    /// Attempts that fail a condition.
    refused: u8,
    /// Attempts for which the rows are reported as moved.
    moved: u8,
    /// Participants that have written their rows and forgotten the transaction.
    forgotten: u8,
}

/// An in-flight request and the sender awaiting its reply.
#[derive(Clone, PartialEq, Eq, Hash, Debug, PartialOrd, Ord)]
struct Request {
    to: usize,
    from: usize,
    /// The request number, unique within a run.
    ticket: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Running {
    core: Core,
    waits_for: BTreeSet<u8>,
    follows: bool,
}

/// A recovery task, which sends its requests sequentially.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Look {
    attempt: u32,
    fingerprint: u64,
    prevent: bool,
    answers: Vec<Option<TxState>>,
    /// The result that the anchor recorded when asked.
    commit: Option<Option<TxClock>>,
    informed: usize,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct World {
    sites: Vec<Site>,
    known: Vec<TxKnowledge>,
    written: Vec<Option<TxClock>>,
    /// The requests, by ticket.
    questions: Vec<TxRequest>,
    requests: BTreeSet<Request>,
    running: Vec<Option<Running>>,
    look: Option<Look>,
    faults: Faults,
    /// The outcome observed by a client: the commit timestamp, or that the transaction did not
    /// commit.
    outcome: Option<Option<TxClock>>,
    /// Whether each coordinator runs a different transaction.
    reuses_id: bool,
    /// The fingerprint of the transaction that committed.
    winner: Option<u64>,
    /// The fingerprints of the transactions whose clients were told that the ID is in use.
    rejected: BTreeSet<u64>,
    /// The range that the transaction holds, if any.
    held: Option<HeldRange>,
}

fn anchor_of(sites: &[Site]) -> usize {
    sites.iter().position(|site| site.anchor).unwrap()
}

impl World {
    fn new(sites: Vec<Site>, coordinators: usize, faults: Faults) -> World {
        let mut world = World {
            known: vec![TxKnowledge::default(); sites.len()],
            written: vec![None; sites.len()],
            questions: Vec::new(),
            requests: BTreeSet::new(),
            running: vec![None; coordinators],
            look: None,
            outcome: None,
            reuses_id: false,
            winner: None,
            rejected: BTreeSet::new(),
            held: None,
            sites,
            faults,
        };
        for at in 0..coordinators {
            let (core, first) = Core::new(world.sites.clone());
            world.running[at] = Some(Running { core, waits_for: BTreeSet::new(), follows: false });
            world.send(at, first);
        }
        world
    }

    fn send(&mut self, from: usize, sends: Vec<Send>) {
        for send in sends {
            let (to, question) = match send {
                Send::Begin { to, attempt, stage, prepare, .. } => (
                    to,
                    TxRequest::Begin { attempt, stage: stage.then_some(from as u64), prepare, division: 0 },
                ),
                Send::GiveUp { to, attempt } => (to, TxRequest::Settle { attempt, commit: None }),
                Send::Decide { to } => (to, TxRequest::Decide { owner: Some(from as u64) }),
            };
            let ticket = self.questions.len() as u8;
            self.questions.push(question);
            self.requests.insert(Request { to, from, ticket });
            self.running[from].as_mut().unwrap().waits_for.insert(ticket);
        }
    }

    fn finish(&mut self, end: Option<TxClock>) {
        let known = *self.outcome.get_or_insert(end);
        assert_eq!(known, end, "two ends were told: {self:#?}");
    }

    fn fingerprint_of(&self, coordinator: usize) -> u64 {
        if self.reuses_id { coordinator as u64 } else { 0 }
    }

    fn commit(&mut self, time: TxClock, fingerprint: u64) {
        let winner = *self.winner.get_or_insert(fingerprint);
        assert_eq!(winner, fingerprint, "two transactions committed: {self:#?}");
        self.finish(Some(time));
    }

    /// Executes a request that has only one possible result.
    fn ask(&self, to: usize, question: &TxRequest, fingerprint: u64) -> (World, SiteReply<u8>) {
        self.execute(to, question, fingerprint, &TxOutcome::Aborted).remove(0)
    }

    /// Executes a request and returns all possible results. `outcome` is recorded if the request
    /// calls for a decision.
    fn execute(
        &self,
        to: usize,
        question: &TxRequest,
        fingerprint: u64,
        outcome: &TxOutcome,
    ) -> Vec<(World, SiteReply<u8>)> {
        let mut world = self.clone();
        let known = &mut world.known[to];
        let standing = match rule(known, question, Some(fingerprint)) {
            TxDecision::IdReused if self.sites[to].anchor => return vec![(world, SiteReply::IdReused)],
            TxDecision::IdReused => return vec![(world, SiteReply::Failed(2))],
            TxDecision::Answer(standing) => standing,
            TxDecision::AnswerStaged => TxState::Staged {
                attempt: known.attempt.as_ref().unwrap().number,
                fingerprint: 0,
                participants: Vec::new(),
                division: 0,
            },
            TxDecision::Begin { stage, prepare } => {
                let &TxRequest::Begin { attempt, stage: owner, .. } = question else { unreachable!() };
                let same = known.attempt.take().filter(|it| it.number == attempt);
                let staged = if stage { owner } else { same.as_ref().and_then(|it| it.staged) };
                // Each cohort assigns a different timestamp, and never reuses one.
                let time = u64::from(attempt) * 10 + [5, 7, 6][to];
                // A cohort never assigns a timestamp at or before an existing version.
                let time = TxClock(if self.written[to].is_some() { 1000 + time } else { time });
                if prepare && self.has_changed_range(to, time) {
                    return vec![(self.clone(), SiteReply::TxState(TxState::Refused(STALE)))];
                }
                let prepared = if prepare { Some(time) } else { same.and_then(|it| it.prepared) };
                let deadline = prepared.and(self.expiry_in_range(to));
                known.attempt = Some(TxAttempt { number: attempt, staged, prepared, deadline, division: 0 });
                known.fingerprint = fingerprint;
                let mut all = Vec::new();
                if prepare && self.faults.blocked != 0 {
                    let mut world = self.clone();
                    world.faults.blocked -= 1;
                    all.push((world, SiteReply::RowsLocked));
                }
                if prepare && self.faults.refused != 0 {
                    let mut world = self.clone();
                    world.faults.refused -= 1;
                    all.push((world, SiteReply::TxState(TxState::Refused(STALE))));
                }
                let time = if prepare { time } else { TxClock::ZERO };
                all.push((world, SiteReply::TxState(TxState::prepared(time, TxClock::ZERO, deadline))));
                return all;
            }
            TxDecision::Commit(time) => {
                let attempt = known.attempt.take().unwrap();
                assert_eq!(attempt.prepared.is_some(), self.sites[to].rows, "a part is missing: {self:#?}");
                known.decided = Some(TxOutcome::Committed(time));
                if self.sites[to].rows {
                    assert_eq!(world.written[to].replace(time), None, "it is written twice: {self:#?}");
                }
                world.commit(time, self.known[to].fingerprint);
                TxState::Decided(TxOutcome::Committed(time))
            }
            TxDecision::Forget(time) => {
                assert_eq!(world.written[to], Some(time), "what is to be written is forgotten: {self:#?}");
                known.attempt = None;
                known.decided = Some(TxOutcome::Committed(time));
                TxState::Decided(TxOutcome::Committed(time))
            }
            TxDecision::GiveUp(attempt) => {
                known.attempt = None;
                known.given_up = attempt;
                TxState::GivenUp(attempt)
            }
            TxDecision::Record => {
                known.attempt = None;
                known.decided = Some(outcome.clone());
                known.fingerprint = fingerprint;
                world.finish(None);
                TxState::Decided(outcome.clone())
            }
        };
        vec![(world, SiteReply::TxState(standing))]
    }

    fn next(&mut self, at: usize, next: NextStep<u8>) {
        match next {
            NextStep::Send(sends) => self.send(at, sends),
            NextStep::Wait => {}
            NextStep::Replan { staged } => {
                let attempt = self.running[at].as_ref().unwrap().core.attempt();
                if staged {
                    let question = TxRequest::Settle { attempt, commit: None };
                    let anchor = anchor_of(&self.sites);
                    let (world, reply) = self.ask(anchor, &question, self.fingerprint_of(at));
                    *self = world;
                    if let SiteReply::TxState(TxState::Decided(outcome)) = reply {
                        return self.next(at, NextStep::End(End::Decided(outcome)));
                    }
                }
                let sites = self.sites.clone();
                let running = self.running[at].as_mut().unwrap();
                running.waits_for.clear();
                let next = running.core.replanned(sites);
                self.next(at, next);
            }
            NextStep::Follow => {
                let running = self.running[at].as_mut().unwrap();
                running.waits_for.clear();
                running.follows = true;
            }
            NextStep::End(end) => {
                match end {
                    End::Committed { time, .. } | End::Decided(TxOutcome::Committed(time)) => {
                        self.commit(time, self.fingerprint_of(at));
                    }
                    End::Decided(_) | End::Failed(_) => self.finish(None),
                    End::IdReused => _ = self.rejected.insert(self.fingerprint_of(at)),
                    End::Unknown(_) => {}
                }
                self.running[at] = None;
            }
        }
    }

    fn hear(&mut self, request: &Request, reply: SiteReply<u8>) {
        let Some(running) = &mut self.running[request.from] else { return };
        if running.waits_for.remove(&request.ticket) {
            let next = running.core.receive(request.to, reply);
            self.next(request.from, next);
        }
    }

    /// All possible next states.
    fn successors(&self) -> Vec<World> {
        let mut all = Vec::new();
        for request in &self.requests {
            let question = &self.questions[usize::from(request.ticket)];
            let ending = self.running[request.from].as_ref().and_then(|it| it.core.ending().cloned());
            let outcome = ending.unwrap_or(TxOutcome::Aborted);
            let mut carried_out =
                self.execute(request.to, question, self.fingerprint_of(request.from), &outcome);
            if self.faults.moved != 0 && matches!(question, TxRequest::Begin { .. }) {
                // The request may have been carried out, and is retried because there was no reply.
                let done = carried_out.iter().map(|(world, _)| world.clone()).chain([self.clone()]);
                let moved = |mut world: World| {
                    world.faults.moved -= 1;
                    (world, SiteReply::Moved)
                };
                let moved: Vec<_> = done.map(moved).collect();
                carried_out.extend(moved);
            }
            for (mut world, reply) in carried_out {
                world.requests.remove(request);
                if self.faults.repeated != 0 {
                    let mut world = world.clone();
                    world.faults.repeated -= 1;
                    world.requests.insert(request.clone());
                    world.hear(request, reply.clone());
                    all.push(world);
                }
                world.hear(request, reply);
                all.push(world);
            }
            // The sender has stopped waiting for the request, which may now arrive at any time.
            let waits = self.running[request.from].as_ref();
            if self.faults.lost != 0 && waits.is_some_and(|it| it.waits_for.contains(&request.ticket)) {
                let mut world = self.clone();
                world.faults.lost -= 1;
                world.hear(request, SiteReply::Failed(1));
                all.push(world);
            }
        }
        for (at, running) in self.running.iter().enumerate() {
            let Some(running) = running else { continue };
            if running.follows {
                let given_up = self.known[anchor_of(&self.sites)].given_up;
                if self.known[anchor_of(&self.sites)].attempt.is_none() && running.core.attempt() <= given_up
                {
                    let mut world = self.clone();
                    let running = world.running[at].as_mut().unwrap();
                    running.follows = false;
                    let next = running.core.take_over(given_up);
                    world.next(at, next);
                    all.push(world);
                }
            }
        }
        // A participant may forget a transaction only after all coordinators have stopped, because
        // real records outlive every coordinator and move with their rows.
        let may_forget = self.faults.forgotten != 0 && self.running.iter().all(Option::is_none);
        for (at, site) in self.sites.iter().enumerate() {
            if may_forget && !site.anchor && self.known[at].decided.is_some() {
                let mut world = self.clone();
                world.faults.forgotten -= 1;
                world.known[at] = TxKnowledge::default();
                all.push(world);
            }
        }
        all.extend(self.after_write_into_range());
        self.look_on(&mut all);
        all
    }

    /// All steps that a recovery task may take.
    fn look_on(&self, all: &mut Vec<World>) {
        let anchor = anchor_of(&self.sites);
        let rows: Vec<usize> = (0..self.sites.len()).filter(|at| self.sites[*at].rows).collect();
        let Some(look) = &self.look else {
            let attempt_of = |known: &TxKnowledge| Some((known.attempt.as_ref()?.number, known.fingerprint));
            let attempts: BTreeSet<(u32, u64)> = self.known.iter().filter_map(attempt_of).collect();
            for (attempt, fingerprint) in attempts {
                for prevent in [false, true] {
                    let mut world = self.clone();
                    world.look = Some(Look {
                        attempt,
                        fingerprint,
                        prevent,
                        answers: Vec::new(),
                        commit: None,
                        informed: 0,
                    });
                    world.ask_anchor(anchor, all);
                }
            }
            return;
        };
        let (attempt, prevent) = (look.attempt, look.prevent);
        if let Some(commit) = look.commit {
            let question = TxRequest::Settle { attempt, commit };
            let (mut world, _) = self.ask(rows[look.informed], &question, look.fingerprint);
            let look = world.look.as_mut().unwrap();
            look.informed += 1;
            if look.informed == rows.len() {
                world.look = None;
            }
            all.push(world);
        } else if look.answers.len() < rows.len() {
            let question = TxRequest::Prepared { attempt, prevent, division: 0 };
            let (mut world, reply) = self.ask(rows[look.answers.len()], &question, look.fingerprint);
            let SiteReply::TxState(standing) = reply else { unreachable!() };
            world.look.as_mut().unwrap().answers.push(Some(standing));
            all.push(world);
        } else {
            let commit = match conclude(&look.answers) {
                Conclusion::Open => {
                    let mut world = self.clone();
                    world.look = None;
                    all.push(world);
                    return;
                }
                Conclusion::GivenUp => None,
                Conclusion::Committed(time) => Some(time),
            };
            let question = TxRequest::Settle { attempt, commit };
            let (world, reply) = self.ask(anchor, &question, look.fingerprint);
            world.record(reply, all);
        }
    }

    fn ask_anchor(&self, anchor: usize, all: &mut Vec<World>) {
        let look = self.look.as_ref().unwrap();
        let question = TxRequest::Staged { attempt: look.attempt, prevent: look.prevent };
        let (world, reply) = self.ask(anchor, &question, look.fingerprint);
        if matches!(reply, SiteReply::TxState(TxState::Staged { .. })) {
            all.push(world);
        } else {
            world.record(reply, all);
        }
    }

    fn record(mut self, reply: SiteReply<u8>, all: &mut Vec<World>) {
        self.look = match reply {
            SiteReply::TxState(TxState::Decided(TxOutcome::Committed(time))) => {
                self.look.map(|look| Look { commit: Some(Some(time)), ..look })
            }
            SiteReply::TxState(TxState::Decided(_) | TxState::GivenUp(_)) => {
                self.look.map(|look| Look { commit: Some(None), ..look })
            }
            _ => None,
        };
        all.push(self);
    }

    /// Checks the invariants.
    fn check(&self) {
        self.check_held_range();
        let anchor = &self.known[anchor_of(&self.sites)];
        let is_rejected = self.winner.is_some_and(|it| self.rejected.contains(&it));
        assert!(!is_rejected, "a rejected transaction committed: {self:#?}");
        match self.outcome {
            Some(Some(time)) => {
                let kept = |known: &TxKnowledge| match &known.decided {
                    Some(outcome) => *outcome == TxOutcome::Committed(time),
                    None => known.attempt.is_some() && Some(known.fingerprint) == self.winner,
                };
                assert!(kept(anchor), "the home forgot a committed transaction: {self:#?}");
                for (at, site) in self.sites.iter().enumerate() {
                    let written = self.written[at] == Some(time);
                    assert!(
                        !site.rows || written || kept(&self.known[at]),
                        "a part of a committed transaction is lost: {self:#?}"
                    );
                }
                if anchor.decided.is_some() {
                    self.check_recovery(time);
                }
            }
            Some(None) => {
                assert!(self.written.iter().all(Option::is_none), "a part was written: {self:#?}");
            }
            None => {}
        }
    }

    /// The anchor may notify participants of the commit at any time. Checks that, once notified,
    /// each participant knows the outcome and has written its rows.
    fn check_recovery(&self, time: TxClock) {
        // Each attempt commits at a different timestamp.
        let committed = (1..=9).find(|attempt| {
            let times = self.sites.iter().enumerate().filter(|(_, site)| site.rows);
            times.map(|(to, _)| attempt * 10 + [5, 7, 6][to]).max() == Some(time.0)
        });
        let attempt = committed.unwrap() as u32;
        for (to, _) in self.sites.iter().enumerate().filter(|(_, site)| site.rows && !site.anchor) {
            let question = TxRequest::Settle { attempt, commit: Some(time) };
            let (after, reply) = self.ask(to, &question, self.winner.unwrap());
            let SiteReply::TxState(standing) = reply else { unreachable!() };
            assert!(knows_outcome(&standing), "{standing:?} keeps the home from forgetting: {self:#?}");
            assert_eq!(after.written[to], Some(time), "a participant missed the decision: {self:#?}");
        }
    }

    /// Runs recovery from this state until no locks remain.
    fn bring_to_an_end(&self) {
        let mut world = self.clone();
        world.requests.clear();
        world.running.iter_mut().for_each(|running| *running = None);
        for _ in 0..100 {
            let mut all = Vec::new();
            world.look_on(&mut all);
            // Take the last possible step, which is the one that permanently rejects unprepared
            // attempts.
            let Some(next) = all.pop() else { break };
            next.check();
            world = next;
        }
        assert!(world.known.iter().all(|known| known.attempt.is_none()), "it does not end: {world:#?}");
        let written = world.written.iter().zip(&world.sites).filter(|(_, site)| site.rows);
        let written: HashSet<_> = written.map(|(written, _)| *written).collect();
        assert_eq!(written.len(), 1, "a part is missing: {world:#?}");
        if let Some(outcome) = world.outcome {
            assert!(written.contains(&outcome));
        }
    }
}

/// Visits all states reachable within the given number of requests. Returns the number of states
/// and the outcomes that clients observed.
fn explore(world: World, questions_max: usize) -> (usize, HashSet<Option<Option<TxClock>>>) {
    let hash = |world: &World| {
        let mut hasher = DefaultHasher::new();
        world.hash(&mut hasher);
        hasher.finish()
    };
    let mut seen = HashSet::from([hash(&world)]);
    let (mut stack, mut ends) = (vec![world], HashSet::new());
    while let Some(world) = stack.pop() {
        world.check();
        ends.insert(world.outcome);
        // Check recovery from only a sample of the states, because most states lead to the same
        // outcomes.
        if hash(&world) % 16 == 0 {
            world.bring_to_an_end();
        }
        for next in world.successors() {
            // Bound the number of requests, which grows with each attempt.
            if next.questions.len() <= questions_max && seen.insert(hash(&next)) {
                stack.push(next);
            }
        }
        assert!(seen.len() < 1_000_000, "more than can be visited");
    }
    (seen.len(), ends)
}

fn site(rows: bool, anchor: bool) -> Site {
    Site { rows, anchor }
}

const NO_FAULTS: Faults = Faults { repeated: 0, lost: 0, blocked: 0, refused: 0, moved: 0, forgotten: 0 };

type Ends = HashSet<Option<Option<TxClock>>>;

fn explored(sites: &[Site], coordinators: usize, faults: Faults, questions_max: usize) -> Ends {
    let (states, ends) = explore(World::new(sites.to_vec(), coordinators, faults), questions_max);
    println!("{sites:?} {coordinators} {faults:?}: {states} states");
    ends
}

#[test]
fn without_trouble_a_transaction_commits_at_the_latest_of_the_times() {
    let mut world = World::new(vec![site(true, true), site(true, false)], 1, NO_FAULTS);
    while let Some(request) = world.requests.iter().next().cloned() {
        let question = world.questions[usize::from(request.ticket)].clone();
        let (mut next, reply) = world.ask(request.to, &question, 0);
        next.requests.remove(&request);
        next.hear(&request, reply);
        world = next;
    }
    assert_eq!(world.outcome, Some(Some(TxClock(17))));
}

#[test]
fn one_coordinator_among_lost_late_and_repeated_requests() {
    for sites in [
        &[site(true, true), site(true, false)][..],
        &[site(false, true), site(true, false)],
        &[site(true, false), site(false, true), site(true, false)],
    ] {
        let ends = explored(sites, 1, Faults { repeated: 1, lost: 1, refused: 1, ..NO_FAULTS }, 8);
        assert!(ends.len() >= 3, "commits and refusals are among them: {ends:?}");
    }
}

#[test]
fn one_coordinator_that_meets_locked_rows() {
    let ends =
        explored(&[site(true, true), site(true, false)], 1, Faults { lost: 1, blocked: 1, ..NO_FAULTS }, 10);
    assert!(ends.contains(&Some(Some(TxClock(27)))), "the second attempt is among them: {ends:?}");
}

#[test]
fn a_wide_transaction_that_meets_locked_rows_prepares_in_waves() {
    let sites = vec![site(true, true), site(true, false), site(true, false)];
    let mut world = World::new(sites, 1, Faults { blocked: 1, ..NO_FAULTS });
    world.running.iter_mut().flatten().for_each(|running| running.core.narrow_max = 1);
    let (states, ends) = explore(world, 9);
    println!("{states} states");
    assert!(ends.contains(&Some(Some(TxClock(27)))), "the second attempt is among them: {ends:?}");
}

#[test]
fn coordinators_that_are_told_that_rows_have_moved_plan_anew() {
    let sites = [site(true, true), site(true, false)];
    for (coordinators, faults) in
        [(1, Faults { moved: 1, lost: 1, ..NO_FAULTS }), (2, Faults { moved: 1, ..NO_FAULTS })]
    {
        let ends = explored(&sites, coordinators, faults, 10);
        assert!(ends.contains(&Some(Some(TxClock(27)))), "the second attempt is among them: {ends:?}");
    }
}

#[test]
fn two_coordinators_of_the_same_transaction() {
    for faults in [NO_FAULTS, Faults { lost: 1, ..NO_FAULTS }, Faults { refused: 1, ..NO_FAULTS }] {
        let ends = explored(&[site(true, true), site(true, false)], 2, faults, 8);
        assert!(ends.contains(&Some(Some(TxClock(17)))), "{ends:?}");
    }
}

#[test]
fn two_transactions_with_the_same_id() {
    let faults = [
        Faults { lost: 1, ..NO_FAULTS },
        Faults { repeated: 1, ..NO_FAULTS },
        Faults { blocked: 1, ..NO_FAULTS },
        Faults { refused: 1, ..NO_FAULTS },
        Faults { moved: 1, ..NO_FAULTS },
    ];
    for sites in [[site(true, true), site(true, false)], [site(false, true), site(true, false)]] {
        for faults in faults {
            let (states, ends) =
                explore(World { reuses_id: true, ..World::new(sites.to_vec(), 2, faults) }, 9);
            println!("{sites:?} {faults:?}: {states} states");
            assert!(ends.contains(&Some(Some(TxClock(17)))) && ends.contains(&Some(None)), "{ends:?}");
        }
    }
}

#[test]
fn two_coordinators_with_a_failed_condition_and_a_duplicated_request() {
    explored(&[site(false, true), site(true, false)], 2, Faults { refused: 1, repeated: 1, ..NO_FAULTS }, 9);
}

#[test]
fn participants_that_forget_what_they_committed_neither_write_it_again_nor_keep_the_home_from_forgetting() {
    for sites in [
        &[site(true, true), site(true, false)][..],
        &[site(true, false), site(false, true), site(true, false)],
    ] {
        for faults in
            [Faults { repeated: 1, forgotten: 1, ..NO_FAULTS }, Faults { lost: 1, forgotten: 2, ..NO_FAULTS }]
        {
            explored(sites, 1, faults, 8);
        }
    }
    explored(&[site(true, true), site(true, false)], 2, Faults { forgotten: 1, ..NO_FAULTS }, 8);
}

#[test]
fn a_coordinator_begins_no_attempt_after_it_has_asked_to_record_an_outcome() {
    let (mut core, _) = Core::new(vec![site(true, true), site(true, false)]);
    let refused = SiteReply::TxState(TxState::Refused(Refusal::Collision { op: 0 }));
    let decide = NextStep::Send(vec![Send::Decide { to: 0 }]);
    assert_eq!(core.receive(1, SiteReply::RowsLocked), NextStep::Wait);
    assert_eq!(core.receive(0, refused), decide);
    // Another coordinator has staged an attempt, which is then abandoned.
    assert_eq!(core.receive(0, SiteReply::TxState(TxState::Busy)), NextStep::Follow);
    assert_eq!(core.take_over(1), decide);
}
