//! Planning for `skein recover`: forced reconfiguration of Raft groups that cannot recover without
//! risking acknowledged writes. Compare "loss of quorum recovery" in CockroachDB.
//!
//! [`plan`] is a pure function of what the reachable peers report. `docs/internals/consensus.md`
//! describes how a plan is carried out.

use serde::{Deserialize, Serialize};
use skein_api::recovery::{GroupRecovery, PlannedReplica, RecoveryAction, RecoveryPlan, ReplicaCondition};
use skein_model::{HostId, RaftGroupId, TxClock};
use skein_raft::ReplicaSummary;
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_64;

/// A peer's report on one of its replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// Whether the replica's data can be trusted.
    pub condition: ReplicaCondition,
    /// The replica's Raft state, or `None` if the replica cannot be opened.
    pub summary: Option<ReplicaSummary>,
    /// See [`PlannedReplica::ceiling`].
    pub ceiling: Option<TxClock>,
}

/// The reports of all reachable peers. A reachable peer without replicas has an empty entry.
pub type ReplicaReports = BTreeMap<HostId, BTreeMap<RaftGroupId, ReplicaReport>>;

/// An initialised Raft group, according to the surviving catalog.
pub struct ExpectedGroup {
    /// The Raft group.
    pub group: RaftGroupId,
    /// The name shown to the operator.
    pub name: String,
    /// The group's hosts. Empty if the group is no longer in the catalog, but a peer still has a
    /// replica.
    pub hosts: BTreeSet<HostId>,
}

/// Returns the group's replicas that have not yet been discarded and whose committed entries
/// conflict with those on `source`.
pub fn conflicting_with(
    source: HostId,
    group: RaftGroupId,
    reports: &ReplicaReports,
) -> Vec<(HostId, &ReplicaReport)> {
    let committed = |host: &HostId| Some(&reports.get(host)?.get(&group)?.summary.as_ref()?.committed);
    let Some(kept) = committed(&source) else { return Vec::new() };
    let replicas = reports.iter().filter_map(|(host, it)| Some((*host, it.get(&group)?)));
    let conflicts = |(host, report): &(HostId, &ReplicaReport)| {
        report.condition != ReplicaCondition::Discarded
            && committed(host).is_some_and(|it| it.conflicts_with(kept))
    };
    replicas.filter(conflicts).collect()
}

/// Decides what to do with each Raft group, starting with the catalog's. Where replicas conflict,
/// keeps those that agree with the first host in `keep` that has a replica. `members` lists all
/// hosts of the cell.
pub fn plan(
    expected: &[ExpectedGroup],
    members: &BTreeSet<HostId>,
    reports: &ReplicaReports,
    keep: &[HostId],
) -> RecoveryPlan {
    let catalog_conflicts = kept_catalog(reports, keep).is_some();
    let plan_one = |it: &ExpectedGroup| match it.hosts.is_empty() {
        true => plan_former_group(it, reports, keep, catalog_conflicts),
        false => plan_group(it, reports, keep),
    };
    let groups: Vec<GroupRecovery> = expected.iter().filter_map(plan_one).collect();
    let forced = || groups.iter().filter(|it| matches!(it.action, RecoveryAction::Force { .. }));
    let mut excluded: BTreeSet<HostId> = forced().flat_map(|it| &it.unreachable).copied().collect();
    if forced().any(|it| it.group == RaftGroupId::CATALOG) {
        // The recovered catalog may be stale, and rows may since have moved to any member.
        // Therefore exclude all unreachable members, except those that host a cohort with no
        // reachable replica.
        let awaited = groups.iter().filter(|it| it.action == RecoveryAction::NoCopy);
        let awaited: BTreeSet<HostId> = awaited.flat_map(|it| &it.unreachable).copied().collect();
        excluded.extend(members.difference(&awaited).filter(|host| !reports.contains_key(host)));
    }
    let mut plan = RecoveryPlan { id: String::new(), groups, excluded };
    plan.id = format!("{:016x}", xxh3_64(plan.describe(false).as_bytes()));
    plan
}

