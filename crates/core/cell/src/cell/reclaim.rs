//! On-demand garbage collection (`skein table reclaim`): makes all peers free the space used by a
//! table's deleted data.

use crate::cell::Admin;
use crate::peer::state::PeerState;
use crate::rules::wire::{self, AskReclaim, Service};
use futures_util::future::{BoxFuture, join_all};
use skein_api::status::PeerReclaim;
use skein_model::{HostId, TableId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// The interval for polling other peers for progress.
const ASK_EVERY: Duration = Duration::from_millis(500);
/// The timeout for a peer's response.
const RESPONSE_WITHIN: Duration = Duration::from_secs(5);

impl PeerState {
    async fn reclaim_at(&self, host: HostId, ask: AskReclaim) -> PeerReclaim {
        if host == self.me().host {
            return self.reclaim_here(ask);
        }
        let body = match wire::encode(&ask) {
            Ok(body) => body,
            Err(error) => return PeerReclaim::silent(error),
        };
        let deadline = Instant::now() + RESPONSE_WITHIN;
        match self.client.request(host, Service::Reclaim, body, deadline).await {
            Ok(response) => {
                wire::decode("space reclamation response", &response).unwrap_or_else(PeerReclaim::silent)
            }
            Err(error) => PeerReclaim::silent(error),
        }
    }

    async fn reclaim_everywhere(&self, ask: AskReclaim) -> BTreeMap<HostId, PeerReclaim> {
        let hosts: BTreeSet<HostId> =
            self.catalog_state().known_groups().flat_map(|known| known.hosts).collect();
        let asked = hosts.into_iter().map(|host| async move { (host, self.reclaim_at(host, ask).await) });
        join_all(asked).await.into_iter().collect()
    }
}

impl Admin {
    /// Frees the disk space used by a table's deleted data on all peers, subject to its retention.
    /// Waits until the work completes or the deadline passes. Unfinished work continues in the
    /// background; see [`Admin::reclaim_progress`].
    pub fn reclaim(&self, table: TableId, deadline: Instant) -> BoxFuture<'_, BTreeMap<HostId, PeerReclaim>> {
        Box::pin(async move {
            let mut peers = self.peer.reclaim_everywhere(AskReclaim { table, begin: true }).await;
            while peers.values().any(|peer| peer.running) && Instant::now() + ASK_EVERY < deadline {
                tokio::time::sleep(ASK_EVERY).await;
                peers = self.reclaim_progress(table).await;
            }
            peers
        })
    }

    /// Each peer's progress in reclaiming a table's deleted data.
    pub fn reclaim_progress(&self, table: TableId) -> BoxFuture<'_, BTreeMap<HostId, PeerReclaim>> {
        Box::pin(async move { self.peer.reclaim_everywhere(AskReclaim { table, begin: false }).await })
    }
}
