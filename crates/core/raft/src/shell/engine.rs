//! Drives a replica's [`Core`]: feeds it events and executes the resulting effects, which are log
//! writes, messages to other replicas and proposal callbacks.
//!
//! The engine has no task of its own. The task or thread that delivers an event (a message, a
//! durable write, a deadline, a proposal) takes the lock, passes the event to the core and carries
//! out the effects. None of this blocks. As a result, a proposed entry reaches a quorum in only a
//! few steps, and the groups in a process share disk and network writes without coordination.

use super::health::{Failure, Health};
use super::log_store::LogStore;
use super::rpc::Endpoints;
use crate::core::{Core, Effect, Message, NotTaken, Replicate};
use crate::lineage::Lineage;
use crate::membership::StoredMembership;
use crate::peers::{MessageOrder, Peers, ReplicaAddr};
use crate::role::{ProposalResult, Role};
use crate::types::{LeaderId, LogEntry, LogId, Member, Vote};
use bytes::Bytes;
use skein_model::RaftGroupId;
use skein_model::locked;
use skein_storage::log::{Done, LogError};
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;

/// The maximum number of entry bytes in one message. A single larger entry may exceed it.
const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// Called once with the result of a command. Must not block.
pub(crate) type Settle = Box<dyn FnOnce(ProposalResult) + Send>;

/// The state under the engine's lock.
struct EngineState {
    core: Core,
    /// Callbacks for proposals that have been written to the log. An index may have several
    /// callbacks if this replica was the leader in several terms and its entries were overwritten.
    proposals: BTreeMap<(u64, LeaderId), Settle>,
    /// The commit index that was last saved in the log.
    noted: u64,
    /// The applier sleeps until this many entries are committed.
    awaited: u64,
    /// Log operations that were deferred because the log was full, in order. No entries are
    /// appended until these are written, because a vote must be saved before the entries that
    /// follow it.
    owed: VecDeque<Owed>,
}

/// A log operation other than an append.
#[derive(Clone, Copy)]
enum Owed {
    Vote(Vote),
    /// Truncates the log at `end`. Completion is reported to the core with `epoch`.
    Truncate {
        end: u64,
        epoch: u64,
    },
    /// Purges the log up to the given entry, which is covered by a snapshot. Completion is reported
    /// to the core with `epoch`.
    Purge {
        last: LogId,
        epoch: u64,
    },
}

impl EngineState {
    /// Removes and returns one proposal callback for an entry at or before `index`.
    fn take_settled(&mut self, index: u64) -> Option<((u64, LeaderId), Settle)> {
        let first = self.proposals.first_entry().filter(|first| first.key().0 <= index);
        first.map(|first| first.remove_entry())
    }
}

/// Work that `step` defers until it has released the lock.
#[derive(Default)]
struct Later {
    settled: Vec<(Settle, ProposalResult)>,
    failure: Option<Failure>,
}

impl Later {
    /// Completes all proposals with an unknown result, because this replica has stopped.
    fn forget_all(&mut self, proposals: &mut BTreeMap<(u64, LeaderId), Settle>, failure: &Failure) {
        let proposals = std::mem::take(proposals).into_values();
        self.settled
            .extend(proposals.map(|settle| (settle, ProposalResult::Unknown { why: failure.to_string() })));
    }
}

/// Drives one replica's Raft core; see the module documentation.
pub(crate) struct Engine {
    pub(crate) me: Member,
    pub(crate) group: RaftGroupId,
    pub(crate) peers: Arc<dyn Peers>,
    pub(crate) log: LogStore,
    pub(crate) health: Health,
    state: Mutex<EngineState>,
    role: watch::Sender<Role>,
    /// The number of applied entries.
    applied: AtomicU64,
    /// The log position that a reader is waiting for.
    wanted: AtomicU64,
    /// Notified when the core's deadline may have changed.
    pub(crate) deadline: Notify,
    /// Notified when [the awaited number of entries](Engine::notify_when_committed) is committed,
    /// when a reader [wants](Engine::want) entries to be applied, and when the leader changes.
    pub(crate) committed: Notify,
    /// Notified after any state change that the notifications above do not cover.
    pub(crate) changed: Notify,
    /// Followers that need a snapshot, each with the term of the request.
    snapshots: mpsc::UnboundedSender<(Member, u64)>,
}

