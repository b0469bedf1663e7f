//! The command line. Every setting is an `Option`, so that [`crate::config`] can tell a flag that
//! was not given from a default.

pub mod backups;
mod security;

pub use security::{AuditArgs, CertArgs, CertVerb, TicketsArgs, UserArgs, UserVerb};
use security::{CERT_HELP, TICKETS_HELP, USER_HELP};

use crate::spread::Over;
use crate::trouble::EXIT_CODES;
use crate::units::{Bytes, CopyRate, Memory, Span};
use clap::{Args, Parser, Subcommand, ValueEnum};
use serde::Deserialize;
use skein_model::{CellId, HostId, TableId, TxClock};
use std::ffi::OsString;
use std::path::PathBuf;

/// A distributed, transactional key-value database with an HTTP API
#[derive(Debug, Parser)]
#[command(name = "skein", version = crate::VERSION, propagate_version = true, after_help = EXIT_CODES, arg_required_else_help = true)]
pub struct Cli {
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Prepare a directory for a server: write its host ID and cell ID
    #[command(
        after_help = "Example:\n  skein init --host 0xF47F4AA7602F3857 --cell 0x3B69376FF6CE2141 ./data"
    )]
    Init(InitArgs),
    /// Serve a directory over HTTP until SIGTERM or SIGINT
    #[command(after_help = SERVE_HELP)]
    Serve(Box<ServeArgs>),
    /// Load JSON Lines or CSV into a table of a running server
    #[command(after_help = IMPORT_HELP)]
    Import(ImportArgs),
    /// Write a table of a running server as JSON Lines, as it is now or as it was at a given time
    #[command(after_help = EXPORT_HELP)]
    Export(ExportArgs),
    /// Back up a cell to a directory or to S3; list, verify and prune backups
    #[command(after_help = backups::BACKUP_HELP)]
    Backup(backups::BackupArgs),
    /// Restore a cell into a new directory, or one table into a running cell
    #[command(after_help = backups::RESTORE_HELP)]
    Restore(backups::RestoreArgs),
    /// Give the rows of a table the values that they had at a time; needs no backup
    #[command(after_help = "Example:\n  skein rewind --table orders --to '2026-12-24 01:59:00'")]
    Rewind(backups::RewindArgs),
    /// Report the health of a cell: its peers, cohorts, moves and catalog
    #[command(
        after_help = "Examples:\n  skein status --admin-url http://127.0.0.1:9990\n  skein status --check >/dev/null || echo unhealthy"
    )]
    Status(StatusArgs),
    /// Show and change which peers hold which rows
    #[command(after_help = ATLAS_HELP)]
    Atlas(AtlasArgs),
    /// Create, list, change, empty, drop and restore tables
    #[command(after_help = TABLE_HELP)]
    Table(TableArgs),
    /// Make a peer hand over its leaderships, for example before its machine restarts
    #[command(after_help = DRAIN_HELP)]
    Drain(DrainArgs),
    /// Let a drained peer lead again
    #[command(after_help = "Example:\n  skein rejoin --admin-url http://db2:9990")]
    Rejoin(RejoinArgs),
    /// Give up the lost directory of a host, so that the host can come back with an empty one
    #[command(after_help = FORGET_HELP)]
    Forget(ForgetArgs),
    /// Create a CA, and the certificates that peers use for mutual TLS
    #[command(after_help = CERT_HELP)]
    Cert(CertArgs),
    /// Prepare a cell that others can reach over a network: a ticket for each of its hosts
    #[command(after_help = TICKETS_HELP)]
    Tickets(TicketsArgs),
    /// Manage the users of a cell: their tokens and their rights
    #[command(after_help = USER_HELP)]
    User(UserArgs),
    /// Show who changed the atlas, the schema, the users or the members of a cell
    #[command(
        after_help = "Example:\n  skein audit\n\nThe cell keeps the last 1,000 changes. The log of each peer has more about each one."
    )]
    Audit(AuditArgs),
    /// List, attach and drain the drives of one server while it runs
    #[command(after_help = "Examples:\n  skein drive attach /mnt/c\n  skein drive drain /mnt/b --wait")]
    Drive(crate::drive::DriveArgs),
    /// Check the directory of a stopped server and report any damage
    #[command(
        after_help = "Example:\n  skein doctor ./data\n\nThe exit code is 0 if the directory is healthy, and 5 if it is damaged."
    )]
    Doctor(DoctorArgs),
    /// Measure the throughput and latency of a running server, and the limits of this machine
    #[command(
        after_help = "Examples:\n  skein bench --workload put --clients 1,64 --duration 10s\n  skein bench --direct --url http://db1:7070,http://db2:7070"
    )]
    Bench(skein_bench::BenchArgs),
    /// Simulate the gossip between peers on a web page, step by step
    #[command(after_help = FLOCK_LAB_HELP)]
    FlockLab(FlockLabArgs),
}

