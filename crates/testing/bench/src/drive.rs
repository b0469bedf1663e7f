//! The load driver: runs a number of concurrent clients for a given duration, and counts the
//! results.

use crate::error::BenchError;
use crate::schedule::Arrivals;
use crate::tally::{Failure, Outcome, Tally};
use crate::workload::{Inserts, Op, Ops, Values, Workload};
use skein_model::locked;
use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

mod pacer;
mod prefill;

pub use prefill::prefill;

/// A system to benchmark: either a database or a hardware baseline.
pub trait Target: Clone + Send + Sync + 'static {
    /// A client of this target.
    type Client: Client;

    /// Connects client number `number` (from 0). Called on the thread on which the client will run.
    fn connect(&self, number: u64) -> impl Future<Output = Result<Self::Client, BenchError>> + Send;

    /// Maximum number of rows with values of `value_bytes` bytes in one [`Op::Fill`]; at least 1.
    fn fill_rows_max(&self, value_bytes: usize) -> u64;
}

/// A client of a target. It performs one operation at a time.
pub trait Client: Send + 'static {
    /// Performs `op` with values from `values`, and checks the response.
    ///
    /// The future may be dropped before it completes. The next call must then start afresh.
    fn perform(&mut self, op: Op, values: &mut Values) -> impl Future<Output = Outcome> + Send;
}

/// The length of the measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Length {
    /// Measure all operations that start within this duration after the warm-up.
    For(Duration),
    /// Measure this many operations after the warm-up, in total across all clients.
    Ops(u64),
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The workload.
    pub workload: Workload,
    /// Number of clients, at least 1. Each client runs one operation at a time.
    pub clients: u64,
    /// Number of threads for the clients; at least 1.
    pub threads: u64,
    /// Number of rows over which the operations are spread.
    pub keys: u64,
    /// Size of each value in bytes.
    pub value_bytes: usize,
    /// The random seed.
    pub seed: u64,
    /// Time before the measurement starts.
    pub warmup: Duration,
    /// Length of the measurement.
    pub length: Length,
    /// Total arrivals per second. With `None`, each client sends its next request as soon as it has
    /// a response.
    pub rate: Option<u64>,
    /// Time after which an operation is abandoned and counted as failed.
    pub timeout: Duration,
}

/// The schedule of a run, shared by all threads.
#[derive(Clone, Copy, Debug)]
struct Moments {
    start: Instant,
    /// Operations that were due before this moment are not counted.
    measure: Instant,
    /// The cutoff for starting operations, or `None` if the run is limited by operation count.
    end: Option<Instant>,
}

impl Moments {
    fn new(start: Instant, plan: &Plan) -> Self {
        let measure = start + plan.warmup;
        let end = match (plan.length, plan.rate) {
            (Length::For(time), _) => Some(measure + time),
            // At a fixed rate, the number of operations determines when the last one is due.
            (Length::Ops(ops), Some(rate)) => Some(measure + Arrivals::new(rate, 0, 1).offset(ops)),
            (Length::Ops(_), None) => None,
        };
        Moments { start, measure, end }
    }

    fn ended(&self, now: Instant) -> bool {
        self.end.is_some_and(|end| now >= end)
    }
}

/// State shared by the clients of a thread.
struct ThreadShared {
    plan: Plan,
    tally: Mutex<Tally>,
    /// Number of operations counted by all threads, for [`Length::Ops`].
    taken: Arc<AtomicU64>,
}

impl ThreadShared {
    fn tally(&self) -> MutexGuard<'_, Tally> {
        // Lock poisoning can be ignored: a thread that panics never reports its results, which
        // invalidates the run anyway.
        locked(&self.tally)
    }
}

/// Performs a run against `target` on separate threads, and returns the results.
///
/// All clients are connected before the first request is sent.
///
/// # Errors
///
/// Returns [`BenchError::Start`], [`BenchError::LostThread`], or any error from
/// [`Target::connect`]. A failed run produces no results.
pub async fn drive<T: Target>(plan: &Plan, target: &T) -> Result<Tally, BenchError> {
    let threads = plan.threads.clamp(1, plan.clients.max(1));
    let taken = Arc::new(AtomicU64::new(0));
    let inserts: Arc<Mutex<Inserts>> = Arc::default();
    let (go, gone) = watch::channel(None);
    let (ready_tx, mut ready) = mpsc::unbounded_channel();
    let mut reports = Vec::new();
    for thread in 0..threads {
        let (plan, target, taken) = (plan.clone(), target.clone(), taken.clone());
        let (inserts, gone, ready_tx) = (inserts.clone(), gone.clone(), ready_tx.clone());
        let (report_tx, report) = oneshot::channel();
        spawn("skein-bench-load", move |runtime| {
            let tally =
                runtime.block_on(run_thread(plan, target, taken, inserts, (thread, threads), ready_tx, gone));
            // Sending fails only if the whole run was abandoned, so the error can be ignored.
            let _ = report_tx.send(tally);
        })?;
        reports.push(report);
    }
    drop(ready_tx);
    let mut connected = 0;
    while ready.recv().await.is_some() {
        connected += 1;
    }
    if connected == threads {
        // Ignore send errors. A thread that has already exited is detected below, when its report
        // is missing.
        let _ = go.send(Some(Moments::new(Instant::now(), plan)));
    }
    // If any thread failed to connect, dropping the sender stops the threads that are waiting.
    drop(go);
    let mut total = Tally::new();
    let mut failed = None;
    for report in reports {
        match report.await.unwrap_or(Err(BenchError::LostThread)) {
            Ok(tally) => total.merge(&tally),
            // Prefer the error from the thread that failed to connect, since the waiting threads do
            // not know the cause.
            Err(BenchError::LostThread) => failed = failed.or(Some(BenchError::LostThread)),
            Err(error) => failed = Some(error),
        }
    }
    failed.map_or(Ok(total), Err)
}

