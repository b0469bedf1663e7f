//! Timestamps: the [`TxClock`] that orders the versions of a row, and the hybrid logical clock that
//! issues them (Kulkarni et al., "Logical Physical Clocks", 2014).

use crate::limits::FUTURE_MAX_MICROS;
use crate::number::{NumberError, parse_u64};
use jiff::civil;
use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;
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
    /// Parses microseconds since the Unix epoch, or an ISO 8601 date with an optional time and
    /// offset. The time defaults to midnight, and the offset to UTC.
    fn from_str(text: &str) -> Result<Self, NumberError> {
        match text.as_bytes().get(4) {
            Some(b'-') => parse_date(text).ok_or(NumberError::BadDate),
            _ => parse_u64(text).map(TxClock),
        }
    }
}

/// Parses a date with an optional time and offset, truncated to microseconds.
fn parse_date(text: &str) -> Option<TxClock> {
    let mut text = match text.rsplit_once(' ') {
        Some((local, offset)) if offset.starts_with(['+', '-']) => format!("{local}{offset}"),
        // Query strings decode the `+` of an offset as a space.
        Some((local, offset)) if local.contains(':') => format!("{}+{offset}", local.trim_end()),
        _ => text.to_owned(),
    };
    // A fraction may have any number of digits, but `jiff` takes one to nine.
    if let Some(start) = text.find('.').map(|point| point + 1) {
        let digits = text[start..].bytes().take_while(u8::is_ascii_digit).count();
        text.replace_range(start + digits.min(6)..start + digits, "0");
    }
    // The name of a zone would otherwise be ignored.
    let pieces = Pieces::parse(&text).ok().filter(|pieces| pieces.time_zone_annotation().is_none())?;
    let offset = pieces.to_numeric_offset().unwrap_or(Offset::UTC).duration_since(Offset::UTC);
    // A `jiff::Timestamp` cannot hold 9999-12-31, which is a common way to say "never".
    let local = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    let since_epoch = local.duration_since(civil::date(1970, 1, 1).into()) - offset;
    u64::try_from(since_epoch.as_micros()).ok().filter(|_| offset.abs().as_hours() < 24).map(TxClock)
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
            "2014-06-18 23:25:58.674001 01:00",
            "2014-06-18T22:25:58.674001999999999z",
        ] {
            assert_eq!(text.parse(), Ok(TxClock(1_403_130_358_674_001)), "{text}");
        }
        for text in [
            "2014-06",
            "2014-06-18T22:25:58[Europe/Oslo]",
            "2014-06-18 22 10",
            "2014-06-18T22:25:58ZZ",
            "2014-02-30T00:00:00Z",
            "2014-06-18T22:25:58+24:00",
            "1970-01-01T00:00:00+01:00",
            "2014-éééé",
        ] {
            assert_eq!(text.parse::<TxClock>(), Err(NumberError::BadDate), "{text}");
        }
    }

    #[test]
    fn a_time_defaults_to_midnight_and_utc() {
        for (text, seconds) in [
            ("2027-01-09", 1_799_452_800),
            ("2027-01-09T16:39Z", 1_799_512_740),
            ("2027-01-09 16:39", 1_799_512_740),
            ("2027-01-09T16:39:00", 1_799_512_740),
            ("2027-01-09T17:39 01:00", 1_799_512_740),
            ("2027-01-09 17:39:00 +0100", 1_799_512_740),
            ("2027-01-09 15:39:00 -0100", 1_799_512_740),
        ] {
            assert_eq!(text.parse(), Ok(TxClock(seconds * 1_000_000)), "{text}");
        }
    }

    #[test]
    fn leap_seconds_and_the_first_and_last_dates_are_accepted() {
        for (text, seconds) in [
            ("2016-12-31T23:59:60Z", 1_483_228_799),
            ("1970-01-01T00:00:00.Z", 0),
            ("9999-12-31T23:59:59Z", 253_402_300_799),
        ] {
            assert_eq!(text.parse(), Ok(TxClock(seconds * 1_000_000)), "{text}");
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
