//! Consistency checkers: they compare what the clients of a cell observed with what a cell
//! guarantees.
//!
//! * [`linear`]: linearizability of the calls on one row.
//! * [`history`]: client calls, with their times and responses.
//! * [`truth`]: every version of every row, as read from the cell at the end.
//! * [`forgotten`]: the versions that retention has dropped.
//! * [`outcomes`]: acknowledged writes are present exactly once, rejected ones are absent.
//! * [`rows`]: the calls on each row are linearizable.
//! * [`conditions`]: a transaction is not written if its conditions did not hold.
//! * [`accounts`]: transfers between rows preserve the total amount.
//! * [`serial`]: the whole history is strictly serializable.
//! * [`reads`]: every read and scan is a snapshot at its timestamp, and includes the writes
//!   acknowledged before it.
//! * [`watches`]: watchers receive every version exactly once, and no others.
//! * [`ranges`]: range operations are atomic, and held ranges have no phantoms.
//!
//! Each checker takes plain data and returns a description of the first violation. The checkers do
//! not depend on a server, so both the single-cohort tests and the whole-cell simulator use them.

pub mod accounts;
pub mod conditions;
pub mod forgotten;
pub mod history;
pub mod linear;
pub mod outcomes;
pub mod ranges;
pub mod reads;
pub mod rows;
pub mod serial;
pub mod truth;
pub mod watches;

#[cfg(test)]
mod tests;

pub use history::{Asked, Call, CallResult, Change, Demand, History, Moment, Row, When};
pub use truth::Truth;
pub use watches::Watched;

/// A human-readable description of a violated guarantee.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Violation(pub String);

/// Runs all checkers on a finished history and the versions present at its end.
///
/// Every outcome must be settled first; see [`History::settle`].
pub fn check(history: &History, truth: &Truth) -> Result<(), Violation> {
    outcomes::check(history, truth)?;
    reads::check(history, truth)?;
    conditions::check(history, truth)?;
    accounts::check(truth)?;
    rows::check(history, truth)?;
    serial::check(history, truth)
}
