//! The event dispatcher, which schedules the queued events of the slices that this peer leads.
//!
//! At startup, a dispatcher reads the first event of each queue. Afterwards, its replica notifies
//! it of new events. It has no durable state, and running two dispatchers for one slice is safe.

use super::stats::Depth;
use super::{Apps, WeakApps, step_deadline, with_prefix};
use crate::rules::queue::{Handled, Queue};
use crate::rules::rows::{between, later};
use crate::rules::stranded::{Step, Stranded, TOLERANCE};
use futures_util::future::BoxFuture;
use skein_cell::{Cell, EventArrivals, Job, JobReport, JobResult, LedSlice, Next, RequestError, ScanRequest};
use skein_model::apps::{EventKey, QueueId};
use skein_model::system_tables::APP_EVENTS;
use skein_model::{Slice, TxClock};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep};

/// How often a peer with apps checks which slices it leads.
const LOOK: Duration = Duration::from_millis(100);
/// The maximum time that a dispatcher sleeps. The limit is needed because the clock may jump during
/// the sleep.
const SLEEP_MAX: Duration = Duration::from_millis(500);
/// The number of keys fetched per read.
const KEYS_AT_ONCE: usize = 2048;
/// The maximum numbers of concurrent events and of concurrent change batches, per handler and
/// slice.
const EVENTS_AT_ONCE: usize = 256;
const LISTS_AT_ONCE: usize = 2;

/// The result of a dispatcher task.
enum Done {
    /// Event outcomes, with the app state version at which the task started.
    Handled(QueueId, u32, Vec<(EventKey, Handled)>),
    Counted(QueueId, u64),
    /// The results of a [`Step`].
    Searched(Vec<EventKey>),
    Released(EventKey),
    StepFailed,
}

struct Dispatcher {
    apps: Apps,
    slice: Slice,
    queues: BTreeMap<QueueId, Queue>,
    tasks: JoinSet<Done>,
    /// The timestamp of the latest known write or scan.
    written: TxClock,
    /// When the dispatcher last looked for the oldest events.
    surveyed: Option<Instant>,
    stranded: Stranded,
    /// Whether a step for the stranded events is running.
    is_in_step: bool,
    /// The app state version that all waiting lanes have seen.
    version: u32,
    /// The app state version at which the queues were last counted.
    counted: u32,
}

impl Drop for Dispatcher {
    fn drop(&mut self) {
        self.apps.0.stats.forget(self.slice);
    }
}

/// The `dispatch-events` job, which keeps a dispatcher running for each slice that this peer leads.
pub(super) struct DispatchEvents {
    apps: WeakApps,
    running: Vec<(LedSlice, JoinHandle<()>)>,
}

impl DispatchEvents {
    pub(super) fn new(apps: WeakApps) -> DispatchEvents {
        DispatchEvents { apps, running: Vec::new() }
    }
}

impl Job for DispatchEvents {
    const NAME: &str = "dispatch-events";

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let apps = match self.apps.active() {
            Ok(apps) => apps,
            Err(next) => return Ok(next),
        };
        let led = cell.led_slices();
        self.running.iter().filter(|(slice, _)| !led.contains(slice)).for_each(|(_, task)| task.abort());
        self.running.retain(|(_, task)| !task.is_finished());
        for led in led {
            if self.running.iter().all(|(slice, _)| slice.slice != led.slice)
                && let Some((arrivals, written)) = cell.event_arrivals(led)
            {
                let dispatcher = Dispatcher {
                    apps: apps.clone(),
                    slice: led.slice,
                    queues: BTreeMap::new(),
                    tasks: JoinSet::new(),
                    written,
                    surveyed: None,
                    stranded: Stranded::default(),
                    is_in_step: false,
                    version: 0,
                    counted: apps.state().apps.version,
                };
                let report = report.clone();
                let run =
                    async move { dispatcher.run(arrivals).await.unwrap_or_else(|error| report.error(error)) };
                self.running.push((led, apps.spawn(Box::pin(run))));
            }
        }
        report.progress(format_args!("{} slices", self.running.len()));
        Ok(Next::After(LOOK))
    }

    async fn stand_down(&mut self, _: &Cell) {
        self.running.drain(..).for_each(|(_, task)| task.abort());
    }
}

