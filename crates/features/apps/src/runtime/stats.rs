//! App metrics, logs and alerts.

use super::attempt::Stop;
use super::draft::Emitted;
use super::{Apps, WeakApps, step_deadline, with_prefix};
use crate::rules::error::AppError;
use crate::rules::manifest::sources;
use crate::rules::protocol::clipped;
use crate::rules::schedule::Schedule;
use futures_util::future::{BoxFuture, try_join_all};
use metrics::{Counter, counter, gauge};
use serde::{Deserialize, Serialize};
use skein_api::alerts::AlertKind;
use skein_api::apps::{AppStatus, HandlerStatus, LogLine};
use skein_cell::{Cell, Job, JobReport, JobResult, Next, ScanRequest};
use skein_model::apps::{App, EventKey, QueueId};
use skein_model::system_tables::DEAD_LETTERS;
use skein_model::{Slice, TxClock, locked};
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::Instant;

/// Rates cover the last complete window and the current window.
const WINDOW: Duration = Duration::from_secs(5);
const LINES_KEPT: usize = 1000;
/// An event that has been due for this long raises an alert.
const STALLED_AFTER: Duration = Duration::from_secs(60);
/// The number of one-second rounds between checks for dead letters.
const DEAD_EVERY: u32 = 10;

/// The queue depth for one handler in one slice.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Depth {
    pub(super) waiting: u64,
    /// The earliest due time.
    pub(super) oldest: Option<TxClock>,
}

impl Depth {
    fn plus(self, other: Depth) -> Depth {
        Depth {
            waiting: self.waiting + other.waiting,
            oldest: self.oldest.into_iter().chain(other.oldest).min(),
        }
    }

    fn overdue(self, now: TxClock) -> Duration {
        Duration::from_micros(self.oldest.map_or(0, |due| now.0.saturating_sub(due.0)))
    }
}

/// A handler's activity during a window. In [`PeerFigures`], the numbers are per second.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Activity {
    done: f64,
    failed: f64,
    /// A latency histogram: bucket n counts durations of 2^(n/4) µs.
    durations: BTreeMap<u8, f64>,
    emitted: BTreeMap<QueueId, f64>,
}

impl Activity {
    fn add(&mut self, other: &Activity, factor: f64) {
        (self.done, self.failed) = (self.done + other.done * factor, self.failed + other.failed * factor);
        other
            .durations
            .iter()
            .for_each(|(at, count)| *self.durations.entry(*at).or_default() += count * factor);
        other.emitted.iter().for_each(|(to, count)| *self.emitted.entry(*to).or_default() += count * factor);
    }

    fn quantile_millis(&self, quantile: f64) -> f64 {
        let mut below = self.durations.values().sum::<f64>() * quantile;
        let reached = self.durations.iter().find(|(_, count)| {
            below -= *count;
            below <= 0.0
        });
        reached.map_or(0.0, |(at, _)| (f64::from(*at) / 4.0).exp2().round() / 1000.0)
    }
}

pub(super) struct HandlerStats {
    running: AtomicU64,
    /// A tuple of the current window's start time, its activity, and the previous window's
    /// activity.
    windows: Mutex<(Instant, Activity, Activity)>,
    done: Counter,
    failed: Counter,
}

/// A guard that counts an invocation as running until it is dropped.
pub(super) struct Running(Arc<HandlerStats>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::Relaxed);
    }
}

impl HandlerStats {
    pub(super) fn begin(self: Arc<Self>) -> Running {
        self.running.fetch_add(1, Ordering::Relaxed);
        Running(self)
    }

    fn with<T>(&self, change: impl FnOnce(&mut (Instant, Activity, Activity)) -> T) -> T {
        let (mut windows, now) = (locked(&self.windows), Instant::now());
        if windows.0 + 2 * WINDOW <= now {
            *windows = (now, Activity::default(), Activity::default());
        } else if windows.0 + WINDOW <= now {
            *windows = (windows.0 + WINDOW, Activity::default(), std::mem::take(&mut windows.1));
        }
        change(&mut windows)
    }

