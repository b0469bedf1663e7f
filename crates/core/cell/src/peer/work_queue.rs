//! Admission control with an adaptive concurrency limit and round-robin queueing.
//!
//! A heavy request waits here, holding only its body, until little enough work is running. Its
//! *weight* is the memory that it will use, which also predicts its CPU time. The total weight has
//! a fixed maximum, which bounds memory, and a lower limit that follows latency: by Little's law,
//! `running / latency` is the throughput, so `running * target / latency` finishes within the
//! target. An admitted request therefore has time to finish on a machine of any speed. A request
//! that would wait too long is rejected before it has had any effect.

use skein_cohort::RequestError;
use skein_model::locked;
use skein_model::memory::{MemoryBudget, Permit};
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

/// The initial and the lowest limit, in bytes. Latency that the load does not cause, such as that
/// of an election, must not make all requests run one at a time.
const LIMIT_MIN: usize = 4 << 20;

/// A queue for heavy requests. Clones refer to the same queue.
#[derive(Clone)]
pub struct WorkQueue(Arc<Mutex<QueueState>>);

struct QueueState {
    /// The memory that the queue shares with the rest of the process.
    memory: MemoryBudget,
    weight_max: usize,
    target: Duration,
    limit: usize,
    /// The total weight of the admitted requests.
    running: usize,
    /// The latency of the request that finished last.
    latency: Duration,
    /// The clients that have waiting requests. The first is served next.
    lanes: VecDeque<Lane>,
}

/// The waiting requests of one share of the memory budget, oldest first.
struct Lane {
    share: MemoryBudget,
    waiters: VecDeque<Waiter>,
}

struct Waiter {
    weight: usize,
    since: Instant,
    admit: oneshot::Sender<Slot>,
}

impl WorkQueue {
    /// Requests up to this weight do not wait, so that they stay fast beside heavy ones.
    pub const LIGHT_BYTES_MAX: usize = 64 << 10;

    /// Creates a queue for requests that time out after `request_timeout`. Together, they may weigh
    /// `weight_max` bytes. A request that weighs more runs alone.
    pub fn new(memory: &MemoryBudget, weight_max: usize, request_timeout: Duration) -> WorkQueue {
        WorkQueue(Arc::new(Mutex::new(QueueState {
            memory: memory.clone(),
            weight_max,
            target: request_timeout / 5,
            limit: LIMIT_MIN,
            running: 0,
            latency: Duration::ZERO,
            lanes: VecDeque::new(),
        })))
    }

    /// Waits until a request of `weight` bytes may run. `share` is the client's memory budget, from
    /// which a light request's weight is reserved instead.
    ///
    /// # Errors
    ///
    /// [`RequestError::Overloaded`] after `patience`, or at once if the client's earlier requests
    /// have waited for half of that time or hold most of the memory.
    pub async fn admit(
        &self,
        weight: usize,
        share: &MemoryBudget,
        patience: Duration,
    ) -> Result<Turn, RequestError> {
        let no_memory =
            || RequestError::overloaded("active requests have exhausted the memory budget".into());
        let too_long = |waited: Duration| {
            RequestError::overloaded(format!("large requests have been waiting for {waited:.1?} to start"))
        };
        if weight <= Self::LIGHT_BYTES_MAX {
            let memory = share.try_reserve(weight).ok_or_else(no_memory)?;
            return Ok(Turn { slot: None, _memory: Some(memory) });
        }
        let (admit, admitted) = oneshot::channel();
        {
            let mut state = locked(&self.0);
            let waiter = Waiter { weight, since: Instant::now(), admit };
            match state.lanes.iter_mut().find(|lane| lane.share.is_same_share(share)) {
                Some(lane) => {
                    if let Some(oldest) = lane.oldest() {
                        let waited = oldest.since.elapsed();
                        if patience / 2 < waited {
                            return Err(too_long(waited));
                        }
                        // The bodies of waiting requests must leave memory for light requests.
                        if share.limit() / 8 * 5 < share.used() {
                            return Err(no_memory());
                        }
                    }
                    lane.waiters.push_back(waiter);
                }
                None => state.lanes.push_back(Lane { share: share.clone(), waiters: [waiter].into() }),
            }
        }
        self.admit_waiters();
        match timeout(patience, admitted).await {
            Ok(Ok(slot)) => Ok(Turn { slot: Some(slot), _memory: None }),
            _ => Err(too_long(patience)),
        }
    }

