//! Time to live (TTL): expiry times, and the rules for setting them on writes.
//!
//! A *fixed* TTL counts from the version's timestamp. A *sliding* TTL is extended by reads. An
//! extension moves the version's deadline and creates no version.

use crate::TxClock;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The TTL of a version. The value is treated as deleted once its [expiry time](Ttl::end) is
/// reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Ttl {
    /// The duration requested by the client, up to [`Ttl::SECONDS_MAX`].
    pub seconds: u32,
    /// Whether reads extend the TTL.
    pub sliding: bool,
    /// An explicit expiry time, or zero if the expiry is derived from the version's timestamp. Set
    /// when the TTL has been extended or inherited from another version.
    pub deadline: TxClock,
}

impl Ttl {
    /// The longest TTL: 68 years.
    pub const SECONDS_MAX: u32 = u32::MAX >> 1;

    /// The value expires this many seconds after it was written.
    pub const fn fixed(seconds: u32) -> Ttl {
        Ttl { seconds, sliding: false, deadline: TxClock::ZERO }
    }

    /// The value expires when it has not been used for this many seconds.
    pub const fn sliding(seconds: u32) -> Ttl {
        Ttl { seconds, sliding: true, deadline: TxClock::ZERO }
    }

    /// The value expires at `deadline`, which must be non-zero.
    pub const fn until(deadline: TxClock) -> Ttl {
        Ttl { seconds: 0, sliding: false, deadline }
    }

    /// Parses `30m`, `1800` (seconds), `30m idle` or `never`. Returns `None` for invalid input.
    pub fn parse(text: &str) -> Option<Option<Ttl>> {
        let (duration, sliding) = match text.split_ascii_whitespace().collect::<Vec<_>>()[..] {
            ["never"] => return Some(None),
            [duration] => (duration, false),
            [duration, "idle"] => (duration, true),
            _ => return None,
        };
        let duration =
            crate::duration::parse_or_seconds(duration).ok().filter(|it| it.subsec_nanos() == 0)?;
        let seconds =
            u32::try_from(duration.as_secs()).ok().filter(|it| (1..=Ttl::SECONDS_MAX).contains(it))?;
        Some(Some(Ttl { sliding, ..Ttl::fixed(seconds) }))
    }

    /// The time from a write or extension until expiry, in microseconds. A sliding TTL gets an
    /// extra 50%, so that reads extend it at most twice per TTL period.
    fn period_micros(self) -> u64 {
        u64::from(self.seconds) * if self.sliding { 1_500_000 } else { 1_000_000 }
    }

    /// When a value that was written at `time` expires.
    pub fn end(self, time: TxClock) -> TxClock {
        match self.deadline {
            TxClock::ZERO => TxClock(time.0.saturating_add(self.period_micros())),
            deadline => deadline,
        }
    }

    /// Returns this TTL without its explicit deadline, so that it is measured from the version's
    /// timestamp.
    pub fn restarted(self) -> Ttl {
        Ttl { deadline: TxClock::ZERO, ..self }
    }

    /// Whether a read at `read_time` must extend the TTL of the version written at `time`.
    pub fn needs_extension(self, time: TxClock, read_time: TxClock) -> bool {
        let left = self.end(time).0.saturating_sub(read_time.0);
        self.sliding && (1..u64::from(self.seconds) * 1_000_000).contains(&left)
    }

    /// The TTL after an extension at `now`.
    pub fn extended(self, now: TxClock) -> Ttl {
        Ttl { deadline: self.restarted().end(now), ..self }
    }

    /// When a read last extended the TTL; zero if none did.
    pub fn extended_at(self) -> TxClock {
        TxClock(if self.sliding { self.deadline.0.saturating_sub(self.period_micros()) } else { 0 })
    }

    /// Encodes the TTL for storage, excluding the deadline. The highest bit holds `sliding`, and
    /// the other bits hold `seconds`.
    pub fn to_bits(self) -> u32 {
        self.seconds | u32::from(self.sliding) << 31
    }

    /// The inverse of [`Ttl::to_bits`].
    pub fn of_bits(bits: u32) -> Ttl {
        Ttl { sliding: Ttl::SECONDS_MAX < bits, ..Ttl::fixed(bits & Ttl::SECONDS_MAX) }
    }
}

/// Formats the TTL in the syntax that [`TtlRule::parse`] accepts.
impl fmt::Display for Ttl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Ttl { seconds, sliding, deadline } = self;
        match (sliding, *deadline) {
            (false, TxClock::ZERO) => write!(f, "{seconds}"),
            (false, _) => write!(f, "until {deadline}"),
            (true, TxClock::ZERO) => write!(f, "{seconds} idle"),
            (true, _) => write!(f, "{seconds} idle until {deadline}"),
        }
    }
}

