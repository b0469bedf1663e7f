//! Bounded model checking: explores all interleavings of message reordering and loss, elections,
//! writes, crashes and slow disks. After each step, it checks Raft's safety properties and that no
//! replica has sent a message that a crash would invalidate.
//!
//! The model has no notion of time, so it does not check leases. Any replica may start an election
//! at any moment, and no replica withholds its vote because of a promise to a leader.

use super::super::heartbeats::Rng;
use super::super::{Core, Effect, Message, Replicate, Rules};
use super::cluster::{member, replicas};
use super::disk::{Disk, Write};
use crate::membership::{Change, Membership, StoredMembership};
use crate::timing::Timing;
use crate::types::{LogEntry, LogId, Payload, Vote};
use bytes::Bytes;
use std::collections::HashSet;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3;

fn digest(of: &impl Hash) -> u128 {
    let mut hasher = Xxh3::new();
    of.hash(&mut hasher);
    hasher.digest128()
}

/// Logs start after the initial membership entry.
const START: u64 = 1;

/// A running replica. Replicas are numbered from 0 here.
#[derive(Clone)]
struct Node {
    core: Core,
    /// The log entries, including pending writes.
    log: Vec<LogEntry>,
    disk: Disk,
    digest: u128,
}

#[derive(Clone)]
struct Mail {
    from: usize,
    to: usize,
    message: Arc<Message>,
    digest: u128,
}

/// The number of events of each kind.
#[derive(Debug, Clone, Copy, Default, Hash)]
struct Counts {
    campaigns: u8,
    proposals: u8,
    crashes: u8,
    heartbeats: u8,
    changes: u8,
}

#[derive(Clone)]
struct State {
    nodes: Vec<Arc<Node>>,
    mail: Vec<Mail>,
    /// Terms and their leaders.
    leaders: Vec<(u64, usize)>,
    committed: Arc<Vec<LogEntry>>,
    counts: Counts,
}

/// The bounds of a search.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// The number of replicas. The lowest-numbered replicas are the voters.
    replicas: u64,
    voters: u64,
    most: Counts,
    /// The maximum number of messages in flight. Further messages are lost.
    mail: usize,
    /// Whether candidates start with a pre-vote.
    pre_vote: bool,
    disks: Disks,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Disks {
    Fast,
    /// Writes are delayed, and a crash loses them.
    Slow,
    /// Only the first replica has a slow disk, starts elections and crashes.
    FirstSlow,
}

#[derive(Clone, Debug)]
enum Step {
    Deliver(usize),
    Sync(usize),
    Campaign(usize),
    Propose(usize),
    Crash(usize),
    Heartbeat(usize),
    Change(usize, &'static [u64]),
}

/// Two instants, far enough apart that all lease promises have expired by the second.
#[derive(Clone, Copy)]
struct Clock(Instant, Instant);

impl Node {
    fn start(at: usize, disk: Disk, Clock(now, _): Clock) -> Node {
        let rules =
            Rules { me: member(at as u64 + 1), timing: Timing::default(), heartbeats_from: now, seed: 1 };
        let core = Core::new(rules, disk.recovered(), now);
        let mut node = Node { core, log: disk.log.clone(), disk, digest: 0 };
        node.forget_time();
        node
    }

