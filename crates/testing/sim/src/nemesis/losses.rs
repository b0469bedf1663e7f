//! Injection of disk loss and corruption: the faults in which a machine loses data that it has
//! acknowledged.

use super::{Amnesia, CALM_MILLIS, Cure, KNOWN_MILLIS, Nemesis, OLD_MILLIS};
use crate::system::System;
use skein_model::failpoint;

impl<S: System> Nemesis<S> {
    /// Whether a machine may lose its disk. Other copies must be known to exist, and data that
    /// was lost earlier must have been restored.
    pub(super) fn may_lose(&self, victim: usize) -> bool {
        let atlas = self.shared.atlas.borrow().clone();
        let host = self.shared.machines.borrow()[victim].host;
        let copies = atlas.cohorts.iter().all(|c| !c.origin().contains(&host) || 3 <= c.origin().len())
            && 3 <= self.shared.catalog_copies.get();
        let calm = !atlas.is_empty() && atlas.is_settled() && self.down.is_empty();
        let is_restored = self.shared.rebuilding.borrow().is_empty();
        calm && copies && is_restored && self.wiped.is_none() && self.rotten.is_none()
    }

    /// Makes a machine lose acknowledged data, if such a fault is planned and no other fault is
    /// active. Returns `true` while waiting for a fault-free period, during which the caller must
    /// not inject new faults.
    pub(super) fn forget_something(&mut self, sim: &mut turmoil::Sim<'_>) -> bool {
        let now = self.shared.millis();
        let Some(Amnesia { fault, victim, until, copy, .. }) = &self.amnesia else { return false };
        let (fault, victim) = (*fault, *victim);
        if copy.as_ref().is_some_and(|(at, _)| now < at + OLD_MILLIS) {
            // Other faults may happen until the copy is old enough.
            return false;
        }
        if *until < now {
            self.amnesia = None;
            return false;
        }
        let is_calm = self.cures.is_empty() && self.doomed.is_none() && self.may_lose(victim);
        let Some(amnesia) = &mut self.amnesia else { return false };
        amnesia.calm_since = is_calm.then(|| amnesia.calm_since.unwrap_or(now));
        if amnesia.calm_since.is_none_or(|since| now < since + CALM_MILLIS) {
            return true;
        }
        failpoint::set(None);
        let copy = self.amnesia.take().and_then(|it| it.copy);
        self.stop(sim, victim, false);
        let dies = self.shared.plan.has_several_drives() && !self.rng.one_in(4);
        let recovered = dies.then(|| crate::drives::recovered(&self.shared.machines.borrow()[victim].drives));
        let recovered = recovered.flatten().inspect(|_| self.shared.count("data directories recovered"));
        let torn = match recovered.or(copy.map(|(_, drives)| drives)) {
            Some(drives) => {
                // Clear the disk-full fault, which may have been active when the copy was taken.
                drives.set_full(false);
                self.shared.machines.borrow_mut()[victim].drives = drives;
                true
            }
            None => {
                let bytes = self.rng.between(100, 20_000) as usize;
                self.shared.machines.borrow()[victim].tear_log(bytes)
            }
        };
        self.forgot |= torn;
        if torn {
            self.shared.count(fault.name());
            self.fresh.retain(|it| *it != fault);
        }
        let soon = self.rng.between(100, 3000);
        self.later(soon, Cure::Start(victim));
        self.next_millis = now + soon + KNOWN_MILLIS;
        false
    }

    /// Replaces a machine's disk with an empty one.
    pub(super) fn wipe(&mut self, sim: &mut turmoil::Sim<'_>, victim: usize) -> bool {
        if self.forgot || !self.may_lose(victim) {
            return false;
        }
        self.lose_disk(sim, victim);
        true
    }

    /// Flips a bit on a machine's disk and temporarily stops the machine.
    pub(super) fn rot(&mut self, sim: &mut turmoil::Sim<'_>, victim: usize) -> bool {
        if self.forgot || !self.may_lose(victim) {
            return false;
        }
        let (power, lasting) = (self.rng.one_in(2), self.lasting());
        self.stop(sim, victim, power);
        self.later(lasting, Cure::Start(victim));
        let flipped = self.shared.machines.borrow()[victim].flip_a_bit(&mut self.rng);
        self.rotten = if flipped { Some(victim) } else { self.rotten };
        self.forgot |= flipped;
        flipped
    }

    /// Replaces the disk of a server that fails to start because of corruption, as an administrator
    /// would.
    pub(super) fn replace_disks(&mut self, sim: &mut turmoil::Sim<'_>) {
        let refused = std::mem::take(&mut *self.shared.refused.borrow_mut());
        for (index, damaged) in refused {
            if self.rotten.take_if(|rotten| *rotten == index).is_some() {
                self.shared.count("disks replaced for a flipped bit");
                self.lose_disk(sim, index);
            } else if damaged {
                self.shared.break_with(format!("peer-{index} found damage where none was done"));
            }
        }
        // The machine has started from the damaged disk, so it counts as healthy again.
        self.rotten.take_if(|rotten| self.shared.atlases.borrow()[*rotten].is_some());
    }

    fn lose_disk(&mut self, sim: &mut turmoil::Sim<'_>, victim: usize) {
        self.wiped = Some(victim);
        self.stop(sim, victim, true);
        self.shared.machines.borrow_mut()[victim].be_wiped();
        let after = self.rng.between(500, 3000);
        self.later(after, Cure::Forget(victim));
    }
}
