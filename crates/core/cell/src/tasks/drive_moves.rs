//! Moves replicas between this peer's drives, one at a time, and detaches drained drives.
//!
//! A move copies the rows while the replica is running. It then stops the replica, copies the rest
//! of the log and the Raft vote, and switches drives with a single write to the drive table. Only
//! the copy listed in the drive table is ever opened. The other copy is deleted, even after a
//! crash.

use crate::peer::drives::{Drive, in_words};
use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::peer::state::PeerState;
use crate::rules::drives::PRIMARY;
use crate::tasks::runner::{Job, JobResult, Next};
use skein_api::alerts::AlertKind;
use skein_cohort::{Cohort, ReplicaCopy, record_replica};
use skein_model::failpoint::{self, Step};
use skein_model::probe::{self, Probe};
use skein_model::{RaftGroupId, locked};
use skein_raft::RelocationError;
use skein_storage::log::GroupState;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between rounds.
const PERIOD: Duration = Duration::from_millis(250);
/// The pause after a round in which something failed.
const RETRY: Duration = Duration::from_secs(3);
/// The time allowed for in-progress requests to finish before their replica is stopped.
const GRACE: Duration = Duration::from_secs(1);
/// The timeout for copying the rest of the log, after which the replica resumes on its old drive.
const FINISH_WITHIN: Duration = Duration::from_secs(10);

/// The job `move-between-drives`.
pub(crate) struct MoveBetweenDrives;

impl Job for MoveBetweenDrives {
    const NAME: &str = "move-between-drives";

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let peer = &cell.peer;
        let stuck = peer.tend_drives().await;
        stuck.values().for_each(|why| report.error(why));
        let next = if stuck.is_empty() { Next::Every(PERIOD) } else { Next::After(RETRY) };
        peer.alerts.set(AlertKind::DriveStuck, stuck);
        Ok(next)
    }
}

/// A guard that prevents a new replica of a group from being created on this peer.
struct GroupGuard<'a>(&'a PeerState);

impl Drop for GroupGuard<'_> {
    fn drop(&mut self) {
        *locked(&self.0.drive_set.guarded) = None;
    }
}

impl PeerState {
    /// Runs one round. Returns the failures, keyed by alert subject.
    async fn tend_drives(&self) -> BTreeMap<String, String> {
        let (table, mut stuck) = (self.drive_set.table(), BTreeMap::new());
        if table.drives.len() == 1 && !table.rebalancing {
            return stuck;
        }
        for (id, entry) in &table.drives {
            if let Err(error) = self.tend_drive(*id).await {
                let subject = format!("{} on {}", entry.path.display(), self.me().host);
                stuck.insert(subject, format!("{}; retrying", in_words(&*error)));
            }
        }
        if table.rebalancing && stuck.is_empty() && !*self.stopping.borrow() {
            // End the rebalancing, unless the placement or the drives changed during this round and
            // more moves may be needed. If this write fails, the next round retries it.
            let ended = self.drive_set.run(move |set| {
                set.change(|now| {
                    now.rebalancing = now.placed != table.placed || now.additional() != table.additional()
                })
            });
            let _ = ended.await;
        }
        stuck
    }

    async fn tend_drive(&self, id: u64) -> Result<(), RelocationError> {
        let set = &self.drive_set;
        if let Ok(drive) = set.get(id) {
            let mut result = self.unless_failed(&[id], self.delete_leftovers(&drive)).await;
            for (group, cohort) in self.replicas_on(id) {
                if let Err(error) = self.move_if_due(group, cohort, &drive).await {
                    let name = self.catalog_state().group_name(group);
                    result = Err(format!("cannot move {name}: {}", in_words(&*error)).into());
                }
            }
            result?;
        }
        let table = set.table();
        if id != PRIMARY && table.is_draining(id) && table.groups_on(id).is_empty() {
            let _alone = set.drive_changes.lock().await;
            set.detach(id).await?;
        }
        Ok(())
    }

    /// Abandons work when an additional drive that it needs has failed, because the work might hang
    /// forever.
    async fn unless_failed<T>(
        &self,
        drives: &[u64],
        work: impl Future<Output = Result<T, RelocationError>>,
    ) -> Result<T, RelocationError> {
        let mut work = Box::pin(work);
        loop {
            if let Ok(done) = tokio::time::timeout(RETRY, &mut work).await {
                return done;
            }
            drives.iter().try_for_each(|id| self.drive_set.get(*id).map(drop))?;
        }
    }

