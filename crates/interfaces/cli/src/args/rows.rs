//! The arguments of the commands for single rows.

use super::parse_time;
use clap::Args;
use skein_model::TxClock;
use std::ffi::OsString;

/// The end of `skein get --help`.
pub const GET_HELP: &str = "\
Examples:
  skein get airports OSL
  skein get airports OSL --at 2026-01-31T12:00:00Z
  skein get pictures cat > cat.png

The exit code is 1 if the row has no value.";

/// The end of `skein put --help`.
pub const PUT_HELP: &str = "\
Examples:
  skein put airports OSL '{\"name\":\"Gardermoen\"}'
  skein put pictures cat --type image/png < cat.png

A value that is not JSON may have 16 GiB. Its upload goes on through another peer when one fails.

The command prints the time of the new version, which --if-unchanged-since and --at accept.";

/// The end of `skein watch --help`.
pub const WATCH_HELP: &str = "\
Examples:
  skein watch airports
  skein watch airports OSL
  skein watch airports --prefix O --since 2026-01-31T12:00:00Z

Each line has the time, the key and the value. The watch continues through another peer when one
fails, and misses nothing. Ctrl-C ends it.";

/// A table of a running cell.
#[derive(Debug, Args)]
pub struct CellTableArgs {
    /// URL of any peer of the cell
    #[arg(long, env = "SKEIN_URL", default_value = "http://127.0.0.1:7070")]
    pub url: String,
    /// The table: a name from the schema, or an ID such as 0x1
    pub table: String,
}

/// A row of a running cell.
#[derive(Debug, Args)]
pub struct RowArgs {
    /// The table.
    #[command(flatten)]
    pub of: CellTableArgs,
    /// The row's key
    pub key: OsString,
}

/// Arguments of `skein get`.
#[derive(Debug, Args)]
pub struct GetArgs {
    /// The row.
    #[command(flatten)]
    pub row: RowArgs,
    /// Read the row as it was at this time: microseconds since 1970, or 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub at: Option<TxClock>,
    /// Ask all cells of the row's group, and print the newest value; warns of unreachable cells
    #[arg(long, conflicts_with = "at")]
    pub latest: bool,
}

/// Arguments of `skein put`.
#[derive(Debug, Args)]
pub struct PutArgs {
    /// The row.
    #[command(flatten)]
    pub row: RowArgs,
    /// The value [default: standard input]
    #[arg(allow_negative_numbers = true)]
    pub value: Option<OsString>,
    /// Media type of the value
    #[arg(long = "type", value_name = "TYPE", default_value = "application/json")]
    pub media_type: String,
    /// Write only if the row has no value
    #[arg(long, conflicts_with = "if_unchanged_since")]
    pub create: bool,
    /// Write only if the row has not changed after this time
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub if_unchanged_since: Option<TxClock>,
}

/// Arguments of `skein delete`.
#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// The row.
    #[command(flatten)]
    pub row: RowArgs,
    /// Delete only if the row has not changed after this time
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub if_unchanged_since: Option<TxClock>,
}

/// Arguments of `skein history`.
#[derive(Debug, Args)]
pub struct HistoryArgs {
    /// The row.
    #[command(flatten)]
    pub row: RowArgs,
    /// Show only the newest N versions
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: Option<u64>,
}

/// Arguments of `skein watch`.
#[derive(Debug, Args)]
pub struct WatchArgs {
    /// The table.
    #[command(flatten)]
    pub of: CellTableArgs,
    /// Watch only this row
    pub key: Option<OsString>,
    /// Watch only the rows whose keys begin like this
    #[arg(long, conflicts_with = "key")]
    pub prefix: Option<OsString>,
    /// Begin with the changes after this time [default: now]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub since: Option<TxClock>,
}
