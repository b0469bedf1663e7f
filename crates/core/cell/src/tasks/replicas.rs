//! The reconciliation loop that opens, creates and removes this peer's cohort replicas to match the
//! catalog.
//!
//! A single task reconciles the replicas after every catalog change and at regular intervals. Only
//! then does this peer publish the catalog version in its `seen` node attribute.
//!
//! Every stored replica is opened, even if this host is no longer in the atlas, because the group
//! may still need its vote. A replica is removed only after the atlas has settled without this host
//! *and* the group's leader has confirmed this, because the local atlas may be stale. Once it has
//! requested confirmation, the replica reports that it is leaving, so that it is not added back to
//! the group.
//!
//! Before a replica is removed, its committed entries are compared with those of the group's
//! leader. If a resharding has replaced the group, the leader first saves the lineage of its
//! entries in the catalog for this purpose. A replica with conflicting entries is marked as
//! diverged and kept.

use crate::peer::drives::Drive;
use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::peer::marks::Distrust;
use crate::peer::state::PeerState;
use crate::tasks::runner::{Job, JobResult, Next};
use skein_api::recovery::ReplicaCondition;
use skein_catalog::{CatalogState, Command};
use skein_cohort::{Cohort, CohortOptions, RequestError};
use skein_model::{Atlas, RaftGroupId, ReplicaId};
use skein_raft::{Lineage, Peers, ReplicaAddr, may_remove};
use skein_storage::blocking;
use skein_storage::drives::ReplicaRecord;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum interval between rounds.
const PERIOD: Duration = Duration::from_secs(1);
/// The timeout for responses from other peers.
const ASK_WITHIN: Duration = Duration::from_secs(2);
/// The delay before retrying a failed attempt to open or remove a replica.
const RETRY: Duration = Duration::from_secs(5);
/// How long startup waits for replicas that are their cohort's only voter.
const LEAD_WITHIN: Duration = Duration::from_secs(20);

/// The job `manage-replicas`.
#[derive(Default)]
pub(crate) struct ManageReplicas {
    removing: BTreeMap<RaftGroupId, Instant>,
    logged: Option<(u64, usize, usize)>,
}

impl Job for ManageReplicas {
    const NAME: &str = "manage-replicas";

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let peer = &cell.peer;
        log_atlas(&peer.catalog_state().atlas, &mut self.logged);
        let _alone = peer.drive_set.replica_changes.lock().await;
        peer.rebuild_replicas().await;
        peer.follow_catalog(&mut self.removing).await;
        report.progress(format_args!("{} replicas", peer.groups.all().len()));
        Ok(Next::Idle(PERIOD))
    }
}

/// Logs a new atlas and the progress of its cohorts.
fn log_atlas(atlas: &Atlas, logged: &mut Option<(u64, usize, usize)>) {
    let count =
        |wanted: fn(&skein_model::Cohort) -> bool| atlas.cohorts.iter().filter(|it| wanted(it)).count();
    let issuing = count(|cohort| matches!(cohort, skein_model::Cohort::Issuing { .. }));
    let moving = count(|cohort| {
        matches!(cohort, skein_model::Cohort::Moving { .. } | skein_model::Cohort::Returning { .. })
    });
    let now = Some((atlas.version, issuing, moving));
    if now == *logged || atlas.is_empty() {
        return;
    }
    *logged = now;
    let (version, cohorts) = (atlas.version, atlas.cohorts.len());
    let settled = cohorts - issuing - moving;
    tracing::info!(version, cohorts, settled, issuing, moving, "atlas updated");
}