    async fn guard(&self, group: RaftGroupId) -> Result<GroupGuard<'_>, String> {
        let _alone = self.drive_set.replica_changes.lock().await;
        self.drive_set.settle().await?;
        *locked(&self.drive_set.guarded) = Some(group);
        Ok(GroupGuard(self))
    }

    /// Deletes the replica copies on a drive that are not listed in the drive table.
    async fn delete_leftovers(&self, drive: &Drive) -> Result<(), RelocationError> {
        let stores = drive.stores.clone();
        let stored = skein_storage::blocking(move || stores.groups()).await??;
        let has_state = |id: &u64| drive.log.group(*id).state() != GroupState::default();
        let logged = drive.log.groups().into_iter().filter(has_state).map(RaftGroupId);
        let is_left = |group: &RaftGroupId| self.drive_set.table().drive_of(*group) != drive.id;
        for group in stored.into_iter().chain(logged).filter(is_left).collect::<BTreeSet<_>>() {
            let _guard = self.guard(group).await?;
            if is_left(&group) {
                drive.clear(group).await?;
            }
        }
        Ok(())
    }

    async fn move_if_due(
        &self,
        group: RaftGroupId,
        cohort: Cohort,
        from: &Drive,
    ) -> Result<(), RelocationError> {
        let set = &self.drive_set;
        let is_due =
            || (set.table().is_draining(from.id) || set.table().rebalancing) && !*self.stopping.borrow();
        if !is_due() {
            return Ok(());
        }
        let replica = [(group, cohort.clone())];
        let bytes = set.run(move |_| Ok(PeerState::rows_bytes(&replica))).await?;
        let to = match (self.drive_for(bytes), set.table().is_draining(from.id)) {
            (None, true) => {
                return Err(format!("no other drive has room for {bytes} bytes; attach another drive").into());
            }
            (Some(to), true) if to.id != from.id => to,
            (Some(to), _) if self.share_of(to.id).density(1) < self.share_of(from.id).density(0) => to,
            _ => return Ok(()),
        };
        let _guard = self.guard(group).await?;
        // Check that the replica is still running. It will have stopped if it was removed or
        // replaced in the meantime.
        cohort.failure().map_or(Ok(()), Err)?;
        let wanted = || is_due() && !set.table().is_draining(to.id);
        let copy = async {
            to.clear(group).await?;
            if to.id != PRIMARY {
                record_replica(to.stores.clone(), group, cohort.replica_id()).await?;
            }
            let copy = cohort.copy_to(to.stores.clone(), || wanted() && cohort.failure().is_none()).await?;
            // Verify that the drive table is writable before stopping the replica.
            let marked = to.clone();
            set.run(move |set| set.mark(&marked, true)).await?;
            Ok(copy)
        };
        let copy = match self.unless_failed(&[to.id], copy).await {
            _ if !wanted() => return Ok(()),
            copy => copy?,
        };
        failpoint::pass(self.me().host, Step::RowsCopied).await;
        let pause = self.switch_drive(group, &cohort, &copy, &to).await?;
        probe::reached(Probe::ReplicaRelocated);
        metrics::counter!("skein_drive_moves_total").increment(1);
        tracing::info!(%group, from = %from.path.display(), to = %to.path.display(), ?pause, "moved a replica");
        // Drop on a blocking thread, because closing a store may block.
        skein_storage::blocking(move || drop((copy, cohort))).await?;
        self.unless_failed(&[from.id], async { Ok(from.clear(group).await?) }).await
    }

    /// Stops the replica and reopens it on the new drive, or on the old drive after an error.
    /// Returns the downtime.
    async fn switch_drive(
        &self,
        group: RaftGroupId,
        cohort: &Cohort,
        copy: &ReplicaCopy,
        to: &Arc<Drive>,
    ) -> Result<Duration, RelocationError> {
        let (set, replica_id) = (&self.drive_set, cohort.replica_id());
        let _alone = set.replica_changes.lock().await;
        cohort.failure().map_or(Ok(()), Err)?;
        if to.id == PRIMARY {
            // This must run under the lock, or the record could resurrect a replica that was just
            // deleted.
            record_replica(to.stores.clone(), group, replica_id).await?;
        }
        self.hand_over_now(cohort).await;
        let stopped = Instant::now();
        let finish = async {
            copy.finish(&to.log.group(group.0), GRACE).await?;
            let marked = to.clone();
            Ok::<_, RelocationError>(set.run(move |set| set.mark(&marked, true)).await?)
        };
        let switch = async {
            tokio::time::timeout(FINISH_WITHIN, finish).await.map_err(|_| "the new drive is too slow")??;
            failpoint::pass(self.me().host, Step::LogCopied).await;
            let id = to.id;
            set.run(move |set| set.place(group, id, replica_id)).await?;
            failpoint::pass(self.me().host, Step::DriveSwitched).await;
            Ok(())
        };
        let switched: Result<(), RelocationError> = switch.await;
        cohort.halt().await;
        if *self.stopping.borrow() || !self.open_replica(group).await {
            self.groups.open().remove(&group);
        }
        self.publish_routes();
        switched.map(|()| stopped.elapsed())
    }
}