    /// Normalises states that differ only in times and random numbers.
    fn forget_time(&mut self) {
        let core = &mut self.core;
        (core.stamp, core.rng, core.election_timeout, core.news) = (0, Rng::new(1), Duration::ZERO, false);
        (core.campaigned, core.heard_leader, core.heard_candidate, core.bound_until) =
            (None, None, None, None);
        // Normalise the write epochs. It only matters whether a write was issued after the most
        // recent truncation.
        for write in &mut self.disk.queue {
            if let Write::Truncate(_, epoch) | Write::Append(_, epoch) = write {
                *epoch = u64::from(*epoch == core.epoch);
            }
        }
        core.epoch = 1;
        // The membership can be derived from the log.
        let members = std::mem::take(&mut core.members);
        let named_by: Vec<_> = members.iter().map(|stored| stored.at.map(|at| at.index)).collect();
        let Disk { vote, log, queue, .. } = &self.disk;
        self.digest = digest(&(&*core, named_by, vote, log, queue));
        core.members = members;
    }
}

/// Strips timing information from a message.
fn timeless(mut message: Message) -> Message {
    if let Message::Append { stamp, .. }
    | Message::Heartbeat { stamp, .. }
    | Message::AppendAccepted { stamp, .. } = &mut message
    {
        *stamp = 1;
    }
    message
}

impl State {
    fn new(bounds: &Bounds, clock: Clock) -> State {
        let voters = (1..=bounds.voters).collect();
        let membership = Membership::new(vec![voters], replicas(1..=bounds.replicas)).unwrap();
        let first = LogEntry::new(LogId::default(), Payload::Membership(membership.clone()));
        let applied = (Some(first.id), StoredMembership { at: Some(first.id), membership });
        let disk = Disk { purged: Some(first.id), applied, ..Disk::default() };
        let start = |at| Arc::new(Node::start(at as usize, disk.clone(), clock));
        State {
            nodes: (0..bounds.replicas).map(start).collect(),
            mail: Vec::new(),
            leaders: Vec::new(),
            committed: Arc::default(),
            counts: Counts::default(),
        }
    }

    /// Passes an event to a core, carries out the effects and checks the result.
    fn update(
        &mut self,
        at: usize,
        bounds: &Bounds,
        Clock(now, _): Clock,
        update: impl FnOnce(&mut Core),
    ) -> Result<(), String> {
        let Node { core, log, disk, .. } = Arc::make_mut(&mut self.nodes[at]);
        let slow = bounds.disks == Disks::Slow || (bounds.disks == Disks::FirstSlow && at == 0);
        update(core);
        loop {
            while let Some(effect) = core.next_effect() {
                match effect {
                    Effect::SaveVote(vote) => disk.queue.push_back(Write::Vote(vote)),
                    Effect::Truncate { end, epoch } => {
                        log.truncate((end - START) as usize);
                        disk.queue.push_back(Write::Truncate(end, epoch));
                    }
                    Effect::Write { entries, epoch } => {
                        log.extend(entries.iter().cloned());
                        disk.queue.push_back(Write::Append(entries, epoch));
                    }
                    Effect::Send { to, message } => {
                        check_promise(core, disk, to.replica_id, &message)?;
                        let (to, message) = (to.replica_id as usize - 1, timeless(message));
                        let digest = digest(&(at, to, &message));
                        if self.mail.len() < bounds.mail && self.mail.iter().all(|mail| mail.digest != digest)
                        {
                            self.mail.push(Mail { from: at, to, message: Arc::new(message), digest });
                        }
                    }
                    Effect::Diverged(why) | Effect::Forgot(why) => {
                        return Err(format!("replica {at} stops: {why}"));
                    }
                }
            }
            if !slow && let Some(write) = disk.sync_one() {
                write.done(core, now);
                continue;
            }
            match core.next_replicate(now) {
                Some(Replicate::Entries { to, from, until }) => {
                    // One entry per message allows more interleavings.
                    let next = log[(from - START) as usize..(until - START) as usize].first();
                    core.sent(to, from, next.cloned().into_iter().collect(), 3, now);
                }
                Some(Replicate::Snapshot { .. }) => {
                    return Err("a snapshot of a log that has everything".into());
                }
                None => break,
            }
        }
        Arc::make_mut(&mut self.nodes[at]).forget_time();
        self.check_leader(at)?;
        self.check_committed(at)?;
        self.check_logs()
    }

