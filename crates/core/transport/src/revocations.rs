//! Online revocation checks, similar to fetching a certificate revocation list.
//!
//! An admitted peer is fully trusted, and can replace this peer's catalog. A peer that is new or
//! has been offline therefore cannot wait to learn of revocations from the catalog. Before
//! admitting its first peer, it fetches the revocation lists from all known peers. It does the same
//! after the process was suspended, before it processes any data on its existing connections.
//!
//! A host is rejected if it appears in any list, so a compromised host cannot gain access by
//! omitting itself from its own list. A peer admits nobody until it has heard from a majority of
//! the hosts that decide on revocations. That quorum includes the peer itself and the host to be
//! admitted, so a cell starts whenever a majority of its catalog runs. A new peer does not know the
//! voters yet, and waits for a list from one of its seeds.
//!
//! A connected voter counts as heard, because its revocations arrive with the catalog. A peer that
//! is connected to a majority therefore requests no list, and one in a minority partition admits no
//! host.

use crate::api::{Handler, PeerInfo, Revocation};
use crate::connections::Connections;
use crate::refusal::Reason;
use crate::{addresses_of, greet};
use futures_util::FutureExt;
use futures_util::future::{join_all, select_ok};
use skein_model::{HostId, locked};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout_at};

/// The maximum number of addresses to query for one DNS name.
const ADDRS_MAX: usize = 16;
/// If [`watch_for_pauses`] has not run for this long, the process may have missed a revocation.
const PAUSE: Duration = Duration::from_secs(2);
/// For this long, a connected peer counts the voters that have provided a list as heard.
const RECENT: Duration = Duration::from_secs(5);

/// A revocation list, with the peer that sent it.
type List = (PeerInfo, Vec<Revocation>);

/// The result of one round of requests.
#[derive(Clone)]
struct Round {
    ended: Instant,
    /// The hosts that provided a list.
    responders: BTreeSet<HostId>,
    /// Whether any source may be another peer.
    has_sources: bool,
}

impl Round {
    /// Whether every revocation is known to the responders or to the `present` hosts.
    fn suffices(&self, voters: &[BTreeSet<HostId>], present: &[HostId]) -> bool {
        if voters.is_empty() {
            return !self.has_sources || !self.responders.is_empty();
        }
        is_majority(voters, |host| self.responders.contains(host) || present.contains(host))
    }
}

/// Whether a majority of any of the sets of voters has been heard.
fn is_majority(voters: &[BTreeSet<HostId>], is_heard: impl Fn(&HostId) -> bool) -> bool {
    voters.iter().any(|hosts| hosts.len() < 2 * hosts.iter().filter(|host| is_heard(host)).count())
}

/// The revocation lists that other peers have sent since this process started.
pub(crate) struct RevocationLists {
    by_source: watch::Sender<BTreeMap<HostId, List>>,
    /// The last round of requests. Locked while a round is in progress.
    last_round: Mutex<Option<Round>>,
    /// The addresses that voters have advertised, in case the known sources are outdated.
    voter_addrs: std::sync::Mutex<BTreeMap<HostId, SocketAddr>>,
    /// Whether too few peers provided their lists after a pause.
    is_outdated: AtomicBool,
    /// When [`watch_for_pauses`] last ran. After a pause, that task fetches the lists before
    /// updating this value.
    awake: watch::Sender<Instant>,
}

impl Default for RevocationLists {
    fn default() -> RevocationLists {
        RevocationLists {
            by_source: watch::Sender::default(),
            last_round: Mutex::default(),
            voter_addrs: std::sync::Mutex::default(),
            is_outdated: AtomicBool::new(false),
            awake: watch::Sender::new(Instant::now()),
        }
    }
}

impl RevocationLists {
    /// Whether the `present` hosts and those that have recently provided a list are a majority.
    fn is_current(&self, voters: &[BTreeSet<HostId>], present: &[HostId]) -> bool {
        let last_round = self.last_round.try_lock().ok();
        let recent = last_round.as_deref().and_then(Option::as_ref).filter(|it| it.ended.elapsed() < RECENT);
        is_majority(voters, |host| {
            present.contains(host) || recent.is_some_and(|round| round.responders.contains(host))
        })
    }

    /// If the process was suspended, waits until the lists have been requested again.
    async fn await_resumption(&self) {
        if PAUSE < self.awake.borrow().elapsed() {
            let _ = self.awake.subscribe().wait_for(|awake| awake.elapsed() <= PAUSE).await;
        }
    }
}

