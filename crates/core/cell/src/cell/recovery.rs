//! Coordinates a forced recovery (loss-of-quorum recovery, `skein recover`): surveys the reachable
//! peers, makes a plan (`catalog/src/recovery_plan.rs`), and carries it out once the operator
//! confirms it.
//!
//! Each step is individually durable. After a crash, planning again yields the remaining steps.

use crate::cell::Admin;
use crate::peer::recovery::{PeerSurvey, RecoveryStep, SurveyedReplica};
use crate::peer::reports::ReportScope;
use crate::rules::wire::{self, Service};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use skein_api::recovery::{GroupRecovery, RecoveryAction, RecoveryPlan, ReplicaCondition};
use skein_catalog::recovery_plan::{ExpectedGroup, ReplicaReports, conflicting_with, kept_catalog, plan};
use skein_catalog::{CatalogLink as _, CatalogState, Command, ForcedCatalog, RecoveryRecord, Requester};
use skein_model::{HostId, RaftGroupId};
use skein_transport::CallError;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The timeout for surveying a peer. The command fails if a connected peer takes longer.
const SURVEY_WITHIN: Duration = Duration::from_secs(5);
/// The timeout for each step that changes something.
const STEP_WITHIN: Duration = Duration::from_secs(30);
/// How long to wait for leaders to be elected after a recovery.
const LED_WITHIN: Duration = Duration::from_secs(10);
/// The number of peers that are surveyed at a time.
const SURVEYS_MAX: usize = 32;

/// Why a recovery was not planned or not completed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryError {
    /// A peer is running, but did not report its replicas. Nothing changed.
    #[error("host {host} is running, but has not reported its replicas: {why}")]
    Unsurveyed {
        /// The peer.
        host: HostId,
        /// The cause.
        why: String,
    },
    /// Another running peer rejects connections from this peer, so a recovery on this peer would
    /// create a second cell.
    #[error("recovering from this peer could create a second cell: {0}")]
    Rejected(String),
    /// The host whose writes are to be kept is unknown or unreachable.
    #[error("the writes of host {0} cannot be kept, because the cell has no such host, or cannot reach it")]
    CannotKeep(HostId),
    /// The current plan differs from the one that the operator confirmed. Nothing changed.
    #[error("the cell has changed since the plan was made")]
    PlanChanged,
    /// The plan cannot be carried out; see [`RecoveryPlan::obstacle`]. Nothing changed.
    #[error("{0}")]
    Obstacle(&'static str),
    /// A step has failed, or its outcome is unknown. Earlier steps have taken effect.
    #[error("the recovery is incomplete: {0}")]
    Incomplete(String),
}

/// The replicas and catalogs reported by the reachable peers.
struct CellSurvey {
    newest: Arc<CatalogState>,
    /// The state of each peer's local catalog replica.
    applied: BTreeMap<HostId, Arc<CatalogState>>,
    reports: ReplicaReports,
}

impl CellSurvey {
    /// The catalog that survives the recovery. After a conflict, this is not necessarily the newest
    /// catalog.
    fn kept(&self, keep: &[HostId]) -> &Arc<CatalogState> {
        let kept = kept_catalog(&self.reports, keep).and_then(|host| self.applied.get(&host));
        kept.unwrap_or(&self.newest)
    }

    fn plan(&self, keep: &[HostId]) -> Result<RecoveryPlan, RecoveryError> {
        if let Some(host) = keep.iter().find(|host| !self.reports.contains_key(host)) {
            return Err(RecoveryError::CannotKeep(*host));
        }
        let state = self.kept(keep);
        let expected = expected_groups(state, &self.reports);
        Ok(plan(&expected, &self.members(), &self.reports, keep))
    }

    /// The union of the members listed in all surveyed catalogs.
    fn members(&self) -> BTreeSet<HostId> {
        let conflicting = self.applied.iter().filter(|(host, _)| {
            let catalog = self.reports.get(host).and_then(|it| it.get(&RaftGroupId::CATALOG));
            catalog.is_some_and(|it| it.condition == ReplicaCondition::Diverged)
        });
        let states = conflicting.map(|(_, state)| state).chain([&self.newest]);
        states.flat_map(|state| state.members.keys().copied()).collect()
    }
}

