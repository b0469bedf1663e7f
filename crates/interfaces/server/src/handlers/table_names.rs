//! Name resolution for tables, which a request identifies by a name in the schema or by an ID.

use crate::http::headers::{RequestHeaders, clip};
use crate::http::params::{Place, RawParams, decoded, time};
use crate::http::problem::{HttpResult, Kind, NO_ATLAS_NEXT, Problem};
use crate::state::view::View;
use skein_cell::RequestError;
use skein_model::access::{Action, TableRef};
use skein_model::{Schema, TableId, TxClock};
use std::time::Duration;

/// Looks up a table by name in this peer's copy of the schema. If `or_id` is set, also accepts a
/// table ID.
pub(crate) fn known(view: &View<'_>, name: &str, or_id: bool) -> Option<TableId> {
    match or_id {
        true => table_or_id(&view.schema(), name),
        false => view.schema().table(name).map(|table| table.id),
    }
}

/// Resolves a path segment to a table. If `or_id` is set, also accepts a table ID.
pub async fn in_path(view: &View<'_>, segment: &str, or_id: bool) -> HttpResult<TableId> {
    let decoded = decoded("the path", segment, Place::Path)?;
    let name = std::str::from_utf8(&decoded).map_or_else(|_| String::from_utf8_lossy(&decoded), Into::into);
    match find(view, &name, or_id).await? {
        Some(id) => may_know(view, id),
        None => {
            let name = clip(&name);
            Err(Problem::new(
                Kind::TableNotFound,
                format!(
                    "The schema has no table {name:?}. Create it with PUT /admin/tables/NAME on the admin port, \
                     or address a table by its ID as /table/0x1."
                ),
            ))
        }
    }
}

/// Returns the table name in a path segment, or `None` if the segment is an ID.
pub fn name_in(segment: &str) -> Option<String> {
    let name = String::from_utf8_lossy(&decoded("the path", segment, Place::Path).ok()?).into_owned();
    Some(name).filter(|name| !looks_like_an_id(name))
}

/// Rejects a read if the path now resolves to a different table than when the read began.
pub(crate) fn check_identity(
    view: &View<'_>,
    (segment, table): (&str, TableId),
    params: &RawParams<'_>,
    headers: &RequestHeaders<'_>,
) -> HttpResult<()> {
    if let Some(text) = params.table_id {
        let meant: TableId =
            text.parse().map_err(|_| Problem::bad_request(format!("Bad tableId: {}", clip(text))))?;
        if meant != table {
            let detail = format!(
                "This request began on table {meant}, but the name now belongs to table {table}. Read the rows again."
            );
            return Err(
                Problem::new(Kind::HistoryGone, detail).member("oldest", view.tag_scope(table).taken_over.0)
            );
        }
        return Ok(());
    }
    let of_query = |raw: Option<&str>| raw.and_then(|raw| time("", raw).ok());
    let times =
        [headers.read_clock()?, headers.last_event_id()?.or(of_query(params.since)), of_query(params.until)];
    let is_named = |_: &TxClock| name_in(segment).is_some();
    times.into_iter().try_for_each(|time| view.check_name_held(table, time.filter(is_named)))
}

/// Resolves a path segment against the latest schema, so that a stale name cannot cause another
/// table's rows to be deleted.
pub async fn newest_id(view: &View<'_>, segment: &str) -> HttpResult<TableId> {
    view.refresh_catalog(view.deadline()).await?;
    in_path(view, segment, true).await
}

/// Finds a table by name, even if another peer has only just created it.
pub(crate) async fn find(view: &View<'_>, name: &str, or_id: bool) -> HttpResult<Option<TableId>> {
    if let Some(id) = known(view, name, or_id) {
        return Ok(Some(id));
    }
    // Skip the catalog refresh for users with restricted visibility, so that response timing does
    // not reveal whether the table exists. A refresh would not help, because a table's permissions
    // and name are stored in the same catalog.
    if !sees_all(view) {
        return Err(view.forbidden_table());
    }
    // Box this rarely used future, so that it does not increase the size of every connection's
    // future.
    Box::pin(learn(view, name)).await?;
    Ok(known(view, name, or_id))
}

/// Whether the user may see the names of all tables.
pub(crate) fn sees_all(view: &View<'_>) -> bool {
    view.user().allows(&Action::Observe) || view.user().allows(&Action::Schema)
}

/// Fails unless the user may see at least some rows in the table.
fn may_know(view: &View<'_>, id: TableId) -> HttpResult<TableId> {
    if view.user().knows(TableRef::Table(id)) { Ok(id) } else { Err(view.forbidden_table()) }
}

/// Fetches the latest catalog, in case the table was just created on another peer. An error
/// explains why this peer cannot determine whether the table exists.
pub(crate) async fn learn(view: &View<'_>, name: &str) -> HttpResult<()> {
    let Err(error) = view.refresh_catalog(view.deadline()).await else { return Ok(()) };
    let name = clip(name);
    Err(match error {
        RequestError::NoAtlas => Problem::new(
            Kind::NotInCell,
            format!("This peer cannot look up table {name:?} because it has no atlas yet. {NO_ATLAS_NEXT}"),
        ),
        RequestError::Catalog { detail } => Problem::new(
            Kind::NoLeader,
            format!(
                "This peer has no record of table {name:?}, and cannot check whether it was created \
                 recently: {detail}. Nothing was written. Try again."
            ),
        )
        .retry_after(Duration::from_secs(1)),
        other => other.into(),
    })
}

/// Finds a table by its name in the schema, or by its ID.
pub(crate) fn table_or_id(schema: &Schema, text: &str) -> Option<TableId> {
    match schema.table(text) {
        Some(table) => Some(table.id),
        None => looks_like_an_id(text).then(|| text.parse().ok()).flatten(),
    }
}

/// Whether the text looks like a table ID. IDs begin with a digit or `#`, whereas names begin with
/// a letter, `_` or `$`.
pub(crate) fn looks_like_an_id(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_digit() || c == '#')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_ids_and_identifiers_are_names() {
        assert!(["0x1", "1", "#ff", "010"].iter().all(|t| looks_like_an_id(t)));
        assert!(["fruit", "_x", "$1", ""].iter().all(|t| !looks_like_an_id(t)));
    }
}
