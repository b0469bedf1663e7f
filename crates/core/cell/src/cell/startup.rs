//! The startup sequence of a peer: drives, log, catalog and replicas, and then the connections to
//! other peers.

use crate::cell::Cell;
use crate::peer::alerts::Alerts;
use crate::peer::catalog_refresh::CatalogRefresh;
use crate::peer::check_results::CheckResults;
use crate::peer::client::{HailResults, PeerClient};
use crate::peer::clocks::Clocks;
use crate::peer::disk_health::DiskHealth;
use crate::peer::disk_space::DiskSpace;
use crate::peer::drives::DriveSet;
use crate::peer::follower_reads::FollowerReadDemand;
use crate::peer::gossip::{Gossip, Inbox, Setup, fact};
use crate::peer::groups::Groups;
use crate::peer::marks::Marks;
use crate::peer::options::{CellOptions, OpenError};
use crate::peer::random::Random;
use crate::peer::rebuilds::Rebuilds;
use crate::peer::reclaims::Reclaims;
use crate::peer::routing::router::Router;
use crate::peer::routing::routes::Routes;
use crate::peer::server::PeerServer;
use crate::peer::state::PeerState;
use crate::tasks::runner::OnStop;
use crate::tasks::{self, advertised_addr};
use futures_util::future::BoxFuture;
use skein_api::alerts::AlertKind;
use skein_catalog::{Catalog, CatalogOptions, file};
use skein_cohort::{record_replica, remove_replica};
use skein_gossip::Peer;
use skein_model::{Cohort, RaftGroupId, ReplicaId, VersionGate, locked};
use skein_raft::{CopyThrottle, GroupOptions, ReplicaAddr};
use skein_storage::blocking;
use skein_storage::drives::{Drives, RealDrives, ReplicaRecord};
use skein_storage::engine::EngineOptions;
use skein_storage::log::Log;
use skein_transport::Transport;
use skein_transport::lan::Lan;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

/// The timeout for bootstrapping a cell that contains only this host.
const BOOTSTRAP_WITHIN: Duration = Duration::from_secs(20);
/// How long a peer waits for a clock reading from another peer before it may become a leader.
const COMPARED_WITHIN: Duration = Duration::from_secs(1);
/// How long startup waits for the newest catalog.
const CATALOG_WITHIN: Duration = Duration::from_secs(2);
/// The number of scan chunks read concurrently per CPU. One can wait for the disk while another
/// uses the CPU.
const SCANS_PER_PROCESSOR: usize = 2;

