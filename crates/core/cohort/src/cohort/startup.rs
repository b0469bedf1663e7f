//! Replica startup and options.

use super::{Cohort, Inner, LookUpPool};
use crate::leader::proposer::{Proposer, ProposerState, Room};
use crate::replica::change_log::ChangeLogs;
use crate::replica::pins::Pins;
use crate::replica::replica_id::Beginning;
use crate::replica::rows_machine::RowsMachine;
use crate::replica::shared::{Shared, WallClock};
use crate::rules::error::RequestError;
use futures_util::FutureExt;
use skein_model::{RaftGroupId, ReplicaId, VersionGate, splitmix};
use skein_raft::{Failure, Group, GroupOptions, Peers, ReplicaAddr, SuspendClock, Throttle, Timing};
use skein_storage::blocking;
use skein_storage::drives::Drives;
use skein_storage::log::GroupLog;
use skein_storage::rows::Rows;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

/// Replica options.
#[derive(Clone)]
pub struct CohortOptions {
    /// The ID of the group that replicates the cohort.
    pub group: RaftGroupId,
    /// The address of this replica.
    pub me: ReplicaAddr,
    /// Whether this store is one of the group's initial members, whose replicas do not need a
    /// random replica ID.
    pub founder: bool,
    /// Whether a resharding is creating the cohort, which then gets all its rows from others.
    pub is_importer: bool,
    /// The group's log.
    pub log: GroupLog,
    /// Provides access to the row store.
    pub drives: Arc<dyn Drives>,
    /// The connections to the other replicas.
    pub peers: Arc<dyn Peers>,
    /// Determines the format of log entries.
    pub versions: VersionGate,
    /// The timing of heartbeats and elections.
    pub timing: Timing,
    /// When heartbeats are sent; see [`GroupOptions::heartbeats_from`].
    pub heartbeats_from: Instant,
    /// Throttles the snapshots that this replica sends; `None` for no limit.
    pub throttle: Option<Arc<dyn Throttle>>,
    /// Reports how long the machine has been suspended; `None` if the machine cannot be suspended.
    pub suspend_clock: Option<SuspendClock>,
    /// See [`GroupOptions::confirm_reads`].
    pub confirm_reads: bool,
    /// A number that has never been used on any host. It identifies the entries proposed by this
    /// process and seeds the replica's random number generator.
    pub run: u64,
    /// Returns microseconds since the Unix epoch.
    pub wall: WallClock,
    /// Checks whether the disk has space for more writes.
    pub room: Room,
    /// The maximum number of entries that are proposed but not yet applied.
    pub entries_in_flight_max: usize,
    /// The minimum number of clients per replica at which proposals are pipelined. A lower value
    /// keeps the CPUs busy during disk writes. A higher value produces larger entries, which
    /// amortises the per-entry cost (paid by every replica) over more clients.
    pub overlap_from: usize,
    /// The maximum number of transactions waiting for the sequencer. Additional transactions are
    /// rejected.
    pub waiting_max: usize,
    /// New transactions are rejected while the head of the queue has been waiting longer than this.
    /// Setting it to half the client timeout leaves the other half for committing the entry.
    pub queue_max: Duration,
    /// Limits concurrent scan chunk reads across all cohorts on the peer. A higher limit would only
    /// take CPU time away from writers.
    pub scans_at_once: Arc<Semaphore>,
    /// Limits the memory used by expensive transactions across all cohorts on the peer.
    pub look_ups: Arc<LookUpPool>,
    /// The size limit, in bytes, for change logs, which hold writes to rows that are moving to
    /// other cohorts. If the limit is too low, the importers have to read all rows again.
    pub change_logs_bytes_max: usize,
    /// How long history stays readable after the last request of a scan:
    /// [`KEPT_FOR`](crate::KEPT_FOR), except in tests.
    pub scans_kept_for: Duration,
    /// The store is checkpointed and the log is purged once the log has grown by this many bytes
    /// since the last checkpoint.
    pub checkpoint_log_bytes: u64,
}

