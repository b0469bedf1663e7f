//! In-place point-in-time recovery: returns the rows of a key range to an earlier state, which
//! comes from the table's history or from a backup. Only the differences are written, as new
//! versions, so the operation can itself be rewound.

mod differences;
mod expired;
pub(crate) mod rewrite;
mod uniqueness;

use crate::api::{message, not_from_skein};
use crate::block;
use crate::cell_source::CellSource;
use crate::erasures::{Erased, ranges_of};
use crate::source::Replacement;
use differences::{Counts, Moment, RowPairs, STEP};
use rewrite::{BackupRows, Goal, Rewrite};
use skein_api::tables::RewindBody;
use skein_cell::{Permit, ScanRow};
use skein_model::large::{CHUNK_BYTES, LARGE_BYTES_MAX};
use skein_model::limits::VALUE_BYTES_MAX;
use skein_model::{ContentType, KeyRange, TableId, TxClock, Value};
use skein_server::View;
use skein_server::handlers::table_names;
use skein_server::http::headers::RequestHeaders;
use skein_server::http::params::{
    Place, RawParams, encode, flag, key_bytes, parameter, parameters, text, time,
};
use skein_server::http::problem::{HttpResult, Kind, Problem, json_response};
use skein_server::http::request_body::RequestBody;
use skein_server::http::rows::RowName;
use skein_server::http::value::{checked_value, content_type_of};
use tokio::time::Instant;

/// Restores rows that have changed since the timestamp `to` to their values at that timestamp. With
/// `expired`, only repairs TTLs that were shortened by a jump in the cell's clock. `name` is a path
/// segment.
pub(crate) async fn rewind(view: &View<'_>, name: &str, query: Option<&str>) -> HttpResult {
    let table = table_names::newest_id(view, name).await?;
    let [to, expired, dry_run, from] = parameters(query, ["to", "expired", "dry-run", "from"]);
    let (only_expired, is_dry_run) = (flag("expired", expired)?, flag("dry-run", dry_run)?);
    let position = from.filter(|from| !from.is_empty());
    if let Some(id) = position.filter(|_| !only_expired && !is_dry_run) {
        return Rewrite::resume(view, table, id).await?.step(None).await;
    }
    let mut goal = goal(table, query)?;
    if let Some(key) = position {
        goal.keys.start = goal.keys.start.max(key_bytes("the `from` parameter", key, Place::Query)?);
    }
    let to = match (to.map(|to| time("to", to)).transpose()?, only_expired) {
        (Some(to), false) if to != TxClock::ZERO => to,
        (None, true) => return expired::repair(view, goal, is_dry_run).await,
        _ => {
            return Err(Problem::bad_request(
                "A rewind requires either the `to` parameter, with a timestamp in the past, or the \
                 `expired` parameter. Nothing changed.",
            ));
        }
    };
    view.await_timestamp(to).await?;
    view.check_name_held(table, table_names::name_in(name).and(Some(to)))?;
    goal.to = Some(to);
    if is_dry_run {
        let pairs = RowPairs::since(view, table, goal.keys.clone(), to, None).await?;
        return preview(view, &goal, pairs, Some(Instant::now() + STEP)).await;
    }
    let rewrite = Rewrite::begin(view, goal).await?;
    if from.is_some() { rewrite.response() } else { rewrite.complete().await }
}

/// Cancels a rewind, or a restore into a table.
pub(crate) async fn cancel(view: &View<'_>, name: &str, query: Option<&str>) -> HttpResult {
    let table = table_names::newest_id(view, name).await?;
    let rewrite = Rewrite::resume(view, table, parameter(query, "from").unwrap_or_default()).await?;
    if !rewrite.cancel().await? {
        return Err(Problem::new(Kind::TooLate, "The rewind has committed, and the cell finishes it."));
    }
    json_response(&serde_json::json!({ "cancelled": true }))
}

/// Begins a restore into a table, or stages the part of its key range that is in the request body.
pub(crate) async fn replace(
    view: &View<'_>,
    table: TableId,
    query: Option<&str>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    let replacement = message(view, headers, body).await?;
    let (mut rows, _memory) = checked_rows(view, table, replacement)?;
    let [dry_run, from, source] = parameters(query, ["dry-run", "from", "source"]);
    omit_erased(view, &text("source", source.unwrap_or_default())?, &mut rows).await?;
    if flag("dry-run", dry_run)? {
        let pairs = RowPairs::replaced(view, table, rows.keys, rows.rows, None).await?;
        return preview(view, &goal(table, query)?, pairs, None).await;
    }
    match from.ok_or_else(not_from_skein)? {
        "" => Rewrite::begin(view, goal(table, query)?).await?.response(),
        id => Rewrite::resume(view, table, id).await?.step(Some(rows)).await,
    }
}

