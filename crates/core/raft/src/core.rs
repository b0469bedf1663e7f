//! The Raft consensus algorithm for one replica, as a sans-I/O state machine (Ongaro, "Consensus:
//! Bridging Theory and Practice", 2014). The core does not perform I/O, spawn tasks or read the
//! clock. All randomness is derived from a single seed.
//!
//! The owner reports events: a message has arrived, a write is durable, [`Core::next_deadline`] has
//! passed, or a client has proposed a command. It then carries out the effects that
//! [`Core::next_effect`] returns, in order. Log positions are expressed as *ends*: a position is
//! the number of entries that precede it, counting from the first entry ever written to the log.
//!
//! Messages may be lost, delayed or duplicated, and no sender waits for a particular response. A
//! follower's response describes its current state, so it is valid regardless of which message
//! prompted it, and every heartbeat prompts another response. The response also echoes the highest
//! *stamp* (send time) received from the leader. The leader uses these stamps to renew its lease
//! and to confirm leadership for reads.
//!
//! Suggested reading order: [`log_ids`] (log metadata), `election`, `follower`, `leader`,
//! [`progress`] (the leader's per-follower state), [`heartbeats`] (timing).

mod bottleneck;
mod election;
mod follower;
pub(crate) mod heartbeats;
mod leader;
mod log_ids;
mod progress;
#[cfg(test)]
mod tests;

use super::membership::{Membership, StoredMembership};
use super::types::{LogEntry, LogId, Member, Payload, Vote};
use crate::lineage::Lineage;
use crate::timing::Timing;
use election::Campaign;
use heartbeats::Rng;
use leader::LeaderState;
use skein_model::probe::{self, Probe};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

pub use bottleneck::CommitWait;
pub(crate) use leader::{NotTaken, Replicate};
pub(crate) use log_ids::LogIds;

/// The messages between replicas.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Message {
    /// Carries the leader's entries that follow `previous`, and the number of committed entries.
    Append { term: u64, stamp: u64, committed: u64, previous: Option<LogId>, entries: Vec<LogEntry> },
    /// The leader is alive. `committed` counts the committed entries that this follower has.
    Heartbeat { term: u64, stamp: u64, committed: u64 },
    /// The follower's log matches the leader's up to `received` and is durable up to `end`. The
    /// follower will not vote for another replica for one lease period after the leader sent
    /// `stamp`.
    AppendAccepted { term: u64, stamp: u64, end: u64, received: u64 },
    /// The entry before `at` is missing from the follower's log, or differs from the leader's, so
    /// the leader should resend from `end`. A leader can also send this message, to make a follower
    /// check for data loss. In that direction, it means that the follower had previously persisted
    /// every entry before `at`.
    AppendRejected { term: u64, at: u64, end: u64 },
    /// A candidate whose log ends with `last` requests a vote in `term`. If `pre` is set, this is a
    /// pre-vote.
    RequestVote { pre: bool, term: u64, last: Option<LogId>, transfer: bool },
    /// The response to a vote request. `asked` is the term in the request, and `term` is the
    /// responder's latest term.
    VoteResponse { pre: bool, term: u64, asked: u64, granted: bool },
    /// The leader, whose log ends with `last`, transfers leadership: the receiver starts an
    /// election immediately.
    TimeoutNow { term: u64, last: Option<LogId> },
}

impl Message {
    fn term(&self) -> u64 {
        match self {
            Message::Append { term, .. }
            | Message::Heartbeat { term, .. }
            | Message::AppendAccepted { term, .. }
            | Message::AppendRejected { term, .. }
            | Message::RequestVote { term, .. }
            | Message::VoteResponse { term, .. }
            | Message::TimeoutNow { term, .. } => *term,
        }
    }
}

/// An action that the core's owner must perform.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Effect {
    /// Save the vote durably, then call [`Core::vote_saved`].
    SaveVote(Vote),
    /// Truncate the log at `end`. Once the truncation is durable, call [`Core::written`] with
    /// `epoch` and `end`.
    Truncate {
        end: u64,
        epoch: u64,
    },
    /// Append these entries to the log. When they are durable, call [`Core::written`] with `epoch`
    /// and their end position. If the log rejects them, call [`Core::not_written`].
    Write {
        entries: Vec<LogEntry>,
        epoch: u64,
    },
    Send {
        to: Member,
        message: Message,
    },
    /// Stop: the leader's log contradicts entries that this replica knows to be committed. This
    /// replica may hold the only copy of acknowledged writes.
    Diverged(String),
    /// Stop: this replica has lost entries that it had acknowledged, so its votes and responses
    /// cannot be trusted.
    Forgot(String),
}