/// The groups that may have acknowledged writes, according to the catalog and to the replicas.
fn expected_groups(state: &CatalogState, reports: &ReplicaReports) -> Vec<ExpectedGroup> {
    // The catalog's Raft group has the lowest ID, so it is recovered first and can record the rest
    // of the recovery.
    let mut groups: BTreeMap<RaftGroupId, BTreeSet<HostId>> = state.begun_groups().into_iter().collect();
    // Also include groups that have log entries, because a group accepts writes before the catalog
    // records it as initialised.
    let has_entries = |group: &RaftGroupId| {
        let summaries = reports.values().filter_map(|it| it.get(group)?.summary.as_ref());
        summaries.map(|it| it.last.1).any(|entries| 0 < entries)
    };
    groups.extend(state.known_groups().filter(|it| has_entries(&it.group)).map(|it| (it.group, it.hosts)));
    let stored = reports.values().flat_map(BTreeMap::keys).copied();
    let is_former = |group: &RaftGroupId| {
        *group != RaftGroupId::CATALOG && state.known_groups().all(|it| it.group != *group)
    };
    groups.extend(stored.filter(is_former).map(|group| (group, BTreeSet::new())));
    let expected = |(group, hosts)| ExpectedGroup { group, name: state.group_name(group), hosts };
    groups.into_iter().map(expected).collect()
}

