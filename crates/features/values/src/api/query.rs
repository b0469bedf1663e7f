//! Secondary index queries: `GET /T?by=NAME`. The response format is the same as for scans.

use super::permissions;
use bytes::Bytes;
use serde_json::value::RawValue;
use skein_cell::IndexQuery;
use skein_model::index::{Index, IndexKey};
use skein_model::limits::ORDERED_BYTES_MAX;
use skein_model::{KeyRange, Order, TableId};
use skein_server::View;
use skein_server::handlers::scan::{Rows, Shape, respond};
use skein_server::http::headers::{RequestHeaders, clip};
use skein_server::http::params::{
    Place, clip_bytes, decode, encode, flag, integer, key_bytes, pairs, parameters, same_path, text, time,
};
use skein_server::http::problem::{HttpResult, Kind, Problem};

/// Handles a query. `path` is the request path, which is used to build the link in the response.
pub(crate) async fn query(
    view: &View<'_>,
    table: TableId,
    path: &str,
    query: Option<&str>,
    headers: &RequestHeaders<'_>,
) -> HttpResult {
    let [by, from, to, keys, count, reverse, limit, until, clipped, next] =
        parameters(query, ["by", "from", "to", "keys", "count", "reverse", "limit", "until", "clip", "next"]);
    let name = text("by", by.unwrap_or_default())?;
    let index = index_named(view, table, &name).await?;
    let equal = pairs(query).filter(|(name, _)| *name == "is").map(|(_, raw)| index_key("is", raw));
    let mut also = equal.collect::<HttpResult<Vec<_>>>()?;
    let (from, to) = (
        from.map(|raw| index_key("from", raw)).transpose()?,
        to.map(|raw| index_key("to", raw)).transpose()?,
    );
    if !also.is_empty() && (from.is_some() || to.is_some()) {
        return Err(Problem::bad_request("The parameter `is` cannot be combined with `from` or `to`."));
    }
    if let Some((from, to)) = from.as_ref().map(IndexKey::type_name).zip(to.as_ref().map(IndexKey::type_name))
        && from != to
    {
        return Err(Problem::bad_request(format!(
            "The bound `from` is a {from}, but `to` is a {to}. They must have the same type. Put quotes \
             around a string that looks like JSON, as in from=\"2025\"."
        )));
    }
    let mut range = if also.is_empty() {
        IndexKey::keys_between(from.as_ref(), to.as_ref())
    } else {
        also.remove(0).keys()
    };
    let order = if flag("reverse", reverse)? { Order::Descending } else { Order::Ascending };
    if let Some(next) = next.map(|next| key_bytes("the parameter next", next, Place::Query)).transpose()? {
        let after: Bytes = [&next[..], &[0]].concat().into();
        match order {
            Order::Ascending => range.start = range.start.max(next),
            Order::Descending => range.end = Some(range.end.map_or(after.clone(), |end| end.min(after))),
        }
    }
    range.end = range.end.map(|end| end.max(range.start.clone()));
    let at = headers.read_clock_and(until.map(|until| time("until", until)).transpose()?)?;
    let shape = Shape::new(
        flag("count", count)?,
        limit.map(|it| integer("limit", it)).transpose()?,
        flag("keys", keys)?,
        clip_bytes(clipped)?,
    )?;
    let more = view.prepare_range(table, KeyRange::ALL, headers).await?;
    let scan =
        permissions::query_index(view, &name, IndexQuery { table, index, keys: range, also, order, at })
            .await?;
    let until = scan.until();
    let link = |position: &Bytes, _: &_| {
        let kept = pairs(query).filter(|(name, _)| !matches!(*name, "at" | "until" | "next" | "tableId"));
        let again =
            |(name, raw)| format!("{name}={}&", encode(&decode(raw, Place::Query).unwrap_or_default()));
        let kept: String = kept.map(again).collect();
        format!("{}?{kept}until={until}&next={}", same_path(path), encode(position))
    };
    respond(view, Rows::Index(Box::new(scan)), (table, KeyRange::ALL), shape, &link, headers, more).await
}

async fn index_named(view: &View<'_>, table: TableId, name: &str) -> HttpResult<Index> {
    view.check_may_read_all(table)?;
    let find = || view.schema().indexes(table).find(|it| it.0 == name).map(|(_, index)| index.clone());
    if find().is_none() {
        view.refresh_catalog(view.deadline()).await?;
    }
    find().ok_or_else(|| {
        let schema = view.schema();
        let names: Vec<_> = schema.indexes(table).map(|(name, _)| name).collect();
        let known = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        let detail = format!(
            "The table has no index {:?}; it has {known}. Add an index with `skein table set TABLE --index \
             NAME`.",
            clip(name)
        );
        Problem::new(Kind::IndexNotFound, detail)
    })
}

/// Parses a parameter as an index key. Text that is not valid JSON is treated as a string.
fn index_key(name: &str, raw: &str) -> HttpResult<IndexKey> {
    let text = text(name, raw)?;
    let json = serde_json::from_str::<&RawValue>(&text).ok().map(RawValue::get);
    let size = json
        .and_then(|json| serde_json::from_str::<String>(json).ok())
        .map_or(text.len(), |string| string.len());
    if name != "is" && ORDERED_BYTES_MAX < size {
        return Err(Problem::bad_request(format!(
            "An index orders values by their first {ORDERED_BYTES_MAX} bytes, so `{name}` cannot be longer \
             than that."
        )));
    }
    json.map_or_else(|| Some(IndexKey::of_text(&*text)), IndexKey::of).ok_or_else(|| {
        Problem::bad_request(format!(
            "Bad value for {name}: {}. Only strings, numbers and booleans are indexed. Put quotes around a \
             string that looks like JSON.",
            clip(&text)
        ))
    })
}
