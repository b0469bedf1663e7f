//! The arguments of `skein group`.

use super::{AdminArgs, CompareArgs, DivergentWritesArgs};
use crate::error::{CliError, Exit};
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// The end of `skein group --help`.
pub const GROUP_HELP: &str = "\
Examples:
  skein group plan shop.json --admin-url https://ams:9990,https://osl:9990
  skein group apply shop.json --admin-url https://ams:9990,https://osl:9990
  skein group status shop
  skein group hand-over shop --to osl               a planned change of the writer; loses nothing
  skein group take-over shop --at osl --lost ams    after ams has failed
  skein group strays shop --take all                write again what ams accepted too late
  skein group check shop                            compare the rows; exits with 1 if any differ

A group copies tables between cells. Each cell gets the same document (more in docs/groups/):
  {\"cells\":  {\"ams\": {\"cell\": \"0xA1\", \"at\": [\"https://ams:7070\"]},
              \"osl\": {\"cell\": \"0xB2\", \"at\": [\"https://osl:7070\"]}},
   \"tables\": [{\"table\": \"orders\", \"writer\": \"ams\"}, {\"table\": \"carts\", \"writer\": \"all\"}]}
For several cells, SKEIN_TOKEN has one token for each, separated by commas and in the same order.";

/// Arguments of `skein group`.
#[derive(Debug, Args)]
pub struct GeoArgs {
    /// Admin URL of any peer of a cell. plan, apply, status, check, repair and remove take one
    /// for each cell
    #[arg(
        long,
        visible_alias = "url",
        env = "SKEIN_ADMIN_URL",
        default_value = "http://127.0.0.1:9990",
        value_delimiter = ',',
        global = true
    )]
    pub admin_url: Vec<String>,
    /// The action.
    #[command(subcommand)]
    pub verb: GeoVerb,
}

impl GeoArgs {
    /// The admin port for an action that addresses one cell.
    pub fn admin(&self) -> Result<AdminArgs, CliError> {
        match &self.admin_url[..] {
            [url] => Ok(AdminArgs { admin_url: url.clone() }),
            _ => {
                Err(CliError::new(Exit::Config, "this command addresses one cell")
                    .next("give one --admin-url"))
            }
        }
    }
}

/// Actions of `skein group`.
#[derive(Debug, Subcommand)]
pub enum GeoVerb {
    /// Check a document and show what it would copy, without changing anything
    Plan(GeoFileArgs),
    /// Check a document in all named cells, and then give it to them
    Apply(GeoFileArgs),
    /// Show the writers of a group, how far each link is behind, and why it waits
    Status {
        /// The group [default: all groups]
        name: Option<String>,
        /// Print JSON, one line for each group and cell
        #[arg(long)]
        json: bool,
    },
    /// Show the cohorts, leaders, addresses and lag of all cells of a group
    Routes {
        /// The group
        name: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Make another cell the writer, without losing a write. Addresses the cell that writes now
    HandOver {
        /// The group
        name: String,
        /// The new writer
        #[arg(long, value_name = "CELL")]
        to: String,
        /// Only this table [default: all that the cell writes]
        #[arg(long)]
        table: Option<String>,
    },
    /// Make a cell the writer in place of a lost one. Writes that have not arrived become strays
    TakeOver(TakeOverArgs),
    /// Compare the rows of a cell with those of the others. Exits with 1 unless they are equal
    Check {
        /// What to compare.
        #[command(flatten)]
        compare: CompareArgs,
        /// Compare the replicas within one cell instead. Takes one --admin-url for each peer
        #[arg(long, conflicts_with_all = ["with", "deep", "keys", "dump", "json"])]
        inside: bool,
    },
    /// Fetch the rows that a cell lacks or has older. Resumes if it was interrupted
    Repair {
        /// What to compare.
        #[command(flatten)]
        compare: CompareArgs,
        /// Let a waiting merge delete the rows that another cell deleted while this one was away
        #[arg(long)]
        yes_delete: bool,
    },
    /// List the writes that have lost to a write in another cell during the last 7 days
    Conflicts {
        /// The group
        name: String,
        /// Print JSON, one line for each conflict
        #[arg(long)]
        json: bool,
    },
    /// List, take or drop the writes that a cell accepted after another one had taken over
    #[command(name = "strays")]
    DivergentWrites(DivergentWritesArgs),
    /// Take cells out of a group. They keep their rows, and accept writes of all of them
    Remove {
        /// The group
        name: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// The document of a group.
#[derive(Debug, Args)]
pub struct GeoFileArgs {
    /// File with the document as JSON
    pub file: PathBuf,
    /// The group's name [default: that of the file, without its extension]
    #[arg(long)]
    pub name: Option<String>,
}

/// Arguments of `skein group take-over`.
#[derive(Debug, Args)]
pub struct TakeOverArgs {
    /// The group
    pub name: String,
    /// The new writer. --admin-url has to lead to this cell
    #[arg(long, value_name = "CELL")]
    pub at: String,
    /// The lost writer, and all other cells that cannot be reached
    #[arg(long, value_name = "CELL", required = true, value_delimiter = ',')]
    pub lost: Vec<String>,
    /// Only this table [default: all that the lost cells write]
    #[arg(long)]
    pub table: Option<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
}
