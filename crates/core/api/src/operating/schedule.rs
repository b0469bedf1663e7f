//! The schedule for automatic rebalancing of the atlas, and when a run is due.

use super::PlanError;
use super::balance::{MoveLimit, peers_of};
use crate::status::CellStatus;
use serde::{Deserialize, Serialize};
use skein_model::schedule::TimeOfDay;
use skein_model::{HostId, TxClock};

/// One second in microseconds, the unit of timestamps.
const SECOND: u64 = 1_000_000;
/// A run that is overdue by more than this is skipped, because the off-peak hours may be over.
const LATE_MAX: u64 = 3600 * SECOND;

/// When and how a cell balances its atlas.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BalanceSchedule {
    /// The time of each day's run.
    pub at: TimeOfDay,
    /// The maximum amount of data that a run copies.
    pub move_max: MoveLimit,
    /// The peers, in `--spread` syntax.
    pub spread: Vec<String>,
}

impl BalanceSchedule {
    /// Checks that the peers in the schedule belong to this cell.
    pub fn check(&self, status: &CellStatus) -> Result<(), PlanError> {
        peers_of(status, &self.spread).map(drop)
    }
}

/// A scheduled rebalancing run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BalanceRun {
    /// The start time, in microseconds since 1970.
    pub time: u64,
    /// The peer that performed the run.
    pub host: HostId,
    /// A summary of the run, or the reason that it made no changes.
    pub outcome: String,
}

/// A cell's persistent rebalancing state.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Balancing {
    /// The schedule, or `None` if automatic rebalancing is disabled.
    pub schedule: Option<BalanceSchedule>,
    /// When the next run is due, in microseconds since 1970.
    pub next: Option<u64>,
    /// The last run.
    pub last: Option<BalanceRun>,
}

impl Balancing {
    /// Replaces the schedule.
    pub fn reschedule(&mut self, schedule: Option<BalanceSchedule>, now: TxClock) {
        self.next = schedule.as_ref().map(|schedule| schedule.at.after(now));
        self.schedule = schedule;
    }

    /// Assigns the due run to a peer, and returns the schedule or the reason for skipping the run.
    /// `None` if no run is due.
    pub fn take_turn(&mut self, host: HostId, now: TxClock) -> Option<Result<BalanceSchedule, PlanError>> {
        let (schedule, late) = (self.schedule.clone()?, now.0.checked_sub(self.next?)?);
        self.next = Some(schedule.at.after(now));
        let outcome = "started, but no outcome has been recorded".to_owned();
        self.last = Some(BalanceRun { time: now.0, host, outcome });
        let missed = || {
            let because = format!("the cell was not available at {} or in the hour after it", schedule.at);
            PlanError::new(because, "run `skein atlas balance` to rebalance now")
        };
        Some(if late <= LATE_MAX { Ok(schedule) } else { Err(missed()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 86_400 * SECOND;

    #[test]
    fn times_of_day_read_as_written() {
        for text in ["00:00", "03:07", "23:59:59"] {
            assert_eq!(text.parse::<TimeOfDay>().unwrap().to_string(), text);
        }
        assert!(
            ["3", "24:00", "03:60", "03:00:60", "3am", ""].iter().all(|it| it.parse::<TimeOfDay>().is_err())
        );
    }

    #[test]
    fn a_run_is_claimed_once_a_day_and_left_out_if_it_is_late() {
        let at = |day: u64, hour: u64| TxClock(day * DAY + hour * 3600 * SECOND);
        let schedule: BalanceSchedule =
            serde_json::from_str(r#"{"at":"03:00","moveMax":"5%","spread":["all"]}"#).unwrap();
        let mut balancing = Balancing::default();
        balancing.reschedule(Some(schedule.clone()), at(9, 12));
        assert_eq!(balancing.take_turn(HostId(1), at(10, 2)), None);
        assert_eq!(balancing.take_turn(HostId(1), at(10, 3)), Some(Ok(schedule.clone())));
        assert_eq!(balancing.take_turn(HostId(2), at(10, 3)), None);
        assert!(matches!(balancing.take_turn(HostId(2), at(13, 12)), Some(Err(_))));
        assert_eq!(balancing.take_turn(HostId(2), at(14, 4)), Some(Ok(schedule)));
        balancing.reschedule(None, at(14, 5));
        assert_eq!(balancing.take_turn(HostId(1), at(15, 3)), None);
        assert_eq!(balancing.last.unwrap().host, HostId(2));
    }
}