impl Cohort {
    /// Opens the replica's store and starts Raft, which replays the entries that are known to be
    /// committed but are missing from the store.
    ///
    /// Returns even if the cohort has no leader yet. A new replica waits until it is
    /// [initialised](Cohort::initialise) or a leader adds it.
    ///
    /// # Errors
    ///
    /// Fails if the replica cannot run, in which case no tasks are left running.
    pub async fn open(options: CohortOptions) -> Result<Cohort, RequestError> {
        let (drives, id) = (options.drives.clone(), options.group);
        let replica_id = Beginning {
            drives: &options.drives,
            group: id,
            log: &options.log,
            store: options.me.store,
            founder: options.founder,
            drawn: ReplicaId(splitmix::mix(options.run)),
        };
        let replica_id = replica_id.begin().await?;
        let opened = blocking(move || -> Result<Rows, RequestError> { Ok(Rows::open(drives.open(id)?)?) });
        let rows = opened.await.map_err(|e| RequestError::DiskFailed { detail: e.to_string() })??;
        let (scans, change_logs) =
            (options.scans_at_once.clone(), ChangeLogs::new(options.change_logs_bytes_max));
        let pins = Pins::new(options.scans_kept_for);
        let shared = Arc::new(Shared::new(
            options.wall.clone(),
            rows,
            scans,
            change_logs,
            pins,
            options.versions.clone(),
        ));
        let machine = RowsMachine::open(id, options.run, options.drives.clone(), shared.clone())?;
        let failing = shared.clone();
        let group_options = GroupOptions {
            me: options.me,
            replica_id,
            group: id,
            peers: options.peers.clone(),
            timing: options.timing,
            heartbeats_from: options.heartbeats_from,
            seed: options.run,
            checkpoint_log_bytes: options.checkpoint_log_bytes,
            throttle: options.throttle.clone(),
            suspend_clock: options.suspend_clock.clone(),
            confirm_reads: options.confirm_reads,
            on_failure: Arc::new(move |failure: &Failure| match failure {
                Failure::Closed => {
                    failing.fail_quietly(RequestError::Closing);
                }
                failure => failing.fail(failure.clone().into()),
            }),
        };
        let opened = Group::open(options.log.clone(), Arc::new(machine), group_options).await;
        let group = opened.map_err(|e| shared.failure().unwrap_or_else(|| e.into()))?;
        tokio::spawn(follow_room(group.waits_for_room(), shared.clone()).boxed());
        let (requests, receiver) = mpsc::channel(options.waiting_max.max(1));
        let proposer = Proposer {
            shared: shared.clone(),
            group: group.clone(),
            role: group.role(),
            log: options.log.clone(),
            room: options.room.clone(),
            run: options.run,
            in_flight_max: options.entries_in_flight_max.max(1),
            overlap_from: options.overlap_from,
            may_block: Handle::try_current().is_ok_and(|runtime| 2 <= runtime.metrics().num_workers()),
            throttle: options.throttle.clone(),
            state: ProposerState::new(),
            entry_transactions: metrics::histogram!("skein_entry_transactions"),
            entries: metrics::counter!("skein_entries_total"),
        };
        tokio::spawn(proposer.run(receiver).boxed());
        let CohortOptions { drives, log, waiting_max, queue_max, throttle, is_importer, .. } = options;
        let relocating = false.into();
        let look_ups = options.look_ups;
        let inner = Inner {
            shared,
            group,
            drives,
            log,
            id,
            requests,
            look_ups,
            waiting_max,
            queue_max,
            relocating,
            is_importer,
            own_transactions: 0.into(),
            throttle,
        };
        Ok(Cohort { inner: Arc::new(inner) })
    }
}

/// Notifies the cohort when an entry is waiting for space in the store.
async fn follow_room(mut room: tokio::sync::watch::Receiver<Option<String>>, shared: Arc<Shared>) {
    while room.changed().await.is_ok() {
        shared.set_store_full(room.borrow_and_update().clone());
    }
}
