//! Resources shared by all engines in a process: caches, open table files, the write buffer, and a
//! few threads.
//!
//! The write buffer is a memory budget shared by all engines. When active buffers use half of it,
//! engines are checkpointed in descending order of buffered data. Writers stall when the budget is
//! exhausted or compaction lags. Threads sleep until there is work, so an idle engine costs only a
//! map entry.

use super::background;
use super::ballast::Ballast;
use super::newest::Newest;
use super::{Delete, DirGuard, EngineOptions, LsmEngine, LsmShared, lock};
use crate::engine::{EngineError, EngineStats, Keyspace};
use lsm_tree::{Cache, DescriptorTable};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// The minimum write buffer size in bytes. A smaller buffer would cause constant checkpointing.
const WRITE_BUFFER_MIN: u64 = 1 << 16;

/// The number of checkpoint threads. The time to checkpoint small buffers is dominated by syncs,
/// and syncing several stores takes only slightly longer than syncing one.
const CHECKPOINTERS: usize = 4;

/// Memory and threads for any number of engines. Clones share these resources. The threads exit
/// once all clones and engines have been dropped.
#[derive(Clone)]
pub struct EnginePool {
    threads: Arc<Threads>,
}

/// Stops the threads when dropped. The threads must therefore hold only [`Core`], never this
/// struct.
struct Threads {
    core: Arc<Core>,
    handles: Mutex<Vec<JoinHandle<()>>>,
}

/// State shared by engines and threads.
pub(super) struct Core {
    pub(super) cache: Arc<Cache>,
    ballast: Ballast,
    pub(super) files: Arc<DescriptorTable>,
    /// The row cache for [`Keyspace::Head`], shared by all engines.
    pub(super) newest: Newest,
    write_buffer: AtomicU64,
    /// The write buffer size in bytes when there is no memory pressure.
    write_buffer_full: u64,
    /// Bytes in active buffers.
    active: AtomicU64,
    /// Bytes in active and in frozen buffers.
    unflushed: AtomicU64,
    next_engine: AtomicU64,
    wanted: Mutex<Wanted>,
    /// Wakes the threads.
    work: Condvar,
    /// Wakes writers that are waiting for space, and engines that are waiting for the threads in
    /// order to close.
    progress: Condvar,
    /// Like `progress`, but for async tasks.
    progress_of_tasks: Notify,
    stopped: AtomicBool,
}

/// The main function of a thread; it returns when the pool stops.
type TaskBody = fn(&Core);

/// A pending compaction: the engine ID and the keyspace.
type Task = (u64, Keyspace);

#[derive(Default)]
struct Wanted {
    engines: BTreeMap<u64, Arc<LsmShared>>,
    /// The number of threads working on each engine.
    busy: BTreeMap<u64, usize>,
    /// Whether a writer is waiting for space.
    flush: bool,
    /// Engines that have asked for a checkpoint.
    requested: BTreeSet<u64>,
    /// Engines with a running checkpoint.
    flushing: BTreeSet<u64>,
    /// Engines whose checkpoint failed, and when to retry.
    failed: BTreeMap<u64, Instant>,
    compactions: VecDeque<Task>,
    /// Compactions that failed or have more to do, and when to queue them again.
    later: Vec<(Instant, Task)>,
    /// Increases with every flush and compaction.
    progress: u64,
}

impl Wanted {
    fn begin(&mut self, engine: u64) -> Option<Arc<LsmShared>> {
        let shared = self.engines.get(&engine)?.clone();
        *self.busy.entry(engine).or_insert(0) += 1;
        Some(shared)
    }

    fn begin_checkpoint(&mut self, engine: u64) -> Option<Arc<LsmShared>> {
        let shared = self.begin(engine)?;
        self.requested.remove(&engine);
        self.flushing.insert(engine);
        Some(shared)
    }

    fn want(&mut self, task: Task) {
        if self.engines.contains_key(&task.0) && !self.compactions.contains(&task) {
            self.compactions.push_back(task);
        }
    }

