//! The leader's side of Raft log replication: sends entries, advances the commit index to what a
//! majority has, and tracks the leader lease.

use super::heartbeats::heartbeat_after;
use super::progress::Progress;
use super::{Core, Effect, Message, Role};
use crate::membership::Change;
use crate::types::{LeaderId, LogEntry, LogId, Member, Payload};
use bytes::Bytes;
use skein_model::HostId;
use skein_model::planted::{self, Bug};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// After a leader has been silent for this many lease periods, a new leader will have been elected,
/// unless a majority is unavailable.
const LEASES_OF_AN_ELECTION: u32 = 3;

#[cfg_attr(test, derive(Clone, Hash))]
pub(super) struct LeaderState {
    pub(super) followers: BTreeMap<u64, Progress>,
    /// Index of the first entry of the term.
    pub(super) first: u64,
    pub(super) next_heartbeat: Instant,
    /// When this replica was elected.
    since: Instant,
    /// The leadership transfer target, and whether it has been sent `TimeoutNow`.
    transferee: Option<(u64, bool)>,
}

impl LeaderState {
    pub(super) fn is_without_followers(&self) -> bool {
        self.followers.is_empty()
    }
}

/// What the leader sends to a follower next. The owner reads it from the log or from the state
/// machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Replicate {
    /// As many entries in `from..until` as fit in one message. The owner then passes them to
    /// [`Core::sent`].
    Entries { to: Member, from: u64, until: u64 },
    /// A snapshot. The owner reports the result to [`Core::snapshot_ended`].
    Snapshot { to: Member },
}

/// Why a leader rejected a request. Nothing was changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NotTaken {
    /// The replica is not the leader of that term, or is transferring leadership.
    NotLeader,
    /// A membership change is in progress, or the requested change is not valid.
    Changing,
}

/// The leader's view of a member's progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MemberProgress {
    /// The number of entries that the member has persisted.
    pub(crate) end: u64,
    /// The time since the leader sent the last message that the member has acknowledged; `None` if
    /// it has never responded.
    pub(crate) silent: Option<Duration>,
}

impl Core {
    /// Whether this replica is the leader for `term`.
    pub(crate) fn is_leader(&self, term: u64) -> bool {
        matches!(self.role, Role::Leader(_)) && self.vote.term == term
    }

    /// The index of this leader's first entry in its term. Once that entry is applied, all entries
    /// from earlier terms have been applied.
    pub(crate) fn first_of_term(&self) -> Option<u64> {
        if let Role::Leader(leading) = &self.role { Some(leading.first) } else { None }
    }

    pub(super) fn become_leader(&mut self, now: Instant) {
        let first = self.ids.end();
        self.role = Role::Leader(LeaderState {
            followers: BTreeMap::new(),
            first,
            next_heartbeat: heartbeat_after(self.heartbeats_from, self.timing.heartbeat, now),
            since: now,
            transferee: None,
        });
        self.news = true;
        self.track_members();
        self.write(Payload::Blank);
    }

    /// Tracks replication progress for all other members.
    pub(super) fn track_members(&mut self) {
        let (me, end) = (self.me.replica_id, self.ids.end());
        let membership = &self.members[self.members.len() - 1].membership;
        if let Role::Leader(leading) = &mut self.role {
            leading.followers.retain(|node, _| membership.get(*node).is_some());
            for (node, replica) in membership.nodes().iter().filter(|(node, _)| **node != me) {
                let member = Member { replica_id: *node, replica: *replica };
                leading.followers.entry(*node).or_insert_with(|| Progress::new(member, end));
            }
        }
    }

    /// Appends an entry to the leader's log and returns its index.
    fn write(&mut self, payload: Payload) -> u64 {
        let leader = LeaderId { term: self.vote.term, node: self.author };
        let index = self.ids.end();
        self.add(LogEntry::new(LogId { leader, index }, payload));
        index
    }

    /// Proposes a command as the leader for `term`, and returns its log index.
    pub(crate) fn propose(&mut self, term: u64, command: Bytes) -> Result<u64, NotTaken> {
        match &self.role {
            Role::Leader(leading) if self.vote.term == term && leading.transferee.is_none() => {
                Ok(self.write(Payload::Command(command)))
            }
            _ => Err(NotTaken::NotLeader),
        }
    }

    /// Appends a blank entry if this replica is the leader, all its entries are committed, and a
    /// voter is unresponsive.
    ///
    /// The blank entry helps to detect a rollback. If this replica is later restored from a machine
    /// snapshot, it could form a majority with the unresponsive voter. Another follower can detect
    /// the rollback only if it knows of a committed entry that the snapshot lacks. The last write
    /// alone may not be enough: if the leader fails immediately after committing it, followers
    /// never learn that it was committed.
    pub(crate) fn write_if_degraded(&mut self, now: Instant) {
        let Role::Leader(leading) = &self.role else { return };
        let is_silent = |voter| {
            let progress = self.member_progress(voter, now);
            progress.is_some_and(|it| it.silent.is_none_or(|silent| self.timing.lease < silent))
        };
        let is_idle = leading.transferee.is_none() && self.committed == self.ids.end();
        if is_idle && self.membership().voters().any(is_silent) {
            self.write(Payload::Blank);
        }
    }

