//! The plan for a run, generated from its seed.

use super::machine::Machine;
use super::rng::Rng;
use super::rollbacks::Rollback;
use skein_model::planted::{self, Bug};
use std::collections::BTreeSet;

skein_model::named! {
    /// The kinds of faults.
    #[derive(PartialOrd, Ord)]
    Fault {
        /// A machine loses power, and all of its unsynced data is lost.
        PowerLoss = "power loss",
        /// A process is killed. Everything it wrote is still there.
        Kill = "kill",
        /// The machine that leads a cohort loses power.
        LeaderLoss = "leader loss",
        /// A machine stops at a chosen step in a multi-cohort transaction, a membership change or a
        /// resharding.
        CoordinatorLoss = "coordinator loss",
        /// All machines lose power at once.
        Blackout = "blackout",
        /// The peers are split into two groups that cannot communicate.
        Partition = "partition",
        /// Like `Partition`, but the links recover one by one.
        Swizzle = "swizzled partition",
        /// Messages pass between two peers in one direction only.
        OneWay = "one-way partition",
        /// Some links between a cohort's hosts are cut, but a majority of the hosts remains fully
        /// connected.
        Links = "single links cut",
        /// Messages between two peers are delayed, and then all arrive at once.
        Hold = "held messages",
        /// Some messages between two peers are lost, which breaks their connections.
        Loss = "lost messages",
        /// A link is slow.
        SlowLink = "slow link",
        /// A disk is slow to sync.
        SlowDisk = "slow disk",
        /// Syncs on a disk fail for the rest of the process's lifetime.
        FailingSync = "failing sync",
        /// A drive runs out of space.
        FullDisk = "full disk",
        /// A wall clock jumps.
        ClockJump = "clock jump",
        /// A wall clock is temporarily off by between an hour and a year, and is then corrected.
        ClockOff = "clock off for a while",
        /// A wall clock runs fast or slow.
        ClockDrift = "clock drift",
        /// An atlas with different hosts is submitted. Before the move completes, it may be
        /// superseded by another atlas or reverted.
        Move = "atlas put",
        /// A peer is drained: for a while it must not lead.
        Drain = "drain",
        /// A machine loses its disk and returns with an empty one.
        Wipe = "wiped disk",
        /// A schema with a different retention period is submitted, so that history is discarded
        /// within seconds.
        Schema = "schema put",
        /// A bit on the disk of a stopped machine flips.
        Rot = "flipped bit",
        /// A copy replaces a peer's directory while the peer runs.
        Displaced = "replaced directory",
        /// A sync hangs until the disk recovers, or forever.
        HungDisk = "hung disk",
        /// A peer restarts with synced entries missing from the end of its log.
        Torn = "torn log",
        /// A peer restarts with an older copy of its directory.
        OlderCopy = "older copy",
        /// A leader is isolated. Clients race to read from it while writing through other peers.
        IsolatedLeader = "isolated leader",
        /// A leader's virtual machine is paused, so that its clocks miss some seconds.
        Pause = "paused machine",
    }
}

impl Fault {
    /// The faults from which a plan chooses with its main random numbers.
    pub fn basic() -> impl Iterator<Item = Fault> {
        Fault::ALL.iter().copied().filter(|it| *it != Fault::Pause)
    }

    /// The faults that a seed adds. They have their own random numbers, so that a regression seed
    /// without them keeps its plan.
    pub fn extra(seed: u64) -> Option<Fault> {
        Rng::new(seed).fork("pause", 0).one_in(5).then_some(Fault::Pause)
    }
}

skein_model::named! {
    /// The request types in the general workload.
    Request {
        /// A read of the latest version.
        Read = "read",
        /// A read with a maximum age.
        ReadRecent = "recent read",
        /// A read at a timestamp.
        ReadPast = "historical read",
        /// An unconditional single-row write.
        Put = "put",
        /// A transaction between accounts.
        Transfer = "transfer",
        /// A single-row write that is conditional on the row's version.
        PutIf = "conditional put",
        /// A write that requires the row not to exist.
        Create = "create",
        /// A single-row deletion.
        Delete = "delete",
        /// A multi-row write.
        Batch = "batch",
        /// A scan at the current timestamp.
        Scan = "scan",
        /// A scan with a maximum age.
        ScanRecent = "recent scan",
        /// A scan of one slice at a timestamp.
        ScanSlice = "scan of a slice",
        /// A query for the outcome of a transaction.
        Status = "status",
        /// A transaction retry.
        Repeat = "repeat",
        /// A counter increment.
        Count = "count",
        /// A write or read of a row with a TTL.
        Lease = "lease",
        /// A write or read of a key in the catalog.
        CatalogKey = "catalog key",
        /// A backup.
        Backup = "backup",
        /// A request to a table that is emptied, dropped and restored.
        Tables = "tables",
    }
}

