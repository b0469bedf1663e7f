//! `GET /admin/series`: time series of the main metrics over the last hour or day.

use super::{SharedHistory, ask_some, chosen, estimate};
use crate::monitor::history::{self, COHORT, Chart};
use crate::relay::PeerRequest;
use serde_json::{Value, json};
use skein_model::locked;
use skein_server::View;
use skein_server::http::headers::clip;
use skein_server::http::params::parameters;
use skein_server::http::problem::{HttpResult, Problem};

/// Collects the named series from this peer.
pub(crate) fn collect(history: &SharedHistory, of_day: bool, names: &[String]) -> Chart {
    let selects = |series: &str| {
        names.iter().any(|name| name == series || (name == COHORT && series.starts_with(COHORT)))
    };
    locked(&history.0).chart(of_day, selects)
}

pub(crate) async fn get(view: &View<'_>, query: Option<&str>) -> HttpResult<Value> {
    let [span, of, host] = parameters(query, ["span", "of", "host"]);
    let of_day = match span {
        None | Some("1h") => false,
        Some("24h") => true,
        Some(other) => {
            return Err(Problem::bad_request(format!(
                "Invalid span: {}. It must be 1h or 24h.",
                clip(other)
            )));
        }
    };
    let known: Vec<&str> = history::names().chain([COHORT]).collect();
    let names = match of {
        Some(raw) => chosen(raw, &known)?,
        None => known.iter().map(|name| (*name).to_owned()).collect(),
    };
    let request = PeerRequest::Series { of_day, names: names.clone() };
    let (charts, mut response) = ask_some(view, host, request).await?;
    let chart = Chart::merged(charts);
    let gaps = vec![None; (chart.end - chart.start) as usize];
    let item = |name: &str| {
        let (title, unit) = history::title_and_unit(name);
        let values = chart.series.get(name).unwrap_or(&gaps).iter();
        let values: Value = values.map(|value| value.map(|value| estimate(value.into()))).collect();
        json!({ "name": name, "title": title, "unit": unit, "values": values })
    };
    let mut cohorts: Vec<&str> =
        chart.series.keys().map(String::as_str).filter(|it| it.starts_with(COHORT)).collect();
    cohorts.sort_by_key(|name| name.len());
    let fixed = history::names().filter(|name| names.iter().any(|it| it == name));
    let step = history::step_seconds(of_day);
    response["start"] = chart.start.saturating_mul(step * 1_000_000).into();
    response["step"] = step.into();
    response["series"] = fixed.map(&item).chain(cohorts.into_iter().map(&item)).collect();
    Ok(response)
}
