//! The safety check for decommissioning a host: asks cohort leaders whether they would still have a
//! quorum if the host's directory were forgotten.
//!
//! The catalog only counts hosts, and will not forget a host that a cohort needs for its majority
//! ([`Refusal::LastCopies`]). However, a host that returns with an empty directory cannot vote
//! until its data is rebuilt, which may take an hour. Until then, the lost directory still counts
//! as a voter. Only the cohort's leader knows which directories are voters, and which respond.
//!
//! The check also protects a running host that is the only possible relay between two other peers.
//!
//! Unlike `skein drain`, this check ignores target hosts of a move that do not vote yet. A leader
//! promotes them only once they have caught up and a majority of them responds. Counting them
//! would prevent the replacement of two target hosts that have failed together.
//!
//! [`Refusal::LastCopies`]: skein_catalog::Refusal::LastCopies

use crate::peer::reports::{ReportScope, Reports};
use crate::peer::state::PeerState;
use skein_api::status::UNRESPONSIVE_AFTER;
use skein_catalog::{CatalogError, CatalogState};
use skein_model::{HostId, RaftGroupId};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The time within which a cohort that lost its leader elects a new one.
const ELECTED_WITHIN: Duration = Duration::from_secs(3);
/// The interval between checks for a leader.
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// Why a directory is needed.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Needed {
    /// The group has no leader, so it may have no majority without the host.
    NoLeader(RaftGroupId),
    /// The group would lose its majority, because these hosts' lost directories still count as
    /// voters.
    Filling(RaftGroupId, BTreeSet<HostId>),
    /// The group would lose its majority, because this other voter does not respond.
    Unresponsive(RaftGroupId, HostId),
    /// The remaining voters respond, but none of them can reach a majority.
    Partitioned(RaftGroupId),
    /// The group's configuration is joint or uncommitted, so it may still need its old voters.
    Changing(RaftGroupId),
    /// These two peers can reach each other only through the host.
    OnlyRelay([HostId; 2]),
}

impl PeerState {
    /// Checks that no cohort needs the directory of a host.
    ///
    /// # Errors
    ///
    /// [`CatalogError::StillNeeded`] if the directory is still needed.
    pub(crate) async fn check_not_needed(&self, host: HostId, deadline: Instant) -> Result<(), CatalogError> {
        let began = Instant::now();
        let until = deadline.min(began + ELECTED_WITHIN);
        loop {
            // Earlier reports may rest on responses that precede this request. They are not enough
            // to remove a voter that is still running.
            let is_fresh = UNRESPONSIVE_AFTER <= began.elapsed();
            let reports = self.reports(ReportScope::All, deadline).await;
            let state = self.catalog_state();
            let why = match needed(&state, host, &reports) {
                None if is_fresh || !is_live_voter(host, &reports) => return Ok(()),
                None => {
                    tokio::time::sleep_until(began + UNRESPONSIVE_AFTER).await;
                    continue;
                }
                Some(needed) if !matches!(needed, Needed::Filling(..)) && Instant::now() < until => {
                    tokio::time::sleep(LOOK_AGAIN).await;
                    continue;
                }
                Some(Needed::NoLeader(group)) => format!(
                    "{} has no leader that responds, so it may have no majority without this host: \
                     restart the host, or retry when `skein status` shows a leader; if most data \
                     directories are permanently lost, run `skein recover`",
                    state.group_name(group)
                ),
                Some(Needed::Changing(group)) => {
                    format!(
                        "{} is changing its voters, and may need this host: retry shortly",
                        state.group_name(group)
                    )
                }
                Some(Needed::Unresponsive(group, other)) => format!(
                    "{} would have no majority, because host {other} is not responding: restart or \
                     replace that host first",
                    state.group_name(group)
                ),
                Some(Needed::Partitioned(group)) => format!(
                    "{} would have no majority, because its other hosts cannot reach each other: repair \
                     the network first",
                    state.group_name(group)
                ),
                Some(Needed::OnlyRelay([a, b])) => format!(
                    "hosts {a} and {b} can reach each other only through this host: repair the network \
                     between them, or add a peer that reaches both"
                ),
                Some(Needed::Filling(group, lost)) => format!(
                    "{} would have no majority, because the data of {} was lost and has not been rebuilt \
                     yet: start or replace the missing hosts, and wait until `skein status` shows no lag",
                    state.group_name(group),
                    lost.iter().map(|host| format!("host {host}")).collect::<Vec<_>>().join(", ")
                ),
            };
            return Err(CatalogError::StillNeeded { host, why });
        }
    }
}

/// Whether the host votes in any group, and has recently responded to that group's leader.
fn is_live_voter(host: HostId, reports: &Reports) -> bool {
    let mut replicas = reports.led.values().flat_map(|(_, status)| &status.replicas);
    replicas.any(|it| it.host == host && it.votes && it.lag.is_some())
}