impl Cell {
    /// Opens the store and performs crash recovery. If the atlas contains only this host, the peer
    /// is ready to serve rows on return. Otherwise, it discovers the other peers in the background.
    ///
    /// `docs/format/index.md` describes the store's directory.
    pub fn open(options: CellOptions) -> BoxFuture<'static, Result<Cell, OpenError>> {
        // Without boxing, each calling crate would recompile all of the peer's tasks.
        Box::pin(Cell::assemble(options))
    }

    async fn assemble(options: CellOptions) -> Result<Cell, OpenError> {
        let me = ReplicaAddr { store: options.store, host: options.host };
        let (drives, log) = open_drives(&options).await?;
        let disk_space = DiskSpace::new(drives.log_disk(), options.disk_reserve_bytes);
        let drive_set = DriveSet::open(&options, drives.clone(), log.clone(), disk_space.clone()).await?;
        let random = Arc::new(Random::new(options.seed));
        let (gossip, inbox) = Gossip::new();
        let hosts = options.hail.iter().map(|(host, _)| *host).filter(|host| *host != options.host).collect();
        let unanswered = (!options.hails_names()).then(Default::default);
        let unfound = options.multicast().map(|_| "discovery has not started yet".to_owned());
        let versions = VersionGate::new(options.supported_version);
        let client =
            PeerClient::new(me, HailResults { hosts, unanswered, unfound }, gossip.clone(), versions);
        let heartbeats_from = Instant::now();
        let marks = Arc::new(Marks::open(drives.small_files(), me.store, random.random_u64()).await?);
        let catalog = open_catalog(&options, &drives, &log, &client, &random, heartbeats_from).await?;
        if let Some(distrust) = marks.distrust_of(RaftGroupId::CATALOG) {
            catalog.group().distrust(&distrust.why);
        }
        let (routes, routed) = watch::channel(Arc::new(Routes::default()));
        let router = Router::new(
            me.host,
            client.clone(),
            random.random_u64(),
            routed,
            catalog.state(),
            options.cache_bytes / 2,
        );
        let clocks =
            Clocks::new(options.wall.clone(), options.suspend_clock.clone(), options.clock_settles_after);
        let peer = Arc::new_cyclic(|this| PeerState {
            this: this.clone(),
            alerts: Alerts::default(),
            check_results: CheckResults::default(),
            marks,
            rebuilds: Rebuilds::default(),
            clocks,
            catalog,
            catalog_refresh: CatalogRefresh::default(),
            drives,
            log,
            drive_set,
            disk_health: DiskHealth::default(),
            random,
            heartbeats_from,
            copy_throttle: Arc::new(CopyThrottle::new(options.copy_rate)),
            scans_at_once: Arc::new(Semaphore::new(SCANS_PER_PROCESSOR * processors())),
            look_ups: skein_cohort::LookUpPool::new(options.memory.clone()),
            index_builds: Default::default(),
            issued: Default::default(),
            client,
            reclaims: Reclaims::default(),
            erasing: Default::default(),
            gossip,
            facts: Default::default(),
            jobs: Default::default(),
            services: Default::default(),
            groups: Groups::default(),
            router,
            read_demand: FollowerReadDemand::default(),
            routes,
            waits: Mutex::default(),
            speeds: Mutex::default(),
            opening_slices: Semaphore::new(1),
            latest_reports: tokio::sync::Mutex::default(),
            stopping: watch::channel(false).0,
            tasks: Mutex::default(),
            options,
        });
        let cell = Cell { peer, user: None };
        cell.start(inbox).await?;
        cell.start_job(tasks::disk_space::MeasureDiskSpace(disk_space));
        Ok(cell)
    }

    async fn start(&self, inbox: Inbox) -> Result<(), OpenError> {
        let peer = &self.peer;
        // Register the services before starting the transport, so that the catalog and the open
        // replicas can serve the very first connection.
        peer.register_services();
        let (mut gossip, mut lan) = (None, None);
        if let Some(listen) = peer.options.peer_addr {
            let transport = self.start_transport(listen).await?;
            if let Some((secret, ttl)) = peer.options.multicast() {
                lan = Some(Lan::open(peer.options.identity(), transport.local_addr(), secret.clone(), ttl)?);
            }
            peer.client.connect(transport.clone());
            let setup = Setup {
                me: Peer { id: peer.me().host, addr: transport.advertised_addr().into() },
                carrier: Arc::new(transport),
                disk: peer.drives.small_files(),
                hail: peer.options.hail.clone(),
                seed: peer.random_u64(),
                wall: peer.wall(),
                stopping: peer.stopping.subscribe(),
            };
            peer.gossip.publish(fact::HTTP, Some(peer.options.share_http_addr.clone()));
            peer.gossip.publish(fact::NAME, peer.options.name.clone());
            peer.gossip
                .publish(fact::DOMAINS, Some(peer.options.domains.join("/")).filter(|it| !it.is_empty()));
            peer.gossip.publish(fact::LEADS_LAST, peer.options.lead_last.then(|| "1".into()));
            peer.gossip.publish(fact::BUILD, Some(peer.options.build.clone()));
            peer.gossip.publish(fact::VERSION, Some(peer.options.supported_version.to_string()));
            gossip = Some(peer.gossip.start(inbox, setup).await?.0);
        }
        if peer.options.solo {
            self.bootstrap_alone().await?;
        }
        if 1 < peer.catalog_state().members.len() && peer.client.transport().is_some() {
            // Compare clocks first, because a replica that is its cohort's only voter becomes
            // leader immediately and assigns timestamps from this machine's clock.
            peer.clocks.compared(COMPARED_WITHIN).await;
            // Refresh the catalog, because tables may have been renamed while this peer was
            // offline. If the catalog has no quorum, use the last known state.
            if let Err(error) = self.refresh(Instant::now() + CATALOG_WITHIN).await {
                tracing::info!(%error, "cannot refresh the catalog; starting with the saved copy");
            }
        }
        peer.open_first().await.map_err(OpenError::Cohort)?;
        peer.start_job(tasks::replicas::ManageReplicas::default(), OnStop::Finish);
        peer.start_job(tasks::clocks::CompareClocks::default(), OnStop::Finish);
        peer.start_job(tasks::marks::MarkDirectory::default(), OnStop::Finish);
        peer.start_job(tasks::leader_tasks::LeadCohorts, OnStop::Finish);
        peer.start_job(tasks::disk_health::DetectSlowDisk::default(), OnStop::Finish);
        peer.start_job(tasks::drive_checks::CheckDrives::default(), OnStop::Finish);
        peer.start_job(tasks::drive_moves::MoveBetweenDrives, OnStop::Finish);
        peer.start_job(tasks::log_reclaim::ReclaimLog::default(), OnStop::Finish);
        peer.start_job(tasks::retention::ApplyRetention::default(), OnStop::Finish);
        peer.start_job(tasks::reclaim::ReclaimSpace::default(), OnStop::Finish);
        peer.start_job(tasks::scrub::ScrubDisks::default(), OnStop::Finish);
        peer.start_job(tasks::expiry::ExpireRows::default(), OnStop::Finish);
        peer.start_job(tasks::ranges::FinishRanges::default(), OnStop::Finish);
        peer.start_job(tasks::census::CountRows, OnStop::Finish);
        self.start_job(tasks::resharding::Reshard::default());
        self.start_job(tasks::closed_times::FetchClosedTimes);
        self.start_job(tasks::checks::CheckHealth::default());
        self.start_job(tasks::tokens::ExpireTokens);
        self.start_job(tasks::upgrade::FinalizeUpgrade::default());
        self.start_job(tasks::facts::ExpireFacts);
        self.start_job(tasks::zones::CheckZones::default());
        if let Some(gossip) = gossip {
            locked(&peer.tasks).push(gossip);
            if let Some(lan) = lan.map(Arc::new) {
                self.start_job(tasks::lan_search::AnswerLan(lan.clone()));
                self.start_job(tasks::lan_search::SearchLan::new(lan));
            }
            if peer.options.hails_names() {
                self.start_job(tasks::hailed_names::ResolveSeeds::default());
            }
            peer.start_job(tasks::catalog_spread::SpreadCatalog, OnStop::Finish);
            self.start_job(tasks::disk_space::PublishDiskSpace);
        }
        Ok(())
    }

    async fn start_transport(&self, listen: SocketAddr) -> Result<Transport, OpenError> {
        let options = &self.peer.options;
        let mut wanted = skein_transport::Options::new(options.identity(), listen, self.peer.random_u64());
        let named = match &options.share_peer_addr {
            Some(addr) => Some((addr, advertised_addr::look_up(addr).await)),
            None => None,
        };
        let (advertised, guess) = match named {
            Some((addr, Ok(found))) => {
                if found.ip().is_loopback() && !listen.ip().is_loopback() {
                    tracing::warn!(
                        "--advertise-peer-addr {addr} resolves to {found}, so only peers on this machine \
                         can connect; to allow remote peers, specify a network address of this machine"
                    );
                }
                (Some(found), None)
            }
            unknown => {
                if let Some((addr, Err(why))) = unknown {
                    self.peer.alerts.raise(
                        AlertKind::AddressUnresolved,
                        addr,
                        advertised_addr::unresolved(&why),
                    );
                    self.start_job(advertised_addr::ResolveOwnAddress);
                }
                let hailed = options.seeds().await;
                let finds = options.multicast().is_some();
                let guess = match listen.ip().is_unspecified() {
                    true => Some(advertised_addr::choose(listen.ip(), &hailed, finds).await),
                    false => None,
                };
                // Port 0 stands for the port on which the peer listens.
                (guess.as_ref().map(|guess| SocketAddr::new(guess.ip, 0)), guess)
            }
        };
        wanted.advertised = advertised;
        wanted.versions = skein_transport::VERSION_MIN..=options.supported_version.0;
        wanted.network = options.network.clone();
        wanted.tls.clone_from(&options.tls);
        wanted.secret.clone_from(&options.secret);
        wanted.trusts_unchecked_peers = options.trusts_unchecked_peers;
        wanted.build = options.build.as_str().into();
        let transport = Transport::start(wanted, PeerServer::new(&self.peer)).await?;
        if let Some(guess) = guess {
            guess.log(transport.local_addr().port());
        }
        Ok(transport)
    }

    /// Bootstraps a cell that contains only this host, unless an atlas already exists.
    async fn bootstrap_alone(&self) -> Result<(), OpenError> {
        let peer = &self.peer;
        let host = peer.me().host;
        let only_this = BTreeSet::from([host]);
        if peer.catalog_state().atlas.is_empty() {
            let cohorts = vec![Cohort::Settled { hosts: only_this }];
            let deadline = Instant::now() + BOOTSTRAP_WITHIN;
            let bootstrapped = peer.catalog.put_atlas(None, cohorts, None, deadline).await;
            bootstrapped.map_err(|error| OpenError::Cohort(error.into()))?;
            return Ok(());
        }
        if peer.catalog_state().atlas.cohorts.iter().any(|cohort| *cohort.target() != only_this) {
            return Err(OpenError::NotSolo { host });
        }
        Ok(())
    }
}

