//! A worker pool: the idle workers of one app, and the calls and events that wait for them.

use super::{Worker, WorkerError};
use crate::rules::protocol::{STOP, ToWorker};
use bytes::Bytes;
use skein_model::locked;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout};

/// How long a built-in worker may take to abandon a call.
const STOPS_WITHIN: Duration = Duration::from_secs(1);

/// Where a worker comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WorkerKind {
    /// A child process of this peer.
    BuiltIn,
    /// A long-poll request to this peer, which handles a single call.
    External,
    /// An external worker whose long-poll request is held by another peer. The worker must be
    /// returned to that peer unless it is used immediately.
    Borrowed,
}

/// The kind of task that is waiting for a worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Waiter {
    Call,
    Event,
    Peer,
}

/// The order in which waiters get workers. Calls get a larger share, because their clients are
/// waiting.
const TURNS: [Waiter; 5] = [Waiter::Call, Waiter::Event, Waiter::Call, Waiter::Peer, Waiter::Call];

/// The requests that a handler usually makes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct UsualReads {
    /// Whether the handler reads the row identified by the call's key.
    pub(crate) reads_own_row: bool,
    /// The table for which the handler generates its first key.
    pub(crate) draws_for: Option<String>,
}

/// A worker that counts towards its pool's size until it is dropped.
struct Member {
    worker: Box<dyn Worker>,
    kind: WorkerKind,
    counts: Arc<Counts>,
}

#[derive(Default)]
struct Counts {
    /// The number of workers on this peer, whether idle or busy.
    workers: AtomicUsize,
    /// Whether the pool is full, in which case waiters need not request another worker.
    is_full: AtomicBool,
    /// Whether an external worker has polled since this flag was last reset.
    was_offered: AtomicBool,
    wanted: Notify,
}

impl Drop for Member {
    fn drop(&mut self) {
        self.counts.workers.fetch_sub(usize::from(self.kind != WorkerKind::Borrowed), Ordering::Relaxed);
        if self.kind == WorkerKind::BuiltIn {
            self.counts.wanted.notify_one();
        }
    }
}

#[derive(Default)]
struct PoolState {
    /// The idle workers, with the time at which each became idle. They are reused in LIFO order, so
    /// that surplus workers stay idle until they are stopped.
    free: Vec<(Member, Instant)>,
    waiting: [VecDeque<oneshot::Sender<Result<Lease, String>>>; 3],
    turn: usize,
}

/// A pool that contains either the workers for one version of an app's code, or an app's external
/// workers.
#[derive(Default)]
pub(crate) struct Pool {
    state: Mutex<PoolState>,
    counts: Arc<Counts>,
    usual_reads_by_handler: Mutex<BTreeMap<String, UsualReads>>,
}

impl Pool {
    pub(crate) fn usual_reads(&self, handler: &str) -> UsualReads {
        locked(&self.usual_reads_by_handler).get(handler).cloned().unwrap_or_default()
    }

    pub(crate) fn set_habit(&self, handler: &str, usual_reads: UsualReads) {
        locked(&self.usual_reads_by_handler).insert(handler.to_owned(), usual_reads);
    }

    /// Adds a new worker.
    pub(crate) fn add(self: &Arc<Pool>, worker: Box<dyn Worker>, kind: WorkerKind) {
        self.counts.workers.fetch_add(usize::from(kind != WorkerKind::Borrowed), Ordering::Relaxed);
        self.counts.was_offered.fetch_or(kind == WorkerKind::External, Ordering::Relaxed);
        self.give(Member { worker, kind, counts: self.counts.clone() });
    }

    fn give(self: &Arc<Pool>, mut member: Member) {
        let (mut state, is_borrowed) = (locked(&self.state), member.kind == WorkerKind::Borrowed);
        for _ in TURNS {
            state.turn = (state.turn + 1) % TURNS.len();
            let class = TURNS[state.turn];
            while !(is_borrowed && class == Waiter::Peer)
                && let Some(waiter) = state.waiting[class as usize].pop_front()
            {
                let Err(Ok(mut unwanted)) = waiter.send(Ok(self.lease(member))) else { return };
                let Some(back) = unwanted.member.take() else { return };
                member = back;
            }
        }
        if !is_borrowed {
            state.free.push((member, Instant::now()));
        }
    }

