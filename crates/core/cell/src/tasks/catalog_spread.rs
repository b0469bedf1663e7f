//! Announces the catalog by gossip, fetches newer versions from other peers, and joins the cell.

use crate::peer::handle::Cell;
use crate::peer::jobs::JobReport;
use crate::peer::state::PeerState;
use crate::tasks::runner::{Job, JobResult, Next, changed};
use skein_catalog::{CatalogState, Command, Summary};
use skein_model::HostId;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The timeout for saving addresses.
const KEEP_WITHIN: Duration = Duration::from_secs(5);
/// The timeout for one request, and the longest pause between two rounds.
const WITHIN: Duration = Duration::from_secs(5);

/// The job `spread-catalog`.
pub(crate) struct SpreadCatalog;

impl Job for SpreadCatalog {
    const NAME: &str = "spread-catalog";

    async fn step(&mut self, cell: &Cell, report: &JobReport) -> JobResult {
        let peer = &cell.peer;
        let (mut view, mut state) = (peer.gossip.view(), peer.catalog.state());
        view.mark_unchanged();
        state.mark_unchanged();
        peer.spread_catalog().await;
        report.progress(format_args!("version {}", peer.catalog_state().version));
        Ok(Next::When(Box::pin(async move {
            tokio::select! {
                biased;
                () = changed(&mut state) => {}
                () = changed(&mut view) => {}
                () = tokio::time::sleep(WITHIN) => {}
            }
        })))
    }
}

impl PeerState {
    /// Publishes the newest known catalog, fetches a newer one, and joins the cell.
    async fn spread_catalog(&self) {
        let view = self.gossip.look();
        for (host, peer) in &view.peers {
            if let Some(seen) = peer.seen {
                self.catalog.saw(*host, seen);
            }
        }
        let state = self.catalog_state();
        if state.is_bootstrapped() {
            self.gossip.announce_catalog(state.version, Summary::of(&state).encode());
        }
        if let Some((_, encoded)) = &view.catalog
            && let Some(summary) = Summary::decode(encoded)
            && (state.version < summary.version || state.bootstrap_id != summary.bootstrap_id)
        {
            let seen =
                view.peers.iter().filter(|(_, it)| it.seen >= Some(summary.version)).map(|(host, _)| *host);
            let hosts: BTreeSet<HostId> = summary.members.iter().copied().chain(seen).collect();
            let hosts: Vec<HostId> = hosts.into_iter().filter(|host| *host != self.me().host).collect();
            if let Err(error) = self.catalog.catch_up(&summary, &hosts, Instant::now() + WITHIN).await {
                tracing::debug!(%error, version = summary.version, "cannot fetch the newer catalog; retrying");
            }
        }
        let state = self.catalog_state();
        let me = self.me();
        if state.is_bootstrapped() && !state.members.contains_key(&me.host) {
            // Save the addresses, so that this peer can find the cell after a restart even without
            // `--hail`.
            self.keep_addrs(&state).await;
            let join = Command::Join { host: me.host, store: me.store };
            match self.catalog.change(join, Instant::now() + WITHIN).await {
                Ok(outcome) if outcome.changed => tracing::info!("joined the cell"),
                // An earlier attempt succeeded.
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "cannot join the cell; retrying"),
            }
        }
        let key = self.client.transport().and_then(|transport| transport.own_key());
        if let Some(key) = key.filter(|key| !self.catalog_state().peer_keys.has(me.host, *key))
            && self.catalog_state().members.contains_key(&me.host)
        {
            let present = Command::Present { host: me.host, key };
            if let Err(error) = self.catalog.change(present, Instant::now() + WITHIN).await {
                tracing::warn!(%error, "cannot report this peer's certificate; retrying");
            }
        }
    }
}

impl PeerState {
    /// Saves the addresses of the catalog's hosts, and of all hosts that share a group with this
    /// peer.
    pub(crate) async fn keep_addrs(&self, state: &CatalogState) {
        if self.client.transport().is_none() {
            return;
        }
        let me = self.me().host;
        let shared = state.known_groups().map(|known| known.hosts).filter(|hosts| hosts.contains(&me));
        let near = shared.flatten().chain(state.catalog_hosts()).filter(|host| *host != me).collect();
        if tokio::time::timeout(KEEP_WITHIN, self.gossip.keep_addrs(near)).await.is_err() {
            tracing::warn!("timed out while saving the addresses of the other peers");
        }
    }
}
