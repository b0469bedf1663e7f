//! Warns of tokens that are about to expire, or have expired without a replacement.

use skein_api::alerts::AlertKind;
use skein_api::format::moment;
use skein_cell::{Cell, Job, JobReport, JobResult, Next, Placement};
use skein_model::TxClock;
use skein_model::access::AccessState;
use std::collections::BTreeMap;
use std::time::Duration;

const PERIOD: Duration = Duration::from_secs(1);

/// The `watch-tokens` job.
pub(crate) struct WatchTokens;

impl Job for WatchTokens {
    const NAME: &str = "watch-tokens";
    const PLACEMENT: Placement = Placement::CatalogLeader;

    async fn step(&mut self, cell: &Cell, _: &JobReport) -> JobResult {
        let access = cell.state().access.clone();
        cell.alerts().set(AlertKind::TokenExpiring, expiring(&access, cell.now()));
        let any_expires = access.tokens().any(|(_, token)| token.ends.is_some());
        Ok(Next::Idle(if any_expires { PERIOD } else { Duration::MAX }))
    }

    async fn stand_down(&mut self, cell: &Cell) {
        cell.alerts().set(AlertKind::TokenExpiring, BTreeMap::new());
    }
}

/// Returns the alert subjects and details. User names are omitted, because alerts are visible to
/// anyone with the `observe` permission.
fn expiring(access: &AccessState, now: TxClock) -> BTreeMap<String, String> {
    let mut alerts = BTreeMap::new();
    for (id, ends) in access.expiring_tokens(now) {
        let verb = if ends <= now { "expired" } else { "expires" };
        let detail = format!("the token {verb} at {}; `skein user list` shows its owner", moment(ends));
        alerts.insert(format!("token {id}"), detail);
    }
    alerts
}