    /// Picks the next engine to checkpoint. If none is due, returns the time of the next retry, if
    /// any. `active` is the number of bytes in active buffers, `budget` is the size of the write
    /// buffer, and `full` indicates whether the whole budget is in use.
    fn next_checkpoint(
        &mut self,
        active: u64,
        budget: u64,
        full: bool,
    ) -> Result<Arc<LsmShared>, Option<Instant>> {
        let now = Instant::now();
        let due = self.failed.iter().find(|(_, when)| **when <= now).map(|(engine, _)| *engine);
        if let Some(engine) = due {
            self.failed.remove(&engine);
            if let Some(shared) = self.begin_checkpoint(engine) {
                return Ok(shared);
            }
        }
        let requested = self.requested.difference(&self.flushing).find(|it| !self.failed.contains_key(it));
        if let Some(shared) = requested.copied().and_then(|engine| self.begin_checkpoint(engine)) {
            return Ok(shared);
        }
        let active_of = |shared: &LsmShared| shared.active.load(Ordering::Acquire);
        // Sum the active bytes of the engines that are not being checkpointed, instead of
        // subtracting the other engines' bytes from `active`. When a checkpoint is just starting,
        // the engine's counter and `active` may disagree, which could cause a nearly empty engine
        // to be checkpointed unnecessarily.
        let left_alone = || -> u64 {
            let others = self.engines.iter().filter(|(engine, _)| !self.flushing.contains(engine));
            others.map(|(_, shared)| active_of(shared)).sum()
        };
        let over = budget / 2 <= active && budget / 2 <= left_alone();
        // Honour a writer's flush request only if the buffer is still full and no running
        // checkpoint is about to free space.
        if std::mem::take(&mut self.flush) && full && self.flushing.is_empty() || over {
            let waiting = self
                .engines
                .iter()
                .filter(|(engine, _)| !self.failed.contains_key(engine) && !self.flushing.contains(engine));
            let fattest = waiting.max_by_key(|(_, shared)| active_of(shared));
            if let Some(engine) =
                fattest.filter(|(_, shared)| 0 < active_of(shared)).map(|(engine, _)| *engine)
                && let Some(shared) = self.begin_checkpoint(engine)
            {
                return Ok(shared);
            }
        }
        Err(self.failed.values().min().copied())
    }

    /// Picks the next compaction among the keyspaces for which `of_these` is true. If none is due,
    /// returns the time of the next retry, if any.
    fn next_compaction(
        &mut self,
        of_these: impl Fn(Keyspace) -> bool,
    ) -> Result<(Arc<LsmShared>, Task), Option<Instant>> {
        let now = Instant::now();
        while let Some(due) = self.later.iter().position(|(when, _)| *when <= now) {
            let (_, task) = self.later.swap_remove(due);
            self.want(task);
        }
        while let Some(at) = self.compactions.iter().position(|(_, keyspace)| of_these(*keyspace))
            && let Some(task) = self.compactions.remove(at)
        {
            if let Some(shared) = self.begin(task.0) {
                return Ok((shared, task));
            }
        }
        Err(self.later.iter().map(|(when, _)| *when).min())
    }
}

impl EnginePool {
    /// Creates a pool and starts its threads.
    ///
    /// # Errors
    ///
    /// [`EngineError::Io`] when a thread cannot be started.
    pub fn new(options: EngineOptions) -> Result<EnginePool, EngineError> {
        let core = Arc::new(Core {
            cache: Arc::new(Cache::with_capacity_bytes(options.cache_bytes / 4 * 3)),
            ballast: Ballast::default(),
            files: Arc::new(DescriptorTable::new(options.open_files_max.max(16))),
            newest: Newest::with_bytes(options.cache_bytes / 4),
            write_buffer: AtomicU64::new(options.write_buffer_bytes.max(WRITE_BUFFER_MIN)),
            write_buffer_full: options.write_buffer_bytes.max(WRITE_BUFFER_MIN),
            active: AtomicU64::new(0),
            unflushed: AtomicU64::new(0),
            next_engine: AtomicU64::new(0),
            wanted: Mutex::default(),
            work: Condvar::new(),
            progress: Condvar::new(),
            progress_of_tasks: Notify::new(),
            stopped: AtomicBool::new(false),
        });
        // Create the guard first, so that it stops the running threads if a later thread fails to
        // start.
        let threads = Threads { core: core.clone(), handles: Mutex::default() };
        let mut bodies: Vec<(String, TaskBody)> = Vec::new();
        bodies.extend(
            (0..CHECKPOINTERS).map(|n| (format!("skein-flush-{n}"), background::checkpoints as TaskBody)),
        );
        for n in 0..options.compaction_threads {
            bodies.push((format!("skein-lsm-{n}"), background::compactions));
            bodies.push((format!("skein-past-{n}"), background::compactions_of_history));
        }
        for (name, body) in bodies {
            let core = core.clone();
            let thread = std::thread::Builder::new().name(name).spawn(move || body(&core));
            let thread = thread.map_err(|e| EngineError::io("start a background thread", e))?;
            lock(&threads.handles).push(thread);
        }
        Ok(EnginePool { threads: Arc::new(threads) })
    }

