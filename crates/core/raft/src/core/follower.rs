//! The follower's side of Raft log replication: processes the leader's entries and heartbeats.

use super::{Core, Effect, Message, Role};
use crate::types::{LogEntry, LogId, Member, Vote};
use skein_model::planted::{self, Bug};
use skein_model::probe::{self, Probe};
use tokio::time::Instant;

impl Core {
    /// Records `from` as the leader, because it sent entries or a heartbeat in the current term.
    pub(super) fn heard_from_leader(&mut self, from: Member, stamp: u64, now: Instant) {
        if !matches!(self.role, Role::Follower { leader } if leader == Some(from)) {
            self.become_follower(Some(from));
        }
        self.heard_leader = Some(now);
        self.heard_stamp = self.heard_stamp.max(stamp);
    }

    /// Reports this replica's state to the leader.
    pub(super) fn acknowledge(&mut self) {
        if let Role::Follower { leader: Some(leader) } = self.role {
            // Until a vote has been persisted, a restarted replica would not know that it may have
            // granted a lease. Return stamp 0 in that case, which does not extend the leader's
            // lease.
            let stamp = if self.saved == Vote::default() { 0 } else { self.heard_stamp };
            let term = self.vote.term;
            let synced = if planted::is(Bug::AckUnsynced) { self.matched } else { self.durable };
            let (end, received) = (synced.min(self.matched), self.matched);
            self.send(leader, Message::AppendAccepted { term, stamp, end, received });
        }
    }

    /// Advances the commit index to the leader's, limited to the part of this log that is durable
    /// and matches the leader's log.
    pub(super) fn commit_known(&mut self) {
        self.commit_to(self.leader_committed.min(self.matched).min(self.durable));
    }

    /// Appends the leader's entries after `previous`.
    pub(super) fn handle_append(
        &mut self,
        from: Member,
        committed: u64,
        previous: Option<LogId>,
        entries: Vec<LogEntry>,
    ) {
        let begin = previous.map_or(0, |previous| previous.index + 1);
        let ours = self.ids.before(begin);
        if ours != previous && self.committed < begin {
            // The logs do not match. Other entries written by the same leader as the conflicting
            // entry may also conflict, so ask the current leader to resend from the first such
            // entry.
            let end = match ours {
                Some(other) => self.ids.first_of_leader(other.index),
                None => self.ids.end(),
            };
            let (term, end) = (self.vote.term, end.max(self.committed));
            return self.send(from, Message::AppendRejected { term, at: begin, end });
        }
        // These entries may have been purged, so compare against their recorded leader IDs.
        let ids = previous.into_iter().chain(entries.iter().map(|entry| entry.id));
        let differs = |id: &LogId| self.ids.recall(id.index).is_some_and(|ours| ours != *id);
        if let Some(id) = ids.take_while(|id| id.index < self.committed).find(differs) {
            return self.diverged(id.index);
        }
        let end = begin + entries.len() as u64;
        let mut wrote = false;
        for entry in entries {
            let index = entry.id.index;
            if !wrote && (index < self.ids.start() || self.ids.get(index) == Some(entry.id)) {
                continue;
            }
            if index < self.ids.end() {
                probe::reached(Probe::EntriesCut);
                self.cut(index);
                self.effects.push_back(Effect::Truncate { end: index, epoch: self.epoch });
            }
            self.add(entry);
            wrote = true;
        }
        let received = if planted::is(Bug::AckUnreceived) { self.ids.end() } else { end };
        self.matched = self.matched.max(received);
        self.leader_committed = self.leader_committed.max(committed);
        self.commit_known();
        // The follower acknowledges new entries when they are durable.
        if !wrote {
            self.acknowledge();
        }
    }
}
