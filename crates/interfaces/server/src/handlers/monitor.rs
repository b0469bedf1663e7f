//! The routes for the console and for monitoring programs: statistics, series, the log, facts,
//! queries, and plans for the atlas.

mod facts;
mod plan;
mod query;
pub(crate) mod series;
pub(crate) mod stats;

use crate::handlers::relay::{self, PeerRequest};
use crate::http::headers::{RequestHeaders, clip};
use crate::http::params::{self, parameters};
use crate::http::problem::{Answer, Problem};
use crate::http::reply::{JSON, whole};
use crate::http::request_body::RequestBody;
use crate::http::route::{MonitorRoute, Verb};
use crate::state::view::View;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skein_model::access::Action;

/// Answers a request. `name` is the segment that names a fact.
pub(crate) async fn answer(
    view: &View<'_>,
    (route, verb): (MonitorRoute, Verb),
    name: &str,
    query: Option<&str>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> Answer {
    // An ignored `host` would look as if another peer had done it.
    let is_plain = query.is_none_or(str::is_empty);
    let answer = match route {
        MonitorRoute::Stats => stats::get(view, query).await?,
        MonitorRoute::Series => series::get(view, query).await?,
        MonitorRoute::Log => log(view, query).await?,
        _ if !is_plain => {
            return Err(Problem::bad_request("This path takes no parameters. Nothing changed."));
        }
        MonitorRoute::Query => query::post(view, headers, body).await?,
        MonitorRoute::Plan => plan::plan(view, headers, body).await?,
        MonitorRoute::Cancel => plan::cancel(view).await?,
        MonitorRoute::Balance => plan::balance(view, verb, headers, body).await?,
        MonitorRoute::Fact if verb == Verb::Put => return facts::put(view, name, headers, body).await,
        MonitorRoute::Fact => return facts::delete(view, name),
    };
    Ok(whole(JSON, format!("{answer}\n")))
}

async fn log(view: &View<'_>, query: Option<&str>) -> Answer<Value> {
    let [after, host] = parameters(query, ["after", "host"])?;
    let after = after.map(|raw| params::time("after", raw)).transpose()?.map_or(0, |time| time.0);
    let host = relay::host_or_own(view, host)?;
    // These lines name users, addresses and keys, as `/admin/audit` does.
    let with_audit = view.user().allows(&Action::Access);
    let lines: Value = relay::ask(view, host, PeerRequest::Log { after, with_audit }).await?;
    Ok(json!({ "host": host, "lines": lines }))
}

/// Asks the peer that the parameter `host` names, or all. Returns their answers, and the members
/// that say whose they are.
async fn ask_some<T: DeserializeOwned>(
    view: &View<'_>,
    host: Option<&str>,
    request: PeerRequest,
) -> Answer<(Vec<T>, Value)> {
    if host == Some("all") {
        let (answers, missing) = relay::ask_all(view, &request).await;
        return Ok((answers, json!({ "host": "all", "missing": missing })));
    }
    let host = relay::host_or_own(view, host)?;
    Ok((vec![relay::ask(view, host, request).await?], json!({ "host": host, "missing": [] })))
}

/// The names in the parameter `of`, each of which has to be known.
fn chosen(raw: &str, known: &[&str]) -> Answer<Vec<String>> {
    let check = |name: &str| match known.contains(&name) {
        true => Ok(name.to_owned()),
        false => Err(Problem::bad_request(format!(
            "The parameter of names {:?}, which does not exist. Choose from {}.",
            clip(name),
            known.join(", ")
        ))),
    };
    let mut names = params::text("of", raw)?.split(',').map(check).collect::<Answer<Vec<_>>>()?;
    names.sort_unstable();
    names.dedup();
    Ok(names)
}

/// An estimate for JSON, with five significant digits.
fn estimate(value: f64) -> Value {
    crate::state::monitor::samples::number(format!("{value:.4e}").parse().unwrap_or(value))
}
