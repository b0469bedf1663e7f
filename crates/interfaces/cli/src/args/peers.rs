//! The arguments of `skein drain`, `skein rejoin`, `skein forget` and `skein recover`.

use super::AdminArgs;
use crate::units::Span;
use clap::Args;
use skein_model::HostId;

/// The end of `skein drain --help`.
pub const DRAIN_HELP: &str = "\
Example:
  skein drain --wait --admin-url http://db2:9990 && ssh db2 systemctl restart skein

The peer keeps its rows and continues to serve clients, but other peers lead its cohorts. It stays
drained, even after a restart, until you run `skein rejoin`.";

/// The end of `skein forget --help`.
pub const FORGET_HELP: &str = "\
Examples:
  skein forget 0xF47F4AA7602F3857
  skein forget 0xF47F4AA7602F3857 --revoke     the host or its ticket was stolen

The cell refuses a host that returns with a different directory, because the writes that the host
acknowledged may be missing there. If the old directory is lost for good, this command lets the host
return with an empty one, which is then filled from the other peers. The command fails if a cohort
would have no majority without the lost directory.";

/// The end of `skein recover --help`.
pub const RECOVER_HELP: &str = "\
Examples:
  skein recover --dry-run
  skein recover --keep 0xF47F4AA7602F3857

A cell never discards an acknowledged write on its own. If most replicas of a cohort are lost, or
were restored from snapshots, it stays unavailable until you run this command. First start every
peer that still has its directory: those that cannot be reached are excluded for good.

The command shows what each replica has and what may be lost, and asks before it changes anything.";

/// Arguments of `skein drain`.
#[derive(Debug, Args)]
pub struct DrainArgs {
    /// The peer to drain, by its own admin port.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Wait until the peer leads no cohort
    #[arg(long)]
    pub wait: bool,
    /// With --wait: give up after this time
    #[arg(long, value_name = "TIME", default_value = "1m")]
    pub within: Span,
}

/// Arguments of `skein rejoin`.
#[derive(Debug, Args)]
pub struct RejoinArgs {
    /// The peer that may lead again, by its own admin port.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Arguments of `skein forget`.
#[derive(Debug, Args)]
pub struct ForgetArgs {
    /// The server to ask.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Also disconnect the host if it is running, and reject its ID for good
    #[arg(long)]
    pub revoke: bool,
    /// ID of the host whose directory is lost
    pub host: HostId,
}

/// Arguments of `skein recover`.
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Any running peer.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Where replicas have conflicting writes, keep those of the first of these hosts that has one
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    pub keep: Vec<HostId>,
    /// Show the plan and change nothing
    #[arg(long, conflicts_with = "yes")]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
}
