//! Deterministic simulation of a lasting partial partition, under the usual workload.
//!
//! Random links are cut, except those of one peer, the *bridge*. Unlike the other simulations, this
//! one checks liveness *during* the fault: each peer must keep committing transactions that span
//! all cohorts, and its alerts must be accurate. The same is checked after the bridge restarts, and
//! after the links are repaired.

use super::machine::Machine;
use super::plan::{Fault, Plan};
use super::rng::Rng;
use super::shared::{Phase, Shared};
use super::system::{NoStart, Peer as _, Place, System};
use super::trace::Trace;
use super::whole::{Whole, WholePeer};
use super::world::{self, Failure, Outcome, run};
use bytes::Bytes;
use skein_api::alerts::{Alert, AlertKind};
use skein_check::CallResult;
use skein_model::{Patch, RowOp, TableId, Transaction, TxId, WriteOp};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

/// The table that the probes write.
const PROBES: TableId = TableId(40);
/// The number of rows in a probe, which makes it unlikely to miss any of up to eight cohorts.
const PROBE_ROWS: u64 = 24;
/// The duration of each stage, in ms. It takes about ten seconds to replace a silent connection.
const STAGE_MILLIS: u64 = 25_000;
/// The period at the end of a stage in which each peer must start and commit a probe, in ms.
const WINDOW_MILLIS: u64 = 10_000;

/// The plan for a seed. The load is light, because a run is long. The nemesis injects only faults
/// that must not stop writes for long.
pub fn plan(seed: u64) -> Plan {
    let faults = [Fault::Drain, Fault::Move];
    Plan {
        clients: 1,
        think_millis: 800,
        tick_millis: 8,
        chaos_millis: 3 * STAGE_MILLIS + 1000,
        pause_millis: 12_000,
        faults: faults[..1 + (seed % 2) as usize].to_vec(),
        ..Plan::draw(seed)
    }
}

/// Runs a seed.
pub fn simulate(seed: u64, trace: Trace) -> Result<Outcome, Box<Failure>> {
    let plan = plan(seed);
    run(PartitionedCell(Rc::new(RefCell::new(Partition::draw(&plan)))), plan, trace)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Before,
    Cut,
    BridgeRestarted,
    Repaired,
    Done,
}

struct Partition {
    bridge: usize,
    /// The links that drop all messages, as pairs of sender and recipient.
    cuts: Vec<(usize, usize)>,
    stage: Stage,
    /// The end of the current stage, in ms.
    until: u64,
    /// When each peer started its latest probe that committed, in ms.
    committed: BTreeMap<usize, u64>,
    /// Each peer's current alerts.
    alerts: BTreeMap<usize, Vec<Alert>>,
}

impl Partition {
    fn draw(plan: &Plan) -> Partition {
        let mut rng = Rng::new(plan.seed).fork("partition", 0);
        let peers = rng.sample(&Vec::from_iter(0..plan.peers), plan.peers);
        let links = peers[1..].iter().flat_map(|from| peers[1..].iter().map(|to| (*from, *to)));
        let links: Vec<_> = links.filter(|(from, to)| from != to).collect();
        let count = rng.between(1, links.len() as u64) as usize;
        let (committed, alerts) = Default::default();
        let cuts = rng.sample(&links, count);
        Partition { bridge: peers[0], cuts, stage: Stage::Before, until: 0, committed, alerts }
    }

    /// Checks the stage that has just ended, and starts the next one.
    fn advance(&mut self, shared: &Shared) {
        if self.stage != Stage::Before
            && let Err(why) = (0..shared.plan.peers).try_for_each(|index| self.check(shared, index))
        {
            shared.break_with(format!("{why} (stage {:?}, cuts {:?})", self.stage, self.cuts));
        }
        let links = self.cuts.iter().map(|(from, to)| (Machine::name(*from), Machine::name(*to)));
        self.until = shared.millis() + STAGE_MILLIS;
        self.stage = match self.stage {
            Stage::Before => {
                links.for_each(|(from, to)| turmoil::partition_oneway(from, to));
                Stage::Cut
            }
            Stage::Cut => {
                shared.ended.borrow_mut().insert(self.bridge);
                Stage::BridgeRestarted
            }
            Stage::BridgeRestarted => {
                links.for_each(|(from, to)| turmoil::repair_oneway(from, to));
                Stage::Repaired
            }
            Stage::Repaired | Stage::Done => Stage::Done,
        };
        shared.count("partition stages");
        shared.trace.say(|| format!("stage {:?}; bridge {}, cuts {:?}", self.stage, self.bridge, self.cuts));
    }

