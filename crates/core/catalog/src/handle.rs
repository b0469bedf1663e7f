//! A peer's handle on the catalog: the newest known state, this peer's replica of the catalog's
//! Raft group, and request routing to the leader.

mod bootstrap;
mod driver;
mod leader;
pub(crate) mod store;
mod upgrade;

use crate::command::{Command, Outcome, Request, Requester, barred};
use crate::errors::{CatalogError, OpenCatalogError};
use crate::file::{self, REPLICA};
use crate::known::{Known, TwoBootstraps};
use crate::link::CatalogLink;
use crate::machine::CatalogMachine;
use crate::recovery::ForcedCatalog;
use crate::state::{BootstrapId, CatalogState};
use crate::supervisor::{Observed, Report};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use serde::{Deserialize, Serialize};
use skein_cohort::{RequestError, record_replica, remove_replica};
use skein_model::{
    HostId, PeerKey, RaftGroupId, ReplicaId, StoreId, VersionGate, locked, read_locked, write_locked,
};
use skein_raft::{Failure, Group, GroupError, GroupOptions, PeerError, ReplicaAddr, Role};
use skein_storage::disk::Disk;
use skein_storage::drives::Drives;
use skein_storage::log::GroupLog;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// The timeout for applying the log during a forced recovery.
const APPLIED_WITHIN: Duration = Duration::from_secs(20);

/// A source of random numbers. No two peers, and no two processes of one peer, may use the same
/// sequence, because the numbers identify requests.
pub type RandomSource = Arc<dyn Fn() -> u64 + Send + Sync>;

/// The options for opening a peer's catalog.
pub struct CatalogOptions {
    /// The disk that holds the catalog files.
    pub files: Arc<dyn Disk>,
    /// The log of group [`skein_model::RaftGroupId::CATALOG`].
    pub log: GroupLog,
    /// The replica options; `me` is this peer.
    pub group: GroupOptions,
    /// Connects to the catalogs of other peers.
    pub link: Arc<dyn CatalogLink>,
    /// The source of randomness for request IDs, bootstrap IDs and delays.
    pub random: RandomSource,
    /// The gate at which the catalog activates cell versions.
    pub versions: VersionGate,
}

/// A handle to this peer's catalog. Clones refer to the same catalog.
#[derive(Clone)]
pub struct Catalog {
    pub(crate) inner: Arc<Inner>,
    tasks: Arc<Tasks>,
}

pub(crate) struct Inner {
    pub(crate) me: ReplicaAddr,
    pub(crate) files: Arc<dyn Disk>,
    pub(crate) link: Arc<dyn CatalogLink>,
    pub(crate) random: RandomSource,
    pub(crate) known: Known,
    pub(crate) machine: Arc<CatalogMachine>,
    /// This peer's catalog replica, which is replaced when it is [renewed](Catalog::renew).
    replica: RwLock<Group<CatalogMachine>>,
    options: GroupOptions,
    log: GroupLog,
    pub(crate) bootstrap: bootstrap::BootstrapState,
    pub(crate) observed: Mutex<Observed>,
    /// Wakes the supervisor when there is a new observation.
    pub(crate) news: Notify,
    /// The last known leader.
    pub(crate) leader: Mutex<Option<HostId>>,
}

/// The background tasks, which stop when the last handle is dropped.
struct Tasks(Mutex<Vec<JoinHandle<()>>>);

impl Tasks {
    fn stop(&self) {
        locked(&self.0).drain(..).for_each(|task| task.abort());
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        self.stop();
    }
}

/// A compact summary (a few dozen bytes) of a peer's catalog state, distributed by gossip.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// The cell's bootstrap ID.
    pub bootstrap_id: Option<BootstrapId>,
    /// The version of the catalog; 0 for none.
    pub version: u64,
    /// The atlas version.
    pub atlas_version: u64,
    /// The schema version.
    pub schema_version: u64,
    /// The hosts that replicate the catalog.
    pub members: BTreeSet<HostId>,
}