/// The actions that the owner must take after installing a snapshot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Installed {
    /// Whether the log has conflicting entries starting at the snapshot's last index. The owner
    /// must remove them first.
    pub(crate) conflicts: bool,
    /// The epoch for [`Core::written`].
    pub(crate) epoch: u64,
}

/// The state that a replica recovers at startup.
#[derive(Debug, Default)]
pub(crate) struct Recovered {
    pub(crate) vote: Vote,
    pub(crate) ids: LogIds,
    /// The number of entries known to be committed.
    pub(crate) committed: u64,
    /// The last committed membership, followed by any later memberships in the log.
    pub(crate) members: Vec<StoredMembership>,
    /// Whether the replica may have promised a leader, before the restart, not to vote for another
    /// candidate.
    pub(crate) bound: bool,
}

/// The configuration of a replica.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rules {
    pub(crate) me: Member,
    pub(crate) timing: Timing,
    /// See [`GroupOptions::heartbeats_from`](crate::group::GroupOptions::heartbeats_from).
    pub(crate) heartbeats_from: Instant,
    pub(crate) seed: u64,
}

/// The replica's role in its group.
#[cfg_attr(test, derive(Clone, Hash))]
enum Role {
    Follower { leader: Option<Member> },
    Candidate(Campaign),
    Leader(LeaderState),
}

/// The Raft state machine for one replica; see the module documentation.
#[cfg_attr(test, derive(Clone, Hash))]
pub(crate) struct Core {
    me: Member,
    /// The `node` in the IDs of the entries that this replica appends as the leader.
    author: u64,
    timing: Timing,
    heartbeats_from: Instant,
    rng: Rng,
    /// Stamps count microseconds from this instant.
    origin: Instant,
    stamp: u64,
    vote: Vote,
    saved: Vote,
    /// The candidate to respond to once the vote is persisted.
    candidate: Option<Member>,
    ids: LogIds,
    /// The log is durable up to this position (exclusive).
    durable: u64,
    /// Counts truncations. A write that was started before a truncation does not prove that entries
    /// appended after the truncation are durable.
    epoch: u64,
    committed: u64,
    /// The last committed membership, followed by any later memberships in the log. Never empty.
    members: Vec<StoredMembership>,
    role: Role,
    /// `matched` is the position up to which the log matches the leader's. `heard_stamp` is the
    /// highest stamp received from the leader.
    matched: u64,
    heard_stamp: u64,
    /// The number of committed entries according to the leader.
    leader_committed: u64,
    /// When the last message from a leader arrived, and when this replica last granted a vote.
    heard_leader: Option<Instant>,
    heard_candidate: Option<Instant>,
    /// The replica withholds its vote until this time, to honour any lease that it granted before a
    /// restart.
    bound_until: Option<Instant>,
    campaigned: Option<Instant>,
    /// The election timeout, randomised for each election to avoid repeated split votes.
    election_timeout: Duration,
    effects: VecDeque<Effect>,
    news: bool,
}

impl Core {
    pub(crate) fn new(rules: Rules, recovered: Recovered, now: Instant) -> Core {
        let Rules { me, timing, heartbeats_from, seed } = rules;
        let Recovered { vote, ids, committed, mut members, bound } = recovered;
        if members.is_empty() {
            members.push(StoredMembership::default());
        }
        forget_replaced(&mut members, committed);
        let mut rng = Rng::new(seed);
        Core {
            election_timeout: rng.within(timing.campaign_spread),
            me,
            author: me.replica_id,
            timing,
            heartbeats_from,
            rng,
            origin: now,
            stamp: 0,
            vote,
            saved: vote,
            candidate: None,
            durable: ids.end(),
            epoch: 0,
            committed: committed.clamp(ids.start(), ids.end()),
            matched: committed,
            ids,
            members,
            role: Role::Follower { leader: None },
            heard_stamp: 0,
            leader_committed: committed,
            heard_leader: None,
            heard_candidate: None,
            bound_until: bound.then(|| now + timing.lease),
            campaigned: None,
            effects: VecDeque::new(),
            news: true,
        }
    }

    /// Makes the IDs of this replica's entries depend on a number that is unique to its process. A
    /// replica that is restored from an older copy may win the same term a second time, and its new
    /// entries must not be mistaken for the entries that it has lost.
    pub(crate) fn set_run(&mut self, run: u64) {
        self.author = self.me.replica_id ^ run;
    }

