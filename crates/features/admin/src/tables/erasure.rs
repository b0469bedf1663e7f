//! `/admin/erasures` erases key ranges with their history, and reports the progress.

use http::StatusCode;
use skein_api::audit::ChangeBody;
use skein_api::tables::{ErasedRangeBody, ErasureBody};
use skein_model::erasure::{Erasure, ErasureStatus};
use skein_model::{KeyRange, TableId};
use skein_server::View;
use skein_server::handlers::table_names;
use skein_server::http::headers::clip;
use skein_server::http::params::{RawParams, encode, flag, parameter, text};
use skein_server::http::problem::{HttpResult, Kind, Problem, json_response};
use std::collections::BTreeSet;

/// The maximum number of tables in one erasure.
const TABLES_MAX: usize = 256;

/// Erases one key range in each of the named tables.
pub(crate) async fn post(view: &View<'_>, query: Option<&str>) -> HttpResult {
    let (start, end) = RawParams::parse(query).range()?;
    let keys = KeyRange { start, end };
    if (keys == KeyRange::ALL) != flag("all", parameter(query, "all"))? {
        return Err(Problem::bad_request(
            "Give either a range with prefix, key or end, or the flag all to erase every row. Nothing changed.",
        ));
    }
    if !keys.contains(&keys.start) {
        return Err(Problem::bad_request("The range is empty. Nothing changed."));
    }
    let names = text("tables", parameter(query, "tables").unwrap_or_default())?;
    if names.is_empty() || TABLES_MAX < names.split(',').count() {
        let detail = format!("The parameter tables must name 1 to {TABLES_MAX} tables. Nothing changed.");
        return Err(Problem::bad_request(detail));
    }
    let mut tables = BTreeSet::new();
    for name in names.split(',') {
        let table = table_names::newest_id(view, name).await?;
        view.check_writable(table)?;
        tables.insert(table);
    }
    let ranges = tables.into_iter().map(|table| (table, keys.clone())).collect();
    let erasure = view.cell()?.erase(ranges, view.deadline()).await?;
    let status = ErasureStatus { user: view.cell()?.user().map(str::to_owned), ..ErasureStatus::default() };
    let mut response = json_response(&body(view, &erasure, status))?;
    *response.status_mut() = StatusCode::ACCEPTED;
    Ok(response)
}

/// Returns one erasure.
pub(crate) async fn get(view: &View<'_>, id: &str) -> HttpResult {
    let unknown = || Problem::new(Kind::NotFound, format!("There is no erasure {}.", clip(id)));
    let erasure = view.cell()?.erasure(id.parse().map_err(|_| unknown())?, view.deadline()).await?;
    let erasure = erasure.ok_or_else(unknown)?;
    let status = view.cell()?.erasure_status(erasure.id, view.deadline()).await?;
    json_response(&body(view, &erasure, status.ok_or_else(unknown)?))
}

/// Returns all erasures, oldest first.
pub(crate) async fn list(view: &View<'_>) -> HttpResult {
    json_response(&all(view).await?)
}

/// The erasures that users have requested, as entries of the audit trail.
pub(crate) async fn changes(view: &View<'_>) -> HttpResult<Vec<ChangeBody>> {
    let change = |erasure: ErasureBody| {
        let change = format!("erasure {}: {}", erasure.id, erasure.subject());
        Some(ChangeBody { time: erasure.time, user: erasure.user?, change })
    };
    Ok(all(view).await?.into_iter().filter_map(change).collect())
}

async fn all(view: &View<'_>) -> HttpResult<Vec<ErasureBody>> {
    let erasures = view.cell()?.erasures_with_status(view.deadline()).await?;
    Ok(erasures.into_iter().map(|(erasure, status)| body(view, &erasure, status)).collect())
}

fn body(view: &View<'_>, erasure: &Erasure, status: ErasureStatus) -> ErasureBody {
    let schema = view.schema();
    let range = |(table, keys): &(TableId, KeyRange)| ErasedRangeBody {
        table: schema.name_of(*table).map_or_else(|| table.to_string(), str::to_owned),
        key: encode(&keys.start).to_string(),
        end: keys.end.as_ref().map(|end| encode(end).to_string()),
        description: ErasedRangeBody::describe(keys),
    };
    ErasureBody {
        id: erasure.id.to_string(),
        time: erasure.time.0,
        user: status.user,
        ranges: erasure.ranges.iter().map(range).collect(),
        done: status.is_done && status.unconfirmed.is_empty(),
        unconfirmed: if status.is_done { status.unconfirmed } else { Vec::new() },
        waiting_for: status.waiting_for,
        notes: status.notes,
    }
}
