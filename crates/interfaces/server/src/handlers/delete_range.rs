//! DELETE of a range of rows.

use crate::handlers::row::aborted;
use crate::http::headers::{READ_TX_CLOCK, RequestHeaders};
use crate::http::params::RawParams;
use crate::http::problem::{Answer, Problem};
use crate::http::reply::{JSON, number_value, whole};
use crate::state::view::View;
use bytes::Bytes;
use skein_cell::{ScanRequest, ScanRow};
use skein_model::access::{Action, TableRef};
use skein_model::{Expect, KeyRange, RowOp, TableId, WriteOp};
use std::time::Duration;
use tokio::time::Instant;

/// How many rows are deleted together.
const ROWS_AT_ONCE: usize = 1000;
/// How long a request goes on. Many clients and proxies wait for half a minute.
const GO_ON_FOR: Duration = Duration::from_secs(10);

/// Deletes the rows of the range that the parameters name.
pub(crate) async fn delete_range(
    view: &View<'_>,
    table: TableId,
    raw: RawParams<'_>,
    headers: &RequestHeaders<'_>,
) -> Answer {
    raw.refuse_unknown()?;
    let has_condition = headers.condition.is_some()
        || headers.if_unmodified_since.is_some()
        || !headers.if_match.is_empty()
        || !headers.if_none_match.is_empty();
    if has_condition || headers.copies.is_some() || headers.transaction_id()?.is_some() {
        return Err(Problem::bad_request(
            "Conditions, Copies and Transaction-ID are for single rows and batches, not for a range. Nothing changed.",
        ));
    }
    let (key, end) = raw.range()?;
    view.check(&Action::Read { table: TableRef::Table(table), start: &key, end: end.as_deref() })?;
    if !raw.is_plain_range() {
        return Err(Problem::bad_request(
            "A DELETE of many rows needs prefix or end, and takes no other parameter but key. `skein table empty` \
             deletes all rows at once. Nothing changed.",
        ));
    }
    view.check_written_here(table, KeyRange { start: key.clone(), end: end.clone() }).await?;
    delete_rows(view, table, key, end).await
}

/// Deletes the rows that a range has now. Rows that are written meanwhile stay. If it takes long,
/// the answer says that there are more.
async fn delete_rows(view: &View<'_>, table: TableId, key: Bytes, end: Option<Bytes>) -> Answer {
    let until = Instant::now() + GO_ON_FOR;
    let request = ScanRequest::keys(table, key, end);
    let mut scan = view.scan(request).await?;
    let mut rows = 0;
    let has_more = loop {
        let found = scan.next(ROWS_AT_ONCE, usize::MAX).await?;
        if found.is_empty() || until <= Instant::now() {
            break !found.is_empty();
        }
        rows += found.len();
        let delete = |row: ScanRow| RowOp {
            expect: vec![Expect::VersionIn(vec![row.time])],
            or_skip: true,
            ..RowOp::new(table, row.key, WriteOp::Delete)
        };
        let ops: Vec<RowOp> = found.into_iter().map(delete).collect();
        let deleted = view.commit_apart(&ops).await;
        deleted.and_then(|refused| refused.map_or(Ok(()), |_| Err(aborted()))).map_err(|mut problem| {
            problem
                .detail
                .push_str(" Some rows may be deleted already. Repeat the request to delete the rest.");
            problem
        })?;
    };
    let mut response = whole(JSON, format!("{{\"rows\":{rows},\"more\":{has_more}}}\n"));
    response.headers_mut().insert(&READ_TX_CLOCK, number_value(scan.until().0));
    Ok(response)
}