const SERVE_HELP: &str = "\
Examples:
  skein serve --solo --init ./data          create a database and serve it
  skein serve --solo --open ./data          let other machines use it, too

The server listens on this machine only and asks for nothing, until it has its first user (skein
user). On an address that other machines reach, every request needs a user. --open turns that off.
Settings come from flags, then SKEIN_* variables, then DIR/skein.toml, then defaults.
Without --solo, a new server serves no rows until an atlas names its host (skein atlas apply).

A cell of three peers, on one machine (more in docs/OPERATIONS.md):
  skein serve --init --cell 0xCE11 --host 1 db1
  skein serve --init --cell 0xCE11 --host 2 --hail 1=localhost:6278 --peer-addr :6279 --http-addr :7071 --admin-addr :9991 db2
  skein serve --init --cell 0xCE11 --host 3 --hail 1=localhost:6278 --peer-addr :6280 --http-addr :7072 --admin-addr :9992 db3
  skein atlas apply --hosts 1,2,3";

const IMPORT_HELP: &str = "\
Examples:
  skein import --table fruit --key name fruit.jsonl
  skein import --table 0x1 --key id --format csv --numbers people.csv
  skein export --table fruit | skein import --create-table --table copy -

Invalid lines, such as rows without a key, are skipped and reported; all others are imported. If
several rows have the same key, the last one is kept and the others are reported. In both cases, the
exit code is 6.

To resume an interrupted import, run the same command again. The import starts over if the file has
changed, or if the table lacks the rows that were written, for example in another database.";

const EXPORT_HELP: &str = "\
Examples:
  skein export --table fruit > fruit.jsonl
  skein export --table fruit --until 2026-01-31T12:00:00Z --out then.jsonl