/// Starts a named thread with its own runtime.
pub(crate) fn spawn(
    name: &'static str,
    work: impl FnOnce(tokio::runtime::Runtime) + Send + 'static,
) -> Result<(), BenchError> {
    let start = |source| BenchError::Start { what: name, source };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(start)?;
    std::thread::Builder::new().name(name.to_owned()).spawn(move || work(runtime)).map_err(start)?;
    Ok(())
}

/// Runs the clients assigned to thread number `thread`, out of `threads` threads in total.
async fn run_thread<T: Target>(
    plan: Plan,
    target: T,
    taken: Arc<AtomicU64>,
    inserts: Arc<Mutex<Inserts>>,
    (thread, threads): (u64, u64),
    ready: mpsc::UnboundedSender<()>,
    mut gone: watch::Receiver<Option<Moments>>,
) -> Result<Tally, BenchError> {
    let mut clients = Vec::new();
    for number in (thread..plan.clients).step_by(threads as usize) {
        clients.push((number, target.connect(number).await?));
    }
    // Report that this thread has connected; sending fails only if the run was abandoned. Then drop
    // the sender, so that the channel closes once every thread has connected or failed.
    let _ = ready.send(());
    drop(ready);
    let moments = match gone.wait_for(Option::is_some).await {
        Ok(moments) => (*moments).ok_or(BenchError::LostThread)?,
        Err(_) => return Err(BenchError::LostThread),
    };

    let shared =
        Arc::new(ThreadShared { plan, tally: Mutex::new(Tally::starting_at(moments.measure)), taken });
    let mut tasks = Vec::new();
    let queue = shared.plan.rate.map(|rate| {
        let arrivals = Arrivals::new(rate, thread, threads);
        Arc::new(Queue { arrivals, gate: Semaphore::new(0), next: AtomicU64::new(0) })
    });
    if let Some(queue) = &queue {
        pacer::release(queue.clone(), moments)?;
    }
    for (number, client) in clients {
        let worker = Worker {
            ops: Ops::new(shared.plan.workload, shared.plan.keys, shared.plan.seed, number)
                .sharing(inserts.clone()),
            values: Values::new(shared.plan.value_bytes, shared.plan.seed, number),
            client,
            shared: shared.clone(),
            moments,
        };
        tasks.push(match &queue {
            None => tokio::spawn(worker.run_closed()),
            Some(queue) => tokio::spawn(worker.run_open(queue.clone())),
        });
    }
    for task in tasks {
        task.await.map_err(|_| BenchError::LostThread)?;
    }
    let mut tally = shared.tally().clone();
    if let (Some(queue), Some(end)) = (queue, moments.end) {
        let warmup = queue.arrivals.before(moments.measure - moments.start);
        let due = queue.arrivals.before(end - moments.start) - warmup;
        tally.unsent = due.saturating_sub(tally.done() + tally.failed());
    }
    Ok(tally)
}

/// A thread's queue of scheduled requests that are waiting for a free client.
struct Queue {
    arrivals: Arrivals,
    /// One permit for each arrival that is due and not yet taken.
    gate: Semaphore,
    /// Number of the next arrival.
    next: AtomicU64,
}

/// A running client.
struct Worker<C> {
    client: C,
    ops: Ops,
    values: Values,
    shared: Arc<ThreadShared>,
    moments: Moments,
}

impl<C: Client> Worker<C> {
    /// Performs the next operation. Returns its outcome and the time at which it ended.
    async fn step(&mut self) -> (Instant, Outcome) {
        let op = self.ops.next_op();
        let write_back = self.ops.take_write_back();
        let (client, values) = (&mut self.client, &mut self.values);
        let response = tokio::time::timeout(self.shared.plan.timeout, async move {
            let outcome = client.perform(op, values).await;
            match write_back {
                Some(write) if outcome.is_ok() => client.perform(write, values).await,
                _ => outcome,
            }
        });
        let outcome = response.await.unwrap_or(Err(Failure::Named("timed out")));
        (Instant::now(), outcome)
    }

    /// Closed loop: sends the next request as soon as the response has arrived.
    async fn run_closed(mut self) {
        let mut start = Instant::now();
        while !self.moments.ended(start) {
            let counts = start >= self.moments.measure;
            if let (true, Length::Ops(ops)) = (counts, self.shared.plan.length)
                && self.shared.taken.fetch_add(1, Ordering::Relaxed) >= ops
            {
                return;
            }
            let (end, outcome) = self.step().await;
            if counts {
                self.shared.tally().record(start, start, end, outcome);
            }
            start = Instant::now();
        }
    }

    /// Open loop: takes the next scheduled request that is due, no matter how overdue it is.
    async fn run_open(mut self, queue: Arc<Queue>) {
        while let Ok(permit) = queue.gate.acquire().await {
            permit.forget();
            let due = self.moments.start + queue.arrivals.offset(queue.next.fetch_add(1, Ordering::Relaxed));
            let start = Instant::now();
            if self.moments.ended(start) || self.moments.ended(due) {
                return;
            }
            let (end, outcome) = self.step().await;
            if due >= self.moments.measure {
                self.shared.tally().record(due, start, end, outcome);
            }
        }
    }
}

#[cfg(test)]
mod tests;
