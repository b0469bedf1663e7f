//! The arguments of `skein group check`, `repair` and `divergent`.

use clap::Args;
use std::path::PathBuf;

/// Arguments shared by `skein group check` and `skein group repair`.
#[derive(Debug, Args)]
pub struct CompareArgs {
    /// Name of the replication group
    pub name: String,
    /// Compare only with this cell [default: all other cells]
    #[arg(long, value_name = "CELL")]
    pub with: Option<String>,
    /// Also read and compare the values
    #[arg(long)]
    pub deep: bool,
    /// Compare only the rows listed in this file, one TABLE/KEY per line, as written by --dump
    #[arg(long, value_name = "FILE")]
    pub keys: Option<PathBuf>,
    /// Write the names of all rows that differ to this file
    #[arg(long, value_name = "FILE")]
    pub dump: Option<PathBuf>,
    /// Print JSON, one line for each pair of cells
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `skein group divergent`.
#[derive(Debug, Args)]
pub struct DivergentWritesArgs {
    /// Name of the replication group
    pub name: String,
    /// Reapply this row's divergent write, or all divergent writes. --url must point to the current
    /// writer
    #[arg(long = "reapply", value_name = "TABLE/KEY|all", conflicts_with = "drop")]
    pub take: Option<String>,
    /// Discard this row's divergent writes, or all divergent writes
    #[arg(long, value_name = "TABLE/KEY|all")]
    pub drop: Option<String>,
    /// Print JSON, one line per divergent write, including the full value
    #[arg(long, conflicts_with_all = ["take", "drop"])]
    pub json: bool,
}
