//! One replica of a Raft group: its log, the [`Machine`] that applies the log, and the connections
//! to the other replicas.

mod barriers;
mod copy_throttle;
mod driver;
mod forced;
pub(crate) mod housekeeping;
mod lease;
mod members;
mod messages;
mod options;
mod relocation;
mod replica_ids;
mod status;
mod transfer;

use crate::codec::{Place, decode_place};
use crate::core::{Core, NotTaken, Recovered, Rules};
use crate::machine::Machine;
use crate::membership::Membership;
use crate::peers::{Peers, ReplicaAddr};
use crate::role::{ProposalResult, Role};
use crate::shell::applier::{Applier, Received};
use crate::shell::engine::Engine;
use crate::shell::health::{Failure, Health};
use crate::shell::inbound::Inbound;
use crate::shell::outbound::Outbound;
use crate::shell::retention::{Purge, Retention};
use crate::shell::{LogStore, recover};
use crate::timing::Timing;
use crate::types::Member;
use bytes::Bytes;
use futures_util::FutureExt;
use skein_model::locked;
use skein_model::{HostId, RaftGroupId, ReplicaId};
use skein_storage::log::GroupLog;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;

pub use copy_throttle::{CopyRate, CopyThrottle};
pub use forced::ReplicaSummary;
pub use members::Reconcile;
pub use options::{GroupOptions, SuspendClock};
pub use relocation::{Relocation, RelocationError};
pub use replica_ids::{RebuildAdvice, ask_to_rebuild, may_remove};
pub use status::{MemberStatus, RaftGroupStatus};

/// Why a group rejected or failed a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GroupError {
    /// This replica is not the leader, or is transferring leadership. Nothing was done.
    #[error("this replica is not the group's leader{}", match leader { Some(l) => format!("; the leader is \
         {}", l.host), None => String::new() })]
    NotLeader {
        /// The current leader, as far as this replica knows.
        leader: Option<ReplicaAddr>,
    },
    /// Too few replicas responded.
    #[error("too few replicas in the group are responding: {0}")]
    NoQuorum(String),
    /// A membership change is already in progress, or the requested change is not possible.
    #[error("the group cannot change its members or its leader now: {0}")]
    Membership(String),
    /// A message from a peer is invalid or not meant for this replica. Nothing was done.
    #[error("rejected: {0}")]
    Refused(String),
    /// This replica has stopped permanently.
    #[error(transparent)]
    Stopped(#[from] Failure),
}

/// One replica of a group. Clones share the same state.
pub struct Group<M: Machine> {
    inner: Arc<Inner<M>>,
}

impl<M: Machine> Clone for Group<M> {
    fn clone(&self) -> Self {
        Group { inner: self.inner.clone() }
    }
}

struct Inner<M: Machine> {
    me: ReplicaAddr,
    replica_id: ReplicaId,
    /// Whether this replica is about to be deleted, and so must not become a member.
    retiring: AtomicBool,
    /// The number of in-flight requests to prospective members.
    asking: AtomicUsize,
    group: RaftGroupId,
    peers: Arc<dyn Peers>,
    timing: Timing,
    machine: Arc<M>,
    engine: Arc<Engine>,
    role: watch::Receiver<Role>,
    suspended: lease::Suspended,
    /// See [`GroupOptions::confirm_reads`].
    confirm_reads: bool,
    barriers: barriers::Barriers,
    retention: Arc<Retention>,
    outbound: Outbound<M>,
    inbound: Inbound,
    /// Passes received snapshots to the applier.
    received: mpsc::Sender<Received<M>>,
    /// If a committed entry is waiting for disk space, the reason for the wait.
    full: Arc<watch::Sender<Option<String>>>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl<M: Machine> Drop for Inner<M> {
    fn drop(&mut self) {
        locked(&self.tasks).iter().for_each(JoinHandle::abort);
        self.inbound.stop();
    }
}

impl<M: Machine> Group<M> {
    /// Opens the replica: recovers Raft's state and applies the entries that follow the state
    /// machine's applied position and are known to be committed.
    ///
    /// Returns even if the group has no leader yet. A new replica waits until it is
    /// [initialised](Group::initialise) or a leader adds it.
    ///
    /// # Errors
    ///
    /// Returns the replica's [`Failure`] if it cannot be opened. No tasks are left running.
    pub async fn open(log: GroupLog, machine: Arc<M>, options: GroupOptions) -> Result<Group<M>, GroupError> {
        let health = Health::new(options.on_failure.clone());
        let store = LogStore::new(log);
        let place = match machine.place() {
            Some(bytes) => decode_place(bytes).map_err(|e| Failure::Damaged(e.to_string()))?,
            None => Place::default(),
        };
        let recovered = recover(&store, &place)?;
        Ok(Group::start(store, machine, options, health, place, recovered))
    }

