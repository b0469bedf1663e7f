//! The second phase of finalising an upgrade: activates the new cell version once every member's
//! directory requires it.

use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::tasks::runner::{Job, JobResult, Next, Placement};
use skein_catalog::Command;
use skein_catalog::state::upgrade::obstacles;
use skein_model::planted::{self, Bug};
use skein_model::{CellVersion, StoreId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between the first surveys.
const PERIOD: Duration = Duration::from_millis(250);
/// After this many surveys, an incomplete one is a failure, which eventually raises an alert.
const SURVEYS_MAX: u32 = 20;
/// The timeout for the catalog update.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The `finalize-upgrade` job.
#[derive(Default)]
pub(crate) struct FinalizeUpgrade {
    /// The version that each directory is known to require.
    required: BTreeMap<StoreId, CellVersion>,
    surveys: u32,
}

impl Job for FinalizeUpgrade {
    const NAME: &str = "finalize-upgrade";
    const PLACEMENT: Placement = Placement::CatalogLeader;

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let (catalog, state) = (&cell.peer.catalog, cell.peer.catalog_state());
        let Some(version) = state.cell_version.finalizing() else {
            *self = FinalizeUpgrade::default();
            report.progress(format_args!("cell version {}", state.cell_version.active));
            if state.has(CellVersion::V0_10) && state.additions.active_since.is_none() {
                catalog.change(Command::ActiveSince(cell.now()), Instant::now() + TIMEOUT).await?;
            }
            return Ok(Next::Idle(Duration::from_secs(60)));
        };
        let mut waiting = state.members.clone();
        waiting.retain(|_, store| self.required.get(store) < Some(&version));
        let survey = catalog.survey_versions(waiting.clone()).await;
        self.required.extend(survey.values().flatten().map(|it| (it.store, it.required)));
        waiting.retain(|_, store| self.required.get(store) < Some(&version));

        if let Some(host) = waiting.keys().next().filter(|_| !planted::is(Bug::HastyActivation)) {
            let (done, all) = (state.members.len() - waiting.len(), state.members.len());
            report.progress(format_args!("{done} of {all} peers have confirmed cell version {version}"));
            self.surveys += 1;
            if self.surveys <= SURVEYS_MAX {
                return Ok(Next::After(PERIOD));
            }
            let unsaved = || format!("host {host} has not saved the version; check its log and its disk");
            return Err(obstacles(&survey, version).unwrap_or_else(unsaved).into());
        }
        let command =
            Command::ActivateVersion { version, confirmed: state.members.values().copied().collect() };
        if catalog.change(command, Instant::now() + TIMEOUT).await?.changed {
            tracing::info!(%version, "the upgrade is finalised");
        }
        Ok(Next::Idle(PERIOD))
    }
}
