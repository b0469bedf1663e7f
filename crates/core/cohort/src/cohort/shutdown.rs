//! Checkpoints, shutdown and removal of a replica.

use super::Cohort;
use crate::leader::proposer::Rise;
use crate::rules::error::RequestError;
use std::time::Duration;
use tokio::time::Instant;

impl Cohort {
    /// Makes the store's current state durable, so that the log can be purged soon after.
    ///
    /// After any error other than corruption, the state is unchanged and the call may be retried.
    pub async fn checkpoint(&self) -> Result<(), RequestError> {
        self.inner.group.checkpoint().await.map_err(RequestError::from)
    }

    /// Rejects new requests, waits at most `grace` for those in progress, and leaves the store
    /// checkpointed. The log stays open, and its owner closes it afterwards. A leader should
    /// transfer leadership first, so that another replica takes over quickly.
    pub async fn close(&self, grace: Duration) {
        self.finish_requests(grace).await;
        if let Err(error) = self.checkpoint().await {
            tracing::warn!(%error, "shutting down without a checkpoint; the log will be replayed at the \
                 next startup");
        }
        self.inner.group.close().await;
    }

    /// Rejects new requests, and waits at most `grace` for those in progress.
    pub(super) async fn finish_requests(&self, grace: Duration) {
        self.inner.shared.begin_shutdown();
        let deadline = Instant::now() + grace;
        let leadership = self.inner.shared.leader_state().leadership;
        if let Some(leadership) = leadership {
            // Propose a final entry as a barrier: once it is applied, all earlier proposals have
            // been applied too.
            let started = Instant::now();
            let last = tokio::select! {
                raised = self.raise(&leadership, Rise::default(), deadline) => raised,
                // Stop waiting if there is no quorum, because the other replicas may already have
                // shut down.
                () = self.inner.group.without_quorum() => {
                    Err(RequestError::TimedOut { waited: started.elapsed() })
                }
            };
            match last {
                Ok(()) | Err(RequestError::NotLeader { .. }) => {}
                Err(error) => tracing::warn!(%error, "shutting down without waiting for unfinished writes"),
            }
        }
    }

    /// Stops the replica immediately and leaves its data unchanged.
    pub async fn halt(&self) {
        self.inner.shared.begin_shutdown();
        self.inner.group.close().await;
    }

    /// Stops the replica immediately, retires its ID, and deletes all its data (the store and the
    /// log). The caller must ensure that the cohort no longer depends on the replica.
    ///
    /// # Errors
    ///
    /// Fails if some data could not be deleted. Retry this call or [`crate::remove_replica`].
    pub async fn remove(&self) -> Result<(), RequestError> {
        self.halt().await;
        crate::replica::replica_id::remove_replica(self.inner.drives.clone(), self.inner.id, &self.inner.log)
            .await
    }
}
