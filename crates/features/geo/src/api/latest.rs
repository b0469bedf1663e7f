//! `GET /flock/latest/TABLE?key=KEY`: the newest version of a row in any cell of its group.

use super::geo;
use super::headers::{COPIES, copies_text};
use crate::CopiesReport;
use http::HeaderValue;
use http::header::CACHE_CONTROL;
use skein_model::access::{Action, TableRef};
use skein_server::handlers::{row, table_names};
use skein_server::http::params::{Place, key_bytes, parameter};
use skein_server::http::problem::{HttpResult, Kind, Problem};
use skein_server::http::reply::whole;
use skein_server::http::rows::{ORIGIN_TX_CLOCK, RowName, header};
use skein_server::http::value::{counted, put_value};
use skein_server::route::Request;
use std::time::Duration;
use tokio::time::Instant;

/// How long the request waits for the other cells, and then for a large value to arrive.
const WITHIN: Duration = Duration::from_secs(3);

pub(super) async fn get(Request { view, verb, name, query, headers, .. }: Request<'_>) -> HttpResult {
    let key =
        parameter(query, "key").ok_or_else(|| Problem::bad_request("The `key` parameter is missing."))?;
    let (table, key) =
        (table_names::in_path(view, name, true).await?, key_bytes("the `key` parameter", key, Place::Query)?);
    let (row, action) = (RowName { table, key: key.clone() }, Action::Get(TableRef::Table(table), &key));
    row.check()?;
    view.check(&action)?;
    let (geo, catalog) = (geo(view)?, view.catalog());
    let Some((group, range)) = catalog.geo.range_of(table, &key) else {
        return Err(Problem::new(
            Kind::InGroup,
            "The row is not in a replication group, so an ordinary read returns its latest version.",
        ));
    };
    view.audit_read(table, &key, None);
    let latest = geo.latest(&group.name, (table, key.clone()), Instant::now() + WITHIN).await?;
    view.check(&action)?;
    let mut more = vec![header(COPIES, copies_text(&CopiesReport { reached: true, cells: latest.cells }))];
    let origin = latest.version.as_ref().map(|it| header(ORIGIN_TX_CLOCK, it.origin));
    let mut response = match latest.version.and_then(|it| Some((it.origin, it.value?))) {
        // Only the replication link can fetch the chunks of a large value, so wait for the write to
        // be replicated and then read it locally. That read may find an even newer version.
        Some((write, value)) if value.large_size().is_some() => {
            geo.await_arrival(view, &[(table, range.share.keys.clone())], write, WITHIN).await?;
            row::get(view, verb, row, None, headers).await?
        }
        Some((_, value)) => {
            let mut response = whole("", "");
            put_value(&mut response, counted(view.config().memory, value)?);
            more.extend(origin);
            response
        }
        None => {
            let mut problem =
                Problem::new(Kind::RowNotFound, format!("The row {} does not exist.", row.display(view)));
            problem.headers.extend(more.into_iter().chain(origin));
            return Err(problem);
        }
    };
    response.headers_mut().extend(more);
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}
