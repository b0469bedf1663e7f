//! The arguments of `skein group check`, `repair` and `strays`.

use clap::Args;
use std::path::PathBuf;

/// What `skein group check` and `skein group repair` have in common.
#[derive(Debug, Args)]
pub struct CompareArgs {
    /// The group
    pub name: String,
    /// Only this cell [default: each other cell]
    #[arg(long, value_name = "CELL")]
    pub with: Option<String>,
    /// Also read and compare the values
    #[arg(long)]
    pub deep: bool,
    /// Only the rows in this file, one TABLE/KEY in each line, as --dump writes them
    #[arg(long, value_name = "FILE")]
    pub keys: Option<PathBuf>,
    /// Write the names of all rows that differ to this file
    #[arg(long, value_name = "FILE")]
    pub dump: Option<PathBuf>,
    /// Print JSON, one line for each pair of cells
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `skein group strays`.
#[derive(Debug, Args)]
pub struct DivergentWritesArgs {
    /// The group
    pub name: String,
    /// Write the stray of this row again, or all. Addresses the cell that writes now
    #[arg(long, value_name = "TABLE/KEY|all", conflicts_with = "drop")]
    pub take: Option<String>,
    /// Take the strays of this row off the list, or all
    #[arg(long, value_name = "TABLE/KEY|all")]
    pub drop: Option<String>,
    /// Print JSON, one line for each stray, with the whole value
    #[arg(long, conflicts_with_all = ["take", "drop"])]
    pub json: bool,
}
