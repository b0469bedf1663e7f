//! The job runner, which supervises all background work of a peer.
//!
//! A [`Job`] does its work in steps. The runner decides when and on which peer the next step runs,
//! retries a failed step with exponential backoff, raises an alert if the step keeps failing,
//! records the job's status, and ends the job when the peer stops.

use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::peer::state::PeerState;
use crate::peer::stopping::stopped;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use skein_api::alerts::AlertKind;
use skein_api::jobs::{JobState, JobStatus};
use skein_model::{Backoff, locked};
use std::panic::AssertUnwindSafe;
use std::sync::Weak;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// How often a peer checks whether it should run a leader-only job.
const PLACEMENT_PERIOD: Duration = Duration::from_millis(500);
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(30));
/// An alert is raised if a job fails continuously for this long.
const ALERT_AFTER: Duration = Duration::from_secs(300);

/// A background job, started with [`Cell::start_job`].
///
/// Between steps a job should hold no [`Cell`], because that would keep a dropped peer alive. A
/// step that reads or writes many rows calls [`Cell::throttle`].
pub trait Job: Send + 'static {
    /// The job name shown by `skein job list`.
    const NAME: &'static str;
    /// The peers on which the job runs.
    const PLACEMENT: Placement = Placement::EveryPeer;

    /// Performs the next unit of work. The future is dropped when the peer stops or loses the
    /// leadership that the placement requires. A failed step is retried with backoff.
    fn step(&mut self, cell: &Cell, report: &JobReport) -> impl Future<Output = JobResult> + Send;

    /// Cleans up when the peer stops, or when the job moves to another peer.
    fn stand_down(&mut self, _cell: &Cell) -> impl Future<Output = ()> + Send {
        async {}
    }
}

/// The result of a step.
pub type JobResult = Result<Next, Box<dyn std::error::Error + Send + Sync>>;

/// The peers on which a job runs. During a leader change, two peers may run a leader-only job
/// concurrently, so the job must use conditional writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Placement {
    /// All peers. Jobs that do per-slice work iterate over [`Cell::led_slices`].
    EveryPeer,
    /// The leader of the cohort that owns this row hash.
    LeaderOf(u32),
    /// The catalog leader.
    CatalogLeader,
}

impl Placement {
    pub(crate) fn includes(self, peer: &PeerState) -> bool {
        match self {
            Placement::EveryPeer => true,
            Placement::LeaderOf(hash) => {
                let routes = peer.routes.borrow();
                routes.local(routes.slice_for(hash)).is_some_and(|cohort| cohort.leader().borrow().leading)
            }
            Placement::CatalogLeader => peer.catalog.role().borrow().leading,
        }
    }

    async fn excludes(self, peer: &PeerState) {
        if self == Placement::EveryPeer {
            std::future::pending::<()>().await;
        }
        while self.includes(peer) {
            sleep(PLACEMENT_PERIOD).await;
        }
    }
}

/// When the next step of a job runs.
pub enum Next {
    /// Immediately.
    Again,
    /// After a pause.
    After(Duration),
    /// This long after the previous step started, or immediately if that step took longer.
    Every(Duration),
    /// When the catalog changes or this timeout elapses, whichever comes first.
    Idle(Duration),
    /// When the future completes.
    When(BoxFuture<'static, ()>),
    /// Never. The job ends, and is no longer listed.
    Done,
}

/// What happens to a running step when the peer stops.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnStop {
    Cancel,
    /// The step runs to completion. Use this for steps that perform disk I/O on other threads,
    /// which would continue even if the future were dropped.
    Finish,
}

/// A type-erased [`Job`], so that the runner is compiled only once.
trait BoxedJob: Send {
    fn step<'a>(&'a mut self, cell: &'a Cell, report: &'a JobReport) -> BoxFuture<'a, JobResult>;
    fn stand_down<'a>(&'a mut self, cell: &'a Cell) -> BoxFuture<'a, ()>;
}

impl<J: Job> BoxedJob for J {
    fn step<'a>(&'a mut self, cell: &'a Cell, report: &'a JobReport) -> BoxFuture<'a, JobResult> {
        Box::pin(Job::step(self, cell, report))
    }

    fn stand_down<'a>(&'a mut self, cell: &'a Cell) -> BoxFuture<'a, ()> {
        Box::pin(Job::stand_down(self, cell))
    }
}

impl PeerState {
    pub(crate) fn start_job<J: Job>(&self, job: J, on_stop: OnStop) {
        self.start_boxed(Box::new(job), J::NAME, J::PLACEMENT, on_stop);
    }

