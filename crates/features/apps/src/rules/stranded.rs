//! Recovery of delayed events that were written before the wall clock was set back.
//!
//! An event that is scheduled while the clock is five days ahead would run five days late once the
//! clock is corrected. Such an event is *stranded*: the start time in its key is in the future.
//! Its full delay is restarted on the monotonic clock, and the event is released when that delay
//! ends. The event therefore never runs early, even if the original clock setting was correct.

use super::rows::{between, later};
use skein_model::TxClock;
use skein_model::apps::EventKey;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// An upper bound on the clock skew between healthy peers.
pub(crate) const TOLERANCE: Duration = Duration::from_secs(5);
/// The maximum number of events in memory. A later search finds the rest.
const FOUND_MAX: usize = 100_000;

/// The next step for the stranded events of a slice.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Read keys starting at this key, and pass them to [`Stranded::searched`].
    Search(EventKey),
    /// Release this event, and call [`Stranded::released`].
    Release(EventKey),
}

/// The stranded events in one slice. Steps run one at a time to preserve event order, and failed
/// steps are retried.
#[derive(Debug, Default)]
pub(crate) struct Stranded {
    /// The events, ordered by when their delays end.
    found: BTreeSet<(Instant, EventKey)>,
    /// The key at which the search continues.
    unsearched: Option<EventKey>,
    /// Whether an event did not fit into `found`.
    has_overflowed: bool,
}

impl Stranded {
    /// Starts a search from this key, unless a search is in progress.
    pub(crate) fn search_from(&mut self, key: EventKey) {
        self.unsearched.get_or_insert(key);
    }

    /// Records an event if it is stranded, given the current wall-clock time `wall`.
    pub(crate) fn see(&mut self, key: EventKey, wall: TxClock, now: Instant) {
        let delay = between(key.since, key.due);
        if later(wall, TOLERANCE) < key.since
            && let Some(end) = now.checked_add(delay)
        {
            self.found.insert((end, key));
            if FOUND_MAX < self.found.len() {
                self.found.pop_last();
                self.has_overflowed = true;
            }
        }
    }

    /// Processes the next page of keys from the table. An empty page marks the end.
    pub(crate) fn searched(&mut self, keys: &[EventKey], wall: TxClock, now: Instant) {
        keys.iter().for_each(|key| self.see(*key, wall, now));
        self.unsearched = keys.last().map(|last| {
            let next = EventKey { id: last.id.saturating_add(1), ..*last };
            // Events that are already due are not stranded.
            next.max(EventKey { due: wall, ..EventKey::first_of(last.queue) })
        });
    }

    /// Removes an event after its [`Step::Release`] has completed.
    pub(crate) fn released(&mut self, key: EventKey, now: Instant) {
        let entry = self.found.iter().take_while(|(end, _)| *end <= now).find(|(_, it)| *it == key).copied();
        entry.map(|entry| self.found.remove(&entry));
    }

    /// Returns the next step that is due. `written` is the cohort's timestamp; events without a
    /// delay can run if they are due at or before that timestamp.
    pub(crate) fn step(&mut self, written: TxClock, now: Instant) -> Option<Step> {
        if self.found.is_empty() && std::mem::take(&mut self.has_overflowed) {
            self.search_from(EventKey::default());
        }
        if let Some(from) = self.unsearched {
            return Some(Step::Search(from));
        }
        while let Some((_, key)) = self.found.first().copied().filter(|(end, _)| *end <= now) {
            if key.since != key.due || written < key.due {
                return Some(Step::Release(key));
            }
            self.found.pop_first();
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;
    const WALL: TxClock = TxClock(1000 * SECOND);

    fn key(since: u64, due: u64) -> EventKey {
        EventKey { since: TxClock(since * SECOND), due: TxClock(due * SECOND), ..EventKey::default() }
    }

    #[test]
    fn only_a_delay_that_began_in_the_future_is_measured_again() {
        let (mut stranded, start) = (Stranded::default(), Instant::now());
        let after = |seconds| start + Duration::from_secs(seconds);
        let (undelayed, delayed) = (key(9000, 9000), key(9000, 9060));
        stranded.search_from(EventKey::default());
        assert_eq!(stranded.step(WALL, start), Some(Step::Search(EventKey::default())));
        stranded.searched(&[key(1, 2)], WALL, start);
        assert_eq!(stranded.step(WALL, start), Some(Step::Search(key(0, 1000))));
        stranded.searched(&[key(1004, 2000), key(0, 8000), undelayed, delayed], WALL, start);
        stranded.searched(&[], WALL, start);

        assert_eq!(stranded.step(WALL, start), Some(Step::Release(undelayed)));
        stranded.released(undelayed, start);
        assert_eq!(stranded.step(WALL, after(59)), None);
        assert_eq!(stranded.step(WALL, after(60)), Some(Step::Release(delayed)));
        assert_eq!(stranded.step(WALL, after(61)), Some(Step::Release(delayed)), "it has failed");
        stranded.released(delayed, after(61));
        assert_eq!(stranded.step(WALL, after(100_000)), None);
    }

    #[test]
    fn events_that_do_not_fit_into_memory_are_searched_for_again() {
        let (mut stranded, now) = (Stranded::default(), Instant::now());
        (0..FOUND_MAX as u64 + 1).for_each(|id| stranded.see(EventKey { id, ..key(9000, 9000) }, WALL, now));
        for _ in 0..FOUND_MAX {
            let Some(Step::Release(key)) = stranded.step(WALL, now) else { panic!("an event is missing") };
            stranded.released(key, now);
        }
        assert_eq!(stranded.step(WALL, now), Some(Step::Search(EventKey::default())));
    }
}
