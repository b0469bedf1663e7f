//! The options for opening a cell, and the errors that opening can return.

use skein_catalog::OpenCatalogError;
use skein_catalog::file::FileError;
use skein_cohort::RequestError;
use skein_model::memory::MemoryBudget;
use skein_model::timers::scaled;
use skein_model::{CellId, CellVersion, HostId, StoreId};
use skein_raft::{CopyRate, Failure, GroupError, SuspendClock, Timing};
use skein_storage::disk::{Disk, HeldDir};
use skein_storage::drives::{Drives, DrivesError};
use skein_storage::log::{Log, LogError, LogOptions};
use skein_storage::rows::RowsError;
use skein_transport::{Identity, Network, Secret, StartError, Tcp, Tls};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Checks that the directory still belongs to this server, and returns the reason if it does not.
/// May block briefly.
pub type OwnerCheck = Arc<dyn Fn() -> Result<(), String> + Send + Sync>;

/// Opens the log of an additional drive.
pub type LogOpener = Arc<dyn Fn(Arc<dyn Disk>, LogOptions) -> Result<Log, LogError> + Send + Sync>;

/// A peer's configuration. Start from [`CellOptions::new`] and override fields as needed.
#[derive(Clone)]
pub struct CellOptions {
    /// The store's directory. The caller holds its lock.
    pub dir: PathBuf,
    /// An open handle to `dir`, if available. The path may since have come to refer to a different
    /// directory.
    pub held: Option<Arc<HeldDir>>,
    /// The directory ownership check, which [`Admin::displaced`](crate::Admin::displaced) calls
    /// every second.
    pub owner: Option<OwnerCheck>,
    /// This peer's host ID.
    pub host: HostId,
    /// The cell ID.
    pub cell: CellId,
    /// The directory ID. For directories in the original format, this equals the host ID.
    pub store: StoreId,
    /// The listen address for peer connections. `None` for a standalone peer.
    pub peer_addr: Option<SocketAddr>,
    /// The `host:port` address advertised to other peers. Defaults to the bound `peer_addr`. If
    /// that is a wildcard address, the peer uses the source address from which it reaches the seed
    /// hosts or other machines.
    pub share_peer_addr: Option<String>,
    /// The seed hosts, each with a `host:port` address. Only one needs to be running.
    pub hail: Vec<(HostId, String)>,
    /// Like `hail`, but without host IDs. A name may resolve to several addresses, including this
    /// host's. A name without a port is resolved through SRV records.
    pub hail_names: Vec<String>,
    /// A file of additional seed names, one per line. It may change while the peer is running.
    pub hail_file: Option<PathBuf>,
    /// The TTL for multicast peer discovery. Multicast is disabled if this or `secret` is `None`.
    pub find_ttl: Option<u8>,
    /// The secret shared by all peers. Without `tls`, a peer must prove knowledge of it to connect.
    pub secret: Option<Secret>,
    /// See [`skein_transport::Options::trusts_unchecked_peers`].
    pub trusts_unchecked_peers: bool,
    /// The name of this release, for the status pages.
    pub build: String,
    /// The newest cell version that this peer supports. Only tests change it.
    pub supported_version: CellVersion,
    /// This peer's display name, which must satisfy [`skein_api::peer_names::is_valid`].
    pub name: Option<String>,
    /// Whether to bootstrap the cell at startup, with a single cohort on this host alone.
    pub solo: bool,
    /// The address at which clients reach this host, `host:port`.
    pub share_http_addr: String,
    /// The size of the block cache.
    pub cache_bytes: u64,
    /// The memory limit for rows that have not yet been flushed to the storage engine's files.
    pub write_buffer_bytes: u64,
    /// The size of a log segment, which must be large enough to hold the largest batch.
    pub log_segment_bytes: u64,
    /// See [`LogOptions::is_sparse`].
    pub sparse_log: bool,
    /// Memory for log entries that will soon be applied.
    pub log_cache_bytes: usize,
    /// The store is checkpointed when the log holds this many bytes.
    pub checkpoint_log_bytes: u64,
    /// Writes are rejected while the drive's free space is below this.
    pub disk_reserve_bytes: u64,
    /// The maximum number of Raft entries in flight.
    pub entries_in_flight_max: usize,
    /// The minimum number of clients per replica at which Raft proposals are pipelined; see
    /// [`CohortOptions`](skein_cohort::CohortOptions).
    pub overlap_from: usize,
    /// The maximum number of transactions queued for the sequencer.
    pub waiting_max: usize,
    /// New transactions are rejected while the queueing delay exceeds this; see
    /// [`CohortOptions`](skein_cohort::CohortOptions).
    pub queue_max: Duration,
    /// The memory budget for requests from other peers. The server uses the same budget for client
    /// requests.
    pub memory: MemoryBudget,
    /// The initial rate limit for copying data to new replicas.
    pub copy_rate: CopyRate,
    /// The per-cohort memory limit for the change log, which records writes while rows move to
    /// another cohort.
    pub change_logs_bytes_max: usize,
    /// The interval at which retention is applied.
    pub horizon_interval: Duration,
    /// How long history stays readable for a scan after its last request. Values below the default
    /// are suitable only for short scans, such as in tests.
    pub scans_kept_for: Duration,
    /// The minimum time for which a dropped table can be restored.
    pub dropped_kept_for: Duration,
    /// The minimum pause between two reclaims of deleted data. The pause is also at least ten times
    /// as long as the last reclaim.
    pub reclaim_pause: Duration,
    /// Deleted data is reclaimed immediately if it occupies at least this many bytes and at least a
    /// fifth of its keyspace. Smaller amounts are left until rewriting the keyspace is worthwhile.
    pub reclaim_bytes_min: u64,
    /// Creates the connections between peers.
    pub network: Arc<dyn Network>,
    /// The TLS identity. If set, all peer connections use mutual TLS; otherwise they do not use
    /// TLS.
    pub tls: Option<Tls>,
    /// The storage backend. `None` stores the data in `dir`.
    pub drives: Option<Arc<dyn Drives>>,
    /// A log on `drives` whose threads are run by the caller. `None` opens a log with its own
    /// threads.
    pub log: Option<Log>,
    /// Opens the log of an additional drive. This is [`Log::open`], unless the caller runs those
    /// logs itself.
    pub open_log: LogOpener,
    /// The seed for this peer's random number generator. If `None`, the operating system's
    /// randomness is used. Use a different seed on each startup to avoid generating duplicate IDs.
    pub seed: Option<u64>,
    /// The heartbeat and election intervals, which must be the same on all peers in a cell.
    pub timing: Timing,
    /// Returns how long the machine has been suspended. `None` if it cannot be suspended.
    pub suspend_clock: Option<SuspendClock>,
    /// Whether each read of the current state must be confirmed by a majority. Leases are safe
    /// only on machines that are never paused without detecting the pause.
    pub confirm_reads: bool,
    /// Whether this peer leads only the cohorts that no other peer can lead.
    pub lead_last: bool,
    /// This peer's failure domains, such as its zone and rack. If empty, the catalog's are kept.
    pub domains: Vec<String>,
    /// The default retention is shortened only on a drive with at least this much history.
    pub shortened_history_bytes_min: u64,
    /// The wall clock, in microseconds since the Unix epoch.
    pub wall: skein_cohort::WallClock,
    /// How long a clock must run without adjustment before retention relies on it.
    pub clock_settles_after: Duration,
    /// Whether a multi-cohort batch waits for its outcome to be recorded before responding, at the
    /// cost of one more log entry. Intended for benchmarks.
    pub wait_for_decisions: bool,
}

