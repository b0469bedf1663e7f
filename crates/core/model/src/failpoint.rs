//! Failpoints: steps at which the simulator halts a task in order to kill the process at exactly
//! that point. They cover multi-cohort transaction coordinators, leaders that are changing voters
//! or importing rows, and replica moves between drives. Like the bugs in
//! [`planted`](crate::planted), failpoints are compiled in only with the `planted` feature.

use crate::ids::HostId;

named! {
    /// A step at which a task can stop.
    Step {
        /// Some participants have responded, and others have not.
        PartlyAnswered = "coordinators lost after only some cohorts had responded",
        /// The transaction has committed, but neither the client nor any participant has been
        /// notified.
        Committed = "coordinators lost after the commit",
        /// The client has received its response, but no participant has been notified of the
        /// outcome.
        Answered = "coordinators lost after the client was notified",
        /// The anchor has recorded the outcome, but the other participants have not been notified.
        Recorded = "coordinators lost after the outcome was recorded",
        /// All participants have been notified of the outcome, but the anchor is not yet aware of
        /// this.
        Informed = "coordinators lost after all cohorts were notified",
        /// A leader has started a voter change.
        VotersChanging = "leaders lost while voters were changing",
        /// The rows being imported are frozen in their old cohort, but the new cohort is not
        /// serving them yet.
        Frozen = "leaders lost between freezing and opening a slice",
        /// The new cohort is serving the imported rows, but the catalog has not been updated.
        Opened = "leaders lost after a slice was opened",
        /// A replica's rows have been copied to a second drive, and the replica is still running.
        RowsCopied = "peers lost after rows were copied to another drive",
        /// The replica has stopped and the copy is complete, but the replica is still assigned to
        /// the old drive.
        LogCopied = "peers lost after a log was copied to another drive",
        /// The replica is assigned to the new drive, but has not been removed from the old drive.
        DriveSwitched = "peers lost after a replica had switched drives",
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

    /// Called when a task on `host` reaches `step`. Never returns if the failpoint is armed for
    /// that step.
    pub async fn pass(host: HostId, step: Step) {
        if stops(host, step) {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(feature = "planted")]
pub use set::{caught, pass, set};

/// A no-op, because failpoints are disabled in this build.
#[cfg(not(feature = "planted"))]
pub async fn pass(_: HostId, _: Step) {}
