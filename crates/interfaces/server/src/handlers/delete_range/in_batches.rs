//! Deletes a range row by row. Until cell version 0.10 is active, some peers may not know range
//! operations.

use crate::handlers::row::aborted;
use crate::http::headers::READ_TX_CLOCK;
use crate::http::problem::{HttpResult, Kind, Problem};
use crate::http::reply::{JSON, number_value, whole};
use crate::state::admission::WorkKind;
use crate::state::view::View;
use skein_cell::{Scan, ScanRequest, ScanRow, TxOutcome};
use skein_model::memory::write_weight;
use skein_model::{Expect, KeyRange, Refusal, RowOp, TableId, TxClock, WriteOp};
use std::ops::ControlFlow;
use std::pin::pin;
use std::time::Duration;
use tokio::time::Instant;

/// The number of rows deleted per batch.
const ROWS_AT_ONCE: usize = 1000;
/// The approximate size limit for the keys of a batch, in bytes.
const BYTES_AT_ONCE: usize = 256 << 10;
/// The time limit for one request. Many clients and proxies time out after 30 seconds.
const GO_ON_FOR: Duration = Duration::from_secs(10);

/// Deletes the rows that are currently in a range. Rows written concurrently are kept. If time or
/// capacity runs out, the response reports that more rows may remain.
pub(super) async fn delete_rows(view: &View<'_>, table: TableId, range: KeyRange) -> HttpResult {
    view.check_written_here(table, range.clone()).await?;
    let until = Instant::now() + GO_ON_FOR;
    let mut scan = view.scan(ScanRequest::keys(table, range.start.clone(), range.end.clone())).await?;
    view.record_deletion(table, &range, TxClock::ZERO).await?;
    let memory = view.config().memory;
    scan.meter().set_permit(memory.try_reserve(0).ok_or_else(Problem::no_memory_for_request)?);
    let (mut rows, weight) = (0, write_weight(ROWS_AT_ONCE, BYTES_AT_ONCE));
    let has_more = loop {
        let batch = {
            let work = pin!(delete_batch(view, table, &mut scan, until));
            view.work_queues().run((WorkKind::Write, weight), memory, work).await
        };
        match batch {
            Ok(ControlFlow::Continue(deleted)) => rows += deleted,
            Ok(ControlFlow::Break(has_more)) => break has_more,
            Err(problem) if problem.kind == Kind::Overloaded && rows != 0 => break true,
            Err(problem) => return Err(problem),
        }
        if !scan.meter().try_reserve(scan.held_bytes_max()) {
            break true;
        }
    };
    let mut response = whole(JSON, format!("{{\"rows\":{rows},\"more\":{has_more}}}\n"));
    response.headers_mut().insert(&READ_TX_CLOCK, number_value(scan.until().0));
    Ok(response)
}

/// Deletes the next rows of a scan, and continues with their count. Breaks at the end of the scan
/// or after `until`, with a flag that is set if rows remain.
async fn delete_batch(
    view: &View<'_>,
    table: TableId,
    scan: &mut Scan,
    until: Instant,
) -> HttpResult<ControlFlow<bool, usize>> {
    let found = scan.next(ROWS_AT_ONCE, BYTES_AT_ONCE).await?;
    if found.is_empty() || until <= Instant::now() {
        return Ok(ControlFlow::Break(!found.is_empty()));
    }
    let delete = |row: ScanRow| RowOp {
        expect: vec![Expect::VersionIn(vec![row.time])],
        ..RowOp::new(table, row.key, WriteOp::Delete)
    };
    let ops: Vec<RowOp> = found.into_iter().map(delete).collect();
    delete_unchanged(view, &ops).await.map(ControlFlow::Continue).map_err(|mut problem| {
        problem
            .detail
            .push_str(" Some rows may already have been deleted. Retry the request to delete the rest.");
        problem
    })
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