impl Request {
    /// The weight of this kind of request in the usual mix. The weights add up to 118.
    pub fn usual_weight(self) -> u64 {
        use Request::*;
        match self {
            Read => 25,
            Tables => 15,
            Put => 13,
            PutIf => 12,
            Transfer | Create => 7,
            Delete => 6,
            ReadPast => 5,
            ReadRecent | Batch => 4,
            Scan | ScanSlice | Status | Backup => 3,
            Repeat | Count | CatalogKey => 2,
            ScanRecent | Lease => 1,
        }
    }
}

/// The requests that a guided search favours because they can expose a planted bug.
fn provoking(bug: Bug) -> &'static [Request] {
    match bug {
        Bug::SkippedCut => &[Request::Put, Request::Scan],
        Bug::HastyAbort => &[Request::Batch, Request::Status],
        Bug::LostChange => &[Request::Count],
        Bug::ExpiredShown | Bug::EarlyExpiry => &[Request::Lease],
        Bug::LostTableEvent => &[Request::Tables],
        _ => &[],
    }
}

/// The faults needed to trigger a planted bug. A guided search injects only these faults, because
/// it tests the checkers and must not depend on lucky seeds.
fn exposing(bug: Bug) -> Option<&'static [Fault]> {
    match bug {
        Bug::TrustedClock => Some(&[Fault::ClockOff, Fault::Schema]),
        Bug::SkippedLease => Some(&[Fault::IsolatedLeader]),
        Bug::SkippedCut => Some(&[Fault::ClockJump, Fault::LeaderLoss]),
        Bug::LostTableEvent => Some(&[Fault::Move]),
        Bug::HastyAbort => Some(&[Fault::SlowLink, Fault::SlowDisk]),
        Bug::DistantCeiling => Some(&[Fault::LeaderLoss]),
        Bug::LostChange | Bug::ExpiredShown | Bug::EarlyExpiry => Some(&[Fault::SlowDisk]),
        _ => None,
    }
}

/// The scope of [`Fault::ClockOff`], which shifts clocks by up to a year.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClockErrors {
    /// One peer at a time.
    Single,
    /// Most peers' clocks shift simultaneously, as if their time source were wrong.
    Common,
}

/// A run, as generated from its seed. Each run leaves out some kinds of faults and favours some
/// kinds of requests, so that it reaches states that an even mix would prevent or make unlikely
/// (Groce et al., "Swarm Testing", 2012).
#[derive(Debug, Clone)]
pub struct Plan {
    /// The seed.
    pub seed: u64,
    /// The number of peers.
    pub peers: usize,
    /// The hosts for each cohort in the initial atlas, as machine indexes.
    pub atlas: Vec<BTreeSet<usize>>,
    /// The number of clients on each peer.
    pub clients: usize,
    /// The number of clients on each peer that run the [contention](crate::contention) workload.
    pub contenders: u64,
    /// The number of rows that the clients contend for.
    pub keys: u64,
    /// The maximum client think time between calls, in ms.
    pub think_millis: u64,
    /// Duration of load and faults, in ms of simulated time.
    pub chaos_millis: u64,
    /// The maximum message latency in the absence of faults, in ms.
    pub latency_millis: u64,
    /// Mean time between two faults, in ms.
    pub pause_millis: u64,
    /// The kinds of faults in this run.
    pub faults: Vec<Fault>,
    /// The kinds of requests that make up most of the load until the faults end.
    pub favoured: Vec<Request>,
    /// The maximum skew between the wall clocks at the start, in ms.
    pub skew_millis: u64,
    /// Which clocks a [`Fault::ClockOff`] shifts, and how far.
    pub clock_errors: ClockErrors,
    /// Simulated time between two steps of the network, in ms.
    pub tick_millis: u64,
    /// The time limit for healing, in ms.
    pub heal_millis: u64,
    /// The incident that takes the place of randomly chosen faults, if any.
    pub rollback: Option<Rollback>,
}

