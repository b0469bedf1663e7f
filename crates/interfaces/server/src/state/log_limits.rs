//! Rate limiting for repeated log lines. Under overload, thousands of requests per second fail in
//! the same way. A flood of identical lines would bury the first one and waste scarce CPU time.

use crate::http::problem::Kind;
use skein_model::locked;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The minimum interval between log lines of the same kind.
const INTERVAL: Duration = Duration::from_secs(1);

/// A separate rate limit for each problem type.
#[derive(Debug)]
pub(crate) struct ProblemLogLimits {
    /// One rate limiter per problem type, in the order of [`Kind::ALL`].
    limits: [LogLimit; Kind::ALL.len()],
}

/// Limits logging to one line per second.
#[derive(Debug, Default)]
pub(crate) struct LogLimit(Mutex<Option<LastLine>>);

#[derive(Debug, Clone, Copy)]
struct LastLine {
    at: Instant,
    /// The number of lines suppressed since the last line was logged.
    held_back: u64,
}

impl Default for ProblemLogLimits {
    fn default() -> ProblemLogLimits {
        ProblemLogLimits { limits: std::array::from_fn(|_| LogLimit::default()) }
    }
}

impl ProblemLogLimits {
    /// Like [`LogLimit::may_log`], but for one problem type.
    pub(crate) fn may_log(&self, kind: Kind, now: Instant) -> Option<u64> {
        let index = Kind::ALL.iter().position(|other| *other == kind)?;
        self.limits[index].may_log(now)
    }
}

impl LogLimit {
    /// Returns `None` if the line must be suppressed. Otherwise, returns the number of lines
    /// suppressed since a line was last logged.
    pub(crate) fn may_log(&self, now: Instant) -> Option<u64> {
        match &mut *locked(&self.0) {
            Some(last) if now.saturating_duration_since(last.at) < INTERVAL => {
                last.held_back += 1;
                None
            }
            last => last.replace(LastLine { at: now, held_back: 0 }).map(|last| last.held_back).or(Some(0)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_one_kind_is_told_once_a_second_with_its_number_and_hides_no_other_kind() {
        let limits = ProblemLogLimits::default();
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        assert_eq!(limits.may_log(Kind::Overloaded, at(0)), Some(0));
        for millis in 1..=500 {
            assert_eq!(limits.may_log(Kind::Overloaded, at(millis)), None);
        }
        assert_eq!(limits.may_log(Kind::Damaged, at(500)), Some(0));
        assert_eq!(limits.may_log(Kind::Overloaded, at(1_000)), Some(500));
        assert_eq!(limits.may_log(Kind::Overloaded, at(2_500)), Some(0));
    }
}
