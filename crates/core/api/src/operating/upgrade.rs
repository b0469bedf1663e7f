//! Describes the progress of a rolling upgrade.

use crate::peer_names::PeerLabels;
use crate::status::{CellStatus, Health, PeerStatus};

/// The state of the upgrade and the next step, or `None` if no peer runs a newer release than the
/// cell version.
pub fn upgrade_progress(status: &CellStatus) -> Option<String> {
    let (active, finalizing) = (status.catalog.cell_version?, status.catalog.finalizing);
    let members = Vec::from_iter(status.peers.iter().filter(|peer| peer.store.is_some()));
    let newest = members.iter().filter_map(|peer| peer.supported_version).max();
    let target = finalizing.or(newest).filter(|it| active < *it)?;
    let is_ready =
        |peer: &PeerStatus| Some(target) <= peer.supported_version && peer.health == Health::Healthy;
    let waiting = Vec::from_iter(members.iter().filter(|peer| !is_ready(peer)).map(|peer| peer.host));
    let next = match finalizing {
        _ if !waiting.is_empty() => format!("waiting for {}", PeerLabels::new(&status.peers).list(&waiting)),
        Some(_) => "`skein job list` shows the confirmations".to_owned(),
        None => "to complete it, run `skein upgrade finalize`".to_owned(),
    };
    let phase = if finalizing.is_some() { "is being finalised" } else { "can still be rolled back" };
    let (ready, all) = (members.len() - waiting.len(), members.len());
    Some(format!("the upgrade to {target} {phase}: {ready} of {all} peers ready; {next}"))
}
