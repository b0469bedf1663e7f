//! Log compaction: checkpoints idle Raft groups, so that the shared log can reuse its segments.
//!
//! The groups on a drive share one log, which reuses its segments oldest first. A single old entry
//! of a quiet group pins everything after it, and a group checkpoints automatically only after many
//! entries of its own. This task therefore checkpoints every group when the log has grown beyond
//! what one busy group needs. It then copies old entries that could not be purged, such as those of
//! a cohort without a quorum, to the end of the log.

use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::rules::drives::PRIMARY;
use crate::tasks::runner::{Job, JobResult, Next};
use skein_storage::blocking;
use skein_storage::log::Log;
use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The interval between checks.
const PERIOD: Duration = Duration::from_secs(2);
/// The maximum number of batches that one check copies within a log.
const BATCHES_MAX: usize = 256;
/// How long to wait for a batch to become durable.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The job `reclaim-log`.
#[derive(Default)]
pub(crate) struct ReclaimLog {
    /// The size of each log after the last round. Unless a log has grown since then, another round
    /// would free nothing.
    sizes: BTreeMap<u64, u64>,
}

impl Job for ReclaimLog {
    const NAME: &str = "reclaim-log";

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let peer = &cell.peer;
        for drive in peer.drive_set.working() {
            let left = self.sizes.entry(drive.id).or_insert(0);
            let bytes = drive.log.stats().bytes_on_disk;
            *left = bytes.min(*left);
            let options = &peer.options;
            if !is_due(bytes, *left, options.checkpoint_log_bytes, options.log_segment_bytes) {
                continue;
            }
            if drive.id == PRIMARY
                && let Err(error) = peer.catalog.group().checkpoint().await
            {
                tracing::warn!(%error, "cannot checkpoint the catalog; retrying");
            }
            for (group, cohort) in peer.replicas_on(drive.id) {
                if *peer.stopping.borrow() {
                    return Ok(Next::Done);
                }
                if let Err(error) = cohort.checkpoint().await {
                    report.error(format!("cannot checkpoint group {group}: {error}"));
                }
            }
            *left = drive.log.stats().bytes_on_disk;
        }
        let mut result: JobResult = Ok(Next::Every(PERIOD));
        let usual = usual_bytes(peer.options.checkpoint_log_bytes, peer.options.log_segment_bytes);
        for drive in peer.drive_set.working() {
            for _ in 0..BATCHES_MAX {
                if *peer.stopping.borrow() || drive.log.stats().bytes_on_disk <= usual {
                    break;
                }
                match rewrite_batch(drive.log.clone()).await {
                    Ok(true) => continue,
                    Ok(false) => {}
                    Err(error) => {
                        result = Err(format!("cannot compact the log of drive {}: {error}", drive.id).into());
                    }
                }
                break;
            }
        }
        result
    }
}

/// Copies a batch of old entries, and waits until it is durable. Returns false if there was none.
async fn rewrite_batch(log: Log) -> Result<bool, Box<dyn Error + Send + Sync>> {
    let (sender, durable) = oneshot::channel();
    let done = Box::new(|result| drop(sender.send(result)));
    let has_batch = blocking(move || log.rewrite_old_entries(done)).await??;
    if has_batch {
        // A hung drive must not hold up the others.
        timeout(SYNC_TIMEOUT, durable).await.map_err(|_| "the drive is not responding")???;
    }
    Ok(has_batch)
}

/// The size of the log that one busy group needs, including spare segments.
fn usual_bytes(checkpoint: u64, segment: u64) -> u64 {
    checkpoint.saturating_mul(2).saturating_add(segment.saturating_mul(3))
}

/// Whether the log is longer than usual, and has grown since the last round.
fn is_due(bytes: u64, left: u64, checkpoint: u64, segment: u64) -> bool {
    usual_bytes(checkpoint, segment) < bytes && left.saturating_add(checkpoint.max(segment)) <= bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reclaim_is_due_when_the_log_is_long_and_again_only_when_it_has_grown() {
        let (checkpoint, segment) = (96 << 20, 64 << 20);
        assert!(!is_due(300 << 20, 0, checkpoint, segment));
        assert!(is_due(500 << 20, 0, checkpoint, segment));
        assert!(!is_due(500 << 20, 450 << 20, checkpoint, segment));
        assert!(is_due(600 << 20, 450 << 20, checkpoint, segment));
    }
}
