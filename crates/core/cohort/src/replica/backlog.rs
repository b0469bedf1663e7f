//! Measures the queueing delay of requests to the sequencer, for load shedding.
//!
//! The sequencer processes requests in arrival order, so a new request waits roughly as long as the
//! head of the queue has already waited, or longer. When that delay is too long, rejecting early
//! gives the client time to try an alternative, and gives queued requests time to commit.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The arrival time of the request at the head of the queue. Written by the proposer and read by
/// new requests.
#[derive(Debug)]
pub(crate) struct Backlog {
    epoch: Instant,
    /// The arrival time in microseconds since `epoch`, plus one; 0 if the queue is empty.
    first: AtomicU64,
}

impl Backlog {
    pub(crate) fn new() -> Backlog {
        Backlog { epoch: Instant::now(), first: AtomicU64::new(0) }
    }

    /// Records when the first waiting request arrived.
    pub(crate) fn begins(&self, arrived: Option<Instant>) {
        let micros = |at: Instant| at.saturating_duration_since(self.epoch).as_micros() as u64 + 1;
        self.first.store(arrived.map_or(0, micros), Ordering::Relaxed);
    }

    /// How long the first request has waited.
    pub(crate) fn age(&self, now: Instant) -> Duration {
        match self.first.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            first => now.saturating_duration_since(self.epoch + Duration::from_micros(first - 1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_age_is_that_of_the_first_in_the_queue() {
        let backlog = Backlog::new();
        let now = Instant::now();
        let later = now + Duration::from_secs(3);
        assert_eq!(backlog.age(later), Duration::ZERO);
        backlog.begins(Some(now));
        assert_eq!(backlog.age(later).as_millis(), 3_000);
        backlog.begins(Some(later));
        assert_eq!(backlog.age(later).as_millis(), 0);
        backlog.begins(None);
        assert_eq!(backlog.age(later + Duration::from_secs(9)), Duration::ZERO);
    }
}