    /// Proposes one step of a membership change as the leader for `term`, provided that the
    /// membership has not changed since entry `at`.
    pub(crate) fn change(&mut self, term: u64, at: Option<LogId>, change: &Change) -> Result<(), NotTaken> {
        match &self.role {
            // A leader cannot be sure of the membership until it has committed an entry in its own
            // term (Ongaro, raft-dev, 2015).
            Role::Leader(leading) if self.vote.term == term && leading.transferee.is_none() => {
                if self.committed <= leading.first || 1 < self.members.len() || self.effective().at != at {
                    return Err(NotTaken::Changing);
                }
            }
            _ => return Err(NotTaken::NotLeader),
        }
        let next = self.membership().after(change).ok_or(NotTaken::Changing)?;
        self.write(Payload::Membership(next));
        Ok(())
    }

    /// Commits the entries that have been replicated to a majority.
    pub(super) fn commit(&mut self) {
        let Role::Leader(leading) = &self.role else { return };
        let (me, durable) = (self.me.replica_id, self.durable);
        let has = |node: u64| match node == me {
            true => durable,
            false => leading.followers.get(&node).map_or(0, Progress::matched),
        };
        // Count only entries that are durable in a replica's log, regardless of what its store
        // contains, because recovery relies on the log.
        let end = self.membership().reached(has).min(durable);
        // Entries from earlier terms are committed only together with an entry from the current
        // term (thesis, 3.6.2).
        let first = if planted::is(Bug::CountedReplicas) { 0 } else { leading.first };
        if end <= self.committed || end <= first {
            return;
        }
        self.commit_to(end);
        self.settle_members();
    }

    /// Whether a majority that excludes `node` has persisted all committed entries.
    pub(crate) fn needs_not(&self, node: u64) -> bool {
        let Role::Leader(leading) = &self.role else { return false };
        let has_all = |voter: u64| match voter == self.me.replica_id {
            true => self.committed <= self.durable,
            false => leading.followers.get(&voter).is_some_and(|it| self.committed <= it.matched()),
        };
        self.membership().is_quorum(|voter| voter != node && has_all(voter))
    }

    /// Completes a voter change once the joint configuration is committed.
    fn settle_members(&mut self) {
        if self.members.len() == 1 && self.membership().is_joint() && !self.is_handing_over() {
            let settled = self.membership().settled();
            self.write(Payload::Membership(settled));
        }
    }

    pub(crate) fn is_handing_over(&self) -> bool {
        matches!(&self.role, Role::Leader(leading) if leading.transferee.is_some())
    }

    /// Processes a follower's progress report.
    pub(super) fn handle_append_accepted(
        &mut self,
        from: Member,
        stamp: u64,
        end: u64,
        received: u64,
        now: Instant,
    ) {
        let log_end = self.ids.end();
        let Role::Leader(leading) = &mut self.role else { return };
        let Some(progress) = leading.followers.get_mut(&from.replica_id) else { return };
        let more = progress.heard(stamp, end.min(log_end), received.min(log_end), now, self.timing.lease);
        if more {
            self.commit();
        }
        self.send_timeout_now();
    }

    pub(super) fn handle_append_rejected(&mut self, from: Member, at: u64, end: u64) {
        if let Role::Leader(leading) = &mut self.role
            && let Some(progress) = leading.followers.get_mut(&from.replica_id)
            && 0 < at
            && let Some(promised) = progress.misses(at, end)
        {
            // Ask the follower to check whether it has lost entries. The leader cannot determine
            // this, because the follower may have sent the rejection before receiving those
            // entries.
            self.send(from, Message::AppendRejected { term: self.vote.term, at: promised, end });
        }
    }

    /// The next follower that needs entries or a snapshot. Call this until it returns `None`.
    pub(crate) fn next_replicate(&mut self, now: Instant) -> Option<Replicate> {
        let (start, end, election_timeout) = (self.ids.start(), self.ids.end(), self.timing.lease);
        let Role::Leader(leading) = &mut self.role else { return None };
        let hungry = leading
            .followers
            .values_mut()
            .find(|progress| progress.needs_entries(end, now, election_timeout))?;
        let to = hungry.member;
        if hungry.next() < start {
            hungry.needs_snapshot();
            return Some(Replicate::Snapshot { to });
        }
        Some(Replicate::Entries { to, from: hungry.next(), until: end })
    }