/// Returns the reason, if any, that a host's directory is still needed. Covers only the cases that
/// the catalog cannot detect.
fn needed(state: &CatalogState, host: HostId, reports: &Reports) -> Option<Needed> {
    if !state.members.contains_key(&host) {
        return None;
    }
    needed_for_quorum(state, host, reports).or_else(|| needed_as_relay(state, host, reports))
}

/// Any peer may have to forward a request to any other, even if they share no cohort.
fn needed_as_relay(state: &CatalogState, host: HostId, reports: &Reports) -> Option<Needed> {
    let depends_on_host = |ends: &&[HostId; 2]| {
        let reaches_both = |relay: &&HostId| {
            !reports.unresponsive.contains(relay)
                && ends.iter().all(|end| end != *relay && !reports.is_cut(**relay, *end))
        };
        state.members.keys().filter(reaches_both).eq([&host])
    };
    reports.relayed_links.iter().find(depends_on_host).copied().map(Needed::OnlyRelay)
}

fn needed_for_quorum(state: &CatalogState, host: HostId, reports: &Reports) -> Option<Needed> {
    // Skip single-host cohorts, because the catalog itself refuses to forget such a cohort's only
    // host.
    let shared = state.known_groups().filter(|it| it.begun && it.hosts.contains(&host) && 1 < it.hosts.len());
    let own: Vec<RaftGroupId> = shared.map(|it| it.group).chain([RaftGroupId::CATALOG]).collect();
    // The host may be the relay between the voters of any other group.
    let others = reports.led.keys().filter(|group| !own.contains(group));
    own.iter().chain(others).copied().find_map(|group| {
        let Some((_, status)) = reports.led.get(&group) else {
            // No leader has reported on this group, so treat the host as needed if it may be a
            // voter. This also applies to the catalog's group: a missing report does not prove that
            // the catalog is leaderless, so the command to forget the host could still succeed.
            let hosts = state.catalog_hosts();
            let may_vote = group != RaftGroupId::CATALOG || hosts.contains(&host) && 1 < hosts.len();
            return may_vote.then_some(Needed::NoLeader(group));
        };
        let voters = || status.replicas.iter().filter(|replica| replica.votes);
        let (mut responding, mut lost, mut silent) = (Vec::new(), BTreeSet::new(), None);
        for replica in voters().filter(|replica| replica.host != host) {
            if !status.is_intact_voter(replica, &state.members) {
                lost.insert(replica.host);
            } else if replica.lag.is_none() || reports.unresponsive.contains(&replica.host) {
                silent = Some(replica.host);
            } else {
                responding.push(replica.host);
            }
        }
        let quorum = voters().count() / 2 + 1;
        let could_lead =
            |a: &HostId| quorum <= responding.iter().filter(|b| !reports.is_cut(*a, **b)).count();
        let lacks_quorum = responding.len() < quorum;
        match silent {
            _ if !lacks_quorum && !responding.iter().any(could_lead) => Some(Needed::Partitioned(group)),
            _ if !own.contains(&group) => None,
            _ if lacks_quorum && !lost.is_empty() => Some(Needed::Filling(group, lost)),
            Some(other) if lacks_quorum => Some(Needed::Unresponsive(group, other)),
            _ => status.changing.then_some(Needed::Changing(group)),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::wire::LedStatus;
    use skein_api::status::ReplicaStatus;
    use skein_catalog::fixtures::state_of;
    use skein_model::StoreId;

    fn led(group: RaftGroupId, voters: &[(u64, u64)]) -> (RaftGroupId, LedStatus) {
        let replica = |(host, store): &(u64, u64)| ReplicaStatus {
            host: HostId(*host),
            store: StoreId(*store),
            votes: true,
            lag: Some(0),
            copy: None,
        };
        let status = LedStatus {
            group,
            term: 1,
            committed: 1,
            bytes: 0,
            rows: 0,
            replicas: voters.iter().map(replica).collect(),
            import: None,
            changing: false,
            waits_for: None,
        };
        (group, status)
    }

    /// Combines the given cohort reports with a catalog report that does not block forgetting a
    /// host.
    fn leaders<const N: usize>(cohorts: [(RaftGroupId, LedStatus); N]) -> Reports {
        let groups = cohorts.into_iter().chain([led(RaftGroupId::CATALOG, &[(1, 101)])]);
        Reports { led: groups.map(|(group, it)| (group, (HostId(1), it))).collect(), ..Reports::default() }
    }

    #[test]
    fn only_voters_that_respond_count_towards_the_remaining_quorum() {
        let mut state = state_of(&[&[1, 2, 3, 4, 5]]);
        let group = state.cohorts[0].group;
        state.cohorts[0].opened = true;
        let mut reports = leaders([led(group, &[1, 2, 3, 4, 5].map(|host| (host, 100 + host)))]);
        reports.unresponsive.insert(HostId(4));
        assert_eq!(needed(&state, HostId(2), &reports), None);
        // Host 5 responds to this peer, but not to its leader.
        reports.led.get_mut(&group).unwrap().1.replicas[4].lag = None;
        assert_eq!(needed(&state, HostId(2), &reports), Some(Needed::Unresponsive(group, HostId(5))));
        assert_eq!(needed(&state, HostId(5), &reports), None);
    }

    #[test]
    fn a_host_is_needed_while_it_connects_the_other_voters() {
        let mut state = state_of(&[&[1, 2, 3]]);
        let group = state.cohorts[0].group;
        state.cohorts[0].opened = true;
        let mut reports = leaders([led(group, &[(1, 101), (2, 102), (3, 103)])]);
        reports.broken_links.push([HostId(2), HostId(3)]);
        assert_eq!(needed(&state, HostId(1), &reports), Some(Needed::Partitioned(group)));
        assert_eq!(needed(&state, HostId(2), &reports), None);
    }

    #[test]
    fn a_host_is_needed_while_another_cohort_has_a_quorum_only_through_a_relay() {
        let mut state = state_of(&[&[1, 2, 3]]);
        state.members.insert(HostId(4), StoreId(104));
        let group = state.cohorts[0].group;
        let mut reports = leaders([led(group, &[(1, 101), (2, 102), (3, 103)])]);
        reports.broken_links.push([HostId(1), HostId(2)]);
        assert_eq!(needed(&state, HostId(4), &reports), None);
        reports.unresponsive.insert(HostId(3));
        assert_eq!(needed(&state, HostId(4), &reports), Some(Needed::Partitioned(group)));
    }

    #[test]
    fn a_host_is_needed_while_it_is_the_only_relay_between_two_cohorts() {
        let mut state = state_of(&[&[1], &[2]]);
        let (ends, relay) = ([HostId(1), HostId(2)], HostId(3));
        state.members = [1, 2, 3].map(|host| (HostId(host), StoreId(100 + host))).into();
        let mut reports = leaders([]);
        reports.broken_links.push(ends);
        assert_eq!(needed(&state, relay, &reports), None, "host 2 may simply be down");
        reports.relayed_links.push(ends);
        assert_eq!(needed(&state, relay, &reports), Some(Needed::OnlyRelay(ends)));
        state.members.insert(HostId(4), StoreId(104));
        assert_eq!(needed(&state, relay, &reports), None, "host 4 can take over");
        reports.unresponsive.insert(HostId(4));
        assert_eq!(needed(&state, relay, &reports), Some(Needed::OnlyRelay(ends)));
        reports.unresponsive.clear();
        reports.broken_links.push([HostId(4), ends[0]]);
        assert_eq!(needed(&state, relay, &reports), Some(Needed::OnlyRelay(ends)));
    }

    #[test]
    fn a_host_is_needed_while_the_new_directory_of_another_one_has_no_vote() {
        let mut state = state_of(&[&[1, 2, 3]]);
        let group = state.cohorts[0].group;
        state.cohorts[0].opened = true;
        let all = leaders([led(group, &[(1, 101), (2, 102), (3, 103)])]);
        assert_eq!(needed(&state, HostId(2), &all), None);
        // Host 3 now has a different directory, which is not yet a voter in the group.
        state.members.insert(HostId(3), StoreId(203));
        assert_eq!(
            needed(&state, HostId(2), &all),
            Some(Needed::Filling(group, BTreeSet::from([HostId(3)])))
        );
        // Host 3 itself can safely lose that directory again.
        assert_eq!(needed(&state, HostId(3), &all), None);
        // Host 2 is also needed while host 3's replica is being rebuilt in the same directory.
        let mut rebuilt = leaders([led(group, &[(1, 101), (2, 102), (3, 203), (3, 203)])]);
        rebuilt.led.get_mut(&group).unwrap().1.replicas[3].votes = false;
        assert!(needed(&state, HostId(2), &rebuilt).is_some());
        let filled = leaders([led(group, &[(1, 101), (2, 102), (3, 203)])]);
        assert_eq!(needed(&state, HostId(2), &filled), None);
    }

    #[test]
    fn a_host_is_needed_where_nobody_leads() {
        let mut state = state_of(&[&[1, 2, 3], &[1]]);
        let group = state.cohorts[0].group;
        assert_eq!(needed(&state, HostId(2), &leaders([])), None, "it has not begun");
        assert_eq!(
            needed(&state, HostId(2), &Reports::default()),
            Some(Needed::NoLeader(RaftGroupId::CATALOG))
        );
        state.cohorts.iter_mut().for_each(|facts| facts.opened = true);
        assert_eq!(needed(&state, HostId(2), &Reports::default()), Some(Needed::NoLeader(group)));
        assert_eq!(needed(&state, HostId(9), &Reports::default()), None, "the host is unknown");
    }

    #[test]
    fn a_host_is_needed_during_a_joint_configuration() {
        let mut state = state_of(&[&[1, 2, 3]]);
        let group = state.cohorts[0].group;
        state.cohorts[0].opened = true;
        // Both the lost and the rebuilt replica of host 3 are voters.
        let mut joint = leaders([led(group, &[(1, 101), (2, 102), (3, 103), (3, 103)])]);
        joint.led.get_mut(&group).unwrap().1.changing = true;
        assert_eq!(needed(&state, HostId(2), &joint), Some(Needed::Changing(group)));
    }
}
