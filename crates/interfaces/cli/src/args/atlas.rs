//! The arguments of `skein atlas`.

use super::AdminArgs;
use clap::{Args, Subcommand};
use skein_api::operating::{MoveLimit, Over};
use skein_model::HostId;
use skein_model::schedule::TimeOfDay;
use std::path::PathBuf;

/// The end of `skein atlas --help`.
pub const ATLAS_HELP: &str = "\
Examples:
  skein atlas show
  skein atlas plan --hosts 1,2,3            show what one cohort on three peers would move
  skein atlas plan --spread all             show a balanced atlas for all healthy peers
  skein atlas plan --spread 1=2TB@north,2=1TB@south,3=1TB@west --json >wanted.json
  skein atlas apply wanted.json             start the move and show its progress
  skein atlas balance --at 03:00            let the cell even out its peers every night
  skein atlas cancel                        cancel the current move

An atlas is a list of cohorts, each with an odd number of hosts: [{\"hosts\":[\"0x1\"]}]. The number of
cohorts is a power of two. Rows stay available during a move. Old copies are deleted once the new
ones are complete.";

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
    /// Even out the bytes on the peers with a limited move: now, or every day
    Balance(BalanceArgs),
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

/// Arguments of `skein atlas balance`.
#[derive(Debug, Args)]
pub struct BalanceArgs {
    /// Let the servers balance every day at this time (UTC), instead of once now
    #[arg(long, value_name = "HH:MM", conflicts_with_all = ["yes", "detach"])]
    pub at: Option<TimeOfDay>,
    /// The most that one run copies, as a share of the bytes of all replicas
    #[arg(long, value_name = "PERCENT", default_value = "5%")]
    pub move_max: MoveLimit,
    /// The peers, each HOST[=CAPACITY][@ZONE[/RACK]]. Name them if they differ in capacity or zone:
    /// the cell does not remember what an earlier --spread said
    #[arg(long, value_name = "PEER|all", value_delimiter = ',', default_value = "all")]
    pub spread: Vec<String>,
    /// Show the schedule, and what its last run did
    #[arg(long, conflicts_with_all = ["at", "move_max", "spread", "off", "yes", "detach"])]
    pub show: bool,
    /// Switch the schedule off
    #[arg(long, conflicts_with_all = ["at", "move_max", "spread", "detach"])]
    pub off: bool,
    /// Balance without asking for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Return at once instead of watching the moves
    #[arg(long)]
    pub detach: bool,
}
