//! `/admin/tables/{table}`: creates, alters, truncates, drops, restores and purges one table.

use crate::schema::changing_schema;
use crate::{TableError, TablePut, TableSpec, Tables};
use http::{Response, StatusCode};
use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use skein_api::tables::TableEventBody;
use skein_cell::DroppedTable;
use skein_model::{TableId, TableSettings, TxClock};
use skein_server::View;
use skein_server::handlers::table_names;
use skein_server::http::body::Body;
use skein_server::http::headers::{RequestHeaders, clip};
use skein_server::http::params::{Place, decoded, flag, parameter, text};
use skein_server::http::problem::{HttpResult, Kind, Problem, json_response};
use skein_server::http::reply::{JSON, whole};
use skein_server::http::request_body::{BodyLimit, RequestBody, read_body};
use skein_server::http::strict::repeated;

/// The maximum request body size in bytes.
const BODY_BYTES_MAX: usize = 64 << 10;

/// A field in the request body. Indexes are keyed by name, as in `"index": {"city":
/// "/address/city"}`.
#[derive(serde::Deserialize)]
#[serde(untagged, expecting = "a setting must be a string, null, or an object containing such values")]
enum Setting {
    One(Option<String>),
    Named(Fields<Option<String>>),
}

/// The fields of a JSON object. Unlike a map, this preserves duplicate names.
struct Fields<T>(Vec<(String, T)>);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Fields<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Fields(Vec::new()))
    }
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for Fields<T> {
    type Value = Self;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(field) = map.next_entry()? {
            self.0.push(field);
        }
        Ok(self)
    }
}

/// Parses the body of a PUT. An empty body specifies no settings.
fn spec(body: &[u8]) -> HttpResult<TableSpec> {
    if body.is_empty() {
        return Ok(TableSpec::default());
    }
    let Fields::<Setting>(given) = serde_json::from_slice(body).map_err(|why| {
        Problem::bad_request(format!(
            "Invalid table settings: {why}. The body must be empty, or an object such as \
             {{\"retain\":\"7d\"}}. Nothing changed."
        ))
    })?;
    let mut settings = TableSettings::new();
    let mut set = |name: String, value| {
        settings.insert(name.clone(), value).map_or(Ok(()), |_| Err(repeated("field", &name)))
    };
    for (field, setting) in given {
        match setting {
            Setting::One(value) => set(field, value)?,
            Setting::Named(Fields(values)) => {
                values.into_iter().try_for_each(|(name, value)| set(format!("{field} {name}"), value))?;
            }
        }
    }
    let id = |text: String| {
        text.parse::<TableId>().map_err(|why| {
            Problem::bad_request(format!("Bad table ID: {} ({why}). Nothing changed.", clip(&text)))
        })
    };
    let id = settings.remove("id").flatten().map(id).transpose()?;
    let name = settings.remove("name").flatten();
    Ok(TableSpec { id, name, settings, ..TableSpec::default() })
}

/// Creates the table, or changes its settings if it exists. With `must_exist` (used by PATCH),
/// never creates a table.
pub(crate) async fn put(
    view: &View<'_>,
    must_exist: bool,
    table: &str,
    query: Option<&str>,
    headers: &RequestHeaders<'_>,
    body: &mut RequestBody,
) -> HttpResult {
    let keeps_indexes = flag("keepIndexes", parameter(query, "keepIndexes"))?;
    let name = name(table)?;
    let limit = BodyLimit { what: "The body", bytes_max: BODY_BYTES_MAX };
    let spec = spec(&read_body(view.config(), body, limit, headers.expects_continue).await?)?;
    let exists = match (&headers.if_match[..], &headers.if_none_match[..]) {
        ([], []) => must_exist.then_some(true),
        ([any], []) if *any == "*" => Some(true),
        ([], [any]) if *any == "*" => Some(false),
        _ => {
            let what = "Tables have no version, so only If-Match: * and If-None-Match: * are supported. \
                 Nothing changed.";
            return Err(Problem::bad_request(what));
        }
    };
    let shown = spec.name.clone().unwrap_or_else(|| name.clone());
    let spec = TableSpec { exists, keeps_indexes, ..spec };
    let TablePut { id, created } =
        changing_schema(view, Tables(view.cell()?.admin()).put_table(&name, &spec, view.deadline()))
            .await??;
    let text = serde_json::json!({ "id": id.to_string(), "name": shown, "created": created });
    let mut response: Response<Body> = whole(JSON, format!("{text}\n"));
    if created {
        *response.status_mut() = StatusCode::CREATED;
    }
    Ok(response)
}

fn name(segment: &str) -> HttpResult<String> {
    Ok(String::from_utf8_lossy(&decoded("the path", segment, Place::Path)?).into_owned())
}

