//! The group commit delay: whether an entry waits for more requests.
//!
//! The cost of an entry is almost independent of its size, and a client often sends its next
//! request as soon as it receives a response. After an entry completes, it is therefore worth
//! waiting briefly for its clients, whose next requests would otherwise need a separate entry. A
//! wait that yields no requests only adds latency, so each such wait makes the proposer wait less
//! often.
//!
//! If many clients ran in lockstep, the CPUs would sit idle while the shared entry was written to
//! disk, so entries are pipelined. An entry is proposed once half of the clients have sent
//! requests, and the other half are served while it is in flight.

use std::time::Duration;

/// The maximum commit delay.
const PATIENCE_MAX: Duration = Duration::from_millis(2);
/// The maximum number of entries that skip the delay after repeated unproductive waits.
const PAUSE_MAX: u32 = 256;

/// Estimates of the current client workload.
#[derive(Debug, Default)]
pub(super) struct CommitDelay {
    /// The estimated number of clients: the recent peak in the number of concurrent requests,
    /// whether waiting or in flight.
    size: usize,
    /// The number of requests in the last entry.
    last: usize,
    /// The latency of the last entry that requests had to wait for.
    took: Duration,
    /// The number of upcoming entries that skip the delay.
    pause: u32,
    /// The value of `pause` after the next unproductive wait.
    next_pause: u32,
}

/// Whether the next entry may overlap with earlier entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pipelining {
    /// The entry is proposed only after all earlier entries have completed.
    Alone,
    /// The entry may be proposed while another is in flight.
    Overlapping,
}

/// How many requests to wait for, and for how long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Gathering {
    pub(super) requests: usize,
    pub(super) patience: Duration,
}

impl CommitDelay {
    /// Whether there seems to be only one client.
    pub(super) fn is_one(&self) -> bool {
        self.size <= 1
    }

    /// The latency of the last entry that requests had to wait for.
    pub(super) fn took(&self) -> Duration {
        self.took
    }

    /// Chooses whether to pipeline entries, which happens if there are at least `overlap_from`
    /// clients. `here` is the number of waiting requests.
    pub(super) fn flight(&self, here: usize, overlap_from: usize) -> Pipelining {
        if overlap_from <= self.size.max(here) { Pipelining::Overlapping } else { Pipelining::Alone }
    }

    /// Decides whether to wait before an entry is built from the queued requests. `beside`
    /// indicates that the last entry is still in flight. If the requests had to wait for the last
    /// entry, `took` is that entry's latency.
    pub(super) fn wait(
        &mut self,
        here: usize,
        beside: bool,
        flight: Pipelining,
        took: Option<Duration>,
    ) -> Option<Gathering> {
        self.took = took.unwrap_or(self.took);
        let known = if beside { self.last + here } else { here };
        self.size = known.max(self.size - self.size.div_ceil(16));
        let requests = match flight {
            Pipelining::Overlapping => self.size.div_ceil(2),
            // Expect the last entry's clients to return, in addition to the requests that arrived
            // while it was in flight.
            Pipelining::Alone if took.is_some() => self.last + here,
            Pipelining::Alone => self.last,
        };
        // Skip the delay if only a few more requests are expected, because batching them would save
        // little.
        if requests < here + here.div_ceil(4) {
            return None;
        }
        if 0 < self.pause {
            self.pause -= 1;
            return None;
        }
        Some(Gathering { requests, patience: PATIENCE_MAX.min(self.took / 2) })
    }

    /// Records the result of a wait: the number of requests before and after it.
    pub(super) fn waited(&mut self, wait: Gathering, before: usize, after: usize) {
        if 2 * (after - before) < wait.requests - before {
            self.next_pause = PAUSE_MAX.min(self.next_pause * 2).max(1);
            self.pause = self.next_pause;
        } else {
            self.next_pause = 0;
        }
    }

