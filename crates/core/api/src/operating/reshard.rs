//! Describes a resharding to users: what it would move, its progress, and whether it can be
//! cancelled.

use super::PlanError;
use super::plan::{last_lines, led_by};
use crate::format::{count, list, size};
use crate::status::{CellStatus, CohortState, CohortStatus, ReshardStatus};
use skein_model::HostId;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

/// The maximum number of old cohorts to list individually. Above this, only a count is shown.
const NAMED_MAX: usize = 8;

/// The hosts of each cohort in the target atlas.
type Targets = [BTreeSet<HostId>];

/// An atlas to apply, and the message to print afterwards.
type Remedy = (Vec<BTreeSet<HostId>>, String);

/// Formats a change in the cohort count, for example `1 cohort becomes 4`.
fn becomes(from: usize, to: usize) -> String {
    format!("{} {} {to}", count(from, "cohort"), if from == 1 { "becomes" } else { "become" })
}

/// The progress of a resharding, in one line.
pub fn progress(change: &ReshardStatus) -> String {
    let ReshardStatus { from, to, slices, moved, cancelled } = change;
    let far = match cancelled {
        true => "cancelled, waiting for all hosts to confirm".to_owned(),
        false => format!("{moved} of {} moved", count(*slices as usize, "slice")),
    };
    format!("{}: {far}", becomes(from.len(), to.len()))
}

/// Returns the atlas that cancels a resharding, and the message to print after applying it. Returns
/// `None` if the resharding has already been cancelled.
///
/// # Errors
///
/// Fails if some slices are already active in new cohorts.
pub(super) fn cancel(change: &ReshardStatus, next: Option<u32>) -> Result<Option<Remedy>, PlanError> {
    let ReshardStatus { from, to, slices, moved, cancelled } = change;
    if *moved == 0 {
        let said =
            format!("cancelled: back to {}; all rows stay where they are", count(from.len(), "cohort"));
        return Ok((!cancelled || next.is_some()).then(|| (from.clone(), said)));
    }
    if let Some(next) = next {
        let next = count(next as usize, "cohort");
        let said = format!(
            "cancelled the next change, to {next}; the current one continues: {}",
            becomes(from.len(), to.len())
        );
        return Ok(Some((to.clone(), said)));
    }
    Err(PlanError::new(
        format!("the new cohorts already accept writes for {moved} of {}", count(*slices as usize, "slice")),
        format!(
            "wait until the change is complete (see `skein atlas watch`), then apply an atlas with {}",
            count(from.len(), "cohort")
        ),
    ))
}

/// Describes what applying these targets does to the current resharding. Also returns the status as
/// it will be after that resharding, or `None` if nothing else would change.
pub(super) fn after(
    status: &CellStatus,
    change: &ReshardStatus,
    targets: &Targets,
) -> (String, Option<CellStatus>) {
    let (from, to) = (&change.from, &change.to);
    let now = becomes(from.len(), to.len());
    if to == targets && !change.cancelled {
        return (format!("nothing to change: {now} already\n"), None);
    }
    let (said, cohorts) = match change.moved {
        0 if from == targets => {
            return (
                format!("{now}: this change will be cancelled, and all rows stay where they are\n"),
                None,
            );
        }
        0 => (format!("{now}: this change will be cancelled first\n"), from),
        _ => (format!("{now}: this change will be completed first\n"), to),
    };
    if cohorts == targets {
        return (said, None);
    }
    let cohort = |(index, hosts): (usize, &BTreeSet<HostId>)| {
        let parts = || status.cohorts.iter().skip(index).step_by(cohorts.len());
        let sum = |of: fn(&CohortStatus) -> Option<u64>| parts().map(of).sum::<Option<u64>>();
        let part = parts().next().unwrap_or(&status.cohorts[0]);
        CohortStatus {
            index,
            state: CohortState::Settled,
            leader: part.leader.filter(|leader| hosts.contains(leader)),
            origin: hosts.clone(),
            target: hosts.clone(),
            bytes: sum(|part| part.bytes),
            rows: sum(|part| part.rows),
            moving: None,
            ..part.clone()
        }
    };
    let cohorts = cohorts.iter().enumerate().map(cohort).collect();
    (said, Some(CellStatus { cohorts, resharding: None, ..status.clone() }))
}

