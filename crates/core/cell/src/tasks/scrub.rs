//! Removes [erased](skein_model::erasure) data from this peer's disks, when the job `erase` asks
//! for it: rewrites the stores that have such data, and replaces all log segments.

use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::peer::state::PeerState;
use crate::rules::wire::{ScrubProgress, ScrubRequest};
use crate::tasks::reclaim::{after_checkpoint, stats};
use crate::tasks::runner::{Job, JobResult, Next};
use skein_cohort::Cohort;
use skein_model::{RaftGroupId, RangeAction, ReplicaId, TxClock, locked};
use skein_storage::blocking;
use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;
use tokio::time::Instant;

/// The minimum pause between two attempts.
const PAUSE: Duration = Duration::from_millis(200);

/// What the scrub is waiting for.
type Obstacle = Box<dyn Error + Send + Sync>;

/// The job `scrub-disks`.
#[derive(Default)]
pub(crate) struct ScrubDisks {
    /// The request in progress. Later ones wait for it, so that each is eventually complete.
    request: Option<ScrubRequest>,
    /// The drive of each replica when the scrub of the logs began. A move copies log entries.
    logs_begun: Option<BTreeMap<RaftGroupId, (u64, ReplicaId)>>,
}

impl Job for ScrubDisks {
    const NAME: &str = "scrub-disks";

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let (erasing, began) = (&cell.peer.erasing, Instant::now());
        let request = self.request.unwrap_or_else(|| *locked(&erasing.requested));
        if request.until <= locked(&erasing.progress).until {
            return Ok(Next::When(Box::pin(erasing.signal.clone().notified_owned())));
        }
        self.request = Some(request);
        match self.scrub(&cell.peer, request).await {
            Ok(()) => {
                *self = ScrubDisks::default();
                *locked(&erasing.progress) = ScrubProgress { until: request.until, waiting_for: None };
                report.progress(format_args!("scrubbed up to {}", request.until));
            }
            Err(obstacle) => {
                report.progress(format_args!("{obstacle}"));
                locked(&erasing.progress).waiting_for = Some(obstacle.to_string());
            }
        }
        // Scrubs run at most half of the time.
        Ok(Next::After(PAUSE.max(began.elapsed())))
    }
}

impl ScrubDisks {
    async fn scrub(&mut self, peer: &PeerState, request: ScrubRequest) -> Result<(), Obstacle> {
        let replicas = peer.groups.all();
        check_catalog(peer, request.catalog)?;
        peer.empty_former_catalog_replica().await?;
        check_drives(peer, &replicas).await?;
        replicas.iter().for_each(|(group, _)| peer.read_demand.note(*group));
        replicas.iter().try_for_each(|(group, cohort)| check_applied(peer, *group, cohort, request.until))?;
        for (group, cohort) in &replicas {
            if *peer.stopping.borrow() {
                return Err("the peer is stopping".into());
            }
            scrub_store(peer, *group, cohort, request.until).await?;
        }
        self.scrub_logs(peer, &replicas).await?;
        for (group, cohort) in &replicas {
            let rows = cohort.rows();
            if rows.needs_scrub(request.until) || blocking(move || rows.has_obsolete_files()).await?? {
                return Err(format!("old files of {} are still being read", name_of(peer, *group)).into());
            }
        }
        peer.update_recovery_copies().await;
        Ok(())
    }

    async fn scrub_logs(
        &mut self,
        peer: &PeerState,
        replicas: &[(RaftGroupId, Cohort)],
    ) -> Result<(), Obstacle> {
        let (drives, placed) = (peer.drive_set.working(), peer.drive_set.table().placed.clone());
        if self.logs_begun.as_ref() != Some(&placed) {
            for log in drives.iter().map(|drive| drive.log.clone()) {
                blocking(move || log.begin_scrub()).await??;
            }
            self.logs_begun = Some(placed);
        }
        let mut is_complete = true;
        for log in drives.iter().map(|drive| drive.log.clone()) {
            is_complete &= blocking(move || log.continue_scrub()).await??;
        }
        // This also replaces the catalog's file, which may contain a former secret.
        peer.catalog.group().checkpoint().await?;
        if is_complete {
            return Ok(());
        }
        for (_, cohort) in replicas {
            cohort.checkpoint().await?;
        }
        Err("replacing its log".into())
    }
}

fn name_of(peer: &PeerState, group: RaftGroupId) -> String {
    peer.catalog_state().group_name(group)
}

/// Checks that this peer has the catalog changes that precede the scrub.
fn check_catalog(peer: &PeerState, version: u64) -> Result<(), Obstacle> {
    let state = peer.catalog_state();
    let has_replica = state.catalog_replicas().contains(&peer.me());
    if state.version < version || has_replica && peer.catalog.applied_state().version < version {
        return Err("its catalog is catching up".into());
    }
    Ok(())
}

/// Checks that all data on the drives belongs to running replicas.
async fn check_drives(peer: &PeerState, replicas: &[(RaftGroupId, Cohort)]) -> Result<(), Obstacle> {
    if let Some((id, why)) = peer.drive_set.failed().into_iter().next() {
        return Err(format!("drive {id:x} has failed ({why}); detach it, and destroy its data").into());
    }
    if let Some(group) = *locked(&peer.drive_set.guarded) {
        return Err(format!("{} is moving to another drive", name_of(peer, group)).into());
    }
    let drives = peer.drive_set.clone();
    for group in blocking(move || drives.groups()).await?? {
        let is_open = group == RaftGroupId::CATALOG || replicas.iter().any(|(open, _)| *open == group);
        if !is_open || peer.groups.failure(group).is_some() {
            return Err(format!("its replica of {} is not running", name_of(peer, group)).into());
        }
    }
    Ok(())
}

/// Checks that a replica has applied and finished all erasures up to a timestamp.
fn check_applied(
    peer: &PeerState,
    group: RaftGroupId,
    cohort: &Cohort,
    until: TxClock,
) -> Result<(), Obstacle> {
    let what = if cohort.ownership().is_changing() {
        "is being resharded"
    } else if cohort.closed() < until {
        "is catching up"
    } else if cohort
        .rows()
        .pending_ranges()
        .iter()
        .any(|it| it.op.action == RangeAction::Erase && it.time <= until)
    {
        "is deleting the rows"
    } else {
        return Ok(());
    };
    Err(format!("{} {what}", name_of(peer, group)).into())
}

async fn scrub_store(
    peer: &PeerState,
    group: RaftGroupId,
    cohort: &Cohort,
    until: TxClock,
) -> Result<(), Obstacle> {
    let rows = cohort.rows();
    if !rows.needs_scrub(until) {
        return Ok(());
    }
    let needed = stats(cohort).await.disk_bytes.into_iter().max().unwrap_or(0);
    if !peer.drive_set.of(group)?.space.has_room_to_free(needed) {
        return Err(format!(
            "{} needs {needed} bytes to rewrite its files; free some disk space",
            name_of(peer, group)
        )
        .into());
    }
    Ok(after_checkpoint(cohort, move || rows.scrub(until)).await?)
}