fn goal(table: TableId, query: Option<&str>) -> HttpResult<Goal> {
    let (start, end) = RawParams::parse(query).range()?;
    let skips_triggers = flag("skip-triggers", parameter(query, "skip-triggers"))?;
    Ok(Goal { table, keys: KeyRange { start, end }, to: None, skips_triggers })
}

/// Decodes rows from a backup, and checks them like those of any other write.
fn checked_rows(
    view: &View<'_>,
    table: TableId,
    Replacement { start, end, blocks, chunk }: Replacement,
) -> HttpResult<(BackupRows, Permit)> {
    if let Some(chunk) = &chunk {
        RowName { table, key: chunk.key.clone() }.check()?;
        if CHUNK_BYTES < chunk.bytes.len() || LARGE_BYTES_MAX <= u64::from(chunk.number) * CHUNK_BYTES as u64
        {
            return Err(not_from_skein());
        }
    }
    let mut memory = view.config().memory.try_reserve(0).ok_or_else(Problem::no_memory_for_answer)?;
    let (keys, mut rows) = (KeyRange { start, end }, Vec::<ScanRow>::new());
    for block in blocks {
        for row in block::decode(&block).ok_or_else(not_from_skein)? {
            RowName { table, key: row.key.clone() }.check()?;
            let Value { content_type, bytes } =
                row.value.filter(|it| it.bytes.len() <= VALUE_BYTES_MAX).ok_or_else(not_from_skein)?;
            if !memory.try_grow(size_of::<ScanRow>() + row.key.len() + bytes.len()) {
                return Err(Problem::no_memory_for_answer());
            }
            if let ContentType::Other(name) | ContentType::Large(name) = &content_type {
                content_type_of(name)?;
            }
            let value = checked_value(content_type, bytes)?;
            let is_in_order = keys.contains(&row.key) && rows.last().is_none_or(|last| last.key < row.key);
            if value.large_size() == Some(0) || !is_in_order {
                return Err(not_from_skein());
            }
            rows.push(ScanRow { value: Some(value), ..row });
        }
    }
    Ok((BackupRows { keys, rows, chunk, erased: 0 }, memory))
}

/// Removes the rows that this cell has erased since their backup, whose target may not know that.
async fn omit_erased(view: &View<'_>, source: &str, part: &mut BackupRows) -> HttpResult<()> {
    let [name, table, at] = Vec::from_iter(source.split(','))[..] else { return Err(not_from_skein()) };
    let (table, at) = (table.parse::<TableId>().map_err(|_| not_from_skein())?, time("source", at)?);
    let (cell, catalog) = (CellSource::new(view.cell()?), view.catalog());
    if cell.name()? == name || catalog.restores().any(|restore| restore.from == name && at <= restore.at) {
        let mut erasures = cell.erasures_since(at, view.deadline()).await?;
        erasures.retain(|erasure| !erasure.is_purge);
        let erased = Erased::new(erasures.into_iter().flat_map(|it| ranges_of(it, &catalog.schema)));
        part.erased =
            part.rows.extract_if(.., |row| erased.until(table, &row.key) != TxClock::ZERO).count() as u64;
        part.chunk.take_if(|chunk| erased.until(table, &chunk.key) != TxClock::ZERO);
    }
    Ok(())
}

/// Counts the differences. After `until`, it returns the key at which to continue.
async fn preview(
    view: &View<'_>,
    goal: &Goal,
    mut pairs: RowPairs<'_>,
    until: Option<Instant>,
) -> HttpResult {
    goal.check_allowed(view).await?;
    let (moment, mut counts) = (Moment::new(view, pairs.until())?, Counts::default());
    while let Some((old, present)) = pairs.next(until).await? {
        if let Some(difference) = moment.difference(old, present) {
            counts.add(&difference);
        }
    }
    let next = pairs.rest().map(|key| encode(&key).to_string());
    json_response(&RewindBody { next, ..goal.report(view, moment, counts) })
}
