//! Batched ReadIndex: all readers that arrive while one quorum check is in progress share the next
//! one.

use super::{Group, GroupError};
use crate::machine::Machine;
use futures_util::FutureExt;
use skein_model::locked;
use std::sync::Mutex;
use tokio::sync::watch;

type BarrierResult = Option<Result<(), GroupError>>;

/// The pending read barriers of one replica.
#[derive(Default)]
pub(super) struct Barriers {
    /// The barrier that new readers join, until its quorum check starts.
    next: Mutex<Option<watch::Receiver<BarrierResult>>>,
    in_progress: tokio::sync::Mutex<()>,
}

impl<M: Machine> Group<M> {
    /// Like [`Group::read_barrier`], but concurrent callers share one barrier, so the cost is
    /// independent of the number of callers.
    pub async fn shared_read_barrier(&self) -> Result<(), GroupError> {
        if self.has_leases() {
            // Do not batch when leases are enabled: barriers are then rare, and some callers use
            // them only to detect a leader change.
            return self.read_barrier().await;
        }
        let mut response = locked(&self.inner.barriers.next).get_or_insert_with(|| self.ask_next()).clone();
        // A missing response means that the sender was dropped.
        let responded = response.wait_for(Option::is_some).await.ok().and_then(|response| response.clone());
        responded.unwrap_or_else(|| Err(GroupError::NoQuorum("no response arrived in time".into())))
    }

    fn ask_next(&self) -> watch::Receiver<BarrierResult> {
        let (sender, response) = watch::channel(None);
        let group = self.clone();
        tokio::spawn(
            async move {
                let barriers = &group.inner.barriers;
                let _one_at_a_time = barriers.in_progress.lock().await;
                // This barrier does not cover readers that arrive later, so they must wait for the
                // next one.
                locked(&barriers.next).take();
                // Use a timeout, because a full disk can delay applying acknowledged entries, and
                // this barrier would block other readers for the whole delay.
                let asked = tokio::time::timeout(2 * group.inner.timing.lease, group.read_barrier()).await;
                sender.send_replace(asked.ok());
            }
            .boxed(),
        );
        response
    }
}
