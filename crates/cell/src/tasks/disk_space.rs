//! Tells the other peers how much room this peer's drive has.

use crate::peer::gossip::fact;
use crate::peer::state::PeerState;
use crate::peer::stopping::stopped;
use std::time::Duration;
use tokio::sync::watch;

/// The interval between reports.
const PERIOD: Duration = Duration::from_secs(10);

/// Runs until the peer stops.
pub(crate) async fn run(cell: std::sync::Weak<PeerState>, mut stopping: watch::Receiver<bool>) {
    loop {
        let Some(peer) = cell.upgrade() else { return };
        // Rounded down to 64 MiB, so that not every write causes a message.
        let free = peer.drive_set.free_bytes().map(|free| (free >> 26 << 26).to_string());
        peer.gossip.publish(fact::DISK_FREE, free);
        drop(peer);
        tokio::select! {
            biased;
            () = stopped(&mut stopping) => return,
            () = tokio::time::sleep(PERIOD) => {}
        }
    }
}