impl Summary {
    /// The summary of a state.
    pub fn of(state: &CatalogState) -> Summary {
        Summary {
            bootstrap_id: state.bootstrap_id,
            version: state.version,
            atlas_version: state.atlas.version,
            schema_version: state.schema_version,
            members: state.catalog_hosts(),
        }
    }

    /// Encodes the summary.
    pub fn encode(&self) -> Bytes {
        crate::link::encode(self)
    }

    /// Decodes the output of [`Summary::encode`]. Returns `None` for malformed input.
    pub fn decode(bytes: &[u8]) -> Option<Summary> {
        crate::link::decode(bytes).ok()
    }
}

/// The catalog's group, as this peer sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogInfo {
    /// The version of the newest known state; 0 before the bootstrap.
    pub version: u64,
    /// The newest known term; 0 if this peer is not a member.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<HostId>,
    /// Whether this peer is the leader.
    pub leading: bool,
    /// The number of log entries applied here.
    pub applied: u64,
    /// The number of log entries that this peer knows to be committed.
    pub committed: u64,
    /// The hosts that should replicate the catalog.
    pub members: BTreeSet<HostId>,
    /// The voters known to this peer's replica; empty if the peer is not a member.
    pub voters: BTreeSet<ReplicaAddr>,
    /// The error that stopped this peer's replica, if any.
    pub failure: Option<String>,
}

