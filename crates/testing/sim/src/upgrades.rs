//! Deterministic simulation of a rolling upgrade to the [next] release, under the usual workload
//! and the faults of the [nemesis](crate::nemesis).
//!
//! Peers first switch between the two releases at random. Then the operator upgrades all of them
//! and finalises, while a careless colleague rolls peers back. In addition to the usual checks, no
//! rollback may fail before finalisation, and no peer may run the old release after it.

use super::machine::Machine;
use super::plan::Plan;
use super::rng::Rng;
use super::shared::{Phase, Shared};
use super::system::{NoStart, Place, System};
use super::trace::Trace;
use super::whole::{WholePeer, open_release};
use super::world::{self, Failure, Outcome, run};
use skein_catalog::file::FileError;
use skein_catalog::file::version::DirectoryVersion;
use skein_cell::{Cell, RequestError};
use skein_model::version::next;
use skein_model::{CellVersion, StoreId};
use skein_storage::drives::Drives as _;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

/// The time at which the operator decides to complete the upgrade, in ms.
const COMPLETED_FROM_MILLIS: u64 = 18_000;

/// The plan for a seed.
pub fn plan(seed: u64) -> Plan {
    Plan { chaos_millis: 45_000, clients: 1, ..Plan::draw(seed) }
}

/// Runs a seed.
pub fn simulate(seed: u64, trace: Trace) -> Result<Outcome, Box<Failure>> {
    // The backup client runs the new release.
    next::select();
    run(UpgradedCell::default(), plan(seed), trace)
}

#[derive(Default)]
struct Rollout {
    /// The machines on which the new release is installed.
    installed: BTreeSet<usize>,
    /// The release of each machine's latest process.
    started: BTreeMap<usize, CellVersion>,
    /// Each machine's first directory. A replacement does not know what its predecessor confirmed.
    first_stores: BTreeMap<usize, StoreId>,
    /// Whether finalisation has been requested.
    is_requested: bool,
    /// The number of rollbacks that have raced with such requests.
    races: u32,
    /// The peers that have seen the new version become active.
    activated: BTreeSet<usize>,
    /// The number of rejected rollbacks that are not yet in the tally.
    rejections: u64,
    is_complete: bool,
}

#[derive(Default)]
struct UpgradedCell(Rc<RefCell<Rollout>>);

impl System for UpgradedCell {
    type Peer = WholePeer;

    const RENUMBERS: bool = true;
    const FORGETS: bool = true;
    const ENOUGH: &[(&str, u64)] = &[("commits", 20), ("reads", 20), ("upgrades", 3), ("activations", 1)];

    async fn open(&self, place: Place) -> Result<Rc<WholePeer>, NoStart> {
        let version = {
            let (mut rollout, Machine { index, store, drives, .. }) = (self.0.borrow_mut(), &place.machine);
            let as_old = DirectoryVersion::read(&*drives.small_files(), CellVersion::CURRENT);
            // The operator follows the advice in the error message.
            if matches!(as_old, Err(FileError::NeedsRelease { .. })) && rollout.installed.insert(*index) {
                assert!(rollout.is_requested, "peer-{index} cannot roll back before finalisation");
                rollout.rejections += 1;
            }
            let version =
                if rollout.installed.contains(index) { next::VERSION } else { CellVersion::CURRENT };
            let is_original = rollout.first_stores.entry(*index).or_insert(*store) == store;
            let is_too_late = version < next::VERSION && is_original && !rollout.activated.is_empty();
            assert!(!is_too_late || as_old.is_err(), "peer-{index} can roll back after finalisation");
            rollout.started.insert(*index, version);
            version
        };
        open_release(place, version).await
    }

    fn crashed(&self, _: &Machine) {}

    fn start_clients(&self, shared: &Rc<Shared>, peer: &Rc<WholePeer>, index: usize) {
        world::start_clients(shared, peer, index);
        let is_new = self.0.borrow().started[&index] == next::VERSION;
        let (rollout, cell) = (self.0.clone(), peer.cell.clone());
        let operator = Operator { shared: shared.clone(), rollout, cell, index, is_new };
        let rng = shared.rng.fork("upgrade", shared.machines.borrow()[index].starts << 8 | index as u64);
        spawn_local(Box::pin(operator.clone().check()));
        spawn_local(Box::pin(operator.operate(rng)));
    }

