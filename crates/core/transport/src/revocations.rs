//! Online revocation checks, similar to fetching a certificate revocation list.
//!
//! An admitted peer is fully trusted, and can replace this peer's catalog. A peer that is new or
//! has been offline therefore cannot wait to learn of revocations from the catalog. Before
//! admitting its first peer, it fetches the revocation lists from all known peers. It does the same
//! after the process was suspended, before it processes any data on its existing connections.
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
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout_at};

/// The maximum number of addresses to query for one DNS name.
const ADDRS_MAX: usize = 16;
/// If [`watch_for_pauses`] has not run for this long, the process may have missed a revocation.
const PAUSE: Duration = Duration::from_secs(2);

/// A revocation list, with the peer that sent it.
type List = (PeerInfo, Vec<Revocation>);

/// The revocation lists that other peers have sent since this process started.
pub(crate) struct RevocationLists {
    by_source: watch::Sender<BTreeMap<HostId, List>>,
    /// When the last round of requests ended. Locked while a round is in progress.
    fetched: Mutex<Option<Instant>>,
    /// When [`watch_for_pauses`] last ran. After a pause, that task fetches the lists before
    /// updating this value.
    awake: watch::Sender<Instant>,
}

impl Default for RevocationLists {
    fn default() -> RevocationLists {
        let awake = watch::Sender::new(Instant::now());
        RevocationLists { by_source: watch::Sender::default(), fetched: Mutex::default(), awake }
    }
}

/// Fetches the lists each time the process resumes after being suspended. Runs until the transport
/// stops.
pub(crate) async fn watch_for_pauses(board: Arc<Connections>) {
    while !*board.stopped.borrow() {
        sleep(PAUSE / 4).await;
        if PAUSE < board.revocations.awake.borrow().elapsed() {
            board.fetch_revocations().await;
        }
        board.revocations.awake.send_replace(Instant::now());
    }
}

/// Checks one peer against the revocation lists. Once the peer is known to be in no list, the lists
/// are searched again only after they change.
pub(crate) struct RevocationCheck<'a> {
    board: &'a Connections,
    peer: &'a PeerInfo,
    lists: watch::Receiver<BTreeMap<HostId, List>>,
    /// Whether the last search found the peer in no list.
    is_unlisted: bool,
}

impl<'a> RevocationCheck<'a> {
    pub(crate) fn new(board: &'a Connections, peer: &'a PeerInfo) -> RevocationCheck<'a> {
        RevocationCheck { board, peer, lists: board.revocations.by_source.subscribe(), is_unlisted: false }
    }

    /// Returns a host whose revocation list contains the peer. If the process was suspended, waits
    /// for new lists first. Lists from hosts that the handler knows to be revoked are ignored.
    pub(crate) async fn revoked_by(&mut self) -> Option<HostId> {
        let (board, peer) = (self.board, self.peer);
        // If TLS is disabled, skip the check, because a revoked host could simply claim another ID.
        board.options.tls.as_ref()?;
        let awake = &board.revocations.awake;
        if PAUSE < awake.borrow().elapsed() {
            let _ = awake.subscribe().wait_for(|awake| awake.elapsed() <= PAUSE).await;
        }
        if self.is_unlisted && !self.lists.has_changed().unwrap_or(true) {
            return None;
        }
        let matches = |entry: &Revocation| match *entry {
            Revocation::Host(host) => host == peer.identity.host,
            Revocation::Key(key) => Some(key) == peer.key,
        };
        self.is_unlisted = true;
        for (host, (source, list)) in self.lists.borrow_and_update().iter() {
            if list.iter().any(matches) {
                // Trust in the source can change while the lists stay the same.
                self.is_unlisted = false;
                if board.handler().is_none_or(|it| !it.is_revoked(source)) {
                    return Some(*host);
                }
            }
        }
        None
    }
}

impl Connections {
    /// Fetches the lists from all sources. Concurrent calls share one round of requests.
    pub(crate) async fn fetch_revocations(&self) {
        let called = Instant::now();
        let mut fetched = self.revocations.fetched.lock().await;
        let Some(handler) = self.handler().filter(|_| fetched.is_none_or(|it| it < called)) else { return };
        let sources = handler.revocation_sources().await;
        // Use less than half of the handshake timeout, because both ends may fetch the lists during
        // the same handshake.
        let deadline = Instant::now() + self.options.timeouts.handshake * 2 / 5;
        let fetches: Vec<_> = sources.iter().map(|name| self.fetch_lists(name, deadline)).collect();
        let lists = join_all(fetches).await.into_iter().flatten().map(|list| (list.0.identity.host, list));
        self.revocations.by_source.send_modify(|known| known.extend(lists));
        // Cap the timestamp at the deadline, so that the lists do not count as fresh if the process
        // was suspended during the requests.
        *fetched = Some(Instant::now().min(deadline));
    }

    async fn fetch_lists(&self, name: &str, deadline: Instant) -> Vec<List> {
        let Ok(Ok(addrs)) = timeout_at(deadline, addresses_of(name)).await else { return Vec::new() };
        let fetch = |addr| async move {
            greet::list_revocations(self, self.options.network.connect(addr).await?).await
        };
        let fetches = addrs.into_iter().take(ADDRS_MAX).map(|addr| timeout_at(deadline, fetch(addr)));
        join_all(fetches).await.into_iter().flatten().flatten().collect()
    }
}