/// The host whose catalog survives, if another host's catalog is discarded.
pub fn kept_catalog(reports: &ReplicaReports, keep: &[HostId]) -> Option<HostId> {
    match decide(RaftGroupId::CATALOG, &readable_replicas(RaftGroupId::CATALOG, reports), keep)? {
        (RecoveryAction::Force { source }, discarded) if !discarded.is_empty() => Some(source),
        _ => None,
    }
}

/// A replica that can be opened and has entries.
#[derive(Clone, Copy)]
struct ReadableReplica<'a> {
    host: HostId,
    condition: ReplicaCondition,
    summary: &'a ReplicaSummary,
}

impl ReadableReplica<'_> {
    fn conflicts_with(&self, other: &ReadableReplica<'_>) -> bool {
        self.summary.committed.conflicts_with(&other.summary.committed)
    }
}

/// Whether the healthy replicas in `replicas` can elect a leader.
fn can_elect(replicas: &[ReadableReplica<'_>]) -> bool {
    let sound = replicas.iter().filter(|it| it.condition == ReplicaCondition::Sound);
    let sound: Vec<&ReplicaSummary> = sound.map(|it| it.summary).collect();
    sound.iter().any(|it| it.is_electable_by(&sound))
}

fn readable_replicas(group: RaftGroupId, reports: &ReplicaReports) -> Vec<ReadableReplica<'_>> {
    let readable = reports.iter().filter_map(|(host, replicas)| {
        let report = replicas.get(&group)?;
        let summary = report.summary.as_ref().filter(|summary| 0 < summary.last.1)?;
        Some(ReadableReplica { host: *host, condition: report.condition, summary })
    });
    readable.collect()
}

/// Plans one group's recovery. Returns `None` if no operator intervention is needed.
fn plan_group(expected: &ExpectedGroup, reports: &ReplicaReports, keep: &[HostId]) -> Option<GroupRecovery> {
    let (action, discarded) = decide(expected.group, &readable_replicas(expected.group, reports), keep)?;
    Some(planned(expected, reports, action, &discarded))
}

/// Like `plan_group`, for a group that is not in the surviving catalog.
fn plan_former_group(
    expected: &ExpectedGroup,
    reports: &ReplicaReports,
    keep: &[HostId],
    catalog_conflicts: bool,
) -> Option<GroupRecovery> {
    let is_given_up = |it: &ReadableReplica<'_>| {
        it.condition == ReplicaCondition::Diverged
            || catalog_conflicts && it.condition != ReplicaCondition::Discarded
    };
    let readable = readable_replicas(expected.group, reports).into_iter();
    let discarded: BTreeSet<HostId> = readable.filter(is_given_up).map(|it| it.host).collect();
    if discarded.is_empty() {
        None
    } else if catalog_conflicts || keep.iter().any(|host| !discarded.contains(host)) {
        Some(planned(expected, reports, RecoveryAction::Discard, &discarded))
    } else {
        Some(planned(expected, reports, RecoveryAction::Replaced, &BTreeSet::new()))
    }
}

fn planned(
    expected: &ExpectedGroup,
    reports: &ReplicaReports,
    action: RecoveryAction,
    discarded: &BTreeSet<HostId>,
) -> GroupRecovery {
    let group = expected.group;
    let found = || reports.iter().filter_map(|(host, replicas)| Some((*host, replicas.get(&group)?)));
    let readable = readable_replicas(group, reports);
    let members = readable.iter().filter(|it| action == RecoveryAction::Force { source: it.host });
    let hosts = expected.hosts.iter().chain(members.flat_map(|it| &it.summary.hosts));
    let replica = |(host, report): (HostId, &ReplicaReport)| PlannedReplica {
        host,
        condition: report.condition,
        term: report.summary.as_ref().map(|it| it.term),
        entries: report.summary.as_ref().map(|it| it.last.1),
        ceiling: report.ceiling,
        discard: discarded.contains(&host),
    };
    // Every peer has a catalog replica, which is empty on non-members. Omit those replicas from the
    // plan.
    let is_relevant =
        |host: &HostId| expected.hosts.contains(host) || readable.iter().any(|it| it.host == *host);
    GroupRecovery {
        group,
        name: expected.name.clone(),
        action,
        replicas: found().filter(|(host, _)| is_relevant(host)).map(replica).collect(),
        unreachable: hosts.copied().filter(|host| !reports.contains_key(host)).collect(),
    }
}

