//! The arguments of `skein backup`, `skein restore` and `skein rewind`.

use super::{AdminArgs, parse_time};
use crate::units::{CopyRate, Span};
use clap::{Args, Subcommand};
use skein_model::TxClock;
use skein_model::schedule::Keep;
use std::path::PathBuf;

/// The end of `skein backup --help`.
pub const BACKUP_HELP: &str = "\
Examples:
  skein backup create ./backups             full the first time, then an increment
  skein backup list s3://acme/skein         which moments can be restored
  skein backup verify ./backups --read      read every byte

A server that starts with --backup-to TARGET backs up by itself, every five seconds.
For s3://, set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION, and for other servers than
Amazon's AWS_ENDPOINT_URL.";

/// The end of `skein restore --help`.
pub const RESTORE_HELP: &str = "\
Examples:
  skein restore ./backups ./new                              the whole cell; needs no server
  skein restore ./backups ./new --at '2026-12-24 01:59:00'   as it was then, in UTC
  skein restore ./backups --table orders --as orders_old     one table, into the running cell";

/// Where backups are.
#[derive(Debug, Clone, Args)]
pub struct TargetArgs {
    /// A directory, or s3://BUCKET/PREFIX
    pub target: String,
    /// The key with which the backups are encrypted, from `skein backup key`
    #[arg(long, value_name = "FILE", env = "SKEIN_BACKUP_KEY_FILE")]
    pub key_file: Option<PathBuf>,
}

/// Where the backups of one cell are.
#[derive(Debug, Clone, Args)]
pub struct RepositoryArgs {
    /// The target.
    #[command(flatten)]
    pub target: TargetArgs,
    /// The cell, if the target has backups of several
    #[arg(long, value_name = "CELL")]
    pub from_cell: Option<String>,
}

/// Arguments of `skein backup`.
#[derive(Debug, Args)]
pub struct BackupArgs {
    /// The server to ask.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Print JSON
    #[arg(long, global = true)]
    pub json: bool,
    /// What to do.
    #[command(subcommand)]
    pub verb: BackupVerb,
}

/// The verbs of `skein backup`.
#[derive(Debug, Subcommand)]
pub enum BackupVerb {
    /// Back up a running cell now. This process writes to the target
    Create {
        /// The target.
        #[command(flatten)]
        target: TargetArgs,
        /// Make a full backup, even if an increment would do
        #[arg(long)]
        full: bool,
        /// How fast the cell reads rows: adaptive (slows down for writers), unlimited, or at most
        /// so many bytes per second, such as 20MB
        #[arg(long, value_name = "RATE", default_value = "adaptive")]
        rate: CopyRate,
        /// Only tell which backups would be written, with which tables
        #[arg(long)]
        dry_run: bool,
    },
    /// List the backups, and the moments that can be restored
    List(RepositoryArgs),
    /// Show the tables of one backup
    Show {
        /// The backups.
        #[command(flatten)]
        repository: RepositoryArgs,
        /// Its ID in the list [default: the newest]
        id: Option<String>,
    },
    /// Check that the backups are complete; the exit code is 5 if one is damaged
    Verify {
        /// The backups.
        #[command(flatten)]
        repository: RepositoryArgs,
        /// Also read every byte, and compare checksums and digests
        #[arg(long)]
        read: bool,
        /// As --read. Then restore the latest moment into a temporary directory below TMPDIR, and
        /// compare its rows with the backups
        #[arg(long)]
        restore: bool,
    },
    /// Note old backups, and delete those that were noted a day ago
    Prune {
        /// The backups.
        #[command(flatten)]
        repository: RepositoryArgs,
        /// Keep every moment of so many days, and the last backup of so many weeks and months
        #[arg(long, default_value_t)]
        keep: Keep,
        /// Delete old backups at once. No backup or restore may run meanwhile
        #[arg(long)]
        now: bool,
        /// Also delete the backups that verify has found damaged, and those that depend on them
        #[arg(long)]
        damaged: bool,
    },
    /// Show the state of the scheduled backups; the exit code is 1 if they are late or damaged
    Status,
    /// Stop expecting scheduled backups in a target, which ends its alerts. Its files stay
    Forget {
        /// The target, as `skein backup status` shows it
        target: String,
    },
    /// Show or change what the servers with --backup-to do
    Schedule {
        /// The time between two increments, such as 1h
        #[arg(long, value_name = "TIME")]
        every: Option<Span>,
        /// Which backups stay, such as 7d,5w,12m; see prune
        #[arg(long)]
        keep: Option<Keep>,
        /// Stop all backups, and the archive
        #[arg(long, conflicts_with = "resume")]
        pause: bool,
        /// Continue after a pause
        #[arg(long)]
        resume: bool,
    },
    /// Create a key for encrypted backups
    Key {
        /// The new file
        file: PathBuf,
    },
}