impl CellOptions {
    /// The identity that this peer presents to other peers.
    pub(crate) fn identity(&self) -> Identity {
        Identity { cell: self.cell, host: self.host, store: self.store }
    }

    /// Whether any seed addresses were specified without host IDs.
    pub(crate) fn hails_names(&self) -> bool {
        !self.hail_names.is_empty() || self.hail_file.is_some()
    }

    /// All seed addresses, including those that the seed file currently contains.
    pub(crate) async fn seeds(&self) -> Vec<String> {
        let file = super::hail_file::HailFile::read(self.hail_file.as_deref()).await;
        self.hail.iter().map(|(_, name)| name).chain(&self.hail_names).cloned().chain(file.names).collect()
    }

    /// The secret and the TTL, if this peer looks for others by multicast.
    pub(crate) fn multicast(&self) -> Option<(&Secret, u8)> {
        self.secret.as_ref().zip(self.find_ttl)
    }

    /// The default options for a store in `dir`.
    pub fn new(dir: PathBuf, host: HostId, cell: CellId) -> CellOptions {
        CellOptions {
            dir,
            held: None,
            owner: None,
            host,
            cell,
            store: StoreId(host.0),
            peer_addr: None,
            share_peer_addr: None,
            hail: Vec::new(),
            hail_names: Vec::new(),
            hail_file: None,
            find_ttl: None,
            secret: None,
            trusts_unchecked_peers: false,
            build: env!("CARGO_PKG_VERSION").into(),
            supported_version: CellVersion::supported(),
            name: None,
            solo: false,
            share_http_addr: "localhost:7070".into(),
            cache_bytes: 256 << 20,
            write_buffer_bytes: 64 << 20,
            log_segment_bytes: 64 << 20,
            sparse_log: false,
            log_cache_bytes: 16 << 20,
            checkpoint_log_bytes: 96 << 20,
            disk_reserve_bytes: 256 << 20,
            entries_in_flight_max: 2,
            overlap_from: 32,
            waiting_max: 16_384,
            queue_max: Duration::from_millis(2_500),
            memory: MemoryBudget::new(64 << 20),
            copy_rate: CopyRate::default(),
            change_logs_bytes_max: 64 << 20,
            horizon_interval: Duration::from_secs(1),
            scans_kept_for: scaled(skein_cohort::KEPT_FOR),
            dropped_kept_for: Duration::from_secs(86_400),
            reclaim_pause: scaled(Duration::from_secs(30)),
            reclaim_bytes_min: 16 << 20,
            network: Arc::new(Tcp),
            tls: None,
            drives: None,
            log: None,
            open_log: Arc::new(Log::open),
            seed: None,
            timing: Timing::default(),
            suspend_clock: None,
            confirm_reads: true,
            lead_last: false,
            domains: Vec::new(),
            shortened_history_bytes_min: 4 << 20,
            wall: Arc::new(wall_clock),
            clock_settles_after: Duration::from_secs(3600),
            wait_for_decisions: false,
        }
    }

