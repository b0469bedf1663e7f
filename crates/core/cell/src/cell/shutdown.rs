//! Graceful shutdown of a peer: transfers its leaderships, waits for running work, and closes the
//! log and the store.

use crate::cell::{Admin, Cell};
use futures_util::future::BoxFuture;
use skein_model::locked;
use skein_storage::blocking;
use std::time::Duration;
use tokio::time::Instant;

/// A disk write that takes longer than this is considered hung.
const HANGS_AFTER: Duration = Duration::from_secs(5);
/// The timeout for closing. Flushing in-memory data to disk may take a while.
const CLOSED_WITHIN: Duration = Duration::from_secs(60);
/// The interval between checks for a hung write.
const LOOK: Duration = Duration::from_millis(200);

impl Cell {
    /// Transfers all of this peer's leaderships, waits at most `grace` for running work, and closes
    /// the log and the store.
    ///
    /// Returns `false` if the disk does not respond. The process must then exit without dropping
    /// the cell, because the drop would wait for the disk. If this method returns `true` within
    /// `grace`, no part of this cell is still using the directory.
    pub fn shutdown(&self, grace: Duration) -> BoxFuture<'_, bool> {
        Box::pin(self.close_unless_disk_hangs(grace))
    }

    async fn close_unless_disk_hangs(&self, grace: Duration) -> bool {
        // Closing the stores can be slow. Writing a small file quickly reveals a hung disk, which
        // an idle log would not detect.
        match tokio::time::timeout(HANGS_AFTER, self.peer.marks.keep()).await {
            Err(_) => return false,
            Ok(Err(error)) => tracing::warn!(%error, "cannot save the rollback detection marks"),
            Ok(Ok(())) => {}
        }
        tokio::select! {
            biased;
            () = self.close(grace) => true,
            () = self.disk_hangs() => false,
        }
    }

    /// Waits until a disk write has been pending for long enough to be considered hung.
    async fn disk_hangs(&self) {
        let until = Instant::now() + CLOSED_WITHIN;
        let drives = self.peer.drive_set.working();
        while drives.iter().all(|drive| drive.log.pace().waiting < HANGS_AFTER) && Instant::now() < until {
            tokio::time::sleep(LOOK).await;
        }
    }

    async fn close(&self, grace: Duration) {
        let peer = &self.peer;
        let deadline = Instant::now() + grace;
        peer.hand_over_all(grace / 4).await;
        peer.stopping.send_replace(true);
        let left = || deadline.saturating_duration_since(Instant::now());
        let replicas = peer.groups.all();
        futures_util::future::join_all(replicas.iter().map(|(_, cohort)| cohort.close(left()))).await;
        peer.catalog.close().await;
        if let Some(transport) = peer.client.transport() {
            transport.close(left() / 2).await;
        }
        // Wait only until the deadline, because a task may be running a compaction, which cannot be
        // interrupted.
        let tasks = std::mem::take(&mut *locked(&peer.tasks));
        for task in tasks {
            if tokio::time::timeout_at(deadline, task).await.is_err() {
                tracing::warn!("shutting down while reclaiming superseded versions; this is harmless");
            }
        }
        peer.drive_set.mark_all().await;
        peer.update_recovery_copies().await;
        let (drives, stores) = (peer.drive_set.working(), peer.drive_set.primary.stores.clone());
        let close = move || {
            drives.iter().for_each(|it| it.log.close());
            // The final checkpoints start compactions, and other tasks may keep the stores open.
            stores.quiesce();
        };
        if let Err(error) = blocking(close).await {
            tracing::error!(%error, "close the log");
        }
    }
}

impl Admin {
    /// Prepares a peer for shutdown: transfers leadership of all its groups within the given time,
    /// and announces that it will not lead again until it restarts. Rows are still served, so
    /// clients hardly notice. However, a request to a leaderless cohort fails after a second,
    /// because waiting longer would delay the shutdown.
    pub fn step_down(&self, within: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.peer.gossip.leave();
            self.peer.hand_over_all(within).await;
            self.peer.router.leaders().stop_waiting();
        })
    }
}