/// Arguments of `skein restore`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("into").args(["dir", "name", "replace"]).required(true))]
#[command(group = clap::ArgGroup::new("preview").args(["dry_run", "skip_triggers"]).multiple(true).conflicts_with_all(["dir", "name"]))]
pub struct RestoreArgs {
    /// The backups.
    #[command(flatten)]
    pub repository: RepositoryArgs,
    /// A new directory for the whole cell
    #[arg(conflicts_with_all = ["table", "key", "end"])]
    pub dir: Option<PathBuf>,
    /// The moment: microseconds since 1970, or a time in UTC [default: the latest]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub at: Option<TxClock>,
    /// The number of cohorts of the new cell, a power of two [default: as before]
    #[arg(long, value_name = "N", conflicts_with = "table", value_parser = parse_cohorts)]
    pub cohorts: Option<usize>,
    /// Keep the versions since the last full backup readable, as long as each table's retain says
    #[arg(long, conflicts_with = "table")]
    pub history: bool,
    /// Leave these parts of the cell out
    #[arg(long, value_name = "PART,...", value_delimiter = ',', conflicts_with = "table")]
    pub without: Vec<CellPart>,
    /// Take the IDs of the new cell and of its first host from this new ticket
    #[arg(long, value_name = "FILE", conflicts_with = "table")]
    pub join: Option<PathBuf>,
    /// Restore only this table, into a running cell: its name at that moment, or its ID
    #[arg(long)]
    pub table: Option<String>,
    /// The name of a new table for its rows
    #[arg(long = "as", value_name = "NAME", requires = "table")]
    pub name: Option<String>,
    /// Write the differences into the table that has the same name now
    #[arg(long, requires = "table")]
    pub replace: bool,
    /// How `--replace` is confirmed.
    #[command(flatten)]
    pub overwrite: OverwriteArgs,
    /// The first key to restore
    #[arg(long)]
    pub key: Option<String>,
    /// Stop before this key
    #[arg(long, value_name = "KEY")]
    pub end: Option<String>,
    /// The server to ask.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// A part of a cell that a restore can leave out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum CellPart {
    /// Users, permissions and tokens
    Users,
    /// The backup schedule, and the alert for missing backups
    Schedule,
}

/// Flags of the commands that overwrite the rows of a table in use.
#[derive(Debug, Clone, Copy, Args)]
pub struct OverwriteArgs {
    /// Only show how many rows would be created, changed and deleted, and which triggers would fire
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// Do not fire the table's triggers for these writes
    #[arg(long)]
    pub skip_triggers: bool,
    /// Do not ask for confirmation. Without a terminal, it is needed only if triggers would fire
    #[arg(long)]
    pub yes: bool,
}

fn parse_cohorts(text: &str) -> Result<usize, &'static str> {
    text.parse()
        .ok()
        .filter(|cohorts: &usize| cohorts.is_power_of_two() && *cohorts <= 1024)
        .ok_or("use a power of two up to 1024")
}

/// Arguments of `skein rewind`.
#[derive(Debug, Args)]
pub struct RewindArgs {
    /// The table: a name from the schema, or an ID such as 0x1
    #[arg(long, required_unless_present = "expired")]
    pub table: Option<String>,
    /// The moment, within the table's retention: microseconds since 1970, or a time in UTC
    #[arg(long, value_name = "TIME", value_parser = parse_time, required_unless_present = "expired")]
    pub to: Option<TxClock>,
    /// Instead, restore the rows that expired early because a clock was ahead; in all tables by
    /// default
    #[arg(long, conflicts_with = "to")]
    pub expired: bool,
    /// How it is confirmed.
    #[command(flatten)]
    pub overwrite: OverwriteArgs,
    /// The server to ask.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}