impl Engine {
    pub(crate) fn new(
        me: Member,
        group: RaftGroupId,
        peers: Arc<dyn Peers>,
        log: LogStore,
        health: Health,
        core: Core,
        applied: u64,
    ) -> (Arc<Engine>, mpsc::UnboundedReceiver<(Member, u64)>) {
        let (snapshots, wanted) = mpsc::unbounded_channel();
        let noted = core.committed();
        let engine = Engine {
            me,
            group,
            peers,
            log,
            health,
            state: Mutex::new(EngineState {
                core,
                proposals: BTreeMap::new(),
                noted,
                awaited: 0,
                owed: VecDeque::new(),
            }),
            role: watch::channel(Role::default()).0,
            applied: AtomicU64::new(applied),
            wanted: AtomicU64::new(0),
            deadline: Notify::new(),
            committed: Notify::new(),
            changed: Notify::new(),
            snapshots,
        };
        (Arc::new(engine), wanted)
    }

    /// Reads the core's state.
    pub(crate) fn look<T>(&self, look: impl FnOnce(&Core) -> T) -> T {
        look(&locked(&self.state).core)
    }

    /// Passes an event to the core and carries out the resulting effects.
    pub(crate) fn update<T>(self: &Arc<Engine>, update: impl FnOnce(&mut Core, Instant) -> T) -> T {
        self.step(|state, now, _| update(&mut state.core, now))
    }

    fn step<T>(self: &Arc<Engine>, update: impl FnOnce(&mut EngineState, Instant, &mut Later) -> T) -> T {
        let mut later = Later::default();
        let result = {
            let mut state = locked(&self.state);
            let now = Instant::now();
            let result = update(&mut state, now, &mut later);
            self.execute(&mut state, now, &mut later);
            result
        };
        // Callbacks may re-enter this replica, so the lock must be released first.
        later.settled.into_iter().for_each(|(settle, fate)| settle(fate));
        if let Some(failure) = later.failure {
            self.fail(failure);
        }
        self.changed.notify_waiters();
        result
    }

    fn execute(self: &Arc<Engine>, state: &mut EngineState, now: Instant, later: &mut Later) {
        while self.health.failure().is_none() && later.failure.is_none() {
            let done = match state.core.next_effect() {
                Some(effect) => self.execute_one(state, effect, later),
                None => match state.core.next_replicate(now) {
                    Some(feed) => self.feed(state, feed, now),
                    None => break,
                },
            };
            later.failure = done.err();
        }
        let committed = state.core.committed();
        if state.noted < committed {
            state.noted = committed;
            if let Some(last) = state.core.ids().before(committed) {
                self.log.save_committed(&last);
            }
            if state.awaited <= committed {
                self.committed.notify_one();
            }
        }
        if state.core.take_news() {
            self.publish(&state.core);
            self.deadline.notify_one();
        }
        if let Some(failure) = self.health.failure() {
            state.core.give_up();
            later.forget_all(&mut state.proposals, &failure);
        }
    }

    fn execute_one(
        self: &Arc<Engine>,
        state: &mut EngineState,
        effect: Effect,
        later: &mut Later,
    ) -> Result<(), Failure> {
        match effect {
            Effect::SaveVote(vote) => self.owe(state, &[Owed::Vote(vote)]),
            Effect::Truncate { end, epoch } => self.owe(state, &[Owed::Truncate { end, epoch }]),
            Effect::Write { entries, epoch } => self.write(state, &entries, epoch, later),
            Effect::Send { to, message } => {
                self.send(to, &message);
                Ok(())
            }
            Effect::Diverged(text) => Err(Failure::Diverged(text)),
            Effect::Forgot(text) => Err(Failure::Forgot(text)),
        }
    }

