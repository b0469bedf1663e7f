//! Removes expired tokens from the catalog. A peer without replicas relies solely on its own clock;
//! removal ensures that a token stays invalid on that peer even if the clock is set back.

use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::tasks::runner::{Job, JobResult, Next, Placement};
use skein_catalog::{AccessChange, Command};
use std::time::Duration;
use tokio::time::Instant;

/// The interval between checks.
const PERIOD: Duration = Duration::from_secs(30);
/// The timeout for the catalog update.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The `expire-tokens` job.
pub(crate) struct ExpireTokens;

impl Job for ExpireTokens {
    const NAME: &str = "expire-tokens";
    const PLACEMENT: Placement = Placement::CatalogLeader;

    async fn step(&mut self, cell: &Cell, _: &JobReport) -> JobResult {
        let peer = &cell.peer;
        let now = peer.now();
        if peer.catalog_state().access.expire(now).is_some() {
            let command = Command::ChangeAccess { change: AccessChange::Expire, now };
            peer.catalog.change(command, Instant::now() + TIMEOUT).await?;
        }
        Ok(Next::Every(PERIOD))
    }
}
