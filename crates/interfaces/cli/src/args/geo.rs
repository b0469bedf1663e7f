//! The arguments of `skein group`.

use super::{AdminArgs, CompareArgs, DivergentWritesArgs};
use crate::error::{CliError, Exit};
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// The examples and notes in `skein group --help`.
pub const GROUP_HELP: &str = "\
Examples:
  skein group plan shop.json --url https://ams:9990,https://osl:9990
  skein group apply shop.json --url https://ams:9990,https://osl:9990
  skein group status shop
  skein group switchover shop --to osl              change the writer without losing writes
  skein group failover shop --to osl --lost ams     after ams has failed
  skein group divergent shop --reapply all          reapply the writes that only ams has
  skein group check shop                            compare the rows between cells

A group replicates tables between cells. Every cell has the same group document (see docs/groups/):
  {\"cells\":  {\"ams\": {\"cell\": \"0xA1\", \"at\": [\"https://ams:7070\"]},
              \"osl\": {\"cell\": \"0xB2\", \"at\": [\"https://osl:7070\"]}},
   \"tables\": [{\"table\": \"orders\", \"writer\": \"ams\"}, {\"table\": \"carts\", \"writer\": \"all\"}]}
If --url lists several cells, set SKEIN_TOKEN to a comma-separated list of their tokens, in the
same order.";

/// Arguments of `skein group`.
#[derive(Debug, Args)]
pub struct GeoArgs {
    /// URL of any peer in a cell. For plan, apply, status, check, repair and remove, a
    /// comma-separated list with one URL per cell
    #[arg(
        long = "url",
        value_name = "URL",
        env = super::admin_url_variable(),
        default_value = "http://127.0.0.1:9990",
        value_delimiter = ',',
        global = true
    )]
    pub admin_url: Vec<String>,
    /// The subcommand.
    #[command(subcommand)]
    pub verb: GeoVerb,
}

impl GeoArgs {
    /// Returns the server for a subcommand that connects to a single cell.
    pub fn admin(&self) -> Result<AdminArgs, CliError> {
        match &self.admin_url[..] {
            [url] => Ok(AdminArgs { admin_url: url.clone() }),
            _ => Err(CliError::new(Exit::Config, "this command operates on a single cell")
                .next("specify only one --url")),
        }
    }
}

/// The subcommands of `skein group`.
#[derive(Debug, Subcommand)]
pub enum GeoVerb {
    /// Validate a group document and show what it would replicate
    Plan {
        /// The document.
        #[command(flatten)]
        file: GeoFileArgs,
        /// Print JSON, one line per cell
        #[arg(long)]
        json: bool,
    },
    /// Validate a group document in all specified cells, and then apply it
    Apply(GeoFileArgs),
    /// Show a group's writers, and the lag and state of each replication link
    Status {
        /// The group [default: all groups]
        name: Option<String>,
        /// Print JSON, one line for each group and cell
        #[arg(long)]
        json: bool,
    },
    /// Show the cohorts, leaders, addresses and lag of all cells in a group
    Routes {
        /// Name of the replication group
        name: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Change the writer without losing writes. Run this against the current writer
    #[command(name = "switchover")]
    HandOver {
        /// Name of the replication group
        name: String,
        /// The new writer
        #[arg(long, value_name = "CELL")]
        to: String,
        /// Switch over only this table [default: all tables for which the cell is the writer]
        #[arg(long)]
        table: Option<String>,
    },
    /// Replace a lost writer. Its unreplicated writes are set aside as divergent
    #[command(name = "failover")]
    TakeOver(TakeOverArgs),
    /// Compare rows between cells, and exit with code 1 unless they match
    Check {
        /// What to compare.
        #[command(flatten)]
        compare: CompareArgs,
        /// Compare the replicas within one cell instead. Requires one URL per peer
        #[arg(long, conflicts_with_all = ["with", "deep", "keys", "dump", "json"])]
        inside: bool,
    },
    /// Fetch missing or outdated rows from other cells; resumes after an interruption
    Repair {
        /// What to compare.
        #[command(flatten)]
        compare: CompareArgs,
        /// Allow a pending full sync to delete rows that were deleted in another cell while this
        /// cell was disconnected
        #[arg(long)]
        yes_delete: bool,
    },
    /// List writes that lost a conflict with another cell in the last 7 days
    Conflicts {
        /// Name of the replication group
        name: String,
        /// Print JSON, one line for each conflict
        #[arg(long)]
        json: bool,
    },
    /// List, reapply or discard the writes that were set aside by a failover
    #[command(name = "divergent")]
    DivergentWrites(DivergentWritesArgs),
    /// Remove cells from a group. They keep their rows, which all become writable
    Remove {
        /// Name of the replication group
        name: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// The document of a group.
#[derive(Debug, Args)]
pub struct GeoFileArgs {
    /// JSON file containing the group document
    pub file: PathBuf,
    /// Name of the group [default: the file name without its extension]
    #[arg(long)]
    pub name: Option<String>,
}

/// Arguments of `skein group failover`.
#[derive(Debug, Args)]
pub struct TakeOverArgs {
    /// Name of the replication group
    pub name: String,
    /// The new writer. --url must point to this cell
    #[arg(long = "to", value_name = "CELL")]
    pub at: String,
    /// The lost writer, and all other cells that cannot be reached
    #[arg(long, value_name = "CELL", required = true, value_delimiter = ',')]
    pub lost: Vec<String>,
    /// Fail over only this table [default: all tables whose writer is a lost cell]
    #[arg(long)]
    pub table: Option<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
}
