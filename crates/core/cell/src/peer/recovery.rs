//! The participant side of a forced recovery (loss-of-quorum recovery): reports this peer's
//! replicas, and executes commands from the coordinating peer (`cell/recovery.rs`).

use crate::peer::marks::Distrust;
use crate::peer::state::PeerState;
use crate::rules::wire;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use skein_api::recovery::{ReplicaCondition, TERM_GAP};
use skein_catalog::recovery_plan::ReplicaReport;
use skein_catalog::{CatalogState, ForcedCatalog};
use skein_model::{HostId, RaftGroupId, ReplicaId};
use skein_raft::{Failure, ReplicaSummary};
use skein_storage::blocking;
use skein_storage::drives::{DrivesError, ReplicaRecord};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A request to a peer during a forced recovery. Commands identify the surveyed replica, so that a
/// delayed command cannot harm its replacement or undo another operator's recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RecoveryStep {
    /// Returns a [`PeerSurvey`], and changes nothing.
    Survey,
    /// Stops the replica. It is deleted once its group has a leader that does not need it.
    Discard { group: RaftGroupId, surveyed: SurveyedReplica },
    /// Makes the replica the only member of its cohort.
    ForceCohort { group: RaftGroupId, surveyed: SurveyedReplica, term: u64 },
    /// Makes the replica the only member of the catalog's group.
    ForceCatalog { surveyed: SurveyedReplica, forced: Box<ForcedCatalog> },
}

/// The precondition for a recovery command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SurveyedReplica {
    replica_id: ReplicaId,
    term: u64,
    is_discarded: bool,
}

impl SurveyedReplica {
    /// Builds the precondition from a replica's report. Returns `None` if the replica cannot be
    /// opened.
    pub(crate) fn of(report: &ReplicaReport) -> Option<SurveyedReplica> {
        let ReplicaSummary { replica_id, term, .. } = *report.summary.as_ref()?;
        Some(SurveyedReplica {
            replica_id,
            term,
            is_discarded: report.condition == ReplicaCondition::Discarded,
        })
    }

    /// Whether this is still the surveyed replica, and no recovery has forced or discarded it since
    /// the survey.
    fn is_unchanged(self, now: SurveyedReplica) -> bool {
        let was_forced = self.term.saturating_add(TERM_GAP) <= now.term;
        (self.replica_id, self.is_discarded) == (now.replica_id, now.is_discarded) && !was_forced
    }
}

/// A peer's report of its catalogs, replicas and connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerSurvey {
    /// The newest catalog known to the peer.
    pub(crate) state: Arc<CatalogState>,
    /// The state of the peer's local catalog replica.
    pub(crate) applied: Arc<CatalogState>,
    pub(crate) replicas: BTreeMap<RaftGroupId, ReplicaReport>,
    /// The hosts to which the peer is connected.
    pub(crate) connected: BTreeSet<HostId>,
}

/// The condition of a replica that has stopped for this reason.
pub(crate) fn condition_after(failure: &Failure) -> ReplicaCondition {
    match failure {
        // Treat a closed replica as rolled back. Only a failed recovery leaves a replica closed.
        Failure::Forgot(_) | Failure::Closed => ReplicaCondition::RolledBack,
        Failure::Diverged(_) => ReplicaCondition::Diverged,
        Failure::Damaged(_) | Failure::DiskFailed(_) | Failure::UnsupportedFormat(_) => {
            ReplicaCondition::Damaged
        }
    }
}

impl PeerState {
    /// Decodes and executes a [`RecoveryStep`]. On failure, returns a message to show to the
    /// operator.
    pub(crate) async fn recovery_step(&self, body: Bytes) -> Result<Bytes, String> {
        let step = wire::decode("recovery step", &body).map_err(|error| error.to_string())?;
        // Prevent replicas from being opened, moved or deleted during the step.
        let _alone = self.drive_set.replica_changes.lock().await;
        match step {
            RecoveryStep::Survey => return wire::encode(&self.survey().await?).map_err(|e| e.to_string()),
            RecoveryStep::Discard { group, surveyed } => {
                // The replica may already be gone: after a forced recovery, peers may remove
                // replicas that the recovered catalog does not list.
                if self.summary(group).is_none() && !self.stored_groups().await?.contains(&group) {
                    return Ok(Bytes::new());
                }
                let why = "an operator discarded the replica with `skein recover`";
                self.note_recovery(group, surveyed, ReplicaCondition::Discarded, why).await?;
                self.distrust(group, why);
                tracing::warn!(%group, "{why}");
            }
            RecoveryStep::ForceCohort { group, surveyed, term } => {
                self.note_recovery(group, surveyed, ReplicaCondition::RolledBack, INTERRUPTED).await?;
                let cohort = self.groups.get(group).ok_or("the replica is not open")?;
                // Unregister the closed replica, which would otherwise be reported as failed. The
                // next round of `tasks/replicas.rs` reopens it.
                self.groups.close(group);
                self.publish_routes();
                cohort.force_single_member(term).await.map_err(|error| error.to_string())?;
                self.finish_forcing(group).await?;
            }
            RecoveryStep::ForceCatalog { surveyed, forced } => {
                let group = RaftGroupId::CATALOG;
                self.note_recovery(group, surveyed, ReplicaCondition::RolledBack, INTERRUPTED).await?;
                self.catalog.force(*forced).await.map_err(|error| error.to_string())?;
                self.finish_forcing(group).await?;
            }
        }
        Ok(Bytes::new())
    }

