//! Records this peer's zone in the catalog, and raises an alert if the atlas does not tolerate the
//! loss of a zone.

use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::tasks::runner::{Job, JobResult, Next};
use skein_api::alerts::AlertKind;
use skein_api::format::count;
use skein_api::operating::zones_at_risk;
use skein_catalog::Command;
use skein_catalog::state::additions::PeerSite;
use skein_model::{CellVersion, Cohort, HostId};
use std::time::Duration;
use tokio::time::Instant;

/// The timeout for the catalog update.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The `check-zones` job.
#[derive(Default)]
pub(crate) struct CheckZones {
    /// The zone is recorded once per process, so that a later atlas can override it.
    is_recorded: bool,
}

impl Job for CheckZones {
    const NAME: &str = "check-zones";

    async fn step(&mut self, cell: &Cell, _: &JobReport) -> JobResult {
        let (peer, mut states) = (&cell.peer, cell.peer.catalog.state());
        let state = states.borrow_and_update().clone();
        let sites = &state.additions.sites;
        let zone = |host: &HostId| Some((*host, sites.get(host)?.domains.first()?.as_str()));
        let zones = state.members.keys().filter_map(zone).collect();
        let alert = |(zone, cohorts)| {
            let detail = format!(
                "the loss of this zone would stop {}; next: run `skein atlas apply --spread all`",
                count(cohorts, "cohort")
            );
            (format!("zone {zone}"), detail)
        };
        let at_risk = zones_at_risk(&zones, state.atlas.cohorts.iter().map(Cohort::target));
        peer.alerts.set(AlertKind::ZoneAtRisk, at_risk.into_iter().map(alert).collect());

        let (host, domains) = (peer.me().host, &peer.options.domains);
        if !self.is_recorded && !domains.is_empty() && state.has(CellVersion::V0_10) {
            if sites.get(&host).is_none_or(|it| it.domains != *domains) {
                let site = PeerSite { domains: domains.clone(), capacity: None };
                peer.catalog
                    .change(Command::PutSites([(host, site)].into()), Instant::now() + TIMEOUT)
                    .await?;
            }
            self.is_recorded = true;
        }
        Ok(Next::When(Box::pin(async move {
            if states.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        })))
    }
}
