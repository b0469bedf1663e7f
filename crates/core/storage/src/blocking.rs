//! Runs blocking work from async tasks.

use std::any::Any;
use std::{io, thread};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinHandle;

/// The work did not complete, because it panicked or the runtime shut down before it started.
#[derive(Debug, thiserror::Error)]
#[error("a background task did not finish: {detail}")]
pub struct Unfinished {
    detail: String,
}

impl From<Unfinished> for io::Error {
    fn from(unfinished: Unfinished) -> io::Error {
        io::Error::other(unfinished)
    }
}

/// Runs blocking `work` on the blocking pool in a multi-threaded runtime, or inline in a
/// single-threaded runtime.
///
/// Using the pool in a simulation would add a second thread and make the event order
/// non-deterministic. Dropping the future does not cancel work that has started.
///
/// # Errors
///
/// Returns [`Unfinished`] if the work did not complete. If `work` runs inline, a panic propagates
/// to the caller. Panics if called outside a runtime.
pub async fn blocking<T, F>(work: F) -> Result<T, Unfinished>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    if is_alone() {
        return Ok(work());
    }
    let result = spawn_erased(Box::new(move || Box::new(work()))).await;
    let result = result.map_err(|error| Unfinished { detail: error.to_string() })?;
    Ok(*result.downcast().expect("the task returns the result of `work`"))
}

type AnyResult = Box<dyn Any + Send>;

/// Not generic, because Tokio's task code would otherwise be compiled for every closure.
fn spawn_erased(work: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
    tokio::task::spawn_blocking(work)
}

/// The CPU priority of background work relative to requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// Requests will soon block on this work. It gets one third of the CPU share of a normal
    /// thread.
    Soon,
    /// The work is not urgent. It gets one fourteenth of the CPU share of a normal thread.
    Whenever,
}

/// Like [`blocking`], but for long-running work that no request is waiting for. The work runs at
/// low priority, so it mostly uses idle CPU time.
///
/// If requests do block on this work, they stop competing for the CPU, so the work speeds up.
pub async fn in_background<T, F>(urgency: Urgency, work: F) -> Result<T, Unfinished>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    // Run the work on a dedicated thread, while a pool thread waits for it so that the runtime can
    // track it. The pool thread must not lower its own priority, because only root could restore
    // it.
    let done = blocking(move || on_thread_of_its_own(urgency, work)).await?;
    done.map_err(|error| Unfinished { detail: error.to_string() })
}

/// Whether the runtime is single-threaded, in which case work must not be moved to other threads.
fn is_alone() -> bool {
    Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread
}

fn on_thread_of_its_own<T: Send>(urgency: Urgency, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    if is_alone() { Ok(work()) } else { at_low_priority(urgency, work) }
}

/// Runs `work` on a new thread with a lower priority, and waits for it.
pub(crate) fn at_low_priority<T: Send>(urgency: Urgency, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let mut result = None;
    run_on_new_thread(urgency, Box::new(|| result = Some(work())))?;
    Ok(result.expect("the thread has finished without a panic"))
}

fn run_on_new_thread(urgency: Urgency, work: Box<dyn FnOnce() + Send + '_>) -> io::Result<()> {
    let work = || {
        throttle(urgency);
        work()
    };
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("skein-background".to_owned()).spawn_scoped(scope, work)?;
        thread.join().map_err(|panic| std::panic::resume_unwind(panic))
    })
}

/// Lowers the priority of this thread for the rest of its lifetime.
///
/// The thread may be preempted at any time, so it must not hold a lock that requests wait for,
/// except very briefly.
fn throttle(urgency: Urgency) {
    /// The nice value for the lowest scheduling priority.
    const LOWEST: i32 = 19;
    let more = match urgency {
        Urgency::Soon => 5,
        Urgency::Whenever => 12,
    };
    // Only Linux has per-thread nice values. On other systems, this call would slow down the whole
    // process.
    if cfg!(target_os = "linux") {
        let lowered = rustix::process::getpriority_process(None)
            .and_then(|nice| rustix::process::setpriority_process(None, (nice + more).min(LOWEST)));
        if let Err(error) = lowered {
            tracing::debug!(%error, "cannot lower the priority of a thread");
        }
    }
}

/// Yields the CPU periodically during a long loop. The scheduler may let even a low-priority thread
/// run for milliseconds, and a request can incur that delay on each of the threads that handle it.
#[derive(Default)]
pub(crate) struct Pauses(u32);

impl Pauses {
    /// The number of loop steps between yields, which amounts to a fraction of a millisecond.
    const STEPS: u32 = 128;

    /// Call after each step of the loop.
    pub(crate) fn step(&mut self) {
        self.0 += 1;
        if self.0 == Pauses::STEPS {
            self.0 = 0;
            thread::yield_now();
        }
    }
}

/// Like [`blocking`], but runs the work on the current thread. On a multi-threaded runtime, the
/// thread's other tasks are moved to another thread.
///
/// Panics when called from within a [`tokio::task::LocalSet`] on a multi-threaded runtime.
pub fn blocking_here<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => {
            let mut result = None;
            block_in_place(Box::new(|| result = Some(work())));
            result.expect("the closure has run")
        }
        _ => work(),
    }
}

fn block_in_place(work: Box<dyn FnOnce() + '_>) {
    tokio::task::block_in_place(work);
}

/// Runs `work`, whose duration is proportional to `bytes`, without leaving the task. If the input
/// is large, the thread's other tasks first move to another thread.
///
/// Panics when called from within a [`tokio::task::LocalSet`] on a multi-threaded runtime.
pub fn blocking_if_large<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    if bytes <= skein_model::Cost::INLINE.work { work() } else { blocking_here(work) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::thread;

    fn runs_here(mut builder: tokio::runtime::Builder) -> bool {
        let runtime = builder.build().unwrap();
        runtime.block_on(async {
            let here = thread::current().id();
            blocking(move || thread::current().id() == here).await.unwrap()
        })
    }

    #[test]
    fn a_runtime_of_one_thread_does_it_in_place_and_one_of_many_elsewhere() {
        assert!(runs_here(tokio::runtime::Builder::new_current_thread()));
        assert!(!runs_here(tokio::runtime::Builder::new_multi_thread()));
    }

    #[test]
    fn a_panic_elsewhere_comes_back_as_an_error() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let outcome = runtime.block_on(blocking(|| panic!("on purpose")));
        assert!(outcome.unwrap_err().to_string().contains("panic"));
    }

    #[test]
    fn work_in_the_background_gives_way_and_its_caller_does_not() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let nice = || rustix::process::getpriority_process(None).unwrap();
        let before = nice();
        for (urgency, more) in [(Urgency::Soon, 5), (Urgency::Whenever, 12)] {
            let inside = runtime.block_on(in_background(urgency, nice)).unwrap();
            let expected = if cfg!(target_os = "linux") { (before + more).min(19) } else { before };
            assert_eq!((inside, nice()), (expected, before), "{urgency:?}");
            assert_eq!(
                runtime.block_on(blocking(nice)).unwrap(),
                before,
                "the pool's threads are as they were"
            );
        }
        let outcome = runtime.block_on(in_background(Urgency::Soon, || panic!("on purpose")));
        assert!(outcome.is_err());
    }
}