    fn check_leader(&mut self, at: usize) -> Result<(), String> {
        let Node { core, log, disk, .. } = &*self.nodes[at];
        let term = core.term();
        if core.first_of_term().is_none() {
            return Ok(());
        }
        if disk.vote != (Vote { term, node: core.me.replica_id }) {
            return Err(format!("replica {at} leads before it has saved its vote"));
        }
        match self.leaders.iter().find(|(led, _)| *led == term) {
            Some((_, leader)) if *leader != at => return Err(format!("term {term} has two leaders")),
            Some(_) => {}
            None => {
                self.leaders.push((term, at));
                self.leaders.sort_unstable();
            }
        }
        // A leader that has been replaced may lack entries committed by a later one.
        let is_latest = self.leaders.iter().all(|(led, _)| *led <= term);
        match !is_latest || log.starts_with(&self.committed) {
            true => Ok(()),
            false => Err(format!("replica {at} leads term {term} without a committed entry")),
        }
    }

    fn check_committed(&mut self, at: usize) -> Result<(), String> {
        let Node { core, log, .. } = &*self.nodes[at];
        let (known, end) = (self.committed.len(), (core.committed() - START) as usize);
        let common = known.min(end);
        if log[..common] != self.committed[..common] {
            return Err(format!("replica {at} has something else where all is committed"));
        }
        let last = log[common..end].last().filter(|_| core.first_of_term().is_some());
        if last.is_some_and(|last| last.id.leader.term != core.term()) {
            return Err(format!("replica {at} committed entries of an earlier term by counting replicas"));
        }
        for entry in &log[common..end] {
            let has = |node: &&Arc<Node>| node.disk.get(entry.id.index) == Some(entry);
            if 2 * self.nodes.iter().filter(has).count() <= core.membership().voters().count() {
                return Err(format!("{:?} is committed, and no majority has it on disk", entry.id));
            }
            Arc::make_mut(&mut self.committed).push(entry.clone());
        }
        Ok(())
    }

    /// Two logs with the same entry at an index must be equal up to that index.
    fn check_logs(&self) -> Result<(), String> {
        for (at, one) in self.nodes.iter().enumerate() {
            for other in &self.nodes[at + 1..] {
                let both = one.log.iter().zip(&other.log);
                let shared = both.clone().rposition(|(a, b)| a.id == b.id).map_or(0, |last| last + 1);
                if one.log[..shared] != other.log[..shared] {
                    return Err("two logs differ before an entry that they share".into());
                }
            }
        }
        Ok(())
    }