    fn lease(self: &Arc<Pool>, member: Member) -> Lease {
        Lease { pool: self.clone(), member: Some(member), is_in_call: false }
    }

    fn take_free(self: &Arc<Pool>, state: &mut PoolState) -> Option<Lease> {
        loop {
            let (mut member, _) = state.free.pop()?;
            if member.worker.is_usable() {
                return Some(self.lease(member));
            }
        }
    }

    /// Takes an idle worker, if there is one.
    pub(crate) fn try_take(self: &Arc<Pool>) -> Option<Lease> {
        self.take_free(&mut locked(&self.state))
    }

    /// Waits for a worker. Fails if none can be started.
    pub(crate) async fn take(self: &Arc<Pool>, class: Waiter) -> Result<Lease, String> {
        let (sender, receiver) = oneshot::channel();
        {
            let mut state = locked(&self.state);
            if let Some(lease) = self.take_free(&mut state) {
                return Ok(lease);
            }
            state.waiting[class as usize].push_back(sender);
        }
        if !self.counts.is_full.load(Ordering::Relaxed) {
            self.wake();
        }
        receiver.await.unwrap_or_else(|_| Err("the peer is stopping".to_owned()))
    }

    /// Wakes the task waiting in [`Pool::woken`].
    pub(crate) fn wake(&self) {
        self.counts.wanted.notify_one();
    }

    /// Waits until the pool may need another worker. If `is_full` is set, waits for a worker to be
    /// lost.
    pub(crate) async fn woken(&self, is_full: bool) {
        self.counts.is_full.store(is_full, Ordering::Relaxed);
        self.counts.wanted.notified().await;
    }

    /// Whether a local call or event is waiting for a worker.
    pub(crate) fn is_wanted(&self) -> bool {
        let state = locked(&self.state);
        state.waiting[..Waiter::Peer as usize].iter().flatten().any(|waiter| !waiter.is_closed())
    }

    /// Fails all waiters with an error explaining why no worker can be started.
    pub(crate) fn fail(&self, why: &str) {
        let waiting = std::mem::take(&mut locked(&self.state).waiting);
        waiting.into_iter().flatten().for_each(|waiter| drop(waiter.send(Err(why.to_owned()))));
    }

    /// The number of workers on this peer, whether idle or busy.
    pub(crate) fn workers(&self) -> usize {
        self.counts.workers.load(Ordering::Relaxed)
    }

    /// Whether an external worker has polled since this method was last called.
    pub(crate) fn take_offered(&self) -> bool {
        self.counts.was_offered.swap(false, Ordering::Relaxed)
    }

    /// Removes workers that are gone or have been idle for `free_for`, and waiters that have given
    /// up.
    pub(crate) fn tidy(&self, free_for: Duration) {
        let mut state = locked(&self.state);
        state.free.retain_mut(|(member, since)| member.worker.is_usable() && since.elapsed() < free_for);
        state.waiting.iter_mut().for_each(|waiting| waiting.retain(|waiter| !waiter.is_closed()));
    }
}

/// Exclusive use of a worker. Dropping the lease returns the worker to the pool, unless a call is
/// in progress, in which case the worker is terminated.
pub(crate) struct Lease {
    pool: Arc<Pool>,
    member: Option<Member>,
    is_in_call: bool,
}

impl Lease {
    pub(crate) fn pool(&self) -> &Arc<Pool> {
        &self.pool
    }

    /// Sends a message, and waits for the next report.
    pub(crate) async fn exchange(&mut self, message: ToWorker) -> Result<Bytes, WorkerError> {
        self.is_in_call = true;
        self.member.as_mut().ok_or(WorkerError::Gone)?.worker.exchange(message).await
    }

    /// Returns the worker to the pool after its final report.
    pub(crate) fn release(mut self) {
        self.is_in_call = false;
    }

    /// Ends the attempt of a worker that is waiting for a response.
    pub(crate) async fn dismiss(mut self) {
        // An external worker is notified when it is dropped.
        if self.member.as_ref().is_some_and(|it| it.kind == WorkerKind::BuiltIn)
            && let Ok(Ok(report)) = timeout(STOPS_WITHIN, self.exchange(ToWorker::Response(STOP))).await
            && *report == *b"{}"
        {
            self.release();
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some(mut member) = self.member.take().filter(|_| !self.is_in_call)
            && member.worker.is_usable()
        {
            self.pool.give(member);
        }
    }
}
