//! Failpoints: steps at which the simulator stops a task permanently, so that it can kill the
//! process at exactly that moment. The tasks are coordinators of transactions over several cohorts,
//! leaders that change their cohort's voters or import rows, and moves between drives. Failpoints
//! exist only in builds with the feature `planted`, like the bugs in [`planted`](crate::planted).

use crate::ids::HostId;

named! {
    /// A step at which a task can stop.
    Step {
        /// Some participants have responded, and others have not.
        PartlyAnswered = "coordinators lost when partly answered",
        /// The transaction is committed, and neither the client nor a participant knows.
        Committed = "coordinators lost when committed",
        /// The client has its response, and no participant knows the outcome.
        Answered = "coordinators lost when the client was told",
        /// The anchor has recorded the outcome; the other participants do not know it.
        Recorded = "coordinators lost when the end was recorded",
        /// All participants know the outcome; the anchor does not know that they do.
        Informed = "coordinators lost when all were told",
        /// A leader has begun a change of voters.
        VotersChanging = "leaders lost when voters were changing",
        /// The rows to import are frozen at their old cohort, and not yet open at the new one.
        Frozen = "leaders lost between seal and opening",
        /// The rows are open at the new cohort, and the catalog does not know.
        Opened = "leaders lost when rows were open",
        /// A replica's rows are on a second drive, and the replica still runs.
        RowsCopied = "peers lost when rows were copied to another drive",
        /// The replica has stopped and its copy is complete. The table names the old drive.
        LogCopied = "peers lost when a log was copied to another drive",
        /// The table names the new drive, and the old one still has the replica.
        DriveSwitched = "peers lost when a replica had switched drives",
    }
}

impl Step {
    /// Whether the step belongs to a move between drives.
    pub const fn is_between_drives(self) -> bool {
        matches!(self, Step::RowsCopied | Step::LogCopied | Step::DriveSwitched)
    }
}

#[cfg(feature = "planted")]
mod set {
    use super::{HostId, Step};
    use crate::locked;
    use std::sync::{Mutex, MutexGuard};

    struct Failpoint {
        /// The step at which the next task stops.
        step: Option<Step>,
        /// The host and step at which a task has stopped.
        caught: Option<(HostId, Step)>,
    }

    static FAILPOINT: Mutex<Failpoint> = Mutex::new(Failpoint { step: None, caught: None });

    fn failpoint() -> MutexGuard<'static, Failpoint> {
        locked(&FAILPOINT)
    }

    /// Makes the next task that reaches the step stop there. `None` disarms the failpoint.
    pub fn set(step: Option<Step>) {
        failpoint().step = step;
    }

    /// Takes the host and step at which a task has stopped. Each stop is reported once.
    pub fn caught() -> Option<(HostId, Step)> {
        failpoint().caught.take()
    }

    /// Whether the task that reaches this step on this host must stop.
    fn stops(host: HostId, step: Step) -> bool {
        let mut failpoint = failpoint();
        let stops = failpoint.step == Some(step);
        if stops {
            *failpoint = Failpoint { step: None, caught: Some((host, step)) };
        }
        stops
    }

    /// Marks a step of a task on this host. Never returns if the failpoint is set to this step.
    pub async fn pass(host: HostId, step: Step) {
        if stops(host, step) {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(feature = "planted")]
pub use set::{caught, pass, set};

/// Marks a step of a task on this host. This build has no failpoints.
#[cfg(not(feature = "planted"))]
pub async fn pass(_: HostId, _: Step) {}
