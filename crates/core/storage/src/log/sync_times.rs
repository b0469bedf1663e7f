//! Tracks the log's sync latency. Performs no I/O; the caller passes in the current time.

use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of rounds in the sample window.
const ROUNDS_MAX: usize = 15;
/// The maximum age of a sample, measured from the end of its round.
const KEPT_FOR: Duration = Duration::from_secs(5);

/// Performance statistics for the log's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskPace {
    /// How long the oldest pending write has been waiting to become durable, or zero if none is
    /// pending.
    pub waiting: Duration,
    /// The time-weighted median latency of a write and its sync: half of the disk's recent busy
    /// time was spent on writes that took at least this long. `None` if there were no writes in the
    /// last few seconds.
    pub typical: Option<Duration>,
}

/// Tracks the latency of recent write rounds.
#[derive(Debug, Default)]
pub(super) struct SyncTimes {
    /// The start of the current wait: the time at which the oldest pending operation was queued, or
    /// the end of the last round, whichever is later.
    queued: Option<Instant>,
    /// When the current round began.
    began: Option<Instant>,
    /// When callers started waiting for a new segment.
    wants_room: Option<Instant>,
    /// The end time and duration of each recent round.
    rounds: VecDeque<(Instant, Duration)>,
}

impl SyncTimes {
    /// Call when an operation is queued.
    pub fn queued(&mut self) {
        self.queued.get_or_insert_with(Instant::now);
    }

    /// Call when the writer drains the queue.
    pub fn round_begins(&mut self) {
        self.began = Some(Instant::now());
    }

    /// Records that a write round has become durable. `more` indicates whether further operations
    /// were queued during the round.
    pub fn round_ends(&mut self, more: bool, now: Instant) {
        self.queued = more.then_some(now);
        if let Some(began) = self.began.take() {
            self.rounds.push_back((now, now.saturating_duration_since(began)));
            if ROUNDS_MAX < self.rounds.len() {
                self.rounds.pop_front();
            }
        }
    }

    /// Records that a caller is waiting for a new segment. Returns the time since the first caller
    /// started waiting.
    pub fn wants_room(&mut self, now: Instant) -> Duration {
        now.saturating_duration_since(*self.wants_room.get_or_insert(now))
    }

    /// Ends the wait for a new segment. Call this when an attempt to prepare a segment completes,
    /// whether or not it succeeded.
    pub fn has_room(&mut self) {
        self.wants_room = None;
    }

    /// The disk's performance as of `now`.
    pub fn pace(&self, now: Instant) -> DiskPace {
        let since = self.queued.into_iter().chain(self.wants_room).min();
        let rounds = self.rounds.iter().filter(|(ended, _)| now < *ended + KEPT_FOR);
        let present = self.began.map(|began| now.saturating_duration_since(began));
        let mut times: Vec<Duration> = rounds.map(|(_, took)| *took).chain(present).collect();
        times.sort_unstable();
        let half = times.iter().sum::<Duration>() / 2;
        let mut sum = Duration::ZERO;
        let typical = times.into_iter().find(|took| {
            sum += *took;
            half <= sum
        });
        DiskPace {
            waiting: since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since)),
            typical,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn what_is_queued_waits_until_its_round_has_ended() {
        let mut times = SyncTimes::default();
        assert_eq!(times.pace(Instant::now()), DiskPace::default());
        times.queued();
        times.round_begins();
        tokio::time::advance(300 * MS).await;
        times.queued();
        assert_eq!(times.pace(Instant::now()).waiting, 300 * MS);
        // End the first round with a second write already queued.
        times.round_ends(true, Instant::now());
        assert_eq!(times.pace(Instant::now()).waiting, Duration::ZERO);
        tokio::time::advance(200 * MS).await;
        assert_eq!(times.pace(Instant::now()).waiting, 200 * MS);
        times.round_begins();
        times.round_ends(false, Instant::now());
        times.wants_room(Instant::now());
        tokio::time::advance(100 * MS).await;
        assert_eq!(times.wants_room(Instant::now()), 100 * MS);
        assert_eq!(times.pace(Instant::now()).waiting, 100 * MS);
        times.has_room();
        assert_eq!(times.pace(Instant::now()).waiting, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_disk_is_as_slow_as_the_writes_that_it_spends_most_time_on() {
        let mut times = SyncTimes::default();
        for took in [2, 9, 2, 3, 2, 1] {
            times.round_begins();
            tokio::time::advance(took * MS).await;
            times.round_ends(false, Instant::now());
        }
        assert_eq!(times.pace(Instant::now()).typical, Some(3 * MS));
        // The reported latency also accounts for a write round that is still in progress.
        times.round_begins();
        tokio::time::advance(100 * MS).await;
        assert_eq!(times.pace(Instant::now()).typical, Some(100 * MS));
        times.round_ends(false, Instant::now());
        tokio::time::advance(KEPT_FOR).await;
        assert_eq!(times.pace(Instant::now()).typical, None);
    }
}
