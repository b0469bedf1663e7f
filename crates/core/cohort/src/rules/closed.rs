//! Closed timestamps for follower reads, as in CockroachDB: the timestamp up to which any replica
//! may serve reads without contacting the leader.
//!
//! A timestamp is *closed* for a cohort when no future write, under any leader, can get a timestamp
//! at or before it. A replica that has applied all writes up to a closed timestamp returns the same
//! results at that timestamp as the leader. A leader closes a timestamp ([`Closed`]) that it has
//! promised. The timestamp is at or below the ceiling, and precedes all proposed but unapplied
//! entries and the prepare timestamps of all undecided transactions. The leader sends it together
//! with a log position, which a replica must have applied before using the promise.
//!
//! All later leaders issue timestamps above the ceiling, so the promise holds even if its sender
//! had been deposed without knowing it. The lease is needed only to guarantee that reads at the
//! timestamp include *everything acknowledged before the leader was asked*. A promise with this
//! guarantee is called *fresh*.
//!
//! A replica could also treat its latest applied timestamp as closed, apart from undecided
//! transactions. However, it might then expose a write before the leader has applied it, and
//! consistent cuts require the leader to know what has been exposed (`cut.rs`).

use serde::{Deserialize, Serialize};
use skein_model::TxClock;
use std::collections::VecDeque;
use tokio::time::Instant;

/// The maximum number of promises waiting for their log position to be applied.
const WAITING_MAX: usize = 16;
/// The maximum number of fresh promises to retain.
const WHOLE_MAX: usize = 32;

/// A leader's promise that a timestamp is closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Closed {
    /// No future write will get a timestamp at or before this value.
    pub time: TxClock,
    /// A replica that has applied the log up to this position has all writes up to `time`.
    pub position: u64,
    /// Whether reads at `time` see every write acknowledged before the request to the leader.
    pub fresh: bool,
}

/// The closed timestamps known to a replica. Does no I/O.
#[derive(Debug, Default)]
pub struct ClosedTime {
    /// The log is applied up to this position.
    applied: u64,
    /// The latest promise whose log position has been applied.
    promised: TxClock,
    /// Promises waiting for their log position to be applied, each with the time at which it was
    /// requested.
    waiting: VecDeque<(Closed, Instant)>,
    /// Applied fresh promises. A read at each timestamp sees every write acknowledged before the
    /// paired instant.
    fresh: VecDeque<(TxClock, Instant)>,
}

impl ClosedTime {
    /// Records that the log is applied up to `position`.
    pub fn applied(&mut self, position: u64) {
        self.applied = self.applied.max(position);
        while self.waiting.front().is_some_and(|(closed, _)| closed.position <= self.applied) {
            if let Some((closed, asked)) = self.waiting.pop_front() {
                self.reach(closed, asked);
            }
        }
    }

    /// Records a promise that a leader gave in response to a request sent at `asked`.
    pub fn learn(&mut self, closed: Closed, asked: Instant) {
        if closed.position <= self.applied {
            self.reach(closed, asked);
            return;
        }
        // If the queue is full, replace its last element. This keeps the earliest promises, which
        // become usable soonest, and the new promise, which has the highest timestamp.
        if WAITING_MAX <= self.waiting.len() {
            self.waiting.pop_back();
        }
        let at = self.waiting.partition_point(|(waiting, _)| waiting.position <= closed.position);
        self.waiting.insert(at, (closed, asked));
    }

    fn reach(&mut self, closed: Closed, asked: Instant) {
        self.promised = self.promised.max(closed.time);
        if !closed.fresh {
            return;
        }
        if WHOLE_MAX <= self.fresh.len() {
            self.fresh.pop_front();
        }
        self.fresh.push_back((closed.time, asked));
    }

    /// The position up to which the log is applied.
    pub fn position(&self) -> u64 {
        self.applied
    }

    /// The latest closed timestamp up to which everything is applied.
    pub fn time(&self) -> TxClock {
        self.promised
    }

    /// Returns an instant such that reads at the closed timestamp `at` see every write acknowledged
    /// before that instant.
    pub fn shows(&self, at: TxClock) -> Option<Instant> {
        self.fresh.iter().filter(|(time, _)| *time <= at).map(|(_, asked)| *asked).max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn closed(time: u64, position: u64) -> Closed {
        Closed { time: TxClock(time), position, fresh: true }
    }

    #[test]
    fn a_promise_counts_once_its_position_is_reached_and_what_is_closed_never_falls() {
        let (mut it, now) = (ClosedTime::default(), Instant::now());
        it.applied(4);
        it.learn(closed(30, 6), now);
        it.learn(closed(20, 4), now);
        assert_eq!((it.time(), it.shows(TxClock(30))), (TxClock(20), Some(now)));
        it.applied(5);
        assert_eq!(it.time(), TxClock(20));
        it.learn(closed(10, 5), now);
        it.applied(3);
        assert_eq!((it.time(), it.position()), (TxClock(20), 5));
        it.applied(6);
        assert_eq!(it.time(), TxClock(30));
    }

    #[test]
    fn how_fresh_a_time_is_goes_by_the_promises_at_or_before_it() {
        let (mut it, start) = (ClosedTime::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        it.learn(closed(10, 0), at(1));
        it.learn(closed(20, 0), at(2));
        it.learn(Closed { fresh: false, ..closed(30, 0) }, at(3));
        assert_eq!(it.time(), TxClock(30));
        for (time, shows) in [(9, None), (10, Some(at(1))), (19, Some(at(1))), (30, Some(at(2)))] {
            assert_eq!(it.shows(TxClock(time)), shows, "at {time}");
        }
    }

    #[test]
    fn a_replica_that_lags_reaches_promises_one_after_the_other_and_remembers_few() {
        let (mut it, now) = (ClosedTime::default(), Instant::now());
        for n in 1..=1000 {
            it.learn(closed(n, n), now);
        }
        assert_eq!(it.waiting.len(), WAITING_MAX);
        for n in 1..=1000 {
            it.applied(n);
            assert!(it.time() <= TxClock(n));
            assert!(TxClock(n.min(WAITING_MAX as u64 - 1)) <= it.time(), "at {n}");
        }
        assert_eq!((it.time(), it.fresh.len()), (TxClock(1000), WAITING_MAX));
    }
}
