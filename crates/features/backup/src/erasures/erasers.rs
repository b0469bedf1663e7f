//! This crate's part in completing an erasure: the rows that rewinds have staged, and the targets.

use super::pruned_by;
use crate::api::rewind::rewrite::{KEY_PREFIX, Progress};
use crate::watchdog::BackupStatus;
use skein_api::format::moment;
use skein_cell::{
    Cell, EraserResult, ErasureStage, ErasureStep, RequestError, ScanRequest, ScanWindow, codec,
    step_deadline,
};
use skein_model::erasure::{Erasure, erase_row};
use skein_model::system_tables::BACKUPS;
use skein_model::{KeyRange, Pick, RangeAction, TxClock};
use std::collections::BTreeMap;

pub(crate) fn install(cell: &Cell) {
    cell.add_eraser("rewinds", ErasureStage::Rows, |cell, erasure| Box::pin(erase_rewrites(cell, erasure)));
    cell.add_eraser("backups", ErasureStage::Copies, |cell, erasure| Box::pin(await_targets(cell, erasure)));
}

fn with_prefix(prefix: &str) -> ScanRequest {
    let KeyRange { start, end } = KeyRange::of_prefix(prefix.as_bytes());
    ScanRequest::keys(BACKUPS, start, end)
}

/// Ends the earlier rewinds and restores of the erased rows, and erases all that they have stored.
async fn erase_rewrites(cell: Cell, erasure: Erasure) -> EraserResult {
    let window = ScanWindow { pick: Pick::Between, since: TxClock::ZERO, until: None };
    let request = ScanRequest { window, keys_only: false, ..with_prefix(KEY_PREFIX) };
    let (mut scan, mut rewrites) = (cell.scan(request, step_deadline()).await?, BTreeMap::new());
    while let rows @ [_, ..] = &scan.next(1000, 256 << 10).await?[..] {
        for value in rows.iter().filter_map(|row| row.value.as_ref()) {
            let progress: Progress = codec::from_value("rewrite", value)?;
            let overlaps = |(table, keys): &(_, KeyRange)| {
                *table == progress.goal.table && keys.overlaps(&progress.goal.keys)
            };
            if progress.began() <= erasure.time && erasure.ranges.iter().any(overlaps) {
                rewrites.insert(progress.key(), progress);
            }
        }
    }
    for (key, progress) in rewrites {
        // The outcome of an old transaction may be forgotten, but it then cannot commit any more.
        if let Err(error) = progress.abort(&cell).await
            && !progress.is_overdue(&cell)
        {
            return Err(error.into());
        }
        match progress.check_applied(&cell).await {
            Ok(()) | Err(RequestError::TableDropped { .. }) => {}
            Err(error) => return Ok(ErasureStep::Waiting(format!("a rewind or a restore: {error}"))),
        }
        let ops = [progress.removals(RangeAction::Erase), vec![erase_row(BACKUPS, &key)]].concat();
        cell.write_ops(ops, step_deadline()).await?.committed().ok_or("not all cohorts responded in time")?;
    }
    Ok(ErasureStep::Done)
}

/// Waits until every scheduled target has recorded the erasure.
async fn await_targets(cell: Cell, erasure: Erasure) -> EraserResult {
    if erasure.is_purge {
        return Ok(ErasureStep::Done);
    }
    let (state, mut addresses) = (cell.state(), Vec::new());
    for target in &state.backups.expected {
        let read = cell.read_boxed(BACKUPS, BackupStatus::key(target), None, step_deadline()).await?;
        if BackupStatus::decode(target, read.value).restorable < Some(erasure.time.0) {
            let why = format!("the backup target {} to record it; see `skein backup status`", target.address);
            return Ok(ErasureStep::Waiting(why));
        }
        addresses.push(&target.address[..]);
    }
    let others = "a target of `skein backup create` records the erasure with its next backup";
    if !addresses.is_empty() {
        let (addresses, date) =
            (addresses.join(", "), moment(pruned_by(state.backups.schedule, erasure.time)));
        return Ok(ErasureStep::DoneWithNote(format!(
            "no restore from {addresses} returns the rows, and the backups that contain them expire by {}; {others}",
            &date[..10]
        )));
    }
    let has_backups =
        !cell.scan(with_prefix("written/"), step_deadline()).await?.next(1, 0).await?.is_empty();
    Ok(match has_backups {
        true => ErasureStep::DoneWithNote(format!("earlier backups contain the rows; {others}")),
        false => ErasureStep::Done,
    })
}