    fn check(&self, shared: &Shared, index: usize) -> Result<(), String> {
        if self.committed.get(&index).is_none_or(|began| began + WINDOW_MILLIS < self.until) {
            return Err(format!("peer-{index} has not committed a transaction for {WINDOW_MILLIS} ms"));
        }
        let alerts = || self.alerts.get(&index).into_iter().flatten();
        if let Some(alert) =
            alerts().find(|it| matches!(it.kind, AlertKind::NoMajority | AlertKind::PeerDown))
        {
            return Err(format!("peer-{index} has a false alert: {alert:?}"));
        }
        let relayed = alerts().filter(|it| it.kind == AlertKind::PeerRelayed).map(|it| it.subject.clone());
        let relayed: BTreeSet<String> = relayed.collect();
        let cuts = self.cuts.iter().filter(|_| self.stage != Stage::Repaired);
        let others =
            cuts.filter(|(from, to)| [*from, *to].contains(&index)).map(|(from, to)| from + to - index);
        let expected = others.map(|other| shared.machines.borrow()[other].host.to_string()).collect();
        match relayed == expected {
            true => Ok(()),
            false => Err(format!("peer-{index} reports relays to {relayed:?} instead of {expected:?}")),
        }
    }
}

struct PartitionedCell(Rc<RefCell<Partition>>);

impl System for PartitionedCell {
    type Peer = WholePeer;

    const RENUMBERS: bool = true;
    const ENOUGH: &[(&str, u64)] = &[("commits", 20), ("reads", 20), ("partition stages", 4)];

    async fn open(&self, place: Place) -> Result<Rc<WholePeer>, NoStart> {
        Whole.open(place).await
    }

    fn crashed(&self, _: &Machine) {}

    fn start_clients(&self, shared: &Rc<Shared>, peer: &Rc<WholePeer>, index: usize) {
        world::start_clients(shared, peer, index);
        spawn_local(Box::pin(probe(self.0.clone(), shared.clone(), peer.clone(), index)));
        spawn_local(Box::pin(observe(self.0.clone(), shared.clone(), peer.clone(), index)));
    }
}

/// Keeps writing rows of all cohorts in one transaction.
async fn probe(partition: Rc<RefCell<Partition>>, shared: Rc<Shared>, peer: Rc<WholePeer>, index: usize) {
    let mut rng = shared.rng.fork("probe", shared.machines.borrow()[index].starts << 8 | index as u64);
    while partition.borrow().stage != Stage::Done {
        let op = |row| {
            let patch = Patch::Add { by: 1, min: None, max: None, at: String::new(), create: false };
            RowOp::new(PROBES, Bytes::from(format!("{index}-{row}")), WriteOp::Change(patch))
        };
        let (id, ops) = (TxId::from_be_bytes(&rng.draw().to_be_bytes()), (0..PROBE_ROWS).map(op).collect());
        let tx = Transaction { id, id_from_client: false, condition: None, author: None, ops };
        let began = shared.millis();
        let result = peer.write(tx, Instant::now() + Duration::from_secs(3)).await;
        shared.trace.say(|| format!("peer-{index} probes: {result:?}"));
        if let Ok(CallResult::Committed(_)) = result {
            partition.borrow_mut().committed.insert(index, began);
        }
        sleep(Duration::from_secs(1)).await;
    }
}

/// Records a peer's alerts, and advances the stages.
async fn observe(partition: Rc<RefCell<Partition>>, shared: Rc<Shared>, peer: Rc<WholePeer>, index: usize) {
    while partition.borrow().stage != Stage::Done {
        {
            let mut partition = partition.borrow_mut();
            partition.alerts.insert(index, peer.cell.alerts().list());
            if shared.phase.get() == Phase::Chaos && partition.until <= shared.millis() {
                partition.advance(&shared);
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
}
