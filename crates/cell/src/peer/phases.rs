//! Where the time of a request goes.
//!
//! A request notes when it enters another phase. The usual paths pass on a time that they have read
//! anyway, so a fast request costs no further clock reading, lock or allocation.

use std::cell::Cell;
use std::time::Duration;
use tokio::time::Instant;

/// What a request waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestPhase {
    /// Its body, and the check of its user.
    Receive,
    /// A newer catalog.
    Catalog,
    /// A replica on this peer: its queue, locks, disk and majority.
    Replica,
    /// The answer of another peer.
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
    pub fn enter(self, now: Instant) {
        let _ = TIMES.try_with(|times| times.set(times.get().entered(self, now)));
    }

    /// Whether the request of this task is in this phase.
    pub(crate) fn is_current(self) -> bool {
        TIMES.try_with(|times| times.get().current == self).unwrap_or(false)
    }
}

tokio::task_local! {
    static TIMES: Cell<PhaseTimes>;
}

/// The time that a request has spent in each phase.
#[derive(Debug, Clone, Copy)]
pub struct PhaseTimes {
    current: RequestPhase,
    since: Instant,
    micros: [u32; RequestPhase::ALL.len()],
}

impl PhaseTimes {
    /// Runs a request that began at `started`, and returns its phases with its result.
    pub fn measure<F: Future>(started: Instant, request: F) -> impl Future<Output = (F::Output, PhaseTimes)> {
        let times = PhaseTimes { current: RequestPhase::Receive, since: started, micros: Default::default() };
        TIMES.scope(Cell::new(times), async move { (request.await, TIMES.with(Cell::get)) })
    }

    fn entered(mut self, phase: RequestPhase, now: Instant) -> PhaseTimes {
        let spent = u32::try_from(now.saturating_duration_since(self.since).as_micros()).unwrap_or(u32::MAX);
        let micros = &mut self.micros[self.current as usize];
        *micros = micros.saturating_add(spent);
        self.since = self.since.max(now);
        if self.current != RequestPhase::Transaction {
            self.current = phase;
        }
        self
    }

    /// The phases that took any time, for a request that ended at `end`.
    pub fn until(self, end: Instant) -> impl Iterator<Item = (RequestPhase, Duration)> {
        let phases = RequestPhase::ALL.into_iter().zip(self.entered(self.current, end).micros);
        phases.filter(|(_, micros)| *micros != 0).map(|(phase, it)| (phase, Duration::from_micros(it.into())))
    }
}
