//! Uses peer reports to decide when a moving cohort advances to its next state. Runs on the catalog
//! leader.
//!
//! This module performs no I/O. [`Observed`] collects the reports, and never replaces a report with
//! an older one. [`next_command`] compares the reports with the catalog. Each step in the resulting
//! command records the cohort state on which it was based, so if an administrator changes the atlas
//! concurrently, only the affected steps are ignored. A new leader can start without observations,
//! because peers resend their reports until the catalog reflects them.

use crate::command::ReshardStep;
use crate::state::resharding::{ReshardPhase, Resharding};
use crate::state::{decide, kept_by};
use crate::{CatalogState, Command, Step, StepFrom};
use serde::{Deserialize, Serialize};
use skein_model::{Cohort, HostId, RaftGroupId, StoreId};
use skein_raft::{Reconcile, ReplicaAddr};
use std::collections::{BTreeMap, BTreeSet};

/// A cohort leader's report on its Raft group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The group.
    pub group: RaftGroupId,
    /// The term in which the sender is the leader.
    pub term: u64,
    /// The catalog version that the sender was using *before* it read the membership.
    pub catalog: u64,
    /// The voters, if the membership is committed, not joint, and has no learners.
    pub settled_at: Option<BTreeMap<HostId, StoreId>>,
    /// For a cohort created by resharding, the slices that it has taken over.
    pub opened: Vec<u32>,
    /// For a cohort created by resharding, the version of the cancellation that stopped its import.
    pub dropped: Option<u64>,
}

impl Report {
    /// Creates a report for a group with exactly these voters.
    pub fn of(group: RaftGroupId, term: u64, catalog: u64, voters: Option<&BTreeSet<ReplicaAddr>>) -> Report {
        let settled_at = voters.map(|voters| voters.iter().map(|r| (r.host, r.store)).collect());
        Report { group, term, catalog, settled_at, opened: Vec::new(), dropped: None }
    }
}

/// What the catalog's leader knows from reports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observed {
    seen: BTreeMap<HostId, u64>,
    reports: BTreeMap<RaftGroupId, Report>,
}

impl Observed {
    /// Records that a host uses this catalog version.
    pub fn saw(&mut self, host: HostId, version: u64) {
        let seen = self.seen.entry(host).or_default();
        *seen = version.max(*seen);
    }

    /// The newest catalog version that a host is known to use; 0 if none is known.
    pub fn seen(&self, host: HostId) -> u64 {
        self.seen.get(&host).copied().unwrap_or(0)
    }

    /// The hosts that use this catalog version or a newer one. Hosts excluded by a recovery also
    /// count, because they can only rejoin with a new directory, and will then receive the newest
    /// catalog.
    fn who_knows(&self, state: &CatalogState, since: u64) -> BTreeSet<HostId> {
        let seen = self.seen.iter().filter(|(_, seen)| since <= **seen).map(|(host, _)| *host);
        seen.chain(state.excluded_hosts()).collect()
    }

    /// Records a report, unless there is already a newer report for the same group.
    pub fn report(&mut self, report: Report) {
        let known = self.reports.get(&report.group).map(|known| (known.term, known.catalog));
        if known.is_none_or(|known| known <= (report.term, report.catalog)) {
            self.reports.insert(report.group, report);
        }
    }

    /// Discards hosts and groups that are not in the catalog, to bound memory use.
    pub fn keep_only_known(&mut self, state: &CatalogState) {
        let hosts: BTreeSet<HostId> = state.known_groups().flat_map(|known| known.hosts).collect();
        self.seen.retain(|host, _| hosts.contains(host) || state.members.contains_key(host));
        let groups = state.known_groups().map(|known| known.group);
        let groups: BTreeSet<RaftGroupId> = groups.chain([RaftGroupId::CATALOG]).collect();
        self.reports.retain(|group, _| groups.contains(group));
    }
}

