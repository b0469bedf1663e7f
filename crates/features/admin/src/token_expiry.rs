//! Warns of tokens that are about to expire.

use skein_api::alerts::{AlertKind, expires_soon};
use skein_api::format::moment;
use skein_cell::{Cell, Job, JobReport, JobResult, Next, Placement};
use skein_model::TxClock;
use skein_model::access::{AccessState, TokenRecord};
use std::collections::BTreeMap;
use std::time::Duration;

const PERIOD: Duration = Duration::from_secs(1);
/// A token with a TTL no longer than this is treated as a session token (such as the console's),
/// provided that its user has another token that expires later.
const SESSION_MAX: Duration = Duration::from_secs(86_400);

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
    for (id, token) in access.tokens() {
        let Some(ends) = token.ends else { continue };
        let left_at = |time: TxClock| Duration::from_micros(ends.0.saturating_sub(time.0));
        let lifetime = left_at(token.created);
        // Suppress the alert for a token that has a replacement. A token issued before the warning
        // period is not assumed to be a replacement, because it may belong to another client with
        // the same user.
        let is_successor = |other: &TokenRecord| {
            let is_later = other.user == token.user && other.ends.is_none_or(|other| ends < other);
            other.replaces == Some(id)
                || is_later && (expires_soon(lifetime, left_at(other.created)) || lifetime <= SESSION_MAX)
        };
        if expires_soon(lifetime, left_at(now)) && !access.tokens().any(|(_, other)| is_successor(other)) {
            let detail = format!("the token expires at {}; `skein user list` shows its owner", moment(ends));
            alerts.insert(format!("token {id}"), detail);
        }
    }
    alerts
}