    /// The summary of a group's open replica.
    pub(crate) fn summary(&self, group: RaftGroupId) -> Option<ReplicaSummary> {
        match group {
            RaftGroupId::CATALOG => Some(self.catalog.group().summary()),
            _ => self.groups.get(group).map(|cohort| cohort.summary()),
        }
    }

    /// Stops the open replica of a group, if there is one.
    pub(crate) fn distrust(&self, group: RaftGroupId, why: &str) {
        match self.groups.get(group) {
            _ if group == RaftGroupId::CATALOG => self.catalog.group().distrust(why),
            Some(cohort) => cohort.distrust(why),
            None => {}
        }
    }

    /// Records that a replica must not vote, so that it stays stopped after a crash.
    async fn note_recovery(
        &self,
        group: RaftGroupId,
        surveyed: SurveyedReplica,
        condition: ReplicaCondition,
        why: &str,
    ) -> Result<(), String> {
        let noted = self.marks.distrust_of(group).map_or(ReplicaCondition::Sound, |it| it.condition);
        let now = ReplicaReport { condition: noted, summary: self.summary(group), ceiling: None };
        if SurveyedReplica::of(&now).is_none_or(|now| !surveyed.is_unchanged(now)) {
            return Err(format!("its replica of {} has changed", self.catalog_state().group_name(group)));
        }
        let distrust = Distrust { condition, why: why.to_owned() };
        self.marks.lose([(group, distrust)].into()).await.map_err(|error| error.to_string())
    }

    async fn finish_forcing(&self, group: RaftGroupId) -> Result<(), String> {
        let name = self.catalog_state().group_name(group);
        tracing::warn!(%group, "`skein recover` has made this peer the only replica of {name}");
        self.marks.trust(group).await.map_err(|error| error.to_string())?;
        self.rebuilds.state().cases.remove(&group);
        Ok(())
    }

    async fn survey(&self) -> Result<PeerSurvey, String> {
        // Such a replica is intact, so no plan may discard it.
        let cohorts = self.groups.all().into_iter().map(|(_, cohort)| cohort.status().failure);
        let mut failures = cohorts.chain([self.catalog.group().failure()]).flatten();
        if let Some(failure) = failures.find(|it| matches!(it, Failure::UnsupportedFormat(_))) {
            return Err(format!("the peer must be upgraded first: {failure}"));
        }
        let state = self.catalog_state();
        let report = |group, failure: Option<Failure>, summary, ceiling| {
            let noted = self.marks.distrust_of(group).map(|it| it.condition);
            let condition =
                noted.max(failure.as_ref().map(condition_after)).unwrap_or(ReplicaCondition::Sound);
            (group, ReplicaReport { condition, summary, ceiling })
        };
        let catalog = self.catalog.group();
        let mut replicas =
            BTreeMap::from([report(RaftGroupId::CATALOG, catalog.failure(), Some(catalog.summary()), None)]);
        for (group, cohort) in self.groups.all() {
            // Check for both kinds of failure, because corrupt rows stop the cohort without
            // stopping its Raft group.
            let failure =
                cohort.status().failure.or(cohort.failure().map(|it| Failure::Damaged(it.to_string())));
            if failure == Some(Failure::Closed) {
                return Err(format!("its replica of {} is restarting", state.group_name(group)));
            }
            replicas.extend([report(
                group,
                failure,
                Some(cohort.summary()),
                Some(cohort.rows().meta().ceiling),
            )]);
        }
        for group in self.stored_groups().await? {
            if replicas.contains_key(&group) || state.known_groups().all(|it| it.group != group) {
                continue;
            }
            // Fail the survey if a replica has simply not been opened yet, because it may have the
            // most complete log.
            let why = self.groups.failure(group).or(self.drive_set.of(group).err());
            let why = why
                .ok_or_else(|| format!("it has not opened its replica of {} yet", state.group_name(group)))?;
            replicas.extend([report(group, Some(Failure::Damaged(why)), None, None)]);
        }
        let connected = self.client.connected().into_iter().map(|peer| peer.identity.host).collect();
        Ok(PeerSurvey { state, applied: self.catalog.applied_state(), replicas, connected })
    }

    /// The groups that have an undeleted replica on this peer, whether or not it is running.
    pub(crate) async fn stored_groups(&self) -> Result<BTreeSet<RaftGroupId>, String> {
        let drives = self.drive_set.clone();
        let stored = blocking(move || {
            let mut stored = BTreeSet::new();
            for group in drives.groups()? {
                if drives.replica_record(group)? != Some(ReplicaRecord::Removed) {
                    stored.insert(group);
                }
            }
            Ok::<_, DrivesError>(stored)
        });
        stored.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
    }
}

/// The reason recorded for keeping the source replica stopped if its peer crashes during recovery.
const INTERRUPTED: &str = "`skein recover` was interrupted";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_survives_elections_but_not_another_recovery() {
        let surveyed = SurveyedReplica { replica_id: ReplicaId(1), term: 7, is_discarded: false };
        assert!(surveyed.is_unchanged(SurveyedReplica { term: 9, ..surveyed }));
        assert!(!surveyed.is_unchanged(SurveyedReplica { term: 7 + TERM_GAP, ..surveyed }));
        assert!(!surveyed.is_unchanged(SurveyedReplica { is_discarded: true, ..surveyed }));
        assert!(!surveyed.is_unchanged(SurveyedReplica { replica_id: ReplicaId(2), ..surveyed }));
    }
}
