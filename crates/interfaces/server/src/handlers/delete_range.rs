//! Range deletes.

use crate::handlers::row::aborted;
use crate::http::headers::READ_TX_CLOCK;
use crate::http::params::RawParams;
use crate::http::problem::{HttpResult, Problem};
use crate::http::reply::{JSON, number_value, whole};
use crate::state::view::View;
use skein_cell::{ScanRequest, ScanRow, TxOutcome};
use skein_model::access::{Action, TableRef};
use skein_model::{Expect, KeyRange, Refusal, RowOp, TableId, TxClock, WriteOp};
use std::time::Duration;
use tokio::time::Instant;

/// The number of rows deleted per batch.
const ROWS_AT_ONCE: usize = 1000;
/// The time limit for one request. Many clients and proxies time out after 30 seconds.
const GO_ON_FOR: Duration = Duration::from_secs(10);

/// Deletes the rows in the range specified by the query parameters.
pub(crate) async fn delete_range(view: &View<'_>, table: TableId, raw: RawParams<'_>) -> HttpResult {
    let (key, end) = raw.range()?;
    view.check(&Action::Read { table: TableRef::Table(table), start: &key, end: end.as_deref() })?;
    if raw.prefix.is_none() && raw.end.is_none() {
        return Err(Problem::bad_request(
            "A range delete needs `prefix` or `end`. To delete all rows at once, use `skein table empty`. \
             Nothing changed.",
        ));
    }
    let range = KeyRange { start: key, end };
    view.check_written_here(table, range.clone()).await?;
    delete_rows(view, table, range).await
}

/// Deletes the rows that are currently in a range. Rows written concurrently are kept. If time runs
/// out, the response reports that more rows remain.
async fn delete_rows(view: &View<'_>, table: TableId, range: KeyRange) -> HttpResult {
    let until = Instant::now() + GO_ON_FOR;
    let mut scan = view.scan(ScanRequest::keys(table, range.start.clone(), range.end.clone())).await?;
    view.record_deletion(table, &range, TxClock::ZERO).await?;
    let mut rows = 0;
    let has_more = loop {
        let found = scan.next(ROWS_AT_ONCE, usize::MAX).await?;
        if found.is_empty() || until <= Instant::now() {
            break !found.is_empty();
        }
        let delete = |row: ScanRow| RowOp {
            expect: vec![Expect::VersionIn(vec![row.time])],
            ..RowOp::new(table, row.key, WriteOp::Delete)
        };
        let ops: Vec<RowOp> = found.into_iter().map(delete).collect();
        rows += delete_unchanged(view, &ops).await.map_err(|mut problem| {
            problem
                .detail
                .push_str(" Some rows may already have been deleted. Retry the request to delete the rest.");
            problem
        })?;
    };
    let mut response = whole(JSON, format!("{{\"rows\":{rows},\"more\":{has_more}}}\n"));
    response.headers_mut().insert(&READ_TX_CLOCK, number_value(scan.until().0));
    Ok(response)
}

/// Deletes the rows that are unchanged since the scan, and returns the count. A commit does not
/// report which operations it skipped, so the transaction is instead split around any changed row.
async fn delete_unchanged(view: &View<'_>, ops: &[RowOp]) -> HttpResult<usize> {
    let (mut pending, mut deleted) = (vec![ops], ops.len());
    while let Some(ops) = pending.pop() {
        match view.commit_apart(ops).await? {
            None => {}
            Some((TxOutcome::Refused(Refusal::Stale { op, .. }), rest)) if (op as usize) < rest.len() => {
                let (before, after) = (&rest[..op as usize], &rest[op as usize + 1..]);
                // Split the remaining operations in half, which bounds the work if many rows have
                // changed.
                let (near, far) = after.split_at(after.len() / 2);
                pending.extend([far, near, before]);
                deleted -= 1;
            }
            Some(_) => return Err(aborted()),
        }
    }
    Ok(deleted)
}