    fn admit_waiters(&self) {
        loop {
            let mut state = locked(&self.0);
            let Some(Waiter { weight, admit, .. }) = state.take_next() else { return };
            state.running += weight;
            state.memory.note_surge();
            let slot = Slot { queue: self.clone(), weight, running: state.running, since: Instant::now() };
            // Unlock first: if the waiter has just left, dropping its slot locks the queue.
            drop(state);
            let _ = admit.send(slot);
        }
    }
}

impl Lane {
    /// The oldest request that is still waiting.
    fn oldest(&mut self) -> Option<&Waiter> {
        while self.waiters.pop_front_if(|waiter| waiter.admit.is_closed()).is_some() {}
        self.waiters.front()
    }
}

impl QueueState {
    /// Removes the next waiter, if it may run now.
    fn take_next(&mut self) -> Option<Waiter> {
        while self.lanes.pop_front_if(|lane| lane.oldest().is_none()).is_some() {}
        let weight = self.lanes.front()?.waiters.front()?.weight;
        let limit = if self.memory.is_scarce() { LIMIT_MIN } else { self.limit };
        // The last request may exceed the limit, because the latency of one request does not show
        // how many could run in parallel.
        if self.running != 0 && (limit <= self.running || self.weight_max < self.running + weight) {
            return None;
        }
        self.lanes.rotate_left(1);
        self.lanes.back_mut()?.waiters.pop_front()
    }

    /// Adjusts the limit to a request that took `latency`. It was admitted as the last of `running`
    /// bytes.
    fn adapt(&mut self, running: usize, latency: Duration) {
        let sustainable = |running: usize| (running as f64 * self.target.div_duration_f64(latency)) as usize;
        self.limit = match self.target < latency {
            // Requests that were admitted later may have caused the delay.
            true => self.limit.min(sustainable(running.max(self.running))).max(LIMIT_MIN),
            // As in TCP slow start, trust at most twice the load that has been tried.
            false => self.limit.max(sustainable(running).min(2 * running)),
        };
        self.latency = latency;
    }
}

/// The weight of an admitted request. Dropping it admits other requests.
struct Slot {
    queue: WorkQueue,
    weight: usize,
    /// The total weight just after the admission.
    running: usize,
    since: Instant,
}

impl Drop for Slot {
    fn drop(&mut self) {
        locked(&self.queue.0).running -= self.weight;
        self.queue.admit_waiters();
    }
}

/// The permission to run one request.
#[must_use = "the request counts as running until `finish` is called"]
pub struct Turn {
    slot: Option<Slot>,
    _memory: Option<Permit>,
}

impl Turn {
    /// Reports that the request has ended, whatever its result.
    pub fn finish(mut self) {
        if let Some(slot) = self.slot.take() {
            locked(&slot.queue.0).adapt(slot.running, slot.since.elapsed());
        }
    }
}

impl Drop for Turn {
    /// A transaction continues after its client has left, so an abandoned request counts as running
    /// for as long as it would probably have taken.
    fn drop(&mut self) {
        if let Some(slot) = self.slot.take()
            && let Ok(runtime) = Handle::try_current()
        {
            let until = slot.since + locked(&slot.queue.0).latency;
            runtime.spawn(async move {
                tokio::time::sleep_until(until).await;
                drop(slot);
            });
        }
    }
}

#[cfg(test)]
mod tests;
