//! Request forwarding for `?host=`: any peer can accept a peer-specific request and proxy it to the
//! target peer.
//!
//! The receiving peer checks the client's permissions, and hides anything that the client is not
//! permitted to see. It then runs the request locally, or forwards it as JSON.

use crate::recent_log::RecentLog;
use crate::{drives, monitor};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use skein_cell::{CallError, Service};
use skein_model::access::{Action, Principal};
use skein_model::{HostId, TxClock};
use skein_server::http::headers::clip;
use skein_server::http::params::text;
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::{State, View};
use std::sync::Weak;
use std::time::Duration;
use tokio::time::Instant;

/// The timeout for a read-only request to one peer.
const LOOK_WITHIN: Duration = Duration::from_secs(2);
/// How long a request sent to all peers waits for the slowest peer.
const ALL_WITHIN: Duration = Duration::from_secs(1);

/// A request to one peer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum PeerRequest {
    Stats { categories: Vec<String> },
    Series { of_day: bool, names: Vec<String> },
    Log { after: u64, with_audit: bool },
    Jobs,
    Drives,
    ChangeDrives(Value),
    Drain(bool),
    ClockOffset,
    AcceptTime(TxClock),
    BusiestPartitions,
}

impl PeerRequest {
    fn changes(&self) -> bool {
        matches!(self, PeerRequest::ChangeDrives(_) | PeerRequest::Drain(_) | PeerRequest::AcceptTime(_))
    }

    async fn run(self, view: &View<'_>) -> HttpResult<Value> {
        Ok(match self {
            PeerRequest::Stats { categories } => {
                json!(monitor::stats::collect(view, &view.cell()?, view.shared()?, &categories))
            }
            PeerRequest::Series { of_day, names } => {
                json!(monitor::series::collect(view.shared()?, of_day, &names))
            }
            PeerRequest::Log { after, with_audit } => {
                json!(view.shared::<RecentLog>()?.lines(after, with_audit))
            }
            PeerRequest::BusiestPartitions => json!(monitor::partitions::busiest_here(view)),
            PeerRequest::Jobs => json!(view.cell()?.monitor().jobs()),
            PeerRequest::Drives => json!(view.cell()?.admin().drives().await),
            PeerRequest::ChangeDrives(change) => json!(drives::change(view, &change).await?),
            PeerRequest::ClockOffset => json!(view.cell()?.admin().clock_offset_micros()),
            PeerRequest::AcceptTime(now) => {
                view.cell()?.admin().accept_time(now);
                Value::Null
            }
            PeerRequest::Drain(on) => {
                view.cell()?.admin().drain(on);
                Value::Null
            }
        })
    }
}

/// A request forwarded to another peer.
#[derive(Serialize, Deserialize)]
struct Relayed {
    request: PeerRequest,
    user: String,
    from: HostId,
    /// The version of the access list that authorised the request.
    access: u64,
}

/// An error returned for a forwarded request.
#[derive(Serialize, Deserialize)]
struct RelayedProblem {
    kind: String,
    detail: String,
    /// The `errors` field, as JSON.
    errors: Option<String>,
}

/// The host given by a parameter, defaulting to the local host.
pub(crate) fn host_or_own(view: &View<'_>, raw: Option<&str>) -> HttpResult<HostId> {
    let Some(host) = raw.map(parse_host).transpose()?.filter(|host| *host != view.host()) else {
        return Ok(view.host());
    };
    if view.cell()?.monitor().peers().iter().any(|peer| peer.host == host) {
        return Ok(host);
    }
    Err(Problem::bad_request(format!(
        "The cell has no peer {host}; /admin/status lists all peers. Nothing changed."
    )))
}

/// Parses the value of the `host` parameter.
pub(crate) fn parse_host(raw: &str) -> HttpResult<HostId> {
    let text = text("host", raw)?;
    text.parse().map_err(|why| {
        Problem::bad_request(format!("Invalid host ID: {} ({why}). Nothing changed.", clip(&text)))
    })
}

/// Sends a request to a peer, which may be the local peer.
pub(crate) async fn ask<T: DeserializeOwned>(
    view: &View<'_>,
    host: HostId,
    request: PeerRequest,
) -> HttpResult<T> {
    let deadline = if request.changes() { view.deadline() } else { Instant::now() + LOOK_WITHIN };
    ask_until(view, host, request, deadline).await
}