    /// Sends `entries`, totalling `bytes` bytes, to a follower. They start at the index returned by
    /// [`Core::next_replicate`].
    pub(crate) fn sent(&mut self, to: Member, from: u64, entries: Vec<LogEntry>, bytes: usize, now: Instant) {
        let (term, stamp, committed) = (self.vote.term, self.next_stamp(now), self.committed);
        let previous = self.ids.before(from);
        let Role::Leader(leading) = &mut self.role else { return };
        let Some(progress) = leading.followers.get_mut(&to.replica_id) else { return };
        progress.sent(from + entries.len() as u64, bytes, committed, now);
        self.send(to, Message::Append { term, stamp, committed, previous, entries });
    }

    /// Reports that a follower has installed a snapshot that ends at `end`, or the transfer failed
    /// (`None`).
    pub(crate) fn snapshot_ended(&mut self, to: u64, end: Option<u64>) {
        if let Role::Leader(leading) = &mut self.role
            && let Some(progress) = leading.followers.get_mut(&to)
        {
            progress.snapshot_ended(end);
        }
    }

    /// Reports that the host is reachable again. Earlier messages to it may have been lost.
    pub(crate) fn reconnected(&mut self, host: HostId, now: Instant) {
        match &self.role {
            Role::Leader(_) => {
                let stamp = self.stamp + 1;
                self.send_heartbeats_to(now, |progress, committed| {
                    (progress.member.replica.host == host).then(|| {
                        progress.reconnected(stamp);
                        progress.take_commit(committed)
                    })
                });
            }
            Role::Candidate(_) => self.request_votes(|to| to.replica.host == host),
            Role::Follower { .. } => {}
        }
    }

    /// A number that is higher than all earlier stamps and close to the current time in
    /// microseconds.
    fn next_stamp(&mut self, now: Instant) -> u64 {
        let micros = now.saturating_duration_since(self.origin).as_micros();
        self.stamp = u64::try_from(micros).unwrap_or(u64::MAX).max(self.stamp + 1);
        self.stamp
    }

    /// Returns the time at which a majority last responded, if that was at least two lease periods
    /// ago. After such a long silence, another replica may be better placed to lead.
    fn without_majority_since(&self, now: Instant) -> Option<Instant> {
        let Role::Leader(leading) = &self.role else { return None };
        let heard = match self.acked() {
            u64::MAX => return None,
            stamp => self.origin + Duration::from_micros(stamp),
        };
        let since = heard.max(leading.since);
        (since + 2 * self.timing.lease <= now).then_some(since)
    }

    /// Sends heartbeats if they are due.
    pub(super) fn heartbeat_if_due(&mut self, now: Instant) {
        if let Some(since) = self.without_majority_since(now) {
            // Step down, because followers that still receive this leader's messages would never
            // vote for another replica.
            self.heard_leader = Some(since);
            return self.become_follower(None);
        }
        let next = heartbeat_after(self.heartbeats_from, self.timing.heartbeat, now);
        if let Role::Leader(leading) = &mut self.role
            && leading.next_heartbeat <= now
        {
            leading.next_heartbeat = next;
            let knows_members = leading.first < self.committed;
            self.send_heartbeats(now);
            if knows_members {
                // Retry leaving the joint configuration, in case the log was full at the previous
                // attempt.
                self.settle_members();
            }
        }
    }

    fn send_heartbeats(&mut self, now: Instant) -> u64 {
        self.send_heartbeats_to(now, |progress, committed| Some(progress.take_commit(committed)))
    }

    /// Sends the commit index to the followers that have not received it yet.
    pub(crate) fn send_commit(&mut self, now: Instant) {
        self.send_heartbeats_to(now, Progress::unsent_commit);
    }

    /// Sends a heartbeat to each follower for which `commit_for` returns a commit index. Returns
    /// the heartbeat's stamp.
    fn send_heartbeats_to(
        &mut self,
        now: Instant,
        commit_for: impl Fn(&mut Progress, u64) -> Option<u64>,
    ) -> u64 {
        let (term, stamp, all) = (self.vote.term, self.next_stamp(now), self.committed);
        if let Role::Leader(leading) = &mut self.role {
            for progress in leading.followers.values_mut() {
                if let Some(committed) = commit_for(progress, all) {
                    let (to, message) = (progress.member, Message::Heartbeat { term, stamp, committed });
                    self.effects.push_back(Effect::Send { to, message });
                }
            }
        }
        stamp
    }

    /// Starts a leadership check with all members, and returns a stamp and a log position.
    /// Leadership is confirmed once [`Core::is_confirmed`] accepts the stamp. Confirmation
    /// guarantees that every write acknowledged before this call is committed and precedes the
    /// returned position.
    pub(crate) fn confirm(&mut self, now: Instant) -> Result<(u64, u64), NotTaken> {
        let Role::Leader(leading) = &self.role else { return Err(NotTaken::NotLeader) };
        let end = self.committed.max(leading.first + 1);
        Ok((self.send_heartbeats(now), end))
    }