/// Describes the data that would move when resharding to `targets`. `leaders` holds the predicted
/// leaders of the new cohorts.
pub(super) fn plan(status: &CellStatus, targets: &Targets, leaders: &[Option<HostId>]) -> String {
    let (old, new) = (status.cohorts.len(), targets.len());
    let parts = old.max(new);
    let mut text = String::new();
    if status.cohorts.iter().any(|cohort| cohort.state != CohortState::Settled) {
        text.push_str("the current moves will be cancelled first\n");
    }
    let _ = writeln!(text, "{}: each row is copied to every host of its new cohort", becomes(old, new));
    let (mut bytes_all, mut rows_all, mut unknown) = (0, 0, false);
    let mut arriving: BTreeMap<HostId, u64> = BTreeMap::new();
    for (index, (hosts, leader)) in targets.iter().zip(leaders).enumerate() {
        let from: BTreeSet<usize> = (index..parts).step_by(new).map(|part| part % old).collect();
        // An old cohort's rows are distributed evenly over its slices.
        let share = |of: fn(&CohortStatus) -> Option<u64>| {
            let each = from.iter().map(|at| of(&status.cohorts[*at]));
            each.sum::<Option<u64>>().map(|sum| sum * old as u64 / parts as u64)
        };
        let amount = match (share(|cohort| cohort.bytes), share(|cohort| cohort.rows)) {
            (Some(bytes), Some(rows)) => {
                bytes_all += bytes * hosts.len() as u64;
                rows_all += rows * hosts.len() as u64;
                hosts.iter().for_each(|host| *arriving.entry(*host).or_default() += bytes);
                format!("about {} and {rows} rows", size(bytes))
            }
            _ => {
                unknown = true;
                "an unknown amount".to_owned()
            }
        };
        let names = match from.len() {
            1 => format!("cohort {}", from.first().copied().unwrap_or_default()),
            2..=NAMED_MAX => {
                format!("cohorts {}", from.iter().map(usize::to_string).collect::<Vec<_>>().join(", "))
            }
            many => format!("{many} cohorts"),
        };
        let _ = writeln!(
            text,
            "{index:>4}  new on {}; {amount} from {names}{}",
            list(hosts),
            led_by(None, *leader)
        );
    }
    let _ = writeln!(
        text,
        "{} {} and {rows_all} rows to write, across all replicas; the old copies are deleted when the new \
         ones are complete",
        if unknown { "at least" } else { "about" },
        size(bytes_all)
    );
    text.push_str(&last_lines(status, targets, leaders));
    for peer in &status.peers {
        if let (Some(free), Some(bytes)) = (peer.disk_free_bytes, arriving.get(&peer.host))
            && free < *bytes
        {
            let _ = writeln!(
                text,
                "{} has {} free, but will receive about {} before old copies are deleted: free some \
                 space first",
                peer.host,
                size(free),
                size(*bytes)
            );
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operating::plan::plan;
    use crate::operating::plan::tests::{A, B, C, cohort, status, targets};
    use serde_json::json;

    fn change(from: &[&[&str]], to: &[&[&str]], moved: u32) -> ReshardStatus {
        let sets = |cohorts: &[&[&str]]| {
            let set = |hosts: &&[&str]| hosts.iter().map(|host| host.parse().unwrap()).collect();
            cohorts.iter().map(set).collect()
        };
        let slices = from.len().max(to.len()) as u32;
        ReshardStatus { from: sets(from), to: sets(to), slices, moved, cancelled: false }
    }

    #[test]
    fn a_split_tells_what_each_new_cohort_gets_and_from_where() {
        let mut now = status(json!([cohort(0, "settled", &[A, B, C], &[A, B, C])]));
        now.peers[1].disk_free_bytes = Some(1000);
        let text = plan(&now, &targets(&[&[1, 2, 3], &[1, 2, 3]]));
        for part in [
            "1 cohort becomes 2: each row is copied to every host",
            &format!("   1  new on {A}, {B}, {C}; about 1.0KiB and 6 rows from cohort 0; to be led by "),
            "about 6.0KiB and 36 rows to write, across all replicas",
            &format!("{B} has 1000B free, but will receive about 2.0KiB"),
            "leads after: ",
        ] {
            assert!(text.contains(part), "{part:?} is not in\n{text}");
        }
        assert!(!text.contains("refused") && !text.contains(&format!("{A} has")), "{text}");
    }

    #[test]
    fn a_merge_tells_all_that_come_together() {
        let four = (0..4).map(|index| cohort(index, "settled", &[A], &[A])).collect::<Vec<_>>();
        let text = plan(&status(json!(four)), &targets(&[&[1], &[2]]));
        assert!(text.contains("4 cohorts become 2"), "{text}");
        assert!(
            text.contains(&format!("1  new on {B}; about 4.0KiB and 24 rows from cohorts 1, 3")),
            "{text}"
        );
    }

    #[test]
    fn while_the_number_changes_a_plan_begins_from_where_that_ends() {
        let parts = json!([cohort(0, "moving", &[A], &[B]), cohort(1, "moving", &[A], &[B])]);
        let with = |moved| {
            let resharding = Some(change(&[&[A]], &[&[B], &[B]], moved));
            CellStatus { resharding, ..status(parts.clone()) }
        };
        let text = plan(&with(0), &targets(&[&[1]]));
        assert!(text.contains("cancelled, and all rows stay"), "{text}");
        let text = plan(&with(0), &targets(&[&[2], &[2]]));
        assert!(text.contains("nothing to change"), "{text}");
        // The status lists two slices, but the plan must count them as the single cohort that they
        // belong to.
        let text = plan(&with(0), &targets(&[&[1], &[1], &[1], &[1]]));
        assert!(text.contains("cancelled first\n1 cohort becomes 4"), "{text}");
        assert!(text.contains("about 1.0KiB and 6 rows from cohort 0"), "{text}");
        let text = plan(&with(1), &targets(&[&[1]]));
        assert!(text.contains("completed first\n2 cohorts become 1"), "{text}");
        // A target with the same cohort count but different hosts is planned as a move, not a
        // resharding.
        let text = plan(&with(1), &targets(&[&[2], &[3]]));
        assert!(text.contains(&format!("   1  {B} -> {C}; about 2.0KiB and 12 rows")), "{text}");
    }

    #[test]
    fn a_change_is_cancelled_until_rows_are_with_new_cohorts() {
        let (atlas, said) = cancel(&change(&[&[A]], &[&[B], &[B]], 0), None).unwrap().unwrap();
        assert_eq!(atlas, targets(&[&[1]]));
        assert!(said.contains("back to 1 cohort"), "{said}");
        let off = ReshardStatus { cancelled: true, ..change(&[&[A]], &[&[B], &[B]], 0) };
        assert_eq!(cancel(&off, None).unwrap(), None);
        assert_eq!(cancel(&off, Some(4)).unwrap().unwrap().0, targets(&[&[1]]));
        let refused = cancel(&change(&[&[A]], &[&[B], &[B]], 1), None).unwrap_err().to_string();
        assert!(refused.contains("1 of 2 slices") && refused.contains("an atlas with 1 cohort"), "{refused}");
        let (atlas, said) = cancel(&change(&[&[A]], &[&[B], &[B]], 1), Some(4)).unwrap().unwrap();
        assert_eq!(atlas, targets(&[&[2], &[2]]));
        assert!(said.contains("the next change, to 4 cohorts"), "{said}");
    }

    #[test]
    fn progress_is_told_in_a_line() {
        let mut four = change(&[&[A], &[A], &[A], &[A]], &[&[B]], 3);
        assert_eq!(progress(&four), "4 cohorts become 1: 3 of 4 slices moved");
        four.cancelled = true;
        assert!(progress(&four).contains("cancelled"));
    }
}