    /// Creates a placeholder for a replica that cannot be opened. It reports this failure and does
    /// nothing else.
    pub fn stopped(log: GroupLog, machine: Arc<M>, options: GroupOptions, failure: Failure) -> Group<M> {
        let health = Health::new(options.on_failure.clone());
        health.fail(failure);
        Group::start(LogStore::new(log), machine, options, health, Place::default(), Recovered::default())
    }

    fn start(
        store: LogStore,
        machine: Arc<M>,
        options: GroupOptions,
        health: Health,
        place: Place,
        recovered: Recovered,
    ) -> Group<M> {
        let (me, replica_id) = (options.me, options.replica_id);
        let member = Member { replica_id: replica_id.0, replica: me };
        let rules = Rules {
            me: member,
            timing: options.timing,
            heartbeats_from: options.heartbeats_from,
            seed: options.seed,
        };
        let mut core = Core::new(rules, recovered, Instant::now());
        core.set_run(options.seed);
        let (engine, wanted) =
            Engine::new(member, options.group, options.peers.clone(), store, health, core, place.end());
        let retention = Retention::new(engine.clone(), options.checkpoint_log_bytes);
        let outbound = Outbound::new(options.seed, options.throttle.clone(), retention.clone());
        let (received, receiver) = mpsc::channel(1);
        let full = Arc::new(watch::channel(None).0);
        let applier = Applier {
            engine: engine.clone(),
            machine: machine.clone(),
            place,
            received: receiver,
            full: full.clone(),
            some: 1,
            me: replica_id.0,
            checkpoint_due: Arc::default(),
        };
        let keeper = crate::group::housekeeping::Housekeeper {
            engine: engine.clone(),
            machine: machine.clone(),
            retention: retention.clone(),
            log_bytes_max: options.checkpoint_log_bytes,
            checkpoint_due: applier.checkpoint_due.clone(),
            heartbeats_from: options.heartbeats_from,
        };
        let sender = send_snapshots(wanted, engine.clone(), machine.clone(), outbound.clone());
        let tasks = vec![
            tokio::spawn(applier.run().boxed()),
            tokio::spawn(driver::drive(engine.clone()).boxed()),
            tokio::spawn(keeper.run().boxed()),
            tokio::spawn(sender.boxed()),
        ];
        let inner = Inner {
            me,
            replica_id,
            retiring: AtomicBool::new(false),
            asking: AtomicUsize::new(0),
            group: options.group,
            peers: options.peers,
            timing: options.timing,
            machine,
            role: engine.role(),
            engine,
            suspended: lease::Suspended::new(options.suspend_clock),
            confirm_reads: options.confirm_reads,
            barriers: barriers::Barriers::default(),
            retention,
            outbound,
            inbound: Inbound::new(),
            received,
            full,
            tasks: Mutex::new(tasks),
        };
        Group { inner: Arc::new(inner) }
    }

    /// This replica's address.
    pub fn me(&self) -> ReplicaAddr {
        self.inner.me
    }

    /// This replica's ID.
    pub fn replica_id(&self) -> ReplicaId {
        self.inner.replica_id
    }

    /// The state machine that the group replicates.
    pub fn machine(&self) -> &Arc<M> {
        &self.inner.machine
    }

    /// Bootstraps the group with `members`. It is safe to call this on every member with the same
    /// set. The call is a no-op if the replica already has a membership. It is also a no-op if the
    /// replica replaces an earlier one in the same store, because it does not know what its
    /// predecessor promised to the group.
    pub async fn initialise(&self, members: &BTreeSet<ReplicaAddr>) -> Result<(), GroupError> {
        if self.inner.replica_id != ReplicaId::of_store(self.inner.me.store) {
            return Ok(());
        }
        let members: BTreeMap<u64, ReplicaAddr> =
            members.iter().map(|replica| (ReplicaId::of_store(replica.store).0, *replica)).collect();
        if !members.contains_key(&self.inner.replica_id.0) {
            let text = format!("{} is not one of the initial members", self.inner.me.host);
            return Err(GroupError::Membership(text));
        }
        self.check()?;
        self.inner.engine.update(|core, now| core.bootstrap(Membership::of(members), now));
        Ok(())
    }

    /// The current leader and term, as far as this replica knows. The receiver can be used to wait
    /// for changes.
    pub fn role(&self) -> watch::Receiver<Role> {
        self.inner.role.clone()
    }

    /// Proposes a command in `term`, for which this replica must be the leader. `done` is called
    /// exactly once, on any task or thread, possibly before this method returns. It must not block.
    pub fn propose(&self, command: Bytes, term: u64, done: impl FnOnce(ProposalResult) + Send + 'static) {
        self.inner.engine.propose(term, command, Box::new(done));
    }

