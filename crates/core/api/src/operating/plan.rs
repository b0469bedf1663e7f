//! A dry run of an atlas change: the rows and bytes that each cohort would move, and its leader
//! before and after.

use super::reshard;
use super::spread::held_after;
use crate::format::{count, list, size};
use crate::leaders::preferred_leaders;
use crate::status::{CellStatus, CohortStatus, Health, PeerStatus};
use skein_model::{Atlas, Cohort, HostId};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

/// Describes the data that would move if `targets` were applied to a cell with the given status.
pub fn plan(status: &CellStatus, targets: &[BTreeSet<HostId>]) -> String {
    if let Some(change) = &status.resharding {
        let (mut text, then) = reshard::after(status, change, targets);
        text.push_str(&then.map_or(String::new(), |then| plan(&then, targets)));
        return text;
    }
    let mut text = String::new();
    let after = leaders_after(status, targets);
    if status.cohorts.is_empty() {
        let _ = writeln!(text, "first atlas: {}, nothing to move", count(targets.len(), "cohort"));
        for (index, (hosts, leader)) in targets.iter().zip(&after).enumerate() {
            let _ = writeln!(text, "{index:>4}  {}{}", list(hosts), led_by(None, *leader));
        }
        text.push_str(&obstacles(status, targets));
        return text;
    }
    if status.cohorts.len() != targets.len() {
        return reshard::plan(status, targets, &after);
    }
    let mut sum = Sum::default();
    for (index, ((now, target), leader)) in status.cohorts.iter().zip(targets).zip(&after).enumerate() {
        line(&mut text, &mut sum, index, now, target, *leader);
    }
    if text.is_empty() {
        return "nothing to change\n".to_owned();
    }
    let least = if sum.unknown { "at least " } else { "about " };
    let _ = writeln!(
        text,
        "{}, {least}{} and {} rows to send, {} to change",
        if sum.copies == 1 { "1 copy".to_owned() } else { format!("{} copies", sum.copies) },
        size(sum.bytes),
        sum.rows,
        count(sum.leaders, "leader")
    );
    text.push_str(&last_lines(status, targets, &after));
    text
}

/// Whether the user must confirm the change. Confirmation is always required if rows would be
/// copied or deleted, or if hosts are missing.
pub fn needs_consent(status: &CellStatus, targets: &[BTreeSet<HostId>]) -> bool {
    if status.cohorts.is_empty() {
        return !obstacles(status, targets).is_empty();
    }
    let now: Vec<&BTreeSet<HostId>> = match &status.resharding {
        Some(change) if change.cancelled => return true,
        Some(change) => change.to.iter().collect(),
        None => status.cohorts.iter().map(|cohort| &cohort.target).collect(),
    };
    !now.into_iter().eq(targets)
}

/// Builds the plan's closing summary: the leaders, the data on each host, and any problems that
/// would block the change.
pub(super) fn last_lines(
    status: &CellStatus,
    targets: &[BTreeSet<HostId>],
    after: &[Option<HostId>],
) -> String {
    let before: Vec<Option<HostId>> = status.cohorts.iter().map(|cohort| cohort.leader).collect();
    format!(
        "leads now:   {}\nleads after: {}\nholds after: {}\n{}",
        tally(&before),
        tally(after),
        held_after(status, targets),
        obstacles(status, targets)
    )
}

/// Totals over all cohorts.
#[derive(Default)]
struct Sum {
    copies: u64,
    bytes: u64,
    rows: u64,
    leaders: usize,
    /// Whether the size of some cohort is unknown, because its leader did not report it.
    unknown: bool,
}

/// Adds a line for one cohort, if it changes.
fn line(
    text: &mut String,
    sum: &mut Sum,
    index: usize,
    now: &CohortStatus,
    target: &BTreeSet<HostId>,
    leader: Option<HostId>,
) {
    if now.target == *target {
        return;
    }
    if now.origin == *target {
        let _ = writeln!(text, "{index:>4}  back to {}: cancels the move", list(target));
        return;
    }
    let added: BTreeSet<HostId> = target.difference(&now.origin).copied().collect();
    let _ = write!(text, "{index:>4}  {} -> {}", list(&now.origin), list(target));
    if !added.is_empty() {
        let copies = added.len() as u64;
        sum.copies += copies;
        if let (Some(bytes), Some(rows)) = (now.bytes, now.rows) {
            sum.bytes += bytes * copies;
            sum.rows += rows * copies;
            let _ = write!(text, "; about {} and {rows} rows to each of {}", size(bytes), list(&added));
        } else {
            sum.unknown = true;
            let _ = write!(text, "; an unknown amount of data to each of {}", list(&added));
        }
    }
    if now.leader.is_some() && now.leader != leader {
        sum.leaders += 1;
    }
    text.push_str(&led_by(now.leader, leader));
    text.push('\n');
}