    /// Opens the store in `dir`, or creates one if there is none; see [`LsmEngine::open`].
    pub fn open(&self, dir: &Path) -> Result<LsmEngine, EngineError> {
        self.enlist(LsmShared::open(self.core().clone(), DirGuard::keeping(dir))?)
    }

    /// Like [`EnginePool::open`]. After [`StoreRef::delete_when_unused`], `delete` is called as
    /// soon as the store is no longer in use.
    pub(crate) fn open_deletable(&self, dir: &Path, delete: Delete) -> Result<LsmEngine, EngineError> {
        self.enlist(LsmShared::open(self.core().clone(), DirGuard::deleting(dir, delete))?)
    }

    fn enlist(&self, shared: Arc<LsmShared>) -> Result<LsmEngine, EngineError> {
        self.core().enlist(&shared);
        Ok(LsmEngine { shared, pool: self.clone() })
    }

    /// Changes the memory limits; see [`Drives::set_memory`](crate::drives::Drives::set_memory).
    pub fn set_memory(&self, cache_bytes: u64, write_buffer_bytes: u64) {
        let core = self.core();
        // Shrink the block cache before the row cache, because a write that misses the row cache
        // must search the SSTables for the previous version.
        let newest = core.newest.full().min(cache_bytes / 8 * 7);
        core.ballast.leave(&core.cache, cache_bytes - newest);
        core.newest.set_bytes_max(newest);
        core.write_buffer.store(write_buffer_bytes.max(WRITE_BUFFER_MIN), Ordering::Relaxed);
        core.wake();
    }

    /// Returns statistics summed across all open engines, and updates the metrics.
    pub fn stats(&self) -> EngineStats {
        let core = self.core();
        let engines: Vec<Arc<LsmShared>> = lock(&core.wanted).engines.values().cloned().collect();
        let mut sum = core.stats();
        for shared in engines {
            sum.add_store(&shared.stats());
        }
        background::publish(&sum);
        sum
    }

    /// Ends background work on the engines that are open now, even though they still have handles.
    /// Blocks until no thread of the pool is working on them.
    pub(crate) fn quiesce(&self) {
        let core = self.core();
        let engines: Vec<_> = lock(&core.wanted).engines.values().cloned().collect();
        engines.iter().for_each(|shared| core.close(lock(&core.wanted), shared));
    }

    pub(super) fn core(&self) -> &Arc<Core> {
        &self.threads.core
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.core.stop();
        for thread in lock(&self.handles).drain(..) {
            if thread.join().is_err() {
                tracing::error!("a background thread of the store has panicked");
            }
        }
    }
}

/// A weak reference to an open engine.
#[derive(Clone, Default)]
pub(crate) struct StoreRef(Weak<LsmShared>);

impl StoreRef {
    pub(super) fn to(shared: &Arc<LsmShared>) -> StoreRef {
        StoreRef(Arc::downgrade(shared))
    }

    /// Returns a new handle to the engine if it is still in use, even if only by a view. All its
    /// data is durable on return.
    pub(crate) fn handle(&self, pool: &EnginePool) -> Result<Option<LsmEngine>, EngineError> {
        let Some(shared) = self.0.upgrade() else { return Ok(None) };
        let was_closed = pool.core().enlist(&shared);
        let engine = LsmEngine { shared, pool: pool.clone() };
        if was_closed {
            // Checkpoint the engine, because callers assume that all data in a newly opened store
            // is durable.
            engine.shared.run_checkpoint()?;
        }
        Ok(Some(engine))
    }

    /// Schedules the engine's directory for deletion once the engine is no longer in use. Returns
    /// false, and changes nothing, if the engine is already unused.
    pub(crate) fn delete_when_unused(&self) -> bool {
        self.0.upgrade().map(|shared| shared.dir_guard.set_discarded(true)).is_some()
    }

    /// Cancels [`StoreRef::delete_when_unused`]. Returns false if it is too late, because the
    /// engine is already unused.
    pub(crate) fn keep(&self) -> bool {
        self.0.upgrade().map(|shared| shared.dir_guard.set_discarded(false)).is_some()
    }
}

impl Core {
    /// Allocates an engine ID that is unique within this pool and never reused.
    pub(super) fn number_engine(&self) -> u64 {
        self.next_engine.fetch_add(1, Ordering::Relaxed)
    }

    /// Registers a handle to an engine, and returns whether it is the first. The first handle
    /// enables background work for the engine.
    fn enlist(&self, shared: &Arc<LsmShared>) -> bool {
        let first = {
            let mut wanted = lock(&self.wanted);
            let first = shared.handles.fetch_add(1, Ordering::AcqRel) == 0;
            if first {
                shared.closed.store(false, Ordering::Release);
                wanted.engines.insert(shared.number, shared.clone());
            }
            first
        };
        if first {
            shared.note_runs();
            // Schedule compactions, in case the store was closed before they had finished.
            self.request_compaction(shared);
        }
        first
    }

