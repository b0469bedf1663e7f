//! Timestamps: the [`TxClock`] that orders the versions of a row, and the hybrid logical clock that
//! issues them (Kulkarni et al., "Logical Physical Clocks", 2014).

use crate::limits::FUTURE_MAX_MICROS;
use crate::number::{NumberError, parse_u64};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// Microseconds since the Unix epoch, unsigned. Zero stands for "never written".
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct TxClock(pub u64);

impl TxClock {
    /// Precedes every version; the timestamp of a row that was never written.
    pub const ZERO: TxClock = TxClock(0);
    /// Follows every version.
    pub const MAX: TxClock = TxClock(u64::MAX);
    /// 1 January 2026, UTC. A clock that shows an earlier time is wrong. The value must not change,
    /// because etcd revisions after a restore are counted from it.
    pub const CLOCK_MIN: TxClock = TxClock(1_767_225_600_000_000);

    /// The next timestamp; saturates at [`TxClock::MAX`].
    pub fn next(self) -> TxClock {
        TxClock(self.0.saturating_add(1))
    }

    /// The previous timestamp; saturates at [`TxClock::ZERO`].
    pub fn prev(self) -> TxClock {
        TxClock(self.0.saturating_sub(1))
    }

    /// Whole seconds since the Unix epoch, rounded down.
    pub fn seconds(self) -> u64 {
        self.0 / 1_000_000
    }
}

impl fmt::Display for TxClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for TxClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TxClock({})", self.0)
    }
}

impl FromStr for TxClock {
    type Err = NumberError;
    /// Parses microseconds since the Unix epoch, or an RFC 3339 timestamp.
    fn from_str(text: &str) -> Result<Self, NumberError> {
        match text.as_bytes().get(4) {
            Some(b'-') => parse_rfc3339(text).ok_or(NumberError::BadDate),
            _ => parse_u64(text).map(TxClock),
        }
    }
}

/// Parses an RFC 3339 timestamp, truncated to microseconds. A space is accepted for the `+` in an
/// offset, because query strings decode `+` as a space.
fn parse_rfc3339(text: &str) -> Option<TxClock> {
    let text = text.to_ascii_uppercase();
    let (local, offset) = match text.strip_suffix('Z') {
        Some(local) => (local, "+00:00"),
        None => text.split_at_checked(text.len().checked_sub(6)?)?,
    };
    let two_digits =
        |high: u8, low: u8| Some(char::from(high).to_digit(10)? * 10 + char::from(low).to_digit(10)?);
    let &[sign @ (b'+' | b' ' | b'-'), h0, h1, b':', m0, m1] = offset.as_bytes() else { return None };
    let (hours, minutes) =
        (two_digits(h0, h1).filter(|it| *it < 24)?, two_digits(m0, m1).filter(|it| *it < 60)?);
    let offset = u64::from(hours * 60 + minutes) * 60_000_000;
    let is_local_time = local.get(19..)?.bytes().all(|byte| byte == b'.' || byte.is_ascii_digit());
    let time = humantime::parse_rfc3339_weak(local).ok().filter(|_| is_local_time)?;
    let micros = u64::try_from(time.duration_since(std::time::UNIX_EPOCH).ok()?.as_micros()).ok()?;
    if sign == b'-' { micros.checked_add(offset) } else { micros.checked_sub(offset) }.map(TxClock)
}

/// A request contains a timestamp that is too far ahead of the cell's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("the timestamp {asked} is in the future; the cell's current time is {now}")]
pub struct FutureTime {
    /// The timestamp in the request.
    pub asked: TxClock,
    /// The cell's current time.
    pub now: TxClock,
}

impl FutureTime {
    /// The latest timestamp that would have been accepted. Up to this limit, a request waits for
    /// the clock to catch up instead of failing.
    pub fn latest(self) -> TxClock {
        TxClock(self.now.0.saturating_add(FUTURE_MAX_MICROS))
    }
}

/// A hybrid logical clock. Even if the wall clock goes backwards, it never issues the same
/// timestamp twice, and never issues a timestamp at or before one that was passed to `promise`.
///
/// The caller supplies the wall-clock time as `wall`, in microseconds since the Unix epoch. The
/// algorithm follows Kulkarni et al., "Logical Physical Clocks" (2014), except that it increments
/// the microseconds instead of keeping a separate logical counter.
#[derive(Debug, Clone)]
pub struct HybridClock {
    last: TxClock,
}

impl HybridClock {
    /// Creates a clock whose next timestamp is later than `floor`.
    pub fn starting_after(floor: TxClock) -> Self {
        Self { last: floor }
    }

