//! TTL repair: gives rows their true remaining lifetime after the cell's clock has jumped ahead.
//!
//! Each row is repaired by itself, and only if no client has written it since.

use super::differences::{BYTES_AT_ONCE, Counts, Moment, ROWS_AT_ONCE, RowPairs, STEP};
use super::rewrite::Goal;
use skein_api::tables::RewindBody;
use skein_cell::{ScanRequest, ScanRow, ScanWindow, TxOutcome, codec};
use skein_model::system_tables::BULK_DELETIONS;
use skein_model::{
    Attachment, BulkDeletion, Expect, KeyRange, Pick, Refusal, RowOp, TableId, TxClock, WriteOp,
};
use skein_server::View;
use skein_server::handlers::row::aborted;
use skein_server::http::params::encode;
use skein_server::http::problem::{HttpResult, json_response};
use tokio::time::Instant;

/// Repairs rows for a limited time, and returns the key at which to continue.
pub(super) async fn repair(view: &View<'_>, goal: Goal, is_dry_run: bool) -> HttpResult {
    view.check_written_here(goal.table, goal.keys.clone()).await?;
    let (wall, until) = (view.cell()?.wall(), Instant::now() + STEP);
    view.await_timestamp(wall).await?;
    let mut pairs = RowPairs::expiring(view, goal.table, goal.keys.clone(), wall).await?;
    let moment = Moment::new(view, pairs.until())?;
    let mut result = goal.report(view, moment, Counts::default());
    if moment.wall == moment.now {
        return json_response(&result);
    }
    let bulk_deletions = bulk_deletions(view, goal.table, moment).await?;
    let repair = Repair { view, table: goal.table, moment, bulk_deletions };
    let (mut ops, mut bytes) = (Vec::new(), 0);
    while let Some((old, Some(present))) = pairs.next(Some(until)).await? {
        let Some(mut op) = repair.op(old, present).await? else { continue };
        result.rows += 1;
        result.created += u64::from(op.expect.contains(&Expect::Absent));
        op.attached.extend(goal.skips_triggers.then_some(Attachment::NoTriggers));
        bytes += op.key.len() + if let WriteOp::Update(value) = &op.op { value.bytes.len() } else { 0 };
        ops.extend((!is_dry_run).then_some(op));
        if ROWS_AT_ONCE <= ops.len() || BYTES_AT_ONCE <= bytes {
            commit(view, std::mem::take(&mut ops), &mut result).await?;
            bytes = 0;
        }
    }
    commit(view, ops, &mut result).await?;
    json_response(&RewindBody { next: pairs.rest().map(|key| encode(&key).to_string()), ..result })
}

/// The bulk deletions since the clock jumped, with their timestamps.
async fn bulk_deletions(
    view: &View<'_>,
    table: TableId,
    moment: Moment,
) -> HttpResult<Vec<(TxClock, BulkDeletion)>> {
    let KeyRange { start, end } = KeyRange::of_prefix(&BulkDeletion::key(table));
    let window = ScanWindow { pick: Pick::Between, since: moment.wall, until: Some(moment.now) };
    let request = ScanRequest { window, keys_only: false, ..ScanRequest::keys(BULK_DELETIONS, start, end) };
    let mut deletions = Vec::new();
    for row in view.cell()?.scan(request, view.deadline()).await?.collect().await? {
        if let Some(value) = row.value {
            deletions.push((
                BulkDeletion::time_of(&row.key, row.time),
                codec::from_value("bulk deletion", &value)?,
            ));
        }
    }
    Ok(deletions)
}

struct Repair<'a> {
    view: &'a View<'a>,
    table: TableId,
    moment: Moment,
    bulk_deletions: Vec<(TxClock, BulkDeletion)>,
}

impl Repair<'_> {
    /// The write that restores a row's true remaining TTL, if its expiry was set before the clock
    /// jumped. `old` is the row's version as of the current wall-clock time.
    async fn op(&self, old: ScanRow, present: ScanRow) -> HttpResult<Option<RowOp>> {
        let Moment { now, wall } = self.moment;
        let (Some(stored), Some(Some(ttl))) =
            (old.info.absolute_ttl(old.time), self.moment.restored_ttl(&old, false))
        else {
            return Ok(None);
        };
        let end = stored.deadline;
        if wall < stored.extended_at() {
            return Ok(None);
        }
        let (value, expect) = if present.is_live_at(now) {
            let is_unchanged = present.info.ends(present.time) == Some(end);
            (present.value.filter(|_| is_unchanged), Expect::VersionIn(vec![present.time]))
        } else {
            let read = |time| self.view.read_row(self.table, old.key.clone(), Some(time), false);
            // Check that no client has written the row since it expired. If none has, a read just
            // before the deletion returns the expiry timestamp.
            if now < end || read(present.time.prev().max(end)).await?.time != end {
                return Ok(None);
            }
            // Read the last version before expiry, because a patch may have changed the value
            // while keeping the TTL.
            let last = read(end.prev()).await?;
            let mut later = self.bulk_deletions.iter().filter(|(time, _)| end <= *time);
            let is_deleted = later.any(|(_, deletion)| deletion.covers(&old.key, last.time));
            (last.value.filter(|_| !is_deleted && last.info.ends(last.time) == Some(end)), Expect::Absent)
        };
        let update = |value| RowOp::new(self.table, old.key, WriteOp::Update(value));
        Ok(value.map(update).map(|op| RowOp { ttl: Some(ttl), expect: vec![expect], ..op }))
    }
}

/// Commits the operations, except those whose row or unique value a client has written.
async fn commit(view: &View<'_>, mut ops: Vec<RowOp>, result: &mut RewindBody) -> HttpResult<()> {
    let mut problem = loop {
        let (refusal, rest) = match view.commit_apart(&ops).await {
            Ok(None) => return Ok(()),
            Ok(Some((TxOutcome::Refused(refusal), rest))) => (refusal, rest),
            Ok(Some(_)) => break aborted(),
            Err(problem) => break problem,
        };
        let (Refusal::Stale { op, .. } | Refusal::Change { op, .. }) = refusal else { break aborted() };
        let Some(refused) = rest.get(op as usize) else { break aborted() };
        if matches!(refusal, Refusal::Change { .. }) {
            result.duplicates.push(encode(&refused.key).to_string());
        }
        result.created -= u64::from(refused.expect.contains(&Expect::Absent));
        result.rows -= 1;
        ops = [&rest[..op as usize], &rest[op as usize + 1..]].concat();
    };
    problem
        .detail
        .push_str(" Some rows may already have been repaired. Retry the request to repair the rest.");
    Err(problem)
}
