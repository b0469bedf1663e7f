//! Rebuilds local replicas that have lost acknowledged entries because the log tail is missing, the
//! directory was rolled back, or stored data is corrupt.
//!
//! An affected replica stays stopped and does not vote, even after a restart (`peer/marks.rs`). It
//! is deleted once the group's leader confirms that a majority has all the data without it. The
//! leader then populates the new replica as it would for a newly added host.
//!
//! The replica waits indefinitely for this confirmation. There is no timeout, because an offline
//! peer may hold the only copy of an acknowledged write, no matter how long it has been down. A
//! replica with committed entries that the leader lacks is never deleted automatically. Both cases
//! require `skein recover`.
//!
//! This module also reports replicas that are not receiving their missing rows, for example on a
//! new host.

use crate::peer::marks::Distrust;
use crate::peer::rebuilds::{RebuildCase, RebuildWait};
use crate::peer::recovery::condition_after;
use crate::peer::state::PeerState;
use crate::tasks::checks::listed;
use skein_api::alerts::AlertKind;
use skein_api::recovery::ReplicaCondition;
use skein_catalog::Command;
use skein_catalog::state::resharding::ReshardPhase;
use skein_cohort::{Cohort, RequestError};
use skein_model::planted::{self, Bug};
use skein_model::probe::{self, Probe};
use skein_model::{HostId, RaftGroupId, ReplicaId};
use skein_raft::{FailedCopies, Failure, Peers, RaftGroupStatus, RebuildAdvice, ReplicaAddr, ask_to_rebuild};
use skein_storage::blocking;
use skein_storage::drives::ReplicaRecord;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The timeout for responses from other replicas.
const ASK_WITHIN: Duration = Duration::from_secs(1);
/// The message explaining why a diverged replica needs operator intervention.
const DIVERGED: &str =
    "the replica is preserved, because it has acknowledged writes that the other replicas lack";
/// Corruption that recurs within this time is attributed to the drive, and requires operator
/// action.
const DAMAGED_AGAIN: Duration = Duration::from_secs(600);
/// How long a replica may wait for a leader, or keep failing to receive a snapshot, before the
/// problem is reported.
const MISSED_AFTER: Duration = Duration::from_secs(30);
/// The number of failed snapshot transfers required for an alert. A single failure is normal, for
/// example during a leader change.
const FAILED_MIN: u32 = 2;

/// Why a replica has persistently failed to receive its missing data. `unled` is when its current
/// period without a known leader began.
fn missed(unled: Option<Instant>, failed: Option<&FailedCopies>, now: Instant) -> Option<String> {
    let lasts = |since: Instant| since + MISSED_AFTER <= now;
    if let Some(failed) = failed.filter(|it| FAILED_MIN <= it.count && lasts(it.since)) {
        return Some(format!(
            "{} attempts to copy the rows have failed; last error: {}",
            failed.count, failed.why
        ));
    }
    let since = unled.filter(|since| lasts(*since))?;
    Some(format!("nothing has been received from a leader for {} s", (now - since).as_secs()))
}

fn is_voter(status: &RaftGroupStatus) -> bool {
    status.members.iter().any(|member| member.replica_id == status.replica_id && member.voter)
}

/// Whether the replica's promotion is complete. A joint configuration still needs a majority of the
/// old voters, so the group would not yet survive the loss of another peer.
fn is_rebuilt(status: &RaftGroupStatus) -> bool {
    is_voter(status) && !status.changing
}

/// The result of one step.
enum RebuildStep {
    /// The replica was deleted, and a new one takes its place.
    Renewed,
    /// The group has been retired, and the replica was deleted.
    Unneeded,
    /// The replica stays as it is.
    Waits(RebuildWait),
}

/// Describes what a replica is waiting for when no leader has confirmed that it can safely be
/// deleted. `others` is the number of other replicas.
fn wait_for_others(advice: &RebuildAdvice, others: usize) -> RebuildWait {
    let could_vote = others - advice.stopped.len();
    if advice.absent.is_empty() && 2 * could_vote <= others + 1 {
        return RebuildWait::Operator("too many replicas have stopped for the others to form a majority");
    }
    let majority = "an up-to-date majority of the other replicas";
    RebuildWait::For(match advice.absent.is_empty() {
        true => majority.to_owned(),
        false => format!(
            "{majority}; {} must return to recover without data loss; if that is impossible, run `skein \
             recover`",
            listed(&advice.absent)
        ),
    })
}