impl Catalog {
    /// Loads the newest state that this peer has learned, and opens its catalog replica. If the
    /// peer is not a member of the catalog's Raft group, the replica stays idle until the peer is
    /// added.
    ///
    /// A bootstrap that was interrupted by a crash is finished in the background. Wait for it with
    /// [`Catalog::state`].
    pub fn open(options: CatalogOptions) -> BoxFuture<'static, Result<Catalog, OpenCatalogError>> {
        Box::pin(async move {
            let (files, supported) = (options.files.clone(), options.versions.supported());
            let versions = options.versions;
            let read = move || -> Result<_, file::FileError> {
                let known = Known::open(files.clone(), versions)?;
                let saved = file::read_supported(&*files, REPLICA, supported)?;
                let intent = file::read_intent(&*files)?;
                Ok((saved, intent, known))
            };
            let read = skein_storage::blocking(read).await.map_err(|unfinished| file::FileError::Io {
                verb: "read",
                file: options.files.describe(REPLICA),
                source: unfinished.into(),
            })?;
            let (saved, intent, known) = read?;
            let me = options.group.me;
            known.learn(saved.content.state.clone()).await?;
            let machine = Arc::new(CatalogMachine::new(options.files.clone(), saved, supported));
            let (log, options_of_group) = (options.log, options.group);
            let opened = Group::open(log.clone(), machine.clone(), options_of_group.clone()).await;
            let group = match opened {
                // Other hosts also hold the catalog, so this peer can start and then rebuild its
                // replica.
                Err(GroupError::Stopped(failure @ Failure::Damaged(_)))
                    if known.state().catalog_hosts().iter().any(|host| *host != me.host) =>
                {
                    Group::stopped(log.clone(), machine.clone(), options_of_group.clone(), failure)
                }
                opened => opened?,
            };
            let inner = Arc::new(Inner {
                me,
                files: options.files,
                link: options.link,
                random: options.random,
                known,
                machine,
                replica: RwLock::new(group),
                options: options_of_group,
                log,
                bootstrap: bootstrap::BootstrapState::new(intent),
                observed: Mutex::default(),
                news: Notify::new(),
                leader: Mutex::new(None),
            });
            let tasks = driver::start(&inner);
            Ok(Catalog { inner, tasks: Arc::new(Tasks(Mutex::new(tasks))) })
        })
    }

    /// The newest known state. The receiver can wait for changes.
    pub fn state(&self) -> watch::Receiver<Arc<CatalogState>> {
        self.inner.known.watch()
    }

    /// The conflicting bootstrap, if this peer has detected another cell with the same ID. The
    /// transport keeps the two cells isolated.
    pub fn conflict(&self) -> watch::Receiver<Option<TwoBootstraps>> {
        self.inner.known.conflict()
    }

    /// The summary to spread by gossip.
    pub fn summary(&self) -> Summary {
        Summary::of(&self.inner.known.state())
    }

    /// Adopts another peer's state if it is newer than the known state, and returns whether it was
    /// adopted. The state is persisted before use, unless the disk write fails.
    ///
    /// # Errors
    ///
    /// [`TwoBootstraps`] if the state belongs to another cell, in which case it is ignored.
    pub fn learn(&self, state: Arc<CatalogState>) -> BoxFuture<'_, Result<bool, TwoBootstraps>> {
        Box::pin(async move { self.inner.known.learn(state).await })
    }

    /// Fetches the state described by a summary, trying the given hosts in order. Returns whether
    /// the state was new to this peer.
    ///
    /// # Errors
    ///
    /// [`CatalogError::TwoBootstraps`] if the summary belongs to another cell;
    /// [`CatalogError::NotLed`] if no host responded before the deadline.
    pub fn catch_up<'a>(
        &'a self,
        summary: &'a Summary,
        hosts: &'a [HostId],
        deadline: Instant,
    ) -> BoxFuture<'a, Result<bool, CatalogError>> {
        Box::pin(async move { self.inner.catch_up(summary, hosts, deadline).await })
    }

    /// Decides whether to accept a connection from a peer with this host ID, directory and catalog
    /// version. The error message is intended for the connecting peer's operator.
    ///
    /// A peer with a newer catalog is always accepted, because its directory may have been replaced
    /// while this peer was offline. If all other peers' directories were replaced, this peer would
    /// have no other way to find out.
    pub fn admit(
        &self,
        host: HostId,
        store: StoreId,
        key: Option<PeerKey>,
        version: u64,
    ) -> Result<(), String> {
        let state = self.inner.known.state();
        if state.excludes(host, store, version) {
            return Err(crate::Refusal::Excluded { host, store }.to_string());
        }
        if state.peer_keys.rejects(host, key) {
            return Err(barred(host));
        }
        match state.members.get(&host) {
            Some(known) if *known != store && version <= state.version => {
                let refusal = crate::Refusal::OtherStore { host, known: *known, joining: store };
                Err(refusal.to_string())
            }
            _ => Ok(()),
        }
    }

    /// Sends a change to the leader, and retries until the deadline. The change takes effect at
    /// most once.
    ///
    /// # Errors
    ///
    /// After [`CatalogError::Unknown`] the change may have taken effect. After any other error it
    /// has not, and will not.
    pub fn change(
        &self,
        command: Command,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Outcome, CatalogError>> {
        Box::pin(async move { self.change_for(None, command, deadline).await })
    }

    /// Like [`Catalog::change`], but on behalf of a user. The change appears in [`Catalog::audit`].
    pub fn change_for(
        &self,
        by: Option<Requester>,
        command: Command,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Outcome, CatalogError>> {
        Box::pin(async move { self.inner.change(by, command, deadline).await })
    }

    /// Applies target cohorts. Bootstraps the cell with them if it does not exist yet; otherwise
    /// changes the atlas.
    ///
    /// The first host of cohort 0 bootstraps the cell. All hosts that it can reach become members.
    ///
    /// # Errors
    ///
    /// Any error from [`Catalog::change`] or from the bootstrap.
    pub fn put_atlas(
        &self,
        by: Option<Requester>,
        targets: Vec<skein_model::Cohort>,
        if_version: Option<u64>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Outcome, CatalogError>> {
        Box::pin(async move { self.inner.put_atlas(by, targets, if_version, deadline).await })
    }

    /// Returns a state that includes every change acknowledged before this call.
    pub fn read_linearizable(
        &self,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Arc<CatalogState>, CatalogError>> {
        Box::pin(async move { self.inner.read_state(deadline).await })
    }

    /// Pushes this peer's state to the connected peers, so that an acknowledged change takes effect
    /// on them too. Waits for at most half a second.
    pub fn spread(&self, deadline: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.inner.spread(deadline).await;
        })
    }

    /// Records the catalog version that a host is using, as input to the supervisor. This call is
    /// cheap, and should be made regularly for every host in the atlas, including this one.
    pub fn saw(&self, host: HostId, version: u64) {
        let mut observed = self.inner.observed();
        if observed.seen(host) < version {
            observed.saw(host, version);
            drop(observed);
            self.inner.news.notify_one();
        }
    }

    /// Reports the state of a cohort's Raft group to the catalog leader. Call this about once a
    /// second until the catalog reflects the report.
    pub fn report(&self, report: Report, deadline: Instant) -> BoxFuture<'_, Result<(), CatalogError>> {
        Box::pin(async move { self.inner.report(report, deadline).await })
    }

    /// Handles a request that another host's catalog sent with [`CatalogLink::ask`].
    pub fn answer(&self, from: HostId, body: Bytes, deadline: Instant) -> BoxFuture<'_, Bytes> {
        Box::pin(async move { self.inner.answer(from, body, deadline).await })
    }

    /// Handles a request from another catalog replica.
    pub async fn handle_request(&self, from: ReplicaAddr, body: Bytes) -> Result<Bytes, GroupError> {
        self.inner.group().handle_request(from, body).await
    }

    /// Sends a stream to another replica of the catalog's group.
    pub fn handle_fetch(
        &self,
        from: ReplicaAddr,
        body: Bytes,
    ) -> BoxStream<'static, Result<Bytes, PeerError>> {
        self.inner.group().handle_fetch(from, body)
    }

    /// The leader of the catalog's group, according to this peer's replica.
    pub fn role(&self) -> watch::Receiver<Role> {
        self.inner.group().role()
    }

    /// On a peer that is not a member, asks other peers for the catalog's leader. If none responds
    /// before the deadline, the last known leader is forgotten. Members know the leader from Raft.
    pub fn look_for_leader(&self, deadline: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.inner.look_for_leader(deadline).await;
        })
    }

    /// The catalog's group, as this peer sees it.
    pub fn info(&self) -> CatalogInfo {
        let inner = &self.inner;
        let state = inner.known.state();
        let group = inner.group().status();
        CatalogInfo {
            version: state.version,
            term: group.term,
            leader: group.leader.map(|leader| leader.host).or(inner.last_leader()),
            leading: group.leading,
            applied: group.applied_end,
            committed: group.committed_end,
            members: state.catalog_hosts(),
            voters: group.committed_voters.into_iter().collect(),
            failure: group.failure.map(|failure| failure.to_string()),
        }
    }

    /// The whole content of this peer's replica. Replicas that have applied the same number of
    /// entries return the same bytes. `None` if this peer keeps no replica.
    pub fn held(&self) -> Option<Vec<u8>> {
        let machine = &self.inner.machine;
        let kept = self.inner.known.state().catalog_replicas().contains(&self.inner.me);
        kept.then(|| machine.look(crate::file::encode))
    }

    /// The state applied by the local replica, ignoring any state learned from other peers.
    pub fn applied_state(&self) -> Arc<CatalogState> {
        self.inner.machine.look(|content| content.state.clone())
    }

    /// Whether this peer's replica is the only one.
    fn is_only_replica(&self) -> bool {
        matches!(&self.inner.group().status().members[..], [only] if only.replica == self.inner.me)
    }

    /// Returns the catalog data for a new data directory: the whole replica if it is the only
    /// replica, and otherwise the newest known state.
    pub fn copy(&self) -> file::Saved {
        match self.is_only_replica() {
            true => self.inner.machine.saved(),
            false => file::learned(&self.inner.known.state()),
        }
    }

    /// The version and log position of the data that [`Catalog::copy`] would return. Returns `None`
    /// while the catalog's only replica is replaying its log after startup, because a copy taken
    /// now would be staler than one taken before the restart.
    pub fn copy_position(&self) -> Option<(u64, u64)> {
        let (known, machine) = (self.inner.known.state().version, &self.inner.machine);
        if !self.is_only_replica() {
            return Some((known, 0));
        }
        let version = machine.state().borrow().version;
        (known <= version).then(|| (version, *machine.position().borrow()))
    }

    /// This peer's replica of the catalog's group.
    pub fn group(&self) -> Group<CatalogMachine> {
        self.inner.group()
    }

    /// Replaces this peer's replica with an empty replica that has a new ID.
    ///
    /// # Errors
    ///
    /// Returns the cause of the failure. The caller should retry.
    pub fn renew(
        &self,
        drives: Arc<dyn Drives>,
        drawn: ReplicaId,
    ) -> BoxFuture<'_, Result<(), RequestError>> {
        Box::pin(async move {
            let inner = &self.inner;
            self.tasks.stop();
            inner.group().close().await;
            remove_replica(drives.clone(), RaftGroupId::CATALOG, &inner.log).await?;
            inner.machine.clear().await.map_err(Failure::from)?;
            record_replica(drives, RaftGroupId::CATALOG, drawn).await?;
            self.resume(inner.open_replica(drawn).await?);
            Ok(())
        })
    }

    /// Makes this peer's replica the only member of the catalog's group, and records the recovery.
    /// Changes that only other replicas have are lost.
    ///
    /// # Errors
    ///
    /// Returns the cause of the failure. The replica is left stopped, and the call may be retried.
    pub fn force(&self, forced: ForcedCatalog) -> BoxFuture<'_, Result<(), RequestError>> {
        Box::pin(async move {
            let inner = &self.inner;
            let replica_id = inner.group().replica_id();
            self.tasks.stop();
            inner.group().force_single_member(forced.term).await?;
            // Open the replica temporarily, just to apply the rest of the log. No request can reach
            // this instance.
            let applying = inner.open_replica(replica_id).await?;
            let mut role = applying.role();
            let led = tokio::time::timeout(APPLIED_WITHIN, role.wait_for(|role| role.leading)).await;
            let led = led.is_ok_and(|led| led.is_ok());
            let failure = applying.failure();
            applying.close().await;
            if !led {
                let detail = "the catalog's log entries were not applied in time".to_owned();
                return Err(failure.map_or(RequestError::DiskFailed { detail }, RequestError::from));
            }
            let saved = forced.apply(inner.machine.saved(), inner.draw_id()).map_err(Failure::from)?;
            inner.machine.replace(saved).await.map_err(Failure::from)?;
            self.resume(inner.open_replica(replica_id).await?);
            Ok(())
        })
    }

    /// Activates a newly opened replica.
    fn resume(&self, replica: Group<CatalogMachine>) {
        *write_locked(&self.inner.replica) = replica;
        *locked(&self.tasks.0) = driver::start(&self.inner);
    }

    /// Stops the background tasks and this peer's replica. The log stays open. A second call does
    /// nothing.
    pub fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.tasks.stop();
            // A failed checkpoint only slows the next startup, because all changes are still in the
            // log.
            if let Err(error) = self.inner.group().checkpoint().await {
                tracing::debug!(%error, "cannot write the catalog's file during shutdown");
            }
            if let Err(error) = self.inner.known.keep().await {
                tracing::warn!(%error, "cannot save the catalog for the next startup");
            }
            self.inner.group().close().await;
        })
    }
}