    /// See [`Core::set_run`].
    pub(crate) fn author(&self) -> u64 {
        self.author
    }

    /// The lineage of the entries that are known to be committed.
    pub(crate) fn lineage(&self) -> Lineage {
        self.ids.lineage(self.committed)
    }

    /// Stops the replica if a snapshot with this lineage lacks entries that this replica knows to
    /// be committed.
    pub(crate) fn check_snapshot(&mut self, lineage: &Lineage) {
        if self.lineage().conflicts_with(lineage) {
            self.diverged(self.committed.min(lineage.end()) - 1);
        }
    }

    fn diverged(&mut self, index: u64) {
        let text =
            format!("entry {index} is committed on this replica, but the leader has a different entry");
        self.effects.push_back(Effect::Diverged(text));
    }

    /// Processes a message that another replica sent to this replica ID.
    pub(crate) fn receive(&mut self, from: Member, message: Message, now: Instant) {
        if let Message::RequestVote { pre, term, last, transfer } = message {
            return self.handle_request_vote(from, pre, term, last, transfer, now);
        }
        if self.vote.term < message.term() {
            self.adopt_term(message.term());
        }
        let current = message.term() == self.vote.term;
        match message {
            Message::Append { .. } | Message::Heartbeat { .. } if !current => {
                // Notify the deposed leader of the newer term.
                let term = self.vote.term;
                self.send(from, Message::AppendAccepted { term, stamp: 0, end: 0, received: 0 });
            }
            // Ignore the message: this replica is the leader, and a term cannot have a second
            // leader.
            Message::Append { .. } | Message::Heartbeat { .. } if matches!(self.role, Role::Leader(_)) => {}
            Message::Append { stamp, committed, previous, entries, .. } => {
                self.heard_from_leader(from, stamp, now);
                self.handle_append(from, committed, previous, entries);
            }
            Message::Heartbeat { stamp, committed, .. } => {
                self.heard_from_leader(from, stamp, now);
                if self.has_forgotten(committed) {
                    return;
                }
                // The logs match up to `committed`, because the leader limits that value to entries
                // that this replica has reported as durable.
                self.matched = self.matched.max(committed);
                self.leader_committed = self.leader_committed.max(committed);
                self.commit_known();
                self.acknowledge();
            }
            Message::AppendAccepted { stamp, end, received, .. } if current => {
                self.handle_append_accepted(from, stamp, end, received, now)
            }
            Message::AppendRejected { at, .. } if current && self.leader() == Some(from) => {
                self.has_forgotten(at);
            }
            Message::AppendRejected { at, end, .. } if current => self.handle_append_rejected(from, at, end),
            Message::VoteResponse { pre, asked, granted, .. } => {
                self.handle_vote_response(from, pre, asked, granted, now)
            }
            Message::TimeoutNow { last, .. } if current => self.handle_timeout_now(from, last, now),
            _ => {}
        }
    }

    /// Stops this replica if its log ends before an entry that it has acknowledged to the leader of
    /// this term.
    fn has_forgotten(&mut self, acknowledged: u64) -> bool {
        let end = self.ids.end();
        if end < acknowledged {
            let text = format!(
                "the log ends before entry {end}, although entry {} was acknowledged",
                acknowledged - 1
            );
            self.effects.push_back(Effect::Forgot(text));
        }
        end < acknowledged
    }

    /// Reports that writes issued in `epoch` have made the log durable up to `end`.
    pub(crate) fn written(&mut self, epoch: u64, end: u64) {
        if epoch != self.epoch || end <= self.durable {
            return;
        }
        self.durable = end;
        match self.role {
            Role::Leader(_) => self.commit(),
            _ => {
                self.commit_known();
                self.acknowledge();
            }
        }
    }

    /// Reports that the log rejected all entries starting at `from`.
    pub(crate) fn not_written(&mut self, from: u64) {
        probe::reached(Probe::LogFull);
        // Preserve the epoch, so that completions of earlier writes that are still in flight are
        // not ignored.
        let epoch = self.epoch;
        self.cut(from);
        self.epoch = epoch;
        // Step down if the term's first entry was rejected, because a leader needs an entry from
        // its own term.
        if let Role::Leader(leading) = &self.role
            && from <= leading.first
        {
            self.become_follower(None);
        }
    }

