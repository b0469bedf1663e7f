//! Work that is repeated until the peer stops.

use crate::peer::state::PeerState;
use crate::peer::stopping::stopped;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior};

/// Returns the peer's state at once and then at regular intervals. A late round is followed by a
/// full interval.
pub(crate) struct Periodic {
    cell: Weak<PeerState>,
    tick: Interval,
    stopping: watch::Receiver<bool>,
}

impl Periodic {
    pub(crate) fn new(cell: Weak<PeerState>, period: Duration, stopping: watch::Receiver<bool>) -> Periodic {
        let mut tick = tokio::time::interval(period);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Periodic { cell, tick, stopping }
    }

    /// Waits for the next round. `None` when the peer has stopped.
    pub(crate) async fn next(&mut self) -> Option<Arc<PeerState>> {
        tokio::select! {
            biased;
            () = stopped(&mut self.stopping) => None,
            _ = self.tick.tick() => self.cell.upgrade(),
        }
    }

    /// Runs a part of a round. `None` if the peer stops first.
    pub(crate) async fn unless_stopped<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = stopped(&mut self.stopping) => None,
            done = work => Some(done),
        }
    }

    /// Whether the present round should end early.
    pub(crate) fn stopping(&self) -> bool {
        *self.stopping.borrow()
    }
}
