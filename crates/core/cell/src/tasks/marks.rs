//! Adds a mark to this peer's directory at regular intervals, and tells the other peers; see
//! `peer/marks.rs`.

use crate::peer::marks::Marks;
use crate::peer::state::PeerState;
use crate::peer::stopping::stopped;
use crate::rules::wire::{self, Service};
use crate::tasks::checks::watched;
use skein_model::HostId;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The interval between marks. Another peer saves a mark with its own next one, so it recognises a
/// copy that was made at least two intervals before it lost contact.
///
/// An idle peer adds marks as well: the peer that has to recognise the copy may be gone by the time
/// of the next write.
const PERIOD: Duration = Duration::from_secs(2);

/// Runs until the peer stops. Adds marks, and saves those of other peers.
pub(crate) async fn run(cell: Weak<PeerState>, marks: Arc<Marks>, mut stopping: watch::Receiver<bool>) {
    let (mut due, mut is_failing) = (Instant::now() + PERIOD, false);
    loop {
        let is_due = tokio::select! {
            biased;
            () = stopped(&mut stopping) => return,
            () = marks.heard() => false,
            () = tokio::time::sleep_until(due) => true,
        };
        let Some(peer) = cell.upgrade() else { return };
        let mut witnesses = Vec::new();
        if is_due {
            due = Instant::now() + PERIOD;
            witnesses = peer.witnesses();
            if witnesses.is_empty() {
                continue;
            }
        }
        let done = if is_due { marks.add(peer.random_u64()).await } else { marks.keep().await };
        match &done {
            Ok(()) if is_due => {
                // A data directory that is recovered from a drive must not pass for an older copy.
                peer.update_recovery_copies().await;
                peer.send_mark(&witnesses);
            }
            Err(error) if !is_failing => {
                tracing::warn!(%error, "cannot save the marks of this peer and others; retrying");
            }
            _ => {}
        }
        is_failing = done.is_err();
    }
}

impl PeerState {
    /// The connected peers that remember this peer's marks. Their number does not grow with the
    /// cell, and they include all that share a group with it.
    fn witnesses(&self) -> Vec<HostId> {
        let watched = watched(&self.catalog_state(), self.me().host);
        let connected = self.client.connected().into_iter().map(|peer| peer.identity.host);
        connected.filter(|host| watched.contains(host)).collect()
    }

    /// Sends the newest mark to these peers.
    fn send_mark(&self, witnesses: &[HostId]) {
        let (Some(transport), Some(mark)) = (self.client.transport(), self.marks.newest()) else { return };
        let Ok(body) = wire::encode(&(mark.number, mark.id)) else { return };
        for host in witnesses {
            // A peer that misses it gets the next one, or this one in the next handshake.
            let _ = transport.send(*host, Service::Mark as u8, body.clone(), None);
        }
    }
}