    pub(crate) fn log_options(&self) -> LogOptions {
        LogOptions {
            segment_bytes: self.log_segment_bytes,
            is_sparse: self.sparse_log,
            cache_bytes: self.log_cache_bytes,
            store: self.store.0,
            ..LogOptions::default()
        }
    }
}

impl OpenError {
    /// Whether stored data is corrupt, in which case neither freeing disk space nor restarting will
    /// help. Log and drive corruption is reported through their own error types.
    pub fn is_damage(&self) -> bool {
        match self {
            OpenError::CatalogGone { .. }
            | OpenError::DriveTable(FileError::Damaged { .. })
            | OpenError::OlderThanDrive(_)
            | OpenError::Cohort(RequestError::Damaged { .. })
            | OpenError::Catalog(
                OpenCatalogError::File(FileError::Damaged { .. })
                | OpenCatalogError::Group(GroupError::Stopped(Failure::Damaged(_)))
                | OpenCatalogError::TwoBootstraps(_),
            ) => true,
            OpenError::Io { .. }
            | OpenError::Drives(_)
            | OpenError::DriveTable(_)
            | OpenError::Catalog(_)
            | OpenError::PeerState(_)
            | OpenError::Transport(_)
            | OpenError::Log(_)
            | OpenError::Rows(_)
            | OpenError::Cohort(_)
            | OpenError::NotSolo { .. } => false,
        }
    }
}

impl From<FileError> for OpenError {
    fn from(error: FileError) -> OpenError {
        OpenError::PeerState(error)
    }
}

/// Reads the system clock. Times before 1970 are clamped to the Unix epoch.
fn wall_clock() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_micros() as u64)
}

/// An error opening a cell. Nothing on disk has changed, apart from crash recovery.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The directory or a file in it could not be used.
    #[error("{verb} {}: {source}", path.display())]
    Io {
        /// What was attempted.
        verb: &'static str,
        /// The path.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The catalog could not be opened.
    #[error(transparent)]
    Catalog(#[from] OpenCatalogError),
    /// The catalog's file is missing, though the log has entries that depend on it.
    #[error(
        "the data directory is damaged: {file} is missing, but the log contains entries that depend on it"
    )]
    CatalogGone {
        /// The missing file.
        file: String,
    },
    /// The gossip state file or the rollback detection (marks) file could not be read or written.
    #[error(transparent)]
    PeerState(FileError),
    /// The transport failed to start.
    #[error(transparent)]
    Transport(#[from] StartError),
    /// The log could not be opened.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The drives, or a storage engine on them, could not be opened.
    #[error(transparent)]
    Drives(#[from] DrivesError),
    /// The drive table could not be read or written.
    #[error(transparent)]
    DriveTable(FileError),
    /// The data directory was rolled back to an earlier state, but this drive was not.
    #[error("the data directory is an older copy than its drive {}; restore both from the same point in \
         time, or neither", .0.display())]
    OlderThanDrive(PathBuf),
    /// The rows could not be read.
    #[error(transparent)]
    Rows(#[from] RowsError),
    /// The cohort failed to start.
    #[error("start the cohort")]
    Cohort(#[source] RequestError),
    /// `--solo` was given, but the stored atlas includes other hosts.
    #[error("the atlas in this directory lists hosts other than {host}; start without --solo")]
    NotSolo {
        /// This host.
        host: HostId,
    },
}
