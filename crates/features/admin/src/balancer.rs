//! Scheduled rebalancing of the atlas (shard map).
//!
//! A single row, watched by every server, holds the schedule and the time of the next run. A server
//! claims a run by advancing that time with a conditional write, so only one server succeeds.

use bytes::Bytes;
use skein_api::operating::{self, BalanceSchedule, Balanced, Balancing};
use skein_cell::{Cell, Job, JobReport, JobResult, Next, RequestError, TxOutcome};
use skein_model::system_tables::BALANCE_SCHEDULE;
use skein_model::{Cohort, ContentType, RowOp, Transaction, TxClock, Value, WriteOp};
use skein_server::View;
use skein_server::http::problem::HttpResult;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

const KEY: Bytes = Bytes::from_static(b"balance");
/// How often a server polls for a schedule that was set through another server.
const LOOK_EVERY: Duration = Duration::from_secs(60);
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The timeout for each step.
const WITHIN: Duration = Duration::from_secs(10);
/// The user name shown for scheduled changes in `skein audit`. It cannot collide with a real user
/// name.
const USER: &str = "(balance schedule)";

fn step_deadline() -> Instant {
    Instant::now() + WITHIN
}

/// Wakes the job when this peer has changed the schedule.
#[derive(Clone, Default)]
pub(crate) struct Rescheduled(Arc<Notify>);

/// Returns the rebalancing schedule and its last run.
pub(crate) async fn balancing(view: &View<'_>) -> HttpResult<Balancing> {
    Ok(Balancer { cell: view.cell()? }.read_balancing(view.deadline()).await?.0)
}

/// Replaces the rebalancing schedule. `None` disables it.
pub(crate) async fn schedule_balancing(
    view: &View<'_>,
    schedule: Option<BalanceSchedule>,
) -> HttpResult<Balancing> {
    let (balancer, Rescheduled(job)) = (Balancer { cell: view.cell()? }, view.shared()?);
    let change = |balancing: &mut Balancing, now| balancing.reschedule(schedule.clone(), now);
    let changed = balancer.change_balancing(change, view.deadline()).await;
    job.notify_one();
    Ok(changed?)
}

/// The `balance-atlas` job, which performs scheduled rebalancing.
pub(crate) struct BalanceAtlas {
    rescheduled: Rescheduled,
    /// Whether the last poll found that a run is due soon. `None` before the first poll.
    is_due: Option<bool>,
}

impl BalanceAtlas {
    pub(crate) fn new(rescheduled: Rescheduled) -> BalanceAtlas {
        BalanceAtlas { rescheduled, is_due: None }
    }
}

impl Job for BalanceAtlas {
    const NAME: &str = "balance-atlas";

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        // Do not rebalance on the first poll, because a peer that has just started does not yet
        // know whether the other peers are healthy.
        let until_next = match self.is_due {
            None => None,
            Some(is_due) => Balancer { cell: cell.clone() }.balance_if_due().await.unwrap_or_else(|error| {
                if is_due {
                    tracing::warn!(%error, "cannot start balancing the atlas; retrying");
                }
                report.error(error);
                None
            }),
        };
        self.is_due = Some(until_next.is_some_and(|left| left <= LOOK_EVERY));
        let pause = until_next.unwrap_or(LOOK_EVERY).clamp(PAUSE_MIN, LOOK_EVERY);
        let Rescheduled(woken) = self.rescheduled.clone();
        Ok(Next::When(Box::pin(async move { drop(timeout(pause, woken.notified()).await) })))
    }
}

struct Balancer {
    cell: Cell,
}

