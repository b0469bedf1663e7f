//! Computes move progress from cohort leaders' reports.

use crate::rules::wire::LedStatus;
use skein_api::status::{CopyStatus, MoveStatus, ReplicaStatus};
use skein_model::{Cohort, HostId, Slice};

/// The progress of a cohort's move, or `None` if the cohort is settled. `led` is the cohort
/// leader's report, if available.
///
/// The total is the data size multiplied by the number of new hosts. A new host contributes nothing
/// before its copy starts, the rows received so far during the copy, and the full size once it is
/// following the log.
pub(crate) fn of_move(cohort: &Cohort, led: Option<&LedStatus>) -> Option<MoveStatus> {
    if cohort.is_settled() || *cohort == Cohort::Empty {
        return None;
    }
    let waits_for = match (cohort, led) {
        (Cohort::Issuing { .. }, _) => Some("all cohorts to receive the new atlas".to_owned()),
        (_, Some(led)) => led.waits_for.clone(),
        (_, None) => Some("a response from the cohort's leader".to_owned()),
    };
    let Some(led) = led else { return Some(MoveStatus { waits_for, ..MoveStatus::default() }) };
    let copies: Vec<CopyStatus> =
        cohort.target().difference(cohort.origin()).map(|host| copy_status(led, *host)).collect();
    let sum = |of: fn(&CopyStatus) -> u64| copies.iter().map(of).sum::<u64>();
    let under_way = copies.iter().filter(|copy| copy.bytes < copy.bytes_total);
    // The slowest copy determines the remaining time, which is unknown if any copy has not started.
    let left = under_way.map(seconds_left).collect::<Option<Vec<u64>>>();
    Some(MoveStatus {
        bytes: sum(|copy| copy.bytes),
        bytes_total: Some(sum(|copy| copy.bytes_total)),
        rows: sum(|copy| copy.rows),
        rows_total: Some(sum(|copy| copy.rows_total)),
        bytes_per_second: copies.iter().filter_map(|copy| copy.bytes_per_second).reduce(|a, b| a + b),
        seconds_left: left.and_then(|left| left.into_iter().max()),
        waits_for,
    })
}

/// The import progress for one slice. `from` and `to` are the reports from the old and new cohorts'
/// leaders, if available.
///
/// The size is an estimate: the old cohort's size divided by its `count` slices.
pub(crate) fn of_import(
    cohort: &Cohort,
    (slice, count): (Slice, usize),
    from: Option<&LedStatus>,
    to: Option<&LedStatus>,
) -> MoveStatus {
    // A new cohort imports its slices one after the other.
    let import = to.and_then(|to| to.import);
    let this = import.filter(|import| import.slice == slice);
    let waits_for = match (cohort, to) {
        (Cohort::Issuing { .. }, _) => Some("all old and new cohorts to receive the new atlas".to_owned()),
        (_, None) => Some("a response from the new cohort's leader".to_owned()),
        (Cohort::Returning { .. }, Some(_)) => Some("the new cohorts to confirm the cancellation".to_owned()),
        (_, Some(_)) if import.is_some() && this.is_none() => {
            Some("another import to finish: a new cohort imports one slice at a time".to_owned())
        }
        (_, Some(to)) => to.waits_for.clone(),
    };
    let share = |all: u64| all / count.max(1) as u64;
    let (rows, bytes) = this.map_or((0, 0), |import| (import.rows, import.bytes));
    let bytes_total = from.map(|from| share(from.bytes).max(bytes));
    let bytes_per_second = this.and_then(|import| import.bytes_per_second);
    let copy = CopyStatus {
        bytes,
        bytes_total: bytes_total.unwrap_or(0),
        bytes_per_second,
        ..CopyStatus::default()
    };
    MoveStatus {
        bytes,
        bytes_total,
        rows,
        rows_total: from.map(|from| share(from.rows).max(rows)),
        bytes_per_second,
        // The estimate assumes that the copy continues and that the slice does not grow.
        seconds_left: seconds_left(&copy).filter(|_| waits_for.is_none()),
        waits_for,
    }
}

