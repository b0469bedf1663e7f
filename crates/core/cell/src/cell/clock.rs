//! What the cell time means for credentials, and how an operator steps it.

use crate::cell::{Admin, Cell};
use skein_model::TxClock;

impl Cell {
    /// The time against which the expiry of credentials is checked. While the wall clock and the
    /// cell time disagree and either may be right, it is the later of the two.
    pub fn credential_time(&self) -> TxClock {
        let (now, clocks) = (self.now(), &self.peer.clocks);
        if clocks.is_outvoted() { now } else { now.max(TxClock(clocks.shown())) }
    }
}

impl Admin {
    /// How far this machine's wall clock is ahead of the cell time, in microseconds.
    pub fn clock_offset_micros(&self) -> i64 {
        self.peer.clocks.offset()
    }

    /// Steps the cell time on this peer. The step lasts only if a majority of the peers takes it
    /// within a few seconds.
    pub fn accept_time(&self, now: TxClock) {
        self.peer.clocks.accept(now);
    }
}