impl Apps {
    /// Reads up to `most` event keys at or after `written`, and returns the read timestamp.
    ///
    /// Events are announced just before they become visible. After an earlier scan, a queue would
    /// forget the announced events that it has left in the table.
    pub(super) async fn event_keys(
        &self,
        request: ScanRequest,
        most: usize,
        written: TxClock,
    ) -> Result<(Vec<EventKey>, TxClock), RequestError> {
        let (began, deadline) = (Instant::now(), step_deadline());
        while Instant::now() < deadline {
            let (rows, time) = self.scan(request.clone(), (most, 0), deadline).await?;
            if written <= time {
                return Ok((
                    rows.iter().filter_map(|row| EventKey::of_row(APP_EVENTS, &row.key)).collect(),
                    time,
                ));
            }
            sleep(Duration::from_millis(1)).await;
        }
        Err(RequestError::TimedOut { waited: began.elapsed() })
    }
}

impl Dispatcher {
    /// Runs the dispatcher, stopping if it may have missed an event or if the wall clock is set
    /// back. The replacement dispatcher starts without stale timers, and searches for stranded
    /// events.
    async fn run(mut self, mut arrivals: EventArrivals) -> Result<(), RequestError> {
        let (mut from, mut latest) = (EventKey::default(), self.apps.now());
        while let Some(first) = self.keys(from, None, 1).await?.pop() {
            self.queues.insert(first.queue, Queue::starting_at(first));
            self.stranded.search_from(first);
            self.count_from(first);
            from = EventKey::first_of(QueueId(first.queue.0 + 1));
        }
        loop {
            latest = latest.max(self.apps.now());
            if later(self.apps.now(), TOLERANCE) < latest {
                return Ok(());
            }
            self.load().await;
            loop {
                match arrivals.try_recv() {
                    Ok(arrival) => self.arrived(arrival),
                    Err(tokio::sync::mpsc::error::TryRecvError::Empty) => break,
                    Err(_) => return Ok(()),
                }
            }
            while let Some(done) = self.tasks.try_join_next() {
                let Ok(done) = done else { return Ok(()) };
                self.done(done);
            }
            self.start_step();
            let pause = self.start();
            tokio::select! {
                biased;
                arrival = arrivals.recv() => self.arrived(arrival.ok_or(RequestError::Closing)?),
                Some(done) = self.tasks.join_next() => self.done(done.map_err(|_| RequestError::Closing)?),
                () = sleep(pause) => {}
            }
        }
    }

    /// Returns the time used to decide which events are due: the later of the wall clock and the
    /// cohort's timestamp. Trigger events are due at a cohort timestamp, which may be ahead of the
    /// wall clock. Delayed events are checked against the wall clock again before they run.
    fn now(&self) -> TxClock {
        self.apps.now().max(self.written)
    }

    fn spawn(&mut self, task: BoxFuture<'static, Done>) {
        self.tasks.spawn(task);
    }

    /// Starts to count the events in a queue.
    fn count_from(&mut self, first: EventKey) {
        let (apps, request) = (self.apps.clone(), self.request(first, Some(first.queue)));
        self.spawn(Box::pin(async move {
            loop {
                match apps.count(request.clone(), step_deadline()).await {
                    Ok(events) => return Done::Counted(first.queue, events),
                    Err(error) => tracing::debug!(%error, "cannot count waiting events; retrying"),
                }
                sleep(SLEEP_MAX).await;
            }
        }));
    }

    /// A scan of the keys starting at `from`, in one queue or in all queues.
    fn request(&self, from: EventKey, queue: Option<QueueId>) -> ScanRequest {
        let end = queue.and_then(|queue| with_prefix(APP_EVENTS, &queue.0.to_be_bytes()).end);
        ScanRequest { slice: self.slice, ..ScanRequest::keys(APP_EVENTS, from.prefix().into(), end) }
    }

    async fn keys(
        &mut self,
        from: EventKey,
        queue: Option<QueueId>,
        most: usize,
    ) -> Result<Vec<EventKey>, RequestError> {
        let (keys, time) = self.apps.event_keys(self.request(from, queue), most, self.written).await?;
        self.written = time;
        Ok(keys)
    }

    /// Reads more events for the queues that need them.
    async fn load(&mut self) {
        let now = self.now();
        for from in self.queues.values().filter_map(|queue| queue.wants(now)).collect::<Vec<_>>() {
            match self.keys(from, Some(from.queue), KEYS_AT_ONCE).await {
                Ok(keys) => {
                    let now = self.now();
                    self.queues.entry(from.queue).or_default().loaded(&keys, keys.len() < KEYS_AT_ONCE, now);
                }
                Err(error) => {
                    self.apps.0.stats.hindered(from.queue, error.into());
                    sleep(LOOK).await;
                }
            }
        }
    }