/// The progress of one new host.
fn copy_status(led: &LedStatus, host: HostId) -> CopyStatus {
    let none = CopyStatus { bytes_total: led.bytes, rows_total: led.rows, ..CopyStatus::default() };
    let Some(replica) = led.replicas.iter().find(|replica| replica.host == host) else { return none };
    match replica.copy {
        // The totals are estimates, whereas the amounts received are exact.
        Some(copy) => CopyStatus {
            bytes_total: copy.bytes_total.max(copy.bytes),
            rows_total: copy.rows_total.max(copy.rows),
            ..copy
        },
        None if follows(replica, led) => CopyStatus { bytes: led.bytes, rows: led.rows, ..none },
        None => none,
    }
}

/// Whether a replica has any log entries, which means that it has received its copy or does not
/// need one.
fn follows(replica: &ReplicaStatus, led: &LedStatus) -> bool {
    replica.votes || replica.lag.is_some_and(|lag| lag < led.committed)
}

/// The remaining time, or `None` if the copy has no measured rate or has reached its estimated
/// size. Rows are compressed on disk, so a copy may exceed the estimate long before it ends.
fn seconds_left(copy: &CopyStatus) -> Option<u64> {
    let pace = copy.bytes_per_second.filter(|pace| 0 < *pace)?;
    (copy.bytes < copy.bytes_total).then(|| (copy.bytes_total - copy.bytes).div_ceil(pace))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::wire::ImportStatus;
    use skein_model::{RaftGroupId, StoreId};
    use std::collections::BTreeSet;

    fn hosts(hosts: &[u64]) -> BTreeSet<HostId> {
        hosts.iter().map(|host| HostId(*host)).collect()
    }

    fn replica(host: u64, votes: bool, lag: Option<u64>, copy: Option<CopyStatus>) -> ReplicaStatus {
        ReplicaStatus { host: HostId(host), store: StoreId(host), votes, lag, copy }
    }

    fn led(replicas: Vec<ReplicaStatus>) -> LedStatus {
        LedStatus {
            group: RaftGroupId(1),
            term: 1,
            committed: 500,
            bytes: 1000,
            rows: 10,
            replicas,
            import: None,
            changing: false,
            waits_for: Some("0x2 to catch up".into()),
        }
    }

    fn copy(bytes: u64, rows: u64, pace: Option<u64>) -> Option<CopyStatus> {
        Some(CopyStatus { bytes, bytes_total: 1200, rows, rows_total: 10, bytes_per_second: pace })
    }

    fn growing() -> Cohort {
        Cohort::Moving { origin: hosts(&[1]), target: hosts(&[1, 2, 3]) }
    }

    #[test]
    fn a_settled_cohort_has_no_progress() {
        assert_eq!(of_move(&Cohort::Settled { hosts: hosts(&[1]) }, Some(&led(vec![]))), None);
        assert_eq!(of_move(&Cohort::Empty, None), None);
    }

    #[test]
    fn before_anything_is_copied_all_of_it_is_to_be_copied_to_each_new_host() {
        let issuing = Cohort::Issuing { origin: hosts(&[1]), target: hosts(&[1, 2, 3]) };
        let status = of_move(&issuing, Some(&led(vec![replica(1, true, Some(0), None)]))).unwrap();
        assert_eq!(
            (status.bytes, status.bytes_total, status.rows, status.rows_total),
            (0, Some(2000), 0, Some(20))
        );
        assert!(status.waits_for.unwrap().contains("receive the new atlas"));
        // A replica that was added but has no log entries yet does not count towards the progress.
        let added = led(vec![replica(2, false, Some(500), None), replica(3, false, None, None)]);
        let status = of_move(&growing(), Some(&added)).unwrap();
        assert_eq!((status.bytes, status.rows, status.seconds_left), (0, 0, None));
    }

    #[test]
    fn copies_add_up_and_the_slowest_tells_how_long_it_takes() {
        let both = led(vec![
            replica(1, true, Some(0), None),
            replica(2, false, None, copy(200, 1, Some(100))),
            replica(3, false, None, copy(700, 6, Some(10))),
        ]);
        let status = of_move(&growing(), Some(&both)).unwrap();
        assert_eq!((status.bytes, status.bytes_total), (900, Some(2400)));
        assert_eq!((status.rows, status.rows_total), (7, Some(20)));
        assert_eq!((status.bytes_per_second, status.seconds_left), (Some(110), Some(50)));
        assert_eq!(status.waits_for.as_deref(), Some("0x2 to catch up"));
    }

    #[test]
    fn a_copy_whose_pace_is_not_known_leaves_the_end_unknown() {
        let one = led(vec![
            replica(2, false, None, copy(200, 1, Some(100))),
            replica(3, false, None, copy(700, 6, None)),
        ]);
        let status = of_move(&growing(), Some(&one)).unwrap();
        assert_eq!((status.bytes_per_second, status.seconds_left), (Some(100), None));
        let stalled = led(vec![replica(2, false, None, copy(200, 1, Some(0))), replica(3, true, None, None)]);
        assert_eq!(of_move(&growing(), Some(&stalled)).unwrap().seconds_left, None);
    }

    #[test]
    fn whoever_follows_the_log_has_its_copy_and_an_estimate_is_never_below_what_arrived() {
        let late =
            led(vec![replica(2, false, Some(20), None), replica(3, false, None, copy(5000, 99, Some(100)))]);
        let status = of_move(&growing(), Some(&late)).unwrap();
        assert_eq!((status.bytes, status.bytes_total), (6000, Some(6000)));
        assert_eq!((status.rows, status.rows_total), (109, Some(109)));
    }

    #[test]
    fn without_the_leaders_word_the_amounts_are_not_known() {
        let status = of_move(&growing(), None).unwrap();
        assert_eq!((status.bytes_total, status.rows_total, status.seconds_left), (None, None, None));
        assert!(status.waits_for.unwrap().contains("leader"));
    }

    #[test]
    fn of_parts_that_one_cohort_takes_only_the_present_one_grows() {
        let moving = Cohort::Moving { origin: hosts(&[1]), target: hosts(&[2]) };
        let [first, second] = [0, 1].map(|number| Slice::new(number, 2).unwrap());
        let import = ImportStatus { slice: first, rows: 2, bytes: 100, bytes_per_second: Some(50) };
        let to = LedStatus { import: Some(import), waits_for: None, ..led(vec![]) };
        let status = of_import(&moving, (first, 2), Some(&led(vec![])), Some(&to));
        assert_eq!(
            (status.bytes, status.bytes_total, status.rows, status.rows_total),
            (100, Some(500), 2, Some(5))
        );
        assert_eq!(
            (status.bytes_per_second, status.seconds_left, status.waits_for),
            (Some(50), Some(8), None)
        );
        let status = of_import(&moving, (second, 2), Some(&led(vec![])), Some(&to));
        assert_eq!((status.bytes, status.rows, status.seconds_left), (0, 0, None));
        assert!(status.waits_for.unwrap().contains("another import to finish"));
        let status = of_import(&moving, (second, 2), None, None);
        assert_eq!((status.bytes_total, status.rows_total), (None, None));
        assert!(status.waits_for.unwrap().contains("leader"));
    }

    #[test]
    fn an_import_that_exceeds_its_estimated_size_has_no_estimated_time() {
        let moving = Cohort::Moving { origin: hosts(&[1]), target: hosts(&[2]) };
        let import = ImportStatus { slice: Slice::ALL, rows: 2, bytes: 1500, bytes_per_second: Some(50) };
        let to = LedStatus { import: Some(import), ..led(vec![]) };
        assert_eq!(of_import(&moving, (Slice::ALL, 1), Some(&led(vec![])), Some(&to)).seconds_left, None);
    }

    #[test]
    fn a_move_that_only_takes_hosts_away_has_nothing_to_copy() {
        let shrinking = Cohort::Moving { origin: hosts(&[1, 2, 3]), target: hosts(&[1]) };
        let status = of_move(&shrinking, Some(&led(vec![]))).unwrap();
        assert_eq!((status.bytes, status.bytes_total, status.rows_total), (0, Some(0), Some(0)));
    }
}
