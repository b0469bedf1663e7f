//! Raft leader election with pre-vote: starting elections and granting votes.
//!
//! A follower that has received a message from its leader does not vote for another replica for one
//! lease period, regardless of the term (Raft thesis, section 4.2.3). Leader leases rely on this
//! promise, so the follower does not request votes during that period either. Afterwards, it starts
//! with a pre-vote (section 9.6), which does not disrupt the group.

use super::heartbeats::{LOOKS, heartbeat_after};
use super::{Core, Effect, Message, Role};
use crate::membership::{Membership, StoredMembership};
use crate::types::{LogEntry, LogId, Member, Payload, Vote};
use skein_model::planted::{self, Bug};
use std::collections::BTreeSet;
use tokio::time::Instant;

/// An election that this replica has started.
#[cfg_attr(test, derive(Clone, Hash))]
pub(super) struct Campaign {
    /// A pre-vote: the replica only asks whether it would get the votes.
    pre: bool,
    /// The leader has transferred leadership to this replica.
    transfer: bool,
    votes: BTreeSet<u64>,
}

impl Core {
    /// Advances to a higher term reported by another replica.
    pub(super) fn adopt_term(&mut self, term: u64) {
        self.set_vote(Vote { term, node: 0 });
        self.become_follower(None);
    }

    /// Becomes a follower in the current term, with the given leader if one is known.
    pub(super) fn become_follower(&mut self, leader: Option<Member>) {
        self.role = Role::Follower { leader };
        (self.matched, self.heard_stamp) = (self.committed, 0);
        self.news = true;
    }

    fn set_vote(&mut self, vote: Vote) {
        self.vote = vote;
        self.candidate = None;
        self.news = true;
        // Only the latest vote needs to be persisted.
        match self.effects.back_mut() {
            Some(Effect::SaveVote(before)) => *before = vote,
            _ => self.effects.push_back(Effect::SaveVote(vote)),
        }
    }

    /// Reports that the vote is on stable storage.
    pub(crate) fn vote_saved(&mut self, vote: Vote, now: Instant) {
        self.saved = self.saved.max(vote);
        // Have the owner recompute its deadline, because an election may have been waiting for this
        // vote to be saved.
        self.news = true;
        if vote != self.vote {
            return;
        }
        if let Some(candidate) = self.candidate.take() {
            self.respond_vote(candidate, false, vote.term, true);
        } else if vote.node == self.me.replica_id
            && let Role::Candidate(Campaign { pre: false, votes, .. }) = &mut self.role
        {
            votes.insert(self.me.replica_id);
            self.request_votes(|_| true);
            self.count_votes(now);
        }
    }

    fn respond_vote(&mut self, to: Member, pre: bool, asked: u64, granted: bool) {
        self.send(to, Message::VoteResponse { pre, term: self.vote.term, asked, granted });
    }

    /// Whether this replica has promised, or may have promised, a leader not to vote for another
    /// replica. Also true on a leader that holds a lease.
    fn is_promised(&self, now: Instant) -> bool {
        self.bound_until.is_some_and(|until| now < until)
            || self.heard_leader.is_some_and(|heard| now < heard + self.timing.lease)
            || self.leads_since(now).is_some()
    }

    /// Processes a request for this replica's vote, or for a pre-vote.
    pub(super) fn handle_request_vote(
        &mut self,
        from: Member,
        pre: bool,
        term: u64,
        last: Option<LogId>,
        transfer: bool,
        now: Instant,
    ) {
        let newer = self.vote.term < term;
        if !newer && (pre || term < self.vote.term) {
            // The response informs the candidate of the current term.
            return self.respond_vote(from, pre, term, false);
        }
        // The target of a leadership transfer need not wait for promises to the old leader to
        // expire.
        if !transfer && self.is_promised(now) {
            return;
        }
        let has_all = self.ids.last() <= last || planted::is(Bug::ShorterLog);
        if pre {
            return self.respond_vote(from, true, term, has_all);
        }
        if newer {
            self.adopt_term(term);
        }
        let free = self.vote.node == 0 || self.vote.node == from.replica_id;
        if !has_all || !free {
            return self.respond_vote(from, false, term, false);
        }
        self.heard_candidate = Some(now);
        let vote = Vote { term, node: from.replica_id };
        if self.saved == vote {
            return self.respond_vote(from, false, term, true);
        }
        if self.vote != vote {
            self.set_vote(vote);
        }
        // Responding before the vote is persisted could allow a double vote.
        self.candidate = Some(from);
    }

    /// Processes a response to this replica's request for the term `asked`.
    pub(super) fn handle_vote_response(
        &mut self,
        from: Member,
        pre: bool,
        asked: u64,
        granted: bool,
        now: Instant,
    ) {
        let wanted = self.vote.term + u64::from(pre);
        if let Role::Candidate(campaign) = &mut self.role
            && (campaign.pre, wanted, true) == (pre, asked, granted)
        {
            campaign.votes.insert(from.replica_id);
            self.count_votes(now);
        }
    }

    fn count_votes(&mut self, now: Instant) {
        let Role::Candidate(Campaign { pre, votes, .. }) = &self.role else { return };
        if !self.membership().is_quorum(|node| votes.contains(&node)) {
            return;
        }
        if *pre { self.campaign(false, false, now) } else { self.become_leader(now) }
    }

