//! The slow request log: logs slow requests and records them for `/admin/stats?of=slow`.

use crate::handlers::table_names;
use crate::http::params::{Place, RawParams, decoded, key_bytes};
use crate::http::route::{Label, Port, Verb};
use crate::state::State;
use crate::state::monitor::slow::{SlowRequest, explain_phases};
use crate::state::routes::{RowPath, Target};
use http::request::Parts;
use http::{HeaderValue, StatusCode};
use skein_api::load::SeenRow;
use skein_cell::RequestPhase;
use skein_model::access::Principal;
use std::time::Duration;
use tokio::time::Instant;

/// A request whose response is ready.
pub(crate) struct Ended<'a> {
    pub(crate) port: Port,
    pub(crate) parts: &'a Parts,
    pub(crate) id: &'a HeaderValue,
    pub(crate) label: Label,
    pub(crate) status: StatusCode,
    pub(crate) took: Duration,
    pub(crate) phases: Vec<(RequestPhase, Duration)>,
}

#[cold]
pub(crate) fn note(state: &State, Ended { port, parts, id, label, status, took, phases }: Ended<'_>) {
    let user = Principal::internal("log");
    let view = state.internal_view(&user);
    let found = state.routes.find(port, parts.uri.path());
    let route = found.map(|found| found.resource.route(Verb::of(&parts.method)));
    let rows = route.and_then(|route| if let Target::Rows(rows) = route.target { Some(rows) } else { None });
    let table =
        found.filter(|found| rows.is_some() || found.resource.path.contains("{table}")).and_then(|found| {
            let name = decoded("the path", found.name, Place::Path).ok()?;
            table_names::known(&view, &String::from_utf8_lossy(&name), rows == Some(RowPath::Table))
        });
    let key = match rows.zip(found).filter(|_| label == Label::ROW) {
        Some((RowPath::Row, found)) => key_bytes("the path", found.key, Place::Path).ok(),
        Some((RowPath::Table, _)) => RawParams::parse(parts.uri.query()).key().ok().flatten(),
        _ => None,
    };
    let row = table.zip(key);
    let (cohort, leader) = row.as_ref().and_then(|(table, key)| view.cohort_of(*table, key)).unzip();
    let leader = leader.flatten();
    // Server errors are logged separately.
    if !status.is_server_error()
        && let Some(held_back) = state.slow_log.may_log(Instant::now())
    {
        tracing::info!(
            id = ?id, method = %parts.method, route = label.name, ?took, table = table.map(|table| table.to_string()),
            cohort, leader = leader.map(|host| host.to_string()), held_back, "slow request"
        );
    }
    // Record only row requests, because other requests may block by design. Exclude unauthenticated
    // requests, so that they cannot flood the list.
    if route.is_some_and(|it| it.shows_server_clock || it.accepts("After"))
        && status != StatusCode::UNAUTHORIZED
    {
        let (phases, why) = explain_phases(&phases, view.disk_delay());
        view.monitor().slow.push(SlowRequest {
            time: state.now().0,
            host: view.host(),
            request_id: id.to_str().unwrap_or_default().to_owned(),
            method: parts.method.as_str().chars().take(16).collect(),
            route: label.name.to_owned(),
            status: status.as_u16(),
            table,
            row: row.map(|(table, key)| SeenRow::new(table, &key)),
            cohort,
            leader,
            seconds: took.as_secs_f64(),
            phases,
            why,
        });
    }
}
