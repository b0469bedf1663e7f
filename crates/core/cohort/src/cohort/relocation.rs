//! Copies a replica to another drive on the same peer; see [`Relocation`].

use super::Cohort;
use crate::replica::change_log::ChangeLogs;
use crate::replica::pins::Pins;
use crate::replica::rows_machine::RowsMachine;
use crate::replica::shared::Shared;
use crate::rules::error::RequestError;
use skein_raft::{Relocation, RelocationError};
use skein_storage::blocking;
use skein_storage::drives::Drives;
use skein_storage::log::GroupLog;
use skein_storage::rows::Rows;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Semaphore;

/// A copy of a running replica that lacks only the vote and the newest entries.
pub struct ReplicaCopy {
    cohort: Cohort,
    relocation: Relocation<RowsMachine>,
}

impl Cohort {
    /// Copies the rows to drives that have no store for the group. The replica continues to run.
    /// The copy fails soon after `wanted` returns `false`.
    pub async fn copy_to(
        &self,
        drives: Arc<dyn Drives>,
        wanted: impl Fn() -> bool,
    ) -> Result<ReplicaCopy, RelocationError> {
        let (target, id) = (drives.clone(), self.inner.id);
        let rows = blocking(move || Ok::<_, RequestError>(Rows::open(target.open(id)?)?)).await??;
        // The copy only applies entries and serves no clients, so its clock and resource limits are
        // placeholders.
        let (scans, pins) = (Arc::new(Semaphore::new(0)), Pins::new(Duration::ZERO));
        let shared =
            Arc::new(Shared::new(Arc::new(|| 0), rows, scans, ChangeLogs::new(0), pins, Default::default()));
        let machine = RowsMachine::open(id, 0, drives, shared)?;
        let mut relocation = Relocation::new(self.inner.group.clone(), machine);
        relocation.copy_state(self.inner.throttle.as_deref(), wanted).await?;
        Ok(ReplicaCopy { cohort: self.clone(), relocation })
    }

    /// Whether the replica is stopping in order to move to another drive. Its replacement will
    /// serve requests shortly.
    pub fn is_relocating(&self) -> bool {
        self.inner.relocating.load(Ordering::Acquire)
    }
}

impl ReplicaCopy {
    /// Stops the replica and completes the copy, using the group's empty log on the target drive.
    /// Requests in progress have up to `grace` to finish. The caller then opens either the original
    /// or the copy, but may open the copy only if this call succeeded.
    pub async fn finish(&self, log: &GroupLog, grace: Duration) -> Result<(), RelocationError> {
        self.cohort.inner.relocating.store(true, Ordering::Release);
        self.cohort.finish_requests(grace).await;
        self.relocation.copy_log(log).await
    }
}
