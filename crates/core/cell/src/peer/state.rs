//! The state that all parts of a peer share.

use crate::peer::alerts::Alerts;
use crate::peer::catalog_refresh::CatalogRefresh;
use crate::peer::check_results::CheckResults;
use crate::peer::client::PeerClient;
use crate::peer::clocks::Clocks;
use crate::peer::disk_health::DiskHealth;
use crate::peer::drives::DriveSet;
use crate::peer::erasure::Erasing;
use crate::peer::facts::PublishedFacts;
use crate::peer::follower_reads::FollowerReadDemand;
use crate::peer::gossip::Gossip;
use crate::peer::groups::Groups;
use crate::peer::index_builds::IndexBuilds;
use crate::peer::issued::IssuedTimestamps;
use crate::peer::jobs::Jobs;
use crate::peer::marks::Marks;
use crate::peer::options::CellOptions;
use crate::peer::random::Random;
use crate::peer::rebuilds::Rebuilds;
use crate::peer::reclaims::Reclaims;
use crate::peer::registry::Registry;
use crate::peer::reports::LeaderReports;
use crate::peer::routing::router::Router;
use crate::peer::routing::routes::Routes;
use skein_catalog::{Catalog, CatalogState};
use skein_cohort::{Cohort, LookUpPool};
use skein_model::{HostId, HybridClock, RaftGroupId, TxClock, locked};
use skein_raft::{CopyThrottle, ReplicaAddr, Speed};
use skein_storage::drives::Drives;
use skein_storage::log::Log;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// Everything that the parts of a peer share. `cell/startup.rs` creates it.
pub(crate) struct PeerState {
    pub(crate) options: CellOptions,
    pub(crate) alerts: Alerts,
    /// The results of the last check for faults.
    pub(crate) check_results: CheckResults,
    /// The wall clocks of this machine and of other peers.
    pub(crate) clocks: Arc<Clocks>,
    pub(crate) catalog: Catalog,
    /// Limits how often this peer asks for a newer catalog.
    pub(crate) catalog_refresh: CatalogRefresh,
    /// All drives. The `drives` and `log` fields refer only to the data directory.
    pub(crate) drive_set: Arc<DriveSet>,
    pub(crate) drives: Arc<dyn Drives>,
    pub(crate) log: Log,
    /// Whether the disk is healthy enough for this peer to be a leader.
    pub(crate) disk_health: DiskHealth,
    pub(crate) random: Arc<Random>,
    /// The start of the shared schedule on which all groups on this peer send heartbeats.
    pub(crate) heartbeats_from: Instant,
    /// Limits the rate at which this peer sends data to new replicas.
    pub(crate) copy_throttle: Arc<CopyThrottle>,
    /// See [`skein_cohort::CohortOptions::scans_at_once`].
    pub(crate) scans_at_once: Arc<Semaphore>,
    /// See [`skein_cohort::CohortOptions::look_ups`].
    pub(crate) look_ups: Arc<LookUpPool>,
    pub(crate) index_builds: IndexBuilds,
    pub(crate) issued: IssuedTimestamps,
    pub(crate) marks: Arc<Marks>,
    pub(crate) rebuilds: Rebuilds,
    pub(crate) client: PeerClient,
    pub(crate) reclaims: Reclaims,
    pub(crate) erasing: Erasing,
    pub(crate) gossip: Gossip,
    pub(crate) facts: PublishedFacts,
    pub(crate) jobs: Jobs,
    pub(crate) services: Registry,
    pub(crate) groups: Groups,
    pub(crate) router: Router,
    /// The cohorts for which this peer is serving follower reads.
    pub(crate) read_demand: FollowerReadDemand,
    pub(crate) routes: watch::Sender<Arc<Routes>>,
    /// What the membership change is waiting for, for each cohort that this peer leads.
    pub(crate) waits: Mutex<BTreeMap<RaftGroupId, String>>,
    /// The row import rate for each cohort that this peer leads.
    pub(crate) speeds: Mutex<BTreeMap<RaftGroupId, Speed>>,
    /// Held while a cohort led by this peer takes over an imported slice. Writes to that slice are
    /// blocked during the takeover, so slices are taken over one at a time.
    pub(crate) opening_slices: Semaphore,
    /// The last reports of all leaders.
    pub(crate) latest_reports: tokio::sync::Mutex<Option<LeaderReports>>,
    /// A weak self-reference, for tasks that must not keep the state alive.
    pub(crate) this: Weak<PeerState>,
    /// Becomes true when the peer shuts down.
    pub(crate) stopping: watch::Sender<bool>,
    /// The tasks that must end before the log closes.
    pub(crate) tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl PeerState {
    /// The newest known catalog.
    pub(crate) fn catalog_state(&self) -> Arc<CatalogState> {
        self.catalog.state().borrow().clone()
    }

    /// This peer's host and directory.
    pub(crate) fn me(&self) -> ReplicaAddr {
        ReplicaAddr { store: self.options.store, host: self.options.host }
    }

    pub(crate) fn weak(&self) -> Weak<PeerState> {
        self.this.clone()
    }

    pub(crate) fn random_u64(&self) -> u64 {
        self.random.random_u64()
    }

    /// Records what a cohort's membership change is waiting for; `None` if it is not waiting.
    pub(crate) fn waits(&self, group: RaftGroupId, what: Option<String>) {
        let mut waits = locked(&self.waits);
        if waits.get(&group) != what.as_ref() {
            tracing::debug!(%group, for_what = what.as_deref().unwrap_or("nothing"), "a cohort \
                 membership change is waiting");
        }
        match what {
            Some(what) => waits.insert(group, what),
            None => waits.remove(&group),
        };
    }

    pub(crate) fn waits_for(&self, group: RaftGroupId) -> Option<String> {
        locked(&self.waits).get(&group).cloned()
    }

    pub(crate) fn speeds(&self) -> MutexGuard<'_, BTreeMap<RaftGroupId, Speed>> {
        locked(&self.speeds)
    }

    /// The cell time in microseconds since the Unix epoch. It equals the wall clock, unless that
    /// has stepped or disagrees with the other peers.
    pub(crate) fn wall(&self) -> u64 {
        self.clocks.now()
    }

    /// The cell's current timestamp. It is at or after every timestamp that a replica on this peer
    /// has issued, seen or promised.
    pub(crate) fn now(&self) -> TxClock {
        let routes = self.routes.borrow();
        let times = routes.replicas.values().map(Cohort::now);
        times.max().unwrap_or_else(|| HybridClock::starting_after(TxClock::ZERO).now(self.wall()))
    }

    /// The other peers that, according to gossip, do not use this catalog version yet.
    pub(crate) fn behind(&self, version: u64) -> BTreeSet<HostId> {
        let view = self.gossip.look();
        view.peers.iter().filter(|(_, peer)| peer.seen < Some(version)).map(|(host, _)| *host).collect()
    }

    /// Updates the router with the current catalog and replicas.
    pub(crate) fn publish_routes(&self) {
        let state = self.catalog_state();
        self.router.leaders().keep(&state.known_groups().map(|known| known.group).collect());
        self.routes.send_replace(Arc::new(Routes::new(state, self.groups.open().clone())));
    }

    /// Whether this peer should avoid leadership because it is draining, is about to stop, or has a
    /// skewed clock.
    pub(crate) fn leads_nothing(&self) -> bool {
        self.gossip.leads_nothing() || self.clocks.is_outvoted()
    }
}
