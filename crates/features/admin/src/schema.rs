//! `/admin/schema`: reads and replaces the schema, with a safeguard against accidentally removing a
//! non-empty table's name.

use bytes::Bytes;
use futures_util::future::join_all;
use http::StatusCode;
use skein_catalog::{CatalogError, Refusal};
use skein_cell::{PutSchemaError, ScanRequest};
use skein_model::access::Action;
use skein_model::{Schema, TableId};
use skein_server::View;
use skein_server::http::headers::RequestHeaders;
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::reply::{TEXT, empty, put_version_tag, whole};
use skein_server::http::request_body::{BodyLimit, RequestBody, read_body};
use skein_server::http::versions::{FACT_BYTES_MAX, unless_known, version_wanted};
use skein_values::Values;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The number of tables checked for rows concurrently.
const SIDE_BY_SIDE: usize = 8;
/// The maximum number of non-empty tables to report when a new schema omits them. The search stops
/// at this limit.
const NAMED_MAX: usize = 10;
/// The maximum number of attempts when other clients change the schema concurrently.
const TRIES: u32 = 5;
/// How long a schema change waits for new indexes to build, so that indexes on small tables are
/// ready when it returns.
const BUILT_WITHIN: Duration = Duration::from_secs(1);
/// The path prefix under which a PUT replaces the schema without checking for omitted tables, as
/// TreodeDB does.
const UNGUARDED: &str = "/admin/treode/";

pub(crate) fn get(view: &View<'_>, headers: &RequestHeaders<'_>) -> HttpResult {
    let (schema, version) = schema_and_version(view);
    unless_known(headers, version, || whole(TEXT, schema.text().to_owned()))
}

/// Replaces the whole schema. Without `If-Match`, rejects a schema that omits non-empty tables.
pub(crate) async fn put(
    view: &View<'_>,
    path: &str,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    let if_version = version_wanted(headers, "the schema", view.catalog().schema_version)?;
    let guarded = if_version.is_none() && headers.if_match.is_empty() && !path.starts_with(UNGUARDED);
    let limit = BodyLimit { what: "A schema", bytes_max: FACT_BYTES_MAX };
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    let text = skein_files::read_text_from(&body[..], u64::MAX).map_err(|why| {
        Problem::new(Kind::InvalidSchema, format!("The schema is not text: {why}. Nothing changed."))
    })?;
    let schema = Schema::parse(&text).map_err(PutSchemaError::from)?;
    // The permission may have been revoked while the body was being received.
    view.check(&Action::Schema)?;
    let deadline = view.deadline();
    let mut tries = 1;
    loop {
        let if_version = match guarded {
            true => Some(check_names(view, &schema, deadline).await?),
            false => if_version,
        };
        match changing_schema(view, view.cell()?.admin().put_schema(&text, if_version, deadline)).await? {
            Ok(version) => {
                let mut response = empty(StatusCode::OK);
                put_version_tag(&mut response, version);
                return Ok(response);
            }
            Err(PutSchemaError::Catalog(CatalogError::Refused(Refusal::Stale { .. })))
                if guarded && tries < TRIES =>
            {
                tries += 1;
                view.refresh_catalog(deadline).await?;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Rejects a new schema that omits a non-empty table. Returns the version of the existing schema
/// used for the comparison.
async fn check_names(view: &View<'_>, next: &Schema, deadline: Instant) -> HttpResult<u64> {
    let (present, version) = schema_and_version(view);
    let kept: HashSet<TableId> = next.tables().map(|(_, table)| table.id).collect();
    let lost = present.tables().filter(|(_, table)| !kept.contains(&table.id) && table.memory.is_none());
    let (names, ids): (Vec<&str>, Vec<TableId>) = lost.map(|(name, table)| (name, table.id)).unzip();
    let mut missing = Vec::new();
    for (names, ids) in names.chunks(SIDE_BY_SIDE).zip(ids.chunks(SIDE_BY_SIDE)) {
        let have_rows = join_all(ids.iter().copied().map(|id| has_rows(view, id, deadline))).await;
        let tables = names.iter().zip(ids).zip(have_rows);
        missing.extend(tables.filter(|(_, has)| *has).map(|((name, id), _)| format!("{name} ({id})")));
        if NAMED_MAX <= missing.len() {
            break;
        }
    }
    if missing.is_empty() {
        return Ok(version);
    }
    Err(Problem::new(
        Kind::MissingTables,
        format!(
            "The new schema omits tables that have rows: {}. Nothing changed. A PUT replaces the \
             whole schema. To add one table, use PUT /admin/tables/NAME. To remove the table names, \
             resend the schema with If-Match: \"{version}\"; the rows remain accessible at /table/ID.",
            missing.join(", ")
        ),
    )
    .version(version))
}

/// Whether the table has rows in any cohort. Also returns true on timeout.
async fn has_rows(view: &View<'_>, table: TableId, deadline: Instant) -> bool {
    let request = ScanRequest::keys(table, Bytes::new(), None);
    let first =
        async { Ok::<_, Box<Problem>>(view.cell()?.scan(request, view.deadline()).await?.next(1, 1).await?) };
    !matches!(timeout_at(deadline, first).await, Ok(Ok(rows)) if rows.is_empty())
}

fn schema_and_version(view: &View<'_>) -> (Arc<Schema>, u64) {
    let catalog = view.catalog();
    (catalog.schema.clone(), catalog.schema_version)
}

/// Changes the schema, and then activates its indexes.
pub(crate) async fn changing_schema<T, E>(
    view: &View<'_>,
    change: impl Future<Output = Result<T, E>>,
) -> HttpResult<Result<T, E>> {
    let (values, before) = (Values::new(view.cell()?), view.schema());
    let changed = change.await;
    if changed.is_ok() && !(before.configs().is_empty() && view.schema().configs().is_empty()) {
        values.settle_indexes(Instant::now() + BUILT_WITHIN).await.map_err(|error| {
            let detail = format!(
                "The schema has changed, but its indexes are not in effect yet: {error}. The cell \
                 will keep retrying; `skein table list` shows the state of each index."
            );
            Problem::new(Kind::IndexBuilding, detail)
        })?;
    }
    Ok(changed)
}
