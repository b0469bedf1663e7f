//! An in-memory network with message delays, message loss and partitions.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, StreamExt};
use skein_cohort::Cohort;
use skein_model::{RaftGroupId, StoreId};
use skein_raft::{MessageOrder, PeerError, Peers, ReplicaAddr};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::time::Instant;

/// SplitMix64, so that a failing seed is reproducible.
pub struct Random(pub u64);

impl Random {
    pub fn next(&mut self) -> u64 {
        skein_model::splitmix::next(&mut self.0)
    }

    pub fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }

    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }
}

/// The network. Clones share the same state.
#[derive(Clone)]
pub struct Network {
    state: Arc<Mutex<State>>,
}

struct State {
    random: Random,
    alive: BTreeMap<StoreId, Cohort>,
    /// Severed links, as (from, to) pairs.
    cuts: BTreeSet<(StoreId, StoreId)>,
    /// One in every `lost_one_in` messages is lost; 0 disables message loss.
    lost_one_in: u64,
    delay_max_micros: u64,
}

impl Network {
    pub fn new(seed: u64) -> Network {
        let state = State {
            random: Random(seed),
            alive: BTreeMap::new(),
            cuts: BTreeSet::new(),
            lost_one_in: 0,
            delay_max_micros: 2_000,
        };
        Network { state: Arc::new(Mutex::new(state)) }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    pub fn put(&self, store: StoreId, cohort: Option<Cohort>) {
        match cohort {
            Some(cohort) => self.lock().alive.insert(store, cohort),
            None => self.lock().alive.remove(&store),
        };
    }

    pub fn get(&self, store: StoreId) -> Option<Cohort> {
        self.lock().alive.get(&store).cloned()
    }

    pub fn cut(&self, from: StoreId, to: StoreId) {
        self.lock().cuts.insert((from, to));
    }

    pub fn trouble(&self, lost_one_in: u64, delay_max_micros: u64) {
        let mut state = self.lock();
        (state.lost_one_in, state.delay_max_micros) = (lost_one_in, delay_max_micros);
    }

    pub fn heal(&self) {
        self.lock().cuts.clear();
        self.trouble(0, 2_000);
    }

    pub fn as_seen_by(&self, me: ReplicaAddr) -> Arc<dyn Peers> {
        Arc::new(Link { network: self.clone(), me })
    }

    /// Delays a message. Returns whether it arrived.
    async fn travel(&self, from: StoreId, to: StoreId) -> bool {
        let (arrives, delay) = {
            let mut state = self.lock();
            let lost = state.lost_one_in;
            let lost = lost != 0 && state.random.one_in(lost);
            let max = state.delay_max_micros;
            (!lost && !state.cuts.contains(&(from, to)), state.random.below(max))
        };
        tokio::time::sleep(Duration::from_micros(delay)).await;
        arrives
    }
}

struct Link {
    network: Network,
    me: ReplicaAddr,
}

impl Peers for Link {
    fn send(&self, to: ReplicaAddr, _group: RaftGroupId, body: Bytes, _order: MessageOrder) {
        let (network, me) = (self.network.clone(), self.me);
        tokio::spawn(async move {
            if network.travel(me.store, to.store).await
                && let Some(cohort) = network.get(to.store)
            {
                cohort.handle_message(me, body);
            }
        });
    }

    fn call(
        &self,
        to: ReplicaAddr,
        _group: RaftGroupId,
        body: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
        let (network, me) = (self.network.clone(), self.me);
        Box::pin(async move {
            let exchange = async {
                if !network.travel(me.store, to.store).await {
                    return std::future::pending().await;
                }
                let Some(cohort) = network.get(to.store) else {
                    return Err(PeerError::Unreachable("the peer is not running".into()));
                };
                // The receiver continues even if the sender is gone.
                let response = tokio::spawn(async move { cohort.handle_request(me, body).await });
                let response = response.await.map_err(|e| PeerError::NoResponse(e.to_string()))?;
                if !network.travel(to.store, me.store).await {
                    return std::future::pending().await;
                }
                response.map_err(|e| PeerError::Refused(e.to_string()))
            };
            let late = || Err(PeerError::NoResponse("too late".into()));
            tokio::time::timeout_at(deadline, exchange).await.unwrap_or_else(|_| late())
        })
    }

    fn fetch(
        &self,
        from: ReplicaAddr,
        _group: RaftGroupId,
        body: Bytes,
    ) -> BoxStream<'static, Result<Bytes, PeerError>> {
        let (network, me) = (self.network.clone(), self.me);
        let Some(cohort) = network.get(from.store) else {
            return futures_util::stream::iter([Err(PeerError::Unreachable(
                "the peer is not running".into(),
            ))])
            .boxed();
        };
        let stream = cohort.handle_fetch(me, body);
        stream
            .then(move |item| {
                let network = network.clone();
                async move {
                    match network.travel(from.store, me.store).await {
                        true => item,
                        false => Err(PeerError::NoResponse("cut".into())),
                    }
                }
            })
            .boxed()
    }
}
