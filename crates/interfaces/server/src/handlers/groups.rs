//! `/admin/groups` and `/flock/groups`. `skein group` parses the answers with the same types.

mod checks;

use crate::handlers::tables::answer as json;
use crate::http::conditions::Conditions;
use crate::http::headers::{RequestHeaders, clip};
use crate::http::params::{parameters, text};
use crate::http::problem::{Answer, Kind, Problem};
use crate::http::reply::{put_version_tag, whole};
use crate::http::request_body::{BodyLimit, RequestBody, read_body};
use crate::http::route::{GeoRoute, Verb};
use crate::http::versions::{FACT_BYTES_MAX, unless_known, version_wanted};
use crate::state::view::View;
use skein_api::geo::document::GeoDocument;
use skein_api::geo::status::GeoLine;
use skein_catalog::geo::group::GeoGroup;
use skein_geo::QUESTION_BYTES_MAX;
use skein_model::TableId;
use skein_model::access::Action;

/// What a request of a link counts for in the memory budget until the size of its answer is known.
const LINK_RESERVED_BYTES: usize = 256 << 10;

fn geo_line(group: &GeoGroup) -> GeoLine {
    let others = group.others().cloned().collect();
    GeoLine { name: group.name.clone(), cell: group.me.clone(), others, version: group.number }
}

pub(crate) async fn answer(
    view: &View<'_>,
    (route, verb): (GeoRoute, Verb),
    name: &str,
    query: Option<&str>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> Answer {
    match (route, verb) {
        (GeoRoute::Link, _) => link(view, name, headers, body).await,
        (GeoRoute::List, _) => json(&view.groups().iter().map(|it| geo_line(it)).collect::<Vec<_>>()),
        (GeoRoute::Document, Verb::Put) => put(view, name, headers, body).await,
        (GeoRoute::Document, Verb::Delete) => remove(view, name, headers).await,
        (GeoRoute::Document, _) => {
            let group = view.group(name)?;
            let document = json(&group.document)?;
            unless_known(headers, group.number, || document)
        }
        (GeoRoute::Status, _) => json(&view.group_status(name).await?),
        (GeoRoute::Plan, _) => json(&view.plan_group(name, document(view, headers, body).await?).await?),
        (GeoRoute::Routes, _) => json(&view.group_routes(name).await?),
        (GeoRoute::HandOver, _) => hand_over(view, name, query).await,
        (GeoRoute::TakeOver, _) => take_over(view, name, query).await,
        (GeoRoute::Check | GeoRoute::Repair, _) => checks::step(view, route, name, headers, body).await,
        (GeoRoute::Sums, _) => checks::sums(view, name, query).await,
        (GeoRoute::AllowDeletions, _) => json(&view.allow_deletions(name).await?),
        (GeoRoute::DivergentWrites, Verb::Post) => checks::decide(view, name, headers, body).await,
        (GeoRoute::Conflicts | GeoRoute::DivergentWrites, _) => checks::list(view, route, name, query).await,
    }
}

async fn link(view: &View<'_>, name: &str, headers: &RequestHeaders<'_>, body: &mut RequestBody) -> Answer {
    view.check(&Action::Copy(name))?;
    let limit = BodyLimit { what: "A request of a link", bytes_max: QUESTION_BYTES_MAX };
    let request = read_body(view.config(), body, limit, headers.expects_continue).await?;
    let memory = view.config().memory;
    let mut permit =
        memory.try_reserve_for_answer(LINK_RESERVED_BYTES).ok_or_else(Problem::no_memory_for_answer)?;
    let answer = view.answer_link(name, request).await?;
    // An answer cannot split a transaction, so the largest ones must fit, too.
    let counted = answer.len().min(memory.limit() / 4);
    if !permit.try_grow(counted.saturating_sub(LINK_RESERVED_BYTES)) {
        return Err(Problem::no_memory_for_answer());
    }
    Ok(whole("application/octet-stream", permit.hold(answer)))
}

async fn document(
    view: &View<'_>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> Answer<GeoDocument> {
    let limit = BodyLimit { what: "The document of a group", bytes_max: FACT_BYTES_MAX };
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    serde_json::from_slice(&body).map_err(|why| {
        Problem::new(
            Kind::InvalidGroup,
            format!("The body is not the document of a group: {why}. Nothing changed."),
        )
    })
}

async fn put(view: &View<'_>, name: &str, headers: &RequestHeaders<'_>, body: &mut RequestBody) -> Answer {
    let if_version = version_wanted(headers, "the group", view.group(name).map_or(0, |it| it.number))?;
    let group = view.put_group(name, document(view, headers, body).await?, if_version).await?;
    let mut response = json(&geo_line(&group))?;
    put_version_tag(&mut response, group.number);
    Ok(response)
}

async fn remove(view: &View<'_>, name: &str, headers: &RequestHeaders<'_>) -> Answer {
    let conditions = Conditions::parse(headers)?;
    if conditions.if_match.is_some() || conditions.if_none_match.is_some() {
        return Err(Problem::bad_request("A DELETE of a group takes no condition. Nothing changed."));
    }
    json(&match view.remove_group(name).await? {
        Some(group) => geo_line(&group),
        None => GeoLine {
            name: name.to_owned(),
            cell: "the restored cell".to_owned(),
            others: Vec::new(),
            version: 0,
        },
    })
}

async fn hand_over(view: &View<'_>, name: &str, query: Option<&str>) -> Answer {
    let [to, table] = parameters(query, ["to", "table"])?;
    let (to, group) = (required("to", to)?, view.group(name)?);
    json(&view.hand_over(name, &to, table_of(&group, table)?).await?)
}

async fn take_over(view: &View<'_>, name: &str, query: Option<&str>) -> Answer {
    let [at, lost, table] = parameters(query, ["at", "lost", "table"])?;
    let (at, lost, group) = (required("at", at)?, required("lost", lost)?, view.group(name)?);
    if at != group.me {
        let detail = format!("This cell is {}, not {}. Nothing changed.", group.me, clip(&at));
        return Err(Problem::new(Kind::OtherCell, detail));
    }
    let lost = lost.split(',').map(str::to_owned).collect();
    json(&view.take_over(name, lost, table_of(&group, table)?).await?)
}

/// The value of a parameter that names cells.
fn required(name: &str, raw: Option<&str>) -> Answer<String> {
    match raw.filter(|raw| !raw.is_empty()) {
        Some(raw) => Ok(text(name, raw)?.into_owned()),
        None => Err(Problem::bad_request(format!(
            "The parameter {name} needs the name of a cell. Nothing changed."
        ))),
    }
}

/// The table of a group that the parameter `table` names.
fn table_of(group: &GeoGroup, raw: Option<&str>) -> Answer<Option<TableId>> {
    let Some(name) = raw.map(|raw| text("table", raw)).transpose()? else { return Ok(None) };
    match group.ranges.iter().find(|range| range.share.name == name) {
        Some(range) => Ok(Some(range.share.table)),
        None => Err(Problem::new(
            Kind::TableNotFound,
            format!("Group {} has no table {:?}. Nothing changed.", group.name, clip(&name)),
        )),
    }
}
