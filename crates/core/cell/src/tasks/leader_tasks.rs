//! The reconciliation loop of a cohort's leader: changes the Raft membership to match the atlas,
//! reports progress to the catalog, and transfers leadership to the preferred leader.

use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::peer::state::PeerState;
use crate::tasks::runner::{Job, JobResult, Next};
use skein_catalog::supervisor::{Report, describe_wait};
use skein_cohort::Cohort;
use skein_model::{HostId, RaftGroupId};
use skein_raft::Reconcile;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between rounds.
const PERIOD: Duration = Duration::from_millis(500);
/// The timeout for one step.
const WITHIN: Duration = Duration::from_secs(5);

/// The job `lead-cohorts`.
pub(crate) struct LeadCohorts;

impl Job for LeadCohorts {
    const NAME: &str = "lead-cohorts";

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let peer = &cell.peer;
        let led: Vec<_> =
            peer.groups.all().into_iter().filter(|(_, cohort)| cohort.leader().borrow().leading).collect();
        report.progress(format_args!("leading {} cohorts", led.len()));
        let preferred = peer.preferred();
        let duties = led.into_iter().map(|(group, cohort)| {
            let preferred =
                peer.catalog_state().position(group).and_then(|at| preferred.get(at).copied().flatten());
            async move { peer.lead_cohort(group, &cohort, preferred).await }
        });
        futures_util::future::join_all(duties).await;
        if peer.leads_nothing() {
            peer.hand_over_catalog(false).await;
        }
        Ok(Next::Every(PERIOD))
    }
}

impl PeerState {
    /// Runs one reconciliation round for a cohort.
    async fn lead_cohort(&self, group: RaftGroupId, cohort: &Cohort, preferred: Option<HostId>) {
        // A draining peer does not wait for a membership change, which may never finish. The next
        // leader continues it.
        if self.reconcile_members(group, cohort).await || self.leads_nothing() {
            self.hand_over(group, cohort, preferred).await;
        }
    }

    /// Moves the membership one step towards the atlas, and reports progress to the catalog.
    /// Returns whether the membership matches the atlas.
    async fn reconcile_members(&self, group: RaftGroupId, cohort: &Cohort) -> bool {
        // Read the catalog first, because the report must carry the version that was used to
        // determine the membership.
        let state = self.catalog_state();
        let Some(position) = state.position(group) else {
            // A resharding can take hours, so its new cohorts must also readmit rebuilt replicas.
            if let Some(new) = state.new_cohort(group).filter(|new| !new.is_lost())
                && let wanted = state.replicas(&new.hosts)
                && wanted.len() == new.hosts.len()
            {
                // Any unfinished work continues in the next round.
                let _ = tokio::time::timeout(WITHIN, cohort.reconcile(&wanted)).await;
            }
            return false;
        };
        let wanted = state.wanted_replicas(position);
        let hosts = skein_catalog::state::wanted(&state.atlas.cohorts[position]);
        if hosts.len() != wanted.len() {
            self.waits(group, Some("one of the cohort's hosts to join the cell".into()));
            // After a forced recovery, the surviving hosts need not wait for the excluded ones.
            if (hosts - &state.excluded_hosts()).len() == wanted.len() && !wanted.is_empty() {
                // Any unfinished work continues in the next round.
                let _ = tokio::time::timeout(WITHIN, cohort.reconcile(&wanted)).await;
            }
            return false;
        }
        let facts = &state.cohorts[position];
        let term = cohort.leader().borrow().term;
        // The target changed during the move. Keep the current membership until all peers know the
        // new target, instead of first reverting to the origin hosts.
        if matches!(state.atlas.cohorts[position], skein_model::Cohort::Issuing { .. })
            && !facts.lingering_voters.is_empty()
        {
            if !facts.opened {
                self.report_cohort(Report::of(group, term, state.version, None)).await;
            }
            return false;
        }
        let waits = |why: String| {
            self.waits(group, Some(why));
            false
        };
        let step = match tokio::time::timeout(WITHIN, cohort.reconcile(&wanted)).await {
            Ok(Ok(step)) => step,
            Ok(Err(error)) => return waits(format!("a retry: {error}")),
            Err(_) => return waits("a quorum of the cohort".into()),
        };
        self.waits(group, describe_wait(&step));
        let settled = state.atlas.cohorts[position].is_settled();
        if matches!(step, Reconcile::Done) && (!settled || !facts.opened) {
            let report = Report::of(group, term, state.version, Some(&wanted));
            self.report_cohort(report).await;
        } else if !facts.opened {
            self.report_cohort(Report::of(group, term, state.version, None)).await;
        }
        matches!(step, Reconcile::Done)
    }

    pub(crate) async fn report_cohort(&self, report: Report) {
        let group = report.group;
        if let Err(error) = self.catalog.report(report, Instant::now() + WITHIN).await {
            tracing::debug!(%group, %error, "cannot report the cohort's status to the catalog; retrying");
        }
    }
}
