//! Decides whether an event's delay, sleep or retry delay has ended.
//!
//! Like a TTL, a delay begins at the commit timestamp of the event's row, and ends when the
//! cohort's timestamp has passed it. The due time in an event's key comes from the clock of one
//! peer, so it only tells the dispatcher when to ask.

use super::rows::{Event, Input, between, later};
use skein_model::TxClock;
use skein_model::apps::EventKey;
use std::time::Duration;

/// An event that must wait longer than this leaves its lane, unless it is waiting for a retry.
const IN_LANE_MAX: Duration = Duration::from_secs(1);

/// How an event waits for the rest of its delay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    /// The event keeps its key, and blocks its lane.
    InLane(Duration),
    /// The event is stored again with the remaining delay.
    Postponed(Duration),
}

/// How long an event must still wait. Its row was committed at `written`, and read at `now`.
pub(crate) fn remaining(key: EventKey, event: &Event, written: TxClock, now: TxClock) -> Option<Wait> {
    if event.not_before == TxClock::ZERO {
        return None;
    }
    let (is_retry, is_tick) = (event.attempts != 0, matches!(event.input, Input::Tick(Some(_))));
    let end = if is_retry {
        later(written, event.backoff())
    } else if !is_tick && event.not_before == key.due && key.since != TxClock::ZERO {
        later(written, between(key.since, key.due))
    } else {
        event.not_before
    };
    match between(now, end) {
        Duration::ZERO => None,
        rest if is_retry || is_tick || rest <= IN_LANE_MAX => Some(Wait::InLane(rest)),
        rest => Some(Wait::Postponed(rest)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> TxClock {
        TxClock(seconds * 1_000_000)
    }

    fn event(input: Input, since: u64, due: u64) -> (EventKey, Event) {
        let key = EventKey { since: at(since), due: at(due), ..EventKey::default() };
        (key, Event { not_before: key.due, ..Event::new(key, input, None) })
    }

    #[test]
    fn a_delay_begins_at_the_commit_and_not_on_the_clock_of_its_sender() {
        // The sender's clock is an hour behind.
        let (key, sleeper) = event(Input::Tick(None), 400, 1000);
        let wait = |now| remaining(key, &sleeper, at(4000), at(now));
        assert_eq!(wait(4010), Some(Wait::Postponed(Duration::from_secs(590))));
        assert_eq!([wait(4599), wait(4600)], [Some(Wait::InLane(Duration::from_secs(1))), None]);
    }

    #[test]
    fn a_retry_delay_begins_at_the_commit_of_the_failure() {
        let (key, event) = event(Input::Tick(None), 400, 1000);
        let failed = Event { attempts: 7, not_before: at(1300), ..event };
        assert_eq!(remaining(key, &failed, at(4000), at(4100)), Some(Wait::InLane(Duration::from_secs(200))));
        assert_eq!(remaining(key, &failed, at(4000), at(4300)), None);
        assert_eq!(remaining(key, &Event { not_before: TxClock::ZERO, ..failed }, at(4000), at(4000)), None);
    }

    #[test]
    fn a_tick_or_an_absolute_time_waits_for_the_timestamp_of_the_cohort() {
        let (key, tick) = event(Input::Tick(Some(1)), 400, 1000);
        assert_eq!(remaining(key, &tick, at(900), at(1000)), None);
        assert_eq!(remaining(key, &tick, at(400), at(990)), Some(Wait::InLane(Duration::from_secs(10))));
        // The sender's clock is ahead, so it has queued the event at once.
        let (key, early) = event(Input::Tick(None), 0, 400);
        let early = Event { not_before: at(1000), ..early };
        assert_eq!(remaining(key, &early, at(400), at(400)), Some(Wait::Postponed(Duration::from_secs(600))));
    }
}