Each line is {\"key\":…,\"time\":…,\"value\":…}. `skein import` reads this format.";

const ATLAS_HELP: &str = "\
Examples:
  skein atlas show
  skein atlas plan --hosts 1,2,3            show what one cohort on three peers would move
  skein atlas plan --spread all             show a balanced atlas for all healthy peers
  skein atlas plan --spread 1=2TB@north,2=1TB@south,3=1TB@west --json >wanted.json
  skein atlas apply wanted.json             start the move and show its progress
  skein atlas cancel                        cancel the current move

An atlas is a list of cohorts, each with an odd number of hosts: [{\"hosts\":[\"0x1\"]}]. The number of
cohorts is a power of two. Rows stay available during a move. Old copies are deleted once the new
ones are complete.";

const TABLE_HELP: &str = "\
Example:
  skein table reclaim orders

Deleted and replaced rows stay readable for as long as the table's `retain` setting in the schema
says; the default is since yesterday, 00:00 UTC. After that, their disk space is freed automatically.
This command frees it now.";

const DRAIN_HELP: &str = "\
Example:
  skein drain --wait --admin-url http://db2:9990 && ssh db2 systemctl restart skein

The peer keeps its rows and continues to serve clients, but other peers lead its cohorts. It stays
drained, even after a restart, until you run `skein rejoin`.";

const FORGET_HELP: &str = "\
Example:
  skein forget 0xF47F4AA7602F3857

The cell refuses a host that returns with a different directory, because the writes that the host
acknowledged may be missing there. If the old directory is lost for good, this command lets the host
return with an empty one, which is then filled from the other peers. The command fails if a cohort
would have no majority without the lost directory.";

const FLOCK_LAB_HELP: &str = "\
Examples:
  skein flock-lab                           then open http://127.0.0.1:7080/
  skein flock-lab --addr 127.0.0.1:0        use any free port

The page simulates the gossip of up to 1000 peers, with the same code that a server runs. You can
add, kill, restart and slow down peers, broadcast, and step forwards or backwards. The page's address
contains the seed and all actions, so you can share a simulation as a link. The page stores nothing
and loads nothing from other sites.";

/// Arguments of `skein init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    /// IDs for the directory.
    #[command(flatten)]
    pub ids: IdArgs,
    /// Directory to prepare; created if missing, otherwise it must be empty
    pub dir: PathBuf,
}

/// The IDs that are written to a directory once.
#[derive(Debug, Args)]
pub struct IdArgs {
    /// 64-bit ID of this server [default: random]
    #[arg(long, value_name = "ID", env = "SKEIN_HOST")]
    pub host: Option<HostId>,
    /// 64-bit ID of the cell (the database) that this server belongs to [default: random]
    #[arg(long, value_name = "ID", env = "SKEIN_CELL")]
    pub cell: Option<CellId>,
}

/// Arguments of `skein serve`.
#[derive(Debug, Args)]
pub struct ServeArgs {
    /// Prepare the directory first if that has not been done, as `skein init` does
    #[arg(long)]
    pub init: bool,
    /// Prepare the directory with the ticket in FILE, or on standard input for -, and join its
    /// cell. A directory that has joined already needs no ticket
    #[arg(long, value_name = "FILE", conflicts_with = "solo")]
    pub join: Option<PathBuf>,
    /// If the directory is new, first restore the latest moment of the backups in TARGET
    #[arg(long, value_name = "TARGET", conflicts_with_all = ["join", "cell", "host"])]
    pub restore_from: Option<String>,
    /// IDs for `--init`. Without `--init` they must match those of the directory.
    #[command(flatten)]
    pub ids: IdArgs,
    /// Settings that the configuration file may also contain.
    #[command(flatten)]
    pub settings: Settings,
    /// Configuration file [default: DIR/skein.toml if it exists]
    #[arg(long, value_name = "FILE", env = "SKEIN_CONFIG")]
    pub config: Option<PathBuf>,
    /// After the start, load FILE into TABLE once; the JSON member or CSV column KEY is the row's
    /// key. Adds the table to the schema if it is missing
    #[arg(long, value_name = "TABLE:KEY=FILE", value_parser = parse_load)]
    pub import: Vec<Load>,
    /// Write process ID and addresses to FILE as JSON once the server is ready; removed at exit
    #[arg(long, value_name = "FILE")]
    pub ready_file: Option<PathBuf>,
    /// Directory to serve
    #[arg(env = "SKEIN_DIR")]
    pub dir: PathBuf,
}

/// Settings that can come from a flag, the environment or the configuration file.
#[derive(Debug, Clone, Default, Args)]
pub struct Settings {
    /// Run a cell of one server: a single cohort on this host
    #[arg(long, value_name = "BOOL", env = "SKEIN_SOLO", value_parser = clap::builder::FalseyValueParser::new(),
        num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub solo: Option<bool>,
    /// Let everybody who reaches this server use it, as long as the cell has no users. For a
    /// network that you trust
    #[arg(long, value_name = "BOOL", env = "SKEIN_OPEN", value_parser = clap::builder::FalseyValueParser::new(),
        num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub open: Option<bool>,
    /// Accept tokens in clear text, because TLS ends in a proxy in front of this server
    #[arg(long, value_name = "BOOL", env = "SKEIN_BEHIND_PROXY", value_parser = clap::builder::FalseyValueParser::new(),
        num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub behind_proxy: Option<bool>,
    /// Address for row requests; ":port" means this machine only or, with --open, all of its
    /// addresses [default: :7070]
    #[arg(long, visible_alias = "port", value_name = "ADDR", env = "SKEIN_HTTP_ADDR")]
    pub http_addr: Option<String>,
    /// Address for administration, metrics and health [default: :9990]
    #[arg(long, value_name = "ADDR", env = "SKEIN_ADMIN_ADDR")]
    pub admin_addr: Option<String>,
    /// Address for connections from other peers [default: :6278; none with --solo]
    #[arg(long, value_name = "ADDR", env = "SKEIN_PEER_ADDR")]
    pub peer_addr: Option<String>,
    /// Address at which other peers reach this one [default: peer-addr; for ":port", the local
    /// address that is used to reach the hailed peers]
    #[arg(long, value_name = "ADDR", env = "SKEIN_SHARE_PEER_ADDR")]
    pub share_peer_addr: Option<String>,
    /// Peers to contact first, as ID=HOST:PORT. One that is running is enough: gossip finds the
    /// others
    #[arg(long, value_name = "ID=ADDR", env = "SKEIN_HAIL", value_delimiter = ',')]
    pub hail: Vec<String>,
    /// CA certificate (PEM) that signed the certificates of all peers; turns on mutual TLS between
    /// peers
    #[arg(long, value_name = "FILE", env = "SKEIN_PEER_TLS_CA")]
    pub peer_tls_ca: Option<PathBuf>,
    /// Certificate of this host (PEM); `skein cert peer` creates one
    #[arg(long, value_name = "FILE", env = "SKEIN_PEER_TLS_CERT")]
    pub peer_tls_cert: Option<PathBuf>,
    /// Private key of this host's certificate (PEM)
    #[arg(long, value_name = "FILE", env = "SKEIN_PEER_TLS_KEY")]
    pub peer_tls_key: Option<PathBuf>,
    /// Certificate for clients (PEM), followed by those of the CAs between it and one that clients
    /// trust [default: the one for peers]
    #[arg(long, value_name = "FILE", env = "SKEIN_HTTP_TLS_CERT")]
    pub http_tls_cert: Option<PathBuf>,
    /// Private key of the certificate for clients (PEM)
    #[arg(long, value_name = "FILE", env = "SKEIN_HTTP_TLS_KEY")]
    pub http_tls_key: Option<PathBuf>,
    /// CA certificate (PEM) of users with client certificates, which the access list names
    #[arg(long, value_name = "FILE", env = "SKEIN_HTTP_TLS_CLIENT_CA")]
    pub http_tls_client_ca: Option<PathBuf>,
    /// Address at which clients and other peers reach the row port [default: http-addr, with this
    /// machine's name for ":port"]
    #[arg(long, value_name = "ADDR", env = "SKEIN_SHARE_HTTP_ADDR")]
    pub share_http_addr: Option<String>,
    /// Address at which others reach the admin port; checked, but not sent to other peers yet
    /// [default: admin-addr, with this machine's name for ":port"]
    #[arg(long, value_name = "ADDR", env = "SKEIN_SHARE_ADMIN_ADDR")]
    pub share_admin_addr: Option<String>,
    /// How long a request waits for a quorum before it fails with 504; at most 10m [default: 5s]
    #[arg(long, value_name = "TIME", env = "SKEIN_REQUEST_TIMEOUT")]
    pub request_timeout: Option<Span>,
    /// Confirm leadership with a majority on each read. Needed on virtual machines that may be
    /// paused and resumed; costs one round trip between peers
    #[arg(long, value_name = "BOOL", env = "SKEIN_CONFIRM_READS", value_parser = clap::builder::FalseyValueParser::new(),
        num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub confirm_reads: Option<bool>,
    /// Back the cell up all the time, to a directory or to s3://BUCKET/PREFIX
    #[arg(long, value_name = "TARGET", env = "SKEIN_BACKUP_TO")]
    pub backup_to: Option<String>,
    /// Encrypt these backups with the key in FILE, from `skein backup key`
    #[arg(long, value_name = "FILE", env = "SKEIN_BACKUP_KEY_FILE")]
    pub backup_key_file: Option<PathBuf>,
    /// Log requests that take longer than this, at level info [default: 1s]
    #[arg(long, value_name = "TIME", env = "SKEIN_SLOW_REQUEST")]
    pub slow_request: Option<Span>,
    /// Memory budget of the whole process, as a share of RAM or in bytes; at least 128MiB [default:
    /// 25%]
    #[arg(long, value_name = "SIZE", env = "SKEIN_MEMORY")]
    pub memory: Option<Memory>,
    /// Refuse writes with 507 while the disk has less free space than this [default: 256MiB]
    #[arg(long, value_name = "SIZE", env = "SKEIN_DISK_RESERVE")]
    pub disk_reserve: Option<Bytes>,
    /// Size of one file of the durable log. A transaction can take three quarters of it at most
    /// [default: 64MiB]
    #[arg(long, value_name = "SIZE", env = "SKEIN_LOG_SEGMENT")]
    pub log_segment: Option<Bytes>,
    /// Checkpoint the store when the log holds this much, and reuse the log before it [default:
    /// 96MiB]
    #[arg(long, value_name = "SIZE", env = "SKEIN_CHECKPOINT_EVERY")]
    pub checkpoint_every: Option<Bytes>,
    /// Speed at which rows are copied to new replicas: adaptive (slows down for writers),
    /// unlimited, or bytes per second such as 50MB [default: adaptive]
    #[arg(long, value_name = "RATE", env = "SKEIN_COPY_RATE")]
    pub copy_rate: Option<CopyRate>,
    /// Format of log lines [default: text]
    #[arg(long, value_name = "FORMAT", env = "SKEIN_LOG_FORMAT")]
    pub log_format: Option<LogFormat>,
    /// Which log lines to write: error, warn, info, debug, trace, or a level per module such as
    /// info,skein_server=debug [default: info]
    #[arg(long, value_name = "LEVEL", env = "SKEIN_LOG_LEVEL")]
    pub log_level: Option<String>,
}

/// Format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// For people
    Text,
    /// One JSON object per line
    Json,
}

/// A file to load after the start: `TABLE:KEY=FILE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Load {
    /// Table name or ID.
    pub table: String,
    /// JSON member or CSV column that is the row's key.
    pub key: String,
    /// The file.
    pub file: PathBuf,
}

