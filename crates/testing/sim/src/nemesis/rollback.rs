//! Stages a [`Rollback`] as a sequence of timed steps.

use super::{Cure, Nemesis};
use crate::plan::Fault;
use crate::rng::Rng;
use crate::rollbacks::Rollback;
use crate::shared::Order;
use crate::system::System;
use skein_storage::drives::MemDrives;
use std::collections::{BTreeMap, VecDeque};

/// The time after a snapshot by which the other peers will have saved a newer rollback detection
/// mark. From then on, they can detect that the snapshot has been restored.
const RECOGNISED_MILLIS: u64 = 6000;

#[derive(Debug, Clone, Copy)]
enum IncidentStep {
    Wait(u64),
    Reshard,
    Snapshot(usize),
    Stop(usize),
    Restore(usize),
    /// Gives the stopped machine an empty disk if the forced recovery excluded it. After a cohort
    /// move, the remaining peers may form a majority, in which case no machine is excluded.
    Wipe(usize),
    Start(usize),
    /// While enabled, newly started processes do not start their clients.
    HoldClients(bool),
    /// The operator runs `skein recover --keep` for this machine until nothing is left to do.
    Recover(usize),
    /// Waits until the operator is done.
    Recovered,
}

/// The remaining steps of an incident.
#[derive(Default)]
pub(super) struct Incident {
    steps: VecDeque<IncidentStep>,
    next_millis: u64,
    snapshots: BTreeMap<usize, MemDrives>,
}

impl Incident {
    /// Generates the steps of an incident. A minority of the peers stops first and becomes stale.
    /// Every later write needs all the remaining peers for a quorum, so each of them has all
    /// writes. Some of these peers, the *holders*, keep their disks intact but restart last.
    pub(super) fn draw(rollback: Rollback, peers: usize, rng: &mut Rng) -> Incident {
        use IncidentStep::*;
        let all = rng.sample(&(0..peers).collect::<Vec<_>>(), peers);
        let (stale, active) = all.split_at(peers / 2);
        let (holders, victims) = active.split_at(rng.between(1, peers as u64 / 2) as usize);
        let mut restored = victims.to_vec();
        if rollback == Rollback::Majority {
            restored.extend(stale);
        }
        let mut steps = vec![Wait(rng.between(2000, 5000))];
        if rollback == Rollback::Unrecognised {
            steps.extend(stale.iter().copied().map(Stop));
        }
        for machine in &restored {
            steps.extend([Wait(rng.below(3) * rng.below(2500)), Snapshot(*machine)]);
        }
        if rollback != Rollback::Unrecognised {
            steps.extend(rng.one_in(3).then_some(Reshard));
            steps.push(Wait(RECOGNISED_MILLIS + rng.below(3000)));
            steps.extend(stale.iter().copied().map(Stop));
        }
        steps.push(Wait(rng.between(4000, 7000)));
        steps.extend(victims.iter().copied().map(Stop));
        steps.push(Wait(rng.below(2) * rng.below(2000)));
        steps.extend(holders.iter().copied().map(Stop));
        // Keep clients stopped unless the rollback is detectable. A majority that cannot detect it
        // would serve stale data and acknowledge new writes.
        steps.push(HoldClients(rollback != Rollback::Recognised));
        let others = rng.sample(&[stale, victims].concat(), peers - holders.len());
        if rollback != Rollback::LostDisks {
            steps.extend(restored.iter().copied().map(Restore));
            steps.extend(others.iter().flat_map(|machine| [Wait(rng.below(2000)), Start(*machine)]));
        }
        let outage = if rng.one_in(20) { rng.between(60_000, 400_000) } else { rng.between(21_000, 40_000) };
        // Sometimes extend the outage until the restored peers have discarded the marks that the
        // up-to-date peers would need in order to detect the rollback.
        let outlasts_marks = rollback == Rollback::Unrecognised && rng.one_in(4);
        steps.push(Wait(if outlasts_marks { 600_000 } else { outage }));
        steps.extend(
            holders.iter().flat_map(|machine| [Start(*machine), Wait(rng.below(2) * rng.below(5000))]),
        );
        if rollback != Rollback::Recognised {
            // Delay the forced recovery, to check that no data is lost while the cell waits for the
            // operator.
            steps.extend([
                Wait(rng.between(8000, 25_000)),
                Recover(holders[0]),
                Recovered,
                HoldClients(false),
            ]);
        }
        if rollback == Rollback::LostDisks {
            // Sometimes bring back the lost data directories, to check that they do not disrupt the
            // recovered cell.
            if rng.one_in(2) {
                steps.push(HoldClients(true));
                steps.extend(others.iter().copied().map(Start).chain([Wait(8000)]));
                steps.extend(others.iter().copied().map(Stop).chain([HoldClients(false)]));
            }
            steps.extend(others.iter().flat_map(|it| [Wait(rng.below(3000)), Wipe(*it), Start(*it)]));
        }
        Incident { steps: steps.into(), ..Incident::default() }
    }

    pub(super) fn is_over(&self) -> bool {
        self.steps.is_empty()
    }
}

impl<S: System> Nemesis<S> {
    /// Executes any incident steps that are due.
    pub(super) fn stage_incident(&mut self, sim: &mut turmoil::Sim<'_>) {
        let now = self.shared.millis();
        while self.incident.next_millis <= now
            && let Some(step) = self.incident.steps.front().copied()
        {
            if matches!(step, IncidentStep::Recovered) && self.shared.recovering.get() {
                return;
            }
            self.incident.steps.pop_front();
            self.say(&format!("{step:?}"));
            match step {
                IncidentStep::Wait(millis) => self.incident.next_millis = now + millis,
                IncidentStep::Reshard => {
                    self.aim = vec![self.aim[0].clone(); 3 - self.aim.len()];
                    self.put(0);
                }
                IncidentStep::Snapshot(index) => {
                    let drives = self.shared.machines.borrow()[index].drives.crash(self.rng.draw());
                    self.incident.snapshots.insert(index, drives);
                    self.shared.count(Fault::OlderCopy.name());
                }
                IncidentStep::Stop(index) => {
                    let power = self.rng.one_in(2);
                    self.stop(sim, index, power);
                }
                IncidentStep::Restore(index) => {
                    if let Some(drives) = self.incident.snapshots.remove(&index) {
                        self.shared.machines.borrow_mut()[index].drives = drives;
                    }
                }
                IncidentStep::Wipe(index) => {
                    let machine = &mut self.shared.machines.borrow_mut()[index];
                    if self.shared.excluded.borrow().contains(&machine.host) {
                        machine.be_wiped();
                    }
                }
                IncidentStep::Start(index) => self.cure(sim, Cure::Start(index)),
                IncidentStep::HoldClients(on) => self.shared.holds_clients.set(on),
                IncidentStep::Recover(keep) => {
                    let host = self.shared.machines.borrow()[keep].host;
                    self.shared.recovering.set(true);
                    let asked = self.running().unwrap_or(keep);
                    self.order(asked, Order::Recover(host));
                }
                IncidentStep::Recovered => {}
            }
        }
    }
}
