//! The arguments and help texts of the commands.

pub mod apps;
pub mod atlas;
pub mod backups;
pub mod bulk;
pub mod geo;
pub mod geo_checks;
pub mod peers;
pub mod rows;
pub mod security;
pub mod table;
pub mod tools;

pub use apps::{AppArgs, AppFileArgs, AppVerb, DeadArgs, ReplayArgs};
pub use atlas::{AtlasArgs, AtlasVerb, BalanceArgs, Wanted};
pub use bulk::{ExportArgs, ImportArgs};
pub use geo::{GeoArgs, GeoFileArgs, GeoVerb, TakeOverArgs};
pub use geo_checks::{CompareArgs, DivergentWritesArgs};
pub use peers::{DrainArgs, ForgetArgs, RecoverArgs, RejoinArgs};
pub use rows::{CellTableArgs, DeleteArgs, GetArgs, HistoryArgs, PutArgs, RowArgs, WatchArgs};
pub use security::{AuditArgs, CertArgs, CertVerb, TicketsArgs, UserArgs, UserVerb};
pub use table::{TableArgs, TableDeletionArgs, TableSettingArgs, TableVerb};
pub use tools::{CompletionsArgs, ConsoleArgs, DemoArgs, ManArgs, Shell};

use clap::Args;
use skein_model::TxClock;

/// Parses a timestamp: microseconds since 1970, or a date and time in RFC 3339 form.
pub fn parse_time(text: &str) -> Result<TxClock, String> {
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
