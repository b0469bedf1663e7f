//! Retracts published facts when their time has passed.

use crate::peer::state::PeerState;
use crate::tasks::periodic::Periodic;
use std::sync::Weak;
use std::time::Duration;
use tokio::sync::watch;

/// Runs until the peer stops.
pub(crate) async fn run(cell: Weak<PeerState>, stopping: watch::Receiver<bool>) {
    let mut rounds = Periodic::new(cell, Duration::from_secs(1), stopping);
    while let Some(peer) = rounds.next().await {
        peer.expire_facts();
    }
}