impl PeerState {
    /// Brings replicas and routes in line with the newest catalog, and publishes its version.
    pub(crate) async fn follow_catalog(&self, removing: &mut BTreeMap<RaftGroupId, Instant>) {
        let state = self.catalog_state();
        let me = self.me();
        let kept = self.kept(&state).await;
        for known in state.known_groups() {
            let wanted = known.hosts.contains(&me.host) || kept.contains(&known.group);
            // Do not open replicas until this host has joined with its current directory. The
            // catalog may still list a different directory for it.
            if !wanted || state.replica(me.host) != Some(me) {
                continue;
            }
            if self.groups.get(known.group).is_none() && !self.open_replica(known.group).await {
                continue;
            }
            let founders: BTreeSet<ReplicaAddr> = known
                .founders
                .iter()
                .map(|(host, store)| ReplicaAddr { store: *store, host: *host })
                .collect();
            if !known.begun
                && founders.contains(&me)
                && let Some(replica) = self.groups.get(known.group)
                && let Err(error) = replica.initialise(&founders).await
            {
                tracing::warn!(group = %known.group, %error, "cannot start a cohort; retrying");
            }
        }
        self.publish_routes();
        if state.is_bootstrapped() {
            // A cohort settles only after all its hosts have published this version. Saving the
            // addresses first lets them find each other again, whichever host is down.
            self.keep_addrs(&state).await;
            self.gossip.publish(crate::peer::gossip::fact::SEEN, Some(state.version.to_string()));
            self.catalog.saw(me.host, state.version);
        }
        self.remove_replicas(removing).await;
    }

    /// The groups whose local replica is neither running nor deleted.
    async fn kept(&self, state: &CatalogState) -> BTreeSet<RaftGroupId> {
        let known: BTreeSet<RaftGroupId> = state.known_groups().map(|known| known.group).collect();
        let running: BTreeSet<RaftGroupId> = self.groups.open().keys().copied().collect();
        if known.is_subset(&running) {
            return BTreeSet::new();
        }
        match self.stored_groups().await {
            Ok(stored) => &(&stored & &known) - &running,
            Err(error) => {
                tracing::warn!(error, "cannot list the replicas on this peer");
                BTreeSet::new()
            }
        }
    }

    pub(super) async fn open_replica(&self, group: RaftGroupId) -> bool {
        if self.groups.failed().get(&group).is_some_and(|(_, until)| Instant::now() < *until) {
            return false;
        }
        let was_trusted = !self.marks.may_have_forgotten(group);
        match self.open_on_its_drive(group).await {
            Ok(None) => false,
            Ok(Some(cohort)) => {
                self.groups.failed().remove(&group);
                // Hold this lock so that neither transaction recovery nor rollback detection can
                // miss the replica.
                let mut open = self.groups.open();
                crate::tasks::transaction_recovery::begin(
                    self.weak(),
                    group,
                    &cohort,
                    self.stopping.subscribe(),
                );
                if let Some(distrust) = self.marks.distrust_of(group) {
                    cohort.distrust(&distrust.why);
                } else if was_trusted && self.marks.may_have_forgotten(group) {
                    cohort.distrust("this peer's directory is an older copy");
                }
                open.insert(group, cohort);
                true
            }
            Err(error) => {
                tracing::error!(%group, %error, "cannot open a replica; retrying every {RETRY:?}");
                self.groups.failed().insert(group, (error, Instant::now() + RETRY));
                false
            }
        }
    }

    /// Opens a replica on its assigned drive. Returns `None` if a new replica cannot be placed
    /// until the next round.
    async fn open_on_its_drive(&self, group: RaftGroupId) -> Result<Option<Cohort>, RequestError> {
        let (me, state) = (self.me(), self.catalog_state());
        let founder =
            state.known_groups().any(|it| it.group == group && it.founders.get(&me.host) == Some(&me.store));
        // Do not act as an initial member if a rollback may have erased this replica. Initial
        // members have fixed replica IDs, so the new, empty replica would vote in place of the lost
        // one.
        let founder = founder && !self.marks.may_have_forgotten(group);
        let Some(drive) = self.prepare_drive(group, founder).await? else { return Ok(None) };
        Cohort::open(self.cohort_options(group, founder, &drive)).await.map(Some)
    }

