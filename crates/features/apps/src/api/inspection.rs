//! `/admin/apps/APP/events` and `/admin/apps/APP/runs`.

use super::permissions;
use crate::RunId;
use crate::runtime::{EventAction, EventFilter, EventId};
use bytes::Bytes;
use serde::Serialize;
use skein_api::apps::Page;
use skein_model::access::Action;
use skein_server::http::params::{Place, encode, key_bytes, parameters, text, time};
use skein_server::http::problem::{HttpResult, Problem, json_response};
use skein_server::route::{Request, Verb};

fn run_id(text: &str) -> HttpResult<RunId> {
    RunId::parse(text).ok_or_else(|| Problem::bad_request("A run ID has 32 hexadecimal digits."))
}

fn event_id(text: &str) -> HttpResult<EventId> {
    EventId::parse(text).ok_or_else(|| Problem::bad_request("An event ID has 24 hexadecimal digits."))
}

/// Parses the `from` parameter.
pub(super) fn page_start(from: Option<&str>) -> HttpResult<Bytes> {
    from.map_or(Ok(Bytes::new()), |it| key_bytes("the `from` parameter", it, Place::Query))
}

fn page<T: Serialize>((items, next): (Vec<T>, Option<Bytes>)) -> HttpResult {
    json_response(&Page { items, next: next.map(|key| encode(&key).to_string()) })
}

pub(super) async fn events(Request { view, verb, name, query, .. }: Request<'_>) -> HttpResult {
    let apps = permissions::apps(view, &Action::Access)?;
    let [handler, id, run, from] = parameters(query, ["handler", "id", "run", "from"]);
    let action = match verb {
        Verb::Post => EventAction::Retry,
        Verb::Delete if id.or(run).is_none() => {
            return Err(Problem::bad_request(
                "Specify the events to cancel with `id` or `run`. Nothing changed.",
            ));
        }
        Verb::Delete => EventAction::Cancel,
        _ => EventAction::List,
    };
    let handler = handler.map(|it| text("handler", it)).transpose()?;
    let (id, run) = (id.map(event_id).transpose()?, run.map(run_id).transpose()?);
    let filter = EventFilter { handler: handler.as_deref(), id, run };
    let app = apps.app(name, view.deadline()).await?;
    page(apps.events(&view.cell()?, &app, &filter, action, page_start(from)?).await?)
}

pub(super) async fn runs(Request { view, verb, name, query, .. }: Request<'_>) -> HttpResult {
    let apps = permissions::apps(view, &Action::Access)?;
    apps.app(name, view.deadline()).await?;
    let [run, since, from] = parameters(query, ["run", "since", "from"]);
    if run.is_none() && verb != Verb::Delete {
        let since = since.map(|it| time("since", it)).transpose()?.unwrap_or_default();
        return page(apps.runs(name, since, page_start(from)?).await?);
    }
    if since.or(from).is_some() {
        return Err(Problem::bad_request("The parameter `run` cannot be combined with `since` or `from`."));
    }
    let run = run_id(run.unwrap_or_default())?;
    if verb != Verb::Delete {
        return json_response(&apps.run(name, run).await?);
    }
    super::calls::cancel(view, apps, name, run).await
}