    fn write(
        self: &Arc<Engine>,
        state: &mut EngineState,
        entries: &[LogEntry],
        epoch: u64,
        later: &mut Later,
    ) -> Result<(), Failure> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return Ok(()) };
        let end = last.id.index + 1;
        let durable = self.when_durable(move |core, _| core.written(epoch, end));
        match self.pay(state).and_then(|()| self.log.write(entries, durable)) {
            Ok(()) => Ok(()),
            // The error is transient. A follower receives the entries again from the leader; on a
            // leader, the affected proposals fail.
            Err(error) if error.is_passing() => {
                tracing::warn!(group = %self.group, %error, "cannot append entries; the leader will \
                     resend them");
                state.core.not_written(first.id.index);
                for entry in entries {
                    if let Some(settle) = state.proposals.remove(&(entry.id.index, entry.id.leader)) {
                        later.settled.push((settle, ProposalResult::NotWritten { leader: None }));
                    }
                }
                Ok(())
            }
            Err(error) => Err(Failure::from(&error)),
        }
    }

    /// Writes these changes to the log now, or as soon as it has space.
    fn owe(self: &Arc<Engine>, state: &mut EngineState, owed: &[Owed]) -> Result<(), Failure> {
        state.owed.extend(owed);
        match self.pay(state) {
            Err(error) if error.is_passing() => {
                tracing::warn!(group = %self.group, %error, "cannot write a vote or a truncation to the log; retrying");
                Ok(())
            }
            paid => paid.map_err(|error| Failure::from(&error)),
        }
    }

    fn pay(self: &Arc<Engine>, state: &mut EngineState) -> Result<(), LogError> {
        while let Some(owed) = state.owed.front() {
            match *owed {
                Owed::Vote(vote) => {
                    let saved = self.when_durable(move |core, now| core.vote_saved(vote, now));
                    self.log.save_vote(&vote, saved)?;
                }
                Owed::Truncate { end, epoch } => {
                    let done = self.when_durable(move |core, _| core.written(epoch, end));
                    self.log.truncate(end, done)?;
                }
                Owed::Purge { last, epoch } => {
                    let done = self.when_durable(move |core, _| core.written(epoch, last.index + 1));
                    self.log.purge(&state.core.ids().lineage_of(last), done)?;
                }
            }
            state.owed.pop_front();
        }
        Ok(())
    }

    /// Retries the changes for which the log had no space.
    pub(crate) fn retry(self: &Arc<Engine>) {
        if !locked(&self.state).owed.is_empty() {
            self.step(|state, _, later| match self.pay(state) {
                Ok(()) => {}
                Err(error) if error.is_passing() => {}
                Err(error) => later.failure = Some(Failure::from(&error)),
            });
        }
    }

    /// Informs the core once the log has made a change durable.
    fn when_durable(self: &Arc<Engine>, update: impl FnOnce(&mut Core, Instant) + Send + 'static) -> Done {
        let engine = self.clone();
        Box::new(move |done| match done {
            Ok(()) => engine.update(update),
            Err(error) => engine.fail(Failure::from(&error)),
        })
    }

    fn send(&self, to: Member, message: &Message) {
        let endpoints = Endpoints { from: self.me.replica_id, to: to.replica_id };
        if let Some((head, tail)) = message.encode_large(endpoints) {
            return self.peers.send_large(to.replica, self.group, head, tail);
        }
        // Heartbeats may overtake large appends, but reordered appends would have to be
        // retransmitted.
        let order =
            if let Message::Append { .. } = message { MessageOrder::InOrder } else { MessageOrder::Any };
        self.peers.send(to.replica, self.group, message.encode(endpoints), order);
    }

    fn feed(&self, state: &mut EngineState, feed: Replicate, now: Instant) -> Result<(), Failure> {
        match feed {
            Replicate::Entries { to, from, until } => {
                let entries = match from < until {
                    true => self.log.read(from, until, MESSAGE_BYTES_MAX)?,
                    false => Vec::new(),
                };
                let bytes = entries.iter().map(|entry| entry.bytes().len()).sum();
                state.core.sent(to, from, entries, bytes, now);
            }
            Replicate::Snapshot { to } => {
                // The channel is closed only while the replica shuts down.
                let _ = self.snapshots.send((to, state.core.term()));
            }
        }
        Ok(())
    }

    /// Processes a message from another replica.
    pub(crate) fn receive(self: &Arc<Engine>, from: Member, message: Message) {
        self.update(|core, now| core.receive(from, message, now));
    }

    /// Proposes a command as the leader for `term`.
    pub(crate) fn propose(self: &Arc<Engine>, term: u64, command: Bytes, settle: Settle) {
        if let Some(failure) = self.health.failure() {
            return settle(ProposalResult::Unknown { why: failure.to_string() });
        }
        self.step(|state, _, later| match state.core.propose(term, command) {
            Ok(index) => {
                // The entry was just appended, so its ID exists.
                let id = state.core.ids().get(index).unwrap_or_default();
                state.proposals.insert((index, id.leader), settle);
            }
            Err(NotTaken::NotLeader | NotTaken::Changing) => {
                let leader = state.core.leader().map(|leader| leader.replica);
                let leader = leader.filter(|leader| *leader != self.me.replica);
                later.settled.push((settle, ProposalResult::NotWritten { leader }));
            }
        });
    }

    /// The current leader and term, as far as this replica knows.
    pub(crate) fn role(&self) -> watch::Receiver<Role> {
        self.role.subscribe()
    }

    fn publish(&self, core: &Core) {
        let stopped = self.health.failure().is_some();
        let applied = self.applied();
        let leader = core.leader().map(|leader| leader.replica).filter(|_| !stopped);
        // A leader's first entry follows all entries from earlier terms.
        let leading = !stopped && core.first_of_term().is_some_and(|first| first < applied);
        let next = Role { term: core.term(), leader, leading };
        if self.role.send_if_modified(|role| std::mem::replace(role, next) != next) {
            self.committed.notify_one();
        }
    }

    /// The number of applied entries.
    pub(crate) fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// Asks the applier to apply the entries up to `end` soon.
    pub(crate) fn want(&self, end: u64) {
        if self.wanted.fetch_max(end, Ordering::AcqRel) < end && self.applied() < end {
            self.committed.notify_one();
        }
    }

    /// The log position [requested](Engine::want) by readers.
    pub(crate) fn wanted(&self) -> u64 {
        self.wanted.load(Ordering::Acquire)
    }

    /// Notifies [`Engine::committed`] once this many entries are committed. Returns whether they
    /// already are.
    pub(crate) fn notify_when_committed(&self, end: u64) -> bool {
        let mut state = locked(&self.state);
        state.awaited = end;
        end <= state.core.committed()
    }

    /// Records that the state machine has applied all entries up to `id`. `first` indicates whether
    /// the first entry of `id.leader` was among the entries just applied.
    pub(crate) fn applied_up_to(self: &Arc<Engine>, id: LogId, first: bool) {
        let mut settled = Vec::new();
        {
            let mut state = locked(&self.state);
            self.applied.store(id.index + 1, Ordering::Release);
            while let Some((at, settle)) = state.take_settled(id.index) {
                let (index, leader) = at;
                let fate = match leader == id.leader {
                    true => ProposalResult::Applied { index },
                    // Another leader's entry has taken this index.
                    false => ProposalResult::NotWritten { leader: None },
                };
                settled.push((settle, fate));
            }
            if first {
                self.publish(&state.core);
            }
        }
        settled.into_iter().for_each(|(settle, fate)| settle(fate));
        self.changed.notify_waiters();
    }

    /// Records that the state machine holds a snapshot that ends with this entry.
    pub(crate) fn installed(self: &Arc<Engine>, last: LogId, membership: StoredMembership, past: Lineage) {
        self.step(|state, _, later| {
            self.applied.store(last.index + 1, Ordering::Release);
            while let Some((_, settle)) = state.take_settled(last.index) {
                let why = "a snapshot replaced the replica's data".to_owned();
                later.settled.push((settle, ProposalResult::Unknown { why }));
            }
            let installed = state.core.installed(last, membership);
            state.core.remember(past);
            // Use an epoch that the core ignores. The core only needs to know when the purge
            // completes, because the log then continues from the snapshot.
            let truncate = Owed::Truncate { end: last.index, epoch: u64::MAX };
            let owed = [truncate, Owed::Purge { last, epoch: installed.epoch }];
            later.failure = self.owe(state, if installed.conflicts { &owed } else { &owed[1..] }).err();
        });
    }

    /// Purges the log up to `index`, which the state machine has already persisted. Only
    /// [`Retention`](super::retention::Retention) may call this.
    pub(super) fn purge(self: &Arc<Engine>, index: u64) {
        self.step(|state, _, later| {
            let Some(last) = state.core.ids().get(index).filter(|last| last.index < self.applied()) else {
                return;
            };
            if last.index < state.core.ids().start() || !state.owed.is_empty() {
                return;
            }
            match self.log.purge(&state.core.ids().lineage_of(last), Box::new(|_| ())) {
                Ok(()) => state.core.purged(last),
                // The log has no space even for the purge. The entries stay for now, and the next
                // purge removes them.
                Err(error) if error.is_passing() => {
                    tracing::warn!(%error, "cannot purge the log; retrying after the next checkpoint");
                }
                Err(error) => later.failure = Some(Failure::from(&error)),
            }
        });
    }

    /// Stops this replica. All waiting proposals get an unknown result.
    pub(crate) fn fail(&self, failure: Failure) {
        self.health.fail(failure.clone());
        let mut later = Later::default();
        {
            let mut state = locked(&self.state);
            self.publish(&state.core);
            later.forget_all(&mut state.proposals, &self.health.failure().unwrap_or(failure));
        }
        later.settled.into_iter().for_each(|(settle, fate)| settle(fate));
        self.deadline.notify_one();
        self.changed.notify_waiters();
    }

    /// A member's address according to the current membership.
    pub(crate) fn replica_of(&self, replica_id: u64) -> Option<ReplicaAddr> {
        self.look(|core| core.membership().get(replica_id))
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        let state = self.state.get_mut().unwrap_or_else(std::sync::PoisonError::into_inner);
        for settle in std::mem::take(&mut state.proposals).into_values() {
            settle(ProposalResult::Unknown { why: "the replica stopped".to_owned() });
        }
    }
}
