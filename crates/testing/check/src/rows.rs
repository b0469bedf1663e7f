//! Checks that the calls on each row are linearizable.
//!
//! A transaction's effect on a row counts as a call on that row even if the client received no
//! response, because every outcome is eventually known.

use super::history::Merged;
use super::linear::{self, Action, Version};
use super::{Asked, CallResult, Change, Demand, History, Row, Truth, Violation, When};
use skein_model::TxClock;
use std::collections::BTreeMap;

/// Checks each row separately.
pub fn check(history: &History, truth: &Truth) -> Result<(), Violation> {
    let mut rows: BTreeMap<&Row, Vec<linear::RowCall>> = BTreeMap::new();
    for call in history.calls() {
        if let (Asked::Read { row, at: When::Present }, CallResult::Found { time, value, .. }) =
            (&call.asked, &call.answer)
        {
            let action = Action::Read(Version { time: time.0, live: value.is_some() });
            let read = linear::RowCall { invoked: call.invoked, responded: call.responded, action };
            rows.entry(row).or_default().push(read);
        }
    }
    for merged in history.transactions().values() {
        for (row, change) in merged.changes {
            if let Some(action) = action(merged, change, truth.forgets) {
                let call = linear::RowCall { invoked: merged.invoked, responded: merged.responded, action };
                rows.entry(row).or_default().push(call);
            }
        }
    }
    for (row, calls) in rows {
        linear::check(&calls).map_err(|why| Violation(format!("row {row:?} is not linearizable: {why}")))?;
    }
    Ok(())
}

/// What the transaction did to the row or observed about it, if the response reveals this for the
/// individual row.
fn action(merged: &Merged<'_>, change: &Change, forgets: bool) -> Option<Action> {
    let single = merged.changes.len() == 1;
    match (merged.answer?, change, merged.demand) {
        (CallResult::Committed(TxClock(time)), Change::Create(_), _) => Some(Action::Create(Some(*time))),
        (CallResult::Committed(TxClock(time)), Change::Put(_), Demand::Version(expected)) => {
            Some(Action::WriteIf { expected: expected.0, result: Ok(*time) })
        }
        (CallResult::Committed(TxClock(time)), change, _) => {
            Some(Action::Write(Version { time: *time, live: change.value().is_some() }))
        }
        (CallResult::Collision, Change::Create(_), _) if single => Some(Action::Create(None)),
        (CallResult::Stale(TxClock::ZERO), _, Demand::Version(_)) if single && forgets => {
            Some(Action::FoundNone)
        }
        (CallResult::Stale(latest), _, Demand::Version(expected)) if single => {
            Some(Action::WriteIf { expected: expected.0, result: Err(latest.0) })
        }
        _ => None,
    }
}
