//! The arguments of `skein atlas`.

use super::AdminArgs;
use clap::{Args, Subcommand};
use skein_api::operating::{MoveLimit, Over};
use skein_model::HostId;
use skein_model::schedule::TimeOfDay;
use std::path::PathBuf;

/// The examples and notes in `skein atlas --help`.
pub const ATLAS_HELP: &str = "\
Examples:
  skein atlas show
  skein atlas plan --hosts 1,2,3            preview an atlas with one cohort on three peers
  skein atlas plan --spread all             show a balanced atlas for all healthy peers
  skein atlas plan --spread 1=2TB@north,2=1TB@south,3=1TB@west --json >wanted.json
  skein atlas apply wanted.json             start the move and show its progress
  skein atlas balance --daily-at 03:00      rebalance automatically every night
  skein atlas cancel                        cancel the current move

An atlas is a list of cohorts, each with an odd number of hosts: [{\"hosts\":[\"0x1\"]}]. The number of
cohorts is a power of two. Rows stay available during a move. Old copies are deleted once the new
ones are complete.";

/// Arguments of `skein atlas`.
#[derive(Debug, Args)]
pub struct AtlasArgs {
    /// The server to connect to.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// The subcommand.
    #[command(subcommand)]
    pub verb: AtlasVerb,
}

/// The subcommands of `skein atlas`.
#[derive(Debug, Subcommand)]
pub enum AtlasVerb {
    /// Show the cohorts and their current moves
    Show {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Show which data a new atlas would move, without changing anything
    Plan {
        /// The new atlas.
        #[command(flatten)]
        wanted: Wanted,
        /// Print the new atlas as JSON, in the form that `skein atlas apply` reads
        #[arg(long)]
        json: bool,
    },
    /// Show the plan for a new atlas, apply it, and follow its progress
    ///
    /// Asks for confirmation if rows would be copied or deleted, or if hosts are missing.
    Apply {
        /// The new atlas.
        #[command(flatten)]
        wanted: Wanted,
        /// Apply without asking for confirmation
        #[arg(long)]
        yes: bool,
        /// Return immediately instead of waiting for the moves to finish
        #[arg(long)]
        detach: bool,
    },
    /// Rebalance data across the peers, either now or on a daily schedule
    Balance(BalanceArgs),
    /// Follow the current moves until they finish. Ctrl-C does not cancel them
    Watch,
    /// Cancel the current moves, leaving each cohort on its current peers
    Cancel,
}

/// The target atlas: from a file, or built from a list of hosts.
#[derive(Debug, Clone, Args)]
pub struct Wanted {
    /// JSON file containing the atlas, or - for standard input
    #[arg(required_unless_present_any = ["hosts", "spread"], conflicts_with_all = ["hosts", "spread"])]
    pub file: Option<PathBuf>,
    /// Use a single cohort on these hosts
    #[arg(long, value_name = "HOST", value_delimiter = ',', conflicts_with = "spread")]
    #[arg(value_parser = super::parse_host)]
    pub hosts: Vec<HostId>,
    /// Generate a balanced atlas for these peers, each given as HOST[=CAPACITY][@ZONE[/RACK]], or
    /// for all healthy peers
    #[arg(long, value_name = "PEER|all", value_delimiter = ',')]
    pub spread: Vec<Over>,
    /// With --spread: replicas per cohort [default: the current number, and at least 3 if there are
    /// enough peers]
    #[arg(long, value_name = "N", requires = "spread", conflicts_with_all = ["file", "hosts"])]
    pub replicas: Option<usize>,
    /// With --spread: number of cohorts [default: the current number; for a first atlas, about four
    /// per peer]
    #[arg(long, value_name = "N", requires = "spread", conflicts_with_all = ["file", "hosts"])]
    pub cohorts: Option<usize>,
}

/// Arguments of `skein atlas balance`.
#[derive(Debug, Args)]
pub struct BalanceArgs {
    /// Rebalance every day at this time (UTC) instead of now
    #[arg(long = "daily-at", value_name = "HH:MM", conflicts_with_all = ["yes", "detach"])]
    pub at: Option<TimeOfDay>,
    /// Maximum amount of data to copy per run, as a percentage of the total size of all replicas
    #[arg(long, value_name = "PERCENT", default_value = "5%")]
    pub move_max: MoveLimit,
    /// Peers to balance, each given as HOST[=CAPACITY][@ZONE[/RACK]]. Omitted capacities and zones
    /// are those that the cell has stored
    #[arg(long, value_name = "PEER|all", value_delimiter = ',', default_value = "all")]
    pub spread: Vec<String>,
    /// Show the schedule and the result of the last run
    #[arg(long, conflicts_with_all = ["at", "move_max", "spread", "off", "yes", "detach"])]
    pub show: bool,
    /// Disable the schedule
    #[arg(long, conflicts_with_all = ["at", "move_max", "spread", "detach"])]
    pub off: bool,
    /// Balance without asking for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Return immediately instead of waiting for the moves to finish
    #[arg(long)]
    pub detach: bool,
    /// With --show: print JSON
    #[arg(long, requires = "show", conflicts_with_all = ["at", "off", "move_max", "spread", "yes", "detach"])]
    pub json: bool,
}