    /// Unregisters a handle. If it was the last handle, waits for background work on the engine to
    /// finish.
    pub(super) fn retire(&self, shared: &LsmShared) {
        let wanted = lock(&self.wanted);
        if shared.handles.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.close(wanted, shared);
        }
    }

    /// Cancels the engine's pending background work, and waits for any that is running.
    fn close(&self, mut wanted: std::sync::MutexGuard<'_, Wanted>, shared: &LsmShared) {
        shared.closed.store(true, Ordering::Release);
        wanted.engines.remove(&shared.number);
        wanted.failed.remove(&shared.number);
        wanted.requested.remove(&shared.number);
        wanted.compactions.retain(|(engine, _)| *engine != shared.number);
        wanted.later.retain(|(_, (engine, _))| *engine != shared.number);
        let gone = self.progress.wait_while(wanted, |wanted| {
            wanted.busy.contains_key(&shared.number) && shared.closed.load(Ordering::Acquire)
        });
        drop(gone.unwrap_or_else(PoisonError::into_inner));
    }

    pub(super) fn write_buffer(&self) -> u64 {
        self.write_buffer.load(Ordering::Relaxed)
    }

    pub(super) fn write_buffer_full(&self) -> u64 {
        self.write_buffer_full
    }

    pub(super) fn unflushed(&self) -> u64 {
        self.unflushed.load(Ordering::Acquire)
    }

    /// Accounts for `bytes` written to an active buffer.
    pub(super) fn written(&self, bytes: u64) {
        self.unflushed.fetch_add(bytes, Ordering::AcqRel);
        let active = self.active.fetch_add(bytes, Ordering::AcqRel) + bytes;
        // A checkpoint starts when the buffer is half full, so that writes can fill one half while
        // the other is flushed. Only the write that crosses the threshold needs to wake the
        // threads, because they recheck after each checkpoint.
        let half = self.write_buffer() / 2;
        if half <= active && active - bytes < half {
            self.wake();
        }
    }

    /// Accounts for active buffers that have been frozen.
    pub(super) fn sealed(&self, bytes: u64) {
        self.active.fetch_sub(bytes, Ordering::AcqRel);
    }

    /// Accounts for frozen buffers that could not be flushed, by counting them as active again.
    pub(super) fn unsealed(&self, bytes: u64) {
        self.active.fetch_add(bytes, Ordering::AcqRel);
        self.wake();
    }

    /// Accounts for frozen buffers that have been flushed.
    pub(super) fn flushed(&self, bytes: u64) {
        self.unflushed.fetch_sub(bytes, Ordering::AcqRel);
    }

    /// Returns a dropped engine's buffer memory to the budget.
    pub(super) fn forget(&self, active: u64, unflushed: u64) {
        self.active.fetch_sub(active, Ordering::AcqRel);
        self.unflushed.fetch_sub(unflushed, Ordering::AcqRel);
    }

    /// Wakes the threads. Takes the lock to avoid a lost wakeup.
    fn wake(&self) {
        let _wanted = lock(&self.wanted);
        self.work.notify_all();
    }

    /// Requests a checkpoint on behalf of a writer that is waiting for space.
    pub(super) fn request_flush(&self) {
        lock(&self.wanted).flush = true;
        self.work.notify_all();
    }

    /// Requests a checkpoint of an open engine.
    pub(super) fn request_checkpoint(&self, engine: u64) {
        lock(&self.wanted).requested.insert(engine);
        self.work.notify_all();
    }

    pub(super) fn request_compaction(&self, shared: &LsmShared) {
        let has_tables = |keyspace: &Keyspace| 0 < shared.images[keyspace.slot()].sizes().tables;
        let mut wanted = lock(&self.wanted);
        for keyspace in Keyspace::ALL.into_iter().filter(has_tables) {
            wanted.want((shared.number, keyspace));
        }
        self.work.notify_all();
    }

    pub(super) fn progress(&self) {
        lock(&self.wanted).progress += 1;
        self.report_progress();
    }

    fn report_progress(&self) {
        self.progress.notify_all();
        self.progress_of_tasks.notify_waiters();
    }

    /// Completes when a flush or compaction ends after this call.
    pub(super) fn progressed(&self) -> Notified<'_> {
        self.progress_of_tasks.notified()
    }

    pub(super) fn wait_for_progress(&self, at_most: Duration) {
        let wanted = lock(&self.wanted);
        let seen = wanted.progress;
        let waited = self.progress.wait_timeout_while(wanted, at_most, |wanted| wanted.progress == seen);
        drop(waited.unwrap_or_else(PoisonError::into_inner));
    }

    /// The highest number of runs in any engine, as counted by [`LsmShared::note_runs`].
    pub(super) fn most_runs(&self) -> u64 {
        let wanted = lock(&self.wanted);
        wanted.engines.values().map(|shared| shared.l0_runs.load(Ordering::Relaxed)).max().unwrap_or(0)
    }

    /// Whether any engine's most recent checkpoint failed.
    pub(super) fn is_troubled(&self) -> bool {
        lock(&self.wanted).engines.values().any(|shared| lock(&shared.trouble).is_some())
    }

    fn stop(&self) {
        let _wanted = lock(&self.wanted);
        self.stopped.store(true, Ordering::Release);
        self.work.notify_all();
        self.progress.notify_all();
    }

    /// Waits until `pick` finds work; `None` when the pool stops. The thread passes the engine to
    /// [`Core::finish`] when the work is done.
    fn next<T>(&self, mut pick: impl FnMut(&mut Wanted) -> Result<T, Option<Instant>>) -> Option<T> {
        let mut wanted = lock(&self.wanted);
        loop {
            if self.stopped.load(Ordering::Acquire) {
                return None;
            }
            wanted = match pick(&mut wanted) {
                Ok(found) => return Some(found),
                Err(None) => self.work.wait(wanted).unwrap_or_else(PoisonError::into_inner),
                Err(Some(until)) => {
                    let wait = until.saturating_duration_since(Instant::now());
                    self.work.wait_timeout(wanted, wait).unwrap_or_else(PoisonError::into_inner).0
                }
            };
        }
    }

    pub(super) fn next_checkpoint(&self) -> Option<Arc<LsmShared>> {
        self.next(|wanted| {
            let budget = self.write_buffer();
            wanted.next_checkpoint(self.active.load(Ordering::Acquire), budget, budget <= self.unflushed())
        })
    }

    pub(super) fn next_compaction(
        &self,
        of_these: impl Fn(Keyspace) -> bool,
    ) -> Option<(Arc<LsmShared>, Keyspace)> {
        let next = self.next(|wanted| wanted.next_compaction(&of_these));
        next.map(|(shared, (_, keyspace))| (shared, keyspace))
    }

    /// Call when a thread is done with an engine. `change` updates the queue.
    fn finish(&self, shared: Arc<LsmShared>, change: impl FnOnce(&mut Wanted)) {
        let number = shared.number;
        // Drop the reference before reporting completion. It may be the last reference, and a
        // closing engine waits until no pool thread holds a reference.
        drop(shared);
        let mut wanted = lock(&self.wanted);
        if let Some(busy) = wanted.busy.get_mut(&number) {
            *busy -= 1;
            if *busy == 0 {
                wanted.busy.remove(&number);
            }
        }
        change(&mut wanted);
        wanted.progress += 1;
        self.report_progress();
    }

    /// Records the end of a checkpoint. If the checkpoint failed, `retry` is the delay before the
    /// next attempt.
    pub(super) fn finish_checkpoint(&self, shared: Arc<LsmShared>, retry: Option<Duration>) {
        let number = shared.number;
        self.finish(shared, |wanted| {
            wanted.flushing.remove(&number);
            if let Some(retry) = retry.filter(|_| wanted.engines.contains_key(&number)) {
                wanted.failed.insert(number, Instant::now() + retry);
            }
        });
        // Wake the threads, because the buffers may have filled up in the meantime or a retry may
        // be due.
        self.wake();
    }

    /// Like [`Core::finish_checkpoint`], for a compaction.
    pub(super) fn finish_compaction(
        &self,
        shared: Arc<LsmShared>,
        keyspace: Keyspace,
        retry: Option<Duration>,
    ) {
        let number = shared.number;
        self.finish(shared, |wanted| {
            if let Some(retry) = retry.filter(|_| wanted.engines.contains_key(&number)) {
                wanted.later.push((Instant::now() + retry, (number, keyspace)));
            }
        });
    }

    /// Statistics for the shared resources.
    pub(super) fn stats(&self) -> EngineStats {
        EngineStats {
            cache_bytes: self.cache.size().saturating_sub(self.ballast.bytes(&self.cache))
                + self.newest.bytes(),
            cache_bytes_max: self.cache.capacity().saturating_sub(self.ballast.bytes(&self.cache))
                + self.newest.bytes_max(),
            write_buffer_bytes: self.write_buffer(),
            ..EngineStats::default()
        }
    }
}
