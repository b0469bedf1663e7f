//! `skein upgrade finalize`: completes a rolling upgrade.

use crate::admin::{connection, parse, unreachable};
use crate::args::AdminArgs;
use crate::client::{Call, ClientError};
use crate::error::{CliError, Exit};
use crate::output::{self, confirmed};
use crate::progress;
use crate::status::fetch;
use clap::{Args, Subcommand};
use http::Method;
use skein_api::operating::upgrade_progress;
use skein_api::peer_names::PeerLabels;
use skein_api::status::Finalization;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long the command waits for all peers to confirm the version.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Arguments of `skein upgrade`.
#[derive(Debug, Args)]
pub struct UpgradeArgs {
    /// The server to connect to.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// The subcommand.
    #[command(subcommand)]
    pub verb: UpgradeVerb,
}

/// The subcommands of `skein upgrade`.
#[derive(Debug, Subcommand)]
pub enum UpgradeVerb {
    /// Enable the formats of the release that all peers run; this cannot be undone
    #[command(
        after_help = "Waits up to a minute for all peers to confirm. If it then fails, finalisation continues \
        in the background, and `skein status` shows the progress.\n\nExample:\n  skein upgrade finalize --yes"
    )]
    Finalize {
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

/// Runs `skein upgrade`.
pub async fn run(
    UpgradeArgs { admin, verb: UpgradeVerb::Finalize { yes } }: UpgradeArgs,
) -> Result<Exit, CliError> {
    let what = "cannot finalise the upgrade";
    let mut server = connection(&admin, what)?;
    if !yes {
        let status = fetch(&mut server, &admin, what).await?;
        let Some(progress) = upgrade_progress(&status) else {
            output::out("no peer is known to run a newer release; nothing changed");
            return Ok(Exit::Done);
        };
        output::out(format_args!(
            "cell {}: {progress}\nFinalisation cannot be undone. The previous release will not open this \
             cell's directories or later backups.",
            status.cell
        ));
        if !confirmed()? {
            output::out("nothing changed");
            return Ok(Exit::Done);
        }
    }
    let response = server.call(Call::new(Method::POST, "/admin/upgrade/finalize")).await.map_err(
        |error| match error {
            ClientError::Connect { .. } | ClientError::WrongPort { .. } => unreachable(&admin, what, &error),
            _ => unreachable(&admin, "finalisation may have started", &error)
                .next("check with `skein status`; it is safe to run this command again"),
        },
    )?;
    if !response.status.is_success() {
        let peers = fetch(&mut server, &admin, what).await.map(|it| it.peers).unwrap_or_default();
        let why = PeerLabels::new(&peers).substitute(&response.explanation());
        return Err(CliError::new(Exit::Failed, what).because(why));
    }
    let Finalization { from, to } = parse(&response, what)?;
    if from == to {
        output::out(format_args!(
            "the cell version is already {to}, and no peer runs a newer release; nothing changed"
        ));
        return Ok(Exit::Done);
    }
    let (what, deadline) =
        ("finalisation has started, but is not known to be complete", Instant::now() + TIMEOUT);
    let spinner = progress::spinner("waiting for all peers to confirm");
    loop {
        // A failed request is retried, because the peer may be restarting.
        let error = match fetch(&mut server, &admin, what).await {
            Ok(status) if Some(to) <= status.catalog.cell_version => break,
            Ok(status) => CliError::new(Exit::Failed, what).because(
                upgrade_progress(&status).unwrap_or_else(|| "this peer's catalog is stale".to_owned()),
            ),
            Err(error) => error,
        };
        if deadline <= Instant::now() {
            return Err(error.next(format!(
                "do not roll back; finalisation completes automatically once every peer runs Skein {to}"
            )));
        }
        sleep(Duration::from_millis(200)).await;
    }
    drop(spinner);
    output::out(format_args!("finalised: the cell version is now {to}"));
    Ok(Exit::Done)
}