impl Balancer {
    /// Returns the stored state and the read timestamp.
    async fn read_balancing(&self, deadline: Instant) -> Result<(Balancing, TxClock), RequestError> {
        let read = self.cell.read_boxed(BALANCE_SCHEDULE, KEY, None, deadline).await?;
        let stored = read.value.map_or(Ok(Balancing::default()), |it| serde_json::from_slice(&it.bytes));
        let balancing = stored.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the balancing schedule; set it again with `skein atlas \
                balance`");
            Balancing::default()
        });
        Ok((balancing, read.read_time))
    }

    /// Writes the state. Returns false, without writing, if the row has changed since the timestamp
    /// `read`.
    async fn write_balancing(
        &self,
        balancing: &Balancing,
        read: TxClock,
        deadline: Instant,
    ) -> Result<bool, RequestError> {
        let value =
            Value { content_type: ContentType::Json, bytes: serde_json::json!(balancing).to_string().into() };
        let ops = vec![RowOp::new(BALANCE_SCHEDULE, KEY, WriteOp::Update(value))];
        let id = self.cell.draw_tx_id(&ops);
        let tx = Transaction { id, id_from_client: false, condition: Some(read), author: None, ops };
        Ok(matches!(self.cell.write(tx, deadline).await?, TxOutcome::Committed(_)))
    }

    /// Updates the stored state and returns the result. `change` also receives the cell's current
    /// timestamp.
    async fn change_balancing(
        &self,
        change: impl Fn(&mut Balancing, TxClock),
        deadline: Instant,
    ) -> Result<Balancing, RequestError> {
        while Instant::now() < deadline {
            let (mut balancing, now) = self.read_balancing(deadline).await?;
            change(&mut balancing, now);
            if self.write_balancing(&balancing, now, deadline).await? {
                return Ok(balancing);
            }
        }
        Err(RequestError::overloaded("concurrent requests keep changing the balancing schedule".to_owned()))
    }

    /// Returns the time until the next run, if there is a schedule.
    async fn balance_if_due(&self) -> Result<Option<Duration>, RequestError> {
        // The timestamp comes from the row's leader, so this server's clock does not matter.
        let (mut balancing, now) = self.read_balancing(step_deadline()).await?;
        if let Some(turn) = balancing.take_turn(self.cell.host(), now)
            && self.write_balancing(&balancing, now, step_deadline()).await?
        {
            let outcome = match turn {
                Ok(schedule) => self.balance(schedule).await,
                Err(missed) => Err(format!("nothing was moved, because {missed}")),
            };
            match &outcome {
                Ok(text) => tracing::info!("scheduled balancing: {text}"),
                Err(text) => tracing::warn!("scheduled balancing: {text}"),
            }
            let (Ok(outcome) | Err(outcome)) = outcome;
            let record = |balancing: &mut Balancing, _| {
                if let Some(last) = balancing.last.as_mut().filter(|last| last.time == now.0) {
                    last.outcome.clone_from(&outcome);
                }
            };
            if let Err(error) = self.change_balancing(record, step_deadline()).await {
                tracing::warn!(%error, "cannot record the outcome of balancing");
            }
        }
        Ok(balancing.next.map(|next| Duration::from_micros(next.saturating_sub(now.0))))
    }

    /// Rebalances once. Returns a description of the change, or the reason why nothing was changed.
    async fn balance(&self, schedule: BalanceSchedule) -> Result<String, String> {
        let nothing = |why: &dyn std::fmt::Display| format!("nothing was moved, because {why}");
        self.cell.refresh(step_deadline()).await.map_err(|error| nothing(&error))?;
        let (mut status, patience) = (self.cell.monitor().status(step_deadline()).await, step_deadline());
        // Wait for all cohorts to report their size, which is briefly unavailable during a leader
        // change.
        while status.cohorts.iter().any(|cohort| cohort.bytes.is_none()) && Instant::now() < patience {
            sleep(Duration::from_secs(1)).await;
            status = self.cell.monitor().status(step_deadline()).await;
        }
        let version = status.atlas_version;
        let plan = move || operating::balance(&status, &schedule.spread, schedule.move_max);
        let planned = tokio::task::spawn_blocking(plan).await.map_err(|error| nothing(&error))?;
        let Balanced { targets, summary } = planned.map_err(|error| nothing(&error))?;
        if let Some(targets) = targets {
            let cohorts = targets.into_iter().map(|hosts| Cohort::Settled { hosts }).collect();
            let put =
                self.cell.on_behalf_of(USER).admin().put_atlas(cohorts, Some(version), step_deadline()).await;
            put.map_err(|error| {
                format!("the new atlas has not been confirmed: {error}; see `skein atlas show`")
            })?;
        }
        Ok(summary)
    }
}
