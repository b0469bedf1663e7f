//! Raises alerts about clock skew, and about rows with timestamps in the future.

use crate::peer::gossip::fact;
use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::peer::state::PeerState;
use crate::tasks::runner::{Job, JobResult, Next};
use skein_api::alerts::AlertKind;
use std::collections::BTreeMap;
use std::time::Duration;

/// The interval between checks.
const PERIOD: Duration = Duration::from_secs(1);
/// Stored timestamps may be this far ahead of the clock without raising an alert.
const AHEAD_MICROS: u64 = 30_000_000;

/// The job `compare-clocks`.
#[derive(Default)]
pub(crate) struct CompareClocks {
    /// Whether this peer has announced by gossip that its clock is skewed.
    reported: bool,
}

impl Job for CompareClocks {
    const NAME: &str = "compare-clocks";

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let peer = &cell.peer;
        let (offset, clocks) = peer.clocks.look();
        metrics::gauge!("skein_clock_offset_seconds").set(offset as f64 / 1e6);
        report.progress(format_args!("{} ms from the median of {clocks} clocks", offset / 1000));
        let off = peer.clocks.is_off();
        if std::mem::replace(&mut self.reported, off) != off {
            peer.gossip.publish(fact::CLOCK_OFF, off.then(|| "1".to_owned()));
        }
        let mut wrong = BTreeMap::new();
        if off {
            wrong.insert(peer.me().host.to_string(), describe(offset, clocks));
        }
        for (host, _) in peer.gossip.look().peers.iter().filter(|(_, it)| it.clock_off) {
            let what = "the peer's clock differs from the other peers' clocks by more than a second, so the peer will \
                 not lead any cohort; next: correct the clock";
            wrong.insert(host.to_string(), what.to_owned());
        }
        peer.alerts.set(AlertKind::ClockOff, wrong);
        peer.check_times();
        Ok(Next::Every(PERIOD))
    }
}

/// The text of the alert for a clock that is `offset` microseconds ahead of the median.
fn describe(offset: i64, clocks: usize) -> String {
    let by = length(offset.unsigned_abs());
    let side = if 0 < offset { "ahead of" } else { "behind" };
    let whose = match clocks {
        2 => "the other peer's clock; either may be wrong, and with only two clocks Skein trusts the \
             earlier one"
            .to_owned(),
        _ => format!("the median of the {clocks} known clocks"),
    };
    format!(
        "this machine's clock is {by} {side} {whose}; this peer is using the other peers' time and will \
         not lead any cohort; next: correct the wrong clock, for example with `chronyc makestep`"
    )
}

/// Formats a duration in human-readable units.
fn length(micros: u64) -> String {
    let seconds = (micros + 500_000) / 1_000_000;
    match seconds {
        0..120 => format!("{:.1} s", micros as f64 / 1e6),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

impl PeerState {
    /// Raises an alert if stored timestamps are far in the future.
    fn check_times(&self) {
        let now = self.wall();
        let latest = self.groups.all().into_iter().map(|(_, cohort)| cohort.now().0).max().unwrap_or(0);
        let ahead = latest.saturating_sub(now);
        if ahead <= AHEAD_MICROS {
            return self.alerts.clear(AlertKind::TimesAhead, "rows");
        }
        let detail = format!(
            "the newest stored timestamp is {} ahead of the clock: either a clock was ahead earlier, or \
             this clock is behind; new rows get even later timestamps, and rows with a TTL may have \
             expired early; next: correct the clock if it is wrong, then run `skein rewind --expired`",
            length(ahead)
        );
        self.alerts.raise(AlertKind::TimesAhead, "rows", detail);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lengths_are_told_in_the_unit_that_people_would_use() {
        let reported = [1_500_000, 130_000_000, 7_200_000_000, 31_535_999_999_000].map(length);
        assert_eq!(reported, ["1.5 s", "2 min", "2 h", "365 days"]);
    }
}