/// Drops the table, and also purges it if the `now` parameter is set.
pub(crate) async fn drop(view: &View<'_>, table: &str, query: Option<&str>) -> HttpResult {
    let now = flag("now", parameter(query, "now"))?;
    let dropped = match table_names::newest_id(view, table).await {
        Ok(id) => for_deleting(view, id)?.drop_table(id, view.deadline()).await?,
        // Look among the dropped tables, because this may be a retry of an interrupted drop.
        Err(unknown) if unknown.kind == Kind::TableNotFound => {
            find_dropped(view, table).await.or(Err(unknown))?
        }
        Err(problem) => return Err(problem),
    };
    if now {
        return purged(view, &dropped).await;
    }
    let restorable_until = dropped.kept.readable_until(dropped.time).map(|time| time.0);
    json_response(&TableEventBody {
        restorable_until,
        ..event(dropped.id, dropped.name.as_deref(), dropped.time)
    })
}

/// Deletes all rows atomically. If the `now` parameter is set, also deletes their history.
pub(crate) async fn empty(view: &View<'_>, table: &str, query: Option<&str>) -> HttpResult {
    let now = flag("now", parameter(query, "now"))?;
    let id = table_names::newest_id(view, table).await?;
    let time = for_deleting(view, id)?.empty_table(id, now, view.deadline()).await?;
    json_response(&event(id, view.schema().name_of(id), time))
}

/// Restores a dropped table. The `as` parameter renames it.
pub(crate) async fn restore(view: &View<'_>, table: &str, query: Option<&str>) -> HttpResult {
    let name = parameter(query, "as").map(|name| text("as", name)).transpose()?;
    let dropped = find_dropped(view, table).await?;
    match changing_schema(
        view,
        Tables(view.cell()?.admin()).restore_table(&dropped, name.as_deref(), view.deadline()),
    )
    .await?
    {
        Err(error @ TableError::Exists { .. }) => Err(Problem::new(
            Kind::TableExists,
            format!("{error}. Nothing changed. Choose another name with --as NAME, or ?as=NAME."),
        )),
        time => json_response(&event(dropped.id, view.schema().name_of(dropped.id), time?)),
    }
}

/// Permanently deletes the rows of a dropped table.
pub(crate) async fn purge(view: &View<'_>, table: &str) -> HttpResult {
    purged(view, &find_dropped(view, table).await?).await
}

async fn purged(view: &View<'_>, table: &DroppedTable) -> HttpResult {
    json_response(&event(
        table.id,
        table.name.as_deref(),
        for_deleting(view, table.id)?.purge_table(table, view.deadline()).await?,
    ))
}

fn event(id: TableId, name: Option<&str>, time: TxClock) -> TableEventBody {
    TableEventBody { id: id.to_string(), name: name.map(str::to_owned), time: time.0, restorable_until: None }
}

/// Finds a dropped table by its former name or its ID.
async fn find_dropped(view: &View<'_>, segment: &str) -> HttpResult<DroppedTable> {
    let name = name(segment)?;
    let mut found = Tables(view.cell()?.admin()).dropped_tables(view.deadline()).await?;
    found.retain(|table| table.name.as_ref() == Some(&name) || name.parse() == Ok(table.id));
    let name = clip(&name);
    if 1 < found.len() {
        let ids = found.iter().map(|table| table.id.to_string()).collect::<Vec<_>>().join(", ");
        return Err(Problem::bad_request(format!(
            "Several dropped tables were named {name}: {ids} (most recent last). Specify one by its ID."
        )));
    }
    found.pop().ok_or_else(|| {
        Problem::new(
            Kind::TableNotFound,
            format!("There is no dropped table {name}. `skein table list` shows the dropped tables."),
        )
    })
}

/// Returns the handle for deleting all rows of a table, provided that the table accepts writes.
fn for_deleting(view: &View<'_>, table: TableId) -> HttpResult<Tables> {
    let admin = view.cell()?.admin();
    view.check_writable(table).map(|()| Tables(admin))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_has_an_id_a_name_and_settings_or_nothing() {
        assert_eq!(spec(b"").unwrap(), TableSpec::default());
        assert_eq!(spec(b"{}").unwrap(), TableSpec::default());
        let all = spec(b"{\"id\":\"0x77\",\"name\":\"b\",\"retain\":null}").unwrap();
        assert_eq!((all.id, all.name.as_deref()), (Some(TableId(0x77)), Some("b")));
        assert_eq!(all.settings, TableSettings::from([("retain".to_owned(), None)]));
        for bad in ["[]", "{\"id\":7}", "{\"id\":\"seven\"}", "{"] {
            let problem = spec(bad.as_bytes()).unwrap_err();
            assert!(problem.detail.contains("Nothing changed"), "{}", problem.detail);
        }
    }
}