    /// Records calls or events that finished together.
    pub(super) fn record(&self, took: Duration, count: u64) {
        self.done.increment(count);
        self.with(|(_, window, _)| {
            window.done += count as f64;
            *window.durations.entry(((took.as_micros() as f64).log2() * 4.0).round() as u8).or_default() +=
                1.0;
        });
    }

    fn each_second(&self) -> Activity {
        self.with(|(began, window, before)| {
            let (mut sum, seconds) = (Activity::default(), (began.elapsed() + WINDOW).as_secs_f64());
            [window, before].iter().for_each(|it| sum.add(it, 1.0 / seconds));
            sum
        })
    }
}

/// One peer's contribution to the status of an app.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct PeerFigures {
    workers: u64,
    /// Each handler's queue depth, number of running events, and activity.
    handlers: BTreeMap<QueueId, (Depth, u64, Activity)>,
}

#[derive(Default)]
pub(super) struct Stats {
    handlers: Mutex<BTreeMap<QueueId, Arc<HandlerStats>>>,
    depths: Mutex<Vec<(Slice, BTreeMap<QueueId, Depth>)>>,
    /// The most recent reason that each queue was blocked, and when it was recorded.
    obstacles: Mutex<BTreeMap<QueueId, (String, Instant)>>,
    logs: Mutex<BTreeMap<String, VecDeque<LogLine>>>,
}

impl Stats {
    pub(super) fn handler(&self, app: &App, name: &str) -> Arc<HandlerStats> {
        let new = || {
            let count = |outcome| counter!("skein_app_attempts_total", "app" => app.name.clone(), "handler" => name.to_owned(), "outcome" => outcome);
            let windows = Mutex::new((Instant::now(), Activity::default(), Activity::default()));
            Arc::new(HandlerStats {
                running: AtomicU64::new(0),
                windows,
                done: count("done"),
                failed: count("failed"),
            })
        };
        locked(&self.handlers)
            .entry(app.queues.get(name).copied().unwrap_or_default())
            .or_insert_with(new)
            .clone()
    }

    /// Records a call or event attempt, and logs it if it failed.
    pub(super) fn ended(&self, apps: &Apps, app: &App, name: &str, took: Duration, error: Option<&AppError>) {
        let stats = self.handler(app, name);
        let Some(error) = error.filter(|it| !matches!(it, AppError::Refused { .. })) else {
            return stats.record(took, 1);
        };
        stats.failed.increment(1);
        stats.with(|(_, window, _)| window.failed += 1.0);
        self.log(apps, &app.name, name, vec![format!("failed: {error}")]);
    }

    pub(super) fn emitted(&self, app: &App, name: &str, events: &[Emitted]) {
        if !events.is_empty() {
            let count = |window: &mut Activity| {
                events.iter().for_each(|it| *window.emitted.entry(it.to.queue).or_default() += 1.0)
            };
            self.handler(app, name).with(|(_, window, _)| count(window));
        }
    }

    pub(super) fn hindered(&self, queue: QueueId, stop: Stop) {
        let why = match stop {
            Stop::Error(error) => error.to_string(),
            Stop::Died(why) => why,
            Stop::Again => return,
        };
        locked(&self.obstacles).insert(queue, (why, Instant::now()));
    }

    pub(super) fn log(&self, apps: &Apps, app: &str, handler: &str, lines: Vec<String>) {
        if lines.is_empty() {
            return;
        }
        let (now, host, mut logs) = (apps.now().0, apps.0.cell.host().to_string(), locked(&self.logs));
        let log = logs.entry(app.to_owned()).or_default();
        for text in lines.into_iter().rev().take(LINES_KEPT).rev() {
            // Each line has a unique timestamp, so that a reader can resume after it.
            let time = log.back().map_or(now, |last| now.max(last.time + 1));
            log.push_back(LogLine {
                time,
                host: host.clone(),
                handler: handler.to_owned(),
                text: clipped(text),
            });
            log.drain(..log.len().saturating_sub(LINES_KEPT));
        }
    }

    pub(super) fn lines(&self, app: &str, after: u64) -> Vec<LogLine> {
        locked(&self.logs).get(app).into_iter().flatten().filter(|line| after < line.time).cloned().collect()
    }

