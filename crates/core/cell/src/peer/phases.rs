//! The latency breakdown of a request, by phase.
//!
//! A request records each phase transition. The common paths reuse a time that they have already
//! read, so a fast request incurs no extra clock reads, locks or allocations.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;
use tokio::time::Instant;

/// What a request is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestPhase {
    /// Receiving the request body and authorising the user.
    Receive,
    /// Waiting for a newer catalog.
    Catalog,
    /// Waiting for a local replica, including its queue, locks, disk and quorum.
    Replica,
    /// Waiting for another peer's response.
    Forward,
    /// Looking for the leader after a failed attempt.
    FindLeader,
    /// Waiting for rows that are moving to another cohort.
    Moving,
    /// Running a two-phase commit across cohorts. This phase lasts until the request ends.
    Transaction,
}

impl RequestPhase {
    /// All phases, indexed by `phase as usize`.
    pub const ALL: [RequestPhase; 7] = [
        RequestPhase::Receive,
        RequestPhase::Catalog,
        RequestPhase::Replica,
        RequestPhase::Forward,
        RequestPhase::FindLeader,
        RequestPhase::Moving,
        RequestPhase::Transaction,
    ];

    /// Records that the current task's request has entered this phase. Does nothing outside
    /// [`PhaseTimes::measure`].
    #[inline]
    pub fn enter(self, now: Instant) {
        let Some(current) = CURRENT.get() else { return };
        if current != RequestPhase::Receive {
            SPENT.set(with_spent(SPENT.get(), current, SINCE.get(), now));
        }
        SINCE.set(Some(now));
        if current != RequestPhase::Transaction {
            CURRENT.set(Some(self));
        }
    }

    /// Whether the current task's request is in this phase.
    pub(crate) fn is_current(self) -> bool {
        CURRENT.get() == Some(self)
    }
}

/// The microseconds spent in each phase. `Receive` is not tracked but derived from the total, which
/// avoids any computation for fast requests.
type Spent = [u32; RequestPhase::ALL.len()];

// The phases of the request that this thread is polling. This is a thread-local because a Tokio
// task-local took more than twice as long, which amounted to 1% of the cost of a read.
thread_local! {
    static CURRENT: Cell<Option<RequestPhase>> = const { Cell::new(None) };
    static SINCE: Cell<Option<Instant>> = const { Cell::new(None) };
    static SPENT: Cell<Spent> = const { Cell::new([0; RequestPhase::ALL.len()]) };
}

fn with_spent(mut spent: Spent, phase: RequestPhase, since: Option<Instant>, now: Instant) -> Spent {
    let micros = now.saturating_duration_since(since.unwrap_or(now)).as_micros();
    spent[phase as usize] = spent[phase as usize].saturating_add(u32::try_from(micros).unwrap_or(u32::MAX));
    spent
}

/// The time that a request has spent in each phase.
#[derive(Debug, Default)]
pub struct PhaseTimes {
    /// The current phase, or `None` if the request has not started.
    current: Option<RequestPhase>,
    since: Option<Instant>,
    spent: Spent,
}

impl PhaseTimes {
    /// Runs a request and records its phases.
    pub fn measure<F: Future>(&mut self, mut request: Pin<&mut F>) -> impl Future<Output = F::Output> {
        poll_fn(move |cx| {
            CURRENT.set(self.current.or(Some(RequestPhase::Receive)));
            SINCE.set(self.since);
            SPENT.set(self.spent);
            let polled = request.as_mut().poll(cx);
            (self.current, self.since, self.spent) = (CURRENT.take(), SINCE.get(), SPENT.get());
            polled
        })
    }

    /// The phases with a non-zero duration, for a request that began at `started` and lasted
    /// `took`.
    pub fn finish(self, started: Instant, took: Duration) -> Vec<(RequestPhase, Duration)> {
        let current = self.current.unwrap_or(RequestPhase::Receive);
        let spent = with_spent(self.spent, current, self.since, started + took);
        let [_, others @ ..] = spent.map(|micros| Duration::from_micros(micros.into()));
        let times = [took.saturating_sub(others.iter().sum())].into_iter().chain(others);
        RequestPhase::ALL.into_iter().zip(times).filter(|(_, time)| !time.is_zero()).collect()
    }
}