/// Sends a request to all peers. Returns the responses, and the peers that did not respond.
pub(crate) async fn ask_all<T: DeserializeOwned>(
    view: &View<'_>,
    request: &PeerRequest,
) -> HttpResult<(Vec<T>, Vec<HostId>)> {
    let deadline = Instant::now() + ALL_WITHIN;
    let hosts: Vec<HostId> = view.cell()?.monitor().peers().iter().map(|peer| peer.host).collect();
    let asked = hosts.iter().map(|host| ask_until::<T>(view, *host, request.clone(), deadline));
    let responses = futures_util::future::join_all(asked).await;
    let missing = hosts
        .iter()
        .zip(&responses)
        .filter(|(_, response)| response.is_err())
        .map(|(host, _)| *host)
        .collect();
    Ok((responses.into_iter().flatten().collect(), missing))
}

async fn ask_until<T: DeserializeOwned>(
    view: &View<'_>,
    host: HostId,
    request: PeerRequest,
    deadline: Instant,
) -> HttpResult<T> {
    let unreadable = |why: serde_json::Error| {
        let detail =
            format!("Cannot parse the response from {host}: {why}. Upgrade the older of the two peers.");
        Problem::new(Kind::Internal, detail)
    };
    if host == view.host() {
        return serde_json::from_value(request.run(view).await?).map_err(unreadable);
    }
    // Read the access list version before checking permissions, so that it is never newer than the
    // list used for the check.
    let access = view.catalog().access.version();
    if request.changes() {
        view.check(&Action::Operate)?;
    }
    let relayed = Relayed { request, user: view.user().name().to_owned(), from: view.host(), access };
    let response = ask_server(view, host, json!(relayed).to_string().into(), deadline).await?;
    let response: Result<T, RelayedProblem> = serde_json::from_slice(&response).map_err(unreadable)?;
    response.map_err(|RelayedProblem { kind, detail, errors }| {
        let kind = Kind::ALL.iter().copied().find(|it| it.name() == kind).unwrap_or(Kind::Internal);
        let mut problem = Problem::new(kind, detail);
        problem.members.extend(errors.map(|errors| ("errors", errors.into())));
        problem
    })
}

/// Handles a request forwarded by another peer.
pub(crate) async fn respond(state: Weak<State>, body: Bytes) -> Bytes {
    let response = run_relayed(&state, &body).await.map_err(|problem| RelayedProblem {
        kind: problem.kind.name().to_owned(),
        errors: drives::errors(&problem).map(|errors| String::from_utf8_lossy(&errors).into_owned()),
        detail: problem.detail,
    });
    json!(response).to_string().into()
}

async fn run_relayed(state: &Weak<State>, body: &[u8]) -> HttpResult<Value> {
    let state =
        state.upgrade().ok_or_else(|| Problem::new(Kind::ShuttingDown, "The target peer is stopping."))?;
    let Relayed { request, user, from, access } = serde_json::from_slice(body).map_err(|why| {
        Problem::bad_request(format!(
            "The target peer does not recognise the request: {why}. Upgrade the older of the two peers."
        ))
    })?;
    let principal = Principal::internal(&user);
    let view = state.internal_view(&principal);
    if access < view.catalog().access.version() {
        let detail = "Permissions were checked against an older access list than the one on the target \
            peer. Nothing changed. Try again.";
        return Err(Problem::new(Kind::AccessChanged, detail));
    }
    if request.changes() {
        tracing::info!(target: "audit", user, via = %from, ?request, "received a relayed request to modify this peer");
    }
    request.run(&view).await
}

/// Sends a request to another peer's server.
async fn ask_server(view: &View<'_>, host: HostId, body: Bytes, deadline: Instant) -> HttpResult<Bytes> {
    let cell = view.cell()?;
    let response = tokio::time::timeout_at(deadline, cell.ask(Service::Relay, host, body, deadline)).await;
    let unknown = "If a change was requested, it may have been applied.";
    let detail = match response {
        Ok(Ok(response)) => return Ok(response),
        Ok(Err(error @ CallError::NotSent { .. })) => format!("{error}. Nothing changed."),
        Ok(Err(error @ CallError::NoResponse { .. })) => format!("{error}. {unknown}"),
        Ok(Err(CallError::Failed(why))) => format!("{host} cannot respond: {why}."),
        Err(_) => format!("{host} did not respond in time. {unknown}"),
    };
    Err(Problem::new(Kind::PeerUnreachable, format!("The peer {detail} /admin/status shows its health.")))
}

#[cfg(test)]
skein_testkit::golden_layout!(
    golden_admin_json,
    skein_model::CellVersion::FIRST,
    Relayed,
    RelayedProblem,
    monitor::stats::PeerStats,
    skein_api::operating::Balancing
);
