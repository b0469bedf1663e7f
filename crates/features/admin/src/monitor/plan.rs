//! `/admin/atlas/plan`, `cancel` and `balance`: the HTTP API for rebalancing, equivalent to
//! `skein atlas`.

use crate::{atlas, balancer};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use skein_api::operating::{self, BalanceSchedule, Proposal, SpreadRequest};
use skein_api::status::CellStatus;
use skein_model::Cohort;
use skein_server::View;
use skein_server::http::headers::RequestHeaders;
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::request_body::{BodyLimit, RequestBody, read_body};
use skein_server::http::versions::FACT_BYTES_MAX;
use skein_server::route::Verb;
use std::time::Duration;
use tokio::sync::Semaphore;

/// Maximum peers per request. The cost of placement grows steeply with the number of peers.
const PEERS_MAX: usize = 256;
/// Maximum replicas per request, which also bounds the cost of placement.
const REPLICAS_MAX: usize = 9;

/// Planning runs to completion even if the client disconnects, so only one plan is computed at a
/// time.
static PLANNING: Semaphore = Semaphore::const_new(1);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PlanBody {
    atlas: Option<Box<RawValue>>,
    #[serde(default)]
    spread: Vec<String>,
    replicas: Option<usize>,
    cohorts: Option<usize>,
}

fn invalid(why: impl ToString) -> Box<Problem> {
    Problem::new(
        Kind::InvalidAtlas,
        format!("Cannot create a plan: {}.", why.to_string().trim_end_matches('.')),
    )
}

pub(crate) async fn plan(
    view: &View<'_>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult<Value> {
    let limit = BodyLimit { what: "An atlas", bytes_max: FACT_BYTES_MAX };
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    let body = serde_json::from_slice(&body)
        .map_err(|why| invalid(format!(r#"{why}; send, for example, {{"spread":["all"]}}"#)))?;
    let Ok(Ok(turn)) = tokio::time::timeout_at(view.deadline(), PLANNING.acquire()).await else {
        let detail = "This peer is still computing another plan. Try again, or use `skein atlas plan`.";
        return Err(Problem::overloaded(detail, Duration::from_secs(1)));
    };
    let status = view.cell()?.monitor().status(view.deadline()).await;
    // Use a blocking thread, because computing the placement for many cohorts is slow.
    let planning = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        planned(&status, body)
    });
    planning.await.map_err(|why| Problem::new(Kind::Internal, format!("Planning failed: {why}")))?
}

fn planned(
    status: &CellStatus,
    PlanBody { atlas, spread, replicas, cohorts }: PlanBody,
) -> HttpResult<Value> {
    let proposal = match atlas {
        Some(atlas) if spread.is_empty() && replicas.or(cohorts).is_none() => {
            Proposal::parse(atlas.get()).map_err(invalid)?
        }
        None if PEERS_MAX < spread.len() || Some(REPLICAS_MAX) < replicas => {
            return Err(invalid(format!(
                "server-side planning supports at most {PEERS_MAX} listed peers and {REPLICAS_MAX} \
                 replicas; use `skein atlas plan`"
            )));
        }
        None if !spread.is_empty() => {
            let spread =
                spread.iter().map(|peer| peer.parse()).collect::<Result<_, String>>().map_err(invalid)?;
            operating::propose(status, &SpreadRequest { spread, replicas, cohorts }).map_err(invalid)?
        }
        _ => {
            return Err(invalid(
                "specify either `atlas`, or `spread` with optional `replicas` and `cohorts`",
            ));
        }
    };
    let Proposal { targets, advice, .. } = &proposal;
    Ok(json!({
        "atlasVersion": status.atlas_version,
        "atlas": proposal.to_json(),
        "leaders": operating::leaders_after(status, targets),
        "text": operating::plan(status, targets),
        "advice": advice,
        "needsConsent": operating::needs_consent(status, targets),
    }))
}

pub(crate) async fn cancel(view: &View<'_>) -> HttpResult<Value> {
    let status = view.cell()?.monitor().status(view.deadline()).await;
    let cancellation = operating::cancel(&status)
        .map_err(|why| Problem::new(Kind::TooLate, format!("The change cannot be cancelled: {why}.")))?;
    let cancelled = cancellation.targets.is_some();
    if let Some(targets) = cancellation.targets {
        let cohorts = targets.into_iter().map(|hosts| Cohort::Settled { hosts }).collect();
        atlas::apply(view, cohorts, Some(status.atlas_version)).await?;
    }
    Ok(json!({ "cancelled": cancelled, "message": cancellation.message }))
}

/// Shows, sets or removes the rebalancing schedule.
pub(crate) async fn balance(
    view: &View<'_>,
    verb: Verb,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult<Value> {
    let schedule = match verb {
        Verb::Put => {
            let wrong =
                |why: String| Problem::bad_request(format!("Invalid schedule: {why}. Nothing changed."));
            let limit = BodyLimit { what: "A schedule", bytes_max: 32 << 10 };
            let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
            let schedule: BalanceSchedule = serde_json::from_slice(&body).map_err(|why| {
                wrong(format!(
                    r#"{why}; send, for example, {{"at":"03:00","moveMax":"5%","spread":["all"]}}"#
                ))
            })?;
            if PEERS_MAX < schedule.spread.len() {
                return Err(wrong(format!("server-side planning supports at most {PEERS_MAX} listed peers")));
            }
            schedule
                .check(&view.cell()?.monitor().status(view.deadline()).await)
                .map_err(|why| wrong(why.to_string()))?;
            Some(schedule)
        }
        Verb::Delete => None,
        _ => return Ok(json!(balancer::balancing(view).await?)),
    };
    Ok(json!(balancer::schedule_balancing(view, schedule).await?))
}