    /// Starts an election.
    pub(super) fn campaign(&mut self, pre: bool, transfer: bool, now: Instant) {
        self.campaigned = Some(now);
        self.election_timeout = self.rng.within(self.timing.campaign_spread);
        self.become_follower(None);
        // The replica's own vote counts once it is saved.
        let votes = if pre { BTreeSet::from([self.me.replica_id]) } else { BTreeSet::new() };
        if !pre {
            self.set_vote(Vote { term: self.vote.term + 1, node: self.me.replica_id });
        }
        self.role = Role::Candidate(Campaign { pre, transfer, votes });
        self.request_votes(|_| true);
        if pre {
            self.count_votes(now);
        }
    }

    /// Requests votes from the other voters for which `is_asked` is true, once this replica's own
    /// vote is saved. If a restart lost that vote, the replica could campaign again in the same
    /// term with a shorter log, and count votes that were granted on the basis of the longer log.
    pub(super) fn request_votes(&mut self, is_asked: impl Fn(&Member) -> bool) {
        let Role::Candidate(Campaign { pre, transfer, .. }) = self.role else { return };
        if !pre && self.saved != self.vote && !planted::is(Bug::UnsavedVote) {
            return;
        }
        let (term, last) = (self.vote.term + u64::from(pre), self.ids.last());
        let membership = self.membership();
        let others = membership.nodes().iter().filter(|(node, _)| **node != self.me.replica_id);
        let voters = others.filter(|(node, _)| membership.is_voter(**node));
        let voters: Vec<Member> =
            voters.map(|(node, at)| Member { replica_id: *node, replica: *at }).collect();
        for to in voters.into_iter().filter(is_asked) {
            self.send(to, Message::RequestVote { pre, term, last, transfer });
        }
    }

    /// Handles a leadership transfer to this replica.
    pub(super) fn handle_timeout_now(&mut self, from: Member, last: Option<LogId>, now: Instant) {
        let follows = matches!(self.role, Role::Follower { leader } if leader == Some(from));
        if follows && self.ids.last() == last && self.membership().is_voter(self.me.replica_id) {
            self.campaign(false, true, now);
        }
    }

    /// Ends this replica's term by starting an election immediately. Only the leader of the term
    /// may call this, after it has given up its lease.
    pub(crate) fn end_term(&mut self, term: u64, now: Instant) {
        if self.is_leader(term) {
            self.campaign(false, true, now);
        }
    }

    /// The next time at which [`Core::tick`] may have work to do, or `None` if no timer is pending.
    pub(crate) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        if let Role::Leader(leading) = &self.role {
            return (!leading.is_without_followers()).then_some(leading.next_heartbeat);
        }
        if !self.may_campaign() {
            return None;
        }
        let (free, due) = self.campaign_due(now);
        // Give a recently started election time to finish.
        let due = due.max(self.campaigned.map_or(due, |at| at + self.timing.campaign_spread / 8));
        // The leader's next message nearly always arrives before `free`, the earliest election
        // time. Align the check with those of other groups, so that they share one wake-up.
        if now < free { Some(due.min(heartbeat_after(self.heartbeats_from, LOOKS, free))) } else { Some(due) }
    }

    /// Whether this replica may start an election. It waits for its last vote to be persisted
    /// before starting a new term; otherwise, a replica whose disk is slower than the election
    /// timeout could never win.
    pub(super) fn may_campaign(&self) -> bool {
        // A removed voter may still campaign if it is the only replica that knows of its removal.
        // Other replicas may lack that entry and still need its vote (thesis, 4.2.2).
        let may_vote = |stored: &StoredMembership| stored.membership.is_voter(self.me.replica_id);
        self.saved == self.vote && self.members.iter().any(may_vote)
    }

    /// Whether this replica is the only voter, and is not bound by a lease that it granted to
    /// another leader when there were more voters.
    fn is_free(&self) -> bool {
        let led_itself = self.vote == Vote::default() || self.vote.node == self.me.replica_id;
        led_itself && self.membership().is_alone(self.me.replica_id)
    }

    /// The earliest time at which an election may start, and the time at which it will start if
    /// nothing intervenes.
    fn campaign_due(&self, now: Instant) -> (Instant, Instant) {
        let again = self.campaigned.map(|at| at + self.timing.campaign_spread);
        if self.is_free() {
            // A sole voter need not wait for an election timeout, because it needs no other votes
            // and no other replica can have been elected.
            let due = again.unwrap_or(self.origin);
            return (due.min(now), due);
        }
        let leader = self.heard_leader.map(|at| at + self.timing.lease);
        // After granting a vote, give that candidate a short time to win before starting a
        // competing election.
        let candidate = self.heard_candidate.map(|at| at + self.timing.campaign_spread / 2);
        let free = leader.max(candidate).max(self.bound_until).max(again).unwrap_or(self.origin);
        (free, free + self.election_timeout)
    }

    /// Handles any expired timers.
    pub(crate) fn tick(&mut self, now: Instant) {
        match &self.role {
            Role::Leader(_) => self.heartbeat_if_due(now),
            _ if self.may_campaign() && self.campaign_due(now).1 <= now => {
                self.campaign(!self.is_free(), false, now);
            }
            _ => {}
        }
    }

    /// Makes `membership` the initial membership of the group and starts an election immediately.
    /// Does nothing if this replica has entries or has voted for another replica.
    pub(crate) fn bootstrap(&mut self, membership: Membership, now: Instant) {
        // The replica may have voted for itself in an earlier attempt that failed because the log
        // was full.
        let free = self.vote == Vote::default() || self.vote.node == self.me.replica_id;
        if free && self.ids.end() == 0 {
            // All replicas that bootstrap with these members write the same entry.
            self.add(LogEntry::new(LogId::default(), Payload::Membership(membership)));
            self.campaign(false, false, now);
        }
    }
}
