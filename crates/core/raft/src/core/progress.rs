//! The leader's replication progress for one follower: next index, match index, and flow control
//! for pipelined appends.

use crate::types::{LogId, Member};
use skein_model::planted::{self, Bug};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of entry bytes in flight to one follower. A single larger message may exceed
/// it.
const IN_FLIGHT_BYTES: usize = 8 << 20;
/// The maximum number of append messages in flight to one follower.
const IN_FLIGHT: usize = 64;

/// How the leader replicates to a follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(test, derive(Hash))]
enum ProgressState {
    /// The leader does not yet know where the follower's log ends or diverges from its own, so it
    /// sends one message at a time. Holds the time at which the last message was sent.
    Probe(Option<Instant>),
    /// The leader sends messages without waiting for responses, each continuing where the previous
    /// message ended.
    Stream,
    /// The follower needs entries that the log no longer has.
    Snapshot,
}

/// The leader's replication state for one follower.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone, Hash))]
pub(super) struct Progress {
    pub(super) member: Member,
    state: ProgressState,
    /// The index at which the next message begins.
    next: u64,
    /// The number of entries that the follower has reported as durable since its host was last
    /// reconnected.
    matched: u64,
    /// The highest number of entries that the follower has ever reported as durable.
    promised: u64,
    /// Progress reports with stamps below this value are ignored, because the follower may have
    /// restarted since sending them.
    counts_from: u64,
    /// The highest commit index sent to the follower.
    sent_commit: u64,
    /// The highest stamp (message send time) that the follower has acknowledged; 0 before its first
    /// response.
    acked: u64,
    /// The end positions and sizes of the messages in flight.
    in_flight: VecDeque<(u64, usize)>,
    in_flight_bytes: usize,
    /// When the last message with entries was sent.
    last_sent: Option<Instant>,
}

impl Progress {
    /// Creates the record for a follower whose state is unknown. The leader's log ends at `end`.
    pub(super) fn new(member: Member, end: u64) -> Progress {
        Progress {
            member,
            state: ProgressState::Probe(None),
            next: end,
            matched: 0,
            promised: 0,
            counts_from: 0,
            sent_commit: 0,
            acked: 0,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            last_sent: None,
        }
    }

    pub(super) fn matched(&self) -> u64 {
        self.matched
    }

    /// The highest number of entries that the follower has ever reported. Used for status reports
    /// and log retention, but not for commits.
    pub(super) fn promised(&self) -> u64 {
        self.promised
    }

    pub(super) fn acked(&self) -> u64 {
        self.acked
    }

    pub(super) fn next(&self) -> u64 {
        self.next
    }

    /// Whether the leader should send entries now. `end` is the end of the leader's log.
    pub(super) fn needs_entries(&self, end: u64, now: Instant, election_timeout: Duration) -> bool {
        match self.state {
            // Probe even if there are no entries to send, because the logs are not yet known to
            // match.
            ProgressState::Probe(sent) => {
                self.matched < end && sent.is_none_or(|sent| sent + election_timeout <= now)
            }
            ProgressState::Stream => {
                self.next < end && self.in_flight.len() < IN_FLIGHT && self.in_flight_bytes < IN_FLIGHT_BYTES
            }
            ProgressState::Snapshot => false,
        }
    }

    /// Records that the entries up to `end`, totalling `bytes` bytes, have been sent.
    pub(super) fn sent(&mut self, end: u64, bytes: usize, committed: u64, now: Instant) {
        self.last_sent = Some(now);
        match &mut self.state {
            ProgressState::Probe(sent) => *sent = Some(now),
            _ => {
                self.next = end;
                self.in_flight.push_back((end, bytes));
                self.in_flight_bytes += bytes;
                self.sent_commit = self.sent_commit.max(committed.min(end));
            }
        }
    }

    pub(super) fn needs_snapshot(&mut self) {
        self.state = ProgressState::Snapshot;
        self.land(u64::MAX);
    }

    /// Records the result of a snapshot transfer. `end` is the end position of the installed
    /// snapshot, or `None` if the transfer failed.
    pub(super) fn snapshot_ended(&mut self, end: Option<u64>) {
        if self.state == ProgressState::Snapshot {
            self.state = ProgressState::Probe(None);
            self.next = end.unwrap_or(self.next).max(self.matched);
        }
    }

    /// Processes the follower's progress report. Returns whether its durable position advanced.
    pub(super) fn heard(
        &mut self,
        stamp: u64,
        end: u64,
        received: u64,
        now: Instant,
        election_timeout: Duration,
    ) -> bool {
        self.acked = self.acked.max(stamp);
        if stamp < self.counts_from {
            return false;
        }
        let more = self.matched < end;
        self.matched = self.matched.max(end);
        self.promised = self.promised.max(end);
        self.land(end);
        match self.state {
            ProgressState::Probe(_) if self.next <= received => {
                self.state = ProgressState::Stream;
                self.next = received;
            }
            // The follower is still missing entries after the timeout, so resend them. A message
            // was lost, and no later append has revealed the gap.
            ProgressState::Stream
                if received < self.next
                    && self.last_sent.is_none_or(|sent| sent + election_timeout <= now) =>
            {
                self.restart();
                self.next = received.max(self.matched);
            }
            _ => {}
        }
        self.next = self.next.max(self.matched);
        more
    }

    /// Handles a rejection caused by a missing or conflicting entry before `at`. `end` is the next
    /// position to try. If the rejection implies that the follower has lost durable entries,
    /// returns its previous durable position.
    pub(super) fn misses(&mut self, at: u64, end: u64) -> Option<u64> {
        let responds_to_probe = matches!(self.state, ProgressState::Probe(_)) && at == self.next;
        if self.matched < at && (responds_to_probe || self.state == ProgressState::Stream) {
            self.restart();
            self.next = end.min(at - 1).max(self.matched);
        }
        (at <= self.promised).then_some(self.promised)
    }

    /// Records that the follower's host has reconnected, and may have restarted with fewer entries.
    /// The follower counts towards commits again once it acknowledges `stamp` or a later stamp.
    pub(super) fn reconnected(&mut self, stamp: u64) {
        self.restart();
        if planted::is(Bug::StaleAck) {
            return;
        }
        self.matched = 0;
        self.counts_from = stamp;
    }

    /// Resets replication, because messages in flight may have been lost.
    pub(super) fn restart(&mut self) {
        match self.state {
            ProgressState::Snapshot => return,
            ProgressState::Stream => self.next = self.matched,
            ProgressState::Probe(_) => {}
        }
        self.state = ProgressState::Probe(None);
        self.land(u64::MAX);
    }

    /// Stops tracking messages that end at or before `end`, which have arrived or been abandoned.
    fn land(&mut self, end: u64) {
        while let Some((_, bytes)) = self.in_flight.pop_front_if(|(to, _)| *to <= end) {
            self.in_flight_bytes -= bytes;
        }
    }

    /// The commit index to send to the follower; `None` if it has already been sent.
    pub(super) fn unsent_commit(&mut self, committed: u64) -> Option<u64> {
        let committed = committed.min(self.matched);
        let unsent_commit = self.sent_commit < committed;
        self.sent_commit = self.sent_commit.max(committed);
        unsent_commit.then_some(committed)
    }

    /// The commit index for a heartbeat to the follower.
    pub(super) fn take_commit(&mut self, committed: u64) -> u64 {
        self.unsent_commit(committed);
        committed.min(self.matched)
    }

    /// Whether the follower has all entries and could be elected at once.
    pub(super) fn has_all(&self, last: Option<LogId>) -> bool {
        last.is_none_or(|last| last.index < self.matched)
    }
}