impl PeerState {
    /// Whether a group's replica is being rebuilt, in which case its failure needs no operator
    /// action.
    pub(crate) fn is_rebuilding(&self, group: RaftGroupId) -> bool {
        self.rebuilds.state().cases.contains_key(&group)
    }

    /// Takes the next step for each replica that must be rebuilt, and updates the alerts.
    pub(crate) async fn rebuild_replicas(&self) {
        if self.marks.is_forgotten_unbounded()
            && let Ok(state) = self.catalog.read_linearizable(Instant::now() + ASK_WITHIN).await
            && let Err(error) = self.marks.bound_forgotten(state.next_group).await
        {
            tracing::warn!(%error, "cannot record which Raft groups may be missing from this outdated \
                 directory; retrying");
        }
        self.replace_forgotten_groups().await;
        let given_up = self.close_stranded().await;
        let unreadable = self.find_lost().await;
        let mut lost: BTreeMap<_, _> =
            self.marks.lost().into_iter().map(|(group, it)| (group, it.why)).collect();
        lost.extend(unreadable);
        lost.extend(given_up);
        let steps = lost.iter().map(|(group, why)| async move {
            let since = {
                let mut state = self.rebuilds.state();
                let new = || RebuildCase { why: why.clone(), since: Instant::now(), waits_for: None };
                state.cases.entry(*group).or_insert_with(new).since
            };
            (*group, self.rebuild(*group, since).await)
        });
        for (group, step) in futures_util::future::join_all(steps).await {
            let mut waits_for = match step {
                Ok(RebuildStep::Waits(what)) => Some(what),
                Ok(RebuildStep::Renewed) => {
                    probe::reached(Probe::ReplicaRebuilt);
                    metrics::counter!("skein_replicas_rebuilt_total").increment(1);
                    tracing::info!(%group, why = lost[&group], "rebuilding the replica from scratch");
                    self.rebuilds.state().renewed.insert(group, Instant::now());
                    None
                }
                Ok(RebuildStep::Unneeded) => None,
                Err(error) => Some(RebuildWait::For(error)),
            };
            if waits_for.is_none()
                && let Err(error) = self.marks.trust(group).await
            {
                waits_for = Some(RebuildWait::For(error.to_string()));
            }
            if let Some(case) = self.rebuilds.state().cases.get_mut(&group) {
                case.waits_for = waits_for;
            }
        }
        self.report_rebuilds();
    }

    /// Requests other Raft groups for the empty cohorts of a resharding that began before a
    /// rollback of this directory was handled. This peer must not act as their initial member, so
    /// they might never elect a leader.
    async fn replace_forgotten_groups(&self) {
        let state = self.catalog_state();
        let Some(change) = &state.resharding else { return };
        if change.phase != ReshardPhase::Issuing || self.marks.may_have_forgotten(state.next_group) {
            return;
        }
        for new in change.cohorts.iter().filter(|new| new.hosts.contains(&self.me().host)) {
            if self.marks.may_have_forgotten(new.group)
                && let Err(error) =
                    self.catalog.change(Command::ReplaceGroup(new.group), Instant::now() + ASK_WITHIN).await
            {
                tracing::warn!(group = %new.group, %error, "cannot restart a new cohort; retrying");
                return;
            }
        }
    }