    /// The latest stamp (message send time) that a quorum of the current voters has acknowledged;
    /// `u64::MAX` if this replica is the only voter. The value may decrease when the membership
    /// changes.
    fn acked(&self) -> u64 {
        let Role::Leader(leading) = &self.role else { return 0 };
        let me = self.me.replica_id;
        self.membership().reached(|node| match node == me {
            true => u64::MAX,
            false => leading.followers.get(&node).map_or(0, Progress::acked),
        })
    }

    /// Whether this replica is the leader and a quorum has acknowledged `stamp` or a later stamp in
    /// its term.
    pub(crate) fn is_confirmed(&self, stamp: u64) -> bool {
        matches!(self.role, Role::Leader(_)) && stamp <= self.acked()
    }

    /// Whether this member has acknowledged a message with this stamp or a later one.
    pub(crate) fn has_responded(&self, node: u64, stamp: u64) -> bool {
        matches!(&self.role, Role::Leader(leading)
            if leading.followers.get(&node).is_some_and(|progress| stamp <= progress.acked()))
    }

    /// Whether this replica is the leader and a quorum responds to it.
    pub(crate) fn has_quorum(&self, now: Instant) -> bool {
        self.leads_since(now).is_some()
    }

    /// Returns `Some` while no other replica can be the leader of a later term. The inner value is
    /// the time of the latest quorum confirmation, or `None` if this replica is the only voter.
    pub(super) fn leads_since(&self, now: Instant) -> Option<Option<Instant>> {
        let acked = match self.acked() {
            0 => return None,
            u64::MAX => return Some(None),
            stamp => self.origin + Duration::from_micros(stamp),
        };
        let lease = self.timing.lease.saturating_sub(self.timing.lease_margin);
        (now < acked + lease).then_some(Some(acked))
    }

    /// Whether the group has, or recently had, a leader that a majority follows, as far as this
    /// replica knows. This is for status reporting: unlike a lease, the result survives a lost
    /// heartbeat or an election.
    pub(crate) fn is_led(&self, now: Instant) -> bool {
        let heard = match self.acked() {
            u64::MAX => return true,
            0 => self.heard_leader,
            stamp => Some(self.origin + Duration::from_micros(stamp)),
        };
        heard.is_some_and(|heard| now < heard + self.timing.lease * LEASES_OF_AN_ELECTION)
    }

    /// Like [`Core::leads_since`], but only if this replica is the leader for `term` and is not
    /// transferring leadership. A transfer ends the lease for the rest of the term, because the
    /// transfer message may be delayed.
    pub(crate) fn lease(&self, term: u64, now: Instant) -> Option<Option<Instant>> {
        if self.is_leader(term) && !self.is_handing_over() { self.leads_since(now) } else { None }
    }

    /// Transfers leadership to a member once it has caught up. The leader rejects proposals and
    /// holds no lease for the rest of the term.
    pub(crate) fn hand_over(&mut self, term: u64, to: u64) -> Result<(), NotTaken> {
        let is_leader = self.is_leader(term);
        match &mut self.role {
            Role::Leader(leading) if is_leader => {
                if leading.transferee.is_some() || !leading.followers.contains_key(&to) {
                    return Err(NotTaken::Changing);
                }
                leading.transferee = Some((to, false));
            }
            _ => return Err(NotTaken::NotLeader),
        }
        self.send_timeout_now();
        Ok(())
    }

    fn send_timeout_now(&mut self) {
        let last = self.ids.last();
        let term = self.vote.term;
        if let Role::Leader(LeaderState {
            transferee: Some((transferee, informed @ false)), followers, ..
        }) = &mut self.role
            && let Some(progress) = followers.get(transferee).filter(|progress| progress.has_all(last))
        {
            *informed = true;
            let to = progress.member;
            self.send(to, Message::TimeoutNow { term, last });
        }
    }

    /// The other members and the number of entries that each is known to have. Empty if this
    /// replica is not the leader.
    pub(crate) fn followers(&self) -> Vec<(u64, u64)> {
        let Role::Leader(leading) = &self.role else { return Vec::new() };
        leading.followers.iter().map(|(node, progress)| (*node, progress.promised())).collect()
    }

    /// Another member's replication progress, or `None` if this replica is not the leader.
    pub(crate) fn member_progress(&self, node: u64, now: Instant) -> Option<MemberProgress> {
        let Role::Leader(leading) = &self.role else { return None };
        let progress = leading.followers.get(&node)?;
        let sent = self.origin + Duration::from_micros(progress.acked());
        let silent = (progress.acked() != 0).then(|| now.saturating_duration_since(sent));
        Some(MemberProgress { end: progress.promised(), silent })
    }
}
