//! Reports the result of a proposed Raft entry.

use crate::replica::shared::Shared;
use skein_raft::{ProposalResult, Throttle};
use skein_storage::log::Reservation;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::time::Instant;

/// A guard attached to a proposed entry. Dropping it resolves the entry's waiters.
pub(super) struct Report {
    pub(super) shared: Arc<Shared>,
    pub(super) term: u64,
    pub(super) sequence: u64,
    /// Why the result is unknown, if Raft reported a reason.
    pub(super) why: Option<String>,
    pub(super) broken: Arc<AtomicBool>,
    pub(super) news: Arc<Notify>,
    /// The in-flight permit, held until the entry's result is known.
    pub(super) permit: Option<OwnedSemaphorePermit>,
    pub(super) throttle: Option<Arc<dyn Throttle>>,
    pub(super) proposed: Instant,
    /// The reserved log space. Held until the entry's result is known, which is slightly longer
    /// than necessary.
    pub(super) _room: Vec<Reservation>,
}

impl Report {
    pub(super) fn finish(mut self, fate: ProposalResult) {
        match fate {
            // The waiters were notified when the entry was applied.
            ProposalResult::Applied { .. } => {
                if let Some(throttle) = &self.throttle {
                    throttle.wrote(self.proposed.elapsed());
                }
            }
            ProposalResult::NotWritten { .. } => {
                // End the leadership period, because later decisions may depend on the entry that
                // was not written.
                self.broken.store(true, Ordering::Release);
                self.shared.not_written(self.sequence);
            }
            ProposalResult::Unknown { why } => self.why = Some(why),
        }
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        // Does nothing if the waiters were already notified.
        let why = self.why.as_deref().unwrap_or("the replica stopped");
        self.shared.not_reported(self.term, self.sequence, why);
        drop(self.permit.take());
        if self.broken.load(Ordering::Acquire) {
            self.news.notify_one();
        }
    }
}
