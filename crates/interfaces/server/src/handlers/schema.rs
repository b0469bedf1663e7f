//! `/admin/schema`: reads and replaces the schema. A replacement must not drop the name of a table
//! with rows by mistake.

use crate::http::headers::RequestHeaders;
use crate::http::problem::{Answer, Kind, Problem};
use crate::http::reply::{TEXT, empty, put_version_tag, whole};
use crate::http::request_body::{BodyLimit, RequestBody, read_body};
use crate::http::versions::{FACT_BYTES_MAX, unless_known, version_wanted};
use crate::state::view::View;
use bytes::Bytes;
use futures_util::future::join_all;
use http::StatusCode;
use skein_catalog::{CatalogError, Refusal};
use skein_cell::{PutSchemaError, ScanRequest};
use skein_model::access::Action;
use skein_model::{Schema, SchemaError, TableId};
use std::collections::HashSet;
use tokio::time::{Instant, timeout_at};

/// Tables that are checked for rows at the same time.
const SIDE_BY_SIDE: usize = 8;
/// The check stops after it has found this many tables with rows.
const NAMED_MAX: usize = 10;
/// How often the change is tried when other clients change the schema at the same time.
const TRIES: u32 = 5;
/// Paths under which a PUT replaces the schema unchecked, as the reference implementation does.
const UNGUARDED: &str = "/admin/treode/";

/// The hint in the answer to a faulty schema.
const GRAMMAR: &str = "Define a table as: table users { id: 0x2000; retain: 7d; }; The last semicolon is needed, retain is not. A name has \
     ASCII letters, digits, _ and $ and begins with no digit: user_sessions rather than user-sessions. Nothing changed.";

/// The problem of a text that is not a schema.
pub(crate) fn invalid(why: &SchemaError) -> Box<Problem> {
    Problem::new(Kind::InvalidSchema, why.to_string()).text("hint", GRAMMAR)
}

pub(crate) fn get(view: &View<'_>, headers: &RequestHeaders<'_>) -> Answer {
    let (schema, version) = view.schema_and_version();
    unless_known(headers, version, || whole(TEXT, schema.text().to_owned()))
}

/// PUT of the whole text. Without `If-Match` the server refuses a text that leaves out tables with
/// rows.
pub(crate) async fn put(
    view: &View<'_>,
    path: &str,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> Answer {
    let if_version = version_wanted(headers, "the schema", view.schema_and_version().1)?;
    let guarded = if_version.is_none() && headers.if_match.is_empty() && !path.starts_with(UNGUARDED);
    let limit = BodyLimit { what: "A schema", bytes_max: FACT_BYTES_MAX };
    let body = read_body(view.config(), body, limit, headers.expects_continue).await?;
    let text = std::str::from_utf8(&body).map_err(|why| {
        Problem::new(
            Kind::InvalidSchema,
            format!("The schema is not UTF-8 from byte {} on. Nothing changed.", why.valid_up_to()),
        )
    })?;
    let schema = Schema::parse(text).map_err(|why| invalid(&why))?;
    // The right may have ended while the body arrived.
    view.check(&Action::Schema)?;
    let deadline = view.deadline();
    let mut tries = 1;
    loop {
        let if_version = match guarded {
            true => Some(check_names(view, &schema, deadline).await?),
            false => if_version,
        };
        match view.put_schema(text, if_version, deadline).await? {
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

/// Refuses a schema that leaves out a table with rows. Gives the version of the current schema that
/// it was compared with.
async fn check_names(view: &View<'_>, next: &Schema, deadline: Instant) -> Answer<u64> {
    let (present, version) = view.schema_and_version();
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
            "The text leaves out tables that have rows: {}. Nothing changed. A PUT replaces the whole \
             schema. To add one table, PUT /admin/tables/NAME. To take the names away, send the text with \
             If-Match: \"{version}\"; the rows stay, and are then at /table/ID.",
            missing.join(", ")
        ),
    )
    .version(version))
}

/// Whether any cohort has a row of the table. Also true if the time runs out.
async fn has_rows(view: &View<'_>, table: TableId, deadline: Instant) -> bool {
    let request = ScanRequest::keys(table, Bytes::new(), None);
    let first = async { Ok::<_, Box<Problem>>(view.scan_for_command(request).await?.next(1, 1).await?) };
    !matches!(timeout_at(deadline, first).await, Ok(Ok(rows)) if rows.is_empty())
}