/// Describes the current and the future leader of a cohort.
pub(super) fn led_by(before: Option<HostId>, after: Option<HostId>) -> String {
    match (before, after) {
        (Some(before), Some(after)) if before == after => format!("; led by {before} throughout"),
        (Some(before), Some(after)) => format!("; led by {before}, then {after}"),
        (None, Some(after)) => format!("; to be led by {after}"),
        (Some(before), None) => format!("; led by {before}, then by no peer, because none is healthy"),
        (None, None) => String::new(),
    }
}

/// Predicts the leaders after the change, by running the peers' leader balancing algorithm on the
/// current peer health.
pub fn leaders_after(status: &CellStatus, targets: &[BTreeSet<HostId>]) -> Vec<Option<HostId>> {
    let cohorts = targets.iter().map(|hosts| Cohort::Settled { hosts: hosts.clone() }).collect();
    let those = |wanted: fn(&PeerStatus) -> bool| {
        status.peers.iter().filter(|peer| wanted(peer)).map(|peer| peer.host).collect()
    };
    let unfit = those(|peer| peer.draining || peer.health != Health::Healthy);
    preferred_leaders(
        &Atlas { version: status.atlas_version, cohorts },
        &unfit,
        &those(|peer| peer.leads_last),
    )
}

/// The number of cohorts that each host leads.
fn tally(leaders: &[Option<HostId>]) -> String {
    let mut led: BTreeMap<Option<HostId>, usize> = BTreeMap::new();
    for leader in leaders {
        *led.entry(*leader).or_default() += 1;
    }
    let text = led.iter().map(|(host, count)| match host {
        Some(host) => format!("{host} {count}"),
        None => format!("no peer {count}"),
    });
    text.collect::<Vec<_>>().join(", ")
}

