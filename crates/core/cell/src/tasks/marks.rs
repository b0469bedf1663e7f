//! Periodically adds a rollback detection mark to this peer's directory, and sends the mark to the
//! other peers; see `peer/marks.rs`.

use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::peer::state::PeerState;
use crate::rules::wire::{self, Service};
use crate::tasks::checks::watched;
use crate::tasks::runner::{Job, JobResult, Next};
use skein_model::HostId;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between marks. A peer persists received marks along with its own next mark, so it
/// can detect that another peer was rolled back to a copy made at least two intervals before they
/// lost contact.
///
/// Marks are added even while the peer is idle. If they were added only on writes, the peer that
/// needs to detect a rollback might be offline by then.
const PERIOD: Duration = Duration::from_secs(2);

/// The job `mark-directory`.
#[derive(Default)]
pub(crate) struct MarkDirectory {
    /// When the next mark is added.
    due: Option<Instant>,
    is_failing: bool,
}

impl Job for MarkDirectory {
    const NAME: &str = "mark-directory";

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let peer = &cell.peer;
        let (marks, now) = (peer.marks.clone(), Instant::now());
        let is_due = self.due.is_some_and(|due| due <= now);
        let witnesses = if is_due { peer.witnesses() } else { Vec::new() };
        let saved = match self.due {
            Some(_) if !witnesses.is_empty() => marks.add(peer.random_u64()).await,
            Some(_) if !is_due => marks.keep().await,
            _ => Ok(()),
        };
        let due = *self.due.insert(self.due.filter(|_| !is_due).unwrap_or(now + PERIOD));
        // There is no backoff, because other peers rely on the interval.
        let was_failing = std::mem::replace(&mut self.is_failing, saved.is_err());
        if let Err(error) = saved {
            if !was_failing {
                tracing::warn!(%error, "cannot save the rollback detection marks; retrying");
            }
            report.error(format!("cannot save the rollback detection marks: {error}"));
        } else if !witnesses.is_empty() {
            // Include the new mark in the recovery copies, so that a data directory recovered from
            // them is not mistaken for a rolled-back copy.
            peer.update_recovery_copies().await;
            peer.send_mark(&witnesses);
        }
        Ok(Next::When(Box::pin(async move { drop(tokio::time::timeout_at(due, marks.heard()).await) })))
    }
}

impl PeerState {
    /// The connected peers that store this peer's marks. They include every peer that shares a Raft
    /// group with this peer, and their number does not grow with the size of the cell.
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
            // A peer that misses this mark receives the next mark, or receives this one in the next
            // handshake.
            let _ = transport.send(*host, Service::Mark as u8, body.clone(), None);
        }
    }
}
