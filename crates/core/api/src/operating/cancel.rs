//! Plans the cancellation of in-progress cohort moves or resharding.

use super::{PlanError, reshard};
use crate::format::count;
use crate::status::{CellStatus, CohortState};
use skein_model::HostId;
use std::collections::BTreeSet;

/// A cancellation plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cancellation {
    /// The atlas to apply, provided that the atlas version still matches the one in the status.
    /// `None` if there is nothing to cancel.
    pub targets: Option<Vec<BTreeSet<HostId>>>,
    /// The message to print after the cancellation.
    pub message: String,
    /// Whether some cohorts are not settled yet.
    pub is_settling: bool,
}

/// Finds the atlas that leaves all rows where they are.
///
/// # Errors
///
/// Fails if some slices are already active in new cohorts.
pub fn cancel(status: &CellStatus) -> Result<Cancellation, PlanError> {
    let nothing =
        |message: &str, is_settling| Cancellation { targets: None, message: message.into(), is_settling };
    let apply = |(targets, message)| Cancellation { targets: Some(targets), message, is_settling: true };
    let already = nothing("already cancelled", true);
    if let Some(change) = &status.resharding {
        return Ok(reshard::cancel(change, status.cohorts_next)?.map_or(already, apply));
    }
    let cohorts = || status.cohorts.iter();
    if cohorts().all(|cohort| cohort.origin == cohort.target) && status.cohorts_next.is_none() {
        let is_returning = cohorts().any(|cohort| cohort.state == CohortState::Returning);
        return Ok(if is_returning { already } else { nothing("nothing is moving", false) });
    }
    let left = count(cohorts().filter(|cohort| cohort.state != CohortState::Settled).count(), "cohort");
    let origins = cohorts().map(|cohort| cohort.origin.clone()).collect();
    Ok(apply((origins, format!("cancelled: {left} will stay on the original hosts"))))
}
