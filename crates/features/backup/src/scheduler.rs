//! Continuous archiving and scheduled backups: writes the archive to a target every few seconds,
//! and an incremental backup on the schedule.
//!
//! Several peers may have the same target. The one that holds its lease works, and another one
//! takes over when the lease is no longer renewed. If two work at once, both write valid backups.

use crate::cell_source::{CellSource, PIN_LASTS_MAX};
use crate::source::{Request, Source};
use crate::{BackupError, Depth, Job, Manifest, Target};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use metrics::{counter, gauge};
use serde::{Deserialize, Serialize};
use skein_api::alerts::AlertKind;
use skein_api::format::moment;
use skein_catalog::backups::BackupSchedule;
use skein_cell::{Cell, JobReport, JobResult, Next, ScanRequest, codec, step_deadline};
use skein_cohort::RequestError;
use skein_model::system_tables::BACKUPS;
use skein_model::{Backoff, ContentType, KeyRange, TxClock, Value, WriteOp, locked};
use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

const ARCHIVE_EVERY: Duration = Duration::from_secs(5);
/// An idle cell still writes to its target this often, which shows that the target works.
const IDLE_EVERY: Duration = Duration::from_secs(60);
const RENEW_EVERY: Duration = Duration::from_secs(2);
const LEASE: Duration = Duration::from_secs(10);
/// The archive counts as late when it is this far behind.
const LATE_AFTER: Duration = Duration::from_secs(60);
const READ_EVERY: Duration = Duration::from_secs(7 * 86_400);
const PIN_EVERY: Duration = Duration::from_secs(3600);
/// The longest pause before a failed backup is repeated.
const RETRY_MAX: Duration = Duration::from_secs(600);
/// For how many parts of the archive the cell remembers that it wrote them.
const REMEMBERED: usize = 64;
/// The keys of leases in [`BACKUPS`] begin like this.
const LEASES: &str = "target/";

/// What the peer that works on a target reports. Times are microseconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupStatus {
    /// The address of the target.
    pub target: String,
    /// The peer.
    pub host: String,
    /// When it last reported.
    pub reported: u64,
    /// The target has all writes up to this time.
    pub restorable: Option<u64>,
    /// The time of the last increment or full backup.
    pub backed_up: Option<u64>,
    /// When the newest backups were last read back and found sound.
    pub verified: Option<u64>,
    /// Whether an increment or a full backup is running.
    pub running: bool,
    /// Whether the newest backups are damaged, so that the next one will be full.
    pub needs_full: bool,
    /// Why the archive fails.
    pub archive_trouble: Option<String>,
    /// Why the last backup failed.
    pub backup_trouble: Option<String>,
    /// What the last check found, or why it or the pruning failed.
    pub verify_trouble: Option<String>,
}

/// The job `back-up`, which backs the cell up to a target by the schedule.
pub(crate) struct BackUp(pub(crate) Target);

impl skein_cell::Job for BackUp {
    const NAME: &str = "back-up";

    /// Works for as long as this peer has the lease.
    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let cell = &CellSource::new(cell.clone());
        let (target, random) = (&self.0, || cell.random_u64());
        // The same path on two hosts names two targets.
        let host = if target.is_remote() { String::new() } else { cell.host().to_string() };
        let lease = Bytes::from(format!("{LEASES}{host}{}", target.address()));
        let patience = Duration::from_secs(120);
        let job = Job { source: cell, target, random: &random, patience, progress: &|_| () };
        let (status, newest) = Default::default();
        let scheduler = Scheduler { cell, report, job, lease, status, newest };
        match scheduler.renew_lease(true).await {
            Ok(true) => {
                tracing::info!(to = target.address(), "this peer backs the cell up");
                tokio::select! {
                    () = scheduler.hold_lease() => {}
                    () = scheduler.archive() => {}
                    () = scheduler.back_up() => {}
                }
                scheduler.report(&BackupStatus::default(), Duration::ZERO);
            }
            Ok(false) => report.progress("another peer has the lease"),
            Err(error) => report.error(error),
        }
        Ok(Next::After(RENEW_EVERY))
    }

    async fn stand_down(&mut self, _: &Cell) {
        gauge!("skein_backup_restorable_lag_seconds").set(f64::INFINITY);
    }
}

impl CellSource {
    /// The last report about each target that the cell ever had.
    pub fn backup_status(&self, deadline: Instant) -> BoxFuture<'_, Result<Vec<BackupStatus>, RequestError>> {
        Box::pin(async move {
            let KeyRange { start, end } = KeyRange::of_prefix(LEASES.as_bytes());
            let rows = self
                .scan(ScanRequest { keys_only: false, ..ScanRequest::keys(BACKUPS, start, end) }, deadline)
                .await?
                .collect()
                .await?;
            Ok(rows.into_iter().filter_map(|row| status_in(row.value)).collect())
        })
    }
}