    fn report_rebuilds(&self) {
        let mut missed = self.find_missed();
        let state = self.catalog_state();
        let subject = |group: RaftGroupId| format!("{} on {}", state.group_name(group), self.me().host);
        let (mut alerts, mut stuck) = (BTreeMap::new(), BTreeMap::new());
        self.rebuilds.state().cases.retain(|group, case| {
            let missed = missed.remove(group);
            let detail = match &case.waits_for {
                Some(RebuildWait::Operator(why)) => {
                    let next = "next: run `skein recover`, which shows the state of each replica";
                    stuck.insert(subject(*group), format!("{}; {why}; {next}", case.why));
                    return true;
                }
                Some(RebuildWait::For(what)) => {
                    format!("the replica will be rebuilt from the other replicas; waiting for {what}")
                }
                None if self.is_unassigned_or(*group, is_rebuilt) => {
                    let took = case.since.elapsed();
                    tracing::info!(%group, ?took, "the replica has been rebuilt");
                    return false;
                }
                None => missed.map_or_else(
                    || "the replica is being rebuilt from the other replicas".to_owned(),
                    |why| format!("the replica is being rebuilt, but {why}"),
                ),
            };
            alerts.insert(subject(*group), format!("{}; {detail}", case.why));
            true
        });
        let missed = missed.into_iter();
        alerts.extend(
            missed.map(|(group, why)| (subject(group), format!("the replica is missing rows, and {why}"))),
        );
        self.alerts.set(AlertKind::ReplicaRebuilding, alerts);
        self.alerts.set(AlertKind::RecoveryNeeded, stuck);
    }

    /// The replicas that are not receiving their missing data, with the reasons.
    fn find_missed(&self) -> BTreeMap<RaftGroupId, String> {
        let (me, now) = (self.me().host, Instant::now());
        let (mut unled, mut found) = (BTreeMap::new(), BTreeMap::new());
        let mut known = self.rebuilds.state();
        for (group, _) in
            self.catalog_state().begun_groups().into_iter().filter(|(_, hosts)| hosts.contains(&me))
        {
            // Stopped replicas are reported elsewhere.
            let Some(status) = self.group_status(group).filter(|status| status.failure.is_none()) else {
                continue;
            };
            let waits = !status.led && !is_voter(&status);
            let since = waits.then(|| known.unled.get(&group).copied().unwrap_or(now));
            unled.extend(since.map(|since| (group, since)));
            found.extend(missed(since, status.failed_copies.as_ref(), now).map(|why| (group, why)));
        }
        known.unled = unled;
        found
    }

    fn group_status(&self, group: RaftGroupId) -> Option<RaftGroupStatus> {
        match group {
            RaftGroupId::CATALOG => Some(self.catalog.group().status()),
            _ => self.groups.get(group).map(|cohort| cohort.status()),
        }
    }

    /// Whether the local replica is a voter, or is not meant to be one.
    pub(crate) fn votes(&self, group: RaftGroupId) -> bool {
        self.is_unassigned_or(group, is_voter)
    }

    /// Whether this peer is not meant to replicate the group, or its replica passes `test`.
    fn is_unassigned_or(&self, group: RaftGroupId, test: fn(&RaftGroupStatus) -> bool) -> bool {
        self.group_status(group).as_ref().is_some_and(test) || !self.hosts(group).contains(&self.me().host)
    }

    /// The hosts that replicate a group, according to the catalog.
    fn hosts(&self, group: RaftGroupId) -> BTreeSet<HostId> {
        let state = self.catalog_state();
        match state.known_groups().find(|known| known.group == group) {
            _ if group == RaftGroupId::CATALOG => state.catalog_hosts(),
            Some(known) => known.hosts,
            None => BTreeSet::new(),
        }
    }

    pub(crate) fn others(&self, group: RaftGroupId) -> BTreeSet<ReplicaAddr> {
        let mut others = self.catalog_state().replicas(&self.hosts(group));
        others.remove(&self.me());
        others
    }