impl Admin {
    /// A dry run of [`Admin::recover`]. Where replicas have conflicting writes, keeps those that
    /// agree with the first host in `keep` that has a replica.
    ///
    /// # Errors
    ///
    /// [`RecoveryError::Unsurveyed`], [`RecoveryError::Rejected`] and
    /// [`RecoveryError::CannotKeep`].
    pub fn plan_recovery<'a>(
        &'a self,
        keep: &'a [HostId],
    ) -> BoxFuture<'a, Result<RecoveryPlan, RecoveryError>> {
        Box::pin(async move { self.survey().await?.plan(keep) })
    }

    /// Executes and returns the plan with the ID `confirmed`. **This can lose acknowledged
    /// writes.** The plan is first recorded in the audit trail.
    ///
    /// # Errors
    ///
    /// After [`RecoveryError::Incomplete`], or if the future is dropped, make a new plan.
    pub fn recover<'a>(
        &'a self,
        keep: &'a [HostId],
        confirmed: &'a str,
    ) -> BoxFuture<'a, Result<RecoveryPlan, RecoveryError>> {
        Box::pin(async move {
            let survey = self.survey().await?;
            let plan = survey.plan(keep)?;
            if plan.id != confirmed {
                return Err(RecoveryError::PlanChanged);
            }
            if let Some(obstacle) = plan.obstacle() {
                return Err(RecoveryError::Obstacle(obstacle));
            }
            if !plan.groups.is_empty() {
                self.execute(&plan, &survey, keep).await.map_err(RecoveryError::Incomplete)?;
            }
            Ok(plan)
        })
    }

    async fn execute(&self, plan: &RecoveryPlan, survey: &CellSurvey, keep: &[HostId]) -> Result<(), String> {
        let excluded = [&survey.newest, survey.kept(keep)].map(|state| state.replicas(&plan.excluded));
        let excluded = excluded.iter().flatten().map(|it| (it.store, it.host));
        let record = RecoveryRecord { excluded: excluded.collect(), description: plan.describe(true) };
        let by =
            self.requester().unwrap_or_else(|| Requester { user: "operator".to_owned(), time: self.now() });
        tracing::warn!(user = by.user, "{}", record.description.replace('\n', "; "));
        let (catalog, cohorts): (Vec<_>, Vec<_>) =
            plan.groups.iter().partition(|it| it.group == RaftGroupId::CATALOG);
        let deadline = Instant::now() + STEP_WITHIN;
        if let Some(catalog) = catalog.first() {
            let (newest, continues) = (survey.newest.clone(), catalog.discarded().next().is_none());
            let forced =
                Box::new(ForcedCatalog { term: catalog.forced_term(), newest, continues, by, record });
            self.recover_group(catalog, survey, |surveyed| RecoveryStep::ForceCatalog { surveyed, forced })
                .await?;
        } else {
            let recorded = self.peer.catalog.change_for(Some(by), Command::Recover(record), deadline).await;
            recorded.map_err(|error| error.to_string())?;
        }
        // Propagate the updated catalog first, so that all peers reject the excluded directories
        // before any cohort resumes without them.
        let state = self.peer.catalog.read_linearizable(deadline).await.map_err(|error| error.to_string())?;
        self.peer.catalog.learn(state).await.map_err(|error| error.to_string())?;
        self.peer.catalog.spread(deadline).await;
        for cohort in cohorts {
            let (group, term) = (cohort.group, cohort.forced_term());
            self.recover_group(cohort, survey, |surveyed| RecoveryStep::ForceCohort {
                group,
                surveyed,
                term,
            })
            .await?;
        }
        self.await_leaders(plan).await;
        self.discard_refilled(plan).await
    }

    /// Discards replicas that were empty during the survey but then received data from a discarded
    /// replica before it stopped. These refilled replicas contain only writes that the operator has
    /// chosen to abandon.
    async fn discard_refilled(&self, plan: &RecoveryPlan) -> Result<(), String> {
        let source = |it: &GroupRecovery| match it.action {
            RecoveryAction::Force { source } if it.discarded().next().is_some() => Some((it.group, source)),
            _ => None,
        };
        let sources: Vec<_> = plan.groups.iter().filter_map(source).collect();
        if sources.is_empty() {
            return Ok(());
        }
        let deadline = Instant::now() + LED_WITHIN;
        let survey = loop {
            match self.survey().await {
                Ok(survey) => break survey,
                // Retry, because a survey fails while the discarded replicas are restarting.
                Err(_) if Instant::now() < deadline => tokio::time::sleep(LED_WITHIN / 50).await,
                Err(error) => return Err(error.to_string()),
            }
        };
        for (group, source) in sources {
            for (host, report) in conflicting_with(source, group, &survey.reports) {
                let Some(surveyed) = SurveyedReplica::of(report) else { continue };
                let done =
                    self.send_step(host, &RecoveryStep::Discard { group, surveyed }, STEP_WITHIN).await;
                done.map_err(|error| format!("group {group} on {host}: {}", error.why))?;
            }
        }
        Ok(())
    }

    /// Waits for a limited time for the recovered groups to become available, so that the
    /// operator's next command succeeds.
    async fn await_leaders(&self, plan: &RecoveryPlan) {
        let deadline = Instant::now() + LED_WITHIN;
        let forced = || plan.groups.iter().filter(|it| matches!(it.action, RecoveryAction::Force { .. }));
        while Instant::now() < deadline {
            let led = self.peer.reports(ReportScope::All, deadline).await.led;
            if forced().all(|it| led.contains_key(&it.group)) {
                return;
            }
            tokio::time::sleep(LED_WITHIN / 50).await;
        }
    }

    /// Stops the discarded replicas of a group, and then sends `force` to its source, if any.
    async fn recover_group(
        &self,
        planned: &GroupRecovery,
        survey: &CellSurvey,
        force: impl FnOnce(SurveyedReplica) -> RecoveryStep,
    ) -> Result<(), String> {
        let group = planned.group;
        let surveyed = |host| SurveyedReplica::of(survey.reports.get(&host)?.get(&group)?);
        let discard = |host| Some((host, RecoveryStep::Discard { group, surveyed: surveyed(host)? }));
        let mut steps: Vec<_> = planned.discarded().filter_map(discard).collect();
        if let RecoveryAction::Force { source } = planned.action {
            steps.extend(surveyed(source).map(|it| (source, force(it))));
        }
        for (host, step) in steps {
            let done = self.send_step(host, &step, STEP_WITHIN).await;
            done.map_err(|error| format!("{} on {host}: {}", planned.name, error.why))?;
        }
        Ok(())
    }

    async fn send_step(
        &self,
        host: HostId,
        step: &RecoveryStep,
        within: Duration,
    ) -> Result<Bytes, StepError> {
        let failed = |why: String| StepError { is_running: true, why };
        let (body, deadline) =
            (wire::encode(step).map_err(|e| failed(e.to_string()))?, Instant::now() + within);
        if host == self.host() {
            // A separate task completes the step even if the operator's request is dropped.
            let peer = self.peer.clone();
            let step = tokio::spawn(async move { peer.recovery_step(body).await }.boxed());
            let done = tokio::time::timeout_at(deadline, step).await.map_err(|e| failed(e.to_string()))?;
            return done.map_err(|e| failed(e.to_string()))?.map_err(failed);
        }
        self.peer.client.request(host, Service::Recovery, body, deadline).await.map_err(|error| match error {
            CallError::NotSent { why, .. } => StepError { is_running: false, why },
            CallError::NoResponse { why, .. } => failed(why),
            CallError::Failed(failure) => failed(failure.text),
        })
    }

    /// Surveys this peer and every member known to any surveyed peer. A host counts as unreachable
    /// only if this peer cannot connect to it and no other peer is connected to it.
    async fn survey(&self) -> Result<CellSurvey, RecoveryError> {
        let mut survey = CellSurvey {
            newest: self.peer.catalog_state(),
            applied: BTreeMap::new(),
            reports: BTreeMap::new(),
        };
        let (mut asked, mut next) = (BTreeSet::new(), vec![self.host()]);
        let mut seen_by = BTreeMap::new();
        while !next.is_empty() {
            asked.extend(next.iter().copied());
            let ask = |host| async move {
                (host, self.send_step(host, &RecoveryStep::Survey, SURVEY_WITHIN).await)
            };
            let responses: Vec<_> =
                futures_util::stream::iter(next).map(ask).buffered(SURVEYS_MAX).collect().await;
            for (host, response) in responses {
                let unsurveyed = |why| RecoveryError::Unsurveyed { host, why };
                let found: PeerSurvey = match response {
                    Ok(body) => {
                        wire::decode("survey", &body).map_err(|error| unsurveyed(error.to_string()))?
                    }
                    Err(StepError { is_running: true, why }) => return Err(unsurveyed(why)),
                    Err(_) => continue,
                };
                if survey.newest.version < found.state.version {
                    survey.newest = found.state;
                }
                seen_by.extend(found.connected.into_iter().map(|other| (other, host)));
                // Skip empty catalog replicas, which most peers have, because they cannot be chosen
                // as the surviving catalog.
                if found.applied.is_bootstrapped() {
                    survey.applied.insert(host, found.applied);
                }
                survey.reports.insert(host, found.replicas);
            }
            next = survey.members().into_iter().filter(|host| !asked.contains(host)).collect();
        }
        // Fail if another host has rejected this peer's connection. That host is still running, so
        // it must not be treated as lost.
        if let Some(why) = self.peer.client.turned_away().filter(|_| survey.reports.len() < asked.len()) {
            return Err(RecoveryError::Rejected(why));
        }
        match seen_by.into_iter().find(|(host, _)| asked.contains(host) && !survey.reports.contains_key(host))
        {
            Some((host, by)) => {
                let why = format!("host {by} can reach that host, but this peer cannot");
                Err(RecoveryError::Unsurveyed { host, why })
            }
            None => Ok(survey),
        }
    }
}

