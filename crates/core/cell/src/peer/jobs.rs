//! The status of this peer's background jobs. `tasks/runner.rs` runs them.

use skein_api::jobs::{JobFailure, JobStatus};
use skein_cohort::WallClock;
use skein_model::locked;
use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard, Weak};

/// The jobs that have not ended.
#[derive(Default)]
pub(crate) struct Jobs(Mutex<Vec<Weak<Mutex<JobStatus>>>>);

impl Jobs {
    /// Registers a job, which stays listed until the returned `JobReport` and all its clones are
    /// dropped.
    pub(crate) fn add(&self, status: JobStatus, wall: WallClock) -> JobReport {
        let status = Arc::new(Mutex::new(status));
        locked(&self.0).push(Arc::downgrade(&status));
        JobReport { status, wall }
    }

    pub(crate) fn list(&self) -> Vec<JobStatus> {
        locked(&self.0).iter().filter_map(Weak::upgrade).map(|status| locked(&status).clone()).collect()
    }
}

/// A job's status, shown to operators by `skein job list`. Clones share the same status.
///
/// Any user with the `observe` permission can read these messages, so they must not contain row
/// keys or values.
#[derive(Clone)]
pub struct JobReport {
    status: Arc<Mutex<JobStatus>>,
    wall: WallClock,
}

impl JobReport {
    /// Replaces the description of the job's progress.
    pub fn progress(&self, text: impl Display) {
        self.status().progress = Some(text.to_string());
    }

    /// Records an error after which the job continues automatically.
    pub fn error(&self, error: impl Display) {
        let mut status = self.status();
        tracing::debug!(job = status.name, %error, "a job encountered an error; retrying");
        status.last_error = Some(JobFailure { time: self.now(), error: error.to_string() });
    }

    pub(crate) fn status(&self) -> MutexGuard<'_, JobStatus> {
        locked(&self.status)
    }

    pub(crate) fn now(&self) -> u64 {
        (self.wall)()
    }
}