fn status_in(value: Option<Value>) -> Option<BackupStatus> {
    codec::decode("state of a target", &value?.bytes).ok()
}

struct Scheduler<'a> {
    cell: &'a CellSource,
    report: &'a JobReport,
    job: Job<'a>,
    /// The key of the row that is both the lease and the report.
    lease: Bytes,
    status: Mutex<BackupStatus>,
    /// The backup that the archive continues; `None` until a backup has shown the target to be
    /// sound.
    newest: Mutex<Option<Manifest>>,
}

impl Scheduler<'_> {
    fn schedule(&self) -> BackupSchedule {
        self.cell.state().backups.schedule
    }

    fn age(&self, time: u64) -> Duration {
        Duration::from_micros(self.cell.now().0.saturating_sub(time))
    }

    /// Returns whether this peer has the lease. When it `takes` it, it continues the last report.
    async fn renew_lease(&self, takes: bool) -> Result<bool, RequestError> {
        let read = self.cell.read_boxed(BACKUPS, self.lease.clone(), None, step_deadline()).await?;
        let (before, host) = (status_in(read.value), self.cell.host().to_string());
        let is_fresh = Duration::from_micros(read.read_time.0.saturating_sub(read.time.0)) < LEASE;
        if before.as_ref().is_some_and(|status| status.host != host && is_fresh) {
            return Ok(false);
        }
        if takes {
            let target = self.job.target.address().to_owned();
            *locked(&self.status) =
                BackupStatus { target, host, running: false, ..before.unwrap_or_default() };
        }
        let status = BackupStatus { reported: self.cell.now().0, ..locked(&self.status).clone() };
        let value =
            Value { content_type: ContentType::binary(), bytes: codec::encode(&status).unwrap_or_default() };
        Ok(self.cell.note(self.lease.clone(), WriteOp::Update(value), Some(read.read_time)).await?
            != Some(false))
    }

    /// Returns when another peer has the lease.
    async fn hold_lease(&self) {
        let (began, mut pinned) = (Instant::now(), None::<(Option<u64>, Instant)>);
        while self.renew_lease(false).await != Ok(false) {
            let status = locked(&self.status).clone();
            self.report(&status, status.restorable.map_or(began.elapsed(), |time| self.age(time)));
            let is_due = pinned.is_none_or(|(time, at)| time != status.backed_up || PIN_EVERY < at.elapsed());
            if is_due && !self.schedule().paused && self.pin(status.backed_up).await.is_ok() {
                pinned = Some((status.backed_up, Instant::now()));
            }
            sleep(RENEW_EVERY).await;
        }
    }

    /// Keeps the history since the last backup, which the next increment needs.
    async fn pin(&self, since: Option<u64>) -> Result<(), BackupError> {
        let (holder, time) =
            (skein_model::row_hash(BACKUPS, &self.lease).into(), TxClock(since.unwrap_or(0)));
        Ok(self.cell.request(Request::Pin { holder, time, lasting: PIN_LASTS_MAX }).await.map(drop)?)
    }

    fn report(&self, status: &BackupStatus, lag: Duration) {
        let seconds = |time: Option<u64>| time.unwrap_or(0) as f64 / 1e6;
        gauge!("skein_backup_restorable_lag_seconds").set(lag.as_secs_f64());
        gauge!("skein_backup_last_success_seconds").set(seconds(status.backed_up));
        gauge!("skein_backup_last_verified_seconds").set(seconds(status.verified));
        gauge!("skein_backup_running").set(f64::from(status.running));
        let why = if self.schedule().paused { ", because the schedule is paused" } else { "" };
        let behind = (LATE_AFTER < lag)
            .then(|| format!("the writes of the last {} s are not backed up{why}", lag.as_secs()));
        let late = status.backup_trouble.clone().or(status.archive_trouble.clone()).or(behind);
        self.report.progress(format_args!("{} is {} s behind", self.job.target.address(), lag.as_secs()));
        late.iter().chain(&status.verify_trouble).for_each(|why| self.report.error(why));
        for (kind, detail) in
            [(AlertKind::BackupLate, late), (AlertKind::BackupUnverified, status.verify_trouble.clone())]
        {
            match detail {
                Some(detail) => self.cell.alerts().raise(kind, self.job.target.address(), detail),
                None => self.cell.alerts().clear(kind, self.job.target.address()),
            }
        }
    }

    async fn archive(&self) {
        let mut remembered = VecDeque::new();
        loop {
            let next = Instant::now() + ARCHIVE_EVERY;
            let newest = locked(&self.newest).clone();
            if let Some(newest) = newest.filter(|_| !self.schedule().paused) {
                let archived = self.archive_once(&newest, &mut remembered).await;
                if let Err(BackupError::Damaged { .. } | BackupError::Foreign(_)) = archived {
                    // The target has changed, so it has to be examined again.
                    *locked(&self.newest) = None;
                }
                locked(&self.status).archive_trouble = trouble("archive", archived);
            }
            sleep_until(next).await;
        }
    }

    async fn archive_once(
        &self,
        newest: &Manifest,
        remembered: &mut VecDeque<u64>,
    ) -> Result<(), BackupError> {
        let job = Job { patience: ARCHIVE_EVERY, ..self.job };
        let cut = job.cut().await?;
        let always = IDLE_EVERY < self.age(newest.id.until.0) || self.is_backup_due(cut.time);
        if let Some(written) = job.archive(newest, &cut, always).await? {
            counter!("skein_backup_bytes_total").increment(written.stored_bytes());
            remembered.push_back(written.id.number);
            // A check may have found the chain broken meanwhile.
            if let Some(newest) = &mut *locked(&self.newest) {
                *newest = written;
            }
        }
        if !locked(&self.status).needs_full {
            locked(&self.status).restorable = Some(cut.time.0);
        }
        if REMEMBERED < remembered.len()
            && let Some(number) = remembered.pop_front()
        {
            self.cell.request(Request::Remember(number, false)).await?;
        }
        Ok(())
    }

    fn is_backup_due(&self, at: TxClock) -> bool {
        let every = u64::from(self.schedule().every_seconds.get()) * 1_000_000;
        let status = locked(&self.status);
        status.needs_full || status.backed_up.is_none_or(|last| last + every <= at.0)
    }

    async fn back_up(&self) {
        let mut backoff = Backoff::new(RENEW_EVERY, RETRY_MAX);
        loop {
            let newest = locked(&self.newest).clone();
            if !self.schedule().paused
                && newest.as_ref().is_none_or(|newest| self.is_backup_due(newest.id.until))
            {
                locked(&self.status).running = true;
                let trouble = trouble("backup", self.back_up_once(newest).await);
                let mut status = locked(&self.status);
                if trouble.is_none() && !status.needs_full {
                    backoff.reset();
                }
                (status.running, status.backup_trouble) = (false, trouble);
            } else {
                backoff.reset();
            }
            sleep(backoff.pause()).await;
        }
    }

    async fn back_up_once(&self, newest: Option<Manifest>) -> Result<(), BackupError> {
        // A backup that ends where a part of the archive ends makes the earlier parts unneeded.
        let cut = match newest {
            Some(newest) => newest.cut,
            None => {
                let backed_up = locked(&self.status).backed_up;
                self.pin(backed_up).await?;
                let cut = self.job.cut().await?;
                // After a restart, the archive continues at once if it can.
                if let Some(newest) = self.job.resume(&cut.cell).await? {
                    *locked(&self.newest) = Some(newest);
                    return Ok(());
                }
                cut
            }
        };
        let (repository, is_damaged) = (self.job.target.of(&cut.cell), locked(&self.status).needs_full);
        let written = self.job.back_up(&cut, is_damaged).await;
        if let Err(BackupError::Foreign(_)) = written {
            *locked(&self.newest) = None;
        }
        for backup in written? {
            let (kind, bytes) = (backup.id.kind.name(), backup.stored_bytes());
            tracing::info!(
                to = self.job.target.address(),
                kind,
                bytes,
                time = moment(cut.time),
                "wrote a backup"
            );
            counter!("skein_backup_bytes_total").increment(bytes);
            locked(&self.newest).get_or_insert(backup);
        }
        {
            let mut status = locked(&self.status);
            (status.backed_up, status.restorable) =
                (Some(cut.time.0), status.restorable.max(Some(cut.time.0)));
        }
        let checked = self.verify_and_prune(&repository).await;
        locked(&self.status).verify_trouble = trouble("verify", checked);
        Ok(())
    }

    async fn verify_and_prune(&self, repository: &crate::Repository) -> Result<(), BackupError> {
        let reads = locked(&self.status).verified.is_none_or(|time| READ_EVERY < self.age(time));
        let verified =
            repository.verify(if reads { Depth::ReadNewest } else { Depth::Sizes }, &|_| ()).await?;
        let is_newest_sound = verified.faults.keys().last() < verified.sound.all().last();
        locked(&self.status).needs_full = !is_newest_sound;
        if is_newest_sound {
            if reads {
                locked(&self.status).verified = Some(self.cell.now().0);
            }
            repository.prune(self.schedule().keep, self.cell.now(), false).await?;
        }
        verified.faults.into_values().next().map_or(Ok(()), Err)
    }
}

/// Counts a failed step, and returns its text.
fn trouble(step: &'static str, result: Result<(), BackupError>) -> Option<String> {
    let error = result.err()?;
    counter!("skein_backup_failures_total", "step" => step).increment(1);
    Some(error.to_string())
}