    /// Finds and records the replicas that must no longer vote. Returns the additional replicas
    /// that need rebuilding because their rows are corrupt, even though their logs are complete.
    async fn find_lost(&self) -> BTreeMap<RaftGroupId, String> {
        let (mut lost, mut damaged, mut unreadable) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let mut sort = |group: RaftGroupId, failure: Option<Failure>| match failure {
            Some(ref failure @ (Failure::Forgot(ref why) | Failure::Diverged(ref why))) => {
                lost.insert(group, Distrust { condition: condition_after(failure), why: why.clone() });
            }
            Some(Failure::Damaged(why)) => _ = damaged.insert(group, why),
            _ => {}
        };
        sort(RaftGroupId::CATALOG, self.catalog.group().failure());
        for (group, cohort) in self.groups.all() {
            let Some(RequestError::Damaged { detail }) = cohort.failure() else { continue };
            match cohort.status().failure {
                None => _ = unreadable.insert(group, (detail, cohort)),
                failure => sort(group, failure),
            }
        }
        damaged.extend(self.groups.damaged());
        let is_repeated = |group: &RaftGroupId| {
            let renewed = self.rebuilds.state().renewed.get(group).copied();
            renewed.is_some_and(|at| at.elapsed() < DAMAGED_AGAIN)
        };
        damaged.retain(|group, _| !is_repeated(group));
        unreadable.retain(|group, _| !is_repeated(group) && !self.others(*group).is_empty());
        lost.extend(
            damaged
                .into_iter()
                .map(|(group, why)| (group, Distrust { condition: ReplicaCondition::Damaged, why })),
        );
        let noted = self.marks.lost();
        lost.retain(|group, it| {
            let is_new = noted.get(group).is_none_or(|noted| noted.condition < it.condition);
            is_new && (it.condition == ReplicaCondition::Diverged || !self.others(*group).is_empty())
        });
        for (group, Distrust { condition, why }) in &lost {
            tracing::error!(%group, condition = condition.name(), why, "a replica has stopped, and no longer votes");
        }
        if !lost.is_empty()
            && let Err(error) = self.marks.lose(lost).await
        {
            tracing::warn!(%error, "cannot record that a replica must not vote; retrying");
        }
        let mut found = BTreeMap::new();
        for (group, (why, cohort)) in unreadable {
            self.hand_over_now(&cohort).await;
            found.insert(group, why);
        }
        found
    }

    async fn rebuild(&self, group: RaftGroupId, since: Instant) -> Result<RebuildStep, String> {
        let (others, open) = (self.others(group), self.groups.get(group));
        let distrust = self.marks.distrust_of(group);
        if let Some(distrust) = &distrust {
            // Stop the replica again, in case it was being opened when the data loss was detected.
            self.distrust(group, &distrust.why);
        }
        let condition = distrust.map(|it| it.condition);
        let protects = condition != Some(ReplicaCondition::Discarded) && !planted::is(Bug::DivergedRebuilt);
        let is_unknown = others.is_empty() && !self.hosts(group).contains(&self.me().host);
        if protects && condition == Some(ReplicaCondition::Diverged) {
            if is_unknown {
                // Open the replica, because `skein recover` lists and discards only open replicas.
                self.stored_lineage(group).await?;
            }
            return Ok(RebuildStep::Waits(RebuildWait::Operator(DIVERGED)));
        }
        if is_unknown {
            return self.give_up_if_unneeded(group).await;
        }
        if others.is_empty() {
            return Ok(RebuildStep::Waits(RebuildWait::Operator("no other peer is known to have a replica")));
        }
        let summary = self.summary(group);
        let replica_id = match &summary {
            Some(summary) => summary.replica_id,
            None => {
                let drives = self.drive_set.clone();
                let replica_id = blocking(move || drives.replica_record(group))
                    .await
                    .map_err(|error| error.to_string())?;
                match replica_id.map_err(|error| error.to_string())? {
                    Some(ReplicaRecord::Exists(replica_id)) => replica_id,
                    None => ReplicaId::of_store(self.me().store),
                    // The other replicas already approved the deletion, but it was interrupted.
                    Some(ReplicaRecord::Removed) => return self.begin_anew(group, None).await,
                }
            }
        };
        let peers: Arc<dyn Peers> = Arc::new(self.client.clone());
        let advice = ask_to_rebuild(&peers, group, replica_id, &others, ASK_WITHIN).await;
        let Some(confirmed) = &advice.confirmed else {
            if planted::is(Bug::TimedTrust) && open.is_some() && 20 < since.elapsed().as_secs() {
                self.close_replica(group, open).await;
                return Ok(RebuildStep::Unneeded);
            }
            return Ok(RebuildStep::Waits(wait_for_others(&advice, others.len())));
        };
        // Check for divergence: before its rollback was detected, this replica may have committed
        // entries together with other stale replicas.
        if protects && summary.is_some_and(|it| it.committed.conflicts_with(confirmed)) {
            self.note_divergence(group).await?;
            return Ok(RebuildStep::Waits(RebuildWait::Operator(DIVERGED)));
        }
        self.begin_anew(group, open).await
    }