    pub(super) fn publish(&self, slice: Slice, update: impl FnOnce(&mut BTreeMap<QueueId, Depth>)) {
        let mut depths = locked(&self.depths);
        let at = depths.iter().position(|it| it.0 == slice).unwrap_or_else(|| {
            depths.push((slice, BTreeMap::new()));
            depths.len() - 1
        });
        update(&mut depths[at].1);
    }

    pub(super) fn forget(&self, slice: Slice) {
        locked(&self.depths).retain(|it| it.0 != slice);
    }

    /// The number of events in a queue within the slice that contains `hash`, provided that this
    /// peer leads the slice.
    pub(super) fn waiting(&self, hash: u32, queue: QueueId) -> u64 {
        let depths = locked(&self.depths);
        depths.iter().find(|it| it.0.has(hash)).and_then(|it| it.1.get(&queue)).map_or(0, |it| it.waiting)
    }

    fn depth(&self, queue: QueueId) -> Depth {
        locked(&self.depths)
            .iter()
            .filter_map(|it| it.1.get(&queue).copied())
            .fold(Depth::default(), Depth::plus)
    }
}

impl Apps {
    pub(super) fn own_figures(&self, app: &str) -> PeerFigures {
        let (Ok(app), stats) = (self.known_app(app), &self.0.stats) else { return PeerFigures::default() };
        let of = |(name, queue): (&String, &QueueId)| {
            let handler = stats.handler(&app, name);
            (*queue, (stats.depth(*queue), handler.running.load(Ordering::Relaxed), handler.each_second()))
        };
        PeerFigures {
            workers: self.0.pools.workers(&app.name) as u64,
            handlers: app.queues.iter().map(of).collect(),
        }
    }

    /// The current state of an app across all peers.
    pub fn status<'a>(&'a self, app: &'a str) -> BoxFuture<'a, Result<AppStatus, AppError>> {
        Box::pin(async move {
            let (app, state) = (self.app(app, step_deadline()).await?, self.state());
            let dead = app
                .queues
                .values()
                .map(|queue| self.count(with_prefix(DEAD_LETTERS, &queue.0.to_be_bytes()), step_deadline()));
            let (dead, figures) = (try_join_all(dead).await?, self.all_figures(&app.name).await);
            let peers = || figures.iter().filter_map(|(_, it)| it.as_ref());
            let mut handlers = BTreeMap::new();
            for ((name, queue), dead) in app.queues.iter().zip(dead) {
                let (mut depth, mut running, mut rates) = (Depth::default(), 0, Activity::default());
                for (more, in_workers, activity) in peers().filter_map(|peer| peer.handlers.get(queue)) {
                    (depth, running) = (depth.plus(*more), running + in_workers);
                    rates.add(activity, 1.0);
                }
                let handler = app.version.manifest.handlers.get(name);
                let named = |(to, rate): (&QueueId, &f64)| {
                    state.apps.owner(*to).map(|(app, name)| (format!("{}@{name}", app.name), *rate))
                };
                let status = HandlerStatus {
                    on: handler.map(sources).unwrap_or_default(),
                    waiting: depth.waiting,
                    running,
                    dead,
                    oldest_seconds: depth.overdue(self.now()).as_secs_f64(),
                    done_per_second: rates.done,
                    failed_per_second: rates.failed,
                    p50_millis: rates.quantile_millis(0.5),
                    p99_millis: rates.quantile_millis(0.99),
                    emits_per_second: rates.emitted.iter().filter_map(named).collect(),
                };
                handlers
                    .extend((handler.is_some() || 0 < dead + depth.waiting).then(|| (name.clone(), status)));
            }
            let missing =
                figures.iter().filter(|(_, it)| it.is_none()).map(|(host, _)| host.to_string()).collect();
            let workers = peers().map(|peer| peer.workers).sum();
            Ok(AppStatus { app: app.name.clone(), version: app.version.number, workers, handlers, missing })
        })
    }