    /// Records the proposal of an entry containing this many requests.
    pub(super) fn proposed(&mut self, requests: usize) {
        self.last = requests;
        self.size = self.size.max(requests);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLIGHT: Duration = Duration::from_millis(3);

    #[test]
    fn clients_of_the_last_entry_share_the_next_with_those_who_came_meanwhile() {
        let mut commit_delay = CommitDelay::default();
        assert_eq!(
            commit_delay.wait(30, false, Pipelining::Alone, None),
            None,
            "no writer has received a response yet"
        );
        commit_delay.proposed(30);
        let wait = commit_delay.wait(34, false, Pipelining::Alone, Some(FLIGHT)).unwrap();
        assert_eq!(wait, Gathering { requests: 64, patience: FLIGHT / 2 });
        commit_delay.waited(wait, 34, 60);
        commit_delay.proposed(60);
        // All clients now move in lockstep, and a few requests arrive ahead of the rest.
        assert_eq!(commit_delay.wait(4, false, Pipelining::Alone, None).unwrap().requests, 60);
    }

    #[test]
    fn a_large_crowd_comes_in_two_halves() {
        let mut commit_delay = CommitDelay::default();
        assert_eq!(commit_delay.flight(40, 48), Pipelining::Alone);
        commit_delay.proposed(64);
        assert_eq!(commit_delay.flight(1, 48), Pipelining::Overlapping, "there are more than are here");
        // All clients have received responses. The next entry waits for only half of them, and the
        // entry for the other half does not wait at all.
        let wait = commit_delay.wait(4, false, Pipelining::Overlapping, None).unwrap();
        assert_eq!(wait.requests, 30);
        commit_delay.waited(wait, 4, 32);
        commit_delay.proposed(32);
        assert_eq!(commit_delay.wait(32, true, Pipelining::Overlapping, None), None);
        commit_delay.proposed(32);
        // The estimated number of clients stays at twice the number of requests per entry.
        for _ in 0..100 {
            assert_eq!(
                commit_delay.wait(10, true, Pipelining::Overlapping, Some(FLIGHT)).unwrap().requests,
                30
            );
            commit_delay.proposed(32);
            assert_eq!(commit_delay.wait(32, true, Pipelining::Overlapping, Some(FLIGHT)), None);
            commit_delay.proposed(32);
        }
    }

    #[test]
    fn a_lone_client_waits_for_nobody_and_is_known_to_be_alone_some_time_after_others_were_there() {
        let mut commit_delay = CommitDelay::default();
        for _ in 0..5 {
            assert_eq!(commit_delay.wait(1, false, Pipelining::Alone, None), None);
            commit_delay.proposed(1);
            assert!(commit_delay.is_one());
        }
        commit_delay.proposed(20);
        let mut entries = 0;
        while !commit_delay.is_one() {
            commit_delay.wait(1, false, Pipelining::Alone, None);
            commit_delay.proposed(1);
            entries += 1;
        }
        assert!((10..40).contains(&entries), "{entries}");
    }

    #[test]
    fn waiting_in_vain_is_tried_ever_less_often() {
        let mut commit_delay = CommitDelay::default();
        commit_delay.proposed(10);
        let mut waits = 0;
        for _ in 0..1000 {
            if let Some(wait) = commit_delay.wait(10, false, Pipelining::Alone, Some(FLIGHT)) {
                waits += 1;
                commit_delay.waited(wait, 10, 11);
            }
            commit_delay.proposed(10);
        }
        assert!((5..15).contains(&waits), "{waits}");
        // Once a delay has collected more requests, the backoff is reset and every entry is delayed
        // again.
        while commit_delay.wait(10, false, Pipelining::Alone, Some(FLIGHT)).is_none() {}
        commit_delay.waited(Gathering { requests: 20, patience: FLIGHT }, 10, 20);
        assert!(
            commit_delay.wait(10, false, Pipelining::Alone, Some(FLIGHT)).is_some()
                && commit_delay.wait(10, false, Pipelining::Alone, Some(FLIGHT)).is_some()
        );
    }
}
