//! The latency breakdown of a request, by phase.
//!
//! A request notes when it enters another phase. The usual paths pass on a time that they have read
//! anyway, so a fast request costs no further clock reading, lock or allocation.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;
use tokio::time::Instant;

/// What a request waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestPhase {
    /// The request body, and the check of its user.
    Receive,
    /// A newer catalog.
    Catalog,
    /// A replica on this peer: its queue, locks, disk and majority.
    Replica,
    /// The response of another peer.
    Forward,
    /// A leader, after an attempt has failed.
    FindLeader,
    /// Rows that move to another cohort.
    Moving,
    /// The two-phase commit of several cohorts. This phase lasts until the request ends.
    Transaction,
}

impl RequestPhase {
    /// All phases. `ALL[phase as usize]` is the phase.
    pub const ALL: [RequestPhase; 7] = [
        RequestPhase::Receive,
        RequestPhase::Catalog,
        RequestPhase::Replica,
        RequestPhase::Forward,
        RequestPhase::FindLeader,
        RequestPhase::Moving,
        RequestPhase::Transaction,
    ];

    /// Notes that the request of this task enters the phase. Does nothing outside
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

    /// Whether the request of this task is in this phase.
    pub(crate) fn is_current(self) -> bool {
        CURRENT.get() == Some(self)
    }
}

/// Microseconds spent in each phase except `Receive`, which is the remainder, so a fast request
/// computes nothing.
type Spent = [u32; RequestPhase::ALL.len()];

// The phases of the request that this thread is polling. A task-local value of Tokio took more than
// twice as long, which was 1 % of a read.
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
    /// `None` before the request runs.
    current: Option<RequestPhase>,
    since: Option<Instant>,
    spent: Spent,
}

impl PhaseTimes {
    /// Runs a request, and notes its phases.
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
