//! `/admin/clock`: compares the cell time with the wall clocks, and accepts their step.

use crate::relay::{self, PeerRequest};
use skein_api::status::ClockStatus;
use skein_model::TxClock;
use skein_server::View;
use skein_server::http::params::{parameter, text};
use skein_server::http::problem::{HttpResult, Kind, Problem, json_response};

const SECOND_MICROS: i64 = 1_000_000;
/// The step may have changed by this many seconds since the operator saw it.
const STEP_CHANGE_MAX: u64 = 2;

pub(crate) async fn get(view: &View<'_>) -> HttpResult {
    let step_seconds = wall_offset_micros(view).await? / SECOND_MICROS;
    json_response(&ClockStatus { time: view.cell()?.wall().0, step_seconds })
}

/// Steps the cell time to the median wall clock, on all peers.
pub(crate) async fn accept(view: &View<'_>, query: Option<&str>) -> HttpResult {
    let step = parameter(query, "step").map(|raw| text("step", raw)).transpose()?;
    let step: i64 = step.and_then(|it| it.parse().ok()).ok_or_else(|| {
        Problem::bad_request(
            "The step parameter must be the stepSeconds of GET /admin/clock. Nothing changed.",
        )
    })?;
    let offset = wall_offset_micros(view).await?;
    if STEP_CHANGE_MAX < step.abs_diff(offset / SECOND_MICROS) {
        let detail = format!("The step is {} s, not {step} s. Nothing changed.", offset / SECOND_MICROS);
        return Err(Problem::new(Kind::Stale, detail));
    }
    let time = TxClock(view.cell()?.wall().0.saturating_add_signed(offset));
    let (accepted, missing) = relay::ask_all::<()>(view, &PeerRequest::AcceptTime(time)).await?;
    if accepted.len() <= missing.len() {
        let detail = "Too few peers have confirmed the step, so it may be undone. Send the request again.";
        return Err(Problem::new(Kind::PeerUnreachable, detail));
    }
    json_response(&ClockStatus { time: time.0, step_seconds: 0 })
}

/// How far the lower median of the wall clocks is ahead of the cell time.
async fn wall_offset_micros(view: &View<'_>) -> HttpResult<i64> {
    let (mut offsets, missing) = relay::ask_all::<i64>(view, &PeerRequest::ClockOffset).await?;
    if offsets.len() <= missing.len() {
        let detail = "The clocks of a majority of the peers cannot be read. Nothing changed.";
        return Err(Problem::new(Kind::PeerUnreachable, detail));
    }
    offsets.sort_unstable();
    Ok(offsets[(offsets.len() - 1) / 2])
}