    fn cohort_options(&self, group: RaftGroupId, founder: bool, drive: &Drive) -> CohortOptions {
        let (space, options) = (drive.space.clone(), &self.options);
        let state = self.catalog_state();
        CohortOptions {
            group,
            me: self.me(),
            founder,
            is_importer: state.resharding.iter().flat_map(|it| &it.cohorts).any(|new| new.group == group),
            log: drive.log.group(group.0),
            drives: drive.stores.clone(),
            peers: Arc::new(self.client.clone()),
            versions: self.client.versions.clone(),
            timing: options.timing,
            heartbeats_from: self.heartbeats_from,
            throttle: Some(self.copy_throttle.clone()),
            suspend_clock: options.suspend_clock.clone(),
            confirm_reads: options.confirm_reads,
            run: self.random_u64(),
            wall: self.clocks.reader(),
            room: Arc::new(move |space_use| space.check(space_use)),
            entries_in_flight_max: options.entries_in_flight_max,
            overlap_from: options.overlap_from,
            waiting_max: options.waiting_max,
            queue_max: options.queue_max,
            scans_at_once: self.scans_at_once.clone(),
            look_ups: self.look_ups.clone(),
            change_logs_bytes_max: options.change_logs_bytes_max,
            scans_kept_for: options.scans_kept_for,
            checkpoint_log_bytes: options.checkpoint_log_bytes,
        }
    }

    /// Opens the replicas listed in the catalog, and waits until each one that is its cohort's only
    /// voter has become leader.
    ///
    /// # Errors
    ///
    /// Fails if such a replica cannot become leader.
    pub(crate) async fn open_first(&self) -> Result<(), RequestError> {
        let state = self.catalog_state();
        self.follow_catalog(&mut BTreeMap::new()).await;
        for (cohort, facts) in state.atlas.cohorts.iter().zip(&state.cohorts) {
            if !cohort.hosts().eq([self.me().host]) || state.replica(self.me().host) != Some(self.me()) {
                continue;
            }
            match self.groups.get(facts.group) {
                // While a cancelled move is being undone, the Raft group has members that are no
                // longer in the atlas. The replica needs their votes, but cannot wait for them now,
                // because the peer's background tasks have not started yet.
                Some(replica) if replica.status().members.iter().any(|it| it.replica != self.me()) => {}
                Some(replica) => {
                    // If there is still no leader, the peer starts anyway, and the health check
                    // reports the problem.
                    let leads = tokio::time::timeout(LEAD_WITHIN, replica.leads()).await.unwrap_or(Ok(()));
                    // An early replica failure is reported to the caller, unless the replica is
                    // barred from voting: `skein recover` needs a running peer to handle that case.
                    if self.marks.distrust_of(facts.group).is_none() {
                        leads.and(replica.failure().map_or(Ok(()), Err))?;
                    }
                }
                // Start without this replica. The other drives continue to serve their rows, and an
                // alert reports the unavailable replicas.
                None if self.drive_set.table().placed.contains_key(&facts.group) => {}
                None if self.has_lost_the_only_copy(facts.group).await => {}
                None => self.open_on_its_drive(facts.group).await.map(drop)?,
            }
        }
        Ok(())
    }

