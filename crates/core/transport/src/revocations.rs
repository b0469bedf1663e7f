//! Online revocation checks, similar to fetching a certificate revocation list.
//!
//! An admitted peer is fully trusted, and can replace this peer's catalog. A peer that is new or
//! has been offline therefore cannot wait to learn of revocations from the catalog. Before
//! admitting its first peer, it fetches the revocation lists from all known peers.
//!
//! A host is rejected if it appears in any list, so a compromised host cannot gain access by
//! omitting itself from its own list. Unreachable peers are skipped, because a cell must be able to
//! start while some of its peers are down.

use crate::api::{PeerInfo, Revocation};
use crate::connections::Connections;
use crate::{addresses_of, greet};
use futures_util::future::join_all;
use skein_model::HostId;
use std::collections::BTreeMap;
use tokio::time::{Instant, timeout_at};

/// The maximum number of addresses to query for one DNS name.
const ADDRS_MAX: usize = 16;

/// The revocation lists that other peers have sent since this process started.
#[derive(Default)]
pub(crate) struct RevocationLists {
    by_source: BTreeMap<HostId, Vec<Revocation>>,
    /// When the last round of requests ended.
    fetched: Option<Instant>,
}

impl Connections {
    /// Returns a host whose revocation list contains the peer. If this process has no connections,
    /// it may have missed a revocation, so it fetches the lists first.
    pub(crate) async fn revoked_according_to(&self, peer: &PeerInfo) -> Option<HostId> {
        // Skip the check without TLS, because a revoked host could simply claim another ID.
        self.options.tls.as_ref()?;
        let arrived = Instant::now();
        let mut lists = self.revocations.lock().await;
        // Skip the fetch if a concurrent handshake completed one while this task was waiting for
        // the lock.
        if self.state().peers.is_empty() && lists.fetched.is_none_or(|fetched| fetched < arrived) {
            let sources = self.handler()?.revocation_sources().await;
            // Use less than half of the handshake timeout, because both ends may fetch the lists
            // during the same handshake.
            let deadline = Instant::now() + self.options.timeouts.handshake * 2 / 5;
            let fetches: Vec<_> = sources.iter().map(|name| self.fetch_lists(name, deadline)).collect();
            lists.by_source.extend(join_all(fetches).await.into_iter().flatten());
            lists.fetched = Some(Instant::now());
        }
        let matches = |entry: &Revocation| match *entry {
            Revocation::Host(host) => host == peer.identity.host,
            Revocation::Key(key) => Some(key) == peer.key,
        };
        lists.by_source.iter().find(|(_, list)| list.iter().any(matches)).map(|(source, _)| *source)
    }

    async fn fetch_lists(&self, name: &str, deadline: Instant) -> Vec<(HostId, Vec<Revocation>)> {
        let Ok(Ok(addrs)) = timeout_at(deadline, addresses_of(name)).await else { return Vec::new() };
        let fetch = |addr| async move {
            greet::list_revocations(self, self.options.network.connect(addr).await?).await
        };
        let fetches = addrs.into_iter().take(ADDRS_MAX).map(|addr| timeout_at(deadline, fetch(addr)));
        join_all(fetches).await.into_iter().flatten().flatten().collect()
    }
}
