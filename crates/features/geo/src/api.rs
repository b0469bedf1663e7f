//! The HTTP routes for cross-cell replication: `/admin/groups` and `/flock/groups`. `skein group`
//! parses the responses with the same types.

mod checks;
mod headers;
mod latest;
mod rows;

use crate::QUESTION_BYTES_MAX;
use crate::rules::messages::Links;
use crate::runtime::{Geo, GeoError};
use skein_api::geo::document::GeoDocument;
use skein_api::geo::status::GeoLine;
use skein_catalog::geo::group::GeoGroup;
use skein_cell::Cell;
use skein_model::TableId;
use skein_model::access::Action;
use skein_model::access::Action::{Access, Observe, Operate};
use skein_server::http::headers::{RequestHeaders, clip};
use skein_server::http::params::{parameters, text};
use skein_server::http::problem::{HttpResult, Kind, Problem, json_response};
use skein_server::http::reply::{JSON, put_version_tag, whole};
use skein_server::http::request_body::{BodyLimit, RequestBody, read_body};
use skein_server::http::versions::{FACT_BYTES_MAX, unless_known, version_wanted};
use skein_server::route::Verb::{Delete, Post, Put};
use skein_server::route::{
    ADMIN, DATA, FROM_PAGE, IF_ABSENT, IF_MATCH, IF_NONE_MATCH, Needs, Parameter, READ, Route, TABLE,
};
use skein_server::{Extensions, View};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The number of bytes provisionally reserved from the memory budget for a link request, before the
/// size of its response is known.
const LINK_RESERVED_BYTES: usize = 256 << 10;

/// The minimum timeout for a request that waits for other cells or for all cohorts.
const PATIENCE: Duration = Duration::from_secs(30);
const BINARY: &str = "application/octet-stream";

const SEE: Needs = Needs::OneOf(&[Observe, Operate]);
/// Requires the `access` permission. A group document lets other machines read and write tables,
/// which is equivalent to adding a user. Plans, checks and listings expose or modify rows in all of
/// the group's tables.
const ACCESS: Needs = Needs::OneOf(&[Access]);

const GROUP: Parameter = Parameter::path("group", "The group's name.");
const ROW_KEY: Parameter = Parameter::query("key", "The row's key.").required();
const TO_CELL: Parameter = Parameter::query("to", "The name of the new writer.").required();
const GROUP_TABLE: Parameter =
    Parameter::query("table", "Restrict the operation to the ranges of this table.");
const AT_CELL: Parameter =
    Parameter::query("at", "The name of the intended cell. Any other cell rejects the request.").required();
const LOST: Parameter =
    Parameter::query("lost", "The names of the lost cells, separated by commas.").required();
const SUMS_AT: Parameter = Parameter::query(
    "at",
    "The timestamp at which to read the rows. If omitted, the response contains only a timestamp.",
);