impl Plan {
    /// Generates the plan for a seed.
    pub fn draw(seed: u64) -> Plan {
        let mut rng = Rng::new(seed).fork("plan", 0);
        let peers = rng.between(3, 7) as usize;
        let cohorts = 1usize << rng.below(4);
        let mut atlas: Vec<_> = (0..cohorts).map(|_| Plan::hosts(&mut rng, peers)).collect();
        let sixths = rng.pick(&[1, 1, 2, 4]).copied().unwrap_or_default();
        let mut faults: Vec<Fault> = Fault::basic().filter(|_| rng.below(6) < sixths).collect();
        faults.extend(Fault::extra(seed));
        let count = rng.below(5) as usize;
        let mut favoured = rng.sample(Request::ALL, count);
        if let Some(bug) = planted::guide() {
            faults = exposing(bug).map_or(faults, <[Fault]>::to_vec);
            favoured = provoking(bug).to_vec();
        }
        if faults.is_empty() {
            faults.push(Fault::LeaderLoss);
        }
        if faults.contains(&Fault::Links) && 5 <= peers {
            // Give the first cohort five hosts, because three hosts allow only a few combinations
            // of cut links.
            let all: Vec<usize> = (0..peers).collect();
            atlas[0] = rng.sample(&all, 5).into_iter().collect();
        }
        let mut chaos_millis = rng.between(20, 40) * 1000;
        // This leaves time for every kind of fault to occur once, and for some to repeat.
        let pause_max = chaos_millis / (2 * faults.len() as u64 + 2).max(12);
        // Extend the run, because no other faults are injected while a data-loss fault is in
        // progress.
        let forgets = |fault: &&Fault| matches!(fault, Fault::Torn | Fault::OlderCopy);
        let kinds = faults.iter().filter(forgets).count();
        chaos_millis += 15_000 * kinds as u64;
        Plan {
            seed,
            peers,
            atlas,
            clients: rng.between(1, 3) as usize,
            contenders: 0,
            keys: rng.between(20, 300),
            think_millis: rng.between(40, 200),
            chaos_millis,
            latency_millis: rng.between(1, 12),
            pause_millis: rng.between(pause_max / 3, pause_max),
            faults,
            favoured,
            skew_millis: rng.pick(&[0, 30, 900]).copied().unwrap_or_default(),
            clock_errors: match Rng::new(seed).fork("clock errors", 0).one_in(3) {
                true => ClockErrors::Common,
                false => ClockErrors::Single,
            },
            tick_millis: rng.between(2, 4),
            heal_millis: 180_000,
            rollback: None,
        }
    }

    /// Whether replicas keep moving between the drives of their peers.
    pub fn has_several_drives(&self) -> bool {
        // Disable drive moves when searching for an unrelated planted bug. They restart leaders so
        // often that the bug would take longer to find.
        let seeks_another = planted::guide().is_some_and(|bug| bug != Bug::LostLogTail);
        self.seed % 4 == 3 && !seeks_another && self.rollback.is_none()
    }

    /// Picks an odd number of machines at random to host a cohort.
    pub fn hosts(rng: &mut Rng, peers: usize) -> BTreeSet<usize> {
        let size = match rng.below(10) {
            0 => 1,
            1..=6 => 3,
            _ => 5,
        };
        let size = if peers < size { 3.min(peers) } else { size };
        let all: Vec<usize> = (0..peers).collect();
        rng.sample(&all, size).into_iter().collect()
    }

    /// A one-line summary of the plan.
    pub fn brief(&self) -> String {
        let sizes: Vec<String> = self.atlas.iter().map(|hosts| hosts.len().to_string()).collect();
        let faults = self.faults.iter().map(|fault| fault.name());
        let faults: Vec<&str> = faults.chain(self.rollback.map(Rollback::name)).collect();
        format!(
            "{} peers, cohorts of {}, {} clients each, {} rows, {} s, clocks {} ms apart; {}; favours {:?}",
            self.peers,
            sizes.join("+"),
            self.clients,
            self.keys,
            self.chaos_millis / 1000,
            self.skew_millis,
            faults.join(", "),
            self.favoured
        )
    }

    /// Whether all wall clocks show the true time throughout the run.
    pub fn has_correct_clocks(&self) -> bool {
        let is_of_clocks = |fault: &Fault| {
            matches!(fault, Fault::ClockJump | Fault::ClockOff | Fault::ClockDrift | Fault::Pause)
        };
        self.skew_millis == 0 && !self.faults.iter().any(is_of_clocks)
    }

    /// Whether machines may be paused.
    pub fn pauses(&self) -> bool {
        self.faults.contains(&Fault::Pause)
    }

    /// Whether history may be discarded during the run.
    pub fn forgets(&self) -> bool {
        self.faults.contains(&Fault::Schema)
    }

    /// The names of all machines.
    pub fn names(&self) -> Vec<String> {
        (0..self.peers).map(Machine::name).collect()
    }
}
