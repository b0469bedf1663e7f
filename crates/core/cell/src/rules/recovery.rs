//! The plan of `skein recover`: forced reconfiguration of the Raft groups that cannot recover
//! without a risk to acknowledged writes. Compare "loss of quorum recovery" in CockroachDB.
//!
//! [`plan`] is a pure function of what the reachable peers report. `docs/internals/recovery.md`
//! describes how a plan is carried out.

use serde::{Deserialize, Serialize};
use skein_model::{HostId, RaftGroupId, TxClock};
use skein_raft::ReplicaSummary;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use xxhash_rust::xxh3::xxh3_64;

/// The distance between the greatest reported term and that of a forced membership. It covers the
/// elections that only unreachable replicas know of.
pub(crate) const TERM_GAP: u64 = 1000;

/// The condition of a replica. When a replica is given a second one, the greater one stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReplicaCondition {
    /// It runs, and nothing is known against it.
    Sound,
    /// It lacks entries that it had acknowledged, because it is an older copy or its log is torn.
    RolledBack,
    /// Its data fails a check, or its disk has failed.
    Damaged,
    /// It has committed entries that its group's leader lacks. Only an operator may discard it.
    Diverged,
    /// An operator has given up its data.
    Discarded,
}

impl ReplicaCondition {
    /// The name in reports.
    pub fn name(self) -> &'static str {
        match self {
            ReplicaCondition::Sound => "sound",
            ReplicaCondition::RolledBack => "rolled back",
            ReplicaCondition::Damaged => "damaged",
            ReplicaCondition::Diverged => "diverged",
            ReplicaCondition::Discarded => "discarded",
        }
    }
}

/// A peer's report of one of its replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplicaReport {
    pub(crate) condition: ReplicaCondition,
    /// `None` if the replica cannot be opened.
    pub(crate) summary: Option<ReplicaSummary>,
    /// See [`PlannedReplica::ceiling`].
    pub(crate) ceiling: Option<TxClock>,
}

/// The reports of all reachable peers. A reachable peer without replicas has an empty entry.
pub(crate) type ReplicaReports = BTreeMap<HostId, BTreeMap<RaftGroupId, ReplicaReport>>;

/// A group that has begun, according to the catalog that stays.
pub(crate) struct ExpectedGroup {
    pub(crate) group: RaftGroupId,
    pub(crate) name: String,
    /// Empty if the catalog no longer has the group, but a peer still has a replica.
    pub(crate) hosts: BTreeSet<HostId>,
}

/// What `skein recover` would do. It is the body of `/admin/recovery`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RecoveryPlan {
    /// Identifies the decisions of this plan. Only a plan with the confirmed ID is carried out.
    pub id: String,
    /// The groups that need an operator. Empty if there is nothing to recover.
    pub groups: Vec<GroupRecovery>,
    /// The unreachable hosts whose directories can never rejoin the cell.
    pub excluded: BTreeSet<HostId>,
}

/// The part of a [`RecoveryPlan`] for one cohort, or for the catalog.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupRecovery {
    /// The Raft group.
    pub group: RaftGroupId,
    /// Its name, such as `cohort 3` or `catalog`.
    pub name: String,
    /// What happens to it.
    pub action: RecoveryAction,
    /// Its reachable replicas.
    pub replicas: Vec<PlannedReplica>,
    /// Its hosts that cannot be reached. They may have writes that all others lack.
    pub unreachable: BTreeSet<HostId>,
}

/// What a recovery does with a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum RecoveryAction {
    /// One replica becomes the only member, and then refills the others.
    Force {
        /// The host of that replica.
        source: HostId,
    },
    /// The group keeps its majority, and only diverged replicas are discarded.
    Discard,
    /// The replicas have conflicting writes, and the operator has not said which to keep. A plan
    /// with this action cannot be carried out.
    Undecided,
    /// A resharding has replaced the cohort, so its diverged replicas can only be discarded, and
    /// the operator has not agreed to that. A plan with this action cannot be carried out.
    Replaced,
    /// No reachable peer has a readable replica. The group stays unavailable.
    NoCopy,
}

/// A reachable replica in a [`GroupRecovery`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PlannedReplica {
    /// Its host.
    pub host: HostId,
    /// Its condition.
    pub condition: ReplicaCondition,
    /// The latest term that it knows. `None`, as the next two fields, if it cannot be opened.
    pub term: Option<u64>,
    /// The number of entries that its log has ever had.
    pub entries: Option<u64>,
    /// No write that it has applied has a later timestamp. `None` for the catalog.
    pub ceiling: Option<TxClock>,
    /// Whether it is deleted although it may have acknowledged writes that the others lack.
    pub discard: bool,
}

impl GroupRecovery {
    /// The term in which the source becomes the only member.
    pub(crate) fn forced_term(&self) -> u64 {
        self.replicas.iter().filter_map(|it| it.term).max().unwrap_or(0).saturating_add(TERM_GAP)
    }

    /// The hosts whose replicas are discarded.
    pub fn discarded(&self) -> impl Iterator<Item = HostId> + '_ {
        self.replicas.iter().filter(|it| it.discard).map(|it| it.host)
    }
}

