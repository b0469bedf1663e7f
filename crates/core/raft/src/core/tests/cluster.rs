//! A simulated Raft group with in-memory disks and network. Each step checks Raft's safety
//! properties: there is at most one leader per term, the leader has all committed entries, and
//! committed entries never change.
//!
//! Message delivery is either scripted (`script`) or randomised (`random`).

use super::super::heartbeats::Rng;
use super::super::{Core, Effect, Message, NotTaken, Replicate, Rules};
use super::disk::Disk;
use super::trace::Step;
use crate::membership::{Change, Membership, StoredMembership};
use crate::peers::ReplicaAddr;
use crate::timing::Timing;
use crate::types::{LogEntry, LogId, Member, Payload, Vote};
use bytes::Bytes;
use skein_model::{HostId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// How long it takes to notice that a snapshot was lost.
const LOST_AFTER: Duration = Duration::from_secs(1);

pub fn member(node: u64) -> Member {
    Member { replica_id: node, replica: ReplicaAddr { store: StoreId(node), host: HostId(node) } }
}

pub fn replicas(nodes: impl IntoIterator<Item = u64>) -> BTreeMap<u64, ReplicaAddr> {
    nodes.into_iter().map(|node| (node, member(node).replica)).collect()
}

/// The content of a message between replicas.
#[derive(Clone)]
pub enum Content {
    Message(Message),
    /// A snapshot of the rows and membership as of an entry.
    Snapshot(LogId, StoredMembership),
    /// The result of a snapshot transfer: the snapshot's end position, or `None` if it was lost.
    Result(Option<u64>),
}

#[derive(Clone)]
pub struct Mail {
    pub arrives: Instant,
    pub from: u64,
    pub to: u64,
    pub content: Content,
}

/// A simulated Raft group; see the module documentation.
pub struct Cluster {
    pub now: Instant,
    pub rng: Rng,
    /// The running replicas.
    pub cores: BTreeMap<u64, Core>,
    /// The entries of each replica, durable or not.
    pub logs: BTreeMap<u64, Vec<LogEntry>>,
    pub disks: BTreeMap<u64, Disk>,
    pub mail: Vec<Mail>,
    /// Severed links, as `(from, to)` pairs.
    pub cut: BTreeSet<(u64, u64)>,
    /// Lost messages per thousand.
    pub loss: u64,
    /// The typical message latency. Actual latency is at least a tenth of this, and occasionally
    /// much higher.
    pub latency: Duration,
    /// The percentage of log writes that fail for lack of space.
    pub full: u64,
    /// The number of entries in one message.
    pub batch: usize,
    /// The replicas that have stopped themselves, and why.
    pub stopped: BTreeMap<u64, Effect>,
    pub committed: BTreeMap<u64, LogEntry>,
    /// The leader of each term.
    pub leaders: BTreeMap<u64, u64>,
    /// The position up to which each replica's committed entries have been checked.
    checked: BTreeMap<u64, u64>,
    commands: u64,
    /// The steps of the replicas, if a test records them.
    pub steps: Option<Vec<Step>>,
}

impl Cluster {
    /// Creates this many replicas with empty disks.
    pub fn empty(replicas: u64, seed: u64) -> Cluster {
        let mut cluster = Cluster {
            now: Instant::now(),
            rng: Rng::new(seed),
            cores: BTreeMap::new(),
            logs: BTreeMap::new(),
            disks: BTreeMap::new(),
            mail: Vec::new(),
            cut: BTreeSet::new(),
            loss: 0,
            latency: Duration::ZERO,
            full: 0,
            batch: 1000,
            stopped: BTreeMap::new(),
            committed: BTreeMap::new(),
            leaders: BTreeMap::new(),
            checked: BTreeMap::new(),
            commands: 0,
            steps: None,
        };
        (1..=replicas).for_each(|node| cluster.add_empty(node));
        cluster
    }

    /// Creates replicas that share the same first entry, which holds the voter set (or both sets of
    /// a joint configuration).
    pub fn new(replicas_count: u64, voters: &[&[u64]]) -> Cluster {
        let configs = voters.iter().map(|config| config.iter().copied().collect()).collect();
        let membership = Membership::new(configs, replicas(1..=replicas_count)).unwrap();
        let first = LogEntry::new(LogId::default(), Payload::Membership(membership.clone()));
        let mut cluster = Cluster::empty(replicas_count, 1);
        for node in 1..=replicas_count {
            let stored = StoredMembership { at: Some(first.id), membership: membership.clone() };
            let disk =
                Disk { log: vec![first.clone()], applied: (Some(first.id), stored), ..Disk::default() };
            cluster.disks.insert(node, disk);
            cluster.start(node);
        }
        cluster
    }

    pub fn add_empty(&mut self, node: u64) {
        self.disks.insert(node, Disk::default());
        self.start(node);
    }

    /// Starts a replica from its disk.
    pub fn start(&mut self, node: u64) {
        let disk = &self.disks[&node];
        let seed = self.rng.below(1 << 40);
        let rules = Rules { me: member(node), timing: Timing::default(), heartbeats_from: self.now, seed };
        self.logs.insert(node, disk.log.clone());
        self.checked.insert(node, disk.start());
        let core = Core::new(rules, disk.recovered(), self.now);
        self.note_step(node, &core, true);
        self.cores.insert(node, core);
    }

    /// Kills a replica. Its pending writes are lost.
    pub fn kill(&mut self, node: u64) {
        self.cores.remove(&node);
        self.disks.get_mut(&node).unwrap().queue.clear();
    }

    pub fn core(&self, node: u64) -> &Core {
        &self.cores[&node]
    }

    pub fn nodes(&self) -> Vec<u64> {
        self.disks.keys().copied().collect()
    }

    /// Passes an event to a core and carries out the effects; `None` if the replica is not running.
    pub fn update<T>(&mut self, node: u64, update: impl FnOnce(&mut Core, Instant) -> T) -> Option<T> {
        let (now, mut core) = (self.now, self.cores.remove(&node)?);
        let result = update(&mut core, now);
        loop {
            while let Some(effect) = core.next_effect() {
                match effect {
                    Effect::Write { entries, .. } if 0 < self.full && self.rng.below(100) < self.full => {
                        core.not_written(entries[0].id.index);
                    }
                    Effect::Diverged(_) | Effect::Forgot(_) => {
                        self.stopped.insert(node, effect);
                        self.kill(node);
                        return Some(result);
                    }
                    _ => self.execute(node, effect),
                }
            }
            let start = core.ids().start();
            match core.next_replicate(now) {
                Some(Replicate::Entries { to, from, until }) => {
                    let log = &self.logs[&node][(from - start) as usize..(until - start) as usize];
                    let entries: Vec<_> = log.iter().take(self.batch).cloned().collect();
                    core.sent(to, from, entries, 3, now);
                }
                Some(Replicate::Snapshot { to }) => {
                    let last = core.ids().before(core.committed()).unwrap();
                    let snapshot = Content::Snapshot(last, core.committed_members().clone());
                    if !self.push(node, to.replica_id, snapshot) {
                        self.snapshot_lost(node, to.replica_id);
                    }
                }
                None => break,
            }
        }
        self.check(node, &core);
        self.note_step(node, &core, false);
        self.cores.insert(node, core);
        Some(result)
    }

    fn note_step(&mut self, node: u64, core: &Core, restarted: bool) {
        if let Some(steps) = &mut self.steps {
            steps.push(Step::of(node, core, &self.logs[&node], &self.disks[&node], restarted));
        }
    }

    fn execute(&mut self, node: u64, effect: Effect) {
        use super::disk::Write;
        let log = self.logs.get_mut(&node).unwrap();
        let disk = self.disks.get_mut(&node).unwrap();
        let start = disk.start() as usize;
        match effect {
            Effect::SaveVote(vote) => disk.queue.push_back(Write::Vote(vote)),
            Effect::Truncate { end, epoch } => {
                log.truncate(end as usize - start);
                disk.queue.push_back(Write::Truncate(end, epoch));
            }
            Effect::Write { entries, epoch } => {
                assert_eq!(entries[0].id.index as usize, start + log.len(), "a gap in the log");
                log.extend(entries.iter().cloned());
                disk.queue.push_back(Write::Append(entries, epoch));
            }
            Effect::Send { to, message } => drop(self.push(node, to.replica_id, Content::Message(message))),
            Effect::Diverged(_) | Effect::Forgot(_) => {}
        }
    }

    /// Sends a message. Returns whether it will be delivered, assuming that the link stays up.
    fn push(&mut self, from: u64, to: u64, content: Content) -> bool {
        if self.cut.contains(&(from, to)) || (0 < self.loss && self.rng.below(1000) < self.loss) {
            return false;
        }
        let micros = self.latency.as_micros() as u64;
        let twice = 0 < micros && self.rng.below(50) == 0;
        for _ in 0..=u64::from(twice) {
            let most = if 0 < micros && self.rng.below(200) == 0 { 300 * micros } else { micros };
            let takes = if 0 < micros { micros / 10 + self.rng.below(most) } else { 0 };
            let arrives = self.now + Duration::from_micros(takes);
            self.mail.push(Mail { arrives, from, to, content: content.clone() });
        }
        true
    }

    fn snapshot_lost(&mut self, from: u64, to: u64) {
        let arrives = self.now + LOST_AFTER;
        self.mail.push(Mail { arrives, from: to, to: from, content: Content::Result(None) });
    }

    /// Delivers a message.
    pub fn deliver(&mut self, mail: Mail) {
        let Mail { from, to, content, .. } = mail;
        match content {
            Content::Result(end) => drop(self.update(to, |core, _| core.snapshot_ended(from, end))),
            Content::Snapshot(..) if self.cut.contains(&(from, to)) || !self.cores.contains_key(&to) => {
                self.snapshot_lost(from, to);
            }
            _ if self.cut.contains(&(from, to)) => {}
            Content::Message(message) => {
                self.update(to, |core, now| core.receive(member(from), message, now));
            }
            Content::Snapshot(last, membership) => {
                self.install(to, last, membership);
                self.update(from, |core, _| core.snapshot_ended(to, Some(last.index + 1)));
            }
        }
    }

    /// Installs a snapshot on a replica. As in production, the rows are replaced first and then the
    /// log.
    fn install(&mut self, node: u64, last: LogId, membership: StoredMembership) {
        while self.sync_one(node) {}
        if !self.cores.contains_key(&node) || last.index < self.core(node).committed() {
            return;
        }
        let stored = membership.clone();
        let disk = self.disks.get_mut(&node).unwrap();
        let log = self.logs.get_mut(&node).unwrap();
        let behind = log.len().saturating_sub((last.index + 1 - disk.start()) as usize);
        let installed = self.cores.get_mut(&node).unwrap().installed(last, membership);
        log.drain(..log.len() - if installed.conflicts { 0 } else { behind });
        (disk.log, disk.purged, disk.applied) = (log.clone(), Some(last), (Some(last), stored));
        self.checked.insert(node, last.index + 1);
        // Sends the response to the leader.
        self.update(node, |core, _| core.written(installed.epoch, last.index + 1));
    }

    /// Makes a replica's next pending write durable. Returns `false` if no write was pending.
    pub fn sync_one(&mut self, node: u64) -> bool {
        let Some(write) = self.disks.get_mut(&node).unwrap().sync_one() else { return false };
        self.update(node, |core, now| write.done(core, now));
        true
    }

    /// Makes the committed rows durable and removes their entries from the log.
    pub fn compact(&mut self, node: u64) {
        while self.sync_one(node) {}
        let Some(core) = self.cores.get_mut(&node) else { return };
        let disk = self.disks.get_mut(&node).unwrap();
        let end = core.committed();
        assert!(end <= disk.end(), "{node} committed entries that it has not saved");
        if end == disk.start() {
            return;
        }
        let last = core.ids().get(end - 1).unwrap();
        let gone = (end - disk.start()) as usize;
        core.purged(last);
        disk.log.drain(..gone);
        self.logs.get_mut(&node).unwrap().drain(..gone);
        disk.applied = (Some(last), core.committed_members().clone());
        disk.purged = Some(last);
    }

    fn check(&mut self, node: u64, core: &Core) {
        let (log, start) = (&self.logs[&node], core.ids().start());
        let entry = |index: u64| index.checked_sub(start).and_then(|at| log.get(at as usize));
        if core.first_of_term().is_some() && !self.leaders.contains_key(&core.term()) {
            let is_latest = self.leaders.last_key_value().is_none_or(|(term, _)| *term < core.term());
            for (index, committed) in self.committed.range(start..).filter(|_| is_latest) {
                let term = core.term();
                assert_eq!(
                    entry(*index),
                    Some(committed),
                    "{node} leads term {term} without a committed entry"
                );
            }
            self.leaders.insert(core.term(), node);
        }
        if core.first_of_term().is_some() {
            assert_eq!(self.leaders[&core.term()], node, "term {} has two leaders", core.term());
            let vote = self.disks[&node].vote;
            assert_eq!(vote, Vote { term: core.term(), node }, "{node} leads before it has saved its vote");
            let last = core.committed().checked_sub(1).filter(|last| !self.committed.contains_key(last));
            let term = last.and_then(entry).map_or(core.term(), |entry| entry.id.leader.term);
            assert_eq!(term, core.term(), "{node} committed entries of an earlier term by counting replicas");
        }
        for index in start.max(self.checked[&node])..core.committed() {
            let entry = entry(index).unwrap();
            assert_eq!(core.ids().get(index), Some(entry.id));
            let known = self.committed.entry(index).or_insert_with(|| entry.clone());
            assert_eq!(known, entry, "{node} committed something else at {index}");
        }
        self.checked.insert(node, core.committed());
    }

    /// Fires a core's expired timers.
    pub fn tick(&mut self, node: u64) {
        let now = self.now;
        if self.cores.get(&node).is_some_and(|core| core.next_deadline(now).is_some_and(|due| due <= now)) {
            self.update(node, |core, now| core.tick(now));
        }
    }

    /// Proposes a unique command. Returns its index.
    pub fn propose(&mut self, node: u64) -> Result<u64, NotTaken> {
        self.commands += 1;
        let command = Bytes::copy_from_slice(&self.commands.to_le_bytes());
        self.update(node, |core, _| core.propose(core.term(), command)).unwrap_or(Err(NotTaken::NotLeader))
    }

    pub fn change(&mut self, node: u64, change: Change) -> Result<(), NotTaken> {
        self.update(node, |core, _| core.change(core.term(), core.effective().at, &change)).unwrap()
    }

    /// The leader of the latest term.
    pub fn leader(&self) -> Option<u64> {
        let leads = self.cores.iter().filter(|(_, core)| core.first_of_term().is_some());
        leads.max_by_key(|(_, core)| core.term()).map(|(node, _)| *node)
    }

    pub fn leads(&self, node: u64) -> bool {
        self.cores.get(&node).is_some_and(|core| core.first_of_term().is_some())
    }

    /// Cuts a link in both directions.
    pub fn cut(&mut self, a: u64, b: u64) {
        self.cut.extend([(a, b), (b, a)]);
    }

    /// The state of the replicas, for assertion messages.
    pub fn status(&self) -> String {
        let one = |(node, core): (&u64, &Core)| {
            let role = match core.leader() {
                Some(leader) if leader.replica_id == *node => "leads".to_owned(),
                Some(leader) => format!("follows {}", leader.replica_id),
                None => "has no leader".to_owned(),
            };
            let (committed, durable, end) = (core.committed(), core.durable, core.ids().end());
            format!(
                "{node} {role} in term {}: {committed} committed, {durable} durable, {end} in all",
                core.term()
            )
        };
        let running = self.cores.iter().map(one);
        let stopped = self.stopped.iter().map(|(node, why)| format!("{node} stopped: {why:?}"));
        running.chain(stopped).collect::<Vec<_>>().join("\n")
    }
}