/// This crate's entries in the route table.
fn routes() -> Vec<Route> {
    let routes = [
        Route::new(ADMIN, READ, &["/admin/groups"], SEE, |r| {
            Box::pin(async move {
                json_response(&geo(r.view)?.groups().iter().map(|it| geo_line(it)).collect::<Vec<_>>())
            })
        })
        .summary("List this cell's replication groups.")
        .refreshes_catalog(),
        Route::new(ADMIN, READ, &["/admin/groups/{group}"], SEE, |r| {
            Box::pin(async move { get(r.view, r.name, r.headers) })
        })
        .summary("Get a group's document. The ETag header contains its version.")
        .parameters(&[GROUP, IF_NONE_MATCH])
        .refreshes_catalog(),
        Route::new(ADMIN, &[Put], &["/admin/groups/{group}"], ACCESS, |r| {
            Box::pin(put(r.view, r.name, r.headers, r.body))
        })
        .summary("Join a group, or replace its document.")
        .parameters(&[GROUP, IF_MATCH, IF_ABSENT])
        .body(JSON, "Value")
        .refreshes_catalog(),
        Route::new(ADMIN, &[Delete], &["/admin/groups/{group}"], ACCESS, |r| {
            Box::pin(remove(r.view, r.name))
        })
        .summary("Leave a group. No rows are deleted.")
        .parameters(&[GROUP])
        .refreshes_catalog(),
        Route::new(ADMIN, READ, &["/admin/groups/{group}/status"], SEE, |r| {
            Box::pin(
                async move { json_response(&geo(r.view)?.group_status(r.name, r.view.deadline()).await?) },
            )
        })
        .summary("Get a group's writers and the status of its links to this cell.")
        .parameters(&[GROUP]),
        Route::new(ADMIN, &[Post], &["/admin/groups/{group}/plan"], ACCESS, |r| {
            Box::pin(plan(r.view, r.name, r.headers, r.body))
        })
        .summary("Preview the data that a group document would copy, without changing anything.")
        .parameters(&[GROUP])
        .body(JSON, "Value"),
        Route::new(ADMIN, READ, &["/admin/groups/{group}/routes"], SEE, |r| {
            Box::pin(async move {
                json_response(&geo(r.view)?.group_routes(r.name, group_deadline(r.view)).await?)
            })
        })
        .summary("Get the cohorts, leaders and replication lag of every cell in a group.")
        .parameters(&[GROUP]),
        Route::new(ADMIN, &[Post], &["/admin/groups/{group}/hand-over"], Needs::OneOf(&[Operate]), |r| {
            Box::pin(hand_over(r.view, r.name, r.query))
        })
        .summary("Switch over: make another cell the writer.")
        .parameters(&[GROUP, TO_CELL, GROUP_TABLE])
        .refreshes_catalog(),
        Route::new(ADMIN, &[Post], &["/admin/groups/{group}/take-over"], Needs::OneOf(&[Operate]), |r| {
            Box::pin(take_over(r.view, r.name, r.query))
        })
        .summary("Fail over: make this cell the writer in place of lost cells.")
        .parameters(&[GROUP, AT_CELL, LOST, GROUP_TABLE])
        .refreshes_catalog(),
        Route::new(ADMIN, &[Post], &["/admin/groups/{group}/check"], ACCESS, |r| {
            Box::pin(checks::step(r.view, false, r.name, r.headers, r.body))
        })
        .summary("Compare the next range of rows with another cell.")
        .parameters(&[GROUP])
        .body(JSON, "Value")
        .unaudited(),
        Route::new(ADMIN, READ, &["/admin/groups/{group}/sums"], ACCESS, |r| {
            Box::pin(checks::sums(r.view, r.name, r.query))
        })
        .summary("Get checksums of the rows in this peer's replicas.")
        .parameters(&[GROUP, SUMS_AT]),
        Route::new(ADMIN, &[Post], &["/admin/groups/{group}/repair"], ACCESS, |r| {
            Box::pin(checks::step(r.view, true, r.name, r.headers, r.body))
        })
        .summary("Fetch the next batch of rows that are missing or outdated in this cell.")
        .parameters(&[GROUP])
        .body(JSON, "Value"),
        Route::new(ADMIN, &[Post], &["/admin/groups/{group}/allow-deletions"], ACCESS, |r| {
            Box::pin(async move {
                json_response(&for_user(r.view)?.allow_deletions(r.name, r.view.deadline()).await?)
            })
        })
        .summary("Let full syncs that are awaiting confirmation proceed with deleting rows.")
        .parameters(&[GROUP]),
        Route::new(ADMIN, READ, &["/admin/groups/{group}/conflicts"], ACCESS, |r| {
            Box::pin(checks::list(r.view, true, r.name, r.query))
        })
        .summary("List the conflicts in all cells, one page at a time.")
        .parameters(&[GROUP, FROM_PAGE]),
        Route::new(ADMIN, READ, &["/admin/groups/{group}/strays"], ACCESS, |r| {
            Box::pin(checks::list(r.view, false, r.name, r.query))
        })
        .summary("List the unresolved divergent writes in all cells, one page at a time.")
        .parameters(&[GROUP, FROM_PAGE]),
        Route::new(ADMIN, &[Post], &["/admin/groups/{group}/strays"], ACCESS, |r| {
            Box::pin(checks::decide(r.view, r.name, r.headers, r.body))
        })
        .summary("Apply or discard divergent writes.")
        .parameters(&[GROUP])
        .body(JSON, "Value"),
    ];
    // The permission is group-specific, so the handler checks it.
    let link = Route::new(DATA, &[Post], &["/flock/groups/{group}/link"], Needs::User, |r| {
        Box::pin(link(r.view, r.name, r.headers, r.body))
    })
    .summary("Fetch a group's changes (used by the other cells in the group).")
    .parameters(&[GROUP])
    .body(BINARY, "Value")
    .returns(BINARY, "Value")
    .between_cells();
    let latest =
        Route::new(DATA, READ, &["/flock/latest/{table}"], Needs::User, |r| Box::pin(latest::get(r)))
            .summary("Get the newest version of a row from all reachable cells in its group.")
            .parameters(&[TABLE, ROW_KEY])
            .responses(&[(200, "The value. The Copies header lists the cells that have it.")])
            .returns("*/*", "Value")
            .label("groups");
    routes.into_iter().map(|route| route.label("groups")).chain([link, latest]).collect()
}

