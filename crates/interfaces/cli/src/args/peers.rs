//! The arguments of `skein drain`, `skein rejoin`, `skein forget` and `skein recover`.

use super::AdminArgs;
use crate::units::Span;
use clap::Args;
use skein_model::HostId;

/// The examples and notes in `skein drain --help`.
pub const DRAIN_HELP: &str = "\
Example:
  skein drain --wait --url http://db2:9990 && ssh db2 systemctl restart skein

The peer keeps its rows and continues to serve clients, but other peers lead its cohorts. It stays
drained, even after a restart, until you run `skein rejoin`.";

/// The examples and notes in `skein forget --help`.
pub const FORGET_HELP: &str = "\
Examples:
  skein forget 0xF47F4AA7602F3857
  skein forget 0xF47F4AA7602F3857 --revoke     the host or its ticket was stolen

The cell rejects a host that returns with a different data directory, because that directory may
lack writes that the host acknowledged. If the old directory is permanently lost, this command
allows the host to return with an empty directory and copy the data from the other peers. The
command fails if a cohort would have no majority without the lost directory.";

/// The examples and notes in `skein recover --help`.
pub const RECOVER_HELP: &str = "\
Examples:
  skein recover --dry-run
  skein recover --keep 0xF47F4AA7602F3857

A cell never discards an acknowledged write automatically. If a majority of a cohort's replicas
are lost or were restored from snapshots, the cohort remains unavailable until you run this
command. First start every peer that still has its data directory, because unreachable peers are
excluded permanently.

The command shows the state of each replica and which writes may be lost, and asks for
confirmation before it changes anything.";

/// Arguments of `skein drain`.
#[derive(Debug, Args)]
pub struct DrainArgs {
    /// The peer to drain.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Wait until the peer leads no cohort, and enough other voters are up to keep a quorum
    #[arg(long)]
    pub wait: bool,
    /// Maximum time to wait with --wait
    #[arg(long = "timeout", value_name = "DURATION", default_value = "1m")]
    pub within: Span,
}

/// Arguments of `skein rejoin`.
#[derive(Debug, Args)]
pub struct RejoinArgs {
    /// The drained peer.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Arguments of `skein forget`.
#[derive(Debug, Args)]
pub struct ForgetArgs {
    /// The server to connect to.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Also disconnect the host if it is running, and permanently reject its ID
    #[arg(long)]
    pub revoke: bool,
    /// ID of the host whose directory is lost
    #[arg(value_parser = super::parse_host)]
    pub host: HostId,
}

/// Arguments of `skein recover`.
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Any running peer.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Hosts whose writes to keep if replicas conflict, in order of preference
    #[arg(long, value_name = "HOST,...", value_delimiter = ',', value_parser = super::parse_host)]
    pub keep: Vec<HostId>,
    /// Show the plan and change nothing
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// With --dry-run: print the plan as JSON
    #[arg(long, requires = "dry_run", conflicts_with = "yes")]
    pub json: bool,
}