/// Lists missing peers that would delay the new atlas or cause it to be rejected, and warns if the
/// number of replicas decreases.
fn obstacles(status: &CellStatus, targets: &[BTreeSet<HostId>]) -> String {
    let mut text = String::new();
    let now = status.cohorts.iter().map(|cohort| cohort.target.len()).min().unwrap_or_default();
    let then = targets.iter().map(BTreeSet::len).min().unwrap_or_default();
    if then < now {
        let _ = writeln!(
            text,
            "warning: {} of each row instead of {now}, so the cell can tolerate {}",
            if then == 1 { "1 copy".to_owned() } else { format!("{then} copies") },
            if then == 1 { "no peer failures".to_owned() } else { count(then / 2, "peer failure") }
        );
    }
    let zones = status.peers.iter().filter_map(|it| Some((it.host, it.domains.first()?.as_str()))).collect();
    for (zone, cohorts) in super::zones_at_risk(&zones, targets) {
        let _ = writeln!(text, "warning: the loss of zone {zone} would stop {}", count(cohorts, "cohort"));
    }
    for wanted in targets.iter().flatten().collect::<BTreeSet<_>>() {
        let _ = match status.peers.iter().find(|peer| peer.host == *wanted) {
            None => writeln!(
                text,
                "{wanted} is unknown: start it with --hail first, and check that `skein status` lists it"
            ),
            Some(peer) if peer.health != Health::Healthy => {
                writeln!(
                    text,
                    "{wanted} is {}: its new replicas must wait until it is healthy",
                    peer.health.name()
                )
            }
            Some(_) => Ok(()),
        };
    }
    text
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use serde_json::json;

    pub const A: &str = "0x0000000000000001";
    pub const B: &str = "0x0000000000000002";
    pub const C: &str = "0x0000000000000003";
    const D: &str = "0x0000000000000004";

    fn peer(host: &str, health: &str, draining: bool) -> serde_json::Value {
        json!({"host": host, "isMe": false, "health": health, "connected": true, "draining": draining,
            "cohorts": 0, "leads": 0})
    }

    pub fn status(cohorts: serde_json::Value) -> CellStatus {
        let peers = [A, B, C, D].map(|host| peer(host, "healthy", false));
        with_peers(cohorts, json!(peers))
    }

    fn with_peers(cohorts: serde_json::Value, peers: serde_json::Value) -> CellStatus {
        serde_json::from_value(json!({
            "cell": "0x1", "host": A, "atlasVersion": 4, "alerts": [], "peers": peers, "cohorts": cohorts,
            "catalog": {"version": 9, "schemaVersion": 1, "term": 1, "members": []}
        }))
        .unwrap()
    }

    pub fn cohort(index: usize, state: &str, origin: &[&str], target: &[&str]) -> serde_json::Value {
        json!({"index": index, "group": index + 1, "state": state, "origin": origin, "target": target,
            "leader": origin[0], "term": 1, "committed": 1, "replicas": [], "bytes": 2048, "rows": 12})
    }

    pub fn targets(of: &[&[u64]]) -> Vec<BTreeSet<HostId>> {
        of.iter().map(|hosts| hosts.iter().map(|host| HostId(*host)).collect()).collect()
    }

    #[test]
    fn a_plan_tells_copies_rows_bytes_and_leaders() {
        let now = status(json!([
            cohort(0, "settled", &[A], &[A]),
            cohort(1, "settled", &[A, B, C], &[A, B, C]),
            cohort(2, "moving", &[A], &[B]),
            cohort(3, "settled", &[D], &[D]),
        ]));
        let text = plan(&now, &targets(&[&[1, 2, 3], &[2, 3, 4], &[1], &[4]]));
        for part in [
            &format!("about 2.0KiB and 12 rows to each of {B}, {C}; led by {A}, then {C}\n"),
            &format!("to each of {D}; led by {A}, then {B}\n"),
            "cancels the move",
            "3 copies, about 6.0KiB and 36 rows to send, 2 leaders to change",
            &format!("leads now:   {A} 3, {D} 1\n"),
            &format!("leads after: {A} 1, {B} 1, {C} 1, {D} 1\n"),
            &format!("holds after: {A} 2 (4.0KiB), {B} 2 (4.0KiB), {C} 2 (4.0KiB), {D} 2 (4.0KiB)\n"),
        ] {
            assert!(text.contains(part), "{part:?} is not in\n{text}");
        }
        assert!(!text.contains("   3  ") && !text.contains("refused"), "{text}");
        assert_eq!(plan(&now, &targets(&[&[1], &[1, 2, 3], &[2], &[4]])), "nothing to change\n");
    }

    #[test]
    fn whoever_drains_is_not_planned_to_lead() {
        let peers = json!([peer(A, "healthy", true), peer(B, "healthy", false), peer(C, "healthy", false)]);
        let now = with_peers(json!([cohort(0, "settled", &[A], &[A])]), peers);
        let text = plan(&now, &targets(&[&[1, 2, 3]]));
        assert!(text.contains(&format!("led by {A}, then {B}")), "{text}");
    }

    #[test]
    fn hosts_that_are_away_are_told_beforehand() {
        let peers = json!([peer(A, "healthy", false), peer(B, "missing", false)]);
        let now = with_peers(json!([cohort(0, "settled", &[A], &[A])]), peers);
        let text = plan(&now, &targets(&[&[1, 2, 3], &[1]]));
        assert!(text.contains(&format!("{B} is missing")), "{text}");
        assert!(text.contains(&format!("{C} is unknown: start it with --hail")), "{text}");
    }

    #[test]
    fn the_first_atlas_moves_nothing_and_tells_who_will_lead() {
        let text = plan(&status(json!([])), &targets(&[&[1]]));
        assert!(text.contains("nothing to move") && text.contains(&format!("to be led by {A}")), "{text}");
    }

    #[test]
    fn fewer_copies_are_warned_of() {
        let now = status(json!([cohort(0, "settled", &[A, B, C], &[A, B, C])]));
        let text = plan(&now, &targets(&[&[1]]));
        assert!(
            text.contains(
                "warning: 1 copy of each row instead of 3, so the cell can tolerate no peer failures"
            ),
            "{text}"
        );
        assert!(!plan(&now, &targets(&[&[2, 3, 4]])).contains("warning"));
    }

    #[test]
    fn nothing_is_asked_where_nothing_moves() {
        let first = status(json!([]));
        assert!(!needs_consent(&first, &targets(&[&[1, 2, 3]])));
        assert!(needs_consent(&first, &targets(&[&[1, 2, 9]])), "9 is not known");
        let now = status(json!([cohort(0, "settled", &[A, B, C], &[A, B, C])]));
        assert!(!needs_consent(&now, &targets(&[&[1, 2, 3]])));
        assert!(needs_consent(&now, &targets(&[&[1]])));
    }

    #[test]
    fn an_unknown_size_makes_the_sum_a_minimum() {
        let mut silent = cohort(0, "settled", &[A], &[A]);
        silent["bytes"] = serde_json::Value::Null;
        let now = status(json!([silent, cohort(1, "settled", &[A], &[A])]));
        let text = plan(&now, &targets(&[&[1, 2, 3], &[1, 2, 3]]));
        assert!(text.contains("an unknown amount"), "{text}");
        assert!(text.contains("4 copies, at least 4.0KiB and 24 rows to send"), "{text}");
    }
}
