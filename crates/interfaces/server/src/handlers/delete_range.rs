//! `DELETE` on a range of rows: a transaction with one range operation.

mod in_batches;

use crate::handlers::ranges::range_op;
use crate::handlers::row::commit;
use crate::http::body::Body;
use crate::http::headers::{READ_TX_CLOCK, RequestHeaders, VALUE_TX_CLOCK};
use crate::http::params::{RawParams, flag};
use crate::http::problem::{HttpResult, Problem};
use crate::http::reply::{JSON, number_value};
use crate::http::rows::RowName;
use crate::state::view::View;
use http::header::{CONTENT_TYPE, HeaderValue};
use skein_cell::{ScanRequest, ScanWindow};
use skein_model::access::{Action, TableRef};
use skein_model::{CellVersion, KeyRange, Pick, RangeAction, TableId, TxClock};

/// The number of rows up to which a response counts them without being asked.
const COUNTED_ROWS_MAX: usize = 1000;
/// The approximate size of the keys that are counted at a time, in bytes.
const COUNTED_BYTES_AT_ONCE: usize = 64 << 10;

/// Deletes the rows in the range specified by the query parameters.
pub(crate) async fn delete_range(
    view: &View<'_>,
    table: TableId,
    raw: RawParams<'_>,
    headers: &RequestHeaders<'_>,
) -> HttpResult {
    let (start, end) = raw.range()?;
    view.check(&Action::Read { table: TableRef::Table(table), start: &start, end: end.as_deref() })?;
    if raw.prefix.is_none() && raw.end.is_none() {
        return Err(Problem::bad_request(
            "A range delete needs `prefix` or `end`. To delete all rows at once, use `skein table empty`. \
             Nothing changed.",
        ));
    }
    let keys = KeyRange { start, end };
    let (id, condition, counts_all) =
        (headers.transaction_id()?, headers.condition_clock()?, flag("count", raw.count)?);
    let needs_transaction = id.is_some() || condition.is_some() || headers.copies.is_some();
    if !needs_transaction && !view.catalog().has(CellVersion::V0_10) {
        return in_batches::delete_rows(view, table, keys).await;
    }
    let op = range_op(table, keys.clone(), RangeAction::Delete)?;
    let name = [RowName { table: op.table, key: op.key.clone() }];
    let mut response = commit(view, headers, id, condition, (vec![op], Vec::new()), &name).await?;
    let time = response.headers().get(&VALUE_TX_CLOCK).and_then(|time| time.to_str().ok()?.parse().ok());
    let before = time.map_or_default(TxClock::prev);
    // The deletion has committed, so a failure to count must not fail the request.
    let rows = count(view, (table, keys), before, counts_all).await.unwrap_or_default();
    *response.body_mut() = Body::full(format!("{{\"rows\":{},\"more\":false}}\n", serde_json::json!(rows)));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
    headers.insert(&READ_TX_CLOCK, number_value(before.0));
    Ok(response)
}

/// Counts the rows of a range at a timestamp. Unless `counts_all` is set, returns `None` if there
/// are many.
async fn count(
    view: &View<'_>,
    (table, keys): (TableId, KeyRange),
    at: TxClock,
    counts_all: bool,
) -> HttpResult<Option<u64>> {
    let window = ScanWindow { pick: Pick::Latest, since: TxClock::ZERO, until: Some(at) };
    let mut scan =
        view.scan(ScanRequest { window, ..ScanRequest::keys(table, keys.start, keys.end) }).await?;
    let permit = view.config().memory.try_reserve(COUNTED_BYTES_AT_ONCE);
    scan.meter().set_permit(permit.ok_or_else(Problem::no_memory_for_answer)?);
    if counts_all {
        return Ok(Some(scan.count().await?));
    }
    let mut rows = 0;
    while rows <= COUNTED_ROWS_MAX && scan.meter().try_reserve(COUNTED_BYTES_AT_ONCE + scan.held_bytes_max())
    {
        match scan.next(COUNTED_ROWS_MAX + 1 - rows, COUNTED_BYTES_AT_ONCE).await?.len() {
            0 => return Ok(Some(rows as u64)),
            found => rows += found,
        }
    }
    Ok(None)
}