/// Why a peer did not complete a step.
struct StepError {
    /// Whether there was a connection to the peer.
    is_running: bool,
    why: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use skein_catalog::CohortFacts;
    use skein_catalog::recovery_plan::ReplicaReport;
    use skein_model::{Atlas, ReplicaId};
    use skein_raft::{Lineage, ReplicaSummary};

    const COHORT: RaftGroupId = RaftGroupId::FIRST;

    #[test]
    fn a_cohort_with_entries_is_recovered_although_the_catalog_has_not_recorded_its_start() {
        let (founders, lingering_voters) = Default::default();
        let cohorts =
            vec![CohortFacts { group: COHORT, since: 1, founders, opened: false, lingering_voters }];
        let targets = Atlas::parse_targets(br#"[{"hosts":["0x1","0x2","0x3"]}]"#).unwrap();
        let atlas = Arc::new(Atlas { version: 1, cohorts: targets });
        let state = CatalogState { atlas, cohorts, ..CatalogState::default() };
        let hosts = |log: &[(u64, u64)]| -> Vec<usize> {
            let summary = log.last().map(|&(term, entries)| ReplicaSummary {
                replica_id: ReplicaId(1),
                term,
                last: (term, entries),
                committed: Lineage::of_terms(log),
                voters: vec![[1, 2, 3].map(ReplicaId).into()],
                hosts: [1, 2, 3].map(HostId).into(),
            });
            let report = ReplicaReport { condition: ReplicaCondition::Sound, summary, ceiling: None };
            let expected = expected_groups(&state, &[(HostId(1), [(COHORT, report)].into())].into());
            expected.iter().map(|it| it.hosts.len()).collect()
        };
        assert_eq!((hosts(&[]), hosts(&[(1, 10)])), (vec![], vec![3]));
    }
}