/// The rule that sets a written value's TTL, from the `Expires-In` header or the `expiresIn` field.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TtlRule {
    /// The TTL for the new value, unless the existing TTL is kept. `None` means no expiry.
    pub ttl: Option<Ttl>,
    /// Whether the new value inherits the expiry of the old one, if the row has a value.
    pub keeps: bool,
}

impl TtlRule {
    /// The accepted forms, for error messages.
    pub const FORMS: &str = "a positive number of seconds, 30m, 30m idle, 30m if-new, keep, never, or until followed by a \
         timestamp in RFC 3339 format or in microseconds";

    /// The earliest accepted deadline (September 2001). A smaller value was probably given in
    /// seconds or milliseconds by mistake, and would expire the row immediately.
    const DEADLINE_MIN: TxClock = TxClock(1_000_000_000_000_000);

    /// Parses a rule. `default` is the table's default TTL, which `keep` uses for a new row.
    /// Returns `None` for invalid input.
    pub fn parse(text: &str, default: Option<Ttl>) -> Option<TtlRule> {
        let mut words: Vec<&str> = text.split_ascii_whitespace().collect();
        if words == ["keep"] {
            return Some(TtlRule { ttl: default, keeps: true });
        }
        let keeps = words.pop_if(|last| *last == "if-new").is_some();
        let deadline = |text: &str| text.parse().ok().filter(|time| TtlRule::DEADLINE_MIN <= *time);
        let ttl = match words[..] {
            ["until", time] => Some(Ttl::until(deadline(time)?)),
            [duration, "idle", "until", time] => {
                Some(Ttl { sliding: true, deadline: deadline(time)?, ..Ttl::parse(duration)?? })
            }
            _ => Ttl::parse(&words.join(" "))?,
        };
        Some(TtlRule { ttl, keeps })
    }

    /// Determines the rule for a write. If `text` is absent, a partial update (`is_partial`) keeps
    /// the existing TTL, and any other write uses the table's `default`.
    pub fn choose(text: Option<&str>, default: Option<Ttl>, is_partial: bool) -> Option<TtlRule> {
        text.map_or(Some(TtlRule { ttl: default, keeps: is_partial }), |text| TtlRule::parse(text, default))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ttl_is_a_duration_that_may_slide() {
        for (text, ttl) in [
            ("1800", Some(Ttl::fixed(1800))),
            ("30m", Some(Ttl::fixed(1800))),
            ("30m idle", Some(Ttl::sliding(1800))),
            ("never", None),
        ] {
            assert_eq!(Ttl::parse(text), Some(ttl), "{text}");
            assert_eq!(ttl.map(|ttl| Ttl::of_bits(ttl.to_bits())), ttl);
        }
        for text in ["", "0", "0s", "-1", "1.5h", "1y", "m", "never idle", "30m busy", "30m idle x", "4000w"]
        {
            assert_eq!(Ttl::parse(text), None, "{text}");
            assert_eq!(TtlRule::parse(text, None), None, "{text}");
        }
    }

    #[test]
    fn a_sliding_ttl_is_extended_once_less_than_its_duration_is_left() {
        let (session, written) = (Ttl::sliding(10), TxClock(1_000_000));
        assert_eq!(session.end(written), TxClock(16_000_000));
        let needs = |now| session.needs_extension(written, TxClock(now));
        assert_eq!([6_000_000, 6_000_001, 15_999_999, 16_000_000].map(needs), [false, true, true, false]);
        let extended = session.extended(TxClock(7_000_000));
        assert_eq!(
            (extended.end(written), extended.extended_at()),
            (TxClock(22_000_000), TxClock(7_000_000))
        );
        assert_eq!(session.extended_at(), TxClock::ZERO);
        assert!(!Ttl::fixed(10).needs_extension(written, TxClock(10_000_000)));
    }

    #[test]
    fn a_rule_can_keep_the_ttl_or_name_a_deadline() {
        let default = Some(Ttl::fixed(7));
        let session = Ttl { deadline: TxClock(1_800_000_000_000_099), ..Ttl::sliding(60) };
        for (text, ttl, keeps) in [
            ("keep", default, true),
            ("1m if-new", Some(Ttl::fixed(60)), true),
            ("never if-new", None, true),
            ("until 2027-01-15T08:00:00Z", Some(Ttl::until(TxClock(1_800_000_000_000_000))), false),
            ("1m idle until 1800000000000099", Some(session), false),
        ] {
            assert_eq!(TtlRule::parse(text, default), Some(TtlRule { ttl, keeps }), "{text}");
            let printed = ttl.map_or("never".to_owned(), |ttl| ttl.to_string());
            assert_eq!(TtlRule::parse(&printed, None), Some(TtlRule { ttl, keeps: false }));
        }
        for text in [
            "if-new",
            "keep if-new",
            "until",
            "until 0",
            "until 1800000000",
            "until 1800000000000",
            "1m until 2027-01-15T08:00:00Z",
            "never idle until 2027-01-15T08:00:00Z",
        ] {
            assert_eq!(TtlRule::parse(text, default), None, "{text}");
        }
    }
}