/// Starts replication, and adds its routes and row request headers to a server. `links` provides
/// the connections to other cells.
pub fn install(cell: &Cell, server: &mut Extensions, links: Arc<dyn Links>) {
    let geo = Geo::start(cell.clone(), links);
    server.routes.extend(routes());
    server.replication = Some(Box::new(geo.clone()));
    server.shared.insert(geo);
}

fn geo<'a>(view: &View<'a>) -> HttpResult<&'a Geo> {
    view.shared()
}

/// Returns a handle whose changes are attributed to the user in the audit log.
fn for_user(view: &View<'_>) -> HttpResult<Geo> {
    Ok(geo(view)?.with(view.cell()?))
}

fn group_deadline(view: &View<'_>) -> Instant {
    view.deadline().max(Instant::now() + PATIENCE)
}

fn get(view: &View<'_>, name: &str, headers: &RequestHeaders<'_>) -> HttpResult {
    let group = geo(view)?.group(name)?;
    let document = json_response(&group.document)?;
    unless_known(headers, group.number, || document)
}

async fn plan(
    view: &View<'_>,
    name: &str,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    let document = document(view, headers, body).await?;
    json_response(&geo(view)?.plan_group(name, document, Instant::now() + PATIENCE).await?)
}

fn geo_line(group: &GeoGroup) -> GeoLine {
    let others = group.others().cloned().collect();
    GeoLine { name: group.name.clone(), cell: group.me.clone(), others, version: group.number }
}

async fn link(
    view: &View<'_>,
    name: &str,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    view.check(&Action::Copy(name))?;
    let limit = BodyLimit { what: "A replication request", bytes_max: QUESTION_BYTES_MAX };
    let request = read_body(view.config(), body, limit, headers.expects_continue).await?;
    if request.is_empty() {
        return Err(Problem::bad_request(
            "A replication request must have a body. This endpoint is intended for other cells.",
        ));
    }
    let memory = view.config().memory;
    let mut permit =
        memory.try_reserve_for_answer(LINK_RESERVED_BYTES).ok_or_else(Problem::no_memory_for_answer)?;
    view.check(&Action::Copy(name))?;
    let answer = for_user(view)?.answer_link(name, request).await;
    // The user may have lost the permission while the request waited for changes.
    view.check(&Action::Copy(name))?;
    // Cap the amount charged to the memory budget. A transaction cannot be split across responses,
    // so even the largest response must be admitted.
    let counted = answer.len().min(memory.limit() / 4);
    if !permit.try_grow(counted.saturating_sub(LINK_RESERVED_BYTES)) {
        return Err(Problem::no_memory_for_answer());
    }
    Ok(whole(BINARY, permit.hold(answer)))
}