impl Inner {
    pub(crate) fn group(&self) -> Group<CatalogMachine> {
        read_locked(&self.replica).clone()
    }

    async fn open_replica(&self, replica_id: ReplicaId) -> Result<Group<CatalogMachine>, RequestError> {
        let options = GroupOptions { replica_id, ..self.options.clone() };
        let opened = Group::open(self.log.clone(), self.machine.clone(), options).await;
        opened.map_err(|error| RequestError::Damaged { detail: error.to_string() })
    }

    pub(crate) fn observed(&self) -> std::sync::MutexGuard<'_, Observed> {
        locked(&self.observed)
    }

    /// Creates a new request, as opposed to a retry.
    pub(crate) fn request(&self, command: Command) -> Request {
        // `after` must be a committed index. Both the known state and the applied position contain
        // only committed entries, so use whichever is later.
        let after = self.known.state().version.max((*self.machine.position().borrow()).saturating_sub(1));
        Request { id: self.draw_id(), after, again: false, by: None, command }
    }

    pub(crate) fn draw_id(&self) -> u128 {
        u128::from((self.random)()) << 64 | u128::from((self.random)())
    }
}

#[cfg(test)]
skein_testkit::golden_layout!(golden_catalog_summary, skein_model::CellVersion::FIRST, Summary);