/// The action for a group, and the hosts whose replicas are discarded.
fn decide(
    group: RaftGroupId,
    readable: &[ReadableReplica<'_>],
    keep: &[HostId],
) -> Option<(RecoveryAction, BTreeSet<HostId>)> {
    use ReplicaCondition::{Damaged, Discarded, Diverged};
    let keep = keep.iter().copied().find(|host| readable.iter().any(|it| it.host == *host));
    // Previously discarded replicas are considered only if the group cannot recover without them.
    let current: Vec<_> = readable.iter().copied().filter(|it| it.condition != Discarded).collect();
    let has_conflict = |replicas: &[ReadableReplica<'_>]| {
        let conflicts = |it: &ReadableReplica<'_>| replicas.iter().any(|other| it.conflicts_with(other));
        replicas.iter().any(|it| it.condition == Diverged || conflicts(it))
    };
    if can_elect(&current) && !has_conflict(&current) {
        return None;
    }
    let mut kept = readable.to_vec();
    let is_conflict = has_conflict(readable);
    if is_conflict {
        let Some(chosen) = readable.iter().find(|it| Some(it.host) == keep) else {
            return Some((RecoveryAction::Undecided, BTreeSet::new()));
        };
        // A diverged replica may be so far behind that comparing lineages reveals no conflict. If
        // either replica is marked as diverged, require proof that the two agree.
        let is_other_side = |it: &ReadableReplica<'_>| {
            let (ours, theirs) = (&chosen.summary.committed, &it.summary.committed);
            let is_diverged = it.condition == Diverged || chosen.condition == Diverged;
            it.conflicts_with(chosen) || is_diverged && !ours.agrees_with(theirs)
        };
        kept.retain(|it| it.host == chosen.host || !is_other_side(it));
        // If the chosen replica's log ends before the histories fork, it is consistent with both
        // branches, but only one branch may be kept.
        if kept.iter().any(|it| kept.iter().any(|other| it.conflicts_with(other))) {
            return Some((RecoveryAction::Undecided, BTreeSet::new()));
        }
    }
    let all_but = |stays: &dyn Fn(&ReadableReplica<'_>) -> bool| {
        readable.iter().filter(|it| !stays(it)).map(|it| it.host).collect::<BTreeSet<_>>()
    };
    let is_kept = |it: &ReadableReplica<'_>| kept.iter().any(|kept| kept.host == it.host);
    // Discarding the diverged replicas is sufficient if the rest can elect a leader. The catalog
    // always needs a forced recovery, because peers may have learned its state from either branch.
    if can_elect(&kept) && group != RaftGroupId::CATALOG && kept.iter().all(|it| it.condition != Diverged) {
        return Some((RecoveryAction::Discard, all_but(&is_kept)));
    }
    let rank = |it: &&ReadableReplica<'_>| {
        let is_usable = it.condition != Damaged || Some(it.host) == keep;
        (is_usable, it.summary.last, std::cmp::Reverse((it.condition, it.host)))
    };
    let Some(source) = kept.iter().max_by_key(rank) else {
        return Some((RecoveryAction::NoCopy, BTreeSet::new()));
    };
    // After a conflict, discard all other replicas, because they could still form a majority
    // without the source. If there is no conflict, they cannot form such a majority, so the source
    // can rebuild them or bring them up to date.
    let stays = |it: &ReadableReplica<'_>| {
        it.host == source.host || !is_conflict && it.summary.last <= source.summary.last
    };
    Some((RecoveryAction::Force { source: source.host }, all_but(&stays)))
}

#[cfg(test)]
mod tests;