fn parse_load(text: &str) -> Result<Load, String> {
    let parts = text.split_once('=').and_then(|(to, file)| Some((to.split_once(':')?, file)));
    match parts {
        Some(((table, key), file)) if !table.is_empty() && !key.is_empty() && !file.is_empty() => {
            Ok(Load { table: table.into(), key: key.into(), file: file.into() })
        }
        _ => Err("expected TABLE:KEY=FILE, for example airports:iata=data/airports.jsonl".into()),
    }
}

/// Arguments of `skein import`.
#[derive(Debug, Clone, Args)]
pub struct ImportArgs {
    /// Table to load into: a name from the schema, or an ID such as 0x1
    #[arg(long)]
    pub table: String,
    /// JSON member or CSV column that is the row's key; not needed for the output of `skein export`
    #[arg(long, value_name = "FIELD", required_if_eq_any([("format", "jsonl"), ("format", "csv")]))]
    pub key: Option<String>,
    /// Format of the file [default: detected from its extension and first line]
    #[arg(long)]
    pub format: Option<Format>,
    /// CSV: store fields that are valid JSON numbers as numbers, not as strings
    #[arg(long)]
    pub numbers: bool,
    /// Add the table to the schema if no table has this name, with the given ID or else an unused
    /// one
    #[arg(long, value_name = "ID", num_args = 0..=1, require_equals = true)]
    pub create_table: Option<Option<TableId>>,
    /// URL of any peer of the cell; the others are found through it
    #[arg(long, env = "SKEIN_URL", default_value = "http://127.0.0.1:7070")]
    pub url: String,
    /// Admin URL of a server, for --create-table
    #[arg(long, env = "SKEIN_ADMIN_URL", default_value = "http://127.0.0.1:9990")]
    pub admin_url: String,
    /// Rows per transaction
    #[arg(long, value_name = "ROWS", default_value_t = 500, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub batch: u32,
    /// Number of transactions in flight at the same time
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub parallel: u16,
    /// How long to retry a transaction while its peers are unreachable or overloaded
    #[arg(long, value_name = "TIME", default_value = "1m")]
    pub retry_for: Span,
    /// File that records the progress [default: FILE.skein-progress; none for standard input]
    #[arg(long, value_name = "FILE")]
    pub resume: Option<PathBuf>,
    /// Resume even if more than a day has passed or rows of the earlier run were deleted; the last
    /// transactions of that run may be written twice
    #[arg(long)]
    pub resume_late: bool,
    /// File to load, or - for standard input
    pub file: PathBuf,
}

