//! Paused virtual machines.
//!
//! The simulator cannot stop one machine's time, so it lets all other machines and the true time
//! run several times as fast while that machine's messages are held. The machine then resumes with
//! clocks that have missed most of the pause, and serves its clients before its messages arrive.

use super::{Cure, Nemesis};
use crate::machine::Machine;
use crate::system::System;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The number of ticks that the other machines skip in each tick.
const SKIPPED_TICKS: u64 = 5;

/// A pause in progress.
#[derive(Clone, Copy)]
pub(super) struct Pause {
    victim: usize,
    left_millis: u64,
}

impl<S: System> Nemesis<S> {
    /// Pauses a leader. Returns false if that is not currently possible.
    pub(super) fn pause(&mut self, sim: &mut turmoil::Sim<'_>) -> bool {
        let Some(victim) = self.leader().filter(|_| self.pause.is_none()) else { return false };
        let left_millis = self.rng.between(1500, 4500);
        let resumes_after = left_millis + left_millis / SKIPPED_TICKS + self.rng.below(400);
        for other in (0..self.peers()).filter(|other| *other != victim) {
            sim.hold(Machine::name(victim), Machine::name(other));
            self.later(resumes_after, Cure::Release(victim, other));
        }
        // Time synchronisation corrects the wall clock some time later.
        let corrected_after = resumes_after + self.rng.below(3000);
        self.later(corrected_after, Cure::Clock(victim, (left_millis * 1000) as i64));
        self.shared.isolated.set(Some((victim, self.shared.millis())));
        self.shared.paused.update(|micros| micros + left_millis * 1000);
        self.pause = Some(Pause { victim, left_millis });
        true
    }

    /// Lets one tick's share of the pause pass.
    pub(super) fn continue_pause(&mut self) {
        let Some(Pause { victim, left_millis }) = self.pause else { return };
        let millis = left_millis.min(SKIPPED_TICKS * self.shared.plan.tick_millis);
        self.shared.now.fetch_add(millis * 1000, Ordering::Relaxed);
        self.shared.machines.borrow()[victim].clock.jump(-((millis * 1000) as i64));
        for (_, skip) in self.shared.skips.borrow_mut().iter_mut().filter(|(index, _)| **index != victim) {
            *skip += Duration::from_millis(millis);
        }
        self.pause = (millis < left_millis).then_some(Pause { victim, left_millis: left_millis - millis });
    }
}