async fn document(
    view: &View<'_>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult<GeoDocument> {
    let limit = BodyLimit { what: "A group document", bytes_max: FACT_BYTES_MAX };
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    let text = skein_files::read_text_from(&body[..], u64::MAX).map_err(|why| {
        Problem::new(Kind::InvalidGroup, format!("The group document is not text: {why}. Nothing changed."))
    })?;
    serde_json::from_str(&text).map_err(|why| {
        Problem::new(
            Kind::InvalidGroup,
            format!("The body is not a valid group document: {why}. Nothing changed."),
        )
    })
}

async fn put(
    view: &View<'_>,
    name: &str,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    let if_version = version_wanted(headers, "the group", geo(view)?.group(name).map_or(0, |it| it.number))?;
    let document = document(view, headers, body).await?;
    let group = for_user(view)?.put_group(name, document, if_version, group_deadline(view)).await?;
    let mut response = json_response(&geo_line(&group))?;
    put_version_tag(&mut response, group.number);
    Ok(response)
}

async fn remove(view: &View<'_>, name: &str) -> HttpResult {
    json_response(&match for_user(view)?.remove_group(name, view.deadline()).await? {
        Some(group) => geo_line(&group),
        None => GeoLine {
            name: name.to_owned(),
            cell: "the restored cell".to_owned(),
            others: Vec::new(),
            version: 0,
        },
    })
}

async fn hand_over(view: &View<'_>, name: &str, query: Option<&str>) -> HttpResult {
    let [to, table] = parameters(query, ["to", "table"]);
    let (to, group) = (required("to", to)?, geo(view)?.group(name)?);
    json_response(
        &for_user(view)?.hand_over(name, &to, table_of(&group, table)?, group_deadline(view)).await?,
    )
}

async fn take_over(view: &View<'_>, name: &str, query: Option<&str>) -> HttpResult {
    let [at, lost, table] = parameters(query, ["at", "lost", "table"]);
    let (at, lost, group) = (required("at", at)?, required("lost", lost)?, geo(view)?.group(name)?);
    if at != group.me {
        let detail = format!("This cell is {}, not {}. Nothing changed.", group.me, clip(&at));
        return Err(Problem::new(Kind::OtherCell, detail));
    }
    let lost = lost.split(',').map(str::to_owned).collect();
    json_response(
        &for_user(view)?.take_over(name, lost, table_of(&group, table)?, group_deadline(view)).await?,
    )
}

/// Returns the value of a required parameter that specifies cell names.
fn required(name: &str, raw: Option<&str>) -> HttpResult<String> {
    match raw.filter(|raw| !raw.is_empty()) {
        Some(raw) => Ok(text(name, raw)?.into_owned()),
        None => Err(Problem::bad_request(format!(
            "The `{name}` parameter must be the name of a cell. Nothing changed."
        ))),
    }
}

/// Resolves the `table` parameter to a table in the group.
fn table_of(group: &GeoGroup, raw: Option<&str>) -> HttpResult<Option<TableId>> {
    let Some(name) = raw.map(|raw| text("table", raw)).transpose()? else { return Ok(None) };
    match group.ranges.iter().find(|range| range.share.name == name) {
        Some(range) => Ok(Some(range.share.table)),
        None => Err(Problem::new(
            Kind::TableNotFound,
            format!("Group {} has no table {:?}. Nothing changed.", group.name, clip(&name)),
        )),
    }
}

impl From<GeoError> for Box<Problem> {
    fn from(error: GeoError) -> Self {
        let said = error.to_string();
        match error {
            GeoError::NoGroup(name) => Problem::new(
                Kind::GroupNotFound,
                format!("This cell is not a member of a group named {name}."),
            ),
            GeoError::Refused(_) => Problem::new(Kind::InGroup, format!("{said}. Nothing changed.")),
            GeoError::Unfinished(_) => Problem::new(Kind::Behind, format!("{said}.")),
            GeoError::Link { cell, .. } => {
                Problem::new(Kind::CellUnreachable, format!("{said}.")).text("cell", &cell)
            }
            GeoError::Changed => Problem::overloaded(format!("{said}."), Duration::from_secs(1)),
            GeoError::Rows(error) => error.into(),
            GeoError::Catalog(error) => error.into(),
        }
    }
}
