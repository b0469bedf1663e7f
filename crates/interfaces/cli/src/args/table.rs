//! The arguments of `skein table`.

use super::AdminArgs;
use clap::{Args, Subcommand};
use skein_model::TableId;

/// The end of `skein table --help`.
pub const TABLE_HELP: &str = "\
Example:
  skein table reclaim orders

Deleted and replaced rows stay readable for as long as the table's `retain` setting in the schema
says; the default is since yesterday, 00:00 UTC. After that, their disk space is freed automatically.
This command frees it now.";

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
    /// How values of 1 KiB and more are stored from now on: zstd, or default
    #[arg(long, value_name = "HOW")]
    pub compress: Option<String>,
    /// Add an index on a member, as in status or city=/address/city; NAME=default removes it
    #[arg(long, value_name = "NAME[=POINTER]")]
    pub index: Vec<String>,
    /// Like --index, and no two rows may have the same value there
    #[arg(long, value_name = "NAME[=POINTER]")]
    pub unique: Vec<String>,
}