async fn open_drives(options: &CellOptions) -> Result<(Arc<dyn Drives>, Log), OpenError> {
    let log_options = options.log_options();
    let engine_options = EngineOptions {
        cache_bytes: options.cache_bytes,
        write_buffer_bytes: options.write_buffer_bytes,
        ..EngineOptions::default()
    };
    let (dir, held) = (options.dir.clone(), options.held.clone());
    let (drives, log) = (options.drives.clone(), options.log.clone());
    let open = move || -> Result<(Arc<dyn Drives>, Log), OpenError> {
        let drives = match (drives, held) {
            (Some(drives), _) => drives,
            (None, Some(held)) => Arc::new(RealDrives::open_in(held, engine_options)?),
            (None, None) => Arc::new(RealDrives::open(&dir, engine_options)?),
        };
        let log = match log {
            Some(log) => log,
            None => Log::open(drives.log_disk(), log_options)?,
        };
        Ok((drives, log))
    };
    blocking(open).await.map_err(|e| OpenError::Io {
        verb: "open",
        path: options.dir.clone(),
        source: e.into(),
    })?
}

/// The ID of this peer's catalog replica, which equals the directory ID until the replica is
/// rebuilt.
async fn catalog_replica_id(
    options: &CellOptions,
    drives: &Arc<dyn Drives>,
    log: &Log,
    random: &Arc<Random>,
) -> Result<ReplicaId, OpenError> {
    let io = |source| OpenError::Io { verb: "open", path: options.dir.clone(), source };
    let looked = drives.clone();
    let replica_id = blocking(move || looked.replica_record(RaftGroupId::CATALOG))
        .await
        .map_err(|error| io(error.into()))??;
    match replica_id {
        None => Ok(ReplicaId::of_store(options.store)),
        Some(ReplicaRecord::Exists(replica_id)) => Ok(replica_id),
        // The previous replica was deleted, and creating the new one was interrupted.
        Some(ReplicaRecord::Removed) => {
            let files = drives.small_files();
            remove_replica(drives.clone(), RaftGroupId::CATALOG, &log.group(RaftGroupId::CATALOG.0))
                .await
                .map_err(OpenError::Cohort)?;
            let written = blocking(move || file::write(&*files, file::REPLICA, &file::Saved::default()));
            written.await.map_err(|error| io(error.into()))??;
            let drawn = ReplicaId(random.random_u64());
            record_replica(drives.clone(), RaftGroupId::CATALOG, drawn).await.map_err(OpenError::Cohort)?;
            Ok(drawn)
        }
    }
}