    fn arrived(&mut self, (key, time): (EventKey, TxClock)) {
        self.written = self.written.max(time);
        let now = self.now();
        self.queues.entry(key.queue).or_default().arrived(key, now);
        self.stranded.see(key, self.apps.now(), Instant::now());
    }

    fn done(&mut self, done: Done) {
        self.is_in_step &= matches!(done, Done::Handled(..) | Done::Counted(..));
        match done {
            Done::Handled(queue, version, events) => {
                self.queues.entry(queue).or_default().finished(&events);
                self.version = self.version.min(version);
            }
            Done::Counted(queue, events) => self.queues.entry(queue).or_default().counted(events),
            Done::Searched(keys) => self.stranded.searched(&keys, self.apps.now(), Instant::now()),
            Done::Released(key) => {
                self.stranded.released(key, Instant::now());
                self.queues.entry(key.queue).or_default().moved(key);
            }
            Done::StepFailed => {}
        }
    }

    /// Starts the next step for the stranded events, if there is one.
    fn start_step(&mut self) {
        if self.is_in_step {
            return;
        }
        let Some(step) = self.stranded.step(self.written, Instant::now()) else { return };
        let (Step::Search(key) | Step::Release(key)) = step;
        let (apps, request, written) = (self.apps.clone(), self.request(key, None), self.written);
        self.is_in_step = true;
        self.spawn(Box::pin(async move {
            let done = match step {
                Step::Search(_) => {
                    let page = apps.event_keys(request, KEYS_AT_ONCE, written).await;
                    page.map(|(keys, _)| Some(Done::Searched(keys))).map_err(Into::into)
                }
                Step::Release(key) => {
                    apps.release(key, written).await.map(|is_done| is_done.then_some(Done::Released(key)))
                }
            };
            match done {
                Ok(Some(done)) => return done,
                Ok(None) => {}
                Err(error) => tracing::debug!(%error, "cannot release events that were delayed by an \
                     incorrect clock; retrying"),
            }
            sleep(LOOK).await;
            Done::StepFailed
        }));
    }

    /// Starts all runnable events, and publishes the queue lengths. Returns how long the dispatcher
    /// can sleep.
    fn start(&mut self) -> Duration {
        let (now, state, mut started) = (self.apps.now(), self.apps.state(), Vec::new());
        let version = state.apps.version;
        if std::mem::replace(&mut self.version, version) != version {
            // Resume all paused lanes, because the new deployment may have fixed the failures that
            // paused them.
            self.queues.values_mut().for_each(Queue::wake);
        }
        if std::mem::replace(&mut self.counted, version) != version {
            // An operator may have cancelled events that are not yet in memory.
            for id in Vec::from_iter(self.queues.iter().filter(|it| it.1.waiting() != 0).map(|it| *it.0)) {
                self.count_from(EventKey::first_of(id));
            }
        }
        for (id, queue) in self.queues.iter_mut().filter(|(_, queue)| queue.waiting() != 0) {
            let owner = state.apps.owner(*id);
            let batch = match owner {
                Some((app, name)) => {
                    app.version.manifest.handlers.get(name).and_then(|handler| handler.batch)
                }
                // The events of a removed app are dropped, which is cheaper in batches.
                None => Some(1000),
            };
            let at_once = match batch {
                _ if owner.is_some_and(|(app, _)| app.is_paused) => 0,
                Some(_) => LISTS_AT_ONCE,
                None => EVENTS_AT_ONCE,
            };
            started.extend(std::iter::from_fn(|| queue.start(now, batch.unwrap_or(1).into(), at_once)));
        }
        for keys in started {
            let (queue, handling) = (keys[0].queue, self.apps.clone().handle(keys, self.written));
            self.spawn(Box::pin(async move { Done::Handled(queue, version, handling.await) }));
        }
        let surveys = self.surveyed.is_none_or(|at| SLEEP_MAX <= at.elapsed());
        self.surveyed = self.surveyed.filter(|_| !surveys).or_else(|| Some(Instant::now()));
        self.apps.0.stats.publish(self.slice, |depths| {
            for (id, queue) in &self.queues {
                let depth: &mut Depth = depths.entry(*id).or_default();
                depth.waiting = queue.waiting();
                depth.oldest = if surveys || depth.waiting == 0 { queue.oldest() } else { depth.oldest };
            }
        });
        let wakes_at = self.queues.values().filter_map(Queue::wakes_at).min();
        if self.queues.values().any(|queue| queue.wants(self.now()).is_some()) {
            return Duration::ZERO;
        }
        wakes_at.map_or(SLEEP_MAX, |time| SLEEP_MAX.min(between(now, time)))
    }
}
