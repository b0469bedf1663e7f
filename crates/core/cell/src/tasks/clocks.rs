//! Raises alerts about clock skew and clock steps, and about rows with timestamps in the future.

use crate::peer::gossip::fact;
use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::peer::state::PeerState;
use crate::tasks::runner::{Job, JobResult, Next};
use skein_api::alerts::AlertKind;
use skein_api::format::clock_offset;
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
        let (offset, clocks) = peer.clocks.look(peer.catalog_state().members.len());
        metrics::gauge!("skein_clock_offset_seconds").set(offset as f64 / 1e6);
        report.progress(format_args!("{} ms from the median of {clocks} clocks", offset / 1000));
        let off = peer.clocks.is_off();
        if std::mem::replace(&mut self.reported, off) != off {
            peer.gossip.publish(fact::CLOCK_OFF, off.then(|| "1".to_owned()));
        }
        let (others_off, others) = {
            let view = peer.gossip.look();
            let off = view.peers.iter().filter(|(_, it)| it.clock_off).map(|(host, _)| *host);
            (Vec::from_iter(off), view.peers.len())
        };
        let has_stepped = off && 1 + others < 2 * (1 + others_off.len());
        peer.clocks.set_outvoted(off && !has_stepped);
        let mut wrong = BTreeMap::new();
        if has_stepped {
            peer.alerts.raise(AlertKind::ClockStepped, "cell", describe_step(offset));
        } else {
            peer.alerts.clear(AlertKind::ClockStepped, "cell");
            let what = "the peer's clock differs from the cell time by more than a second, so the peer will \
                 not lead any cohort; next: correct the clock";
            wrong.extend(others_off.iter().map(|host| (host.to_string(), what.to_owned())));
            wrong.extend(off.then(|| (peer.me().host.to_string(), describe(offset, clocks))));
        }
        peer.alerts.set(AlertKind::ClockOff, wrong);
        peer.check_times();
        Ok(Next::Every(PERIOD))
    }
}

/// The text of the alert for wall clocks that are `offset` microseconds ahead of the cell time.
fn describe_step(offset: i64) -> String {
    format!(
        "the wall clock is {} the cell time, which has not followed its step; TTLs, locks and delays \
         continue by elapsed time; next: correct the clock or, if it is right, run `skein clock accept`",
        clock_offset(offset)
    )
}

/// The text of the alert for a clock that is `offset` microseconds ahead of the median.
fn describe(offset: i64, clocks: usize) -> String {
    let by = clock_offset(offset);
    let whose = match clocks {
        2 => "the other peer's clock; either may be wrong, and with only two clocks Skein trusts the \
             earlier one"
            .to_owned(),
        _ => format!("the median of the {clocks} known clocks"),
    };
    format!(
        "this machine's clock is {by} {whose}; this peer is using the other peers' time and will \
         not lead any cohort; next: correct the wrong clock, for example with `chronyc makestep`"
    )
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
            "the newest stored timestamp is {} the clock: either a clock was ahead earlier, or \
             this clock is behind; new rows get even later timestamps, and rows with a TTL may have \
             expired early; next: correct the clock if it is wrong, then run `skein rewind --expired`",
            clock_offset(i64::try_from(ahead).unwrap_or(i64::MAX))
        );
        self.alerts.raise(AlertKind::TimesAhead, "rows", detail);
    }
}