    /// The latest timestamp issued, seen or promised.
    pub fn last(&self) -> TxClock {
        self.last
    }

    /// Returns the current timestamp without issuing it. This is the maximum of the wall-clock time
    /// and all timestamps issued, seen or promised so far.
    pub fn now(&self, wall: u64) -> TxClock {
        self.last.max(TxClock(wall))
    }

    /// Issues a timestamp that is later than `after`, `wall`, and every timestamp issued or
    /// promised before.
    pub fn issue(&mut self, wall: u64, after: TxClock) -> TxClock {
        self.last = self.last.max(after).max(TxClock(wall)).next();
        self.last
    }

    /// Promises that every timestamp issued from now on is after `read`.
    pub fn promise(&mut self, read: TxClock) {
        self.last = self.last.max(read);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_timestamp_may_be_a_date_with_an_offset() {
        for text in [
            "2014-06-18T22:25:58.674001Z",
            "2014-06-19t00:55:58.6740019+02:30",
            "2014-06-18 21:25:58.674001-01:00",
        ] {
            assert_eq!(text.parse(), Ok(TxClock(1_403_130_358_674_001)), "{text}");
        }
        for text in [
            "2014-06-18",
            "2014-06-18T22:25:58",
            "2014-06-18T22:25:58ZZ",
            "2014-02-30T00:00:00Z",
            "2014-06-18T22:25:58+24:00",
            "1970-01-01T00:00:00+01:00",
            "2014-éééé",
        ] {
            assert_eq!(text.parse::<TxClock>(), Err(NumberError::BadDate), "{text}");
        }
    }

    const WALL: u64 = 1_436_030_454_000_000;

    #[test]
    fn on_an_idle_clock_a_write_gets_the_microsecond_after_now() {
        let mut clock = HybridClock::starting_after(TxClock::ZERO);
        assert_eq!(clock.issue(WALL, TxClock::ZERO), TxClock(WALL + 1));
    }

    #[test]
    fn a_wall_clock_set_back_does_not_set_the_times_back() {
        let mut clock = HybridClock::starting_after(TxClock::ZERO);
        let before = clock.issue(WALL, TxClock::ZERO);
        let hour = 3_600_000_000;
        assert_eq!(clock.now(WALL - hour), before);
        assert_eq!(clock.issue(WALL - hour, TxClock::ZERO), before.next());
    }

    #[test]
    fn a_clock_started_after_a_floor_stays_above_it() {
        let mut clock = HybridClock::starting_after(TxClock(WALL + 7));
        assert_eq!(clock.issue(WALL, TxClock::ZERO), TxClock(WALL + 8));
    }

    #[test]
    fn a_write_is_later_than_the_rows_it_replaces() {
        let mut clock = HybridClock::starting_after(TxClock::ZERO);
        assert_eq!(clock.issue(WALL, TxClock(WALL + 99)), TxClock(WALL + 100));
    }

    #[test]
    fn times_stop_at_the_ends_of_their_range() {
        assert_eq!(TxClock::MAX.next(), TxClock::MAX);
        assert_eq!(TxClock::ZERO.prev(), TxClock::ZERO);
        assert_eq!(TxClock(1_999_999).seconds(), 1);
    }

    #[derive(Debug, Clone)]
    enum Step {
        Issue { wall: u64, after: u64 },
        Promise { read: u64 },
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        // Use a small range, so that repeated and decreasing wall-clock readings are common.
        let step = prop_oneof![
            (0..50u64, 0..50u64).prop_map(|(wall, after)| Step::Issue { wall, after }),
            (0..50u64).prop_map(|read| Step::Promise { read }),
        ];
        prop::collection::vec(step, 0..60)
    }

    proptest! {
        #[test]
        fn no_time_is_issued_twice_or_at_or_before_a_promise(floor in 0..50u64, steps in steps()) {
            let mut clock = HybridClock::starting_after(TxClock(floor));
            let mut forbidden = TxClock(floor);
            for step in steps {
                match step {
                    Step::Issue { wall, after } => {
                        let issued = clock.issue(wall, TxClock(after));
                        prop_assert!(forbidden < issued);
                        prop_assert!(wall < issued.0 && after < issued.0);
                        // The clock issues the earliest timestamp that satisfies these bounds.
                        prop_assert_eq!(issued, forbidden.max(TxClock(wall)).max(TxClock(after)).next());
                        forbidden = issued;
                    }
                    Step::Promise { read } => {
                        clock.promise(TxClock(read));
                        forbidden = forbidden.max(TxClock(read));
                    }
                }
                prop_assert_eq!(clock.last(), forbidden);
            }
        }
    }
}