/// Format of a file to import.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, serde::Serialize, serde::Deserialize)]
pub enum Format {
    /// One JSON object per line; the line is stored as it is, byte for byte
    Jsonl,
    /// Comma-separated values with a header; each row becomes a JSON object of strings
    Csv,
    /// Lines written by `skein export`, each with key and value
    Rows,
}

/// Arguments of `skein export`.
#[derive(Debug, Args)]
pub struct ExportArgs {
    /// Table to export: a name from the schema, or an ID such as 0x1
    #[arg(long)]
    pub table: String,
    /// Export the table as it was at this time: microseconds since 1970, or 2026-01-31T12:00:00Z
    /// [default: now]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub until: Option<TxClock>,
    /// Write only the values, one per line
    #[arg(long)]
    pub values_only: bool,
    /// Output file; it changes only when the export is complete [default: standard output]
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// URL of any peer of the cell
    #[arg(long, env = "SKEIN_URL", default_value = "http://127.0.0.1:7070")]
    pub url: String,
}

fn parse_time(text: &str) -> Result<TxClock, String> {
    if let Ok(time) = text.parse() {
        return Ok(time);
    }
    let wrong =
        || format!("{text:?} is neither microseconds since 1970 nor a time such as 2026-01-31T12:00:00Z");
    let time = humantime::parse_rfc3339_weak(text).map_err(|_| wrong())?;
    let since = time.duration_since(std::time::SystemTime::UNIX_EPOCH).map_err(|_| wrong())?;
    u64::try_from(since.as_micros()).map(TxClock).map_err(|_| wrong())
}

/// The admin port to use.
#[derive(Debug, Clone, Args)]
pub struct AdminArgs {
    /// Admin URL of a peer. Any peer of the cell will do, but drain, rejoin and drive act on this
    /// one
    #[arg(
        long,
        visible_alias = "url",
        env = "SKEIN_ADMIN_URL",
        default_value = "http://127.0.0.1:9990",
        global = true
    )]
    pub admin_url: String,
}

/// Arguments of `skein status`.
#[derive(Debug, Args)]
pub struct StatusArgs {
    /// The server to ask.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Exit with 1 unless the cell is healthy
    #[arg(long)]
    pub check: bool,
}

