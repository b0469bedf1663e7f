//! Tells the other peers how much room this peer's drive has.

use crate::peer::gossip::fact;
use crate::peer::state::PeerState;
use crate::peer::stopping::stopped;
use skein_gossip::query::Value;
use std::time::Duration;
use tokio::sync::watch;

/// The interval between reports.
const PERIOD: Duration = Duration::from_secs(10);

/// Runs until the peer stops.
pub(crate) async fn run(cell: std::sync::Weak<PeerState>, mut stopping: watch::Receiver<bool>) {
    loop {
        let Some(peer) = cell.upgrade() else { return };
        // Rounded down to 64 MiB, so that not every write causes a message.
        let free = peer.drive_set.free_bytes().and_then(|free| i64::try_from(free >> 26 << 26).ok());
        peer.gossip.publish_bytes(fact::DISK_FREE, free.map(|free| Value::int(free).to_bytes()));
        drop(peer);
        tokio::select! {
            biased;
            () = stopped(&mut stopping) => return,
            () = tokio::time::sleep(PERIOD) => {}
        }
    }
}
