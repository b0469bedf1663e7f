//! Retention drops tombstones, and versions that were superseded long enough ago. This module
//! restores what may have been dropped, so that the other checkers can treat the stored versions as
//! complete.

use super::{Asked, CallResult, Change, History, Row, Truth};
use skein_model::TxClock;
use std::collections::BTreeMap;

/// Restores the versions that clients are known to have written and that retention may have
/// dropped. Also restores the timestamps of tombstones that reads no longer returned. Returns the
/// number of missing versions.
///
/// Only a row's oldest versions may be missing. If a missing version is newer than a stored
/// version, data has been lost.
pub fn restore(history: &mut History, truth: &mut Truth) -> u64 {
    let mut written: BTreeMap<(Row, TxClock), Option<_>> = BTreeMap::new();
    for merged in history.transactions().values() {
        let Some(CallResult::Committed(time)) = merged.answer else { continue };
        let changes = merged.changes.iter();
        written.extend(changes.map(|(row, change)| ((row.clone(), *time), Change::value(change).cloned())));
    }
    let mut missing = 0;
    let mut written = written.into_iter().peekable();
    let mut kept: Option<Row> = None;
    while let Some(((row, time), value)) = written.next() {
        // The newest value of a row is never dropped.
        let is_superseded = written.peek().is_some_and(|((next, _), _)| *next == row);
        if truth.at(&row, time).0 == time {
            kept = Some(row);
        } else if kept.as_ref() != Some(&row)
            && (is_superseded || value.is_none())
            && truth.add(row, time, value).is_ok()
        {
            missing += 1;
        }
    }
    truth.forgets = true;
    for call in history.calls_mut() {
        if let (
            Asked::Read { row, .. },
            CallResult::Found { read_time, time: time @ TxClock::ZERO, value: None },
        ) = (&call.asked, &mut call.answer)
            && let (deleted, None) = truth.at(row, *read_time)
        {
            *time = deleted;
        }
    }
    missing
}