/// Arguments of `skein atlas`.
#[derive(Debug, Args)]
pub struct AtlasArgs {
    /// The server to ask.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// The action.
    #[command(subcommand)]
    pub verb: AtlasVerb,
}

/// Actions of `skein atlas`.
#[derive(Debug, Subcommand)]
pub enum AtlasVerb {
    /// Show the cohorts and their current moves
    Show,
    /// Show what a new atlas would move, without changing anything
    Plan {
        /// The new atlas.
        #[command(flatten)]
        wanted: Wanted,
        /// Print the new atlas as JSON, in the form that `skein atlas apply` reads
        #[arg(long)]
        json: bool,
    },
    /// Show what a new atlas moves, ask for confirmation, apply it, and watch until it is settled
    Apply {
        /// The new atlas.
        #[command(flatten)]
        wanted: Wanted,
        /// Apply without asking for confirmation
        #[arg(long)]
        yes: bool,
        /// Return at once instead of watching the moves
        #[arg(long)]
        detach: bool,
    },
    /// Watch the current moves until everything is settled; interrupting this command stops no move
    Watch,
    /// Cancel the current moves: every cohort stays where its rows are now
    Cancel,
}

/// The target atlas: from a file, or built from a list of hosts.
#[derive(Debug, Clone, Args)]
pub struct Wanted {
    /// File with the atlas as JSON, or - for standard input
    #[arg(required_unless_present_any = ["hosts", "spread"], conflicts_with_all = ["hosts", "spread"])]
    pub file: Option<PathBuf>,
    /// Use a single cohort on these hosts
    #[arg(long, value_name = "HOST", value_delimiter = ',', conflicts_with = "spread")]
    pub hosts: Vec<HostId>,
    /// Propose an even atlas for these peers, each HOST[=CAPACITY][@ZONE[/RACK]], or for all
    /// healthy peers
    #[arg(long, value_name = "PEER|all", value_delimiter = ',')]
    pub spread: Vec<Over>,
    /// With --spread: replicas per cohort [default: as many as now, and at least 3 if there are
    /// enough peers]
    #[arg(long, value_name = "N", requires = "spread")]
    pub replicas: Option<usize>,
    /// With --spread: number of cohorts [default: as many as now; for a first atlas, about four per
    /// peer]
    #[arg(long, value_name = "N", requires = "spread")]
    pub cohorts: Option<usize>,
}

/// Arguments of `skein table`.
#[derive(Debug, Args)]
pub struct TableArgs {
    /// The server to ask.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// The action.
    #[command(subcommand)]
    pub verb: TableVerb,
    /// Print JSON
    #[arg(long, global = true)]
    pub json: bool,
}