    /// Truncates the core's view of the log at `end`.
    fn cut(&mut self, end: u64) {
        self.ids.truncate(end);
        self.epoch += 1;
        self.durable = self.durable.min(end);
        self.matched = self.matched.min(end);
        let before = self.members.len();
        self.members.retain(|stored| stored.at.is_none_or(|at| at.index < end));
        if self.members.is_empty() {
            self.members.push(StoredMembership::default());
        }
        if before != self.members.len() {
            self.news = true;
            self.track_members();
        }
    }

    /// Adds an entry to the log and asks the owner to write it.
    fn add(&mut self, entry: LogEntry) {
        self.ids.append(entry.id);
        if let Payload::Membership(membership) = &entry.payload {
            self.members.push(StoredMembership { at: Some(entry.id), membership: membership.clone() });
            self.news = true;
            self.track_members();
        }
        match self.effects.back_mut() {
            Some(Effect::Write { entries, .. }) => entries.push(entry),
            _ => self.effects.push_back(Effect::Write { entries: vec![entry], epoch: self.epoch }),
        }
    }

    fn commit_to(&mut self, end: u64) {
        if end <= self.committed {
            return;
        }
        self.committed = end;
        if 1 < self.members.len() {
            forget_replaced(&mut self.members, end);
            self.news = true;
        }
    }

    /// Handles the installation of a snapshot that covers the committed state up to `last`. The
    /// owner replaces the state machine's contents and resets the log to start after `last`. Once
    /// the reset is durable, the owner calls [`Core::written`] with the returned epoch and the
    /// snapshot's end position. The replica acknowledges the entries only then, because only the
    /// log detects that the data directory has been replaced.
    pub(crate) fn installed(&mut self, last: LogId, membership: StoredMembership) -> Installed {
        let end = last.index + 1;
        let conflicts = self.ids.get(last.index).is_some_and(|id| id != last);
        if conflicts {
            probe::reached(Probe::CopyOverOther);
            self.cut(last.index.max(self.ids.start()));
        }
        if self.ids.end() < end {
            // The log skips ahead to `end`, and the skipped entries will never be written, so start
            // a new write epoch.
            self.epoch += 1;
        }
        self.ids.purge(last);
        self.members.retain(|stored| stored.at.is_some_and(|at| last < at));
        self.members.insert(0, membership);
        self.matched = self.matched.max(end);
        self.committed = self.committed.max(end);
        self.news = true;
        self.acknowledge();
        Installed { conflicts, epoch: self.epoch }
    }

    /// Records the lineage of the snapshot that was just [installed](Core::installed).
    pub(crate) fn remember(&mut self, past: Lineage) {
        self.ids.remember(past);
    }

    /// Reports that the log has been purged up to `last`, which has already been applied.
    pub(crate) fn purged(&mut self, last: LogId) {
        self.ids.purge(last);
    }

    fn send(&mut self, to: Member, message: Message) {
        self.effects.push_back(Effect::Send { to, message });
    }

    pub(crate) fn next_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    /// Drops all pending effects, because the owner is stopping.
    pub(crate) fn give_up(&mut self) {
        self.effects.clear();
    }

    /// Whether the term, the leader or the members may have changed since the last call.
    /// [`Core::next_deadline`] may have changed with them.
    pub(crate) fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.news)
    }

    pub(crate) fn term(&self) -> u64 {
        self.vote.term
    }

    /// The leader of this term, if known.
    pub(crate) fn leader(&self) -> Option<Member> {
        match &self.role {
            Role::Follower { leader } => *leader,
            Role::Candidate(_) => None,
            Role::Leader(_) => Some(self.me),
        }
    }

    /// Whether another replica is known to lead this term.
    pub(crate) fn follows(&self) -> bool {
        matches!(self.role, Role::Follower { leader: Some(_) })
    }

    pub(crate) fn ids(&self) -> &LogIds {
        &self.ids
    }

    pub(crate) fn committed(&self) -> u64 {
        self.committed
    }

    /// The latest membership in the log. It is in effect whether it is committed or not.
    pub(crate) fn membership(&self) -> &Membership {
        &self.effective().membership
    }

    pub(crate) fn effective(&self) -> &StoredMembership {
        // `members` is never empty.
        &self.members[self.members.len() - 1]
    }

    /// The last committed membership.
    pub(crate) fn committed_members(&self) -> &StoredMembership {
        &self.members[0]
    }
}

/// Discards all committed memberships except the latest.
fn forget_replaced(members: &mut Vec<StoredMembership>, committed: u64) {
    let later = members.iter().position(|stored| stored.at.is_some_and(|at| committed <= at.index));
    members.drain(..later.unwrap_or(members.len()).saturating_sub(1));
}
