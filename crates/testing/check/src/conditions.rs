//! Checks optimistic concurrency control: a transaction that requires its rows to be unchanged must
//! not commit if they have changed.
//!
//! Violations include lost updates, write skew, and changes to a row that the transaction depends
//! on but does not write. This check finds them directly in the stored versions, whereas
//! [`super::serial`] detects them only if another transaction completes a cycle.

use super::{Asked, CallResult, Demand, History, Row, Truth, Violation};
use skein_model::TxClock;

/// Checks every transaction that requires unchanged rows against the stored versions.
pub fn check(history: &History, truth: &Truth) -> Result<(), Violation> {
    for call in history.calls() {
        let Asked::Write { id, demand: Demand::Unchanged { since, held }, changes } = &call.asked else {
            continue;
        };
        let rows = || changes.keys().chain(held);
        match &call.answer {
            CallResult::Committed(time) => {
                let before = |row: &Row| truth.at(row, TxClock(time.0.saturating_sub(1))).0;
                if let Some(row) = rows().find(|row| *since < before(row)) {
                    return Err(Violation(format!(
                        "transaction {id} was written at {time} on the condition that row {row:?} had not changed since {since}, and there is a \
                         version of {}",
                        before(row)
                    )));
                }
            }
            CallResult::Stale(latest)
                // The reported timestamp must be after `since` and match a stored version. A row
                // with no value also counts as a match if retention may have dropped its tombstone,
                // because the tombstone's timestamp is then unknown.
                if latest <= since
                    || !rows().any(|row| match truth.at(row, *latest) {
                        (_, None) if truth.forgets => true,
                        (time, _) => time == *latest,
                    }) =>
            {
                return Err(Violation(format!(
                    "transaction {id} was refused because of a version of {latest}; none of its rows has one, or it is not after {since}"
                )));
            }
            _ => {}
        }
    }
    Ok(())
}