    async fn begin_anew(&self, group: RaftGroupId, open: Option<Cohort>) -> Result<RebuildStep, String> {
        let renewed = match group {
            RaftGroupId::CATALOG => {
                self.catalog.renew(self.drives.clone(), ReplicaId(self.random_u64())).await
            }
            _ => {
                self.close_replica(group, open).await;
                self.delete_replica(group).await
            }
        };
        renewed.map(|()| RebuildStep::Renewed).map_err(|error| error.to_string())
    }

    async fn close_replica(&self, group: RaftGroupId, open: Option<Cohort>) {
        if let Some(cohort) = open {
            self.groups.close(group);
            self.publish_routes();
            cohort.halt().await;
        }
    }

    /// Handles a group that is missing from the local catalog, confirming its absence with the
    /// catalog leader.
    async fn give_up_if_unneeded(&self, group: RaftGroupId) -> Result<RebuildStep, String> {
        if !self.may_remove_ended(group).await? {
            let what = "the newest catalog, which lists the other replicas";
            return Ok(RebuildStep::Waits(RebuildWait::For(what.to_owned())));
        }
        self.remove_replica(group).await?;
        Ok(RebuildStep::Unneeded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stopped_replica_names_the_hosts_that_it_waits_for() {
        let hosts = |hosts: &[u64]| hosts.iter().copied().map(HostId).collect();
        let waits = |absent, stopped| {
            let advice = RebuildAdvice { confirmed: None, absent: hosts(absent), stopped: hosts(stopped) };
            match wait_for_others(&advice, 2) {
                RebuildWait::For(what) => Some(what),
                RebuildWait::Operator(_) => None,
            }
        };
        assert!(waits(&[1], &[]).unwrap().contains(&HostId(1).to_string()));
        assert!(waits(&[1], &[2]).unwrap().contains(&HostId(1).to_string()), "it may have the best copy");
        assert!(waits(&[], &[]).is_some(), "the others are electing a leader");
        assert_eq!(waits(&[], &[2]), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_that_does_not_get_its_rows_is_reported_when_that_lasts() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(missed(None, None, after(99)), None);
        assert_eq!(missed(Some(start), None, after(29)), None);
        let why = missed(Some(start), None, after(31)).unwrap();
        assert!(why.contains("nothing has been received from a leader for 31 s"), "{why}");
        let mut failed = FailedCopies { log_end: 0, count: 1, since: start, why: "the disk is full".into() };
        assert_eq!(missed(None, Some(&failed), after(99)), None, "the next copy may be on its way");
        failed.count = 2;
        assert_eq!(missed(None, Some(&failed), after(29)), None);
        assert!(missed(None, Some(&failed), after(31)).unwrap().contains("the disk is full"));
    }

    #[test]
    fn a_replica_is_rebuilt_only_once_its_own_promotion_has_committed() {
        let me = ReplicaAddr { host: HostId(1), store: skein_model::StoreId(1) };
        let member = |&(id, voter): &(u64, bool)| skein_raft::MemberStatus {
            replica: me,
            replica_id: ReplicaId(id),
            voter,
            log_end: None,
            silent: None,
            snapshot: None,
        };
        // Replica 2 replaces replica 1 at the same address.
        let status = |members: &[(u64, bool)], changing| RaftGroupStatus {
            me,
            replica_id: ReplicaId(2),
            term: 1,
            leader: None,
            leading: false,
            led: true,
            log_end: 0,
            committed_end: 0,
            applied_end: 0,
            log_bytes: 0,
            members: members.iter().map(member).collect(),
            committed_voters: vec![me],
            changing,
            failed_copies: None,
            failure: None,
        };
        assert!(!is_rebuilt(&status(&[(1, true), (2, false)], false)), "learner");
        assert!(!is_rebuilt(&status(&[(1, true), (2, true)], true)), "joint");
        assert!(!is_rebuilt(&status(&[(2, true)], true)), "uncommitted");
        assert!(is_rebuilt(&status(&[(2, true)], false)));
    }
}