async fn open_catalog(
    options: &CellOptions,
    drives: &Arc<dyn Drives>,
    log: &Log,
    client: &PeerClient,
    random: &Arc<Random>,
    heartbeats_from: Instant,
) -> Result<Catalog, OpenError> {
    let files = drives.small_files();
    let group = GroupOptions {
        me: ReplicaAddr { store: options.store, host: options.host },
        replica_id: catalog_replica_id(options, drives, log, random).await?,
        group: RaftGroupId::CATALOG,
        peers: Arc::new(client.clone()),
        timing: options.timing,
        seed: random.random_u64(),
        checkpoint_log_bytes: options.checkpoint_log_bytes,
        throttle: None,
        heartbeats_from,
        suspend_clock: options.suspend_clock.clone(),
        confirm_reads: options.confirm_reads,
        on_failure: Arc::new(|failure| tracing::debug!(%failure, "the catalog's replica stopped")),
    };
    // A cohort starts only after its catalog entry is durable, so a catalog must exist if the log
    // has any entries.
    let used = !log.groups().is_empty();
    let looked = files.clone();
    let names = blocking(move || looked.list()).await.map_err(std::io::Error::from).flatten();
    let names = names.map_err(|source| OpenError::Io { verb: "list", path: options.dir.clone(), source })?;
    // Once the catalog's log has been truncated, its checkpoint file must exist, because that is
    // the only record of the removed entries.
    let has = |wanted: &str| names.iter().any(|name| name == wanted);
    if log.group(RaftGroupId::CATALOG.0).state().purged.is_some() && !has(file::REPLICA) {
        return Err(OpenError::CatalogGone { file: files.describe(file::REPLICA) });
    }
    let known = has(file::REPLICA) || has(file::LEARNED);
    if used && !known && !log.groups().contains(&RaftGroupId::CATALOG.0) {
        return Err(OpenError::CatalogGone { file: files.describe(file::REPLICA) });
    }
    let drawn = random.clone();
    let catalog = Catalog::open(CatalogOptions {
        files,
        log: log.group(RaftGroupId::CATALOG.0),
        group,
        link: Arc::new(client.clone()),
        versions: client.versions.clone(),
        random: Arc::new(move || drawn.random_u64()),
    })
    .await?;
    Ok(catalog)
}

/// The number of CPUs, or 1 if unknown.
fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, NonZeroUsize::get)
}
