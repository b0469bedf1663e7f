//! Removes expired tokens from the catalog. A peer without replicas knows only its own clock, so a
//! token that is gone stays invalid there, even if that clock is set back.

use crate::peer::state::PeerState;
use crate::tasks::periodic::Periodic;
use skein_catalog::{AccessChange, Command};
use std::sync::Weak;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The interval between checks.
const PERIOD: Duration = Duration::from_secs(30);
/// The timeout of the change.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until the peer stops. Only the catalog's leader does something.
pub(crate) async fn run(cell: Weak<PeerState>, stopping: watch::Receiver<bool>) {
    let mut rounds = Periodic::new(cell, PERIOD, stopping);
    while let Some(peer) = rounds.next().await {
        let now = peer.now();
        let is_leading = peer.catalog.role().borrow().leading;
        if !is_leading || peer.catalog_state().access.expire(now).is_none() {
            continue;
        }
        let command = Command::ChangeAccess { change: AccessChange::Expire, now };
        if let Err(error) = peer.catalog.change(command, Instant::now() + TIMEOUT).await {
            tracing::warn!(%error, "cannot remove expired tokens; retrying");
        }
    }
}