/// Actions of `skein table`.
#[derive(Debug, Subcommand)]
pub enum TableVerb {
    /// List the tables with their rows, sizes and settings
    List {
        /// Count large tables, too, which takes a while
        #[arg(long)]
        count: bool,
    },
    /// Create a table
    Create {
        /// The name: letters, digits, _ and $
        table: String,
        /// The table's ID, such as 0x1000 [default: one that was never used]
        #[arg(long, value_name = "ID")]
        id: Option<TableId>,
        /// Its settings.
        #[command(flatten)]
        settings: TableSettingArgs,
    },
    /// Change the settings of a table
    Set {
        /// The table's name
        table: String,
        /// Its settings.
        #[command(flatten)]
        settings: TableSettingArgs,
    },
    /// Give a table another name; the rows stay
    Rename {
        /// The present name
        table: String,
        /// The new name
        name: String,
    },
    /// Delete all rows of a table at one time; the past stays readable as long as its settings say
    Empty(TableDeletionArgs),
    /// Remove a table; it can be restored for its retention, and at least for a day
    Drop(TableDeletionArgs),
    /// Bring a dropped table back
    Restore {
        /// The name that it had, or its ID
        table: String,
        /// Give it another name
        #[arg(long = "as", value_name = "NAME")]
        name: Option<String>,
    },
    /// Delete a dropped table for good, and free its disk space now
    Purge {
        /// The name that it had, or its ID
        table: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Free the disk space of deleted rows now, on all peers
    Reclaim {
        /// The table: a name from the schema, or an ID such as 0x1
        table: String,
    },
}

/// Arguments of `skein table empty` and `skein table drop`.
#[derive(Debug, Args)]
pub struct TableDeletionArgs {
    /// The table: a name from the schema, or an ID such as 0x1
    pub table: String,
    /// Delete the history, too, and free the disk space now. This cannot be undone
    #[arg(long)]
    pub now: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
}

/// The settings of a table. `default` removes one from the schema.
#[derive(Debug, Clone, Args)]
pub struct TableSettingArgs {
    /// How long replaced and deleted rows stay readable: 7d, forever, or default
    #[arg(long, value_name = "TIME")]
    pub retain: Option<String>,
    /// How long new rows last: 30m, "30m idle" from their last use, or default
    #[arg(long, value_name = "TIME")]
    pub expire: Option<String>,
    /// What the log says about reads: reads, or default
    #[arg(long, value_name = "WHAT")]
    pub audit: Option<String>,
    /// Where a new table keeps its rows: disk, or memory for a cache that may lose them
    #[arg(long, value_name = "WHERE")]
    pub keep: Option<String>,
    /// With --keep memory: how much one peer keeps, such as 256MiB
    #[arg(long, value_name = "BYTES")]
    pub size: Option<String>,
    /// Whether clients may write rows: yes or no
    #[arg(long, value_name = "YES|NO")]
    pub writes: Option<String>,
    /// Whether backups have its rows: yes or no
    #[arg(long, value_name = "YES|NO")]
    pub backup: Option<String>,
}

/// Arguments of `skein drain`.
#[derive(Debug, Args)]
pub struct DrainArgs {
    /// The peer to drain, by its own admin port.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Wait until the peer leads no cohort
    #[arg(long)]
    pub wait: bool,
    /// With --wait: give up after this time
    #[arg(long, value_name = "TIME", default_value = "1m")]
    pub within: Span,
}

/// Arguments of `skein rejoin`.
#[derive(Debug, Args)]
pub struct RejoinArgs {
    /// The peer that may lead again, by its own admin port.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Arguments of `skein forget`.
#[derive(Debug, Args)]
pub struct ForgetArgs {
    /// The server to ask.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// ID of the host whose directory is lost
    pub host: HostId,
}

/// Arguments of `skein doctor`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// Directory to check
    pub dir: PathBuf,
}

/// Arguments of `skein flock-lab`.
#[derive(Debug, Args)]
pub struct FlockLabArgs {
    /// Address of the web page; port 0 picks a free port
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7080", env = "SKEIN_FLOCK_LAB_ADDR")]
    pub addr: std::net::SocketAddr,
}

/// Rewrites the single-dash flags of the published user guide, such as `-init -httpAddr=:7070`,
/// into ours.
///
/// Only the flags in the table change. They all start with exactly one dash, so no flag of ours
/// changes its meaning.
pub fn modern_spelling(words: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    const SPELLINGS: [(&str, &str); 13] = [
        ("-solo", "--solo"),
        ("-host", "--host"),
        ("-cell", "--cell"),
        ("-init", "--init"),
        ("-hail", "--hail"),
        ("-peerAddr", "--peer-addr"),
        ("-httpAddr", "--http-addr"),
        ("-shareHttpAddr", "--share-http-addr"),
        ("-admin.port", "--admin-addr"),
        ("-serve", "serve"),
        // `-port` is the peer port there. Our `--port`, with two dashes, is the HTTP port.
        ("-port", "--peer-addr"),
        ("-com.twitter.finatra.config.port", "--http-addr"),
        ("-com.twitter.finatra.config.adminPort", "--admin-addr"),
    ];
    let mut words: Vec<OsString> = words
        .into_iter()
        .map(|word| {
            let Some(text) = word.to_str() else { return word };
            let (name, value) = text.split_once('=').map_or((text, None), |(n, v)| (n, Some(v)));
            match (SPELLINGS.iter().find(|(old, _)| *old == name), value) {
                (Some((_, new)), None) => (*new).into(),
                (Some((_, new)), Some(value)) => format!("{new}={value}").into(),
                (None, _) => word,
            }
        })
        .collect();
    // `-init -serve DIR` and `-init DIR` name the command anywhere among the flags. clap expects it
    // first.
    if words
        .get(1)
        .is_some_and(|first| first.to_str().is_some_and(|t| t.starts_with("--init") || t == "--solo"))
    {
        match words.iter().position(|word| word == "serve") {
            Some(at) => words[1..=at].rotate_right(1),
            None if words[1] == "--init" => words[1] = "init".into(),
            None => {}
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory as _;

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(modern_spelling(line.split(' ').map(OsString::from)))
    }

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_users_page_spelling_is_understood() {
        let cli =
            parse("skein -init -serve -host 0xF47F4AA7602F3857 -cell 0x3B69376FF6CE2141 store.db").unwrap();
        let Command::Serve(serve) = cli.command else { panic!("not serve") };
        assert!(serve.init);
        assert_eq!(serve.ids.host, Some(HostId(0xF47F_4AA7_602F_3857)));
        assert_eq!(serve.dir, PathBuf::from("store.db"));

        let cli = parse("skein serve -solo -httpAddr=:7071 -admin.port :9991 store.db").unwrap();
        let Command::Serve(serve) = cli.command else { panic!("not serve") };
        assert_eq!(serve.settings.solo, Some(true));
        assert_eq!(serve.settings.http_addr.as_deref(), Some(":7071"));
        assert_eq!(serve.settings.admin_addr.as_deref(), Some(":9991"));

        let cli = parse("skein -init -serve -host 0x1 -cell 0x2 -hail 0xF=localhost:6278 store2.db").unwrap();
        let Command::Serve(serve) = cli.command else { panic!("not serve") };
        assert_eq!(serve.settings.hail, ["0xF=localhost:6278"]);

        let cli = parse(
            "skein -init -serve -com.twitter.finatra.config.port :7071 -com.twitter.finatra.config.adminPort :9991 -host 0x1 -cell 0x2 \
             -port 6279 -hail 0xF=localhost:6278 store2.db",
        );
        let Command::Serve(serve) = cli.unwrap().command else { panic!("not serve") };
        let settings = [serve.settings.http_addr, serve.settings.admin_addr, serve.settings.peer_addr];
        assert_eq!(settings.map(Option::unwrap), [":7071", ":9991", "6279"]);

        let cli = parse("skein init -host=0x1 -cell=0x2 store.db").unwrap();
        assert!(matches!(
            cli.command,
            Command::Init(InitArgs { ids: IdArgs { host: Some(HostId(1)), .. }, .. })
        ));
    }

    #[test]
    fn a_file_to_load_names_table_key_and_file() {
        let load = Load { table: "airports".into(), key: "iata".into(), file: "a=b:c.jsonl".into() };
        assert_eq!(parse_load("airports:iata=a=b:c.jsonl"), Ok(load));
        for text in
            ["", "airports", "airports:iata", "airports=x", ":iata=x", "airports:=x", "airports:iata="]
        {
            assert!(parse_load(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_time_is_a_number_or_a_date() {
        assert_eq!(parse_time("1436030454000000"), Ok(TxClock(1_436_030_454_000_000)));
        assert_eq!(parse_time("2015-07-04T17:20:54Z"), Ok(TxClock(1_436_030_454_000_000)));
        assert!(parse_time("yesterday").is_err());
    }

    #[test]
    fn an_import_needs_a_key_unless_the_format_has_one() {
        assert!(parse("skein import --table t --format jsonl x.jsonl").is_err());
        assert!(parse("skein import --table t --format csv x.csv").is_err());
        assert!(parse("skein import --table t --key id x.jsonl").is_ok());
        assert!(parse("skein import --table t --format rows x.jsonl").is_ok());
        assert!(parse("skein import --table t x.jsonl").is_ok(), "the file may be one of skein export");
    }

    #[test]
    fn help_tells_the_defaults_that_are_in_force() {
        let help = Cli::command().find_subcommand_mut("serve").unwrap().render_long_help().to_string();
        let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
        let config = crate::config::Config::default();
        for (flag, default) in [
            ("--http-addr", config.http_addr),
            ("--admin-addr", config.admin_addr),
            ("--request-timeout", config.request_timeout.to_string()),
            ("--slow-request", config.slow_request.to_string()),
            ("--memory", config.memory.to_string()),
            ("--disk-reserve", config.disk_reserve.to_string().replace(' ', "")),
            ("--log-segment", config.log_segment.to_string().replace(' ', "")),
            ("--checkpoint-every", config.checkpoint_every.to_string().replace(' ', "")),
            ("--copy-rate", config.copy_rate.to_string()),
            ("--log-format", format!("{:?}", config.log_format).to_lowercase()),
            ("--log-level", config.log_level),
        ] {
            let about = help.split(&format!("{flag} <")).nth(1).unwrap();
            let stated = about.split("[default: ").nth(1).unwrap().split(']').next().unwrap();
            assert_eq!(stated, default, "{flag}");
        }
    }

    #[test]
    fn a_table_can_be_created_with_or_without_an_id() {
        let create = |line: &str| match parse(line).unwrap().command {
            Command::Import(import) => import.create_table,
            _ => panic!("not import"),
        };
        assert_eq!(create("skein import --table t --key id x"), None);
        assert_eq!(create("skein import --create-table --table t --key id x"), Some(None));
        assert_eq!(create("skein import --create-table=0x10 --table t --key id x"), Some(Some(TableId(16))));
    }
}