    /// Removes the replicas that this peer no longer needs, once their leaders have approved the
    /// removal.
    async fn remove_replicas(&self, removing: &mut BTreeMap<RaftGroupId, Instant>) {
        let state = self.catalog_state();
        if !state.is_bootstrapped() {
            return;
        }
        self.report_ended_groups(&state).await;
        let here: BTreeSet<RaftGroupId> = self.groups.open().keys().copied().collect();
        let drives = self.drive_set.clone();
        let stored = match blocking(move || drives.groups()).await {
            Ok(Ok(stored)) => stored,
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot list the stores on this peer");
                return;
            }
            Err(_) => return,
        };
        for group in here.into_iter().chain(stored).collect::<BTreeSet<_>>() {
            let needed = match state.position(group).and_then(|at| state.atlas.cohorts.get(at)) {
                Some(cohort) => !cohort.is_settled() || cohort.hosts().any(|host| host == self.me().host),
                None => {
                    group == RaftGroupId::CATALOG
                        || state.new_cohort(group).is_some()
                        || state.next_group <= group
                }
            };
            if needed && let Some(replica) = self.groups.get(group) {
                replica.retire(false);
            }
            // Keep a replica that is barred from voting until `tasks/rebuild.rs` has handled it,
            // because it may have diverged.
            let needed = needed || self.marks.distrust_of(group).is_some();
            if needed || removing.get(&group).is_some_and(|until| Instant::now() < *until) {
                removing.retain(|it, _| *it != group || !needed);
                continue;
            }
            // Wait for the retired group's lineage, which will arrive with the next catalog
            // version.
            if self.groups.get(group).is_some() && self.catalog_state().ended.get(&group) == Some(&None) {
                continue;
            }
            removing.insert(group, Instant::now() + RETRY);
            match self.may_remove_replica(group).await {
                Ok(true) => {}
                Ok(false) => continue,
                Err(error) => {
                    tracing::warn!(%group, error, "cannot check whether a replica may be removed; retrying");
                    continue;
                }
            }
            match self.remove_replica(group).await {
                Ok(()) => {
                    tracing::info!(%group, "removed the replica, because other peers now hold its rows");
                    removing.remove(&group);
                }
                Err(error) => tracing::warn!(%group, error, "cannot remove a replica; retrying"),
            }
        }
    }

    /// For each replaced group that this peer leads, saves the group's lineage in the catalog.
    async fn report_ended_groups(&self, state: &CatalogState) {
        let unreported = state.ended.iter().filter(|(_, lineage)| lineage.is_none());
        let lineages = unreported.filter_map(|(group, _)| {
            let replica = self.groups.get(*group).filter(|it| it.status().leading && it.status().led)?;
            Some((*group, replica.summary().committed))
        });
        let lineages: BTreeMap<_, _> = lineages.collect();
        if !lineages.is_empty()
            && let Err(error) =
                self.catalog.change(Command::Ended(lineages), Instant::now() + ASK_WITHIN).await
        {
            tracing::debug!(%error, "cannot report the replaced cohorts; retrying");
        }
    }

    /// Whether the group has been retired, and the local replica has no writes that its successors
    /// lack.
    pub(super) async fn may_remove_ended(&self, group: RaftGroupId) -> Result<bool, String> {
        // The local state may be stale, so query the catalog leader.
        let state = self.catalog.read_linearizable(Instant::now() + ASK_WITHIN).await;
        let Some(state) = state.ok().filter(|state| state.has_ended(group)) else { return Ok(false) };
        if self.marks.distrust_of(group).is_some_and(|it| it.condition == ReplicaCondition::Discarded) {
            return Ok(true);
        }
        match state.ended.get(&group) {
            // The group's lineage has not been reported yet. Keep a readable replica, because its
            // vote may be needed to elect a leader that can send the report.
            Some(None) => self.stored_lineage(group).await.map(|own| own.is_none()),
            Some(Some(committed)) => self.is_superseded(group, committed).await,
            // The catalog has no record of the group: either it belonged to a cancelled resharding,
            // or it was retired long ago.
            None => Ok(!self.has_diverged(RaftGroupId::CATALOG)),
        }
    }

    fn has_diverged(&self, group: RaftGroupId) -> bool {
        self.marks.distrust_of(group).is_some_and(|it| it.condition == ReplicaCondition::Diverged)
    }

    /// Opens the local replica and returns the lineage of its committed entries. `None` if the
    /// replica is unreadable or is being deleted.
    pub(super) async fn stored_lineage(&self, group: RaftGroupId) -> Result<Option<Lineage>, String> {
        if self.summary(group).is_none() {
            if self.drive_set.of(group).is_err() || !self.stored_groups().await?.contains(&group) {
                return Ok(None);
            }
            self.open_replica(group).await;
        }
        match self.summary(group) {
            Some(summary) => Ok(Some(summary.committed)),
            None if self.groups.damaged().iter().any(|(damaged, _)| *damaged == group) => Ok(None),
            None => Err("the replica has not opened yet".to_owned()),
        }
    }

    /// Whether the group's `committed` entries supersede the local replica. A replica with
    /// conflicting entries is recorded as diverged.
    async fn is_superseded(&self, group: RaftGroupId, committed: &Lineage) -> Result<bool, String> {
        if self.stored_lineage(group).await?.is_some_and(|own| own.conflicts_with(committed)) {
            self.note_divergence(group).await?;
            return Ok(false);
        }
        // Keep the replica if this peer's catalog has diverged, because the operator may still
        // choose that catalog, which lists the replica.
        Ok(!self.has_diverged(RaftGroupId::CATALOG))
    }

    /// Stops a replica until an operator decides what to do with it.
    pub(super) async fn note_divergence(&self, group: RaftGroupId) -> Result<(), String> {
        let why = "the replica's committed entries differ from those of the leader".to_owned();
        tracing::error!(%group, why, "a replica has diverged; preserving its data");
        let diverged = Distrust { condition: ReplicaCondition::Diverged, why };
        self.marks.lose([(group, diverged)].into()).await.map_err(|error| error.to_string())
    }

    /// Whether this peer's replica can be removed because no member depends on it, now or in the
    /// future.
    async fn may_remove_replica(&self, group: RaftGroupId) -> Result<bool, String> {
        let me = self.me();
        if self.catalog_state().position(group).is_none() {
            return self.may_remove_ended(group).await;
        }
        let open = self.groups.get(group);
        let replica_id = match &open {
            Some(replica) => replica.replica_id(),
            None => {
                let drives = self.drive_set.clone();
                let replica_id = blocking(move || drives.replica_record(group))
                    .await
                    .map_err(|error| error.to_string())?;
                match replica_id.map_err(|error| error.to_string())? {
                    Some(ReplicaRecord::Exists(replica_id)) => replica_id,
                    // The removal was already confirmed, but the deletion was interrupted.
                    Some(ReplicaRecord::Removed) => return Ok(true),
                    None => ReplicaId::of_store(me.store),
                }
            }
        };
        // Fetch the latest catalog, because the local atlas may be stale and this host may have
        // been added back to the cohort.
        let Ok(state) = self.catalog.read_linearizable(Instant::now() + ASK_WITHIN).await else {
            return Ok(false);
        };
        let Some(cohort) = state.position(group).and_then(|at| state.atlas.cohorts.get(at)) else {
            return Ok(false);
        };
        if !cohort.is_settled() || cohort.hosts().any(|host| host == me.host) {
            return Ok(false);
        }
        if let Some(replica) = &open {
            replica.retire(true);
        }
        let peers: Arc<dyn Peers> = Arc::new(self.client.clone());
        let others = state.replicas(&cohort.hosts().collect::<BTreeSet<_>>());
        match may_remove(&peers, group, replica_id, &others, ASK_WITHIN).await {
            Some(committed) => self.is_superseded(group, &committed).await,
            None => Ok(false),
        }
    }

    /// Replaces the catalog replica of a peer that has left the catalog's group with an empty one,
    /// because it no longer learns of removed secrets. The error says what to wait for.
    pub(super) async fn empty_former_catalog_replica(&self) -> Result<(), String> {
        let (group, replica, state) = (RaftGroupId::CATALOG, self.catalog.group(), self.catalog_state());
        let is_empty = replica.status().log_end == 0 && !self.catalog.applied_state().is_bootstrapped();
        if is_empty || state.catalog_replicas().contains(&self.me()) {
            return Ok(());
        }
        if replica.failure().is_none()
            && self.marks.distrust_of(group).is_none()
            && !self.is_rebuilding(group)
        {
            replica.retire(true);
            let peers: Arc<dyn Peers> = Arc::new(self.client.clone());
            if let Some(committed) =
                may_remove(&peers, group, replica.replica_id(), &state.catalog_replicas(), ASK_WITHIN).await
                && self.is_superseded(group, &committed).await == Ok(true)
            {
                let renewed = self.catalog.renew(self.drives.clone(), ReplicaId(self.random_u64())).await;
                return renewed.map_err(|error| format!("deleting its former copy of the catalog: {error}"));
            }
            replica.retire(false);
        }
        Err("it is leaving the catalog's replicas".to_owned())
    }

    pub(super) async fn remove_replica(&self, group: RaftGroupId) -> Result<(), String> {
        let open = self.groups.open().remove(&group);
        self.publish_routes();
        if let Some(replica) = open {
            replica.halt().await;
        }
        self.delete_replica(group).await.map_err(|error| error.to_string())
    }
}