/// Returns the next command to apply to the catalog, or `None` if nothing is ready to advance.
///
/// A move begins (issuing → moving) when a majority of *every* cohort uses a catalog that includes
/// the move, so that any peer knows where else to look for a row. It ends (moving → settled) when
/// the group's leader also uses such a catalog and has seen the membership match the target
/// exactly. The catalog's Raft group moves with cohort 0, and its leader reports as well. As a
/// result, a settled cohort has no voters other than its own hosts.
pub fn next_command(state: &CatalogState, observed: &Observed) -> Option<Command> {
    if state.atlas.is_empty() {
        return None;
    }
    if let Some(change) = &state.resharding {
        return reshard(state, change, observed).map(Command::Reshard);
    }
    let reported = |group: &RaftGroupId| observed.reports.get(group);
    let opened: Vec<RaftGroupId> = state
        .cohorts
        .iter()
        .filter(|facts| !facts.opened && reported(&facts.group).is_some())
        .map(|facts| facts.group)
        .collect();
    let mut known_to_all = BTreeMap::new();
    let mut steps = Vec::new();
    for (position, (cohort, facts)) in state.atlas.cohorts.iter().zip(&state.cohorts).enumerate() {
        let from = match cohort {
            Cohort::Issuing { .. } => {
                let known = known_to_all
                    .entry(facts.since)
                    .or_insert_with(|| is_known_everywhere(state, observed, facts.since));
                if !*known {
                    continue;
                }
                StepFrom::Issuing
            }
            Cohort::Moving { target, .. } | Cohort::Returning { hosts: target, .. } => {
                let at = |group: &RaftGroupId, hosts: &BTreeSet<HostId>| {
                    reported(group).is_some_and(|r| has_arrived(state, hosts, facts.since, r))
                };
                if !at(&facts.group, target) || position == 0 && !at(&RaftGroupId::CATALOG, &kept_by(target))
                {
                    continue;
                }
                StepFrom::Moving
            }
            Cohort::Empty | Cohort::Settled { .. } => continue,
        };
        steps.push(Step { group: facts.group, since: facts.since, from });
    }
    let idle = opened.is_empty() && steps.is_empty();
    (!idle).then_some(Command::Advance { opened, steps })
}

/// Returns the next step of a resharding, or `None` if the resharding cannot advance yet.
///
/// Rows begin to move when a majority of every old and new cohort uses a catalog that includes the
/// resharding.
fn reshard(state: &CatalogState, change: &Resharding, observed: &Observed) -> Option<ReshardStep> {
    let reports = || change.cohorts.iter().filter_map(|it| Some((it, observed.reports.get(&it.group)?)));
    let begun = reports().filter(|(it, _)| !it.begun).map(|(it, _)| it.group).collect();
    let known = observed.who_knows(state, change.since);
    let issuing = change.phase == ReshardPhase::Issuing;
    let step = ReshardStep {
        since: change.since,
        begun,
        known: issuing
            && reports().count() == change.cohorts.len()
            && is_known_everywhere(state, observed, change.since)
            && change.cohorts.iter().all(|it| decide(&it.hosts, &known)),
        // Ignore reports from lost cohorts, because the slices that they had taken over are lost
        // too. The old cohorts still hold an earlier state of those rows.
        opened: reports()
            .filter(|(it, _)| !it.is_lost())
            .flat_map(|(_, report)| report.opened.iter().copied())
            .filter(|slice| !change.opened.contains(slice))
            .collect(),
        dropped: reports()
            .filter(|(it, report)| {
                report.dropped == Some(change.since) && !change.dropped.contains(&it.group)
            })
            .map(|(it, _)| it.group)
            .collect(),
    };
    let idle = step.begun.is_empty() && !step.known && step.opened.is_empty() && step.dropped.is_empty();
    (!idle).then_some(step)
}

fn is_known_everywhere(state: &CatalogState, observed: &Observed, since: u64) -> bool {
    let known = observed.who_knows(state, since);
    state.atlas.cohorts.iter().all(|cohort| cohort.has_quorum(&known))
}

fn has_arrived(state: &CatalogState, target: &BTreeSet<HostId>, since: u64, report: &Report) -> bool {
    let wanted: Option<BTreeMap<HostId, StoreId>> =
        target.iter().map(|host| Some((*host, *state.members.get(host)?))).collect();
    since <= report.catalog && wanted.is_some() && report.settled_at == wanted
}

/// Describes what a membership change step is waiting for, or returns `None` if it is not waiting.
pub fn describe_wait(step: &Reconcile) -> Option<String> {
    let names = |hosts: Vec<HostId>| hosts.iter().map(HostId::to_string).collect::<Vec<_>>().join(", ");
    match step {
        Reconcile::Done => None,
        Reconcile::Added(replicas) => {
            Some(format!("{} to start replicating", names(replicas.iter().map(|it| it.host).collect())))
        }
        Reconcile::CatchingUp(members) => {
            Some(format!("{} to catch up", names(members.iter().map(|it| it.replica.host).collect())))
        }
        Reconcile::Changing { silent } if silent.is_empty() => Some("a membership change to commit".into()),
        Reconcile::Changing { silent } => {
            Some(format!("a response from {}", names(silent.iter().map(|it| it.host).collect())))
        }
        Reconcile::HandedOver(to) => Some(format!("{} to continue the change as the new leader", to.host)),
        Reconcile::Waiting(why) => Some(why.clone()),
    }
}

#[cfg(test)]
mod tests;