/// Fetches the lists each time the process resumes after being suspended, and closes all
/// connections if too few peers provide one. Runs until the transport stops.
pub(crate) async fn watch_for_pauses(board: Arc<Connections>) {
    while !*board.stopped.borrow() {
        sleep(PAUSE / 4).await;
        let was_paused = PAUSE < board.revocations.awake.borrow().elapsed();
        if was_paused && !board.learn_revocations(None, &[]).await {
            board.revocations.is_outdated.store(true, Ordering::Relaxed);
            board.conns().iter().for_each(|conn| conn.kill());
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
        board.revocations.await_resumption().await;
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
    /// Fetches the lists before `peer` is admitted, if this peer may have missed a revocation. The
    /// error explains why the admission must wait.
    pub(crate) async fn require_revocations(&self, peer: &PeerInfo, incarnation: u64) -> Result<(), String> {
        if self.options.tls.is_none() {
            return Ok(());
        }
        let lists = &self.revocations;
        lists.await_resumption().await;
        let conns = if lists.is_outdated.load(Ordering::Relaxed) { Vec::new() } else { self.conns() };
        if conns.iter().any(|it| it.peer.identity == peer.identity && it.incarnation == incarnation) {
            return Ok(());
        }
        let connected: Vec<HostId> = conns.into_iter().map(|conn| conn.peer.identity.host).collect();
        if self.learn_revocations(Some(peer), &connected).await {
            lists.is_outdated.store(false, Ordering::Relaxed);
            return Ok(());
        }
        Err(format!(
            "host {} cannot check whether host {} was revoked, because it reaches neither a majority of the \
             catalog's hosts nor, if it is new, a host in its --hail; start those hosts or, if they are \
             lost, restart it with --trust-unchecked-peers",
            self.options.identity.host, peer.identity.host
        ))
    }

    /// Fetches the lists if necessary, and returns whether enough peers have been heard.
    /// `applicant` is the peer that is waiting for admission, and `connected` are the hosts whose
    /// connections have not been interrupted.
    async fn learn_revocations(&self, applicant: Option<&PeerInfo>, connected: &[HostId]) -> bool {
        let Some(handler) = self.handler() else { return false };
        let voters = handler.revocation_voters();
        let mut present = [&[self.options.identity.host][..], connected].concat();
        if !connected.is_empty() && (voters.is_empty() || self.revocations.is_current(&voters, &present)) {
            return true;
        }
        let missing: Option<BTreeSet<HostId>> = (!connected.is_empty())
            .then(|| voters.iter().flatten().copied().filter(|host| !present.contains(host)).collect());
        if let Some(peer) =
            applicant.filter(|it| voters.iter().any(|hosts| hosts.contains(&it.identity.host)))
        {
            present.push(peer.identity.host);
            locked(&self.revocations.voter_addrs).insert(peer.identity.host, peer.addr);
        }
        let round = self.fetch_revocations(&*handler, missing).await;
        round.suffices(&voters, &present) || self.options.trusts_unchecked_peers
    }

    /// Fetches the lists of the given voters, or else of all sources. Concurrent calls share one
    /// round of requests.
    async fn fetch_revocations(&self, handler: &dyn Handler, voters: Option<BTreeSet<HostId>>) -> Round {
        let called = Instant::now();
        let mut last_round = self.revocations.last_round.lock().await;
        if let Some(round) = last_round.as_ref().filter(|round| called <= round.ended) {
            return round.clone();
        }
        let mut sources = BTreeSet::new();
        if voters.is_none() {
            sources.extend(handler.revocation_sources().await);
            sources.extend(locked(&self.revocations.voter_addrs).values().map(SocketAddr::to_string));
        }
        // Use less than half of the handshake timeout, because both ends may fetch the lists during
        // the same handshake.
        let deadline = Instant::now() + self.options.timeouts.handshake * 2 / 5;
        let of_sources = sources.iter().map(|name| self.fetch_lists(name, deadline).boxed());
        let of_voters = voters.iter().flatten().map(|host| self.fetch_list_of(*host, deadline).boxed());
        let fetches: Vec<_> = of_sources.chain(of_voters).collect();
        let results: Vec<_> = join_all(fetches).await.into_iter().flatten().collect();
        let has_sources = results.iter().any(|result| !matches!(result, Err(Reason::Oneself)));
        let lists: BTreeMap<_, _> =
            results.into_iter().flatten().map(|list| (list.0.identity.host, list)).collect();
        let responders = lists.keys().copied().collect();
        self.revocations.by_source.send_modify(|known| known.extend(lists));
        // Cap the timestamp at the deadline, so that the lists do not count as fresh if the process
        // was suspended during the requests.
        last_round.insert(Round { ended: Instant::now().min(deadline), responders, has_sources }).clone()
    }

    /// Fetches a host's list directly or, in a partial partition, through a relay.
    async fn fetch_list_of(&self, host: HostId, deadline: Instant) -> Vec<Result<List, Reason>> {
        let addr = self.state().book.get(&host).copied();
        let direct = async move { self.options.network.connect(addr?).await.ok() }.boxed();
        let attempts = [direct, self.tunnel_to(host)].map(|stream| {
            async move {
                let io = stream.await.ok_or(Reason::Other)?;
                greet::list_revocations(self, io).await.map_err(|refused| refused.reason)
            }
            .boxed()
        });
        let first = timeout_at(deadline, select_ok(attempts)).await;
        vec![first.unwrap_or(Err(Reason::Slow)).map(|(list, _)| list)]
    }

    async fn fetch_lists(&self, name: &str, deadline: Instant) -> Vec<Result<List, Reason>> {
        let Ok(Ok(addrs)) = timeout_at(deadline, addresses_of(name)).await else {
            return vec![Err(Reason::Other)];
        };
        let fetch = |addr| async move {
            let list =
                async { greet::list_revocations(self, self.options.network.connect(addr).await?).await };
            timeout_at(deadline, list).await.map_err(|_| Reason::Slow)?.map_err(|refused| refused.reason)
        };
        join_all(addrs.into_iter().take(ADDRS_MAX).map(fetch)).await
    }
}