    /// The cell-wide alerts, which the leader of the first slice raises.
    async fn alerts_of_cell(&self) -> Result<BTreeMap<String, String>, AppError> {
        let (mut alerts, state, mut from) = (BTreeMap::new(), self.state(), QueueId(0));
        if !self.leads_first_slice() {
            return Ok(alerts);
        }
        loop {
            let request = ScanRequest::keys(DEAD_LETTERS, from.0.to_be_bytes().to_vec().into(), None);
            let Some(row) = self.scan(request, (1, 0), step_deadline()).await?.0.pop() else { break };
            let Some(EventKey { queue, .. }) = EventKey::of_row(DEAD_LETTERS, &row.key) else { break };
            if let Some((app, name)) = state.apps.owner(queue) {
                let detail = format!(
                    "events have failed permanently; retry or drop them with `skein app dead-letters {}`",
                    app.name
                );
                alerts.insert(format!("{}@{name}, dead letters", app.name), detail);
            }
            from = QueueId(queue.0 + 1);
        }
        for app in state.apps.apps.values() {
            let tables = app.version.manifest.handlers.values().flat_map(|handler| &handler.tables);
            for table in tables.filter(|table| state.schema.table(table).is_none()) {
                let detail = "a trigger's table does not exist; create the table, or deploy the app without the \
                     trigger";
                alerts.insert(format!("{}, table {table}", app.name), detail.to_owned());
            }
            // Validate the deployed schedules again, because an earlier version of Skein may have
            // accepted a schedule that this version rejects.
            for (name, handler) in &app.version.manifest.handlers {
                if let Some(Err(error)) = handler.schedule.as_deref().map(Schedule::parse) {
                    let detail = format!("the schedule is not running: {error}; deploy the app again");
                    alerts.insert(format!("{}@{name}, schedule", app.name), detail);
                }
            }
        }
        Ok(alerts)
    }
}

/// The `watch-queues` job, which updates the metrics and alerts for this peer's queues.
pub(super) struct WatchQueues {
    apps: WeakApps,
    round: u32,
    of_cell: BTreeMap<String, String>,
    gauges: Vec<metrics::Gauge>,
}

impl WatchQueues {
    pub(super) fn new(apps: WeakApps) -> WatchQueues {
        WatchQueues { apps, round: 0, of_cell: BTreeMap::new(), gauges: Vec::new() }
    }
}

impl Job for WatchQueues {
    const NAME: &str = "watch-queues";

    async fn step(&mut self, _: &Cell, report: &JobReport) -> JobResult {
        let apps = match self.apps.active() {
            Ok(apps) => apps,
            Err(next) => return Ok(next),
        };
        apps.0.borrowed_workers.tidy();
        apps.0.watchers.tidy();
        if self.round.is_multiple_of(DEAD_EVERY) {
            match apps.alerts_of_cell().await {
                Ok(alerts) => self.of_cell = alerts,
                Err(error) => report.error(error),
            }
        }
        // Reset all gauges first, so that those for removed handlers read zero.
        self.gauges.drain(..).for_each(|gauge| gauge.set(0));
        let (mut alerts, now) = (self.of_cell.clone(), apps.now());
        for (app, (name, queue)) in
            apps.state().apps.apps.values().flat_map(|app| app.queues.iter().map(move |it| (app, it)))
        {
            let (depth, labels) =
                (apps.0.stats.depth(*queue), [("app", app.name.clone()), ("handler", name.clone())]);
            let both =
                [gauge!("skein_events_waiting", &labels), gauge!("skein_events_oldest_seconds", &labels)];
            both[0].set(depth.waiting as f64);
            both[1].set(depth.overdue(now));
            self.gauges.extend(both);
            if app.is_paused {
                alerts.insert(app.name.clone(), AppError::Paused(app.name.clone()).to_string());
            } else if STALLED_AFTER < depth.overdue(now) {
                let obstacle = locked(&apps.0.stats.obstacles)
                    .get(queue)
                    .filter(|it| it.1.elapsed() < STALLED_AFTER)
                    .cloned();
                let why = obstacle.map_or_else(
                    || "the app's workers are missing, too slow or failing".to_owned(),
                    |it| it.0,
                );
                let detail =
                    format!("events are more than a minute overdue: {why}; see `skein app top {}`", app.name);
                alerts.insert(format!("{}@{name}", app.name), detail);
            }
        }
        apps.0.cell.alerts().set(AlertKind::AppStalled, alerts);
        self.round += 1;
        Ok(Next::After(Duration::from_secs(1)))
    }
}
