//! Measures the free disk space, and publishes it by gossip.

use crate::peer::disk_space::{self, DiskSpace};
use crate::peer::gossip::fact;
use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::tasks::runner::{Job, JobResult, Next};
use skein_gossip::query::Value;
use std::sync::Arc;
use std::time::Duration;

/// The interval between reports.
const PERIOD: Duration = Duration::from_secs(10);

/// The job `publish-disk-space`.
pub(crate) struct PublishDiskSpace;

impl Job for PublishDiskSpace {
    const NAME: &str = "publish-disk-space";

    async fn step(&mut self, cell: &Cell, _: &JobReport) -> JobResult {
        let peer = &cell.peer;
        // Round down to a multiple of 64 MiB, so that small changes do not trigger gossip messages.
        let free = peer.drive_set.free_bytes().and_then(|free| i64::try_from(free >> 26 << 26).ok());
        peer.gossip.publish_bytes(fact::DISK_FREE, free.map(|free| Value::int(free).to_bytes()));
        Ok(Next::Every(PERIOD))
    }
}

/// The job `measure-disk-space`, for the data directory. `drive_checks.rs` measures other drives.
pub(crate) struct MeasureDiskSpace(pub(crate) Arc<DiskSpace>);

impl Job for MeasureDiskSpace {
    const NAME: &str = "measure-disk-space";

    async fn step(&mut self, _: &Cell, _: &JobReport) -> JobResult {
        self.0.look_within(u64::MAX);
        Ok(Next::Every(disk_space::PERIOD))
    }
}
