//! Health checks of the additional drives: detects failures, measures free space, and advances the
//! marks that reveal a rollback. Each drive is checked by a separate task, so a drive that hangs
//! does not hide faults of the others.

use crate::peer::drives::{DEAD_AFTER, Drive, in_words};
use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::peer::state::PeerState;
use crate::tasks::runner::{Job, JobResult, Next};
use skein_api::alerts::AlertKind;
use skein_cohort::RequestError;
use skein_model::RaftGroupId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The interval between checks.
const PERIOD: Duration = Duration::from_millis(250);
/// The number of checks between marks on a drive. An older copy is detected by a missing mark.
const MARK_EVERY: u64 = 4;

/// The job `check-drives`.
#[derive(Default)]
pub(crate) struct CheckDrives {
    checks: JoinSet<u64>,
    /// The start time of each drive's in-progress check.
    running: BTreeMap<u64, Instant>,
    round: u64,
}

impl Job for CheckDrives {
    const NAME: &str = "check-drives";

    async fn step(&mut self, cell: &Cell, _: &JobReport) -> JobResult {
        let peer = &cell.peer;
        self.round += 1;
        while let Some(Ok(id)) = self.checks.try_join_next() {
            self.running.remove(&id);
        }
        for drive in peer.drive_set.working().into_iter().skip(1) {
            let waiting = self.running.get(&drive.id).map(Instant::elapsed);
            // While the drive table is being written, a check may be blocked by the data directory,
            // so do not attribute that delay to this drive.
            let own = waiting.filter(|_| !peer.drive_set.is_writing()).unwrap_or_default();
            if DEAD_AFTER <= drive.log.pace().waiting.max(own) {
                peer.drive_set.fail_hung(drive);
            } else if waiting.is_none() {
                self.running.insert(drive.id, Instant::now());
                self.checks.spawn(check(peer.clone(), drive, self.round.is_multiple_of(MARK_EVERY)));
            }
        }
        peer.report_failed_drives();
        Ok(Next::Every(PERIOD))
    }

    async fn stand_down(&mut self, _: &Cell) {
        std::mem::take(&mut self.checks).join_all().await;
    }
}

/// Checks one drive, and returns its ID.
async fn check(peer: Arc<PeerState>, drive: Arc<Drive>, marks: bool) -> u64 {
    let (id, replicas, copied) = (drive.id, peer.replicas_on(drive.id), drive.clone());
    let checked = peer.drive_set.run(move |set| {
        let found =
            drive.stores.check_place().and_then(|()| drive.log.check_place().map_err(|e| in_words(&e)));
        found.inspect_err(|why| set.fail(&drive, why.clone()))?;
        let stated = set.table().drives.get(&id).and_then(|it| it.geometry);
        drive.space.look_within(stated.map_or(u64::MAX, |geometry| {
            geometry
                .disk_bytes
                .saturating_sub(drive.log.stats().bytes_on_disk + PeerState::rows_bytes(&replicas))
        }));
        if marks { set.mark(&drive, false) } else { Ok(()) }
    });
    if let Err(error) = checked.await {
        // The cause is reported by the alert for a failed or full drive.
        tracing::debug!(error, "cannot check a drive");
    }
    if marks && peer.drive_set.get(id).is_ok() {
        peer.update_recovery_copy(copied).await;
    }
    id
}

impl PeerState {
    fn report_failed_drives(&self) {
        let (table, state) = (self.drive_set.table(), self.catalog_state());
        let alerts = self.drive_set.failed().into_iter().filter_map(|(id, why)| {
            let path = table.drives.get(&id)?.path.display();
            let names: Vec<_> = table.groups_on(id).into_iter().map(|it| state.group_name(it)).collect();
            let names = if names.is_empty() { "no replica".to_owned() } else { names.join(", ") };
            let next = format!(
                "reconnect the drive and restart the peer, or abandon the drive with \
                 `skein drive drain {path}`"
            );
            Some((
                format!("{path} on {}", self.me().host),
                format!("{why}; the drive holds {names}; next: {next}"),
            ))
        });
        self.alerts.set(AlertKind::DriveFailed, alerts.collect());
    }

    /// Closes the replicas on failed drives. Returns the replicas that the operator has abandoned
    /// and that can be rebuilt from other hosts.
    pub(crate) async fn close_stranded(&self) -> BTreeMap<RaftGroupId, String> {
        let (table, mut given_up) = (self.drive_set.table(), BTreeMap::new());
        for group in self.drive_set.stranded() {
            let Err(why) = self.drive_set.of(group) else { continue };
            if let Some(cohort) = self.groups.get(group) {
                self.groups.close(group);
                let error = RequestError::DiskFailed { detail: why.clone() };
                self.groups.failed().insert(group, (error, Instant::now()));
                self.publish_routes();
                cohort.halt().await;
            }
            if table.is_draining(table.drive_of(group)) && !self.others(group).is_empty() {
                given_up.insert(group, why);
            }
        }
        given_up
    }
}