    /// The possible next events.
    fn steps(&self, bounds: &Bounds) -> Vec<Step> {
        let (most, now) = (&bounds.most, &self.counts);
        let mut steps: Vec<Step> = (0..self.mail.len()).map(Step::Deliver).collect();
        for (at, Node { core, disk, .. }) in self.nodes.iter().map(|node| &**node).enumerate() {
            let (leads, first_only) = (core.first_of_term().is_some(), bounds.disks == Disks::FirstSlow);
            if !disk.queue.is_empty() {
                steps.push(Step::Sync(at));
            }
            // Voters are symmetric before the first election, so only one needs to be explored.
            let may_campaign = core.may_campaign() && (at == 0 || (!first_only && 0 < now.campaigns));
            if !leads && now.campaigns < most.campaigns && may_campaign {
                steps.push(Step::Campaign(at));
            }
            if leads && now.proposals < most.proposals {
                steps.push(Step::Propose(at));
            }
            if leads && now.heartbeats < most.heartbeats {
                steps.push(Step::Heartbeat(at));
            }
            if leads && now.changes < most.changes {
                let voters: [&'static [u64]; 3] = [&[1, 2, 3], &[1], &[2, 3]];
                steps.extend(voters.map(|voters| Step::Change(at, voters)));
            }
            if now.crashes < most.crashes && (!first_only || at == 0) {
                steps.push(Step::Crash(at));
            }
        }
        steps
    }

    fn take(&mut self, step: &Step, bounds: &Bounds, clock: Clock) -> Result<(), String> {
        let now = clock.0;
        match *step {
            Step::Deliver(which) => {
                let Mail { from, to, message, .. } = self.mail.remove(which);
                let at = if matches!(*message, Message::RequestVote { .. }) { clock.1 } else { now };
                let from = member(from as u64 + 1);
                self.update(to, bounds, clock, |core| core.receive(from, Message::clone(&message), at))
            }
            Step::Sync(at) => {
                let write = Arc::make_mut(&mut self.nodes[at]).disk.sync_one();
                self.update(at, bounds, clock, |core| {
                    write.into_iter().for_each(|write| write.done(core, now))
                })
            }
            Step::Campaign(at) => {
                self.counts.campaigns += 1;
                self.update(at, bounds, clock, |core| core.campaign(bounds.pre_vote, false, now))
            }
            Step::Propose(at) => {
                self.counts.proposals += 1;
                let command = Bytes::copy_from_slice(&[self.counts.proposals]);
                self.update(at, bounds, clock, |core| assert!(core.propose(core.term(), command).is_ok()))
            }
            Step::Heartbeat(at) => {
                self.counts.heartbeats += 1;
                self.update(at, bounds, clock, |core| assert!(core.confirm(now).is_ok()))
            }
            Step::Change(at, voters) => {
                self.counts.changes += 1;
                let change = Change::Vote(voters.iter().copied().collect());
                // The change is rejected if it changes nothing or comes too early.
                self.update(at, bounds, clock, |core| {
                    let _ = core.change(core.term(), core.effective().at, &change);
                })
            }
            Step::Crash(at) => {
                self.counts.crashes += 1;
                let disk = Disk { queue: Default::default(), ..self.nodes[at].disk.clone() };
                self.nodes[at] = Arc::new(Node::start(at, disk, clock));
                Ok(())
            }
        }
    }

    fn digest(&self) -> u128 {
        let mut mail: Vec<u128> = self.mail.iter().map(|mail| mail.digest).collect();
        mail.sort_unstable();
        let nodes: Vec<u128> = self.nodes.iter().map(|node| node.digest).collect();
        digest(&(nodes, mail, &self.leaders, &self.committed, self.counts))
    }
}

/// Checks that a message's claims would still hold if its sender crashed.
fn check_promise(core: &Core, disk: &Disk, to: u64, message: &Message) -> Result<(), String> {
    let me = core.me.replica_id;
    match message {
        Message::AppendAccepted { term, end, .. } if *term == core.term() => {
            let is_saved = |index| disk.get(index).map(|entry| entry.id) == core.ids().get(index);
            match (START..*end).all(is_saved) {
                true => Ok(()),
                false => Err(format!("replica {me} acknowledged {end} entries that are not all on its disk")),
            }
        }
        Message::VoteResponse { pre: false, granted: true, asked, .. }
            if disk.vote != (Vote { term: *asked, node: to }) =>
        {
            Err(format!("replica {me} gave a vote that it has not saved"))
        }
        _ => Ok(()),
    }
}

/// The result of a search.
#[derive(Debug, Default)]
pub struct Found {
    /// Counts of states, terms with a leader, and committed entries.
    pub states: usize,
    pub terms: usize,
    pub committed: usize,
    /// Whether the search has visited all states.
    pub is_complete: bool,
    /// The violated guarantee, and the steps that lead to the violation.
    pub wrong: Option<String>,
}

/// Repeats the search with an increasing number of messages in flight, until there are more than
/// `most` states. Returns the last search, and the largest number of messages for which the search
/// was complete.
pub fn deepen(bounds: &Bounds, most: usize) -> (Found, usize) {
    let mut before = 0;
    for mail in 2.. {
        let found = search(&Bounds { mail, ..*bounds }, most);
        if !found.is_complete || found.wrong.is_some() {
            return (found, mail - 1);
        }
        if found.states == before {
            return (found, usize::MAX);
        }
        before = found.states;
    }
    unreachable!()
}

/// Visits all states within the bounds, stopping after `most` states.
fn search(bounds: &Bounds, most: usize) -> Found {
    let now = Instant::now();
    let clock = Clock(now, now + Duration::from_secs(3600));
    let first = State::new(bounds, clock);
    let mut seen = HashSet::from([first.digest()]);
    let mut found = Found { is_complete: true, ..Found::default() };
    // A depth-first search keeps few states in memory.
    let steps = first.steps(bounds);
    let mut path: Vec<(State, Vec<Step>, Option<Step>)> = vec![(first, steps, None)];
    while let Some((state, steps, _)) = path.last_mut() {
        let Some(step) = steps.pop() else {
            path.pop();
            continue;
        };
        let mut next = state.clone();
        if let Err(wrong) = next.take(&step, bounds, clock) {
            let mut lines: Vec<String> = vec![wrong];
            for at in 0..path.len() {
                let taken = path.get(at + 1).map_or(Some(&step), |(_, _, step)| step.as_ref());
                lines.push(match taken {
                    Some(Step::Deliver(which)) => {
                        let Mail { from, to, message, .. } = &path[at].0.mail[*which];
                        format!("    {from} -> {to}: {message:?}")
                    }
                    other => format!("    {other:?}"),
                });
            }
            found.wrong = Some(lines.join("\n"));
            return found;
        }
        if !seen.insert(next.digest()) {
            continue;
        }
        found.states = seen.len();
        found.terms = found.terms.max(next.leaders.len());
        found.committed = found.committed.max(next.committed.len());
        if most <= found.states {
            found.is_complete = false;
            return found;
        }
        let steps = next.steps(bounds);
        path.push((next, steps, Some(step)));
    }
    found
}

const THREE: Bounds = Bounds {
    replicas: 3,
    voters: 3,
    most: Counts { campaigns: 2, proposals: 1, crashes: 0, heartbeats: 0, changes: 0 },
    mail: 0,
    pre_vote: false,
    disks: Disks::Fast,
};

/// The searches by name.
pub const SEARCHES: [(&str, Bounds); 8] = [
    ("two elections", THREE),
    ("two elections and a crash", Bounds { most: Counts { crashes: 1, ..THREE.most }, ..THREE }),
    ("three elections", Bounds { most: Counts { campaigns: 3, ..THREE.most }, ..THREE }),
    (
        "slow disks and a crash",
        Bounds { most: Counts { crashes: 1, ..THREE.most }, disks: Disks::Slow, ..THREE },
    ),
    (
        "pre-votes, slow disks and a crash",
        Bounds { most: Counts { crashes: 1, ..THREE.most }, disks: Disks::Slow, pre_vote: true, ..THREE },
    ),
    (
        "one candidate with a slow disk and a crash",
        Bounds { most: Counts { crashes: 1, proposals: 2, ..THREE.most }, disks: Disks::FirstSlow, ..THREE },
    ),
    ("a heartbeat and a crash", Bounds { most: Counts { crashes: 1, heartbeats: 1, ..THREE.most }, ..THREE }),
    (
        "other voters and a crash",
        Bounds { voters: 2, most: Counts { crashes: 1, proposals: 0, changes: 1, ..THREE.most }, ..THREE },
    ),
];

#[test]
#[ignore = "takes ten seconds or more; .ci/run includes it"]
fn no_order_of_events_breaks_a_promise() {
    let most = std::env::var("SKEIN_STATES").ok().and_then(|text| text.parse().ok()).unwrap_or(20_000);
    for (name, bounds) in SEARCHES {
        let (Found { states, terms, committed, wrong, .. }, mail) = deepen(&bounds, most);
        assert!(wrong.is_none(), "{name}: {}", wrong.unwrap_or_default());
        println!("{name}: nothing is wrong with {mail} messages at a time, nor in {states} states with more");
        assert!(0 < terms && 0 < committed, "{name}: too little happened");
    }
}