    fn start_boxed(&self, job: Box<dyn BoxedJob>, name: &'static str, placement: Placement, on_stop: OnStop) {
        let status = JobStatus {
            name: name.to_owned(),
            host: self.me().host,
            state: JobState::Standby,
            steps: 0,
            last_step: None,
            progress: None,
            last_error: None,
        };
        let (peer, report) = (self.weak(), self.jobs.add(status, self.clocks.reader()));
        let runner =
            Runner { job, name, placement, on_stop, peer, report, retry: RETRY, failing_since: None };
        locked(&self.tasks).push(tokio::spawn(runner.supervise(self.stopping.subscribe()).boxed()));
    }
}

struct Runner {
    job: Box<dyn BoxedJob>,
    name: &'static str,
    placement: Placement,
    on_stop: OnStop,
    peer: Weak<PeerState>,
    report: JobReport,
    retry: Backoff,
    failing_since: Option<Instant>,
}

impl Runner {
    fn cell(&self) -> Option<Cell> {
        self.peer.upgrade().map(|peer| Cell { peer, user: None })
    }

    /// A job that has panicked is not restarted, because its state may be inconsistent.
    async fn supervise(mut self, mut stopping: watch::Receiver<bool>) {
        let has_crashed = AssertUnwindSafe(self.run(&mut stopping)).catch_unwind().await.is_err();
        let Some(cell) = self.cell() else { return };
        self.stand_down(&cell).await;
        if has_crashed {
            let why = "the job has crashed with an internal error; see the log, and restart this peer";
            cell.peer.alerts.raise(AlertKind::JobFailing, self.name, why);
            self.report.error(why);
            self.report.status().state = JobState::Crashed;
            drop(cell);
            stopped(&mut stopping).await;
        }
    }

    async fn run(&mut self, stopping: &mut watch::Receiver<bool>) {
        while let Some(cell) = self.cell().filter(|_| !*stopping.borrow()) {
            let (began, mut catalog) = (Instant::now(), cell.peer.catalog.state());
            catalog.mark_unchanged();
            let next = match self.on_stop {
                OnStop::Finish => self.step(&cell).await,
                OnStop::Cancel => tokio::select! {
                    biased;
                    () = stopped(stopping) => return,
                    next = self.step(&cell) => next,
                },
            };
            drop(cell);
            let due: BoxFuture<'_, ()> = match next {
                Next::Again => Box::pin(tokio::task::yield_now()),
                Next::After(pause) => Box::pin(sleep(pause)),
                Next::Every(period) => Box::pin(sleep_until(began + period)),
                Next::Idle(longest) => Box::pin(timeout(longest, changed(&mut catalog)).map(drop)),
                Next::When(due) => due,
                Next::Done => return,
            };
            tokio::select! {
                biased;
                () = stopped(stopping) => return,
                () = due => {}
            }
        }
    }

    async fn step(&mut self, cell: &Cell) -> Next {
        let result = tokio::select! {
            biased;
            () = self.placement.excludes(&cell.peer) => None,
            result = async {
                self.report.status().state = JobState::Running;
                self.job.step(cell, &self.report).await
            } => Some(result),
        };
        let (next, state) = match result {
            None => {
                self.stand_down(cell).await;
                return Next::After(PLACEMENT_PERIOD);
            }
            Some(Ok(next)) => {
                self.forget_failures(cell);
                (next, JobState::Idle)
            }
            Some(Err(error)) => {
                if self.failing_since.is_none() {
                    tracing::warn!(job = self.name, %error, "a job has failed; retrying");
                }
                if ALERT_AFTER <= self.failing_since.get_or_insert_with(Instant::now).elapsed() {
                    cell.peer.alerts.raise(AlertKind::JobFailing, self.name, error.to_string());
                }
                self.report.error(error);
                (Next::Idle(self.retry.pause()), JobState::Retrying)
            }
        };
        let mut status = self.report.status();
        (status.state, status.steps, status.last_step) = (state, status.steps + 1, Some(self.report.now()));
        next
    }

    async fn stand_down(&mut self, cell: &Cell) {
        if std::mem::replace(&mut self.report.status().state, JobState::Standby) != JobState::Standby {
            self.report.status().progress = None;
            self.forget_failures(cell);
            self.job.stand_down(cell).await;
        }
    }

    fn forget_failures(&mut self, cell: &Cell) {
        if self.failing_since.take().is_some() {
            self.retry.reset();
            cell.peer.alerts.clear(AlertKind::JobFailing, self.name);
        }
    }
}

/// Waits until a value changes. Never returns if the sender has been dropped.
pub(crate) async fn changed<T>(value: &mut watch::Receiver<T>) {
    if value.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}
