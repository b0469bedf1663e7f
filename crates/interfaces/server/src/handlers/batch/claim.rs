//! Claims, which keep a transaction from starving: after a conflict, other writes to its rows wait
//! for its next attempt. As in hybrid concurrency control (Thomasian, "Distributed Optimistic
//! Concurrency Control Methods for High-Performance Transaction Processing", 1998), only a rerun
//! takes locks.
//!
//! A claim is a [pause](RangeAction::Pause) on what the failed batch has named. The next batch
//! replaces it with one that has already ended. Correctness does not depend on it.

use crate::http::headers::RequestHeaders;
use crate::http::problem::{HttpResult, Problem};
use crate::state::view::View;
use aws_lc_rs::digest::{Context, SHA256};
use skein_model::ranges::StagingId;
use skein_model::{
    Attachment, CellVersion, KeyRange, RangeAction, RangeOp, RowOp, Slice, TableId, TxClock, row_hash,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// The longest claim, in milliseconds.
const MILLIS_MAX: u64 = 30_000;
/// With more rows and ranges, a claim has one range for each table. Every write is compared with
/// each of them.
const RANGES_MAX: usize = 64;

/// What `Prefer: claim=ID; millis=N` asks for.
pub(super) struct Claim {
    staging: StagingId,
    length: Duration,
    /// Their actions are irrelevant.
    ranges: Vec<RangeOp>,
}

impl Claim {
    /// The claim for a batch, if it asks for one. `request` is the batch's body and its TTL rule.
    ///
    /// What can be claimed may change between two copies of a request, so the first operation gets
    /// a digest by which a retry is recognised.
    pub(super) fn of(
        view: &View<'_>,
        headers: &RequestHeaders<'_>,
        request: [&[u8]; 2],
        ops: &mut [RowOp],
    ) -> HttpResult<Option<Box<Claim>>> {
        let preferences = headers.prefer.iter().flat_map(|it| it.to_str().unwrap_or_default().split(','));
        let Some(text) = preferences.map(str::trim).find_map(|it| it.strip_prefix("claim=")) else {
            return Ok(None);
        };
        let (id, millis) = parse(text).ok_or_else(|| {
            Problem::bad_request("Bad Prefer header. Expected `claim=ID; millis=500`. Nothing was written.")
        })?;
        let condition = headers.condition.map_or(&[][..], |it| it.as_bytes());
        let stands_for = Attachment::StandsFor(digest(&[request[0], request[1], condition]) as u64);
        if let Some(first) = ops.first_mut() {
            first.attached.push(stands_for);
        }
        Ok(Some(Box::new(Claim {
            staging: StagingId(digest(&[view.user().name().as_bytes(), id.as_bytes()])),
            length: Duration::from_millis(millis.min(MILLIS_MAX)),
            ranges: claimable(view, ops),
        })))
    }

    fn pauses(&self, until: TxClock) -> Vec<RowOp> {
        let action = RangeAction::Pause { staging: self.staging, until };
        self.ranges.iter().map(|range| RangeOp { action: action.clone(), ..range.clone() }.row_op()).collect()
    }

    /// The operations with which a batch passes the claim of its previous attempt, and ends it.
    pub(super) fn release(&self) -> Vec<RowOp> {
        self.pauses(TxClock::ZERO)
    }

    /// Makes other writes wait. Gives up if that takes too long, which only costs another attempt.
    pub(super) async fn acquire(&self, view: &View<'_>) {
        let (Ok(cell), false) = (view.cell(), self.ranges.is_empty() || self.length.is_zero()) else {
            return;
        };
        let deadline = view.deadline().min(Instant::now() + 2 * self.length);
        // A wait for another claim uses up a part of this one, which is then renewed.
        for _ in 0..2 {
            let (began, until) = (Instant::now(), TxClock(cell.now().0 + self.length.as_micros() as u64));
            let written = cell.write_ops(self.pauses(until), deadline).await;
            if written.is_err() || began.elapsed() < self.length / 4 {
                return;
            }
        }
    }
}

/// Parses `ID; millis=N`.
fn parse(text: &str) -> Option<(&str, u64)> {
    let (id, parameter) = text.split_once(';')?;
    Some((id.trim(), parameter.trim().strip_prefix("millis=")?.parse().ok()?))
}

fn digest(parts: &[&[u8]]) -> u128 {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_be_bytes());
        context.update(part);
    }
    context.finish().as_ref().first_chunk().map_or(0, |bytes| u128::from_be_bytes(*bytes))
}

/// The rows and ranges of a batch that the user could also write in it.
fn claimable(view: &View<'_>, ops: &[RowOp]) -> Vec<RangeOp> {
    let catalog = view.catalog();
    // A resharding waits until no pause is left.
    if !catalog.has(CellVersion::V0_10) || catalog.resharding.is_some() {
        return Vec::new();
    }
    let written = ops.iter().filter(|op| op.op.writes()).flat_map(|op| catalog.geo.ranges_touched_by(op));
    let written_groups = BTreeSet::from_iter(written.map(|(group, _)| &group.name));
    let mut ranges = footprint(ops);
    ranges.retain(|range| {
        catalog.schema.memory(range.table).is_none()
            && view.check_writable(range.table).is_ok()
            && view.check_may_write_range(range.table, &range.keys).is_ok()
            && catalog.geo.ranges_touched_by(&range.row_op()).all(|(group, replicated)| {
                written_groups.contains(&group.name) && replicated.writer() == Some(&group.me)
            })
    });
    ranges
}

/// Distinct ranges that cover the rows and ranges of a batch.
fn footprint(ops: &[RowOp]) -> Vec<RangeOp> {
    // The bounds of a hold are shortened to fit into an operation.
    let covering = |table, keys| RangeOp::new(table, keys, RangeAction::Hold);
    let named = ops.iter().map(|op| match op.range() {
        Some(range) => covering(range.table, range.keys),
        None => {
            let slice = Slice::around(row_hash(op.table, &op.key));
            RangeOp { slice, ..covering(op.table, KeyRange::of_key(&op.key)) }
        }
    });
    if ops.len() <= RANGES_MAX {
        return BTreeMap::from_iter(named.map(|range| (range.key(), range))).into_values().collect();
    }
    let mut hulls = BTreeMap::<TableId, KeyRange>::new();
    for RangeOp { table, keys, .. } in named {
        let hull = hulls.entry(table).or_insert_with(|| keys.clone());
        hull.start = hull.start.clone().min(keys.start);
        hull.end = hull.end.take().zip(keys.end).map(|(one, other)| one.max(other));
    }
    hulls.into_iter().take(RANGES_MAX).map(|(table, keys)| covering(table, keys)).collect()
}