    /// Confirms leadership with a quorum, then waits until every write acknowledged before the call
    /// has been applied.
    pub async fn read_barrier(&self) -> Result<(), GroupError> {
        self.check()?;
        let engine = &self.inner.engine;
        let not_leader = || GroupError::NotLeader { leader: self.inner.role.borrow().leader };
        let (term, asked) = engine.update(|core, now| (core.term(), core.confirm(now)));
        let (stamp, end) = asked.map_err(|_: NotTaken| not_leader())?;
        let confirmed = self.until(|| engine.look(|core| core.is_confirmed(stamp) || !core.is_leader(term)));
        if tokio::time::timeout(self.inner.timing.lease, confirmed).await.is_err() {
            return Err(GroupError::NoQuorum("a majority did not confirm leadership in time".into()));
        }
        if !engine.look(|core| core.is_leader(term) && core.is_confirmed(stamp)) {
            return Err(not_leader());
        }
        self.until(|| end <= engine.applied() || self.failure().is_some()).await;
        self.check()
    }

    /// Asks the state machine to apply all entries up to this position soon, even if it [may
    /// lag](Machine::may_lag).
    pub fn want(&self, position: u64) {
        self.inner.engine.want(position);
    }

    /// Waits until `is_so` returns true. The condition must depend only on this replica's state.
    async fn until(&self, is_so: impl Fn() -> bool) {
        loop {
            let mut changed = std::pin::pin!(self.inner.engine.changed.notified());
            // Register before checking, so that no notification is missed.
            changed.as_mut().enable();
            if is_so() {
                return;
            }
            changed.await;
        }
    }

    /// Reports that the host is reachable again, so the group sends pending messages immediately
    /// instead of at the next retry.
    pub fn peer_up(&self, host: HostId) {
        self.inner.engine.update(|core, now| core.reconnected(host, now));
    }

    fn check(&self) -> Result<(), GroupError> {
        self.failure().map_or(Ok(()), |failure| Err(failure.into()))
    }

    /// Stops this replica immediately, because it is known to lack entries that it had
    /// acknowledged.
    pub fn distrust(&self, why: &str) {
        self.inner.engine.fail(Failure::Forgot(why.to_owned()));
    }

    /// Why this replica has stopped, if it has.
    pub fn failure(&self) -> Option<Failure> {
        self.inner.engine.health.failure()
    }

    /// Like [`Group::failure`], but allows waiting for the failure.
    pub fn watch_failure(&self) -> watch::Receiver<Option<Failure>> {
        self.inner.engine.health.watch()
    }

    /// The number of members, learners included.
    pub fn size(&self) -> usize {
        self.inner.engine.look(|core| core.effective().membership.nodes().len())
    }

    /// If a committed entry is waiting for space in the state machine, returns the reason. The
    /// receiver can be used to wait for changes.
    pub fn waits_for_room(&self) -> watch::Receiver<Option<String>> {
        self.inner.full.subscribe()
    }

    /// The number of log bytes that a restart would replay.
    pub fn log_bytes_since_checkpoint(&self) -> u64 {
        self.inner.engine.log.bytes_since_position(self.inner.machine.durable_position())
    }

    /// Makes the state machine's current state durable, so that the log can be purged soon after.
    /// An error other than corruption changes nothing.
    pub async fn checkpoint(&self) -> Result<(), crate::machine::MachineError> {
        let done = self.inner.machine.checkpoint().await;
        if let Err(error @ crate::machine::MachineError::Damaged(_)) = &done {
            self.inner.engine.fail(error.clone().into());
        }
        done?;
        self.inner.retention.purge(self.inner.machine.durable_position(), Purge::Forced);
        Ok(())
    }

    /// Stops the replica. The log and the state machine stay open until their owner closes them.
    /// Taking a checkpoint before closing them speeds up the next start. This method is idempotent.
    pub async fn close(&self) {
        self.inner.engine.fail(Failure::Closed);
        self.inner.inbound.stop();
        let tasks = std::mem::take(&mut *locked(&self.inner.tasks));
        for task in tasks {
            task.abort();
            // Ignore the join error, which is expected from an aborted task.
            let _ = task.await;
        }
    }
}

/// Sends snapshots to the followers that need one.
async fn send_snapshots<M: Machine>(
    mut wanted: mpsc::UnboundedReceiver<(Member, u64)>,
    engine: Arc<Engine>,
    machine: Arc<M>,
    outbound: Outbound<M>,
) {
    let mut sending = JoinSet::new();
    while let Some((to, term)) = wanted.recv().await {
        // Removes the finished transfers.
        while sending.try_join_next().is_some() {}
        sending.spawn(outbound.clone().send(engine.clone(), machine.clone(), to, term).boxed());
    }
}
