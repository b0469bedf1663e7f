//! Health diagnosis and atlas planning: interprets a status for operators, and previews atlas
//! changes. These are pure functions of a [`CellStatus`](crate::status::CellStatus). The HTTP API
//! and the CLI share them, so both use the same figures and wording.

mod balance;
mod cancel;
mod plan;
mod reshard;
mod schedule;
mod spread;
mod upgrade;
mod verdict;
mod zones;

pub use balance::{Balanced, MoveLimit, balance};
pub use cancel::{Cancellation, cancel};
pub use plan::{leaders_after, needs_consent, plan};
pub use reshard::progress;
pub use schedule::{BalanceRun, BalanceSchedule, Balancing};
pub use spread::{Over, Proposal, SpreadRequest, parse_domains, propose};
pub use upgrade::upgrade_progress;
pub use verdict::{
    CellProblem, Diagnosis, VoterSet, are_voters_changing, diagnose, explain, is_leader_changing, voter_sets,
    working_peers,
};
pub use zones::{sites_in_atlas, zones_at_risk};

use serde_json::{Value, json};
use skein_model::HostId;
use std::collections::BTreeSet;

/// Why an atlas cannot be proposed, or a change cannot be cancelled.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{because}; {next}")]
pub struct PlanError {
    /// The reason.
    pub because: String,
    /// The suggested remedy.
    pub next: String,
}

impl PlanError {
    fn new(because: impl ToString, next: impl Into<String>) -> PlanError {
        PlanError { because: because.to_string(), next: next.into() }
    }
}

/// The body of a `PUT /admin/atlas` with these hosts for each cohort.
pub fn atlas_json(targets: &[BTreeSet<HostId>]) -> Value {
    targets.iter().map(|hosts| json!({ "hosts": hosts })).collect()
}