    fn unfinished(&self, phase: Phase) -> Option<String> {
        let rollout = self.0.borrow();
        let is_complete = rollout.is_complete && rollout.started.values().all(|it| *it == next::VERSION);
        (phase == Phase::Healing && !is_complete).then(|| "the upgrade to be finalised".to_owned())
    }
}

/// The operator of one running peer.
#[derive(Clone)]
struct Operator {
    shared: Rc<Shared>,
    rollout: Rc<RefCell<Rollout>>,
    cell: Cell,
    index: usize,
    is_new: bool,
}

impl Operator {
    async fn operate(self, mut rng: Rng) {
        loop {
            let is_trial = self.shared.millis() < COMPLETED_FROM_MILLIS;
            sleep(Duration::from_millis(rng.between(500, if is_trial { 9000 } else { 3000 }))).await;
            let is_careless = !self.shared.has_healed.get();
            if self.shared.phase.get() == Phase::Beginning {
                continue;
            } else if !self.is_new || self.shared.millis() < COMPLETED_FROM_MILLIS {
                self.restart(self.index, !self.is_new);
            } else if self.cell.state().cell_version.required < next::VERSION {
                self.finalize(&mut rng).await;
            } else if is_careless && rng.one_in(4 * self.shared.plan.peers as u64) {
                self.restart(self.index, false);
            }
        }
    }

    /// Requests finalisation, and may roll a peer back just as it has reported its new release.
    async fn finalize(&self, rng: &mut Rng) {
        self.rollout.borrow_mut().is_requested = true;
        let (admin, plan) = (self.cell.admin(), &self.shared.plan);
        let race = async {
            sleep(Duration::from_millis(rng.below(4 * (plan.latency_millis + plan.tick_millis)))).await;
            let is_due = |it: &Rollout| it.races < 2 && it.started.values().all(|it| *it == next::VERSION);
            if is_due(&self.rollout.borrow()) && !self.shared.has_healed.get() && !rng.one_in(4) {
                self.rollout.borrow_mut().races += 1;
                self.restart(rng.below(plan.peers as u64) as usize, false);
            }
        };
        let request = admin.finalize_upgrade(Instant::now() + Duration::from_secs(5));
        let (result, ()) = futures_util::future::join(request, race).await;
        self.shared.trace.say(|| format!("peer-{} requests finalisation: {result:?}", self.index));
    }

    fn restart(&self, index: usize, is_new: bool) {
        let installed = &mut self.rollout.borrow_mut().installed;
        _ = if is_new { installed.insert(index) } else { installed.remove(&index) };
        self.shared.trace.say(|| format!("peer-{index} restarts; new release: {is_new}"));
        self.shared.count(if is_new { "upgrades" } else { "rollbacks of the release" });
        self.shared.ended.borrow_mut().insert(index);
    }

    async fn check(self) {
        loop {
            self.check_once();
            sleep(Duration::from_millis(10)).await;
        }
    }

    fn check_once(&self) {
        let (mut rollout, shared, index) = (self.rollout.borrow_mut(), &self.shared, self.index);
        shared.tally.borrow_mut().add("rollbacks rejected", std::mem::take(&mut rollout.rejections));
        if self.cell.state().cell_version.active == next::VERSION && rollout.activated.insert(index) {
            shared.count("activations");
            shared.tally.borrow_mut().add("activations under faults", (!shared.has_healed.get()).into());
            rollout.is_complete = rollout.activated.len() == shared.plan.peers;
        }
        if self.is_new || rollout.first_stores[&index] != shared.machines.borrow()[index].store {
            return;
        }
        if !rollout.activated.is_empty() {
            shared.break_with(format!("peer-{index} runs the old release after finalisation"));
        }
        for (_, replica) in self.cell.monitor().replicas() {
            if let Some(error @ RequestError::UnsupportedFormat { .. }) = replica.failure() {
                shared.break_with(format!("peer-{index}: {error}"));
            }
        }
    }
}