impl RecoveryPlan {
    /// Why the plan cannot be carried out, and what to do, if so.
    pub fn obstacle(&self) -> Option<&'static str> {
        let has_no_copy = |it: &&GroupRecovery| it.action == RecoveryAction::NoCopy;
        let (without_copy, all) = (self.groups.iter().filter(has_no_copy), self.groups.len());
        if self.groups.iter().any(|it| it.action == RecoveryAction::Undecided) {
            Some("replicas have conflicting writes; name the hosts whose data to keep with --keep")
        } else if self.groups.iter().any(|it| it.action == RecoveryAction::Replaced) {
            Some(
                "a resharding has replaced a cohort with conflicting writes, so they cannot be kept; copy \
                 the directory that has them, and name another host with --keep",
            )
        } else if without_copy.clone().any(|it| it.group == RaftGroupId::CATALOG) {
            Some("no reachable peer has a readable catalog; start a peer that has one, or restore a backup")
        } else if 0 < all && without_copy.count() == all {
            Some("no reachable peer has a readable replica; start a peer that has one, or restore a backup")
        } else {
            None
        }
    }

    /// The text for the audit trail. Without `positions`, it has only the decisions.
    pub(crate) fn describe(&self, positions: bool) -> String {
        let mut text = "forced recovery; acknowledged writes may be lost".to_owned();
        for group in &self.groups {
            let _ = match group.action {
                RecoveryAction::Force { source } => write!(text, "\n{} continues from {source}", group.name),
                RecoveryAction::Discard => write!(text, "\n{} is not forced", group.name),
                RecoveryAction::Undecided | RecoveryAction::Replaced => {
                    write!(text, "\n{} has conflicting writes", group.name)
                }
                RecoveryAction::NoCopy => write!(text, "\n{} has no replica", group.name),
            };
            for PlannedReplica { host, entries, ceiling, discard, .. } in &group.replicas {
                if let Some(entries) = entries.filter(|_| positions) {
                    let _ = write!(text, "; {host} had {entries} entries");
                    if let Some(ceiling) = ceiling {
                        let _ = write!(text, " and writes up to {}", skein_backup::moment(*ceiling));
                    }
                }
                if *discard {
                    let _ = write!(text, "; {host} is discarded");
                }
            }
        }
        for host in &self.excluded {
            let _ = write!(text, "\nthe directory of {host} is excluded");
        }
        text
    }
}

/// The replicas of a group that are not discarded, although their committed entries conflict with
/// those on `source`.
pub(crate) fn conflicting_with(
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

/// Decides what to do with each group; the catalog's comes first. Where replicas conflict, those
/// stay that agree with the first host in `keep` that has one. `members` are all hosts of the cell.
pub(crate) fn plan(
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
        // Rows may have moved to any member since the forced catalog was current. Only the hosts of
        // a cohort that has no other copy are still awaited.
        let awaited = groups.iter().filter(|it| it.action == RecoveryAction::NoCopy);
        let awaited: BTreeSet<HostId> = awaited.flat_map(|it| &it.unreachable).copied().collect();
        excluded.extend(members.difference(&awaited).filter(|host| !reports.contains_key(host)));
    }
    let mut plan = RecoveryPlan { id: String::new(), groups, excluded };
    plan.id = format!("{:016x}", xxh3_64(plan.describe(false).as_bytes()));
    plan
}

/// The host whose catalog stays, if that of another host is discarded.
pub(crate) fn kept_catalog(reports: &ReplicaReports, keep: &[HostId]) -> Option<HostId> {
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

/// Whether the sound ones of these replicas can elect a leader.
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

/// `None` if the group needs no operator.
fn plan_group(expected: &ExpectedGroup, reports: &ReplicaReports, keep: &[HostId]) -> Option<GroupRecovery> {
    let (action, discarded) = decide(expected.group, &readable_replicas(expected.group, reports), keep)?;
    Some(planned(expected, reports, action, &discarded))
}

/// The same for a group that the catalog which stays does not have.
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
    // The catalog has an empty replica on every peer.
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
    // Replicas that were discarded before count again only if the group cannot do without them.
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
        // A diverged replica may be too far behind the others for their lineages to show it.
        let is_other_side = |it: &ReadableReplica<'_>| {
            let (ours, theirs) = (&chosen.summary.committed, &it.summary.committed);
            let is_diverged = it.condition == Diverged || chosen.condition == Diverged;
            it.conflicts_with(chosen) || is_diverged && !ours.agrees_with(theirs)
        };
        kept.retain(|it| it.host == chosen.host || !is_other_side(it));
        // A replica that ends before the fork agrees with both sides, which must not both stay.
        if kept.iter().any(|it| kept.iter().any(|other| it.conflicts_with(other))) {
            return Some((RecoveryAction::Undecided, BTreeSet::new()));
        }
    }
    let all_but = |stays: &dyn Fn(&ReadableReplica<'_>) -> bool| {
        readable.iter().filter(|it| !stays(it)).map(|it| it.host).collect::<BTreeSet<_>>()
    };
    let is_kept = |it: &ReadableReplica<'_>| kept.iter().any(|kept| kept.host == it.host);
    // Peers may have learned a state of the catalog from either side, so it is always replaced.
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
    // After a conflict the other replicas could still form a majority without the source. Without
    // one they cannot, and the source rebuilds them or brings them up to date.
    let stays = |it: &ReadableReplica<'_>| {
        it.host == source.host || !is_conflict && it.summary.last <= source.summary.last
    };
    Some((RecoveryAction::Force { source: source.host }, all_but(&stays)))
}

#[cfg(test)]
pub(crate) mod tests;
