//! The routes for the console and for monitoring programs: statistics, time series, the log, node
//! attributes, queries, and rebalancing plans for the atlas.

pub(crate) mod external;
pub(crate) mod facts;
mod history;
mod keys;
pub(crate) mod partitions;
pub(crate) mod plan;
pub(crate) mod query;
mod samples;
pub(crate) mod series;
pub(crate) mod stats;

use crate::relay::{self, PeerRequest};
use samples::Samples;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skein_cell::{Cell, Job, JobReport, JobResult, Next};
use skein_model::access::{Action, Principal};
use skein_model::locked;
use skein_server::http::headers::clip;
use skein_server::http::params::{self, parameters};
use skein_server::http::problem::{HttpResult, Problem};
use skein_server::http::reply::{JSON, whole};
use skein_server::monitor::wall_micros;
use skein_server::{State, View};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Builds a single-line JSON response.
pub(crate) fn line(value: HttpResult<Value>) -> HttpResult {
    Ok(whole(JSON, format!("{}\n", value?)))
}

pub(crate) async fn log(view: &View<'_>, query: Option<&str>) -> HttpResult<Value> {
    let [after, host] = parameters(query, ["after", "host"]);
    let after = after.map(|raw| params::time("after", raw)).transpose()?.map_or(0, |time| time.0);
    let host = relay::host_or_own(view, host)?;
    // Audit log lines contain user names, addresses and keys, so they require the same permission
    // as `/admin/audit`.
    let with_audit = view.user().allows(&Action::Access);
    let lines: Value = relay::ask(view, host, PeerRequest::Log { after, with_audit }).await?;
    Ok(json!({ "host": host, "lines": lines }))
}

/// Queries the peer given by the `host` parameter, or all peers. Returns their responses, and the
/// JSON fields that identify the peers.
async fn ask_some<T: DeserializeOwned>(
    view: &View<'_>,
    host: Option<&str>,
    request: PeerRequest,
) -> HttpResult<(Vec<T>, Value)> {
    if host == Some("all") {
        let (responses, missing) = relay::ask_all(view, &request).await?;
        return Ok((responses, json!({ "host": "all", "missing": missing })));
    }
    let host = relay::host_or_own(view, host)?;
    Ok((vec![relay::ask(view, host, request).await?], json!({ "host": host, "missing": [] })))
}

/// Parses the names in the `of` parameter, each of which must be in `known`.
fn chosen(raw: &str, known: &[&str]) -> HttpResult<Vec<String>> {
    let check = |name: &str| match known.contains(&name) {
        true => Ok(name.to_owned()),
        false => Err(Problem::bad_request(format!(
            "Unknown value {:?} for the `of` parameter. Choose from {}.",
            clip(name),
            known.join(", ")
        ))),
    };
    let mut names = params::text("of", raw)?.split(',').map(check).collect::<HttpResult<Vec<_>>>()?;
    names.sort_unstable();
    names.dedup();
    Ok(names)
}

/// Converts an estimate to a JSON number with five significant digits.
fn estimate(value: f64) -> Value {
    crate::monitor::samples::number(format!("{value:.4e}").parse().unwrap_or(value))
}

/// This peer's time series.
#[derive(Clone, Default)]
pub(crate) struct SharedHistory(Arc<Mutex<history::History>>);

/// The `record-series` job. Windows are aligned to wall-clock multiples of the step, so that data
/// points can be summed across peers.
pub(crate) struct RecordSeries {
    server: Weak<State>,
    history: SharedHistory,
    /// The metrics at the start of the window.
    before: Option<(Samples, Instant)>,
}

impl RecordSeries {
    pub(crate) fn new(server: Weak<State>, history: SharedHistory) -> RecordSeries {
        RecordSeries { server, history, before: None }
    }
}

impl Job for RecordSeries {
    const NAME: &str = "record-series";

    async fn step(&mut self, cell: &Cell, _: &JobReport) -> JobResult {
        const STEP: u64 = history::STEP_SECONDS * 1_000_000;
        /// The minimum window length. Rates measured over a shorter window would be too noisy.
        const WINDOW_MICROS_MIN: u64 = 1_000_000;
        let Some(server) = self.server.upgrade() else { return Ok(Next::Done) };
        let user = Principal::internal("monitor");
        let view = server.internal_view(&user);
        let (samples, ended) = (Samples::parse(&view.registered_metrics()), Instant::now());
        if let Some((before, began)) = &self.before {
            let seconds = (ended - *began).as_secs_f64();
            let load = view.monitor().hot.finish_window(seconds);
            view.monitor().partitions.finish_window(seconds);
            let mut points = history::points(before, &samples, seconds);
            points.extend(history::cohort_points(&load, cell.atlas().cohorts.len()));
            let slot = ((wall_micros() + STEP / 2) / STEP).saturating_sub(1);
            locked(&self.history.0).push(slot, points);
        }
        self.before = Some((samples, ended));
        let now = wall_micros();
        Ok(Next::After(Duration::from_micros((now + WINDOW_MICROS_MIN).next_multiple_of(STEP) - now)))
    }
}
